//! Tests the commands and options that keep a log small: `proglog compact`, `truncate --bytes-max`,
//! `truncate --older-than`, and the retention of a server.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use proglog::{Clock, Durability, Log, NewRecord, Offset, Options, Retention};
use proglog_harness::{Server, wait_until};
use rustix::process::Signal;
use serde_json::json;

use crate::program::{
    NewLog, failed, flip_a_bit, json_lines, on_both_engines, printed, proglog, run, serve, stderr,
};

on_both_engines!(
    it_keeps_the_latest_of_each_key,
    tombstones_go_when_they_are_old_enough,
    damaged_segments_are_left_alone,
    only_a_log_that_is_there_is_compacted,
    old_segments_are_truncated_as_the_library_does,
    a_truncation_by_age_ends_an_old_active_segment,
    a_server_keeps_what_it_is_told_to,
    a_server_whose_clock_is_far_ahead_waits_and_says_so,
);

/// Appends records with three different keys, in segments of four or five. Every ninth record is a tombstone. Returns
/// the base offsets of the segments.
fn write(dir: &Path, records: u64) -> Vec<u64> {
    write_at(dir, records, 1000)
}

/// Like [`write`], but with `first_ms` as the timestamp of the first record.
fn write_at(dir: &Path, records: u64, first_ms: u64) -> Vec<u64> {
    let options = Options::new()
        .segment_bytes_max(200)
        .durability(Durability::Buffered)
        .clock(Clock::NONE);
    let log = Log::open(dir, options).unwrap();
    for n in 0..records {
        let (key, value) = (format!("key {}", n % 3), format!("value {n:03}"));
        let value = if n % 9 == 8 { "" } else { &value };
        log.append(NewRecord::new(value).key(&key).timestamp_ms(first_ms + n))
            .unwrap();
    }
    let bases = log
        .segments()
        .iter()
        .map(|segment| segment.base.0)
        .collect();
    log.close().unwrap();
    bases
}

fn records_of(dir: &Path) -> Vec<u64> {
    let log = Log::open_read_only(dir, Options::new()).unwrap();
    assert!(log.verify().unwrap().is_sound());
    log.scan(..)
        .map(|record| record.unwrap().offset().0)
        .collect()
}

fn it_keeps_the_latest_of_each_key(engine: &str) {
    let log = NewLog::new(engine);
    // The last three records are the latest of the three keys.
    let bases = write(&log.dir, 19);
    let last = bases[bases.len() - 1];
    assert!(bases.len() > 3 && last < 16, "{bases:?}");
    let told = printed(log.verb("compact", &[&"--json"]), b"");
    let told = json_lines(&told).remove(0);
    assert_eq!(records_of(&log.dir), Vec::from_iter(last..19));
    assert_eq!(told["records_removed"], json!(last));
    assert_eq!(told["left_alone"], json!([]));
    let segments = told["segments"].as_array().unwrap();
    let written: Vec<_> = segments
        .iter()
        .map(|s| s["base"].as_u64().unwrap())
        .collect();
    assert_eq!(written, bases[..bases.len() - 1]);
    let removed = segments
        .iter()
        .map(|s| s["records_removed"].as_u64().unwrap());
    assert_eq!(removed.sum::<u64>(), last);
    let saved =
        told["store_bytes_before"].as_u64().unwrap() - told["store_bytes_after"].as_u64().unwrap();
    let removed_bytes = told["bytes_removed"].as_u64().unwrap();
    assert!(saved > 0 && saved < removed_bytes, "{told}");
    let verify = printed(proglog(engine, "verify", &[&log.dir]), b"");
    let verify = String::from_utf8(verify).unwrap();
    assert!(
        verify.contains(&format!("{last} offsets compacted")),
        "{verify}"
    );
    let nothing = "removed nothing: before the active segment, no record is outdated by a later one with its key, and \
                   no tombstone is old enough\n";
    assert_eq!(printed(log.verb("compact", &[]), b""), nothing.as_bytes());
    // The text output has the same numbers as the JSON.
    let log = NewLog::new(engine);
    write(&log.dir, 19);
    let told = printed(log.verb("compact", &[&"--verbose"]), b"");
    let told = String::from_utf8(told).unwrap();
    assert!(
        told.starts_with(&format!("segment 0: removed {} records; ", bases[1])),
        "{told}"
    );
    let last = format!(
        "removed {last} records, {removed_bytes} bytes; {} segments rewritten\n",
        segments.len()
    );
    assert!(told.ends_with(&last), "{told}");
}

