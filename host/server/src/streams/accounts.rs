//! Counts the streams, forks and bytes of each tenant. A stream counts for its *owner*, the tenant that created it.
//!
//! Only the owner is stored, in `stream.json`. A start counts the streams as it loads them, but opens no log. So an
//! account's bytes are measured when they are first compared with a limit.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicU16, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog::Options;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::Instant};

use super::{Config, Stream, Streams, summary};
use crate::{
    Engine, Mode, Outcome, Quota, Quotas, Result, blocking, lock,
    quota::{exceeded, noun, raise},
    served::Need,
};

/// The least time between two searches for the expired streams of an account that is at a limit.
const REVIEW_EVERY: Duration = Duration::from_secs(1);
/// How many streams a joined server measures again in one review.
const CONFIRMED_PER_REVIEW: usize = 16;
/// Values of [`Usage::bytes`] that count as 0.
const UNMEASURED: u64 = u64::MAX - 1;
const RELEASED: u64 = u64::MAX;

/// The key of a tenant. All streams of an account share one allocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub(crate) struct OwnerKey(pub(crate) Arc<str>);

impl From<String> for OwnerKey {
    fn from(key: String) -> Self {
        Self(key.into())
    }
}

impl From<OwnerKey> for String {
    fn from(owner: OwnerKey) -> Self {
        (*owner.0).to_owned()
    }
}

#[derive(Default)]
pub(super) struct Accounts {
    by_owner: Mutex<HashMap<Arc<str>, Arc<Account>>>,
    quotas: OnceLock<Quotas>,
}

#[derive(Default)]
struct Account {
    owner: Arc<str>,
    bytes: AtomicU64,
    /// How many streams are missing in `bytes`.
    unmeasured: AtomicUsize,
    slots: Mutex<Slots>,
    /// When the last review ended. Held during a review.
    reviewed: Mutex<Option<Instant>>,
}

/// The streams of an account, including those that are being created.
#[derive(Default)]
struct Slots {
    streams: Vec<Weak<Stream>>,
    /// The unused indexes of `streams`.
    free: Vec<u32>,
    forks: u64,
}

/// One stream in its owner's account. It counts until it is released or dropped.
pub(super) struct Usage {
    account: Arc<Account>,
    slot: u32,
    is_fork: bool,
    /// The size of the positions of followed files, in KiB, once they were written. Changed under the account's `slots`.
    positions_kib: AtomicU16,
    bytes: AtomicU64,
}

impl Accounts {
    pub(super) fn quotas(&self) -> &Quotas {
        self.quotas.get().unwrap_or(&Quotas::DEFAULT)
    }

    /// Counts a stream that exists, whatever the limits are.
    pub(super) fn count(&self, config: &mut Config) -> Option<Usage> {
        let account = self.of(config.owner.as_mut()?);
        account.unmeasured.fetch_add(1, SeqCst);
        let slots = &mut lock(&account.slots);
        Some(Usage::new(
            &account,
            slots,
            config.fork.is_some(),
            UNMEASURED,
        ))
    }

    /// Counts a stream that is about to be created with this size. Fails if that exceeds a limit.
    pub(super) fn reserve(&self, config: &mut Config, bytes: u64) -> Outcome<Option<Usage>> {
        let Some(account) = config.owner.as_mut().map(|it| self.of(it)) else {
            return Ok(None);
        };
        let (quota, is_fork) = (self.quotas().of(&account.owner), config.fork.is_some());
        let slots = &mut lock(&account.slots);
        account.check_slots(slots, quota, is_fork)?;
        account.check_bytes(quota, bytes)?;
        account.bytes.fetch_add(bytes, SeqCst);
        Ok(Some(Usage::new(&account, slots, is_fork, bytes)))
    }

    /// Fails unless the account of a stream has room for more bytes.
    pub(super) fn check_room(&self, usage: Option<&Usage>, bytes: u64) -> Outcome<()> {
        usage.map_or(Ok(()), |Usage { account, .. }| {
            account.check_bytes(self.quotas().of(&account.owner), bytes)
        })
    }

    /// Forgets the accounts that have no streams.
    pub(super) fn tidy(&self) {
        lock(&self.by_owner).retain(|_, it| Arc::strong_count(it) > 1);
    }

