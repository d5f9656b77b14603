//! `proglog export`

mod output;

use std::{
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use clap::Args;
use proglog::{
    Gap, Offset, Record,
    report::{Location, Report},
};
use proglog_engine::{Engine, ErrorKind};
use serde_json::json;

use self::output::Output;
use crate::cli::{
    exchange::{CopiedRecord, Encoder, Format, Marker},
    failure::{Done, Failure},
    offsets::Stretch,
    options::parse_offset,
    output::{note, progress::Progress, records::with_advice},
    read_ahead::ReadAhead,
    signals::Stopped,
    target::{EngineArgs, Target},
    text::count,
};

/// Write the records of a log to a file or to standard output, for `proglog import`
///
/// The export holds everything about the records. In JSON, a record is a line like this:
///
/// {"offset":0,"timestamp_ms":1,"key":"…","value":"…","headers":[{"name":"…","value":"…"}],
/// "producer":{"id":"…","sequence":7},"batch_remaining":2}
///
/// Keys, values, header values and producer ids are base64. Fields that a record does not have are left out.
/// `batch_remaining` is the number of records that follow in the same batch. The last record of a batch instead has
/// `batch_records`, the size of the batch. `appended_ms` is the time of the append, if it differs from `timestamp_ms`.
///
/// Offsets that were compacted, lost or skipped are exported as a gap. In JSON, a gap is a line like this:
///
/// {"gap":{"first":3,"last":4,"cause":"compacted"}}
///
/// The first line also has the key export_end, the offset after the last exported offset. `proglog import` uses this
/// key to detect an export that failed or was cut short. A binary export that fails or is stopped ends within a frame,
/// which an import rejects. FILE gets its name only when the export is complete.
///
/// If there is nothing to export, the output in both formats is a line like {"export_begin":42,"export_end":42}. An
/// import thus knows that the export has not failed, and the copy continues at the same offset, 42.
///
/// Records that are appended while the export runs are not included. If another process removes records before they are
/// exported, the exit code is 3.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog export ./log > log.ndjson
  proglog export ./log --from 1000 --to 1999 | gzip > part.ndjson.gz
  proglog export ./log --format binary | ssh host proglog import ./copy --format binary
  proglog export ./log | jq -r '.value | @base64d'")]
pub(crate) struct Export {
    /// Log directory, or the URL of a log
    ///
    /// Of a server, this covers only the log at /. A stream is DIR/streams/NAME, or URL/v1/stream/NAME.
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// New file to write, or - for standard output (the default)
    file: Option<PathBuf>,
    /// Format of the export
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// Export from this offset on [default: the lowest]
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset)]
    from: Option<Offset>,
    /// Export up to and including this offset [default: the last]
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset)]
    to: Option<Offset>,
    /// Skip damaged records instead of stopping at them
    ///
    /// The skipped offsets are printed on standard error. In JSON, the line {"damaged":{"first":3,"last":4}} replaces
    /// the records; the binary format has no such marker. Without this option, the export stops before a damaged
    /// record, with exit code 1.
    #[arg(long)]
    skip_damaged: bool,
    /// Print the summary as JSON
    ///
    /// The format is {"first":0,"last":41,"records":42,"absent":0,"damaged":[]}, where `absent` is the number of
    /// offsets in gaps. The summary goes to standard error if the records go to standard output.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

impl Export {
    pub(crate) fn run(&self) -> Done {
        let target = &*self.engine.target(&self.dir)?;
        let done = target.while_in_place(&|| self.export(target));
        // A script may parse standard error as the summary.
        if self.json {
            return done;
        }
        done.inspect(|_| target.note_streams())
    }

