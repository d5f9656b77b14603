//! Files and directories under WASI, whose hosts differ in what they allow and in how they list.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use rustix::io::Errno;

use crate::{
    file_names::{index_base, index_name, store_base, store_name},
    memory,
    storage::{Access, Limitation},
};

/// The directories that this instance has open for writing.
static LOCKED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Keeps out other writers in this instance. WASI has no locks, so the host must keep out all others.
#[derive(Debug)]
pub(crate) struct Lock(PathBuf);

impl Lock {
    /// Returns `None` if the directory is already locked, under any path.
    pub(crate) fn take(directory: &Path) -> Option<Self> {
        // A host without inode numbers reports 0.
        let identity = |path: &Path| {
            let found = rustix::fs::stat(path).ok()?;
            (found.st_ino != 0).then_some((found.st_dev, found.st_ino))
        };
        let is_same = |other: &PathBuf| {
            other == directory || identity(other).is_some_and(|it| identity(directory) == Some(it))
        };
        let mut locked = LOCKED.lock().unwrap_or_else(PoisonError::into_inner);
        if locked.iter().any(is_same) {
            return None;
        }
        locked.push(directory.to_owned());
        Some(Self(directory.to_owned()))
    }

    pub(crate) fn release(&self) {
        let mut locked = LOCKED.lock().unwrap_or_else(PoisonError::into_inner);
        locked.retain(|other| *other != self.0);
    }

    pub(crate) fn keeps_out_all(&self) -> bool {
        true
    }
}

/// The handle of a log's directory, if the log is open for writing and the host lets it sync directories.
#[derive(Debug)]
pub(crate) struct Directory(Option<File>);

impl Directory {
    pub(crate) fn open(path: &Path, is_writer: bool) -> io::Result<Self> {
        Ok(Self(if is_writer {
            open_and_sync(path)?
        } else {
            None
        }))
    }

    /// The host checks this.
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
        options.open(file)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), File::sync_all)
    }

    pub(crate) fn limitations(&self, is_writer: bool) -> Option<Limitation> {
        (is_writer && self.0.is_none()).then_some(Limitation::DirectorySync)
    }

    pub(crate) fn remove_if_empty(&self, path: &Path) -> io::Result<()> {
        super::remove_if_empty(path)
    }
}

pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    open_and_sync(directory).map(drop)
}

/// Leaves `fd_sync` to directories, so that a host can replace that one function to sync them.
pub(crate) fn sync_all(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fdatasync(file)?)
}

pub(crate) fn sync_data(file: &File, _path: &Path) -> io::Result<()> {
    sync_all(file)
}

pub(crate) fn create_file(
    options: &mut OpenOptions,
    path: &Path,
    _mode_max: u32,
) -> io::Result<File> {
    options.open(path)
}

pub(crate) fn unlink(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
}

pub(crate) fn rename_unless_open(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}

/// Asks the host, through a path below the file. Only a host that knows this question answers that it is busy.
pub(crate) fn is_held(path: &Path) -> bool {
    rustix::fs::lstat(path.join("removable")).err() == Some(Errno::BUSY)
}

pub(crate) fn read_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
    Ok(rustix::io::pread(file, buffer, position)?)
}

pub(crate) fn write_at(file: &File, bytes: &[u8], position: u64) -> io::Result<usize> {
    Ok(rustix::io::pwrite(file, bytes, position)?)
}

pub(crate) fn has_other_names(file: &File) -> io::Result<bool> {
    Ok(rustix::fs::fstat(file)?.st_nlink > 1)
}

pub(crate) fn identity(file: &File) -> io::Result<(u64, u64)> {
    let found = rustix::fs::fstat(file)?;
    Ok((found.st_dev, found.st_ino))
}

pub(crate) fn identity_at(path: &Path) -> io::Result<(u64, u64)> {
    let found = rustix::fs::lstat(path)?;
    Ok((found.st_dev, found.st_ino))
}

/// Opens a directory and syncs it. Returns `None` if the host allows no such thing.
fn open_and_sync(directory: &Path) -> io::Result<Option<File>> {
    // Hosts refuse with many different numbers, but agree on those of a real failure.
    const FAILURES: [Errno; 6] = [
        Errno::DQUOT,
        Errno::IO,
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOMEM,
        Errno::NOSPC,
    ];
    let synced = File::open(directory).and_then(|opened| opened.sync_all().map(|()| opened));
    match synced {
        Err(e) if Errno::from_io_error(&e).is_some_and(|it| FAILURES.contains(&it)) => Err(e),
        synced => Ok(synced.ok()),
    }
}

