//! Keeps a writer's lock from forked children.
//!
//! A child shares its parent's descriptors, and with them their locks. If it kept them, the directory would stay locked
//! after the parent's exit, even for that child. It could not close them later either: a thread that the fork has lost
//! may own the log, and closing a lock file also releases any lock that the child has taken on it meanwhile. So all
//! locks are kept in one table, which a child empties as it begins.

use std::{
    cell::Cell,
    collections::BTreeMap,
    mem::ManuallyDrop,
    path::Path,
    sync::{Mutex, MutexGuard, Once, PoisonError},
    thread,
    time::{Duration, Instant},
};

use super::DirectoryLock;
use crate::{Error, Result, sync::process::OwningProcess};

/// For this long after a fork, a child waits for a lock. A daemon's parent is usually still exiting.
const PARENT_EXIT_MAX: Duration = Duration::from_secs(1);
const POLL_EVERY: Duration = Duration::from_millis(2);

static LOCKS: Mutex<Locks> = Mutex::new(Locks {
    held: BTreeMap::new(),
    count: 0,
    forked_at: None,
});

thread_local! {
    /// Keeps [`LOCKS`] locked while this thread forks.
    static FORKING: Cell<Option<ManuallyDrop<MutexGuard<'static, Locks>>>> = const { Cell::new(None) };
}

struct Locks {
    /// The locks by their numbers. Those of an ancestor are `None`.
    held: BTreeMap<u64, Option<DirectoryLock>>,
    count: u64,
    /// When this process or an ancestor was last forked from one that held a lock.
    forked_at: Option<Instant>,
}

/// A [`DirectoryLock`] that forked children do not share.
#[derive(Debug)]
pub(super) struct WriterLock {
    number: u64,
    keeps_out_all: bool,
}

impl WriterLock {
    /// Like [`DirectoryLock::acquire`], but gives the parent of a new child time to exit.
    pub(super) fn acquire(directory: &Path) -> Result<Self> {
        handle_forks();
        let is_new_child = || (locks().forked_at).is_some_and(|it| it.elapsed() < PARENT_EXIT_MAX);
        let lock = loop {
            match DirectoryLock::acquire(directory) {
                Err(Error::Locked { .. }) if is_new_child() => thread::sleep(POLL_EVERY),
                lock => break lock?,
            }
        };
        let (keeps_out_all, mut locks) = (lock.keeps_out_all(), locks());
        let number = locks.count;
        locks.count += 1;
        locks.held.insert(number, Some(lock));
        Ok(Self {
            number,
            keeps_out_all,
        })
    }

    /// See [`DirectoryLock::keeps_out_all`].
    pub(super) fn keeps_out_all(&self) -> bool {
        self.keeps_out_all
    }
}

impl Drop for WriterLock {
    fn drop(&mut self) {
        let lock = locks().held.remove(&self.number);
        // Release it outside the table's mutex, because a file server may take long.
        drop(lock);
    }
}

fn locks() -> MutexGuard<'static, Locks> {
    LOCKS.lock().unwrap_or_else(PoisonError::into_inner)
}

#[allow(unsafe_code, reason = "the call has no safe function")]
fn handle_forks() {
    extern "C" fn before() {
        FORKING.set(Some(ManuallyDrop::new(locks())));
    }
    extern "C" fn in_parent() {
        drop(FORKING.take().map(ManuallyDrop::into_inner));
    }
    extern "C" fn in_child() {
        if let Some(mut locks) = FORKING.take().map(ManuallyDrop::into_inner) {
            // Dropping another process's lock only closes its descriptors.
            if locks.held.values_mut().filter_map(Option::take).count() > 0 {
                locks.forked_at = Some(Instant::now());
            }
        }
    }
    static REGISTER: Once = Once::new();
    REGISTER.call_once(|| {
        // A child runs its handlers in the order of their registration, and must first learn that it owns nothing.
        let _ = OwningProcess::default();
        // SAFETY: the child only closes descriptors, reads the clock and unlocks a mutex that its thread has locked. That
        // is allowed between `fork` and `exec`.
        unsafe { libc::pthread_atfork(Some(before), Some(in_parent), Some(in_child)) };
    });
}
