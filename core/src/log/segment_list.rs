//! The list of a log's segments. Readers use it without a lock, and it is replaced as a whole.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, PoisonError},
};

use super::maintain::retain::Facts;
use crate::{
    Backend, Error, Offset, Options, SegmentSummary,
    error::BoxedError,
    file_names::store_name,
    segment::{Place, Segment, SegmentFiles},
    sync::{
        Mutex, MutexGuard,
        atomic::{
            AtomicU64,
            Ordering::{AcqRel, Acquire},
        },
        atomic_arc::{ArcSwap, ArcSwapOption, Guard},
    },
};

/// How many sealed segments are kept open if their files are mapped. Each takes two memory mappings. The backend has a
/// separate, process-wide limit on mappings.
const MAPPED_OPEN_MAX: usize = 16 << 10;

/// The segments of a log at one moment, lowest offset first. When a segment is added or removed, a new list replaces
/// this one.
#[derive(Debug)]
pub(super) struct SegmentList<B: Backend> {
    /// The base offset of each entry, for binary search.
    bases: Vec<Offset>,
    entries: Vec<Arc<SegmentEntry<B>>>,
    /// The offset at which a running or failed truncation ends the log, or `u64::MAX`.
    hidden_from: AtomicU64,
}

/// A segment in the list. Its files may be open or not.
#[derive(Debug)]
pub(super) struct SegmentEntry<B: Backend> {
    pub(super) base: Offset,
    /// The base of the next segment; `None` for the active segment.
    pub(super) next: Option<Offset>,
    pub(super) facts: Facts,
    reader: ArcSwapOption<SegmentFiles<B::File>>,
    /// Open files that may be used again unless another process has replaced them: see [`OpenedSegments::expire`].
    expired: Mutex<Option<Arc<SegmentFiles<B::File>>>>,
}

/// The files of a segment if they are open. They stay open as long as this value exists.
pub(super) type Reading<B> = Guard<Option<Arc<SegmentFiles<<B as Backend>::File>>>>;

impl<B: Backend> SegmentList<B> {
    /// Creates a list of sealed segments with these base offsets, followed by an active segment.
    pub(super) fn new(
        sealed: &[Offset],
        active: &Arc<SegmentFiles<B::File>>,
    ) -> Result<Self, BoxedError> {
        let ends = sealed.iter().copied().skip(1).chain([active.base()]);
        let entries =
            (sealed.iter().zip(ends)).map(|(&base, next)| SegmentEntry::sealed(base, next));
        Self::of(entries.chain([SegmentEntry::active(active)]).collect())
    }

    /// Fails unless the bases ascend. Two segments with one base would have the same files, so removing the first would
    /// delete the records of the second.
    fn of(entries: Vec<Arc<SegmentEntry<B>>>) -> Result<Self, BoxedError> {
        let bases: Vec<Offset> = entries.iter().map(|entry| entry.base).collect();
        if let Some(pair) = bases.windows(2).find(|pair| pair[0] >= pair[1]) {
            let exists = io::ErrorKind::AlreadyExists.into();
            return Err(Error::io("create", store_name(pair[1]), exists));
        }
        Ok(Self {
            bases,
            entries,
            hidden_from: u64::MAX.into(),
        })
    }

    /// Returns a copy of the list with a new active segment at the end. If `between` is given, a sealed segment with
    /// that base offset comes before the new one.
    pub(super) fn rolled(
        &self,
        between: Option<Offset>,
        active: &Arc<SegmentFiles<B::File>>,
    ) -> Result<Self, BoxedError> {
        let mut entries = self.entries.clone();
        if let Some(last) = entries.last_mut() {
            *last = Arc::new(SegmentEntry {
                base: last.base,
                next: Some(between.unwrap_or(active.base())),
                facts: Facts::default(),
                reader: ArcSwapOption::new(last.reader.load_full()),
                expired: Mutex::default(),
            });
        }
        entries.extend(between.map(|base| SegmentEntry::sealed(base, active.base())));
        entries.push(SegmentEntry::active(active));
        Self::of(entries)
    }

