//! Measures a log's files, and holds appends back that would outrun the size limit.

use std::sync::Arc;

use super::{REMOVED_BY_APPEND_MAX, Retainer};
use crate::{
    Offset, Result,
    error::BoxedError,
    log::shared::{
        arrivals::RetentionCache,
        segments::{SegmentEntry, SegmentList},
    },
    options::size_limit::SizeLimit,
    segment::SegmentFiles,
    storage::Backend,
    sync::atomic::Ordering::SeqCst,
};

impl<B: Backend> Retainer<B> {
    /// Returns whether [`Retainer::make_room_after`] must be called before the segment at `base` ends.
    pub(crate) fn must_make_room_after(&self, base: Offset) -> bool {
        // A browser's log has no retention of its own.
        cfg!(not(target_os = "unknown"))
            && self.directory.options().retention.bytes_max.is_some()
            && self.room_after.load(SeqCst) != base.0
    }

    /// Waits until the size limit has room for a segment after the one at `base`, which a batch of `incoming_bytes`
    /// bytes will begin. The caller holds no lock. Fails only if the log can take no more appends.
    pub(crate) fn make_room_after(
        &self,
        base: Offset,
        incoming_bytes: u64,
    ) -> Result<(), BoxedError> {
        let made = self.make_room(incoming_bytes);
        self.room_after.store(base.0, SeqCst);
        // The removal that follows each segment tries again, and reports the error where it can.
        made.or_else(|e| self.directory.status().may_write().then_some(()).ok_or(e))
    }

    /// Enforces the size limit on a full disk, where no segment can end and make that due. Returns whether it has removed
    /// a segment. The caller holds no lock.
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    pub(crate) fn shrink_to_limit(&self) -> bool {
        let options = self.directory.options();
        let Some(limit) = SizeLimit::of(&options.retention, options) else {
            return false;
        };
        let lowest = self.segments.list().lowest();
        // Ignore errors: the append reports the full disk, and an error that matters poisons the log.
        let _ = self.remove_beyond(limit, 0);
        self.segments.list().lowest() > lowest
    }

    fn make_room(&self, incoming_bytes: u64) -> Result<(), BoxedError> {
        let options = self.directory.options();
        let Some(limit) = SizeLimit::of(&options.retention, options) else {
            return Ok(());
        };
        // Measuring fails if a running removal takes one of the segments.
        let listed = self.disk_bytes(&self.segments.list_owned(), limit.block_bytes);
        // Read this after the list, which segments leave only while they are counted here.
        let leaving_bytes = self.leaving_bytes.load(SeqCst);
        if listed.is_ok_and(|bytes| bytes + leaving_bytes <= limit.crowded_bytes(options)) {
            return Ok(());
        }
        self.remove_beyond(limit, incoming_bytes)
    }

    /// Removes segments that `limit` does not keep: all of them, or enough for the next segment or batch.
    fn remove_beyond(&self, limit: SizeLimit, incoming_bytes: u64) -> Result<(), BoxedError> {
        let options = self.directory.options();
        let removing = self.truncator.lock();
        // Sealing frees the preallocated space of full segments.
        self.commit.seal_to_fewer_than(1)?;
        let list = self.segments.list_owned();
        let beyond = self.count_beyond(limit, &list, incoming_bytes)?;
        // Leave a long backlog to later appends, but free more than the next segment takes. Emptied segments free little.
        let wanted_bytes = (limit.slack_bytes(options).saturating_mul(2)).max(incoming_bytes);
        let (mut count, mut freed_bytes) = (0, 0);
        while count < beyond && (count < REMOVED_BY_APPEND_MAX || freed_bytes < wanted_bytes) {
            freed_bytes += self.segment_bytes(&list.entries()[count], limit.block_bytes, (0, 0))?;
            count += 1;
        }
        let from = list.bases()[count];
        self.remove_before(&removing, list, from)
    }

    /// Returns whether an append has added to the log since it was opened, or is about to.
    pub(super) fn has_grown(&self) -> bool {
        self.commit.writer().has_appended() || self.room_after.load(SeqCst) != u64::MAX
    }

    /// Returns how many of the oldest segments `limit` does not keep.
    pub(super) fn count_beyond(
        &self,
        limit: SizeLimit,
        list: &SegmentList<B>,
        incoming_bytes: u64,
    ) -> Result<usize, BoxedError> {
        let newest = list.entries().iter().rev();
        let sizes = newest.map(|it| self.segment_bytes(it, limit.block_bytes, (0, 0)));
        Ok(list.entries().len() - limit.segments_kept(sizes, incoming_bytes)?)
    }

    /// Returns the size of the files of all segments, with their preallocated space. See [`SizeLimit::block_bytes`].
    pub(crate) fn disk_bytes(
        &self,
        list: &SegmentList<B>,
        block_bytes: Option<u64>,
    ) -> Result<u64, BoxedError> {
        let (unsealed, mut total) = (self.segments.unsealed().count(), 0);
        for (newer, entry) in list.entries().iter().rev().enumerate() {
            let files = (newer <= unsealed).then(|| entry.files().clone()).flatten();
            let unused = files.map_or(Ok((0, 0)), |it| it.unused_bytes())?;
            total += self.segment_bytes(entry, block_bytes, unused)?;
        }
        Ok(total)
    }

    /// Returns the size of a segment whose store and index have `unused` bytes after their contents.
    fn segment_bytes(
        &self,
        entry: &Arc<SegmentEntry<B>>,
        block_bytes: Option<u64>,
        unused: (u64, u64),
    ) -> Result<u64, BoxedError> {
        let known = *entry.retention_cache();
        let Some(block) = block_bytes else {
            let ask = |segment: &SegmentFiles<B::File>| Ok(segment.store_bytes());
            let keep = |known: &mut RetentionCache, &bytes: &u64| {
                known.store_bytes = entry.next.and(Some(bytes));
            };
            return match known.store_bytes {
                None => Ok(self.inspect(entry, ask, keep)?.unwrap_or(0)),
                Some(bytes) => Ok(bytes),
            };
        };
        let keep = |known: &mut RetentionCache, &bytes: &(u64, u64)| {
            known.disk_bytes = entry.next.and(Some(bytes));
        };
        let (store, index) = match known.disk_bytes {
            None => (self.inspect(entry, SegmentFiles::disk_bytes, keep)?).unwrap_or_default(),
            Some(bytes) => bytes,
        };
        Ok((store + unused.0).next_multiple_of(block) + (index + unused.1).next_multiple_of(block))
    }
}
