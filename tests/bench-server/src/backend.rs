//! The application's backend, which runs in Node.js, and the requests that go to it.

use std::process::Command;

use anyhow::{Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::hmac;

use crate::{jwt::SECRET, wire::Connection};

/// How the server validates the records that users append.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    None,
    Authors,
    /// The backend accepts everything.
    Checks,
    /// Only the stream `hanging` is checked, and the backend never answers.
    Hanging,
}

pub fn command(port: u16) -> Command {
    let mut command = Command::new("node");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/backend.mjs"));
    command.args([&port.to_string(), SECRET]);
    command
}

/// Returns the content for the server's `--check-secret-file`.
pub fn secret() -> String {
    STANDARD.encode(SECRET)
}

/// Returns a closure that sends the backend a signed check request for `message`, as the server would.
pub fn asking(message: &[u8]) -> impl AsyncFn(&mut Connection) -> Result<Option<f64>> {
    let (id, seconds, value) = (
        "check_0123456789abcdef",
        "1800000000",
        STANDARD.encode(message),
    );
    let body = format!(
        r#"{{"action":"append","stream":"s500","user":"user-32","batches":[[{{"value":"{value}"}}]]}}"#
    );
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
    let signature = hmac::sign(&key, format!("{id}.{seconds}.{body}").as_bytes());
    let signature = format!("v1,{}", STANDARD.encode(signature));
    async move |http| {
        http.add_header("webhook-id", id);
        http.add_header("webhook-timestamp", seconds);
        http.add_header("webhook-signature", &signature);
        http.ask("POST /check", Some(("application/json", body.as_bytes())))
            .await?;
        Ok(Some(1.0))
    }
}

/// Repeats a request whose check the backend never answers, so that one is always pending.
pub async fn hang(mut http: Connection) -> Result<()> {
    loop {
        http.head.status = 0;
        let answer = http
            .ask("PUT /v1/stream/hanging", Some(("text/plain", b"x")))
            .await;
        ensure!(
            http.head.status == 503,
            "a check that hangs gives {answer:?}"
        );
    }
}
