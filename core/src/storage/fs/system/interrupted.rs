//! Repeats file calls that a signal has interrupted, as it can on SMB and FUSE.
//!
//! The standard library does that only for opening, syncing and truncating a file, for setting its mode, and for whole
//! transfers. Methods such as [`Path::exists`] even turn an interruption into `false`.

use std::{fs, io, path::Path};

/// Repeats a call until no signal interrupts it.
#[inline]
pub fn uninterrupted<T, E: Into<io::Error>>(
    mut call: impl FnMut() -> Result<T, E>,
) -> io::Result<T> {
    loop {
        match call().map_err(Into::into) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            done => return done,
        }
    }
}

/// Like [`fs::metadata`].
pub(crate) fn metadata(path: &Path) -> io::Result<fs::Metadata> {
    uninterrupted(|| fs::metadata(path))
}

/// Like [`fs::symlink_metadata`].
pub(crate) fn symlink_metadata(path: &Path) -> io::Result<fs::Metadata> {
    uninterrupted(|| fs::symlink_metadata(path))
}

/// Like [`File::metadata`](fs::File::metadata).
pub(crate) fn file_metadata(file: &fs::File) -> io::Result<fs::Metadata> {
    uninterrupted(|| file.metadata())
}

/// Like [`Path::exists`].
#[cfg(not(target_family = "wasm"))]
pub(crate) fn exists(path: &Path) -> bool {
    metadata(path).is_ok()
}

/// Like [`Path::is_dir`].
pub(crate) fn is_dir(path: &Path) -> bool {
    metadata(path).is_ok_and(|it| it.is_dir())
}

/// Returns whether a directory has no entries.
pub(crate) fn is_empty(directory: &Path) -> io::Result<bool> {
    let first = uninterrupted(|| fs::read_dir(directory)?.next().transpose())?;
    Ok(first.is_none())
}
