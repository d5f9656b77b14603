//! Storage in the file system.

mod lock;
pub(crate) mod server_directory;
#[cfg_attr(
    target_os = "wasi",
    allow(unreachable_pub, reason = "only native programs use it")
)]
pub mod system;
#[cfg(unix)]
mod writer_lock;

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
};

pub use lock::DirectoryLock;
#[cfg(not(target_family = "wasm"))]
pub use server_directory::CopyOwner;
pub use server_directory::JournalOwner;

#[cfg(not(unix))]
use self::lock::DirectoryLock as WriterLock;
use self::system::uninterrupted;
#[cfg(unix)]
use self::writer_lock::WriterLock;
use super::{
    Access, Backend, BackendFile,
    replace::{replace_by_cut_copy, write_cut_copy},
};
#[cfg(unix)]
use crate::storage::{Tail, Views};
use crate::{Error, Result, file_names, storage::Limitation, sync::process::OwningProcess};

#[cfg(not(target_family = "wasm"))]
static KEEPS_WORKING_DIRECTORY: std::sync::atomic::AtomicBool =
    std::sync::atomic::AtomicBool::new(false);

/// A [`Backend`] that keeps a log's files in a directory of the file system.
///
/// If it is open for writing, it holds the directory's [`DirectoryLock`]. A forked child does not share that lock,
/// and cannot write through the backend or its files. Under WASI the host must take the lock: see
/// [`FsBackend::open_locked_by_host`].
///
/// On Unix, new files get the owner, group and mode of the log's existing files, as far as the process may set them. So
/// a service can still use its log after root has worked on it. [`Backend::limitations`] lists what the file system
/// cannot do for a log.
///
/// ```
/// # let directory = tempfile::tempdir()?;
/// # let directory = directory.path();
/// use proglog::{Log, Options, storage::{FileAccess, FsBackend}};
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
    /// Whether the backend was opened for writing. It writes only until it releases the lock.
    is_writer: bool,
    /// Held until the log is closed or the backend is dropped.
    lock: Mutex<Option<WriterLock>>,
    process: OwningProcess,
    opened: system::Directory,
}

