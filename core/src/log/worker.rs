//! The background threads of a log, which do work that appends should not wait for. Only logs in a directory have them,
//! and each runs only while it has something to do.
//!
//! | thread | |
//! |---|---|
//! | worker | prepares and maps space, and syncs when the sync interval is over |
//! | sealer | seals full segments, and carries out awaited appends. Its syncs would make appends run out of mapped memory if the worker did them |
//! | remover | removes expired segments |

#[cfg(not(target_family = "wasm"))]
mod alarm;

use std::{
    fmt,
    sync::{Arc, PoisonError},
    time::Duration,
};

use super::{SegmentFiles, Shared};
use crate::{
    Backend,
    sync::{
        Condvar, Mutex, MutexGuard, OnceLock,
        atomic::{
            AtomicBool,
            Ordering::{Acquire, Relaxed, Release},
        },
        thread::{self, JoinHandle},
    },
};
#[cfg(not(target_family = "wasm"))]
use {
    super::{commit::UNSEALED_KEPT, subscribers::Postponed},
    crate::{FsBackend, Log, Offset, sync::Instant},
};

/// The tasks of one thread.
pub(super) struct Wanted<B: Backend> {
    pub(super) sync_new_files: bool,
    /// Whether to remove expired segments.
    pub(super) retain: bool,
    /// The segment whose store to fill with zeros, and up to which position.
    pub(super) prepare: Option<(Arc<SegmentFiles<B::File>>, u64)>,
    /// The part of a store to map into memory.
    pub(super) map: Option<MapAhead<B>>,
    pub(super) sync_at: Option<Duration>,
    /// Whether to preallocate space once the appends pause.
    prepare_at_rest: bool,
    /// Whether awaited appends were queued.
    #[cfg(not(target_family = "wasm"))]
    pub(super) append: bool,
    #[cfg(not(target_family = "wasm"))]
    times: Times,
    stop: bool,
    /// The thread that will do these tasks, if one is running.
    thread: Option<JoinHandle<()>>,
}

/// The worker's schedule, which outlasts its thread. The times are those of [`Shared::now`].
#[cfg(not(target_family = "wasm"))]
#[derive(Default)]
struct Times {
    /// The time of the next search for expired segments.
    look_at: Duration,
    /// The log is idle if it still ends at `appended` at the time `idle_at`.
    appended: u64,
    idle_at: Duration,
    /// Starts the thread again for its next timed task.
    alarm: Option<alarm::Alarm>,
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
            #[cfg(not(target_family = "wasm"))]
            append: false,
            #[cfg(not(target_family = "wasm"))]
            times: Times::default(),
            stop: false,
            thread: None,
        }
    }
}

/// A segment, the position in its store at which to start mapping, and the number of bytes to map.
type MapAhead<B> = (Arc<SegmentFiles<<B as Backend>::File>>, u64, usize);

/// Starts the thread of a log's worker.
type Start<B> = fn(Arc<Shared<B>>) -> std::io::Result<JoinHandle<()>>;

/// The worker of a log. It has no thread if the log cannot start one, or does not need one now.
pub(super) struct Worker<B: Backend> {
    start: OnceLock<Start<B>>,
    /// Whether the thread is running.
    employed: AtomicBool,
    /// Whether the thread is waiting for a pause in the appends.
    watches: AtomicBool,
    wanted: Mutex<Wanted<B>>,
    changed: Condvar,
}

