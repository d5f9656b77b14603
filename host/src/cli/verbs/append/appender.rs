//! Appends the records of an input in batches.

use std::{ops::Range, process::ExitCode, time::Duration};

use proglog::{AppendOptions, Durability, NewRecord, Offset};
use proglog_engine::{
    Engine, Error, ErrorKind,
    wire::{check_json, without_bom},
};
use proglog_follow::has_cr_line_ends;

use super::{
    args::Append,
    pipe::{Pipe, until_answered},
    producer_history::ProducerHistory,
};
use crate::cli::{
    failure::{Done, Failure, in_flags},
    input::{Input, Piece, Records, name_of},
    offsets::Appended,
    output::{note, progress::Progress},
    signals::Stopped,
    target::Target,
    text::{count, preview},
};

/// How many characters of a line or value an error message shows.
const SHOWN_CHARS: usize = 60;

/// The state of a running append.
pub(super) struct Appender<'a> {
    append: &'a Append,
    target: &'a dyn Target,
    log: &'a dyn Engine,
    /// Whether the log is a stream that takes only JSON.
    is_json: bool,
    stopped: &'a Stopped,
    /// `Some` if the input is a pipe whose appends are retried until the server answers.
    pipe: Option<Pipe>,
    records: Records,
    /// How long the current batch has waited for more input.
    waited: Duration,
    /// For each input file begun so far, the total number of lines in the files before it.
    file_starts: Vec<u64>,
    /// The records appended so far.
    pub(super) appended: Appended,
    /// The offset after the latest batch.
    end: Offset,
    /// Whether the log has used the offsets of acknowledged records again.
    pub(super) has_lost: bool,
    /// How many records of the input were appended or skipped so far.
    taken: u64,
    /// How many of the `taken` lines were blank and produced no record.
    blank: u64,
    /// The records that earlier runs appended with the same `--producer-id`, if any.
    history: Option<ProducerHistory<'a>>,
    /// The number of input records up to and including the last one that matched a record in the log.
    passed_over: u64,
    /// Whether a line after the last match was skipped although the log has no record for it.
    is_unmatched: bool,
    pub(super) progress: Progress,
}

impl<'a> Appender<'a> {
    pub(super) fn new(
        append: &'a Append,
        target: &'a dyn Target,
        log: &'a dyn Engine,
        is_json: bool,
        input: &Input,
        stopped: &'a Stopped,
    ) -> Self {
        let may_retry = target.capabilities().has_server
            && append.storage.options().durability != Durability::Buffered;
        Self {
            append,
            target,
            log,
            is_json,
            stopped,
            pipe: (may_retry && input.is_pipe()).then(Pipe::new),
            records: Records::new(append.delimiter(), append.keep_newline),
            waited: Duration::ZERO,
            file_starts: vec![0],
            appended: Appended::default(),
            end: Offset(0),
            has_lost: false,
            taken: 0,
            blank: 0,
            history: None,
            passed_over: 0,
            is_unmatched: false,
            progress: input.progress(),
        }
    }

    pub(super) fn note_skipped(&self) {
        if self.passed_over > 0 {
            let skipped = count(self.passed_over, self.append.noun());
            note(&format!("skipped {skipped} that the log already has"));
        }
    }

