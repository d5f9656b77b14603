//! Group commit for a guest, which has no threads: one of the host's threads, the leader, syncs for all that wait.
//!
//! Syncs are numbered. An append gets a [`Ticket`] for the next sync that will begin. Both happen under the guest's
//! lock, so a sync covers every append that has its number.

use std::sync::{
    Arc, Condvar, Mutex, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};

use proglog::{Result, embed::CommitBatching};
use proglog_engine::lock;

/// A waiting thread spins during this many syncs before it sleeps: the running one, and its own.
const SPINS_MAX: u32 = 2;

/// The syncs of one guest.
#[derive(Default)]
pub(crate) struct GroupCommit {
    /// The numbers of the last sync that has begun, and of the last one that has succeeded.
    begun: AtomicU64,
    completed: AtomicU64,
    /// The number of threads that have asked for a sync so far.
    arrived: AtomicU64,
    /// Changed only while `state` is locked.
    has_leader: AtomicBool,
    state: Mutex<State>,
    resigned: Condvar,
}

#[derive(Default)]
struct State {
    sleepers: usize,
    batching: CommitBatching,
}

/// The number of the first sync that covers an append.
pub(crate) struct Ticket {
    group: Arc<GroupCommit>,
    number: u64,
}

impl GroupCommit {
    /// Returns a ticket for all records that the guest has now. The caller holds the guest's lock.
    pub(crate) fn ticket(self: &Arc<Self>) -> Ticket {
        Ticket {
            group: Arc::clone(self),
            // A running sync is too early: its records were written before the latest ones arrived.
            number: self.begun.load(SeqCst) + 1,
        }
    }

    /// Counts a sync that begins. The leader calls this while it holds the guest's lock.
    pub(crate) fn count_begun(&self) {
        self.begun.fetch_add(1, SeqCst);
    }
}

impl Ticket {
    pub(crate) fn is_done(&self) -> bool {
        self.group.completed.load(SeqCst) >= self.number
    }

    #[cfg(all(test, target_os = "linux", target_env = "gnu"))]
    pub(crate) fn arrived(&self) -> u64 {
        self.group.arrived.load(SeqCst)
    }

    /// Waits until the ticket's sync has succeeded. If no other thread is syncing, becomes the leader and calls `sync`.
    ///
    /// After a failure each waiting thread becomes the leader in turn, and finds the log poisoned.
    pub(crate) fn wait(&self, sync: impl FnOnce() -> Result<()>) -> Result<()> {
        let group = &*self.group;
        let is_done = || self.is_done();
        let has_leader = || group.has_leader.load(SeqCst);
        // Make no request for a sync that has happened, or the next leader would wait for as many requests.
        if is_done() {
            return Ok(());
        }
        group.arrived.fetch_add(1, SeqCst);
        let (mut state, mut spins) = (lock(&group.state), 0);
        while has_leader() && !is_done() {
            if spins < SPINS_MAX {
                spins += 1;
                let batching = state.batching;
                drop(state);
                if batching.spin(is_done, has_leader) {
                    return Ok(());
                }
                state = lock(&group.state);
            } else {
                state.sleepers += 1;
                let woken = group.resigned.wait(state);
                state = woken.unwrap_or_else(PoisonError::into_inner);
                state.sleepers -= 1;
            }
        }
        if is_done() {
            return Ok(());
        }
        group.has_leader.store(true, SeqCst);
        let batching = state.batching;
        drop(state);
        let batching = batching.wait_for_more(&group.arrived);
        let mut leader = Leader { group, batching };
        sync()?;
        leader.batching = batching.synced(&group.arrived);
        group.completed.store(group.begun.load(SeqCst), SeqCst);
        Ok(())
    }
}

/// Gives up the lead when it is dropped, even in a panic.
struct Leader<'a> {
    group: &'a GroupCommit,
    batching: CommitBatching,
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.group.state);
        state.batching = self.batching;
        self.group.has_leader.store(false, SeqCst);
        let has_sleepers = state.sleepers > 0;
        drop(state);
        if has_sleepers {
            self.group.resigned.notify_all();
        }
    }
}
