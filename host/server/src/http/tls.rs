//! Encrypts connections, and asks clients for certificates.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, RwLock},
};

use proglog_engine::{secret, wire::crypto};
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::WebPkiClientVerifier,
};

/// The ALPN protocols, in order of preference.
const PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];

/// The PEM files of a server's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The server's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The key of the certificate.
    pub key: PathBuf,
    /// The certificates of trusted authorities. If set, a client needs a certificate issued by one of them to connect.
    pub client_authorities: Option<PathBuf>,
}

/// A server's TLS settings: its certificate, and the client certificates that it accepts.
pub struct Tls {
    files: TlsFiles,
    loaded: RwLock<LoadedFiles>,
}

impl fmt::Debug for Tls {
    /// Leaves out the contents of the files, which include the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

struct LoadedFiles {
    config: Arc<ServerConfig>,
    /// The contents of the files when they were last read, or the error from reading them.
    read: Result<Vec<Vec<u8>>, String>,
}

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// Returns a message if a file cannot be read or is invalid.
    pub fn open(files: TlsFiles) -> Result<Self, String> {
        // The files are read again later, when the process may have another working directory.
        let anchored = proglog::storage::FsBackend::anchored;
        let files = TlsFiles {
            certificate: anchored(&files.certificate),
            key: anchored(&files.key),
            client_authorities: files.client_authorities.as_deref().map(anchored),
        };
        let read = files.read()?;
        let config = files.config(&read)?;
        let loaded = RwLock::new(LoadedFiles {
            config,
            read: Ok(read),
        });
        Ok(Self { files, loaded })
    }

    /// Reloads the files and, if they have changed, returns a message for the operator. New connections use the new
    /// certificate. If the files are invalid, the previous certificate remains in use.
    pub fn reload(&self) -> Option<String> {
        let read = self.files.read();
        let mut loaded = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
        if read == loaded.read {
            return None;
        }
        let config = read.as_ref().map_err(String::clone);
        let message = match config.and_then(|read| self.files.config(read)) {
            Ok(config) => {
                loaded.config = config;
                format!("read {} again", self.files.certificate.display())
            }
            Err(error) => format!("{error}; the earlier certificate is still used"),
        };
        loaded.read = read;
        Some(message)
    }

    pub(super) fn config(&self) -> Arc<ServerConfig> {
        let loaded = self.loaded.read().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&loaded.config)
    }
}

impl TlsFiles {
    fn read(&self) -> Result<Vec<Vec<u8>>, String> {
        let files = [&self.certificate, &self.key].into_iter();
        let read = |file: &PathBuf| {
            secret::read(file)
                .map_err(|error| format!("could not read {}: {error}", file.display()))
        };
        files.chain(&self.client_authorities).map(read).collect()
    }

    fn config(&self, read: &[Vec<u8>]) -> Result<Arc<ServerConfig>, String> {
        let [certificate, key, ..] = read else {
            return Err("the certificate has no key".to_owned());
        };
        let chain = certificates(&self.certificate, certificate)?;
        let wrong = |file: &Path, error: &dyn std::fmt::Display| {
            format!("{} is invalid: {error}; give a PEM file", file.display())
        };
        // Leave out the parser's error, which may quote the key.
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|_| wrong(&self.key, &"it has no private key"))?;
        let provider = crypto();
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let builder = match (&self.client_authorities, read.get(2)) {
            (Some(file), Some(authorities)) => {
                let mut roots = RootCertStore::empty();
                for authority in certificates(file, authorities)? {
                    roots.add(authority).map_err(|error| wrong(file, &error))?;
                }
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
                let verifier = verifier.build().map_err(|error| wrong(file, &error))?;
                builder.with_client_cert_verifier(verifier)
            }
            _ => builder.with_no_client_auth(),
        };
        let mut config = builder
            .with_single_cert(chain, key)
            .map_err(|error| wrong(&self.certificate, &error))?;
        config.alpn_protocols = PROTOCOLS.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }
}

fn certificates(file: &Path, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    let found = found.ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| format!("{} has no certificate; give a PEM file", file.display()))
}
