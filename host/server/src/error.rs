//! The one error type of the server. Each protocol renders it in its own way.

use std::{ops::Range, sync::Weak};

use proglog::Offset;

use crate::{Error, ErrorKind, Home, metadata::lives::Cursor, storage::home::Racing};

/// The result of a request.
pub(crate) type Outcome<T> = Result<T, ServerError>;

/// The reason why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ServerError {
    #[error(transparent)]
    Log(#[from] Error),
    #[error("{0}")]
    Invalid(String),
    #[error("{error}")]
    NoSuchRecord {
        error: Error,
        offsets: Range<Offset>,
    },
    /// A record is damaged. Reading can continue at `next`.
    #[error("{error}")]
    Damaged { error: Error, next: Cursor },
    #[error("the messages at this offset were removed; read from offset=-1")]
    Removed { offsets: Range<Offset> },
    #[error(
        "this offset is beyond the end of the log, or the log was truncated, restored or recreated; \
         read from the beginning (offset=-1) or the end (offset=now)"
    )]
    UnknownOffset { offsets: Range<Offset> },
    #[error("the stream does not exist; create it with PUT /v1/stream/NAME")]
    NoSuchStream,
    #[error("the stream was deleted; its forks can still be read")]
    Deleted,
    #[error(
        "the stream was deleted but still has forks; its name can be reused once the forks are deleted"
    )]
    NameInUse,
    #[error(
        "a stream of this name exists with a different type, expiry, retention, fork source or closed state; \
         choose another name"
    )]
    Exists,
    #[error("the stream has the type {0}; send messages with the header `Content-Type: {0}`")]
    ContentType(String),
    #[error("the stream has the type application/json, and a value is not valid JSON: {0}")]
    NotJson(String),
    #[error("the stream is closed and takes no more messages")]
    Closed { next: Cursor },
    #[error("the stream does not end at the offset in If-Match; read the stream and try again")]
    NotAtEnd { next: Cursor },
    #[error("a newer instance of this producer is using epoch {epoch}; stop this instance")]
    OldEpoch { epoch: u64 },
    #[error("the producer's next sequence is {expected}; send the missing requests first")]
    ProducerGap { expected: u64, received: u64 },
    #[error("Stream-Seq must be higher than in the last append; read the stream and try again")]
    StreamSeq,
    #[error(
        "the stream has reached its limit of {bytes_max} bytes; remove old messages with DELETE \
         /v1/records/NAME?before=OFFSET, or raise `proglog serve --stream-bytes-max`"
    )]
    StreamFull { bytes_max: u64 },
    #[error(
        "the server's disk is nearly full, or has few inodes left; delete streams or remove old messages, then try again"
    )]
    DiskFull,
    #[error("the application refuses this: {reason}{advice}")]
    Refused {
        reason: String,
        advice: &'static str,
    },
    /// The log changed during the backend's check. Holds how many of the request's records are already stored.
    #[error(
        "the stream kept changing while the application's backend checked this request; try again"
    )]
    Outdated(usize),
    #[error("no position is stored for this reader; store one with PUT")]
    NoSuchReader,
    #[error("no record from this producer was found; append the producer's first record")]
    NoSuchProducer,
    #[error("too many requests at the same time; try again in a second")]
    Busy,
    /// The stream's removal has begun, but is not durable yet.
    #[error("the stream is being deleted; try again in a second")]
    Leaving(Weak<dyn LeavingLog>),
    /// The request's tenant is at a limit. `seconds` is the suggested delay before a retry.
    #[error("{message}")]
    TooManyRequests { message: String, seconds: u64 },
    #[error("the server is stopping; use another one, or try again in a second")]
    Stopping,
    #[error(
        "the request failed because of a bug in proglog, and may or may not have been carried out; see the server's standard error"
    )]
    Bug,
    /// The protocol layer refused the request before it reached a log.
    #[error("{message}")]
    Protocol {
        status: u16,
        kind: &'static str,
        message: String,
    },
}

/// A log that was being removed when a request reached it. The answer waits for the removal's outcome.
pub(crate) trait LeavingLog: Send + Sync {
    fn home(&self) -> &Home;
    fn is_deleted(&self) -> bool;
}

impl ServerError {
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(message.into())
    }

    pub(crate) fn protocol(status: u16, kind: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self::Protocol {
            status,
            kind,
            message,
        }
    }

    /// Returns the engine's error kind, if the engine or the disk has failed.
    pub(crate) fn log_kind(&self) -> Option<ErrorKind> {
        match self {
            Self::Log(error) => Some(error.kind()),
            _ => None,
        }
    }
}

impl Racing for ServerError {
    fn is_lost_race(&self) -> bool {
        matches!(self, Self::Log(error) if error.is_lost_race())
    }
}
