//! An engine that accesses a log on a server over HTTP. It lets the command line accept a URL in place of a directory.

#[cfg(feature = "tls")]
use std::{fs, path::Path};
use std::{
    io,
    ops::Range,
    path::PathBuf,
    sync::mpsc::{Receiver, RecvTimeoutError, sync_channel},
    thread,
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use proglog::{
    AppendOptions, Compacted, Compaction, Durability, Frame, Frames, GapCause, Location, NewRecord,
    Next, Offset, Options, ProducerLast, Record, Report, Retention, SegmentSummary,
};
use proglog_wasm::abi::Conflict;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;
use ureq::{
    Agent,
    http::{Method, Request, Response, StatusCode},
};

use crate::{
    Copies, Engine, Error, ErrorKind, Mode, Result, Subscription, gap_error,
    scan::{READ_BYTES, next_frame},
    wire::{RecordView, kind_name},
};

/// Timeout for the start of a response. It is long enough for a large compaction.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request waits for new records.
const WAIT_MS: u64 = 5000;
/// How many times a subscription retries an unreachable server. It waits `RETRY_AFTER` between attempts.
const RETRIES: u32 = 60;
const RETRY_AFTER: Duration = Duration::from_secs(1);
const STREAMS: &str = "/v1/stream/";
/// The 5xx error kinds which guarantee that the server changed nothing.
const REFUSALS: [&str; 3] = ["stream_full", "disk_full", "busy"];

type Answer = Response<Vec<u8>>;

/// How a [`RemoteLog`] connects to its server.
#[derive(Clone, Debug, Default)]
pub struct RemoteAccess {
    /// The bearer token to send with each request.
    pub token: Option<String>,
    /// A PEM file with the certificate authorities to trust, instead of the default ones.
    pub authorities: Option<PathBuf>,
    /// PEM files with the client certificate and its key.
    pub certificate: Option<(PathBuf, PathBuf)>,
}

/// A log on a server started with `proglog serve`.
///
/// ```no_run
/// use proglog::{NewRecord, Options};
/// # mod proglog_host { pub use proglog_engine::*; }
/// use proglog_host::{Engine, Mode, RemoteAccess, RemoteLog};
///
/// let url = "http://127.0.0.1:8080/v1/stream/orders";
/// let log = RemoteLog::open(url, Mode::Write, Options::new(), &RemoteAccess::default())?;
/// log.append_batch(&[NewRecord::new("hello")])?;
/// # Ok::<(), proglog_host::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct RemoteLog {
    agent: Agent,
    token: Option<String>,
    /// The server's URL without a path.
    server: String,
    /// The log's name in paths, such as `/orders`. Empty for the log at `/`.
    name: String,
    durability: Durability,
}

/// The response of `GET /v1/info`.
#[derive(Deserialize)]
struct Info {
    lowest_offset: Offset,
    next_offset: Offset,
    durable_offset: Offset,
    segments: Vec<SegmentSummary>,
    producer: Option<ProducerLast>,
    retained_from: Option<Offset>,
    location: Option<Location>,
    first_since: Option<Offset>,
}

