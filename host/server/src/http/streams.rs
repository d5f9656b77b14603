//! Streams at `/v1/stream/{name}`, by the open protocol Durable Streams.
//!
//! The protocol is described at <https://github.com/durable-streams/durable-streams/blob/main/PROTOCOL.md>.

mod live;
mod request;

use std::sync::{Arc, atomic::Ordering::Relaxed};

use axum::{
    Extension, Router,
    body::{Body, Bytes},
    extract::{Path, RawQuery, Request, State},
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
    routing::get,
};
use proglog::{Offset, Record};
use proglog_wasm::abi::Conflict;
use serde::Serialize;
use tower_http::cors::CorsLayer;

use self::request::{ReadRequest, Start, append_request, create_request, offset_text};
pub(super) use self::{live::wait, request::parse_offset};
use super::{
    Server, ServerState, json,
    logs::{self, AnyLog, LINES},
    problem::Problem,
    read_body,
    serve::Encrypted,
};
use crate::{
    ErrorKind,
    access::{LogName, Right, Token},
    streams::{Appended, Chunk, Config, Refusal, Stream, Streams, Tail},
};

const NEXT_OFFSET: HeaderName = HeaderName::from_static("stream-next-offset");
const UP_TO_DATE: HeaderName = HeaderName::from_static("stream-up-to-date");
const CLOSED: HeaderName = HeaderName::from_static("stream-closed");
const CURSOR: HeaderName = HeaderName::from_static("stream-cursor");
const SEQ: HeaderName = HeaderName::from_static("stream-seq");
const TTL: HeaderName = HeaderName::from_static("stream-ttl");
const EXPIRES_AT: HeaderName = HeaderName::from_static("stream-expires-at");
const RETAIN_BYTES: HeaderName = HeaderName::from_static("stream-retain-bytes");
const RETAIN_SECONDS: HeaderName = HeaderName::from_static("stream-retain-seconds");
const FORKED_FROM: HeaderName = HeaderName::from_static("stream-forked-from");
const FORK_OFFSET: HeaderName = HeaderName::from_static("stream-fork-offset");
const FORK_SUB_OFFSET: HeaderName = HeaderName::from_static("stream-fork-sub-offset");
const SSE_DATA_ENCODING: HeaderName = HeaderName::from_static("stream-sse-data-encoding");
const PRODUCER_ID: HeaderName = HeaderName::from_static("producer-id");
const PRODUCER_EPOCH: HeaderName = HeaderName::from_static("producer-epoch");
const PRODUCER_SEQ: HeaderName = HeaderName::from_static("producer-seq");
const EXPECTED_SEQ: HeaderName = HeaderName::from_static("producer-expected-seq");
const RECEIVED_SEQ: HeaderName = HeaderName::from_static("producer-received-seq");
const NOSNIFF: HeaderName = HeaderName::from_static("x-content-type-options");
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// The route of all streams. A stream's name can contain slashes.
const STREAM_ROUTE: &str = "/v1/stream/{*name}";
/// How many bytes of messages an answer has at most, unless a single one is larger.
const CHUNK_BYTES_MAX: usize = 1 << 20;
const TRUE: HeaderValue = HeaderValue::from_static("true");

/// State shared by the handlers of all streams.
#[derive(Clone)]
pub(super) struct StreamServer {
    pub(super) server: Server,
    pub(super) streams: Arc<Streams>,
}

/// Returns the routes of the streams, without their state.
pub(super) fn routes(state: StreamServer) -> Router {
    Router::new()
        .route("/v1/streams", get(list))
        .route(
            STREAM_ROUTE,
            get(read).head(head).put(create).post(append).delete(delete),
        )
        .with_state(state)
        .layer(axum::middleware::map_response(with_security_headers))
}

