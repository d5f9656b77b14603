//! Captures one log together with a consistent set of its metadata files, for any [`Output`].

use std::{
    collections::BTreeMap,
    iter,
    path::{Path, PathBuf},
    sync::Arc,
};

use proglog::{
    Offset,
    embed::{STATE_FILES, StateFile},
    storage::FsBackend,
};
use serde::de::IgnoredAny;

use super::times::Times;
use crate::{
    EngineKind, Error, ErrorKind, Home, Result,
    log::{Position, READERS_FILE, Summary},
    metadata::{
        checkpoint::{self, Checkpoint},
        config::Config,
        lost, summary,
    },
    storage::{
        files,
        home::{
            CONFIG_FILE,
            disk::{Disk, FileSystem},
            sealed,
        },
    },
    tools::backlog::is_being_created,
};

/// The maximum number of attempts to copy a log that keeps being truncated, summarized or replaced.
const ATTEMPTS: usize = 10;

/// The names and contents of files. They may be read on demand, so that only one is in memory at a time.
pub(super) type Files = Box<dyn Iterator<Item = (String, Vec<u8>)>>;

/// Receives the capture of one log: first its segments, if it has any, and then its other files.
pub(super) trait Output {
    /// Takes the segments as they are at one moment, and returns the log's next offset.
    fn add_segments(&mut self, log: &Source) -> Result<Offset>;
    /// Takes the remaining files.
    fn complete(&mut self, log: &Source, files: Files, times: Times) -> Result<()>;
    /// Takes all files of a log that cannot be opened.
    fn complete_damaged(&mut self, log: &Source, files: Files) -> Result<()> {
        self.complete(log, files, Times::default())
    }
    /// Discards what an earlier attempt has added.
    fn clear(&mut self) -> Result<()>;
    /// Returns the content of one of the [`STATE_FILES`] in the copy.
    fn state_file(&self, name: &str) -> Option<Vec<u8>>;
    /// Returns the directory in which the copy can be opened, if there is one.
    fn path(&self) -> Option<&Path> {
        None
    }
}

/// A directory that is being copied. It may be in use.
#[derive(Clone)]
pub(crate) struct Source {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) path: PathBuf,
    pub(super) home: Home,
}

/// A log that was captured, as far as it could be read.
pub(crate) struct Captured {
    pub(super) source: PathBuf,
    pub(super) damage: Option<Error>,
}

/// The metadata files that are read before the records, so that they refer to no offset beyond the copy's end.
/// `state.json` is read after the records instead, so that it covers every record removed meanwhile.
pub(super) struct Metadata {
    files: BTreeMap<&'static str, Vec<u8>>,
    summary: Option<Summary>,
    times: Times,
}

impl Source {
    pub(crate) fn on(disk: &Arc<dyn Disk>, path: &Path) -> Self {
        let (disk, path) = (Arc::clone(disk), path.to_owned());
        let home = Home::on_disk(Arc::clone(&disk), path.clone());
        Self { disk, path, home }
    }

    pub(super) fn at(path: &Path) -> Self {
        let disk: Arc<dyn Disk> = Arc::new(FileSystem(EngineKind::Native));
        Self::on(&disk, &FsBackend::anchored(path))
    }

    /// Captures the log, which need not be a stream. Returns the damage of its state files.
    pub(super) fn capture_log(&self, out: &mut dyn Output) -> Result<Option<Error>> {
        for _ in 0..ATTEMPTS {
            if self.attempt(out, self.metadata(self.times())?)?.is_some() {
                return Ok(self.damaged_state(out));
            }
        }
        Err(self.changed())
    }

    /// Captures a stream, even a damaged one. Returns `None` if it is missing or is removed meanwhile.
    pub(super) fn capture_stream(&self, out: &mut dyn Output) -> Result<Option<Captured>> {
        // A salvage would copy only the files that this version knows, and so drop the mark of a newer format.
        self.home.check_format()?;
        self.capture_readable(out).or_else(|error| {
            let config = Config::read_if_whole(&self.home);
            if matches!(config, Ok(Some(it)) if it.is_deleted) || self.is_gone() {
                let retried = self.capture_readable(out);
                return retried.or_else(|it| self.is_gone().then_some(None).ok_or(it));
            }
            // Rule out a fault of the destination.
            let damage = lost::missing_store(&*self.disk, &self.home)
                .or_else(|| lost::unreadable_file(&*self.disk, &self.path, usize::MAX));
            let damage = Some(damage.ok_or(error)?);
            out.clear()?;
            out.complete_damaged(self, self.salvage())?;
            Ok(Some(self.captured(damage)))
        })
    }

    fn capture_readable(&self, out: &mut dyn Output) -> Result<Option<Captured>> {
        let missing = || lost::missing_store(&*self.disk, &self.home);
        for _ in 0..ATTEMPTS {
            // Skip a stream that was removed since the listing. Any replacement is newer than the snapshot.
            if self.is_gone() || is_being_created(&self.path) {
                return Ok(None);
            }
            let metadata = self.metadata(self.times())?;
            let config = metadata.files.get(CONFIG_FILE);
            let damage = match config.map(|it| Config::parse(it, &self.home)) {
                // The forks of a deleted stream need only its configuration.
                Some(Ok(Some(mut config))) if config.is_deleted => {
                    config.is_erased = true;
                    let file = (CONFIG_FILE.to_owned(), config.content(&self.home)?.to_vec());
                    out.clear()?;
                    out.complete(self, Box::new(iter::once(file)), metadata.times)?;
                    return Ok(Some(self.captured(None)));
                }
                // Check twice: the server may have been replacing the last segment.
                Some(Ok(Some(_))) => missing().and_then(|_| missing()).map_or(Ok(None), Err)?,
                _ => match Config::of_log(&self.home) {
                    Ok(None) => return Ok(None),
                    Ok(Some(_)) => continue,
                    Err(error) if error.kind() == ErrorKind::Corrupt => Some(error),
                    Err(error) => return Err(error),
                },
            };
            if let Some(found) = self.attempt(out, metadata)? {
                let damage = damage.or(found.damage).or_else(|| self.damaged_state(out));
                let damage = damage.or_else(|| self.lost_records(out));
                return Ok(Some(self.captured(damage)));
            }
        }
        Err(self.changed())
    }

