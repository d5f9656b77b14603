//! The HTTP server. It offers the API of the book *Distributed Services with Go* at `/`, streams through the Durable
//! Streams protocol, whole records at `/v1/records`, gRPC, and a web page.
//!
//! `docs/reference/http.md` in the repository describes the routes and their errors. A running server describes them at
//! `/openapi.json`.

mod access;
mod admission;
mod app;
mod book;
mod call;
mod checks;
mod clustered;
mod compress;
mod conditions;
mod cors;
mod departure;
mod durable;
mod error;
mod forwarded;
#[cfg(feature = "grpc")]
mod grpc;
mod headers;
mod health;
mod http1;
mod http2;
mod openapi;
mod page;
mod poll;
mod positions;
mod query;
mod readers;
mod record_formats;
mod records;
mod removed;
mod routes;
mod safeguards;
mod serve;
mod settings;
mod ship;
mod socket;
#[cfg(feature = "tls")]
mod tls;
mod tokens;
mod unpack;
mod upload;

use std::sync::{
    Arc, Mutex, OnceLock,
    atomic::{AtomicU32, AtomicUsize},
};

use axum::{
    Router,
    body::Bytes,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::Serialize;
use tokio::sync::{Semaphore, watch};

pub use self::{
    app::App,
    serve::{GRACE, serve},
};
use crate::{
    Engine, Outcome, Quotas, ServerError, Streams, Tokens,
    access::Verifier,
    limits::{
        budget::{BUDGET, Charged},
        tenant::Tenants,
    },
    log::{NoPolicy, ServedLog},
    streams::Ownership,
};

#[doc(inline)]
pub use proglog_engine::wire::{ConflictJson, RecordJson, kind_name, parse_since};
#[doc(hidden)]
pub use proglog_engine::wire::{parse_duration, parse_time, without_bom};

#[cfg(feature = "tls")]
pub use self::{
    serve::serve_tls,
    tls::{Tls, TlsFiles},
};

/// The content type for records or messages as newline-delimited JSON.
const LINES: &str = "application/x-ndjson";
/// The content type for frames and summaries.
const BYTES: &str = "application/octet-stream";
/// The limit on concurrent blocking calls that are not tied to a particular log, such as creating a stream or parsing a
/// body.
const CALLS_MAX: usize = 64;
/// Replaces [`CALLS_MAX`] on a joined server. It is higher because those calls mostly wait for remote storage.
const JOINED_CALLS_MAX: usize = 256;
/// The limit on concurrent searches, each of which keeps a processor busy.
const SEARCHES_MAX: usize = 4;
/// The limit on concurrent queries for changes, which may wait for the catalog.
const FEEDS_MAX: usize = 16;

/// Options of the REST server.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Maximum size of a request's body in bytes.
    pub body_bytes_max: usize,
    /// Origins whose pages may append and read, such as `https://app.example`. The server's own pages are always
    /// allowed.
    pub allowed_origins: Vec<HeaderValue>,
}

impl HttpOptions {
    /// Returns options that accept a record of `record_bytes_max` bytes. This allows for base64, which makes the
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
}

/// Restricts the requests that a server answers. By default, it answers all.
#[derive(Clone, Debug, Default)]
pub struct Guards {
    /// Answers only requests with one of these tokens.
    pub tokens: Option<Arc<Tokens>>,
    /// Answers only requests for these host names, given without ports. An empty list allows every host name. The
    /// health routes answer any.
    pub hosts: Vec<String>,
    /// The name and port of a listener whose only protection is that it is on a loopback address. Unless `hosts` is
    /// given, requests for that port must name it, `localhost` or an IP address.
    pub loopback: Option<(String, u16)>,
}

/// Returns a router with the REST API and the page for this log.
///
/// The log is shared, so that the caller can close it after serving.
pub fn app(engine: Arc<Box<dyn Engine>>, options: HttpOptions) -> Router {
    Server::new(engine, options, None, Guards::default()).into_router()
}