impl RemoteLog {
    /// Connects to a log. A URL such as `http://127.0.0.1:8080` selects the server's own log, and
    /// `http://127.0.0.1:8080/v1/stream/orders` selects a stream. In [`Mode::Write`] a missing stream is created.
    ///
    /// Uses only two of the `options`: the durability, and the initial offset of a new stream. The server's
    /// configuration determines the rest.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidArgument`] if the URL or a file is invalid; [`ErrorKind::NotFound`] if there is no such
    /// stream; [`ErrorKind::Refused`] if the server refuses the request; [`ErrorKind::Io`] if the server cannot be
    /// reached.
    pub fn open(url: &str, mode: Mode, options: Options, access: &RemoteAccess) -> Result<Self> {
        let invalid = || {
            invalid(format!(
                "{url} is not the URL of a log; give http://HOST:PORT for the server's own log, or \
                 http://HOST:PORT/v1/stream/NAME"
            ))
        };
        let (scheme, rest) = url.split_once("://").ok_or_else(invalid)?;
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let name = match path.strip_prefix(STREAMS) {
            Some(name) if !name.is_empty() => format!("/{name}"),
            None if matches!(path, "" | "/") => String::new(),
            _ => return Err(invalid()),
        };
        if authority.is_empty() || path.contains(['?', '#']) {
            return Err(invalid());
        }
        let log = Self {
            agent: agent(access)?,
            token: access.token.clone(),
            server: format!("{scheme}://{authority}"),
            name,
            durability: options.durability,
        };
        match log.info("") {
            Err(error) if mode == Mode::Write && error.kind() == ErrorKind::NotFound => {
                log.ask(Method::PUT, "stream", "", Vec::new())?;
                if options.initial_offset > Offset(0) {
                    log.skip_to_because(options.initial_offset, GapCause::Skipped)?;
                }
            }
            info => drop(info?),
        }
        Ok(log)
    }

    /// Sends a request for this log to a route, such as `records`.
    fn ask(&self, method: Method, route: &str, query: &str, body: Vec<u8>) -> Result<Answer> {
        let content_type = match route {
            "records" => "application/x-ndjson",
            "stream" => "application/octet-stream",
            _ => "application/json",
        };
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}/v1/{route}{}{query}", self.server, self.name))
            .header("content-type", content_type);
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request
            .body(body)
            .map_err(|error| invalid(error.to_string()))?;
        let unreachable = |error: ureq::Error| {
            let message = format!("the server at {} does not answer: {error}", self.server);
            let is_unsent = matches!(&error, ureq::Error::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused);
            Error::new(ErrorKind::Io, message).with_refusal(is_unsent)
        };
        let mut response = self.agent.run(request).map_err(unreachable)?;
        let body = response.body_mut().with_config().limit(u64::MAX);
        let body = body.read_to_vec().map_err(unreachable)?;
        match response.status() {
            status if status.is_success() => Ok(response.map(|_| body)),
            status => Err(problem(status, &body)),
        }
    }

    fn delete(&self, query: &str) -> Result<Answer> {
        self.ask(Method::DELETE, "records", query, Vec::new())
    }

    fn info(&self, query: &str) -> Result<Info> {
        parsed(&self.ask(Method::GET, "info", query, Vec::new())?)
    }

    /// Fetches frames starting at `from`. Also returns the offset to resume from if the response has no frames.
    fn frames(&self, from: Offset, bytes_max: usize, wait_ms: u64) -> Result<(Frames, Offset)> {
        let query = format!("?from={from}&bytes_max={bytes_max}&wait_ms={wait_ms}");
        let answer = self.ask(Method::GET, "records", &query, Vec::new())?;
        let next = answer.headers().get("next-offset");
        let next = next.and_then(|next| next.to_str().ok()?.parse().ok());
        Ok((Frames::new(answer.into_body()), next.map_or(from, Offset)))
    }
}

pub fn agent(access: &RemoteAccess) -> Result<Agent> {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .max_redirects_will_error(false)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_recv_response(Some(RESPONSE_TIMEOUT));
    #[cfg(feature = "tls")]
    let config = config.tls_config(tls(access)?);
    #[cfg(not(feature = "tls"))]
    let _ = access;
    Ok(config.build().into())
}

