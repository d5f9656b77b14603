//! A randomized test in which several threads append, read, remove records and crash the guest.
//!
//! `PROGLOG_SEED` is the first seed. A seed determines each thread's calls, but not how the threads interleave.

mod history;

use std::num::NonZero;

use fastrand::Rng;
use proglog::{
    Durability::{Buffered, Synced, Written},
    Next,
};

use self::history::{Append, History, Read, Removal};
use super::{
    threads::{join, spawn},
    *,
};

const SEEDS: u64 = 3;
const THREADS: usize = 6;
const STEPS: usize = 100;

#[test]
fn concurrent_calls_agree_with_the_model() {
    let first = std::env::var("PROGLOG_SEED").map_or(0, |it| it.parse().unwrap());
    for seed in first..first + SEEDS {
        println!("PROGLOG_SEED={seed}");
        run(seed);
    }
}

fn run(seed: u64) {
    let (directory, history) = (directory(), Arc::new(History::default()));
    let options = Options::new()
        .segment_bytes_max(8 << 10 << (seed % 3 * 3))
        .open_segments_max(NonZero::new(2).unwrap());
    let log = Arc::new(writer(&directory, options.clone()));
    let mut rng = Rng::with_seed(seed);
    let mut start = |log: &Arc<WasmLog>, work: fn(&mut Caller<'_>)| {
        let (history, rng) = (Arc::clone(&history), rng.fork());
        spawn(log, move |log| {
            let history = &*history;
            work(&mut Caller { log, history, rng });
        })
    };
    let subscriber = start(&log, |it| it.subscribe());
    for caller in [(); THREADS].map(|()| start(&log, |it| (0..STEPS).for_each(|_| it.step()))) {
        join(caller);
    }
    // Closing reports the buffered records that a trap has lost.
    allow(log.close_anyway(), &[ErrorKind::Trapped]);
    join(subscriber);
    let traps = lock(&history.traps).len() as u64;
    // Each reopening passes through a read-only log.
    assert!(log.generation() <= 2 * traps, "the guest broke by itself");

    let log = Arc::new(writer(&directory, options));
    join(start(&log, |it| it.read_all()));
    history.check();
    assert!(log.verify().unwrap().is_sound());
}

struct Caller<'a> {
    log: &'a WasmLog,
    history: &'a History,
    rng: Rng,
}

