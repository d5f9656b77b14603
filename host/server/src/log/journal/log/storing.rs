//! Writes a log's tail to its own files: in the two steps of a checkpoint, or through its engine.
//!
//! A checkpoint writes to closed logs natively. Opening each in the sandbox instead costs 20 % of the rate in the
//! `1k-streams` benchmark of `make bench-server`.

use std::path::{Path, PathBuf};

use proglog::embed::LogEnd;
use proglog_engine::home::CONFIG_FILE;

use super::JournaledLog;
use crate::{
    Error, ErrorKind, Outcome, Result, ServerError,
    log::{
        NoPolicy, TAIL_FILE,
        journal::staging::{Files, Written},
        locked::LockedLog,
    },
    storage::home::disk::{Disk, failed},
};

impl JournaledLog<'_> {
    /// The first step of a checkpoint. Returns `true` if it wrote the tail to the closed log's files, and `false` if
    /// the tail is already durable there. If `syncs` is false, the caller must sync the file system.
    pub(in crate::log::journal) fn write_tail(&self, syncs: bool) -> Outcome<bool> {
        // Check before locking too, to avoid waiting for slow work such as a cut, which has already stored the tail.
        if !self.log.view().has_tail() {
            return Ok(false);
        }
        self.log.locked(|locked| {
            if !self.log.view().has_tail() {
                return Ok(false);
            }
            match self.try_to_write(locked, syncs) {
                Ok(true) => return Ok(true),
                Err(ServerError::Log(error)) => locked.writer.fail(&error),
                _ => {}
            }
            store_or_fail(locked).map(|()| false)
        })
    }

    fn try_to_write(&self, locked: &mut LockedLog<'_>, syncs: bool) -> Outcome<bool> {
        if locked.writer.open.is_some() {
            return Ok(false);
        }
        let (disk, opening) = (&*self.journal.disk, self.journal.opening());
        self.load(locked, opening)?;
        let Some(staging) = &mut locked.writer.staging else {
            return Ok(false);
        };
        if staging.written.is_some() {
            return Err(Error::new(ErrorKind::Io, "a write took too long").into());
        }
        let (frames, description) = {
            let view = self.log.view().borrow();
            (view.tail.joined(), view.tail.description.clone())
        };
        let end = match staging.files {
            Files::Closed(end) => end,
            _ => LogEnd::default(),
        };
        // Overwrite the description only if the journal has the new one: a power cut may tear the file.
        let files = locked.writer.policy.files()?;
        let extension = end.extension(&frames, &files.options());
        let Some(extension) = extension.filter(|_| staging.is_described || description.is_none())
        else {
            return Ok(false);
        };
        let (store, config) = (
            self.path.join(end.store_name()),
            self.path.join(CONFIG_FILE),
        );
        let is_new = staging.files == Files::Missing;
        let mut changed = Vec::new();
        let mut write = || {
            if is_new {
                disk.create_directory(self.path)?;
            }
            if let Some(description) = &description {
                let new = config.with_extension("json.new");
                files.replace_description(&mut || match is_new {
                    true => disk.write_unsynced(&config, description),
                    false => disk
                        .write_unsynced(&new, description)
                        .and_then(|()| disk.rename(&new, &config)),
                })?;
                changed.extend([config.clone(), self.path.to_owned()]);
            }
            if is_new {
                disk.write_unsynced(&store, &frames)?;
                disk.write_unsynced(&self.path.join(end.index_name()), &[])?;
                changed.extend(self.path.parent().map(Path::to_owned));
            } else if !frames.is_empty() {
                disk.append(&store, end.store_bytes(), &frames)?;
            }
            Ok(())
        };
        write().map_err(|error| failed("write to", self.path, &error))?;
        changed.insert(0, store);
        sync_each(disk, &changed, syncs)?;
        (staging.files, staging.opening) = (Files::Closed(end), opening);
        staging.written = Some(Box::new(Written {
            extension,
            description,
        }));
        Ok(true)
    }

    /// The second step of a checkpoint: indexes the frames written by [`JournaledLog::write_tail`], and drops them from
    /// the tail. If the sync failed, stores the tail through the engine instead, whose recovery rewrites the files.
    pub(in crate::log::journal) fn confirm_tail(
        &self,
        synced: &Result<()>,
        syncs: bool,
    ) -> Outcome<()> {
        self.log.locked(|locked| {
            let synced = synced.clone();
            let confirmed = synced.and_then(|()| self.try_to_confirm(locked, syncs));
            match confirmed.inspect_err(|error| locked.writer.fail(error)) != Ok(true)
                && self.log.view().has_tail()
            {
                true => store_or_fail(locked),
                false => Ok(()),
            }
        })
    }

    fn try_to_confirm(&self, locked: &mut LockedLog<'_>, syncs: bool) -> Result<bool> {
        let Some(staging) = &mut locked.writer.staging else {
            return Ok(false);
        };
        let (Some(written), Files::Closed(end)) = (staging.written.take(), staging.files) else {
            return Ok(false);
        };
        let extension = &written.extension;
        if !extension.entries.is_empty() {
            let index = self.path.join(end.index_name());
            let disk = &*self.journal.disk;
            let appended = disk.append(&index, end.index_bytes(), &extension.entries);
            appended.map_err(|error| failed("write to", &index, &error))?;
            sync_each(disk, &[index], syncs)
                .inspect_err(|_| mark_index_unsynced(disk, self.path, extension.end))?;
        }
        staging.files = Files::Closed(extension.end);
        // The stored frames are freed outside the view's lock.
        let (_stored, described) = self.log.view().change(|view| {
            view.opening = staging.opening;
            let stored = view.tail.take_below(extension.end.next_offset());
            let is_written = view.tail.description == written.description;
            (stored, view.tail.description.take_if(|_| is_written))
        });
        if described.is_some()
            && let Ok(files) = locked.writer.policy.files()
        {
            files.description_stored();
        }
        Ok(true)
    }

    /// Rewrites the index through the engine. Call it if the file system's sync fails after [`JournaledLog::confirm_tail`].
    pub(in crate::log::journal) fn rewrite_index(&self) -> Outcome<()> {
        self.log.locked(|locked| {
            let files = locked.writer.staging.as_ref().map(|it| it.files);
            let Some(Files::Closed(end)) = files else {
                return Ok(());
            };
            mark_index_unsynced(&*self.journal.disk, self.path, end);
            store_or_fail(locked)
        })
    }

    /// Stores the tail of a log that is being deleted, so that its journal entries can be voided. If its stores cannot take
    /// the tail and `may_be_dropped` is set, records the deletion in the journal instead, and saves the tail in [`TAIL_FILE`] or
    /// else with `save_apart`.
    pub(crate) fn store_own_tail(
        &self,
        may_be_dropped: bool,
        save_apart: impl FnOnce(&[u8]) -> Result<()>,
    ) -> Outcome<()> {
        self.log.locked(|locked| {
            if !self.log.view().has_tail() {
                return Ok(());
            }
            if !may_be_dropped {
                return locked.ready().map(drop);
            }
            // On a full disk, write nothing: the tail could use up the spare space that the removal needs.
            let Self { journal, home, .. } = *self;
            if !journal.is_out_of_space() && locked.ready().is_ok() {
                return Ok(());
            }
            let can_return = !journal.is_out_of_space()
                && !matches!(journal.disk.exists(&self.path.join(CONFIG_FILE)), Ok(false));
            let frames = self.log.view().borrow().tail.joined();
            let mut is_saved = can_return && home.backend.write(TAIL_FILE, &frames).is_ok();
            let log = self.log.this.upgrade().ok_or(ServerError::Bug)?;
            journal.delete(&log, self.member)?;
            // Do this only now, so that no such file ever belongs to a stream that still exists.
            if can_return && !is_saved {
                let saved = save_apart(&frames).inspect_err(|error| {
                    tracing::warn!(
                        "{home} is deleted, and its newest records cannot be brought back: {error}"
                    );
                });
                is_saved = saved.is_ok();
            }
            locked.writer.staging = None;
            // The files lack the dropped tail, so stop serving reads from them.
            locked.drop_engine();
            locked.writer.policy = Box::new(NoPolicy);
            locked.unpublish();
            if !is_saved {
                // Keep the rest from being brought back. Ignore errors: a deletion must work in a failing directory.
                let _ = home.withdraw_config(&*journal.disk);
            }
            Ok(())
        })
    }
}

