//! The segments of a log as readers see them: their list, and the cache of open files.

mod list;
#[cfg(not(target_family = "wasm"))]
mod timer;
mod unsealed;

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, TryLockError},
};

#[cfg(not(target_family = "wasm"))]
use self::timer::CloseTimer;
use self::unsealed::UnsealedSegments;
pub(crate) use self::{
    list::{SegmentEntry, SegmentList},
    unsealed::UNSEALED_MAX,
};
use super::{directory::Directory, status::Status, subscribers::Postponed};
use crate::{
    Damaged, Error, Offset, Record, Result,
    error::BoxedError,
    memory,
    segment::{Place, Segment, SegmentFiles},
    storage::Backend,
    sync::{
        Mutex, MutexGuard,
        atomic::{
            AtomicU64,
            Ordering::{AcqRel, Acquire},
        },
        atomic_arc::{ArcSwap, Guard},
        lock,
    },
};

/// How many sealed segments are kept open if their files are mapped. Each takes two memory mappings. The backend has a
/// separate, process-wide limit on mappings.
const MAPPED_OPEN_MAX: usize = 16 << 10;

/// The segments of a log. Every removal of records closes some or all of them through this type, which also invalidates
/// all read-ahead.
pub(crate) struct Segments<B: Backend> {
    list: ArcSwap<SegmentList<B>>,
    /// The sealed segments whose files are open, in the order in which they were opened. Locked while a thread opens,
    /// replaces or truncates such files.
    opened: Mutex<VecDeque<Arc<SegmentEntry<B>>>>,
    #[cfg(not(target_family = "wasm"))]
    close_timer: CloseTimer,
    unsealed: UnsealedSegments<B>,
    removals: Arc<Removals>,
    directory: Arc<Directory<B>>,
    status: Arc<Status>,
}

impl<B: Backend> Segments<B> {
    pub(crate) fn new(list: SegmentList<B>, directory: &Arc<Directory<B>>) -> Self {
        Self {
            list: ArcSwap::from_pointee(list),
            opened: Mutex::default(),
            #[cfg(not(target_family = "wasm"))]
            close_timer: CloseTimer::default(),
            unsealed: UnsealedSegments::new(),
            removals: Arc::default(),
            directory: Arc::clone(directory),
            status: Arc::clone(directory.status()),
        }
    }

    pub(crate) fn directory(&self) -> &Arc<Directory<B>> {
        &self.directory
    }

    /// Fails if other files have taken the log's place, as in a restore. Its cursors say nothing about those.
    pub(crate) fn check_in_place(&self) -> Result<(), BoxedError> {
        let active = self.list().active().files().clone();
        let is_listed = |it: &SegmentFiles<B::File>| it.base() >= self.list().lowest();
        match active.map(|it| (it.check_in_place(), it)) {
            // The log itself may have ended and removed the segment meanwhile.
            Some((Err(e), active)) if is_listed(&active) => Err(e),
            _ => Ok(()),
        }
    }

    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn close_timer(&self) -> &CloseTimer {
        &self.close_timer
    }

    pub(crate) fn unsealed(&self) -> &UnsealedSegments<B> {
        &self.unsealed
    }

    /// Returns the current list, for brief use. Takes no lock.
    #[inline]
    pub(crate) fn list(&self) -> Guard<Arc<SegmentList<B>>> {
        self.list.load()
    }

    /// Returns the current list, for a caller that keeps it for a while.
    pub(crate) fn list_owned(&self) -> Arc<SegmentList<B>> {
        self.list.load_full()
    }

    /// Replaces the list. The caller has locked the writer.
    pub(crate) fn set_list(&self, list: impl Into<Arc<SegmentList<B>>>) {
        self.list.store(list.into());
        #[cfg(not(target_family = "wasm"))]
        if self.status.is_read_only() {
            // The list has a new last segment.
            self.close_timer.start();
        }
    }

    /// Makes a segment's records below `next` visible to readers, and wakes the subscriptions that wait for them.
    #[inline]
    pub(crate) fn publish(&self, segment: &SegmentFiles<B::File>, next: Offset) {
        if segment.publish(next) {
            self.status.subscribers().wake();
        } else {
            self.status.subscribers().wake_if_owed();
        }
    }

