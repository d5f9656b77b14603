//! Files and directories on Linux, Android, macOS and other kinds of Unix.

mod locality;
mod lock;
pub mod mapped;
mod owner;
mod standard_streams;
mod sync;
#[cfg(target_os = "linux")]
pub(crate) mod uncached;

pub use std::fs::{remove_dir_all, remove_file, rename};
use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::OnceLock,
};

use rustix::process::{Resource, getrlimit};

#[cfg(target_os = "linux")]
pub(crate) use self::sync::begin as begin_write_back;
pub(crate) use self::{
    lock::{Lock, is_empty_and_unlocked, try_lock},
    owner::{LogOwner, Owner},
};
pub use self::{standard_streams::off_standard_streams, sync::all as sync_all};
pub(crate) use super::list_files as list;
use super::{Amount, Space, file_metadata, metadata, symlink_metadata, uninterrupted};
use crate::storage::{Access, Limitation};

/// Whether a file or its directory can be renamed, replaced and removed while the file is open.
pub const MOVES_OPEN_FILES: bool = true;

/// The open directory of a log.
#[derive(Debug)]
pub(crate) struct Directory {
    /// Kept open, so that it can be synced even when file descriptors run out.
    handle: File,
    /// The handle's device and inode when they were first needed.
    identity: OnceLock<Option<(u64, u64)>>,
    syncs: sync::SharedSyncs,
    /// The owner of new files, if the log is open for writing.
    owner: Option<Owner>,
}

impl Directory {
    pub(crate) fn open(path: &Path, is_writer: bool) -> io::Result<Self> {
        Ok(Self {
            handle: off_standard_streams(File::open(path)?)?,
            identity: OnceLock::new(),
            syncs: sync::SharedSyncs::default(),
            owner: is_writer.then(|| Owner::of_log(path)).transpose()?,
        })
    }

    pub(crate) fn is_at(&self, path: &Path) -> io::Result<bool> {
        let known = self.identity.get_or_init(|| identity(&self.handle).ok());
        // Append `.`, so that a symbolic link to the directory is followed.
        match identity_at(&path.join(".")) {
            // Ask again after a mismatch: some file systems renumber an open directory.
            Ok(found) => Ok(Some(found) == *known || found == identity(&self.handle)?),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        }
    }

    pub(crate) fn open_file(
        &self,
        directory: &Path,
        file: &Path,
        options: &mut OpenOptions,
        access: Access,
        is_new: bool,
    ) -> io::Result<File> {
        match self.owner {
            Some(_) if access != Access::Read && !self.is_at(directory)? => {
                Err(rustix::io::Errno::NOENT.into())
            }
            Some(owner) if is_new => owner.make_file(options, file),
            _ => off_standard_streams(options.open(file)?),
        }
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.syncs.run(|| sync::directory(&self.handle))
    }

    pub(crate) fn limitations(&self, _is_writer: bool) -> impl Iterator<Item = Limitation> {
        sync::limitations(&self.handle, &self.syncs)
    }

    pub(crate) fn remove_if_empty(&self, path: &Path) -> io::Result<()> {
        super::remove_if_empty(path)
    }
}

/// Makes the names in a directory durable, if its file system can.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    sync::directory(&File::open(directory)?)
}

/// Syncs the bytes and the length of a file that was opened at this path.
pub fn sync_data(file: &File, _path: &Path) -> io::Result<()> {
    sync::data(file)
}

/// Returns the size of the file system that has this directory.
pub fn space(directory: &Path) -> io::Result<Space> {
    let found = uninterrupted(|| rustix::fs::statvfs(directory))?;
    // A total of 0 means no limit, as of a tmpfs of size 0, or no answer.
    let amount = |free: u64, total: u64, unit| {
        (total > 0).then(|| Amount {
            free: free.saturating_mul(unit),
            total: total.saturating_mul(unit),
        })
    };
    Ok(Space {
        bytes: amount(found.f_bavail, found.f_blocks, found.f_frsize),
        inodes: amount(found.f_favail, found.f_files, 1),
    })
}

/// Returns the path of the entry `name` of a directory.
#[must_use]
pub fn entry_path(directory: &Path, name: impl AsRef<Path>) -> PathBuf {
    directory.join(name)
}

/// Opens a file in order to sync it, or to set its times or its owner.
pub fn open_for_metadata(path: &Path) -> io::Result<File> {
    File::open(path)
}

/// Returns the device and inode that a path leads to, also through a symbolic link.
pub fn identity_of_target(path: &Path) -> io::Result<(u64, u64)> {
    metadata(path).map(|it| (it.dev(), it.ino()))
}

/// Returns an entry's present size and times.
pub fn entry_metadata(entry: &fs::DirEntry) -> io::Result<fs::Metadata> {
    uninterrupted(|| entry.metadata())
}

/// Returns whether a file has several hard links.
pub fn has_other_names(file: &File) -> io::Result<bool> {
    Ok(file_metadata(file)?.nlink() > 1)
}

/// Returns how many files the process may have open, if there is a limit.
#[must_use]
pub fn descriptor_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Returns whether a file may have this length. Writing beyond the limit of `ulimit -f` kills the process (SIGXFSZ).
pub(crate) fn allows_length(bytes: u64) -> bool {
    (getrlimit(Resource::Fsize).current).is_none_or(|limit| bytes <= limit)
}

pub(super) fn address_limit() -> Option<u64> {
    #[cfg(not(target_os = "openbsd"))]
    return getrlimit(Resource::As).current;
    #[cfg(target_os = "openbsd")]
    None
}

pub(crate) fn create_file(
    options: &mut OpenOptions,
    path: &Path,
    mode_max: u32,
) -> io::Result<File> {
    match Owner::of_new_file(path, mode_max) {
        Some(owner) => owner.make_file(options, path),
        None => off_standard_streams(options.mode(mode_max).open(path)?),
    }
}

pub(crate) fn unlink(path: &Path) -> io::Result<()> {
    remove_file(path)
}

pub(crate) fn rename_unless_open(from: &Path, to: &Path) -> io::Result<()> {
    rename(from, to)
}

pub(crate) fn is_held(_path: &Path) -> bool {
    false
}

pub(crate) fn read_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
    file.read_at(buffer, position)
}

pub(crate) fn write_at(file: &File, bytes: &[u8], position: u64) -> io::Result<usize> {
    file.write_at(bytes, position)
}

/// Returns the file's device and inode, which identify it uniquely while it is open.
pub(crate) fn identity(file: &File) -> io::Result<(u64, u64)> {
    let found = file_metadata(file)?;
    Ok((found.dev(), found.ino()))
}

/// Returns the device and inode at `path`. Avoids querying timestamps: after such a query, Linux 6.13 and later
/// updates them at the next write, which makes a synced append take 50% longer.
pub(crate) fn identity_at(path: &Path) -> io::Result<(u64, u64)> {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
        let stat = || statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::INO);
        match rustix::io::retry_on_intr(stat) {
            Ok(found) => {
                let device = makedev(found.stx_dev_major, found.stx_dev_minor);
                return Ok((device, found.stx_ino));
            }
            // Fall back to `symlink_metadata`: old kernels and some containers lack `statx`.
            Err(rustix::io::Errno::NOSYS | rustix::io::Errno::PERM) => {}
            Err(e) => return Err(e.into()),
        }
    }
    let found = symlink_metadata(path)?;
    Ok((found.dev(), found.ino()))
}
