//! The workloads: steps that are applied to a log until it is stopped.

use std::{io::ErrorKind, time::Duration};

use proglog::{
    AppendOptions, Drafts, Durability, Error, Log, NewRecord, Offset, Options, Retention,
    maintain::Compaction, storage::MemoryBackend,
};

use crate::{
    held::{Held, Sent, Stopped},
    sabotage::{Disk, Prepares},
};

/// The number of steps in a seeded workload.
const STEPS: usize = 10;

/// Seeded workloads compress their segments from this seed on.
pub(crate) const COMPRESSING_SEEDS: u64 = 12 << 40;

/// The steps that short workloads consist of, in every combination.
pub(crate) const ALPHABET: [&str; 13] = [
    "small", "large", "batch", "huge", "sync", "before", "after", "reset", "reopen", "reserve",
    "skip", "compact", "redact",
];

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Append(Vec<Vec<u8>>),
    Sync,
    TruncateBefore(u64),
    TruncateAfter(u64),
    Reset,
    Reopen,
    Reserve(u64),
    SkipTo(u64),
    Compact,
    Redact(u64),
}

/// A workload. Its number or seed determines all steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    /// A sequence of `steps` steps. Each digit of `number`, in base `ALPHABET.len()`, is an index into [`ALPHABET`].
    Short {
        steps: u32,
        number: u64,
    },
    Seeded(u64),
}

impl Workload {
    /// Returns all short workloads with `steps` steps.
    pub(crate) fn short(steps: u32) -> impl Iterator<Item = Self> {
        (0..(ALPHABET.len() as u64).pow(steps)).map(move |number| Self::Short { steps, number })
    }

    pub(crate) fn may_replace_files(self) -> bool {
        let Self::Short { steps, number } = self else {
            return true;
        };
        let mut names = (1..steps).map(|at| ALPHABET[letter(number, at) as usize]);
        names.any(|it| ["after", "reset", "compact", "redact"].contains(&it))
    }

    /// Returns the disk's preallocation mode, which varies between workloads.
    pub(crate) fn prepares(self) -> Prepares {
        let number = match self {
            Self::Short { steps, number } => (0..steps).map(|at| letter(number, at)).sum(),
            // `options` uses the seed modulo 4. Divide the seed by 4 here, so that all combinations occur.
            Self::Seeded(seed) => seed / 4,
        };
        [Prepares::Nothing, Prepares::Mapped, Prepares::Unmapped][number as usize % 3]
    }

    /// Returns whether appends have a producer id, as they do in half of the workloads.
    fn has_producers(self) -> bool {
        match self {
            Self::Short { steps, number } => {
                let sum: u64 = (0..steps).map(|at| letter(number, at)).sum();
                sum / 2 % 2 == 1
            }
            Self::Seeded(seed) => seed / 8 % 2 == 1,
        }
    }

    pub(crate) fn options(self) -> Options {
        let segment_bytes_max = match self {
            Self::Short { .. } => 1800,
            // Segments can be smaller than some records, hold several records, or hold all of them.
            Self::Seeded(seed) => [600, 1500, 6000, 1 << 20][seed as usize % 4],
        };
        let retention = match self.retained_bytes() {
            Some(bytes_max) => Retention::new().bytes_max(bytes_max),
            None => Retention::new(),
        };
        Options::new()
            .segment_bytes_max(segment_bytes_max)
            .index_bytes_max(12 * 20)
            .retention(retention)
            .compress(matches!(self, Self::Seeded(COMPRESSING_SEEDS..)))
    }

    /// Returns the number of bytes that retention keeps, or `None` if it keeps all. Every third seeded workload uses
    /// retention.
    pub(crate) fn retained_bytes(self) -> Option<u64> {
        match self {
            Self::Seeded(seed) if seed % 3 == 2 => Some(4000),
            _ => None,
        }
    }

    fn steps(self) -> usize {
        match self {
            Self::Short { steps, .. } => steps as usize,
            Self::Seeded(_) => STEPS,
        }
    }

