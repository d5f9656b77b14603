//! Reads the messages of a stream, either at once or by long polling.

use std::time::Duration;

use axum::{
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};

use super::{
    CURSOR, TRUE, UP_TO_DATE, add_next, add_skipped,
    cache::{allow_reuse, cache_cursor, etag},
    events::events,
    formats::Concatenated,
    request::parse_start,
    stream_of,
};
use crate::{
    Outcome, ServerError,
    http::{LINES, call::Call, compress::Coding, conditions, headers::set, poll, query::Query},
    limits::budget::BUDGET,
    log::{Read, Scope, Start},
};

/// How long a request waits for new messages. Proxies often end a request after a minute.
pub(super) const LONG_POLL: Duration = Duration::from_secs(20);
/// How long a timed-out long poll may be cached: just long enough to answer the requests waiting in the cache.
const TIMEOUT_CACHE_SECONDS: u32 = 2;
pub(in crate::http) async fn read(mut call: Call) -> Outcome<Response> {
    let stream = stream_of(&call)?;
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
    if live.is_some() {
        crate::limits::tenant::follow(1)?;
    }
    let is_now = start == Some(Start::End);
    // Only fixed starts can be cached. A read without a start may be a HEAD that a cache has turned into a GET.
    let is_fixed = matches!(start, Some(Start::Beginning | Start::At(_)));
    let mut read = Read {
        start: start.unwrap_or(Start::Beginning),
        scope: Scope::Messages,
        bytes_max: Read::BYTES_MAX,
        wait: Duration::ZERO,
    };
    match live.as_deref() {
        // Allow a larger response: some clients read once from the beginning and never ask for more.
        None if read.start == Start::Beginning => {
            let bytes = call.server.options.catch_up_bytes_max;
            read.bytes_max = bytes.min(BUDGET.responses(bytes).size).max(Read::BYTES_MAX);
        }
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
        true if prefers_lines => Concatenated::Lines,
        true => Concatenated::Array,
        false => Concatenated::Bytes,
    };
    if live.is_some() {
        call.forget_headers();
    }
    let (log, caller) = (stream.log(), call.caller.as_deref());
    let (chunk, body) = poll::read(caller, &log, read, &call.server.stopping, join).await?;
    let mut headers = HeaderMap::new();
    add_next(&mut headers, chunk.next, chunk.is_last());
    add_skipped(&mut headers, &chunk);
    headers.extend(chunk.is_at_end().then_some((UP_TO_DATE, TRUE)));
    if live.is_some() {
        headers.insert(CURSOR, cache_cursor(client_cursor).into());
        if chunk.is_empty {
            // Caching an empty response is safe if the client sends `cursor`: its next poll uses a different URL.
            if is_fixed && client_cursor.is_some() && !chunk.is_last() {
                allow_reuse(&call, TIMEOUT_CACHE_SECONDS, &mut headers);
            }
            return Ok((StatusCode::NO_CONTENT, headers).into_response());
        }
    }
    if stream.is_json {
        headers.insert(header::VARY, header::ACCEPT.into());
    }
    let request = &call.head.headers;
    let coding = match live {
        None => Coding::choose(request, &body, &mut headers),
        Some(_) => None,
    };
    let (content_type, form) = match join {
        Concatenated::Lines => (LINES, "-lines"),
        Concatenated::Bytes | Concatenated::Array => (&*stream.config.content_type, ""),
    };
    if !is_now {
        // Never let caches reuse an empty response: the client polls the same URL again.
        if !(is_fixed && !chunk.is_empty && allow_reuse(&call, u32::MAX, &mut headers)) {
            headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        }
        let mut etag = etag(&chunk.bounds, chunk.from, chunk.next.offset, form);
        // Use a weak ETag: the compressed and the plain body differ in their bytes.
        if coding.is_some() {
            etag.insert_str(0, "W/");
        }
        let is_unmodified = conditions::is_unmodified(request, &etag)?;
        set(&mut headers, header::ETAG, etag);
        if is_unmodified {
            return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
        }
    }
    set(&mut headers, header::CONTENT_TYPE, content_type);
    let body = match coding {
        Some(coding) => Box::pin(coding.apply(body, &mut headers)).await,
        None => body,
    };
    Ok((headers, body).into_response())
}
