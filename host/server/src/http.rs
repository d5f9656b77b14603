//! The REST server: the API of the book *Distributed Services with Go* at `/`, and the page for browsers.
//!
//! | request | answer |
//! |---|---|
//! | `POST /` `{"record":{"value":"<base64>"}}` or `{"record":"<base64>"}` | `{"offset":N}`, once the record is as durable as the log promises |
//! | the same with `"expected_next_offset":N` beside `record` | the same, but appends only if the record gets the offset N |
//! | `GET /producers/{id}` | `{"sequence":N,"offset":N}`: the last record of a producer that the log remembers |
//! | `GET /producers/{id}?search=log` | the same, but searches the whole log if the log does not remember the producer |
//! | `POST /producers/{id}/records`, frames | `{"sequence":N,"offset":N,"appended":N,"known":N}`: see "Shipping" below |
//! | `GET /` with the body `{"offset":N}`, or `GET /?offset=N` | `{"record":{"value":"<base64>","offset":N}}` |
//! | `GET /records?from=N` | the frames of the records from the offset N on, as they are stored; see "Records" below |
//! | `GET /healthz` | `{"status":"ok","lowest_offset":…,"next_offset":…,"durable_offset":…}`; while the log takes no appends, 503 with `"status":"failed"` and the `error` |
//! | `GET /` from a browser (`Accept: text/html`, no body, no query) | the page |
//!
//! A posted record may also have `key` (base64), `headers` (`[{"name":"…","value":"<base64>"}]`), `timestamp_ms` (0 for
//! none) and `producer` (`{"id":"<base64>","sequence":N}`, with an id of 1 to 32 bytes). A record with a producer is
//! appended once, however often it is posted; see [`proglog::Log::append`]. If it is posted again, the answer is the
//! offset that it already has, even if `expected_next_offset` no longer matches.
//!
//! A record that is read has the same fields, if they are set. It also has `appended_ms`, the time when the log
//! received the record, if that differs from its timestamp.
//!
//! Base64 uses the standard alphabet with padding, as Go's `encoding/json` reads and writes it. Only a producer's id in
//! a path uses the URL alphabet (`-` and `_` instead of `+` and `/`), with or without padding. The server ignores the
//! content type of a request, because the book's `curl` commands send that of a form.
//!
//! # Records
//!
//! `GET /records?from=N` returns the frames of consecutive records from the offset N on, including their checksums. If
//! offsets between them were removed, the frames of the [gaps](proglog::Gap) are included. An answer has at most 1 MiB,
//! or `bytes_max=B` if that is less, but always at least one record. At the end of the log it is empty. With
//! `wait_ms=W` a request at the end of the log waits up to W milliseconds for the next record, but at most five
//! seconds. To follow the log, repeat such requests.
//!
//! # Shipping
//!
//! `POST /producers/{id}/records` appends the records of another log, such as one that a browser wrote while it was
//! offline. The body contains frames copied from that log's store, in their order. Their checksums prove that they
//! arrive unchanged.
//!
//! The other log is the producer. It chooses an id that no other log has, and a record's offset there is its sequence
//! here. So records that are sent again, in whatever portions, are not duplicated. If a record names a producer itself,
//! that producer is not kept.
//!
//! Batches stay together: a batch whose end is not in the body is not appended, and must be sent again as a whole.
//! Values, keys, headers and timestamps are kept, and `appended_ms` is the time of arrival here. A record that arrives
//! more than a second after its timestamp also gets the header `source-timestamp-ms`, which contains the timestamp in
//! decimal digits.
//!
//! The answer is sent once all records are durable. It contains the `sequence` and `offset` of the source's last record
//! here, how many records were `appended`, and how many were `known` before. To continue later, ask `GET
//! /producers/{id}?search=log` for the last record.
//!
//! # Browsers
//!
//! Pages of other origins can neither append nor read, unless their origins are in [`HttpOptions::allowed_origins`]
//! (`proglog serve --allow-origin`).
//!
//! # Tokens
//!
//! A server with [`Guards::tokens`] (`proglog serve --tokens`) only answers requests whose header `Authorization:
//! Bearer TOKEN` has a [token](crate::Token) with the right to it. `GET /healthz` needs none.
//! Browsers ask their user for a login; the token is the password.
//!
//! # Errors
//!
//! Every error is JSON, `{"error":"what is wrong and what to do","kind":"…"}`:
//!
//! | status | kind | |
//! |---|---|---|
//! | 400 | `bad_request`, `invalid_argument` | the JSON, the base64, a field or an option is invalid |
//! | 401 | `unauthorized` | the server needs a token |
//! | 403 | `forbidden` | the token does not have the right to this |
//! | 403 | `cross_origin` | a browser sent the request for a page of another site |
//! | 404 | `offset_out_of_range`, `not_found`, `producer_not_found` | no record has the offset; no such path; the log remembers no record of the producer |
//! | 410 | `gap` | the record was compacted, given up by a repair, or skipped |
//! | 409 | `conflict` | the next record would get another offset than expected; see `expected_next_offset` and `next_offset` |
//! | 409 | `sequence_conflict` | the producer's sequence is not higher than its last; see `last_sequence` and `last_offset` |
//! | 405 | `method_not_allowed` | the path does not support the method; see the `Allow` header |
//! | 408 | `timeout` | the body took too long to arrive |
//! | 413 | `too_large` | the body, or the record in it, is larger than allowed |
//! | 421 | `other_host` | the server does not answer to this host name; see [`Guards::hosts`] |
//! | 500 | `corrupt`, `io`, `bug`, … | the record is damaged; the disk failed; the server has a bug |
//! | 503 | `poisoned`, `trapped`, `locked`, `closed`, `busy` | the request itself is fine: try again in a second |
//!
//! After a failed write or sync the next append opens the log again. While that fails, for example because the disk is
//! still full, appends return `poisoned` with the reason, and reads still work. An append that returned `io`,
//! `poisoned` or `trapped` may or may not have been carried out. A record with a `producer` can simply be posted again,
//! because it is not duplicated.

