//! Writes a log's tail to its own files: in the two steps of a checkpoint, or through its engine.
//!
//! A checkpoint writes to closed logs natively. Opening each in the sandbox instead costs 20 % of the rate in the
//! `1k-streams` benchmark of `make bench-server`.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use proglog::LogEnd;
use proglog_engine::home::CONFIG_FILE;

use crate::{
    Engine, Error, ErrorKind, Outcome, Result, ServerError,
    home::disk::{Disk, failed},
    lock,
    served::{
        ServedLog, TAIL_FILE,
        policy::NoPolicy,
        writer::{Files, Writer, Written},
    },
};

impl ServedLog {
    /// The first step of a checkpoint. Returns `true` if it wrote the tail to the closed log's files, and `false` if
    /// the tail is already durable there. If `syncs` is false, the caller must sync the file system.
    pub(in crate::served) fn write_tail(&self, syncs: bool) -> Outcome<bool> {
        // Check before locking too, to avoid waiting for slow work such as a cut, which has already stored the tail.
        let writer = self.has_tail().then(|| lock(&self.writer));
        let Some(mut writer) = writer.filter(|_| self.has_tail()) else {
            return Ok(false);
        };
        let writer = &mut *writer;
        match self.try_to_write(writer, syncs) {
            Ok(true) => return Ok(true),
            Err(ServerError::Log(error)) => writer.fail(&error),
            _ => {}
        }
        self.store_or_fail(writer).map(|()| false)
    }

    /// Stores the tail through the engine. On an error, marks the log as failed, so that it cannot fill the journal.
    fn store_or_fail(&self, writer: &mut Writer) -> Outcome<()> {
        let stored = self.ready(writer).map(drop);
        if let Err(ServerError::Log(error)) = &stored {
            writer.fail(error);
        }
        stored
    }

    fn try_to_write(&self, writer: &mut Writer, syncs: bool) -> Outcome<bool> {
        let Some((member, _, path)) = self.journaled().filter(|_| writer.open.is_none()) else {
            return Ok(false);
        };
        let (disk, opening) = (&*member.journal.disk, member.journal.opening());
        self.load(writer, opening)?;
        let Some(staging) = &mut writer.staging else {
            return Ok(false);
        };
        if staging.written.is_some() {
            return Err(Error::new(ErrorKind::Io, "a write took too long").into());
        }
        let (frames, description) = {
            let view = self.view.borrow();
            (view.tail.joined(), view.tail.description.clone())
        };
        let end = match staging.files {
            Files::Closed(end) => end,
            _ => LogEnd::default(),
        };
        // Overwrite the description only if the journal has the new one: a power cut may tear the file.
        let files = writer.policy.files()?;
        let extension = end.extension(&frames, &files.options());
        let Some(extension) = extension.filter(|_| staging.is_described || description.is_none())
        else {
            return Ok(false);
        };
        let (store, config) = (path.join(end.store_name()), path.join(CONFIG_FILE));
        let is_new = staging.files == Files::Missing;
        let mut changed = Vec::new();
        let mut write = || {
            if is_new {
                disk.create_directory(path)?;
            }
            if let Some(description) = &description {
                let new = config.with_extension("json.new");
                files.replace_description(&mut || match is_new {
                    true => disk.write_unsynced(&config, description),
                    false => disk
                        .write_unsynced(&new, description)
                        .and_then(|()| disk.rename(&new, &config)),
                })?;
                changed.extend([config.clone(), path.to_owned()]);
            }
            if is_new {
                disk.write_unsynced(&store, &frames)?;
                disk.write_unsynced(&path.join(end.index_name()), &[])?;
                changed.extend(path.parent().map(Path::to_owned));
            } else if !frames.is_empty() {
                disk.append(&store, end.store_bytes(), &frames)?;
            }
            Ok(())
        };
        write().map_err(|error| failed("write to", path, &error))?;
        changed.insert(0, store);
        sync_each(disk, &changed, syncs)?;
        (staging.files, staging.opening) = (Files::Closed(end), opening);
        staging.written = Some(Box::new(Written {
            extension,
            description,
        }));
        Ok(true)
    }

    /// The second step of a checkpoint: indexes the frames written by [`ServedLog::write_tail`], and drops them from
    /// the tail. If the sync failed, stores the tail through the engine instead, whose recovery rewrites the files.
    pub(in crate::served) fn confirm_tail(&self, synced: &Result<()>, syncs: bool) -> Outcome<()> {
        let writer = &mut *lock(&self.writer);
        let synced = synced.clone();
        let confirmed = synced.and_then(|()| self.try_to_confirm(writer, syncs));
        match confirmed.inspect_err(|error| writer.fail(error)) != Ok(true) && self.has_tail() {
            true => self.store_or_fail(writer),
            false => Ok(()),
        }
    }

