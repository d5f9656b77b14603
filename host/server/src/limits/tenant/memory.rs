//! Tracks each tenant's usage of each memory pool.
//!
//! A tenant may hold a percentage of the memory that other tenants leave free. So some memory stays free however many
//! tenants stall, and the number of tenants need not be known. A request may exceed the share if it runs alone.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use axum::body::Bytes;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::Tenant;
use crate::{Outcome, ServerError, lock};

/// This much memory counts as one request in a tenant's rate.
const REQUEST_BYTES: u64 = 256 << 10;
/// Reservations up to this size are charged to the rate limit without reading the clock again.
const SMALL_REQUEST_BYTES: usize = 16 << 10;
/// How often a waiting request checks whether other tenants have freed memory.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// A read that needs memory is refused if its tenant has completed no response for this long.
const STALL_MAX: Duration = Duration::from_secs(2);

/// The purpose of a pool of memory.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Bodies,
    SmallAppends,
    LargeAppends,
    SmallResponses,
    LargeResponses,
    Checks,
    /// Counted in streams instead of bytes.
    FollowedStreams,
}

impl Purpose {
    fn is_response(self) -> bool {
        matches!(self, Self::SmallResponses | Self::LargeResponses)
    }
}

#[derive(Default)]
pub(super) struct Memory {
    /// One for each [`Purpose`].
    portions: [Portion; 7],
    /// The shared bodies that the tenant holds, by their address.
    adopted: Mutex<HashMap<usize, Weak<Adopted>>>,
}

#[derive(Default)]
struct Portion {
    bytes: AtomicUsize,
    /// Whether a request is waiting for memory. If so, `try_grow` fails, to preserve the order of arrival.
    is_awaited: AtomicBool,
    /// Counts the responses that were sent.
    releases: AtomicUsize,
    released: Notify,
    /// Locked by the first waiting request. Holds the last observed value of `releases`, and when it changed.
    queue: tokio::sync::Mutex<Option<(usize, Instant)>>,
}

/// Memory that is charged to a tenant until this value is dropped.
pub(crate) struct Held {
    tenant: Arc<Tenant>,
    purpose: Purpose,
    bytes: usize,
}

impl Held {
    pub(crate) fn nothing(tenant: Arc<Tenant>, purpose: Purpose) -> Self {
        Self {
            tenant,
            purpose,
            bytes: 0,
        }
    }

    fn portion(&self) -> &Portion {
        &self.tenant.memory.portions[self.purpose as usize]
    }

    /// Reserves `more` bytes if the tenant's share allows it now. `free` is the pool's free size.
    pub(crate) fn try_grow(&mut self, more: usize, free: usize) -> bool {
        let has_grown = !self.portion().is_awaited.load(SeqCst) && self.count(more, free);
        self.bytes += if has_grown { more } else { 0 };
        has_grown
    }

    /// Waits in FIFO order until the tenant's share allows `more` bytes, then reserves them.
    pub(crate) async fn grow(&mut self, more: usize, free: impl Fn() -> usize) -> Outcome<()> {
        struct Awaited<'a>(&'a AtomicBool);
        impl Drop for Awaited<'_> {
            fn drop(&mut self) {
                self.0.store(false, SeqCst);
            }
        }
        {
            let portion = self.portion();
            let mut seen = portion.queue.lock().await;
            portion.is_awaited.store(true, SeqCst);
            let _awaited = Awaited(&portion.is_awaited);
            while !self.count(more, free()) {
                let releases = portion.releases.load(SeqCst);
                seen.take_if(|(seen, _)| *seen != releases);
                let (_, since) = seen.get_or_insert_with(|| (releases, Instant::now()));
                // Refuse early only for responses: appends always finish, but a response needs the client to read it.
                if self.purpose.is_response() && since.elapsed() >= STALL_MAX {
                    return Err(self.refusal());
                }
                let _ = timeout(POLL_EVERY, portion.released.notified()).await;
            }
            *seen = None;
        }
        self.bytes += more;
        Ok(())
    }

    /// Adds `more` bytes to the counts and rates of the tenant and its maker, unless that exceeds the share of either.
    fn count(&self, more: usize, free: usize) -> bool {
        let add_to = |tenant: &Tenant| {
            let add = |all: usize| {
                let fits = all + more <= tenant.quota.share_of(free + all);
                (fits || all == self.bytes).then_some(all + more)
            };
            let bytes = &tenant.memory.portions[self.purpose as usize].bytes;
            bytes.try_update(SeqCst, SeqCst, add).is_ok()
        };
        if !add_to(&self.tenant) {
            return false;
        }
        if !self.tenant.maker.as_deref().is_none_or(add_to) {
            self.portion().bytes.fetch_sub(more, SeqCst);
            return false;
        }
        let is_small_request =
            !self.purpose.is_response() && self.bytes + more <= SMALL_REQUEST_BYTES;
        for Tenant { rate, .. } in self.tenant.and_maker() {
            match is_small_request {
                true => rate.spend_at_once(more as u64, REQUEST_BYTES),
                false => rate.spend(more as u64, REQUEST_BYTES),
            }
        }
        true
    }

    /// Returns the error for a tenant that has used up its share.
    pub(crate) fn refusal(&self) -> ServerError {
        let what = match self.purpose {
            Purpose::Bodies => "too many unfinished uploads",
            Purpose::SmallAppends | Purpose::LargeAppends => "too many waiting appends",
            Purpose::SmallResponses | Purpose::LargeResponses => "too many unread responses",
            Purpose::Checks => "too many requests in their checks",
            Purpose::FollowedStreams => "too many followed streams",
        };
        self.tenant.busy(what, "share")
    }

    /// Charges a shared response body to the tenant until the result is dropped. The body is charged once, however many
    /// of the tenant's readers receive it. Returns `None` if it would exceed the tenant's share.
    pub(crate) fn adopt(mut self, body: &Bytes, free: usize) -> Option<Bytes> {
        let (tenant, address) = (Arc::clone(&self.tenant), body.as_ptr().addr());
        let mut all = lock(&tenant.memory.adopted);
        if let Some(adopted) = all.get(&address).and_then(Weak::upgrade) {
            return Some(Bytes::from_owner(AdoptedBody(adopted)));
        }
        // Add the body's size back to `free`, because the pool has already subtracted it.
        if !self.try_grow(body.len(), free + body.len()) {
            return None;
        }
        let (body, held) = (body.clone(), self);
        let adopted = Arc::new(Adopted { body, held });
        all.insert(address, Arc::downgrade(&adopted));
        Some(Bytes::from_owner(AdoptedBody(adopted)))
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        for tenant in self.tenant.and_maker().filter(|_| self.bytes > 0) {
            let portion = &tenant.memory.portions[self.purpose as usize];
            portion.bytes.fetch_sub(self.bytes, SeqCst);
            if self.purpose.is_response() {
                portion.releases.fetch_add(1, SeqCst);
            }
            if portion.is_awaited.load(SeqCst) {
                portion.released.notify_one();
            }
        }
    }
}

struct Adopted {
    body: Bytes,
    held: Held,
}

impl Drop for Adopted {
    fn drop(&mut self) {
        let mut all = lock(&self.held.tenant.memory.adopted);
        let address = self.body.as_ptr().addr();
        // Remove only a dead entry: another reader may have adopted the body again.
        if all.get(&address).is_some_and(|it| it.strong_count() == 0) {
            all.remove(&address);
        }
    }
}

struct AdoptedBody(Arc<Adopted>);

impl AsRef<[u8]> for AdoptedBody {
    fn as_ref(&self) -> &[u8] {
        &self.0.body
    }
}