mod access;
mod answer;
mod body;
#[cfg(feature = "grpc")]
mod grpc;
mod logs;
mod openapi;
mod own;
mod page;
mod problem;
mod query;
mod request;
mod serve;
mod ship;
mod streams;
#[cfg(feature = "tls")]
mod tls;
mod watched;

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    body::Bytes,
    extract::{Path, RawQuery, Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    middleware::from_fn_with_state,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use proglog::{Clock, Durability, Offset};
use serde::Serialize;
use tokio::{
    sync::{Semaphore, watch},
    task::spawn_blocking,
    time::timeout,
};
use tower_http::cors::CorsLayer;

use self::{
    answer::{AnswerRoom, Attempt},
    body::{BodyLimit, ReceivedBody, read_body, room_for},
    logs::AnyLog,
    own::OwnLog,
    problem::Problem,
    request::{AppendRequest, RecordsRequest},
};
use crate::{
    Engine, Result, Tokens, metrics::METRICS, shared_sync::check_generation, streams::Streams,
};

#[doc(inline)]
pub use proglog_engine::wire::{ConflictJson, RecordJson, kind_name, parse_since};
#[cfg(feature = "tls")]
pub use serve::serve_tls;
pub use serve::{GRACE, serve};
#[cfg(feature = "tls")]
pub use tls::{Tls, TlsFiles};

/// The limit for the body of a `GET`, which contains one number.
const GET_BODY: BodyLimit = BodyLimit {
    bytes_max: 4 << 10,
    advice: "a read needs only {\"offset\":0}; to append records, use POST",
};
const POST_ADVICE: &str =
    "raise the limit with `proglog serve --body-bytes-max` or `--record-bytes-max`";
/// Memory in bytes that the bodies of all requests may use together. The limit is higher if a single body may be
/// larger.
const BODIES_BYTES_MAX: usize = 256 << 20;
/// Maximum number of engine calls at the same time. It exceeds the number of processors, because most calls wait for
/// the disk.
const ENGINE_CALLS_MAX: usize = 64;
/// How long a request waits for its turn to call the engine.
const ENGINE_WAIT: Duration = Duration::from_secs(30);

/// Larger bodies are parsed on a thread where that does not hold up other requests.
const PARSED_AT_ONCE_BYTES: usize = 64 << 10;

/// How long a browser may remember that a page of another origin is allowed, before it asks again.
const CORS_AGE_MAX: Duration = Duration::from_secs(60 * 60);

/// Options of the REST server.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Maximum size of a request's body in bytes.
    pub body_bytes_max: usize,
    /// Origins whose pages may append and read, such as `https://app.example`. Pages of the server itself always may.
    pub allowed_origins: Vec<HeaderValue>,
}

