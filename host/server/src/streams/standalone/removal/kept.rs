//! Lists, brings back, redacts and erases the removed streams whose records a server still keeps.
//!
//! A removed stream with forks stays in its place. Any other is in [`RemovedFiles`](super::files::RemovedFiles).
//!
//! If the clock is set back, removed streams can be kept for longer, and their listed time of removal can be too late.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, atomic::Ordering::SeqCst};

use proglog::Offset;
use serde::Serialize;

use super::{
    StreamRemover,
    files::{Held, RemovedFiles},
    space::RemovalSpace,
};
use crate::{
    Error, ErrorKind, Home, Outcome, ServerError,
    log::{Journal, ServedLog, TAIL_FILE, Tail},
    metadata::{config::Config, lost},
    storage::{directory::Entry, home::RemovedName},
    streams::{
        Settings, Stream,
        accounts::{Usage, stored_bytes},
        registry::Registry,
        standalone::{
            Foundation,
            cache::StreamCache,
            catalog::{CatalogLoader, LossDetector, OwnCatalog},
            lifecycle::Lifecycle,
            lookup::Lookup,
            replay::StreamReplay,
        },
        stream::{Commits, Origin},
    },
};

/// A removed stream that can be brought back.
#[derive(Serialize)]
pub(crate) struct KeptStream {
    pub(crate) name: String,
    pub(crate) removed_ms: u64,
    /// `None` if its files cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bytes: Option<u64>,
}

/// A removed stream's log, while a redaction changes it.
pub(in crate::streams) struct Apart<'a> {
    log: Arc<ServedLog>,
    _held: Held<'a>,
}

impl Drop for Apart<'_> {
    fn drop(&mut self) {
        // Ignore errors: the redaction is durable, or has failed.
        let _ = self.log.close();
    }
}

/// Serves the requests for removed streams.
pub(crate) struct KeptStreams {
    settings: Arc<Settings>,
    registry: Arc<Registry>,
    catalog: Arc<OwnCatalog>,
    journal: Option<Arc<Journal>>,
    removed_files: Arc<RemovedFiles>,
    space: Arc<RemovalSpace>,
    losses: Arc<LossDetector>,
    cache: Arc<StreamCache>,
    replay: Arc<StreamReplay>,
    lookup: Arc<Lookup>,
    remover: Arc<StreamRemover>,
    loader: Arc<CatalogLoader>,
    lifecycle: Arc<Lifecycle>,
    /// Read-locked during a redaction. Write-locked while a stream is brought back, which the redaction would miss.
    redacting: RwLock<()>,
}

