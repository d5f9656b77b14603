//! Reads records: without a lock, and without a system call if the files are mapped.

mod refresh;
#[cfg_attr(
    all(target_family = "wasm", not(feature = "internals")),
    allow(dead_code, reason = "only a module's host calls it")
)]
mod unused;

use std::sync::Arc;

use super::{
    arrivals::Timestamps,
    commit::GroupCommit,
    directory::Directory,
    retries::Retries,
    segments::{SegmentEntry, SegmentList, Segments},
    status::Status,
    subscribers::Postponed,
    writer::Writer,
};
use crate::{
    Error, Offset, Record, Result, error::BoxedError, report::SegmentSummary,
    segment::SegmentFiles, storage::Backend, sync::atomic::AtomicU64,
};
#[cfg(not(target_family = "wasm"))]
use crate::{sync::Instant, sync::Mutex};

/// How many bytes a search by time reads at once, if it has to check the records one by one.
const SEARCH_READ_BYTES: usize = 64 << 10;

/// Finds a record's segment and reads from it. It uses the writer and the group commit only after a read has failed, to
/// rebuild an index or to wait for a truncation, and to refresh a read-only log.
pub(crate) struct Reader<B: Backend> {
    /// The time when a subscription last polled for changes by another process. Locked during the poll.
    #[cfg(not(target_family = "wasm"))]
    last_poll: Mutex<Option<Instant>>,
    /// How often a read-only log has found its last store replaced.
    replacements: AtomicU64,
    commit: Arc<GroupCommit<B>>,
    writer: Arc<Writer<B>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
    status: Arc<Status>,
}

impl<B: Backend> Reader<B> {
    pub(crate) fn new(commit: &Arc<GroupCommit<B>>) -> Self {
        let writer = commit.writer();
        Self {
            #[cfg(not(target_family = "wasm"))]
            last_poll: Mutex::default(),
            replacements: 0.into(),
            commit: Arc::clone(commit),
            writer: Arc::clone(writer),
            segments: Arc::clone(writer.segments()),
            directory: Arc::clone(writer.directory()),
            status: Arc::clone(writer.directory().status()),
        }
    }

    #[inline]
    pub(crate) fn read(&self, offset: Offset) -> Result<Record, BoxedError> {
        self.status.check_owner()?;
        let list = self.segments.list();
        if let Some(entry) = list.entry_of(offset)
            && let Some(segment) = &*entry.files()
            // Check the bounds first, so that a poll past the end does not build an error both here and below.
            && offset < segment.next_offset()
            && let Ok(record) = segment.read(offset)
        {
            return Ok(record);
        }
        drop(list);
        self.in_segment(offset, |segment| segment.read(offset))
    }

    /// Runs `read` on the segment that holds `offset`. If `read` finds damage and the index is not verified, the index
    /// may be wrong: it is rebuilt, and `read` runs once more. If a writer in another process has replaced files of a
    /// read-only log, lists the segments again and repeats the read.
    #[cold]
    pub(crate) fn in_segment<T>(
        &self,
        offset: Offset,
        mut read: impl FnMut(&SegmentFiles<B::File>) -> Result<T, BoxedError>,
    ) -> Result<T, BoxedError> {
        self.status.check_owner()?;
        let mut retries = Retries::default();
        loop {
            let list = self.segments.list_owned();
            if let Err(e) = list.entry_holding(offset) {
                if Arc::ptr_eq(&list, &self.segments.list()) {
                    // Do not wait here: callers may poll for new records.
                    return Err(e);
                }
                continue;
            }
            let found = self.in_list(&list, offset, &mut read);
            // A read can fail because files are being removed or truncated. Then repeat it with the new list of
            // segments.
            match &found {
                Err(e) if e.gap().is_some() => return found,
                Err(e) if self.should_retry(&list, Some(e), &mut retries)? => {}
                _ => return found,
            }
        }
    }

    /// Runs `read` on the segment that holds `from`. If `from` is in a gap, continues after the gap. Returns `None` if
    /// there are no more records.
    pub(crate) fn batch_from<T>(
        &self,
        mut from: Offset,
        mut read: impl FnMut(&SegmentFiles<B::File>, Offset) -> Result<T, BoxedError>,
    ) -> Result<Option<T>, BoxedError> {
        self.status.check_owner()?;
        if from == self.segments.list().next_offset() {
            return Ok(None);
        }
        loop {
            match self.in_segment(from, |segment| read(segment, from)) {
                Err(e) if let Error::Gap { next, .. } = *e => from = next,
                read => return read.map(Some),
            }
            if from >= self.segments.list().next_offset() {
                return Ok(None);
            }
        }
    }

