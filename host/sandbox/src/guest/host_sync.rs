//! The calls before and after a sync that the host makes without the guest's lock.

use proglog::{AppendOptions, Durability, Offset};

use super::group_commit::Ticket;
use super::{Fault, Guest, Result, returned};
use crate::wasi::StoreSync;

impl Guest {
    /// Like [`Guest::append_batch`], but also returns the sync for which the append must wait, if any.
    #[cfg(test)]
    pub(crate) fn append(
        &mut self,
        records: &[proglog::NewRecord<'_>],
        how: AppendOptions,
        now_ms: u64,
    ) -> Result<(Offset, Option<Ticket>)> {
        self.with_ticket(how, |guest, how| guest.append_batch(records, how, now_ms))
    }

    /// Runs `append`, and also returns the sync for which it must wait, if any.
    #[inline]
    pub(crate) fn with_ticket<T>(
        &mut self,
        mut how: AppendOptions,
        append: impl FnOnce(&mut Self, AppendOptions) -> Result<T>,
    ) -> Result<(T, Option<Ticket>)> {
        let is_synced = how.durability.unwrap_or(self.options.durability) == Durability::Synced;
        // Publishing these records would also reveal earlier ones that wait for their sync. So wait with those.
        let waits = is_synced || self.hidden_until.as_ref().is_some_and(|it| !it.is_done());
        if waits {
            how.durability = Some(Durability::Synced);
        }
        let appended = append(self, how)?;
        if is_synced {
            self.hidden_until = Some(self.sync_ticket());
        }
        Ok((appended, waits.then(|| self.sync_ticket())))
    }

    /// Has the guest itself sync the records that wait for a sync, before a call that might reveal them.
    pub(crate) fn sync_hidden(&mut self) -> Result<()> {
        if self.hidden_until.take().is_none_or(|it| it.is_done()) {
            return Ok(());
        }
        match self.done(|exports| &exports.sync, self.handle) {
            // The log is poisoned. The waiting appends report that, and so does any call that would change the log.
            Err(Fault::Refused(_)) => Ok(()),
            synced => synced,
        }
    }

    /// Returns a ticket for a sync of all records that the guest has now.
    pub(crate) fn sync_ticket(&self) -> Ticket {
        self.commit.ticket()
    }

    /// Writes all records to the active store, and returns that store. Returns `None` if they are durable.
    pub(crate) fn begin_sync(&mut self) -> Result<Option<StoreSync>> {
        self.commit.count_begun();
        if self.has_stopped {
            return Ok(None);
        }
        let result = self.call(|exports| &exports.begin_sync, self.handle)?;
        let Some(base) = self.offset(result)?.0.checked_sub(1).map(Offset) else {
            return Ok(None);
        };
        match self.store.data_mut().files.store_sync(base) {
            None => Err(returned("a store that it has not opened")),
            store => Ok(store),
        }
    }

    /// Tells the guest the outcome of the store's sync.
    pub(crate) fn end_sync(&mut self, errno: i32) -> Result<()> {
        match self.has_stopped {
            true => Ok(()),
            false => self.done(|exports| &exports.end_sync, (self.handle, errno)),
        }
    }
}
