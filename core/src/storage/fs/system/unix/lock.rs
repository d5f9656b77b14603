//! Locks on directories and files. They call `flock` directly, because the standard library's are stubs on Android.

use std::{fs::File, io, path::Path, thread, time::Duration};

use rustix::{
    fs::FlockOperation,
    io::retry_on_intr,
    process::{Flock, FlockType, fcntl_getlk},
};

use super::{
    super::{LOCK_FILE, is_empty, uninterrupted},
    locality, off_standard_streams,
    owner::Owner,
    sync::is_unsupported,
};

/// How many milliseconds a writer waits for readers that are testing the lock.
const TESTED_MS_MAX: u32 = 1000;

/// See [`DirectoryLock`](crate::storage::DirectoryLock).
#[derive(Debug)]
pub(crate) struct Lock {
    directory: File,
    file: Option<File>,
    keeps_out_all: bool,
}

impl Lock {
    /// Opens what [`Lock::take`] locks.
    pub(crate) fn open(directory: &Path) -> io::Result<File> {
        off_standard_streams(File::open(directory)?)
    }

    /// Fails with [`io::ErrorKind::WouldBlock`] if another writer has the lock.
    pub(crate) fn take(path: &Path, directory: File) -> io::Result<Self> {
        let is_locked = match lock_after_tests(&directory) {
            // macOS cannot lock a directory on a file server.
            Err(e) if is_unsupported(&e) => false,
            locked => locked.map(|()| true)?,
        };
        let is_local = locality::is_local(&directory);
        let file = match lock_file(path, !is_local || !is_locked) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock || !is_locked => return Err(e),
            locked => locked.ok().flatten(),
        };
        Ok(Self {
            keeps_out_all: is_local || file.is_some() && locality::has_lock_server(&directory),
            directory,
            file,
        })
    }

    /// Returns whether a writer has the lock. `flock` cannot be asked, so this takes a shared lock for a moment.
    pub(crate) fn is_held(path: &Path) -> io::Result<bool> {
        let directory = File::open(path)?;
        match flock(&directory, FlockOperation::NonBlockingLockShared) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(true),
            Err(e) if is_unsupported(&e) => {}
            locked => locked?,
        }
        // Closing the file would release this process's own lock on it. The shared lock shows that it has none.
        let is_held = match File::open(path.join(LOCK_FILE)) {
            Ok(file) => uninterrupted(|| fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)))
                .map(|holder| holder.is_some()),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        };
        let _ = flock(&directory, FlockOperation::Unlock);
        is_held
    }

    pub(crate) fn keeps_out_all(&self) -> bool {
        self.keeps_out_all
    }

    /// Unlocks explicitly. Closing the files is not enough if another thread is spawning a process, because the child
    /// shares the descriptors between `fork` and `exec`.
    pub(crate) fn release(&mut self) {
        // Unlock the file first. Otherwise another process could lock the directory and then fail to lock the file.
        if let Some(file) = self.file.take() {
            let _ = lock_bytes(&file, FlockOperation::NonBlockingUnlock);
        }
        let _ = flock(&self.directory, FlockOperation::Unlock);
    }
}

pub(crate) fn try_lock(file: &File) -> io::Result<()> {
    flock(file, FlockOperation::NonBlockingLockExclusive)
}

fn flock(file: &File, operation: FlockOperation) -> io::Result<()> {
    uninterrupted(|| rustix::fs::flock(file, operation))
}

/// Like [`try_lock`], but waits while only shared locks are in the way: see [`Lock::is_held`].
fn lock_after_tests(directory: &File) -> io::Result<()> {
    for _ in 0..TESTED_MS_MAX {
        match try_lock(directory) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
            locked => return locked,
        }
        flock(directory, FlockOperation::NonBlockingLockShared)?;
        flock(directory, FlockOperation::Unlock)?;
        thread::sleep(Duration::from_millis(1));
    }
    try_lock(directory)
}

pub(crate) fn is_empty_and_unlocked(directory: &Path) -> bool {
    let is_locked = |it: File| {
        flock(&it, FlockOperation::NonBlockingLockShared).is_err()
            || flock(&it, FlockOperation::Unlock).is_err()
    };
    matches!(is_empty(directory), Ok(true)) && !File::open(directory).is_ok_and(is_locked)
}

/// Locks the bytes of the lock file. If the file is missing, creates it if `make` is set, and otherwise returns `None`.
/// An existing file is always locked, even on a local file system, because other machines may use the directory over
/// the network.
fn lock_file(directory: &Path, make: bool) -> io::Result<Option<File>> {
    let path = directory.join(LOCK_FILE);
    let mut options = File::options();
    options.read(true).write(true);
    let file = match options.open(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            if !make {
                return Ok(None);
            }
            Owner::of_log(directory)?.make_file(options.create(true), &path)?
        }
        opened => off_standard_streams(opened?)?,
    };
    lock_bytes(&file, FlockOperation::NonBlockingLockExclusive)?;
    Ok(Some(file))
}

fn lock_bytes(file: &File, operation: FlockOperation) -> io::Result<()> {
    if cfg!(not(any(target_os = "linux", target_os = "android"))) {
        // These systems pass `flock` on to a file server as a lock on the whole file.
        return flock(file, operation);
    }
    match retry_on_intr(|| rustix::fs::fcntl_lock(file, operation)) {
        // `fcntl` may report a lock held by another process as `EACCES` instead of `EAGAIN`.
        Err(rustix::io::Errno::ACCESS) => Err(io::ErrorKind::WouldBlock.into()),
        locked => Ok(locked?),
    }
}
