//! Consumers are created, read, committed and removed beside appends and truncations. Each workload is stopped at every
//! operation with each fault, and goes on after a kill or a power cut. A model checks that:
//!
//! * a consumer resumes at its last acknowledged commit, or where an interrupted call may have put it;
//! * it is told of each truncation below its offset, and the records that it has passed are otherwise unchanged;
//! * no cursor is ahead of the durable records;
//! * a queue or a shipment removes only what all consumers have committed.

use std::{collections::BTreeMap, io};

use fastrand::Rng;
use proglog::{
    Consumer, Durability, Error, Log, Next, Offset, Options, Result, Retention,
    testing::{Fault, FaultBackend},
};

use crate::outbox::{Limited, event_in};

const STEPS: usize = 24;
const NAMES: [&str; 3] = ["a", "b", "c"];
/// Space for the cursors, the margin that appends leave, and about ten events.
const SMALL_DISK_BYTES: u64 = 112 << 10;
const FAULTS: [Fault; 4] = [Fault::Half, Fault::Error, Fault::Full, Fault::After];

/// A broken rule, which the workload imitates to show that the model notices it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Planted {
    LostCommit,
    SkippedRecord,
    HiddenTruncation,
    EarlyRemoval,
}

impl Planted {
    pub(crate) const ALL: [Self; 4] = [
        Self::LostCommit,
        Self::SkippedRecord,
        Self::HiddenTruncation,
        Self::EarlyRemoval,
    ];
}

/// What a consumer has read.
#[derive(Clone, Debug, Default)]
struct Reading {
    passed: Offset,
    /// Below `passed` while a truncation must still be reported.
    next: Offset,
    events: BTreeMap<Offset, u64>,
}

impl Reading {
    fn move_to(&mut self, offset: Offset) {
        (self.passed, self.next) = (offset, offset);
        self.events.split_off(&offset);
    }

    fn truncated(mut self, next: Offset) -> Self {
        self.next = self.next.min(next);
        self
    }

    /// Returns whether the log still has the same events below `next`, apart from the oldest.
    fn agrees_with(&self, log: &Log<Limited>) -> bool {
        let mut kept = (self.events.range(..self.next)).filter(|it| *it.0 >= log.lowest_offset());
        kept.all(|(&at, &event)| log.read(at).is_ok_and(|it| event_in(it.value()) == event))
    }
}

/// The disk, and what the program knows. An event is a number, which rises with each.
#[derive(Clone)]
struct World {
    disk: FaultBackend,
    seed: u64,
    planted: Option<Planted>,
    taken: u64,
    /// Each state that the disk may have for each name. `None` means that there is no such consumer.
    stored: [Vec<Option<Reading>>; 3],
    /// Records below this offset may have been removed on purpose.
    given_up_below: Offset,
}

/// An open log, and its consumers that are in use.
struct Run<'a> {
    world: &'a mut World,
    log: Log<Limited>,
    in_use: [Option<(Consumer<Limited>, Reading)>; 3],
}

impl World {
    fn is_small(&self) -> bool {
        self.seed % 4 == 1
    }

    fn ships(&self) -> bool {
        self.seed.is_multiple_of(3)
    }

    fn open(&mut self) -> Result<Run<'_>> {
        let (options, bytes) = match self.is_small() {
            true => (Options::new(), SMALL_DISK_BYTES),
            false => (Options::new().segment_bytes_max(300), u64::MAX),
        };
        let retention = Retention::new().remove_consumed(!self.seed.is_multiple_of(4));
        let options = (options.retention(retention)).durability(Durability::Buffered);
        let log = Log::open_on(Limited(self.disk.clone(), bytes), options)?;
        self.given_up_below = self.given_up_below.min(log.next_offset());
        Ok(Run {
            world: self,
            log,
            in_use: Default::default(),
        })
    }

    /// Runs a workload until its first error. Leaves the disk as it was then, without a close.
    fn run(&mut self, seed: u64, steps: usize) -> Result<()> {
        let mut random = Rng::with_seed(seed);
        for _ in 0..2 {
            let mut run = self.open()?;
            let done = (0..steps / 2).try_for_each(|_| run.step(&mut random));
            if done.is_err() {
                run.world.disk = run.world.disk.killed();
                return done;
            }
            run.log.close()?;
        }
        Ok(())
    }

    /// Goes on in several ways in which a program may find its disk after a stop.
    fn check_each_sequel(&self, chance: u64) {
        let on = |disk| Self {
            disk,
            ..self.clone()
        };
        on(self.disk.killed()).check();
        on(self.disk.power_cut(2 * chance)).check();
        on(self.disk.power_cut(2 * chance + 1)).check();

        // The next process finds what the killed one had not synced, and then loses power.
        let (mut next, mut random) = (on(self.disk.killed()), Rng::with_seed(chance));
        let stop = next.disk.operations() + random.u64(..40);
        next.disk.fail(stop, random.choice(FAULTS).unwrap());
        let _stopped = next.run(chance, 4);
        next.disk = next.disk.power_cut(chance);
        next.check();
    }

    fn check(&mut self) {
        let is_small = self.is_small();
        let mut run = match self.open() {
            // After a failed sync, recovery needs space for a copy of the store, or else a restart.
            Err(Error::Io { action: "sync", .. }) if is_small => return,
            opened => opened.unwrap(),
        };
        run.check_cursors().unwrap();
        for who in 0..NAMES.len() {
            run.begin(who).unwrap();
        }
        // New records take the offsets of truncated ones.
        run.append(3, Durability::Written).unwrap();
        run.drain().unwrap();
        run.check_cursors().unwrap();
        assert!(run.log.consumers().unwrap().iter().all(|it| it.lag == 0));
    }
}

