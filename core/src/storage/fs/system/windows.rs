//! Files and directories on Windows.
//!
//! Recent versions of NTFS allow more, but this relies only on the old rules. An open file can be renamed, but not
//! replaced. If it is removed, its name stays until it is closed. Its directory cannot be renamed. And another program
//! can hold a file so that it cannot even be renamed.

mod lock;

use std::{
    fs::{self, File, OpenOptions},
    hash::{BuildHasher, RandomState},
    io,
    os::windows::{
        ffi::OsStrExt,
        fs::{FileExt, OpenOptionsExt},
        io::AsRawHandle,
    },
    path::{Path, PathBuf},
    ptr,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use windows_sys::Win32::{
    Foundation::{
        ERROR_ACCESS_DENIED, ERROR_DIR_NOT_EMPTY, ERROR_INVALID_FUNCTION, ERROR_INVALID_HANDLE,
        ERROR_INVALID_PARAMETER, ERROR_NOT_SUPPORTED, ERROR_SHARING_VIOLATION,
    },
    Storage::FileSystem::{
        BY_HANDLE_FILE_INFORMATION, DELETE, FILE_FLAG_BACKUP_SEMANTICS, GetDiskFreeSpaceExW,
        GetFileInformationByHandle,
    },
};

pub(crate) use self::{
    identity_of_target as identity_at,
    lock::{Lock, is_empty_and_unlocked, try_lock},
};
pub(crate) use super::list_files as list;
use super::{Amount, LOCK_FILE, Space};
use crate::{
    error::held,
    file_names::is_garbage,
    storage::{Access, FsBackend, Limitation},
};

/// Whether a file or its directory can be renamed, replaced and removed while the file is open.
pub const MOVES_OPEN_FILES: bool = false;

/// The error while another program holds a file.
const HELD: &[u32] = &[ERROR_SHARING_VIOLATION];
/// The errors while any program has a file open.
const OPEN: &[u32] = &[
    ERROR_SHARING_VIOLATION,
    ERROR_ACCESS_DENIED,
    ERROR_DIR_NOT_EMPTY,
];
const RETRIES: u32 = 100;
const RETRY_AFTER: Duration = Duration::from_millis(10);

/// The directory of a log.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    /// Whether to remove it once the log has closed its removed files.
    is_doomed: AtomicBool,
}

impl Directory {
    pub(crate) fn open(path: &Path, _is_writer: bool) -> io::Result<Self> {
        Ok(Self {
            path: FsBackend::anchored(path),
            is_doomed: AtomicBool::new(false),
        })
    }

    /// Windows cannot move a directory with open files.
    pub(crate) fn is_at(&self, _path: &Path) -> io::Result<bool> {
        Ok(true)
    }

    pub(crate) fn open_file(
        &self,
        _directory: &Path,
        file: &Path,
        options: &mut OpenOptions,
        _access: Access,
        _is_new: bool,
    ) -> io::Result<File> {
        retry(HELD, || options.open(file))
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        sync_directory(&self.path)
    }

    pub(crate) fn limitations(&self, is_writer: bool) -> Option<Limitation> {
        (is_writer && matches!(flush_directory(&self.path), Ok(false)))
            .then_some(Limitation::DirectorySync)
    }

    pub(crate) fn remove_if_empty(&self, path: &Path) -> io::Result<()> {
        if list(path)?
            .iter()
            .all(|name| name == LOCK_FILE || is_garbage(name))
        {
            unlink(&path.join(LOCK_FILE))?;
            match super::remove_if_empty(path) {
                // The sandbox keeps the directory open until it is dropped.
                Err(e) if e.raw_os_error() == Some(ERROR_SHARING_VIOLATION.cast_signed()) => {}
                removed => removed?,
            }
            self.is_doomed.store(path.exists(), Relaxed);
        }
        Ok(())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if *self.is_doomed.get_mut() {
            // Ignore errors: the log is gone.
            let _ = super::remove_if_empty(&self.path);
        }
    }
}

