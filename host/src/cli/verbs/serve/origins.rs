//! The values of `--allow-origin`. An origin must be written as browsers send it, because it is compared byte by byte.

use axum::http::{HeaderValue, Uri};

const FORM: &str = "give SCHEME://HOST or SCHEME://HOST:PORT, such as https://app.example: \
                    in lower case, without a path, and without the scheme's default port";

/// Parses one origin. Also accepts those that never match, if version 0.3.0 did.
pub(super) fn parse_origin(text: &str) -> Result<HeaderValue, &'static str> {
    match flaw(text) {
        Some(flaw) if !is_web_authority(text) => Err(flaw),
        _ => HeaderValue::from_str(text).map_err(|_| FORM),
    }
}

/// Returns a warning if no page can have this origin.
pub(super) fn origin_warning(origin: &HeaderValue) -> Option<String> {
    let text = origin.to_str().ok()?;
    flaw(text).map(|flaw| format!("--allow-origin {text} matches no page: {flaw}"))
}

fn flaw(text: &str) -> Option<&'static str> {
    if text == "null" || text.starts_with("file:") {
        return Some(
            "pages from files have the origin null, which any website can send too; \
             load the app from a scheme of its own, such as app://name",
        );
    } else if text.contains('*') {
        return Some("wildcards are not supported; name each origin");
    }
    let rewritten = text.parse().ok().and_then(|uri: Uri| {
        let host = uri.host().filter(|it| !it.is_empty())?;
        match (uri.scheme_str()?, uri.port_u16()) {
            ("", _) | ("http", Some(80)) | ("https", Some(443)) => None,
            (scheme, Some(port)) => Some(format!("{scheme}://{host}:{port}")),
            (scheme, None) => Some(format!("{scheme}://{host}")),
        }
    });
    let is_origin = rewritten.is_some_and(|it| it.to_ascii_lowercase() == text);
    (!is_origin).then_some(FORM)
}

/// The check of version 0.3.0, which passes wildcards, empty hosts and invalid ports.
fn is_web_authority(text: &str) -> bool {
    let Ok(uri) = text.parse::<Uri>() else {
        return false;
    };
    match (uri.scheme_str(), uri.authority(), uri.port_u16()) {
        (Some("http"), _, Some(80)) | (Some("https"), _, Some(443)) => false,
        (Some(scheme @ ("http" | "https")), Some(authority), _) => {
            !text.contains('@') && text == format!("{scheme}://{authority}").to_ascii_lowercase()
        }
        _ => false,
    }
}
