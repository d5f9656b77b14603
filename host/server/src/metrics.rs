//! The metrics of the server, for `GET /metrics`.

mod history;

use std::{
    sync::{
        LazyLock, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime},
};

use proglog_engine::home::Space;
use prometheus_client::{
    encoding::text::encode,
    metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{Registry, Unit},
};

use self::history::{Sample, SampleJson, Samples};
use crate::{Error, lock};

/// The metrics of all servers in this process.
pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

/// All HTTP statuses that the server sends are below this.
const STATUSES: usize = 600;

type Amount = Gauge<u64, AtomicU64>;

/// The state behind the console's plots.
#[derive(Default)]
struct Plotted {
    history: Mutex<Samples>,
    /// The count and the sum of the histogram `appends`, which has no methods to read them.
    appends: Counter,
    append_us: Counter,
}

/// Defines [`Metrics`] from a table: each field with its exported name, unit and help text. A histogram also has its
/// initial value.
macro_rules! metrics {
    (@initial) => { Default::default() };
    (@initial $new:expr) => { $new };
    ($($vis:vis $field:ident: $type:ty $(= $new:expr)? => $name:literal $(in $unit:ident)?, $help:literal;)*) => {
        pub(crate) struct Metrics {
            registry: Registry,
            plotted: Plotted,
            /// The counters of `responses`, so that counting takes no lock.
            by_status: [OnceLock<Counter>; STATUSES],
            $($vis $field: $type,)*
        }

        impl Metrics {
            fn new() -> Self {
                let mut registry = Registry::with_prefix("proglog");
                $(let $field: $type = metrics!(@initial $($new)?);
                match None$(.or(Some(Unit::$unit)))? {
                    Some(unit) => registry.register_with_unit($name, $help, unit, $field.clone()),
                    None => registry.register($name, $help, $field.clone()),
                })*
                Self { registry, plotted: Plotted::default(), by_status: [const { OnceLock::new() }; STATUSES], $($field),* }
            }
        }
    };
}

