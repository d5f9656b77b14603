//! Group commit: one thread, the leader, syncs the records of all threads that wait.
//!
//! Databases have used group commit for a long time (DeWitt et al., "Implementation techniques for main memory database
//! systems", 1984). Here no timer delays the syncs: records that are appended while one sync runs wait for the next.
//! The leader waits a moment only if it expects more sync requests: see `commit_batching.rs`.

use std::{
    collections::VecDeque,
    sync::{Arc, PoisonError},
};

use super::{
    Segment, SegmentFiles, Shared, append::ActiveTo, commit_batching::CommitBatching,
    segment_list::SegmentEntry, subscribers::Postponed,
};
use crate::{
    Backend, Error, Offset,
    error::BoxedError,
    segment::sync_directory,
    sync::{
        Condvar, Mutex, MutexGuard,
        atomic::{
            AtomicBool, AtomicU64, AtomicUsize,
            Ordering::{AcqRel, Acquire, Relaxed, Release},
        },
    },
};

/// Full segments are sealed once this many have accumulated, even during continuous appends without a sync. Deferring
/// until then keeps the disk writes of sealing from slowing a short burst of appends.
pub(super) const UNSEALED_KEPT: usize = 4;
/// The number of syncs during which a waiting thread spins before it sleeps: the sync in progress when it arrives, and
/// the next one, which covers its records.
const SYNCS_AWAKE: u32 = 2;
/// Preallocation starts after this many syncs, because it pays off only for a log that syncs often.
const SYNCS_BEFORE_PREPARING: u64 = 8;
/// The minimum number of bytes to preallocate after the last record while appends are running.
const PREPARE_BYTES_MIN: u64 = 64 << 10;
/// Limits preallocation to this multiple of all synced bytes, so that a log with few records takes little space.
const PREPARED_PER_SYNCED: u64 = 8;
/// Limits preallocation to this multiple of the bytes in the last sync. Writing the zeros delays syncs, so the limit
/// keeps that delay proportional to their size.
const SYNCS_PREPARED: u64 = 2048;
/// After a sync of more than this many bytes, the worker preallocates only when appends pause. Writing zeros between
/// such large syncs would cost more time than it saves.
const SYNCED_BYTES_MAX: u64 = 128 << 10;
/// Without a worker, as in a browser, nothing is preallocated after a sync of more than this many bytes. Lower than
/// [`SYNCED_BYTES_MAX`] because the appending thread has to write the zeros itself.
const SYNCED_BYTES_MAX_ALONE: u64 = 32 << 10;

/// The state of group commit, including the full segments and directory entries that still need a sync.
#[derive(Debug)]
pub(super) struct Commit<B: Backend> {
    state: Mutex<State>,
    /// Whether a thread is the leader. Changed only while `state` is locked.
    led: AtomicBool,
    changed: Condvar,
    /// The offset after the last appended record.
    appended: AtomicU64,
    /// The number of sync requests so far.
    arrived: AtomicU64,
    /// The segments before the active one that are not sealed yet, lowest first.
    unsealed: Mutex<VecDeque<Unsealed<B>>>,
    unsealed_count: AtomicUsize,
    /// Whether files were created since the directory was last synced.
    directory_unsynced: Mutex<bool>,
}

#[derive(Debug, Default)]
struct State {
    /// The number of threads that sleep until `changed` is notified.
    waiting: usize,
    /// The number of threads that want to lead for a reason other than a sync, such as sealing or truncating. They go
    /// before threads that want to sync.
    claims: usize,
    gathering: CommitBatching,
    /// The base offset of the segment that was synced last, and the end of its store at that time.
    synced_to: (Offset, u64),
    synced: Synced,
}

/// Counts the syncs and the bytes that they covered.
#[derive(Clone, Copy, Debug, Default)]
struct Synced {
    syncs: u64,
    /// The number of bytes that the last sync covered.
    bytes: u64,
    bytes_in_all: u64,
}

impl State {
    fn synced_to(&mut self, segment: Offset, end: u64) -> Synced {
        let (segment_before, end_before) = self.synced_to;
        let bytes = if segment == segment_before {
            end.saturating_sub(end_before)
        } else {
            end
        };
        self.synced_to = (segment, end);
        self.synced = Synced {
            syncs: self.synced.syncs + 1,
            bytes,
            bytes_in_all: self.synced.bytes_in_all + bytes,
        };
        self.synced
    }
}

#[derive(Debug)]
struct Unsealed<B: Backend> {
    entry: Arc<SegmentEntry<B>>,
    reader: Arc<SegmentFiles<B::File>>,
    next: Offset,
}

impl<B: Backend> Default for Commit<B> {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            led: false.into(),
            changed: Condvar::new(),
            appended: AtomicU64::new(0),
            arrived: AtomicU64::new(0),
            unsealed: Mutex::default(),
            unsealed_count: AtomicUsize::new(0),
            directory_unsynced: Mutex::default(),
        }
    }
}

