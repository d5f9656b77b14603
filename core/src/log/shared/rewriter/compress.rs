//! Compresses sealed segments, the newest first, so that a size limit does not remove them right afterwards.
//!
//! The work is done in short steps, which a thread or a wasm module's host takes. No lock is held in between, and any
//! other rewrite discards the unfinished files. So a compaction or a redaction waits for at most one step.

use std::sync::{Arc, TryLockError, Weak};

use super::Rewriter;
use crate::{
    Damaged, Error, Offset,
    error::BoxedError,
    file_names::store_name,
    log::shared::{
        segments::{SegmentEntry, SegmentList},
        subscribers::Postponed,
    },
    segment::{Compression, mark_compressed},
    storage::{Access, Backend, BackendFile},
    sync::{atomic::Ordering::Relaxed, lock},
};

/// After this many steps, about a segment of the default size, a caller that has other work ends with the current segment.
const STEPS_AT_A_TIME: usize = 1024;

/// The state of the compression between its steps. Changed only under the rewriter's lock.
pub(super) struct Progress<B: Backend> {
    running: Option<Running<B>>,
    /// The search for the next segment goes on below this offset.
    below: Offset,
    /// The list for which no work is left, or the work has failed.
    idle_with: Weak<SegmentList<B>>,
}

type Running<B> = (Arc<SegmentEntry<B>>, Compression<<B as Backend>::File>);

impl<B: Backend> Default for Progress<B> {
    fn default() -> Self {
        Self {
            running: None,
            below: Offset(u64::MAX),
            idle_with: Weak::new(),
        }
    }
}

/// The result of a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// More may be left.
    Taken,
    /// A compaction or a redaction comes first.
    Blocked,
    /// There is nothing to do until the list of segments changes.
    Idle,
}

impl<B: Backend> Rewriter<B> {
    /// Compresses about one block. After an error, the segment stays plain until the list of segments changes.
    pub(crate) fn compress_step(&self) -> Result<Step, BoxedError> {
        // A waker may close the log, which takes this lock.
        let _wakes = Postponed::begin();
        // The lock is not fair, so leave it to those who wait.
        let _rewriting = match (self.waiting.load(Relaxed) == 0).then(|| self.rewriting.try_lock())
        {
            Some(Ok(rewriting)) => rewriting,
            Some(Err(TryLockError::Poisoned(poisoned))) => poisoned.into_inner(),
            _ => return self.status.check_open().map(|()| Step::Blocked),
        };
        let (mut progress, list) = (lock(&self.compression), self.segments.list_owned());
        if progress.running.is_none() && progress.idle_with.as_ptr() == Arc::as_ptr(&list) {
            return Ok(Step::Idle);
        }
        let step = self.continue_compression(&mut progress, &list);
        if !matches!(step, Ok(Step::Taken)) {
            progress.idle_with = Arc::downgrade(&list);
        }
        step
    }

    /// Takes the steps for about one segment, for a caller who cannot leave them to a thread. Ignores errors: one that
    /// matters poisons the log.
    pub(crate) fn compress_some(&self) {
        let is_running = || lock(&self.compression).running.is_some();
        let mut steps = 0;
        while (steps < STEPS_AT_A_TIME || is_running())
            && matches!(self.compress_step(), Ok(Step::Taken))
        {
            steps += 1;
        }
    }

    /// Compresses one sealed segment, and returns whether it has changed.
    #[cfg(all(feature = "internals", not(target_family = "wasm")))]
    pub(crate) fn compress(&self, entry: &Arc<SegmentEntry<B>>) -> Result<bool, BoxedError> {
        let _rewriting = self.lock();
        self.cancel_compression();
        let mut running = self.begin_compression(entry)?;
        let is_changed = running.is_some();
        while let Some(unfinished) = running {
            running = self.advance(unfinished)?;
        }
        Ok(is_changed)
    }

    /// Discards the files of an unfinished compression. The caller holds the rewriter's lock.
    pub(crate) fn cancel_compression(&self) {
        let running = lock(&self.compression).running.take();
        if let Some((_, compression)) = running {
            self.discard(compression);
        }
    }