    fn export(&self, target: &dyn Target) -> Done {
        let log = target.open_without_waiting()?;
        let (lowest, next) = (log.lowest_offset()?, log.next_offset()?);
        let from = self.from.unwrap_or(lowest);
        // Read the missing offset to get the log's error message.
        if from < lowest || from > next {
            log.read(from)?;
        }
        if let Some(to) = self.to {
            if to < from {
                return Err(Failure::usage(format!(
                    "--to {to} is below {from}, where the export begins; give a higher one"
                )));
            }
            if to >= next {
                log.read(to)?;
            }
        }
        let copied = from..self.to.map_or(Offset(u64::MAX), Offset::next);
        let effects = target.export_effects(&*log, copied)?;
        // Read the end again, so that the export includes every record that `effects` reflects.
        let next = next.max(log.next_offset()?);
        let end = self.to.map_or(next, Offset::next);
        if effects.is_some() && matches!(self.format, Format::Binary) {
            note(
                "the binary format omits the stream's summary, and the producer state and closed state that came from \
                 records outside the export; use JSON for an exact copy",
            );
        }
        let out = Output::open(self.file.as_deref(), self.format)?;
        // Catch signals only when writing to a file. A write to a pipe may block, so there a signal must end the process at
        // once.
        let stopped = out.is_file.then(|| Stopped::listen(|| ())).transpose()?;
        let last = (target.capabilities().has_files && from < end).then(|| Offset(end.0 - 1));
        let mut exporter = Exporter {
            export: self,
            target,
            log: &*log,
            progress: Progress::of_log(out.names.is_none(), || frame_bytes(&*log, from, end)),
            out,
            stopped,
            gaps: ReadAhead::default(),
            encoder: Encoder::new(self.format, end, effects),
            next: from,
            original_last: last.and_then(|it| log.read(it).ok()),
            records: 0,
            absent: 0,
            last_remaining: 0,
            damaged: Vec::new(),
            verified: None,
        };
        exporter.note_cut_batch(from, lowest);
        let done = match from == end {
            true => exporter.write_marker(Marker::ExportBegin(end)),
            false => exporter.export(end),
        };
        let done = done.map(|()| exporter.signal().unwrap_or(ExitCode::SUCCESS));
        exporter.progress.clear();

        let exit = done.map_err(|failure| with_advice(failure, target.path()));
        if !exit.as_ref().is_ok_and(|it| *it == ExitCode::SUCCESS) {
            // Ignore errors: the export has already failed. Dropping the output removes its temporary file.
            let _ = exporter.encoder.break_off(&mut exporter.out.writer);
            return exit;
        }
        let (summary, is_printed) = (exporter.summary(from), exporter.out.names.is_none());
        let ended = exporter.encoder.finish(&mut exporter.out.writer);
        ended.map_err(|error| exporter.out.failed(error))?;
        exporter.out.finish()?;
        if exporter.last_remaining > 0 {
            note(
                "the last record is not the last of its batch; import this export with --cut-batch",
            );
        }
        if is_printed {
            // The records are written, so a failure to print the summary does not matter.
            let _ = writeln!(io::stderr(), "{summary}");
        } else {
            writeln!(io::stdout(), "{summary}")?;
        }
        log.close()?;
        Ok(ExitCode::SUCCESS)
    }
}

struct Exporter<'a> {
    export: &'a Export,
    target: &'a dyn Target,
    log: &'a dyn Engine,
    progress: Progress,
    out: Output<'a>,
    stopped: Option<Stopped>,
    gaps: ReadAhead,
    encoder: Encoder,
    next: Offset,
    /// For a directory, the last record to export, as it was when the export began.
    original_last: Option<Record>,
    records: u64,
    /// How many offsets are in gaps.
    absent: u64,
    /// The `batch_remaining` of the last exported record. Above 0 if the export ends in the middle of a batch.
    last_remaining: u32,
    damaged: Vec<Stretch>,
    /// The result of verifying the log. Computed only once damage is found, because verification reads the whole log.
    verified: Option<Report>,
}

fn replaced() -> Failure {
    Failure::out_of_range(
        "the log was truncated and has grown again during the export; export it again",
    )
}

