//! The streams of a joined server, which shares its storage with other servers.
//!
//! No server owns a stream. The registry is only a cache, so each request first [confirms](Clustered::confirm) its stream, and
//! every change is conditional in the storage.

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
