//! Closes a served log temporarily, permanently, or for deletion.

use std::{
    sync::{Arc, MutexGuard},
    thread,
    time::Duration,
};

use super::{Cursor, ServedLog, open_logs::OPEN, policy::NoPolicy, writer::Writer};
use crate::{Error, Outcome, Result, ServerError, lock};

impl ServedLog {
    /// Closes the log unless a call is using it. The next request opens it again.
    pub(crate) fn close_if_unused(&self) {
        if let Ok(writer) = self.writer.try_lock() {
            self.close_unless_read(writer);
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.view.borrow().open.is_some()
    }

    /// Drops what readers know of a closed log, because another program has changed it.
    pub(crate) fn forget_if_closed(&self) {
        let writer = &mut *lock(&self.writer);
        if !self.is_open() && !self.has_tail() {
            writer.staging = None;
            self.unpublish(writer);
        }
    }

    /// Closes the log between two commits, so that its next opening has new options. Gives up after a second of reads.
    pub(crate) fn close_soon(&self) {
        for _ in 0..100 {
            if self.close_unless_read(lock(&self.writer)) {
                return;
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Closes the log and frees its senders, unless a call or a checkpoint is using the log.
    pub(super) fn unload_if_unused(&self) {
        self.close_if_unused();
        if let Ok(mut writer) = self.writer.try_lock()
            && writer.open.is_none()
            && (writer.staging.as_ref()).is_none_or(|it| it.written.is_none())
        {
            writer.staging = None;
            writer.policy.files().iter_mut().for_each(|it| it.unload());
            self.count_senders(&*writer.policy);
        }
    }

    /// Returns whether the log is closed now.
    fn close_unless_read(&self, mut writer: MutexGuard<'_, Writer>) -> bool {
        self.stop_reading(&mut writer);
        if writer.staging.is_some()
            && (writer.open.is_some() || writer.policy.files().is_ok_and(|it| it.is_slow_to_load()))
        {
            // Store the tail first: closing saves the policy's state, which must not be ahead of the files.
            let stored = self.ready(&mut writer).map(drop);
            self.report(&mut writer, &stored);
        }
        let is_unused = self.change_view(|view| {
            let owners = 1 + usize::from(view.open.is_some());
            let is_unused = writer.open.as_ref().map(Arc::strong_count) == Some(owners);
            view.open.take_if(|_| is_unused);
            is_unused
        });
        if is_unused && let Err(error) = self.close_engine(&mut writer) {
            tracing::warn!("{}: {error}", self.label);
        }
        writer.open.is_none()
    }

    /// Closes the log permanently. Running calls finish first.
    pub(crate) fn close(&self) -> Result<()> {
        let writer = &mut *lock(&self.writer);
        if writer.open.is_some() && self.has_tail() {
            // Ignore errors: the journal keeps the tail.
            let _ = self.ready(writer);
        }
        self.stop_reading(writer);
        let closed = self.close_engine(writer);
        writer.staging = None;
        writer.policy = Box::new(NoPolicy);
        self.readers.close();
        closed
    }

    /// Refuses all later appends, because the log is about to be deleted. If `ends` is given, fails unless the log ends
    /// at one of those cursors.
    pub(crate) fn begin_deletion(&self, ends: Option<&[Cursor]>) -> Outcome<()> {
        let writer = &mut *lock(&self.writer);
        self.check_end(writer, ends)?;
        writer.is_deleted = true;
        Ok(())
    }

    pub(super) fn check_end(&self, writer: &mut Writer, ends: Option<&[Cursor]>) -> Outcome<()> {
        let Some(ends) = ends else { return Ok(()) };
        if self.known_bounds().is_none() {
            self.ready(writer)?;
        }
        let bounds = &self.view.borrow().bounds;
        match (ends.iter()).any(|&it| it.offset == bounds.end() && bounds.lives.has(it)) {
            true => Ok(()),
            false => Err(ServerError::NotAtEnd {
                next: bounds.lives.cursor(bounds.end()),
            }),
        }
    }

    /// Wakes waiting requests, and refuses all later appends and reads. Records can still be redacted.
    pub(crate) fn mark_deleted(&self) {
        lock(&self.writer).is_deleted = true;
        self.view.send_modify(|view| view.bounds.is_deleted = true);
    }

    /// Returns the error for a permanently closed log. Reports `Leaving` until the deletion is durable, because the log
    /// could still reappear after a restart.
    pub(super) fn gone(&self) -> ServerError {
        match self.view.borrow().bounds.is_deleted {
            true => ServerError::NoSuchStream,
            false => ServerError::Leaving(self.this.clone()),
        }
    }

    fn close_engine(&self, writer: &mut Writer) -> Result<()> {
        let Some(open) = writer.open.take() else {
            return Ok(());
        };
        lock(&OPEN).remove(&self.this.as_ptr().addr());
        writer.staging = None;
        let generation = writer.generation.take();
        // Closing can reopen a failed log, so this is asked again afterwards.
        let is_recovered = || generation == Some(open.engine().generation());
        if is_recovered() && !writer.is_deleted {
            // Ignore errors: without a checkpoint, the next opening only takes longer.
            let _ = writer.policy.files().and_then(|it| it.close(open.engine()));
        }
        self.count_senders(&*writer.policy);
        let closed = open.engine().close_anyway();
        let is_current = is_recovered() && closed.is_ok();
        self.change_view(|view| {
            view.open = None;
            view.is_current &= is_current;
        });
        closed
    }

    /// Drops the engine because its open files no longer belong to the log. Returns `false` if the log was not open.
    pub(crate) fn abandon(&self, error: &Error) -> bool {
        let writer = &mut *lock(&self.writer);
        let is_open = writer.open.is_some() || writer.reading.is_some();
        if is_open {
            writer.fail(error);
            self.drop_engine(writer);
            self.unpublish(writer);
        }
        is_open
    }

    /// Drops a failed engine without closing it. Closing would turn the offsets of its unsynced records into a gap.
    pub(super) fn drop_engine(&self, writer: &mut Writer) {
        lock(&OPEN).remove(&self.this.as_ptr().addr());
        writer.open = None;
        self.change_view(|view| view.open = None);
    }
}
