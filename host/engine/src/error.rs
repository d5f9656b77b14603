//! The error types shared by all engines.

use std::{io, path::Path, time::Duration};

use proglog_abi::{Conflict, ErrorFields, Status};

/// A result with this crate's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from an operation on a log. Match on [`Error::kind`], not on the message text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .details.message)]
pub struct Error {
    details: Box<Details>,
}

// A larger error would be copied at every return, even after a success.
const _: () = assert!(size_of::<Result<()>>() == size_of::<usize>());

#[derive(Clone, Debug, PartialEq, Eq)]
struct Details {
    kind: ErrorKind,
    message: String,
    conflict: Option<Conflict>,
    is_refusal: bool,
    answer: Option<Answer>,
    fields: Fields,
}

/// The fields of the [`proglog::Error`] that an error stands for. They add nothing to the message, and not every engine
/// has them, so comparisons ignore them.
#[derive(Clone, Debug, Default)]
struct Fields(Option<Box<ErrorFields>>);

impl PartialEq for Fields {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Fields {}

/// The details of an HTTP error response.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Answer {
    status: u16,
    kind: Option<String>,
    retry_after: Option<Duration>,
}

/// The kind of an [`Error`]. Each kind calls for a different reaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An argument or option is invalid. Nothing was changed.
    InvalidArgument,
    /// No record has this offset.
    OffsetOutOfRange,
    /// The bytes of this record are damaged.
    Corrupt,
    /// The offset was removed on purpose: compacted, redacted, lost or skipped.
    Gap,
    /// An earlier write or sync failed. The log takes no appends until it is opened again.
    Poisoned,
    /// Another writer has the directory open.
    Locked,
    /// The log was opened read-only.
    ReadOnly,
    /// The log is closed.
    Closed,
    /// A record or batch is larger than the log accepts. Nothing was appended.
    TooLarge,
    /// The log's next offset is not the expected one. Nothing was appended. [`Error::conflict`] returns both offsets.
    Conflict,
    /// The record's sequence is not higher than the producer's last sequence. Nothing was appended. [`Error::conflict`]
    /// returns the producer's last record.
    SequenceConflict,
    /// There is no log of this name on the server.
    NotFound,
    /// The server refused the request. The message says why.
    Refused,
    /// The file system returned an error, or the server cannot be reached.
    Io,
    /// The wasm module stopped working and was discarded, or could not be started. The operation may or may not have
    /// been carried out.
    Trapped,
    /// The cluster cannot be reached or has no majority. The operation may still be carried out when the cluster
    /// recovers.
    Unavailable,
    /// The cluster has no space for more records. Buffered records may be missing.
    Full,
    /// The engine does not support the operation, or cannot provide the requested guarantee with its current settings.
    /// Nothing was changed.
    Unsupported,
}

impl ErrorKind {
    /// Returns whether this kind means that the log itself failed, so an append may or may not have been stored.
    #[must_use]
    pub fn leaves_outcome_unknown(self) -> bool {
        matches!(
            self,
            Self::Io | Self::Poisoned | Self::Trapped | Self::Unavailable | Self::Full
        )
    }
}

