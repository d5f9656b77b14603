//! The list of a log's segments. Readers use it without a lock, and it is replaced as a whole.

mod slots;

use std::{io, sync::Arc};

use self::slots::Slots;
use crate::{
    Error, Offset, Result,
    error::BoxedError,
    file_names::store_name,
    log::shared::arrivals::RetentionCache,
    memory,
    segment::SegmentFiles,
    storage::Backend,
    sync::{
        Mutex, MutexGuard,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{AcqRel, Acquire, Relaxed, Release},
        },
        atomic_arc::{ArcSwapOption, Guard},
        lock,
    },
};

/// An estimate of the memory that an open segment takes before it is used.
pub(super) const OPEN_SEGMENT_BYTES: usize = 2 << 10;

/// The segments of a log at one moment, lowest offset first. When a segment is added or removed, a new list replaces
/// this one.
#[derive(Debug)]
pub(crate) struct SegmentList<B: Backend> {
    slots: Slots<B>,
    /// The offset at which a running or failed truncation ends the log, or `u64::MAX`. In a read-only log, the first
    /// offset that it does not show yet.
    hidden_from: AtomicU64,
}

impl<B: Backend> SegmentList<B> {
    /// An estimate of the memory that a list takes for each segment.
    pub(crate) const SEGMENT_BYTES: usize = size_of::<SegmentEntry<B>>() + 48;

    /// Creates a list of sealed segments with these base offsets, followed by an active segment.
    pub(crate) fn new(
        sealed: &[Offset],
        active: &Arc<SegmentFiles<B::File>>,
    ) -> Result<Self, BoxedError> {
        memory::require(sealed.len() * Self::SEGMENT_BYTES)?;
        let ends = sealed.iter().copied().skip(1).chain([active.base()]);
        let entries =
            (sealed.iter().zip(ends)).map(|(&base, next)| SegmentEntry::sealed(base, next));
        Self::of(Slots::new(), entries.chain([SegmentEntry::active(active)]))
    }

    /// Creates a list of `slots` and `more` entries. Fails unless the bases ascend. Two segments with one base would
    /// have the same files, so removing the first would delete the records of the second.
    fn of(
        mut slots: Slots<B>,
        more: impl IntoIterator<Item = Arc<SegmentEntry<B>>>,
    ) -> Result<Self, BoxedError> {
        for entry in more {
            if slots.bases().last() >= Some(&entry.base) {
                let exists = io::ErrorKind::AlreadyExists.into();
                return Err(Error::io("create", store_name(entry.base), exists));
            }
            slots.push(entry);
        }
        let hidden_from = u64::MAX.into();
        Ok(Self { slots, hidden_from })
    }

    /// Returns a copy of the list with a new active segment at the end. If `between` is given, a sealed segment with
    /// that base offset comes before the new one. Takes constant time on average.
    pub(crate) fn rolled(
        &self,
        between: Option<Offset>,
        active: &Arc<SegmentFiles<B::File>>,
    ) -> Result<Self, BoxedError> {
        let (last, next) = (self.active(), between.unwrap_or(active.base()));
        let more = [
            Some(SegmentEntry::new(
                last.base,
                Some(next),
                last.files.load_full(),
            )),
            between.map(|base| SegmentEntry::sealed(base, active.base())),
            Some(SegmentEntry::active(active)),
        ];
        Self::of(self.slots.sealed_from(0), more.into_iter().flatten())
    }

    /// Returns a copy of the list with an empty segment at `base`, before the segment at `next`.
    pub(crate) fn with_empty(&self, base: Offset, next: Offset) -> Result<Self, BoxedError> {
        let mut entries = self.entries().to_vec();
        let at = self.bases().partition_point(|&other| other < base);
        entries.insert(at, SegmentEntry::sealed(base, next));
        Self::of(Slots::new(), entries)
    }

    /// Returns a copy of the list in which `entry` has another `base`, or is missing. See [`SegmentList::has_after_first`].
    pub(crate) fn with_base(
        &self,
        entry: &SegmentEntry<B>,
        base: Option<Offset>,
    ) -> Result<Self, BoxedError> {
        self.require_memory_to_copy()?;
        let at = self.bases().partition_point(|&other| other < entry.base);
        let (previous, next) = (self.bases()[at - 1], self.bases()[at + 1]);
        let changed = [
            Some(SegmentEntry::sealed(previous, base.unwrap_or(next))),
            base.map(|base| SegmentEntry::sealed(base, next)),
        ];
        let mut entries = self.entries().to_vec();
        entries.splice(at - 1..=at, changed.into_iter().flatten());
        Self::of(Slots::new(), entries)
    }

