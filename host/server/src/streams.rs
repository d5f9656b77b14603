//! Streams: named logs, each in its own home (storage location). The server serves them at `/v1/stream/{name}`.

mod accounts;
mod changes;
mod checks;
pub(crate) mod clock;
pub(crate) mod commands;
mod compact;
mod conditions;
mod config_file;
mod configure;
pub(crate) mod copies;
mod create;
mod expiry;
mod followers;
pub(crate) mod joined;
mod list;
pub(crate) mod metadata;
mod policy;
mod redact;
mod registry;
mod review;
mod root;
mod settings;
pub(crate) mod sole;
mod stream;
mod summarize;

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use proglog::{Offset, Options, Retention};
use proglog_engine::{catalog::Catalog, home::STREAMS};
use tokio::{sync::watch, time::Instant};

use self::{
    accounts::Accounts,
    clock::ServerClock,
    conditions::Conditions,
    followers::Followers,
    joined::cache::Cache,
    registry::{claims::Claims, named::Named},
    settings::Settings,
    sole::{
        catalog::{Comparison, OwnCatalog, Stage},
        removal::{Deletion, files::RemovedFiles, space::Spare},
    },
};
pub(crate) use self::{
    changes::{ChangePage, Changed},
    clock::trace::Absence,
    conditions::{DIRECTORY_REPLACED, DISK_FULL, INODES_FULL},
    configure::{Changeable, SettingsChange},
    copies::{
        effects::{adopt_effects, removed_effects},
        state::CopiedState,
    },
    create::{Create, ForkFrom, without_state},
    followers::Follower,
    joined::cache::Pin,
    list::{Listed, Selection, readable},
    metadata::{
        config::{Config, Expiry, OwnerKey, StreamRetention, home_of, is_reserved, media_type},
        files::METADATA_FILES,
        gaps::{FILE as GAPS_FILE, Gap},
    },
    settings::for_full_batches,
    sole::removal::{erasure::erase_copy, kept::Kept},
    stream::Stream,
    summarize::Summarize,
};
pub use self::{
    copies::snapshot::{CopiedStreams, DirectoryCopy, snapshot, snapshot_streams},
    settings::StreamLimits,
};
use crate::{
    EngineKind, Error, ErrorKind, Home, Mode, Result, WriteRules, lock,
    reserve::Reserve,
    served::{CommitGroups, Journal, JournalLimits, Queue, ServedLog, Unreadable},
};

/// Up to this many streams are compared with the catalog before the server answers. That takes a few milliseconds.
const COMPARED_AT_START_MAX: usize = 256;
/// How many threads read the streams' configurations.
const READ_AT_ONCE: usize = 4;
const REMOVED_KEPT_DEFAULT: Duration = Duration::from_secs(24 * 60 * 60);

/// The streams of a server. Each is a log with a name, in a directory of its own below `streams/` in the server's
/// directory.
pub struct Streams {
    settings: Arc<Settings>,
    /// The streams that are in use, or were lately.
    named: Mutex<Named>,
    comparison: Comparison,
    /// Set on a joined server, which shares its storage with other servers.
    cache: Option<Arc<Cache>>,
    /// The error of each stream that could not be read, keyed by the display name of its home.
    damaged: Mutex<BTreeMap<String, Error>>,
    claims: Arc<Claims>,
    conditions: Conditions,
    /// Why the journal could not be read. No stream is served then, because each may lack records.
    journal_error: Option<Error>,
    /// Streams that have records in the journal but were unreadable at startup. They are unavailable until a restart.
    held_back: BTreeMap<String, Error>,
    removed_files: RemovedFiles,
    removed_kept: Duration,
    /// The log at `/`, while it is served.
    root: Mutex<Weak<ServedLog>>,
    root_retention: Retention,
    /// When its retention was last enforced while the server rested.
    root_retained: Mutex<Instant>,
    pub(crate) write_rules: WriteRules,
    deletions: Queue<Deletion>,
    /// Read-locked during a batch of background removals, and write-locked while closing the streams.
    removing: RwLock<()>,
    /// Read-locked during a redaction. Write-locked while a stream is brought back, which the redaction would miss.
    redacting: RwLock<()>,
    closed_logs: AtomicU64,
    stopping: watch::Sender<bool>,
    unreadable: Vec<String>,
    /// Collects `unreadable` during the start. Later findings are logged.
    found_unreadable: Mutex<Option<Vec<String>>>,
    /// Held while the spare space or `clock.json` is written.
    spare: Mutex<Spare>,
    /// Whether [`Streams::store_precautions`] has run.
    has_precautions: AtomicBool,
}

