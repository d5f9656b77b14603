//! The active segment, and the lock that lets one thread at a time change it.

mod timestamps;

use std::{io, ops::Range, sync::Arc, time::Duration};

use super::{
    arrivals::{active_span_ms, active_until_ms},
    directory::Directory,
    producer_table::ProducerTable,
    segments::{Segments, UNSEALED_MAX},
    status::Status,
    subscribers::Postponed,
};
use crate::{
    Error, Gap, Offset, Result,
    error::BoxedError,
    segment::{Place, Segment, SegmentFiles},
    storage::Backend,
    sync::{
        Mutex, MutexGuard,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{AcqRel, Relaxed},
        },
        lock,
    },
};

/// Once this many bytes are unsynced, records are copied into the mapped file and no longer into a buffer. Logs that
/// sync more often keep using the buffer, because mapping fills the file with zeros, and each sync would write those
/// too.
const UNSYNCED_BYTES_MAPPED: u64 = 16 << 20;

/// The active segment, and where its records end: an offset or a position.
pub(crate) type SegmentAndEnd<B, End> = (Arc<SegmentFiles<<B as Backend>::File>>, End);

/// The locked state of the [`Writer`].
pub(crate) type WriterGuard<'a, B> = MutexGuard<'a, WriterState<B>>;

/// Owns the active segment, and rolls to the next one. It syncs no records: that is the job of `GroupCommit`.
pub(crate) struct Writer<B: Backend> {
    /// Locked by the thread that appends, truncates, or replaces the list of segments.
    state: Mutex<WriterState<B>>,
    /// The offset after the last appended record, for threads that watch for a pause in the appends.
    appended: AtomicU64,
    /// Whether retention has yet to be enforced since a segment ended.
    is_retention_due: AtomicBool,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
    status: Arc<Status>,
}

impl<B: Backend> Writer<B> {
    pub(crate) fn new(active: Segment<B>, segments: &Arc<Segments<B>>) -> Self {
        Self {
            state: Mutex::new(WriterState::new(active)),
            appended: 0.into(),
            is_retention_due: false.into(),
            segments: Arc::clone(segments),
            directory: Arc::clone(segments.directory()),
            status: Arc::clone(segments.directory().status()),
        }
    }

    pub(crate) fn segments(&self) -> &Arc<Segments<B>> {
        &self.segments
    }

    pub(crate) fn directory(&self) -> &Arc<Directory<B>> {
        &self.directory
    }

