//! Closes a [`sandboxed::Log`](crate::sandboxed::Log), whose other clones can still read afterwards.

use std::sync::atomic::Ordering::SeqCst;

use proglog::{
    Log,
    storage::{Backend, FsBackend},
};
use proglog_engine::lock;

use super::{guest::Guest, guest_log::Runner};
use crate::{Mode, Result};

impl Runner {
    /// Fails unless the log takes changes.
    pub(super) fn check_open(&self) -> Result<()> {
        if self.directory.mode() == Mode::Read {
            return Err(proglog::Error::ReadOnly.into());
        }
        self.check_poisoned().map_err(|e| e.as_poison())?;
        match self.is_closed.load(SeqCst) {
            true => Err(proglog::Error::Closed.into()),
            false => Ok(()),
        }
    }

    /// Returns whether the log is closed. Fails if it is open but poisoned.
    pub(super) fn has_ended(&self) -> Result<bool> {
        let is_closed = self.is_closed.load(SeqCst);
        if !is_closed {
            self.check_poisoned().map_err(|e| e.as_poison())?;
        }
        Ok(is_closed)
    }

    /// Closes the log like [`proglog::Log::close`]. The guest lives on, but can no longer write.
    pub(super) fn close_but_read(&self) -> Result<()> {
        if self.directory.mode() == Mode::Read {
            self.announce_close();
            return Ok(());
        }
        self.enforce_if_due();
        let closed = self.end_writing(|closed| closed);
        closed.unwrap_or_else(|| self.check_poisoned().map_err(|e| e.as_poison()))
    }

    /// Closes the log and removes its files, like [`proglog::Log::remove`].
    pub(super) fn remove(&self) -> Result<()> {
        if self.directory.mode() == Mode::Read {
            return Err(proglog::Error::ReadOnly.into());
        }
        // Remove the files even if the log is poisoned.
        let removed = self.end_writing(|_| Ok(Log::<FsBackend>::remove_on(self.directory.host())?));
        removed.unwrap_or_else(|| Err(proglog::Error::Closed.into()))
    }

    /// Seals the log, passes the outcome to `last`, and then unlocks the directory. Returns `None` if the log was closed
    /// already.
    fn end_writing(&self, last: impl FnOnce(Result<()>) -> Result<()>) -> Option<Result<()>> {
        // Let running operations finish, because they must not be refused halfway.
        let rewriting = lock(&self.turns.rewriting);
        let removing = lock(&self.turns.removing);
        if self.is_closed.load(SeqCst) {
            return None;
        }
        let closed = (self.check_open()).and_then(|()| self.change(Guest::stop_writing));
        if let Err(error) = &closed {
            // The guest may have refused without closing the log.
            let _ = self.poison.set(error.clone());
        }
        let guest = lock(&self.guest);
        self.directory.revoke();
        drop(guest);
        let outcome = last(closed);
        self.directory.host().release();
        // The next writer may reuse offsets, and a reader would return its records.
        self.opener.removals.note();
        self.read_pool.discard_all();
        self.is_closed.store(true, SeqCst);
        drop((removing, rewriting));
        self.announce_close();
        Some(outcome)
    }

    fn announce_close(&self) {
        self.is_closed.store(true, SeqCst);
        self.opener.changes.note();
    }
}