    /// Returns a summary of each segment. A segment that cannot be opened has `store_bytes` 0.
    pub(crate) fn summaries(&self) -> Vec<SegmentSummary> {
        if self.status.is_inherited() {
            return Vec::new();
        }
        let mut retries = Retries::default();
        loop {
            let list = self.segments.list_owned();
            let mut failure = None;
            let summarize = |entry: &Arc<SegmentEntry<B>>| match self.segments.open(entry) {
                Ok(files) => summary::<B>(&files),
                Err(e) => {
                    failure.get_or_insert(e);
                    SegmentSummary {
                        base: entry.base,
                        next: entry.next.unwrap_or(entry.base),
                        store_bytes: 0,
                    }
                }
            };
            let summaries = list.entries().iter().map(summarize).collect();
            let Some(e) = &failure else { return summaries };
            if !matches!(self.should_retry(&list, Some(e), &mut retries), Ok(true)) {
                return summaries;
            }
        }
    }

    fn in_list<T>(
        &self,
        list: &SegmentList<B>,
        offset: Offset,
        read: &mut impl FnMut(&SegmentFiles<B::File>) -> Result<T, BoxedError>,
    ) -> Result<T, BoxedError> {
        let entry = list.entry_holding(offset)?;
        let segment = self.segments.open(entry)?;
        self.segments
            .check_before_end(list, entry, &segment, offset)?;
        match read(&segment) {
            Err(e) if e.is_corrupt() && !segment.is_index_verified() => {
                // The new scan may find that the segment ends earlier.
                let verified = self.open_verified(entry)?;
                self.segments
                    .check_before_end(list, entry, &verified, offset)?;
                read(&verified)
            }
            found => found,
        }
    }

    /// Returns the files of a segment after rebuilding its index, unless that is already verified.
    pub(crate) fn open_verified(
        &self,
        entry: &Arc<SegmentEntry<B>>,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        if let Some(segment) = entry.files().as_ref().filter(|it| it.is_index_verified()) {
            return Ok(Arc::clone(segment));
        }
        if entry.next.is_none() {
            return self.rebuild_active_index(entry);
        }
        if self.segments.unsealed().contains(entry.base) {
            // Seal the segment first, which syncs it: an index must not have entries for records that are not on stable
            // storage.
            let leader = self.commit.lead();
            if self.status.may_write() {
                leader.seal_all()?;
            }
        }
        self.segments.open_sealed(entry, true)
    }

    /// Rebuilds the index of the active segment, after waiting for running syncs and appends.
    fn rebuild_active_index(
        &self,
        entry: &Arc<SegmentEntry<B>>,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        let _wakes = Postponed::begin();
        if cfg!(target_os = "wasi") {
            // A rebuild publishes all records. The module's deferred appends must not become visible before their sync.
            let unpublished_to = self.writer.lock().ok().and_then(|it| it.unpublished_to());
            unpublished_to
                .map(|next| self.commit.sync_to(next))
                .transpose()?;
        }
        let _leader = (!self.status.is_read_only()).then(|| self.commit.lead());
        let mut writer = self.writer.lock_unchecked();
        if writer.active().base() != entry.base {
            return Ok(Arc::clone(writer.active().files()));
        }
        self.writer.rebuild_index(&mut writer)
    }

    /// Finds the first record with a timestamp of at least `timestamp_ms`. Records without a timestamp count as having
    /// the timestamp of the next record that has one. Returns the next offset if there is no such record.
    pub(crate) fn first_since(&self, timestamp_ms: u64) -> Result<Offset, BoxedError> {
        self.status.check_owner()?;
        let mut retries = Retries::default();
        loop {
            let list = self.segments.list_owned();
            let bound = self.first_reaching(&list, timestamp_ms)?;
            let found = self.skip_earlier(&list, bound, timestamp_ms)?;
            // A truncation at either end replaces or drops the first entry.
            if self.segments.list().has(&list.entries()[0]) || !retries.wait() {
                return Ok(found);
            }
        }
    }

    /// Finds the offset at which the log's latest timestamp reaches `timestamp_ms`, by binary search. All records below
    /// it are earlier.
    fn first_reaching(
        &self,
        list: &SegmentList<B>,
        timestamp_ms: u64,
    ) -> Result<Offset, BoxedError> {
        let (lowest, next) = (list.lowest(), list.next_offset());
        // Find the segment to search. It is the last one whose first timestamp is below `timestamp_ms`.
        let entries = list.entries();
        let (mut low, mut high) = (0, entries.len());
        while low < high {
            let middle = low + (high - low) / 2;
            // For a segment without timestamps, use the first timestamp after it.
            let mut found = None;
            for (at, entry) in entries.iter().enumerate().take(high).skip(middle) {
                found = self.first_ms(entry, next)?.map(|ms| (at, ms));
                if found.is_some() {
                    break;
                }
            }
            match found {
                Some((at, found_ms)) if found_ms < timestamp_ms => low = at + 1,
                _ => high = middle,
            }
        }
        let segment = &entries[low.saturating_sub(1)];
        let (mut low, mut high) = (segment.base, segment.next.unwrap_or(next).min(next));
        while low < high {
            let middle = Offset(low.0 + (high.0 - low.0) / 2);
            match self.timestamp_from(middle, high)? {
                Some((at, found_ms)) if found_ms < timestamp_ms => low = at.next(),
                _ => high = middle,
            }
        }
        Ok(low.max(lowest))
    }