    /// Returns a copy of the list without the first `count` segments. On average, its time depends only on `count`.
    pub(crate) fn without_first(&self, count: usize) -> Self {
        let mut slots = self.slots.sealed_from(count);
        slots.push(Arc::clone(self.active()));
        let hidden_from = self.hidden_from().0.into();
        Self { slots, hidden_from }
    }

    #[inline]
    pub(crate) fn bases(&self) -> &[Offset] {
        self.slots.bases()
    }

    /// Returns the base offsets of all segments except the active one.
    pub(crate) fn sealed_bases(&self) -> &[Offset] {
        &self.bases()[..self.bases().len() - 1]
    }

    /// Checks that there is memory for a new segment, and for a list that shares the entries of this one.
    pub(crate) fn require_memory_to_copy(&self) -> Result<(), BoxedError> {
        Ok(memory::require(
            self.entries().len() * 32 + OPEN_SEGMENT_BYTES,
        )?)
    }

    #[inline]
    pub(crate) fn entries(&self) -> &[Arc<SegmentEntry<B>>] {
        self.slots.entries()
    }

    pub(crate) fn active(&self) -> &Arc<SegmentEntry<B>> {
        self.slots.last()
    }

    pub(crate) fn lowest(&self) -> Offset {
        self.bases()[0]
    }

    /// Returns the offset after the last record that readers can see.
    #[inline]
    pub(crate) fn next_offset(&self) -> Offset {
        let active = self.active();
        let next = match &*active.files.load() {
            Some(files) => files.next_offset(),
            None => active.base,
        };
        next.min(self.hidden_from())
    }

    #[inline]
    pub(crate) fn hidden_from(&self) -> Offset {
        Offset(self.hidden_from.load(Acquire))
    }

    /// Returns the segment that an offset belongs to, or `None` if the offset is below the lowest one.
    #[inline]
    pub(crate) fn entry_of(&self, offset: Offset) -> Option<&Arc<SegmentEntry<B>>> {
        let active = self.active();
        if offset >= active.base {
            return Some(active);
        }
        let after = self.bases().partition_point(|&base| base <= offset);
        self.entries().get(after.checked_sub(1)?)
    }

    /// Returns the first segment whose base offset is above `offset`.
    pub(crate) fn entry_after(&self, offset: Offset) -> Option<&Arc<SegmentEntry<B>>> {
        self.entries()
            .get(self.bases().partition_point(|&base| base <= offset))
    }

    /// Returns whether the list contains `entry`, compared by pointer and not just by base offset.
    pub(crate) fn has(&self, entry: &Arc<SegmentEntry<B>>) -> bool {
        self.entry_of(entry.base)
            .is_some_and(|found| Arc::ptr_eq(found, entry))
    }

    /// Returns whether the list contains `entry`, and a segment before it. Only then may its base change.
    pub(crate) fn has_after_first(&self, entry: &Arc<SegmentEntry<B>>) -> bool {
        self.has(entry) && entry.base > self.lowest()
    }

    /// Ends the log at `next` until a truncation has published its new list.
    pub(crate) fn hide_from(&self, next: Offset) {
        self.hidden_from
            .fetch_min(next.max(self.lowest()).0, AcqRel);
        for entry in self
            .entries()
            .iter()
            .rev()
            .take_while(|entry| entry.next.is_none_or(|end| end > next))
        {
            if let Some(files) = &*entry.files() {
                files.hide_from(next);
            }
        }
    }

    /// Lets a read-only log end at `next`. No sealed segment may be opened meanwhile.
    pub(crate) fn show_to(&self, next: Offset) {
        let (next, before) = (next.max(self.lowest()), self.hidden_from());
        let is_affected =
            |entry: &&Arc<SegmentEntry<B>>| entry.next.is_none_or(|end| end > before.min(next));
        // Raise the segments' ends first, or a read would find records missing.
        for entry in self.entries().iter().rev().take_while(is_affected) {
            entry.files().iter().for_each(|it| it.show_to(next));
            entry.expired().iter().for_each(|it| it.show_to(next));
        }
        self.hidden_from.store(next.0, Release);
    }

