//! Keeps each tenant's running requests within its share of the server.
//!
//! A request with a token runs in the task-local scope of its [`Admission`], as do its body and its blocking work. The
//! memory and thread limits look up the tenant in that scope. Unscoped work, as on a server without tokens, is limited
//! only by the budget. `streams/accounts.rs` counts the tenants' storage.
//!
//! A token from the tokens file can issue tokens for users. Each user is a tenant nested in the issuer, its *maker*.
//! Requests, connections, live reads and memory are charged to both. Threads and storage are charged only to the maker.
//!
//! A new route is limited automatically. Only three cases need an explicit call: `follow` for a live read, `scope` for a spawned task, and
//! `Budget::adopt` for a body that was read for several tenants.

mod memory;
mod rate;

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use tokio::sync::Semaphore;

pub(crate) use self::memory::{Held, Purpose};
use self::{memory::Memory, rate::Rate};
use crate::{
    Outcome, Quota, Quotas, ServerError,
    limits::quota::{self, noun, raise},
    lock,
};

/// A tenant's limit on concurrent HTTP/1 requests is `Quota::share_percent` of this number.
const REQUESTS: usize = 16_384;
/// A tenant's limit on blocking threads is `Quota::share_percent` of this number.
const THREADS: usize = 64;
/// Each tenant may have this many connections, whatever its share is. A browser opens six.
const CONNECTIONS_MIN: usize = 8;
/// Refusals beyond this rate are delayed, because they cost processor time too.
const REFUSALS_PER_SECOND: u64 = 200;
const REFUSAL_DELAY_MAX: Duration = Duration::from_millis(500);
const REST_MAX: Duration = Duration::from_secs(1);

tokio::task_local! {
    static ADMISSION: Option<Arc<Admission>>;
    /// The tenant that sent the last request on this task's connection.
    static CONNECTION: Arc<Mutex<Option<Connected>>>;
}

/// The tenants that have sent requests lately.
#[derive(Default)]
pub(crate) struct Tenants {
    by_key: RwLock<HashMap<Arc<str>, Arc<Tenant>>>,
}

pub(crate) struct Tenant {
    key: Arc<str>,
    quota: Quota,
    maker: Option<Arc<Tenant>>,
    requests: AtomicUsize,
    connections: AtomicUsize,
    live_readers: AtomicUsize,
    rate: Rate,
    refusals: Rate,
    memory: Memory,
    /// The concurrency limits, indexed by [`Work`].
    turns: [Arc<Semaphore>; 4],
}

/// A kind of work with a per-tenant concurrency limit, which applies before the server-wide limit.
#[derive(Clone, Copy)]
pub(crate) enum Work {
    /// Any call on a blocking thread.
    Thread,
    Creation,
    /// Reading a whole log, or going through all streams.
    Search,
    Unpacking,
}

/// A guard that counts a request against its tenant's limits, until the response and any blocking work have ended.
pub(crate) struct Admission {
    tenant: Arc<Tenant>,
    /// This request's admission under the limits of the tenant's maker.
    of_maker: Option<Arc<Admission>>,
    live_readers: AtomicUsize,
    room: Room,
    /// Whether the tenant used over seven eighths of its connections or requests when this request arrived. If so, the
    /// request's live reads are refused for as long as that lasts.
    pub(crate) is_crowded: bool,
}

/// The server capacity that tenants compete for.
#[derive(Clone, Copy)]
pub(crate) struct Room {
    /// Returns how many connections the server could still accept.
    pub(crate) free_connections: fn() -> usize,
    /// The server's limit on concurrent HTTP/2 requests. `None` for an HTTP/1 request.
    pub(crate) requests: Option<usize>,
}

/// A request that was not admitted.
pub(crate) struct NotAdmitted {
    pub(crate) error: ServerError,
    /// How long to hold back the answer.
    pub(crate) delay: Duration,
    /// Whether the tenant has too many connections, so that this one must be closed.
    pub(crate) closes: bool,
}

/// A guard that counts a connection for a tenant.
struct Connected(Arc<Tenant>);

impl Drop for Connected {
    fn drop(&mut self) {
        for tenant in self.0.and_maker() {
            tenant.connections.fetch_sub(1, SeqCst);
        }
    }
}

impl Tenants {
    /// Returns the tenant with this key or, if `user` is given, that user's nested tenant.
    pub(crate) fn of(
        &self,
        key: &Arc<str>,
        user: Option<&Arc<str>>,
        quotas: &Quotas,
    ) -> Arc<Tenant> {
        // Fast path: most requests come from the same tenant as the previous request on their connection.
        let same = |last: &Arc<Mutex<Option<Connected>>>| {
            let last = lock(last);
            let last = (last.as_ref()).filter(|it| it.0.key == *user.unwrap_or(key));
            last.map(|it| Arc::clone(&it.0))
        };
        let tenant = || self.get(key, quotas, || None);
        match (CONNECTION.try_with(same), user) {
            (Ok(Some(same)), _) => same,
            (_, Some(user)) => self.get(user, quotas, || Some(tenant())),
            (_, None) => tenant(),
        }
    }

