//! The background threads of a log, which do work that appends should not wait for. The worker prepares space, syncs
//! when the sync interval is over, and removes expired segments. The sealer seals full segments. It is a separate
//! thread because sealing would block the worker so long that appends would run out of mapped memory. Only logs in a
//! directory have these threads, and each starts when it has something to do.

use std::{
    fmt,
    sync::{
        Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{
            AtomicBool,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    thread::JoinHandle,
    time::Duration,
};

use super::{SegmentFiles, Shared};
use crate::Backend;
#[cfg(not(target_family = "wasm"))]
use {
    super::commit::UNSEALED_KEPT,
    crate::{FsBackend, Log, Offset},
    std::time::Instant,
};

/// The tasks of the worker.
pub(super) struct Wanted<B: Backend> {
    pub(super) sync_new_files: bool,
    /// Whether to remove expired segments.
    pub(super) retain: bool,
    /// The segment whose store to fill with zeros, and up to which position.
    pub(super) prepare: Option<(Arc<SegmentFiles<B::File>>, u64)>,
    /// The part of a store to map into memory.
    pub(super) map: Option<MapAhead<B>>,
    pub(super) sync_at: Option<Duration>,
    /// Whether to preallocate space once the log is idle.
    prepare_at_rest: bool,
    stop: bool,
}

impl<B: Backend> Default for Wanted<B> {
    fn default() -> Self {
        Self {
            sync_new_files: false,
            retain: false,
            prepare: None,
            map: None,
            sync_at: None,
            prepare_at_rest: false,
            stop: false,
        }
    }
}

/// A segment, the position in its store at which to start mapping, and the number of bytes to map.
type MapAhead<B> = (Arc<SegmentFiles<<B as Backend>::File>>, u64, usize);

/// Starts the thread of a log's worker.
type Start<B> = fn(Arc<Shared<B>>) -> std::io::Result<JoinHandle<()>>;

/// The worker of a log. It has no thread if the log cannot start one, or does not need one yet.
pub(super) struct Worker<B: Backend> {
    start: OnceLock<Start<B>>,
    /// Whether the thread is running.
    employed: AtomicBool,
    /// Whether the thread is waiting for a pause in the appends.
    watches: AtomicBool,
    thread: Mutex<Option<JoinHandle<()>>>,
    wanted: Mutex<Wanted<B>>,
    changed: Condvar,
}

impl<B: Backend> Default for Worker<B> {
    fn default() -> Self {
        Self {
            start: OnceLock::new(),
            employed: false.into(),
            watches: false.into(),
            thread: Mutex::default(),
            wanted: Mutex::default(),
            changed: Condvar::new(),
        }
    }
}

impl<B: Backend> fmt::Debug for Worker<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}

impl<B: Backend> Worker<B> {
    pub(super) fn is_employed(&self) -> bool {
        self.employed.load(Acquire)
    }

    /// Returns whether the log is allowed to start this thread.
    pub(super) fn can_be_employed(&self) -> bool {
        self.start.get().is_some()
    }

    /// Stops the thread, and waits until it has finished its current task.
    fn stop(&self) {
        self.wanted().stop = true;
        self.changed.notify_all();
        let thread = self
            .thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if let Some(thread) = thread {
            // Ignore errors: a thread that panicked has already poisoned the log.
            let _ = thread.join();
        }
        self.employed.store(false, Release);
    }

    fn wanted(&self) -> MutexGuard<'_, Wanted<B>> {
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<B: Backend> Shared<B> {
    /// Gives the worker a task, and starts its thread if necessary. Returns `false` if there is no thread: the caller
    /// then has to do the work.
    pub(super) fn wake_worker(self: &Arc<Self>, want: impl FnOnce(&mut Wanted<B>)) -> bool {
        self.wake(&self.worker, want)
    }

    /// Notifies the sealer of another full segment. Returns `false` if there is no such thread.
    pub(super) fn wake_sealer(self: &Arc<Self>) -> bool {
        self.wake(&self.sealer, |_| ())
    }

    /// Stops both threads, and waits until they have finished their current tasks.
    pub(super) fn stop_workers(&self) {
        self.worker.stop();
        self.sealer.stop();
    }

    fn wake(self: &Arc<Self>, worker: &Worker<B>, want: impl FnOnce(&mut Wanted<B>)) -> bool {
        if !worker.is_employed() && !self.start(worker) {
            return false;
        }
        let mut wanted = worker.wanted();
        if wanted.stop {
            return false;
        }
        want(&mut wanted);
        worker.changed.notify_all();
        true
    }

    fn start(self: &Arc<Self>, worker: &Worker<B>) -> bool {
        let Some(start) = worker.start.get() else {
            return false;
        };
        let mut thread = worker.thread.lock().unwrap_or_else(PoisonError::into_inner);
        if thread.is_none() && !worker.wanted().stop {
            // Ignore errors: without a thread, appends do the work.
            *thread = start(Arc::clone(self)).ok();
            worker.employed.store(thread.is_some(), Release);
        }
        thread.is_some()
    }

    /// Tells the worker to prepare space once no records have been appended for a while.
    pub(super) fn prepare_at_rest(self: &Arc<Self>) {
        if !self.worker.watches.load(Relaxed) {
            self.wake_worker(|wanted| wanted.prepare_at_rest = true);
        }
    }

    /// The worker thread's main loop: runs tasks until the worker is stopped.
    #[cfg(not(target_family = "wasm"))]
    fn work(self: &Arc<Self>) {
        let worker = &self.worker;
        let _ended = PoisonIfPanicking(self);
        // The end of the log when the thread last checked for a pause in the appends; `None` if it is not waiting for
        // one.
        let mut watched: Option<Offset> = None;
        // How often to search for expired segments, and the time of the next search.
        let look_every = self.options.retention.age_max.map(look_every);
        let mut look_at = Duration::ZERO;
        let mut wanted = worker.wanted();
        while !wanted.stop {
            let now = self.now().unwrap_or_default();
            let sync = wanted.sync_at.is_some_and(|at| at <= now);
            if sync {
                wanted.sync_at = None;
            }
            let new_files = std::mem::take(&mut wanted.sync_new_files);
            let looks = look_every.filter(|_| look_at <= now);
            look_at = looks.map_or(look_at, |every| now + every);
            let retain = std::mem::take(&mut wanted.retain) || looks.is_some();
            let (prepare, map) = (wanted.prepare.take(), wanted.map.take());
            if std::mem::take(&mut wanted.prepare_at_rest) || prepare.is_some() {
                worker.watches.store(true, Relaxed);
                watched.get_or_insert_with(|| self.appended());
            }
            if new_files || retain || sync || prepare.is_some() || map.is_some() {
                drop(wanted);
                // Ignore errors: a failure poisons the log, and the next append reports that.
                if new_files {
                    let _ = self.poison_if_failed(self.sync_new_files());
                }
                if let Some((segment, start, bytes)) = map {
                    segment.map_ahead(start, bytes);
                }
                if let Some((segment, to)) = prepare {
                    let _ = self.prepare(&segment, to, || true);
                }
                if sync {
                    let _ = self.sync();
                }
                if retain {
                    // Ignore errors: the next search for expired segments tries again.
                    let _ = self.enforce_retention();
                }
                wanted = worker.wanted();
                continue;
            }
            let due = [wanted.sync_at, look_every.map(|_| look_at)];
            let until_due = due.into_iter().flatten().map(|at| at.saturating_sub(now));
            let wait = until_due.chain(watched.map(|_| AT_REST)).min();
            let timed_out = match wait {
                Some(wait) => {
                    let waited = worker.changed.wait_timeout(wanted, wait);
                    let (woken, waited) = waited.unwrap_or_else(PoisonError::into_inner);
                    wanted = woken;
                    waited.timed_out()
                }
                None => {
                    let waited = worker.changed.wait(wanted);
                    wanted = waited.unwrap_or_else(PoisonError::into_inner);
                    false
                }
            };
            if timed_out && let Some(appended) = watched {
                drop(wanted);
                let now = self.appended();
                watched = (now != appended).then_some(now);
                if watched.is_none() {
                    worker.watches.store(false, Relaxed);
                    self.prepare_until_appended(appended);
                }
                wanted = worker.wanted();
            }
        }
    }

    /// The sealer thread's main loop.
    #[cfg(not(target_family = "wasm"))]
    fn seal_when_due(&self) {
        let _ended = PoisonIfPanicking(self);
        // A failure poisons the log, and the next append reports that.
        while self.wait_until_sealing_is_due() && self.lead().seal_all().is_ok() {}
    }

    /// Waits for a full segment, and then until appends pause, [`UNSEALED_KEPT`] segments have gathered, or
    /// [`UNSEALED_TIME_MAX`] is over. Sealing during a burst would slow the appends by a quarter. Returns `false` if
    /// the sealer was stopped.
    #[cfg(not(target_family = "wasm"))]
    fn wait_until_sealing_is_due(&self) -> bool {
        let changed = &self.sealer.changed;
        let has_fewer = |wanted: &Wanted<B>, full| !wanted.stop && self.commit.unsealed() < full;
        let woken = changed.wait_while(self.sealer.wanted(), |wanted| has_fewer(wanted, 1));
        let mut wanted = woken.unwrap_or_else(PoisonError::into_inner);
        let began = Instant::now();
        loop {
            let appended = self.appended();
            let may_wait = |wanted: &mut _| has_fewer(wanted, UNSEALED_KEPT);
            let woken = changed.wait_timeout_while(wanted, AT_REST, may_wait);
            let waited;
            (wanted, waited) = woken.unwrap_or_else(PoisonError::into_inner);
            let has_paused = self.appended() == appended;
            if !waited.timed_out() || has_paused || began.elapsed() >= UNSEALED_TIME_MAX {
                return !wanted.stop;
            }
        }
    }

    /// Preallocates as many bytes as the log has synced since it was opened. Stops as soon as a record is appended.
    #[cfg(not(target_family = "wasm"))]
    fn prepare_until_appended(&self, appended: Offset) {
        let ahead = self.commit.synced_bytes().min(self.backend.prepare_bytes());
        let (segment, end) = {
            let mut writer = self.writer_anyway();
            let active = writer.active();
            (Arc::clone(active.reader()), active.store_bytes())
        };
        let at_rest = || self.appended() == appended && !self.worker.wanted().stop;
        let _ = self.prepare(&segment, end.saturating_add(ahead), at_rest);
    }
}

/// Poisons the log if the worker's thread panics. Otherwise its tasks would silently remain undone.
#[cfg(not(target_family = "wasm"))]
struct PoisonIfPanicking<'a, B: Backend>(&'a Shared<B>);

#[cfg(not(target_family = "wasm"))]
impl<B: Backend> Drop for PoisonIfPanicking<'_, B> {
    fn drop(&mut self) {
        self.0.poison_if_panicking("doing background work");
    }
}

