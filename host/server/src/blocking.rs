//! Runs blocking work on separate threads, so that it does not delay other requests.

use std::{
    iter,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
    task::{JoinHandle, spawn_blocking},
    time::timeout,
};

use crate::{Outcome, ServerError, lock};

/// How long a request waits for a thread, for memory or for file descriptors before it is refused.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);

/// Returns whether the simulator runs the server. All work then stays on one thread, so that runs are deterministic.
pub(crate) fn is_simulated() -> bool {
    cfg!(test)
        && Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::CurrentThread)
}

pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    match is_simulated() {
        true => tokio::spawn(async { work() }),
        false => spawn_blocking(work),
    }
}

/// Runs `work` as soon as one of `slots` is free.
pub(crate) async fn run<T: Send + 'static>(
    slots: &Arc<Semaphore>,
    work: impl FnOnce() -> Outcome<T> + Send + 'static,
) -> Outcome<T> {
    let Ok(Ok(slot)) = timeout(WAIT_MAX, Arc::clone(slots).acquire_owned()).await else {
        return Err(ServerError::Busy);
    };
    let done = spawn(move || {
        let _slot = slot;
        work()
    });
    done.await.unwrap_or(Err(ServerError::Bug))
}

/// Calls `work` for each item, on up to `threads` threads including this one. Returns the results in any order.
pub(crate) fn map<T: Send, U: Send>(
    items: Vec<T>,
    threads: usize,
    work: impl Fn(T) -> U + Sync,
) -> Vec<U> {
    let threads = if is_simulated() {
        1
    } else {
        threads.min(items.len())
    };
    let (items, results) = (Mutex::new(items.into_iter()), Mutex::new(Vec::new()));
    let run = || {
        let done: Vec<_> = iter::from_fn(|| lock(&items).next()).map(&work).collect();
        lock(&results).extend(done);
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            // Ignore errors: the other threads do the work.
            let _ = thread::Builder::new().spawn_scoped(scope, run);
        }
        run();
    });
    std::mem::take(&mut *lock(&results))
}
