//! `proglog import`

mod args;
mod opening;
mod overlap;
mod state;
mod summary;

use std::{collections::HashMap, process::ExitCode, time::Duration};

use proglog::{AppendOptions, Durability, Gap, GapCause, NewRecord, Offset};
use proglog_engine::{
    Engine, Error, ErrorKind,
    wire::{CLOSED_HEADER, check_json},
};
use proglog_server::Streams;

pub(super) use self::args::Import;
use self::{
    overlap::{Mismatch, Overlap},
    state::{Importer, Summary},
};
use crate::cli::{
    exchange::{CopiedRecord, Decoder, Format, Item, Rejection, continues_batch, is_whole_batch},
    failure::{Done, Failure},
    input::{Input, Piece},
    offsets::Stretch,
    output::note,
    signals::Stopped,
    target::directory::Rollback,
    text::count,
};

/// How many bytes are appended between two syncs.
const SYNC_BYTES: u64 = 8 << 20;
/// The size of the largest batch that a log accepts, in bytes.
const BATCH_BYTES_MAX: u64 = 1 << 30;
/// The highest offset that the wasm engine supports.
const WASM_OFFSET_LAST: u64 = i64::MAX as u64 - 1;
/// The approximate size of a gap frame, for counting unsynced bytes.
const GAP_BYTES: u64 = 32;

impl Import {
    pub(crate) fn run(&self) -> Done {
        // Check the options before reading anything, because the decoder uses the limit on the size of records.
        let options = self.options(Offset(0)).validate();
        options.map_err(|error| Failure::of_options(error.into()))?;
        let target = &*self.engine.target(&self.dir)?;
        let input = Input::open(self.file.as_slice(), true, target.path())?;
        input.prompt("type lines as `proglog export` writes them; Ctrl-D ends the input");
        let stopped = input.listen_for_stop()?;
        let rollback = Rollback::before(target.path());
        let mut importer = Importer {
            import: self,
            target,
            input: &input,
            sequences: HashMap::new(),
            decoder: Decoder::new(self.format, self.sizes.record_bytes_max),
            log: None,
            is_json: None,
            is_new: false,
            is_later_export: false,
            is_input_empty: true,
            expected: None,
            read_to: Offset(0),
            declared_end: Offset(0),
            unfinished: None,
            overlap: None,
            batch: Vec::new(),
            batch_bytes: 0,
            gap: None,
            left_out: None,
            is_after_gap: false,
            is_after_closure: false,
            next: Offset(0),
            summary: Summary::default(),
            unsynced_bytes: 0,
            waited: Duration::ZERO,
            synced: Default::default(),
            progress: input.progress(),
        };
        let done = importer.import_all(&stopped);
        importer.progress.clear();
        // Closing the log makes all imported records durable.
        let closed = importer.log.take().map_or(Ok(()), |log| log.close());
        let closed = closed.map_err(|error| importer.not_appended(error));
        if done.is_err() || closed.is_err() {
            // If the log cannot be read now, keep the counts. The error message says that they may be too high.
            let _ = importer.recount();
        }
        if done.is_err() {
            rollback.restore();
        }
        let printed = importer.print_summary();
        done.and_then(|exit| closed.and(printed).map(|()| exit))
    }
}

