//! Serves streams at `/v1/stream/{name}`, using the open Durable Streams protocol.
//!
//! The protocol is described at <https://github.com/durable-streams/durable-streams/blob/main/PROTOCOL.md>.

mod append;
mod broadcast;
mod cache;
mod changes;
mod events;
mod follow;
mod formats;
mod list;
mod notice;
mod read;
mod request;
pub(super) mod summaries;

use std::sync::Arc;

use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};

use self::request::{create_request, cursor_bytes};
pub(super) use self::{
    append::append,
    broadcast::Groups,
    cache::expected_ends,
    changes::changes,
    follow::{follow, follow_listed},
    list::list,
    read::read,
    request::{cursor_text, parse_cursor},
};
use super::{call::Call, clustered, conditions, forwarded, headers::set};
use crate::{
    ErrorKind, Outcome, ServerError,
    access::{LogName, Right},
    limits::tenant,
    log::{Bounds, Chunk, Cursor, Need},
    metadata::config::{OwnerKey, is_reserved, media_type},
    streams::Stream,
};

/// Whether a header occurs in requests, responses or both.
#[derive(PartialEq, Eq)]
pub(super) enum SentIn {
    Request,
    Response,
    Both,
}

/// Defines a constant for each header of the protocol, and lists them all for CORS.
macro_rules! headers {
    ($($constant:ident $name:literal $sent_in:ident;)*) => {
        $(const $constant: HeaderName = HeaderName::from_static($name);)*
        pub(super) const HEADERS: &[(&str, SentIn)] = &[$(($name, SentIn::$sent_in)),*];
    };
}

headers! {
    NEXT_OFFSET       "stream-next-offset"       Response;
    UP_TO_DATE        "stream-up-to-date"        Response;
    CLOSED            "stream-closed"            Both;
    CURSOR            "stream-cursor"            Response;
    SEQ               "stream-seq"               Request;
    TTL               "stream-ttl"               Both;
    EXPIRES_AT        "stream-expires-at"        Both;
    RETAIN_BYTES      "stream-retain-bytes"      Both;
    RETAIN_SECONDS    "stream-retain-seconds"    Both;
    COMPACT           "stream-compact"           Both;
    TOMBSTONE_SECONDS "stream-tombstone-seconds" Both;
    FORKED_FROM       "stream-forked-from"       Request;
    FORK_OFFSET       "stream-fork-offset"       Request;
    FORK_SUB_OFFSET   "stream-fork-sub-offset"   Request;
    SSE_DATA_ENCODING "stream-sse-data-encoding" Response;
    PRODUCER_ID       "producer-id"              Request;
    PRODUCER_EPOCH    "producer-epoch"           Both;
    PRODUCER_SEQ      "producer-seq"             Both;
    EXPECTED_SEQ      "producer-expected-seq"    Response;
    RECEIVED_SEQ      "producer-received-seq"    Response;
    LAST_EVENT_ID     "last-event-id"            Request;
}

/// How many offsets were removed before a named reader read them.
pub(super) const SKIPPED: HeaderName = HeaderName::from_static("stream-skipped");
const NOSNIFF: HeaderName = header::X_CONTENT_TYPE_OPTIONS;
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");
const TRUE: HeaderValue = HeaderValue::from_static("true");

pub(super) async fn create(mut call: Call) -> Outcome<Response> {
    let body = call.records_body().await?;
    check_reserved(&call)?;
    call.check_stored_headers()?;
    let mut create = create_request(&call.head.headers)?;
    if create.retention.compact_tombstone_seconds.is_some()
        && !call.server.streams.home().backend.can_rewrite()
    {
        let message =
            "NATS cannot compact a stream; leave out Stream-Compact, and store summaries instead";
        return Err(ServerError::protocol(501, "unsupported", message));
    }
    let source = create.fork.as_ref().map(|fork| &fork.name);
    source
        .map(|name| call.require(Right::Read, LogName::Stream(name)))
        .transpose()?;
    let author = call.author()?;
    // If the new stream records authors, a fork needs `admin`: the inherited records may name any author, or none.
    if source.is_some() && author.is_some() && call.require(Right::Admin, call.log_name()).is_err()
    {
        let message = "a user needs the right `admin` to create a stream with authors as a fork; let the backend create it";
        return Err(ServerError::protocol(403, "forbidden", message));
    }
    let is_json = match (&create.content_type, source) {
        (Some(given), _) => media_type(given) == "application/json",
        (None, Some(source)) => {
            let _pin = call.server.streams.pin(source);
            clustered::confirm(&call.server, source, Need::end()).await?;
            (call.server.streams.get(source)).is_ok_and(|it| it.is_json)
        }
        (None, None) => false,
    };
    let (messages, mut memory) = call
        .parse(body, is_json, move |body| append::messages(body, is_json))
        .await?;
    if call.is_checked() {
        let about = serde_json::json!({
            "action": if source.is_some() { "fork" } else { "create" },
            "source": source,
            "content_type": create.content_type,
            "closed": create.is_closed,
            "expiry": create.expiry,
            "retention": create.retention,
        });
        let approval = call.approve(about, messages.clone(), &mut memory).await;
        create.objection = approval.err();
    }
    create.messages = messages;
    create.messages.author = author;
    create.owner = tenant::key().map(OwnerKey);
    let name = call.name().to_owned();
    let (streams, threads) = (
        Arc::clone(&call.server.streams),
        Arc::clone(&call.server.calls),
    );
    let created = streams.create(name, create, memory, threads);
    let (stream, bounds, is_new) = created.await?;
    let mut headers = describe(&stream, &bounds);
    if !is_new && conditions::is_known(&call.head.headers, "*") {
        let message = "the stream exists, and If-None-Match forbids that; choose another name";
        return Err(ServerError::protocol(412, "exists", message));
    }
    if !is_new {
        return Ok(headers.into_response());
    }
    set(&mut headers, header::LOCATION, forwarded::url(&call.head));
    Ok((StatusCode::CREATED, headers).into_response())
}

