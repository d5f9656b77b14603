//! Lets the command line manage streams directly in the storage. It acts as one more joined server, or as the server of
//! a directory that has none.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use percent_encoding::{percent_decode_str, utf8_percent_encode};
use proglog::Options;
use proglog_engine::remote::{ESCAPED, ListedStream, Listing, StreamPage, StreamSettings};
use serde_json::{Map, Value, json};

use crate::{
    Error, ErrorKind, Home, Mode, Outcome, Result, ServerError, StreamLimits, Streams,
    home::disk::Guard,
    reserve::Reserve,
    served::Need,
    streams::{
        Changeable, Create, Expiry, ForkFrom, Listed, Ownership, Selection, SettingsChange,
        StreamRetention, is_reserved, joined::Joined, metadata::manifest,
    },
};

/// The streams of joined servers, none of which need be running, or of a stopped server's directory.
pub struct DirectStreams {
    server: Home,
    streams: Streams,
    /// Set for a snapshot. Dropped after `streams`.
    _snapshot: Option<manifest::Relisting>,
    /// The lock of a directory.
    _lock: Option<Guard>,
}

impl DirectStreams {
    /// Connects to the storage. Fails if the log at `/` does not exist, to catch a mistyped location.
    pub fn open(server: Home) -> Result<Self> {
        server.open(Mode::Read, Options::new())?.close()?;
        let Some((disk, path)) = server.disk.as_ref().zip(server.backend.path()) else {
            let streams = Streams::new(Ownership::Joined(join_servers(&server)?));
            return Ok(Self {
                server,
                streams,
                _snapshot: None,
                _lock: None,
            });
        };
        let lock = disk
            .lock_directory(path)
            .map_err(|error| match error.kind() {
                ErrorKind::Locked => Error::new(
                    ErrorKind::Locked,
                    format!("{server} is in use; give its server's URL"),
                ),
                _ => error,
            })?;
        let snapshot = manifest::lacks(&server)?.map(|it| manifest::Relisting(server.clone(), it));
        // Keep the reserve that the server has stored, instead of replacing it.
        let limits = StreamLimits {
            bytes_max: None,
            disk_reserve_bytes: Reserve::stored_bytes(&server),
        };
        let streams = Streams::open_in(server.clone(), Options::new(), limits)?;
        if let Ownership::Sole(sole) = &streams.ownership {
            sole.catalog.is_command.store(true, SeqCst);
            sole.load_forks()?;
        }
        Ok(Self {
            server,
            streams,
            _snapshot: snapshot,
            _lock: Some(lock),
        })
    }

    /// Makes the changes complete. In a directory, empties the journal.
    pub fn close(self) -> Result<()> {
        match self.streams.ownership {
            // Open and close a writer, to flush the notifications for live readers before the program exits.
            Ownership::Joined(_) => self.server.open(Mode::Write, Options::new())?.close(),
            Ownership::Sole(_) => self.streams.close(),
        }
    }

    /// Percent-decodes a stream's name. Returns `None` if the result is not UTF-8.
    pub fn unescape(name: &str) -> Option<String> {
        Some(percent_decode_str(name).decode_utf8().ok()?.into_owned())
    }

    /// Returns a page like that of `GET /v1/streams`. `url_of` turns a percent-encoded stream name into its URL.
    pub fn page(
        &self,
        listing: Listing,
        prefix: &str,
        after: &str,
        limit: u64,
        url_of: impl Fn(&str) -> String,
    ) -> Result<StreamPage> {
        let limit = limit.try_into().unwrap_or(usize::MAX);
        let listed = |name: &str, details: Value| {
            // Escape `/` and `.` too, because empty and `.` components are dropped from a log's name.
            let escaped = utf8_percent_encode(name, const { &ESCAPED.add(b'/').add(b'.') });
            let mut details = details.as_object().cloned().unwrap_or_default();
            details.remove("name");
            ListedStream {
                name: name.to_owned(),
                url: url_of(&escaped.to_string()),
                details,
            }
        };
        let (streams, has_more): (Vec<_>, _) = if listing == Listing::Removed {
            let (kept, has_more) = plain(self.streams.list_kept((prefix, after, limit), |_| true))?;
            (
                kept.iter().map(|it| listed(&it.name, json!(it))).collect(),
                has_more,
            )
        } else {
            let (page, has_more) = plain(self.streams.list(&Selection {
                prefix: prefix.to_owned(),
                after: after.to_owned(),
                delimiter: None,
                limit,
                caller: None,
            }))?;
            let describe = |found: &Listed| {
                let config = &found.0;
                let mut details = json!(config.expiry);
                details["content_type"] = json!(config.content_type);
                if let Some(Ok(bytes)) =
                    (listing == Listing::Sizes).then(|| self.streams.bytes_of(&config.name))
                {
                    details["bytes"] = json!(bytes);
                }
                listed(&config.name, details)
            };
            (page.values().flatten().map(describe).collect(), has_more)
        };
        Ok(StreamPage {
            next: streams
                .last()
                .filter(|_| has_more)
                .map(|it| it.name.clone()),
            streams,
            damaged: self.streams.registry.damaged_count() as u64,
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
            default_retention: (None, None),
            objection: is_reserved(name).then(reserved),
        };
        let created = match &self.streams.ownership {
            Ownership::Sole(sole) => sole.create_with_files(name, create),
            Ownership::Joined(joined) => joined.create_alone(name, &create),
        };
        plain(created).map(|(.., is_new)| is_new)
    }

    /// Deletes a stream with its records.
    pub fn delete(&self, name: &str) -> Result<()> {
        plain(match &self.streams.ownership {
            Ownership::Sole(sole) => sole.delete_alone(name),
            Ownership::Joined(joined) => joined.delete(name, None),
        })
    }

    /// Changes a stream's settings by a JSON merge patch, and returns them.
    pub fn configure(&self, name: &str, patch: &Map<String, Value>) -> Result<Value> {
        let settings = plain(match patch.is_empty() {
            true => self
                .streams
                .get_confirmed(name, Need::end())
                .map(|it| Changeable::of(&it)),
            false => SettingsChange::parse(patch).and_then(|it| self.streams.configure(name, &it)),
        })?;
        Ok(json!(settings))
    }

    /// Brings back the stream of this name that was removed at `removed_ms`, or last. Returns its settings.
    pub fn undelete(&self, name: &str, removed_ms: Option<u64>) -> Result<Value> {
        let stream = plain(self.streams.undelete(name, removed_ms))?;
        Ok(json!(Changeable::of(&stream)))
    }

    /// Gives up the streams and files that have vanished from a directory.
    pub fn accept_losses(&self) -> Result<()> {
        match &self.streams.ownership {
            Ownership::Sole(sole) => plain(sole.accept_losses()),
            Ownership::Joined(_) => Ok(()),
        }
    }

    /// Erases the records of all removed streams of this name.
    pub fn erase_removed(&self, name: &str) -> Result<()> {
        plain(self.streams.erase_kept(name))
    }
}

/// Joins the servers. Unlike a real server, does not take over the home, so a mirror can keep writing to it.
pub(super) fn join_servers(server: &Home) -> Result<Arc<Joined>> {
    let server = server.to_joined()?;
    server.check_finished()?;
    Joined::join(server, Options::new(), StreamLimits::default()).map(Arc::new)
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
