//! Subscriptions, which read the records of a log and then wait for new ones.

#[cfg(not(target_family = "wasm"))]
use std::time::Duration;
use std::{fmt, ops::Range, sync::Arc};

use super::{
    history::{HistorySource, ReadHistory},
    shared::{Shared, chunk::Chunk, subscribers::Truncation},
};
#[cfg(not(target_family = "wasm"))]
use super::{
    shared::subscribers::Postponed, shared::subscribers::Sleeper, shared::subscribers::Waiting,
};
#[cfg(not(target_family = "wasm"))]
use crate::sync::Instant;
use crate::{
    Error, Log, Offset, Record, Result,
    error::BoxedError,
    format::Frame,
    storage::{Backend, DefaultBackend},
};

/// The number of bytes that a subscription reads at a time if the segment is not mapped into memory.
const READ_BYTES: usize = 256 << 10;

/// The records of a [`Log`] from an offset on, including those that are appended later: see [`Log::subscribe`].
///
/// A subscription returns each record once, in order, as soon as [`Log::read`] can read it. A record that is appended
/// with [`Durability::Synced`](crate::Durability::Synced) can be read when it is synced. It can be read earlier if a
/// later append has a weaker durability, a new segment begins, or a wrong index is rebuilt. It then stays readable even
/// if its sync fails. A record below [`Log::durable_offset`] cannot be lost in a power cut.
///
/// If there is no new record, the subscription can wait for one without using the processor.
/// [`Subscription::next_timeout`] waits for a limited time, and the `Iterator` waits without a limit.
/// [`Subscription::try_next`] does not wait. For async code there is `Subscription::into_stream`, with the feature
/// `stream`.
///
/// A damaged record is returned as an `Err`, and the subscription continues after it. Any other error ends the
/// subscription, until [`Subscription::seek`] sets the offset at which to continue. Otherwise a caller that ignores
/// errors could miss records without noticing. These errors end it:
///
/// * [`Error::OffsetOutOfRange`]: the subscription was too slow, and [`Log::truncate_before`] removed its next record.
///   The error contains the `lowest` offset of the log.
/// * [`Error::Truncated`]: [`Log::truncate_after`] or [`Log::reset`] removed records that the subscription had already
///   passed. New records get their offsets. The error contains the first of these offsets as `next`. Kafka's consumers
///   and `tail -F` would continue there. A subscription has passed all offsets below the one that it began at. So this
///   is also its first result if it begins past the end of the log, as a saved offset can after a restore.
/// * [`Error::Poisoned`]: no more records will come until the log is opened again.
///
/// The subscription also ends when the log is closed or dropped, after it has returned the remaining records. Some of
/// them may be missing if another process truncates the log before they are read. A subscription does not prevent the
/// log from being closed, or its directory from being opened again. It only keeps some files open until it is dropped.
///
/// A slow subscription does not slow down appends, and records that it has not read yet take no memory. It reads 256
/// KiB ahead, or keeps the file of one segment mapped. If that segment is removed, its disk space is free only when the
/// subscription is next asked for a record, or is dropped.
///
/// # On a log opened read-only
///
/// A writer in another process cannot wake subscriptions in this one. So a waiting subscription polls for new records,
/// as if it called [`Log::refresh`]. The polling interval is an eighth of the time since the last new record, but at
/// least 1 ms and at most 100 ms. If several subscriptions of the log wait, one of them polls for all. Other readers of
/// the log still need [`Log::refresh`] to notice that older records were redacted or compacted.
///
/// With the default options, a record arrives once its writer has synced it: see `Log::open_read_only`.
///
/// The log may be truncated and grow again between two polls, or a restore may replace it. To notice that, the
/// subscription keeps up to 64 KiB of checksums: those of the last 1,024 records that it has returned, of up to 256
/// before the offset that it began at, and of a sample of older ones. So `next` in [`Error::Truncated`] is exact for
/// recent records. Further back it can be too low, typically by an eighth of its distance, and unchanged records then
/// come again. A record that was replaced by the same bytes, including its time, counts as unchanged.
///
/// A stream polls in the same way. [`Subscription::try_next`] does not: it finds new records after a call of
/// [`Log::refresh`].
///
/// # In wasm
///
/// There are no threads that could wait, so `next_timeout` and the `Iterator` implementation are missing, and the
/// stream of a read-only log waits for a call of [`Log::refresh`].
///
/// # Example
///
/// ```
/// # use proglog::{Log, Next, Offset, Options, storage::MemoryBackend};
/// use std::{thread, time::Duration};
///
/// let log = Log::open_on(MemoryBackend::new(), Options::new())?;
/// log.append("there")?;
/// let mut subscription = log.subscribe(Offset(0));
/// let reader = thread::spawn(move || {
///     loop {
///         match subscription.next_timeout(Duration::from_secs(60))? {
///             Next::Record(record) => println!("{:?}", record.value()),
///             Next::NotYet => println!("a minute without a record"),
///             Next::Ended => return Ok::<_, proglog::Error>(subscription.offset()),
///         }
///     }
/// });
/// log.append("comes")?;
/// log.close()?;
/// assert_eq!(reader.join().unwrap()?, Offset(2));
/// # Ok::<(), proglog::Error>(())
/// ```
pub struct Subscription<B: Backend = DefaultBackend> {
    shared: Arc<Shared<B>>,
    next: Offset,
    chunk: Option<Chunk<B>>,
    truncation: Arc<Truncation>,
    /// Only for a read-only log, which does not learn of every truncation.
    history: Option<ReadHistory>,
    /// Whether the poll that was to find the first offset has failed, so that the next read must repeat it.
    has_failed_start: bool,
    ended: bool,
    #[cfg(not(target_family = "wasm"))]
    pace: Pace,
}

