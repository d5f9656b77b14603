//! Retention: removes the oldest segments when the log is too large or the segments are too old.

mod arrivals;
mod clock;

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use self::arrivals::{Arrivals, Cutoff};
pub use self::clock::AgeClock;
use super::truncate::Removing;
use crate::log::{
    Log, SegmentFiles, Shared,
    append::UNSEALED_MAX,
    follow::Patience,
    segment_list::{SegmentEntry, SegmentList},
};
use crate::{
    Backend, BackendFile, Error, Offset, Result, Retention,
    error::BoxedError,
    sync::{Mutex, MutexGuard},
};
#[cfg(doc)]
use crate::{Options, Record};

/// Retention's cache of a segment's size and arrival times.
#[derive(Debug, Default)]
pub(in crate::log) struct Facts(Mutex<Known>);

#[derive(Clone, Copy, Debug, Default)]
struct Known {
    store_bytes: Option<u64>,
    /// The time when the last record arrived, in milliseconds since 1970. It is `None` until it is looked up, and
    /// `Some(None)` if the segment has no such time.
    last_ms: Option<Option<u64>>,
    arrivals: Arrivals,
}

impl Facts {
    /// Clears the cache. Called after the segment was rewritten.
    pub(in crate::log) fn forget(&self) {
        *self.known() = Known::default();
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The maximum number of records to read when searching for one with an arrival time.
const RECORDS_READ_MAX: u32 = 64;
/// A new segment begins when the first record of the active one is older than [`Retention::age_max`] divided by this
/// number.
const ACTIVE_AGE_PART: u32 = 4;
/// The maximum number of segments that one append removes, in a log without threads.
const REMOVED_BY_APPEND_MAX: usize = 16;

impl<B: Backend> Log<B> {
    /// Removes the segments that [`Options::retention`] no longer keeps, the lowest first, as [`Log::truncate_before`]
    /// does. The log does this by itself whenever a segment is full. A log opened by `Log::open` also does it from time
    /// to time, because records get older even if nothing is appended. Appends continue meanwhile.
    ///
    /// After [`Log::open_on`] there is no thread for this. The append that begins a segment then removes up to 16
    /// segments, or none while another thread removes or verifies segments. Later ones remove the rest.
    ///
    /// The age of a record counts from the time when [the log received it](Record::appended_ms). If the clock is more
    /// than a day ahead of the expected time, it may be wrong, and the log waits before it trusts the clock: see
    /// [`AgeClock`] and [`Log::clock_ahead`].
    ///
    /// # Errors
    ///
    /// [`Error::Io`], which poisons the log if it occurs while segments are removed; [`Error::ReadOnly`],
    /// [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options, Retention};
    /// let week = std::time::Duration::from_secs(7 * 24 * 60 * 60);
    /// let retention = Retention::new().bytes_max(10 << 30).age_max(week);
    /// let log = Log::open_on(MemoryBackend::new(), Options::new().retention(retention))?;
    /// log.enforce_retention()?;
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn enforce_retention(&self) -> Result<()> {
        self.shared.finish_awaited();
        Ok(self.shared.enforce_retention()?)
    }

    /// Removes segments like [`Log::enforce_retention`], but applies `retention` instead of [`Options::retention`].
    /// `now_ms` is the current time in milliseconds since 1970-01-01 UTC; `None` takes it from [`Options::clock`]. The
    /// time is trusted, however far ahead it is.
    ///
    /// # Errors
    ///
    /// Those of [`Log::enforce_retention`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new().segment_bytes_max(100))?;
    /// use proglog::Retention;
    /// for n in 0..10 {
    ///     log.append(&format!("a record of some {n} bytes"))?;
    /// }
    /// log.enforce_retention_with(&Retention::new().bytes_max(200), None)?;
    /// let bytes: u64 = log.segments().iter().map(|segment| segment.store_bytes).sum();
    /// assert!(bytes <= 200 && log.lowest_offset() > Offset(0));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn enforce_retention_with(&self, retention: &Retention, now_ms: Option<u64>) -> Result<()> {
        self.shared.finish_awaited();
        let now_ms = now_ms.or_else(|| self.shared.options.clock.now_ms());
        let shared = &self.shared;
        Ok(shared.enforce_retention_at(&shared.removing(), retention, now_ms, usize::MAX)?)
    }

    /// Returns the lowest offset that the log would have after [`Log::enforce_retention_with`]. Changes nothing, so it
    /// also works on a log that was opened read-only.
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, NewRecord, Offset, Options, Retention};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// let hour = std::time::Duration::from_secs(3600);
    /// log.append(NewRecord::new("old").timestamp_ms(1_700_000_000_000).appended_ms(1_700_000_000_000))?;
    /// let retention = Retention::new().age_max(hour);
    /// assert_eq!(log.retained_from(&retention, Some(1_700_000_000_000))?, Offset(0));
    /// assert_eq!(log.retained_from(&retention, Some(1_700_003_600_001))?, Offset(1));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn retained_from(&self, retention: &Retention, now_ms: Option<u64>) -> Result<Offset> {
        let now_ms = now_ms.or_else(|| self.shared.options.clock.now_ms());
        let (shared, mut patience) = (&self.shared, Patience::default());
        loop {
            let list = shared.segments.load_full();
            match shared.retained_from(&list, retention, now_ms, usize::MAX) {
                Err(e) if shared.is_to_try_again(&list, Some(&e), &mut patience)? => {}
                found => return Ok(found?),
            }
        }
    }

    /// Returns how far [`Options::clock`] is ahead of the time that [`Log::enforce_retention`] last used, or `None` if
    /// the clock is trusted. After a large jump ahead, the clock is distrusted for an hour: see [`AgeClock`].
    #[must_use]
    pub fn clock_ahead(&self) -> Option<Duration> {
        self.shared.age_clock().ahead()
    }
}

