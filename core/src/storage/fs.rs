//! Storage in the file system.

mod journal;
#[cfg(unix)]
mod locality;
mod lock;
#[cfg(unix)]
#[allow(
    unsafe_code,
    reason = "mapping a file is unsafe; each block says why it holds"
)]
mod mapped;
#[cfg(unix)]
mod owner;
#[cfg(unix)]
mod sync;
#[cfg(target_os = "linux")]
mod uncached;
#[cfg(not(target_family = "wasm"))]
mod unfinished;
#[cfg(target_os = "wasi")]
mod wasi;

#[cfg(not(windows))]
use std::sync::OnceLock;
use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

pub use journal::JournalOwner;
pub use lock::DirectoryLock;
#[cfg(unix)]
pub(crate) use owner::LogOwner;
#[cfg(not(target_family = "wasm"))]
pub(crate) use platform::sync_all;
#[cfg(not(target_family = "wasm"))]
pub use unfinished::CopyOwner;

#[cfg(unix)]
use self::owner::Owner;
use super::{Access, Backend, BackendFile};
#[cfg(not(windows))]
use crate::Limitation;
use crate::{Error, Result, segment::CUT_SUFFIX};
#[cfg(unix)]
use crate::{Tail, Views};

#[cfg(not(target_family = "wasm"))]
static KEEPS_WORKING_DIRECTORY: std::sync::atomic::AtomicBool =
    std::sync::atomic::AtomicBool::new(false);

/// A [`Backend`] that keeps a log's files in a directory of the file system.
///
/// If it is open for writing, it holds the directory's [`DirectoryLock`]. Under WASI the host must take that lock. The
/// directory is synced if the host allows that; otherwise the host must do that too, and [`Limitation::DirectorySync`]
/// is reported.
///
/// On Unix, new files get the owner, group and mode of the log's existing files, as far as the process may set them. So
/// a service can still use its log after root has worked on it. [`Backend::limitations`] lists what the file system
/// cannot do for a log.
///
/// ```
/// # let directory = tempfile::tempdir()?;
/// # let directory = directory.path();
/// use proglog::{FileAccess, FsBackend, Log, Options};
/// let files = FsBackend::open(directory)?.file_access(FileAccess::Calls).prepare(0);
/// let log = Log::open_on(files, Options::new())?;
/// log.append("hello")?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct FsBackend {
    /// The path that the caller gave, for messages.
    name: String,
    /// The path that does not depend on the working directory.
    directory: PathBuf,
    access: FileAccess,
    prepare_bytes: u64,
    /// Whether syncs are skipped, because the log is part of a copy whose files are all synced together later.
    defers_syncs: bool,
    /// Held until the log is closed or the backend is dropped.
    lock: Mutex<Option<DirectoryLock>>,
    /// The directory's handle, kept open so that it can be synced even when file descriptors run out.
    #[cfg(unix)]
    opened: File,
    #[cfg(unix)]
    directory_syncs: sync::SharedSyncs,
    /// The directory's handle, if the backend is open for writing and the host lets it sync directories.
    #[cfg(target_os = "wasi")]
    opened: Option<File>,
    /// The owner of new files, if the backend is open for writing.
    #[cfg(unix)]
    owner: Option<Owner>,
}

/// How the bytes of files are read and written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileAccess {
    /// Stores and indexes are mapped into memory. Where that is impossible, or the logs of this process have mapped
    /// 40,000 files already, the log uses [`FileAccess::Calls`].
    #[default]
    Mapped,
    /// Files are read and written with system calls. This is the only way on wasm32-wasip1.
    Calls,
}

/// How many bytes a log preallocates with zeros after its records, so that a sync need not write metadata.
const PREPARE_BYTES: u64 = if cfg!(target_os = "wasi") {
    // Prepare less on WASI: the log has no background thread, so an append waits while the zeros are written.
    256 << 10
} else {
    64 << 20
};

