//! The state that all followed files share.

use std::{collections::HashSet, path::PathBuf, time::Duration};

use crate::{lines::Format, listing::Listings};

pub(crate) struct Context {
    pub(crate) format: Format,
    /// How long a rotated part must be unchanged to count as complete. Its writer may not have reopened the path yet.
    pub(crate) quiet: Duration,
    /// The paths of all followed files, in their real directories.
    pub(crate) followed: HashSet<PathBuf>,
    pub(crate) listings: Listings,
    /// For files created before this time, the log may have received lines whose positions are now lost.
    pub(crate) incomplete_ns: Option<u64>,
}
