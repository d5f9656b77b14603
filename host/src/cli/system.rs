//! Platform-specific code: signals, standard streams and limits.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::{ffi::OsString, path::Path, process::ExitCode, thread, time::Duration};

#[cfg(unix)]
pub(crate) use self::unix::*;
#[cfg(windows)]
pub(crate) use self::windows::*;
use crate::cli::failure::Failure;

/// Whether a followed file can be told from its successor after a rotation.
pub(crate) const KNOWS_FILES_BY_INODE: bool = cfg!(unix);
/// Whether a listener needs `SO_REUSEADDR` to start again at once. On Windows, that would let two servers share a port.
pub(crate) const REUSES_ADDRESSES: bool = cfg!(unix);
/// How long a signal may take to set its flag. Windows starts a thread for each.
pub(crate) const SIGNAL_DELAY: Duration = Duration::from_millis(if cfg!(windows) { 20 } else { 0 });

/// The exit codes that shells report for a process that SIGINT or SIGTERM has ended.
const INTERRUPTED: u8 = 130;
const TERMINATED: u8 = 143;

pub(crate) fn unwatched(error: std::io::Error) -> Failure {
    Failure::new("io", format!("could not watch for signals: {error}"))
}

/// Keeps glibc from reserving 64 MiB of address space for each thread. The program has its own allocator.
pub(crate) fn keep_to_one_c_heap() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[allow(unsafe_code, reason = "rustix does not have this call")]
    // SAFETY: the call takes only numbers, and no other thread runs yet.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Runs the program with the stack that Unix gives its main thread. That of Windows may have only 1 MiB.
pub(crate) fn with_large_stack(main: fn() -> ExitCode) -> ExitCode {
    let spawn = || thread::Builder::new().stack_size(8 << 20).spawn(main).ok();
    match cfg!(windows).then(spawn).flatten() {
        Some(thread) => thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        None => main(),
    }
}

/// Changes an argument such as `DIR/streams/con` so that Windows does not take it for a device.
pub(crate) fn without_device(argument: OsString) -> OsString {
    let path = Path::new(&argument);
    match path.parent().zip(path.file_name()) {
        Some((streams, name))
            if cfg!(windows) && streams.ends_with("streams") && streams.is_dir() =>
        {
            proglog::embed::system::entry_path(streams, name).into()
        }
        _ => argument,
    }
}
