//! Learns of the streams that no request to this joined server names. The list of streams and the limits of tenants
//! need all of them at once. For expiry and retention, the background work reads a few at a time.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use super::forks;
use crate::{
    ErrorKind, Home, Outcome, Quotas, Result, ServerError, Streams,
    home::{CONFIG_FILE, Racing},
    lock,
    served::Need,
    streams::{Config, OwnerKey, Stream},
};

/// How many configurations each run of the background work reads at most.
const READ_PER_RUN: usize = 8;
/// After this time, an unfinished creation or erasure counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(in crate::streams) struct Catalog {
    /// The configurations up to this version were read.
    version: u64,
    /// The names without a configuration, when they were seen, and their versions then.
    unfinished: Vec<(Home, Instant, u64)>,
    /// How many streams were cached after the erased ones were last dropped.
    pruned_count: usize,
}

impl Catalog {
    /// Registers this server as one of several that share the storage. Returns `None` for the home of a single server.
    pub(in crate::streams) fn join(server: &Home) -> Result<Option<Mutex<Self>>> {
        let joined = server
            .joined()
            .map(|it| it.join(&|| forks::add_all(server)));
        Ok(joined.transpose()?.map(|()| Mutex::default()))
    }
}

impl Streams {
    /// Caches exactly the streams that exist. Does nothing on a single server.
    pub(crate) fn confirm_all(&self) -> Outcome<()> {
        let Some(catalog) = &self.catalog else {
            return Ok(());
        };
        self.read_catalog(&mut lock(catalog), usize::MAX)?;
        self.prune(catalog)?;
        self.confirm_each(Stream::may_have_expired)
    }

    /// Returns whether a creation by this owner must first [count](Streams::count_all) the streams of other servers.
    pub(in crate::streams) fn must_count_for(&self, owner: &OwnerKey) -> bool {
        // A token's default limits are beyond what a cluster holds.
        let (quota, wide) = (self.quotas().of(&owner.0), &Quotas::DEFAULT.token);
        self.is_joined()
            && (quota.streams_max < wide.streams_max
                || quota.forks_max < wide.forks_max
                || quota.bytes_max < wide.bytes_max)
    }

    /// Caches all streams that exist, so that they count for their owners.
    pub(in crate::streams) fn count_all(&self) -> Outcome<()> {
        (self.catalog.iter()).try_for_each(|it| self.read_catalog(&mut lock(it), usize::MAX))
    }

    /// The background work that takes requests to the cluster. Stops at the first sign of an outage.
    pub(in crate::streams) fn tidy_joined(&self, must_retain: bool) -> Outcome<()> {
        let Some(catalog) = &self.catalog else {
            return Ok(());
        };
        self.read_catalog(&mut lock(catalog), READ_PER_RUN)?;
        let count = self.named().len();
        if count > 2 * lock(catalog).pruned_count + 1000 {
            self.prune(catalog)?;
        }
        self.confirm_each(|it| {
            let is_maintained = it.is_leaving() || it.config.retention.retain_seconds.is_some();
            let is_deleted_elsewhere =
                || !it.is_leaving() && it.awake_log().is_some_and(|it| it.is_deleted());
            it.may_have_expired() || must_retain && is_maintained || is_deleted_elsewhere()
        })?;
        let is_abandoned = |it: &mut (_, Instant, _)| it.1.elapsed() > ABANDONED_AFTER;
        let abandoned = Vec::from_iter(lock(catalog).unfinished.extract_if(.., is_abandoned));
        for (home, _, seen) in abandoned {
            let version = home.version()?;
            if let Some(joined) = home.joined()
                && version > 0
                && joined.changed_after(CONFIG_FILE, seen)?.is_none()
            {
                unless_outage(joined.erase_if(version).map_err(Into::into), &home)?;
            }
        }
        Ok(())
    }

    fn read_catalog(&self, catalog: &mut Catalog, count_max: usize) -> Outcome<()> {
        let server = self.home().joined().ok_or(ServerError::Bug)?;
        for _ in 0..count_max {
            let Some(configured) = server.configured_after(catalog.version)? else {
                break;
            };
            let (version, home) = (configured.version, Home::of(configured.home));
            match configured.content {
                None => catalog.unfinished.push((home, Instant::now(), version)),
                Some(content) => {
                    let config = match Config::parse(&content, &home) {
                        Ok(Some(config)) => Ok(Some(config)),
                        _ => Config::read(&home),
                    };
                    if let Ok(Some(config)) = self.note_damage(&home, config) {
                        let (id, is_deleted) = (config.id, config.is_deleted);
                        let cached = self.register(config, home.clone());
                        if (cached.config.id, cached.is_deleted()) != (id, is_deleted) {
                            unless_outage(self.confirm(&cached.config.name, Need::end()), &home)?;
                        }
                    }
                }
            }
            catalog.version = version;
        }
        Ok(())
    }

    /// Drops the streams that other servers have erased.
    fn prune(&self, catalog: &Mutex<Catalog>) -> Outcome<()> {
        let mut homes = HashSet::<_>::from_iter(self.home().streams()?.iter().map(Home::to_string));
        for (home, ..) in &lock(catalog).unfinished {
            homes.remove(&home.to_string());
        }
        self.confirm_each(|it| !homes.contains(&it.file.home.to_string()))?;
        let count = self.named().len();
        lock(catalog).pruned_count = count;
        Ok(())
    }

    fn confirm_each(&self, is_due: impl Fn(&Stream) -> bool) -> Outcome<()> {
        let is_due = |it: &&Arc<Stream>| !self.is_stopping() && is_due(it);
        for stream in self.all().iter().filter(is_due) {
            let confirmed = self.confirm(&stream.config.name, Need::end());
            unless_outage(confirmed, &stream.file.home)?;
        }
        Ok(())
    }
}

/// Logs an error that concerns one stream, and returns one that concerns all.
fn unless_outage(outcome: Outcome<()>, home: &Home) -> Outcome<()> {
    match outcome {
        Err(error) if error.log_kind() == Some(ErrorKind::Unavailable) => return Err(error),
        Err(error) if !error.is_lost_race() => tracing::warn!("{home}: {error}"),
        _ => {}
    }
    Ok(())
}
