//! Stops workloads at every operation, and checks the states that a kill or a power cut may leave.

use std::{
    env, fmt,
    panic::{AssertUnwindSafe, catch_unwind},
};

use proglog::{
    Durability,
    testing::{Fault, FaultBackend},
};

use crate::{
    check::{How, check},
    held::{Held, Stopped},
    sabotage::{Bug, Disk},
    workload::Workload,
};

/// The sector sizes of older and newer disks.
const SECTOR_BYTES: [usize; 2] = [512, 4096];

const DURABILITIES: [Durability; 3] = [
    Durability::Synced,
    Durability::Written,
    Durability::Buffered,
];

const FAULTS: [Fault; 3] = [Fault::Half, Fault::Error, Fault::Full];

/// The system whose rules for open files the disk has.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rules {
    Unix,
    Windows,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stats {
    pub(crate) workloads: u64,
    pub(crate) stops: u64,
    pub(crate) states: u64,
}

impl std::ops::AddAssign for Stats {
    fn add_assign(&mut self, other: Self) {
        self.workloads += other.workloads;
        self.stops += other.stops;
        self.states += other.states;
    }
}

/// The first state that did not pass the checks.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) case: Case,
    what: String,
    /// The number of states that passed before this failure.
    pub(crate) states: u64,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n\nTo repeat this case:\n{}", self.what, self.case)
    }
}

/// One crash scenario: a workload, the operation at which it stops, and the resulting disk state to check.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Case {
    workload: Workload,
    rules: Rules,
    bug: Bug,
    durability: Durability,
    sector_bytes: usize,
    /// The number of the operation that fails.
    stop: u64,
    fault: Fault,
    state: State,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The log while the workload runs, before it is stopped.
    Run,
    Killed,
    PowerCut(usize),
}

/// Runs each workload with every durability and sector size, on a disk with this bug.
pub(crate) fn search(
    workloads: impl Iterator<Item = Workload>,
    rules: Rules,
    bug: Bug,
) -> Result<Stats, Failure> {
    let mut stats = Stats::default();
    for workload in workloads {
        for durability in DURABILITIES {
            for sector_bytes in SECTOR_BYTES {
                let case = Case {
                    workload,
                    rules,
                    bug,
                    durability,
                    sector_bytes,
                    stop: u64::MAX,
                    fault: Fault::Error,
                    state: State::Run,
                };
                let every_stop = case.every_stop(&mut stats);
                every_stop.map_err(|(case, what)| Failure {
                    case,
                    what,
                    states: stats.states,
                })?;
                stats.workloads += 1;
            }
        }
    }
    Ok(stats)
}

impl Case {
    fn every_stop(self, stats: &mut Stats) -> Result<(), (Self, String)> {
        let disk = self.disk();
        self.caught(|| self.run(&disk).map(drop))?;
        for stop in 0..=disk.inner.operations() {
            let faults = match self.workload {
                Workload::Short { .. } => &FAULTS[..1],
                Workload::Seeded(seed) => {
                    let fault = (seed + stop) as usize % FAULTS.len();
                    &FAULTS[fault..=fault]
                }
            };
            for &fault in faults {
                Self {
                    stop,
                    fault,
                    ..self
                }
                .every_state(stats)?;
            }
        }
        Ok(())
    }

    fn every_state(mut self, stats: &mut Stats) -> Result<(), (Self, String)> {
        let disk = self.disk();
        let mut stopped = None;
        self.caught(|| {
            stopped = Some(self.run(&disk)?);
            Ok(())
        })?;
        let Some(stopped) = stopped else {
            return Ok(());
        };
        stats.stops += 1;
        self.state = State::Killed;
        self.caught(|| {
            let chance = self.stop;
            check(&disk.killed(), self.workload, &stopped, How::Killed, chance)
        })?;
        stats.states += 1;
        for (number, state) in disk.power_cuts(self.states_max(), self.stop).enumerate() {
            self.state = State::PowerCut(number);
            let chance = self.stop + number as u64;
            self.caught(|| check(&state, self.workload, &stopped, How::PowerCut, chance))?;
            stats.states += 1;
        }
        Ok(())
    }

    fn disk(self) -> Disk {
        let inner = FaultBackend::with_sector_bytes(self.sector_bytes);
        let inner = match self.rules {
            Rules::Unix => inner,
            Rules::Windows => inner.with_windows_rules(),
        };
        inner.fail(self.stop, self.fault);
        Disk::new(inner, self.bug, self.workload.prepares())
    }