/// Adds what pages of other origins need to use streams.
pub(super) fn cors(cors: CorsLayer) -> CorsLayer {
    use axum::http::Method;
    cors.allow_methods([
        Method::GET,
        Method::HEAD,
        Method::POST,
        Method::PUT,
        Method::DELETE,
    ])
    .allow_headers([
        header::CONTENT_TYPE,
        header::AUTHORIZATION,
        header::IF_MATCH,
        header::IF_NONE_MATCH,
        SEQ,
        TTL,
        EXPIRES_AT,
        RETAIN_BYTES,
        RETAIN_SECONDS,
        CLOSED,
        FORKED_FROM,
        FORK_OFFSET,
        FORK_SUB_OFFSET,
        PRODUCER_ID,
        PRODUCER_EPOCH,
        PRODUCER_SEQ,
    ])
    .expose_headers([
        header::ETAG,
        header::LOCATION,
        NEXT_OFFSET,
        logs::NEXT_OFFSET,
        UP_TO_DATE,
        CLOSED,
        CURSOR,
        TTL,
        EXPIRES_AT,
        RETAIN_BYTES,
        RETAIN_SECONDS,
        SSE_DATA_ENCODING,
        PRODUCER_EPOCH,
        PRODUCER_SEQ,
        EXPECTED_SEQ,
        RECEIVED_SEQ,
    ])
}

/// Messages are what users sent. If a browser opens them as a page, that page may run no script and read nothing of this
/// server.
async fn with_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("sandbox; default-src 'none'"),
    );
    headers.insert(NOSNIFF, HeaderValue::from_static("nosniff"));
    headers.insert(RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
    response
}

impl StreamServer {
    /// Runs `work`, which blocks, on a thread where it does not hold up other requests.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Streams) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Response> {
        let streams = Arc::clone(&self.streams);
        let done = ServerState::run_in(&self.server.calls, move || Ok(work(&streams))).await;
        done.map_err(IntoResponse::into_response)?.map_err(refused)
    }

    /// Makes a call to one stream. A slow one does not hold up the others.
    async fn call<T: Send + 'static>(
        stream: &Arc<Stream>,
        work: impl FnOnce(&Stream) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Response> {
        let of = Arc::clone(stream);
        let done = ServerState::run_in(&stream.calls, move || Ok(work(&of))).await;
        done.map_err(IntoResponse::into_response)?.map_err(refused)
    }
}

