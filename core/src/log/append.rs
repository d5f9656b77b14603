//! Appends records, one thread at a time, and begins the next segment when one is full.

use std::{
    ops::Range,
    slice,
    sync::{Arc, PoisonError},
    time::Duration,
};

use super::{
    Segment, SegmentFiles, Shared,
    producers::{Admitted, BATCHES_MAX, ProducerBatch, Producers},
    subscribers::Postponed,
};
use crate::{
    AppendOptions, Backend, Durability, Error, Gap, NewRecord, Offset,
    error::BoxedError,
    sync::{
        MutexGuard,
        atomic::Ordering::{Acquire, Release},
    },
};

/// The maximum number of segments that wait to be sealed. After a crash, opening the log has to scan all of them.
pub(super) const UNSEALED_MAX: usize = 16;

/// Once this many bytes are unsynced, records are copied into the mapped file and no longer into a buffer. Logs that
/// sync more often keep using the buffer, because mapping fills the file with zeros, and each sync would write those
/// too.
const UNSYNCED_BYTES_MAPPED: u64 = 16 << 20;

/// The locked writer after an append, the offsets of the appended records, and the size of their frames in bytes.
type Appended<'a, B> = (MutexGuard<'a, Writer<B>>, Range<Offset>, u64);

/// Appended records that may still need their sync: see [`Shared::finish_append`].
pub(super) struct Unsynced<B: Backend> {
    pub(super) offsets: Range<Offset>,
    /// The segment of the records, or `None` if they are already as durable as requested.
    segment: Option<Arc<SegmentFiles<B::File>>>,
}

/// The active segment, and where its records end: an offset or a position.
pub(super) type ActiveTo<B, End> = (Arc<SegmentFiles<<B as Backend>::File>>, End);

/// The active segment and the state that appends need. Locked by the thread that is appending.
#[derive(Debug)]
pub(super) struct Writer<B: Backend> {
    active: Segment<B>,
    /// How many bytes were appended since the last sync; `None` before the first sync.
    unsynced_bytes: Option<u64>,
    /// The append time of the oldest record for which no sync has been requested yet.
    unsynced_since: Option<Duration>,
    /// The last records of each producer; `None` until they are needed.
    producers: Option<Box<Producers>>,
    /// How many times records were removed from the end of the log.
    removals: u64,
    /// Whether the log's latest timestamp has yet to be found: see `timestamps.rs`.
    pub(super) lacks_timestamp: bool,
    /// Where that search begins: the log's end when it was opened or last cut.
    pub(super) unsearched_to: Offset,
    /// The position up to which the active store may grow before the disk's free space is checked again.
    pub(super) space_to: u64,
    /// Whether the last check found space; `false` before the first.
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    pub(super) had_space: bool,
}

impl<B: Backend> Writer<B> {
    pub(super) fn new(active: Segment<B>) -> Self {
        Self {
            active,
            unsynced_bytes: None,
            unsynced_since: None,
            producers: None,
            removals: 0,
            lacks_timestamp: false,
            unsearched_to: Offset(0),
            space_to: 0,
            #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
            had_space: false,
        }
    }

    pub(super) fn active(&mut self) -> &mut Segment<B> {
        &mut self.active
    }

    pub(super) fn into_active(self) -> Segment<B> {
        self.active
    }

    /// Returns whether `bytes` bytes may be appended without checking the free space. A browser never checks it.
    #[inline]
    pub(super) fn has_space_for(&self, bytes: u64) -> bool {
        cfg!(target_os = "unknown")
            || self.active.store_bytes().saturating_add(bytes) <= self.space_to
    }

    /// Makes the next append check the free space again. A quota shows only when a write fails.
    fn doubt_space(&mut self) {
        self.space_to = 0;
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        {
            self.had_space = false;
        }
    }

    /// Returns whether frames may be copied into the mapped file.
    #[inline]
    pub(super) fn maps(&self) -> bool {
        self.unsynced_bytes
            .is_none_or(|bytes| bytes > UNSYNCED_BYTES_MAPPED)
    }

