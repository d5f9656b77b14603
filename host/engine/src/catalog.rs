//! The [`Catalog`] answers queries over all streams, so that a server need not load every stream.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use proglog::{Offset, format::Frame};
use serde::{Deserialize, Serialize, de::IgnoredAny};

use crate::{
    Error, ErrorKind, Result,
    home::HomeBackend,
    joined::Edition,
    numbers::{Binding, Life, LogId, LogVersion, Revision},
    wire::time_of,
};

/// The metadata file that lists the forks of a stream.
pub const FORKS_FILE: &str = "forks.json";
/// A stream's creation, removal or expiry check counts as abandoned after this long without progress.
pub const ABANDONED_AFTER: Duration = Duration::from_secs(60);
/// The minimum interval between two runs of age-based retention on an idle stream.
pub const RETAIN_EVERY: Duration = Duration::from_secs(10 * 60);
/// Caps the time until a stream's next expiry check, because a very long TTL could overflow the deadline.
pub const CHECK_WITHIN: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// The highest life number that a server takes from its clock or from a removed stream. Well below 10¹², the limit that
/// the text form of an offset imposes on life numbers.
pub const LIFE_MAX: Life = Life(900_000_000_000);
/// Upper bound on the life number that a server assigns to a stream whose configuration lists no lives.
const DERIVED_LIFE_MAX: Life = Life(1_000_000_000);

/// An index of a server's streams: by name, by owner, by their last change, and by the time of their next *check* for
/// expiry and retention. Storage that servers share derives it from each stream's configuration file, whichever program
/// writes that file. A single server keeps its own.
pub trait Catalog: Sync {
    /// Updates any cached copy of the catalog, so that [`Catalog::list`] shows all creations and deletions so far.
    fn refresh(&self) -> Result<()> {
        Ok(())
    }
    /// Returns the first `count` streams whose names are in `names`, in bytewise order.
    fn list(&self, names: Range<&[u8]>, count: usize) -> Result<Vec<Entry>>;
    /// Returns up to `count` of the streams in `names` that were created, appended to, rewritten or removed after `since`.
    /// The ranges are sorted, do not overlap, and are the same in all calls that pass a cursor on. The cost should depend on
    /// the streams in them, not on others.
    fn changes(
        &self,
        _names: &[Range<Vec<u8>>],
        _since: Since<'_>,
        _count: usize,
    ) -> Result<Changes> {
        Err(no_changes())
    }
    /// Returns a new window for the live followers of one joined server, if the storage has changes to poll.
    fn change_window(&self) -> Option<Box<dyn ChangeWindow>> {
        None
    }
    /// Returns the homes of all streams that are forks.
    fn forks(&self) -> Result<Vec<Arc<dyn HomeBackend>>>;
    /// Returns some streams whose checks are due, preferably different ones for each server. A stream keeps being
    /// returned until it is erased or postponed.
    fn take_due(&self) -> Result<Vec<Entry>>;
    /// Schedules the next check of each entry from [`Catalog::take_due`]. A delay of `None` means never. Skips a stream
    /// whose configuration has changed since its entry was read.
    fn postpone(&self, checked: &[(Entry, Option<Duration>)]) -> Result<()>;
    /// Records a change of a stream without reading its log, so that followers hear of it again.
    fn name_again(&self, _name: &str) -> Result<()> {
        Ok(())
    }
    /// Erases streams from [`Catalog::take_due`] in bulk, if their logs have not changed and they have no
    /// [`FORKS_FILE`]. Returns the streams that the caller must remove one by one.
    fn erase_unchanged(&self, expired: Vec<Entry>) -> Result<Vec<Entry>> {
        Ok(expired)
    }
    /// Returns what is known about removed streams called `name`. Always `None` if the storage does not track removals.
    fn removed(&self, _name: &str) -> Result<Option<RemovedName>> {
        Ok(None)
    }
    /// Erases the leftovers of abandoned creations and removals. May be slow.
    fn erase_abandoned(&self) -> Result<()>;
    /// Returns the recent times at which the streams became available again, oldest first.
    fn recoveries(&self) -> Result<Vec<Recovery>> {
        Ok(Vec::new())
    }
    /// Returns whether no client uses the server and nothing is due. Work that can wait should then leave the storage alone.
    fn is_resting(&self) -> bool {
        false
    }
    /// Withdraws an announced rest when the server stops, so that the time after the stop counts as an outage.
    fn end_rest(&self) {}
    /// Returns the number of all streams.
    fn count(&self) -> Result<u64>;
    /// Returns the total usage of this owner's streams.
    fn totals(&self, owner: &str) -> Result<Totals>;
    /// Schedules a size measurement for each stream of `owner` that has no [noted
    /// size](crate::home::JoinedHome::note_size). If `is_at_limit`, also remeasures streams that may have shrunk.
    /// Returns whether this call may have changed the result of [`Catalog::totals`].
    fn measure(&self, _owner: &str, _is_at_limit: bool) -> Result<bool> {
        Ok(false)
    }
}