    fn try_to_confirm(&self, writer: &mut Writer, syncs: bool) -> Result<bool> {
        let (Some((member, _, path)), Some(staging)) = (self.journaled(), &mut writer.staging)
        else {
            return Ok(false);
        };
        let (Some(written), Files::Closed(end)) = (staging.written.take(), staging.files) else {
            return Ok(false);
        };
        let extension = &written.extension;
        if !extension.entries.is_empty() {
            let index = path.join(end.index_name());
            let disk = &*member.journal.disk;
            let appended = disk.append(&index, end.index_bytes(), &extension.entries);
            appended.map_err(|error| failed("write to", &index, &error))?;
            sync_each(disk, &[index], syncs)
                .inspect_err(|_| mark_index_unsynced(disk, path, extension.end))?;
        }
        staging.files = Files::Closed(extension.end);
        // The stored frames are freed outside the view's lock.
        let (_stored, described) = self.change_view(|view| {
            view.opening = staging.opening;
            let stored = view.tail.take_below(extension.end.next_offset());
            let is_written = view.tail.description == written.description;
            (stored, view.tail.description.take_if(|_| is_written))
        });
        if described.is_some()
            && let Ok(files) = writer.policy.files()
        {
            files.description_stored();
        }
        Ok(true)
    }

    /// Rewrites the index through the engine. Call it if the file system's sync fails after [`ServedLog::confirm_tail`].
    pub(in crate::served) fn rewrite_index(&self) -> Outcome<()> {
        let writer = &mut *lock(&self.writer);
        let files = writer.staging.as_ref().map(|it| it.files);
        let (Some((member, _, path)), Some(Files::Closed(end))) = (self.journaled(), files) else {
            return Ok(());
        };
        mark_index_unsynced(&*member.journal.disk, path, end);
        self.store_or_fail(writer)
    }

    /// Durably creates the directory of a log that may exist only in the journal.
    pub(in crate::served) fn make_directory(&self) -> Outcome<()> {
        let is_needed = self.view.borrow().tail.description.is_some();
        let journaled = self.journaled().filter(|_| is_needed);
        Ok(journaled.map_or(Ok(()), |(member, _, path)| {
            member.journal.make_directory(path)
        })?)
    }

    /// Stores the tail durably through the open engine. After an error the engine is closed, so that only recovery
    /// touches its files again.
    pub(in crate::served) fn store_tail(
        &self,
        writer: &mut Writer,
        engine: &dyn Engine,
    ) -> Outcome<()> {
        let tail = self.view.borrow().tail.clone();
        let home = self.home().ok_or(ServerError::Bug)?;
        if let Err(error) = tail.store(engine, home) {
            writer.fail(&error);
            self.drop_engine(writer);
            return Err(error.into());
        }
        self.change_tail(std::mem::take);
        Ok(())
    }

    /// Stores the tail of a log that is being deleted, so that its journal entries can be voided. If its stores cannot take
    /// the tail and `may_be_dropped` is set, records the deletion in the journal instead, and saves the tail in [`TAIL_FILE`] or
    /// else with `save_apart`.
    pub(crate) fn store_own_tail(
        self: &Arc<Self>,
        may_be_dropped: bool,
        save_apart: impl FnOnce(&[u8]) -> Result<()>,
    ) -> Outcome<()> {
        let writer = &mut *lock(&self.writer);
        let Some((member, home, path)) = self.journaled().filter(|_| self.has_tail()) else {
            return Ok(());
        };
        if !may_be_dropped {
            return self.ready(writer).map(drop);
        }
        // On a full disk, write nothing: the tail could use up the spare space that the removal needs.
        let journal = &member.journal;
        if !journal.is_out_of_space() && self.ready(writer).is_ok() {
            return Ok(());
        }
        let can_return = !journal.is_out_of_space()
            && !matches!(journal.disk.exists(&path.join(CONFIG_FILE)), Ok(false));
        let frames = self.view.borrow().tail.joined();
        let mut is_saved = can_return && home.backend.write(TAIL_FILE, &frames).is_ok();
        journal.delete(self, member)?;
        // Do this only now, so that no such file ever belongs to a stream that still exists.
        if can_return && !is_saved {
            let saved = save_apart(&frames).inspect_err(|error| {
                tracing::warn!(
                    "{home} is deleted, and its newest records cannot be brought back: {error}"
                );
            });
            is_saved = saved.is_ok();
        }
        writer.staging = None;
        // The files lack the dropped tail, so stop serving reads from them.
        self.drop_engine(writer);
        writer.policy = Box::new(NoPolicy);
        self.unpublish(writer);
        if !is_saved {
            // Keep the rest from being brought back. Ignore errors: a deletion must work in a failing directory.
            let _ = home.backend.remove(CONFIG_FILE);
        }
        Ok(())
    }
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
    use std::{sync::mpsc::channel, thread, time::Duration};

    use proglog::{Log, Options};

    use super::*;

    #[tokio::test]
    async fn a_checkpoint_does_not_wait_for_a_busy_log_without_a_tail() {
        let directory = tempfile::tempdir().unwrap();
        let engine: Box<dyn Engine> =
            Box::new(Log::open(directory.path(), Options::new()).unwrap());
        let (log, (written, has_written)) = (
            ServedLog::shared(Arc::new(engine), Box::new(NoPolicy), None),
            channel(),
        );
        thread::scope(|scope| {
            let _cutting = lock(&log.writer);
            scope.spawn(|| written.send(log.write_tail(false).ok()));
            assert_eq!(
                has_written.recv_timeout(Duration::from_secs(10)),
                Ok(Some(false))
            );
        });
    }
}
