//! The errors of this crate: one variant for each case that a caller handles differently.

use std::{io, ops::Deref};

use crate::{Gap, GapCause, Offset};

/// A result with this crate's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

// Private functions return `Result<T, BoxedError>`. `BoxedError` is pointer-sized, so it stays in a register, whereas
// an [`Error`] would be copied at every return. `?` converts each into the other.
const _: () = assert!(size_of::<Result<(), BoxedError>>() == size_of::<usize>());

/// The error of a failed operation on a log.
///
/// Match on the variant, never on the text, which may change. The text says what is wrong and what to do.
///
/// ```
/// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
/// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
/// use proglog::Error;
/// match log.read(Offset(7)) {
///     Ok(record) => println!("{record:?}"),
///     Err(Error::OffsetOutOfRange { lowest, next, .. }) => println!("there are {lowest}..{next}"),
///     Err(Error::Gap { next, .. }) => println!("not there on purpose; go on at {next}"),
///     Err(e @ Error::Corrupt { .. }) => eprintln!("{e}"), // the records around it can still be read
///     Err(e) => return Err(e),
/// }
/// # Ok::<(), proglog::Error>(())
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The log has no such offset: it is below the lowest offset, or it is not in use yet.
    #[error("offset {offset} is not in the log, which {}", describe_range(*lowest, *next))]
    OffsetOutOfRange {
        /// The requested offset.
        offset: Offset,
        /// The lowest offset in the log.
        lowest: Offset,
        /// The offset that the next record will get.
        next: Offset,
    },

    /// The log was truncated below the next offset of a [`Subscription`](crate::Subscription), a
    /// [`Consumer`](crate::Consumer) or a
    /// [`Scan`](crate::Scan), so new records reuse offsets that it has already passed.
    #[error(
        "the log was truncated to offset {next} before record {offset} was read; continue from {next}"
    )]
    Truncated {
        /// The offset of the record that would have been returned next.
        offset: Offset,
        /// The lowest offset that was removed. New records start there. A read-only log reports a lower offset if it
        /// cannot tell which records have stayed.
        next: Offset,
    },

    /// The record is damaged. Nothing was changed or removed, and the records around it can still be read.
    #[error(
        "record {offset} is damaged: {reason} (segment {segment}, position {position}); \
         the records around it can still be read"
    )]
    Corrupt {
        /// The base offset of the segment, which names its files.
        segment: Offset,
        /// The offset of the record.
        offset: Offset,
        /// The position in the store, in bytes, where the record's frame starts or should start.
        position: u64,
        /// The kind of damage.
        reason: Damaged,
    },

    /// The offset was removed from the log on purpose, so nothing is damaged. Iterators skip it.
    #[error("offset {offset} {cause}; continue at {next}")]
    Gap {
        /// The requested offset.
        offset: Offset,
        /// Why the offset was removed.
        cause: GapCause,
        /// The first offset of the gap that contains it.
        first: Offset,
        /// The offset after that gap.
        next: Offset,
    },

    /// An earlier write or sync failed, so it is unknown what the disk holds. Reads still work, but appends fail until
    /// the log is opened again.
    #[error("an earlier write or sync failed ({cause}); open the log again before appending")]
    Poisoned {
        /// The failure that poisoned the log.
        cause: String,
    },

    /// Another process, or another [`Log`](crate::Log) in this process, has the directory open for writing.
    #[error("{directory} is in use by another writer; close that one, or open this log read-only")]
    Locked {
        /// The log's directory.
        directory: String,
    },

    /// The log has a [`Consumer`](crate::Consumer) with this name, which was not dropped yet.
    #[error("the consumer \"{name}\" is in use; drop it first, or give another name")]
    ConsumerInUse {
        /// The consumer's name.
        name: String,
    },

    /// The log is a stream of a server whose journal may hold the log's newest records.
    #[error(
        "{directory} is a stream whose newest records may be in its server's journal; use the stream's URL, or if \
         the server is stopped, run `proglog checkpoint` on the server's directory"
    )]
    Journaled {
        /// The log's directory.
        directory: String,
    },

    /// The log was opened read-only.
    #[error("the log was opened read-only; open it for writing to change it")]
    ReadOnly,

    /// The log was closed.
    #[error("the log is closed; open it again")]
    Closed,

    /// A record or a batch is larger than the log accepts. Nothing was appended.
    #[error(
        "{what} of {bytes} bytes is larger than the {bytes_max} bytes this log accepts{advice}"
    )]
    TooLarge {
        /// The thing that is too large: "a record" or "a batch".
        what: &'static str,
        /// The size of the record or batch, in bytes.
        bytes: u64,
        /// The largest accepted size, in bytes.
        bytes_max: u64,
        /// Advice for the user, which ends the error message.
        advice: &'static str,
    },

    /// The next record would not get the offset that the caller expected, because records were appended or removed in
    /// the meantime. Nothing was changed.
    #[error(
        "the log's next offset is {next_offset}, not {expected} as expected; nothing was changed: \
         read the log again before you retry"
    )]
    Conflict {
        /// The offset that the caller expected.
        expected: Offset,
        /// The offset that the next record will get.
        next_offset: Offset,
    },

    /// The sequence is not above that of the producer's last record, and the log does not recognize the records as a
    /// retry of an earlier append. Nothing was appended.
    #[error(
        "sequence {sequence} rejected: the producer's last is {last_sequence} (record {last_offset}); \
         nothing was appended: skip records sent before, and continue with a sequence above {last_sequence}"
    )]
    SequenceConflict {
        /// The first sequence of the rejected records.
        sequence: u64,
        /// The sequence of the producer's last record.
        last_sequence: u64,
        /// The offset of the producer's last record.
        last_offset: Offset,
    },

    /// The destination of `Log::ship_to` no longer has the last record that it acknowledged: it was restored from a
    /// backup, cut or created again. Nothing was delivered, and the cursor was moved back.
    #[error(
        "the destination has lost records that it had acknowledged; ship again to resend those from offset {from} on, \
         which this log still has"
    )]
    DestinationLost {
        /// The offset at which the next shipment begins. Lost records below it stay lost.
        from: Offset,
    },

    /// The index has no room for another entry, so a new segment is needed. [`Log`](crate::Log) begins one itself; only
    /// users of [`Index`](crate::Index) and [`Segment`](crate::Segment) see this error.
    #[error("the index is full ({entries} entries); begin a new segment")]
    IndexFull {
        /// The number of entries in the index.
        entries: u64,
    },

    /// An argument or option is invalid. Nothing was changed.
    #[error("{0}")]
    InvalidArgument(String),

    /// The file system, or another [`Backend`](crate::storage::Backend) that holds the files, failed.
    #[error("could not {action} {file}: {source}{}", advice_for(file, source))]
    Io {
        /// The action that failed: "read", "write", "sync" and so on.
        action: &'static str,
        /// The name of the file or directory.
        file: String,
        /// The error that the file system returned.
        source: io::Error,
    },
}