/// The result of asking a [`Subscription`] for a record.
#[derive(Debug)]
pub enum Next {
    /// The next record.
    Record(Record),
    /// The next record has not been appended yet.
    NotYet,
    /// No more records will come. The log was closed, or the subscription ended with an error and
    /// [`Subscription::seek`] was not called since then.
    Ended,
}

/// # Subscribing
impl<B: Backend> Log<B> {
    /// Returns a subscription to the records from `from` on, including those that are appended later. If `from` is past
    /// the end of the log, the subscription begins with [`Error::Truncated`]. See [`Subscription`].
    ///
    /// A subscription can be sent to another thread if the log can. A log can have any number of subscriptions.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append("a")?;
    /// let subscription = log.subscribe(Offset(1));
    /// log.append_batch(["b", "c"])?;
    /// log.close()?; // otherwise the subscription would wait for more records
    /// let records: Vec<_> = subscription.collect::<Result<_, _>>()?;
    /// assert_eq!(records.len(), 2);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn subscribe(&self, from: Offset) -> Subscription<B> {
        let mut subscription = self.resubscribe(from);
        subscription.history = history_of(&self.shared);
        subscription.has_failed_start = subscription.note_start().is_err();
        subscription
    }

    internal! {
        /// Continues a subscription of the log that this one replaces after a failure. The caller compares the two logs, so
        /// this waits if `from` is past the end.
        #[must_use]
        pub fn resubscribe(&self, from: Offset) -> Subscription<B> {
            Subscription {
                shared: Arc::clone(&self.shared),
                next: from,
                chunk: None,
                truncation: self.shared.status.watch_truncations(),
                history: None,
                has_failed_start: false,
                ended: false,
                #[cfg(not(target_family = "wasm"))]
                pace: Pace::default(),
            }
        }
    }
}

impl<B: Backend> Subscription<B> {
    /// Returns the next record if it has been appended. This may wait for the disk, but never for an append.
    ///
    /// # Errors
    ///
    /// [`Error::Corrupt`] for a damaged record, after which the subscription continues; [`Error::Io`] and the other
    /// errors listed at [`Subscription`], which end it.
    #[inline]
    pub fn try_next(&mut self) -> Result<Next> {
        if let Some(record) = self.next_in_chunk() {
            return Ok(Next::Record(record));
        }
        self.next_from_log()
    }

