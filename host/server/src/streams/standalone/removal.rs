//! Removes deleted and expired streams, in batches that share their syncs.
//!
//! First, [`StreamRemover::begin_removal`] brings each stream's files up to date. Then one journal append voids the whole
//! batch's entries, the directories are renamed, and one sync makes the renames durable.

pub(in crate::streams) mod erasure;
pub(crate) mod files;
pub(in crate::streams) mod kept;
pub(in crate::streams) mod space;
pub(super) mod tail_apart;

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, RwLock, RwLockWriteGuard, atomic::Ordering::SeqCst},
};

use proglog_engine::numbers::Life;
use tokio::sync::oneshot;

use self::{files::RemovedFiles, space::RemovalSpace, tail_apart::TailApart};
use super::{
    Foundation,
    cache::StreamCache,
    catalog::{OwnCatalog, Row, Stage},
    lookup::Lookup,
    replay::StreamReplay,
};
use crate::{
    ErrorKind, Home, Outcome, Result,
    limits::blocking,
    lock,
    log::{Queue, Worker, submit},
    metadata::config::home_of,
    streams::{
        Settings, Stream,
        clock::trace::Cause,
        registry::{Registry, claims::Claim},
    },
};

/// How many expired streams are removed per batch. Shutdown waits for the running batch.
const BATCH_STREAMS: usize = 512;
/// On NATS, each removal takes several requests, and batching saves nothing.
const BATCH_STREAMS_ON_NATS: usize = 8;
/// How many streams of a batch are closed in parallel.
const CLOSED_AT_ONCE: usize = 8;

/// A delete request that is queued for the next batch.
pub(crate) struct Deletion {
    stream: Arc<Stream>,
    answer: oneshot::Sender<Outcome<()>>,
    claim: Claim,
}

/// Removes streams. Until the catalog has all forks, it only marks them as deleted.
pub(crate) struct StreamRemover {
    settings: Arc<Settings>,
    registry: Arc<Registry>,
    catalog: Arc<OwnCatalog>,
    removed_files: Arc<RemovedFiles>,
    space: Arc<RemovalSpace>,
    cache: Arc<StreamCache>,
    replay: Arc<StreamReplay>,
    lookup: Arc<Lookup>,
    deletions: Queue<Deletion>,
    /// Read-locked during a batch of background removals, and write-locked while closing the streams.
    removing: RwLock<()>,
}

