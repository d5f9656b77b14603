//! The rules that a stream adds to a served log.

use std::ops::Range;

use proglog::{Durability, Offset};

use super::{Append, Appended, Bounds};
use crate::{Engine, Outcome, ServerError};

/// A change to a log, other than an append.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    /// Removes the segments below an offset.
    RemoveBefore(Offset),
    /// Removes the records above an offset.
    CutAfter(Offset),
    Redact(Offset),
    Compact,
    /// Moves the end forward, and leaves a gap.
    Skip,
    /// Replaces the policy's stored state, which is then recovered.
    ReplaceState,
}

/// Decides which appends a log takes, and derives state from its records. All methods are called under the writer's lock.
/// The defaults are those of a plain log.
pub(crate) trait Policy: Send {
    fn open(&mut self) -> Outcome<Box<dyn Engine>> {
        Err(ServerError::NoSuchStream)
    }

    /// Returns the durability of appends that ask for none.
    fn durability(&self, engine: &dyn Engine) -> Durability {
        engine.durability()
    }

    /// Derives the state from the log: after it was opened or cut, and after a failure.
    fn recover(&mut self, _engine: &dyn Engine) -> Outcome<()> {
        Ok(())
    }

    /// Records durably that the offsets from `end` on, which clients may have seen, are about to get other records.
    fn begin_life(&mut self, _engine: &dyn Engine, _end: Offset) -> Outcome<()> {
        Ok(())
    }

    /// Called before the requests that share a sync are checked.
    fn begin_commit(&mut self) {}

    /// Refuses a request, or returns its answer if it is a retry. Returns `None` if it must be appended.
    fn check(&mut self, _engine: &dyn Engine, _request: &Append) -> Outcome<Option<Appended>> {
        Ok(None)
    }

    /// Applies a request that was appended, and returns its answer.
    fn apply(&mut self, _request: &Append, offsets: Range<Offset>) -> Appended {
        Appended::at(offsets)
    }

    /// Stores whatever must survive a change. Returns `false` if the change must be left out.
    fn prepare(&mut self, _engine: &dyn Engine, _change: Change) -> Outcome<bool> {
        Ok(true)
    }

    /// Notes that a change was made.
    fn changed(&mut self, _engine: &dyn Engine) -> Outcome<()> {
        Ok(())
    }

    /// Returns whether enough was appended to call [`Policy::maintain`].
    fn needs_maintenance(&self) -> bool {
        false
    }

    /// Enforces retention, and writes a checkpoint if one is due.
    fn maintain(&mut self, _engine: &dyn Engine) -> Outcome<()> {
        Ok(())
    }

    /// Adds the policy's part to bounds whose offsets are set.
    fn describe(&self, _bounds: &mut Bounds) {}

    /// Writes a checkpoint, so that the next opening is fast.
    fn close(&mut self, _engine: &dyn Engine) -> Outcome<()> {
        Ok(())
    }
}

pub(super) struct NoPolicy;

impl Policy for NoPolicy {}