    /// Returns a copy of the list without the first `count` segments.
    pub(super) fn without_first(&self, count: usize) -> Self {
        Self {
            bases: self.bases[count..].to_vec(),
            entries: self.entries[count..].to_vec(),
            hidden_from: self.hidden_from().0.into(),
        }
    }

    pub(super) fn bases(&self) -> &[Offset] {
        &self.bases
    }

    /// Returns the base offsets of all segments except the active one.
    pub(super) fn sealed_bases(&self) -> &[Offset] {
        &self.bases[..self.bases.len() - 1]
    }

    pub(super) fn entries(&self) -> &[Arc<SegmentEntry<B>>] {
        &self.entries
    }

    pub(super) fn active(&self) -> &Arc<SegmentEntry<B>> {
        &self.entries[self.entries.len() - 1]
    }

    pub(super) fn lowest(&self) -> Offset {
        self.bases[0]
    }

    /// Returns the offset after the last record that readers can see.
    #[inline]
    pub(super) fn next_offset(&self) -> Offset {
        let active = self.active();
        let next = match &*active.reader.load() {
            Some(reader) => reader.next_offset(),
            None => active.base,
        };
        next.min(self.hidden_from())
    }

    #[inline]
    fn hidden_from(&self) -> Offset {
        Offset(self.hidden_from.load(Acquire))
    }

    /// Returns the segment that an offset belongs to, or `None` if the offset is below the lowest one.
    #[inline]
    pub(super) fn entry_of(&self, offset: Offset) -> Option<&Arc<SegmentEntry<B>>> {
        let active = self.active();
        if offset >= active.base {
            return Some(active);
        }
        let after = self.bases.partition_point(|&base| base <= offset);
        self.entries.get(after.checked_sub(1)?)
    }

    /// Returns the first segment whose base offset is above `offset`.
    pub(super) fn entry_after(&self, offset: Offset) -> Option<&Arc<SegmentEntry<B>>> {
        self.entries
            .get(self.bases.partition_point(|&base| base <= offset))
    }

    /// Returns whether the list contains `entry`, compared by pointer and not just by base offset.
    pub(super) fn has(&self, entry: &Arc<SegmentEntry<B>>) -> bool {
        self.entry_of(entry.base)
            .is_some_and(|found| Arc::ptr_eq(found, entry))
    }

    /// Ends the log at `next` until a truncation has published its new list.
    pub(super) fn hide_from(&self, next: Offset) {
        self.hidden_from
            .fetch_min(next.max(self.lowest()).0, AcqRel);
        for entry in self
            .entries
            .iter()
            .rev()
            .take_while(|entry| entry.next.is_none_or(|end| end > next))
        {
            if let Some(reader) = &*entry.reading() {
                reader.hide_from(next);
            }
        }
    }

    pub(super) fn out_of_range(&self, offset: Offset) -> BoxedError {
        let (lowest, next) = (self.lowest(), self.next_offset());
        BoxedError::from(Error::OffsetOutOfRange {
            offset,
            lowest,
            next,
        })
    }
}

impl<B: Backend> SegmentEntry<B> {
    fn sealed(base: Offset, next: Offset) -> Arc<Self> {
        Arc::new(Self {
            base,
            next: Some(next),
            facts: Facts::default(),
            reader: ArcSwapOption::empty(),
            expired: Mutex::default(),
        })
    }

    fn active(reader: &Arc<SegmentFiles<B::File>>) -> Arc<Self> {
        Arc::new(Self {
            base: reader.base(),
            next: None,
            facts: Facts::default(),
            reader: ArcSwapOption::new(Some(Arc::clone(reader))),
            expired: Mutex::default(),
        })
    }

    /// Returns the segment's files if they are open. Takes no lock.
    #[inline]
    pub(super) fn reading(&self) -> Reading<B> {
        self.reader.load()
    }

