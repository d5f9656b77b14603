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
#[cfg(test)]
mod test_server;
#[cfg(feature = "tls")]
mod tls;
mod tokens;
mod unpack;
mod upload;

use std::sync::{Arc, Mutex};

use axum::{
    body::Bytes,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use proglog_engine::wire::{ConflictJson, RecordJson, kind_name, parse_since, without_bom};
use serde::Serialize;
use tokio::sync::{Semaphore, watch};

pub use self::{app::App, serve::GRACE};
use crate::{
    Engine, Outcome, ServerError, Streams, Tokens,
    access::Verifier,
    limits::{
        budget::{BUDGET, Charged},
        tenant::Tenants,
    },
    log::ServedLog,
    streams::Ownership,
};

#[cfg(feature = "tls")]
pub use self::tls::{Tls, TlsFiles};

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
    /// How long caches may reuse the messages of a stream without asking the server.
    pub cache_seconds: u32,
    /// The size limit for a read from a stream's beginning that is not live. All other reads are limited to 1 MiB, and a
    /// lower value is raised to that.
    pub catch_up_bytes_max: usize,
    /// The engine that the web page names.
    pub engine_name: &'static str,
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
            cache_seconds: 0,
            catch_up_bytes_max: 16 << 20,
            engine_name: "",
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

/// The state that all request handlers share.
struct Server {
    /// The log at `/`.
    root: Arc<ServedLog>,
    streams: Arc<Streams>,
    options: HttpOptions,
    routes: routes::Routes,
    /// The web page's HTML.
    index: page::File,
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
    uploads: ship::Uploads,
    stopping: watch::Receiver<bool>,
}

impl Server {
    fn new(
        engine: Arc<Box<dyn Engine>>,
        options: HttpOptions,
        streams: Arc<Streams>,
        guards: Guards,
    ) -> Arc<Self> {
        let tokens = (guards.tokens).map(|it| Verifier::new(it, streams.home().clone()));
        let calls_max = match streams.ownership {
            Ownership::Clustered(_) => JOINED_CALLS_MAX,
            Ownership::Standalone(_) => CALLS_MAX,
        };
        Arc::new(Self {
            root: streams.serve_root(engine),
            routes: routes::Routes::new(),
            index: page::File::index(options.engine_name),
            hosts: guards.hosts,
            loopback: guards.loopback,
            refused_origins: Mutex::default(),
            stopping: streams.stopping(),
            streams,
            options,
            tokens,
            tenants: Tenants::default(),
            calls: Arc::new(Semaphore::new(calls_max)),
            searches: Arc::new(Semaphore::new(SEARCHES_MAX)),
            feeds: Arc::new(Semaphore::new(FEEDS_MAX)),
            groups: durable::Groups::default(),
            uploads: ship::Uploads::default(),
        })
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
