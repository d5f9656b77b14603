//! Appends that async code can await. They wait in a queue for the sealer thread, which appends them in order and then
//! syncs once for all. Any other call that changes the log first does that work itself, so it overtakes none of them.

use std::{
    fmt, io, mem,
    ops::Range,
    pin::Pin,
    sync::{Arc, PoisonError, Weak},
    task::{Context, Poll, Waker},
};

use super::{
    Log, Shared,
    append::Unsynced,
    producers::AWAITED_BATCHES_MAX,
    subscribers::{Postponed, wake_each},
};
use crate::{
    AppendOptions, Backend, Error, Header, NewRecord, Offset, Result,
    error::BoxedError,
    format::frame_bytes_max,
    sync::{
        Mutex, MutexGuard,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
};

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
        self.shared.awaited.bytes.load(Acquire)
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
        let mut progress = lock(&self.outcome);
        match progress.result.take() {
            Some(result) => {
                progress.is_reported = true;
                Poll::Ready(result.map(self.output))
            }
            None => {
                let before = progress.waker.replace(context.waker().clone());
                // Unlock first: dropping a waker may drop its task, and with it the log's last clone.
                drop((progress, before));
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
type Outcome = Mutex<Progress>;

#[derive(Default)]
struct Progress {
    result: Option<Result<Range<Offset>>>,
    waker: Option<Waker>,
    /// Whether the future has returned the result.
    is_reported: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The awaited appends that have not ended. Its locks are taken in the order of the fields.
pub(super) struct Awaited<B: Backend> {
    /// Held by the thread that syncs for the appends that it has taken from `appended`.
    finishing: Mutex<()>,
    /// Locked by the thread that carries out the appends of `queued`.
    appended: Mutex<Vec<(Queued, Appended<B>)>>,
    queued: Mutex<Queue>,
    /// The memory of all these appends. It is 0 only if there is no append.
    bytes: AtomicU64,
}

#[derive(Default)]
struct Queue {
    appends: Vec<Queued>,
    /// The last append that the disk has refused, and why.
    refused: Option<(Weak<Outcome>, io::ErrorKind)>,
}

type Appended<B> = Result<Unsynced<B>, BoxedError>;

impl<B: Backend> Default for Awaited<B> {
    fn default() -> Self {
        Self {
            finishing: Mutex::default(),
            appended: Mutex::default(),
            queued: Mutex::default(),
            bytes: AtomicU64::new(0),
        }
    }
}

impl<B: Backend> fmt::Debug for Awaited<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Awaited").finish_non_exhaustive()
    }
}

impl<B: Backend> Awaited<B> {
    fn push(&self, mut append: Queued) {
        self.bytes.fetch_add(append.bytes(), Relaxed);
        let mut queue = lock(&self.queued);
        if let Some((outcome, kind)) = &queue.refused
            && outcome.upgrade().is_some_and(|it| !lock(&it).is_reported)
        {
            append.refusal = Some(*kind);
        }
        queue.appends.push(append);
    }

    /// Refuses all appends until the caller of `refused` has its error, so that none takes its place unnoticed.
    fn refuse_after(&self, refused: &Queued, kind: io::ErrorKind, taken: &mut [Queued]) {
        let mut queue = lock(&self.queued);
        queue.refused = (refused.outcome.as_ref()).map(|it| (Arc::downgrade(it), kind));
        for later in taken.iter_mut().chain(&mut queue.appends) {
            later.refusal = Some(kind);
        }
    }

    /// Fails all appends, after a panic.
    pub(super) fn abandon(&self) {
        let mut appended = lock(&self.appended);
        let mut all = mem::take(&mut lock(&self.queued).appends);
        all.extend(appended.drain(..).map(|(append, _)| append));
        drop(appended);
        self.bytes
            .fetch_sub(all.iter().map(Queued::bytes).sum(), Release);
    }
}

/// An append in the queue.
struct Queued {
    records: Vec<OwnedRecord>,
    options: AppendOptions,
    /// Why the disk has refused an earlier append, if this one must fail with it.
    refusal: Option<io::ErrorKind>,
    /// `None` once the future has its result.
    outcome: Option<Arc<Outcome>>,
}

impl Queued {
    fn new(records: &[NewRecord<'_>], options: AppendOptions, outcome: &Arc<Outcome>) -> Self {
        Self {
            records: records.iter().map(OwnedRecord::of).collect(),
            options,
            refusal: None,
            outcome: Some(Arc::clone(outcome)),
        }
    }

    fn bytes(&self) -> u64 {
        let of_record =
            |it: &OwnedRecord| size_of::<OwnedRecord>() as u64 + frame_bytes_max(&it.borrowed());
        size_of::<(Self, Outcome)>() as u64 + self.records.iter().map(of_record).sum::<u64>()
    }

    /// Gives the future its result, and returns its waker.
    fn complete(&mut self, result: Result<Range<Offset>>) -> Option<Waker> {
        let outcome = self.outcome.take()?;
        let mut progress = lock(&outcome);
        progress.result = Some(result);
        progress.waker.take()
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        if self.outcome.is_some() {
            let cause = "a thread panicked while appending".to_owned();
            wake_each(self.complete(Err(Error::Poisoned { cause })));
        }
    }
}

impl<B: Backend> Shared<B> {
    /// Gives an append to the sealer thread. Appends at once if no such thread can be started.
    fn queue(self: &Arc<Self>, records: &[NewRecord<'_>], options: AppendOptions) -> Arc<Outcome> {
        let outcome = Arc::<Outcome>::default();
        let mut append = Some(Queued::new(records, options, &outcome));
        self.wake_sealer(|wanted| {
            wanted.append = true;
            if let Some(append) = append.take() {
                self.awaited.push(append);
            }
        });
        if let Some(mut append) = append {
            let appended = if self.sealer.is_stopped() {
                self.check_poisoned().and(Err(Error::Closed.into()))
            } else {
                self.append_awaited();
                self.append_copy(&append)
                    .and_then(|it| self.finish_append(it))
            };
            append.complete(appended.map_err(Error::from));
        }
        outcome
    }

    /// Carries out the awaited appends so far, but leaves their sync to the sealer. Call it without any lock of the log.
    #[inline(always)]
    pub(super) fn append_awaited(self: &Arc<Self>) {
        if self.awaited.bytes.load(Acquire) != 0 {
            self.append_queued();
        }
    }

    #[cold]
    #[inline(never)]
    fn append_queued(self: &Arc<Self>) {
        let _wakes = Postponed::begin();
        let mut appended = lock(&self.awaited.appended);
        let mut queued = mem::take(&mut lock(&self.awaited.queued).appends).into_iter();
        while let Some(append) = queued.next() {
            let unsynced = self.append_copy(&append);
            if let Err(e) = &unsynced
                && let (Error::Io { source, .. }, None) = (&**e, append.refusal)
            {
                (self.awaited).refuse_after(&append, source.kind(), queued.as_mut_slice());
            }
            appended.push((append, unsynced));
        }
    }

    fn append_copy(self: &Arc<Self>, append: &Queued) -> Appended<B> {
        if let Some(kind) = append.refusal {
            self.check_poisoned()?;
            let cause =
                format!("an earlier awaited append has failed ({kind}); await that one first");
            return Err(Error::io(
                "append to",
                self.backend.name(),
                io::Error::new(kind, cause),
            ));
        }
        let records = Vec::from_iter(append.records.iter().map(OwnedRecord::borrowed));
        self.append_at_once(&records, append.options, AWAITED_BATCHES_MAX)
    }

    /// Carries out the awaited appends so far, syncs once for all, and completes their futures. Call it without any
    /// lock of the log.
    pub(super) fn finish_awaited(self: &Arc<Self>) {
        if self.awaited.bytes.load(Acquire) == 0 {
            return;
        }
        self.append_queued();
        let wakes = Postponed::begin();
        let finishing = lock(&self.awaited.finishing);
        let appended = mem::take(&mut *lock(&self.awaited.appended));
        let finish = |(append, unsynced): (Queued, Appended<B>)| {
            (append, unsynced.and_then(|it| self.finish_append(it)))
        };
        let finished = Vec::from_iter(appended.into_iter().map(finish));
        let bytes = finished.iter().map(|(append, _)| append.bytes()).sum();
        self.awaited.bytes.fetch_sub(bytes, Release);
        // Unlock and store all results first, because a waker may call the log, or panic.
        drop(finishing);
        let completed = (finished.into_iter())
            .filter_map(|(mut append, result)| append.complete(result.map_err(Error::from)));
        wake_each(Vec::from_iter(completed));
        drop(wakes);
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

#[cfg(test)]
mod tests;