impl Exporter<'_> {
    fn export(&mut self, end: Offset) -> Result<(), Failure> {
        while self.next < end {
            let mut records = self.log.scan(self.next);
            let met_damage = loop {
                if self.next >= end || self.signal().is_some() {
                    return Ok(());
                }
                match records.next() {
                    Some(Ok(record)) if self.follows(record.offset())? => {
                        self.export_gaps(record.offset().min(end))?;
                        if record.offset() >= end {
                            return Ok(());
                        }
                        self.check_not_replaced(&record)?;
                        let written = self.encoder.write_record(&mut self.out.writer, &record);
                        written.map_err(|error| self.out.failed(error))?;
                        self.last_remaining = record.batch_remaining();
                        self.records += 1;
                        self.progress.advance(record.frame().len() as u64);
                        self.next = record.offset().next();
                    }
                    // The scan has no more records, so the remaining offsets must be gaps.
                    None if self.log.next_offset()? >= end => return self.export_gaps(end),
                    Some(Err(error)) if error.kind() == ErrorKind::Corrupt => break error.into(),
                    Some(Err(error)) if error.kind() != ErrorKind::OffsetOutOfRange => {
                        return Err(error.into());
                    }
                    Some(Err(error)) if error.truncated_to().is_some() => return Err(replaced()),
                    // The offset exists again after a cut, so the records already exported may be outdated.
                    Some(Err(error)) if self.log.read(self.next).is_ok() => {
                        return Err(error.into());
                    }
                    _ => return Err(self.removed()),
                }
            };
            drop(records);
            self.export_gaps_to_damage(end)?;
            if self.next < end {
                self.skip(met_damage, end)?;
            }
        }
        Ok(())
    }

    /// Fails if `record` has taken the last record's offset. A scan continues after a truncation ahead of it if the
    /// log has grown again, so the export would have records that were appended after it began.
    fn check_not_replaced(&self, record: &Record) -> Result<(), Failure> {
        if let Some(last) = &self.original_last
            && last.offset() == record.offset()
            && CopiedRecord::from(last).difference(record).is_some()
        {
            return Err(replaced());
        }
        Ok(())
    }

    /// Returns the exit code to stop with, if a signal has arrived.
    fn signal(&self) -> Option<ExitCode> {
        self.stopped.as_ref()?.exit()
    }

    /// Describes how much was exported before a failure.
    fn exported(&self) -> String {
        match self.records == 0 || self.out.names.is_some() {
            true => "nothing was exported".to_owned(),
            false => format!("the records before {} were exported", self.next),
        }
    }

    /// Returns whether the export can continue at `offset`. False if another process has removed records that were not
    /// exported yet.
    fn follows(&mut self, offset: Offset) -> Result<bool, Failure> {
        let is_next = offset == self.next;
        Ok(is_next || (offset > self.next && !self.gaps.is_removed(self.log, self.next)?))
    }

    /// Exports the gaps between the next offset and `end`. Fails if some of these offsets are not in a gap, because
    /// another process has removed their records.
    fn export_gaps(&mut self, end: Offset) -> Result<(), Failure> {
        while self.next < end {
            let gap = self.gaps.gap(self.log, self.next)?;
            self.export_gap(gap.ok_or_else(|| self.removed())?, end)?;
        }
        Ok(())
    }

    /// Exports consecutive gaps, starting at the next offset and stopping at a damaged record or at `end`.
    fn export_gaps_to_damage(&mut self, end: Offset) -> Result<(), Failure> {
        while self.next < end
            && let Ok(Location { gap: Some(gap), .. }) = self.log.locate(self.next)
        {
            self.export_gap(gap, end)?;
        }
        Ok(())
    }

    fn export_gap(&mut self, gap: Gap, end: Offset) -> Result<(), Failure> {
        let last = gap.last.min(Offset(end.0 - 1));
        if let Some(gap) = Gap::of(self.next..=last, gap.cause) {
            self.write_marker(Marker::Gap(gap))?;
            self.absent += gap.offsets();
        }
        self.next = last.next();
        Ok(())
    }

    /// Skips the damage at the next offset. Without `--skip-damaged`, returns `failure`.
    fn skip(&mut self, failure: Failure, end: Offset) -> Result<(), Failure> {
        if !self.export.skip_damaged {
            let exported = self.exported();
            let advice = format!("{exported}; --skip-damaged leaves out damaged records");
            return Err(failure.context(&advice));
        }
        let (next, limit) = (self.next, Offset(end.0 - 1));
        let (last, reason) = match self.target.capabilities().has_files {
            false => (self.probe_damage(limit), failure.message),
            true => self.verify_damage(limit)?,
        };
        let skipped = Stretch { first: next, last };
        self.progress.note(&format!("left out {skipped}: {reason}"));
        self.write_marker(Marker::Damaged(skipped))?;
        self.damaged.push(skipped);
        self.next = last.next();
        Ok(())
    }

    /// Returns the last offset of the damaged range that starts at `self.next`, capped at `limit`. Tries to read each
    /// offset in turn, because a remote log cannot be verified.
    fn probe_damage(&self, limit: Offset) -> Offset {
        let is_damaged = |offset| {
            self.log
                .read(offset)
                .is_err_and(|error| error.kind() == ErrorKind::Corrupt)
        };
        let mut last = self.next;
        while last < limit && is_damaged(last.next()) {
            last = last.next();
        }
        last
    }

    /// Like [`Self::probe_damage`], for a log in a directory. Also returns the reason.
    fn verify_damage(&mut self, limit: Offset) -> Result<(Offset, String), Failure> {
        if self.verified.is_none() {
            self.verified = Some(self.log.verify()?);
        }
        let known = self.verified.iter().flat_map(Report::damage);
        let known = known.filter(|damage| damage.contains(self.next));
        Ok(match known.max_by_key(|damage| damage.last) {
            Some(damage) => (damage.last.min(limit), damage.reason.to_string()),
            // The read failed but verification found no damage: another process is writing, or the disk is failing.
            None => (
                self.next,
                "it could not be read, but passed verification".to_owned(),
            ),
        })
    }

    fn write_marker(&mut self, marker: Marker) -> Result<(), Failure> {
        let written = self.encoder.write_marker(&mut self.out.writer, marker);
        written.map_err(|error| self.out.failed(error))
    }

    /// Returns the failure to report if another process removed the next record before it was exported.
    fn removed(&self) -> Failure {
        let (next, exported) = (self.next, self.exported());
        Failure::out_of_range(format!(
            "record {next} was removed before it was exported; {exported}, so export the rest separately"
        ))
    }

    /// Prints a note if the first record is not the first of its batch.
    fn note_cut_batch(&self, from: Offset, lowest: Offset) {
        let read = |offset| self.log.read(offset).ok();
        if from > lowest
            && let (Some(before), Some(first)) = (read(Offset(from.0 - 1)), read(from))
            && before.batch_last() == first.batch_last()
        {
            note(&format!(
                "record {from} is not the first of its batch; an import stores the partial batch as a new batch"
            ));
        }
    }

    fn summary(&self, first: Offset) -> String {
        let last = Offset(self.next.0.saturating_sub(1));
        let is_empty = self.next == first;
        if self.export.json {
            let (first, last) = ((!is_empty).then_some(first), (!is_empty).then_some(last));
            return json!({
                "first": first, "last": last, "records": self.records, "absent": self.absent,
                "damaged": self.damaged,
            })
            .to_string();
        }
        if is_empty {
            return "exported nothing: there are no records".to_owned();
        }
        let records = count(self.records, "record");
        let absent = match self.absent {
            0 => String::new(),
            offsets => format!("; {} in gaps", count(offsets, "offset")),
        };
        format!("exported {first}..={last} ({records}{absent})")
    }
}

/// Returns the size of the frames with the offsets `from..end`, in bytes, or `None` if it cannot be determined.
fn frame_bytes(log: &dyn Engine, from: Offset, end: Offset) -> Option<u64> {
    let (segments, next) = (log.segments().ok()?, log.next_offset().ok()?);
    let before = |offset: Offset| {
        let (segment, position) = if offset >= next {
            (next, 0)
        } else {
            let location = log.locate(offset).ok()?;
            (location.segment, location.position)
        };
        let whole = segments.iter().take_while(|found| found.base < segment);
        Some(whole.map(|found| found.store_bytes).sum::<u64>() + position)
    };
    before(end)?.checked_sub(before(from)?)
}
