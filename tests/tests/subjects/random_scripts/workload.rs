//! Changes a log at random while scans, subscriptions, a read-only log, records and copies stay alive, and compares
//! them all with the model. A failed call may have taken effect: the model checks what is left, and continues from it.

use std::{collections::BTreeSet, num::NonZero, thread, time::Duration};

use fastrand::Rng;
use proglog::{Durability, Log, Offset, Options, Record, Retention, Verify};
use proglog_engine::{Engine, ErrorKind, Mode, Result};
use proglog_tests::{
    model::{Contents, Model},
    script::Session,
    subject::{Files, Subject},
    vector::{Number, Operation, RecordToAppend, Settings, kind_name},
};
use serde_json::json;

use super::{
    change::{Change, pick, random_offset},
    copy::LinkedCopy,
    cursor::{Cursors, Truncation},
    faults::Faults,
};

struct Workload<'a> {
    subject: &'a dyn Subject,
    faults: Faults,
    rng: &'a mut Rng,
    model: Model,
    options: Options,
    /// Whether to use scans and subscriptions. Without them, fewer segments are open when a change needs them.
    uses_cursors: bool,
    /// A failed call whose effect is not known yet. Meanwhile the model has the state after a successful call.
    failure: Option<Failure>,
    /// Every frame that was in the log at some time.
    history: BTreeSet<Vec<u8>>,
    /// Records that were read, each with a copy of its frame.
    held: Vec<(Record, Vec<u8>)>,
    copies: Vec<LinkedCopy>,
    /// The steps so far, which are printed if the test fails.
    trace: Vec<String>,
}

struct Failure {
    before: Contents,
    /// The offset below which nothing may be lost.
    durable: u64,
}

/// Runs one workload on a subject whose directory is empty.
pub(super) fn run(subject: &dyn Subject, faults: Faults, rng: &mut Rng) {
    let first = Settings {
        initial_offset: Some(Number(pick(
            rng,
            [0, 0, 0, 250, (1 << 32) - 3, (1 << 63) - (1 << 50)],
        ))),
        ..Settings::default()
    };
    let mut workload = Workload {
        subject,
        uses_cursors: rng.bool() || matches!(faults, Faults::None) && rng.bool(),
        faults,
        rng,
        model: Model::open(&Files::new(), first),
        options: first.options(),
        failure: None,
        history: BTreeSet::new(),
        held: Vec::new(),
        copies: Vec::new(),
        trace: Vec::new(),
    };
    workload.run();
}