impl FsBackend {
    /// Opens a directory for writing, and creates it if it is missing.
    ///
    /// # Errors
    ///
    /// [`Error::Locked`] if another writer has the directory open, [`Error::Io`] if it cannot be created or locked, or is
    /// an unfinished copy.
    pub fn open(directory: impl AsRef<Path>) -> Result<Self> {
        let directory = directory.as_ref();
        Self::make_directory(directory)?;
        Self::open_existing(directory)
    }

    /// Like [`FsBackend::open`], but fails if the directory is missing.
    #[doc(hidden)]
    pub fn open_existing(directory: &Path) -> Result<Self> {
        #[cfg(not(target_family = "wasm"))]
        unfinished::check_finished(directory)?;
        let lock = DirectoryLock::acquire(directory)?;
        let opened = Self::new(directory, PREPARE_BYTES, Some(lock));
        Ok(opened.map_err(|e| Error::io("open directory", show(directory), e))?)
    }

    /// Opens a directory for reading only. This takes no lock, so a writer may have it open too.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the directory does not exist, or is an unfinished copy.
    pub fn open_read_only(directory: impl AsRef<Path>) -> Result<Self> {
        let directory = directory.as_ref();
        #[cfg(not(target_family = "wasm"))]
        unfinished::check_finished(directory)?;
        let opened = fs::read_dir(directory).and_then(|_| Self::new(directory, 0, None));
        Ok(opened.map_err(|e| Error::io("open directory", show(directory), e))?)
    }

