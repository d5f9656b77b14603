//! Runs many workloads, stops each at every file operation, and opens the log in the states that a kill or a power cut
//! may leave. The log must then hold every durable record, byte for byte. It may also hold a prefix of the later
//! records, in whole batches. Opening it a second time must change nothing, and appends must work.
//!
//! `PROGLOG_CRASH_ROUNDS` multiplies the number of workloads, and `PROGLOG_SEED` is the first seed. If a test
//! fails, it prints the command that repeats the failed case.
#![allow(
    clippy::cast_possible_truncation,
    reason = "test data of small numbers"
)]

mod check;
mod consumers;
mod held;
mod merging;
mod outbox;
mod sabotage;
mod search;
mod workload;

use std::{ops::Range, panic::catch_unwind, time::Instant};

use proglog::{
    Durability, Error, Log, Offset, Options,
    storage::{Access, Backend, BackendFile},
    testing::{Fault, FaultBackend},
};

use self::{
    sabotage::{Bug, Disk, Prepares},
    search::{Failure, Rules, Stats, search},
    workload::{COMPRESSING_SEEDS, Workload},
};

/// Returns the workloads for a range of seeds. Each test uses its own range.
fn seeds(of: Range<u64>) -> impl Iterator<Item = Workload> {
    let first = proglog_seeds::first();
    let rounds = proglog_seeds::variable("CRASH", "ROUNDS").unwrap_or(1);
    let more = (of.end - of.start) * rounds;
    (of.start..of.start + more).map(move |seed| Workload::Seeded(first + seed))
}

fn sound(rules: Rules, workloads: impl Iterator<Item = Workload>, states_min: u64) {
    let started = Instant::now();
    let stride = proglog_seeds::stride();
    let states_min = states_min / stride as u64;
    match search(workloads.step_by(stride), rules, Bug::None) {
        Ok(Stats {
            workloads,
            stops,
            states,
        }) => {
            println!(
                "{workloads} workloads, {stops} stops, {states} states in {:?}",
                started.elapsed()
            );
            assert!(states >= states_min, "{states} states are too few");
        }
        Err(failure) => panic!("{failure}"),
    }
}

#[test]
fn short_workloads_survive_every_stop() {
    sound(Rules::Unix, (0..=2).flat_map(Workload::short), 10_000);
}

#[test]
fn workloads_of_three_steps_survive_every_stop() {
    // One round tries every 17th workload, and 17 rounds try them all. The seed chooses the first.
    let rounds = proglog_seeds::variable("CRASH", "ROUNDS").unwrap_or(1_usize);
    let every = (17 / rounds.max(1)).max(1);
    let first = usize::try_from(proglog_seeds::first() % every as u64).unwrap();
    let workloads = Workload::short(3).skip(first).step_by(every);
    sound(Rules::Unix, workloads, 10_000);
}

#[test]
fn seeded_workloads_survive_every_stop() {
    sound(Rules::Unix, seeds(0..8), 10_000);
}

#[test]
fn other_seeded_workloads_survive_every_stop() {
    sound(Rules::Unix, seeds(1_000_000..1_000_008), 10_000);
}

#[test]
fn compressing_workloads_survive_every_stop() {
    let first = COMPRESSING_SEEDS;
    sound(Rules::Unix, seeds(first..first + 3), 5_000);
    sound(Rules::Windows, seeds(first + 4..first + 5), 1_000);
}

#[test]
fn workloads_survive_every_stop_under_the_rules_of_windows() {
    let short = Workload::short(2).filter(|it| it.may_replace_files());
    sound(
        Rules::Windows,
        short.chain(seeds(2_000_000..2_000_006)),
        10_000,
    );
}

#[test]
fn seeded_outboxes_deliver_each_event_once() {
    let seeds = proglog_seeds::take(12 * proglog_seeds::variable("CRASH", "ROUNDS").unwrap_or(1));
    let stops: u64 = seeds.map(outbox::search).sum();
    assert!(stops > 500, "{stops} stops are too few");
}

#[test]
fn seeded_consumers_skip_nothing() {
    let seeds = proglog_seeds::take(12 * proglog_seeds::variable("CRASH", "ROUNDS").unwrap_or(1));
    let stops: u64 = seeds.map(|seed| consumers::search(seed, None)).sum();
    println!("{stops} stops, each with 4 sequels");
    assert!(stops > 2000, "{stops} stops are too few");
}

