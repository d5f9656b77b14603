//! Finds a stream by its name: in memory, or else in its own files.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use proglog_engine::catalog::Removal;

use super::catalog::Occasion;
use crate::{
    ErrorKind, Home, Outcome, Result, ServerError, lock,
    served::ServedLog,
    streams::{
        Config, Stream, Streams, accounts::UNMEASURED, expiry::GRACE_MAX, home_of,
        registry::named::Named, stream::Origin,
    },
};

impl Streams {
    /// Returns a stream that clients can use. Blocks only if the stream has left memory since it was [loaded](Streams::load).
    pub(crate) fn get(&self, name: &str) -> Outcome<Arc<Stream>> {
        self.check_not_replaced()?;
        let Some(stream) = self.try_to_find(name)? else {
            return Err(self
                .damage_of(name)
                .map_or(ServerError::NoSuchStream, ServerError::Log));
        };
        match (stream.is_leaving(), stream.is_expired()) {
            (false, false) => Ok(stream),
            (true, false) if !stream.is_deleted() => Err(ServerError::Leaving(
                Arc::<ServedLog>::downgrade(&stream.log()),
            )),
            _ if self.has_forks(&stream) => Err(ServerError::Deleted),
            _ => Err(ServerError::NoSuchStream),
        }
    }

    /// Returns what [`Streams::get`] would, if that is a stream that needs no [load](Streams::load). Looks the name up only once.
    pub(crate) fn get_loaded(&self, name: &str, is_use: bool) -> Option<Arc<Stream>> {
        self.check_not_replaced().ok()?;
        (self.cached(name)).filter(|it| !(it.is_ending() || is_use && self.must_store_use(it)))
    }

    /// Returns the stream with this name if it is in memory, even if it has expired or is being deleted.
    pub(crate) fn cached(&self, name: &str) -> Option<Arc<Stream>> {
        self.named().get(name).cloned()
    }

    /// Like [`Streams::cached`], but a single server also loads a stream of its catalog. Skips one that is known to be damaged.
    pub(in crate::streams) fn try_to_find(&self, name: &str) -> Result<Option<Arc<Stream>>> {
        let may_exist = || self.own_catalog().is_some_and(|it| it.may_have(name));
        match self.cached(name) {
            None if may_exist() && self.damage_of(name).is_none() => self.load_stream(name),
            cached => Ok(cached),
        }
    }

    /// Like [`Streams::try_to_find`], for callers that treat an unreadable stream as missing.
    pub(in crate::streams) fn find(&self, name: &str) -> Option<Arc<Stream>> {
        self.try_to_find(name).ok().flatten()
    }

    /// Returns whether a request to a single server must call [`Streams::load`] on a blocking thread before it goes on.
    pub(crate) fn must_load(&self, name: &str, is_use: bool) -> bool {
        let Some(stream) = self.cached(name) else {
            // On NATS, no other program adds streams.
            let may_exist = self.home().disk.is_some()
                || self.own_catalog().is_some_and(|it| it.may_have(name));
            return may_exist && self.damage_of(name).is_none();
        };
        stream.is_ending() && !self.has_known_fork(&stream)
            || is_use && self.must_store_use(&stream)
    }

    /// Brings a stream into a single server's memory. Set `is_use` if the request renews its time to live.
    pub(crate) fn load(&self, name: &str, is_use: bool) -> Outcome<()> {
        let Some((stream, own)) = self.load_stream(name)?.zip(self.own_catalog()) else {
            return Ok(());
        };
        if stream.is_ending() {
            // The answer depends on whether it has forks.
            self.load_forks_of(&stream)?;
        } else if is_use && self.must_store_use(&stream) {
            stream.log().touch();
            own.note_use(&stream);
            // Ignore errors: the next start then distrusts all uses.
            let _ = own.store(Occasion::Use);
        }
        Ok(())
    }

    /// Returns whether a stream could expire early, if it were used now and the server were killed. Grace covers most streams.
    fn must_store_use(&self, stream: &Stream) -> bool {
        let is_at_risk = |ttl| {
            ttl > GRACE_MAX.as_secs() || stream.unused_for().is_some_and(|it| it.as_secs() >= ttl)
        };
        stream
            .file
            .with(|it| it.expiry.ttl_seconds)
            .is_some_and(is_at_risk)
            && self
                .own_catalog()
                .is_some_and(|it| it.lacks_use(&stream.config.name))
            && !stream.is_ending()
    }

