//! The methods that append records and make them durable.

use std::ops::Range;

use proglog::{
    AppendOptions, Appending, GapCause, NewRecord, Offset, ProducerLast, Result, format::Frames,
};

use super::Log;
use crate::runner::Runner;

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
        Ok(self
            .runner()?
            .append(&[record.into()], options.into())?
            .start)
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
        self.runner()?.append(&records, options.into())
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
        self.handle.runner.awaited.bytes()
    }

    /// Waits until every record is on stable storage, like [`proglog::Log::sync`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::sync`].
    pub fn sync(&self) -> Result<()> {
        self.change(Runner::sync)
    }

    /// Returns a producer's last record, like [`proglog::Log::producer_last`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::producer_last`].
    pub fn producer_last(&self, id: impl AsRef<[u8]>) -> Result<Option<ProducerLast>> {
        self.change(|runner| runner.producer_last(id.as_ref()))
    }

    /// Prepares disk space for more records, like [`proglog::Log::reserve`]. Other calls wait meanwhile.
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::reserve`].
    pub fn reserve(&self, bytes: u64) -> Result<()> {
        self.change(|runner| runner.change(|guest| guest.reserve(bytes)))
    }

    /// Appends another log's frames as they are, like [`proglog::Log::append_frames`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::append_frames`].
    pub fn append_frames(&self, frames: Frames) -> Result<()> {
        self.change(|runner| runner.change(|guest| guest.append_frames(&frames)))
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
        self.change(|runner| runner.skip_to(next, cause))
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
        (self.runner()?).append_encoded(options.into(), |guest, how| {
            guest.append_drafts(drafts, how)
        })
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
        let runner = self.runner()?;
        // The guest is not asked if the expected offset is wrong.
        runner.check_open()?;
        runner.append_encoded(options.into(), |guest, how| {
            guest.append_unchanged(drafts, how)
        })
    }

    fn enqueue<T>(
        &self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
        output: fn(Range<Offset>) -> T,
    ) -> Appending<T> {
        let appending = self.handle.runner.awaited.enqueue(records, how, output);
        self.handle.runner.schedule_awaited();
        appending
    }
}
