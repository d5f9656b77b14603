//! Opening, poisoning and timestamps for a segment that is used without a log.

use std::sync::Arc;

use super::{
    Batch, Place, Segment, SegmentFiles,
    recovery::{End, Scanned, scan},
    settle_replacement, sync_directory,
};
use crate::{
    Error, Offset, Options, Result,
    error::{BoxedError, Damaged},
    file_names::replacement_target,
    storage::{Backend, BackendFile, list_log},
    store::Poison,
};

/// The state of a segment that [`Segment::open`] has opened.
pub(super) struct Standalone<F: BackendFile> {
    pub(super) is_read_only: bool,
    pub(super) poison: Poison,
    /// The records before this offset have not been searched for the latest timestamp yet.
    unsearched_to: Offset,
    /// The files to flush when the segment is dropped. `None` in a log.
    files: Option<Arc<SegmentFiles<F>>>,
}

impl<F: BackendFile> Default for Standalone<F> {
    fn default() -> Self {
        Self {
            is_read_only: false,
            poison: Poison::default(),
            unsearched_to: Offset(0),
            files: None,
        }
    }
}

impl<F: BackendFile> Standalone<F> {
    pub(super) fn check_writable(&self) -> Result<()> {
        if self.is_read_only {
            return Err(Error::ReadOnly);
        }
        self.poison.check()
    }
}

impl<F: BackendFile> Drop for Standalone<F> {
    fn drop(&mut self) {
        if let Some(files) = &self.files
            && self.check_writable().is_ok()
        {
            // A caller who wants to see errors closes the segment.
            let _ = files.store.flush_on_drop();
        }
    }
}

impl<B: Backend> Segment<B> {
    pub(super) fn open_standalone(backend: &B, base: Offset, options: &Options) -> Result<Self> {
        let (names, is_read_only) = (list_log(backend)?, backend.is_read_only());
        let mut segment = match is_read_only {
            true => Self::recover(backend, base, Place::Last, false, options)?.segment,
            false => {
                for replaced in names.iter().filter_map(|name| replacement_target(name)) {
                    settle_replacement(backend, replaced)?;
                }
                Self::recover_or_create(backend, base, options)?
            }
        };
        // No lock keeps a second segment from truncating or overwriting these files.
        let files = Arc::get_mut(&mut segment.files).expect("a new segment has no readers");
        files.store.unmap();
        files.index.unmap();
        segment.standalone = Standalone {
            is_read_only,
            poison: Poison::default(),
            unsearched_to: segment.next,
            files: Some(Arc::clone(&segment.files)),
        };
        Ok(segment)
    }

    fn recover_or_create(backend: &B, base: Offset, options: &Options) -> Result<Self, BoxedError> {
        let segment = match Self::recover(backend, base, Place::Last, true, options) {
            Err(e) if e.is_not_found() => Self::create(backend, base, options)?,
            Ok(opened) if !opened.takes_appends => {
                let segment = opened.segment;
                let last = Offset(segment.next.0.saturating_sub(1));
                let end = segment.store_bytes();
                return Err(segment.files.corrupt(last, end, Damaged::Malformed));
            }
            opened => opened?.segment,
        };
        // Existing files need this too, because their creator may have failed before it synced their names.
        sync_directory(backend)?;
        Ok(segment)
    }

    /// Restores the segment's latest timestamp, if `batch` is the first one that has to store it.
    pub(super) fn continue_timestamps(&mut self, batch: &mut Batch<'_>) -> Result<()> {
        let mut end = self.standalone.unsearched_to;
        if end <= self.base() || batch.frames().all(|frame| frame.times.latest_ms == 0) {
            return Ok(());
        }
        while end > self.base() {
            end = Offset(end.0 - 1);
            match self.read(end).map(|record| record.latest_ms()) {
                Ok(Some(latest_ms)) => {
                    self.advance_timestamp(latest_ms);
                    break;
                }
                Ok(None) | Err(Error::Corrupt { .. }) => {}
                Err(Error::Gap { first, .. }) => end = first,
                Err(e) => return Err(e),
            }
        }
        self.standalone.unsearched_to = self.base();
        batch.timestamp_ms_min = self.timestamp_ms_min;
        Ok(batch.check(&self.options)?)
    }

    /// Rebuilds the index in memory, so that a wrong entry is not taken for a damaged record.
    pub(super) fn correct_index(&self) -> Result<(), BoxedError> {
        let (store, index, base) = (&self.files.store, &self.files.index, self.base());
        let end = End::MayBeTorn {
            confirmed: self.next,
        };
        let (entries_max, start) = (self.options.index_entries_max(), Scanned::at_start(base));
        index.correct(|| Ok(scan(store, Some(index), base, end, entries_max, start)?.entries))
    }
}
