//! Runs a log through a series of steps, on a machine whose disk may fail in one of them.

use std::{os::unix::fs::MetadataExt, thread, time::Duration};

use fastrand::Rng;
use proglog_harness::wait_until;

use crate::{
    disk::{Counts, Fault},
    held::Held,
    machine::Machine,
    process::{Found, LogProcess, SMALL_SEGMENT_BYTES, Seen, Task},
};

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Opens the log, and creates it the first time.
    Open,
    /// Appends this number of records, and syncs each.
    Append(u64),
    /// Appends this number of records as a batch, and syncs the batch.
    AppendBatch(u64),
    /// Appends this number of records, then syncs them together.
    AppendThenSync(u64),
    /// Appends about 8 MB without a sync, slowly enough that the wasm engine's host writes them to the disk in the background.
    Flow,
    Compact,
    /// Removes about half of the records.
    TruncateBefore,
    /// Removes a few records.
    TruncateAfter,
    Close,
    /// Kills the process.
    Kill,
    /// Cuts the power, and starts the machine again.
    CutPower,
}

#[derive(Clone, Copy)]
pub(crate) struct Plan {
    steps: &'static [Step],
    segment_bytes: u64,
    trusts_cache: bool,
}

pub(crate) const SMALL: Plan = Plan {
    steps: &SMALL_STEPS,
    segment_bytes: SMALL_SEGMENT_BYTES,
    trusts_cache: false,
};
/// Most writes to the disk happen in the background, where no caller gets their errors.
pub(crate) const STEADY: Plan = Plan {
    steps: &[Step::Open, Step::Flow, Step::Kill],
    segment_bytes: 6 << 20,
    trusts_cache: false,
};
/// Stays in one segment, so that confirmed records precede those of a failed write.
pub(crate) const RECOVERY: Plan = Plan {
    steps: &[Step::Open, Step::Append(3)],
    ..STEADY
};
pub(crate) const PLANTED_RECOVERY: Plan = Plan {
    trusts_cache: true,
    ..RECOVERY
};

const SMALL_STEPS: [Step; 24] = [
    Step::Open,
    Step::Append(3),
    Step::AppendBatch(5),
    Step::AppendThenSync(4),
    Step::Append(12),
    Step::Close,
    Step::Open,
    Step::AppendBatch(3),
    Step::Kill,
    Step::Open,
    Step::AppendThenSync(8),
    Step::Compact,
    Step::Append(2),
    Step::TruncateAfter,
    Step::AppendBatch(4),
    Step::CutPower,
    Step::Open,
    Step::Append(4),
    Step::TruncateBefore,
    Step::AppendThenSync(12),
    Step::TruncateAfter,
    Step::Close,
    Step::Open,
    Step::Append(3),
];

/// The maximum number of tasks that may fail from one fault. Linux reports the error once for each file, at that file's
/// next sync, which can come after the log was reopened.
const FAILURES_MAX: usize = 5;

/// One test run: a log, its machine, and the records that the log must contain.
pub(crate) struct Life<'a> {
    machine: &'a mut Machine,
    process: Option<LogProcess>,
    native: bool,
    plan: Plan,
    held: Held,
    /// The number of the next record.
    number: u64,
    rng: Rng,
    /// How many tasks may still fail.
    failures_left: usize,
    /// Whether the fault has made an operation of the disk fail.
    has_failed: bool,
    /// The steps and tasks so far, with their results.
    history: Vec<String>,
}

impl<'a> Life<'a> {
    /// Starts the machine with an empty file system. `seed` decides the random choices, such as the last step.
    pub(crate) fn new(machine: &'a mut Machine, native: bool, plan: Plan, seed: u64) -> Self {
        machine.begin();
        Self {
            machine,
            process: None,
            native,
            plan,
            held: Held::default(),
            number: 0,
            rng: Rng::with_seed(seed),
            failures_left: 0,
            has_failed: false,
            history: Vec::new(),
        }
    }

    /// Runs all steps without a fault. Returns the disk operation counts of each step.
    pub(crate) fn count(mut self) -> Result<Vec<Counts>, String> {
        let mut counts = Vec::new();
        for &step in self.plan.steps {
            self.machine.disk.take_counts();
            self.step(step).map_err(|e| self.tell(&e))?;
            let counted = self.machine.disk.take_counts();
            // Inject no faults into `Kill` and `CutPower`: their disk operations do not come from the log.
            let is_of_log = !matches!(step, Step::Kill | Step::CutPower);
            counts.push(if is_of_log {
                counted
            } else {
                Counts::default()
            });
        }
        Ok(counts)
    }

    /// Injects `fault` in step `at`, and stops at a random step from there on. Returns whether the fault triggered.
    pub(crate) fn live_with(mut self, fault: Fault, at: usize) -> Result<bool, String> {
        self.live_and_end(fault, at).map_err(|e| self.tell(&e))?;
        Ok(self.has_failed)
    }

    fn live_and_end(&mut self, fault: Fault, at: usize) -> Result<(), String> {
        let steps = self.plan.steps;
        steps[..at].iter().try_for_each(|&step| self.step(step))?;
        self.history.push(format!("{fault:?}"));
        self.machine.fail(fault);
        self.failures_left = FAILURES_MAX;
        self.step(steps[at])?;
        self.heal();
        if !self.has_failed {
            self.failures_left = 0;
        }
        let end = self.rng.usize(at..steps.len());
        let mut rest = steps[at + 1..=end].iter();
        rest.try_for_each(|&step| self.step(step))?;

        self.history.push("The end".to_owned());
        if matches!(steps[end], Step::Close | Step::Kill | Step::CutPower) {
            self.open(None)?;
        }
        self.append(1, true)?;
        self.cut_power();
        self.failures_left = 0;
        self.native = self.rng.bool();
        self.open(None)?;
        self.perform(&Task::Verify)
    }

