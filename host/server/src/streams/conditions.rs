//! Failure conditions, such as a full disk. Each is logged when it begins and ends, and appears in the health routes
//! and the metrics.

use std::time::Duration;

use super::{Ownership, Settings, registry::Registry};
use crate::{Home, limits::reserve::INODES_PER_STREAM, lock, metrics::METRICS, streams::Streams};

/// `storage_failing` ends after this time without a failure.
const FAILURE_LASTS: Duration = Duration::from_secs(30);
/// With fewer free bytes the disk counts as full, even if no reserve is configured.
const FREE_BYTES_MIN: u64 = 64 << 10;

pub(crate) const DISK_FULL: &str = "disk_full";
pub(crate) const INODES_FULL: &str = "inodes_full";
pub(crate) const DIRECTORY_REPLACED: &str = "directory_replaced";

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
        let logged = &mut *lock(&self.logged_conditions);
        let (replaced, journal_failing, lost_logs, lost) = match &self.ownership {
            Ownership::Standalone(standalone) => (
                standalone.lookup.directory_replaced(),
                standalone.replay.journal_failing(),
                standalone.losses.lost_logs(),
                standalone.losses.streams_lost(),
            ),
            Ownership::Clustered(_) => (None, None, 0, None),
        };
        let unreadable = self.registry.damaged_count() + lost_logs;
        // A cause is a message with the problem and its remedy.
        let causes = [
            (DISK_FULL, disk_full(&self.settings)),
            (INODES_FULL, inodes_full(&self.settings)),
            (DIRECTORY_REPLACED, replaced),
            ("journal_failing", journal_failing),
            ("streams_lost", lost),
            ("storage_failing", storage_failing(&self.registry)),
            (
                "streams_unreadable",
                streams_unreadable(unreadable, self.home()),
            ),
        ];
        let mut holding = Vec::new();
        for (name, cause) in causes {
            match (&cause, logged.contains(&name)) {
                (Some(cause), false) => tracing::error!("{name} begins: {cause}"),
                (None, true) => tracing::info!("{name} has ended"),
                _ => {}
            }
            METRICS.set_condition(name, cause.is_some());
            holding.extend(cause.map(|_| name));
        }
        logged.clone_from(&holding);
        holding
    }

    /// Sets the metrics that describe the streams and their disk.
    pub(crate) fn update_metrics(&self) {
        self.conditions();
        if let Ownership::Standalone(standalone) = &self.ownership {
            standalone.update_metrics();
        }
        self.update_disk_metrics();
    }

    fn update_disk_metrics(&self) {
        let disk = self.home().backend.space();
        METRICS.set_disk(
            disk.free,
            disk.total,
            self.settings.limits.disk_reserve_bytes,
        );
    }
}

fn disk_full(settings: &Settings) -> Option<String> {
    let (home, disk) = (&settings.home, settings.reserve.headroom());
    (disk.free.bytes < disk.reserve.bytes.max(FREE_BYTES_MIN)).then(|| {
        format!(
            "streams refuse appends, because the disk of {home} has {} bytes free and --disk-reserve is \
             {}; delete streams, remove old messages, enlarge the disk, or lower that option",
            disk.free.bytes, disk.reserve.bytes
        )
    })
}

fn inodes_full(settings: &Settings) -> Option<String> {
    let (home, disk) = (&settings.home, settings.reserve.headroom());
    let free = disk.free.inodes;
    (free < disk.reserve.inodes + INODES_PER_STREAM).then(|| {
        format!(
            "no stream can be created, because the disk of {home} has only {free} inodes free; delete \
             streams, or move to a file system with more inodes"
        )
    })
}

fn storage_failing(registry: &Registry) -> Option<String> {
    let failure = &mut *lock(&registry.failure);
    failure.take_if(|(time, _)| time.elapsed() >= FAILURE_LASTS);
    failure.as_ref().map(|(_, message)| message.clone())
}

fn streams_unreadable(count: usize, home: &Home) -> Option<String> {
    (count > 0).then(|| {
        format!(
            "{count} of the streams in {home} cannot be read; the server's standard error, and the answers to \
             requests for them, say why and what to do"
        )
    })
}
