//! Renders an error as JSON, `{"error":"…","kind":"…"}`, with the headers that help a client to continue.

use axum::{
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use proglog::Offset;
use serde::Serialize;

use super::{ConflictJson, durable, json_line, json_response, kind_name, records, unpack::CODINGS};
use crate::{ErrorKind, ServerError};

/// The limit for a message. It may quote the request, and the memory budget does not count error responses.
const MESSAGE_BYTES_MAX: usize = 8 << 10;

impl ServerError {
    pub(crate) fn status_and_kind(&self) -> (u16, &'static str) {
        match self {
            Self::Log(error) | Self::NoSuchRecord { error, .. } | Self::Damaged { error, .. } => {
                (status_of(error.kind()), kind_name(error.kind()))
            }
            Self::Invalid(_) => (400, "bad_request"),
            // Reuse `invalid_argument`: older replicas treat a record as rejected only if they know the error kind.
            Self::Refused { .. } => (400, "invalid_argument"),
            Self::OldEpoch { .. } => (403, "old_epoch"),
            Self::NoSuchStream => (404, "not_found"),
            Self::NoSuchReader => (404, "reader_not_found"),
            Self::NoSuchProducer => (404, "producer_not_found"),
            Self::UnknownOffset { .. } => (409, "offset_out_of_range"),
            Self::NameInUse => (409, "deleted"),
            Self::Exists => (409, "exists"),
            Self::ContentType(_) | Self::NotJson(_) => (409, "content_type"),
            Self::Closed { .. } => (409, "closed"),
            Self::ProducerGap { .. } => (409, "producer_gap"),
            Self::StreamSeq => (409, "stream_seq"),
            Self::Removed { .. } => (410, "removed"),
            Self::Deleted => (410, "deleted"),
            Self::NotAtEnd { .. } => (412, "conflict"),
            Self::TooManyRequests { .. } => (429, "too_many_requests"),
            Self::Bug => (500, "bug"),
            Self::Busy | Self::Leaving(_) | Self::Outdated(_) => (503, "busy"),
            Self::Stopping => (503, "stopping"),
            Self::StreamFull { .. } => (507, "stream_full"),
            Self::DiskFull => (507, "disk_full"),
            Self::Protocol { status, kind, .. } => (*status, kind),
        }
    }

    pub(super) fn to_json(&self) -> Vec<u8> {
        #[derive(Serialize)]
        struct ErrorJson {
            error: String,
            kind: &'static str,
            #[serde(skip_serializing_if = "Option::is_none")]
            reason: Option<String>,
            #[serde(flatten)]
            conflict: Option<ConflictJson>,
            #[serde(flatten)]
            offsets: Option<OffsetsJson>,
        }
        #[derive(Serialize)]
        struct OffsetsJson {
            lowest_offset: Offset,
            next_offset: Offset,
        }
        let (conflict, offsets) = match self {
            Self::Log(error) => (error.conflict().map(ConflictJson::from), None),
            Self::NoSuchRecord { offsets, .. }
            | Self::Removed { offsets }
            | Self::UnknownOffset { offsets } => (None, Some(offsets)),
            _ => (None, None),
        };
        let offsets = offsets.map(|it| OffsetsJson {
            lowest_offset: it.start,
            next_offset: it.end,
        });
        let (mut error, (_, kind)) = (self.to_string(), self.status_and_kind());
        if error.len() > MESSAGE_BYTES_MAX {
            let kept = MESSAGE_BYTES_MAX / 2;
            let [from, to] = [kept, error.len() - kept].map(|it| error.floor_char_boundary(it));
            error.replace_range(from..to, "…");
        }
        json_line(&ErrorJson {
            error,
            kind,
            reason: match self {
                Self::Refused { reason, .. } => Some(reason.clone()),
                _ => None,
            },
            conflict,
            offsets,
        })
        .unwrap_or_default()
    }
}

fn status_of(kind: ErrorKind) -> u16 {
    match kind {
        ErrorKind::InvalidArgument => 400,
        ErrorKind::Refused => 403,
        ErrorKind::OffsetOutOfRange | ErrorKind::NotFound => 404,
        ErrorKind::Conflict | ErrorKind::SequenceConflict => 409,
        ErrorKind::Gap => 410,
        ErrorKind::TooLarge => 413,
        ErrorKind::Unsupported => 501,
        ErrorKind::Poisoned
        | ErrorKind::Trapped
        | ErrorKind::Locked
        | ErrorKind::Closed
        | ErrorKind::Unavailable => 503,
        ErrorKind::Full => 507,
        _ => 500,
    }
}

impl IntoResponse for ServerError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status_and_kind().0)
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = json_response(status, self.to_json().into());
        let headers = response.headers_mut();
        durable::add_error_headers(headers, &self);
        if let Self::Damaged { next, .. } = self {
            headers.insert(records::NEXT_OFFSET, next.offset.0.into());
        }
        if status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if let Self::TooManyRequests { seconds, .. } = self {
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
        if self.status_and_kind().1 == "content_encoding" {
            headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static(CODINGS));
        }
        if status == StatusCode::UNAUTHORIZED {
            // Browsers ask their user for a login only if `Basic` is offered, in a header of its own.
            for offered in ["Basic realm=\"proglog\", charset=\"UTF-8\"", "Bearer"] {
                headers.append(header::WWW_AUTHENTICATE, HeaderValue::from_static(offered));
            }
        }
        response
    }
}
