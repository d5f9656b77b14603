//! Sends the requests for one log, and detects responses that are not from a proglog server.

use std::{
    fmt,
    io::{self, BufReader, Read},
    sync::{Arc, Mutex, OnceLock},
    thread,
    time::Duration,
};

use proglog::Offset;
use serde::de::DeserializeOwned;
use ureq::{
    Agent, Body,
    http::{HeaderValue, Method, Request, Response, StatusCode, header},
};

use super::{
    address::Address,
    agent::{RemoteAccess, SILENCE_MAX, agent, describe, is_unsent},
    invalid,
    problem::problem,
};
use crate::{Error, ErrorKind, Result, lock};

/// The timeout for a removal or a compaction, during which the server rewrites segments before it responds.
pub(super) const REWRITE_TIMEOUT: Duration = Duration::from_secs(600);
/// The total time that one request may wait because of status 429.
const PATIENCE: Duration = Duration::from_secs(10);
/// A body above this size is sent only after `100 Continue`. If the server refused a request in mid-upload, the client
/// would see only a broken connection, and not know the outcome.
const UNASKED_BYTES_MAX: usize = 64 << 10;
const ERROR_BYTES_MAX: u64 = 64 << 10;
/// Enough for the list of a million segments.
const JSON_BYTES_MAX: u64 = 256 << 20;
/// Fits the largest possible record frame, plus any gap frames that precede it.
const FRAMES_BYTES_MAX: u64 = (1 << 30) + (2 << 20);

#[derive(Clone)]
pub(super) struct Connection {
    agent: Agent,
    authorization: Option<HeaderValue>,
    /// See [`Address`] for the format of `server` and `name`.
    pub(super) server: String,
    pub(super) name: String,
    /// If `Some`, each read is checked against the earlier ones.
    seen: Option<Seen>,
}

/// Response headers of earlier reads, kept to detect a recreated or cut stream.
#[derive(Clone, Default)]
struct Seen {
    /// The `log-id` header of the first read.
    id: Arc<OnceLock<HeaderValue>>,
    /// Where the last read ended, as a number and as a `stream-next-offset`. Only the latter reveals a cut.
    end: Arc<Mutex<Option<(u64, String)>>>,
}

impl Connection {
    pub(super) fn new(address: Address, access: &RemoteAccess) -> Result<Self> {
        let token = access.token.as_deref().map(str::trim);
        let bearer = token
            .filter(|it| !it.is_empty())
            .map(|it| format!("Bearer {it}"));
        let authorization = bearer.or(address.login.map(|it| format!("Basic {it}")));
        let authorization = authorization.map(HeaderValue::try_from).transpose();
        Ok(Self {
            agent: agent(&address.server, access)?,
            authorization: authorization.map_err(|_| {
                invalid(
                    "the token has a control character; give one line of text, as in PROGLOG_TOKEN",
                )
            })?,
            server: address.server,
            name: address.name,
            seen: None,
        })
    }

    /// Returns a connection whose reads fail if the stream is recreated, or if a cut replaces records already read.
    pub(super) fn to_one_stream(&self) -> Self {
        Self {
            seen: Some(Seen::default()),
            ..self.clone()
        }
    }

    pub(super) fn is_for_stream(&self) -> bool {
        !self.name.is_empty()
    }

    /// Sends a request to a route, such as `records`, and parses its answer.
    pub(super) fn json<T: DeserializeOwned>(
        &self,
        method: Method,
        route: &str,
        query: &str,
        body: &[u8],
    ) -> Result<T> {
        self.parse(self.ask(method, route, query, body)?)
    }

