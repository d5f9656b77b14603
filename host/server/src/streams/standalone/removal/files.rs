//! The files of removed streams. They are kept for a while, so that an operator can bring them back.
//!
//! A removed stream's directory is renamed to `.removed-ID-TIME-LIFE-SOURCE`. The name holds all the metadata that a
//! server needs, so startup reads none of these directories.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    mem,
    ops::Bound::{Excluded, Included, Unbounded},
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use proglog_engine::{
    home::STREAMS,
    numbers::{Life, StreamId},
};

use super::tail_apart::TailApart;
use crate::{
    ErrorKind, Home, Result, hash,
    limits::blocking,
    lock,
    metadata::config::Config,
    storage::{
        directory::{Entry, ServerDirectory, is_own, move_out},
        home::{
            CONFIG_FILE, RemovedName, WITHDRAWN_CONFIG_FILE, corrected, directory_name,
            disk::{Disk, failed},
        },
    },
    streams::{
        clock::{self, ClockFile},
        registry::claims::Claims,
        standalone::READ_AT_ONCE,
    },
};

/// A value of [`RemovedName::source`]: the stream may be related to any other.
const UNKNOWN: StreamId = StreamId(u64::MAX);
/// A round of deletions ends after this many have failed.
const FAILURES_MAX: usize = 100;
const DELETED_PER_SYNC: usize = 1024;

pub(crate) struct RemovedFiles {
    server: Home,
    /// The removed streams, oldest first, until their files are gone.
    kept: Mutex<BTreeMap<RemovedName, KeptEntry>>,
    /// Those of `kept` that can be brought back, by their names. Lock it after `kept`.
    names: Mutex<BTreeSet<(Arc<str>, RemovedName)>>,
    /// Whether `names` has the streams that an earlier server has removed. Held while their names are read.
    has_all_names: Mutex<bool>,
    /// Discarded homes not named like a [`RemovedName`]: from unfinished creations or earlier releases, or on NATS.
    leftovers: Mutex<BTreeMap<String, Entry>>,
    /// Held while a leftover is renamed.
    renaming: Mutex<()>,
    /// The number of failed renames and syncs. `covered_failures` counts those followed by a successful sync.
    failures: AtomicU64,
    covered_failures: AtomicU64,
}

#[derive(Default)]
struct KeptEntry {
    /// The stream's key in [`RemovedFiles::names`].
    name: Option<Arc<str>>,
    /// Whether a thread is deleting the files, or [holds](RemovedFiles::hold) them.
    is_taken: bool,
    /// The wall time of the removal, if this server made it. `removed_ms` can be later.
    added_ms: Option<u64>,
}

/// Keeps the files of a removed stream from being deleted, until it is dropped.
pub(super) struct Held<'a> {
    removed_files: &'a RemovedFiles,
    removed: RemovedName,
    pub(super) home: Home,
}

impl RemovedFiles {
    pub(crate) fn new(server: Home) -> Self {
        Self {
            server,
            kept: Mutex::default(),
            names: Mutex::default(),
            has_all_names: Mutex::default(),
            leftovers: Mutex::default(),
            renaming: Mutex::default(),
            failures: AtomicU64::new(0),
            covered_failures: AtomicU64::new(0),
        }
    }

    /// Finds the removed streams of a server that is not running.
    pub(crate) fn read(server: &Home) -> Result<Self> {
        let (files, entries) = (Self::new(server.clone()), ServerDirectory(server).scan()?);
        let removed = entries.iter().filter_map(Entry::removed);
        lock(&files.kept).extend(removed.map(|it| (it, KeptEntry::default())));
        Ok(files)
    }

    /// Durably removes a stream from a mirror's copy of a `server`. If `is_kept`, a directory keeps its files, so that it can
    /// be brought back.
    pub(crate) fn remove_copy(
        server: &Home,
        home: &Home,
        config: &Config,
        is_kept: bool,
    ) -> Result<()> {
        let (files, now_ms) = (
            Self::new(server.clone()),
            proglog::Clock::default().now_ms(),
        );
        files.add(home, Some(config), now_ms.unwrap_or_default())?;
        files.sync()?;
        (lock(&files.leftovers).values()).try_for_each(|it| it.home.backend.delete())?;
        files.delete_while(0, |_| !is_kept, || ())?;
        files.sync()
    }

