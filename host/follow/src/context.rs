//! The state that all followed files share.

use std::{
    collections::{HashMap, HashSet},
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    lines::Format,
    listing::Listings,
    mark::{Mark, WINDOW_BYTES},
    part::Part,
};

pub(crate) struct Context {
    pub(crate) format: Format,
    /// A rotated part counts as complete once it is unchanged for this long. The delay lets its writer reopen the path.
    pub(crate) quiet: Duration,
    /// The paths of all followed files, with symlinks in their directories resolved.
    pub(crate) followed: HashSet<PathBuf>,
    /// The marks of all paths that have lines in the log, as they were when the followed files last changed.
    pub(crate) marks: HashMap<PathBuf, Mark>,
    /// The paths that have a position although they are named like parts, by the inodes of their marks.
    pub(crate) apart: HashMap<u64, (PathBuf, Mark)>,
    /// Whether every part counts as complete, so that its last line needs no delimiter.
    pub(crate) takes_unfinished_line: bool,
    pub(crate) listings: Listings,
    /// A file created before this time may have been appended already, even if the log has no position for it.
    pub(crate) incomplete_ns: Option<u64>,
}

impl Context {
    /// Returns whether `part` is the renamed or compressed file of a position other than those of the paths `own`.
    pub(crate) fn is_of_other(&self, part: &Part, own: &[&Path]) -> bool {
        let is_renamed = |(path, mark): &(PathBuf, Mark)| {
            !own.contains(&&**path) && mark.is_of(part) && mark.is_in(part, self.format.delimiter)
        };
        let has_head = |mark: &Mark| part.head(WINDOW_BYTES).is_ok_and(|it| mark.has_head(&it));
        let plain = Some(part.plain_path()).filter(|it| *it != part.path && !own.contains(&&**it));
        self.apart.get(&part.identity.1).is_some_and(is_renamed)
            || plain
                .and_then(|it| self.marks.get(&it))
                .is_some_and(has_head)
    }
}
