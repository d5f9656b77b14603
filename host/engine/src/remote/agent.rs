//! The HTTP client for all blocking requests. Chooses the proxy and the certificate authorities as curl does.

#[cfg(feature = "tls")]
use std::path::Path;
use std::{env, fmt, io, path::PathBuf, time::Duration};

#[cfg(feature = "tls")]
use rustls::CertificateError::{BadSignature, UnknownIssuer};
use ureq::{
    Agent, ProxyProtocol,
    config::Config,
    http::Uri,
    unversioned::{
        resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver},
        transport::{ConnectionDetails, Connector, DefaultConnector, NextTimeout, Transport},
    },
};

use super::{
    invalid,
    proxy::{Forwarded, Proxy},
};
use crate::Result;

/// Timeout for resolving a name, and again for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for each socket read or write. A busy server rejects a waiting request after half this time.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(60);

/// How a [`RemoteLog`](crate::RemoteLog) connects to its server.
#[derive(Clone, Default)]
pub struct RemoteAccess {
    /// The bearer token to send with each request.
    pub token: Option<String>,
    /// A PEM file with the certificate authorities to trust, instead of the built-in ones and the system's.
    pub authorities: Option<PathBuf>,
    /// PEM files with the client certificate and its key.
    pub certificate: Option<(PathBuf, PathBuf)>,
}

impl fmt::Debug for RemoteAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteAccess")
            .field("token", &self.token.as_ref().map(|_| "…"))
            .field("authorities", &self.authorities)
            .field("certificate", &self.certificate)
            .finish()
    }
}

/// Returns an agent for requests to the scheme and host of `url`, and to no others.
///
/// The agent follows no redirects, returns error statuses as responses, and times out after a minute of silence.
/// It does not send `access.token`.
///
/// # Errors
///
/// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the URL, a file in `access` or a proxy environment
/// variable is invalid.
pub fn agent(url: &str, access: &RemoteAccess) -> Result<Agent> {
    let url: Option<Uri> = url.parse().ok();
    let target = url.as_ref().and_then(|it| it.scheme_str().zip(it.host()));
    let Some((scheme @ ("http" | "https"), host)) = target else {
        return Err(invalid(
            "the URL is invalid; give http://HOST:PORT/PATH or https://HOST:PORT/PATH",
        ));
    };
    let proxy = Proxy::find(scheme, host, |name| env::var(name).ok())?;
    let has_tls_proxy =
        (proxy.as_ref()).is_some_and(|it| it.url.protocol() == ProxyProtocol::Https);
    let is_encrypted = scheme == "https" || has_tls_proxy;
    let tunnel = proxy.as_ref().filter(|_| is_encrypted);
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_idle_connections_per_host(8)
        .max_redirects(0)
        .max_redirects_will_error(false)
        .user_agent(concat!("proglog/", env!("CARGO_PKG_VERSION")))
        .proxy(tunnel.map(|it| it.url.clone()))
        .timeout_resolve(Some(CONNECT_TIMEOUT))
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_per_read(Some(SILENCE_MAX))
        .timeout_per_write(Some(SILENCE_MAX));
    #[cfg(feature = "tls")]
    let config = config.tls_config(tls(access, is_encrypted)?);
    #[cfg(not(feature = "tls"))]
    let _ = access;
    let route = Route {
        forwards: proxy.is_some() && !is_encrypted,
        proxy,
    };
    let dialer = Dialer(route.clone(), DefaultConnector::new());
    Ok(Agent::with_parts(config.build(), dialer, route))
}

/// Describes a transport error for the user.
pub fn describe(error: &ureq::Error) -> String {
    use ureq::Timeout::{PerRead, PerWrite};
    match error {
        ureq::Error::Io(error) => error.to_string(),
        ureq::Error::Timeout(PerRead | PerWrite) => "the connection went silent".to_owned(),
        ureq::Error::Timeout(_) => "it took too long".to_owned(),
        ureq::Error::Protocol(error) => format!("its reply is not HTTP/1.1 ({error})"),
        error => error.to_string(),
    }
}

