//! Prepares disk space for future records in the active store.

use super::{Log, SegmentFiles, Shared};
use crate::{Backend, Error, Result, error::BoxedError};

/// Automatic preallocation requires free disk space of at least this multiple of the preallocated size.
const AVAILABLE_MIN: u64 = 4;
const RESERVE: &str = "reserve space in";

impl<B: Backend> Log<B> {
    /// Prepares disk space for about `bytes` more bytes of frames in the active segment. Fills the space with zeros, and
    /// returns once it is on stable storage. This takes as long as writing `bytes` bytes.
    ///
    /// Syncing records in prepared space is up to twice as fast, because the file system does not have to store new
    /// block locations. Appends also cannot run out of disk space there, except for the index, which takes 12 bytes per
    /// record.
    ///
    /// Appends use up the space, and closing the log frees what is left. A log in a directory also prepares some space
    /// by itself; [`FsBackend::prepare`](crate::FsBackend::prepare) changes how much, or turns all preparing off.
    /// `reserve` does nothing if preparing is turned off, or if the log is in memory or in a sandbox. `bytes` is
    /// silently capped at the active segment's remaining capacity. To reserve more, raise
    /// [`Options::segment_bytes_max`](crate::Options::segment_bytes_max).
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the disk does not have enough space. The log is then unchanged and keeps the space that could
    /// be prepared. If syncing the active segment fails, the log is poisoned.
    /// [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Log, Options};
    ///
    /// let log = Log::open(directory, Options::new())?;
    /// log.reserve(8 << 20)?;
    /// for order in 0..1000 {
    ///     log.append(&format!("order {order}"))?;
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn reserve(&self, bytes: u64) -> Result<()> {
        self.shared.finish_awaited();
        Ok(self.shared.reserve(bytes)?)
    }
}

impl<B: Backend> Shared<B> {
    /// Preallocates the store of `segment` up to position `to`, stopping early if `go_on` returns `false`. Unlike
    /// `reserve`, silently does nothing if the disk is nearly full.
    pub(super) fn prepare(
        &self,
        segment: &SegmentFiles<B::File>,
        to: u64,
        go_on: impl FnMut() -> bool,
    ) -> Result<(), BoxedError> {
        let to = to.min(self.end_of(segment));
        let wanted = to.saturating_sub(segment.prepared_to());
        let available = self.backend.available_bytes().ok().flatten();
        if wanted == 0 || available.is_some_and(|available| available / AVAILABLE_MIN < wanted) {
            return Ok(());
        }
        // Ignore a full disk: the log works without prepared space.
        self.poison_if_failed(segment.prepare(to, go_on)).map(drop)
    }

    /// Returns the position up to which `segment` may be preallocated: `segment_bytes_max`, or the end of its store if
    /// a large batch made it longer.
    fn end_of(&self, segment: &SegmentFiles<B::File>) -> u64 {
        self.options.segment_bytes_max.max(segment.store_bytes())
    }

    /// Prepares space for `bytes` more bytes of frames, and waits until that is done.
    pub(super) fn reserve(&self, bytes: u64) -> Result<(), BoxedError> {
        let (segment, end) = {
            let mut writer = self.writer()?;
            if self.backend.prepare_bytes() == 0 || !writer.active().has_room_for(0, 0) {
                return Ok(());
            }
            let active = writer.active();
            active.resume_preallocation(bytes)?;
            (active.files().clone(), active.store_bytes())
        };
        let to = end.saturating_add(bytes).min(self.end_of(&segment));
        let wanted = to.saturating_sub(segment.prepared_to().max(end));
        // Fail early instead of filling the disk.
        self.require_room(RESERVE, with_index(wanted))?;
        let short = self.poison_if_failed(segment.prepare(to, || true))?;
        short.map_or(Ok(()), |e| Err(Error::io(RESERVE, self.backend.name(), e)))
    }
}

/// Adds an estimate of the space that the index needs for `bytes` bytes of frames.
fn with_index(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 8)
}
