//! Subscriptions, which read the records of a log and then wait for new ones.

use std::{fmt, time::Duration};

use proglog::{Next, Offset, Position, Record, Result};

use super::Log;
use crate::runner::subscription::Follower;

/// # Subscribing
impl Log {
    /// Subscribes to the records from `from` on, including later ones, like [`proglog::Log::subscribe`].
    #[must_use]
    pub fn subscribe(&self, from: Offset) -> Subscription {
        Subscription(Follower::new(&self.handle.runner, from))
    }

    /// Subscribes to the records from `position` on, like [`proglog::Log::resume`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::resume`].
    pub fn resume(&self, position: Position) -> Result<Subscription> {
        self.refresh()?;
        // Subscribe first, so that the subscription reports a truncation that follows the check.
        let subscription = self.subscribe(position.offset());
        let checked = self.runner()?.call(|guest| guest.check_position(position));
        checked.map(|()| subscription)
    }

    /// Continues a subscription of the log that this one replaces.
    pub(crate) fn resubscribe(&self, from: Offset) -> Subscription {
        Subscription(Follower::continuing(&self.handle.runner, from))
    }
}

/// The records of a [`Log`] from an offset on, including those that are appended later, like a
/// [`proglog::Subscription`]. It does not keep the log from being closed, but keeps the sandbox's memory until it is
/// dropped.
pub struct Subscription(pub(super) Follower);

impl Subscription {
    /// Returns the next record if it has been appended, like [`proglog::Subscription::try_next`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Subscription::try_next`].
    #[inline]
    pub fn try_next(&mut self) -> Result<Next> {
        self.0.try_next()
    }

    /// Waits for the next record, like [`proglog::Subscription::next_timeout`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Subscription::try_next`].
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        self.0.next_timeout(timeout)
    }

    /// Returns the offset of the next record.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.0.offset()
    }

    /// Continues at another offset, like [`proglog::Subscription::seek`].
    pub fn seek(&mut self, to: Offset) {
        self.0.seek(to);
    }
}

/// Waits for each record without a time limit, and ends when the subscription ends.
impl Iterator for Subscription {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        item_of(self.next_timeout(Duration::MAX))
    }
}

fn item_of(found: Result<Next>) -> Option<Result<Record>> {
    match found {
        Ok(Next::Record(record)) => Some(Ok(record)),
        Ok(Next::NotYet | Next::Ended) => None,
        Err(e) => Some(Err(e)),
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("offset", &self.offset())
            .finish_non_exhaustive()
    }
}

#[cfg(feature = "stream")]
pub use stream::SubscriptionStream;

#[cfg(feature = "stream")]
mod stream {
    use std::{
        fmt,
        pin::Pin,
        task::{Context, Poll},
        time::{Duration, Instant},
    };

    use futures_core::Stream;
    use proglog::{
        Next, Record, Result,
        embed::{TimedWake, Waiting},
    };

    use super::{Subscription, item_of};

    /// A [`Subscription`] as a [`Stream`], like a [`proglog::SubscriptionStream`]. Polling it calls the module, and so
    /// may wait for another thread's call.
    pub struct SubscriptionStream {
        subscription: Subscription,
        registration: Option<Waiting>,
        /// Wakes the stream of a read-only log for its next poll.
        timer: Option<TimedWake>,
    }

    impl fmt::Debug for SubscriptionStream {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.debug_struct("SubscriptionStream")
                .field("subscription", &self.subscription)
                .finish_non_exhaustive()
        }
    }

    impl Subscription {
        /// Converts the subscription into a [`Stream`] of the same records.
        #[must_use]
        pub fn into_stream(self) -> SubscriptionStream {
            SubscriptionStream {
                subscription: self,
                registration: None,
                timer: None,
            }
        }
    }

    impl SubscriptionStream {
        /// Returns the subscription, for example to get its offset or to [seek](Subscription::seek).
        pub fn subscription(&mut self) -> &mut Subscription {
            &mut self.subscription
        }

        /// Converts the stream back into a subscription, for code that is not async.
        #[must_use]
        pub fn into_subscription(self) -> Subscription {
            self.subscription
        }
    }

    impl Stream for SubscriptionStream {
        type Item = Result<Record>;

        fn poll_next(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Self::Item>> {
            (self.registration, self.timer) = (None, None);
            let mut found = match self.subscription.0.due() {
                Some(_) => self.subscription.next_timeout(Duration::ZERO),
                None => self.subscription.try_next(),
            };
            if matches!(found, Ok(Next::NotYet)) {
                let subscribers = &self.subscription.0.log.subscribers;
                let registration = Waiting::begin(subscribers, context.waker().clone());
                // Check again, because a record may have come before the registration.
                found = self.subscription.try_next();
                if matches!(found, Ok(Next::NotYet)) {
                    if let Some(due) = self.subscription.0.due() {
                        let wait = due.saturating_duration_since(Instant::now());
                        self.timer = Some(TimedWake::after(wait, context.waker())?);
                    }
                    self.registration = Some(registration);
                    return Poll::Pending;
                }
            }
            Poll::Ready(item_of(found))
        }
    }
}