/// Returns the stream that the path names.
fn stream_of(call: &Call) -> Outcome<Arc<Stream>> {
    call.stream()
        .or_else(|error| check_reserved(call).and(Err(error)))
}

/// Refuses a path that the protocol reserves, unless a stream already has that name.
fn check_reserved(call: &Call) -> Outcome<()> {
    if is_reserved(call.name()) && matches!(call.stream(), Err(ServerError::NoSuchStream)) {
        let message = "paths below __ds are reserved for subscriptions, which this server does not have; \
                       follow streams with /v1/follow, or choose another name for a stream";
        return Err(ServerError::protocol(501, "unsupported", message));
    }
    Ok(())
}

pub(super) async fn delete(call: Call) -> Outcome<Response> {
    let ends = expected_ends(&call.head.headers);
    // A deletion confirms its stream itself. Only these two checks need that earlier.
    if ends.is_err() || is_reserved(call.name()) {
        match super::clustered::confirm(&call.server, call.name(), Need::end()).await {
            Err(error) if error.log_kind() == Some(ErrorKind::Corrupt) => {}
            confirmed => confirmed?,
        }
    }
    check_reserved(&call)?;
    // Report a missing stream in preference to an invalid condition.
    let ends = ends.or_else(|error| call.stream().and(Err(error)))?;
    let name = call.name().to_owned();
    let streams = Arc::clone(&call.server.streams);
    streams.delete(name, ends, &call.server.calls).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(super) async fn head(call: Call) -> Outcome<Response> {
    let stream = stream_of(&call)?;
    let bounds = stream.log().bounds().await?;
    let mut headers = describe(&stream, &bounds);
    let etag = cache::etag(&bounds, bounds.lowest, bounds.end(), "");
    let status = match conditions::is_unmodified(&call.head.headers, &etag)? {
        true => StatusCode::NOT_MODIFIED,
        false => StatusCode::OK,
    };
    set(&mut headers, header::ETAG, etag);
    let config = stream.current();
    let (expiry, retention) = (&config.expiry, &config.retention);
    for (name, number) in [
        (TTL, expiry.ttl_seconds),
        (RETAIN_BYTES, retention.retain_bytes),
        (RETAIN_SECONDS, retention.retain_seconds),
        (TOMBSTONE_SECONDS, retention.compact_tombstone_seconds),
    ] {
        headers.extend(number.map(|number| (name, number.into())));
    }
    let by_key = (COMPACT, HeaderValue::from_static("key"));
    headers.extend(retention.compact_tombstone_seconds.map(|_| by_key));
    if let Some(time) = &expiry.expires_at {
        set(&mut headers, EXPIRES_AT, time);
    }
    Ok((status, headers).into_response())
}

/// Returns the response headers that report a stream's content type and end offset.
fn describe(stream: &Stream, bounds: &Bounds) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let content_type = &stream.config.content_type;
    set(&mut headers, header::CONTENT_TYPE, content_type);
    let end = bounds.lives.cursor(bounds.end());
    add_next(&mut headers, end, bounds.closed_at.is_some());
    headers
}

pub(super) fn add_next(headers: &mut HeaderMap, next: Cursor, is_closed: bool) {
    set(headers, NEXT_OFFSET, &cursor_bytes(next)[..]);
    if is_closed {
        headers.insert(CLOSED, TRUE);
    }
}

pub(super) fn add_skipped(headers: &mut HeaderMap, chunk: &Chunk) {
    headers.extend((chunk.skipped > 0).then(|| (SKIPPED, chunk.skipped.into())));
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
/// scripts or read other data from this server. The empty answer to an append gets only `nosniff`, as required.
pub(super) fn add_security_headers(headers: &mut HeaderMap, is_empty: bool) {
    headers.insert(NOSNIFF, const { HeaderValue::from_static("nosniff") });
    if is_empty {
        return;
    }
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        const { HeaderValue::from_static("sandbox; default-src 'none'") },
    );
    headers.insert(
        RESOURCE_POLICY,
        const { HeaderValue::from_static("same-origin") },
    );
}