impl HttpOptions {
    /// Returns options that accept a record of `record_bytes_max` bytes. This leaves room for base64, which makes the
    /// record a third larger, and for the JSON around it.
    #[must_use]
    pub fn for_records(record_bytes_max: u64) -> Self {
        let bytes = record_bytes_max
            .saturating_mul(4)
            .div_ceil(3)
            .saturating_add(64 << 10);
        Self {
            body_bytes_max: usize::try_from(bytes).unwrap_or(usize::MAX),
            allowed_origins: Vec::new(),
        }
    }

    fn cors(&self) -> CorsLayer {
        CorsLayer::new()
            .allow_origin(self.allowed_origins.clone())
            .allow_methods([Method::GET, Method::POST])
            .allow_headers([header::CONTENT_TYPE])
            // Allows a page from the internet to reach a server on its user's own machine.
            .allow_private_network(true)
            .max_age(CORS_AGE_MAX)
    }
}

/// Which requests a server answers. By default, it answers all.
#[derive(Clone, Debug, Default)]
pub struct Guards {
    /// Answers only requests with one of these tokens.
    pub tokens: Option<Arc<Tokens>>,
    /// Answers only requests for these host names, without ports. If there are none, answers to every name.
    pub hosts: Vec<String>,
}

/// Returns a router with the REST API and the page for this log.
///
/// The log is shared, so that the caller can close it after serving.
pub fn app(engine: Arc<Box<dyn Engine>>, options: HttpOptions) -> Router {
    router(engine, options, None, Guards::default())
}

/// Returns the router of [`app`], which also has these streams at `/v1/stream/{name}`, and answers only what `guards`
/// let through.
pub fn app_with_streams(
    engine: Arc<Box<dyn Engine>>,
    options: HttpOptions,
    streams: Arc<Streams>,
    guards: Guards,
) -> Router {
    router(engine, options, Some(streams), guards)
}

fn router(
    engine: Arc<Box<dyn Engine>>,
    options: HttpOptions,
    streams: Option<Arc<Streams>>,
    guards: Guards,
) -> Router {
    let (mut cors, has_origins) = (options.cors(), !options.allowed_origins.is_empty());
    let server = Arc::new(ServerState {
        own: OwnLog::new(engine),
        allowed_origins: options.allowed_origins.into(),
        calls: Arc::new(Semaphore::new(ENGINE_CALLS_MAX)),
        post_body: BodyLimit {
            bytes_max: options.body_bytes_max,
            advice: POST_ADVICE,
        },
        answers: AnswerRoom::default(),
        room: room_for(options.body_bytes_max.max(BODIES_BYTES_MAX)),
        stopping: match &streams {
            Some(streams) => streams.stopping(),
            None => watch::Sender::new(false).subscribe(),
        },
    });
    #[cfg(feature = "grpc")]
    let grpc = grpc::routes(server.clone());
    #[cfg(not(feature = "grpc"))]
    let grpc = Router::new();
    let streams = match streams {
        None => Router::new(),
        Some(streams) => {
            cors = streams::cors(cors);
            let server = server.clone();
            let state = streams::StreamServer { server, streams };
            logs::routes(state.clone()).merge(streams::routes(state))
        }
    };
    let mut app = Router::new()
        .route("/", get(read).post(append))
        .route("/records", get(records))
        .route("/healthz", get(health))
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .route("/openapi.json", get(openapi::openapi))
        .route("/producers/{id}", get(producer))
        .route("/producers/{id}/records", post(ship))
        .with_state(server)
        .merge(streams)
        .merge(grpc);
    if let Some(tokens) = guards.tokens {
        app = app.layer(from_fn_with_state(tokens, access::guard));
    }
    app = app
        .merge(page::router())
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method);
    if has_origins {
        app = app.layer(cors);
    }
    if !guards.hosts.is_empty() {
        app = app.layer(from_fn_with_state(guards.hosts.into(), access::check_host));
    }
    watched::watched(app)
}

type Server = Arc<ServerState>;

/// State shared by all request handlers.
struct ServerState {
    own: Arc<OwnLog>,
    allowed_origins: Arc<[HeaderValue]>,
    calls: Arc<Semaphore>,
    post_body: BodyLimit,
    answers: AnswerRoom,
    room: Arc<Semaphore>,
    /// Whether the server stops.
    stopping: watch::Receiver<bool>,
}

