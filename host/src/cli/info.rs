//! `proglog info`

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use proglog::{IndexState, Offset, Report, SegmentSummary, TornTail};
use proglog_host::Engine;
use serde::Serialize;

use super::{
    Done,
    directory::open_to_read,
    exchange::Stretch,
    options::EngineArgs,
    text::{bytes, count, offsets, visible},
};

/// Summarize a log: offsets, segments, sizes, and whether it needs recovery
///
/// The command checks only as much as opening the log does. After a clean stop, that is at most the last record, and
/// the records are not counted. `proglog verify` checks every byte.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog info ./log
  proglog info ./log --json | jq .next_offset")]
pub(crate) struct Info {
    /// Log directory, or the URL of a log
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Print the summary as JSON
    ///
    /// `records` is null if the records were not verified.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

#[derive(Serialize)]
struct Summary<'a> {
    directory: String,
    engine: String,
    lowest_offset: Offset,
    next_offset: Offset,
    /// `None` if opening the log did not check all records.
    records: Option<u64>,
    segments: &'a [SegmentSummary],
    /// Offsets between segments that are neither records nor gaps.
    missing: Vec<Stretch>,
    store_bytes: u64,
    index_bytes: u64,
    /// Whether opening the log for appending has to check or repair anything. This is not needed after a clean stop, or
    /// after another stop that left the files in the same state.
    needs_recovery: bool,
    #[serde(skip)]
    is_remote: bool,
    /// The report on the segments that opening the log has scanned.
    scanned: &'a Report,
}

