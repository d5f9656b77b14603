//! The workloads. Each measures a subject and returns one number. Every measurement is a separate process, so that a
//! subject does not get another one's memory, threads or global settings.

mod concurrent;
pub mod samples;
mod search;

use std::{
    cell::Cell,
    fs,
    os::unix::fs::MetadataExt as _,
    path::Path,
    rc::Rc,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use tokio::{runtime::Builder, task::LocalSet};

use crate::{
    floors,
    runner::settle,
    subject::{Group, Kind, Promise, Setup, Subject},
    values::{Seen, Values, random_below},
};

const MIB: u64 = 1 << 20;
/// How many records of 1 KiB with a timestamp fill one of proglog's segments of 64 MiB.
const SEGMENT_RECORDS: u64 = 63_000;

/// The operation to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    Append {
        promise: Promise,
        value_bytes: usize,
    },
    BatchSync,
    /// Appends batches without a sync.
    EngineBatch,
    /// Finds the longest append, under a steady load without syncs.
    LongestAppend,
    /// Finds the longest append while another thread removes 5 GB.
    LongestAppendInRemoval,
    Synced {
        threads: u64,
    },
    /// Synced appends of one thread, once the space that was prepared at the opening is used up.
    SyncedLater,
    /// Synced appends of tasks on one thread, which each await one append at a time.
    Awaited {
        tasks: u64,
    },
    Scan {
        verify_once: bool,
    },
    Random {
        threads: u64,
    },
    Open,
    OpenSegments {
        segments: u64,
    },
    OpenKilled(Kill),
    Disk {
        value_bytes: usize,
        closed: bool,
    },
    Memory,
    /// Appends to a log that already has this size.
    LongAppend {
        bytes: u64,
    },
    /// Reads random records of a log of this size.
    LongRandom {
        bytes: u64,
    },
    /// Opens an engine that the same process has opened before.
    OpenAgain,
    /// Synced appends of several threads, with this many records in each append.
    ConcurrentAppend {
        threads: u64,
        records: u64,
    },
    /// Random reads of a writable log, optionally beside a thread that makes synced appends.
    ConcurrentRead {
        readers: u64,
        writer: bool,
        value_bytes: usize,
    },
    /// Searches by time.
    FirstSince,
    ReverseScan,
    /// The time from an append until a subscriber has the record.
    Delivery,
    /// Stores this many records of a kind that `samples.py` makes, and then measures.
    Sample {
        kind: &'static str,
        records: u64,
        measure: samples::Measure,
    },
}

/// The log that a workload needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// No log, but an empty directory.
    Fresh,
    /// A closed log. Several measurements share it, because they only read it.
    Closed { bytes: u64 },
    /// A closed log of at least this size. Several measurements share it, and some append to it.
    Grown { bytes: u64 },
    /// A closed log with this number of segments.
    Segments { segments: u64 },
    /// A copy of a log whose process was killed.
    Killed(Kill),
    /// A small closed log with values of this size. Several measurements share it, and some append to it.
    Small { value_bytes: usize },
}

/// When a process is killed after its last append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kill {
    AtOnce,
    AfterPause,
    AfterSync,
    /// Between the write and the sync of the last record. All earlier records are synced.
    BeforeLastSync,
}

/// How long [`Kill::AfterPause`] waits.
const PAUSE: Duration = Duration::from_secs(10);

impl Workload {
    pub fn data(self) -> Data {
        match self {
            Self::Scan { .. } | Self::Random { .. } | Self::Open | Self::Memory => {
                Data::Closed { bytes: 512 * MIB }
            }
            Self::LongAppend { bytes } | Self::LongRandom { bytes } => Data::Grown { bytes },
            Self::OpenSegments { segments } => Data::Segments { segments },
            Self::OpenKilled(kill) => Data::Killed(kill),
            Self::ConcurrentRead { value_bytes, .. } => Data::Small { value_bytes },
            Self::FirstSince | Self::ReverseScan => Data::Small { value_bytes: concurrent::VALUE_BYTES },
            _ => Data::Fresh,
        }
    }