    fn step(self, at: usize, held: &Held, random: &mut Random) -> Step {
        match self {
            Self::Seeded(_) => random.step(held),
            Self::Short { number, .. } => {
                let letter = ALPHABET[letter(number, at as u32) as usize];
                let mut values = |lengths: &[u64]| {
                    Step::Append(lengths.iter().map(|&n| random.value(n, held)).collect())
                };
                match letter {
                    "small" => values(&[20]),
                    "large" => values(&[900]),
                    "batch" => values(&[300, 0, 500]),
                    "huge" => values(&[2500]),
                    "sync" => Step::Sync,
                    "before" => Step::TruncateBefore(held.next()),
                    "after" if held.values.is_empty() => Step::Sync,
                    // Keep about half of the records: two of three, and one of two.
                    "after" => {
                        Step::TruncateAfter(held.lowest + (held.values.len() as u64 - 1) / 2)
                    }
                    "reset" => Step::Reset,
                    "reserve" => Step::Reserve(4000),
                    // A gap of 3 offsets is written between the records. One of 30 offsets is too large for the index
                    // and gets a segment of its own.
                    "skip" => Step::SkipTo(held.next() + [3, 30][(number as usize + at) % 2]),
                    "compact" => Step::Compact,
                    "redact" => redact_near(held, number),
                    _ => Step::Reopen,
                }
            }
        }
    }

    /// Applies the steps to a log that holds `held`, until one fails or all are done, and then simulates `kill -9`.
    /// Returns an error if the log misbehaved before the kill.
    pub(crate) fn run(
        self,
        disk: &Disk,
        held: Held,
        durability: Durability,
    ) -> Result<Stopped, String> {
        let options = self.options().durability(durability);
        let mut random = Random(match self {
            Self::Seeded(seed) => seed,
            Self::Short { number, .. } => number,
        });
        let mut stopped = Stopped {
            durable: held.next(),
            held,
            in_step: Some(Step::Reopen),
            durability,
            sending: None,
            retained_bytes: self.retained_bytes(),
        };
        let Ok(mut log) = Log::open_on(disk.clone(), options.clone()) else {
            return Ok(stopped);
        };
        for at in 0..self.steps() {
            let step = self.step(at, &stopped.held, &mut random);
            stopped.in_step = Some(step.clone());
            stopped.sending = None;
            if let Step::Append(values) = &step {
                let sent = stopped.held.send(values);
                stopped.sending = self.has_producers().then_some(sent);
            }
            if let Step::Reopen = step {
                let closed = log.close();
                match closed.and_then(|()| Log::open_on(disk.clone(), options.clone())) {
                    Ok(opened) => log = opened,
                    Err(_) => return Ok(stopped),
                }
            } else if apply(&log, &step, stopped.sending.as_ref()).is_err() || disk.is_dead() {
                disk.kill(log);
                return Ok(stopped);
            }
            stopped
                .held
                .after(&step, stopped.sending.take(), &log, stopped.retained_bytes)?;
            stopped.durable = log.durable_offset().0;
            if stopped.durable < stopped.held.next()
                && (durability == Durability::Synced || matches!(step, Step::Sync))
            {
                return Err(format!("{step:?} left records that are not durable"));
            }
        }
        disk.kill(log);
        stopped.in_step = None;
        Ok(stopped)
    }
}

/// Returns a step that redacts the `n`th record, modulo the record count. Returns a sync if there are no records.
fn redact_near(held: &Held, n: u64) -> Step {
    let records = (held.lowest..).zip(&held.values);
    let records: Vec<u64> = records
        .filter_map(|(offset, value)| value.as_ref().map(|_| offset))
        .collect();
    match records.len() as u64 {
        0 => Step::Sync,
        count => Step::Redact(records[(n % count) as usize]),
    }
}

/// Returns which step a short workload has at position `at`, as an index into [`ALPHABET`].
fn letter(number: u64, at: u32) -> u64 {
    let letters = ALPHABET.len() as u64;
    number / letters.pow(at) % letters
}

