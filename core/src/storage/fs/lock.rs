//! The lock that allows only one writer per directory.

use std::path::Path;

use super::system::Lock;
use crate::{Error, Result, storage::fs::show, sync::process::OwningProcess};

/// The advisory lock of a log's directory. The operating system releases it when this value is dropped or when the
/// process ends, however it ends. A forked child shares the lock, and cannot release it for its parent by dropping it.
///
/// The lock is an `flock` on the directory itself. On a shared file system (NFS, SMB, 9p, FUSE) other machines do not
/// see it, so a byte-range lock is also taken on the file `proglog.lock`, which stays in the directory. On Linux, that
/// second lock is lost if the process closes any other descriptor of the file, for example while copying the directory.
/// [`Backend::limitations`](crate::storage::Backend::limitations) reports if other machines may see neither lock. Windows cannot
/// lock a directory, so it locks only the file.
///
/// [`FsBackend::open`](super::FsBackend::open) takes this lock itself. Only a program that writes to the directory in
/// another way needs to take it, such as the host of a wasm module. Under WASI it cannot be taken: see
/// [`FsBackend::open_locked_by_host`](super::FsBackend::open_locked_by_host).
#[derive(Debug)]
pub struct DirectoryLock {
    lock: Lock,
    process: OwningProcess,
}

impl DirectoryLock {
    /// Takes the lock of an existing directory, or fails at once.
    ///
    /// # Errors
    ///
    /// [`Error::Locked`] if another writer holds the lock, [`Error::Journaled`] if a server's journal may hold records
    /// of this log, [`Error::Io`] if locking fails or the log has a newer format.
    #[cfg(not(target_os = "wasi"))]
    pub fn acquire(directory: impl AsRef<Path>) -> Result<Self> {
        let directory = directory.as_ref();
        // Check before locking, which may create a file.
        super::FsBackend::check_format(directory)?;
        let failed = |action, e: std::io::Error| match e.kind() {
            std::io::ErrorKind::WouldBlock => Error::Locked {
                directory: show(directory),
            },
            _ => Error::io(action, show(directory), e).into(),
        };
        let opened = Lock::open(directory).map_err(|e| failed("open directory", e))?;
        let lock = Lock::take(directory, opened).map_err(|e| failed("lock", e))?;
        let this = Self::new(lock);
        // Check for a journal after locking. A server creates its journal and then tests the lock, so at least one of
        // the two processes notices the other.
        match super::server_directory::has_foreign_journal(directory) {
            true => Err(Error::Journaled {
                directory: show(directory),
            }),
            false => Ok(this),
        }
    }

    /// Fails, because WASI has no locks.
    ///
    /// # Errors
    ///
    /// Always [`Error::InvalidArgument`].
    #[cfg(target_os = "wasi")]
    pub fn acquire(directory: impl AsRef<Path>) -> Result<Self> {
        Err(Error::InvalidArgument(format!(
            "cannot lock {} for writing, because WASI has no locks; let the host lock the directory, and open it \
             with FsBackend::open_locked_by_host, or open the log read-only",
            show(directory.as_ref())
        )))
    }

    /// Keeps out other writers in this instance, while the host keeps out all others.
    #[cfg(target_os = "wasi")]
    pub(super) fn held_by_host(directory: &Path) -> Result<Self> {
        let lock = Lock::take(directory).ok_or_else(|| Error::Locked {
            directory: show(directory),
        })?;
        Ok(Self::new(lock))
    }

    fn new(lock: Lock) -> Self {
        let process = OwningProcess::default();
        Self { lock, process }
    }

    /// Returns whether the lock is known to keep out writers on other machines and mounts too.
    pub(super) fn keeps_out_all(&self) -> bool {
        self.lock.keeps_out_all()
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        if self.process.is_current() {
            self.lock.release();
        }
    }
}
