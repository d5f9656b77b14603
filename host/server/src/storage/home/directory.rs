//! A directory as the home of a log.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use proglog::{Options, embed::JournalOwner};
use proglog_engine::{
    home::{DiskSpace, STREAMS},
    numbers::StreamId,
    outage::OutageReporter,
};

use super::{
    CONFIG_FILE, Home, HomeBackend, REMOVED, UNFINISHED,
    disk::{Disk, FileSystem, Identity, failed},
};
use crate::{
    Engine, EngineKind, Error, ErrorKind, Mode, Result,
    storage::{directory::RESTORING, foreign},
};

/// See [`Home::withdraw_config`].
pub(crate) const WITHDRAWN_CONFIG_FILE: &str = "stream.json.removed";
/// The file that reserves disk space so that data can still be removed when the disk is full.
pub(crate) const SPARE_FILE: &str = "streams.spare";
/// The directory whose empty files reserve inodes for removals on a full disk.
pub(crate) const SPARE_DIRECTORY: &str = "streams.spare-inodes";
/// The number of reserved inodes: enough for one journal part, and to create the files of one journaled stream.
pub(crate) const SPARE_INODES: u64 = 16;

struct Directory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    server: Arc<Root>,
}

/// The server's top-level directory. The homes of all its streams share this value.
struct Root {
    path: PathBuf,
    /// The directory's device and inode numbers. Set by `take_over` if the directory exists.
    identity: OnceLock<Identity>,
    /// Whether `take_over` found no directory. The first stream then creates it.
    was_missing: AtomicBool,
    /// The device and inode numbers of `streams/`. Set by the first check that finds the directory.
    streams: OnceLock<Identity>,
    /// Whether that directory is known to be durable.
    has_streams: AtomicBool,
}

impl Home {
    /// Returns the home of the log in the directory `path`. The log is opened with the engine `kind`.
    pub fn directory(kind: EngineKind, path: impl Into<PathBuf>) -> Self {
        Self::on_disk(
            Arc::new(FileSystem(kind)),
            proglog::storage::FsBackend::anchored(&path.into()),
        )
    }

    /// Keeps a removed stream from being brought back. Its name stays readable, so that it can still be erased by name.
    pub(crate) fn withdraw_config(&self, disk: &dyn Disk) -> Result<()> {
        self.backend.check_in_charge()?;
        if let Some(path) = self.backend.path() {
            // Ignore errors: the file is then removed.
            let _ = disk.rename(&path.join(CONFIG_FILE), &path.join(WITHDRAWN_CONFIG_FILE));
        }
        self.backend.remove(CONFIG_FILE)
    }

    pub(crate) fn on_disk(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        let server = Arc::new(Root {
            path: path.clone(),
            identity: OnceLock::new(),
            was_missing: AtomicBool::new(false),
            streams: OnceLock::new(),
            has_streams: AtomicBool::new(false),
        });
        Self {
            disk: Some(Arc::clone(&disk)),
            backend: Arc::new(Directory { disk, path, server }),
        }
    }
}

impl Directory {
    fn at(&self, mut path: PathBuf) -> Arc<dyn HomeBackend> {
        path.shrink_to_fit();
        let (disk, server) = (Arc::clone(&self.disk), Arc::clone(&self.server));
        Arc::new(Self { disk, path, server })
    }

    fn sibling(&self, prefix: &str, id: StreamId) -> PathBuf {
        self.path.with_file_name(format!("{prefix}{id:016x}"))
    }

    fn exists(&self, path: &Path) -> bool {
        self.disk.identity(path).is_some()
    }

    /// Returns whether `file` belongs to another program. A server has checked its directory when it took that over.
    fn is_foreign(&self, file: &str) -> bool {
        self.path == self.server.path
            && self.server.identity.get().is_none()
            && self.disk.foreign_files(&self.path).contains(&file)
    }

    /// Fails if the directory at `path` was removed or replaced since its identity was recorded in `first`.
    fn check_same(&self, path: &Path, first: &OnceLock<Identity>) -> Result<()> {
        // Read `first` before the disk: another thread may create the directory and set `first` in between.
        let was_found = first.get().is_some();
        let is_same = match self.disk.identity(path) {
            Some(now) => *first.get_or_init(|| now) == now,
            None => !was_found,
        };
        is_same.then_some(()).ok_or_else(|| {
            let message = format!(
                "{} was moved, removed or replaced while the server ran; restart the server",
                path.display()
            );
            Error::new(ErrorKind::Io, message)
        })
    }

    /// Removes a file, and any temporary file left by an interrupted replacement. Does not sync.
    fn unlink(&self, file: &str) -> Result<()> {
        self.check_in_charge()?;
        if self.is_foreign(file) {
            return Ok(());
        }
        for file in [&format!("{file}.new"), file].map(|name| self.path.join(name)) {
            let removed = match self.disk.exists(&file) {
                Ok(true) => self.disk.remove_file(&file),
                missing => missing.map(drop),
            };
            removed.map_err(|error| failed("remove", &file, &error))?;
        }
        Ok(())
    }

