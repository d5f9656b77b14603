//! Group commit: one thread, the leader, syncs the records of all threads that wait.
//!
//! Databases have used group commit for a long time (DeWitt et al., "Implementation techniques for main memory database
//! systems", 1984). Here no timer delays the syncs: records that are appended while one sync runs wait for the next.
//! The leader waits a moment only if it expects more sync requests: see `commit/batching.rs`.

#[cfg_attr(target_family = "wasm", path = "commit/single_threaded.rs")]
mod batching;
mod external;

use std::{
    ops::Range,
    sync::{Arc, PoisonError},
};

pub use self::{batching::CommitBatching, external::ExternalSync};
use super::{
    directory::Directory,
    segments::Segments,
    status::Status,
    subscribers::Postponed,
    writer::{SegmentAndEnd, Writer, WriterState},
};
use crate::{
    Offset, Result,
    error::BoxedError,
    segment::SegmentFiles,
    storage::Backend,
    sync::{
        Condvar, Mutex, MutexGuard,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{AcqRel, Acquire, Relaxed, Release},
        },
        lock,
    },
};

/// The number of syncs during which a waiting thread spins before it sleeps: the sync in progress when it arrives, and
/// the next one, which covers its records.
const SPINS_MAX: u32 = 2;

/// Makes appended records durable, and seals full segments. Only one thread at a time does either: the [`Leader`].
pub(crate) struct GroupCommit<B: Backend> {
    /// All records below this offset are on stable storage.
    durable: AtomicU64,
    /// Locked only briefly, and never during a sync.
    state: Mutex<State>,
    /// Whether a thread is the leader. Changed only while `state` is locked.
    has_leader: AtomicBool,
    changed: Condvar,
    /// The number of sync requests so far.
    arrived: AtomicU64,
    writer: Arc<Writer<B>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
    status: Arc<Status>,
}

/// The active segment, and the offset and the position at which its written records end.
type PreparedSync<B> = (Arc<SegmentFiles<<B as Backend>::File>>, Offset, u64);

/// A sync that the calling thread has made. Its caller may want to preallocate space after it.
pub(crate) struct CompletedSync<B: Backend> {
    pub(crate) segment: Arc<SegmentFiles<B::File>>,
    /// The position in the segment's store where the synced records end.
    pub(crate) store_end: u64,
    pub(crate) counts: SyncCounts,
}

impl<B: Backend> GroupCommit<B> {
    pub(crate) fn new(durable: Offset, writer: &Arc<Writer<B>>) -> Self {
        Self {
            durable: durable.0.into(),
            state: Mutex::default(),
            has_leader: false.into(),
            changed: Condvar::new(),
            arrived: 0.into(),
            writer: Arc::clone(writer),
            segments: Arc::clone(writer.segments()),
            directory: Arc::clone(writer.directory()),
            status: Arc::clone(writer.directory().status()),
        }
    }

    pub(crate) fn writer(&self) -> &Arc<Writer<B>> {
        &self.writer
    }

    /// Waits until all records below `end` are on stable storage. If no other thread is syncing, the calling thread
    /// becomes the leader, syncs, and returns `Some`. The caller must not hold the writer's lock.
    ///
    /// A failed sync is never repeated, because the operating system may have dropped the unwritten bytes. It poisons
    /// the log: the leader returns the I/O error, and the threads that waited for it return `Error::Poisoned`.
    pub(crate) fn sync_to(&self, end: Offset) -> Result<Option<CompletedSync<B>>, BoxedError> {
        self.arrived.fetch_add(1, Relaxed);
        let mut state = lock(&self.state);
        let mut spins = 0;
        loop {
            if self.durable() >= end {
                return Ok(None);
            }
            self.status.check_poisoned()?;
            if !self.has_leader() && state.priority_waiters == 0 {
                break;
            }
            if spins < SPINS_MAX {
                spins += 1;
                let batching = state.batching;
                drop(state);
                if batching.spin(|| self.durable() >= end, || self.has_leader()) {
                    return Ok(None);
                }
                state = lock(&self.state);
            } else {
                state = self.sleep(state);
            }
        }
        let batching = state.batching;
        let leader = Leader::new(self, state);
        let batching = batching.wait_for_more(&self.arrived);
        let (segment, store_end) = self.directory.write(|_| leader.sync())?;
        let counts = leader.end(|state| {
            state.batching = batching.synced(&self.arrived);
            state.count_sync(segment.base(), store_end)
        });
        Ok(Some(CompletedSync {
            segment,
            store_end,
            counts,
        }))
    }

