//! Simulates one chat: creates a stream with a TTL, appends small messages, closes it, and lets it expire.

use anyhow::Result;

use crate::wire::{Body, Connection};

const MESSAGES: usize = 30;
const MESSAGE: Body<'_> = (
    "application/json",
    br#"{"role":"assistant","text":"a few words "}"#,
);

pub async fn chat(http: &mut Connection, number: usize, ttl_seconds: u64) -> Result<()> {
    let (path, empty) = (
        format!("/v1/stream/chat{number}"),
        Some((MESSAGE.0, &b""[..])),
    );
    http.add_header("Stream-TTL", &ttl_seconds.to_string());
    http.ask(&format!("PUT {path}"), empty).await?;
    let append = format!("POST {path}");
    for _ in 0..MESSAGES {
        http.ask(&append, Some(MESSAGE)).await?;
    }
    http.add_header("Stream-Closed", "true");
    http.ask(&append, empty).await.map(drop)
}
