//! Frames: the stored form of records. `FORMAT.md` describes their bytes.
//!
//! Protobuf's wire format is described at <https://protobuf.dev/programming-guides/encoding/>.

mod checksum;
mod decode;
mod encode;
mod gap;
#[cfg(test)]
mod tests;

use std::ops::Range;

use prost::encoding::encoded_len_varint;

use self::decode::{Field, decode_header, decode_times, next_field};
pub(crate) use self::{
    decode::{
        Check, checksum_matches, claimed_bytes, fields_bytes, frame_bytes, has_checksum,
        is_field_tag, parse_frame, parse_in_order,
    },
    encode::{FrameRow, FrameToWrite, frame_bytes_max},
    gap::{Framed, GAP_FRAME_BYTES_MAX, GAP_FRAME_BYTES_MIN, encode_gap, parse_framed, parse_gap},
};
use crate::{Offset, Producer};

/// The size in bytes of a frame's length prefix.
pub(crate) const LENGTH_BYTES: usize = 8;
/// The maximum size of an encoded record: 1 GiB, so that each length in it fits in a `u32` or in a `usize` of wasm.
pub(crate) const RECORD_BYTES_LIMIT: u64 = 1 << 30;
/// The size of the checksum field: one byte for the tag, and eight for the XXH3-64 checksum.
pub(crate) const CHECKSUM_BYTES: usize = 9;
/// The minimum size of a frame that this library writes: its length and a checksum.
pub(crate) const FRAME_BYTES_MIN: u64 = (LENGTH_BYTES + CHECKSUM_BYTES) as u64;

const VARINT: u8 = 0;
const FIXED64: u8 = 1;
const BYTES: u8 = 2;
const FIXED32: u8 = 5;

const VALUE: u8 = (1 << 3) | BYTES;
const OFFSET: u8 = (2 << 3) | VARINT;
const TIMESTAMP_MS: u8 = (5 << 3) | VARINT;
const KEY: u8 = (6 << 3) | BYTES;
const HEADERS: u8 = (7 << 3) | BYTES;
const BATCH_REMAINING: u8 = (8 << 3) | VARINT;
const BATCH_RECORDS: u8 = (9 << 3) | VARINT;
const PRODUCER_ID: u8 = (10 << 3) | BYTES;
const PRODUCER_SEQUENCE: u8 = (11 << 3) | VARINT;
const GAP_RECORDS: u8 = (12 << 3) | VARINT;
const GAP_CAUSE: u8 = (13 << 3) | VARINT;
pub(super) const TIMES: u8 = (14 << 3) | BYTES;
pub(crate) const CHECKSUM: u8 = (15 << 3) | FIXED64;
const HEADER_NAME: u8 = (1 << 3) | BYTES;
const HEADER_VALUE: u8 = (2 << 3) | BYTES;

const _: () = assert!(CHECKSUM == 0x79 && CHECKSUM_BYTES == 1 + size_of::<u64>());

/// A range of bytes in a frame. Uses `u32` instead of `usize` to save memory, because each record holds two spans.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Span {
    start: u32,
    end: u32,
}

impl Span {
    #[inline]
    pub(crate) fn of(self, frame: &[u8]) -> &[u8] {
        &frame[self.range()]
    }

    #[inline]
    pub(crate) fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

/// The times of a record, in milliseconds since 1970-01-01 UTC. All are 0 if the record has no timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Times {
    /// The record's own time: its timestamp, or its time of arrival if it was appended without one.
    pub(crate) own_ms: u64,
    /// The time when the log received the record.
    pub(crate) appended_ms: u64,
    /// The maximum `own_ms` of this record and all earlier records in the log.
    pub(crate) latest_ms: u64,
}

impl Times {
    /// Creates the times of a record that has only the `timestamp_ms` field: all three are the same.
    fn one(ms: u64) -> Self {
        Self {
            own_ms: ms,
            appended_ms: ms,
            latest_ms: ms,
        }
    }

