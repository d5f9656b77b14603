//! Named consumers: subscriptions whose offset the log keeps. `shared/consumers.rs` stores them.

#[cfg(not(target_family = "wasm"))]
use std::time::Duration;
use std::{fmt, sync::Arc};

use super::{
    files::as_failed_read,
    shared::{Shared, consumers::Progress},
};
use crate::{
    Error, Log, Next, Offset, Result, Subscription,
    error::BoxedError,
    report::ConsumerSummary,
    storage::{Backend, DefaultBackend},
};
#[cfg(doc)]
use crate::{Position, Retention};

/// A reader that continues after its last commit when the program runs again: see [`Log::consumer`].
///
/// It reads like a [`Subscription`], and so skips gaps and continues after a damaged record. After a crash, it repeats
/// the records that it had not committed, and skips none.
///
/// Two errors tell it that records were removed, also while it was not in use. Each is returned once, and the consumer
/// then continues by itself. Like a record, the error comes again in the next run unless you commit after it. A run is
/// told only about the last commit: it does not learn of truncated records that an earlier run had read but not committed.
///
/// * [`Error::Truncated`]: the log was truncated or reset below the consumer's offset. Undo the records from `next` on.
///   The consumer continues there. If a crash has interrupted the truncation, some of these records may come again.
/// * [`Error::OffsetOutOfRange`]: retention or [`Log::truncate_before`] has removed records that it had not read. The
///   consumer continues at `lowest`.
///
/// It does not pass a record that the disk fails to deliver. It returns [`Error::Io`], and the next call tries again. To
/// give up such a record, [seek](Self::seek) past it or repair the log.
///
/// Dropping a consumer frees its name, and commits nothing. A consumer does not keep its log open.
pub struct Consumer<B: Backend = DefaultBackend> {
    subscription: Subscription<B>,
    /// Keeps the name claimed.
    name: Arc<str>,
}

/// # Consuming
impl<B: Backend> Log<B> {
    /// Returns the consumer with this name, which begins after its last commit. A new one begins at the oldest record.
    /// It is on stable storage when this returns, and exists until [`Log::remove_consumer`].
    ///
    /// A name has 1 to 255 bytes, and no control characters. A log has at most 1,024 consumers.
    /// [`Retention::remove_consumed`](Retention::remove_consumed()) makes the log a queue. Another process cannot have a
    /// consumer, but it can keep a [`Position`].
    ///
    /// # Errors
    ///
    /// [`Error::ConsumerInUse`] until the earlier `Consumer` with this name is dropped; [`Error::InvalidArgument`];
    /// [`Error::Io`], also if the disk has no space for a new consumer, which may then exist or not; [`Error::ReadOnly`], [`Error::Poisoned`],
    /// [`Error::Closed`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Next, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// let mut printer = log.consumer("printer")?;
    /// while let Next::Record(record) = printer.try_next()? {
    ///     println!("{record:?}");
    ///     printer.commit()?;
    /// }
    /// drop(printer);
    /// assert_eq!(log.consumer("printer")?.offset(), Offset(2));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn consumer(&self, name: &str) -> Result<Consumer<B>> {
        self.shared.status.check_owner()?;
        let name = self.shared.consumers.claims.claim(name)?;
        let subscription = self.shared.open_consumer(&name, |progress| {
            let subscription = self.subscribe(progress.passed);
            if progress.next < progress.passed {
                subscription.truncation().note(progress.next);
            }
            subscription
        })?;
        Ok(Consumer { subscription, name })
    }

    /// Returns the log's consumers with their lag, ordered by name. A log that was [shipped](Log::ship_to) has one named
    /// `proglog.outbox`. A read-only log counts from the writer's last commits to its own [`Log::next_offset`].
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the consumers' file cannot be read, or is damaged.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// log.consumer("printer")?;
    /// assert_eq!(log.consumers()?[0].lag, 2);
    /// assert!(log.remove_consumer("printer")?);
    /// assert!(log.consumers()?.is_empty());
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn consumers(&self) -> Result<Vec<ConsumerSummary>> {
        self.shared.status.check_owner()?;
        Ok(self.shared.consumers.list()?)
    }

    /// Durably removes a consumer, so that the log no longer keeps records for it. Returns whether it existed.
    /// If the consumers' file is damaged, the name `proglog.consumers` stands for those whose cursors are lost.
    ///
    /// # Errors
    ///
    /// [`Error::ConsumerInUse`], [`Error::Io`], [`Error::ReadOnly`], [`Error::Poisoned`], [`Error::Closed`].
    pub fn remove_consumer(&self, name: &str) -> Result<bool> {
        self.shared.status.check_owner()?;
        let _claim = self.shared.consumers.claims.claim(name)?;
        let removing = self.shared.truncator.lock();
        let existed = self.shared.consumers.remove(name)?;
        drop(removing);
        self.shared.remove_consumed();
        Ok(existed)
    }
}

