//! The lock that allows only one writer per directory.

use std::path::Path;
#[cfg(not(target_os = "wasi"))]
use std::{fs::File, io};

#[cfg(any(target_os = "linux", target_os = "android"))]
use rustix::{
    fs::{FlockOperation, fcntl_lock},
    io::Errno,
};

#[cfg(not(target_os = "wasi"))]
use super::show;
#[cfg(unix)]
use super::{locality, owner::Owner, sync::is_unsupported};
#[cfg(not(target_os = "wasi"))]
use crate::Error;
use crate::Result;

/// The advisory lock of a log's directory. The operating system releases it when this value is dropped or when the
/// process ends, however it ends.
///
/// The lock is an `flock` on the directory itself. On a shared file system (NFS, SMB, 9p, FUSE) other machines do not
/// see it, so a byte-range lock is also taken on the file `proglog.lock`, which stays in the directory. On Linux, that
/// second lock is lost if the process closes any other descriptor of the file, for example while copying the directory.
/// [`Backend::limitations`](crate::Backend::limitations) reports if other machines may see neither lock. Windows cannot
/// lock a directory, so it locks only the file.
///
/// [`FsBackend::open`](super::FsBackend::open) takes this lock itself. Only a program that writes to the directory in
/// another way needs to take it, such as the host of a wasm module.
#[derive(Debug)]
pub struct DirectoryLock {
    /// The open directory, or on Windows the open lock file.
    #[cfg(not(target_os = "wasi"))]
    main: File,
    #[cfg(unix)]
    file: Option<File>,
    #[cfg(unix)]
    keeps_out_all: bool,
}

#[cfg(not(target_os = "wasi"))]
impl Drop for DirectoryLock {
    /// Unlocks explicitly. Closing the files is not enough if another thread is spawning a process, because the child
    /// shares the descriptors between `fork` and `exec`.
    fn drop(&mut self) {
        // Unlock the file first. Otherwise another process could lock the directory and then fail to lock the file.
        #[cfg(unix)]
        if let Some(file) = self.file.take() {
            let _ = unlock_bytes(&file);
        }
        let _ = self.main.unlock();
    }
}

impl DirectoryLock {
    /// Takes the lock of an existing directory, or fails at once.
    ///
    /// # Errors
    ///
    /// [`Error::Locked`] if another writer holds the lock, [`Error::Journaled`] if a server's journal may hold records
    /// of this log, [`Error::Io`] if locking fails.
    #[cfg(not(target_os = "wasi"))]
    pub fn acquire(directory: impl AsRef<Path>) -> Result<Self> {
        let directory = directory.as_ref();
        let main = open(directory).map_err(|e| Error::io("open directory", show(directory), e))?;
        let lock = Self::lock(directory, main).map_err(|e| match e.kind() {
            io::ErrorKind::WouldBlock => Error::Locked {
                directory: show(directory),
            },
            _ => Error::io("lock", show(directory), e).into(),
        })?;
        // Check for a journal after locking. A server creates its journal and then tests the lock, so at least one of
        // the two processes notices the other.
        match super::journal::is_foreign_beside(directory) {
            true => Err(Error::Journaled {
                directory: show(directory),
            }),
            false => Ok(lock),
        }
    }

    #[cfg(unix)]
    fn lock(directory: &Path, main: File) -> io::Result<Self> {
        let is_locked = match main.try_lock().map_err(io::Error::from) {
            // macOS cannot lock a directory on a file server.
            Err(e) if is_unsupported(&e) => false,
            locked => locked.map(|()| true)?,
        };
        let is_local = locality::is_local(&main);
        let file = match lock_file(directory, !is_local || !is_locked) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock || !is_locked => return Err(e),
            locked => locked.ok().flatten(),
        };
        Ok(Self {
            keeps_out_all: is_local || file.is_some() && locality::has_lock_server(&main),
            main,
            file,
        })
    }

    #[cfg(windows)]
    fn lock(_directory: &Path, main: File) -> io::Result<Self> {
        main.try_lock()?;
        Ok(Self { main })
    }

    /// Does nothing, because WASI has no locks: the host holds the lock.
    ///
    /// # Errors
    ///
    /// None.
    #[cfg(target_os = "wasi")]
    pub fn acquire(_directory: impl AsRef<Path>) -> Result<Self> {
        Ok(Self {})
    }

    /// Returns whether the lock is known to keep out writers on other machines and mounts too.
    #[cfg(unix)]
    pub(super) fn keeps_out_all(&self) -> bool {
        self.keeps_out_all
    }
}

#[cfg(not(target_os = "wasi"))]
const LOCK_FILE: &str = "proglog.lock";

#[cfg(unix)]
fn open(directory: &Path) -> io::Result<File> {
    File::open(directory)
}

#[cfg(windows)]
fn open(directory: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(false);
    options.open(directory.join(LOCK_FILE))
}

/// Locks the bytes of the lock file. If the file is missing, creates it if `make` is set, and otherwise returns `None`.
/// An existing file is always locked, even on a local file system, because other machines may use the directory over
/// the network.
#[cfg(unix)]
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
        opened => opened?,
    };
    lock_bytes(&file)?;
    Ok(Some(file))
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn lock_bytes(file: &File) -> io::Result<()> {
    match fcntl_lock(file, FlockOperation::NonBlockingLockExclusive) {
        // `fcntl` may report a lock held by another process as `EACCES` instead of `EAGAIN`.
        Err(Errno::ACCESS) => Err(io::ErrorKind::WouldBlock.into()),
        locked => Ok(locked?),
    }
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn unlock_bytes(file: &File) -> io::Result<()> {
    Ok(fcntl_lock(file, FlockOperation::NonBlockingUnlock)?)
}

/// Locks with `flock`, which these systems pass on to a file server as a lock on the whole file.
#[cfg(all(unix, not(any(target_os = "linux", target_os = "android"))))]
fn lock_bytes(file: &File) -> io::Result<()> {
    Ok(file.try_lock()?)
}

#[cfg(all(unix, not(any(target_os = "linux", target_os = "android"))))]
fn unlock_bytes(file: &File) -> io::Result<()> {
    file.unlock()
}
