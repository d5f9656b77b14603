//! Runs one step of a checkpoint for many logs, so that a log on a slow or hanging disk does not stop the others.

use std::{
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use super::{Journal, JournaledLog};
use crate::{Error, ErrorKind, Outcome, lock, log::ServedLog};

/// How long a checkpoint waits for one log, and how long appends wait for a stalled checkpoint.
pub(super) const HANG: Duration = Duration::from_secs(2);
const HANGING: &str = "its files are slow, or its disk does not answer";
/// Another thread starts whenever fewer than [`FAST_STEPS`] steps have ended within this time. On a fast disk
/// more threads would only fill its queue, and delay commits.
const TICK: Duration = Duration::from_millis(10);
const FAST_STEPS: usize = 30;
/// The maximum number of threads. Exceeded only if all of them hang.
const THREADS_MAX: usize = 8;

struct Pass<T, S> {
    logs: Vec<Arc<ServedLog>>,
    step: S,
    /// The index of the first log that no thread has taken.
    next: AtomicUsize,
    /// The result for each log, and the number of steps that have ended.
    results: Mutex<(Vec<Option<T>>, usize)>,
    is_done: Condvar,
}

impl Journal {
    /// Returns the result of `step` for each log, or an error where the step hangs.
    pub(super) fn for_each<T: Send + 'static>(
        &self,
        logs: &[Arc<ServedLog>],
        step: impl Fn(JournaledLog<'_>) -> Outcome<T> + Send + Sync + 'static,
    ) -> Vec<Outcome<T>> {
        let work = Arc::new(Pass {
            logs: logs.to_vec(),
            step,
            next: AtomicUsize::new(0),
            results: Mutex::new((logs.iter().map(|_| None).collect(), 0)),
            is_done: Condvar::new(),
        });
        if self.is_simulated {
            work.run();
        }
        let (mut threads, mut seen, mut progressed) = (0, 0, Instant::now());
        let mut results = lock(&work.results);
        while results.1 < logs.len() {
            let steps = results.1 - std::mem::replace(&mut seen, results.1);
            if steps > 0 {
                progressed = Instant::now();
                self.progress.advance(steps);
            }
            let hangs = progressed.elapsed() > HANG;
            let has_more = work.next.load(SeqCst) < logs.len();
            if has_more && (hangs || steps < FAST_STEPS && threads < THREADS_MAX) {
                let work = Arc::clone(&work);
                // Ignore errors: the next tick tries again.
                let _ = thread::Builder::new().spawn(move || work.run());
                threads += 1;
                progressed = if hangs { Instant::now() } else { progressed };
            } else if hangs {
                break;
            }
            let waited = work.is_done.wait_timeout(results, TICK);
            results = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        self.progress.advance(logs.len() - seen);
        let hanging = || Err(Error::new(ErrorKind::Io, HANGING).into());
        let results = results.0.iter_mut().map(Option::take);
        results.map(|it| it.unwrap_or_else(hanging)).collect()
    }
}

impl<T, S: Fn(JournaledLog<'_>) -> T> Pass<T, S> {
    fn run(&self) {
        loop {
            let at = self.next.fetch_add(1, SeqCst);
            let Some(log) = self.logs.get(at) else {
                return;
            };
            // Skip a log on which a thread of an earlier checkpoint still hangs.
            let free = log
                .journaled()
                .filter(|it| !it.member.is_in_step.swap(true, SeqCst));
            let result = free.map(|log| {
                let result = (self.step)(log);
                log.member.is_in_step.store(false, SeqCst);
                // Yield, so that requests on a busy CPU do not wait for this thread's whole time slice.
                thread::yield_now();
                result
            });
            let (results, ended) = &mut *lock(&self.results);
            (results[at], *ended) = (result, *ended + 1);
            if *ended == self.logs.len() {
                self.is_done.notify_one();
            }
        }
    }
}