    /// Opens a directory for reading, even if it is an unfinished copy. Uses system calls instead of mapping: that is
    /// faster for small files, and a failing disk then causes an error instead of SIGBUS.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn inspect(directory: &Path) -> Result<Self, crate::error::BoxedError> {
        let opened = Self::new(directory, 0, None).map(|it| it.file_access(FileAccess::Calls));
        opened.map_err(|e| Error::io("open directory", show(directory), e))
    }

    fn new(directory: &Path, prepare_bytes: u64, lock: Option<DirectoryLock>) -> io::Result<Self> {
        Ok(Self {
            name: show(directory),
            directory: Self::anchored(directory),
            access: FileAccess::default(),
            prepare_bytes,
            defers_syncs: false,
            #[cfg(unix)]
            opened: File::open(directory)?,
            #[cfg(unix)]
            directory_syncs: sync::SharedSyncs::default(),
            #[cfg(target_os = "wasi")]
            opened: match lock {
                Some(_) => wasi::open_and_sync(directory)?,
                None => None,
            },
            #[cfg(unix)]
            owner: lock
                .as_ref()
                .map(|_| Owner::of_log(directory))
                .transpose()?,
            lock: Mutex::new(lock),
        })
    }

    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Syncs the entries of a directory, which need not be a log's.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn sync_names(directory: &Path) -> io::Result<()> {
        sync_directory(directory)
    }

    /// Leaves all syncs to the caller.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn defer_syncs(mut self) -> Self {
        self.defers_syncs = true;
        self
    }

    /// Returns a path that stays valid if the process changes its working directory. Returns `path` itself if the
    /// process may not reach its working directory from the root, as after `sudo -u` in another user's home.
    #[doc(hidden)]
    #[must_use]
    pub fn anchored(path: &Path) -> PathBuf {
        #[cfg(not(target_family = "wasm"))]
        if path.is_relative()
            && !KEEPS_WORKING_DIRECTORY.load(std::sync::atomic::Ordering::Relaxed)
            && std::env::current_dir().is_ok_and(|it| it.join(".").is_dir())
            && let Ok(absolute) = std::path::absolute(path)
        {
            return absolute;
        }
        path.to_owned()
    }

    /// Promises that the process never changes its working directory. Paths then stay as they were given, so messages
    /// show what the user typed, and the directory's parents can be renamed.
    #[cfg(not(target_family = "wasm"))]
    #[doc(hidden)]
    pub fn keep_working_directory() {
        KEEPS_WORKING_DIRECTORY.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Creates a directory and its missing parents, durably.
    #[doc(hidden)]
    pub fn make_directory(directory: &Path) -> Result<()> {
        let made = make_directory(directory);
        Ok(made.map_err(|e| Error::io("create directory", show(directory), e))?)
    }

    /// Creates a file, and opens it for writing. On Unix, its mode is at most `mode_max`. If root creates the file in
    /// another user's directory, it gets the owner, group and mode of the log's files there, or else of the directory.
    /// Syncs nothing.
    ///
    /// # Errors
    ///
    /// Those of [`File::create_new`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// use proglog::FsBackend;
    /// let keys = directory.path().join("private/keys");
    /// FsBackend::create_directories(&keys)?;
    /// FsBackend::create_file(&keys.join("first"), 0o600)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[cfg_attr(not(unix), expect(unused_variables))]
    pub fn create_file(path: &Path, mode_max: u32) -> io::Result<File> {
        let mut options = OpenOptions::new();
        // `create_new` follows no link, so root cannot change the owner of an existing file.
        options.write(true).create_new(true);
        #[cfg(unix)]
        match Owner::of_new_file(path, mode_max) {
            Some(owner) => return owner.make_file(&mut options, path),
            None => std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode_max),
        };
        options.open(path)
    }

    /// Creates a directory and its missing parents. If root creates one inside another user's directory, it inherits
    /// that directory's owner, group and mode. Syncs nothing. [`FsBackend::create_file`] has an example.
    ///
    /// # Errors
    ///
    /// Those of [`fs::create_dir_all`].
    pub fn create_directories(path: &Path) -> io::Result<()> {
        match (create_directory(path), path.parent()) {
            (Err(e), Some(parent)) if e.kind() == io::ErrorKind::NotFound => {
                Self::create_directories(parent).and_then(|()| create_directory(path))
            }
            (created, _) => created,
        }
    }

    /// Like [`FsBackend::create_directories`], but fails if the parent is missing.
    #[doc(hidden)]
    pub fn create_directory(path: &Path) -> io::Result<()> {
        create_directory(path)
    }

    /// Wraps an already open `file`. `name` is its name in the backend's directory.
    #[must_use]
    pub fn adopt(&self, file: File, name: &str) -> FsFile {
        #[cfg(windows)]
        let _ = name;
        FsFile {
            file,
            defers_syncs: self.defers_syncs,
            #[cfg(not(windows))]
            path: self.directory.join(name),
            #[cfg(not(windows))]
            identity: OnceLock::new(),
            #[cfg(unix)]
            access: self.access,
        }
    }

    /// Sets how the bytes of files are read and written.
    #[must_use]
    pub fn file_access(mut self, access: FileAccess) -> Self {
        self.access = access;
        self
    }

    /// Sets the maximum number of bytes that a log preallocates with zeros after its records. Preallocation makes a
    /// sync faster, because the sync need not write file system metadata. The default is 64 MiB, and 256 KiB on WASI.
    /// With 0, nothing is preallocated, not even by [`Log::reserve`](crate::Log::reserve).
    ///
    /// A log preallocates only after a few syncs. While records are being appended, it fills at most
    /// [`Options::prepare_bytes_max`](crate::Options::prepare_bytes_max()). While idle, it fills at most as many bytes
    /// as it has synced since it was opened. It never fills more than the active segment can hold. Closing the log
    /// frees the space.
    #[must_use]
    pub fn prepare(mut self, bytes: u64) -> Self {
        self.prepare_bytes = bytes;
        self
    }

    /// Returns whether the directory's path still leads to the directory that was opened. If it does not, the path may
    /// belong to another log, so the backend refuses to create, remove or rename files, or to open them for writing.
    ///
    /// # Errors
    ///
    /// The path cannot be inspected.
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// assert!(proglog::FsBackend::open(directory.path())?.is_in_place()?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn is_in_place(&self) -> io::Result<bool> {
        // Append `.`, so that a symbolic link to the directory is followed.
        #[cfg(unix)]
        return match platform::identity_at(&self.directory.join(".")) {
            Ok(found) => Ok(found == platform::identity(&self.opened)?),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        };
        // Windows cannot move a directory with open files. On wasip1 the host checks.
        #[cfg(not(unix))]
        Ok(true)
    }

    fn require_in_place(&self) -> io::Result<()> {
        let moved =
            || io::Error::other("the directory was moved or replaced while the log was open");
        self.is_in_place()?.then_some(()).ok_or_else(moved)
    }
}

