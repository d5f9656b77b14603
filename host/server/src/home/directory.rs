//! A directory as the home of a log.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use proglog::Options;
use proglog_engine::{home::STREAMS, outage::OutageReporter};

use super::{
    Home, HomeBackend,
    disk::{Disk, FileSystem},
};
use crate::{Engine, EngineKind, Error, ErrorKind, Mode, Result};

/// Prefixes of directories that are not streams. No stream's encoded name begins with a dot.
const UNFINISHED: &str = ".unfinished-";
const REMOVED: &str = ".removed-";

struct Directory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl Home {
    /// Returns the home of a log in a directory, which this engine runs.
    pub fn directory(kind: EngineKind, path: impl Into<PathBuf>) -> Self {
        Self::on_disk(Arc::new(FileSystem(kind)), path.into())
    }

    pub(crate) fn on_disk(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self::of(Arc::new(Directory { disk, path }))
    }
}

impl Directory {
    fn at(&self, path: PathBuf) -> Arc<dyn HomeBackend> {
        let disk = Arc::clone(&self.disk);
        Arc::new(Self { disk, path })
    }

    fn sibling(&self, prefix: &str, id: u64) -> PathBuf {
        self.path.with_file_name(format!("{prefix}{id:016x}"))
    }

    fn exists(&self, path: &Path) -> bool {
        self.disk.identity(path).is_some()
    }

    /// Renames durably within a directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)?;
        self.sync_name(to)
    }

    /// Makes the name of a file or directory durable.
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
        self.disk.open_log(&self.path, mode, options, report)
    }

    fn path(&self) -> Option<&Path> {
        Some(&self.path)
    }

    fn take_over(&self) -> Result<()> {
        Ok(())
    }

    fn check_in_charge(&self) -> Result<()> {
        Ok(())
    }

    fn read(&self, file: &str) -> Result<Option<Vec<u8>>> {
        let file = self.path.join(file);
        match self.disk.read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read
                .map(Some)
                .map_err(|error| failed("read", &file, &error)),
        }
    }

    fn write(&self, file: &str, content: &[u8]) -> Result<()> {
        let new = self.path.join(format!("{file}.new"));
        let written = self.disk.write(&new, content);
        let renamed = written.and_then(|()| self.rename(&new, &self.path.join(file)));
        renamed.map_err(|error| failed("write to", &self.path, &error))
    }

    fn snapshot_to(&self, copy: &dyn HomeBackend) -> Option<Result<()>> {
        Some(self.disk.snapshot_log(&self.path, copy.path()?))
    }

    fn free_bytes(&self) -> Option<u64> {
        self.disk.free_bytes(&self.path)
    }

    fn stream(&self, name: &str) -> Arc<dyn HomeBackend> {
        self.at(self.path.join(STREAMS).join(name))
    }

    fn streams(&self) -> Result<Vec<Arc<dyn HomeBackend>>> {
        let all = self.path.join(STREAMS);
        let paths = match self.disk.subdirectories(&all) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            paths => paths.map_err(|error| failed("read", &all, &error))?,
        };
        Ok(paths.into_iter().map(|path| self.at(path)).collect())
    }

    fn is_discarded(&self) -> Result<bool> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        Ok(name.starts_with(UNFINISHED) || name.starts_with(REMOVED))
    }

    fn begin(&self, id: u64) -> Result<Arc<dyn HomeBackend>> {
        if let Some(all) = self.path.parent().filter(|all| !self.exists(all)) {
            let made = self
                .disk
                .create_directory(all)
                .and_then(|()| self.sync_name(all));
            made.map_err(|error| failed("create", all, &error))?;
        }
        Ok(self.at(self.sibling(UNFINISHED, id)))
    }

    fn finish(&self, id: u64) -> Result<()> {
        let renamed = self.rename(&self.sibling(UNFINISHED, id), &self.path);
        renamed.map_err(|error| failed("create", &self.path, &error))
    }

    fn discard(&self, id: u64) -> Result<Option<Arc<dyn HomeBackend>>> {
        let removed = self.sibling(REMOVED, id);
        // An earlier call may have failed after the rename.
        let renamed = match self.exists(&removed) && !self.exists(&self.path) {
            true => self.sync_name(&removed),
            false => self.rename(&self.path, &removed),
        };
        renamed.map_err(|error| failed("remove", &self.path, &error))?;
        Ok(Some(self.at(removed)))
    }

    fn delete(&self) -> Result<()> {
        let removed = self.disk.remove_directory(&self.path);
        removed.map_err(|error| failed("delete", &self.path, &error))
    }
}

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

fn failed(what: &str, path: &Path, error: &io::Error) -> Error {
    let message = format!("could not {what} {}: {error}", path.display());
    Error::new(ErrorKind::Io, message)
}
