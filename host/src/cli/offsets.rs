//! Ranges of offsets in summaries and messages.

use std::{fmt, ops::Range};

use proglog::Offset;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::text::count;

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
        let new = Stretch::of(offsets.clone());
        let all = self.offsets.get_or_insert(new);
        (all.first, all.last) = (all.first.min(new.first), all.last.max(new.last));
        self.records += offsets.end.since(offsets.start);
    }

    /// Forgets the records from `next` on, and returns whether there were any. Among other writers' records, the new
    /// count may be too high.
    pub(crate) fn cut(&mut self, next: Offset) -> bool {
        let Some(Stretch { first, .. }) = self.offsets.filter(|it| next <= it.last) else {
            return false;
        };
        self.offsets = (first < next).then(|| Stretch::of(first..next));
        self.records = self.records.min(next.0.saturating_sub(first.0));
        true
    }

    pub(crate) fn to_json(self) -> Value {
        let (first, last) = self.offsets.map(|it| (it.first, it.last)).unzip();
        json!({ "first": first, "last": last, "records": self.records })
    }
}

/// Formats the records as `3..=4 (2 records)`, or `nothing`.
impl fmt::Display for Appended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.offsets {
            Some(Stretch { first, last }) => {
                write!(f, "{first}..={last} ({})", count(self.records, "record"))
            }
            None => f.write_str("nothing"),
        }
    }
}
