//! The state of a served log that is kept while the log is idle.

use std::sync::Arc;

use tokio::time::Instant;

use super::{Bounds, ServedLog};
use crate::lock;

/// A served log without its queue, its locks and its policy's state, which take most of its memory.
#[derive(Clone)]
pub(crate) struct Resting {
    /// `None` until the log is first used.
    pub(crate) bounds: Option<Box<Bounds>>,
    /// The time of the last use.
    pub(crate) used: Instant,
    pub(super) is_settled: bool,
}

impl Resting {
    /// Set `is_new` if no client has seen any offset of the log yet.
    pub(crate) fn new(is_new: bool) -> Self {
        Self {
            bounds: None,
            used: Instant::now(),
            is_settled: is_new,
        }
    }
}

impl ServedLog {
    /// Returns the state to keep when the log is evicted from memory, or `None` if it cannot be evicted now. The caller
    /// must ensure that the `Arc` is not cloned meanwhile.
    pub(crate) fn resting(self: &Arc<Self>) -> Option<Resting> {
        if Arc::strong_count(self) > 1 {
            return None;
        }
        let (writer, view) = (lock(&self.writer), self.view.borrow());
        let is_plain = writer.open.is_none()
            && writer.failure.is_none()
            && !writer.is_deleted
            && view.tail.is_empty()
            // A settled log must remember its end, to notice if its files become shorter.
            && (view.is_current || !writer.is_settled)
            && self.readers.are_stored();
        is_plain.then(|| Resting {
            bounds: view.is_current.then(|| Box::new(view.bounds.clone())),
            used: Instant::now() - self.idle(),
            is_settled: writer.is_settled,
        })
    }
}
