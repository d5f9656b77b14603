//! Schedules the work that appends should not wait for. Only logs in a directory have background threads for it. In
//! other logs, the appending thread does the work or leaves it out.
//!
//! | thread | |
//! |---|---|
//! | worker | preallocates and maps space, and syncs when the sync interval is over |
//! | sealer | seals full segments, and carries out awaited appends. Its syncs would make appends run out of mapped memory if the worker did them |
//! | remover | removes expired segments |
//! | compressor | compresses sealed segments |

use std::{sync::Arc, time::Duration};

#[cfg(not(target_family = "wasm"))]
use super::worker::alarm::Alarm;
use super::{
    commit::{CompletedSync, GroupCommit},
    directory::Directory,
    retainer::Retainer,
    rewriter::Rewriter,
    segments::Segments,
    worker::Worker,
    writer::WriterState,
};
use crate::{
    Result,
    error::BoxedError,
    segment::SegmentFiles,
    storage::Backend,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// Full segments are sealed once this many have accumulated, even during continuous appends without a sync. Deferring
/// until then keeps the disk writes of sealing from slowing a short burst of appends.
pub(crate) const UNSEALED_KEPT: usize = 4;
/// Preallocation starts after this many syncs, because it pays off only for a log that syncs often.
const SYNCS_BEFORE_PREALLOCATION: u64 = 8;
/// The minimum number of bytes to preallocate after the last record while appends are running.
const PREALLOCATED_BYTES_MIN: u64 = 64 << 10;
/// Limits preallocation to this multiple of all synced bytes, so that a log with few records takes little space.
const PREALLOCATED_PER_SYNCED: u64 = 8;
/// Limits preallocation to this multiple of the bytes in the last sync. Writing the zeros delays syncs, so the limit
/// keeps that delay proportional to their size.
const SYNCS_PREALLOCATED: u64 = 2048;
/// After a sync of more than this many bytes, the worker preallocates only when appends pause. Writing zeros between
/// such large syncs would cost more time than it saves.
const SYNCED_BYTES_MAX: u64 = 128 << 10;
/// Without a worker, as in a browser, nothing is preallocated after a sync of more than this many bytes. Lower than
/// [`SYNCED_BYTES_MAX`] because the appending thread has to write the zeros itself.
const SYNCED_BYTES_MAX_ALONE: u64 = 32 << 10;

/// Decides when to seal, preallocate, sync and enforce retention, and passes that work to the log's threads.
pub(crate) struct Scheduler<B: Backend> {
    worker: Arc<Worker<Tasks<B>>>,
    /// Its task is set if awaited appends were queued. It finds full segments by itself.
    sealer: Worker<bool>,
    /// Its task is set if it should search for expired segments.
    remover: Worker<bool>,
    /// Compresses sealed segments. Its task is whether there may be new ones.
    compressor: Worker<bool>,
    /// Whether the worker is waiting for a pause in the appends.
    awaits_pause: AtomicBool,
    retainer: Arc<Retainer<B>>,
    rewriter: Arc<Rewriter<B>>,
    commit: Arc<GroupCommit<B>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
}

impl<B: Backend> Scheduler<B> {
    pub(crate) fn new(
        retainer: &Arc<Retainer<B>>,
        rewriter: &Arc<Rewriter<B>>,
        commit: &Arc<GroupCommit<B>>,
    ) -> Self {
        let writer = commit.writer();
        Self {
            worker: Arc::default(),
            sealer: Worker::default(),
            remover: Worker::default(),
            compressor: Worker::default(),
            awaits_pause: false.into(),
            retainer: Arc::clone(retainer),
            rewriter: Arc::clone(rewriter),
            commit: Arc::clone(commit),
            segments: Arc::clone(writer.segments()),
            directory: Arc::clone(writer.directory()),
        }
    }

    pub(crate) fn worker(&self) -> &Arc<Worker<Tasks<B>>> {
        &self.worker
    }

    pub(crate) fn compressor(&self) -> &Worker<bool> {
        &self.compressor
    }

    /// Schedules the work that follows the end of a segment. A log without threads does it on the calling thread, which
    /// may hold the rewriter's lock, but no other. If a caller fails before this, the next roll or the close catches up.
    pub(crate) fn after_roll(&self) -> Result<(), BoxedError> {
        if self.segments.unsealed().count() > 0 {
            // Without a worker, the next sync or the next roll syncs the new names.
            self.worker.submit(|tasks| tasks.sync_new_files = true);
            if !self.sealer.submit(|_| ()) && self.segments.unsealed().count() >= UNSEALED_KEPT {
                self.commit.seal_to_fewer_than(UNSEALED_KEPT)?;
            }
        }
        let options = self.directory.options();
        if options.compress
            && !self.compressor.submit(|is_due| *is_due = true)
            && !self.compressor.is_enabled()
            && !options.compresses_on_request
        {
            self.rewriter.compress_some();
            self.directory.status().check_poisoned()?;
        }
        if !self.retainer.is_due() || self.worker.submit(|tasks| tasks.retain = true) {
            return Ok(());
        }
        self.retainer.enforce_briefly(false).map(drop)
    }

    /// Like [`Scheduler::after_roll`], for a call whose own work has succeeded. Fails only if it poisons the log.
    pub(crate) fn catch_up(&self) -> Result<(), BoxedError> {
        match self.after_roll() {
            Err(e) if self.directory.status().is_poisoned() => Err(e),
            _ => Ok(()),
        }
    }

    /// Returns whether the appender has to sync now, because records have been unsynced for `interval`. If the log has
    /// a worker, tells it when to sync and returns `false`.
    pub(crate) fn is_sync_due(&self, writer: &mut WriterState<B>, interval: Duration) -> bool {
        let Some(now) = self.directory.now() else {
            return false;
        };
        let sync_later = |tasks: &mut Tasks<B>| tasks.sync_at = now.checked_add(interval);
        match writer.track_unsynced_time(now) {
            None => !self.worker.submit(sync_later) && interval.is_zero(),
            Some(waited) => !self.worker.is_running() && waited >= interval,
        }
    }

    /// Preallocates store space after a sync, if that will speed up the next ones. Delegates to the worker, if any.
    pub(crate) fn preallocate_after(&self, sync: &CompletedSync<B>) -> Result<(), BoxedError> {
        let (files, end, synced) = (&sync.segment, sync.store_end, sync.counts);
        let bytes_max = self.directory.backend().prepare_bytes();
        let has_worker = self.worker.is_enabled();
        // In a file system, prepare space only after several syncs, because many logs are opened for a single append.
        let waits = has_worker || cfg!(target_os = "wasi");
        if bytes_max == 0 || waits && synced.syncs < SYNCS_BEFORE_PREALLOCATION {
            return Ok(());
        }
        if has_worker && synced.bytes > SYNCED_BYTES_MAX {
            if !self.awaits_pause.load(Relaxed) {
                self.worker
                    .submit(|tasks| tasks.preallocate_in_pause = true);
            }
            return Ok(());
        }
        if !has_worker && synced.bytes > SYNCED_BYTES_MAX_ALONE {
            return Ok(());
        }
        let ahead = (PREALLOCATED_PER_SYNCED * synced.bytes_total)
            .min(SYNCS_PREALLOCATED * synced.bytes)
            .max(PREALLOCATED_BYTES_MIN)
            .min(self.directory.prepare_bytes_max())
            .min(bytes_max);
        let segment_end = self.directory.options().segment_bytes_max;
        // Each preparation stalls a sync, so wait until the space is nearly used up.
        let left_min = (ahead / 8).max(2 * synced.bytes).min(ahead / 2);
        if files.prepared_to() >= (end + left_min).min(segment_end) {
            return Ok(());
        }
        let to = end + ahead;
        let task = Some((Arc::clone(files), to));
        if self.worker.submit(|tasks| tasks.preallocate = task) {
            return Ok(());
        }
        self.directory.preallocate(files, to, || true)
    }

    /// Stops the threads, and waits until they have finished their current tasks.
    pub(crate) fn stop(&self) {
        self.worker.stop();
        // An alarm may keep the worker for a moment, and its tasks must not keep files open.
        self.worker.lock().tasks = Tasks::default();
        self.remover.stop();
        self.compressor.stop();
        self.sealer.stop();
    }
}

#[cfg(not(target_family = "wasm"))]
impl<B: Backend> Scheduler<B> {
    pub(crate) fn sealer(&self) -> &Worker<bool> {
        &self.sealer
    }

    pub(crate) fn remover(&self) -> &Worker<bool> {
        &self.remover
    }

    pub(crate) fn set_awaits_pause(&self, awaits: bool) {
        self.awaits_pause.store(awaits, Relaxed);
    }
}

/// The pending tasks of the worker thread.
pub(crate) struct Tasks<B: Backend> {
    pub(crate) sync_new_files: bool,
    /// Whether to have the remover search for expired segments.
    pub(crate) retain: bool,
    /// The segment whose store to fill with zeros, and up to which position.
    pub(crate) preallocate: Option<(Arc<SegmentFiles<B::File>>, u64)>,
    /// Whether to preallocate space once the appends pause.
    pub(crate) preallocate_in_pause: bool,
    /// The part of a store to map into memory.
    pub(crate) map: Option<MapAhead<B>>,
    pub(crate) sync_at: Option<Duration>,
    #[cfg(not(target_family = "wasm"))]
    pub(crate) times: Times,
}

impl<B: Backend> Default for Tasks<B> {
    fn default() -> Self {
        Self {
            sync_new_files: false,
            retain: false,
            preallocate: None,
            preallocate_in_pause: false,
            map: None,
            sync_at: None,
            #[cfg(not(target_family = "wasm"))]
            times: Times::default(),
        }
    }
}

/// A segment, the position in its store at which to start mapping, and the number of bytes to map.
type MapAhead<B> = (Arc<SegmentFiles<<B as Backend>::File>>, u64, usize);

/// The worker's schedule, which outlasts its thread. The times are those of [`Directory::now`].
#[cfg(not(target_family = "wasm"))]
#[derive(Default)]
pub(crate) struct Times {
    /// The time of the next search for expired segments.
    pub(crate) retain_at: Duration,
    /// The log is idle if it still ends at `appended` at the time `idle_at`.
    pub(crate) appended: u64,
    pub(crate) idle_at: Duration,
    /// Starts the thread again for its next timed task.
    pub(crate) alarm: Option<Alarm>,
}
