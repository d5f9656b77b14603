//! Lets the command line list, create and delete streams directly in the storage, by acting as a joined server.

use percent_encoding::{percent_decode_str, utf8_percent_encode};
use proglog::Options;
use proglog_engine::remote::{ESCAPED, ListedStream, StreamPage, StreamSettings};
use serde_json::json;

use crate::{
    Error, ErrorKind, Home, Mode, Outcome, Result, ServerError, Streams,
    streams::{Config, Create, Expiry, ForkFrom, Selection, StreamRetention, is_reserved},
};

/// The streams of joined servers, none of which need be running.
pub struct DirectStreams {
    server: Home,
    streams: Streams,
}

impl DirectStreams {
    /// Connects to the storage. Fails if the log at `/` does not exist, to catch a mistyped location.
    pub fn open(server: Home) -> Result<Self> {
        server.open(Mode::Read, Options::new())?.close()?;
        let streams = join_servers(&server)?;
        Ok(Self { server, streams })
    }

    /// Percent-decodes a stream's name. Returns `None` if the result is not UTF-8.
    pub fn unescape(name: &str) -> Option<String> {
        Some(percent_decode_str(name).decode_utf8().ok()?.into_owned())
    }

    /// Returns a page like that of `GET /v1/streams`. `url_of` turns a percent-encoded stream name into its URL.
    pub fn page(
        &self,
        prefix: &str,
        after: &str,
        limit: u64,
        url_of: impl Fn(&str) -> String,
    ) -> Result<StreamPage> {
        let (page, has_more) = plain(self.streams.list(&Selection {
            prefix: prefix.to_owned(),
            after: after.to_owned(),
            delimiter: None,
            limit: limit.try_into().unwrap_or(usize::MAX),
            caller: None,
        }))?;
        let describe = |config: &Config| {
            let mut details = json!(config.expiry)
                .as_object()
                .cloned()
                .unwrap_or_default();
            details.insert("content_type".to_owned(), json!(config.content_type));
            // Escape `/` and `.` too, because empty and `.` components are dropped from a log's name.
            let escaped = utf8_percent_encode(&config.name, const { &ESCAPED.add(b'/').add(b'.') });
            ListedStream {
                name: config.name.clone(),
                url: url_of(&escaped.to_string()),
                details,
            }
        };
        Ok(StreamPage {
            streams: page.values().flatten().map(|it| describe(it)).collect(),
            next: page.into_keys().next_back().filter(|_| has_more),
            damaged: self.streams.damaged_count() as u64,
        })
    }

    /// Creates a stream without an owner. Returns `false` if it exists with these settings.
    pub fn create(&self, name: &str, settings: StreamSettings) -> Result<bool> {
        let tombstone_seconds = settings
            .tombstone_seconds
            .unwrap_or(StreamRetention::TOMBSTONE_SECONDS_DEFAULT);
        let reserved = || ServerError::invalid("names below __ds are reserved; choose another");
        let create = Create {
            content_type: settings.content_type,
            expiry: Expiry {
                ttl_seconds: settings.ttl_seconds,
                expires_at: settings.expires_at,
            },
            retention: StreamRetention {
                retain_bytes: settings.retain_bytes,
                retain_seconds: settings.retain_seconds,
                compact_tombstone_seconds: settings.compacts.then_some(tombstone_seconds),
            },
            fork: settings.forked_from.map(|name| ForkFrom {
                name,
                cursor: settings.fork_offset.map(Into::into),
                sub_offset: settings.fork_sub_offset.unwrap_or(0),
            }),
            messages: Default::default(),
            is_closed: settings.is_closed,
            owner: None,
            objection: is_reserved(name).then(reserved),
        };
        plain(self.streams.create_with_files(name, create)).map(|(.., is_new)| is_new)
    }

    /// Deletes a stream with its records.
    pub fn delete(&self, name: &str) -> Result<()> {
        plain(self.streams.delete_joined(name, None))?;
        // Open and close a writer, to flush the notifications for live readers before the program exits.
        self.server.open(Mode::Write, Options::new())?.close()
    }
}

/// Joins the servers. Unlike a real server, does not take over the home, so a mirror can keep writing to it.
pub(super) fn join_servers(server: &Home) -> Result<Streams> {
    let server = server.to_joined()?;
    server.check_finished()?;
    super::joined::join(&server)?;
    Ok(Streams::unloaded(
        server,
        Options::new(),
        Default::default(),
        Default::default(),
    ))
}

/// Converts a [`ServerError`] to an [`Error`] for the command line.
pub(super) fn plain<T>(outcome: Outcome<T>) -> Result<T> {
    outcome.map_err(|error| {
        let kind = match error {
            ServerError::Log(error)
            | ServerError::NoSuchRecord { error, .. }
            | ServerError::Damaged { error, .. } => return error,
            ServerError::NoSuchStream => {
                let message = "the stream does not exist; `proglog list` shows those that do";
                return Error::new(ErrorKind::NotFound, message);
            }
            ServerError::Deleted => ErrorKind::NotFound,
            ServerError::Invalid(_) => ErrorKind::InvalidArgument,
            ServerError::UnknownOffset { .. } => ErrorKind::OffsetOutOfRange,
            ServerError::Busy | ServerError::Leaving(_) | ServerError::Bug => {
                ErrorKind::Unavailable
            }
            _ => ErrorKind::Refused,
        };
        Error::new(kind, error.to_string())
    })
}
