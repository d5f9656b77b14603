//! Follows a stream with server-sent events.

use std::{collections::VecDeque, convert::Infallible, pin::Pin, sync::Arc, time::Duration};

use axum::{
    body::{Body, Bytes},
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header},
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, stream};
use tokio::{
    select,
    time::{Instant, Sleep, sleep, timeout},
};

use super::{
    LAST_EVENT_ID, SSE_DATA_ENCODING, add_skipped,
    broadcast::{Group, KEEP_ALIVE, Left, read_from},
    formats::{Events, error_event, for_cursor},
    parse_cursor,
    request::{CLOSED_MARK, text},
};
use crate::{
    Outcome, ServerError,
    access::{Caller, while_valid},
    http::{access::is_bearer, call::Call, headers::ascii, socket::Lender},
    limits::budget::BUDGET,
    log::{Chunk, InUse, Read, Start},
    streams::Stream,
};

/// An event response ends after this time. Clients then reconnect, which lets a proxy merge their requests into one.
const EVENTS_FOR: Duration = Duration::from_secs(60);
/// Sent last, after [`EVENTS_FOR`]. Makes `EventSource` reconnect after 1 second instead of the default 3 to 5.
const RECONNECT: &[u8] = b"retry: 1000\n\n";
/// A line that clients ignore.
pub(super) const COMMENT: &[u8] = b":\n\n";
/// The pauses before the comments that follow a burst of events for WebKit. One is not enough: a page that is busy when
/// it arrives holds it back too.
const RELEASE_PAUSES: &[Duration] = &[
    Duration::from_millis(100),
    Duration::from_millis(700),
    Duration::from_secs(3),
];
/// Tells nginx to pass each event on at once.
const ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Answers with server-sent events. Each `data` event has messages, and is followed by a `control` event with the
/// offset to continue from, which is also the id of both. If a read fails or the token ends, the last event is `error`.
/// But if a bearer token expires, the response just ends: the protocol has no such event, and its clients reconnect
/// with a new token. The next chunk is read only when the connection is ready to send it.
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
    let reading = log.reading(&call.server.stopping, format);
    let (first, first_events) = reading.read(read).await?;
    if has_seen_closure && first.is_empty && first.is_last() {
        return Ok(no_more_events());
    }
    // A group would write past the body, which could then not add WebKit's comments.
    let may_lend = (&call.head.method, call.head.version) == (&Method::GET, Version::HTTP_11)
        && !is_webkit(&call.head.headers);
    let mut follower = Box::new(Follower {
        _in_use: log.in_use(),
        group: Group {
            server: Arc::clone(&call.server),
            log,
            format,
            from: first.next,
        },
        caller: call.caller.take(),
        // A token in the URL was removed when it was checked.
        has_token_in_header: is_bearer(&call.head),
        lender: call.lender.take().filter(|_| may_lend),
        client_cursor,
        deadline: Instant::now() + EVENTS_FOR,
        timer: Box::pin(sleep(KEEP_ALIVE)),
        unsent: VecDeque::new(),
        is_at_end: false,
        has_ended: false,
    });
    follower.add(&first, first_events);
    let events = stream::unfold(follower, async |mut follower| {
        Some((follower.next().await?, follower))
    });
    let mut response = event_response(&call.head.headers, events);
    add_skipped(response.headers_mut(), &first);
    if format == Events::Base64 {
        let encoding = HeaderValue::from_static("base64");
        response.headers_mut().insert(SSE_DATA_ENCODING, encoding);
    }
    Ok(response)
}

/// Returns a response with these events. `events` must not wait in the middle of an event.
pub(super) fn event_response(
    request: &HeaderMap,
    events: impl stream::Stream<Item = Bytes> + Send + 'static,
) -> Response {
    let body = match is_webkit(request) {
        true => Body::from_stream(with_releases(events).map(Ok::<_, Infallible>)),
        false => Body::from_stream(events.map(Ok::<_, Infallible>)),
    };
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream"),
        // `no-transform` forbids proxies to compress, which would delay events until a buffer is full.
        (header::CACHE_CONTROL, "no-cache, no-transform"),
        (ACCEL_BUFFERING, "no"),
    ];
    (headers, body).into_response()
}

/// Returns whether the client is Safari, or any browser or web view on iOS. Chromium always claims WebKit 537.36.
fn is_webkit(request: &HeaderMap) -> bool {
    let agent = ascii(request, header::USER_AGENT).and_then(|it| it.split_once("AppleWebKit/"));
    agent.is_some_and(|(_, version)| !version.starts_with("537.36"))
}

/// Adds comments when the events pause. WebKit's `fetch` can hold back the last bytes of a body until more arrive:
/// <https://bugs.webkit.org/show_bug.cgi?id=322545>.
fn with_releases(events: impl stream::Stream<Item = Bytes>) -> impl stream::Stream<Item = Bytes> {
    let state = (Box::pin(events), RELEASE_PAUSES);
    stream::unfold(state, |(mut events, pauses)| async move {
        let bytes = match pauses {
            [] => events.next().await?,
            [pause, later @ ..] => match timeout(*pause, events.next()).await {
                Ok(bytes) => bytes?,
                Err(_) => return Some((COMMENT.into(), (events, later))),
            },
        };
        let is_keep_alive = bytes == COMMENT || bytes.starts_with(b"event: control");
        let pauses = if is_keep_alive {
            pauses
        } else {
            RELEASE_PAUSES
        };
        Some((bytes, (events, pauses)))
    })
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

/// The state of one response.
struct Follower {
    _in_use: InUse,
    /// The log, format and cursor of the next read.
    group: Group,
    caller: Option<Arc<Caller>>,
    has_token_in_header: bool,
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
            // Move instead of cloning, to avoid contention on a reference count that many readers share.
            let caller = self.caller.take();
            let read = while_valid(caller.as_deref(), self.read()).await;
            self.caller = caller;
            match read {
                Ok(Some((chunk, events))) => self.add(&chunk, events),
                Ok(None) => return self.end_with(Bytes::from_static(RECONNECT)),
                Err(error)
                    if self.has_token_in_header && error.status_and_kind().1 == "token_expired" =>
                {
                    return self.end_with(Bytes::from_static(RECONNECT));
                }
                Err(error) => return self.end_with(error_event(&error)),
            }
        }
        self.unsent.pop_front()
    }

    fn end_with(&mut self, last: Bytes) -> Option<Bytes> {
        self.has_ended = true;
        Some(last)
    }

    /// Returns the next chunk that the group has not written directly to the socket, or `None` at `deadline`.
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
        let reading = log.reading(&server.stopping, *format);
        reading.read_live(read, timer).await.map(Some)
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
