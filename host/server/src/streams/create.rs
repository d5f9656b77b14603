//! The steps of creating a stream or a fork that are the same in both modes.

use std::{
    sync::{Arc, MutexGuard},
    time::Duration,
};

use proglog::{Durability, Header, NewRecord, Offset, Record, format::Frames};
use proglog_engine::{
    joined::Edition,
    numbers::Life,
    wire::{USER_HEADER, user_of},
};

use super::{Settings, Stream, accounts::Usage};
use crate::{
    Engine, Home, Outcome, Result, ServerError,
    copy::copy_portion,
    log::{Bounds, Cursor, Messages, Read, Scope, Start, Stored, check_edition, read_chunk},
    metadata::{
        checkpoint::Checkpoint,
        config::{Config, Expiry, Fork, OwnerKey, StreamRetention, media_type},
        state::{Effect, HEADERS},
    },
    metrics::METRICS,
};

const ANY_BYTES: &str = "application/octet-stream";
/// Up to this many inherited records, a fork always scans them for producers on first use. Beyond that, it skips the
/// scan if its source has no record producers.
const SEARCHED_RECORDS_MAX: u64 = 1000;

/// A request to create a stream.
#[derive(Clone)]
pub(crate) struct Create {
    /// If `None`, a fork gets the type of its source, and any other stream gets `application/octet-stream`.
    pub(crate) content_type: Option<String>,
    pub(crate) expiry: Expiry,
    pub(crate) retention: StreamRetention,
    /// The server's limits in bytes and in seconds, for those that `retention` leaves out.
    pub(crate) default_retention: (Option<u64>, Option<u64>),
    pub(crate) fork: Option<ForkFrom>,
    pub(crate) messages: Messages,
    pub(crate) is_closed: bool,
    pub(crate) owner: Option<OwnerKey>,
    /// Set if the backend's check did not accept the request. Returned unless the stream already exists.
    pub(crate) objection: Option<ServerError>,
}

impl Create {
    /// Returns the requested configuration. The caller adds the first life and any settings that a fork inherits.
    pub(super) fn config(&self, name: &str) -> Config {
        let mut config = Config::new(name, self.content_type.as_deref().unwrap_or(ANY_BYTES));
        config.expiry = self.expiry.clone();
        config.retention = self.retention.clone();
        let (bytes, seconds) = self.default_retention;
        config.set_retention(StreamRetention {
            retain_bytes: self.retention.retain_bytes.or(bytes),
            retain_seconds: self.retention.retain_seconds.or(seconds),
            ..self.retention
        });
        config.owner = self.owner.clone();
        config
    }

    /// Returns a fork's source, which `get` looks up. First fails if the backend has objected.
    pub(super) fn source(
        &self,
        get: impl FnOnce(&str) -> Outcome<Arc<Stream>>,
    ) -> Outcome<Option<Arc<Stream>>> {
        self.objection.clone().map_or(Ok(()), Err)?;
        match self.fork.as_ref().map(|it| get(&it.name)) {
            Some(Err(ServerError::Deleted)) => {
                let message = "the source was deleted; fork one of its forks instead";
                Err(ServerError::protocol(409, "deleted", message))
            }
            source => source.transpose(),
        }
    }
}

#[derive(Clone)]
pub(crate) struct ForkFrom {
    pub(crate) name: String,
    /// `None` for the end of the source.
    pub(crate) cursor: Option<Cursor>,
    pub(crate) sub_offset: u64,
}

/// A stream, its bounds, and whether it is new.
pub(super) type Created = (Arc<Stream>, Bounds, bool);

/// A stream that is about to be stored. Its methods are the steps, in their order.
pub(super) struct Draft<'a> {
    settings: &'a Settings,
    pub(super) config: Config,
    /// A fork's source, and the edition that the fork copies.
    source: Option<(&'a Stream, Edition)>,
    _no_cut: Option<MutexGuard<'a, ()>>,
    /// The messages that a fork's sub-offset selects.
    inherited_part: Messages,
    /// The request's messages. A closed stream without any has a record that marks its end.
    pub(super) messages: Messages,
    /// The offset after the last message.
    end: Offset,
    is_closed: bool,
}

impl<'a> Draft<'a> {
    pub(super) fn new(
        settings: &'a Settings,
        name: &str,
        create: Create,
        source: Option<&'a Stream>,
    ) -> Outcome<Self> {
        let no_cut = source.map(|it| it.borrow_log().pause_maintenance());
        let edition = source.map(|it| it.log().inspect(|_, bounds| Ok(bounds.edition)));
        let source = source.zip(edition.transpose()?);
        let (mut config, mut inherited_part) = (create.config(name), Messages::default());
        if let Some(((source, _), from)) = source.zip(create.fork) {
            let inherited = &source.config.content_type;
            config.content_type = create.content_type.unwrap_or_else(|| inherited.clone());
            if media_type(&config.content_type) != media_type(inherited) {
                return Err(ServerError::ContentType(inherited.clone()));
            }
            inherited_part = inherit(&mut config, source, from)?;
        }
        Ok(Self {
            end: (config.sub_offsets().end).plus(create.messages.count() as u64),
            messages: first_request(create.messages, create.is_closed),
            is_closed: create.is_closed,
            _no_cut: no_cut,
            settings,
            config,
            source,
            inherited_part,
        })
    }

