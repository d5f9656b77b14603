//! Rewrites sealed segments without some of their records.

use std::sync::{Arc, PoisonError};

use crate::log::{Shared, segment_list::SegmentEntry, subscribers::Truncation};
use crate::{
    Backend, Damage, Damaged, Offset,
    error::BoxedError,
    segment::{
        RecordFilter, Removed, Rewritten, Segment, SegmentFiles, require_unheld, sync_directory,
    },
    steps::pause,
    sync::MutexGuard,
};

impl<B: Backend> Shared<B> {
    /// Takes the `compacting` lock, so that no other thread rewrites segments. Also returns a slot that records all cuts
    /// from now on, including those during the wait for the lock.
    pub(in crate::log) fn begin_rewrites(&self) -> (MutexGuard<'_, ()>, Arc<Truncation>) {
        let cuts = self.subscribers.subscribe();
        (self.compacting(), cuts)
    }

    pub(in crate::log) fn compacting(&self) -> MutexGuard<'_, ()> {
        (self.compacting.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the lowest offset to which the log was cut since [`Shared::begin_rewrites`]. Waits for a running truncation.
    ///
    /// Call this after choosing the entry for [`Shared::rewrite`], which detects only later cuts.
    pub(super) fn cut_from(&self, cuts: &Truncation) -> Result<Option<Offset>, BoxedError> {
        let _removing = self.removing();
        let _writer = self.writer()?;
        Ok(cuts.peek())
    }

    /// Rewrites a sealed segment, omitting `damage` and the records that `goes` selects, and durably replaces its
    /// files. Returns `None` and changes nothing if a concurrent truncation removed `entry` from the segment list.
    ///
    /// Appends, syncs and reads continue.
    /// The caller holds the `compacting` lock, so that no other thread rewrites segments.
    pub(in crate::log) async fn rewrite(
        &self,
        entry: &Arc<SegmentEntry<B>>,
        damage: &[Damage],
        goes: &mut RecordFilter<'_>,
    ) -> Result<Option<Removed>, BoxedError> {
        let written = match self.open_to_rewrite(entry) {
            Ok(segment) => {
                let written = Rewritten::write(&self.backend, &segment, damage, goes).await;
                written.map_err(|e| self.with_bytes_needed(e, segment.file_bytes()))
            }
            Err(e) => Err(e),
        };
        if written.is_err() {
            // Wait for a running truncation, which removes files before it replaces the segment list.
            drop(self.removing());
        }
        let mut written = match written {
            // A truncation may have removed the segment's files.
            Err(_) if !self.segments.load().has(entry) => return Ok(None),
            written => written?,
        };
        // A failure must poison the log, because this sync also covers the names of a segment that an append has begun.
        let synced = self.poison_if_failed(sync_directory(&self.backend));
        synced.inspect_err(|_| written.discard(&self.backend))?;
        pause().await;
        let _removing = self.removing();
        if let Err(e) = self
            .check_poisoned()
            .and_then(|()| require_unheld(&self.backend, &[entry.base]))
        {
            written.discard(&self.backend);
            return Err(e);
        }
        let mut index_in_place = Ok(());
        let replaced = self.opened.replace_files(&self.segments, entry, || {
            let put = match written.install_index(&self.backend) {
                Err(e) if e.is_unchanged() => {
                    index_in_place = Err(e);
                    return Ok(false);
                }
                put => put.and_then(|()| written.install_store(&self.backend)),
            };
            // After a failure here it is unknown which files the log has, so the log is poisoned.
            self.poison_if_failed(put).map(|()| true)
        })?;
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        self.count_rewrite();
        if !replaced {
            written.discard(&self.backend);
            index_in_place?;
        }
        Ok(replaced.then_some(written.removed))
    }

    /// Opens a sealed segment. Fails if its store has lost its last records and its index still lists them. With the
    /// shorter index of a rewrite, recovery could take the segment for unsealed, and reuse the offsets of those records.
    fn open_to_rewrite(
        &self,
        entry: &Arc<SegmentEntry<B>>,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        let (backend, segment) = (&self.backend, self.open_segment(entry, false)?);
        let end = segment.next_offset();
        if let Some(next) = entry.next.filter(|&next| end < next)
            && end < Segment::gap_before(backend, next)?.unwrap_or(next)
            && !Segment::may_be_unsealed(backend, entry.base, next, &self.options)?
        {
            return Err(segment.corrupt(end, segment.store_bytes(), Damaged::Missing));
        }
        Ok(segment)
    }
}
