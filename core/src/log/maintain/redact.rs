//! Redaction: erases one record, or applies another log's gaps to a copy of that log.

use std::sync::Arc;

use std::io::ErrorKind;

use crate::{
    Error, Gap, GapCause, Log, Offset, Result,
    error::BoxedError,
    file_names::store_name,
    log::shared::{directory::REMOVE_RECORDS, segments::SegmentEntry, subscribers::Truncation},
    segment::may_be_set_aside,
    steps::finish,
    storage::{Access, Backend, BackendFile},
};

/// # Redacting
impl<B: Backend> Log<B> {
    /// Permanently erases one record, for example because it holds personal data. Afterwards no file of the log
    /// contains its bytes, and a [gap](crate::Gap) with the cause [`GapCause::Redacted`] takes its place. The removal
    /// is atomic, and durable when this returns. The log still remembers the id and the sequence of the record's
    /// [producer](crate::NewRecord::producer), so that a retry does not bring the record back.
    ///
    /// Returns `true` if a copy of the record may be left. That is so if its store file was hard-linked elsewhere, as by a
    /// [snapshot](Log::snapshot); redact it there too. The bytes may also remain on disk until their blocks are
    /// reused. If another thread truncates the record meanwhile, the result says nothing about copies.
    ///
    /// The result is also `true` if a file `*.damaged-*` in the log's directory, such as one that a repair has kept,
    /// may hold the record. Delete that file.
    ///
    /// The result is also `true` if the log is a server's stream whose summary may contain the record. Use `proglog redact`
    /// there, which withdraws that summary.
    ///
    /// This rewrites the record's segment, and temporarily needs disk space for a copy of it. Without that space it
    /// fails, says how much it needs, and leaves a working log. If the record is in the active segment, a new one is
    /// begun. Appends and reads continue.
    ///
    /// # Errors
    ///
    /// The errors of [`Log::read`] if the record cannot be read; [`Error::Corrupt`] if its segment is damaged: see
    /// `Log::repair`; [`Error::Io`], [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, GapCause, Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["order", "the customer's address", "payment"])?;
    /// log.redact(Offset(1))?;
    /// assert!(matches!(log.read(Offset(1)), Err(Error::Gap { cause: GapCause::Redacted, .. })));
    /// assert_eq!(log.scan(..).count(), 2);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn redact(&self, offset: Offset) -> Result<bool> {
        let truncations = self.shared.status.watch_truncations();
        finish(self.redact_unless_truncated(offset, &truncations))
    }

    /// Incremental [`Log::redact`] for wasm: each poll runs one step. Do not compact or redact between steps.
    ///
    /// The redaction applies to the record that has `offset` now, even if the log is truncated before the first step.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn redact_in_steps(&self, offset: Offset) -> impl Future<Output = Result<bool>> + use<B> {
        let (log, truncations) = (self.clone(), self.shared.status.watch_truncations());
        async move { log.redact_unless_truncated(offset, &truncations).await }
    }

    #[expect(clippy::await_holding_lock, reason = "only rewrites need that lock")]
    async fn redact_unless_truncated(
        &self,
        offset: Offset,
        truncations: &Truncation,
    ) -> Result<bool> {
        self.shared.finish_queued_async()?;
        let shared = &self.shared;
        shared.status.check_writable()?;
        let _rewriting = shared.rewriter.lock();
        let record = self.read(offset)?;
        let record_bytes = record.frame().len() as u64;
        let is_set_aside = may_be_set_aside(shared.directory.backend(), &record).await;
        if record.producer().is_some() {
            shared.producers.note_seen();
        }
        drop(record);
        if shared.segments.unsealed().count() > 0 {
            // Free the preallocated space of full segments before asking how much space is left.
            shared.commit.lead().seal_all()?;
        }
        let copy_bytes = shared.reader.in_segment(offset, |segment| {
            // Sealing the segment frees its prepared space.
            let prepared_bytes = segment.prepared_to().saturating_sub(segment.store_bytes());
            Ok((segment.file_bytes()).saturating_sub(record_bytes + prepared_bytes))
        });
        shared
            .directory
            .require_space(REMOVE_RECORDS, copy_bytes.unwrap_or_default())?;
        loop {
            let Some(entry) = self.sealed_entry_of(offset)? else {
                // Wait until the truncation has removed the files.
                self.was_truncated(offset, truncations)?;
                return Ok(is_set_aside);
            };
            let name = store_name(entry.base);
            let store = shared.directory.backend().open(&name, Access::Read);
            let has_copy = match store.and_then(|store| store.is_shared()) {
                Err(_) if self.was_truncated(offset, truncations)? => return Ok(is_set_aside),
                is_shared => is_shared.map_err(|e| Error::io("open", name, e))? || is_set_aside,
            };
            let mut should_remove = |other| (other == offset).then_some(GapCause::Redacted);
            if !self.was_truncated(offset, truncations)?
                && let Some(removed) = shared.rewriter.rewrite(&entry, &mut should_remove).await?
            {
                shared.scheduler.catch_up()?;
                return Ok(has_copy || removed.was_shared || self.is_in_summary(offset));
            }
            // A concurrent truncation cancels the rewrite. Retry if the record survived the truncation.
            if self.was_truncated(offset, truncations)? {
                return Ok(has_copy);
            }
        }
    }

    /// Returns whether a server keeps a summary beside the log that may contain the record at `offset`.
    fn is_in_summary(&self, offset: Offset) -> bool {
        if cfg!(target_os = "unknown") {
            return false;
        }
        // The file begins with a line of JSON, which has the summary's end and any record that it leaves out.
        let mut start = [0; 256];
        let file = self
            .shared
            .directory
            .backend()
            .open("summary", Access::Read);
        let bytes = match file.and_then(|it| it.read_at(&mut start, 0)) {
            Ok(bytes) => bytes,
            // A summary that cannot be read may contain the record. A directory is none.
            Err(e) => return !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::InvalidInput),
        };
        let line = start[..bytes]
            .split(|&it| it == b'\n')
            .next()
            .unwrap_or_default();
        let member = |name: &[u8]| {
            let mut members = line.split(|&it| it == b',');
            let number = members.find_map(|it| it.strip_prefix(name))?;
            str::from_utf8(number).ok()?.parse().ok().map(Offset)
        };
        member(b"\"offset\":") > Some(offset) && member(b"\"without\":") != Some(offset)
    }

    /// Returns whether a truncation at either end has removed the record at `offset` since the redaction began.
    fn was_truncated(&self, offset: Offset, truncations: &Truncation) -> Result<bool, BoxedError> {
        // Check this first: `lowest_truncation` then waits until the truncation has removed the files.
        let is_below = offset < self.lowest_offset();
        Ok(self
            .shared
            .truncator
            .lowest_truncation(truncations)?
            .is_some_and(|from| from <= offset)
            || is_below)
    }

    /// Permanently erases the records in `gaps`, like [`Log::redact`], but rewrites each segment only once. Use it to
    /// replicate one log's removals in a copy. Returns the number of removed records.
    ///
    /// Offsets that are outside the log, or in a gap already, stay as they are. After a crash, call this function
    /// again, because later segments may still have their records.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the gaps overlap or do not ascend, or if a cut by another thread cancels a
    /// rewrite; otherwise those of [`Log::redact`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, Gap, GapCause, Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b", "c", "d"])?;
    /// let gaps = Vec::from_iter(Gap::of(Offset(1)..=Offset(2), GapCause::Compacted));
    /// assert_eq!(log.apply_gaps(&gaps)?, 2);
    /// assert_eq!(log.apply_gaps(&gaps)?, 0);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn apply_gaps(&self, gaps: &[Gap]) -> Result<u64> {
        self.shared.finish_queued_async()?;
        let shared = &self.shared;
        shared.status.check_writable()?;
        if gaps.windows(2).any(|pair| pair[0].last >= pair[1].first) {
            let message = "the gaps overlap or are out of order; give them lowest first";
            return Err(Error::InvalidArgument(message.to_owned()));
        }
        let (_rewriting, truncations) = shared.rewriter.lock_and_watch();
        let gap_from = |offset| gaps.get(gaps.partition_point(|gap| gap.last < offset));
        let (mut from, end, mut removed) = (self.lowest_offset(), self.next_offset(), 0);
        while let Some(gap) = gap_from(from) {
            let offset = gap.first.max(from);
            from = match self.read(offset) {
                _ if offset >= end => break,
                Err(Error::Gap { next, .. }) => next,
                // Another thread has truncated the log, at its front or at its end.
                Err(Error::OffsetOutOfRange { .. }) => match self.lowest_offset() {
                    lowest if offset < lowest => lowest,
                    _ => break,
                },
                Err(e) => return Err(e),
                Ok(_) => {
                    let Some(entry) = self.sealed_entry_of(offset)? else {
                        continue;
                    };
                    (shared.producers).search_before_rewrite(offset..entry.next.unwrap_or(end))?;
                    let mut should_remove = |other| {
                        let gap = gap_from(other).filter(|gap| gap.first <= other && other < end);
                        gap.map(|gap| gap.cause)
                    };
                    let rewritten = match shared.truncator.lowest_truncation(&truncations)? {
                        Some(_) => None,
                        None => finish(shared.rewriter.rewrite(&entry, &mut should_remove))?,
                    };
                    // Stop after a cut: the gaps' offsets may now belong to new records.
                    if rewritten.is_none() && offset >= self.lowest_offset() {
                        let message =
                            "the log was cut meanwhile; check the gaps, and apply them again";
                        return Err(Error::InvalidArgument(message.to_owned()));
                    }
                    removed += rewritten.map_or(0, |it| it.records);
                    entry.next.unwrap_or(end)
                }
            };
        }
        // Wait for a running truncation, which hides records before it removes their files.
        shared.truncator.lowest_truncation(&truncations)?;
        shared.scheduler.catch_up()?;
        Ok(removed)
    }

    /// Seals and returns the segment that holds `offset`. Only sealed segments can be rewritten. Returns `None` if it
    /// was removed from the front of the log, as retention can do at any moment.
    fn sealed_entry_of(&self, offset: Offset) -> Result<Option<Arc<SegmentEntry<B>>>, BoxedError> {
        loop {
            self.shared.commit.seal_segment_of(offset)?;
            let list = self.shared.segments.list_owned();
            if offset < list.lowest() {
                return Ok(None);
            }
            let entry = list.entry_holding(offset)?;
            // A truncation may have made the segment active again.
            if entry.next.is_some() {
                return Ok(Some(Arc::clone(entry)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{thread, time::Instant};

    use super::*;
    use crate::{Options, storage::MemoryBackend};

    #[test]
    fn a_cut_during_the_wait_for_another_rewrite_spares_the_new_record() -> Result<()> {
        let log = Log::open_on(MemoryBackend::new(), Options::new())?;
        log.append_batch(["kept", "old"])?;
        let gaps = Vec::from_iter(Gap::of(Offset(1)..=Offset(1), GapCause::Redacted));
        thread::scope(|scope| {
            let other = log.shared.rewriter.lock_and_watch();
            let redaction = scope.spawn(|| log.redact(Offset(1)));
            let applied = scope.spawn(|| log.apply_gaps(&gaps));
            let began = Instant::now();
            while log.shared.status.subscribers().known() < 3 {
                assert!(began.elapsed().as_secs() < 120, "nothing watches for cuts");
                thread::yield_now();
            }
            log.truncate_after(Offset(0))?;
            log.append("new")?;
            drop(other);
            let applied = applied.join().unwrap();
            assert!(matches!(applied, Err(Error::InvalidArgument(_))));
            redaction.join().unwrap()
        })?;
        assert_eq!(log.read(Offset(1))?.value(), b"new");
        Ok(())
    }
}
