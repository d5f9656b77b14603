//! Appends that async code can await. They wait in a queue for the sealer thread, which appends them in order and then
//! syncs once for all. Any other call that changes the log first does that work itself, so it overtakes none of them.

use std::{
    io, mem,
    ops::Range,
    sync::{Arc, Weak},
    task::{Context, Poll, Waker},
};

use super::{
    appender::{Appender, PendingAppend},
    directory::Directory,
    producer_table::AWAITED_BATCHES_MAX,
    scheduler::Scheduler,
    subscribers::{Postponed, wake_each},
};
use crate::{
    AppendOptions, Backend, Error, Header, NewRecord, Offset, Result,
    error::BoxedError,
    format::frame_bytes_max,
    sync::{
        Mutex,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
        lock,
    },
};

/// The awaited appends that have not ended. Its locks are taken in the order of the fields.
pub(crate) struct AwaitedAppends<B: Backend> {
    /// Held by the thread that syncs for the appends that it has taken from `appended`.
    finishing: Mutex<()>,
    /// Locked by the thread that carries out the appends of `queued`.
    appended: Mutex<Vec<(Queued, Appended<B>)>>,
    queued: Mutex<Queue>,
    /// The memory of all these appends. It is 0 only if there is no append.
    bytes: AtomicU64,
    scheduler: Arc<Scheduler<B>>,
    directory: Arc<Directory<B>>,
}

#[derive(Default)]
struct Queue {
    appends: Vec<Queued>,
    /// The last append that the disk has refused, and why.
    refused: Option<(Weak<Outcome>, io::ErrorKind)>,
}

type Appended<B> = Result<PendingAppend<B>, BoxedError>;

impl<B: Backend> AwaitedAppends<B> {
    pub(crate) fn new(scheduler: &Arc<Scheduler<B>>, directory: &Arc<Directory<B>>) -> Self {
        Self {
            finishing: Mutex::default(),
            appended: Mutex::default(),
            queued: Mutex::default(),
            bytes: 0.into(),
            scheduler: Arc::clone(scheduler),
            directory: Arc::clone(directory),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Acquire)
    }

    /// Gives an append to the sealer thread. Appends at once if no such thread can be started.
    pub(crate) fn queue(
        &self,
        appender: &Appender<B>,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Arc<Outcome> {
        // Claim the log now, or a forked child's close would not wait for this append.
        if !self.directory.status().owner().is_current() {
            self.scheduler.claim();
        }
        let outcome = Arc::<Outcome>::default();
        let mut append = Some(Queued::new(records, options, &outcome));
        self.scheduler.sealer().submit(|has_appends| {
            *has_appends = true;
            if let Some(append) = append.take() {
                self.push(append);
            }
        });
        if let Some(mut append) = append {
            let appended = if self.scheduler.sealer().lock().is_stopped {
                self.directory
                    .status()
                    .check_poisoned()
                    .and(Err(Error::Closed.into()))
            } else {
                if self.bytes() != 0 {
                    self.append_queued(appender);
                }
                self.append_copy(appender, &append)
                    .and_then(|it| appender.finish_append(it))
            };
            append.complete(appended.map_err(Error::from));
        }
        outcome
    }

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

    /// Carries out the queued appends, but leaves their sync to the sealer. Call it without any lock of the log.
    #[cold]
    #[inline(never)]
    pub(crate) fn append_queued(&self, appender: &Appender<B>) {
        let _wakes = Postponed::begin();
        let mut appended = lock(&self.appended);
        let mut queued = mem::take(&mut lock(&self.queued).appends).into_iter();
        while let Some(append) = queued.next() {
            let unsynced = self.append_copy(appender, &append);
            if let Err(e) = &unsynced
                && let (Error::Io { source, .. }, None) = (&**e, append.refusal)
            {
                self.refuse_after(&append, source.kind(), queued.as_mut_slice());
            }
            appended.push((append, unsynced));
        }
    }

    fn append_copy(&self, appender: &Appender<B>, append: &Queued) -> Appended<B> {
        if let Some(kind) = append.refusal {
            self.directory.status().check_poisoned()?;
            let cause =
                format!("an earlier awaited append has failed ({kind}); await that one first");
            return Err(Error::io(
                "append to",
                self.directory.backend().name(),
                io::Error::new(kind, cause),
            ));
        }
        let records = Vec::from_iter(append.records.iter().map(OwnedRecord::borrowed));
        appender.begin_append(&records, append.options, AWAITED_BATCHES_MAX)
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
    pub(crate) fn finish(&self, appender: &Appender<B>) {
        if self.bytes.load(Acquire) == 0 {
            return;
        }
        self.append_queued(appender);
        let wakes = Postponed::begin();
        let finishing = lock(&self.finishing);
        let appended = mem::take(&mut *lock(&self.appended));
        let finish = |(append, unsynced): (Queued, Appended<B>)| {
            (append, unsynced.and_then(|it| appender.finish_append(it)))
        };
        let finished = Vec::from_iter(appended.into_iter().map(finish));
        let bytes = finished.iter().map(|(append, _)| append.bytes()).sum();
        self.bytes.fetch_sub(bytes, Release);
        // Unlock and store all results first, because a waker may call the log, or panic.
        drop(finishing);
        let completed = (finished.into_iter())
            .filter_map(|(mut append, result)| append.complete(result.map_err(Error::from)));
        wake_each(Vec::from_iter(completed));
        drop(wakes);
    }

    /// Fails all appends, after a panic.
    pub(crate) fn abandon(&self) {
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
    result: Option<Result<Range<Offset>>>,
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
