//! The memory and the file descriptors that all servers of this process may use.

use std::sync::{LazyLock, OnceLock};

use axum::body::Bytes;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use crate::{
    Outcome, ServerError,
    limits::{
        blocking::WAIT_MAX,
        tenant::{self, Held, Purpose},
    },
};

const MEMORY_BYTES_DEFAULT: u64 = 1 << 30;
/// Responses up to this size use a separate pool, so that small responses are not blocked by clients that stall on
/// large ones.
const SMALL_RESPONSE_BYTES: usize = 64 << 10;
/// Appends that need up to this much memory use a separate pool, so that they do not queue behind large ones.
const SMALL_APPEND_BYTES: usize = 256 << 10;
/// Shared responses up to this size are not charged to a tenant. The limit on live readers bounds their total.
const UNCOUNTED_RESPONSE_BYTES: usize = 1 << 10;
/// The most records in one append: 1 MiB of one-byte values, which is a full batch of a Durable Streams producer.
pub(crate) const RECORDS_MAX: u64 = 1 << 20;
/// An append may have one record per this many bytes of budget, clamped to `RECORDS_MAX_MIN..=RECORDS_MAX`.
const BYTES_PER_RECORD: u64 = 1 << 10;
const RECORDS_MAX_MIN: u64 = 100_000;
/// The memory that is allowed for each cached stream, without its engine's buffers.
const CACHED_STREAM_BYTES: usize = 16 << 10;
/// Upper bound on the file descriptor limit.
const DESCRIPTORS_MAX: usize = 1 << 20;
/// The limit if the system reports none. macOS still enforces `kern.maxfilesperproc`, by default at least 10,240.
const DESCRIPTORS_IF_UNLIMITED: usize = if cfg!(target_os = "macos") {
    10_240
} else {
    DESCRIPTORS_MAX
};
/// The address space for each open log. Its sandbox or its threads take about a quarter of that.
const LOG_ADDRESS_BYTES: u64 = 32 << 20;

static MEMORY_BYTES: OnceLock<u64> = OnceLock::new();

pub(crate) static BUDGET: LazyLock<Budget> = LazyLock::new(|| {
    let bytes = *MEMORY_BYTES.get_or_init(|| MEMORY_BYTES_DEFAULT);
    let sixteenth = usize::try_from(bytes / 16).unwrap_or(usize::MAX / 16);
    let descriptors = descriptors_max();
    // Their descriptors would be outside the pool.
    proglog_sandbox::disable_read_pools();
    // Leave some descriptors outside the pool for the log at `/`, metadata files and the runtime.
    let unpooled = (descriptors / 8).clamp(32, 1024);
    let records_max = (bytes / BYTES_PER_RECORD).clamp(RECORDS_MAX_MIN, RECORDS_MAX);
    let open_logs_max =
        usize::try_from(proglog::embed::system::address_bytes() / LOG_ADDRESS_BYTES);
    Budget {
        log_descriptors_min: descriptors / open_logs_max.unwrap_or(usize::MAX).max(8),
        bodies: Pool::new(4 * sixteenth, Some(Purpose::Bodies)),
        large_appends: Pool::new(2 * sixteenth, Some(Purpose::LargeAppends)),
        small_appends: Pool::new(sixteenth, Some(Purpose::SmallAppends)),
        large_responses: Pool::new(3 * sixteenth, Some(Purpose::LargeResponses)),
        small_responses: Pool::new(sixteenth, Some(Purpose::SmallResponses)),
        followed_streams: Pool::new(memory_bytes() >> 12, Some(Purpose::FollowedStreams)),
        records_max: usize::try_from(records_max).unwrap_or(usize::MAX),
        http2_requests_max: memory_bytes() >> 16,
        engine_bytes_max: bytes / 16 * 2,
        journal_bytes_max: bytes / 16 * 3,
        cached_streams_max: 2 * sixteenth / CACHED_STREAM_BYTES,
        descriptors: Pool::new(descriptors.saturating_sub(unpooled), None),
        connections_max: (descriptors - (descriptors / 2).min(2048)).min(16_384),
    }
});

/// Limits the total memory used in this process by requests, responses, and the engines and producers of
/// streams. The default is 1 GiB.
///
/// At the limit, clients wait or get status 503. The memory is split into pools by purpose, and the limit is
/// exceeded only when a single request, or one stream's producers, need more than an entire pool.
///
/// Returns `false`, and changes nothing, if a server has started or the limit was set before.
pub fn limit_memory(bytes: u64) -> bool {
    MEMORY_BYTES.set(bytes).is_ok()
}

