//! The writer of a served log: opens and recovers the log, removes records, and publishes the result to readers.

use std::{
    ops::Range,
    sync::{Arc, MutexGuard, TryLockError, atomic::Ordering::SeqCst},
};

use proglog::{Durability, Extension, LogEnd, Offset, ProducerLast};
use proglog_engine::numbers::Revision;

use super::{
    Change, Policy, ServedLog, edition_of,
    open_logs::{DESCRIPTORS, OpenLog},
};
use crate::{
    Engine, Error, ErrorKind, Outcome, Result, ServerError,
    home::{Racing, disk::Guard, until_won},
    lock,
    state::{State, record_sender},
};

pub(super) struct Writer {
    pub(super) policy: Box<dyn Policy>,
    pub(super) open: Option<Arc<OpenLog>>,
    /// The engine generation that the policy's state was built from. `None` if the state must be rebuilt.
    pub(super) generation: Option<u64>,
    /// `false` if a client may have seen an offset beyond the log's end. In that case, a new life (a generation of
    /// offsets) starts before the next append.
    pub(super) is_settled: bool,
    pub(super) is_deleted: bool,
    /// The error of the last append, if the log itself failed.
    pub(super) failure: Option<Error>,
    /// Set while appends can go to the tail.
    pub(super) staging: Option<Staging>,
    /// The lock of the log's directory, while the view has a read-only engine.
    pub(super) reading: Option<Guard>,
}

/// The state of a log that is appending to its tail. The policy's state includes the tail, and all earlier records are
/// durable.
pub(super) struct Staging {
    pub(super) lowest: Offset,
    pub(super) next: Offset,
    pub(super) latest_ms: u64,
    pub(super) files: Files,
    /// The value of `Journal::opening` when `files` was determined.
    pub(super) opening: u64,
    /// Whether the journal has the tail's description.
    pub(super) is_described: bool,
    /// Set between the two steps of a checkpoint: the store is written, and the index is not.
    pub(super) written: Option<Box<Written>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Files {
    /// The engine has the files open.
    Open,
    Closed(LogEnd),
    /// The log exists only in the journal.
    Missing,
}

pub(super) struct Written {
    pub(super) extension: Extension,
    pub(super) description: Option<Arc<[u8]>>,
}

impl Writer {
    /// If an error leaves the log's content uncertain, stores the error and marks the policy's state for recovery.
    pub(super) fn note<T>(&mut self, outcome: &Outcome<T>) {
        if let Err(ServerError::Log(error)) = outcome
            && error.kind().leaves_outcome_unknown()
        {
            self.fail(error);
        }
    }

    /// Makes the next recovery load the policy's senders. Call this before any change of the log.
    pub(super) fn require_senders(&mut self) {
        if self.policy.require_senders() {
            (self.generation, self.staging) = (None, None);
        }
    }

    /// Marks the log as failed. Until an append succeeds, the log bypasses the journal and uses its engine.
    pub(super) fn fail(&mut self, error: &Error) {
        (self.generation, self.staging, self.failure) = (None, None, Some(error.clone()));
    }
}

impl ServedLog {
    /// Calls `look` on the policy's state between two commits, and returns its result.
    pub(crate) fn with_state<T>(&self, look: impl Fn(&State) -> T) -> Outcome<T> {
        until_won(|| {
            let writer = &mut *lock(&self.writer);
            writer.require_senders();
            self.follow(writer)?;
            let open = self.ready(writer)?;
            Ok(look(writer.policy.state(Some(open.engine()))?))
        })
    }

    /// Returns a producer's last record, after making sure that it is durable.
    pub(crate) fn producer_last(&self, id: &[u8]) -> Outcome<Option<ProducerLast>> {
        let sender = record_sender(id);
        let known = self.with_state(|state| state.last(&sender));
        self.inspect_anyway(|engine, _| match known {
            Ok(Some(last)) if last.offset < engine.durable_offset()? => Ok(Some(last)),
            Ok(Some(last)) => self.flush().map(|()| Some(last)),
            // Fall back to the engine: the state may fail to load on a full disk, and NATS remembers older producers.
            _ => Ok(engine.producer_last(id)?),
        })
    }

