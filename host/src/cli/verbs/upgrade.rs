//! `proglog upgrade`

mod book;

use std::{fmt, path::PathBuf};

use clap::Args;
use proglog::{
    AppendOptions, Durability, Error, GapCause, Log, NewRecord, Offset, Options, Record,
    format::{INDEX_SUFFIX, base_in_name},
    report::{Damage, IndexState, TornTail},
};
use proglog_engine::native::{files_to_write, open_to_read};
use proglog_server::DirectoryCopy;
use serde::Serialize;

use self::book::{BookLog, FoundIndex, Missing, Orphan};
use crate::cli::{
    exchange::{CopiedRecord, continues_batch, is_whole_batch},
    failure::{Done, Failure, exit_code},
    output::{findings::damage_note, note, print_json, print_report, progress::Progress},
    signals::Stopped,
    target::{
        EngineArgs,
        directory::{begin_copy, copy_streams},
    },
    text::{count, offsets},
};

/// The maximum record size and index size of the copy, in bytes. High enough for any batch of the source.
const BYTES_MAX: u64 = 1 << 30;

/// Copy a log written by the book's Go program, adding a checksum to each record
///
/// The book is "Distributed Services with Go". Records keep their offsets and values. Records that already have a
/// checksum also keep their timestamps, keys, headers, producers and batches. Consumers, and a server's streams and
/// metadata files, are copied as by `proglog snapshot`.
///
/// Bugs and crashes of the Go program can leave defects: incomplete records, records whose offsets were already in use,
/// empty segments and stray files. The command reports them and leaves them out, and it builds new indexes. Lost
/// records become gaps: reading one fails with exit code 3, and its offset is not used again.
///
/// The source is never changed, and no program may write to it in the meantime. At the end, the copy is compared with
/// the source. The copy is kept, on stable storage, only if the two match. If records were lost or left out, the copy
/// is kept too, but the exit code is 1. The upgrade always runs as native code; --engine selects the engine that checks
/// the copy.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog upgrade ./book ./log
  proglog upgrade ./book ./log --json | jq '.lost[], .orphans[]'")]
pub(crate) struct Upgrade {
    /// Log directory of the Go program
    #[arg(value_name = "SRC", value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Directory for the copy, which must be missing or empty
    dest: PathBuf,
    /// Print the report as JSON
    ///
    /// The format is {"lowest_offset":0,"next_offset":42,"records":42,"unchecked_records":42,"lost":[],"orphans":[],
    /// "torn_tails":[],"empty_segments":[],"indexes":[],"records_with_other_fields":0,"other_files":[]}.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

/// The result of an upgrade: the copied records and the defects of the source.
#[derive(Serialize)]
struct Outcome<'a> {
    lowest_offset: Offset,
    next_offset: Offset,
    records: u64,
    /// How many records of the source had no checksum.
    unchecked_records: u64,
    /// Records lost to missing segments, or to damage that `proglog verify` would report in the source.
    lost: Vec<Lost<'a>>,
    /// Complete records whose offset is invalid or already used by another record.
    orphans: Vec<Orphan>,
    /// Leftover bytes at the ends of stores: incomplete records and batches, and data beyond an unwritten region.
    torn_tails: Vec<&'a TornTail>,
    /// Empty segments whose base offset lies within another segment.
    empty_segments: &'a [Offset],
    /// The indexes of the source that were missing, incomplete or wrong. The copy has new ones.
    indexes: &'a [FoundIndex],
    /// How many records had the Go program's `term` or `type` field. These fields are not copied.
    records_with_other_fields: u64,
    /// Names of files that do not belong to the log.
    other_files: Vec<String>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Lost<'a> {
    Damaged(&'a Damage),
    Missing(Missing),
}

impl Outcome<'_> {
    /// Returns whether no record was lost or left out.
    fn has_all_records(&self) -> bool {
        let mut tails = self.torn_tails.iter();
        self.lost.is_empty() && self.orphans.is_empty() && tails.all(|tail| tail.records == 0)
    }
}

