//! Appends the records of an input in batches.

use std::process::ExitCode;

use proglog::{AppendOptions, Offset};
use proglog_host::{Engine, Error, ErrorKind};

use super::{args::Append, producer_history::ProducerHistory};
use crate::cli::{
    failure::{Done, Failure, in_flags},
    input::{Input, Piece, Records},
    offsets::Appended,
    output::{note, progress::Progress},
    signals::Stopped,
    text::{count, preview},
};

/// How many characters of a line or value an error message shows.
const SHOWN_CHARS: usize = 60;

/// The state of a running append.
pub(super) struct Appender<'a> {
    append: &'a Append,
    log: &'a dyn Engine,
    records: Records,
    /// The records appended so far.
    pub(super) appended: Appended,
    /// How many records of the input were appended or skipped so far.
    taken: u64,
    /// The records that earlier runs appended with the same `--producer-id`, if any.
    history: Option<ProducerHistory<'a>>,
    /// The number of input records up to and including the last one that matched a record in the log.
    passed_over: u64,
    pub(super) progress: Progress,
}

impl<'a> Appender<'a> {
    pub(super) fn new(append: &'a Append, log: &'a dyn Engine, progress: Progress) -> Self {
        Self {
            append,
            log,
            records: Records::new(append.delimiter()),
            appended: Appended::default(),
            taken: 0,
            history: None,
            passed_over: 0,
            progress,
        }
    }

    pub(super) fn find_known(&mut self, stopped: &Stopped) -> Result<(), Failure> {
        if let Some(id) = &self.append.producer_id {
            let sequence = self.append.producer_sequence;
            self.history = ProducerHistory::find(self.log, id.as_bytes(), sequence, stopped)?;
        }
        Ok(())
    }

    pub(super) fn note_skipped(&self) {
        if self.passed_over > 0 {
            let skipped = count(self.passed_over, self.append.noun());
            note(&format!("skipped {skipped} that the log already has"));
        }
    }

    /// Checks the first `records` buffered lines, and drops the lines that the log already has. Returns how many remain
    /// to append.
    fn skip_known(&mut self, records: usize) -> Result<usize, Failure> {
        let Some(history) = &mut self.history else {
            return Ok(records);
        };
        let mut passed = 0;
        let mut last = None;
        for line in self.records.whole().take(records) {
            let sequence = self.append.sequence(self.taken)?;
            if sequence > history.last.sequence {
                break;
            }
            self.taken += 1;
            passed += 1;
            match history.record(sequence)? {
                Some(record) if record.value() == line => {
                    last = Some(record.offset());
                    // Count all earlier lines as skipped too, even if their records were removed from the log.
                    self.passed_over = self.taken;
                }
                Some(record) => {
                    let (offset, value) = (record.offset(), preview(record.value(), SHOWN_CHARS));
                    let line = preview(line, SHOWN_CHARS);
                    let what = format!("is {line}, but record {offset} in its place is {value}");
                    return Err(self.not_in_log(self.taken, &what));
                }
                None => {}
            }
        }
        self.records.drop_first(passed);
        if let Some(offset) = last {
            self.append.print_ack(offset)?;
        }
        Ok(records - passed)
    }

    /// Returns the failure for a line that does not match the producer's records in the log.
    fn not_in_log(&self, number: u64, what: &str) -> Failure {
        let noun = self.append.noun();
        let last = self.history.as_ref().map_or(0, |it| it.last.sequence);
        let next = last.saturating_add(1);
        let message = format!(
            "{noun} {number} of the input {what}; nothing was appended; if this is another file, use another \
             --producer-id; to continue after the producer's last record, use --producer-sequence {next}"
        );
        Failure::new("out_of_place", message)
    }

    pub(super) fn append_all(&mut self, input: &Input, stopped: &Stopped) -> Done {
        loop {
            if let Some(exit) = stopped.exit() {
                self.append_whole()?;
                return Ok(exit);
            }
            match input.next(self.records.len() > 0) {
                Piece::Bytes(bytes) => self.take(&bytes)?,
                Piece::Pause => self.append_whole()?,
                Piece::Stop => {}
                Piece::NextFile => self.finish_last()?,
                Piece::End => {
                    self.finish_last()?;
                    self.append_whole()?;
                    return self.check_found().map(|()| ExitCode::SUCCESS);
                }
                Piece::Failed(failure) => {
                    self.append_whole()?;
                    return Err(failure);
                }
            }
        }
    }

