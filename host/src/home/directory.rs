//! A directory as the home of a log.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use proglog::Options;

use super::{Home, Keeper, STREAMS, Tell};
use crate::{Engine, EngineKind, Error, ErrorKind, Mode, Result};

/// Begin the names of directories that are no streams. No stream's encoded name begins with a dot.
const UNFINISHED: &str = ".unfinished-";
const REMOVED: &str = ".removed-";

struct Directory {
    kind: EngineKind,
    path: PathBuf,
}

impl Home {
    /// Returns the home of a log in a directory, which this engine runs.
    pub fn directory(kind: EngineKind, path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        Self::of(Directory { kind, path })
    }
}

impl Directory {
    fn sibling(&self, prefix: &str, id: u64) -> PathBuf {
        self.path.with_file_name(format!("{prefix}{id:016x}"))
    }
}

impl Keeper for Directory {
    fn open(&self, mode: Mode, options: Options, tell: Tell) -> Result<Box<dyn Engine>> {
        crate::open_telling(self.kind, &self.path, mode, options, tell)
    }

    fn path(&self) -> Option<&Path> {
        Some(&self.path)
    }

    fn read(&self, file: &str) -> Result<Option<Vec<u8>>> {
        let file = self.path.join(file);
        match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read
                .map(Some)
                .map_err(|error| failed("read", &file, &error)),
        }
    }

    fn write(&self, file: &str, content: &[u8]) -> Result<()> {
        let write = || {
            let new = self.path.join(format!("{file}.new"));
            let mut written = File::create(&new)?;
            written.write_all(content)?;
            written.sync_all()?;
            rename(&new, &self.path.join(file))
        };
        write().map_err(|error| failed("write to", &self.path, &error))
    }

    fn stream(&self, name: &str) -> Home {
        Home::directory(self.kind, self.path.join(STREAMS).join(name))
    }

    fn streams(&self) -> Result<Vec<Home>> {
        let all = self.path.join(STREAMS);
        let entries: Vec<_> = match fs::read_dir(&all).and_then(Iterator::collect) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(|error| failed("read", &all, &error))?,
        };
        let paths = entries
            .iter()
            .map(fs::DirEntry::path)
            .filter(|it| it.is_dir());
        Ok(paths.map(|path| Home::directory(self.kind, path)).collect())
    }

    fn is_discarded(&self) -> Result<bool> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        Ok(name.starts_with(UNFINISHED) || name.starts_with(REMOVED))
    }

    fn begin(&self, id: u64) -> Result<Home> {
        if let Some(all) = self.path.parent().filter(|all| !all.is_dir()) {
            let made = fs::create_dir_all(all).and_then(|()| sync_name(all));
            made.map_err(|error| failed("create", all, &error))?;
        }
        Ok(Home::directory(self.kind, self.sibling(UNFINISHED, id)))
    }

    fn finish(&self, id: u64) -> Result<()> {
        let renamed = rename(&self.sibling(UNFINISHED, id), &self.path);
        renamed.map_err(|error| failed("create", &self.path, &error))
    }

    fn discard(&self, id: u64) -> Result<Option<Home>> {
        let removed = self.sibling(REMOVED, id);
        // An earlier call may have failed after the rename.
        let renamed = match removed.exists() && !self.path.exists() {
            true => sync_name(&removed),
            false => rename(&self.path, &removed),
        };
        renamed.map_err(|error| failed("remove", &self.path, &error))?;
        Ok(Some(Home::directory(self.kind, removed)))
    }

    fn delete(&self) -> Result<()> {
        fs::remove_dir_all(&self.path).map_err(|error| failed("delete", &self.path, &error))
    }
}

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

/// Renames durably within a directory.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_name(to)
}

/// Makes the name of a file or directory durable.
fn sync_name(path: &Path) -> io::Result<()> {
    match path.parent() {
        // Other systems cannot open a directory as a file, and need not.
        Some(directory) if cfg!(unix) => File::open(directory)?.sync_all(),
        _ => Ok(()),
    }
}

fn failed(what: &str, path: &Path, error: &io::Error) -> Error {
    let message = format!("could not {what} {}: {error}", path.display());
    Error::new(ErrorKind::Io, message)
}
