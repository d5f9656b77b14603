//! Redacts a record while a claim on the whole family keeps forks and removals out. Also reaches the journal, and the
//! kept files of removed relatives.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    io, iter,
    sync::{Arc, atomic::Ordering::SeqCst},
};

use proglog::{Damaged, Offset, Record, report::Report};
use proglog_engine::numbers::{Life, StreamId};
use tokio::time::Instant;

use super::{
    Foundation,
    catalog::{CatalogLoader, OwnCatalog, Stage},
    lookup::Lookup,
    removal::{files::RemovedFiles, kept::KeptStreams, space::RemovalSpace},
};
use crate::{
    Copies, Engine, Error, ErrorKind, Home, Outcome, Result, ServerError,
    access::Caller,
    limits::blocking::WAIT_MAX,
    log::{
        Change, Journal,
        intact::{check_segment, read_if_present},
    },
    metadata::{
        config::{Config, Intent},
        summary,
    },
    sha256,
    storage::{
        home::{RemovedName, disk::failed},
        set_aside,
    },
    streams::{
        Settings, Stream,
        redact::{
            Redaction, RedactionTerms, Redactor,
            family::Family,
            intent::{current_intent, has_redacted, is_storage_failure, of_another_stream},
            is_summarized, withdraw_summary,
        },
        registry::{Registry, claims::Claim},
    },
};

/// How often a redaction looks whether a damaged fork was repaired.
const RETRY_SECONDS: u64 = 60;

/// Runs and resumes redactions. Their state is in the streams' `stream.json`.
pub(crate) struct Redactions {
    settings: Arc<Settings>,
    registry: Arc<Registry>,
    catalog: Arc<OwnCatalog>,
    journal: Option<Arc<Journal>>,
    removed_files: Arc<RemovedFiles>,
    space: Arc<RemovalSpace>,
    lookup: Arc<Lookup>,
    loader: Arc<CatalogLoader>,
    kept: Arc<KeptStreams>,
}

