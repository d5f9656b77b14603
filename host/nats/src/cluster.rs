//! The connection to NATS, and requests that are retried until JetStream answers them.

use std::{
    fmt,
    sync::{Arc, LazyLock},
    thread,
    time::{Duration, Instant},
};

use async_nats::{
    Client, ConnectErrorKind, ConnectOptions, HeaderMap, Request, RequestErrorKind, ServerAddr,
    connection::State,
};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::unconstrained,
    time::timeout,
};

use super::{NatsOptions, cache::BlockCache, hedging::Hedging, syncing::Monitors};
use crate::{Error, ErrorKind, Result};

/// The base timeout for one attempt. One microsecond is added for each byte sent.
const ATTEMPT: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// The ping interval. After three unanswered pings, the client reconnects to another node.
const PING_EVERY: Duration = Duration::from_secs(1);
/// Bytes of each message that are reserved for headers.
const HEADERS_BYTES_MAX: usize = 1024;

/// The runtime that drives all NATS connections. It has one worker thread.
static RUNTIME: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    proglog_engine::check_runtime_descriptors()?;
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build()
});

/// A connection to a NATS JetStream server or cluster. Any number of logs can share one connection: see `Home::nats`.
#[derive(Clone)]
pub struct NatsCluster {
    pub(super) client: Client,
    pub(super) options: Arc<NatsOptions>,
    pub(super) monitors: Arc<Monitors>,
    pub(super) hedging: Arc<Hedging>,
    pub(super) cache: Arc<BlockCache>,
    /// The random id of the joined server that uses this connection. `None` for any other client.
    pub(super) member: Option<u64>,
    runtime: Handle,
    /// The hosts and ports, without credentials.
    address: Arc<str>,
}

/// Why one attempt failed.
pub(super) enum Fault {
    /// Another attempt may work. The request may have been carried out.
    Transient(String),
    Api(ApiError),
    Final(Error),
}

/// A refusal by JetStream. The codes are listed in `server/errors.json` of nats-server.
#[derive(Deserialize)]
pub(super) struct ApiError {
    #[serde(default)]
    err_code: u32,
    #[serde(default)]
    description: String,
}

pub(super) const NO_MESSAGE: &[u32] = &[10037];
pub(super) const NO_STREAM: &[u32] = &[10059, 10060];
pub(super) const SUBJECT_TAKEN: &[u32] = &[10065];
pub(super) const WRONG_SEQUENCE: &[u32] = &[10071, 10164];
pub(super) const SIZE_REQUIRED: u32 = 10113;
const NO_PLACEMENT: u32 = 10005;
const SIZE_TOO_HIGH: u32 = 10122;
/// Error codes worth retrying: no leader, too many requests, or a partly lost atomic batch.
const TRANSIENT: &[u32] = &[10008, 10009, 10118, 10167, 10176, 10194, 10210];
const NO_SPACE: &[u32] = &[10002, 10023, 10027, 10028, 10047];
const NOT_STORED: u32 = 10077;
const TOO_LARGE: &[u32] = &[10054, 10199];
const NOT_CLUSTERED: u32 = 10074;

/// The message of a [`Fault::Transient`] if no subscriber received the request.
pub(super) const NO_RESPONDERS: &str = "no leader answers";

impl NatsCluster {
    /// Connects to one of the comma-separated `urls`, such as `nats://user:password@10.0.0.7:4222,10.0.0.8:4222`. A
    /// user name without a password is sent as a token. The scheme `tls://` requires TLS. The client reconnects
    /// automatically.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidArgument`] for an invalid URL or file; [`ErrorKind::Unavailable`] if no node answers;
    /// [`ErrorKind::Refused`] for wrong credentials or certificates; [`ErrorKind::Unsupported`] if the server is older
    /// than 2.12 or has no JetStream.
    pub fn connect(urls: &str, options: NatsOptions) -> Result<Self> {
        let nodes = parse_urls(urls)?;
        let names = nodes
            .iter()
            .map(|it| format!("{}:{}", it.host(), it.port()));
        let address = names.collect::<Vec<_>>().join(",");
        let runtime = RUNTIME.as_ref().map_err(|error| {
            Error::new(ErrorKind::Io, format!("could not start a thread: {error}"))
        })?;
        let connecting = connect_options(&nodes, &options)?.connect(nodes);
        let client = wait(runtime.handle(), connecting).map_err(|error| {
            let (kind, advice) = match error.kind() {
                ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => (
                    ErrorKind::Refused,
                    "check the user and password in --nats-url, or --nats-credentials",
                ),
                kind if kind == ConnectErrorKind::Tls || is_of_handshake(&error) => {
                    (ErrorKind::Refused, "check --nats-ca and --nats-cert")
                }
                _ => (
                    ErrorKind::Unavailable,
                    "check the URL, and that NATS is running",
                ),
            };
            let message = format!("could not connect to NATS at {address}: {error}; {advice}");
            Error::new(kind, message)
        })?;
        let unsupported = |what: &str| {
            let message = format!("NATS at {address} {what}");
            Err(Error::new(ErrorKind::Unsupported, message))
        };
        let server = client.server_info();
        if !client.is_server_compatible(2, 12, 0) {
            return unsupported(&format!(
                "runs version {}, which lacks atomic batches; upgrade it to 2.12 or later",
                server.version
            ));
        }
        if !server.jetstream && server.cluster.is_none() {
            return unsupported("runs without JetStream; add `jetstream {}` to its configuration");
        }
        Ok(Self {
            client,
            cache: Arc::new(BlockCache::new(options.cache_bytes)),
            options: Arc::new(options),
            monitors: Arc::default(),
            hedging: Arc::default(),
            member: None,
            runtime: runtime.handle().clone(),
            address: address.into(),
        })
    }