impl Importer<'_> {
    fn import_all(&mut self, stopped: &Stopped) -> Done {
        loop {
            if let Some(exit) = stopped.exit() {
                return Ok(exit);
            }
            let waited = (self.unsynced_bytes > 0).then_some(&mut self.waited);
            match self.input.next(waited) {
                Piece::Bytes(bytes) => {
                    self.progress.advance(bytes.len() as u64);
                    self.decoder.push(&bytes);
                    self.take_all()?;
                }
                Piece::Pause => self.sync()?,
                Piece::Stop | Piece::NextFile => {}
                Piece::End if stopped.has_ended_input() => {}
                Piece::End => {
                    self.decoder.end();
                    self.take_all()?;
                    self.finish()?;
                    return Ok(ExitCode::SUCCESS);
                }
                Piece::Failed(failure) => return Err(self.with_advice(failure)),
            }
        }
    }

    fn take_all(&mut self) -> Result<(), Failure> {
        while let Some(item) = self.decoder.next() {
            match item {
                Ok(item) => self.take(item)?,
                Err(Rejection::Malformed(what)) => return Err(self.bad(&what)),
                Err(Rejection::TooLarge(what)) => {
                    let advice = "raise that limit, or check that --format matches the input";
                    return Err(
                        self.refuse("too_large", &format!("is too large: {what}; {advice}"))
                    );
                }
            }
        }
        Ok(())
    }

    fn take(&mut self, item: Item) -> Result<(), Failure> {
        let (first, last) = match &item {
            Item::Record(record) => (record.offset, Some(record.offset)),
            Item::Gap(gap) => (gap.first, Some(gap.last)),
            Item::Damaged(damaged) => (damaged.first, Some(damaged.last)),
            Item::Empty(next) => (*next, next.0.checked_sub(1).map(Offset)),
        };
        if last == Some(Offset(u64::MAX)) {
            return Err(self.bad("no record can have the offset 18446744073709551615"));
        }
        let end = last.map_or(Offset(0), Offset::next);
        self.is_input_empty = false;
        if !self.decoder.declared_ends.is_empty() {
            self.begin_exports(Some(first))?;
        } else if let Some((missing, _)) = &mut self.unfinished
            && (first != self.read_to || first >= self.declared_end)
        {
            // The item does not continue the current export, so it belongs to an earlier one.
            *missing = missing.saturating_sub(end.since(first));
            self.unfinished.take_if(|it| it.0 == 0);
            return self.take_renumbered(item);
        } else if self.import.renumber
            && (self.import.format == Format::Binary || self.declared_end == Offset(0))
            && first < self.read_to
        {
            // A binary export declares no end, so only its offsets show where the next one begins.
            (self.read_to, self.declared_end) = (Offset(0), Offset(0));
            self.forget_sequences();
        }
        let missing = self.read_to..first.min(self.declared_end);
        self.read_to = self.read_to.max(end);
        if self.import.renumber {
            if missing.start > Offset(0) && !missing.is_empty() {
                let missing = Stretch::of(missing);
                self.progress.note(&format!(
                    "{missing}: missing from the export, and not imported"
                ));
            }
            return self.take_renumbered(item);
        }
        if let Some(last) = last
            && last.0 > WASM_OFFSET_LAST
            && self.target.engine_name() == "wasm"
        {
            let what = format!(
                "has the offset {last}, but the wasm engine supports offsets up to {WASM_OFFSET_LAST}; use --engine native"
            );
            return Err(self.refuse("invalid_argument", &what));
        }
        let expected = self.expected.unwrap_or(first);
        if first < expected {
            let last = expected.0 - 1;
            return Err(self.bad(&format!(
                "its offset is {first}, which is not above the previous one, {last}"
            )));
        }
        self.begin(first)?;
        if expected < first {
            self.leave_out(expected, first)?;
        }
        match item {
            Item::Record(record) => self.take_record(record),
            Item::Gap(gap) => self.take_gap(gap),
            Item::Damaged(_) => self.leave_out(first, end),
            Item::Empty(next) => self.take_empty(next),
        }?;
        self.expected = Some(end);
        Ok(())
    }

    /// Imports a record at the log's next offset, ignoring its original offset.
    fn take_renumbered(&mut self, item: Item) -> Result<(), Failure> {
        let Item::Record(mut record) = item else {
            self.append_batch(Cut::ByGap)?;
            self.is_after_gap = true;
            return Ok(());
        };
        // Drop the headers that hold stream state. They could close the target stream, or make it discard new appends
        // as duplicates.
        record
            .fields
            .headers
            .retain(|it| !Streams::is_state_header(&it.name));
        record.offset = match self.expected {
            Some(next) => next,
            None => self.next_of_log()?.unwrap_or(Offset(0)),
        };
        self.begin(record.offset)?;
        self.expected = Some(record.offset.next());
        if let Some((id, sequence)) = &record.fields.producer
            && self.sequence_before(id)? >= Some(*sequence)
        {
            // Drop the producer field. Keeping it would lower the producer's last sequence in the log, and the producer
            // would resend later records.
            record.fields.producer = None;
        }
        self.take_record(record)
    }

    /// Returns the last sequence that the log held for a producer before the current export began.
    fn sequence_before(&mut self, id: &[u8]) -> Result<Option<u64>, Failure> {
        let Some(log) = self
            .log
            .as_ref()
            .filter(|_| !self.is_new || self.is_later_export)
        else {
            return Ok(None);
        };
        if let Some(&known) = self.sequences.get(id) {
            return Ok(known);
        }
        let last = log.producer_last(id).map_err(|it| self.not_appended(it))?;
        let last = last.map(|last| last.sequence);
        self.sequences.insert(id.to_owned(), last);
        Ok(last)
    }

    /// Makes [`Importer::sequence_before`] ask the log again, because another export begins.
    fn forget_sequences(&mut self) {
        self.is_later_export = self.expected.is_some();
        self.sequences.clear();
    }

    /// Runs `compare` against the log, and converts a mismatch into a failure. Returns `None` unless `--resume` found
    /// that the input overlaps the log.
    fn pass<T>(
        &mut self,
        compare: impl FnOnce(&mut Overlap, &dyn Engine) -> Result<T, Mismatch>,
    ) -> Result<Option<T>, Failure> {
        let (Some(overlap), Some(log)) = (&mut self.overlap, &self.log) else {
            return Ok(None);
        };
        match compare(overlap, &**log) {
            Ok(passed) => Ok(Some(passed)),
            Err(Mismatch::Failed(failure)) => Err(failure),
            Err(Mismatch::OutOfPlace(what)) => Err(self.refuse("out_of_place", &what)),
        }
    }

    /// Handles the offsets `from..to`, which are missing from the input or marked as damaged.
    fn leave_out(&mut self, from: Offset, to: Offset) -> Result<(), Failure> {
        let held = self.pass(|overlap, log| overlap.pass_left_out(log, from, to))?;
        if let Some(held) = held.flatten() {
            if !self.import.keep_gaps {
                let advice =
                    "give an input that has them, or --keep-gaps to keep the log's records";
                let what = format!(
                    "comes after {held}, which the log has and the input does not; {advice}"
                );
                return Err(self.refuse("gap", &what));
            }
            self.progress.note(&format!(
                "{held}: missing from the input, and kept in the log"
            ));
        }
        let from = from.max(self.next);
        if from >= to {
            return Ok(());
        }
        let left_out = Stretch::of(self.left_out.map_or(from, |before| before.first)..to);
        // Fail before appending the pending batch, because a corrected input may supply its missing records.
        if !self.import.keep_gaps {
            let advice = "give an input that has them, or --keep-gaps to leave a gap in the log";
            let what = format!("comes after {left_out}, which the input does not have; {advice}");
            return Err(self.refuse("gap", &what));
        }
        self.append_batch(Cut::No)?;
        self.widen_gap(Gap::of(from..=left_out.last, GapCause::Skipped))?;
        self.left_out = Some(left_out);
        Ok(())
    }

    /// Handles a gap of the exported log.
    fn take_gap(&mut self, gap: Gap) -> Result<(), Failure> {
        self.append_batch(Cut::ByGap)?;
        self.pass(|overlap, log| overlap.pass_gap(log, gap))?;
        self.widen_gap(Gap::of(gap.first.max(self.next)..=gap.last, gap.cause))
    }

    /// Handles an export without offsets: the target log continues at the same offset.
    fn take_empty(&mut self, next: Offset) -> Result<(), Failure> {
        self.append_batch(Cut::No)?;
        self.end_gap()?;
        self.create_log()?;
        if next == self.next {
            self.progress.note(&format!(
                "the export is empty; the next record will be {next}"
            ));
        }
        Ok(())
    }

    /// Merges `gap` into the pending gap. If their causes differ, writes the pending gap and makes `gap` pending.
    fn widen_gap(&mut self, gap: Option<Gap>) -> Result<(), Failure> {
        let Some(mut gap) = gap else { return Ok(()) };
        match self.gap {
            Some(before) if before.cause == gap.cause => gap.first = before.first,
            Some(_) => self.end_gap()?,
            None => {}
        }
        self.gap = Some(gap);
        Ok(())
    }

    fn take_record(&mut self, record: CopiedRecord) -> Result<(), Failure> {
        let reaches = |overlap: &Overlap| overlap.reaches(record.offset);
        if self.overlap.as_ref().is_some_and(reaches) {
            self.pass(|overlap, log| overlap.pass_record(log, &record))?;
            return Ok(());
        }
        if !continues_batch(&self.batch, &record) {
            self.append_batch(Cut::No)?;
        }
        self.end_gap()?;
        self.check_value(&record.fields.value)?;
        let closes = record
            .fields
            .headers
            .iter()
            .any(|it| it.name == CLOSED_HEADER);
        if std::mem::replace(&mut self.is_after_closure, closes)
            && self.target.is_stream()
            && !self.target.capabilities().has_server
        {
            self.progress.note(&format!(
                "record {} follows one that closed its stream, as in a fork, so this stream is open again",
                record.offset
            ));
        }
        let is_last = record.batch_remaining == 0;
        self.batch_bytes += record.bytes();
        self.batch.push(record);
        let records_max = self.import.sizes.batch_records_max();
        if self.batch_bytes > BATCH_BYTES_MAX || self.batch.len() as u64 > records_max {
            return Err(self.refuse(
                "too_large",
                "belongs to a batch that is too large: it has over 1 GiB, or its index entries (12 bytes per record) \
                 exceed --index-bytes-max",
            ));
        }
        if is_last {
            self.append_batch(Cut::No)?;
        }
        Ok(())
    }

    /// Refuses invalid JSON for a JSON stream, as its server would.
    fn check_value(&mut self, value: &[u8]) -> Result<(), Failure> {
        if self.is_json.is_none() {
            self.is_json = Some(self.target.must_check_json()?);
        }
        if self.is_json == Some(true)
            && let Err(why) = check_json(value)
        {
            return Err(self.bad(&format!("the stream takes only JSON values: {why}")));
        }
        Ok(())
    }

    /// Appends the records of the current batch, even if it is incomplete.
    fn append_batch(&mut self, cut: Cut) -> Result<(), Failure> {
        if self.batch.is_empty() {
            return Ok(());
        }
        self.prepare_write()?;
        let Some(log) = &self.log else { return Ok(()) };
        let records: Vec<NewRecord<'_>> = self.batch.iter().map(CopiedRecord::to_append).collect();
        let (target, mut how) = (self.target.capabilities(), AppendOptions::new().copied());
        // Without an expected offset, other writers could hide that a server has lost its buffer.
        let may_buffer = !(target.has_server && self.import.renumber);
        how.durability = may_buffer.then_some(Durability::Buffered);
        // Only a directory is locked against other writers.
        how.expected_next_offset =
            (!target.has_files && !self.import.renumber).then_some(self.next);
        let appended = log.append_batch_with(&records, how);
        let offsets = appended.map_err(|error| self.append_failed(error))?;
        self.check_not_lost(offsets.start)?;
        // Do not warn about an incomplete batch if an adjacent gap explains the missing records.
        let is_cut_by_gap = std::mem::take(&mut self.is_after_gap) || cut == Cut::ByGap;
        if !is_cut_by_gap && !is_whole_batch(&self.batch) {
            let part = Stretch::of(offsets.clone());
            self.progress.note(&format!(
                "{part}: the input has only a part of this batch, which is now a batch of its own"
            ));
        }
        self.summary.imported.add(&offsets);
        self.next = offsets.end;
        self.unsynced_bytes += self.batch_bytes;
        self.batch.clear();
        self.batch_bytes = 0;
        if self.unsynced_bytes >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Converts an append error. If the log refused the append and a sync succeeds, the message can state exactly which
    /// records were imported.
    fn append_failed(&mut self, error: Error) -> Failure {
        let is_of_input = matches!(
            error.kind(),
            ErrorKind::TooLarge | ErrorKind::InvalidArgument
        );
        if error.is_refusal() && !is_of_input && self.sync().is_ok() {
            return self.with_advice(error.into());
        }
        self.not_appended(error)
    }

    /// Writes the pending gap, if any, to the log. Creates the log if necessary.
    fn end_gap(&mut self) -> Result<(), Failure> {
        let Some(gap) = self.gap.take() else {
            return Ok(());
        };
        self.prepare_write()?;
        // During a pause the log may have lost or gained records, and the gap would hide that.
        if self.unsynced_bytes == 0 && self.check_log_end()? > self.next {
            let message = format!("another writer has taken offset {}", self.next);
            return Err(self.with_advice(Error::new(ErrorKind::Conflict, message).into()));
        }
        let to = gap.last.next();
        if let Some(log) = &self.log {
            let skipped = log.skip_to_because(to, gap.cause);
            skipped.map_err(|error| self.append_failed(error))?;
            self.unsynced_bytes += GAP_BYTES;
        }
        match self.left_out.take() {
            Some(left_out) => self.progress.note(&format!(
                "{left_out}: missing from the input, and now a gap in the log"
            )),
            None => self.is_after_gap = true,
        }
        self.summary.absent += gap.offsets();
        self.next = to;
        Ok(())
    }

    /// Ends the import at the end of the input: writes the last gap and syncs. Fails on an incomplete last batch,
    /// unless `--cut-batch` is given.
    fn finish(&mut self) -> Result<(), Failure> {
        if let (Some(first), Some(last)) = (self.batch.first(), self.batch.last()) {
            if !self.import.cut_batch {
                let missing = count(last.batch_remaining.into(), "more record");
                let part = Stretch::of(first.offset..last.offset.next());
                let message = format!(
                    "the input ends in the middle of a batch: {missing} should follow {part}; --cut-batch imports the \
                     batch without them"
                );
                return Err(self.with_advice(Failure::new("bad_input", message)));
            }
            self.append_batch(Cut::No)?;
        }
        self.pass(|overlap, _| overlap.finish())?;
        self.end_gap()?;
        self.sync()?;
        self.check_log_end()?;
        let (effects, is_adopted) = (&self.decoder.effects, !self.import.renumber);
        let mut is_kept = false;
        if let (Some(log), true) = (&self.log, is_adopted && !effects.is_empty()) {
            let json = serde_json::json!(effects).to_string();
            is_kept = self.target.import_effects(&**log, &json)?;
        }
        let lacks_summary = !(is_kept && self.target.is_stream())
            && effects.iter().any(|it| it.get("summary").is_some());
        let has_record = |at| (self.log.iter()).any(|log| log.read(Offset(at)).is_ok());
        let is_forgotten = |it: &serde_json::Value| {
            it.get("producer").is_some()
                && !(is_adopted && it["offset"].as_u64().is_some_and(has_record))
        };
        if !is_kept && effects.iter().any(is_forgotten) {
            let which = match is_adopted {
                true => "the producers of removed records",
                false => "all Producer-Ids and the producers of removed records",
            };
            note(&format!(
                "{which} were left out, so their retries are appended again; to keep them, import to a stream or a \
                 server's log, without --renumber"
            ));
        }
        self.begin_exports(None)?;
        if let Some((_, failure)) = self.unfinished.take() {
            return Err(failure.context(
                "all records of the input were imported, so import only the missing ones",
            ));
        }
        self.check_end("the input")
            .map_err(|it| self.with_advice(it))?;
        if self.is_input_empty {
            let message = "the input is empty, so the export has probably failed; even the export of an empty log has \
                           a line; export again";
            return Err(Failure::new("bad_input", message));
        }
        if lacks_summary && is_adopted && self.lacks_first_records()? {
            let message = "the records were imported, but not the export's summary, which is the only copy of the earlier \
                           records' state; import to a stream, or leave the summary out with \
                           `jq -c 'del(.removed_effects)'`";
            return Err(Failure::new("bad_input", message));
        } else if lacks_summary {
            note(
                "the export's summary was left out; to keep it, import to a stream, without --renumber",
            );
        }
        Ok(())
    }

    /// Returns whether the log begins after offset 0, or has skipped it.
    fn lacks_first_records(&self) -> Result<bool, Failure> {
        let Some(log) = self.log.as_ref().filter(|_| self.next > Offset(0)) else {
            return Ok(false);
        };
        let is_skipped = |gap: Gap| gap.cause == GapCause::Skipped;
        Ok(log.lowest_offset()? > Offset(0) || log.locate(Offset(0))?.gap.is_some_and(is_skipped))
    }

    /// Fails if a log that others can change no longer reaches the last imported offset. Returns its next offset.
    fn check_log_end(&self) -> Result<Offset, Failure> {
        match &self.log {
            Some(log) if !self.target.capabilities().has_files => {
                let next = log.next_offset().map_err(|it| self.not_appended(it))?;
                self.check_not_lost(next).map(|()| next)
            }
            _ => Ok(self.next),
        }
    }

    /// Fails if `next`, which the log has reported as its next offset, is below the imported records' end.
    fn check_not_lost(&self, next: Offset) -> Result<(), Failure> {
        if next >= self.next {
            return Ok(());
        }
        let lost = Stretch::of(next..self.next);
        let message =
            format!("the log has lost {lost} during the import; check it with `proglog tail`");
        Err(Failure::new("io", message))
    }

    /// Handles the exports that have begun since the last item. `first` is the offset of the next item, if any. With
    /// `--renumber` each export has its own offsets, so it must be whole unless the next one continues it.
    fn begin_exports(&mut self, first: Option<Offset>) -> Result<(), Failure> {
        let ends = std::mem::take(&mut self.decoder.declared_ends);
        let continues = ends.len() == 1 && self.read_to > Offset(0) && first == Some(self.read_to);
        for end in ends {
            if self.import.renumber && !continues {
                match self.check_end(&format!("an export before line {}", self.decoder.number)) {
                    // Its other lines may still come, if the exports were merged by time.
                    Err(failure) if self.read_to > Offset(0) => {
                        let (missing, _) = self.unfinished.get_or_insert((0, failure));
                        *missing = missing.saturating_add(self.declared_end.since(self.read_to));
                    }
                    checked => checked.map_err(|it| self.with_advice(it))?,
                }
                (self.read_to, self.declared_end) = (Offset(0), Offset(0));
            }
            self.forget_sequences();
            self.declared_end = self.declared_end.max(end);
        }
        Ok(())
    }

    /// Fails if the current export ends before the `export_end` in its first line. `name` is for the message.
    fn check_end(&self, name: &str) -> Result<(), Failure> {
        let (next, end) = (self.read_to, self.declared_end);
        if next >= end {
            return Ok(());
        }
        let stop = match next.0.checked_sub(1) {
            Some(last) => format!("after record {last}"),
            None => "before its first record".to_owned(),
        };
        let message = format!(
            "{name} ends {stop}, but its first line says that it goes on to {}: the export failed or was cut short; \
             export again",
            end.0 - 1
        );
        Err(Failure::new("bad_input", message))
    }

    fn sync(&mut self) -> Result<(), Failure> {
        if let Some(log) = &self.log
            && self.unsynced_bytes > 0
        {
            log.sync().map_err(|error| self.not_appended(error))?;
            (self.unsynced_bytes, self.waited) = (0, Duration::ZERO);
        }
        Ok(())
    }

    /// Finishes the `--resume` comparison, and creates the log if needed. If everything is synced, saves the counts for
    /// [`Importer::recount`].
    fn prepare_write(&mut self) -> Result<(), Failure> {
        self.pass(|overlap, _| overlap.finish())?;
        self.create_log()?;
        // Refuse a closed stream only at the first write, so that `--resume` succeeds if there is nothing left to add.
        let is_first = self.summary.imported.records == 0 && self.summary.absent == 0;
        if let Some(log) = &self.log
            && is_first
        {
            self.target.refuse_closed(&**log)?;
        }
        if self.unsynced_bytes == 0 {
            self.synced = (self.summary, self.next);
        }
        Ok(())
    }

    /// Corrects the counts after a failure, because buffered records may not be in the log. Starts from the counts at
    /// the last sync, and adds the later records found in the log.
    fn recount(&mut self) -> Result<(), Failure> {
        let log = self.target.open_to_read()?;
        let (next, buffered_next) = (log.next_offset()?, self.next);
        if next >= buffered_next {
            return Ok(());
        }
        (self.summary, self.next) = self.synced;
        for record in log.scan(self.next) {
            let offset = record?.offset();
            self.summary.absent += offset.since(self.next);
            self.summary.imported.add(&(offset..offset.next()));
            self.next = offset.next();
        }
        self.summary.absent += next.since(self.next);
        let lost = Stretch::of(next..buffered_next);
        note(&format!("{lost}: not written; {}", self.how_to_continue()));
        Ok(())
    }
}

/// Whether a batch is cut short by a gap.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cut {
    /// The batch is complete, or is incomplete without a gap after it.
    No,
    /// A gap follows the batch.
    ByGap,
}
