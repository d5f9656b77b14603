//! The catalog on NATS, which has no indexes. Each server keeps a copy of all configurations, and checks all streams.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    ops::Range,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use proglog_engine::{
    catalog::{ABANDONED_AFTER, Catalog, Entry, Keys, Totals},
    joined::is_lost_race,
    numbers::FilesVersion,
};

use super::{Joined, Role};
use crate::{CONFIG_FILE, DISCARDED, HomeBackend, Result, lock};

const TAKEN_MAX: usize = 32;
/// The interval by which checks are staggered when many are due at once, because each check opens a log.
const SPACING: Duration = Duration::from_millis(50);
/// How long a new server delays its checks, so that its first requests can open their logs quickly.
const WARM_UP: Duration = Duration::from_secs(30);
/// The maximum delay before a running server sees a new configuration.
const LAG: Duration = Duration::from_secs(2);
/// How often erased streams are pruned from the [`Index`]: normally, and while an owner is at a quota limit.
const PRUNE_EVERY: Duration = Duration::from_secs(60);
const PRUNE_AT_LIMIT_EVERY: Duration = Duration::from_secs(1);
/// How many of an owner's largest streams are remeasured when the owner reaches a quota limit.
const MEASURED_AGAIN: usize = 16;

/// This server's copy of all stream configurations, keyed by log name. Lock the fields in declaration order.
#[derive(Default)]
pub(super) struct Index {
    /// The only one of these locks that is held during requests to NATS.
    progress: Mutex<Progress>,
    streams: Mutex<HashMap<String, Indexed>>,
    pub(super) sizes: Mutex<HashMap<String, u64>>,
}

#[derive(Default)]
struct Progress {
    /// The JetStream sequence of the last configuration that was read.
    sequence: u64,
    /// The start time of the last update that dropped erased streams. `None` before the first read.
    pruned: Option<Instant>,
    /// A log that NATS listed at the last pruning, but that was missing from the local copy.
    missing: Option<String>,
}

struct Indexed {
    sequence: u64,
    config: Vec<u8>,
    keys: Keys,
    check_at: Option<Instant>,
}

impl Index {
    /// Drops the entry of an erased stream, unless its configuration was written after `sequence`.
    pub(super) fn remove(&self, log: &str, sequence: u64) {
        let mut streams = lock(&self.streams);
        if streams.get(log).is_some_and(|it| it.sequence <= sequence) {
            streams.remove(log);
        }
    }
}

impl Indexed {
    fn is_due(&self) -> bool {
        self.check_at.is_some_and(|it| it <= Instant::now())
    }

    fn check_within(&mut self, time: Duration) {
        let latest = Instant::now() + time;
        self.check_at = Some(self.check_at.map_or(latest, |it| it.min(latest)));
    }
}

impl Joined {
    /// Reads new configurations into the index. Also prunes erased streams, at most once per `prune_every`.
    fn update_index(&self, prune_every: Duration) -> Result<()> {
        let (index, asked) = (&self.server.index, Instant::now());
        let progress = &mut *lock(&index.progress);
        // Skip the update if another caller began and finished one while this caller waited for the lock.
        if progress.pruned > Some(asked) {
            return Ok(());
        }
        let began = Instant::now();
        let changed = self.files().all_after(progress.sequence, CONFIG_FILE)?;
        for ((sequence, log, config), number) in changed.into_iter().zip(0..) {
            let keys = Keys::of(&config);
            let check_in = match progress.pruned {
                _ if config == DISCARDED => Some(ABANDONED_AFTER),
                Some(_) => keys.check_in.map(|it| it.saturating_sub(LAG)),
                // On the first read the stream's age is unknown, so check it soon after the warm-up.
                None => keys.check_in.map(|it| it.min(WARM_UP + SPACING * number)),
            };
            let indexed = Indexed {
                sequence,
                config,
                keys,
                check_at: check_in.map(|it| Instant::now() + it),
            };
            lock(&index.streams).insert(log, indexed);
            progress.sequence = sequence;
        }
        if progress.pruned.is_none_or(|it| it.elapsed() >= prune_every) {
            let logs = HashSet::<_>::from_iter(self.files().logs_with(CONFIG_FILE)?);
            let mut streams = lock(&index.streams);
            streams.retain(|log, _| logs.contains(log));
            lock(&index.sizes).retain(|log, _| logs.contains(log));
            // Reload everything if the index lacks the same log twice in a row: the log was pruned by mistake.
            let missing = logs
                .into_iter()
                .filter(|it| !streams.contains_key(it))
                .min();
            if missing.is_some() && missing == progress.missing {
                *progress = Progress::default();
            } else {
                (progress.pruned, progress.missing) = (Some(began), missing);
            }
        }
        Ok(())
    }