    /// Returns the last records of each producer, if they are known.
    pub(super) fn producers(&mut self) -> Option<&mut Producers> {
        self.producers.as_deref_mut()
    }

    pub(super) fn removals(&self) -> u64 {
        self.removals
    }

    /// Stores the result of a search for the producers' last records, unless records were removed during the search.
    /// `removals` is the value of `self.removals` when the search began.
    pub(super) fn producers_are(&mut self, found: Producers, removals: u64) {
        if self.removals == removals {
            self.producers = Some(Box::new(found));
        }
    }

    /// Replaces the active segment after records were removed from the end. Forgets the producers' last records,
    /// which may be among the removed ones.
    pub(super) fn replace_after_removal(&mut self, active: Segment<B>) {
        self.replace(active);
        self.forget_producers();
    }

    /// Forgets the producers' last records, and invalidates the result of any search for them that is in progress.
    pub(super) fn forget_producers(&mut self) {
        self.producers = None;
        self.removals += 1;
    }

    /// Replaces the active segment and returns the old one.
    pub(super) fn replace(&mut self, active: Segment<B>) -> Segment<B> {
        self.space_to = 0;
        std::mem::replace(&mut self.active, active)
    }
}

impl<B: Backend> Shared<B> {
    /// Appends a record and waits until it is as durable as requested. The caller has carried out the awaited appends.
    pub(super) fn append(
        self: &Arc<Self>,
        record: &NewRecord<'_>,
        options: AppendOptions,
    ) -> Result<Offset, BoxedError> {
        let offsets = self.append_all(slice::from_ref(record), options)?;
        Ok(offsets.start)
    }