    pub fn promise(self) -> Promise {
        match self {
            Self::Append { promise, .. } => promise,
            Self::Synced { .. }
            | Self::SyncedLater
            | Self::Awaited { .. }
            | Self::BatchSync
            | Self::ConcurrentAppend { .. }
            | Self::ConcurrentRead { .. }
            | Self::Delivery => Promise::Synced,
            Self::OpenKilled(_) | Self::LongestAppendInRemoval => Promise::Written,
            _ => Promise::Buffered,
        }
    }
}

/// How many bytes Linux maps at once when a program first accesses one of them (`fault_around_bytes`).
const MAPPED_AT_A_TIME: u64 = 64 << 10;

/// The arguments of a measurement.
pub struct Given<'a> {
    pub directory: &'a Path,
    pub data: Data,
    pub quick: bool,
}

impl Given<'_> {
    fn least(&self) -> Duration {
        Duration::from_millis(if self.quick { 40 } else { 200 })
    }

    fn setup(&self, promise: Promise, value_bytes: usize, bytes: u64) -> Setup {
        Setup {
            directory: self.directory.to_owned(),
            promise,
            records: bytes / value_bytes as u64,
            value_bytes,
            exists: false,
            verify_once: false,
            segment_bytes: None,
        }
    }

    fn scaled(&self, bytes: u64) -> u64 {
        if self.quick { bytes / 8 } else { bytes }
    }

    /// Returns the `Setup` for opening the log that [`fill`] created.
    fn existing(&self) -> Setup {
        let (bytes, segment_bytes) = match self.data {
            Data::Closed { bytes } | Data::Grown { bytes } => (bytes, None),
            // A segment of 4 KiB has room for three frames with values of 1 KiB.
            Data::Segments { segments } => (segments * 3 * 1024, Some(4 << 10)),
            Data::Killed(_) if self.quick => (60_000 << 10, None),
            Data::Killed(_) => ((7 * SEGMENT_RECORDS + 60_000) << 10, None),
            Data::Fresh => (0, None),
            Data::Small { value_bytes } => {
                return Setup {
                    exists: true,
                    records: concurrent::read_records(value_bytes),
                    ..self.setup(Promise::Buffered, value_bytes, 0)
                };
            }
        };
        let bytes = match self.data {
            Data::Closed { .. } | Data::Grown { .. } | Data::Segments { .. } => self.scaled(bytes),
            _ => bytes,
        };
        Setup {
            exists: true,
            segment_bytes,
            ..self.setup(Promise::Buffered, 1 << 10, bytes)
        }
    }
}

/// Makes the log that a workload needs. Appends the records one by one, so that each survives `kill -9`, or in synced
/// batches of 1,000 if [`Subject::fills_in_batches`] says so. For [`Data::Killed`], kills this process at the end.
pub fn fill(kind: &Kind, given: &Given<'_>) -> Result<()> {
    let mut setup = Setup {
        exists: false,
        promise: Promise::Written,
        ..given.existing()
    };
    let values = Values::new(setup.value_bytes);
    let mut subject = match (kind.open)(&setup) {
        Err(_) => {
            setup.promise = Promise::Buffered;
            (kind.open)(&setup)?
        }
        opened => opened?,
    };
    // Sync the last records one by one, so that the log prepares space as it does for synced appends.
    let bulk = match given.data {
        Data::Killed(Kill::BeforeLastSync) => setup.records - 100,
        _ => setup.records,
    };
    for start in (0..bulk).step_by(1000) {
        let range = start..(start + 1000).min(bulk);
        if !subject.fills_in_batches() {
            subject.append_all(&values, range)?;
        } else {
            subject.append_batch(&values, range)?;
            subject.sync()?;
        }
    }
    for n in bulk..setup.records {
        subject.sync()?;
        subject.append(values.value(n))?;
    }
    if let Data::Killed(kill) = given.data {
        match kill {
            Kill::AtOnce | Kill::BeforeLastSync => {}
            Kill::AfterPause => thread::sleep(PAUSE),
            Kill::AfterSync => subject.sync()?,
        }
        // SAFETY: this only sends a signal, and to this process itself.
        unsafe { libc::kill(libc::getpid(), libc::SIGKILL) };
    }
    subject.sync()?;
    subject.close()
}