/// The recent changes of all streams, in memory. One poll of the storage serves any number of followers.
pub trait ChangeWindow: Send + Sync {
    /// Calls `wake` with the name of each stream that has changed since the last poll. That returns whether the stream has
    /// followers. Returns `false` if any stream may have changed.
    fn poll(&self, wake: &dyn Fn(&str) -> bool) -> Result<bool>;
    /// Like [`Catalog::changes`], but may answer as of the last poll, if that began after `asked`.
    fn changes(
        &self,
        names: &[Range<Vec<u8>>],
        since: Since<'_>,
        count: usize,
        asked: Instant,
    ) -> Result<Changes>;
}

/// Returns the error of a catalog that does not record changes.
#[must_use]
pub fn no_changes() -> Error {
    let message = "this storage does not record changes; use a directory or PostgreSQL, or compare lists of the streams";
    Error::new(ErrorKind::Unsupported, message)
}

/// Distinguishes a removed stream from a stream whose creation the storage has lost.
pub struct RemovedName {
    /// No removed stream of this name had a higher [`Keys::life`].
    pub life: Life,
    /// Whether the last stream of this name is known to have been deleted on request.
    pub was_deleted: bool,
}

/// A stream in the catalog.
pub struct Entry {
    pub home: Arc<dyn HomeBackend>,
    /// The [`Keys::name`].
    pub name: String,
    pub config: Vec<u8>,
    /// An opaque value that lets the storage detect a configuration change since this entry was read.
    pub ticket: u64,
    pub is_due: bool,
    /// `None` if the state is unknown without opening the log.
    pub log: Option<LogState>,
    /// `None` if the end is unknown without opening the log.
    pub end: Option<End>,
}

/// How far a stream reaches, as its readers see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub lowest: Offset,
    /// The offset after the last message.
    pub next: Offset,
    /// The life of the record before `next`.
    pub life: Life,
    pub revision: Revision,
    pub is_closed: bool,
}

/// Where [`Catalog::changes`] begins.
#[derive(Clone, Copy)]
pub enum Since<'a> {
    /// Resets: names every stream.
    Beginning,
    Now,
    /// A [`Changes::cursor`]. It comes from a client, so it can be any text. An unusable one counts as `Beginning`.
    Cursor(&'a str),
}

/// One page of changes.
pub struct Changes {
    /// Each name at most once, in any order.
    pub streams: Vec<Change>,
    /// Made of ASCII letters, digits and `.-_`.
    pub cursor: String,
    /// Whether this page and the next ones name every stream, up to the first page that `is_up_to_date` or `ends_reset`.
    pub is_reset: bool,
    /// Whether all changes that were acknowledged before the call are named now.
    pub is_up_to_date: bool,
    /// Whether a reset ends here although more has changed. That happens after its second pass over the names.
    pub ends_reset: bool,
}