impl<B: Backend> Commit<B> {
    #[inline]
    pub(super) fn appended(&self, next: Offset) {
        self.appended.store(next.0, Relaxed);
    }

    /// Queues a segment for sealing. It must take no more appends.
    pub(super) fn leave_unsealed(&self, entry: &Arc<SegmentEntry<B>>, segment: &Segment<B>) {
        let mut unsealed = self.lock_unsealed();
        unsealed.push_back(Unsealed {
            entry: Arc::clone(entry),
            reader: Arc::clone(segment.files()),
            next: segment.next_offset(),
        });
        self.unsealed_count.store(unsealed.len(), Release);
    }

    pub(super) fn is_unsealed(&self, base: Offset) -> bool {
        self.lock_unsealed()
            .iter()
            .any(|waiting| waiting.entry.base == base)
    }

    pub(super) fn unsealed(&self) -> usize {
        self.unsealed_count.load(Acquire)
    }

    /// Returns how many bytes were synced since the log was opened, or was last idle.
    #[cfg(not(target_family = "wasm"))]
    pub(super) fn synced_bytes(&self) -> u64 {
        self.lock().synced.bytes_in_all
    }

    #[cfg(not(target_family = "wasm"))]
    pub(super) fn forget_synced_bytes(&self) {
        self.lock().synced.bytes_in_all = 0;
    }

    fn lock_unsealed(&self) -> MutexGuard<'_, VecDeque<Unsealed<B>>> {
        self.unsealed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A guard that grants the exclusive right to sync, seal and truncate. The thread that holds it is the leader.
pub(super) struct Leading<'a, B: Backend> {
    shared: &'a Shared<B>,
    /// Whether the lead was taken by a destructor during a panic. That panic interrupts none of the leader's work.
    was_panicking: bool,
    wakes: Option<Postponed>,
}

impl<B: Backend> Drop for Leading<'_, B> {
    fn drop(&mut self) {
        if !self.was_panicking {
            self.shared.poison_if_panicking("syncing");
        }
        self.shared.commit.lead_no_more(|_| ());
    }
}

impl<'a, B: Backend> Leading<'a, B> {
    fn new(shared: &'a Shared<B>) -> Self {
        Self {
            shared,
            was_panicking: cfg!(not(target_family = "wasm")) && std::thread::panicking(),
            wakes: Some(Postponed::begin()),
        }
    }

    /// Runs `leave` on the state and releases leadership, both under one lock.
    fn end<T>(mut self, leave: impl FnOnce(&mut State) -> T) -> T {
        let commit = &self.shared.commit;
        let _wakes = self.wakes.take();
        std::mem::forget(self);
        commit.lead_no_more(leave)
    }
}

impl<B: Backend> Commit<B> {
    fn is_led(&self) -> bool {
        self.led.load(Acquire)
    }

    fn lead(&self, _state: &mut State) {
        self.led.store(true, Release);
    }

    /// Runs `leave` on the state, releases leadership, and wakes the waiting threads.
    fn lead_no_more<T>(&self, leave: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let left = leave(&mut state);
        self.led.store(false, Release);
        let waiting = state.waiting;
        drop(state);
        if waiting > 0 {
            self.changed.notify_all();
        }
        left
    }
}

impl<B: Backend> Shared<B> {
    /// Waits until all records below `end` are on stable storage. If no other thread is syncing, the calling thread
    /// becomes the leader and syncs.
    pub(super) fn commit(self: &Arc<Self>, end: Offset) -> Result<(), BoxedError> {
        self.commit.arrived.fetch_add(1, Relaxed);
        let mut state = self.commit.lock();
        let mut stayed_awake = 0;
        loop {
            if self.durable() >= end {
                return Ok(());
            }
            self.check_poisoned()?;
            if !self.commit.is_led() && state.claims == 0 {
                break;
            }
            if stayed_awake < SYNCS_AWAKE {
                stayed_awake += 1;
                let gathering = state.gathering;
                drop(state);
                if gathering.stay_awake(|| self.durable() >= end, || self.commit.is_led()) {
                    return Ok(());
                }
                state = self.commit.lock();
                continue;
            }
            state.waiting += 1;
            let woken = self.commit.changed.wait(state);
            state = woken.unwrap_or_else(PoisonError::into_inner);
            state.waiting -= 1;
        }
        self.commit.lead(&mut state);
        let gathering = state.gathering;
        drop(state);
        let leading = Leading::new(self);
        let gathering = gathering.wait_for_more(&self.commit.arrived);
        let (reader, end) = leading.sync().map_err(|e| match *e {
            // A cut has removed the records, so the close has not made `end` durable. Nothing has failed.
            Error::Closed => e,
            _ => self.poisoned_by(e),
        })?;
        let synced = leading.end(|state| {
            state.gathering = gathering.synced(&self.commit.arrived);
            state.synced_to(reader.base(), end)
        });
        self.prepare_ahead(&reader, end, synced)
    }

