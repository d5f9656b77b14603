//! The memory and the file descriptors that all servers of this process may use.

use std::sync::{LazyLock, OnceLock};

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

use crate::{Outcome, ServerError, blocking::WAIT_MAX};

const MEMORY_BYTES_DEFAULT: u64 = 1 << 30;
/// Responses up to this size use a separate pool, so that small responses are not blocked by clients that stall on
/// large ones.
const SMALL_RESPONSE_BYTES: usize = 64 << 10;
/// Appends that need up to this much memory use a separate pool, so that they do not queue behind large ones.
const SMALL_APPEND_BYTES: usize = 256 << 10;
/// Upper bound on the file descriptor limit. Also used as the limit if the system sets none.
const DESCRIPTORS_MAX: usize = 1 << 20;

static MEMORY_BYTES: OnceLock<u64> = OnceLock::new();

pub(crate) static BUDGET: LazyLock<Budget> = LazyLock::new(|| {
    let bytes = *MEMORY_BYTES.get_or_init(|| MEMORY_BYTES_DEFAULT);
    let sixteenth = usize::try_from(bytes / 16).unwrap_or(usize::MAX / 16);
    let descriptors = descriptors_max();
    Budget {
        bodies: Pool::new(4 * sixteenth),
        large_appends: Pool::new(2 * sixteenth),
        small_appends: Pool::new(sixteenth),
        large_responses: Pool::new(3 * sixteenth),
        small_responses: Pool::new(sixteenth),
        engine_bytes_max: bytes / 16 * 2,
        journal_bytes_max: bytes / 16 * 3,
        // Leave some descriptors outside the pool for the log at `/`, metadata files and the runtime.
        descriptors: Pool::new(descriptors.saturating_sub((descriptors / 8).clamp(32, 1024))),
        connections_max: (descriptors - (descriptors / 2).min(2048)).min(16_384),
    }
});

/// Limits the total memory used in this process by requests, responses and the engines of open streams. The default is
/// 1 GiB. At the limit, clients wait or get status 503. The memory is split into pools by purpose, and the limit is
/// exceeded only when a single request needs more than its entire pool.
///
/// Returns `false`, and changes nothing, if a server has started or the limit was set before.
pub fn limit_memory(bytes: u64) -> bool {
    MEMORY_BYTES.set(bytes).is_ok()
}

/// The limits on memory and file descriptors. Memory is split into pools by purpose, so that one kind of work cannot
/// starve or deadlock another.
pub(crate) struct Budget {
    /// Memory for request bodies, from their first byte until they are parsed.
    pub(crate) bodies: Pool,
    large_appends: Pool,
    small_appends: Pool,
    large_responses: Pool,
    small_responses: Pool,
    /// The memory that the engines of open streams may keep between calls.
    pub(crate) engine_bytes_max: u64,
    /// The size of a server's journal, whose records are also in memory.
    pub(crate) journal_bytes_max: u64,
    /// File descriptors, shared by connections and open streams.
    pub(crate) descriptors: Pool,
    /// The maximum number of connections. It is low enough to leave descriptors for streams.
    pub(crate) connections_max: usize,
}

impl Budget {
    /// Returns the pool for a parsed append that needs this much memory. It holds its share until it completes.
    pub(crate) fn appends(&self, bytes: usize) -> &Pool {
        match bytes <= SMALL_APPEND_BYTES {
            true => &self.small_appends,
            false => &self.large_appends,
        }
    }

    /// Returns the pool for a response of this size. A response holds its share until its last byte is sent.
    pub(crate) fn responses(&self, bytes: usize) -> &Pool {
        match bytes <= SMALL_RESPONSE_BYTES {
            true => &self.small_responses,
            false => &self.large_responses,
        }
    }
}

/// A pool of bytes or descriptors. A request for more than the pool's size gets the whole pool, and so runs alone.
pub(crate) struct Pool {
    free: Semaphore,
    pub(crate) size: usize,
}

/// A reservation from a [`Pool`], released on drop.
pub(crate) type Share = SemaphorePermit<'static>;

impl Pool {
    pub(crate) fn new(size: usize) -> Self {
        let size = size.clamp(1, Semaphore::MAX_PERMITS);
        let free = Semaphore::new(size);
        Self { free, size }
    }

    pub(crate) fn try_take(&'static self, amount: usize) -> Option<Share> {
        self.free.try_acquire_many(self.permits(amount)).ok()
    }

    /// Waits for a share, in the order of arrival.
    pub(crate) async fn take(&'static self, amount: usize) -> Outcome<Share> {
        if let Some(share) = self.try_take(amount) {
            return Ok(share);
        }
        let share = timeout(WAIT_MAX, self.free.acquire_many(self.permits(amount))).await;
        share.ok().and_then(Result::ok).ok_or(ServerError::Busy)
    }

    fn permits(&self, amount: usize) -> u32 {
        u32::try_from(amount.min(self.size)).unwrap_or(u32::MAX)
    }
}

/// A buffer together with its share of the memory budget. When this is wrapped in `Bytes`, the share is held until the
/// buffer has been sent.
pub(crate) struct Charged(
    pub(crate) Vec<u8>,
    #[expect(dead_code, reason = "held until the drop")] pub(crate) Option<Share>,
);

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Returns how many files this process may have open.
fn descriptors_max() -> usize {
    #[cfg(unix)]
    if let Some(limit) = rustix::process::getrlimit(rustix::process::Resource::Nofile).current {
        return usize::try_from(limit).map_or(DESCRIPTORS_MAX, |it| it.min(DESCRIPTORS_MAX));
    }
    DESCRIPTORS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_appends_do_not_share_a_pool_with_large_ones() {
        let journaled = BUDGET.appends(3 * (64 << 10) + 1000);
        assert!(!std::ptr::eq(journaled, BUDGET.appends(1 << 20)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_share_is_refused_until_the_bytes_that_hold_it_are_dropped() {
        let pool: &Pool = Box::leak(Box::new(Pool::new(100)));
        let held = axum::body::Bytes::from_owner(Charged(vec![0; 60], pool.try_take(60)));
        assert!(pool.try_take(40).is_some());
        assert!(matches!(pool.take(41).await, Err(ServerError::Busy)));
        drop(held);
        let whole = pool.take(1000).await.unwrap();
        assert!(pool.try_take(1).is_none(), "a large request runs alone");
        drop(whole);
        assert!(pool.try_take(100).is_some());
    }
}
