//! The streams of a joined server. [`Streams::named`] is only a cache there, so each request first
//! [confirms](Streams::confirm) its stream against the shared storage.
//!
//! A deletion or an expiry happens when [`Mark::End`] is stored in the stream's log, so it is ordered among the appends.
//! Whichever server sees that mark erases the stream, or records it as deleted while it has forks.

pub(super) mod cache;
pub(super) mod changes;
mod forks;
pub(super) mod inherited_trace;
mod polling;
pub(super) mod redact;

use std::{
    num::NonZero,
    sync::{Arc, atomic::Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use proglog_engine::joined::{Mark, Tip, lost_race};

pub(super) use self::forks::{add_fork, finished_forks};
use super::{
    Config, Stream, Streams, clock::ServerClock, config_file::ConfigFile, home_of, stream::Origin,
};
use crate::{
    Engine, Error, ErrorKind, Home, Outcome, Result, ServerError,
    home::{CONFIG_FILE, until_won},
    lock,
    served::{Cursor, Need, check_edition},
};

/// How long a stream's log must be absent to count as lost. NATS may list a new log late, and a concurrent request may
/// put an erased stream back into the cache.
const MISSING_AFTER: Duration = Duration::from_secs(2);
const FAR_FROM_EXPIRY: Duration = Duration::from_secs(30);

impl Streams {
    pub(crate) fn is_joined(&self) -> bool {
        self.cache.is_some()
    }

    /// Like [`Streams::get`], but first confirms the stream.
    pub(crate) fn get_confirmed(&self, name: &str, need: Need) -> Outcome<Arc<Stream>> {
        let _pin = self.pin(name);
        self.confirm(name, need)?;
        self.get(name)
    }

    /// Refreshes the cached stream and its bounds from the shared storage. Removes the stream if it has expired. A
    /// single server only loads the stream.
    pub(crate) fn confirm(&self, name: &str, mut need: Need) -> Outcome<()> {
        if !self.is_joined() {
            return self.load(name, need.is_use);
        }
        let mut without_log: Option<(u64, Instant)> = None;
        until_won(|| {
            let cached = self.find(name);
            let is_fresh = cached.is_none();
            let Some(stream) = cached.map_or_else(|| self.read_stream(name), |it| Ok(Some(it)))?
            else {
                return Ok(());
            };
            let examined = self.examine(&stream, need);
            need.since = Instant::now();
            let Err(ServerError::NoSuchStream) = examined else {
                return examined;
            };
            self.forget(&stream);
            // Erasing removes the configuration before the log, so a configuration that outlasts its log means damage.
            without_log.take_if(|(id, _)| *id != stream.config.id);
            let (_, first_missed) = without_log.get_or_insert((stream.config.id, need.since));
            let missed = need.since - *first_missed;
            if is_fresh && missed >= MISSING_AFTER {
                let message = format!(
                    "the log of {} is missing; restore it, or delete the stream",
                    stream.file.home()
                );
                return Err(Error::new(ErrorKind::Corrupt, message).into());
            }
            thread::sleep(missed.min(MISSING_AFTER / 8));
            Err(lost_race().into())
        })
    }

    /// Refreshes a stream, and removes it if it has ended or expired. Fails with `NoSuchStream` once it is erased.
    fn examine(&self, stream: &Arc<Stream>, need: Need) -> Outcome<()> {
        if stream.is_deleted() {
            return self.finish_removal(stream, false, None);
        }
        let log = stream.log();
        let tip = log.confirm(need.since, need.with_metadata)?;
        if !tip.has_ended {
            let has_time = || !stream.time_left(Some(&tip)).is_zero();
            // Read the settings again before an expiry: another server may have just changed them.
            let has_changed = || stream.file.refresh().map(|()| has_time());
            if has_time() || has_changed().map_err(|it| log.unless_erased(it.into()))? {
                if need.is_use {
                    log.touch();
                    log.share_use(&tip, Duration::ZERO)?;
                }
                return Ok(());
            }
            // Mark conditionally, so that a concurrent use or change of the settings keeps the stream alive.
            match log.mark(Mark::End, Some(tip.version)) {
                // Do not expire a full log: it cannot store use marks, so it may only appear idle.
                Err(error) if error.log_kind() == Some(ErrorKind::Full) => return Ok(()),
                Err(ServerError::NoSuchStream) => return Err(lost_race().into()),
                marked => marked?,
            }
        }
        self.finish_removal(stream, false, None)
    }

    pub(super) fn delete_joined(&self, name: &str, ends: Option<&[Cursor]>) -> Outcome<()> {
        until_won(|| {
            let stream = match self.get_confirmed(name, Need::end()) {
                Err(error) if error.log_kind() == Some(ErrorKind::Corrupt) => {
                    let home = home_of(self.home(), name)?;
                    home.backend.discard(0)?;
                    lock(&self.damaged).remove(&home.to_string());
                    self.find(name).inspect(|it| self.forget(it));
                    return Ok(());
                }
                found => found?,
            };
            let era = self.home().era();
            match stream.log().end_at(ends) {
                Err(ServerError::NoSuchStream) => return Err(lost_race().into()),
                marked => marked?,
            }
            match self.finish_removal(&stream, false, era) {
                Err(ServerError::NoSuchStream) => self.forget(&stream),
                // Retry: the next attempt detects the damage earlier, and discards the stream.
                Err(error) if error.log_kind() == Some(ErrorKind::Corrupt) => {
                    return Err(lost_race().into());
                }
                finished => finished?,
            }
            Ok(())
        })
    }

    /// Erases a stream whose log has ended, and then fails with `NoSuchStream`. A stream with forks keeps its name
    /// and its configuration. When marking it, or if `recount` is set, also checks whether it still counts toward its
    /// owner's quota. `ended_in` is an era in which the log is known to have ended.
    fn finish_removal(
        &self,
        stream: &Arc<Stream>,
        recount: bool,
        ended_in: Option<u64>,
    ) -> Outcome<()> {
        let home = stream.file.home();
        stream.log().mark_deleted();
        let mut is_released = false;
        let is_kept: Result<bool> = until_won(|| {
            // Read the version first: a concurrent fork changes it, and so makes `erase_if` fail.
            let version = home.version()?;
            if home.backend.can_rewrite() && ended_in != home.era() {
                stream.check_still_deleted()?;
            }
            if !forks::has_fork(self.home(), home, |_| true)? {
                home.joined().map_or(Ok(()), |it| it.erase_if(version))?;
                return Ok(false);
            }
            let mut config = stream.file.read()?;
            // An owner cannot remove other tenants' forks, so a stream kept only for them does not count toward its
            // quota.
            let is_own = |fork: &Config| fork.owner == config.owner;
            is_released = (recount || !config.is_deleted)
                && config.owner.is_some()
                && !forks::has_fork(self.home(), home, is_own)?;
            config.owner.take_if(|_| is_released);
            if !std::mem::replace(&mut config.is_deleted, true) || is_released {
                home.write_json_if(CONFIG_FILE, &config, version)?;
            }
            stream.file.set(config);
            Ok(true)
        });
        match is_kept {
            Ok(true) => {
                stream.is_leaving.store(true, SeqCst);
                if !stream.is_erased()
                    && let Err(ServerError::Log(error)) = stream.erase_joined()
                    && error.kind() != ErrorKind::NotFound
                {
                    tracing::warn!(
                        "stream {:?}: {error}; its records are erased later",
                        stream.config.name
                    );
                }
                if is_released {
                    // Ignore errors: the source's next background check repeats this step.
                    let _ = self.confirm_deleted_source(&stream.config);
                }
                return Ok(());
            }
            // Ignore errors: the next request for the source finds the fork gone.
            Ok(false) => drop(self.release_source(&stream.config)),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
        }
        Err(ServerError::NoSuchStream)
    }

    /// Stops charging a cached, deleted stream to its owner once that owner has no forks of it.
    pub(super) fn recount(&self, name: &str) -> Outcome<()> {
        let deleted = self.find(name).filter(|it| it.is_deleted());
        deleted.map_or(Ok(()), |it| self.finish_removal(&it, true, None))
    }

    /// Reads and caches the stream that has this name now.
    pub(crate) fn read_stream(&self, name: &str) -> Outcome<Option<Arc<Stream>>> {
        let Ok(home) = home_of(self.home(), name) else {
            return Ok(None);
        };
        let config = self.note_damage(&home, Config::read(&home))?;
        Ok(config.map(|it| self.cache_stored(it, home)))
    }

    fn cache_stored(&self, config: Config, home: Home) -> Arc<Stream> {
        self.settings.clock.note_life(config.lives.latest());
        self.find(&config.name)
            .unwrap_or_else(|| self.cache(self.stored_stream(config, home, Origin::Files)))
    }

    /// Drops an erased stream from the cache.
    fn forget(&self, stream: &Arc<Stream>) {
        let mut named = self.named();
        if named.has(stream) {
            named.remove(&stream.config.name);
        }
        drop(named);
        let log = stream.log();
        log.mark_deleted();
        // Ignore errors: the records are gone.
        let _ = log.close();
        stream.file.release_usage();
    }
}

impl Stream {
    /// Fails with [`ErrorKind::NotFound`] if the storage has lost the deletion. The error makes the stream reload.
    fn check_still_deleted(&self) -> Result<()> {
        let is_deleted =
            match (!self.is_deleted()).then(|| self.log().confirm(Instant::now(), false)) {
                None => self.file.read()?.is_deleted,
                Some(Ok(tip)) => tip.has_ended,
                Some(Err(ServerError::Log(error))) => return Err(error),
                Some(Err(_)) => false,
            };
        let restored = || {
            Error::new(
                ErrorKind::NotFound,
                format!("{} was restored", self.file.home()),
            )
        };
        is_deleted.then_some(()).ok_or_else(restored)
    }

    /// Returns whether the stream is known to be more than [`FAR_FROM_EXPIRY`] away from expiring.
    pub(crate) fn is_far_from_expiry(&self) -> bool {
        let config = self.current();
        let is_far = |tip: Tip| {
            let (by_ttl, by_time) = self
                .settings
                .times_left(&config.expiry, tip.idle, tip.now_ms);
            by_ttl.min(by_time) > FAR_FROM_EXPIRY
        };
        config.expiry == Default::default() || self.log().aged_tip().is_some_and(is_far)
    }
}

/// Registers this server as one of several that share the storage. Does nothing in the home of a single server.
pub(super) fn join(server: &Home) -> Result<()> {
    (server.joined()).map_or(Ok(()), |it| {
        it.join(&|| {
            forks::add_all(server, it.catalog())?;
            inherited_trace::store(server, it.catalog())
        })
    })
}

/// Returns the [`Config::binding`] to the log with this identity. `None` on a single server.
pub(super) fn binding(home: &Home, identity: u64) -> Option<NonZero<u64>> {
    NonZero::new(home.joined()?.era() ^ identity)
}

impl ConfigFile {
    /// Updates [`Config::binding`] to match the log. The first server to open it after a cut or in a new era begins a
    /// life. Also restarts the time to live if the last use is unknown, as for a copy or a log from a single server.
    pub(super) fn bind(&self, engine: &dyn Engine, clock: &ServerClock) -> Result<()> {
        let Some(log) = engine.joined() else {
            return Ok(());
        };
        let edition = log.rewritable().map(|it| it.edition());
        let binding = match edition {
            Some(edition) => NonZero::new(edition.binding(log.identity())),
            None => binding(self.home(), log.identity()),
        };
        if self.get().binding == binding {
            return Ok(());
        }
        let (version, mut config) = (self.home().version()?, self.read()?);
        if config.binding != binding {
            // The log's end is stable here: no server appends until the binding is stored.
            if let Some(edition) = edition {
                check_edition(engine, edition)?;
                clock.note_era(edition.era);
            }
            let are_uses_known = edition.is_some() && config.binding.is_some();
            if !are_uses_known && !log.catch_up()? && config.expiry.ttl_seconds.is_some() {
                log.mark(Mark::Use, None)
                    .or_else(|error| match error.kind() {
                        ErrorKind::Full => Ok(()),
                        _ => Err(error),
                    })?;
            }
            config.begin_life(clock, log.published());
            config.binding = binding;
            self.home().write_json_if(CONFIG_FILE, &config, version)?;
        }
        self.set(config);
        Ok(())
    }
}