    /// Appends records, all or none, and waits until they are as durable as requested.
    // Not inlined, to avoid a copy in each generic caller.
    #[inline(never)]
    pub(super) fn append_batch(
        self: &Arc<Self>,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>, BoxedError> {
        self.append_awaited();
        self.append_all(records, options)
    }

    // Inlined, so that the compiler can simplify the code for a single record.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn append_all(
        self: &Arc<Self>,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>, BoxedError> {
        if options.expected_next_offset.is_some()
            || records.iter().any(|record| record.producer.is_some())
        {
            return self.append_if_admitted(records, options);
        }
        let durability = options.durability.unwrap_or(self.options.durability);
        loop {
            let writer = self.writer()?;
            if let Some((writer, offsets, bytes)) = self.append_by(writer, records, durability)? {
                return self.wait_for_durability(writer, offsets, bytes, durability);
            }
        }
    }

    /// Appends records that have a producer or an expected offset.
    #[cold]
    #[inline(never)]
    fn append_if_admitted(
        self: &Arc<Self>,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>, BoxedError> {
        self.finish_append(self.append_unsynced(records, options)?)
    }

    /// Checks whether records may be appended, and appends them. Leaves their sync to [`Shared::finish_append`], so
    /// that one thread can have several appends share a sync.
    pub(super) fn append_unsynced(
        self: &Arc<Self>,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Unsynced<B>, BoxedError> {
        self.append_awaited();
        self.append_at_once(records, options, BATCHES_MAX)
    }

    /// Like [`Shared::append_unsynced`], but overtakes awaited appends. Remembers up to `batches_max` batches of the
    /// producer.
    pub(super) fn append_at_once(
        self: &Arc<Self>,
        records: &[NewRecord<'_>],
        options: AppendOptions,
        batches_max: usize,
    ) -> Result<Unsynced<B>, BoxedError> {
        let numbered = ProducerBatch::of(records.iter().map(|record| record.producer))?;
        let durability = options.durability.unwrap_or(self.options.durability);
        let (offsets, segment) = loop {
            let writer = match self.admit(numbered.as_ref(), options, durability)? {
                Admitted::Now(writer) => writer,
                Admitted::Before(offsets) => break (offsets, None),
            };
            let appended = self.append_by(writer, records, durability)?;
            if let Some((mut writer, offsets, bytes)) = appended {
                if let (Some(numbered), Some(producers)) = (&numbered, writer.producers()) {
                    producers.note_among(batches_max, numbered, offsets.start);
                }
                if durability != Durability::Synced {
                    break (
                        self.wait_for_durability(writer, offsets, bytes, durability)?,
                        None,
                    );
                }
                self.count_appended(&mut writer, offsets.end, bytes);
                break (offsets, Some(Arc::clone(writer.active.files())));
            }
        };
        Ok(Unsynced { offsets, segment })
    }

    /// Waits until the records are as durable as requested, and publishes them to readers.
    pub(super) fn finish_append(
        self: &Arc<Self>,
        Unsynced { offsets, segment }: Unsynced<B>,
    ) -> Result<Range<Offset>, BoxedError> {
        if let Some(segment) = segment {
            // Make no request for a sync that has happened, or the next leader would wait for as many requests.
            if self.durable() < offsets.end {
                self.commit(offsets.end)?;
            }
            self.publish(&segment, offsets.end);
        }
        Ok(offsets)
    }

    /// Appends records to the active segment. Returns `None` if the segment had no room: the caller then has to try
    /// again.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn append_by<'a>(
        self: &'a Arc<Self>,
        mut writer: MutexGuard<'a, Writer<B>>,
        records: &[NewRecord<'_>],
        durability: Durability,
    ) -> Result<Option<Appended<'a, B>>, BoxedError> {
        if writer.lacks_timestamp
            && records
                .iter()
                .any(|it| self.gets_timestamp(it.timestamp_ms))
        {
            self.require_timestamp(&mut writer)?;
        }
        let batch = writer.active.batch(records)?;
        if records.is_empty() {
            return Ok(Some((writer, batch.first..batch.first, 0)));
        }
        if !writer.active.has_room_for(batch.records(), batch.bytes_max)
            || !writer.has_space_for(batch.bytes_max)
        {
            let Some(with_room) = self.with_room(writer, batch.records(), batch.bytes())? else {
                return Ok(None);
            };
            writer = with_room;
        }
        let before = writer.active.store_bytes();
        let mapped = writer.maps();
        let appended = writer.active.append_frames(&batch, durability, mapped);
        let offsets = match appended {
            Ok(offsets) => offsets,
            Err(e) => return Err(self.poison_if_begun(e, writer, before)),
        };
        let bytes = writer.active.store_bytes() - before;
        Ok(Some((writer, offsets, bytes)))
    }

    /// See [`Log::append_verbatim`](super::Log::append_verbatim).
    pub(super) fn append_verbatim(
        self: &Arc<Self>,
        drafts: &[u8],
        options: AppendOptions,
    ) -> Result<Option<Range<Offset>>, BoxedError> {
        let durability = options.durability.unwrap_or(self.options.durability);
        let bytes = drafts.len() as u64;
        self.append_awaited();
        loop {
            let mut writer = self.writer()?;
            let next = writer.active.next_offset();
            let is_expected = options.expected_next_offset.is_none_or(|it| it == next);
            let Some(drafts) = writer.active.verbatim(drafts).filter(|_| is_expected) else {
                return Ok(None);
            };
            if writer.lacks_timestamp && drafts.latest_ms > 0 {
                self.require_timestamp(&mut writer)?;
                continue;
            }
            if let Some(mut writer) = self.with_room(writer, drafts.records, bytes)? {
                let before = writer.active.store_bytes();
                let appended = writer.active.append_verbatim(&drafts, durability);
                let offsets = match appended {
                    Ok(offsets) => offsets,
                    Err(e) => return Err(self.poison_if_begun(e, writer, before)),
                };
                return self
                    .wait_for_durability(writer, offsets, bytes, durability)
                    .map(Some);
            }
        }
    }

    /// Poisons the log after a failed append, unless the failure left the segment unchanged. In that case earlier
    /// buffered records stay in memory, and are written once the disk has space.
    #[cold]
    fn poison_if_begun(
        &self,
        e: BoxedError,
        mut writer: MutexGuard<'_, Writer<B>>,
        store_bytes_before: u64,
    ) -> BoxedError {
        let _wakes = Postponed::begin();
        if e.is_unchanged() && writer.active.is_unchanged_since(store_bytes_before) {
            writer.doubt_space();
        } else {
            self.poison_with(e.to_string());
        }
        drop(writer);
        e
    }

    /// Returns `writer` if the active segment is empty or has room for `records` records totalling `bytes` bytes.
    /// Otherwise begins the next segment (or, if too many are unsealed, seals one) and returns `None`: the caller must
    /// retry.
    #[cold]
    pub(super) fn with_room<'a>(
        self: &'a Arc<Self>,
        writer: MutexGuard<'a, Writer<B>>,
        records: u64,
        bytes: u64,
    ) -> Result<Option<MutexGuard<'a, Writer<B>>>, BoxedError> {
        let (_wakes, mut writer) = (Postponed::begin(), writer);
        self.check_fits_index(records)?;
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        match self.with_space(writer, records, bytes)? {
            Some(with_space) => writer = with_space,
            None => return Ok(None),
        }
        let active = &writer.active;
        if active.has_room_for(records, bytes) || active.next_offset() == active.base() {
            return Ok(Some(writer));
        }
        if self.commit.unsealed() < UNSEALED_MAX {
            self.begin_next(&mut writer)?;
            // Have the worker sync the directory. Without a worker, the next sync or the next new segment does it.
            self.wake_worker(|wanted| wanted.sync_new_files = true);
            drop(writer);
            self.seal_soon()?;
            self.retain_soon()?;
        } else {
            drop(writer);
            self.seal_to_fewer_than(UNSEALED_MAX)?;
        }
        Ok(None)
    }

    /// Waits until the records that were just appended are as durable as requested, and publishes them to readers.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(super) fn wait_for_durability(
        self: &Arc<Self>,
        mut writer: MutexGuard<'_, Writer<B>>,
        offsets: Range<Offset>,
        bytes: u64,
        durability: Durability,
    ) -> Result<Range<Offset>, BoxedError> {
        self.count_appended(&mut writer, offsets.end, bytes);
        let segment = writer.active.files();
        if durability == Durability::Synced {
            let segment = Arc::clone(segment);
            drop(writer);
            self.commit(offsets.end)?;
            self.publish(&segment, offsets.end);
            return Ok(offsets);
        }
        // An empty batch must not publish earlier records that are waiting for their sync.
        if bytes > 0 {
            segment.publish(offsets.end);
        }
        if let Some(interval) = self.options.sync_interval
            && self.sync_due(&mut writer, interval)
        {
            drop(writer);
            self.subscribers.wake();
            self.commit(offsets.end)?;
            return Ok(offsets);
        }
        // Unlock the writer before waking subscriptions, because other appends may be waiting for it.
        drop(writer);
        self.subscribers.wake();
        Ok(offsets)
    }

    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn count_appended(self: &Arc<Self>, writer: &mut Writer<B>, end: Offset, bytes: u64) {
        self.commit.appended(end);
        if let Some(unsynced) = &mut writer.unsynced_bytes {
            *unsynced += bytes;
        }
        if let Some((start, bytes)) = writer.active.take_map_request() {
            let segment = Arc::clone(writer.active.files());
            // Have the worker map the next part of the file. Without a worker, it is mapped when it is needed.
            self.wake_worker(|wanted| wanted.map = Some((segment, start, bytes)));
        }
    }

