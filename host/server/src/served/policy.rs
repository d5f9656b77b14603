//! The rules that a stream adds to a served log.

use std::{io, ops::Range, sync::Arc, time::Duration};

use proglog::{Durability, Offset, Options, ProducerLast};

use super::{Append, Appended, Bounds, Tail};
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
    /// Replaces the policy's stored state. The policy then reloads that state.
    ReplaceState,
    StoreSummary,
    WithdrawSummary,
}

/// Describes an application's state, made of the records below an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    /// A random number.
    pub(crate) id: u64,
    /// `None` if it is unknown, because of damage.
    pub(crate) offset: Option<Offset>,
    pub(crate) bytes: u64,
}

impl Summary {
    /// Returns whether the summary may have been made of the record at this offset.
    pub(crate) fn covers(&self, offset: Offset) -> bool {
        self.offset.is_none_or(|end| offset < end)
    }
}

/// Decides which appends a log accepts, and derives state from the log's records. All methods are called under the
/// writer's lock. The default methods implement a plain log.
pub(crate) trait Policy: Send {
    fn open(&mut self) -> Outcome<Box<dyn Engine>> {
        Err(ServerError::NoSuchStream)
    }

    /// Returns the durability for appends that do not specify one.
    fn durability(&self, engine: &dyn Engine) -> Durability {
        engine.durability()
    }

    /// Rebuilds the policy's state from the log. Called after the log is opened or cut, and after a failure.
    fn recover(&mut self, _engine: &dyn Engine) -> Outcome<()> {
        Ok(())
    }

    /// Returns where the log will end once [`Policy::recover`] has finished an interrupted cut.
    fn unfinished_cut(&self, _engine: &dyn Engine) -> Outcome<Option<Offset>> {
        Ok(None)
    }

    /// Starts a new life (a generation of offsets). Durably records that the offsets from `end` onward, which clients
    /// may have seen, are about to be reused.
    fn begin_life(&mut self, _engine: &dyn Engine, _end: Offset) -> Outcome<()> {
        Ok(())
    }

    /// Applies the records that other servers have appended. Returns `false` if the policy must recover instead.
    fn follow(&mut self, _engine: &dyn Engine) -> Outcome<bool> {
        Ok(true)
    }

    /// Reads what other servers have changed in the metadata files.
    fn follow_metadata(&mut self, _engine: &dyn Engine) -> Outcome<()> {
        Ok(())
    }

    /// Ends a joined server's commit. Reverts its appends from this offset on, which were not stored.
    fn forget_from(&mut self, _offset: Offset) {}

    /// For a log with a time to live, returns how often joined servers share that they use it.
    fn use_step(&self) -> Option<Duration> {
        None
    }

    /// Called once per commit, before any of its requests is checked.
    fn begin_commit(&mut self) {}

    /// Checks a request. Returns `None` to append it, the answer to send if it is a retry, or an error to refuse it.
    /// Without an engine, the caller has checked for space.
    fn check(
        &mut self,
        _engine: Option<&dyn Engine>,
        _request: &Append,
    ) -> Outcome<Option<Appended>> {
        Ok(None)
    }

    /// Updates the state after a request was appended, and returns the request's answer.
    fn apply(&mut self, _request: &Append, offsets: Range<Offset>) -> Appended {
        Appended::at(offsets)
    }

    /// Returns the last record that was shipped from the source with this name, even if it was removed since.
    fn source_last(&self, _name: &str) -> Option<ProducerLast> {
        None
    }

    /// Stores the state that must survive a change. Returns `false` if the change must be skipped.
    fn prepare(&mut self, _engine: &dyn Engine, _change: Change) -> Outcome<bool> {
        Ok(true)
    }

    /// Updates the policy's state after a change, also after one that has failed.
    fn finish(&mut self, _engine: &dyn Engine, _change: Change) -> Outcome<()> {
        Ok(())
    }

    /// Returns whether the log has grown enough to compact itself.
    fn needs_compaction(&self) -> bool {
        false
    }

    /// Returns whether enough was appended to call [`Policy::maintain`].
    fn needs_maintenance(&self) -> bool {
        false
    }

    /// Enforces retention, and writes a checkpoint if one is due.
    fn maintain(&mut self, _engine: &dyn Engine) -> Outcome<()> {
        Ok(())
    }

    /// Fills in the fields of `bounds` that depend on the policy. The caller has already set `lowest` and `next`.
    fn describe(&self, _bounds: &mut Bounds) {}

    /// Returns whether so much was appended since the policy stored its state that the next opening would be slow.
    fn is_slow_to_load(&self) -> bool {
        false
    }

    /// Fails unless the home still has this log.
    fn check_in_place(&self) -> Outcome<()> {
        Ok(())
    }

    /// Like [`Policy::recover`], but from a read-only engine and the records that follow its own. Returns `false` if
    /// the log must be opened for writing. Only a policy that returns `true` here needs the methods below.
    fn load(&mut self, _engine: &dyn Engine, _tail: &Tail) -> Outcome<bool> {
        Ok(false)
    }

    /// Like [`Policy::load`], for a new log without records or files.
    fn load_empty(&mut self) {}

    /// Returns the options of the log.
    fn options(&self) -> Options {
        Options::new()
    }

    /// Returns whether the request fits without removing records.
    fn has_room_for(&self, _request: &Append) -> bool {
        false
    }

    /// Like [`Policy::begin_life`], but stores nothing. Returns the new *description*: the content that the log's
    /// configuration file must get. [`Policy::open`] stores it, unless a checkpoint has.
    fn begin_life_in_memory(&mut self, _end: Offset) -> Outcome<Arc<[u8]>> {
        Err(ServerError::Bug)
    }

    /// Calls `replace`, which writes the description to the file, unless a newer one is there.
    fn replace_description(&self, _replace: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        Ok(())
    }

    /// Called when the file durably has the description.
    fn description_stored(&mut self) {}

    /// Writes a checkpoint, so that the next opening is fast.
    fn close(&mut self, _engine: &dyn Engine) -> Outcome<()> {
        Ok(())
    }
}

pub(super) struct NoPolicy;

impl Policy for NoPolicy {}
