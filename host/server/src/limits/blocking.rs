//! Runs blocking work on separate threads, so that it does not delay other requests.

use std::{
    any::Any,
    iter,
    marker::PhantomData,
    pin::Pin,
    sync::{Arc, Mutex, Weak, mpsc},
    task::{Context, Poll},
    thread,
    time::Duration,
};

use futures_util::FutureExt;
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{JoinError, JoinHandle, spawn_blocking},
    time::{Instant, sleep, timeout},
};

use crate::{
    Outcome, ServerError,
    limits::tenant::{self, Work},
    lock,
};

/// How long a request waits for a thread, for memory or for file descriptors before it is refused.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);

/// Returns whether the simulator runs the server. All work then stays on one thread, so that runs are deterministic.
pub(crate) fn is_simulated() -> bool {
    cfg!(test)
        && Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::CurrentThread)
}

/// Work whose type, and the type of whose result, are hidden. Tokio's task code is then compiled once. With a copy for
/// each caller, it would be a third of this crate's functions.
type Erased = Box<dyn FnOnce() -> ErasedResult + Send>;
type ErasedResult = Box<dyn Any + Send>;

fn erase<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Erased {
    Box::new(|| Box::new(work()))
}

fn restore<T: 'static>(result: ErasedResult) -> T {
    *result.downcast().expect("the work returns this type")
}

/// The result of work on another thread. The work continues if this is dropped.
pub(crate) struct Spawned<T>(JoinHandle<ErasedResult>, PhantomData<fn() -> T>);

impl<T: 'static> Future for Spawned<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(context).map_ok(restore)
    }
}

pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Spawned<T> {
    Spawned(spawn_erased(erase(work)), PhantomData)
}

fn spawn_erased(work: Erased) -> JoinHandle<ErasedResult> {
    match is_simulated() {
        true => tokio::spawn(async { work() }),
        false => spawn_blocking(work),
    }
}

/// Runs `work` on a thread, after taking a permit from the tenant and from `slots`. Can be cancelled until it starts.
pub(crate) async fn run<T: Send + 'static>(
    slots: &Arc<Semaphore>,
    work: impl FnOnce() -> Outcome<T> + Send + 'static,
) -> Outcome<T> {
    restore(run_as(Work::Thread, slots, erase(work)).await?)
}

/// Like [`run`], for `slots` that can stay taken for long. Waiting for one uses none of the tenant's permits.
pub(crate) async fn run_queued<T: Send + 'static>(
    slots: &Arc<Semaphore>,
    work: impl FnOnce() -> Outcome<T> + Send + 'static,
) -> Outcome<T> {
    let slot = slot(slots).await?;
    let permits = (turn(Work::Thread).await?, slot);
    restore(run_with(Work::Thread, permits, erase(work)).await?)
}

/// Like [`run`], for work that can take long. It should stop once its request is [`Abandoned`].
pub(crate) async fn run_long<T: Send + 'static>(
    kind: Work,
    slots: &Arc<Semaphore>,
    work: impl FnOnce(&Abandoned) -> Outcome<T> + Send + 'static,
) -> Outcome<T> {
    let waiting = Arc::new(());
    let abandoned = Abandoned(Arc::downgrade(&waiting));
    restore(run_as(kind, slots, erase(move || work(&abandoned))).await?)
}

/// The right to use a thread: the tenant's turn, and a slot.
pub(crate) type Permits = (Option<OwnedSemaphorePermit>, OwnedSemaphorePermit);

pub(crate) async fn permits(kind: Work, slots: &Arc<Semaphore>) -> Outcome<Permits> {
    Ok((turn(kind).await?, slot(slots).await?))
}

async fn slot(slots: &Arc<Semaphore>) -> Outcome<OwnedSemaphorePermit> {
    match timeout(WAIT_MAX, Arc::clone(slots).acquire_owned()).await {
        Ok(Ok(slot)) => Ok(slot),
        _ => Err(ServerError::Busy),
    }
}

async fn run_as(kind: Work, slots: &Arc<Semaphore>, work: Erased) -> Outcome<ErasedResult> {
    run_with(kind, permits(kind, slots).await?, work).await
}

async fn run_with(kind: Work, (turn, slot): Permits, work: Erased) -> Outcome<ErasedResult> {
    let admission = tenant::admission();
    let done = spawn_erased(Box::new(move || {
        let _slot = slot;
        tenant::sync_scope(admission, || match (kind, turn) {
            (Work::Search, Some(turn)) => rest_after(turn, work),
            (_, _turn) => work(),
        })
    }));
    done.await.map_err(|_| ServerError::Bug)
}

/// Runs a search, then holds the tenant's permit for a cooldown, to limit the tenant's processor use.
fn rest_after(turn: OwnedSemaphorePermit, search: Erased) -> ErasedResult {
    let began = Instant::now();
    let found = search();
    let rest = tenant::current().map(|it| it.rest_after(began.elapsed()));
    // Skip a cooldown below the timer resolution of 1 ms.
    if let Some(rest) = rest.filter(|it| it.as_millis() > 0) {
        tokio::spawn(sleep(rest).map(|()| drop(turn)));
    }
    found
}