    /// Returns the log's latest timestamp at the first record of a segment that has one. The log ends at `next`.
    fn first_ms(&self, entry: &SegmentEntry<B>, next: Offset) -> Result<Option<u64>, BoxedError> {
        if let Some(known) = entry.retention_cache().first_ms {
            return Ok(known);
        }
        let found = self.timestamp_from(entry.base, entry.next.unwrap_or(next))?;
        let found_ms = found.map(|(_, ms)| ms);
        // A value that outlives a rewrite does no harm: `skip_earlier` passes the records whose times it hides.
        if entry.next.is_some_and(|end| end <= next) {
            entry.retention_cache().first_ms = Some(found_ms);
        }
        Ok(found_ms)
    }

    /// Skips the records from `first` on whose own timestamps are below `timestamp_ms`. There are such records only if
    /// the one that raised the latest timestamp was removed. Also skips the segments that have no records. Stops at damage,
    /// which may hide any time.
    fn skip_earlier(
        &self,
        list: &SegmentList<B>,
        mut first: Offset,
        timestamp_ms: u64,
    ) -> Result<Offset, BoxedError> {
        let (mut at, next, mut read_bytes) = (first, list.next_offset(), 0);
        // Whether a record without a timestamp lies between `first` and `at`.
        let mut has_untimed = false;
        while let Some(entry) = list.entry_of(at).filter(|_| at < next) {
            if !has_untimed {
                first = at;
            }
            let end = entry.next.unwrap_or(next).min(next);
            let cached = entry.retention_cache().timestamps;
            if let Some(known) = cached.filter(|it| it.newest_ms < timestamp_ms) {
                has_untimed = known.ends_untimed || has_untimed && known.end <= first;
                (first, at) = (first.max(known.end), end);
                continue;
            }
            let is_whole = at == entry.base && entry.next == Some(end);
            let mut seen = Timestamps::default();
            while at < end {
                let frames = match self.in_segment(at, |it| it.read_batch(at, read_bytes)) {
                    Ok(frames) => frames,
                    Err(e) if let Error::Gap { next, .. } = *e => {
                        at = next.min(end);
                        continue;
                    }
                    Err(e) if e.is_corrupt() || e.is_out_of_range() => return Ok(first),
                    Err(e) => return Err(e),
                };
                (at, read_bytes) = (at.next(), SEARCH_READ_BYTES);
                for record in frames.map_while(Result::ok) {
                    at = record.offset().next();
                    match record.timestamp_ms() {
                        Some(ms) if ms >= timestamp_ms => return Ok(first),
                        Some(ms) => {
                            first = at.min(end);
                            (seen.newest_ms, seen.end) = (seen.newest_ms.max(ms), first);
                            (has_untimed, seen.ends_untimed) = (false, false);
                        }
                        None => (has_untimed, seen.ends_untimed) = (true, true),
                    }
                }
            }
            if is_whole {
                entry.retention_cache().timestamps = Some(seen);
            }
        }
        Ok(first)
    }

    /// Finds the first record in `from..end` that has a timestamp. Returns its offset, and the latest timestamp of all
    /// records up to it. Skips damaged records.
    fn timestamp_from(
        &self,
        from: Offset,
        end: Offset,
    ) -> Result<Option<(Offset, u64)>, BoxedError> {
        let mut offset = from;
        while offset < end {
            match self.read(offset) {
                Ok(record) => {
                    if let Some(latest_ms) = record.latest_ms() {
                        return Ok(Some((offset, latest_ms)));
                    }
                }
                Err(e) if let Some(after) = self.segments.after_damage(&e) => {
                    offset = after.max(offset.next());
                    continue;
                }
                Err(e) if let Error::Gap { next, .. } = *e => {
                    offset = next;
                    continue;
                }
                // The record was truncated in the meantime.
                Err(e) if e.is_out_of_range() => return Ok(None),
                Err(e) => return Err(e),
            }
            offset = offset.next();
        }
        Ok(None)
    }
}

fn summary<B: Backend>(files: &SegmentFiles<B::File>) -> SegmentSummary {
    SegmentSummary {
        base: files.base(),
        next: files.next_offset(),
        store_bytes: files.store_bytes(),
    }
}