    /// Locks the writer. Fails if the log is read-only, poisoned or closed.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn lock(&self) -> Result<WriterGuard<'_, B>, BoxedError> {
        let writer = self.lock_unchecked();
        self.status.check_open()?;
        Ok(writer)
    }

    /// Locks the writer, even if the log is read-only, poisoned or closed. Poisons the log if a thread has panicked
    /// with this lock, because it may have left half a batch.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn lock_unchecked(&self) -> WriterGuard<'_, B> {
        (self.state.lock()).unwrap_or_else(|poisoned| self.lock_after_panic(poisoned.into_inner()))
    }

    /// Like [`Writer::lock_unchecked`], but returns `None` instead of waiting, and after a panic.
    pub(crate) fn try_lock_unchecked(&self) -> Option<WriterGuard<'_, B>> {
        self.state.try_lock().ok()
    }

    #[cold]
    fn lock_after_panic<'a>(&'a self, writer: WriterGuard<'a, B>) -> WriterGuard<'a, B> {
        // Unlock while subscriptions are woken. Every other thread that gets the lock comes here too.
        drop(writer);
        self.poison_after_panic();
        lock(&self.state)
    }

    #[cold]
    fn poison_after_panic(&self) {
        if !self.status.is_read_only() && !self.status.is_poisoned() {
            self.status
                .poison_with("a thread panicked while appending".to_owned());
        }
    }

    /// Poisons the log if a thread has panicked with the lock. Does not wait for the lock.
    #[cfg(not(all(test, shuttle)))]
    pub(crate) fn detect_panic(&self) {
        if self.state.is_poisoned() {
            self.poison_after_panic();
        }
    }

    /// Counts an append of `bytes` bytes, whose records end at the offset `end`.
    #[inline]
    pub(crate) fn count_append(&self, writer: &mut WriterState<B>, end: Offset, bytes: u64) {
        self.appended.store(end.0, Relaxed);
        if let Some(unsynced) = &mut writer.unsynced_bytes {
            *unsynced += bytes;
        }
    }

    /// Returns the offset after the last appended record.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn appended(&self) -> Offset {
        Offset(self.appended.load(Relaxed))
    }

    /// Returns whether anything was appended since the log was opened.
    pub(crate) fn has_appended(&self) -> bool {
        self.appended.load(Relaxed) != 0
    }

    /// Poisons the log after a failed append, unless the failure left the segment unchanged. In that case earlier
    /// buffered records stay in memory, and are written once the disk has space.
    #[cold]
    pub(crate) fn fail_append(
        &self,
        e: BoxedError,
        mut writer: WriterGuard<'_, B>,
        store_bytes_before: u64,
    ) -> BoxedError {
        let _wakes = Postponed::begin();
        if e.is_unchanged() && writer.active.is_unchanged_since(store_bytes_before) {
            writer.distrust_free_space();
        } else {
            self.status.poison_with(e.to_string());
        }
        drop(writer);
        e
    }

    /// Ends the active segment and begins the next one, whatever the reason. The old segment is sealed later. Unless
    /// this is a part of retention or a truncation, call `Scheduler::after_roll` once the writer is unlocked.
    ///
    /// If `gap` is given, the caller has created a segment that holds only this gap, and the next one begins after it.
    /// Returns `false` and changes nothing if too many segments are unsealed, because recovery scans only a limited
    /// number. A failure poisons the log, unless the next append can simply try again.
    pub(crate) fn roll(
        &self,
        writer: &mut WriterState<B>,
        gap: Option<Gap>,
    ) -> Result<bool, BoxedError> {
        if self.segments.unsealed().count() >= UNSEALED_MAX {
            return Ok(false);
        }
        self.segments.list().require_memory_to_copy()?;
        let base = gap.map_or(writer.active.next_offset(), |gap| gap.next());
        let (next, list) = self.directory.write_retryable(|backend| {
            let create = || Segment::create(backend, base, self.directory.options());
            let flushed = writer.active.flush_buffer();
            let mut next = match flushed.and_then(|()| self.directory.create_files(create)) {
                Err(e) if e.is_unchanged() => {
                    // A retry cannot succeed if the directory was moved or replaced.
                    writer.active.files().check_in_place()?;
                    writer.distrust_free_space();
                    return Err(e);
                }
                created => created?,
            };
            next.advance_timestamp(writer.active.timestamp_ms_min());
            let list = (self.segments.list()).rolled(gap.map(|gap| gap.last), next.files())?;
            Ok((next, list))
        })?;
        // Publish all records of the old segment first. Once a later segment is in the list, unpublished records before
        // it would look like missing ones.
        writer.active.files().publish(writer.active.next_offset());
        let old = writer.replace(next);
        // A late worker must not give the old segment the space that the next append finds free.
        old.files().stop_preallocation();
        (self.segments.unsealed()).push(&old, || self.segments.set_list(list));
        self.set_retention_due(true);
        self.status.subscribers().wake();
        Ok(true)
    }

    /// Marks the active segment as old if new records would keep its first one from expiring in time. Only records with
    /// an arrival time can do that.
    #[cold]
    pub(crate) fn check_age(&self, writer: &mut WriterState<B>, has_times: bool) {
        let options = self.directory.options();
        let Some(age_max) =
            (options.retention.age_max).filter(|_| cfg!(not(target_os = "unknown")))
        else {
            writer.young_ms = 0..u64::MAX;
            return;
        };
        let now_ms = has_times.then(|| options.clock.now_ms()).flatten();
        let Some(now_ms) = now_ms.filter(|&ms| !writer.may_skip_age_check(ms)) else {
            return;
        };
        // Leave a segment that cannot be read to retention, which reports the error.
        let until_ms = match active_until_ms(writer.active.files(), age_max, now_ms) {
            Ok(until_ms) if now_ms <= until_ms => until_ms,
            found => {
                writer.is_old = found.is_ok();
                writer.recheck_space();
                // Do not check the next segment at once, or an import of old records would get a segment for each.
                now_ms.saturating_add(active_span_ms(age_max))
            }
        };
        writer.young_ms = now_ms..until_ms.saturating_add(1);
    }

    pub(crate) fn is_retention_due(&self) -> bool {
        self.is_retention_due.load(Relaxed)
    }

    pub(crate) fn set_retention_due(&self, is_due: bool) {
        // Whoever clears the flag must see the list of the roll that has set it.
        self.is_retention_due.swap(is_due, AcqRel);
    }

    /// Returns the log's next offset, as the target for a sync.
    pub(crate) fn next_to_sync(&self) -> Result<Offset, BoxedError> {
        let mut writer = self.lock()?;
        // Reset the timer of the sync interval, even if all records turn out to be durable already.
        writer.unsynced_since = None;
        Ok(writer.active.next_offset())
    }

    /// Writes buffered records to the store. Returns the active segment and the next offset: syncing the segment makes
    /// all its records below that offset durable.
    pub(crate) fn flush_for_sync(&self) -> Result<SegmentAndEnd<B, Offset>, BoxedError> {
        let mut writer = self.lock()?;
        writer.active.flush_buffer()?;
        writer.unsynced_since = None;
        writer.unsynced_bytes = Some(0);
        let next = writer.active.next_offset();
        Ok((Arc::clone(writer.active.files()), next))
    }

    /// Writes the buffered records. A lack of space leaves them in the buffer, and does not poison the log.
    pub(crate) fn flush_for_removal(&self, writer: &mut WriterState<B>) -> Result<(), BoxedError> {
        let written = (self.directory).write_retryable(|_| writer.active.flush_buffer());
        written.map_err(|e| (self.directory).with_bytes_needed(e, writer.active.buffered_bytes()))
    }

    /// Rebuilds the index of the active segment, unless it is already verified. The caller has locked the writer.
    pub(crate) fn rebuild_index(
        &self,
        writer: &mut WriterState<B>,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        let active = writer.active();
        if active.files().is_index_verified() {
            return Ok(Arc::clone(active.files()));
        }
        let verified = if self.status.may_write() {
            match (self.directory).write_retryable(|backend| active.verify_index(backend))? {
                Some(verified) => verified,
                None => return Ok(Arc::clone(active.files())),
            }
        } else if !self.status.is_read_only() && !self.status.is_closed() {
            // A scan would find records that readers must not see: those whose sync failed.
            return Ok(Arc::clone(active.files()));
        } else {
            let next = match self.status.is_read_only() {
                true => active.files().published_to(),
                false => active.files().next_offset(),
            };
            let (backend, options) = (self.directory.backend(), self.directory.options());
            let base = active.base();
            let opened = Segment::scan_files(backend, base, Place::Last, false, options)?;
            if active.files().is_removed()? {
                // The store was replaced, so the scan may have read a different file of the same name.
                let replaced = io::ErrorKind::NotFound.into();
                return Err(Error::io("open", backend.name(), replaced));
            }
            let mut verified = opened.segment;
            verified.pad_index_to(next)?;
            (verified.files()).hide_from(self.segments.list().hidden_from());
            verified
        };
        let files = Arc::clone(verified.files());
        // Use the current list. The caller's entry may be out of date after a truncation.
        self.segments.list().active().set_files(&files);
        // The scan may have found records that readers have not seen before.
        self.status.subscribers().wake_with_fence();
        writer.replace(verified);
        Ok(files)
    }
}

