//! An append and its answer, in the form that commits and policies use.

use std::ops::Range;

use proglog::{AppendOptions, NewRecord, Offset};

use crate::log::Cursor;

/// The approximate size of a record without its value, key and headers.
const RECORD_BYTES: u64 = 40;
/// The least that a header counts. Even an empty one takes space, and must not escape the size limits.
const HEADER_BYTES_MIN: usize = 5;

/// Records to append, all or none.
pub(crate) struct Append<'a> {
    pub(crate) records: &'a [NewRecord<'a>],
    pub(crate) options: AppendOptions,
    /// If set, the append fails unless the stream currently ends at one of these cursors.
    pub(crate) expected_ends: Option<&'a [Cursor]>,
}

impl Append<'_> {
    /// Returns the approximate size of the records in the log.
    pub(crate) fn bytes(&self) -> u64 {
        self.records.iter().map(record_bytes).sum()
    }
}

pub(super) fn record_bytes(record: &NewRecord<'_>) -> u64 {
    let headers = record
        .headers
        .iter()
        .map(|it| (it.name.len() + it.value.len()).max(HEADER_BYTES_MIN));
    (record.value.len() + record.key.len() + headers.sum::<usize>()) as u64 + RECORD_BYTES
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Appended {
    pub(crate) first: Offset,
    /// The cursor after the request's last message. For a retry of a `Producer-Id`, the end of the stream.
    pub(crate) next: Cursor,
    /// How many records were appended. 0 for a retry.
    pub(crate) records: u64,
    pub(crate) is_closed: bool,
    /// The last sequence number accepted from the request's sender.
    pub(crate) producer_seq: Option<u64>,
}

impl Appended {
    pub(crate) fn at(offsets: Range<Offset>) -> Self {
        Self {
            first: offsets.start,
            next: offsets.end.into(),
            ..Self::default()
        }
    }
}