    /// Returns the offset of the next record.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.next
    }

    /// Continues at another offset, even if an error has ended the subscription. If the offset is past the end of the
    /// log, the next result is [`Error::Truncated`]. An earlier truncation that was not reported yet still is, unless
    /// the subscription seeks forwards.
    pub fn seek(&mut self, to: Offset) {
        self.chunk = None;
        if to > self.next {
            self.truncation.take();
            self.history = self.history.take().map(|_| ReadHistory::default());
        }
        // Polls have ignored rewrites of the segments behind the subscription.
        #[cfg(not(target_family = "wasm"))]
        if to < self.next && self.pace.found.take().is_some() {
            self.shared.segments.expire();
        }
        self.next = to;
        self.ended = false;
        self.has_failed_start = self.note_start().is_err();
    }

    pub(super) fn shared(&self) -> &Shared<B> {
        &self.shared
    }

    /// Returns the truncation that is reported next, if it lies below the subscription's offset.
    pub(super) fn truncation(&self) -> &Truncation {
        &self.truncation
    }

    /// Like [`Subscription::seek`] on a writable log, but a later truncation is still reported.
    pub(super) fn continue_at(&mut self, offset: Offset) {
        (self.next, self.ended) = (offset, false);
    }

    pub(super) fn drop_read_ahead(&mut self) {
        self.chunk = None;
    }

    /// Checks that the log has the offsets below the next one, which count as passed, and remembers their records.
    fn note_start(&mut self) -> Result<(), BoxedError> {
        let shared = &*self.shared;
        let end = || shared.segments.list().next_offset();
        if self.next > end() && shared.status.is_read_only() {
            shared.reader.poll()?;
        }
        if let Some(history) = &mut self.history {
            // With fewer checksums, a truncation is only reported too low.
            let _ = history.seek(&mut Source(shared), self.next);
        }
        let end = end();
        if self.next > end {
            self.truncation.note(end);
        }
        Ok(())
    }

    #[inline]
    fn next_in_chunk(&mut self) -> Option<Record> {
        if self.truncation.is_pending() {
            return None;
        }
        let (bytes, frame, layout) = self.chunk.as_mut()?.next(self.next)?;
        let record = Record::of(bytes.slice(frame), layout);
        if let Some(history) = &mut self.history {
            history.note(self.next, record.frame());
        }
        self.next = self.next.next();
        Some(record)
    }

    #[cold]
    fn next_from_log(&mut self) -> Result<Next> {
        if self.ended {
            return Ok(Next::Ended);
        }
        if let Err(e) = self.shared.status.check_owner() {
            return self.end_with(e.into());
        }
        if std::mem::take(&mut self.has_failed_start)
            && let Err(e) = self.note_start()
        {
            return self.end_with(e.into());
        }
        if let Some(chunk) = &mut self.chunk {
            let after = chunk.after_gaps(self.next);
            if after > self.next && !self.truncation.is_pending() {
                if let Some(history) = &mut self.history {
                    history.note_without_record(self.next..after);
                }
                self.next = after;
                return self.try_next();
            }
        }
        loop {
            let before = self.next;
            self.chunk = None;
            let found = self.read_on();
            // Check for truncation after the read, so as not to return a new record that reuses a truncated offset.
            let notice = self.truncation.take();
            let replaced = (self.history.as_mut())
                .map_or(Ok(None), |it| it.follow(&mut Source(&self.shared), before));
            let replaced = match replaced {
                Ok(replaced) => replaced,
                Err(e) => {
                    self.next = before;
                    notice.inspect(|&next| self.truncation.note(next));
                    return self.end_with(e);
                }
            };
            if let Some(next) = notice.into_iter().chain(replaced).min() {
                self.next = before;
                self.ended = false;
                if next < before {
                    let offset = before;
                    return self.end_with(Error::Truncated { offset, next });
                }
                // The record may have been read before the truncation, so read again.
                continue;
            }
            match (&mut self.history, &found) {
                (Some(history), Ok(Next::Record(record))) => {
                    history.note(record.offset(), record.frame())
                }
                (Some(history), _) => history.note_without_record(before..self.next),
                (None, _) => {}
            }
            return found;
        }
    }

    fn read_on(&mut self) -> Result<Next> {
        loop {
            let shared = &self.shared;
            // Load both flags before the next offset. If the log was closed by then, that offset is final.
            let (closed, poisoned) = (shared.status.has_ended(), shared.status.check_poisoned());
            if self.next >= shared.segments.list().next_offset() {
                self.ended = closed;
                return match poisoned {
                    _ if closed => Ok(Next::Ended),
                    Ok(()) => Ok(Next::NotYet),
                    Err(e) => self.end_with(e.into()),
                };
            }
            let found = shared
                .reader
                .in_segment(self.next, |segment| segment.read(self.next));
            return match found.map_err(Error::from) {
                Ok(record) => {
                    self.next = self.next.next();
                    if self.next < shared.segments.list().next_offset() {
                        // If this fails, the next call reads from the log again.
                        self.chunk = Chunk::read(&shared.segments, self.next, READ_BYTES).ok();
                    }
                    Ok(Next::Record(record))
                }
                Err(Error::Gap { next, .. }) => {
                    self.next = next;
                    continue;
                }
                // The log was truncated in the meantime.
                Err(Error::OffsetOutOfRange { next, .. }) if self.next >= next => Ok(Next::NotYet),
                Err(e @ Error::OffsetOutOfRange { lowest, .. }) => {
                    // Wait for a running reset, which announces its first offset before the log has it.
                    shared.segments.wait_for_removal();
                    if shared.segments.list().lowest() < lowest {
                        continue;
                    }
                    self.end_with(e)
                }
                Err(e) => match shared.segments.after_damage(&e) {
                    Some(after) => {
                        self.next = after;
                        Err(e)
                    }
                    None => self.end_with(e),
                },
            };
        }
    }

    fn end_with(&mut self, e: Error) -> Result<Next> {
        self.chunk = None;
        self.ended = true;
        Err(e)
    }
}