/// The steps of [`Log::consumer`] and [`Consumer::commit`], for the wasm module. Its host reads, and claims the names.
#[cfg(feature = "internals")]
#[doc(hidden)]
impl<B: Backend> Log<B> {
    /// Adds a consumer unless it exists, and returns its progress.
    pub fn open_consumer(&self, name: &str) -> Result<Progress> {
        Ok(self.shared.open_consumer(name, |progress| progress)?)
    }

    /// Moves a consumer. [`Log::sync_commits`] makes that durable.
    pub fn begin_commit(&self, name: &str, progress: Progress) -> Result<()> {
        Ok(self.shared.begin_commit(name, || progress)?)
    }

    /// Makes all commits so far durable.
    pub fn sync_commits(&self) -> Result<()> {
        Ok(self.shared.sync_commits()?)
    }
}

impl<B: Backend> Shared<B> {
    /// Adds a consumer unless it exists, and passes its progress to `begin`. No record is removed meanwhile.
    fn open_consumer<T>(
        &self,
        name: &str,
        begin: impl FnOnce(Progress) -> T,
    ) -> Result<T, BoxedError> {
        let _removing = self.truncator.lock();
        self.consumers.add(name)?;
        self.consumers.progress(name).map(begin)
    }

    fn begin_commit(&self, name: &str, progress: impl Fn() -> Progress) -> Result<(), BoxedError> {
        self.status.check_owner()?;
        if progress().next > self.commit.durable() {
            self.appender.sync()?;
        }
        // A truncation holds the writer. So it is either part of the progress, or will find the new cursor.
        let _writer = self.writer.lock()?;
        let (progress, durable) = (progress(), self.commit.durable());
        if progress.next > durable {
            return Err(self.segments.list().out_of_range(progress.next, durable));
        }
        self.consumers.set(name, progress)
    }

    fn sync_commits(&self) -> Result<(), BoxedError> {
        self.consumers.store()?;
        self.remove_consumed();
        Ok(())
    }

    /// Removes what a queue or an outbox no longer needs. A browser's log has no retention of its own.
    fn remove_consumed(&self) {
        // Ignore errors: one that matters poisons the log, and the next commit tries again.
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        let _ = self.space.trim_consumed();
    }
}

impl<B: Backend> Consumer<B> {
    /// Returns the next record if it has been appended. This may wait for the disk, but never for an append.
    ///
    /// # Errors
    ///
    /// Those listed at [`Consumer`], and those of [`Subscription::try_next`].
    #[inline]
    pub fn try_next(&mut self) -> Result<Next> {
        (self.subscription.try_next()).map_err(|e| self.subscription.continue_after(e))
    }

    /// Returns the next record. Waits until it is appended, but no longer than `timeout`.
    ///
    /// # Errors
    ///
    /// Those of [`Consumer::try_next`].
    #[cfg(not(target_family = "wasm"))]
    #[inline]
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        let found = self.subscription.next_timeout(timeout);
        found.map_err(|e| self.subscription.continue_after(e))
    }

    /// Stores the consumer's offset, so that the records returned so far do not come again. It is on stable storage when
    /// this returns, and so are those records: the call first syncs the log if they were not.
    ///
    /// A commit takes about as long as a synced append, so commit after many records if you need more throughput.
    /// Consumers that commit at the same time share a sync. A commit needs no disk space. In a queue, it also removes
    /// the segments that all consumers have passed.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], after which the commit may or may not be stored; [`Error::Poisoned`], [`Error::Closed`].
    pub fn commit(&mut self) -> Result<()> {
        self.subscription.commit_as(&self.name)
    }

    /// Returns the offset of the next record.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.subscription.offset()
    }

    /// Continues at another offset, like [`Subscription::seek`]. The next commit stores it.
    pub fn seek(&mut self, to: Offset) {
        self.subscription.seek(to);
    }
}

