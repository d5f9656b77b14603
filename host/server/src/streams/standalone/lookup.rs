//! Finds a stream by its name: in memory, or else in its own files.

use std::sync::{
    Arc,
    atomic::{
        AtomicBool,
        Ordering::{Relaxed, SeqCst},
    },
};

use super::{
    Foundation,
    cache::StreamCache,
    catalog::{LossDetector, OwnCatalog},
    replay::StreamReplay,
};
use crate::{
    Error, ErrorKind, Home, Outcome, Result, ServerError,
    metadata::config::{Config, home_of},
    streams::{Settings, Stream, registry::Registry},
};

/// Finds streams, and tells whether they have ended. It never removes one, and never waits for the catalog.
pub(crate) struct Lookup {
    pub(super) settings: Arc<Settings>,
    registry: Arc<Registry>,
    pub(super) catalog: Arc<OwnCatalog>,
    losses: Arc<LossDetector>,
    cache: Arc<StreamCache>,
    replay: Arc<StreamReplay>,
    /// Whether the server's directory was found replaced.
    is_replaced: AtomicBool,
}

impl Lookup {
    pub(super) fn new(
        base: &Foundation,
        losses: &Arc<LossDetector>,
        cache: &Arc<StreamCache>,
        replay: &Arc<StreamReplay>,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings: Arc::clone(&base.settings),
            registry: Arc::clone(&base.registry),
            catalog: Arc::clone(&base.catalog),
            losses: Arc::clone(losses),
            cache: Arc::clone(cache),
            replay: Arc::clone(replay),
            is_replaced: AtomicBool::default(),
        })
    }

    /// Returns a stream that clients can use. Blocks only if the stream has left memory since it was [loaded](super::Lifecycle::load).
    pub(in crate::streams) fn get(&self, name: &str) -> Outcome<Arc<Stream>> {
        self.check_not_replaced()?;
        let Some(stream) = self.try_to_find(name)? else {
            return Err(self
                .damage_of(name)
                .map_or(ServerError::NoSuchStream, ServerError::Log));
        };
        match (stream.is_leaving(), self.is_expired(&stream)) {
            (false, false) => Ok(stream),
            (true, false) if !stream.is_deleted() => Err(stream.leaving()),
            _ if self.has_forks(&stream) => Err(ServerError::Deleted),
            _ => Err(ServerError::NoSuchStream),
        }
    }

    /// Returns what [`Lookup::get`] would, if that is a stream that needs no [load](super::Lifecycle::load). Looks the name up only once.
    pub(crate) fn get_loaded(&self, name: &str, is_use: bool) -> Option<Arc<Stream>> {
        self.check_not_replaced().ok()?;
        (self.registry.cached(name))
            .filter(|it| !(self.is_ending(it) || is_use && self.must_store_use(it)))
    }

    /// Returns a stream from memory, or loads one that the catalog has, even if it is ending.
    /// Skips one that is known to be damaged.
    pub(super) fn try_to_find(&self, name: &str) -> Result<Option<Arc<Stream>>> {
        let may_exist = || self.catalog.may_have(name);
        match self.registry.cached(name) {
            None if may_exist() && self.damage_of(name).is_none() => self.load_stream(name),
            cached => Ok(cached),
        }
    }

    /// Like [`Lookup::try_to_find`], for callers that treat an unreadable stream as missing.
    pub(super) fn find(&self, name: &str) -> Option<Arc<Stream>> {
        self.try_to_find(name).ok().flatten()
    }

    /// Returns whether a request must call `Lifecycle::load` on a blocking thread before it goes on.
    pub(crate) fn must_load(&self, name: &str, is_use: bool) -> bool {
        let Some(stream) = self.registry.cached(name) else {
            // On NATS, no other program adds streams.
            let may_exist = self.settings.home.disk.is_some() || self.catalog.may_have(name);
            return may_exist && self.damage_of(name).is_none();
        };
        self.is_ending(&stream) && (!self.catalog.has_known_fork(&stream) || stream.may_get_grace())
            || is_use && self.must_store_use(&stream)
    }

    /// Returns a stream, and reads its configuration if it is not in memory. Corrects the catalog by that.
    pub(super) fn load_stream(&self, name: &str) -> Result<Option<Arc<Stream>>> {
        self.load_or(name, || self.losses.note_absence(name))
    }

    /// Calls `on_absence` if the stream has no files. No stream can be registered during that call.
    pub(super) fn load_or(
        &self,
        name: &str,
        on_absence: impl FnOnce(),
    ) -> Result<Option<Arc<Stream>>> {
        let Ok(home) = home_of(&self.settings.home, name) else {
            return Ok(self.registry.cached(name));
        };
        self.replay.load_replayed(name)?;
        loop {
            let named = self.registry.named();
            if named.contains_key(name)
                || named.building(name).is_some()
                || self.settings.is_closed.load(SeqCst)
            {
                return Ok(named.get(name).cloned());
            }
            let ticket = named.ticket(name);
            drop(named);
            // Believe a last use only while the files are as this server left them.
            if self.catalog.is_overdue(name) {
                self.catalog
                    .stamp_of(&home)
                    .inspect(|&it| _ = self.catalog.compare(name, it));
            }
            let read = self.read_config(name, &home);
            // Look before the log is opened, which could hide a loss.
            if let Ok(Some(config)) = &read
                && !config.is_deleted
                && self.catalog.with_row(name, |it| it.id) == Some(config.id)
            {
                self.losses.examine(name, &home);
            }
            let mut named = self.registry.named();
            if named.ticket(name) != ticket {
                continue;
            }
            let config = match read {
                Err(error) if error.kind() != ErrorKind::Corrupt => return Err(error),
                read => self
                    .registry
                    .note_damage(&home, read)
                    .inspect_err(|_| self.catalog.note_damage(name))?,
            };
            let Some(config) = config else {
                on_absence();
                return Ok(None);
            };
            let stream = self.cache.stored_stream(config, home);
            self.cache.register_in(&mut named, &stream, false);
            return Ok(Some(stream));
        }
    }

    fn read_config(&self, name: &str, home: &Home) -> Result<Option<Config>> {
        let place = self.settings.home.locate(home);
        let config = match Config::read(home)? {
            None if place.is_some_and(|(disk, path)| disk.identity(path).is_some()) => {
                Config::of_log(home)?
            }
            config => config,
        };
        let Some(mut config) = config.filter(|it| it.name == name) else {
            return Ok(None);
        };
        let is_known = || {
            self.catalog
                .with_row(name, |it| it.facts.is_deleted && it.stamp != 0)
        };
        if let Some((disk, path)) = place.filter(|_| config.is_deleted)
            && (config.removed_ms.is_none() || is_known() != Some(true))
        {
            // Earlier releases stored no time.
            config
                .removed_ms
                .get_or_insert(self.settings.clock.wall_ms());
            // They also drop this flag.
            config.is_erased |= crate::metadata::lost::has_no_store(disk, path);
            // Rewrite the file: a killed server may not have synced it. Ignore errors: the disk may be full.
            if let Some(_claim) = self
                .registry
                .claims
                .try_claim(&[name])
                .filter(|_| self.registry.cached(name).is_none())
            {
                let _ = config.write(home);
            }
        }
        Ok(Some(config))
    }

    pub(super) fn source_of(&self, stream: &Stream) -> Option<Arc<Stream>> {
        stream.source(|name| self.find(name))
    }

    /// A damaged fork counts only while a redaction waits, which would be forgotten with the fork's sources.
    pub(super) fn has_forks(&self, source: &Stream) -> bool {
        self.catalog.has_fork(source.config.id, |it| !it.is_damaged)
            || self.catalog.has_fork(source.config.id, |_| true) && self.awaits_fork(source)
    }

    fn awaits_fork(&self, stream: &Stream) -> bool {
        stream.file.with(|it| !it.waiting_redactions.is_empty())
            || self
                .source_of(stream)
                .is_some_and(|it| self.awaits_fork(&it))
    }

    /// Returns the error that makes the named stream unreadable, if any.
    pub(super) fn damage_of(&self, name: &str) -> Option<Error> {
        (self.registry.damage_of(name)).or_else(|| self.replay.error())
    }

    pub(in crate::streams) fn directory_replaced(&self) -> Option<String> {
        // Check only on a local disk. On NATS the check costs a request, and a replaced server stops anyway.
        let error = (self.settings.home.disk.as_ref())
            .and_then(|_| self.settings.home.backend.check_in_charge().err());
        self.is_replaced.store(error.is_some(), Relaxed);
        error.map(|it| it.to_string())
    }

    /// Fails if the server's directory is known to be replaced, which invalidates the cached state of its streams.
    pub(in crate::streams) fn check_not_replaced(&self) -> Outcome<()> {
        match self.is_replaced.load(Relaxed) {
            true => Ok(self.settings.home.backend.check_in_charge()?),
            false => Ok(()),
        }
    }

    /// Returns the home of a new stream, or the reason why no stream of this name can be created.
    pub(super) fn home_for(&self, name: &str) -> Outcome<Home> {
        self.check_not_replaced()?;
        self.replay.load_replayed(name)?;
        self.registry.home_for(name)
    }
}