impl<B: Backend> Shared<B> {
    /// Removes expired segments: in the background if the log has threads, otherwise on the calling thread.
    pub(in crate::log) fn retain_soon(self: &Arc<Self>) -> Result<(), BoxedError> {
        if self.options.retention.is_unlimited() || self.wake_worker(|wanted| wanted.retain = true)
        {
            return Ok(());
        }
        let (retention, now_ms) = self.guarded_retention();
        let remove = |removing| {
            self.enforce_retention_at(&removing, &retention, now_ms, REMOVED_BY_APPEND_MAX)
        };
        match self.try_removing().map_or(Ok(()), remove) {
            // A file that another program holds must not fail the append. The next segment tries again.
            Err(e) if e.is_held() && e.is_unchanged() => Ok(()),
            removed => removed,
        }
    }

    /// Creates the log's [`AgeClock`] from its records. Must be called before anything is appended.
    pub(in crate::log) fn begin_age_clock(&self) {
        if self.options.retention.age_max.is_none() || self.read_only {
            return;
        }
        let list = self.segments.load();
        // An offset in a gap gets the time of the record before the gap.
        let appended_ms = |mut offset| loop {
            match self.read_as_it_is(&list, offset) {
                Ok(record) => return record.appended_ms(),
                Err(e) => offset = Offset(e.gap()?.first.0.checked_sub(1)?),
            }
        };
        let running = self.now().unwrap_or_default();
        let mut clock = AgeClock::of_log(list.lowest()..list.next_offset(), appended_ms, running);
        // Without an expected time, the first reading is trusted. So take it now, before there are records to lose.
        if !clock.has_expected_time()
            && let Some(wall_ms) = self.options.clock.now_ms()
        {
            clock.now_ms(wall_ms, running);
        }
        *self.age_clock() = clock;
    }

    fn age_clock(&self) -> MutexGuard<'_, AgeClock> {
        self.age_clock
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes the segments that the log's retention no longer keeps. Does not trust a clock that jumps ahead.
    pub(in crate::log) fn enforce_retention(&self) -> Result<(), BoxedError> {
        let (retention, now_ms) = self.guarded_retention();
        self.enforce_retention_at(&self.removing(), &retention, now_ms, usize::MAX)
    }