    /// Like [`Connection::json`], for any path below the server's URL.
    pub(super) fn json_at<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        content_type: String,
        body: &[u8],
    ) -> Result<T> {
        let headers = [("content-type", content_type)];
        self.parse(self.send_to(method, path, &headers, body, SILENCE_MAX)?)
    }

    fn parse<T: DeserializeOwned>(&self, mut answer: Response<Body>) -> Result<T> {
        let status = answer.status();
        // Parse while reading, so that an endless non-JSON body fails at its first byte.
        let body = BufReader::new(answer.body_mut().as_reader().take(JSON_BYTES_MAX));
        serde_json::from_reader(body).map_err(|error| match error.is_io() {
            true => self.unanswered(&io::Error::from(error).into()),
            false => self.foreign(status),
        })
    }

    /// Sends a request that expects `204 No Content`.
    pub(super) fn change(&self, method: Method, route: &str, body: &[u8]) -> Result<()> {
        let answer = self.ask(method, route, "", body)?;
        match answer.status() {
            StatusCode::NO_CONTENT => Ok(()),
            status => Err(self.foreign(status)),
        }
    }

    /// Reads records. Returns their frames, and the offset at which the next read begins.
    pub(super) fn frames(
        &self,
        from: Offset,
        bytes_max: usize,
        wait_ms: u64,
        silence_max: Duration,
    ) -> Result<(Vec<u8>, u64)> {
        let read = |start: &str, wait_ms| {
            let query = format!("?{start}&bytes_max={bytes_max}&wait_ms={wait_ms}");
            self.read(&query, silence_max)
        };
        let by_number = format!("from={from}");
        let end = self.seen.as_ref().and_then(|it| lock(&it.end).clone());
        let Some((_, cursor)) = end.filter(|it| it.0 == from.0) else {
            return read(&by_number, wait_ms);
        };
        match read(&format!("offset={cursor}"), wait_ms) {
            Err(error)
                if error.status() == Some(409) && error.kind() == ErrorKind::OffsetOutOfRange =>
            {
                // If the stream was recreated or is still shorter, this read fails with a more exact error.
                read(&by_number, 0)?;
                let message = format!(
                    "a cut or restore has replaced records below offset {from} since they were read; begin again"
                );
                Err(Error::new(ErrorKind::OffsetOutOfRange, message))
            }
            frames => frames,
        }
    }

    /// Lets the next read begin anywhere, even after a cut. Reads by earlier clones no longer affect it.
    pub(super) fn forget_end(&mut self) {
        if let Some(seen) = &mut self.seen {
            seen.end = Arc::default();
        }
    }

    fn read(&self, query: &str, silence_max: Duration) -> Result<(Vec<u8>, u64)> {
        let mut answer = self.send(Method::GET, "records", query, &[], &[], silence_max)?;
        let next = answer.headers().get("next-offset");
        let next = next.and_then(|next| next.to_str().ok()?.parse().ok());
        let next = next.ok_or_else(|| self.foreign(answer.status()))?;
        if let Some((seen, id)) = self.seen.as_ref().zip(answer.headers().get("log-id"))
            && seen.id.get_or_init(|| id.clone()) != id
        {
            let message = "the stream was removed or replaced while it was read; read it again";
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        let body = answer.body_mut().with_config().limit(FRAMES_BYTES_MAX);
        let frames = body.read_to_vec().map_err(|it| self.unanswered(&it))?;
        let cursor = answer.headers().get("stream-next-offset");
        if let Some(seen) = &self.seen {
            *lock(&seen.end) = cursor.and_then(|it| Some((next, it.to_str().ok()?.to_owned())));
        }
        Ok((frames, next))
    }

    /// Sends a request with the content type and the timeout of its route.
    fn ask(&self, method: Method, route: &str, query: &str, body: &[u8]) -> Result<Response<Body>> {
        let content_type = match route {
            "records" => "application/x-ndjson",
            _ => "application/json",
        };
        let silence_max =
            match method == Method::DELETE || matches!(route, "compact" | "settings" | "removed") {
                true => REWRITE_TIMEOUT,
                false => SILENCE_MAX,
            };
        let headers = [("content-type", content_type.to_owned())];
        self.send(method, route, query, &headers, body, silence_max)
    }

    /// Sends a request to a route, and returns the successful response with its body unread.
    pub(super) fn send(
        &self,
        method: Method,
        route: &str,
        query: &str,
        headers: &[(&str, String)],
        body: &[u8],
        silence_max: Duration,
    ) -> Result<Response<Body>> {
        let path = format!("v1/{route}{}{query}", self.name);
        self.send_to(method, &path, headers, body, silence_max)
    }

    fn send_to(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, String)],
        body: &[u8],
        silence_max: Duration,
    ) -> Result<Response<Body>> {
        let mut patience = PATIENCE;
        loop {
            let mut request = Request::builder()
                .method(&method)
                .uri(format!("{}/{path}", self.server));
            for (name, value) in headers {
                request = request.header(*name, value);
            }
            if let Some(authorization) = &self.authorization {
                request = request.header(header::AUTHORIZATION, authorization);
            }
            if body.len() > UNASKED_BYTES_MAX {
                request = request.header(header::EXPECT, "100-continue");
            }
            let request = request.body(body).map_err(|it| invalid(it.to_string()))?;
            let request = self.agent.configure_request(request);
            let request = request.timeout_per_read(Some(silence_max)).build();
            let answer = self.agent.run(request).map_err(|it| self.unanswered(&it))?;
            if answer.status().is_success() {
                return Ok(answer);
            }
            let error = self.error_in(answer);
            let wait = error.retry_after().filter(|_| error.status() == Some(429));
            match wait.map(|it| it.max(Duration::from_secs(1))) {
                Some(wait) if wait <= patience => {
                    patience -= wait;
                    thread::sleep(wait);
                }
                _ => return Err(error),
            }
        }
    }

    fn error_in(&self, answer: Response<Body>) -> Error {
        let (head, body) = answer.into_parts();
        let mut bytes = Vec::new();
        // Ignore a truncated body: the status is enough to report the error.
        let _ = (body.into_reader().take(ERROR_BYTES_MAX)).read_to_end(&mut bytes);
        let secret = (self.authorization.as_ref()).map(|it| String::from_utf8_lossy(it.as_bytes()));
        let secret = secret.as_ref().and_then(|it| Some(it.split_once(' ')?.1));
        problem(&self.server, &head, &bytes, secret)
    }

    fn unanswered(&self, error: &ureq::Error) -> Error {
        let (server, why) = (&self.server, describe(error));
        let message = format!("the server at {server} does not answer: {why}");
        Error::new(ErrorKind::Io, message).with_refusal(is_unsent(error))
    }

    /// Returns the error for a successful status with an unexpected body.
    pub(super) fn foreign(&self, status: StatusCode) -> Error {
        let server = &self.server;
        let message = format!(
            "the response from {server} ({status}) is not from a proglog server; check the URL, and any proxy"
        );
        Error::new(ErrorKind::Io, message).with_answer(status.as_u16(), None, None)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("server", &self.server)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
