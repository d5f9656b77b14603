//! The methods that open and close a log.

#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
use std::path::Path;

use super::shared::{Shared, recover::Listing, remove_log};
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
use crate::storage::FsBackend;
#[cfg(doc)]
use crate::{Durability, Error, Subscription, storage::Limitation};
use crate::{Log, Options, Result, storage::Backend};

/// # Opening a directory
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
impl Log<FsBackend> {
    /// Opens the log in a directory for reading and appending. Creates the directory if it is missing. After an unclean
    /// stop, recovers the log: see [`Log::recovery_report`].
    ///
    /// Files are mapped into memory; [`Log::open_files`] can open the log without mapping. Background threads named
    /// `proglog` start as soon as there is work for them: [awaited appends](Log::append_async), sealing full segments,
    /// preparing space (see [`FsBackend::prepare`]), syncing within [`Options::sync_interval`], and removing records
    /// that are older than [`Options::retention`] allows. If a write or sync fails in one of them, the log is poisoned,
    /// as after a failed append. After five seconds without an append, the threads end, and the log frees its buffers and
    /// most of the space that it has prepared by itself. An open log needs four file descriptors.
    ///
    /// A relative path is resolved once, so the process may change its working directory afterwards.
    ///
    /// A writable log belongs to the process that opened it. In a forked child, its reads, changes and syncs fail with
    /// [`Error::InvalidArgument`], and closing or dropping it changes no file. The child does not hold the directory's
    /// lock, and can open the log again once the parent has closed it or exited. Within a second of the fork, that call
    /// waits for the parent, so a daemon need not.
    ///
    /// A log that was closed opens without a scan. After an unclean stop, opening may have to scan the last segment,
    /// and the segments before it that were not sealed yet.
    ///
    /// # Errors
    ///
    /// [`Error::Locked`] if another writer has the directory open, [`Error::InvalidArgument`] for invalid options,
    /// [`Error::Io`], also if the log has a [newer format](crate::format::FORMAT_FILE). A damaged record does not keep
    /// the log from opening: only reading that record returns an error. But opening fails if the disk cannot read
    /// the end of the log or the consumers' cursors. Try again, or [repair](Log::repair) the log if the error stays.
    ///
    /// Under WASI, which has no locks, always [`Error::InvalidArgument`]: see [`FsBackend::open_locked_by_host`].
    pub fn open(directory: impl AsRef<Path>, options: Options) -> Result<Self> {
        options.check()?;
        Self::open_files(FsBackend::open(directory)?, options)
    }

    /// Opens the log in a directory for reading only. Never writes to the directory and holds no lock, so a writer in
    /// this or another process can use the log at the same time.
    ///
    /// The log shows its records as they were at one moment during this call. Call [`Log::refresh`] to see what the
    /// writer has appended or removed since. Until then, a removed record can still be read if its segment is already
    /// open. If the segment is not open, the read finds its file missing or replaced. It then refreshes the log by
    /// itself and answers from the new state: with [`Error::OffsetOutOfRange`], or with the record that has this offset
    /// now.
    ///
    /// So that removed files free their disk space, a segment is closed one to two seconds after its last read, and the
    /// last segment within a second of its removal. One thread does this for all logs of the process.
    ///
    /// While a writer has the log open, only the records that it has synced are visible, because a power cut could give
    /// the offsets of the others to new records. Without a writer, all whole records in the files are visible, as they
    /// would be to the next writer. To read records before their sync, set [`Options::durability`](Options::durability())
    /// to [`Durability::Written`]. A reader never syncs.
    ///
    /// If the log is a server's stream whose newest records are in the server's journal, the call asks the server to
    /// write them to the directory, and waits up to 30 seconds for that. Later records appear when the server has
    /// written them there, so [`Log::limitations`] includes [`Limitation::Journal`].
    ///
    /// Every record that is returned was in the log at some time, exactly as it was appended. The records of one
    /// [`Log::read_batch`] were in the log at the same time. A [`Log::scan`] may continue in a later state of the log
    /// than it began in, but never in an earlier one. It fails rather than mix truncated records with new ones.
    ///
    /// If the writer is truncating or resetting the log during the call, the opened log may still have a prefix of the
    /// records that are being removed. It may also be empty, with a next offset that is not the final one yet. If a
    /// reset has removed all segments, the call waits up to about five seconds for the first new one.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Error, Log, Offset, Options};
    ///
    /// let writer = Log::open(directory, Options::new())?;
    /// writer.append_batch(["a", "b", "c"])?;
    /// let reader = Log::open_read_only(directory, Options::new())?;
    /// writer.truncate_after(Offset(0))?;
    /// writer.append("d")?;
    /// reader.refresh()?;
    /// assert_eq!(reader.read(Offset(1))?.value(), b"d");
    /// assert!(matches!(reader.read(Offset(2)), Err(Error::OffsetOutOfRange { .. })));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the directory is missing or cannot be read, or if the writer changed the files during every
    /// attempt to open them; [`Error::InvalidArgument`] if the directory holds no log; [`Error::Journaled`] if a
    /// server has stopped, or does not write the stream, while records of it are in its journal.
    pub fn open_read_only(directory: impl AsRef<Path>, options: Options) -> Result<Self> {
        Self::open_files(FsBackend::open_read_only(directory)?, options)
    }

