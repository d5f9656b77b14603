//! Applies a size limit: compresses before it removes, and holds appends back that would outrun both.

use std::sync::Arc;

use super::{REMOVED_BY_APPEND_MAX, RemovalGuard, Retainer};
use crate::{
    Offset, Result, Retention, error::BoxedError, log::shared::segments::SegmentList,
    options::size_limit::SizeLimit, storage::Backend, sync::atomic::Ordering::SeqCst,
};

/// The segments that a size limit may remove, because no compression can keep them. Every removal for size needs this
/// result of [`Retainer::compress_within`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Removable {
    /// Compression does not count.
    Any,
    /// Those below the offset `below`. The segments after the one at `newest` began later, and were not considered.
    Before { below: Offset, newest: Offset },
    /// None, because the caller has stopped the compression early.
    NotYet,
}

impl Removable {
    /// Returns whether the limit must be enforced again, even if all these segments were removed.
    pub(super) fn leaves_work<B: Backend>(self, list: &SegmentList<B>) -> bool {
        match self {
            Self::Any => false,
            Self::Before { newest, .. } => newest != list.active().base,
            Self::NotYet => true,
        }
    }
}

/// Returns whether a caller has what it needs, given the number of bytes that were freed for it.
type IsEnough<'a> = &'a dyn Fn(u64) -> bool;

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

    /// Compresses a segment or enforces the size limit on a full disk, where no segment can end and make that due.
    /// Returns whether there may be more space now. The caller holds no lock.
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    pub(crate) fn free_space(&self) -> bool {
        let options = self.directory.options();
        if options.compress && self.rewriter.compressor().free_space() {
            return true;
        }
        let Some(limit) = SizeLimit::of(&options.retention, options) else {
            return false;
        };
        let lowest = self.segments.list().lowest();
        // Ignore errors: the append reports the full disk, and an error that matters poisons the log.
        let shrunk = self.shrink(limit, 0, &|_| false);
        shrunk.is_ok_and(|it| it == Removable::NotYet) || self.segments.list().lowest() > lowest
    }

    fn make_room(&self, incoming_bytes: u64) -> Result<(), BoxedError> {
        let options = self.directory.options();
        let Some(limit) = SizeLimit::of(&options.retention, options) else {
            return Ok(());
        };
        let has_room = |_| {
            // Measuring fails if a running removal takes one of the segments.
            let listed = self.disk_bytes(&self.segments.list_owned(), limit.block_bytes);
            // Read this after the list, which segments leave only while they are counted here.
            let leaving_bytes = self.leaving_bytes.load(SeqCst);
            listed.is_ok_and(|bytes| bytes + leaving_bytes <= limit.crowded_bytes(options))
        };
        if !has_room(0) {
            self.shrink(limit, incoming_bytes, &has_room)?;
        }
        Ok(())
    }

    /// Compresses and removes segments until `limit` keeps all, or there is room for the next segment or batch.
    fn shrink(
        &self,
        limit: SizeLimit,
        incoming_bytes: u64,
        is_enough: IsEnough<'_>,
    ) -> Result<Removable, BoxedError> {
        // Leave a long backlog to later appends, but free more than the next segment takes.
        let slack_bytes = limit.slack_bytes(self.directory.options());
        let wanted_bytes = slack_bytes.saturating_mul(2).max(incoming_bytes);
        let is_enough = |freed_bytes| freed_bytes >= wanted_bytes || is_enough(freed_bytes);
        let removable = self.compress_within(limit, incoming_bytes, &is_enough)?;
        let removing = self.truncator.lock();
        // Sealing frees the preallocated space of full segments.
        self.commit.seal_to_fewer_than(1)?;
        let list = self.segments.list_owned();
        let beyond = self.count_removed(limit, removable, &list, incoming_bytes)?;
        let (mut count, mut freed_bytes) = (0, 0);
        // Emptied segments free little.
        while count < beyond && (count < REMOVED_BY_APPEND_MAX || freed_bytes < wanted_bytes) {
            freed_bytes += self.segment_bytes(&list.entries()[count], limit.block_bytes, (0, 0))?;
            count += 1;
        }
        let from = list.bases()[count];
        (self.remove_for_room(&removing, list, from)).map(|()| removable)
    }

    /// Like [`Retainer::remove_before`], for a log that has no room left.
    fn remove_for_room(
        &self,
        removing: &RemovalGuard<'_>,
        list: Arc<SegmentList<B>>,
        from: Offset,
    ) -> Result<(), BoxedError> {
        if from > list.lowest() {
            self.truncator.producers().allow_unread_removal(from)?;
        }
        self.remove_before(removing, list, from)
    }

    /// Returns whether an append has added to the log since it was opened, or is about to.
    pub(super) fn has_grown(&self) -> bool {
        self.commit.writer().has_appended() || self.room_after.load(SeqCst) != u64::MAX
    }

    /// Returns how many of the oldest segments go for `limit`. A batch of `incoming_bytes` bytes waits for room.
    pub(super) fn count_removed(
        &self,
        limit: SizeLimit,
        removable: Removable,
        list: &SegmentList<B>,
        incoming_bytes: u64,
    ) -> Result<usize, BoxedError> {
        let (below, newest) = match removable {
            Removable::Any => (Offset(u64::MAX), Offset(u64::MAX)),
            Removable::Before { below, newest } => (below, newest),
            Removable::NotYet => return Ok(0),
        };
        let (beyond, _) = self.count_beyond(limit, list, newest, incoming_bytes)?;
        Ok(beyond.min(list.bases()[1..].partition_point(|&next| next <= below)))
    }

    /// Calls [`Retainer::compress_within`] for the size limit of `retention`, if it has one.
    pub(super) fn compress_to_fit(
        &self,
        retention: &Retention,
        is_enough: IsEnough<'_>,
    ) -> Result<Removable, BoxedError> {
        let limit = SizeLimit::of(retention, self.directory.options());
        limit.map_or(Ok(Removable::Any), |it| {
            self.compress_within(it, 0, is_enough)
        })
    }

    /// Compresses until the log is within `limit`, or no segment that it could keep can get smaller. The caller holds
    /// no lock but the rewriter's.
    ///
    /// A segment that cannot be compressed now counts with its plain size, so this never waits for a repair or for the
    /// end of a snapshot. Segments that begin meanwhile do not count, or a fast writer could keep the caller for ever.
    fn compress_within(
        &self,
        limit: SizeLimit,
        incoming_bytes: u64,
        is_enough: IsEnough<'_>,
    ) -> Result<Removable, BoxedError> {
        if !self.directory.options().compress || limit.block_bytes.is_none() {
            return Ok(Removable::Any);
        }
        let newest = self.segments.list().active().base;
        let (mut bytes_before, mut must_retry, mut lacks_space) = (None, true, false);
        loop {
            self.directory.status().check_writable()?;
            // Measure under this lock, so that no other thread compresses between that and the decision.
            let mut compressor = self.rewriter.compressor();
            let measure = || {
                let list = self.segments.list_owned();
                let (beyond, bytes) = self.count_beyond(limit, &list, newest, incoming_bytes)?;
                Ok::<_, BoxedError>((list, beyond, bytes))
            };
            // Measuring fails if a running removal takes one of the segments.
            let (list, beyond, bytes) =
                measure().or_else(|_| (self.truncator.lock(), measure()).1)?;
            let below = list.bases()[beyond];
            if bytes <= limit.target_bytes {
                return Ok(Removable::Before { below, newest });
            }
            if std::mem::take(&mut must_retry) {
                compressor.retry();
            }
            let freed_bytes = bytes_before.get_or_insert(bytes).saturating_sub(bytes);
            // Older segments matter only once the newest of those that must go can stay.
            let bases = list.bases()[beyond.saturating_sub(1)]..=newest;
            if compressor.has_work(&bases) {
                if is_enough(freed_bytes) {
                    return Ok(Removable::NotYet);
                }
                lacks_space |= (compressor.finish_segment(&bases)).is_err_and(|e| e.is_disk_full());
            } else if beyond > 0 && std::mem::take(&mut lacks_space) {
                // Make space for the copy with as few records as possible.
                let (removing, below) = (self.truncator.lock(), list.bases()[1]);
                let (list, oldest) = (
                    self.segments.list_owned(),
                    Removable::Before { below, newest },
                );
                let from =
                    list.bases()[self.count_removed(limit, oldest, &list, incoming_bytes)?];
                let lowest = list.lowest();
                self.remove_for_room(&removing, list, from)?;
                // An empty segment at the start of a gap stays, and frees nothing.
                must_retry = self.segments.list().lowest() > lowest;
            } else if !self.end_if_oversized(limit, &list, newest)? {
                return Ok(Removable::Before { below, newest });
            }
        }
    }

    /// Ends the active segment so that it can be compressed, if it is at `base` and takes more than its share of
    /// `limit`. Returns whether it has ended.
    fn end_if_oversized(
        &self,
        limit: SizeLimit,
        list: &SegmentList<B>,
        base: Offset,
    ) -> Result<bool, BoxedError> {
        let active = list.active();
        if active.base != base
            || self.segment_bytes(active, Some(1), (0, 0))? <= limit.segment_bytes
        {
            return Ok(false);
        }
        match self
            .commit
            .seal_for_removal(&|offsets| offsets.start == base)
        {
            // The limit must be able to free a full disk.
            Err(_) if self.directory.status().may_write() => Ok(false),
            ended => ended.map(|()| self.segments.list().active().base != base),
        }
    }
}