/// Runs a workload with a subject and returns the result.
pub fn measure(workload: Workload, kind: &Kind, given: &Given<'_>) -> Result<f64> {
    match workload {
        Workload::Append {
            promise,
            value_bytes,
        } => append(kind, given, promise, value_bytes),
        Workload::BatchSync => batches(kind, given, true),
        Workload::EngineBatch => batches(kind, given, false),
        Workload::LongestAppend => longest_append(kind, given),
        Workload::LongestAppendInRemoval => longest_append_in_removal(kind, given),
        Workload::Synced { threads: 1 } => synced(kind, given),
        Workload::Synced { threads } => synced_shared(kind, given, threads),
        Workload::SyncedLater => synced_later(kind, given),
        Workload::Awaited { tasks } => awaited(kind, given, tasks),
        Workload::Scan { verify_once } => scan(kind, given, verify_once),
        Workload::Random { threads } => random(kind, given, threads),
        Workload::Open | Workload::OpenSegments { .. } => opened(kind, given),
        Workload::OpenKilled(_) => open_killed(kind, given),
        Workload::Disk {
            value_bytes,
            closed,
        } => disk(kind, given, value_bytes, closed),
        Workload::Memory => memory(kind, given),
        Workload::LongAppend { .. } => long_append(kind, given),
        Workload::LongRandom { .. } => random(kind, given, 1),
        Workload::OpenAgain => open_again(kind, given),
        Workload::ConcurrentAppend { threads, records } => {
            concurrent::append(kind, given, threads, records)
        }
        Workload::ConcurrentRead { readers, writer, .. } => {
            concurrent::read(kind, given, readers, writer)
        }
        Workload::FirstSince => search::first_since(kind, given),
        Workload::ReverseScan => search::reverse_scan(kind, given),
        Workload::Sample { kind: name, records, measure } => samples::measure(kind, given, name, records, measure),
        Workload::Delivery => concurrent::delivery(kind, given),
    }
}

/// Measures appends without a sync, in records per second.
fn append(kind: &Kind, given: &Given<'_>, promise: Promise, value_bytes: usize) -> Result<f64> {
    let setup = given.setup(promise, value_bytes, given.scaled(512 * MIB));
    timed_appends((kind.open)(&setup)?, given, &setup)
}

/// Measures appends to an existing log without a sync, in records per second.
fn long_append(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    let setup = given.existing();
    let more = given.setup(Promise::Buffered, 1 << 10, given.scaled(256 * MIB));
    timed_appends((kind.open)(&setup)?, given, &more)
}

fn timed_appends(mut subject: Box<dyn Subject>, given: &Given<'_>, setup: &Setup) -> Result<f64> {
    let values = Values::new(setup.value_bytes);
    let step = (MIB / setup.value_bytes as u64).max(1);
    let mut stage = Stage::new(given, setup.records, step)?;
    subject.ready()?;
    stage.start();
    while let Some(range) = stage.next() {
        subject.append_all(&values, range)?;
    }
    subject.flush()?;
    let per_second = stage.per_second();
    subject.close()?;
    Ok(per_second)
}