impl Backend for FsBackend {
    type File = FsFile;

    fn name(&self) -> String {
        self.name.clone()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        #[cfg(target_os = "wasi")]
        return wasi::list(&self.directory);
        #[cfg(not(target_os = "wasi"))]
        list_files(&self.directory)
    }

    fn open(&self, name: &str, access: Access) -> io::Result<FsFile> {
        let path = self.directory.join(name);
        let found = fs::symlink_metadata(&path);
        // Check the file type before opening, because opening a pipe would wait for a writer.
        if found.as_ref().is_ok_and(|found| !found.is_file()) {
            let what =
                "it is not a regular file; a log's files cannot be links, directories or pipes";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        let mut options = OpenOptions::new();
        options
            .read(true)
            .write(access != Access::Read)
            .create(access == Access::Create)
            .truncate(false);
        #[cfg(unix)]
        let opened = match self.owner {
            Some(_) if access != Access::Read && !self.is_in_place()? => {
                Err(rustix::io::Errno::NOENT.into())
            }
            Some(owner) if access == Access::Create && found.is_err() => {
                owner.make_file(&mut options, &path)
            }
            _ => options.open(&path),
        };
        #[cfg(not(unix))]
        let opened = options.open(&path);
        Ok(self.adopt(opened?, name))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.require_in_place()?;
        fs::remove_file(self.directory.join(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.require_in_place()?;
        fs::rename(self.directory.join(from), self.directory.join(to))
    }

    /// Replaces the file with a shorter copy. Readers of the old file, even in other processes, can go on, and learn of
    /// the replacement from [`BackendFile::is_removed`]. Windows cannot replace an open file, so there the file itself
    /// is cut.
    fn cut(&self, name: &str, bytes: u64) -> io::Result<()> {
        if self.copy_for_cut(name, bytes)? {
            self.rename(&format!("{name}{CUT_SUFFIX}"), name)?;
            return self.sync_directory();
        }
        let file = self.open(name, Access::Write)?.file;
        file.set_len(bytes)?;
        file.sync_all()
    }

    fn copy_for_cut(&self, name: &str, bytes: u64) -> io::Result<bool> {
        if cfg!(windows) {
            return Ok(false);
        }
        let file = self.open(name, Access::Write)?.file;
        let copy_name = format!("{name}{CUT_SUFFIX}");
        // Remove a leftover copy instead of overwriting it: it may belong to another user.
        let _ = self.remove(&copy_name);
        let copied = (|| {
            let mut copy = self.open(&copy_name, Access::Create)?.file;
            if io::copy(&mut file.take(bytes), &mut copy)? != bytes {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            platform::sync_all(&copy)
        })();
        if copied.is_err() {
            let _ = self.remove(&copy_name);
        }
        copied.map(|()| true)
    }

    fn prepare_bytes(&self) -> u64 {
        self.prepare_bytes
    }

    #[cfg(unix)]
    fn available_bytes(&self) -> io::Result<Option<u64>> {
        let found = rustix::fs::statvfs(&self.directory)?;
        // A file system that reports 0 blocks has no limit, such as a tmpfs of size 0, or does not report its size.
        let told = found.f_blocks > 0;
        Ok(told.then(|| found.f_bavail.saturating_mul(found.f_frsize)))
    }

    /// Does nothing on Windows, which syncs a directory's entries together with its files.
    fn sync_directory(&self) -> io::Result<()> {
        #[cfg(unix)]
        if !self.defers_syncs {
            self.directory_syncs.run(|| sync::directory(&self.opened))?;
        }
        #[cfg(target_os = "wasi")]
        self.opened.as_ref().map_or(Ok(()), File::sync_all)?;
        Ok(())
    }

    #[cfg(target_os = "wasi")]
    fn limitations(&self) -> Vec<Limitation> {
        let lock = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        let cannot_sync = lock.is_some() && self.opened.is_none();
        Vec::from_iter(cannot_sync.then_some(Limitation::DirectorySync))
    }

    #[cfg(unix)]
    fn limitations(&self) -> Vec<Limitation> {
        let lock = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        let may_miss_writers = lock.as_ref().is_some_and(|lock| !lock.keeps_out_all());
        let may_miss_records = lock.is_none() && journal::is_beside(&self.directory);
        let lock = may_miss_writers.then_some(Limitation::Lock);
        lock.into_iter()
            .chain(sync::limitations(&self.opened))
            .chain(may_miss_records.then_some(Limitation::Journal))
            .collect()
    }

    fn release(&self) {
        self.lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
    }

    fn remove_directory(&self) -> io::Result<()> {
        if fs::read_dir(&self.directory)?.next().is_some() {
            return Ok(());
        }
        fs::remove_dir(&self.directory)?;
        self.directory.parent().map_or(Ok(()), sync_directory)
    }
}

#[cfg(not(target_env = "p1"))]
fn list_files(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        // List symbolic links too, so that opening one fails with an error that names it. Otherwise its records would
        // just seem to be missing.
        if kind.is_file() || kind.is_symlink() {
            // A file whose name is not Unicode does not belong to the log.
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

/// A file of an [`FsBackend`].
#[derive(Debug)]
pub struct FsFile {
    file: File,
    defers_syncs: bool,
    /// The path by which the file was opened.
    #[cfg(not(windows))]
    path: PathBuf,
    /// The file's device and inode, cached on first use.
    #[cfg(not(windows))]
    identity: OnceLock<(u64, u64)>,
    #[cfg(unix)]
    access: FileAccess,
}

#[cfg(not(windows))]
impl FsFile {
    /// Starts write-back of a byte range of any file, without waiting. This guarantees nothing, but shortens the next
    /// sync. Does nothing except on Linux.
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
    pub fn begin_write_back(file: &File, bytes: std::ops::Range<u64>) {
        #[cfg(target_os = "linux")]
        sync::begin(file, bytes);
    }

    fn identity(&self) -> io::Result<(u64, u64)> {
        if let Some(known) = self.identity.get() {
            return Ok(*known);
        }
        let found = platform::identity(&self.file)?;
        Ok(*self.identity.get_or_init(|| found))
    }
}

impl BackendFile for FsFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        match uninterrupted(|| platform::read_at(&self.file, buffer, position)) {
            #[cfg(target_os = "linux")]
            Err(e) if e.raw_os_error() == Some(libc::EIO) => {
                uncached::read_at(&self.file, buffer, position).ok_or(e)
            }
            read => read,
        }
    }

    fn write_at(&self, mut bytes: &[u8], mut position: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            let written = uninterrupted(|| platform::write_at(&self.file, bytes, position))?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            bytes = &bytes[written..];
            position += written as u64;
        }
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        if self.defers_syncs {
            return Ok(());
        }
        // This also syncs what was written through a map, because that is in the page cache too.
        platform::sync_data(&self.file)
    }

    #[cfg(target_os = "linux")]
    fn sync_and_compare(&self, bytes: std::ops::Range<u64>) -> io::Result<bool> {
        uncached::sync_and_compare(&self.file, bytes)
    }

    /// Asks the host, through a path below the file. No file system has such a path, so only a host that has compared
    /// the bytes finds it.
    #[cfg(all(target_os = "wasi", target_env = "p1"))]
    fn sync_and_compare(&self, bytes: std::ops::Range<u64>) -> io::Result<bool> {
        let question = format!("durable-{}-{}", bytes.start, bytes.end);
        let found = platform::identity_at(&self.path.join(question));
        Ok(found.ok() == Some(self.identity()?))
    }

    #[cfg(target_os = "linux")]
    fn begin_sync(&self, bytes: std::ops::Range<u64>) {
        sync::begin(&self.file, bytes);
    }

    #[cfg(unix)]
    fn reopen(&self) -> io::Result<Option<Self>> {
        let again = Self {
            file: OpenOptions::new().read(true).write(true).open(&self.path)?,
            defers_syncs: self.defers_syncs,
            path: self.path.clone(),
            identity: OnceLock::new(),
            access: self.access,
        };
        if again.identity()? != self.identity()? {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Some(again))
    }

    /// Checks whether the file's path still leads to this file. Counting hard links is not enough: a removed file may
    /// still have some, for example in a copy of the directory.
    #[cfg(not(windows))]
    fn is_removed(&self) -> io::Result<bool> {
        match platform::identity_at(&self.path) {
            Ok(found) => Ok(found != self.identity()?),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
            Err(e) => Err(e),
        }
    }

    #[cfg(not(windows))]
    fn is_shared(&self) -> io::Result<bool> {
        platform::has_other_names(&self.file)
    }

    #[cfg(unix)]
    fn map(&self, bytes: u64) -> io::Result<Option<Views>> {
        Ok(match self.access {
            FileAccess::Mapped => mapped::map(&self.file, bytes),
            FileAccess::Calls => None,
        })
    }

    #[cfg(unix)]
    fn map_tail(&self, position: u64, bytes: usize) -> io::Result<Option<Tail>> {
        match self.access {
            FileAccess::Mapped => mapped::map_tail(&self.file, position, bytes),
            FileAccess::Calls => Ok(None),
        }
    }
}

/// Repeats a call that was interrupted by a signal.
fn uninterrupted<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            done => return done,
        }
    }
}

