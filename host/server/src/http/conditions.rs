//! Evaluates `If-Match` and `If-None-Match` as RFC 9110, section 13, defines them, and tells caches what an answer
//! depends on.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::{Outcome, ServerError};

/// Returns whether a GET or HEAD must be answered with status 304.
///
/// # Errors
///
/// Status 412 if `If-Match` does not have the tag. That comparison is strong, so a weak tag never matches.
pub(super) fn is_unmodified(request: &HeaderMap, etag: &str) -> Outcome<bool> {
    let is_same = |tag| tag == "*" || tag == etag && !etag.starts_with("W/");
    if request.contains_key(header::IF_MATCH) && !tags(request, header::IF_MATCH).any(is_same) {
        let message = "the answer does not have the tag in If-Match; ask again without that header";
        return Err(ServerError::protocol(412, "conflict", message));
    }
    Ok(is_known(request, etag))
}

/// Returns whether `If-None-Match` has this tag: alone, in a list, marked as weak, or as `*`.
pub(super) fn is_known(request: &HeaderMap, etag: &str) -> bool {
    let opaque = etag.trim_start_matches("W/");
    tags(request, header::IF_NONE_MATCH)
        .any(|it| it == "*" || it.trim_start_matches("W/") == opaque)
}

/// Returns the elements of a header's list, which may be spread over several lines.
pub(super) fn tags(request: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lists = request.get_all(name).into_iter();
    let lists = lists.filter_map(|it| it.to_str().ok());
    let elements = lists.flat_map(|it| it.split(',')).map(str::trim);
    elements.filter(|it| !it.is_empty())
}

/// Adds a header's name to the one `Vary` header.
pub(super) fn add_vary(headers: &mut HeaderMap, name: HeaderValue) {
    let joined = headers.get(header::VARY).and_then(|earlier| {
        HeaderValue::from_bytes(&[earlier.as_bytes(), b", ", name.as_bytes()].concat()).ok()
    });
    headers.insert(header::VARY, joined.unwrap_or(name));
}
