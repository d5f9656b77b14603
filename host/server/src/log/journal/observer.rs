//! Reads the state of a journal from outside its server, and asks for checkpoints.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use proglog::{
    embed::JournalOwner,
    storage::{DirectoryLock, FsBackend},
};
use proglog_engine::home::STREAMS;

use super::{
    CARRIED_FILE, SIGN_FILE, WANTED_FILE,
    entry::Entry,
    part::Findings,
    replay::{list_parts, missing_error, read_parts, unreadable_error},
};
use crate::{
    EngineKind, Error, Result,
    storage::home::disk::{FileSystem, failed},
};

const DISK: FileSystem = FileSystem(EngineKind::Native);
/// The maximum number of attempts to read the journal while checkpoints keep removing parts.
const ATTEMPTS: usize = 3;

/// The directory of a journal, which need not exist. Its server may be running.
pub(crate) struct Observer(PathBuf);

impl Observer {
    /// Observes the journal of the logs in the directory `streams`.
    pub(crate) fn new(streams: &Path) -> Self {
        Self(streams.join(JournalOwner::DIRECTORY))
    }

    pub(crate) fn exists(&self) -> bool {
        self.0.is_dir()
    }

    /// Returns whether a process has the journal open.
    pub(crate) fn is_in_use(&self) -> bool {
        let locked = DirectoryLock::acquire(&self.0);
        matches!(locked, Err(proglog::Error::Locked { .. }))
    }

    /// Returns the number of the newest part.
    pub(crate) fn last_part(&self) -> Result<Option<u64>> {
        let mut parts = list_parts(&DISK, &self.0)?.into_iter().flatten();
        Ok(parts.rfind(|(_, is_removed)| !is_removed).map(|it| it.0))
    }

    /// Returns whether the part exists, or `true` if the check fails.
    pub(crate) fn has_part(&self, number: u64) -> bool {
        self.0.join(number.to_string()).try_exists().unwrap_or(true)
    }

    /// Asks a running server not to put off the checkpoint of a part.
    pub(crate) fn ask_for_checkpoint(&self, part: u64) {
        if self.is_in_use() {
            // Ignore errors: the checkpoint only comes later for a user who may not write.
            let _ = FsBackend::create_file(&self.0.join(part.to_string()).join(WANTED_FILE), 0o666);
        }
    }

    /// Reads all parts. Returns `None` if they cannot be listed, or if one was removed meanwhile: its entries may have
    /// been carried to a part that was not listed.
    fn read(&self, visit: &mut dyn FnMut(Entry<'_>)) -> Option<Vec<Findings>> {
        let parts = list_parts(&DISK, &self.0).ok()?.unwrap_or_default();
        let all = read_parts(&DISK, &self.0, &parts, visit);
        let is_current =
            (parts.iter()).all(|&(number, is_removed)| is_removed || self.has_part(number));
        is_current.then(|| all.into_iter().map(|it| it.1).collect())
    }

    /// Fails if the journal of the server in this directory has vanished.
    pub(crate) fn check_present(server: &Path) -> Result<()> {
        let journal = Self::new(&server.join(STREAMS));
        // Look twice, because a running server creates the journal before its sign, and removes it after.
        let is_lost = || !journal.exists() && server.join(SIGN_FILE).exists();
        match is_lost() && is_lost() {
            true => Err(missing_error(&journal.0, &server.display().to_string())),
            false => Ok(()),
        }
    }

    /// Returns the error with which a replay of a stopped server's journal would fail.
    pub(crate) fn unreadable(&self, server: &Path) -> Option<Error> {
        if let Err(error) = Self::check_present(server) {
            return Some(error);
        }
        let all = (self.exists() && !self.is_in_use()).then(|| self.read(&mut |_| ()))??;
        let error = all.into_iter().find_map(|it| it.unreadable)?;
        Some(unreadable_error(&error, &server.display().to_string()))
    }

    /// Reads all parts, and returns the names of the logs with entries that were not voided. Returns `None` if the
    /// journal is damaged or unreadable, in which case any log may have entries.
    pub(crate) fn names(&self) -> Option<BTreeSet<String>> {
        for _ in 0..ATTEMPTS {
            let mut names = BTreeSet::new();
            if let Some(all) = self.read(&mut |it| it.update_names(&mut names)) {
                return all.iter().all(Findings::is_sound).then_some(names);
            }
        }
        None
    }

    /// Returns the names of the logs that the last checkpoint could not write.
    pub(crate) fn carried(&self) -> Result<Vec<String>> {
        let file = self.0.join(CARRIED_FILE);
        match fs::read(&file).and_then(|it| Ok(serde_json::from_slice(&it)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            names => names.map_err(|error| failed("read", &file, &error)),
        }
    }
}
