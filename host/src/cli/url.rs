//! Distinguishes a log's URL from a directory path.

use std::path::Path;

/// Returns the URL of a log on a server, or `None` if the argument is not an HTTP URL.
pub(crate) fn url_in(directory: &Path) -> Option<&str> {
    let text = directory.to_str()?;
    let scheme = text.split_once("://")?.0.to_ascii_lowercase();
    matches!(&*scheme, "http" | "https").then_some(text)
}

/// Suggests adding `http://` if `directory` looks like a URL without a scheme, such as `localhost:8080/v1/stream/a`.
/// Returns `None` if its first component exists on disk.
pub(crate) fn scheme_advice(directory: &Path) -> Option<String> {
    let text = directory.to_str()?;
    let (authority, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    let (host, port) = authority.rsplit_once(':')?;
    let is_domain = host.rsplit_once('.').is_some_and(|(_, last)| {
        !last.is_empty() && last.bytes().all(|it| it.is_ascii_alphabetic())
    });
    let is_url = host == "localhost"
        || authority.parse::<std::net::SocketAddr>().is_ok()
        || (is_domain && !path.is_empty())
        || path.contains("/v1/stream/");
    (is_url && port.parse::<u16>().is_ok() && !Path::new(authority).exists())
        .then(|| format!("did you mean http://{text}? Write ./{text} for a directory"))
}
