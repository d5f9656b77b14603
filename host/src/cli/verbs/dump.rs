//! `proglog dump`

mod index_file;

use std::{
    io::{self, BufWriter, Write},
    path::PathBuf,
};

use clap::Args;
use proglog::{
    Gap, Offset, Record,
    report::{Damage, Location, Report, SegmentSummary, TornTail},
};
use proglog_engine::{Engine, ErrorKind, wire::RecordView};
use serde::Serialize;

use self::index_file::{Entry, IndexFile, IndexSummary};
use crate::cli::{
    failure::{Done, Failure, exit_code},
    options::{parse_number, parse_offset},
    output::{
        findings::{damage_note, tail_note},
        write_json,
    },
    target::{EngineArgs, Target},
    text::{count, offsets, preview, time},
};

/// How many bytes are read from the log at a time.
const READ_BYTES: usize = 1 << 20;
/// How many characters of a value, key or header value are shown.
const PREVIEW_CHARS: usize = 60;

/// Show the frames in a log's store files, marking damage, gaps and torn tails where they occur
///
/// Damage does not stop the command, but the exit code is then 1.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog dump ./log
  proglog dump ./log --from 1000 --count 5
  proglog dump ./log --segment 1000    # 1000.store, with 1000.index beside it
  proglog dump ./log --json | jq 'select(.type == \"damage\")'")]
pub(crate) struct Dump {
    /// Log directory
    ///
    /// Of a server, this covers only the log at /. A stream is DIR/streams/NAME.
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Show frames from this offset on
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset)]
    from: Option<Offset>,
    /// Show only the segment with this base offset, and its index
    ///
    /// Each record is shown with its index entry, as RELATIVE_OFFSET@POSITION. The last line describes the index file.
    #[arg(long, value_name = "BASE", value_parser = parse_offset)]
    segment: Option<Offset>,
    /// Show at most this many frames
    #[arg(short = 'n', long, value_name = "N", value_parser = parse_number)]
    count: Option<u64>,
    /// Print each item as a line of JSON
    ///
    /// The `type` of an item is `segment`, `record`, `gap`, `damage`, `torn_tail` or, with --segment, `index`.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