/// Creates a directory and its missing parents, durably.
fn make_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    let parent = directory
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    if let Some(parent) = parent {
        make_directory(parent)?;
    }
    create_directory(directory)?;
    sync_directory(parent.unwrap_or(Path::new(".")))
}

/// Creates a directory, unless it exists. If root creates it, it gets the owner of its parent.
fn create_directory(directory: &Path) -> io::Result<()> {
    match fs::create_dir(directory) {
        Err(_) if directory.is_dir() => return Ok(()),
        made => made?,
    }
    #[cfg(unix)]
    Owner::give_new_directory(directory);
    Ok(())
}

#[cfg(unix)]
fn sync_directory(directory: &Path) -> io::Result<()> {
    sync::directory(&File::open(directory)?)
}

#[cfg(target_os = "wasi")]
fn sync_directory(directory: &Path) -> io::Result<()> {
    wasi::open_and_sync(directory).map(drop)
}

/// Does nothing. Windows syncs a directory's entries together with its files.
#[cfg(windows)]
fn sync_directory(_directory: &Path) -> io::Result<()> {
    Ok(())
}

fn show(path: &Path) -> String {
    path.display().to_string()
}

/// File operations for which each platform has its own call.
mod platform {
    use std::{fs::File, io};

    #[cfg(not(windows))]
    use std::path::Path;

