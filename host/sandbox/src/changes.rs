//! Wakes the subscriptions of a log.

use std::{
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog::embed::Subscribers;
use proglog_engine::lock;

/// The changes of one log, across all its guests. They are counted only while a subscription waits.
#[derive(Default)]
pub(super) struct Changes {
    watchers: AtomicUsize,
    count: Mutex<u64>,
    changed: Condvar,
    /// The wakers of streams. They are user code, so hold a [`Postponed`](proglog::embed::Postponed) guard with any lock.
    pub(super) streams: Arc<Subscribers>,
    /// How often a subscription has found nothing and begun to wait.
    #[cfg(test)]
    pub(super) waits: AtomicUsize,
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
            *lock(&self.count) += 1;
            self.changed.notify_all();
        }
        self.streams.wake();
    }

    pub(super) fn watch(&self) -> ChangeWatch<'_> {
        self.watchers.fetch_add(1, SeqCst);
        let seen = *lock(&self.count);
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
        let Changes { count, changed, .. } = self.changes;
        drop(changed.wait_timeout_while(lock(count), timeout, |count| *count == self.seen));
    }
}

impl Drop for ChangeWatch<'_> {
    fn drop(&mut self) {
        self.changes.watchers.fetch_sub(1, SeqCst);
    }
}