    /// Replaces the files of the active segment after its index was rebuilt.
    pub(super) fn replace_files(&self, reader: &Arc<SegmentFiles<B::File>>) {
        self.reader.store(Some(Arc::clone(reader)));
    }

    /// Closes the segment's files, once no reader uses them. The next read opens them again.
    pub(super) fn forget(&self) {
        self.reader.store(None);
        *self.expired() = None;
    }

    fn expired(&self) -> MutexGuard<'_, Option<Arc<SegmentFiles<B::File>>>> {
        self.expired.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The sealed segments that are open. Every removal of records closes some or all of them through this type, which
/// also invalidates all read-ahead.
#[derive(Debug)]
pub(super) struct OpenedSegments<B: Backend> {
    /// In the order in which they were opened.
    entries: Mutex<VecDeque<Arc<SegmentEntry<B>>>>,
    removals: Arc<Removals>,
}

impl<B: Backend> Default for OpenedSegments<B> {
    fn default() -> Self {
        Self {
            entries: Mutex::default(),
            removals: Arc::default(),
        }
    }
}

/// A count that rises before and after each removal. It has its own cache line, because scans load it for each record.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Removals(AtomicU64);

/// Tells whether records may have been removed since it was made.
pub(super) struct RemovalWatch {
    removals: Arc<Removals>,
    seen: u64,
}

impl RemovalWatch {
    #[inline]
    pub(super) fn is_stale(&self) -> bool {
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

/// What a log may do with the files of a sealed segment that it opens.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It may correct the index.
    Writer,
    /// It changes nothing, because a failed truncation leaves its list outdated. It still keeps other writers out.
    Poisoned,
    /// It changes nothing, and another log may be writing.
    Reader,
}

impl<B: Backend> OpenedSegments<B> {
    /// Opens a sealed segment, unless another thread has already opened it. If `index_verified` is set, also rebuilds
    /// its index, unless that is already verified.
    ///
    /// `list` is the log's current segment list. For a [`Role::Reader`], this fails if the last segment was removed,
    /// because a truncation may then have replaced this segment's files too.
    pub(super) fn open(
        &self,
        backend: &B,
        list: &ArcSwap<SegmentList<B>>,
        entry: &Arc<SegmentEntry<B>>,
        index_verified: bool,
        role: impl Fn() -> Role,
        options: &Options,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        let mut opened = self.lock();
        // Call `role` under the lock, which keeps the log from being closed after the check.
        let role = role();
        let last = list.load().active().reading();
        let listed_with = last.as_deref().filter(|_| role == Role::Reader);
        // A cut holds this lock until the new list is published. If the entry is not in the list, its segment was
        // removed or has become the active one, whose files only the writer may open.
        if !list.load().has(entry) {
            let kind = io::ErrorKind::NotFound;
            return Err(Error::io("open", backend.name(), kind.into()));
        }
        if let Some(files) = entry.expired().take() {
            match files.is_removed() {
                Ok(false) => entry.reader.store(Some(files)),
                _ => opened.retain(|other| !Arc::ptr_eq(other, entry)),
            }
        }
        if let Some(reader) = entry.reader.load_full()
            && (reader.is_index_verified() || !index_verified)
        {
            return Ok(reader);
        }
        let next = entry.next.unwrap_or(Offset(u64::MAX));
        let place = Place::Sealed { next };
        let open_as = |mend| {
            if index_verified {
                Segment::scan_files(backend, entry.base, place, mend, options)
            } else {
                Segment::recover(backend, entry.base, place, mend, options)
            }
        };
        let is_final = |e: &BoxedError| e.is_would_block() || e.is_directory_unsynced();
        // Opening also corrects a wrong index: in its file if possible, otherwise only in memory.
        let open_files = || {
            if role != Role::Writer {
                open_as(false)
            } else {
                open_as(true).or_else(|e| {
                    if is_final(&e) {
                        return Err(e);
                    }
                    open_as(false)
                })
            }
        };
        let found = match open_files() {
            Err(e) if matches!(*e, Error::Io { .. }) && !opened.is_empty() && !is_final(&e) => {
                // The process may have too many open files. Close the other segments and try again.
                opened.drain(..).for_each(|entry| entry.forget());
                open_files()?
            }
            found => found?,
        };
        if let Some(last) = listed_with
            && last.is_removed()?
        {
            // The log was truncated in the meantime, so the opened files may belong to a new segment of the same name.
            return Err(Error::io(
                "open",
                backend.name(),
                io::ErrorKind::NotFound.into(),
            ));
        }
        let reader = Arc::clone(found.segment.files());
        reader.hide_from(list.load().hidden_from());
        entry.reader.store(Some(Arc::clone(&reader)));
        let open_max = if reader.is_mapped() {
            MAPPED_OPEN_MAX
        } else {
            options.open_segments_max.get().into()
        };
        if index_verified {
            opened.retain(|other| !Arc::ptr_eq(other, entry));
        }
        while opened.len() >= open_max {
            if let Some(oldest) = opened.pop_front() {
                oldest.forget();
            }
        }
        opened.push_back(Arc::clone(entry));
        Ok(reader)
    }

