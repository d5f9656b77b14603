//! The queue of awaited appends. The log in the sandbox uses it too.

use std::{
    fmt, io, mem,
    ops::Range,
    sync::{Arc, Weak},
    task::{Context, Poll, Waker},
};

use crate::{
    AppendOptions, Error, Header, NewRecord, Offset, Result,
    format::frame_bytes_max,
    log::shared::subscribers::{Postponed, wake_each},
    sync::{
        Mutex,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
        lock,
        process::OwningProcess,
    },
};

/// A log that carries out the appends of an [`AppendQueue`] in two steps, so that they can share a sync.
pub trait AppendTarget {
    /// An append that may still need its sync.
    type Pending;

    /// Appends the records, without waiting for their sync.
    fn begin(&self, records: &[NewRecord<'_>], options: AppendOptions) -> Result<Self::Pending>;
    /// Waits until the records are as durable as requested.
    fn finish(&self, pending: Self::Pending) -> Result<Range<Offset>>;
    /// Returns the error of an append that is refused because an earlier one has failed.
    fn refusal(&self, source: io::Error) -> Error;
}

/// The awaited appends that have not ended. Its locks are taken in the order of the fields.
pub struct AppendQueue<P> {
    /// Held by the thread that syncs for the appends that it has taken from `appended`.
    finishing: Mutex<()>,
    /// Locked by the thread that carries out the appends of `queued`.
    appended: Mutex<Vec<(Queued, Result<P>)>>,
    queued: Mutex<Queue>,
    /// The memory of all these appends. It is 0 only if there is no append.
    bytes: AtomicU64,
    /// The process that has opened the log.
    pub(crate) process: OwningProcess,
}

#[derive(Default)]
struct Queue {
    appends: Vec<Queued>,
    /// The last append that the disk has refused, and why.
    refused: Option<(Weak<Outcome>, io::ErrorKind)>,
}

impl<P> Default for AppendQueue<P> {
    fn default() -> Self {
        Self {
            finishing: Mutex::default(),
            appended: Mutex::default(),
            queued: Mutex::default(),
            bytes: 0.into(),
            process: OwningProcess::default(),
        }
    }
}

impl<P> Drop for AppendQueue<P> {
    fn drop(&mut self) {
        if !self.process.is_current() {
            // Dropping the parent's appends would lock their futures, and wake their tasks.
            mem::forget((mem::take(&mut self.appended), mem::take(&mut self.queued)));
        }
    }
}

impl<P> fmt::Debug for AppendQueue<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AppendQueue").finish_non_exhaustive()
    }
}

