//! Lets pages of the allowed origins send requests and read the answers (CORS).
//!
//! An answer gets a single `Vary` header, because the cache of nginx before version 1.23 heeds only the last of several.

use std::sync::LazyLock;

use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, header},
    response::{IntoResponse, Response},
};

use super::{
    Server,
    access::allowed_origin,
    durable::{HEADERS, SKIPPED, SentIn},
    headers::add_vary,
    records,
};

/// How long a browser may cache the answer to a preflight request, in seconds.
const PREFLIGHT_AGE: &str = "3600";
/// Allows a page from the internet to reach a server on its user's own machine.
const ALLOW_PRIVATE_NETWORK: HeaderName =
    HeaderName::from_static("access-control-allow-private-network");

/// The request headers that pages of other origins may send.
static ALLOWED: LazyLock<String> = LazyLock::new(|| {
    let others = "cache-control,content-encoding,content-type,authorization,if-match,if-none-match";
    list(others, SentIn::Request)
});
/// The response headers that pages of other origins may read.
static EXPOSED: LazyLock<HeaderValue> = LazyLock::new(|| {
    let standard = "age,content-encoding,retry-after,www-authenticate,etag,location";
    let others = format!(
        "{standard},{},{SKIPPED},{}",
        records::NEXT_OFFSET,
        records::LOG_ID
    );
    // Leak the string: a static header value is cloned without reference counting.
    HeaderValue::from_static(list(&others, SentIn::Response).leak())
});

/// Appends the names of the protocol's request or response headers to the comma-separated list `others`.
fn list(others: &str, sent_in: SentIn) -> String {
    let sent = (HEADERS.iter()).filter(|(_, it)| *it == sent_in || *it == SentIn::Both);
    let names: Vec<_> = sent.map(|(name, _)| *name).collect();
    format!("{others},{}", names.join(","))
}

/// The origin to allow in a response's CORS headers. Holds `None` if the request has no allowed origin.
pub(super) struct Grant(Option<HeaderValue>);

impl Grant {
    /// Returns `None` if the server allows no other origins.
    pub(super) fn of(server: &Server, request: &HeaderMap) -> Option<Self> {
        let is_used = !server.options.allowed_origins.is_empty();
        is_used.then(|| Self(allowed_origin(server, request).cloned()))
    }

    pub(super) fn add_to(self, headers: &mut HeaderMap) {
        if let Some(origin) = self.0 {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED.clone());
        }
        add_vary(headers, const { HeaderValue::from_static("origin") });
    }
}

pub(super) fn preflight() -> Response {
    [
        (
            header::ACCESS_CONTROL_ALLOW_METHODS,
            "GET,HEAD,POST,PUT,PATCH,DELETE",
        ),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED.as_str()),
        (header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_AGE),
        (ALLOW_PRIVATE_NETWORK, "true"),
    ]
    .into_response()
}
