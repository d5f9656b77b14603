//! The files of removed streams. They are kept for a while, so that an operator can put them back by hand.
//!
//! A removed stream's directory is renamed to `.removed-ID-TIME-LIFE-SOURCE`. The name holds all the metadata that a
//! server needs, so startup reads none of these directories.

use std::{
    collections::{BTreeMap, HashSet},
    mem,
    ops::Bound::{Excluded, Included, Unbounded},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use proglog_engine::home::STREAMS;

use super::{
    Config,
    claims::Claims,
    clock::{self, ClockFile},
};
use crate::{
    Home, Result,
    home::{REMOVED, disk::failed},
    lock, random,
};

/// A value of [`RemovedStream::source`]: the stream may be related to any other.
const UNKNOWN: u64 = u64::MAX;
/// A round of deletions ends after this many have failed.
const FAILURES_MAX: usize = 100;
const DELETED_PER_SYNC: usize = 1024;

pub(super) struct Remains {
    server: Home,
    /// The removed streams, oldest first, until their files are gone. The flag is set while a thread deletes them.
    kept: Mutex<BTreeMap<RemovedStream, bool>>,
    /// Discarded homes not named like a [`RemovedStream`]: from unfinished creations or earlier releases, or on NATS.
    leftovers: Mutex<BTreeMap<String, Home>>,
    /// Held while a leftover is renamed.
    renaming: Mutex<()>,
    /// The number of failed renames and syncs. `covered_failures` counts those followed by a successful sync.
    failures: AtomicU64,
    covered_failures: AtomicU64,
}

/// The directory of one removed stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RemovedStream {
    removed_ms: u64,
    id: u64,
    /// The stream's last life number. A new stream with the same name must not reuse it.
    life: u64,
    /// The id of a fork's source, 0 for other streams, or [`UNKNOWN`].
    source: u64,
}

impl Remains {
    pub(super) fn new(server: Home) -> Self {
        Self {
            server,
            kept: Mutex::default(),
            leftovers: Mutex::default(),
            renaming: Mutex::default(),
            failures: AtomicU64::new(0),
            covered_failures: AtomicU64::new(0),
        }
    }

    pub(super) fn count(&self) -> usize {
        lock(&self.kept).len() + lock(&self.leftovers).len()
    }

    /// Registers a discarded home, and returns the last life of its stream.
    pub(super) fn adopt(&self, home: &Home) -> u64 {
        if let Some(removed) = RemovedStream::in_home(home) {
            lock(&self.kept).insert(removed, false);
            return removed.life;
        }
        lock(&self.leftovers).insert(home.to_string(), home.clone());
        let config = Config::read(home).ok().flatten();
        config.map_or(0, |it| it.lives.latest())
    }

    /// Moves a stream's files aside. The move is durable after [`Remains::sync`]. Safe to retry.
    pub(super) fn add(&self, home: &Home, config: Option<&Config>, now_ms: u64) -> Result<()> {
        let (Some(disk), Some(path)) = (&self.server.disk, home.backend.path()) else {
            let left = home.backend.discard(0)?;
            lock(&self.leftovers).extend(left.map(|it| (it.to_string(), Home::of(it))));
            return Ok(());
        };
        self.server.backend.check_in_charge()?;
        let removed = RemovedStream::of(config, now_ms);
        let renamed = disk.exists(path).and_then(|exists| {
            if exists {
                // The rename may happen despite an error.
                let renamed = disk.rename(path, &path.with_file_name(removed.name()));
                if renamed.is_ok() || disk.identity(path).is_none() {
                    lock(&self.kept).insert(removed, false);
                }
                renamed?;
            }
            Ok(())
        });
        self.note(renamed.map_err(|error| failed("remove", path, &error)))
    }

    /// Makes all earlier calls of [`Remains::add`] durable.
    pub(super) fn sync(&self) -> Result<()> {
        let (Some(disk), Some(server)) = (&self.server.disk, self.server.backend.path()) else {
            return Ok(());
        };
        let (streams, failures) = (server.join(STREAMS), self.failures.load(SeqCst));
        let synced = disk.sync_directory(&streams);
        self.note(synced.map_err(|error| failed("sync", &streams, &error)))?;
        self.covered_failures.fetch_max(failures, SeqCst);
        Ok(())
    }

    fn note(&self, outcome: Result<()>) -> Result<()> {
        self.failures.fetch_add(outcome.is_err().into(), SeqCst);
        outcome
    }