    /// Returns an owner's account, and makes `owner` share the account's key.
    fn of(&self, owner: &mut OwnerKey) -> Arc<Account> {
        let new = || {
            Arc::new(Account {
                owner: Arc::clone(&owner.0),
                ..Account::default()
            })
        };
        let key = Arc::clone(&owner.0);
        let account = Arc::clone(lock(&self.by_owner).entry(key).or_insert_with(new));
        owner.0 = Arc::clone(&account.owner);
        account
    }
}

impl Account {
    fn check_slots(&self, slots: &Slots, quota: &Quota, is_fork: bool) -> Outcome<()> {
        let (what, count_max) = if slots.count() >= quota.streams_max {
            ("streams", quota.streams_max)
        } else if is_fork && slots.forks >= quota.forks_max {
            ("forks", quota.forks_max)
        } else {
            return Ok(());
        };
        let advice = raise(&self.owner, &format!("{what}-max"));
        Err(exceeded(format!(
            "the {} has reached its limit of {count_max} {what}; delete some, or {advice}",
            noun(&self.owner)
        )))
    }

    fn check_bytes(&self, quota: &Quota, bytes: u64) -> Outcome<()> {
        if bytes == 0 || self.bytes.load(SeqCst).saturating_add(bytes) <= quota.bytes_max {
            return Ok(());
        }
        Err(exceeded(format!(
            "the streams of this stream's creator would exceed their limit of {} bytes; delete streams, remove old \
             messages, or {}",
            quota.bytes_max,
            raise(&self.owner, "bytes-max")
        )))
    }

    fn must_be_measured(&self, quota: &Quota) -> bool {
        quota.bytes_max < u64::MAX && self.unmeasured.load(SeqCst) > 0
    }

    /// Returns whether a request must wait for a review. Set `is_short` if the request would exceed a limit.
    fn needs_review(&self, quota: &Quota, is_short: bool) -> bool {
        self.must_be_measured(quota)
            || is_short && self.reviewed.try_lock().ok().is_none_or(|it| is_due(*it))
    }

    /// Replaces a value of [`Usage::bytes`] in the sums.
    fn replace(&self, old: u64, new: u64) {
        let counted = |bytes| if bytes < UNMEASURED { bytes } else { 0 };
        (self.bytes).fetch_add(counted(new).wrapping_sub(counted(old)), SeqCst);
        if old == UNMEASURED {
            self.unmeasured.fetch_sub(1, SeqCst);
        }
    }
}

fn is_due(reviewed: Option<Instant>) -> bool {
    reviewed.is_none_or(|it| it.elapsed() >= REVIEW_EVERY)
}

impl Slots {
    fn count(&self) -> u64 {
        (self.streams.len() - self.free.len()) as u64
    }
}

impl Usage {
    fn new(account: &Arc<Account>, slots: &mut Slots, is_fork: bool, bytes: u64) -> Self {
        let slot = slots.free.pop().unwrap_or_else(|| {
            slots.streams.push(Weak::new());
            u32::try_from(slots.streams.len() - 1).unwrap_or(u32::MAX)
        });
        slots.forks += u64::from(is_fork);
        Self {
            account: Arc::clone(account),
            slot,
            is_fork,
            positions_kib: AtomicU16::new(0),
            bytes: AtomicU64::new(bytes),
        }
    }

    /// Lets reviews find the stream.
    pub(super) fn link(&self, stream: &Arc<Stream>) {
        lock(&self.account.slots).streams[self.slot as usize] = Arc::downgrade(stream);
    }

    /// Notes the stream's size.
    pub(super) fn set(&self, bytes: u64) {
        self.set_if(bytes, |old| old != RELEASED);
    }

    /// Stops counting the stream, which requests may still refer to.
    pub(super) fn release(&self) {
        if self.set_if(RELEASED, |old| old != RELEASED) {
            let slots = &mut *lock(&self.account.slots);
            slots.streams[self.slot as usize] = Weak::new();
            slots.free.push(self.slot);
            slots.forks -= u64::from(self.is_fork);
            self.set_positions(0);
        }
    }

    fn positions_bytes(&self) -> u64 {
        u64::from(self.positions_kib.load(SeqCst)) << 10
    }

    fn set_positions(&self, kib: u16) {
        let old = self.positions_bytes();
        self.positions_kib.store(kib, SeqCst);
        self.account.replace(old, self.positions_bytes());
    }

    fn set_if(&self, new: u64, accepts: impl Fn(u64) -> bool) -> bool {
        let set = (self.bytes).fetch_update(SeqCst, SeqCst, |old| accepts(old).then_some(new));
        set.map(|old| self.account.replace(old, new)).is_ok()
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        self.release();
    }
}