/// Waits for a permit from the current request's tenant. Returns `None` if the request has no tenant.
pub(crate) async fn turn(kind: Work) -> Outcome<Option<OwnedSemaphorePermit>> {
    let Some(tenant) = tenant::current() else {
        return Ok(None);
    };
    match timeout(WAIT_MAX, tenant.turns(kind).acquire_owned()).await {
        Ok(Ok(turn)) => Ok(Some(turn)),
        _ => Err(tenant.outermost().busy("too many slow requests", "share")),
    }
}

/// Lets blocking work detect that its request was cancelled.
pub(crate) struct Abandoned(Weak<()>);

impl Abandoned {
    /// Fails if the request was cancelled by a disconnect. Also yields the thread, so that other requests on a busy
    /// processor do not wait for a whole time slice.
    pub(crate) fn check(&self) -> Outcome<()> {
        thread::yield_now();
        self.0.upgrade().map(drop).ok_or(ServerError::Busy)
    }
}

/// Calls `work` for each item, on up to `threads` threads including this one. Returns the results in order.
pub fn map<T: Send, U: Send>(
    items: Vec<T>,
    threads: usize,
    work: impl Fn(T) -> U + Sync,
) -> Vec<U> {
    let threads = if is_simulated() {
        1
    } else {
        threads.min(items.len())
    };
    let mut results: Vec<_> = items.iter().map(|_| None).collect();
    let waiting = Mutex::new(items.into_iter().zip(&mut results));
    let run = || {
        for (item, result) in iter::from_fn(|| lock(&waiting).next()) {
            *result = Some(work(item));
        }
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            // Ignore errors: the other threads do the work.
            let _ = thread::Builder::new().spawn_scoped(scope, run);
        }
        run();
    });
    results.into_iter().flatten().collect()
}

type Task = Box<dyn FnOnce() + Send>;

/// A reusable thread for short tasks, where [`map`] would start a new thread each time. Ends when dropped.
#[derive(Default)]
pub(crate) struct SecondThread(Option<mpsc::Sender<Task>>);

impl SecondThread {
    /// Runs `here` on the caller's thread and `there` in parallel, or sequentially if no thread can be started.
    pub(crate) fn join<T, U: Send + 'static>(
        &mut self,
        here: impl FnOnce() -> T,
        there: impl FnOnce() -> U + Send + 'static,
    ) -> (T, U) {
        let tasks = self.0.get_or_insert_with(|| {
            let (tasks, waiting) = mpsc::channel::<Task>();
            if !is_simulated() {
                let _ = thread::Builder::new().spawn(|| waiting.into_iter().for_each(|it| it()));
            }
            tasks
        });
        let (finished, second) = mpsc::sync_channel(1);
        let sent = tasks.send(Box::new(move || drop(finished.send(there()))));
        let first = here();
        sent.unwrap_or_else(|mpsc::SendError(task)| task());
        (first, second.recv().expect("the task has not panicked"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use tokio::sync::oneshot;

    use super::*;
    use crate::limits::tenant::{scope, tests::admitted};

    #[tokio::test(start_paused = true)]
    async fn queued_work_leaves_the_tenants_threads_to_its_other_requests() {
        let [taken, free] = [0, 1].map(|it| Arc::new(Semaphore::new(it)));
        scope(admitted("a", 1), async {
            let mut queued = [(); 2].map(|()| Box::pin(run_queued(&taken, || Ok(()))));
            assert!(queued.iter_mut().all(|it| it.now_or_never().is_none()));
            run(&free, || Ok(())).await.unwrap();
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_tenants_long_work_takes_turns_and_stops_with_its_request() {
        let (slots, request) = (Arc::new(Semaphore::new(2)), admitted("a", 100));
        let (stopped, has_stopped) = channel();
        let begin = |admission| {
            let (slots, stopped, (begun, has_begun)) =
                (slots.clone(), stopped.clone(), oneshot::channel());
            let work = move |abandoned: &Abandoned| {
                begun.send(()).unwrap();
                while abandoned.check().is_ok() {
                    thread::sleep(Duration::from_millis(1));
                }
                stopped.send(()).map_err(|_| ServerError::Bug)
            };
            let run = async move { run_long(Work::Search, &slots, work).await };
            (tokio::spawn(scope(admission, run)), has_begun)
        };
        let (first, has_begun) = begin(request.clone());
        has_begun.await.unwrap();
        let (second, mut second_has_begun) = begin(request);
        let (other, has_begun) = begin(admitted("b", 100));
        has_begun.await.unwrap();
        assert!(second_has_begun.try_recv().is_err());
        first.abort();
        second_has_begun.await.unwrap();
        [second, other].iter().for_each(JoinHandle::abort);
        assert_eq!(has_stopped.iter().take(3).count(), 3);
    }
}
