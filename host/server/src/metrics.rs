//! The metrics of the server, for `GET /metrics`.

use std::{
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::text::encode,
    metrics::{
        counter::Counter,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{Registry, Unit},
};

use crate::{Error, posted::PostedRecord};

/// The metrics of all servers in this process.
pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

pub(crate) struct Metrics {
    registry: Registry,
    records: Counter,
    record_bytes: Counter,
    appends: Histogram,
    commits: Histogram,
    commit_appends: Histogram,
    requests: Histogram,
    failures: Counter,
    damage: Counter,
    restarts: Counter,
    pub(crate) streams_open: Gauge,
    pub(crate) readers_waiting: Gauge,
    pub(crate) connections: Gauge,
    next_offset: Gauge<u64, AtomicU64>,
    durable_offset: Gauge<u64, AtomicU64>,
}

impl Metrics {
    fn new() -> Self {
        let seconds = || Histogram::new(exponential_buckets(0.000_1, 2.0, 18));
        let metrics = Self {
            registry: Registry::with_prefix("proglog"),
            records: Counter::default(),
            record_bytes: Counter::default(),
            appends: seconds(),
            commits: seconds(),
            commit_appends: Histogram::new(exponential_buckets(1.0, 2.0, 12)),
            requests: seconds(),
            failures: Counter::default(),
            damage: Counter::default(),
            restarts: Counter::default(),
            streams_open: Gauge::default(),
            readers_waiting: Gauge::default(),
            connections: Gauge::default(),
            next_offset: Gauge::default(),
            durable_offset: Gauge::default(),
        };
        metrics.registered()
    }

    fn registered(mut self) -> Self {
        let all = &mut self.registry;
        all.register(
            "appended_records",
            "Records appended to all logs",
            self.records.clone(),
        );
        all.register_with_unit(
            "appended",
            "Total size of the values of all appended records",
            Unit::Bytes,
            self.record_bytes.clone(),
        );
        all.register_with_unit(
            "append",
            "Time from the arrival of an append in its log's queue to its answer",
            Unit::Seconds,
            self.appends.clone(),
        );
        all.register_with_unit(
            "commit",
            "Time to append and sync one group of requests that share a sync",
            Unit::Seconds,
            self.commits.clone(),
        );
        all.register(
            "commit_requests",
            "How many appending requests shared a sync",
            self.commit_appends.clone(),
        );
        all.register_with_unit(
            "request",
            "Time until the response headers were ready, including any wait for new records",
            Unit::Seconds,
            self.requests.clone(),
        );
        all.register(
            "failed_requests",
            "Requests answered with a status of 500 or more",
            self.failures.clone(),
        );
        all.register(
            "damage_found",
            "How often a damaged record or metadata file was found",
            self.damage.clone(),
        );
        all.register(
            "sandbox_restarts",
            "How often a wasm module was discarded and started again",
            self.restarts.clone(),
        );
        all.register(
            "open_streams",
            "Streams whose log is open",
            self.streams_open.clone(),
        );
        all.register(
            "waiting_readers",
            "Requests that wait for new records",
            self.readers_waiting.clone(),
        );
        all.register("connections", "Open connections", self.connections.clone());
        all.register(
            "next_offset",
            "The next offset of the log at /",
            self.next_offset.clone(),
        );
        all.register(
            "durable_offset",
            "The offset up to which the log at / is on stable storage",
            self.durable_offset.clone(),
        );
        self
    }

    pub(crate) fn appended(&self, records: &[PostedRecord]) {
        self.records.inc_by(records.len() as u64);
        self.record_bytes
            .inc_by(records.iter().map(|it| it.value.len() as u64).sum());
    }

    /// Logs and counts a damaged record or metadata file.
    pub(crate) fn report_damage(&self, place: &str, error: &Error) {
        tracing::error!("{place}: {error}");
        self.damage.inc();
    }

    pub(crate) fn append_answered(&self, took: Duration) {
        self.appends.observe(took.as_secs_f64());
    }

    pub(crate) fn committed(&self, took: Duration, requests: usize) {
        self.commits.observe(took.as_secs_f64());
        // The count is small enough for an `f64` to hold exactly.
        #[expect(clippy::cast_precision_loss)]
        self.commit_appends.observe(requests as f64);
    }

    pub(crate) fn answered(&self, took: Duration, has_failed: bool) {
        self.requests.observe(took.as_secs_f64());
        if has_failed {
            self.failures.inc();
        }
    }

    /// Returns all metrics in the OpenMetrics text format.
    pub(crate) fn text(&self, next_offset: u64, durable_offset: u64) -> String {
        let restarts = proglog_sandbox::RESTARTS.load(Relaxed);
        self.restarts.inner().store(restarts, Relaxed);
        self.next_offset.set(next_offset);
        self.durable_offset.set(durable_offset);
        let mut text = String::new();
        // Writing to a string does not fail.
        let _ = encode(&mut text, &self.registry);
        text
    }
}

/// A guard that increments a gauge when created, and decrements it when dropped.
pub(crate) struct Counted(&'static Gauge);

impl Counted {
    pub(crate) fn new(gauge: &'static Gauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}