    /// Replaces `file` durably: calls `write` with a temporary path, then renames that file.
    fn replace(&self, file: &str, write: impl FnOnce(&Path) -> io::Result<()>) -> Result<()> {
        self.check_in_charge()?;
        if self.is_foreign(file) {
            return foreign::require_none(&self.path, &[file]);
        }
        let new = self.path.join(format!("{file}.new"));
        let renamed = write(&new).and_then(|()| self.rename(&new, &self.path.join(file)));
        renamed.map_err(|error| failed("write to", &self.path, &error))
    }

    /// Renames durably within a directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)?;
        self.sync_name(to)
    }

    /// Like [`Directory::rename`], but safe to retry. If an earlier call failed after renaming, this only syncs the
    /// directory.
    fn rename_once(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self.exists(to) && !self.exists(from) {
            true => self.sync_name(to),
            false => self.rename(from, to),
        }
    }

    /// Syncs the parent directory, so that the entry for `path` is durable.
    fn sync_name(&self, path: &Path) -> io::Result<()> {
        path.parent()
            .map_or(Ok(()), |parent| self.disk.sync_directory(parent))
    }
}

impl HomeBackend for Directory {
    fn open(
        &self,
        mode: Mode,
        options: Options,
        report: OutageReporter,
    ) -> Result<Box<dyn Engine>> {
        if mode == Mode::Write {
            self.disk.check_options(&options)?;
            if self.path == self.server.path && self.server.identity.get().is_none() {
                self.disk.create_root(&self.path)?;
            } else if !self.exists(&self.path) {
                self.create_directory(&self.path)?;
            }
        }
        self.disk.open_log(&self.path, mode, options, report)
    }

    fn path(&self) -> Option<&Path> {
        Some(&self.path)
    }

    fn take_over(&self) -> Result<()> {
        foreign::require_none(&self.path, &self.disk.foreign_files(&self.path))?;
        if let Some(identity) = self.disk.identity(&self.path) {
            self.server.identity.get_or_init(|| identity);
        } else {
            self.server.was_missing.store(true, SeqCst);
        }
        // Sync the directories: a killed server may have left entries that are not durable yet.
        let all = self.path.join(STREAMS);
        if let Some(identity) = self.disk.identity(&all) {
            self.server.streams.get_or_init(|| identity);
            let synced = self
                .sync_name(&all)
                .and_then(|()| self.disk.sync_directory(&all));
            synced.map_err(|error| failed("sync", &all, &error))?;
        }
        Ok(())
    }

    fn check_in_charge(&self) -> Result<()> {
        let server = &*self.server;
        if server.identity.get().is_none() {
            return Ok(());
        }
        self.check_same(&server.path, &server.identity)?;
        self.check_same(&server.path.join(STREAMS), &server.streams)
    }

    fn create_directory(&self, path: &Path) -> Result<()> {
        let server = &*self.server;
        if server.was_missing.load(SeqCst) && server.identity.get().is_none() {
            self.disk.create_root(&server.path)?;
            self.check_same(&server.path, &server.identity)?;
        }
        // Test for the directory first: if it is missing because of a move, the check that follows fails.
        let is_missing = !self.exists(path);
        self.check_in_charge()?;
        let failed = |error| failed("create", path, &error);
        if is_missing {
            self.disk.create_directory(path).map_err(failed)?;
        }
        // Sync each time: an earlier attempt may have failed after creating the directory.
        self.sync_name(path).map_err(failed)
    }

