//! Removes deleted and expired streams.
//!
//! A deletion or an expiry happens when its mark is stored in the stream's log, so it is ordered among the appends.
//! Whichever server sees that mark erases the stream, or records it as deleted while it has forks.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Instant,
};

use proglog_engine::{
    catalog::Removal,
    joined::lost_race,
    numbers::{Era, StreamId},
};

use super::{
    Clustered,
    forks::{self, Released},
    inherited_trace, storage_of,
};
use crate::{
    Engine, Error, ErrorKind, Outcome, Result, ServerError, lock,
    log::{Cursor, Need, check_edition, rewritable},
    metadata::config::{Config, home_of},
    storage::home::{CONFIG_FILE, until_won},
    streams::{Stream, clock::trace::Absence, erasure::empty_log},
};

impl Clustered {
    pub(crate) fn delete(&self, name: &str, ends: Option<&[Cursor]>) -> Outcome<()> {
        let mut is_marked = false;
        until_won(|| {
            let stream = match self.get_confirmed(name, Need::end()) {
                // The end of a damaged stream is unknown, so no condition on it holds.
                Err(error)
                    if error.log_kind() == Some(ErrorKind::Corrupt)
                        && (ends.is_none() || is_marked) =>
                {
                    let home = home_of(self.home(), name)?;
                    home.backend.discard(StreamId(0))?;
                    lock(&self.registry.damaged).remove(&home.to_string());
                    self.registry.cached(name).inspect(|it| self.forget(it));
                    return Ok(());
                }
                found => found?,
            };
            let era = self.home().era();
            match stream.log().clustered()?.end_at(ends) {
                Err(ServerError::NoSuchStream) => return Err(lost_race().into()),
                marked => marked?,
            }
            is_marked = true;
            match self.releasing_sources(|it| self.finish_removal(&stream, false, era, it)) {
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
    pub(super) fn finish_removal(
        &self,
        stream: &Arc<Stream>,
        recount: bool,
        ended_in: Option<Era>,
        released: &mut Released,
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
                storage_of(home).erase_if(version)?;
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
                    && let Err(ServerError::Log(error)) = stream.erase_records()
                    && error.kind() != ErrorKind::NotFound
                {
                    tracing::warn!(
                        "stream {:?}: {error}; its records are erased later",
                        stream.config.name
                    );
                }
                if is_released {
                    released.push(Arc::clone(&stream.config));
                }
                return Ok(());
            }
            Ok(false) => self.release_source(&stream.config, released),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
        }
        Err(ServerError::NoSuchStream)
    }

    /// Stops charging a cached, deleted stream to its owner once that owner has no forks of it.
    pub(super) fn recount(&self, name: &str, released: &mut Released) -> Outcome<()> {
        let deleted = self.registry.cached(name).filter(|it| it.is_deleted());
        deleted.map_or(Ok(()), |it| self.finish_removal(&it, true, None, released))
    }

    pub(in crate::streams) fn absence(&self, name: &str) -> Outcome<Option<Absence>> {
        let Some(removed) = self.storage().catalog().removed(name)? else {
            return Ok(None);
        };
        Ok(Some(Absence {
            removed_life: removed.life.max(inherited_trace::last_life(self.home())?),
            removal: removed.was_deleted.then_some(Removal::Deleted),
        }))
    }
}

impl Stream {
    /// Fails with [`ErrorKind::NotFound`] if the storage has lost the deletion. The error makes the stream reload.
    fn check_still_deleted(&self) -> Result<()> {
        let confirm = || self.log().clustered()?.confirm(Instant::now(), false);
        let is_deleted = match (!self.is_deleted()).then(confirm) {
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

    /// Erases the records of a deleted stream. Any server may do so at the same time.
    fn erase_records(&self) -> Outcome<()> {
        let log = self.log();
        until_won(|| {
            log.clustered()?.follow_deleted()?;
            log.inspect(|engine, _| Ok(self.empty_if_deleted(engine)?))
        })?;
        Ok(self.file.update(|it| it.is_erased = it.is_deleted)?)
    }

    /// Empties the log, unless the storage has lost the deletion. Fails as a lost race if it loses commits meanwhile.
    fn empty_if_deleted(&self, engine: &dyn Engine) -> Result<()> {
        let home = self.file.home();
        let Some(log) = rewritable(engine) else {
            return empty_log(home, engine, |file| home.backend.remove(file));
        };
        let edition = log.edition();
        if !self.file.read()?.is_deleted {
            let message = format!("{home} was restored");
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        empty_log(home, engine, |file| {
            let version = home.version()?;
            check_edition(engine, edition)?;
            log.remove_file_if(file, version)
        })?;
        check_edition(engine, edition)
    }
}
