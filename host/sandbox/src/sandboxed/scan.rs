//! Iterates over the records of a log.

use std::{
    fmt,
    ops::{Bound, RangeBounds},
};

use proglog::{Damaged, Error, Offset, Record, Result};

use super::Log;
use crate::runner::{cursor::Lent, scan::ScanReader};

/// # Scanning
impl Log {
    /// Iterates over the records in a range of offsets, like [`proglog::Log::scan`].
    pub fn scan(&self, range: impl RangeBounds<Offset>) -> Scan<'_> {
        let from = match range.start_bound() {
            Bound::Included(&from) => Some(from),
            Bound::Excluded(&before) => Some(before.next()),
            Bound::Unbounded => None,
        };
        let end = match range.end_bound() {
            Bound::Included(&last) => last.next(),
            Bound::Excluded(&end) => end,
            Bound::Unbounded => Offset(u64::MAX),
        };
        let next = from.unwrap_or_else(|| self.lowest_offset());
        Scan {
            log: self,
            inner: ScanReader::new(&self.handle.runner, next),
            has_start: from.is_some(),
            end,
            is_end_frozen: false,
        }
    }

    /// Iterates over the records since a time, like [`proglog::Log::scan_from_time`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::scan_from_time`].
    pub fn scan_from_time(&self, timestamp_ms: u64) -> Result<Scan<'_>> {
        Ok(self.scan(self.first_since(timestamp_ms)?..))
    }
}

/// An iterator over the records of a [`Log`], forwards and backwards, like [`proglog::Scan`].
pub struct Scan<'a> {
    log: &'a Log,
    inner: ScanReader<'a>,
    /// Whether the caller has chosen the first offset, and so must learn of records that were removed after it.
    has_start: bool,
    /// The exclusive end of the scan. An error that ends the scan sets it to 0.
    end: Offset,
    is_end_frozen: bool,
}

impl fmt::Debug for Scan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan")
            .field("next", &self.inner.cursor.offset())
            .field("end", &self.end)
            .finish_non_exhaustive()
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<Record>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        Some(self.lend()?.map(|(record, frames)| record.within(frames)))
    }
}

impl DoubleEndedIterator for Scan<'_> {
    /// Returns the next record from the back. The first call freezes the end of the scan, so records appended later are
    /// excluded.
    fn next_back(&mut self) -> Option<Self::Item> {
        let from = self.inner.cursor.offset();
        if !std::mem::replace(&mut self.is_end_frozen, true) {
            self.end = self.end.min(self.log.next_offset());
        }
        while from < self.end {
            let last = Offset(self.end.0 - 1);
            let read = self.inner.read_alone(last, self.end);
            self.end = match &read {
                Ok(_) => last,
                Err(Error::Gap { first, .. }) => *first,
                // The log was truncated in the meantime, at either end.
                Err(Error::OffsetOutOfRange { lowest, .. }) if last < *lowest => {
                    if self.has_start {
                        self.end = Offset(0);
                        return Some(read);
                    }
                    from
                }
                Err(Error::OffsetOutOfRange { next, .. }) => *next,
                // Skip back over the whole run of missing records, so that it yields only one error.
                Err(Error::Corrupt {
                    reason: Damaged::Missing,
                    segment,
                    ..
                }) => {
                    let held = self
                        .log
                        .segments()
                        .into_iter()
                        .find(|it| it.base == *segment);
                    held.map_or(last, |it| it.next)
                }
                Err(Error::Corrupt { .. }) => last,
                Err(_) => Offset(0),
            }
            .min(last);
            if !matches!(
                read,
                Err(Error::Gap { .. } | Error::OffsetOutOfRange { .. })
            ) {
                return Some(read);
            }
        }
        None
    }
}

impl Scan<'_> {
    /// Returns the next record but only lends it, like [`proglog::Scan::next_borrowed`].
    ///
    /// # Errors
    ///
    /// Those of [`Log::scan`]. After a damaged record the scan continues.
    #[inline(always)]
    pub fn next_borrowed(&mut self) -> Option<Result<Record<&[u8]>>> {
        Some(self.lend()?.map(|(record, _)| record))
    }

    #[inline(always)]
    fn lend(&mut self) -> Option<Result<Lent<'_>>> {
        if self.inner.cursor.offset() >= self.end {
            return None;
        }
        let filled = match self.inner.cursor.has_frames() {
            true => Ok(()),
            false => self.inner.fill(self.end, self.has_start),
        };
        let error = match filled {
            Ok(()) => match self.inner.cursor.lend()? {
                // After a gap, the next record may lie beyond the end.
                Ok(found) => return (found.0.offset() < self.end).then_some(Ok(found)),
                Err(e) => e,
            },
            Err(e) => e,
        };
        match error {
            Error::Corrupt { offset, .. } if offset >= self.end => return None,
            Error::Corrupt { .. } => {}
            _ => self.end = Offset(0),
        }
        Some(Err(error))
    }
}