    fn read_start(&self, name: &str, bytes: usize) -> Result<Option<Vec<u8>>> {
        let file = self.path.join(name);
        match self.disk.read_start(&file, bytes) {
            // Report the file as missing only if the server's directory is still in place.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.check_in_charge().map(|()| None)
            }
            _ if self.is_foreign(name) => Ok(None),
            read => read
                .map(Some)
                .map_err(|error| failed("read", &file, &error)),
        }
    }

    fn remove(&self, file: &str) -> Result<()> {
        self.unlink(file)?;
        // Sync even if the file was missing: an earlier call may have failed here.
        let synced = self.disk.sync_directory(&self.path);
        synced.map_err(|error| failed("sync", &self.path, &error))
    }

    fn write(&self, file: &str, content: &[u8]) -> Result<()> {
        self.replace(file, |new| self.disk.write(new, content))
    }

    fn write_secret(&self, file: &str, content: &[u8]) -> Result<()> {
        self.replace(file, |new| self.disk.write_secret(new, content))
    }

    fn snapshot_to(&self, copy: &dyn HomeBackend) -> Option<Result<()>> {
        Some(self.disk.snapshot_log(&self.path, copy.path()?))
    }

    fn space(&self) -> DiskSpace {
        self.disk.space(&self.path)
    }

    fn set_aside(&self, bytes: u64) -> Result<()> {
        let inodes = self.at(self.path.join(SPARE_DIRECTORY));
        let Ok(bytes @ 1..) = usize::try_from(bytes) else {
            return self.unlink(SPARE_FILE).and(inodes.delete());
        };
        // Replace the whole file at once, so that the previously reserved space is kept if the write fails.
        self.write(SPARE_FILE, &vec![0; bytes])?;
        if let Some(path) = inodes
            .path()
            .filter(|_| self.space().total.inodes < u64::MAX)
        {
            let create = |number: u64| {
                self.disk
                    .write_unsynced(&path.join(number.to_string()), &[])
            };
            let created = self.disk.create_directory(path);
            (created.and_then(|()| (0..SPARE_INODES).try_for_each(create)))
                .and_then(|()| self.disk.sync_directory(path))
                .and_then(|()| self.sync_name(path))
                .map_err(|error| failed("create", path, &error))?;
        }
        Ok(())
    }

    fn stream(&self, name: &str) -> Arc<dyn HomeBackend> {
        self.at(proglog::embed::system::entry_path(
            &self.path.join(STREAMS),
            name,
        ))
    }

    fn streams(&self) -> Result<Vec<Arc<dyn HomeBackend>>> {
        let all = self.path.join(STREAMS);
        let paths = match self.disk.subdirectories(&all) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            paths => paths.map_err(|error| failed("read", &all, &error))?,
        };
        let others = [JournalOwner::DIRECTORY, RESTORING, "lost+found"];
        let paths = (paths.into_iter()).filter(|it| !others.iter().any(|name| it.ends_with(name)));
        Ok(paths.map(|path| self.at(path)).collect())
    }

    fn is_discarded(&self) -> Result<bool> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        Ok(name.starts_with(UNFINISHED) || name.starts_with(REMOVED))
    }

    fn begin(&self, id: StreamId) -> Result<Arc<dyn HomeBackend>> {
        match self.server.has_streams.load(SeqCst) {
            true => self.check_in_charge()?,
            false => self.create_directory(&self.server.path.join(STREAMS))?,
        }
        (self.server.has_streams).store(self.server.streams.get().is_some(), SeqCst);
        Ok(self.at(self.sibling(UNFINISHED, id)))
    }

    fn finish(&self, id: StreamId) -> Result<()> {
        let renamed = self.rename_once(&self.sibling(UNFINISHED, id), &self.path);
        renamed.map_err(|error| {
            let has_no_stream = || !self.exists(&self.path.join(CONFIG_FILE));
            if error.kind() == std::io::ErrorKind::DirectoryNotEmpty && has_no_stream() {
                let path = self.path.display();
                let message = format!("{path} has a stray log or other files; move them away");
                return Error::new(ErrorKind::Io, message);
            }
            failed("create", &self.path, &error)
        })
    }

    fn discard(&self, id: StreamId) -> Result<Option<Arc<dyn HomeBackend>>> {
        let removed = self.sibling(REMOVED, id);
        self.check_in_charge()?;
        let renamed = self.rename_once(&self.path, &removed);
        renamed.map_err(|error| failed("remove", &self.path, &error))?;
        Ok(Some(self.at(removed)))
    }

    fn delete(&self) -> Result<()> {
        if !self.exists(&self.path) {
            return self.check_in_charge();
        }
        match self.disk.remove_directory(&self.path) {
            // Fail only if the directory remains: another thread may have deleted it concurrently.
            Err(error) if self.disk.exists(&self.path).unwrap_or(true) => {
                Err(failed("delete", &self.path, &error))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The homes are not taken over, so each check of the directory passes, as it does just before a move.
    #[test]
    fn a_directory_that_is_moved_after_the_check_is_not_created_again() {
        for kind in [EngineKind::Native, EngineKind::Wasm] {
            let root = tempfile::tempdir().unwrap();
            let path = root.path().join("data");
            let server = Home::directory(kind, &path);
            let stream = Home::of(server.backend.stream("a"));
            server.open(Mode::Write, Options::new()).unwrap();
            let unfinished = stream.backend.begin(StreamId(1)).unwrap();
            stream.open(Mode::Write, Options::new()).unwrap();
            std::fs::rename(&path, root.path().join("moved")).unwrap();

            let (disk, part) = (FileSystem(kind), path.join("streams/.journal/1"));
            let report = Box::new(|_: &str| ());
            assert!(stream.backend.begin(StreamId(2)).is_err());
            assert!(stream.open(Mode::Write, Options::new()).is_err());
            assert!(stream.backend.snapshot_to(&*unfinished).unwrap().is_err());
            assert!(server.backend.set_aside(1).is_err());
            assert!(disk.create_directory(&part).is_err());
            assert!((disk.open_log(&part, Mode::Write, Options::new(), report)).is_err());
            assert!(!path.exists());
        }
    }

    #[test]
    fn a_directory_that_was_missing_at_the_start_is_created_once() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("new/data");
        let server = Home::directory(EngineKind::Native, &path);
        server.backend.take_over().unwrap();
        assert!(!path.exists());
        server.backend.stream("a").begin(StreamId(1)).unwrap();
        std::fs::rename(&path, root.path().join("moved")).unwrap();
        assert!(server.backend.stream("b").begin(StreamId(2)).is_err());
        assert!(!path.exists());
    }
}
