//! The locks, atomics, threads and monotonic clock of a log.
//!
//! These are the standard library's. Only `make shuttle` replaces them with simulated ones, so that the tests in
//! `log/interleavings.rs` decide which thread runs next. Code that bypasses this module, as the file system backend
//! does, runs there as a single step, and must not use this module while it holds a lock.

pub(crate) mod atomic_arc;
#[cfg_attr(
    target_family = "wasm",
    allow(unreachable_pub, reason = "only native programs use it")
)]
pub(crate) mod process;
#[cfg(all(test, shuttle))]
pub(crate) mod simulated;

use std::sync::PoisonError;
#[cfg(not(any(all(test, shuttle), target_family = "wasm")))]
pub(crate) use std::time::Instant;
#[cfg(not(all(test, shuttle)))]
pub(crate) use std::{
    sync::{Condvar, Mutex, MutexGuard, OnceLock, atomic},
    thread, thread_local,
};

#[cfg(all(test, shuttle))]
pub(crate) use {
    shuttle::{
        sync::{Mutex, MutexGuard, atomic},
        thread,
    },
    simulated::{Condvar, Instant, OnceLock, local_keys as thread_local},
};

/// Locks a mutex even if a thread has panicked with it, for data that is valid at every moment.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Declares statics that contain types of this module. Each simulated execution gets its own.
macro_rules! statics {
    ($(static $name:ident: $type:ty = $value:expr;)+) => {$(
        #[cfg(not(all(test, shuttle)))]
        static $name: $type = $value;
        #[cfg(all(test, shuttle))]
        shuttle::lazy_static! { static ref $name: $type = $value; }
    )+};
}
pub(crate) use statics;
