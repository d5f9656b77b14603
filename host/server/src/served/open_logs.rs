//! Opens and closes served logs, so that the open ones stay within the budgets of descriptors and memory.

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

use super::{Cursor, ServedLog, policy::NoPolicy, writer::Writer};
use crate::{
    Engine, Outcome, Result, ServerError,
    blocking::{self, WAIT_MAX},
    budget::{BUDGET, Share},
    lock,
    metrics::METRICS,
};

/// The file descriptors reserved for each open log. A sandbox needs the most: four each for its directory, the active
/// segment and one sealed segment, and two for a new segment or a metadata file.
const DESCRIPTORS: usize = 14;
/// The file descriptors reserved for a log that is opened read-only for one call.
pub(super) const READING_DESCRIPTORS: usize = 10;
const RETRY_AFTER: Duration = Duration::from_millis(5);

/// The open logs that may be closed to free resources, keyed by their memory address.
static OPEN: Mutex<BTreeMap<usize, Weak<ServedLog>>> = Mutex::new(BTreeMap::new());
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
pub(super) fn new(engine: Arc<Box<dyn Engine>>, descriptors: Option<Share>) -> Arc<Self> { Arc::new(Self { engine, descriptors, bytes: AtomicU64::new(0) }) }

    pub(super) fn open(
        log: &Weak<ServedLog>,
        open: impl FnOnce() -> Outcome<Box<dyn Engine>>,
    ) -> Outcome<Arc<Self>> {
        let descriptors = take_descriptors(DESCRIPTORS)?;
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

impl ServedLog {
    /// Closes the log unless a call is using it. The next request opens it again.
    pub(crate) fn close_if_unused(&self) {
        let Ok(mut writer) = self.writer.try_lock() else {
            return;
        };
        if writer.journaling.is_some()
            && (writer.open.is_some() || writer.policy.files().is_ok_and(|it| it.is_slow_to_load()))
        {
            // Closing the engine stores the policy's state, which must not be ahead of the files.
            let stored = self.ready(&mut writer).map(drop);
            self.report(&mut writer, &stored);
        }
        let is_unused = self.change_view(|view| {
let owners = 1 + usize::from(view.open.is_some());
let is_unused = writer.open.as_ref().map(Arc::strong_count) == Some(owners);
view.open.take_if(|_| is_unused);
is_unused });
        if is_unused && let Err(error) = self.close_engine(&mut writer) {
            tracing::warn!("{}: {error}", self.label);
        }
    }

    /// Closes the log permanently. Running calls finish first.
    pub(crate) fn close(&self) -> Result<()> {
        let writer = &mut *lock(&self.writer);
        if writer.open.is_some() && self.has_tail() {
            // Ignore errors: the journal keeps the tail.
            let _ = self.ready(writer);
        }
        let closed = self.close_engine(writer);
        writer.journaling = None;
        writer.policy = Box::new(NoPolicy);
        self.readers.close();
        closed
    }


    /// Refuses all later appends, because the log is about to be deleted. With `ends`, fails unless it ends at one of them.
pub(crate) fn begin_deletion(&self, ends: Option<&[Cursor]>) -> Outcome<()> {
        let writer = &mut *lock(&self.writer);
        self.check_end(writer, ends)?;
        writer.is_deleted = true;
        Ok(())
    }

    pub(super) fn check_end(&self, writer: &mut Writer, ends: Option<&[Cursor]>) -> Outcome<()> {
        let Some(ends) = ends else { return Ok(()) };
        if self.known_bounds().is_none() {
            self.ready(writer)?;
        }
        let bounds = &self.view.borrow().bounds;
        match (ends.iter()).any(|&it| it.offset == bounds.end() && bounds.lives.has(it)) {
            true => Ok(()),
            false => Err(ServerError::NotAtEnd {
                next: bounds.lives.cursor(bounds.end()),
            }),
        }
    }

    /// Wakes waiting requests, and refuses all later appends and reads. Records can still be redacted.
    pub(crate) fn mark_deleted(&self) {
        lock(&self.writer).is_deleted = true;
        self.view.send_modify(|view| view.bounds.is_deleted = true);
    }

    /// Returns the error for a permanently closed log. Reports `Leaving` until the deletion is durable, because the log
    /// could still reappear after a restart.
    pub(super) fn gone(&self) -> ServerError {
        match self.view.borrow().bounds.is_deleted {
            true => ServerError::NoSuchStream,
            false => ServerError::Leaving(self.this.clone()),
        }
    }

    fn close_engine(&self, writer: &mut Writer) -> Result<()> {
        let Some(open) = writer.open.take() else {
            return Ok(());
        };
        lock(&OPEN).remove(&self.this.as_ptr().addr());
        writer.journaling = None;
        let is_recovered = writer.generation.take() == Some(open.engine.generation());
        if is_recovered && !writer.is_deleted {
            // Ignore errors: without a checkpoint, the next opening only takes longer.
            let _ = writer.policy.files().and_then(|it| it.close(open.engine()));
        }
        let closed = open.engine.close_anyway();
        self.change_view(|view| {
            view.open = None;
            view.is_current &= is_recovered && closed.is_ok();
        });
        closed
    }

    /// Gives up a failed engine without closing it. Closing would turn the offsets of its unsynced records into a gap.
    pub(super) fn drop_engine(&self, writer: &mut Writer) {
        lock(&OPEN).remove(&self.this.as_ptr().addr());
        writer.open = None;
        self.change_view(|view| view.open = None);
    }

    /// Updates this engine's memory count. While the total exceeds the budget, closes the least recently used logs.
    pub(super) fn limit_engine_memory(&self) {
        if let Some(open) = self.view.borrow().open.as_ref().filter(|_| !self.is_shared) {
            let bytes = open.engine.memory_bytes();
            ENGINE_BYTES.fetch_add(bytes.wrapping_sub(open.bytes.swap(bytes, Relaxed)), Relaxed);
        }
        let is_over = || ENGINE_BYTES.load(Relaxed) > BUDGET.engine_bytes_max;
        if is_over() {
            let keeps_memory = |log: &&Arc<Self>| {
                log.view
                    .borrow()
                    .open
                    .as_ref()
                    .is_some_and(|it| it.bytes.load(Relaxed) > 0)
            };
            let logs = idle_first();
            logs.iter()
                .filter(keeps_memory)
                .take_while(|_| is_over())
                .for_each(|log| log.close_if_unused());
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
            logs = idle_first().into_iter();
        }
        logs.next()
            .inspect(|log: &Arc<ServedLog>| log.close_if_unused());
        if logs.len() == 0 {
            thread::sleep(RETRY_AFTER);
        }
    }
}

fn idle_first() -> Vec<Arc<ServedLog>> {
    let mut open = lock(&OPEN);
    open.retain(|_, log| log.strong_count() > 0);
    let mut logs: Vec<_> = open.values().filter_map(Weak::upgrade).collect();
    drop(open);
    logs.sort_by_cached_key(|log| Reverse(log.idle()));
    logs
}
