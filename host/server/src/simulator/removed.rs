//! Deletes and expires streams, and checks that their files are removed.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::{
    audit::Depth,
    client::Call,
    clock::HOUR_MS,
    server::DIRECTORY,
    simulation::{Checked, Simulation, violation},
    volume::DiskFault,
};
use crate::storage::home::{REMOVED, disk::Disk};

/// How long the simulated server keeps the files of removed streams.
pub(super) const KEPT_MS: u64 = HOUR_MS;
/// Enough inodes for one stream at a time, but not for all streams that [`Simulation::churn`] creates.
const FREE_INODES: u64 = 60;

impl Simulation {
    /// Creates and deletes streams that the model does not know, on a disk with few free inodes.
    pub(super) fn churn(&mut self) -> Checked {
        self.empty_journal()?;
        self.note(format_args!(
            "{FREE_INODES} inodes are free; streams come and go"
        ));
        let free_inodes = FREE_INODES;
        (self.disk.volume()).strike(DiskFault::NoInodes { free_inodes });
        for _ in 0..FREE_INODES / 3 {
            for method in ["PUT", "DELETE"] {
                let answer = self.ask(&Call::new(method, "/v1/stream/brief".to_owned()));
                if !answer.is_success() {
                    return violation("removed streams use up the inodes", answer);
                }
            }
            self.empty_journal()?;
        }
        self.disk.volume().heal();
        Ok(())
    }

    /// Stops the server before its background work has seen that streams have expired.
    pub(super) fn stop_after_expiry(&mut self, random: &mut Rng) -> Checked {
        // Skip if expiry could be delayed: a reader keeps its stream alive, and a fork keeps its source's name in use.
        let has_forks = (self.model().logs.iter().flatten()).any(|it| it.source.is_some());
        if has_forks || !self.readers.is_empty() {
            return Ok(());
        }
        let ms = self.time.until_tick_ms(random.u64(1..=2));
        self.note(format_args!("{ms} ms pass"));
        self.advance(ms);
        self.settle(None, |_, _| Depth::Existence)?;
        self.stop(None)?;
        self.settle(None, |_, _| Depth::Existence)?;
        self.tidy(random, None)
    }

    /// Notes the records of the streams that exist now.
    pub(super) fn remember_streams(&mut self) {
        for log in self.models[0]
            .logs
            .iter()
            .flatten()
            .filter(|it| !it.is_deleted)
        {
            self.former.insert(log.id, (log.slots.clone(), None));
        }
    }

    /// Checks that after [`KEPT_MS`] no file has a removed stream's record, unless a fork has inherited it.
    fn check_removed_records(&mut self) -> Checked {
        self.remember_streams();
        let (now_ms, mut due, mut allowed) = (self.time.now_ms, Vec::new(), BTreeSet::new());
        for (id, (slots, removed_ms)) in &mut self.former {
            let exists = (self.models.iter().flat_map(|it| it.logs.iter().flatten()))
                .any(|it| it.id == *id && !it.is_deleted);
            match !exists && self.time.age_min_ms(*removed_ms.get_or_insert(now_ms)) > KEPT_MS {
                true => due.append(slots),
                false => allowed.extend(slots.iter().map(|it| it.message)),
            }
        }
        due.retain(|it| !allowed.contains(&it.message));
        match due
            .iter()
            .find_map(|it| Some((it.value(), self.file_with(it)?)))
        {
            Some((value, file)) => violation(
                "a removed stream's record is kept for too long",
                format_args!("{file} has {value}"),
            ),
            None => Ok(()),
        }
    }

    /// Checks that no removed stream's directory or record outlives [`KEPT_MS`], even across restarts. Call after `tidy_server`.
    pub(super) fn check_removed_files(&mut self) -> Checked {
        let all = self
            .disk
            .subdirectories(format!("{DIRECTORY}/streams").as_ref());
        for path in all.unwrap_or_default() {
            if (path.file_name().unwrap().to_str().unwrap()).starts_with(REMOVED) {
                let seen_ms = *self.removed.entry(path.clone()).or_insert(self.time.now_ms);
                if self.time.age_min_ms(seen_ms) > KEPT_MS {
                    return violation("a removed stream is kept for too long", path.display());
                }
            }
        }
        self.check_removed_records()
    }
}
