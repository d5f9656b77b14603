//! An engine that accesses a log on a server over HTTP. It lets the command line accept a URL in place of a directory.

mod address;
mod agent;
mod connection;
mod destination;
mod problem;
mod proxy;
mod streams;
mod subscription;

use std::{ops::Range, time::Duration};

use base64::{
    Engine as _,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use proglog::{
    AppendOptions, Durability, GapCause, NewRecord, Offset, Options, ProducerLast, Record,
    Retention,
    format::{Frame, Frames},
    maintain::{Compacted, Compaction},
    report::{Location, Report, SegmentSummary},
};
use serde::Deserialize;
use serde_json::{Value, json};
use ureq::http::Method;

#[cfg(feature = "tls")]
pub use self::agent::authorities;
use self::{
    address::{Address, not_of_a_log},
    agent::SILENCE_MAX,
    connection::Connection,
    subscription::RemoteSubscription,
};
pub use self::{
    agent::{RemoteAccess, agent, describe},
    streams::{
        ChangedStreams, ESCAPED, ListedStream, Listing, RemoteStream, StreamList, StreamPage,
        StreamSettings,
    },
};
use crate::{
    Copies, Engine, Error, ErrorKind, Mode, Records, Result, Subscription, gap_error,
    scan::{next_frame, scan_batches},
    wire::write_posted,
};

/// A log on a server started with `proglog serve`. It is also a destination for [`proglog::Log::ship_to`].
///
/// ```no_run
/// use proglog::{NewRecord, Options};
/// use proglog_engine::{Engine, Mode, RemoteAccess, RemoteLog};
///
/// let url = "http://127.0.0.1:8080/v1/stream/orders";
/// let log = RemoteLog::open(url, Mode::Write, Options::new(), &RemoteAccess::default())?;
/// log.append_batch(&[NewRecord::new("hello")])?;
/// # Ok::<(), proglog_engine::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct RemoteLog {
    connection: Connection,
    durability: Durability,
    is_json: bool,
}

/// The response of `GET /v1/info`.
#[derive(Deserialize)]
struct Info {
    lowest_offset: Offset,
    next_offset: Offset,
    durable_offset: Offset,
    segments: Vec<SegmentSummary>,
    producer: Option<ProducerLast>,
    producer_id: Option<String>,
    retained_from: Option<Offset>,
    location: Option<Location>,
    first_since: Option<Offset>,
    #[serde(default)]
    is_json: bool,
}

/// The response of `POST /v1/records`.
#[derive(Deserialize)]
struct Appended {
    offset: Offset,
    next_offset: Offset,
}

/// The response of `DELETE /v1/records`.
#[derive(Deserialize)]
struct Removed {
    #[serde(rename = "lowest_offset")]
    _lowest_offset: Offset,
}

/// Asks the server at `url` for a short-lived token. `request` is the body for `POST /v1/tokens`.
pub fn short_lived_token(
    url: &str,
    access: &RemoteAccess,
    request: &serde_json::Value,
) -> Result<String> {
    #[derive(Deserialize)]
    struct Issued {
        token: String,
    }
    let mut address = Address::parse(url)?;
    address.name.clear();
    let (connection, body) = (Connection::new(address, access)?, request.to_string());
    let issued: Issued = connection.json(Method::POST, "tokens", "", body.as_bytes())?;
    Ok(issued.token)
}

/// Checks for permission to import into a new stream at `url`, without creating the stream.
pub fn check_import(url: &str, access: &RemoteAccess) -> Result<()> {
    let connection = Connection::new(Address::parse(url)?, access)?;
    // Probe with a request that needs the same permission. The server checks permissions before it looks up the stream.
    match connection.change(Method::POST, "effects", b"[]") {
        Err(error) if error.server_kind() == Some("forbidden") => Err(error),
        _ => Ok(()),
    }
}

