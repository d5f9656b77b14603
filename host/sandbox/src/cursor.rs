//! Reads ahead from a guest, for scans and subscriptions.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use proglog::{
    Offset, Options, Record,
    embed::ReadHistory,
    storage::{Access, Backend, BackendFile, FsFile},
};
use proglog_engine::{lock, native::files_to_read, reopening::Opener};

use super::{
    WasmLog,
    guest::{Fault, Guest},
    guest_log::{GuestLog, Runner},
    removals::TruncationWatch,
};
use crate::{Error, ErrorKind, Mode, Result};

/// Number of bytes requested at a time. Small enough that both copies of the data, the guest's and the host's, fit in
/// the CPU cache.
const READ_BYTES_MAX: usize = 96 << 10;
/// Number of bytes requested after a removal has made the last read useless. Each further read doubles the number.
const READ_BYTES_MIN: usize = 4 << 10;

/// A borrowed record, and the bytes that it lies in.
pub(super) type Lent<'a> = (Record<&'a [u8]>, &'a Bytes);

/// The final state of a closed log.
pub(super) struct Closed {
    end: Offset,
    /// Whoever truncates or replaces the log also removes or replaces this file.
    last_store: Option<FsFile>,
}

impl Closed {
    pub(super) fn new(runner: &Runner, end: Offset) -> Self {
        let last_store = runner.bases().last().and_then(|base| {
            let files = files_to_read(&runner.opener.directory).ok()?;
            let store = files.open(&format!("{base}.store"), Access::Read).ok()?;
            runner.directory.host().is_in_place().ok()?.then_some(store)
        });
        Self { end, last_store }
    }

    /// Returns whether the offsets below `end` still belong to this log's records.
    fn is_in_place(&self) -> bool {
        (self.last_store.as_ref()).is_some_and(|store| matches!(store.is_removed(), Ok(false)))
    }
}

/// An offset in a [`WasmLog`], with the frames that were read ahead from there.
pub(super) struct Cursor<L> {
    log: L,
    next: Offset,
    /// Frames from the guest, which has verified their checksums. The cursor validates each frame as it reads it.
    frames: Bytes,
    /// The position of the next frame in `frames`.
    at: usize,
    /// The value of [`WasmLog::version`] for which `frames` is valid.
    version: u64,
    read_bytes: usize,
    closed: Arc<OnceLock<Closed>>,
    /// The log's final next offset, once the cursor has found the log closed.
    closed_at: Option<Offset>,
    /// Reads the remaining records of a closed log.
    reader: Option<GuestLog>,
    pub(super) truncations: Arc<TruncationWatch>,
    /// How often the log had been reopened when the cursor last checked for truncations.
    generation: u64,
}

/// Returns an empty history if the log is read-only, and so does not learn of every truncation.
pub(super) fn history_of(log: &WasmLog) -> Option<ReadHistory> {
    (log.mode == Mode::Read).then(ReadHistory::default)
}

/// Limits how often a read is repeated after a truncation, because a faulty guest might always report one.
pub(super) fn check_attempt(attempt: u32) -> Result<()> {
    const ATTEMPTS_MAX: u32 = 1000;
    let message = "the log was truncated during every attempt to read it; try again";
    (attempt < ATTEMPTS_MAX)
        .then_some(())
        .ok_or_else(|| crate::Error::new(crate::ErrorKind::Io, message))
}

impl<L: Deref<Target = WasmLog>> Cursor<L> {
    pub(super) fn new(log: L, next: Offset) -> Self {
        let (mut closed, mut truncations) = (Arc::default(), Arc::default());
        if !log.inner.is_inherited() {
            let mut shared = lock(&log.inner.opener().closed);
            closed = shared.upgrade().unwrap_or(closed);
            *shared = Arc::downgrade(&closed);
            drop(shared);
            truncations = log.removals().watch();
        }
        Self {
            truncations,
            generation: log.inner.generation(),
            log,
            next,
            frames: Bytes::new(),
            at: 0,
            version: 0,
            read_bytes: READ_BYTES_MAX,
            closed,
            closed_at: None,
            reader: None,
        }
    }

    /// Makes the first reads small, for a caller that may want only a few records.
    pub(super) fn starting_small(mut self) -> Self {
        self.read_bytes = READ_BYTES_MIN;
        self
    }

    pub(super) fn offset(&self) -> Offset {
        self.next
    }

