//! The streams of a single server, which no other server changes. They are in a directory, or on NATS without `--join`.

mod accounts;
pub(crate) mod catalog;
mod changes;
mod conditions;
mod create;
mod eviction;
mod expiry;
mod first_files;
mod lookup;
mod redact;
pub(crate) mod removal;
mod replay;
mod start;
mod tidy;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, RwLock,
        atomic::{AtomicBool, AtomicUsize},
    },
    time::Duration,
};

use proglog::Options;

use self::{
    catalog::{Comparison, OwnCatalog},
    removal::{Deletion, files::RemovedFiles, space::Spare},
    replay::Replayed,
};
use super::{
    Config, Settings, Stream,
    accounts::{Accounts, Usage},
    registry::Registry,
    stream::{Commits, Origin},
};
use crate::{
    Error, Home, StreamLimits,
    served::{Journal, JournalLimits, Queue, Resting},
};

/// How many threads read the streams' configurations.
const READ_AT_ONCE: usize = 4;
const REMOVED_KEPT_DEFAULT: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) struct Sole {
    pub(super) settings: Arc<Settings>,
    pub(super) registry: Arc<Registry>,
    pub(super) catalog: OwnCatalog,
    comparison: Comparison,
    /// `None` without a disk.
    pub(crate) journal: Option<Arc<Journal>>,
    /// Why the journal could not be read. No stream is served then, because each may lack records.
    journal_error: Option<Error>,
    /// `None` once all of the journal's streams are loaded.
    replayed: Mutex<Option<Arc<Replayed>>>,
    /// Whether the catalog's file lacks an alarm that the replay has raised.
    has_lost_ends: AtomicBool,
    /// Streams that have records in the journal but could not be loaded. They are unavailable until a restart.
    held_back: Mutex<BTreeMap<String, Error>>,
    removed_files: RemovedFiles,
    pub(super) removed_kept: Mutex<Duration>,
    deletions: Queue<Deletion>,
    /// Read-locked during a batch of background removals, and write-locked while closing the streams.
    removing: RwLock<()>,
    /// Read-locked during a redaction. Write-locked while a stream is brought back, which the redaction would miss.
    redacting: RwLock<()>,
    pub(super) unreadable: Vec<String>,
    /// Collects `unreadable` during the start. Later findings are logged.
    found_unreadable: Mutex<Option<Vec<String>>>,
    /// Held while the spare space or `clock.json` is written.
    spare: Mutex<Spare>,
    /// Whether [`Sole::store_precautions`] has run.
    has_precautions: AtomicBool,
    /// Whether the directory is known to have no valid manifest of a snapshot.
    is_manifest_retired: AtomicBool,
    /// Set if the directory began as an incomplete snapshot.
    inherited_lack: Option<String>,
    /// Whether the server's directory was found replaced.
    is_replaced: AtomicBool,
    /// The number of streams that have lost all their stores.
    pub(super) lost_logs: AtomicUsize,
}

impl Sole {
    /// Call [`Sole::start`] and [`Sole::resume`] next.
    pub(super) fn new(
        home: Home,
        options: Options,
        limits: StreamLimits,
        journal: JournalLimits,
    ) -> Self {
        let settings = Settings::new(home.clone(), options.clone(), limits, Accounts::default());
        Self {
            journal: Journal::new(&home, options, journal, Arc::clone(&settings.reserve)),
            catalog: OwnCatalog::new(
                home.clone(),
                Arc::clone(&settings.clock),
                Arc::clone(&settings.accounts),
                Arc::clone(&settings.followers),
            ),
            registry: Registry::new(home.clone()),
            removed_files: RemovedFiles::new(home),
            settings,
            comparison: Comparison::default(),
            journal_error: None,
            replayed: Mutex::default(),
            has_lost_ends: AtomicBool::new(false),
            held_back: Mutex::default(),
            removed_kept: Mutex::new(REMOVED_KEPT_DEFAULT),
            deletions: Queue::default(),
            removing: RwLock::default(),
            redacting: RwLock::default(),
            unreadable: Vec::new(),
            found_unreadable: Mutex::default(),
            spare: Mutex::default(),
            has_precautions: AtomicBool::new(false),
            is_manifest_retired: AtomicBool::new(false),
            inherited_lack: None,
            is_replaced: AtomicBool::new(false),
            lost_logs: AtomicUsize::new(0),
        }
    }

    fn home(&self) -> &Home {
        &self.settings.home
    }

    fn wall_ms(&self) -> u64 {
        self.settings.clock.wall_ms()
    }

    pub(super) fn has_any(&self) -> bool {
        !self.registry.named().is_empty()
            || self.journal_error.is_none() && self.catalog.may_have_any()
    }

    fn new_stream(
        &self,
        config: Config,
        home: Home,
        origin: Origin,
        known: (Option<Arc<Usage>>, Option<Resting>),
    ) -> Arc<Stream> {
        let commits = Commits::Sole(self.journal.clone());
        Stream::new(config, home, &self.settings, commits, origin, known)
    }
}

impl Drop for Sole {
    fn drop(&mut self) {
        self.journal.iter().for_each(|it| it.abandon());
    }
}
