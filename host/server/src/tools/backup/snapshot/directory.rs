//! Writes a capture to a directory. Sealed stores become hard links where the file system allows that.
//!
//! The caller marks the directory as unfinished, so its files can be written in any order and share one sync.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, UNIX_EPOCH},
};

use proglog::{
    Offset,
    embed::system::{entry_path, open_for_metadata},
};
use proglog_engine::home::STREAMS;

use super::{
    capture::Outcomes,
    log::{Captured, Files, Output, Source},
    room::{Room, can_link, space_of},
    times::Times,
};
use crate::{
    Error, Home, Result,
    limits::{blocking, reserve::Space},
    metadata::{lost, manifest::SIGN},
    storage::{
        directory::remove_log,
        home::{
            SharedStores,
            disk::{Disk, failed},
        },
    },
    streams::{clock, standalone::removal::files::completed_trace},
    tools::shared_sync::SharedSync,
};

/// The number of copying threads when streams share one sync, and when each stream syncs separately.
const THREADS_SHARING: usize = 4;
const THREADS_SYNCING: usize = 32;
/// What the copy of a small stream takes.
const STREAM_SPACE: Space = Space {
    bytes: 16 << 10,
    inodes: 5,
};

/// The state that the logs of one copy share.
#[derive(Default)]
pub(crate) struct DirectoryWriter {
    /// Set if the copy must leave the reserve of the source's server alone.
    pub(super) room: Option<Room>,
    /// Whether each log gets the [`SIGN`] of a manifest.
    pub(super) has_manifest: bool,
    shared: SharedStores,
    /// The first disk-full error of the destination, after which other logs would fail too.
    full: OnceLock<Error>,
}

/// The directory of one copied log.
pub(super) struct LogWriter<'a> {
    copy: &'a DirectoryWriter,
    disk: &'a dyn Disk,
    to: &'a Path,
    /// Whether the files are synced at once. Otherwise the caller syncs the whole file system.
    syncs: bool,
}

impl DirectoryWriter {
    /// Durably copies a directory's own log to an existing directory. Returns the damage of its state files.
    pub(crate) fn copy_log(&self, from: &Source, to: &Path) -> Result<Option<Error>> {
        self.check_room(&*from.disk, std::slice::from_ref(&from.path), to)?;
        let mut out = self.log(from, to, true);
        out.write_marker()?;
        from.capture_log(&mut out)
    }

    /// Copies a stream to a new directory, which stays only on success. Returns `None` if the stream was removed.
    pub(crate) fn copy_stream(
        &self,
        from: &Source,
        to: &Path,
        syncs: bool,
    ) -> Result<Option<Captured>> {
        (from.disk.create_directory(to)).map_err(|it| self.io_error("create", to, &it))?;
        let mut out = self.log(from, to, syncs);
        out.write_marker()?;
        let captured = from.capture_stream(&mut out);
        if !matches!(captured, Ok(Some(_))) {
            remove_log(&*from.disk, to).map_err(|it| self.io_error("remove", to, &it))?;
        }
        captured
    }

