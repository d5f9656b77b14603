//! Lets the command line manage streams directly in the storage. It acts as one more joined server, or as the server of
//! a directory that has none.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use percent_encoding::utf8_percent_encode;
use proglog::{
    Offset, Options,
    maintain::{Compacted, Compaction},
};
use proglog_engine::{
    home::STREAMS,
    remote::{ESCAPED, ListedStream, Listing, StreamPage, StreamSettings},
};
use serde_json::{Map, Value, json};

use super::{offline::Truncation, read_only::ReadOnlyDisk};
use crate::{
    Copies, Engine, Error, ErrorKind, Home, Mode, Outcome, Result, ServerError, StreamLimits,
    Streams,
    limits::reserve::Reserve,
    log::{Change, Need, ServedLog, Unreadable, intact::store_bytes},
    metadata::{
        config::{Expiry, StreamRetention, home_of, is_reserved},
        manifest, summary,
    },
    remove_unpacked,
    storage::{
        files::CATALOG_FILE,
        home::{directory_name, disk::Guard, is_hashed, until_won},
    },
    streams::{
        Changeable, CopiedState, Create, ForkFrom, Listed, Ownership, RedactionTerms, Selection,
        SettingsChange, Standalone, Stream, adopt_effects, clustered::Clustered,
    },
    tools::{journal::check_server, verify::DISK},
};

/// The streams of joined servers, none of which need be running, or of a stopped server's directory.
///
/// Each method takes the same steps as a request. Where a name is optional, `None` is the log at `/` of joined servers.
pub struct DirectStreams {
    server: Home,
    mode: Mode,
    streams: Streams,
    /// Whether the directory had streams but no catalog, like the destination of a mirror.
    is_copy: bool,
    /// Set for a snapshot. Dropped after `streams`.
    _snapshot: Option<manifest::Relisting>,
    /// The lock of a directory.
    _lock: Option<Guard>,
}

impl DirectStreams {
    /// Connects to the storage. With [`Mode::Read`], no file of a directory is changed, unless a killed server has
    /// left entries in its journal. Those are first written to their streams.
    pub fn open(server: Home, mode: Mode) -> Result<Self> {
        server.check_finished()?;
        let (mut lock, mut snapshot, mut is_copy) = (None, None, false);
        let streams = if let Some((disk, path)) = server.disk.as_ref().zip(server.backend.path()) {
            let in_use = |error: Error| match error.kind() {
                ErrorKind::Locked => {
                    let message = format!(
                        "{server} is in use; give its server's URL, or stop the server and run `proglog checkpoint {server}`"
                    );
                    Error::new(ErrorKind::Locked, message)
                }
                _ => error,
            };
            lock = Some(disk.lock_directory(path).map_err(in_use)?);
            is_copy = path.join(STREAMS).exists() && !path.join(CATALOG_FILE).exists();
            if mode == Mode::Write {
                crate::storage::foreign::require_no_store(&**disk, path)?;
                // A redaction would not reach that copy.
                remove_unpacked(path)?;
                snapshot = manifest::Relisting::begin(&server)?;
                open_directory(server.clone())?
            } else {
                if check_server(path).is_err() {
                    // Deletions and forecasts need current files. Ignore errors: the entries are then replayed in memory.
                    let _ = Standalone::empty_journal(
                        server.clone(),
                        Options::new(),
                        Unreadable::Refuse,
                    );
                }
                open_directory(Home::on_disk(Arc::new(ReadOnlyDisk(DISK)), path.to_owned()))?
            }
        } else {
            // Unlike a real server, do not take over the home, so that a mirror can keep writing to it.
            let joined =
                Clustered::join(server.to_joined()?, Options::new(), StreamLimits::default())?;
            Streams::new(Ownership::Clustered(Arc::new(joined)))
        };
        Ok(Self {
            server,
            mode,
            streams,
            is_copy,
            _snapshot: snapshot,
            _lock: lock,
        })
    }