/// Lists a directory's files, and fails if the host demonstrably leaves some out. Recovery would take them for lost.
pub(crate) fn list(directory: &Path) -> io::Result<Vec<String>> {
    let names = list_once(directory)?;
    // For the sets of `unlisted_partner`.
    memory::require(names.len() * 32)?;
    let Some(unlisted) = unlisted_partner(directory, &names) else {
        return Ok(names);
    };
    // A writer may have created the file during the listing, so the next listing must have it.
    let names = list_once(directory)?;
    if names.contains(&unlisted) || !directory.join(&unlisted).exists() {
        return Ok(names);
    }
    Err(io::Error::other(format!(
        "the host's listing lacks the file {unlisted}, which exists; use a host whose fd_readdir returns every entry"
    )))
}

/// Returns a segment's store or index that exists, although only the other one is listed.
fn unlisted_partner(directory: &Path, names: &[String]) -> Option<String> {
    let stores = BTreeSet::from_iter(names.iter().filter_map(|name| store_base(name)));
    let indexes = BTreeSet::from_iter(names.iter().filter_map(|name| index_base(name)));
    let without_index = stores.difference(&indexes).map(|&base| index_name(base));
    let without_store = indexes.difference(&stores).map(|&base| store_name(base));
    (without_index.chain(without_store)).find(|name| directory.join(name).is_file())
}

#[cfg(not(target_env = "p1"))]
use super::list_files as list_once;

/// Reads entries until the host returns none. The C library stops as soon as its buffer is not filled to the last byte,
/// but Deno returns only whole entries.
#[cfg(target_env = "p1")]
#[allow(unsafe_code, reason = "no safe function returns a part of a listing")]
fn list_once(directory: &Path) -> io::Result<Vec<String>> {
    use std::os::fd::AsRawFd;

    use bytes::Buf;
    use rustix::fs::{Mode, OFlags, open};

    #[link(wasm_import_module = "wasi_snapshot_preview1")]
    unsafe extern "C" {
        fn fd_readdir(fd: i32, buffer: *mut u8, bytes: usize, cookie: u64, used: *mut usize)
        -> i32;
    }
    const ENTRY_HEAD_BYTES: usize = 24;
    const UNKNOWN: u8 = 0;
    const FILE: u8 = 4;
    const LINK: u8 = 7;

    let opened = open(directory, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())?;
    let (mut names, mut buffer, mut cookie) = (Vec::new(), memory::zeroed(16 << 10)?, 0);
    let mut seen = BTreeSet::new();
    loop {
        let (fd, seen_before, mut used) = (opened.as_raw_fd(), seen.len(), 0);
        // SAFETY: the host writes at most `buffer.len()` bytes to the buffer, and one number to `used`.
        match unsafe { fd_readdir(fd, buffer.as_mut_ptr(), buffer.len(), cookie, &raw mut used) } {
            0 => {}
            errno => return Err(io::Error::from_raw_os_error(errno)),
        }
        let mut rest = &buffer[..used.min(buffer.len())];
        while let Some((mut head, after)) = rest.split_at_checked(ENTRY_HEAD_BYTES) {
            let (next, _inode) = (head.get_u64_le(), head.get_u64_le());
            let (name_bytes, kind) = (head.get_u32_le() as usize, head.get_u8());
            let Some((name, after)) = after.split_at_checked(name_bytes) else {
                break;
            };
            (cookie, rest) = (next, after);
            let is_file = |name: &&str| match kind {
                UNKNOWN => (directory.join(name).symlink_metadata())
                    .is_ok_and(|it| it.is_file() || it.is_symlink()),
                kind => kind == FILE || kind == LINK,
            };
            memory::reserve(&mut names, 1)?;
            // The name is copied twice, and the set grows.
            memory::require(2 * (name.len() + 32))?;
            if seen.insert(name.to_vec()) {
                names.extend(str::from_utf8(name).ok().filter(is_file).map(str::to_owned));
            }
        }
        if seen.len() == seen_before {
            if used <= buffer.len() / 2 {
                return Ok(names);
            }
            // Older node:wasi on macOS ignores the cookie, so the whole listing must fit into the buffer.
            let bytes = 2 * buffer.len();
            memory::extend_to(&mut buffer, bytes)?;
        }
    }
}