async fn create(
    State(state): State<StreamServer>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Response> {
    let (parts, body) = request.into_parts();
    let body = received(&state, &parts, body).await?;
    let is_json = |source: &str| {
        state
            .streams
            .get(source)
            .is_ok_and(|it| it.config.is_json())
    };
    let create = create_request(&parts.headers, &body, is_json);
    let create = create.map_err(IntoResponse::into_response)?;
    if let (Some(token), Some(source)) = (parts.extensions.get::<Arc<Token>>(), &create.fork) {
        // The new stream begins with the messages of this one.
        let source = LogName::Stream(&source.name);
        if !token.allows(Right::Read, source) {
            return Err(Problem::forbidden(token, Right::Read, source).into_response());
        }
    }
    let path = parts.uri.path().to_owned();
    let ((stream, is_new), tail) = state
        .run(move |streams| {
            let created = streams.create(&name, create)?;
            let tail = created.0.tail()?;
            if created.1 {
                // Opening the log must not use up the stream's time to live.
                created.0.touch();
            }
            Ok((created, tail))
        })
        .await?;
    let mut response = StatusCode::OK.into_response();
    let headers = response.headers_mut();
    set_type(headers, &stream);
    set_tail(headers, tail);
    if is_new {
        let host = parts
            .headers
            .get(header::HOST)
            .and_then(|host| host.to_str().ok());
        let scheme = match parts.extensions.get::<Encrypted>() {
            Some(_) => "https",
            None => "http",
        };
        let location = format!("{scheme}://{}{path}", host.unwrap_or("localhost"));
        headers.extend(HeaderValue::from_str(&location).map(|url| (header::LOCATION, url)));
        *response.status_mut() = StatusCode::CREATED;
    }
    Ok(response)
}

async fn append(
    State(state): State<StreamServer>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Response> {
    let (parts, body) = request.into_parts();
    // Read the body first. Otherwise a refusal would end the connection.
    let body = received(&state, &parts, body).await?;
    let stream = state.streams.get(&name).map_err(refused)?;
    let is_json = stream.config.is_json();
    let query = parts.uri.query().unwrap_or_default();
    let request = append_request(&parts.headers, query, &body, is_json);
    let request = request.map_err(IntoResponse::into_response)?;
    drop(body);
    let has_messages = !request.messages.is_empty();
    let epoch = request.producer.as_ref().map(|producer| producer.epoch);
    let Appended {
        is_new,
        next,
        is_closed,
        seq,
        ..
    } = stream.append(request).await.map_err(refused)?;
    // The protocol tells a producer in this way whether its messages were new.
    let status = if is_new && has_messages && seq.is_some() {
        StatusCode::OK
    } else {
        StatusCode::NO_CONTENT
    };
    let mut response = status.into_response();
    let headers = response.headers_mut();
    headers.insert(NEXT_OFFSET, offset_value(next));
    if is_closed {
        headers.insert(CLOSED, TRUE);
    }
    headers.extend(epoch.map(|epoch| (PRODUCER_EPOCH, epoch.into())));
    headers.extend(seq.map(|seq| (PRODUCER_SEQ, seq.into())));
    Ok(response)
}

async fn delete(
    State(state): State<StreamServer>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<StatusCode, Response> {
    let allowed = state.server.refuse_other_origins(&headers);
    allowed.map_err(IntoResponse::into_response)?;
    state.run(move |streams| streams.delete(&name)).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn head(
    State(state): State<StreamServer>,
    Path(name): Path<String>,
) -> Result<Response, Response> {
    let stream = state.streams.get(&name).map_err(refused)?;
    let tail = StreamServer::call(&stream, Stream::tail).await?;
    let mut response = StatusCode::OK.into_response();
    let headers = response.headers_mut();
    set_type(headers, &stream);
    set_tail(headers, tail);
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        header::ETAG,
        etag(&stream, Offset(0), tail.next, tail.is_closed),
    );
    let expiry = &stream.config.expiry;
    headers.extend(expiry.ttl_seconds.map(|ttl| (TTL, ttl.into())));
    let kept = &stream.config.kept;
    headers.extend(kept.retain_bytes.map(|bytes| (RETAIN_BYTES, bytes.into())));
    headers.extend(kept.retain_seconds.map(|it| (RETAIN_SECONDS, it.into())));
    let expires_at = expiry.expires_at.as_deref().map(HeaderValue::from_str);
    headers.extend(expires_at.into_iter().flatten().map(|at| (EXPIRES_AT, at)));
    Ok(response)
}

async fn list(State(state): State<StreamServer>, token: Option<Extension<Arc<Token>>>) -> Response {
    #[derive(Serialize)]
    struct Listed {
        name: String,
        content_type: String,
        /// `None` until the stream was used.
        #[serde(skip_serializing_if = "Option::is_none")]
        next_offset: Option<Offset>,
        #[serde(skip_serializing_if = "Option::is_none")]
        is_closed: Option<bool>,
        /// How many requests wait for its messages.
        waiting: usize,
    }
    #[derive(Serialize)]
    struct List {
        streams: Vec<Listed>,
    }
    let mut listed = state.streams.list();
    if let Some(Extension(token)) = token {
        listed.retain(|stream| token.knows(&stream.config.name));
    }
    let streams = listed.iter().map(|stream| {
        let tail = *stream.watch().borrow();
        Listed {
            name: stream.config.name.clone(),
            content_type: stream.config.content_type.clone(),
            next_offset: tail.map(|tail| tail.next),
            is_closed: tail.map(|tail| tail.is_closed),
            waiting: stream.waiting(),
        }
    });
    let list = List {
        streams: streams.collect(),
    };
    json(StatusCode::OK, &list)
}

async fn read(
    State(state): State<StreamServer>,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Response> {
    let query = query.unwrap_or_default();
    let stream = state.streams.get(&name).map_err(refused)?;
    let request = ReadRequest::parse(&query).map_err(IntoResponse::into_response)?;
    let given = match request.start {
        Start::Of(logs::Start::At(offset)) => Some(offset),
        _ => None,
    };
    let tail = StreamServer::call(&stream, move |stream| stream.tail_from(given)).await?;
    let is_now = matches!(request.start, Start::Now);
    let from = match request.start {
        Start::Now => tail.next,
        Start::Beginning => {
            let lowest = StreamServer::call(&stream, |it| it.with(|log| log.lowest_offset()));
            lowest.await?
        }
        Start::Of(start) => {
            let log = AnyLog::Stream(Arc::clone(&stream));
            let from = start.offset(&log, &state).await;
            from.map_err(IntoResponse::into_response)?
        }
    };
    match request.live {
        live::Live::Sse => return Ok(live::events(state, stream, from, request.cursor)),
        live::Live::LongPoll => {
            let reached = live::wait(&state.server.stopping, &stream, from, live::LONG_POLL).await;
            if let Some(mut response) = nothing_new(reached, from) {
                let headers = response.headers_mut();
                headers.insert(CURSOR, live::cursor(request.cursor).into());
                return Ok(response);
            }
        }
        live::Live::No => {}
    }
    let accepts_lines = headers
        .get(header::ACCEPT)
        .is_some_and(|accept| accept.as_bytes().starts_with(LINES.as_bytes()));
    let join = match Joined::of(&stream.config) {
        Joined::Array if accepts_lines => Joined::Lines,
        join => join,
    };
    let (chunk, body) = read_chunk(&stream, &state, from, join).await?;
    let is_at_end = chunk.next == chunk.tail.next;
    let etag = etag(&stream, from, chunk.next, is_at_end && chunk.tail.is_closed);
    let vary = || (header::VARY, HeaderValue::from_static("accept"));
    // Lines of JSON are another answer than an array, so a cache that has one must not use it for the other.
    let is_known = join != Joined::Lines && headers.get(header::IF_NONE_MATCH) == Some(&etag);
    if is_known {
        return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, etag)]).into_response());
    }
    let mut response = body.into_response();
    let headers = response.headers_mut();
    set_type(headers, &stream);
    if let Joined::Lines = join {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(LINES));
    }
    headers.extend(stream.config.is_json().then(vary));
    headers.insert(NEXT_OFFSET, offset_value(chunk.next));
    if is_at_end {
        headers.insert(UP_TO_DATE, TRUE);
        if chunk.tail.is_closed {
            headers.insert(CLOSED, TRUE);
        }
    }
    if matches!(request.live, live::Live::LongPoll) {
        headers.insert(CURSOR, live::cursor(request.cursor).into());
    }
    if is_now {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    } else {
        // A cache asks again each time: the stream may have grown, or another may have its name.
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        if join != Joined::Lines {
            headers.insert(header::ETAG, etag);
        }
    }
    Ok(response)
}

