//! Lets pages of the allowed origins send requests and read the answers (CORS).
//!
//! An answer gets a single `Vary` header, because the cache of nginx before version 1.23 heeds only the last of several.

use std::sync::LazyLock;

use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, header},
    response::Response,
};

use super::{Server, conditions::add_vary, durable};

/// How long a browser may cache the answer to a preflight request, in seconds.
const PREFLIGHT_AGE: HeaderValue = HeaderValue::from_static("3600");
/// Allows a page from the internet to reach a server on its user's own machine.
const ALLOW_PRIVATE_NETWORK: HeaderName =
    HeaderName::from_static("access-control-allow-private-network");

static ALLOWED: LazyLock<HeaderValue> = LazyLock::new(|| list(&durable::allowed_headers()));
static EXPOSED: LazyLock<HeaderValue> = LazyLock::new(|| list(&durable::exposed_headers()));

/// Returns a static value, which is cloned without counting references.
fn list(names: &[HeaderName]) -> HeaderValue {
    let names: Vec<_> = names.iter().map(HeaderName::as_str).collect();
    HeaderValue::from_static(names.join(",").leak())
}

/// What the answer to a request must say about its origin.
pub(super) enum Grant {
    /// The server allows no other origins.
    Unused,
    Refused,
    Allowed(HeaderValue),
}

impl Grant {
    pub(super) fn of(server: &Server, request: &HeaderMap) -> Self {
        let allowed = &server.options.allowed_origins;
        if allowed.is_empty() {
            return Self::Unused;
        }
        let origin = request.get(header::ORIGIN);
        (origin.filter(|it| allowed.contains(it)).cloned()).map_or(Self::Refused, Self::Allowed)
    }

    pub(super) fn is_used(&self) -> bool {
        !matches!(self, Self::Unused)
    }

    pub(super) fn add_to(self, headers: &mut HeaderMap) {
        match self {
            Self::Unused => return,
            Self::Refused => {}
            Self::Allowed(origin) => {
                headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
                headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED.clone());
            }
        }
        add_vary(headers, const { HeaderValue::from_static("origin") });
    }
}

pub(super) fn preflight(server: &Server) -> Response {
    let (methods, names) = match server.streams {
        Some(_) => ("GET,HEAD,POST,PUT,DELETE", ALLOWED.clone()),
        None => ("GET,POST", header::CONTENT_TYPE.into()),
    };
    let mut response = Response::default();
    response.headers_mut().extend([
        (
            header::ACCESS_CONTROL_ALLOW_METHODS,
            HeaderValue::from_static(methods),
        ),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, names),
        (header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_AGE),
        (ALLOW_PRIVATE_NETWORK, HeaderValue::from_static("true")),
    ]);
    response
}
