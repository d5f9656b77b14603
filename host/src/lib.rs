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

pub use proglog_abi::Conflict;
#[doc(inline)]
pub use proglog_engine::{
    Copies, Engine, Error, ErrorKind, Mode, Records, RemoteAccess, RemoteLog, Result, Subscription,
};
#[doc(inline)]
pub use proglog_modules::{browser_js, browser_wasm, guest_wasm};
#[cfg(feature = "nats")]
#[doc(inline)]
pub use proglog_nats::{NatsCluster, NatsOptions};
#[cfg(feature = "postgres")]
#[doc(inline)]
pub use proglog_postgres::{PostgresDatabase, PostgresOptions};
#[doc(inline)]
pub use proglog_sandbox::{Limits, WasmLog};
#[doc(hidden)]
pub use proglog_server::positions;
#[doc(inline)]
pub use proglog_server::{
    CopiedStreams, DirectoryCopy, EngineKind, Home, IdentityProvider, Mirror, Mirrored,
    ProviderKeys, Quota, Quotas, Restored, Rights, StreamLimits, Streams, Token, Tokens,
    WriteRules, http, journal, limit_memory, metadata, open, open_telling,
};
