//! Keeps the tenants' accounts exact, by the catalog's rows.

use crate::{
    Home,
    metadata::config::home_of,
    streams::{
        Stream,
        accounts::{UNMEASURED, Usage, stored_bytes},
    },
};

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

#[cfg(test)]
impl super::Standalone {
    /// Recomputes all accounts, and reports the first mismatch. With `with_logs`, also opens and measures each stream.
    pub(crate) fn check_accounts(&self, with_logs: bool) -> Result<(), String> {
        use std::sync::{Arc, atomic::Ordering::SeqCst};

        use super::catalog::Stage;
        use crate::{lock, log::intact::store_bytes, metadata::summary};
        if with_logs {
            self.loader.load_catalog(Stage::Compared).unwrap();
        } else if self.catalog.stage() == Stage::Unread {
            return Ok(());
        }
        let mut counted = std::collections::HashMap::<_, [u64; 4]>::new();
        for name in self.catalog.select(|row, _| row.facts.owner.is_some()) {
            let row = self.catalog.with_row(&name, |it| {
                (
                    it.usage.clone(),
                    it.facts.source.is_some(),
                    it.facts.is_deleted,
                )
            });
            let (usage, is_fork, is_deleted) = row.unwrap();
            let usage = usage.ok_or("a stream is not counted")?;
            if usage.is_released() {
                match is_deleted
                    || self
                        .registry
                        .cached(&name)
                        .is_some_and(|it| it.is_marked_expired())
                {
                    true => continue,
                    false => return Err(format!("{name} was released")),
                }
            }
            if let Some(stream) = with_logs
                .then(|| self.lookup.find(&name))
                .flatten()
                .filter(|it| !it.is_erased())
            {
                usage.measure(&self.settings.home, &name, Some(&stream));
                let bytes = usage.bytes.load(SeqCst);
                let checkpoint = crate::metadata::checkpoint::Checkpoint::read(stream.file.home());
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
