//! Prints records on standard output.

use std::io::{self, BufWriter, IsTerminal, StdoutLock, Write};

use clap::Args;
use proglog::{Offset, Record};
use proglog_engine::{
    Engine,
    wire::{RecordView, user_of},
};

use crate::cli::{
    failure::Failure,
    output::{findings::verify_advice, json_line, note, write_json},
    skip_damaged::SkipDamaged,
    text::{preview, time, visible},
};

/// Options for the format in which records are printed.
#[derive(Clone, Copy, Debug, Args)]
#[command(next_help_heading = "Output (default: each value, then a newline)")]
pub(crate) struct OutputArgs {
    /// End each value with a NUL byte instead of a newline
    #[arg(long, conflicts_with_all = ["raw", "json"])]
    null: bool,
    /// Print values with nothing between them
    #[arg(long, conflicts_with = "json")]
    raw: bool,
    /// Print each record as a line of JSON
    ///
    /// Each line has the fields `value` and `offset`, plus `timestamp_ms`, `appended_ms`, `key`, `headers`, `user` and
    /// `producer` if the record has them. Values, keys and header values are base64. `appended_ms`, the time of the
    /// append, is omitted if it equals `timestamp_ms`.
    #[arg(long)]
    pub(crate) json: bool,
    /// Print each record's offset before its value
    #[arg(long, conflicts_with_all = ["raw", "json"])]
    offsets: bool,
    /// Print each record's time before its value
    #[arg(long, conflicts_with_all = ["raw", "json"])]
    times: bool,
    /// Print each record's author before its value, in quotes
    ///
    /// Only the streams of `proglog serve --authors` have authors.
    #[arg(long, conflicts_with_all = ["raw", "json"])]
    users: bool,
    /// Print each record's key before its value, in quotes
    #[arg(long, conflicts_with_all = ["raw", "json"])]
    keys: bool,
    /// Skip damaged records instead of stopping at them
    ///
    /// Their offsets are printed on standard error.
    #[arg(long)]
    pub(crate) skip_damaged: bool,
}

/// Prints records in the chosen format.
pub(crate) struct RecordWriter {
    out: BufWriter<StdoutLock<'static>>,
    format: OutputArgs,
    /// Whether to escape control characters. True if the output is a terminal.
    escapes: bool,
}

impl RecordWriter {
    pub(crate) fn new(format: OutputArgs) -> Self {
        Self {
            out: BufWriter::with_capacity(64 << 10, io::stdout().lock()),
            format,
            escapes: !format.raw && !format.null && io::stdout().is_terminal(),
        }
    }

    /// Prints up to `records_max` records starting at `next`, and advances `next` past them. At a damaged record,
    /// flushes the earlier records and returns the error.
    pub(crate) fn copy(
        &mut self,
        log: &dyn Engine,
        next: &mut Offset,
        records_max: u64,
    ) -> Result<(), Failure> {
        let mut left = records_max;
        let copied = loop {
            let copied = match self.format.skip_damaged {
                true => self.copy_skipping_damage(log, next, &mut left),
                false => self.copy_records(log.scan(*next), next, &mut left),
            };
            // Continue after a removal that has overtaken the scan. A start that is out of range stays an error.
            if copied
                .as_ref()
                .is_err_and(|it| it.kind == "offset_out_of_range")
                && left < records_max
                && let Ok(lowest) = log.lowest_offset()
                && lowest > *next
            {
                note_removed(std::mem::replace(next, lowest), lowest);
                continue;
            }
            break copied;
        };
        self.out.flush()?;
        // A scan just ends at a truncation, unless new records have taken the offsets.
        if copied.is_ok()
            && (1..records_max).contains(&left)
            && let Ok(end) = log.next_offset()
            && end < *next
        {
            note(&format!(
                "the log was truncated to offset {end} before record {next} was read"
            ));
        }
        copied
    }

    fn copy_records(
        &mut self,
        mut records: impl Iterator<Item = proglog_engine::Result<Record>>,
        next: &mut Offset,
        records_left: &mut u64,
    ) -> Result<(), Failure> {
        while *records_left > 0
            && let Some(record) = records.next()
        {
            let record = record?;
            self.write(&record)?;
            *next = record.offset().next();
            *records_left -= 1;
        }
        Ok(())
    }

    fn copy_skipping_damage(
        &mut self,
        log: &dyn Engine,
        next: &mut Offset,
        records_left: &mut u64,
    ) -> Result<(), Failure> {
        let end = log.next_offset()?;
        let mut records = SkipDamaged::new(log, *next..end);
        let copied = self.copy_records(&mut records, next, records_left);
        for damaged in &records.damaged {
            note(&format!("left out {damaged}, damaged"));
            *next = damaged.last.next().max(*next);
        }
        copied
    }

    /// Writes all buffered records to standard output.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    fn write_quoted(&mut self, field: Option<&[u8]>) -> io::Result<()> {
        let field = field.map(|it| preview(it, usize::MAX / 4));
        write!(self.out, "{}  ", field.as_deref().unwrap_or("-"))
    }

    pub(crate) fn write(&mut self, record: &Record) -> io::Result<()> {
        if self.format.json {
            let view = RecordView::served(record);
            // Only header names and authors can contain control characters, so records without headers skip escaping.
            return match record.headers().next() {
                Some(_) => self.out.write_all(json_line(&view)?.as_bytes()),
                None => write_json(&mut self.out, &view),
            };
        }
        if self.format.offsets {
            write!(self.out, "{}  ", record.offset())?;
        }
        if self.format.times {
            write!(self.out, "{}  ", time(record.timestamp_ms()))?;
        }
        if self.format.users {
            self.write_quoted(user_of(record))?;
        }
        if self.format.keys {
            self.write_quoted(record.key())?;
        }
        let value = record.value();
        if self.escapes {
            let line = value.trim_suffix(b"\r");
            return writeln!(self.out, "{}", visible(line));
        }
        self.out.write_all(value)?;
        match (self.format.raw, self.format.null) {
            (true, _) => Ok(()),
            (false, true) => self.out.write_all(b"\0"),
            (false, false) => self.out.write_all(b"\n"),
        }
    }
}

/// Prints a note that records were not printed because another process removed them first.
pub(crate) fn note_removed(from: Offset, lowest: Offset) {
    let last = lowest.0.saturating_sub(1);
    note(&format!(
        "records {from}..={last} were removed before they were read; continuing at {lowest}"
    ));
}

/// Adds the advice to run `proglog verify` if the failure is a damaged record. Returns other failures unchanged.
pub(crate) fn with_advice(failure: Failure, log: &std::path::Path) -> Failure {
    match failure.kind {
        "corrupt" => failure.context(&verify_advice(log)),
        _ => failure,
    }
}
