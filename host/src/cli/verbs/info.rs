//! `proglog info`

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use proglog::{
    Offset, Options,
    embed::{Compressed, STATE_FILES},
    report::{ConsumerSummary, Report, SegmentSummary},
    storage::FsBackend,
};
use proglog_engine::{Engine, native::open_to_read};
use serde::Serialize;

use crate::cli::{
    failure::Done,
    offsets::Stretch,
    output::{
        findings::{lost_file_note, print_findings},
        note, write_json,
    },
    target::{EngineArgs, Target},
    text::{bytes, count, offsets, visible, without_secrets},
};

/// Summarize a log: offsets, segments, sizes, consumers, and whether it needs recovery
///
/// The command makes only the checks that opening the log requires. After a clean stop, it checks at most the last
/// record and does not count the records. `proglog verify` checks every byte.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog info ./log
  proglog info ./log --json | jq .next_offset")]
pub(crate) struct Info {
    /// Log directory, or the URL of a log
    ///
    /// Of a server, this covers only the log at /. A stream is DIR/streams/NAME, or URL/v1/stream/NAME.
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Print the summary as JSON
    ///
    /// `records` is null if the records were not verified. If segments are compressed, `store_bytes` is the plain size,
    /// and `compressed.store_bytes` what the stores take on the disk.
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
    #[serde(skip_serializing_if = "Option::is_none")]
    compressed: Option<Compression>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumers: Vec<ConsumerSummary>,
    /// Whether opening the log for appending has to check or repair anything. False after a clean stop, and after a
    /// crash that left the files in a clean state.
    needs_recovery: bool,
    #[serde(skip)]
    is_remote: bool,
    /// The report on the segments that were scanned when the log was opened.
    scanned: &'a Report,
}

#[derive(Serialize)]
struct Compression {
    segments: u64,
    /// The size of all stores on the disk, compressed or not.
    store_bytes: u64,
}

impl Info {
    pub(crate) fn run(&self) -> Done {
        let target = &*self.engine.target(&self.dir)?;
        let done = target.while_in_place(&|| self.summarize(target));
        done.inspect(|_| target.note_streams())
    }

    fn summarize(&self, target: &dyn Target) -> Done {
        let log = target.open_without_waiting()?;
        let (lowest, next) = (log.lowest_offset()?, log.next_offset()?);
        let (segments, scanned) = (log.segments()?, log.recovery_report()?);
        let missing = missing(&*log, &segments);
        log.close()?;
        let is_remote = !target.capabilities().has_files;
        let summary = Summary {
            directory: without_secrets(&target.path().display().to_string()),
            engine: target.engine_name().to_owned(),
            lowest_offset: lowest,
            next_offset: next,
            records: is_verified(&segments, &scanned).then(|| scanned.records()),
            segments: &segments,
            missing,
            store_bytes: segments.iter().map(|segment| segment.store_bytes).sum(),
            index_bytes: segments
                .iter()
                .filter(|_| !is_remote)
                .map(|segment| index_bytes(target.path(), segment))
                .sum(),
            compressed: (!is_remote)
                .then(|| compression(target.path(), &segments))
                .flatten(),
            consumers: match is_remote {
                true => Vec::new(),
                false => consumers(target.path()),
            },
            needs_recovery: !scanned.segments.is_empty(),
            scanned: &scanned,
            is_remote,
        };
        let mut out = io::stdout().lock();
        if self.json {
            write_json(&mut out, &summary)?;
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
        let is_gap = || log.locate(first).is_ok_and(|place| place.gap.is_some());
        (first < after && !is_gap()).then(|| Stretch::of(first..after))
    });
    between.collect()
}

/// Returns whether all records were checked when the log was opened. Always true for an empty log.
fn is_verified(segments: &[SegmentSummary], scanned: &Report) -> bool {
    let is_scanned = |base| scanned.segments.iter().any(|it| it.base == base);
    let mut not_empty = segments.iter().filter(|it| it.store_bytes > 0);
    not_empty.all(|segment| is_scanned(segment.base))
}

fn index_bytes(directory: &Path, segment: &SegmentSummary) -> u64 {
    // Count a missing index as 0 bytes.
    fs::metadata(directory.join(format!("{}.index", segment.base))).map_or(0, |found| found.len())
}

/// Prints an error instead of failing, because the rest of the summary does not depend on the consumers' files.
fn consumers(directory: &Path) -> Vec<ConsumerSummary> {
    if !STATE_FILES
        .iter()
        .any(|it| directory.join(it.name).exists())
    {
        return Vec::new();
    }
    let listed = open_to_read(directory, Options::new()).and_then(|log| Ok(log.consumers()?));
    listed
        .inspect_err(|error| note(&error.to_string()))
        .unwrap_or_default()
}

/// Returns `None` if no segment is compressed.
fn compression(directory: &Path, segments: &[SegmentSummary]) -> Option<Compression> {
    let (files, mut count) = (FsBackend::open_read_only(directory).ok()?, 0);
    let sizes = segments.iter().map(|segment| {
        let compressed = Compressed::open(&files, segment.base).ok().flatten();
        count += u64::from(compressed.is_some());
        compressed.map_or(segment.store_bytes, |it| it.file_bytes().0)
    });
    let store_bytes = sizes.sum();
    (count > 0).then_some(Compression {
        segments: count,
        store_bytes,
    })
}

fn print(out: &mut impl Write, summary: &Summary<'_>) -> io::Result<()> {
    writeln!(out, "log        {}", visible(summary.directory.as_bytes()))?;
    writeln!(out, "engine     {}", summary.engine)?;
    let (lowest, next) = (summary.lowest_offset, summary.next_offset);
    writeln!(out, "offsets    {}", offsets(lowest, next))?;
    match summary.records {
        Some(records) => writeln!(out, "records    {records}")?,
        None if summary.is_remote => {}
        None => writeln!(out, "records    up to {}", next.since(lowest))?,
    }
    writeln!(out, "segments   {}", summary.segments.len())?;
    writeln!(out, "stores     {}", bytes(summary.store_bytes))?;
    if summary.is_remote {
        return Ok(());
    }
    if let Some(compressed) = &summary.compressed {
        let (size, segments) = (
            compressed.store_bytes,
            count(compressed.segments, "segment"),
        );
        writeln!(
            out,
            "on disk    {}, with {segments} compressed",
            bytes(size)
        )?;
    }
    writeln!(out, "indexes    {}", bytes(summary.index_bytes))?;
    for ConsumerSummary {
        name, offset, lag, ..
    } in &summary.consumers
    {
        let name = visible(name.as_bytes());
        writeln!(out, "consumer   {name}: at offset {offset}, lag {lag}")?;
    }
    for stretch in &summary.missing {
        let offsets = offsets(stretch.first, stretch.last.next());
        writeln!(out, "DAMAGED    offsets {offsets} are in no segment")?;
    }
    for name in &summary.scanned.damaged_files {
        writeln!(out, "DAMAGED    {}", lost_file_note(name))?;
    }
    if !summary.needs_recovery {
        return writeln!(out, "recovery   not needed");
    }
    writeln!(out, "recovery   needed, unless a writer has the log open")?;
    print_findings(out, summary.scanned)
}
