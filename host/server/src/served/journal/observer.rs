//! Reads the state of a journal from outside its server. Writes nothing.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use proglog::{DirectoryLock, JournalOwner, Offset, Options};
use proglog_engine::native::open_to_read;

use super::{CARRIED_FILE, entry::Entry};
use crate::{Result, home::disk::failed, served::sound_records};

/// How often the journal is read if a checkpoint removes a part during each attempt.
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

    /// Returns the numbers of the parts that have a store, oldest first.
    pub(crate) fn parts(&self) -> Result<Vec<u64>> {
        let names = fs::read_dir(&self.0).and_then(|entries| {
            let names = entries.map(|entry| Ok(entry?.file_name()));
            names.collect::<io::Result<Vec<_>>>()
        });
        let names = match names {
            Err(_) if !self.exists() => Vec::new(),
            // A journal that exists now may have been missing a moment ago.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(|error| failed("read", &self.0, &error))?,
        };
        let numbers = names.iter().filter_map(|it| it.to_str()?.parse().ok());
        let mut numbers: Vec<u64> = numbers.filter(|&it| self.has_part(it)).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Also returns `true` if the part cannot be examined.
    pub(crate) fn has_part(&self, number: u64) -> bool {
        let store = self.part_path(number).join("0.store");
        store.try_exists().unwrap_or(true)
    }

    fn part_path(&self, number: u64) -> PathBuf {
        self.0.join(number.to_string())
    }

    /// Reads all parts, and returns the names of the logs that have entries which are not void. Returns `None` if any
    /// log may have some, because the journal is damaged or cannot be read.
    pub(crate) fn names(&self) -> Option<BTreeSet<String>> {
        for _ in 0..ATTEMPTS {
            let (parts, mut names) = (self.parts().ok()?, BTreeSet::new());
            let is_sound = parts.iter().all(|&number| {
                let read = open_to_read(&self.part_path(number), Options::new()).and_then(|part| {
                    sound_records(&part, Offset(0)..Offset(u64::MAX), |record| {
                        Entry::of(record).inspect(|it| it.update_names(&mut names));
                    })
                });
                matches!(read, Ok(None))
            });
            // The entries of a removed part may have been carried to a part that was not listed.
            if parts.iter().all(|&it| self.has_part(it)) {
                return is_sound.then_some(names);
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