    /// Durably copies these streams of a server, and then its trace of removals. The whole call fails if the disk is full
    /// or a shared sync fails.
    pub(crate) fn copy_streams(
        &mut self,
        server: &Source,
        streams: &[PathBuf],
        copy: &Path,
        progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<Outcomes> {
        let (disk, to, mut outcomes) = (&*server.disk, copy.join(STREAMS), Vec::new());
        self.full.take();
        self.check_room(disk, streams, copy)?;
        if !streams.is_empty() {
            (disk.create_directory(&to)).map_err(|error| failed("create", &to, &error))?;
            let sync = SharedSync::begin(disk, &to, streams.len());
            let threads = sync.as_ref().map_or(THREADS_SYNCING, |_| THREADS_SHARING);
            let (syncs, done) = (sync.is_none(), AtomicU64::new(0));
            outcomes = blocking::map(streams.iter().collect(), threads, |from| {
                // The server has gone on writing since the first check.
                self.require_room(STREAM_SPACE).ok()?;
                let to = entry_path(&to, from.file_name()?);
                let outcome = self.copy_stream(&Source::on(&server.disk, from), &to, syncs);
                progress(done.fetch_add(1, SeqCst) + 1, streams.len() as u64);
                outcome.transpose()
            });
            self.full.take().map_or(Ok(()), Err)?;
            sync.iter().try_for_each(SharedSync::finish)?;
            disk.complete_copy(&server.path.join(STREAMS), &to, true)?;
            (disk.sync_directory(copy)).map_err(|error| failed("sync", copy, &error))?;
        }
        let copy = Home::on_disk(server.disk.clone(), copy.to_owned()).backend;
        if let Some(clock) = completed_trace(&server.home)?
            && copy.read(clock::FILE)?.as_ref() != Some(&clock)
        {
            copy.write(clock::FILE, &clock)?;
        }
        Ok(outcomes.into_iter().flatten().collect())
    }

    pub(super) fn log<'a>(&'a self, from: &'a Source, to: &'a Path, syncs: bool) -> LogWriter<'a> {
        LogWriter {
            copy: self,
            disk: &*from.disk,
            to,
            syncs,
        }
    }

    fn check_room(&self, disk: &dyn Disk, logs: &[PathBuf], to: &Path) -> Result<()> {
        self.room.as_ref().map_or(Ok(()), |room| {
            let are_linked = logs.iter().take(3).any(|it| can_link(disk, it, to));
            room.check(space_of(disk, logs.iter().map(|it| &**it), are_linked))
        })
    }

    /// Fails if the disk has been full during this copy, or lacks this much room.
    fn require_room(&self, space: Space) -> Result<()> {
        if let Some(Err(error)) = self.room.as_ref().map(|it| it.check(space)) {
            self.full.get_or_init(|| error);
        }
        self.full.get().cloned().map_or(Ok(()), Err)
    }

    fn io_error(&self, action: &str, path: &Path, error: &io::Error) -> Error {
        self.note_if_full(error.kind(), failed(action, path, error))
    }

    fn log_error(&self, error: proglog::Error) -> Error {
        match &error {
            proglog::Error::Io { source, .. } => self.note_if_full(source.kind(), error.into()),
            _ => error.into(),
        }
    }

    fn note_if_full(&self, cause: io::ErrorKind, error: Error) -> Error {
        let (io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) = cause else {
            return error;
        };
        let message = format!("{error}; make room, or copy to another disk");
        (self.full.get_or_init(|| Error::new(error.kind(), message))).clone()
    }
}

impl LogWriter<'_> {
    fn write_marker(&self) -> Result<()> {
        if self.copy.has_manifest {
            self.write(SIGN, &[])?;
            let (file, since) = (self.to.join(SIGN), Duration::from_secs(1 << 30));
            // With a fixed time, a backup program sees no change. Ignore errors: it then copies an empty file.
            if self.disk.metadata(&file).is_some() {
                let _ = open_for_metadata(&file).and_then(|it| it.set_modified(UNIX_EPOCH + since));
            }
        }
        Ok(())
    }

    fn write(&self, name: &str, content: &[u8]) -> Result<()> {
        let file = self.to.join(name);
        let written = self.disk.write_unsynced(&file, content);
        written.map_err(|error| self.copy.io_error("write", &file, &error))
    }
}

impl Output for LogWriter<'_> {
    fn add_segments(&mut self, log: &Source) -> Result<Offset> {
        let end = self.disk.copy_log(&log.path, self.to, &self.copy.shared);
        end.map_err(|it| self.copy.log_error(it))
    }

    fn complete(&mut self, log: &Source, mut files: Files, times: Times) -> Result<()> {
        files.try_for_each(|(name, content)| self.write(&name, &content))?;
        times.apply(self.disk, &log.path, self.to);
        let completed = self.disk.complete_copy(&log.path, self.to, self.syncs);
        completed.map_err(|it| self.copy.log_error(it))
    }

    fn complete_damaged(&mut self, log: &Source, files: Files) -> Result<()> {
        let space = space_of(self.disk, [&*log.path], false);
        self.copy.require_room(space)?;
        // The copy of an unreadable directory gets the owner and mode of its parent.
        let parent = self.disk.names(&log.path).err().and(log.path.parent());
        let model = Source::on(&log.disk, parent.unwrap_or(&log.path));
        self.complete(&model, files, Times::default())
    }

    fn clear(&mut self) -> Result<()> {
        let names = self.disk.names(self.to);
        let names = names.map_err(|error| self.copy.io_error("read", self.to, &error))?;
        for name in names.iter().filter(|it| lost::is_copied(it)) {
            let file = self.to.join(name);
            (self.disk.remove_file(&file))
                .map_err(|it| self.copy.io_error("remove", &file, &it))?;
        }
        Ok(())
    }

    fn state_file(&self, name: &str) -> Option<Vec<u8>> {
        self.disk.read(&self.to.join(name)).ok()
    }

    fn path(&self) -> Option<&Path> {
        Some(self.to)
    }
}
