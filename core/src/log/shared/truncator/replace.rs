//! Replaces or removes the files of a sealed segment, which no truncation may remove meanwhile.

use std::{io, sync::Arc};

use super::{RemovalGuard, Truncator};
use crate::{
    Offset,
    error::BoxedError,
    format::ENTRY_BYTES,
    log::shared::segments::SegmentEntry,
    segment::{Removed, Rewritten, Segment, decompress, remove_files, require_unheld},
    storage::{Backend, BackendFile},
    sync::atomic::Ordering::SeqCst,
};

impl<B: Backend> Truncator<B> {
    /// Durably replaces the files of a segment by the `written` ones. Discards those and returns `None` if `entry` is no
    /// longer in the list.
    pub(crate) fn install(
        &self,
        _removing: &RemovalGuard<'_>,
        backend: &B,
        entry: &Arc<SegmentEntry<B>>,
        mut written: Rewritten,
    ) -> Result<Option<Removed>, BoxedError> {
        let ready =
            (self.status.check_open()).and_then(|()| require_unheld(backend, &[entry.base]));
        ready.inspect_err(|_| written.discard(backend))?;
        let install = |backend: &B| written.install(backend).map(|()| true);
        let replaced =
            (self.segments).replace_files(entry, || self.directory.write_retryable(install));
        self.lowest_replaced.fetch_min(entry.base.0, SeqCst);
        // After any other error, recovery needs the files to see how far the replacement came.
        if replaced
            .as_ref()
            .map_or_else(BoxedError::is_unchanged, |it| !it)
        {
            written.discard(backend);
        }
        Ok(replaced?.then_some(written.removed))
    }

    /// Like [`Truncator::install`], for files with a higher `base`. Also discards them if `entry` has become the first
    /// segment, whose base is the log's lowest offset.
    pub(crate) fn install_moved(
        &self,
        _removing: &RemovalGuard<'_>,
        backend: &B,
        entry: &Arc<SegmentEntry<B>>,
        base: Offset,
        written: &Rewritten,
    ) -> Result<(), BoxedError> {
        let (segments, directory) = (&self.segments, &self.directory);
        let install = || {
            if !segments.list().has_after_first(entry) {
                return Ok(false);
            }
            require_unheld(backend, &[entry.base])?;
            directory.write_retryable(|backend| written.install_index(backend))?;
            let writer = self.writer.lock()?;
            let old = segments.list_owned();
            let list = old.with_base(entry, Some(base))?;
            // Appends wait only for one rename, and for none of the syncs.
            let moved = segments.replace_files(entry, || {
                directory.write_retryable(|backend| written.move_store(backend, entry.base))?;
                segments.set_list(list);
                drop(writer);
                directory.write(|backend| written.finish_move(backend, entry.base).map(|()| true))
            });
            self.lowest_replaced.fetch_min(entry.base.0, SeqCst);
            segments.close_with_previous(&old, entry);
            moved
        };
        let installed = install();
        // After a failure that poisons the log, recovery needs the files to see how far the replacement came.
        if !matches!(installed, Ok(true)) && self.status.may_write() {
            written.discard(backend);
        }
        installed.map(drop)
    }

    /// Removes a segment whose offsets are all in the gap that the next one begins with, unless it has become the first.
    pub(crate) fn remove_covered(&self, entry: &Arc<SegmentEntry<B>>) -> Result<(), BoxedError> {
        let _removing = self.lock();
        if !self.segments.list().has_after_first(entry) {
            return Ok(());
        }
        require_unheld(self.directory.backend(), &[entry.base])?;
        let writer = self.writer.lock()?;
        let old = self.segments.list_owned();
        self.segments.set_list(old.with_base(entry, None)?);
        drop(writer);
        self.segments.close_with_previous(&old, entry);
        // A failure must poison the log: without the next lower segment, this one would follow a hole.
        (self.directory).write(|backend| remove_files(backend, [entry.base]))
    }

    /// Like [`Truncator::remove_segments_before`], but keeps all of a gap that the segment at `base` begins with. A reader
    /// in that gap has missed no record, and must not find its offset out of range.
    pub(crate) fn remove_records_before(
        &self,
        removing: &RemovalGuard<'_>,
        base: Offset,
    ) -> Result<(), BoxedError> {
        let Ok(Some(first)) = Segment::gap_before(self.directory.backend(), base) else {
            return self.remove_segments_before(removing, base);
        };
        self.begin_segment_at_gap(first)?;
        // A full disk may have no room for that segment.
        let is_begun = self.segments.list().bases().binary_search(&first).is_ok();
        self.remove_segments_before(removing, if is_begun { first } else { base })
    }

    /// Returns the lowest segment whose files were replaced since the last call, or the highest possible offset.
    pub(crate) fn take_lowest_replaced(&self) -> Offset {
        Offset(self.lowest_replaced.swap(u64::MAX, SeqCst))
    }

    /// Makes the segment plain that will be the last after a cut at `kept`. If it loses no record, it may stay compressed,
    /// and appends then go to a new one.
    pub(super) fn decompress_for_cut(
        &self,
        removing: &RemovalGuard<'_>,
        entry: &Arc<SegmentEntry<B>>,
        kept: Offset,
    ) -> Result<(), BoxedError> {
        let segment = self.segments.open(entry)?;
        let Some(compressed) = segment.compressed() else {
            return Ok(());
        };
        let stays_whole = segment.next_offset() <= kept;
        // A copy would keep a redaction from reporting the snapshot.
        if stays_whole && compressed.file().is_shared().unwrap_or(false) {
            return Ok(());
        }
        match self.decompress(removing, entry, kept) {
            Err(_) if stays_whole => self.status.check_open(),
            decompressed => decompressed.map(drop),
        }
    }

    /// Makes a segment plain, and returns whether it was compressed. Fails for damage before the offset `given_up`.
    pub(crate) fn decompress(
        &self,
        removing: &RemovalGuard<'_>,
        entry: &Arc<SegmentEntry<B>>,
        given_up: Offset,
    ) -> Result<bool, BoxedError> {
        let segment = self.segments.open(entry)?;
        let entries = segment.next_offset().since(entry.base);
        let needed = segment.store_bytes() + entries * ENTRY_BYTES;
        let no_space =
            || (self.directory).no_space("decompress", io::ErrorKind::StorageFull, needed);
        if entry.next.is_none() && segment.compressed().is_some() {
            // Opening the log has found no space for a new segment.
            return Err(no_space());
        }
        let backend = &*self.directory.begin_write()?;
        let written = decompress(backend, &segment, given_up);
        match written.map_err(|e| if e.is_disk_full() { no_space() } else { e })? {
            Some(written) => Ok(self.install(removing, backend, entry, written)?.is_some()),
            None => Ok(false),
        }
    }
}