impl Redactions {
    pub(super) fn new(
        base: &Foundation,
        space: &Arc<RemovalSpace>,
        lookup: &Arc<Lookup>,
        loader: &Arc<CatalogLoader>,
        kept: &Arc<KeptStreams>,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings: Arc::clone(&base.settings),
            registry: Arc::clone(&base.registry),
            catalog: Arc::clone(&base.catalog),
            journal: base.journal.clone(),
            removed_files: Arc::clone(&base.removed_files),
            space: Arc::clone(space),
            lookup: Arc::clone(lookup),
            loader: Arc::clone(loader),
            kept: Arc::clone(kept),
        })
    }

    pub(in crate::streams) async fn redact(
        self: Arc<Self>,
        stream: Arc<Stream>,
        offset: Offset,
        terms: RedactionTerms,
        caller: Option<Arc<Caller>>,
    ) -> Outcome<Copies> {
        let log = stream.log();
        let (mut names, began) = (vec![stream.config.name.clone()], Instant::now());
        while began.elapsed() < WAIT_MAX {
            let mut claim = self.registry.claims.claim(&names).await?;
            let (this, stream, caller) = (self.clone(), stream.clone(), caller.clone());
            let terms = terms.clone();
            let redact = move |_: &_| {
                // Wait for the whole comparison: a restore may have put a fork in the place of another stream.
                this.loader.load_catalog(Stage::Compared)?;
                let _none_returns = this.kept.pause_undeletion();
                let family = match this
                    .claim_family(&stream, &mut claim)
                    .map_err(of_another_stream)?
                {
                    Ok(family) => family,
                    Err(names) => return Ok(Err(names)),
                };
                let _apart = (!this.registry.is_named(&stream))
                    .then(|| this.kept.hold_apart(&stream))
                    .transpose()?;
                // Finish any other pending redaction first: a stream can store only one.
                if (stream.file.get().redacting.as_ref()).is_some_and(|it| it.offset != offset) {
                    this.finish_in_family(&family).map_err(of_another_stream)?;
                }
                this.redact_in_family(&family, offset, &terms, caller.as_deref())
                    .map(Ok)
            };
            match log.call(redact).await? {
                Ok(copies) => return Ok(copies),
                Err(all) => names = all,
            }
        }
        Err(ServerError::Busy)
    }

    /// Extends `claim` to the stream's *family* (its relatives through forks), so that none is forked or removed, and
    /// returns the family. If one is already claimed, returns the names to wait for.
    fn claim_family(
        &self,
        stream: &Arc<Stream>,
        claim: &mut Claim,
    ) -> Outcome<Result<Vec<Arc<Stream>>, Vec<String>>> {
        let mut family = self.family(stream)?;
        while !family.iter().all(|it| claim.has(&it.config.name)) {
            let names = Vec::from_iter(family.iter().map(|it| it.config.name.clone()));
            if !claim.try_extend(&names) {
                return Ok(Err(names));
            }
            // Search again for streams created meanwhile. Among those, only forks can have the record.
            family = self.family(stream)?;
            family.retain(|it| it.config.fork.is_some() || claim.has(&it.config.name));
        }
        Ok(Ok(family))
    }

    /// Returns a stream, followed by all streams that may share records with it through forks.
    fn family(&self, stream: &Arc<Stream>) -> Outcome<Vec<Arc<Stream>>> {
        let mut family = Vec::from_iter(stream.lineage(|name| self.lookup.find(name)));
        // A repair may have lost the link between a fork and its source. Treat a repaired stream, or a fork whose
        // source is missing and whose ancestor is unknown, as related to every stream.
        let ancestor = family.last().and_then(|it| it.config.ancestor);
        let may_be_any = family.iter().any(|it| it.config.was_repaired)
            || ancestor.is_none() && family.last().is_some_and(|it| it.config.fork.is_some());
        let mut names = self.catalog.select(|row, index| {
            let lacks = |(name, id): &(String, StreamId)| {
                index
                    .get(name)
                    .is_none_or(|it| it.id != *id || it.is_damaged)
            };
            may_be_any
                || Some(row.id) == ancestor
                || row.facts.was_repaired
                || row.facts.source.as_ref().is_some_and(lacks)
        });
        let (mut ids, mut at) = (
            HashSet::<StreamId>::from_iter(family.iter().map(|it| it.config.id)),
            0,
        );
        while let Some(member) = family.get(at) {
            names.extend(self.catalog.forks_of(member.config.id));
            for name in names.drain(..) {
                match self.lookup.try_to_find(&name) {
                    // The damage is noted, so the answer will say that copies may be left.
                    Err(error) if error.kind() == ErrorKind::Corrupt => {}
                    found => family.extend(found?.filter(|it| ids.insert(it.config.id))),
                }
            }
            at += 1;
        }
        Ok(family)
    }

    /// Redacts a record of `members[0]`.
    fn redact_in_family(
        &self,
        members: &[Arc<Stream>],
        offset: Offset,
        terms: &RedactionTerms,
        caller: Option<&Caller>,
    ) -> Outcome<Copies> {
        let visible = |name: &str| caller.is_none_or(|it| it.knows(name));
        let administers = |name: &str| caller.is_none_or(|it| it.administers(name));
        let (stream, family) = (&members[0], Family::new(self, members));
        let mut redaction = Redaction::begin(family, offset, &visible)?;
        // Empty the journal first, so that no crash can leave the record there. The checkpoint cannot carry the record
        // forward, because reading it has stored the stream's tail.
        self.journal.iter().try_for_each(|it| it.checkpoint())?;
        // Any unreadable stream may be a fork that still has a copy.
        let mut are_left =
            self.registry.damaged_count() > 0 || !self.unreadable_forks(stream).is_empty();
        let is_resumed = redaction.is_resumed;
        let has_dependents = redaction.find_copies(
            |it| is_resumed && family.is_dependent(it),
            |it| {
                administers(&it.config.name)
                    || is_descendant(&it.current(), &stream.current(), offset)
            },
        )?;
        redaction.check(terms)?;
        // Refuse before storing an intent that could never be finished.
        if redaction.removes_records() && !self.settings.home.backend.can_rewrite() {
            let message = "NATS cannot remove a single record; copy the log to a directory with `proglog mirror --from`, and do it there";
            return Err(Error::new(ErrorKind::Unsupported, message).into());
        }
        if has_dependents && redaction.record.is_some() && self.settings.home.disk.is_some() {
            (stream.log()).inspect(|engine, _| Ok(check_segment(engine, offset)?))?;
        }
        // Do all that needs the caller's rights before storing the intent, because a resumed redaction has no caller.
        redaction.redact_dependents(|it| !family.is_dependent(it))?;
        are_left |= !self.redact_removed_relatives(
            members,
            offset,
            redaction.record.as_ref(),
            &administers,
        )?;
        if has_dependents {
            set_intent(stream, Some(current_intent(stream, offset)?))?;
        }
        redaction.redact_dependents(|_| true)?;
        let record = redaction.record.as_ref();
        let mut directories = (members.iter()).filter_map(|it| it.file.home().backend.path());
        are_left |= directories.any(|it| set_aside::is_in_stream(it, record))
            || (self.settings.home.backend.path())
                .is_some_and(|it| set_aside::is_in_journal(it, record));
        let copies = redaction.finish(are_left)?;
        if is_resumed && copies.are_left {
            // Ignore errors: the background work tries again.
            let _ = self.finish_in_family(members);
        } else if stream.file.get().redacting.is_some() {
            // Ignore errors: a leftover intent is harmless, because its record is gone.
            let _ = set_intent(stream, None);
        }
        Ok(copies)
    }

    /// Redacts the record in those removed relatives of `family` that descend from `family[0]`, or that the caller
    /// `administers`. Erases those in which that is impossible, but fails instead if a restore has replaced one: nobody
    /// has asked for its deletion. Also fails, and erases none, if the disk fails. Returns `true` if no copy is left.
    fn redact_removed_relatives(
        &self,
        family: &[Arc<Stream>],
        offset: Offset,
        record: Option<&Record>,
        administers: &dyn Fn(&str) -> bool,
    ) -> Outcome<bool> {
        let links = family.iter().map(|it| (it.config.id, &it.config.fork));
        let ids = links.flat_map(|(id, fork)| iter::once(id).chain(fork.as_ref().map(|it| it.id)));
        let ids = ids.chain(family.iter().filter_map(|it| it.config.ancestor));
        (self.removed_files).sort_leftovers(
            &self.registry.claims,
            self.settings.clock.wall_ms(),
            || true,
        );
        self.space.store_trace();
        let own = family[0].file.home().backend.path();
        let (files, origin) = (&self.removed_files, family[0].current());
        let mut related = files.related(ids.collect());
        let read =
            |it| of_removed(it, Config::read_if_whole(&files.home_of(it))).map(Option::flatten);
        // Only a caller who administers all streams has the empty name. That one needs no configurations.
        let (administers_all, mut configs) = (administers(""), HashMap::new());
        for &it in related.iter().filter(|_| !administers_all) {
            configs.extend(read(it)?.map(|config| (it.id, Arc::new(config))));
        }
        configs.extend(family.iter().map(|it| (it.config.id, it.current())));
        let may_delete = |id| {
            let config = configs.get(&id);
            let line = iter::successors(config, |it| configs.get(&it.fork.as_ref()?.id));
            config.is_some_and(|it| it.is_erased || administers(&it.name))
                || line
                    .take(configs.len())
                    .any(|it| it.id == origin.id || is_descendant(it, &origin, offset))
        };
        let lacks = |it: RemovedName| {
            let lacks = lacks_record(
                &self.settings.home,
                &files.home_of(it),
                it.id,
                &origin,
                offset,
                record,
            );
            of_removed(it, lacks).map(Option::flatten)
        };
        related.retain(|&it| files.home_of(it).backend.path() != own);
        let (mut reached, mut are_spared) = (Vec::new(), false);
        for it in related {
            if !(administers_all || it.source == origin.id || may_delete(it.id)) {
                are_spared |= !matches!(lacks(it), Ok(Some(true)));
                continue;
            }
            let is_gone = match lacks(it)? {
                Some(false) => {
                    of_removed(it, self.redact_removed(it, offset))?.is_some()
                        && lacks(it)? == Some(true)
                }
                lacks => lacks.is_some(),
            };
            reached.extend((!is_gone).then_some(it));
        }
        let is_replaced = |it: &&RemovedName| {
            !it.is_known_deletion() || family.iter().any(|member| member.config.id == it.id)
        };
        let replaced = reached.iter().filter(is_replaced).map(|&it| read(it));
        let replaced: Vec<_> = replaced.collect::<Outcome<_>>()?;
        if let Some(config) = replaced.into_iter().flatten().find(|it| !it.is_erased) {
            let name = match administers(&config.name) {
                true => format!("{:?}", config.name),
                false => "a fork".to_owned(),
            };
            let message = format!(
                "a restore has replaced a version of {name} that may have this record, and that cannot be redacted because of \
                 its summary or its damaged files; first bring back what you need with `proglog undelete`, or erase that \
                 version with `proglog delete --removed`"
            );
            return Err(ServerError::protocol(409, "exists", message));
        }
        Ok(files.delete_related(reached) && !are_spared)
    }

    /// Redacts a record of a removed stream. Does nothing if that would withdraw a summary whose records are gone.
    fn redact_removed(&self, removed: RemovedName, offset: Offset) -> Outcome<()> {
        self.kept.change_removed(removed, |stream| {
            if !is_summarized(stream, offset)? || stream.log().current_bounds()?.lowest == Offset(0)
            {
                let record = self.record_at(stream, offset)?;
                self.redact_in(stream, offset, record.as_ref(), &mut Copies::default())?;
            }
            Ok(())
        })
    }

    /// Finishes a redaction that has reached only some of the streams. Does nothing while a request has claimed one of them.
    pub(super) fn try_to_finish_redaction(&self, stream: &Arc<Stream>) -> Outcome<()> {
        let (config, now_seconds) = (stream.current(), self.settings.clock.uptime().as_secs());
        let is_due = config.redacting.is_some()
            || !config.waiting_redactions.is_empty()
                && stream.retry_seconds.load(SeqCst) <= now_seconds;
        if !is_due || self.catalog.stage() < Stage::Compared {
            return Ok(());
        }
        let _none_returns = self.kept.pause_undeletion();
        let mut claim = self.registry.claims.try_claim(&[&stream.config.name]);
        let claimed = claim.as_mut().filter(|_| self.registry.is_named(stream));
        match claimed
            .map(|it| self.claim_family(stream, it))
            .transpose()?
        {
            Some(Ok(family)) => {
                stream
                    .retry_seconds
                    .store(now_seconds + RETRY_SECONDS, SeqCst);
                self.retry_waiting(&family)
                    .and(self.finish_in_family(&family))
            }
            _ => Ok(()),
        }
    }

    /// Finishes the redaction that `family[0]` has pending.
    fn finish_in_family(&self, family: &[Arc<Stream>]) -> Outcome<()> {
        let stream = &family[0];
        let Some(intent) = stream.file.get().redacting.clone() else {
            return Ok(());
        };
        let offset = intent.offset;
        if self.registry.damaged_count() > 0 {
            tracing::warn!(
                "stream {:?}: the resumed redaction of record {offset} cannot reach unreadable streams; if one is a \
                 fork, repair it, and check that the record is gone there",
                stream.config.name
            );
        }
        let record = match self.record_at(stream, offset) {
            Err(error) if is_storage_failure(&error) => return Err(error),
            read => read.ok().flatten(),
        };
        let record = record.filter(|it| Some(sha256(it.frame())) == intent.record);
        // The stream itself is redacted last, and without its record the copies are hard to tell from other records.
        let is_redacted = !stream.is_erased() && has_redacted(stream, offset)?;
        // Ignore a refusal: the request has dealt with the replaced streams before it stored the intent.
        if !is_redacted
            && let Err(error) =
                self.redact_removed_relatives(family, offset, record.as_ref(), &|_| false)
            && is_storage_failure(&error)
        {
            return Err(error);
        }
        let mut damaged = self.unreadable_forks(stream);
        Family::new(self, family).redact_copies(&intent, &mut HashSet::new(), &mut damaged)?;
        let waiting = (!damaged.is_empty()).then_some((*intent, damaged));
        Ok(stream.file.update(|it| {
            it.redacting = None;
            it.waiting_redactions.extend(waiting.clone());
        })?)
    }

    /// Continues the redactions of `family[0]` in the forks that were damaged. Leaves the other streams alone, because their
    /// summaries are newer than the redaction.
    fn retry_waiting(&self, family: &[Arc<Stream>]) -> Outcome<()> {
        let (before, mut waiting) = (family[0].current(), Vec::new());
        for (intent, forks) in &before.waiting_redactions {
            let is_awaited = |it: &Arc<Stream>| forks.contains(&it.config.id);
            // A damaged fork can still be forked.
            let has_inherited = |it: &Arc<Stream>| {
                it.lineage(|name| self.lookup.find(name))
                    .any(|it| is_awaited(&it))
                    && !matches!(self.record_at(it, intent.offset), Ok(None))
            };
            let others = family
                .iter()
                .filter(|it| !is_awaited(it) && !has_inherited(it));
            let mut done = others.map(|it| it.config.id).collect();
            let mut damaged = forks & &self.unreadable_forks(&family[0]);
            Family::new(self, family).redact_copies(intent, &mut done, &mut damaged)?;
            waiting.extend((!damaged.is_empty()).then(|| (intent.clone(), damaged)));
        }
        if waiting != before.waiting_redactions {
            family[0]
                .file
                .update(|it| it.waiting_redactions.clone_from(&waiting))?;
        }
        Ok(())
    }

    /// Returns the descendants of a stream whose configurations cannot be read, and all that descend from those.
    fn unreadable_forks(&self, stream: &Stream) -> BTreeSet<StreamId> {
        let first = stream.config.id;
        let (mut sources, mut seen, mut found) =
            (vec![first], HashSet::from([first]), BTreeSet::new());
        while let Some(source) = sources.pop() {
            for name in self.catalog.forks_of(source) {
                let row = self.catalog.with_row(&name, |it| (it.id, it.is_damaged));
                if let Some((id, is_damaged)) = row.filter(|it| seen.insert(it.0)) {
                    sources.push(id);
                    if is_damaged || found.contains(&source) {
                        found.insert(id);
                    }
                }
            }
        }
        found
    }
}

