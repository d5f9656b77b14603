//! Evaluates `If-Match` and `If-None-Match` as RFC 9110, section 13, defines them.

use axum::http::{HeaderMap, header};

use super::headers::elements;
use crate::{Outcome, ServerError};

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