impl Info {
    pub(crate) fn run(&self) -> Done {
        let log = open_to_read(&self.engine, &self.dir)?;
        let (lowest, next) = (log.lowest_offset()?, log.next_offset()?);
        let (segments, scanned) = (log.segments()?, log.recovery_report()?);
        let missing = missing(&*log, &segments);
        log.close()?;
        let is_remote = self.engine.is_remote(&self.dir);
        let summary = Summary {
            directory: self.dir.display().to_string(),
            engine: self.engine.name(&self.dir).to_owned(),
            lowest_offset: lowest,
            next_offset: next,
            records: is_verified(&segments, &scanned).then(|| scanned.records()),
            segments: &segments,
            missing,
            store_bytes: segments.iter().map(|segment| segment.store_bytes).sum(),
            index_bytes: segments
                .iter()
                .filter(|_| !is_remote)
                .map(|segment| index_bytes(&self.dir, segment))
                .sum(),
            needs_recovery: !scanned.segments.is_empty(),
            scanned: &scanned,
            is_remote,
        };
        let mut out = io::stdout().lock();
        if self.json {
            writeln!(
                out,
                "{}",
                serde_json::to_string(&summary).map_err(io::Error::from)?
            )?;
        } else {
            print(&mut out, &summary)?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the offsets between segments that are neither records nor gaps.
fn missing(log: &dyn Engine, segments: &[SegmentSummary]) -> Vec<Stretch> {
    let between = segments.windows(2).filter_map(|pair| {
        let (first, after) = (pair[0].next, pair[1].base);
        let is_told = || log.locate(first).is_ok_and(|place| place.gap.is_some());
        (first < after && !is_told()).then(|| Stretch {
            first,
            last: Offset(after.0 - 1),
        })
    });
    between.collect()
}

/// Returns whether opening the log checked all records. This is true for an empty log.
fn is_verified(segments: &[SegmentSummary], scanned: &Report) -> bool {
    segments.iter().all(|segment| {
        segment.store_bytes == 0
            || scanned
                .segments
                .iter()
                .any(|seen| seen.base == segment.base)
    })
}

fn index_bytes(directory: &Path, segment: &SegmentSummary) -> u64 {
    // A missing index has no bytes.
    fs::metadata(directory.join(format!("{}.index", segment.base))).map_or(0, |found| found.len())
}

fn print(out: &mut impl Write, summary: &Summary<'_>) -> io::Result<()> {
    writeln!(out, "log        {}", visible(summary.directory.as_bytes()))?;
    writeln!(out, "engine     {}", summary.engine)?;
    writeln!(
        out,
        "offsets    {}",
        offsets(summary.lowest_offset, summary.next_offset)
    )?;
    match summary.records {
        Some(records) => writeln!(out, "records    {records}")?,
        None if summary.is_remote => {}
        None => writeln!(
            out,
            "records    up to {}",
            summary.next_offset.since(summary.lowest_offset)
        )?,
    }
    writeln!(out, "segments   {}", summary.segments.len())?;
    writeln!(out, "stores     {}", bytes(summary.store_bytes))?;
    if summary.is_remote {
        return Ok(());
    }
    writeln!(out, "indexes    {}", bytes(summary.index_bytes))?;
    for stretch in &summary.missing {
        let offsets = offsets(stretch.first, stretch.last.next());
        writeln!(out, "DAMAGED    offsets {offsets} are in no segment")?;
    }
    if !summary.needs_recovery {
        return writeln!(out, "recovery   not needed");
    }
    writeln!(out, "recovery   needed, unless a writer has the log open")?;
    print_findings(out, summary.scanned)
}

/// Prints everything in a report that is unusual: bad indexes, torn tails, damage and gaps.
pub(crate) fn print_findings(out: &mut impl Write, report: &Report) -> io::Result<()> {
    for segment in &report.segments {
        if let Some(state) = index_note(segment.index) {
            writeln!(
                out,
                "note       segment {}: its index {state}",
                segment.base
            )?;
        }
    }
    for tail in report.torn_tails() {
        writeln!(out, "note       {}", tail_note(tail))?;
    }
    for damage in report.damage() {
        writeln!(out, "DAMAGED    {}", damage_note(damage))?;
    }
    let gaps = report.gaps();
    for (offsets, what) in [
        (gaps.compacted, "compacted"),
        (gaps.skipped, "left out when the log was written"),
        (gaps.redacted, "redacted"),
        (gaps.lost, "given up as lost"),
        (gaps.other, "removed for a reason unknown to this version"),
    ] {
        if offsets > 0 {
            writeln!(out, "note       {} {what}", count(offsets, "offset"))?;
        }
    }
    for lost in &gaps.lost_stretches {
        writeln!(out, "note       lost {}..={}", lost.first, lost.last)?;
    }
    Ok(())
}

fn index_note(state: IndexState) -> Option<&'static str> {
    match state {
        IndexState::Sound => None,
        IndexState::Unfinished => Some("is incomplete; the next append will complete it"),
        IndexState::Missing => Some("is missing; the next append will rebuild it"),
        // Do not promise a new index here: that of a sealed segment is kept if it shows that records are missing.
        IndexState::Disagrees => Some("does not match its store; records are read from the store"),
        _ => Some("is in a state unknown to this version"),
    }
}

pub(crate) fn tail_note(tail: &TornTail) -> String {
    let mut note = format!(
        "segment {} ends with {} that belong to no acknowledged record (position {}",
        tail.segment,
        count(tail.bytes, "byte"),
        tail.position
    );
    if tail.zeros {
        note.push_str(", all zeros");
    }
    if tail.records > 0 {
        note.push_str(", ");
        note.push_str(&count(tail.records, "record"));
        note.push_str(" of an unfinished batch or after space that was never written");
    }
    note + if tail.sealed {
        "); they stay in the file"
    } else if tail.position == 0 && tail.records > 0 {
        "); the next append will remove them. If this is a copy, it is not complete: copy the log again"
    } else {
        "); the next append will remove them"
    }
}

pub(crate) fn damage_note(damage: &proglog::Damage) -> String {
    if damage.bytes_only {
        return format!(
            "segment {}, before offset {}, position {}, {} that belong to no record; no record is lost",
            damage.segment,
            damage.first,
            damage.position,
            count(damage.bytes, "byte"),
        );
    }
    format!(
        "segment {}, offsets {}..={}, position {}, {}: {}",
        damage.segment,
        damage.first,
        damage.last,
        damage.position,
        count(damage.bytes, "byte"),
        damage.reason
    )
}