/// Returns the answer to a request that has waited in vain, and `None` if there is something to read.
fn nothing_new(reached: Option<Tail>, from: Offset) -> Option<Response> {
    let tail = match reached {
        Some(tail) if tail.is_gone => return Some(refused(Refusal::NoSuchStream)),
        Some(tail) if tail.next > from => return None,
        tail => tail,
    };
    let mut response = StatusCode::NO_CONTENT.into_response();
    let headers = response.headers_mut();
    headers.insert(
        NEXT_OFFSET,
        offset_value(tail.map_or(from, |tail| tail.next)),
    );
    headers.insert(UP_TO_DATE, TRUE);
    if tail.is_some_and(|tail| tail.is_closed) {
        headers.insert(CLOSED, TRUE);
    }
    Some(response)
}

/// Reads messages, and puts them into a body. Waits while too much memory is in use by other answers.
async fn read_chunk(
    stream: &Arc<Stream>,
    state: &StreamServer,
    from: Offset,
    join: Joined,
) -> Result<(Chunk, Body), Response> {
    let mut taken = None;
    loop {
        let read = move |stream: &Stream| stream.read(from, CHUNK_BYTES_MAX);
        let chunk = StreamServer::call(stream, read).await?;
        let bytes = joined(&chunk.messages, join);
        match state.server.answers.body(bytes, taken.take()) {
            Ok(body) => return Ok((chunk, body)),
            // Do not keep the messages while waiting for memory: reading them again costs less.
            Err(needed) => {
                drop(chunk);
                let room = state.server.answers.take(needed).await;
                taken = Some(room.map_err(IntoResponse::into_response)?);
            }
        }
    }
}