    #[inline]
    fn is_one(&self) -> bool {
        (self.own_ms ^ self.latest_ms) | (self.appended_ms ^ self.latest_ms) == 0
    }

    /// Returns the size of the `times` field, which is left out if all three times are the same.
    fn field_len(&self) -> u64 {
        match self.is_one() {
            true => 0,
            false => 2 + self.numbers_len() as u64,
        }
    }

    /// Returns the size of the numbers in the `times` field: at most 20 bytes.
    fn numbers_len(&self) -> usize {
        let own_ms = Some(self.own_ms).filter(|&own_ms| own_ms != self.latest_ms);
        encoded_len_varint(self.appended_ms) + own_ms.map_or(0, encoded_len_varint)
    }
}

/// A parsed frame: its scalar fields, and the byte ranges of its value and key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) offset: Offset,
    pub(crate) batch_remaining: u32,
    pub(crate) batch_records: u32,
    pub(crate) checked: bool,
    has_headers: bool,
    pub(crate) has_producer: bool,
    has_times: bool,
    /// See [`Times::latest_ms`].
    pub(crate) latest_ms: u64,
    pub(crate) value: Span,
    pub(crate) key: Span,
}

impl Layout {
    /// Returns the name and value of each header. `frame` must be the frame that this layout was parsed from.
    pub(crate) fn headers(self, frame: &[u8]) -> impl Iterator<Item = (&str, &[u8])> {
        let mut fields = self.fields(frame);
        // These bytes were parsed successfully before, so no step fails.
        std::iter::from_fn(move || {
            while self.has_headers && !fields.is_empty() {
                if let (HEADERS, Field::Bytes(header)) = next_field(&mut fields)? {
                    return decode_header(header);
                }
            }
            None
        })
    }

    /// Returns the producer of the record. `frame` must be the frame that this layout was parsed from.
    pub(crate) fn producer(self, frame: &[u8]) -> Option<Producer<'_>> {
        if !self.has_producer {
            return None;
        }
        let mut producer = Producer {
            id: &[],
            sequence: 0,
        };
        let mut fields = self.fields(frame);
        while !fields.is_empty() {
            match next_field(&mut fields)? {
                (PRODUCER_ID, Field::Bytes(id)) => producer.id = id,
                (PRODUCER_SEQUENCE, Field::Varint(sequence)) => producer.sequence = sequence,
                _ => {}
            }
        }
        Some(producer)
    }

    /// Returns the times of the record. `frame` must be the frame that this layout was parsed from.
    pub(crate) fn times(self, frame: &[u8]) -> Times {
        let mut times = Times::one(self.latest_ms);
        let mut fields = self.fields(frame);
        while self.has_times && !fields.is_empty() {
            match next_field(&mut fields) {
                Some((TIMES, Field::Bytes(numbers))) => {
                    let (appended_ms, own_ms) = decode_times(numbers).unwrap_or_default();
                    times.appended_ms = appended_ms;
                    times.own_ms = own_ms.unwrap_or(self.latest_ms);
                }
                Some(_) => {}
                None => break,
            }
        }
        times
    }

    /// Returns the fields before the checksum.
    fn fields(self, frame: &[u8]) -> &[u8] {
        let checksum = if self.checked { CHECKSUM_BYTES } else { 0 };
        &frame[LENGTH_BYTES..frame.len() - checksum]
    }

    /// Returns the last offset of the record's batch. Consecutive records with the same result belong to one batch.
    #[inline]
    pub(crate) fn batch_last(&self) -> Offset {
        Offset(self.offset.0.saturating_add(self.batch_remaining.into()))
    }

    /// Returns the first offset of the batch if this record is the batch's last, otherwise the record's own offset.
    pub(crate) fn batch_first(&self) -> Offset {
        Offset(
            self.offset
                .0
                .saturating_sub(u64::from(self.batch_records.max(1) - 1)),
        )
    }
}
