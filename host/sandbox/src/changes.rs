//! Wakes the subscriptions of a log.

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Condvar, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::Waker,
    time::Duration,
};

use proglog_engine::lock;

/// The changes of one log, across all its guests. They are counted only while a subscription waits.
#[derive(Default)]
pub(super) struct Changes {
    watchers: AtomicUsize,
    watched: Mutex<Watched>,
    changed: Condvar,
    /// How often a subscription has found nothing and begun to wait.
    #[cfg(test)]
    pub(super) waits: AtomicUsize,
}

#[derive(Default)]
struct Watched {
    count: u64,
    /// The tasks that wait for the next change, by the number of their registration.
    wakers: BTreeMap<u64, Waker>,
}

/// Notices all changes after its creation. So create it first, then check the log, and only then wait.
pub(super) struct ChangeWatch<'a> {
    changes: &'a Changes,
    seen: u64,
}

impl Changes {
    /// Wakes the waiting subscriptions. Call it after the change has become visible.
    #[inline]
    pub(super) fn note(&self) {
        if self.watchers.load(SeqCst) > 0 {
            self.wake();
        }
    }

    fn wake(&self) {
        let mut watched = lock(&self.watched);
        watched.count += 1;
        let wakers = mem::take(&mut watched.wakers);
        drop(watched);
        self.changed.notify_all();
        wakers.into_values().for_each(Waker::wake);
    }

    pub(super) fn watch(&self) -> ChangeWatch<'_> {
        self.watchers.fetch_add(1, SeqCst);
        let seen = lock(&self.watched).count;
        ChangeWatch {
            changes: self,
            seen,
        }
    }
}

impl ChangeWatch<'_> {
    /// Sleeps until the log has changed, but no longer than `timeout`.
    pub(super) fn wait(self, timeout: Duration) {
        #[cfg(test)]
        self.changes.waits.fetch_add(1, SeqCst);
        let Changes {
            watched, changed, ..
        } = self.changes;
        drop(changed.wait_timeout_while(lock(watched), timeout, |it| it.count == self.seen));
    }
}

impl Drop for ChangeWatch<'_> {
    fn drop(&mut self) {
        self.changes.watchers.fetch_sub(1, SeqCst);
    }
}

#[cfg(feature = "stream")]
pub(super) use self::registration::Registration;

#[cfg(feature = "stream")]
mod registration {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicU64, Ordering::SeqCst},
        },
        task::Waker,
    };

    use super::{Changes, lock};

    /// Wakes a task at the next change, unless it is dropped before. Create it first, and then check the log.
    pub(crate) struct Registration {
        changes: Arc<Changes>,
        number: u64,
    }

    impl Registration {
        pub(crate) fn new(changes: &Arc<Changes>, waker: Waker) -> Self {
            static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
            let (changes, number) = (Arc::clone(changes), NEXT_NUMBER.fetch_add(1, SeqCst));
            changes.watchers.fetch_add(1, SeqCst);
            lock(&changes.watched).wakers.insert(number, waker);
            Self { changes, number }
        }
    }

    impl Drop for Registration {
        fn drop(&mut self) {
            // Drop the waker after the lock, because it may drop its task.
            let _waker = lock(&self.changes.watched).wakers.remove(&self.number);
            self.changes.watchers.fetch_sub(1, SeqCst);
        }
    }
}
