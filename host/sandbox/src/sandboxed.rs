//! The API of [`proglog`], with a [`Log`] that runs in the sandbox.
//!
//! To move a program into the sandbox, import from this module instead of `proglog`. It has its own [`Log`], [`Scan`],
//! [`Subscription`] and [`Consumer`], and re-exports everything else.
//!
//! ```
//! # let directory = tempfile::tempdir()?;
//! use proglog_sandbox::sandboxed::{Log, NewRecord, Offset, Options}; // instead of `use proglog::{…}`
//!
//! let log = Log::open(&directory, Options::new())?;
//! let offset = log.append(NewRecord::new("paid").key("order-7"))?;
//! log.append_batch(["picked", "packed", "sent"])?;
//! assert_eq!(log.scan(offset + 1..).count(), 3);
//! log.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! The manual's page "Run a log in wasmtime" lists the differences that remain.

mod append;
mod consumer;
mod engine;
mod maintenance;
mod open;
mod read;
mod scan;
mod subscription;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::{Arc, atomic::AtomicU64},
};

#[doc(no_inline)]
pub use proglog::*;

pub use self::{consumer::Consumer, scan::Scan, subscription::Subscription};
#[cfg(feature = "stream")]
pub use self::{consumer::ConsumerStream, subscription::SubscriptionStream};
pub use crate::guest::Limits;
use crate::runner::Runner;

/// An append-only, durable log that runs as a wasm module. The module can access the log's directory and nothing else,
/// and its memory and time are [limited](Limits).
///
/// Each method behaves like the method of [`proglog::Log`] that has its name, and returns the same errors. A `Log` is a
/// handle, and its clones share one open log.
///
/// # If the module fails
///
/// If the module traps, returns invalid data or exceeds its time limit, the call fails with [`Error::Io`]. A writable
/// log is then poisoned, as after a failed write or sync: it can be read, but changes fail with [`Error::Poisoned`] until
/// it is closed and opened again. Records that were only [buffered](Durability::Buffered) may be lost.
#[derive(Clone)]
pub struct Log {
    handle: Arc<Handle>,
}

/// What the clones of a log own. Background threads and subscriptions own less, so they do not keep the log open.
struct Handle {
    runner: Arc<Runner>,
    recovery_report: report::Report,
    /// The offsets that were last returned, for when no guest can tell them.
    lowest: AtomicU64,
    next: AtomicU64,
    durable: AtomicU64,
}

impl Log {
    /// Returns the runner, unless this is a forked child's copy of a writable log.
    #[inline]
    pub(crate) fn runner(&self) -> Result<&Arc<Runner>> {
        let runner = &self.handle.runner;
        runner.check_owner().map(|()| runner)
    }

    /// Runs a call that changes the log, after the awaited appends have ended.
    fn change<T>(&self, call: impl FnOnce(&Runner) -> Result<T>) -> Result<T> {
        let runner = self.runner()?;
        runner.finish_awaited();
        let _wakes = proglog::embed::Postponed::begin();
        runner.check_poisoned()?;
        call(runner)
    }
}

// A panic during a call discards the guest and poisons the log, so no later call sees a broken state.
impl UnwindSafe for Log {}
impl RefUnwindSafe for Log {}
impl UnwindSafe for Scan<'_> {}
impl RefUnwindSafe for Scan<'_> {}
impl UnwindSafe for Subscription {}
impl RefUnwindSafe for Subscription {}
#[cfg(feature = "stream")]
impl UnwindSafe for SubscriptionStream {}
#[cfg(feature = "stream")]
impl RefUnwindSafe for SubscriptionStream {}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("directory", &self.handle.runner.sandbox.directory)
            .field("lowest_offset", &self.lowest_offset().0)
            .field("next_offset", &self.next_offset().0)
            .field("read_only", &self.is_read_only())
            .field("poisoned", &self.check_poisoned().is_err())
            .finish_non_exhaustive()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Ignore errors: the next open recovers the log.
        let _ = self.runner.close();
        self.runner.stop_timers();
    }
}
