//! The background work of a joined server, and its stop.

use std::{mem, sync::atomic::Ordering::SeqCst};

use super::Clustered;
use crate::{
    ErrorKind, Outcome, Result, lock,
    log::Need,
    metrics::METRICS,
    storage::home::CONFIG_FILE,
    streams::checks::{check_due, unless_outage},
};

impl Clustered {
    pub(in crate::streams) fn tidy(&self) {
        let had_streams = !self.registry.named().is_empty();
        self.tidy_catalog()
            .unwrap_or_else(|error| self.registry.note_failure(&error));
        self.delete_leftovers();
        let has_streams = had_streams || !self.registry.named().is_empty();
        for stream in self.registry.one_by_one() {
            stream.compact_if_due();
            if stream.is_idle() && !self.evict(&stream) {
                stream.awake_log().inspect(|it| it.close_if_unused());
            }
        }
        self.shrink_cache();
        if (has_streams || self.settings.needs_clock_file())
            && !self.storage().catalog().is_resting()
        {
            self.store_clock();
        }
    }

    /// Stops at the first sign of an outage.
    fn tidy_catalog(&self) -> Outcome<()> {
        let catalog = self.storage().catalog();
        check_due(self, &self.registry)?;
        // Update the count in the background, so that a metrics request never blocks during an outage.
        METRICS.streams.set(catalog.count()?);
        // Finish removals: the server that marked a log as ended may have died before erasing the stream.
        let mut ended = self.registry.all();
        ended.retain(|it| !it.is_leaving() && it.awake_log().is_some_and(|it| it.is_deleted()));
        for stream in ended.iter().take_while(|_| !self.registry.is_stopping()) {
            let name = &stream.config.name;
            unless_outage(self.confirm(name, Need::end()), name)?;
        }
        self.forget_erased_damage()?;
        self.name_readable_again()?;
        Ok(catalog.erase_abandoned()?)
    }

    /// Forgets the damaged streams that another program has deleted.
    fn forget_erased_damage(&self) -> Outcome<()> {
        let homes = Vec::from_iter(lock(&self.registry.damaged).keys().cloned());
        for home in homes.iter().take_while(|_| !self.registry.is_stopping()) {
            let stream = self
                .home()
                .backend
                .stream(home.rsplit('/').next().unwrap_or(home));
            match stream.read_start(CONFIG_FILE, 0) {
                Ok(None) => drop(lock(&self.registry.damaged).remove(home)),
                Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }

    pub(in crate::streams) fn sweep(&self) {
        let note = |error: &_| self.registry.note_failure(error);
        while let Ok(true) = check_due(self, &self.registry).inspect_err(note) {}
        self.delete_leftovers();
    }

    fn delete_leftovers(&self) {
        let mut left = mem::take(&mut *lock(&self.leftovers));
        left.retain(|home| {
            // Claim the name, because a new stream of that name would use the same storage.
            let claim = self.registry.claims.try_claim_home(home);
            claim.is_none() || self.registry.is_stopping() || home.backend.delete().is_err()
        });
        lock(&self.leftovers).append(&mut left);
    }

    /// Stores the trusted time for the next start. Ignores errors, because the server works without it.
    pub(super) fn store_clock(&self) {
        let _alone = lock(&self.storing_clock);
        let _ = self.settings.clock.store(self.home());
    }

    pub(in crate::streams) fn close(&self) -> Result<()> {
        if let Err(error) = self.hand_over_unreadable() {
            tracing::warn!(
                "{error}; once the unreadable streams are repaired, followers of changes must drop their cursors"
            );
        }
        self.settings.is_closed.store(true, SeqCst);
        let closed = self.registry.close_logs(|_| ());
        self.storage().catalog().end_rest();
        closed
    }
}