    /// Returns the segment of an offset that readers can see, and otherwise the error for reading it.
    pub(crate) fn entry_holding(
        &self,
        offset: Offset,
    ) -> Result<&Arc<SegmentEntry<B>>, BoxedError> {
        // Read the end only once, or an append could move the offset into the reported range.
        let next = self.next_offset();
        let entry = self.entry_of(offset).filter(|_| offset < next);
        entry.ok_or_else(|| self.out_of_range(offset, next))
    }

    /// Returns the error for an offset that was found outside the log, when the log ended at `next`.
    pub(crate) fn out_of_range(&self, offset: Offset, next: Offset) -> BoxedError {
        let lowest = self.lowest();
        BoxedError::from(Error::OffsetOutOfRange {
            offset,
            lowest,
            next,
        })
    }
}

/// A segment in the list. Its files may be open or not.
#[derive(Debug)]
pub(crate) struct SegmentEntry<B: Backend> {
    pub(crate) base: Offset,
    /// The base of the next segment; `None` for the active segment.
    pub(crate) next: Option<Offset>,
    retention: Mutex<RetentionCache>,
    files: ArcSwapOption<SegmentFiles<B::File>>,
    /// Whether the files were asked for since [`SegmentEntry::take_is_used`].
    is_used: AtomicBool,
    /// Open files that may be used again unless another process has replaced them: see `Segments::expire`.
    expired: Mutex<Option<Arc<SegmentFiles<B::File>>>>,
}

/// The files of a segment if they are open. They stay open as long as this value exists.
pub(crate) type FilesGuard<B> = Guard<Option<Arc<SegmentFiles<<B as Backend>::File>>>>;

impl<B: Backend> SegmentEntry<B> {
    fn new(
        base: Offset,
        next: Option<Offset>,
        files: Option<Arc<SegmentFiles<B::File>>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            next,
            retention: Mutex::default(),
            files: ArcSwapOption::new(files),
            is_used: true.into(),
            expired: Mutex::default(),
        })
    }

    fn sealed(base: Offset, next: Offset) -> Arc<Self> {
        Self::new(base, Some(next), None)
    }

    fn active(files: &Arc<SegmentFiles<B::File>>) -> Arc<Self> {
        Self::new(files.base(), None, Some(Arc::clone(files)))
    }

    /// Returns the segment's files if they are open. Takes no lock.
    #[inline]
    pub(crate) fn files(&self) -> FilesGuard<B> {
        // Write only after a change, so that the threads of a busy log keep sharing the cache line.
        if !self.is_used.load(Relaxed) {
            self.is_used.store(true, Relaxed);
        }
        self.files.load()
    }

    /// Returns whether the files were asked for since the last call.
    pub(super) fn take_is_used(&self) -> bool {
        self.is_used.swap(false, Relaxed)
    }

    /// Returns whether the files are open, and take no descriptor.
    pub(super) fn is_mapped(&self) -> bool {
        self.files.load().as_ref().is_some_and(|it| it.is_mapped())
    }

    /// Sets the segment's files after they were opened, or after its index was rebuilt.
    pub(crate) fn set_files(&self, files: &Arc<SegmentFiles<B::File>>) {
        self.files.store(Some(Arc::clone(files)));
    }

    /// Closes the segment's files, once no reader uses them. The next read opens them again.
    pub(crate) fn close_files(&self) {
        self.files.store(None);
        *self.expired() = None;
    }

    /// See `Segments::expire`. Returns whether the files stay open. This does not count as a use.
    pub(super) fn expire(&self) -> bool {
        let mut expired = self.expired();
        if let Some(files) = self.files.load_full() {
            self.files.store(None);
            *expired = files.has_store_file().then_some(files);
        }
        expired.is_some()
    }

    pub(crate) fn retention_cache(&self) -> MutexGuard<'_, RetentionCache> {
        lock(&self.retention)
    }

    pub(crate) fn expired(&self) -> MutexGuard<'_, Option<Arc<SegmentFiles<B::File>>>> {
        lock(&self.expired)
    }
}
