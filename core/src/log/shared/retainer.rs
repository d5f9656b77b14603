//! Retention: removes the oldest segments when the log is too large, or the segments are too old or consumed.

mod limit;
mod size;

use std::{sync::Arc, time::Duration};

use self::{limit::Removable, size::SegmentSizes};
use super::{
    age_clock::AgeClock,
    arrivals::{Cutoff, RetentionCache, active_until_ms, last_appended_ms},
    commit::GroupCommit,
    directory::Directory,
    reader::Reader,
    rewriter::Rewriter,
    segments::{SegmentEntry, SegmentList, Segments},
    truncator::{RemovalGuard, Truncator},
};
use crate::{
    Offset, Result, Retention,
    error::BoxedError,
    options::size_limit::SizeLimit,
    segment::SegmentFiles,
    storage::Backend,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
        lock,
    },
};

/// The maximum number of segments that one append removes at a time, unless they free too little for the next one.
const REMOVED_BY_APPEND_MAX: usize = 16;

/// Decides which segments have expired, and has the [`Truncator`] remove them.
pub(crate) struct Retainer<B: Backend> {
    /// The clock by which the age of records is computed.
    age_clock: Mutex<AgeClock>,
    /// The base of the last segment after which an append has made room, or `u64::MAX`.
    room_after: AtomicU64,
    /// The size of the segments that are being removed. They leave the list before their files are deleted.
    leaving_bytes: AtomicU64,
    /// Locked after the truncator, while segments are measured.
    sizes: Mutex<SegmentSizes<B>>,
    rewriter: Arc<Rewriter<B>>,
    truncator: Arc<Truncator<B>>,
    reader: Arc<Reader<B>>,
    commit: Arc<GroupCommit<B>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
}

impl<B: Backend> Retainer<B> {
    pub(crate) fn new(
        rewriter: &Arc<Rewriter<B>>,
        truncator: &Arc<Truncator<B>>,
        reader: &Arc<Reader<B>>,
    ) -> Self {
        let (commit, writer) = (truncator.commit(), truncator.commit().writer());
        Self {
            age_clock: Mutex::default(),
            room_after: u64::MAX.into(),
            leaving_bytes: 0.into(),
            sizes: Mutex::default(),
            rewriter: Arc::clone(rewriter),
            truncator: Arc::clone(truncator),
            reader: Arc::clone(reader),
            commit: Arc::clone(commit),
            segments: Arc::clone(writer.segments()),
            directory: Arc::clone(writer.directory()),
        }
    }

    /// Creates the log's [`AgeClock`] from its records. Must be called before anything is appended.
    pub(crate) fn start_age_clock(&self) {
        if self.directory.options().retention.age_max.is_none() {
            return;
        }
        let list = self.segments.list();
        // An offset in a gap gets the time of the record before the gap.
        let appended_ms = |mut offset| loop {
            match self.segments.read_without_rebuild(&list, offset) {
                Ok(record) => return record.appended_ms(),
                Err(e) => offset = Offset(e.gap()?.first.0.checked_sub(1)?),
            }
        };
        let running = self.directory.now().unwrap_or_default();
        let mut clock = AgeClock::of_log(list.lowest()..list.next_offset(), appended_ms, running);
        // Without an expected time, the first reading is trusted. So take it now, before there are records to lose.
        if !clock.has_expected_time()
            && let Some(wall_ms) = self.directory.options().clock.now_ms()
        {
            clock.now_ms(wall_ms, running);
        }
        *lock(&self.age_clock) = clock;
    }

    pub(crate) fn clock_ahead(&self) -> Option<Duration> {
        lock(&self.age_clock).ahead()
    }

    /// Returns whether the log has retention to catch up on, as after the end of a segment.
    pub(crate) fn is_due(&self) -> bool {
        !self.directory.options().retention.is_unlimited()
            && self.commit.writer().is_retention_due()
            && self.directory.status().may_write()
    }

    /// Removes the segments that the log's retention no longer keeps. Does not trust a clock that jumps ahead.
    pub(crate) fn enforce(&self) -> Result<(), BoxedError> {
        let (retention, now_ms) = self.guarded_retention(false);
        let removable = self.compress_to_fit(&retention, &|_| false)?;
        self.enforce_own(
            &self.truncator.lock(),
            &retention,
            removable,
            now_ms,
            usize::MAX,
        )
    }

    /// Like [`Retainer::enforce`], for a caller who must learn if distrust of the clock has kept expired records.
    pub(crate) fn enforce_on_request(&self) -> Result<(), BoxedError> {
        let (guarded, now_ms) = self.guarded_retention(true);
        let removable = self.compress_to_fit(&guarded, &|_| false)?;
        let removing = self.truncator.lock();
        self.enforce_own(&removing, &guarded, removable, now_ms, usize::MAX)?;
        let by_age = Retention {
            bytes_max: None,
            remove_consumed: false,
            ..self.directory.options().retention
        };
        let list = self.segments.list_owned();
        if guarded.age_max != by_age.age_max
            && self.first_kept(&list, &by_age, removable, now_ms, 1)? > list.lowest()
        {
            return Err(AgeClock::distrusted().into());
        }
        Ok(())
    }