    /// Captures the log once. Returns `None` if `stream.json` or the summary changed meanwhile, so a retry is needed.
    fn attempt(&self, out: &mut dyn Output, metadata: Metadata) -> Result<Option<Captured>> {
        let end = out.add_segments(self);
        let before = (metadata.files.get(CONFIG_FILE).cloned(), metadata.summary);
        let captured = end.and_then(|end| self.complete(out, metadata, end));
        let config = self.home.backend.read(CONFIG_FILE)?;
        if (config, summary::describe(&self.home)?) == before {
            return captured.map(Some);
        }
        out.clear().map(|()| None)
    }

    /// Adds the metadata files to a copy whose next offset is `end`.
    pub(super) fn complete(
        &self,
        out: &mut dyn Output,
        metadata: Metadata,
        end: Offset,
    ) -> Result<Captured> {
        let (home, mut files, mut times) = (&self.home, metadata.files, metadata.times);
        let state = home.backend.read(checkpoint::FILE)?;
        files.extend(state.clone().map(|it| (checkpoint::FILE, it)));
        // Check the files' checksums, without parsing what they mean.
        let mut damage = files.iter().find_map(|(&file, content)| match file {
            summary::FILE => summary::parse(home, content).err(),
            _ => home.parse_json::<IgnoredAny>(file, content).err(),
        });
        let readers = (files.get(READERS_FILE)).and_then(|it| readers_moved_back(home, it, end));
        let mut changed = Vec::from_iter(readers.map(|it| (READERS_FILE, it)));
        let state = state.filter(|it| Checkpoint::durable_end(home, it) > Some(end));
        if state.is_some() || metadata.summary.and_then(|it| it.offset) > Some(end) {
            if let Some(lost) = lost::lost_end(&*self.disk, home) {
                damage.get_or_insert(Error::new(lost.kind(), format!("{home}: {lost}")));
            } else if let Some(state) = state {
                changed.push((checkpoint::FILE, Checkpoint::content_ahead(home, &state)?));
            }
        }
        changed.iter().for_each(|(file, _)| times.skip(file));
        files.extend(changed);
        let files = files.into_iter().map(|it| (it.0.to_owned(), it.1));
        out.complete(self, Box::new(files), times)?;
        Ok(self.captured(damage))
    }

    /// Reads the metadata files. Their `times` must have been read before.
    pub(super) fn metadata(&self, times: Times) -> Result<Metadata> {
        let (summary, mut files) = (summary::describe(&self.home)?, BTreeMap::new());
        for file in files::with(files::COPIED).filter(|it| it.name != checkpoint::FILE) {
            files.extend(self.home.backend.read(file.name)?.map(|it| (file.name, it)));
        }
        Ok(Metadata {
            files,
            summary,
            times,
        })
    }

    /// Returns what can be read of a damaged stream, so that the copy has the same damage.
    fn salvage(&self) -> Files {
        let Self { disk, path, .. } = self.clone();
        let mut names = disk.names(&path).unwrap_or(vec![CONFIG_FILE.to_owned()]);
        names.retain(|it| lost::is_copied(it));
        let is_sealed = lost::is_sealed_store(&names);
        Box::new(names.into_iter().filter_map(move |name| {
            let file = path.join(&name);
            match disk.read(&file).map_err(|_| disk.salvage(&file)) {
                // An empty last store could pass for that of an empty log, and a missing first one for retention.
                Err(it) if it.is_empty() && lost::is_of_segment(&name) && !is_sealed(&name) => None,
                Ok(content) | Err(content) => Some((name, content)),
            }
        }))
    }

    /// Returns the damage if the copy has a damaged state file.
    pub(super) fn damaged_state(&self, out: &dyn Output) -> Option<Error> {
        let is_damaged = |file: &&StateFile| {
            out.state_file(file.name)
                .is_some_and(|it| !file.is_intact(&it))
        };
        let file = STATE_FILES.iter().find(is_damaged)?;
        Some(
            self.home
                .damaged(file.name, &"it is damaged or was cut short"),
        )
    }

    /// Returns the damage if the copy lacks the records of a missing or empty store. Reads it only on suspicion.
    fn lost_records(&self, out: &dyn Output) -> Option<Error> {
        let store = lost::doubtful_store(&*self.disk, &self.path)?;
        if self.disk.metadata(&store).is_some_and(|it| !it.is_file()) {
            return lost::unreadable_file(&*self.disk, &self.path, 1);
        }
        let log = self.disk.inspect_log(out.path().unwrap_or(&self.path));
        (!log.ok()?.verify().ok()?.is_sound()).then(|| lost::hollow_store(&store))
    }

    fn captured(&self, damage: Option<Error>) -> Captured {
        let source = self.path.clone();
        Captured { source, damage }
    }

    fn times(&self) -> Times {
        Times::of(&*self.disk, &self.path)
    }

    fn is_gone(&self) -> bool {
        !self.disk.exists(&self.path).unwrap_or(true)
    }

    pub(super) fn changed(&self) -> Error {
        let why = "was truncated or summarized during every attempt to copy it; try again";
        Error::new(ErrorKind::Conflict, format!("{} {why}", self.home))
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