    /// Makes a segment's records below `next` visible to readers, and wakes the subscriptions that wait for them.
    #[inline]
    pub(super) fn publish(&self, segment: &SegmentFiles<B::File>, next: Offset) {
        if segment.publish(next) {
            self.subscribers.wake();
        } else {
            self.subscribers.wake_if_owed();
        }
    }

    /// Waits until the records below `end`, which were appended earlier, are as durable as requested. Then publishes
    /// them to readers. Fails if the log's files were replaced: the new files may not have these records.
    pub(super) fn keep_promise_of_before(
        self: &Arc<Self>,
        writer: MutexGuard<'_, Writer<B>>,
        end: Offset,
        durability: Durability,
    ) -> Result<(), BoxedError> {
        let (_wakes, mut writer) = (Postponed::begin(), writer);
        let segment = Arc::clone(writer.active.files());
        // Check under the lock. Afterwards the log itself may replace or remove the segment.
        self.poison_if_failed(segment.check_in_place())?;
        if durability == Durability::Written {
            self.poison_unless_unchanged(writer.active.flush_buffer())?;
        }
        drop(writer);
        // Unpublished records are waiting for their sync, and readers must not see them before it.
        if durability == Durability::Synced || segment.next_offset() < end {
            self.commit(end)?;
        }
        self.publish(&segment, end);
        Ok(())
    }

