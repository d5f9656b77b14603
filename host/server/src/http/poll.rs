//! Long polling that ends early when the caller's token expires.

use std::{pin::pin, sync::Arc};

use axum::body::Bytes;
use futures_util::FutureExt;
use tokio::{sync::watch, time::timeout};

use crate::{
    Outcome,
    access::Caller,
    log::{Chunk, Format, Read, ServedLog},
};

/// Reads like `Reading::read`, but returns an empty chunk if the token expires or is revoked during the wait.
/// Clients would treat status 401 as final, even if they have a new token for their next request.
pub(super) async fn read(
    caller: Option<&Caller>,
    log: &Arc<ServedLog>,
    read: Read,
    stopping: &watch::Receiver<bool>,
    format: impl Format,
) -> Outcome<(Chunk, Bytes)> {
    let reading = log.reading(stopping, format);
    let Some(caller) = caller.filter(|_| !read.wait.is_zero()) else {
        return reading.read(read).await;
    };
    let (_in_use, _waiting) = (log.in_use(), log.begin_waiting());
    let timer = pin!(timeout(read.wait, caller.ended()).map(drop));
    let (mut chunk, body) = reading.read_live(read, timer).await?;
    if caller.check().is_ok() {
        return Ok((chunk, body));
    }
    // Withhold the records until the next request: they may have arrived after the token became invalid.
    (chunk.is_empty, chunk.next) = (true, chunk.bounds.lives.cursor(chunk.from));
    Ok((chunk, Bytes::new()))
}