fn tombstones_go_when_they_are_old_enough(engine: &str) {
    let log = NewLog::new(engine);
    let writer = Log::open(&log.dir, Options::new().segment_bytes_max(1)).unwrap();
    writer.append(NewRecord::new("").key("deleted")).unwrap();
    writer.append("the last segment stays").unwrap();
    writer.close().unwrap();
    for kept in ["24h", "1h 30m"] {
        let compact = log.verb("compact", &[&"--tombstones-kept", &kept]);
        let told = String::from_utf8(printed(compact, b"")).unwrap();
        assert!(told.starts_with("removed nothing: "), "{told}");
    }
    printed(log.verb("compact", &[&"--tombstones-kept", &"0s"]), b"");
    assert_eq!(records_of(&log.dir), [1]);
    let (exit, error) = failed(log.verb("compact", &[&"--tombstones-kept", &"7"]), b"");
    assert_eq!(
        (exit, error.contains("such as 90s, 36h or 7d")),
        (2, true),
        "{error}"
    );
}

fn damaged_segments_are_left_alone(engine: &str) {
    let log = NewLog::new(engine);
    let base = write(&log.dir, 19)[1];
    let store = log.dir.join(format!("{base}.store"));
    flip_a_bit(&store, format!("value {base:03}").as_bytes());
    let damaged = fs::read(&store).unwrap();
    let output = run(log.verb("compact", &[&"--json"]), b"");
    assert_eq!(output.status.code(), Some(1));
    let told = stderr(&output);
    assert!(
        told.contains(&format!("segment {base} is damaged and was left as it is")),
        "{told}"
    );
    let told = json_lines(&output.stdout).remove(0);
    assert_eq!(
        told["left_alone"],
        json!([{ "base": base, "reason": "damaged" }])
    );
    assert_eq!(fs::read(&store).unwrap(), damaged);
    assert_eq!(told["segments"][0]["base"], json!(0));
}

fn only_a_log_that_is_there_is_compacted(engine: &str) {
    let log = NewLog::new(engine);
    let (exit, error) = failed(log.verb("compact", &[]), b"");
    assert_eq!(
        (exit, error.contains("there is no log in")),
        (4, true),
        "{error}"
    );
    assert!(!log.dir.exists());
    write(&log.dir, 1);
    let _writer = Log::open(&log.dir, Options::new()).unwrap();
    assert_eq!(failed(log.verb("compact", &[]), b"").0, 5);
}

fn old_segments_are_truncated_as_the_library_does(engine: &str) {
    let hour = Duration::from_secs(3600);
    let now_ms = Clock::SYSTEM.now_ms().unwrap();
    let write = |dir: &Path| {
        let options = Options::new()
            .segment_bytes_max(150)
            .durability(Durability::Buffered);
        let log = Log::open(dir, options).unwrap();
        for hours_ago in (0..20).rev() {
            // Add half an hour of margin, so that no record crosses an age limit while the test runs.
            let then_ms = now_ms - hours_ago * 3_600_000 - 1_800_000;
            log.append(NewRecord::new("a record").appended_ms(then_ms))
                .unwrap();
        }
        log.skip_to(Offset(25)).unwrap();
        log.append(NewRecord::new("the last").appended_ms(now_ms - 1_800_000))
            .unwrap();
        log.close().unwrap();
    };
    let cases = [
        ("--bytes-max", "0", Retention::new().bytes_max(0)),
        ("--bytes-max", "300", Retention::new().bytes_max(300)),
        ("--bytes-max", "1G", Retention::new().bytes_max(1 << 30)),
        (
            "--older-than",
            "0s",
            Retention::new().age_max(Duration::ZERO),
        ),
        ("--older-than", "5h", Retention::new().age_max(5 * hour)),
        ("--older-than", "12h", Retention::new().age_max(12 * hour)),
        (
            "--older-than",
            "7d",
            Retention::new().age_max(7 * 24 * hour),
        ),
    ];
    let mut lowest_seen = Vec::new();
    for (flag, amount, retention) in cases {
        let (log, other) = (NewLog::new(engine), NewLog::new(engine));
        write(&log.dir);
        write(&other.dir);
        let library = Log::open(&other.dir, Options::new()).unwrap();
        library.enforce_retention_with(&retention, None).unwrap();
        let lowest = library.lowest_offset();
        library.close().unwrap();
        let would = printed(
            log.verb("truncate", &[&flag, &amount, &"--dry-run", &"--json"]),
            b"",
        );
        let did = printed(log.verb("truncate", &[&flag, &amount, &"--json"]), b"");
        for told in [would, did] {
            let told = json_lines(&told).remove(0);
            assert_eq!(
                told["lowest_offset"],
                json!(lowest),
                "{flag} {amount}: {told}"
            );
            assert_eq!(told["next_offset"], json!(26));
        }
        let read = Log::open_read_only(&log.dir, Options::new()).unwrap();
        assert_eq!(read.lowest_offset(), lowest, "{flag} {amount}");
        lowest_seen.push(lowest.0);
    }
    lowest_seen.dedup();
    assert!(lowest_seen.len() >= 5, "{lowest_seen:?}");
    let log = NewLog::new(engine);
    write(&log.dir);
    let both = log.verb("truncate", &[&"--bytes-max", &"1", &"--older-than", &"1s"]);
    assert_eq!(failed(both, b"").0, 2);
}

