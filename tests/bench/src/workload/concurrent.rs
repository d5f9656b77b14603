//! Workloads in which threads share one open log. The threads that are measured also do the warm-up, without a pause,
//! because the wasm engine adapts to the threads that call it.

use std::{
    iter,
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};

use super::{Given, MAPPED_AT_A_TIME, warm};
use crate::{
    runner::settle,
    stats::Spread,
    subject::{Kind, Promise, Setup},
    values::{Seen, Values, random_below},
};

pub const VALUE_BYTES: usize = 700;

/// Returns the number of records that are read. They fill proglog's first segment, and a part of the second.
pub fn read_records(value_bytes: usize) -> u64 {
    73_000_000 / (value_bytes as u64 + 30)
}

const APPEND_WARM_UP: Duration = Duration::from_millis(100);
const READ_WARM_UP: Duration = Duration::from_millis(300);

/// Measures synced appends of `records` records at a time, in records per second of all threads together.
pub fn append(kind: &Kind, given: &Given<'_>, threads: u64, records: u64) -> Result<f64> {
    let values = Values::new(VALUE_BYTES);
    let subject = (kind.open)(&given.setup(Promise::Synced, VALUE_BYTES, 0))?;
    settle(given.directory)?;
    let appends_per_second = run_threads(given, APPEND_WARM_UP, threads, |_, meter| {
        meter.operations(1).try_for_each(|n| match records {
            1 => subject.append_shared(values.value(n)),
            _ => subject.append_batch_shared(&values, n * records..(n + 1) * records),
        })
    })?;
    subject.close()?;
    Ok(appends_per_second * records as f64)
}

/// Measures random reads of a writable log, in records per second of all readers together. With `writer`, one more
/// thread makes synced appends.
pub fn read(kind: &Kind, given: &Given<'_>, readers: u64, writer: bool) -> Result<f64> {
    let setup = Setup {
        promise: Promise::Synced,
        ..given.existing()
    };
    let values = Values::new(setup.value_bytes);
    warm(given.directory)?;
    let subject = (kind.open)(&setup)?;
    let step = MAPPED_AT_A_TIME as usize / 2 / setup.value_bytes;
    subject.read_all(&mut (0..setup.records).step_by(step))?;
    settle(given.directory)?;
    let threads = readers + u64::from(writer);
    let per_second = run_threads(given, READ_WARM_UP, threads, |thread, meter| {
        if thread == readers {
            while Instant::now() < meter.period.end {
                subject.append_shared(values.value(0))?;
            }
            return Ok(());
        }
        let number = |n| random_below((thread << 40) + n, setup.records);
        let mut count = 0;
        let sum =
            subject.read_all(&mut meter.operations(16).map(number).inspect(|_| count += 1))?;
        let expected = (0..count).map(|n| values.fold_of(number(n)));
        let expected = expected.fold(0, u64::wrapping_add);
        ensure!(sum == expected, "a read returned other bytes");
        Ok(())
    })?;
    subject.close()?;
    Ok(per_second)
}

/// Measures the median time from the start of a synced append until a subscriber has the record, in milliseconds.
pub fn delivery(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    const WARM_UP_RECORDS: usize = 2;
    let records = WARM_UP_RECORDS as u64 + given.scaled(16);
    let values = Values::new(VALUE_BYTES);
    let subject = (kind.open)(&given.setup(Promise::Synced, VALUE_BYTES, 0))?;
    settle(given.directory)?;
    let (mut sent, mut received, mut seen) = (Vec::new(), Vec::new(), Seen::default());
    thread::scope(|scope| -> Result<()> {
        let subscriber = scope.spawn(|| {
            subject.follow(records, &mut |value| {
                received.push(Instant::now());
                seen.add(value);
            })
        });
        for n in 0..records {
            // A subscriber that polls backs off during a long pause. Vary it, so that appends and polls are not in step.
            thread::sleep(Duration::from_millis(40 + random_below(n, 60)));
            sent.push(Instant::now());
            subject.append_shared(values.value(n))?;
        }
        subscriber.join().ok().context("a thread panicked")?
    })?;
    subject.close()?;
    ensure!(seen == values.seen(records), "other bytes were delivered");
    let times_ms: Vec<f64> = iter::zip(sent, received)
        .skip(WARM_UP_RECORDS)
        .map(|(sent, received)| (received - sent).as_secs_f64() * 1e3)
        .collect();
    Ok(Spread::of(&times_ms).context("no deliveries")?.middle)
}

/// Calls `work` on each thread, with the thread's number. Returns the operations per second after the warm-up.
fn run_threads(
    given: &Given<'_>,
    warm_up: Duration,
    threads: u64,
    work: impl Fn(u64, &mut Meter) -> Result<()> + Sync,
) -> Result<f64> {
    let start = Instant::now() + warm_up;
    let run = &|thread| {
        let period = start..start + given.least();
        let mut meter = Meter { period, counted: 0 };
        work(thread, &mut meter).map(|()| meter.counted)
    };
    let counted = thread::scope(|scope| -> Result<u64> {
        let workers = Vec::from_iter((0..threads).map(|thread| scope.spawn(move || run(thread))));
        let results = workers.into_iter().map(|worker| worker.join().ok());
        results.map(|it| it.context("a thread panicked")?).sum()
    })?;
    Ok(counted as f64 / given.least().as_secs_f64())
}

/// Counts the operations that a thread begins in the measured period. All threads have the same period, so their
/// counts can be added even if one starves the others.
struct Meter {
    period: Range<Instant>,
    counted: u64,
}

impl Meter {
    /// Yields a number for each operation until the period ends. Reads the clock once every `step` operations.
    fn operations(&mut self, step: u64) -> impl Iterator<Item = u64> {
        let mut next_check = 0;
        (0..).take_while(move |&n| {
            if n < next_check {
                return true;
            }
            next_check += step;
            let now = Instant::now();
            if self.period.contains(&now) {
                self.counted += step;
            }
            now < self.period.end
        })
    }
}