/// Returns the total memory budget.
pub(crate) fn memory_bytes() -> usize {
    let bytes = *MEMORY_BYTES.get_or_init(|| MEMORY_BYTES_DEFAULT);
    usize::try_from(bytes).unwrap_or(usize::MAX)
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
    /// The streams in all requests to `/v1/follow`: one per 4 KiB of memory.
    pub(crate) followed_streams: Pool,
    /// The maximum number of records in one request. Needed because each record has a fixed memory overhead.
    pub(crate) records_max: usize,
    /// The maximum number of concurrent requests across all HTTP/2 connections: one per 64 KiB of memory.
    pub(crate) http2_requests_max: usize,
    /// The memory that the engines and the senders of streams may keep between calls.
    pub(crate) engine_bytes_max: u64,
    /// The size of a server's journal, whose records are also in memory.
    pub(crate) journal_bytes_max: u64,
    /// How many unused streams a joined server caches. It has no journal, so the cache uses the journal's budget.
    pub(crate) cached_streams_max: usize,
    /// File descriptors, shared by connections and open streams.
    pub(crate) descriptors: Pool,
    /// An open log counts as at least this many descriptors, so that all of them fit into the address space.
    pub(crate) log_descriptors_min: usize,
    /// The maximum number of connections. It is low enough to leave descriptors for streams.
    pub(crate) connections_max: usize,
}

impl Budget {
    /// Returns the pool for a parsed append that needs `bytes` of memory. An append holds its share until it completes.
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

    /// Charges a shared response to the current request's tenant until the result is dropped. Returns `None` if the
    /// tenant's share is full. The request must then do its own read, which waits for memory.
    pub(crate) fn adopt(&self, body: &Bytes) -> Option<Bytes> {
        let pool = self.responses(body.len());
        match (body.len() > UNCOUNTED_RESPONSE_BYTES).then(|| pool.held()) {
            Some(Some(held)) => held.adopt(body, pool.free()),
            _ => Some(body.clone()),
        }
    }
}

/// A pool of bytes or descriptors. A request for more than the pool's size gets the whole pool, and so runs alone.
pub(crate) struct Pool {
    free: Semaphore,
    pub(crate) size: usize,
    /// Set if each tenant gets only its share of the pool.
    purpose: Option<Purpose>,
}

/// A reservation from a [`Pool`], released on drop.
pub(crate) struct Share {
    permit: SemaphorePermit<'static>,
    /// The same amount, charged to the requesting tenant.
    held: Option<Held>,
}

impl Share {
    pub(crate) fn num_permits(&self) -> usize {
        self.permit.num_permits()
    }
}

impl Pool {
    pub(crate) fn new(size: usize, purpose: Option<Purpose>) -> Self {
        let size = size.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            free: Semaphore::new(size),
            size,
            purpose,
        }
    }

    pub(crate) fn free(&self) -> usize {
        self.free.available_permits()
    }

    pub(crate) fn try_take(&'static self, amount: usize) -> Option<Share> {
        let mut share = None;
        self.try_grow(&mut share, amount).ok().and(share)
    }

    /// Grows `share` to `amount` without waiting. The error distinguishes an exhausted pool from a tenant at its limit.
    pub(crate) fn try_grow(&'static self, share: &mut Option<Share>, amount: usize) -> Outcome<()> {
        let more =
            (amount.min(self.size)).saturating_sub(share.as_ref().map_or(0, Share::num_permits));
        let permit = self.free.try_acquire_many(self.permits(more));
        let permit = permit.map_err(|_| ServerError::Busy)?;
        let count = |held: &mut Option<Held>| {
            held.as_mut().map_or(Ok(()), |held| {
                let fits = held.try_grow(more, self.free() + more);
                fits.then_some(()).ok_or_else(|| held.refusal())
            })
        };
        match share {
            Some(share) => count(&mut share.held).map(|()| share.permit.merge(permit)),
            None => {
                let mut held = self.held();
                count(&mut held).map(|()| *share = Some(Share { permit, held }))
            }
        }
    }

    /// Waits until `amount` can be reserved. Queues for the tenant's allowance, then for the pool. Both are FIFO.
    pub(crate) async fn take(&'static self, amount: usize) -> Outcome<Share> {
        match self.try_take(amount) {
            Some(share) => Ok(share),
            // Boxed, so that the future of every request stays small.
            None => Box::pin(self.wait_for(amount.min(self.size))).await,
        }
    }

    async fn wait_for(&'static self, amount: usize) -> Outcome<Share> {
        let (deadline, mut held) = (Instant::now() + WAIT_MAX, self.held());
        if let Some(held) = &mut held {
            let grown = timeout_at(deadline, held.grow(amount, || self.free())).await;
            grown.unwrap_or_else(|_| Err(held.refusal()))?;
        }
        match timeout_at(deadline, self.free.acquire_many(self.permits(amount))).await {
            Ok(Ok(permit)) => Ok(Share { permit, held }),
            _ => Err(ServerError::Busy),
        }
    }

    /// Returns an empty reservation for the current request's tenant.
    fn held(&self) -> Option<Held> {
        let purpose = self.purpose?;
        Some(Held::nothing(tenant::current()?, purpose))
    }

    fn permits(&self, amount: usize) -> u32 {
        u32::try_from(amount.min(self.size)).unwrap_or(u32::MAX)
    }
}