/// Measures appends of batches of 1,000 records, in records per second. Syncs after each batch if `sync` is true.
fn batches(kind: &Kind, given: &Given<'_>, sync: bool) -> Result<f64> {
    // Without syncs, stop before the fourth segment fills. At that point a log without threads would seal all four in
    // one append, which takes longer than all other appends together and would penalize only the faster runs.
    let bytes = if sync { 256 } else { 240 } * MIB;
    let setup = given.setup(Promise::Buffered, 1 << 10, given.scaled(bytes));
    let values = Values::new(setup.value_bytes);
    let mut subject = (kind.open)(&setup)?;
    let mut stage = Stage::new(given, setup.records / 1000 * 1000, 1000)?;
    subject.ready()?;
    stage.start();
    while let Some(range) = stage.next() {
        subject.append_batch(&values, range)?;
        if sync {
            subject.sync()?;
        }
    }
    let per_second = stage.per_second();
    subject.close()?;
    Ok(per_second)
}

/// Appends 100 MiB a second in batches of 100 records, until five segments are full. Returns the time of the longest
/// batch, in milliseconds.
fn longest_append(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    const RECORDS: u64 = 100;
    let setup = given.setup(Promise::Buffered, 1 << 10, given.scaled(330 * MIB));
    let values = Values::new(setup.value_bytes);
    let mut subject = (kind.open)(&setup)?;
    let (start, mut longest) = (Instant::now(), Duration::ZERO);
    for batch in 0..setup.records / RECORDS {
        thread::sleep(Duration::from_millis(batch).saturating_sub(start.elapsed()));
        let began = Instant::now();
        subject.append_batch(&values, batch * RECORDS..(batch + 1) * RECORDS)?;
        longest = longest.max(began.elapsed());
    }
    subject.close()?;
    Ok(longest.as_secs_f64() * 1e3)
}

/// Appends a record every millisecond while another thread removes 5 GB of synced records. Returns the time of the
/// longest append, in milliseconds.
fn longest_append_in_removal(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    let setup = given.setup(Promise::Written, 1 << 10, given.scaled(5_000_000_000));
    let (values, records) = (Values::new(setup.value_bytes), setup.records);
    let mut subject = (kind.open)(&setup)?;
    for start in (0..records).step_by(1000) {
        subject.append_batch(&values, start..(start + 1000).min(records))?;
    }
    subject.sync()?;
    settle(given.directory)?;
    let mut longest = Duration::ZERO;
    thread::scope(|scope| -> Result<()> {
        let removal = scope.spawn(|| subject.remove_before(records - 1));
        loop {
            let began = Instant::now();
            subject.append_shared(values.value(0))?;
            longest = longest.max(began.elapsed());
            if removal.is_finished() {
                return removal.join().ok().context("a thread panicked")?;
            }
            thread::sleep(Duration::from_millis(1));
        }
    })?;
    subject.close()?;
    Ok(longest.as_secs_f64() * 1e3)
}

/// Measures appends that each wait for a sync, in records per second.
fn synced(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    let setup = given.setup(Promise::Synced, 1 << 10, 16 * MIB);
    let values = Values::new(setup.value_bytes);
    let mut subject = (kind.open)(&setup)?;
    let mut stage = Stage::new(given, setup.records, 1)?;
    subject.ready()?;
    stage.start();
    while let Some(range) = stage.next() {
        subject.append_all(&values, range)?;
    }
    let per_second = stage.per_second();
    subject.close()?;
    Ok(per_second)
}

/// Like [`synced`], after 65 MiB of records. It takes long enough for proglog to prepare more space several times.
fn synced_later(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    let setup = given.setup(Promise::Synced, 1 << 10, given.scaled(6 * MIB));
    let (values, filler) = (Values::new(setup.value_bytes), vec![1; 1 << 20]);
    let mut subject = (kind.open)(&setup)?;
    settle(given.directory)?;
    // Without a pause, proglog prepares no space after records of this size.
    (0..65).try_for_each(|_| subject.append(&filler))?;
    let start = Instant::now();
    subject.append_all(&values, 0..setup.records)?;
    let per_second = setup.records as f64 / start.elapsed().as_secs_f64();
    subject.close()?;
    Ok(per_second)
}