metrics! {
    _start_time: Amount = start_time() => "start_time" in Seconds, "When the server started, since 1970";
    _build: Family<[(&'static str, &'static str); 1], Gauge> = build() => "build_info", "Always 1; the label has the version";
    records: Counter => "appended_records", "Records appended to all logs";
    record_bytes: Counter => "appended" in Bytes, "Total size of the values of all appended records";
    appends: Histogram = durations() => "append" in Seconds, "Time from queuing an append to answering it";
    commits: Histogram = durations()
        => "commit" in Seconds, "Time to append and sync one group of requests that share a sync";
    commit_appends: Histogram = Histogram::new(exponential_buckets(1.0, 2.0, 12))
        => "commit_requests", "How many appending requests shared a sync";
    requests: Histogram = durations()
        => "request" in Seconds, "Time until the response headers were ready, including any wait for new records";
    responses: Family<[(&'static str, u16); 1], Counter> => "responses", "Requests answered, by their HTTP status";
    failures: Counter => "failed_requests", "Requests answered with a status of 500 or more";
    pub(crate) failed_checks: Counter => "failed_checks", "Checks to which the application's backend gave no verdict";
    pub(crate) damage: Counter => "damage_found", "How often a damaged record or metadata file was found";
    dropped_lines: Counter => "dropped_log_lines", "Lines of the log that standard error did not take";
    restarts: Counter => "sandbox_restarts", "How often a wasm module was discarded and started again";
    pub(crate) checkpoints: Counter
        => "checkpoints", "How often the journal's records were written to the streams and removed from it";
    pub(crate) journal_bytes: Amount
        => "journal" in Bytes, "The size of the journal's records; 0 if the streams' own files have all records";
    pub(crate) streams: Amount
        => "streams", "Streams, including those that wait for their removal; with --join, those that this server knows";
    pub(crate) streams_removed: Amount => "removed_streams", "Deleted and expired streams whose files are still kept";
    conditions: Family<[(&'static str, &'static str); 1], Gauge>
        => "condition", "1 while the condition of this name stops some or all streams";
    pub(crate) streams_open: Gauge => "open_streams", "Streams whose log is open";
    pub(crate) readers_waiting: Gauge => "waiting_readers", "Requests that wait for new records";
    pub(crate) connections: Gauge => "connections", "Open connections";
    resident_bytes: Amount => "resident" in Bytes, "The memory of the process that is in RAM; 0 except on Linux";
    disk_free_bytes: Amount => "disk_free" in Bytes, "Free space on the disk of the streams; 0 if unknown";
    disk_bytes: Amount => "disk" in Bytes, "The size of that disk; 0 if unknown";
    disk_reserve_bytes: Amount => "disk_reserve" in Bytes, "With less free space, streams refuse appends; 0 if the disk is unknown";
    disk_free_inodes: Amount => "disk_free_inodes", "Free inodes on that disk; 0 if unknown or unlimited";
    disk_inodes: Amount => "disk_inodes", "All inodes of that disk; 0 if unknown or unlimited";
    next_offset: Amount => "next_offset", "The next offset of the log at /";
    durable_offset: Amount => "durable_offset", "The offset up to which the log at / is on stable storage";
}

/// Adds to the count of diagnostic lines that could not be written to standard error.
pub fn count_dropped_lines(lines: u64) {
    METRICS.dropped_lines.inc_by(lines);
}

fn start_time() -> Amount {
    let time = Amount::default();
    time.set(
        SystemTime::UNIX_EPOCH
            .elapsed()
            .map_or(0, |it| it.as_secs()),
    );
    time
}

fn build() -> Family<[(&'static str, &'static str); 1], Gauge> {
    let build = Family::<_, Gauge>::default();
    (build.get_or_create(&[("version", env!("CARGO_PKG_VERSION"))])).set(1);
    build
}

fn durations() -> Histogram {
    Histogram::new(exponential_buckets(0.000_1, 2.0, 18))
}

impl Metrics {
    pub(crate) fn appended(&self, records: &[proglog::NewRecord<'_>]) {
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
        self.plotted.appends.inc();
        let took_us = took.as_micros().try_into().unwrap_or_default();
        self.plotted.append_us.inc_by(took_us);
    }

    pub(crate) fn committed(&self, took: Duration, requests: usize) {
        self.commits.observe(took.as_secs_f64());
        // The count is small enough for an `f64` to hold exactly.
        #[expect(clippy::cast_precision_loss)]
        self.commit_appends.observe(requests as f64);
    }

    pub(crate) fn answered(&self, took: Duration, status: u16) {
        self.requests.observe(took.as_secs_f64());
        if let Some(counter) = self.by_status.get(usize::from(status)) {
            let find = || self.responses.get_or_create(&[("status", status)]).clone();
            counter.get_or_init(find).inc();
        }
        if status >= 500 {
            self.failures.inc();
        }
    }

    pub(crate) fn set_condition(&self, name: &'static str, holds: bool) {
        (self.conditions.get_or_create(&[("name", name)])).set(holds.into());
    }

    pub(crate) fn set_disk(&self, free: Space, total: Space, reserve_bytes: u64) {
        for (gauge, amount) in [
            (&self.disk_free_bytes, free.bytes),
            (&self.disk_bytes, total.bytes),
            (
                &self.disk_reserve_bytes,
                if total.bytes == u64::MAX {
                    0
                } else {
                    reserve_bytes
                },
            ),
            (&self.disk_free_inodes, free.inodes),
            (&self.disk_inodes, total.inodes),
        ] {
            gauge.set(if amount == u64::MAX { 0 } else { amount });
        }
    }

    /// Adds the current values to the history, if a sample is due.
    pub(crate) fn sample(&self) {
        lock(&self.plotted.history).update(Instant::now(), || Sample {
            appended_records: self.records.get(),
            appends: self.plotted.appends.get(),
            append_us: self.plotted.append_us.get(),
            resident_bytes: resident_bytes().unwrap_or(0),
            disk_free_bytes: self.disk_free_bytes.get(),
        });
    }

    /// Returns the samples of the last minutes, oldest first.
    pub(crate) fn history(&self) -> Vec<SampleJson> {
        lock(&self.plotted.history).samples(Instant::now())
    }

    /// Returns all metrics in the OpenMetrics text format.
    pub(crate) fn text(&self, next_offset: u64, durable_offset: u64) -> String {
        let restarts = proglog_sandbox::RESTARTS.load(Relaxed);
        self.restarts.inner().store(restarts, Relaxed);
        self.next_offset.set(next_offset);
        self.durable_offset.set(durable_offset);
        self.resident_bytes.set(resident_bytes().unwrap_or(0));
        let mut text = String::new();
        // Writing to a string does not fail.
        let _ = encode(&mut text, &self.registry);
        text
    }
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|it| it.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    kibibytes.checked_mul(1024)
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