impl<B: Backend> Subscription<B> {
    #[cold]
    fn continue_after(&mut self, error: Error) -> Error {
        let (error, next) = consumer_error(error);
        if let Some(offset) = next {
            self.continue_at(offset);
        }
        error
    }

    fn commit_as(&mut self, name: &str) -> Result<()> {
        let shared = self.shared();
        let lowest = shared.segments.list().lowest();
        shared.begin_commit(name, || {
            Progress::of(self.offset(), self.truncation().peek())
        })?;
        shared.sync_commits()?;
        if shared.segments.list().lowest() > lowest {
            // What was read ahead may keep the disk space of a removed segment.
            self.drop_read_ahead();
        }
        Ok(())
    }
}

/// Takes the error of a consumer's subscription. Returns the consumer's error, and the offset at which it continues if
/// that is not the subscription's.
#[must_use]
pub fn consumer_error(error: Error) -> (Error, Option<Offset>) {
    match error {
        Error::Truncated { next, .. } | Error::OffsetOutOfRange { lowest: next, .. } => {
            (error, Some(next))
        }
        // The record may be intact, and a queue would remove it after the next commit.
        Error::Corrupt { offset, .. } if let Some(failed) = as_failed_read(&error) => {
            (failed.into(), Some(offset))
        }
        _ => (error, None),
    }
}

/// Waits for each record without a time limit, and ends when the log is closed.
#[cfg(not(target_family = "wasm"))]
impl<B: Backend> Iterator for Consumer<B> {
    type Item = Result<crate::Record>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        Some((self.subscription.next()?).map_err(|e| self.subscription.continue_after(e)))
    }
}

impl<B: Backend> fmt::Debug for Consumer<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("name", &self.name)
            .field("offset", &self.offset())
            .finish()
    }
}

#[cfg(feature = "stream")]
pub use stream::ConsumerStream;

/// Consumers for async code.
#[cfg(feature = "stream")]
mod stream {
    use std::{
        fmt,
        pin::Pin,
        sync::Arc,
        task::{Context, Poll, ready},
    };

    use futures_core::Stream;

    use super::Consumer;
    use crate::{
        Record, Result, SubscriptionStream,
        storage::{Backend, DefaultBackend},
    };

    /// A [`Consumer`] as a [`Stream`], which is woken like a [`SubscriptionStream`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Options, storage::MemoryBackend};
    /// use futures_lite::{StreamExt, future::block_on};
    ///
    /// let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// let mut records = log.consumer("printer")?.into_stream();
    /// log.append("hello")?;
    /// println!("{:?}", block_on(records.next()).expect("the log is open")?);
    /// records.commit()?;
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub struct ConsumerStream<B: Backend = DefaultBackend> {
        stream: SubscriptionStream<B>,
        name: Arc<str>,
    }

    impl<B: Backend> Consumer<B> {
        /// Converts the consumer into a [`Stream`] of the same records.
        #[must_use]
        pub fn into_stream(self) -> ConsumerStream<B> {
            let (stream, name) = (self.subscription.into_stream(), self.name);
            ConsumerStream { stream, name }
        }
    }

    impl<B: Backend> ConsumerStream<B> {
        /// Like [`Consumer::commit`]. It blocks until the disk has synced, so in Tokio call it within `block_in_place`.
        ///
        /// # Errors
        ///
        /// Those of [`Consumer::commit`].
        pub fn commit(&mut self) -> Result<()> {
            self.stream.subscription().commit_as(&self.name)
        }

        /// Converts the stream back into a consumer, for example to [seek](Consumer::seek).
        #[must_use]
        pub fn into_consumer(self) -> Consumer<B> {
            let (subscription, name) = (self.stream.into_subscription(), self.name);
            Consumer { subscription, name }
        }
    }

    impl<B: Backend> Stream for ConsumerStream<B> {
        type Item = Result<Record>;

        fn poll_next(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Self::Item>> {
            let found = ready!(Pin::new(&mut self.stream).poll_next(context));
            Poll::Ready(found).map_err(|e| self.stream.subscription().continue_after(e))
        }
    }

    impl<B: Backend> fmt::Debug for ConsumerStream<B> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.debug_struct("ConsumerStream")
                .field("name", &self.name)
                .field("stream", &self.stream)
                .finish()
        }
    }
}
