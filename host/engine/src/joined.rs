//! The interface of a log for *joined* servers, which all write to it. Concurrency is optimistic: the storage accepts a
//! change only if the server's view of the log is current. Otherwise the change fails as a [lost race](lost_race).

use std::{
    any::Any,
    time::{Duration, Instant},
};

use proglog::{
    Offset,
    maintain::{Compacted, Compaction},
};

use crate::{
    Error, ErrorKind, Result,
    numbers::{Binding, Cut, Era, FilesVersion, History, LogId, LogVersion, Reloads, Rewrite},
};

/// Returns the error for a change that was definitely not stored, because another server changed the log first.
#[must_use]
pub fn lost_race() -> Error {
    let message = "other servers kept changing the log during this request; send it again";
    Error::new(ErrorKind::Locked, message).with_refusal(true)
}

/// Returns whether an error is a [`lost_race`].
#[must_use]
pub fn is_lost_race(error: &Error) -> bool {
    error.kind() == ErrorKind::Locked && error.is_refusal()
}

/// The end of a log, as the storage's leader has reported it.
#[derive(Clone, Copy, Debug)]
pub struct Tip {
    pub lowest: Offset,
    pub next: Offset,
    pub version: LogVersion,
    /// The time since `version` last rose, by the leader's clock.
    pub idle: Duration,
    /// The leader's time, in milliseconds since 1970.
    pub now_ms: u64,
    pub reloads: Reloads,
    /// Whether [`Mark::End`] has marked the log as deleted.
    pub has_ended: bool,
    pub edition: Edition,
}

/// Identifies a revision of a log's existing records. Appends and removals of the oldest records do not change the
/// edition. Only a [`Rewritable`] log has a non-default edition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Edition {
    pub era: Era,
    pub cut: Cut,
    pub rewrite: Rewrite,
}

impl Edition {
    /// Returns a number that changes whenever offsets may be reused.
    #[must_use]
    pub fn history(self) -> History {
        History::of(self.era, self.cut)
    }

    #[must_use]
    pub fn binding(self, log: LogId) -> Option<Binding> {
        Binding::of(log, self.history())
    }
}

/// A control entry without records. Marks are ordered with the log's appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// Records that the log is in use, which resets [`Tip::idle`].
    Use,
    /// The log's metadata files have changed, so servers must reload their derived state. Catching up with this mark
    /// changes the [generation](crate::Engine::generation).
    Reload,
    /// Marks the log as deleted. Later appends fail.
    End,
}

/// A log of joined servers. Its offsets include other servers' records only after [`JoinedLog::catch_up`]. A lost race
/// drops the buffered records, and every change then fails as a lost race until `catch_up`. Any call fails with
/// [`ErrorKind::NotFound`] once the log is erased.
pub trait JoinedLog: Any {
    /// Returns a number that no other log has, not even a copy under the same name.
    fn identity(&self) -> LogId;
    /// Asks the leader where the log ends.
    fn look(&self) -> Result<Tip>;
    /// Returns the tip that was read to open the log, with a time before that read began. May work only once.
    fn first_look(&self) -> Option<(Instant, Tip)> {
        None
    }
    /// Returns the offset after the last stored record that this server has caught up with.
    fn published(&self) -> Offset;
    /// Advances to the latest known end, querying the storage first if that end is known to be outdated. Returns
    /// whether the log has ended.
    fn catch_up(&self) -> Result<bool>;
    /// Begins a *turn*: one round of catching up, appending and confirming. May first wait for servers that lost an
    /// earlier race, so that they do not starve.
    fn begin_turn(&self);
    /// Returns whether the storage supports [`JoinedLog::send_all`] and this log is caught up. Never blocks.
    fn can_send(&self) -> bool {
        false
    }
    /// Sends the buffered records of several logs in the same storage with one request. Afterwards, sync or confirm
    /// each log to get its outcome. Returns `false` if the request failed; syncing or confirming may then block.
    fn send_all(&self, _logs: &[&dyn JoinedLog]) -> bool {
        false
    }
    /// Stores the buffered records. Fails unless this server's view of the log's end was correct at some point during
    /// the turn.
    fn confirm(&self) -> Result<()>;
    /// Ends the turn. After a lost race, this server keeps its turn for the retry.
    fn end_turn(&self);
    /// Stores a mark. If `version` is given, it must still be the log's current version. [`Mark::End`] is an expiry with a
    /// version, and a deletion without.
    fn mark(&self, mark: Mark, version: Option<LogVersion>) -> Result<()>;
    /// Erases the log, but not its metadata files. Unlike [`Mark::End`], it is unconditional and needs no free space.
    fn erase(&self) -> Result<()>;
    /// Returns the interface for cuts, redactions and compactions, if the storage supports them.
    fn rewritable(&self) -> Option<&dyn Rewritable> {
        None
    }
}

/// A check whose failure aborts a rewrite. It runs again if the stream's summary changes before the commit.
pub type Precondition<'a> = &'a dyn Fn() -> Result<()>;

/// A log of joined servers whose stored records can change.
///
/// A rewrite changes the log's [`Edition`], its version, and the version of its files. Even the server that performs
/// the rewrite sees it only at [`JoinedLog::catch_up`], which then changes the [generation](crate::Engine::generation).
/// Until then a read fails as a lost race, instead of returning records of another [history](Edition::history).
pub trait Rewritable {
    /// Returns the edition that this server has caught up with.
    fn edition(&self) -> Edition;
    /// Like [`Engine::redact`](crate::Engine::redact), but aborts if `precondition` fails.
    fn redact_if(&self, offset: Offset, precondition: Precondition<'_>) -> Result<bool>;
    /// Like [`Engine::compact`](crate::Engine::compact), for the records below `end`. Aborts if `precondition` fails.
    fn compact_if(
        &self,
        compaction: &Compaction,
        end: Offset,
        precondition: Precondition<'_>,
    ) -> Result<Compacted>;
    /// Removes `file` if the log's metadata files are still at `version`.
    fn remove_file_if(&self, file: &str, version: FilesVersion) -> Result<()>;
}
