//! The storage of a log's files: the file system, memory, or a [`Backend`] of your own.
//!
//! Pass a backend to [`Log::open_on`](crate::Log::open_on).

pub(crate) mod compressed;
pub(crate) mod contents;
pub(crate) mod fault;
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub(crate) mod fs;
mod limitation;
mod memory;
pub(crate) mod prefetch;
pub(crate) mod replace;
#[allow(
    unsafe_code,
    reason = "memory shared by a writer and its readers; each block says why it holds"
)]
mod tail;
pub(crate) mod unreadable;
mod views;
pub(crate) mod zeros;

use std::{fmt, io, ops::Range};

#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub use self::fs::{DirectoryLock, FileAccess, FsBackend, FsFile};
pub use self::{
    limitation::Limitation,
    memory::{MemoryBackend, MemoryFile},
    tail::Tail,
    views::Views,
};
use crate::{
    Error,
    error::BoxedError,
    file_names::{FORMAT_FILE, check_format},
};

/// The default backend of a [`Log`](crate::Log): the file system, or memory on targets without a file system.
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub type DefaultBackend = FsBackend;
/// The default backend of a [`Log`](crate::Log): the file system, or memory on targets without a file system.
#[cfg(all(target_arch = "wasm32", target_os = "unknown"))]
pub type DefaultBackend = MemoryBackend;

/// A directory in which a log keeps its files. It can be in the file system ([`FsBackend`]), in
/// memory ([`MemoryBackend`]), or in any storage for which you implement this trait. All
/// guarantees of the log depend on what each function promises here.
///
/// A backend need not be `Send`. A `Log<B>` is `Send` and `Sync` if the backend and its files are.
///
/// ```
/// use proglog::storage::{Access, Backend, BackendFile, MemoryBackend};
/// let files = MemoryBackend::new();
/// let file = files.open("a", Access::Create)?;
/// file.write_at(b"bytes", 3)?; // the three bytes before them read as zeros
/// file.sync()?;
/// files.sync_directory()?;
/// let mut bytes = [0; 8];
/// assert_eq!(file.read_at(&mut bytes, 0)?, 8);
/// assert_eq!(&bytes, b"\0\0\0bytes");
/// # Ok::<(), std::io::Error>(())
/// ```
pub trait Backend: fmt::Debug {
    /// An open file.
    type File: BackendFile + fmt::Debug;

    /// Returns the directory's name for use in messages.
    fn name(&self) -> String;

    /// Returns whether the backend refuses all changes. A [`Log`](crate::Log) or a [`Segment`](crate::Segment) then
    /// opens read-only.
    fn is_read_only(&self) -> bool {
        false
    }

    /// Returns whether a log, in any process, may have the directory open for writing. Never waits, and never keeps a
    /// writer out.
    ///
    /// A read-only log hides the records that are not known to be synced while this is `true`. If a backend always
    /// returns `true`, the last records before a power cut can stay hidden until the log is opened for writing.
    fn may_have_writer(&self) -> bool {
        true
    }

    /// Returns the directory's path in the file system, if it has one.
    #[cfg(not(target_family = "wasm"))]
    #[doc(hidden)]
    fn path(&self) -> Option<&std::path::Path> {
        None
    }

    /// Returns the names of the files in the directory, in any order. Directories, and names that are not valid
    /// Unicode, may be left out. A name may be repeated.
    ///
    /// # Errors
    ///
    /// The directory cannot be read.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens a file. If the file is missing, [`Access::Create`] creates an empty one; with the other kinds of access
    /// that is an error of kind [`io::ErrorKind::NotFound`]. An existing file keeps its bytes.
    ///
    /// A backend that cannot open files synchronously returns an error of kind [`io::ErrorKind::WouldBlock`] until the
    /// file is open. The caller can then retry the read, or retry opening the log. Calls that change the log cannot be
    /// retried, because this error would poison it: open their files beforehand.
    ///
    /// # Errors
    ///
    /// The file cannot be opened. With [`Access::Create`], it may have been created all the same.
    fn open(&self, name: &str, access: Access) -> io::Result<Self::File>;

    /// Removes a file, and frees its name at once. Reads through handles that are still open may succeed or fail. A
    /// missing file is an error of kind [`io::ErrorKind::NotFound`].
    ///
    /// # Errors
    ///
    /// The file cannot be removed.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns whether another program keeps a file from being renamed or removed, as one can on Windows. May wait
    /// briefly for that program. The log asks before it changes anything, so that it can fail harmlessly.
    fn is_held(&self, name: &str) -> bool {
        let _ = name;
        false
    }

