//! Keeps a read-only log up to date while a writer in another process appends to it, truncates it or resets it.
//!
//! A reader lists the segments and opens the last one. It opens the others by name when they are first read. By then
//! the writer may have given that name to a different file. The reader detects this by means of the last segment: every
//! operation that removes records at the end of a log first removes or replaces the files of the last segment
//! (`FORMAT.md`, "Order of writing"). So after opening a file, the reader checks that the store of the last segment was
//! not removed or replaced. If that check passes, the opened file is the one that was listed.
//!
//! With the default options a reader shows no record that its writer has not synced: see [`Reader::visible_end`].

use std::sync::Arc;

use super::Reader;
use crate::{
    Durability, Error, Offset, Result,
    error::BoxedError,
    file_names::index_name,
    log::shared::{
        recover::{Listing, open_beside_writer},
        retries::{Retries, is_transient},
        segments::{SegmentList, UNSEALED_MAX},
        subscribers::Postponed,
        writer::WriterState,
    },
    segment::{Segment, SegmentFiles},
    storage::{Access, Backend},
    sync::atomic::Ordering::SeqCst,
};
#[cfg(not(target_family = "wasm"))]
use crate::{sync::Instant, sync::MutexGuard, sync::lock};

/// How many times a reader tries to read the durable offset from the indexes.
const CONFIRMED_TRIES: u32 = 3;

impl<B: Backend> Reader<B> {
    /// Reads the durable offset from the indexes, and finds the log's end, after a log was opened read-only.
    pub(crate) fn load_durable_offset(&self) -> Result<(), BoxedError> {
        let mut writer = self.writer.lock_unchecked();
        let (list, active) = (self.segments.list_owned(), writer.active().files());
        let is_current = self.update_durable(&list, active);
        list.show_to(self.visible_end(&list, active, Offset(0)));
        drop(writer);
        if is_current { Ok(()) } else { self.refresh() }
    }

    /// Returns how often a read-only log has found its last store replaced. The count rises before the new records can be
    /// read, and `Segments::wait_for_removal` waits for those.
    #[inline]
    pub(crate) fn replacements(&self) -> u64 {
        self.replacements.load(SeqCst)
    }

