//! Copies one log together with a consistent set of its metadata files.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use proglog::Offset;

use crate::{
    Error, ErrorKind, Home, Result,
    home::{
        CONFIG_FILE,
        disk::{Disk, failed},
        sealed,
    },
    served::{Position, READERS_FILE, Summary},
    streams::{Config, METADATA_FILES, backlog::is_being_created, checkpoint, summary},
};

/// The maximum number of attempts to copy a log that keeps being truncated, summarized or replaced.
const ATTEMPTS: usize = 10;

/// Holds the first disk-full error of the destination, after which other logs would fail too.
pub(super) type Full = OnceLock<Error>;

pub(super) struct LogCopy<'a> {
    pub(super) disk: &'a dyn Disk,
    pub(super) home: Home,
    /// The directory of `home`.
    pub(super) from: &'a Path,
    pub(super) to: PathBuf,
    /// Whether the files are synced at once. Otherwise the caller syncs the whole file system.
    pub(super) syncs: bool,
    pub(super) full: &'a Full,
}

/// The metadata files that are read before the records, so that they refer to no offset beyond the copy's end.
/// `state.json` is read after the records instead, so that it covers every record removed meanwhile.
pub(super) struct Metadata {
    files: BTreeMap<&'static str, Vec<u8>>,
    summary: Option<Summary>,
}

impl LogCopy<'_> {
    /// Copies the log to its existing directory.
    pub(super) fn copy(&self) -> Result<()> {
        for _ in 0..ATTEMPTS {
            if self.attempt(Metadata::read(&self.home)?)? {
                return Ok(());
            }
        }
        Err(self.changed())
    }

    /// Copies a stream to a new directory, which stays only on success. Returns `None` if the stream is missing or is
    /// removed meanwhile, and `Some(Some(error))` if it was copied with a damaged `stream.json`.
    pub(super) fn copy_stream(&self) -> Result<Option<Option<Error>>> {
        let created = self.disk.create_directory(&self.to);
        created.map_err(|error| self.io_error("create", &self.to, &error))?;
        let copied = self.fill_stream();
        if !matches!(copied, Ok(Some(_))) {
            let removed = self.disk.remove_directory(&self.to);
            removed.map_err(|error| self.io_error("remove", &self.to, &error))?;
        }
        copied
    }

    fn fill_stream(&self) -> Result<Option<Option<Error>>> {
        for _ in 0..ATTEMPTS {
            // Skip a stream that was removed since the listing. Any replacement is newer than the snapshot.
            if !self.disk.exists(self.from).unwrap_or(true) || is_being_created(self.from) {
                return Ok(None);
            }
            let metadata = Metadata::read(&self.home)?;
            let config = metadata.files.get(CONFIG_FILE);
            let damage = match config.map(|it| Config::parse(it, &self.home)) {
                Some(Ok(Some(_))) => None,
                _ => match Config::of_log(&self.home) {
                    Ok(None) => return Ok(None),
                    Ok(Some(_)) => continue,
                    Err(error) if error.kind() == ErrorKind::Corrupt => Some(error),
                    Err(error) => return Err(error),
                },
            };
            if self.attempt(metadata)? {
                return Ok(Some(damage));
            }
        }
        Err(self.changed())
    }

    /// Copies the log once. Returns `false` if `stream.json` or the summary changed meanwhile, so a retry is needed.
    fn attempt(&self, metadata: Metadata) -> Result<bool> {
        let end = self.disk.copy_log(self.from, &self.to);
        let before = (metadata.files.get(CONFIG_FILE).cloned(), metadata.summary);
        let copied = (end.map_err(|it| self.log_error(it)))
            .and_then(|end| self.write_metadata(metadata, end));
        let config = self.home.backend.read(CONFIG_FILE)?;
        if (config, summary::describe(&self.home)?) == before {
            return copied.map(|()| true);
        }
        for file in METADATA_FILES {
            let file = self.to.join(file.name);
            match self.disk.remove_file(&file) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(self.io_error("remove", &file, &error));
                }
                _ => {}
            }
        }
        Ok(false)
    }

    /// Writes the metadata files beside a copied log whose next offset is `end`, and completes the directory.
    pub(super) fn write_metadata(&self, metadata: Metadata, end: Offset) -> Result<()> {
        let mut files = metadata.files;
        let state = self.home.backend.read(checkpoint::FILE)?;
        files.extend(state.map(|it| (checkpoint::FILE, it)));
        let readers =
            (files.get(READERS_FILE)).and_then(|it| readers_moved_back(&self.home, it, end));
        files.extend(readers.map(|it| (READERS_FILE, it)));
        for (file, content) in files {
            let file = self.to.join(file);
            let written = self.disk.write_unsynced(&file, &content);
            written.map_err(|error| self.io_error("write", &file, &error))?;
        }
        (self.disk.complete_copy(self.from, &self.to, self.syncs)).map_err(|it| self.log_error(it))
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

    fn changed(&self) -> Error {
        let message = format!(
            "{} was truncated or summarized during every attempt to copy it; try again",
            self.home
        );
        Error::new(ErrorKind::Conflict, message)
    }
}

/// Lowers the positions in a `readers.json` that a truncation has left beyond `end`. Returns `None` if there are none, or
/// if the file is damaged.
pub(crate) fn readers_moved_back(home: &Home, content: &[u8], end: Offset) -> Option<Vec<u8>> {
    let mut readers: BTreeMap<String, Position> = home.parse_json(READERS_FILE, content).ok()?;
    let beyond = readers.values_mut().filter(|it| it.offset > end);
    let moved = beyond.map(|it| it.offset = end).count();
    sealed(&readers).ok().filter(|_| moved > 0)
}

impl Metadata {
    pub(super) fn read(home: &Home) -> Result<Self> {
        let (summary, mut files) = (summary::describe(home)?, BTreeMap::new());
        let names = METADATA_FILES.iter().map(|it| it.name);
        for file in names.filter(|&it| it != checkpoint::FILE) {
            files.extend(home.backend.read(file)?.map(|content| (file, content)));
        }
        Ok(Self { files, summary })
    }
}