impl ServerState {
    /// Refuses a request from a page of another origin, unless that origin is allowed.
    fn refuse_other_origins(&self, headers: &HeaderMap) -> Result<(), Problem> {
        let origin = headers.get(header::ORIGIN);
        let is_allowed = origin.is_some_and(|origin| self.allowed_origins.contains(origin));
        if is_cross_origin(headers) && !is_allowed {
            return Err(Problem::cross_origin());
        }
        Ok(())
    }

    /// Makes a call to the log at `/`.
    async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Engine) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        let engine = Arc::clone(&self.own.engine);
        Self::run_in(&self.calls, move || work(&**engine)).await
    }

    /// Waits until the log at `/` no longer ends at an offset, the time is over, or the server stops.
    async fn wait(&self, end: Offset, wait: Duration) {
        tokio::select! {
            () = self.own.wait(end, wait) => {}
            () = self.stopped() => {}
        }
    }

    /// Waits until the time is over or the server stops.
    async fn pause(&self, wait: Duration) {
        // It does not matter which of them it is.
        let _ = timeout(wait, self.stopped()).await;
    }

    async fn stopped(&self) {
        let mut stopping = self.stopping.clone();
        if stopping.wait_for(|stopping| *stopping).await.is_err() {
            // This server cannot be told to stop.
            std::future::pending::<()>().await;
        }
    }

    /// Runs `work`, which blocks, on a thread where it does not hold up other requests. Waits until one of `places` is
    /// free.
    async fn run_in<T: Send + 'static>(
        places: &Arc<Semaphore>,
        work: impl FnOnce() -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        let place = timeout(ENGINE_WAIT, Arc::clone(places).acquire_owned());
        let Ok(Ok(place)) = place.await else {
            return Err(Problem::busy());
        };
        let work = spawn_blocking(move || {
            let _place = place;
            work()
        });
        work.await.unwrap_or_else(|_| Err(Problem::bug()))
    }

    /// Parses a body. A large one does not hold up other requests.
    async fn parse<T: Send + 'static>(
        &self,
        body: ReceivedBody,
        parse: impl FnOnce(&[u8]) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        if body.bytes.len() <= PARSED_AT_ONCE_BYTES {
            return parse(&body.bytes);
        }
        Self::run_in(&self.calls, move || parse(&body.bytes)).await
    }
}

async fn append(State(server): State<Server>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    server.refuse_other_origins(&parts.headers)?;
    if parts.uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(Problem::bad_request(
            "an append takes no query; send the record in the body, such as {\"record\":{\"value\":\"<base64>\"}}",
        ));
    }
    let body = read_body(&parts.headers, body, server.post_body, &server.room).await?;
    let request = server.parse(body, AppendRequest::parse).await?;
    let options = request.options();
    let appended = server.own.append(vec![request.record], options).await?;
    let offset = appended.start;
    Ok(json(StatusCode::OK, &OffsetJson { offset }))
}

async fn read(State(server): State<Server>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let body = read_body(&parts.headers, body, GET_BODY, &server.room).await?;
    let query = parts.uri.query().unwrap_or_default();
    if query.is_empty() && body.bytes.is_empty() && accepts_html(&parts.headers) {
        return Ok(page::index());
    }
    let offset = request::parse_offset(query, &body.bytes)?;
    let mut taken = None;
    loop {
        let (answers, room) = (server.answers.clone(), taken.take());
        let own = Arc::clone(&server.own);
        let attempt = server.call(move |_| Ok(answers.answer(own.read(offset)?, room)));
        match attempt.await? {
            Attempt::Made(response) => return Ok(response),
            // Do not keep the record while waiting for memory: reading it again costs less.
            Attempt::NeedsRoom(bytes) => taken = Some(server.answers.take(bytes).await?),
        }
    }
}

async fn records(
    State(server): State<Server>,
    RawQuery(query): RawQuery,
) -> Result<Response, Problem> {
    let RecordsRequest {
        from,
        bytes_max,
        wait,
    } = RecordsRequest::parse(&query.unwrap_or_default())?;
    let log = AnyLog::Own(Arc::clone(&server.own));
    let read = logs::ReadRecords {
        from,
        bytes_max,
        wait,
        as_lines: false,
    };
    logs::records(&server, &log, read).await
}