    pub(in crate::streams) fn count(&self) -> usize {
        lock(&self.kept).len() + lock(&self.leftovers).len()
    }

    /// Registers a discarded home, and returns the last life of its stream.
    pub(in crate::streams) fn adopt(&self, entry @ Entry { home }: &Entry) -> Life {
        if let Some(removed) = entry.removed() {
            let is_named = lock(&self.kept).entry(removed).or_default().name.is_some();
            *lock(&self.has_all_names) &= is_named;
            return removed.life;
        }
        lock(&self.leftovers).insert(home.to_string(), entry.clone());
        let config = Config::read(home).ok().flatten();
        config.map_or(Life(0), |it| it.lives.latest())
    }

    /// Moves a stream's files aside. The move is durable after [`RemovedFiles::sync`]. Safe to retry.
    pub(crate) fn add(&self, home: &Home, config: Option<&Config>, now_ms: u64) -> Result<()> {
        self.add_descendant(home, config, config, now_ms)
    }

    /// Like [`RemovedFiles::add`], for a stream whose line of sources ends at `first`. The link to that stream outlasts the
    /// forks in between, so that a redaction still finds the files.
    pub(crate) fn add_descendant(
        &self,
        home: &Home,
        config: Option<&Config>,
        first: Option<&Config>,
        now_ms: u64,
    ) -> Result<()> {
        let (Some(disk), Some(path)) = (&self.server.disk, home.backend.path()) else {
            let left = home.backend.discard(StreamId(0))?;
            let left = left
                .map(Home::of)
                .map(|home| (home.to_string(), Entry { home }));
            lock(&self.leftovers).extend(left);
            return Ok(());
        };
        self.server.backend.check_in_charge()?;
        home.check_format()?;
        let entry = Entry { home: home.clone() };
        let mut removed = removed_name(&entry.directory_name(), config, now_ms);
        if let Some(first) = first.filter(|it| it.id != removed.id) {
            removed.source = first.fork.as_ref().map_or(first.id, |_| UNKNOWN);
        }
        if let Some(config) = config.filter(|it| !it.is_erased) {
            removed.removed_ms = self.after_last_removal(&config.name, removed.removed_ms);
        }
        // A restored stream has the id of the one that it has replaced.
        while disk
            .identity(&path.with_file_name(removed.to_string()))
            .is_some()
        {
            removed.removed_ms += 1;
        }
        let renamed = disk.exists(path).and_then(|exists| {
            if exists {
                // The rename may happen despite an error.
                let renamed = disk.rename(path, &path.with_file_name(removed.to_string()));
                if renamed.is_ok() || disk.identity(path).is_none() {
                    lock(&self.kept).entry(removed).or_default().added_ms = Some(now_ms);
                    self.note_name(removed, config.filter(|_| !entry.is_unfinished()));
                    // Ignore errors: the file is also found under its first name.
                    let _ = self.tail_of(removed).map(|it| it.add_time());
                }
                renamed?;
            }
            Ok(())
        });
        self.note(renamed.map_err(|error| failed("remove", path, &error)))
    }

    /// Returns a time from `removed_ms` on that keeps a name's removals in order, although the clock may have been set back.
    pub(in crate::streams) fn after_last_removal(&self, name: &str, removed_ms: u64) -> u64 {
        // Check this first, because the search by name reads files.
        let newest_ms = lock(&self.kept).keys().next_back().map(|it| it.removed_ms);
        if newest_ms <= Some(removed_ms) {
            return removed_ms;
        }
        let later = self.named(name).into_iter().map(|it| it.removed_ms + 1);
        later.fold(removed_ms, u64::max)
    }

    /// Returns whether `selects` accepts the `added_ms` of any stream with this `removed_ms`.
    pub(super) fn was_added(&self, removed_ms: u64, selects: impl Fn(u64) -> bool) -> bool {
        (lock(&self.kept).range(first_at(removed_ms)..))
            .take_while(|it| it.0.removed_ms == removed_ms)
            .any(|it| it.1.added_ms.is_some_and(&selects))
    }