/// Returns whether a request failed before it had a connection.
pub(super) fn is_unsent(error: &ureq::Error) -> bool {
    matches!(error, ureq::Error::Io(error) if error.get_ref().is_some_and(|it| it.is::<Unconnected>()))
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Unconnected(String);

/// How to reach a server: directly or through a proxy.
#[derive(Clone, Debug)]
struct Route {
    proxy: Option<Proxy>,
    /// Whether to send plain HTTP to the proxy instead of a CONNECT tunnel, which most proxies allow only to port 443.
    forwards: bool,
}

impl Route {
    fn forwarder(&self) -> Option<&Proxy> {
        self.proxy.as_ref().filter(|_| self.forwards)
    }

    /// Wraps a failure to connect so that [`is_unsent`] recognizes it, and adds advice to the message.
    fn unconnected(&self, error: ureq::Error) -> ureq::Error {
        if is_unsent(&error) {
            return error;
        }
        let mut message = describe(&error);
        if let Some(proxy) = &self.proxy {
            message += &format!(", through {proxy}");
        }
        #[cfg(feature = "tls")]
        if let ureq::Error::Io(error) = &error {
            message += match error.get_ref().and_then(|it| it.downcast_ref()) {
                Some(rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature)) => {
                    "; trust the certificate's authority, for instance with SSL_CERT_FILE"
                }
                Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
                    "; this port does not speak TLS, so try http://"
                }
                _ => "",
            };
        }
        io::Error::other(Unconnected(message)).into()
    }
}

impl Resolver for Route {
    fn resolve(
        &self,
        url: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let url = self.forwarder().map_or(url, |it| it.url.uri());
        let resolved = DefaultResolver::default().resolve(url, config, timeout);
        resolved.map_err(|error| self.unconnected(error))
    }
}

#[derive(Debug)]
struct Dialer(Route, DefaultConnector);

impl Connector for Dialer {
    type Out = Box<dyn Transport>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        chained: Option<()>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        let Self(route, connector) = self;
        let connection = connector.connect(details, chained);
        let connection = connection.map_err(|error| route.unconnected(error))?;
        Ok(connection.map(|connection| match route.forwarder() {
            Some(proxy) => Box::new(Forwarded::new(connection, proxy, details.uri)),
            None => connection,
        }))
    }
}

#[cfg(feature = "tls")]
fn tls(access: &RemoteAccess, is_needed: bool) -> Result<ureq::tls::TlsConfig> {
    use ureq::tls::{
        Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem,
    };

    let certificates = |file: &Path| {
        let mut found = Vec::new();
        for item in parse_pem(&read(file)?) {
            if let Ok(PemItem::Certificate(certificate)) = item {
                found.push(certificate);
            }
        }
        match found.is_empty() {
            true => Err(invalid(format!("{} has no certificate", file.display()))),
            false => Ok(found),
        }
    };
    let authorities = match &access.authorities {
        Some(file) => certificates(file)?,
        None if is_needed => {
            Vec::from_iter(authorities().map(|it| Certificate::from_der(&it).to_owned()))
        }
        None => Vec::new(),
    };
    let mut config = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(crate::wire::crypto())
        .root_certs(RootCerts::from(authorities));
    if let Some((certificate, key)) = &access.certificate {
        let key = PrivateKey::from_pem(&read(key)?)
            .map_err(|_| invalid(format!("{} is not a key in PEM format", key.display())))?;
        let client = ClientCert::new_with_certs(&certificates(certificate)?, key);
        config = config.client_cert(Some(client));
    }
    Ok(config.build())
}

/// Returns the system's certificate authorities, and the built-in ones.
#[cfg(feature = "tls")]
pub fn authorities() -> impl Iterator<Item = rustls::pki_types::CertificateDer<'static>> {
    // SSL_CERT_FILE and SSL_CERT_DIR override the system's certificates. Unreadable files are skipped.
    let system = rustls_native_certs::load_native_certs().certs.into_iter();
    system.chain(webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().cloned())
}

#[cfg(feature = "tls")]
fn read(file: &Path) -> Result<Vec<u8>> {
    crate::secret::read(file)
        .map_err(|error| invalid(format!("could not read {}: {error}", file.display())))
}