    fn check_fits_index(&self, records: u64) -> Result<(), BoxedError> {
        let entries = self.options.index_entries_max();
        if records <= entries {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "a batch of {records} records does not fit in an index of {entries} entries; \
             split the batch, or raise index_bytes_max"
        )))
    }

    /// Begins the next segment. A failure poisons the log, unless the next append can simply try again.
    pub(super) fn begin_next(&self, writer: &mut Writer<B>) -> Result<(), BoxedError> {
        match self.roll(writer) {
            Err(e) if e.is_unchanged() => {
                // Poison the log after all if its directory was moved or replaced, because a retry cannot succeed.
                self.poison_if_failed(writer.active.files().check_in_place())?;
                writer.doubt_space();
                Err(e)
            }
            rolled => self.poison_if_failed(rolled),
        }
    }

    /// Seals the full segments, for a removal. If `ends` accepts the offsets of the active segment, begins the next one
    /// and seals that segment too. Unsynced appends continue. Poisons the log like [`Shared::begin_next`].
    pub(super) fn seal_for_removal(
        &self,
        ends: &dyn Fn(Range<Offset>) -> bool,
    ) -> Result<(), BoxedError> {
        let leading = self.lead();
        drop(self.writer()?);
        // Seal first, which frees prepared space for the new files.
        leading.seal_all()?;
        let mut writer = self.writer()?;
        let offsets = writer.active.base()..writer.active.next_offset();
        // The successor of an empty segment would get the same base.
        if !offsets.is_empty() && ends(offsets) {
            self.write_out_for_removal(&mut writer)?;
            // Recovery looks for a limited number of unsealed segments.
            leading.seal_all_but(UNSEALED_MAX - 1)?;
            self.begin_next(&mut writer)?;
        }
        drop(writer);
        leading.seal_all()
    }

    /// Begins the next segment. The old one is sealed later.
    fn roll(&self, writer: &mut Writer<B>) -> Result<(), BoxedError> {
        self.roll_past(writer, None)
    }

    /// Begins the next segment like [`Shared::roll`]. If `gap` is given, the next segment begins after it. The caller
    /// has already created a segment that holds only this gap.
    pub(super) fn roll_past(
        &self,
        writer: &mut Writer<B>,
        gap: Option<Gap>,
    ) -> Result<(), BoxedError> {
        let base = gap.map_or(writer.active.next_offset(), |gap| gap.next());
        writer.active.flush_buffer()?;
        let mut next =
            self.make_new_files(|| Segment::create(&self.backend, base, &self.options))?;
        next.advance_timestamp(writer.active.timestamp_ms_min());
        let list = self.segments.load();
        let rolled = list.rolled(gap.map(|gap| gap.last), next.files())?;
        // Publish all records of the old segment first. Once a later segment is in the list, unpublished records before
        // it would look like missing ones.
        writer.active.files().publish(writer.active.next_offset());
        let old = writer.replace(next);
        // A late worker must not give the old segment the space that the next append finds free.
        old.files().stop_preallocation();
        // Replace the list before the old segment can be sealed. Sealing closes the segment's files in the current
        // list, which must never happen to the active segment.
        self.segments.store(Arc::new(rolled));
        self.subscribers.wake();
        self.commit.leave_unsealed(list.active(), &old);
        Ok(())
    }

    /// Returns whether the appender has to sync now, because records have been unsynced for `interval`. If the log has
    /// a worker, tells it when to sync and returns `false`.
    fn sync_due(self: &Arc<Self>, writer: &mut Writer<B>, interval: Duration) -> bool {
        let Some(now) = self.now() else { return false };
        match writer.unsynced_since {
            None => {
                writer.unsynced_since = Some(now);
                !self.wake_worker(|wanted| wanted.sync_at = now.checked_add(interval))
                    && interval.is_zero()
            }
            Some(since) => !self.worker.is_employed() && now.saturating_sub(since) >= interval,
        }
    }

    /// Returns the time since some fixed moment, or `None` if there is no clock. Native builds use a clock that never
    /// goes backwards.
    pub(super) fn now(&self) -> Option<Duration> {
        #[cfg(not(target_family = "wasm"))]
        {
            use std::sync::LazyLock;

            use crate::sync::{Instant, statics};
            statics! { static START: LazyLock<Instant> = LazyLock::new(Instant::now); }
            Some(START.elapsed())
        }
        // In a sandbox the only clock is the host's.
        #[cfg(target_family = "wasm")]
        self.options.clock.now_ms().map(Duration::from_millis)
    }

    /// Returns the log's next offset, as the target for a sync.
    pub(super) fn next_to_sync(&self) -> Result<Offset, BoxedError> {
        let mut writer = self.writer()?;
        // Reset the timer of the sync interval, even if all records turn out to be durable already.
        writer.unsynced_since = None;
        Ok(writer.active.next_offset())
    }

    /// Writes buffered records to the store. Returns the active segment and the next offset: syncing the segment makes
    /// all its records below that offset durable.
    pub(super) fn flush_for_sync(&self) -> Result<ActiveTo<B, Offset>, BoxedError> {
        let mut writer = self.writer()?;
        writer.active.flush_buffer()?;
        writer.unsynced_since = None;
        writer.unsynced_bytes = Some(0);
        let next = writer.active.next_offset();
        Ok((Arc::clone(writer.active.files()), next))
    }

    /// Frees the disk space that was prepared for future records. Returns whether there was any.
    pub(super) fn release_preallocated(&self) -> Result<bool, BoxedError> {
        self.writer()?.active.release_preallocated()
    }

    /// Locks the writer. Fails if the log is read-only, poisoned or closed.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(super) fn writer(&self) -> Result<MutexGuard<'_, Writer<B>>, BoxedError> {
        if self.read_only {
            return Err(Error::ReadOnly.into());
        }
        let writer = self.writer_anyway();
        self.check_poisoned()?;
        if self.closed.load(Acquire) {
            return Err(Error::Closed.into());
        }
        Ok(writer)
    }

    #[cold]
    fn after_panic<'a>(&'a self, writer: MutexGuard<'a, Writer<B>>) -> MutexGuard<'a, Writer<B>> {
        // Unlock while subscriptions are woken. Every other thread that gets the lock comes here too.
        drop(writer);
        self.appender_panicked();
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[cold]
    pub(super) fn appender_panicked(&self) {
        if !self.read_only && self.poison.get().is_none() {
            self.poison_with("a thread panicked while appending".to_owned());
        }
    }

    /// Locks the writer, even if the log is read-only, poisoned or closed. Poisons the log if a thread has panicked
    /// with this lock, because it may have left half a batch.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(super) fn writer_anyway(&self) -> MutexGuard<'_, Writer<B>> {
        (self.writer.lock()).unwrap_or_else(|poisoned| self.after_panic(poisoned.into_inner()))
    }

    /// Sets the offset below which all records are durable, after the log was truncated or reset, or offsets were
    /// skipped.
    pub(super) fn durable_is(&self, next: Offset) {
        self.durable.store(next.0, Release);
    }
}