    /// Opens the log in a directory that is already open as an [`FsBackend`]. The backend determines how files are
    /// accessed and how much space is prepared. Otherwise this works like [`Log::open`]. A backend from
    /// [`FsBackend::open_read_only`] gives a read-only log.
    ///
    /// With [`FileAccess::Calls`](crate::storage::FileAccess::Calls) no file is mapped into memory, so each read costs a system
    /// call and a copy. In return, it avoids [the risk of mapped files](crate::storage::FileAccess::Mapped).
    ///
    /// # Errors
    ///
    /// Those of [`Log::open`], except [`Error::Locked`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Log, Options, storage::{FileAccess, FsBackend}};
    /// let files = FsBackend::open(directory)?.file_access(FileAccess::Calls);
    /// let log = Log::open_files(files, Options::new())?;
    /// log.append("hello")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_files(files: FsBackend, options: Options) -> Result<Self> {
        files.check_owner()?;
        let log = Self::open_on(files, options)?;
        #[cfg(not(target_family = "wasm"))]
        {
            log.shared.reader.enable_close_timer();
            if !log.is_read_only() {
                super::shared::background::enable(&log.shared);
            }
        }
        Ok(log)
    }
}

/// # Opening other storage, and closing
impl<B: Backend> Log<B> {
    /// Opens the log on a backend for reading and appending. Unlike `Log::open`, leaves no background threads. Instead,
    /// appends seal full segments, preallocate space, and sync within [`Options::sync_interval`].
    ///
    /// # Errors
    ///
    /// Those of `Log::open`, except [`Error::Locked`]: the caller must make sure that there is no other writer.
    ///
    /// # Example
    ///
    /// ```
    /// use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// let files = MemoryBackend::new();
    /// let log = Log::open_on(files.clone(), Options::new())?;
    /// log.append("hello")?;
    /// log.close()?;
    /// assert_eq!(Log::open_on(files, Options::new())?.next_offset(), Offset(1));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn open_on(backend: B, options: Options) -> Result<Self> {
        let shared = Shared::open(backend, options, false)?;
        Ok(Self { shared })
    }

    /// Opens the log on a backend for reading only. Never writes to the backend. Another writer may append at the same
    /// time. It may also truncate or reset the log if [`BackendFile::is_removed`](crate::storage::BackendFile::is_removed)
    /// detects removed files, which it does not on Windows.
    ///
    /// # Errors
    ///
    /// Those of `Log::open_read_only`.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, Log, Offset, Options, storage::MemoryBackend};
    /// let files = MemoryBackend::new();
    /// Log::open_on(files.clone(), Options::new())?.append("hello")?;
    /// let log = Log::open_read_only_on(files, Options::new())?;
    /// assert_eq!(log.read(Offset(0))?.value(), b"hello");
    /// assert!(matches!(log.append("no"), Err(Error::ReadOnly)));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn open_read_only_on(backend: B, options: Options) -> Result<Self> {
        let shared = Shared::open(backend, options, true)?;
        Ok(Self { shared })
    }

    /// Closes the log, for all its clones. When this returns, every record is on stable storage, and the next open needs
    /// no scan. [Subscriptions](Subscription) end after they have returned the remaining records.
    ///
    /// Shipping ends after the delivery under way, for which the call does not wait. In a forked child, the call writes
    /// and syncs nothing: see `Log::open`.
    ///
    /// The call waits for a running removal, compaction or redaction. Other clones can still read, but their changes fail with
    /// [`Error::Closed`]. To close a log that you have only a reference or an `Arc` to, call `Log::clone(&log).close()`.
    ///
    /// # Errors
    ///
    /// [`Error::Io`]; [`Error::Poisoned`] if an earlier write or sync failed, so that the contents of the files are
    /// unknown.
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Log, Options};
    /// let log = Log::open(directory, Options::new())?;
    /// log.append("a")?;
    /// log.close()?;
    /// assert!(Log::open(directory, Options::new())?.recovery_report().segments.is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn close(self) -> Result<()> {
        Ok(self.shared.close()?)
    }

    /// Closes the log, for all its clones, and removes its files. Removes the directory too if nothing else is in it.
    /// If the path is a symbolic link, the link and its empty target stay.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], [`Error::ReadOnly`], [`Error::Closed`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// let directory = directory.path().join("scratch");
    /// use proglog::{Log, Options};
    /// let log = Log::open(&directory, Options::new())?;
    /// log.append("a")?;
    /// log.remove()?;
    /// assert!(!directory.exists());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn remove(self) -> Result<()> {
        Ok(self.shared.remove()?)
    }

    /// Removes the files of a closed log like [`Log::remove`], without reading them. Only the sandbox uses this.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn remove_on(backend: &B) -> Result<()> {
        Ok(remove_log(backend, Listing::now(backend)?.bases())?)
    }
}
