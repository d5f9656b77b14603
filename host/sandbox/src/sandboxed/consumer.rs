//! Named consumers: subscriptions whose offset the log keeps.

use std::{fmt, sync::Arc, time::Duration};

use proglog::{
    Error, Next, Offset, Record, Result, embed::consumer_error, report::ConsumerSummary,
};

use super::{Log, Subscription};
use crate::guest::Guest;

/// # Consuming
impl Log {
    /// Returns the consumer with this name, which begins after its last commit, like [`proglog::Log::consumer`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::consumer`].
    pub fn consumer(&self, name: &str) -> Result<Consumer> {
        let (follower, name) = self.change(|_| self.handle.runner.open_consumer(name))?;
        let subscription = Subscription(follower);
        Ok(Consumer { subscription, name })
    }

    /// Returns the log's consumers with their lag, like [`proglog::Log::consumers`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::consumers`].
    pub fn consumers(&self) -> Result<Vec<ConsumerSummary>> {
        self.runner()?.call(Guest::consumers)
    }

    /// Durably removes a consumer, like [`proglog::Log::remove_consumer`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::remove_consumer`].
    pub fn remove_consumer(&self, name: &str) -> Result<bool> {
        self.change(|runner| runner.remove_consumer(name))
    }
}

/// A reader that continues after its last commit when the program runs again, like a [`proglog::Consumer`].
pub struct Consumer {
    subscription: Subscription,
    /// Keeps the name claimed.
    name: Arc<str>,
}

impl Consumer {
    /// Returns the next record if it has been appended, like [`proglog::Consumer::try_next`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Consumer::try_next`].
    #[inline]
    pub fn try_next(&mut self) -> Result<Next> {
        (self.subscription.try_next()).map_err(|e| self.subscription.continue_after(e))
    }

    /// Waits for the next record, like [`proglog::Consumer::next_timeout`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Consumer::try_next`].
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        let found = self.subscription.next_timeout(timeout);
        found.map_err(|e| self.subscription.continue_after(e))
    }

    /// Durably stores the consumer's offset, like [`proglog::Consumer::commit`]. Other calls wait for its sync.
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Consumer::commit`].
    pub fn commit(&mut self) -> Result<()> {
        self.subscription.0.commit(&self.name)
    }

    /// Returns the offset of the next record.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.subscription.offset()
    }

    /// Continues at another offset, like [`proglog::Consumer::seek`].
    pub fn seek(&mut self, to: Offset) {
        self.subscription.seek(to);
    }
}

impl Subscription {
    #[cold]
    fn continue_after(&mut self, error: Error) -> Error {
        let (error, next) = consumer_error(error);
        if let Some(offset) = next {
            self.0.continue_at(offset);
        }
        error
    }
}

/// Waits for each record without a time limit, and ends when the log is closed.
impl Iterator for Consumer {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        Some((self.subscription.next()?).map_err(|e| self.subscription.continue_after(e)))
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("name", &self.name)
            .field("offset", &self.offset())
            .finish()
    }
}

#[cfg(feature = "stream")]
pub use stream::ConsumerStream;

#[cfg(feature = "stream")]
mod stream {
    use std::{
        pin::Pin,
        sync::Arc,
        task::{Context, Poll, ready},
    };

    use futures_core::Stream;
    use proglog::{Record, Result};

    use super::Consumer;
    use crate::sandboxed::SubscriptionStream;

    /// A [`Consumer`] as a [`Stream`], like a [`proglog::ConsumerStream`].
    #[derive(Debug)]
    pub struct ConsumerStream {
        name: Arc<str>,
        stream: SubscriptionStream,
    }

    impl Consumer {
        /// Converts the consumer into a [`Stream`] of the same records.
        #[must_use]
        pub fn into_stream(self) -> ConsumerStream {
            let (stream, name) = (self.subscription.into_stream(), self.name);
            ConsumerStream { name, stream }
        }
    }

    impl ConsumerStream {
        /// Durably stores the consumer's offset, like [`proglog::ConsumerStream::commit`].
        ///
        /// # Errors
        ///
        /// Those of [`proglog::Consumer::commit`].
        pub fn commit(&mut self) -> Result<()> {
            self.stream.subscription().0.commit(&self.name)
        }

        /// Converts the stream back into a consumer, for example to [seek](Consumer::seek).
        #[must_use]
        pub fn into_consumer(self) -> Consumer {
            let (subscription, name) = (self.stream.into_subscription(), self.name);
            Consumer { subscription, name }
        }
    }

    impl Stream for ConsumerStream {
        type Item = Result<Record>;

        fn poll_next(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Self::Item>> {
            let found = ready!(Pin::new(&mut self.stream).poll_next(context));
            Poll::Ready(found).map_err(|e| self.stream.subscription().continue_after(e))
        }
    }
}
