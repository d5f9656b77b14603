//! Runs a few threads on one log under many schedules, which `shuttle` chooses. Run these tests with `make shuttle`.
//!
//! Threads can switch at each use of [`crate::sync`]. A schedule fails if a thread panics, or if all threads are
//! blocked, as after a lost wake-up. All atomics behave as `SeqCst`, so a memory ordering that is too weak is not found.

mod appends;
mod bursts;
mod subscriptions;
mod truncation;
mod workers;

use shuttle::{
    Config, FailurePersistence, MaxSteps, Runner,
    rand::{Rng, thread_rng},
    scheduler::PctScheduler,
};

use crate::{
    Clock, Durability, Error, Log, Offset, Options, Record, Result,
    storage::{Backend, fault::FaultBackend},
    sync::{simulated, thread},
};

/// The number of seeds for each test, unless `PROGLOG_SHUTTLE_ROUNDS` is set.
const ROUNDS: u64 = 8;
/// Schedules per seed that preempt threads only a few times, but for long (probabilistic concurrency testing).
const PCT_SCHEDULES: usize = 10;
/// Schedules per seed that preempt threads often.
const BURST_SCHEDULES: usize = 15;
/// An execution with more steps counts as a livelock.
const STEPS_MAX: usize = 200_000;

/// Runs a scenario under the schedules of all seeds.
fn explore(scenario: fn()) {
    proglog_seeds::for_each("SHUTTLE", ROUNDS, |rng| explore_seed(rng, scenario));
}

fn explore_seed(rng: &mut fastrand::Rng, scenario: fn()) {
    let mut config = Config::new();
    config.failure_persistence = FailurePersistence::None;
    config.max_steps = MaxSteps::FailAfter(STEPS_MAX);
    config.silence_warnings = true;
    let execution = move || {
        simulated::reset_clock();
        scenario();
    };
    let pct = PctScheduler::new_from_seed(rng.u64(..), rng.usize(2..=8), PCT_SCHEDULES);
    Runner::new(pct, config.clone()).run(execution);
    let bursts = bursts::Bursts::new(rng.fork(), BURST_SCHEDULES);
    Runner::new(bursts, config).run(execution);
}

/// Picks a value as a part of the schedule.
fn any<T: Copy>(values: &[T]) -> T {
    values[thread_rng().gen_range(0..values.len())]
}

fn any_durability() -> Durability {
    any(&[
        Durability::Synced,
        Durability::Written,
        Durability::Buffered,
    ])
}

/// Returns options with which a segment is full after this many records.
fn options(segment_records: u64) -> Options {
    const INDEX_ENTRY_BYTES: u64 = 12;
    Options::new()
        .index_bytes_max(segment_records * INDEX_ENTRY_BYTES)
        .segment_bytes_max(4096)
        .clock(Clock::custom(|| 1))
}

fn open(segment_records: u64) -> (Log<FaultBackend>, FaultBackend) {
    let disk = FaultBackend::new();
    (
        Log::open_on(disk.clone(), options(segment_records)).unwrap(),
        disk,
    )
}

/// Opens what a power cut at this moment would leave.
fn after_power_cut(disk: &FaultBackend) -> Log<FaultBackend> {
    Log::open_on(disk.power_cut(thread_rng().r#gen()), options(100)).unwrap()
}

/// Starts a thread with a clone of the log.
fn spawn<B: Backend + 'static, T: Send + 'static>(
    log: &Log<B>,
    work: impl FnOnce(Log<B>) -> T + Send + 'static,
) -> thread::JoinHandle<T>
where
    Log<B>: Send,
{
    let log = log.clone();
    thread::spawn(move || work(log))
}

fn value(record: Result<Record>) -> String {
    String::from_utf8(record.unwrap().value().to_vec()).unwrap()
}

fn values(records: impl Iterator<Item = Result<Record>>) -> Vec<String> {
    records.map(value).collect()
}

/// Asserts that the log has exactly the acknowledged records, and that the other appends found it closed.
fn assert_has_acknowledged<B: Backend>(log: &Log<B>, appends: &[(&str, Result<Offset>)]) {
    for (appended, result) in appends {
        match result {
            Ok(offset) => assert_eq!(value(log.read(*offset)), *appended),
            Err(e) => assert!(matches!(e, Error::Closed), "{e}"),
        }
    }
    let acknowledged = appends.iter().filter(|(_, result)| result.is_ok());
    assert_eq!(log.next_offset().0, acknowledged.count() as u64);
}