    /// Returns the offset after the last appended record.
    #[cfg(not(target_family = "wasm"))]
    pub(super) fn appended(&self) -> Offset {
        Offset(self.commit.appended.load(Relaxed))
    }

    /// Blocks until the calling thread becomes the leader.
    pub(super) fn lead(&self) -> Leading<'_, B> {
        self.commit.lead(&mut self.wait_for_leader(&|| true));
        Leading::new(self)
    }

    /// Waits while another thread leads and `is_needed` returns `true`. No new sync begins meanwhile.
    fn wait_for_leader(&self, is_needed: &dyn Fn() -> bool) -> MutexGuard<'_, State> {
        let mut state = self.commit.lock();
        state.claims += 1;
        while self.commit.is_led() && is_needed() {
            state.waiting += 1;
            let woken = self.commit.changed.wait(state);
            state = woken.unwrap_or_else(PoisonError::into_inner);
            state.waiting -= 1;
        }
        state.claims -= 1;
        state
    }

    /// Waits until fewer than `count` full segments are unsealed, and no longer. Seals them unless the leader does.
    pub(super) fn seal_to_fewer_than(&self, count: usize) -> Result<(), BoxedError> {
        let mut state = self.wait_for_leader(&|| self.commit.unsealed() >= count);
        if self.commit.is_led() {
            return Ok(());
        }
        self.commit.lead(&mut state);
        drop(state);
        Leading::new(self).seal_all_but(count - 1)
    }

    /// Waits until every record is on stable storage.
    pub(super) fn sync(self: &Arc<Self>) -> Result<(), BoxedError> {
        let next = self.next_to_sync()?;
        self.commit(next)
    }

    /// Wakes the sealer thread or, if there is none, seals one full segment once [`UNSEALED_KEPT`] have accumulated.
    pub(super) fn seal_soon(self: &Arc<Self>) -> Result<(), BoxedError> {
        if self.wake_sealer(|_| ()) || self.commit.unsealed() < UNSEALED_KEPT {
            return Ok(());
        }
        self.seal_to_fewer_than(UNSEALED_KEPT)
    }

    /// Preallocates store space after position `end` if that will speed up syncs. Delegates to the worker, if any.
    fn prepare_ahead(
        self: &Arc<Self>,
        reader: &Arc<SegmentFiles<B::File>>,
        end: u64,
        synced: Synced,
    ) -> Result<(), BoxedError> {
        let bytes_max = self.backend.prepare_bytes();
        let has_worker = self.worker.can_be_employed();
        // In a file system, prepare space only after several syncs, because many logs are opened for a single append.
        let waits = has_worker || cfg!(target_os = "wasi");
        if bytes_max == 0 || waits && synced.syncs < SYNCS_BEFORE_PREPARING {
            return Ok(());
        }
        if has_worker && synced.bytes > SYNCED_BYTES_MAX {
            self.prepare_at_rest();
            return Ok(());
        }
        if !has_worker && synced.bytes > SYNCED_BYTES_MAX_ALONE {
            return Ok(());
        }
        let ahead = (PREPARED_PER_SYNCED * synced.bytes_in_all)
            .min(SYNCS_PREPARED * synced.bytes)
            .max(PREPARE_BYTES_MIN)
            .min(self.options.prepare_bytes_max)
            .min(bytes_max);
        let segment_end = self.options.segment_bytes_max;
        // Each preparation stalls a sync, so wait until the space is nearly used up.
        let left_min = (ahead / 8).max(2 * synced.bytes).min(ahead / 2);
        if reader.prepared_to() >= (end + left_min).min(segment_end) {
            return Ok(());
        }
        let to = end + ahead;
        let for_worker = Arc::clone(reader);
        if self.wake_worker(|wanted| wanted.prepare = Some((for_worker, to))) {
            return Ok(());
        }
        self.prepare(reader, to, || true)
    }
}