    /// Returns whether a power cut could undo a failed removal, and bring back a stream whose name now looks free.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.covered_failures.load(SeqCst) < self.failures.load(SeqCst)
    }

    /// Gives leftover directories [`RemovedStream`] names, and deletes leftovers on NATS.
    /// Stops when `go_on` returns `false`.
    pub(super) fn sort_leftovers(
        &self,
        claims: &Arc<Claims>,
        now_ms: u64,
        go_on: impl Fn() -> bool,
    ) {
        let leftovers = lock(&self.leftovers).clone();
        for (place, home) in leftovers.into_iter().take_while(|_| go_on()) {
            let _alone = lock(&self.renaming);
            // Claim the name: on NATS, a new stream of the same name would use the same storage.
            let claim = claims.try_claim_home(&home);
            let is_gone = match home.backend.path() {
                Some(_) => {
                    let config = Config::read(&home).ok().flatten();
                    self.add(&home, config.as_ref(), now_ms).is_ok()
                }
                None => claim.is_some() && home.backend.delete().is_ok(),
            };
            if is_gone {
                lock(&self.leftovers).remove(&place);
            }
        }
    }

    /// Deletes the files of streams removed at or after `from_ms`, oldest first, while `is_due` accepts the removal
    /// time. Skips streams that another thread is deleting. Calls `prepare` between choosing a batch and deleting it.
    /// Returns the first error.
    pub(super) fn delete_while(
        &self,
        from_ms: u64,
        is_due: impl Fn(u64) -> bool,
        prepare: impl Fn(),
    ) -> Result<()> {
        let first = RemovedStream {
            removed_ms: from_ms,
            ..RemovedStream::default()
        };
        let (mut from, mut errors) = (Included(first), Vec::new());
        while errors.len() < FAILURES_MAX {
            let oldest = |count| {
                let kept = lock(&self.kept);
                Vec::from_iter(kept.range((from, Unbounded)).take(count).map(|it| *it.0))
            };
            if !oldest(1).iter().any(|it| is_due(it.removed_ms)) {
                break;
            }
            let batch = oldest(DELETED_PER_SYNC);
            prepare();
            // Sync the renames first, or a power cut could bring back a partly deleted stream.
            self.sync()?;
            for removed in batch.into_iter().take_while(|it| is_due(it.removed_ms)) {
                if self.set_taken(removed, true) == Some(false) {
                    errors.extend(self.delete(removed).err());
                    self.set_taken(removed, false);
                }
                from = Excluded(removed);
            }
        }
        errors.into_iter().next().map_or(Ok(()), Err)
    }

    /// Sets whether a thread is deleting `removed`. Returns the previous value, or `None` if its files are gone.
    fn set_taken(&self, removed: RemovedStream, is_taken: bool) -> Option<bool> {
        (lock(&self.kept).get_mut(&removed)).map(|it| mem::replace(it, is_taken))
    }

    fn delete(&self, removed: RemovedStream) -> Result<()> {
        self.server.backend.stream(&removed.name()).delete()?;
        lock(&self.kept).remove(&removed);
        Ok(())
    }

    /// Deletes the files of all streams that are linked to one of these ids through forks. Returns whether none are
    /// left. Call [`Remains::sort_leftovers`] first.
    pub(super) fn delete_related(&self, mut ids: HashSet<u64>) -> bool {
        let has_leftovers = self.server.disk.is_some() && !lock(&self.leftovers).is_empty();
        let related = loop {
            let is_related = |it: &&RemovedStream| {
                it.source == UNKNOWN || ids.contains(&it.id) || ids.contains(&it.source)
            };
            let found = Vec::from_iter(lock(&self.kept).keys().filter(is_related).copied());
            let (known, linked) = (ids.len(), found.iter().flat_map(|it| [it.id, it.source]));
            ids.extend(linked.filter(|&it| it != 0));
            if ids.len() == known {
                break found;
            }
        };
        let is_synced = related.is_empty() || self.sync().is_ok();
        let left = (related.into_iter()).filter(|&it| !is_synced || self.delete(it).is_err());
        left.count() == 0 && !has_leftovers
    }
}

/// Adds the streams removed from `server` to the removal trace in `copy`. Call this after copying the streams. A
/// running server may not have stored its latest removals yet, so they are also taken from directory names.
pub(super) fn complete_trace(server: &Home, copy: &Home) -> Result<()> {
    // List before reading the trace, so that no removal is missed: the server stores it before deleting the directory.
    let homes = server.streams()?;
    let content = server.backend.read(clock::FILE)?.unwrap_or_default();
    // Without a trace, a server assumes that any earlier stream may have been removed.
    if let Ok(mut file) = server.parse_json::<ClockFile>(clock::FILE, &content)
        && let Some(trace) = &mut file.trace
    {
        let removed = homes.iter().filter_map(RemovedStream::in_home);
        removed.for_each(|it| trace.add_unnamed(it.life));
        if trace.is_unstored || copy.backend.read(clock::FILE)? != Some(content) {
            copy.write_json(clock::FILE, &file)?;
        }
    }
    Ok(())
}

impl RemovedStream {
    fn of(config: Option<&Config>, removed_ms: u64) -> Self {
        Self {
            removed_ms,
            id: config.map_or_else(random, |it| it.id),
            life: config.map_or(0, |it| it.lives.latest()),
            source: config.map_or(UNKNOWN, |it| it.fork.as_ref().map_or(0, |it| it.id)),
        }
    }

    fn name(&self) -> String {
        let Self {
            removed_ms,
            id,
            life,
            source,
        } = self;
        format!("{REMOVED}{id:016x}-{removed_ms}-{life}-{source:x}")
    }

    fn in_home(home: &Home) -> Option<Self> {
        let name = home.backend.path()?.file_name()?.to_str()?;
        let mut parts = name.strip_prefix(REMOVED)?.split('-');
        let mut number = |radix| u64::from_str_radix(parts.next()?, radix).ok();
        let removed = Self {
            id: number(16)?,
            removed_ms: number(10)?,
            life: number(10)?,
            source: number(16)?,
        };
        (removed.name() == name).then_some(removed)
    }
}
