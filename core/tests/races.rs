//! Several threads append to a log, read, truncate and follow it at the same time, on real files. Every record must be
//! read as it was written. `make tsan` runs these tests under ThreadSanitizer.
//!
//! `PROGLOG_RACES_SECONDS` sets how many seconds each test runs.
//!
//! The threads share only the log and relaxed atomics. A lock in the tests would synchronise the threads, and
//! ThreadSanitizer could no longer see where the log fails to do so.
#![cfg(not(target_family = "wasm"))]

use std::{
    collections::VecDeque,
    env,
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use proglog::{
    Clock, Durability, Error, Log, NewRecord, Next, Offset, Options, Record, Result, Subscription,
};

/// The number of seconds that each test runs by default.
const SECONDS: u64 = 1;
/// The segments are small, so that many are begun, sealed and removed.
const SEGMENT_BYTES_MAX: u64 = 256 << 10;
/// The number of records that a reader keeps, to check later that their bytes have not changed.
const HELD: usize = 64;

fn options() -> Options {
    Options::new()
        .segment_bytes_max(SEGMENT_BYTES_MAX)
        .sync_interval(Duration::from_millis(5))
        .clock(Clock::NONE)
}

fn deadline() -> Instant {
    let seconds = env::var("PROGLOG_RACES_SECONDS").ok();
    let seconds = seconds.map(|text| text.parse().expect("PROGLOG_RACES_SECONDS is a number"));
    Instant::now() + Duration::from_secs(seconds.unwrap_or(SECONDS))
}

/// Returns a self-checking value: `tag`, followed by a filler of length `bytes` that is derived from `tag`.
fn value(tag: u64, bytes: usize) -> Vec<u8> {
    let mut value = tag.to_be_bytes().to_vec();
    value.extend((0..bytes).map(|at| filler(tag, at)));
    value
}

fn filler(tag: u64, at: usize) -> u8 {
    tag.to_be_bytes()[at % 8] ^ at.to_le_bytes()[0]
}

/// Returns the tag of a record. Panics if the rest of its value does not match the tag.
fn tag(record: &Record) -> u64 {
    let (tag, rest) = record.value().split_first_chunk().expect("a value of ours");
    let tag = u64::from_be_bytes(*tag);
    let whole = rest
        .iter()
        .enumerate()
        .all(|(at, &byte)| byte == filler(tag, at));
    assert!(
        whole,
        "record {} of tag {tag} is not as it was written",
        record.offset()
    );
    tag
}

/// Counters that the threads of a test share.
#[derive(Default)]
struct Stress {
    tags: AtomicU64,
    /// The number of truncations that have started. `ended` counts those that are complete.
    begun: AtomicU64,
    ended: AtomicU64,
    reads: AtomicU64,
    followed: AtomicU64,
    appends: AtomicU64,
}

impl Stress {
    /// Returns the number of truncations so far, or `None` if one is running.
    fn undisturbed(&self) -> Option<u64> {
        let ended = self.ended.load(Relaxed);
        (self.begun.load(Relaxed) == ended).then_some(ended)
    }

    /// Runs `check`. If no truncation was running at any time during the call, also runs `expect` on the result.
    fn unless_truncated<T>(&self, check: impl FnOnce() -> T, expect: impl FnOnce(&T)) -> T {
        let before = self.undisturbed();
        let found = check();
        if before.is_some() && before == self.undisturbed() {
            expect(&found);
        }
        found
    }

    fn append(&self, log: &Log, random: &mut fastrand::Rng) {
        let durability = match random.u8(..16) {
            0 => Durability::Synced,
            1..6 => Durability::Written,
            _ => Durability::Buffered,
        };
        let count = if random.u8(..4) == 0 {
            random.u64(1..20)
        } else {
            1
        };
        let bytes = if random.u8(..64) == 0 {
            300_000
        } else {
            random.usize(..3000)
        };
        let tags = self.tags.fetch_add(count, Relaxed);
        let values: Vec<Vec<u8>> = (tags..tags + count).map(|tag| value(tag, bytes)).collect();
        let records = values.iter().map(NewRecord::new);
        let _appended = self.unless_truncated(
            || {
                let offsets = log
                    .append_batch_with(records, durability)
                    .expect("appended");
                let read = log.read(offsets.start);
                (offsets, read, log.durable_offset())
            },
            |(offsets, read, durable)| {
                let read = read.as_ref().expect("an appended record can be read");
                assert_eq!(tag(read), tags, "{offsets:?}");
                assert!(durability != Durability::Synced || *durable >= offsets.end);
            },
        );
        self.appends.fetch_add(count, Relaxed);
    }

    fn read(&self, log: &Log, random: &mut fastrand::Rng, held: &mut VecDeque<(u64, Record)>) {
        self.unless_truncated(
            || (log.next_offset(), log.next_offset()),
            |(before, after)| assert!(before <= after, "{before} was next, then {after}"),
        );
        self.unless_truncated(
            || (log.durable_offset(), log.next_offset()),
            |(durable, next)| assert!(durable <= next, "{durable} was durable, and {next} next"),
        );
        let (lowest, next) = (log.lowest_offset(), log.next_offset());
        let offset = match random.u8(..3) {
            0 => Offset(next.0.saturating_sub(1)),
            1 => lowest,
            _ => Offset(random.u64(lowest.0..=next.0.max(lowest.0))),
        };
        let records: Vec<Record> = match random.u8(..8) {
            0 => match log.scan(offset..).take(20).collect() {
                Err(Error::Truncated { .. }) => None,
                scanned => expect_found(scanned),
            },
            1 => expect_found(log.read_batch(offset, 64 << 10))
                .map(|frames| frames.map(|frame| frame.expect("a whole frame")).collect()),
            _ => expect_found(log.read(offset)).map(|record| vec![record]),
        }
        .unwrap_or_default();
        self.reads.fetch_add(records.len() as u64, Relaxed);
        held.extend(records.into_iter().map(|record| (tag(&record), record)));
        while held.len() > HELD {
            let (was, record) = held.pop_front().expect("more than enough records");
            assert_eq!(
                tag(&record),
                was,
                "the bytes of a record that was read have changed"
            );
        }
    }

    /// Reads the next record of `subscription`. If the log was truncated, continues at the offset in the error.
    fn follow(&self, subscription: &mut Subscription) {
        let expected = subscription.offset();
        match subscription.next_timeout(Duration::from_millis(5)) {
            Ok(Next::Record(record)) => {
                assert_eq!(record.offset(), expected);
                tag(&record);
                self.followed.fetch_add(1, Relaxed);
            }
            Ok(Next::NotYet) => {}
            Ok(Next::Ended) => panic!("the log is open"),
            Err(Error::OffsetOutOfRange { offset, lowest, .. }) => {
                assert!(offset == expected && lowest > expected);
                subscription.seek(lowest);
            }
            Err(Error::Truncated { offset, next }) => {
                assert!(offset == expected && next < expected);
                subscription.seek(next);
            }
            Err(e) => panic!("{e}"),
        }
    }

    fn truncate(&self, log: &Log, random: &mut fastrand::Rng) {
        let (lowest, next) = (log.lowest_offset(), log.next_offset());
        let offset = Offset(random.u64(lowest.0..=next.0.max(lowest.0)));
        self.begun.fetch_add(1, Relaxed);
        let truncated = match random.u8(..16) {
            0 => log.reset(),
            1..6 => log.truncate_after(Offset(next.0.saturating_sub(random.u64(1..200)))),
            _ => log.truncate_before(offset),
        };
        // Other threads append and truncate at the same time, so the offset may be outside the log by now.
        expect_found(truncated);
        self.ended.fetch_add(1, Relaxed);
    }
}

fn reserve(log: &Log, random: &mut fastrand::Rng) {
    let bytes = random.u64(..4 * SEGMENT_BYTES_MAX);
    log.reserve(bytes).expect("reserved");
}

/// Returns the result, or `None` if the offset is outside the log because of a truncation.
fn expect_found<T>(found: Result<T>) -> Option<T> {
    match found {
        Ok(found) => Some(found),
        Err(Error::OffsetOutOfRange { .. }) => None,
        Err(e) => panic!("{e}"),
    }
}

/// Checks that the log can be opened and that no record is missing or damaged.
fn expect_whole(path: &Path) {
    let log = Log::open(path, options()).expect("opened");
    assert!(
        log.recovery_report().is_sound(),
        "{:?}",
        log.recovery_report()
    );
    let expected = log.next_offset().since(log.lowest_offset());
    let records = log.scan(..).map(|record| tag(&record.expect("a record")));
    assert_eq!(records.count() as u64, expected);
}

#[test]
fn a_log_shared_by_many() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("log");
    let log = Log::open(&path, options()).expect("opened");
    let (stress, deadline) = (Stress::default(), deadline());
    // One slow sync can last until the deadline, so continue until a subscription has had a record.
    let overtime = || match stress.followed.load(Relaxed) {
        0 => Duration::from_secs(120),
        _ => Duration::ZERO,
    };
    let repeat = |seed: u64, act: &dyn Fn(&mut fastrand::Rng)| {
        let mut random = fastrand::Rng::with_seed(proglog_seeds::first() + seed);
        while Instant::now() < deadline + overtime() {
            act(&mut random);
        }
    };
    thread::scope(|threads| {
        let (log, stress, repeat) = (&log, &stress, &repeat);
        for seed in 0..2 {
            threads.spawn(move || repeat(seed, &|random| stress.append(log, random)));
        }
        for seed in 2..4 {
            threads.spawn(move || {
                let held = std::cell::RefCell::default();
                repeat(seed, &|random| {
                    stress.read(log, random, &mut held.borrow_mut());
                });
            });
        }
        for _ in 0..2 {
            let subscription = std::cell::RefCell::new(log.subscribe(Offset(0)));
            threads.spawn(move || repeat(0, &|_| stress.follow(&mut subscription.borrow_mut())));
        }
        threads.spawn(move || {
            repeat(5, &|random| {
                thread::sleep(Duration::from_millis(random.u64(..20)));
                reserve(log, random);
            });
        });
        threads.spawn(move || {
            repeat(4, &|random| {
                thread::sleep(Duration::from_millis(random.u64(..20)));
                match random.u8(..8) {
                    0 => log.sync().expect("synced"),
                    1 => drop(log.segments()),
                    2 => reserve(log, random),
                    _ => stress.truncate(log, random),
                }
            });
        });
    });
    println!(
        "{:?} appends, {:?} reads, {:?} followed, {:?} truncations",
        stress.appends, stress.reads, stress.followed, stress.ended
    );
    assert!(stress.followed.load(Relaxed) > 0);
    log.close().expect("closed");
    expect_whole(&path);
}

