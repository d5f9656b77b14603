//! Searches a segment for records that are too young to be removed.

use std::time::Duration;

use super::{clock::AHEAD_MAX_MS, is_older};
use crate::{BackendFile, Error, Offset, error::BoxedError, log::SegmentFiles};

/// How many bytes are read at a time.
const READ_BYTES: usize = 256 << 10;

/// Decides whether a record has expired, given its arrival time. Times are in milliseconds since 1970.
#[derive(Clone, Copy)]
pub(super) struct Cutoff {
    age_max: Duration,
    now_ms: u64,
    /// Arrival times after this limit are ignored: they come from a wrong clock, and could retain a segment forever.
    horizon_ms: u64,
}

impl Cutoff {
    pub(super) fn new(age_max: Duration, now_ms: u64) -> Self {
        Self {
            age_max,
            now_ms,
            horizon_ms: now_ms.saturating_add(AHEAD_MAX_MS),
        }
    }

    pub(super) fn is_young(self, appended_ms: u64) -> bool {
        appended_ms <= self.horizon_ms && !is_older(appended_ms, self.age_max, self.now_ms)
    }
}

/// A summary of the arrival times of the records read so far, which are those below `next`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Arrivals {
    next: Offset,
    /// The latest arrival time up to [`Cutoff::horizon_ms`].
    newest_ms: Option<u64>,
    /// The earliest arrival time after [`Cutoff::horizon_ms`].
    ignored_ms: Option<u64>,
}

impl Arrivals {
    pub(super) fn has_young(&self, cutoff: Cutoff) -> bool {
        self.newest_ms.is_some_and(|ms| cutoff.is_young(ms))
    }

    /// Continues from `self.next` until it finds an unexpired record or the segment ends. A damaged record is an error,
    /// unless `skips_damage` is set.
    pub(super) fn read_on<F: BackendFile>(
        mut self,
        segment: &SegmentFiles<F>,
        cutoff: Cutoff,
        skips_damage: bool,
    ) -> Result<Self, BoxedError> {
        // Start over if `horizon_ms` has moved so far that a counted arrival time must now be ignored, or vice versa.
        if self.newest_ms.is_some_and(|ms| ms > cutoff.horizon_ms)
            || self.ignored_ms.is_some_and(|ms| ms <= cutoff.horizon_ms)
        {
            self = Self::default();
        }
        self.next = self.next.max(segment.base());
        while self.next < segment.next_offset() && !self.has_young(cutoff) {
            let from = self.next;
            self.next = from.next();
            match segment.read_batch(from, READ_BYTES) {
                Ok(frames) => {
                    for record in frames.map_while(Result::ok) {
                        self.next = self.next.max(record.offset().next());
                        self.add(record.appended_ms(), cutoff);
                    }
                }
                Err(e) if let Error::Gap { next, .. } = *e => self.next = next,
                Err(e) if e.is_corrupt() && skips_damage => {}
                Err(e) => return Err(e),
            }
        }
        Ok(self)
    }

    fn add(&mut self, appended_ms: Option<u64>, cutoff: Cutoff) {
        match appended_ms {
            Some(ms) if ms > cutoff.horizon_ms => {
                self.ignored_ms = Some(ms.min(self.ignored_ms.unwrap_or(ms)));
            }
            _ => self.newest_ms = self.newest_ms.max(appended_ms),
        }
    }
}
