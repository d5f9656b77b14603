//! Locks on files. A lock on Windows also stops readers, such as a backup program, so ours cover one byte that no file has.

use std::{
    fs::{self, File},
    io,
    os::windows::{fs::FileExt, io::AsRawHandle},
    path::Path,
};

use windows_sys::Win32::{
    Foundation::ERROR_LOCK_VIOLATION,
    Storage::FileSystem::{LockFile, UnlockFile},
};

use super::{HELD, LOCK_FILE, checked, is_among};

/// The upper 32 bits of the locked byte's position.
const POSITION_HIGH: u32 = 1 << 30;

/// See [`DirectoryLock`](crate::storage::DirectoryLock).
#[derive(Debug)]
pub(crate) struct Lock(File);

impl Lock {
    /// Opens what [`Lock::take`] locks.
    pub(crate) fn open(directory: &Path) -> io::Result<File> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false);
        // Node.js takes the lock by keeping others from opening the file.
        options
            .open(directory.join(LOCK_FILE))
            .map_err(|e| would_block(e, HELD))
    }

    /// Fails with [`io::ErrorKind::WouldBlock`] if another writer has the lock.
    pub(crate) fn take(_directory: &Path, file: File) -> io::Result<Self> {
        try_lock(&file).map(|()| Self(file))
    }

    /// Returns whether a writer has the lock. A read of the locked byte fails then, even past the end of the file.
    pub(crate) fn is_held(directory: &Path) -> io::Result<bool> {
        let file = match File::open(directory.join(LOCK_FILE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };
        match file.seek_read(&mut [0], u64::from(POSITION_HIGH) << 32) {
            Err(e) if is_among(&e, &[ERROR_LOCK_VIOLATION]) => Ok(true),
            read => read.map(|_| false),
        }
    }

    pub(crate) fn keeps_out_all(&self) -> bool {
        true
    }

    /// Unlocks explicitly, because Windows may take a while to unlock a closed file.
    pub(crate) fn release(&mut self) {
        // SAFETY: the call takes no pointers, and the handle is open.
        unsafe { UnlockFile(self.0.as_raw_handle(), 0, POSITION_HIGH, 1, 0) };
    }
}

pub(crate) fn try_lock(file: &File) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and the handle is open as long as `file` lives.
    let locked = checked(unsafe { LockFile(file.as_raw_handle(), 0, POSITION_HIGH, 1, 0) });
    locked.map_err(|e| would_block(e, &[ERROR_LOCK_VIOLATION]))
}

pub(crate) fn is_empty_and_unlocked(directory: &Path) -> bool {
    let is_free_lock = |entry: fs::DirEntry| {
        entry.file_name() == LOCK_FILE
            && File::open(entry.path())
                .and_then(|it| Lock::take(directory, it))
                .map(|mut it| it.release())
                .is_ok()
    };
    fs::read_dir(directory).is_ok_and(|mut all| all.all(|it| it.is_ok_and(is_free_lock)))
}

fn would_block(error: io::Error, numbers: &[u32]) -> io::Error {
    match is_among(&error, numbers) {
        true => io::ErrorKind::WouldBlock.into(),
        false => error,
    }
}
