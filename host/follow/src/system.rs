//! Platform-specific code, apart from the watcher. Outside Unix, files cannot be followed.
#![cfg_attr(not(target_os = "linux"), allow(unused_variables))]

#[cfg(unix)]
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::{
    fs::{DirEntry, File, Metadata},
    path::Path,
    time::SystemTime,
};

/// A device number and an inode number.
pub type Identity = (u64, u64);

/// Returns the identity of a file or directory, used to detect that it was replaced. Outside Unix, its creation time
/// and its size stand in.
pub fn identity(found: &Metadata) -> Identity {
    #[cfg(unix)]
    return (found.dev(), found.ino());
    #[cfg(not(unix))]
    {
        let created = found
            .created()
            .ok()
            .and_then(|it| it.duration_since(std::time::UNIX_EPOCH).ok());
        (
            created
                .and_then(|it| it.as_nanos().try_into().ok())
                .unwrap_or(0),
            found.len(),
        )
    }
}

/// Returns when the file at `path`, whose metadata is `found`, was created. `None` if the file system does not record that.
pub(crate) fn created(path: &Path, found: &Metadata) -> Option<SystemTime> {
    let created = found.created().ok();
    // With musl, the standard library does not ask the kernel.
    #[cfg(target_os = "linux")]
    let created = created.or_else(|| created_by_kernel(path, found));
    created
}

#[cfg(target_os = "linux")]
fn created_by_kernel(path: &Path, found: &Metadata) -> Option<SystemTime> {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    let wanted = StatxFlags::BTIME | StatxFlags::INO;
    let file = statx(CWD, path, AtFlags::empty(), wanted).ok()?;
    let is_known = file.stx_mask & StatxFlags::BTIME.bits() != 0 && file.stx_ino == found.ino();
    let seconds = file.stx_btime.tv_sec.try_into().ok().filter(|_| is_known)?;
    SystemTime::UNIX_EPOCH.checked_add(std::time::Duration::new(seconds, file.stx_btime.tv_nsec))
}

pub(crate) fn inode(entry: &DirEntry) -> u64 {
    #[cfg(unix)]
    return entry.ino();
    #[cfg(not(unix))]
    0
}

pub(crate) fn is_deleted(found: &Metadata) -> bool {
    #[cfg(unix)]
    return found.nlink() == 0;
    #[cfg(not(unix))]
    false
}

/// Returns when a file was last written or renamed.
pub(crate) fn changed_ns(found: &Metadata) -> u64 {
    #[cfg(unix)]
    {
        let (seconds, ns) = (
            found.ctime().cast_unsigned(),
            found.ctime_nsec().cast_unsigned(),
        );
        seconds.saturating_mul(1_000_000_000).saturating_add(ns)
    }
    #[cfg(not(unix))]
    0
}

/// Skips a hole at `position`, if the system knows of one. Returns `None` if it reaches the end of the file.
pub(crate) fn after_hole(file: &File, position: u64) -> Option<u64> {
    #[cfg(target_os = "linux")]
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(position)) {
        Ok(data) => return Some(data),
        Err(rustix::io::Errno::NXIO) => return None,
        Err(_) => {}
    }
    Some(position)
}

#[cfg(unix)]
pub(crate) fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}

#[cfg(not(unix))]
pub(crate) fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests {
    #[test]
    fn a_static_binary_gets_the_same_creation_time() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let found = file.path().metadata().unwrap();
        assert_eq!(
            super::created_by_kernel(file.path(), &found),
            found.created().ok()
        );
    }
}