/// Keeps the error as the [source](io::Error::get_ref), and picks the nearest kind.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Io { source, .. } => source.kind(),
            Error::OffsetOutOfRange { .. } | Error::Truncated { .. } | Error::Gap { .. } => {
                io::ErrorKind::NotFound
            }
            Error::Corrupt { .. } => io::ErrorKind::InvalidData,
            Error::Locked { .. } | Error::Journaled { .. } | Error::ConsumerInUse { .. } => {
                io::ErrorKind::ResourceBusy
            }
            Error::ReadOnly => io::ErrorKind::PermissionDenied,
            Error::InvalidArgument(_) | Error::TooLarge { .. } => io::ErrorKind::InvalidInput,
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}

/// The kind of damage to a record.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Damaged {
    /// The frame's length runs past the end of the store, or leaves no room for a record.
    #[error("its length does not fit the store")]
    Length,
    /// The checksum does not match the bytes.
    #[error("its checksum does not match its bytes")]
    Checksum,
    /// The bytes are not a valid record.
    #[error("its bytes are not a valid record")]
    Malformed,
    /// The frame at the record's position is valid, but holds a record with a different offset.
    #[error("another record is in its place")]
    Misplaced,
    /// The record's bytes are missing: the store ends before them.
    #[error("its bytes are missing from the store")]
    Missing,
    /// The disk cannot read the record's bytes, for example because of a bad sector.
    #[error("the disk cannot read its bytes")]
    Unreadable,
}