impl Caller<'_> {
    fn step(&mut self) {
        let (log, end) = (self.log, self.log.next_offset().unwrap().0);
        let recent = end.saturating_sub(self.rng.u64(1..12));
        let any = self.rng.u64(..=end);
        match self.rng.u8(..100) {
            0 => {
                let began = self.history.tick();
                trap(log);
                lock(&self.history.traps).push(began..self.history.tick());
            }
            1..3 => self.remove(recent..recent + 1, |all| {
                log.redact(Offset(recent)).map(|_| all)
            }),
            3..5 => self.remove(recent + 1..u64::MAX, |all| {
                log.truncate_after(Offset(recent)).map(|()| all)
            }),
            5 => self.remove(0..any / 2, |all| {
                log.truncate_before(Offset(all.end))?;
                Ok(0..log.lowest_offset()?.0)
            }),
            6..16 => _ = runner(log).start_reader(Offset(recent)),
            16..50 => (recent..end + 2).chain([any]).for_each(|it| self.read(it)),
            _ => self.append(),
        }
    }

    fn append(&mut self) {
        let durability = [Buffered, Written, Synced, Synced][self.rng.usize(..4)];
        // The host encodes the large batches itself, unless they have a producer.
        let (count, bytes) = match self.rng.u8(..16) {
            0 => (3, 6000),
            1..4 => (3, 400),
            4..7 => (2, 40),
            _ => (1, 40),
        };
        let ids = Vec::from_iter((0..count).map(|_| self.history.tick()));
        let values = Vec::from_iter(ids.iter().map(|id| id.to_le_bytes().repeat(bytes / 8)));
        let producer = (self.rng.u8(..6) == 0).then(|| ids[0].to_string());
        let records = Vec::from_iter(values.iter().zip(0..).map(|(value, sequence)| {
            let record = NewRecord::new(value);
            producer
                .as_ref()
                .map_or(record, |id| record.producer(id, sequence))
        }));
        let began = self.history.tick();
        let appended = self.log.append_batch_with(&records, durability.into());
        let Some(offsets) = allow(appended, &[ErrorKind::Trapped]) else {
            return;
        };
        let durable = self.log.durable_offset().unwrap().0;
        let ended = self.history.tick();
        for (offset, id) in (offsets.start.0..).zip(ids) {
            let ticks = began..ended;
            lock(&self.history.appends).push(Append {
                ticks,
                offset,
                id,
                durability,
                durable,
            });
            self.read(offset);
        }
    }

    /// Runs `call`, which gets the requested offsets and returns those that it has removed.
    fn remove(&self, requested: Range<u64>, call: impl FnOnce(Range<u64>) -> Result<Range<u64>>) {
        let (began, first) = (self.history.tick(), requested.start);
        let errors = [
            ErrorKind::Trapped,
            ErrorKind::Gap,
            ErrorKind::OffsetOutOfRange,
        ];
        let removed = allow(call(requested.clone()), &errors).unwrap_or_default();
        let ticks = began..self.history.tick();
        lock(&self.history.removals).push(Removal {
            ticks,
            requested,
            removed,
        });
        self.read(first);
    }

    fn read(&self, offset: u64) {
        let (log, began) = (self.log, self.history.tick());
        // Ask the readers first, because `read` uses them only if the main guest is busy.
        let pooled = runner(log).read_pooled(0, Offset(offset));
        let missing = [ErrorKind::Gap, ErrorKind::OffsetOutOfRange];
        let record = pooled.or_else(|| allow(log.read(Offset(offset)), &missing));
        self.note_read(began, offset, record.as_ref());
    }

    fn read_all(&self) {
        let last = lock(&self.history.appends).iter().map(|it| it.offset).max();
        (0..=last.unwrap()).for_each(|offset| self.read(offset));
    }

    /// Follows the log until it is closed. An offset that the subscription skips counts as a read that found nothing.
    fn subscribe(&self) {
        let mut subscription = self.log.subscribe(Offset(0));
        loop {
            let (began, from) = (self.history.tick(), subscription.offset().0);
            let next = subscription.next_timeout(Duration::MAX);
            // A subscription fails if the log is closed before it has noticed a reopening.
            match allow(next, &[ErrorKind::OffsetOutOfRange, ErrorKind::Closed]) {
                Some(Next::Record(record)) => {
                    let offset = record.offset().0;
                    assert!(offset >= from, "record {offset} was delivered again");
                    (from..offset).for_each(|skipped| self.note_read(began, skipped, None));
                    self.note_read(began, offset, Some(&record));
                }
                Some(Next::NotYet) => panic!("the subscription stopped waiting"),
                Some(Next::Ended) => return,
                None => match allow(self.log.lowest_offset(), &[ErrorKind::Closed]) {
                    Some(lowest) => subscription.seek(lowest.max(Offset(from.saturating_sub(20)))),
                    None => return,
                },
            }
        }
    }

    fn note_read(&self, began: u64, offset: u64, record: Option<&Record>) {
        let ticks = began..self.history.tick();
        let id = record.map(|it| u64::from_le_bytes(*it.value().first_chunk().unwrap()));
        lock(&self.history.reads).push(Read { ticks, offset, id });
    }
}

/// Returns `None` for an error of one of these kinds, and panics for any other error.
#[track_caller]
fn allow<T>(result: Result<T>, kinds: &[ErrorKind]) -> Option<T> {
    match result {
        Err(error) if kinds.contains(&error.kind()) => None,
        result => Some(result.unwrap()),
    }
}
