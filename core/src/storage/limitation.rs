//! The guarantees that a log's storage may be unable to give.

use std::fmt;

/// A guarantee that the log's storage cannot give. The log still works. The `Display` text says what may go wrong and
/// what to do.
///
/// # Example
///
/// ```
/// use proglog::{Log, Options, storage::MemoryBackend};
/// let log = Log::open_on(MemoryBackend::new(), Options::new())?;
/// for limitation in log.limitations() {
///     eprintln!("note: {limitation}");
/// }
/// # Ok::<(), proglog::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Limitation {
    /// The log's lock may not keep out a writer on another machine or through another mount.
    Lock,
    /// The file system, or the host of a WASI program, cannot sync directories.
    DirectorySync,
    /// The file system cannot make the drive empty its cache.
    DriveCache,
    /// The log is a server's stream that is open for reading. Records that were appended after it was opened may appear
    /// late, because they are only in the server's journal at first.
    Journal,
}

impl fmt::Display for Limitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lock => {
                "this file system may not keep out a second writer on another machine or in another container; two \
                 writers destroy each other's records, so make sure that only one writes to this log"
            }
            Self::DirectorySync if cfg!(target_os = "wasi") => {
                "this WASI host cannot sync directories, so a power cut may remove the newest files and their \
                 records; to survive power cuts, make the host allow `fd_sync` on the log's directory"
            }
            Self::DirectorySync => {
                "this file system cannot sync directories, so a power cut may remove the newest files and their \
                 records; to survive power cuts, keep the log on a local disk"
            }
            Self::DriveCache => {
                "this file system cannot empty the drive's cache, so a power cut may remove the newest records; \
                 to survive power cuts, keep the log on another volume"
            }
            Self::Journal => {
                "this stream's newest records may be only in its server's journal; read them from the server, or run \
                 `proglog checkpoint` if it has stopped"
            }
        })
    }
}
