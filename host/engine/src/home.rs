//! A server's storage (its home), which holds its log, its metadata files and its streams.

use std::{fmt, path::Path, sync::Arc};

use proglog::{Options, format::Frame};

use crate::{
    Engine, Mode, Result,
    catalog::Catalog,
    numbers::{Era, FilesVersion, Life, StreamId},
    outage::OutageReporter,
};

/// The subdirectory, or name prefix, of a server's streams.
pub const STREAMS: &str = "streams";
/// A stream's configuration file. Its presence marks a log as a stream.
pub const CONFIG_FILE: &str = "stream.json";
/// A stream's summary, which may be far larger than its other files.
pub const SUMMARY_FILE: &str = "summary";

/// A change callback, which must not block. Its arguments are the display name of the home that changed, and whether
/// that home's metadata changed.
pub type Wake = Box<dyn Fn(&str, bool) + Send + Sync>;
/// A guard that stops the callbacks of [`HomeBackend::watch`] when dropped.
pub type Watching = Box<dyn Send + Sync>;

/// An amount of disk space.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    pub bytes: u64,
    pub inodes: u64,
}

impl Space {
    /// An unlimited or unknown amount.
    pub const UNLIMITED: Self = Self {
        bytes: u64::MAX,
        inodes: u64::MAX,
    };

    pub fn covers(self, wanted: Self) -> bool {
        self.bytes >= wanted.bytes && self.inodes >= wanted.inodes
    }
}

/// The space of a file system.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    pub free: Space,
    pub total: Space,
}

impl DiskSpace {
    pub const UNLIMITED: Self = Self {
        free: Space::UNLIMITED,
        total: Space::UNLIMITED,
    };
}

/// The place where a log is stored (its home): a directory, or a name in NATS or PostgreSQL.
pub trait HomeBackend: fmt::Display + Send + Sync {
    fn open(&self, mode: Mode, options: Options, report: OutageReporter)
    -> Result<Box<dyn Engine>>;
    /// Returns the directory, if the log is in one.
    fn path(&self) -> Option<&Path> {
        None
    }
    /// Registers this process as the active server for this storage location.
    fn take_over(&self) -> Result<()>;
    /// Fails if another server has taken over this home, or if the server's directory was moved or replaced.
    fn check_in_charge(&self) -> Result<()>;
    /// Durably creates a directory below the server's, unless it exists. Never creates one that was moved away. Does
    /// nothing in a home that has no directories.
    fn create_directory(&self, _path: &Path) -> Result<()> {
        Ok(())
    }
    /// Fails if a mirror must not write here. Only homes without a writer lock need this check.
    fn check_may_mirror(&self) -> Result<()> {
        Ok(())
    }
    /// Fails if these frames are too large to append to this home's log in one call.
    fn check_fit(&self, _frames: &[Frame]) -> Result<()> {
        Ok(())
    }
    /// Reads a metadata file beside the log, if it exists.
    fn read(&self, file: &str) -> Result<Option<Vec<u8>>> {
        self.read_start(file, usize::MAX)
    }

    /// Like [`HomeBackend::read`], but may stop after this many bytes.
    fn read_start(&self, file: &str, bytes: usize) -> Result<Option<Vec<u8>>>;
    /// Removes a metadata file durably, if it exists.
    fn remove(&self, file: &str) -> Result<()>;
    /// Replaces a metadata file durably. After a crash the file has either its old or its new content.
    fn write(&self, file: &str, content: &[u8]) -> Result<()>;
    /// Like [`HomeBackend::write`]. In a directory, only the file's owner can read it.
    fn write_secret(&self, file: &str, content: &[u8]) -> Result<()> {
        self.write(file, content)
    }
    /// Copies the log to an empty storage location, even while the log is in use. Returns `None` if the caller must
    /// copy frame by frame instead.
    fn snapshot_to(&self, _copy: &dyn HomeBackend) -> Option<Result<()>> {
        None
    }
    /// Warns the user about a limitation of this storage.
    fn warn(&self, _message: &str) {}
    /// Returns whether the logs here can be cut, redacted and compacted.
    fn can_rewrite(&self) -> bool {
        self.path().is_some()
    }
    fn space(&self) -> DiskSpace {
        DiskSpace::UNLIMITED
    }
    /// Reserves `bytes` of disk space and a few inodes, so that removals work on a full disk. Pass 0 to release them.
    fn set_aside(&self, _bytes: u64) -> Result<()> {
        Ok(())
    }
    /// Returns the home of a stream, given its encoded name.
    fn stream(&self, name: &str) -> Arc<dyn HomeBackend>;
    /// Returns the homes of all streams, including discarded ones.
    fn streams(&self) -> Result<Vec<Arc<dyn HomeBackend>>>;
    /// Returns whether this home has streams, or is known to have been served.
    fn has_server(&self) -> Result<bool> {
        Ok(!self.streams()?.is_empty())
    }
    /// Returns whether this stream was removed, or its creation was interrupted.
    fn is_discarded(&self) -> Result<bool>;
    /// Returns the location in which to build the stream with this id. Write the stream's [`CONFIG_FILE`] last, then
    /// call [`HomeBackend::finish`]. After a crash the stream is either complete or discarded.
    fn begin(&self, id: StreamId) -> Result<Arc<dyn HomeBackend>>;

