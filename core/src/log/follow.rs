//! Keeps a read-only log up to date while a writer in another process appends to it, truncates it or resets it.
//!
//! A reader lists the segments and opens the last one. It opens the others by name when they are first read. By then
//! the writer may have given that name to a different file. The reader detects this by means of the last segment: every
//! operation that removes records at the end of a log first removes or replaces the files of the last segment
//! (`FORMAT.md`, "Order of writing"). So after opening a file, the reader checks that the store of the last segment was
//! not removed or replaced. If that check passes, the opened file is the one that was listed.

use std::{io, sync::Arc};

use super::{
    Segment, SegmentFiles, Shared,
    append::{UNSEALED_MAX, Writer},
    open::{Listed, open_beside_writer},
    segment_list::SegmentList,
    subscribers::Postponed,
};
use crate::{
    Backend, Error, Offset,
    error::BoxedError,
    sync::{MutexGuard, atomic::Ordering::AcqRel},
};

/// How many times a reader tries again if the writer has not finished a change. Where threads can sleep, the tries are
/// a millisecond apart. In a browser and under the fuzzer no one else writes, so there is no need to try again.
const TRIES: u32 = if cfg!(fuzzing) || cfg!(all(target_family = "wasm", target_os = "unknown")) {
    0
} else if cfg!(target_family = "wasm") {
    4000
} else {
    250
};

/// How many times a reader tries to read the durable offset from the indexes.
const CONFIRMED_TRIES: u32 = 3;

/// Limits how long a reader waits for a writer to finish a change.
#[derive(Debug)]
pub(super) struct Patience {
    left: u32,
    waited: bool,
}

impl Default for Patience {
    fn default() -> Self {
        Self {
            left: TRIES,
            waited: false,
        }
    }
}

impl Patience {
    /// Allows enough retries to outlast a reset, which syncs the directory several times before it creates a segment.
    pub(super) fn for_reset() -> Self {
        // A module cannot sleep. These tries take it some seconds, and must end well within its host's time limit.
        let factor = if cfg!(target_family = "wasm") { 5 } else { 20 };
        Self {
            left: TRIES * factor,
            waited: false,
        }
    }

    /// Waits a millisecond before the next try, except the first time. Returns `false` if there were too many tries.
    pub(super) fn wait(&mut self) -> bool {
        if self.left == 0 {
            return false;
        }
        #[cfg(not(target_family = "wasm"))]
        if self.waited {
            crate::sync::thread::sleep(std::time::Duration::from_millis(1));
        }
        self.left -= 1;
        self.waited = true;
        true
    }
}

/// Returns whether an error may have occurred because the writer was removing, replacing or truncating a file. Trying
/// again may then succeed.
pub(super) fn may_pass(e: &Error) -> bool {
    matches!(e, Error::Io { source, .. }
        if matches!(source.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof))
}

impl<B: Backend> Shared<B> {
    /// Updates a read-only log with the writer's appends and removals.
    pub(super) fn refresh(&self) -> Result<(), BoxedError> {
        self.poll()?;
        self.opened.expire();
        let list = self.segments.load();
        list.entries().iter().for_each(|entry| entry.facts.forget());
        Ok(())
    }

    /// Like [`Shared::refresh`], but may miss rewrites of segments that were already sealed. That is enough for a reader
    /// at the end of the log, and does not slow down other readers.
    pub(super) fn poll(&self) -> Result<(), BoxedError> {
        let _wakes = Postponed::begin();
        // The lock lets only one thread refresh at a time.
        let mut writer = self.writer_anyway();
        let mut patience = Patience::default();
        while !self.take_in(&mut writer)? && patience.wait() {}
        Ok(())
    }

    /// Refreshes the log once. Returns `false` if the last segment was replaced in the meantime. The durable offset may
    /// then be out of date, so the caller has to try again.
    fn take_in(&self, writer: &mut MutexGuard<'_, Writer<B>>) -> Result<bool, BoxedError> {
        let list = self.segments.load_full();
        let listed = Listed::now(&self.backend)?;
        let active = writer.active().files();
        let end = list.next_offset();
        let is_refreshed = listed.bases() == list.bases()
            && (active.has_index_file() || !listed.has_index(active.base()))
            // Treat an error as a reason to reopen, because the writer may be truncating the segment.
            && matches!(active.refresh(), Ok(true));
        self.wake_if_longer(end);
        if is_refreshed {
            return Ok(self.learn_durable(&list, active));
        }
        self.open_anew(writer, &list)
    }