    /// Like [`Retainer::enforce`], for an append in a log without threads: compresses one segment or removes a few, and
    /// does not wait for another removal. Set `is_requested` if this is a step of the user's own call. Returns whether
    /// it has stopped early, after the log has shrunk.
    pub(crate) fn enforce_briefly(&self, is_requested: bool) -> Result<bool, BoxedError> {
        let (retention, now_ms) = self.guarded_retention(is_requested);
        let lowest = self.segments.list().lowest();
        let enforce = || {
            let removable = self.compress_to_fit(&retention, &|freed_bytes| freed_bytes > 0)?;
            if let Some(removing) = self.truncator.try_lock() {
                self.enforce_own(
                    &removing,
                    &retention,
                    removable,
                    now_ms,
                    REMOVED_BY_APPEND_MAX,
                )?;
            }
            let has_shrunk =
                removable == Removable::NotYet || self.segments.list().lowest() > lowest;
            Ok::<_, BoxedError>(has_shrunk && self.is_due())
        };
        match enforce() {
            // A file that another program holds must not fail the append. The next segment tries again.
            Err(e) if e.is_held() && e.is_unchanged() => Ok(false),
            // The module's appends fail only where those of a log with threads would.
            Err(_) if cfg!(target_os = "wasi") && self.directory.status().may_write() => Ok(false),
            removed => removed,
        }
    }

    /// Enforces the retention of the log's options. It stays due if this fails, or may have left a backlog.
    fn enforce_own(
        &self,
        removing: &RemovalGuard<'_>,
        retention: &Retention,
        removable: Removable,
        now_ms: Option<u64>,
        count_max: usize,
    ) -> Result<(), BoxedError> {
        self.commit.writer().set_retention_due(false);
        let last_step = self.segments.list().bases().get(count_max).copied();
        let enforced = self.enforce_at(removing, retention, removable, now_ms, count_max);
        let list = self.segments.list();
        if enforced.is_err() || last_step == Some(list.lowest()) || removable.leaves_work(&list) {
            self.commit.writer().set_retention_due(true);
        }
        enforced
    }

    /// Returns the retention that is safe to enforce now, and the time. Calls the user's clock, so hold neither
    /// the truncator's lock nor the writer's.
    fn guarded_retention(&self, is_requested: bool) -> (Retention, Option<u64>) {
        let mut retention = self.directory.options().retention.clone();
        // Merely opening a log must not shrink it.
        if !is_requested && !self.has_grown() {
            retention.bytes_max = None;
        }
        let Some(wall_ms) = retention
            .age_max
            .and_then(|_| self.directory.options().clock.now_ms())
        else {
            return (retention, None);
        };
        let running = self.directory.now().unwrap_or_default();
        let guarded = lock(&self.age_clock).guard(&retention, wall_ms, running);
        (guarded, Some(wall_ms))
    }

