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
use tokio::{
    select,
    time::{Instant, Sleep, sleep},
};

use super::{
    SSE_DATA_ENCODING, add_skipped,
    broadcast::{Group, Left},
    cursor_text,
    read::{Joined, cache_cursor},
};
use crate::{
    Outcome, ServerError,
    http::{Server, socket::Lender},
    served::{Bounds, Chunk, Cursor, Format, InUse, Read, Scope, Start},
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
    lender: Option<Lender>,
) -> Outcome<Response> {
    let format = match stream.is_json {
        true => Events::Json,
        false if media_type(&stream.config.content_type).starts_with("text/") => Events::Text,
        false => Events::Base64,
    };
    let log = stream.log();
    let first = log.read(read, &server.stopping, format);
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
        group: Group {
            server,
            log,
            format,
            from: first.next,
        },
        lender,
        client_cursor,
        deadline: Instant::now() + EVENTS_FOR,
        timer: Box::pin(sleep(KEEP_ALIVE)),
        unsent: VecDeque::new(),
        is_at_end: false,
        has_ended: false,
    });
    follower.add(&first, first_events);
    let events = stream::unfold(follower, async |mut follower| {
        Some((Ok::<_, Infallible>(follower.next().await?), follower))
    });
    *response.body_mut() = Body::from_stream(events);
    Ok(response)
}

/// The state of one response.
struct Follower {
    _in_use: InUse,
    /// The reader's next read.
    group: Group,
    lender: Option<Lender>,
    client_cursor: Option<u64>,
    deadline: Instant,
    timer: Pin<Box<Sleep>>,
    unsent: VecDeque<Bytes>,
    is_at_end: bool,
    has_ended: bool,
}

impl Follower {
    /// Returns the next bytes of the response, or `None` at its end.
    async fn next(&mut self) -> Option<Bytes> {
        if self.unsent.is_empty() {
            let now = Instant::now();
            if self.has_ended || now >= self.deadline || *self.group.server.stopping.borrow() {
                return None;
            }
            match self.read().await? {
                Ok((chunk, events)) => self.add(&chunk, events),
                Err(error) => {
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
        }
        self.unsent.pop_front()
    }

    /// Returns the next chunk that must go through the connection, or `None` if the response has ended meanwhile.
    async fn read(&mut self) -> Option<Outcome<(Chunk, Bytes)>> {
        let Group {
            server,
            log,
            format,
            ..
        } = &self.group;
        let (_waiting, mut from) = (log.begin_waiting(), self.group.from);
        if let Some(lender) = self.lender.as_ref().filter(|_| self.is_at_end) {
            self.timer.as_mut().reset(self.deadline);
            let left = select! {
                biased;
                left = self.group.clone().follow(lender, self.client_cursor) => left?,
                () = &mut self.timer => return None,
            };
            match left {
                Left::At(cursor) => from = cursor,
                Left::Before(chunk, events) => return Some(Ok((chunk, events))),
            }
        }
        let (read, mut timer) = (read_from(from), self.timer.as_mut());
        timer
            .as_mut()
            .reset(self.deadline.min(Instant::now() + read.wait));
        Some(log.read_live(read, &server.stopping, *format, timer).await)
    }

    fn add(&mut self, chunk: &Chunk, events: Bytes) {
        self.group.from = chunk.next;
        (self.is_at_end, self.has_ended) = (chunk.is_at_end(), chunk.is_last());
        match for_cursor(chunk, &events, self.client_cursor) {
            None => self.unsent.push_back(events),
            Some((data, control)) => {
                let parts = [data, control.into()];
                self.unsent
                    .extend(parts.into_iter().filter(|it| !it.is_empty()));
            }
        }
    }
}

/// Returns the read of a reader that follows a stream.
pub(super) fn read_from(cursor: Cursor) -> Read {
    Read {
        start: Start::At(cursor),
        scope: Scope::Messages,
        bytes_max: Read::BYTES_MAX,
        wait: KEEP_ALIVE,
    }
}

/// If a client's cache cursor is ahead of the clock, returns the shared `data` event and a `control` event of the
/// client's own. Other clients take `events` as they are.
pub(super) fn for_cursor(
    chunk: &Chunk,
    events: &Bytes,
    client_cursor: Option<u64>,
) -> Option<(Bytes, Vec<u8>)> {
    client_cursor.filter(|&it| it >= cache_cursor(None))?;
    let mut own = Vec::new();
    control(chunk, client_cursor, &mut own).ok()?;
    let data_bytes = memmem::rfind(events, b"event: control\n")?;
    Some((events.slice(..data_bytes), own))
}

/// How the messages of a `data` event are written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Events {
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

    fn add_record(
        self,
        record: &Record<&[u8]>,
        bounds: &Bounds,
        body: &mut Vec<u8>,
    ) -> Outcome<()> {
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
