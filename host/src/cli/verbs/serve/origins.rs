//! The values of `--allow-origin`. An origin must be written as browsers send it, because it is compared byte by byte.

use axum::http::{HeaderValue, Uri};

const FORM: &str = "give SCHEME://HOST or SCHEME://HOST:PORT, such as https://app.example: \
                    in lower case, without a path, and without the scheme's default port";

pub(super) fn parse_origin(text: &str) -> Result<HeaderValue, &'static str> {
    if text == "null" || text.starts_with("file:") {
        return Err(
            "pages from files have the origin null, which any website can send too; \
             load the app from a scheme of its own, such as app://name",
        );
    } else if text.contains('*') {
        return Err("wildcards are not supported; name each origin");
    }
    let rewritten = text.parse().ok().and_then(|uri: Uri| {
        let host = uri.host().filter(|it| !it.is_empty())?;
        match (uri.scheme_str()?, uri.port_u16()) {
            ("", _) | ("http", Some(80)) | ("https", Some(443)) => None,
            (scheme, Some(port)) => Some(format!("{scheme}://{host}:{port}")),
            (scheme, None) => Some(format!("{scheme}://{host}")),
        }
    });
    let origin = rewritten.filter(|it| it.to_ascii_lowercase() == text);
    origin
        .and_then(|_| HeaderValue::from_str(text).ok())
        .ok_or(FORM)
}