    /// Removes the segments that `retention` does not keep at the time `now_ms`.
    pub(crate) fn enforce_with(
        &self,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<(), BoxedError> {
        let removable = self.compress_to_fit(retention, &|_| false)?;
        self.enforce_at(
            &self.truncator.lock(),
            retention,
            removable,
            now_ms,
            usize::MAX,
        )
    }

    /// Removes up to `count_max` segments that `retention` does not keep at the time `now_ms`.
    fn enforce_at(
        &self,
        removing: &RemovalGuard<'_>,
        retention: &Retention,
        removable: Removable,
        now_ms: Option<u64>,
        count_max: usize,
    ) -> Result<(), BoxedError> {
        self.directory.status().check_writable()?;
        if retention.is_unlimited() {
            return Ok(());
        }
        let mut list = self.segments.list_owned();
        let from = self.first_kept(&list, retention, removable, now_ms, count_max)?;
        let active = list.active().base;
        if retention.remove_consumed && from > active {
            // Replacing the active segment needs disk space, so free some first.
            self.remove_before(removing, list, active)?;
            list = self.segments.list_owned();
        }
        self.remove_before(removing, list, from)?;
        match (retention.age_max, now_ms) {
            (Some(age_max), Some(now_ms)) => self.roll_if_old(age_max, now_ms),
            _ => Ok(()),
        }
    }

    /// Removes the segments of `list` that lie below `from`.
    fn remove_before(
        &self,
        removing: &RemovalGuard<'_>,
        list: Arc<SegmentList<B>>,
        from: Offset,
    ) -> Result<(), BoxedError> {
        if from <= list.lowest() {
            return Ok(());
        }
        let leaving = list.entries().iter().take_while(|it| it.base < from);
        let known_bytes = leaving.map(|it| {
            let known = it.retention_cache();
            known.disk_bytes.map_or(0, |(store, index)| store + index)
        });
        self.leaving_bytes.store(known_bytes.sum(), SeqCst);
        // The list keeps the active segment's files open, and they may be removed too.
        drop(list);
        let removed = self.truncator.remove_records_before(removing, from);
        self.leaving_bytes.store(0, SeqCst);
        removed
    }

    /// Begins a new segment if the active one is too old for more records. An append does the same, but there may be none.
    fn roll_if_old(&self, age_max: Duration, now_ms: u64) -> Result<(), BoxedError> {
        let Some(active) = self.segments.list().active().files().clone() else {
            return Ok(());
        };
        if now_ms <= active_until_ms(&active, age_max, now_ms)? {
            return Ok(());
        }
        (self.commit).seal_for_removal(&|offsets| offsets.start == active.base())
    }

    /// Returns the first offset that `retention` would keep if no more segments were compressed.
    pub(crate) fn retained_from(
        &self,
        list: &SegmentList<B>,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<Offset, BoxedError> {
        let base = self.first_kept(list, retention, Removable::Any, now_ms, usize::MAX)?;
        // The gap that the segment begins with stays: see `Truncator::remove_records_before`.
        let entry = list
            .entry_of(base)
            .filter(|it| it.base == base && base > list.lowest());
        let gap = entry.and_then(|it| self.segments.open(it).ok()?.leading_gap().ok()?);
        Ok(gap.map_or(base, |it| it.first.max(list.lowest())))
    }

    /// Returns the first offset to keep: the base of a segment, or the log's next offset. At most `count_max` segments
    /// lie below it.
    fn first_kept(
        &self,
        list: &SegmentList<B>,
        retention: &Retention,
        removable: Removable,
        now_ms: Option<u64>,
        count_max: usize,
    ) -> Result<Offset, BoxedError> {
        // Read the end first: records that are appended during the search have not expired.
        let (entries, end) = (list.entries(), list.next_offset());
        let mut first = 0;
        if let Some(limit) = SizeLimit::of(retention, self.directory.options()) {
            first = self.count_removed(limit, removable, list, 0)?;
        }
        if retention.remove_consumed
            && let Some(consumed) = self.truncator.consumers().consumed_below()
        {
            let ends = list.bases()[1..].iter().chain([&end]);
            first = first.max(ends.take_while(|&&next| next <= consumed).count());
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

    /// Returns when the last record of a segment arrived, in milliseconds since 1970, if that is known.
    fn last_appended_ms(&self, entry: &Arc<SegmentEntry<B>>) -> Result<Option<u64>, BoxedError> {
        if let Some(known) = entry.retention_cache().last_ms {
            return Ok(known);
        }
        let is_sealed = entry.next.is_some();
        let found = self.inspect(entry, last_appended_ms, |known, last_ms| {
            // Cache the time only for a sealed segment, because the active one will get more records.
            known.last_ms = is_sealed.then_some(*last_ms);
        })?;
        Ok(found.flatten())
    }

    /// Returns whether a segment has an unexpired record. Caches its progress, so that later calls need not reread.
    fn has_young(&self, entry: &Arc<SegmentEntry<B>>, cutoff: Cutoff) -> Result<bool, BoxedError> {
        let known = entry.retention_cache().arrivals;
        let search = |segment: &SegmentFiles<B::File>| {
            let is_index_final = segment.is_index_verified() || entry.next.is_none();
            match known.read_on(segment, cutoff, is_index_final) {
                // A wrong index entry also looks like a damaged record, so rebuild the index and read again.
                Err(e) if e.is_corrupt() => {
                    known.read_on(&*self.reader.open_verified(entry)?, cutoff, true)
                }
                read => read,
            }
        };
        let found = self.inspect(entry, search, |known, found| known.arrivals = *found)?;
        Ok(found.is_some_and(|found| found.has_young(cutoff)))
    }

    /// Runs `ask` on the segment's files, then `keep` to cache the result. Returns `None` if the files are lost,
    /// and fails if they may be missing only because the caller's segment list is outdated.
    fn inspect<T>(
        &self,
        entry: &Arc<SegmentEntry<B>>,
        ask: impl FnOnce(&SegmentFiles<B::File>) -> Result<T, BoxedError>,
        keep: impl FnOnce(&mut RetentionCache, &T),
    ) -> Result<Option<T>, BoxedError> {
        let asked = self.segments.open(entry).and_then(|segment| {
            let found = ask(&segment)?;
            Ok((segment, found))
        });
        let (segment, found) = match asked {
            Err(e)
                if e.is_not_found()
                    && !self.directory.status().is_read_only()
                    && self.segments.list().has(entry) =>
            {
                return Ok(None);
            }
            asked => asked?,
        };
        let mut known = entry.retention_cache();
        // Remember the result only if the segment was not rewritten in the meantime.
        if entry
            .files()
            .as_ref()
            .is_some_and(|now| Arc::ptr_eq(now, &segment))
        {
            keep(&mut known, &found);
        }
        Ok(Some(found))
    }
}
