//! Reads ahead from a guest, for scans and subscriptions.

use std::{io, ops::Deref, sync::Arc};

use bytes::Bytes;
use proglog::{
    Error, Offset, Record, Result,
    embed::{Postponed, ReadHistory, Subscribers, Truncation},
};
use proglog_engine::{ErrorKind, Mode};

use super::Runner;
use crate::guest::{Fault, Guest};

/// Number of bytes requested at a time. Small enough that both copies of the data, the guest's and the host's, fit in
/// the CPU cache.
const READ_BYTES_MAX: usize = 96 << 10;
/// Number of bytes requested at first, and after a removal has made the last read useless.
/// Each further read doubles the number.
const READ_BYTES_MIN: usize = 4 << 10;
/// How many consecutive gaps the host steps over in one call. A faulty guest might report gaps without end.
const GAPS_SKIPPED_MAX: u32 = 1 << 16;

/// A borrowed record, and the bytes that it lies in.
pub(crate) type Lent<'a> = (Record<&'a [u8]>, &'a Bytes);

/// An offset in a log, with the frames that were read ahead from there.
pub(crate) struct Cursor<L> {
    pub(crate) log: L,
    next: Offset,
    /// Frames from the guest, which has verified their checksums. The cursor validates each frame as it reads it.
    frames: Bytes,
    /// The position of the next frame in `frames`.
    at: usize,
    /// The value of [`Runner::version`] for which `frames` is valid.
    version: u64,
    read_bytes: usize,
    /// The lowest offset from which the log was truncated since the reader last checked.
    pub(super) truncations: Arc<Truncation>,
}

/// Returns an empty history if the log is read-only, and so does not learn of every truncation.
pub(super) fn history_of(log: &Runner) -> Option<ReadHistory> {
    (log.mode == Mode::Read).then(ReadHistory::default)
}

/// Returns the offset after the damage that a read from `from` has found, possibly behind gaps.
pub(super) fn after_damage(guest: &mut Guest, mut from: Offset) -> Result<Offset, Fault> {
    for _ in 0..GAPS_SKIPPED_MAX {
        match guest.locate(from).map(|location| location.gap) {
            Ok(Some(gap)) => from = gap.next(),
            Ok(None) => return Ok(from.next()),
            // All records up to the next segment are missing.
            Err(e) if e.is(ErrorKind::Corrupt) => {
                let later = guest.segments()?.into_iter().find(|it| it.base > from);
                return Ok(later.map_or(from.next(), |it| it.base));
            }
            Err(e) => return Err(e),
        }
    }
    Ok(from)
}

impl<L: Deref<Target = Runner>> Cursor<L> {
    pub(super) fn new(log: L, next: Offset) -> Self {
        Self {
            truncations: match log.check_owner() {
                Ok(()) => log.subscribers.watch_truncations(),
                // Every read fails, and a thread that the fork has lost may hold the subscribers' lock.
                Err(_) => Subscribers::default().watch_truncations(),
            },
            log,
            next,
            frames: Bytes::new(),
            at: 0,
            version: 0,
            read_bytes: READ_BYTES_MIN,
        }
    }

    /// Limits how often a read is repeated after a truncation, because a faulty guest might always report one.
    pub(super) fn check_attempt(&self, attempt: u32) -> Result<()> {
        const ATTEMPTS_MAX: u32 = 1000;
        let message = "the log was truncated during every attempt; try again";
        (attempt < ATTEMPTS_MAX)
            .then_some(())
            .ok_or_else(|| Error::Io {
                action: "read",
                file: self.log.sandbox.directory.display().to_string(),
                source: io::Error::other(message),
            })
    }

    pub(crate) fn offset(&self) -> Offset {
        self.next
    }

    pub(super) fn seek(&mut self, to: Offset) {
        (self.next, self.frames, self.at) = (to, Bytes::new(), 0);
    }

    /// Returns the bytes up to the end of the last record that was taken from the frames.
    pub(super) fn consumed(&self) -> &[u8] {
        &self.frames[..self.at]
    }

    /// Returns whether frames were read ahead, and nothing was removed since then.
    #[inline]
    pub(crate) fn has_frames(&self) -> bool {
        self.at < self.frames.len() && self.version == self.log.version()
    }

    /// Replaces the frames. `read` gets the cursor's offset, which it may advance, and the number of bytes to read.
    pub(super) fn fill(
        &mut self,
        read: impl FnOnce(&mut Guest, &mut Offset, usize) -> Result<Bytes, Fault>,
    ) -> Result<()> {
        self.log.check_owner()?;
        let _wakes = Postponed::begin();
        self.read_bytes = match self.at == self.frames.len() {
            true => READ_BYTES_MAX.min(2 * self.read_bytes),
            false => READ_BYTES_MIN,
        };
        self.seek(self.next);
        self.version = self.log.version();
        self.frames = (self.log).call(|guest| read(guest, &mut self.next, self.read_bytes))?;
        Ok(())
    }

    /// Takes the next record from the frames. Call [`Cursor::has_frames`] or [`Cursor::fill`] first.
    #[inline]
    pub(super) fn take(&mut self) -> Option<Result<Record>> {
        Some(self.lend()?.map(|(record, frames)| record.within(frames)))
    }

    /// Like [`Cursor::take`], but borrows the record.
    #[inline(always)]
    pub(crate) fn lend(&mut self) -> Option<Result<Lent<'_>>> {
        match Record::next_in(&self.frames, &mut self.at)? {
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
        self.log
            .discard(self.log.turns.lock(&self.log.guest), &reason)
    }
}