    /// Lets the policy prepare for `change`, then calls `apply` to change the engine. Returns `None` if the policy
    /// skips the change.
    pub(crate) fn mutate<T>(
        &self,
        change: Change,
        apply: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Outcome<Option<T>> {
        self.mutate_alone(&self.pause_maintenance(), change, apply)
    }

    /// Like [`ServedLog::mutate`], for a caller that has [paused](ServedLog::pause_maintenance) other changes.
    pub(crate) fn mutate_alone<T>(
        &self,
        _alone: &MutexGuard<'_, ()>,
        change: Change,
        apply: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Outcome<Option<T>> {
        // Catch up first: a change that writes nothing would not detect appends that this server has missed.
        self.confirm_now(false)?;
        let mut writer = lock(&self.writer);
        writer.require_senders();
        self.follow(&mut writer)?;
        let open = self.ready(&mut writer)?;
        let engine = open.engine();
        let is_cut = matches!(change, Change::CutAfter(_));
        // Reject an offset beyond the end here: a joined engine would remove records that this server has not seen.
        if let Change::RemoveBefore(offset) = change
            && let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?)
            && offset > next
        {
            return Err(self.with_bounds(out_of_range(offset, lowest, next), engine));
        }
        if let Change::Skip = change {
            self.settle(&mut writer, engine)?;
        }
        // Void the journal's entries, so that no replay restores the cut records. `ready` has stored the tail.
        if is_cut && let Some(member) = self.member() {
            member.journal.void(&[member.name()])?;
        }
        let prepared = writer.policy.prepare(engine, change);
        writer.note(&prepared);
        // Force a new life even if the truncation fails: that clears the pending truncation from `stream.json`.
        writer.is_settled &= !is_cut || matches!(prepared, Ok(false));
        if is_cut && prepared.is_err() {
            // The pending truncation may have been stored despite the error, so clear it now. If clearing fails, the
            // next append tries again.
            let settled = self
                .ready(&mut writer)
                .and_then(|_| self.settle(&mut writer, engine));
            self.report(&mut writer, &settled);
        }
        if !prepared? {
            return Ok(None);
        }
        let applied = if let Change::Redact(_) | Change::Compact = change {
            drop(writer);
            let applied = apply(engine);
            writer = lock(&self.writer);
            applied
        } else {
            if let Change::CutAfter(_) | Change::ReplaceState = change {
                self.unpublish(&mut writer);
            }
            apply(engine)
        };
        let applied = applied.map_err(|error| self.with_bounds(error, engine));
        writer.note(&applied);
        // The following steps do not affect the result. If one of them fails, the next request repeats it.
        let followed = self.ready(&mut writer).and_then(|_| {
            if let Some(log) = engine.joined().filter(|_| change.is_rewrite()) {
                log.look()?;
                self.follow(&mut writer)?;
            }
            let finished = writer.policy.finish(engine, change);
            self.publish(&writer)?;
            finished?;
            if is_cut {
                self.settle(&mut writer, engine)
            } else {
                Ok(())
            }
        });
        // The log at `/` stores no revision, so pick one. On failure, invalidate a stream's possibly stale view.
        if self.is_shared {
            (self.view).send_modify(|view| view.bounds.revision = Revision(crate::random()));
        } else if followed.is_err() {
            self.unpublish(&mut writer);
        }
        self.report(&mut writer, &followed);
        applied.map(Some)
    }

    /// Makes all records as durable as the engine can. After a failure, the next call opens the log again.
    pub(crate) fn flush(&self) -> Outcome<()> {
        // Nothing to flush: a joined server never buffers records beyond a commit.
        if self.is_joined() {
            return Ok(());
        }
        let writer = &mut *lock(&self.writer);
        let flushed = self
            .ready(writer)
            .and_then(|open| Ok(flush(open.engine())?));
        writer.note(&flushed);
        flushed
    }

    /// Lets the policy enforce retention and write checkpoints, if `is_due` is set or the policy needs maintenance.
    pub(crate) fn maintain(&self, is_due: bool) {
        // Retention must not remove records that a fork is copying. If skipped now, it is retried on the next commit.
        let _alone = match self.maintenance.try_lock() {
            Ok(guard) => guard,
            Err(TryLockError::WouldBlock) if !is_due => return,
            Err(_) => self.pause_maintenance(),
        };
        let writer = &mut *lock(&self.writer);
        if is_due || writer.policy.needs_maintenance() {
            writer.require_senders();
            let open = self.follow(writer).and_then(|()| self.ready(writer));
            let done = open.and_then(|open| {
                let done = writer.policy.maintain(open.engine());
                self.publish(writer)?;
                done
            });
            self.report(writer, &done);
        }
    }

    /// Calls `look` while no removal is under way, except those that make room for an append. Returns `None` instead of waiting.
    pub(crate) fn between_changes<T>(&self, look: impl FnOnce() -> Option<T>) -> Option<T> {
        let _alone = self.maintenance.try_lock().ok()?;
        look()
    }

    /// Calls `look` while the log's files match its published bounds. Returns `None` instead of waiting, and if the log has failed.
    pub(crate) fn between_commits<T>(&self, look: impl FnOnce() -> Option<T>) -> Option<T> {
        let writer = self
            .writer
            .try_lock()
            .ok()
            .filter(|it| it.failure.is_none())?;
        self.publish(&writer).ok()?;
        look()
    }

    pub(crate) fn needs_compaction(&self) -> bool {
        (lock(&self.writer).policy.files()).is_ok_and(|it| it.needs_compaction())
    }

    /// Returns the error of the last append, if the log itself failed.
    pub(crate) fn last_failure(&self) -> Option<Error> {
        self.view.borrow().failure.clone()
    }

    /// If the last append failed, checks that the log can be opened and that any pending metadata can be written.
    pub(crate) fn check_metadata(&self) -> Outcome<()> {
        if self.last_failure().is_none() {
            return Ok(());
        }
        let writer = &mut *lock(&self.writer);
        let open = self.ready(writer)?;
        self.settle(writer, open.engine())
    }

    /// Logs an error from background work, which no client would see.
    pub(super) fn report(&self, writer: &mut Writer, outcome: &Outcome<()>) {
        writer.note(outcome);
        if let Err(ServerError::Log(error)) = outcome
            && !error.is_lost_race()
            // `Closed` is expected: shutdown closes the log at `/` without waiting for background work.
            && error.kind() != ErrorKind::Closed
        {
            tracing::warn!("{}: {error}", self.label);
        }
    }

    /// Returns the open log. If necessary, first opens the log, stores its tail, and rebuilds the policy's state from
    /// the records.
    pub(super) fn ready(&self, writer: &mut Writer) -> Outcome<Arc<OpenLog>> {
        writer.staging = None;
        let has_tail = self.has_tail();
        let open = match &writer.open {
            Some(open) if writer.generation == Some(open.engine().generation()) => {
                let open = Arc::clone(open);
                if has_tail {
                    self.store_tail(writer, open.engine())?;
                }
                return Ok(open);
            }
            Some(open) => Arc::clone(open),
            None => {
                self.stop_reading(writer);
                self.make_directory()?;
                // A joined log needs no descriptors: it has no files, and the stream cache limits how many are open.
                let descriptors = if self.is_joined() { 0 } else { DESCRIPTORS };
                let open = match OpenLog::open(&self.this, descriptors, || {
                    writer.policy.files()?.open()
                }) {
                    Err(ServerError::NoSuchStream) => return Err(self.gone()),
                    opened => opened?,
                };
                self.hidden_from.store(u64::MAX, SeqCst);
                Arc::clone(writer.open.insert(open))
            }
        };
        let engine = open.engine();
        writer.generation = None;
        // `check` reopens a failed log. Ignore its I/O errors: its test write fails on a full disk, and removing
        // records must still work then.
        if (!self.is_shared || writer.failure.is_some())
            && let Some(Err(error)) = engine.check()
            && error.kind() != ErrorKind::Io
        {
            return Err(error.into());
        }
        if has_tail {
            self.store_tail(writer, engine)?;
        }
        let generation = Self::recover(writer, engine)?;
        writer.is_settled &= engine.next_offset()? >= self.view.borrow().bounds.next;
        writer.generation = Some(generation);
        self.publish(writer)
            .inspect_err(|_| writer.generation = None)?;
        Ok(open)
    }

    /// Starts a new life (a generation of offsets) if offsets may be reused, so that readers cannot mistake new records
    /// for ones they have already seen.
    pub(super) fn settle(&self, writer: &mut Writer, engine: &dyn Engine) -> Outcome<()> {
        // Joined servers begin a life when they recover a log.
        if !writer.is_settled && !self.is_joined() {
            let end = engine.next_offset()?;
            self.readers.move_back_to(end)?;
            writer.policy.begin_life(engine, end)?;
            writer.is_settled = true;
            self.publish(writer)?;
        }
        Ok(())
    }

    /// Publishes the log's current bounds, and wakes waiting readers.
    pub(super) fn publish(&self, writer: &Writer) -> Result<()> {
        let (lowest, next) = match (&writer.staging, &writer.open) {
            (Some(staging), _) => (staging.lowest, staging.next),
            (None, Some(open)) if self.is_shared || writer.generation.is_some() => {
                self.visible(open.engine())?
            }
            _ => return Ok(()),
        };
        self.publish_offsets(writer, lowest..next);
        Ok(())
    }

    pub(super) fn publish_offsets(&self, writer: &Writer, offsets: Range<Offset>) {
        let (lowest, next) = (offsets.start, offsets.end);
        self.count_senders(&*writer.policy);
        let edition = writer.open.as_ref().map(|it| edition_of(it.engine()));
        let edition = edition.unwrap_or_default();
        self.view.send_if_modified(|view| {
            let (before, revision) = ((view.bounds.lowest, view.bounds.next), view.bounds.revision);
            let is_cut = next < before.1 || edition.history() != view.bounds.edition.history();
            let has_changed = (lowest, next) != before || !view.is_current || is_cut;
            view.bounds.cuts += u64::from(is_cut);
            // For a stream, `describe` below overwrites this revision.
            view.bounds.revision.0 ^= view.bounds.edition.rewrite.0 ^ edition.rewrite.0;
            view.bounds.edition = edition;
            (view.bounds.lowest, view.bounds.next, view.is_current) = (lowest, next, true);
            writer.policy.describe(&mut view.bounds);
            match &writer.staging {
                Some(staging) => view.opening = staging.opening,
                None if view.open.is_none() => view.open.clone_from(&writer.open),
                None => {}
            }
            // Notify only if readers are subscribed. Later subscribers read the new view anyway.
            (has_changed || revision != view.bounds.revision) && self.view.receiver_count() > 0
        });
        writer.policy.note_view();
    }

    /// Invalidates the readers' view. Running reads restart, and the next read takes the writer's lock and recovers the
    /// log.
    pub(super) fn unpublish(&self, writer: &mut Writer) {
        self.stop_reading(writer);
        writer.generation = None;
        self.view.send_modify(|view| {
            (view.open, view.is_current) = (None, false);
            view.bounds.cuts += 1;
        });
        writer.policy.note_view();
    }

    /// Returns the lowest offset, and the offset after the last record that is visible to readers.
    pub(super) fn visible(&self, engine: &dyn Engine) -> Result<(Offset, Offset)> {
        let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?);
        // Load `hidden_from` after `next`, because an append sets `hidden_from` before it advances `next`.
        match Offset(self.hidden_from.load(SeqCst)) {
            hidden if hidden >= next => Ok((lowest, next)),
            hidden => Ok((lowest, hidden.max(engine.durable_offset()?).min(next))),
        }
    }
}

/// Makes all records as durable as the engine allows. This may fall short of a sync, which some NATS clusters cannot
/// do.
pub(crate) fn flush(engine: &dyn Engine) -> Result<()> {
    match engine.sync() {
        Err(error) if error.kind() == ErrorKind::Unsupported => engine
            .append_batch_with(&[], Durability::Written.into())
            .map(drop),
        synced => synced,
    }
}

pub(super) fn out_of_range(offset: Offset, lowest: Offset, next: Offset) -> Error {
    Error::from(proglog::Error::OffsetOutOfRange {
        offset,
        lowest,
        next,
    })
}

pub(super) fn reopened() -> Error {
    let message = "the log failed and was reopened during this request; the records may be missing, so send them again";
    Error::new(ErrorKind::Poisoned, message)
}
