//! The calls for consumers and positions. The host reads a consumer's records, and keeps its name from being used twice.

use proglog::{Position, embed::Progress};

use super::{Failure, Held, Input, Session, bytes_of, invalid, log, offset_arg, open_log};
use crate::{Buffers, Storage};

impl<S: Storage> Session<S> {
    /// Adds a consumer unless it exists. Returns its [`Progress`]: `u64` LE `next`, `u64` LE `passed`.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn open_consumer(&mut self, handle: i32, name: Input<'_>) -> Result<&[u8], Box<Failure>> {
        let name = name_of(name, &self.buffers)?;
        let Progress { next, passed } = log(&self.logs, handle)?.open_consumer(name)?;
        let bytes = [next.0.to_le_bytes(), passed.0.to_le_bytes()].concat();
        Ok(self.hold(Held::Bytes(bytes)))
    }

    /// Stores a consumer's [`Progress`]. If the log defers syncs, only [`Session::sync_commits`] makes that durable.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn commit(
        &self,
        handle: i32,
        name: Input<'_>,
        next: i64,
        passed: i64,
    ) -> Result<(), Box<Failure>> {
        let (open, name) = (open_log(&self.logs, handle)?, name_of(name, &self.buffers)?);
        let (next, passed) = (offset_arg(next)?, offset_arg(passed)?);
        if next > passed {
            return Err(invalid(
                "`next` is above `passed`; give the same offset for both",
            ));
        }
        open.log.begin_commit(name, Progress { next, passed })?;
        match open.defers_syncs {
            true => Ok(()),
            false => self.sync_commits(handle),
        }
    }

    /// Makes all commits so far durable.
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn sync_commits(&self, handle: i32) -> Result<(), Box<Failure>> {
        Ok(log(&self.logs, handle)?.sync_commits()?)
    }

    /// Returns [`proglog::Log::consumers`] as JSON.
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn consumers(&mut self, handle: i32) -> Result<&[u8], Box<Failure>> {
        let consumers = log(&self.logs, handle)?.consumers()?;
        self.hold_json(&consumers)
    }

    /// Calls [`proglog::Log::remove_consumer`]. Returns 1 if the consumer existed, else 0.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn remove_consumer(&self, handle: i32, name: Input<'_>) -> Result<i32, Box<Failure>> {
        let name = name_of(name, &self.buffers)?;
        Ok(log(&self.logs, handle)?.remove_consumer(name)?.into())
    }

    /// Fails like [`proglog::Log::resume`] for the position with these parts.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn check_position(
        &self,
        handle: i32,
        offset: i64,
        checksum: i64,
    ) -> Result<(), Box<Failure>> {
        let position = Position::new(offset_arg(offset)?, checksum.cast_unsigned());
        Ok(log(&self.logs, handle)?.check_position(position)?)
    }
}

fn name_of<'a>(name: Input<'a>, buffers: &'a Buffers) -> Result<&'a str, Box<Failure>> {
    let name = bytes_of(name, buffers)?;
    // The name is copied into claims and messages.
    proglog::embed::memory::require(name.len().saturating_mul(super::NAME_COPIES))?;
    str::from_utf8(name).map_err(|_| invalid("the consumer's name is not UTF-8"))
}
