//! HTTP caching of a stream's messages: entity tags, `Cache-Control` and cache cursors.

use std::time::SystemTime;

use axum::http::{HeaderMap, header};
use proglog::Offset;

use super::{cursor_text, parse_cursor};
use crate::{
    Outcome,
    http::{
        call::Call,
        headers::{add_vary, elements, set},
    },
    log::{Bounds, Cursor},
};

/// A cache cursor is the number of intervals of this length since 9 October 2024.
const CURSOR_SECONDS: u64 = 20;
const CURSORS_SINCE: u64 = 1_728_432_000;

/// Returns the ETag of the messages in a range. It changes when messages are removed or the stream is recreated. It
/// also covers the headers that say whether more messages follow, because a cache keeps those after a 304. `form`
/// distinguishes representations of the same messages.
pub(super) fn etag(bounds: &Bounds, from: Offset, to: Offset, form: &str) -> String {
    let place = match bounds.closed_at {
        _ if to < bounds.end() => "part",
        Some(_) => "closed",
        None => "end",
    };
    let (content, to) = (bounds.revision, bounds.lives.cursor(to));
    format!("\"{content:x}-{from}-{}-{place}{form}\"", cursor_text(to))
}

/// Parses `If-Match` into the cursors at which the stream may end. Accepts offsets and the entity tags of reads.
pub(in crate::http) fn expected_ends(request: &HeaderMap) -> Outcome<Option<Vec<Cursor>>> {
    if !request.contains_key(header::IF_MATCH) {
        return Ok(None);
    }
    let mut ends = Vec::new();
    for tag in elements(request, header::IF_MATCH) {
        match tag.strip_prefix('"').map(|it| it.trim_end_matches('"')) {
            _ if tag == "*" => return Ok(None),
            _ if tag.starts_with("W/\"") => {}
            Some(tag) => ends.extend(parse_cursor(tag.split('-').nth(2).unwrap_or(tag)).ok()),
            None => ends.push(parse_cursor(tag)?),
        }
    }
    Ok(Some(ends))
}

/// Sets `max-age` to `--cache-seconds`, capped at `seconds_max`. If the result is 0, sets nothing and returns `false`.
pub(super) fn allow_reuse(call: &Call, seconds_max: u32, headers: &mut HeaderMap) -> bool {
    let seconds = call.server.options.cache_seconds.min(seconds_max);
    if seconds == 0 {
        return false;
    }
    let scope = match call.server.tokens {
        Some(_) => {
            // Vary by token, so that the next user of the browser does not get this user's cached responses.
            add_vary(headers, header::AUTHORIZATION.into());
            "private"
        }
        None => "public",
    };
    let control = format!("{scope}, max-age={seconds}");
    set(headers, header::CACHE_CONTROL, control);
    true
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