    /// Makes the changes complete. In a directory, empties the journal.
    pub fn close(self) -> Result<()> {
        match self.streams.ownership {
            _ if self.mode == Mode::Read => Ok(()),
            // Open and close a writer, to flush the notifications for live readers before the program exits.
            Ownership::Clustered(_) => self.server.open(Mode::Write, Options::new())?.close(),
            // A mirror does not update a catalog, so its later removals would look like losses.
            _ if self.is_copy => self
                .streams
                .close()
                .and(self.server.backend.remove(CATALOG_FILE)),
            Ownership::Standalone(_) => self.streams.close(),
        }
    }

    /// Runs `work`, and then closes the streams, even if it has failed.
    pub fn close_after<T>(self, work: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        let (done, closed) = (work(&self), self.close());
        done.and_then(|done| closed.map(|()| done))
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
            // Prefer the directory's real name: a stray log may be at any other spelling.
            let real = self
                .server
                .backend
                .path()
                .and(directory_name(name))
                .filter(|it| !is_hashed(it));
            let mut details = details.as_object().cloned().unwrap_or_default();
            details.remove("name");
            ListedStream {
                name: name.to_owned(),
                url: url_of(&real.unwrap_or_else(|| escaped.to_string())),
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
                    (listing == Listing::Sizes).then(|| self.bytes_of(&config.name))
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

    /// Returns a stream's size. Avoids loading it from a shared storage, because that starts a copy's time to live.
    fn bytes_of(&self, name: &str) -> Result<u64> {
        if self.server.backend.path().is_some() {
            return plain(self.streams.bytes_of(name));
        }
        let home = home_of(&self.server, name)?;
        let records = store_bytes(&*home.open(Mode::Read, Options::new().as_stored())?)?;
        Ok(records + summary::describe(&home)?.map_or(0, |it| it.bytes))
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
            Ownership::Standalone(standalone) => standalone.create_with_files(name, create),
            Ownership::Clustered(joined) => joined.create_alone(name, &create),
        };
        plain(created).map(|(.., is_new)| is_new)
    }

    /// Deletes a stream with its records.
    pub fn delete(&self, name: &str) -> Result<()> {
        plain(match &self.streams.ownership {
            Ownership::Standalone(standalone) => standalone.lifecycle.delete_alone(name),
            Ownership::Clustered(joined) => joined.delete(name, None),
        })
    }

    /// Changes a stream's settings by a JSON merge patch, and returns them.
    pub fn configure(&self, name: &str, patch: &Map<String, Value>) -> Result<Value> {
        let settings = plain(match patch.is_empty() {
            true => self.get(name).map(|it| Changeable::of(&it)),
            false => {
                SettingsChange::parse(patch).and_then(|it| self.streams.configure(name, &it, None))
            }
        })?;
        Ok(json!(settings))
    }

    /// Brings back the stream of this name that was removed at `removed_ms`, or last. Returns its settings.
    pub fn undelete(&self, name: &str, removed_ms: Option<u64>) -> Result<Value> {
        let stream = plain(self.streams.undelete(name, removed_ms))?;
        Ok(json!(Changeable::of(&stream)))
    }

    /// Gives up the streams and files that have vanished from a directory.
    pub(crate) fn accept_losses(&self) -> Result<()> {
        match &self.streams.ownership {
            Ownership::Standalone(standalone) => plain(standalone.loader.accept_losses()),
            Ownership::Clustered(_) => Ok(()),
        }
    }

    /// Erases the records of all removed streams of this name.
    pub fn erase_removed(&self, name: &str) -> Result<()> {
        plain(self.streams.erase_kept(name))
    }

    /// Returns the directories of the removed streams whose names are unknown.
    pub fn nameless_removals(&self) -> Result<Vec<String>> {
        plain(self.streams.nameless_removals())
    }

    /// Removes records from the beginning or the end of a log.
    pub fn truncate(&self, name: Option<&str>, truncation: Truncation) -> Result<()> {
        let change = match truncation {
            Truncation::Before(before) | Truncation::Expired { before, .. } => {
                Change::RemoveBefore(before)
            }
            Truncation::After(offset) => Change::CutAfter(offset),
        };
        plain(self.mutate(name, change, |it| truncation.apply(it)))
    }

    /// Keeps only the latest record of each key.
    pub fn compact(&self, name: Option<&str>, compaction: &Compaction) -> Result<Compacted> {
        plain(match name {
            Some(name) => plain(self.get(name))?
                .compact(compaction, None)
                .map(Option::unwrap_or_default),
            None => self.mutate(None, Change::Compact, |it| it.compact(compaction)),
        })
    }

    /// Erases a record from a stream, which may be removed, and from its forks. With `keeps_state`, fails with
    /// [`ErrorKind::Conflict`] rather than withdraw a summary whose records are gone.
    pub fn redact(&self, name: Option<&str>, offset: Offset, keeps_state: bool) -> Result<Copies> {
        let Some(name) = name else {
            return plain(self.mutate(None, Change::Redact(offset), |it| {
                it.redact_and_list(offset)
            }));
        };
        let stream = plain(self.get(name).or_else(
            |error| match self.streams.registry.cached(name) {
                _ if !is_absence(&error) => Err(error),
                Some(ended) => Ok(ended),
                None => self.streams.last_kept(name)?.ok_or(error),
            },
        ))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        let runtime = runtime.map_err(|it| Error::new(ErrorKind::Io, it.to_string()))?;
        let terms = RedactionTerms {
            keeps_state,
            ends: None,
        };
        plain(runtime.block_on(self.streams.redact(stream, offset, terms, None)))
    }

    /// Like [`Engine::adopt_effects`].
    pub fn adopt_effects(&self, name: Option<&str>, json: &str) -> Result<()> {
        let (state, (log, stream)) = (CopiedState::parse(json.as_bytes())?, plain(self.log(name))?);
        plain(adopt_effects(&log, stream.as_deref(), &state, None))
    }

    /// Loads a log. If a database has lost commits, this starts a new incarnation of the stream, so that clients can
    /// detect that offsets are reused.
    pub fn load(&self, name: Option<&str>) -> Result<()> {
        plain(self.log(name)).map(drop)
    }

    /// Returns whether a stream is missing, deleted or expired.
    pub(super) fn lacks(&self, name: &str) -> bool {
        self.get(name).is_err_and(|it| is_absence(&it))
    }

    fn get(&self, name: &str) -> Outcome<Arc<Stream>> {
        self.streams.get_confirmed(name, Need::end())
    }

    fn log(&self, name: Option<&str>) -> Outcome<(Arc<ServedLog>, Option<Arc<Stream>>)> {
        if let Some(name) = name {
            return self.get(name).map(|it| (it.log(), Some(it)));
        }
        let root = self.streams.home().open(Mode::Write, Options::new())?;
        Ok((self.streams.serve_root(Arc::new(root)), None))
    }

    fn mutate<T: Default>(
        &self,
        name: Option<&str>,
        change: Change,
        apply: impl Fn(&dyn Engine) -> Result<T>,
    ) -> Outcome<T> {
        let (log, _stream) = self.log(name)?;
        until_won(|| log.mutate(change, &apply)).map(Option::unwrap_or_default)
    }
}

/// Starts the server of a directory that the caller has locked.
fn open_directory(server: Home) -> Result<Streams> {
    // Keep the reserve that the server has stored, instead of replacing it.
    let limits = StreamLimits {
        bytes_max: None,
        disk_reserve_bytes: Reserve::stored_bytes(&server),
    };
    let streams = Streams::open_in(server, Options::new(), limits)?;
    if let Ownership::Standalone(standalone) = &streams.ownership {
        standalone.catalog.is_command.store(true, SeqCst);
        standalone.loader.load_forks()?;
    }
    Ok(streams)
}

fn is_absence(error: &ServerError) -> bool {
    matches!(error, ServerError::NoSuchStream | ServerError::Deleted)
}

/// Converts a [`ServerError`] to an [`Error`] for the command line.
fn plain<T>(outcome: Outcome<T>) -> Result<T> {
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
            _ if error.status_and_kind() == (409, "conflict") => ErrorKind::Conflict,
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
