//! Signals, standard streams and limits on Unix.

use std::{
    fs::File,
    io,
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::Path,
    sync::{Arc, atomic::AtomicUsize},
};

use proglog::format::{STORE_SUFFIX, base_in_name};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{Access, access},
    io::Errno,
    process::{Resource, getegid, geteuid, getrlimit, setrlimit},
};
use signal_hook::{
    consts::{SIGINT, SIGTERM, SIGXFSZ},
    flag,
};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{Failure, INTERRUPTED, TERMINATED, unwatched};

/// The signals that ask the process to stop.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    /// Installs handlers, so that the signals no longer end the process. Must be called within a tokio runtime.
    pub(crate) fn take() -> Result<Self, Failure> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt()).map_err(unwatched)?,
            terminate: signal(SignalKind::terminate()).map_err(unwatched)?,
        })
    }

    /// Waits for the next signal, and returns its exit code.
    pub(crate) async fn next(&mut self) -> u8 {
        tokio::select! {
            _ = self.interrupt.recv() => INTERRUPTED,
            _ = self.terminate.recv() => TERMINATED,
        }
    }
}

/// SIGHUP, which asks a server to read its files again.
pub(crate) struct Hangups(Signal);

impl Hangups {
    /// Installs a handler, so that the signal no longer ends the process. Must be called within a tokio runtime.
    pub(crate) fn take() -> Result<Self, Failure> {
        signal(SignalKind::hangup()).map(Self).map_err(unwatched)
    }

    pub(crate) async fn next(&mut self) {
        self.0.recv().await;
    }
}

/// Makes the handlers of [`Signals`] store the exit code themselves.
pub(crate) fn set_on_signal(exit: &Arc<AtomicUsize>) -> Result<(), Failure> {
    for (signal, code) in [(SIGINT, INTERRUPTED), (SIGTERM, TERMINATED)] {
        flag::register_usize(signal, Arc::clone(exit), code.into()).map_err(unwatched)?;
    }
    Ok(())
}

/// Catches SIGXFSZ, so that a write beyond the file size limit (`ulimit -f`) returns an error instead of killing the
/// process.
pub(crate) fn take_file_size_signal() {
    // Ignore errors: the handler is optional.
    let _ = flag::register(SIGXFSZ, Arc::default());
}

/// Duplicates the handle of a standard stream. The duplicate shares the original's file position.
pub(crate) fn file_of(stream: &impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

/// Returns whether the output's reader has closed the pipe. Polling is needed because nothing is printed while the log
/// is idle, so no write error would reveal the closed pipe.
pub(crate) fn is_closed(output: &impl AsFd) -> bool {
    // macOS reports nothing about a descriptor for which no event is requested.
    let mut output = [PollFd::new(output, PollFlags::OUT)];
    let polled = poll(&mut output, Some(&Timespec::default()));
    let closed = PollFlags::ERR | PollFlags::HUP;
    polled.is_ok() && output[0].revents().intersects(closed)
}

/// Sets the soft limit on file descriptors to `wanted`, or to the hard limit if `None`. It often starts at only 1,024.
pub(crate) fn set_file_limit(wanted: Option<u64>) {
    let mut limit = getrlimit(Resource::Nofile);
    let bounds = wanted.into_iter().chain(limit.maximum);
    #[cfg(target_os = "macos")]
    let bounds = bounds.chain(files_per_process_max());
    limit.current = bounds.min();
    // Ignore an error: if the system refuses the new limit, the server just handles fewer connections.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Returns the limit that macOS enforces although it reports the hard limit as unlimited.
#[cfg(target_os = "macos")]
#[allow(unsafe_code, reason = "rustix does not have this call")]
fn files_per_process_max() -> Option<u64> {
    let mut count: libc::c_int = 0;
    let mut bytes = size_of_val(&count);
    // SAFETY: the name is a C string, `count` has room for `bytes` bytes, and no new value is passed.
    let status = unsafe {
        libc::sysctlbyname(
            c"kern.maxfilesperproc".as_ptr(),
            (&raw mut count).cast(),
            &raw mut bytes,
            std::ptr::null_mut(),
            0,
        )
    };
    u64::try_from(count).ok().filter(|_| status == 0)
}

/// Returns the cure if this user may not write to a server's directory because it belongs to another.
pub(crate) fn owner_advice(directory: &Path) -> Option<String> {
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    let nearest = directory
        .ancestors()
        .find(|it| it.exists())
        .map(Path::to_owned);
    let files = directory
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path());
    let base = |it: &Path| base_in_name(it.file_name()?.to_str()?, STORE_SUFFIX);
    let files = files.filter(|it| it.ends_with("streams") || base(it).is_some());
    let denied = nearest
        .into_iter()
        .chain(files)
        .find(|it| access(it, Access::WRITE_OK) == Err(Errno::ACCESS))?;
    let owner = Some(denied.metadata().ok()?.uid()).filter(|&it| it != user)?;
    let (denied, name) = (denied.display(), directory.display());
    let create = if directory.exists() {
        ""
    } else {
        &format!("mkdir -p {name} && ")
    };
    Some(format!(
        "{denied} belongs to user {owner}, and proglog runs as user {user}; as root, run \
         `{create}chown -R {user}:{group} {name}`, or in Kubernetes set `fsGroup: {group}`"
    ))
}
