//! The methods that remove records, and those that check, repair and copy a whole log.

// In the order of the documentation, as in `log.rs`.
mod truncate;

mod retain;

mod compact;
#[cfg(feature = "internals")]
mod compress;
mod redact;
mod verify;

mod repair;
#[cfg(not(target_family = "wasm"))]
mod snapshot;
#[cfg(not(target_family = "wasm"))]
mod unfinished;

pub use self::{
    compact::{Compacted, CompactedSegment, Compaction, LeftAlone, LeftAloneReason},
    repair::{Kept, Lost, Repair, SetAside, SetAsideReason},
};
#[cfg(not(target_family = "wasm"))]
pub use self::{
    snapshot::{HeldFile, HeldLog},
    unfinished::Unfinished,
};