/// The active segment and the state that appends need. Locked by the thread that is appending.
#[derive(Debug)]
pub(crate) struct WriterState<B: Backend> {
    active: Segment<B>,
    /// How many bytes were appended since the last sync; `None` before the first sync.
    unsynced_bytes: Option<u64>,
    /// The append time of the oldest record for which no sync has been requested yet.
    unsynced_since: Option<Duration>,
    /// The last records of each producer; `None` until they are needed.
    producers: Option<Box<ProducerTable>>,
    /// While `producers` is `None`, no record from this offset on has a producer.
    producers_end: Offset,
    /// Whether the file of producers is ready for the append of a record with a producer.
    pub(crate) takes_producers: bool,
    /// How many times records were removed from the end of the log.
    removals: u64,
    /// Whether the log's latest timestamp has yet to be found: see `timestamps.rs`.
    lacks_timestamp: bool,
    /// Where that search begins: the log's end when it was opened or last cut.
    unsearched_to: Offset,
    /// The position up to which the active store may grow before the disk's free space is checked again.
    space_to: u64,
    /// Whether the last check found space; `false` before the first.
    had_space: bool,
    /// The times at which the active segment's age need not be checked again, in milliseconds since 1970.
    young_ms: Range<u64>,
    /// Whether the next append should end the active segment, even if it has room.
    pub(crate) is_old: bool,
}

