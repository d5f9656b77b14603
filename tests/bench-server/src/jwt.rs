//! Makes the JWTs of an identity provider that shares a secret with the server.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::hmac;

pub const SECRET: &str = "a secret that only this benchmark uses";
/// The server's JWT options, except the secret file. They give every user full access and an unreachable rate limit.
pub const OPTIONS: &str =
    "--jwt-issuer https://id.example --jwt-audience logs --jwt-admin * --user-rate-max 1000000";

/// Returns a user's token. It has about 700 bytes, like one with an RSA signature.
pub fn of_user(user: usize) -> String {
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let claims = format!(
        r#"{{"iss":"https://id.example","aud":"logs","sub":"user-{user}","exp":4000000000,"more":"{}"}}"#,
        "x".repeat(380)
    );
    let header = encode(br#"{"alg":"HS256","typ":"JWT"}"#);
    let signed = format!("{header}.{}", encode(claims.as_bytes()));
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
    let signature = encode(hmac::sign(&key, signed.as_bytes()).as_ref());
    format!("{signed}.{signature}")
}
