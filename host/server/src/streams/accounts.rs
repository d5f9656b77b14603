//! Counts each tenant's streams, forks and bytes. A stream is charged to its *owner*, the tenant that created it.
//!
//! A single server's catalog holds the [`Usage`] of every stream, so its accounts are exact. A joined server copies the
//! totals from the storage, more often near a limit.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU16, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog::Options;
use proglog_engine::catalog::{Catalog, Totals};
use tokio::{sync::Mutex as AsyncMutex, time::Instant};

use crate::{
    Home, Mode, Outcome, Quota, Quotas, Result,
    limits::quota::{exceeded, noun, raise},
    lock,
    log::intact::store_bytes,
    metadata::{
        config::{Config, OwnerKey},
        summary,
    },
};

/// An append accepts copied totals up to `remaining quota / BYTES_PER_SECOND` seconds old, clamped to `AGE_SECONDS`.
const BYTES_PER_SECOND: u64 = 128 << 20;
const AGE_SECONDS: (u64, u64) = (1, 30);
/// Within this many streams or forks of an owner's limit, a joined server runs that owner's creations one at a time.
const FEW_STREAMS: u64 = 256;
/// Sentinel values of [`Usage::bytes`]. Both are charged as 0 bytes.
pub(super) const UNMEASURED: u64 = u64::MAX - 1;
const RELEASED: u64 = u64::MAX;
/// The largest ratio of stored size to request size. Tiny messages reach it, because of the overhead per frame.
pub(super) const GROWTH_MAX: u64 = 32;

/// The bytes and the stream that a request adds to an account.
#[derive(Clone, Copy)]
pub(super) struct Wanted {
    pub(super) bytes: u64,
    /// `None` for an append.
    pub(super) is_fork: Option<bool>,
}

#[derive(Default)]
pub(super) struct Accounts {
    pub(super) by_owner: Mutex<HashMap<Arc<str>, Arc<Account>>>,
    pub(super) quotas: OnceLock<Quotas>,
    are_copies: bool,
}

#[derive(Default)]
pub(super) struct Account {
    pub(super) owner: Arc<str>,
    pub(super) bytes: AtomicU64,
    /// The number of streams whose sizes `bytes` does not include yet.
    pub(super) unmeasured: AtomicUsize,
    /// The numbers of streams and of forks, including those that are being created.
    pub(super) counts: Mutex<(u64, u64)>,
    /// When expired streams were last searched for. Held during that search.
    pub(super) searched: Mutex<Option<Instant>>,
    /// Set only on a joined server, whose `counts` cover just the cached streams.
    copy: Option<Box<Mutex<CopiedTotals>>>,
}

#[derive(Default)]
struct CopiedTotals {
    totals: Totals,
    /// When the totals were last requested from the storage.
    asked: Option<std::time::Instant>,
    /// The size of this server's appends since then.
    appended_bytes: u64,
    creating: Arc<AsyncMutex<()>>,
}

/// A stream's entry in its owner's account. The stream is charged until the entry is released or dropped.
pub(super) struct Usage {
    pub(super) account: Arc<Account>,
    is_fork: bool,
    /// The size of `positions.json` in KiB, or 0 until this server writes it. Changed under the account's `counts`.
    positions_kib: AtomicU16,
    pub(super) bytes: AtomicU64,
}

impl Accounts {
    /// Returns accounts that copy their totals from the storage. The default ones are exact.
    pub(super) fn copied() -> Self {
        Self {
            are_copies: true,
            ..Self::default()
        }
    }

    pub(super) fn quotas(&self) -> &Quotas {
        self.quotas.get().unwrap_or(&Quotas::DEFAULT)
    }

    /// Charges an existing stream to its owner, without checking the limits. `bytes` may be a sentinel.
    pub(super) fn count(&self, owner: &mut OwnerKey, is_fork: bool, bytes: u64) -> Arc<Usage> {
        let account = self.of(owner);
        let usage = Usage::new(
            &account,
            &mut lock(&account.counts),
            is_fork,
            bytes.min(UNMEASURED),
        );
        if bytes == RELEASED {
            usage.release();
        }
        usage
    }

    /// Charges a stored stream of unknown size to its owner, if it has one.
    pub(super) fn count_stored(&self, config: &mut Config) -> Option<Arc<Usage>> {
        Some(self.count(config.owner.as_mut()?, config.fork.is_some(), UNMEASURED))
    }

