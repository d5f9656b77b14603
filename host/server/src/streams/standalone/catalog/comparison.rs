//! Loads a single server's catalog, and compares it with the streams.
//!
//! A few streams are compared at the start. For many, `Standalone::sweep` does the work in steps, and a request that needs a
//! [`Stage`] helps it. Requests by name need none.
//!
//! Listings and requests for deleted or expired streams wait until `streams/` is listed. If the catalog is missing or outdated, that
//! includes reading every stream's settings. Redactions and retention by age wait for the end, and the change feed does not report
//! `upToDate` before it. Until then, a listing can show an outdated end offset for a stream that another program has written to.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, OnceLock, atomic::Ordering::SeqCst},
};

use super::{LossDetector, OwnCatalog, Row, Stage, Update, index::text};
use crate::{
    Error, ErrorKind, Home, Result,
    limits::blocking,
    lock,
    log::Journal,
    metadata::{config::home_of, lost},
    storage::{
        directory::{Entry, Kind, ServerDirectory},
        home::directory_name,
    },
    streams::{
        Settings, Stream,
        registry::Registry,
        standalone::{
            Foundation, READ_AT_ONCE,
            cache::StreamCache,
            lookup::Lookup,
            removal::{StreamRemover, files::RemovedFiles},
            replay::StreamReplay,
        },
    },
};

const COMPARED_PER_STEP: usize = 1024;

/// Takes the catalog through its [stages](Stage), and then keeps it consistent with the streams' files.
pub(crate) struct CatalogLoader {
    pub(super) settings: Arc<Settings>,
    pub(super) registry: Arc<Registry>,
    pub(super) catalog: Arc<OwnCatalog>,
    journal: Option<Arc<Journal>>,
    removed_files: Arc<RemovedFiles>,
    pub(super) losses: Arc<LossDetector>,
    cache: Arc<StreamCache>,
    replay: Arc<StreamReplay>,
    pub(super) lookup: Arc<Lookup>,
    remover: Arc<StreamRemover>,
    /// The names that remain to be compared. Held during a step.
    uncompared: Mutex<Vec<Arc<[u8]>>>,
}