/// Returns how often to search for expired segments.
#[cfg(not(target_family = "wasm"))]
fn look_every(age_max: Duration) -> Duration {
    (age_max / 8).clamp(Duration::from_secs(1), Duration::from_secs(60))
}

/// A full segment is sealed after this time, even if appends never pause. Opening a log after a crash has to copy all
/// unsealed segments.
#[cfg(not(target_family = "wasm"))]
const UNSEALED_TIME_MAX: Duration = Duration::from_secs(1);

/// After this time without an append, the log counts as idle.
#[cfg(not(target_family = "wasm"))]
const AT_REST: Duration = Duration::from_millis(50);

#[cfg(not(target_family = "wasm"))]
impl Log<FsBackend> {
    /// Allows the log to start its background threads when there is something to do. Starts the worker at once if
    /// segments can expire by age.
    pub(super) fn employ_worker(&self) {
        fn thread() -> std::thread::Builder {
            std::thread::Builder::new().name("proglog".to_owned())
        }
        let Shared { worker, sealer, .. } = &*self.shared;
        let _ = worker
            .start
            .set(|shared| thread().spawn(move || shared.work()));
        let _ = sealer
            .start
            .set(|shared| thread().spawn(move || shared.seal_when_due()));
        if self.shared.options.retention.age_max.is_some() {
            self.shared.start(worker);
        }
    }
}

#[cfg(all(
    target_family = "wasm",
    not(all(target_arch = "wasm32", target_os = "unknown"))
))]
impl crate::Log<crate::FsBackend> {
    /// Does nothing: this target has no threads.
    pub(super) fn employ_worker(&self) {}
}
