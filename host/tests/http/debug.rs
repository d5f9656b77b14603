//! `Debug` is short, and shows no token, key or password.

use std::{fmt::Debug, fs};

use proglog_engine::RemoteAccess;
use proglog_server::{IdentityProvider, ProviderKeys, Rights, Tokens};

const SECRET: &str = "private-private-private-private-private";

#[track_caller]
fn check(value: &dyn Debug, secret: &str) {
    let text = format!("{value:?}");
    let numbers = format!("{:?}", secret.as_bytes());
    assert!(text.len() < 600, "{} bytes: {text:.600}", text.len());
    assert!(!text.contains(secret), "{text}");
    assert!(!text.contains(numbers.trim_matches(['[', ']'])), "{text}");
}

#[test]
fn settings_show_no_secrets() {
    let access = RemoteAccess {
        token: Some(SECRET.to_owned()),
        ..RemoteAccess::default()
    };
    check(&access, SECRET);
    let url = format!("http://me:{SECRET}@127.0.0.1:1/?key={SECRET}");
    #[cfg(feature = "nats")]
    {
        let mut options = proglog_nats::NatsOptions::default();
        options.monitors.push(url.clone());
        check(&options, SECRET);
    }
    check(&ProviderKeys::JwksUrl(url), SECRET);
}

#[test]
fn tokens_show_no_signing_secret() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, SECRET).unwrap();
    let keys = ProviderKeys::SecretFile(file.path().to_owned());
    let mut rules = Rights::default();
    rules.read.push("user/{sub}/*".to_owned());
    let provider = IdentityProvider::new(keys, "issuer", "logs", &rules).unwrap();
    check(&Tokens::of_provider(provider), SECRET);
}

#[cfg(feature = "tls")]
#[test]
fn tls_shows_no_private_key() {
    use proglog_server::http::{Tls, TlsFiles};

    let root = tempfile::tempdir().unwrap();
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let files = TlsFiles {
        certificate: root.path().join("certificate"),
        key: root.path().join("key"),
        client_authorities: None,
    };
    fs::write(&files.certificate, made.cert.pem()).unwrap();
    fs::write(&files.key, made.signing_key.serialize_pem()).unwrap();
    check(&Tls::open(files).unwrap(), "PRIVATE KEY");
}