/// Returns a router like [`app`] that also serves `streams` at `/v1/stream/{name}`. It answers only the requests that
/// `guards` allow.
pub fn app_with_streams(
    engine: Arc<Box<dyn Engine>>,
    options: HttpOptions,
    streams: Arc<Streams>,
    guards: Guards,
) -> Router {
    Server::new(engine, options, Some(streams), guards).into_router()
}

/// The state that all request handlers share.
struct Server {
    /// The log at `/`.
    root: Arc<ServedLog>,
    streams: Option<Arc<Streams>>,
    options: HttpOptions,
    routes: routes::Routes,
    /// The web page's HTML. See [`App::with_engine_name`].
    index: OnceLock<page::File>,
    /// See [`Guards::hosts`].
    hosts: Vec<String>,
    /// See [`Guards::loopback`].
    loopback: Option<(String, u16)>,
    /// The hashes of the origins whose refusal was logged.
    refused_origins: Mutex<Vec<u64>>,
    tokens: Option<Arc<Verifier>>,
    tenants: Tenants,
    calls: Arc<Semaphore>,
    searches: Arc<Semaphore>,
    feeds: Arc<Semaphore>,
    groups: durable::Groups,
    /// See [`App::with_cache_seconds`].
    cache_seconds: AtomicU32,
    /// See [`App::with_catch_up_bytes_max`].
    catch_up_bytes_max: AtomicUsize,
    uploads: ship::Uploads,
    stopping: watch::Receiver<bool>,
}

impl Server {
    fn new(
        engine: Arc<Box<dyn Engine>>,
        options: HttpOptions,
        streams: Option<Arc<Streams>>,
        guards: Guards,
    ) -> Arc<Self> {
        let home = streams.as_ref().map(|it| it.home().clone());
        let tokens = guards.tokens.map(|it| Verifier::new(it, home));
        let calls_max = match streams.as_ref().map(|it| &it.ownership) {
            Some(Ownership::Clustered(_)) => JOINED_CALLS_MAX,
            _ => CALLS_MAX,
        };
        Arc::new(Self {
            root: match &streams {
                Some(streams) => streams.serve_root(engine),
                None => ServedLog::shared(engine, Box::new(NoPolicy), None),
            },
            routes: routes::Routes::new(streams.is_some()),
            index: OnceLock::new(),
            hosts: guards.hosts,
            loopback: guards.loopback,
            refused_origins: Mutex::default(),
            stopping: streams
                .as_ref()
                .map_or_else(|| watch::channel(false).1, |it| it.stopping()),
            streams,
            options,
            tokens,
            tenants: Tenants::default(),
            calls: Arc::new(Semaphore::new(calls_max)),
            searches: Arc::new(Semaphore::new(SEARCHES_MAX)),
            feeds: Arc::new(Semaphore::new(FEEDS_MAX)),
            groups: durable::Groups::default(),
            cache_seconds: AtomicU32::new(0),
            catch_up_bytes_max: AtomicUsize::new(16 << 20),
            uploads: ship::Uploads::default(),
        })
    }

    fn quotas(&self) -> &Quotas {
        (self.streams.as_ref()).map_or(&Quotas::DEFAULT, |it| it.quotas())
    }

    fn streams(&self) -> Outcome<&Arc<Streams>> {
        self.streams.as_ref().ok_or(ServerError::NoSuchStream)
    }
}

/// Returns JSON with a trailing newline, as Go does. The newline makes a shell prompt start on its own line after the
/// response.
fn json_line(value: &impl Serialize) -> Outcome<Vec<u8>> {
    let mut line = serde_json::to_vec(value).map_err(|_| ServerError::Bug)?;
    line.push(b'\n');
    Ok(line)
}

fn json(value: &impl Serialize) -> Outcome<Response> {
    let line = json_line(value)?;
    // Short responses bypass the memory budget: they may confirm a change, so they must never be refused.
    let mut memory = None;
    if let bytes @ 65_536.. = line.len() {
        BUDGET.responses(bytes).try_grow(&mut memory, bytes)?;
    }
    Ok(json_response(
        StatusCode::OK,
        Bytes::from_owner(Charged(line, memory)),
    ))
}

fn json_response(status: StatusCode, body: Bytes) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}
