//! Lists, creates, configures and deletes the streams of a server.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use proglog::Offset;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use ureq::http::{Method, StatusCode};

use super::{
    address::{Address, STREAMS},
    agent::{RemoteAccess, SILENCE_MAX},
    connection::{Connection, REWRITE_TIMEOUT},
    invalid, lacking,
    subscription::through_outage,
};
use crate::{Copies, Error, ErrorKind, Result};

/// The characters of a name that are escaped in a URL.
pub const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// A server's list of streams, sorted by name.
#[derive(Debug)]
pub struct StreamList {
    connection: Connection,
}

/// Which streams a page has, and what it says about them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listing {
    /// The streams that clients can use.
    Names,
    /// The same, each with its `bytes`.
    Sizes,
    /// The deleted and expired streams whose records are still kept.
    Removed,
}

/// The response of `GET /v1/streams`.
#[derive(Debug, Deserialize)]
pub struct StreamPage {
    /// The streams of this page.
    pub streams: Vec<ListedStream>,
    /// The value to pass as `after` for the next page. `None` on the last page.
    pub next: Option<String>,
    /// The number of streams that are not listed because they cannot be read.
    #[serde(default)]
    pub damaged: u64,
}

/// An entry of a [`StreamPage`].
#[derive(Debug, Deserialize, Serialize)]
pub struct ListedStream {
    /// The stream's name, not percent-encoded.
    pub name: String,
    /// The stream's URL, without credentials.
    #[serde(skip_deserializing)]
    pub url: String,
    /// All other keys of the server's entry.
    #[serde(flatten)]
    pub details: Map<String, Value>,
}

/// The response of `GET /v1/changes`, which `docs/apps/changes.md` describes.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChangedStreams {
    /// Each has the key `stream`, and `removal` if that stream is gone.
    pub changes: Vec<Map<String, Value>>,
    pub cursor: String,
    pub reset: bool,
    pub up_to_date: bool,
}

impl StreamList {
    /// Creates a client for the server at `url`. Sends no request.
    pub fn at(url: &str, access: &RemoteAccess) -> Result<Self> {
        let address = Address::parse(url).ok().filter(|it| it.name.is_empty());
        let address = address.ok_or_else(|| {
            invalid("the argument is not the URL of a server; give http://HOST:PORT, and the start of the names as --prefix")
        })?;
        let connection = Connection::new(address, access)?;
        Ok(Self { connection })
    }

    /// Returns up to `limit` streams whose names begin with `prefix` and sort after `after`. A server without
    /// pagination returns all such streams at once.
    pub fn page(&self, prefix: &str, after: &str, limit: u64) -> Result<StreamPage> {
        self.page_of(Listing::Names, prefix, after, limit)
    }

    /// Like [`StreamList::page`], for any listing.
    pub fn page_of(
        &self,
        listing: Listing,
        prefix: &str,
        after: &str,
        limit: u64,
    ) -> Result<StreamPage> {
        let (route, mut query) = match listing {
            Listing::Names => ("streams", format!("?limit={limit}")),
            Listing::Sizes => ("streams", format!("?limit={limit}&sizes=true")),
            Listing::Removed => ("removed", format!("?limit={limit}")),
        };
        for (key, name) in [("prefix", prefix), ("after", after)] {
            if !name.is_empty() {
                query += &format!("&{key}={}", utf8_percent_encode(name, ESCAPED));
            }
        }
        let mut page: StreamPage = self.connection.json(Method::GET, route, &query, &[])?;
        // Fail if `next` does not advance: an HTTP cache that ignores the query would repeat one page forever.
        if page.next.as_deref().is_some_and(|next| next <= after) {
            return Err(lacking("page after the previous one"));
        }
        for stream in &mut page.streams {
            let name = utf8_percent_encode(&stream.name, ESCAPED);
            stream.url = format!("{}{STREAMS}{name}", self.connection.server);
        }
        Ok(page)
    }

