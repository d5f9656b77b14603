//! Builds the table of producers from its file and from the records, and finds out where the two disagree.

use std::ops::Range;

use super::{
    FileState, Producers, is_damaged,
    window::{WINDOW, first_in},
};
use crate::{
    Error, GapCause, Offset, Record, Result,
    error::BoxedError,
    log::{
        files::as_failed_read,
        shared::producer_table::{Checkpoint, ProducerTable, TableBuilder},
    },
    steps::{finish, pause},
    storage::Backend,
    sync::atomic::Ordering::Relaxed,
};

/// The number of bytes that are read at a time while searching the log for producers.
const READ_BYTES: usize = 256 << 10;

impl<B: Backend> Producers<B> {
    /// Builds the table of the records below `end`.
    pub(super) async fn search(&self, end: Offset) -> Result<ProducerTable, BoxedError> {
        let list = self.segments.list_owned();
        let (lowest, next) = (list.lowest(), list.next_offset());
        drop(list);
        let (mut checkpoint, mut damage) = (Checkpoint::empty(next), None);
        match self.read() {
            Ok(None) => {}
            Ok(Some(stored)) => {
                checkpoint = stored;
                self.correct(&mut checkpoint)?;
            }
            // A log that still has all its records can do without the file.
            Err(e) if is_damaged(&e) && lowest == Offset(0) => {
                (checkpoint.end, damage) = (lowest, Some(e));
            }
            Err(e) => return Err(e),
        }
        let mut from = checkpoint.end.max(lowest);
        if checkpoint.is_partial && lowest < from.min(end) {
            from = from.min(self.window_start(next, WINDOW)?);
        }
        let mut found = TableBuilder::with_stored(checkpoint.batches);
        self.scan(from, end.min(next), &mut found, damage).await?;
        Ok(found.finish()?)
    }