impl KeptStreams {
    #[expect(clippy::too_many_arguments, reason = "one for each component below")]
    pub(in crate::streams) fn new(
        base: &Foundation,
        space: &Arc<RemovalSpace>,
        losses: &Arc<LossDetector>,
        cache: &Arc<StreamCache>,
        replay: &Arc<StreamReplay>,
        lookup: &Arc<Lookup>,
        remover: &Arc<StreamRemover>,
        loader: &Arc<CatalogLoader>,
        lifecycle: &Arc<Lifecycle>,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings: Arc::clone(&base.settings),
            registry: Arc::clone(&base.registry),
            catalog: Arc::clone(&base.catalog),
            journal: base.journal.clone(),
            removed_files: Arc::clone(&base.removed_files),
            space: Arc::clone(space),
            losses: Arc::clone(losses),
            cache: Arc::clone(cache),
            replay: Arc::clone(replay),
            lookup: Arc::clone(lookup),
            remover: Arc::clone(remover),
            loader: Arc::clone(loader),
            lifecycle: Arc::clone(lifecycle),
            redacting: RwLock::default(),
        })
    }

    /// Returns the first kept streams after the name `after` that have the prefix and are `visible`, and whether there
    /// are more. Returns over `limit` only to keep the streams of one name together.
    pub(in crate::streams) fn list_kept(
        &self,
        (prefix, after, limit): (&str, &str, usize),
        visible: impl Fn(&str) -> bool,
    ) -> Outcome<(Vec<KeptStream>, bool)> {
        self.loader.load_forks()?;
        let is_wanted = |name: &str| name.starts_with(prefix) && name > after && visible(name);
        let mut found: Vec<(String, u64, Home)> = Vec::new();
        self.removed_files
            .visit_from(prefix.max(after), |name, removed| {
                let is_full = found.len() > limit && found.last().is_some_and(|it| *it.0 != **name);
                if is_wanted(name) && !is_full {
                    found.push((
                        name.to_string(),
                        removed.removed_ms,
                        self.removed_files.home_of(removed),
                    ));
                }
                name.starts_with(prefix) && !is_full
            });
        let in_place = self.registry.all().into_iter().filter_map(|it| {
            let removed_ms = self
                .kept_since(&it)
                .filter(|_| is_wanted(&it.config.name))?;
            Some((it.config.name.clone(), removed_ms, it.file.home().clone()))
        });
        found.extend(in_place);
        found.sort_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1)));
        let last = found.get(limit.saturating_sub(1)).map(|it| it.0.clone());
        let count = found.partition_point(|it| last.as_ref().is_none_or(|last| it.0 <= *last));
        let has_more = found.len() > limit;
        let describe = |(name, removed_ms, home)| KeptStream {
            name,
            removed_ms,
            bytes: stored_bytes(&self.settings.home, &home).ok(),
        };
        Ok((
            found.into_iter().take(count).map(describe).collect(),
            has_more,
        ))
    }

    /// Brings back the stream of this name that was removed at `removed_ms`, or last. Drops an expiry time that has
    /// passed. The caller must have claimed the name.
    pub(in crate::streams) fn undelete(
        &self,
        name: &str,
        removed_ms: Option<u64>,
    ) -> Outcome<Arc<Stream>> {
        let home = self.lookup.home_for(name)?;
        let is_wanted = |ms: u64| removed_ms.is_none_or(|it| it == ms);
        let present = self.without_ending(name)?;
        if present
            .as_deref()
            .and_then(|it| self.kept_since(it))
            .is_none()
            && self.removed_files.named(name).is_empty()
        {
            return Err(not_kept());
        }
        let _no_redaction = (self.redacting.write()).unwrap_or_else(PoisonError::into_inner);
        if let Some(old) = present
            .as_ref()
            .filter(|it| self.kept_since(it).is_some_and(is_wanted))
        {
            return self.undelete_in_place(old);
        }
        let removed = self
            .removed_files
            .named(name)
            .into_iter()
            .rfind(|it| is_wanted(it.removed_ms));
        let (held, mut config) = self.hold(removed)?;
        match present {
            // A restore has replaced the stream by an earlier state. The forks belong to both.
            Some(present) if present.is_deleted() && present.config.id == config.id => {
                // Ignore errors: the next opening recovers the log.
                let _ = present.log().close();
                self.remover
                    .finish_removals(&[&present])
                    .pop()
                    .transpose()?;
            }
            Some(present) if present.is_leaving() => return Err(ServerError::NameInUse),
            None if self.lookup.damage_of(name).is_none() => {}
            _ => {
                let message = "another stream has this name now; delete that one first, and then choose this one by the \
                    time of its removal (--removed-at, or removed_ms)";
                return Err(ServerError::protocol(409, "exists", message));
            }
        }
        let usage = self.reserve_again(&mut config, &held.home)?;
        let is_orphan = (config.fork.as_ref())
            .is_some_and(|fork| self.catalog.with_row(&fork.from, |it| it.id) != Some(fork.id));
        config.ancestor = config.ancestor.or(held.ancestor().filter(|_| is_orphan));
        if self.revive(&mut config) || is_orphan {
            config.write(&held.home)?;
        }
        // Without this, a replay could repeat a deletion that is in the journal.
        self.replay.void_entries(&[name])?;
        self.registry.named().set_building(name, Some(config.id));
        let moved = held.move_to(&home);
        if moved.is_err() && Config::read(&home).ok().flatten().is_none() {
            self.registry.named().set_building(name, None);
            moved.clone()?;
        }
        let stream = self.register_again(config, home, usage);
        Ok(moved.map(|()| stream)?)
    }

    fn undelete_in_place(&self, old: &Stream) -> Outcome<Arc<Stream>> {
        let (mut config, home) = (Config::clone(&old.current()), old.file.home().clone());
        let is_charged = old.file.usage.as_ref().is_some_and(|it| !it.is_released());
        let mut usage = match is_charged {
            true => None,
            false => self.reserve_again(&mut config, &home)?,
        };
        self.revive(&mut config);
        old.file.update(|it| it.clone_from(&config))?;
        // Ignore errors: the next opening recovers the log.
        let _ = old.log().close();
        if is_charged {
            old.file.release_usage();
            usage = self.settings.accounts.count_stored(&mut config);
        }
        Ok(self.register_again(config, home, usage))
    }

    /// Charges a removed stream to its owner. Fails if that would exceed a limit.
    fn reserve_again(&self, config: &mut Config, home: &Home) -> Outcome<Option<Arc<Usage>>> {
        (self.settings.accounts)
            .reserve(config, stored_bytes(&self.settings.home, home).unwrap_or(0))
    }

    /// Clears all that would remove a stream again at once. Returns whether there was any.
    fn revive(&self, config: &mut Config) -> bool {
        let before = config.clone();
        (config.is_deleted, config.removed_ms) = (false, None);
        if config
            .expiry
            .at_ms()
            .is_some_and(|it| it <= self.settings.clock.wall_ms())
        {
            config.expiry.expires_at = None;
        }
        *config != before
    }

    fn register_again(&self, config: Config, home: Home, usage: Option<Arc<Usage>>) -> Arc<Stream> {
        self.settings.clock.note_life(config.lives.latest());
        let stream = self
            .cache
            .new_stream(config, home, Origin::Files, (usage, None));
        self.cache.register(&stream);
        let others = self.removed_files.named(&stream.config.name).into_iter();
        let others = others.map(|it| self.removed_files.home_of(it));
        let others = Vec::from_iter(others.map(|home| Entry { home }));
        self.losses
            .note_replaced(&stream.config.name, &lost::removals(&others));
        self.space.store_trace();
        self.catalog.store_changes();
        stream
    }

    /// Erases the records of all removed streams of this name now. The caller must have claimed the name.
    pub(in crate::streams) fn erase_kept(&self, name: &str) -> Outcome<()> {
        self.lookup.check_not_replaced()?;
        let deleted = self.without_ending(name)?.filter(|it| it.is_deleted());
        let removed = self.removed_files.erasable(name);
        let deleted = deleted.filter(|it| !it.is_empty.load(SeqCst));
        if deleted.is_none() && removed.is_empty() {
            return Err(not_kept());
        }
        self.space.with_space(|| {
            deleted.map_or(Ok(()), |it| self.remover.erase(&it))?;
            self.space.store_trace();
            self.removed_files.sync()?;
            removed
                .into_iter()
                .try_for_each(|it| self.removed_files.delete(it))?;
            Ok(self.removed_files.sync()?)
        })?;
        // The journal may still have the streams' last records.
        Ok(self.journal.iter().try_for_each(|it| it.checkpoint())?)
    }

    pub(in crate::streams) fn nameless_removals(&self) -> Outcome<Vec<String>> {
        self.loader.load_forks()?;
        Ok(self.removed_files.nameless())
    }

    /// Returns the stream of this name that was removed last, for a redaction. The caller must have claimed the name.
    pub(in crate::streams) fn last_kept(&self, name: &str) -> Outcome<Option<Arc<Stream>>> {
        if let Some(in_place) = self.without_ending(name)? {
            return Ok(Some(in_place));
        }
        let Some(removed) = self.removed_files.named(name).pop() else {
            return Ok(None);
        };
        let home = self.removed_files.home_of(removed);
        Ok(Config::read(&home)?
            .map(|it| self.cache.new_stream(it, home, Origin::Files, (None, None))))
    }

    /// Keeps the files of a stream that is not served in place until the result is dropped, and then closes its log.
    /// Fails if the stream was removed or brought back since it was found.
    pub(in crate::streams) fn hold_apart(&self, stream: &Stream) -> Outcome<Apart<'_>> {
        let home = stream.file.home().clone();
        let held = Entry { home }
            .removed()
            .and_then(|it| self.removed_files.hold(it));
        let held = held.ok_or(ServerError::Busy)?;
        held.take_tail()?;
        Ok(Apart {
            log: stream.log(),
            _held: held,
        })
    }

    /// Calls `change` with a removed stream that is not in its place. Another stream may have its name and its id.
    pub(in crate::streams) fn change_removed<T>(
        &self,
        removed: RemovedName,
        change: impl FnOnce(&Stream) -> Outcome<T>,
    ) -> Outcome<T> {
        let (held, config) = self.hold(Some(removed))?;
        // Bypass the journal, whose entries belong to the stream that has the name now.
        let (home, commits) = (held.home.clone(), Commits::Standalone(None));
        let stream = Stream::new(
            config,
            home,
            &self.settings,
            commits,
            Origin::Files,
            (None, None),
        );
        let _apart = Apart {
            log: stream.log(),
            _held: held,
        };
        change(&stream)
    }

    /// Returns the stream of this name, after removing it if it has expired or its deletion has begun. A stream with
    /// forks stays.
    fn without_ending(&self, name: &str) -> Outcome<Option<Arc<Stream>>> {
        self.loader.load_forks()?;
        let ending = self
            .lookup
            .try_to_find(name)?
            .filter(|it| self.lookup.is_ending(it));
        ending.map_or(Ok(()), |it| {
            self.space.with_space(|| self.lifecycle.remove(&it))
        })?;
        Ok(self.lookup.find(name))
    }

    /// Holds the files of a removed stream, and completes its log.
    fn hold(&self, removed: Option<RemovedName>) -> Outcome<(Held<'_>, Config)> {
        let held = removed
            .and_then(|it| self.removed_files.hold(it))
            .ok_or_else(not_kept)?;
        let config = Config::read(&held.home)?.ok_or_else(not_kept)?;
        held.take_tail()?;
        if held.home.backend.read_start(TAIL_FILE, 0)?.is_some() {
            let log = self.settings.open(&held.home, &config, Offset(0))?;
            Tail::store_saved(&*log, &held.home)?;
            log.close()?;
        }
        Ok((held, config))
    }

    /// Returns when a stream was removed, if it is kept in its place. That makes it the last of its name.
    fn kept_since(&self, stream: &Stream) -> Option<u64> {
        if !stream.is_deleted() || stream.file.home().backend.path().is_none() {
            return None;
        }
        let removed_ms = stream
            .file
            .with(|it| it.removed_ms.filter(|_| !it.is_erased))?;
        Some(
            self.removed_files
                .after_last_removal(&stream.config.name, removed_ms),
        )
    }

    /// Keeps streams from being brought back until the guard is dropped.
    pub(in crate::streams) fn pause_undeletion(&self) -> RwLockReadGuard<'_, ()> {
        self.redacting
            .read()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

pub(in crate::streams) fn not_kept() -> ServerError {
    let message = "no such removed stream is kept; `proglog list --removed` shows those that are";
    Error::new(ErrorKind::NotFound, message).into()
}
