//! A simulator of the server: seeded runs of requests and faults, through the real routes, against a model.
//!
//! | variable | |
//! |---|---|
//! | `PROGLOG_SIMULATOR_SEED` | the seed of the first run; each further run has the next |
//! | `PROGLOG_SIMULATOR_STEPS` | the steps of all runs together |
//!
//! A run that fails is shrunk, and printed as its requests and faults.
//!
//! | module | |
//! |---|---|
//! | [`log`], [`model`], [`clock`] | the model: what the server may answer, and what it holds afterwards |
//! | [`volume`], [`disk`], [`server`], [`client`], [`request`], [`warnings`] | the real server, on a disk that fails |
//! | [`simulation`], [`audit`], [`reading`], [`removals`], [`changes`] | compare the two |
//! | [`plan`], [`generate`], [`steps`], [`faults`], [`copies`], [`damage`], [`journal`], [`losses`], [`removed`], [`operator`] | choose what happens |
//! | [`cases`], [`expiry`] | sequences that the random runs do not reach |
//! | [`checks`] | runs of their own, with users and a backend |
//! | [`joined`] | runs of their own, with two servers that share a storage in memory |
//!
//! To add a feature, give it an [`Action`](plan::Action), a [`Change`](request::Change), and its outcomes in the model.

mod audit;
mod cases;
mod changes;
mod checks;
mod client;
mod clock;
mod copies;
mod damage;
mod disk;
mod expiry;
mod faults;
mod generate;
mod joined;
mod journal;
mod log;
mod losses;
mod model;
mod operator;
mod plan;
mod reading;
mod removals;
mod removed;
mod request;
mod server;
mod simulation;
mod steps;
mod volume;
mod warnings;

use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind},
};

use fastrand::Rng;

use self::{
    plan::Plan,
    simulation::{Checked, Simulation, Violation, violation},
    steps::Step,
};

const STEPS_DEFAULT: u64 = 100_000;
const STEPS_PER_RUN: u64 = 100;

#[derive(Clone)]
struct Run {
    seed: u64,
    plan: Plan,
    steps: Vec<Step>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut run = Self::without_operator(seed);
        (run.plan).draw_operator(&mut Rng::with_seed(seed.rotate_left(32) ^ 0x69));
        (run.plan).draw_catalog(&mut Rng::with_seed(seed.rotate_left(32) ^ 0x71));
        run
    }

    fn without_operator(seed: u64) -> Self {
        let mut run = Self::without_journal(seed);
        run.plan.draw_journal(&mut Rng::with_seed(!seed));
        run.plan
            .draw_replicas(&mut Rng::with_seed(seed.rotate_left(32) ^ 1));
        (run.plan).draw_removal(&mut Rng::with_seed(seed.rotate_left(32) ^ 0x46));
        run.plan.numbers_records = Rng::with_seed(seed.rotate_left(32) ^ 2).u8(..5) < 2;
        run
    }

    fn without_journal(seed: u64) -> Self {
        let mut random = Rng::with_seed(seed);
        let plan = Plan::new(&mut random);
        let step = |_| Step {
            seed: random.u64(..),
            has_fault: random.u8(..100) < plan.fault_percent,
        };
        let steps = (0..STEPS_PER_RUN).map(step).collect();
        Self { seed, plan, steps }
    }

    /// Returns the outcome, and the simulation as it is afterwards.
    fn execute(&self, traces: bool) -> (Checked, Simulation) {
        fastrand::seed(self.seed);
        let mut simulation = Simulation::new(self.plan.clone(), traces);
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            simulation.start()?;
            (self.steps.iter()).try_for_each(|&step| simulation.step(step))?;
            simulation.finish(self.seed)
        }));
        simulation.end_process();
        (
            outcome.unwrap_or_else(|_| violation("a panic", "")),
            simulation,
        )
    }

    /// Minimizes a failing run: removes each step and fault that is not needed to violate `rule`.
    fn shrink(&mut self, rule: &str) {
        let attempt = |run: &mut Self, change: &dyn Fn(&mut Vec<Step>)| {
            let mut shorter = run.clone();
            change(&mut shorter.steps);
            let still_fails = shorter.execute(false).0.is_err_and(|it| it.rule == rule);
            still_fails.then(|| *run = shorter).is_some()
        };
        for width in [32, 8].into_iter().chain([4, 3, 2, 1].repeat(5)) {
            for start in (0..self.steps.len()).step_by(width).rev() {
                attempt(self, &|steps| {
                    steps.drain(start..steps.len().min(start + width));
                });
            }
            for at in 0..self.steps.len() {
                if self.steps[at].has_fault {
                    attempt(self, &|steps| steps[at].has_fault = false);
                }
            }
        }
    }

    /// Shrinks a failed run, and describes the result.
    fn report(mut self, violation: Violation) -> String {
        self.shrink(&violation.rule);
        let (outcome, simulation) = self.execute(true);
        let Violation { rule, detail } = outcome.err().unwrap_or(violation);
        let (seed, trace) = (self.seed, simulation.trace.unwrap().join("\n  "));
        let Plan {
            format,
            segment_bytes,
            journal,
            ..
        } = self.plan;
        format!(
            "PROGLOG_SIMULATOR_SEED={seed}: {rule}\nwith streams of {format:?} in segments of {segment_bytes} bytes,\n\
             and {journal:?}:\n  {trace}\n{detail}"
        )
    }
}

