//! Reads frames.

use prost::encoding::encoded_len_varint;
use xxhash_rust::xxh3::Xxh3Default;

use super::{
    BATCH_RECORDS, BATCH_REMAINING, BYTES, CHECKSUM, CHECKSUM_BYTES, FIXED32, FIXED64, GAP_RECORDS,
    HEADER_NAME, HEADER_VALUE, HEADERS, KEY, LENGTH_BYTES, Layout, OFFSET, PRODUCER_ID,
    PRODUCER_SEQUENCE, RECORD_BYTES_LIMIT, Span, TIMES, TIMESTAMP_MS, VALUE, VARINT,
    encode::bytes_len,
};
use crate::{Offset, error::Damaged};

/// How much of a frame to check. `Structure` is enough if the checksum is known to be right.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    Checksum,
    Structure,
}

/// Returns the size of the frame at the start of `bytes`, including its length prefix. Returns `None` if the frame
/// exceeds `room` bytes or its record exceeds `RECORD_BYTES_LIMIT`.
#[inline]
pub(crate) fn frame_bytes(bytes: &[u8], room: u64) -> Option<usize> {
    let length = u64::from_be_bytes(*bytes.first_chunk::<LENGTH_BYTES>()?);
    let whole = length.checked_add(LENGTH_BYTES as u64)?;
    (length <= RECORD_BYTES_LIMIT && whole <= room).then_some(usize::try_from(whole).ok()?)
}

/// Returns whether `byte` is a field tag that can begin a record, in this library's format or in that of the book
/// *Distributed Services with Go*.
pub(crate) fn is_field_tag(byte: u8) -> bool {
    matches!(
        byte,
        VALUE
            | OFFSET
            | 0x18
            | 0x20
            | TIMESTAMP_MS
            | KEY
            | HEADERS
            | BATCH_REMAINING
            | BATCH_RECORDS
            | PRODUCER_ID
            | GAP_RECORDS
            | CHECKSUM
    )
}

/// Returns the size that a frame claims to have, given its first bytes. Returns `None` if no frame can begin with these
/// bytes, because the length is too large or the first field does not fit in it.
pub(crate) fn claimed_bytes(head: &[u8]) -> Option<u64> {
    let (length, mut rest) = head.split_first_chunk::<LENGTH_BYTES>()?;
    let length = u64::from_be_bytes(*length);
    if length > RECORD_BYTES_LIMIT {
        return None;
    }
    let fits = match *rest.split_off_first()? {
        VALUE | KEY | HEADERS | PRODUCER_ID => bytes_len(varint(&mut rest)?) < length,
        tag => is_field_tag(tag),
    };
    fits.then_some(length + LENGTH_BYTES as u64)
}

/// Returns the size of the whole fields at the start of `bytes`. They end at a zero, such as the next frame begins with.
pub(crate) fn fields_bytes(bytes: &[u8]) -> usize {
    let (mut rest, mut whole) = (bytes, 0);
    while next_field(&mut rest).is_some() {
        whole = bytes.len() - rest.len();
    }
    whole
}

/// Reads a whole frame, its length included. Allocates nothing.
///
/// Inlined together with its fast path, because returning the layout through memory causes a store-forwarding stall.
/// Browser builds (`target_os = "unknown"`) do not force inlining, here or in similar functions, to keep the download
/// small.
#[cfg_attr(not(target_os = "unknown"), inline(always))]
pub(crate) fn parse_frame(frame: &[u8], check: Check) -> Result<Layout, Damaged> {
    if frame_bytes(frame, frame.len() as u64) == Some(frame.len())
        && (check == Check::Structure || checksum_matches(frame))
        && let Some(layout) = parse_in_order(frame)
    {
        return Ok(layout);
    }
    parse_any_frame(frame, check)
}

