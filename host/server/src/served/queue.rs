//! A job queue. One thread at a time runs the waiting jobs as a batch.

use std::{
    mem,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::block_in_place,
};

use super::blocking_permit::BlockingPermit;
use crate::{blocking, lock};

/// A job that takes less time than this may block one of the runtime's threads.
const SHORT: Duration = Duration::from_millis(1);

/// How long to wait for follow-up requests from clients that were just answered.
const GATHER: Duration = Duration::from_micros(120);
/// Wait for more jobs only after a batch of at least this size. After a smaller batch, the wait costs as much time as
/// the shared sync saves.
const GATHERED_MIN: usize = 8;

/// Carries out the jobs of a queue.
pub(crate) trait Worker: Send + Sync + 'static {
    type Job: Send + 'static;

    fn queue(&self) -> &Queue<Self::Job>;
    /// Carries out jobs and answers them. This may block.
    fn carry_out(&self, jobs: Vec<Self::Job>);
}

/// Queues a job. If no thread is working and `may_block` is set, runs the job on the calling thread, because switching
/// to another thread and back takes longer than a sync on a fast disk.
pub(crate) fn submit<W: Worker>(worker: &Arc<W>, job: W::Job, may_block: bool) {
    if !worker.queue().add(job) {
        return;
    }
    let runtime = Handle::current();
    let once = || worker.queue().work_once(|jobs| worker.carry_out(jobs));
    let is_done = if !may_block || runtime.runtime_flavor() != RuntimeFlavor::MultiThread {
        false
    } else if let Some(_permit) = worker.queue().blocking_permit(&runtime) {
        once()
    } else {
        block_in_place(once)
    };
    if !is_done {
        spawn_worker(worker);
    }
}

fn spawn_worker<W: Worker>(worker: &Arc<W>) {
    let worker = Arc::clone(worker);
    blocking::spawn(move || {
        loop {
            worker.queue().gather();
            if worker.queue().work_once(|jobs| worker.carry_out(jobs)) {
                return;
            }
        }
    });
}

/// The waiting jobs. Jobs that arrive while a batch runs form the next batch, and so share a sync.
pub(crate) struct Queue<J> {
    jobs: Mutex<Jobs<J>>,
    /// Notified when the number of waiting jobs reaches [`Jobs::enough`].
    are_enough: Condvar,
}

struct Jobs<J> {
    waiting: Vec<J>,
    /// Whether a thread is working.
    is_working: bool,
    /// Whether the last batch had a single job and took less time than [`SHORT`].
    was_short: bool,
    /// The size of the last batch if more jobs arrived while it ran, otherwise 0.
    done: usize,
    /// The number of waiting jobs at which [`Queue::gather`] stops waiting for more.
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
    /// Adds a job. Returns whether the caller must start a worker.
    fn add(&self, job: J) -> bool {
        let mut jobs = self.lock();
        jobs.waiting.push(job);
        if jobs.enough == Some(jobs.waiting.len()) {
            self.are_enough.notify_one();
        }
        !mem::replace(&mut jobs.is_working, true)
    }

    /// Returns a permit if this runtime thread may run the jobs without first moving its tasks to another thread.
    fn blocking_permit(&self, runtime: &Handle) -> Option<BlockingPermit> {
        let may = self.lock().was_short && runtime.metrics().num_workers() > 1;
        may.then(BlockingPermit::take)?
    }

    /// Waits briefly for more jobs. Clients that were just answered often send another request at once, and those
    /// requests can then share the next sync.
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

    /// Carries out the waiting jobs. Returns whether the queue is empty afterwards; if not, the caller must continue.
    fn work_once(&self, carry_out: impl FnOnce(Vec<J>)) -> bool {
        /// Resets the queue on a panic, so that another thread can become the worker. Waiting jobs are dropped.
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
        carry_out(waiting);
        let ended = Instant::now();
        let mut jobs = self.lock();
        jobs.was_short = count == 1 && ended - began < SHORT;
        jobs.is_working = !jobs.waiting.is_empty();
        jobs.done = if jobs.is_working { count } else { 0 };
        !jobs.is_working
    }

    fn lock(&self) -> MutexGuard<'_, Jobs<J>> {
        lock(&self.jobs)
    }
}
