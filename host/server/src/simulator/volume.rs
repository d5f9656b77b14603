//! A tree of simulated directories, and the faults that strike it.
//!
//! Each directory is a [`FaultBackend`]. A subdirectory is a file `NAME/` in its parent that holds the directory's
//! number, so its name is durable only once the parent is synced.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Component, Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use proglog::{
    storage::{Access, Backend, BackendFile},
    testing::{Fault, FaultBackend, FaultFile},
};
use proglog_engine::reopening::PAUSE;

use crate::limits::reserve::DiskSpace;

/// To save time, one stored byte of the spare-space file counts as this many bytes. The server never reads that file.
pub(super) const RESERVE_SCALE: usize = 1 << 16;
pub(super) const RESERVE: &str = "streams.spare";

#[derive(Clone, Copy, Debug)]
pub(super) enum DiskFault {
    /// One operation fails. A sync that fails loses the bytes that it should have written.
    Once(Fault),
    /// Like `Once`, but only the syncs of files count as operations.
    FailedSync,
    /// Shrinks the disk to leave `free_bytes` free. Removing files frees more.
    Full { free_bytes: u64 },
    /// Leaves only `free_inodes` free. Removing files frees more.
    NoInodes { free_inodes: u64 },
    /// The process ends: no operation has an effect any more.
    Crash,
}

pub(super) struct Directory {
    pub(super) files: FaultBackend,
    /// Alive while a log is open for writing here.
    pub(super) writer: Weak<()>,
    /// For each file that was opened, a token that lives until the file is removed or replaced.
    pub(super) links: BTreeMap<String, Arc<()>>,
}

#[derive(Default)]
pub(super) struct Volume {
    /// The root comes first.
    pub(super) directories: Vec<Directory>,
    /// Counts the changes to all files and directories.
    pub(super) operations: u64,
    /// Counts the calls that sync a file, a directory or the whole file system.
    pub(super) syncs: u64,
    planned: Option<(u64, DiskFault)>,
    /// How many syncs of files succeed before one fails.
    sound_syncs: Option<u64>,
    capacity_bytes: Option<u64>,
    /// How many files and directories the disk holds. `None` if it has no such limit.
    pub(super) inodes: Option<u64>,
    /// The number of inodes that other programs use.
    foreign_inodes: u64,
    pub(super) is_crashed: bool,
    /// Whether the server finds too many streams to compare them with its catalog at the start.
    pub(super) seems_large: bool,
    /// Whether an operation has failed since [`Volume::heal`].
    pub(super) has_failed: bool,
    /// Extra time on the engines' clock only. Used to skip the pause before a failed log is reopened.
    pub(super) waited: Duration,
    /// Every change in this directory fails.
    pub(super) broken: Option<PathBuf>,
    /// A file with bytes that cannot be read.
    pub(super) unreadable: Option<(PathBuf, std::ops::Range<usize>)>,
    /// The files that `sync_all` will sync, each with its directory's number. `None` if this disk does not support
    /// syncing the whole file system.
    pub(super) unsynced: Option<Vec<(usize, FaultFile)>>,
}

impl Volume {
    pub(super) fn new(has_shared_sync: bool) -> Self {
        let mut volume = Self {
            unsynced: has_shared_sync.then(Vec::new),
            ..Self::default()
        };
        volume.add_directory();
        volume
    }

    /// Schedules `fault` after `operations` more operations.
    pub(super) fn plan(&mut self, operations: u64, fault: DiskFault) {
        match fault {
            DiskFault::FailedSync => self.sound_syncs = Some(operations),
            _ => self.planned = Some((self.operations + operations, fault)),
        }
    }

    /// Returns whether a scheduled fault has yet to strike.
    pub(super) fn has_planned_fault(&self) -> bool {
        self.planned.is_some() || self.sound_syncs.is_some()
    }

    pub(super) fn strike(&mut self, fault: DiskFault) {
        match fault {
            DiskFault::Once(_) | DiskFault::FailedSync => self.plan(0, fault),
            DiskFault::Crash => {
                (self.is_crashed, self.has_failed, self.planned) = (true, true, None)
            }
            DiskFault::Full { free_bytes } => {
                self.capacity_bytes = Some(self.used_bytes() + free_bytes);
            }
            DiskFault::NoInodes { free_inodes } => {
                self.foreign_inodes += self.space().free.inodes.saturating_sub(free_inodes);
            }
        }
    }