/// The effect of a failed step on the log's files. It decides between a retry and poisoning the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// The step may have taken effect, wholly or in part. This is the default.
    Unknown,
    /// The step has changed nothing that the log relies on, and can be repeated.
    Unchanged,
    /// A sync of the directory has failed. That also affects the files of other steps, and a second sync could succeed
    /// without making their names durable.
    DirectoryUnsynced,
}

/// A boxed, pointer-sized [`Error`], and the [`Effect`] of the step that failed.
#[derive(Debug)]
pub(crate) struct BoxedError(Box<(Error, Effect)>);

impl BoxedError {
    /// Declares that the failed step has changed nothing, or has been undone. This never applies to a failed sync of the
    /// directory.
    pub(crate) fn unchanged(mut self) -> Self {
        if !self.is_directory_unsynced() {
            self.0.1 = Effect::Unchanged;
        }
        self
    }

    /// Returns whether the failed step can be repeated. This says nothing about the steps before it.
    pub(crate) fn is_unchanged(&self) -> bool {
        self.0.1 == Effect::Unchanged
    }

    /// Returns whether the failed step can be repeated once there is more disk space.
    pub(crate) fn needs_space(&self) -> bool {
        self.is_unchanged() && self.is_disk_full()
    }

    /// Returns whether a sync of the directory has failed. Not even optional work may ignore that.
    pub(crate) fn is_directory_unsynced(&self) -> bool {
        self.0.1 == Effect::DirectoryUnsynced
    }
}

impl From<Error> for BoxedError {
    #[cold]
    fn from(error: Error) -> Self {
        Self(Box::new((error, Effect::Unknown)))
    }
}

impl From<BoxedError> for Error {
    fn from(boxed: BoxedError) -> Self {
        boxed.0.0
    }
}

impl Deref for BoxedError {
    type Target = Error;

    fn deref(&self) -> &Error {
        &self.0.0
    }
}

/// An error of WASI, whose message leaves out its number.
#[cfg(target_os = "wasi")]
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
struct WasiError {
    text: String,
    #[allow(dead_code, reason = "only the module asks for it")]
    number: Option<i32>,
}

/// Returns the operating system's number for the source of an [`Error::Io`]. Under WASI, that is WASI's number.
#[cfg(feature = "internals")]
#[must_use]
pub fn os_error_of(source: &io::Error) -> Option<i32> {
    #[cfg(target_os = "wasi")]
    if let Some(error) = source
        .get_ref()
        .and_then(|it| it.downcast_ref::<WasiError>())
    {
        return error.number;
    }
    source.raw_os_error()
}

impl Error {
    #[cold]
    pub(crate) fn invalid(message: String) -> BoxedError {
        Self::InvalidArgument(message).into()
    }

    /// Returns the error of a write that its caller can repeat if it only lacked disk space.
    #[cold]
    pub(crate) fn write(file: &str, source: io::Error) -> BoxedError {
        match Self::io("write", file, source) {
            e if e.is_disk_full() => e.unchanged(),
            e => e,
        }
    }

    #[cold]
    pub(crate) fn directory_sync(directory: String, source: io::Error) -> BoxedError {
        let mut e = Self::io("sync directory", directory, source);
        e.0.1 = Effect::DirectoryUnsynced;
        e
    }