    fn note_name(&self, removed: RemovedName, config: Option<&Config>) {
        if let Some(config) = config.filter(|it| !it.is_erased)
            && let Some(entry) = lock(&self.kept).get_mut(&removed)
        {
            let name = entry
                .name
                .get_or_insert_with(|| config.name.as_str().into());
            lock(&self.names).insert((Arc::clone(name), removed));
        }
    }

    /// Visits the removed streams by name from `first` on, each name's oldest first, while `visit` returns `true`. The
    /// first call reads the configurations of those that an earlier server has removed.
    pub(super) fn visit_from(
        &self,
        first: &str,
        mut visit: impl FnMut(&Arc<str>, RemovedName) -> bool,
    ) {
        let mut has_all_names = lock(&self.has_all_names);
        if !*has_all_names {
            let read = blocking::map(self.unnamed(), READ_AT_ONCE, |removed| {
                let config = Config::read_if_whole(&self.home_of(removed));
                self.note_name(removed, config.as_ref().ok().and_then(Option::as_ref));
                config
                    .err()
                    .is_none_or(|it| it.kind() == ErrorKind::Corrupt)
            });
            *has_all_names = read.into_iter().all(|it| it);
        }
        drop(has_all_names);
        let (names, first) = (lock(&self.names), (first.into(), RemovedName::default()));
        names.range(first..).all(|it| visit(&it.0, it.1));
    }

    fn unnamed(&self) -> Vec<RemovedName> {
        let kept = lock(&self.kept);
        Vec::from_iter(kept.iter().filter(|it| it.1.name.is_none()).map(|it| *it.0))
    }

    /// Returns the removed streams that no request can bring back, because their settings are damaged or missing.
    fn unreadable(&self) -> impl Iterator<Item = RemovedName> {
        self.visit_from("", |_, _| false);
        let is_unreadable = |it: &RemovedName| match Config::read_if_whole(&self.home_of(*it)) {
            Ok(config) => config.is_none(),
            Err(error) => error.kind() == ErrorKind::Corrupt,
        };
        self.unnamed().into_iter().filter(is_unreadable)
    }

    /// Like [`RemovedFiles::named`], but adds the unreadable streams that are known to have had this name.
    pub(super) fn erasable(&self, name: &str) -> Vec<RemovedName> {
        let id = directory_name(name).map(|it| id_of_unreadable(&it));
        let member = format!("\"name\":{},", serde_json::Value::from(name));
        let has_name = |json: &[u8]| memchr::memmem::find(json, member.as_bytes()).is_some();
        let had_name = |removed: &RemovedName| {
            let read = |file| self.home_of(*removed).backend.read(file).ok().flatten();
            let remains = read(CONFIG_FILE).or_else(|| read(WITHDRAWN_CONFIG_FILE));
            // A wrong byte may have turned another stream's name into this one.
            remains.is_some_and(|it| {
                has_name(&it) && corrected::<Config>(&it).is_none_or(|it| has_name(&it))
            })
        };
        let mut found = self.named(name);
        // The id is proof enough, even if the disk does not deliver the stream's settings.
        found.extend(self.unnamed().into_iter().filter(|it| Some(it.id) == id));
        found.extend((self.unreadable()).filter(|it| Some(it.id) != id && had_name(it)));
        found
    }

    /// Returns the directories of the unreadable streams that have files left, and no withdrawn settings to name them.
    pub(super) fn nameless(&self) -> Vec<String> {
        let is_withdrawn = |it: &RemovedName| {
            let home = self.home_of(*it);
            let content = home.backend.read(WITHDRAWN_CONFIG_FILE).ok().flatten();
            content.is_some_and(|it| matches!(Config::parse(&it, &home), Ok(Some(_))))
        };
        let has_files = |it: &RemovedName| {
            let home = self.home_of(*it);
            let place = self.server.locate(&home);
            place.is_some_and(|(disk, path)| disk.names(path).is_ok_and(|it| !it.is_empty()))
        };
        self.unreadable()
            .filter(|it| !is_withdrawn(it) && has_files(it))
            .map(|it| it.to_string())
            .collect()
    }