    /// Waits up to 20 seconds for changes to the streams whose names begin with `prefix`. Once there is a cursor, retries for
    /// a while after any failure but refused rights.
    pub fn changes(&self, prefix: &str, cursor: Option<&str>) -> Result<ChangedStreams> {
        let [prefix, since] =
            [prefix, cursor.unwrap_or("")].map(|it| utf8_percent_encode(it, ESCAPED));
        let query = format!("?live=long-poll&prefix={prefix}&since={since}");
        let ask = || match self.connection.json(Method::GET, "changes", &query, &[]) {
            Err(error)
                if cursor.is_some()
                    && !error.may_pass()
                    && !matches!(error.status(), Some(401 | 403)) =>
            {
                Err(Error::new(ErrorKind::Unavailable, error.to_string()))
            }
            answer => answer,
        };
        through_outage(ask, || cursor.is_some())
    }
}

/// The settings of a new stream. Each is sent as an HTTP header, described in `docs/apps/`.
#[derive(Debug, Default)]
pub struct StreamSettings {
    /// `Content-Type`. The default is the type of a fork's source, or `application/octet-stream`.
    pub content_type: Option<String>,
    /// `Stream-TTL`.
    pub ttl_seconds: Option<u64>,
    /// `Stream-Expires-At`, in the format of RFC 3339.
    pub expires_at: Option<String>,
    /// `Stream-Retain-Bytes`.
    pub retain_bytes: Option<u64>,
    /// `Stream-Retain-Seconds`.
    pub retain_seconds: Option<u64>,
    /// `Stream-Compact: key`.
    pub compacts: bool,
    /// `Stream-Tombstone-Seconds`.
    pub tombstone_seconds: Option<u64>,
    /// `Stream-Forked-From`: the name of a stream on the same server, or its URL.
    pub forked_from: Option<String>,
    /// `Stream-Fork-Offset`: the fork inherits the source's records below this offset. The server does not check
    /// whether the source was cut or recreated since the offset was read.
    pub fork_offset: Option<Offset>,
    /// `Stream-Fork-Sub-Offset`.
    pub fork_sub_offset: Option<u64>,
    /// `Stream-Closed`.
    pub is_closed: bool,
}

/// A stream on a server. It need not exist.
#[derive(Debug)]
pub struct RemoteStream {
    pub(super) connection: Connection,
}

impl RemoteStream {
    /// Creates a client for the stream at `url`. Sends no request.
    pub fn at(url: &str, access: &RemoteAccess) -> Result<Self> {
        Connection::new(stream_address(url)?, access).map(|connection| Self { connection })
    }