    /// Notes the records from `at` on, until it has passed `end`. Skips damaged records, but fails at unreadable ones.
    /// Fails with `if_gap`, if given, at the first gap or unreadable record.
    async fn scan(
        &self,
        mut at: Offset,
        end: Offset,
        found: &mut TableBuilder,
        mut if_gap: Option<BoxedError>,
    ) -> Result<(), BoxedError> {
        let mut read_bytes = READ_BYTES;
        while at < end {
            pause().await;
            if self.segments.list().bases().binary_search(&at).is_ok() {
                // End the batch at a segment boundary. It can be incomplete here if its last records were truncated.
                found.end_batch();
            }
            match self
                .reader
                .in_segment(at, |segment| segment.read_batch(at, read_bytes))
            {
                Ok(frames) => {
                    read_bytes = READ_BYTES;
                    for record in frames {
                        if let Ok(record) = &record {
                            if record.offset() != at {
                                if_gap.take().map_or(Ok(()), Err)?;
                                // A batch does not continue after a gap either.
                                found.end_batch();
                                at = record.offset();
                            }
                            found.note_unless_stored(record)?;
                        }
                        at = at.next();
                    }
                }
                Err(e) if let Some(e) = as_failed_read(&e) => return Err(if_gap.unwrap_or(e)),
                Err(e) if e.is_missing() => {
                    let after = self.segments.after_damage(&e).unwrap_or(end);
                    at = after.max(at.next());
                }
                Err(e) if let Error::Corrupt { position, .. } = *e => {
                    // Many records in a row may be damaged, so read one at a time until a sound one is found.
                    read_bytes = 0;
                    at = self.after_bad_bytes(at, position)?;
                }
                Err(e) if let Error::Gap { next, .. } = *e => {
                    if_gap.take().map_or(Ok(()), Err)?;
                    found.end_batch();
                    at = next;
                }
                // The records were truncated in the meantime.
                Err(e)
                    if let Error::OffsetOutOfRange { lowest, .. } = *e
                        && at < lowest =>
                {
                    at = lowest
                }
                Err(e) if e.is_out_of_range() => break,
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Takes out of `checkpoint` what the records contradict, and returns whether there was any. That is so if the log
    /// has lost its end, is a shorter copy, or was changed by a program that ignores the file.
    pub(super) fn correct(&self, checkpoint: &mut Checkpoint) -> Result<bool, BoxedError> {
        let list = self.segments.list_owned();
        if checkpoint.end < list.lowest() {
            // Records were removed while the file could not be written. Its own batches still hold.
            (checkpoint.end, checkpoint.is_partial) = (list.next_offset(), true);
            return Ok(true);
        }
        let mut is_changed =
            !self.may_precede(checkpoint.end, true, &|it| checkpoint.ends_with(it))?;
        // A truncation removes all later records too, so a batch that is in its place vouches for the earlier ones.
        while let Some(last) = checkpoint.batches.last()
            && !self.may_precede(last.end(), false, &|it| last.ends_with(it))?
        {
            checkpoint.batches.pop();
            (checkpoint.is_partial, is_changed) = (true, true);
        }
        if is_changed {
            let last = checkpoint.batches.last();
            checkpoint.end = last.map_or(Offset(0), |it| it.end()).max(list.lowest());
        }
        // The checksum of a redacted record would let anyone test guesses of its value.
        let is_removed = || {
            self.record_before(checkpoint.end)
                .is_err_and(|e| e.gap().is_some())
        };
        Ok(is_changed || checkpoint.has_last_checksum() && is_removed())
    }

    /// Returns whether the record before `end` is the expected one, or is removed or damaged, and may have been.
    fn may_precede(
        &self,
        end: Offset,
        may_be_skipped: bool,
        is_expected: &dyn Fn(&Record) -> bool,
    ) -> Result<bool, BoxedError> {
        let list = self.segments.list_owned();
        if end <= list.lowest() || end > list.next_offset() {
            return Ok(end <= list.lowest());
        }
        match self.record_before(end) {
            Ok(record) => Ok(is_expected(&record)),
            Err(e) if let Some(gap) = e.gap() => {
                Ok(may_be_skipped || gap.cause != GapCause::Skipped)
            }
            Err(e) if e.is_corrupt() && !e.is_unreadable() => Ok(true),
            // Another thread has removed the segment meanwhile.
            Err(_) if end <= self.segments.list().lowest() => Ok(true),
            Err(e) => Err(as_failed_read(&e).unwrap_or(e)),
        }
    }

    /// Reads the record before `end`. The caller may hold the writer's lock.
    pub(super) fn record_before(&self, end: Offset) -> Result<Record, BoxedError> {
        let list = self.segments.list_owned();
        (self.segments).read_without_rebuild(&list, Offset(end.0.wrapping_sub(1)))
    }

    /// Looks for a producer in the records below `end`, if the log lacks the file and had them when it was opened.
    /// Reads each record only once.
    pub(super) fn search_removed(
        &self,
        file: &mut FileState,
        end: Offset,
    ) -> Result<(), BoxedError> {
        self.check_file(file)?;
        let lacks_file = self.lacks_file(file);
        let missing = self.writer.lock()?.missing_producers();
        let (true, FileState::Missing { searched }, Some((opened_end, _))) =
            (lacks_file, file, missing)
        else {
            return Ok(());
        };
        let list = self.segments.list_owned();
        let (lowest, end) = (list.lowest(), end.min(opened_end));
        let mut from = match *searched {
            None if lowest < end && self.exceeds_window(lowest) => {
                self.window_start(opened_end, WINDOW).unwrap_or(lowest)
            }
            searched => searched.unwrap_or(lowest).max(lowest),
        };
        while from < end {
            let bases = list.bases();
            let next_base = bases.get(bases.partition_point(|&base| base <= from));
            let to = next_base.map_or(end, |&it| it.min(end));
            self.note_any_in(from..to)?;
            from = to;
            *searched = Some(from);
        }
        *searched = Some(from);
        Ok(())
    }

    /// Looks for a producer in records of one segment that a rewrite removes unread, if the log lacks the file.
    pub(crate) fn search_before_rewrite(&self, offsets: Range<Offset>) -> Result<(), BoxedError> {
        let (mut file, _wakes) = self.lock();
        // If the file cannot be checked, it may be missing. The rewrite meets that error again, and decides about it.
        match self.check_file(&mut file).is_err() || self.lacks_file(&mut file) {
            true => self.note_any_in(offsets),
            false => Ok(()),
        }
    }

    /// Calls [`Producers::note_seen`] if one of these records of a segment has a producer.
    fn note_any_in(&self, offsets: Range<Offset>) -> Result<(), BoxedError> {
        if self.has_seen_any.load(Relaxed) {
            return Ok(());
        }
        let mut found = TableBuilder::with_stored(Vec::new());
        let scanned = finish(self.scan(offsets.start, offsets.end, &mut found, None));
        if found.finish()?.end() > Offset(0) {
            self.note_seen();
        }
        scanned
    }

    /// Returns the first offset after `damaged` that lies outside the damaged region at `bad_position`.
    fn after_bad_bytes(&self, damaged: Offset, bad_position: u64) -> Result<Offset, BoxedError> {
        let after = self.reader.in_segment(damaged, |segment| {
            let is_in_it = |offset| segment.position(offset).is_ok_and(|it| it <= bad_position);
            let end = segment.next_offset().max(damaged.next());
            Ok(first_in(damaged.next()..end, |offset| !is_in_it(offset)))
        });
        match after {
            // The record is gone by now. The caller's next read finds out where to continue.
            Err(e) if !matches!(*e, Error::Io { .. }) => Ok(damaged.next()),
            after => after,
        }
    }
}
