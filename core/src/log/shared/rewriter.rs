//! Rewrites sealed segments without some of their records, or compressed.

mod backlog;
mod compress;

use std::sync::Arc;

use self::compress::Progress;
use super::{
    directory::Directory,
    outbox::Outbox,
    segments::{SegmentEntry, Segments},
    status::Status,
    subscribers::Truncation,
    truncator::Truncator,
};
use crate::{
    Damaged, Result,
    error::BoxedError,
    segment::{RecordFilter, Removed, Rewritten, Segment, SegmentFiles},
    steps::pause,
    storage::Backend,
    sync::{Mutex, MutexGuard, lock},
};

/// Replaces the files of sealed segments, for compaction, redaction and compression.
pub(crate) struct Rewriter<B: Backend> {
    /// Held for a whole compaction or redaction, and while the log is being closed.
    rewriting: Mutex<()>,
    /// Held by the thread that waits for `compression`, which is not fair by itself.
    next_compressor: Mutex<()>,
    compression: Mutex<Progress<B>>,
    truncator: Arc<Truncator<B>>,
    outbox: Arc<Outbox<B>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
    status: Arc<Status>,
}

impl<B: Backend> Rewriter<B> {
    pub(crate) fn new(truncator: &Arc<Truncator<B>>, outbox: &Arc<Outbox<B>>) -> Self {
        let writer = truncator.commit().writer();
        Self {
            rewriting: Mutex::default(),
            next_compressor: Mutex::default(),
            compression: Mutex::default(),
            truncator: Arc::clone(truncator),
            outbox: Arc::clone(outbox),
            segments: Arc::clone(writer.segments()),
            directory: Arc::clone(writer.directory()),
            status: Arc::clone(writer.directory().status()),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, ()> {
        lock(&self.rewriting)
    }

    /// Takes the rewriter's lock, so that no other thread rewrites segments. Also returns a slot that records all cuts
    /// from now on, including those during the wait for the lock.
    pub(crate) fn lock_and_watch(&self) -> (MutexGuard<'_, ()>, Arc<Truncation>) {
        let truncations = self.status.subscribers().watch_truncations();
        (self.lock(), truncations)
    }

    /// Rewrites a sealed segment, omitting the records that `should_remove` selects, and durably replaces its
    /// files. Returns `None` and changes nothing if a concurrent truncation removed `entry` from the segment list.
    ///
    /// Appends, syncs and reads continue.
    /// The caller holds the rewriter's lock, so that no other thread rewrites segments.
    pub(crate) async fn rewrite(
        &self,
        entry: &Arc<SegmentEntry<B>>,
        should_remove: &mut RecordFilter<'_>,
    ) -> Result<Option<Removed>, BoxedError> {
        let end = entry.next.unwrap_or(entry.base);
        self.truncator.producers().store_in_steps(end).await?;
        let _rewriting = self.begin_rewrite(entry.base);
        let backend = &*self.directory.begin_write()?;
        let written = match self.open_to_rewrite(entry) {
            Ok(segment) => {
                let written = Rewritten::write(backend, &segment, &[], should_remove).await;
                written.map_err(|e| self.directory.with_bytes_needed(e, segment.file_bytes()))
            }
            Err(e) => Err(e),
        };
        let written = match written {
            // A truncation may have removed the segment's files.
            Err(_) if !self.is_listed(entry) => return Ok(None),
            written => written?,
        };
        let synced = self.directory.sync();
        synced.inspect_err(|_| written.discard(backend))?;
        pause().await;
        let removing = self.truncator.lock();
        let removed = self.truncator.install(&removing, backend, entry, written)?;
        self.outbox.count_rewrite();
        self.truncator.producers().after_rewrite(end)?;
        Ok(removed)
    }

    /// Returns whether a segment is still in the log. Waits for a running truncation, which removes files before it
    /// replaces the list.
    fn is_listed(&self, entry: &Arc<SegmentEntry<B>>) -> bool {
        drop(self.truncator.lock());
        self.segments.list().has(entry)
    }

    /// Opens a sealed segment. Fails if its store has lost its last records and its index still lists them. With the
    /// shorter index of a rewrite, recovery could take the segment for unsealed, and reuse the offsets of those records.
    fn open_to_rewrite(
        &self,
        entry: &Arc<SegmentEntry<B>>,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        let (backend, segment) = (self.directory.backend(), self.segments.open(entry)?);
        let end = segment.next_offset();
        if let Some(next) = entry.next.filter(|&next| end < next)
            && end < Segment::gap_before(backend, next)?.unwrap_or(next)
            && !Segment::may_be_unsealed(backend, entry.base, next, self.directory.options())?
        {
            return Err(segment.corrupt(end, segment.store_bytes(), Damaged::Missing));
        }
        Ok(segment)
    }
}
