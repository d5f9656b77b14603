//! The streams that a server has in memory: how they are found, locked and evicted.

pub(super) mod claims;
pub(super) mod named;