/// How the bytes of files are read and written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileAccess {
    /// Stores and indexes are mapped into memory. The log uses [`FileAccess::Calls`] where that is impossible, on a
    /// shared file system (NFS, SMB, 9p, FUSE), and once the logs of this process have 40,000 maps or a quarter of
    /// its address space.
    ///
    /// # The risk of mapped files
    ///
    /// A [`Record`](crate::Record) then points into its file. No [`Log`](crate::Log) changes those bytes: truncation,
    /// redaction and compaction replace files instead. But nothing can protect a map from code that writes to a log's
    /// files directly, in any process, be it through [`std::fs`], an [`FsFile`], or a [`Store`](crate::Store) or
    /// [`Segment`](crate::Segment) beside another writer. Overwriting a record that someone holds is undefined behaviour.
    ///
    /// If a file is shortened in that way, or the disk cannot read a sector, the reader is killed with SIGBUS. A full
    /// XFS or Btrfs can cause that signal too. [`FileAccess::Calls`] has none of these risks.
    #[default]
    Mapped,
    /// Files are read and written with system calls. This is the only way on Windows and wasm32-wasip1.
    ///
    /// [`Log::read`](crate::Log::read) takes two calls, or one if the record's position is in memory. A record of over
    /// 128 KiB takes one more. A segment whose records are mostly read singly caches the positions of up to 122,880 records.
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
    /// Opens a directory for writing, and creates it if it is missing. If it is a stream of a running server, waits up to
    /// three seconds for that server to remove its journal.
    ///
    /// # Errors
    ///
    /// [`Error::Locked`] if another writer has the directory open, [`Error::Io`] if it cannot be created or locked, is
    /// an unfinished copy, or has a newer format. Under WASI, always [`Error::InvalidArgument`]: use
    /// [`FsBackend::open_locked_by_host`].
    pub fn open(directory: impl AsRef<Path>) -> Result<Self> {
        let directory = directory.as_ref();
        // Under WASI the lock is refused, which must leave no directory behind.
        #[cfg(not(target_os = "wasi"))]
        Self::make_directory(directory)?;
        Self::open_existing(directory)
    }

    /// Opens an existing directory for writing in a WASI program whose host has locked it.
    ///
    /// WASI has no locks, and two writers destroy each other's records. So this is the only way to write to a directory
    /// under WASI. By calling it, you state that the host holds the directory's [`DirectoryLock`] until the log is
    /// closed. A Rust host can hold the result of [`FsBackend::open`] for that. Pass the backend to
    /// [`Log::open_files`](crate::Log::open_files) or [`Log::repair_on`](crate::Log::repair_on).
    ///
    /// The host must also let `fd_sync` sync the directory, which wasmtime does not by default. Otherwise a power cut
    /// can remove new files, and [`Limitation::DirectorySync`] is reported.
    ///
    /// On other systems, this takes the lock itself, so the same code also runs without a host.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the directory is missing. [`Error::Locked`] if this program already has it open for writing.
    /// On other systems, also those of [`FsBackend::open`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Log, Options, storage::FsBackend};
    /// let log = Log::open_files(FsBackend::open_locked_by_host(directory)?, Options::new())?;
    /// log.append("hello")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_locked_by_host(directory: impl AsRef<Path>) -> Result<Self> {
        let directory = directory.as_ref();
        #[cfg(not(target_os = "wasi"))]
        return Self::open_existing(directory);
        #[cfg(target_os = "wasi")]
        {
            let lock = DirectoryLock::held_by_host(directory)?;
            let opened = fs::metadata(directory)
                .and_then(|_| Self::new(directory, PREPARE_BYTES, Some(lock)));
            Ok(opened.map_err(|e| Error::io("open directory", show(directory), e))?)
        }
    }

    internal! {
        /// Like [`FsBackend::open`], but fails if the directory is missing.
        pub fn open_existing(directory: &Path) -> Result<Self> {
            #[cfg(not(target_family = "wasm"))]
            server_directory::check_finished(directory)?;
            let lock = match WriterLock::acquire(directory) {
                #[cfg(not(target_family = "wasm"))]
                Err(Error::Journaled { .. }) => {
                    server_directory::wait_for_journal(directory);
                    WriterLock::acquire(directory)?
                }
                lock => lock?,
            };
            let opened = Self::new(directory, PREPARE_BYTES, Some(lock));
            Ok(opened.map_err(|e| Error::io("open directory", show(directory), e))?)
        }
    }

    internal! {
        /// Fails if the log in a directory has a newer format. For code that uses the directory without opening the log.
        pub fn check_format(directory: &Path) -> Result<()> {
            let found = system::symlink_metadata(&directory.join(file_names::FORMAT_FILE));
            match found {
                Ok(it) if it.is_file() => Ok(super::check_format_file(&Self::inspect(directory)?)?),
                Ok(it) if !it.is_dir() => Ok(file_names::check_format(show(directory), 0)?),
                _ => Ok(()),
            }
        }
    }

    /// Opens a directory for reading only. This takes no lock, so a writer may have it open too.
    ///
    /// A log or a segment on this backend is read-only, however it is opened. The backend and its files refuse every
    /// change with [`io::ErrorKind::PermissionDenied`].
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the directory does not exist, or is an unfinished copy.
    pub fn open_read_only(directory: impl AsRef<Path>) -> Result<Self> {
        let directory = directory.as_ref();
        #[cfg(not(target_family = "wasm"))]
        server_directory::check_finished(directory)?;
        let opened =
            uninterrupted(|| fs::read_dir(directory)).and_then(|_| Self::new(directory, 0, None));
        Ok(opened.map_err(|e| Error::io("open directory", show(directory), e))?)
    }

    /// Opens a directory for reading, even if it is an unfinished copy. Uses system calls instead of mapping: that is
    /// faster for small files, and a failing disk then causes an error instead of SIGBUS.
    pub(crate) fn inspect(directory: &Path) -> Result<Self, crate::error::BoxedError> {
        let opened = Self::new(directory, 0, None).map(|it| it.file_access(FileAccess::Calls));
        opened.map_err(|e| Error::io("open directory", show(directory), e))
    }

    fn new(directory: &Path, prepare_bytes: u64, lock: Option<WriterLock>) -> io::Result<Self> {
        Ok(Self {
            name: show(directory),
            directory: Self::anchored(directory),
            access: FileAccess::default(),
            prepare_bytes,
            defers_syncs: false,
            is_writer: lock.is_some(),
            opened: system::Directory::open(directory, lock.is_some())?,
            lock: Mutex::new(lock),
            process: OwningProcess::default(),
        })
    }

    /// Fails if the parent of a forked child has opened the backend for writing.
    pub(crate) fn check_owner(&self) -> Result<()> {
        match self.is_writer {
            true => self.process.check(),
            false => Ok(()),
        }
    }

    /// Returns `None` in a forked child, which has no lock on the directory.
    fn lock(&self) -> Option<MutexGuard<'_, Option<WriterLock>>> {
        let lock = || self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.process.is_current().then(lock)
    }

    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Leaves all syncs to the caller.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn defer_syncs(mut self) -> Self {
        self.defers_syncs = true;
        self
    }

    internal! {
        /// Returns a path that stays valid if the process changes its working directory. Returns `path` itself if the
        /// process may not reach its working directory from the root, as after `sudo -u` in another user's home.
        #[must_use]
        pub fn anchored(path: &Path) -> PathBuf {
            #[cfg(not(target_family = "wasm"))]
            if path.is_relative()
                && !KEEPS_WORKING_DIRECTORY.load(std::sync::atomic::Ordering::Relaxed)
                && std::env::current_dir().is_ok_and(|it| system::is_dir(&it.join(".")))
                && let Ok(absolute) = std::path::absolute(path)
            {
                return absolute;
            }
            path.to_owned()
        }
    }

    /// Promises that the process never changes its working directory. Paths then stay as they were given, so messages
    /// show what the user typed, and the directory's parents can be renamed.
    #[cfg(not(target_family = "wasm"))]
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn keep_working_directory() {
        KEEPS_WORKING_DIRECTORY.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    internal! {
        /// Creates a directory and its missing parents, durably.
        pub fn make_directory(directory: &Path) -> Result<()> {
            let made = make_directory(directory);
            Ok(made.map_err(|e| Error::io("create directory", show(directory), e))?)
        }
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
    /// use proglog::storage::FsBackend;
    /// let keys = directory.path().join("private/keys");
    /// FsBackend::create_directories(&keys)?;
    /// FsBackend::create_file(&keys.join("first"), 0o600)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn create_file(path: &Path, mode_max: u32) -> io::Result<File> {
        // `create_new` follows no link, so root cannot change the owner of an existing file.
        system::create_file(
            OpenOptions::new().write(true).create_new(true),
            path,
            mode_max,
        )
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
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn create_directory(path: &Path) -> io::Result<()> {
        create_directory(path)
    }

    /// Wraps an already open `file`. `name` is its name in the backend's directory.
    #[must_use]
    pub fn adopt(&self, file: File, name: &str) -> FsFile {
        self.file(file, name, !self.is_read_only())
    }

    fn file(&self, file: File, name: &str, is_writable: bool) -> FsFile {
        FsFile {
            file,
            is_writable,
            process: self.process,
            defers_syncs: self.defers_syncs,
            path: self.directory.join(name),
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
    /// assert!(proglog::storage::FsBackend::open(directory.path())?.is_in_place()?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn is_in_place(&self) -> io::Result<bool> {
        self.opened.is_at(&self.directory)
    }

    /// Fails unless the backend holds the lock of the directory at its path.
    fn require_in_place(&self) -> io::Result<()> {
        require_writable(!self.is_read_only())?;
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

    fn is_read_only(&self) -> bool {
        self.lock().is_none_or(|lock| lock.is_none())
    }

    #[cfg(not(target_family = "wasm"))]
    fn may_have_writer(&self) -> bool {
        system::Lock::is_held(&self.directory).unwrap_or(true)
    }

    /// WASI has no locks, so ask the host through a path that only such a host finds.
    #[cfg(all(target_os = "wasi", target_env = "p1"))]
    fn may_have_writer(&self) -> bool {
        let answer = fs::symlink_metadata(self.directory.join("proglog.lock/free"));
        !answer.is_ok_and(|it| it.len() == 1)
    }

    #[cfg(not(target_family = "wasm"))]
    fn path(&self) -> Option<&Path> {
        Some(&self.directory)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        uninterrupted(|| system::list(&self.directory))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<FsFile> {
        let path = self.directory.join(name);
        let found = system::symlink_metadata(&path);
        // Check the file type before opening, because opening a pipe would wait for a writer.
        if found.as_ref().is_ok_and(|found| !found.is_file()) {
            let what =
                "it is not a regular file; a log's files cannot be links, directories or pipes";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        // Without the lock, an existing file still opens, but only for reading.
        let access = if access != Access::Read && self.is_read_only() {
            require_writable(access == Access::Write || found.is_ok())?;
            Access::Read
        } else {
            access
        };
        let mut options = OpenOptions::new();
        options
            .read(true)
            .write(access != Access::Read)
            .create(access == Access::Create)
            .truncate(false);
        let is_new = access == Access::Create && found.is_err();
        let opened = self
            .opened
            .open_file(&self.directory, &path, &mut options, access, is_new);
        Ok(self.file(opened?, name, access != Access::Read))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.require_in_place()?;
        uninterrupted(|| system::unlink(&self.directory.join(name)))
    }

    fn is_held(&self, name: &str) -> bool {
        system::is_held(&self.directory.join(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.require_in_place()?;
        let (from, to) = (self.directory.join(from), self.directory.join(to));
        uninterrupted(|| system::rename_unless_open(&from, &to))
    }

    fn cut(&self, name: &str, bytes: u64) -> io::Result<()> {
        self.copy_for_cut(name, bytes)?;
        replace_by_cut_copy(self, name)
    }

    /// Always makes the copy. Readers of the old file, even in other processes, can go on, and learn of the replacement
    /// from [`BackendFile::is_removed`].
    fn copy_for_cut(&self, name: &str, bytes: u64) -> io::Result<bool> {
        require_writable(!self.is_read_only())?;
        let file = self.open(name, Access::Write)?.file;
        write_cut_copy(self, name, |mut copy| {
            if io::copy(&mut file.take(bytes), &mut copy.file)? != bytes {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            system::sync_all(&copy.file)
        })
    }

    fn prepare_bytes(&self) -> u64 {
        self.prepare_bytes
    }

    #[cfg(not(target_family = "wasm"))]
    fn available_bytes(&self) -> io::Result<Option<u64>> {
        Ok(system::space(&self.directory)?.bytes.map(|it| it.free))
    }

    /// WASI has no call for this, so ask the host through a path that only such a host finds.
    #[cfg(all(target_os = "wasi", target_env = "p1"))]
    fn available_bytes(&self) -> io::Result<Option<u64>> {
        let answer = fs::symlink_metadata(self.directory.join("proglog.space/available"));
        Ok(answer.ok().map(|it| it.len()))
    }

    fn sync_directory(&self) -> io::Result<()> {
        match self.defers_syncs {
            true => Ok(()),
            false => self.opened.sync(),
        }
    }

    fn limitations(&self) -> Vec<Limitation> {
        if self.check_owner().is_err() {
            return Vec::new();
        }
        let guard = self.lock();
        let lock = guard.as_deref().and_then(Option::as_ref);
        let may_miss_writers = lock.is_some_and(|lock| !lock.keeps_out_all());
        let mut all = Vec::from_iter(may_miss_writers.then_some(Limitation::Lock));
        all.extend(self.opened.limitations(lock.is_some()));
        #[cfg(not(target_family = "wasm"))]
        if lock.is_none() && server_directory::has_journal(&self.directory) {
            all.push(Limitation::Journal);
        }
        all
    }

    fn release(&self) {
        if let Some(mut lock) = self.lock() {
            *lock = None;
        }
    }

    fn remove_directory(&self) -> io::Result<()> {
        require_writable(self.is_writer && self.process.is_current())?;
        self.opened.remove_if_empty(&self.directory)
    }
}

/// A file of an [`FsBackend`].
#[derive(Debug)]
pub struct FsFile {
    file: File,
    is_writable: bool,
    /// The process that has opened the backend.
    process: OwningProcess,
    defers_syncs: bool,
    /// The path by which the file was opened.
    path: PathBuf,
    /// The file's device and inode, cached on first use.
    identity: OnceLock<(u64, u64)>,
    #[cfg(unix)]
    access: FileAccess,
}

impl FsFile {
    /// Starts write-back of a byte range of any file, without waiting. This guarantees nothing, but shortens the next
    /// sync. Does nothing except on Linux.
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
    pub fn begin_write_back(file: &File, bytes: std::ops::Range<u64>) {
        #[cfg(target_os = "linux")]
        system::begin_write_back(file, bytes);
    }

    /// Returns the open file. Only the sandbox uses this.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[must_use]
    pub fn as_file(&self) -> &File {
        &self.file
    }

    /// Fails unless this process may write the file. A forked child may not, because it lacks the directory's lock.
    #[inline]
    fn check_writable(&self) -> io::Result<()> {
        require_writable(self.is_writable)?;
        Ok(self.process.check()?)
    }

    /// Returns whether the file has this device and inode. Asks again before it denies that, because exFAT can change
    /// the inode number of an open file.
    fn has_identity(&self, identity: (u64, u64)) -> io::Result<bool> {
        if self.identity.get() == Some(&identity) {
            return Ok(true);
        }
        let own = system::identity(&self.file)?;
        let _ = self.identity.set(own);
        Ok(own == identity)
    }
}

impl BackendFile for FsFile {
    fn len(&self) -> io::Result<u64> {
        Ok(system::file_metadata(&self.file)?.len())
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        match uninterrupted(|| system::read_at(&self.file, buffer, position)) {
            #[cfg(target_os = "linux")]
            Err(e) if e.raw_os_error() == Some(libc::EIO) => {
                system::uncached::read_at(&self.file, buffer, position).ok_or(e)
            }
            read => read,
        }
    }

    fn write_at(&self, mut bytes: &[u8], mut position: u64) -> io::Result<()> {
        self.check_writable()?;
        // Preallocation must fail at the file size limit, and not raise its signal. A guest in the sandbox cannot tell
        // that it preallocates, so go by the bytes: no frame begins with zeros.
        #[cfg(unix)]
        if bytes.first_chunk().is_none_or(|it| *it == [0; 8])
            && !system::allows_length(position.saturating_add(bytes.len() as u64))
        {
            return Err(rustix::io::Errno::FBIG.into());
        }
        while !bytes.is_empty() {
            let written = uninterrupted(|| system::write_at(&self.file, bytes, position))?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            bytes = &bytes[written..];
            position += written as u64;
        }
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.check_writable()?;
        self.file.set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        if self.defers_syncs {
            return Ok(());
        }
        // This also syncs what was written through a map, because that is in the page cache too.
        system::sync_data(&self.file, &self.path)
    }

    #[cfg(target_os = "linux")]
    fn sync_and_compare(&self, bytes: std::ops::Range<u64>) -> io::Result<bool> {
        system::uncached::sync_and_compare(&self.file, bytes)
    }

    #[cfg(target_os = "linux")]
    fn begin_sync_and_compare(
        &self,
        bytes: std::ops::Range<u64>,
    ) -> Option<super::PendingComparison> {
        let file = self.file.try_clone().ok()?;
        let thread = std::thread::Builder::new()
            .name("proglog-compare".to_owned())
            .spawn(move || system::uncached::sync_and_compare(&file, bytes))
            .ok()?;
        Some(Box::new(|| {
            let compared = thread.join();
            compared.unwrap_or_else(|_| Err(io::Error::other("the comparison panicked")))
        }))
    }

    /// Asks the host, through a path below the file. No file system has such a path, so only a host that has compared
    /// the bytes finds it.
    #[cfg(all(target_os = "wasi", target_env = "p1"))]
    fn sync_and_compare(&self, bytes: std::ops::Range<u64>) -> io::Result<bool> {
        use rustix::io::Errno;
        let question = format!("durable-{}-{}", bytes.start, bytes.end);
        let found = system::identity_at(&self.path.join(question));
        match found.as_ref().err().and_then(Errno::from_io_error) {
            Some(failure @ (Errno::IO | Errno::NOSPC | Errno::DQUOT)) => Err(failure.into()),
            _ => found.map_or(Ok(false), |found| self.has_identity(found)),
        }
    }

    #[cfg(target_os = "linux")]
    fn begin_sync(&self, bytes: std::ops::Range<u64>) {
        system::begin_write_back(&self.file, bytes);
    }

    #[cfg(unix)]
    fn reopen(&self) -> io::Result<Option<Self>> {
        let mut options = OpenOptions::new();
        options.read(true).write(self.is_writable);
        let again = Self {
            file: system::off_standard_streams(options.open(&self.path)?)?,
            is_writable: self.is_writable,
            process: self.process,
            defers_syncs: self.defers_syncs,
            path: self.path.clone(),
            identity: OnceLock::new(),
            access: self.access,
        };
        if !self.has_identity(system::identity(&again.file)?)? {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Some(again))
    }

    /// Checks whether the file's path still leads to this file. Counting hard links is not enough: a removed file may
    /// still have some, for example in a copy of the directory.
    fn is_removed(&self) -> io::Result<bool> {
        match system::identity_at(&self.path) {
            Ok(found) => Ok(!self.has_identity(found)?),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
            Err(e) => Err(e),
        }
    }

    fn is_shared(&self) -> io::Result<bool> {
        system::has_other_names(&self.file)
    }

    #[cfg(unix)]
    fn map(&self, bytes: u64) -> io::Result<Option<Views>> {
        Ok(match self.access {
            FileAccess::Mapped => system::mapped::map(&self.file, bytes),
            FileAccess::Calls => None,
        })
    }

    #[cfg(unix)]
    fn map_tail(&self, position: u64, bytes: usize) -> io::Result<Option<Tail>> {
        self.check_writable()?;
        match self.access {
            FileAccess::Mapped => system::mapped::map_tail(&self.file, position, bytes),
            FileAccess::Calls => Ok(None),
        }
    }
}

#[inline]
fn require_writable(is_writable: bool) -> io::Result<()> {
    let refused = || {
        io::Error::new(
            io::ErrorKind::PermissionDenied,
            "it is open only for reading",
        )
    };
    is_writable.then_some(()).ok_or_else(refused)
}

/// Creates a directory and its missing parents, durably.
fn make_directory(directory: &Path) -> io::Result<()> {
    if system::is_dir(directory) {
        // If it is empty, its creation may have been interrupted before the sync. Under WASI the parent is out of reach.
        #[cfg(not(target_family = "wasm"))]
        if matches!(system::is_empty(directory), Ok(true)) {
            use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
            match system::sync_directory(&directory.join("..")) {
                // Then someone else has created it.
                Err(e) if matches!(e.kind(), PermissionDenied | ReadOnlyFilesystem) => {}
                synced => synced?,
            }
        }
        return Ok(());
    }
    let parent = directory
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    if let Some(parent) = parent {
        make_directory(parent)?;
    }
    create_directory(directory)?;
    system::sync_directory(parent.unwrap_or(Path::new(".")))
}

/// Creates a directory, unless it exists. If root creates it, it gets the owner of its parent.
fn create_directory(directory: &Path) -> io::Result<()> {
    match uninterrupted(|| fs::create_dir(directory)) {
        Err(_) if system::is_dir(directory) => return Ok(()),
        // Do not create a link's target, because its disk may not be mounted.
        #[cfg(not(target_family = "wasm"))]
        Err(error)
            if !system::exists(directory)
                && let Ok(target) = uninterrupted(|| fs::read_link(directory)) =>
        {
            let (link, target) = (show(directory), show(&target));
            let why =
                format!("{link} is a link to {target}, which is missing; mount or create that");
            return Err(io::Error::new(error.kind(), why));
        }
        made => made?,
    }
    #[cfg(unix)]
    system::Owner::give_new_directory(directory);
    Ok(())
}

pub(crate) fn show(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_log_behind_a_symbolic_link_can_be_removed() {
        for name in ["log", "log/", "log/."] {
            let [target, links] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            std::os::unix::fs::symlink(&target, links.path().join("log")).unwrap();
            let files = FsBackend::open(links.path().join(name)).unwrap();
            files.remove_directory().unwrap();
            assert!(links.path().join("log").is_dir());
        }
    }

    #[test]
    fn a_file_whose_inode_number_changes_is_not_removed() {
        let directory = tempfile::tempdir().unwrap();
        let files = FsBackend::open(directory.path()).unwrap();
        let file = files.open("0.store", Access::Create).unwrap();
        file.identity.set((0, 0)).unwrap();
        assert!(!file.is_removed().unwrap());
        file.reopen().unwrap();
        files.remove("0.store").unwrap();
        files.open("0.store", Access::Create).unwrap();
        assert!(file.is_removed().unwrap());
    }
}
