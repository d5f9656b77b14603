//! Seeded runs of two joined servers, on a storage in memory that behaves like the one in PostgreSQL.
//!
//! Before each statement of a server, the other server may answer whole requests, the storage may lose its last
//! commits, and the server may be killed. The statement's answer may be lost. Only one thread runs at a time.
//!
//! | module | |
//! |---|---|
//! | [`database`], [`home`], [`catalog`], [`changes`], [`log`], [`writer`] | the storage |
//! | [`model`] | the requests, and the outcome of each if it runs alone |
//! | [`history`] | compares each commit and each answer with the model |
//! | [`run`] | chooses what happens |
//!
//! It has no retention, summaries, compaction, quotas or live readers. In a quarter of the seeds, statements take no time, as in a burst.

mod catalog;
mod changes;
mod database;
mod history;
mod home;
mod log;
mod model;
mod run;
mod writer;

use std::ops::Range;

use self::{
    database::Bug,
    run::{BURST_EVERY, Run, follower},
};
use super::{STEPS_DEFAULT, STEPS_PER_RUN, simulation::Checked, step_count};

/// A step takes about as long as this many steps of a single server.
const STEP_COST: u64 = 8;

fn seeds(first: u64, steps: u64) -> Range<u64> {
    first..first + steps.div_ceil(STEP_COST * STEPS_PER_RUN)
}

type Execute = fn(u64, Option<Bug>) -> (Checked, String);

fn check(seed: u64) {
    check_with(Run::execute, seed);
}

fn check_with(execute: Execute, seed: u64) {
    if let (Err(violation), trace) = execute(seed, None) {
        let (rule, detail) = (violation.rule, violation.detail);
        panic!("PROGLOG_SEED={seed}: {rule}{trace}\n{rule}: {detail}");
    }
}

#[test]
fn joined_servers_follow_their_model() {
    let first = proglog_seeds::first();
    seeds(first, step_count()).for_each(check);
}

#[test]
fn a_follower_of_changes_ends_with_the_streams_contents() {
    let first = proglog_seeds::first();
    let steps = step_count();
    seeds(first, steps / 2).for_each(|seed| check_with(Run::execute_followed, seed));
}

#[test]
fn planted_bugs_are_caught() {
    for (bug, rule) in [
        (Bug::AcceptsStaleVersion, history::UNASKED_CHANGE),
        (Bug::DeniesStoredChange, history::REPEATED_CHANGE),
        (Bug::KeepsEra, history::WRONG_READ),
        (Bug::KeepsLease, history::UNASKED_CHANGE),
        (Bug::IssuesNoLives, history::WRONG_READ),
        (Bug::HidesAppends, follower::WRONG_COPY),
        (Bug::KeepsCursor, follower::WRONG_COPY),
    ] {
        let execute: Execute = match rule {
            follower::WRONG_COPY => Run::execute_followed,
            _ => Run::execute,
        };
        let is_caught = |&seed: &u64| {
            let outcome = execute(seed, Some(bug)).0;
            outcome.is_err_and(|it| it.rule == rule)
        };
        let stride = if bug == Bug::IssuesNoLives {
            BURST_EVERY
        } else {
            1
        };
        let seed = (seeds(0, STEPS_DEFAULT).map(|it| it * stride)).find(is_caught);
        let seed = seed.unwrap_or_else(|| panic!("{bug:?} is not caught"));
        println!("{bug:?} is caught at seed {seed}: {rule}");
        // The seed must pass without the bug.
        check_with(execute, seed);
    }
}

#[test]
fn a_seed_decides_the_whole_run() {
    for seed in 0..10 {
        let [first, second] = [(); 2].map(|()| Run::execute(seed, None).1);
        let difference = first.lines().zip(second.lines()).find(|it| it.0 != it.1);
        assert!(first == second, "seed {seed}: {difference:#?}");
    }
}
