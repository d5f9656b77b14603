//! Parses the URL of a log into its server, name and credentials.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use percent_encoding::percent_decode_str;
use ureq::http::Uri;

use super::invalid;
use crate::{Error, Result};

pub(super) const STREAMS: &str = "/v1/stream/";

pub(super) struct Address {
    /// The server's URL, including any path prefix, without credentials or a trailing slash.
    pub(super) server: String,
    /// The log's name in paths, such as `/orders`. Empty for the log at `/`.
    pub(super) name: String,
    /// The URL's user and password, encoded for Basic authentication.
    pub(super) login: Option<String>,
    /// Whether the URL may be mistyped: it has a path that neither names a stream nor ends in `/`.
    pub(super) is_doubtful: bool,
}

impl Address {
    pub(super) fn parse(url: &str) -> Result<Self> {
        // Omit the URL from the message: a password cannot be reliably stripped from an invalid URL.
        Self::split(url).ok_or_else(|| not_of_a_log("the argument"))
    }

    fn split(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (login, host) = match authority.rsplit_once('@') {
            Some((login, host)) => (Some(login), host),
            None => (None, authority),
        };
        let (prefix, name) = match path.split_once(STREAMS) {
            Some((_, "")) => return None,
            Some((prefix, name)) => (prefix, format!("/{name}")),
            None if path.starts_with("/v1/") => return None,
            None => (path, String::new()),
        };
        let origin = format!("{}://{host}", scheme.to_ascii_lowercase());
        let parsed: Uri = format!("{origin}{path}").parse().ok()?;
        let has_valid_port = parsed.port().is_some() || parsed.host()? == host;
        let is_valid = has_valid_port
            && !parsed.host()?.is_empty()
            && !url.contains(char::is_whitespace)
            && !host.contains(['?', '#'])
            && !path.contains(['?', '#'])
            // Reject `@` in the prefix: it suggests a password with an unescaped slash.
            && !prefix.contains('@');
        let encoded = |login: &str| {
            let colon = if login.contains(':') { "" } else { ":" };
            BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(&format!(
                "{login}{colon}"
            ))))
        };
        is_valid.then(|| Self {
            server: origin + prefix.trim_end_matches('/'),
            is_doubtful: name.is_empty() && !prefix.is_empty() && !prefix.ends_with('/'),
            name,
            login: login.map(encoded),
        })
    }
}

pub(super) fn not_of_a_log(what: &str) -> Error {
    invalid(format!(
        "{what} is not the URL of a log; give http://HOST:PORT for the server's own log, or \
         http://HOST:PORT/v1/stream/NAME"
    ))
}

#[cfg(test)]
mod tests {
    use super::Address;

    #[test]
    fn a_url_has_a_server_a_name_and_a_login() {
        for (url, server, name, login) in [
            ("http://h", "http://h", "", None),
            ("HTTPS://[::1]:8/", "https://[::1]:8", "", None),
            ("http://h/a/b/", "http://h/a/b", "", None),
            (
                "http://h/a/v1/stream/b@c/v1/stream/d",
                "http://h/a",
                "/b@c/v1/stream/d",
                None,
            ),
            (
                "http://u:p%2f@x@h:1/v1/stream/s",
                "http://h:1",
                "/s",
                Some("dTpwL0B4"),
            ),
            ("http://u@h", "http://h", "", Some("dTo=")),
        ] {
            let address = Address::parse(url).unwrap();
            let parts = (&*address.server, &*address.name, address.login.as_deref());
            assert_eq!(parts, (server, name, login), "{url}");
        }
    }

    #[test]
    fn an_invalid_url_is_not_repeated() {
        for url in [
            "secret",
            "http://",
            "http://u:secret@",
            "http://:1/secret",
            "http://h:99999/secret",
            "http://u:secret/x@h",
            "http://u:1/secret@h",
            "http://h?token=secret",
            "http://h/v1/stream/s?token=secret",
            "http://h/v1/stream/a secret",
            "http://h/secret/v1/stream/",
            "http://h/v1/records/secret",
        ] {
            let message = Address::parse(url).err().expect(url).to_string();
            assert!(!message.contains("secret"), "{message}");
        }
    }
}