fn a_truncation_by_age_ends_an_old_active_segment(engine: &str) {
    let (log, now_ms) = (NewLog::new(engine), Clock::SYSTEM.now_ms().unwrap());
    let written = Log::open(&log.dir, Options::new()).unwrap();
    for hours_ago in [10, 2] {
        let record = NewRecord::new("old").appended_ms(now_ms - hours_ago * 3_600_000);
        written.append(record).unwrap();
    }
    written.close().unwrap();
    let segments_after = |args: &[&dyn AsRef<std::ffi::OsStr>]| {
        printed(log.verb("truncate", args), b"");
        log.info()["segments"].as_array().unwrap().len()
    };
    assert_eq!(segments_after(&[&"--older-than", &"7d"]), 1);
    assert_eq!(segments_after(&[&"--older-than", &"5h", &"--dry-run"]), 1);
    assert_eq!(segments_after(&[&"--older-than", &"5h"]), 2);
    log.append(&[], b"new\n");
    assert_eq!(segments_after(&[&"--older-than", &"1h"]), 1);
    assert_eq!(log.info()["lowest_offset"], 2);
}

fn a_server_keeps_what_it_is_told_to(engine: &str) {
    for (flag, amount) in [("--retain-bytes", "450"), ("--retain-age", "1h")] {
        let log = NewLog::new(engine);
        let first_ms = match flag {
            "--retain-age" => Clock::SYSTEM.now_ms().unwrap() - 2 * 3_600_000,
            _ => 1000,
        };
        let bases = write_at(&log.dir, 40, first_ms);
        let served = Server::start(serve(engine, &log.dir, &[flag, amount])).process;
        // `--retain-bytes` keeps the last segment, and earlier ones that fit. `--retain-age` removes all records here.
        let kept = if flag == "--retain-bytes" {
            bases[bases.len() - 2]
        } else {
            40
        };
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let read = Log::open_read_only(&log.dir, Options::new()).unwrap();
            if read.lowest_offset() == Offset(kept) {
                break;
            }
            assert!(read.lowest_offset() < Offset(kept), "{flag}");
            assert!(
                Instant::now() < deadline,
                "{flag}: {}",
                read.lowest_offset()
            );
            thread::sleep(Duration::from_millis(20));
        }
        served.signal(Signal::TERM);
        let (exit, _, said) = served.end();
        assert_eq!((exit, &*said), (Some(0), ""));
        assert_eq!(records_of(&log.dir), Vec::from_iter(kept..40));
    }
}

#[test]
fn a_large_segment_of_the_root_log_stays_until_newer_records_fill_the_limit() {
    let log = NewLog::new("native");
    let written = Log::open(&log.dir, Options::new().segment_bytes_max(100_000)).unwrap();
    for _ in 0..21 {
        written.append(&[b'x'; 10_000]).unwrap();
    }
    written.close().unwrap();
    let server = Server::start(serve("native", &log.dir, &["--retain-bytes", "50K"]));
    let lowest = || server.json("GET /v1/info", "")["lowest_offset"].clone();
    wait_until("the first segment is removed", || lowest() != 0);
    server.stop();
    // A segment holds nine records.
    assert_eq!(records_of(&log.dir), Vec::from_iter(9..21));
}

/// Simulates a clock that is a month ahead by serving a log whose last append was a month ago.
fn a_server_whose_clock_is_far_ahead_waits_and_says_so(engine: &str) {
    let log = NewLog::new(engine);
    let month_ago_ms = Clock::SYSTEM.now_ms().unwrap() - 30 * 24 * 3_600_000;
    write_at(&log.dir, 40, month_ago_ms);
    let mut served = Server::start(serve(engine, &log.dir, &["--retain-age", "7d"])).process;
    let said = served.error_line();
    assert!(
        said.contains("the clock jumped 29 days ahead")
            || said.contains("the clock jumped 30 days ahead"),
        "{said}"
    );
    served.signal(Signal::TERM);
    assert_eq!(served.end().0, Some(0));
    assert_eq!(records_of(&log.dir), Vec::from_iter(0..40));
}
