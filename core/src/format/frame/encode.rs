//! Writes frames.

use std::ops::Range;

use bytes::BufMut;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::{
    BATCH_RECORDS, BATCH_REMAINING, CHECKSUM, CHECKSUM_BYTES, HEADER_NAME, HEADER_VALUE, HEADERS,
    KEY, LENGTH_BYTES, OFFSET, PRODUCER_ID, PRODUCER_SEQUENCE, TIMES, TIMESTAMP_MS, Times, VALUE,
};
use crate::{Header, NewRecord, Offset, Producer};

/// A record with everything that is needed to encode its frame.
#[derive(Clone, Copy)]
pub(crate) struct FrameToWrite<'a> {
    pub(crate) record: &'a NewRecord<'a>,
    pub(crate) offset: Offset,
    pub(crate) times: Times,
    pub(crate) batch_remaining: u32,
    /// The number of records in the batch, on the last record of a batch of at least two. 0 on any other record.
    pub(crate) batch_records: u32,
}

/// The maximum size of a field that holds a number: a tag and ten bytes.
const NUMBER_FIELD_BYTES_MAX: u64 = 1 + 10;
/// The maximum size of field 14, the times: a tag, a length and two numbers.
const TIMES_FIELD_BYTES_MAX: u64 = 2 + 2 * 10;
/// The maximum size of a tag and a length, in a record that is not too large.
const TAG_AND_LENGTH_BYTES_MAX: u64 = 1 + 5;
/// The maximum overhead of a frame. Excludes the headers, the producer, and the bytes of the value and key.
const FRAME_BYTES_BESIDE_MAX: u64 = LENGTH_BYTES as u64
    + 2 * TAG_AND_LENGTH_BYTES_MAX
    + 4 * NUMBER_FIELD_BYTES_MAX
    + TIMES_FIELD_BYTES_MAX
    + CHECKSUM_BYTES as u64;

/// Returns an upper limit for the size of this record's frame, whatever its offset, times and batch are. This takes
/// less work than the exact size. The result can be too low only for a record that is too large to be appended.
#[inline]
pub(crate) fn frame_bytes_max(record: &NewRecord<'_>) -> u64 {
    let parts = record.value.len() as u64 + record.key.len() as u64;
    let headers = if record.headers.is_empty() {
        0
    } else {
        headers_bytes_max(record.headers)
    };
    let producer = match record.producer {
        None => 0,
        Some(Producer { id, .. }) => {
            TAG_AND_LENGTH_BYTES_MAX + id.len() as u64 + NUMBER_FIELD_BYTES_MAX
        }
    };
    FRAME_BYTES_BESIDE_MAX + parts + headers + producer
}

/// Returns an upper limit for the size of the headers. Not inlined, because most records have none.
#[inline(never)]
fn headers_bytes_max(headers: &[Header]) -> u64 {
    let bytes_max = |header: &Header| {
        3 * TAG_AND_LENGTH_BYTES_MAX + header.name.len() as u64 + header.value.len() as u64
    };
    headers.iter().map(bytes_max).sum()
}

impl FrameToWrite<'_> {
    /// Returns the size of the encoded record, without the length at the start of its frame.
    pub(crate) fn record_bytes(&self) -> u64 {
        let headers = self.record.headers.iter();
        bytes_field_len(self.record.value)
            + number_field_len(self.offset.0)
            + number_field_len(self.times.latest_ms)
            + bytes_field_len(self.record.key)
            + headers.map(|h| 1 + bytes_len(header_len(h))).sum::<u64>()
            + number_field_len(u64::from(self.batch_remaining))
            + number_field_len(u64::from(self.batch_records))
            + self.record.producer.map_or(0, producer_len)
            + self.times.field_len()
            + CHECKSUM_BYTES as u64
    }

    /// Encodes the frame at the start of `out` and returns its size. The frame must fit in `out`; [`frame_bytes_max`]
    /// bytes are always enough.
    pub(crate) fn encode(&self, out: &mut [u8]) -> usize {
        let mut row = FrameRow::new(out);
        row.push(self);
        row.finish()
    }

    /// Does the same as [`FrameToWrite::encode`], but leaves the checksum to [`put_checksum`].
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn put_fields(&self, out: &mut [u8]) -> usize {
        let at = LENGTH_BYTES;
        let mut fields = Fields { out, at };
        fields.put_bytes(VALUE, self.record.value);
        self.put_rest(&mut fields);
        let bytes = fields.at + CHECKSUM_BYTES;
        fields.put_array(0, ((bytes - LENGTH_BYTES) as u64).to_be_bytes());
        bytes
    }

    /// Writes the fields after the value, except the checksum.
    #[inline(always)]
    fn put_rest(&self, fields: &mut Fields<'_>) {
        fields.put_nonzero(OFFSET, self.offset.0);
        fields.put_nonzero(TIMESTAMP_MS, self.times.latest_ms);
        fields.put_bytes(KEY, self.record.key);
        for header in self.record.headers {
            fields.put_number(HEADERS, header_len(header));
            fields.put_bytes(HEADER_NAME, header.name.as_bytes());
            fields.put_bytes(HEADER_VALUE, &header.value);
        }
        fields.put_nonzero(BATCH_REMAINING, u64::from(self.batch_remaining));
        fields.put_nonzero(BATCH_RECORDS, u64::from(self.batch_records));
        if let Some(producer) = self.record.producer {
            fields.at += put_producer(producer, &mut fields.out[fields.at..]);
        }
        if !self.times.is_one() {
            fields.at += put_times(self.times, &mut fields.out[fields.at..]);
        }
    }
}