#[cfg(feature = "tls")]
fn tls(access: &RemoteAccess) -> Result<ureq::tls::TlsConfig> {
    use ureq::tls::{ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};

    let certificates = |file: &Path| {
        let found = parse_pem(&read(file)?).collect::<Vec<_>>().into_iter();
        let found = found.filter_map(|item| match item {
            Ok(PemItem::Certificate(certificate)) => Some(certificate),
            _ => None,
        });
        match found.collect::<Vec<_>>() {
            found if found.is_empty() => {
                Err(invalid(format!("{} has no certificate", file.display())))
            }
            found => Ok(found),
        }
    };
    let mut config = TlsConfig::builder().unversioned_rustls_crypto_provider(crate::wire::crypto());
    if let Some(file) = &access.authorities {
        config = config.root_certs(RootCerts::new_with_certs(&certificates(file)?));
    }
    if let Some((certificate, key)) = &access.certificate {
        let key = PrivateKey::from_pem(&read(key)?)
            .map_err(|error| invalid(format!("{} is not a key: {error}", key.display())))?;
        let client = ClientCert::new_with_certs(&certificates(certificate)?, key);
        config = config.client_cert(Some(client));
    }
    Ok(config.build())
}

#[cfg(feature = "tls")]
fn read(file: &Path) -> Result<Vec<u8>> {
    fs::read(file).map_err(|error| invalid(format!("could not read {}: {error}", file.display())))
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidArgument, message)
}

fn parsed<T: DeserializeOwned>(answer: &Answer) -> Result<T> {
    serde_json::from_slice(answer.body()).map_err(|error| {
        let message = format!("the response is not from a proglog server: {error}");
        Error::new(ErrorKind::Io, message)
    })
}

/// Converts an HTTP error response to an [`Error`].
fn problem(status: StatusCode, answer: &[u8]) -> Error {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct ErrorBody {
        error: Option<String>,
        kind: String,
        expected_next_offset: Option<Offset>,
        next_offset: Offset,
        last_sequence: Option<u64>,
        last_offset: Offset,
    }
    const KINDS: [ErrorKind; 15] = [
        ErrorKind::InvalidArgument,
        ErrorKind::OffsetOutOfRange,
        ErrorKind::Corrupt,
        ErrorKind::Gap,
        ErrorKind::Poisoned,
        ErrorKind::Locked,
        ErrorKind::Closed,
        ErrorKind::TooLarge,
        ErrorKind::Conflict,
        ErrorKind::SequenceConflict,
        ErrorKind::Io,
        ErrorKind::Trapped,
        ErrorKind::Unavailable,
        ErrorKind::Full,
        ErrorKind::Unsupported,
    ];
    let body: ErrorBody = serde_json::from_slice(answer).unwrap_or_default();
    let known = KINDS.into_iter().find(|&kind| kind_name(kind) == body.kind);
    let kind = known.unwrap_or(match status {
        StatusCode::NOT_FOUND => ErrorKind::NotFound,
        status if status.is_server_error() => ErrorKind::Io,
        _ => ErrorKind::Refused,
    });
    let message = match (status, body.error) {
        (StatusCode::UNAUTHORIZED, _) => {
            "the server requires a valid token; the command line reads it from PROGLOG_TOKEN".into()
        }
        (_, Some(message)) => message,
        (_, None) => format!("the server answered {status}; give the URL of a proglog server"),
    };
    let conflict = match (body.expected_next_offset, body.last_sequence) {
        (Some(expected), _) => Some(Conflict::Offset {
            expected,
            next_offset: body.next_offset,
        }),
        (_, Some(last_sequence)) => Some(Conflict::Sequence {
            last_sequence,
            last_offset: body.last_offset,
        }),
        _ => None,
    };
    let is_refusal = status.is_client_error() || REFUSALS.contains(&&*body.kind);
    Error::new(kind, message)
        .with_conflict(conflict)
        .with_refusal(is_refusal)
}

