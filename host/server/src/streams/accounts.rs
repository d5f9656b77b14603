//! Counts each tenant's streams, forks and bytes. A stream is charged to its *owner*, the tenant that created it.
//!
//! Only the owner is stored, in `stream.json`. Startup counts the streams but opens no log, so an account's bytes are
//! measured at its first quota check. For joined servers, the storage keeps the totals.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicU16, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog_engine::catalog::Totals;
use tokio::{sync::Mutex as AsyncMutex, time::Instant};

use super::{Config, OwnerKey};
use crate::{
    Outcome, Quota, Quotas, lock,
    quota::{exceeded, noun, raise},
};

/// The least time between two searches for the expired streams of an account that is at a limit.
const REVIEW_EVERY: Duration = Duration::from_secs(1);
/// Sentinel values of [`Usage::bytes`]. Both are charged as 0 bytes.
pub(super) const UNMEASURED: u64 = u64::MAX - 1;
pub(super) const RELEASED: u64 = u64::MAX;

#[derive(Default)]
pub(super) struct Accounts {
    pub(super) by_owner: Mutex<HashMap<Arc<str>, Arc<Account>>>,
    pub(super) quotas: OnceLock<Quotas>,
    is_joined: bool,
}

#[derive(Default)]
pub(super) struct Account {
    pub(super) owner: Arc<str>,
    pub(super) bytes: AtomicU64,
    /// The number of streams whose sizes `bytes` does not include yet.
    pub(super) unmeasured: AtomicUsize,
    pub(super) slots: Mutex<Slots>,
    /// When the account was last updated by a review (see `review.rs`). Held during a review.
    pub(super) reviewed: Mutex<Option<Instant>>,
    /// The totals copied from the storage. Set only on a joined server, whose `slots` cover just the cached streams.
    pub(super) copy: Option<Box<Mutex<CopiedTotals>>>,
}

#[derive(Default)]
pub(super) struct CopiedTotals {
    pub(super) totals: Totals,
    /// When the totals were last requested from the storage.
    pub(super) asked: Option<std::time::Instant>,
    /// The size of this server's appends since then.
    pub(super) appended_bytes: u64,
    pub(super) creating: Arc<AsyncMutex<()>>,
}

/// The streams of an account, including those that are being created.
#[derive(Default)]
pub(super) struct Slots {
    pub(super) streams: Vec<Weak<Config>>,
    /// The unused indexes of `streams`.
    free: Vec<u32>,
    pub(super) forks: u64,
}

/// A stream's entry in its owner's account. The stream is charged until the entry is released or dropped.
pub(super) struct Usage {
    pub(super) account: Arc<Account>,
    slot: u32,
    is_fork: bool,
    /// The size of `positions.json` in KiB, or 0 until this server writes it. Changed under the account's `slots`.
    positions_kib: AtomicU16,
    pub(super) bytes: AtomicU64,
}

impl Accounts {
    pub(super) fn new(is_joined: bool) -> Self {
        Self {
            is_joined,
            ..Self::default()
        }
    }

    pub(super) fn quotas(&self) -> &Quotas {
        self.quotas.get().unwrap_or(&Quotas::DEFAULT)
    }

    /// Charges an existing stream to its owner, without checking the limits.
    pub(super) fn count(&self, config: &mut Config) -> Option<Usage> {
        let account = self.of(config.owner.as_mut()?);
        account.unmeasured.fetch_add(1, SeqCst);
        let slots = &mut lock(&account.slots);
        Some(Usage::new(&account, slots, config, UNMEASURED))
    }

    /// Charges a new stream of size `bytes` to its owner. Fails if that would exceed a limit.
    pub(super) fn reserve(&self, config: &mut Config, bytes: u64) -> Outcome<Option<Usage>> {
        let Some(account) = config.owner.as_mut().map(|it| self.of(it)) else {
            return Ok(None);
        };
        let (quota, is_fork) = (self.quotas().of(&account.owner), config.fork.is_some());
        let slots = &mut lock(&account.slots);
        account.check_slots(slots, quota, is_fork)?;
        account.check_bytes(quota, bytes)?;
        account.replace(0, bytes);
        Ok(Some(Usage::new(&account, slots, config, bytes)))
    }

    /// Fails if adding `bytes` would exceed the quota of the stream's owner.
    pub(super) fn check_room(&self, usage: Option<&Usage>, bytes: u64) -> Outcome<()> {
        usage.map_or(Ok(()), |Usage { account, .. }| {
            account.check_bytes(self.quotas().of(&account.owner), bytes)
        })
    }

