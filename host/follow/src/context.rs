//! The state that all followed files share.

use std::{collections::HashSet, path::PathBuf, time::Duration};

use crate::{lines::Format, listing::Listings};

pub(crate) struct Context {
    pub(crate) format: Format,
    /// A rotated part counts as complete once it is unchanged for this long. The delay lets its writer reopen the path.
    pub(crate) quiet: Duration,
    /// The paths of all followed files, with symlinks in their directories resolved.
    pub(crate) followed: HashSet<PathBuf>,
    pub(crate) listings: Listings,
    /// A file created before this time may have been appended already, even if the log has no position for it.
    pub(crate) incomplete_ns: Option<u64>,
}
