//! Opens and closes served logs, so that the open ones stay within the budgets of descriptors and memory.
//!
//! Engines and senders share one budget. Each may use what the other leaves, and at least half.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use super::ServedLog;
use crate::{
    Engine, Outcome, ServerError,
    limits::{
        blocking::{self, WAIT_MAX},
        budget::{BUDGET, Share},
    },
    lock,
    metrics::METRICS,
};

/// The file descriptors reserved for each open log. A sandbox needs the most: four for its directory, two each for the
/// active segment and one sealed segment, and the rest for new segments and metadata files.
pub(super) const DESCRIPTORS: usize = 14;
/// The file descriptors reserved for a log that is opened read-only.
pub(super) const READING_DESCRIPTORS: usize = 10;
const RETRY_AFTER: Duration = Duration::from_millis(5);
/// The memory of senders is counted in these steps, so that the many logs with only a few need no bookkeeping.
const SENDER_STEP_BYTES: u64 = 4 << 10;

/// Logs, keyed by their memory address.
type Logs = Mutex<BTreeMap<usize, Weak<ServedLog>>>;

/// The open logs that may be closed to free resources.
pub(super) static OPEN: Logs = Mutex::new(BTreeMap::new());
/// The logs that add to [`SENDER_BYTES`]. A log that uses the journal has its senders in memory while it is closed.
static WITH_SENDERS: Logs = Mutex::new(BTreeMap::new());
static SENDER_BYTES: AtomicU64 = AtomicU64::new(0);
/// The total memory that the engines of the logs in [`OPEN`] retain between calls.
static ENGINE_BYTES: AtomicU64 = AtomicU64::new(0);

/// An engine, with its share of the budgets.
pub(super) struct OpenLog {
    engine: Arc<Box<dyn Engine>>,
    /// `None` for the log at `/`, which is never closed.
    descriptors: Option<Share>,
    /// Bytes that this engine adds to [`ENGINE_BYTES`].
    bytes: AtomicU64,
}

impl OpenLog {
    pub(super) fn new(engine: Arc<Box<dyn Engine>>, descriptors: Option<Share>) -> Arc<Self> {
        Arc::new(Self {
            engine,
            descriptors,
            bytes: AtomicU64::new(0),
        })
    }

    pub(super) fn open(
        log: &Weak<ServedLog>,
        descriptors: usize,
        open: impl FnOnce() -> Outcome<Box<dyn Engine>>,
    ) -> Outcome<Arc<Self>> {
        let descriptors = take_descriptors(descriptors.max(BUDGET.log_descriptors_min))?;
        let engine = Arc::new(open()?);
        lock(&OPEN).insert(log.as_ptr().addr(), log.clone());
        METRICS.streams_open.inc();
        Ok(Self::new(engine, Some(descriptors)))
    }

    pub(super) fn engine(&self) -> &dyn Engine {
        &**self.engine
    }
}

impl Drop for OpenLog {
    fn drop(&mut self) {
        if self.descriptors.is_some() {
            METRICS.streams_open.dec();
            ENGINE_BYTES.fetch_sub(*self.bytes.get_mut(), Relaxed);
        }
    }
}

/// Updates the memory count of the log's engine. Returns whether the total exceeds the budget.
pub(super) fn count_engine_memory(log: &ServedLog) -> bool {
    if !log.view().is_shared
        && let Some(open) = &log.view().borrow().open
    {
        let bytes = open.engine.memory_bytes();
        ENGINE_BYTES.fetch_add(bytes.wrapping_sub(open.bytes.swap(bytes, Relaxed)), Relaxed);
    }
    ENGINE_BYTES.load(Relaxed) > budget_beside(&SENDER_BYTES) || are_senders_over_budget()
}

