//! Gaps: offsets that were removed from a log on purpose.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::Offset;

/// A range of offsets that were removed on purpose. In the store, a single frame with a checksum replaces them, so a
/// gap is not damage. Reading one of these offsets returns [`Error::Gap`](crate::Error::Gap), and iterators skip
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Gap {
    /// The first offset of the gap.
    pub first: Offset,
    /// The last offset of the gap.
    pub last: Offset,
    /// Why the offsets were removed.
    pub cause: GapCause,
}

/// The reason why offsets were removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GapCause {
    /// The record was compacted: a later record has the same key, or deleted it.
    #[error("was compacted: a later record has the same key, or deleted it")]
    Compacted,
    /// The record was damaged and could not be recovered, so it was replaced by a gap.
    #[error("was lost: its record was damaged and could not be recovered")]
    Lost,
    /// The offset was skipped when the log was written: see [`Log::skip_to`](crate::Log::skip_to).
    #[error("was left out when the log was written")]
    Skipped,
    /// The record was removed on request: see [`Log::redact`](crate::Log::redact).
    #[error("was redacted: its bytes were removed on request")]
    Redacted,
    /// A reason that this version does not know. Contains the number that the frame stores for it.
    #[error("was removed for a reason unknown to this version ({0})")]
    Other(u32),
}

impl Gap {
    /// Returns the gap `first..next`, which must not be empty.
    pub(crate) fn new(first: Offset, next: Offset, cause: GapCause) -> Self {
        debug_assert!(first < next);
        let last = Offset(next.0.saturating_sub(1)).max(first);
        Self { first, last, cause }
    }

    /// Creates a gap that covers `offsets`. Returns `None` if the range is empty or includes `u64::MAX`, which is not a
    /// valid offset.
    #[must_use]
    pub fn of(offsets: RangeInclusive<Offset>, cause: GapCause) -> Option<Self> {
        let (first, last) = offsets.into_inner();
        (first <= last && last.0 < u64::MAX).then_some(Self { first, last, cause })
    }

    /// Returns the offset after the gap.
    #[must_use]
    pub fn next(&self) -> Offset {
        self.last.next()
    }

    /// Returns the number of offsets in the gap.
    #[must_use]
    pub fn offsets(&self) -> u64 {
        self.next().since(self.first)
    }

    /// Returns whether `offset` is in the gap.
    #[must_use]
    pub fn contains(&self, offset: Offset) -> bool {
        (self.first..=self.last).contains(&offset)
    }
}

impl GapCause {
    /// Returns the numeric code that a gap frame stores for this cause.
    #[must_use]
    pub fn code(self) -> u32 {
        match self {
            Self::Compacted => 1,
            Self::Lost => 2,
            Self::Skipped => 3,
            Self::Redacted => 4,
            Self::Other(code) => code,
        }
    }

    /// Returns the cause for a gap frame's numeric `code`.
    #[must_use]
    pub fn of(code: u32) -> Self {
        match code {
            1 => Self::Compacted,
            2 => Self::Lost,
            3 => Self::Skipped,
            4 => Self::Redacted,
            other => Self::Other(other),
        }
    }
}
