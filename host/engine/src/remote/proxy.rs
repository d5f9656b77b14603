//! Finds a request's proxy in the environment by the rules of curl, and sends plain requests through it.

use std::{fmt, mem, net::IpAddr};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use ipnet::IpNet;
use ureq::{
    ProxyProtocol,
    http::Uri,
    unversioned::transport::{Buffers, NextTimeout, Transport},
};

use super::invalid;
use crate::Result;

/// The default port of an `http://` proxy, as in curl.
const PORT_DEFAULT: u16 = 1080;

#[derive(Clone, Debug)]
pub(super) struct Proxy {
    pub(super) url: ureq::Proxy,
    variable: &'static str,
}

impl Proxy {
    /// Returns the proxy for a URL with this scheme and host. `environment` returns the value of a variable.
    pub(super) fn find(
        scheme: &str,
        host: &str,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>> {
        let first = |names: &[&'static str]| {
            let mut values = names.iter().filter_map(|&it| Some((it, environment(it)?)));
            values.find(|(_, value)| !value.is_empty())
        };
        if first(&["no_proxy", "NO_PROXY"]).is_some_and(|(_, list)| is_exempt(host, &list)) {
            return Ok(None);
        }
        let found = match scheme {
            "https" => first(&["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]),
            // Ignore `HTTP_PROXY`: under CGI, a client can set it through the `Proxy` request header.
            _ => first(&["http_proxy", "all_proxy", "ALL_PROXY"]),
        };
        let Some((variable, value)) = found else {
            return Ok(None);
        };
        let url = parse(&value).ok_or_else(|| {
            invalid(format!(
                "{variable} is not the URL of an HTTP proxy; set it to http://HOST:PORT, or add {host} to NO_PROXY"
            ))
        })?;
        Ok(Some(Self { url, variable }))
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (host, port) = (self.url.host(), self.url.port());
        write!(f, "the proxy {host}:{port} of {}", self.variable)
    }
}

fn parse(value: &str) -> Option<ureq::Proxy> {
    let (scheme, rest) = value
        .trim()
        .split_once("://")
        .unwrap_or(("http", value.trim()));
    let authority = rest.trim_end_matches('/');
    if authority.contains('/') && authority.contains('@') {
        // Reject the URL: with an unescaped slash in the password, credentials would be parsed and shown as the host.
        return None;
    }
    let authority = authority.split('/').next()?;
    let proxy = ureq::Proxy::new(&format!("{scheme}://{authority}")).ok()?;
    match (proxy.protocol(), proxy.uri().port()) {
        (ProxyProtocol::Http | ProxyProtocol::Https, Some(_)) => Some(proxy),
        _ if !authority.ends_with(proxy.host()) => None,
        (ProxyProtocol::Https, None) => Some(proxy),
        (ProxyProtocol::Http, None) => {
            ureq::Proxy::new(&format!("http://{authority}:{PORT_DEFAULT}")).ok()
        }
        _ => None,
    }
}

/// Returns whether `NO_PROXY` matches this host by name, parent domain, address, or a range such as `10.0.0.0/8`.
fn is_exempt(host: &str, list: &str) -> bool {
    let host = host.trim_matches(['[', ']', '.']).to_ascii_lowercase();
    let mut entries = list.split([',', ' ', '\t']).filter(|it| !it.is_empty());
    entries.any(|entry| match host.parse() {
        _ if entry == "*" => true,
        Ok(address) => is_in_range(address, entry),
        Err(_) => {
            let domain = entry.trim_prefix("*.").trim_matches('.');
            let below = host.strip_suffix(&domain.to_ascii_lowercase());
            below.is_some_and(|it| it.is_empty() || it.ends_with('.'))
        }
    })
}

fn is_in_range(address: IpAddr, range: &str) -> bool {
    let range = range.replace(['[', ']'], "");
    range.parse() == Ok(address) || range.parse().is_ok_and(|it: IpNet| it.contains(&address))
}

/// A connection to a proxy. Rewrites each request target to absolute form (RFC 9112, section 3.2.2), and adds the
/// proxy's credentials.
pub(super) struct Forwarded {
    connection: Box<dyn Transport>,
    /// The server's URL without a path.
    origin: String,
    /// The `Proxy-Authorization` header line. Empty without credentials.
    login: String,
    /// Whether the next output begins a request.
    is_idle: bool,
}

impl Forwarded {
    pub(super) fn new(connection: Box<dyn Transport>, proxy: &Proxy, server: &Uri) -> Self {
        let port = server.port().map(|it| format!(":{it}")).unwrap_or_default();
        let login = proxy.url.username().map(|user| {
            let login = format!("{user}:{}", proxy.url.password().unwrap_or_default());
            let login = BASE64_STANDARD.encode(login);
            format!("proxy-authorization: Basic {login}\r\n")
        });
        Self {
            connection,
            origin: format!("http://{}{port}", server.host().unwrap_or_default()),
            login: login.unwrap_or_default(),
            is_idle: true,
        }
    }
}

impl Transport for Forwarded {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.connection.buffers()
    }

    fn transmit_output(&mut self, bytes: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        if !mem::take(&mut self.is_idle) {
            return self.connection.transmit_output(bytes, timeout);
        }
        let output = self.connection.buffers().output();
        let (head, room) = (&output[..bytes], output.len());
        let after = |end| head.iter().position(|&it| it == end).map_or(0, |at| at + 1);
        let (line, headers) = head.split_at(after(b'\n'));
        let (method, rest) = line.split_at(after(b' ').min(line.len()));
        let (origin, login) = (self.origin.as_bytes(), self.login.as_bytes());
        for piece in [method, origin, rest, login, headers].concat().chunks(room) {
            self.connection.buffers().output()[..piece.len()].copy_from_slice(piece);
            self.connection.transmit_output(piece.len(), timeout)?;
        }
        Ok(())
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.connection.await_input(timeout)
    }

    /// Also marks a request boundary, because ureq calls this method only between requests.
    fn is_open(&mut self) -> bool {
        self.is_idle = true;
        self.connection.is_open()
    }
}

impl fmt::Debug for Forwarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.connection.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::{Proxy, is_exempt};

    fn find(scheme: &str, variables: &str) -> Result<String, String> {
        let environment = |name: &str| {
            let mut variables = variables.split(' ').filter_map(|it| it.split_once('='));
            Some(variables.find(|it| it.0 == name)?.1.to_owned())
        };
        let found =
            Proxy::find(scheme, "example.test", environment).map_err(|it| it.to_string())?;
        Ok(found
            .map(|it| format!("{}:{}", it.url.host(), it.url.port()))
            .unwrap_or_default())
    }

    #[test]
    fn each_scheme_has_its_variables() {
        for (variables, http, https) in [
            ("HTTPS_PROXY=a:1", "", "a:1"),
            ("HTTP_PROXY=a:1", "", ""),
            ("http_proxy=http://a:1/", "a:1", ""),
            ("http_proxy=u:p@a https_proxy=https://b", "a:1080", "b:443"),
            (
                "ALL_PROXY=a:1 https_proxy=b:2 HTTPS_PROXY=c:3",
                "a:1",
                "b:2",
            ),
            (
                "ALL_PROXY=a:1 all_proxy=[::1]:2 https_proxy=",
                "[::1]:2",
                "[::1]:2",
            ),
            ("ALL_PROXY=socks5://a:1 NO_PROXY=test", "", ""),
            ("ALL_PROXY=a:1 NO_PROXY=* no_proxy=other", "a:1", "a:1"),
        ] {
            assert_eq!(find("http", variables).unwrap(), http, "{variables}");
            assert_eq!(find("https", variables).unwrap(), https, "{variables}");
        }
    }

    #[test]
    fn an_unusable_proxy_is_neither_bypassed_nor_shown() {
        for url in [
            "socks5://u:secret@a:1",
            "u:secret@a:x",
            "secret:1/2@a:1",
            "http://",
        ] {
            let message = find("http", &format!("all_proxy={url}")).unwrap_err();
            assert!(message.starts_with("all_proxy is not") && !message.contains("secret"));
        }
    }

    #[test]
    fn no_proxy_has_domains_addresses_and_ranges() {
        for (host, list, is_in) in [
            ("a.example.test", "x, Example.test", true),
            ("example.test.", ".example.test", true),
            ("a.example.test", "*.example.test", true),
            ("notexample.test", "example.test", false),
            ("example.test", ",.,a.example.test", false),
            ("127.0.0.1", "localhost,0.0.1", false),
            ("127.0.0.1", "localhost 127.0.0.1", true),
            ("10.1.2.3", "10.0.0.0/15", true),
            ("10.1.2.3", "10.0.0.0/16,10.1.2.3/33,::/0", false),
            ("[::1]", "::1", true),
            ("[fd00::1]", "fc00::/7", true),
            ("[::1]", "*", true),
        ] {
            assert_eq!(is_exempt(host, list), is_in, "{host} in {list}");
        }
    }
}
