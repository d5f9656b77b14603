//! Closes a log, which can still be read afterwards.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use proglog::{
    Error, Log, Result,
    embed::Postponed,
    storage::{Backend, FsBackend},
};
use proglog_engine::{Mode, lock};

use super::Runner;
use crate::guest::Guest;

impl Runner {
    /// Fails unless the log takes changes.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.mode == Mode::Read {
            return Err(Error::ReadOnly);
        }
        self.check_poisoned()?;
        match self.is_closed.load(SeqCst) {
            true => Err(Error::Closed),
            false => Ok(()),
        }
    }

    /// Returns whether the log is closed. Fails if it is open but poisoned. Either way it gets no more records.
    pub(super) fn has_ended(&self) -> Result<bool> {
        let is_closed = self.is_closed.load(SeqCst);
        if !is_closed {
            self.check_poisoned()?;
        }
        Ok(is_closed)
    }

    /// Closes the log like [`proglog::Log::close`]. The guest lives on, but can no longer write.
    pub(crate) fn close(&self) -> Result<()> {
        // A forked child must not trim or unlock its parent's files, nor wait for the threads that the fork has lost.
        if self.check_owner().is_err() {
            return Ok(());
        }
        self.finish_awaited();
        if self.mode == Mode::Read {
            self.is_closed.store(true, SeqCst);
            self.announce();
            return Ok(());
        }
        let closed = self.end_writing(|closed, files| {
            files.release();
            closed
        });
        closed.unwrap_or_else(|| self.check_poisoned())
    }

    /// Closes the log and removes its files, like [`proglog::Log::remove`].
    pub(crate) fn remove(&self) -> Result<()> {
        self.finish_awaited();
        if self.mode == Mode::Read {
            return Err(Error::ReadOnly);
        }
        // Remove the files even if the log is poisoned.
        let removed = self.end_writing(|_, files| {
            let removed = Log::<FsBackend>::remove_on(&**files);
            files.release();
            removed
        });
        removed.unwrap_or(Err(Error::Closed))
    }

    /// Closes a log that has trapped, and returns its directory, which stays locked.
    pub(crate) fn hand_over(&self) -> Option<Arc<FsBackend>> {
        self.end_writing(|_, files| Arc::clone(files))
    }

    /// Seals the log, and passes the outcome and the locked directory to `last`. Returns `None` if the log was closed
    /// already.
    fn end_writing<T>(&self, last: impl FnOnce(Result<()>, &Arc<FsBackend>) -> T) -> Option<T> {
        let _wakes = Postponed::begin();
        // Let running operations finish, because they must not be refused halfway.
        let _rewriting = lock(&self.turns.rewriting);
        let _removing = lock(&self.turns.removing);
        if self.is_closed.load(SeqCst) {
            return None;
        }
        // The guest may have refused without closing the log.
        let closed = self.change(Guest::stop_writing);
        let closed = closed.inspect_err(|e| self.poison(e.to_string()));
        let (directory, guest) = (self.directory(), lock(&self.guest));
        directory.revoke();
        drop(guest);
        let outcome = last(closed, directory.host());
        // The next writer may reuse offsets, and a reader would return its records.
        self.note_removal();
        self.read_pool.discard_all();
        self.is_closed.store(true, SeqCst);
        self.announce();
        Some(outcome)
    }
}
