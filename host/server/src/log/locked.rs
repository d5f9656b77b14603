//! A served log whose writer is locked: opens and recovers the log, and publishes its state to readers.

mod changing;
mod closing;

use std::{ops::Range, sync::Arc};

use proglog::{Durability, Offset};

use super::{
    Policy, ServedLog,
    clustered::Turn,
    edition::recover,
    edition_of,
    journal::Staging,
    open_logs::{DESCRIPTORS, OpenLog, ProducerMemory},
};
use crate::{
    Engine, Error, ErrorKind, Outcome, Result, ServerError,
    storage::home::{Racing, disk::Guard},
};

/// Exclusive access to a log, from [`ServedLog::locked`]. It borrows from the mutex's guard instead of containing it,
/// because a group commit may finish on other threads.
pub(crate) struct LockedLog<'a> {
    pub(super) log: &'a ServedLog,
    pub(super) writer: &'a mut Writer,
}

/// The state that the writer's lock protects.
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
    pub(super) producer_memory: ProducerMemory,
}

impl Writer {
    pub(super) fn new(
        policy: Box<dyn Policy>,
        open: Option<Arc<OpenLog>>,
        is_settled: bool,
    ) -> Self {
        Self {
            policy,
            open,
            generation: None,
            is_settled,
            is_deleted: false,
            failure: None,
            staging: None,
            reading: None,
            producer_memory: ProducerMemory::default(),
        }
    }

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

impl<'a> LockedLog<'a> {
    /// `writer` must be the locked writer of `log`.
    pub(super) fn new(log: &'a ServedLog, writer: &'a mut Writer) -> Self {
        Self { log, writer }
    }

    pub(super) fn reborrow(&mut self) -> LockedLog<'_> {
        LockedLog::new(self.log, self.writer)
    }

    /// Returns the open log. If necessary, first opens the log, stores its tail, and rebuilds the policy's state from
    /// the records.
    pub(super) fn ready(&mut self) -> Outcome<Arc<OpenLog>> {
        self.writer.staging = None;
        let has_tail = self.log.view().has_tail();
        let open = match &self.writer.open {
            Some(open) if self.writer.generation == Some(open.engine().generation()) => {
                let open = Arc::clone(open);
                if has_tail {
                    self.store_tail(open.engine())?;
                }
                return Ok(open);
            }
            Some(open) => Arc::clone(open),
            None => {
                self.stop_reading();
                if let Some(journaled) = self.log.journaled() {
                    journaled.make_directory()?;
                }
                // A joined log needs no descriptors: it has no files, and the stream cache limits how many are open.
                let descriptors = if self.log.is_joined() { 0 } else { DESCRIPTORS };
                let open = match OpenLog::open(&self.log.this, descriptors, || {
                    self.writer.policy.files()?.open()
                }) {
                    Err(ServerError::NoSuchStream) => return Err(self.log.gone()),
                    opened => opened?,
                };
                self.log.view().show_all_records();
                Arc::clone(self.writer.open.insert(open))
            }
        };
        let engine = open.engine();
        self.writer.generation = None;
        // `check` reopens a failed log. Ignore its I/O errors: its test write fails on a full disk, and removing
        // records must still work then.
        if (!self.log.view().is_shared || self.writer.failure.is_some())
            && let Some(Err(error)) = engine.check()
            && error.kind() != ErrorKind::Io
        {
            return Err(error.into());
        }
        if has_tail {
            self.store_tail(engine)?;
        }
        let generation = recover(&mut *self.writer.policy, engine)?;
        self.writer.is_settled &= engine.next_offset()? >= self.log.view().borrow().bounds.next;
        self.writer.generation = Some(generation);
        self.publish()
            .inspect_err(|_| self.writer.generation = None)?;
        Ok(open)
    }

    /// Stores the tail durably through the open engine. After an error the engine is closed, so that only recovery
    /// touches its files again.
    fn store_tail(&mut self, engine: &dyn Engine) -> Outcome<()> {
        let tail = self.log.view().borrow().tail.clone();
        let home = self.log.home();
        if let Err(error) = tail.store(engine, home) {
            self.writer.fail(&error);
            self.drop_engine();
            return Err(error.into());
        }
        self.log.view().change_tail(std::mem::take);
        Ok(())
    }

