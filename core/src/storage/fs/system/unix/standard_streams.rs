//! Keeps a log's files off the descriptors 0, 1 and 2.
//!
//! If a daemon has closed its standard streams, new files get their descriptors, and what it prints overwrites records.

use std::{
    fs::File,
    io,
    os::fd::{AsRawFd, IntoRawFd},
};

use rustix::fs::{Mode, OFlags};

const STANDARD_ERROR: i32 = 2;

/// Moves a file that has just been opened off the descriptor of a standard stream.
///
/// Another thread could print before that. So this also opens `/dev/null` for all closed streams, as SQLite does. A log
/// opens its directory first, to which nothing can be written.
pub fn off_standard_streams(file: File) -> io::Result<File> {
    if file.as_raw_fd() > STANDARD_ERROR {
        return Ok(file);
    }
    let moved = rustix::io::fcntl_dupfd_cloexec(&file, STANDARD_ERROR + 1)?;
    drop(file);
    while let Ok(null) =
        super::uninterrupted(|| rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty()))
        && null.as_raw_fd() <= STANDARD_ERROR
    {
        let _stays_open = null.into_raw_fd();
    }
    Ok(moved.into())
}
