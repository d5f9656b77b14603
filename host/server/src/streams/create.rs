//! Creates streams and forks.

use std::{
    iter,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use proglog::{
    AppendOptions, Clock, Durability, Frame, Frames, Header, LogEnd, NewRecord, Offset, Options,
    Record, Sequencer,
};
use proglog_engine::{
    catalog::LIFE_MAX,
    joined::{Edition, lost_race},
    wire::{USER_HEADER, user_of},
};
use tokio::sync::Semaphore;

use super::{
    Config, Expiry, OwnerKey, Stream, StreamRetention, Streams,
    joined::{add_fork, binding},
    metadata::{
        checkpoint::Checkpoint,
        config::{Fork, home_of, media_type},
    },
    policy::as_race,
    sole::catalog::Stage,
    stream::Origin,
};
use crate::{
    Engine, ErrorKind, Home, Outcome, Result, ServerError, WriteRules, blocking,
    budget::Share,
    copy::copy_portion,
    home::until_won,
    metrics::METRICS,
    served::{Bounds, Cursor, Messages, Need, Read, Scope, Start, Stored, check_edition},
    state::Effect,
    tenant::{self, Work},
};

const ANY_BYTES: &str = "application/octet-stream";
/// A creation with more message bytes than this bypasses the journal, to avoid copying them.
const COPIED_BYTES_MAX: u64 = 64 << 10;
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
    pub(crate) fork: Option<ForkFrom>,
    pub(crate) messages: Messages,
    pub(crate) is_closed: bool,
    pub(crate) owner: Option<OwnerKey>,
    /// Set if the backend's check did not accept the request. Returned unless the stream already exists.
    pub(crate) objection: Option<ServerError>,
}

