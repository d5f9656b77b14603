//! Platform-specific code, apart from the watcher. Outside Unix, files cannot be followed.
#![cfg_attr(not(target_os = "linux"), allow(unused_variables))]

use std::fs::{DirEntry, File, Metadata};
#[cfg(unix)]
use std::os::unix::fs::{DirEntryExt, MetadataExt};

/// A device number and an inode number.
pub type Identity = (u64, u64);

/// Returns the identity of a file or directory, used to detect that it was replaced. Outside Unix, its creation time
/// and its size stand in.
pub fn identity(found: &Metadata) -> Identity {
    #[cfg(unix)]
    return (found.dev(), found.ino());
    #[cfg(not(unix))]
    {
        let created = found
            .created()
            .ok()
            .and_then(|it| it.duration_since(std::time::UNIX_EPOCH).ok());
        (
            created
                .and_then(|it| it.as_nanos().try_into().ok())
                .unwrap_or(0),
            found.len(),
        )
    }
}

pub(crate) fn inode(entry: &DirEntry) -> u64 {
    #[cfg(unix)]
    return entry.ino();
    #[cfg(not(unix))]
    0
}

pub(crate) fn is_deleted(found: &Metadata) -> bool {
    #[cfg(unix)]
    return found.nlink() == 0;
    #[cfg(not(unix))]
    false
}

/// Returns when a file was last written or renamed.
pub(crate) fn changed_ns(found: &Metadata) -> u64 {
    #[cfg(unix)]
    {
        let (seconds, ns) = (
            found.ctime().cast_unsigned(),
            found.ctime_nsec().cast_unsigned(),
        );
        seconds.saturating_mul(1_000_000_000).saturating_add(ns)
    }
    #[cfg(not(unix))]
    0
}

/// Skips a hole at `position`, if the system knows of one. Returns `None` if it reaches the end of the file.
pub(crate) fn after_hole(file: &File, position: u64) -> Option<u64> {
    #[cfg(target_os = "linux")]
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(position)) {
        Ok(data) => return Some(data),
        Err(rustix::io::Errno::NXIO) => return None,
        Err(_) => {}
    }
    Some(position)
}

#[cfg(unix)]
pub(crate) fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}

#[cfg(not(unix))]
pub(crate) fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}
