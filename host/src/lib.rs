//! Runs a proglog log in a wasm module under wasmtime, and offers it on the command line and over HTTP.
//!
//! [`WasmLog`] runs the log in a sandbox that can access one directory and nothing else. [`Engine`] is the interface
//! that it shares with the native [`proglog::Log`].
//!
//! ```
//! use proglog::{NewRecord, Offset, Options};
//! use proglog_host::{EngineKind, Mode};
//!
//! # let directory = tempfile::tempdir()?;
//! # let directory = directory.path();
//! let log = proglog_host::open(EngineKind::Wasm, directory, Mode::Write, Options::new())?;
//! log.append_batch(&[NewRecord::new("hello"), NewRecord::new("world")])?;
//! assert_eq!(log.read(Offset(1))?.value(), b"world");
//! log.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod access;
mod engines;
mod error;
mod home;
pub mod http;
mod metrics;
mod mirror;
mod page;
mod posted;
mod queue;
mod shared_sync;
mod streams;

use std::{
    hash::{BuildHasher, RandomState},
    sync::{Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

pub use access::{Token, Tokens};
#[cfg(feature = "nats")]
pub use engines::nats::{NatsCluster, NatsOptions};
pub use engines::{
    Copies, Engine, EngineKind, Limits, Mode, Records, RemoteAccess, RemoteLog, Subscription,
    WasmLog, open, open_telling,
};
pub use error::{Error, ErrorKind, Result};
pub use home::Home;
pub use mirror::{Mirror, Mirrored};
#[doc(inline)]
pub use proglog_modules::{browser_js, browser_wasm, guest_wasm};
pub use proglog_wasm::abi::Conflict;
pub use streams::{StreamLimits, Streams, snapshot_streams};

/// Locks a mutex, even if a thread panicked while it held it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns how many files this process may have open, if there is a limit.
fn descriptors_max() -> Option<u64> {
    #[cfg(unix)]
    return rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    None
}

/// Returns a random number for an id. It is not fit for secrets.
fn random() -> u64 {
    RandomState::new().hash_one(SystemTime::now())
}