/// Returns an empty history if the log needs one. In a browser no one else writes.
pub(super) fn history_of<B: Backend>(shared: &Shared<B>) -> Option<ReadHistory> {
    (cfg!(not(target_os = "unknown")) && shared.status.is_read_only()).then(ReadHistory::default)
}

/// A log as the source of a [`ReadHistory`].
pub(super) struct Source<'a, B: Backend>(pub(super) &'a Shared<B>);

impl<B: Backend> HistorySource for Source<'_, B> {
    type Error = Error;

    #[inline]
    fn version(&mut self) -> Result<u64> {
        Ok(self.0.reader.replacements())
    }

    fn offsets(&mut self) -> Result<Range<Offset>> {
        let list = self.0.segments.list();
        Ok(list.lowest()..list.next_offset())
    }

    fn wait_for_version(&mut self) {
        self.0.segments.wait_for_removal();
    }

    fn frame(&mut self, offset: Offset) -> Result<Option<Frame>> {
        match self.0.reader.read(offset) {
            Ok(record) => Ok(Some(Frame::Record(record))),
            Err(e) if e.is_corrupt() || e.is_out_of_range() => Ok(None),
            Err(e) => e.gap().map(|gap| Some(Frame::Gap(gap))).ok_or(e.into()),
        }
    }
}

#[cfg(not(target_family = "wasm"))]
impl<B: Backend> Subscription<B> {
    /// Returns the next record. Waits until it is appended, but no longer than `timeout`.
    ///
    /// # Errors
    ///
    /// Those of [`Subscription::try_next`].
    #[inline]
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        match self.try_next() {
            Ok(Next::NotYet) => self.wait_until(Instant::now().checked_add(timeout)),
            found => found,
        }
    }

    #[cold]
    fn wait_until(&mut self, deadline: Option<Instant>) -> Result<Next> {
        let is_past = || deadline.is_some_and(|deadline| Instant::now() >= deadline);
        loop {
            let due = self.poll_if_due()?;
            if is_past() {
                return self.try_next();
            }
            let sleeper = Sleeper::new();
            let waiting = Waiting::begin(
                self.shared.status.subscribers(),
                Arc::clone(&sleeper).into(),
            );
            let mut found = self.try_next();
            if matches!(found, Ok(Next::NotYet)) {
                sleeper.sleep(deadline.into_iter().chain(due).min());
                drop(waiting);
                found = self.try_next();
            }
            if !matches!(found, Ok(Next::NotYet)) {
                self.pace.found = due.map(|_| Instant::now());
                return found;
            }
        }
    }

    /// Polls a read-only log for new records if a poll is due, and returns the time of the next poll. Returns `None` if
    /// the log is writable or closed, and so needs no polling.
    fn poll_if_due(&mut self) -> Result<Option<Instant>> {
        if !self.shared.status.is_read_only() || self.shared.status.is_closed() {
            return Ok(None);
        }
        let _wakes = Postponed::begin();
        // One subscription polls on behalf of all. If it finds a change, it wakes the others.
        let mut last_poll = self.shared.reader.last_poll();
        let now = Instant::now();
        let wait = self.pace.wait(now);
        // Poll now if the poll is almost due. Otherwise a caller whose timeout ends at about the same time would wake up
        // twice.
        let early = Pace::SHORTEST.min(wait / 2);
        if let Some(due) = last_poll.map(|last_poll| last_poll + wait)
            && now + early < due
        {
            return Ok(Some(due));
        }
        let refreshed = self.shared.reader.poll();
        let now = Instant::now();
        *last_poll = Some(now);
        drop(last_poll);
        if let Err(e) = refreshed {
            self.end_with(e.into())?;
        }
        Ok(Some(now + wait))
    }
}

