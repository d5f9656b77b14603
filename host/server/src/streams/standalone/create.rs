//! Creates a stream: in the journal if it is small, and otherwise in a temporary home that is then renamed.

use std::{
    iter,
    sync::{Arc, atomic::Ordering::SeqCst},
};

use proglog::{Offset, embed::LogEnd};
use proglog_engine::numbers::{Life, Revision, Rewrite};
use tokio::sync::Semaphore;

use super::{Standalone, catalog::Stage};
use crate::{
    ErrorKind, Home, Outcome, ServerError,
    limits::blocking,
    metadata::config::Config,
    storage::directory::Entry,
    streams::{
        Create, Stream,
        create::{Created, Draft, ForkFrom, bounds_if_like, first_request},
        stream::Origin,
    },
};

/// A creation with more message bytes than this bypasses the journal, to avoid copying them.
const COPIED_BYTES_MAX: u64 = 64 << 10;

impl Standalone {
    pub(in crate::streams) async fn create(
        self: &Arc<Self>,
        name: String,
        create: Create,
        threads: &Arc<Semaphore>,
    ) -> Outcome<Created> {
        // Also claim a fork's source, so that it is not removed or redacted meanwhile.
        let source = create.fork.as_ref();
        let names = Vec::from_iter(iter::once(&name).chain(source.map(|it| &it.name)));
        let _claim = self.registry.claims.claim(&names).await?;
        let this = Arc::clone(self);
        match self.create_in_journal(&name, &create).await {
            Ok(Some(created)) => Ok(created),
            Ok(None) => blocking::run(threads, move || this.create_with_files(&name, create)).await,
            Err(ServerError::Log(error)) if error.kind().leaves_outcome_unknown() => {
                // Void the creation, which may be in the journal. Until then the stream counts as being deleted.
                let void = move || {
                    this.replay.void_entries(&[&name])?;
                    Ok(this.registry.named().remove(&name))
                };
                // Ignore errors: the background work finishes the deletion.
                let _ = blocking::run(threads, void).await;
                Err(error.into())
            }
            Err(error) => Err(error),
        }
    }

    /// Creates a stream in the journal only. Returns `None` if the caller must use `create_with_files` instead.
    async fn create_in_journal(&self, name: &str, create: &Create) -> Outcome<Option<Created>> {
        if create.fork.is_some()
            || create.objection.is_some()
            || create.messages.bytes() > COPIED_BYTES_MAX
            || self.journal.is_none()
            // A request for an existing stream must not hide it, as that for a new one does.
            || self.catalog.stage() < Stage::Listed
            || self.registry.cached(name).is_some()
            || self.registry.named().building(name).is_some()
            || self.catalog.with_row(name, |_| ()).is_some()
            // The directory of a damaged stream may be in the middle of its removal.
            || self.registry.damaged_count() > 0 && self.lookup.damage_of(name).is_some()
            || self.removed_files.is_in_doubt()
        {
            return Ok(None);
        }
        let home = self.lookup.home_for(name)?;
        let mut config = create.config(name);
        config
            .lives
            .begin(self.settings.clock.next_life(Life(0)), Offset(0));
        let request = first_request(create.messages.clone(), create.is_closed);
        // If over quota, fall back to `create_with_files`: the stream may already exist without being registered.
        let Ok(usage) = self.settings.accounts.reserve(&mut config, 0) else {
            return Ok(None);
        };
        let stream = self
            .cache
            .new_stream(config, home, Origin::NewInJournal, (usage, None));
        let log = stream.log();
        let Some(journaled) = log.journaled().filter(|it| it.accepts(&request)) else {
            return Ok(None);
        };
        if !self.space.has_precautions() {
            return Ok(None);
        }
        let description = stream.config.content(stream.file.home())?;
        {
            let mut named = self.registry.named();
            // A request may have loaded a stream that the catalog did not have.
            if named.contains_key(name) {
                return Ok(None);
            }
            named.set_building(name, Some(stream.config.id));
        }
        let created = journaled.create(description, request).await;
        if let Err(error) = &created {
            if !error
                .log_kind()
                .is_some_and(ErrorKind::leaves_outcome_unknown)
            {
                self.registry.named().set_building(name, None);
            }
            // Release the quota now, not on drop: the journal's thread may briefly keep a reference.
            stream.file.release_usage();
        }
        match created {
            Err(ServerError::Busy) => return Ok(None),
            Err(ServerError::Log(error)) if error.kind().leaves_outcome_unknown() => {
                stream.is_leaving.store(true, SeqCst);
                self.registry.named().insert(&stream);
                return Err(error.into());
            }
            created => created?,
        };
        log.activity.touch();
        let bounds = log.known_bounds().ok_or(ServerError::Bug)?;
        self.cache.register(&stream);
        Ok(Some((stream, bounds, true)))
    }

