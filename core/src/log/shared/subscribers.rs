//! Wakes the subscriptions that wait for records.
//!
//! After publishing records, a thread checks for waiters. After registering its waker, a waiter checks once more for
//! new records. At least one of the two notices the other, so no wake-up is lost (Dekker's algorithm):
//!
//! ```text
//!  publishes records                      waits for them
//!  1  next.fetch_max(.., SeqCst)          3  waiting.fetch_add(1, SeqCst)
//!                                            leaves its waker, under the lock
//!                                            fence(SeqCst)
//!  2  waiting.load(SeqCst)                4  list.load(), next.load(Acquire)
//!     not 0: takes and wakes all wakers      nothing: sleeps until it is woken
//! ```
//!
//! All threads see all `SeqCst` operations in the same order. If step 2 loads 0, it comes before step 3 in this order,
//! and so does step 1. The fence comes after step 3, and loads after the fence see at least what was stored before it.
//! So step 4 finds the value that step 1 stored, or a later one.
//!
//! The same argument holds for records in a new segment. The segment list with the new segment (`list` above) is
//! published by a `SeqCst` operation of `arc_swap`, before any record in that segment.
//!
//! If step 2 loads a nonzero count, the waker may not be registered yet when all wakers are taken. The waiting thread
//! then takes the lock after the publishing thread has released it, so step 4 comes after step 1.
//!
//! For an append, the protocol costs only the load in step 2, because step 1 is a locked instruction anyway. Only
//! waiting subscriptions write to the cache line of that load. A subscription that still has records to read does not
//! wait, and costs appends nothing.
//!
//! The crate `event-listener` solves the same problem, but took twice as long from append to wake-up: its woken threads
//! block on a lock that the waking thread still holds.

mod postponed;

use std::{
    sync::{Arc, Weak},
    task::Waker,
};

use crate::{
    Offset,
    sync::{
        Mutex,
        atomic::{
            AtomicU64, AtomicUsize,
            Ordering::{Acquire, Release, SeqCst},
            fence,
        },
        lock,
    },
};

pub use postponed::Postponed;
#[cfg(not(target_family = "wasm"))]
pub(crate) use postponed::wake_each;
#[cfg(not(target_family = "wasm"))]
pub use waiting::Sleeper;
#[cfg(any(not(target_family = "wasm"), feature = "stream"))]
pub use waiting::Waiting;

/// The subscriptions of a log.
#[derive(Debug, Default)]
pub struct Subscribers {
    /// The number of subscriptions that wait or are about to wait.
    waiting: AtomicUsize,
    wakers: Arc<Mutex<Wakers>>,
    truncations: Mutex<Vec<Weak<Truncation>>>,
}

#[derive(Debug, Default)]
struct Wakers {
    /// The number of wakers that were ever registered.
    #[cfg(any(not(target_family = "wasm"), feature = "stream"))]
    count: u64,
    /// The registered wakers, each with its registration number, in ascending order.
    left: Vec<(u64, Waker)>,
    /// Whether a thread has postponed waking them.
    is_owed: bool,
}

/// The lowest offset to which the log was truncated since the subscription last checked.
#[derive(Debug)]
pub struct Truncation(AtomicU64);

/// The value that means no truncation.
const NONE: u64 = u64::MAX;

impl Subscribers {
    /// Wakes all waiting subscriptions, as soon as this thread has no [`Postponed`] guard. The caller must have
    /// published the change by a `SeqCst` operation.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub fn wake(&self) {
        if self.waiting.load(SeqCst) > 0 {
            self.wake_all();
        }
    }

    /// Wakes all waiting subscriptions, even if the change was not published by a `SeqCst` operation.
    pub(crate) fn wake_with_fence(&self) {
        fence(SeqCst);
        self.wake();
    }

    #[cold]
    fn wake_all(&self) {
        postponed::wake(&self.wakers);
    }

    /// Carries out a wake-up that another thread has [postponed](Postponed), perhaps for the whole of a long removal.
    pub(crate) fn wake_if_owed(&self) {
        if self.waiting.load(SeqCst) > 0 && lock(&self.wakers).is_owed {
            self.wake_all();
        }
    }

    /// Registers a subscription or a rewrite, and returns the slot through which it is notified of truncations.
    pub fn watch_truncations(&self) -> Arc<Truncation> {
        let truncation = Arc::new(Truncation(NONE.into()));
        let mut truncations = lock(&self.truncations);
        if truncations.len() == truncations.capacity() {
            truncations.retain(|other| other.strong_count() > 0);
            // Leave as many free places, so that not every scan repeats this.
            let count = truncations.len();
            truncations.reserve(count);
        }
        truncations.push(Arc::downgrade(&truncation));
        truncation
    }

    /// Tells all subscriptions that the records from `next` on were truncated.
    ///
    /// Each truncation calls this twice: before new records can appear at these offsets, and after the old ones have
    /// become unreadable. The second call is for a subscription that seeks back and rereads old records in between.
    pub fn notify_truncated(&self, next: Offset) {
        for truncation in lock(&self.truncations).iter().filter_map(Weak::upgrade) {
            truncation.note(next);
        }
        self.wake_with_fence();
    }

    #[cfg(test)]
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(SeqCst)
    }

    #[cfg(test)]
    pub(crate) fn known(&self) -> usize {
        lock(&self.truncations).len()
    }
}

