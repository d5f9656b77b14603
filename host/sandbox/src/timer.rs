//! Implements [`Options::sync_interval`](proglog::Options::sync_interval) for a guest, which has no clock.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use proglog_engine::lock;

/// A timer that syncs the log once a fixed interval has passed since the timer was armed. Its thread starts on first
/// use. Dropping the timer waits for any sync in progress.
pub(super) struct SyncTimer {
    interval: Duration,
    sync: Arc<dyn Fn() + Send + Sync>,
    is_armed: Arc<AtomicBool>,
    /// The timer thread and its channel. Each message starts one interval. The thread exits when the sender is dropped.
    thread: Mutex<Option<(Sender<()>, JoinHandle<()>)>>,
}

impl SyncTimer {
    pub(super) fn new(interval: Duration, sync: impl Fn() + Send + Sync + 'static) -> Self {
        Self {
            interval,
            sync: Arc::new(sync),
            is_armed: Arc::default(),
            thread: Mutex::default(),
        }
    }

    /// Starts the interval, unless the timer is already armed. Syncs at once if no thread can be started.
    pub(super) fn arm(&self) {
        if self.is_armed.swap(true, SeqCst) {
            return;
        }
        let mut thread = lock(&self.thread);
        *thread = thread.take().or_else(|| self.spawn().ok());
        if thread.as_ref().is_none_or(|(arm, _)| arm.send(()).is_err()) {
            self.is_armed.store(false, SeqCst);
            (self.sync)();
        }
    }

    fn spawn(&self) -> io::Result<(Sender<()>, JoinHandle<()>)> {
        let (arm, armed) = mpsc::channel();
        let (interval, sync, is_armed) = (self.interval, self.sync.clone(), self.is_armed.clone());
        let run = move || {
            while armed.recv().is_ok()
                && armed.recv_timeout(interval) == Err(RecvTimeoutError::Timeout)
            {
                // Disarm first: records appended during the sync need another sync.
                is_armed.store(false, SeqCst);
                sync();
            }
        };
        let thread = thread::Builder::new().name("proglog-sync".to_owned());
        Ok((arm, thread.spawn(run)?))
    }
}

impl Drop for SyncTimer {
    fn drop(&mut self) {
        if let Some((arm, thread)) = lock(&self.thread).take() {
            drop(arm);
            // Ignore a panic in the thread: its only effect is that the guest was discarded.
            let _ = thread.join();
        }
    }
}