impl<B: Backend> Leading<'_, B> {
    /// Syncs all appended records, in order. Returns the active segment and the position where its records end.
    pub(super) fn sync(&self) -> Result<ActiveTo<B, u64>, BoxedError> {
        loop {
            match self.sync_in_order(false) {
                // The disk is full. Free the preallocated space, so that records and index entries can use it, and
                // retry. Only a failed write may be retried, never a failed sync.
                Err(e) if e.needs_space() => match self.shared.release_preallocated() {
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

    /// Syncs all appended records, in order. If `entries_may_wait` is set and the disk is full, keeps index entries in
    /// memory instead of failing.
    fn sync_in_order(&self, entries_may_wait: bool) -> Result<ActiveTo<B, u64>, BoxedError> {
        let shared = self.shared;
        let (reader, next) = shared.flush_for_sync()?;
        let end = reader.store_bytes();
        self.seal_unsealed(0, false)?;
        shared.sync_new_files()?;
        reader.sync(next, entries_may_wait)?;
        shared.durable.fetch_max(next.0, AcqRel);
        // Publish the records of all waiting threads at once, so that subscriptions are woken only once.
        shared.publish(&reader, next);
        Ok((reader, end))
    }

    /// Seals all segments before the active one. Leaves an index incomplete if the disk is full, so that records can be
    /// removed then too.
    pub(super) fn seal_all(&self) -> Result<(), BoxedError> {
        self.seal_all_but(0)
    }

    pub(super) fn seal_all_but(&self, kept: usize) -> Result<(), BoxedError> {
        self.shared.check_poisoned()?;
        let sealed = self.seal_unsealed(kept, true);
        self.shared.poison_if_failed(sealed)
    }

    /// Seals the full segments except the last `kept`. Leaves those that fill up meanwhile, or steady appends could
    /// keep the leader here for ever.
    fn seal_unsealed(&self, kept: usize, entries_may_wait: bool) -> Result<(), BoxedError> {
        let shared = self.shared;
        for _ in kept..shared.commit.unsealed() {
            let Some((entry, reader, next)) = shared.commit.lock_unsealed().front().map(|first| {
                (
                    Arc::clone(&first.entry),
                    Arc::clone(&first.reader),
                    first.next,
                )
            }) else {
                return Ok(());
            };
            shared.sync_new_files()?;
            match entries_may_wait {
                true => reader.seal_best_effort_checked()?,
                false => reader.seal()?,
            }
            shared.durable.fetch_max(next.0, AcqRel);
            // Close the segment's files in the segment list. The next read opens them as a sealed segment, and the
            // memory used for appends is freed.
            shared.forget_unsealed(&entry);
            let mut unsealed = shared.commit.lock_unsealed();
            unsealed.pop_front();
            shared.commit.unsealed_count.store(unsealed.len(), Release);
            drop(unsealed);
            // Wake the appends that wait for only this segment.
            if shared.commit.lock().waiting > 0 {
                shared.commit.changed.notify_all();
            }
        }
        Ok(())
    }
}

impl<B: Backend> Shared<B> {
    /// Closes the files of a segment that was active until recently. The next read opens them again.
    fn forget_unsealed(&self, was_active: &Arc<SegmentEntry<B>>) {
        let list = self.segments.load();
        if let Some(entry) = list
            .entries()
            .iter()
            .rev()
            .find(|entry| entry.base == was_active.base)
        {
            entry.forget();
        }
    }

    /// Syncs the directory if files were created since it was last synced.
    pub(super) fn sync_new_files(&self) -> Result<(), BoxedError> {
        self.make_files(|| Ok(()), false)
    }

    /// Syncs the directory entries of earlier files, and then creates new files with `make`. So a power cut can lose
    /// only the newest segment's files, never those of an earlier segment.
    pub(super) fn make_new_files<T>(
        &self,
        make: impl FnOnce() -> Result<T, BoxedError>,
    ) -> Result<T, BoxedError> {
        self.make_files(make, true)
    }

    fn make_files<T>(
        &self,
        make: impl FnOnce() -> Result<T, BoxedError>,
        unsynced_after: bool,
    ) -> Result<T, BoxedError> {
        let _wakes = Postponed::begin();
        // Hold the lock during the sync: another thread that reads `false` relies on the directory being synced.
        let mut unsynced = self
            .commit
            .directory_unsynced
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if *unsynced {
            // Poison the log before unlocking, so that no other thread repeats a failed sync.
            self.check_poisoned()?;
            self.poison_if_failed(sync_directory(&self.backend))?;
            *unsynced = false;
        }
        // Set the flag before calling `make`, which may create some files and then fail.
        *unsynced = unsynced_after;
        make()
    }

    /// Returns an error if the log was opened read-only.
    pub(super) fn check_writable(&self) -> Result<(), BoxedError> {
        if self.read_only {
            return Err(Error::ReadOnly.into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::{Durability, Error, Log, MemoryBackend, Options};

    #[test]
    fn an_append_that_a_cut_and_a_close_overtake_does_not_poison_the_log() {
        let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
        let unsynced = log
            .shared
            .append_unsynced(&["cut".into()], Durability::Synced.into());
        log.reset().unwrap();
        log.clone().close().unwrap();
        log.shared.finish_append(unsynced.unwrap()).unwrap_err();
        assert!(matches!(log.append("late"), Err(Error::Closed)));
    }
}
