//! The interface of the places where a log is kept, with the metadata and the streams of a server.

use std::{fmt, path::Path, sync::Arc};

use proglog::{Frame, Options};

use crate::{Engine, Mode, Result, outage::OutageReporter};

/// The name below which a server's streams are kept.
pub const STREAMS: &str = "streams";
/// The file that makes a log a stream.
pub const CONFIG_FILE: &str = "stream.json";

/// A kind of home: a directory, or a name on NATS.
pub trait HomeBackend: fmt::Display + Send + Sync {
    fn open(&self, mode: Mode, options: Options, report: OutageReporter)
    -> Result<Box<dyn Engine>>;
    /// Returns the directory, if the log is in one.
    fn path(&self) -> Option<&Path> {
        None
    }
    /// Makes this process the server of the home.
    fn take_over(&self) -> Result<()>;
    /// Fails if another server has taken over since, or if the server's directory was moved or replaced.
    fn check_in_charge(&self) -> Result<()>;
    /// Fails if these frames are too large to be appended here in one call.
    fn check_fit(&self, _frames: &[Frame]) -> Result<()> {
        Ok(())
    }
    /// Reads a metadata file beside the log, if it exists.
    fn read(&self, file: &str) -> Result<Option<Vec<u8>>>;
    /// Replaces a metadata file durably. After a crash it has either the old content or the new one.
    fn write(&self, file: &str, content: &[u8]) -> Result<()>;
    /// Copies the log, which may be in use, to a home without one. Returns `None` if only its frames can be copied.
    fn snapshot_to(&self, _copy: &dyn HomeBackend) -> Option<Result<()>> {
        None
    }
    /// Returns the free space of the disk, if that is known.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
    /// Sets this much disk space aside for removals on a full disk. 0 releases it.
    fn set_aside(&self, _bytes: u64) -> Result<()> {
        Ok(())
    }
    /// Returns the home of a stream, given its encoded name.
    fn stream(&self, name: &str) -> Arc<dyn HomeBackend>;
    /// Returns the homes of all streams, including discarded ones.
    fn streams(&self) -> Result<Vec<Arc<dyn HomeBackend>>>;
    /// Returns whether this is a stream that was removed, or begun and never finished.
    fn is_discarded(&self) -> Result<bool>;
    /// Returns the home in which to build the stream with this id. Write its [`CONFIG_FILE`] last, then call
    /// [`HomeBackend::finish`]. After a crash the stream is either complete or discarded.
    fn begin(&self, id: u64) -> Result<Arc<dyn HomeBackend>>;
    fn finish(&self, id: u64) -> Result<()>;
    /// Removes the stream with this id. Returns the home of its remains, if there are any.
    fn discard(&self, id: u64) -> Result<Option<Arc<dyn HomeBackend>>>;
    /// Deletes the remains of a discarded stream.
    fn delete(&self) -> Result<()>;
}