#[test]
fn the_model_of_consumers_notices_every_planted_bug() {
    for bug in consumers::Planted::ALL {
        let is_found = |seed| catch_unwind(|| consumers::search(seed, Some(bug))).is_err();
        assert!((0..200).any(is_found), "{bug:?} was not found");
    }
}

/// Repeats a case that a failed search printed. Without its variables, checks that an example can be repeated.
#[test]
fn replay() {
    if let Err(what) = search::replay() {
        panic!("{what}");
    }
}

#[test]
fn the_search_finds_every_planted_bug() {
    for bug in Bug::ALL {
        let workloads = seeds(0..20).chain((1..=2).flat_map(Workload::short));
        match search(workloads, Rules::Unix, bug) {
            Ok(stats) => panic!("{bug:?} was not found in {stats:?}"),
            Err(Failure { states, case, .. }) => {
                println!("{bug:?} was found after {states} states: {case}");
            }
        }
    }
}

fn options() -> Options {
    Options::new()
        .segment_bytes_max(1500)
        .index_bytes_max(12 * 20)
}

#[test]
fn an_index_that_was_left_behind_vouches_for_nothing() -> Result<(), Error> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), options())?;
    log.append_batch(&[[1; 100]; 5])?;
    log.close()?;
    // Leave the files as they are after a power cut during a reset.
    disk.remove("0.store").unwrap();
    disk.sync_directory().unwrap();
    let log = Log::open_on(disk.clone(), options().durability(Durability::Written))?;
    log.append(&[2; 600])?;
    log.append(&[3; 600])?;
    for state in disk.power_cuts(256, 0) {
        let log = Log::open_on(state, options())?;
        assert!(log.verify()?.is_sound(), "{:?}", log.recovery_report());
        assert!(log.scan(..).all(|record| record.is_ok()));
    }
    Ok(())
}

/// An interrupted reset leaves an index without a store. The next process empties the index but is killed before the
/// sync, so a power cut may restore the old entries. Recovery must not take them as proof that new records were synced.
#[test]
fn an_index_that_was_emptied_by_a_killed_process_vouches_for_nothing() -> Result<(), Error> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), options())?;
    log.append_batch(&[[1; 100]; 5])?;
    log.close()?;
    disk.remove("0.store").unwrap();
    disk.sync_directory().unwrap();
    let index = disk.open("0.index", Access::Write).unwrap();
    index.set_len(0).unwrap();
    let disk = disk.killed();
    let log = Log::open_on(disk.clone(), options().durability(Durability::Written))?;
    log.append(&[2; 600])?;
    log.append(&[3; 600])?;
    for state in disk.power_cuts(256, 0) {
        let log = Log::open_on(state, options())?;
        assert!(log.verify()?.is_sound(), "{:?}", log.recovery_report());
        assert!(log.scan(..).all(|record| record.is_ok()));
    }
    Ok(())
}

/// A process is killed while truncating a batch for the second time. It has removed index entries of that batch, but
/// has not synced the index. Then power is cut during the next open.
#[test]
fn an_index_that_was_cut_by_a_killed_process_vouches_for_no_more() -> Result<(), Error> {
    let truncated_until = |stop| -> Result<_, Error> {
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), options())?;
        log.append_batch(&[[1; 100]; 4])?;
        log.truncate_after(Offset(1))?;
        disk.fail(disk.operations() + stop, Fault::Error);
        let truncated = log.truncate_after(Offset(0));
        Ok((truncated.is_ok(), disk.killed()))
    };
    let mut states = 0;
    for stop in 0.. {
        let (is_done, _) = truncated_until(stop)?;
        for stop_again in 0.. {
            let (_, disk) = truncated_until(stop)?;
            let failing = disk.operations() + stop_again / 2;
            let fault = [Fault::Error, Fault::Half][usize::from(stop_again % 2 == 1)];
            disk.fail(failing, fault);
            // Opening may succeed despite the injected fault.
            let is_open = Log::open_on(disk.clone(), options()).is_ok();
            let is_over = is_open && disk.operations() <= failing;
            for state in disk.power_cuts(64, stop_again) {
                let log = Log::open_on(state, options())?;
                let what = format!("{stop}, {stop_again}: {:?}", log.recovery_report());
                assert!(log.verify()?.is_sound(), "{what}");
                assert!(log.next_offset() <= Offset(2), "{what}");
                states += 1;
            }
            if is_over {
                break;
            }
        }
        if is_done {
            break;
        }
    }
    assert!(states > 100, "{states}");
    Ok(())
}

