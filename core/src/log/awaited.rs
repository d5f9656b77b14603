//! The methods that append from async code. `shared/awaited/queue.rs` has their queue.

use std::{
    fmt,
    ops::Range,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use super::shared::awaited::queue::{AppendQueue, Outcome, Queued, poll_outcome};
#[cfg(doc)]
use crate::Error;
use crate::{
    AppendOptions, Log, NewRecord, Offset, Result, storage::Backend, sync::process::OwningProcess,
};

/// # Appending from async code
impl<B: Backend> Log<B> {
    /// Appends a record like [`Log::append`], but returns a future instead of blocking. It works with any runtime.
    ///
    /// The call copies the record, and passes it to a background thread of the log. That thread appends the records in
    /// the order of the calls, and shares one sync among all that wait. Every later call that changes or syncs the log
    /// takes effect after them.
    ///
    /// **Dropping the future does not cancel the append.** You only do not learn its result. To retry after a timeout,
    /// give the record a [producer](NewRecord::producer). The log remembers a producer's last 1,024 awaited appends, but
    /// only the last 16 after it was reopened, or records were removed from its end.
    ///
    /// The copies take memory until their appends end. [`Log::queued_bytes`] shows how to limit that.
    ///
    /// A log from [`Log::open_on`] has no threads. There the call itself appends, and blocks.
    ///
    /// # Errors
    ///
    /// The future returns those of [`Log::append`]. After an [`Error::Io`], as on a full disk, the awaited appends that
    /// were made before the future has returned it, or was dropped, fail too.
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// use proglog::{Log, Options};
    ///
    /// let log = Log::open(directory.path(), Options::new())?;
    /// # futures_lite::future::block_on(async {
    /// let offset = log.append_async("paid").await?; // on stable storage now
    /// assert_eq!(log.read(offset)?.value(), b"paid");
    /// # Ok::<(), proglog::Error>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_async<'a>(&self, record: impl Into<NewRecord<'a>>) -> Appending<Offset> {
        Appending {
            outcome: self.shared.awaited.submit(
                &self.shared.appender,
                &[record.into()],
                AppendOptions::new(),
            ),
            output: |offsets| offsets.start,
            process: self.shared.awaited.queue.process,
        }
    }

    /// Appends records like [`Log::append_batch_with`], but returns a future, like [`Log::append_async`].
    ///
    /// # Errors
    ///
    /// The future returns those of [`Log::append_batch_with`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// use proglog::{AppendOptions, Log, Offset, Options};
    ///
    /// let log = Log::open(directory.path(), Options::new())?;
    /// let if_empty = AppendOptions::new().expected_next_offset(0);
    /// # futures_lite::future::block_on(async {
    /// let offsets = log.append_batch_async(["debit", "credit"], if_empty).await?;
    /// assert_eq!(offsets, Offset(0)..Offset(2));
    /// # Ok::<(), proglog::Error>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_batch_async<'a, R: Into<NewRecord<'a>>>(
        &self,
        records: impl IntoIterator<Item = R>,
        options: impl Into<AppendOptions>,
    ) -> Appending<Range<Offset>> {
        let records: Vec<NewRecord<'a>> = records.into_iter().map(Into::into).collect();
        Appending {
            outcome: self
                .shared
                .awaited
                .submit(&self.shared.appender, &records, options.into()),
            output: |offsets| offsets,
            process: self.shared.awaited.queue.process,
        }
    }

    /// Returns about how many bytes of memory the [awaited appends](Log::append_async) that have not ended take, also
    /// those whose futures were dropped. Takes no lock.
    ///
    /// To bound the queue, refuse work above a limit, or wait. An empty batch ends after all earlier appends:
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # use proglog::{AppendOptions, Log, Options};
    /// # let log = Log::open(directory.path(), Options::new())?;
    /// # futures_lite::future::block_on(async {
    /// while log.queued_bytes() > 16 << 20 {
    ///     log.append_batch_async::<&str>([], AppendOptions::new()).await?;
    /// }
    /// log.append_async("paid").await
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.shared.awaited.queue.bytes()
    }
}

/// The future of [`Log::append_async`] and [`Log::append_batch_async`]. It borrows neither the log nor the records.
#[must_use = "the append goes on without its future, but nobody learns whether it has failed"]
pub struct Appending<T> {
    outcome: Arc<Outcome>,
    output: fn(Range<Offset>) -> T,
    /// The process that has opened the log. In any other, no thread will end the append.
    process: OwningProcess,
}

impl<P> AppendQueue<P> {
    /// Queues an append, and returns its future. The caller must see to it that [`AppendQueue::finish`] is called.
    pub fn enqueue<T>(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
        output: fn(Range<Offset>) -> T,
    ) -> Appending<T> {
        let (outcome, process) = (Arc::default(), self.process);
        if process.is_current() {
            self.push(Queued::new(records, options, &outcome));
        }
        Appending {
            outcome,
            output,
            process,
        }
    }
}

impl<T> fmt::Debug for Appending<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Appending").finish_non_exhaustive()
    }
}

impl<T> Future for Appending<T> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        self.process.check()?;
        poll_outcome(&self.outcome, context).map_ok(self.output)
    }
}