/// Updates the memory count of the log's engine. While the total exceeds the budget, closes the least recently used
/// logs.
pub(crate) fn limit_engine_memory(log: &ServedLog) {
    if !count_engine_memory(log) {
        return;
    }
    limit_senders();
    let bytes_max = budget_beside(&SENDER_BYTES);
    if ENGINE_BYTES.load(Relaxed) > bytes_max {
        let keeps_memory = |open: &Arc<OpenLog>| open.bytes.load(Relaxed) > 0;
        // Free a little more, so that not every call sorts the logs.
        let is_over = |_: &_| ENGINE_BYTES.load(Relaxed) > bytes_max / 64 * 63;
        for log in idle_first(&OPEN).into_iter().take_while(is_over) {
            if log.view().borrow().open.as_ref().is_some_and(keeps_memory) {
                log.close_if_unused();
            }
        }
    }
}

/// The bytes that one log adds to [`SENDER_BYTES`].
#[derive(Default)]
pub(super) struct ProducerMemory(u64);

impl ProducerMemory {
    pub(super) fn set(&mut self, log: &Weak<ServedLog>, bytes: u64) {
        let bytes = bytes / SENDER_STEP_BYTES * SENDER_STEP_BYTES;
        if bytes != self.0 {
            SENDER_BYTES.fetch_add(bytes.wrapping_sub(self.0), Relaxed);
            self.0 = bytes;
            let (mut logs, key) = (lock(&WITH_SENDERS), log.as_ptr().addr());
            match bytes {
                0 => logs.remove(&key),
                _ => logs.insert(key, log.clone()),
            };
        }
    }
}

/// Returns the budget of the engines or of the senders, given the memory of the other.
fn budget_beside(other: &AtomicU64) -> u64 {
    BUDGET.engine_bytes_max - other.load(Relaxed).min(BUDGET.engine_bytes_max / 2)
}

/// One log may exceed the budget alone. Otherwise each of its appends would have to load all its senders.
pub(super) fn are_senders_over_budget() -> bool {
    SENDER_BYTES.load(Relaxed) > budget_beside(&ENGINE_BYTES) && lock(&WITH_SENDERS).len() > 1
}

/// While the senders exceed their budget, frees those of the least recently used logs.
pub(crate) fn limit_senders() {
    static RUNNING: Mutex<()> = Mutex::new(());
    if are_senders_over_budget()
        && let Ok(_alone) = RUNNING.try_lock()
    {
        let (logs, bytes_max) = (idle_first(&WITH_SENDERS), budget_beside(&ENGINE_BYTES));
        let is_over = |_: &_| SENDER_BYTES.load(Relaxed) > bytes_max / 64 * 63;
        let others = logs.iter().take(logs.len().saturating_sub(1));
        for log in others.take_while(is_over) {
            log.close_if_unused();
            log.try_locked(|it| it.unload_if_closed());
        }
    }
}

/// Reserves a file descriptor for a new connection. If none is free, closes idle streams or waits.
pub(crate) async fn descriptor_for_connection() -> Share {
    loop {
        if let Some(share) = BUDGET.descriptors.try_take(1) {
            return share;
        }
        if let Ok(Ok(share)) = blocking::spawn(|| take_descriptors(1)).await {
            return share;
        }
    }
}

/// Takes descriptors from the budget. If too few are free, closes the least recently used logs, or waits.
pub(super) fn take_descriptors(count: usize) -> Outcome<Share> {
    let began = Instant::now();
    let mut logs = Vec::new().into_iter();
    loop {
        if let Some(share) = BUDGET.descriptors.try_take(count) {
            return Ok(share);
        }
        if began.elapsed() > WAIT_MAX {
            return Err(ServerError::Busy);
        }
        if logs.len() == 0 {
            logs = idle_first(&OPEN).into_iter();
        }
        logs.next()
            .inspect(|log: &Arc<ServedLog>| log.close_if_unused());
        if logs.len() == 0 {
            thread::sleep(RETRY_AFTER);
        }
    }
}

fn idle_first(logs: &Logs) -> Vec<Arc<ServedLog>> {
    let mut open = lock(logs);
    open.retain(|_, log| log.strong_count() > 0);
    let mut logs: Vec<_> = open.values().filter_map(Weak::upgrade).collect();
    drop(open);
    logs.sort_by_cached_key(|log| Reverse(log.activity.idle()));
    logs
}
