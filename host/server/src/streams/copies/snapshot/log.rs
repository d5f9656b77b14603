//! Copies one log together with a consistent set of its metadata files.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::OnceLock,
    time::{Duration, UNIX_EPOCH},
};

use proglog::Offset;
use serde::de::IgnoredAny;

use super::{
    held::{HeldFile, HeldLog},
    room::Room,
    space_of,
    times::Times,
};
use crate::{
    Error, ErrorKind, Home, Result,
    home::{
        CONFIG_FILE, SharedStores,
        disk::{Disk, failed},
        sealed,
    },
    served::{Position, READERS_FILE, Summary},
    streams::{
        Config, METADATA_FILES,
        copies::backlog::is_being_created,
        metadata::{
            checkpoint::{self, Checkpoint},
            lost,
            manifest::SIGN,
            summary,
        },
    },
};

/// The maximum number of attempts to copy a log that keeps being truncated, summarized or replaced.
const ATTEMPTS: usize = 10;

/// Holds the first disk-full error of the destination, after which other logs would fail too.
pub(in crate::streams) type Full = OnceLock<Error>;

pub(super) struct LogCopy<'a> {
    pub(super) disk: &'a dyn Disk,
    pub(super) home: Home,
    /// The directory of `home`.
    pub(super) from: &'a Path,
    pub(super) to: Target<'a>,
    /// Whether the files are synced at once. Otherwise the caller syncs the whole file system.
    pub(super) syncs: bool,
    /// Whether the copy gets the [`SIGN`] of a manifest.
    pub(super) has_sign: bool,
    pub(super) full: &'a Full,
    pub(super) shared: &'a SharedStores,
    pub(super) room: Option<&'a Room>,
}

pub(super) enum Target<'a> {
    Directory(PathBuf),
    /// For an archive.
    Held(&'a RefCell<HeldLog>),
}

/// The metadata files that are read before the records, so that they refer to no offset beyond the copy's end.
/// `state.json` is read after the records instead, so that it covers every record removed meanwhile.
pub(super) struct Metadata {
    files: BTreeMap<&'static str, Vec<u8>>,
    summary: Option<Summary>,
    times: Option<Times>,
}

