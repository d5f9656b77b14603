//! The identity of shipped records.

use std::fmt;

use crate::ProducerLast;

/// A random id for a stretch of a log's records. A shipped log begins a new source when it is opened for writing, and
/// when it is cut. So a source and an offset never name two different records. It is displayed as 32 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SourceId(pub [u8; 16]);

impl fmt::Display for SourceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// A destination's acknowledgement of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Receipt {
    /// The record's source.
    pub source: SourceId,
    /// The record's offset in the shipped log, as `sequence`, and its offset in the destination.
    pub last: ProducerLast,
}

impl Receipt {
    /// Creates a receipt from its fields.
    #[must_use]
    pub fn new(source: SourceId, last: ProducerLast) -> Self {
        Self { source, last }
    }
}