/// Encodes consecutive frames. Computes a frame's checksum only after encoding the next frame, because reading bytes
/// that were just written causes a store-forwarding stall.
pub(crate) struct FrameRow<'a> {
    out: &'a mut [u8],
    /// The range in `out` of the last frame, which has no checksum yet. Empty before the first `push`.
    last: Range<usize>,
}

impl<'a> FrameRow<'a> {
    #[inline]
    pub(crate) fn new(out: &'a mut [u8]) -> Self {
        Self { out, last: 0..0 }
    }

    /// Returns the size of the frames so far.
    #[inline]
    pub(crate) fn filled(&self) -> usize {
        self.last.end
    }

    /// Returns how many bytes are left for further frames.
    #[inline]
    pub(crate) fn room(&self) -> usize {
        self.out.len() - self.last.end
    }

    /// Adds a frame, which must fit in [`FrameRow::room`] bytes.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn push(&mut self, frame: &FrameToWrite<'_>) {
        let start = self.last.end;
        let bytes = frame.put_fields(&mut self.out[start..]);
        self.complete_last();
        self.last = start..start + bytes;
    }

    /// Writes the last frame's checksum, and returns the total size of the frames.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn finish(mut self) -> usize {
        self.complete_last();
        self.last.end
    }

    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn complete_last(&mut self) {
        if self.last.end > 0 {
            put_checksum(&mut self.out[self.last.clone()]);
        }
    }
}

/// Fills in the checksum field at the end of an otherwise complete frame.
#[cfg_attr(not(target_os = "unknown"), inline(always))]
fn put_checksum(frame: &mut [u8]) {
    let Some((checked, field)) = frame.split_last_chunk_mut::<CHECKSUM_BYTES>() else {
        no_room();
    };
    let [a, b, c, d, e, f, g, h] = super::checksum::checksum(checked).to_le_bytes();
    *field = [CHECKSUM, a, b, c, d, e, f, g, h];
}

/// Writes fields into memory that has room for them and a checksum. A number is written as eight bytes, even if it is
/// shorter; the next field then overwrites the rest. The nine bytes reserved for the checksum keep such a write in
/// bounds.
pub(super) struct Fields<'a> {
    pub(super) out: &'a mut [u8],
    pub(super) at: usize,
}

impl Fields<'_> {
    /// Writes bytes at index `at`, but does not advance `self.at`. `BYTES` is a constant because, in code that is
    /// optimized for size, copying a slice would be a function call.
    #[inline(always)]
    fn put_array<const BYTES: usize>(&mut self, at: usize, bytes: [u8; BYTES]) {
        let free = self.out.get_mut(at..).unwrap_or_default();
        match free.first_chunk_mut() {
            Some(first) => *first = bytes,
            None => no_room(),
        }
    }

    #[inline(always)]
    fn put(&mut self, bytes: &[u8]) {
        self.out[self.at..self.at + bytes.len()].copy_from_slice(bytes);
        self.at += bytes.len();
    }

    /// Writes a field that holds a number, or the tag and the length of a field that holds bytes.
    #[inline(always)]
    pub(super) fn put_number(&mut self, tag: u8, number: u64) {
        match word_of_number(tag, number) {
            Some((word, bytes)) => {
                self.put_array(self.at, word.to_le_bytes());
                self.at += bytes;
            }
            None => self.at += put_long_number(tag, number, &mut self.out[self.at..]),
        }
    }

    /// Writes a field like [`Fields::put_number`], but nothing if the number is 0.
    #[inline(always)]
    fn put_nonzero(&mut self, tag: u8, number: u64) {
        if number != 0 {
            self.put_number(tag, number);
        }
    }

    #[inline(always)]
    fn put_bytes(&mut self, tag: u8, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.put_number(tag, bytes.len() as u64);
            // The memory may be a mapped file, and the process may be killed at any instruction. Keep the compiler from
            // delaying the earlier writes: by them, recovery knows that these bytes are no frames.
            #[cfg(any(target_os = "linux", target_os = "android"))]
            std::hint::black_box(self.out.as_mut_ptr());
            self.put(bytes);
        }
    }
}

