//! The TLS parameters of a URL, with the meanings that libpq gives them.

use std::{env, fmt::Display, sync::Arc};

use proglog_engine::{Error, ErrorKind, Result, remote::authorities, wire::crypto};
use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

pub(crate) struct Tls {
    pub(crate) mode: Option<String>,
    pub(crate) authorities: Option<String>,
    pub(crate) certificate: Option<String>,
    pub(crate) key: Option<String>,
}

impl Tls {
    pub(crate) fn of_environment() -> Self {
        let variable = |name| env::var(name).ok().filter(|it| !it.is_empty());
        Self {
            mode: variable("PGSSLMODE"),
            authorities: variable("PGSSLROOTCERT"),
            certificate: variable("PGSSLCERT"),
            key: variable("PGSSLKEY"),
        }
    }

    pub(crate) fn connector(&self) -> Result<(SslMode, MakeRustlsConnect)> {
        let default = self
            .authorities
            .as_ref()
            .map_or("prefer", |_| "verify-full");
        let name = self.mode.as_deref().unwrap_or(default);
        let mode = match name {
            "disable" => SslMode::Disable,
            "allow" | "prefer" if self.authorities.as_deref() == Some("system") => SslMode::Require,
            "allow" | "prefer" => SslMode::Prefer,
            "require" | "verify-ca" | "verify-full" => SslMode::Require,
            _ => {
                return Err(invalid(
                    "sslmode",
                    "give disable, prefer, require, verify-ca or verify-full",
                ));
            }
        };
        let file = self.authorities.as_deref().filter(|it| *it != "system");
        let is_checked = name.starts_with("verify") || self.authorities.is_some();
        let trusted =
            is_checked.then(|| file.map_or_else(|| Ok(authorities().collect()), certificates));
        let verifier = Verifier {
            trusted: trusted.transpose()?,
            // With public authorities, always check the host name, because anybody can get a certificate from them.
            checks_name: name == "verify-full" || file.is_none(),
            algorithms: crypto().signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(crypto())
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid("TLS", error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match (&self.certificate, &self.key) {
            (None, None) => builder.with_no_client_auth(),
            (Some(certificate), Some(file)) => {
                let key = PrivateKeyDer::from_pem_file(file).map_err(|it| invalid(file, it))?;
                let config = builder.with_client_auth_cert(certificates(certificate)?, key);
                config.map_err(|it| invalid(file, it))?
            }
            _ => return Err(invalid("sslcert or sslkey alone", "give both or neither")),
        };
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok((mode, MakeRustlsConnect::new(config)))
    }
}

fn certificates(file: &str) -> Result<Vec<CertificateDer<'static>>> {
    match CertificateDer::pem_file_iter(file).and_then(Result::<Vec<_>, _>::from_iter) {
        Ok(found) if found.is_empty() => Err(invalid(file, "it has no certificate in PEM format")),
        found => found.map_err(|error| invalid(file, error)),
    }
}

fn invalid(what: &str, why: impl Display) -> Error {
    let message = format!("cannot use {what} for PostgreSQL: {why}");
    Error::new(ErrorKind::InvalidArgument, message)
}

#[derive(Debug)]
struct Verifier {
    /// `None` accepts any certificate.
    trusted: Option<Vec<CertificateDer<'static>>>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(trusted) = &self.trusted {
            let parsed = ParsedCertificate::try_from(certificate)?;
            // Skip the chain check if the certificate itself is trusted. A self-signed certificate made as PostgreSQL's
            // manual describes would fail that check.
            if !trusted.iter().any(|it| it == certificate) {
                let (mut roots, all) = (RootCertStore::empty(), self.algorithms.all);
                roots.add_parsable_certificates(trusted.iter().cloned());
                verify_server_cert_signed_by_trust_anchor(&parsed, &roots, chain, now, all)?;
            }
            if self.checks_name {
                verify_server_name(&parsed, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
