//! Jobs that one thread at a time carries out together.

mod holding_up;

use std::{
    mem,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::{block_in_place, spawn_blocking},
};

use self::holding_up::HoldingUp;
use crate::metrics::METRICS;

/// A job that takes less time than this may hold up one of the runtime's threads.
const SHORT: Duration = Duration::from_millis(1);

/// How long to wait for clients that were just answered.
const GATHER: Duration = Duration::from_micros(120);
/// With fewer jobs at a time, waiting costs as much as a shared sync saves.
const GATHERED_MIN: usize = 8;

/// Something that carries out the jobs of a queue.
pub(crate) trait Worker: Send + Sync + 'static {
    type Job: Send + 'static;

    fn queue(&self) -> &Queue<Self::Job>;
    /// Carries out jobs and answers them. This may block.
    fn carry_out(&self, jobs: Vec<Self::Job>);
}

/// Has a job carried out. If nobody else waits, this thread does it: handing it to another one and back would take longer
/// than many a disk takes to sync.
pub(crate) fn submit<W: Worker>(worker: &Arc<W>, job: W::Job) {
    if !worker.queue().add(job) {
        return;
    }
    let runtime = Handle::current();
    let once = || worker.queue().work_once(|jobs| worker.carry_out(jobs));
    let is_done = if runtime.runtime_flavor() != RuntimeFlavor::MultiThread {
        false
    } else if let Some(_holding) = worker.queue().hold_up(&runtime) {
        once()
    } else {
        block_in_place(once)
    };
    if !is_done {
        spawn_worker(worker);
    }
}

/// Has a job carried out like [`submit`], but always by another thread, so that the caller can submit more meanwhile.
#[cfg(feature = "grpc")]
pub(crate) fn submit_ahead<W: Worker>(worker: &Arc<W>, job: W::Job) {
    if worker.queue().add(job) {
        spawn_worker(worker);
    }
}

fn spawn_worker<W: Worker>(worker: &Arc<W>) {
    let worker = Arc::clone(worker);
    spawn_blocking(move || {
        loop {
            worker.queue().gather();
            if worker.queue().work_once(|jobs| worker.carry_out(jobs)) {
                return;
            }
        }
    });
}

/// Jobs that wait. Those that arrive while others are being carried out are carried out together after them, so that
/// they share a sync.
pub(crate) struct Queue<J> {
    jobs: Mutex<Jobs<J>>,
    /// Notified when [`Jobs::enough`] are waiting.
    are_enough: Condvar,
}

struct Jobs<J> {
    /// The jobs, and when each has arrived.
    waiting: Vec<(J, Instant)>,
    /// Whether a thread is working.
    is_working: bool,
    /// Whether the last job came alone and took less time than [`SHORT`].
    was_short: bool,
    /// How many jobs were just carried out, while others came.
    done: usize,
    /// How many waiting jobs the worker waits for.
    enough: Option<usize>,
}

impl<J> Default for Jobs<J> {
    fn default() -> Self {
        Self {
            waiting: Vec::new(),
            is_working: false,
            was_short: false,
            done: 0,
            enough: None,
        }
    }
}

impl<J> Default for Queue<J> {
    fn default() -> Self {
        Self {
            jobs: Mutex::default(),
            are_enough: Condvar::new(),
        }
    }
}

impl<J> Queue<J> {
    /// Adds a job. Returns whether the caller must see to it that somebody works.
    fn add(&self, job: J) -> bool {
        let mut jobs = self.lock();
        jobs.waiting.push((job, Instant::now()));
        if jobs.enough == Some(jobs.waiting.len()) {
            self.are_enough.notify_one();
        }
        !mem::replace(&mut jobs.is_working, true)
    }

    /// Returns whether this thread of the runtime may carry out the jobs without a replacement.
    fn hold_up(&self, runtime: &Handle) -> Option<HoldingUp> {
        let may = self.lock().was_short && runtime.metrics().num_workers() > 1;
        may.then(|| HoldingUp::take(runtime))?
    }

    /// Waits a moment for the clients that were just answered. They often send more at once, which then shares the next
    /// sync.
    fn gather(&self) {
        let mut jobs = self.lock();
        if jobs.done < GATHERED_MIN {
            return;
        }
        let enough = jobs.waiting.len() + jobs.done;
        jobs.enough = Some(enough);
        let are_few = |jobs: &mut Jobs<J>| jobs.waiting.len() < enough;
        let gathered = self.are_enough.wait_timeout_while(jobs, GATHER, are_few);
        gathered.unwrap_or_else(PoisonError::into_inner).0.enough = None;
    }

    /// Carries out the jobs that wait. Returns whether no others have come meanwhile; otherwise somebody must go on.
    fn work_once(&self, carry_out: impl FnOnce(Vec<J>)) -> bool {
        /// Lets another thread work if this one panics. The jobs that waited are dropped.
        struct Working<'a, J>(&'a Queue<J>);
        impl<J> Drop for Working<'_, J> {
            fn drop(&mut self) {
                if std::thread::panicking() {
                    *self.0.lock() = Jobs::default();
                }
            }
        }
        let _working = Working(self);
        let waiting = mem::take(&mut self.lock().waiting);
        let (began, count) = (Instant::now(), waiting.len());
        let (waiting, arrivals): (_, Vec<_>) = waiting.into_iter().unzip();
        carry_out(waiting);
        let ended = Instant::now();
        for arrived in arrivals {
            METRICS.append_answered(ended - arrived);
        }
        let mut jobs = self.lock();
        jobs.was_short = count == 1 && ended - began < SHORT;
        jobs.is_working = !jobs.waiting.is_empty();
        jobs.done = if jobs.is_working { count } else { 0 };
        !jobs.is_working
    }

    fn lock(&self) -> MutexGuard<'_, Jobs<J>> {
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
