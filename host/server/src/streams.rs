//! Streams: named logs, each in its own home (storage location). The server serves them at `/v1/stream/{name}`.

mod accounts;
pub(crate) mod backlog;
mod changes;
pub(crate) mod checkpoint;
mod claims;
pub(crate) mod clock;
mod compact;
mod conditions;
mod config;
mod config_file;
mod configure;
mod create;
pub(crate) mod direct;
mod erasure;
mod files;
mod followers;
mod forks;
pub(crate) mod gaps;
pub(crate) mod joined;
mod kept;
mod list;
pub(crate) mod lost;
mod named;
pub(crate) mod offline;
mod policy;
mod redact;
mod remains;
mod remnants;
mod removal;
mod removed_effects;
pub(crate) mod remover;
mod replay;
pub(crate) mod restore;
mod review;
mod revision;
mod root;
mod settings;
pub(crate) mod snapshot;
mod space;
mod stream;
mod summarize;
pub(crate) mod summary;
mod tidy;
mod trace;

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog::{Offset, Options, Retention};
use tokio::{sync::watch, time::Instant};

use self::{
    accounts::Accounts, claims::Claims, clock::ServerClock, conditions::Conditions, joined::Cache,
    named::Named, remains::Remains, removal::Deletion, settings::Settings, space::Spare,
    stream::Origin,
};
pub(crate) use self::{
    changes::{ChangePage, Changed},
    conditions::{DIRECTORY_REPLACED, DISK_FULL, INODES_FULL},
    config::{Config, Expiry, OwnerKey, StreamRetention, home_of, is_reserved, media_type},
    configure::{Changeable, SettingsChange},
    create::{Create, ForkFrom, without_state},
    erasure::erase_copy,
    files::METADATA_FILES,
    followers::Follower,
    gaps::{FILE as GAPS_FILE, Gap},
    joined::Pin,
    kept::Kept,
    list::{Selection, readable},
    remnants::Remnants,
    removed_effects::{adopt_effects, removed_effects},
    settings::for_full_batches,
    stream::Stream,
    summarize::Summarize,
    trace::Absence,
};
pub use self::{
    restore::{Restored, restore},
    settings::StreamLimits,
    snapshot::{CopiedStreams, DirectoryCopy, snapshot, snapshot_streams},
};
use crate::{
    EngineKind, Error, ErrorKind, Home, Mode, Outcome, Result, ServerError, WriteRules, blocking,
    lock,
    reserve::Reserve,
    served::{CommitGroups, Journal, JournalLimits, Queue, ServedLog, Unreadable},
};

/// How many threads read the streams' configurations at the start.
const READ_AT_ONCE: usize = 4;
const REMOVED_KEPT_DEFAULT: Duration = Duration::from_secs(24 * 60 * 60);