impl Error {
    #[doc(hidden)]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let details = Box::new(Details {
            kind,
            message: message.into(),
            conflict: None,
            is_refusal: false,
            answer: None,
            fields: Fields::default(),
        });
        Self { details }
    }

    /// Attaches the offsets or sequences of a conflict.
    #[doc(hidden)]
    pub fn with_conflict(mut self, conflict: Option<Conflict>) -> Self {
        self.details.conflict = conflict;
        self
    }

    fn with_fields(mut self, fields: Option<ErrorFields>) -> Self {
        self.details.fields = Fields(fields.map(Box::new));
        self
    }

    pub(crate) fn with_advice(mut self, advice: &str) -> Self {
        self.details.message += &format!("; {advice}");
        self
    }

    /// Returns the kind of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.details.kind
    }

    /// Returns the offset at which to continue, if this [`ErrorKind::OffsetOutOfRange`] stands for a
    /// [`proglog::Error::Truncated`].
    #[must_use]
    pub fn truncated_to(&self) -> Option<proglog::Offset> {
        match self.details.fields.0.as_deref() {
            Some(&ErrorFields::Truncated { next, .. }) => Some(next),
            _ => None,
        }
    }

    /// Turns the error of a record that the disk has failed to deliver, and that may be intact, into an
    /// [`ErrorKind::Io`], which no caller skips as damage. Its result stays such an error.
    #[doc(hidden)]
    pub fn as_failed_read(&self) -> Option<Self> {
        let fields @ &ErrorFields::Corrupt {
            offset,
            reason: proglog::Damaged::Unreadable,
            ..
        } = self.details.fields.0.as_deref()?
        else {
            return None;
        };
        let message = format!(
            "the disk does not deliver the record at offset {offset}; try again, or repair the log to give it up"
        );
        Some(Self::new(ErrorKind::Io, message).with_fields(Some(fields.clone())))
    }

    /// Returns whether the storage has failed. That says nothing about the log's files, unlike damage or a missing file.
    #[doc(hidden)]
    pub fn is_storage_failure(&self) -> bool {
        match self.details.fields.0.as_deref() {
            Some(ErrorFields::Io { kind, .. }) if kind == "NotFound" => false,
            _ => self.kind().leaves_outcome_unknown() || self.as_failed_read().is_some(),
        }
    }

    /// Sets the flag that [`Error::is_refusal`] returns.
    #[doc(hidden)]
    pub fn with_refusal(mut self, is_refusal: bool) -> Self {
        self.details.is_refusal = is_refusal;
        self
    }

    /// Returns `true` if the server definitely did not carry out the request. This is independent of the error's kind.
    #[doc(hidden)]
    pub fn is_refusal(&self) -> bool {
        self.details.is_refusal
    }

    pub(crate) fn with_answer(
        mut self,
        status: u16,
        kind: Option<String>,
        retry_after: Option<Duration>,
    ) -> Self {
        self.details.answer = Some(Answer {
            status,
            kind,
            retry_after,
        });
        self
    }

    /// Returns the HTTP status, if a [`RemoteLog`](crate::RemoteLog) got an answer.
    #[must_use]
    pub fn status(&self) -> Option<u16> {
        Some(self.details.answer.as_ref()?.status)
    }

    /// Returns the `kind` field of the server's response, such as `stream_full`. The field is more specific than
    /// [`Error::kind`]. Returns `None` unless the response came from a proglog server.
    #[must_use]
    pub fn server_kind(&self) -> Option<&str> {
        self.details.answer.as_ref()?.kind.as_deref()
    }

    /// Returns how long to wait before retrying, from the response's `Retry-After` header.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.details.answer.as_ref()?.retry_after
    }

    /// Returns whether the same request to a server may succeed later.
    #[doc(hidden)]
    pub fn may_pass(&self) -> bool {
        match (self.status(), self.server_kind()) {
            (Some(401 | 403 | 407), _) => false,
            // Retry any status that is not from proglog: a proxy may return anything while the server restarts.
            (Some(408 | 429 | 503), _) | (Some(_), None) => true,
            _ => self.details.kind.leaves_outcome_unknown(),
        }
    }

    /// Returns the offsets or sequences of a conflict, for [`ErrorKind::Conflict`] and [`ErrorKind::SequenceConflict`].
    #[must_use]
    pub fn conflict(&self) -> Option<Conflict> {
        self.details.conflict
    }
}

impl From<proglog::Error> for Error {
    fn from(error: proglog::Error) -> Self {
        // The library has no variant for a module that fails or lacks memory, so the sandbox wraps our own error.
        if let proglog::Error::Io { source, .. } = &error
            && let Some(own) = source.get_ref().and_then(|it| it.downcast_ref::<Self>())
            && (own.kind() == ErrorKind::Trapped || source.kind() == io::ErrorKind::OutOfMemory)
        {
            return own.clone();
        }
        Self::new(Status::of(&error).into(), error.to_string())
            .with_conflict(Conflict::of(&error))
            .with_fields(ErrorFields::of(&error))
    }
}

/// Keeps the error as the [source](io::Error::get_ref), and picks the nearest kind.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        use ErrorKind as Kind;
        let kind = match error.details.kind {
            Kind::OffsetOutOfRange | Kind::Gap | Kind::NotFound => io::ErrorKind::NotFound,
            Kind::Corrupt => io::ErrorKind::InvalidData,
            Kind::Locked => io::ErrorKind::ResourceBusy,
            Kind::ReadOnly => io::ErrorKind::PermissionDenied,
            Kind::InvalidArgument | Kind::TooLarge => io::ErrorKind::InvalidInput,
            Kind::Full => io::ErrorKind::StorageFull,
            Kind::Unsupported => io::ErrorKind::Unsupported,
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}

impl From<Status> for ErrorKind {
    fn from(status: Status) -> Self {
        match status {
            Status::InvalidArgument => Self::InvalidArgument,
            Status::OffsetOutOfRange => Self::OffsetOutOfRange,
            Status::Corrupt => Self::Corrupt,
            Status::Gap => Self::Gap,
            Status::Poisoned => Self::Poisoned,
            Status::Locked => Self::Locked,
            Status::ReadOnly => Self::ReadOnly,
            Status::Closed => Self::Closed,
            Status::Conflict => Self::Conflict,
            Status::SequenceConflict => Self::SequenceConflict,
            // Memory runs out only when a record or batch is too large.
            Status::TooLarge | Status::OutOfMemory => Self::TooLarge,
            // An `IndexFull` error is not expected: the log starts a new segment before an index is full.
            Status::IndexFull | Status::Io | Status::StorageFull => Self::Io,
        }
    }
}

/// Builds the error for a failed file operation. `action` is a verb such as "read" or "write to".
pub fn failed(action: &str, path: &Path, error: &io::Error) -> Error {
    let file = path.display().to_string();
    let message = format!("could not {action} {file}: {error}");
    Error::new(ErrorKind::Io, message).with_fields(Some(ErrorFields::io(action, file, error)))
}