impl Create {
    /// Returns the requested configuration. The caller adds the first life and any settings that a fork inherits.
    fn config(&self, name: &str, rules: &WriteRules) -> Config {
        let mut config = Config::new(name, self.content_type.as_deref().unwrap_or(ANY_BYTES));
        config.expiry = self.expiry.clone();
        config.retention = self.retention.clone();
        let (bytes, seconds) = rules.default_retention(name);
        config.set_retention(StreamRetention {
            retain_bytes: self.retention.retain_bytes.or(bytes),
            retain_seconds: self.retention.retain_seconds.or(seconds),
            ..self.retention
        });
        config.owner = self.owner.clone();
        config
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
type Created = (Arc<Stream>, Bounds, bool);

impl Streams {
    /// Creates a stream, or finds an existing stream with the same name and settings. Returns the stream, its bounds,
    /// and whether it is new. Blocking work takes one of `threads`.
    pub(crate) async fn create(
        self: Arc<Self>,
        name: String,
        mut create: Create,
        memory: Share,
        threads: Arc<Semaphore>,
    ) -> Outcome<Created> {
        // Wait for the tenant's turn before claiming names, so that no name stays locked during the wait.
        let turn = blocking::turn(Work::Creation).await?;
        let mut reviewed = None;
        if let Some(owner) = &mut create.owner {
            let wanted = (create.messages.bytes(), create.fork.is_some());
            reviewed = Some(self.review_for_creation(owner, wanted, &threads).await?);
        }
        // Spawn a task that survives a disconnect: a stream that reaches the journal must also be registered.
        let created = tokio::spawn(tenant::scope(tenant::admission(), async move {
            let _held = (memory, turn, reviewed);
            // On a single server, also claim a fork's source, so that it is not removed or redacted meanwhile.
            let source = create.fork.as_ref().filter(|_| !self.is_joined());
            let names = Vec::from_iter(iter::once(&name).chain(source.map(|it| &it.name)));
            let _claim = self.claims.claim(&names).await?;
            let this = Arc::clone(&self);
            match self.create_in_journal(&name, &create).await {
                Ok(Some(created)) => Ok(created),
                Ok(None) => {
                    blocking::run(&threads, move || this.create_with_files(&name, create)).await
                }
                Err(ServerError::Log(error)) if error.kind().leaves_outcome_unknown() => {
                    // Void the creation, which may be in the journal. Until then the stream counts as being deleted.
                    let void = move || {
                        this.void_entries(&[&name])?;
                        Ok(this.named().remove(&name))
                    };
                    // Ignore errors: the background work finishes the deletion.
                    let _ = blocking::run(&threads, void).await;
                    Err(error.into())
                }
                Err(error) => Err(error),
            }
        }));
        created.await.unwrap_or(Err(ServerError::Bug))
    }

    /// Creates a stream in the journal only. Returns `None` if the caller must use `create_with_files` instead.
    async fn create_in_journal(&self, name: &str, create: &Create) -> Outcome<Option<Created>> {
        if create.fork.is_some()
            || create.objection.is_some()
            || create.messages.bytes() > COPIED_BYTES_MAX
            || self.settings.journal.is_none()
            // A request for an existing stream must not hide it, as that for a new one does.
            || self.own_catalog().is_some_and(|it| it.stage() < Stage::Listed)
            || self.cached(name).is_some()
            || self.named().building(name).is_some()
            || self.own_catalog().and_then(|it| it.with_row(name, |_| ())).is_some()
            // The directory of a damaged stream may be in the middle of its removal.
            || self.damaged_count() > 0 && self.damage_of(name).is_some()
            || self.removed_files.is_in_doubt()
        {
            return Ok(None);
        }
        let home = self.home_for(name)?;
        let mut config = create.config(name, &self.write_rules);
        config
            .lives
            .begin(self.settings.clock.next_life(0), Offset(0));
        let request = first_request(create.messages.clone(), create.is_closed);
        // If over quota, fall back to `create_with_files`: the stream may already exist without being registered.
        let Ok(usage) = self.settings.accounts.reserve(&mut config, 0) else {
            return Ok(None);
        };
        let stream = Stream::new(
            config,
            home,
            &self.settings,
            Origin::NewInJournal,
            (usage, None),
        );
        let log = stream.log();
        if !log.wants_journal(&request) || !self.has_precautions.load(SeqCst) {
            return Ok(None);
        }
        let description = stream.config.content(stream.file.home())?;
        {
            let mut named = self.named();
            // A request may have loaded a stream that the catalog did not have.
            if named.contains_key(name) {
                return Ok(None);
            }
            named.set_building(name, Some(stream.config.id));
        }
        let created = log.create(description, request).await;
        if let Err(error) = &created {
            if !error
                .log_kind()
                .is_some_and(ErrorKind::leaves_outcome_unknown)
            {
                self.named().set_building(name, None);
            }
            // Release the quota now, not on drop: the journal's thread may briefly keep a reference.
            stream.file.release_usage();
        }
        match created {
            Err(ServerError::Busy) => return Ok(None),
            Err(ServerError::Log(error)) if error.kind().leaves_outcome_unknown() => {
                stream.is_leaving.store(true, SeqCst);
                self.named().insert(&stream);
                return Err(error.into());
            }
            created => created?,
        };
        log.touch();
        let bounds = log.known_bounds().ok_or(ServerError::Bug)?;
        self.register(&stream);
        Ok(Some((stream, bounds, true)))
    }

    pub(super) fn create_with_files(&self, name: &str, create: Create) -> Outcome<Created> {
        let home = self.home_for(name)?;
        if self.is_joined() {
            return self.create_joined(name, &home, &create);
        }
        let (stream, is_new) = match self.existing(name, &home)? {
            Some(stream) => bounds_if_like(&stream, &create).map(|_| (stream, false))?,
            None => {
                let stream = self.build(name, home, create)?;
                self.register(&stream);
                // A deletion of the source trusts the catalog's forks, also after a kill.
                if stream.config.fork.is_some() {
                    self.store_catalog();
                }
                (stream, true)
            }
        };
        // Mark a new stream as in use, so that it cannot expire while its log is being opened.
        let _in_use = is_new.then(|| stream.log().in_use());
        let known = stream.known_bounds().filter(|_| is_new);
        let bounds = known.map_or_else(|| stream.log().current_bounds(), Ok)?;
        Ok((stream, bounds, is_new))
    }

    /// Creates a stream on a joined server. The lease on the name resolves conflicts, so no prior check is needed.
    fn create_joined(&self, name: &str, home: &Home, create: &Create) -> Outcome<Created> {
        let _pins = (
            self.pin(name),
            create.fork.as_ref().map(|it| self.pin(&it.name)),
        );
        let mut may_exist = self.named().contains_key(name);
        until_won(|| {
            let is_confirmed = std::mem::replace(&mut may_exist, true);
            if is_confirmed {
                self.confirm(name, Need::end())?;
                match self.get(name) {
                    Ok(stream) => {
                        // Sync first: this request may be a retry whose first attempt is not durable yet.
                        match stream.log().confirm_durable() {
                            Err(ServerError::NoSuchStream) => return Err(lost_race().into()),
                            confirmed => confirmed?,
                        }
                        return bounds_if_like(&stream, create).map(|it| (stream, it, false));
                    }
                    Err(ServerError::Deleted) => return Err(ServerError::NameInUse),
                    Err(ServerError::NoSuchStream) => {}
                    Err(error) => return Err(error),
                }
            }
            if let Some(source) = &create.fork {
                self.confirm(&source.name, Need::metadata())?;
            }
            let stream = self.build(name, home.clone(), create.clone());
            let stream = stream.map_err(|error| match error.log_kind() {
                // The source was erased meanwhile.
                Some(ErrorKind::NotFound) => lost_race().into(),
                // Retry after checking whether the stream exists, in which case the refusal does not apply.
                None if !is_confirmed => lost_race().into(),
                _ => as_race(error),
            })?;
            let bounds = first_bounds(&stream.config, create.messages.count(), create.is_closed);
            stream.file.note_size();
            self.cache(Arc::clone(&stream));
            Ok((stream, bounds, true))
        })
    }

    /// Returns the home of a new stream, or the reason why no stream of this name can be created.
    pub(super) fn home_for(&self, name: &str) -> Outcome<Home> {
        self.check_not_replaced()?;
        let error = self.journal_error.as_ref().or(self.held_back.get(name));
        error.cloned().map_or(Ok(()), Err)?;
        home_of(self.home(), name).map_err(|error| ServerError::invalid(error.to_string()))
    }

    /// Returns the stream with this name. An expired or deleted stream is removed instead, and the result is `None`.
    /// Fails if such a stream still has forks.
    fn existing(&self, name: &str, home: &Home) -> Outcome<Option<Arc<Stream>>> {
        let failed = self.named().building(name);
        if let Some(id) = failed {
            // Finish an earlier creation, which has failed before the stream's name became durable.
            if Config::read(home)?.is_some() {
                home.backend.finish(id)?;
            }
            self.named().set_building(name, None);
        }
        let Some(stream) = self.load_stream(name)? else {
            return Ok(None);
        };
        if !stream.is_ending() {
            return Ok(Some(stream));
        }
        self.remove(&stream)?;
        match self.named().contains_key(name) {
            true => Err(ServerError::NameInUse),
            false => Ok(None),
        }
    }

    /// Builds a stream in a temporary home, which is renamed to the stream's name once it is complete.
    fn build(&self, name: &str, home: Home, create: Create) -> Outcome<Arc<Stream>> {
        create.objection.clone().map_or(Ok(()), Err)?;
        let load =
            |from: &ForkFrom| (self.load(&from.name, false)).and_then(|()| self.get(&from.name));
        let source = match create.fork.as_ref().map(load) {
            Some(Err(ServerError::Deleted)) => {
                let message = "the source was deleted; fork one of its forks instead";
                return Err(ServerError::protocol(409, "deleted", message));
            }
            source => source.transpose()?,
        };
        let source_log = source.as_ref().map(|it| it.log());
        let _no_cut = source_log.as_ref().map(|it| it.pause_maintenance());
        let edition = source_log
            .as_ref()
            .map(|it| it.inspect(|_, bounds| Ok(bounds.edition)));
        let edition = edition.transpose()?;
        let mut config = create.config(name, &self.write_rules);
        config.binding = binding(&home, config.id);
        let mut inherited_part = Messages::default();
        if let Some((source, from)) = source.as_ref().zip(create.fork) {
            let inherited = &source.config.content_type;
            config.content_type = create.content_type.unwrap_or_else(|| inherited.clone());
            if media_type(&config.content_type) != media_type(inherited) {
                return Err(ServerError::ContentType(inherited.clone()));
            }
            inherited_part = inherit(&mut config, source, from)?;
        }
        let first_count = create.messages.count();
        let requests = [
            inherited_part,
            first_request(create.messages, create.is_closed),
        ];
        self.make_room_to_create()?;
        self.settings.check_size(requests[1].bytes())?;
        let inherited = source
            .as_ref()
            .map_or(Ok(0), |it| bytes_below(it, config.own_start()))?;
        let bytes = inherited + requests.iter().map(Messages::bytes).sum::<u64>();
        let usage = self.settings.accounts.reserve(&mut config, bytes)?;
        // Void any journal entries left by an earlier, failed creation.
        self.void_entries(&[name])?;
        let unfinished = Home::of(home.backend.begin(config.id)?);
        let set_building = |id| {
            self.own_catalog()
                .map(|_| self.named().set_building(name, id))
        };
        set_building(Some(config.id));
        let filled = self.begin_first_life(&mut config).and_then(|()| {
            let source = source.as_deref().zip(edition);
            self.fill(&unfinished, &config, source, &requests)
        });
        let built = filled
            .inspect_err(|_| _ = set_building(None))
            .and_then(|end| {
                self.store_precautions();
                home.backend
                    .finish(config.id)
                    .map(|()| end)
                    .map_err(|error| {
                        // The rename may have happened despite the error, so discard the stream. If that fails too, the next
                        // request to create the stream finds it.
                        if home.backend.path().is_some()
                            && matches!(Config::read(&home), Ok(Some(it)) if it.id == config.id)
                        {
                            let discarded =
                                self.removed_files.add(&home, Some(&config), self.wall_ms());
                            let _ = discarded.and_then(|()| self.removed_files.sync());
                        }
                        error.into()
                    })
            });
        if built.is_err() && unfinished.backend.delete().is_err() {
            // Remember the leftover files, so that a redaction can delete the records copied into them.
            self.removed_files.adopt(&unfinished);
        }
        let end = built?;
        let mut bounds = first_bounds(&config, first_count, create.is_closed);
        let stream = Stream::new(config, home, &self.settings, Origin::New, (usage, None));
        if let Some(end) = end {
            (bounds.next, bounds.bytes, bounds.revision) =
                (end.next_offset(), end.store_bytes(), stream.config.id);
            stream.file.usage.iter().for_each(|it| it.set(bounds.bytes));
            stream.log().assume(bounds);
        }
        Ok(stream)
    }

    /// Begins a new stream's own first life. The caller must hold the name, so that all its earlier streams are removed.
    fn begin_first_life(&self, config: &mut Config) -> Outcome<()> {
        let (clock, mut after) = (&self.settings.clock, config.lives.latest());
        // Another server may have had a stream of this name, which is now removed or lost.
        if let Some(joined) = self.home().joined() {
            let removed = joined.catalog().removed_life(&config.name)?;
            // A higher number comes from damage, and would spoil the offsets of all later streams.
            if removed <= LIFE_MAX {
                after = after.max(removed);
            }
            clock.note_era(joined.era());
        }
        let life = clock.next_life(after);
        if let Some(fork) = config.fork.as_mut().filter(|it| it.sub_offset > 0) {
            fork.sub_offset_lives = Some((life, config.lives.cursor(fork.offset.next()).life));
        }
        config.lives.begin(life, config.own_start());
        Ok(())
    }

    /// Writes a new stream's files. Returns the end of its log, unless an engine has written that.
    fn fill(
        &self,
        home: &Home,
        config: &Config,
        source: Option<(&Stream, Edition)>,
        requests: &[Messages],
    ) -> Outcome<Option<LogEnd>> {
        if let Some((source, edition)) = source {
            add_fork(self.home(), config)?;
            let (log, own) = (source.log(), config.own_start());
            let is_plain = own.0 > SEARCHED_RECORDS_MAX
                && log.with_state(|it| it.record_producers().next().is_none())?;
            log.inspect(|engine, bounds| {
                self.copy(source, engine, home, config)?;
                // Fail if the source was rewritten during the copy. Later redactions find this fork in the fork list.
                check_edition(engine, edition)?;
                Checkpoint::bequeath(bounds.redacted.below(own), is_plain.then_some(own), home)?;
                source.bequeath_summary(&bounds, own, home)
            })?;
            // Another server may have deleted the source, and erased its records during the copy.
            if home.is_joined()
                && log.inspect(|engine, _| Ok(engine.lowest_offset()?))? > Offset(0)
                && log.confirm_now(false)?.is_some_and(|it| it.has_ended)
            {
                return Err(lost_race().into());
            }
        }
        if let (None, [_, messages]) = (source, requests)
            && messages.bytes() <= COPIED_BYTES_MAX
            && let Some(end) = self.write_first_segment(home, config, messages)?
        {
            return Ok(config.write(home).map(|()| Some(end))?);
        }
        let engine = self.settings.open(home, config, Offset(0))?;
        for request in requests.iter().filter(|it| it.count() > 0) {
            let records = Vec::from_iter(request.records());
            engine.append_batch_with(&records, Durability::Synced.into())?;
            METRICS.appended(&records);
        }
        engine.close()?;
        Ok(config.write(home).map(|()| None)?)
    }

    /// Copies the source's records below the fork offset into the fork's home. On a file system, both logs share the
    /// store files of sealed segments.
    fn copy(
        &self,
        source: &Stream,
        engine: &dyn Engine,
        home: &Home,
        config: &Config,
    ) -> Outcome<()> {
        let (lowest, end) = (engine.lowest_offset()?, config.own_start());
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
        let copy = self.settings.open(home, config, lowest.min(end))?;
        if copy.next_offset()? > end {
            copy.truncate_after(Offset(end.0 - 1))?;
        }
        while copy.next_offset()? < end {
            copy_portion(engine, &*copy, end)?;
            home.joined().map_or(Ok(()), |it| it.renew())?;
        }
        Ok(copy.close()?)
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

/// Returns the end of a new stream with this many messages.
fn first_bounds(config: &Config, messages: usize, is_closed: bool) -> Bounds {
    let mut bounds = Bounds::default();
    bounds.next = config.sub_offsets().end.plus(messages as u64);
    bounds.closed_at = is_closed.then_some(bounds.next);
    bounds.lives = Arc::new(config.lives.clone());
    bounds
}

/// Returns the request that appends a new stream's messages.
fn first_request(messages: Messages, closes: bool) -> Messages {
    messages.with_effect(Effect {
        closes,
        ..Effect::default()
    })
}

/// Returns the bounds of an existing stream. Fails unless it is the stream that `create` asks for.
fn bounds_if_like(stream: &Stream, create: &Create) -> Outcome<Bounds> {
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
    let cursor = from.cursor.unwrap_or(bounds.end().into());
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
        let (_, frames) = source.log().read_chunk(&read, Stored)?;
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
    if !record.headers().any(|it| Streams::is_state_header(it.0)) {
        return Ok(None);
    }
    let mut headers = Vec::from_iter(record.headers().map(Header::from));
    headers.retain(|it| !Streams::is_state_header(&it.name));
    let mut plain = NewRecord::new(record.value())
        .key(record.key().unwrap_or_default())
        .headers(&headers);
    plain.timestamp_ms = Some(record.timestamp_ms().unwrap_or_default());
    (plain.appended_ms, plain.producer) = (record.appended_ms(), record.producer());
    // Pad the batch with empty records, so that the new frame has the same `batch_remaining` as the original.
    let batch = iter::once(plain).chain((0..record.batch_remaining()).map(|_| NewRecord::new("")));
    let mut options = AppendOptions::new();
    options.copied = true;
    let sequencer = Sequencer::new(Options::new().clock(Clock::NONE).record_bytes_max(1 << 30));
    let (_, mut frames) =
        sequencer.encode(&batch.collect::<Vec<_>>(), options, record.offset(), 0)?;
    Ok(match frames.next_frame() {
        Some(Ok(Frame::Record(record))) => Some(record),
        _ => None,
    })
}
