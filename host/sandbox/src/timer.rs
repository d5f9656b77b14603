//! Syncs a log some time after an append, as [`Options::sync_interval`](proglog::Options::sync_interval) asks. The
//! sandbox itself has no clock.

use std::{
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

/// Calls a function a fixed time after an append. Its thread starts when it is first needed, and ends when the timer is
/// dropped.
pub(super) struct SyncTimer {
    interval: Duration,
    sync: Call,
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

type Call = Arc<dyn Fn() + Send + Sync>;

#[derive(Default)]
struct Shared {
    wanted: Mutex<Wanted>,
    changed: Condvar,
}

#[derive(Default)]
struct Wanted {
    sync_at: Option<Instant>,
    stop: bool,
}

impl SyncTimer {
    pub(super) fn new(interval: Duration, sync: Call) -> Self {
        Self {
            interval,
            sync,
            shared: Arc::default(),
            thread: Mutex::default(),
        }
    }

    /// Notes that records were appended which need a sync. If an interval is running already, it is not extended.
    pub(super) fn appended(&self) {
        let mut wanted = self.shared.wanted();
        if wanted.sync_at.is_some() {
            return;
        }
        // An interval that is too long for the clock never ends.
        let Some(sync_at) = Instant::now().checked_add(self.interval) else {
            return;
        };
        wanted.sync_at = Some(sync_at);
        drop(wanted);
        if self.is_running() {
            self.shared.changed.notify_one();
        } else {
            // No thread could be started, so sync immediately.
            self.shared.wanted().sync_at = None;
            (self.sync)();
        }
    }

    /// Starts the thread if it is not running. Returns whether it is running now.
    fn is_running(&self) -> bool {
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        if thread.is_none() {
            let (shared, sync) = (Arc::clone(&self.shared), Arc::clone(&self.sync));
            let started = thread::Builder::new()
                .name("proglog-sync".to_owned())
                .spawn(move || shared.run(&*sync));
            *thread = started.ok();
        }
        thread.is_some()
    }

    /// Stops the thread, and waits until it has finished its current sync.
    pub(super) fn stop(&self) {
        self.shared.wanted().stop = true;
        self.shared.changed.notify_one();
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(thread) = thread.take() {
            // A panic in that thread leaves a broken guest, which later calls can handle.
            let _ = thread.join();
        }
    }
}

impl Drop for SyncTimer {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn run(&self, sync: &dyn Fn()) {
        let mut wanted = self.wanted();
        while !wanted.stop {
            let wait = match wanted.sync_at {
                Some(at) => at.saturating_duration_since(Instant::now()),
                None => Duration::MAX,
            };
            if wait.is_zero() {
                // Clear the time before the sync, because records appended during it need another one.
                wanted.sync_at = None;
                drop(wanted);
                sync();
                wanted = self.wanted();
                continue;
            }
            let waited = self.changed.wait_timeout(wanted, wait);
            wanted = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn wanted(&self) -> MutexGuard<'_, Wanted> {
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