/// A buffer together with its share of the memory budget. When this is wrapped in `Bytes`, the share is held until the
/// buffer has been sent.
pub(crate) struct Charged<S = Share>(pub(crate) Vec<u8>, pub(crate) Option<S>);

impl<S> AsRef<[u8]> for Charged<S> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Returns how many files this process may have open.
fn descriptors_max() -> usize {
    if let Some(limit) = proglog::embed::system::descriptor_limit() {
        return usize::try_from(limit).map_or(DESCRIPTORS_MAX, |it| it.min(DESCRIPTORS_MAX));
    }
    DESCRIPTORS_IF_UNLIMITED
}

#[cfg(test)]
mod tests {
    use std::{iter, time::Duration};

    use tokio::time::sleep;

    use super::*;
    use crate::limits::tenant::{scope, sync_scope, tests::admitted};

    #[test]
    fn small_appends_do_not_share_a_pool_with_large_ones() {
        let journaled = BUDGET.appends(3 * (64 << 10) + 1000);
        assert!(!std::ptr::eq(journaled, BUDGET.appends(1 << 20)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_share_is_refused_until_the_bytes_that_hold_it_are_dropped() {
        let pool: &Pool = Box::leak(Box::new(Pool::new(100, None)));
        let held = Bytes::from_owner(Charged(vec![0; 60], pool.try_take(60)));
        assert!(pool.try_take(40).is_some());
        assert!(matches!(pool.take(41).await, Err(ServerError::Busy)));
        drop(held);
        let whole = pool.take(1000).await.unwrap();
        assert!(pool.try_take(1).is_none(), "a large request runs alone");
        drop(whole);
        assert!(pool.try_take(100).is_some());
    }

    fn pool(purpose: Purpose) -> &'static Pool {
        Box::leak(Box::new(Pool::new(1000, Some(purpose))))
    }

    #[test]
    fn each_tenant_gets_its_share_of_what_the_others_leave() {
        let pool = pool(Purpose::Bodies);
        let fill = |key| {
            sync_scope(admitted(key, 50), || {
                Vec::from_iter(iter::from_fn(|| pool.try_take(10)))
            })
        };
        let held = ["a", "b", "c"].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [50, 25, 12]);
        drop(held);
        sync_scope(admitted("d", 10), || {
            let mut alone = None;
            assert!(
                pool.try_grow(&mut alone, 300)
                    .and_then(|()| pool.try_grow(&mut alone, 600))
                    .is_ok()
            );
            let second = pool.try_grow(&mut None, 1);
            assert!(matches!(second, Err(ServerError::TooManyRequests { .. })));
            assert_eq!(pool.free(), 400);
        });
    }

    #[tokio::test(start_paused = true)]
    async fn a_tenant_waits_for_its_own_memory_unless_its_responses_stall() {
        for (purpose, held_seconds, is_taken) in [
            (Purpose::LargeAppends, 20, true),
            (Purpose::LargeAppends, 40, false),
            (Purpose::LargeResponses, 1, true),
            (Purpose::LargeResponses, 3, false),
        ] {
            let (pool, request) = (pool(purpose), admitted("a", 50));
            let held = sync_scope(request.clone(), || pool.try_take(500));
            let waiting = tokio::spawn(scope(request, pool.take(100)));
            sleep(Duration::from_secs(held_seconds)).await;
            assert!(sync_scope(admitted("b", 50), || pool.try_take(250)).is_some());
            drop(held);
            match waiting.await.unwrap() {
                Ok(_) => assert!(is_taken),
                Err(error) => {
                    assert!(!is_taken && matches!(error, ServerError::TooManyRequests { .. }))
                }
            }
        }
    }

    #[test]
    fn a_shared_response_counts_once_for_each_tenant_that_sends_it() {
        let [first, second] = [(); 2].map(|()| Bytes::from(vec![0; 4 << 20]));
        sync_scope(admitted("a", 1), || {
            let readers = [(); 10].map(|()| BUDGET.adopt(&first).unwrap());
            assert!(BUDGET.adopt(&second).is_none());
            assert!(sync_scope(admitted("b", 1), || BUDGET.adopt(&second)).is_some());
            drop(readers);
            assert!(BUDGET.adopt(&second).is_some());
        });
    }
}