impl Upgrade {
    pub(crate) fn run(&self) -> Done {
        let target = self.engine.files(&self.dir)?;
        proglog_server::journal::wait_for_stream(target.path())?;
        let source = BookLog::open(target.path())?;
        let found = &source.found;
        let mut copy = begin_copy(target.path(), &self.dest)?;
        let stopped = Stopped::listen(|| {})?;
        let store_bytes = found.segments.iter().map(|segment| segment.store_bytes);
        // The stores are read twice: once to copy them, once to compare the copy.
        let bytes_total = store_bytes.sum::<u64>().saturating_mul(2);
        let mut copier = Copier {
            source: &source,
            stopped: &stopped,
            batch: Vec::new(),
            next: source.log.lowest_offset(),
            records: 0,
            records_with_other_fields: 0,
            progress: Progress::of_log(false, || Some(bytes_total)),
        };
        let done = copier.copy_and_compare(&copy);
        copier.progress.clear();
        done?;
        if let Some(exit) = stopped.exit() {
            return Ok(exit);
        }
        self.check(&copy)?;
        copy.copy_metadata()?;
        let damaged = copy_streams(&mut copy)?.damaged;
        damaged.iter().for_each(|it| note(&it.to_string()));
        let mut other_files = source.other_names()?;
        other_files.retain(|it| {
            base_in_name(it, INDEX_SUFFIX).is_some() || !copy.path().join(it).exists()
        });
        let outcome = Outcome {
            lowest_offset: source.log.lowest_offset(),
            next_offset: copier.next,
            records: copier.records,
            unchecked_records: found.segments.iter().map(|s| s.unchecked_records).sum(),
            lost: found
                .damage()
                .filter(|damage| !damage.bytes_only)
                .map(Lost::Damaged)
                .chain(source.missing.map(Lost::Missing))
                .collect(),
            orphans: source.orphans()?,
            torn_tails: found.torn_tails().collect(),
            empty_segments: &source.hidden_empty,
            indexes: &source.indexes,
            records_with_other_fields: copier.records_with_other_fields,
            other_files,
        };
        copy.finish()?;
        match self.json {
            true => print_json(&outcome)?,
            false => print_report(&outcome.to_string())?,
        }
        Ok(exit_code(!outcome.has_all_records() || !damaged.is_empty()))
    }

    /// Verifies the copy with the chosen engine, and checks that all records have a checksum.
    fn check(&self, copy: &DirectoryCopy) -> Result<(), Failure> {
        let log = self.engine.directory(copy.path()).open_to_read()?;
        let report = log.verify()?;
        log.close()?;
        if report.segments.iter().any(|it| it.unchecked_records > 0) {
            let message = "the copy has records without a checksum, so it was not kept; try again";
            return Err(Failure::new("copy_differs", message));
        }
        Ok(())
    }
}

/// Formats the report as text.
impl fmt::Display for Outcome<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for lost in &self.lost {
            let what = match lost {
                Lost::Damaged(damage) => damage_note(damage),
                Lost::Missing(missing) => format!(
                    "segment {}, offsets {}..={}: the next segments are missing, except for an empty one at {}",
                    missing.segment,
                    missing.first,
                    missing.last,
                    missing.last.next()
                ),
            };
            writeln!(out, "LOST       {what}")?;
        }
        for orphan in &self.orphans {
            let (segment, position, offset) = (orphan.segment, orphan.position, orphan.offset);
            let why = match offset {
                Offset(u64::MAX) => "no record can have",
                _ => "another record has",
            };
            writeln!(
                out,
                "LEFT OUT   segment {segment}, position {position}: a record with offset {offset}, which {why}"
            )?;
        }
        for tail in &self.torn_tails {
            let (segment, bytes, position) = (tail.segment, tail.bytes, tail.position);
            let (mark, with) = match (tail.zeros, tail.records) {
                (true, _) => ("note    ", ", all zeros,".to_owned()),
                (false, 0) => ("note    ", String::new()),
                // These records follow space that was never written, or belong to an incomplete batch.
                (false, whole) => (
                    "LEFT OUT",
                    format!(", with {},", count(whole, "whole record")),
                ),
            };
            writeln!(
                out,
                "{mark}   segment {segment}: {} at its end{with} do not belong to the log (from position {position})",
                count(bytes, "byte")
            )?;
        }
        for base in self.empty_segments {
            writeln!(
                out,
                "note       segment {base}: it is empty, and its offsets are in the segment before it"
            )?;
        }
        for FoundIndex { segment, state } in self.indexes {
            let state = match state {
                IndexState::Unfinished => "is incomplete",
                IndexState::Missing => "is missing",
                _ => "does not match its store",
            };
            writeln!(
                out,
                "note       segment {segment}: its index {state}; the copy has a new one"
            )?;
        }
        if self.records_with_other_fields > 0 {
            let records = count(self.records_with_other_fields, "record");
            writeln!(
                out,
                "note       {records} with a `term` or `type` field; these fields were not copied"
            )?;
        }
        for name in &self.other_files {
            let what = match base_in_name(name, INDEX_SUFFIX) {
                Some(_) => "belongs to a missing store",
                None => "does not belong to the log",
            };
            writeln!(out, "note       {name:?} {what}")?;
        }
        let held = offsets(self.lowest_offset, self.next_offset);
        let records = count(self.records, "record");
        writeln!(out, "upgraded   {held} ({records})")
    }
}

struct Copier<'a> {
    source: &'a BookLog,
    stopped: &'a Stopped,
    /// The records of the current batch, which is not complete yet.
    batch: Vec<CopiedRecord>,
    /// The copy's next offset.
    next: Offset,
    records: u64,
    records_with_other_fields: u64,
    progress: Progress,
}

