//! Searches for records after bad bytes.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::{WireType, decode_varint};

use super::{Scan, window::WINDOW_BYTES};
use crate::{
    Offset,
    error::BoxedError,
    format::{
        CHECKSUM, CHECKSUM_BYTES, FRAME_BYTES_MIN, Framed, LENGTH_BYTES, RECORD_BYTES_LIMIT,
        checksum_matches, claimed_bytes, fields_bytes, frame_bytes, is_field_tag, parse_framed,
    },
    index::Index,
    memory,
    storage::{BackendFile, zeros},
};

/// The result of a search after bad bytes.
pub(super) enum After {
    /// A valid frame follows, and its first offset is `offset`.
    Record { position: u64, offset: Offset },
    /// No such frame follows, but there are records with wrong offsets, or bytes that look like records. `records` is
    /// an estimate of their number.
    Misplaced { records: u64 },
    /// No record follows up to the end of the store. `zeros` tells whether all bytes are zeros.
    Nothing { zeros: bool },
}

/// Where a bad frame ends. Bytes before that may be a value that looks like records.
#[derive(Clone, Copy)]
struct Extent {
    end: u64,
    /// Whether a checksum proves it. Otherwise the frame only claims to end there.
    is_proven: bool,
}

/// This many bytes of a frame are enough to read the length of its first field.
const HEAD_BYTES: usize = LENGTH_BYTES + 1 + 10;

/// An upper limit for the size of adjacent tags and numbers in a frame. They may be written in any order.
const NUMBERS_BYTES_MAX: u64 = 128;

/// The minimum charge to `budget_bytes` for a read outside the window.
const READ_COST_BYTES: u64 = 512;

/// The charge to `budget_bytes` for skipping one field.
const FIELD_COST_BYTES: u64 = 16;

/// Returns how many bytes a search may read. This is far more than ordinary damage needs, but bounds the time spent on
/// crafted input.
pub(super) fn search_budget_bytes(length: u64) -> u64 {
    length.saturating_mul(8).saturating_add(64 << 20)
}

