//! Evaluates `If-Match` and `If-None-Match` as RFC 9110, section 13, defines them.

use axum::http::{HeaderMap, HeaderName, header};

use super::{call::Call, headers::elements};
use crate::{Outcome, ServerError};

/// The condition that the handler of a route evaluates atomically with its change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    /// The handler evaluates none, or changes nothing.
    Nothing,
    /// `If-Match`, if the path names a stream.
    IfMatch,
    /// `If-None-Match: *`.
    IfAbsent,
}

impl Condition {
    /// Refuses a change that has any other condition, because its handler would carry it out regardless.
    /// `If-Unmodified-Since` must be ignored, because no resource has a modification date.
    pub(super) fn refuse_others(self, call: &Call) -> Outcome<()> {
        if call.head.method.is_safe() {
            return Ok(());
        }
        let headers = &call.head.headers;
        let is_ignored = |name: &&HeaderName| match **name {
            header::IF_MATCH => self != Self::IfMatch || call.name().is_empty(),
            header::IF_NONE_MATCH => {
                self != Self::IfAbsent || headers.get_all(*name).iter().any(|it| it != "*")
            }
            _ => false,
        };
        let ignored = headers.keys().find(is_ignored);
        ignored.map_or(Ok(()), |name| Err(cannot_evaluate(name)))
    }
}

pub(super) fn cannot_evaluate(name: &HeaderName) -> ServerError {
    ServerError::invalid(format!(
        "the condition in the header {name} cannot be evaluated for this request, so nothing was changed; leave it out"
    ))
}

/// Returns whether a GET or HEAD must be answered with status 304.
///
/// # Errors
///
/// Status 412 if `If-Match` does not have the tag. That comparison is strong, so a weak tag never matches.
pub(super) fn is_unmodified(request: &HeaderMap, etag: &str) -> Outcome<bool> {
    let is_same = |tag| tag == "*" || tag == etag && !etag.starts_with("W/");
    if request.contains_key(header::IF_MATCH) && !elements(request, header::IF_MATCH).any(is_same) {
        let message = "the answer does not have the tag in If-Match; ask again without that header";
        return Err(ServerError::protocol(412, "conflict", message));
    }
    Ok(is_known(request, etag))
}

/// Returns whether `If-None-Match` has this tag: alone, in a list, marked as weak, or as `*`.
pub(super) fn is_known(request: &HeaderMap, etag: &str) -> bool {
    let opaque = etag.trim_start_matches("W/");
    elements(request, header::IF_NONE_MATCH)
        .any(|it| it == "*" || it.trim_start_matches("W/") == opaque)
}