impl Redactor for Redactions {
    fn relative(&self, name: &str) -> Option<Arc<Stream>> {
        self.lookup.find(name)
    }

    /// Damage is an error, because a damaged segment cannot be rewritten.
    fn read(&self, engine: &dyn Engine, offset: Offset) -> Result<Option<Record>> {
        read_if_present(engine, offset)
    }

    fn redact_in(
        &self,
        stream: &Stream,
        offset: Offset,
        record: Option<&Record>,
        copies: &mut Copies,
    ) -> Outcome<bool> {
        if stream.is_erased() {
            return Ok(false);
        }
        let (log, home) = (stream.log(), stream.file.home());
        let alone = log.pause_maintenance();
        // Keep the summary if the record cannot be redacted: on NATS, or in a damaged segment.
        if is_summarized(stream, offset)? && (record.is_none() || home.backend.can_rewrite()) {
            if record.is_some() {
                log.inspect(|engine, _| Ok(check_segment(engine, offset)?))?;
            }
            withdraw_summary(stream, &alone, offset, record, copies)?;
        }
        summary::remove_leftover(home)?;
        // Compare the record again: a cut may have reused its offset since it was read.
        let redact = |engine: &dyn Engine| match record {
            Some(it)
                if read_if_present(engine, offset)?
                    .is_some_and(|now| it.frame() == now.frame()) =>
            {
                engine.redact(offset)
            }
            _ => Ok(false),
        };
        Ok(log.mutate_alone(&alone, Change::Redact(offset), redact)? == Some(true))
    }
}