impl Run<'_> {
    fn step(&mut self, random: &mut Rng) -> Result<()> {
        let who = random.usize(..NAMES.len());
        let (lowest, next) = (self.log.lowest_offset(), self.log.next_offset());
        let within = Offset(random.u64(lowest.0..=next.0));
        match random.u8(..24) {
            0..7 => {
                let how = [
                    Durability::Synced,
                    Durability::Written,
                    Durability::Buffered,
                ][who];
                self.append(random.u64(1..4), how)?;
            }
            7..9 => self.read(who, random.usize(1..4))?,
            9..14 => {
                self.read(who, random.usize(..8))?;
                let committed = self.commit(who);
                // A program may go on after a failed commit.
                if random.bool() {
                    committed?;
                }
            }
            14 => self.in_use[who] = None,
            15 => {
                self.in_use[who] = None;
                self.world.stored[who].push(None);
                self.log.remove_consumer(NAMES[who])?;
                self.world.stored[who] = vec![None];
            }
            16..19 if within < next => {
                self.truncate(within.next(), |log| log.truncate_after(within))?;
            }
            19 => {
                self.world.given_up_below = next;
                self.truncate(Offset(0), Log::reset)?;
                self.world.given_up_below = Offset(0);
            }
            20 => {
                if self.world.planted != Some(Planted::EarlyRemoval) {
                    self.world.given_up_below = self.world.given_up_below.max(within);
                }
                self.log.truncate_before(within)?;
            }
            21 => self.log.enforce_retention()?,
            22 => self.drain()?,
            _ => self.ship()?,
        }
        self.check_cursors()
    }

    fn append(&mut self, count: u64, how: Durability) -> Result<()> {
        let events = self.world.taken..self.world.taken + count;
        self.world.taken = events.end;
        let digits = if self.world.is_small() { 6000 } else { 60 };
        let values = Vec::from_iter(events.map(|it| format!("{it:0digits$}")));
        match self.log.append_batch_with(&values, how) {
            Err(Error::Io { source, .. })
                if self.world.is_small() && source.kind() == io::ErrorKind::StorageFull =>
            {
                self.log.check_poisoned()?;
                self.drain()?;
                self.log.append_batch_with(&values, how).map(drop)
            }
            appended => appended.map(drop),
        }
    }

    /// Opens a consumer unless it is in use, and checks where it resumes.
    fn begin(&mut self, who: usize) -> Result<()> {
        if self.in_use[who].is_some() {
            return Ok(());
        }
        let (name, stored) = (NAMES[who], &mut self.world.stored[who]);
        let listed = self.log.consumers()?.into_iter().find(|it| it.name == name);
        let mut new = Reading::default();
        new.move_to(self.log.lowest_offset());
        let next = listed.as_ref().map_or(new.next, |it| it.offset);
        if listed.is_none() {
            let may_lack = stored.iter().any(Option::is_none);
            assert!(may_lack, "{name} is lost: {stored:?}");
            stored.push(Some(new.clone()));
        }
        let consumer = self.log.consumer(name)?;
        if listed.is_none() {
            *stored = vec![Some(new)];
        }
        let found = (next, consumer.offset());
        let mut states = stored.iter().flatten();
        let reading = states.find(|it| (it.next, it.passed) == found && it.agrees_with(&self.log));
        let reading = reading.unwrap_or_else(|| panic!("{name} is at {found:?}: {stored:?}"));
        self.in_use[who] = Some((consumer, reading.clone()));
        Ok(())
    }

    fn read(&mut self, who: usize, count_max: usize) -> Result<()> {
        self.begin(who)?;
        let (consumer, reading) = self.in_use[who].as_mut().unwrap();
        for _ in 0..count_max {
            let mut found = consumer.try_next();
            if matches!(
                (self.world.planted, &found),
                (Some(Planted::SkippedRecord), Ok(Next::Record(_)))
                    | (
                        Some(Planted::HiddenTruncation),
                        Err(Error::Truncated { .. })
                    )
            ) {
                found = consumer.try_next();
            }
            let is_notice = matches!(found, Err(Error::Truncated { .. }));
            let is_due = reading.next < reading.passed;
            assert_eq!(is_notice, is_due, "{found:?} after {reading:?}");
            match found {
                Ok(Next::Record(record)) => {
                    assert_eq!(record.offset(), reading.next);
                    reading.move_to(record.offset().next());
                    (reading.events).insert(record.offset(), event_in(record.value()));
                }
                Ok(_) => {
                    assert_eq!(reading.next, self.log.next_offset());
                    break;
                }
                Err(Error::Truncated { next, .. }) => {
                    assert_eq!(next, reading.next);
                    reading.move_to(next);
                }
                Err(Error::OffsetOutOfRange { lowest, .. }) => {
                    assert!(reading.next < lowest && lowest <= self.world.given_up_below);
                    reading.move_to(lowest);
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    fn commit(&mut self, who: usize) -> Result<()> {
        let (consumer, reading) = self.in_use[who].as_mut().unwrap();
        self.world.stored[who].push(Some(reading.clone()));
        if self.world.planted != Some(Planted::LostCommit) {
            consumer.commit()?;
        }
        self.world.stored[who] = vec![Some(reading.clone())];
        Ok(())
    }

    /// Lets all consumers read and commit everything. There is at least one afterwards.
    fn drain(&mut self) -> Result<()> {
        for who in 0..NAMES.len() {
            if who == 0 || self.world.stored[who].iter().any(Option::is_some) {
                self.read(who, usize::MAX)?;
                self.commit(who)?;
            }
        }
        self.ship()
    }

    fn ship(&self) -> Result<()> {
        if !self.world.ships() {
            return Ok(());
        }
        match self.log.ship_with(|_, _| Ok(())) {
            Err(Error::OffsetOutOfRange { lowest, .. }) => {
                assert!(lowest <= self.world.given_up_below);
                self.log.ship_with(|_, _| Ok(())).map(drop)
            }
            shipped => shipped.map(drop),
        }
    }

    fn truncate(&mut self, next: Offset, call: impl Fn(&Log<Limited>) -> Result<()>) -> Result<()> {
        let after =
            self.world.stored.clone().map(|states| {
                Vec::from_iter(states.into_iter().map(|it| Some(it?.truncated(next))))
            });
        for (states, after) in self.world.stored.iter_mut().zip(&after) {
            states.extend_from_slice(after);
        }
        call(&self.log)?;
        self.world.stored = after;
        for (_, reading) in self.in_use.iter_mut().flatten() {
            reading.next = reading.next.min(next);
        }
        Ok(())
    }

    fn check_cursors(&self) -> Result<()> {
        let (lowest, durable) = (self.log.lowest_offset(), self.log.durable_offset());
        for it in self.log.consumers()? {
            assert!(it.offset <= durable, "{it:?} is ahead of {durable}");
            assert!(
                lowest <= it.offset.max(self.world.given_up_below),
                "{it:?} has lost the records below {lowest}"
            );
        }
        Ok(())
    }
}

/// Returns the number of stops.
pub(crate) fn search(seed: u64, planted: Option<Planted>) -> u64 {
    let new = || World {
        disk: FaultBackend::new(),
        seed,
        planted,
        taken: 0,
        stored: NAMES.map(|_| vec![None]),
        given_up_below: Offset(0),
    };
    // The test's output is shown only if it fails. Its last line then names the case.
    println!("PROGLOG_SEED={seed}, no stop");
    let mut whole = new();
    whole.run(seed, STEPS).unwrap();
    whole.check_each_sequel(0);
    // A planted bug needs no fault.
    let operations = planted.map_or(whole.disk.operations(), |_| 0);
    let mut stops = 0;
    for stop in 0..operations {
        for fault in FAULTS {
            println!("PROGLOG_SEED={seed}, stop {stop}, {fault:?}");
            let mut world = new();
            world.disk.fail(stop, fault);
            let _stopped = world.run(seed, STEPS);
            stops += 1;
            world.check_each_sequel(stops);
        }
    }
    stops
}