    /// Locks the time of the last [`Reader::poll`] by a subscription, so that one subscription polls for all.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn last_poll(&self) -> MutexGuard<'_, Option<Instant>> {
        lock(&self.last_poll)
    }

    /// Updates a read-only log with the writer's appends and removals.
    pub(crate) fn refresh(&self) -> Result<(), BoxedError> {
        self.poll()?;
        self.segments.expire();
        let list = self.segments.list();
        list.entries()
            .iter()
            .for_each(|entry| entry.retention_cache().clear());
        Ok(())
    }

    /// Like [`Reader::refresh`], but may miss rewrites of segments that were already sealed. That is enough for a reader
    /// at the end of the log, and does not slow down other readers.
    pub(crate) fn poll(&self) -> Result<(), BoxedError> {
        let _wakes = Postponed::begin();
        // The lock lets only one thread refresh at a time.
        let mut writer = self.writer.lock_unchecked();
        let mut retries = Retries::default();
        while !self.poll_once(&mut writer)? && retries.wait() {}
        Ok(())
    }

    /// Refreshes the log once. Returns `false` if the last segment was replaced in the meantime. The durable offset may
    /// then be out of date, so the caller has to try again.
    fn poll_once(&self, writer: &mut WriterState<B>) -> Result<bool, BoxedError> {
        let list = self.segments.list_owned();
        let listed = Listing::now(self.directory.backend())?;
        let active = writer.active().files();
        let end = list.next_offset();
        let is_refreshed = listed.bases() == list.bases()
            && (active.has_index_file() || !listed.has_index(active.base()))
            // Treat an error as a reason to reopen, because the writer may be truncating the segment.
            && matches!(active.refresh(), Ok(true));
        if !is_refreshed {
            return self.reopen(writer, &list);
        }
        let is_current = self.update_durable(&list, active);
        let visible_end = self.visible_end(&list, active, end);
        if visible_end > end {
            self.segments.show_to(visible_end);
            self.wake_if_longer(end);
        }
        Ok(is_current)
    }

    /// Returns the offset up to which records may be read, if those below `shown` were visible already.
    ///
    /// While a writer has the log open, that is as far as the indexes confirm. Without a writer it is the end of the
    /// files, as for the next writer: a power cut can leave the index without the entries of acknowledged records.
    fn visible_end(
        &self,
        list: &SegmentList<B>,
        active: &SegmentFiles<B::File>,
        shown: Offset,
    ) -> Offset {
        let (backend, options) = (self.directory.backend(), self.directory.options());
        let stored = active.published_to();
        let mut end = self.commit.durable().max(list.lowest());
        if options.durability != Durability::Synced || end.max(shown) >= stored {
            return stored;
        }
        // Ask only after the records were found, so that they cannot be those of a writer that has started since.
        let lacks_index = || {
            // A writer creates a store before its index, so the missing index of an empty segment proves nothing.
            let last_filled = list.bases().iter().rev().find(|&&base| base < stored);
            let index = backend.open(
                &index_name(*last_filled.unwrap_or(&active.base())),
                Access::Read,
            );
            index.is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound)
        };
        if !backend.may_have_writer() || !active.has_index_file() && lacks_index() {
            return stored;
        }
        // A first entry looks like preallocated space. But an index has no bytes until its first record is synced.
        if end >= shown
            && list.bases().binary_search(&end).is_ok()
            && matches!(Segment::has_index_bytes(backend, end, options), Ok(true))
        {
            end = end.next();
        }
        // The writer may be adding the entries of a batch, which it has synced as a whole.
        if end > shown.max(active.base()) {
            end = match active.read_hidden(Offset(end.0 - 1)) {
                Some(Ok(record)) => record.batch_last().next(),
                Some(Err(e)) => e.gap().map_or(end, |gap| gap.next()),
                None => end,
            };
        } else if end > shown
            && let Err(after @ 1..) = list.bases().binary_search(&end)
        {
            let batch_end =
                Segment::batch_end(backend, list.bases()[after - 1], Offset(end.0 - 1), options);
            end = batch_end.ok().flatten().unwrap_or(end);
        }
        end.max(shown).min(stored)
    }

    /// Wakes subscriptions only if the log has grown past `end`. Waiting subscriptions refresh the log themselves, so
    /// waking them on every refresh would make them wake each other forever.
    fn wake_if_longer(&self, end: Offset) {
        if self.segments.list().next_offset() > end {
            self.status.subscribers().wake_with_fence();
        }
    }

    /// Opens the segments that the directory has now, and publishes them to readers. Returns `false` if the last
    /// segment was replaced in the meantime, like [`Reader::poll_once`].
    fn reopen(
        &self,
        writer: &mut WriterState<B>,
        old: &Arc<SegmentList<B>>,
    ) -> Result<bool, BoxedError> {
        let Some(opened) = open_beside_writer(self.directory.backend(), self.directory.options())?
        else {
            // There are no segments: the writer is resetting the log and has not created the first new one yet.
            let last = writer.active().files();
            let end = old.next_offset();
            let _closed = self.segments.close_sealed();
            self.replacements.fetch_add(1, SeqCst);
            self.notify_if_truncated(end, last.base());
            old.hide_from(Offset(0));
            self.commit.set_durable(last.base());
            let list = SegmentList::new(&[], last)?;
            list.show_to(last.base());
            self.segments.set_list(list);
            self.notify_if_truncated(end, last.base());
            return Ok(true);
        };
        let end = old.next_offset();
        let list = Arc::new(SegmentList::new(&opened.sealed, opened.active.files())?);
        let last = writer.replace(opened.active);
        // If the last segment was removed, records at the end of the log may be gone.
        let is_truncated = last.files().is_removed().unwrap_or(true);
        if is_truncated {
            self.commit.set_durable(opened.durable);
        } else {
            self.commit.advance_durable(opened.durable);
        }
        let active = writer.active().files();
        let is_current = self.update_durable(&list, active);
        // Recovery may replace the store by a copy before it indexes the records that are visible already.
        let last_shown = |files: &SegmentFiles<B::File>| {
            let record = files.read_hidden(Offset(end.0.checked_sub(1)?))?;
            Some(record.ok()?.into_frame())
        };
        let is_copy = || last_shown(active).is_some_and(|it| last_shown(last.files()) == Some(it));
        let shown = if !is_truncated || is_copy() {
            end
        } else {
            Offset(0)
        };
        list.show_to(self.visible_end(&list, active, shown));
        let _closed = self.segments.close_sealed();
        if is_truncated || list.next_offset() < end {
            self.replacements.fetch_add(1, SeqCst);
        }
        self.notify_if_truncated(end, list.next_offset());
        self.segments.set_list(Arc::clone(&list));
        self.notify_if_truncated(end, list.next_offset());
        if is_truncated {
            self.status.subscribers().wake_with_fence();
        }
        self.wake_if_longer(end);
        Ok(is_current)
    }

    /// Notifies subscriptions of a truncation if the log's new end, `next`, is below its old `end`.
    fn notify_if_truncated(&self, end: Offset, next: Offset) {
        if next < end {
            self.status.subscribers().notify_truncated(next);
        }
    }

    /// Updates the durable offset from the indexes: the writer adds an entry only after syncing its record. Returns
    /// `false` if the last segment was removed or replaced.
    fn update_durable(&self, list: &SegmentList<B>, active: &SegmentFiles<B::File>) -> bool {
        // Reading can fail while the writer truncates files, so try again. If it keeps failing, the next refresh
        // updates the durable offset.
        for _ in 0..CONFIRMED_TRIES {
            let confirmed = self.confirmed_to(list, active);
            if !matches!(active.is_removed(), Ok(false)) {
                return false;
            }
            if let Ok(confirmed) = confirmed {
                self.commit.advance_durable(confirmed);
                return true;
            }
        }
        true
    }

    fn confirmed_to(
        &self,
        list: &SegmentList<B>,
        active: &SegmentFiles<B::File>,
    ) -> Result<Offset, BoxedError> {
        let known = self.commit.durable();
        let confirmed = active.confirmed_to(known)?;
        if confirmed > active.base() || known >= active.base() {
            return Ok(confirmed);
        }
        // The last segment's index confirms no record, so earlier segments may still be unsealed. Check their indexes
        // too.
        let (backend, options) = (self.directory.backend(), self.directory.options());
        let mut sealed_to = active.base();
        for entry in list.entries().iter().rev().skip(1).take(UNSEALED_MAX) {
            match Segment::confirmed_to(backend, entry.base, options) {
                Ok(confirmed) if confirmed > entry.base => return Ok(confirmed.min(sealed_to)),
                Ok(_) => sealed_to = entry.base,
                // The segment was removed from the beginning of the log, which happens only after all segments were
                // sealed.
                Err(e) if e.is_not_found() => {
                    return Ok(sealed_to);
                }
                Err(e) => return Err(e),
            }
        }
        Ok(sealed_to)
    }

    /// Returns whether to retry an operation that failed on `list`: true if the list is outdated, if its files were
    /// replaced, or if the writer may have been truncating a file. Reloads the segment list if necessary.
    pub(crate) fn should_retry(
        &self,
        list: &Arc<SegmentList<B>>,
        failure: Option<&Error>,
        retries: &mut Retries,
    ) -> Result<bool, BoxedError> {
        let _wakes = Postponed::begin();
        let mut writer = self.writer.lock_unchecked();
        if !Arc::ptr_eq(list, &self.segments.list()) {
            return Ok(true);
        }
        if !self.status.is_read_only() {
            return Ok(false);
        }
        if self.is_as_listed(list, writer.active().files())? {
            return Ok(failure.is_some_and(is_transient) && retries.wait());
        }
        if !retries.wait() {
            return Ok(false);
        }
        self.reopen(&mut writer, list)?;
        Ok(true)
    }

    /// Returns whether the directory still has the segments of `list`. It may also have later ones.
    fn is_as_listed(
        &self,
        list: &SegmentList<B>,
        active: &SegmentFiles<B::File>,
    ) -> Result<bool, BoxedError> {
        let listed = Listing::now(self.directory.backend())?;
        Ok(listed.bases_to(active.base()) == list.bases() && !active.is_removed()?)
    }
}