fn variable(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().expect(name))
}

#[test]
fn the_server_follows_its_model() {
    let first = variable("PROGLOG_SIMULATOR_SEED", 0);
    let runs = variable("PROGLOG_SIMULATOR_STEPS", STEPS_DEFAULT).div_ceil(STEPS_PER_RUN);
    for run in (first..first + runs).map(Run::new) {
        if let (Err(violation), _) = run.execute(false) {
            panic!("{}", run.report(violation));
        }
    }
}

/// Regression seeds for rare bugs. They reproduce those bugs only while step generation is unchanged.
#[test]
fn rare_faults_stay_mended() {
    let seeds = [
        48_016_471, // A start needs a new segment on a full disk.
        48_033_541, // A redaction hides the cut of a followed file's record.
        48_038_057, // A flipped length hides a checksum.
        48_041_331, // A cut of the log at `/` forgets the producer of a damaged record.
        48_055_090, // A summary is served before it is durable.
        48_079_014, // The journal's twin is created where the server's directory was.
        48_087_636, // A new stream gets the life of a deleted one.
        50_018_935, // The same, if only the journal had the deleted one.
        50_037_457, // The journal brings compacted records back on a full disk.
        61_008_142, // A reader gets a failed append between its recovery and a closure.
        61_009_165, // The same, before a redaction.
        61_020_079, // A reader meets a removal just before a deletion.
        61_078_176, // A producer whose last record is damaged appends during a cut.
        61_087_821, // A failed append is removed before anybody has read it.
        83_064_971, // A redaction leaves a fork's damaged copy, and more damage follows that copy.
        83_067_839, // An index is lost after a failed sync, so later damage looks like a torn write.
        95_001_725, // A redaction that resumes after a crash cannot open a fork.
        95_033_654, // An owner is charged for effects that a checkpoint has dropped.
        95_067_216, // A power cut takes the spare inodes.
        96_018_159, // The disk fills twice before the server can reserve its spare space.
    ];
    let without_journal = [1_013_132, 1_028_000, 1_095_395].map(Run::without_journal);
    for run in without_journal
        .into_iter()
        .chain(seeds.map(Run::without_operator))
        // A stream is deleted a second time before the catalog knows its forks.
        .chain([Run::new(109_715_103)])
    {
        if let (Err(violation), _) = run.execute(false) {
            panic!("{}", run.report(violation));
        }
    }
}

#[test]
fn a_seed_decides_the_whole_run() {
    for run in (0..30).map(Run::new) {
        let [first, second] = [(); 2].map(|()| {
            let simulation = run.execute(false).1;
            (simulation.disk.volume().operations, simulation.number)
        });
        assert_eq!(first, second, "seed {}", run.seed);
    }
}
