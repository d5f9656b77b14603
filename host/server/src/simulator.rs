//! A simulator of the server: seeded runs of requests and faults, through the real routes, against a model.
//!
//! | variable | |
//! |---|---|
//! | `PROGLOG_SEED` | the seed of the first run; each further run has the next |
//! | `PROGLOG_SIMULATOR_STEPS` | the steps of all runs together |
//!
//! A run that fails is shrunk, and printed as its requests and faults.
//!
//! | module | |
//! |---|---|
//! | [`log`], [`model`], [`clock`] | the model: what the server may answer, and what it holds afterwards |
//! | [`volume`], [`disk`], [`server`], [`client`], [`request`], [`warnings`] | the real server, on a disk that fails |
//! | [`simulation`], [`audit`], [`reading`], [`removals`], [`changes`] | compare the two |
//! | [`plan`], [`generate`], [`steps`], [`faults`], [`copies`], [`damage`], [`journal`], [`losses`], [`removed`], [`operator`], [`vanishing`] | choose what happens |
//! | [`cases`] | scripts: sequences that the random runs reach too rarely, or never |
//! | [`checks`] | runs of their own, with users and a backend |
//! | [`joined`] | runs of their own, with two servers that share a storage in memory |
//!
//! To add a feature, give it an [`Action`](plan::Action), a [`Change`](request::Change), and its outcomes in the model.
//!
//! # From a finding to a script
//!
//! Never keep a seed as a regression test: any change to the generator or to the server's disk operations gives it
//! another run. Instead, also if the model was wrong and the server right:
//!
//! 1. Write the steps of the shrunk run as a test in [`cases`], named after the rule that must hold.
//! 2. Aim a fault by its kind and directory, or try it everywhere with `at_each_operation`. Do not copy its number.
//! 3. Assert that the script reaches its situation, and see it fail without the fix.

mod audit;
mod cases;
mod changes;
mod checks;
mod client;
mod clock;
mod copies;
mod damage;
mod disk;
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
mod vanishing;
mod volume;
mod warnings;

use std::panic::{AssertUnwindSafe, catch_unwind};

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
        let (outcome, mut simulation) = self.execute(true);
        let Violation { rule, detail } = outcome.err().unwrap_or(violation);
        let (seed, trace) = (self.seed, simulation.trace.take().unwrap().join("\n  "));
        let Plan {
            format,
            segment_bytes,
            journal,
            ..
        } = self.plan;
        format!(
            "PROGLOG_SEED={seed}: {rule}\nwith streams of {format:?} in segments of {segment_bytes} bytes,\n\
             and {journal:?}:\n  {trace}\n{detail}"
        )
    }
}

/// Returns the number of steps of all runs together.
fn step_count() -> u64 {
    proglog_seeds::variable("SIMULATOR", "STEPS").unwrap_or(STEPS_DEFAULT)
}

#[test]
fn the_server_follows_its_model() {
    let first = proglog_seeds::first();
    let runs = step_count().div_ceil(STEPS_PER_RUN);
    for run in (first..first + runs).map(Run::new) {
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