    /// Runs all steps and `appends` more appends. The next append meets `fault`, or else a kill before its sync. Cuts the
    /// power right after the recovery, so that no later write hides a loss. Returns whether the store was copied.
    pub(crate) fn recover(mut self, appends: u64, fault: Option<Fault>) -> Result<bool, String> {
        let store = self.machine.directory().join("0.store");
        let inode = || store.metadata().unwrap().ino();
        let mut run = || -> Result<bool, String> {
            self.plan
                .steps
                .iter()
                .try_for_each(|&step| self.step(step))?;
            self.step(Step::Append(appends))?;
            let before = inode();
            if let Some(fault) = fault {
                self.machine.fail(fault);
                self.failures_left = FAILURES_MAX;
                self.append(1, true)?;
                self.heal();
                self.failures_left = 0;
            } else {
                self.append(1, false)?;
                self.process = None;
                self.open(None)?;
            }
            let is_copied = inode() != before;
            self.cut_power();
            self.open(None).map(|()| is_copied)
        };
        run().map_err(|e| self.tell(&e))
    }

    /// Returns an error's message, followed by the history.
    fn tell(&self, e: &str) -> String {
        format!("{e}\n{}", self.history.join("\n"))
    }

    fn step(&mut self, step: Step) -> Result<(), String> {
        self.history.push(format!("{step:?}"));
        match step {
            Step::Open => self.open(None)?,
            Step::Append(records) => (0..records).try_for_each(|_| self.append(1, true))?,
            Step::AppendBatch(records) => self.append(records, true)?,
            Step::AppendThenSync(records) => {
                (0..records).try_for_each(|_| self.append(1, false))?;
                self.perform(&Task::Sync)?;
            }
            Step::Flow => {
                for _ in 0..36 {
                    self.append(64, false)?;
                    thread::sleep(Duration::from_millis(10));
                }
                wait_until("the disk is written to", || {
                    self.machine.disk.has_file_writes()
                });
            }
            Step::Compact => self.perform(&Task::Compact)?,
            Step::TruncateBefore => {
                let half = self.held.lowest().midpoint(self.held.next());
                self.perform(&Task::TruncateBefore(half))?;
            }
            Step::TruncateAfter => {
                let last = self.held.next().saturating_sub(5);
                self.perform(&Task::TruncateAfter(last.max(self.held.lowest())))?;
            }
            Step::Close => self.perform(&Task::Close)?,
            Step::Kill => self.process = None,
            Step::CutPower => self.cut_power(),
        }
        Ok(())
    }

    fn append(&mut self, records: u64, synced: bool) -> Result<(), String> {
        let numbers = (self.number..self.number + records).collect();
        self.number += records;
        self.perform(&Task::Append { numbers, synced })
    }

    /// Runs a task. If a disk fault makes it fail, reopens the log, in the same process or in a new one.
    fn perform(&mut self, task: &Task) -> Result<(), String> {
        match self.try_to(task) {
            Ok(seen) => self.held.after(task, &seen),
            Err(_) => {
                if self.machine.disk.keeps_failing_files() {
                    // Only the first opening is told of the earlier failure. The one after healing checks the log.
                    for _ in 0..2 {
                        let _ = self.try_to(&self.opening());
                    }
                }
                self.forgive()?;
                if self.rng.bool() {
                    self.process = None;
                }
                if !self.machine.takes_files() {
                    self.cut_power();
                }
                self.open(Some(task))
            }
        }
    }

    fn opening(&self) -> Task {
        let (directory, segment_bytes) = (self.machine.directory(), self.plan.segment_bytes);
        match self.plan.trusts_cache {
            true => Task::OpenTrusting {
                directory,
                segment_bytes,
            },
            false => Task::Open {
                directory,
                native: self.native,
                to_write: true,
                segment_bytes,
            },
        }
    }

    /// Opens the log, and checks what it holds. `stopped_in` is the task that was interrupted, if there was one.
    fn open(&mut self, stopped_in: Option<&Task>) -> Result<(), String> {
        loop {
            if let Ok(seen) = self.try_to(&self.opening()) {
                return self.held.after_stop(stopped_in, &seen);
            }
            self.forgive()?;
            if !self.machine.takes_files() {
                self.cut_power();
            }
        }
    }

    fn try_to(&mut self, task: &Task) -> Result<Seen, String> {
        let process = self.process.get_or_insert_with(LogProcess::start);
        let mut done = process.perform(task);
        self.history.push(match &done {
            Ok(seen) => format!("  {task:?}: {seen}"),
            Err(e) => format!("  {task:?}: {e}"),
        });
        let is_error = |found: &Found| matches!(found, Found::Error(_));
        if self.failures_left > 0
            && done
                .as_ref()
                .is_ok_and(|seen| seen.records.iter().any(is_error))
        {
            done = Err("some records cannot be read now".to_owned());
        }
        done
    }

    /// Clears the fault after a failed task. Returns an error if the process died, or if no fault explains the failure.
    fn forgive(&mut self) -> Result<(), String> {
        self.heal();
        if self.process.as_mut().is_some_and(LogProcess::was_ended) {
            return Err("the process has ended by itself".to_owned());
        }
        let left = self.failures_left.checked_sub(1);
        self.failures_left = left.ok_or("the task failed, but the disk did not")?;
        Ok(())
    }

    fn heal(&mut self) {
        self.has_failed |= self.machine.heal();
    }

    fn cut_power(&mut self) {
        self.process = None;
        self.machine.cut_power(&mut self.rng);
    }
}