    /// Returns the size of the largest payload that NATS accepts, excluding headers.
    pub(super) fn payload_bytes_max(&self) -> usize {
        let bytes = self.client.max_payload();
        bytes.saturating_sub(HEADERS_BYTES_MAX).max(1)
    }

    /// Blocks until a future is done. Returns `None` if that takes longer than `time`.
    pub(super) fn wait<T>(&self, time: Duration, future: impl Future<Output = T>) -> Option<T> {
        wait(&self.runtime, async { timeout(time, future).await.ok() })
    }

    /// Blocks until `future` is done. The future needs its own timeout.
    pub(super) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        wait(&self.runtime, future)
    }

    /// Sends one request to the JetStream API, without retries.
    pub(super) fn api<T: DeserializeOwned>(&self, call: &str, body: &Value) -> Result<T, Fault> {
        self.request(format!("$JS.API.{call}"), None, body.to_string().into())
    }

    /// Sends a request once, and parses its answer. An empty answer counts as `{}`.
    pub(super) fn request<T: DeserializeOwned>(
        &self,
        subject: String,
        headers: Option<HeaderMap>,
        payload: Bytes,
    ) -> Result<T, Fault> {
        #[derive(Deserialize)]
        struct Answer {
            error: Option<ApiError>,
        }
        let transient = |what: &str| Fault::Transient(what.to_owned());
        if self.client.connection_state() != State::Connected {
            return Err(transient("no node can be reached"));
        }
        let time = ATTEMPT + Duration::from_micros(payload.len() as u64);
        let mut request = Request::new().payload(payload).timeout(None);
        if let Some(headers) = headers {
            request = request.headers(headers);
        }
        let answer = self.wait(time, self.client.send_request(subject, request));
        let answer = answer.ok_or_else(|| transient("the request timed out"))?;
        let answer = answer.map_err(|error| match error.kind() {
            RequestErrorKind::NoResponders => transient(NO_RESPONDERS),
            _ => transient(&error.to_string()),
        })?;
        if answer.status.is_some_and(|status| !status.is_success()) {
            return Err(transient("JetStream is overloaded"));
        }
        let json: &[u8] = match &*answer.payload {
            [] => b"{}",
            json => json,
        };
        match serde_json::from_slice(json) {
            Ok(Answer { error: Some(error) }) => Err(error.into()),
            _ => serde_json::from_slice(json)
                .map_err(|error| transient(&format!("the response is invalid: {error}"))),
        }
    }

    /// Repeats an attempt until it works, fails permanently, or [`NatsOptions::timeout`] has elapsed.
    pub(super) fn retry<T>(&self, attempt: impl FnMut() -> Result<T, Fault>) -> Result<T> {
        self.retry_for(self.options.timeout, attempt)
    }

    pub(super) fn retry_for<T>(
        &self,
        limit: Duration,
        mut attempt: impl FnMut() -> Result<T, Fault>,
    ) -> Result<T> {
        // Start with short pauses: the fault may last only until NATS has stored another server's publish.
        let (began, mut pause) = (Instant::now(), RETRY_AFTER / 64);
        loop {
            match attempt() {
                Ok(done) => return Ok(done),
                Err(Fault::Final(error)) => return Err(error),
                Err(Fault::Api(error)) => return Err(error.into()),
                Err(Fault::Transient(_)) if began.elapsed() < limit => {
                    thread::sleep(pause);
                    pause = RETRY_AFTER.min(2 * pause);
                }
                Err(Fault::Transient(why)) => {
                    let message = format!(
                        "{self} is unavailable: {why}; check that a majority of its nodes are running"
                    );
                    return Err(Error::new(ErrorKind::Unavailable, message));
                }
            }
        }
    }
}

impl fmt::Display for NatsCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nats://{}", self.address)
    }
}

impl fmt::Debug for NatsCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Blocks on a future. Unlike tokio's `block_on`, this also works on a thread of another runtime.
fn wait<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    let _entered = runtime.enter();
    pollster::block_on(unconstrained(future))
}