    /// Returns the record value for `line`, whose index in the input is `before`. For a JSON stream, trims the line as
    /// a server would, and returns `None` if it is blank and there is no `--key`.
    fn value_of<'b>(&self, line: &'b [u8], before: u64) -> Option<&'b [u8]> {
        if !self.is_json {
            return Some(line);
        }
        let is_first = self.file_starts.binary_search(&before).is_ok();
        let value = if is_first { without_bom(line) } else { line }.trim_ascii();
        Some(value).filter(|it| !it.is_empty() || self.append.key.is_some())
    }

    /// Returns "line N of FILE" for the line with the index `before`, counted across all files.
    fn place(&self, before: u64) -> String {
        let file = self.file_starts.partition_point(|&start| start <= before) - 1;
        let number = before - self.file_starts[file] + 1;
        let name = name_of(self.append.files.get(file));
        format!("{} {number} of {name}", self.append.noun())
    }

    /// Checks the first `records` buffered lines, and drops the lines that the log already has. Returns how many remain
    /// to append.
    fn skip_known(&mut self, records: usize) -> Result<usize, Failure> {
        let mut passed = 0;
        let mut last = None;
        for line in self.records.whole().take(records) {
            let value = self.value_of(line, self.taken);
            let Some(history) = &mut self.history else {
                break;
            };
            let sequence = self.append.sequence(self.taken)?;
            if sequence > history.last.sequence {
                break;
            }
            self.taken += 1;
            passed += 1;
            match history.record(sequence)? {
                // No record was removed, so the log never had the lines that were skipped before this one.
                Some(_) if self.is_unmatched && history.is_complete => {
                    return Err(self
                        .not_in_log(self.passed_over, "is not in the log, which has later lines"));
                }
                Some(record) if record.value() == line || Some(record.value()) == value => {
                    last = Some(record.offset());
                    // Count all earlier lines as skipped too, even if their records were removed from the log.
                    (self.passed_over, self.is_unmatched) = (self.taken, false);
                }
                Some(record) => {
                    let (offset, value) = (record.offset(), preview(record.value(), SHOWN_CHARS));
                    let line = preview(line, SHOWN_CHARS);
                    let what = format!("is {line}, but record {offset} in its place is {value}");
                    return Err(self.not_in_log(self.taken - 1, &what));
                }
                None if value.is_none() => self.blank += 1,
                None => self.is_unmatched = true,
            }
        }
        self.records.drop_first(passed);
        if let Some(offset) = last {
            self.append.print_ack(offset)?;
        }
        Ok(records - passed)
    }

    /// Returns the failure for a line that does not match the producer's records in the log.
    fn not_in_log(&self, before: u64, what: &str) -> Failure {
        let place = self.place(before);
        let last = self.history.as_ref().map_or(0, |it| it.last.sequence);
        let next = last.saturating_add(1);
        let message = format!(
            "{place} {what}; nothing was appended; if this is another file, use another \
             --producer-id; to continue after the producer's last record, use --producer-sequence {next}"
        );
        Failure::new("out_of_place", message)
    }

    pub(super) fn append_all(&mut self, input: &Input) -> Done {
        if let Some(id) = &self.append.producer_id {
            let sequence = self.append.producer_sequence;
            let id = id.as_bytes();
            let sent = self.target.last_sent(self.log, id)?;
            self.history = ProducerHistory::find(self.log, id, sent, sequence, self.stopped)?;
        }
        loop {
            if let Some(exit) = self.stopped.exit() {
                self.append_whole()?;
                return Ok(exit);
            }
            match input.next((self.records.len() > 0).then_some(&mut self.waited)) {
                Piece::Bytes(bytes) => self.take(&bytes)?,
                Piece::Pause if self.may_be_brief() => {}
                Piece::Pause => self.append_whole()?,
                Piece::Stop => {}
                Piece::NextFile | Piece::End if self.stopped.has_ended_input() => {}
                Piece::NextFile => {
                    self.finish_last()?;
                    self.file_starts.push(self.lines());
                }
                Piece::End => {
                    // Use no producer id for a brief input, as from `echo`, because a log remembers only a limited number of
                    // producers.
                    if self.may_be_brief() {
                        self.pipe = None;
                    }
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

    /// Returns whether the input is a pipe that was just opened, and is still in its first batch.
    fn may_be_brief(&self) -> bool {
        self.taken == 0 && self.pipe.as_ref().is_some_and(Pipe::is_brief)
    }

    /// At the end of a file, turns a last line without a newline into a record. With `--producer-id`, fails instead
    /// unless the log already has the line: it may be half written, and its record would then block the next run.
    fn finish_last(&mut self) -> Result<(), Failure> {
        self.check_line_ends()?;
        let (line, before) = (self.records.unfinished(), self.lines());
        if self.append.producer_id.is_some()
            && !self.append.unfinished_line
            && !line.is_empty()
            && self.value_of(line, before).is_some()
            && self.history.as_ref().map(|it| it.last.sequence)
                < Some(self.append.sequence(before)?)
        {
            self.append_whole()?;
            self.check_found()?;
            let end = if self.append.null {
                "NUL byte"
            } else {
                "newline"
            };
            let message = format!(
                "{} does not end with a {end}, so it may be half written, and was not appended; run the command again \
                 once it ends with one, or with --unfinished-line if it is complete",
                self.place(before)
            );
            return Err(Failure::new("bad_input", message));
        }
        self.records.finish();
        self.append_if_full()
    }

    /// Returns how many whole lines were read so far.
    fn lines(&self) -> u64 {
        self.taken + self.records.len() as u64
    }

    /// Fails if the current file is text whose lines end with CR alone, because all of it would become one record. Call
    /// this where the file ends, or its line is too long. A CR in a file that has a newline is a part of its line.
    fn check_line_ends(&mut self) -> Result<(), Failure> {
        let (line, before) = (self.records.unfinished(), self.lines());
        let is_one_value = |value| self.is_json && check_json(value).is_ok();
        if self.append.null
            || self.file_starts.last() != Some(&before)
            || !has_cr_line_ends(line)
            || self.value_of(line, before).is_none_or(is_one_value)
        {
            return Ok(());
        }
        self.append_whole()?;
        let name = name_of(self.append.files.get(self.file_starts.len() - 1));
        let message = format!(
            "the lines of {name} end with CR alone, and none of them was appended; `tr '\\r' '\\n'` converts them; if \
             it is a single record, use --null"
        );
        Err(Failure::new("bad_input", message))
    }

    /// Fails if the most recently skipped lines are missing from the log although it has later records from the same
    /// producer. Called before the first append and at the end of the input.
    fn check_found(&self) -> Result<(), Failure> {
        if self.appended.offsets.is_some() || !self.is_unmatched {
            return Ok(());
        }
        Err(self.not_in_log(
            self.passed_over,
            "is not in the log, although the producer has got that far: it may have been removed",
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
            if self.records.unfinished().len() as u64 > limit {
                self.check_line_ends()?;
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
        let (mut batch, mut not_json) = (Vec::with_capacity(records), None);
        for (line, before) in self.records.whole().take(records).zip(self.taken..) {
            let Some(value) = self.value_of(line, before) else {
                continue;
            };
            if self.is_json && not_json.is_none() {
                not_json = check_json(value).err().map(|why| (before, why));
            }
            let mut record = self.append.new_record(value, before)?;
            if let (Some(pipe), None) = (&self.pipe, record.producer) {
                record = record.producer(&pipe.producer_id, before);
            }
            batch.push(record);
        }
        let blank = (records - batch.len()) as u64;
        let offsets = match &not_json {
            _ if batch.is_empty() => Ok(None),
            // A local or cluster log does not validate JSON, so refuse the batch here, as a server would.
            Some(_) if !self.target.capabilities().has_server => {
                Err(Error::new(ErrorKind::Refused, ""))
            }
            _ => self.check_found().map(|()| self.send(&batch).map(Some))?,
        };
        let offsets = match (offsets, not_json) {
            (Ok(offsets), _) => offsets,
            // Nothing was appended. Retry each half of the batch, so that the records before the oversized one still
            // get appended.
            (Err(error), _) if error.kind() == ErrorKind::TooLarge && records > 1 => {
                self.append_first(records / 2)?;
                return self.append_first(records - records / 2);
            }
            (Err(error), _) if error.kind() == ErrorKind::TooLarge => {
                return Err(self.too_large(&in_flags(&error)));
            }
            (Err(error), Some((before, why)))
                if error.kind() == ErrorKind::Refused
                    && matches!(error.server_kind(), None | Some("content_type")) =>
            {
                return Err(self.not_json(error, before, &why));
            }
            (Err(error), _) => return Err(not_acknowledged(error)),
        };
        self.records.drop_first(records);
        (self.taken, self.blank) = (self.taken + records as u64, self.blank + blank);
        let Some(offsets) = offsets else {
            return Ok(());
        };
        if offsets.start < self.end {
            // Go on, and fail at the end: exiting now would also lose the rest of a pipe.
            self.has_lost = true;
            self.appended.cut(offsets.start);
            self.progress.note(&format!(
                "the log went back from offset {} to {}, so acknowledged records are missing",
                self.end, offsets.start
            ));
        }
        (self.end, self.waited) = (offsets.end, Duration::ZERO);
        self.appended.add(&offsets);
        self.append
            .print_ack(Offset(offsets.end.0.saturating_sub(1)))
    }

    fn send(&self, batch: &[NewRecord<'_>]) -> Result<Range<Offset>, Error> {
        let mut options = AppendOptions::new();
        let first = self.append.expect_next.map(Offset);
        options.expected_next_offset = first.map(|first| first.plus(self.taken - self.blank));
        let append = || self.log.append_batch_with(batch, options);
        match self.pipe {
            Some(_) => until_answered(append, self.stopped, &self.progress),
            None => append(),
        }
    }

    /// Rewords `error` to say which line is not JSON, and why.
    fn not_json(&self, error: Error, before: u64, why: &str) -> Failure {
        let (place, why) = (self.place(before), why.replace(" at line 1 ", " at "));
        let appended = match self.taken {
            0 => "nothing was appended".to_owned(),
            taken => format!("all before {} was appended", self.place(taken)),
        };
        let mut failure = Failure::from(error);
        failure.message = format!(
            "{place} is not JSON: {why}; this stream takes one value on each line, as `jq -c` writes them; {appended}"
        );
        failure
    }

    /// Returns a failure saying that the next input record is too large.
    fn too_large(&self, what: &str) -> Failure {
        let (place, noun) = (self.place(self.taken), self.append.noun());
        let before = match self.taken {
            0 => "nothing was appended".to_owned(),
            1 => format!("the {noun} before it was appended"),
            taken => format!("the {} before it were appended", count(taken, noun)),
        };
        Failure::new(
            "too_large",
            format!("{place} is too large: {what}; {before}"),
        )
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