/// Measures appends of several threads that each wait for a sync, in records per second of all threads together.
fn synced_shared(kind: &Kind, given: &Given<'_>, threads: u64) -> Result<f64> {
    let setup = given.setup(Promise::Synced, 1 << 10, 64 * MIB);
    let values = Values::new(setup.value_bytes);
    let mut subject = (kind.open)(&setup)?;
    settle(given.directory)?;
    subject.ready()?;
    let done = AtomicU64::new(0);
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let start = Instant::now();
    thread::scope(|scope| -> Result<()> {
        let workers: Vec<_> = (0..threads)
            .map(|_| {
                scope.spawn(|| -> Result<()> {
                    while !stop.load(Relaxed) {
                        let n = next.fetch_add(1, Relaxed);
                        if n >= setup.records || start.elapsed() >= given.least() {
                            stop.store(true, Relaxed);
                            break;
                        }
                        subject.append_shared(values.value(n))?;
                        done.fetch_add(1, Relaxed);
                    }
                    Ok(())
                })
            })
            .collect();
        for worker in workers {
            worker.join().ok().context("a thread panicked")??;
        }
        Ok(())
    })?;
    let per_second = done.into_inner() as f64 / start.elapsed().as_secs_f64();
    subject.close()?;
    Ok(per_second)
}

/// Measures awaited appends, in records per second of all tasks together. Fails if the subject starts over two threads.
fn awaited(kind: &Kind, given: &Given<'_>, tasks: u64) -> Result<f64> {
    let setup = given.setup(Promise::Synced, 1 << 10, 64 * MIB);
    let threads = || fs::read_dir("/proc/self/task").map_or(0, Iterator::count);
    let threads_before = threads();
    let subject = (kind.open)(&setup)?;
    settle(given.directory)?;
    let shared = Rc::new((subject, Values::new(setup.value_bytes), Cell::new(0)));
    let (local, start, least) = (LocalSet::new(), Instant::now(), given.least());
    let tasks = Vec::from_iter((0..tasks).map(|_| {
        let shared = Rc::clone(&shared);
        local.spawn_local(async move {
            let (subject, values, begun) = &*shared;
            while begun.get() < setup.records && start.elapsed() < least {
                let n = begun.replace(begun.get() + 1);
                subject.append_async(values.value(n))?.await?;
            }
            anyhow::Ok(())
        })
    }));
    local.block_on(&Builder::new_current_thread().build()?, async {
        for task in tasks {
            task.await??;
        }
        anyhow::Ok(())
    })?;
    let (subject, _, done) = Rc::into_inner(shared).context("a task has not ended")?;
    let per_second = done.get() as f64 / start.elapsed().as_secs_f64();
    let started = threads() - threads_before;
    ensure!(started <= 2, "the subject has started {started} threads");
    subject.close()?;
    Ok(per_second)
}

/// Measures scans, in records per second. Does not count the first scan, because it also maps the pages and, with
/// `verify_once`, verifies the checksums.
fn scan(kind: &Kind, given: &Given<'_>, verify_once: bool) -> Result<f64> {
    let setup = Setup {
        verify_once,
        ..given.existing()
    };
    let expected = Values::new(setup.value_bytes).seen(setup.records);
    warm(given.directory)?;
    let subject = (kind.open)(&setup)?;
    let check = |seen: Seen| {
        ensure!(
            seen == expected,
            "a scan saw {} of {} records, or other bytes",
            seen.records,
            expected.records
        );
        Ok(())
    };
    let pass = || -> Result<Duration> {
        let start = Instant::now();
        check(subject.scan()?)?;
        Ok(start.elapsed())
    };
    let first = pass()?;
    let (mut passes, mut spent) = (1, first);
    // Discard the first scan, unless it was so slow that its warm-up cost is negligible.
    if first < 5 * given.least() {
        (passes, spent) = (0, Duration::ZERO);
        while spent < given.least() {
            spent += pass()?;
            passes += 1;
        }
    }
    let per_second = (passes * setup.records) as f64 / spent.as_secs_f64();
    subject.close()?;
    Ok(per_second)
}