/// Stores the tail through the engine. On an error, marks the log as failed, so that it cannot fill the journal.
fn store_or_fail(locked: &mut LockedLog<'_>) -> Outcome<()> {
    let stored = locked.ready().map(drop);
    if let Err(ServerError::Log(error)) = &stored {
        locked.writer.fail(error);
    }
    stored
}

/// Syncs files and directories, unless a sync of the whole file system will follow.
fn sync_each(disk: &dyn Disk, paths: &[PathBuf], is_needed: bool) -> Result<()> {
    let mut paths = paths.iter().filter(|_| is_needed);
    paths.try_for_each(|path| {
        disk.sync(path)
            .map_err(|error| failed("sync", path, &error))
    })
}

/// Appends one byte to the last index, so that recovery rewrites it (see `FORMAT.md`). After a failed sync, index
/// entries may exist only in the page cache. If they were lost, damage to their records would look like a torn write.
fn mark_index_unsynced(disk: &dyn Disk, path: &Path, end: LogEnd) {
    // Ignore errors: the caller already handles the failed sync.
    let _ = disk.append(&path.join(end.index_name()), end.index_bytes(), &[0]);
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, mpsc::channel},
        thread,
        time::Duration,
    };

    use proglog::Options;
    use proglog_engine::numbers::StreamId;

    use crate::{
        EngineKind, Home,
        limits::reserve::Reserve,
        log::{Journal, JournalLimits, ServedLog},
    };

    #[tokio::test]
    async fn a_checkpoint_does_not_wait_for_a_busy_log_without_a_tail() {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::directory(EngineKind::Native, directory.path());
        let reserve = Arc::new(Reserve::new(home.clone(), 0));
        let journal =
            Journal::new(&home, Options::new(), JournalLimits::default(), reserve).unwrap();
        let log = ServedLog::held_back(home, journal.member(StreamId(1), "busy"));
        let (written, has_written) = channel();
        thread::scope(|scope| {
            let _truncating = log.try_lock_writer().unwrap();
            scope.spawn(|| written.send(log.journaled().unwrap().write_tail(false).ok()));
            assert_eq!(
                has_written.recv_timeout(Duration::from_secs(10)),
                Ok(Some(false))
            );
        });
    }
}
