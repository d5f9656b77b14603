//! Works on a server's data from outside the server: direct access, backup and restore, mirrors, and verification.

pub(crate) mod backlog;
pub(crate) mod backup;
pub(crate) mod commands;
pub mod journal;
pub(crate) mod mirror;
pub(crate) mod shared_sync;
pub(crate) mod strays;
pub(crate) mod verify;
