//! The validators of a stream's messages, and how long caches may keep them.

use std::sync::atomic::Ordering::Relaxed;

use axum::http::{HeaderMap, HeaderValue, header};
use proglog::Offset;

use super::{cursor_text, parse_cursor};
use crate::{
    Outcome,
    http::{call::Call, conditions::tags, cors::add_vary},
    served::{Bounds, Cursor},
};

/// Returns the ETag of the messages in a range. It changes when messages are removed, when the stream is created again,
/// and with the headers that say whether more follow: a cache keeps those after a 304. `form` tells apart the forms of
/// the same messages.
pub(super) fn etag(bounds: &Bounds, from: Offset, to: Offset, form: &str) -> String {
    let place = match bounds.closed_at {
        _ if to < bounds.end() => "part",
        Some(_) => "closed",
        None => "end",
    };
    let (content, to) = (bounds.revision, bounds.lives.cursor(to));
    format!("\"{content:x}-{from}-{}-{place}{form}\"", cursor_text(to))
}

/// Returns the ends that `If-Match` allows. The header has offsets, or the ETags of answers that
/// ended there.
pub(in crate::http) fn expected_ends(request: &HeaderMap) -> Outcome<Option<Vec<Cursor>>> {
    if !request.contains_key(header::IF_MATCH) {
        return Ok(None);
    }
    let mut ends = Vec::new();
    for tag in tags(request, header::IF_MATCH) {
        match tag.strip_prefix('"').map(|it| it.trim_end_matches('"')) {
            _ if tag == "*" => return Ok(None),
            _ if tag.starts_with("W/\"") => {}
            Some(tag) => ends.extend(parse_cursor(tag.split('-').nth(2).unwrap_or(tag)).ok()),
            None => ends.push(parse_cursor(tag)?),
        }
    }
    Ok(Some(ends))
}

/// Lets caches use an answer without asking again, for `--cache-seconds` but at most `seconds_max`. Returns `false` if
/// that is 0.
pub(super) fn allow_reuse(call: &Call, seconds_max: u32, headers: &mut HeaderMap) -> bool {
    let seconds = call.server.cache_seconds.load(Relaxed).min(seconds_max);
    if seconds == 0 {
        return false;
    }
    let scope = match call.server.tokens {
        Some(_) => {
            // The next user of a browser must not get this user's answers.
            add_vary(headers, header::AUTHORIZATION.into());
            "private"
        }
        None => "public",
    };
    let control = HeaderValue::try_from(format!("{scope}, max-age={seconds}"));
    headers.extend(control.map(|it| (header::CACHE_CONTROL, it)));
    true
}
