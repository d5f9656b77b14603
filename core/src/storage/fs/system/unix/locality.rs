//! Determines whether other machines may use a file system, and whether they see its locks.

use std::fs::File;

/// Returns whether only this machine uses the file system, so that every writer sees its locks.
#[cfg(any(target_os = "linux", target_os = "android"))]
pub(super) fn is_local(file: &File) -> bool {
    /// The local file systems that have no block device of their own, by their numbers in `statfs(2)`.
    const LOCAL: [u32; 7] = [
        0x0102_1994, // tmpfs
        0x2405_1905, // UBIFS
        0x2fc1_2fc1, // ZFS
        0x794c_7630, // overlayfs
        0x8584_58f6, // ramfs
        0x9123_683e, // btrfs
        0xca45_1a4e, // bcachefs
    ];
    if device(file).is_some_and(|(major, _)| major != 0) {
        return true;
    }
    file_system(file).is_some_and(|it| LOCAL.contains(&it))
}

/// Returns the number that the file's file system has in `statfs(2)`.
#[cfg(any(target_os = "linux", target_os = "android"))]
#[allow(
    clippy::cast_possible_truncation,
    clippy::unnecessary_cast,
    reason = "its type differs between platforms, and the number has 32 bits"
)]
pub(super) fn file_system(file: &File) -> Option<u32> {
    let found = rustix::io::retry_on_intr(|| rustix::fs::fstatfs(file));
    Some(found.ok()?.f_type as u32)
}

/// Returns whether a server manages the file system's byte-range locks for all machines that use it.
#[cfg(any(target_os = "linux", target_os = "android"))]
pub(super) fn has_lock_server(file: &File) -> bool {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo");
    let (Ok(mounts), Some((major, minor))) = (mounts, device(file)) else {
        return false;
    };
    is_locked_by_server(&mounts, &format!("{major}:{minor}"))
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn device(file: &File) -> Option<(u32, u32)> {
    let device = rustix::io::retry_on_intr(|| rustix::fs::fstat(file))
        .ok()?
        .st_dev;
    Some((rustix::fs::major(device), rustix::fs::minor(device)))
}

/// Returns whether `device` is mounted with server-side locking. `mounts` is the text of `/proc/self/mountinfo`: see
/// `proc_pid_mountinfo(5)`, `nfs(5)` and `mount.cifs(8)`.
#[cfg(any(target_os = "linux", target_os = "android"))]
fn is_locked_by_server(mounts: &str, device: &str) -> bool {
    let mut mounts = mounts.lines().filter_map(|line| line.split_once(" - "));
    let Some((_, found)) = mounts.find(|(mount, _)| mount.split(' ').nth(2) == Some(device)) else {
        return false;
    };
    let mut words = found.split(' ');
    let (kind, options) = (words.next(), words.nth(1).unwrap_or_default());
    let has = |option| options.split(',').any(|found| found == option);
    match kind {
        Some("nfs" | "nfs4") => {
            !has("nolock") && !has("local_lock=all") && !has("local_lock=posix")
        }
        Some("cifs" | "smb3") => !has("nobrl"),
        Some("ceph") => true,
        _ => false,
    }
}

#[cfg(target_vendor = "apple")]
pub(super) fn is_local(file: &File) -> bool {
    const MNT_LOCAL: u32 = 0x1000;
    rustix::io::retry_on_intr(|| rustix::fs::fstatfs(file))
        .is_ok_and(|found| found.f_flags & MNT_LOCAL != 0)
}

/// Assumes that the file system is local, because other systems do not report whether it is.
#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
pub(super) fn is_local(_file: &File) -> bool {
    true
}

/// Assumes that no server manages the locks, because only Linux reports that.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
pub(super) fn has_lock_server(_file: &File) -> bool {
    false
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::is_locked_by_server;

    const MOUNTS: &str = "\
24 1 254:0 / / rw,relatime - ext4 /dev/vda rw
61 24 0:41 / /a rw,relatime shared:7 - nfs4 box:/a\\040b rw,vers=4.2,hard,local_lock=none,addr=10.0.0.2
62 24 0:42 / /b rw,relatime - nfs box:/b rw,vers=3,nolock,local_lock=all,addr=10.0.0.2
63 24 0:43 / /c rw,relatime master:1 - cifs //box/c rw,vers=3.1.1,cache=strict
64 24 0:44 / /d rw,relatime - cifs //box/d rw,vers=3.1.1,nobrl
65 24 0:45 / /e\\040-\\040e rw - fuse.sshfs me@box:/e rw,user_id=0,group_id=0
67 24 0:46 / /g rw - virtiofs shared rw
";

    #[test]
    fn a_server_keeps_the_locks_unless_the_mount_does() {
        let expected = [
            ("0:41", true),
            ("0:42", false),
            ("0:43", true),
            ("0:44", false),
            ("0:45", false),
            ("0:46", false),
            ("0:4", false),
        ];
        for (device, is_locked) in expected {
            assert_eq!(is_locked_by_server(MOUNTS, device), is_locked, "{device}");
        }
    }
}
