//! The program `proglog`: a command line and a server. As a library, it opens a server's logs from Rust:
//!
//! * `Home::nats` opens a log on NATS, with the Cargo feature `nats`.
//! * [`journal::wait_for_stream`] waits until a stream's directory has the records that its server has acknowledged.
//!
//! To embed a log, use the crate `proglog` or `proglog-sandbox`.

#[doc(no_inline)]
pub use proglog_engine::{Engine, Error, ErrorKind, Mode, Result};
#[cfg(feature = "nats")]
#[doc(inline)]
pub use proglog_nats::{NatsCluster, NatsOptions};
#[doc(inline)]
pub use proglog_server::Home;

/// The journal, in which a server keeps the newest records of its streams.
pub mod journal {
    #[doc(inline)]
    pub use proglog_server::journal::wait_for_stream;
}