#[test]
fn synced_appends_of_many_threads() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("log");
    let log = Log::open(&path, options()).expect("opened");
    let (stress, deadline) = (Stress::default(), deadline());
    thread::scope(|threads| {
        let (log, stress) = (&log, &stress);
        // In a group commit, one thread publishes the records of all the others. The subscription must miss none.
        let mut subscription = log.subscribe(Offset(0));
        threads.spawn(move || {
            while Instant::now() < deadline {
                stress.follow(&mut subscription);
            }
        });
        for _ in 0..4 {
            threads.spawn(move || {
                while Instant::now() < deadline {
                    let own = stress.tags.fetch_add(1, Relaxed);
                    let offset = log.append(&value(own, 100)).expect("appended");
                    assert!(log.durable_offset() > offset);
                    assert_eq!(tag(&log.read(offset).expect("read")), own);
                }
            });
        }
    });
    let appended = stress.tags.load(Relaxed);
    println!("{appended} synced appends");
    assert_eq!(log.next_offset(), Offset(appended));
    log.close().expect("closed");
    expect_whole(&path);
}

/// A writer opens and closes the log again and again, which cuts off the space that it has prepared. At the same time,
/// two threads read the log in the same directory.
#[test]
fn a_follower_beside_a_writer() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("log");
    Log::open(&path, options())
        .expect("created")
        .close()
        .expect("closed");
    let (stress, stop, deadline) = (Stress::default(), AtomicBool::new(false), deadline());
    thread::scope(|threads| {
        let (stress, stop, path) = (&stress, &stop, &path);
        threads.spawn(move || {
            let mut random = proglog_seeds::rng();
            while Instant::now() < deadline {
                let log = Log::open(path, options()).expect("opened");
                for _ in 0..random.u8(..100) {
                    stress.append(&log, &mut random);
                    if random.u8(..32) == 0 {
                        reserve(&log, &mut random);
                    }
                }
                thread::sleep(Duration::from_micros(random.u64(..500)));
                log.close().expect("closed");
            }
            stop.store(true, Relaxed);
        });
        threads.spawn(move || {
            let log = Log::open_read_only(path, options()).expect("opened to read");
            let mut subscription = log.subscribe(Offset(0));
            while !stop.load(Relaxed) {
                stress.follow(&mut subscription);
            }
        });
        threads.spawn(move || {
            let mut seen = Offset(0);
            while !stop.load(Relaxed) {
                let log = Log::open_read_only(path, options()).expect("opened to read");
                for _ in 0..20 {
                    log.refresh().expect("refreshed");
                    let next = log.next_offset();
                    assert!(next >= seen, "{seen} was next, then {next}");
                    for record in log.scan(Offset(next.0.saturating_sub(10))..next) {
                        tag(&record.expect("a record"));
                        stress.reads.fetch_add(1, Relaxed);
                    }
                    seen = next;
                }
            }
        });
    });
    println!(
        "{:?} appends, {:?} reads, {:?} followed",
        stress.appends, stress.reads, stress.followed
    );
    expect_whole(&path);
}

