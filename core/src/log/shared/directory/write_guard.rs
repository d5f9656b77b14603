//! The permission to change a log's files.
//!
//! Every change runs under a [`WriteGuard`], which a read-only, poisoned or closed log does not grant. A close waits
//! for all guards before it unlocks the directory, so no change can reach the files of the next writer.
//!
//! An append takes no guard. `Writer::lock` makes the same check, and a close waits for that lock. Only the close
//! itself writes without either: it stores the shipping cursor, and removes the files for `Log::remove`.

use std::{ops::Deref, sync::PoisonError};

use super::Directory;
use crate::{
    Result, error::BoxedError, log::shared::subscribers::Postponed, storage::Backend, sync::lock,
};

/// The backend of a log whose directory stays locked as long as this value exists.
pub(crate) struct WriteGuard<'a, B: Backend>(&'a Directory<B>);

impl<B: Backend> Directory<B> {
    /// Runs `change`, which changes files. If it fails, the contents of the files are unknown, so the log is poisoned.
    pub(crate) fn write<T>(
        &self,
        change: impl FnOnce(&B) -> Result<T, BoxedError>,
    ) -> Result<T, BoxedError> {
        // A waker may close the log, which waits for the guard.
        let _wakes = Postponed::begin();
        change(&*self.begin_write()?).map_err(|e| self.status.poison_with_error(e))
    }

    /// Like [`Directory::write`], but an error that [has changed nothing](BoxedError::is_unchanged) does not poison.
    pub(crate) fn write_retryable<T>(
        &self,
        change: impl FnOnce(&B) -> Result<T, BoxedError>,
    ) -> Result<T, BoxedError> {
        self.write(|backend| match change(backend) {
            Err(e) if !e.is_unchanged() => Err(e),
            done => Ok(done),
        })?
    }

    /// Returns a guard, which poisons nothing. Use it directly only for a change whose failure does not concern the log,
    /// such as a temporary file, or within [`Directory::write`].
    pub(crate) fn begin_write(&self) -> Result<WriteGuard<'_, B>, BoxedError> {
        let mut writes = lock(&self.writes);
        self.status.check_open()?;
        *writes += 1;
        Ok(WriteGuard(self))
    }

    /// Unlocks the directory of a closed log, once the running writes have ended. Call it without any lock of the log.
    pub(crate) fn release(&self) {
        debug_assert!(self.status.is_closed());
        let mut writes = lock(&self.writes);
        while *writes > 0 {
            writes = (self.write_ended.wait(writes)).unwrap_or_else(PoisonError::into_inner);
        }
        drop(writes);
        self.backend.release();
    }
}

impl<B: Backend> Deref for WriteGuard<'_, B> {
    type Target = B;

    fn deref(&self) -> &B {
        &self.0.backend
    }
}

impl<B: Backend> Drop for WriteGuard<'_, B> {
    fn drop(&mut self) {
        *lock(&self.0.writes) -= 1;
        if self.0.status.is_closed() {
            self.0.write_ended.notify_all();
        }
    }
}
