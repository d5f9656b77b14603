//! Runs a task after an interval, on a thread that exists only around that time.

use std::{
    mem,
    panic::AssertUnwindSafe,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use proglog::embed::{Alarm, Worker, system::OwningProcess};

/// The thread waits this long for more work. For a longer interval, the alarm that all logs share starts it.
const LINGER: Duration = Duration::from_secs(1);

/// Runs a task once a fixed interval has passed since the timer was armed. In a forked child, it does nothing.
pub(super) struct Timer {
    interval: Duration,
    is_armed: Arc<AtomicBool>,
    worker: Arc<Worker<Schedule>>,
    process: OwningProcess,
}

#[derive(Default)]
struct Schedule {
    due: Option<Instant>,
    alarm: Option<Alarm>,
}

impl Timer {
    pub(super) fn new(
        name: &'static str,
        interval: Duration,
        task: impl Fn() + Clone + Send + Sync + 'static,
    ) -> Self {
        let (worker, is_armed) = (Arc::<Worker<_>>::default(), Arc::<AtomicBool>::default());
        let parts = AssertUnwindSafe((Arc::downgrade(&worker), Arc::clone(&is_armed), task));
        worker.enable(Box::new(move || {
            let (worker, is_armed, task) = (*parts).clone();
            let worker = worker.upgrade()?;
            let run = move || {
                serve(&worker, interval < LINGER, || {
                    // Disarm first: work that arrives during the task needs another run.
                    is_armed.swap(false, SeqCst);
                    task();
                });
            };
            thread::Builder::new().name(name.to_owned()).spawn(run).ok()
        }));
        Self {
            interval,
            is_armed,
            worker,
            process: OwningProcess::default(),
        }
    }

    /// Starts the interval, unless the timer is already armed. Returns `false` if no thread can run the task.
    #[inline]
    pub(super) fn arm(&self) -> bool {
        self.is_armed.swap(true, SeqCst) || self.start()
    }

    #[cold]
    fn start(&self) -> bool {
        let due = Instant::now().checked_add(self.interval);
        if due.is_none() || !self.process.is_current() {
            return true;
        }
        let has_started = if self.interval < LINGER {
            self.worker.submit(|schedule| schedule.due = due)
        } else {
            let mut inbox = self.worker.lock();
            let alarm = (!inbox.is_stopped).then(|| Alarm::set(&self.worker, self.interval));
            let alarm = alarm.flatten();
            inbox.tasks = Schedule { due, alarm };
            inbox.tasks.alarm.is_some()
        };
        if !has_started {
            self.is_armed.store(false, SeqCst);
        }
        has_started
    }

    /// Returns whether a running task should end, because [`Timer::stop`] waits for it.
    pub(super) fn is_stopping(&self) -> bool {
        self.worker.lock().is_stopped
    }

    /// Waits for a running task, and prevents further ones.
    pub(super) fn stop(&self) {
        if self.process.is_current() {
            self.worker.stop();
            self.worker.lock().tasks = Schedule::default();
        }
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        if !self.process.is_current() {
            // The fork has lost the thread, whose handle must not be used.
            mem::forget(Arc::clone(&self.worker));
        }
    }
}

/// Runs `task` whenever it is due. Returns once there is nothing to wait for.
fn serve(worker: &Worker<Schedule>, waits: bool, task: impl Fn()) {
    let (mut inbox, mut idle_until) = (worker.lock(), Instant::now() + LINGER);
    while !inbox.is_stopped {
        let (due, now) = (inbox.tasks.due, Instant::now());
        let until = due.unwrap_or(idle_until);
        if due.is_some() && until <= now {
            inbox.tasks = Schedule::default();
            drop(inbox);
            task();
            (inbox, idle_until) = (worker.lock(), Instant::now() + LINGER);
        } else if waits && until > now {
            let woken = worker.changed().wait_timeout(inbox, until - now);
            inbox = woken.unwrap_or_else(PoisonError::into_inner).0;
        } else {
            break;
        }
    }
    worker.detach(&mut inbox);
}