    /// Charges a new stream of size `bytes` to its owner. Fails if that would exceed a limit.
    pub(super) fn reserve(&self, config: &mut Config, bytes: u64) -> Outcome<Option<Arc<Usage>>> {
        let Some(account) = config.owner.as_mut().map(|it| self.of(it)) else {
            return Ok(None);
        };
        let (quota, is_fork) = (self.quotas().of(&account.owner), config.fork.is_some());
        let counts = &mut lock(&account.counts);
        account.check_slots(account.totals_with(**counts), quota, is_fork)?;
        account.check_bytes(quota, bytes)?;
        Ok(Some(Usage::new(&account, counts, is_fork, bytes)))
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
                copy: self.are_copies.then(Box::default),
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
    pub(super) fn totals(&self) -> Totals {
        self.totals_with(*lock(&self.counts))
    }

    fn totals_with(&self, counts: (u64, u64)) -> Totals {
        let copied = self.copy.as_ref().map(|it| lock(it).totals);
        let (streams, forks) = copied.map_or(counts, |it| (it.streams, it.forks));
        let bytes = self.bytes.load(SeqCst);
        Totals {
            streams,
            forks,
            bytes,
        }
    }

    pub(super) fn check_slots(&self, totals: Totals, quota: &Quota, is_fork: bool) -> Outcome<()> {
        let Totals { streams, forks, .. } = totals;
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

    pub(super) fn has_unmeasured(&self) -> bool {
        self.unmeasured.load(SeqCst) > 0
    }

    /// Copies the totals from the storage, if the account has a copy.
    pub(super) fn refresh(&self, catalog: &dyn Catalog) -> Outcome<()> {
        let Some(copy) = &self.copy else {
            return Ok(());
        };
        let (asked, totals) = (
            Some(std::time::Instant::now()),
            catalog.totals(&self.owner)?,
        );
        let copy = &mut *lock(copy);
        if asked >= copy.asked {
            (copy.totals, copy.asked, copy.appended_bytes) = (totals, asked, 0);
            self.bytes.store(totals.bytes, SeqCst);
        }
        Ok(())
    }

    /// Returns whether the copied totals are too old for a request, or `None` if the account is exact.
    pub(super) fn is_outdated(&self, quota: &Quota, wanted: Wanted) -> Option<bool> {
        let copy = lock(self.copy.as_ref()?);
        let room = quota.bytes_max.saturating_sub(copy.totals.bytes);
        let age_max =
            Duration::from_secs((room / BYTES_PER_SECOND).clamp(AGE_SECONDS.0, AGE_SECONDS.1));
        let is_recent = copy.asked.is_some_and(|it| it.elapsed() < age_max);
        Some(
            wanted.is_fork.is_some()
                || !is_recent
                || copy.appended_bytes + wanted.bytes >= room / GROWTH_MAX,
        )
    }

    pub(super) fn note_append(&self, bytes: u64) {
        self.copy
            .iter()
            .for_each(|it| lock(it).appended_bytes += bytes);
    }

    /// Returns the lock for a creation, if the totals are a copy and are near a limit.
    pub(super) fn turn_to_create(
        &self,
        quota: &Quota,
        wanted: Wanted,
    ) -> Option<Arc<AsyncMutex<()>>> {
        let copy = lock(self.copy.as_ref()?);
        let Totals { streams, forks, .. } = copy.totals;
        let is_near = streams + FEW_STREAMS > quota.streams_max
            || wanted.is_fork == Some(true) && forks + FEW_STREAMS > quota.forks_max;
        is_near.then(|| Arc::clone(&copy.creating))
    }

    /// Updates the account's totals after a [`Usage::bytes`] changed from `old` to `new`.
    fn replace(&self, old: u64, new: u64) {
        let counted = |bytes| if bytes < UNMEASURED { bytes } else { 0 };
        if self.copy.is_none() {
            (self.bytes).fetch_add(counted(new).wrapping_sub(counted(old)), SeqCst);
        } else if let Some(freed) = counted(old).checked_sub(new) {
            // Apply only decreases: the copied totals may already include growth, but space freed by retention is
            // needed at once.
            let _ = (self.bytes).try_update(SeqCst, SeqCst, |it| Some(it.saturating_sub(freed)));
        }
        let change = usize::from(new == UNMEASURED).wrapping_sub((old == UNMEASURED).into());
        if change != 0 {
            self.unmeasured.fetch_add(change, SeqCst);
        }
    }
}

impl Usage {
    fn new(
        account: &Arc<Account>,
        counts: &mut (u64, u64),
        is_fork: bool,
        bytes: u64,
    ) -> Arc<Self> {
        *counts = (counts.0 + 1, counts.1 + u64::from(is_fork));
        account.replace(0, bytes);
        Arc::new(Self {
            account: Arc::clone(account),
            is_fork,
            positions_kib: AtomicU16::new(0),
            bytes: AtomicU64::new(bytes),
        })
    }

    pub(super) fn is_unmeasured(&self) -> bool {
        self.bytes.load(SeqCst) == UNMEASURED
    }

    pub(super) fn is_released(&self) -> bool {
        self.bytes.load(SeqCst) == RELEASED
    }

    pub(super) fn forget_size(&self) {
        self.set(UNMEASURED);
    }

    /// Updates the stream's size, unless it was released.
    pub(super) fn set(&self, bytes: u64) {
        self.set_if(bytes, |old| old != RELEASED);
    }

    /// Stops charging the stream to its owner, even if requests still hold references to it.
    pub(super) fn release(&self) {
        if self.set_if(RELEASED, |old| old != RELEASED) {
            let counts = &mut *lock(&self.account.counts);
            *counts = (counts.0 - 1, counts.1 - u64::from(self.is_fork));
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
        let set = (self.bytes).try_update(SeqCst, SeqCst, |old| accepts(old).then_some(new));
        set.map(|old| self.account.replace(old, new)).is_ok()
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        self.release();
    }
}

/// Returns the size of the records and the summary in a stream's own files.
pub(super) fn stored_bytes(server: &Home, home: &Home) -> Result<u64> {
    let log = match (&server.disk, home.backend.path()) {
        (Some(disk), Some(path)) => disk.inspect_log(path)?,
        _ => home.open(Mode::Read, Options::new().as_stored())?,
    };
    let summary = summary::describe(home).ok().flatten();
    Ok(store_bytes(&*log)? + summary.map_or(0, |it| it.bytes))
}
