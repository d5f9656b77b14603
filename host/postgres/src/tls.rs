//! The TLS parameters of a URL, with the meanings that libpq gives them.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::Arc,
};

use proglog_engine::{Error, ErrorKind, Result, remote::authorities, secret, wire::crypto};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    SupportedProtocolVersion,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use tokio_postgres::{
    Config,
    config::{SslMode, SslNegotiation},
};
use tokio_postgres_rustls::MakeRustlsConnect;
use x509_cert::{
    Certificate,
    der::Decode,
    spki::{AlgorithmIdentifierOwned, ObjectIdentifier},
};

use crate::parameters::{Parameters, user_file};

pub(crate) struct Tls {
    pub(crate) mode: SslMode,
    pub(crate) negotiation: SslNegotiation,
    /// Whether the parameters demand neither TLS nor a trusted certificate.
    pub(crate) is_optional: bool,
    /// Whether the user has chosen the `sslmode`.
    is_chosen: bool,
    pub(crate) connector: MakeRustlsConnect,
}

/// The values of `sslmode`.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Level {
    Disable,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl Tls {
    /// Reads the files that the parameters name. A Unix socket has no TLS, whatever they say.
    pub(crate) fn of(parameters: &Parameters, is_socket: bool) -> Result<Self> {
        let level = Level::of(parameters)?;
        let level = if is_socket { Level::Disable } else { level };
        let negotiations = [
            ("postgres", SslNegotiation::Postgres),
            ("direct", SslNegotiation::Direct),
        ];
        let negotiation = parameters.choice("sslnegotiation", &negotiations)?;
        let verifier = Verifier::of(parameters, level)?;
        let is_optional = level == Level::Prefer && verifier.trusted.is_none();
        let builder = ClientConfig::builder_with_provider(crypto())
            .with_protocol_versions(&versions(parameters)?)
            .map_err(|_| {
                parameters.refusal("ssl_max_protocol_version", "allow TLSv1.2 or TLSv1.3")
            })?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let key = (level != Level::Disable).then(|| client_key(parameters));
        let mut config = match key.transpose()?.flatten() {
            Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        config.enable_sni = parameters.bytes("sslsni") != Some(b"0");
        Ok(Self {
            mode: match level {
                Level::Disable => SslMode::Disable,
                Level::Prefer => SslMode::Prefer,
                _ => SslMode::Require,
            },
            negotiation: negotiation.unwrap_or(SslNegotiation::Postgres),
            is_optional,
            is_chosen: parameters.bytes("sslmode").is_some(),
            connector: MakeRustlsConnect::new(config),
        })
    }

    /// Returns whether to try again without TLS after a login with it has failed. `config` has the host's resolved address.
    pub(crate) fn may_fall_back(&self, config: &Config) -> bool {
        let is_loopback = matches!(config.get_hostaddrs(), [it] if it.to_canonical().is_loopback());
        self.is_optional && (self.is_chosen || is_loopback)
    }
}

impl Level {
    fn of(parameters: &Parameters) -> Result<Self> {
        let levels = [
            ("disable", Self::Disable),
            ("allow", Self::Prefer),
            ("prefer", Self::Prefer),
            ("require", Self::Require),
            ("verify-ca", Self::VerifyCa),
            ("verify-full", Self::VerifyFull),
        ];
        let authorities = parameters.bytes("sslrootcert");
        Ok(match parameters.choice("sslmode", &levels)? {
            Some(level) if authorities == Some(b"system") && !matches!(level, Self::VerifyFull) => {
                return Err(
                    parameters.refusal("sslmode", "with sslrootcert=system, give verify-full")
                );
            }
            None if authorities.is_some() => Self::VerifyFull,
            None | Some(Self::Disable | Self::Prefer)
                if parameters.bytes("requiressl") == Some(b"1") =>
            {
                Self::Require
            }
            level => level.unwrap_or(Self::Prefer),
        })
    }
}

fn versions(parameters: &Parameters) -> Result<Vec<&'static SupportedProtocolVersion>> {
    let minors = [("TLSv1", 0), ("TLSv1.1", 1), ("TLSv1.2", 2), ("TLSv1.3", 3)];
    let lowest = parameters.choice("ssl_min_protocol_version", &minors)?;
    let highest = parameters.choice("ssl_max_protocol_version", &minors)?;
    let allowed = lowest.unwrap_or(0)..=highest.unwrap_or(3);
    let all = [(3, &TLS13), (2, &TLS12)].into_iter();
    Ok(Vec::from_iter(
        all.filter_map(|it| allowed.contains(&it.0).then_some(it.1)),
    ))
}

