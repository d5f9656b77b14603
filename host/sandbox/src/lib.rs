//! Runs a log in a wasm module under wasmtime.
//!
//! Start with [`sandboxed::Log`], which has the API of [`proglog::Log`]. [`WasmLog`] is the same sandbox as an
//! [`Engine`] that reopens itself after a failure, as the server needs.

// The layers, from the lowest up. Each imports only from those before it.

mod lazy;

mod wasi;

mod guest;

mod runner;

pub mod sandboxed;

mod wasm_log;

#[cfg(test)]
#[allow(unsafe_code, reason = "as in `guest::module`")]
mod tests;

pub use proglog_engine::{Engine, Error, ErrorKind, Mode, Records, Result, Subscription};

#[doc(hidden)]
pub use self::runner::{RESTARTS, disable_read_pools};
pub use self::{guest::Limits, wasm_log::WasmLog};
