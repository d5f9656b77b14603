//! Tells a reader of a read-only log which of the records that it has passed were replaced.
//!
//! A writer in another process can truncate the log and append again between two polls, so the log's length shows
//! nothing. A reader therefore keeps the checksums of the records that it has passed: all recent ones, and ever fewer
//! of the older ones. It compares them with the log only after the last store was replaced, with which every removal at
//! the end begins.

use std::ops::Range;

use crate::{GapCause, Offset, format::Frame};

/// This many of the newest checksums are always kept.
const RECENT: usize = 1024;
/// This many consecutive records are read before the offset at which a subscription begins.
const PRECEDING: u64 = 256;
/// Older checksums are about this fraction of their distance from the newest one apart.
const SPACING: u64 = 8;
/// Reading consecutive records stops after this many bytes.
const CONSECUTIVE_BYTES_MAX: usize = 1 << 20;
/// Reading the records before the beginning of a subscription stops after this many bytes.
const PRECEDING_BYTES_MAX: usize = 32 << 20;
/// The checksum of an offset that had no readable record.
const NO_RECORD: u64 = 0;

/// A read-only log, as a [`ReadHistory`] needs it.
pub trait HistorySource {
    /// The error of a failed read.
    type Error;

    /// Returns a number that changes whenever the log finds its last store replaced.
    fn version(&mut self) -> Result<u64, Self::Error>;
    /// Waits until the records of the last returned version can be read.
    fn wait_for_version(&mut self) {}
    /// Returns the lowest and the next offset.
    fn offsets(&mut self) -> Result<Range<Offset>, Self::Error>;
    /// Returns the record or gap at an offset, or `None` if that is damaged or not in the log.
    fn frame(&mut self, offset: Offset) -> Result<Option<Frame>, Self::Error>;
}

/// The checksums of records that a scan or a subscription has passed.
#[derive(Debug, Default)]
pub struct ReadHistory {
    /// Ordered by offset.
    checksums: Vec<(Offset, u64)>,
    /// The log's version and lowest offset when the checksums were last known to be right.
    checked: Option<(u64, Offset)>,
}

impl ReadHistory {
    /// Remembers a record. `bytes` end with its frame, and so with its checksum.
    #[inline]
    pub fn note(&mut self, offset: Offset, bytes: &[u8]) {
        if self.checksums.last().is_none_or(|last| last.0 < offset) {
            if self.checksums.len() >= 3 * RECENT {
                self.thin_out(offset);
            }
            self.checksums.push((offset, checksum(bytes)));
        }
    }

    /// Remembers that a reader has passed these offsets without a record, because of a gap or damage.
    pub fn note_without_record(&mut self, offsets: Range<Offset>) {
        if !offsets.is_empty() {
            self.note(Offset(offsets.end.0 - 1), &NO_RECORD.to_ne_bytes());
        }
    }

    #[cold]
    fn thin_out(&mut self, newest: Offset) {
        let recent = self.checksums[self.checksums.len() - RECENT].0;
        let mut kept = None;
        self.checksums.retain(|&(offset, _)| {
            let is_far = |kept| offset.since(kept) >= newest.since(offset) / (2 * SPACING);
            let stays = offset >= recent || kept.is_none_or(is_far);
            kept = if stays { Some(offset) } else { kept };
            stays
        });
    }

    /// Notes the log's state, unless that was done before. Call it before the first read.
    pub fn begin<S: HistorySource>(&mut self, log: &mut S) -> Result<(), S::Error> {
        if self.checked.is_none() {
            let version = log.version()?;
            log.wait_for_version();
            self.checked = Some((version, log.offsets()?.start));
        }
        Ok(())
    }

    /// Returns whether the checksums are known to be right for this version of the log.
    #[inline]
    pub(crate) fn has_checked(&self, version: u64) -> bool {
        self.checked.is_some_and(|it| it.0 == version)
    }

    /// Moves to the offset at which a subscription continues. It has passed all offsets below that, so this reads some
    /// of their records unless they are known.
    pub fn seek<S: HistorySource>(&mut self, log: &mut S, to: Offset) -> Result<(), S::Error> {
        self.forget_from(to);
        self.begin(log)?;
        let offsets = log.offsets()?;
        let known_to = self.checksums.last().map_or(Offset(0), |it| it.0.next());
        let (lowest, end) = (offsets.start.max(known_to), offsets.end.min(to));
        let (mut found, mut bytes, mut below) = (Vec::new(), 0, end);
        while below > lowest && bytes < PRECEDING_BYTES_MAX {
            let distance = end.since(below);
            let step = match bytes < CONSECUTIVE_BYTES_MAX {
                true if distance < PRECEDING => 1,
                true => distance / SPACING,
                false => distance,
            };
            below = Offset(below.0.saturating_sub(step)).max(lowest);
            match log.frame(below)? {
                Some(Frame::Record(record)) => {
                    bytes += record.frame().len();
                    found.push((below, checksum(record.frame())));
                }
                Some(Frame::Gap(gap)) => {
                    found.push((below, NO_RECORD));
                    below = gap.first.min(below);
                }
                None => {}
            }
        }
        self.checksums.extend(found.into_iter().rev());
        Ok(())
    }

