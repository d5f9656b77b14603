//! Stops the merging of gaps at every file operation. Each offset must then read as before, and the next compaction must
//! reach the same files as one that was not stopped.

use proglog::{
    Error, Gap, GapCause, Log, Offset, Options,
    maintain::Compaction,
    storage::Backend,
    testing::{Fault, FaultBackend},
};

use super::sabotage::{Bug, Disk, Prepares};

/// The offsets of a segment. Their index entries take more than a block.
const OFFSETS: u64 = 350;

/// Each letter is a segment: all compacted (`c`), all redacted (`r`), or compacted except for its first (`f`) or last (`l`)
/// record, or both of those (`b`).
const LAYOUTS: [&str; 3] = ["ccc", "fcclc", "lrrcbf"];

fn options() -> Options {
    Options::new().index_bytes_max(OFFSETS * 12)
}

/// Returns why an offset was removed, or `None` if its record is there.
fn cause(layout: &str, offset: u64) -> Option<GapCause> {
    let segment = *layout.as_bytes().get((offset / OFFSETS) as usize)?;
    match (segment, offset % OFFSETS) {
        (b'f' | b'b', 0) => None,
        (b'l' | b'b', n) if n == OFFSETS - 1 => None,
        (b'r', _) => Some(GapCause::Redacted),
        _ => Some(GapCause::Compacted),
    }
}

fn end_of(layout: &str) -> u64 {
    layout.len() as u64 * OFFSETS
}

/// Returns a log whose gaps are not merged, as version 0.8.0 leaves it. Its last segment is empty.
fn unmerged(layout: &str, files: FaultBackend, compress: bool) -> Disk {
    let disk = Disk::new(files, Bug::None, Prepares::Nothing);
    let log = Log::open_on(disk.clone(), options().compress(compress)).unwrap();
    for _ in layout.bytes() {
        log.append_batch(["value"; OFFSETS as usize]).unwrap();
    }
    log.roll().unwrap();
    let gap = |n| Gap::of(Offset(n)..=Offset(n), cause(layout, n)?);
    let gaps = Vec::from_iter((0..end_of(layout)).filter_map(gap));
    log.apply_gaps(&gaps).unwrap();
    log.close().unwrap();
    disk
}

#[track_caller]
fn check(log: &Log<Disk>, layout: &str, case: &str) {
    let end = end_of(layout);
    let offsets = log.lowest_offset()..log.next_offset();
    assert_eq!(offsets, Offset(0)..Offset(end), "{case}");
    let near_borders = (0..end).filter(|n| (n + 2) % OFFSETS < 4);
    for offset in near_borders {
        match (log.read(Offset(offset)), cause(layout, offset)) {
            (Ok(record), None) if record.value() == b"value" => {}
            (Err(Error::Gap { cause, .. }), Some(expected)) if cause == expected => {}
            (found, _) => panic!("{case}: offset {offset} is {found:?}"),
        }
    }
    let scanned = log.scan(..).map(|it| it.expect(case).offset().0);
    let kept = (0..end).filter(|&n| cause(layout, n).is_none());
    assert!(scanned.eq(kept), "{case}");
    let report = log.verify().expect(case);
    let is_clean = report.is_sound() && report.torn_tails().count() == 0;
    assert!(is_clean, "{case}: {report:?}");
}

/// Checks the files that a stop has left, with a reader and a writer. Returns their names after another compaction.
fn recover(state: &Disk, layout: &str, case: &str) -> Vec<String> {
    let reader = Log::open_read_only_on(state.clone(), options()).expect(case);
    check(&reader, layout, case);
    let log = Log::open_on(state.clone(), options()).expect(case);
    check(&log, layout, case);
    log.compact(&Compaction::new()).expect(case);
    check(&log, layout, case);
    check(&reader, layout, case);
    let mut names = state.list().unwrap();
    names.sort();
    names
}

fn search(layout: &str, files: FaultBackend, compress: bool) -> u64 {
    let before = unmerged(layout, files, compress);
    let merged = recover(&before.killed(), layout, layout);
    assert!(merged.len() < before.list().unwrap().len(), "{merged:?}");
    let start = || {
        let disk = before.killed();
        let log = Log::open_on(disk.clone(), options()).unwrap();
        (disk.inner.operations(), disk, log)
    };
    for stop in 0.. {
        let case = format!("{layout}, compress {compress}, stop {stop}");
        let (first, disk, log) = start();
        disk.kill_at(first + stop);
        let _ = log.compact(&Compaction::new());
        if disk.inner.operations() < first + stop {
            return stop;
        }
        for state in disk.power_cuts(6, stop).chain([disk.killed()]) {
            assert_eq!(recover(&state, layout, &case), merged, "{case}");
        }
        for fault in [Fault::Error, Fault::After, Fault::Full] {
            let (case, (first, disk, log)) = (format!("{case}, {fault:?}"), start());
            disk.inner.fail(first + stop, fault);
            let _ = log.compact(&Compaction::new());
            disk.inner.heal();
            if log.check_poisoned().is_ok() {
                check(&log, layout, &case);
            }
            disk.kill(log);
            let state = disk.power_cut(stop);
            assert_eq!(recover(&state, layout, &case), merged, "{case}");
        }
    }
    unreachable!()
}

#[test]
fn merging_gaps_survives_every_stop() {
    for layout in LAYOUTS {
        assert!(search(layout, FaultBackend::new(), false) > 20);
    }
}

#[test]
fn merging_the_gaps_of_compressed_segments_survives_every_stop() {
    assert!(search("cccfccl", FaultBackend::new(), true) > 20);
}

#[test]
fn merging_gaps_survives_every_stop_under_the_rules_of_windows() {
    assert!(search(LAYOUTS[1], FaultBackend::new().with_windows_rules(), false) > 20);
}
