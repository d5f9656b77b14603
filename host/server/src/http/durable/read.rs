//! Reads the messages of a stream, either at once or by long polling.

use std::time::{Duration, SystemTime};

use axum::{
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use proglog::Record;

use super::{
    CURSOR, TRUE, UP_TO_DATE, add_next, add_skipped, etag, events::events, request::parse_start,
};
use crate::{
    Outcome, ServerError,
    access::while_valid,
    http::{LINES, call::Call, query::Query},
    served::{Bounds, Chunk, Format, Read, Scope, Start},
};

/// How long a request waits for new messages. Proxies often end a request after a minute.
const LONG_POLL: Duration = Duration::from_secs(20);
/// A cache cursor is the number of intervals of this length since 9 October 2024.
const CURSOR_SECONDS: u64 = 20;
const CURSORS_SINCE: u64 = 1_728_432_000;

/// How the messages of an answer are joined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Joined {
    /// With nothing between them.
    Bytes,
    /// As a JSON array.
    Array,
    /// With a newline after each.
    Lines,
}

pub(in crate::http) async fn read(call: Call) -> Outcome<Response> {
    let stream = call.stream()?;
    let names = ["offset", "since", "last", "reader", "live", "cursor"];
    let mut query = Query::parse_only(call.head.uri.query().unwrap_or_default(), &names)?;
    let offset = query.take("offset").map(|text| parse_start(&text));
    let (start, live) = (
        query.start(offset.transpose()?, &call.owner())?,
        query.take("live"),
    );
    let client_cursor = query.take("cursor").and_then(|it| it.parse().ok());
    if start.is_none() && live.is_some() {
        return Err(ServerError::invalid(
            "a live read needs a start offset; give offset=-1 for the beginning, or offset=now for the end",
        ));
    }
    let is_now = start == Some(Start::End);
    let mut read = Read {
        start: start.unwrap_or(Start::Beginning),
        scope: Scope::Messages,
        bytes_max: Read::BYTES_MAX,
        wait: Duration::ZERO,
    };
    match live.as_deref() {
        None => {}
        Some("long-poll") => read.wait = LONG_POLL,
        Some("sse") => return events(call, stream, read, client_cursor).await,
        Some(_) => {
            return Err(ServerError::invalid(
                "`live` is invalid; give `long-poll` or `sse`",
            ));
        }
    }
    let accept = call.head.headers.get(header::ACCEPT);
    let prefers_lines = accept.is_some_and(|it| it.as_bytes().starts_with(LINES.as_bytes()));
    let join = match stream.is_json {
        true if prefers_lines => Joined::Lines,
        true => Joined::Array,
        false => Joined::Bytes,
    };
    let log = stream.log();
    let found = log.read(read, &call.server.stopping, join);
    let (chunk, body) = while_valid(call.caller.as_deref(), found).await?;
    let mut headers = HeaderMap::new();
    add_next(&mut headers, chunk.next, chunk.is_last());
    add_skipped(&mut headers, &chunk);
    headers.extend(chunk.is_at_end().then_some((UP_TO_DATE, TRUE)));
    if live.is_some() {
        headers.insert(CURSOR, cache_cursor(client_cursor).into());
        if chunk.is_empty {
            return Ok((StatusCode::NO_CONTENT, headers).into_response());
        }
    }
    // Omit the ETag for JSON lines, so that a cache cannot confuse this response with the JSON array form.
    let etag = (join != Joined::Lines)
        .then(|| etag(&stream, &chunk.bounds, chunk.from, chunk.next.offset));
    if let Some(etag) = etag
        .clone()
        .filter(|it| call.head.headers.get(header::IF_NONE_MATCH) == Some(it))
    {
        return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, etag)]).into_response());
    }
    let content_type = if join == Joined::Lines {
        LINES
    } else {
        &stream.config.content_type
    };
    headers.extend(
        content_type
            .parse()
            .map(|value| (header::CONTENT_TYPE, value)),
    );
    headers.extend(
        stream
            .is_json
            .then_some((header::VARY, HeaderValue::from_static("accept"))),
    );
    if !is_now {
        // Make caches revalidate each time: the stream may have grown, or been replaced by another of the same name.
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        headers.extend(etag.map(|etag| (header::ETAG, etag)));
    }
    Ok((headers, body).into_response())
}

impl Format for Joined {
    fn name(self) -> &'static str {
        match self {
            Self::Bytes => "messages",
            Self::Array => "array",
            Self::Lines => "lines of messages",
        }
    }

    #[inline(always)]
    fn add_record(self, record: &Record<&[u8]>, _: &Bounds, body: &mut Vec<u8>) -> Outcome<()> {
        let value = record.value();
        match self {
            // Skip tombstones: a record without a value is not a message.
            _ if value.is_empty() => {}
            Self::Bytes => body.extend_from_slice(value),
            Self::Array => {
                body.push(if body.is_empty() { b'[' } else { b',' });
                body.extend_from_slice(value);
            }
            Self::Lines => {
                // Replace line breaks with spaces. This is safe, because in JSON they occur only between tokens.
                body.extend(value.iter().map(|&byte| match byte {
                    b'\n' | b'\r' => b' ',
                    byte => byte,
                }));
                body.push(b'\n');
            }
        }
        Ok(())
    }

    fn finish(self, _: &Chunk, mut body: Vec<u8>) -> Outcome<Vec<u8>> {
        if self == Self::Array {
            body.extend_from_slice(if body.is_empty() { b"[]" } else { b"]" });
        }
        Ok(body)
    }
}

/// Returns the cache cursor: the number of the current time interval, raised above the client's cursor if necessary.
/// The client's next URL then differs, so a cache cannot repeat the same answer.
pub(super) fn cache_cursor(of_client: Option<u64>) -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let current = now.as_secs().saturating_sub(CURSORS_SINCE) / CURSOR_SECONDS;
    match of_client {
        // Advance by a random step, so that clients that shared a cached answer do not request it again.
        Some(cursor) if cursor >= current => {
            cursor.saturating_add(1 + u64::from(now.subsec_micros()) % 180)
        }
        _ => current,
    }
}
