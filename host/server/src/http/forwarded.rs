//! Finds the URL that a client has used, from the headers of a proxy: `Forwarded` (RFC 7239) or `X-Forwarded-…`.
//!
//! Any client can forge these headers. So use them only for that client's own response, and never for a cacheable one.

use axum::http::{
    HeaderMap, header,
    request::Parts,
    uri::{Authority, PathAndQuery},
};

/// A request extension that marks requests received over TLS.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "tls"), allow(dead_code))]
pub(super) struct Encrypted;

/// Returns the request's URL, without its query.
pub(super) fn url(head: &Parts) -> String {
    let origin = origin_of(head);
    format!("{origin}{}{}", prefix(&head.headers), head.uri.path())
}

/// Returns the [`origin`] that a request was sent to.
pub(super) fn origin_of(head: &Parts) -> String {
    origin(&head.headers, head.extensions.get::<Encrypted>().is_some())
}

/// Returns the scheme, host and port, written as in a browser's `Origin` header.
pub(super) fn origin(headers: &HeaderMap, is_encrypted: bool) -> String {
    let given = parameter(headers, "proto").or_else(|| first(headers, "x-forwarded-proto"));
    let (scheme, default_port) = match given.map(str::to_ascii_lowercase).as_deref() {
        Some("https") => ("https", 443),
        Some("http") => ("http", 80),
        _ if is_encrypted => ("https", 443),
        _ => ("http", 80),
    };
    let hosts = [
        parameter(headers, "host"),
        first(headers, "x-forwarded-host"),
        first(headers, header::HOST.as_str()),
    ];
    let authority = (hosts.into_iter().flatten()).find_map(|it| it.parse::<Authority>().ok());
    let authority = authority.unwrap_or(Authority::from_static("localhost"));
    let port = (authority.port_u16()).or_else(|| first(headers, "x-forwarded-port")?.parse().ok());
    match port.filter(|&it| it != default_port) {
        Some(port) => format!("{scheme}://{}:{port}", authority.host()),
        None => format!("{scheme}://{}", authority.host()),
    }
}

/// Returns the path prefix that a proxy has stripped, such as `/logs`, or an empty string.
pub(super) fn prefix(headers: &HeaderMap) -> &str {
    let is_path = |it: &&str| {
        it.starts_with('/')
            && it
                .parse::<PathAndQuery>()
                .is_ok_and(|path| path.path() == *it)
    };
    let prefix = first(headers, "x-forwarded-prefix").filter(is_path);
    prefix.unwrap_or_default().trim_end_matches('/')
}

/// Returns the first element of a comma-separated header. The proxy nearest to the client wrote that element.
fn first<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    Some(headers.get(name)?.to_str().ok()?.split(',').next()?.trim())
}

fn parameter<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    first(headers, "forwarded")?.split(';').find_map(|pair| {
        let (key, value) = pair.trim().split_once('=')?;
        key.eq_ignore_ascii_case(name)
            .then(|| value.trim_matches('"'))
    })
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    #[test]
    fn a_url_follows_the_proxy_and_ignores_invalid_headers() {
        for (headers, expected) in [
            ("", "http://inner:8080"),
            ("x-forwarded-proto=HTTPS, http", "https://inner:8080"),
            ("x-forwarded-proto=javascript", "http://inner:8080"),
            (
                "x-forwarded-host=a:443|x-forwarded-proto=https",
                "https://a",
            ),
            ("x-forwarded-host=a, b|x-forwarded-port=81", "http://a:81"),
            ("x-forwarded-host=a/b", "http://inner:8080"),
            ("x-forwarded-prefix=/logs/", "http://inner:8080/logs"),
            ("x-forwarded-prefix=.evil.example", "http://inner:8080"),
            ("x-forwarded-prefix=/a?b", "http://inner:8080"),
            (
                "forwarded=for=x;Proto=https; host=\"[::1]:81\", host=b|x-forwarded-host=c",
                "https://[::1]:81",
            ),
        ] {
            let request = Request::put("/s?q").header("host", "inner:8080");
            let headers = headers.split('|').filter_map(|it| it.split_once('='));
            let request = headers.fold(request, |it, (name, value)| it.header(name, value));
            let (head, ()) = request.body(()).unwrap().into_parts();
            assert_eq!(super::url(&head), format!("{expected}/s"));
        }
    }
}