/// Returns whether a connection failed in the TLS handshake, on either side.
fn is_of_handshake(error: &dyn std::error::Error) -> bool {
    let cause = error
        .source()
        .and_then(|it| it.downcast_ref::<std::io::Error>()?.get_ref());
    cause.is_some_and(|it| it.is::<rustls::Error>())
}

fn parse_urls(urls: &str) -> Result<Vec<ServerAddr>> {
    let parse = |url: &str| {
        let node: ServerAddr = url.trim().parse().ok()?;
        let url = node.clone().into_inner();
        (url.has_host() && matches!(url.path(), "" | "/")).then_some(node)
    };
    // The message leaves out the URL, because the URL may contain a password.
    let message = "the NATS URL is invalid; give nats://HOST:PORT or nats://USER:PASSWORD@HOST:PORT, with special \
                   characters percent-encoded";
    let nodes: Option<Vec<_>> = urls.split(',').map(parse).collect();
    nodes.ok_or_else(|| Error::new(ErrorKind::InvalidArgument, message))
}

fn connect_options(nodes: &[ServerAddr], options: &NatsOptions) -> Result<ConnectOptions> {
    let needs_tls = options.authorities.is_some()
        || options.certificate.is_some()
        || nodes.iter().any(ServerAddr::tls_required);
    let mut connect = ConnectOptions::new()
        .name("proglog")
        .require_tls(needs_tls)
        .ping_interval(PING_EVERY)
        .connection_timeout(ATTEMPT)
        .reconnect_delay_callback(|attempts| match attempts {
            0..=3 => Duration::ZERO,
            _ => 5 * RETRY_AFTER,
        });
    let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let login = |node| Some((ServerAddr::username(node)?, ServerAddr::password(node)));
    connect = match nodes.iter().find_map(login) {
        Some((user, Some(password))) => connect.user_and_password(decoded(user), decoded(password)),
        Some((token, None)) => connect.token(decoded(token)),
        None => connect,
    };
    if let Some(file) = &options.credentials {
        let read = proglog_engine::secret::read(file)
            .and_then(|text| connect.credentials(&String::from_utf8_lossy(&text)));
        connect = read.map_err(|error| {
            let file = file.display();
            let message = format!("could not read {file}: {error}; give a NATS .creds file");
            Error::new(ErrorKind::InvalidArgument, message)
        })?;
    }
    crate::tls::with_certificates(connect, options)
}

impl Fault {
    /// Returns whether JetStream refused the request with one of these codes.
    pub(super) fn is(&self, codes: &[u32]) -> bool {
        matches!(self, Self::Api(error) if codes.contains(&error.err_code))
    }
}

impl ApiError {
    /// Explains why NATS has refused to create a stream with these settings.
    pub(super) fn of_creation(self, config: &Value) -> Error {
        let (kind, advice) = if self.is_out_of_space() {
            let advice = "delete a log, or raise the limits of the account or the nodes; each log reserves its whole \
                          --nats-bytes-max";
            (ErrorKind::Full, advice.to_owned())
        } else if self.err_code == NO_PLACEMENT {
            let advice = format!(
                "it needs {} nodes, and counts only those that were running at some time since the cluster's leader \
                 started; start the nodes that are down, or lower --nats-replicas",
                config["num_replicas"]
            );
            (ErrorKind::Unavailable, advice)
        } else {
            return self.into();
        };
        let what = self.description;
        Error::new(kind, format!("NATS cannot create a log: {what}; {advice}"))
    }

    fn is_out_of_space(&self) -> bool {
        // Check the description too, because two codes are ambiguous. `NOT_STORED` means a full stream or a failing
        // node. `NO_PLACEMENT` means that nodes are full or missing.
        NO_SPACE.contains(&self.err_code)
            || (self.err_code == NOT_STORED && self.description.starts_with("maximum"))
            || self.description.contains("insufficient storage")
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self::Final(error)
    }
}

impl From<ApiError> for Fault {
    fn from(error: ApiError) -> Self {
        let is_transient = TRANSIENT.contains(&error.err_code) || error.err_code == NOT_STORED;
        match is_transient && !error.is_out_of_space() {
            true => Self::Transient(error.description),
            false => Self::Api(error),
        }
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        let (kind, advice) = match error.err_code {
            _ if error.is_out_of_space() => (
                ErrorKind::Full,
                "remove old records with `proglog truncate` (pass the server's URL if the log is being served), or \
                 raise the limit with `nats stream edit`",
            ),
            SIZE_REQUIRED => (ErrorKind::Unsupported, "give --nats-bytes-max"),
            SIZE_TOO_HIGH => (ErrorKind::Unsupported, "give a lower --nats-bytes-max"),
            code if TOO_LARGE.contains(&code) => (ErrorKind::TooLarge, "raise the limit in NATS"),
            NOT_CLUSTERED => (
                ErrorKind::Unsupported,
                "connect to a cluster, or give --nats-replicas 1",
            ),
            _ => (ErrorKind::Io, "see the NATS server's log"),
        };
        let what = error.description;
        Self::new(kind, format!("NATS refused the request: {what}; {advice}"))
    }
}
