//! Tracks when a served log was last used, for its expiry and its eviction from memory.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use proglog::Offset;
use tokio::time::Instant;

use super::ServedLog;

pub(crate) struct Activity {
    /// The origin of `used_ms`: the log's last use before this `ServedLog` was constructed.
    pub(super) created: Instant,
    /// The time of the last use, in milliseconds since `created`. 0 until the first.
    used_ms: AtomicU64,
    users: AtomicUsize,
}

impl Activity {
    pub(super) fn new(last_used: Instant) -> Self {
        Self {
            created: last_used,
            used_ms: AtomicU64::new(0),
            users: AtomicUsize::new(0),
        }
    }

    pub(crate) fn touch(&self) {
        let now_ms = u64::try_from(self.created.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.used_ms.store(now_ms.max(1), Relaxed);
    }

    /// Returns whether a request has used this `ServedLog`, or is using it.
    pub(crate) fn was_used(&self) -> bool {
        self.users.load(Relaxed) > 0 || self.used_ms.load(Relaxed) > 0
    }

    /// Returns the time since a request last began or ended.
    pub(crate) fn idle(&self) -> Duration {
        let used = Duration::from_millis(self.used_ms.load(Relaxed));
        self.created.elapsed().saturating_sub(used)
    }

    /// Returns the time since the last request, or `None` while a request is using the log.
    pub(crate) fn unused_for(&self) -> Option<Duration> {
        (self.users.load(Relaxed) == 0).then(|| self.idle())
    }
}

/// A guard that marks a log as in use by a request. The stream's time to live is suspended while the guard exists.
pub(crate) struct InUse(Arc<ServedLog>);

impl InUse {
    pub(super) fn new(log: &Arc<ServedLog>) -> Self {
        log.activity.users.fetch_add(1, Relaxed);
        log.activity.touch();
        Self(Arc::clone(log))
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.activity.touch();
        self.0.activity.users.fetch_sub(1, Relaxed);
    }
}

/// The state of a served log that is kept while the log is not in memory.
#[derive(Clone, Copy)]
pub(crate) struct Resting {
    /// The time of the last use.
    pub(crate) used: Instant,
    /// Set if no client has seen a later offset, so that the next append needs no new life unless the log is shorter.
    pub(super) settled_end: Option<Offset>,
}

impl Resting {
    /// Set `is_new` if no client has seen any offset of the log yet.
    pub(crate) fn new(is_new: bool) -> Self {
        Self::after(Duration::ZERO, is_new.then_some(Offset(0)))
    }

    pub(crate) fn after(idle: Duration, settled_end: Option<Offset>) -> Self {
        let used = Instant::now()
            .checked_sub(idle)
            .unwrap_or_else(Instant::now);
        Self { used, settled_end }
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.settled_end.is_some()
    }
}
