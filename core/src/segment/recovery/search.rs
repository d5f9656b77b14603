//! Searches for records after bad bytes.

use bytes::Bytes;

use super::{Scan, window::WINDOW_BYTES};
use crate::{
    Offset,
    error::BoxedError,
    format::{
        CHECKSUM, CHECKSUM_BYTES, FRAME_BYTES_MIN, Framed, LENGTH_BYTES, RECORD_BYTES_LIMIT,
        checksum_matches, claimed_bytes, fields_bytes, frame_bytes, is_field_tag, parse_framed,
    },
    index::Index,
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

/// This many bytes of a frame are enough to read the length of its first field.
const HEAD_BYTES: usize = LENGTH_BYTES + 1 + 10;

/// An upper limit for the size of adjacent tags and numbers in a frame. They may be written in any order.
const NUMBERS_BYTES_MAX: u64 = 128;

/// The minimum charge to `budget_bytes` for a read outside the window.
const READ_COST_BYTES: u64 = 512;

/// Returns how many bytes a search may read. This is far more than ordinary damage needs, but bounds the time spent on
/// crafted input.
pub(super) fn search_budget_bytes(length: u64) -> u64 {
    length.saturating_mul(8).saturating_add(64 << 20)
}

impl<F: BackendFile> Scan<'_, F> {
    /// Searches for a record after the bad bytes at `start`, where the record `expected` should be.
    pub(super) fn next_record(
        &mut self,
        start: u64,
        expected: Offset,
    ) -> Result<After, BoxedError> {
        let found = self.some_next_record(start, expected)?;
        if let After::Record { position, offset } = found {
            let before = self.next_record_before(start, expected, (position, offset))?;
            let (position, offset) = before.unwrap_or((position, offset));
            return Ok(After::Record { position, offset });
        }
        Ok(found)
    }

    fn some_next_record(&mut self, start: u64, expected: Offset) -> Result<After, BoxedError> {
        let zeros_from = self.zeros_from()?;
        if start >= zeros_from {
            return Ok(After::Nothing { zeros: true });
        }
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
        let claimed_end = self.claimed_end(start)?;
        if claimed_end > length && self.is_checked_with_length(start, length - start)? {
            return Ok(After::Misplaced { records: 1 });
        }
        // If a record with the next offset starts exactly where the bad frame should end, accept it as the next record.
        // Anywhere earlier it could be a part of the bad frame's value.
        let said_end = self.said_end(start)?;
        for position in [claimed_end, said_end] {
            if position < length
                && let Some(offset) = self.frame_after(start, expected, position)?
                && offset == expected.next()
            {
                return Ok(After::Record { position, offset });
            }
        }
        let claimed_end = claimed_end.max(self.end_but_for_a_bit(start, expected, claimed_end)?);
        let claimed_end = claimed_end.max(self.end_of_killed_append(start)?);
        // A match before `claimed_end` may just be part of the bad frame's value. Accept one only if the bad frame,
        // shortened to end at the match, is the expected record: then only its length was damaged. Once half the budget
        // is spent, skip ahead to `claimed_end`.
        let reserve = self.budget_bytes / 2;
        let mut from = start + 1;
        loop {
            if from < claimed_end && self.budget_bytes <= reserve {
                from = claimed_end;
            }
            let Some(at) = self.next_candidate(from, zeros_from)? else {
                break;
            };
            if let Some(offset) = self.frame_after(start, expected, at)?
                && (at >= claimed_end || self.is_record_with_length(start, at - start, expected)?)
            {
                return Ok(After::Record {
                    position: at,
                    offset,
                });
            }
            if self.budget_bytes == 0 {
                // Only crafted input can exhaust the budget. Report the bytes as damage, so that they are not cut off.
                return Ok(After::Misplaced {
                    records: most_records(length - start),
                });
            }
            from = at + 1;
        }
        Ok(match self.misplaced_records(start)? {
            0 => After::Nothing { zeros: false },
            records => After::Misplaced { records },
        })
    }

    /// Returns where the bad bytes at `start` end, if a process was killed while it encoded them into a mapped file.
    /// Otherwise returns `start`.
    ///
    /// The writer stores a frame's fields, then its length, and then the checksum of the frame before. So at most two
    /// frames are unfinished, the last one may have no length, and only zeros follow.
    fn end_of_killed_append(&mut self, start: u64) -> Result<u64, BoxedError> {
        let last = match self.has_no_length_at(start)? {
            true => start,
            false => self.claimed_end(start)?,
        };
        let zeros_from = self.zeros_from()?;
        // Larger frames are not written through a map.
        if last >= zeros_from || zeros_from - last > WINDOW_BYTES as u64 {
            return Ok(start);
        }
        if last > start {
            let has_checksum = self.ends_in_checksum(start, last - start)?
                && self.window.peek(last - 1)? != Some(0);
            if has_checksum
                || self
                    .frame_aside(last)?
                    .is_some_and(|(it, _)| it.is_checked())
            {
                return Ok(start);
            }
        }
        let end = match self.window.get(last, WINDOW_BYTES)?.split_first_chunk() {
            Some((&length, fields)) if length == [0; LENGTH_BYTES] => {
                last + (LENGTH_BYTES + fields_bytes(fields)) as u64
            }
            _ => self.claimed_end(last)?,
        };
        let is_last = end + NUMBERS_BYTES_MAX >= zeros_from && end <= self.window.length();
        // Eight zeros alone claim nothing, because a length begins with zeros too.
        Ok(if is_last && end > last + LENGTH_BYTES as u64 {
            end
        } else {
            start
        })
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
        (end, found): (u64, Offset),
    ) -> Result<Option<(u64, Offset)>, BoxedError> {
        let claimed_end = self.claimed_end(start)?;
        if found == expected || (claimed_end == end && found == expected.next()) {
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
                && ((claimed_end..end).contains(&at) || self.leads_to(at, (end, found))?)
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

    /// Returns whether `position..end` holds an unbroken chain of frames whose offsets lead up to `found`.
    fn leads_to(
        &mut self,
        mut position: u64,
        (end, found): (u64, Offset),
    ) -> Result<bool, BoxedError> {
        let mut next = None;
        while position < end {
            let Some((framed, whole)) = self.frame_aside(position)? else {
                return Ok(false);
            };
            if next.is_some_and(|next| next != framed.first()) {
                return Ok(false);
            }
            next = Some(framed.next());
            position += whole;
        }
        Ok(position == end && next == Some(found))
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

    /// Returns where the frame at `start` ends, if it is the expected record with one flipped bit in its length and
    /// ends after `end`. Otherwise returns `start`.
    fn end_but_for_a_bit(
        &mut self,
        start: u64,
        expected: Offset,
        end: u64,
    ) -> Result<u64, BoxedError> {
        let head = self.window.get(start, LENGTH_BYTES)?;
        let Some(length) = head.first_chunk().map(|length| u64::from_be_bytes(*length)) else {
            return Ok(start);
        };
        for bit in 0..u64::BITS {
            let whole = (length ^ (1 << bit)).saturating_add(LENGTH_BYTES as u64);
            if whole <= RECORD_BYTES_LIMIT + LENGTH_BYTES as u64
                && start.saturating_add(whole) > end
                && self.ends_in_checksum(start, whole)?
                && self.is_record_with_length(start, whole, expected)?
            {
                return Ok(start + whole);
            }
        }
        Ok(start)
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
            && position >= self.said_end(start)?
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
        // Charge extra for a bad checksum: parsing then tries 40 bit flips, and hashes the frame for each.
        let checked = self.ends_in_checksum(position, whole)?;
        let Some(frame) = self.read_aside(position, whole)? else {
            return Ok(None);
        };
        if checked && !checksum_matches(&frame) && !self.spend(whole.saturating_mul(40)) {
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

    /// Returns whether the `whole` bytes from `position` on are a frame with a valid checksum, once the frame's length
    /// is corrected.
    fn is_checked_with_length(&mut self, position: u64, whole: u64) -> Result<bool, BoxedError> {
        Ok(self
            .with_length(position, whole)?
            .is_some_and(|frame| checksum_matches(&frame)))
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
