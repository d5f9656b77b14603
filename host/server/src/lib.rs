//! The server of `proglog-host`: served logs, the streams on top of them, and their routes. Use it through that crate.

mod access;
mod blocking;
mod budget;
mod error;
mod home;
pub mod http;
pub mod journal;
pub mod metadata;
mod metrics;
mod mirror;
mod served;
#[cfg(test)]
mod simulator;
mod streams;

use proglog_engine::{
    Copies, Engine, Error, ErrorKind, Mode, Result, copy, lock, random, wire::posted,
};

use crate::error::{Outcome, ServerError};

pub use access::{Token, Tokens};
pub use budget::limit_memory;
pub use home::{EngineKind, Home, open, open_telling};
pub use mirror::{Mirror, Mirrored};
pub use streams::{StreamLimits, Streams, snapshot_streams};