    /// Returns the removed streams of this name, oldest first.
    pub(super) fn named(&self, name: &str) -> Vec<RemovedName> {
        let mut found = Vec::new();
        self.visit_from(name, |it, removed| {
            found.extend((**it == *name).then_some(removed));
            **it == *name
        });
        found
    }

    pub(in crate::streams) fn home_of(&self, removed: RemovedName) -> Home {
        Home::of(self.server.backend.stream(&removed.to_string()))
    }

    /// Returns when the oldest stream was removed.
    pub(super) fn oldest_ms(&self) -> Option<u64> {
        lock(&self.kept).keys().next().map(|it| it.removed_ms)
    }

    pub(super) fn times_from(&self, from_ms: u64) -> BTreeSet<u64> {
        let (kept, first) = (lock(&self.kept), first_at(from_ms));
        kept.range(first..).map(|it| it.0.removed_ms).collect()
    }

    /// Returns `None` if the files are gone, or another thread has taken them.
    pub(super) fn hold(&self, removed: RemovedName) -> Option<Held<'_>> {
        (self.set_taken(removed, true) == Some(false)).then(|| Held {
            removed_files: self,
            removed,
            home: self.home_of(removed),
        })
    }

    /// Makes all earlier calls of [`RemovedFiles::add`] durable.
    pub(crate) fn sync(&self) -> Result<()> {
        let (Some(disk), Some(server)) = (&self.server.disk, self.server.backend.path()) else {
            return Ok(());
        };
        let (streams, failures) = (server.join(STREAMS), self.failures.load(SeqCst));
        let synced = disk.sync_directory(&streams);
        self.note(synced.map_err(|error| failed("sync", &streams, &error)))?;
        self.covered_failures.fetch_max(failures, SeqCst);
        Ok(())
    }

    fn note(&self, outcome: Result<()>) -> Result<()> {
        self.failures.fetch_add(outcome.is_err().into(), SeqCst);
        outcome
    }

    /// Returns whether a power cut could undo a failed removal, and bring back a stream whose name now looks free.
    pub(in crate::streams) fn is_in_doubt(&self) -> bool {
        self.covered_failures.load(SeqCst) < self.failures.load(SeqCst)
    }

    /// Gives leftover directories [`RemovedName`] names, and deletes leftovers on NATS.
    /// Stops when `go_on` returns `false`.
    pub(in crate::streams) fn sort_leftovers(
        &self,
        claims: &Arc<Claims>,
        now_ms: u64,
        go_on: impl Fn() -> bool,
    ) {
        let leftovers = lock(&self.leftovers).clone();
        for (place, entry) in leftovers.into_iter().take_while(|_| go_on()) {
            let (home, _alone) = (&entry.home, lock(&self.renaming));
            // Claim the name: on NATS, a new stream of the same name would use the same storage.
            let claim = claims.try_claim_home(home);
            let is_gone = match &self.server.disk {
                Some(disk) => {
                    let config = Config::read(home).ok().flatten();
                    if entry.is_unfinished() && config.is_some() {
                        // Nobody should bring back a stream that never existed. Ignore errors: the disk may be full.
                        let _ = home.withdraw_config(&**disk);
                    }
                    self.add(home, config.as_ref(), now_ms).is_ok()
                }
                None => claim.is_some() && home.backend.delete().is_ok(),
            };
            if is_gone {
                lock(&self.leftovers).remove(&place);
            }
        }
    }

    /// Deletes the files of streams removed at or after `from_ms`, oldest first, while `is_due` accepts the removal
    /// time. Skips streams that another thread is deleting. Calls `prepare` between choosing a batch and deleting it.
    /// Returns the first error.
    pub(super) fn delete_while(
        &self,
        from_ms: u64,
        is_due: impl Fn(u64) -> bool,
        prepare: impl Fn(),
    ) -> Result<()> {
        let first = first_at(from_ms);
        let (mut from, mut errors) = (Included(first), Vec::new());
        while errors.len() < FAILURES_MAX {
            let oldest = |count| {
                let kept = lock(&self.kept);
                Vec::from_iter(kept.range((from, Unbounded)).take(count).map(|it| *it.0))
            };
            if !oldest(1).iter().any(|it| is_due(it.removed_ms)) {
                break;
            }
            let batch = oldest(DELETED_PER_SYNC);
            prepare();
            // Sync the renames first, or a power cut could bring back a partly deleted stream.
            self.sync()?;
            for removed in batch.into_iter().take_while(|it| is_due(it.removed_ms)) {
                errors.extend(
                    self.hold(removed)
                        .and_then(|_held| self.delete(removed).err()),
                );
                from = Excluded(removed);
            }
        }
        errors.into_iter().next().map_or(Ok(()), Err)
    }

    /// Sets whether a thread is deleting `removed`. Returns the previous value, or `None` if its files are gone.
    fn set_taken(&self, removed: RemovedName, is_taken: bool) -> Option<bool> {
        (lock(&self.kept).get_mut(&removed)).map(|it| mem::replace(&mut it.is_taken, is_taken))
    }

    /// Deletes the files of a removed stream. Call [`RemovedFiles::sync`] first.
    pub(super) fn delete(&self, removed: RemovedName) -> Result<()> {
        let home = self.home_of(removed);
        let place = self.server.locate(&home);
        if let Some((disk, path)) = place {
            // Withdraw the configuration first, so that an interruption leaves nothing that could be brought back. Unlike
            // `Home::withdraw_config`, this costs no sync. Ignore errors: the next step meets them too.
            let config = path.join(CONFIG_FILE);
            let renamed = disk.rename(&config, &path.join(WITHDRAWN_CONFIG_FILE));
            let _ = renamed.or_else(|_| disk.remove_file(&config));
        }
        // Keep the tail for as long as the stream can be brought back.
        if !matches!(home.backend.read_start(CONFIG_FILE, 0), Ok(None)) {
            home.backend.delete()?;
        }
        self.tail_of(removed).map_or(Ok(()), |it| it.remove())?;
        // The target of a symbolic link may hold other programs' files.
        if let Some((disk, path)) = place.filter(|(disk, path)| !disk.is_mounted_apart(path)) {
            delete_records(disk, path)?;
        }
        home.backend.delete()?;
        self.forget(removed);
        Ok(())
    }

    fn tail_of(&self, removed: RemovedName) -> Option<TailApart> {
        TailApart::of(&self.server, removed.id, removed.removed_ms)
    }

    fn forget(&self, removed: RemovedName) {
        let mut kept = lock(&self.kept);
        if let Some(name) = kept.remove(&removed).and_then(|it| it.name) {
            lock(&self.names).remove(&(name, removed));
        }
    }

    /// Returns the streams that may be linked to one of these ids through forks. Call [`RemovedFiles::sort_leftovers`] first.
    pub(in crate::streams) fn related(&self, mut ids: HashSet<StreamId>) -> Vec<RemovedName> {
        loop {
            let is_related = |it: &&RemovedName| {
                it.source == UNKNOWN || ids.contains(&it.id) || ids.contains(&it.source)
            };
            let found = Vec::from_iter(lock(&self.kept).keys().filter(is_related).copied());
            let (known, linked) = (ids.len(), found.iter().flat_map(|it| [it.id, it.source]));
            ids.extend(linked.filter(|&it| it != StreamId(0)));
            if ids.len() == known {
                break found;
            }
        }
    }

    /// Deletes the files of these streams. Returns whether they are gone, and no leftover could be another relative.
    pub(in crate::streams) fn delete_related(&self, related: Vec<RemovedName>) -> bool {
        let has_leftovers = self.server.disk.is_some() && !lock(&self.leftovers).is_empty();
        let is_synced = related.is_empty() || self.sync().is_ok();
        let left = (related.into_iter()).filter(|&it| !is_synced || self.delete(it).is_err());
        left.count() == 0 && !has_leftovers
    }
}