/// Measures reads of random records, in records per second of all threads together.
fn random(kind: &Kind, given: &Given<'_>, threads: u64) -> Result<f64> {
    let setup = given.existing();
    let values = Values::new(setup.value_bytes);
    warm(given.directory)?;
    let subject = (kind.open)(&setup)?;
    // Fault in the whole log first, as in a long-running program, by reading from each `MAPPED_AT_A_TIME` window.
    let (warming, mut touched) = (Instant::now(), 0);
    let step = (MAPPED_AT_A_TIME / 2 / setup.value_bytes as u64).max(1);
    subject.read_all(&mut std::iter::from_fn(|| {
        touched += step;
        (touched < setup.records && warming.elapsed() < 20 * given.least()).then_some(touched)
    }))?;
    let rates = Mutex::new(0.0);
    thread::scope(|scope| -> Result<()> {
        let workers: Vec<_> = (1..=threads)
            .map(|thread| {
                let (subject, values, rates) = (&subject, &values, &rates);
                scope.spawn(move || -> Result<()> {
                    let first = thread << 40;
                    let mut count = 0;
                    let start = Instant::now();
                    let mut numbers = std::iter::from_fn(|| {
                        if count % 256 == 0 && start.elapsed() >= given.least() {
                            return None;
                        }
                        count += 1;
                        Some(random_below(first + count, setup.records))
                    });
                    let sum = subject.read_all(&mut numbers)?;
                    let per_second = count as f64 / start.elapsed().as_secs_f64();
                    *rates.lock().unwrap_or_else(PoisonError::into_inner) += per_second;
                    let expected = (1..=count)
                        .map(|n| values.fold_of(random_below(first + n, setup.records)))
                        .fold(0_u64, u64::wrapping_add);
                    ensure!(sum == expected, "a read returned other bytes");
                    Ok(())
                })
            })
            .collect();
        for worker in workers {
            worker.join().ok().context("a thread panicked")??;
        }
        Ok(())
    })?;
    subject.close()?;
    Ok(rates.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// Measures how long it takes to open a log whose files are in the page cache, in milliseconds.
fn opened(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    let setup = given.existing();
    warm(given.directory)?;
    let start = Instant::now();
    let subject = (kind.open)(&setup)?;
    let ms = start.elapsed().as_secs_f64() * 1e3;
    subject.close()?;
    Ok(ms)
}

fn open_killed(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    if kind.group == Group::Floor {
        warm(given.directory)?;
        let start = Instant::now();
        if kind.name == floors::COPY_UNSYNCED.name {
            floors::copy_unsynced_stores(given.directory)?;
        } else if kind.name == floors::RECOVER_NEWEST.name {
            floors::recover_newest_store(given.directory)?;
        } else {
            floors::check_newest_store(given.directory)?;
        }
        return Ok(start.elapsed().as_secs_f64() * 1e3);
    }
    let setup = given.existing();
    warm(given.directory)?;
    let start = Instant::now();
    let subject = (kind.open)(&setup)?;
    let ms = start.elapsed().as_secs_f64() * 1e3;
    let expected = Values::new(setup.value_bytes).seen(setup.records);
    let seen = subject.scan()?;
    ensure!(
        seen == expected,
        "{} of {} records were there after the kill",
        seen.records,
        expected.records
    );
    subject.close()?;
    Ok(ms)
}

/// Measures how long it takes to open an engine that the process has opened before, in milliseconds.
fn open_again(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    let setup = given.setup(Promise::Written, 1 << 10, MIB);
    let values = Values::new(setup.value_bytes);
    let mut subject = (kind.open)(&setup)?;
    subject.append_batch(&values, 0..setup.records)?;
    subject.close()?;
    let mut times = Vec::new();
    for _ in 0..20 {
        let start = Instant::now();
        let subject = (kind.open)(&setup)?;
        times.push(start.elapsed().as_secs_f64() * 1e3);
        subject.close()?;
    }
    times.sort_by(f64::total_cmp);
    Ok(times[times.len() / 2])
}

/// Measures how many bytes a log takes on disk per byte of payload.
fn disk(kind: &Kind, given: &Given<'_>, value_bytes: usize, closed: bool) -> Result<f64> {
    let bytes = if value_bytes < 1024 { 128 } else { 512 } * MIB;
    let setup = given.setup(Promise::Buffered, value_bytes, given.scaled(bytes));
    let values = Values::new(value_bytes);
    let mut subject = (kind.open)(&setup)?;
    for start in (0..setup.records).step_by(1000) {
        subject.append_batch(&values, start..(start + 1000).min(setup.records))?;
    }
    subject.sync()?;
    if closed {
        subject.close()?;
        return Ok(blocks_bytes(given.directory)? as f64 / setup.payload_bytes() as f64);
    }
    let ratio = blocks_bytes(given.directory)? as f64 / setup.payload_bytes() as f64;
    subject.close()?;
    Ok(ratio)
}

fn blocks_bytes(path: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            bytes += blocks_bytes(&entry.path())?;
        } else {
            bytes += entry.metadata()?.blocks() * 512;
        }
    }
    Ok(bytes)
}