/// Returns the path of a file in `~/.postgresql`, if it exists.
fn default_file(name: &str) -> Option<PathBuf> {
    user_file(&format!(".postgresql/{name}"), name).filter(|it| it.exists())
}

fn client_key(parameters: &Parameters) -> Result<Option<CertifiedKey>> {
    if parameters.choice("sslcertmode", &[("allow", true), ("disable", false)])? == Some(false) {
        return Ok(None);
    }
    let certificate = (parameters.path("sslcert")).or_else(|| default_file("postgresql.crt"));
    let key = (parameters.path("sslkey")).or_else(|| default_file("postgresql.key"));
    match (certificate, key) {
        (Some(certificate), Some(file)) => {
            let content = secret::read(&file).map_err(|it| invalid(&file, it))?;
            let key = PrivateKeyDer::from_pem_slice(&content).or_else(|_| content.try_into());
            let key = key.map_err(|_| {
                invalid(&file, "give a key in PEM or DER format, without a password")
            })?;
            let key = crypto().key_provider.load_private_key(key);
            let key = key.map_err(|it| invalid(&file, it))?;
            Ok(Some(CertifiedKey::new(certificates(&certificate)?, key)))
        }
        (Some(certificate), None) => Err(invalid(&certificate, "give its key as sslkey")),
        (None, Some(key)) if parameters.bytes("sslkey").is_some() => {
            Err(invalid(&key, "give its certificate as sslcert"))
        }
        (None, _) => Ok(None),
    }
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let content = secret::read(file).map_err(|it| invalid(file, it))?;
    match Result::<Vec<_>, _>::from_iter(CertificateDer::pem_slice_iter(&content)) {
        Ok(found) if found.is_empty() => Err(invalid(file, "it has no certificate in PEM format")),
        found => found.map_err(|error| invalid(file, error)),
    }
}

fn invalid(file: &Path, why: impl Display) -> Error {
    let message = format!("cannot use {} for PostgreSQL: {why}", file.display());
    Error::new(ErrorKind::InvalidArgument, message)
}

#[derive(Debug)]
struct Verifier {
    /// `None` accepts any certificate.
    trusted: Option<Vec<CertificateDer<'static>>>,
    checks_name: bool,
    /// The schemes of signatures that are accepted although we cannot check them.
    unchecked: &'static [SignatureScheme],
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn of(parameters: &Parameters, level: Level) -> Result<Self> {
        let is_system = parameters.bytes("sslrootcert") == Some(b"system");
        let default = || default_file("root.crt").filter(|_| level >= Level::Require);
        let file = (parameters.path("sslrootcert").or_else(default)).filter(|_| !is_system);
        let trusted = match &file {
            _ if level == Level::Disable => None,
            Some(file) => Some(certificates(file)?),
            None => (is_system || level >= Level::VerifyCa).then(|| authorities().collect()),
        };
        let revocations = ["sslcrl", "sslcrldir"].map(|it| parameters.bytes(it).map(|_| it));
        let revocations = (revocations.into_iter().flatten().next())
            .or_else(|| default_file("root.crl").map(|_| "root.crl"));
        if let Some(name) = revocations.filter(|_| trusted.is_some()) {
            let advice = "revocation lists are not checked, so leave it out";
            return Err(parameters.refusal(name, advice));
        }
        // If any certificate is accepted, its signature matters only to a required channel binding: an impostor could sign
        // with a key of its own, and decline an optional binding.
        let binding = parameters.text("channel_binding");
        let is_bound = binding.is_some_and(|it| it.eq_ignore_ascii_case("require"));
        Ok(Self {
            unchecked: match trusted.is_none() && !is_bound {
                true => &[
                    SignatureScheme::ECDSA_NISTP521_SHA512,
                    SignatureScheme::ED448,
                ],
                false => &[],
            },
            trusted,
            // With public authorities, always check the host name, because anybody can get a certificate from them.
            checks_name: level == Level::VerifyFull || file.is_none(),
            algorithms: crypto().signature_verification_algorithms,
        })
    }