/// Makes the names in a directory durable, if its file system can.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    flush_directory(directory).map(drop)
}

/// Returns `false` if the file system or the user's rights allow no such sync.
fn flush_directory(directory: &Path) -> io::Result<bool> {
    const REFUSALS: &[u32] = &[
        ERROR_ACCESS_DENIED,
        ERROR_INVALID_FUNCTION,
        ERROR_INVALID_HANDLE,
        ERROR_INVALID_PARAMETER,
        ERROR_NOT_SUPPORTED,
    ];
    let mut options = File::options();
    options.write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
    match retry(HELD, || options.open(directory)).and_then(|it| it.sync_all()) {
        Err(e) if is_among(&e, REFUSALS) => Ok(false),
        synced => synced.map(|()| true),
    }
}

/// Syncs a file's bytes and all of its metadata.
pub fn sync_all(file: &File) -> io::Result<()> {
    file.sync_all()
}

/// Syncs the bytes and the length of a file that was opened at this path.
pub fn sync_data(file: &File, path: &Path) -> io::Result<()> {
    match file.sync_data() {
        // Windows syncs only through a handle that may write.
        Err(e) if is_among(&e, &[ERROR_ACCESS_DENIED]) => open_for_metadata(path)?.sync_data(),
        synced => synced,
    }
}

/// Returns the size of the file system that has this directory.
pub fn space(directory: &Path) -> io::Result<Space> {
    // The name of a network share must end with a backslash.
    let name = Vec::from_iter(directory.join("").as_os_str().encode_wide().chain([0]));
    let (mut free, mut total) = (0, 0);
    // SAFETY: the name ends with a zero. The call writes one number through each pointer that is not null.
    checked(unsafe {
        GetDiskFreeSpaceExW(
            name.as_ptr(),
            &raw mut free,
            &raw mut total,
            ptr::null_mut(),
        )
    })?;
    Ok(Space {
        bytes: (total > 0).then_some(Amount { free, total }),
        inodes: None,
    })
}

/// Returns the path of the entry `name` of a directory. Names such as `con` and `nul.txt` would mean devices, except in
/// a path that begins with `\\?\`.
#[must_use]
pub fn entry_path(directory: &Path, name: impl AsRef<Path>) -> PathBuf {
    let text = name.as_ref().to_string_lossy().to_ascii_lowercase();
    let is_device = matches!(
        text.split('.').next().unwrap_or_default().as_bytes(),
        b"con"
            | b"prn"
            | b"aux"
            | b"nul"
            | [b'c', b'o', b'm', b'0'..=b'9']
            | [b'l', b'p', b't', b'0'..=b'9']
    );
    let verbatim = || {
        let absolute = std::path::absolute(directory).ok()?;
        let absolute = absolute.to_str()?;
        Some(PathBuf::from(match absolute.strip_prefix(r"\\") {
            Some(rest) if rest.starts_with(['?', '.']) => format!(r"\\?{}", &rest[1..]),
            Some(share) => format!(r"\\?\UNC\{share}"),
            None => format!(r"\\?\{absolute}"),
        }))
    };
    is_device
        .then(verbatim)
        .flatten()
        .as_deref()
        .unwrap_or(directory)
        .join(name)
}

/// Opens a file in order to sync it, or to set its times.
pub fn open_for_metadata(path: &Path) -> io::Result<File> {
    retry(HELD, || File::options().write(true).open(path))
}

/// Returns the volume and the file's number that a path leads to, also through a symbolic link.
pub fn identity_of_target(path: &Path) -> io::Result<(u64, u64)> {
    let mut options = File::options();
    options
        .access_mode(0)
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
    identity(&options.open(path)?)
}

/// Returns an entry's present size and times. The listing has old ones while the file is open.
pub fn entry_metadata(entry: &fs::DirEntry) -> io::Result<fs::Metadata> {
    fs::symlink_metadata(entry.path())
}