    /// Returns the retention that is safe to enforce now, and the time. Calls the user's clock, so hold no lock.
    fn guarded_retention(&self) -> (Retention, Option<u64>) {
        let retention = &self.options.retention;
        let Some(wall_ms) = retention.age_max.and_then(|_| self.options.clock.now_ms()) else {
            return (retention.clone(), None);
        };
        let running = self.now().unwrap_or_default();
        let guarded = self.age_clock().guard(retention, wall_ms, running);
        (guarded, Some(wall_ms))
    }

    /// Removes up to `count_max` segments that `retention` does not keep at the time `now_ms`.
    fn enforce_retention_at(
        &self,
        removing: &Removing<'_>,
        retention: &Retention,
        now_ms: Option<u64>,
        count_max: usize,
    ) -> Result<(), BoxedError> {
        self.check_writable()?;
        if retention.is_unlimited() {
            return Ok(());
        }
        let list = self.segments.load_full();
        let from = self.retained_from(&list, retention, now_ms, count_max)?;
        if from > list.lowest() {
            // The list keeps the active segment's files open, and they may be removed too.
            drop(list);
            self.remove_segments_before(removing, from)?;
        }
        match (retention.age_max, now_ms) {
            (Some(age_max), Some(now_ms)) => self.roll_old(age_max / ACTIVE_AGE_PART, now_ms),
            _ => Ok(()),
        }
    }

    /// Begins a new segment if the first record of the active one is older than `age_max`. Otherwise a log with few
    /// appends would keep that record until the segment is full.
    fn roll_old(&self, age_max: Duration, now_ms: u64) -> Result<(), BoxedError> {
        let is_old = |active: &SegmentFiles<B::File>| -> Result<bool, BoxedError> {
            let first_ms = first_appended_ms(active)?;
            Ok(first_ms.is_some_and(|first_ms| is_older(first_ms, age_max, now_ms)))
        };
        let list = self.segments.load_full();
        if !list
            .active()
            .reading()
            .as_deref()
            .map_or(Ok(false), is_old)?
        {
            return Ok(());
        }
        let leading = self.lead();
        leading.seal_all()?;
        let mut writer = self.writer()?;
        if self.commit.unsealed() < UNSEALED_MAX && is_old(writer.active().files())? {
            self.begin_next(&mut writer)?;
        }
        Ok(())
    }