impl LogCopy<'_> {
    /// Copies the log to its existing directory.
    pub(super) fn copy(&self) -> Result<()> {
        self.write_sign()?;
        for _ in 0..ATTEMPTS {
            if self.attempt(self.metadata()?)?.is_some() {
                return Ok(());
            }
        }
        Err(self.changed())
    }

    /// Copies a stream to a new directory, which stays only on success. Returns `None` if the stream is missing or is
    /// removed meanwhile, and `Some(Some(error))` if it was copied with damage.
    pub(super) fn copy_stream(&self) -> Result<Option<Option<Error>>> {
        if let Target::Directory(to) = &self.to {
            let created = self.disk.create_directory(to);
            created.map_err(|error| self.io_error("create", to, &error))?;
        }
        self.write_sign()?;
        let copied = self.fill_stream().or_else(|error| {
            let is_deleted =
                || matches!(Config::read_if_whole(&self.home), Ok(Some(it)) if it.is_deleted);
            if is_deleted() || !self.disk.exists(self.from).unwrap_or(true) {
                let is_gone = |_: &_| !self.disk.exists(self.from).unwrap_or(true);
                return self
                    .fill_stream()
                    .or_else(|it| is_gone(&it).then_some(None).ok_or(it));
            }
            // Rule out a fault of the destination.
            let cause = || {
                lost::missing_store(self.disk, &self.home)
                    .or_else(|| lost::unreadable_file(self.disk, self.from, usize::MAX))
            };
            let damage = cause().filter(|_| self.full.get().is_none()).ok_or(error)?;
            self.salvage().map(|()| Some(Some(damage)))
        });
        if let Target::Directory(to) = &self.to
            && !matches!(copied, Ok(Some(_)))
        {
            let removed = self.disk.remove_directory(to);
            removed.map_err(|error| self.io_error("remove", to, &error))?;
        }
        copied
    }

    fn write_sign(&self) -> Result<()> {
        if let Target::Directory(to) = &self.to
            && self.has_sign
        {
            self.write(SIGN, &[])?;
            let (file, time) = (to.join(SIGN), UNIX_EPOCH + Duration::from_secs(1 << 30));
            // With a fixed time, a backup program sees no change. Ignore errors: it then copies an empty file.
            let _ = self
                .disk
                .metadata(&file)
                .map(|_| proglog::system::open_for_metadata(&file)?.set_modified(time));
        }
        Ok(())
    }

    fn fill_stream(&self) -> Result<Option<Option<Error>>> {
        let missing = || lost::missing_store(self.disk, &self.home);
        for _ in 0..ATTEMPTS {
            // Skip a stream that was removed since the listing. Any replacement is newer than the snapshot.
            if !self.disk.exists(self.from).unwrap_or(true) || is_being_created(self.from) {
                return Ok(None);
            }
            let metadata = self.metadata()?;
            let config = metadata.files.get(CONFIG_FILE);
            let damage = match config.map(|it| Config::parse(it, &self.home)) {
                Some(Ok(Some(config))) if config.is_deleted => {
                    return self.copy_name(config, metadata).map(|()| Some(None));
                }
                // Look twice: the server may have been replacing the last segment.
                Some(Ok(Some(_))) => missing().and_then(|_| missing()).map_or(Ok(None), Err)?,
                _ => match Config::of_log(&self.home) {
                    Ok(None) => return Ok(None),
                    Ok(Some(_)) => continue,
                    Err(error) if error.kind() == ErrorKind::Corrupt => Some(error),
                    Err(error) => return Err(error),
                },
            };
            if let Some(found) = self.attempt(metadata)? {
                return Ok(Some(damage.or(found).or_else(|| self.lost_records())));
            }
        }
        Err(self.changed())
    }

    /// Returns the damage if the copy lacks the records of a missing or empty store. Reads it only on suspicion.
    fn lost_records(&self) -> Option<Error> {
        let store = lost::doubtful_store(self.disk, self.from)?;
        if self.disk.metadata(&store).is_some_and(|it| !it.is_file()) {
            return lost::unreadable_file(self.disk, self.from, 1);
        }
        let log = match &self.to {
            Target::Directory(to) => to,
            Target::Held(_) => self.from,
        };
        let report = self.disk.inspect_log(log).and_then(|it| it.verify());
        (!report.ok()?.is_sound()).then(|| lost::hollow_store(&store))
    }

    fn metadata(&self) -> Result<Metadata> {
        let times = Some(Times::of(self.disk, self.from));
        Metadata::read(&self.home).map(|it| Metadata { times, ..it })
    }

    /// Copies a deleted stream that has forks. They need only its configuration.
    fn copy_name(&self, mut config: Config, metadata: Metadata) -> Result<()> {
        config.is_erased = true;
        self.clear()?;
        self.write(CONFIG_FILE, &config.content(&self.home)?)?;
        self.complete(metadata.times)
    }

    /// Copies what can be read of a damaged stream, so that the copy has the same damage.
    fn salvage(&self) -> Result<()> {
        self.clear()?;
        let room = self
            .room
            .map(|it| it.check(space_of(self.disk, [self.from], false)));
        (room.transpose()).map_err(|error| self.full.get_or_init(|| error).clone())?;
        let names = self
            .disk
            .names(self.from)
            .unwrap_or(vec![CONFIG_FILE.to_owned()]);
        let to = match &self.to {
            Target::Directory(to) => to,
            Target::Held(held) => {
                held.borrow_mut()
                    .salvage(self.from, names.iter().filter(|it| lost::is_copied(it)));
                return Ok(());
            }
        };
        let is_sealed = lost::is_sealed_store(&names);
        for name in names.iter().filter(|it| lost::is_copied(it)) {
            let file = self.from.join(name);
            let read = self.disk.read(&file).map_err(|_| self.disk.salvage(&file));
            match read {
                // An empty last store could pass for that of an empty log, and a missing first one for retention.
                Err(content)
                    if content.is_empty() && lost::is_of_segment(name) && !is_sealed(name) => {}
                Ok(content) | Err(content) => self.write(name, &content)?,
            }
        }
        let server = self.from.parent().unwrap_or(self.from);
        let model = if self.disk.names(self.from).is_ok() {
            self.from
        } else {
            server
        };
        (self.disk.complete_copy(model, to, self.syncs)).map_err(|it| self.log_error(it))
    }

    /// Copies the log once, and returns the damage that its metadata shows. Returns `None` if `stream.json` or the
    /// summary changed meanwhile, so a retry is needed.
    fn attempt(&self, metadata: Metadata) -> Result<Option<Option<Error>>> {
        let end = match &self.to {
            Target::Directory(to) => self
                .disk
                .copy_log(self.from, to, self.shared)
                .map_err(|it| self.log_error(it)),
            Target::Held(held) => held.borrow_mut().hold_segments(self.from),
        };
        let before = (metadata.files.get(CONFIG_FILE).cloned(), metadata.summary);
        let copied = end.and_then(|end| self.write_metadata(metadata, end));
        let config = self.home.backend.read(CONFIG_FILE)?;
        if (config, summary::describe(&self.home)?) == before {
            return copied.map(Some);
        }
        self.clear().map(|()| None)
    }

    /// Removes what an earlier attempt has copied.
    fn clear(&self) -> Result<()> {
        let to = match &self.to {
            Target::Directory(to) => to,
            Target::Held(held) => {
                held.take();
                return Ok(());
            }
        };
        let names = self.disk.names(to);
        let names = names.map_err(|error| self.io_error("read", to, &error))?;
        for file in names
            .iter()
            .filter(|it| lost::is_copied(it))
            .map(|it| to.join(it))
        {
            (self.disk.remove_file(&file))
                .map_err(|error| self.io_error("remove", &file, &error))?;
        }
        Ok(())
    }

    /// Writes the metadata files beside a copied log whose next offset is `end`, and completes the directory. Returns
    /// the damage that the files show.
    pub(super) fn write_metadata(&self, metadata: Metadata, end: Offset) -> Result<Option<Error>> {
        let Metadata {
            mut files,
            summary,
            mut times,
        } = metadata;
        let state = self.home.backend.read(checkpoint::FILE)?;
        files.extend(state.map(|it| (checkpoint::FILE, it)));
        let mut damage = self.damage_in(&files);
        let readers =
            (files.get(READERS_FILE)).and_then(|it| readers_moved_back(&self.home, it, end));
        let mut changed = Vec::from_iter(readers.map(|it| (READERS_FILE, it)));
        let state = files
            .get(checkpoint::FILE)
            .filter(|it| Checkpoint::durable_end(&self.home, it) > Some(end));
        if state.is_some() || summary.and_then(|it| it.offset) > Some(end) {
            match (lost::lost_end(self.disk, &self.home), state) {
                (None, Some(state)) => changed.push((
                    checkpoint::FILE,
                    Checkpoint::content_ahead(&self.home, state)?,
                )),
                (lost, _) => {
                    damage = damage
                        .or(lost.map(|it| Error::new(it.kind(), format!("{}: {it}", self.home))))
                }
            }
        }
        for (file, content) in changed {
            times.iter_mut().for_each(|it| it.skip(file));
            files.insert(file, content);
        }
        files
            .iter()
            .try_for_each(|(file, content)| self.write(file, content))?;
        self.complete(times).map(|()| damage)
    }

    /// Checks the files' checksums, without parsing what they mean.
    fn damage_in(&self, files: &BTreeMap<&'static str, Vec<u8>>) -> Option<Error> {
        files.iter().find_map(|(&file, content)| match file {
            summary::FILE => summary::parse(&self.home, content).err(),
            _ => self.home.parse_json::<IgnoredAny>(file, content).err(),
        })
    }

    fn write(&self, name: &str, content: &[u8]) -> Result<()> {
        let file = match &self.to {
            Target::Directory(to) => to.join(name),
            Target::Held(held) => {
                held.borrow_mut()
                    .files
                    .insert(name.to_owned(), HeldFile::Bytes(content.to_vec()));
                return Ok(());
            }
        };
        let written = self.disk.write_unsynced(&file, content);
        written.map_err(|error| self.io_error("write", &file, &error))
    }

    fn complete(&self, times: Option<Times>) -> Result<()> {
        let Target::Directory(to) = &self.to else {
            return Ok(());
        };
        times
            .into_iter()
            .for_each(|it| it.apply(self.disk, self.from, to));
        (self.disk.complete_copy(self.from, to, self.syncs)).map_err(|it| self.log_error(it))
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
        Ok(Self {
            files,
            summary,
            times: None,
        })
    }
}