    /// Forgets the accounts that have no streams.
    pub(super) fn tidy(&self) {
        lock(&self.by_owner).retain(|_, it| Arc::strong_count(it) > 1);
    }

    /// Returns the account of `owner`, creating it if needed. Interns `owner`, so that it shares the account's string.
    pub(super) fn of(&self, owner: &mut OwnerKey) -> Arc<Account> {
        let new = || {
            Arc::new(Account {
                owner: Arc::clone(&owner.0),
                copy: self.is_joined.then(Box::default),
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
    pub(super) fn check_slots(&self, slots: &Slots, quota: &Quota, is_fork: bool) -> Outcome<()> {
        let totals = self.copy.as_ref().map(|it| lock(it).totals);
        let (streams, forks) =
            totals.map_or((slots.count(), slots.forks), |it| (it.streams, it.forks));
        let (what, count_max) = if streams >= quota.streams_max {
            ("streams", quota.streams_max)
        } else if is_fork && forks >= quota.forks_max {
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

    pub(super) fn check_bytes(&self, quota: &Quota, bytes: u64) -> Outcome<()> {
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

    pub(super) fn must_be_measured(&self, quota: &Quota) -> bool {
        quota.bytes_max < u64::MAX && self.unmeasured.load(SeqCst) > 0
    }

    /// Returns whether a request must wait for a review. Set `is_short` if the request would exceed a limit.
    pub(super) fn needs_review(&self, quota: &Quota, is_short: bool) -> bool {
        self.must_be_measured(quota)
            || is_short && self.reviewed.try_lock().ok().is_none_or(|it| is_due(*it))
    }

    /// Updates the account's totals after a [`Usage::bytes`] changed from `old` to `new`.
    fn replace(&self, old: u64, new: u64) {
        let counted = |bytes| if bytes < UNMEASURED { bytes } else { 0 };
        if self.copy.is_none() {
            (self.bytes).fetch_add(counted(new).wrapping_sub(counted(old)), SeqCst);
        } else if let Some(freed) = counted(old).checked_sub(new) {
            // Apply only decreases: the copied totals may already include growth, but space freed by retention is
            // needed at once.
            let _ = (self.bytes).fetch_update(SeqCst, SeqCst, |it| Some(it.saturating_sub(freed)));
        }
        if old == UNMEASURED {
            self.unmeasured.fetch_sub(1, SeqCst);
        }
    }
}

pub(super) fn is_due(reviewed: Option<Instant>) -> bool {
    reviewed.is_none_or(|it| it.elapsed() >= REVIEW_EVERY)
}

impl Slots {
    pub(super) fn count(&self) -> u64 {
        (self.streams.len() - self.free.len()) as u64
    }
}

impl Usage {
    fn new(account: &Arc<Account>, slots: &mut Slots, config: &Config, bytes: u64) -> Self {
        let is_fork = config.fork.is_some();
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

    /// Stores the stream in its account slot, so that quota reviews can find it.
    pub(super) fn link(&self, stream: &Arc<Config>) {
        lock(&self.account.slots).streams[self.slot as usize] = Arc::downgrade(stream);
    }

    /// Updates the stream's size, unless it was released.
    pub(super) fn set(&self, bytes: u64) {
        self.set_if(bytes, |old| old != RELEASED);
    }

    /// Stops charging the stream to its owner, even if requests still hold references to it.
    pub(super) fn release(&self) {
        if self.set_if(RELEASED, |old| old != RELEASED) {
            let slots = &mut *lock(&self.account.slots);
            slots.streams[self.slot as usize] = Weak::new();
            slots.free.push(self.slot);
            slots.forks -= u64::from(self.is_fork);
            self.set_positions(0);
        }
    }

    pub(super) fn positions_bytes(&self) -> u64 {
        u64::from(self.positions_kib.load(SeqCst)) << 10
    }

    pub(super) fn set_positions(&self, kib: u16) {
        let old = self.positions_bytes();
        self.positions_kib.store(kib, SeqCst);
        self.account.replace(old, self.positions_bytes());
    }

    pub(super) fn set_if(&self, new: u64, accepts: impl Fn(u64) -> bool) -> bool {
        let set = (self.bytes).fetch_update(SeqCst, SeqCst, |old| accepts(old).then_some(new));
        set.map(|old| self.account.replace(old, new)).is_ok()
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        self.release();
    }
}
