//! Platform-specific code, beyond what [`proglog::embed::system`] has for the log.
#![cfg_attr(not(target_os = "linux"), allow(unused_variables))]

#[cfg_attr(target_os = "linux", path = "system/alarm_linux.rs")]
mod alarm;

pub(crate) use self::alarm::Alarm;

#[cfg(unix)]
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown, lchown};
use std::{
    fs::{self, File, Metadata},
    io,
    path::Path,
    time::SystemTime,
};

/// The device and inode numbers of a directory.
pub(crate) type Identity = (u64, u64);
/// Makes everything on a file system durable. Fails if any write has failed since this value was created.
pub(crate) type SyncAll = Box<dyn Fn() -> io::Result<()>>;

/// Returns a function that syncs the whole file system of `path`, or `None` if `syncfs` is missing or unreliable.
pub(crate) fn file_system_sync(path: &Path) -> Option<SyncAll> {
    #[cfg(target_os = "linux")]
    {
        // `syncfs` reports write errors since Linux 5.8, but may not work on network and FUSE file systems. So
        // allow only these magic numbers: ext4, XFS, Btrfs, F2FS and tmpfs.
        const LOCAL: [u32; 5] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x0102_1994];
        let system = rustix::system::uname();
        let mut numbers = system
            .release()
            .to_str()
            .ok()?
            .split(['.', '-'])
            .map(str::parse::<u32>);
        let version = (numbers.next()?.ok()?, numbers.next()?.ok()?);
        let directory = File::open(path).ok()?;
        let kind = u32::try_from(rustix::fs::fstatfs(&directory).ok()?.f_type).ok()?;
        if version >= (5, 8) && LOCAL.contains(&kind) {
            return Some(Box::new(move || {
                rustix::fs::syncfs(&directory)?;
                // Sync again: ext4 without journaling may flush the disk's cache before its last writes.
                proglog::embed::system::sync_all(&directory)
            }));
        }
    }
    None
}

/// Opens an existing log file. Like the engines, does not follow symbolic links or block on named pipes.
pub(crate) fn open_to_change(file: &Path, options: &mut fs::OpenOptions) -> io::Result<File> {
    #[cfg(unix)]
    {
        use rustix::fs::OFlags;
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        std::os::unix::fs::OpenOptionsExt::custom_flags(options, flags);
    }
    options.open(file)
}

/// Opens a file for reading. A named pipe without a writer reads as empty, instead of blocking until it has one.
pub(crate) fn open_without_waiting(file: &Path) -> io::Result<File> {
    #[cfg(unix)]
    {
        use rustix::fs::{Mode, OFlags, fcntl_setfl, open};
        let file = open(
            file,
            OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        fcntl_setfl(&file, OFlags::empty())?;
        Ok(file.into())
    }
    #[cfg(not(unix))]
    File::open(file)
}

/// Returns a file's inode and the number of its names. `None` outside Unix.
pub(crate) fn inode_of(file: &Metadata) -> Option<(Identity, u64)> {
    #[cfg(unix)]
    return Some(((file.dev(), file.ino()), file.nlink()));
    #[cfg(not(unix))]
    None
}

/// Returns when the file at `path`, whose metadata is `found`, was created. `None` if the file system does not record that.
pub fn created(path: &Path, found: &Metadata) -> Option<SystemTime> {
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

/// Returns a file's length without its holes.
pub(crate) fn used_bytes(file: &Metadata) -> u64 {
    #[cfg(unix)]
    return file.len().min(file.blocks() * 512);
    #[cfg(not(unix))]
    file.len()
}

/// Gives a copy the group and the user of its source, as far as the process may.
pub(crate) fn copy_owner(source: &Metadata, copy: &File) {
    #[cfg(unix)]
    {
        let _ = fchown(copy, None, Some(source.gid()));
        let _ = fchown(copy, Some(source.uid()), None);
    }
}

/// Adds bits to a file's mode, if it has one.
pub(crate) fn add_mode(path: &Path, mode: u32) -> io::Result<()> {
    let permissions = fs::metadata(path)?.permissions();
    #[cfg(unix)]
    let permissions = fs::Permissions::from_mode(permissions.mode() | mode);
    fs::set_permissions(path, permissions)
}

/// Returns a file's user, group and mode, if it has any.
pub(crate) fn access_of(file: &Metadata) -> Option<(u32, u32, u32)> {
    #[cfg(unix)]
    return Some((file.uid(), file.gid(), file.mode()));
    #[cfg(not(unix))]
    None
}

/// Follows no symbolic link.
pub(crate) fn set_owner(path: &Path, user: Option<u32>, group: Option<u32>) -> io::Result<()> {
    #[cfg(unix)]
    lchown(path, user, group)?;
    Ok(())
}

/// Creates a symbolic link to a directory.
pub(crate) fn link_to_directory(target: &Path, link: &Path) -> io::Result<()> {
    #[cfg(unix)]
    return std::os::unix::fs::symlink(target, link);
    #[cfg(windows)]
    std::os::windows::fs::symlink_dir(target, link)
}

pub(crate) fn is_root() -> bool {
    #[cfg(unix)]
    return rustix::process::geteuid().is_root();
    #[cfg(not(unix))]
    false
}

/// Returns whether a part of a path can name a drive.
pub(crate) fn has_drive(name: &std::ffi::OsStr) -> bool {
    cfg!(windows) && name.as_encoded_bytes().contains(&b':')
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