    /// Keeps sealed segments from being opened until the returned lock is dropped. Opening one may write to its index
    /// file, which must not happen while the log is being closed.
    pub(super) fn hold(&self) -> impl Sized + '_ {
        self.lock()
    }

    /// Calls `put_in_place`, which replaces a segment's files, and returns its result. Until it returns, no sealed
    /// segment can be opened. Returns `false` without calling it if the entry is no longer in the list.
    pub(super) fn replace_files(
        &self,
        list: &ArcSwap<SegmentList<B>>,
        entry: &Arc<SegmentEntry<B>>,
        put_in_place: impl FnOnce() -> Result<bool, BoxedError>,
    ) -> Result<bool, BoxedError> {
        let mut removal = self.begin_removal();
        if !list.load().has(entry) {
            return Ok(false);
        }
        removal.opened.retain(|other| !Arc::ptr_eq(other, entry));
        let put = put_in_place();
        entry.forget();
        entry.facts.forget();
        put
    }

    /// Closes the first `count` segments of `old`, which the current list no longer has. Waits for a thread that is
    /// opening one, because it may write the index.
    pub(super) fn close_first(&self, old: &SegmentList<B>, count: usize) {
        (self.begin_removal().opened).retain(|entry| entry.base >= old.bases[count]);
        old.entries[..count].iter().for_each(|entry| entry.forget());
    }

    /// Closes all sealed segments. None can be opened again until the returned lock is dropped. The caller holds it
    /// while it removes or truncates files.
    pub(super) fn close(&self) -> impl Sized + '_ {
        let mut removal = self.begin_removal();
        removal.opened.drain(..).for_each(|entry| entry.forget());
        removal
    }

    /// Makes the next read of each sealed segment notice if another process has rewritten it. A store that is only
    /// mapped cannot be asked whether it was replaced, so it is opened again.
    pub(super) fn expire(&self) {
        self.begin_removal().opened.retain(|entry| {
            if let Some(files) = entry.reader.load_full() {
                entry.forget();
                *entry.expired() = files.has_store_file().then_some(files);
            }
            entry.expired().is_some()
        });
    }

    /// Returns a watch for bytes that are about to be read ahead. Call this before loading the segment list.
    pub(super) fn watch(&self) -> RemovalWatch {
        RemovalWatch {
            removals: Arc::clone(&self.removals),
            seen: self.removals.0.load(Acquire),
        }
    }

    fn begin_removal(&self) -> Removal<'_, B> {
        let (opened, removals) = (self.lock(), &*self.removals);
        removals.0.fetch_add(1, AcqRel);
        Removal { opened, removals }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Arc<SegmentEntry<B>>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn summary<B: Backend>(reader: &SegmentFiles<B::File>) -> SegmentSummary {
    SegmentSummary {
        base: reader.base(),
        next: reader.next_offset(),
        store_bytes: reader.store_bytes(),
    }
}
