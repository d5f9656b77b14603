//! What differs between operating systems: signals, standard streams and limits.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(crate) use self::unix::*;
#[cfg(windows)]
pub(crate) use self::windows::*;
use crate::cli::failure::Failure;

/// Whether a followed file can be told from its successor after a rotation.
pub(crate) const KNOWS_FILES_BY_INODE: bool = cfg!(unix);
/// Whether a listener needs `SO_REUSEADDR` to start again at once. On Windows, that would let two servers share a port.
pub(crate) const REUSES_ADDRESSES: bool = cfg!(unix);

/// The exit codes that shells report for a process that SIGINT or SIGTERM has ended.
const INTERRUPTED: u8 = 130;
const TERMINATED: u8 = 143;

pub(crate) fn unwatched(error: std::io::Error) -> Failure {
    Failure::new("io", format!("could not watch for signals: {error}"))
}
