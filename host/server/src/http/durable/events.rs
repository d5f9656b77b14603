//! Follows a stream with server-sent events.

use std::{collections::VecDeque, convert::Infallible, pin::Pin, sync::Arc, time::Duration};

use axum::{
    body::{Body, Bytes},
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header},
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
    LAST_EVENT_ID, SSE_DATA_ENCODING, add_skipped,
    broadcast::{Group, Left},
    cursor_text, parse_cursor,
    read::{Joined, cache_cursor},
    request::{CLOSED_MARK, cursor_bytes, text},
};
use crate::{
    Outcome, ServerError,
    access::{Caller, while_valid},
    budget::BUDGET,
    http::{call::Call, socket::Lender},
    served::{Bounds, Chunk, Cursor, Format, InUse, Read, Scope, Start},
    streams::{Stream, media_type},
};

/// How long a stream may be idle before the client is sent a keep-alive `control` event.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// An event response ends after this time. Clients then reconnect, which lets a proxy merge their requests into one.
const EVENTS_FOR: Duration = Duration::from_secs(60);
/// Ends a response whose time is up. `EventSource` then reconnects after a second instead of three or five.
const RECONNECT: &[u8] = b"retry: 1000\n\n";
/// Room for the names and ids of a chunk's events and for its `control` event.
const FRAMING_BYTES: usize = 288;
/// Tells nginx to pass each event on at once.
const ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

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
/// offset to continue from, which is also the id of both. If a read fails or the token ends, the last event is `error`.
/// The next chunk is read only when the connection is ready to send it.
pub(super) async fn events(
    mut call: Call,
    stream: Arc<Stream>,
    mut read: Read,
    client_cursor: Option<u64>,
) -> Outcome<Response> {
    let last_id = last_event_id(&call.head.headers)?;
    if let Some(id) = last_id {
        read.start = Start::At(parse_cursor(id).map_err(|_| unknown_event_id())?);
    }
    let has_seen_closure = last_id.is_some_and(|id| id.ends_with(CLOSED_MARK));
    let (log, format) = (stream.log(), Events::of(&stream));
    let (first, first_events) = log.read(read, &call.server.stopping, format).await?;
    if has_seen_closure && first.is_empty && first.is_last() {
        return Ok(no_more_events());
    }
    let mut response = event_response();
    add_skipped(response.headers_mut(), &first);
    if format == Events::Base64 {
        let encoding = HeaderValue::from_static("base64");
        response.headers_mut().insert(SSE_DATA_ENCODING, encoding);
    }
    let mut follower = Box::new(Follower {
        _in_use: log.in_use(),
        group: Group {
            server: Arc::clone(&call.server),
            log,
            format,
            from: first.next,
        },
        caller: call.caller.take(),
        lender: (call.lender.take())
            .filter(|_| (&call.head.method, call.head.version) == (&Method::GET, Version::HTTP_11)),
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

/// Returns the head of a response with events.
pub(super) fn event_response() -> Response {
    [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-cache"),
        (ACCEL_BUFFERING, "no"),
    ]
    .into_response()
}

/// Returns the answer that stops `EventSource` from reconnecting.
pub(super) fn no_more_events() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// Returns the id of the last event that a reconnecting client has received.
pub(super) fn last_event_id(headers: &HeaderMap) -> Outcome<Option<&str>> {
    Ok(text(headers, &LAST_EVENT_ID)?.filter(|id| !id.is_empty()))
}

pub(super) fn unknown_event_id() -> ServerError {
    ServerError::invalid("Last-Event-ID is invalid; send the id of an event from the same URL")
}

/// Returns the event that ends a response after an error.
pub(super) fn error_event(error: &ServerError) -> Bytes {
    let (mut out, json) = (Vec::new(), error.to_json());
    let json = String::from_utf8_lossy(&json);
    event("error", json.trim_end(), &[], &mut out);
    out.into()
}

/// The state of one response.
struct Follower {
    _in_use: InUse,
    /// The reader's next read.
    group: Group,
    caller: Option<Arc<Caller>>,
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
            if self.has_ended || *self.group.server.stopping.borrow() {
                return None;
            }
            // Moved instead of cloned: many readers may share its count of references.
            let caller = self.caller.take();
            let read = while_valid(caller.as_deref(), self.read()).await;
            self.caller = caller;
            match read {
                Ok(Some((chunk, events))) => self.add(&chunk, events),
                Ok(None) => return self.end_with(Bytes::from_static(RECONNECT)),
                Err(error) => return self.end_with(error_event(&error)),
            }
        }
        self.unsent.pop_front()
    }

    fn end_with(&mut self, last: Bytes) -> Option<Bytes> {
        self.has_ended = true;
        Some(last)
    }

    /// Returns the next chunk that must go through the connection, or `None` if the response's time is up.
    async fn read(&mut self) -> Outcome<Option<(Chunk, Bytes)>> {
        if Instant::now() >= self.deadline {
            return Ok(None);
        }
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
                left = self.group.clone().follow(lender, self.client_cursor) => left,
                () = &mut self.timer => None,
            };
            match left {
                None => return Ok(None),
                Some(Left::At(cursor)) => from = cursor,
                Some(Left::Before(chunk, events)) => match BUDGET.adopt(&events) {
                    Some(events) => return Ok(Some((chunk, events))),
                    None => from = chunk.bounds.lives.cursor(chunk.from),
                },
            }
        }
        let (read, mut timer) = (read_from(from), self.timer.as_mut());
        timer
            .as_mut()
            .reset(self.deadline.min(Instant::now() + read.wait));
        let found = log.read_live(read, &server.stopping, *format, timer);
        found.await.map(Some)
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
    pub(super) fn of(stream: &Stream) -> Self {
        match stream.is_json {
            true => Self::Json,
            false if media_type(&stream.config.content_type).starts_with("text/") => Self::Text,
            false => Self::Base64,
        }
    }

    pub(super) fn join(self) -> Joined {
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
            event("data", &data, &[&cursor_bytes(chunk.next)], &mut events);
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
    // Only a client that has received this event knows of the closure, so only this id may stop it.
    let mark = if chunk.is_last() { CLOSED_MARK } else { "" };
    let id = [control.stream_next_offset.as_bytes(), mark.as_bytes()];
    event("control", &json, &id, out);
    Ok(())
}

/// Writes an event. Splits the data at every CR, LF or CRLF into separate `data:` fields, so that a message cannot end
/// the event or inject another. The id comes last, because some clients expect the data right after the kind.
fn event(kind: &str, data: &str, id_parts: &[&[u8]], out: &mut Vec<u8>) {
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
    if !id_parts.is_empty() {
        out.extend_from_slice(b"\nid: ");
        id_parts.iter().for_each(|it| out.extend_from_slice(it));
    }
    out.extend_from_slice(b"\n\n");
}

#[cfg(test)]
mod tests {
    use super::{cache_cursor as cursor, event};

    #[test]
    fn no_message_can_begin_another_event() {
        let mut out = Vec::new();
        event("data", " a\r\nevent: x\rid: 1\n\nb", &[b"7"], &mut out);
        let expected = "event: data\ndata:  a\ndata:event: x\ndata:id: 1\ndata:\ndata:b\nid: 7\n\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn a_cursor_is_always_higher_than_the_clients() {
        let now = cursor(None);
        assert!(cursor(Some(now + 1)) > now + 1);
        assert!(cursor(Some(5)) >= now);
    }
}
