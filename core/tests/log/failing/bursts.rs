//! A randomized test with all features on, in which reads fail in bursts during every operation. An operation may then
//! fail, but once the disk is healthy again, nothing is missing, and no offset was given to a second record.

mod model;

use std::{cell::Cell, num::NonZero, time::Duration};

use fastrand::Rng;
use proglog::{
    Durability, Error, Log, NewRecord, Next, Offset, Options, Result, Retention,
    maintain::Compaction, storage::Backend, testing::FaultBackend,
};

use self::model::{CONSUMERS, Model, Slot};

const STEPS: usize = 60;

#[test]
fn nothing_is_missing_after_reads_have_failed() {
    let failures = Cell::new(0);
    proglog_seeds::for_each("BURST", 100, |random| {
        let mut run = Run::new(random.fork());
        (0..STEPS).for_each(|_| run.step().unwrap());
        run.check().unwrap();
        failures.set(failures.get() + run.failures);
    });
    assert!(failures.get() > 0, "no burst has reached an operation");
}

struct Run {
    random: Rng,
    options: Options,
    disk: FaultBackend,
    /// `None` while the log is closed.
    log: Option<Log<FaultBackend>>,
    reader: Option<Log<FaultBackend>>,
    destination: Log<FaultBackend>,
    model: Model,
    /// Numbers the values, and the producer's records.
    count: u64,
    failures: usize,
    steps: Vec<String>,
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.steps.join("\n"));
        }
    }
}

