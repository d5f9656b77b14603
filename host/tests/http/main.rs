//! Tests the server's HTTP responses, mostly without a socket.
#![cfg(unix)]

#[expect(dead_code, reason = "the core's tests use more of it")]
#[path = "../../../core/tests/log/hooked.rs"]
mod hooked;
#[path = "../shared/program/mod.rs"]
mod program;
#[path = "../shared/server/mod.rs"]
mod server;

mod clocks;
mod debug;
#[cfg(feature = "test-guests")]
mod export_calls;
mod frames;
mod live;
mod log;
mod page;
mod scan_end;
mod streams;
mod summaries;
mod unchanged;
mod unsynced;
