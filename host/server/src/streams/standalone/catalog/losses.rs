//! Notices the streams and files that vanish without a removal, and remembers them until they are back or given up.
//!
//! The catalog is stored late, so it may have the row of a stream that was removed on purpose. The stream's renamed directory or the
//! trace shows that, and `RemovalSpace::store_trace` stores the catalog before such a directory is deleted.
//!
//! A stream's newest files, summary or first segment can disappear unnoticed if that coincides with a crash, a start, or a command on its
//! directory. A mirror keeps its copy of such a summary only until the stream is redacted or compacted, or the summary is withdrawn.

use std::{
    collections::HashSet,
    mem,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{
            AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use super::{
    Inventory, OwnCatalog, Stage, Update,
    index::text,
    marks::is_marked,
    presence::{MissingStream, Presence},
};
use crate::{
    Error, Home, lock,
    log::READERS_FILE,
    metadata::{
        checkpoint,
        lost::{self, Removals},
        manifest,
    },
    metrics::METRICS,
    storage::home::CONFIG_FILE,
    streams::{Settings, Stream, registry::Registry, standalone::Foundation},
};

/// A stream counts as busy for this long after a request.
const QUIET: Duration = Duration::from_secs(5);
/// Further losses are only counted, so that a missing disk does not flood the log.
const LOGGED_MAX: usize = 100;

impl OwnCatalog {
    /// Returns whether a whole stream has vanished.
    pub(in crate::streams) fn is_lost(&self, name: &str) -> bool {
        lock(&self.state)
            .index
            .get(name)
            .is_some_and(|it| it.inventory.lacks_stream())
    }

    /// Replaces a row's inventory, and reports new losses.
    pub(in crate::streams) fn revise(
        &self,
        name: &str,
        revise: impl FnOnce(Inventory) -> Inventory,
    ) {
        let index = &mut lock(&self.state).index;
        let is_logged = index.lost.len() < LOGGED_MAX;
        index.edit(name, |row| {
            let now = revise(row.inventory);
            let before = mem::replace(&mut row.inventory, now);
            if let Some(loss) = now
                .loss(name)
                .filter(|_| is_logged && now.lost & !before.lost != 0)
            {
                METRICS.report_damage("catalog", &lost::vanished(&loss));
            }
            if before == now {
                Update::None
            } else {
                Update::Store
            }
        });
    }
}

/// Compares the streams' files with their inventories, and reports what is lost or unreadable.
pub(crate) struct LossDetector {
    settings: Arc<Settings>,
    registry: Arc<Registry>,
    catalog: Arc<OwnCatalog>,
    /// Collects errors during the start. Later ones are logged.
    found_unreadable: Mutex<Option<Vec<String>>>,
    /// Set if the directory began as an incomplete snapshot.
    inherited_lack: OnceLock<String>,
    /// The number of streams that have lost all their stores.
    lost_logs: AtomicUsize,
}

impl LossDetector {
    pub(in crate::streams) fn new(base: &Foundation) -> Arc<Self> {
        Arc::new(Self {
            settings: Arc::clone(&base.settings),
            registry: Arc::clone(&base.registry),
            catalog: Arc::clone(&base.catalog),
            found_unreadable: Mutex::default(),
            inherited_lack: OnceLock::default(),
            lost_logs: AtomicUsize::default(),
        })
    }

    /// Returns the cause of the condition `streams_lost`.
    pub(crate) fn streams_lost(&self) -> Option<String> {
        let index = &lock(&self.catalog.state).index;
        let Some(name) = index.lost.first().map(|it| text(it)) else {
            return self.inherited_lack.get().cloned();
        };
        let (count, first) = (index.lost.len(), index.get(&name)?.inventory.loss(&name)?);
        Some(
            lost::vanished(&format!(
                "files of {count} of the streams are missing, which `proglog verify` lists: {first}"
            ))
            .to_string(),
        )
    }

    /// Handles a name without a stream. Until the streams are listed, a removal cannot be told from a loss.
    pub(in crate::streams) fn note_absence(&self, name: &str) {
        if self.settings.home.disk.is_none() || self.catalog.stage() >= Stage::Listed {
            self.judge_absence(name, &Removals::new());
        }
    }

    /// Drops the row of a stream without files, or marks it as lost. The caller must hold `Registry::named`.
    pub(in crate::streams) fn judge_absence(&self, name: &str, removed: &Removals) {
        let state = lock(&self.catalog.state);
        let is_current = state.had_streams || state.stage == Stage::Compared;
        let row = state
            .index
            .get(name)
            .filter(|_| self.settings.home.disk.is_some());
        let missing = row.map(|it| MissingStream::of(it, is_current, removed));
        drop(state);
        // Misplaced streams stay in memory, so they never get here.
        match missing.map(|it| it.presence(name, &HashSet::new(), &self.settings.clock)) {
            Some(Presence::Lost) => {
                self.catalog.revise(name, Inventory::without_stream);
                // Followers of changes keep their copy of an unreadable stream.
                self.catalog.change(name, |state| {
                    state.index.edit(name, |row| {
                        row.usage = None;
                        match mem::replace(&mut row.is_damaged, true) {
                            true => Update::None,
                            false => row.forget_files(),
                        }
                    });
                });
            }
            presence => {
                if presence == Some(Presence::Unknown) {
                    tracing::warn!(
                        "stream {name:?} is gone; unless another program has removed it, restore it from a backup"
                    );
                }
                self.catalog.remove(name, None);
            }
        }
    }

    /// Updates an unloaded stream's inventory from its files. Returns `false` if the stream may have vanished or returned.
    pub(in crate::streams) fn examine(&self, name: &str, home: &Home) -> bool {
        let ticket = self.registry.named().ticket(name);
        let state = lock(&self.catalog.state);
        let row = state
            .index
            .get(name)
            .filter(|it| state.stage >= Stage::Listed && !it.facts.is_deleted);
        let (Some(row), Some((disk, path))) = (row, self.settings.home.locate(home)) else {
            return true;
        };
        let (stored, has_changed) = (row.inventory, row.stamp == 0);
        let is_running = state.stage == Stage::Compared;
        let is_current = state.had_beginnings || is_running;
        let trims_itself = row.facts.has_retention;
        drop(state);
        let mut before = if is_current {
            stored
        } else {
            stored.without_beginning()
        };
        // Only while the server was stopped may the library have removed old segments.
        let required = match is_running {
            true => before.requiring_beginning(),
            false if is_current && has_changed => before.requiring_end(),
            false => before,
        };
        let mut found = required.renewed(disk, home);
        if found != Some(stored) && is_marked(disk, path) {
            before = before.without_removable();
            found = before.renewed(disk, home).map(Inventory::without_removable);
        }
        // Expect no file that a power cut could still take.
        found.take_if(|it| has_changed && it.exceeds(before) && disk.sync_directory(path).is_err());
        let named = self.registry.named();
        if named.ticket(name) == ticket && !named.contains_key(name) {
            let now = found.unwrap_or(before);
            if let Some((old, new)) = stored.first.zip(now.first).filter(|it| it.0 < it.1)
                && now.lost == 0
                && (is_current || !trims_itself && !now.has_summary())
            {
                tracing::warn!(
                    "stream {name:?} begins at offset {new} instead of {old}; unless those records were removed on purpose, restore it from a backup"
                );
            }
            self.catalog.revise(name, |_| now);
        }
        found.is_some() && !stored.lacks_stream()
    }

    /// Returns the inventory of a stream that leaves memory, if it needs a new one. `is_stamped` says that its files are final.
    pub(in crate::streams) fn final_inventory(
        &self,
        stream: &Stream,
        is_stamped: bool,
    ) -> Option<Inventory> {
        if let Some((_, now)) = self
            .examine_log(stream)
            .filter(|(before, now)| now.lost != before.lost)
        {
            self.catalog.revise(&stream.config.name, |_| now);
        }
        let (before, stamp) = self
            .catalog
            .with_row(&stream.config.name, |it| (it.inventory, it.stamp))?;
        let is_untouched = stamp != 0 && !stream.file.was_opened.load(SeqCst);
        if is_untouched && before.first.is_some() {
            return None;
        }
        let (before, disk) = (
            before.without_beginning(),
            self.settings.home.disk.as_deref()?,
        );
        let is_final = (is_stamped || is_untouched)
            && !stream.is_leaving()
            && self.catalog.stage() >= Stage::Listed;
        Some(
            is_final
                .then(|| before.renewed(disk, stream.file.home()))
                .flatten()
                .unwrap_or(before),
        )
    }

    /// Notes whether a stream in memory has its files.
    pub(in crate::streams) fn examine_loaded(&self, stream: &Stream) -> Option<()> {
        let path = stream
            .file
            .home()
            .backend
            .path()
            .filter(|_| !stream.file.may_lack_log.load(SeqCst))?;
        let disk = self.settings.home.disk.as_ref()?;
        let exists = disk.exists(&path.join(CONFIG_FILE)).ok()?;
        if !exists {
            self.settings.home.backend.check_in_charge().ok()?;
        }
        self.catalog.revise(&stream.config.name, |it| {
            match exists || stream.is_leaving() {
                true => it.with_stream(),
                false => it.without_stream(),
            }
        });
        let (before, mut now) = self.examine_log(stream)?;
        // The next append would outdate the stamp beside the summary.
        if now.exceeds(before) && stream.unused_for() < Some(QUIET) {
            now = now.without_summary();
        }
        // Expect no file that a power cut could still take.
        if now.exceeds(before) {
            disk.sync_directory(path).ok()?;
        }
        self.catalog.revise(&stream.config.name, |it| {
            if stream.is_leaving() { it } else { now }
        });
        Some(())
    }

    /// Returns the last and the present inventory of a stream in memory, unless its files are being changed.
    fn examine_log(&self, stream: &Stream) -> Option<(Inventory, Inventory)> {
        let (name, file, home) = (&stream.config.name, &stream.file, stream.file.home());
        let (disk, path) = self.settings.home.locate(home)?;
        if self.catalog.stage() < Stage::Listed
            || stream.is_leaving()
            || file.may_lack_log.load(SeqCst)
        {
            return None;
        }
        if file.has_lost_end.swap(false, SeqCst) {
            self.catalog.revise(name, Inventory::without_end);
        }
        let (log, before) = (
            stream.awake_log()?,
            self.catalog.with_row(name, |it| it.inventory)?,
        );
        // Only a recovery clears away what an interrupted cut has left.
        let is_recovered = before.first.is_some() || file.was_opened.load(SeqCst);
        let look = || {
            let is_steady = is_recovered && file.with(|it| it.cutting.is_none());
            before
                .requiring(&log.known_bounds().filter(|_| is_steady)?)
                .renewed(disk, home)
        };
        let look_again = || {
            if lost::has_no_store(disk, path) {
                file.check_stores(Some(disk)).ok()?;
            }
            look().filter(|_| {
                !is_marked(disk, path) && self.settings.home.backend.check_in_charge().is_ok()
            })
        };
        // Hold appends up only to confirm a loss.
        let now = log.between_changes(|| {
            look()
                .filter(|it| it.lost & !before.lost == 0)
                .or_else(|| log.between_commits(look_again))
        })?;
        let was_opened = file.was_opened.load(SeqCst);
        // Each flag is cleared once its file exists, because a new stream begins without these files.
        let was_missed = |name: &str| match name {
            checkpoint::FILE => file.has_missed_state.swap(false, SeqCst) && was_opened,
            READERS_FILE => log.reader.positions.take_miss(),
            _ => was_opened,
        };
        Some((before, now.after_writes(before, was_opened, was_missed)))
    }

    /// Keeps these removed directories from explaining a later loss of a stream that exists.
    pub(in crate::streams) fn note_replaced(&self, name: &str, removed: &Removals) {
        if let Some(Some(&found)) = self.catalog.with_row(name, |it| removed.get(&it.id)) {
            self.catalog.revise(name, |_| Inventory::after(found));
        }
    }

    pub(in crate::streams) fn count_lost_logs(&self, streams: &[Arc<Stream>]) {
        let is_lost = |it: &&Arc<Stream>| it.file.is_log_lost.load(Relaxed) && !it.is_leaving();
        self.lost_logs
            .store(streams.iter().filter(is_lost).count(), Relaxed);
    }

    pub(in crate::streams) fn report_unreadable(&self, error: &Error) {
        match &mut *lock(&self.found_unreadable) {
            Some(found) => found.push(error.to_string()),
            None => tracing::warn!("{error}"),
        }
    }

    /// Runs the server's start, and returns the errors that were reported meanwhile instead of logging them.
    pub(in crate::streams) fn collect_unreadable<T>(
        &self,
        start: impl FnOnce() -> T,
    ) -> (T, Vec<String>) {
        *lock(&self.found_unreadable) = Some(Vec::new());
        let started = start();
        (
            started,
            lock(&self.found_unreadable).take().unwrap_or_default(),
        )
    }

    pub(in crate::streams) fn is_starting(&self) -> bool {
        lock(&self.found_unreadable).is_some()
    }

    /// Raises the alarm if the directory began as an incomplete snapshot.
    pub(in crate::streams) fn note_inherited_lacks(&self) {
        // Ignore errors: the streams work without a manifest.
        if let Ok(Some(lack)) = manifest::note_lacks(&self.settings.home) {
            self.inherited_lack.get_or_init(|| lack);
        }
    }

    pub(in crate::streams) fn lost_logs(&self) -> usize {
        self.lost_logs.load(Relaxed)
    }
}
