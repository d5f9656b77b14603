//! Failure conditions, such as a full disk. Each is logged when it begins and ends, and appears in the health routes
//! and the metrics.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use proglog_engine::catalog::Catalog;
use tokio::time::Instant;

use crate::{
    ErrorKind, Outcome, ServerError, lock,
    metrics::METRICS,
    reserve::INODES_PER_STREAM,
    streams::{Stream, Streams},
};

/// `storage_failing` ends after this time without a failure.
const FAILURE_LASTS: Duration = Duration::from_secs(30);
/// With fewer free bytes the disk counts as full, even if no reserve is configured.
const FREE_BYTES_MIN: u64 = 64 << 10;

pub(crate) const DISK_FULL: &str = "disk_full";
pub(crate) const INODES_FULL: &str = "inodes_full";
pub(crate) const DIRECTORY_REPLACED: &str = "directory_replaced";

/// Returns a message with the problem and its remedy, if the condition holds.
type Probe = fn(&Streams) -> Option<String>;

const CONDITIONS: [(&str, Probe); 6] = [
    (DISK_FULL, Streams::disk_full),
    (INODES_FULL, Streams::inodes_full),
    (DIRECTORY_REPLACED, Streams::directory_replaced),
    ("journal_failing", Streams::journal_failing),
    ("storage_failing", Streams::storage_failing),
    ("streams_unreadable", Streams::streams_unreadable),
];

#[derive(Default)]
pub(super) struct Conditions {
    /// The conditions that were last logged as active.
    logged: Mutex<Vec<&'static str>>,
    /// The time and the message of the storage's last failure.
    failure: Mutex<Option<(Instant, String)>>,
    is_replaced: AtomicBool,
    /// The number of streams that have lost all their stores.
    lost_logs: AtomicUsize,
}

impl Streams {
    /// Logs the conditions that have begun or ended since the last call, such as a full disk. Streams refuse all
    /// requests once a call has found the server's directory replaced. Also samples the metrics that the console plots.
    /// Call this every second.
    pub fn watch(&self) {
        self.conditions();
        self.update_disk_metrics();
        METRICS.sample();
    }

    /// Logs the conditions that have begun or ended, and returns the active ones. Does disk I/O.
    pub(crate) fn conditions(&self) -> Vec<&'static str> {
        let logged = &mut *lock(&self.conditions.logged);
        let mut holding = Vec::new();
        for (name, probe) in CONDITIONS {
            let cause = probe(self);
            match (&cause, logged.contains(&name)) {
                (Some(cause), false) => tracing::error!("{name} begins: {cause}"),
                (None, true) => tracing::info!("{name} has ended"),
                _ => {}
            }
            holding.extend(cause.map(|_| name));
        }
        logged.clone_from(&holding);
        holding
    }

    fn disk_full(&self) -> Option<String> {
        let (home, disk) = (self.home(), self.settings.reserve.headroom());
        (disk.free.bytes < disk.reserve.bytes.max(FREE_BYTES_MIN)).then(|| {
            format!(
                "streams refuse appends, because the disk of {home} has {} bytes free and --disk-reserve is \
                 {}; delete streams, remove old messages, enlarge the disk, or lower that option",
                disk.free.bytes, disk.reserve.bytes
            )
        })
    }

    fn inodes_full(&self) -> Option<String> {
        let (home, disk) = (self.home(), self.settings.reserve.headroom());
        let free = disk.free.inodes;
        (free < disk.reserve.inodes + INODES_PER_STREAM).then(|| {
            format!(
                "no stream can be created, because the disk of {home} has only {free} inodes free; delete \
                 streams, or move to a file system with more inodes"
            )
        })
    }

    fn directory_replaced(&self) -> Option<String> {
        // Check only on a local disk. On NATS the check costs a request, and a replaced server stops anyway.
        let error = (self.home().disk.as_ref()).and_then(|_| self.check_in_charge().err());
        (self.conditions.is_replaced).store(error.is_some(), Relaxed);
        error.map(|it| it.to_string())
    }

    fn journal_failing(&self) -> Option<String> {
        match &self.journal_error {
            Some(error) => Some(error.to_string()),
            None => self.settings.journal.as_ref()?.failure(),
        }
    }

    fn storage_failing(&self) -> Option<String> {
        let failure = &mut *lock(&self.conditions.failure);
        failure.take_if(|(time, _)| time.elapsed() >= FAILURE_LASTS);
        failure.as_ref().map(|(_, message)| message.clone())
    }

    pub(super) fn count_lost_logs(&self, streams: &[Arc<Stream>]) {
        let is_lost = |it: &&Arc<Stream>| it.file.is_log_lost.load(Relaxed) && !it.is_leaving();
        (self.conditions.lost_logs).store(streams.iter().filter(is_lost).count(), Relaxed);
    }

    fn streams_unreadable(&self) -> Option<String> {
        let count = self.damaged_count() + self.conditions.lost_logs.load(Relaxed);
        let home = self.home();
        (count > 0).then(|| {
            format!(
                "{count} of the streams in {home} cannot be read; the server's standard error, and the answers to \
                 requests for them, say why and what to do"
            )
        })
    }

    /// Starts or extends the `storage_failing` condition if `error` is a disk or cluster failure.
    pub(crate) fn note_failure(&self, error: &ServerError) {
        use ErrorKind::{Full, Io, Locked, Poisoned, Trapped, Unavailable};
        if let Some(Full | Io | Locked | Poisoned | Trapped | Unavailable) = error.log_kind() {
            *lock(&self.conditions.failure) = Some((Instant::now(), error.to_string()));
        }
    }

    /// Fails if the server's directory is known to be replaced, which invalidates the cached state of its streams.
    pub(crate) fn check_not_replaced(&self) -> Outcome<()> {
        match self.conditions.is_replaced.load(Relaxed) {
            true => Ok(self.check_in_charge()?),
            false => Ok(()),
        }
    }

    /// Sets the metrics that describe the streams and their disk.
    pub(crate) fn update_metrics(&self) {
        let holding = self.conditions();
        for (name, _) in CONDITIONS {
            METRICS.set_condition(name, holding.contains(&name));
        }
        if let Some(Ok(count)) = self.own_catalog().map(Catalog::count) {
            METRICS.streams.set(count);
        }
        METRICS
            .streams_removed
            .set(self.removed_files.count() as u64);
        self.update_disk_metrics();
    }

    fn update_disk_metrics(&self) {
        let disk = self.home().backend.space();
        METRICS.set_disk(disk.free, disk.total);
    }
}
