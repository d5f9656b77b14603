//! Follows a stream: a request waits for new messages, or gets them as events. No thread waits with it.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::{
    body::{Body, Bytes},
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use http_body_util::channel::{Channel, Sender};
use proglog::Offset;
use serde::Serialize;
use tokio::{sync::watch, time::timeout};

use super::{CHUNK_BYTES_MAX, Joined, SSE_DATA_ENCODING, StreamServer, joined, offset_text};
use crate::{
    metrics::{Counted, METRICS},
    streams::{Stream, Tail, media_type},
};

/// How long a request waits for new messages. Proxies often end a request after a minute.
pub(super) const LONG_POLL: Duration = Duration::from_secs(20);
/// The time after which a client that gets no messages is told that there are none.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Events end after this time. The client then asks again, and a proxy can answer many clients with one request.
const EVENTS_FOR: Duration = Duration::from_secs(60);
/// Cursors count intervals of this length, since 9 October 2024.
const CURSOR_SECONDS: u64 = 20;
const CURSORS_SINCE: u64 = 1_728_432_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Live {
    No,
    LongPoll,
    Sse,
}

/// Waits until the stream no longer ends at an offset, is closed or removed, or the time is over. Returns its end,
/// or `None` if the server stops or the end is not known.
pub(in crate::http) async fn wait(
    stopping: &watch::Receiver<bool>,
    stream: &Stream,
    from: Offset,
    wait: Duration,
) -> Option<Tail> {
    let _waiting = Counted::new(&METRICS.readers_waiting);
    let (mut tail, mut stopping) = (stream.watch(), stopping.clone());
    let is_new = |tail: &Option<Tail>| {
        tail.is_some_and(|tail| tail.next != from || tail.is_closed || tail.is_gone)
    };
    let waiting = async {
        tokio::select! {
            _ = tail.wait_for(is_new) => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
    };
    // Whatever has ended the wait, the answer is the same.
    let _ = timeout(wait, waiting).await;
    stream.touch();
    *stream.watch().borrow()
}

/// Returns the cursor of an answer: the number of the current interval, or a higher one than the client's. A cache then
/// never gives a client the same answer twice.
pub(super) fn cursor(of_client: Option<u64>) -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let current = now.as_secs().saturating_sub(CURSORS_SINCE) / CURSOR_SECONDS;
    match of_client {
        // Clients that share an answer must not ask for the same one again, so the step is random.
        Some(cursor) if cursor >= current => {
            cursor.saturating_add(1 + u64::from(now.subsec_micros()) % 180)
        }
        _ => current,
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Control {
    stream_next_offset: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream_cursor: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    up_to_date: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stream_closed: bool,
}

/// Answers with events: `data` for messages, each followed by `control` with the offset to go on from.
pub(super) fn events(
    state: StreamServer,
    stream: Arc<Stream>,
    from: Offset,
    cursor: Option<u64>,
) -> Response {
    let content_type = media_type(&stream.config.content_type);
    let is_text = content_type.starts_with("text/") || stream.config.is_json();
    let (sender, body) = Channel::<Bytes, std::convert::Infallible>::new(1);
    tokio::spawn(async move {
        // This ends with an error when the client has left.
        let _ = timeout(
            EVENTS_FOR,
            send(&state, &stream, from, cursor, is_text, sender),
        )
        .await;
    });
    let mut response = (StatusCode::OK, Body::new(body)).into_response();
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/event-stream"),
    );
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    if !is_text {
        headers.insert(SSE_DATA_ENCODING, HeaderValue::from_static("base64"));
    }
    response
}

async fn send(
    state: &StreamServer,
    stream: &Arc<Stream>,
    mut from: Offset,
    of_client: Option<u64>,
    is_text: bool,
    mut sender: Sender<Bytes>,
) -> Option<()> {
    loop {
        let read = move |stream: &Stream| stream.read(from, CHUNK_BYTES_MAX);
        let chunk = StreamServer::call(stream, read).await.ok()?;
        let is_at_end = chunk.next == chunk.tail.next;
        let is_closed = is_at_end && chunk.tail.is_closed;
        let control = Control {
            stream_next_offset: offset_text(chunk.next),
            stream_cursor: (!is_closed).then(|| cursor(of_client).to_string()),
            up_to_date: is_at_end && !is_closed,
            stream_closed: is_closed,
        };
        let mut events = Vec::new();
        if !chunk.messages.is_empty() {
            let messages = joined(&chunk.messages, Joined::of(&stream.config));
            let data = if is_text {
                String::from_utf8_lossy(&messages).into_owned()
            } else {
                BASE64_STANDARD.encode(messages)
            };
            event("data", &data, &mut events);
        }
        event(
            "control",
            &serde_json::to_string(&control).ok()?,
            &mut events,
        );
        sender.send_data(events.into()).await.ok()?;
        if is_closed {
            return Some(());
        }
        from = chunk.next;
        if is_at_end {
            let tail = wait(&state.server.stopping, stream, from, KEEP_ALIVE).await?;
            if tail.is_gone || *state.server.stopping.borrow() {
                return Some(());
            }
        }
    }
}

/// Writes an event. Each line of the data gets a field of its own, whatever ends it, so that no message can end the
/// event and begin another.
fn event(kind: &str, data: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(b"event: ");
    out.extend_from_slice(kind.as_bytes());
    let data = data.replace("\r\n", "\n");
    for line in data.split(['\n', '\r']) {
        out.extend_from_slice(b"\ndata:");
        // Clients remove one space after the colon.
        if line.starts_with(' ') {
            out.push(b' ');
        }
        out.extend_from_slice(line.as_bytes());
    }
    out.extend_from_slice(b"\n\n");
}

#[cfg(test)]
mod tests {
    use super::{cursor, event};

    #[test]
    fn no_message_can_begin_another_event() {
        let mut out = Vec::new();
        event("data", " a\r\nevent: x\rid: 1\n\nb", &mut out);
        let expected = "event: data\ndata:  a\ndata:event: x\ndata:id: 1\ndata:\ndata:b\n\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn a_cursor_is_always_higher_than_the_clients() {
        let now = cursor(None);
        assert!(cursor(Some(now + 1)) > now + 1);
        assert!(cursor(Some(5)) >= now);
    }
}