    pub(super) fn heal(&mut self) {
        (self.planned, self.capacity_bytes, self.broken) = (None, None, None);
        (self.is_crashed, self.has_failed, self.sound_syncs) = (false, false, None);
        self.foreign_inodes = 0;
        self.waited += PAUSE;
    }

    /// Simulates a power cut, which loses a random part of the unsynced data.
    pub(super) fn cut_power(&mut self, seed: u64) {
        self.unsynced.iter_mut().for_each(Vec::clear);
        for (directory, seed) in self.directories.iter_mut().zip(seed..) {
            if directory.files.operations() > 0 {
                directory.files = directory.files.power_cut(seed);
            }
        }
    }

    /// Simulates a power cut that loses all unsynced data.
    pub(super) fn lose_unsynced(&mut self) {
        self.unsynced.iter_mut().for_each(Vec::clear);
        for directory in &mut self.directories {
            // The first state is the one in which no unsynced change survives.
            directory.files = directory.files.power_cuts(1, 0).next().unwrap();
        }
    }

    pub(super) fn sync(&mut self, directory: usize, file: &FaultFile) -> io::Result<()> {
        if self.sound_syncs == Some(0) {
            self.plan(0, DiskFault::Once(Fault::Error));
        }
        self.sound_syncs = self.sound_syncs.and_then(|it| it.checked_sub(1));
        self.change(directory, 0, || file.sync())
    }

    /// Syncs the files in [`Volume::unsynced`], and the names that lead to them. A failure loses one file's writes, and
    /// is reported only once. A real sync also covers all other files, but the server must not rely on that.
    pub(super) fn sync_all(&mut self, parent: &Path) -> io::Result<()> {
        self.syncs += 1;
        let unsynced = self.unsynced.clone().unwrap_or_default();
        let (mut synced, mut directories) = (Ok(()), BTreeSet::from([self.find(parent)?]));
        for (directory, file) in unsynced {
            // Skip open logs: a real sync failure would also be reported to their engine, which is not simulated.
            if self.directories[directory].writer.strong_count() == 0 {
                synced = synced.and(self.sync(directory, &file));
            }
            directories.insert(directory);
        }
        for directory in directories {
            let files = self.directories[directory].files.clone();
            synced = synced.and(self.change(directory, 0, || files.sync_directory()));
        }
        if !self.is_crashed {
            self.unsynced.iter_mut().for_each(Vec::clear);
        }
        synced
    }

    /// Runs `change` as one operation in `directory`, subject to injected faults. It needs `growth_bytes` of space.
    pub(super) fn change<T>(
        &mut self,
        directory: usize,
        growth_bytes: u64,
        change: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let (number, files) = (self.operations, self.directories[directory].files.clone());
        self.operations += 1;
        match self.planned.take_if(|(at, _)| *at == number) {
            Some((_, DiskFault::Once(fault))) => {
                self.has_failed = true;
                files.fail(files.operations(), fault);
            }
            Some((_, fault)) => self.strike(fault),
            None => {}
        }
        if self.is_crashed {
            return Err(io::Error::other("the process has ended"));
        }
        if growth_bytes > 0 && self.free_bytes().is_some_and(|free| free < growth_bytes) {
            self.has_failed = true;
            return Err(io::ErrorKind::StorageFull.into());
        }
        if (self.broken.as_ref()).is_some_and(|it| self.find(it).ok() == Some(directory)) {
            self.has_failed = true;
            files.fail(files.operations(), Fault::Error);
        }
        let changed = change();
        files.heal();
        changed
    }