impl Held<'_> {
    /// Moves the stream's newest frames into its directory, if they were saved beside it.
    pub(super) fn take_tail(&self) -> Result<()> {
        self.removed_files
            .tail_of(self.removed)
            .map_or(Ok(()), |it| it.move_to(&self.home))
    }

    /// Returns the earliest known stream from which this one descends.
    pub(super) fn ancestor(&self) -> Option<StreamId> {
        Some(self.removed.source).filter(|it| ![UNKNOWN, StreamId(0)].contains(it))
    }

    /// Durably renames the stream's directory to that of `home`. After an error, the stream may be in either place.
    pub(super) fn move_to(&self, home: &Home) -> Result<()> {
        let (removed_files, paths) = (
            self.removed_files,
            self.home.backend.path().zip(home.backend.path()),
        );
        let Some((disk, (from, to))) = removed_files.server.disk.as_ref().zip(paths) else {
            return Ok(());
        };
        removed_files.server.backend.check_in_charge()?;
        let renamed = disk.rename(from, to);
        if disk.identity(from).is_none() {
            removed_files.forget(self.removed);
        }
        removed_files.note(renamed.map_err(|error| failed("create", to, &error)))?;
        removed_files.sync()
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.removed_files.set_taken(self.removed, false);
    }
}

/// Returns the `clock.json` for a copy of `server`, or `None` if the server has no trace. Call this after copying the
/// streams. A running server may not have stored its latest removals yet, so they are also taken from directory names.
pub(crate) fn completed_trace(server: &Home) -> Result<Option<Vec<u8>>> {
    // List before reading the trace, so that no removal is missed: the server stores it before deleting the directory.
    let entries = ServerDirectory(server).scan()?;
    let content = server.backend.read(clock::FILE)?.unwrap_or_default();
    // Without a trace, a server assumes that any earlier stream may have been removed.
    if let Ok(mut file) = server.parse_json::<ClockFile>(clock::FILE, &content)
        && let Some(trace) = &mut file.trace
    {
        let removed = entries.iter().filter_map(Entry::removed);
        removed.for_each(|it| trace.add_unnamed(it.life));
        return match trace.is_unstored {
            true => server.seal(clock::FILE, &file).map(Some),
            false => Ok(Some(content)),
        };
    }
    Ok(None)
}

