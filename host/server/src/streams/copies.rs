//! The state that travels with copied records.

pub(super) mod effects;
pub(super) mod state;