    /// Blocks until the calling thread becomes the leader.
    pub(crate) fn lead(&self) -> Leader<'_, B> {
        Leader::new(self, self.wait_until_leaderless(&|| true))
    }

    /// Waits until fewer than `count` full segments are unsealed, and no longer. Seals them unless the leader does.
    pub(crate) fn seal_to_fewer_than(&self, count: usize) -> Result<(), BoxedError> {
        let state = self.wait_until_leaderless(&|| self.segments.unsealed().count() >= count);
        if self.has_leader() {
            return Ok(());
        }
        Leader::new(self, state).seal_all_but(count - 1)
    }

    /// Seals the segment that holds `offset`. If it is the active segment, begins a new one first.
    pub(crate) fn seal_segment_of(&self, offset: Offset) -> Result<(), BoxedError> {
        self.seal_for_removal(&|active| active.contains(&offset))
    }

    /// Seals the full segments, for a removal. If `ends` accepts the offsets of the active segment, begins the next one
    /// and seals that segment too. Unsynced appends continue. Poisons the log like [`Writer::roll`].
    pub(crate) fn seal_for_removal(
        &self,
        ends: &dyn Fn(Range<Offset>) -> bool,
    ) -> Result<(), BoxedError> {
        let leader = self.lead();
        drop(self.writer.lock()?);
        // Seal first, which frees prepared space for the new files.
        leader.seal_all()?;
        let mut writer = self.writer.lock()?;
        let offsets = writer.active().base()..writer.active().next_offset();
        // The successor of an empty segment would get the same base.
        if !offsets.is_empty() && ends(offsets) {
            self.writer.flush_for_removal(&mut writer)?;
            while !self.writer.roll(&mut writer, None)? {
                leader.seal_all()?;
            }
        }
        drop(writer);
        leader.seal_all()
    }

    /// Returns the offset below which all records are on stable storage.
    pub(crate) fn durable(&self) -> Offset {
        Offset(self.durable.load(Acquire))
    }

    /// Raises the durable offset to at least `next`.
    pub(crate) fn advance_durable(&self, next: Offset) {
        self.durable.fetch_max(next.0, AcqRel);
    }

    /// Sets the durable offset, which may lower it, as after a truncation.
    pub(crate) fn set_durable(&self, next: Offset) {
        self.durable.store(next.0, Release);
    }

    /// Returns how many bytes were synced since the log was opened, or was last idle.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn synced_bytes(&self) -> u64 {
        lock(&self.state).synced.bytes_total
    }

    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn forget_synced_bytes(&self) {
        lock(&self.state).synced.bytes_total = 0;
    }

    fn has_leader(&self) -> bool {
        self.has_leader.load(Acquire)
    }

    /// Waits while another thread leads and `is_needed` returns `true`. No new sync begins meanwhile.
    fn wait_until_leaderless(&self, is_needed: &dyn Fn() -> bool) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        state.priority_waiters += 1;
        while self.has_leader() && is_needed() {
            state = self.sleep(state);
        }
        state.priority_waiters -= 1;
        state
    }

    /// Sleeps until the leader has resigned or has sealed a segment.
    fn sleep<'a>(&self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        state.waiting += 1;
        let woken = self.changed.wait(state);
        state = woken.unwrap_or_else(PoisonError::into_inner);
        state.waiting -= 1;
        state
    }

    /// Runs `leave` on the state, releases leadership, and wakes the waiting threads.
    fn resign<T>(&self, leave: impl FnOnce(&mut State) -> T) -> T {
        let mut state = lock(&self.state);
        let left = leave(&mut state);
        self.has_leader.store(false, Release);
        let waiting = state.waiting;
        drop(state);
        if waiting > 0 {
            self.changed.notify_all();
        }
        left
    }
}

/// A guard that grants the exclusive right to sync, seal and truncate. The thread that holds it is the leader.
/// Preallocation syncs its zeros without this guard, but never advances the durable offset.
pub(crate) struct Leader<'a, B: Backend> {
    commit: &'a GroupCommit<B>,
    /// Whether the lead was taken by a destructor during a panic. That panic interrupts none of the leader's work.
    was_panicking: bool,
    wakes: Option<Postponed>,
}

impl<'a, B: Backend> Leader<'a, B> {
    /// Takes the lead. The caller has found no leader since it locked `state`.
    fn new(commit: &'a GroupCommit<B>, state: MutexGuard<'_, State>) -> Self {
        commit.has_leader.store(true, Release);
        drop(state);
        Self {
            commit,
            was_panicking: is_panicking(),
            wakes: Some(Postponed::begin()),
        }
    }

    /// Syncs all appended records, in order. Returns the active segment and the position where its records end.
    fn sync(&self) -> Result<SegmentAndEnd<B, u64>, BoxedError> {
        loop {
            match self.sync_in_order(false) {
                // The disk is full. Free the preallocated space, so that records and index entries can use it, and
                // retry. Only a failed write may be retried, never a failed sync.
                Err(e) if e.needs_space() => match self.release_preallocated() {
                    Ok(true) => {}
                    Err(e) if !e.needs_space() => return Err(e),
                    _ => {
                        // Full segments keep their preallocated space until they are sealed.
                        self.seal_unsealed(0, false)?;
                        return self.sync_in_order(true);
                    }
                },
                synced => return synced,
            }
        }
    }

    /// Frees the disk space that was preallocated for future records. Returns whether there was any.
    fn release_preallocated(&self) -> Result<bool, BoxedError> {
        self.commit.writer.lock()?.active().release_preallocated()
    }