/// Empties a removed stream's directory except for its withdrawn settings. A retry finds it by the name in those.
fn delete_records(disk: &dyn Disk, directory: &Path) -> Result<()> {
    // Ignore errors: the directory is gone, or its deletion meets them too.
    let names = disk.names(directory).unwrap_or_default();
    let (own, others): (Vec<_>, Vec<_>) = names.iter().partition(|it| is_own(disk, directory, it));
    for name in own.into_iter().filter(|it| *it != WITHDRAWN_CONFIG_FILE) {
        let file = directory.join(name);
        // Fail only if the file remains: another thread may have deleted it concurrently.
        if let Err(error) = disk.remove(&file)
            && disk.exists(&file).unwrap_or(true)
        {
            return Err(failed("delete", directory, &error));
        }
    }
    // Do this last, because it needs space.
    others
        .into_iter()
        .try_for_each(|it| move_out(disk, directory, it))
}

fn first_at(removed_ms: u64) -> RemovedName {
    RemovedName {
        removed_ms,
        ..RemovedName::default()
    }
}

/// Returns the name that the stream in `directory` gets at its removal.
fn removed_name(directory: &str, config: Option<&Config>, removed_ms: u64) -> RemovedName {
    RemovedName {
        removed_ms: config.and_then(|it| it.removed_ms).unwrap_or(removed_ms),
        id: config.map_or_else(|| id_of_unreadable(directory), |it| it.id),
        life: config.map_or(Life(0), |it| it.lives.latest()),
        source: config.map_or(UNKNOWN, |it| {
            let source = it.fork.as_ref().map(|it| it.id);
            it.ancestor.or(source).unwrap_or(StreamId(0))
        }),
    }
}

/// Returns the id for a stream without settings. It identifies the stream's name, and needs no write to a failing disk.
fn id_of_unreadable(directory: &str) -> StreamId {
    StreamId(hash(directory.as_bytes()))
}