    fn get(
        &self,
        key: &Arc<str>,
        quotas: &Quotas,
        maker: impl FnOnce() -> Option<Arc<Tenant>>,
    ) -> Arc<Tenant> {
        let known = self.by_key.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(tenant) = known.get(key) {
            return Arc::clone(tenant);
        }
        drop(known);
        let maker = maker();
        let mut all = self.by_key.write().unwrap_or_else(PoisonError::into_inner);
        if all.len() == all.capacity() {
            all.retain(|_, it| Arc::strong_count(it) > 1 || !it.rate.is_rested());
            // Double the capacity relative to the remaining tenants, so that sweeps stay rare.
            let kept = all.len();
            all.reserve(kept);
        }
        let new = || Arc::new(Tenant::new(Arc::clone(key), *quotas.of(key), maker));
        Arc::clone(all.entry(Arc::clone(key)).or_insert_with(new))
    }
}

impl Tenant {
    fn new(key: Arc<str>, quota: Quota, maker: Option<Arc<Self>>) -> Self {
        let threads = quota.share_of(THREADS).max(2);
        Self {
            key,
            quota,
            maker,
            requests: AtomicUsize::new(0),
            connections: AtomicUsize::new(0),
            live_readers: AtomicUsize::new(0),
            rate: Rate::new(quota.rate_max),
            refusals: Rate::new(REFUSALS_PER_SECOND),
            memory: Memory::default(),
            turns: [threads, 2 * threads, 1, 2].map(|it| Arc::new(Semaphore::new(it))),
        }
    }

    /// Admits a request if both the tenant and its maker are within their limits.
    pub(crate) fn admit(self: Arc<Self>, room: Room) -> Result<Arc<Admission>, NotAdmitted> {
        let is_new = self.connect();
        // Check the user's limits first, so that refused requests are not charged to the maker.
        let mut admission = self.admit_alone(room, is_new)?;
        if let Some(maker) = admission.tenant.maker.clone() {
            let of_maker = maker.admit_alone(room, is_new)?;
            admission.is_crowded |= of_maker.is_crowded;
            admission.of_maker = Some(Arc::new(of_maker));
        }
        Ok(Arc::new(admission))
    }

    /// Applies this tenant's limits, but not its maker's. `is_new` is the result of [`connect`](Self::connect).
    fn admit_alone(
        self: Arc<Self>,
        room: Room,
        is_new: Option<bool>,
    ) -> Result<Admission, NotAdmitted> {
        let refusal = |error, closes| NotAdmitted {
            error,
            delay: self.refusals.queue(REFUSAL_DELAY_MAX),
            closes,
        };
        let mut is_crowded = false;
        if let Some(is_new) = is_new {
            let connections = self.connections.load(SeqCst);
            let connections_max = self.share_of((room.free_connections)() + connections);
            if is_new && connections > connections_max {
                // Stop counting the connection, so that its pending HTTP/2 requests are refused too.
                drop(CONNECTION.try_with(|last| lock(last).take()));
                return Err(refusal(self.busy("too many connections", "share"), true));
            }
            is_crowded = is_nearly(connections, connections_max);
        }
        if let Err(wait) = self.rate.admit() {
            let message = format!(
                "the {} is over its limit of {} requests a second; slow down, or {}",
                noun(&self.key),
                self.quota.rate_max,
                raise(&self.key, "rate-max")
            );
            let seconds = wait.as_secs() + 1;
            return Err(refusal(
                ServerError::TooManyRequests { message, seconds },
                false,
            ));
        }
        let requests_max = self.share_of(room.requests.unwrap_or(REQUESTS));
        let Some(requests) = add_within(&self.requests, 1, requests_max) else {
            let error = self.busy("too many requests at the same time", "share");
            return Err(refusal(error, false));
        };
        Ok(Admission {
            tenant: self,
            of_maker: None,
            live_readers: AtomicUsize::new(0),
            room,
            is_crowded: is_crowded || is_nearly(requests, requests_max),
        })
    }

    /// Returns how many of these connections or requests the tenant may have.
    fn share_of(&self, available: usize) -> usize {
        self.quota.share_of(available).max(CONNECTIONS_MIN)
    }

    /// Returns whether the tenant now uses nearly all of its connections or requests.
    fn is_crowded(&self, room: Room) -> bool {
        let (connections, requests) = (self.connections.load(SeqCst), self.requests.load(SeqCst));
        is_nearly(
            connections,
            self.share_of((room.free_connections)() + connections),
        ) || is_nearly(requests, self.share_of(room.requests.unwrap_or(REQUESTS)))
    }