    pub(super) fn seek(&mut self, to: Offset) {
        (self.next, self.frames, self.at) = (to, Bytes::new(), 0);
    }

    pub(super) fn log(&self) -> &L {
        &self.log
    }

    /// Returns the lowest offset from which the log was truncated since the last call.
    pub(super) fn take_truncation(&mut self) -> Option<Offset> {
        let before = std::mem::replace(&mut self.generation, self.log.inner.generation());
        let is_reopened = before != self.generation;
        let shortened = is_reopened.then(|| self.log.inner.shortened_since(before));
        (self
            .truncations
            .take()
            .into_iter()
            .chain(shortened.flatten()))
        .min()
    }

    /// Returns the bytes up to the end of the last record that was taken from the frames.
    pub(super) fn consumed(&self) -> &[u8] {
        &self.frames[..self.at]
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed_at.is_some()
    }

    /// Returns whether frames were read ahead, and nothing was removed since then.
    #[inline]
    pub(super) fn has_frames(&self) -> bool {
        self.at < self.frames.len() && self.version == self.log.version()
    }

    /// Replaces the frames. `read` gets the cursor's offset, which it may advance, and the number of bytes to read.
    pub(super) fn fill(
        &mut self,
        read: impl FnOnce(&mut Guest, &mut Offset, usize) -> Result<Bytes, Fault>,
    ) -> Result<()> {
        self.log.inner.check_owner()?;
        self.read_bytes = match self.at == self.frames.len() {
            true => READ_BYTES_MAX.min(2 * self.read_bytes),
            false => READ_BYTES_MIN,
        };
        self.seek(self.next);
        self.version = self.log.version();
        let (open, opener) = (self.log.inner.log(), self.log.inner.opener());
        if let Err(error) = &open {
            if error.kind() == ErrorKind::Closed {
                self.log.inner.wait_for_close();
                self.closed_at = Some(self.closed.get().map_or(Offset(0), |closed| closed.end));
            }
            // A log that is neither open nor closed was emptied by a failed reset.
            if self.closed_at.is_none_or(|end| self.next >= end) {
                return Ok(());
            }
        }
        let log: Result<&GuestLog> = match (&open, &mut self.reader) {
            (Ok(log), _) => Ok(log),
            (_, Some(reader)) => Ok(reader),
            (_, none) => {
                (opener.open(Mode::Read, &Options::new().as_stored())).map(|it| &*none.insert(it))
            }
        };
        let frames =
            log.and_then(|log| log.call(|guest| read(guest, &mut self.next, self.read_bytes)));
        if open.is_err() && !self.closed.get().is_some_and(Closed::is_in_place) {
            return Err(proglog::Error::Closed.into());
        }
        self.frames = frames?;
        Ok(())
    }

    /// Takes the next record from the frames. Call [`Cursor::has_frames`] or [`Cursor::fill`] first.
    #[inline]
    pub(super) fn take(&mut self) -> Option<Result<Record>> {
        Some(self.lend()?.map(|(record, frames)| record.within(frames)))
    }

    /// Like [`Cursor::take`], but borrows the record.
    #[inline(always)]
    pub(super) fn lend(&mut self) -> Option<Result<Lent<'_>>> {
        match Record::next_in(&self.frames, &mut self.at)? {
            // Another writer has appended this record after the log was closed.
            Ok(record) if self.closed_at.is_some_and(|end| record.offset() >= end) => None,
            // Record offsets must increase, though they may skip gaps.
            Ok(record) if record.offset() >= self.next => {
                self.next = record.offset().next();
                Some(Ok((record, &self.frames)))
            }
            _ => {
                self.at = self.frames.len();
                Some(Err(self.discard_guest()))
            }
        }
    }

    /// Discards the guest after it returned an invalid record, and returns the error to report.
    #[cold]
    fn discard_guest(&self) -> Error {
        let reason = format!("it returned an invalid record at offset {}", self.next);
        let discard = |_: &mut Guest| Err::<(), _>(Fault::Broken(reason.clone()));
        let discarded = match &self.reader {
            Some(reader) => reader.call(discard),
            None => self.log.call(discard),
        };
        let trapped = discarded.err().filter(|e| e.kind() == ErrorKind::Trapped);
        trapped.unwrap_or_else(|| Error::new(ErrorKind::Trapped, reason))
    }
}
