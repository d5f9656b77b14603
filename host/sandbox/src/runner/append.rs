//! Appends records, and waits for their sync without the guest's lock.

use std::{io, ops::Range, sync::atomic::Ordering::Relaxed};

use proglog::{
    AppendOptions, Drafts, Error, GapCause, NewRecord, Offset, Result,
    embed::{AppendTarget, Postponed},
};

use super::Runner;
use crate::guest::{Fault, Guest, group_commit::Ticket};

/// An append that may still need its sync.
pub(crate) struct PendingAppend {
    offsets: Range<Offset>,
    ticket: Option<Ticket>,
}

impl Runner {
    #[inline]
    pub(crate) fn append(
        &self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
    ) -> Result<Range<Offset>> {
        self.append_queued();
        self.finish(self.begin_append(records, how, Guest::append_batch)?)
    }

    /// Runs `append`, whose records have their times already, and waits for its sync.
    pub(crate) fn append_encoded<T>(
        &self,
        how: AppendOptions,
        append: impl FnOnce(&mut Guest, AppendOptions) -> Result<T, Fault>,
    ) -> Result<T> {
        self.append_queued();
        let append = |guest: &mut Guest| guest.with_ticket(how, append);
        let (appended, ticket) = self.change_quietly(self.time_for_age(), append)?;
        self.after_append(how.durability);
        self.publish(ticket.as_ref())?;
        Ok(appended)
    }

    pub(crate) fn skip_to(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.change(|guest| guest.skip_to(next, cause))?;
        self.after_append(None);
        Ok(())
    }

    /// Carries out the awaited appends, which come first. The next append can share their sync.
    #[inline]
    fn append_queued(&self) {
        if self.awaited.bytes() != 0 {
            self.awaited.append_queued(self);
        }
    }

    /// Appends records with `append`, which also takes the time. Does not wait for their sync.
    #[inline]
    fn begin_append(
        &self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
        append: impl FnOnce(&mut Guest, &[NewRecord<'_>], AppendOptions, u64) -> Result<Offset, Fault>,
    ) -> Result<PendingAppend> {
        if records.first().is_some_and(|it| it.producer.is_some()) {
            self.find_producers()?;
        }
        let before_ms = self.appended_ms.load(Relaxed);
        let clock_ms = self.or_now(None);
        let appended = self.change_quietly(clock_ms, |guest| {
            // Keep the times in order if another append has overtaken this one since it read the clock.
            let (latest_ms, mut now_ms) = (self.appended_ms.load(Relaxed), clock_ms.unwrap_or(0));
            if latest_ms != before_ms {
                now_ms = now_ms.max(latest_ms);
            }
            self.appended_ms.store(now_ms, Relaxed);
            guest.with_ticket(how, |guest, how| append(guest, records, how, now_ms))
        });
        let (first, ticket) = appended.map_err(|e| self.too_large_or(e, records))?;
        if !records.is_empty() {
            self.after_append(how.durability);
        }
        let offsets = first..first + records.len() as u64;
        Ok(PendingAppend { offsets, ticket })
    }

    /// Returns the log's own error for records above its limits, which may be too large to even reach the guest.
    #[cold]
    fn too_large_or(&self, refusal: Error, records: &[NewRecord<'_>]) -> Error {
        let is_unchecked = match &refusal {
            // The guest's own count is exact, because it includes the fields that an append adds.
            Error::TooLarge { what, .. } => *what != "a record",
            Error::Io { source, .. } => source.kind() == io::ErrorKind::OutOfMemory,
            _ => false,
        };
        let check = || Drafts::new(records, self.call(Guest::end).ok()?, &self.options).err();
        is_unchecked.then(check).flatten().unwrap_or(refusal)
    }

    /// Waits for an append's sync, if it needs one. The subscriptions are woken either way.
    #[inline]
    fn publish(&self, ticket: Option<&Ticket>) -> Result<()> {
        match ticket {
            Some(ticket) => self.wait_for_sync(ticket)?,
            None => self.subscribers.wake(),
        }
        Ok(())
    }

    /// Waits until all records are on stable storage.
    pub(crate) fn sync(&self) -> Result<()> {
        self.check_open()?;
        self.wait_for_sync(&self.change_quietly(None, |guest| Ok(guest.sync_ticket()))?)
    }

    /// Waits for a sync, or makes it. The guest is not locked while the disk works.
    fn wait_for_sync(&self, ticket: &Ticket) -> Result<()> {
        let _wakes = Postponed::begin();
        ticket.wait(|| {
            if let Some(store) = self.change_quietly(None, Guest::begin_sync)? {
                let errno = store.run();
                self.change_quietly(None, |guest| guest.end_sync(errno))?;
            }
            self.subscribers.wake();
            Ok(())
        })
    }
}

impl AppendTarget for Runner {
    type Pending = PendingAppend;

    fn begin(&self, records: &[NewRecord<'_>], how: AppendOptions) -> Result<PendingAppend> {
        if self.has_ended()? {
            self.check_open()?;
        }
        let pending = self.begin_append(records, how, Guest::append_awaited)?;
        // The queue may finish this append much later, but its records can be read now.
        if pending.ticket.is_none() {
            self.subscribers.wake();
        }
        Ok(pending)
    }

    #[inline]
    fn finish(&self, pending: PendingAppend) -> Result<Range<Offset>> {
        self.publish(pending.ticket.as_ref())?;
        Ok(pending.offsets)
    }

    fn refusal(&self, source: io::Error) -> Error {
        self.check_open().err().unwrap_or_else(|| Error::Io {
            action: "append to",
            file: self.sandbox.directory.display().to_string(),
            source,
        })
    }
}