impl Streams {
    /// Opens the streams below a server's directory. Writes nothing there until the first stream is created.
    #[must_use]
    pub fn open(server: &Path, kind: EngineKind, options: Options, limits: StreamLimits) -> Self {
        let home = Home::directory(kind, server);
        let taken = home.backend.take_over();
        let mut streams = Self::unloaded(home, options, limits, JournalLimits::default());
        // Ignore errors: a directory has no outages, and a journal error is recorded in `unreadable`.
        let _ = streams.start();
        streams
            .unreadable
            .extend(taken.err().map(|it| it.to_string()));
        streams
    }

    /// Opens the streams of a server, like [`Streams::open`], in any home.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if a cluster does not list its streams; [`ErrorKind::Io`].
    pub fn open_in(server: Home, options: Options, limits: StreamLimits) -> Result<Self> {
        Self::open_with(server, options, limits, JournalLimits::default())
    }

    pub(crate) fn open_with(
        server: Home,
        options: Options,
        limits: StreamLimits,
        journal: JournalLimits,
    ) -> Result<Self> {
        server.check_finished()?;
        server.backend.take_over()?;
        joined::join(&server)?;
        let mut streams = Self::unloaded(server, options, limits, journal);
        streams.start().map(|()| streams)
    }

    /// Sets which streams record authors, have their appends checked, or get a default retention. Must match on all
    /// joined servers.
    #[must_use]
    pub fn with_write_rules(mut self, rules: WriteRules) -> Self {
        self.write_rules = rules;
        self
    }

    /// Writes the records in the journal to their streams, and touches no other stream. The caller must hold the lock
    /// of the server's directory. Returns the number of streams written.
    pub(crate) fn empty_journal(
        server: Home,
        options: Options,
        unreadable: Unreadable,
    ) -> Result<u64> {
        server.backend.take_over()?;
        let mut streams = Self::unloaded(server, options, Default::default(), Default::default());
        let replayed = streams.replay(unreadable)?;
        streams.close_logs().map(|()| replayed as u64)
    }

    fn unloaded(
        home: Home,
        options: Options,
        limits: StreamLimits,
        journal: JournalLimits,
    ) -> Self {
        let clock = Arc::new(ServerClock::load(&home, options.clock));
        let (is_joined, followers) = (home.is_joined(), Arc::<Followers>::default());
        let accounts = Arc::new(Accounts::new(is_joined));
        let own = || {
            OwnCatalog::new(
                home.clone(),
                Arc::clone(&clock),
                Arc::clone(&accounts),
                Arc::clone(&followers),
            )
        };
        let reserve = Arc::new(Reserve::new(home.clone(), limits.disk_reserve_bytes));
        let journal = Journal::new(&home, options.clone(), journal, Arc::clone(&reserve));
        Self {
            cache: is_joined.then(Arc::default),
            removed_files: RemovedFiles::new(home.clone()),
            settings: Arc::new(Settings {
                groups: is_joined.then(CommitGroups::new),
                catalog: (!is_joined).then(own),
                accounts,
                home,
                options,
                limits,
                reserve,
                clock,
                journal,
                followers,
                is_closed: AtomicBool::new(false),
                state_bytes_max: AtomicU64::new(0),
            }),
            named: Mutex::new(Named::new()),
            comparison: Comparison::default(),
            damaged: Mutex::default(),
            claims: Arc::default(),
            conditions: Conditions::default(),
            journal_error: None,
            held_back: BTreeMap::new(),
            removed_kept: REMOVED_KEPT_DEFAULT,
            root: Mutex::default(),
            root_retention: Retention::new(),
            root_retained: Mutex::new(Instant::now()),
            write_rules: WriteRules::default(),
            deletions: Queue::default(),
            removing: RwLock::default(),
            redacting: RwLock::default(),
            closed_logs: AtomicU64::new(0),
            stopping: watch::Sender::new(false),
            unreadable: Vec::new(),
            found_unreadable: Mutex::default(),
            spare: Mutex::default(),
            has_precautions: AtomicBool::new(false),
        }
    }

