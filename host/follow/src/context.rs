//! The state that all followed files share.

use std::{
    collections::{HashMap, HashSet},
    path::PathBuf,
    time::Duration,
};

use crate::{lines::Format, listing::Listings, mark::Mark};

pub(crate) struct Context {
    pub(crate) format: Format,
    /// A rotated part counts as complete once it is unchanged for this long. The delay lets its writer reopen the path.
    pub(crate) quiet: Duration,
    /// The paths of all followed files, with symlinks in their directories resolved.
    pub(crate) followed: HashSet<PathBuf>,
    /// The marks of all paths that have lines in the log, as they were when the followed files last changed.
    pub(crate) marks: HashMap<PathBuf, Mark>,
    /// Whether every part counts as complete, so that its last line needs no delimiter.
    pub(crate) takes_unfinished_line: bool,
    pub(crate) listings: Listings,
    /// A file created before this time may have been appended already, even if the log has no position for it.
    pub(crate) incomplete_ns: Option<u64>,
}
