//! The methods that append records and make them durable.

use std::{ops::Range, path::Path};

use proglog::{
    AppendOptions, Appending, Drafts, GapCause, NewRecord, Offset, ProducerLast, Result,
    format::Frames,
};
use proglog_engine::reopening::OpenLog;

use super::Log;
use crate::{
    ErrorKind,
    guest::{Fault, Guest},
    guest_log::GuestLog,
};

/// # Appending
impl Log {
    /// Appends a record, like [`proglog::Log::append`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::append`].
    pub fn append<'a>(&self, record: impl Into<NewRecord<'a>>) -> Result<Offset> {
        self.append_with(record, AppendOptions::new())
    }

    /// Appends a record with its own options, like [`proglog::Log::append_with`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::append_with`].
    pub fn append_with<'a>(
        &self,
        record: impl Into<NewRecord<'a>>,
        options: impl Into<AppendOptions>,
    ) -> Result<Offset> {
        Ok(self.append_records(&[record.into()], options.into())?.start)
    }

    /// Appends all of these records or none, like [`proglog::Log::append_batch`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::append_batch`].
    pub fn append_batch<'a, R: Into<NewRecord<'a>>>(
        &self,
        records: impl IntoIterator<Item = R>,
    ) -> Result<Range<Offset>> {
        self.append_batch_with(records, AppendOptions::new())
    }

    /// Appends a batch with its own options, like [`proglog::Log::append_batch_with`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::append_batch_with`].
    pub fn append_batch_with<'a, R: Into<NewRecord<'a>>>(
        &self,
        records: impl IntoIterator<Item = R>,
        options: impl Into<AppendOptions>,
    ) -> Result<Range<Offset>> {
        let records = Vec::from_iter(records.into_iter().map(Into::into));
        self.append_records(&records, options.into())
    }

    /// Appends a record without blocking, like [`proglog::Log::append_async`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::append_async`].
    pub fn append_async<'a>(&self, record: impl Into<NewRecord<'a>>) -> Appending<Offset> {
        self.enqueue(&[record.into()], AppendOptions::new(), |offsets| {
            offsets.start
        })
    }

    /// Appends a batch without blocking, like [`proglog::Log::append_batch_async`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::append_batch_async`].
    pub fn append_batch_async<'a, R: Into<NewRecord<'a>>>(
        &self,
        records: impl IntoIterator<Item = R>,
        options: impl Into<AppendOptions>,
    ) -> Appending<Range<Offset>> {
        let records = Vec::from_iter(records.into_iter().map(Into::into));
        self.enqueue(&records, options.into(), |offsets| offsets)
    }

    /// Returns the memory of the awaited appends that have not ended, like [`proglog::Log::queued_bytes`].
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.shared().awaited.bytes()
    }

    /// Waits until every record is on stable storage, like [`proglog::Log::sync`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::sync`].
    pub fn sync(&self) -> Result<()> {
        self.shared()
            .change(|log| log.runner.check_open().and_then(|()| log.sync()))
    }

    /// Returns a producer's last record, like [`proglog::Log::producer_last`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::producer_last`].
    pub fn producer_last(&self, id: impl AsRef<[u8]>) -> Result<Option<ProducerLast>> {
        self.shared()
            .change(|log| log.runner.producer_last(id.as_ref()))
    }

    /// Prepares disk space for more records, like [`proglog::Log::reserve`]. Other calls wait meanwhile.
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::reserve`].
    pub fn reserve(&self, bytes: u64) -> Result<()> {
        self.shared()
            .change(|log| log.runner.change(|guest| guest.reserve(bytes)))
    }

    /// Appends another log's frames as they are, like [`proglog::Log::append_frames`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::append_frames`].
    pub fn append_frames(&self, frames: Frames) -> Result<()> {
        self.shared().change(|log| log.append_frames(&frames))
    }

    /// Skips offsets, like [`proglog::Log::skip_to`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::skip_to`].
    pub fn skip_to(&self, next: Offset) -> Result<()> {
        self.skip_to_because(next, GapCause::Skipped)
    }

    /// Skips offsets and stores the cause, like [`proglog::Log::skip_to_because`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::skip_to_because`].
    pub fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.shared().change(|log| log.skip_to_because(next, cause))
    }

    /// Appends encoded records, like [`proglog::Log::append_drafts`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::append_drafts`].
    pub fn append_drafts(
        &self,
        drafts: &mut [u8],
        options: impl Into<AppendOptions>,
    ) -> Result<Range<Offset>> {
        let append = |guest: &mut Guest, how| guest.append_drafts(drafts, how);
        self.append_encoded(options.into(), append)
    }

    /// Appends encoded records unchanged, if it can, like [`proglog::Log::append_verbatim`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::append_verbatim`].
    pub fn append_verbatim(
        &self,
        drafts: &[u8],
        options: impl Into<AppendOptions>,
    ) -> Result<Option<Range<Offset>>> {
        // The guest is not asked if the expected offset is wrong.
        self.shared().inspect(|log| log.runner.check_open())?;
        let append = |guest: &mut Guest, how| guest.append_unchanged(drafts, how);
        self.append_encoded(options.into(), append)
    }

    pub(super) fn append_records(
        &self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
    ) -> Result<Range<Offset>> {
        self.shared().append(|log| {
            log.append(records, how).map_err(|e| match e.kind() {
                ErrorKind::TooLarge => too_large(records, log, &e).unwrap_or(e),
                _ => e,
            })
        })
    }

    fn append_encoded<T>(
        &self,
        how: AppendOptions,
        append: impl FnOnce(&mut Guest, AppendOptions) -> Result<T, Fault>,
    ) -> Result<T> {
        self.shared().append(|log| {
            let appended = log.extend(|guest| guest.with_ticket(how, append))?;
            log.sync_later(how.durability);
            Ok(appended)
        })
    }

    fn enqueue<T>(
        &self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
        output: fn(Range<Offset>) -> T,
    ) -> Appending<T> {
        let appending = self.shared().awaited.enqueue(records, how, output);
        self.handle.appender.arm();
        appending
    }
}

/// Returns the log's own error for records above its limits, which may be too large to even reach the module.
#[cold]
fn too_large(
    records: &[NewRecord<'_>],
    log: &GuestLog,
    refusal: &crate::Error,
) -> Option<crate::Error> {
    // The module's own count is exact, because it includes the fields that an append adds.
    let refusal = refusal.clone().into_log_error(Path::new(""));
    if matches!(
        refusal,
        proglog::Error::TooLarge {
            what: "a record",
            ..
        }
    ) {
        return None;
    }
    let next = log.call(Guest::end).ok()?;
    Some(
        Drafts::new(records, next, &log.runner.options)
            .err()?
            .into(),
    )
}
