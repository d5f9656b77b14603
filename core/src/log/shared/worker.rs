//! A background thread that runs only while it has tasks. `background.rs` has the code that such threads run.

#![cfg_attr(
    target_family = "wasm",
    allow(unreachable_pub, reason = "only native programs use it")
)]

#[cfg(not(target_family = "wasm"))]
pub(crate) mod alarm;

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::sync::{
    Condvar, Mutex, MutexGuard, OnceLock,
    atomic::{
        AtomicBool,
        Ordering::{Acquire, Release},
    },
    lock, thread,
    thread::JoinHandle,
};

/// Starts the thread of a [`Worker`]. Returns `None` if that is not possible now.
type Spawn = Box<dyn Fn() -> Option<JoinHandle<()>> + Send + Sync + UnwindSafe + RefUnwindSafe>;

/// The pending tasks `T` of a background thread, and that thread if it is running.
#[derive(Default)]
pub struct Worker<T> {
    /// Empty if the log has no threads.
    spawn: OnceLock<Spawn>,
    is_running: AtomicBool,
    inbox: Mutex<Inbox<T>>,
    changed: Condvar,
}

/// What the lock of a [`Worker`] protects.
#[derive(Default)]
pub struct Inbox<T> {
    /// What the thread has to do.
    pub tasks: T,
    /// Whether the thread must end, and no other may start.
    pub is_stopped: bool,
    thread: Option<JoinHandle<()>>,
}

impl<T> Worker<T> {
    /// Adds tasks, and starts the thread if necessary. Returns `false` if there is no thread: the caller then has to
    /// do the work.
    pub fn submit(&self, add: impl FnOnce(&mut T)) -> bool {
        let Some(spawn) = self
            .spawn
            .get()
            .filter(|_| cfg!(not(target_family = "wasm")))
        else {
            return false;
        };
        let mut inbox = self.lock();
        if inbox.is_stopped {
            return false;
        }
        if inbox.thread.is_none() {
            let Some(thread) = spawn() else { return false };
            inbox.thread = Some(thread);
            self.is_running.store(true, Release);
        }
        add(&mut inbox.tasks);
        self.changed.notify_all();
        true
    }

    /// Returns whether the log is allowed to start this thread.
    pub(crate) fn is_enabled(&self) -> bool {
        self.spawn.get().is_some()
    }

    /// Returns whether the thread exists. That changes only under the lock.
    pub fn is_running(&self) -> bool {
        self.is_running.load(Acquire)
    }

    /// Stops the thread for good, and waits until it has finished its current task.
    pub fn stop(&self) {
        let mut inbox = self.lock();
        inbox.is_stopped = true;
        let thread = inbox.thread.take();
        drop(inbox);
        self.changed.notify_all();
        // Waking a task can drop the log's last handle on this very thread.
        if let Some(thread) = thread.filter(can_be_joined) {
            // Ignore errors: a thread that panicked has already poisoned the log.
            let _ = thread.join();
        }
        self.is_running.store(false, Release);
    }

    /// Locks the tasks.
    pub fn lock(&self) -> MutexGuard<'_, Inbox<T>> {
        lock(&self.inbox)
    }
}

#[cfg(not(target_family = "wasm"))]
impl<T> Worker<T> {
    /// Allows the worker to start its thread.
    pub fn enable(&self, spawn: Spawn) {
        let _ = self.spawn.set(spawn);
    }

    /// Returns the condition variable on which the thread waits for tasks, with the guard of [`Worker::lock`].
    pub fn changed(&self) -> &Condvar {
        &self.changed
    }

    /// Detaches the calling thread, which must then return. The next task starts another.
    pub fn detach(&self, inbox: &mut Inbox<T>) {
        inbox.thread = None;
        self.is_running.store(false, Release);
    }
}

/// Returns `false` for the calling thread.
fn can_be_joined(thread: &JoinHandle<()>) -> bool {
    cfg!(target_family = "wasm") || thread.thread().id() != thread::current().id()
}