#[cold]
fn no_room() -> ! {
    unreachable!("a frame is never larger than frame_bytes_max");
}

/// Writes the producer at the start of `out` and returns the number of bytes. Not inlined, because most records have no
/// producer.
#[inline(never)]
fn put_producer(producer: Producer<'_>, out: &mut [u8]) -> usize {
    let mut fields = Fields { out, at: 0 };
    fields.put_bytes(PRODUCER_ID, producer.id);
    fields.put_nonzero(PRODUCER_SEQUENCE, producer.sequence);
    fields.at
}

/// Writes the `times` field at the start of `out` and returns the number of bytes. Not inlined, because most records do
/// not have it.
#[inline(never)]
fn put_times(times: Times, mut out: &mut [u8]) -> usize {
    let bytes = times.numbers_len();
    out.put_u8(TIMES);
    encode_varint(bytes as u64, &mut out);
    encode_varint(times.appended_ms, &mut out);
    if times.own_ms != times.latest_ms {
        encode_varint(times.own_ms, &mut out);
    }
    2 + bytes
}

/// Writes a field like [`Fields::put_number`], but at the start of `out`, and returns the number of bytes. This is a
/// function of its own so that the callers, which rarely need it, can keep their variables in registers.
#[cold]
fn put_long_number(tag: u8, number: u64, out: &mut [u8]) -> usize {
    out[0] = tag;
    encode_varint(number, &mut &mut out[1..]);
    1 + encoded_len_varint(number)
}

/// Encodes a tag and a number of at most 49 bits, as the reverse of [`varint_in_word`]. Returns the encoded bytes
/// packed into a `u64`, and their length.
#[inline(always)]
fn word_of_number(tag: u8, number: u64) -> Option<(u64, usize)> {
    let tag = u64::from(tag);
    // Most numbers take one or two bytes.
    if number < 1 << 7 {
        return Some((tag | number << 8, 2));
    }
    if number < 1 << 14 {
        return Some((
            tag | 0x8000 | (number & 0x7f) << 8 | (number & 0x3f80) << 9,
            3,
        ));
    }
    if number >> 49 != 0 {
        return None;
    }
    // Split one group of 56 bits into groups of 28, then of 14, then of 7.
    let halves = (number & 0x0fff_ffff) | (number & 0x00ff_ffff_f000_0000) << 4;
    let fourteens = (halves & 0x0000_3fff_0000_3fff) | (halves & 0x0fff_c000_0fff_c000) << 2;
    let sevens = (fourteens & 0x007f_007f_007f_007f) | (fourteens & 0x3f80_3f80_3f80_3f80) << 1;
    let bytes = encoded_len_varint(number);
    // Set the highest bit of every byte except the last.
    let marks = 0x8080_8080_8080_8080 & !(u64::MAX << (8 * bytes - 8));
    Some((tag | (sevens | marks) << 8, 1 + bytes))
}

/// Returns the size of a field that holds this number. The field is left out if the number is 0.
#[inline]
pub(super) fn number_field_len(number: u64) -> u64 {
    match number {
        0 => 0,
        number => 1 + encoded_len_varint(number) as u64,
    }
}

/// Returns the size of a field that holds these bytes. The field is left out if there are none.
#[inline]
fn bytes_field_len(bytes: &[u8]) -> u64 {
    match bytes.len() as u64 {
        0 => 0,
        length => 1 + bytes_len(length),
    }
}

pub(super) fn bytes_len(length: u64) -> u64 {
    (encoded_len_varint(length) as u64).saturating_add(length)
}

fn header_len(header: &Header) -> u64 {
    bytes_field_len(header.name.as_bytes()) + bytes_field_len(&header.value)
}

fn producer_len(producer: Producer<'_>) -> u64 {
    bytes_field_len(producer.id) + number_field_len(producer.sequence)
}
