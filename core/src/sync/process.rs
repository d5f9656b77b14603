//! Notices a `fork` without a system call.
//!
//! A forked child gets a copy of all memory, but of only one thread. A lock that another thread held stays locked for
//! ever, so the child must ask who owns a value before it locks any part of it.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

#[cfg(not(target_family = "wasm"))]
pub use self::per_process::PerProcess;
use crate::{Error, error::BoxedError};

/// The number of forks that have led to this process, since the first [`OwningProcess`] was created.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// The process to which a log, a lock or a thread belongs. A forked child gets a copy of each, but never owns it.
#[derive(Clone, Copy, Debug)]
pub struct OwningProcess(u32);

impl Default for OwningProcess {
    /// Returns the calling process.
    fn default() -> Self {
        #[cfg(unix)]
        count_forks();
        Self(FORKS.load(Relaxed))
    }
}

impl OwningProcess {
    /// Returns whether the calling process is the owner.
    #[inline]
    #[must_use]
    pub fn is_current(self) -> bool {
        cfg!(not(unix)) || self.0 == FORKS.load(Relaxed)
    }

    /// Fails with the error for an inherited log, unless the calling process is the owner.
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    #[inline]
    pub fn check(self) -> Result<(), Error> {
        match self.is_current() {
            true => Ok(()),
            false => Err(inherited().into()),
        }
    }
}

/// Returns the error of a call on a log that the process has inherited.
#[cold]
pub(crate) fn inherited() -> BoxedError {
    let message = "the log was opened before a fork, and belongs to the parent process; open it again in this \
                   process, read-only if the parent still writes to it";
    Error::invalid(message.to_owned())
}

/// Runs `task`, and makes a `fork` wait for it, so that no child inherits its locks. It must be brief.
#[cfg(not(target_family = "wasm"))]
pub fn without_fork<T>(task: impl FnOnce() -> T) -> T {
    struct Unlock;
    impl Drop for Unlock {
        fn drop(&mut self) {
            allow_forks();
        }
    }
    #[cfg(unix)]
    count_forks();
    delay_forks();
    let _unlock = Unlock;
    task()
}

/// Set during a `fork`, and during a task of [`without_fork`]. A mutex could not be unlocked without its guard.
#[cfg(not(target_family = "wasm"))]
static DELAYS_FORKS: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);

#[cfg(not(target_family = "wasm"))]
extern "C" fn delay_forks() {
    while DELAYS_FORKS.swap(true, std::sync::atomic::Ordering::Acquire) {
        std::thread::sleep(std::time::Duration::from_micros(50));
    }
}

#[cfg(not(target_family = "wasm"))]
extern "C" fn allow_forks() {
    DELAYS_FORKS.store(false, std::sync::atomic::Ordering::Release);
}

#[cfg(unix)]
#[allow(unsafe_code, reason = "the call has no safe function")]
fn count_forks() {
    extern "C" fn in_child() {
        FORKS.fetch_add(1, Relaxed);
        allow_forks();
    }
    static REGISTER: std::sync::Once = std::sync::Once::new();
    // SAFETY: the child's handler only changes atomics, which is allowed between `fork` and `exec`.
    let register =
        || unsafe { libc::pthread_atfork(Some(delay_forks), Some(allow_forks), Some(in_child)) };
    REGISTER.call_once(|| _ = register());
}

#[cfg(not(target_family = "wasm"))]
#[allow(unsafe_code, reason = "a fork may leave any lock locked")]
mod per_process {
    use std::{
        ptr,
        sync::atomic::{
            AtomicPtr,
            Ordering::{AcqRel, Acquire},
        },
    };

    use super::OwningProcess;

    /// A global value that a forked child creates again, such as the state of a thread that all logs share.
    #[derive(Debug)]
    pub struct PerProcess<T> {
        /// Null, or a value that is never changed or freed.
        latest: AtomicPtr<(OwningProcess, T)>,
        create: fn() -> T,
    }

    impl<T: Send + Sync> PerProcess<T> {
        /// `create` must be cheap. If threads call it at the same time, only one result is used.
        pub const fn new(create: fn() -> T) -> Self {
            let latest = AtomicPtr::new(ptr::null_mut());
            Self { latest, create }
        }

        /// Returns the value of the calling process. Takes no lock.
        #[inline]
        pub fn get(&self) -> &T {
            loop {
                let latest = self.latest.load(Acquire);
                // SAFETY: the pointer is null, or comes from `Box::into_raw` and is never freed.
                match unsafe { latest.as_ref() } {
                    Some((process, value)) if process.is_current() => return value,
                    _ => self.replace(latest),
                }
            }
        }

        #[cold]
        fn replace(&self, old: *mut (OwningProcess, T)) {
            let new = Box::into_raw(Box::new((OwningProcess::default(), (self.create)())));
            // If another thread was faster, `new` is leaked.
            let _ = self.latest.compare_exchange(old, new, AcqRel, Acquire);
        }
    }
}