/// An index's sync fails on a full disk, and a truncation later relies on that index to keep the beginning of a batch.
#[test]
fn an_index_that_a_full_disk_failed_to_sync_is_written_again() -> Result<(), Error> {
    for stop in 0.. {
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), options())?;
        log.append("first")?;
        log.append_batch(&[[1; 100]; 4])?;
        let failing = disk.operations() + stop;
        disk.fail(failing, Fault::Full);
        let _ = log.close();
        if disk.operations() <= failing {
            assert!(stop > 0);
            break;
        }
        disk.heal();
        let log = Log::open_on(disk.clone(), options())?;
        log.truncate_after(Offset(2))?;
        for state in disk.power_cuts(64, 0) {
            let log = Log::open_on(state, options())?;
            assert_eq!(log.next_offset(), Offset(3), "stop {stop}");
        }
    }
    Ok(())
}

/// A thinly provisioned disk takes a write in place, and finds no space only at the sync.
#[test]
fn a_recovery_whose_sync_finds_no_space_confirms_nothing() -> Result<(), Error> {
    for stop in 0.. {
        let disk = Disk::new(FaultBackend::new(), Bug::None, Prepares::Unmapped);
        let log = Log::open_on(disk.clone(), options())?;
        log.append("first")?;
        log.append_with("second", Durability::Written)?;
        disk.kill(log);
        let files = &disk.inner;
        files.fail(files.operations(), Fault::Full);
        assert!(files.open("other", Access::Create).is_err());
        let failing = files.operations() + stop;
        files.fail(failing, Fault::Full);
        let opened = Log::open_on(disk.clone(), options());
        if let Ok(log) = &opened {
            for state in files.power_cuts(64, 0) {
                let next = Log::open_on(state, options())?.scan(..).flatten().count();
                assert_eq!(Offset(next as u64), log.durable_offset(), "stop {stop}");
            }
        }
        if files.operations() <= failing {
            assert!(opened.is_ok() && stop > 0);
            break;
        }
    }
    Ok(())
}

#[test]
fn a_failed_sync_poisons_until_the_log_is_opened_again() -> Result<(), Error> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), options())?;
    log.append("kept")?;
    disk.fail(disk.operations() + 1, Fault::Error);
    assert!(matches!(
        log.append("unknown"),
        Err(Error::Io { action: "sync", .. })
    ));
    assert!(matches!(log.append("refused"), Err(Error::Poisoned { .. })));
    assert!(matches!(log.sync(), Err(Error::Poisoned { .. })));
    assert_eq!(log.next_offset(), Offset(1));
    assert_eq!(log.read(Offset(0))?.value(), b"kept");
    assert!(matches!(log.close(), Err(Error::Poisoned { .. })));

    let log = Log::open_on(disk, options())?;
    assert_eq!(log.read(Offset(0))?.value(), b"kept");
    log.append("goes on")?;
    Ok(())
}

#[test]
fn a_full_disk_leaves_a_log_that_reads_and_can_be_truncated() -> Result<(), Error> {
    for full in [Fault::Full, Fault::Quota] {
        a_full_disk_leaves_a_log(full, Durability::Synced)?;
        // With this durability, the index has no entries yet. They are written when the log is opened again.
        a_full_disk_leaves_a_log(full, Durability::Written)?;
    }
    Ok(())
}

fn a_full_disk_leaves_a_log(full: Fault, durability: Durability) -> Result<(), Error> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), options().durability(durability))?;
    for n in 0..20 {
        log.append(&[n; 200])?;
    }
    disk.fail(disk.operations(), full);
    assert!(matches!(log.append(&[1; 200]), Err(Error::Io { .. })));
    assert_eq!(log.read(Offset(19))?.value(), [19; 200]);
    drop(log);

    // The disk is still full. The log can be opened, read and truncated.
    let log = Log::open_on(disk.clone(), options())?;
    assert_eq!(log.scan(..).count(), 20);
    log.truncate_before(Offset(15))?;
    disk.heal();
    assert_eq!(log.append("fits again")?, Offset(20));
    Ok(())
}