    fn continue_compression(
        &self,
        progress: &mut Progress<B>,
        list: &SegmentList<B>,
    ) -> Result<Step, BoxedError> {
        let (entry, advanced) = match progress.running.take() {
            Some(running) => (Arc::clone(&running.0), self.advance(running)),
            None => {
                let unchecked_below = |end: Offset| {
                    let count = list.sealed_bases().partition_point(|&base| base < end);
                    let mut sealed = list.entries()[..count].iter().rev();
                    sealed.find(|it| !it.retention_cache().is_compression_tried)
                };
                let found =
                    unchecked_below(progress.below).or_else(|| unchecked_below(Offset(u64::MAX)));
                let Some(entry) = found else {
                    return Ok(Step::Idle);
                };
                progress.below = entry.base;
                (Arc::clone(entry), self.begin_compression(entry))
            }
        };
        match advanced {
            Ok(Some(running)) => progress.running = Some(running),
            Err(e) if !e.is_corrupt() && !is_linked(&e) && self.is_listed(&entry) => return Err(e),
            _ => entry.retention_cache().is_compression_tried = true,
        }
        self.status.check_open().map(|()| Step::Taken)
    }

    /// Returns `None` if the segment needs no compression.
    fn begin_compression(
        &self,
        entry: &Arc<SegmentEntry<B>>,
    ) -> Result<Option<Running<B>>, BoxedError> {
        if self.segments.unsealed().contains(entry.base) {
            self.truncator.commit().lead().seal_all()?;
        }
        let segment = self.open_to_rewrite(entry)?;
        if !Compression::is_wanted(&segment) {
            if segment.compressed().is_some() {
                // A copy of only the segments lacks the mark.
                self.directory.write_retryable(mark_compressed)?;
            }
            return Ok(None);
        }
        let (length, end) = (self.unshared_bytes(entry.base)?, segment.store_bytes());
        if length > end && segment.compressed().is_none() {
            // Only a repair may remove the bytes after the last record.
            return Err(segment.corrupt(segment.next_offset(), end, Damaged::Malformed));
        }
        self.directory.write_retryable(mark_compressed)?;
        let compression = Compression::begin(&*self.directory.begin_write()?, &segment)?;
        Ok(Some((Arc::clone(entry), compression)))
    }

    /// Takes one step. Returns `None` once the segment is compressed.
    fn advance(
        &self,
        (entry, mut compression): Running<B>,
    ) -> Result<Option<Running<B>>, BoxedError> {
        let backend = &*self.directory.begin_write()?;
        let mut step = || {
            let is_complete = compression.step(&*self.segments.open(&entry)?)?;
            let removing = is_complete.then(|| self.truncator.lock());
            // A snapshot can link the store at any time, so ask as late as possible.
            (removing.map(|it| self.unshared_bytes(entry.base).map(|_| it))).transpose()
        };
        match step() {
            Ok(None) => Ok(Some((entry, compression))),
            Ok(Some(removing)) => {
                (self.truncator).install(&removing, backend, &entry, compression.end())?;
                Ok(None)
            }
            Err(e) => {
                self.discard(compression);
                Err(e)
            }
        }
    }

    /// Returns the length of a store's file. Fails if it has a second hard link: its space would not be freed, and a
    /// redaction could no longer report the copy.
    fn unshared_bytes(&self, base: Offset) -> Result<u64, BoxedError> {
        let name = store_name(base);
        let found = (self.directory.backend().open(&name, Access::Read))
            .and_then(|store| Ok((store.is_shared()?, store.len()?)));
        match found.map_err(|e| Error::io("open", &name, e))? {
            (false, bytes) => Ok(bytes),
            (true, _) => {
                let why = "a snapshot or another hard link shares it, so no space would be freed";
                Err(Error::io(
                    "compress",
                    name,
                    std::io::Error::new(LINKED, why),
                ))
            }
        }
    }

    fn discard(&self, compression: Compression<B::File>) {
        let files = compression.end();
        // A poisoned log leaves the files to the next open.
        if let Ok(backend) = self.directory.begin_write() {
            files.discard(&*backend);
        }
    }
}

/// The kind of the error for a store that has a second hard link.
const LINKED: std::io::ErrorKind = std::io::ErrorKind::TooManyLinks;

fn is_linked(e: &Error) -> bool {
    matches!(e, Error::Io { source, .. } if source.kind() == LINKED)
}