/// Measures how much anonymous memory a scan and random reads leave in use, in MiB.
fn memory(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    let setup = given.existing();
    let before = anonymous_bytes()?;
    let subject = (kind.open)(&setup)?;
    subject.scan()?;
    let read = subject.read_all(&mut (0..200_000).map(|n| random_below(n, setup.records)));
    let after = anonymous_bytes()?;
    subject.close()?;
    // Ignore the error of a subject without random reads: its result is then the memory in use after the scan.
    drop(read);
    Ok(after.saturating_sub(before) as f64 / MIB as f64)
}

fn anonymous_bytes() -> Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
    Ok(kib.context("no RssAnon")?.trim().parse::<u64>()? << 10)
}

/// Rereads a directory's files until a pass needs no disk access. One pass over a large log may not cache all of it,
/// because some virtual machines reclaim pages that were unused for a minute.
fn warm(path: &Path) -> Result<()> {
    const PASSES_MAX: usize = 6;
    let read_from_disk = || -> Option<String> {
        let counts = fs::read_to_string("/proc/self/io").ok()?;
        let line = counts.lines().find(|line| line.starts_with("read_bytes"));
        line.map(str::to_owned)
    };
    for _ in 0..PASSES_MAX {
        let before = read_from_disk();
        read_files(path)?;
        if read_from_disk() == before {
            break;
        }
    }
    Ok(())
}

fn read_files(path: &Path) -> Result<()> {
    for entry in fs::read_dir(path)? {
        let path = entry?.path();
        if path.is_dir() {
            read_files(&path)?;
        } else {
            std::io::copy(&mut fs::File::open(path)?, &mut std::io::sink())?;
        }
    }
    Ok(())
}

/// Divides a workload into ranges of records. Ends when the time is over or all records are done.
struct Stage {
    least: Duration,
    most: u64,
    step: u64,
    done: u64,
    started: Instant,
}

impl Stage {
    fn new(given: &Given<'_>, most: u64, step: u64) -> Result<Self> {
        if most == 0 {
            bail!("nothing to do");
        }
        settle(given.directory)?;
        Ok(Self {
            least: given.least(),
            most,
            step,
            done: 0,
            started: Instant::now(),
        })
    }

    fn start(&mut self) {
        self.started = Instant::now();
    }

    fn next(&mut self) -> Option<std::ops::Range<u64>> {
        if self.done == self.most || self.started.elapsed() >= self.least {
            return None;
        }
        let start = self.done;
        self.done = (start + self.step).min(self.most);
        Some(start..self.done)
    }

    fn per_second(&self) -> f64 {
        self.done as f64 / self.started.elapsed().as_secs_f64()
    }
}