impl RemoteLog {
    /// Connects to a log. A URL such as `http://127.0.0.1:8080` selects the server's own log, and
    /// `http://127.0.0.1:8080/v1/stream/orders` selects a stream. In [`Mode::Write`] a missing stream is created.
    /// The URL may include a path prefix and `USER:PASSWORD@`. A token in `access` overrides the user and password.
    ///
    /// Proxies are read from the environment as curl reads them: `http_proxy`, `HTTPS_PROXY`, `ALL_PROXY` and
    /// `NO_PROXY`. Redirects are not followed. A request fails if its connection is silent for a minute, or for ten
    /// minutes during a removal or a compaction. After status 429 a request is retried for up to ten seconds.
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
        let address = Address::parse(url)?;
        let doubtful = address.is_doubtful.then(|| address.server.clone());
        let log = Self {
            connection: Connection::new(address, access)?,
            durability: options.durability,
            is_json: false,
        };
        let error = match log.info("") {
            Ok(Info { is_json, .. }) => return Ok(Self { is_json, ..log }),
            Err(error) => error,
        };
        let is_missing = error.server_kind() == Some("not_found");
        if let Some(url) = doubtful.filter(|_| error.kind() == ErrorKind::NotFound) {
            return Err(not_of_a_log(&url));
        }
        if !(is_missing && mode == Mode::Write && log.connection.is_for_stream()) {
            return Err(error);
        }
        let settings = StreamSettings {
            content_type: Some("application/octet-stream".to_owned()),
            ..StreamSettings::default()
        };
        let connection = log.connection.clone();
        RemoteStream { connection }.create(&settings)?;
        if options.initial_offset > Offset(0) {
            log.skip_to_because(options.initial_offset, GapCause::Skipped)?;
        }
        Ok(log)
    }

    /// Returns whether the log is a stream that takes only JSON.
    #[doc(hidden)]
    pub fn is_json(&self) -> bool {
        self.is_json
    }

    fn info(&self, query: &str) -> Result<Info> {
        self.connection.json(Method::GET, "info", query, &[])
    }

    fn post(&self, query: &str, lines: &[u8]) -> Result<Range<Offset>> {
        let appended: Appended = self
            .connection
            .json(Method::POST, "records", query, lines)?;
        match appended.offset <= appended.next_offset {
            true => Ok(appended.offset..appended.next_offset),
            false => Err(lacking("valid offsets")),
        }
    }

    fn truncate(&self, query: &str) -> Result<()> {
        let removed = self.connection.json(Method::DELETE, "records", query, &[]);
        removed.map(|_: Removed| ())
    }
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidArgument, message)
}