pub enum Change {
    /// The stream as it is now. It may have ended, and await its removal.
    Present(Entry),
    /// Like `Present`, from storage that leaves it to the server to derive [`Entry::end`].
    Stored(Entry, Box<EndParts>),
    /// A name that has no stream any more.
    Removed(String, Option<Removal>),
}

/// The stored data that determines a stream's [`End`], read at the same instant as its configuration.
pub struct EndParts {
    pub lowest: Offset,
    /// The offset after the last frame.
    pub next: Offset,
    pub edition: Edition,
    /// `None` if the log is empty, or its last frame cannot be read.
    pub last: Option<Frame>,
    /// The content of `state.json`.
    pub checkpoint: Option<Vec<u8>>,
    /// The summary's file, at least up to the end of its first line.
    pub summary: Option<Vec<u8>>,
}

/// Why a stream was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Removal {
    Deleted,
    Expired,
}

/// The end of a time in which clients could not use the streams.
#[derive(Clone, Copy, Debug)]
pub struct Recovery {
    /// The time since then.
    pub age: Duration,
    /// How long the streams were unavailable. [`Duration::MAX`] if that is unknown, or if uses of streams may have been lost.
    pub outage: Duration,
}

/// A log's [identity](crate::joined::JoinedLog::identity), and a summary of its [`Tip`](crate::joined::Tip).
#[derive(Clone, Copy)]
pub struct LogState {
    pub identity: LogId,
    pub version: LogVersion,
    pub idle: Duration,
    pub now_ms: u64,
    pub is_empty: bool,
    pub has_ended: bool,
}

#[derive(Clone, Copy, Default)]
pub struct Totals {
    /// Includes the forks.
    pub streams: u64,
    pub forks: u64,
    pub bytes: u64,
}

/// The values under which a catalog indexes a stream.
pub struct Keys {
    /// Empty if the configuration is damaged.
    pub name: String,
    pub owner: Option<String>,
    pub is_fork: bool,
    /// The number of the stream's latest life (generation of offsets), or an upper bound if no lives are listed.
    pub life: Life,
    pub expires: bool,
    /// The latest life's [binding](crate::joined::Edition::binding). `None` until a joined server uses the stream.
    pub binding: Option<Binding>,
    /// The delay from writing the configuration to the first expiry or retention check. `None` if no check is needed.
    pub check_in: Option<Duration>,
}

/// The configuration fields from which [`Keys`] are derived.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Indexed {
    name: String,
    owner: Option<String>,
    fork: Option<IgnoredAny>,
    ttl_seconds: Option<u64>,
    expires_at: Option<String>,
    retain_seconds: Option<u64>,
    is_deleted: bool,
    redacting: Option<IgnoredAny>,
    binding: Option<Binding>,
    lives: serde_json::Value,
}

impl Keys {
    #[must_use]
    pub fn of(config: &[u8]) -> Self {
        let config: Indexed = serde_json::from_slice(config).unwrap_or_default();
        let until = |time: SystemTime| time.duration_since(SystemTime::now()).unwrap_or_default();
        let checks = [
            config.ttl_seconds.map(Duration::from_secs),
            config.expires_at.as_deref().and_then(time_of).map(until),
            config.retain_seconds.map(|_| RETAIN_EVERY),
            (config.is_deleted || config.redacting.is_some()).then_some(ABANDONED_AFTER),
        ];
        Self {
            name: config.name,
            owner: config.owner,
            is_fork: config.fork.is_some(),
            life: config.lives["begun"]
                .as_array()
                .and_then(|it| it.last()?["number"].as_u64())
                .map_or(DERIVED_LIFE_MAX, Life),
            binding: config.binding,
            expires: config.ttl_seconds.is_some() || config.expires_at.is_some(),
            check_in: (checks.into_iter().flatten().min()).map(|it| it.min(CHECK_WITHIN)),
        }
    }
}
