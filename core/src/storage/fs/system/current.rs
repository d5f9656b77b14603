//! Shows a log's files as if an interrupted [replacement](crate::storage::replace) had ended, for code that reads them
//! without opening the log.

use std::path::{Path, PathBuf};

use super::exists;
use crate::file_names::{NEXT_SUFFIX, replacement_target};

/// Returns `path`, or the file that stands for it if it is a missing store or index.
#[must_use]
pub fn current_path(path: &Path) -> PathBuf {
    let name = format!(
        "{}{NEXT_SUFFIX}",
        path.file_name().unwrap_or_default().display()
    );
    let next = replacement_target(&name).map(|_| path.with_file_name(&name));
    next.filter(|it| exists(it) && !exists(path))
        .unwrap_or_else(|| path.to_owned())
}

/// Gives a file that stands for a missing one the name of that one.
#[must_use]
pub fn current_names(mut names: Vec<String>) -> Vec<String> {
    let is_missing = |name: &str| !names.iter().any(|it| it == name);
    if let Some(at) = names
        .iter()
        .position(|it| replacement_target(it).is_some_and(is_missing))
    {
        names[at] = names[at].replace(NEXT_SUFFIX, "");
    }
    names
}
