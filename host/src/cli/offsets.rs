//! Ranges of offsets in summaries and messages.

use std::{fmt, ops::Range};

use proglog::Offset;
use serde::Serialize;

/// An inclusive range of offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Stretch {
    pub(crate) first: Offset,
    pub(crate) last: Offset,
}

impl Stretch {
    /// Converts a range that is not empty.
    pub(crate) fn of(offsets: Range<Offset>) -> Self {
        let (first, last) = (offsets.start, Offset(offsets.end.0.saturating_sub(1)));
        Self { first, last }
    }
}

/// Formats the offsets as `record 3` or `records 3..=4`.
impl fmt::Display for Stretch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => write!(f, "record {}", self.first),
            false => write!(f, "records {}..={}", self.first, self.last),
        }
    }
}

/// The count and offset range of the records appended so far. The range may also contain other writers' records.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Appended {
    /// The first and the last offset.
    pub(crate) offsets: Option<Stretch>,
    pub(crate) records: u64,
}

impl Appended {
    pub(crate) fn add(&mut self, offsets: &Range<Offset>) {
        self.include(&Self {
            offsets: Some(Stretch::of(offsets.clone())),
            records: offsets.end.since(offsets.start),
        });
    }

    pub(crate) fn include(&mut self, other: &Self) {
        let both = self.offsets.zip(other.offsets);
        let both = both.map(|(a, b)| Stretch {
            first: a.first.min(b.first),
            last: a.last.max(b.last),
        });
        self.offsets = both.or(self.offsets).or(other.offsets);
        self.records += other.records;
    }
}
