//! Distinguishes space that was never written from damage.

use super::Scan;
use crate::{
    Offset,
    error::BoxedError,
    format::{FRAME_BYTES_MIN, LENGTH_BYTES, RECORD_BYTES_LIMIT},
    storage::{BackendFile, zeros},
};

/// Size of the smallest disk sector in bytes. A disk writes a sector completely or not at all. Larger sectors are a
/// multiple of this size.
pub(crate) const SECTOR_BYTES: u64 = 512;

/// Number of zero bytes that every length begins with, because a length is at most [`RECORD_BYTES_LIMIT`].
const LENGTH_ZEROS_MIN: u64 = (RECORD_BYTES_LIMIT.leading_zeros() / 8) as u64;
const _: () = assert!(LENGTH_ZEROS_MIN == 4);

impl<F: BackendFile> Scan<'_, F> {
    /// Returns whether the bad bytes between `start` and the record at `end` contain a sector that was never written. A
    /// power cut leaves such a sector when it loses one write but keeps later ones: see `FORMAT.md`, "What a power cut
    /// leaves".
    pub(super) fn shows_unwritten_space(
        &mut self,
        start: u64,
        expected: Offset,
        end: u64,
    ) -> Result<bool, BoxedError> {
        let mut sector_end = self.sector_end(start);
        let whole = end - start;
        let record = self.is_record_with_length(start, whole, expected)?;
        if self.is_zero(start, sector_end)? {
            // The zeros may also be the leading bytes of an intact length field, in three cases:
            //
            // - There are at most four zeros, as in every length.
            // - The length leads exactly to the next record.
            // - The frame is the expected record apart from its length, and the right length begins with that many
            //   zeros.
            let zeros = sector_end - start;
            let length = whole.saturating_sub(LENGTH_BYTES as u64);
            let says = self.window.get(start, LENGTH_BYTES)? == length.to_be_bytes();
            // Trust a very short length only if the first field agrees with it. Otherwise the record found at `end` may
            // really be part of this frame's value.
            let could_be = whole >= FRAME_BYTES_MIN || self.claimed_end(start)? == end;
            let as_it_says = says && could_be;
            let short = u64::from(length.leading_zeros() / 8) >= zeros;
            if zeros > LENGTH_ZEROS_MIN && !as_it_says && !(record && short) {
                return Ok(true);
            }
        }
        // If the frame parses as the expected record once its length field is corrected, no sector is unwritten.
        if record {
            return Ok(false);
        }
        while sector_end < end {
            let sector = sector_end;
            sector_end = self.sector_end(sector);
            if self.is_zero(sector, sector_end)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the end of the sector that contains `position`, or the end of the store if that comes first.
    fn sector_end(&self, position: u64) -> u64 {
        let next = position - position % SECTOR_BYTES + SECTOR_BYTES;
        next.min(self.window.length())
    }

    fn is_zero(&mut self, start: u64, end: u64) -> Result<bool, BoxedError> {
        let bytes = usize::try_from(end - start).unwrap_or(usize::MAX);
        Ok(zeros::all(self.window.get(start, bytes)?))
    }
}