    fn run(self, disk: &Disk) -> Result<Stopped, String> {
        let mut stopped = self.workload.run(disk, Held::default(), self.durability)?;
        if matches!(self.fault, Fault::Full | Fault::Quota) {
            // This disk stays full even after a removal, so the log could not store the producers of those records.
            stopped.held.forget_removed();
        }
        Ok(stopped)
    }

    /// Returns the maximum number of states to check after a power cut.
    fn states_max(self) -> usize {
        match self.workload {
            Workload::Short { steps: ..=2, .. } => 64,
            Workload::Short { .. } => 4,
            Workload::Seeded(_) => 12,
        }
    }

    /// Runs `check`, and converts a panic into an error.
    fn caught(self, check: impl FnOnce() -> Result<(), String>) -> Result<(), (Self, String)> {
        let done = catch_unwind(AssertUnwindSafe(check)).unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(format!("panicked: {}", text.unwrap_or_default()))
        });
        done.map_err(|what| (self, what))
    }

    /// Runs the workload again and checks only the state of this case.
    fn again(self) -> Result<(), String> {
        let disk = self.disk();
        let stopped = self.run(&disk)?;
        println!("{stopped:?}");
        let (state, how, chance) = match self.state {
            State::Run => return Ok(()),
            State::Killed => (disk.killed(), How::Killed, self.stop),
            State::PowerCut(number) => {
                let state = disk.power_cuts(self.states_max(), self.stop).nth(number);
                let state = state.ok_or("the disk has no state with this number")?;
                (state, How::PowerCut, self.stop + number as u64)
            }
        };
        for (name, bytes) in state.files() {
            println!("{name} {}", bytes.len());
        }
        check(&state, self.workload, &stopped, how, chance)
    }
}

/// Formats the case as a command that replays it.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.workload {
            Workload::Seeded(seed) => write!(f, "PROGLOG_CRASH_WORKLOAD={seed}")?,
            Workload::Short { steps, number } => {
                write!(f, "PROGLOG_CRASH_WORKLOAD={steps}-{number}")?
            }
        }
        let Self {
            rules,
            durability,
            sector_bytes,
            stop,
            fault,
            ..
        } = self;
        write!(
            f,
            " PROGLOG_CRASH_CASE={rules:?}/{durability:?}/{sector_bytes}/{stop}/{fault:?}/"
        )?;
        match self.state {
            State::Run => write!(f, "run")?,
            State::Killed => write!(f, "killed")?,
            State::PowerCut(number) => write!(f, "{number}")?,
        }
        if self.bug != Bug::None {
            write!(f, " PROGLOG_CRASH_BUG={:?}", self.bug)?;
        }
        write!(
            f,
            " cargo test -p proglog --test crash -- --exact replay --nocapture"
        )
    }
}

/// Replays the case that is given by environment variables, or else an example.
pub(crate) fn replay() -> Result<(), String> {
    let seed = env::var("PROGLOG_CRASH_WORKLOAD").unwrap_or("0".into());
    let case = env::var("PROGLOG_CRASH_CASE").unwrap_or("Unix/Synced/512/20/Half/killed".into());
    let bug = env::var("PROGLOG_CRASH_BUG").unwrap_or_default();
    parse(&seed, &case, &bug)
        .ok_or_else(|| format!("{seed}, {case}, {bug} is not a valid case"))?
        .again()
}

fn parse(seed: &str, case: &str, bug: &str) -> Option<Case> {
    let workload = match seed.split_once('-') {
        Some((steps, number)) => Workload::Short {
            steps: steps.parse().ok()?,
            number: number.parse().ok()?,
        },
        None => Workload::Seeded(seed.parse().ok()?),
    };
    let mut parts = case.split('/');
    let mut part = || parts.next();
    Some(Case {
        workload,
        bug: named(Bug::ALL, bug).unwrap_or(Bug::None),
        rules: named([Rules::Unix, Rules::Windows], part()?)?,
        durability: named(DURABILITIES, part()?)?,
        sector_bytes: part()?.parse().ok()?,
        stop: part()?.parse().ok()?,
        fault: named(FAULTS, part()?)?,
        state: match part()? {
            "run" => State::Run,
            "killed" => State::Killed,
            number => State::PowerCut(number.parse().ok()?),
        },
    })
}

fn named<T: fmt::Debug>(all: impl IntoIterator<Item = T>, name: &str) -> Option<T> {
    all.into_iter().find(|one| format!("{one:?}") == name)
}
