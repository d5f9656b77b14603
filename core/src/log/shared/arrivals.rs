//! Finds out when the records of a segment arrived, for retention by age.

use std::time::Duration;

use super::age_clock::AHEAD_MAX_MS;
use crate::{
    Error, Offset, Result, error::BoxedError, segment::SegmentFiles, storage::BackendFile,
};

/// How many bytes are read at a time.
const READ_BYTES: usize = 256 << 10;

/// Decides whether a record has expired, given its arrival time. Times are in milliseconds since 1970.
#[derive(Clone, Copy)]
pub(crate) struct Cutoff {
    age_max: Duration,
    now_ms: u64,
    /// Arrival times after this limit are ignored: they come from a wrong clock, and could retain a segment forever.
    horizon_ms: u64,
}

impl Cutoff {
    pub(crate) fn new(age_max: Duration, now_ms: u64) -> Self {
        Self {
            age_max,
            now_ms,
            horizon_ms: now_ms.saturating_add(AHEAD_MAX_MS),
        }
    }

    pub(crate) fn is_young(self, appended_ms: u64) -> bool {
        appended_ms <= self.horizon_ms && !is_older(appended_ms, self.age_max, self.now_ms)
    }
}

/// A summary of the arrival times of the records read so far, which are those below `next`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Arrivals {
    next: Offset,
    /// The latest arrival time up to [`Cutoff::horizon_ms`].
    newest_ms: Option<u64>,
    /// The earliest arrival time after [`Cutoff::horizon_ms`].
    ignored_ms: Option<u64>,
}

impl Arrivals {
    pub(crate) fn has_young(&self, cutoff: Cutoff) -> bool {
        self.newest_ms.is_some_and(|ms| cutoff.is_young(ms))
    }

    /// Continues from `self.next` until it finds an unexpired record or the segment ends. A damaged record is an error,
    /// unless `skips_damage` is set.
    pub(crate) fn read_on<F: BackendFile>(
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

/// A summary of the timestamps in a sealed segment, with which a search by time can skip it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timestamps {
    pub(crate) newest_ms: u64,
    /// The offset after the last record that has a timestamp, or 0.
    pub(crate) end: Offset,
    /// Whether there is a record from `end` on.
    pub(crate) ends_untimed: bool,
}

/// The cache of a segment's size and times. It is cleared when the segment is rewritten.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetentionCache {
    pub(crate) store_bytes: Option<u64>,
    /// The disk space of the store and the index.
    pub(crate) disk_bytes: Option<(u64, u64)>,
    /// The log's latest timestamp at the segment's first record that has one. It is `None` until it is looked up.
    pub(crate) first_ms: Option<Option<u64>>,
    /// The time when the last record arrived, in milliseconds since 1970. It is `None` until it is looked up, and
    /// `Some(None)` if the segment has no such time.
    pub(crate) last_ms: Option<Option<u64>>,
    pub(crate) arrivals: Arrivals,
    /// `None` until a search by time has read the whole segment.
    pub(crate) timestamps: Option<Timestamps>,
}

impl RetentionCache {
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

fn is_older(appended_ms: u64, age_max: Duration, now_ms: u64) -> bool {
    Duration::from_millis(now_ms.saturating_sub(appended_ms)) > age_max
}

/// The maximum number of records to read when searching for one with an arrival time.
const RECORDS_READ_MAX: u32 = 64;

/// Returns when the last record of a segment arrived. Records without a time of arrival are skipped.
pub(crate) fn last_appended_ms<F: BackendFile>(
    segment: &SegmentFiles<F>,
) -> Result<Option<u64>, BoxedError> {
    let mut end = segment.next_offset();
    for _ in 0..RECORDS_READ_MAX {
        if end <= segment.base() {
            break;
        }
        let last = Offset(end.0 - 1);
        end = match segment.read(last) {
            Ok(record) if record.appended_ms().is_some() => return Ok(record.appended_ms()),
            Err(e) if let Error::Gap { first, .. } = *e => first,
            Err(e) if !e.is_corrupt() => return Err(e),
            // An earlier record would make the segment seem older than it may be.
            Err(e) if e.is_unreadable() => break,
            Ok(_) | Err(_) => last,
        };
    }
    Ok(None)
}

/// Returns for how long after its first record a segment takes more, if retention has this age limit.
pub(crate) fn active_span_ms(age_max: Duration) -> u64 {
    u64::try_from(age_max.as_millis() / 4).unwrap_or(u64::MAX)
}

/// Returns the last millisecond in which the active segment may take records, if retention has this age limit. A later
/// record would keep the segment's first one for too long.
pub(crate) fn active_until_ms<F: BackendFile>(
    segment: &SegmentFiles<F>,
    age_max: Duration,
    now_ms: u64,
) -> Result<u64, BoxedError> {
    let part_ms = active_span_ms(age_max);
    let is_plausible = |&ms: &u64| ms <= Cutoff::new(age_max, now_ms).horizon_ms;
    let mut at = segment.base();
    for _ in 0..RECORDS_READ_MAX {
        if at >= segment.next_offset() {
            return Ok(now_ms.saturating_add(part_ms));
        }
        at = match segment.read(at) {
            Ok(record) if let Some(ms) = record.appended_ms().filter(is_plausible) => {
                return Ok(ms.saturating_add(part_ms));
            }
            Err(e) if let Error::Gap { next, .. } = *e => next,
            Err(e) if !e.is_corrupt() => return Err(e),
            Ok(_) | Err(_) => at.next(),
        };
    }
    // If a later record has a time, the first such record may be of any age.
    let last_ms = last_appended_ms(segment)?.filter(is_plausible);
    Ok(last_ms.map_or(now_ms.saturating_add(part_ms), |_| 0))
}