impl Workload<'_> {
    fn run(&mut self) {
        self.choose_options();
        let mut log = self.open().expect("a new log opens");
        // A simulated disk supports no read-only log beside a writer.
        let written = self
            .options
            .clone()
            .durability(proglog::Durability::Written);
        let read_only = (!matches!(self.faults, Faults::Disk(_)))
            .then(|| self.subject.open(Mode::Read, written).unwrap());
        let mut reader = read_only.as_deref().map(Cursors::new);
        for _ in 0..4 {
            let mut writer = Cursors::new(&*log);
            for _ in 0..pick(self.rng, [3, 10, 30, 60]) {
                self.step(&mut writer, reader.as_mut());
                if self.failure.is_some() {
                    break;
                }
            }
            drop(writer);
            self.close(log);
            log = self.reopen(reader.as_mut());
        }
        self.check(&*log, "the reopened log");
        log.close().expect("the log closes");
        self.copies.iter().for_each(LinkedCopy::check);
        for (record, frame) in &self.held {
            assert_eq!(record.frame()[..], frame[..], "a held record has changed");
        }
    }

    fn step(&mut self, writer: &mut Cursors<'_>, reader: Option<&mut Cursors<'_>>) {
        let log = writer.log;
        match (self.rng.u8(0..40), reader, self.subject.path()) {
            (0..20, mut reader, _) => {
                let change = Change::random(self.rng, &self.model, log);
                if self.change(&change, writer, reader.as_deref_mut()) && self.rng.u8(0..4) > 0 {
                    self.append_after_failure(writer, reader);
                }
            }
            (20..26, Some(reader), _) => {
                self.trace.push("sync, and refresh the reader".into());
                log.sync().expect("a sync");
                reader.log.refresh().expect("a refresh");
                self.read(reader, "the refreshed reader");
            }
            (26, Some(reader), _) => self.read_without_refresh(reader.log),
            (20..23, None, _) => self.check_durable(log),
            (27, _, Some(path)) => {
                self.trace.push("sync, and take a snapshot".into());
                log.sync().expect("a sync");
                let copy = LinkedCopy::snapshot(path, &self.model.contents());
                self.copies.push(copy);
            }
            (28, ..) if !self.copies.is_empty() => {
                let number = self.rng.usize(..self.copies.len());
                self.trace.push(format!("change copy {number}"));
                self.copies[number].change(self.rng);
            }
            _ => self.read(writer, "the writer"),
        }
    }

    /// Checks that a log which continues after a failure keeps a new record, before other changes can hide a loss.
    fn append_after_failure(
        &mut self,
        writer: &mut Cursors<'_>,
        mut reader: Option<&mut Cursors<'_>>,
    ) {
        for operation in [Operation::Append(RecordToAppend::new("+")), Operation::Sync] {
            self.change(&Change::Do(operation), writer, reader.as_deref_mut());
            if self.failure.is_some() {
                return;
            }
        }
        self.check_durable(writer.log);
    }

    /// Makes a change, at times with a fault. Returns whether the change failed and left a usable log.
    fn change(
        &mut self,
        change: &Change,
        writer: &mut Cursors<'_>,
        mut reader: Option<&mut Cursors<'_>>,
    ) -> bool {
        let log = writer.log;
        self.trace.push(json!(change).to_string());
        let (before, generation) = (self.model.contents(), log.generation());
        let mut durable = log.durable_offset().unwrap().0;
        let (result, fault) = self.faults.during(self.rng, || change.perform(log));
        let has_failed = self.has_failed(&result, fault.as_deref());
        let lowest = (!has_failed).then(|| log.lowest_offset().unwrap().0);
        let expected = change.predict(&mut self.model, lowest);
        let after = self.model.contents();
        self.history.extend(after.frames.values().cloned());
        if change.truncates_the_end() {
            // An interrupted truncation may also remove the gap in which it was to end.
            let kept = after.frames.keys().last().map_or(0, |last| last + 1);
            let (next, truncation) = match has_failed {
                true => (kept, Truncation::Possible),
                false => (after.next, Truncation::Certain),
            };
            durable = durable.min(next);
            writer.truncated_to(next, truncation);
            if let Some(reader) = &mut reader {
                reader.truncated_to(next, Truncation::Possible);
            }
        }
        if has_failed {
            self.failure = Some(Failure { before, durable });
        } else {
            let got = result.as_ref().map_err(|error| kind_name(error.kind()));
            assert_eq!(got.cloned(), expected, "{result:?}");
            let durable = log.durable_offset().unwrap().0;
            let is_synced = matches!(change, Change::Do(Operation::Sync))
                || self.options.durability == Durability::Synced && after.next > before.next;
            assert!(
                !is_synced || durable == after.next,
                "durable only to {durable}"
            );
            // A call can succeed although the fault has poisoned the log.
            self.failure = fault.map(|_| Failure {
                before: after,
                durable,
            });
        }
        if let Some(failure) = &mut self.failure
            && accepts_changes(log)
        {
            if log.generation() == generation {
                // A log that continues without recovery may not even lose buffered records.
                failure.durable = u64::MAX;
            }
            self.resolve_failure(log, reader);
            writer.truncated_to(self.model.next(), Truncation::Certain);
        }
        has_failed && self.failure.is_none()
    }

    /// Returns whether a fault has made a call fail, and adds the fault to the trace.
    fn has_failed<T>(&mut self, result: &Result<T>, fault: Option<&str>) -> bool {
        let Some(fault) = fault else { return false };
        let error = result.as_ref().err();
        let outcome = error.map_or("no error".into(), ToString::to_string);
        self.trace.push(format!("  with {fault}: {outcome}"));
        error.is_some_and(|error| error.kind().leaves_outcome_unknown())
    }

    /// Finds out what a failed call has done. From here on, the log must keep to that.
    fn resolve_failure(&mut self, log: &dyn Engine, reader: Option<&mut Cursors<'_>>) {
        if let Some(Failure { before, durable }) = self.failure.take() {
            let found = Contents::of(log);
            self.trace.push(format!("  continue with {found:?}"));
            found.assert_between(&before, &self.model.contents(), durable);
            self.model.adopt(&found);
            if let Some(reader) = reader {
                reader.truncated_to(found.next, Truncation::Possible);
            }
        }
    }

    fn read(&mut self, cursors: &mut Cursors<'_>, who: &str) {
        let (offset, contents) = (random_offset(self.rng, &self.model), self.model.contents());
        if self.uses_cursors {
            let from = offset.clamp(contents.lowest, contents.next);
            self.trace
                .push(format!("step the cursors of {who}, or begin at {from}"));
            let scanned = cursors.step_scan(&contents, from);
            let delivered = cursors.step_subscription(&contents, from);
            for record in scanned.into_iter().chain(delivered) {
                let frame = record.frame().to_vec();
                self.held.push((record, frame));
            }
        }
        // Read everything only at times, because that opens all segments and can repair a stale view.
        match self.rng.u8(0..8) {
            0 => self.check(cursors.log, who),
            1..4 => {
                self.trace.push(format!("read {offset}"));
                let read = Operation::Read(Number(offset));
                let got = Session::perform_on(cursors.log, &read).map_err(|e| kind_name(e.kind()));
                assert_eq!(got, self.model.perform(&read), "a read of {who}");
            }
            _ => {}
        }
    }

    fn read_without_refresh(&mut self, reader: &dyn Engine) {
        let offset = Offset(random_offset(self.rng, &self.model));
        self.trace.push(format!("read {offset} without a refresh"));
        let found = reader.read(offset);
        let is_legal = match &found {
            Ok(record) => record.offset() == offset && self.history.contains(record.frame()),
            Err(error) => matches!(error.kind(), ErrorKind::Gap | ErrorKind::OffsetOutOfRange),
        };
        assert!(is_legal, "a read without a refresh: {found:?}");
    }

    fn check(&mut self, log: &dyn Engine, who: &str) {
        self.trace.push(format!("check {who}"));
        assert_eq!(
            Contents::of(log),
            self.model.contents(),
            "{who} (left) differs from the model"
        );
        let bases = Vec::from_iter(log.segments().unwrap().iter().map(|it| it.base.0));
        assert!(
            bases.is_sorted_by(|a, b| a < b),
            "the segments' bases must ascend: {bases:?}"
        );
        let report = log.verify().expect("a verification");
        assert!(report.is_sound(), "{who} is damaged: {report:?}");
    }

    /// Checks that another opening finds the records that the log calls durable. A simulated disk loses power first.
    fn check_durable(&mut self, log: &dyn Engine) {
        let (durable, options) = (log.durable_offset().unwrap().0, self.options.clone());
        self.trace.push(format!("check the files below {durable}"));
        let other: Box<dyn Engine> = match &self.faults {
            Faults::Disk(disk) => {
                Box::new(Log::open_on(disk.power_cut(self.rng.u64(..)), options).unwrap())
            }
            _ => self.subject.open(Mode::Read, options).unwrap(),
        };
        for (&offset, frame) in self.model.contents().frames.range(..durable) {
            let record = other.read(Offset(offset));
            let record = record.unwrap_or_else(|error| panic!("a synced record is lost: {error}"));
            assert_eq!(record.frame()[..], frame[..], "a synced record has changed");
        }
    }

    fn close(&mut self, log: Box<dyn Engine>) {
        self.trace.push("close".into());
        if self.failure.is_some() {
            // The log is poisoned, so closing may fail.
            _ = log.close();
            return;
        }
        let (before, durable) = (self.model.contents(), log.durable_offset().unwrap().0);
        let (result, fault) = self.faults.during(self.rng, || log.close());
        if self.has_failed(&result, fault.as_deref()) {
            self.failure = Some(Failure { before, durable });
            return;
        }
        result.expect("the log closes");
        if let Some(path) = self.subject.path()
            && cfg!(unix)
            && self.rng.bool()
        {
            self.trace.push("link all files".into());
            self.copies.push(LinkedCopy::link(path, &before));
        }
    }

    fn reopen(&mut self, reader: Option<&mut Cursors<'_>>) -> Box<dyn Engine> {
        self.choose_options();
        let log = loop {
            let (result, fault) = self.faults.during(&mut self.rng.fork(), || self.open());
            if !self.has_failed(&result, fault.as_deref()) {
                let log = result.expect("the log opens again");
                if fault.is_none() || accepts_changes(&*log) {
                    break log;
                }
            }
        };
        self.resolve_failure(&*log, reader);
        let offsets = log.lowest_offset().unwrap().0..log.next_offset().unwrap().0;
        let expected = self.model.lowest()..self.model.next();
        assert_eq!(offsets, expected, "reopening has changed the log's offsets");
        log
    }

    fn open(&self) -> Result<Box<dyn Engine>> {
        match &self.faults {
            Faults::Disk(disk) => Ok(Box::new(Log::open_on(disk.clone(), self.options.clone())?)),
            _ => self.subject.open(Mode::Write, self.options.clone()),
        }
    }

    /// Chooses the options for the next opening. Many are the lowest or highest legal value.
    fn choose_options(&mut self) {
        use Durability::{Buffered, Synced, Written};
        let rng = &mut *self.rng;
        let settings = Settings {
            segment_bytes_max: Some(pick(rng, [1, 200, 400, 1000, 6000, u64::MAX])),
            index_bytes_max: Some(pick(rng, [12, 77, 120, 1200, 1 << 20, u64::MAX])),
            record_bytes_max: Some(pick(rng, [300, 1 << 20, 1 << 30])),
            initial_offset: Some(self.options.initial_offset.into()),
        };
        self.model.perform(&Operation::Reopen(settings)).unwrap();
        let longest = Retention::new().bytes_max(u64::MAX).age_max(Duration::MAX);
        self.options = settings
            .options()
            .durability(pick(rng, [Synced, Written, Buffered]))
            .verify(pick(rng, [Verify::EveryRead, Verify::Once]))
            .retention(pick(rng, [Retention::new(), longest]))
            .open_segments_max(pick(rng, [NonZero::<u8>::MIN, NonZero::<u8>::MAX]))
            .prepare_bytes_max(pick(rng, [0, 1, 4096, u64::MAX]));
        // A timer could run into a fault that was meant for another call.
        if matches!(self.faults, Faults::None) && rng.u8(0..4) == 0 {
            self.options.sync_interval = Some(pick(rng, [Duration::ZERO, Duration::MAX]));
        }
        self.trace.push(format!("open with {:?}", self.options));
    }
}

impl Drop for Workload<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("the workload:\n{}", self.trace.join("\n"));
        }
    }
}

/// Returns whether a log is usable after a fault, by a change that does nothing. An engine that can reopen itself does.
fn accepts_changes(log: &dyn Engine) -> bool {
    let truncate_nothing = || log.truncate_after(log.next_offset()?);
    log.check().unwrap_or_else(truncate_nothing).is_ok()
}
