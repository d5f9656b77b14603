//! Helps threads to share a sync: the leader waits briefly for more sync requests before it syncs, and the other
//! threads wait for a short sync without sleeping.

use std::time::Duration;

use crate::sync::{
    Instant,
    atomic::{AtomicU64, Ordering::Relaxed},
    thread,
};

/// The longest time that a leader waits for more sync requests: long enough for a sleeping thread to wake up. The wait
/// is also limited to the duration of the last sync.
const PATIENCE_MAX: Duration = Duration::from_micros(200);
/// If a call of `yield_now` takes longer than this, other threads need the processor, and a waiting thread goes to
/// sleep.
const YIELD_MAX: Duration = Duration::from_micros(30);

/// Statistics on recent syncs, which each leader passes on to the next.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommitBatching {
    /// The number of sync requests that had arrived when the last sync began.
    taken: u64,
    /// The number of requests that the last sync served.
    served: u64,
    /// The request count that the next leader waits for, assuming that each thread just served requests another sync.
    expected: u64,
    sync_started: Option<Instant>,
    sync_time: Duration,
    /// How long a leader waits for the expected requests.
    patience: Duration,
}

impl CommitBatching {
    /// Waits until the threads that the last sync woke have requested another sync, so that one sync serves them all.
    /// Gives up after `patience`, which is shortened if not all of them came. `arrived` counts the sync requests.
    pub fn wait_for_more(mut self, arrived: &AtomicU64) -> Self {
        if self.expected > self.taken + 1 {
            let all_came = || arrived.load(Relaxed) >= self.expected;
            let start = Instant::now();
            while !all_came() && start.elapsed() < self.patience {
                thread::yield_now();
            }
            let longest = self.sync_time.min(PATIENCE_MAX);
            self.patience = if all_came() {
                longest
            } else {
                // Some expected requests did not arrive, so wait less next time.
                (self.patience / 2).max(longest / 16)
            };
        }
        let taken = arrived.load(Relaxed);
        self.served = taken - self.taken;
        self.taken = taken;
        self.sync_started = Some(Instant::now());
        self
    }

    /// Updates the statistics for the next leader. Called after a sync.
    pub fn synced(mut self, arrived: &AtomicU64) -> Self {
        self.expected = arrived.load(Relaxed) + self.served;
        if let Some(started) = self.sync_started.take() {
            self.sync_time = started.elapsed();
        }
        self
    }

    /// Spins while another thread syncs, as RocksDB's writers do (`WriteThread::AwaitState`): waking from sleep can
    /// take as long as a short sync. Returns `true` once `came()` reports that the caller's records are durable.
    /// Returns `false` if the caller should sleep instead, or should become the leader because `has_leader()` is false.
    pub fn spin(self, came: impl Fn() -> bool, has_leader: impl Fn() -> bool) -> bool {
        if self.sync_time > PATIENCE_MAX {
            return false;
        }
        let start = Instant::now();
        let mut now = start;
        while !came() {
            thread::yield_now();
            let before = now;
            now = Instant::now();
            if !has_leader() || now - start > self.sync_time * 3 / 2 || now - before > YIELD_MAX {
                return false;
            }
        }
        true
    }
}