    /// At the end of the input, turns a last line without a newline into a record. With `--producer-id`, leaves the
    /// line for the next run instead, because it may be half written.
    fn finish_last(&mut self) -> Result<(), Failure> {
        let is_left = self.append.producer_id.is_some() && !self.append.unfinished_line;
        if is_left && self.records.unfinished_bytes() > 0 {
            let (noun, end) = match self.append.null {
                true => ("record", "NUL byte"),
                false => ("line", "newline"),
            };
            self.progress.note(&format!(
                "the last {noun} does not end with a {end} and was left for the next run; --unfinished-line appends it"
            ));
            return Ok(());
        }
        self.records.finish();
        self.append_if_full()
    }

    /// Fails if the most recently skipped lines are missing from the log although it has later records from the same
    /// producer. Called before the first append and at the end of the input.
    fn check_found(&self) -> Result<(), Failure> {
        if self.appended.offsets.is_some() || self.taken == self.passed_over {
            return Ok(());
        }
        Err(self.not_in_log(
            self.passed_over + 1,
            "is not in the log, although the producer has got that far",
        ))
    }

    fn take(&mut self, mut bytes: &[u8]) -> Result<(), Failure> {
        self.progress.advance(bytes.len() as u64);
        while !bytes.is_empty() {
            let (taken, is_whole) = self.records.take(bytes);
            bytes = &bytes[taken..];
            if is_whole {
                self.append_if_full()?;
            }
            let limit = self.append.storage.sizes.record_bytes_max;
            if self.records.unfinished_bytes() as u64 > limit {
                self.append_whole()?;
                return Err(self.too_large(&format!(
                    "it has more than the {limit} bytes that --record-bytes-max allows; raise that limit, or split it"
                )));
            }
        }
        Ok(())
    }

    /// Appends the batch if it is full. If the newest record makes the batch too large, first appends the earlier
    /// records. Called after each complete record.
    fn append_if_full(&mut self) -> Result<(), Failure> {
        let (bytes_max, records_max) = self.append.batch_max();
        if self.batch_bytes() > bytes_max {
            self.append_first(self.records.len().saturating_sub(1))?;
        }
        if self.records.len() as u64 >= records_max || self.batch_bytes() >= bytes_max {
            self.append_whole()?;
        }
        Ok(())
    }

    /// Returns an upper bound on the stored size of the complete buffered records, in bytes.
    fn batch_bytes(&self) -> u64 {
        let records = self.records.len() as u64;
        self.records.whole_bytes() as u64 + records * self.append.overhead_bytes()
    }

    fn append_whole(&mut self) -> Result<(), Failure> {
        self.append_first(self.records.len())
    }

    fn append_first(&mut self, records: usize) -> Result<(), Failure> {
        let records = self.skip_known(records)?;
        let mut batch = Vec::with_capacity(records);
        for (value, before) in self.records.whole().take(records).zip(self.taken..) {
            batch.push(self.append.new_record(value, before)?);
        }
        if batch.is_empty() {
            return Ok(());
        }
        self.check_found()?;
        let mut options = AppendOptions::new();
        let first = self.append.expect_next.map(Offset);
        options.expected_next_offset = first.map(|first| first.plus(self.taken));
        let offsets = match self.log.append_batch_with(&batch, options) {
            Ok(offsets) => offsets,
            // Nothing was appended. Retry each half of the batch, so that the records before the oversized one still
            // get appended.
            Err(error) if error.kind() == ErrorKind::TooLarge && batch.len() > 1 => {
                self.append_first(records / 2)?;
                return self.append_first(records - records / 2);
            }
            Err(error) if error.kind() == ErrorKind::TooLarge => {
                return Err(self.too_large(&in_flags(&error)));
            }
            Err(error) => return Err(not_acknowledged(error)),
        };
        self.records.drop_first(records);
        self.appended.add(&offsets);
        self.taken += records as u64;
        self.append
            .print_ack(Offset(offsets.end.0.saturating_sub(1)))
    }

    /// Returns a failure saying that the next input record is too large.
    fn too_large(&self, what: &str) -> Failure {
        let (number, noun) = (self.taken + 1, self.append.noun());
        let before = match self.taken {
            0 => "nothing was appended".to_owned(),
            1 => format!("the {noun} before it was appended"),
            taken => format!("the {} before it were appended", count(taken, noun)),
        };
        let message = format!("{noun} {number} of the input is too large: {what}; {before}");
        Failure::new("too_large", message)
    }
}

/// Converts an append error. Adds a warning if the records may have reached the log despite the error.
pub(super) fn not_acknowledged(error: Error) -> Failure {
    if error.is_refusal() || !error.kind().leaves_outcome_unknown() {
        return error.into();
    }
    Failure::from(error).context(
"nothing more was acknowledged, but the log may have more records: check it with `proglog tail` before you \
         append them again",
)
}
