//! Splits a synced append into steps, so that the host of the wasm module can sync the store while the module runs
//! other calls. Only the module uses these methods.

use std::{io, ops::Range};

use super::{
    Log,
    shared::{
        commit::ExternalSync,
        producer_table::{AWAITED_BATCHES_MAX, BATCHES_MAX},
    },
};
use crate::{AppendOptions, NewRecord, Offset, Result, storage::Backend};

#[doc(hidden)]
impl<B: Backend> Log<B> {
    /// Like [`Log::append_batch_with`], but does not wait for the sync of new records. They stay invisible until a
    /// later sync.
    pub fn append_deferred(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        self.shared.append_queued_async()?;
        let appender = &self.shared.appender;
        Ok(appender
            .begin_append(records, options, BATCHES_MAX)?
            .offsets())
    }

    /// Like [`Log::append_deferred`], but remembers as many of the producer's batches as for an awaited append.
    pub fn append_awaited(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        self.shared.append_queued_async()?;
        let appender = &self.shared.appender;
        let pending = appender.begin_append(records, options, AWAITED_BATCHES_MAX)?;
        Ok(pending.offsets())
    }

    /// Like [`Log::append_deferred`], for [`Log::append_verbatim`]. Returns whether the drafts were appended.
    pub fn append_verbatim_deferred(&self, drafts: &[u8], options: AppendOptions) -> Result<bool> {
        self.shared.append_queued_async()?;
        let appender = &self.shared.appender;
        Ok(appender.begin_verbatim(drafts, options)?.is_some())
    }

    /// Takes the steps of [`Log::sync`] that precede the sync of the active store, which the caller must then make.
    /// Returns `None` if all records are durable.
    pub fn begin_external_sync(&self) -> Result<Option<ExternalSync<B>>> {
        self.shared.status.check_owner()?;
        let begun = self.shared.commit.begin_external_sync()?;
        if begun.is_none() {
            self.sync()?;
        }
        Ok(begun)
    }

    /// Takes the remaining steps of [`Log::sync`], for the records that were appended before `sync` began. `outcome` is
    /// the result of syncing the store. An error poisons the log.
    pub fn end_external_sync(&self, sync: ExternalSync<B>, outcome: io::Result<()>) -> Result<()> {
        self.shared.status.check_owner()?;
        match self.shared.commit.end_external_sync(sync, outcome)? {
            Some(completed) => Ok(self.shared.scheduler.preallocate_after(&completed)?),
            None => self.sync(),
        }
    }
}