#[cold]
fn parse_any_frame(frame: &[u8], check: Check) -> Result<Layout, Damaged> {
    if frame_bytes(frame, frame.len() as u64) != Some(frame.len()) {
        return Err(Damaged::Length);
    }
    let fields_end = frame.len().wrapping_sub(CHECKSUM_BYTES);
    if fields_end >= LENGTH_BYTES && fields_end < frame.len() && frame[fields_end] == CHECKSUM {
        // The last nine bytes look like a checksum field. Treat them as one if the checksum matches.
        if check == Check::Structure || checksum_matches(frame) {
            if let Some(layout) = parse_checked(frame, fields_end) {
                return Ok(layout);
            }
            if check == Check::Checksum {
                return Err(Damaged::Malformed);
            }
        }
        // Otherwise the frame may be in the Go book's format, which has no checksum, with a value whose last nine bytes
        // happen to look like a checksum field.
        return match parse_unchecked(frame) {
            Some(layout) if !is_checked_but_for_one_bit(frame) => Ok(layout),
            _ => Err(Damaged::Checksum),
        };
    }
    parse_unchecked(frame).ok_or(Damaged::Malformed)
}

/// Returns whether the last eight bytes of a frame are the XXH3-64 checksum of everything before the checksum field.
#[inline]
pub(crate) fn checksum_matches(frame: &[u8]) -> bool {
    let Some((head, checksum)) = frame.split_last_chunk::<8>() else {
        return false;
    };
    match head.split_last() {
        Some((&CHECKSUM, covered)) => {
            super::checksum::checksum(covered) == u64::from_le_bytes(*checksum)
        }
        _ => false,
    }
}

/// Returns whether a frame is a well-formed record that ends in a checksum field. Does not verify the checksum.
pub(crate) fn has_checksum(frame: &[u8]) -> bool {
    parse_any_frame(frame, Check::Structure).is_ok_and(|it| it.checked)
}

/// Parses a frame that ends with a checksum field and has only the most common fields, in the order in which the log
/// writes them. This is [`parse_checked`] without its loop. Returns `None` for any other frame.
#[inline(always)]
pub(crate) fn parse_in_order(frame: &[u8]) -> Option<Layout> {
    let mut rest = frame.get(LENGTH_BYTES..)?;
    let value = bytes_of(VALUE, frame, &mut rest)?;
    let offset = number_of(OFFSET, &mut rest)?;
    let latest_ms = number_of(TIMESTAMP_MS, &mut rest)?;
    let key = bytes_of(KEY, frame, &mut rest)?;
    let batch_remaining = number_of(BATCH_REMAINING, &mut rest)?;
    let batch_records = number_of(BATCH_RECORDS, &mut rest)?;
    let has_times = *rest.first()? == TIMES;
    if has_times {
        rest = after_times(rest)?;
    }
    if rest.len() != CHECKSUM_BYTES || rest[0] != CHECKSUM {
        return None;
    }
    Some(Layout {
        offset: Offset(offset),
        batch_remaining: u32::try_from(batch_remaining).ok()?,
        batch_records: u32::try_from(batch_records).ok()?,
        checked: true,
        has_headers: false,
        has_producer: false,
        has_times,
        latest_ms,
        value,
        key,
    })
}

/// Skips the `times` field, which comes next, and returns the rest. Not inlined, because most records do not have it.
#[inline(never)]
fn after_times(mut rest: &[u8]) -> Option<&[u8]> {
    match next_field(&mut rest)? {
        (TIMES, Field::Bytes(numbers)) => decode_times(numbers).map(|_| rest),
        _ => None,
    }
}

/// Consumes the varint field `tag` from `rest` and returns its value, or 0 if another field comes next. `None` means
/// that the caller must fall back to [`parse_checked`].
#[inline(always)]
fn number_of(tag: u8, rest: &mut &[u8]) -> Option<u64> {
    // The checksum field comes last and has nine bytes, so a valid frame has at least nine bytes left here.
    let [first, word @ ..] = rest.first_chunk::<{ 1 + size_of::<u64>() }>()?;
    if *first != tag {
        return Some(0);
    }
    let (number, bytes) = varint_in_word(u64::from_le_bytes(*word))?;
    *rest = &rest[1 + bytes..];
    Some(number)
}

/// Consumes the bytes field `tag` from `rest` and returns its span, or an empty span if another field comes next.
#[inline(always)]
fn bytes_of(tag: u8, frame: &[u8], rest: &mut &[u8]) -> Option<Span> {
    let before = rest.len();
    let length = number_of(tag, rest)?;
    if rest.len() == before {
        return Some(Span::default());
    }
    let (bytes, after) = rest.split_at_checked(usize::try_from(length).ok()?)?;
    *rest = after;
    span(frame, bytes, frame.len() - after.len())
}

