//! A job queue. One thread at a time runs the waiting jobs as a batch.

mod blocking_permit;

use std::{
    mem,
    sync::{Arc, Condvar, Mutex, PoisonError},
    time::{Duration, Instant},
};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::block_in_place,
};

use self::blocking_permit::BlockingPermit;
use crate::{limits::blocking, lock};

/// A job that takes less time than this may block one of the runtime's threads.
const SHORT: Duration = Duration::from_millis(1);
/// A job that takes up to [`FAST`] may do so too, if the queue has been idle for this many times the excess over
/// [`SHORT`]. A quiet server's commits often take that long, because caches are cold.
const IDLE_PER_EXCESS: u32 = 10;

/// How long to wait for follow-up requests from clients that were just answered.
const GATHER: Duration = Duration::from_micros(120);
/// Wait for more than one job only after a batch of at least this size. After a smaller batch, the wait costs as much
/// time as the shared sync saves.
const GATHERED_MIN: usize = 8;
/// A shorter batch indicates a fast disk. The limit allows for waiting for a core.
const FAST: Duration = Duration::from_millis(2);

pub(crate) trait Worker: Send + Sync + 'static {
    type Job: Send + 'static;

    fn queue(&self) -> &Queue<Self::Job>;
    /// Carries out jobs and answers them. This may block.
    fn carry_out(&self, jobs: Vec<Self::Job>);
}

/// Queues a job. If it is alone and `may_block` is set, runs it on the calling thread, because switching to another
/// thread and back takes longer than a sync on a fast disk.
pub(crate) fn submit<W: Worker>(worker: &Arc<W>, job: W::Job, may_block: bool) {
    let Some(last) = worker.queue().add(job) else {
        return;
    };
    let runtime = Handle::current();
    let once = || worker.queue().work_once(&**worker);
    let is_done =
        if !may_block || last.jobs > 1 || runtime.runtime_flavor() != RuntimeFlavor::MultiThread {
            false
        } else if last.lets_next_block(Instant::now())
            && runtime.metrics().num_workers() > 1
            && let Some(_permit) = BlockingPermit::take()
        {
            once()
        } else {
            block_in_place(once)
        };
    if !is_done {
        let worker = Arc::clone(worker);
        blocking::spawn(move || {
            loop {
                worker.queue().gather();
                if worker.queue().work_once(&*worker) {
                    return;
                }
            }
        });
    }
}

/// The waiting jobs. Jobs that arrive while a batch runs form the next batch, and so share a sync.
pub(crate) struct Queue<J> {
    jobs: Mutex<Jobs<J>>,
    /// Notified when the number of waiting jobs reaches [`Jobs::enough`].
    are_enough: Condvar,
}

struct Jobs<J> {
    waiting: Vec<J>,
    is_working: bool,
    last: Batch,
    /// The number of waiting jobs at which [`Queue::gather`] stops waiting for more.
    enough: Option<usize>,
}

#[derive(Clone, Copy)]
struct Batch {
    jobs: usize,
    /// The time from which the next job may block one of the runtime's threads. `None` unless the batch was [`FAST`].
    may_block_from: Option<Instant>,
}

impl Batch {
    fn new(jobs: usize, began: Instant, ended: Instant) -> Self {
        let took = ended - began;
        let idle_min = took.saturating_sub(SHORT) * IDLE_PER_EXCESS;
        Self {
            jobs,
            may_block_from: (took < FAST).then(|| ended + idle_min),
        }
    }

    fn was_fast(self) -> bool {
        self.may_block_from.is_some()
    }

    fn lets_next_block(self, now: Instant) -> bool {
        self.may_block_from.is_some_and(|it| it <= now)
    }
}

impl<J> Default for Jobs<J> {
    fn default() -> Self {
        Self {
            waiting: Vec::new(),
            is_working: false,
            last: Batch {
                jobs: 0,
                may_block_from: None,
            },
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
    pub(super) fn is_idle(&self) -> bool {
        !lock(&self.jobs).is_working
    }

    pub(crate) fn take_waiting(&self) -> Vec<J> {
        mem::take(&mut lock(&self.jobs).waiting)
    }

    /// Adds a job. If no thread is working, returns the last batch's statistics, and the caller must run the queue.
    fn add(&self, job: J) -> Option<Batch> {
        let mut jobs = lock(&self.jobs);
        jobs.waiting.push(job);
        if jobs.enough == Some(jobs.waiting.len()) {
            self.are_enough.notify_one();
        }
        (!mem::replace(&mut jobs.is_working, true)).then_some(jobs.last)
    }

    /// Waits briefly for more jobs. Clients that were just answered often send another request at once, and those
    /// requests can then share the next sync.
    fn gather(&self) {
        let mut jobs = lock(&self.jobs);
        let all = jobs.waiting.len() + jobs.last.jobs;
        let enough = match jobs.last {
            Batch { jobs, .. } if jobs < GATHERED_MIN => 1,
            // On a fast disk, wait for half of the clients: one half is then served while the other waits for a sync.
            last if last.was_fast() => all / 2,
            _ => all,
        };
        jobs.enough = Some(enough);
        let are_few = |jobs: &mut Jobs<J>| jobs.waiting.len() < enough;
        let gathered = self.are_enough.wait_timeout_while(jobs, GATHER, are_few);
        gathered.unwrap_or_else(PoisonError::into_inner).0.enough = None;
    }

    /// Runs the waiting jobs as one batch. Returns `true` if the queue is now idle; otherwise call this again.
    fn work_once(&self, worker: &impl Worker<Job = J>) -> bool {
        /// Resets the queue on a panic, so that another thread can become the worker. Waiting jobs are dropped.
        struct Working<'a, J>(&'a Queue<J>);
        impl<J> Drop for Working<'_, J> {
            fn drop(&mut self) {
                if std::thread::panicking() {
                    *lock(&self.0.jobs) = Jobs::default();
                }
            }
        }
        // A panic that is already under way does not interrupt this batch.
        let _working = (!std::thread::panicking()).then(|| Working(self));
        let waiting = self.take_waiting();
        let (began, count) = (Instant::now(), waiting.len());
        if count > 0 {
            worker.carry_out(waiting);
        }
        let batch = Batch::new(count, began, Instant::now());
        let mut jobs = lock(&self.jobs);
        if count > 0 {
            jobs.last = batch;
        }
        // After a batch of several jobs, keep working: more are likely, and restarting the thread costs more.
        jobs.is_working = !jobs.waiting.is_empty() || count > 1 && !blocking::is_simulated();
        !jobs.is_working
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fast_disk_may_block_a_runtime_thread() {
        let began = Instant::now();
        assert!(!Jobs::<()>::default().last.lets_next_block(began));
        for (took_us, idle_ms, expected) in [
            (900, 0, true),
            (1200, 1, false),
            (1200, 3, true),
            (1900, 3, false),
            (1900, 10, true),
            (2100, 60_000, false),
        ] {
            let ended = began + Duration::from_micros(took_us);
            let now = ended + Duration::from_millis(idle_ms);
            let may_block = Batch::new(1, began, ended).lets_next_block(now);
            assert_eq!(may_block, expected, "{took_us} {idle_ms}");
        }
    }
}