    /// Moves the new stream to its final location, if it was built elsewhere.
    fn finish(&self, _id: StreamId) -> Result<()> {
        Ok(())
    }

    /// Removes the stream with this id. If any of its files remain, returns their location, and the caller must
    /// [delete](HomeBackend::delete) them.
    fn discard(&self, id: StreamId) -> Result<Option<Arc<dyn HomeBackend>>>;
    /// Deletes the files of a discarded stream.
    fn delete(&self) -> Result<()>;
    /// Calls `wake` when another program changes this log. If `with_streams` is set, also watches all streams of the
    /// same server. Changes may be missed. Returns `None` if the home cannot be watched.
    fn watch(&self, _with_streams: bool, _wake: Wake) -> Option<Watching> {
        None
    }
    /// Returns a life that no stream exceeds which joined servers have removed from this storage.
    fn last_life(&self) -> Result<Life> {
        Ok(Life(0))
    }
    /// Returns a version of this home that several servers can share, or `None` if that is unsupported.
    fn to_joined(&self) -> Option<Arc<dyn HomeBackend>> {
        None
    }
    /// Returns the interface for shared homes, or `None` unless this home comes from [`HomeBackend::to_joined`].
    fn joined(&self) -> Option<&dyn JoinedHome> {
        None
    }
}

/// The home of a log that several (joined) servers share. One version number covers all its metadata files.
pub trait JoinedHome {
    /// Joins the servers that share this home. Calls `prepare` first if a single server owned the home until now.
    fn join(&self, prepare: &dyn Fn() -> Result<()>) -> Result<()>;
    /// Returns a number that changes whenever joined servers take over from a single one, or the storage may have lost
    /// commits.
    fn era(&self) -> Era;
    /// Returns a new life above `after`, and above all that were issued or removed.
    /// A storage without a clock calls `by_clock`, which returns a life of this server above the given one.
    fn issue_life(&self, after: Life, by_clock: &dyn Fn(Life) -> Life) -> Result<Life>;
    /// Like [`HomeBackend::stream`] for each name, but one request fetches what opening these streams needs. A missing stream
    /// gets `None`. A storage that cannot do this fails even without names.
    fn preload(&self, _names: &[String]) -> Result<Vec<Option<Arc<dyn HomeBackend>>>> {
        let message = "this storage loads one stream at a time";
        Err(crate::Error::new(crate::ErrorKind::Unsupported, message))
    }
    /// Returns a view of this home that is pinned to one stream id. The view never creates a log, and never changes the
    /// files of a later stream of the same name.
    fn pinned(&self, id: StreamId) -> Arc<dyn HomeBackend>;
    /// Returns the version of the files. Fails with [`NotFound`](crate::ErrorKind::NotFound) if the home is pinned to a
    /// stream that is gone.
    fn version(&self) -> Result<FilesVersion>;
    /// Returns the version of `file` if the file has changed since `version`. An unchanged file is not downloaded.
    fn changed_after(&self, file: &str, version: FilesVersion) -> Result<Option<FilesVersion>>;
    /// Replaces `file` if the metadata files are still at `version`, and otherwise fails as a lost race. A successful
    /// write can also be reported as a lost race, if its response was lost and the file was overwritten since.
    fn write_if(&self, file: &str, content: &[u8], version: FilesVersion) -> Result<()>;
    /// Like [`JoinedHome::write_if`], but removes `file`.
    fn remove_if(&self, _file: &str, _version: FilesVersion) -> Result<()> {
        let message = "this storage cannot remove a file on a condition";
        Err(crate::Error::new(crate::ErrorKind::Unsupported, message))
    }
    /// Erases the stream if its metadata files are still at `version`.
    fn erase_if(&self, version: FilesVersion) -> Result<()>;
    /// Extends the lease that reserves a stream's name during creation. Call it on the home from
    /// [`HomeBackend::begin`], whose `id` is also the new log's [identity](crate::joined::JoinedLog::identity).
    fn renew(&self) -> Result<()>;
    /// Returns the catalog of streams. Call this on the server's home, not on a stream's.
    fn catalog(&self) -> &dyn Catalog;
    /// Records this stream's size, for a catalog that cannot query sizes from the storage. Must not block.
    fn note_size(&self, _bytes: u64) {}
}

/// Returns the error for an append to a closed stream.
pub fn closed_stream(home: &dyn HomeBackend) -> crate::Error {
    let message = format!(
        "{home} is closed and takes no more messages; append to another stream, or to a fork"
    );
    crate::Error::new(crate::ErrorKind::Refused, message).with_refusal(true)
}