/// Parses a frame that ends with a checksum field and may have any fields in any order.
pub(super) fn parse_checked(frame: &[u8], fields_end: usize) -> Option<Layout> {
    let mut layout = Layout {
        checked: true,
        ..Layout::default()
    };
    let mut rest = &frame[LENGTH_BYTES..fields_end];
    while !rest.is_empty() {
        let (tag, field) = next_field(&mut rest)?;
        match (tag, field) {
            (VALUE, Field::Bytes(value)) => {
                layout.value = span(frame, value, fields_end - rest.len())?
            }
            (KEY, Field::Bytes(key)) => layout.key = span(frame, key, fields_end - rest.len())?,
            (HEADERS, Field::Bytes(header)) => {
                decode_header(header)?;
                layout.has_headers = true;
            }
            (OFFSET, Field::Varint(offset)) => layout.offset = Offset(offset),
            (TIMESTAMP_MS, Field::Varint(ms)) => layout.latest_ms = ms,
            (BATCH_REMAINING, Field::Varint(n)) => {
                layout.batch_remaining = u32::try_from(n).ok()?
            }
            (BATCH_RECORDS, Field::Varint(n)) => layout.batch_records = u32::try_from(n).ok()?,
            (PRODUCER_ID, Field::Bytes(id)) => layout.has_producer = !id.is_empty(),
            (PRODUCER_SEQUENCE, Field::Varint(_)) => {}
            (TIMES, Field::Bytes(numbers)) => {
                decode_times(numbers)?;
                layout.has_times = true;
            }
            // A known field with a wrong type makes the record invalid. An unknown field is from a later version and is
            // skipped.
            (tag, _) if matches!(tag >> 3, 1 | 2 | 5..=11 | 14) => return None,
            // A gap frame is not a record.
            (tag, _) if matches!(tag >> 3, 12 | 13) => return None,
            _ => {}
        }
    }
    Some(layout)
}

/// Parses a record in the format of the book *Distributed Services with Go*: fields 1 to 4, each at most once, in
/// order, and never zero or empty, as Go's protobuf writes them. The strict rules make it less likely that damaged
/// bytes pass as a record.
fn parse_unchecked(frame: &[u8]) -> Option<Layout> {
    let mut layout = Layout::default();
    let mut rest = &frame[LENGTH_BYTES..];
    let mut last_tag = 0;
    while !rest.is_empty() {
        let before = rest;
        let (tag, field) = next_field(&mut rest)?;
        if tag <= last_tag {
            return None;
        }
        last_tag = tag;
        let number = match (tag, field) {
            (VALUE, Field::Bytes(value)) if !value.is_empty() => {
                layout.value = span(frame, value, frame.len() - rest.len())?;
                value.len() as u64
            }
            (OFFSET, Field::Varint(offset)) if offset != 0 => {
                layout.offset = Offset(offset);
                offset
            }
            (0x18 | 0x20, Field::Varint(number)) if number != 0 => number,
            _ => return None,
        };
        // Require the shortest encoding: a one-byte tag, a minimal varint and, for the value field, its bytes.
        let bytes = if tag == VALUE {
            usize::try_from(number).ok()?
        } else {
            0
        };
        if before.len() - rest.len() != 1 + encoded_len_varint(number) + bytes {
            return None;
        }
    }
    Some(layout)
}

/// Returns whether a frame that seems to have no checksum is really a checksummed frame with one flipped bit. A flip in
/// the value's length can make the value swallow all later fields, including the checksum.
fn is_checked_but_for_one_bit(frame: &[u8]) -> bool {
    const TAG: usize = LENGTH_BYTES;
    if frame.get(TAG) != Some(&VALUE) {
        return false;
    }
    let Some(([covered @ .., CHECKSUM], checksum)) = frame.split_last_chunk::<8>() else {
        return false;
    };
    (0..5 * 8).any(|bit| {
        // Hash the frame in parts, because there may be no memory for a copy.
        let Some((before, [byte, after @ ..])) = covered.split_at_checked(TAG + 1 + bit / 8) else {
            return false;
        };
        let mut hasher = Xxh3Default::new();
        for part in [before, &[byte ^ (1 << (bit % 8))], after] {
            hasher.update(part);
        }
        hasher.digest() == u64::from_le_bytes(*checksum)
    })
}