    /// Returns a single server's stream, and reads its configuration if it is not in memory. Corrects the catalog by that.
    pub(in crate::streams) fn load_stream(&self, name: &str) -> Result<Option<Arc<Stream>>> {
        let (Some(own), Ok(home)) = (self.own_catalog(), home_of(self.home(), name)) else {
            return Ok(self.cached(name));
        };
        let refusal = self.journal_error.as_ref().or(self.held_back.get(name));
        refusal.cloned().map_or(Ok(()), Err)?;
        loop {
            let named = self.named();
            if named.contains_key(name)
                || named.building(name).is_some()
                || self.settings.is_closed.load(SeqCst)
            {
                return Ok(named.get(name).cloned());
            }
            let ticket = named.ticket(name);
            drop(named);
            // Believe a last use only while the files are as this server left them.
            if own.is_overdue(name) {
                self.stamp_of(&home)
                    .inspect(|&it| _ = own.compare(name, it));
            }
            let read = self.read_config(name, &home);
            let mut named = self.named();
            if named.ticket(name) != ticket {
                continue;
            }
            let config = match read {
                Err(error) if error.kind() != ErrorKind::Corrupt => return Err(error),
                read => self
                    .note_damage(&home, read)
                    .inspect_err(|_| own.note_damage(name))?,
            };
            let Some(config) = config else {
                own.remove(name, None);
                return Ok(None);
            };
            let stream = self.stored_stream(config, home, Origin::Files);
            self.register_in(&mut named, &stream, false);
            return Ok(Some(stream));
        }
    }

    fn read_config(&self, name: &str, home: &Home) -> Result<Option<Config>> {
        let place = self.home().disk.as_ref().zip(home.backend.path());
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
            self.own_catalog()?
                .with_row(name, |it| it.facts.is_deleted && it.stamp != 0)
        };
        if let Some((disk, path)) = place.filter(|_| config.is_deleted)
            && (config.removed_ms.is_none() || is_known() != Some(true))
        {
            // Earlier releases stored no time.
            config.removed_ms.get_or_insert(self.wall_ms());
            // They also drop this flag.
            config.is_erased |= crate::streams::metadata::lost::has_no_store(&**disk, path);
            // Rewrite the file: a killed server may not have synced it. Ignore errors: the disk may be full.
            if let Some(_claim) = self
                .claims
                .try_claim(&[name])
                .filter(|_| self.cached(name).is_none())
            {
                let _ = config.write(home);
            }
        }
        Ok(Some(config))
    }

    /// Builds the [`Stream`] for a stored stream. Records its life number, and charges it to its owner.
    pub(in crate::streams) fn stored_stream(
        &self,
        mut config: Config,
        home: Home,
        origin: Origin,
    ) -> Arc<Stream> {
        self.settings.clock.note_life(config.lives.latest());
        let recalled = self.own_catalog().and_then(|it| it.recall(&config));
        let (resting, usage) = recalled.unzip();
        let (accounts, is_fork) = (&self.settings.accounts, config.fork.is_some());
        let charge = || Some(accounts.count(config.owner.as_mut()?, is_fork, UNMEASURED));
        let usage = usage.flatten().or_else(charge);
        Stream::new(config, home, &self.settings, origin, (usage, resting))
    }

    /// Puts a single server's new or changed stream into its memory and its catalog.
    pub(in crate::streams) fn register(&self, stream: &Arc<Stream>) {
        self.register_in(&mut self.named(), stream, true);
    }

    pub(in crate::streams) fn register_in(
        &self,
        named: &mut Named,
        stream: &Arc<Stream>,
        is_changed: bool,
    ) {
        named.insert(stream);
        self.own_catalog().inspect(|it| it.add(stream, is_changed));
    }

    /// Drops a single server's removed stream from its memory and its catalog.
    pub(in crate::streams) fn unregister(&self, name: &str, cause: Removal) {
        let mut named = self.named();
        named.remove(name);
        self.own_catalog()
            .inspect(|it| it.remove(name, Some(cause)));
    }

    /// Notes whether a stream's configuration can be read. An outage says nothing about that.
    pub(in crate::streams) fn note_damage<T>(&self, home: &Home, read: Result<T>) -> Result<T> {
        let mut damaged = lock(&self.damaged);
        match &read {
            Ok(_) if damaged.is_empty() => {}
            Ok(_) => drop(damaged.remove(&home.to_string())),
            Err(error) if error.kind() == ErrorKind::Unavailable => {}
            Err(error) => drop(damaged.insert(home.to_string(), error.clone())),
        }
        read
    }

    /// Returns the error that makes the named stream unreadable, if any. A failure to list the streams also counts.
    pub(in crate::streams) fn damage_of(&self, name: &str) -> Option<crate::Error> {
        let damaged = lock(&self.damaged);
        let of = |home: &Home| damaged.get(&home.to_string());
        let found = (!damaged.is_empty())
            .then(|| of(&home_of(self.home(), name).ok()?).or(of(self.home())));
        found.flatten().or(self.journal_error.as_ref()).cloned()
    }

    pub(in crate::streams) fn source_of(&self, stream: &Stream) -> Option<Arc<Stream>> {
        let fork = stream.config.fork.as_ref()?;
        self.find(&fork.from).filter(|it| it.config.id == fork.id)
    }

    /// A joined server does not know all forks, but it keeps a deleted stream only if forks exist.
    pub(in crate::streams) fn has_forks(&self, source: &Stream) -> bool {
        (self.own_catalog()).is_none_or(|it| it.has_fork(source.config.id, |it| !it.is_damaged))
    }
}