/// Returns whether a file has several hard links.
pub fn has_other_names(file: &File) -> io::Result<bool> {
    Ok(information(file)?.nNumberOfLinks > 1)
}

/// Returns how many files the process may have open, if there is a limit.
#[must_use]
pub fn descriptor_limit() -> Option<u64> {
    None
}

/// Renames a file or a directory. Waits briefly for those who have it, or the replaced file, open.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    retry(OPEN, || fs::rename(from, to)).map_err(|e| match e.kind() {
        io::ErrorKind::PermissionDenied => io::Error::new(
            e.kind(),
            format!("{e}; close any program that has it, or a file in it, open"),
        ),
        _ => e,
    })
}

/// Removes a file. Waits briefly if it is held.
pub fn remove_file(path: &Path) -> io::Result<()> {
    retry(HELD, || fs::remove_file(path))
}

/// Removes a directory with everything in it. Waits briefly for those who have its files open.
pub fn remove_dir_all(path: &Path) -> io::Result<()> {
    retry(OPEN, || fs::remove_dir_all(path))
}

pub(super) fn address_limit() -> Option<u64> {
    None
}

pub(crate) fn create_file(
    options: &mut OpenOptions,
    path: &Path,
    _mode_max: u32,
) -> io::Result<File> {
    options.open(path)
}

/// Removes a file of a log. Renames it first, so that its name is free even while it is open.
pub(crate) fn unlink(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    let waste = path.with_file_name(format!(
        "{}.proglog.deleted",
        RandomState::new().hash_one(path)
    ));
    // While this is open, nobody can begin to hold the file.
    let _claim = open_to_remove(path)?;
    fs::rename(path, &waste)?;
    fs::remove_file(&waste).or_else(|e| fs::rename(&waste, path).and(Err(e)))
}

fn open_to_remove(path: &Path) -> io::Result<File> {
    retry(HELD, || File::options().access_mode(DELETE).open(path))
}

/// Renames a file, and fails at once if it would have to replace an open one.
pub(crate) fn rename_unless_open(from: &Path, to: &Path) -> io::Result<()> {
    retry(HELD, || fs::rename(from, to))
}

pub(crate) fn is_held(path: &Path) -> bool {
    open_to_remove(path).is_err_and(|e| e.kind() == io::ErrorKind::ResourceBusy)
}

pub(crate) fn read_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
    file.seek_read(buffer, position)
}

pub(crate) fn write_at(file: &File, bytes: &[u8], position: u64) -> io::Result<usize> {
    file.seek_write(bytes, position)
}

pub(crate) fn identity(file: &File) -> io::Result<(u64, u64)> {
    let found = information(file)?;
    let number = u64::from(found.nFileIndexHigh) << 32 | u64::from(found.nFileIndexLow);
    Ok((found.dwVolumeSerialNumber.into(), number))
}

fn information(file: &File) -> io::Result<BY_HANDLE_FILE_INFORMATION> {
    let mut found = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the handle is open as long as `file` lives, and the call writes only to `found`.
    checked(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &raw mut found) })?;
    Ok(found)
}

/// Repeats a call for about a second while it fails with one of these errors.
fn retry<T>(passing: &[u32], call: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..RETRIES {
        match call() {
            Err(e) if is_among(&e, passing) => thread::sleep(RETRY_AFTER),
            done => return done,
        }
    }
    call().map_err(|e| if is_among(&e, HELD) { held() } else { e })
}

fn is_among(error: &io::Error, numbers: &[u32]) -> bool {
    error
        .raw_os_error()
        .is_some_and(|it| numbers.contains(&it.cast_unsigned()))
}

fn checked(has_succeeded: i32) -> io::Result<()> {
    (has_succeeded != 0)
        .then_some(())
        .ok_or_else(io::Error::last_os_error)
}
