//! Reads a request's body, and limits its size and the time that it may take.

use std::{sync::Arc, time::Duration};

use axum::{
    body::{Body, Bytes, HttpBody},
    http::{HeaderMap, HeaderValue, header},
};
use http_body_util::BodyExt;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout, timeout_at},
};

use super::problem::Problem;

/// How long a client may pause while it sends a body.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a whole body may take.
const BODY_WAIT: Duration = Duration::from_secs(120);
/// How long the rest of a body that is too large is read and discarded. If the connection were closed earlier, a client
/// that sends everything before it reads would not get the answer.
const DISCARD_WAIT: Duration = Duration::from_secs(2);

/// Returns room for `bytes` bytes, which the bodies of all requests share.
pub(super) fn room_for(bytes: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(bytes.min(Semaphore::MAX_PERMITS)))
}

/// The largest body that is accepted.
#[derive(Clone, Copy)]
pub(super) struct BodyLimit {
    pub(super) bytes_max: usize,
    /// Tells a client what to do if its body is larger.
    pub(super) advice: &'static str,
}

/// A received body, and the room that it takes until it is dropped.
pub(super) struct ReceivedBody {
    pub(super) bytes: Vec<u8>,
    room: Option<OwnedSemaphorePermit>,
}

/// Returns the whole body, if it is within its limit. Takes memory only for bytes that have arrived, whatever length
/// the client announced.
pub(super) async fn read_body(
    headers: &HeaderMap,
    mut body: Body,
    limit: BodyLimit,
    room: &Arc<Semaphore>,
) -> Result<ReceivedBody, Problem> {
    let bytes_max = limit.bytes_max;
    let is_encoded =
        |encoding: &HeaderValue| !encoding.as_bytes().eq_ignore_ascii_case(b"identity");
    if headers
        .get(header::CONTENT_ENCODING)
        .is_some_and(is_encoded)
    {
        discard(body).await;
        return Err(Problem::content_encoding());
    }
    if announced_bytes(headers).is_some_and(|bytes| bytes > bytes_max as u64) {
        // A client that waits for "100 Continue" must not be told to continue, so do not read its body.
        if !headers.contains_key(header::EXPECT) {
            discard(body).await;
        }
        return Err(Problem::body_too_large(limit));
    }
    let deadline = Instant::now() + BODY_WAIT;
    let mut received = ReceivedBody {
        bytes: Vec::new(),
        room: None,
    };
    loop {
        if body.is_end_stream() {
            return Ok(received);
        }
        let until = deadline.min(Instant::now() + PAUSE_MAX);
        let Ok(frame) = timeout_at(until, body.frame()).await else {
            return Err(Problem::timeout());
        };
        let Some(frame) = frame else {
            return Ok(received);
        };
        let frame = frame.map_err(|error| {
            Problem::bad_request(format!("the body did not arrive completely: {error}"))
        })?;
        let Some(data) = frame.data_ref() else {
            continue;
        };
        if data.len() > bytes_max - received.bytes.len() {
            discard(body).await;
            return Err(Problem::body_too_large(limit));
        }
        if !received.add(data, room) {
            discard(body).await;
            return Err(Problem::busy());
        }
    }
}

impl AsRef<[u8]> for ReceivedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ReceivedBody {
    /// Adds received bytes. Returns `false` if there is no room for them.
    fn add(&mut self, data: &Bytes, room: &Arc<Semaphore>) -> bool {
        let Ok(bytes) = u32::try_from(data.len()) else {
            return false;
        };
        let Ok(more) = Arc::clone(room).try_acquire_many_owned(bytes) else {
            return false;
        };
        match &mut self.room {
            Some(room) => room.merge(more),
            none => *none = Some(more),
        }
        self.bytes.extend_from_slice(data);
        true
    }
}

fn announced_bytes(headers: &HeaderMap) -> Option<u64> {
    headers
        .get(header::CONTENT_LENGTH)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

async fn discard(mut body: Body) {
    let rest = async { while let Some(Ok(_)) = body.frame().await {} };
    // If this takes too long, the answer is sent anyway.
    let _ = timeout(DISCARD_WAIT, rest).await;
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::{Body, BodyLimit, HeaderMap, read_body, room_for};

    fn limit(bytes_max: usize) -> BodyLimit {
        BodyLimit {
            bytes_max,
            advice: "",
        }
    }

    async fn refused(body: &'static str, bytes_max: usize, room: usize) -> Option<StatusCode> {
        let (headers, room) = (HeaderMap::new(), room_for(room));
        let read = read_body(&headers, Body::from(body), limit(bytes_max), &room);
        read.await.err().map(|problem| problem.status)
    }

    #[tokio::test]
    async fn keeps_to_the_limits() {
        assert_eq!(refused("12345", 5, 5).await, None);
        assert_eq!(refused("", 0, 0).await, None);
        let too_large = Some(StatusCode::PAYLOAD_TOO_LARGE);
        assert_eq!(refused("12345", 4, 100).await, too_large);
        let busy = Some(StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(refused("12345", 100, 4).await, busy);
    }

    #[tokio::test]
    async fn gives_back_the_room_of_a_body_that_is_done() {
        let (headers, room) = (HeaderMap::new(), room_for(5));
        let read = || read_body(&headers, Body::from("123"), limit(5), &room);
        let first = read().await.map_err(|problem| problem.message).unwrap();
        assert_eq!(first.bytes, b"123");
        assert!(read().await.is_err());
        drop(first);
        assert!(read().await.is_ok());
    }
}
