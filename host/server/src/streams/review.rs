//! Updates a tenant's account before a quota check, if the check could come out differently then.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedMutexGuard, Semaphore},
    time::Instant,
};

use super::{
    OwnerKey, Stream, Streams,
    accounts::{Account, GROWTH_MAX, UNMEASURED, Usage, Wanted, stored_bytes},
    home_of,
    sole::catalog::{Row, Stage},
};
use crate::{Home, Outcome, Quota, Quotas, blocking, lock};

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
            let (catalog, owner) = (this.catalog(), &*account.owner);
            let (quota, read) = (this.quotas().of(owner), || account.refresh(catalog));
            read()?;
            let is_at_limit = account.is_at_limit(quota, wanted);
            let has_removed = is_at_limit && account.search_with(|| this.check_due())?;
            let has_measured = (is_at_limit || quota.bytes_max < u64::MAX)
                && catalog.measure(owner, is_at_limit)?;
            if has_removed || has_measured {
                read()?;
            }
            Ok(())
        })
        .await
    }

    /// Stops counting a deleted or expired stream that only awaits removal, or that other tenants' forks keep alive. Then
    /// does the same for its sources.
    pub(super) fn release_if_pinned(&self, stream: &Arc<Stream>) {
        let Some(own) = self.own_catalog().filter(|it| it.stage() >= Stage::Listed) else {
            return;
        };
        for stream in self
            .lineage(stream)
            .take_while(|it| it.is_deleted() || it.is_marked_expired())
        {
            let is_charged = |it: &Row| it.usage.as_ref().is_some_and(|it| !it.is_released());
            if own.has_fork(stream.config.id, |it| {
                it.facts.owner == stream.config.owner && is_charged(it)
            }) {
                return;
            }
            stream.file.release_usage();
        }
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

impl Usage {
    /// Finds the size of a stream, unless it is known. A stream that cannot be read counts as empty until it is used.
    pub(super) fn measure(&self, server: &Home, name: &str, stream: Option<&Stream>) {
        // Prefer the served log, which also knows the records in the journal. Loading it sets the size.
        if let Some(log) = stream
            .filter(|it| !it.is_erased())
            .and_then(Stream::awake_log)
        {
            let _ = log.current_bounds();
        }
        if self.is_unmeasured() {
            let home =
                stream.map_or_else(|| home_of(server, name), |it| Ok(it.file.home().clone()));
            let bytes = home.and_then(|it| stored_bytes(server, &it));
            self.set_if(bytes.unwrap_or(0), |old| old == UNMEASURED);
        }
    }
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

#[cfg(test)]
impl Streams {
    /// Recomputes all accounts, and reports the first mismatch. With `with_logs`, also opens and measures each stream.
    pub(crate) fn check_accounts(&self, with_logs: bool) -> Result<(), String> {
        use std::sync::atomic::Ordering::SeqCst;
        let own = self.own_catalog().unwrap();
        if with_logs {
            self.load_catalog(Stage::Compared).unwrap();
        } else if own.stage() == Stage::Unread {
            return Ok(());
        }
        let mut counted = std::collections::HashMap::<_, [u64; 4]>::new();
        for name in own.select(|row, _| row.facts.owner.is_some()) {
            let row = own.with_row(&name, |it| {
                (
                    it.usage.clone(),
                    it.facts.source.is_some(),
                    it.facts.is_deleted,
                )
            });
            let (usage, is_fork, is_deleted) = row.unwrap();
            let usage = usage.ok_or("a stream is not counted")?;
            if usage.is_released() {
                match is_deleted || self.cached(&name).is_some_and(|it| it.is_marked_expired()) {
                    true => continue,
                    false => return Err(format!("{name} was released")),
                }
            }
            if let Some(stream) = with_logs
                .then(|| self.find(&name))
                .flatten()
                .filter(|it| !it.is_erased())
            {
                usage.measure(self.home(), &name, Some(&stream));
                let bytes = usage.bytes.load(SeqCst);
                let checkpoint =
                    crate::streams::metadata::checkpoint::Checkpoint::read(stream.file.home());
                let removed = checkpoint.unwrap_or_default().removed_bytes();
                let summary = summary::describe(stream.file.home()).ok().flatten();
                let removed = removed + summary.map_or(0, |it| it.bytes);
                // Allow a factor of two, because appends only estimate the size of their frames.
                if let Ok(stored) = stream.log().inspect(|log, _| Ok(store_bytes(log)?))
                    && !(stored / 2..=(stored + removed) * 2).contains(&bytes)
                {
                    return Err(format!("{name} has {stored} bytes, not {bytes}"));
                }
            }
            let [count, forks, sum, unmeasured] =
                counted.entry(Arc::clone(&usage.account.owner)).or_default();
            *count += 1;
            *sum += usage.positions_bytes();
            *forks += u64::from(is_fork);
            match usage.bytes.load(SeqCst) {
                UNMEASURED => *unmeasured += 1,
                bytes => *sum += bytes,
            }
        }
        for (owner, account) in &*lock(&self.settings.accounts.by_owner) {
            let (totals, unmeasured) = (account.totals(), account.unmeasured.load(SeqCst));
            let found = [
                totals.streams,
                totals.forks,
                totals.bytes,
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
