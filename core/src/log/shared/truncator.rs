//! Truncation: removes whole segments from the front, any number of records from the end, or all records.

mod copy;
mod replace;

use std::sync::{Arc, TryLockError};

use self::copy::CutSpace;
use super::{
    commit::GroupCommit,
    consumers::Consumers,
    directory::Directory,
    producers::{FileGuard, Producers},
    recover::keep_sealed,
    segments::{SegmentList, Segments},
    status::Status,
    subscribers::{Postponed, Truncation},
    writer::{Writer, WriterState},
};
use crate::{
    Durability, Error, Gap, Offset, Options, Result,
    error::BoxedError,
    format::GAP_FRAME_BYTES_MAX,
    index::bytes_in_memory,
    memory,
    segment::{
        CutCopy, Segment, create_gap_segment, remove_files, remove_index, remove_kept,
        remove_store, require_unheld, sync_directory,
    },
    storage::Backend,
    sync::{Mutex, MutexGuard, atomic::AtomicU64},
};

/// The maximum number of offsets in a gap that shares a segment with records. Each offset takes an index entry, so a
/// larger gap gets a segment of its own.
const OFFSETS_AMONG_RECORDS_MAX: u64 = 4096;

/// The memory for the buffers with which a cut reads small records.
const CUT_BUFFER_BYTES: usize = 128 << 10;

/// Proof that the calling thread holds the lock of the [`Truncator`].
pub(crate) type RemovalGuard<'a> = (MutexGuard<'a, ()>, Postponed);

/// Removes records from either end of the log.
pub(crate) struct Truncator<B: Backend> {
    /// Held while a thread removes, replaces or verifies the files of segments. Taken before the lead and the writer's
    /// lock, so that waiting for it stops no append.
    removing: Mutex<()>,
    /// Whether the directory had files of a repair when the log was opened. No repair runs while it is open.
    has_kept_files: bool,
    /// See [`Truncator::take_lowest_replaced`].
    lowest_replaced: AtomicU64,
    producers: Arc<Producers<B>>,
    commit: Arc<GroupCommit<B>>,
    writer: Arc<Writer<B>>,
    consumers: Arc<Consumers<B>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
    status: Arc<Status>,
}

impl<B: Backend> Truncator<B> {
    pub(crate) fn new(
        producers: &Arc<Producers<B>>,
        commit: &Arc<GroupCommit<B>>,
        consumers: &Arc<Consumers<B>>,
        has_kept_files: bool,
    ) -> Self {
        let writer = commit.writer();
        Self {
            removing: Mutex::default(),
            has_kept_files,
            lowest_replaced: u64::MAX.into(),
            producers: Arc::clone(producers),
            commit: Arc::clone(commit),
            writer: Arc::clone(writer),
            consumers: Arc::clone(consumers),
            segments: Arc::clone(writer.segments()),
            directory: Arc::clone(writer.directory()),
            status: Arc::clone(writer.directory().status()),
        }
    }

    pub(crate) fn commit(&self) -> &Arc<GroupCommit<B>> {
        &self.commit
    }

    pub(crate) fn producers(&self) -> &Producers<B> {
        &self.producers
    }

    pub(crate) fn consumers(&self) -> &Arc<Consumers<B>> {
        &self.consumers
    }

