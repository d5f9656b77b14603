//! Copies of logs and servers: snapshots, their restoration, and the state that travels with copied records.

pub(crate) mod backlog;
pub(super) mod effects;
pub(crate) mod shared_sync;
pub(crate) mod snapshot;
pub(super) mod state;