    pub(crate) fn create_with_files(&self, name: &str, create: Create) -> Outcome<Created> {
        let home = self.lookup.home_for(name)?;
        let (stream, is_new) = match self.existing(name, &home, create.fork.as_ref())? {
            Some(stream) => bounds_if_like(&stream, &create).map(|_| (stream, false))?,
            None => {
                let stream = self.build(name, home, create)?;
                self.cache.register(&stream);
                // A deletion of the source trusts the catalog's forks, also after a kill.
                if stream.config.fork.is_some() {
                    self.catalog.store_changes();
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

    /// Returns the stream with this name. An expired or deleted stream is removed instead, and the result is `None`.
    /// Fails if such a stream still has forks.
    fn existing(
        &self,
        name: &str,
        home: &Home,
        fork: Option<&ForkFrom>,
    ) -> Outcome<Option<Arc<Stream>>> {
        let failed = self.registry.named().building(name);
        if let Some(id) = failed {
            // Finish an earlier creation, which has failed before the stream's name became durable.
            if Config::read(home)?.is_some() {
                home.backend.finish(id)?;
            }
            self.registry.named().set_building(name, None);
        }
        let Some(stream) = self.lookup.load_stream(name)? else {
            return Ok(None);
        };
        if !self.lookup.is_ending(&stream) {
            return Ok(Some(stream));
        }
        // The request has claimed its source, so nothing else can remove it. It may be this stream's last fork.
        if let Some(source) = fork.and_then(|it| self.lookup.find(&it.name))
            && self.lookup.is_ending(&source)
            && (source.lineage(|name| self.lookup.find(name)).skip(1))
                .any(|it| it.config.id == stream.config.id)
        {
            self.lifecycle.remove(&source)?;
        }
        self.lifecycle.remove(&stream)?;
        match self.registry.named().contains_key(name) {
            true => Err(ServerError::NameInUse),
            false => Ok(None),
        }
    }

    /// Builds a stream in a temporary home, which is renamed to the stream's name once it is complete.
    fn build(&self, name: &str, home: Home, create: Create) -> Outcome<Arc<Stream>> {
        let source = create.source(|name| {
            self.lifecycle.load(name, false)?;
            self.registry
                .cached(name)
                .inspect(|it| self.lifecycle.remove_if_expired(it));
            self.lookup.get(name)
        })?;
        let mut draft = Draft::new(&self.settings, name, create, source.as_deref())?;
        self.space.make_room_to_create()?;
        let usage = draft.reserve()?;
        // Void any journal entries left by an earlier, failed creation.
        self.replay.void_entries(&[name])?;
        let unfinished = Home::of(home.backend.begin(draft.config.id)?);
        self.registry
            .named()
            .set_building(name, Some(draft.config.id));
        draft.begin_life(self.settings.clock.next_life(draft.config.lives.latest()));
        let built = self
            .fill(&unfinished, &draft)
            .inspect_err(|_| self.registry.named().set_building(name, None))
            .and_then(|end| self.put_in_place(&home, &draft.config).map(|()| end));
        if built.is_err() && unfinished.backend.delete().is_err() {
            // Remember the leftover files, so that a redaction can delete the records copied into them.
            self.removed_files.adopt(&Entry { home: unfinished });
        }
        let (end, mut bounds) = (built?, draft.bounds());
        let stream = self
            .cache
            .new_stream(draft.config, home, Origin::New, (usage, None));
        if let Some(end) = end {
            (bounds.next, bounds.bytes) = (end.next_offset(), end.store_bytes());
            bounds.revision = Revision::of(stream.config.id, 0, Rewrite(0), None);
            stream.file.usage.iter().for_each(|it| it.set(bounds.bytes));
            stream.log().view().assume(bounds);
        }
        Ok(stream)
    }

    /// Writes a new stream's files. Returns the end of its log, unless an engine has written that.
    fn fill(&self, home: &Home, draft: &Draft<'_>) -> Outcome<Option<LogEnd>> {
        let Draft {
            config, messages, ..
        } = draft;
        if config.fork.is_none()
            && messages.bytes() <= COPIED_BYTES_MAX
            && let Some(end) = self.write_first_segment(home, config, messages)?
        {
            return Ok(config.write(home).map(|()| Some(end))?);
        }
        draft.write_inherited(home)?;
        draft.write_own(home).map(|()| None)
    }

    fn put_in_place(&self, home: &Home, config: &Config) -> Outcome<()> {
        self.space.store_precautions();
        let finished = home.backend.finish(config.id);
        // The rename may have happened despite an error, so discard the stream. If that fails too, the next request to
        // create the stream finds it.
        if finished.is_err()
            && home.backend.path().is_some()
            && matches!(Config::read(home), Ok(Some(it)) if it.id == config.id)
        {
            let discarded =
                self.removed_files
                    .add(home, Some(config), self.settings.clock.wall_ms());
            let _ = discarded.and_then(|()| self.removed_files.sync());
        }
        Ok(finished?)
    }
}
