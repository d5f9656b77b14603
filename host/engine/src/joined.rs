//! What a log offers to *joined* servers, which all write to it. The storage decides every race: a
//! change is conditional on what its server has seen, and otherwise fails as a [lost race](lost_race).

use std::{any::Any, time::Duration};

use proglog::{Compacted, Compaction, Offset};

use crate::{Error, ErrorKind, Result};

/// Returns the error of a change that was certainly not made, because another server's came first.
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
    /// Rises with every append and every [`Mark`].
    pub version: u64,
    /// The time since `version` last rose, by the leader's clock.
    pub idle: Duration,
    /// The leader's time, in milliseconds since 1970.
    pub now_ms: u64,
    /// Changes with every [`Mark::Reload`].
    pub reloads: u16,
    /// Whether the log has [`Mark::End`].
    pub has_ended: bool,
    pub edition: Edition,
}

/// Identifies the content of a log, apart from appends and from removals at its start. Always the default unless the log
/// is [`Rewritable`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Edition {
    /// The home's [era](crate::home::JoinedHome::era). It changes whenever the storage may have lost commits.
    pub era: u64,
    /// A random number that each cut replaces. 0 before the first.
    pub cut: u64,
    /// A random number that each cut, redaction and step of a compaction replaces. 0 before the first.
    pub rewrite: u64,
}

impl Edition {
    /// Returns a number that changes whenever offsets may be reused.
    #[must_use]
    pub fn history(self) -> u64 {
        self.era ^ self.cut
    }

    /// Returns the number that a stream's configuration must have before the log with this identity takes appends.
    #[must_use]
    pub fn binding(self, identity: u64) -> u64 {
        self.history() ^ identity
    }
}

/// A change without records, which is ordered among the appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// The log is in use.
    Use,
    /// The state that servers derive from the log has changed in its files. Catching up with this mark changes the
    /// [generation](crate::Engine::generation).
    Reload,
    /// The log is deleted. No append follows.
    End,
}

/// A log of joined servers. Its offsets include other servers' records only after [`JoinedLog::catch_up`]. A lost race
/// drops the buffered records, and until that call every change fails the same way. Any call fails with
/// [`ErrorKind::NotFound`] once the log is erased.
pub trait JoinedLog: Any {
    /// Returns a number that no other log has, not even a copy under the same name.
    fn identity(&self) -> u64;
    /// Asks the leader where the log ends.
    fn look(&self) -> Result<Tip>;
    /// Returns the offset after the records that are stored, as far as this server has caught up.
    fn published(&self) -> Offset;
    /// Advances to the latest known end, querying the storage first if that end is known to be outdated. Returns
    /// whether the log has ended.
    fn catch_up(&self) -> Result<bool>;
    /// Yields to servers that lost an earlier race. Needed only to prevent starvation.
    fn begin_turn(&self);
    /// Returns whether the storage has [`JoinedLog::send_all`], and this log has nothing to catch up with. Never waits.
    fn can_send(&self) -> bool {
        false
    }
    /// Sends the buffered records of logs in this log's storage with one request. Each log must then sync or confirm, which
    /// returns its outcome. Returns `false` if the request has failed, and those calls may then have to wait.
    fn send_all(&self, _logs: &[&dyn JoinedLog]) -> bool {
        false
    }
    /// Stores the buffered records. Fails unless this server's view of the log's end was correct at some point during
    /// the turn.
    fn confirm(&self) -> Result<()>;
    /// Ends the turn, unless its race was lost.
    fn end_turn(&self);
    /// Stores a mark. If `version` is given, it must still be the log's current version.
    fn mark(&self, mark: Mark, version: Option<u64>) -> Result<()>;
    /// Erases the log, but not its files. Unlike [`Mark::End`], this needs no room and has no condition.
    fn erase(&self) -> Result<()>;
    /// Returns `None` unless the log can be cut, redacted and compacted.
    fn rewritable(&self) -> Option<&dyn Rewritable> {
        None
    }
}

/// Runs before a rewrite, and prevents it by failing. It runs again if the stream's summary changes before the commit.
pub type Precondition<'a> = &'a dyn Fn() -> Result<()>;

/// A log of joined servers whose stored records can change.
///
/// A rewrite changes the log's [`Edition`], its version, and the version of its files. Even the server that makes it sees
/// it only at [`JoinedLog::catch_up`], which then changes the [generation](crate::Engine::generation). Until then a read
/// fails as a lost race, instead of returning records of another [history](Edition::history).
pub trait Rewritable {
    /// Returns the edition that this server has caught up with.
    fn edition(&self) -> Edition;
    /// Like [`Engine::redact`](crate::Engine::redact).
    fn redact_if(&self, offset: Offset, precondition: Precondition<'_>) -> Result<bool>;
    /// Like [`Engine::compact`](crate::Engine::compact), for the records below `end`.
    fn compact_if(
        &self,
        compaction: &Compaction,
        end: Offset,
        precondition: Precondition<'_>,
    ) -> Result<Compacted>;
    /// Removes a metadata file if the log's files still have this version.
    fn remove_file_if(&self, file: &str, version: u64) -> Result<()>;
}
