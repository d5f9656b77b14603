//! Closes a served log temporarily, permanently, or for deletion.

use std::sync::Arc;

use super::LockedLog;
use crate::{
    Error, Outcome, Result, ServerError, lock,
    log::{Cursor, NoPolicy, journal::Staging, open_logs::OPEN},
};

impl LockedLog<'_> {
    /// Drops what readers know of a closed log, because another program has changed it.
    pub(crate) fn forget_if_closed(&mut self) {
        if !self.log.view().is_open() && !self.log.view().has_tail() {
            self.writer.staging = None;
            self.unpublish();
        }
    }

    /// Frees the producer state of a closed log, unless a checkpoint is writing its tail.
    pub(in crate::log) fn unload_if_closed(&mut self) {
        if self.writer.open.is_none()
            && !(self.writer.staging.as_ref()).is_some_and(Staging::is_in_checkpoint)
        {
            self.writer.staging = None;
            if let Ok(files) = self.writer.policy.files() {
                files.unload();
            }
            self.count_producer_memory();
        }
    }

    /// Returns whether the log is closed, and has no state that exists only in memory.
    pub(in crate::log) fn can_be_evicted(&self) -> bool {
        self.writer.open.is_none()
            && self.writer.reading.is_none()
            && self.writer.failure.is_none()
            && !self.log.view().has_tail()
            && self.log.reader.positions.are_stored()
    }

    /// Returns whether the log is closed now.
    pub(in crate::log) fn close_unless_read(&mut self) -> bool {
        self.stop_reading();
        let writer = &mut *self.writer;
        if writer.staging.is_some()
            && (writer.open.is_some() || writer.policy.files().is_ok_and(|it| it.is_slow_to_load()))
        {
            // Store the tail first: closing saves the policy's state, which must not be ahead of the files.
            let stored = self.ready().map(drop);
            self.report(&stored);
        }
        let is_unused = self.log.view().change(|view| {
            let owners = 1 + usize::from(view.open.is_some());
            let is_unused = self.writer.open.as_ref().map(Arc::strong_count) == Some(owners);
            view.open.take_if(|_| is_unused);
            is_unused
        });
        if is_unused && let Err(error) = self.close_engine() {
            tracing::warn!("{}: {error}", self.log.label);
        }
        self.writer.open.is_none()
    }

    /// Closes the log permanently. Running calls finish first.
    pub(in crate::log) fn close(&mut self) -> Result<()> {
        if self.writer.open.is_some() && self.log.view().has_tail() {
            // Ignore errors: the journal keeps the tail.
            let _ = self.ready();
        }
        self.stop_reading();
        let closed = self.close_engine();
        self.writer.staging = None;
        self.writer.policy = Box::new(NoPolicy);
        self.log.reader.positions.close();
        closed
    }

    /// Refuses all later appends, because the log is about to be deleted. If `ends` is given, fails unless the log ends
    /// at one of those cursors.
    pub(crate) fn begin_deletion(&mut self, ends: Option<&[Cursor]>) -> Outcome<()> {
        self.check_end(ends)?;
        self.writer.is_deleted = true;
        Ok(())
    }

    pub(in crate::log) fn check_end(&mut self, ends: Option<&[Cursor]>) -> Outcome<()> {
        let Some(ends) = ends else { return Ok(()) };
        if let Some(journaled) = self.log.journaled() {
            journaled.forget_if_grown(self);
        }
        if self.log.known_bounds().is_none() {
            self.ready()?;
        }
        let bounds = &self.log.view().borrow().bounds;
        match ends.iter().any(|&it| bounds.is_end(it)) {
            true => Ok(()),
            false => Err(ServerError::NotAtEnd {
                next: bounds.lives.cursor(bounds.end()),
            }),
        }
    }

    fn close_engine(&mut self) -> Result<()> {
        let Some(open) = self.writer.open.take() else {
            return Ok(());
        };
        lock(&OPEN).remove(&self.log.this.as_ptr().addr());
        self.writer.staging = None;
        let generation = self.writer.generation.take();
        // Closing can reopen a failed log, so this is asked again afterwards.
        let is_recovered = || generation == Some(open.engine().generation());
        if is_recovered() && !self.writer.is_deleted {
            // Ignore errors: without a checkpoint, the next opening only takes longer.
            let _ = (self.writer.policy.files()).and_then(|it| it.close(open.engine()));
        }
        self.count_producer_memory();
        let closed = open.engine().close_anyway();
        let is_current = is_recovered() && closed.is_ok();
        self.log.view().change(|view| {
            view.open = None;
            view.is_current &= is_current;
        });
        closed
    }

    /// Drops the engine because its open files no longer belong to the log. Returns `false` if the log was not open.
    pub(crate) fn abandon(&mut self, error: &Error) -> bool {
        let is_open = self.writer.open.is_some() || self.writer.reading.is_some();
        if is_open {
            tracing::warn!("{}: {error}", self.log.label);
            self.writer.fail(error);
            self.drop_engine();
            self.unpublish();
        }
        is_open
    }

    /// Drops a failed engine without closing it. Closing would turn the offsets of its unsynced records into a gap.
    pub(in crate::log) fn drop_engine(&mut self) {
        lock(&OPEN).remove(&self.log.this.as_ptr().addr());
        self.writer.open = None;
        self.log.view().change(|view| view.open = None);
    }

    /// Drops the read-only engine, if there is one, and unlocks the directory. Running reads keep their engine.
    pub(in crate::log) fn stop_reading(&mut self) {
        if self.writer.reading.take().is_some() {
            self.drop_engine();
            if let Ok(files) = self.writer.policy.files() {
                files.set_reading(false);
            }
        }
    }
}