impl<F: BackendFile> Scan<'_, F> {
    /// Searches for a record after the bad bytes at `start`, where the record `expected` should be. `is_confirmed` tells
    /// whether that record was synced, so that the bytes cannot be a torn write.
    pub(super) fn next_record(
        &mut self,
        start: u64,
        expected: Offset,
        is_confirmed: bool,
    ) -> Result<After, BoxedError> {
        if start >= self.zeros_from()? {
            return Ok(After::Nothing { zeros: true });
        }
        let extent = self.extent(start)?;
        let found = self.some_next_record(start, expected, extent, is_confirmed)?;
        if let After::Record { position, offset } = found {
            let before = self.next_record_before(start, expected, extent, (position, offset))?;
            let (position, offset) = before.unwrap_or((position, offset));
            return Ok(After::Record { position, offset });
        }
        Ok(found)
    }

    fn some_next_record(
        &mut self,
        start: u64,
        expected: Offset,
        extent: Extent,
        is_confirmed: bool,
    ) -> Result<After, BoxedError> {
        let zeros_from = self.zeros_from()?;
        if let Some((position, offset)) = self.next_record_of_index(start, expected)? {
            return Ok(After::Record { position, offset });
        }
        if let Some((position, offset)) = self.flipped_gap(start, expected)?
            && self
                .frame_aside(position)?
                .is_some_and(|(framed, _)| framed.first() == offset && self.may_come(&framed))
        {
            return Ok(After::Record { position, offset });
        }
        let length = self.window.length();
        if extent.is_proven && extent.end == length && self.claimed_end(start)? > length {
            return Ok(After::Misplaced { records: 1 });
        }
        // If a record with the next offset starts exactly where the bad frame should end, accept it as the next record.
        // Anywhere earlier it could be a part of the bad frame's value.
        let said_end = self.said_end(start)?;
        if !extent.is_proven
            && said_end < length
            && let Some(offset) = self.frame_after(start, expected, said_end)?
            && offset == expected.next()
        {
            let position = said_end;
            return Ok(After::Record { position, offset });
        }
        let (mut from, unfinished) = match extent.is_proven {
            true => (extent.end, 0..0),
            false => (start + 1, self.fields_of_killed_append(start)?),
        };
        let reserve = self.budget_bytes / 2;
        while let Some(at) = self.next_candidate(from, zeros_from)? {
            from = at + 1;
            if unfinished.contains(&at) {
                from = unfinished.end;
            } else if at >= extent.end {
                if let Some(offset) = self.frame_after(start, expected, at)? {
                    let position = at;
                    return Ok(After::Record { position, offset });
                }
                if self.budget_bytes == 0 {
                    if !is_confirmed && self.shows_unwritten_space(start, expected, at)? {
                        break;
                    }
                    // Report the bytes as damage, so that records among them are not cut off.
                    let records = most_records(length - start);
                    return Ok(After::Misplaced { records });
                }
            } else if self.budget_bytes <= reserve {
                from = extent.end;
            } else {
                let (position, offset) = (at, self.frame_after(start, expected, at)?);
                if let Some(offset) = offset
                    && self.is_record_with_length(start, at - start, expected)?
                {
                    return Ok(After::Record { position, offset });
                }
                // These frames may be a part of the bad frame's value, unless they last to its end.
                let (end, _) = self.chain(at..extent.end, reserve)?;
                if let Some(offset) = offset
                    && end >= extent.end
                    && self.may_be_followed(end)?
                {
                    return Ok(After::Record { position, offset });
                }
                // Without a checksum, a few bytes can be a frame by chance, and may overlap a real one.
                if self.ends_in_checksum(at, end - at)? {
                    from = end;
                }
            }
        }
        Ok(match self.misplaced_records(start)? {
            0 => After::Nothing { zeros: false },
            records => After::Misplaced { records },
        })
    }

    /// Finds out where the bad frame at `start` ends.
    fn extent(&mut self, start: u64) -> Result<Extent, BoxedError> {
        let said_end = self.said_end(start)?;
        // If only the length is damaged, intact fields begin near their usual place.
        for fields in start..start + 2 * LENGTH_BYTES as u64 {
            if let Some(end) = self.end_of_intact_fields(fields)? {
                // If their own length precedes them, the bad bytes end before that.
                let frame = fields.saturating_sub(LENGTH_BYTES as u64);
                let is_whole = frame > start && self.said_end(frame)? == end;
                // Otherwise allow for one inserted byte. After that, the fields may be the beginning of a value.
                if is_whole || fields <= start + LENGTH_BYTES as u64 + 1 {
                    let end = if is_whole { frame } else { end };
                    let is_proven = true;
                    return Ok(Extent { end, is_proven });
                }
            }
        }
        // A checksum field in its place supports the length, also if the record has lost or gained a byte.
        let is_proven = false;
        for end in [said_end, said_end.saturating_sub(1), said_end + 1] {
            if self.ends_in_checksum(start, end.saturating_sub(start))?
                && self.may_be_followed(end)?
            {
                return Ok(Extent { end, is_proven });
            }
        }
        let end = self.claimed_end(start)?;
        Ok(Extent { end, is_proven })
    }

    /// Returns where the fields from `start` on end, if they are a record with a valid checksum.
    fn end_of_intact_fields(&mut self, start: u64) -> Result<Option<u64>, BoxedError> {
        if !self.window.peek(start)?.is_some_and(is_field_tag) {
            return Ok(None);
        }
        let Some((end, true)) = self.skip_fields(start..self.window.length())? else {
            return Ok(None);
        };
        let bytes = usize::try_from(end - start + LENGTH_BYTES as u64).ok();
        let Some(bytes) = bytes.filter(|_| self.spend(READ_COST_BYTES.max(end - start))) else {
            return Ok(None);
        };
        let store = self.window.store();
        let mut frame = memory::zeroed(bytes)?;
        frame[..LENGTH_BYTES].copy_from_slice(&(end - start).to_be_bytes());
        store.read_at(&mut frame[LENGTH_BYTES..], start)?;
        Ok(checksum_matches(&frame).then_some(end))
    }

    /// Skips fields, without reading their contents, up to a checksum or the end of `bytes`. Returns where they end, and
    /// whether the last one is a checksum. Returns `None` if the bytes are no such fields.
    fn skip_fields(&mut self, bytes: Range<u64>) -> Result<Option<(u64, bool)>, BoxedError> {
        let mut at = bytes.start;
        while at < bytes.end && self.spend(FIELD_COST_BYTES) {
            let mut head = [0; 20];
            self.window.store().read_at(&mut head, at)?;
            at = at.saturating_add(field_bytes(&head).unwrap_or(u64::MAX));
            if head[0] == CHECKSUM && at <= bytes.end {
                return Ok(Some((at, true)));
            }
        }
        Ok((at == bytes.end).then_some((at, false)))
    }

    /// Returns the fields of the last frame, if a process was killed while it encoded the bad bytes at `start` into a
    /// mapped file. Otherwise returns an empty range.
    ///
    /// The writer stores a frame's fields, then its length, and then the checksum of the frame before. So at most two
    /// frames are unfinished, the last one may have no length, and only zeros follow.
    fn fields_of_killed_append(&mut self, start: u64) -> Result<Range<u64>, BoxedError> {
        let last = match self.has_no_length_at(start)? {
            true => start,
            false => self.claimed_end(start)?,
        };
        let zeros_from = self.zeros_from()?;
        // Larger frames are not written through a map.
        if last >= zeros_from || zeros_from - last > WINDOW_BYTES as u64 {
            return Ok(0..0);
        }
        if last > start {
            let has_checksum = self.ends_in_checksum(start, last - start)?
                && self.window.peek(last - 1)? != Some(0);
            if has_checksum
                || self
                    .frame_aside(last)?
                    .is_some_and(|(it, _)| it.is_checked())
            {
                return Ok(0..0);
            }
        }
        let end = match self.window.get(last, WINDOW_BYTES)?.split_first_chunk() {
            Some((&length, fields)) if length == [0; LENGTH_BYTES] => {
                last + (LENGTH_BYTES + fields_bytes(fields)) as u64
            }
            _ => self.claimed_end(last)?,
        };
        let is_last = end + NUMBERS_BYTES_MAX >= zeros_from && end <= self.window.length();
        Ok(last + LENGTH_BYTES as u64..if is_last { end } else { 0 })
    }

    /// Searches between `start` and `end`, the position of record `found`, for a record that `some_next_record` missed
    /// because its index entry is wrong or a damaged length prefix spans it.
    ///
    /// A false match inside another record's value is rejected, because no unbroken chain of frames leads from it to
    /// `found`.
    fn next_record_before(
        &mut self,
        start: u64,
        expected: Offset,
        extent: Extent,
        (end, found): (u64, Offset),
    ) -> Result<Option<(u64, Offset)>, BoxedError> {
        if found == expected || (extent.end == end && found == expected.next()) {
            return Ok(None);
        }
        // Reserve half of the budget for later searches through the index.
        let reserve = self.budget_bytes / 2;
        let mut from = start + 1;
        while self.budget_bytes > reserve
            && let Some(at) = self.next_candidate(from, end)?
        {
            if let Some(offset) = self.frame_after(start, expected, at)?
                && offset < found
                && (at >= extent.end || self.chain(at..end, 0)? == (end, Some(found)))
            {
                return Ok(Some((at, offset)));
            }
            from = at + 1;
        }
        Ok(None)
    }

    /// Returns the first position in `at..end` that has a plausible length prefix and field tag.
    fn next_candidate(&mut self, mut at: u64, end: u64) -> Result<Option<u64>, BoxedError> {
        while at < end {
            let chunk = self.window.get_some(at)?;
            if let Some(candidate) = frame_start(chunk) {
                return Ok(Some(at + candidate as u64).filter(|&at| at < end));
            }
            // A frame may start in the last bytes of the chunk, so look at them again together with the next chunk.
            let whole = chunk.len() - chunk.len().min(LENGTH_BYTES);
            at += whole.max(1) as u64;
        }
        Ok(None)
    }

    /// Follows frames with consecutive offsets that begin in `bytes`, while the budget exceeds `reserve`. Returns the
    /// position and the offset after the last one.
    fn chain(
        &mut self,
        bytes: Range<u64>,
        reserve: u64,
    ) -> Result<(u64, Option<Offset>), BoxedError> {
        let (mut position, mut next) = (bytes.start, None);
        while position < bytes.end
            && self.budget_bytes > reserve
            && let Some((framed, whole)) = self.frame_aside(position)?
            && next.is_none_or(|next| next == framed.first())
        {
            (position, next) = (position + whole, Some(framed.next()));
        }
        Ok((position, next))
    }

    /// Returns where the frame at `start` ends according to its length alone. Returns `start` if no frame can have this
    /// length.
    fn said_end(&mut self, start: u64) -> Result<u64, BoxedError> {
        let head = self.window.get(start, LENGTH_BYTES)?;
        let length = head
            .first_chunk()
            .map_or(0, |length| u64::from_be_bytes(*length));
        let length = Some(length).filter(|&length| length > 0 && length <= RECORD_BYTES_LIMIT);
        Ok(length.map_or(start, |length| {
            start.saturating_add(LENGTH_BYTES as u64 + length)
        }))
    }

    /// Returns where the frame at `start` claims to end. Returns `start` if its length is impossible or does not fit
    /// the first field of its record. The result may be past the end of the store.
    pub(super) fn claimed_end(&mut self, start: u64) -> Result<u64, BoxedError> {
        let head = self.window.get(start, HEAD_BYTES)?;
        Ok(claimed_bytes(head).map_or(start, |bytes| start.saturating_add(bytes)))
    }

    /// Returns the position where the store's trailing zeros begin. Searches skip them, because no record starts there
    /// and the preallocated space may be large.
    pub(super) fn zeros_from(&mut self) -> Result<u64, BoxedError> {
        if let Some(known) = self.zeros_from {
            return Ok(known);
        }
        let end = super::zeros_from(self.window.store())?;
        self.zeros_from = Some(end);
        Ok(end)
    }

    /// Uses the index to find the first valid frame after `start`. Returns its position and first offset.
    fn next_record_of_index(
        &mut self,
        start: u64,
        expected: Offset,
    ) -> Result<Option<(u64, Offset)>, BoxedError> {
        let Some(index) = self.index else {
            return Ok(None);
        };
        // Skip all entries that point to `start` or to an earlier position. There may be very many, because each offset
        // of a gap has an entry.
        let first = first_entry_past(index, expected.since(self.base), start)?;
        let mut offset = self.base.plus(first);
        while let n = offset.since(self.base)
            && let Some((relative, position)) = index.entry(n)?
            && u64::from(relative) == n
            && offset < self.limit
            && self.budget_bytes > 0
        {
            if position > start
                && position < self.window.length()
                && let Some((framed, whole)) = self.frame_aside(position)?
                // Any eight zeros read as an empty record at offset 0, so they do not show that the entry is right.
                && whole > LENGTH_BYTES as u64
                && framed.first() == offset
                && self.may_come(&framed)
            {
                return Ok(Some((position, offset)));
            }
            // Charge the budget for each entry, to bound this loop.
            self.spend(READ_COST_BYTES / 8);
            offset = offset.next();
        }
        Ok(None)
    }

    /// Returns how many whole records follow one another from `start` on. Their offsets are wrong, but they are real
    /// data, so they are never cut off.
    pub(super) fn misplaced_records(&mut self, start: u64) -> Result<u64, BoxedError> {
        let (mut records, mut at) = (0, start);
        while at < self.window.length()
            && let Ok((_, bytes)) = self.any_frame_at(at)?
            && bytes > LENGTH_BYTES as u64
        {
            records += 1;
            at += bytes;
        }
        Ok(records)
    }

    /// Returns the first offset of the frame at `position`, if it is a plausible successor to the bad bytes in
    /// `start..position`. `expected` is the offset that should have been at `start`.
    fn frame_after(
        &mut self,
        start: u64,
        expected: Offset,
        position: u64,
    ) -> Result<Option<Offset>, BoxedError> {
        let Some((framed, whole)) = self.frame_aside(position)? else {
            return Ok(None);
        };
        let first = framed.first();
        let lost = first.since(expected);
        let after = position + whole;
        let comes_at_once = first == expected
            && framed.is_checked()
            && !(start + LENGTH_BYTES as u64..self.said_end(start)?).contains(&position)
            && self.may_be_followed(after)?;
        if (lost == 0 && !comes_at_once)
            || lost > most_records(position - start)
            || !self.may_come(&framed)
        {
            return Ok(None);
        }
        // A frame without a checksum counts only if it ends the store or the next frame follows it.
        let confirmed = framed.is_checked()
            || after == self.window.length()
            || self
                .frame_aside(after)?
                .is_some_and(|(next, _)| next.first() == framed.next());
        Ok(confirmed.then_some(first))
    }

    /// Returns whether `position` is the start of a plausible frame or of the trailing zeros. If not, an apparent
    /// record that ends there may really be part of another record's value.
    fn may_be_followed(&mut self, position: u64) -> Result<bool, BoxedError> {
        if position >= self.zeros_from()? {
            return Ok(true);
        }
        let mut head = [0; LENGTH_BYTES + 1];
        let read = self.window.store().read_at(&mut head, position)?;
        Ok(read == head.len() && may_start_frame(&head))
    }

    /// Returns whether this segment can contain the frame.
    fn may_come(&self, framed: &Framed) -> bool {
        match framed {
            Framed::Record(layout) => layout.offset < self.limit,
            Framed::Gap(gap) => gap.first < self.limit && self.fits(gap),
        }
    }

    /// Does the same as [`Scan::any_frame_at`], but does not move the window and counts the bytes it reads against the
    /// budget.
    fn frame_aside(&mut self, position: u64) -> Result<Option<(Framed, u64)>, BoxedError> {
        let mut length = [0; LENGTH_BYTES];
        let read = self.window.store().read_at(&mut length, position)?;
        let room = self.window.length().saturating_sub(position);
        let Some(bytes) = frame_bytes(&length[..read], room) else {
            return Ok(None);
        };
        let whole = bytes as u64;
        // Binary values have many plausible lengths. Their fields rule out nearly all, at far less cost than a checksum.
        let fields = position + LENGTH_BYTES as u64..position + whole;
        let found = self.skip_fields(fields.clone())?;
        let Some((_, is_checked)) = found.filter(|&(end, _)| end == fields.end) else {
            return Ok(None);
        };
        let Some(frame) = self.read_aside(position, whole)? else {
            return Ok(None);
        };
        // If a value only looks like a checksum at its end, parsing tries 40 bit flips, and hashes the frame for each.
        if self.ends_in_checksum(position, whole)?
            && !checksum_matches(&frame)
            && (is_checked || !self.spend(whole.saturating_mul(40)))
        {
            return Ok(None);
        }
        let framed = parse_framed(&frame);
        Ok(framed
            .and_then(|it| self.if_readable(it, position, whole))
            .ok())
    }

    /// Returns whether a frame of `whole` bytes fits at `position` and ends in a checksum field.
    pub(super) fn ends_in_checksum(
        &mut self,
        position: u64,
        whole: u64,
    ) -> Result<bool, BoxedError> {
        if whole < FRAME_BYTES_MIN || whole > self.window.length() - position {
            return Ok(false);
        }
        Ok(self.window.peek(position + whole - CHECKSUM_BYTES as u64)? == Some(CHECKSUM))
    }

    /// Returns whether the `whole` bytes from `position` on are the expected record or gap, once the frame's length is
    /// corrected.
    pub(super) fn is_record_with_length(
        &mut self,
        position: u64,
        whole: u64,
        expected: Offset,
    ) -> Result<bool, BoxedError> {
        let frame = self.with_length(position, whole)?;
        let framed = frame.map(|frame| parse_framed(&frame));
        Ok(framed.is_some_and(|framed| framed.is_ok_and(|framed| framed.first() == expected)))
    }

    /// Returns the `whole` bytes from `position` on as a frame with a corrected length. Returns `None` if the budget is
    /// used up.
    pub(super) fn with_length(
        &mut self,
        position: u64,
        whole: u64,
    ) -> Result<Option<Vec<u8>>, BoxedError> {
        let Some(frame) = self.read_aside(position, whole)? else {
            return Ok(None);
        };
        let mut frame = Vec::from(frame);
        if let Some(length) = frame.first_chunk_mut() {
            *length = whole.saturating_sub(LENGTH_BYTES as u64).to_be_bytes();
        }
        Ok(Some(frame))
    }

    /// Reads `whole` bytes from `position` on without moving the window. Returns `None` if the budget is used up.
    fn read_aside(&mut self, position: u64, whole: u64) -> Result<Option<Bytes>, BoxedError> {
        match usize::try_from(whole) {
            Ok(bytes) if self.spend(whole.max(READ_COST_BYTES)) => {
                self.window.store().read_exact(position, bytes).map(Some)
            }
            _ => Ok(None),
        }
    }

    pub(super) fn spend(&mut self, bytes: u64) -> bool {
        let enough = self.budget_bytes >= bytes;
        self.budget_bytes = if enough { self.budget_bytes - bytes } else { 0 };
        enough
    }
}