impl<B: Backend> Default for Worker<B> {
    fn default() -> Self {
        Self {
            start: OnceLock::new(),
            employed: false.into(),
            watches: false.into(),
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

    #[cfg(not(target_family = "wasm"))]
    pub(super) fn is_stopped(&self) -> bool {
        self.wanted().stop
    }

    /// Stops the thread, and waits until it has finished its current task.
    fn stop(&self) {
        let mut wanted = self.wanted();
        wanted.stop = true;
        let thread = wanted.thread.take();
        drop(wanted);
        self.changed.notify_all();
        // Waking a task can drop the log's last handle on this very thread.
        if let Some(thread) = thread.filter(can_be_joined) {
            // Ignore errors: a thread that panicked has already poisoned the log.
            let _ = thread.join();
        }
        self.employed.store(false, Release);
    }

    /// Lets the calling thread go, which must then return. The next task starts another.
    #[cfg(not(target_family = "wasm"))]
    fn dismiss(&self, wanted: &mut Wanted<B>) {
        wanted.thread = None;
        self.employed.store(false, Release);
    }

    fn wanted(&self) -> MutexGuard<'_, Wanted<B>> {
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns `false` for the calling thread.
fn can_be_joined(thread: &JoinHandle<()>) -> bool {
    cfg!(target_family = "wasm") || thread.thread().id() != thread::current().id()
}

impl<B: Backend> Shared<B> {
    /// Gives the worker a task, and starts its thread if necessary. Returns `false` if there is no thread: the caller
    /// then has to do the work.
    pub(super) fn wake_worker(self: &Arc<Self>, want: impl FnOnce(&mut Wanted<B>)) -> bool {
        self.wake(&self.worker, want)
    }

    /// Like [`Shared::wake_worker`], for the sealer. It finds full segments by itself.
    pub(super) fn wake_sealer(self: &Arc<Self>, want: impl FnOnce(&mut Wanted<B>)) -> bool {
        self.wake(&self.sealer, want)
    }

    /// Stops the threads, and waits until they have finished their current tasks.
    pub(super) fn stop_workers(self: &Arc<Self>) {
        self.worker.stop();
        self.remover.stop();
        self.sealer.stop();
        // Appends are left if this is the sealer's own thread, or if another thread is stopping it.
        self.finish_awaited();
    }

    fn wake(self: &Arc<Self>, worker: &Worker<B>, want: impl FnOnce(&mut Wanted<B>)) -> bool {
        let Some(start) = worker.start.get() else {
            return false;
        };
        let mut wanted = worker.wanted();
        if wanted.stop {
            return false;
        }
        if wanted.thread.is_none() {
            let Ok(thread) = start(Arc::clone(self)) else {
                return false;
            };
            wanted.thread = Some(thread);
            worker.employed.store(true, Release);
        }
        want(&mut wanted);
        worker.changed.notify_all();
        true
    }

    /// Tells the worker to prepare space once no records have been appended for a while.
    pub(super) fn prepare_at_rest(self: &Arc<Self>) {
        if !self.worker.watches.load(Relaxed) {
            self.wake_worker(|wanted| wanted.prepare_at_rest = true);
        }
    }
}

#[cfg(not(target_family = "wasm"))]
impl Shared<FsBackend> {
    /// The worker thread's main loop: runs tasks until the worker is stopped, or the log is idle.
    fn work(self: &Arc<Self>) {
        let worker = &self.worker;
        let _ended = Ending(self, worker);
        // The end of the log when the thread last checked for a pause in the appends; `None` if it is not waiting for
        // one.
        let mut watched: Option<Offset> = None;
        let look_every = self.options.retention.age_max.map(look_every);
        let mut has_shrunk = false;
        let mut wanted = worker.wanted();
        while !wanted.stop {
            let now = self.now().unwrap_or_default();
            let sync = wanted.sync_at.is_some_and(|at| at <= now);
            if sync {
                wanted.sync_at = None;
            }
            let new_files = std::mem::take(&mut wanted.sync_new_files);
            let (times, appended) = (&mut wanted.times, self.appended().0);
            let looks = look_every.filter(|_| times.look_at <= now);
            times.look_at = looks.map_or(times.look_at, |every| now + every);
            if times.appended != appended {
                (times.appended, times.idle_at, has_shrunk) = (appended, now + IDLE, false);
            }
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
                    let _ = self.sync_new_files();
                }
                if let Some((segment, start, bytes @ 1..)) = map {
                    segment.map_ahead(start, bytes);
                }
                if let Some((segment, to)) = prepare {
                    let _ = self.prepare(&segment, to, || true);
                }
                if sync {
                    let _ = self.sync();
                }
                if retain && !self.wake(&self.remover, |wanted| wanted.retain = true) {
                    // Ignore errors: the next search for expired segments tries again.
                    let _ = self.enforce_retention();
                }
                wanted = worker.wanted();
                continue;
            }
            let due = [wanted.sync_at, look_every.map(|_| wanted.times.look_at)];
            let until_due = due
                .into_iter()
                .flatten()
                .min()
                .map(|at| at.saturating_sub(now));
            if watched.is_none() && wanted.times.idle_at <= now {
                if !std::mem::replace(&mut has_shrunk, true) {
                    drop(wanted);
                    self.shrink();
                    wanted = worker.wanted();
                    continue;
                }
                wanted.times.alarm = until_due.and_then(|wait| alarm::Alarm::set(self, wait));
                if until_due.is_none() || wanted.times.alarm.is_some() {
                    return worker.dismiss(&mut wanted);
                }
            }
            let wait = watched.map_or(IDLE_POLL, |_| AT_REST);
            let wait = until_due.map_or(wait, |due| due.min(wait));
            let (woken, waited) =
                (worker.changed.wait_timeout(wanted, wait)).unwrap_or_else(PoisonError::into_inner);
            wanted = woken;
            if waited.timed_out()
                && let Some(appended) = watched
            {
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

    /// The sealer thread's main loop. Once a segment is full, seals it when appends pause, [`UNSEALED_KEPT`] segments
    /// have gathered, or [`UNSEALED_TIME_MAX`] is over. Sealing during a burst would slow the appends by a quarter.
    fn seal_and_append(self: &Arc<Self>) {
        let sealer = &self.sealer;
        let _ended = Ending(self, sealer);
        let unsealed = || match self.poison.get() {
            None => self.commit.unsealed(),
            Some(_) => 0,
        };
        let may_wait =
            |wanted: &Wanted<FsBackend>, full| !wanted.stop && !wanted.append && unsealed() < full;
        let mut full_since: Option<Instant> = None;
        loop {
            let (appended, wanted) = (self.appended(), sealer.wanted());
            let mut wanted = if full_since.is_none() {
                let woken = sealer
                    .changed
                    .wait_timeout_while(wanted, IDLE, |it| may_wait(it, 1));
                let (mut wanted, waited) = woken.unwrap_or_else(PoisonError::into_inner);
                if waited.timed_out() {
                    return sealer.dismiss(&mut wanted);
                }
                wanted
            } else {
                let goes_on = |it: &mut _| may_wait(it, UNSEALED_KEPT);
                let woken = sealer.changed.wait_timeout_while(wanted, AT_REST, goes_on);
                woken.unwrap_or_else(PoisonError::into_inner).0
            };
            wanted.append = false;
            let stop = wanted.stop;
            drop(wanted);
            self.finish_awaited();
            if stop {
                return;
            }
            let is_due = full_since.is_some_and(|since| {
                self.appended() == appended || since.elapsed() >= UNSEALED_TIME_MAX
            });
            if is_due || unsealed() >= UNSEALED_KEPT {
                // A failure poisons the log, and the next append reports that.
                let _ = self.lead().seal_all();
                full_since = None;
            }
            full_since = (unsealed() > 0).then(|| full_since.unwrap_or_else(Instant::now));
        }
    }

    /// Frees the memory and the disk space that an idle log holds for its next appends.
    fn shrink(&self) {
        self.commit.forget_synced_bytes();
        let _wakes = Postponed::begin();
        if let Ok(mut writer) = self.writer() {
            let _ = self.poison_unless_unchanged(writer.active().shrink());
        }
    }

    /// Preallocates as many bytes as the log has synced since it was last idle. Stops as soon as a record is appended.
    fn prepare_until_appended(&self, appended: Offset) {
        let ahead = self.commit.synced_bytes().min(self.backend.prepare_bytes());
        let (segment, end) = {
            let mut writer = self.writer_anyway();
            let active = writer.active();
            (Arc::clone(active.files()), active.store_bytes())
        };
        let at_rest = || self.appended() == appended && !self.worker.wanted().stop;
        let _ = self.prepare(&segment, end.saturating_add(ahead), at_rest);
    }

    /// The remover thread's main loop. Retention can take minutes, for which the worker's syncs must not wait.
    fn retain(&self) {
        let remover = &self.remover;
        let _ended = Ending(self, remover);
        let mut wanted = remover.wanted();
        while std::mem::take(&mut wanted.retain) {
            drop(wanted);
            // Ignore errors: the next search for expired segments tries again.
            let _ = self.enforce_retention();
            wanted = remover.wanted();
        }
        remover.dismiss(&mut wanted);
    }
}

/// Poisons the log if a background thread panics, and fails the appends that wait for it. Otherwise its tasks would
/// silently remain undone.
#[cfg(not(target_family = "wasm"))]
struct Ending<'a, B: Backend>(&'a Shared<B>, &'a Worker<B>);

#[cfg(not(target_family = "wasm"))]
impl<B: Backend> Drop for Ending<'_, B> {
    fn drop(&mut self) {
        let Self(shared, worker) = self;
        if thread::panicking() {
            shared.poison_with("a thread panicked while doing background work".to_owned());
            worker.wanted().stop = true;
            shared.awaited.abandon();
        }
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

/// After this time without an append, the log is idle, and its threads end.
#[cfg(not(target_family = "wasm"))]
const IDLE: Duration = Duration::from_secs(5);
/// How often the worker checks for appends that have not woken it.
#[cfg(not(target_family = "wasm"))]
const IDLE_POLL: Duration = Duration::from_secs(1);

/// After this time without an append, the appends have paused.
#[cfg(not(target_family = "wasm"))]
const AT_REST: Duration = Duration::from_millis(50);

#[cfg(not(target_family = "wasm"))]
impl Log<FsBackend> {
    /// Allows the log to start its background threads when there is something to do. Starts the worker at once if
    /// segments can expire by age.
    pub(super) fn employ_worker(&self) {
        fn thread() -> thread::Builder {
            thread::Builder::new().name("proglog".to_owned())
        }
        let Shared { worker, sealer, .. } = &*self.shared;
        let _ = worker
            .start
            .set(|shared| thread().spawn(move || shared.work()));
        let _ = (self.shared.remover.start).set(|shared| thread().spawn(move || shared.retain()));
        let _ = sealer
            .start
            .set(|shared| thread().spawn(move || shared.seal_and_append()));
        if self.shared.options.retention.age_max.is_some() {
            self.shared.wake_worker(|_| ());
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
