//! The server of `proglog-host`: served logs, the streams on top of them, and their routes.

mod access;
mod error;
pub mod http;
mod limits;
mod log;
pub mod metadata;
mod metrics;
#[cfg(test)]
mod simulator;
mod storage;
mod streams;
mod system;
mod tools;

use proglog_engine::{Copies, Engine, Error, ErrorKind, Mode, Result, copy, lock, wire::posted};
use sha2::{Digest, Sha256};

use crate::error::{Outcome, ServerError};

pub use self::{
    access::{IdentityProvider, ProviderKeys, Rights, Token, Tokens, write_rules::WriteRules},
    limits::{
        blocking::map as map_on_threads,
        budget::limit_memory,
        quota::{Quota, Quotas},
        reserve::default_reserve_bytes,
    },
    log::{first_of_last, intact::sound_records},
    metadata::positions,
    metrics::count_dropped_lines,
    storage::home::{EngineKind, Home, open, open_telling},
    streams::{StreamLimits, Streams, segment_bytes_for},
    system::created,
    tools::{
        backup::{
            restore::{Restore, Restored, staging::remove_unpacked},
            snapshot::{
                CopiedStreams, DirectoryCopy,
                archive::{Archived, write_archive},
            },
        },
        journal,
        mirror::{Mirror, Mirrored},
    },
};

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
    if limits::blocking::is_simulated() {
        return fastrand::u64(..);
    }
    proglog_engine::random()
}
