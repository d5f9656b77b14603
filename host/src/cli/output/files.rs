//! The files that a command writes: new files, and the targets of redirected standard output and error.

#[cfg(unix)]
use std::os::fd::AsFd as Standard;
#[cfg(windows)]
use std::os::windows::io::AsHandle as Standard;
use std::{fs::File, io, path::Path};

use proglog::FsBackend;
use proglog_follow::{Identity, identity};
use tempfile::{Builder, NamedTempFile};

/// Creates a temporary file beside `path`, to be renamed once complete. The file is removed on drop.
pub(crate) fn unfinished_file(path: &Path) -> io::Result<NamedTempFile> {
    let create = |it: &Path| FsBackend::create_file(it, 0o666);
    Builder::new()
        .prefix("proglog-")
        .suffix(".unfinished")
        .make_in(directory_of(path), create)
}

pub(crate) fn directory_of(path: &Path) -> &Path {
    path.parent()
        .filter(|it| *it != Path::new(""))
        .unwrap_or(Path::new("."))
}

/// Duplicates the handle of a standard stream. The duplicate shares the original's file position.
pub(crate) fn file_of(stream: &impl Standard) -> io::Result<File> {
    #[cfg(unix)]
    return stream.as_fd().try_clone_to_owned().map(File::from);
    #[cfg(windows)]
    return stream.as_handle().try_clone_to_owned().map(File::from);
}

/// Returns the regular files to which standard output and standard error go.
pub(crate) fn printed_files() -> Vec<Identity> {
    let files = [file_of(&io::stdout()), file_of(&io::stderr())].into_iter();
    let found = files.filter_map(|it| regular_metadata(&it.ok()?));
    found.map(|it| identity(&it)).collect()
}

/// Returns the metadata of a regular file, or `None` for any other.
pub(crate) fn regular_metadata(file: &File) -> Option<std::fs::Metadata> {
    file.metadata().ok().filter(|it| it.is_file())
}
