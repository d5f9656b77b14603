//! Wakes the workers of idle logs for their timed tasks: retention by age, and the sync interval. Also wakes the
//! streams of read-only logs for their polls, and closes unused files. All logs of the process share one thread for that, which runs only while an alarm is set.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, PoisonError},
    task::Waker,
    time::Duration,
};

use super::Worker;
use crate::{
    Error,
    sync::{
        Condvar, Instant, Mutex, lock,
        process::{OwningProcess, PerProcess},
        thread,
    },
};

/// The pause after a worker's thread could not be started.
const RETRY_AFTER: Duration = Duration::from_secs(1);

crate::sync::statics! {
    static ALARMS: PerProcess<(Mutex<Alarms>, Condvar)> = PerProcess::new(Default::default);
}

#[derive(Default)]
struct Alarms {
    workers: BTreeMap<Key, Wake>,
    count: u64,
    has_thread: bool,
}

/// Wakes a worker. Returns `false` if that must be tried again.
type Wake = Box<dyn Fn() -> bool + Send>;

/// The time and the number of an alarm.
type Key = (Instant, u64);

/// An alarm that is set. Dropping it cancels it.
pub struct Alarm(Key, OwningProcess);

impl Alarm {
    /// Wakes a worker after `wait`. Returns `None` if no thread can be started for that.
    pub fn set<T: Send + 'static>(worker: &Arc<Worker<T>>, wait: Duration) -> Option<Self> {
        let worker = Arc::downgrade(worker);
        let wake = |worker: Arc<Worker<T>>| worker.submit(|_| ()) || worker.lock().is_stopped;
        Self::run(Box::new(move || worker.upgrade().is_none_or(wake)), wait)
    }

    /// Calls `task` after `wait`. It must be brief, because the other alarms wait for it.
    pub(crate) fn call(task: impl Fn() + Send + 'static, wait: Duration) -> Option<Self> {
        let wake = move || {
            task();
            true
        };
        Self::run(Box::new(wake), wait)
    }

    /// Returns whether the alarm was set before a fork, and so will not ring in this process.
    pub(crate) fn is_inherited(&self) -> bool {
        !self.1.is_current()
    }

    fn run(wake: Wake, wait: Duration) -> Option<Self> {
        let (alarms, changed) = ALARMS.get();
        let mut alarms = lock(alarms);
        let key = (Instant::now().checked_add(wait)?, alarms.count);
        if !alarms.has_thread {
            thread::Builder::new()
                .name("proglog-alarm".to_owned())
                .spawn(ring)
                .ok()?;
            alarms.has_thread = true;
        }
        alarms.count += 1;
        alarms.workers.insert(key, wake);
        changed.notify_one();
        Some(Self(key, OwningProcess::default()))
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        let (alarms, changed) = ALARMS.get();
        if self.1.is_current() && lock(alarms).workers.remove(&self.0).is_some() {
            changed.notify_one();
        }
    }
}

/// Wakes a task after a while, unless it is dropped before.
pub struct TimedWake {
    _alarm: Alarm,
    /// Owned here, because dropping a waker runs user code, and alarms are dropped under their lock.
    _waker: Arc<Waker>,
}

impl TimedWake {
    /// Wakes `waker` after `wait`.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if no thread can be started for that.
    pub fn after(wait: Duration, waker: &Waker) -> crate::Result<Self> {
        let waker = Arc::new(waker.clone());
        let weak = Arc::downgrade(&waker);
        let wake = move || {
            // A waker that panics must not end the thread of all alarms.
            let wake = || drop(weak.upgrade().inspect(|it| it.wake_by_ref()));
            let _ = catch_unwind(AssertUnwindSafe(wake));
            true
        };
        let alarm = Alarm::run(Box::new(wake), wait).ok_or_else(|| {
            let source = std::io::ErrorKind::OutOfMemory.into();
            Error::io("start", "a thread that polls the log", source)
        })?;
        Ok(Self {
            _alarm: alarm,
            _waker: waker,
        })
    }
}

impl std::fmt::Debug for TimedWake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TimedWake").finish_non_exhaustive()
    }
}

fn ring() {
    let (alarms, changed) = ALARMS.get();
    let mut locked = lock(alarms);
    while let Some(first) = locked.workers.first_entry() {
        let wait = first.key().0.saturating_duration_since(Instant::now());
        if !wait.is_zero() {
            let woken = changed.wait_timeout(locked, wait);
            locked = woken.unwrap_or_else(PoisonError::into_inner).0;
            continue;
        }
        let wake = first.remove();
        // A worker holds its own lock while it sets an alarm.
        drop(locked);
        while !wake() {
            thread::sleep(RETRY_AFTER);
        }
        locked = lock(alarms);
    }
    locked.has_thread = false;
}
