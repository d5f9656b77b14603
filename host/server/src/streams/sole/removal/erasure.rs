//! Erases the records of a removed stream that has forks. Each fork has its own copy of what it inherited, so only
//! `stream.json` must stay: it keeps the name in use, and links the forks to each other.
//!
//! A single server keeps the records for as long as those of any removed stream. Joined servers erase them at once.

use std::sync::{Arc, PoisonError, atomic::Ordering::SeqCst};

use proglog::Options;

use crate::{
    Engine, Error, ErrorKind, Home, Mode, Outcome, Result,
    home::{CONFIG_FILE, disk::failed, until_won},
    served::{check_edition, rewritable},
    streams::{Config, GAPS_FILE, METADATA_FILES, Stream, Streams},
};

impl Streams {
    /// Erases the deleted ones of these streams whose time is over, and newer ones while the disk is low.
    pub(in crate::streams) fn erase_due(&self, streams: &[Arc<Stream>]) {
        let is_due = |stream: &&Arc<Stream>| {
            let removed_ms = stream.file.with(|it| it.removed_ms).unwrap_or(0);
            let is_oldest = || {
                self.removed_files
                    .oldest_ms()
                    .is_none_or(|it| it >= removed_ms)
            };
            // On NATS, no removed stream is kept.
            let is_kept = self.home().disk.is_some() && !stream.is_erased();
            !is_kept || self.is_kept_enough(removed_ms) || is_oldest() && self.is_disk_low()
        };
        let deleted = (streams.iter()).filter(|it| it.is_deleted() && !it.is_empty.load(SeqCst));
        for stream in deleted.filter(is_due) {
            let _no_stop = self.removing.read().unwrap_or_else(PoisonError::into_inner);
            if let Some(_claim) = self.claims.try_claim(&[&stream.config.name])
                && !self.is_stopping()
                && self.is_named(stream)
                && let Err(error) = self.with_space(|| self.erase(stream))
            {
                self.note_failure(&error);
            }
        }
    }

    /// Erases a deleted stream of a single server. The caller must have claimed its name. Safe to retry.
    pub(super) fn erase(&self, stream: &Stream) -> Outcome<()> {
        let (log, home) = (stream.log(), stream.file.home());
        let _alone = log.pause_maintenance();
        // Store the flag first: a stream with only some of its files must not be brought back.
        if !stream.is_erased() {
            stream.file.update(|it| it.is_erased = true)?;
        }
        // Ignore errors: the records are being deleted.
        let _ = log.close();
        erase_files(self.home(), home)?;
        stream.file.usage.iter().for_each(|it| it.set(0));
        stream.is_empty.store(true, SeqCst);
        Ok(())
    }
}

impl Stream {
    /// Erases the records of a deleted stream on joined servers. Any server may do so at the same time.
    pub(in crate::streams) fn erase_joined(&self) -> Outcome<()> {
        let log = self.log();
        until_won(|| {
            log.follow_deleted()?;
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

/// Makes `home`, on the server in `server`, a copy of the erased stream with this configuration.
pub(crate) fn erase_copy(server: &Home, home: &Home, config: &Config) -> Result<()> {
    let mut config = config.clone();
    config.binding = None;
    match Config::read(home)? {
        Some(copy) if copy.is_erased || copy.id != config.id => Ok(()),
        Some(_) if home.backend.path().is_some() => {
            config.write(home).and_then(|()| erase_files(server, home))
        }
        Some(_) => erase_files(server, home).and_then(|()| config.write(home)),
        None => {
            let unfinished = Home::of(home.backend.begin(config.id)?);
            unfinished.open(Mode::Write, Options::new())?.close()?;
            config.write(&unfinished)?;
            home.backend.finish(config.id)
        }
    }
}

/// Erases all that is in a stream's home, except its configuration. In a cluster, an empty log stays.
fn erase_files(server: &Home, home: &Home) -> Result<()> {
    let Some((disk, path)) = server.disk.as_ref().zip(home.backend.path()) else {
        let options = Options::new().durability(proglog::Durability::Written);
        let log = home.open(Mode::Write, options)?;
        return empty_log(home, &*log, |file| home.backend.remove(file)).and(log.close());
    };
    home.backend.check_in_charge()?;
    let erase = || {
        for name in disk.names(path)?.iter().filter(|it| *it != CONFIG_FILE) {
            disk.remove(&path.join(name))?;
        }
        disk.sync_directory(path)
    };
    erase().map_err(|error| failed("empty", path, &error))
}

/// Removes the records of a stream in a cluster, and then the metadata about them.
fn empty_log(home: &Home, log: &dyn Engine, remove: impl Fn(&str) -> Result<()>) -> Result<()> {
    log.truncate_before(log.next_offset()?)?;
    let files = METADATA_FILES.iter().filter(|it| !it.is_of_server);
    for file in files.map(|it| it.name).chain([GAPS_FILE]) {
        if file != CONFIG_FILE && home.backend.read_start(file, 0)?.is_some() {
            remove(file)?;
        }
    }
    Ok(())
}