    /// Creates a file or a directory.
    pub(super) fn add_entry<T>(
        &mut self,
        directory: usize,
        create: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        if self.inodes.is_some() && !self.is_crashed && self.space().free.inodes == 0 {
            self.has_failed = true;
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.change(directory, 1, create)
    }

    pub(super) fn check_readable(&self, file: &Path) -> io::Result<()> {
        match self.unreadable.as_ref().is_some_and(|it| it.0 == file) {
            true => Err(io::Error::other("a bad block")),
            false => Ok(()),
        }
    }

    /// Counts an operation that changes nothing, but may fail.
    pub(super) fn look(&mut self) -> io::Result<()> {
        let fails = matches!(self.planned, Some((at, DiskFault::Once(_))) if at == self.operations);
        let looked = || {
            if fails {
                Err(io::Error::other("injected fault"))
            } else {
                Ok(())
            }
        };
        self.change(0, 0, looked)
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        self.capacity_bytes.is_some() || self.foreign_inodes > 0
    }

    pub(super) fn has_spare(&self) -> bool {
        self.files_below(0).iter().any(|(_, name)| name == RESERVE)
    }

    pub(super) fn free_bytes(&self) -> Option<u64> {
        Some(self.capacity_bytes?.saturating_sub(self.used_bytes()))
    }

    pub(super) fn space(&self) -> DiskSpace {
        let mut space = DiskSpace::UNLIMITED;
        if let Some((free, total)) = self.free_bytes().zip(self.capacity_bytes) {
            (space.free.bytes, space.total.bytes) = (free, total);
        }
        if let Some(total) = self.inodes {
            let used = self.inodes_below(0) + self.foreign_inodes;
            (space.free.inodes, space.total.inodes) = (total.saturating_sub(used), total);
        }
        space
    }

    fn inodes_below(&self, directory: usize) -> u64 {
        let names = self.directories[directory].files.list().unwrap();
        let below = names
            .iter()
            .filter_map(|it| self.child(directory, it.strip_suffix('/')?));
        names.len() as u64 + below.map(|it| self.inodes_below(it)).sum::<u64>()
    }

    fn used_bytes(&self) -> u64 {
        let sizes = self.files_below(0).into_iter().map(|(files, name)| {
            let bytes = files.open(&name, Access::Read).unwrap().len().unwrap();
            bytes
                * if name.starts_with(RESERVE) {
                    RESERVE_SCALE as u64
                } else {
                    1
                }
        });
        sizes.sum()
    }

    /// Returns the files of a directory and of all directories below it.
    pub(super) fn files_below(&self, directory: usize) -> Vec<(FaultBackend, String)> {
        let files = &self.directories[directory].files;
        let mut found = Vec::new();
        for name in files.list().unwrap() {
            match name.strip_suffix('/') {
                Some(name) => found.extend(self.files_below(self.child(directory, name).unwrap())),
                None => found.push((files.clone(), name)),
            }
        }
        found
    }

    pub(super) fn child(&self, parent: usize, name: &str) -> Option<usize> {
        let entry = self.directories[parent].files.get(&format!("{name}/"))?;
        Some(usize::from_be_bytes(entry.try_into().unwrap()))
    }

    pub(super) fn find(&self, path: &Path) -> io::Result<usize> {
        let found = names(path).try_fold(0, |parent, name| self.child(parent, name));
        found.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub(super) fn files(&self, directory: &Path) -> io::Result<FaultBackend> {
        Ok(self.directories[self.find(directory)?].files.clone())
    }

    /// Creates a directory and its missing parents, durably if asked to. Returns its number.
    pub(super) fn create(&mut self, path: &Path, syncs: bool) -> io::Result<usize> {
        names(path).try_fold(0, |parent, name| {
            if let Some(child) = self.child(parent, name) {
                return Ok(child);
            }
            let (files, child) = (self.directories[parent].files.clone(), self.add_directory());
            let entry =
                self.add_entry(parent, || files.open(&format!("{name}/"), Access::Create))?;
            entry.write_at(&child.to_be_bytes(), 0)?;
            entry.sync()?;
            if syncs {
                self.change(parent, 0, || files.sync_directory())?;
            }
            Ok(child)
        })
    }

    fn add_directory(&mut self) -> usize {
        self.directories.push(Directory {
            files: FaultBackend::new(),
            writer: Weak::new(),
            links: BTreeMap::new(),
        });
        self.directories.len() - 1
    }
}

fn names(path: &Path) -> impl Iterator<Item = &str> {
    path.components().filter_map(|component| match component {
        Component::Normal(name) => name.to_str(),
        _ => None,
    })
}