impl<P> AppendQueue<P> {
    /// See [`Log::queued_bytes`](crate::Log::queued_bytes).
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Acquire)
    }

    pub(crate) fn push(&self, mut append: Queued) {
        self.bytes.fetch_add(append.bytes(), Relaxed);
        let mut queue = lock(&self.queued);
        if let Some((outcome, kind)) = &queue.refused
            && outcome.upgrade().is_some_and(|it| !lock(&it).is_reported)
        {
            append.refusal = Some(*kind);
        }
        queue.appends.push(append);
    }

    /// Carries out the queued appends, but leaves their sync to [`AppendQueue::finish`]. Call it without any lock of the
    /// log.
    #[cold]
    #[inline(never)]
    pub fn append_queued(&self, log: &impl AppendTarget<Pending = P>) {
        let _wakes = Postponed::begin();
        let mut appended = lock(&self.appended);
        let mut queued = mem::take(&mut lock(&self.queued).appends).into_iter();
        while let Some(append) = queued.next() {
            let unsynced = append.begin(log);
            if let Err(e) = &unsynced
                && let (Error::Io { source, .. }, None) = (e, append.refusal)
            {
                self.refuse_after(&append, source.kind(), queued.as_mut_slice());
            }
            appended.push((append, unsynced));
        }
    }

    /// Refuses all appends until the caller of `refused` has its error, so that none takes its place unnoticed.
    fn refuse_after(&self, refused: &Queued, kind: io::ErrorKind, taken: &mut [Queued]) {
        let mut queue = lock(&self.queued);
        queue.refused = (refused.outcome.as_ref()).map(|it| (Arc::downgrade(it), kind));
        for later in taken.iter_mut().chain(&mut queue.appends) {
            later.refusal = Some(kind);
        }
    }

    /// Carries out the awaited appends so far, syncs once for all, and completes their futures. Call it without any
    /// lock of the log.
    pub fn finish(&self, log: &impl AppendTarget<Pending = P>) {
        if self.bytes.load(Acquire) == 0 {
            return;
        }
        self.append_queued(log);
        let wakes = Postponed::begin();
        let finishing = lock(&self.finishing);
        let appended = mem::take(&mut *lock(&self.appended));
        let finish = |(append, unsynced): (Queued, Result<P>)| {
            (append, unsynced.and_then(|it| log.finish(it)))
        };
        let finished = Vec::from_iter(appended.into_iter().map(finish));
        let bytes = finished.iter().map(|(append, _)| append.bytes()).sum();
        self.bytes.fetch_sub(bytes, Release);
        // Unlock and store all results first, because a waker may call the log, or panic.
        drop(finishing);
        let completed =
            (finished.into_iter()).filter_map(|(mut append, result)| append.complete(result));
        wake_each(Vec::from_iter(completed));
        drop(wakes);
    }

    /// Fails all appends, after a panic.
    pub fn abandon(&self) {
        let mut appended = lock(&self.appended);
        let mut all = mem::take(&mut lock(&self.queued).appends);
        all.extend(appended.drain(..).map(|(append, _)| append));
        drop(appended);
        self.bytes
            .fetch_sub(all.iter().map(Queued::bytes).sum(), Release);
    }
}

/// Passes the result of an append to its future.
pub(crate) type Outcome = Mutex<Progress>;

#[derive(Default)]
pub(crate) struct Progress {
    pub(super) result: Option<Result<Range<Offset>>>,
    waker: Option<Waker>,
    /// Whether the future has returned the result.
    is_reported: bool,
}

/// Takes the result of an append, or registers the task's waker if there is none yet.
pub(crate) fn poll_outcome(
    outcome: &Outcome,
    context: &Context<'_>,
) -> Poll<Result<Range<Offset>>> {
    let mut progress = lock(outcome);
    if let Some(result) = progress.result.take() {
        progress.is_reported = true;
        return Poll::Ready(result);
    }
    let before = progress.waker.replace(context.waker().clone());
    // Unlock first: dropping a waker may drop its task, and with it the log's last clone.
    drop((progress, before));
    Poll::Pending
}

/// An append in the queue.
pub(crate) struct Queued {
    records: Vec<OwnedRecord>,
    options: AppendOptions,
    /// Why the disk has refused an earlier append, if this one must fail with it.
    refusal: Option<io::ErrorKind>,
    /// `None` once the future has its result.
    outcome: Option<Arc<Outcome>>,
}

impl Queued {
    pub(crate) fn new(
        records: &[NewRecord<'_>],
        options: AppendOptions,
        outcome: &Arc<Outcome>,
    ) -> Self {
        Self {
            records: records.iter().map(OwnedRecord::of).collect(),
            options,
            refusal: None,
            outcome: Some(Arc::clone(outcome)),
        }
    }

    pub(super) fn begin<T: AppendTarget>(&self, log: &T) -> Result<T::Pending> {
        if let Some(kind) = self.refusal {
            let cause =
                format!("an earlier awaited append has failed ({kind}); await that one first");
            return Err(log.refusal(io::Error::new(kind, cause)));
        }
        let records = Vec::from_iter(self.records.iter().map(OwnedRecord::borrowed));
        log.begin(&records, self.options)
    }

    fn bytes(&self) -> u64 {
        let of_record =
            |it: &OwnedRecord| size_of::<OwnedRecord>() as u64 + frame_bytes_max(&it.borrowed());
        size_of::<(Self, Outcome)>() as u64 + self.records.iter().map(of_record).sum::<u64>()
    }

    /// Gives the future its result, and returns its waker.
    pub(super) fn complete(&mut self, result: Result<Range<Offset>>) -> Option<Waker> {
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
