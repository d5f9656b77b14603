//! Handles the gaps that a scan finds.

use super::{Scan, Scanned};
use crate::{
    Gap, GapCause, Offset,
    error::BoxedError,
    format::{
        CHECKSUM, CHECKSUM_BYTES, GAP_FRAME_BYTES_MAX, GAP_FRAME_BYTES_MIN, LENGTH_BYTES,
        frame_bytes, parse_gap,
    },
    memory,
    storage::BackendFile,
    store::StoreFile,
};

/// Returns the store's first frame as `(gap, size in bytes)`, if it is a gap that starts below `base` and contains it.
pub(crate) fn leading_gap<F: BackendFile>(
    store: &StoreFile<F>,
    base: Offset,
) -> Result<Option<(Gap, u64)>, BoxedError> {
    let mut head = [0; GAP_FRAME_BYTES_MAX];
    let read = store.read_at(&mut head, 0)?;
    let frame = frame_bytes(&head[..read], read as u64).map(|bytes| &head[..bytes]);
    let gap = frame.and_then(|frame| Some((parse_gap(frame)?, frame.len() as u64)));
    Ok(gap.filter(|(gap, _)| leads(gap, base)))
}

/// Returns whether `gap` starts below `base` and contains it. A segment may begin with such a gap, because the index
/// entry for `base` confirms it.
pub(crate) fn leads(gap: &Gap, base: Offset) -> bool {
    gap.first < base && gap.next() > base
}

impl Scanned {
    /// Removes all gaps that were found after `position`.
    pub(super) fn forget_gaps_after(&mut self, position: u64) {
        while let Some((_, gap)) = self.gaps_met.pop_if(|(end, _)| *end > position) {
            self.gaps.take_back(gap);
        }
    }
}

impl<F: BackendFile> Scan<'_, F> {
    /// Returns whether `gap` is valid at `position`, where the scan expects offset `expected`.
    pub(super) fn is_in_place(&self, gap: &Gap, position: u64, expected: Offset) -> bool {
        let begins = gap.first == expected || (position == 0 && leads(gap, self.base));
        begins && self.fits(gap)
    }

    /// Returns whether all offsets of `gap` fit in the segment. Each offset needs an index entry, so without this limit
    /// a tiny crafted frame could exhaust memory.
    pub(super) fn fits(&self, gap: &Gap) -> bool {
        gap.next() <= self.limit && gap.next().since(self.base) <= self.entries_max
    }

    /// Adds `gap`, which has passed `is_in_place`, to `scanned`. `bytes` is the size of its frame.
    pub(super) fn take_gap(
        &self,
        scanned: &mut Scanned,
        gap: Gap,
        bytes: u64,
    ) -> Result<(), BoxedError> {
        self.push(scanned, gap.next().since(scanned.next))?;
        if gap.cause == GapCause::Lost {
            memory::reserve(&mut scanned.gaps.lost_stretches, 1)?;
        }
        scanned.gaps.add(gap);
        scanned.end += bytes;
        if gap.first < self.base {
            scanned.led_to = scanned.end;
        }
        if self.limit == Offset(u64::MAX) {
            memory::reserve(&mut scanned.gaps_met, 1)?;
            scanned.gaps_met.push((scanned.end, gap));
        }
        Ok(())
    }

    /// If the bad bytes at `start` are the expected gap frame with one flipped bit, returns where the frame ends and
    /// the offset after the gap.
    ///
    /// The general search would miss the record after a damaged gap: it limits the number of lost offsets by the number
    /// of bad bytes, but a short gap frame can cover any number of offsets.
    pub(super) fn flipped_gap(
        &mut self,
        start: u64,
        expected: Offset,
    ) -> Result<Option<(u64, Offset)>, BoxedError> {
        let head = self.window.get(start, GAP_FRAME_BYTES_MAX)?.to_vec();
        let as_it_says = frame_bytes(&head, head.len() as u64);
        for whole in GAP_FRAME_BYTES_MIN..=head.len() {
            let mut frame = head[..whole].to_vec();
            if as_it_says == Some(whole) {
                let bits = 8 * LENGTH_BYTES..8 * whole;
                if !self.spend((whole * bits.len()) as u64) {
                    return Ok(None);
                }
                for bit in bits {
                    frame[bit / 8] ^= 1 << (bit % 8);
                    if let Some(next) = self.gap_to(&frame, start, expected) {
                        return Ok(Some((start + whole as u64, next)));
                    }
                    frame[bit / 8] ^= 1 << (bit % 8);
                }
            } else if frame[whole - CHECKSUM_BYTES] == CHECKSUM {
                let length = (whole - LENGTH_BYTES) as u64;
                frame[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
                if let Some(next) = self.gap_to(&frame, start, expected) {
                    return Ok(Some((start + whole as u64, next)));
                }
            }
        }
        Ok(None)
    }

    fn gap_to(&self, frame: &[u8], start: u64, expected: Offset) -> Option<Offset> {
        let gap = parse_gap(frame)?;
        self.is_in_place(&gap, start, expected)
            .then_some(gap.next())
    }
}