/// Determines how often to poll for records that another process appended.
#[cfg(not(target_family = "wasm"))]
#[derive(Debug, Default)]
struct Pace {
    /// The time when a new record was last found.
    found: Option<Instant>,
}

#[cfg(not(target_family = "wasm"))]
impl Pace {
    const SHORTEST: Duration = Duration::from_millis(1);
    const LONGEST: Duration = Duration::from_millis(100);

    /// Returns the polling interval: an eighth of the time since the last new record. If records arrive regularly,
    /// polling thus delays each by at most an eighth of their period.
    fn wait(&mut self, now: Instant) -> Duration {
        let found = *self.found.get_or_insert(now);
        (now.saturating_duration_since(found) / 8).clamp(Self::SHORTEST, Self::LONGEST)
    }
}

/// Waits for each record without a time limit, and ends when the subscription ends.
#[cfg(not(target_family = "wasm"))]
impl<B: Backend> Iterator for Subscription<B> {
    type Item = Result<Record>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let found = match self.try_next() {
            Ok(Next::NotYet) => self.wait_until(None),
            found => found,
        };
        match found {
            Ok(Next::Record(record)) => Some(Ok(record)),
            Ok(Next::NotYet | Next::Ended) => None,
            Err(e) => Some(Err(e)),
        }
    }
}

impl<B: Backend> fmt::Debug for Subscription<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("offset", &self.next)
            .finish_non_exhaustive()
    }
}

#[cfg(feature = "stream")]
pub use stream::SubscriptionStream;

/// Subscriptions for async code.
#[cfg(feature = "stream")]
mod stream {
    use std::{
        pin::Pin,
        task::{Context, Poll, Waker},
    };

    use futures_core::Stream;

    use super::{Next, Subscription};
    use crate::{
        Record, Result,
        log::shared::subscribers::Waiting,
        storage::{Backend, DefaultBackend},
    };
    #[cfg(not(target_family = "wasm"))]
    use crate::{log::TimedWake, sync::Instant};

    /// A [`Subscription`] as a [`Stream`], for any async executor. Appends wake it. On a log opened read-only, a
    /// thread that all logs share wakes it for each poll of the files.
    ///
    /// The appending thread calls the waker, and so may one that is compacting or shipping the log. So the waker should
    /// only schedule the task, as the wakers of executors do, and not run it.
    ///
    /// The stream reads in the thread that polls it, from memory or from a mapped file. Polling may therefore wait for
    /// the disk. If that is a problem, use a separate thread for a stream that reads much from a slow disk.
    ///
    /// To cancel the stream, drop it, or drop the future that waits for its next record. No record is lost.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// use futures_lite::{StreamExt, future::block_on};
    ///
    /// let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// let mut records = log.subscribe(Offset(0)).into_stream();
    /// log.append("hello")?;
    /// let record = block_on(records.next()).expect("the log is open")?;
    /// assert_eq!(record.value(), b"hello");
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub struct SubscriptionStream<B: Backend = DefaultBackend> {
        subscription: Subscription<B>,
        waiting: Option<Waiting>,
        /// Wakes the stream of a read-only log for its next poll.
        #[cfg(not(target_family = "wasm"))]
        timer: Option<TimedWake>,
    }

