//! Updates a tenant's account before a quota check, if the check could come out differently then.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedMutexGuard, Semaphore},
    time::Instant,
};

use super::{
    Stream, Streams,
    accounts::{Account, GROWTH_MAX, Usage, Wanted},
    checks::check_due,
};
use crate::{Outcome, Quota, Quotas, limits::blocking, lock, metadata::config::OwnerKey};

/// The least time between two searches for the expired streams of an account that is at a limit.
const SEARCH_EVERY: Duration = Duration::from_secs(1);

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

    pub(crate) async fn review_for_append(
        self: &Arc<Self>,
        stream: &Stream,
        bytes: u64,
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        let Some(Usage { account, .. }) = stream.file.usage.as_deref() else {
            return Ok(());
        };
        let (quota, is_fork) = (self.quotas().of(&account.owner), None);
        if quota.bytes_max < u64::MAX {
            if account.needs_review(quota, Wanted { bytes, is_fork }) {
                Box::pin(self.review(account, Wanted { bytes, is_fork }, threads)).await?;
            }
            account.note_append(bytes);
        }
        Ok(())
    }

    /// Like [`Streams::review_for_append`], for a new stream. Hold the result until the creation ends.
    pub(super) async fn review_for_creation(
        self: &Arc<Self>,
        owner: &mut OwnerKey,
        (bytes, is_fork): (u64, bool),
        threads: &Arc<Semaphore>,
    ) -> Outcome<(Arc<Account>, Option<OwnedMutexGuard<()>>)> {
        let account = self.settings.accounts.of(owner);
        let (quota, is_fork) = (self.quotas().of(&account.owner), Some(is_fork));
        let (wanted, mut turn) = (Wanted { bytes, is_fork }, None);
        if account.turn_to_create(quota, wanted).is_none() && account.needs_review(quota, wanted) {
            self.review(&account, wanted, threads).await?;
        }
        if let Some(creating) = account.turn_to_create(quota, wanted) {
            turn = Some(creating.lock_owned().await);
            self.review(&account, wanted, threads).await?;
        }
        Ok((account, turn))
    }

    /// Reads an account's totals. If they matter, first removes expired streams, and measures those of unknown size.
    async fn review(
        self: &Arc<Self>,
        account: &Arc<Account>,
        wanted: Wanted,
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        let (this, account) = (Arc::clone(self), Arc::clone(account));
        blocking::run(threads, move || {
            let (catalog, owner) = (this.checker().catalog(), &*account.owner);
            let (quota, read) = (this.quotas().of(owner), || account.refresh(catalog));
            read()?;
            let is_at_limit = account.is_at_limit(quota, wanted);
            let has_removed =
                is_at_limit && account.search_with(|| check_due(this.checker(), &this.registry))?;
            let has_measured = (is_at_limit || quota.bytes_max < u64::MAX)
                && catalog.measure(owner, is_at_limit)?;
            if has_removed || has_measured {
                read()?;
            }
            Ok(())
        })
        .await
    }
}

impl Account {
    /// Returns whether a request must wait for a review.
    fn needs_review(&self, quota: &Quota, wanted: Wanted) -> bool {
        let is_search_due = || self.searched.try_lock().ok().is_none_or(|it| is_due(*it));
        self.is_outdated(quota, wanted).unwrap_or_else(|| {
            quota.bytes_max < u64::MAX && self.has_unmeasured()
                || self.is_at_limit(quota, wanted) && is_search_due()
        })
    }

    fn is_at_limit(&self, quota: &Quota, wanted: Wanted) -> bool {
        // A fork's size is not known yet, so assume that it doubles the account's size.
        let bytes = match wanted.is_fork {
            Some(true) => self.totals().bytes,
            _ => wanted.bytes.saturating_mul(GROWTH_MAX),
        };
        wanted
            .is_fork
            .is_some_and(|it| self.check_slots(self.totals(), quota, it).is_err())
            || self.check_bytes(quota, bytes).is_err()
    }

    /// Runs `search` unless one has just ended. Other requests of the account wait for it.
    fn search_with(&self, search: impl FnOnce() -> Outcome<bool>) -> Outcome<bool> {
        let mut searched = lock(&self.searched);
        if !is_due(*searched) {
            return Ok(false);
        }
        search().inspect(|_| *searched = Some(Instant::now()))
    }
}

fn is_due(searched: Option<Instant>) -> bool {
    searched.is_none_or(|it| it.elapsed() >= SEARCH_EVERY)
}

impl Stream {
    /// Charges the new size of `positions.json` to the stream's owner. Fails if the growth exceeds the quota.
    pub(crate) fn count_positions(&self, bytes: usize) -> Outcome<()> {
        let Some(usage) = self.file.usage.as_deref() else {
            return Ok(());
        };
        let _counts = lock(&usage.account.counts);
        let kib = u16::try_from(bytes >> 10).unwrap_or(u16::MAX);
        let more = (u64::from(kib) << 10).saturating_sub(usage.positions_bytes());
        self.settings.accounts.check_room(Some(usage), more)?;
        usage.set_positions(if usage.is_released() { 0 } else { kib });
        self.file.note_size();
        Ok(())
    }
}