impl Engine for RemoteLog {
    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        #[derive(Deserialize)]
        struct Appended {
            offset: Offset,
            next_offset: Offset,
        }
        let durability = match options.durability.unwrap_or(self.durability) {
            Durability::Synced => "synced",
            Durability::Written => "written",
            Durability::Buffered => "buffered",
        };
        let mut query = format!("?durability={durability}");
        if let Some(Offset(expected)) = options.expected_next_offset {
            query += &format!("&expected_next_offset={expected}");
        }
        if options.copied {
            query += "&copied=true";
        }
        let mut lines = Vec::new();
        for record in records {
            serde_json::to_writer(&mut lines, &RecordView::posted(record))
                .map_err(|error| invalid(error.to_string()))?;
            lines.push(b'\n');
        }
        let appended: Appended = parsed(&self.ask(Method::POST, "records", &query, lines)?)?;
        Ok(appended.offset..appended.next_offset)
    }

    fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>> {
        let id = BASE64_URL_SAFE_NO_PAD.encode(id);
        Ok(self.info(&format!("?producer={id}"))?.producer)
    }

    fn read(&self, offset: Offset) -> Result<Record> {
        let frames = self.read_batch(offset, 1);
        let error = match frames.and_then(|mut frames| next_frame(&mut frames, offset)) {
            Ok(Some(Frame::Record(record))) if record.offset() == offset => return Ok(record),
            Ok(_) => Error::new(
                ErrorKind::OffsetOutOfRange,
                format!("record {offset} was removed while it was being read"),
            ),
            // The server skips gaps, so the damaged record may be a later one.
            Err(error) if error.kind() == ErrorKind::Corrupt => error,
            Err(error) => return Err(error),
        };
        let gap = self.locate(offset)?.gap;
        Err(gap.map_or(error, |gap| gap_error(gap, offset)))
    }

    fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames> {
        Ok(self.frames(from, bytes_max, 0)?.0)
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        Box::new(RemoteSubscription {
            log: self.clone(),
            next: from,
            frames: Frames::default(),
            pending: None,
            ended: false,
        })
    }

    fn truncate_before(&self, offset: Offset) -> Result<()> {
        self.delete(&format!("?before={offset}")).map(drop)
    }

    fn truncate_after(&self, offset: Offset) -> Result<()> {
        self.delete(&format!("?after={offset}")).map(drop)
    }

    fn reset(&self) -> Result<()> {
        Err(needs_directory())
    }

    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        let query = format!("?skip_to={next}&cause={}", cause.code());
        self.ask(Method::POST, "records", &query, Vec::new())?;
        Ok(())
    }

    fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        let settings = json!(compaction).to_string().into_bytes();
        parsed(&self.ask(Method::POST, "compact", "", settings)?)
    }

    fn redact(&self, offset: Offset) -> Result<bool> {
        Ok(self.redact_and_list(offset)?.are_left)
    }

    fn redact_and_list(&self, offset: Offset) -> Result<Copies> {
        parsed(&self.delete(&format!("?offset={offset}"))?)
    }

    fn removed_effects(&self) -> Result<Option<String>> {
        // Treat `NotFound` as "no removed effects" (state changes made by removed records). This route does not exist
        // for the log at `/`, or on older servers.
        match self.ask(Method::GET, "effects", "", Vec::new()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            answer => Ok(
                Some(parsed::<serde_json::Value>(&answer?)?.to_string()).filter(|it| it != "[]")
            ),
        }
    }

    fn adopt_effects(&self, effects: &str) -> Result<()> {
        if !self.name.is_empty() {
            self.ask(Method::POST, "effects", "", effects.into())?;
        }
        Ok(())
    }

    fn first_since(&self, timestamp_ms: u64) -> Result<Offset> {
        let found = self.info(&format!("?since={timestamp_ms}"))?.first_since;
        found.ok_or_else(|| lacking("offset for the requested time"))
    }

    fn durability(&self) -> Durability {
        self.durability
    }

    fn enforce_retention(&self) -> Result<()> {
        Err(needs_directory())
    }

    fn enforce_retention_with(&self, _: &Retention, _: Option<u64>) -> Result<()> {
        Err(needs_directory())
    }

    fn retained_from(&self, retention: &Retention, _: Option<u64>) -> Result<Offset> {
        let mut query = "?".to_owned();
        if let Some(bytes) = retention.bytes_max {
            query += &format!("retain_bytes={bytes}&");
        }
        if let Some(age) = retention.age_max {
            query += &format!("retain_seconds={}", age.as_secs());
        }
        let info = self.info(query.trim_end_matches(['?', '&']))?;
        Ok(info.retained_from.unwrap_or(info.lowest_offset))
    }

    fn lowest_offset(&self) -> Result<Offset> {
        Ok(self.info("")?.lowest_offset)
    }

    fn next_offset(&self) -> Result<Offset> {
        Ok(self.info("")?.next_offset)
    }

    fn durable_offset(&self) -> Result<Offset> {
        Ok(self.info("")?.durable_offset)
    }

    fn sync(&self) -> Result<()> {
        self.append_batch_with(&[], AppendOptions::from(Durability::Synced))
            .map(drop)
    }

    /// Returns an empty report: the server recovers its logs itself.
    fn recovery_report(&self) -> Result<Report> {
        Ok(Report::default())
    }

    fn verify(&self) -> Result<Report> {
        Err(needs_directory())
    }

    fn segments(&self) -> Result<Vec<SegmentSummary>> {
        Ok(self.info("")?.segments)
    }

    fn locate(&self, offset: Offset) -> Result<Location> {
        let located = self.info(&format!("?locate={offset}"))?.location;
        located.ok_or_else(|| lacking("location for the record"))
    }

    fn refresh(&self) -> Result<()> {
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<()> {
        match self.durability {
            Durability::Synced => Ok(()),
            // Ignore `Unsupported`: if the NATS nodes do not sync writes, the log is already as durable as it can be.
            _ => self.sync().or_else(|error| match error.kind() {
                ErrorKind::Unsupported => Ok(()),
                _ => Err(error),
            }),
        }
    }
}

