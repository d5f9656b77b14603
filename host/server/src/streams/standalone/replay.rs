//! Restores the streams' records and configurations from the journal of the previous server run.
//!
//! A start only reads the journal. Each of its streams is loaded at its first request, and all are before the streams are listed or a
//! checkpoint begins.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, HashMap},
    mem,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use proglog::Offset;
use proglog_engine::numbers::StreamId;

use super::{
    Foundation, READ_AT_ONCE,
    cache::StreamCache,
    catalog::{LossDetector, OwnCatalog},
    removal::{files::RemovedFiles, tail_apart::TailApart},
};
use crate::{
    Error, ErrorKind, Home, Result,
    limits::blocking,
    lock,
    log::{Journal, Membership, ReplayedLog, ServedLog, TAIL_FILE, Unreadable},
    metadata::{
        config::{Config, home_of},
        lost,
    },
    metrics::METRICS,
    storage::directory::ServerDirectory,
    streams::{Settings, Stream, registry::Registry, stream::Origin},
};

const LOADED_PER_STEP: usize = if cfg!(test) { 1 } else { 512 };

/// The streams that had entries in the journal at the start.
pub(super) struct Replayed {
    /// Sorted by name. A stream's lock is held while it is loaded, and then has `None`.
    streams: Vec<(String, Mutex<Option<ReplayedLog>>)>,
    /// At least this many of the first streams are loaded.
    loaded: AtomicUsize,
    /// Whether the journal has lost no entries.
    is_sound: bool,
    /// The directories that do not have their streams' names. Read once a stream's own is missing.
    renamed: OnceLock<HashMap<StreamId, Vec<Home>>>,
}

/// The journal's entries from the previous run, until their streams are loaded.
pub(crate) struct StreamReplay {
    settings: Arc<Settings>,
    registry: Arc<Registry>,
    catalog: Arc<OwnCatalog>,
    journal: Option<Arc<Journal>>,
    removed_files: Arc<RemovedFiles>,
    losses: Arc<LossDetector>,
    cache: Arc<StreamCache>,
    /// Why the journal could not be read. No stream is served then, because each may lack records.
    error: OnceLock<Error>,
    /// `None` once all of the journal's streams are loaded.
    replayed: Mutex<Option<Arc<Replayed>>>,
    /// Whether the catalog's file lacks an alarm that the replay has raised.
    has_lost_ends: AtomicBool,
    /// Streams that have records in the journal but could not be loaded. They are unavailable until a restart.
    held_back: Mutex<BTreeMap<String, Error>>,
}

