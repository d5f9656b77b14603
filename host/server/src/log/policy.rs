//! The rules that a served log follows: a stream's, or those of the log at `/`.

use std::{
    io,
    ops::Range,
    sync::{Arc, LazyLock},
};

use proglog::{Offset, Options};

use super::{Append, Appended, Bounds, Tail, Verdict};
use crate::{Engine, Outcome, ServerError, metadata::state::State};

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
    /// Changes the stream's retention or expiry.
    Configure,
}

impl Change {
    /// Returns whether the change can remove records from the middle or the end of the log.
    pub(crate) fn is_rewrite(self) -> bool {
        matches!(self, Self::CutAfter(_) | Self::Redact(_) | Self::Compact)
    }
}

/// The metadata of a summary: the application's state, built from the records below `offset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    /// A random number.
    pub(crate) id: u64,
    /// `None` if the summary is too damaged to read its offset.
    pub(crate) offset: Option<Offset>,
    pub(crate) bytes: u64,
    /// A record that an administrator has left out, so that its redaction keeps the summary.
    pub(crate) without: Option<Offset>,
}

impl Summary {
    /// Returns whether the summary may include the record at this offset.
    pub(crate) fn covers(&self, offset: Offset) -> bool {
        self.offset.is_none_or(|end| offset < end)
    }
}

/// Decides which appends a log accepts, and derives state from the log's records. All methods are called under the
/// writer's lock. The default methods implement a log without state. Journal commits pass `None` as the engine.
pub(crate) trait Policy: Send {
    // Methods that build and describe the state.

    /// Rebuilds the state from the log. Called after the log is opened or cut, and after a failure.
    fn recover(&mut self, _engine: &dyn Engine) -> Outcome<()> {
        Ok(())
    }

    /// Applies the records that other servers have appended. Returns `false` if the policy must recover instead.
    fn follow(&mut self, _engine: &dyn Engine) -> Outcome<bool> {
        Ok(true)
    }

    /// Returns whether the state is only good for one request, because the storage had no room to finish the recovery.
    fn is_provisional(&self) -> bool {
        false
    }

    fn state(&mut self, _engine: Option<&dyn Engine>) -> Outcome<&State> {
        static EMPTY: LazyLock<State> = LazyLock::new(State::default);
        Ok(&EMPTY)
    }

    /// Makes later recoveries load the senders, which only a change of the log needs. Returns whether the state lacks
    /// them now.
    fn require_senders(&mut self) -> bool {
        false
    }

    /// Estimates the memory of the senders that [`StreamFiles::unload`] would free.
    fn sender_bytes(&self) -> u64 {
        0
    }

    /// Called after the bounds were published or withdrawn.
    fn note_view(&self) {}
    /// Fills in the fields of `bounds` that depend on the policy. The caller has already set `lowest` and `next`.
    fn describe(&self, _bounds: &mut Bounds) {}

    // Methods called during a commit.

    /// Called at the start of each commit, except for commits through the journal.
    fn begin_commit(&mut self) {}

    /// Returns whether [`Policy::check`] alone decides if these records are a retry, so that the engine must not.
    fn knows_producer_of(&self, _: &Append<'_>) -> bool {
        false
    }

    /// Returns `None` for a new append, the answer to a retry, or an error to refuse it. Fails with `Busy` if it needs an
    /// engine and has none.
    fn check(
        &mut self,
        _: Option<&dyn Engine>,
        _: &Append<'_>,
        _: Option<&Verdict>,
    ) -> Outcome<Option<Appended>> {
        Ok(None)
    }

    /// Updates the state after an append, and returns its answer.
    fn apply(&mut self, _append: &Append<'_>, offsets: Range<Offset>) -> Appended {
        Appended::at(offsets)
    }

    /// Ends a joined server's commit. Reverts its appends from this offset on, which were not stored.
    fn forget_from(&mut self, _offset: Offset) {}

    // Other changes.

    /// Durably records that the offsets from `end` onward, which clients may have seen, are about to be reused.
    fn begin_life(&mut self, _engine: &dyn Engine, _end: Offset) -> Outcome<()> {
        Ok(())
    }

    /// Stores the state that must survive a change. Returns `false` if the change must be skipped.
    fn prepare(&mut self, _engine: &dyn Engine, _change: Change) -> Outcome<bool> {
        Ok(true)
    }

    /// Updates the state after a change, also after one that has failed.
    fn finish(&mut self, _engine: &dyn Engine, _change: Change) -> Outcome<()> {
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

    /// Gives access to a stream's files. Fails for the log at `/`, and for a stream that was shut down permanently.
    fn files(&mut self) -> Outcome<&mut dyn StreamFiles> {
        Err(ServerError::NoSuchStream)
    }
}

/// The part of a stream's policy that opens and closes the log, and accesses the files of the closed log.
pub(crate) trait StreamFiles {
    fn open(&mut self) -> Outcome<Box<dyn Engine>>;
    /// Writes a checkpoint, so that the next opening is fast.
    fn close(&mut self, engine: &dyn Engine) -> Outcome<()>;
    /// Frees the state of a closed log. It must be recovered or loaded before its next use.
    fn unload(&mut self);
    /// Returns whether so much was appended since the last checkpoint that the next opening would be slow.
    fn is_slow_to_load(&self) -> bool;
    /// Returns whether the log has grown enough for an automatic compaction.
    fn needs_compaction(&self) -> bool;
    /// Reads what other servers have changed in the metadata files.
    fn follow_metadata(&mut self, engine: &dyn Engine) -> Outcome<()>;
    /// Fails if the log is no longer at its storage location.
    fn check_in_place(&self) -> Outcome<()>;
    /// Fails if the log has lost all its stores.
    fn check_stores(&self) -> Outcome<()>;
    /// Called when the log is opened read-only for more than one call, and when it is closed again.
    fn set_reading(&self, is_open: bool);
    fn options(&self) -> Options;
    /// Returns where the log will end once [`Policy::recover`] has finished an interrupted cut.
    fn unfinished_cut(&self, engine: &dyn Engine) -> Outcome<Option<Offset>>;
    /// Like [`Policy::recover`], but from a read-only engine followed by `tail`. Returns `false` if the log must be
    /// opened for writing.
    fn load(&mut self, engine: &dyn Engine, tail: &Tail) -> Outcome<bool>;
    /// Like [`Policy::begin_life`], but stores nothing. Returns the new *description*: the pending content of the log's
    /// configuration file. The next journal checkpoint or [`StreamFiles::open`] writes it.
    fn begin_life_in_memory(&mut self, end: Offset) -> Outcome<Arc<[u8]>>;
    /// Calls `replace` to write the description to the configuration file, unless the file is already newer.
    fn replace_description(&self, replace: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()>;
    /// Called once the description is durable in the configuration file.
    fn description_stored(&mut self);
}

pub(crate) struct NoPolicy;

impl Policy for NoPolicy {}