impl Run {
    fn new(mut random: Rng) -> Self {
        let bytes_max = [160 << 10, 16 << 20][random.usize(..2)];
        let retention = (Retention::new().bytes_max(bytes_max))
            .age_max(Duration::from_hours(24))
            .remove_consumed(true);
        let options = (Options::new().retention(retention))
            .segment_bytes_max([3000, 20_000][random.usize(..2)])
            .open_segments_max(NonZero::new(2).unwrap());
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), options.clone().compress(true)).unwrap();
        let destination = Log::open_on(FaultBackend::new(), Options::new()).unwrap();
        for name in CONSUMERS {
            log.consumer(name).unwrap();
        }
        log.ship_to(&destination).unwrap();
        Self {
            random,
            options,
            disk,
            log: Some(log),
            reader: None,
            destination,
            model: Model::new(bytes_max),
            count: 0,
            failures: 0,
            steps: Vec::new(),
        }
    }

    fn log(&self) -> Log<FaultBackend> {
        self.log.clone().unwrap()
    }

    fn step(&mut self) -> Result<()> {
        let log = self.log();
        let offset = Offset((self.random).u64(log.lowest_offset().0..=log.next_offset().0));
        let is_inside = offset < log.next_offset();
        match self.random.u8(..28) {
            0..7 => self.append()?,
            7..12 => self.restart(false)?,
            12..14 => self.restart(true)?,
            14..16 if is_inside => self.truncate_after(offset)?,
            16 if self.random.u8(..4) == 0 => {
                self.model.allow_removal_below(offset);
                self.until_done("truncate before", |it| it.truncate_before(offset))?;
            }
            17 if self.model.record(offset).is_some() => {
                self.model.allow_gap(offset);
                let redacted = self.attempt("redact", |it| it.redact(offset))?;
                assert!(redacted.is_none() || self.log().read(offset).is_err());
            }
            18 => {
                self.model.allow_compaction();
                self.attempt("compact", |it| it.compact(&Compaction::new()))?;
            }
            19 => {
                let next = Offset(log.next_offset().0 + [3, 5000][self.random.usize(..2)]);
                self.until_done("skip", |it| it.skip_to(next))?;
                self.model.skip_to(next);
            }
            20 => self.consume()?,
            21 => {
                self.model.allow_shipment();
                let destination = self.destination.clone();
                self.until_done("ship", |it| match it.ship_to(&destination) {
                    // It reports once that records were removed before their shipment.
                    Err(Error::OffsetOutOfRange { .. }) => it.ship_to(&destination),
                    shipped => shipped,
                })?;
                self.model.check_shipped(&self.destination)?;
            }
            22 => self.undo_compression()?,
            23 => drop(self.attempt("roll", Log::roll)?),
            24 => drop(self.attempt("enforce retention", Log::enforce_retention)?),
            25 => drop(self.attempt("verify", Log::verify)?),
            26 => self.read_beside()?,
            _ => drop(self.attempt("read", |it| {
                it.first_since(u64::MAX / 2)?;
                Ok(it.scan(..).count())
            })?),
        }
        self.model.check_offsets(&self.log());
        // Not always, because a check opens the segments and corrects their indexes.
        match self.random.u8(..4) {
            0 => self.check(),
            _ => Ok(()),
        }
    }

    fn check(&mut self) -> Result<()> {
        self.steps.push("check".into());
        let log = self.log();
        self.model.check_records(&log)?;
        self.model.check_consumers(&log)?;
        let report = log.verify()?;
        assert!(report.is_sound(), "{report:?}");
        Ok(())
    }

    /// Runs `call` on a failing disk. Returns `None` if it fails.
    fn in_burst<T>(&mut self, what: &str, call: impl FnOnce() -> Result<T>) -> Option<T> {
        let random = &mut self.random;
        let mut up_to_bits = |bits| {
            let bits = random.u32(..=bits);
            random.u64(..1 << bits)
        };
        let (after, reads) = (up_to_bits(7), 1 + up_to_bits(10));
        let bases = Model::bases(&self.disk);
        let prefix = match random.u8(..8) {
            0..4 => String::new(),
            4 => "proglog.".into(),
            5 => format!("{}.", bases[random.usize(..bases.len())]),
            _ => format!(
                "{}.",
                bases[bases.len().saturating_sub(random.usize(1..=2))]
            ),
        };
        let includes_metadata = random.u8(..4) == 0;
        let burst = (after, reads, &prefix, includes_metadata);
        self.steps.push(format!("{what}, {bases:?}, {burst:?}"));
        self.disk
            .fail_burst(after, reads, &prefix, includes_metadata);
        let result = call();
        self.disk.heal();
        if let Err(e) = &result {
            self.steps.push(format!("  failed: {e}"));
            self.failures += 1;
        }
        result.ok()
    }

    /// Calls the log on a failing disk, and opens it again if that has poisoned it.
    fn attempt<T>(
        &mut self,
        what: &str,
        call: impl FnOnce(&Log<FaultBackend>) -> Result<T>,
    ) -> Result<Option<T>> {
        let log = self.log();
        let result = self.in_burst(what, || call(&log));
        if matches!(log.append_batch([""; 0]), Err(Error::Poisoned { .. })) {
            self.steps.push("  poisoned".into());
            let _ = log.close();
            self.log = Some(Log::open_on(self.disk.clone(), self.drawn_options())?);
        }
        Ok(result)
    }

    /// Repeats a failed call on the healthy disk.
    fn until_done<T>(
        &mut self,
        what: &str,
        call: impl Fn(&Log<FaultBackend>) -> Result<T>,
    ) -> Result<T> {
        (self.attempt(what, &call)?).map_or_else(|| call(&self.log()), Ok)
    }

    fn drawn_options(&mut self) -> Options {
        self.options.clone().compress(self.random.u8(..4) > 0)
    }

    /// Appends a batch of a producer, and sometimes repeats it.
    fn append(&mut self) -> Result<()> {
        let first = self.count;
        self.count += self.random.u64(1..12);
        let slots = Vec::from_iter((first..self.count).map(|n| Slot::new(n, &mut self.random)));
        let durability = [Durability::Synced, Durability::Written][self.random.usize(..2)];
        let append = |log: &Log<FaultBackend>| {
            let records = (slots.iter().zip(first..))
                .map(|(it, n)| NewRecord::new(&it.value).key(&it.key).producer("sensor", n));
            log.append_batch_with(records, durability)
        };
        let offsets = self.until_done("append", append)?;
        assert_eq!(offsets.start, self.model.next_offset());
        self.model.append(&slots);
        if self.random.u8(..4) == 0 {
            self.restart(false)?;
            assert_eq!(self.until_done("retry", append)?, offsets);
        }
        Ok(())
    }

    fn restart(&mut self, repairs: bool) -> Result<()> {
        let log = self.log.take().unwrap();
        self.reader = None;
        if self.random.bool() {
            // Behind an empty segment, recovery has to find out whether the one before it was sealed.
            log.roll()?;
        }
        match self.random.u8(..3) {
            0 => drop(self.in_burst("close", || log.close())),
            1 => self.disk = self.disk.killed(),
            _ => {
                log.sync()?;
                self.disk = self.disk.power_cut(self.random.u64(..));
            }
        }
        let (disk, options) = (self.disk.clone(), self.drawn_options());
        if repairs {
            let repair = self.in_burst("repair", || Log::repair_on(disk.clone(), options.clone()));
            assert!(
                repair.as_ref().is_none_or(|it| it.lost.is_empty()),
                "{repair:?}"
            );
        }
        let open = || Log::open_on(disk.clone(), options.clone());
        if self.random.u8(..8) == 0 {
            self.open_copies(&options);
        }
        let opened = self.in_burst("open", open);
        self.log = Some(opened.map_or_else(open, Ok)?);
        Ok(())
    }

    /// Opens copies of the log in bursts of every short length, because much depends on the read at which one ends.
    fn open_copies(&mut self, options: &Options) {
        let bases = Model::bases(&self.disk);
        let prefix = format!("{}.", bases[bases.len().saturating_sub(2)]);
        let (compressed, mut ends) = (self.compressed_stores(), Vec::new());
        for reads in 1..40 {
            self.steps
                .push(format!("open a copy, {bases:?}, {reads} reads of {prefix}"));
            let copy = self.disk.killed();
            copy.fail_burst(0, reads, &prefix, false);
            let opened = Log::open_on(copy.clone(), options.clone().compress(false));
            copy.heal();
            for name in &compressed {
                assert_ne!(copy.get(name), Some(Vec::new()), "{name} is erased");
            }
            ends.extend(opened.map(|it| it.next_offset()));
            self.steps.pop();
        }
        assert!(ends.iter().all(|&it| it == self.model.next_offset()));
    }

    fn truncate_after(&mut self, offset: Offset) -> Result<()> {
        self.reader = None;
        let what = format!("truncate after {offset}");
        if self
            .attempt(&what, |it| it.truncate_after(offset))?
            .is_none()
        {
            // As after a crash, a truncation into a gap may have left the log ending before that gap.
            let log = self.log();
            self.model.allow_consumers_back_to(log.next_offset());
            log.skip_to(offset.next().max(log.next_offset()))?;
            log.truncate_after(offset)?;
        }
        self.model.truncate_to(offset.next());
        Ok(())
    }

    /// Commits some records, unless one of them fails.
    fn consume(&mut self) -> Result<()> {
        let (which, records) = (self.random.usize(..CONSUMERS.len()), self.random.u8(1..30));
        let mut reached = None;
        let committed = self.attempt("consume", |log| {
            let mut consumer = log.consumer(CONSUMERS[which])?;
            for _ in 0..records {
                match consumer.try_next() {
                    Ok(Next::Record(_)) => {}
                    Err(Error::Truncated { .. } | Error::OffsetOutOfRange { .. }) => {}
                    Ok(_) => break,
                    Err(e) => return Err(e),
                }
            }
            reached = Some(consumer.offset());
            consumer.commit()
        })?;
        if let Some(offset) = reached {
            self.model.commit(which, offset, committed.is_some());
        }
        Ok(())
    }

    fn compressed_stores(&self) -> Vec<String> {
        let mut names = self.disk.list().unwrap();
        names.retain(|it| {
            it.ends_with(".store") && self.disk.get(it).unwrap().starts_with(b"proglog")
        });
        names
    }

    fn undo_compression(&mut self) -> Result<()> {
        let undone = self.attempt("undo the compression", |it| it.decompress(&|_, _| ()))?;
        let is_marked = self.disk.get(proglog::format::FORMAT_FILE).is_some();
        let has_compressed = !self.compressed_stores().is_empty();
        assert!(!has_compressed || is_marked && undone.is_none());
        Ok(())
    }

    /// Opens or refreshes a read-only log, which must have all records after its next refresh.
    fn read_beside(&mut self) -> Result<()> {
        self.log().sync()?;
        let (disk, options) = (self.disk.clone(), self.options.clone());
        let open = || Log::open_read_only_on(disk.clone(), options.clone());
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => (self.in_burst("open a reader", open)).map_or_else(open, Ok)?,
        };
        self.in_burst("read beside the writer", || {
            reader.refresh().map(|()| reader.scan(..).count())
        });
        reader.refresh()?;
        self.model.check_offsets(&reader);
        self.model.check_records(&reader)?;
        self.reader = Some(reader);
        Ok(())
    }
}