    #[cold]
    pub(crate) fn io(
        action: &'static str,
        file: impl Into<String>,
        source: io::Error,
    ) -> BoxedError {
        // Strip the error number from the message, because WASI's numbers differ from those of the host system.
        #[cfg(target_os = "wasi")]
        let source = match source.to_string().split_once(" (os error ") {
            Some(_) if source.raw_os_error() == Some(rustix::io::Errno::BUSY.raw_os_error()) => {
                held()
            }
            Some((text, _)) => {
                // On WASI the standard library has no `ErrorKind` for `ENOSPC` and `EDQUOT`, so map them here.
                let full = rustix::io::Errno::NOSPC.raw_os_error();
                let quota = rustix::io::Errno::DQUOT.raw_os_error();
                let kind = match source.raw_os_error() {
                    Some(number) if number == full => io::ErrorKind::StorageFull,
                    Some(number) if number == quota => io::ErrorKind::QuotaExceeded,
                    _ => source.kind(),
                };
                let (text, number) = (text.to_owned(), source.raw_os_error());
                io::Error::new(kind, WasiError { text, number })
            }
            None => source,
        };
        Self::Io {
            action,
            file: file.into(),
            source,
        }
        .into()
    }
}

impl Error {
    /// Returns whether the file is still being opened: see [`Backend::open`](crate::storage::Backend::open). It is neither
    /// missing nor damaged, so propagate the error and let the caller retry.
    pub(crate) fn is_would_block(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::WouldBlock)
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        matches!(self, Self::Corrupt { .. })
    }

    /// Returns whether a record may be intact, and the disk has only failed to deliver it.
    pub(crate) fn is_unreadable(&self) -> bool {
        matches!(self, Self::Corrupt { reason, .. } if *reason == Damaged::Unreadable)
    }

    /// Returns whether a record's bytes are missing from the store.
    pub(crate) fn is_missing(&self) -> bool {
        matches!(
            self,
            Self::Corrupt {
                reason: Damaged::Missing,
                ..
            }
        )
    }

    pub(crate) fn is_out_of_range(&self) -> bool {
        matches!(self, Self::OffsetOutOfRange { .. })
    }

    /// Returns the gap that contains the requested offset.
    pub(crate) fn gap(&self) -> Option<Gap> {
        match *self {
            Self::Gap {
                cause, first, next, ..
            } => Some(Gap::new(first, next, cause)),
            _ => None,
        }
    }

    /// Returns whether another program keeps a file from being renamed or removed.
    pub(crate) fn is_held(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::ResourceBusy)
    }

    pub(crate) fn is_out_of_memory(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::OutOfMemory)
    }

    /// Returns whether the process or the system has too many open files.
    pub(crate) fn is_out_of_descriptors(&self) -> bool {
        cfg_select! {
            any(unix, target_os = "wasi") => {
                use rustix::io::Errno;
                matches!(self, Self::Io { source, .. }
                    if matches!(Errno::from_io_error(source), Some(Errno::MFILE | Errno::NFILE)))
            }
            _ => false,
        }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Returns whether the disk is full or a quota is used up. Optional work, such as trimming an index, ignores this
    /// error.
    pub(crate) fn is_disk_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}

/// Returns the end of the message of an [`Error::Io`] whose source alone would mislead.
fn advice_for(file: &str, source: &io::Error) -> &'static str {
    #[cfg(unix)]
    if source.raw_os_error() == Some(rustix::io::Errno::MFILE.raw_os_error()) {
        return "; raise the limit with `ulimit -n`, or close other logs";
    }
    let is_file = matches!(
        source.kind(),
        io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists
    );
    match is_file && file.ends_with(".tar") {
        true => "; unpack the archive into a directory first",
        false => "",
    }
}

fn describe_range(lowest: Offset, next: Offset) -> String {
    if lowest == next {
        format!("is empty; the next record will be {next}")
    } else {
        format!("holds {lowest} to {}", next.0 - 1)
    }
}

impl Gap {
    /// Returns the error of a read at `offset`, which is in the gap.
    pub(crate) fn error(self, offset: Offset) -> BoxedError {
        BoxedError::from(Error::Gap {
            offset,
            cause: self.cause,
            first: self.first,
            next: self.next(),
        })
    }
}

/// Returns the error for a file that another program keeps from being renamed or removed.
pub(crate) fn held() -> io::Error {
    let what = "another program, such as a virus scanner, holds it; try again later";
    io::Error::new(io::ErrorKind::ResourceBusy, what)
}
