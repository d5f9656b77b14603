//! Runs background work for a guest, which has neither a clock nor threads.

use std::{
    io, mem,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use proglog::embed::{Postponed, system::OwningProcess};
use proglog_engine::lock;

/// Runs a task once a fixed interval has passed since the timer was armed. Its thread starts on first use. Dropping the
/// timer waits for a running task. In a forked child, the timer does nothing.
pub(super) struct Timer {
    name: &'static str,
    interval: Duration,
    repeats: bool,
    task: Arc<dyn Fn() + Send + Sync>,
    is_armed: Arc<AtomicBool>,
    /// The timer thread and its channel. Each message starts one interval. The thread exits when the sender is dropped.
    thread: Mutex<Option<(Sender<()>, JoinHandle<()>)>>,
    /// The process in which the thread runs.
    process: OwningProcess,
}

impl Timer {
    pub(super) fn new(
        name: &'static str,
        interval: Duration,
        task: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        Self {
            name,
            interval,
            repeats: false,
            task: Arc::new(task),
            is_armed: Arc::default(),
            thread: Mutex::default(),
            process: OwningProcess::default(),
        }
    }

    /// Makes the timer stay armed, so that it runs its task after each interval.
    pub(super) fn repeating(mut self) -> Self {
        self.repeats = true;
        self
    }

    /// Starts the interval, unless the timer is already armed. Runs the task at once if no thread can be started.
    #[inline]
    pub(super) fn arm(&self) {
        if !self.is_armed.swap(true, SeqCst) && self.process.is_current() {
            self.start();
        }
    }

    fn start(&self) {
        let mut thread = lock(&self.thread);
        *thread = thread.take().or_else(|| self.spawn().ok());
        if thread.as_ref().is_none_or(|(arm, _)| arm.send(()).is_err()) {
            self.is_armed.store(false, SeqCst);
            drop(thread);
            (self.task)();
        }
    }

    fn spawn(&self) -> io::Result<(Sender<()>, JoinHandle<()>)> {
        let (arm, armed) = mpsc::channel();
        let (interval, repeats) = (self.interval, self.repeats);
        // A thread that is lost in a fork must not keep the log's files open in the child.
        let (task, is_armed) = (Arc::downgrade(&self.task), Arc::clone(&self.is_armed));
        let run = move || {
            let mut has_run = false;
            while (repeats && has_run || armed.recv().is_ok())
                && armed.recv_timeout(interval) != Err(RecvTimeoutError::Disconnected)
            {
                // Disarm first: work that arrives during the task needs another run.
                is_armed.swap(repeats, SeqCst);
                let _wakes = Postponed::begin();
                if let Some(task) = task.upgrade() {
                    task();
                }
                has_run = true;
            }
        };
        let thread = thread::Builder::new().name(self.name.to_owned());
        Ok((arm, thread.spawn(run)?))
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        let thread = self
            .thread
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if !self.process.is_current() {
            // The fork has lost the thread.
            return mem::forget(thread);
        }
        if let Some((arm, thread)) = thread {
            drop(arm);
            // The task may have woken a future that drops the log.
            if thread.thread().id() != thread::current().id() {
                // Ignore a panic in the thread: its only effect is that the guest was discarded.
                let _ = thread.join();
            }
        }
    }
}
