//! Compresses sealed segments, the newest first, so that a size limit does not remove them right afterwards.
//!
//! The work is done in short steps, which a thread or a wasm module's host takes, or the caller who needs the space. It
//! goes on during a compaction or a redaction, and leaves out only the segment that is being rewritten.

use std::{io, ops::RangeInclusive, sync::Arc};

use super::{Rewriter, backlog::Backlog};
use crate::{
    Damaged, Error, Offset,
    error::BoxedError,
    file_names::store_name,
    format::block::PLAIN_BYTES_MAX,
    log::shared::{segments::SegmentEntry, subscribers::Postponed},
    segment::{Compression, mark_compressed},
    storage::{Access, Backend, BackendFile},
    sync::{MutexGuard, lock},
};

/// After this many bytes, a segment of the default size, a caller that has other work ends with the current segment.
const BYTES_AT_A_TIME: u64 = 64 << 20;
/// The copy of a segment leaves free as much disk space as it takes itself, up to this size, and a quarter more. That
/// is for the appends during a step. After it, they check the free space again.
const LEFT_FREE_BYTES: u64 = 1 << 20;

const ALL: RangeInclusive<Offset> = Offset(0)..=Offset(u64::MAX);

/// The state of the compression between its steps.
pub(super) struct Progress<B: Backend> {
    running: Option<Running<B>>,
    backlog: Backlog<B>,
    /// The segment that a compaction or a redaction is rewriting, under the same temporary names.
    rewritten: Option<Offset>,
    /// Whether a copy was installed or discarded since [`Compressor::free_space`] was last called.
    has_freed_space: bool,
}

type Running<B> = (Arc<SegmentEntry<B>>, Compression<<B as Backend>::File>);

impl<B: Backend> Default for Progress<B> {
    fn default() -> Self {
        Self {
            running: None,
            backlog: Backlog::default(),
            rewritten: None,
            has_freed_space: false,
        }
    }
}

/// The exclusive right to compress. Take it after the rewriter's lock, and before the truncator's.
pub(crate) struct Compressor<'a, B: Backend> {
    rewriter: &'a Rewriter<B>,
    progress: MutexGuard<'a, Progress<B>>,
    /// A waker may close the log, which takes the lock.
    _wakes: Postponed,
}

impl<B: Backend> Compressor<'_, B> {
    /// Returns whether a segment among `bases` waits for its compression, or is in the middle of it.
    pub(crate) fn has_work(&mut self, bases: &RangeInclusive<Offset>) -> bool {
        let list = self.rewriter.segments.list();
        let backlog = &mut self.progress.backlog;
        backlog.update(&list).is_ok() && backlog.newest_in(bases).is_some()
    }

    /// Compresses the newest waiting segment among `bases`, or finishes the one that was begun.
    pub(crate) fn finish_segment(
        &mut self,
        bases: &RangeInclusive<Offset>,
    ) -> Result<(), BoxedError> {
        while let Some((base, _)) = self.step(bases)?
            && (self.progress.running.is_some() || !bases.contains(&base))
        {}
        Ok(())
    }

    /// Makes a segment wait again, because it has a new entry in the list.
    pub(crate) fn add(&mut self, base: Offset) {
        self.progress.backlog.add(base);
    }

    /// Makes segments wait again that a snapshot has shared, or whose compression has failed.
    pub(crate) fn retry(&mut self) {
        self.progress.backlog.retry();
    }

    /// Compresses a segment on a full disk, or gives up its copy. Returns whether there may be more space now.
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    pub(crate) fn free_space(&mut self) -> bool {
        // Ignore errors: the caller reports the full disk.
        let _ = self.finish_segment(&ALL);
        std::mem::take(&mut self.progress.has_freed_space)
    }

    /// Discards the files of an unfinished compression.
    pub(crate) fn cancel(&mut self) {
        if let Some((_, compression)) = self.progress.running.take() {
            self.rewriter.discard(compression);
            self.progress.has_freed_space = true;
        }
    }

    /// Compresses about one block of the segment that was begun, or else begins one among `bases`. Returns the
    /// segment's base and the number of bytes that were read, or `None` if there is nothing to do.
    ///
    /// After an error, the next step goes on with another segment.
    fn step(
        &mut self,
        bases: &RangeInclusive<Offset>,
    ) -> Result<Option<(Offset, u64)>, BoxedError> {
        let (rewriter, progress) = (self.rewriter, &mut *self.progress);
        rewriter.status.check_open()?;
        let list = rewriter.segments.list_owned();
        if progress.backlog.update(&list).is_err() && progress.running.is_none() {
            return Ok(None);
        }
        let begun = progress.running.as_ref().map(|it| it.0.base);
        let Some(base) = begun.or_else(|| progress.backlog.newest_in(bases)) else {
            return Ok(None);
        };
        let mut bytes = 0;
        let is_wanted = |it: &&Arc<SegmentEntry<B>>| {
            it.base == base && it.next.is_some() && progress.rewritten != Some(base)
        };
        let advanced = match (
            progress.running.take(),
            list.entry_of(base).filter(is_wanted),
        ) {
            (Some(running), _) => {
                let advanced = rewriter.advance(running, true, &mut bytes);
                progress.has_freed_space |= !matches!(advanced, Ok(Some(_)));
                advanced
            }
            (None, Some(entry)) => rewriter.begin_compression(entry),
            (None, None) => Ok(None),
        };
        match advanced {
            Ok(Some(running)) => progress.running = Some(running),
            ended => {
                let may_succeed_later = ended.as_ref().is_err_and(|e| !is_damage(e));
                progress.backlog.end(base, may_succeed_later);
                ended?;
            }
        }
        Ok(Some((base, bytes)))
    }

    /// Like [`Compressor::step`], for any segment. Fails only if the log is poisoned or closed.
    fn step_any(&mut self) -> Result<Option<u64>, BoxedError> {
        let stepped = self.step(&ALL).map_or(Some(0), |it| it.map(|it| it.1));
        self.rewriter.status.check_open().map(|()| stepped)
    }
}