    /// Makes the records of a read-only log below `next` visible. The caller has locked the writer.
    pub(crate) fn show_to(&self, next: Offset) {
        let _opened = lock(&self.opened);
        self.list().show_to(next);
    }

    /// Reads a record, and rebuilds no index but that of a sealed segment. For callers that hold locks on which another
    /// rebuild would deadlock.
    pub(crate) fn read_without_rebuild(
        &self,
        list: &SegmentList<B>,
        offset: Offset,
    ) -> Result<Record, BoxedError> {
        match self.read_in(list, offset) {
            // A compaction may have merged the segment since the caller took the list.
            Err(e) if e.is_not_found() && !std::ptr::eq(list, &**self.list()) => {
                self.read_without_rebuild(&self.list_owned(), offset)
            }
            found => found,
        }
    }

    fn read_in(&self, list: &SegmentList<B>, offset: Offset) -> Result<Record, BoxedError> {
        let entry = list.entry_of(offset);
        let entry = entry.ok_or_else(|| list.out_of_range(offset, list.next_offset()))?;
        let segment = self.open(entry)?;
        self.check_before_end(list, entry, &segment, offset)?;
        let is_sealed = || entry.next.is_some() && !self.unsealed.contains(entry.base);
        match segment.read(offset) {
            Err(e) if e.is_corrupt() && !segment.is_index_verified() && is_sealed() => {
                let verified = self.open_sealed(entry, true)?;
                self.check_before_end(list, entry, &verified, offset)?;
                verified.read(offset)
            }
            read => read,
        }
    }

    /// Fails if `offset` lies after the end of a sealed segment, whose files are `segment`.
    pub(crate) fn check_before_end(
        &self,
        list: &SegmentList<B>,
        entry: &SegmentEntry<B>,
        segment: &SegmentFiles<B::File>,
        offset: Offset,
    ) -> Result<(), BoxedError> {
        if entry.next.is_some() && offset >= segment.next_offset() {
            return Err(self.error_after_end(list, segment, offset)?);
        }
        Ok(())
    }

    /// Returns the error for reading an offset that is after the end of `segment` but before the next segment:
    /// [`Error::Gap`] if the next segment begins with a gap frame for this offset, otherwise [`Error::Corrupt`].
    fn error_after_end(
        &self,
        list: &SegmentList<B>,
        segment: &SegmentFiles<B::File>,
        offset: Offset,
    ) -> Result<BoxedError, BoxedError> {
        if let Some(after) = list.entry_after(offset) {
            let find = || {
                Ok(self
                    .open(after)?
                    .leading_gap()?
                    .filter(|it| it.contains(offset)))
            };
            let mut found: Result<_, BoxedError> = find();
            if self.status.is_read_only() && matches!(found, Ok(None)) {
                // A compaction may have moved the gap to the next segment since that was opened.
                self.expire();
                found = find();
            }
            if let Some(gap) = found? {
                return Ok(gap.error(offset));
            }
        }
        Ok(segment.corrupt(offset, segment.store_bytes(), Damaged::Missing))
    }

    /// Returns the offset at which to continue after a damaged record. If all records up to the next segment are
    /// missing, this is the base of that segment. Returns `None` for any other error.
    pub(crate) fn after_damage(&self, e: &Error) -> Option<Offset> {
        match e {
            Error::Corrupt {
                reason: Damaged::Missing,
                segment,
                offset,
                ..
            } => {
                let list = self.list();
                let after = list.entry_after(*segment);
                Some(after.map_or(offset.next(), |later| later.base))
            }
            Error::Corrupt { offset, .. } => Some(offset.next()),
            _ => None,
        }
    }

    /// Returns the files of a segment, and opens them if necessary. Those of the active segment are always open.
    pub(crate) fn open(
        &self,
        entry: &Arc<SegmentEntry<B>>,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        match &*entry.files() {
            Some(segment) => Ok(Arc::clone(segment)),
            None => self.open_sealed(entry, false),
        }
    }