impl CatalogLoader {
    pub(in crate::streams) fn new(
        base: &Foundation,
        losses: &Arc<LossDetector>,
        cache: &Arc<StreamCache>,
        replay: &Arc<StreamReplay>,
        lookup: &Arc<Lookup>,
        remover: &Arc<StreamRemover>,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings: Arc::clone(&base.settings),
            registry: Arc::clone(&base.registry),
            catalog: Arc::clone(&base.catalog),
            journal: base.journal.clone(),
            removed_files: Arc::clone(&base.removed_files),
            losses: Arc::clone(losses),
            cache: Arc::clone(cache),
            replay: Arc::clone(replay),
            lookup: Arc::clone(lookup),
            remover: Arc::clone(remover),
            uncompared: Mutex::default(),
        })
    }

    /// Loads the catalog up to a stage, while `go_on` returns `true`. Fails only if the streams
    /// cannot be listed; the next call then tries again.
    pub(in crate::streams) fn load_catalog_while(
        &self,
        wanted: Stage,
        go_on: impl Fn() -> bool,
    ) -> Result<()> {
        if self.replay.error().is_some() {
            return Ok(());
        }
        while self.catalog.stage() < wanted && go_on() {
            let uncompared = &mut *lock(&self.uncompared);
            let before = self.catalog.stage();
            match before {
                stage if stage >= wanted => {}
                Stage::Unread => self.catalog.read(false),
                Stage::Read if self.replay.load_next_replayed() => {}
                Stage::Read => *uncompared = self.list_streams()?,
                _ if uncompared.is_empty() => self.finish_comparison(uncompared),
                _ => {
                    let names =
                        uncompared.split_off(uncompared.len().saturating_sub(COMPARED_PER_STEP));
                    self.for_each(names, |name| {
                        let name = text(&name);
                        let home = home_of(&self.settings.home, &name).ok()?;
                        Some((self.compare(&name, &home).err()?, home))
                    })?;
                }
            }
            // Store losses at once: after a kill, the catalog would count as outdated.
            if self.catalog.stage() > before && self.losses.streams_lost().is_some() {
                self.catalog.store_changes();
            }
            // Until now, a deleted stream has stayed in its place, in case it has forks.
            if self.catalog.stage() > before
                && self.catalog.knows_forks()
                && !self.losses.is_starting()
            {
                self.remover.remove_due(self.registry.all());
            }
        }
        Ok(())
    }

    pub(crate) fn load_catalog(&self, wanted: Stage) -> Result<()> {
        self.load_catalog_while(wanted, || !self.settings.is_closed.load(SeqCst))
    }

    /// Waits until the catalog has all forks, and all removed streams.
    pub(crate) fn load_forks(&self) -> Result<()> {
        self.load_catalog(Stage::Read)?;
        self.load_catalog(self.catalog.stage_of_forks())
    }

    /// Like [`CatalogLoader::load_forks`], and removes the descendants of `source` if they are all deleted. An earlier run may have left
    /// them in their places, and their rows show that only after the comparison.
    pub(in crate::streams) fn load_forks_of(&self, source: &Stream) -> Result<()> {
        self.load_forks()?;
        if self.catalog.has_known_fork(source) {
            return Ok(());
        }
        let (mut sources, mut ended) = (vec![source.config.id], BTreeMap::new());
        while let Some(id) = sources.pop() {
            for fork in self
                .catalog
                .forks_of(id)
                .iter()
                .filter_map(|it| self.lookup.find(it))
            {
                let id = fork.config.id;
                if !self.lookup.is_ending(&fork) {
                    return Ok(());
                } else if ended.insert(id, fork).is_none() {
                    sources.push(id);
                }
            }
        }
        if !ended.is_empty() {
            // Wait for a step of the comparison, which may be removing them already.
            let _no_step = lock(&self.uncompared);
            self.remover.remove_due(ended.into_values().collect());
        }
        Ok(())
    }

    /// Adds the streams that the catalog lacks, and judges those that are gone. Returns the names of the others.
    fn list_streams(&self) -> Result<Vec<Arc<[u8]>>> {
        // Take the names before the listing, so that a new stream does not look as if it were gone.
        let mut names = Vec::from_iter(lock(&self.catalog.state).index.rows().keys().cloned());
        let scanned = ServerDirectory(&self.settings.home).scan();
        let entries = self.registry.note_damage(&self.settings.home, scanned)?;
        let key = |it: &Entry| Some(it.directory_name().into_boxed_str());
        let mut unknown = HashMap::<_, _>::from_iter(entries.iter().map(key).zip(0..));
        // On NATS, only a request can tell a stream from the leftovers of one, so every home counts as unknown.
        let has_stamps = self.settings.home.disk.is_some();
        let gone = Vec::from_iter(names.extract_if(.., |name| {
            match directory_name(&text(name)).map(Box::from) {
                key if has_stamps => unknown.remove(&key).is_none(),
                key => !unknown.contains_key(&key),
            }
        }));
        names.retain(|_| has_stamps);
        let mut unknown = Vec::from_iter(unknown.into_values());
        unknown.sort_unstable();
        let unknown = Vec::from_iter(unknown.into_iter().map(|it: usize| entries[it].clone()));
        let removed = lost::removals(&entries);
        drop(entries);
        self.for_each(unknown, |it| Some((self.adopt(&it).err()?, it.home)))?;
        let unfinished = self.catalog.select(|row, index| {
            row.facts.is_unfinished
                || row.facts.is_deleted && index.forks_of(row.id).next().is_none()
        });
        // Loading puts a stream with unfinished work where `tidy` sees it.
        let loaded = gone.iter().map(|it| text(it)).chain(unfinished);
        let loaded = Vec::from_iter(loaded.chain(self.replay.held_back()));
        self.for_each(loaded, |name| {
            let error = self
                .lookup
                .load_or(&name, || self.losses.judge_absence(&name, &removed))
                .err()?;
            self.catalog.note_damage(&name);
            Some((error, home_of(&self.settings.home, &name).ok()?))
        })?;
        // A restore has replaced these streams by earlier states.
        for name in self.catalog.select(|row, _| row.is_among(&removed)) {
            self.losses.note_replaced(&name, &removed);
        }
        lock(&self.catalog.state).stage = Stage::Listed;
        Ok(names)
    }

    /// Runs `work` for each item, and notes the errors as damage. Fails at the first outage, for which every item would wait.
    fn for_each<T: Send>(
        &self,
        items: Vec<T>,
        work: impl Fn(T) -> Option<(Error, Home)> + Sync,
    ) -> Result<()> {
        let (outage, threads) = (
            OnceLock::new(),
            self.settings.home.disk.as_ref().map_or(1, |_| READ_AT_ONCE),
        );
        let failures = blocking::map(items, threads, |item| {
            let (error, home) = (outage.get().is_none()).then(|| work(item))??;
            match error.kind() {
                ErrorKind::Unavailable => outage.set(error).ok().and(None),
                _ => Some((home.to_string(), error)),
            }
        });
        for (home, error) in BTreeMap::from_iter(failures.into_iter().flatten()) {
            self.losses.report_unreadable(&error);
            lock(&self.registry.damaged).insert(home, error);
        }
        outage.into_inner().map_or(Ok(()), Err)
    }

    /// Adds the stream in a home that the catalog does not know. If the stream was removed, schedules its files for deletion.
    fn adopt(&self, entry: &Entry) -> Result<()> {
        let (home, name) = (&entry.home, entry.name());
        if entry.is_discarded()? {
            if !self.registry.named().is_building(home) {
                let life = self.removed_files.adopt(entry);
                self.settings.clock.note_life(life);
                lock(&self.settings.clock.trace).add_unnamed(life);
            }
            if let Some(name) = name {
                self.catalog.remove(&name, None);
            }
            return Ok(());
        } else if let Some(name) = name
            && self.compare(&name, home)?
        {
            return Ok(());
        }
        // The directory's name has a hash, or is not that of its stream.
        let config = match entry.kind()? {
            Kind::Live(config) => return self.compare(&config.name, home).map(drop),
            Kind::Misplaced(config) => config,
            Kind::Damaged(error) => return Err(error),
            Kind::Removed | Kind::Unfinished | Kind::Empty => return Ok(()),
        };
        // Serve a renamed directory too, unless another has the same stream. It stays in memory, as no name leads to it.
        let (name, in_place) = (config.name.clone(), self.lookup.load_stream(&config.name));
        let mut named = self.registry.named();
        if matches!(in_place, Ok(Some(_)))
            || named.contains_key(&name)
            || named.building(&name).is_some()
        {
            let message = format!(
                "{home} is a second copy of the stream {name:?} and is not served; move it elsewhere"
            );
            return Err(Error::new(ErrorKind::Io, message));
        }
        let stream = self.cache.stored_stream(config, home.clone());
        self.cache.register_in(&mut named, &stream, true);
        Ok(())
    }

    /// Brings a stream's row up to date if its files have changed. Returns whether the stream exists.
    pub(super) fn compare(&self, name: &str, home: &Home) -> Result<bool> {
        let (stamp, known) = (
            self.catalog.stamp_of(home),
            self.catalog.with_row(name, |it| it.stamp),
        );
        // Only a stream that is not in memory can get its stamp.
        if self.catalog.stage() < Stage::Compared && stamp.is_some() && stamp != known {
            (self.registry.cached(name))
                .filter(|it| !it.was_used())
                .inspect(|it| _ = self.cache.evict(it));
        }
        if stamp.is_some_and(|it| !self.catalog.compare(name, it)) {
            if self
                .catalog
                .with_row(name, |it| !it.inventory.is_shown_by_stamp())
                == Some(true)
            {
                self.losses.examine(name, home);
            }
            return Ok(true);
        }
        let was_cached = self.registry.cached(name).is_some();
        let loaded = self.lookup.load_stream(name).inspect_err(|error| {
            self.catalog.note_damage(name);
            if error.kind() != ErrorKind::Corrupt {
                self.catalog.read_again(name);
            }
        });
        let Some(stream) = loaded? else {
            return Ok(false);
        };
        if let Some((disk, path)) = self.settings.home.locate(home)
            && !stream.is_leaving()
            && !stream.file.may_lack_log.load(SeqCst)
            && lost::has_no_store(disk, path)
        {
            stream.file.is_log_lost.store(true, SeqCst);
            self.losses.report_unreadable(&lost::no_store(home));
        }
        let mut state = lock(&self.catalog.state);
        // Without a stamp, the next start examines the stream again.
        let is_plain =
            !was_cached && !stream.file.is_log_lost.load(SeqCst) && stream.known_bounds().is_none();
        state.index.edit(name, |row| match stamp {
            Some(stamp) if is_plain => row.set_stamp(stamp),
            Some(_) => row.set_stamp(0),
            None => Update::None,
        });
        if stamp.is_none() && known.is_some() {
            state.schedule(name, true);
        }
        drop(state);
        if !was_cached {
            self.cache.evict(&stream);
        }
        Ok(true)
    }

    fn finish_comparison(&self, uncompared: &mut Vec<Arc<[u8]>>) {
        uncompared.shrink_to_fit();
        let mut state = self.catalog.current();
        let is_listed =
            |row: &Row| !row.facts.is_deleted && state.expired.contains(&(row.id, row.life));
        let rows = state.index.rows().iter().filter(|it| is_listed(it.1));
        let (names, expired): (Vec<_>, _) = rows
            .map(|(name, row)| (text(name), (row.id, row.life)))
            .unzip();
        state.expired = expired;
        names.iter().for_each(|it| state.schedule(it, false));
        state.stage = Stage::Compared;
        drop(state);
        self.losses.count_lost_logs(&self.registry.all());
    }

    /// Lets checkpoints begin.
    pub(in crate::streams) fn resume(self: &Arc<Self>) -> Result<()> {
        let this = Arc::downgrade(self);
        let load = move || {
            let this = this.upgrade().ok_or(proglog::Error::Closed)?;
            let has_loaded = this.replay.load_next_replayed();
            this.store_lost_ends().map(|()| has_loaded)
        };
        self.journal
            .as_ref()
            .map_or(Ok(()), |it| it.resume(Box::new(load)))
    }

    /// Stores the alarms for tails that were set aside. After the next checkpoint, no replay would raise them again.
    pub(in crate::streams) fn store_lost_ends(&self) -> Result<()> {
        if self.replay.take_lost_ends() {
            self.load_catalog(Stage::Read)?;
            self.catalog.store_changes();
        }
        Ok(())
    }
}