/// One item of the dump. Items are printed in the order in which they occur in the store.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Item<'a> {
    Segment(&'a SegmentSummary),
    Record {
        segment: Offset,
        position: u64,
        /// The size of the frame: the 8-byte length prefix plus the record.
        bytes: usize,
        /// `sound` if the checksum is valid, or `none` if the record has no checksum, as in logs of the original Go
        /// proglog.
        checksum: &'static str,
        batch_remaining: u32,
        /// With `--segment`, the record's index entry. `Some(None)` if the index has no entry for it.
        #[serde(skip_serializing_if = "Option::is_none")]
        index_entry: Option<Option<Entry>>,
        #[serde(flatten)]
        fields: Box<RecordView<'a>>,
        #[serde(skip)]
        record: &'a Record,
    },
    Gap {
        segment: Offset,
        position: u64,
        #[serde(flatten)]
        gap: Gap,
    },
    Damage(&'a Damage),
    TornTail(&'a TornTail),
    Index(IndexSummary),
}

impl Dump {
    pub(crate) fn run(&self) -> Done {
        let target = &*self.engine.files(&self.dir)?;
        let done = target.while_in_place(&|| self.dump(target));
        done.inspect(|_| target.note_streams())
    }

    fn dump(&self, target: &dyn Target) -> Done {
        let log = target.open_without_waiting()?;
        let index = self.segment.map(|base| self.index_of(target, &*log, base));
        let index = index.transpose()?;
        let from = self.from.or(self.segment);
        let from = from.unwrap_or(log.lowest_offset()?);
        if from < log.lowest_offset()? || from > log.next_offset()? {
            log.read(from)?;
        }
        let mut dumper = Dumper {
            log: &*log,
            out: BufWriter::new(io::stdout().lock()),
            args: self,
            index,
            next: from,
            records_left: self.count.unwrap_or(u64::MAX),
            verified: None,
            met_damage: false,
            ended: None,
        };
        let done = dumper.dump();
        // Print what was found, even after a failure.
        dumper.out.flush()?;
        done?;
        let is_damaged = dumper.met_damage;
        log.close()?;
        Ok(exit_code(is_damaged))
    }

    /// Opens the index file of the segment given by `--segment`.
    fn index_of(
        &self,
        target: &dyn Target,
        log: &dyn Engine,
        base: Offset,
    ) -> Result<IndexFile, Failure> {
        let segments = log.segments()?;
        let Some(segment) = segments.iter().find(|segment| segment.base == base) else {
            let name = self.dir.display();
            let holds = segments.iter().rev().find(|segment| segment.base < base);
            let advice = match holds {
                Some(holds) => format!("the previous one begins at {}", holds.base),
                None => format!("`proglog info {name} --json` lists them"),
            };
            let message = format!("no segment of {name} begins at {base}; {advice}");
            return Err(Failure::new("not_found", message));
        };
        if let Some(from) = self.from
            && (from < base || from > segment.next)
        {
            let held = offsets(base, segment.next);
            return Err(Failure::usage(format!(
                "--from {from} is not in segment {base}, which holds {held}; give an offset in that segment"
            )));
        }
        IndexFile::open(target.path(), base)
    }
}

struct Dumper<'a> {
    log: &'a dyn Engine,
    out: BufWriter<io::StdoutLock<'static>>,
    args: &'a Dump,
    /// With `--segment`, that segment's index.
    index: Option<IndexFile>,
    next: Offset,
    records_left: u64,
    /// The result of verifying the log. Computed only once damage is found, because verification reads the whole log.
    verified: Option<Report>,
    met_damage: bool,
    /// The segment and position where the last item ends.
    ended: Option<(Offset, u64)>,
}

impl Dumper<'_> {
    fn dump(&mut self) -> Result<(), Failure> {
        let scanned = self.log.recovery_report()?;
        let segments = self.log.segments()?;
        for (n, segment) in segments.iter().enumerate() {
            if self.records_left == 0 {
                return Ok(());
            }
            if self.args.segment.is_some_and(|base| base != segment.base) {
                continue;
            }
            // If the end of a store is damaged, `segment.next` may be beyond the next segment's base.
            let end = segments
                .get(n + 1)
                .map_or(segment.next, |after| after.base.min(segment.next));
            // An empty last segment is shown too.
            if end > self.next || segment.base == end {
                self.show(&Item::Segment(segment))?;
            }
            while self.next < end && self.records_left > 0 {
                self.dump_some(end)?;
            }
            // Show any gap between this segment and the next. The gap's frame is stored at the start of the next
            // segment.
            let after = segments.get(n + 1).map_or(end, |after| after.base);
            if self.next >= end {
                self.dump_gaps(after)?;
            }
            if self.next == end && self.records_left > 0 {
                self.dump_end(segment.base, end, &scanned)?;
            }
            if let Some(index) = self.index.as_ref().filter(|_| self.records_left > 0) {
                let summary = index.summary(segment.base, end)?;
                self.show(&Item::Index(summary))?;
            }
        }
        Ok(())
    }

    /// Shows damage and a torn tail after the last record of a store.
    fn dump_end(&mut self, base: Offset, end: Offset, scanned: &Report) -> io::Result<()> {
        for damage in scanned.damage() {
            if damage.segment == base && damage.first >= end {
                self.show(&Item::Damage(damage))?;
            }
        }
        match scanned.torn_tails().find(|tail| tail.segment == base) {
            Some(tail) => self.show(&Item::TornTail(tail)),
            None => Ok(()),
        }
    }

    /// Reads and shows the next frames, or shows the next damage.
    fn dump_some(&mut self, end: Offset) -> Result<(), Failure> {
        let frames = match self.log.read_batch(self.next, READ_BYTES) {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                // The damage may be behind a gap.
                let from = self.next;
                self.dump_gaps(end)?;
                if self.next == from {
                    self.dump_damage(error.into())?;
                }
                return Ok(());
            }
            frames => frames?,
        };
        // `read_batch` returns records only, so first show any gap that precedes the records.
        self.dump_gaps(end)?;
        if frames.is_empty() || self.next >= end {
            self.next = end.max(self.next);
            return Ok(());
        }
        let mut at = self.log.locate(self.next)?;
        for record in frames {
            let record = record.map_err(|reason| {
                Failure::damaged(format!("record {} is damaged: {reason}", self.next))
            })?;
            if record.offset() != self.next {
                self.dump_gaps(record.offset())?;
                at = self.log.locate(record.offset())?;
            }
            if self.records_left == 0 || record.offset() != self.next {
                return Ok(());
            }
            self.dump_bytes_before(&at)?;
            let bytes = record.frame().len();
            let index_entry = match &self.index {
                Some(index) => Some(index.entry(record.offset().since(at.segment))?),
                None => None,
            };
            self.show(&Item::Record {
                segment: at.segment,
                position: at.position,
                bytes,
                checksum: if record.is_checked() { "sound" } else { "none" },
                batch_remaining: record.batch_remaining(),
                index_entry,
                fields: Box::new(RecordView::served(&record)),
                record: &record,
            })?;
            at.position += bytes as u64;
            self.ended = Some((at.segment, at.position));
            self.next = record.offset().next();
            self.records_left -= 1;
        }
        Ok(())
    }

    /// Shows consecutive gaps and missing records from `self.next` until `end` (exclusive).
    fn dump_gaps(&mut self, end: Offset) -> Result<(), Failure> {
        while self.next < end && self.records_left > 0 {
            let place = match self.log.locate(self.next) {
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    self.dump_damage(error.into())?;
                    continue;
                }
                place => place?,
            };
            let Some(gap) = place.gap else { break };
            self.dump_bytes_before(&place)?;
            self.show(&Item::Gap {
                segment: place.segment,
                position: place.position,
                gap,
            })?;
            self.ended = Some((place.segment, place.position + gap.to_frame().len() as u64));
            self.next = gap.next();
            self.records_left -= 1;
        }
        Ok(())
    }

    /// Shows the damage at the next offset, and continues after it.
    fn dump_damage(&mut self, failure: Failure) -> Result<(), Failure> {
        let next = self.next;
        // Return the read error if verification finds no damage here: another process is writing, or the disk is
        // failing.
        let damage = self.find_damage(|it| it.contains(next))?.ok_or(failure)?;
        self.show(&Item::Damage(&damage))?;
        self.ended = Some((damage.segment, damage.position + damage.bytes));
        self.next = damage.last.next();
        self.records_left = self.records_left.saturating_sub(1);
        Ok(())
    }

    fn find_damage(
        &mut self,
        wanted: impl Fn(&&Damage) -> bool,
    ) -> Result<Option<Damage>, Failure> {
        if self.verified.is_none() {
            self.verified = Some(self.log.verify()?);
        }
        let mut all = self.verified.iter().flat_map(Report::damage);
        Ok(all.find(wanted).cloned())
    }

    /// Shows stray bytes (damage that belongs to no record) just before the frame at `place`.
    fn dump_bytes_before(&mut self, place: &Location) -> Result<(), Failure> {
        let (segment, end) = self.ended.unwrap_or((place.segment, place.position));
        let end = if segment == place.segment { end } else { 0 };
        let is_before = |it: &&Damage| {
            it.bytes_only && (it.segment, it.position + it.bytes) == (place.segment, place.position)
        };
        if end < place.position
            && let Some(damage) = self.find_damage(is_before)?
        {
            self.show(&Item::Damage(&damage))?;
        }
        Ok(())
    }

    fn show(&mut self, item: &Item<'_>) -> io::Result<()> {
        self.met_damage |= matches!(item, Item::Damage(_));
        if self.args.json {
            return write_json(&mut self.out, item);
        }
        let out = &mut self.out;
        match item {
            Item::Segment(segment) => {
                let (base, next) = (segment.base, segment.next);
                let bytes = count(segment.store_bytes, "byte");
                writeln!(out, "{base}.store, {bytes}, next offset {next}")?;
                write!(out, "    offset   position    bytes  checksum  ")?;
                if self.index.is_some() {
                    write!(out, "{:<16}  ", "index")?;
                }
                writeln!(out, "{:<24}  value", "timestamp")
            }
            Item::Record {
                segment,
                position,
                bytes,
                checksum,
                index_entry,
                record,
                ..
            } => {
                let offset = record.offset().0;
                write!(
                    out,
                    "{offset:>10} {position:>10} {bytes:>8}  {checksum:<8}  "
                )?;
                if let Some(entry) = index_entry {
                    let relative = record.offset().since(*segment);
                    write!(out, "{:<16}  ", entry_note(*entry, relative, *position))?;
                }
                let value = preview(record.value(), PREVIEW_CHARS);
                write!(out, "{:<24}  {value}", time(record.timestamp_ms()))?;
                if let Some(key) = record.key() {
                    write!(out, "  key {}", preview(key, PREVIEW_CHARS))?;
                }
                for (name, value) in record.headers() {
                    write!(out, "  {name:?}={}", preview(value, PREVIEW_CHARS))?;
                }
                writeln!(out)
            }
            Item::Gap { position, gap, .. } => writeln!(
                out,
                "{:>10} {position:>10}           gap {}..={} {}",
                gap.first.0, gap.first, gap.last, gap.cause,
            ),
            Item::Damage(damage) => writeln!(out, "  DAMAGED  {}", damage_note(damage)),
            Item::TornTail(tail) => writeln!(out, "  note: {}", tail_note(tail)),
            Item::Index(summary) => writeln!(out, "{}", index_note(summary)),
        }
    }
}

/// Formats an index entry, and marks it if it is wrong.
fn entry_note(entry: Option<Entry>, relative_offset: u64, position: u64) -> String {
    let Some(entry) = entry else {
        return "-".to_owned();
    };
    let found = (u64::from(entry.relative_offset), entry.position);
    let is_right = found == (relative_offset, position);
    let wrong = if is_right { "" } else { " WRONG" };
    format!("{}@{}{wrong}", found.0, found.1)
}

fn index_note(index: &IndexSummary) -> String {
    let name = format!("{}.index", index.segment);
    let Some(bytes) = index.file_bytes else {
        return format!("{name} is missing");
    };
    let entries = index.entries;
    let noun = if entries == 1 { "entry" } else { "entries" };
    let held = format!("{name}, {}: {entries} {noun}", count(bytes, "byte"));
    match (index.bytes_after, index.zeros_after) {
        (0, _) => held,
        (after, true) => format!("{held}, then {after} bytes of zeros"),
        (after, false) => format!(
            "{held}, then {} that are not all zeros",
            count(after, "byte")
        ),
    }
}