    /// Waits for a running removal, and keeps others from beginning.
    pub(crate) fn lock(&self) -> RemovalGuard<'_> {
        let wakes = Postponed::begin();
        let removing = self.removing.lock().unwrap_or_else(|poisoned| {
            // Unlisted segments may still have their files, so another removal could leave a hole.
            self.status
                .poison_with("a thread panicked while removing or verifying segments".to_owned());
            poisoned.into_inner()
        });
        (removing, wakes)
    }

    /// Like [`Truncator::lock`], but returns `None` instead of waiting.
    pub(crate) fn try_lock(&self) -> Option<RemovalGuard<'_>> {
        match self.removing.try_lock() {
            Ok(removing) => return Some((removing, Postponed::begin())),
            Err(TryLockError::WouldBlock) => return None,
            Err(TryLockError::Poisoned(_)) => {}
        }
        Some(self.lock())
    }

    /// Returns the lowest offset to which the log was truncated since `truncations` was registered. Waits for a running
    /// truncation. Call this after choosing the entry for `Rewriter::rewrite`, which detects only later truncations.
    pub(crate) fn lowest_truncation(
        &self,
        truncations: &Truncation,
    ) -> Result<Option<Offset>, BoxedError> {
        let _removing = self.lock();
        let _writer = self.writer.lock()?;
        Ok(truncations.peek())
    }

    pub(crate) fn truncate_before(&self, offset: Offset) -> Result<(), BoxedError> {
        self.status.check_writable()?;
        let removing = self.lock();
        self.begin_segment_at_gap(offset)?;
        self.remove_segments_before(&removing, offset)
    }

    /// If `offset` lies in a wide gap, creates an empty segment at the gap's first offset. The gap's own segment is named
    /// after its last offset, so removing the records before the gap would otherwise raise the lowest offset above `offset`.
    fn begin_segment_at_gap(&self, offset: Offset) -> Result<(), BoxedError> {
        let list = self.segments.list_owned();
        let Some((before, after)) = list.entry_of(offset).zip(list.entry_after(offset)) else {
            return Ok(());
        };
        let first = match Segment::gap_before(self.directory.backend(), after.base) {
            Ok(Some(first)) if before.base < first && first <= offset => first,
            Err(e) if e.is_would_block() => return Err(e),
            // A segment that cannot be read must not keep others from being removed.
            _ => return Ok(()),
        };
        self.commit.lead().seal_all()?;
        let _writer = self.writer.lock()?;
        list.require_memory_to_copy()?;
        let (directory, options) = (&self.directory, self.directory.options());
        let create =
            |backend: &B| directory.create_files(|| Segment::create(backend, first, options));
        match directory.write_retryable(create) {
            // Still remove the earlier segments, which frees space for the next call.
            Err(e) if e.needs_space() => return Ok(()),
            created => drop(created?),
        }
        let list = self.segments.list().with_empty(first, after.base)?;
        self.segments.set_list(list);
        Ok(())
    }

    /// Takes the segments below `offset` off the list, and then removes their files without the writer's lock. Choose
    /// `offset` under `removing`, because a cut gives offsets to other records.
    pub(crate) fn remove_segments_before(
        &self,
        _removing: &RemovalGuard<'_>,
        offset: Offset,
    ) -> Result<(), BoxedError> {
        let visible_to = self.segments.list().next_offset();
        if offset > self.writer.lock()?.active().next_offset() {
            return Err(self.segments.list().out_of_range(offset, visible_to));
        }
        self.commit
            .seal_for_removal(&|active| active.end == offset)?;
        let count_in =
            |list: &SegmentList<B>| list.bases()[1..].partition_point(|&next| next <= offset);
        let list = self.segments.list_owned();
        let (count, end) = (count_in(&list), list.bases()[count_in(&list)]);
        require_unheld(self.directory.backend(), &list.bases()[..count])?;
        drop(list);
        let stored = (count > 0).then(|| self.producers.store_before_removal(end));
        let is_stored = match stored {
            // Removing records is the way to free space, so the producers must wait for it.
            Some(Err(e)) if e.needs_space() => false,
            stored => stored.transpose().map(|_| true)?,
        };
        // The segment that stays must have a durable name before the others lose theirs.
        self.directory.sync()?;
        let mut writer = self.writer.lock()?;
        let list = self.segments.list_owned();
        let count = count_in(&list);
        let lowest = list.bases()[count];
        let is_emptied = count > 0 && lowest == writer.active().next_offset();
        list.require_memory_to_copy()?;
        if count > 0 {
            self.directory.end_snapshot()?;
        }
        self.segments.set_list(list.without_first(count));
        drop(writer);
        self.segments.close_first(&list, count);
        // A failure must poison the log: the next removal would skip the remaining files, and leave a hole.
        let bases = list.bases()[..count].iter().copied();
        self.directory
            .write(|backend| remove_files(backend, bases))?;
        if !is_stored {
            self.producers.store_after_removal(end)?;
        }
        self.remove_kept(&|base| base < lowest.min(offset) || is_emptied)
    }

    /// Removes the files that a repair kept of removed segments, because they may hold removed records.
    fn remove_kept(&self, is_removed: &dyn Fn(Offset) -> bool) -> Result<(), BoxedError> {
        if !self.has_kept_files {
            return Ok(());
        }
        (self.directory).write_retryable(|backend| remove_kept(backend, is_removed))
    }

    pub(crate) fn truncate_after(
        &self,
        offset: Offset,
        expected: Option<Offset>,
    ) -> Result<(), BoxedError> {
        self.status.check_writable()?;
        let removing = self.lock();
        let mut producers = self.producers.lock();
        let leader = self.commit.lead();
        let mut writer = self.writer.lock()?;
        let (next, next_offset) = (offset.next(), writer.active().next_offset());
        if let Some(expected) = expected.filter(|&it| it != next_offset) {
            return Err(Error::Conflict {
                expected,
                next_offset,
            }
            .into());
        }
        let list = self.segments.list_owned();
        if next < list.lowest() {
            return Err(list.out_of_range(offset, list.next_offset()));
        }
        if next >= next_offset {
            return Ok(());
        }
        self.writer.flush_for_removal(&mut writer)?;
        leader.seal_all()?;
        drop(list);
        if let Some(end) = self.cut_at(&removing, &mut producers, &mut writer, next)? {
            // Two complete cuts leave a usable log if the space does not become free, because a reader has the files.
            self.cut_at(&removing, &mut producers, &mut writer, end)?;
            self.cut_at(&removing, &mut producers, &mut writer, next)?;
        }
        Ok(())
    }

    /// Removes the records from `next` on. If there is no space for that until the log is cut at the end of the same
    /// segment, changes nothing and returns that end.
    fn cut_at(
        &self,
        removing: &RemovalGuard<'_>,
        producers: &mut FileGuard<'_>,
        writer: &mut WriterState<B>,
        next: Offset,
    ) -> Result<Option<Offset>, BoxedError> {
        let list = self.segments.list_owned();
        // If `next` falls inside a gap, remove the whole gap frame, because a frame cannot be split. A shorter gap
        // frame takes its place.
        let gap = self.gap_around(writer, &list, next)?;
        let kept = gap.map_or(next, |gap| gap.first);
        let untouched = list.bases()[1..].partition_point(|&base| base < kept);
        // Open the new last segment while it is still sealed. This rebuilds a lost index, without which recovery would
        // take an incomplete batch at its end for a torn tail.
        let last = &list.entries()[untouched];
        self.decompress_for_cut(removing, last, kept)?;
        let ends_at = match last.next {
            Some(_) => Some(self.segments.open(last)?.next_offset()),
            None => None,
        };
        // A lack of memory during the cut would poison the log. The cut scans the new last segment, whose entries take
        // up to three times their size while their list grows, and makes a new list of segments.
        let end = ends_at.unwrap_or(writer.active().next_offset());
        let scanned_bytes = bytes_in_memory(if kept < end {
            3 * end.since(last.base)
        } else {
            0
        });
        let list_bytes = list.entries().len() * SegmentList::<B>::SEGMENT_BYTES;
        memory::require(scanned_bytes.saturating_add(list_bytes + CUT_BUFFER_BYTES))?;
        self.directory.end_snapshot()?;
        let backend = self.directory.begin_write()?;
        let copy = self.copy_for_cut(&backend, writer, &list, kept)?;
        require_unheld(&*backend, &list.bases()[untouched..])?;
        let copy = match copy {
            CutSpace::Reserved(copy) => copy,
            CutSpace::AfterCutAt(end) => return Ok(Some(end)),
        };
        let plan = self.producers.plan_truncation(producers, next)?;
        self.consumers.before_truncation(next)?;
        self.directory.write(|_| {
            self.truncate_to(writer, &list, next, gap, ends_at, copy)?;
            self.consumers.outbox().renew_source(next)?;
            self.producers.finish_truncation(producers, writer, plan)
        })?;
        self.remove_kept(&|base| base >= next || next == list.lowest())?;
        Ok(None)
    }

    fn truncate_to(
        &self,
        writer: &mut WriterState<B>,
        list: &SegmentList<B>,
        next: Offset,
        gap: Option<Gap>,
        ends_at: Option<Offset>,
        copy: Option<CutCopy<'_, B>>,
    ) -> Result<(), BoxedError> {
        let (backend, options) = (&*self.directory.begin_write()?, self.directory.options());
        copy.as_ref().map_or(Ok(()), CutCopy::free_spare)?;
        writer.active().files().seal(true)?;
        let kept = gap.map_or(next, |gap| gap.first);
        self.commit.set_durable(self.commit.durable().min(next));
        self.status.subscribers().notify_truncated(next);
        list.hide_from(next);
        let closed = self.segments.close_sealed();
        // Remove the highest segment first, so that a crash leaves no segment missing between others.
        let mut bases = list.sealed_bases().to_vec();
        let mut last = writer.active().base();
        let mut removed = Vec::new();
        while last >= kept
            && let Some(below) = bases.pop()
        {
            removed.push(last);
            last = below;
        }
        remove_files(backend, removed)?;
        let mut opened = Segment::cut(backend, last, kept.max(last), ends_at, copy, options)?;
        let first = opened.segment.next_offset();
        let left = gap.map(|gap| Gap::new(gap.first.max(first), next, gap.cause));
        let (wide, among_records) = match left {
            Some(gap) if is_wide(gap, options) => (Some(gap), None),
            left => (None, left),
        };
        let begin = among_records.map_or(next, |gap| gap.first);
        let takes_it = among_records.is_none_or(|gap| {
            let bytes_max = GAP_FRAME_BYTES_MAX as u64;
            // An empty segment (`first == last`) must take the frame, because a new segment would have the same base.
            first == last || opened.segment.has_room_for(gap.offsets(), bytes_max)
        });
        if begin > first || !opened.takes_appends || !takes_it {
            opened.segment.seal(false)?;
            bases.push(last);
            if let Some(gap) = wide {
                create_gap_segment(backend, gap)?;
                bases.push(gap.last);
            }
            opened.segment = Segment::create(backend, begin, options)?;
            sync_directory(backend)?;
            if begin > first && left.is_none() {
                keep_sealed(backend, &bases, begin, options)?;
            }
        }
        let mut active = opened.segment;
        if let Some(gap) = among_records {
            active.append_encoded(&gap.to_frame(), gap.next(), Durability::Synced, false)?;
            active.sync()?;
            active.files().publish(next);
        }
        self.segments
            .set_list(SegmentList::new(&bases, active.files())?);
        self.status.subscribers().notify_truncated(next);
        writer.replace_after_removal(active);
        drop(closed);
        self.writer.restore_timestamp(writer)
    }

    /// Returns the gap that contains both `next` and the offset before it, if there is one.
    fn gap_around(
        &self,
        writer: &mut WriterState<B>,
        list: &SegmentList<B>,
        next: Offset,
    ) -> Result<Option<Gap>, BoxedError> {
        if next == list.lowest() {
            return Ok(None);
        }
        let active = writer.active();
        let (segment, end) = (active.files(), active.next_offset());
        if segment.next_offset() < next {
            // The gap may still be waiting for its sync, and cannot be read until then.
            self.directory.sync_new_files()?;
            self.directory
                .write_retryable(|_| segment.sync(end, true))?;
            self.commit.set_durable(end);
            self.segments.publish(segment, end);
        }
        let last = Offset(next.0 - 1);
        let mut found = self.segments.read_without_rebuild(list, last);
        if found.as_ref().is_err_and(|e| e.is_corrupt()) && last >= list.active().base {
            // A wrong index entry also looks like a damaged record, so rebuild the index and read again.
            self.writer.rebuild_index(writer)?;
            found = self.segments.read_without_rebuild(list, last);
        }
        Ok(match found {
            // An unreadable frame may be a gap, and hides where the records that stay end.
            Err(e) if matches!(*e, Error::Io { .. }) || e.is_unreadable() => return Err(e),
            Err(e) => e.gap().filter(|gap| gap.next() > next),
            Ok(_) => None,
        })
    }

    pub(crate) fn reset(&self) -> Result<(), BoxedError> {
        self.status.check_writable()?;
        let _removing = self.lock();
        let mut producers = self.producers.lock();
        let leader = self.commit.lead();
        let mut writer = self.writer.lock()?;
        self.writer.flush_for_removal(&mut writer)?;
        require_unheld(self.directory.backend(), self.segments.list().bases())?;
        // Seal the segments that are not sealed yet. Otherwise a crash could leave a torn segment with others after it.
        leader.seal_all()?;
        self.directory.end_snapshot()?;
        (self.consumers).before_truncation(self.directory.options().initial_offset)?;
        self.directory.write(|backend| {
            (self.producers).remove(&mut producers, &mut writer, backend)?;
            self.replace_all_segments(backend, &mut writer)
        })?;
        self.remove_kept(&|_| true)
    }

    fn replace_all_segments(
        &self,
        backend: &B,
        writer: &mut WriterState<B>,
    ) -> Result<(), BoxedError> {
        let first = self.directory.options().initial_offset;
        let closed = self.segments.close_sealed();
        let list = self.segments.list_owned();
        self.status.subscribers().notify_truncated(first);
        list.hide_from(Offset(0));
        let lowest = list.lowest();
        let others = list.entries()[1..].iter().rev();
        remove_files(backend, others.map(|entry| entry.base))?;
        // Remove only the store for now. An index without a store signals to readers that a reset is in progress.
        remove_store(backend, lowest)?;
        self.commit.set_durable(first);
        let active = Segment::create(backend, first, self.directory.options())?;
        sync_directory(backend)?;
        if lowest != first {
            remove_index(backend, lowest)?;
        }
        self.segments
            .set_list(SegmentList::new(&[], active.files())?);
        self.status.subscribers().notify_truncated(first);
        writer.replace_after_removal(active);
        drop(closed);
        self.consumers.outbox().reset_cursor(first);
        self.consumers.outbox().renew_source(first)
    }
}

/// Returns whether a gap is so large that it gets a segment of its own.
pub(crate) fn is_wide(gap: Gap, options: &Options) -> bool {
    gap.offsets() > OFFSETS_AMONG_RECORDS_MAX.min(options.index_entries_max())
}
