//! The steps of an append:
//!
//! 1. Lock the [`Writer`]. If the active segment is full, roll to a new one and start again.
//! 2. Have the segment encode the records into the store's buffer or mapped file. Their index entries stay in memory.
//! 3. A buffered append publishes the records, so that readers and subscriptions see them, and unlocks the writer. A
//!    written append first writes the buffer to the file.
//! 4. A synced append instead unlocks the writer, and waits until the leader of the [`GroupCommit`] has written, synced
//!    and published the records.

mod conditional;
mod encoded;

use std::{ops::Range, slice, sync::Arc};

#[cfg(not(target_family = "wasm"))]
pub(crate) use self::conditional::PendingAppend;
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
use super::space::DiskSpace;
use super::{
    commit::GroupCommit,
    directory::Directory,
    producers::Producers,
    retainer::Retainer,
    scheduler::Scheduler,
    segments::{Segments, UNSEALED_MAX},
    status::Status,
    subscribers::Postponed,
    writer::{Writer, WriterGuard, WriterState},
};
use crate::{
    AppendOptions, Durability, Error, NewRecord, Offset, Result, error::BoxedError,
    format::ENTRY_BYTES, storage::Backend,
};

const RESERVE: &str = "reserve space in";

/// The locked writer after an append, the offsets of the appended records, and the size of their frames in bytes.
type Appended<'a, B> = (WriterGuard<'a, B>, Range<Offset>, u64);

/// Carries out appends. It has no state or lock of its own.
pub(crate) struct Appender<B: Backend> {
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    space: Arc<DiskSpace<B>>,
    scheduler: Arc<Scheduler<B>>,
    retainer: Arc<Retainer<B>>,
    producers: Arc<Producers<B>>,
    commit: Arc<GroupCommit<B>>,
    writer: Arc<Writer<B>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
    status: Arc<Status>,
}

