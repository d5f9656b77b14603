//! Platform-specific code for a guest's directory.
//!
//! On Unix, the host works through the directory's handle, because the path may come to mean another directory. On Windows
//! it cannot, and the log's own backend knows how to deal with files that are open or held.

use std::io;

use proglog::{
    embed::system::{MOVES_OPEN_FILES, uninterrupted},
    storage::{Backend, FsBackend},
};
use wasi_common::{file::Filestat, sync::Dir};

#[cfg(target_os = "linux")]
pub(crate) use super::mapped::Mapped;

/// Maps nothing, because only on Linux is a fault in a map known to be survivable.
#[cfg(not(target_os = "linux"))]
#[derive(Default)]
pub(crate) struct Mapped(());

#[cfg(not(target_os = "linux"))]
impl Mapped {
    pub(super) fn read(&mut self, _: &std::fs::File, _: &mut [u8], _: u64) -> Option<()> {
        None
    }

    pub(super) fn write(&mut self, _: &std::fs::File, _: &[u8], _: u64, _: u64) -> Option<()> {
        None
    }

    pub(super) fn synced(&mut self) {}
}

/// Whether a failed write is reported to each open file that syncs, and not only to the first.
pub(crate) const TELLS_EACH_OPEN_FILE: bool = cfg!(target_os = "linux");

pub(crate) fn remove(directory: &Dir, host: &FsBackend, name: &str) -> io::Result<()> {
    match MOVES_OPEN_FILES {
        true => uninterrupted(|| directory.remove_file(name)),
        false => host.remove(name),
    }
}

pub(crate) fn rename(directory: &Dir, host: &FsBackend, from: &str, to: &str) -> io::Result<()> {
    match MOVES_OPEN_FILES {
        true => uninterrupted(|| directory.rename(from, directory, to)),
        false => host.rename(from, to),
    }
}

/// Returns whether a name means a file in the directory, and no drive, device or alternate data stream.
pub(crate) fn is_file_name(name: &str) -> bool {
    !cfg!(windows)
        || !name.contains(':')
            && proglog::embed::system::entry_path(".".as_ref(), name).is_relative()
}

/// Returns a file's metadata without its timestamps, or `None` on any error. On Linux 6.13 and later, querying
/// timestamps forces the next write to update them, which makes a synced append 50% slower.
#[cfg(target_os = "linux")]
pub(crate) fn stat_without_times(directory: &Dir, name: &str) -> Option<Filestat> {
    use rustix::fs::{AtFlags, FileType as Type, StatxFlags, makedev, statx};
    use wasi_common::file::FileType;
    let wanted = StatxFlags::INO | StatxFlags::TYPE | StatxFlags::NLINK | StatxFlags::SIZE;
    let found = uninterrupted(|| statx(directory, name, AtFlags::SYMLINK_NOFOLLOW, wanted)).ok()?;
    let filetype = match Type::from_raw_mode(found.stx_mode.into()) {
        Type::RegularFile => FileType::RegularFile,
        Type::Directory => FileType::Directory,
        Type::Symlink => FileType::SymbolicLink,
        _ => FileType::Unknown,
    };
    Some(Filestat {
        device_id: makedev(found.stx_dev_major, found.stx_dev_minor),
        inode: found.stx_ino,
        filetype,
        nlink: found.stx_nlink.into(),
        size: found.stx_size,
        atim: None,
        mtim: None,
        ctim: None,
    })
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn stat_without_times(_directory: &Dir, _name: &str) -> Option<Filestat> {
    None
}
