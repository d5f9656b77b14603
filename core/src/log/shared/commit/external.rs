//! A sync whose system call is made by someone else, while the log has no leader and can be used.

use std::{io, sync::Arc};

use super::{CompletedSync, GroupCommit};
use crate::{Offset, error::BoxedError, segment::SegmentFiles, storage::Backend};

/// Records that are written to the active store, and wait for its sync.
pub struct ExternalSync<B: Backend> {
    segment: Arc<SegmentFiles<B::File>>,
    next: Offset,
    store_end: u64,
}

impl<B: Backend> ExternalSync<B> {
    /// Returns the base offset of the segment whose store must be synced.
    pub fn base(&self) -> Offset {
        self.segment.base()
    }
}

impl<B: Backend> GroupCommit<B> {
    /// Does all that precedes the sync of the active store. Returns `None` if the caller should make an ordinary sync
    /// instead, because that has nothing to do, or has to cope with a full disk.
    pub(crate) fn begin_external_sync(&self) -> Result<Option<ExternalSync<B>>, BoxedError> {
        if self.writer.next_to_sync()? <= self.durable() {
            return Ok(None);
        }
        let leader = self.lead();
        self.directory.write(|_| match leader.prepare_sync() {
            Err(e) if e.needs_space() => Ok(None),
            prepared => prepared.map(|(segment, next, store_end)| {
                Some(ExternalSync {
                    segment,
                    next,
                    store_end,
                })
            }),
        })
    }

    /// Does all that follows the sync of the store. Returns `None` if the caller must make an ordinary sync instead.
    pub(crate) fn end_external_sync(
        &self,
        sync: ExternalSync<B>,
        outcome: io::Result<()>,
    ) -> Result<Option<CompletedSync<B>>, BoxedError> {
        let ExternalSync {
            segment,
            next,
            store_end,
        } = sync;
        let leader = self.lead();
        let mut writer = self.writer.lock()?;
        (self.directory).write(|_| segment.note_store_sync(store_end, outcome))?;
        // After a truncation, the offsets below `next` may belong to records that this sync has not covered.
        if !Arc::ptr_eq(writer.active().files(), &segment) {
            return Ok(None);
        }
        drop(writer);
        let confirm = |_: &B| match leader.confirm_sync(&segment, next, false) {
            Err(e) if e.needs_space() => Ok(false),
            confirmed => confirmed.map(|()| true),
        };
        if !self.directory.write(confirm)? {
            return Ok(None);
        }
        let counts = leader.end(|state| state.count_sync(segment.base(), store_end));
        Ok(Some(CompletedSync {
            segment,
            store_end,
            counts,
        }))
    }
}
