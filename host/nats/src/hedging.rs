//! Repeats a read that is not answered in the usual time (a hedged request).
//!
//! NATS routes each read to a random replica, and takes over a minute to stop routing to a hung node.

use std::{
    future::poll_fn,
    sync::Mutex,
    task::Poll,
    time::{Duration, Instant},
};

use tokio::time::timeout;

use crate::lock;

const ATTEMPTS_MAX: usize = 4;
const DELAY_MIN: Duration = Duration::from_millis(5);
const DELAY_MAX: Duration = Duration::from_millis(200);
/// After a late answer, a node is suspected of hanging for this long.
const SUSPICION: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Hedging(Mutex<Latency>);

#[derive(Default)]
struct Latency {
    /// The moving average of the response time.
    average: Duration,
    last_late: Option<Instant>,
}

impl Hedging {
    /// Returns how long to wait for a response before it counts as late and the read is repeated.
    pub(super) fn delay(&self) -> Duration {
        (4 * lock(&self.0).average).clamp(DELAY_MIN, DELAY_MAX)
    }

    /// Returns whether an answer was late recently.
    pub(super) fn suspects_a_node(&self) -> bool {
        let last_late = lock(&self.0).last_late;
        last_late.is_some_and(|time| time.elapsed() < SUSPICION)
    }

    /// Starts another attempt after each delay, and returns the first result. Returns `None` if all attempts are late.
    pub(super) async fn first<F: Future>(&self, attempt: impl Fn() -> F) -> Option<F::Output> {
        let (delay, mut attempts) = (self.delay(), Vec::new());
        while attempts.len() < ATTEMPTS_MAX {
            attempts.push((Instant::now(), Box::pin(attempt())));
            let any = poll_fn(|context| {
                for (began, attempt) in &mut attempts {
                    if let Poll::Ready(result) = attempt.as_mut().poll(context) {
                        return Poll::Ready((began.elapsed(), result));
                    }
                }
                Poll::Pending
            });
            if let Ok((time, result)) = timeout(delay, any).await {
                self.record(time);
                return Some(result);
            }
            lock(&self.0).last_late = Some(Instant::now());
        }
        self.record(delay);
        None
    }

    fn record(&self, time: Duration) {
        let average = &mut lock(&self.0).average;
        *average = (*average + time) / 2;
    }
}
