//! Simulates a clock, timeouts of condition variables, `OnceLock` and thread-local cells, which `shuttle` lacks.
//!
//! A wait times out only when a test calls [`advance_clock`]. Otherwise timeouts would hide lost wake-ups.

use std::{
    cell::{Cell, RefCell},
    ops::{Add, Sub},
    sync::{Arc, LockResult},
    time::Duration,
};

use super::{Mutex, MutexGuard, thread};

/// The time between two points at which `shuttle` can switch threads.
const STEP: Duration = Duration::from_micros(1);

// All simulated threads of an execution run on one real thread, so they share these.
thread_local! {
    static ADVANCED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static TIMED_WAITS: RefCell<Vec<TimedWait>> = const { RefCell::new(Vec::new()) };
}

struct TimedWait {
    thread: thread::ThreadId,
    deadline: Instant,
    condvar: Arc<shuttle::sync::Condvar>,
}

/// Forgets the previous execution.
pub(crate) fn reset_clock() {
    ADVANCED.take();
    TIMED_WAITS.take();
}

/// Lets time pass, and wakes the threads whose waits have timed out.
pub(crate) fn advance_clock(by: Duration) {
    ADVANCED.set(ADVANCED.get() + by);
    let due: Vec<_> = TIMED_WAITS.with_borrow(|waits| {
        let due = waits.iter().filter(|wait| wait.deadline <= Instant::now());
        due.map(|wait| Arc::clone(&wait.condvar)).collect()
    });
    for condvar in due {
        condvar.notify_all();
    }
}

/// The time since the execution began. It depends only on the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(Duration);

impl Instant {
    pub(crate) fn now() -> Self {
        let steps = u32::try_from(shuttle::current::context_switches()).unwrap();
        Self(ADVANCED.get() + STEP * steps)
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Self::now() - *self
    }

    pub(crate) fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    pub(crate) fn saturating_duration_since(&self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.saturating_duration_since(earlier)
    }
}

/// A condition variable whose waits can time out.
#[derive(Debug, Default)]
pub struct Condvar(Arc<shuttle::sync::Condvar>);

impl Condvar {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn notify_one(&self) {
        self.0.notify_one();
    }

    pub(crate) fn notify_all(&self) {
        self.0.notify_all();
    }

    pub(crate) fn wait<'a, T>(&self, guard: MutexGuard<'a, T>) -> LockResult<MutexGuard<'a, T>> {
        self.0.wait(guard)
    }

    pub(crate) fn wait_timeout<'a, T>(
        &self,
        guard: MutexGuard<'a, T>,
        timeout: Duration,
    ) -> LockResult<(MutexGuard<'a, T>, WaitTimeoutResult)> {
        let (thread, deadline) = (thread::current().id(), Instant::now() + timeout);
        let wait = TimedWait {
            thread,
            deadline,
            condvar: Arc::clone(&self.0),
        };
        TIMED_WAITS.with_borrow_mut(|waits| waits.push(wait));
        let guard = self.wait(guard).expect("no simulated thread panics");
        TIMED_WAITS.with_borrow_mut(|waits| waits.retain(|wait| wait.thread != thread));
        Ok((guard, WaitTimeoutResult(Instant::now() >= deadline)))
    }

    pub(crate) fn wait_timeout_while<'a, T>(
        &self,
        mut guard: MutexGuard<'a, T>,
        timeout: Duration,
        mut condition: impl FnMut(&mut T) -> bool,
    ) -> LockResult<(MutexGuard<'a, T>, WaitTimeoutResult)> {
        let start = Instant::now();
        while condition(&mut guard) {
            let Some(left) = timeout.checked_sub(start.elapsed()) else {
                return Ok((guard, WaitTimeoutResult(true)));
            };
            guard = self.wait_timeout(guard, left)?.0;
        }
        Ok((guard, WaitTimeoutResult(false)))
    }
}

pub(crate) struct WaitTimeoutResult(bool);

impl WaitTimeoutResult {
    pub(crate) fn timed_out(&self) -> bool {
        self.0
    }
}

/// A `OnceLock` that lets other simulated threads run while one initialises it.
#[derive(Debug)]
pub(crate) struct OnceLock<T> {
    value: std::sync::OnceLock<T>,
    initialising: Mutex<()>,
}

impl<T> OnceLock<T> {
    pub(crate) const fn new() -> Self {
        Self {
            value: std::sync::OnceLock::new(),
            initialising: Mutex::new(()),
        }
    }

    pub(crate) fn get(&self) -> Option<&T> {
        if self.value.get().is_none() {
            // Give another thread the chance to set the value first.
            thread::sleep(Duration::ZERO);
        }
        self.value.get()
    }

    pub(crate) fn set(&self, value: T) -> Result<(), T> {
        let _initialising = self.initialising.lock();
        self.value.set(value)
    }

    pub(crate) fn get_or_init(&self, init: impl FnOnce() -> T) -> &T {
        self.value.get().unwrap_or_else(|| {
            let _initialising = self.initialising.lock();
            self.value.get_or_init(init)
        })
    }
}

impl<T> Default for OnceLock<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> From<T> for OnceLock<T> {
    fn from(value: T) -> Self {
        Self {
            value: value.into(),
            initialising: Mutex::new(()),
        }
    }
}

/// A value for each simulated thread, with the standard library's methods for a `Cell`.
pub(crate) struct LocalKey<T: 'static>(pub(crate) &'static thread::LocalKey<T>);

impl<T> LocalKey<T> {
    pub(crate) fn with<R>(&self, f: impl FnOnce(&T) -> R) -> R {
        self.0.with(f)
    }

    pub(crate) fn try_with<R>(&self, f: impl FnOnce(&T) -> R) -> Result<R, thread::AccessError> {
        self.0.try_with(f)
    }
}

impl<T: Copy> LocalKey<Cell<T>> {
    pub(crate) fn get(&self) -> T {
        self.0.with(Cell::get)
    }

    pub(crate) fn set(&self, value: T) {
        self.replace(value);
    }

    pub(crate) fn replace(&self, value: T) -> T {
        self.0.with(|cell| cell.replace(value))
    }
}

/// Replaces `thread_local!`.
macro_rules! local_keys {
    ($($(#[$attribute:meta])* static $name:ident: $type:ty = $value:expr;)+) => {$(
        $(#[$attribute])*
        static $name: $crate::sync::simulated::LocalKey<$type> = {
            shuttle::thread_local! { static KEY: $type = $value; }
            $crate::sync::simulated::LocalKey(&KEY)
        };
    )+};
}
pub(crate) use local_keys;
