//! The snapshot of a single log has a manifest, until it becomes an ordinary log.

use std::{ffi::OsStr, fs, path::PathBuf};

use proglog::{Log, Offset, Options};

use crate::{
    program::{NewLog, failed, files, on_both_engines, printed, proglog},
    served::Site,
};

on_both_engines!(
    a_snapshot_that_lacks_a_file_is_refused,
    an_append_or_a_truncation_makes_a_snapshot_an_ordinary_log,
    a_snapshot_is_not_replaced_by_a_restore_with_swapped_arguments,
);

/// Returns a log with the segments 0, 2 and 4, and its snapshot.
fn with_snapshot(engine: &str) -> (NewLog, PathBuf) {
    let log = NewLog::new(engine);
    for lines in [b"a\nb\n", b"c\nd\n", b"e\nf\n"] {
        log.append(&["--index-bytes-max", "24"], lines);
    }
    let snapshot = log.path().join("snapshot");
    printed(log.verb("snapshot", &[&snapshot]), b"");
    (log, snapshot)
}

fn run(log: &NewLog, verb: &str, args: &[&dyn AsRef<OsStr>]) -> (i32, String) {
    failed(proglog(log.engine(), verb, args), b"g\n")
}

fn a_snapshot_that_lacks_a_file_is_refused(engine: &str) {
    for (lost, named) in [
        ("4.store", "4.store"),
        ("4.store 4.index", "4.store"),
        ("0.store 0.index", "0.store"),
        ("4.store 4.index streams.manifest", "streams.manifest"),
        // Earlier releases wrote no manifest.
        ("4.store streams.manifest .in-snapshot", "4.store"),
    ] {
        let (log, snapshot) = with_snapshot(engine);
        (lost.split(' ')).for_each(|it| fs::remove_file(snapshot.join(it)).unwrap());
        let assert_refused = || {
            let (code, said) = run(&log, "restore", &[&snapshot, &"--dir", &log.dir]);
            assert!(code == 1 && said.contains(named), "{lost}: {said}");
        };
        assert_refused();
        if !lost.contains(".in-snapshot") {
            assert_eq!(run(&log, "verify", &[&snapshot]).0, 1, "{lost}");
            assert_eq!(run(&log, "redact", &[&snapshot, &"2"]).0, 0, "{lost}");
            assert_eq!(run(&log, "repair", &[&snapshot]).0, 1, "{lost}");
            assert_refused();
        }
        assert_eq!(log.all(&[]), b"a\nb\nc\nd\ne\nf\n");
        let accepted = run(
            &log,
            "restore",
            &[&snapshot, &"--dir", &log.dir, &"--incomplete"],
        );
        assert_eq!(accepted.0, 0, "{lost}: {accepted:?}");
    }
}

fn an_append_or_a_truncation_makes_a_snapshot_an_ordinary_log(engine: &str) {
    for (change, stays_snapshot) in [
        ("append", false),
        ("truncate --after 3", false),
        ("truncate --before 2", false),
        ("truncate --before 1", true),
        ("redact 5", true),
        ("compact", true),
    ] {
        let (log, snapshot) = with_snapshot(engine);
        let mut words = change.split(' ');
        let mut command = proglog(engine, words.next().unwrap(), &[&snapshot]);
        command.args(words);
        assert_eq!(failed(command, b"g\n").0, 0, "{change}");
        for file in ["streams.manifest", ".in-snapshot"] {
            assert_eq!(snapshot.join(file).exists(), stays_snapshot, "{change}");
        }
        assert_eq!(run(&log, "verify", &[&snapshot]).0, 0, "{change}");
        let restored = run(&log, "restore", &[&snapshot, &"--dir", &log.dir]);
        assert_eq!(restored, (0, String::new()), "{change}");
        let [copy, original] =
            [&log.dir, &snapshot].map(|it| printed(proglog(engine, "tail", &[it]), b""));
        assert_eq!(copy, original, "{change}");
    }
}

#[test]
fn the_library_ends_a_snapshot_as_the_commands_do() {
    type Change = fn(&Log) -> proglog::Result<()>;
    let changes: [(Change, bool); 7] = [
        (
            |log| log.compact(&proglog::maintain::Compaction::new()).map(drop),
            true,
        ),
        (|_| Ok(()), true),
        (|log| log.redact(Offset(5)).map(drop), true),
        (|log| log.append("g").map(drop), false),
        (|log| log.skip_to(Offset(1 << 40)), false),
        (|log| log.truncate_after(Offset(3)), false),
        (Log::reset, false),
    ];
    for (number, (change, stays_snapshot)) in changes.into_iter().enumerate() {
        let (log, snapshot) = with_snapshot("native");
        let copy = Log::open(&snapshot, Options::new()).unwrap();
        change(&copy).and_then(|()| copy.close()).unwrap();
        assert_eq!(run(&log, "verify", &[&snapshot]).0, 0, "{number}");
        let (code, said) = run(&log, "restore", &[&log.dir, &"--dir", &snapshot]);
        assert_eq!(code, if stays_snapshot { 2 } else { 0 }, "{number}: {said}");
    }
    let (_log, snapshot) = with_snapshot("native");
    Log::open(&snapshot, Options::new())
        .unwrap()
        .remove()
        .unwrap();
    assert!(!snapshot.exists());
}

#[test]
fn segments_that_a_compaction_has_emptied_are_not_missing_from_a_snapshot() {
    let log = NewLog::new("native");
    let writer = Log::open(&log.dir, Options::new().index_bytes_max(24)).unwrap();
    for _ in 0..12 {
        writer
            .append(proglog::NewRecord::new("price").key("apples"))
            .unwrap();
    }
    let snapshot = log.path().join("snapshot");
    writer
        .snapshot(&snapshot)
        .and_then(|_| writer.close())
        .unwrap();
    let copy = Log::open(&snapshot, Options::new()).unwrap();
    let compacted = copy.compact(&proglog::maintain::Compaction::new()).unwrap();
    assert_eq!(compacted.records_removed, 10);
    copy.close().unwrap();
    assert!(snapshot.join("streams.manifest").exists());
    assert_eq!(run(&log, "verify", &[&snapshot]), (0, String::new()));
    let restored = run(&log, "restore", &[&snapshot, &"--dir", &log.dir]);
    assert_eq!(restored, (0, String::new()));
}

fn a_snapshot_is_not_replaced_by_a_restore_with_swapped_arguments(engine: &str) {
    let (log, snapshot) = with_snapshot(engine);
    let before = files(&snapshot);
    let (code, said) = run(&log, "restore", &[&log.dir, &"--dir", &snapshot]);
    assert!(code == 2 && said.contains("is a snapshot"), "{said}");
    assert_eq!(files(&snapshot), before);

    let mut site = Site::new(engine, &[]);
    let snapshot = site.beside("snapshot");
    site.create("a", &[], "1");
    assert_eq!(site.run("snapshot", &[&site.dir, &snapshot]).0, 0);
    site.stop();
    let data = std::mem::replace(&mut site.dir, snapshot.clone());
    for from in [&data, &data.join("streams/a")] {
        let (code, said) = site.run("restore", &[from, &"--dir", &snapshot]);
        assert!(code == 2 && said.contains("is a snapshot"), "{said}");
    }
    // Once it is served, it is a server's directory.
    site.start();
    site.stop();
    assert_eq!(site.run("restore", &[&data, &"--dir", &snapshot]).0, 0);
}