fn lacking(what: &str) -> Error {
    let message = format!("the server's response has no {what}");
    Error::new(ErrorKind::Io, message)
}

fn needs_directory() -> Error {
    invalid("this operation needs the log's directory; run it on the server".to_owned())
}

struct RemoteSubscription {
    log: RemoteLog,
    next: Offset,
    frames: Frames,
    /// Receives the result of the pending request, which runs on its own thread.
    pending: Option<Receiver<Result<(Frames, Offset)>>>,
    ended: bool,
}

impl Subscription for RemoteSubscription {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        let deadline = Instant::now() + timeout;
        while !self.ended {
            let frame = next_frame(&mut self.frames, self.next);
            if let Some(frame) = frame.inspect_err(|_| self.ended = true)? {
                self.next = frame.offsets().end;
                match frame {
                    Frame::Record(record) => return Ok(Next::Record(record)),
                    Frame::Gap(_) => continue,
                }
            }
            let (log, from) = (&self.log, self.next);
            let pending = self.pending.get_or_insert_with(|| {
                let (answer, answered) = sync_channel(1);
                let log = log.clone();
                thread::spawn(move || {
                    let mut frames = log.frames(from, READ_BYTES, WAIT_MS);
                    for _ in 0..RETRIES {
                        if !matches!(&frames, Err(error) if error.kind().leaves_outcome_unknown()) {
                            break;
                        }
                        // The server may be restarting.
                        thread::sleep(RETRY_AFTER);
                        frames = log.frames(from, READ_BYTES, WAIT_MS);
                    }
                    // Ignore a send error: it means that the subscription no longer needs the result.
                    let _ = answer.send(frames);
                });
                answered
            });
            let left = deadline.saturating_duration_since(Instant::now());
            match pending.recv_timeout(left) {
                Err(RecvTimeoutError::Timeout) => return Ok(Next::NotYet),
                Err(RecvTimeoutError::Disconnected) => self.pending = None,
                Ok(frames) => {
                    self.pending = None;
                    self.ended = frames.is_err();
                    (self.frames, self.next) = frames?;
                }
            }
        }
        Ok(Next::Ended)
    }

    fn offset(&self) -> Offset {
        self.next
    }

    fn seek(&mut self, to: Offset) {
        self.next = to;
        self.frames = Frames::default();
        self.pending = None;
        self.ended = false;
    }
}