    /// Opens a sealed segment, unless another thread has already opened it. If `verify_index` is set, also rebuilds
    /// its index, unless that is already verified.
    pub(crate) fn open_sealed(
        &self,
        entry: &Arc<SegmentEntry<B>>,
        verify_index: bool,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        let _wakes = Postponed::begin();
        let mut opened = lock(&self.opened);
        let (backend, options) = (self.directory.backend(), self.directory.options());
        let last = self.list().active().files();
        // A cut holds this lock until the new list is published. If the entry is not in the list, its segment was
        // removed or has become the active one, whose files only the writer may open.
        if !self.list().has(entry) {
            let kind = io::ErrorKind::NotFound;
            return Err(Error::io("open", backend.name(), kind.into()));
        }
        if let Some(files) = entry.expired().take() {
            match files.is_removed() {
                Ok(false) => entry.set_files(&files),
                _ => forget(&mut opened, entry),
            }
        }
        if let Some(files) = entry.files().clone()
            && (files.is_index_verified() || !verify_index)
        {
            return Ok(files);
        }
        let next = entry.next.unwrap_or(Offset(u64::MAX));
        let place = Place::Sealed { next };
        let open_as = |backend: &B, writable| match verify_index {
            true => Segment::scan_files(backend, entry.base, place, writable, options),
            false => Segment::recover(backend, entry.base, place, writable, options),
        };
        let is_final = |e: &BoxedError| e.is_would_block() || e.is_directory_unsynced();
        // Opening also corrects a wrong index: in its file if possible, otherwise only in memory. A failure changes at
        // most that index, which can be rebuilt.
        let correct = |backend: &B| open_as(backend, true).map_err(BoxedError::unchanged);
        let open_files = || {
            memory::require(list::OPEN_SEGMENT_BYTES)?;
            let corrected =
                (self.status.may_write()).then(|| self.directory.write_retryable(correct));
            match corrected {
                Some(found) if found.as_ref().err().is_none_or(is_final) => found,
                _ => open_as(backend, false).map_err(BoxedError::unchanged),
            }
        };
        let found = match open_files() {
            Err(e) if matches!(*e, Error::Io { .. }) && !opened.is_empty() && !is_final(&e) => {
                // The process may have too many open files. Close the other segments and try again.
                opened.drain(..).for_each(|entry| entry.close_files());
                open_files()?
            }
            found => found?,
        };
        if let Some(last) = &*last
            && (self.status.is_read_only() || self.status.is_closed())
            && last.is_removed()?
        {
            // The log was truncated in the meantime, so the opened files may belong to a new segment of the same name.
            return Err(Error::io(
                "open",
                backend.name(),
                io::ErrorKind::NotFound.into(),
            ));
        }
        let files = Arc::clone(found.segment.files());
        files.hide_from(self.list().hidden_from());
        entry.set_files(&files);
        let open_max = if files.is_mapped() {
            MAPPED_OPEN_MAX
        } else {
            options.open_segments_max.get().into()
        };
        if verify_index {
            forget(&mut opened, entry);
        }
        while opened.len() >= open_max {
            if let Some(oldest) = opened.pop_front() {
                oldest.close_files();
            }
        }
        opened.push_back(Arc::clone(entry));
        #[cfg(not(target_family = "wasm"))]
        if self.closes_when_unused(entry) {
            self.close_timer.start();
        }
        Ok(files)
    }

    /// A writable log keeps mapped files, which take no descriptor. It closes them itself when it removes them.
    fn closes_when_unused(&self, entry: &SegmentEntry<B>) -> bool {
        self.status.is_read_only() || !entry.is_mapped()
    }

    /// Closes the sealed segments that were not read since the last call, and waits for no other thread. Returns whether
    /// a later call may close more.
    pub(crate) fn close_unused(&self) -> bool {
        let mut opened = match self.opened.try_lock() {
            Ok(opened) => opened,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return true,
        };
        opened.retain(|entry| {
            let stays = entry.take_is_used() || !self.closes_when_unused(entry);
            if !stays {
                entry.close_files();
            }
            stays
        });
        opened.iter().any(|entry| self.closes_when_unused(entry))
    }

    /// Takes the oldest unsealed segment off the queue after it was sealed, and closes its files. The next read opens
    /// them as a sealed segment, and the memory used for appends is freed.
    pub(crate) fn mark_sealed(&self, base: Offset) {
        if let Some(entry) = self.list().entry_of(base).filter(|it| it.base == base) {
            entry.close_files();
        }
        self.unsealed.pop_oldest();
    }

