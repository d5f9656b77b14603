//! Caches each tenant's totals from the storage on a joined server. Refreshes them more often near a limit.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::{Duration, Instant},
};

use proglog_engine::catalog::Totals;
use tokio::sync::{OwnedMutexGuard, Semaphore};

use crate::{Outcome, ServerError, Streams, blocking, lock, streams::accounts::Account};

/// An append accepts cached totals up to `remaining quota / BYTES_PER_SECOND` seconds old, clamped to `AGE_SECONDS`.
const BYTES_PER_SECOND: u64 = 128 << 20;
const AGE_SECONDS: (u64, u64) = (1, 30);
/// The largest ratio of stored size to request size. Tiny messages reach it, because of the overhead per frame.
const GROWTH_MAX: u64 = 32;
/// Within this many streams or forks of an owner's limit, this server runs that owner's creations one at a time.
const FEW_STREAMS: u64 = 256;

impl Streams {
    /// Refreshes an account's totals, unless they are recent and appending `bytes` stays far below the limit.
    pub(in crate::streams) async fn read_totals_to_append(
        self: &Arc<Self>,
        account: &Arc<Account>,
        bytes: u64,
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        let bytes_max = self.quotas().of(&account.owner).bytes_max;
        let Some(copy) = account.copy.as_ref().filter(|_| bytes_max < u64::MAX) else {
            return Ok(());
        };
        let is_good_enough = {
            let copy = lock(copy);
            let room = bytes_max.saturating_sub(copy.totals.bytes);
            let age_max =
                Duration::from_secs((room / BYTES_PER_SECOND).clamp(AGE_SECONDS.0, AGE_SECONDS.1));
            copy.asked.is_some_and(|it| it.elapsed() < age_max)
                && copy.appended_bytes + bytes < room / GROWTH_MAX
        };
        if !is_good_enough {
            self.read_totals(account, bytes, None, threads).await?;
        }
        lock(copy).appended_bytes += bytes;
        Ok(())
    }

    /// Refreshes an account's totals. Near a limit, first takes the account's creation lock. The caller must hold the
    /// returned guard until the stream is created.
    pub(in crate::streams) async fn read_totals_to_create(
        self: &Arc<Self>,
        account: &Arc<Account>,
        (bytes, is_fork): (u64, bool),
        threads: &Arc<Semaphore>,
    ) -> Outcome<Option<OwnedMutexGuard<()>>> {
        let copy = account.copy.as_ref().ok_or(ServerError::Bug)?;
        let quota = self.quotas().of(&account.owner);
        let is_near = || {
            let Totals { streams, forks, .. } = lock(copy).totals;
            streams + FEW_STREAMS > quota.streams_max
                || is_fork && forks + FEW_STREAMS > quota.forks_max
        };
        let read = || self.read_totals(account, bytes, Some(is_fork), threads);
        if !is_near() {
            read().await?;
        }
        if !is_near() {
            return Ok(None);
        }
        let creating = Arc::clone(&lock(copy).creating);
        let turn = creating.lock_owned().await;
        read().await.map(|()| Some(turn))
    }

    /// Fetches an account's totals for a request of size `bytes`. `is_fork` is `None` for an append.
    async fn read_totals(
        self: &Arc<Self>,
        account: &Arc<Account>,
        bytes: u64,
        is_fork: Option<bool>,
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        let (this, account) = (Arc::clone(self), Arc::clone(account));
        blocking::run(threads, move || {
            let (catalog, copy) = this
                .catalog()
                .zip(account.copy.as_ref())
                .ok_or(ServerError::Bug)?;
            let (owner, quota) = (&*account.owner, this.quotas().of(&account.owner));
            let read = || -> Outcome<()> {
                let (asked, totals) = (Some(Instant::now()), catalog.totals(owner)?);
                let copy = &mut *lock(copy);
                if asked >= copy.asked {
                    (copy.totals, copy.asked, copy.appended_bytes) = (totals, asked, 0);
                    account.bytes.store(totals.bytes, SeqCst);
                }
                Ok(())
            };
            read()?;
            let lacks_slot = |is_fork| {
                account
                    .check_slots(&lock(&account.slots), quota, is_fork)
                    .is_err()
            };
            // A fork's size is not known yet, so assume that it doubles the account's size.
            let bytes = if is_fork == Some(true) {
                account.bytes.load(SeqCst)
            } else {
                bytes * GROWTH_MAX
            };
            let is_at_limit =
                is_fork.is_some_and(lacks_slot) || account.check_bytes(quota, bytes).is_err();
            if (is_at_limit || quota.bytes_max < u64::MAX) && catalog.measure(owner, is_at_limit)? {
                read()?;
            }
            Ok(())
        })
        .await
    }
}
