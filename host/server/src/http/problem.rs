//! Answers to requests that failed.

use axum::{
    http::{HeaderValue, Method, StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::Serialize;

use proglog::{Damaged, Offset};
use proglog_wasm::abi::Conflict;

use super::{ConflictJson, body::BodyLimit, json, kind_name};
use crate::{
    Engine, Error, ErrorKind, Token,
    access::{LogName, Right},
    streams::Refusal,
};

/// An error as an answer: `{"error":"…","kind":"…"}`, with the numbers of a conflict if there is one.
#[derive(Clone, Debug)]
pub(super) struct Problem {
    pub(super) status: StatusCode,
    kind: &'static str,
    pub(super) message: String,
    conflict: Option<Conflict>,
    /// The lowest and the next offset of the log, if the request asked for an offset that it does not have.
    bounds: Option<Bounds>,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Bounds {
    lowest_offset: Offset,
    next_offset: Offset,
}

impl Problem {
    pub(super) fn new(status: StatusCode, kind: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            kind,
            message: message.into(),
            conflict: None,
            bounds: None,
        }
    }

    /// Returns the problem of an error of this log. A client is told which offsets the log has.
    pub(super) fn of(error: Error, log: &dyn Engine) -> Self {
        let mut problem = Self::from(error);
        if problem.kind == kind_name(ErrorKind::OffsetOutOfRange)
            && let (Ok(lowest_offset), Ok(next_offset)) = (log.lowest_offset(), log.next_offset())
        {
            problem.bounds = Some(Bounds {
                lowest_offset,
                next_offset,
            });
        }
        problem
    }

    /// Leaves the records that readers cannot get yet out of the bounds.
    pub(super) fn ending_at(mut self, end: Offset) -> Self {
        if let Some(bounds) = &mut self.bounds {
            bounds.next_offset = end;
        }
        self
    }

    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_request", message)
    }

    pub(super) fn body_too_large(limit: BodyLimit) -> Self {
        let BodyLimit { bytes_max, advice } = limit;
        let message = format!(
            "the body is larger than the {bytes_max} bytes that this server accepts; {advice}"
        );
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message)
    }

    pub(super) fn timeout() -> Self {
        let message = "the body took too long to arrive; send it again, faster or in smaller parts";
        Self::new(StatusCode::REQUEST_TIMEOUT, "timeout", message)
    }

    pub(super) fn content_encoding() -> Self {
        let message =
            "this server takes no compressed bodies; send the body without Content-Encoding";
        Self::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "content_encoding",
            message,
        )
    }

    pub(super) fn cross_origin() -> Self {
        let message = "a page of another site may not append; use this server's own page, or allow the site with \
                       `proglog serve --allow-origin`";
        Self::new(StatusCode::FORBIDDEN, "cross_origin", message)
    }

    pub(super) fn unauthorized() -> Self {
        let message = "this server needs a token that it knows; send it as `Authorization: Bearer TOKEN`, or as the \
                       password of a login";
        Self::new(StatusCode::UNAUTHORIZED, "unauthorized", message)
    }

    pub(super) fn forbidden(token: &Token, right: Right, log: LogName<'_>) -> Self {
        let what = match right {
            Right::Read => "read",
            Right::Append => "append to",
            Right::Admin => "create, delete or change",
        };
        let log = match log {
            LogName::Own => "/",
            LogName::Stream(name) => name,
        };
        let message = format!(
            "the token of {} may not {what} {log}; give it that right in the server's tokens file",
            token.name
        );
        Self::new(StatusCode::FORBIDDEN, "forbidden", message)
    }

    pub(super) fn other_host() -> Self {
        let message = "this server does not answer to this host name; allow the name with `proglog serve --allow-host`";
        Self::new(StatusCode::MISDIRECTED_REQUEST, "other_host", message)
    }

    pub(super) fn busy() -> Self {
        let message = "too many requests at the same time; try again in a second";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "busy", message)
    }

    pub(super) fn bug() -> Self {
        let message = "the request failed because of a bug in proglog and may or may not have been carried out; \
                       see the server's standard error";
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "bug", message)
    }

    pub(super) fn not_found() -> Self {
        let message = "there is nothing at this path; append and read records at /";
        Self::new(StatusCode::NOT_FOUND, "not_found", message)
    }

    pub(super) fn damaged(from: Offset, reason: Damaged) -> Self {
        let message = format!("a record from {from} on is damaged: {reason}");
        Error::new(ErrorKind::Corrupt, message).into()
    }

    pub(super) fn removed() -> Self {
        let message = "the messages at this offset were removed; read from offset=-1 on";
        Self::new(StatusCode::GONE, "removed", message)
    }

    /// Returns the problem of an offset that is not in a stream. The protocol has 404 for a missing stream only.
    fn outside(offset: Offset, bounds: Bounds) -> Self {
        let message = "the stream does not have this offset yet, or was cut or created again; read from offset=-1 or \
                       offset=now on";
        let problem = match offset < bounds.lowest_offset {
            true => Self::removed(),
            false => Self::new(StatusCode::CONFLICT, "offset_out_of_range", message),
        };
        let bounds = Some(bounds);
        Self { bounds, ..problem }
    }

    pub(super) fn stopping() -> Self {
        let message = "the server is stopping; use another one, or try again in a second";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "stopping", message)
    }

    pub(super) fn no_such_producer() -> Self {
        let message = "the log remembers no record of this producer; append its first record";
        Self::new(StatusCode::NOT_FOUND, "producer_not_found", message)
    }

    pub(super) fn method_not_allowed(method: &Method) -> Self {
        let message = format!(
            "{method} is not supported at this path; the Allow header lists the methods that are"
        );
        Self::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "method_not_allowed",
            message,
        )
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let status = match error.kind() {
            ErrorKind::InvalidArgument => StatusCode::BAD_REQUEST,
            ErrorKind::OffsetOutOfRange | ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::Refused => StatusCode::FORBIDDEN,
            ErrorKind::Gap => StatusCode::GONE,
            ErrorKind::Full => StatusCode::INSUFFICIENT_STORAGE,
            ErrorKind::Unsupported => StatusCode::NOT_IMPLEMENTED,
            ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            ErrorKind::Conflict | ErrorKind::SequenceConflict => StatusCode::CONFLICT,
            ErrorKind::Poisoned
            | ErrorKind::Trapped
            | ErrorKind::Locked
            | ErrorKind::Closed
            | ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self {
            conflict: error.conflict(),
            ..Self::new(status, kind_name(error.kind()), error.to_string())
        }
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        let (status, kind, message) = match refusal {
            Refusal::Log(error) => return Self::from(error),
            Refusal::Invalid(message) => return Self::bad_request(message),
            Refusal::Outside { offset, offsets } => {
                let (lowest_offset, next_offset) = (offsets.start, offsets.end);
                return Self::outside(offset, Bounds { lowest_offset, next_offset });
            }
            Refusal::NoSuchStream => (
                StatusCode::NOT_FOUND,
                "not_found",
                "there is no such stream; create it with PUT /v1/stream/NAME".to_owned(),
            ),
            Refusal::Deleted => (
                StatusCode::GONE,
                "deleted",
                "the stream was deleted; its forks can still be read".to_owned(),
            ),
            Refusal::NameInUse => (
                StatusCode::CONFLICT,
                "deleted",
                "the stream was deleted but still has forks; its name is free again once they are deleted"
                    .to_owned(),
            ),
            Refusal::Differs => (
                StatusCode::CONFLICT,
                "exists",
                "there is a stream of this name with another type, expiry, retention, origin or state; choose another \
                 name"
                    .to_owned(),
            ),
            Refusal::ContentType(own) => (
                StatusCode::CONFLICT,
                "content_type",
                format!("the stream has the type {own}; send messages with the header `Content-Type: {own}`"),
            ),
            Refusal::Closed { .. } => (
                StatusCode::CONFLICT,
                "closed",
                "the stream is closed and takes no more messages".to_owned(),
            ),
            Refusal::OldEpoch { epoch } => (
                StatusCode::FORBIDDEN,
                "old_epoch",
                format!("the producer has begun epoch {epoch}; stop this instance of it"),
            ),
            Refusal::ProducerGap { expected, .. } => (
                StatusCode::CONFLICT,
                "producer_gap",
                format!("the producer's next sequence is {expected}; first send the requests that are missing"),
            ),
            Refusal::StreamSeq => (
                StatusCode::CONFLICT,
                "stream_seq",
                "Stream-Seq is not higher than that of the last append; read the stream and try again".to_owned(),
            ),
            Refusal::StreamFull { bytes_max } => (
                StatusCode::INSUFFICIENT_STORAGE,
                "stream_full",
                format!(
                    "the stream has reached its limit of {bytes_max} bytes; remove old messages with DELETE \
                     /v1/records/NAME?before=OFFSET, or raise `proglog serve --stream-bytes-max`"
                ),
            ),
            Refusal::DiskFull => (
                StatusCode::INSUFFICIENT_STORAGE,
                "disk_full",
                "the server's disk is nearly full, so streams take no appends; free some space".to_owned(),
            ),
        };
        Self::new(status, kind, message)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        #[derive(Serialize)]
        struct ProblemJson<'a> {
            error: &'a str,
            kind: &'a str,
            #[serde(flatten)]
            conflict: Option<ConflictJson>,
            #[serde(flatten)]
            bounds: Option<Bounds>,
        }
        let mut response = json(
            self.status,
            &ProblemJson {
                error: &self.message,
                kind: self.kind,
                conflict: self.conflict.map(ConflictJson::from),
                bounds: self.bounds,
            },
        );
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if self.status == StatusCode::UNAUTHORIZED {
            // Browsers ask their user for a login only if `Basic` is offered, in a header of its own.
            for offered in ["Basic realm=\"proglog\", charset=\"UTF-8\"", "Bearer"] {
                let offered = HeaderValue::from_static(offered);
                response
                    .headers_mut()
                    .append(header::WWW_AUTHENTICATE, offered);
            }
        }
        response
    }
}