impl Streams {
    /// Sets the limits of tenants, in place of [`Quotas::default`]. Only the first call has an effect.
    #[must_use]
    pub fn with_quotas(self, quotas: Quotas) -> Self {
        self.settings.accounts.quotas.get_or_init(|| quotas);
        self
    }

    pub(crate) fn quotas(&self) -> &Quotas {
        self.settings.accounts.quotas()
    }

    /// Brings the account of a stream up to date, if that may decide about an append of about this size.
    pub(crate) async fn review_for_append(
        self: &Arc<Self>,
        stream: &Stream,
        bytes: u64,
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        let Some(Usage { account, .. }) = &stream.file.usage else {
            return Ok(());
        };
        let quota = self.quotas().of(&account.owner);
        match account.needs_review(quota, account.check_bytes(quota, bytes).is_err()) {
            true => Box::pin(self.review(Arc::clone(account), threads)).await,
            false => Ok(()),
        }
    }

    /// Likewise for a new stream. The size of a fork is not known yet, so it counts as too large.
    pub(super) async fn review_for_creation(
        self: &Arc<Self>,
        owner: &mut OwnerKey,
        (bytes, is_fork): (u64, bool),
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        if self.must_count_for(owner) {
            let this = Arc::clone(self);
            blocking::run(threads, move || this.count_all()).await?;
        }
        let account = self.settings.accounts.of(owner);
        let quota = self.quotas().of(&account.owner);
        let has_slot = (account.check_slots(&lock(&account.slots), quota, is_fork)).is_ok();
        let has_room = match is_fork {
            true => quota.bytes_max == u64::MAX,
            false => account.check_bytes(quota, bytes).is_ok(),
        };
        match account.needs_review(quota, !has_slot || !has_room) {
            true => self.review(account, threads).await,
            false => Ok(()),
        }
    }

    /// Stops counting an account's expired streams, and measures those that were not used since the start.
    async fn review(
        self: &Arc<Self>,
        account: Arc<Account>,
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        let this = Arc::clone(self);
        let review = move || {
            let mut reviewed = lock(&account.reviewed);
            let must_measure = account.must_be_measured(this.quotas().of(&account.owner));
            if must_measure || is_due(*reviewed) {
                if !must_measure {
                    // The account is at a limit, and other servers may have deleted some of its streams.
                    this.confirm_all()?;
                }
                let streams = lock(&account.slots).streams.clone();
                if !must_measure && this.is_joined() {
                    this.confirm_largest(&streams);
                }
                for stream in streams.iter().filter_map(Weak::upgrade) {
                    if stream.is_expired() {
                        stream.expire();
                    }
                    let mut next = Some(Arc::clone(&stream));
                    while let Some(released) = next.filter(|it| this.release_if_pinned(it)) {
                        next = this.source_of(&released);
                    }
                    if must_measure {
                        this.measure(&stream);
                    }
                }
                *reviewed = Some(Instant::now());
            }
            Ok(())
        };
        blocking::run(threads, review).await
    }

    /// Learns what other servers have removed from the largest of these streams.
    fn confirm_largest(&self, streams: &[Weak<Stream>]) {
        let bytes = |it: &Stream| it.file.usage.as_ref().map(|it| it.bytes.load(SeqCst));
        let mut streams = Vec::from_iter(streams.iter().filter_map(Weak::upgrade));
        streams.sort_by_cached_key(|it| bytes(it));
        for stream in streams.iter().rev().take(CONFIRMED_PER_REVIEW) {
            let need = Need {
                with_metadata: true,
                ..Need::end()
            };
            // Ignore errors: the stream keeps its known size.
            let _ = self.confirm(&stream.config.name, need);
        }
    }

    /// Stops counting a deleted or expired stream that is kept only until its removal, or for other tenants' forks. Its
    /// owner could not remove those. Returns whether it is such a stream.
    pub(super) fn release_if_pinned(&self, stream: &Stream) -> bool {
        let is_own =
            |fork: &Arc<Stream>| fork.config.owner == stream.config.owner && !fork.is_released();
        let is_pinned = stream.has_ended() && !self.forks_of(stream).iter().any(is_own);
        if is_pinned {
            stream.file.usage.iter().for_each(Usage::release);
        }
        is_pinned
    }