impl<B: Backend> WriterState<B> {
    pub(crate) fn new(active: Segment<B>) -> Self {
        Self {
            producers_end: active.next_offset(),
            takes_producers: false,
            active,
            unsynced_bytes: None,
            unsynced_since: None,
            producers: None,
            removals: 0,
            lacks_timestamp: false,
            unsearched_to: Offset(0),
            space_to: 0,
            had_space: false,
            young_ms: 0..0,
            is_old: false,
        }
    }

    pub(crate) fn active(&mut self) -> &mut Segment<B> {
        &mut self.active
    }

    /// Returns whether `bytes` bytes may be appended without checking the free space. A browser never checks it.
    #[inline]
    pub(crate) fn may_skip_space_check(&self, bytes: u64) -> bool {
        cfg!(target_os = "unknown")
            || self.active.store_bytes().saturating_add(bytes) <= self.space_to
    }

    /// Returns whether a record may be appended at this time without [`Writer::check_age`]. A browser never needs that.
    #[inline]
    pub(crate) fn may_skip_age_check(&self, now_ms: u64) -> bool {
        cfg!(target_os = "unknown") || self.young_ms.contains(&now_ms)
    }

    /// Returns the offset after the last record, if that record still waits to be published.
    pub(crate) fn unpublished_to(&self) -> Option<Offset> {
        Some(self.active.next_offset()).filter(|&next| self.active.files().next_offset() < next)
    }

    /// Makes the next append check the free space again.
    pub(crate) fn recheck_space(&mut self) {
        self.space_to = 0;
    }

    /// Begins a check of the free space. Returns whether the last check found space.
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    pub(crate) fn begin_space_check(&mut self) -> bool {
        std::mem::take(&mut self.had_space)
    }

    /// Ends a successful check: the active store may grow up to `position` without another one.
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    pub(crate) fn allow_growth_to(&mut self, position: u64) {
        (self.space_to, self.had_space) = (position, true);
    }

    /// Like [`WriterState::recheck_space`], but an outbox also probes the disk. A quota shows only when a write fails.
    fn distrust_free_space(&mut self) {
        (self.space_to, self.had_space) = (0, false);
    }

    /// Returns for how long records have waited for a sync. If none did, starts counting and returns `None`.
    pub(crate) fn track_unsynced_time(&mut self, now: Duration) -> Option<Duration> {
        let waited = self.unsynced_since.map(|since| now.saturating_sub(since));
        self.unsynced_since.get_or_insert(now);
        waited
    }

    /// Returns whether [`Writer::require_timestamp`] must be called before a record with a timestamp is appended.
    pub(crate) fn lacks_timestamp(&self) -> bool {
        self.lacks_timestamp
    }

    /// Returns whether frames may be copied into the mapped file.
    #[inline]
    pub(crate) fn may_map(&self) -> bool {
        self.unsynced_bytes
            .is_none_or(|bytes| bytes > UNSYNCED_BYTES_MAPPED)
    }

    /// Returns the last records of each producer, if they are known.
    pub(crate) fn producers(&mut self) -> Option<&mut ProducerTable> {
        self.producers.as_deref_mut()
    }

    /// Unless the producers are known, returns the offset up to which to search for them, and the count of removals.
    pub(crate) fn missing_producers(&self) -> Option<(Offset, u64)> {
        (self.producers.is_none()).then_some((self.producers_end, self.removals))
    }

    /// Stores the result of a search for the producers' last records, unless records were removed during the search, or
    /// another search was faster. `removals` is the value of `self.removals` when the search began.
    pub(crate) fn set_producers(&mut self, found: ProducerTable, removals: u64) {
        if self.removals == removals && self.producers.is_none() {
            self.producers = Some(Box::new(found));
        }
    }

    /// Replaces the active segment after records were removed from the end. Forgets the producers' last records,
    /// which may be among the removed ones.
    pub(crate) fn replace_after_removal(&mut self, active: Segment<B>) {
        self.replace(active);
        self.young_ms = 0..0;
        self.forget_producers();
    }

    /// Forgets the producers' last records, and invalidates the result of any search for them that is in progress.
    pub(crate) fn forget_producers(&mut self) {
        (self.producers, self.producers_end) = (None, self.active.next_offset());
        self.removals += 1;
    }

    /// Replaces the active segment and returns the old one.
    pub(crate) fn replace(&mut self, active: Segment<B>) -> Segment<B> {
        self.recheck_space();
        self.is_old = false;
        std::mem::replace(&mut self.active, active)
    }
}