/// Returns whether `fork` is known to descend from `origin`, even if the forks between them are gone.
fn is_descendant(fork: &Config, origin: &Config, offset: Offset) -> bool {
    let life = |it: &Config| it.lives.cursor(offset.next()).life;
    // Only descendants share the life in which `origin` has appended a record.
    fork.ancestor == Some(origin.id)
        || fork.fork.is_some()
            && offset >= origin.own_start()
            && life(fork) == life(origin)
            && life(fork) != Life::ANY
}

/// Returns whether a stream is known to have inherited neither the record at `offset` nor a part of it.
fn has_appended(stream: &Config, offset: Offset) -> bool {
    !stream.was_repaired && offset >= stream.own_start() && !stream.sub_offsets().contains(&offset)
}

/// The caller's claim keeps other redactions out.
fn set_intent(stream: &Stream, intent: Option<Intent>) -> Outcome<()> {
    Ok((stream.file).update(|it| it.redacting = intent.clone().map(Box::new))?)
}

/// Returns `None` if a removed stream is damaged or gone. Fails if the disk does, because the stream may be intact.
fn of_removed<T>(
    removed: RemovedName,
    outcome: Result<T, impl Into<ServerError>>,
) -> Outcome<Option<T>> {
    match outcome.map_err(Into::into) {
        Err(error) if is_storage_failure(&error) => {
            tracing::warn!("a redaction is unfinished in the removed stream {removed}: {error}");
            let message = "a deleted or replaced stream may have this record, and cannot be read or changed; see the server's \
                           standard error, and try again, or erase that stream with `proglog delete --removed`";
            Err(Error::new(ErrorKind::Io, message).into())
        }
        outcome => Ok(outcome.ok()),
    }
}