    /// Finds the size of a stream, unless it is known. A stream that cannot be read counts as empty until it is used.
    fn measure(&self, stream: &Stream) {
        let is_unmeasured = |it: &&Usage| it.bytes.load(SeqCst) == UNMEASURED;
        let Some(usage) = stream.file.usage.as_ref().filter(is_unmeasured) else {
            return;
        };
        // Only the served log knows the records in the journal. Loading it makes its policy note the size.
        if stream
            .awake_log()
            .is_some_and(|it| it.current_bounds().is_ok())
            && !is_unmeasured(&usage)
        {
            return;
        }
        let home = &stream.file.home;
        let log = match (&self.home().disk, home.backend.path()) {
            (Some(disk), Some(path)) => disk.inspect_log(path),
            _ => home.open(Mode::Read, Options::new()),
        };
        let bytes = log.and_then(|it| store_bytes(&*it));
        let summary = summary::describe(home)
            .ok()
            .flatten()
            .map_or(0, |it| it.bytes);
        usage.set_if(bytes.unwrap_or(0) + summary, |old| old == UNMEASURED);
    }
}

impl Stream {
    /// Counts the new size of the stream's positions of followed files. Fails if its owner has no room for their growth.
    pub(crate) fn count_positions(&self, bytes: usize) -> Outcome<()> {
        let Some(usage) = &self.file.usage else {
            return Ok(());
        };
        let _slots = lock(&usage.account.slots);
        let kib = u16::try_from(bytes >> 10).unwrap_or(u16::MAX);
        let more = (u64::from(kib) << 10).saturating_sub(usage.positions_bytes());
        self.settings.accounts.check_room(Some(usage), more)?;
        usage.set_positions(if self.is_released() { 0 } else { kib });
        Ok(())
    }

    fn has_ended(&self) -> bool {
        self.is_deleted() || self.is_marked_expired()
    }

    fn is_released(&self) -> bool {
        (self.file.usage.as_ref()).is_some_and(|it| it.bytes.load(SeqCst) == RELEASED)
    }
}

/// Returns the size of a log's stores.
pub(super) fn store_bytes(log: &dyn Engine) -> Result<u64> {
    Ok(log.segments()?.iter().map(|it| it.store_bytes).sum())
}

#[cfg(test)]
impl Streams {
    /// Counts everything again, and describes the first difference. `with_logs` also measures and opens each stream.
    pub(crate) fn check_accounts(&self, with_logs: bool) -> Result<(), String> {
        let (mut streams, mut counted) = (self.all(), HashMap::<_, [u64; 4]>::new());
        streams.retain(|it| it.config.owner.is_some() && !(it.has_ended() && it.is_released()));
        for stream in &streams {
            let usage = stream
                .file
                .usage
                .as_ref()
                .ok_or("a stream is not counted")?;
            if with_logs {
                self.measure(stream);
                let bytes = usage.bytes.load(SeqCst);
                let checkpoint = super::checkpoint::Checkpoint::read(&stream.file.home);
                let removed = checkpoint.unwrap_or_default().removed_bytes();
                let summary = summary::describe(&stream.file.home).ok().flatten();
                let removed = removed + summary.map_or(0, |it| it.bytes);
                // Appends count an estimate of their frames.
                if let Ok(stored) = stream.log().inspect(|log, _| Ok(store_bytes(log)?))
                    && !(stored / 2..=(stored + removed) * 2).contains(&bytes)
                {
                    return Err(format!(
                        "{} has {stored} bytes, not {bytes}",
                        stream.config.name
                    ));
                }
            }
            let [count, forks, sum, unmeasured] = counted.entry(&usage.account.owner).or_default();
            *count += 1;
            *sum += usage.positions_bytes();
            *forks += u64::from(stream.config.fork.is_some());
            match usage.bytes.load(SeqCst) {
                RELEASED => return Err(format!("{} was released", stream.config.name)),
                UNMEASURED => *unmeasured += 1,
                bytes => *sum += bytes,
            }
        }
        for (owner, account) in &*lock(&self.settings.accounts.by_owner) {
            let (slots, unmeasured) = (lock(&account.slots), account.unmeasured.load(SeqCst));
            let found = [
                slots.count(),
                slots.forks,
                account.bytes.load(SeqCst),
                unmeasured as u64,
            ];
            let expected = counted.get(owner).copied().unwrap_or_default();
            if found != expected {
                return Err(format!("{owner} has {found:?}, not {expected:?}"));
            }
        }
        Ok(())
    }
}
