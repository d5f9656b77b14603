//! A block of a compressed store: consecutive frames, with each field in a compressed column of its own.

use miniz_oxide::{deflate::compress_to_vec, inflate::decompress_slice_iter_to_slice};
use prost::encoding::{decode_varint, encode_varint};
use xxhash_rust::xxh3::xxh3_64;

use super::{CHECKSUM, CHECKSUM_BYTES, LENGTH_BYTES, frame::TIMES, frame_bytes};

/// The most that a block holds of the plain store. A larger frame is spread over several blocks.
pub(crate) const PLAIN_BYTES_MAX: usize = 64 << 10;
/// The most that a block takes in its file.
pub(crate) const STORED_BYTES_MAX: usize = COLUMNS_FACTOR_MAX * PLAIN_BYTES_MAX + 256;
/// The columns of a block are at most this many times as long as its frames.
const COLUMNS_FACTOR_MAX: usize = 2;
/// Column 0 has the tags, and column *n* has field *n*.
const COLUMNS: usize = 15;
const LEVEL: u8 = 6;

type Columns = [Vec<u8>; COLUMNS];

/// Returns the block for these bytes of a store. It is decoded once, and `None` means that the codec has failed.
pub(crate) fn encode(plain: &[u8]) -> Option<Vec<u8>> {
    let checked = |columns: Columns| {
        let mut block = xxh3_64(plain).to_be_bytes().to_vec();
        for column in columns {
            let deflated = (!column.is_empty()).then(|| compress_to_vec(&column, LEVEL));
            let stored = deflated.as_ref().filter(|it| it.len() < column.len());
            let stored = stored.unwrap_or(&column);
            encode_varint(column.len() as u64, &mut block);
            encode_varint(stored.len() as u64, &mut block);
            block.extend_from_slice(stored);
        }
        (decode(&block, plain.len())? == plain).then_some(block)
    };
    split(plain).and_then(checked).or_else(|| {
        let mut verbatim = Columns::default();
        verbatim[1] = plain.to_vec();
        checked(verbatim)
    })
}

/// Returns the `bytes` bytes of the store that a block holds, or `None` if it is damaged.
pub(crate) fn decode(block: &[u8], bytes: usize) -> Option<Vec<u8>> {
    let (checksum, mut rest) = block.split_first_chunk()?;
    let (mut columns, mut room) = (Columns::default(), COLUMNS_FACTOR_MAX * bytes);
    for column in &mut columns {
        let (length, stored_bytes) = (take_length(&mut rest)?, take_length(&mut rest)?);
        let stored = rest.split_off(..stored_bytes)?;
        room = room.checked_sub(length)?;
        if stored_bytes == length {
            *column = stored.to_vec();
        } else {
            *column = vec![0; length];
            decompress_slice_iter_to_slice(column, [stored].into_iter(), false, true).ok()?;
        }
    }
    let plain = match columns[0].is_empty() {
        true => std::mem::take(&mut columns[1]),
        false => join(columns.each_ref().map(Vec::as_slice), bytes)?,
    };
    (plain.len() == bytes && xxh3_64(&plain).to_be_bytes() == *checksum).then_some(plain)
}

/// Drops each frame's length and checksum, and replaces each number by its difference from the field's previous one.
/// Returns `None`, or columns that give other bytes, unless `frames` are whole frames as this version writes them.
fn split(mut frames: &[u8]) -> Option<Columns> {
    let (mut columns, mut last) = (Columns::default(), [0; COLUMNS]);
    while !frames.is_empty() {
        let frame = frames.split_off(..frame_bytes(frames, frames.len() as u64)?)?;
        let mut fields = &frame[LENGTH_BYTES..];
        loop {
            // The tag 0 ends a frame without a checksum.
            let tag = fields.split_off_first().map_or(0, |it| *it);
            columns[0].push(tag);
            if tag == 0 || tag == CHECKSUM {
                break;
            }
            let field = usize::from(tag >> 3);
            let (column, last) = (columns.get_mut(field)?, &mut last[field]);
            if is_number(tag) {
                put_difference(&mut fields, last, column)?;
                continue;
            }
            let length = take_length(&mut fields)?;
            encode_varint(length as u64, column);
            let mut bytes = fields.split_off(..length)?;
            while tag == TIMES && !bytes.is_empty() {
                put_difference(&mut bytes, last, column)?;
            }
            column.extend_from_slice(bytes);
        }
    }
    Some(columns)
}

/// The reverse of [`split`]. Gives up soon after `bytes_max` bytes.
fn join(mut columns: [&[u8]; COLUMNS], bytes_max: usize) -> Option<Vec<u8>> {
    let (mut out, mut last) = (Vec::with_capacity(bytes_max), [0; COLUMNS]);
    let mut checked = Vec::new();
    while !columns[0].is_empty() {
        let start = out.len();
        out.extend_from_slice(&[0; LENGTH_BYTES]);
        let is_checked = loop {
            let tag = *(columns[0].split_off_first()).filter(|_| out.len() <= bytes_max)?;
            if tag == 0 || tag == CHECKSUM {
                break tag == CHECKSUM;
            }
            out.push(tag);
            let field = usize::from(tag >> 3);
            let (column, last) = (columns.get_mut(field)?, &mut last[field]);
            if is_number(tag) {
                put_sum(column, last, &mut out)?;
                continue;
            }
            let room = bytes_max.saturating_sub(out.len());
            let length = take_length(column).filter(|&it| it <= room)?;
            encode_varint(length as u64, &mut out);
            let end = out.len() + length;
            while tag == TIMES && out.len() < end {
                put_sum(column, last, &mut out)?;
            }
            out.extend_from_slice(column.split_off(..end.checked_sub(out.len())?)?);
        };
        let length = out.len() - start - LENGTH_BYTES + usize::from(is_checked) * CHECKSUM_BYTES;
        out[start..start + LENGTH_BYTES].copy_from_slice(&(length as u64).to_be_bytes());
        if is_checked {
            checked.push(start..out.len());
            out.extend_from_slice(&[CHECKSUM; CHECKSUM_BYTES]);
        }
    }
    // Hashing bytes that were just written would stall the processor, so do that last.
    for covered in checked {
        let checksum = xxh3_64(&out[covered.clone()]).to_le_bytes();
        out[covered.end + 1..][..checksum.len()].copy_from_slice(&checksum);
    }
    Some(out)
}

fn is_number(tag: u8) -> bool {
    tag.trailing_zeros() >= 3
}

fn take_length(bytes: &mut &[u8]) -> Option<usize> {
    usize::try_from(decode_varint(bytes).ok()?).ok()
}

/// Moves a number to `out`, as its difference from `last` in protobuf's zigzag form.
fn put_difference(from: &mut &[u8], last: &mut u64, out: &mut Vec<u8>) -> Option<()> {
    let number = decode_varint(from).ok()?;
    let difference = number.wrapping_sub(std::mem::replace(last, number));
    encode_varint((difference << 1) ^ (difference >> 63).wrapping_neg(), out);
    Some(())
}

/// The reverse of [`put_difference`].
fn put_sum(from: &mut &[u8], last: &mut u64, out: &mut Vec<u8>) -> Option<()> {
    let zigzag = decode_varint(from).ok()?;
    *last = last.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
    encode_varint(*last, out);
    Some(())
}
