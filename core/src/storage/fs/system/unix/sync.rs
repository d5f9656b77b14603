//! Syncs files and directories in the best way that the file system supports.

use std::{
    fs::File,
    io,
    sync::{OnceLock, RwLock},
};

use rustix::io::Errno;

use crate::storage::Limitation;

/// Syncs a file's bytes and its length.
pub(crate) fn data(file: &File) -> io::Result<()> {
    fsync_if_unsupported(file, file.sync_data())
}

/// Starts write-back of a byte range. Must not wait for completion: waiting would consume a write error, and the next
/// sync would not report it.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "rustix does not have this call")]
pub(crate) fn begin(file: &File, bytes: std::ops::Range<u64>) {
    use std::os::fd::AsRawFd;
    let (start, length) = (
        bytes.start.cast_signed(),
        bytes.end.saturating_sub(bytes.start).cast_signed(),
    );
    // SAFETY: the call takes no pointers, and the descriptor is open as long as `file` lives.
    unsafe { libc::sync_file_range(file.as_raw_fd(), start, length, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Syncs a file's bytes and all of its metadata.
pub fn all(file: &File) -> io::Result<()> {
    fsync_if_unsupported(file, file.sync_all())
}

/// Syncs the names in a directory, if the file system supports that.
pub(super) fn directory(directory: &File) -> io::Result<()> {
    match all(directory) {
        Err(e) if is_unsupported(&e) => Ok(()),
        synced => synced,
    }
}

/// The syncs of a descriptor that threads share. The kernel reports a failure to only one of them, so this repeats it to
/// all that overlap with that one or follow it.
#[derive(Debug, Default)]
pub(super) struct SharedSyncs {
    running: RwLock<()>,
    failure: OnceLock<Errno>,
}

impl SharedSyncs {
    pub(super) fn run(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let running = self.running.read();
        sync().inspect_err(|e| {
            let _ = self
                .failure
                .set(Errno::from_io_error(e).unwrap_or(Errno::IO));
        })?;
        drop(running);
        // Wait for the overlapping syncs. With a mutex, the many syncs of a removal could starve an append.
        drop(self.running.write());
        self.failure.get().map_or(Ok(()), |&e| Err(e.into()))
    }

    /// Tries `sync`, and returns whether it is unsupported. Any other failure is left for the next sync to report.
    fn lacks(&self, sync: impl FnOnce() -> io::Result<()>) -> bool {
        let mut lacks = false;
        let _ = self.run(|| {
            let synced = sync();
            lacks = synced.as_ref().is_err_and(is_unsupported);
            if lacks { Ok(()) } else { synced }
        });
        lacks
    }
}

/// Returns the kinds of sync that the directory's file system does not support.
pub(super) fn limitations(
    directory: &File,
    syncs: &SharedSyncs,
) -> impl Iterator<Item = Limitation> + use<> {
    let cannot_sync = syncs.lacks(|| fsync(directory));
    // Only Apple's systems need a special call to flush the drive's cache.
    let keeps_cache = cfg!(target_vendor = "apple") && syncs.lacks(|| directory.sync_all());
    [
        (cannot_sync, Limitation::DirectorySync),
        (keeps_cache, Limitation::DriveCache),
    ]
    .into_iter()
    .filter_map(|(applies, limitation)| applies.then_some(limitation))
}

/// Falls back to `fsync` if `synced` failed as unsupported. On macOS the standard library syncs with `F_FULLFSYNC`,
/// which some volumes refuse.
fn fsync_if_unsupported(file: &File, synced: io::Result<()>) -> io::Result<()> {
    match synced {
        Err(e) if is_unsupported(&e) => fsync(file),
        synced => synced,
    }
}

fn fsync(file: &File) -> io::Result<()> {
    super::uninterrupted(|| rustix::fs::fsync(file))
}

/// Returns whether the error means that the call is not supported here, not that it failed.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    [
        // Some systems return this error for a directory, because it is open only for reading.
        Errno::BADF,
        Errno::INVAL,
        Errno::ISDIR,
        Errno::NOSYS,
        Errno::NOTSUP,
        Errno::NOTTY,
        Errno::OPNOTSUPP,
    ]
    .iter()
    .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

#[cfg(test)]
mod tests {
    use std::{sync::Barrier, thread};

    use super::*;

    #[test]
    fn a_probe_does_not_swallow_a_failure() {
        let syncs = SharedSyncs::default();
        assert!(syncs.lacks(|| Err(Errno::INVAL.into())));
        syncs.run(|| Ok(())).unwrap();
        assert!(!syncs.lacks(|| Err(Errno::IO.into())));
        syncs.run(|| Ok(())).unwrap_err();
    }

    #[test]
    fn a_failure_reaches_overlapping_and_later_syncs() {
        let (syncs, both) = (SharedSyncs::default(), Barrier::new(2));
        let overlapping = |result| {
            syncs.run(|| {
                both.wait();
                result
            })
        };
        syncs.run(|| Ok(())).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| overlapping(Err(Errno::IO.into())).unwrap_err());
            overlapping(Ok(())).unwrap_err();
        });
        syncs.run(|| Ok(())).unwrap_err();
    }
}