    /// Syncs all appended records, in order. If `entries_may_wait` is set and the disk is full, keeps index entries in
    /// memory instead of failing.
    fn sync_in_order(&self, entries_may_wait: bool) -> Result<SegmentAndEnd<B, u64>, BoxedError> {
        let (files, next, store_end) = self.prepare_sync()?;
        files.sync_store()?;
        self.confirm_sync(&files, next, entries_may_wait)?;
        Ok((files, store_end))
    }

    /// Writes the buffered records to the active store, and makes all earlier segments and all file names durable.
    fn prepare_sync(&self) -> Result<PreparedSync<B>, BoxedError> {
        let writer = &self.commit.writer;
        let (files, next) = writer.flush_for_sync()?;
        let store_end = files.store_bytes();
        self.seal_unsealed(0, false)?;
        self.commit.directory.sync_new_files()?;
        Ok((files, next, store_end))
    }

    /// Indexes and publishes the records below `next`, after their store was synced.
    fn confirm_sync(
        &self,
        files: &SegmentFiles<B::File>,
        next: Offset,
        entries_may_wait: bool,
    ) -> Result<(), BoxedError> {
        files.index_synced(next, entries_may_wait)?;
        self.commit.advance_durable(next);
        // Publish the records of all waiting threads at once, so that subscriptions are woken only once.
        self.commit.segments.publish(files, next);
        Ok(())
    }

    /// Seals all segments before the active one. Leaves an index incomplete if the disk is full, so that records can be
    /// removed then too.
    pub(crate) fn seal_all(&self) -> Result<(), BoxedError> {
        self.seal_all_but(0)
    }

    fn seal_all_but(&self, kept: usize) -> Result<(), BoxedError> {
        (self.commit.directory).write(|_| self.seal_unsealed(kept, true))
    }

    /// Seals the full segments except the last `kept`. Leaves those that fill up meanwhile, or steady appends could
    /// keep the leader here for ever.
    fn seal_unsealed(&self, kept: usize, entries_may_wait: bool) -> Result<(), BoxedError> {
        let (commit, segments) = (self.commit, &self.commit.segments);
        for _ in kept..segments.unsealed().count() {
            let Some((files, next)) = segments.unsealed().oldest() else {
                return Ok(());
            };
            commit.directory.sync_new_files()?;
            files.seal(entries_may_wait)?;
            commit.advance_durable(next);
            segments.mark_sealed(files.base());
            // Wake the appends that wait for only this segment.
            if lock(&commit.state).waiting > 0 {
                commit.changed.notify_all();
            }
        }
        Ok(())
    }

    /// Seals all segments, including the active one, and publishes their records.
    pub(crate) fn seal_with_active(&self, writer: &mut WriterState<B>) -> Result<(), BoxedError> {
        self.commit.directory.write(|_| {
            writer.active().flush_buffer()?;
            self.seal_unsealed(0, true)?;
            writer.active().seal(false)
        })?;
        // Appends through other clones may be waiting for this sync.
        let next = writer.active().next_offset();
        self.commit.set_durable(next);
        self.commit.segments.publish(writer.active().files(), next);
        Ok(())
    }

    /// Runs `leave` on the state and releases leadership, both under one lock.
    fn end<T>(mut self, leave: impl FnOnce(&mut State) -> T) -> T {
        let commit = self.commit;
        let _wakes = self.wakes.take();
        std::mem::forget(self);
        commit.resign(leave)
    }
}

impl<B: Backend> Drop for Leader<'_, B> {
    fn drop(&mut self) {
        if is_panicking() && !self.was_panicking {
            let cause = "a thread panicked while syncing".to_owned();
            self.commit.status.poison_with(cause);
        }
        self.commit.resign(|_| ());
    }
}

/// In wasm a panic aborts, so no destructor runs during one.
fn is_panicking() -> bool {
    cfg!(not(target_family = "wasm")) && std::thread::panicking()
}

#[derive(Debug, Default)]
struct State {
    /// The number of threads that sleep until `changed` is notified.
    waiting: usize,
    /// The number of threads that want to lead for a reason other than a sync, such as sealing or truncating. They go
    /// before threads that want to sync.
    priority_waiters: usize,
    batching: CommitBatching,
    /// The base offset of the segment that was synced last, and the end of its store at that time.
    synced_to: (Offset, u64),
    synced: SyncCounts,
}

impl State {
    fn count_sync(&mut self, segment: Offset, end: u64) -> SyncCounts {
        let (segment_before, end_before) = self.synced_to;
        let bytes = if segment == segment_before {
            end.saturating_sub(end_before)
        } else {
            end
        };
        self.synced_to = (segment, end);
        self.synced = SyncCounts {
            syncs: self.synced.syncs + 1,
            bytes,
            bytes_total: self.synced.bytes_total + bytes,
        };
        self.synced
    }
}

/// Counts the syncs and the bytes that they covered.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SyncCounts {
    pub(crate) syncs: u64,
    /// The number of bytes that the last sync covered.
    pub(crate) bytes: u64,
    pub(crate) bytes_total: u64,
}
