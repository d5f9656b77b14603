//! Tells the host's readers that records were removed, so that they discard what they have read ahead.

use std::sync::{
    Arc, Mutex, Weak,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use proglog::Offset;
use proglog_engine::lock;

/// The removals from one log, across all its guests.
#[derive(Default)]
pub(super) struct Removals {
    pub(super) count: Arc<AtomicU64>,
    watches: Mutex<Vec<Weak<TruncationWatch>>>,
    /// The log's next offset before a truncation in which the guest broke. The next guest shows what was removed.
    pub(super) interrupted_at: Mutex<Option<Offset>>,
}

/// The lowest offset from which the log was truncated since the watcher last checked.
#[derive(Default)]
pub(super) struct TruncationWatch(Mutex<Option<Offset>>);

impl Removals {
    /// Returns a number that increases after each removal. Load it before reading the data that it is to validate.
    pub(super) fn count(&self) -> u64 {
        self.count.load(SeqCst)
    }

    /// Records that any records may have been removed.
    pub(super) fn note(&self) {
        self.count.fetch_add(1, SeqCst);
    }

    /// Records that the offsets from `next` on will be reused. Call it before releasing the guest's lock.
    pub(super) fn note_truncation(&self, next: Offset) {
        for watch in lock(&self.watches).iter().filter_map(Weak::upgrade) {
            watch.note(next);
        }
        self.note();
    }

    pub(super) fn watch(&self) -> Arc<TruncationWatch> {
        let (watch, mut watches) = (Arc::default(), lock(&self.watches));
        if watches.len() == watches.capacity() {
            watches.retain(|other| other.strong_count() > 0);
        }
        watches.push(Arc::downgrade(&watch));
        watch
    }

    #[cfg(test)]
    pub(super) fn is_watched(&self) -> bool {
        lock(&self.watches).iter().any(|it| it.strong_count() > 0)
    }
}

impl TruncationWatch {
    pub(super) fn note(&self, next: Offset) {
        let mut lowest = lock(&self.0);
        *lowest = Some(lowest.map_or(next, |lowest| lowest.min(next)));
    }

    pub(super) fn take(&self) -> Option<Offset> {
        lock(&self.0).take()
    }
}