    /// Checks a handshake's signature if rustls cannot parse the certificate, as with X.509 version 1. Channel binding
    /// relies on this check even if the certificate itself is not verified.
    fn verify_with_key(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Option<Result<HandshakeSignatureValid, rustls::Error>> {
        ParsedCertificate::try_from(certificate).err()?;
        let certificate = Certificate::from_der(certificate).ok()?;
        let info = certificate.tbs_certificate().subject_public_key_info();
        let (key, signature) = (info.subject_public_key.raw_bytes(), signed.signature());
        let (_, algorithms) = (self.algorithms.mapping.iter()).find(|it| it.0 == signed.scheme)?;
        let is_valid =
            (algorithms.iter()).any(|it| it.verify_signature(key, message, signature).is_ok());
        let valid = is_valid.then(HandshakeSignatureValid::assertion);
        Some(valid.ok_or(CertificateError::BadSignature.into()))
    }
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
            let parsed = ParsedCertificate::try_from(certificate);
            let parsed = || parsed.as_ref().map_err(Clone::clone);
            // Skip the chain check if the certificate itself is trusted. A self-signed certificate made as PostgreSQL's
            // manual describes would fail that check.
            if !trusted.iter().any(|it| it == certificate) {
                let (mut roots, all) = (RootCertStore::empty(), self.algorithms.all);
                roots.add_parsable_certificates(trusted.iter().cloned());
                verify_server_cert_signed_by_trust_anchor(parsed()?, &roots, chain, now, all)?;
            }
            if self.checks_name {
                verify_server_name(parsed()?, name)?;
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
        let verify = || verify_tls12_signature(message, certificate, signature, &self.algorithms);
        (self.verify_with_key(message, certificate, signature)).unwrap_or_else(verify)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // Claiming such a scheme must not avoid the check of an ordinary key.
        let has_such_key = || {
            Certificate::from_der(certificate).is_ok_and(|it| {
                let key = it.tbs_certificate().subject_public_key_info();
                unchecked_scheme(&key.algorithm) == Some(signature.scheme)
            })
        };
        if self.unchecked.contains(&signature.scheme) && has_such_key() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        let verify = || verify_tls13_signature(message, certificate, signature, &self.algorithms);
        (self.verify_with_key(message, certificate, signature)).unwrap_or_else(verify)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        [&self.algorithms.supported_schemes(), self.unchecked].concat()
    }
}

/// Returns the scheme of a key on P-521 (RFC 5480) or Ed448 (RFC 8410).
fn unchecked_scheme(key: &AlgorithmIdentifierOwned) -> Option<SignatureScheme> {
    let curve = (key.parameters.as_ref()).and_then(|it| it.decode_as::<ObjectIdentifier>().ok());
    match &*curve.unwrap_or(key.oid).to_string() {
        "1.3.132.0.35" => Some(SignatureScheme::ECDSA_NISTP521_SHA512),
        "1.3.101.113" => Some(SignatureScheme::ED448),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_tls_is_given_up_only_on_loopback_or_by_choice() {
        for (address, query, expected) in [
            ("192.0.2.1", "", false),
            ("2001:db8::1", "", false),
            ("::ffff:192.0.2.1", "", false),
            ("192.0.2.1", "?sslmode=prefer", true),
            ("192.0.2.1", "?sslmode=allow", true),
            ("127.0.0.1", "", true),
            ("::1", "", true),
            ("::ffff:127.0.0.1", "", true),
            ("127.0.0.1", "?sslmode=require", false),
        ] {
            // The address decides, whatever the name suggests.
            let parameters = Parameters::of(&format!("postgres://app@localhost/app{query}"));
            let (tls, mut config) = (Tls::of(&parameters.unwrap(), false).unwrap(), Config::new());
            config.hostaddr(address.parse().unwrap());
            assert_eq!(tls.may_fall_back(&config), expected, "{address}{query}");
        }
    }
}