/// The streams of a server. Each is a log with a name, in a directory of its own below `streams/` in the server's
/// directory.
pub struct Streams {
    settings: Arc<Settings>,
    named: Mutex<Named>,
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
    remains: Remains,
    removed_kept: Duration,
    /// The log at `/`, while it is served.
    root: Mutex<Weak<ServedLog>>,
    root_retention: Retention,
    pub(crate) write_rules: WriteRules,
    deletions: Queue<Deletion>,
    /// Read-locked during a batch of background removals, and write-locked while closing the streams.
    removing: RwLock<()>,
    /// Read-locked during a redaction. Write-locked while a stream is brought back, which the redaction would miss.
    redacting: RwLock<()>,
    closed_logs: AtomicU64,
    /// Whether [`removal::FILE`] may exist. Held while it is written or removed.
    has_expired_file: Mutex<bool>,
    stopping: watch::Sender<bool>,
    unreadable: Vec<String>,
    /// When retention by age was last enforced.
    retained: Mutex<Instant>,
    /// When the streams were last searched for expired ones.
    swept: Mutex<Instant>,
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
        let _ = streams.load();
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
        if !streams.is_joined() {
            streams.load()?;
        }
        Ok(streams)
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
        streams.close_logs().map(|()| replayed.len() as u64)
    }

    fn unloaded(
        home: Home,
        options: Options,
        limits: StreamLimits,
        journal: JournalLimits,
    ) -> Self {
        let clock = ServerClock::load(&home, options.clock);
        let reserve = Arc::new(Reserve::new(home.clone(), limits.disk_reserve_bytes));
        let journal = Journal::new(&home, options.clone(), journal, Arc::clone(&reserve));
        Self {
            cache: home.is_joined().then(Arc::default),
            remains: Remains::new(home.clone()),
            settings: Arc::new(Settings {
                groups: home.is_joined().then(CommitGroups::new),
                accounts: Accounts::new(home.is_joined()),
                home,
                options,
                limits,
                reserve,
                clock,
                journal,
                forks: Default::default(),
                followers: Default::default(),
                is_closed: AtomicBool::new(false),
                state_bytes_max: AtomicU64::new(0),
            }),
            named: Mutex::default(),
            damaged: Mutex::default(),
            claims: Arc::default(),
            conditions: Conditions::default(),
            journal_error: None,
            held_back: BTreeMap::new(),
            removed_kept: REMOVED_KEPT_DEFAULT,
            root: Mutex::default(),
            root_retention: Retention::new(),
            write_rules: WriteRules::default(),
            deletions: Queue::default(),
            removing: RwLock::default(),
            redacting: RwLock::default(),
            closed_logs: AtomicU64::new(0),
            has_expired_file: Mutex::default(),
            stopping: watch::Sender::new(false),
            unreadable: Vec::new(),
            retained: Mutex::new(Instant::now()),
            swept: Mutex::new(Instant::now()),
            spare: Mutex::default(),
            has_precautions: AtomicBool::new(false),
        }
    }

    /// Loads the streams. Fails only if the cluster is unavailable or the journal cannot be read.
    fn load(&mut self) -> Result<()> {
        let homes = self.home().streams();
        let replayed = self.replay(Unreadable::Refuse).inspect_err(|error| {
            *self.named() = Named::default();
            self.unreadable.push(error.to_string());
            self.journal_error = Some(error.clone());
            self.settings.journal.iter().for_each(|it| it.abandon());
        })?;
        if let count @ 1.. = replayed.len() {
            tracing::info!("replayed the journal for {count} of the streams");
        }
        let outage = OnceLock::new();
        let note = |home: &Home, error: Error| match error.kind() {
            ErrorKind::Unavailable => outage.set(error).ok().and(None),
            _ => Some((home.to_string(), error)),
        };
        // On NATS, loading each stream needs network requests, so stop at the first outage.
        let threads = self.settings.journal.as_ref().map_or(1, |_| READ_AT_ONCE);
        let failures = match homes {
            Ok(homes) => blocking::map(homes, threads, |home| {
                let is_due = outage.get().is_none() && !replayed.contains(&home.to_string());
                note(&home, is_due.then(|| self.adopt(&home))?.err()?)
            }),
            Err(error) => vec![note(self.home(), error)],
        };
        let mut failures: BTreeMap<_, _> = failures.into_iter().flatten().collect();
        self.unreadable
            .extend(failures.values().map(Error::to_string));
        lock(&self.damaged).append(&mut failures);
        outage.into_inner().map_or(Ok(()), Err)?;
        if !self.settings.clock.is_stored() {
            if self.has_any() {
                self.settings.clock.forget_removals();
            }
            self.settings.clock.resume_from(self.last_append_ms());
        }
        self.load_expired();
        let streams = self.all();
        self.count_lost_logs(&streams);
        let lost = streams.iter().filter(|it| it.file.is_log_lost.load(SeqCst));
        (self.unreadable).extend(lost.map(|it| lost::no_store(&it.file.home).to_string()));
        self.finish_operations(&streams);
        Ok(())
    }

    /// Registers the stream in `home`, and returns its configuration. If the stream was removed, schedules its files
    /// for deletion instead. Ignores a home that has no stream.
    fn adopt(&self, home: &Home) -> Result<Option<Arc<Config>>> {
        if home.backend.is_discarded()? {
            let life = self.remains.adopt(home);
            self.settings.clock.note_life(life);
            lock(&self.settings.clock.trace).add_unnamed(life);
            return Ok(None);
        }
        let config = Config::of_log(home)?;
        if self.damaged_count() > 0 {
            lock(&self.damaged).remove(&home.to_string());
        }
        let Some(mut config) = config else {
            return Ok(None);
        };
        if config.is_deleted && home.backend.path().is_some() {
            // Earlier releases stored no time.
            config.removed_ms.get_or_insert(self.wall_ms());
            // They also drop this flag.
            let place = self.home().disk.as_ref().zip(home.backend.path());
            config.is_erased |= place.is_some_and(|(disk, path)| lost::has_no_store(&**disk, path));
            // Rewrite the file: a killed server may not have synced it. Ignore errors: the disk may be full.
            let _ = config.write(home);
        }
        let stream = self.stored_stream(config, home.clone(), Origin::Files);
        let config = Arc::clone(&stream.config);
        if let Some((disk, path)) = self.home().disk.as_ref().zip(home.backend.path()) {
            let is_lost = !config.is_deleted && lost::has_no_store(&**disk, path);
            stream.file.is_log_lost.store(is_lost, SeqCst);
        }
        // If two directories contain the same stream, serve the one that is named after the stream.
        let is_in_place = || {
            home_of(self.home(), &config.name).is_ok_and(|it| it.to_string() == home.to_string())
        };
        let mut named = self.named();
        let ignored = match named.get(&config.name) {
            Some(_) if !is_in_place() => Some(stream),
            _ => named.insert(config.name.clone(), stream),
        };
        if let Some(copy) = ignored.map(|it| it.file.home.to_string()) {
            let message = format!(
                "{copy} is a second copy of the stream {:?} and is not served; move it elsewhere",
                config.name
            );
            tracing::warn!("{message}");
            lock(&self.damaged).insert(copy, Error::new(ErrorKind::Io, message));
        }
        Ok(Some(config))
    }

    /// Builds the [`Stream`] for a stored stream. Records its life number, and charges it to its owner.
    fn stored_stream(&self, mut config: Config, home: Home, origin: Origin) -> Arc<Stream> {
        self.settings.clock.note_life(config.lives.latest());
        let usage = self.settings.accounts.count(&mut config);
        Stream::new(config, home, &self.settings, origin, usage)
    }

    /// Returns whether the record header with this name holds stream state, such as a producer or the closed flag.
    /// Remove such headers before appending a record to another stream.
    #[must_use]
    pub fn is_state_header(name: &str) -> bool {
        crate::state::HEADERS.contains(&name)
    }

    /// Returns an error message for each stream that could not be read at startup. The other streams still work.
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
        let mut streams = self.all();
        streams.retain(|it| {
            let config = it.current();
            config.retention.retain_seconds.is_some() || config.expiry.expires_at.is_some()
        });
        streams.truncate(STREAMS_READ_MAX);
        let last_ms = |stream: &Arc<Stream>| {
            let log = stream.file.home.open(Mode::Read, Options::new()).ok()?;
            let last = Offset(log.next_offset().ok()?.0.checked_sub(1)?);
            log.read(last).ok()?.appended_ms()
        };
        streams.iter().filter_map(last_ms).max()
    }

    pub(crate) fn has_any(&self) -> bool {
        !self.named().is_empty()
    }

    pub(crate) fn damaged_count(&self) -> usize {
        lock(&self.damaged).len()
    }

    pub(crate) fn get(&self, name: &str) -> Outcome<Arc<Stream>> {
        self.check_not_replaced()?;
        let Some(stream) = self.find(name) else {
            return Err(self
                .damage_of(name)
                .map_or(ServerError::NoSuchStream, ServerError::Log));
        };
        match (stream.is_leaving(), stream.is_expired()) {
            (false, false) => Ok(stream),
            (true, false) if !stream.is_deleted() => Err(ServerError::Leaving(
                Arc::<ServedLog>::downgrade(&stream.log()),
            )),
            // A joined server does not know all forks, but it keeps a deleted stream only if forks exist.
            _ if self.is_joined() || self.has_forks(&stream) => Err(ServerError::Deleted),
            _ => Err(ServerError::NoSuchStream),
        }
    }

    /// Returns the error that makes the named stream unreadable, if any. A failure to list the streams also counts.
    fn damage_of(&self, name: &str) -> Option<Error> {
        let home = home_of(self.home(), name).ok()?;
        let damaged = lock(&self.damaged);
        damaged
            .get(&home.to_string())
            .or(damaged.get(&self.home().to_string()))
            .or(self.journal_error.as_ref())
            .cloned()
    }

    fn source_of(&self, stream: &Stream) -> Option<Arc<Stream>> {
        let fork = stream.config.fork.as_ref()?;
        self.find(&fork.from).filter(|it| it.config.id == fork.id)
    }

    fn forks_of(&self, source: &Stream) -> Vec<Arc<Stream>> {
        self.served(&self.settings.forks.latest(&source.config, usize::MAX))
    }

    fn has_forks(&self, source: &Stream) -> bool {
        // Fast path: checking the newest fork is nearly always enough.
        let last = self.settings.forks.latest(&source.config, 1);
        !self.served(&last).is_empty() || !self.forks_of(source).is_empty()
    }

    /// Returns the registered stream for each of `configs`. Skips any whose name now belongs to another stream.
    fn served(&self, configs: &[Weak<Config>]) -> Vec<Arc<Stream>> {
        let find = |config: &Weak<Config>| {
            let config = config.upgrade()?;
            self.find(&config.name)
                .filter(|it| Arc::ptr_eq(&it.config, &config))
        };
        configs.iter().filter_map(find).collect()
    }

    /// Returns whether this stream is still registered under its name.
    fn is_named(&self, stream: &Arc<Stream>) -> bool {
        (self.named().get(&stream.config.name)).is_some_and(|it| Arc::ptr_eq(it, stream))
    }

    /// Returns the stream with this name, even if it has expired or is being deleted.
    fn find(&self, name: &str) -> Option<Arc<Stream>> {
        self.named().get(name).cloned()
    }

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