    /// Returns the stream's name, percent-decoded.
    #[must_use]
    pub fn name(&self) -> Cow<'_, str> {
        percent_decode_str(&self.connection.name[1..]).decode_utf8_lossy()
    }

    /// Creates the stream. Returns `false` if it already exists with the same settings.
    pub fn create(&self, settings: &StreamSettings) -> Result<bool> {
        let (connection, headers) = (&self.connection, self.headers_for(settings)?);
        // Allow a fork more time, because the server copies records before it responds.
        let silence_max = match settings.forked_from {
            Some(_) => REWRITE_TIMEOUT,
            None => SILENCE_MAX,
        };
        let answer = connection.send(Method::PUT, "stream", "", &headers, &[], silence_max)?;
        if !answer.headers().contains_key("stream-next-offset") {
            return Err(connection.foreign(answer.status()));
        }
        Ok(answer.status() == StatusCode::CREATED)
    }

    /// Returns the stream's `Stream-Tombstone-Seconds`.
    pub fn tombstone_seconds(&self) -> Result<Option<u64>> {
        let head = self
            .connection
            .send(Method::HEAD, "stream", "", &[], &[], SILENCE_MAX)?;
        let seconds = head.headers().get("stream-tombstone-seconds");
        Ok(seconds.and_then(|it| it.to_str().ok()?.parse().ok()))
    }

    /// Returns the offset at which the stream's summary ends, if it has one.
    pub fn summary_offset(&self) -> Result<Option<Offset>> {
        let removals: Value = self.connection.json(Method::GET, "removals", "", &[])?;
        Ok(removals["summary"]["offset"].as_u64().map(Offset))
    }

    /// Deletes the stream with its records.
    pub fn delete(&self) -> Result<()> {
        self.connection.change(Method::DELETE, "stream", &[])
    }

    /// Changes the stream's retention and expiry, as `PATCH /v1/settings` does. Returns the settings. An empty
    /// patch only reads them, and so does not extend the time to live.
    pub fn configure(&self, patch: &Map<String, Value>) -> Result<Value> {
        if patch.is_empty() {
            return self.connection.json(Method::GET, "settings", "", &[]);
        }
        let body = Value::Object(patch.clone()).to_string();
        (self.connection).json(Method::PATCH, "settings", "", body.as_bytes())
    }

    /// Brings back the stream of this name that was removed last, or at `removed_ms`. Returns its settings.
    pub fn undelete(&self, removed_ms: Option<u64>) -> Result<Value> {
        let query = removed_ms.map(|it| format!("?removed_ms={it}"));
        (self.connection).json(Method::POST, "removed", &query.unwrap_or_default(), &[])
    }

    /// Redacts a record, also if the stream is removed but still kept. With `keeps_state`, fails with
    /// [`ErrorKind::Conflict`] rather than withdraw a summary whose records are gone.
    pub fn redact(&self, offset: Offset, keeps_state: bool) -> Result<Copies> {
        let query = format!("?offset={offset}&keep_state={keeps_state}");
        (self.connection).json(Method::DELETE, "records", &query, &[])
    }

    /// Removes the records above `last`, even if that withdraws a summary whose records are gone.
    pub fn truncate_losing_state(&self, last: Offset) -> Result<()> {
        let query = format!("?after={last}&keep_state=false");
        let removed = self.connection.json(Method::DELETE, "records", &query, &[]);
        removed.map(|_: Value| ())
    }

    /// Erases the records of all removed streams of this name.
    pub fn erase_removed(&self) -> Result<()> {
        self.connection.change(Method::DELETE, "removed", &[])
    }

    /// Returns the directories of the server's removed streams whose names are unknown, so that no request erases them.
    /// Only an admin of all streams sees any.
    pub fn nameless_removals(&self) -> Result<Vec<String>> {
        let mut server = self.connection.clone();
        server.name = Default::default();
        let page: Value = server.json(Method::GET, "removed", "?limit=1", &[])?;
        Ok(Vec::deserialize(&page["nameless"]).unwrap_or_default())
    }

    fn headers_for(&self, settings: &StreamSettings) -> Result<Vec<(&'static str, String)>> {
        const GROUP: u64 = 10_u64.pow(16);
        let number = |number: Option<u64>| number.map(|it| it.to_string());
        let source = settings.forked_from.as_deref().map(|it| self.path_of(it));
        let cursor = |Offset(offset)| format!("{:016}_{:016}", offset / GROUP, offset % GROUP);
        let headers = [
            ("content-type", settings.content_type.clone()),
            ("stream-ttl", number(settings.ttl_seconds)),
            ("stream-expires-at", settings.expires_at.clone()),
            ("stream-retain-bytes", number(settings.retain_bytes)),
            ("stream-retain-seconds", number(settings.retain_seconds)),
            ("stream-compact", settings.compacts.then(|| "key".into())),
            (
                "stream-tombstone-seconds",
                number(settings.tombstone_seconds),
            ),
            ("stream-forked-from", source.transpose()?),
            ("stream-fork-offset", settings.fork_offset.map(cursor)),
            ("stream-fork-sub-offset", number(settings.fork_sub_offset)),
            ("stream-closed", settings.is_closed.then(|| "true".into())),
        ];
        let given = |(name, value): (_, Option<String>)| Some((name, value?));
        Ok(headers.into_iter().filter_map(given).collect())
    }

    /// Returns the path of another stream on this server, from its name or its URL.
    fn path_of(&self, stream: &str) -> Result<String> {
        if !stream.contains("://") {
            return Ok(format!("{STREAMS}{}", utf8_percent_encode(stream, ESCAPED)));
        }
        let address = stream_address(stream)?;
        match address.server == self.connection.server {
            true => Ok(format!("{STREAMS}{}", &address.name[1..])),
            false => Err(invalid(
                "a fork must be on the server of its source; to copy a stream elsewhere, export and import it",
            )),
        }
    }
}

fn stream_address(url: &str) -> Result<Address> {
    let address = Address::parse(url).ok().filter(|it| !it.name.is_empty());
    address.ok_or_else(|| {
        invalid("the argument is not the URL of a stream; give http://HOST:PORT/v1/stream/NAME, with %20 for a space")
    })
}
