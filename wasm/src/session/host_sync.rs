//! Lets the host sync the active store itself, so that it can make other calls during the sync.

use std::io;

use proglog::{AppendOptions, Durability};

use super::{Failure, OpenLog, Session, invalid, not_open, result};
use crate::Storage;

/// A browser has no thread that could sync, so its module leaves this code out.
const IS_SUPPORTED: bool = cfg!(not(target_os = "unknown"));

/// Appends from this offset on are not deferred, because the check for the highest offset sees only synced records.
const DEFERRED_OFFSET_MAX: u64 = 1 << 62;

impl<S: Storage> Session<S> {
    /// Makes the log's synced appends return without their sync. Their records stay invisible until the next sync.
    ///
    /// # Errors
    ///
    /// The handle is invalid.
    pub fn defer_syncs(&mut self, handle: i32) -> Result<(), Box<Failure>> {
        self.synced_by_host(handle)?.defers_syncs = true;
        Ok(())
    }

    /// Writes all records to the active store. Returns 1 plus the base offset of that store, which the host must sync
    /// before it calls [`Session::end_sync`]. Returns 0 if all records are durable.
    ///
    /// # Errors
    ///
    /// The handle is invalid, a sync has already begun, or the log returns an error.
    pub fn begin_sync(&mut self, handle: i32) -> Result<i64, Box<Failure>> {
        let open = self.synced_by_host(handle)?;
        if open.host_sync.is_some() {
            return Err(invalid("a sync has already begun; call end_sync first"));
        }
        let Some(sync) = open.log.begin_external_sync()? else {
            return Ok(0);
        };
        let store = result(sync.base().next())?;
        open.host_sync = Some(sync);
        Ok(store)
    }

    /// Makes the records of [`Session::begin_sync`] durable and visible if `errno` is 0. Otherwise poisons the log.
    ///
    /// # Errors
    ///
    /// The handle is invalid, no sync has begun, or the log returns an error.
    pub fn end_sync(&mut self, handle: i32, errno: i32) -> Result<(), Box<Failure>> {
        let open = self.synced_by_host(handle)?;
        let sync = open.host_sync.take();
        let sync = sync.ok_or_else(|| invalid("no sync has begun; call begin_sync first"))?;
        let outcome = match errno {
            0 => Ok(()),
            _ => Err(io::Error::from_raw_os_error(errno)),
        };
        Ok(open.log.end_external_sync(sync, outcome)?)
    }

    #[inline(always)]
    fn synced_by_host(&mut self, handle: i32) -> Result<&mut OpenLog<S>, Box<Failure>> {
        if !IS_SUPPORTED {
            return Err(invalid("a browser's module syncs by itself; call sync"));
        }
        let open = self.logs.iter_mut().find(|open| open.handle == handle);
        open.ok_or_else(|| not_open(handle))
    }
}

impl<S: Storage> OpenLog<S> {
    /// Returns whether an append with these options leaves its sync to the host.
    #[inline]
    pub(super) fn is_deferred(&self, options: AppendOptions) -> bool {
        IS_SUPPORTED
            && self.defers_syncs
            && options.durability == Some(Durability::Synced)
            && self.log.next_offset().0 < DEFERRED_OFFSET_MAX
    }
}
