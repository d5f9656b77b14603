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
    pub(super) const fn new(count: u64) -> Self {
        let free = AtomicU64::new(count);
        Self { free }
    }

    /// Returns a budget of the process's limit divided by `divisor`.
    pub(super) fn fraction(divisor: u64) -> Self {
        let limit = proglog::embed::system::descriptor_limit().unwrap_or(u64::MAX);
        Self::new(limit / divisor)
    }

    pub(super) fn take(&'static self, count: u64) -> Option<Descriptors> {
        let subtract = |free: u64| free.checked_sub(count);
        self.free.try_update(Relaxed, Relaxed, subtract).ok()?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_refused_until_others_return() {
        static BUDGET: DescriptorBudget = DescriptorBudget::new(5);
        let taken = BUDGET.take(3).unwrap();
        assert!(BUDGET.take(3).is_none());
        assert!(BUDGET.take(2).is_some());
        drop(taken);
        assert!(BUDGET.take(6).is_none());
        assert!(BUDGET.take(5).is_some());
    }
}