impl StreamReplay {
    pub(super) fn new(
        base: &Foundation,
        losses: &Arc<LossDetector>,
        cache: &Arc<StreamCache>,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings: Arc::clone(&base.settings),
            registry: Arc::clone(&base.registry),
            catalog: Arc::clone(&base.catalog),
            journal: base.journal.clone(),
            removed_files: Arc::clone(&base.removed_files),
            losses: Arc::clone(losses),
            cache: Arc::clone(cache),
            error: OnceLock::default(),
            replayed: Mutex::default(),
            has_lost_ends: AtomicBool::default(),
            held_back: Mutex::default(),
        })
    }

    /// Reads the journal and finishes its deletions. Returns the number of streams that have entries left.
    pub(super) fn read(&self, unreadable: Unreadable) -> Result<usize> {
        let Some(journal) = &self.journal else {
            return Ok(0);
        };
        let replay = journal.replay(unreadable)?;
        let mut count = replay.logs.len();
        // The server's own list of removed streams is filled only after the start. Ignore errors: only the order needs this one.
        let earlier = LazyCell::new(|| RemovedFiles::read(&self.settings.home).ok());
        let removal_ms = |name: &str| {
            let now_ms = self.settings.clock.wall_ms();
            (earlier.as_ref()).map_or(now_ms, |it| it.after_last_removal(name, now_ms))
        };
        for (name, id) in replay.deleted {
            let home = home_of(&self.settings.home, &name)?;
            if let Err(error) = self.finish_deletion(&home, id, removal_ms) {
                let why = format!("{error}; the stream was deleted, and the next start removes it");
                journal.keep_deletion(self.hold_back(&home, journal.member(id, &name), why));
                count += 1;
            } else {
                self.catalog.remove(&name, None);
            }
        }
        (replay.logs.keys()).try_for_each(|it| home_of(&self.settings.home, it).map(drop))?;
        let logs = replay.logs.into_iter();
        let mut streams = Vec::from_iter(logs.map(|(name, log)| (name, Mutex::new(Some(log)))));
        streams.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let loaded = AtomicUsize::new(0);
        *lock(&self.replayed) = Some(Arc::new(Replayed {
            streams,
            loaded,
            is_sound: !replay.is_damaged,
            renamed: OnceLock::new(),
        }));
        Ok(count)
    }

    /// Loads some of the journal's streams. Returns `false` if all were loaded before.
    pub(super) fn load_next_replayed(&self) -> bool {
        let Some(replayed) = lock(&self.replayed).clone() else {
            return false;
        };
        let first = replayed.loaded.load(SeqCst);
        let next = Vec::from_iter(replayed.streams[first..].iter().take(LOADED_PER_STEP));
        let end = first + next.len();
        blocking::map(next, READ_AT_ONCE, |(name, entries)| {
            self.load_entries(name, entries, &replayed)
        });
        replayed.loaded.fetch_max(end, SeqCst);
        lock(&self.replayed).take_if(|it| it.streams.len() == end);
        true
    }

    /// Loads a stream if the journal has entries for it. Fails if the journal keeps the stream from being served.
    pub(super) fn load_replayed(&self, name: &str) -> Result<()> {
        let replayed = lock(&self.replayed).clone();
        if let Some(all @ Replayed { streams, .. }) = replayed.as_deref()
            && let Ok(at) = streams.binary_search_by(|it| it.0.as_str().cmp(name))
        {
            self.load_entries(name, &streams[at].1, all);
        }
        let held_back = || lock(&self.held_back).get(name).cloned();
        self.error().or_else(held_back).map_or(Ok(()), Err)
    }

    /// Registers a stream with its tail, unless that is done. The next checkpoint writes its files.
    fn load_entries(&self, name: &str, entries: &Mutex<Option<ReplayedLog>>, all: &Replayed) {
        let entries = &mut *lock(entries);
        let (Some(replayed), Some(journal), Ok(home)) = (
            entries.as_mut(),
            &self.journal,
            home_of(&self.settings.home, name),
        ) else {
            return;
        };
        let mut restore = || match self.renamed_home(&home, replayed, all) {
            Some(renamed) => self
                .store_in_renamed(name, renamed, replayed)
                .map(|()| None),
            None if all.is_sound && self.lacks_stores(&home, replayed) => {
                self.set_tail_aside(name, replayed).map(|()| None)
            }
            None => self.restore(name, &home, replayed),
        };
        match restore().or_else(|_| restore()) {
            Ok(None) => {}
            Ok(Some(stream)) => {
                journal.adopt(&stream.log(), mem::take(&mut replayed.tail));
                self.cache.register(&stream);
            }
            Err(error) => {
                let why = format!(
                    "{error}; the journal keeps the stream's newest records until the next start"
                );
                let log = self.hold_back(&home, journal.member(replayed.id, name), why);
                journal.adopt(&log, mem::take(&mut replayed.tail));
            }
        }
        *entries = None;
    }

    /// Refuses requests for a stream until a restart. Returns a placeholder log that keeps its entries in the journal.
    fn hold_back(&self, home: &Home, member: Membership, why: String) -> Arc<ServedLog> {
        let error = Error::new(ErrorKind::Io, why);
        self.losses.report_unreadable(&error);
        lock(&self.registry.damaged).insert(home.to_string(), error.clone());
        lock(&self.held_back).insert(member.name().to_owned(), error);
        ServedLog::held_back(home.clone(), member)
    }

    /// Removes the directory of a stream that was deleted in the journal.
    fn finish_deletion(
        &self,
        home: &Home,
        id: StreamId,
        removal_ms: impl Fn(&str) -> u64,
    ) -> Result<()> {
        // Record the removal in the trace, because the stream may leave no directory behind as evidence.
        self.settings.clock.forget_removals();
        // A checkpoint that has failed may have left a directory without a whole configuration.
        let config = Config::read_if_whole(home)?;
        if config.as_ref().is_none_or(|it| it.id == id) {
            (config.iter()).for_each(|it| self.settings.clock.note_life(it.lives.latest()));
            if let Some(disk) = &self.settings.home.disk
                && config.is_some()
                && home.backend.read_start(TAIL_FILE, 0)?.is_none()
                && !TailApart::of(&self.settings.home, id, 0).is_some_and(|it| it.is_saved())
            {
                // The stream must not be brought back without its tail. Ignore errors: an earlier release also dropped the
                // tail if the directory could not be written.
                let _ = home.withdraw_config(&**disk);
            }
            let removed_ms = config
                .as_ref()
                .map_or(self.settings.clock.wall_ms(), |it| removal_ms(&it.name));
            self.removed_files.add(home, config.as_ref(), removed_ms)?;
        }
        self.removed_files.sync()
    }

    /// Returns the stream of a replayed tail. Sets the tail's description if `stream.json` needs rewriting.
    fn restore(
        &self,
        name: &str,
        home: &Home,
        replayed: &mut ReplayedLog,
    ) -> Result<Option<Arc<Stream>>> {
        let Some((mut config, origin)) = self.config_of(name, home, replayed)? else {
            return Ok(None);
        };
        // Rewrite the file even if it looks current: a checkpoint may have written it without a sync.
        replayed.tail.description = (origin == Origin::Journal)
            .then(|| config.content(home))
            .transpose()?;
        self.settings.clock.note_life(config.lives.latest());
        // Take nothing from the stream's row, which may not know of the tail.
        let usage = self.settings.accounts.count_stored(&mut config);
        let stream = self
            .cache
            .new_stream(config, home.clone(), origin, (usage, None));
        stream.file.may_lack_log.store(true, SeqCst);
        stream.is_replayed.store(true, SeqCst);
        Ok(Some(stream))
    }

    /// Returns the newest configuration of a stream that has entries in the journal. Without a usable configuration,
    /// stores the stream's records at once and returns `None`.
    fn config_of(
        &self,
        name: &str,
        home: &Home,
        replayed @ ReplayedLog { id, tail }: &ReplayedLog,
    ) -> Result<Option<(Config, Origin)>> {
        let described = tail.description.as_ref().map(|it| Config::parse(it, home));
        let found = match described.transpose()?.flatten() {
            Some(described) => match Config::read_if_whole(home)? {
                Some(stored) if stored.lives.latest() > described.lives.latest() => {
                    Ok(Some((stored, Origin::Files)))
                }
                Some(stored) if stored.id != *id || stored.lives == described.lives => {
                    Ok(Some((stored, Origin::Journal)))
                }
                _ => Ok(Some((described, Origin::Journal))),
            },
            None => Config::of_log(home).map(|it| it.map(|stored| (stored, Origin::Files))),
        };
        match found {
            Ok(Some(found)) if found.0.id == *id => return Ok(Some(found)),
            // Store the tail now: the stream needs a repair before it is served, and a repair needs an empty journal.
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                let engine = self.settings.open(home, &Config::default(), Offset(0))?;
                tail.store(&*engine, home)?;
                engine.close()?;
            }
            Err(error) => return Err(error),
            // Somebody has removed or replaced the stream's directory.
            Ok(_) => self.set_tail_aside(name, replayed)?,
        }
        Ok(None)
    }

    /// Returns the one directory that has the files of a stream, if it needs them and its `home` is gone.
    fn renamed_home<'a>(
        &self,
        home: &Home,
        ReplayedLog { id, tail }: &ReplayedLog,
        all: &'a Replayed,
    ) -> Option<&'a Home> {
        let (disk, path) = self.settings.home.locate(home)?;
        let needs_files = tail.start() > Some(Offset(0)) || tail.description.is_none();
        if !needs_files || disk.exists(path).ok()? {
            return None;
        }
        match all
            .renamed
            .get_or_init(|| self.find_renamed())
            .get(id)?
            .as_slice()
        {
            [only] if !lost::has_no_store(disk, only.backend.path()?) => Some(only),
            _ => None,
        }
    }

    /// Ignores errors: a tail whose files are not found is set aside.
    fn find_renamed(&self) -> HashMap<StreamId, Vec<Home>> {
        let mut renamed = HashMap::<_, Vec<_>>::new();
        for entry in ServerDirectory(&self.settings.home)
            .scan()
            .unwrap_or_default()
        {
            if let Some(config) = entry.misplaced() {
                renamed.entry(config.id).or_default().push(entry.home);
            }
        }
        renamed
    }

    /// Stores a tail at once, because a stream in a renamed directory does not use the journal.
    fn store_in_renamed(&self, name: &str, home: &Home, replayed: &ReplayedLog) -> Result<()> {
        let Some((config, origin)) = self.config_of(name, home, replayed)? else {
            return Ok(());
        };
        let engine = self.settings.open(home, &config, Offset(0))?;
        let next = engine.next_offset()?;
        if let Some(start) = replayed.tail.start().filter(|&it| it > next) {
            // This is an older copy. Leave it as it is, because the stream's own directory may come back.
            METRICS.report_damage(&home.to_string(), &lost::short_log(&(next..start)));
            engine.close()?;
            return self.set_tail_aside(name, replayed);
        }
        if origin == Origin::Journal {
            config.write(home)?;
        }
        replayed.tail.store(&*engine, home)?;
        engine.close()?;
        // Otherwise another replay could undo a cut.
        self.void_entries(&[name])
    }

    /// Returns whether the stores that a tail continues have vanished. A new log in their place would hide that.
    fn lacks_stores(&self, home: &Home, replayed: &ReplayedLog) -> bool {
        let place = self.settings.home.locate(home);
        replayed.tail.start() > Some(Offset(0))
            && place.is_some_and(|(disk, path)| {
                lost::has_no_store(disk, path) || matches!(disk.exists(path), Ok(false))
            })
    }

    /// Saves the records of a stream without its files. It lacks them even if those come back.
    fn set_tail_aside(&self, name: &str, ReplayedLog { id, tail }: &ReplayedLog) -> Result<()> {
        tracing::warn!(
            "the files of stream {name:?} were removed or replaced, but the journal has records of it"
        );
        tail.set_aside(&self.settings.home, &format!("stream-{id:016x}-"))?;
        self.catalog.note_lost_end(name, *id);
        self.has_lost_ends.store(true, SeqCst);
        Ok(())
    }

    pub(in crate::streams) fn journal_failing(&self) -> Option<String> {
        match self.error() {
            Some(error) => Some(error.to_string()),
            None => self.journal.as_ref()?.failure(),
        }
    }

    /// Marks the journal entries of the streams in `names` as obsolete, so that no replay restores them.
    pub(in crate::streams) fn void_entries(&self, names: &[&str]) -> Result<()> {
        (self.journal.as_ref()).map_or(Ok(()), |it| it.void(names))
    }

    /// Refuses all streams from now on, because the journal cannot be read.
    pub(super) fn fail(&self, error: &Error) {
        self.error.get_or_init(|| error.clone());
        self.journal.iter().for_each(|it| it.abandon());
    }

    pub(super) fn error(&self) -> Option<Error> {
        self.error.get().cloned()
    }

    pub(super) fn held_back(&self) -> Vec<String> {
        lock(&self.held_back).keys().cloned().collect()
    }

    pub(super) fn has_lost_ends(&self) -> bool {
        self.has_lost_ends.load(SeqCst)
    }

    /// Like [`Self::has_lost_ends`], for a caller that stores the catalog next.
    pub(super) fn take_lost_ends(&self) -> bool {
        self.has_lost_ends.swap(false, SeqCst)
    }
}

/// Every component that writes to the journal holds the replay, so this runs after the last of them has ended.
impl Drop for StreamReplay {
    fn drop(&mut self) {
        self.journal.iter().for_each(|it| it.abandon());
    }
}
