//! Replaces the files of a sealed segment, which no truncation may remove meanwhile.

use std::{io, sync::Arc};

use super::{RemovalGuard, Truncator};
use crate::{
    Offset,
    error::BoxedError,
    format::ENTRY_BYTES,
    log::shared::segments::SegmentEntry,
    segment::{Removed, Rewritten, decompress, require_unheld},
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