    /// Returns the first offset to keep: the base of a segment, or the log's next offset. At most `count_max` segments
    /// lie below it.
    fn retained_from(
        &self,
        list: &SegmentList<B>,
        retention: &Retention,
        now_ms: Option<u64>,
        count_max: usize,
    ) -> Result<Offset, BoxedError> {
        // Read the end first: records that are appended during the search have not expired.
        let (entries, end) = (list.entries(), list.next_offset());
        let (active, sealed) = (entries.len() - 1, &entries[..entries.len() - 1]);
        let mut first = 0;
        if let Some(bytes_max) = retention.bytes_max {
            let active_bytes = entries[active]
                .reading()
                .as_ref()
                .map_or(0, |r| r.store_bytes());
            let mut bytes = active_bytes;
            for (n, entry) in sealed.iter().enumerate().rev() {
                bytes = bytes.saturating_add(self.store_bytes(entry)?);
                if bytes > bytes_max {
                    first = n + 1;
                    break;
                }
            }
        }
        if let Some(age_max) = retention.age_max
            && let Some(now_ms) = now_ms
        {
            let cutoff = Cutoff::new(age_max, now_ms);
            'segments: for (n, entry) in entries.iter().enumerate().skip(first) {
                if first >= count_max {
                    break;
                }
                match self.last_appended_ms(entry)? {
                    Some(last_ms) if cutoff.is_young(last_ms) => break,
                    Some(last_ms) if last_ms <= now_ms => {}
                    // The segment's last arrival time is unknown, or far in the future because of a wrong clock. Remove
                    // the segment only when a later one expires.
                    _ => continue,
                }
                // Check every record: imported records keep their times, so the last record may not be the youngest.
                for entry in &entries[first..=n] {
                    if self.has_young(entry, cutoff)? {
                        break 'segments;
                    }
                }
                first = n + 1;
            }
        }
        Ok(entries
            .get(first.min(count_max))
            .map_or(end, |entry| entry.base))
    }

    fn store_bytes(&self, entry: &Arc<SegmentEntry<B>>) -> Result<u64, BoxedError> {
        if let Some(known) = entry.facts.known().store_bytes {
            return Ok(known);
        }
        let ask = |segment: &SegmentFiles<B::File>| Ok(segment.store_bytes());
        let found = self.ask(entry, ask, |known, bytes| known.store_bytes = Some(*bytes))?;
        Ok(found.unwrap_or(0))
    }

    /// Returns when the last record of a segment arrived, in milliseconds since 1970, if that is known.
    fn last_appended_ms(&self, entry: &Arc<SegmentEntry<B>>) -> Result<Option<u64>, BoxedError> {
        if let Some(known) = entry.facts.known().last_ms {
            return Ok(known);
        }
        let is_sealed = entry.next.is_some();
        let found = self.ask(entry, last_appended_ms, |known, last_ms| {
            // Cache the time only for a sealed segment, because the active one will get more records.
            known.last_ms = is_sealed.then_some(*last_ms);
        })?;
        Ok(found.flatten())
    }

    /// Returns whether a segment has an unexpired record. Caches its progress, so that later calls need not reread.
    fn has_young(&self, entry: &Arc<SegmentEntry<B>>, cutoff: Cutoff) -> Result<bool, BoxedError> {
        let known = entry.facts.known().arrivals;
        let search = |segment: &SegmentFiles<B::File>| {
            let is_index_final = segment.is_index_verified() || entry.next.is_none();
            match known.read_on(segment, cutoff, is_index_final) {
                // A wrong index entry also looks like a damaged record, so rebuild the index and read again.
                Err(e) if e.is_corrupt() => {
                    known.read_on(&*self.open_segment(entry, true)?, cutoff, true)
                }
                read => read,
            }
        };
        let found = self.ask(entry, search, |known, found| known.arrivals = *found)?;
        Ok(found.is_some_and(|found| found.has_young(cutoff)))
    }

    /// Runs `ask` on the segment's files, then `keep` to cache the result. Returns `None` if the files are lost,
    /// and fails if they may be missing only because the caller's segment list is outdated.
    fn ask<T>(
        &self,
        entry: &Arc<SegmentEntry<B>>,
        ask: impl FnOnce(&SegmentFiles<B::File>) -> Result<T, BoxedError>,
        keep: impl FnOnce(&mut Known, &T),
    ) -> Result<Option<T>, BoxedError> {
        let asked = self.open_segment(entry, false).and_then(|segment| {
            let found = ask(&segment)?;
            Ok((segment, found))
        });
        let (segment, found) = match asked {
            Err(e) if e.is_not_found() && !self.read_only && self.segments.load().has(entry) => {
                return Ok(None);
            }
            asked => asked?,
        };
        let mut known = entry.facts.known();
        // Remember the result only if the segment was not rewritten in the meantime.
        if entry
            .reading()
            .as_ref()
            .is_some_and(|now| Arc::ptr_eq(now, &segment))
        {
            keep(&mut known, &found);
        }
        Ok(Some(found))
    }
}

fn is_older(appended_ms: u64, age_max: Duration, now_ms: u64) -> bool {
    Duration::from_millis(now_ms.saturating_sub(appended_ms)) > age_max
}

/// Returns when the last record of a segment arrived. Records without a time of arrival are skipped.
fn last_appended_ms<F: BackendFile>(segment: &SegmentFiles<F>) -> Result<Option<u64>, BoxedError> {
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
            Ok(_) | Err(_) => last,
        };
    }
    Ok(None)
}

/// Returns when the first record of a segment arrived. Records without a time of arrival are skipped.
fn first_appended_ms<F: BackendFile>(segment: &SegmentFiles<F>) -> Result<Option<u64>, BoxedError> {
    let mut at = segment.base();
    for _ in 0..RECORDS_READ_MAX {
        if at >= segment.next_offset() {
            break;
        }
        at = match segment.read(at) {
            Ok(record) if record.appended_ms().is_some() => return Ok(record.appended_ms()),
            Err(e) if let Error::Gap { next, .. } = *e => next,
            Err(e) if !e.is_corrupt() => return Err(e),
            Ok(_) | Err(_) => at.next(),
        };
    }
    Ok(None)
}