    /// Charges the stream to its owner. Fails if it would exceed a limit.
    pub(super) fn reserve(&mut self) -> Outcome<Option<Arc<Usage>>> {
        self.settings.check_size(self.messages.bytes())?;
        let inherited =
            (self.source).map_or(Ok(0), |it| bytes_below(it.0, self.config.own_start()))?;
        let bytes = inherited + self.inherited_part.bytes() + self.messages.bytes();
        self.settings.accounts.reserve(&mut self.config, bytes)
    }

    pub(super) fn begin_life(&mut self, life: Life) {
        let config = &mut self.config;
        if let Some(fork) = config.fork.as_mut().filter(|it| it.sub_offset > 0) {
            fork.sub_offset_lives = Some((life, config.lives.cursor(fork.offset.next()).life));
        }
        config.lives.begin(life, config.own_start());
    }

    /// Copies the records, the redactions and the summary that a fork inherits.
    pub(super) fn write_inherited(&self, home: &Home) -> Outcome<()> {
        let Some((source, edition)) = self.source else {
            return Ok(());
        };
        let (log, own) = (source.log(), self.config.own_start());
        let is_plain = own.0 > SEARCHED_RECORDS_MAX
            && log.with_state(|it| it.record_producers().next().is_none())?;
        log.inspect(|engine, bounds| {
            self.copy(source, engine, home)?;
            // Fail if the source was rewritten during the copy. Later redactions find this fork in the fork list.
            check_edition(engine, edition)?;
            Checkpoint::bequeath(bounds.redacted.below(own), is_plain.then_some(own), home)?;
            source.bequeath_summary(&bounds, own, home)
        })
    }

    /// Copies the source's records below the fork offset into the fork's home. On a file system, both logs share the
    /// store files of sealed segments.
    fn copy(&self, source: &Stream, engine: &dyn Engine, home: &Home) -> Outcome<()> {
        let (lowest, end) = (engine.lowest_offset()?, self.config.own_start());
        // A fork must begin at a readable offset. Retention may have removed it since the request arrived.
        let source_end = source.log().known_bounds().map_or(lowest, |it| it.end());
        if end < lowest.min(source_end) {
            let offsets = lowest.min(source_end)..source_end;
            return Err(ServerError::Removed { offsets });
        }
        // Flush first: the fork may include buffered records, which are not in any file yet.
        if engine.durable_offset()? < end {
            source.log().flush()?;
        }
        if lowest < end {
            let from = &source.file.home().backend;
            from.snapshot_to(&*home.backend).transpose()?;
        }
        let copy = self.settings.open(home, &self.config, lowest.min(end))?;
        if copy.next_offset()? > end {
            copy.truncate_after(Offset(end.0 - 1))?;
        }
        while copy.next_offset()? < end {
            copy_portion(engine, &*copy, end)?;
            home.joined().map_or(Ok(()), |it| it.renew())?;
        }
        Ok(copy.close()?)
    }

    /// Appends the stream's own messages, and writes its configuration.
    pub(super) fn write_own(&self, home: &Home) -> Outcome<()> {
        let engine = self.settings.open(home, &self.config, Offset(0))?;
        let requests = [&self.inherited_part, &self.messages];
        for request in requests.iter().filter(|it| it.count() > 0) {
            let records = Vec::from_iter(request.records());
            engine.append_batch_with(&records, Durability::Synced.into())?;
            METRICS.appended(&records);
        }
        engine.close()?;
        Ok(self.config.write(home)?)
    }

    pub(super) fn bounds(&self) -> Bounds {
        let mut bounds = Bounds::default();
        bounds.next = self.end;
        bounds.closed_at = self.is_closed.then_some(self.end);
        bounds.lives = Arc::new(self.config.lives.clone());
        bounds
    }
}

/// Estimates the size of a stream's records and summary below an offset.
fn bytes_below(stream: &Stream, end: Offset) -> Outcome<u64> {
    let (segments, summary) =
        (stream.log()).inspect(|engine, it| Ok((engine.segments()?, it.summary)))?;
    let summary = summary
        .filter(|it| !it.covers(end))
        .map_or(0, |it| it.bytes);
    let bytes = segments.iter().filter(|it| it.base < end).map(|it| {
        let (below, all) = (end.min(it.next).0 - it.base.0, it.next.0 - it.base.0);
        u128::from(it.store_bytes) * u128::from(below) / u128::from(all.max(1))
    });
    Ok(u64::try_from(bytes.sum::<u128>() + u128::from(summary)).unwrap_or(u64::MAX))
}

/// Returns the request that appends a new stream's messages.
pub(super) fn first_request(messages: Messages, closes: bool) -> Messages {
    messages.with_effect(Effect {
        closes,
        ..Effect::default()
    })
}