impl StreamRemover {
    pub(super) fn new(
        base: &Foundation,
        space: &Arc<RemovalSpace>,
        cache: &Arc<StreamCache>,
        replay: &Arc<StreamReplay>,
        lookup: &Arc<Lookup>,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings: Arc::clone(&base.settings),
            registry: Arc::clone(&base.registry),
            catalog: Arc::clone(&base.catalog),
            removed_files: Arc::clone(&base.removed_files),
            space: Arc::clone(space),
            cache: Arc::clone(cache),
            replay: Arc::clone(replay),
            lookup: Arc::clone(lookup),
            deletions: Queue::default(),
            removing: RwLock::default(),
        })
    }

    /// Deletes a stream that is damaged or lost.
    pub(super) fn delete_unreadable(&self, name: &str) -> Outcome<()> {
        // If the server's directory was moved, the stream's directory would seem to be gone already.
        self.settings.home.backend.check_in_charge()?;
        let home = home_of(&self.settings.home, name)?;
        // A damaged stream's life numbers are unknown, so use a new one as an upper bound.
        let life = self.settings.clock.next_life(Life(0));
        lock(&self.settings.clock.trace).add(name, life, Cause::Deleted);
        self.space.with_space(|| {
            // No directory will have the stream's id.
            self.space.store_trace();
            self.replay.void_entries(&[name])?;
            if self.lacks_directory(&home) && !self.removed_files.is_in_doubt() {
                return Ok(());
            }
            self.removed_files
                .add(&home, None, self.settings.clock.wall_ms())?;
            Ok(self.removed_files.sync()?)
        })?;
        self.cache.unregister(name, Cause::Deleted);
        lock(&self.registry.damaged).remove(&home.to_string());
        self.catalog.store_changes();
        Ok(())
    }

    fn lacks_directory(&self, home: &Home) -> bool {
        self.settings
            .home
            .locate(home)
            .is_some_and(|(disk, path)| matches!(disk.exists(path), Ok(false)))
    }

    /// Removes the given streams if they have expired or are partly deleted, and then any deleted sources left without
    /// forks. Leaves busy streams for the next call.
    pub(super) fn remove_due(&self, mut streams: Vec<Arc<Stream>>) {
        streams.retain(|it| self.is_due(it));
        let count =
            (self.settings.home.disk.as_ref()).map_or(BATCH_STREAMS_ON_NATS, |_| BATCH_STREAMS);
        while !streams.is_empty() && !self.registry.is_stopping() {
            let batch = streams.split_off(streams.len().saturating_sub(count));
            let sources = batch.iter().filter_map(|it| self.lookup.source_of(it));
            let sources = BTreeMap::from_iter(sources.map(|it| (it.config.id, it)));
            let removed = self.space.with_space(|| self.remove_batch(batch));
            removed.unwrap_or_else(|error| self.registry.note_failure(&error));
            streams.extend(sources.into_values().filter(|it| self.is_due(it)));
        }
    }

    fn is_due(&self, stream: &Arc<Stream>) -> bool {
        self.lookup.is_ending(stream) && !(stream.is_deleted() && self.may_have_forks(stream))
    }

    pub(super) fn cause_of(&self, stream: &Stream) -> Cause {
        match self.lookup.is_expired(stream) && !stream.is_deleted() {
            true => Cause::Expired,
            false => Cause::Deleted,
        }
    }

    fn may_have_forks(&self, stream: &Stream) -> bool {
        !self.catalog.knows_forks() || self.lookup.has_forks(stream)
    }

    /// Removes the streams in `batch` that are due and not busy. Returns the first error.
    fn remove_batch(&self, batch: Vec<Arc<Stream>>) -> Outcome<()> {
        let _no_stop = self.removing.read().unwrap_or_else(PoisonError::into_inner);
        let begun = blocking::map(batch, CLOSED_AT_ONCE, |stream| {
            let claim = self.registry.claims.try_claim(&[&stream.config.name])?;
            // Postpone a stream that has a tail: a checkpoint stores it much more cheaply than a removal does.
            let is_ready =
                || stream.is_leaving() || stream.awake_log().is_none_or(|it| it.is_at_rest());
            (!self.registry.is_stopping()
                && self.registry.is_named(&stream)
                && self.is_due(&stream)
                && is_ready())
            .then(|| (self.begin_removal(&stream), stream, claim))
        });
        let begun: Vec<_> = begun.into_iter().flatten().collect();
        let ready = begun.iter().filter(|it| matches!(it.0, Ok(true)));
        let finished = self.finish_removals(&Vec::from_iter(ready.map(|it| &it.1)));
        begun.into_iter().try_for_each(|it| it.0.map(drop))?;
        Ok(finished.into_iter().collect::<Result<()>>()?)
    }

    /// Refuses further requests, stores the stream's tail and closes it. Returns `false` if the stream may have forks: it is
    /// then only marked as deleted.
    pub(super) fn begin_removal(&self, stream: &Arc<Stream>) -> Outcome<bool> {
        let log = stream.log();
        // Record the removal before the name becomes free.
        let (life, cause) = (stream.id_and_life().1, self.cause_of(stream));
        lock(&self.settings.clock.trace).add(&stream.config.name, life, cause);
        stream.is_leaving.store(true, SeqCst);
        log.locked(|it| it.begin_deletion(None))?;
        let has_forks = self.may_have_forks(stream);
        if let Some(journaled) = log.journaled() {
            journaled.store_own_tail(!has_forks, |it| {
                TailApart::of(&self.settings.home, stream.config.id, 0)
                    .map_or(Ok(()), |apart| apart.save(it))
            })?;
        }
        if !has_forks {
            // Ignore errors: the records are being deleted.
            let _ = log.close();
            return Ok(true);
        }
        if !stream.is_deleted() {
            self.replay.void_entries(&[&stream.config.name])?;
            let removed_ms = Some(self.settings.clock.wall_ms());
            (stream.file).update(|it| (it.is_deleted, it.removed_ms) = (true, removed_ms))?;
        }
        log.mark_deleted();
        log.close_if_unused();
        self.release_if_pinned(stream);
        Ok(false)
    }

    /// Durably moves aside the files of streams whose removal has begun. Returns the result for each.
    pub(super) fn finish_removals(&self, streams: &[&Arc<Stream>]) -> Vec<Result<()>> {
        if streams.is_empty() {
            return Vec::new();
        }
        // A stream that only the journal had leaves no directory as evidence.
        if streams.iter().any(|it| it.file.may_lack_log.load(SeqCst)) {
            self.space.store_trace();
        }
        let names = Vec::from_iter(streams.iter().map(|it| &*it.config.name));
        let (mut shared, now_ms) = (
            self.replay.void_entries(&names),
            self.settings.clock.wall_ms(),
        );
        let mut results = Vec::new();
        for stream in streams {
            let (file, first) = (
                &stream.file,
                stream.lineage(|name| self.lookup.find(name)).last(),
            );
            let first = first.as_ref().map(|it| &*it.config);
            let add = || {
                (self.removed_files).add_descendant(file.home(), Some(&file.get()), first, now_ms)
            };
            let added = shared.clone().and_then(|()| add());
            // After an outage, fail the remaining streams at once, so that they do not each wait for it.
            if (added.as_ref()).is_err_and(|it| it.kind() == ErrorKind::Unavailable) {
                shared.clone_from(&added);
            }
            results.push(added);
        }
        if results.iter().any(Result::is_ok)
            && let Err(error) = self.removed_files.sync()
        {
            results.fill(Err(error));
        }
        let mut sources = BTreeMap::new();
        for (stream, _) in streams.iter().zip(&results).filter(|it| it.1.is_ok()) {
            stream.log().mark_deleted();
            self.cache
                .unregister(&stream.config.name, self.cause_of(stream));
            stream.file.release_usage();
            if let Some(source) = self.lookup.source_of(stream).filter(|it| it.is_leaving()) {
                sources.insert(source.config.id, source);
            }
        }
        for source in sources.values() {
            self.release_if_pinned(source);
        }
        results
    }

    /// Stops counting a deleted or expired stream that only awaits removal, or that other tenants' forks keep alive. Then
    /// does the same for its sources.
    pub(super) fn release_if_pinned(&self, stream: &Arc<Stream>) {
        if self.catalog.stage() < Stage::Listed {
            return;
        }
        for stream in stream
            .lineage(|name| self.lookup.find(name))
            .take_while(|it| it.is_deleted() || it.is_marked_expired())
        {
            let is_charged = |it: &Row| it.usage.as_ref().is_some_and(|it| !it.is_released());
            if self.catalog.has_fork(stream.config.id, |it| {
                it.facts.owner == stream.config.owner && is_charged(it)
            }) {
                return;
            }
            stream.file.release_usage();
        }
    }

    /// Removes those of the streams that have expired or are being deleted.
    pub(super) fn remove_ended(&self, streams: &[Arc<Stream>]) {
        let ended = Vec::from_iter(
            streams
                .iter()
                .filter(|it| self.lookup.is_ending(it))
                .cloned(),
        );
        if self.catalog.knows_forks() {
            self.remove_due(ended.clone());
            self.erase_due(&ended);
        }
    }

    /// Queues a stream whose removal has begun for the next batch. Returns the receiver of the result.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        stream: Arc<Stream>,
        claim: Claim,
    ) -> oneshot::Receiver<Outcome<()>> {
        let (answer, answered) = oneshot::channel();
        let deletion = Deletion {
            stream,
            answer,
            claim,
        };
        submit(self, deletion, false);
        answered
    }

    /// Waits for the running background removals, and blocks others until the guard is dropped.
    pub(super) fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.removing
            .write()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Worker for StreamRemover {
    type Job = Deletion;

    fn queue(&self) -> &Queue<Deletion> {
        &self.deletions
    }

    fn carry_out(&self, deletions: Vec<Deletion>) {
        let (streams, mut results) = (deletions.iter().map(|it| &it.stream), Vec::new());
        // Ignore the combined error: each request gets its own from `results`.
        let _ = self.space.with_space(|| {
            results = self.finish_removals(&Vec::from_iter(streams));
            Ok(results.iter().cloned().collect::<Result<()>>()?)
        });
        for (Deletion { answer, claim, .. }, result) in deletions.into_iter().zip(results) {
            drop(claim);
            // Ignore errors: the client has left.
            let _ = answer.send(result.map_err(Into::into));
        }
    }
}
