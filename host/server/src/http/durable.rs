//! Serves streams at `/v1/stream/{name}`, using the open Durable Streams protocol.
//!
//! The protocol is described at <https://github.com/durable-streams/durable-streams/blob/main/PROTOCOL.md>.

mod append;
mod broadcast;
mod events;
mod follow;
mod notice;
mod read;
mod request;

use std::{num::NonZero, sync::Arc};

use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header},
    response::{IntoResponse, Response},
};
use proglog::Offset;
use serde::Serialize;
use tower_http::cors::CorsLayer;

use self::request::{create_request, cursor_bytes, cursor_text};
pub(super) use self::{
    append::append,
    broadcast::Groups,
    follow::{follow, follow_listed},
    read::read,
    request::parse_cursor,
};
use super::{call::Call, json, records, serve::Encrypted};
use crate::{
    Outcome, ServerError,
    access::{LogName, Right},
    served::{Bounds, Chunk, Cursor},
    streams::{Stream, media_type},
};

const NEXT_OFFSET: HeaderName = HeaderName::from_static("stream-next-offset");
const UP_TO_DATE: HeaderName = HeaderName::from_static("stream-up-to-date");
const CLOSED: HeaderName = HeaderName::from_static("stream-closed");
const CURSOR: HeaderName = HeaderName::from_static("stream-cursor");
const SEQ: HeaderName = HeaderName::from_static("stream-seq");
const TTL: HeaderName = HeaderName::from_static("stream-ttl");
const EXPIRES_AT: HeaderName = HeaderName::from_static("stream-expires-at");
const RETAIN_BYTES: HeaderName = HeaderName::from_static("stream-retain-bytes");
const RETAIN_SECONDS: HeaderName = HeaderName::from_static("stream-retain-seconds");
const FORKED_FROM: HeaderName = HeaderName::from_static("stream-forked-from");
const FORK_OFFSET: HeaderName = HeaderName::from_static("stream-fork-offset");
const FORK_SUB_OFFSET: HeaderName = HeaderName::from_static("stream-fork-sub-offset");
const SKIPPED: HeaderName = HeaderName::from_static("stream-skipped");
const SSE_DATA_ENCODING: HeaderName = HeaderName::from_static("stream-sse-data-encoding");
const PRODUCER_ID: HeaderName = HeaderName::from_static("producer-id");
const PRODUCER_EPOCH: HeaderName = HeaderName::from_static("producer-epoch");
const PRODUCER_SEQ: HeaderName = HeaderName::from_static("producer-seq");
const EXPECTED_SEQ: HeaderName = HeaderName::from_static("producer-expected-seq");
const RECEIVED_SEQ: HeaderName = HeaderName::from_static("producer-received-seq");
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
const NOSNIFF: HeaderName = HeaderName::from_static("x-content-type-options");
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");
const TRUE: HeaderValue = HeaderValue::from_static("true");

pub(super) async fn create(mut call: Call) -> Outcome<Response> {
    let body = call.records_body().await?;
    let mut create = create_request(&call.head.headers)?;
    let source = create.fork.as_ref().map(|fork| &fork.name);
    source
        .map(|name| call.require(Right::Read, LogName::Stream(name)))
        .transpose()?;
    let is_json = match (&create.content_type, source) {
        (Some(given), _) => media_type(given) == "application/json",
        (None, Some(source)) => call
            .server
            .streams()?
            .get(source)
            .is_ok_and(|it| it.is_json),
        (None, None) => false,
    };
    let (messages, memory) = call
        .parse(body, is_json, move |body| append::messages(body, is_json))
        .await?;
    create.messages = messages;
    let name = call.param("name").to_owned();
    let (streams, threads) = (
        Arc::clone(call.server.streams()?),
        Arc::clone(&call.server.calls),
    );
    let created = streams.create(name, create, memory, threads);
    let (stream, bounds, is_new) = created.await?;
    let mut headers = describe(&stream, &bounds);
    if !is_new {
        return Ok(headers.into_response());
    }
    let host = call
        .head
        .headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    let scheme = if call.head.extensions.get::<Encrypted>().is_some() {
        "https"
    } else {
        "http"
    };
    let location = format!(
        "{scheme}://{}{}",
        host.unwrap_or("localhost"),
        call.head.uri.path()
    );
    headers.extend(HeaderValue::from_str(&location).map(|url| (header::LOCATION, url)));
    Ok((StatusCode::CREATED, headers).into_response())
}