    impl<B: Backend> std::fmt::Debug for SubscriptionStream<B> {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("SubscriptionStream")
                .field("subscription", &self.subscription)
                .finish_non_exhaustive()
        }
    }

    impl<B: Backend> Subscription<B> {
        /// Converts the subscription into a [`Stream`] of the same records.
        #[must_use]
        pub fn into_stream(self) -> SubscriptionStream<B> {
            SubscriptionStream {
                subscription: self,
                waiting: None,
                #[cfg(not(target_family = "wasm"))]
                timer: None,
            }
        }
    }

    impl<B: Backend> SubscriptionStream<B> {
        /// Returns the subscription, for example to get its offset or to [seek](Subscription::seek).
        pub fn subscription(&mut self) -> &mut Subscription<B> {
            &mut self.subscription
        }

        /// Converts the stream back into a subscription, for code that is not async.
        #[must_use]
        pub fn into_subscription(self) -> Subscription<B> {
            self.subscription
        }

        /// Like [`Subscription::try_next`], but polls a read-only log if that is due, and sets the timer for the next
        /// poll.
        #[cfg(not(target_family = "wasm"))]
        fn find(&mut self, waker: &Waker) -> Result<Next> {
            let (subscription, has_waited) = (&mut self.subscription, self.timer.take().is_some());
            let mut found = subscription.try_next()?;
            let mut due = None;
            if matches!(found, Next::NotYet) {
                due = subscription.poll_if_due()?;
            }
            if let Some(due) = due {
                found = subscription.try_next()?;
                if matches!(found, Next::NotYet) {
                    let wait = due.saturating_duration_since(Instant::now());
                    let timer = TimedWake::after(wait, waker);
                    self.timer = Some(timer.inspect_err(|_| subscription.ended = true)?);
                }
            }
            if (has_waited || due.is_some()) && !matches!(found, Next::NotYet) {
                subscription.pace.found = Some(Instant::now());
            }
            Ok(found)
        }

        #[cfg(target_family = "wasm")]
        fn find(&mut self, _: &Waker) -> Result<Next> {
            self.subscription.try_next()
        }
    }

    impl<B: Backend> Stream for SubscriptionStream<B> {
        type Item = Result<Record>;

        fn poll_next(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Self::Item>> {
            let this = &mut *self;
            loop {
                let found = match this.find(context.waker()) {
                    Ok(Next::Record(record)) => Some(Ok(record)),
                    Ok(Next::Ended) => None,
                    Err(e) => Some(Err(e)),
                    Ok(Next::NotYet) => {
                        let waker = context.waker();
                        match &this.waiting {
                            Some(waiting) if !waiting.is_woken_or(waker) => return Poll::Pending,
                            // Check again after registering the waker, because a record may have come in the meantime.
                            _ => {
                                this.waiting = Some(Waiting::begin(
                                    this.subscription.shared.status.subscribers(),
                                    waker.clone(),
                                ))
                            }
                        }
                        continue;
                    }
                };
                // Unregister the waker, because a registered one slows down appends.
                this.waiting = None;
                return Poll::Ready(found);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{thread, time::Duration};

    use super::*;
    use crate::{Options, storage::MemoryBackend};

    fn log() -> Log<MemoryBackend> {
        Log::open_on(MemoryBackend::new(), Options::new()).unwrap()
    }

    fn waiting(log: &Log<MemoryBackend>) -> usize {
        log.shared.status.subscribers().waiting()
    }

    #[test]
    fn only_those_who_wait_are_counted() {
        let log = log();
        let mut subscription = log.subscribe(Offset(0));
        let found = subscription.next_timeout(Duration::from_millis(1));
        assert!(matches!(found, Ok(Next::NotYet)));
        assert_eq!(waiting(&log), 0);
        let reader = thread::spawn(move || {
            assert!(matches!(subscription.next(), Some(Ok(_))));
            subscription
        });
        while waiting(&log) == 0 {
            thread::yield_now();
        }
        log.append("any").unwrap();
        let subscription = reader.join().unwrap();
        assert_eq!(waiting(&log), 0);
        drop(subscription);
    }

    #[cfg(feature = "stream")]
    #[test]
    fn a_stream_that_is_dropped_waits_no_more() {
        use futures_lite::{StreamExt, future};

        let log = log();
        let mut records = log.subscribe(Offset(0)).into_stream();
        assert!(future::block_on(future::poll_once(records.next())).is_none());
        assert_eq!(waiting(&log), 1);
        assert!(future::block_on(future::poll_once(records.next())).is_none());
        assert_eq!(waiting(&log), 1);
        drop(records);
        assert_eq!(waiting(&log), 0);

        let mut records = log.subscribe(Offset(0)).into_stream();
        assert!(future::block_on(future::poll_once(records.next())).is_none());
        log.append("any").unwrap();
        assert!(future::block_on(records.next()).is_some());
        assert_eq!(waiting(&log), 0);
    }

    #[test]
    fn subscriptions_that_are_dropped_are_forgotten() {
        let log = log();
        for _ in 0..10_000 {
            drop(log.subscribe(Offset(0)));
        }
        assert!(log.shared.status.subscribers().known() < 100);
    }

    #[test]
    fn it_looks_again_soon_and_then_less_and_less() {
        let start = Instant::now();
        let mut pace = Pace { found: Some(start) };
        let mut now = start;
        let mut looks = 0;
        while now < start + Duration::from_secs(1) {
            let wait = pace.wait(now);
            assert!(wait >= Pace::SHORTEST && wait <= Pace::LONGEST);
            assert!(wait <= ((now - start) / 8).max(Pace::SHORTEST));
            (now, looks) = (now + wait, looks + 1);
        }
        assert!((20..60).contains(&looks), "{looks}");
    }
}
