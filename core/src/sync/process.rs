//! Notices a `fork` without a system call.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The number of forks that have led to this process, since the first [`OwningProcess`] was created.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// The process to which a log, a lock or a thread belongs. A forked child gets a copy of each, but does not own it.
#[derive(Debug)]
pub struct OwningProcess(AtomicU32);

impl Default for OwningProcess {
    /// Returns the calling process.
    fn default() -> Self {
        #[cfg(unix)]
        count_forks();
        Self(FORKS.load(Relaxed).into())
    }
}

impl OwningProcess {
    /// Returns whether the calling process is the owner.
    #[inline]
    #[must_use]
    pub fn is_current(&self) -> bool {
        cfg!(not(unix)) || self.0.load(Relaxed) == FORKS.load(Relaxed)
    }

    /// Makes the calling process the owner.
    #[inline]
    pub fn claim(&self) {
        if !self.is_current() {
            self.0.store(FORKS.load(Relaxed), Relaxed);
        }
    }
}

#[cfg(unix)]
#[allow(unsafe_code, reason = "the call has no safe function")]
fn count_forks() {
    extern "C" fn in_child() {
        FORKS.fetch_add(1, Relaxed);
    }
    static REGISTER: std::sync::Once = std::sync::Once::new();
    // SAFETY: the handler only changes an atomic, which is allowed between `fork` and `exec`.
    REGISTER.call_once(|| _ = unsafe { libc::pthread_atfork(None, None, Some(in_child)) });
}
