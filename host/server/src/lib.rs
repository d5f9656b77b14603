//! The server of `proglog-host`: served logs, the streams on top of them, and their routes. Use it through that crate.

mod access;
mod home;
pub mod http;
mod metrics;
mod mirror;
mod queue;
mod shared_sync;
mod streams;

use proglog_engine::{
    Copies, Engine, Error, ErrorKind, Mode, Result, copy, lock, random, read_on, wire::posted,
};

pub use access::{Token, Tokens};
pub use home::{EngineKind, Home, open, open_telling};
pub use mirror::{Mirror, Mirrored};
pub use streams::{StreamLimits, Streams, snapshot_streams};

/// Returns how many files this process may have open, if there is a limit.
fn descriptors_max() -> Option<u64> {
    #[cfg(unix)]
    return rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    None
}