    fn and_maker(&self) -> impl Iterator<Item = &Self> {
        [self].into_iter().chain(self.maker.as_deref())
    }

    /// Returns the tenant that is charged for threads and storage.
    pub(crate) fn outermost(&self) -> &Self {
        self.maker.as_deref().unwrap_or(self)
    }

    /// Charges this task's connection to the tenant. Returns whether it is newly charged, or `None` if the task has no
    /// connection.
    fn connect(self: &Arc<Self>) -> Option<bool> {
        let connect = |last: &Arc<Mutex<Option<Connected>>>| {
            let last = &mut *lock(last);
            let is_new = last.as_ref().is_none_or(|it| !Arc::ptr_eq(&it.0, self));
            if is_new {
                for tenant in self.and_maker() {
                    tenant.connections.fetch_add(1, SeqCst);
                }
                *last = Some(Connected(Arc::clone(self)));
            }
            is_new
        };
        CONNECTION.try_with(connect).ok()
    }

    /// Returns the cooldown after a search that ran for the time `search`. The cooldown limits the tenant's searches to
    /// its share of one processor.
    pub(crate) fn rest_after(&self, search: Duration) -> Duration {
        let percent = u32::from(self.outermost().quota.share_percent.clamp(1, 100));
        (search * (100 - percent) / percent).min(REST_MAX)
    }

    pub(crate) fn turns(&self, kind: Work) -> Arc<Semaphore> {
        Arc::clone(&self.outermost().turns[kind as usize])
    }

    /// Returns the 429 error for a problem such as "too many connections". `limit` is the suffix of the flag to raise.
    pub(crate) fn busy(&self, what: &str, limit: &str) -> ServerError {
        let (who, advice) = (noun(&self.key), raise(&self.key, limit));
        ServerError::TooManyRequests {
            message: format!("the {who} has {what}; try again when some have ended, or {advice}"),
            seconds: 1,
        }
    }

    /// Returns the most that the tenant may take from an otherwise unused pool, and advice on raising that limit.
    pub(crate) fn share_max(&self, pool_size: usize) -> (usize, String) {
        let tightest = self.and_maker().min_by_key(|it| it.quota.share_percent);
        let tightest = tightest.unwrap_or(self);
        (
            tightest.quota.share_of(pool_size),
            raise(&tightest.key, "share"),
        )
    }
}

impl Admission {
    fn release_readers(&self, streams: usize) {
        self.live_readers.fetch_sub(streams, SeqCst);
        self.tenant.live_readers.fetch_sub(streams, SeqCst);
    }

    /// Returns how long the response must pause to keep to the tenant's rate.
    pub(crate) fn pause(&self) -> Option<Duration> {
        self.tenant
            .and_maker()
            .filter_map(|it| it.rate.excess())
            .max()
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.tenant.requests.fetch_sub(1, SeqCst);
        if let readers @ 1.. = *self.live_readers.get_mut() {
            self.tenant.live_readers.fetch_sub(readers, SeqCst);
        }
    }
}

/// Counts the running request as a live reader of this many streams, until its response has ended.
pub(crate) fn follow(streams: usize) -> Outcome<()> {
    let Some(admission) = admission() else {
        return Ok(());
    };
    count_readers(&admission, streams)?;
    (admission.of_maker.as_ref())
        .map_or(Ok(()), |it| count_readers(it, streams))
        .inspect_err(|_| admission.release_readers(streams))
}

/// Releases one of the streams that [`follow`] has counted, before the response ends.
pub(crate) fn unfollow() {
    if let Some(admission) = admission() {
        admission.release_readers(1);
        if let Some(of_maker) = &admission.of_maker {
            of_maker.release_readers(1);
        }
    }
}

fn count_readers(admission: &Admission, streams: usize) -> Outcome<()> {
    let tenant = &admission.tenant;
    if admission.is_crowded && tenant.is_crowded(admission.room) {
        return Err(tenant.busy("too many connections or requests for a live read", "share"));
    }
    let readers_max = usize::try_from(tenant.quota.live_readers_max).unwrap_or(usize::MAX);
    if streams > readers_max {
        let (who, advice) = (noun(&tenant.key), raise(&tenant.key, "live-readers-max"));
        let message =
            format!("the {who} may follow {readers_max} streams; ask for fewer, or {advice}");
        return Err(quota::exceeded(message));
    }
    if add_within(&tenant.live_readers, streams, readers_max).is_none() {
        let what = format!("reached its limit of {readers_max} live readers");
        return Err(tenant.busy(&what, "live-readers-max"));
    }
    admission.live_readers.fetch_add(streams, SeqCst);
    Ok(())
}

