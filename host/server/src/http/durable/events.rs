//! Follows a stream with server-sent events.

use std::{collections::VecDeque, convert::Infallible, pin::Pin, sync::Arc, time::Duration};

use axum::{
    body::{Body, Bytes},
    http::{HeaderValue, header},
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_util::stream;
use memchr::memmem;
use proglog::Record;
use serde::Serialize;
use tokio::time::{Instant, Sleep, sleep};

use super::{
    SSE_DATA_ENCODING, add_skipped, cursor_text,
    read::{Joined, cache_cursor},
};
use crate::{
    Outcome, ServerError,
    http::Server,
    served::{Bounds, Chunk, Format, InUse, Read, ServedLog, Start},
    streams::{Stream, media_type},
};

/// How long a stream may be idle before the client is sent a keep-alive `control` event.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// An event response ends after this time. Clients then reconnect, which lets a proxy merge their requests into one.
const EVENTS_FOR: Duration = Duration::from_secs(60);
/// Room for the names of a chunk's events and for its `control` event.
const FRAMING_BYTES: usize = 192;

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
    let format = match stream.is_json {
        true => Events::Json,
        false if media_type(&stream.config.content_type).starts_with("text/") => Events::Text,
        false => Events::Base64,
    };
    let log = stream.log();
    let first = log.read(read.clone(), &server.stopping, format);
    let (first, first_events) = first.await?;
    let mut response = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-cache"),
    ]
    .into_response();
    add_skipped(response.headers_mut(), &first);
    if format == Events::Base64 {
        let encoding = HeaderValue::from_static("base64");
        response.headers_mut().insert(SSE_DATA_ENCODING, encoding);
    }
    let mut follower = Box::new(Follower {
        _in_use: log.in_use(),
        server,
        log,
        read,
        format,
        client_cursor,
        deadline: Instant::now() + EVENTS_FOR,
        timer: Box::pin(sleep(KEEP_ALIVE)),
        unsent: VecDeque::new(),
        has_ended: false,
    });
    follower.add(&first, first_events)?;
    let events = stream::unfold(follower, async |mut follower| {
        Some((Ok::<_, Infallible>(follower.next().await?), follower))
    });
    *response.body_mut() = Body::from_stream(events);
    Ok(response)
}

/// The state of one response.
struct Follower {
    server: Arc<Server>,
    log: Arc<ServedLog>,
    _in_use: InUse,
    /// The next read.
    read: Read,
    format: Events,
    client_cursor: Option<u64>,
    deadline: Instant,
    timer: Pin<Box<Sleep>>,
    unsent: VecDeque<Bytes>,
    has_ended: bool,
}

impl Follower {
    /// Returns the next bytes of the response, or `None` at its end.
    async fn next(&mut self) -> Option<Bytes> {
        if self.unsent.is_empty() {
            let (now, stopping) = (Instant::now(), &self.server.stopping);
            if self.has_ended || now >= self.deadline || *stopping.borrow() {
                return None;
            }
            let (log, mut timer) = (&self.log, self.timer.as_mut());
            timer.as_mut().reset(self.deadline.min(now + KEEP_ALIVE));
            let read = log.read_live(self.read.clone(), stopping, self.format, timer);
            if let Err(error) = (read.await).and_then(|(chunk, events)| self.add(&chunk, events)) {
                let (mut events, json) = (Vec::new(), error.to_json());
                event(
                    "error",
                    String::from_utf8_lossy(&json).trim_end(),
                    &mut events,
                );
                self.unsent.push_back(events.into());
                self.has_ended = true;
            }
        }
        self.unsent.pop_front()
    }

    /// Queues the events of a chunk. A client whose cache cursor is ahead of the clock gets a `control` event of its own.
    fn add(&mut self, chunk: &Chunk, mut events: Bytes) -> Outcome<()> {
        (self.read.start, self.has_ended) = (Start::At(chunk.next), chunk.is_last());
        if (self.client_cursor).is_some_and(|it| it >= cache_cursor(None)) {
            let mut own = Vec::new();
            control(chunk, self.client_cursor, &mut own)?;
            events.truncate(memmem::rfind(&events, b"event: control\n").unwrap_or(0));
            self.unsent.extend((!events.is_empty()).then_some(events));
            events = own.into();
        }
        self.unsent.push_back(events);
        Ok(())
    }
}

/// How the messages of a `data` event are written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Events {
    Json,
    Text,
    Base64,
}

impl Events {
    fn join(self) -> Joined {
        match self {
            Self::Json => Joined::Array,
            Self::Text | Self::Base64 => Joined::Bytes,
        }
    }
}

impl Format for Events {
    fn name(self) -> &'static str {
        match self {
            Self::Json => "JSON events",
            Self::Text => "text events",
            Self::Base64 => "base64 events",
        }
    }

    fn add_record(self, record: Record<&[u8]>, bounds: &Bounds, body: &mut Vec<u8>) -> Outcome<()> {
        self.join().add_record(record, bounds, body)
    }

    fn finish(self, chunk: &Chunk, messages: Vec<u8>) -> Outcome<Vec<u8>> {
        let mut events = Vec::new();
        if !messages.is_empty() {
            let messages = self.join().finish(chunk, messages)?;
            let data = match self {
                Self::Json | Self::Text => String::from_utf8_lossy(&messages),
                Self::Base64 => BASE64_STANDARD.encode(&messages).into(),
            };
            events.reserve(data.len() + FRAMING_BYTES);
            event("data", &data, &mut events);
        }
        control(chunk, None, &mut events)?;
        Ok(events)
    }
}

/// Writes the `control` event that follows a chunk.
fn control(chunk: &Chunk, client_cursor: Option<u64>, out: &mut Vec<u8>) -> Outcome<()> {
    let control = Control {
        stream_next_offset: cursor_text(chunk.next),
        stream_cursor: (!chunk.is_last()).then(|| cache_cursor(client_cursor).to_string()),
        up_to_date: chunk.is_at_end() && !chunk.is_last(),
        stream_closed: chunk.is_last(),
    };
    let json = serde_json::to_string(&control).map_err(|_| ServerError::Bug)?;
    event("control", &json, out);
    Ok(())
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
