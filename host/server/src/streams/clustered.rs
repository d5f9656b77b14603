//! The streams of a joined server, which shares its storage with other servers.
//!
//! No server owns a stream. The registry is only a cache, so each request first [confirms](Clustered::confirm) its stream, and
//! every change is conditional in the storage.
//!
//! `until_won` retries a change after a conflict. The traits `JoinedLog` and `JoinedHome` are the contract with the
//! storage.
//!
//! * A request first *confirms* its log: it asks the storage for the end, and applies new records to the state.
//! * A commit appends at the end that it knows. After a conflict, it reverts its effects and checks each request again.
//!   If it has nothing to append, it confirms the log instead.
//! * Metadata changes by compare-and-set, on one version for all files of a log. `state.json` only moves forward.
//! * A creation holds a lease on the name, which another server may take after five seconds. The lease is a pending row
//!   on PostgreSQL, and a placeholder in `stream.json` on NATS.
//! * A deletion or expiry is a final block in the log, so it fences appends. A concurrent use cancels an expiry. Any
//!   server that sees the block erases the stream, unless `forks.json` names a fork.
//! * A truncation, redaction or compaction changes the log's `Edition`, so every server reloads the log. The first to
//!   do so adjusts the metadata to a truncation. A redaction stays pending until no fork has a copy of the record.
//! * An incarnation begins at a log's first use after a truncation, or in a new era. PostgreSQL issues them from one
//!   counter. On NATS, a server takes the number from its clock, but above the last one issued.
//! * Notifications only wake waiting servers. No response depends on them.

pub(super) mod cache;
pub(super) mod changes;
mod create;
mod expiry;
mod forks;
mod inherited_trace;
mod loading;
mod lookup;
mod polling;
mod redact;
mod removal;
mod tidy;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use proglog::Options;
use proglog_engine::home::JoinedHome;

use self::{cache::Cache, loading::Loader, polling::Poller};
use super::{
    Settings, Stream,
    accounts::{Accounts, Usage},
    registry::Registry,
    stream::{Commits, Origin},
};
use crate::{Home, Result, StreamLimits, log::CommitGroups, metadata::config::Config};

pub(crate) struct Clustered {
    pub(super) settings: Arc<Settings>,
    pub(super) registry: Arc<Registry>,
    cache: Arc<Cache>,
    groups: Arc<CommitGroups>,
    loaders: Vec<Arc<Loader>>,
    /// The homes of failed creations that could not be deleted at once.
    leftovers: Mutex<Vec<Home>>,
    /// `None` if the storage has no changes to poll.
    poller: Option<Arc<Poller>>,
    /// The streams that the feed has called unreadable, because of an error that can end without a change.
    unreadable: Mutex<BTreeSet<String>>,
    /// Held while `clock.json` is written.
    storing_clock: Mutex<()>,
}

impl Clustered {
    /// Registers this server as one of several that share the storage. `home` must come from [`Home::to_joined`].
    pub(crate) fn join(home: Home, options: Options, limits: StreamLimits) -> Result<Self> {
        let storage = storage_of(&home);
        storage.join(&|| {
            forks::add_all(&home, storage.catalog())?;
            inherited_trace::store(&home, storage)
        })?;
        Ok(Self {
            poller: storage.catalog().change_window().map(Poller::new),
            loaders: Loader::all_for(storage),
            registry: Registry::new(home.clone()),
            settings: Settings::new(home, options, limits, Accounts::copied()),
            cache: Arc::default(),
            groups: Arc::new(CommitGroups::new()),
            leftovers: Mutex::default(),
            unreadable: Mutex::default(),
            storing_clock: Mutex::default(),
        })
    }

    fn home(&self) -> &Home {
        &self.settings.home
    }

    fn storage(&self) -> &dyn JoinedHome {
        storage_of(self.home())
    }

    fn new_stream(
        &self,
        config: Config,
        home: Home,
        origin: Origin,
        usage: Option<Arc<Usage>>,
    ) -> Arc<Stream> {
        let commits = Commits::Clustered(Arc::clone(&self.groups));
        Stream::new(config, home, &self.settings, commits, origin, (usage, None))
    }
}

fn storage_of(home: &Home) -> &dyn JoinedHome {
    home.joined()
        .expect("a joined server has only joined homes")
}
