//! The part at the end of the log that is searched for producers, if their file is missing or partial.

use std::ops::Range;

use super::Producers;
use crate::{
    Offset, Result,
    error::BoxedError,
    log::shared::{retries::Retries, segments::SegmentList},
    segment::SegmentFiles,
    storage::{Backend, BackendFile},
};

/// How far back to search, in bytes and in frames. Counts frames instead of offsets, because one gap frame can span a
/// huge number of offsets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    bytes: u64,
    frames: u64,
}

/// The part of the log that is searched for producers.
pub(super) const WINDOW: Window = Window {
    bytes: 256 << 20,
    frames: 1_000_000,
};

impl<B: Backend> Producers<B> {
    /// Returns whether the records from `from` on may fill a window. Reads no file.
    pub(super) fn exceeds_window(&self, from: Offset) -> bool {
        let list = self.segments.list();
        let segments = list.bases().len() - list.bases().partition_point(|&base| base <= from);
        let bytes = (segments as u64).saturating_mul(self.directory.options().segment_bytes_max);
        bytes >= WINDOW.bytes || list.next_offset() >= from.plus(WINDOW.frames)
    }

    /// Returns the offset at which the window begins in a log that ends at `next`.
    pub(super) fn window_start(&self, next: Offset, window: Window) -> Result<Offset, BoxedError> {
        let mut retries = Retries::default();
        loop {
            let list = self.segments.list_owned();
            match self.window_start_in(&list, next, window) {
                Err(e) if self.reader.should_retry(&list, Some(&e), &mut retries)? => {}
                found => return found,
            }
        }
    }

    fn window_start_in(
        &self,
        list: &SegmentList<B>,
        next: Offset,
        window: Window,
    ) -> Result<Offset, BoxedError> {
        let lowest = list.lowest();
        let Window {
            bytes: mut bytes_left,
            frames: mut frames_left,
        } = window;
        for entry in list.entries().iter().rev() {
            let segment = self.segments.open(entry)?;
            let end = entry.next.unwrap_or(next).min(segment.next_offset());
            let bytes = segment.store_bytes();
            let from = if bytes <= bytes_left {
                entry.base
            } else {
                // Count an unreadable index entry as inside the window, which at worst makes the window larger.
                let is_before = |offset| {
                    segment
                        .position(offset)
                        .is_ok_and(|position| position < bytes - bytes_left)
                };
                first_in(entry.base..end, |offset| !is_before(offset))
            };
            let (start, frames) = if end.since(lowest) <= frames_left {
                (from, 0)
            } else {
                last_frames(&segment, from..end, frames_left)?
            };
            if start > entry.base {
                return Ok(start);
            }
            bytes_left = bytes_left.saturating_sub(bytes);
            frames_left -= frames;
        }
        Ok(lowest)
    }
}

/// Finds the last `frames_max` frames in `offsets`, or all if there are fewer. Returns their first offset and count.
///
/// The frames are counted by their positions in the index. Consecutive offsets with the same position belong to one
/// frame: they are a gap or damaged bytes.
fn last_frames<F: BackendFile>(
    segment: &SegmentFiles<F>,
    offsets: Range<Offset>,
    frames_max: u64,
) -> Result<(Offset, u64), BoxedError> {
    let (mut start, mut frames, mut row) = (offsets.end, 0, None);
    while start > offsets.start {
        let positions = segment.positions_before(start, offsets.start)?;
        if row.is_some() && positions.first().copied() == row {
            // This frame has many offsets. Positions never decrease, so a binary search finds its first offset. Use
            // `positions_before` because, unlike `position`, it does not fail on a missing or wrong entry.
            let position = |offset: Offset| segment.positions_before(offset.next(), offset).ok();
            let is_of_row =
                |offset| position(offset).is_some_and(|found| found.first() == row.as_ref());
            let known = Offset(start.0 - positions.len() as u64);
            start = first_in(offsets.start..known, is_of_row);
            continue;
        }
        for position in positions.into_iter().rev() {
            if row != Some(position) {
                if frames == frames_max {
                    return Ok((start, frames));
                }
                frames += 1;
                row = Some(position);
            }
            start = Offset(start.0 - 1);
        }
    }
    Ok((start, frames))
}