    /// Starts a new life (a generation of offsets) if offsets may be reused, so that readers cannot mistake new records
    /// for ones they have already seen.
    pub(super) fn settle(&mut self, engine: &dyn Engine) -> Outcome<()> {
        // Joined servers begin a life when they recover a log.
        if !self.writer.is_settled && !self.log.is_joined() {
            let end = engine.next_offset()?;
            self.log.reader.positions.move_back_to(end)?;
            self.writer.policy.begin_life(engine, end)?;
            self.writer.is_settled = true;
            self.publish()?;
        }
        Ok(())
    }

    /// Checks that the log can be opened and that any pending metadata can be written.
    pub(crate) fn check_metadata(&mut self) -> Outcome<()> {
        let open = self.ready()?;
        self.settle(open.engine())
    }

    /// Passes the records of other servers to the policy, and shows them to readers. Does nothing on a single server.
    pub(super) fn follow(&mut self) -> Outcome<()> {
        self.log.as_clustered().map_or(Ok(()), |it| it.follow(self))
    }

    /// Opens the log, and begins this server's turn to change it. A standalone server needs no turn.
    pub(super) fn begin_turn(&mut self) -> Outcome<Option<Turn>> {
        if self.writer.is_deleted {
            return Err(self.log.gone());
        }
        let open = self.ready().map_err(|it| self.log.unless_erased(it))?;
        match self.log.as_clustered() {
            Some(clustered) => Turn::begin(clustered, self, open).map(Some),
            None => Ok(None),
        }
    }

    /// Ends the turn from [`LockedLog::begin_turn`]. See [`Turn::end`].
    pub(super) fn end_turn(&mut self, turn: Option<Turn>, done: Outcome<()>) -> Outcome<()> {
        match turn {
            Some(turn) => turn.end(self, done),
            None => done,
        }
    }

    /// Publishes the log's current bounds, and wakes waiting readers.
    pub(super) fn publish(&mut self) -> Result<()> {
        let (lowest, next) = match (&self.writer.staging, &self.writer.open) {
            (Some(staging), _) => (staging.lowest, staging.next),
            (None, Some(open)) if self.log.view().is_shared || self.writer.generation.is_some() => {
                self.log.view().visible(open.engine())?
            }
            _ => return Ok(()),
        };
        self.publish_offsets(lowest..next);
        Ok(())
    }

    pub(super) fn publish_offsets(&mut self, offsets: Range<Offset>) {
        let (lowest, next) = (offsets.start, offsets.end);
        self.count_producer_memory();
        let edition = self.writer.open.as_ref().map(|it| edition_of(it.engine()));
        let edition = edition.unwrap_or_default();
        self.log.view().change_and_wake_if(|view| {
            let (before, revision) = ((view.bounds.lowest, view.bounds.next), view.bounds.revision);
            let is_truncation =
                next < before.1 || edition.history() != view.bounds.edition.history();
            let has_changed = (lowest, next) != before || !view.is_current || is_truncation;
            view.bounds.truncations += u64::from(is_truncation);
            // For a stream, `describe` below overwrites this revision.
            view.bounds.revision.0 ^= view.bounds.edition.rewrite.0 ^ edition.rewrite.0;
            view.bounds.edition = edition;
            (view.bounds.lowest, view.bounds.next, view.is_current) = (lowest, next, true);
            self.writer.policy.describe(&mut view.bounds);
            match &self.writer.staging {
                Some(staging) => view.opening = staging.opening,
                None if view.open.is_none() => view.open.clone_from(&self.writer.open),
                None => {}
            }
            has_changed || revision != view.bounds.revision
        });
        self.writer.policy.note_view();
    }

    /// Invalidates the readers' view. Running reads restart, and the next read takes the writer's lock and recovers the
    /// log.
    pub(super) fn unpublish(&mut self) {
        self.stop_reading();
        self.writer.generation = None;
        self.log.view().change_and_wake(|view| {
            (view.open, view.is_current) = (None, false);
            view.bounds.truncations += 1;
        });
        self.writer.policy.note_view();
    }

    /// Logs an error from background work, which no client would see.
    fn report(&mut self, outcome: &Outcome<()>) {
        self.writer.note(outcome);
        if let Err(ServerError::Log(error)) = outcome
            && !error.is_lost_race()
            // `Closed` is expected: shutdown closes the log at `/` without waiting for background work.
            && error.kind() != ErrorKind::Closed
        {
            tracing::warn!("{}: {error}", self.log.label);
        }
    }

    fn count_producer_memory(&mut self) {
        let bytes = self.writer.policy.sender_bytes();
        self.writer.producer_memory.set(&self.log.this, bytes);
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