/// Returns the number of the first entry, from entry `n` on, that points to a position after `start`. The entries must
/// be in order.
fn first_entry_past<F: BackendFile>(
    index: &Index<F>,
    mut n: u64,
    start: u64,
) -> Result<u64, BoxedError> {
    let is_before = |n: u64| -> Result<bool, BoxedError> {
        let entry = index.entry(n)?;
        Ok(entry.is_some_and(|(relative, position)| u64::from(relative) == n && position <= start))
    };
    if !is_before(n)? {
        return Ok(n);
    }
    let mut step = 1;
    while is_before(n.saturating_add(step))? {
        n += step;
        step *= 2;
    }
    let mut end = n.saturating_add(step);
    while n + 1 < end {
        let middle = n + (end - n) / 2;
        if is_before(middle)? {
            n = middle;
        } else {
            end = middle;
        }
    }
    Ok(end)
}

/// Returns the size of the protobuf field that begins with `head`.
fn field_bytes(head: &[u8]) -> Option<u64> {
    let mut rest = head;
    let tag = decode_varint(&mut rest).ok().filter(|&tag| tag >= 8)?;
    let contents = match WireType::try_from(tag & 7).ok()? {
        WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
        WireType::LengthDelimited => decode_varint(&mut rest).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    contents.checked_add((head.len() - rest.len()) as u64)
}

/// Returns the maximum number of records that fit in `bytes` bytes.
fn most_records(bytes: u64) -> u64 {
    bytes.div_ceil(LENGTH_BYTES as u64)
}

/// Returns the first index in `bytes` that has a plausible length prefix and field tag.
fn frame_start(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    while let Some(head) = bytes.get(at..=at + LENGTH_BYTES) {
        if head[3] != 0 {
            // A length begins with four zeros, so the nonzero `head[3]` rules out the indexes `at..at + 4`.
            at += 4;
        } else if may_start_frame(head) {
            return Some(at);
        } else if head[..LENGTH_BYTES] == [0; LENGTH_BYTES] {
            // Skip all but the last seven zeros, which may be the leading bytes of a nonzero length.
            at += zeros::head(&bytes[at..]) - (LENGTH_BYTES - 1);
        } else {
            at += 1;
        }
    }
    None
}

/// Returns whether these nine bytes may be the length of a frame and the first tag of its record.
fn may_start_frame(bytes: &[u8]) -> bool {
    bytes[..4] == [0; 4] && bytes[4..8] != [0; 4] && bytes[4] <= 0x40 && is_field_tag(bytes[8])
}

#[cfg(test)]
mod tests {
    use super::{frame_start, may_start_frame};

    #[test]
    fn no_place_where_a_frame_may_start_is_passed_over() {
        let frame = [0, 0, 0, 0, 0, 0, 0, 20, 0x0a];
        for zeros_before in 0..300 {
            for before in [&[][..], &[1], &[0xff; 7], &[0, 0, 0, 1, 0]] {
                let zeros = vec![0; zeros_before];
                let bytes = [before, &zeros, &frame, &[0; 70]].concat();
                let expected = bytes.windows(9).position(may_start_frame);
                assert!(expected.is_some());
                assert_eq!(frame_start(&bytes), expected);
                assert_eq!(frame_start(&bytes[..expected.unwrap() + 8]), None);
            }
        }
    }
}