/// Returns the key of the tenant that is charged for the current request's streams and named readers.
pub(crate) fn key() -> Option<Arc<str>> {
    with_tenant(|it| Arc::clone(&it.outermost().key))
}

/// Returns the running request's tenant.
pub(crate) fn current() -> Option<Arc<Tenant>> {
    with_tenant(Arc::clone)
}

fn with_tenant<T>(get: impl FnOnce(&Arc<Tenant>) -> T) -> Option<T> {
    let found = ADMISSION.try_with(|it| it.as_ref().map(|it| get(&it.tenant)));
    found.ok().flatten()
}

/// Returns the admission of the running request, for [`scope`] or [`sync_scope`].
pub(crate) fn admission() -> Option<Arc<Admission>> {
    ADMISSION.try_with(Clone::clone).ok().flatten()
}

/// Runs `work` with `admission` as the current request, so that its tenant is charged.
pub(crate) fn scope<F: Future>(
    admission: Option<Arc<Admission>>,
    work: F,
) -> impl Future<Output = F::Output> {
    ADMISSION.scope(admission, work)
}

pub(crate) fn sync_scope<T>(admission: Option<Arc<Admission>>, work: impl FnOnce() -> T) -> T {
    ADMISSION.sync_scope(admission, work)
}

/// Runs a connection's task. The connection is charged to the tenant of its last request, even while idle.
pub(crate) fn connection<F: Future>(connection: F) -> impl Future<Output = F::Output> {
    CONNECTION.scope(Arc::default(), connection)
}

/// Wraps a request that will run in its own task, so that it still belongs to this task's connection.
pub(crate) fn on_connection<F: Future>(request: F) -> impl Future<Output = F::Output> {
    CONNECTION.scope(CONNECTION.try_with(Arc::clone).unwrap_or_default(), request)
}

fn is_nearly(count: usize, count_max: usize) -> bool {
    count > count_max - count_max / 8
}

/// Adds to a count and returns the sum, unless that would exceed `sum_max`.
fn add_within(count: &AtomicUsize, more: usize, sum_max: usize) -> Option<usize> {
    let add = |count: usize| count.checked_add(more).filter(|&it| it <= sum_max);
    count.try_update(SeqCst, SeqCst, add).ok().and_then(add)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const ROOM: Room = Room {
        free_connections: || 0,
        requests: Some(REQUESTS),
    };

    /// Returns an admission for a new tenant with `share_percent`.
    pub(crate) fn admitted(key: &str, share_percent: u8) -> Option<Arc<Admission>> {
        let quota = Quota {
            share_percent,
            ..Quotas::DEFAULT.token
        };
        Arc::new(Tenant::new(key.into(), quota, None))
            .admit(ROOM)
            .ok()
    }

    #[tokio::test(start_paused = true)]
    async fn tenants_are_forgotten_unless_they_are_busy_or_over_their_rate() {
        let (tenants, mut quotas) = (Tenants::default(), Quotas::DEFAULT);
        quotas.user.rate_max = 1;
        let get = |key: &str| tenants.get(&key.into(), &quotas, || None);
        let busy = get("token:busy");
        assert!(get("hasty").admit(ROOM).is_ok());
        (0..10_000).for_each(|it| drop(get(&it.to_string())));
        assert!(tenants.by_key.read().unwrap().len() < 100);
        assert!(Arc::ptr_eq(&busy, &get("token:busy")));
        assert!(get("hasty").admit(ROOM).is_err());
    }

    #[test]
    fn live_reads_leave_room_for_a_tenants_other_requests() {
        let tenant = &admitted("token:a", 10).unwrap().tenant.clone();
        let running: Vec<_> = std::iter::from_fn(|| Arc::clone(tenant).admit(ROOM).ok()).collect();
        let follows = |it: &&Arc<_>| sync_scope(Some(Arc::clone(it)), || follow(1)).is_ok();
        assert_eq!(running.len(), 1638);
        assert_eq!(running.iter().filter(follows).count(), 1434);
        let refused = Arc::clone(running.last().unwrap());
        drop(running);
        assert_eq!(tenant.live_readers.load(SeqCst), 0);
        assert!(follows(&&refused), "the crowd has left");
    }

    #[test]
    fn a_live_read_that_the_maker_refuses_does_not_count_for_the_user() {
        let mut quotas = Quotas::DEFAULT;
        quotas.token.live_readers_max = 1;
        let user = Tenants::default().of(&"token:a".into(), Some(&"ada".into()), &quotas);
        sync_scope(Arc::clone(&user).admit(ROOM).ok(), || {
            assert!(follow(1).is_ok() && follow(1).is_err());
            assert_eq!(user.live_readers.load(SeqCst), 1);
            unfollow();
            assert!(follow(1).is_ok());
        });
        assert!(user.and_maker().all(|it| it.live_readers.load(SeqCst) == 0));
    }
}
