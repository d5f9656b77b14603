//! Finds a stream by its name, and brings it up to date with the shared storage.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use proglog_engine::{joined::lost_race, numbers::StreamId};

use super::{Clustered, forks::Released};
use crate::{
    Error, ErrorKind, Home, Outcome, ServerError,
    log::Need,
    metadata::config::{Config, home_of},
    storage::home::until_won,
    streams::{Stream, stream::Origin},
};

/// How long a stream's log must be absent to count as lost. NATS may list a new log late, and a concurrent request may
/// put an erased stream back into the cache.
const MISSING_AFTER: Duration = Duration::from_secs(2);

impl Clustered {
    /// Returns a cached stream that clients can use.
    pub(crate) fn get(&self, name: &str) -> Outcome<Arc<Stream>> {
        match self.registry.cached(name) {
            // A deleted stream stays only while it has forks.
            Some(stream) if stream.is_deleted() => Err(ServerError::Deleted),
            Some(stream) if stream.is_leaving() => Err(stream.leaving()),
            Some(stream) => Ok(stream),
            None => {
                Err((self.registry.damage_of(name))
                    .map_or(ServerError::NoSuchStream, ServerError::Log))
            }
        }
    }

    /// Like [`Clustered::get`], but first confirms the stream.
    pub(in crate::streams) fn get_confirmed(&self, name: &str, need: Need) -> Outcome<Arc<Stream>> {
        let _pin = self.pin(name);
        self.confirm(name, need)?;
        self.get(name)
    }

    /// Refreshes the cached stream and its bounds from the shared storage. Removes the stream if it has expired.
    pub(crate) fn confirm(&self, name: &str, need: Need) -> Outcome<()> {
        self.releasing_sources(|released| self.confirm_one(name, need, released))
    }

    /// Like [`Clustered::confirm`], but leaves the stream's source to the caller.
    pub(super) fn confirm_one(
        &self,
        name: &str,
        mut need: Need,
        released: &mut Released,
    ) -> Outcome<()> {
        let mut without_log: Option<(StreamId, Instant)> = None;
        until_won(|| {
            let cached = self.registry.cached(name);
            let is_fresh = cached.is_none();
            let Some(stream) = cached.map_or_else(|| self.read_stream(name), |it| Ok(Some(it)))?
            else {
                return Ok(());
            };
            let examined = self.examine(&stream, need, released);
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

    /// Reads and caches the stream that has this name now.
    pub(crate) fn read_stream(&self, name: &str) -> Outcome<Option<Arc<Stream>>> {
        home_of(self.home(), name).map_or(Ok(None), |it| self.read_stream_in(it))
    }

    pub(super) fn read_stream_in(&self, home: Home) -> Outcome<Option<Arc<Stream>>> {
        let config = self.registry.note_damage(&home, Config::read(&home))?;
        Ok(config.map(|it| self.cache_stored(it, home)))
    }

    fn cache_stored(&self, mut config: Config, home: Home) -> Arc<Stream> {
        self.settings.clock.note_life(config.lives.latest());
        self.registry.cached(&config.name).unwrap_or_else(|| {
            let usage = self.settings.accounts.count_stored(&mut config);
            self.cache(self.new_stream(config, home, Origin::Files, usage))
        })
    }

    /// Drops an erased stream from the cache.
    pub(super) fn forget(&self, stream: &Arc<Stream>) {
        let mut named = self.registry.named();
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