    /// Like [`ReadHistory::check`], for a subscription, which may outlive many segments.
    pub fn follow<S: HistorySource>(
        &mut self,
        log: &mut S,
        passed: Offset,
    ) -> Result<Option<Offset>, S::Error> {
        let offsets = log.offsets()?;
        let replaced = self.check(log, passed)?;
        if replaced.is_none() && !offsets.is_empty() {
            self.checked = self.checked.map(|(version, _)| (version, offsets.start));
        }
        Ok(replaced)
    }

    /// Call this after each read of the log, with the offset below which the reader had passed all records before it.
    ///
    /// Returns `None` if the log has the same version as at the last call. Otherwise the read must be repeated, and this
    /// returns the offset from which records may have been replaced, or `passed` if none were.
    pub fn check<S: HistorySource>(
        &mut self,
        log: &mut S,
        passed: Offset,
    ) -> Result<Option<Offset>, S::Error> {
        self.begin(log)?;
        let version = log.version()?;
        let Some((_, lowest_before)) = self.checked.filter(|it| it.0 != version) else {
            return Ok(None);
        };
        log.wait_for_version();
        let offsets = log.offsets()?;
        let mut next = passed.min(offsets.end);
        // A log looks empty, at the base of its former last segment, while it has no segments. Only the next version
        // shows what remains.
        let lowest = match offsets.is_empty() && offsets.start > lowest_before {
            true => lowest_before,
            false => {
                let is_shorter = offsets.end < passed;
                next = match self.compare(log, &offsets, is_shorter)? {
                    (true, Some(same)) => same.next(),
                    (true, None) => offsets.start.min(lowest_before),
                    // Only a reset or a restore lowers the lowest offset.
                    (false, None) if offsets.start < lowest_before => offsets.start,
                    (false, _) => next,
                }
                .min(next);
                offsets.start
            }
        };
        self.forget_from(next);
        self.checked = Some((version, lowest));
        Ok(Some(next))
    }

    /// Returns whether the log differs, and the highest record below all differences that is unchanged.
    fn compare<S: HistorySource>(
        &self,
        log: &mut S,
        offsets: &Range<Offset>,
        mut differs: bool,
    ) -> Result<(bool, Option<Offset>), S::Error> {
        let (mut same, mut same_bytes) = (None, 0);
        let held = self.checksums.iter().filter(|it| offsets.contains(&it.0));
        // Go on after an unchanged record, because the writer may have appended the same bytes again.
        for &(offset, known) in held.rev() {
            match log.frame(offset)? {
                Some(Frame::Record(record)) if checksum(record.frame()) == known => {
                    same = same.or(Some(offset));
                    same_bytes += record.frame().len();
                    if same_bytes >= CONSECUTIVE_BYTES_MAX {
                        break;
                    }
                }
                // A record that was redacted, compacted or damaged shows nothing.
                Some(Frame::Gap(gap)) if gap.cause != GapCause::Skipped || known == NO_RECORD => {}
                None => {}
                Some(_) => (differs, same, same_bytes) = (true, None, 0),
            }
        }
        Ok((differs, same))
    }

    fn forget_from(&mut self, next: Offset) {
        let kept = self.checksums.partition_point(|it| it.0 < next);
        self.checksums.truncate(kept);
    }
}

#[inline]
fn checksum(frame: &[u8]) -> u64 {
    (frame.last_chunk()).map_or(NO_RECORD, |it| u64::from_ne_bytes(*it))
}

/// The lowest truncation that has removed records which a scan had returned.
#[derive(Debug, Default)]
pub struct ScanTruncation(Option<Offset>);

impl ScanTruncation {
    /// Notes a truncation to `next`, of which a scan has learned after it had returned records below `passed`.
    pub fn note(&mut self, next: Offset, passed: Offset) {
        if next < passed {
            self.0 = Some(self.0.map_or(next, |lowest| lowest.min(next)));
        }
    }

    #[inline]
    pub(crate) fn is_none(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the truncation's offset if the scan must fail, because new records have taken offsets that it still
    /// covers. `end` returns the lower of the scan's end and the log's.
    #[inline]
    pub fn reused_below(&self, end: impl FnOnce() -> Offset) -> Option<Offset> {
        self.0.filter(|&next| next < end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_history_stays_small_and_has_no_wide_holes() {
        let (mut history, end) = (ReadHistory::default(), 1_000_000);
        (0..end).for_each(|n| history.note(Offset(n), &[1; 8]));
        assert!(history.checksums.len() <= 3 * RECENT);
        assert_eq!(history.checksums[0].0, Offset(0));
        for pair in history.checksums.windows(2) {
            let (apart, distance) = (pair[1].0.since(pair[0].0), end - pair[1].0.0);
            assert!(apart == 1 || distance >= RECENT as u64 && apart <= distance / 4);
        }
    }
}
