//! Errors as JSON.

use proglog::Offset;
use proglog_abi::Conflict;
use serde::Serialize;

use crate::ErrorKind;

/// The offsets or sequence of a conflict, as they appear in the JSON output of the server and the command line.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(untagged)]
pub enum ConflictJson {
    /// The next record would not get the expected offset.
    Offset {
        /// The offset that was expected.
        expected_next_offset: Offset,
        /// The offset that the next record would get.
        next_offset: Offset,
    },
    /// The record's sequence is not higher than the producer's last sequence.
    Sequence {
        /// The sequence of the producer's last record.
        last_sequence: u64,
        /// The offset of the producer's last record.
        last_offset: Offset,
    },
}

impl From<Conflict> for ConflictJson {
    fn from(conflict: Conflict) -> Self {
        match conflict {
            Conflict::Offset {
                expected,
                next_offset,
            } => Self::Offset {
                expected_next_offset: expected,
                next_offset,
            },
            Conflict::Sequence {
                last_sequence,
                last_offset,
            } => Self::Sequence {
                last_sequence,
                last_offset,
            },
        }
    }
}

/// Returns the name of an error's kind in the JSON of the server and of the command line.
#[must_use]
pub fn kind_name(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::InvalidArgument => "invalid_argument",
        ErrorKind::OffsetOutOfRange => "offset_out_of_range",
        ErrorKind::Corrupt => "corrupt",
        ErrorKind::Gap => "gap",
        ErrorKind::Poisoned => "poisoned",
        ErrorKind::Locked => "locked",
        ErrorKind::ReadOnly => "read_only",
        ErrorKind::Closed => "closed",
        ErrorKind::TooLarge => "too_large",
        ErrorKind::Conflict => "conflict",
        ErrorKind::SequenceConflict => "sequence_conflict",
        ErrorKind::NotFound => "not_found",
        ErrorKind::Refused => "refused",
        ErrorKind::Io => "io",
        ErrorKind::Trapped => "trapped",
        ErrorKind::Unavailable => "unavailable",
        ErrorKind::Full => "full",
        ErrorKind::Unsupported => "unsupported",
    }
}
