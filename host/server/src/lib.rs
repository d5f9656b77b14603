//! The server of `proglog-host`: served logs, the streams on top of them, and their routes. Use it through that crate.

mod access;
mod blocking;
mod budget;
mod error;
mod home;
pub mod http;
pub mod journal;
mod lives;
pub mod metadata;
mod metrics;
mod mirror;
#[doc(hidden)]
pub mod positions;
mod quota;
mod reserve;
mod restore;
mod served;
#[cfg(test)]
mod simulator;
mod sound;
mod state;
mod streams;
mod system;
mod tenant;
mod write_rules;

use proglog_engine::{Copies, Engine, Error, ErrorKind, Mode, Result, copy, lock, wire::posted};
use sha2::{Digest, Sha256};

use crate::error::{Outcome, ServerError};

pub use access::{IdentityProvider, ProviderKeys, Rights, Token, Tokens};
#[doc(hidden)]
pub use blocking::map as map_on_threads;
pub use budget::limit_memory;
pub use home::{EngineKind, Home, open, open_telling};
#[doc(hidden)]
pub use metrics::count_dropped_lines;
pub use mirror::{Mirror, Mirrored};
pub use quota::{Quota, Quotas};
#[doc(hidden)]
pub use reserve::default_reserve_bytes;
pub use restore::{Restored, restore};
#[doc(hidden)]
pub use restore::{
    restore_archive, restore_with,
    staging::{check_not_unpacking, remove_unpacked},
};
#[doc(hidden)]
pub use served::first_of_last;
#[doc(hidden)]
pub use sound::sound_records;
#[doc(hidden)]
pub use streams::copies::snapshot::archive::{Archived, write_archive};
pub use streams::{
    CopiedStreams, DirectoryCopy, StreamLimits, Streams, snapshot, snapshot_streams,
};
pub use write_rules::WriteRules;

/// Returns the SHA-256 of some bytes, as hexadecimal digits.
fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// Returns the first 64 bits of the SHA-256. Unlike the standard library's hashes, it stays the same in later releases.
fn hash(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(
        Sha256::digest(bytes)
            .first_chunk()
            .copied()
            .unwrap_or_default(),
    )
}

/// Returns a random id. The simulator seeds these, because an id's length affects byte positions in the journal.
fn random() -> u64 {
    #[cfg(test)]
    if blocking::is_simulated() {
        return fastrand::u64(..);
    }
    proglog_engine::random()
}
