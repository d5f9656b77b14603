//! The certificates of the connection to NATS.

use std::{error::Error as StdError, path::Path};

use async_nats::ConnectOptions;
use proglog::storage::FsBackend;
use proglog_engine::{Error, ErrorKind, Result, remote::authorities, secret, wire::crypto};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use crate::NatsOptions;

pub(crate) fn with_certificates(
    mut connect: ConnectOptions,
    options: &NatsOptions,
) -> Result<ConnectOptions> {
    let own = options.certificate.iter().flat_map(|it| [&it.0, &it.1]);
    // The client itself reads only files.
    if own
        .chain(&options.authorities)
        .any(|it| secret::read_variable(it).is_some())
    {
        let invalid = |error| {
            Error::new(
                ErrorKind::InvalidArgument,
                format!("cannot use TLS for NATS: {error}"),
            )
        };
        return Ok(connect.tls_client_config(config(options).map_err(invalid)?));
    }
    // Each new connection reads these files, when the process may have another working directory.
    if let Some(file) = &options.authorities {
        connect = connect.add_root_certificates(FsBackend::anchored(file));
    }
    if let Some((certificate, key)) = &options.certificate {
        connect = connect
            .add_client_certificate(FsBackend::anchored(certificate), FsBackend::anchored(key));
    }
    Ok(connect)
}

fn config(options: &NatsOptions) -> std::result::Result<ClientConfig, Box<dyn StdError>> {
    let mut roots = RootCertStore::empty();
    match &options.authorities {
        Some(file) => roots.add_parsable_certificates(read::<CertificateDer<'_>>(file)?),
        None => roots.add_parsable_certificates(authorities()),
    };
    let builder = ClientConfig::builder_with_provider(crypto())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    Ok(match &options.certificate {
        Some((certificate, key)) => builder.with_client_auth_cert(
            read(certificate)?,
            read::<PrivateKeyDer<'_>>(key)?.remove(0),
        )?,
        None => builder.with_no_client_auth(),
    })
}

/// Returns at least one item. Leaves out the parser's error, which may quote a key.
fn read<T: PemObject>(file: &Path) -> std::result::Result<Vec<T>, String> {
    let name = file.display();
    let text = secret::read(file).map_err(|error| format!("could not read {name}: {error}"))?;
    let items = Vec::from_iter(T::pem_slice_iter(&text).map_while(|it| it.ok()));
    (!items.is_empty())
        .then_some(items)
        .ok_or_else(|| format!("{name} is invalid; give it in PEM format"))
}