/// Returns the first offset in a range for which `holds` is true, or the end of the range. Uses a binary search, so
/// `holds` must stay true after that offset.
pub(super) fn first_in(range: Range<Offset>, holds: impl Fn(Offset) -> bool) -> Offset {
    let Range {
        start: mut low,
        end: mut high,
    } = range;
    while low < high {
        let middle = Offset(low.0 + (high.0 - low.0) / 2);
        if holds(middle) {
            high = middle;
        } else {
            low = middle.next();
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Error, Log, Options, storage::MemoryBackend};

    /// Returns the first offset of each frame in the log, and the frame's size in bytes.
    fn frames(log: &Log<MemoryBackend>) -> Vec<(Offset, u64)> {
        let (mut frames, mut at) = (Vec::new(), log.lowest_offset());
        while at < log.next_offset() {
            frames.push(match log.read(at) {
                Ok(record) => (at, record.frame().len() as u64),
                Err(Error::Gap {
                    cause, first, next, ..
                }) => {
                    at = next;
                    let frame = crate::format::encode_gap(crate::Gap::new(first, next, cause));
                    frames.push((first, frame.len() as u64));
                    continue;
                }
                Err(e) => panic!("{e}"),
            });
            at = at.next();
        }
        frames
    }

    #[test]
    fn the_window_has_as_many_whole_frames_as_fit() {
        for gaps in [&[][..], &[1, 30], &[2, 4097], &[5000, 3, 1 << 40]] {
            let options = Options::new().segment_bytes_max(300);
            let log = Log::open_on(MemoryBackend::new(), options).unwrap();
            let mut gaps = gaps.iter();
            for n in 0..40 {
                log.append(&vec![0; n * 7 % 90]).unwrap();
                if n % 12 == 11
                    && let Some(&offsets) = gaps.next()
                {
                    log.skip_to(log.next_offset().plus(offsets)).unwrap();
                }
            }
            assert!(log.segments().len() > 5);
            let next = log.next_offset();
            let all = frames(&log);
            for bytes in 0..all.iter().map(|(_, bytes)| bytes).sum::<u64>() + 2 {
                for frames in [0, 1, 7, 39, 40, 1000] {
                    let window = Window { bytes, frames };
                    let (mut room, mut expected) = (bytes, next);
                    for (_, &(first, bytes)) in (0..frames).zip(all.iter().rev()) {
                        if bytes > room {
                            break;
                        }
                        room -= bytes;
                        expected = first;
                    }
                    let start = log.shared.producers.window_start(next, window).unwrap();
                    assert_eq!(
                        frames_from(&all, start),
                        frames_from(&all, expected),
                        "{window:?}"
                    );
                }
            }
        }
    }

    /// Returns the frames whose first offset is `from` or higher.
    fn frames_from(frames: &[(Offset, u64)], from: Offset) -> &[(Offset, u64)] {
        &frames[frames.partition_point(|&(first, _)| first < from)..]
    }

    /// Counts a gap of many offsets as one frame, whether the index is in memory or in a file.
    #[test]
    fn a_row_of_offsets_is_one_frame_however_long() {
        let disk = MemoryBackend::new();
        let log = Log::open_on(disk.clone(), Options::new()).unwrap();
        let mut first = Vec::new();
        for offsets in [1, 1023, 1024, 1025, 4096, 2, 3000] {
            first.push(log.append("a record").unwrap());
            first.push(log.next_offset());
            log.skip_to(log.next_offset().plus(offsets)).unwrap();
        }
        let next = log.next_offset();
        log.close().unwrap();
        for log in [
            Log::open_on(disk.clone(), Options::new()),
            Log::open_read_only_on(disk, Options::new()),
        ] {
            let log = log.unwrap();
            for (n, &expected) in first.iter().rev().enumerate() {
                let window = Window {
                    bytes: 1 << 20,
                    frames: n as u64 + 1,
                };
                assert_eq!(
                    log.shared.producers.window_start(next, window).unwrap(),
                    expected
                );
            }
        }
    }
}