    /// Renames a file. A file that already has the new name is replaced, and counts as removed. At every moment, that
    /// name refers to one of the two files. If power is cut before the directory is synced, the file has either the old
    /// or the new name. The log needs this function to skip offsets, to rewrite segments, and for some kinds of
    /// recovery.
    ///
    /// # Errors
    ///
    /// After an error, the file has its old or its new name. A storage that cannot replace an open file changes nothing,
    /// and fails with [`io::ErrorKind::PermissionDenied`]. The log then removes that file first, in steps that survive
    /// a crash.
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let _ = (from, to);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Cuts a file to its first `bytes` bytes, durably. The file may have concurrent readers, through memory from
    /// [`BackendFile::map`] or in a log that was opened read-only. If the backend supports either, it must replace the
    /// file with a shorter copy instead. The old file then keeps its bytes, and [`BackendFile::is_removed`] returns
    /// `true` for it. By default, this uses [`Backend::copy_for_cut`], and cuts in place if that makes no copy.
    ///
    /// # Errors
    ///
    /// The file has either its old or its new length.
    fn cut(&self, name: &str, bytes: u64) -> io::Result<()> {
        if self.copy_for_cut(name, bytes)? {
            return replace::replace_by_cut_copy(self, name);
        }
        let file = self.open(name, Access::Write)?;
        file.set_len(bytes)?;
        file.sync()
    }

    /// If [`Backend::cut`] would copy the file, makes that copy now, syncs it, and returns `true`. Its name is `name`
    /// with the suffix `.cut`. The log calls this before it changes anything, so that a cut without space can fail
    /// harmlessly, and later renames the copy itself.
    ///
    /// # Errors
    ///
    /// No copy is left.
    fn copy_for_cut(&self, name: &str, bytes: u64) -> io::Result<bool> {
        let _ = (name, bytes);
        Ok(false)
    }

    /// Returns how many bytes a log preallocates ("prepares") with zeros at the end of the active store. A sync then
    /// has to write only the records, and no file system metadata. Return 0 if preallocation gains nothing.
    fn prepare_bytes(&self) -> u64 {
        0
    }