impl<B: Backend> Appender<B> {
    pub(crate) fn new(
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))] space: &Arc<DiskSpace<B>>,
        scheduler: &Arc<Scheduler<B>>,
        retainer: &Arc<Retainer<B>>,
        producers: &Arc<Producers<B>>,
        commit: &Arc<GroupCommit<B>>,
    ) -> Self {
        let writer = commit.writer();
        Self {
            #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
            space: Arc::clone(space),
            scheduler: Arc::clone(scheduler),
            retainer: Arc::clone(retainer),
            producers: Arc::clone(producers),
            commit: Arc::clone(commit),
            writer: Arc::clone(writer),
            segments: Arc::clone(writer.segments()),
            directory: Arc::clone(writer.directory()),
            status: Arc::clone(writer.directory().status()),
        }
    }

    /// Appends a record and waits until it is as durable as requested.
    pub(crate) fn append(
        &self,
        record: &NewRecord<'_>,
        options: AppendOptions,
    ) -> Result<Offset, BoxedError> {
        let offsets = self.append_all(slice::from_ref(record), options)?;
        Ok(offsets.start)
    }

    /// Appends records, all or none, and waits until they are as durable as requested.
    // Not inlined, to avoid a copy in each generic caller.
    #[inline(never)]
    pub(crate) fn append_batch(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>, BoxedError> {
        self.append_all(records, options)
    }

    // Inlined, so that the compiler can simplify the code for a single record.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn append_all(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>, BoxedError> {
        if options.expected_next_offset.is_some()
            || records.iter().any(|record| record.producer.is_some())
        {
            return self.append_conditional(records, options);
        }
        let durability = self.durability(options);
        loop {
            let writer = self.writer.lock()?;
            if let Some((writer, offsets, bytes)) = self.try_append(writer, records, durability)? {
                return self.wait_for_durability(writer, offsets, bytes, durability);
            }
        }
    }

    /// Appends records to the active segment. Returns `None` if the segment had no room: the caller then has to try
    /// again.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn try_append<'a>(
        &'a self,
        mut writer: WriterGuard<'a, B>,
        records: &[NewRecord<'_>],
        durability: Durability,
    ) -> Result<Option<Appended<'a, B>>, BoxedError> {
        let has_times = || (records.iter()).any(|it| self.writer.gets_timestamp(it.timestamp_ms));
        if writer.lacks_timestamp() && has_times() {
            self.writer.require_timestamp(&mut writer)?;
        }
        let batch = writer.active().batch(records)?;
        if records.is_empty() {
            return Ok(Some((writer, batch.first..batch.first, 0)));
        }
        if !writer.may_skip_age_check(batch.now_ms) {
            self.writer.check_age(&mut writer, has_times());
        }
        if !writer
            .active()
            .has_room_for(batch.records(), batch.bytes_max)
            || !writer.may_skip_space_check(batch.bytes_max)
            || self.directory.is_snapshot()
        {
            let Some(with_room) = self.with_room(writer, batch.records(), batch.bytes())? else {
                return Ok(None);
            };
            writer = with_room;
        }
        let before = writer.active().store_bytes();
        let mapped = writer.may_map();
        let appended = writer.active().append_frames(&batch, durability, mapped);
        let offsets = match appended {
            Ok(offsets) => offsets,
            Err(e) => return Err(self.writer.fail_append(e, writer, before)),
        };
        let bytes = writer.active().store_bytes() - before;
        Ok(Some((writer, offsets, bytes)))
    }

    /// Returns `writer` if the active segment is empty, or is not old and has room for `records` records totalling
    /// `bytes` bytes. Otherwise begins the next segment (or first seals or removes earlier ones) and returns `None`:
    /// the caller must retry.
    #[cold]
    fn with_room<'a>(
        &'a self,
        writer: WriterGuard<'a, B>,
        records: u64,
        bytes: u64,
    ) -> Result<Option<WriterGuard<'a, B>>, BoxedError> {
        let (_wakes, mut writer) = (Postponed::begin(), writer);
        self.check_fits_index(records)?;
        self.directory.end_snapshot()?;
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        match self.space.with_space(writer, records, bytes) {
            Ok(Some(with_space)) => writer = with_space,
            Ok(None) => return Ok(None),
            Err(e) if e.is_disk_full() && self.retainer.free_space() => return Ok(None),
            Err(e) => return Err(e),
        }
        let active = writer.active();
        let (has_room, is_empty) = (
            active.has_room_for(records, bytes),
            active.next_offset() == active.base(),
        );
        if is_empty || has_room && !writer.is_old {
            return Ok(Some(writer));
        }
        // Bring the retry here again, even if only its age ends the segment.
        writer.recheck_space();
        if cfg!(target_os = "wasi")
            && let Some(next) = writer.unpublished_to()
        {
            // A roll publishes all records. The module's deferred appends must not become visible before their sync.
            drop(writer);
            self.sync_to(next)?;
            self.segments
                .publish(self.writer.lock()?.active().files(), next);
            return Ok(None);
        }
        let base = writer.active().base();
        if self.retainer.must_make_room_after(base) {
            drop(writer);
            let incoming_bytes = bytes.saturating_add(records * ENTRY_BYTES);
            self.retainer.make_room_after(base, incoming_bytes)?;
            return Ok(None);
        }
        let has_rolled = match self.writer.roll(&mut writer, None) {
            // Age alone is no reason to refuse an append.
            Err(e) if has_room && e.is_unchanged() => {
                writer.is_old = false;
                return Ok(Some(writer));
            }
            rolled => rolled?,
        };
        drop(writer);
        match has_rolled {
            true => self.scheduler.after_roll()?,
            false => self.commit.seal_to_fewer_than(UNSEALED_MAX)?,
        }
        // In a log with threads, the sealer does this.
        if !self.scheduler.worker().is_enabled() {
            self.producers.store_if_behind()?;
        }
        Ok(None)
    }

    fn check_fits_index(&self, records: u64) -> Result<(), BoxedError> {
        let entries = self.directory.options().index_entries_max();
        if records <= entries {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "a batch of {records} records does not fit in an index of {entries} entries; \
             split the batch, or raise index_bytes_max"
        )))
    }

    /// Waits until the records that were just appended are as durable as requested, and publishes them to readers.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn wait_for_durability(
        &self,
        mut writer: WriterGuard<'_, B>,
        offsets: Range<Offset>,
        bytes: u64,
        durability: Durability,
    ) -> Result<Range<Offset>, BoxedError> {
        self.after_append(&mut writer, offsets.end, bytes);
        let segment = writer.active().files();
        if durability == Durability::Synced {
            let segment = Arc::clone(segment);
            drop(writer);
            self.sync_to(offsets.end)?;
            // The leader may not have published the records yet, and the caller must be able to read them.
            self.segments.publish(&segment, offsets.end);
            return Ok(offsets);
        }
        // An empty batch must not publish earlier records that are waiting for their sync.
        if bytes > 0 {
            segment.publish(offsets.end);
        }
        if let Some(interval) = self.directory.options().sync_interval
            && self.scheduler.is_sync_due(&mut writer, interval)
        {
            drop(writer);
            self.status.subscribers().wake();
            self.sync_to(offsets.end)?;
            return Ok(offsets);
        }
        // Unlock the writer before waking subscriptions, because other appends may be waiting for it.
        drop(writer);
        self.status.subscribers().wake();
        Ok(offsets)
    }

    /// Counts the appended bytes, and passes on the store's request for more mapped memory.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn after_append(&self, writer: &mut WriterState<B>, end: Offset, bytes: u64) {
        self.writer.count_append(writer, end, bytes);
        if let Some((start, bytes)) = writer.active().take_map_request() {
            let segment = Arc::clone(writer.active().files());
            // Have the worker map the next part of the file. Without a worker, it is mapped when it is needed.
            let task = Some((segment, start, bytes));
            self.scheduler.worker().submit(|tasks| tasks.map = task);
        }
    }

    /// Waits until all records below `end` are on stable storage. If this thread made the sync, preallocates space for
    /// the next ones.
    fn sync_to(&self, end: Offset) -> Result<(), BoxedError> {
        match self.commit.sync_to(end)? {
            Some(sync) => self.scheduler.preallocate_after(&sync),
            None => Ok(()),
        }
    }

    /// Waits until every record is on stable storage.
    pub(crate) fn sync(&self) -> Result<(), BoxedError> {
        let next = self.writer.next_to_sync()?;
        self.sync_to(next)
    }

    /// Prepares space for `bytes` more bytes of frames, and waits until that is done.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<(), BoxedError> {
        let (segment, end) = {
            let mut writer = self.writer.lock()?;
            if self.directory.backend().prepare_bytes() == 0 || !writer.active().has_room_for(0, 0)
            {
                return Ok(());
            }
            let active = writer.active();
            active.resume_preallocation(bytes)?;
            (active.files().clone(), active.store_bytes())
        };
        let to = end
            .saturating_add(bytes)
            .min(self.directory.preallocation_limit(&segment));
        let wanted = to.saturating_sub(segment.prepared_to().max(end));
        // Fail early instead of filling the disk.
        self.directory.require_space(RESERVE, with_index(wanted))?;
        let should_continue = || self.status.check_open().is_ok();
        let short = (self.directory).write(|_| segment.prepare(to, should_continue))?;
        short.map_or(Ok(()), |e| {
            Err(Error::io(RESERVE, self.directory.backend().name(), e))
        })
    }

    fn durability(&self, options: AppendOptions) -> Durability {
        let default = || self.directory.options().durability;
        options.durability.unwrap_or_else(default)
    }
}

/// Adds an estimate of the space that the index needs for `bytes` bytes of frames.
fn with_index(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 8)
}
