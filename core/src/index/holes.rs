//! Holes: entries in the middle of a long gap that were never written, and so take no disk space.

use std::ops::Range;

use super::{CHUNK, ENTRY, ENTRY_BYTES, decode_entry, encode_entry};
use crate::{error::BoxedError, memory, storage::unreadable::BLOCK_BYTES};

/// The minimum number of entries in a hole. A smaller hole would save almost no disk space.
const ENTRIES_MIN: u64 = 1024;

/// Returns which of a gap's index `entries` to leave unwritten, if any. The first two and the last are always written:
/// two entries with the same position signal that a hole may follow.
pub(crate) fn hole_in(entries: Range<u64>) -> Option<Range<u64>> {
    let hole = entries.start + 2..entries.end.saturating_sub(1);
    (hole.end >= hole.start + ENTRIES_MIN).then_some(hole)
}

/// The holes of an index file, in order, each with the position that all its omitted entries share.
#[derive(Debug)]
pub(super) struct Holes(Vec<(Range<u64>, u64)>);

impl Holes {
    /// Scans the index file through `read` for holes: long runs of zeros between two entries with the same position.
    /// Positions never decrease, so the omitted entries have that position too.
    pub(super) fn find(
        read: impl Fn(&mut [u8], u64) -> Result<usize, BoxedError>,
    ) -> Result<Self, BoxedError> {
        let mut holes = Vec::new();
        let mut chunk = [0; CHUNK];
        // `(n + 1, position)` of the last nonzero entry, or `None` if that entry has a wrong offset.
        let mut before = None;
        let mut n = 0;
        while let bytes @ ENTRY.. = read(&mut chunk, n * ENTRY_BYTES)? {
            for &entry in chunk[..bytes].as_chunks().0 {
                if entry != [0; ENTRY] {
                    let (relative, position) = decode_entry(entry);
                    let is_in_place = u64::from(relative) == n;
                    if let Some((start, position_before)) = before
                        && is_in_place
                        && position == position_before
                        && n >= start + ENTRIES_MIN
                    {
                        memory::reserve(&mut holes, 1)?;
                        holes.push((start..n, position));
                    }
                    before = is_in_place.then_some((n + 1, position));
                }
                n += 1;
            }
        }
        Ok(Self(holes))
    }

    /// Returns the size of the whole blocks within the holes.
    pub(super) fn bytes(&self) -> u64 {
        let blocks = self.0.iter().map(|(hole, _)| {
            let first = (hole.start * ENTRY_BYTES).div_ceil(BLOCK_BYTES);
            (hole.end * ENTRY_BYTES / BLOCK_BYTES).saturating_sub(first)
        });
        blocks.sum::<u64>() * BLOCK_BYTES
    }

    /// Returns entry `n`, if it is in a hole.
    pub(super) fn entry(&self, n: u64) -> Option<[u8; ENTRY]> {
        let at = self.0.partition_point(|(hole, _)| hole.end <= n);
        let (_, position) = self.0.get(at).filter(|(hole, _)| hole.start <= n)?;
        Some(encode_entry(n.try_into().ok()?, *position))
    }
}
