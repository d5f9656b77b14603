//! Removes deleted and expired streams, in batches that share their syncs.
//!
//! First, [`Sole::begin_removal`] brings each stream's files up to date. Then one journal append voids the whole
//! batch's entries, the directories are renamed, and one sync makes the renames durable.

pub(in crate::streams) mod erasure;
pub(crate) mod files;
pub(in crate::streams) mod kept;
pub(in crate::streams) mod space;
pub(super) mod tail_apart;

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, atomic::Ordering::SeqCst},
};

use proglog_engine::numbers::Life;
use tokio::sync::{Semaphore, oneshot};

use self::tail_apart::TailApart;
use super::{Sole, catalog::Stage};
use crate::{
    ErrorKind, Home, Outcome, Result, ServerError, blocking, lock,
    served::{Cursor, Queue, Worker, submit},
    streams::{
        Stream,
        clock::trace::{Absence, Cause},
        home_of,
        registry::claims::Claim,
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

impl Sole {
    pub(in crate::streams) async fn delete(
        self: Arc<Self>,
        name: String,
        ends: Option<Vec<Cursor>>,
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        let (claim, this) = (
            self.registry.claims.claim(&[&name]).await?,
            Arc::clone(&self),
        );
        let begin = move || {
            let Some(stream) = this.begin_deletion(&name, ends.as_deref())? else {
                return Ok(None);
            };
            let (source, (answer, answered)) = (this.source_of(&stream), oneshot::channel());
            let deletion = Deletion {
                stream,
                answer,
                claim,
            };
            submit(&this, deletion, false);
            Ok(Some((answered, source)))
        };
        let Some((answered, source)) = blocking::run(threads, begin).await? else {
            return Ok(());
        };
        answered.await.unwrap_or(Err(ServerError::Bug))?;
        if let Some(source) = source.filter(|it| it.is_leaving()) {
            let remove = move || {
                self.remove_due(vec![source]);
                Ok(())
            };
            // Ignore errors: the background work removes the source, too.
            let _ = blocking::run(threads, remove).await;
        }
        Ok(())
    }

    /// Like [`Sole::delete`], for a program that has no other requests.
    pub(in crate::streams) fn delete_alone(&self, name: &str) -> Outcome<()> {
        (self.begin_deletion(name, None)?).map_or(Ok(()), |it| self.with_space(|| self.remove(&it)))
    }

    /// Starts deleting a stream. Returns it if its files must still be moved aside, or `None` if the deletion is done.
    fn begin_deletion(&self, name: &str, ends: Option<&[Cursor]>) -> Outcome<Option<Arc<Stream>>> {
        // Ignore errors: damage is noted, and `get` meets any other error again.
        let found = self
            .load(name, false)
            .ok()
            .and_then(|()| self.registry.cached(name));
        match (self.get(name), found) {
            (Ok(stream), _) | (Err(ServerError::Leaving(_)), Some(stream)) => {
                // Only a stream that is known to have no forks can go without storing its tail.
                if stream.is_replayed.load(SeqCst)
                    && self.journal.as_ref().is_some_and(|it| it.is_out_of_space())
                {
                    self.load_forks()?;
                }
                if ends.is_some() && !stream.is_leaving() {
                    stream.log().begin_deletion(ends)?;
                }
                let has_begun = self.with_space(|| self.begin_removal(&stream))?;
                Ok(has_begun.then_some(stream))
            }
            (Err(ServerError::Log(error)), _) if error.kind() == ErrorKind::Corrupt => {
                self.delete_unreadable(name).map(|()| None)
            }
            (Err(ServerError::NoSuchStream), None) if self.catalog.is_lost(name) => {
                self.delete_unreadable(name).map(|()| None)
            }
            (Err(error), found) => {
                found.inspect(|it| self.remove_if_expired(it));
                Err(error)
            }
        }
    }

    /// Deletes a stream that is damaged or lost.
    fn delete_unreadable(&self, name: &str) -> Outcome<()> {
        let home = home_of(self.home(), name)?;
        // A damaged stream's life numbers are unknown, so use a new one as an upper bound.
        let life = self.settings.clock.next_life(Life(0));
        lock(&self.settings.clock.trace).add(name, life, Cause::Deleted);
        self.with_space(|| {
            // No directory will have the stream's id.
            self.store_trace();
            self.void_entries(&[name])?;
            if self.lacks_directory(&home) && !self.removed_files.is_in_doubt() {
                return Ok(());
            }
            self.removed_files.add(&home, None, self.wall_ms())?;
            Ok(self.removed_files.sync()?)
        })?;
        self.unregister(name, Cause::Deleted);
        lock(&self.registry.damaged).remove(&home.to_string());
        self.store_catalog();
        Ok(())
    }

    fn lacks_directory(&self, home: &Home) -> bool {
        (self.home().disk.as_ref().zip(home.backend.path()))
            .is_some_and(|(disk, path)| matches!(disk.exists(path), Ok(false)))
    }

    /// Removes a stream whose name the caller has claimed.
    pub(super) fn remove(&self, stream: &Arc<Stream>) -> Outcome<()> {
        self.load_forks_of(stream)?;
        if self.begin_removal(stream)? {
            (self.finish_removals(&[stream]).into_iter()).collect::<Result<()>>()?;
            self.remove_due(Vec::from_iter(self.source_of(stream)));
        }
        Ok(())
    }

    /// Removes the given streams if they have expired or are partly deleted, and then any deleted sources left without
    /// forks. Leaves busy streams for the next call.
    pub(super) fn remove_due(&self, mut streams: Vec<Arc<Stream>>) {
        streams.retain(|it| self.is_due(it));
        let count = (self.home().disk.as_ref()).map_or(BATCH_STREAMS_ON_NATS, |_| BATCH_STREAMS);
        while !streams.is_empty() && !self.registry.is_stopping() {
            let batch = streams.split_off(streams.len().saturating_sub(count));
            let sources = batch.iter().filter_map(|it| self.source_of(it));
            let sources = BTreeMap::from_iter(sources.map(|it| (it.config.id, it)));
            let removed = self.with_space(|| self.remove_batch(batch));
            removed.unwrap_or_else(|error| self.registry.note_failure(&error));
            streams.extend(sources.into_values().filter(|it| self.is_due(it)));
        }
    }

    fn is_due(&self, stream: &Arc<Stream>) -> bool {
        self.is_ending(stream) && !(stream.is_deleted() && self.may_have_forks(stream))
    }

    fn cause_of(&self, stream: &Stream) -> Cause {
        match self.is_expired(stream) && !stream.is_deleted() {
            true => Cause::Expired,
            false => Cause::Deleted,
        }
    }

    fn may_have_forks(&self, stream: &Stream) -> bool {
        !self.knows_forks() || self.has_forks(stream)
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
    fn begin_removal(&self, stream: &Arc<Stream>) -> Outcome<bool> {
        let log = stream.log();
        // Record the removal before the name becomes free.
        let (life, cause) = (stream.id_and_life().1, self.cause_of(stream));
        lock(&self.settings.clock.trace).add(&stream.config.name, life, cause);
        stream.is_leaving.store(true, SeqCst);
        log.begin_deletion(None)?;
        let has_forks = self.may_have_forks(stream);
        log.store_own_tail(!has_forks, |it| {
            TailApart::of(self.home(), stream.config.id, 0).map_or(Ok(()), |apart| apart.save(it))
        })?;
        if !has_forks {
            // Ignore errors: the records are being deleted.
            let _ = log.close();
            return Ok(true);
        }
        if !stream.is_deleted() {
            self.void_entries(&[&stream.config.name])?;
            let removed_ms = Some(self.wall_ms());
            (stream.file).update(|it| (it.is_deleted, it.removed_ms) = (true, removed_ms))?;
        }
        log.mark_deleted();
        log.close_if_unused();
        self.release_if_pinned(stream);
        Ok(false)
    }

    /// Durably moves aside the files of streams whose removal has begun. Returns the result for each.
    fn finish_removals(&self, streams: &[&Arc<Stream>]) -> Vec<Result<()>> {
        if streams.is_empty() {
            return Vec::new();
        }
        // A stream that only the journal had leaves no directory as evidence.
        if streams.iter().any(|it| it.file.may_lack_log.load(SeqCst)) {
            self.store_trace();
        }
        let names = Vec::from_iter(streams.iter().map(|it| &*it.config.name));
        let (mut shared, now_ms) = (self.void_entries(&names), self.wall_ms());
        let mut results = Vec::new();
        for stream in streams {
            let (file, first) = (&stream.file, stream.lineage(|name| self.find(name)).last());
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
            self.unregister(&stream.config.name, self.cause_of(stream));
            stream.file.release_usage();
            if let Some(source) = self.source_of(stream).filter(|it| it.is_leaving()) {
                sources.insert(source.config.id, source);
            }
        }
        for source in sources.values() {
            self.release_if_pinned(source);
        }
        results
    }

    /// Returns the removal history of a name that has no stream. May block.
    pub(crate) fn absence(&self, name: &str) -> Outcome<Absence> {
        // Until its trace is stored, only a removed stream's directory tells of the removal.
        self.load_catalog(Stage::Listed)?;
        Ok(match self.find(name) {
            Some(stream) => Absence {
                removed_life: stream.id_and_life().1,
                removal: Some(self.cause_of(&stream)),
            },
            None if self.catalog.is_lost(name) => Absence {
                removed_life: Life(0),
                removal: None,
            },
            None => lock(&self.settings.clock.trace).absence(name),
        })
    }

    /// Writes the latest removals to `clock.json`. Call this before deleting the [files](self::files) of removed
    /// streams: until this write, those directories are the only durable evidence of the removals.
    pub(in crate::streams) fn store_trace(&self) {
        // Lock first, in order to wait for a write that another thread has begun.
        let alone = lock(&self.spare);
        if lock(&self.settings.clock.trace).is_unstored {
            // Ignore errors: the next call tries again.
            let _ = self.settings.clock.store(self.home());
        }
        drop(alone);
        // The trace forgets names, and the row of a forgotten one would look like a loss.
        if lock(&self.settings.clock.trace).may_lack_names() {
            self.store_catalog();
        }
    }

    /// Marks the journal entries of the streams in `names` as obsolete, so that no replay restores them.
    pub(in crate::streams) fn void_entries(&self, names: &[&str]) -> Result<()> {
        (self.journal.as_ref()).map_or(Ok(()), |it| it.void(names))
    }
}

impl Worker for Sole {
    type Job = Deletion;

    fn queue(&self) -> &Queue<Deletion> {
        &self.deletions
    }

    fn carry_out(&self, deletions: Vec<Deletion>) {
        let (streams, mut results) = (deletions.iter().map(|it| &it.stream), Vec::new());
        // Ignore the combined error: each request gets its own from `results`.
        let _ = self.with_space(|| {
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
