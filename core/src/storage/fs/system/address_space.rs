//! The address space of the process, as a budget for what is faster with much of it: maps of files, and sandboxes.

use std::sync::{
    LazyLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// All shares together take at most this part of the address space. The heap and the threads need the rest.
const SHARED_PART: u64 = 4;
const PAGE_BYTES: u64 = 4096;

static FREE_BYTES: LazyLock<AtomicU64> = LazyLock::new(|| (address_bytes() / SHARED_PART).into());

/// Returns roughly how many bytes of address space the process has in all.
#[must_use]
pub fn address_bytes() -> u64 {
    static BYTES: LazyLock<u64> = LazyLock::new(|| {
        let addressable = if usize::BITS < 64 {
            2 << 30
        } else if cfg!(any(target_os = "linux", target_os = "android")) {
            // A kernel has 39 address bits or more, and puts stacks at the top.
            let on_stack = 0_u8;
            ((&raw const on_stack).addr() as u64).clamp(1 << 39, 1 << 47)
        } else {
            1 << 47
        };
        addressable.min(super::address_limit().unwrap_or(u64::MAX))
    });
    *BYTES
}

/// The right to reserve some address space, until this value is dropped.
#[derive(Debug)]
pub struct AddressShare(u64);

impl AddressShare {
    /// Returns `None` if too little is left. The caller then does without.
    #[must_use]
    pub fn take(bytes: u64) -> Option<Self> {
        let bytes = bytes.checked_next_multiple_of(PAGE_BYTES)?;
        let taken = FREE_BYTES.try_update(Relaxed, Relaxed, |free| free.checked_sub(bytes));
        taken.ok().map(|_| Self(bytes))
    }
}

impl Drop for AddressShare {
    fn drop(&mut self) {
        FREE_BYTES.fetch_add(self.0, Relaxed);
    }
}