    /// Wakes subscriptions only if the log has grown past `end`. Waiting subscriptions refresh the log themselves, so
    /// waking them on every refresh would make them wake each other forever.
    fn wake_if_longer(&self, end: Offset) {
        if self.segments.load().next_offset() > end {
            self.subscribers.wake_anyway();
        }
    }

    /// Opens the segments that the directory has now, and publishes them to readers. Returns `false` if the last
    /// segment was replaced in the meantime, like [`Shared::take_in`].
    fn open_anew(
        &self,
        writer: &mut MutexGuard<'_, Writer<B>>,
        old: &Arc<SegmentList<B>>,
    ) -> Result<bool, BoxedError> {
        let Some(opened) = open_beside_writer(&self.backend, &self.options)? else {
            // There are no segments: the writer is resetting the log and has not created the first new one yet.
            let last = writer.active().files();
            let end = old.next_offset();
            self.tell_if_truncated(end, last.base());
            let _closed = self.opened.close();
            old.hide_from(Offset(0));
            self.durable_is(last.base());
            self.segments.store(Arc::new(SegmentList::new(&[], last)?));
            self.tell_if_truncated(end, last.base());
            return Ok(true);
        };
        let end = old.next_offset();
        let list = Arc::new(SegmentList::new(&opened.sealed, opened.active.files())?);
        let last = std::mem::replace(&mut **writer, Writer::new(opened.active));
        let last = last.into_active();
        // If the last segment was removed, records at the end of the log may be gone.
        let is_cut = last.files().is_removed().unwrap_or(true);
        if is_cut {
            self.durable_is(opened.durable);
        } else {
            self.durable.fetch_max(opened.durable.0, AcqRel);
        }
        let _closed = self.opened.close();
        self.tell_if_truncated(end, list.next_offset());
        self.segments.store(Arc::clone(&list));
        self.tell_if_truncated(end, list.next_offset());
        self.wake_if_longer(end);
        Ok(self.learn_durable(&list, writer.active().files()))
    }

    /// Notifies subscriptions of a truncation if the log's new end, `next`, is below its old `end`.
    fn tell_if_truncated(&self, end: Offset, next: Offset) {
        if next < end {
            self.subscribers.truncated_to(next);
        }
    }

    /// Updates the durable offset from the indexes: the writer adds an entry only after syncing its record. Returns
    /// `false` if the last segment was removed or replaced.
    pub(super) fn learn_durable(
        &self,
        list: &SegmentList<B>,
        active: &SegmentFiles<B::File>,
    ) -> bool {
        // Reading can fail while the writer truncates files, so try again. If it keeps failing, the next refresh
        // updates the durable offset.
        for _ in 0..CONFIRMED_TRIES {
            let confirmed = self.confirmed_to(list, active);
            if !matches!(active.is_removed(), Ok(false)) {
                return false;
            }
            if let Ok(confirmed) = confirmed {
                self.durable.fetch_max(confirmed.0, AcqRel);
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
        let known = self.durable();
        let confirmed = active.confirmed_to(known)?;
        if confirmed > active.base() || known >= active.base() {
            return Ok(confirmed);
        }
        // The last segment's index confirms no record, so earlier segments may still be unsealed. Check their indexes
        // too.
        let mut sealed_to = active.base();
        for entry in list.entries().iter().rev().skip(1).take(UNSEALED_MAX) {
            match Segment::confirmed_to(&self.backend, entry.base, &self.options) {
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
    pub(super) fn is_to_try_again(
        &self,
        list: &Arc<SegmentList<B>>,
        failure: Option<&Error>,
        patience: &mut Patience,
    ) -> Result<bool, BoxedError> {
        let _wakes = Postponed::begin();
        let mut writer = self.writer_anyway();
        if !Arc::ptr_eq(list, &self.segments.load()) {
            return Ok(true);
        }
        if !self.read_only {
            return Ok(false);
        }
        if self.is_as_listed(list, writer.active().files())? {
            return Ok(failure.is_some_and(may_pass) && patience.wait());
        }
        if !patience.wait() {
            return Ok(false);
        }
        self.open_anew(&mut writer, list)?;
        Ok(true)
    }

    /// Returns whether the directory still has the segments of `list`. It may also have later ones.
    fn is_as_listed(
        &self,
        list: &SegmentList<B>,
        active: &SegmentFiles<B::File>,
    ) -> Result<bool, BoxedError> {
        let listed = Listed::now(&self.backend)?;
        Ok(listed.bases_to(active.base()) == list.bases() && !active.is_removed()?)
    }
}
