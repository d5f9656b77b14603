//! Limits a rate with the generic cell rate algorithm: each unit of work advances a virtual time, which may be at most
//! one second ahead of the clock.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::time::Instant;

const SECOND_NS: u64 = 1_000_000_000;

pub(super) struct Rate {
    /// The cost of one unit. 0 if there is no limit; the clock is never read then.
    unit_ns: u64,
    began: Instant,
    /// The virtual time: when all work so far would end at the allowed rate, in nanoseconds since `began`.
    paid_ns: AtomicU64,
}

impl Rate {
    pub(super) fn new(units_per_second: u64) -> Self {
        Self {
            unit_ns: SECOND_NS / units_per_second.max(1),
            began: Instant::now(),
            paid_ns: AtomicU64::new(0),
        }
    }

    /// Counts one unit if the rate allows it. Otherwise returns the time until it does.
    pub(super) fn admit(&self) -> Result<(), Duration> {
        self.add(self.unit_ns, SECOND_NS).map(drop)
    }

    /// Counts one unit, and returns how long it must wait to keep to the rate, but no more than `wait_max`.
    pub(super) fn queue(&self, wait_max: Duration) -> Duration {
        let ahead_max = Duration::from_secs(1) + wait_max;
        let ahead = self.add(self.unit_ns, nanoseconds(ahead_max));
        (ahead.unwrap_or(ahead_max)).saturating_sub(Duration::from_secs(1))
    }

    /// Charges `amount / per_unit` units unconditionally. Any excess over the rate delays later work.
    pub(super) fn spend(&self, amount: u64, per_unit: u64) {
        let _ = self.add(self.unit_ns.saturating_mul(amount) / per_unit, u64::MAX);
    }

    /// Like `spend`, but without reading the clock. Use only for small amounts, right after `admit`.
    pub(super) fn spend_at_once(&self, amount: u64, per_unit: u64) {
        (self.paid_ns).fetch_add(self.unit_ns * amount / per_unit, Relaxed);
    }

    /// Returns the time until usage is back within the rate limit, or `None` if it already is.
    pub(super) fn excess(&self) -> Option<Duration> {
        let ns = self.ahead_ns().checked_sub(SECOND_NS)?;
        Some(Duration::from_nanos(ns))
    }

    /// Returns whether the limiter has its full burst available, like a new one.
    pub(super) fn is_rested(&self) -> bool {
        self.ahead_ns() == 0
    }

    fn ahead_ns(&self) -> u64 {
        match self.paid_ns.load(Relaxed) {
            0 => 0,
            paid_ns => paid_ns.saturating_sub(nanoseconds(self.began.elapsed())),
        }
    }

    /// Advances the virtual time, and returns its lead over the clock. Fails with the excess over `ahead_ns_max`.
    fn add(&self, cost_ns: u64, ahead_ns_max: u64) -> Result<Duration, Duration> {
        if cost_ns == 0 {
            return Ok(Duration::ZERO);
        }
        let now_ns = nanoseconds(self.began.elapsed());
        let ahead_ns = |paid_ns: u64| paid_ns.saturating_sub(now_ns).saturating_add(cost_ns);
        let add = |paid_ns| {
            (ahead_ns(paid_ns) <= ahead_ns_max).then(|| now_ns.saturating_add(ahead_ns(paid_ns)))
        };
        match self.paid_ns.try_update(Relaxed, Relaxed, add) {
            Ok(paid_ns) => Ok(Duration::from_nanos(ahead_ns(paid_ns))),
            Err(paid_ns) => Err(Duration::from_nanos(ahead_ns(paid_ns) - ahead_ns_max)),
        }
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_rate_allows_the_burst_of_one_second_and_says_how_long_to_wait() {
        let rate = Rate::new(10);
        let burst = || (0..100).take_while(|_| rate.admit().is_ok()).count();
        assert_eq!(burst(), 10);
        assert_eq!(rate.admit(), Err(Duration::from_millis(100)));
        sleep(Duration::from_secs(60)).await;
        assert_eq!(burst(), 10, "rest is not saved up");
        rate.spend(300, 10);
        assert_eq!(rate.excess(), Some(Duration::from_secs(3)));
        sleep(rate.admit().unwrap_err()).await;
        assert_eq!(burst(), 1);
        let waits = [(); 5].map(|()| rate.queue(Duration::from_millis(250)).as_millis());
        assert_eq!(waits, [100, 200, 250, 250, 250]);
    }
}
