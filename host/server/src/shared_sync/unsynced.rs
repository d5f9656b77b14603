//! Hides records from readers while they wait for a shared sync.

use std::sync::Mutex;

use proglog::{Frames, Offset, Record};

use crate::{Engine, Result, lock, read_on};

/// The records of a log whose senders wait for a sync. The engine shows them at once, because they were appended as
/// `Buffered`. But a crash would give their offsets to other records, which a reader that had seen them would skip.
#[derive(Default)]
pub(crate) struct Unsynced(Mutex<Starts>);

/// The offsets at which hidden records begin.
#[derive(Default)]
struct Starts {
    /// One for each [`Hold`].
    held: Vec<Offset>,
    /// The lowest of the holds that were dropped without a sync, since the log last worked.
    failed: Option<Offset>,
}

/// Hides the records that are appended from now on, until they are durable or this is released.
pub(crate) struct Hold<'a> {
    unsynced: &'a Unsynced,
    start: Offset,
    is_released: bool,
}

impl Unsynced {
    pub(crate) fn hold(&self, engine: &dyn Engine) -> Hold<'_> {
        // After an error, readers get what is durable.
        let start = engine.next_offset().unwrap_or(Offset(0));
        lock(&self.0).held.push(start);
        Hold {
            unsynced: self,
            start,
            is_released: false,
        }
    }

    /// Notes that an append has succeeded. The records of an earlier failure are then gone, or safe.
    pub(super) fn works_again(&self) {
        lock(&self.0).failed = None;
    }

    /// Returns the offset after the last record that readers may get.
    pub(crate) fn end(&self, engine: &dyn Engine) -> Result<Offset> {
        let next = engine.next_offset()?;
        Ok(self.start(engine)?.map_or(next, |start| start.min(next)))
    }

    /// Reads a record, unless it is hidden.
    pub(crate) fn read(&self, engine: &dyn Engine, offset: Offset) -> Result<Record> {
        let record = engine.read(offset)?;
        match self.start(engine)? {
            Some(next) if offset >= next => Err(proglog::Error::OffsetOutOfRange {
                offset,
                lowest: engine.lowest_offset()?,
                next,
            }
            .into()),
            _ => Ok(record),
        }
    }

    /// Reads frames like [`read_on`], up to the first hidden record.
    pub(crate) fn read_on(
        &self,
        engine: &dyn Engine,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Frames> {
        let frames = read_on(engine, from, bytes_max)?;
        let Some(start) = self.start(engine)? else {
            return Ok(frames);
        };
        let (mut rest, mut shown_bytes) = (frames.clone(), 0);
        // The caller reports damage.
        while let Some(Ok(frame)) = rest.next_frame() {
            if frame.offsets().start >= start {
                return Ok(Frames::new(frames.as_bytes()[..shown_bytes].to_vec()));
            }
            shown_bytes += frame.bytes().len();
        }
        Ok(frames)
    }

    /// Returns the first hidden offset. Call this after reading: a hold begins before its records are appended.
    fn start(&self, engine: &dyn Engine) -> Result<Option<Offset>> {
        let starts = lock(&self.0);
        let first = starts.held.iter().copied().chain(starts.failed).min();
        drop(starts);
        first
            .map(|first| Ok(first.max(engine.durable_offset()?)))
            .transpose()
    }
}

impl Hold<'_> {
    /// Shows the records. Call this once they are synced.
    pub(crate) fn release(mut self) {
        self.is_released = true;
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        let mut starts = lock(&self.unsynced.0);
        if let Some(at) = starts.held.iter().position(|&it| it == self.start) {
            starts.held.swap_remove(at);
        }
        if !self.is_released {
            starts.failed = Some(starts.failed.map_or(self.start, |it| it.min(self.start)));
        }
    }
}
