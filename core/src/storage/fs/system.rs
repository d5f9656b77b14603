//! Platform-specific code. The public items are for proglog's own programs, and may change.

#[cfg(not(target_family = "wasm"))]
mod address_space;
#[cfg(not(target_family = "wasm"))]
mod current;
mod interrupted;
#[cfg(unix)]
mod unix;
#[cfg(target_os = "wasi")]
mod wasi;
#[cfg(windows)]
#[allow(
    unsafe_code,
    reason = "the standard library lacks these calls; each block says why it holds"
)]
mod windows;

use std::{fs, io, path::Path};

pub use self::interrupted::uninterrupted;
#[cfg(not(target_family = "wasm"))]
pub(crate) use self::interrupted::{exists, metadata};
pub(crate) use self::interrupted::{file_metadata, is_dir, is_empty, symlink_metadata};
#[cfg(unix)]
pub use self::unix::*;
#[cfg(target_os = "wasi")]
pub(crate) use self::wasi::*;
#[cfg(windows)]
pub use self::windows::*;
#[cfg(not(target_family = "wasm"))]
pub use {
    crate::sync::process::{OwningProcess, PerProcess, without_fork},
    address_space::{AddressShare, address_bytes},
    current::{current_names, current_path},
};

/// The file that a writer locks where a lock on the directory is impossible, or not enough.
#[cfg(not(target_family = "wasm"))]
const LOCK_FILE: &str = "proglog.lock";

/// The size of a file system. An amount is `None` if it has no limit, or reports none.
#[cfg(not(target_family = "wasm"))]
#[derive(Debug, Default)]
pub struct Space {
    /// Its bytes.
    pub bytes: Option<Amount>,
    /// Its files and directories.
    pub inodes: Option<Amount>,
}

/// An amount of bytes or inodes.
#[cfg(not(target_family = "wasm"))]
#[derive(Debug)]
pub struct Amount {
    /// The amount available to this user.
    pub free: u64,
    /// The capacity of the file system.
    pub total: u64,
}

#[cfg(not(target_env = "p1"))]
pub(crate) fn list_files(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let kind = uninterrupted(|| entry.file_type())?;
        // List symbolic links too, so that opening one fails with an error that names it. Otherwise its records would
        // just seem to be missing.
        if kind.is_file() || kind.is_symlink() {
            // A file whose name is not Unicode does not belong to the log.
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

/// Removes a directory durably, unless it has anything in it. A symbolic link and its target stay.
fn remove_if_empty(directory: &Path) -> io::Result<()> {
    // Drop a final slash, with which the path would name a link's target.
    let directory = directory.components().as_path();
    if symlink_metadata(directory)?.is_symlink() || !is_empty(directory)? {
        return Ok(());
    }
    uninterrupted(|| fs::remove_dir(directory))?;
    let parent = directory.parent().filter(|it| !it.as_os_str().is_empty());
    sync_directory(parent.unwrap_or(Path::new(".")))
}