impl Copier<'_> {
    /// Copies all records, then compares the copy with the source. If a signal arrives, returns early without an error.
    fn copy_and_compare(&mut self, copy: &DirectoryCopy) -> Result<(), Failure> {
        let options = Options::new()
            .initial_offset(self.next)
            // Buffering is safe, because closing the log syncs it.
            .durability(Durability::Buffered)
            .record_bytes_max(BYTES_MAX)
            .index_bytes_max(BYTES_MAX);
        let log = Log::open_files(files_to_write(copy.path())?, options)?;
        let copied = self.copy_all(&log);
        let closed = log.close();
        copied?;
        closed?;
        self.compare(&open_to_read(copy.path(), Options::new())?)
    }

    fn copy_all(&mut self, log: &Log) -> Result<(), Failure> {
        let source = self.source;
        for record in undamaged(&source.log) {
            if self.stopped.exit().is_some() {
                return Ok(());
            }
            let record = record?;
            self.progress.advance(record.frame().len() as u64);
            self.records += 1;
            self.records_with_other_fields += u64::from(has_other_fields(&record));
            let expected = self.next.plus(self.batch.len() as u64);
            let carried = CopiedRecord::from(&record);
            if record.offset() != expected || !continues_batch(&self.batch, &carried) {
                self.append_batch(log)?;
            }
            self.skip_to(log, record.offset())?;
            let is_last = record.batch_remaining() == 0;
            self.batch.push(carried);
            if is_last {
                self.append_batch(log)?;
            }
        }
        self.append_batch(log)?;
        self.skip_to(log, source.next_offset())
    }

    fn append_batch(&mut self, log: &Log) -> Result<(), Failure> {
        let (Some(first), Some(last)) = (self.batch.first(), self.batch.last()) else {
            return Ok(());
        };
        if !is_whole_batch(&self.batch) {
            let (first, last) = (first.offset, last.offset);
            self.progress.note(&format!(
                "records {first}..={last} are an incomplete batch; the copy stores them as a complete batch"
            ));
        }
        let records: Vec<NewRecord<'_>> = self.batch.iter().map(CopiedRecord::to_append).collect();
        let options = AppendOptions::from(Durability::Buffered).copied();
        self.next = log.append_batch_with(records, options)?.end;
        self.batch.clear();
        Ok(())
    }

    /// Fills the copy with gaps up to the offset `to`. Does nothing while a batch is pending. The gaps of the source
    /// keep their cause, and lost records become gaps with the cause `Lost`.
    fn skip_to(&mut self, log: &Log, to: Offset) -> Result<(), Failure> {
        while self.batch.is_empty() && to > self.next {
            let next = self.next;
            let place = self.source.log.locate(next);
            let (end, cause) = match place.ok().and_then(|place| place.gap) {
                Some(gap) => (gap.next(), gap.cause),
                None => {
                    let mut lost = self.source.found.damage();
                    let lost = lost.find(|lost| lost.contains(next));
                    (lost.map_or(to, |lost| lost.last.next()), GapCause::Lost)
                }
            };
            let end = end.min(to);
            log.skip_to_because(end, cause)?;
            self.next = end;
        }
        Ok(())
    }

    /// Fails unless the copy has exactly the sound records of the source.
    fn compare(&mut self, copy: &Log) -> Result<(), Failure> {
        let mut copied = undamaged(copy);
        for record in undamaged(&self.source.log) {
            if self.stopped.exit().is_some() {
                return Ok(());
            }
            let record = record?;
            self.progress.advance(record.frame().len() as u64);
            let copied = copied.next().transpose()?;
            let original = CopiedRecord::from(&record);
            if !copied.is_some_and(|it| original.difference(&it).is_none() && it.is_checked()) {
                return Err(changed(record.offset()));
            }
        }
        match copied.next() {
            Some(more) => Err(changed(more?.offset())),
            None => Ok(()),
        }
    }
}

/// Returns the sound records of a log.
fn undamaged<B: proglog::storage::Backend>(
    log: &Log<B>,
) -> impl Iterator<Item = proglog::Result<Record>> {
    let is_damaged = |it: &proglog::Result<Record>| matches!(it, Err(Error::Corrupt { .. }));
    log.scan(..).filter(move |it| !is_damaged(it))
}

fn changed(offset: Offset) -> Failure {
    let message = format!(
        "record {offset} is not the same in the copy and in the source, so the copy was not kept; stop any program \
         that writes to the source, and try again"
    );
    Failure::new("copy_differs", message)
}

/// Returns whether a record written by the Go program has fields other than `value` and `offset`. Infers this from the
/// frame length.
fn has_other_fields(record: &Record) -> bool {
    // Protobuf omits a field whose value is 0. Any other value takes a tag byte and a varint.
    let field_bytes = |number: u64| {
        number
            .checked_ilog2()
            .map_or(0, |bit| 2 + u64::from(bit / 7))
    };
    let value_bytes = record.value().len() as u64;
    let (value, offset) = (
        field_bytes(value_bytes) + value_bytes,
        field_bytes(record.offset().0),
    );
    !record.is_checked() && record.frame().len() as u64 != 8 + value + offset
}
