//! Reads and writes the values of headers.

use axum::http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{self, AsHeaderName},
};

/// Returns a header's first value, if it is all visible ASCII.
pub(super) fn ascii(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns the first value of a header that most requests lack. Comparing their few names is faster than hashing one.
pub(super) fn rare<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a HeaderValue> {
    headers.get(headers.keys().find(|it| *it == name)?)
}

/// Returns the elements of a header's list, which may be spread over several lines.
pub(super) fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lists = headers.get_all(name).into_iter();
    let lists = lists.filter_map(|it| it.to_str().ok());
    let elements = lists.flat_map(|it| it.split(',')).map(str::trim);
    elements.filter(|it| !it.is_empty())
}

/// Sets a header. Does nothing if `value` is not a valid header value.
pub(super) fn set(headers: &mut HeaderMap, name: HeaderName, value: impl TryInto<HeaderValue>) {
    if let Ok(value) = value.try_into() {
        headers.insert(name, value);
    }
}

/// Appends `name` to `Vary`, keeping it a single header.
pub(super) fn add_vary(headers: &mut HeaderMap, name: HeaderValue) {
    let joined = headers.get(header::VARY).and_then(|earlier| {
        HeaderValue::from_bytes(&[earlier.as_bytes(), b", ", name.as_bytes()].concat()).ok()
    });
    headers.insert(header::VARY, joined.unwrap_or(name));
}
