//! Resolves the links and directories of followed paths.

use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
};

use crate::{
    family::in_real_directory,
    mark::hash,
    part::{identity, nanoseconds},
};

/// Identifies a file's directory under any name. Returns 0 without a creation time, because inodes are reused.
pub(crate) fn directory_of(path: &Path) -> u64 {
    let found = path.parent().and_then(|it| fs::metadata(it).ok());
    let fields = found.and_then(|it| Some([identity(&it).1, nanoseconds(it.created().ok()?)]));
    fields.map_or(0, |it| hash(it.map(u64::to_be_bytes).as_flattened()))
}

/// Returns a path without links, as far as it exists.
pub(crate) fn real_path(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| in_real_directory(path))
}

pub(crate) fn target_of(path: &Path) -> Option<PathBuf> {
    fs::canonicalize(path).ok().filter(|it| it != path)
}

/// Returns a path as it is stored. Different paths stay different, even if they are not UTF-8.
pub(crate) fn path_text(path: &Path) -> String {
    let escaped = || {
        path.as_os_str()
            .as_encoded_bytes()
            .escape_ascii()
            .to_string()
    };
    path.to_str().map_or_else(escaped, str::to_owned)
}

/// Returns whether a path leads into a log's directory, and to a name that the log uses there.
pub fn is_of_log(path: &Path) -> bool {
    const METADATA: &str =
        "clock expired forks gaps positions producers readers signing-key state stream";
    let is_used = |name: &OsStr, kinds: &[&str]| {
        let mut pieces = name.to_str().unwrap_or_default().split('.');
        let (stem, kind) = (
            pieces.next().unwrap_or_default(),
            pieces.next().unwrap_or_default(),
        );
        kinds.contains(&kind)
            && match kind {
                "json" => METADATA.split(' ').any(|it| it == stem),
                "" | "new" => stem == "summary",
                _ => stem.parse::<u64>().is_ok(),
            }
    };
    let path = real_path(&std::path::absolute(path).unwrap_or_default());
    let entries = || {
        path.parent()
            .and_then(|it| fs::read_dir(it).ok())
            .into_iter()
            .flatten()
            .flatten()
    };
    path.file_name()
        .is_some_and(|it| is_used(it, &["store", "index", "json", "", "new"]))
        && entries().any(|it| is_used(&it.file_name(), &["store"]))
}
