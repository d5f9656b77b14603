//! The command line's ways to change streams: in the storage, without a server, or beside running servers.

pub(crate) mod direct;
pub(crate) mod offline;
pub(crate) mod online;
