//! Writes snapshots and archives, and restores them.

pub(crate) mod restore;
pub(crate) mod snapshot;