    #[cfg(unix)]
    pub(super) fn read_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        std::os::unix::fs::FileExt::read_at(file, buffer, position)
    }

    #[cfg(unix)]
    pub(super) fn write_at(file: &File, bytes: &[u8], position: u64) -> io::Result<usize> {
        std::os::unix::fs::FileExt::write_at(file, bytes, position)
    }

    #[cfg(windows)]
    pub(super) fn read_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        std::os::windows::fs::FileExt::seek_read(file, buffer, position)
    }

    #[cfg(windows)]
    pub(super) fn write_at(file: &File, bytes: &[u8], position: u64) -> io::Result<usize> {
        std::os::windows::fs::FileExt::seek_write(file, bytes, position)
    }

    /// Returns the file's device and inode, which identify it uniquely while it is open.
    #[cfg(unix)]
    pub(super) fn identity(file: &File) -> io::Result<(u64, u64)> {
        use std::os::unix::fs::MetadataExt;
        let found = file.metadata()?;
        Ok((found.dev(), found.ino()))
    }

    /// Returns the device and inode at `path`. Avoids querying timestamps: after such a query, Linux 6.13 and later
    /// updates them at the next write, which makes a synced append take 50% longer.
    #[cfg(unix)]
    pub(super) fn identity_at(path: &Path) -> io::Result<(u64, u64)> {
        use std::os::unix::fs::MetadataExt;
        #[cfg(target_os = "linux")]
        {
            use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
            let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::INO);
            match found {
                Ok(found) => {
                    let device = makedev(found.stx_dev_major, found.stx_dev_minor);
                    return Ok((device, found.stx_ino));
                }
                // Fall back to `symlink_metadata`: old kernels and some containers lack `statx`.
                Err(rustix::io::Errno::NOSYS | rustix::io::Errno::PERM) => {}
                Err(e) => return Err(e.into()),
            }
        }
        let found = std::fs::symlink_metadata(path)?;
        Ok((found.dev(), found.ino()))
    }

    #[cfg(unix)]
    pub(super) fn has_other_names(file: &File) -> io::Result<bool> {
        use std::os::unix::fs::MetadataExt;
        Ok(file.metadata()?.nlink() > 1)
    }

    #[cfg(target_os = "wasi")]
    pub(super) fn has_other_names(file: &File) -> io::Result<bool> {
        Ok(rustix::fs::fstat(file)?.st_nlink > 1)
    }

    #[cfg(target_os = "wasi")]
    pub(super) fn identity(file: &File) -> io::Result<(u64, u64)> {
        let found = rustix::fs::fstat(file)?;
        Ok((found.st_dev, found.st_ino))
    }

    #[cfg(target_os = "wasi")]
    pub(super) fn identity_at(path: &Path) -> io::Result<(u64, u64)> {
        let found = rustix::fs::lstat(path)?;
        Ok((found.st_dev, found.st_ino))
    }

    #[cfg(unix)]
    pub(crate) use super::sync::{all as sync_all, data as sync_data};

    #[cfg(windows)]
    pub(crate) fn sync_all(file: &File) -> io::Result<()> {
        file.sync_all()
    }

    /// Leaves `fd_sync` to directories, so that a host can replace that one function to sync them.
    #[cfg(target_os = "wasi")]
    pub(super) use sync_data as sync_all;

    #[cfg(windows)]
    pub(super) fn sync_data(file: &File) -> io::Result<()> {
        file.sync_data()
    }

    /// Calls `fdatasync` directly, because on WASI `File::sync_data` also syncs timestamps and other metadata.
    #[cfg(target_os = "wasi")]
    pub(super) fn sync_data(file: &File) -> io::Result<()> {
        Ok(rustix::fs::fdatasync(file)?)
    }

    #[cfg(target_os = "wasi")]
    pub(super) fn read_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        Ok(rustix::io::pread(file, buffer, position)?)
    }

    #[cfg(target_os = "wasi")]
    pub(super) fn write_at(file: &File, bytes: &[u8], position: u64) -> io::Result<usize> {
        Ok(rustix::io::pwrite(file, bytes, position)?)
    }
}