/// Returns the bounds of an existing stream. Fails unless it is the stream that `create` asks for.
pub(super) fn bounds_if_like(stream: &Stream, create: &Create) -> Outcome<Bounds> {
    let bounds = is_like(&stream.current(), create).then(|| stream.log().current_bounds());
    let bounds = bounds.transpose()?;
    (bounds.filter(|it| it.closed_at.is_some() == create.is_closed)).ok_or(ServerError::Exists)
}

/// Returns whether the settings in `create` match the existing stream's `config`.
fn is_like(config: &Config, create: &Create) -> bool {
    let is_same_fork = match (&config.fork, &create.fork) {
        (Some(own), Some(wanted)) => {
            own.from == wanted.name
                && own.sub_offset == wanted.sub_offset
                && wanted.cursor.is_none_or(|it| it.offset == own.offset)
        }
        (own, wanted) => own.is_none() && wanted.is_none(),
    };
    let is_fork = config.fork.is_some();
    // A fork has the type and the expiry of its source, unless it asks for others.
    let default_type = if is_fork {
        &config.content_type
    } else {
        ANY_BYTES
    };
    let content_type = create.content_type.as_deref().unwrap_or(default_type);
    is_same_fork
        && (create.expiry == config.expiry || is_fork && create.expiry == Expiry::default())
        && (create.retention == config.retention
            || Some(&create.retention) == config.created_retention.as_deref())
        && media_type(content_type) == media_type(&config.content_type)
}

/// Turns `config` into the configuration of a fork of `source`. Returns the messages that the sub-offset selects: a
/// prefix of the message at the fork offset or, for a JSON stream, the first values of the request at that offset.
fn inherit(config: &mut Config, source: &Stream, from: ForkFrom) -> Outcome<Messages> {
    let bounds = source.log().inspect(|_, bounds| Ok(bounds))?;
    let (name, sub_offset) = (from.name, from.sub_offset);
    let cursor = (from.cursor.filter(|&it| !bounds.is_end(it))).unwrap_or(bounds.end().into());
    if cursor.offset > bounds.end() || !bounds.lives.has(cursor) {
        return Err(ServerError::invalid(format!(
            "Stream-Fork-Offset is not an offset of {name:?}; use an offset returned by a read"
        )));
    }
    let offsets = bounds.lowest.min(bounds.end())..bounds.end();
    if cursor.offset < offsets.start {
        return Err(ServerError::Removed { offsets });
    }
    config.fork = Some(Box::new(Fork {
        from: name,
        id: source.config.id,
        offset: cursor.offset,
        sub_offset,
        sub_offset_lives: None,
    }));
    config.lives.clone_from(&bounds.lives);
    if config.expiry == Expiry::default() {
        config.expiry = source.current().expiry.clone();
    }
    let too_high = || {
        ServerError::invalid(
            "Stream-Fork-Sub-Offset is beyond the end of the message at the fork offset; give a lower one",
        )
    };
    let wanted = usize::try_from(sub_offset).map_err(|_| too_high())?;
    let mut messages = Messages::default();
    while messages.count() < wanted {
        let offset = cursor.offset.plus(messages.count() as u64);
        if offset >= offsets.end {
            return Err(too_high());
        }
        // Refuse a gap or a tombstone: it is unknown whether the client's sub-offset counts it.
        let read = Read {
            start: Start::At(offset.into()),
            scope: Scope::OneRecord,
            bytes_max: 1,
            wait: Duration::ZERO,
        };
        let (_, frames) = read_chunk(&source.log(), &read, Stored)?;
        let record = Frames::new(frames)
            .flatten()
            .find(|it| it.offset() == offset)
            .ok_or_else(too_high)?;
        let author = user_of(&record).map(|it| Header::new(USER_HEADER, it));
        // Refuse to span two authors, and so two requests. An imported batch can combine several users' requests.
        if messages.count() > 0 && messages.author != author {
            return Err(too_high());
        }
        messages.author = author;
        if !source.is_json {
            messages.push(record.value().get(..wanted).ok_or_else(too_high)?);
            break;
        }
        if wanted - messages.count() - 1 > record.batch_remaining() as usize {
            return Err(too_high());
        }
        if record.value().is_empty() {
            return Err(ServerError::invalid(format!(
                "Stream-Fork-Sub-Offset includes record {offset}, which is no message; fork at an offset alone"
            )));
        }
        messages.push(record.value());
    }
    Ok(messages)
}

/// Returns an inherited record with its state headers removed, or `None` if it has no state headers. Those headers
/// describe the fork's source, so a copy of the fork must not include them.
pub(crate) fn without_state(record: &Record) -> Result<Option<Record>> {
    if !record.headers().any(|it| HEADERS.contains(&it.0)) {
        return Ok(None);
    }
    let mut headers = Vec::from_iter(record.headers().map(Header::from));
    headers.retain(|it| !HEADERS.contains(&&*it.name));
    let mut plain = NewRecord::new(record.value())
        .key(record.key().unwrap_or_default())
        .headers(&headers);
    plain.timestamp_ms = Some(record.timestamp_ms().unwrap_or_default());
    (plain.appended_ms, plain.producer) = (record.appended_ms(), record.producer());
    Ok(plain.encode_in_place_of(record)?.flatten().next())
}
