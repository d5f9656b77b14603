//! Appends that async code can await. They wait in a queue for the sealer thread, which appends them in order and then
//! syncs once for all.

use std::{
    fmt,
    ops::Range,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use super::{Log, Shared};
use crate::{AppendOptions, Backend, Error, Header, NewRecord, Offset, Result};

impl<B: Backend> Log<B> {
    /// Appends a record like [`Log::append`], but returns a future instead of blocking. It works with any runtime.
    ///
    /// The call copies the record, and passes it to a background thread of the log. That thread appends the records in
    /// the order of the calls, and shares one sync among all that wait. A later [`Log::append`] or [`Log::sync`] does
    /// not wait for them, but [`Log::close`] does.
    ///
    /// **Dropping the future does not cancel the append.** You only do not learn its result. To retry after a timeout,
    /// give the record a [producer](NewRecord::producer). The copies take memory until they are appended, so limit how
    /// many appends are under way.
    ///
    /// A log from [`Log::open_on`] has no threads. There the call itself appends, and blocks.
    ///
    /// # Errors
    ///
    /// The future returns those of [`Log::append`].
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
            outcome: self.shared.queue(&[record.into()], AppendOptions::new()),
            output: |offsets| offsets.start,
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
            outcome: self.shared.queue(&records, options.into()),
            output: |offsets| offsets,
        }
    }
}

/// The future of [`Log::append_async`] and [`Log::append_batch_async`]. It borrows neither the log nor the records.
#[must_use = "the append goes on without its future, but nobody learns whether it has failed"]
pub struct Appending<T> {
    outcome: Arc<Outcome>,
    output: fn(Range<Offset>) -> T,
}

impl<T> Future for Appending<T> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        let mut progress = self.outcome.lock();
        match progress.result.take() {
            Some(result) => Poll::Ready(result.map(self.output)),
            None => {
                progress.waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl<T> fmt::Debug for Appending<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Appending").finish_non_exhaustive()
    }
}

/// Passes the result of an append to its future.
#[derive(Default)]
struct Outcome(Mutex<Progress>);

#[derive(Default)]
struct Progress {
    result: Option<Result<Range<Offset>>>,
    waker: Option<Waker>,
}

impl Outcome {
    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An append in the queue.
pub(super) struct Queued {
    records: Vec<OwnedRecord>,
    options: AppendOptions,
    /// `None` once the future has its result.
    outcome: Option<Arc<Outcome>>,
}

impl Queued {
    fn complete(&mut self, result: Result<Range<Offset>>) {
        let waker = self.outcome.take().and_then(|outcome| {
            let mut progress = outcome.lock();
            progress.result = Some(result);
            progress.waker.take()
        });
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        if self.outcome.is_some() {
            let cause = "a thread panicked while appending".to_owned();
            self.complete(Err(Error::Poisoned { cause }));
        }
    }
}

impl<B: Backend> Shared<B> {
    /// Gives an append to the sealer thread. Appends at once if no such thread can be started.
    fn queue(self: &Arc<Self>, records: &[NewRecord<'_>], options: AppendOptions) -> Arc<Outcome> {
        let outcome = Arc::<Outcome>::default();
        let mut append = Some(Queued {
            records: records.iter().map(OwnedRecord::of).collect(),
            options,
            outcome: Some(Arc::clone(&outcome)),
        });
        self.wake_sealer(|wanted| wanted.appends.extend(append.take()));
        match append {
            // The log is closing. Appending here would overtake the appends that the sealer still has.
            Some(mut append) if self.sealer.is_stopped() => {
                let poison = self.check_poisoned().err();
                append.complete(Err(poison.map_or(Error::Closed, Error::from)));
            }
            append => self.append_queued(Vec::from_iter(append)),
        }
        outcome
    }

    /// Appends in order, syncs once, and completes the futures.
    pub(super) fn append_queued(self: &Arc<Self>, appends: Vec<Queued>) {
        let unsynced = Vec::from_iter(appends.iter().map(|append| {
            let records = Vec::from_iter(append.records.iter().map(OwnedRecord::borrowed));
            self.append_unsynced(&records, append.options)
        }));
        for (mut append, unsynced) in appends.into_iter().zip(unsynced) {
            let appended = unsynced.and_then(|it| self.finish_append(it));
            append.complete(appended.map_err(Error::from));
        }
    }
}

/// A copy of a [`NewRecord`].
struct OwnedRecord {
    value: Vec<u8>,
    key: Vec<u8>,
    headers: Vec<Header>,
    timestamp_ms: Option<u64>,
    appended_ms: Option<u64>,
    producer: Option<(Vec<u8>, u64)>,
}

impl OwnedRecord {
    fn of(record: &NewRecord<'_>) -> Self {
        Self {
            value: record.value.to_vec(),
            key: record.key.to_vec(),
            headers: record.headers.to_vec(),
            timestamp_ms: record.timestamp_ms,
            appended_ms: record.appended_ms,
            producer: record.producer.map(|it| (it.id.to_vec(), it.sequence)),
        }
    }

    fn borrowed(&self) -> NewRecord<'_> {
        let record = NewRecord {
            value: &self.value,
            key: &self.key,
            headers: &self.headers,
            timestamp_ms: self.timestamp_ms,
            appended_ms: self.appended_ms,
            producer: None,
        };
        match &self.producer {
            Some((id, sequence)) => record.producer(id, *sequence),
            None => record,
        }
    }
}