    /// Replays a single server's journal, and loads its catalog if that is quick. Fails only if the cluster is unavailable or
    /// the journal cannot be read.
    fn start(&mut self) -> Result<()> {
        let Some(own) = self.own_catalog() else {
            return Ok(());
        };
        own.begin_run();
        let count = self.replay(Unreadable::Refuse).inspect_err(|error| {
            *self.named() = Named::new();
            self.unreadable.push(error.to_string());
            self.journal_error = Some(error.clone());
            self.settings.journal.iter().for_each(|it| it.abandon());
        })?;
        if count > 0 {
            tracing::info!("replayed the journal for {count} of the streams");
        }
        let (clock, place) = (
            &self.settings.clock,
            self.home().disk.as_ref().zip(self.home().backend.path()),
        );
        // Without `clock.json`, only the streams can tell the last trusted time.
        if clock.is_stored()
            && place.is_some_and(|(disk, path)| {
                disk.has_more_than(&path.join(STREAMS), COMPARED_AT_START_MAX)
            })
        {
            return Ok(());
        }
        *lock(&self.found_unreadable) = Some(Vec::new());
        match self.load_catalog(Stage::Compared) {
            Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
            loaded => loaded.unwrap_or_else(|error| self.report_unreadable(&error)),
        }
        if !clock.is_stored() {
            if self.has_any() {
                clock.forget_removals();
            }
            clock.resume_from(self.last_append_ms());
        }
        self.finish_operations(&self.all());
        let found = lock(&self.found_unreadable).take();
        self.unreadable.extend(found.unwrap_or_default());
        Ok(())
    }

    fn report_unreadable(&self, error: &Error) {
        match &mut *lock(&self.found_unreadable) {
            Some(found) => found.push(error.to_string()),
            None => tracing::warn!("{error}"),
        }
    }

    /// Returns whether the record header with this name holds stream state, such as a producer or the closed flag.
    /// Remove such headers before appending a record to another stream.
    #[must_use]
    pub fn is_state_header(name: &str) -> bool {
        crate::state::HEADERS.contains(&name)
    }

    /// Returns an error message for each stream that could not be read at startup. The other streams still work.
    /// A directory with more than 256 streams is examined later, and such errors are logged.
    #[must_use]
    pub fn unreadable(&self) -> &[String] {
        &self.unreadable
    }

    /// Checks that this server still owns the streams. On NATS, another server takes over if this one stops answering.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Locked`] if another server has taken over; this one must stop then. [`ErrorKind::Unavailable`].
    /// [`ErrorKind::Io`] if the server's directory was moved or replaced.
    pub fn check_in_charge(&self) -> Result<()> {
        self.home().backend.check_in_charge()
    }

    /// Ends the requests that wait for new messages.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    pub(crate) fn home(&self) -> &Home {
        &self.settings.home
    }

    #[cfg(test)]
    pub(crate) fn journal(&self) -> Option<Arc<Journal>> {
        self.settings.journal.clone()
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.settings.clock.wall_ms()
    }

    /// Returns the latest append time in a sample of the streams that have retention by age or a fixed expiry time.
    fn last_append_ms(&self) -> Option<u64> {
        const STREAMS_READ_MAX: usize = 32;
        let names = (self.own_catalog()?)
            .select(|row, _| row.facts.age.is_some() || row.facts.expires_ms.is_some());
        let last_ms = |name: &String| {
            let log = self
                .find(name)?
                .file
                .home()
                .open(Mode::Read, Options::new())
                .ok()?;
            let last = Offset(log.next_offset().ok()?.0.checked_sub(1)?);
            log.read(last).ok()?.appended_ms()
        };
        names
            .iter()
            .take(STREAMS_READ_MAX)
            .filter_map(last_ms)
            .max()
    }

    fn catalog(&self) -> &dyn Catalog {
        self.settings.catalog()
    }

    /// Returns `None` on a joined server.
    fn own_catalog(&self) -> Option<&OwnCatalog> {
        self.settings.catalog.as_ref()
    }

    pub(crate) fn has_any(&self) -> bool {
        let has_rows = || {
            self.journal_error.is_none() && self.own_catalog().is_some_and(OwnCatalog::may_have_any)
        };
        !self.named().is_empty() || has_rows()
    }

    pub(crate) fn damaged_count(&self) -> usize {
        lock(&self.damaged).len()
    }

    /// Returns whether this stream is still registered under its name.
    fn is_named(&self, stream: &Arc<Stream>) -> bool {
        self.named().has(stream)
    }

    /// Returns the streams that are in memory.
    pub(crate) fn all(&self) -> Vec<Arc<Stream>> {
        self.named().values().cloned().collect()
    }

    fn named(&self) -> MutexGuard<'_, Named> {
        lock(&self.named)
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        self.settings.journal.iter().for_each(|it| it.abandon());
    }
}