fn apply(log: &Log<Disk>, step: &Step, sending: Option<&Sent>) -> proglog::Result<()> {
    match step {
        Step::Append(_) if let Some(sending) = sending => sending.append(log).map(drop),
        Step::Append(values) => {
            let records = values.iter().map(|value| {
                NewRecord::new(value)
                    .key(key_of(value))
                    .timestamp_ms(5)
                    .appended_ms(5)
            });
            let records: Vec<_> = records.collect();
            let next = log.next_offset();
            if (next.0 + records.len() as u64) % 2 == 1 {
                return log.append_batch(records).map(drop);
            }
            let drafts = Drafts::new(&records, next, &Options::new())?;
            let mut bytes = vec![0; drafts.bytes() as usize];
            drafts.write(&mut bytes);
            match log.append_verbatim(&bytes, AppendOptions::new())? {
                Some(_) => Ok(()),
                None => log.append_batch(records).map(drop),
            }
        }
        Step::Sync => log.sync(),
        Step::TruncateBefore(offset) => log.truncate_before(Offset(*offset)),
        Step::TruncateAfter(offset) => log.truncate_after(Offset(*offset)),
        Step::Reset => log.reset(),
        Step::Reserve(bytes) => match log.reserve(*bytes) {
            // A full disk is not a failure of the log.
            Err(Error::Io { source, .. }) if source.kind() == ErrorKind::StorageFull => Ok(()),
            reserved => reserved,
        },
        Step::SkipTo(next) => log.skip_to(Offset(*next)),
        Step::Compact => {
            let compaction = Compaction::new().tombstones_kept(Duration::ZERO);
            let compacted = log.compact(&compaction)?;
            match compacted.left_alone.first() {
                // Compaction skips a segment if the disk is full or fails. Treat that as a failed step.
                Some(left) => Err(Error::InvalidArgument(format!("{left:?}"))),
                None => Ok(()),
            }
        }
        Step::Redact(offset) => log.redact(Offset(*offset)).map(drop),
        Step::Reopen => Ok(()),
    }
}

/// Returns the key of the record that has this value. An empty value deletes the key.
pub(crate) fn key_of(value: &[u8]) -> &'static [u8] {
    match value.first() {
        Some(first) if first % 3 == 0 => b"",
        Some(first) if first % 3 == 1 => b"other",
        _ => b"key",
    }
}

/// A small generator of random numbers. A seed always gives the same workload.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }

    fn step(&mut self, held: &Held) -> Step {
        match self.below(29) {
            0..14 => {
                let count = [1, 1, 2, 4][self.below(4) as usize];
                Step::Append((0..count).map(|_| self.sized_value(held)).collect())
            }
            14..16 => Step::Sync,
            16 | 17 => Step::TruncateBefore(held.lowest + self.below(held.values.len() as u64 + 1)),
            18..21 if !held.values.is_empty() => {
                Step::TruncateAfter(held.lowest + self.below(held.values.len() as u64))
            }
            21 => Step::Reset,
            22 => Step::Reserve(self.below(9000)),
            23 | 24 => Step::SkipTo(held.next() + [1, 3, 60][self.below(3) as usize]),
            25 | 26 => Step::Compact,
            27 => redact_near(held, self.below(100)),
            _ => Step::Reopen,
        }
    }

    fn sized_value(&mut self, held: &Held) -> Vec<u8> {
        // Values can be empty, fit into one sector, or cover several sectors, even large ones. Long values are rare.
        let below = [1, 40, 700, 700, 700, 3000, 3000, 9000][self.below(8) as usize];
        let length = self.below(below);
        self.value(length, held)
    }

    fn value(&mut self, length: u64, held: &Held) -> Vec<u8> {
        let first = self.below(256);
        match self.below(12) {
            0 => vec![0; length as usize],
            1 if length > 60 => records_like_the_next(held.next() + 1, length),
            _ => (0..length).map(|i| (first + i) as u8).collect(),
        }
    }
}

/// Returns a value that consists of frames from another log. Their offsets start at `next`, so they could be the next
/// records of this log.
fn records_like_the_next(next: u64, length: u64) -> Vec<u8> {
    let files = MemoryBackend::new();
    let options = Options::new().initial_offset(next);
    let log = Log::open_on(files.clone(), options).expect("a log in memory");
    for _ in 0..length / 60 {
        log.append(
            NewRecord::new("never appended")
                .timestamp_ms(5)
                .appended_ms(5),
        )
        .expect("room");
    }
    log.close().expect("a log in memory");
    let mut value = files.get(&format!("{next}.store")).unwrap_or_default();
    value.resize(length as usize, 1);
    value
}
