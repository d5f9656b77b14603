//! Resolves the links and directories of followed paths.

use std::{
    fs,
    path::{Path, PathBuf},
};

use proglog::format::{INDEX_SUFFIX, STORE_SUFFIX, base_in_name};
use proglog_server::{created, metadata::is_metadata_name};

use crate::{
    name::hash,
    part::{identity, nanoseconds},
};

/// Returns an id of the directory of `path` that survives renames: a hash of its inode and creation time. Returns 0 if
/// the creation time is unknown, because the inode alone may be reused.
pub(crate) fn directory_of(path: &Path) -> u64 {
    let fields = path.parent().and_then(|directory| {
        let found = fs::metadata(directory).ok()?;
        Some([identity(&found).1, nanoseconds(created(directory, &found)?)])
    });
    fields.map_or(0, |it| hash(it.map(u64::to_be_bytes).as_flattened()))
}

/// Resolves symlinks in the directory of `path`, if it exists. Keeps the file name, whose link target may change.
pub(crate) fn in_real_directory(path: &Path) -> PathBuf {
    let directory = path.parent().and_then(|it| fs::canonicalize(it).ok());
    let resolved = directory.zip(path.file_name());
    resolved.map_or_else(|| path.to_owned(), |(directory, name)| directory.join(name))
}

/// Resolves the symbolic links in a path, as far as the path exists.
pub(crate) fn real_path(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| in_real_directory(path))
}

pub(crate) fn target_of(path: &Path) -> Option<PathBuf> {
    fs::canonicalize(path).ok().filter(|it| it != path)
}

/// Converts `path` to text for storage. Escapes a path that is not UTF-8, so that no bytes are lost.
pub(crate) fn path_text(path: &Path) -> String {
    let escaped = || {
        path.as_os_str()
            .as_encoded_bytes()
            .escape_ascii()
            .to_string()
    };
    path.to_str().map_or_else(escaped, str::to_owned)
}

/// Returns whether `path` is a segment or metadata file in a log's directory.
pub fn is_of_log(path: &Path) -> bool {
    let is_segment_file = |name: &str, suffix| {
        // Ignore a further suffix, such as `.cut`.
        let end = name.match_indices('.').nth(1).map_or(name.len(), |it| it.0);
        base_in_name(&name[..end], suffix).is_some()
    };
    let is_store =
        |it: fs::DirEntry| is_segment_file(&it.file_name().to_string_lossy(), STORE_SUFFIX);
    let has_store = |it| fs::read_dir(it).is_ok_and(|all| all.flatten().any(is_store));
    let path = real_path(&std::path::absolute(path).unwrap_or_default());
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    (is_segment_file(&name, STORE_SUFFIX)
        || is_segment_file(&name, INDEX_SUFFIX)
        || is_metadata_name(&name))
        && path.parent().is_some_and(has_store)
}