/// Keeps a segment from being compressed while it is rewritten.
pub(crate) struct Rewriting<'a, B: Backend>(&'a Rewriter<B>);

impl<B: Backend> Drop for Rewriting<'_, B> {
    fn drop(&mut self) {
        let progress = &mut self.0.compressor().progress;
        if let Some(base) = progress.rewritten.take() {
            progress.backlog.add(base);
        }
    }
}

impl<B: Backend> Rewriter<B> {
    /// Waits for the running step of another thread, and keeps it from taking the next.
    pub(crate) fn compressor(&self) -> Compressor<'_, B> {
        let wakes = Postponed::begin();
        let _next = lock(&self.next_compressor);
        Compressor {
            rewriter: self,
            progress: lock(&self.compression),
            _wakes: wakes,
        }
    }

    /// Compresses about one block, and returns whether more may be left. Fails only if the log is poisoned or closed.
    pub(crate) fn compress_step(&self) -> Result<bool, BoxedError> {
        Ok(self.compressor().step_any()?.is_some())
    }

    /// Compresses about one segment of the default size, for a caller who cannot leave that to a thread. Ignores
    /// errors: one that matters poisons the log.
    pub(crate) fn compress_some(&self) {
        let mut total = 0;
        loop {
            let mut compressor = self.compressor();
            if total >= BYTES_AT_A_TIME && compressor.progress.running.is_none() {
                return;
            }
            match compressor.step_any() {
                // Opening and replacing a tiny segment takes as long as a block.
                Ok(Some(bytes)) => total += bytes.max(PLAIN_BYTES_MAX as u64),
                _ => return,
            }
        }
    }

    /// Compresses one sealed segment, and returns whether it has changed.
    #[cfg(all(feature = "internals", not(target_family = "wasm")))]
    pub(crate) fn compress(&self, entry: &Arc<SegmentEntry<B>>) -> Result<bool, BoxedError> {
        let (_rewriting, mut compressor) = (self.lock(), self.compressor());
        compressor.cancel();
        let mut running = self.begin_compression(entry)?;
        let is_changed = running.is_some();
        while let Some(unfinished) = running {
            running = self.advance(unfinished, false, &mut 0)?;
        }
        Ok(is_changed)
    }

    /// Discards an unfinished compression, whose copy may have the records that are to be removed, or take the space
    /// for the rewrite. The caller holds the rewriter's lock.
    pub(crate) fn begin_rewrite(&self, base: Offset) -> Rewriting<'_, B> {
        let mut compressor = self.compressor();
        compressor.cancel();
        compressor.progress.rewritten = Some(base);
        Rewriting(self)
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

    /// Takes one step, and sets `bytes` to the number that it has read. Returns `None` once the segment is compressed.
    fn advance(
        &self,
        (entry, mut compression): Running<B>,
        spares_appends: bool,
        bytes: &mut u64,
    ) -> Result<Option<Running<B>>, BoxedError> {
        let backend = &*self.directory.begin_write()?;
        let writer = self.truncator.commit().writer();
        let mut step = || {
            let (before, copied) = compression.bytes_so_far();
            if spares_appends {
                let buffered = writer.lock()?.active().buffered_bytes();
                let left_free = buffered + copied.min(LEFT_FREE_BYTES) + copied / 4;
                self.directory.require_space("compress", left_free)?;
            }
            let is_complete = compression.step(&*self.segments.open(&entry)?)?;
            writer.lock()?.recheck_space();
            *bytes = compression.bytes_so_far().0 - before;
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
                    io::Error::new(io::ErrorKind::TooManyLinks, why),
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

/// Returns whether only a repair can end this error. The disk may deliver an unreadable sector later.
fn is_damage(e: &Error) -> bool {
    matches!(e, Error::Corrupt { reason, .. } if *reason != Damaged::Unreadable)
}
