//! The files that a server keeps beside a log.

pub(crate) mod checkpoint;
pub(super) mod config;
pub(crate) mod files;
pub(crate) mod gaps;
pub(crate) mod lost;
pub(crate) mod manifest;
pub(super) mod revision;
pub(crate) mod seal;
pub(crate) mod summary;