/// A small append makes the worker thread map and zero-fill more of the file. A large append writes to the same region
/// concurrently.
#[test]
fn a_large_record_after_a_small_one() {
    let directory = tempfile::tempdir().expect("a directory");
    let options = Options::new().durability(Durability::Buffered);
    let log = Log::open(directory.path().join("log"), options).expect("opened");
    let deadline = deadline();
    let (small, large) = (value(0, 10), value(1, 1 << 20));
    while Instant::now() < deadline {
        let from = log.append(&small).expect("appended");
        log.append(&large).expect("appended");
        for (offset, value) in [(from, &small), (from.next(), &large)] {
            let read = log.read(offset).expect("an appended record can be read");
            assert!(read.value() == value, "record {offset}");
        }
        if from.0.is_multiple_of(512) {
            log.truncate_before(log.next_offset()).expect("truncated");
        }
    }
}

/// The log's next offset must never decrease, even while a full segment is sealed and a new one begins.
#[test]
fn the_end_never_goes_back() {
    let directory = tempfile::tempdir().expect("a directory");
    let options = options().durability(Durability::Written);
    let log = Log::open(directory.path().join("log"), options).expect("opened");
    let (stop, deadline) = (AtomicBool::new(false), deadline());
    thread::scope(|threads| {
        let (log, stop) = (&log, &stop);
        threads.spawn(move || {
            let value = value(0, 2_000);
            while !stop.load(Relaxed) {
                log.append(&value).expect("appended");
            }
        });
        let mut before = Offset(0);
        while Instant::now() < deadline {
            let next = log.next_offset();
            if next < before {
                stop.store(true, Relaxed);
            }
            assert!(next >= before, "{before} was next, then {next}");
            before = next;
        }
        stop.store(true, Relaxed);
    });
}

/// Sealing a segment cuts off the prepared space in its files. `Log::verify` reads them at the same time and must not
/// report damage.
#[test]
fn verified_beside_appends() {
    let directory = tempfile::tempdir().expect("a directory");
    let options = options()
        .durability(Durability::Written)
        .segment_bytes_max(1 << 20);
    let log = Log::open(directory.path().join("log"), options).expect("opened");
    let (stop, deadline) = (AtomicBool::new(false), deadline());
    thread::scope(|threads| {
        let (log, stop) = (&log, &stop);
        threads.spawn(move || {
            let value = value(0, 700);
            while !stop.load(Relaxed) {
                log.append(&value).expect("appended");
            }
        });
        while Instant::now() < deadline {
            let report = log.verify().expect("verified");
            assert!(report.is_sound(), "{report:?}");
            log.truncate_before(Offset(log.next_offset().0.saturating_sub(10_000)))
                .expect("truncated");
        }
        stop.store(true, Relaxed);
    });
}
