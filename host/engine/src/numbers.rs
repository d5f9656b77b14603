//! The numbers that version a stream. Each has its own type, so that none can be taken for another.
//!
//! All are stored and sent as plain numbers. `docs/internals/architecture.md` has them in one table.

use std::{fmt, num::NonZero};

use serde::{Deserialize, Serialize};

macro_rules! numbers {
    ($($(#[$doc:meta])* $name:ident($inner:ty);)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::LowerHex for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::LowerHex::fmt(&self.0, f)
            }
        }
    )*};
}

numbers! {
    /// Tells a stream from earlier ones of its name. Random.
    StreamId(u64);
    /// Tells a log of joined servers from all others, even from a copy of its stream.
    LogId(u64);
    /// Rises wherever an offset may get another record. It is part of every offset that a client sees.
    Life(u64);
    /// Changes with a stream's id, its gaps and its summary.
    Revision(u64);
    /// Changes when joined servers take over from a single one, or their storage may have lost commits.
    Era(u64);
    /// Drawn at each cut on joined servers. 0 before the first.
    Cut(u64);
    /// Drawn at each cut, redaction and step of a compaction on joined servers. 0 before the first.
    Rewrite(u64);
    /// An [`Era`] and a [`Cut`] in one number. It changes whenever offsets may be reused.
    History(u64);
    /// Rises with each append and each mark in a log of joined servers.
    LogVersion(u64);
    /// Changes with each write of any metadata file of one log. Always 0 on a single server.
    FilesVersion(u64);
    /// Changes with each [`Mark::Reload`](crate::joined::Mark::Reload).
    Reloads(u16);
}

/// A [`LogId`] and a [`History`] in one number. A stream of joined servers accepts appends only while its configuration has
/// the binding of its log. A server that finds another one begins a life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Binding(NonZero<u64>);

impl Life {
    /// In a client's offset, matches every life.
    pub const ANY: Self = Self(0);
}

impl Revision {
    /// Combines all that a stream's revision depends on. `gaps` is the number in `state.json`.
    #[must_use]
    pub fn of(stream: StreamId, gaps: u64, rewrite: Rewrite, summary_id: Option<u64>) -> Self {
        Self(stream.0 ^ gaps ^ rewrite.0 ^ summary_id.unwrap_or(0))
    }
}

impl History {
    #[must_use]
    pub fn of(era: Era, cut: Cut) -> Self {
        Self(era.0 ^ cut.0)
    }
}

impl Binding {
    #[must_use]
    pub fn of(log: LogId, history: History) -> Option<Self> {
        NonZero::new(log.0 ^ history.0).map(Self)
    }
}