async fn producer(
    State(server): State<Server>,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, Problem> {
    let id = request::parse_producer_id(&id)?;
    let searches = request::parse_search(&query.unwrap_or_default())?;
    let last = server.call(move |engine| match searches {
        true => ship::find_last(engine, &id),
        false => Ok(engine.producer_last(&id)?),
    });
    match last.await? {
        Some(last) => Ok(json(StatusCode::OK, &last)),
        None => Err(Problem::no_such_producer()),
    }
}

async fn ship(
    State(server): State<Server>,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    server.refuse_other_origins(&parts.headers)?;
    let id = request::parse_producer_id(&id)?;
    let body = read_body(&parts.headers, body, server.post_body, &server.room).await?;
    let own = Arc::clone(&server.own);
    let shipped = server.call(move |engine| {
        let now_ms = Clock::default().now_ms().unwrap_or_default();
        let frames = Bytes::from_owner(body.bytes);
        let generation = engine.generation();
        // In a log that promises less, this would also hide appends that were already answered.
        let hold = (engine.durability() == Durability::Synced).then(|| own.unsynced.hold(engine));
        let shipped = ship::ship(engine, &own.health, &id, &frames, now_ms)?;
        check_generation(engine, generation)?;
        if let Some(hold) = hold {
            hold.release();
        }
        own.look();
        Ok(shipped)
    });
    Ok(json(StatusCode::OK, &shipped.await?))
}

async fn health(State(server): State<Server>) -> Result<Response, Problem> {
    let health = health_of(&server).await?;
    let status = if health.error.is_none() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    Ok(json(status, &health))
}

/// Answers like [`health`], but also fails while the server stops, so that no new requests come.
async fn readiness(State(server): State<Server>) -> Result<Response, Problem> {
    if *server.stopping.borrow() {
        return Err(Problem::stopping());
    }
    health(State(server)).await
}

async fn health_of(server: &Server) -> Result<HealthJson, Problem> {
    let (last, own) = (server.own.health.failure(), Arc::clone(&server.own));
    server
        .call(move |engine| {
            let failure = match engine.check() {
                Some(checked) => checked.err().map(|error| error.to_string()),
                None => last,
            };
            Ok(HealthJson {
                status: if failure.is_none() { "ok" } else { "failed" },
                error: failure,
                lowest_offset: engine.lowest_offset()?,
                next_offset: own.unsynced.end(engine)?,
                durable_offset: engine.durable_offset()?,
            })
        })
        .await
}

async fn metrics(State(server): State<Server>) -> Result<Response, Problem> {
    let bounds = |engine: &dyn Engine| Ok((engine.next_offset()?, engine.durable_offset()?));
    let (next, durable) = server.call(bounds).await?;
    let head = [(
        header::CONTENT_TYPE,
        "application/openmetrics-text; version=1.0.0; charset=utf-8",
    )];
    Ok((head, METRICS.text(next.0, durable.0)).into_response())
}

async fn no_such_path() -> Problem {
    Problem::not_found()
}

async fn no_such_method(method: Method) -> Problem {
    Problem::method_not_allowed(&method)
}

fn accepts_html(headers: &HeaderMap) -> bool {
    headers.get_all(header::ACCEPT).iter().any(|accept| {
        accept
            .to_str()
            .is_ok_and(|accept| accept.contains("text/html"))
    })
}

/// Returns whether a browser sends this request for a page of another site. Browsers send such a POST without asking
/// the server first, because the server ignores the content type. Without this check any site could append to a log on
/// this machine. The rule is that of Go's `http.CrossOriginProtection`. Clients other than browsers send none of these
/// headers.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    match (text("sec-fetch-site"), text("origin")) {
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => {
            origin.split_once("://").map(|(_, authority)| authority) != text("host")
        }
        (None, None) => false,
    }
}

#[derive(Serialize)]
struct OffsetJson {
    offset: Offset,
}

#[derive(Serialize)]
struct HealthJson {
    status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    lowest_offset: Offset,
    next_offset: Offset,
    durable_offset: Offset,
}

/// Returns JSON with a newline at the end, as Go does. The newline keeps a terminal's prompt off the answer's line.
fn json(status: StatusCode, answer: &impl Serialize) -> Response {
    match serde_json::to_vec(answer) {
        Ok(mut body) => {
            body.push(b'\n');
            json_answer(status, body.into())
        }
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

fn json_answer(status: StatusCode, body: Bytes) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}
