//! The state of a served log that is kept while the log is not in memory.

use std::{sync::Arc, time::Duration};

use proglog::Offset;
use tokio::time::Instant;

use super::ServedLog;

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

impl ServedLog {
    /// Returns whether the next append needs no new life, or `None` if the log cannot leave memory now. The caller must
    /// ensure that the `Arc` is not cloned meanwhile.
    pub(crate) fn is_settled_at_rest(self: &Arc<Self>) -> Option<bool> {
        if Arc::strong_count(self) > 1 {
            return None;
        }
        let writer = self.writer.try_lock().ok()?;
        let is_plain = writer.open.is_none()
            && writer.reading.is_none()
            && writer.failure.is_none()
            && !self.has_tail()
            && self.readers.are_stored();
        is_plain.then_some(writer.is_settled)
    }

    /// Returns whether all published records are in the log's own files.
    pub(crate) fn is_stored(&self) -> bool {
        !self.has_tail() && self.known_bounds().is_some()
    }
}
