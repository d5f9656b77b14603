//! What a log and its home offer to *joined* servers, which all write to them. The storage decides every race: a
//! change is conditional on what its server has seen, and otherwise fails as a [lost race](lost_race).

use std::{sync::Arc, time::Duration};

use proglog::Offset;

use crate::{Error, ErrorKind, Result, home::HomeBackend};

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
pub trait JoinedLog {
    /// Returns a number that no other log has, not even a copy under the same name.
    fn identity(&self) -> u64;
    /// Asks the leader where the log ends.
    fn look(&self) -> Result<Tip>;
    /// Returns the offset after the records that are stored, as far as this server has caught up.
    fn published(&self) -> Offset;
    /// Advances to the latest end that was seen. Looks first if that is known to be outdated. Returns whether the log
    /// has ended.
    fn catch_up(&self) -> Result<bool>;
    /// Lets servers go first that have lost a race earlier. This only prevents starvation.
    fn begin_turn(&self);
    /// Stores the buffered records. Fails unless the log has ended where this server thinks at some time of the turn.
    fn confirm(&self) -> Result<()>;
    /// Ends the turn, unless its race was lost.
    fn end_turn(&self);
    /// Stores a mark. With a `version`, only if that is still the log's.
    fn mark(&self, mark: Mark, version: Option<u64>) -> Result<()>;
    /// Erases the log, but not its files. Unlike [`Mark::End`], this needs no room and has no condition.
    fn erase(&self) -> Result<()>;
}

/// A change of a stream's configuration file.
pub struct Configured {
    /// Rises with each change of any stream's files.
    pub version: u64,
    pub home: Arc<dyn HomeBackend>,
    /// `None` while the stream is being created or erased.
    pub content: Option<Vec<u8>>,
}

/// The home of a log of joined servers. Its metadata files have one version together.
pub trait JoinedHome {
    /// Joins the servers of this home. If it was a single server's until now, first calls `prepare`.
    fn join(&self, prepare: &dyn Fn() -> Result<()>) -> Result<()>;
    /// Returns a number that changes whenever joined servers take over from a single one.
    fn era(&self) -> u64;
    /// Returns this home for the stream with this id only. It never creates a log, and never changes the files of a
    /// later stream of the same name.
    fn pinned(&self, id: u64) -> Arc<dyn HomeBackend>;
    /// Returns the version of the files. Fails with [`ErrorKind::NotFound`] if the home is pinned to a stream that is gone.
    fn version(&self) -> Result<u64>;
    /// Returns the version of a file if that is higher than `version`. Transfers nothing otherwise.
    fn changed_after(&self, file: &str, version: u64) -> Result<Option<u64>>;
    /// Replaces a file if the files still have this version. A write whose answer was lost, and which another has
    /// replaced since, counts as a lost race too.
    fn write_if(&self, file: &str, content: &[u8], version: u64) -> Result<()>;
    /// Erases the stream if its files still have this version.
    fn erase_if(&self, version: u64) -> Result<()>;
    /// Extends the lease of the home that [`HomeBackend::begin`] has returned. The log in that home has the stream's id as
    /// its [identity](JoinedLog::identity).
    fn renew(&self) -> Result<()>;
    /// Returns the oldest configuration of the server's streams that has a higher version.
    fn configured_after(&self, version: u64) -> Result<Option<Configured>>;
}