impl Truncation {
    /// Notes a truncation that only this watcher has found.
    pub fn note(&self, next: Offset) {
        self.0.fetch_min(next.0, Release);
    }

    #[inline]
    pub(crate) fn is_pending(&self) -> bool {
        self.0.load(Acquire) != NONE
    }

    /// Like [`Truncation::take`], but keeps the offset.
    pub fn peek(&self) -> Option<Offset> {
        Some(Offset(self.0.load(Acquire))).filter(|to| to.0 != NONE)
    }

    /// Returns the lowest offset to which the log was truncated since the last call.
    pub fn take(&self) -> Option<Offset> {
        self.is_pending()
            .then(|| Offset(self.0.swap(NONE, Acquire)))
            .filter(|to| to.0 != NONE)
    }
}

/// Waiting for records, which needs either threads or an async executor.
#[cfg(any(not(target_family = "wasm"), feature = "stream"))]
mod waiting {
    #[cfg(not(target_family = "wasm"))]
    use std::task::Wake;
    use std::{sync::Arc, task::Waker};

    use super::{Subscribers, lock};
    #[cfg(not(target_family = "wasm"))]
    use crate::sync::{
        Instant,
        atomic::{
            AtomicBool,
            Ordering::{Acquire, Release},
        },
        thread::{self, Thread},
    };
    use crate::sync::{
        atomic::{
            Ordering::{Relaxed, SeqCst},
            fence,
        },
        process::OwningProcess,
    };

    /// The registration of a waker, which is woken at most once. After registering, the caller must check for new
    /// records once more before it sleeps.
    #[derive(Debug)]
    pub struct Waiting {
        subscribers: Arc<Subscribers>,
        number: u64,
        process: OwningProcess,
    }

    impl Waiting {
        /// Registers `waker` until this is dropped.
        pub fn begin(subscribers: &Arc<Subscribers>, waker: Waker) -> Self {
            subscribers.waiting.fetch_add(1, SeqCst);
            let mut wakers = lock(&subscribers.wakers);
            let number = wakers.count;
            wakers.count += 1;
            wakers.left.push((number, waker));
            drop(wakers);
            fence(SeqCst);
            Self {
                subscribers: Arc::clone(subscribers),
                number,
                process: OwningProcess::default(),
            }
        }

        /// Returns whether the registered waker was woken. If it was not, replaces it with `waker`.
        #[cfg(feature = "stream")]
        pub(crate) fn is_woken_or(&self, waker: &Waker) -> bool {
            let mut wakers = lock(&self.subscribers.wakers);
            let Ok(at) = wakers.position(self.number) else {
                return true;
            };
            let left = &mut wakers.left[at].1;
            let before = (!left.will_wake(waker)).then(|| std::mem::replace(left, waker.clone()));
            drop(wakers);
            // Drop the old waker outside the lock: dropping it may drop its task, and with it another `Waiting`, whose
            // destructor takes the lock.
            drop(before);
            false
        }
    }

    impl super::Wakers {
        fn position(&self, number: u64) -> Result<usize, usize> {
            self.left
                .binary_search_by_key(&number, |(number, _)| *number)
        }
    }

    impl Drop for Waiting {
        fn drop(&mut self) {
            if !self.process.is_current() {
                return;
            }
            let subscribers = &self.subscribers;
            let mut wakers = lock(&subscribers.wakers);
            let left = wakers.position(self.number);
            let left = left.ok().map(|at| wakers.left.remove(at));
            drop(wakers);
            drop(left);
            subscribers.waiting.fetch_sub(1, Relaxed);
        }
    }

    /// A thread that sleeps until it is woken.
    #[cfg(not(target_family = "wasm"))]
    #[derive(Debug)]
    pub struct Sleeper {
        thread: Thread,
        woken: AtomicBool,
    }

    #[cfg(not(target_family = "wasm"))]
    impl Sleeper {
        /// Returns a sleeper for the calling thread.
        pub fn new() -> Arc<Self> {
            Arc::new(Self {
                thread: thread::current(),
                woken: false.into(),
            })
        }

        /// Sleeps until the thread is woken, or until the given time.
        pub fn sleep(&self, until: Option<Instant>) {
            // The thread may have been unparked for another reason.
            while !self.woken.load(Acquire) {
                let Some(until) = until else {
                    thread::park();
                    continue;
                };
                let left = until.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return;
                }
                thread::park_timeout(left);
            }
        }
    }

    #[cfg(not(target_family = "wasm"))]
    impl Wake for Sleeper {
        fn wake(self: Arc<Self>) {
            self.woken.store(true, Release);
            self.thread.unpark();
        }
    }
}
