//! Injects each possible disk fault, or a sample of them, into each step of a log's or a server's test run.

use std::{collections::HashMap, env, time::Instant};

use proglog_tests::seeds;
use serde::{Deserialize, Serialize};

use crate::{
    disk::{Counts, Failure, Fault, Operation},
    life::{Life, PLANTED_RECOVERY, RECOVERY, SMALL, STEADY},
    machine::{FileSystem, Machine},
    streams::ServerLife,
};

/// The number of faults that each test tries: with a log, with a steady load on it, and with a server.
const LOG_ROUNDS: usize = 25;
const STEADY_ROUNDS: usize = 8;
const SERVER_ROUNDS: usize = 3;

/// A fault, and the step in which it happens.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Case {
    step: usize,
    fault: Fault,
    seed: u64,
}

pub(crate) fn of_log(kind: FileSystem, native: bool) -> Result<(), String> {
    search(
        (kind, native, LOG_ROUNDS),
        |machine| Life::new(machine, native, SMALL, 0).count(),
        |machine, case| {
            Life::new(machine, native, SMALL, case.seed).live_with(case.fault, case.step)
        },
    )
}

pub(crate) fn of_steady_load(kind: FileSystem, native: bool) -> Result<(), String> {
    search(
        (kind, native, STEADY_ROUNDS),
        |machine| {
            // Fail only the flow's writes of files: `of_log` has the rest.
            let all = Life::new(machine, native, STEADY, 0).count()?;
            let writes = Operation::WriteFiles as usize;
            let mut counts = vec![Counts::default(); 2];
            counts[1][writes] = all[1][writes];
            Ok(counts)
        },
        |machine, case| {
            Life::new(machine, native, STEADY, case.seed).live_with(case.fault, case.step)
        },
    )
}

pub(crate) fn of_server(kind: FileSystem, native: bool) -> Result<(), String> {
    search(
        (kind, native, SERVER_ROUNDS),
        |machine| ServerLife::new(machine, native, 0).count(),
        |machine, case| {
            ServerLife::new(machine, native, case.seed).live_with(case.fault, case.step)
        },
    )
}

/// Needs Linux 6.1 or later on ext4: before that, recovery always copies.
pub(crate) fn of_recovery(kind: FileSystem, native: bool) -> Result<(), String> {
    let mut machine = Machine::new(kind)?;
    if Life::new(&mut machine, native, RECOVERY, 0).recover(0, None)? {
        return Err("the store was copied after a mere kill".to_owned());
    }
    for (appends, fault) in failed_writes() {
        Life::new(&mut machine, native, RECOVERY, appends).recover(appends, Some(fault))?;
    }
    Ok(())
}

pub(crate) fn of_planted_recovery(kind: FileSystem, native: bool) -> Result<(), String> {
    let mut machine = Machine::new(kind)?;
    Life::new(&mut machine, native, PLANTED_RECOVERY, 0).recover(0, None)?;
    for (appends, fault) in failed_writes() {
        let life = Life::new(&mut machine, native, PLANTED_RECOVERY, appends);
        if let Err(e) = life.recover(appends, Some(fault)) {
            println!("{kind:?}: caught: {}", e.lines().next().unwrap_or_default());
            return Ok(());
        }
    }
    Err("no loss was noticed".to_owned())
}

/// Returns faults of an append's first write, each with the number of appends before it.
fn failed_writes() -> impl Iterator<Item = (u64, Fault)> {
    let faults = [Failure::Once, Failure::Torn, Failure::NoSpace].map(|failure| Fault {
        operation: Operation::WriteFiles,
        after: 0,
        failure,
    });
    (0..6).flat_map(move |appends| faults.map(|fault| (appends, fault)))
}

/// Tries the faults in turn. Returns the error of the first run that fails.
fn search(
    (kind, native, rounds): (FileSystem, bool, usize),
    count: impl Fn(&mut Machine) -> Result<Vec<Counts>, String>,
    live: impl Fn(&mut Machine, &Case) -> Result<bool, String>,
) -> Result<(), String> {
    let began = Instant::now();
    let mut machine = Machine::new(kind)?;
    let mut cases = match env::var("PROGLOG_FAILING_DISK_CASE") {
        Ok(case) => vec![serde_json::from_str(&case).unwrap()],
        Err(_) => cases(&count(&mut machine)?),
    };
    let all = cases.len();
    cases.truncate(seeds::variable("FAILING_DISK", "ROUNDS").unwrap_or(rounds));
    let engine = if native { "native" } else { "wasm" };
    let (mut failures, mut reached) = (Vec::new(), 0);
    for case in &cases {
        match live(&mut machine, case) {
            Ok(has_failed) => reached += usize::from(has_failed),
            Err(e) => {
                let case = serde_json::to_string(case).unwrap();
                let what = e.lines().next().unwrap_or_default();
                eprintln!("{kind:?}, {engine}: {what}: PROGLOG_FAILING_DISK_CASE='{case}'");
                failures.push(e);
            }
        }
    }
    let (tried, failed) = (cases.len(), failures.len());
    let took = began.elapsed();
    println!(
        "{kind:?}, {engine}: {tried} of {all} faults, {reached} met the log, {failed} lose something, {took:?}"
    );
    failures.into_iter().next().map_or(Ok(()), Err)
}

/// Returns the faults of all steps, shuffled so that any prefix is a balanced sample: one fault for each combination of
/// step, operation and failure, then a second one for each, and so on.
fn cases(counts: &[Counts]) -> Vec<Case> {
    use Operation::{Flush, Read, WriteFiles, WriteTables};
    let mut rng = seeds::rng();
    let mut cases = Vec::new();
    for (step, counts) in counts.iter().enumerate() {
        for operation in [Read, WriteFiles, WriteTables, Flush] {
            for &failure in operation.failures() {
                cases.extend((0..counts[operation as usize]).map(|after| Case {
                    step,
                    fault: Fault {
                        operation,
                        after,
                        failure,
                    },
                    seed: rng.u64(..1 << 32),
                }));
            }
        }
    }
    rng.shuffle(&mut cases);
    let mut of_kind = HashMap::new();
    cases.sort_by_cached_key(|case| {
        let kind = (case.step, case.fault.operation, case.fault.failure);
        let before = of_kind.entry(kind).or_insert(0);
        *before += 1;
        *before
    });
    cases
}