    /// Returns how many more bytes can be written, or `None` if that is unknown.
    ///
    /// # Errors
    ///
    /// The log treats an error like `None`.
    fn available_bytes(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Makes all earlier creations, renames and removals of files durable before it returns.
    ///
    /// # Errors
    ///
    /// After an error, it is unknown which of these changes are durable.
    fn sync_directory(&self) -> io::Result<()>;

    /// Returns the features that the log needs and this storage lacks, so that the user can be warned.
    fn limitations(&self) -> Vec<Limitation> {
        Vec::new()
    }

    /// Lets another log open the directory for writing. This is called when a log is closed. The closed log changes
    /// nothing any more, but it may still read, and open files with [`Access::Read`].
    fn release(&self) {}

    /// Removes the directory itself if it is empty. If it is not, nothing happens, and that is not an error.
    ///
    /// # Errors
    ///
    /// The directory is empty, but removing it failed.
    fn remove_directory(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the names of a log's files. Fails if the log has a newer format, so call it before using any of them.
pub(crate) fn list_log(backend: &impl Backend) -> Result<Vec<String>, BoxedError> {
    let names = backend.list();
    let names = names.map_err(|e| Error::io("list", backend.name(), e))?;
    if names.iter().any(|name| name == FORMAT_FILE) {
        check_format_file(backend)?;
    }
    Ok(names)
}

/// Fails if the [`FORMAT_FILE`] announces a newer format.
pub(crate) fn check_format_file(backend: &impl Backend) -> Result<(), BoxedError> {
    match backend
        .open(FORMAT_FILE, Access::Read)
        .and_then(|it| it.len())
    {
        Ok(bytes) => check_format(backend.name(), bytes),
        // The log was just decompressed.
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        // It is no regular file.
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => check_format(backend.name(), 0),
        Err(e) => Err(Error::io(
            "read",
            format!("{}/{FORMAT_FILE}", backend.name()),
            e,
        )),
    }
}

/// Returns `None` if the file does not exist. Any other error stays one.
pub(crate) fn if_exists<T>(opened: io::Result<T>) -> io::Result<Option<T>> {
    match opened {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// An open file of a [`Backend`]. Each read or write gives its position: the file has no cursor.
pub trait BackendFile {
    /// Returns the length of the file in bytes.
    ///
    /// # Errors
    ///
    /// The length cannot be determined.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the file has no bytes.
    ///
    /// # Errors
    ///
    /// The length cannot be determined.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Reads from `position` into `buffer` and returns the number of bytes read. It returns 0 only at or past the end
    /// of the file. If it returns less than the size of `buffer`, the caller may ask again for the rest.
    ///
    /// # Errors
    ///
    /// The bytes cannot be read; the content of `buffer` is then undefined. After an input/output error (`EIO`) the log
    /// reads block by block, and treats a block that cannot be read as damage.
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `position`. If the file is too short, it grows. Bytes that were never written read as
    /// zeros.
    ///
    /// # Errors
    ///
    /// Some of the bytes may have been written.
    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()>;

    /// Cuts the file to `bytes` bytes, or extends it with zeros to that length.
    ///
    /// # Errors
    ///
    /// The file has either its old or its new length.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Returns once all written bytes, and the length of the file, are on stable storage.
    ///
    /// # Errors
    ///
    /// After an error, it is unknown which bytes are durable. A later sync may succeed without writing them, so the log
    /// does not try again but poisons itself.
    fn sync(&self) -> io::Result<()>;

    /// Syncs the file, and returns `true` if stable storage then has its length, and the same `bytes` as reads return.
    /// After a failed write-back a cache may hold bytes that no sync writes, so the comparison must bypass all caches.
    /// A backend that cannot do that returns `false`, and need not sync. Recovery then copies the file.
    ///
    /// The file is open for writing, and nothing else writes to it during the call.
    ///
    /// # Errors
    ///
    /// The errors of [`BackendFile::sync`], and any error for bytes that differ. The log then opens only if it can copy the file.
    fn sync_and_compare(&self, bytes: Range<u64>) -> io::Result<bool> {
        let _ = bytes;
        Ok(false)
    }

    /// Starts [`BackendFile::sync_and_compare`] in the background, so that recovery can scan another file meanwhile.
    /// The log may close this handle, but always waits for the result before it changes the file. Returns `None` if
    /// nothing was started: the log then compares the file when it needs the result.
    fn begin_sync_and_compare(&self, bytes: Range<u64>) -> Option<PendingComparison> {
        let _ = bytes;
        None
    }

    /// Starts write-back of a byte range ahead of a sync. Does not wait and guarantees nothing. The later sync reports
    /// any failure.
    fn begin_sync(&self, bytes: Range<u64>) {
        let _ = bytes;
    }

    /// Opens the same file a second time, so that another thread can write and sync it. An operating system reports a
    /// failed write only once per open file. If two threads shared one, the second thread would not learn that bytes
    /// were lost. Returns `None` if this backend needs no second handle.
    ///
    /// # Errors
    ///
    /// The file cannot be opened, or its name belongs to another file now.
    fn reopen(&self) -> io::Result<Option<Self>>
    where
        Self: Sized,
    {
        Ok(None)
    }

    /// Returns whether the file was removed or replaced since it was opened, so that its name no longer refers to it. A
    /// read-only log uses the result to detect that a writer truncated the log. If a backend always returns `false`, no
    /// log may be opened read-only while another writes.
    ///
    /// # Errors
    ///
    /// The file's status cannot be read.
    fn is_removed(&self) -> io::Result<bool> {
        Ok(false)
    }

    /// Returns whether the file has another hard link, through which it may belong to another log. The log then appends
    /// nothing to it. A backend that can return `true` must make a copy in [`Backend::cut`].
    ///
    /// # Errors
    ///
    /// The file's status cannot be read.
    fn is_shared(&self) -> io::Result<bool> {
        Ok(false)
    }

    /// Maps the first `bytes` bytes of the file into memory, for reading without system calls or copies. The memory
    /// also shows what is written later. `bytes` may exceed the length of the file; the log does not touch memory past
    /// the end. Returns `None` if the backend cannot map files: the log then calls [`BackendFile::read_at`].
    ///
    /// # Errors
    ///
    /// The log treats an error like `None`.
    fn map(&self, bytes: u64) -> io::Result<Option<Views>> {
        let _ = bytes;
        Ok(None)
    }

    /// Maps the file into memory from `position` on, for writing. Bytes that are written to this memory reach the
    /// operating system at once. The memory has `bytes` bytes or slightly fewer, and the file is extended to cover it.
    /// The added zeros must already take up disk space, so that no write to the memory can fail. Returns `None` if the
    /// backend cannot promise this: the log then calls [`BackendFile::write_at`].
    ///
    /// # Errors
    ///
    /// There is not enough disk space. The file is unchanged.
    fn map_tail(&self, position: u64, bytes: usize) -> io::Result<Option<Tail>> {
        let _ = (position, bytes);
        Ok(None)
    }
}

/// A function that waits for [`BackendFile::begin_sync_and_compare`], and returns the result.
pub type PendingComparison = Box<dyn FnOnce() -> io::Result<bool>>;

/// The purpose for which a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reading. The file must exist.
    Read,
    /// Reading and writing. The file must exist.
    Write,
    /// Reading and writing. A missing file is created.
    Create,
}
