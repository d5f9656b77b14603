//! Copies randomly damaged logs. A copy has the same next offset as the log, and reports the same records as lost.

use std::{collections::BTreeSet, fs, path::Path};

use fastrand::Rng;
use proglog::{Clock, Log, Offset, Options, maintain::Repair, report::Report};
use proglog_tests::{
    damage::{bases, damaged, files_in, memory_directory, written},
    seeds,
};

const ROUNDS: u64 = 200;

#[test]
fn a_copy_loses_what_the_log_loses_and_gives_no_offset_again() {
    let lost = std::cell::Cell::new(0);
    seeds::for_each("COPIES", ROUNDS, |rng| lost.set(lost.get() + round(rng)));
    assert!(lost.get() as u64 > ROUNDS, "{lost:?}");
}

#[test]
fn a_copy_keeps_a_record_that_only_a_damaged_entry_confirms() {
    let (directory, options) = (memory_directory(), Options::new().clock(Clock::NONE));
    let log = Log::open(directory.path(), options.clone()).unwrap();
    log.append("first").unwrap();
    log.append_batch(&[[1; 100]; 2]).unwrap();
    log.close().unwrap();
    // The batch's second record is torn, and has no entry. The entry of its first record points into the torn one.
    let files = files_in(directory.path());
    let store = &files["0.store"][..files["0.store"].len() - 10];
    let position = store.len() as u64 - 10;
    let index = [&files["0.index"][..12 + 4], &position.to_be_bytes()].concat();
    fs::write(directory.path().join("0.store"), store).unwrap();
    fs::write(directory.path().join("0.index"), index).unwrap();
    assert_eq!(check_copy(directory.path(), &options), 0);
    let log = Log::open_read_only(directory.path(), options).unwrap();
    assert_eq!(log.read(Offset(1)).unwrap().value(), [1; 100]);
}

fn round(rng: &mut Rng) -> usize {
    let root = memory_directory();
    let directory = root.path();
    let options = Options::new()
        .segment_bytes_max(rng.u64(150..1200))
        .clock(Clock::NONE);
    let (original, closed) = written(directory, &options, rng);
    damaged(directory, &original, rng);
    let files = files_in(directory);
    if bases(&files).is_empty() {
        return 0;
    }
    println!("closed: {closed}");
    check_copy(directory, &options)
}

/// Copies a damaged log, and repairs both. Returns the number of lost records.
fn check_copy(directory: &Path, options: &Options) -> usize {
    let root = memory_directory();
    let copy = root.path().join("copy");
    let reader = Log::open_read_only(directory, options.clone()).unwrap();
    let next = reader.next_offset();
    let found = reader.verify().unwrap();
    let what = format!("next {next}, {found:#?}");
    let offsets = reader.snapshot(&copy).unwrap();
    assert_eq!(offsets, reader.lowest_offset()..next, "{what}");
    let of_log = Log::plan_repair(directory, options.clone()).unwrap();

    // The copy has to stay the same when it is opened again.
    for _ in 0..2 {
        let log = Log::open(&copy, options.clone()).unwrap();
        assert_eq!(log.next_offset(), next, "{what}");
        assert_eq!(
            damaged_offsets(&log.verify().unwrap()),
            damaged_offsets(&found),
            "{what}"
        );
        log.close().unwrap();
    }
    let repair = Log::repair(&copy, options.clone()).unwrap();
    let mut lost = lost_offsets(&repair);
    let log = Log::open_read_only(&copy, options.clone()).unwrap();
    lost.extend(damaged_offsets(&log.verify().unwrap()));
    drop(log);
    assert_eq!(lost, lost_offsets(&of_log), "{what}");
    let in_place = Log::repair(directory, options.clone()).unwrap();
    assert_eq!(lost_offsets(&in_place), lost, "{what}");
    for directory in [copy.as_path(), directory] {
        let log = Log::open(directory, options.clone()).unwrap();
        assert_eq!(log.append("after").unwrap(), next, "{what}");
    }
    lost.len()
}

fn lost_offsets(repair: &Repair) -> BTreeSet<u64> {
    let lost = repair.lost.iter();
    lost.flat_map(|lost| lost.first.0..=lost.last.0).collect()
}

/// Returns the offsets of damaged records, and those in gaps marked as lost.
fn damaged_offsets(report: &Report) -> BTreeSet<u64> {
    let damage = report.damage().filter(|damage| !damage.bytes_only);
    let damaged = damage.flat_map(|damage| damage.first.0..=damage.last.0);
    let gaps = report.gaps().lost_stretches;
    let lost = gaps.iter().flat_map(|gap| gap.first.0..=gap.last.0);
    damaged.chain(lost).collect()
}
