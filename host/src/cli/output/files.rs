//! The files that a command writes: new files, and the targets of redirected standard output and error.

use std::{fs::File, io, path::Path};

use proglog::storage::FsBackend;
use proglog_follow::{Identity, identity};
use tempfile::{Builder, NamedTempFile};

pub(crate) use crate::cli::system::file_of;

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