pub(super) async fn delete(call: Call) -> Outcome<Response> {
    let name = call.param("name").to_owned();
    call.with_streams(move |streams| streams.delete(&name))
        .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(super) async fn head(call: Call) -> Outcome<Response> {
    let stream = call.stream()?;
    let bounds = stream.log().bounds().await?;
    let mut headers = describe(&stream, &bounds);
    headers.insert(
        header::ETAG,
        etag(&stream, &bounds, Offset(0), bounds.end()),
    );
    let (expiry, retention) = (&stream.config.expiry, &stream.config.retention);
    for (name, number) in [
        (TTL, expiry.ttl_seconds),
        (RETAIN_BYTES, retention.retain_bytes),
        (RETAIN_SECONDS, retention.retain_seconds),
    ] {
        headers.extend(number.map(|number| (name, number.into())));
    }
    headers.extend(
        expiry
            .expires_at
            .as_ref()
            .and_then(|at| Some((EXPIRES_AT, at.parse().ok()?))),
    );
    Ok(headers.into_response())
}

pub(super) async fn list(call: Call) -> Outcome<Response> {
    #[derive(Serialize)]
    struct Listed<'a> {
        name: &'a str,
        content_type: &'a str,
        /// `None` until the stream is first used.
        #[serde(skip_serializing_if = "Option::is_none")]
        next_offset: Option<Offset>,
        #[serde(skip_serializing_if = "Option::is_none")]
        is_closed: Option<bool>,
        /// How many requests are waiting for new messages of this stream.
        waiting: usize,
    }
    #[derive(Serialize)]
    struct List<'a> {
        streams: Vec<Listed<'a>>,
        /// The number of streams that are not listed because they cannot be read.
        #[serde(skip_serializing_if = "Option::is_none")]
        damaged: Option<NonZero<usize>>,
    }
    let (all, visible) = (call.server.streams()?.list(), call.visibility());
    let streams = all
        .iter()
        .filter(|it| visible(&it.config.name))
        .map(|stream| {
            let bounds = stream.known_bounds();
            Listed {
                name: &stream.config.name,
                content_type: &stream.config.content_type,
                next_offset: bounds.as_ref().map(Bounds::end),
                is_closed: bounds.map(|it| it.closed_at.is_some()),
                waiting: stream.awake_log().map_or(0, |it| it.waiting()),
            }
        });
    json(&List {
        streams: streams.collect(),
        damaged: NonZero::new(call.server.streams()?.damaged_count()),
    })
}

/// Returns the response headers that report a stream's content type and end offset.
fn describe(stream: &Stream, bounds: &Bounds) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.extend(
        stream
            .config
            .content_type
            .parse()
            .map(|value| (header::CONTENT_TYPE, value)),
    );
    add_next(
        &mut headers,
        bounds.lives.cursor(bounds.end()),
        bounds.closed_at.is_some(),
    );
    headers
}

fn add_next(headers: &mut HeaderMap, next: Cursor, is_closed: bool) {
    if let Ok(next) = HeaderValue::from_bytes(&cursor_bytes(next)) {
        headers.insert(NEXT_OFFSET, next);
    }
    if is_closed {
        headers.insert(CLOSED, TRUE);
    }
}

pub(super) fn add_skipped(headers: &mut HeaderMap, chunk: &Chunk) {
    headers.extend((chunk.skipped > 0).then(|| (SKIPPED, chunk.skipped.into())));
}

/// Returns the ETag for a range of messages. The tag changes when the stream is closed or created again, and when
/// messages are removed.
fn etag(stream: &Stream, bounds: &Bounds, from: Offset, to: Offset) -> HeaderValue {
    let closed = if bounds.closed_at.is_some_and(|end| to >= end) {
        "-closed"
    } else {
        ""
    };
    let tag = format!(
        "\"{:x}-{from}-{to}{closed}\"",
        stream.config.id ^ bounds.revision
    );
    tag.parse().unwrap_or(HeaderValue::from_static("\"\""))
}

/// Adds the headers that the protocol defines for an error.
pub(super) fn add_error_headers(headers: &mut HeaderMap, error: &ServerError) {
    match *error {
        ServerError::Closed { next } => add_next(headers, next, true),
        ServerError::NotAtEnd { next } | ServerError::Damaged { next, .. } => {
            add_next(headers, next, false)
        }
        ServerError::OldEpoch { epoch } => headers.extend([(PRODUCER_EPOCH, epoch.into())]),
        ServerError::ProducerGap { expected, received } => headers.extend([
            (EXPECTED_SEQ, expected.into()),
            (RECEIVED_SEQ, received.into()),
        ]),
        _ => {}
    }
}

/// Adds headers that sandbox the response. Messages are untrusted, so a browser that opens them as a page must not run
/// scripts or read other data from this server.
pub(super) fn add_security_headers(headers: &mut HeaderMap) {
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        const { HeaderValue::from_static("sandbox; default-src 'none'") },
    );
    headers.insert(NOSNIFF, const { HeaderValue::from_static("nosniff") });
    headers.insert(
        RESOURCE_POLICY,
        const { HeaderValue::from_static("same-origin") },
    );
}

/// Allows the methods and headers that cross-origin pages need to use streams.
pub(super) fn cors(cors: CorsLayer) -> CorsLayer {
    cors.allow_methods([
        Method::GET,
        Method::HEAD,
        Method::POST,
        Method::PUT,
        Method::DELETE,
    ])
    .allow_headers([
        header::CONTENT_TYPE,
        header::AUTHORIZATION,
        header::IF_MATCH,
        header::IF_NONE_MATCH,
        LAST_EVENT_ID,
        SEQ,
        TTL,
        EXPIRES_AT,
        RETAIN_BYTES,
        RETAIN_SECONDS,
        CLOSED,
        FORKED_FROM,
        FORK_OFFSET,
        FORK_SUB_OFFSET,
        PRODUCER_ID,
        PRODUCER_EPOCH,
        PRODUCER_SEQ,
    ])
    .expose_headers([
        header::ETAG,
        header::LOCATION,
        NEXT_OFFSET,
        records::NEXT_OFFSET,
        SKIPPED,
        UP_TO_DATE,
        CLOSED,
        CURSOR,
        TTL,
        EXPIRES_AT,
        RETAIN_BYTES,
        RETAIN_SECONDS,
        SSE_DATA_ENCODING,
        PRODUCER_EPOCH,
        PRODUCER_SEQ,
        EXPECTED_SEQ,
        RECEIVED_SEQ,
    ])
}