impl Engine for RemoteLog {
    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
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
        let bytes = records.iter().map(|it| it.value.len() / 3 * 4 + 128);
        let mut lines = Vec::with_capacity(bytes.sum());
        for record in records {
            write_posted(record, &mut lines).map_err(|error| invalid(error.to_string()))?;
        }
        self.post(&query, &lines)
    }

    fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>> {
        let id = BASE64_URL_SAFE_NO_PAD.encode(id);
        Ok(self.info(&format!("?producer={id}"))?.producer)
    }

    fn stored_producer_id(&self, id: &[u8]) -> Result<Vec<u8>> {
        let query = format!("?producer={}", BASE64_URL_SAFE_NO_PAD.encode(id));
        let stored = self.info(&query)?.producer_id;
        let stored = stored.and_then(|it| BASE64_STANDARD.decode(it).ok());
        Ok(stored.unwrap_or_else(|| id.to_vec()))
    }

    fn read(&self, offset: Offset) -> Result<Record> {
        let frames = self.read_batch(offset, 1);
        let error = match frames.and_then(|mut frames| next_frame(&mut frames, offset)) {
            Ok(Some(Frame::Record(record))) if record.offset() == offset => return Ok(record),
            Ok(_) => Error::new(
                ErrorKind::OffsetOutOfRange,
                format!("record {offset} was removed while it was being read"),
            ),
            // Check for a gap before reporting damage: the server skips gaps, so the damage may be in a later record.
            Err(error) if error.kind() == ErrorKind::Corrupt => error,
            Err(error) => return Err(error),
        };
        let gap = self.locate(offset)?.gap;
        Err(gap.map_or(error, |gap| gap_error(gap, offset)))
    }

    fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames> {
        let (frames, _) = self.connection.frames(from, bytes_max, 0, SILENCE_MAX)?;
        Ok(Frames::new(frames))
    }

    fn scan(&self, from: Offset) -> Records<'_> {
        let log = Self {
            connection: self.connection.to_one_stream(),
            ..*self
        };
        scan_batches(from, move |from, bytes_max| log.read_batch(from, bytes_max))
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        Box::new(RemoteSubscription::new(
            self.connection.to_one_stream(),
            from,
        ))
    }

    fn truncate_before(&self, offset: Offset) -> Result<()> {
        self.truncate(&format!("?before={offset}"))
    }

    fn truncate_after(&self, offset: Offset) -> Result<()> {
        self.truncate(&format!("?after={offset}"))
    }

    fn reset(&self) -> Result<()> {
        Err(needs_directory())
    }

    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        let query = format!("?skip_to={next}&cause={}", cause.code());
        self.post(&query, &[]).map(drop)
    }

    fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        let settings = json!(compaction).to_string().into_bytes();
        self.connection.json(Method::POST, "compact", "", &settings)
    }

    fn redact(&self, offset: Offset) -> Result<bool> {
        Ok(self.redact_and_list(offset)?.are_left)
    }

    fn redact_and_list(&self, offset: Offset) -> Result<Copies> {
        let query = format!("?offset={offset}");
        self.connection.json(Method::DELETE, "records", &query, &[])
    }

    fn removed_effects(&self) -> Result<Option<String>> {
        self.effects_for(Offset(0)..Offset(u64::MAX))
    }

    fn effects_for(&self, copied: Range<Offset>) -> Result<Option<String>> {
        let query = format!("?before={}&end={}", copied.start, copied.end);
        let effects: Vec<Value> = self.connection.json(Method::GET, "effects", &query, &[])?;
        Ok((!effects.is_empty()).then(|| json!(effects).to_string()))
    }

    fn adopt_effects(&self, effects: &str) -> Result<()> {
        (self.connection).change(Method::POST, "effects", effects.as_bytes())
    }

    fn exchange_positions(&self, request: &Value) -> Result<Value> {
        let body = request.to_string().into_bytes();
        self.connection.json(Method::POST, "positions", "", &body)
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

    /// Supports only an age limit, which the server measures by its own clock.
    fn enforce_retention_with(&self, retention: &Retention, now_ms: Option<u64>) -> Result<()> {
        match (retention.age_max, retention.bytes_max, now_ms) {
            (Some(age), None, None) => {
                let truncated =
                    self.truncate(&format!("?retain_seconds={}", seconds_at_least(age)));
                truncated.map_err(|error| match error.kind() {
                    ErrorKind::InvalidArgument => {
                        let message = format!(
                            "{error}; if the server is older than this program, upgrade it"
                        );
                        Error::new(error.kind(), message)
                    }
                    _ => error,
                })
            }
            _ => Err(needs_directory()),
        }
    }

    fn retained_from(&self, retention: &Retention, _: Option<u64>) -> Result<Offset> {
        let mut query = "?".to_owned();
        if let Some(bytes) = retention.bytes_max {
            query += &format!("retain_bytes={bytes}&");
        }
        if let Some(age) = retention.age_max {
            query += &format!("retain_seconds={}", seconds_at_least(age));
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

/// Rounds up, so that retention removes no record that is younger than `age`.
fn seconds_at_least(age: Duration) -> u64 {
    age.as_secs()
        .saturating_add((age.subsec_nanos() > 0).into())
}

fn lacking(what: &str) -> Error {
    let message = format!("the server's response has no {what}");
    Error::new(ErrorKind::Io, message)
}

fn needs_directory() -> Error {
    invalid("this operation needs the log's directory; run it on the server")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_is_rounded_up_to_seconds() {
        let ages = [0, 999, 1000, 1001].map(Duration::from_millis);
        assert_eq!(ages.map(seconds_at_least), [0, 1, 1, 2]);
        assert_eq!(seconds_at_least(Duration::MAX), u64::MAX);
    }
}
