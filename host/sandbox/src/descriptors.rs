//! Limits the file descriptors that optional work uses, so that it never keeps a log from opening its files.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A part of the process's file descriptors.
pub(super) struct DescriptorBudget {
    free: AtomicU64,
}

/// Descriptors from a [`DescriptorBudget`], which return to it on drop.
pub(super) struct Descriptors {
    budget: &'static DescriptorBudget,
    count: u64,
}

impl DescriptorBudget {
    /// Returns a budget of the process's limit divided by `divisor`.
    pub(super) fn fraction(divisor: u64) -> Self {
        let limit = proglog::system::descriptor_limit().unwrap_or(u64::MAX);
        let free = AtomicU64::new(limit / divisor);
        Self { free }
    }

    pub(super) fn take(&'static self, count: u64) -> Option<Descriptors> {
        let subtract = |free: u64| free.checked_sub(count);
        self.free.fetch_update(Relaxed, Relaxed, subtract).ok()?;
        Some(Descriptors {
            budget: self,
            count,
        })
    }
}

impl Drop for Descriptors {
    fn drop(&mut self) {
        self.budget.free.fetch_add(self.count, Relaxed);
    }
}