    /// Returns up to [`TAKEN_MAX`] due entries: [`DISCARDED`] placeholders if `is_placeholder`, otherwise streams.
    fn due(&self, is_placeholder: bool) -> Vec<Entry> {
        let streams = lock(&self.server.index.streams);
        let due = streams
            .iter()
            .filter(|(_, it)| it.is_due() && (it.config == DISCARDED) == is_placeholder);
        due.take(TAKEN_MAX).map(|it| self.entry(it)).collect()
    }

    fn entry(&self, (log, indexed): (&String, &Indexed)) -> Entry {
        Entry {
            home: self.with(log.clone(), Role::Named),
            name: indexed.keys.name.clone(),
            config: indexed.config.clone(),
            ticket: indexed.sequence,
            is_due: indexed.is_due(),
            log: None,
            end: None,
        }
    }
}

impl Catalog for Joined {
    fn refresh(&self) -> Result<()> {
        self.update_index(Duration::ZERO)
    }

    fn list(&self, names: Range<&[u8]>, count: usize) -> Result<Vec<Entry>> {
        let streams = lock(&self.server.index.streams);
        let mut found = Vec::from_iter(streams.iter());
        found.retain(|(_, it)| it.config != DISCARDED && names.contains(&it.keys.name.as_bytes()));
        found.sort_unstable_by_key(|(_, it)| &it.keys.name);
        found.truncate(count);
        Ok(found.into_iter().map(|it| self.entry(it)).collect())
    }

    fn forks(&self) -> Result<Vec<Arc<dyn HomeBackend>>> {
        self.refresh()?;
        let streams = lock(&self.server.index.streams);
        let forks = streams.iter().filter(|(_, it)| it.keys.is_fork);
        Ok(forks.map(|it| self.entry(it).home).collect())
    }

    fn take_due(&self) -> Result<Vec<Entry>> {
        self.update_index(PRUNE_EVERY)?;
        Ok(self.due(false))
    }

    fn erase_abandoned(&self) -> Result<()> {
        for entry in self.due(true) {
            let erased = erase_abandoned(&entry);
            self.postpone(&[(entry, Some(ABANDONED_AFTER))])?;
            erased.or_else(|it| if is_lost_race(&it) { Ok(()) } else { Err(it) })?;
        }
        Ok(())
    }

    fn postpone(&self, checked: &[(Entry, Option<Duration>)]) -> Result<()> {
        for indexed in lock(&self.server.index.streams).values_mut() {
            if let Some((_, time)) = checked.iter().find(|it| it.0.ticket == indexed.sequence) {
                indexed.check_at = time.map(|it| Instant::now() + it);
            }
        }
        Ok(())
    }

    fn count(&self) -> Result<u64> {
        let streams = lock(&self.server.index.streams);
        Ok(streams.values().filter(|it| it.config != DISCARDED).count() as u64)
    }

    fn totals(&self, owner: &str) -> Result<Totals> {
        self.update_index(PRUNE_EVERY)?;
        let (index, mut totals) = (&self.server.index, Totals::default());
        for (log, Indexed { keys, .. }) in &*lock(&index.streams) {
            if keys.owner.as_deref() == Some(owner) {
                totals.streams += 1;
                totals.forks += u64::from(keys.is_fork);
                totals.bytes += lock(&index.sizes).get(log).unwrap_or(&0);
            }
        }
        Ok(totals)
    }

    fn measure(&self, owner: &str, is_at_limit: bool) -> Result<bool> {
        if is_at_limit {
            self.update_index(PRUNE_AT_LIMIT_EVERY)?;
        }
        let index = &self.server.index;
        let (mut streams, sizes) = (lock(&index.streams), lock(&index.sizes));
        let mut own = Vec::from_iter(streams.iter_mut());
        own.retain(|(_, it)| it.keys.owner.as_deref() == Some(owner));
        // Sort unmeasured streams first, then the others by descending size.
        own.sort_by_cached_key(|(log, _)| sizes.get(*log).map(Reverse));
        let unmeasured = own.partition_point(|(log, _)| !sizes.contains_key(*log));
        own.truncate(unmeasured + if is_at_limit { MEASURED_AGAIN } else { 0 });
        for ((_, indexed), number) in own.into_iter().zip(1..) {
            indexed.check_within(SPACING * number);
        }
        Ok(is_at_limit)
    }
}

/// Erases a placeholder and its log, unless its lease was renewed.
fn erase_abandoned(entry: &Entry) -> Result<()> {
    if let Some(home) = entry.home.joined()
        && let version @ FilesVersion(1..) = home.version()?
        && home
            .changed_after(CONFIG_FILE, FilesVersion(entry.ticket))?
            .is_none()
    {
        home.erase_if(version)?;
    }
    Ok(())
}