/// Returns whether no file of the removed stream `id` has a copy or a part of the record of `origin`. `None` if
/// that cannot be told.
fn lacks_record(
    server: &Home,
    home: &Home,
    id: StreamId,
    origin: &Config,
    offset: Offset,
    record: Option<&Record>,
) -> Result<Option<bool>> {
    let Some((disk, path)) = server.locate(home) else {
        return Ok(None);
    };
    let is_leftover = |it: &String| {
        it.contains(".damaged-")
            || [".new", ".next", ".deleted"]
                .iter()
                .any(|end| it.ends_with(end))
    };
    let names = disk.names(path).map_err(|it| failed("read", path, &it))?;
    if names.iter().any(is_leftover) {
        return Ok(None);
    }
    let (log, summary) = (disk.inspect_log(path)?, summary::describe(home)?);
    let is_unreadable = |it: Report| it.damage().any(|it| it.reason == Damaged::Unreadable);
    if offset >= log.next_offset()? && is_unreadable(log.recovery_report()?) {
        let why = io::Error::other("the disk does not deliver the end of the log");
        return Err(failed("read", path, &why));
    }
    // Only a fork can have a part of a record.
    let may_share = |a: &Record, b: &Record| match id == origin.id {
        true => a.frame() == b.frame(),
        false => a.value().starts_with(b.value()),
    };
    Ok(Some(match (read_if_present(&*log, offset)?, record) {
        (Some(copy), Some(record)) => !may_share(record, &copy) && !may_share(&copy, record),
        (None, _) if summary.is_none_or(|it| it.offset.is_some_and(|end| end <= offset)) => true,
        // The records cannot be compared, but they differ if each stream has appended its own.
        _ => {
            id != origin.id
                && has_appended(origin, offset)
                && Config::read_if_whole(home)?
                    .is_some_and(|it| it.fork.is_some() && has_appended(&it, offset))
        }
    }))
}
