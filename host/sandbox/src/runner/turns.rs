//! Shares the guest fairly between short calls and long operations, such as compaction.

use std::{
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use proglog_engine::lock;

/// How often [`Turns::give_way`] checks whether the waiting calls have acquired the guest's lock.
const POLL_EVERY: Duration = Duration::from_micros(100);

/// Decides whose turn it is to call the guest. Lock these mutexes before the guest's mutex.
#[derive(Default)]
pub(crate) struct Turns {
    /// Held during a compaction or a redaction.
    pub(crate) rewriting: Mutex<()>,
    /// Held during a removal in steps, and during a cut, which would give its offsets to other records.
    pub(super) removing: Mutex<()>,
    pub(super) verifying: Mutex<()>,
    pub(super) finding_producers: Mutex<()>,
    /// How many calls have had to wait for the guest's lock, and how many of them have acquired it.
    arrived: AtomicU64,
    admitted: AtomicU64,
}

impl Turns {
    /// Locks the guest. Counts waiting calls so that long work can yield to them, because the mutex is not fair.
    #[inline]
    pub(super) fn lock<'a, T>(&self, guest: &'a Mutex<T>) -> MutexGuard<'a, T> {
        guest.try_lock().unwrap_or_else(|poisoned_or_busy| {
            drop(poisoned_or_busy);
            self.arrived.fetch_add(1, SeqCst);
            let guest = lock(guest);
            self.admitted.fetch_add(1, SeqCst);
            guest
        })
    }

    /// Returns how many calls have had to wait for the guest's lock.
    pub(super) fn waits(&self) -> u64 {
        self.arrived.load(SeqCst)
    }

    /// Sleeps until as many calls have acquired the guest's lock as are waiting now. Returns whether any were waiting.
    pub(super) fn give_way(&self) -> bool {
        let (arrived, mut has_waited) = (self.arrived.load(SeqCst), false);
        while self.admitted.load(SeqCst) < arrived {
            thread::sleep(POLL_EVERY);
            has_waited = true;
        }
        has_waited
    }
}