    /// Waits for a running removal.
    pub(crate) fn wait_for_removal(&self) {
        drop(lock(&self.opened));
    }

    /// Calls `put_in_place`, which replaces a segment's files, and returns its result. Until it returns, no sealed
    /// segment can be opened. Returns `false` without calling it if the entry is no longer in the list.
    pub(crate) fn replace_files(
        &self,
        entry: &Arc<SegmentEntry<B>>,
        put_in_place: impl FnOnce() -> Result<bool, BoxedError>,
    ) -> Result<bool, BoxedError> {
        let mut removal = self.begin_removal();
        if !self.list().has(entry) {
            return Ok(false);
        }
        forget(&mut removal.opened, entry);
        let put = put_in_place();
        entry.close_files();
        entry.retention_cache().clear();
        put
    }

    /// Closes the first `count` segments of `old`, which the current list no longer has. Waits for a thread that is
    /// opening one, because it may write the index.
    pub(crate) fn close_first(&self, old: &SegmentList<B>, count: usize) {
        if count == 0 {
            return;
        }
        let mut removal = self.begin_removal();
        for entry in &old.entries()[..count] {
            if entry.files().is_some() {
                forget(&mut removal.opened, entry);
            }
            entry.close_files();
        }
    }

    /// Closes a segment of `old` and the one before it, after [`SegmentList::with_base`] has replaced their entries.
    pub(crate) fn close_with_previous(&self, old: &SegmentList<B>, entry: &SegmentEntry<B>) {
        let mut removal = self.begin_removal();
        let at = old.bases().partition_point(|&base| base < entry.base);
        for entry in &old.entries()[at - 1..=at] {
            forget(&mut removal.opened, entry);
            entry.close_files();
        }
    }

    /// Closes all sealed segments. None can be opened again until the returned lock is dropped. The caller holds it
    /// while it removes or truncates files.
    pub(crate) fn close_sealed(&self) -> impl Sized + '_ {
        let mut removal = self.begin_removal();
        removal
            .opened
            .drain(..)
            .for_each(|entry| entry.close_files());
        removal
    }

    /// Makes the next read of each sealed segment notice if another process has rewritten it. A store that is only
    /// mapped cannot be asked whether it was replaced, so it is opened again.
    pub(crate) fn expire(&self) {
        self.begin_removal().opened.retain(|entry| entry.expire());
    }

    /// Returns a watch for bytes that are about to be read ahead. Call this before loading the segment list.
    pub(crate) fn watch(&self) -> RemovalWatch {
        RemovalWatch {
            removals: Arc::clone(&self.removals),
            seen: self.removals.0.load(Acquire),
        }
    }

    fn begin_removal(&self) -> Removal<'_, B> {
        let (opened, removals) = (lock(&self.opened), &*self.removals);
        removals.0.fetch_add(1, AcqRel);
        Removal { opened, removals }
    }
}

/// Takes a segment out of the open ones. Searches from both ends, because retention removes the oldest segments, and
/// compression replaces the newest.
fn forget<T>(opened: &mut VecDeque<Arc<T>>, entry: &Arc<T>) {
    let mut places = (0..opened.len().div_ceil(2)).flat_map(|n| [n, opened.len() - 1 - n]);
    if let Some(at) = places.find(|&at| Arc::ptr_eq(&opened[at], entry)) {
        opened.remove(at);
    }
}

/// A count that rises before and after each removal. It has its own cache line, because scans load it for each record.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Removals(AtomicU64);

/// Tells whether records may have been removed since it was made.
pub(crate) struct RemovalWatch {
    removals: Arc<Removals>,
    seen: u64,
}

impl RemovalWatch {
    #[inline]
    pub(crate) fn is_stale(&self) -> bool {
        self.removals.0.load(Acquire) != self.seen
    }
}

/// Locks the open segments during a removal.
struct Removal<'a, B: Backend> {
    opened: MutexGuard<'a, VecDeque<Arc<SegmentEntry<B>>>>,
    removals: &'a Removals,
}

impl<B: Backend> Drop for Removal<'_, B> {
    fn drop(&mut self) {
        self.removals.0.fetch_add(1, AcqRel);
    }
}
