//! Counts the calls of the exports `append` and `read`, so that tests notice if the server bypasses them.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Default)]
pub(crate) struct CallCounts {
    append: AtomicU64,
    read: AtomicU64,
}

impl CallCounts {
    pub(crate) fn count_append(&self) {
        self.append.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_read(&self) {
        self.read.fetch_add(1, Relaxed);
    }

    pub(crate) fn get(&self) -> [u64; 2] {
        [self.append.load(Relaxed), self.read.load(Relaxed)]
    }
}
