//! An identity provider on 127.0.0.1: it signs JWTs, and serves its keys.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::UNIX_EPOCH,
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use ring::{
    hmac,
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use serde_json::{Value, json};

pub(crate) const ISSUER: &str = "https://id.example";
pub(crate) const AUDIENCE: &str = "logs";

pub(crate) struct Provider {
    pub(crate) url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) keys: Vec<Value>,
    pub(crate) is_down: bool,
    pub(crate) fetches: usize,
}

impl Provider {
    pub(crate) fn start(key: &Key) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/keys", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State::default()));
        state.lock().unwrap().keys = vec![key.public()];
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for mut connection in listener.incoming().flatten() {
                let mut head = BufReader::new(&connection).lines().map_while(Result::ok);
                head.find(String::is_empty);
                let mut state = shared.lock().unwrap();
                state.fetches += 1;
                let status = if state.is_down { 502 } else { 200 };
                let body = json!({ "keys": state.keys });
                // Ignore write errors: the server that asked for the keys may have been killed.
                let _ = write!(
                    connection,
                    "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}"
                );
            }
        });
        Self { url, state }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

/// A P-256 key and its id.
pub(crate) struct Key(String, EcdsaKeyPair);

impl Key {
    pub(crate) fn new(id: &str) -> Self {
        let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let stored = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, stored.as_ref(), &random);
        Self(id.to_owned(), pair.unwrap())
    }

    pub(crate) fn public_bytes(&self) -> &[u8] {
        self.1.public_key().as_ref()
    }

    pub(crate) fn public(&self) -> Value {
        let (x, y) = self.public_bytes()[1..].split_at(32);
        json!({"kty": "EC", "crv": "P-256", "kid": self.0, "x": base64(x), "y": base64(y)})
    }

    /// Returns a token that is valid for an hour, with `changes` applied to its claims. A `null` removes the claim.
    pub(crate) fn token(&self, changes: Value) -> String {
        let header = json!({"alg": "ES256", "typ": "JWT", "kid": self.0});
        let sign = |text: &[u8]| self.1.sign(&SystemRandom::new(), text).unwrap();
        jwt(header, changes, |it| sign(it).as_ref().to_vec())
    }
}

/// Like [`Key::token`], with HS256.
pub(crate) fn token_of_secret(secret: &[u8], key_id: Option<&str>, changes: Value) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    let header = json!({"alg": "HS256", "kid": key_id});
    jwt(header, changes, |it| hmac::sign(&key, it).as_ref().to_vec())
}

pub(crate) fn jwt(header: Value, changes: Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let mut claims = json!({"iss": ISSUER, "aud": AUDIENCE, "sub": "al", "exp": now() + 3600});
    let members = claims.as_object_mut().unwrap();
    members.extend(changes.as_object().unwrap().clone());
    members.retain(|_, it| !it.is_null());
    let signed = [header, claims]
        .map(|it| base64(it.to_string().as_bytes()))
        .join(".");
    format!("{signed}.{}", base64(&sign(signed.as_bytes())))
}

/// Returns the seconds since 1970.
pub(crate) fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

fn base64(bytes: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}