/// How the messages of an answer are joined.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Joined {
    /// With nothing between them.
    Bytes,
    /// As an array of JSON.
    Array,
    /// With a newline after each.
    Lines,
}

impl Joined {
    fn of(config: &Config) -> Self {
        match config.is_json() {
            true => Self::Array,
            false => Self::Bytes,
        }
    }
}

fn joined(messages: &[Record], join: Joined) -> Vec<u8> {
    let bytes: usize = messages.iter().map(|it| it.value().len() + 1).sum();
    let mut joined = Vec::with_capacity(bytes + 2);
    if join == Joined::Array {
        joined.push(b'[');
    }
    // A record that deletes its key has no value, and is no message.
    for message in messages.iter().filter(|it| !it.value().is_empty()) {
        if join == Joined::Array && joined.len() > 1 {
            joined.push(b',');
        }
        let start = joined.len();
        joined.extend_from_slice(message.value());
        if join == Joined::Lines {
            // Within JSON, a line break is a space between two tokens.
            let breaks = joined[start..]
                .iter_mut()
                .filter(|it| matches!(it, b'\n' | b'\r'));
            breaks.for_each(|it| *it = b' ');
            joined.push(b'\n');
        }
    }
    if join == Joined::Array {
        joined.push(b']');
    }
    joined
}

async fn received(state: &StreamServer, parts: &Parts, body: Body) -> Result<Bytes, Response> {
    let server = &state.server;
    let allowed = server.refuse_other_origins(&parts.headers);
    allowed.map_err(IntoResponse::into_response)?;
    let body = read_body(&parts.headers, body, server.post_body, &server.room).await;
    Ok(Bytes::from_owner(
        body.map_err(IntoResponse::into_response)?,
    ))
}

fn set_type(headers: &mut HeaderMap, stream: &Stream) {
    let content_type = HeaderValue::from_str(&stream.config.content_type);
    headers.extend(content_type.map(|value| (header::CONTENT_TYPE, value)));
}

fn set_tail(headers: &mut HeaderMap, tail: Tail) {
    headers.insert(NEXT_OFFSET, offset_value(tail.next));
    if tail.is_closed {
        headers.insert(CLOSED, TRUE);
    }
}

fn offset_value(offset: Offset) -> HeaderValue {
    HeaderValue::from_str(&offset_text(offset)).unwrap_or(HeaderValue::from_static(""))
}

/// Returns a tag that differs for other messages, for a closed stream, for another stream of the same name, and after
/// messages were removed.
fn etag(stream: &Stream, from: Offset, to: Offset, is_closed: bool) -> HeaderValue {
    let closed = if is_closed { "-closed" } else { "" };
    let (id, revision) = (stream.config.id, stream.revision.load(Relaxed));
    let tag = format!("\"{:x}-{from}-{to}{closed}\"", id ^ revision);
    HeaderValue::from_str(&tag).unwrap_or(HeaderValue::from_static("\"\""))
}

/// Answers with a refusal, and with the headers that the protocol wants.
fn refused(refusal: Refusal) -> Response {
    let mut headers = HeaderMap::new();
    match &refusal {
        Refusal::Closed { next } => {
            headers.insert(CLOSED, TRUE);
            headers.insert(NEXT_OFFSET, offset_value(*next));
        }
        Refusal::OldEpoch { epoch } => {
            headers.insert(PRODUCER_EPOCH, (*epoch).into());
        }
        Refusal::ProducerGap { expected, received } => {
            headers.insert(EXPECTED_SEQ, (*expected).into());
            headers.insert(RECEIVED_SEQ, (*received).into());
        }
        Refusal::Log(error) => {
            if let Some(Conflict::Offset { next_offset, .. }) = error.conflict() {
                let message = "the stream does not end at the offset in If-Match; read the stream and try again";
                let problem = Problem::new(StatusCode::PRECONDITION_FAILED, "conflict", message);
                return ([(NEXT_OFFSET, offset_value(next_offset))], problem).into_response();
            }
            if error.kind() == ErrorKind::OffsetOutOfRange {
                // The messages were removed during the request.
                return Problem::removed().into_response();
            }
        }
        _ => {}
    }
    (headers, Problem::from(refusal)).into_response()
}