/// Takes a varint from the start of `rest`, like prost's `decode_varint`.
#[inline]
pub(super) fn varint(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for (i, &byte) in rest.iter().take(10).enumerate() {
        number |= u64::from(byte & 0x7f) << (7 * i);
        if byte < 0x80 {
            *rest = &rest[i + 1..];
            // Only one bit of the tenth byte fits in the number.
            return (i < 9 || byte <= 1).then_some(number);
        }
    }
    None
}

/// Decodes a varint that begins in the lowest byte of `word`. Returns the number and its length in bytes, or `None` if
/// it does not end within `word`.
#[inline(always)]
fn varint_in_word(word: u64) -> Option<(u64, usize)> {
    // Most numbers have one or two bytes.
    if word & 0x80 == 0 {
        return Some((word & 0x7f, 1));
    }
    if word & 0x8000 == 0 {
        return Some(((word & 0x7f) | (word >> 1 & 0x3f80), 2));
    }
    // The last byte of the number is the first one whose highest bit is 0.
    let ends = !word & 0x8080_8080_8080_8080;
    if ends == 0 {
        return None;
    }
    let bits = ends.trailing_zeros() + 1;
    // Join groups of 7 bits into groups of 14, then of 28, then into one of 56.
    let sevens = word & (u64::MAX >> (64 - bits)) & 0x7f7f_7f7f_7f7f_7f7f;
    let fourteens = (sevens & 0x007f_007f_007f_007f) | (sevens & 0x7f00_7f00_7f00_7f00) >> 1;
    let halves = (fourteens & 0x0000_3fff_0000_3fff) | (fourteens & 0x3fff_0000_3fff_0000) >> 2;
    let number = (halves & 0x0fff_ffff) | (halves & 0x0fff_ffff_0000_0000) >> 4;
    Some((number, bits as usize / 8))
}

pub(super) enum Field<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    Other,
}

/// Takes the next field from `rest`. The returned tag is the field's first byte for fields 1 to 15, and 0 for higher
/// ones.
#[inline]
pub(super) fn next_field<'a>(rest: &mut &'a [u8]) -> Option<(u8, Field<'a>)> {
    let tag = varint(rest)?;
    if tag < 8 || tag > u64::from(u32::MAX) {
        return None;
    }
    let field = match (tag & 7) as u8 {
        VARINT => Field::Varint(varint(rest)?),
        BYTES => {
            let length = usize::try_from(varint(rest)?).ok()?;
            let (bytes, after) = rest.split_at_checked(length)?;
            *rest = after;
            Field::Bytes(bytes)
        }
        FIXED64 => {
            *rest = rest.get(8..)?;
            Field::Other
        }
        FIXED32 => {
            *rest = rest.get(4..)?;
            Field::Other
        }
        _ => return None,
    };
    let one_byte = u8::try_from(tag).ok().filter(|&tag| tag < 0x80);
    Some((one_byte.unwrap_or(0), field))
}

pub(super) fn decode_header(mut rest: &[u8]) -> Option<(&str, &[u8])> {
    let (mut name, mut value) = ("", &[][..]);
    while !rest.is_empty() {
        match next_field(&mut rest)? {
            (HEADER_NAME, Field::Bytes(bytes)) => name = std::str::from_utf8(bytes).ok()?,
            (HEADER_VALUE, Field::Bytes(bytes)) => value = bytes,
            (8..24, _) => return None,
            _ => {}
        }
    }
    Some((name, value))
}

/// Decodes the `times` field into `(appended_ms, own_ms)`. `own_ms` is absent if it equals `latest_ms`. Ignores any
/// further numbers, which later versions may add.
pub(super) fn decode_times(mut numbers: &[u8]) -> Option<(u64, Option<u64>)> {
    let appended_ms = varint(&mut numbers)?;
    let own_ms = match numbers {
        [] => None,
        _ => Some(varint(&mut numbers)?),
    };
    Some((appended_ms, own_ms))
}

/// Returns the span of `part`, which ends at index `end` of the frame.
#[inline]
fn span(frame: &[u8], part: &[u8], end: usize) -> Option<Span> {
    debug_assert!(end <= frame.len());
    Some(Span {
        start: u32::try_from(end - part.len()).ok()?,
        end: u32::try_from(end).ok()?,
    })
}
