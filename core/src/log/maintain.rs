//! Operations on a whole log: truncating, skipping offsets, retention, compaction, redaction, repair, verification and snapshots.

mod compact;
mod copy;
mod redact;
mod repair;
pub(super) mod retain;
mod rewrite;
mod room;
mod skip;
#[cfg(not(target_family = "wasm"))]
mod snapshot;
mod truncate;
#[cfg(not(target_family = "wasm"))]
mod unfinished;
mod verify;

#[cfg(not(target_family = "wasm"))]
pub use self::unfinished::Unfinished;
pub use self::{
    compact::{Compacted, CompactedSegment, Compaction, LeftAlone, LeftAloneReason},
    repair::{Kept, Lost, Repair, SetAside, SetAsideReason},
    retain::AgeClock,
};
