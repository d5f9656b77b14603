//! Follows a stream with server-sent events.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    body::{Body, Bytes},
    http::{HeaderValue, header},
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_util::{StreamExt, stream};
use serde::Serialize;
use tokio::time::Instant;

use super::{
    SSE_DATA_ENCODING, add_skipped, cursor_text,
    read::{Joined, cache_cursor, joined},
};
use crate::{
    Outcome, ServerError,
    http::Server,
    served::{Chunk, Read, Start},
    streams::{Stream, media_type},
};

/// How long a stream may be idle before the client is sent a keep-alive `control` event.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// An event response ends after this time. Clients then reconnect, which lets a proxy merge their requests into one.
const EVENTS_FOR: Duration = Duration::from_secs(60);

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

/// Answers with server-sent events. Each `data` event has messages, and is followed by a `control` event with the
/// offset to continue from. If a read fails, the last event is `error`. The next chunk is read only when the connection
/// is ready to send it.
pub(super) async fn events(
    server: Arc<Server>,
    stream: Arc<Stream>,
    read: Read,
    client_cursor: Option<u64>,
) -> Outcome<Response> {
    let is_text = stream.is_json || media_type(&stream.config.content_type).starts_with("text/");
    let join = if stream.is_json {
        Joined::Array
    } else {
        Joined::Bytes
    };
    let render = move |chunk: &Chunk| events_of(chunk, join, is_text, client_cursor);
    let (first, first_events) = stream
        .log
        .read(read.clone(), &server.stopping, render)
        .await?;
    let mut response = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-cache"),
    ]
    .into_response();
    add_skipped(response.headers_mut(), &first);
    response
        .headers_mut()
        .extend((!is_text).then_some((SSE_DATA_ENCODING, HeaderValue::from_static("base64"))));
    let deadline = Instant::now() + EVENTS_FOR;
    let later = stream::unfold(
        Some((first, stream.log.in_use(), stream, server, read)),
        move |state| async move {
            let (last, in_use, stream, server, mut read) = state?;
            let left = deadline.saturating_duration_since(Instant::now());
            if last.is_last() || left.is_zero() || *server.stopping.borrow() {
                return None;
            }
            (read.start, read.wait) = (Start::At(last.next), left.min(KEEP_ALIVE));
            Some(
                match stream
                    .log
                    .read(read.clone(), &server.stopping, render)
                    .await
                {
                    Ok((chunk, events)) => (events, Some((chunk, in_use, stream, server, read))),
                    Err(error) => {
                        let mut events = Vec::new();
                        event(
                            "error",
                            String::from_utf8_lossy(&error.to_json()).trim_end(),
                            &mut events,
                        );
                        (Bytes::from(events), None)
                    }
                },
            )
        },
    );
    *response.body_mut() = Body::from_stream(
        stream::iter([first_events])
            .chain(later)
            .map(Ok::<_, Infallible>),
    );
    Ok(response)
}

fn events_of(
    chunk: &Chunk,
    join: Joined,
    is_text: bool,
    client_cursor: Option<u64>,
) -> Outcome<Vec<u8>> {
    let mut events = Vec::new();
    if chunk.records().any(|it| !it.value().is_empty()) {
        let messages = joined(chunk, join);
        let data = if is_text {
            String::from_utf8_lossy(&messages)
        } else {
            BASE64_STANDARD.encode(&messages).into()
        };
        event("data", &data, &mut events);
    }
    let control = Control {
        stream_next_offset: cursor_text(chunk.next),
        stream_cursor: (!chunk.is_last()).then(|| cache_cursor(client_cursor).to_string()),
        up_to_date: chunk.is_at_end() && !chunk.is_last(),
        stream_closed: chunk.is_last(),
    };
    event(
        "control",
        &serde_json::to_string(&control).map_err(|_| ServerError::Bug)?,
        &mut events,
    );
    Ok(events)
}

/// Writes an event. Splits the data at every CR, LF or CRLF into separate `data:` fields, so that a message cannot end
/// the event or inject another.
fn event(kind: &str, data: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(b"event: ");
    out.extend_from_slice(kind.as_bytes());
    let data = data.replace("\r\n", "\n");
    for line in data.split(['\n', '\r']) {
        out.extend_from_slice(b"\ndata:");
        // Double a leading space, because clients remove one space after the colon.
        if line.starts_with(' ') {
            out.push(b' ');
        }
        out.extend_from_slice(line.as_bytes());
    }
    out.extend_from_slice(b"\n\n");
}

#[cfg(test)]
mod tests {
    use super::{cache_cursor as cursor, event};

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
