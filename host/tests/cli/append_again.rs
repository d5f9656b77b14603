//! Repeating `proglog append --producer-id` with the same file neither duplicates nor loses lines.

use std::process::Output;

use proglog::{Durability, Log, NewRecord, Offset, Options, maintain::Compaction};

use crate::program::{NewLog, files, flip_a_bit, on_both_engines, run, stderr};

on_both_engines!(
    a_half_written_line_fails_and_is_left_for_the_next_run,
    the_last_line_is_taken_if_that_is_said,
    lines_of_another_file_are_refused,
    a_forgotten_producer_is_found,
    lines_whose_records_were_removed_are_known_by_later_ones,
    lines_that_the_log_never_had_are_refused,
    damage_elsewhere_does_not_matter,
);

/// Appends lines as the producer `day`.
fn append(log: &NewLog, args: &[&str], input: &[u8]) -> Output {
    let mut command = log.verb("append", &[&"--producer-id", &"day"]);
    // No error may blame this variable for an offset of the same value.
    command.args(args).env("PROGLOG_NATS_REPLICAS", "3");
    run(command, input)
}

/// Like [`append`], but has to succeed. Returns standard output and standard error.
fn appended(log: &NewLog, args: &[&str], input: &[u8]) -> (String, String) {
    let output = append(log, args, input);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let told = stderr(&output);
    (String::from_utf8(output.stdout).unwrap(), told)
}

/// Like [`append`], but asserts that the command fails and leaves the log unchanged. Returns the error message.
fn refused(log: &NewLog, args: &[&str], input: &[u8]) -> String {
    let before = files(&log.dir);
    let output = append(log, args, input);
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    assert_eq!(output.stdout, b"nothing was acknowledged\n");
    assert!(
        files(&log.dir) == before,
        "a refused append must not change the log"
    );
    stderr(&output)
}

/// Appends as enough other producers to evict the earlier ones from the log's producer state.
fn forget(log: &NewLog) {
    let options = Options::new()
        .segment_bytes_max(20_000)
        .durability(Durability::Buffered);
    let writer = Log::open(&log.dir, options).unwrap();
    for n in 0..1100_u64 {
        let id = n.to_be_bytes();
        let record = NewRecord::new("other").producer(&id, 0);
        writer.append(record).unwrap();
    }
    assert_eq!(writer.producer_last("day").unwrap(), None);
    writer.close().unwrap();
}

/// Returns the values of the records that the producer `day` appended.
fn values(log: &NewLog) -> Vec<String> {
    let log = Log::open_read_only(&log.dir, Options::new()).unwrap();
    let records = log.scan(..).filter_map(Result::ok);
    let of_day = records.filter(|record| record.producer().is_some_and(|p| p.id == b"day"));
    let values = of_day.map(|record| String::from_utf8(record.value().to_vec()).unwrap());
    values.collect()
}

fn a_half_written_line_fails_and_is_left_for_the_next_run(engine: &str) {
    for (end, args, last) in [
        (
            "\n",
            &[][..],
            "line 2 of the input does not end with a newline",
        ),
        (
            "\0",
            &["--null"],
            "record 2 of the input does not end with a NUL byte",
        ),
    ] {
        let log = NewLog::new(engine);
        let lines = |text: &str| text.replace('\n', end).into_bytes();
        let output = append(&log, args, &lines("order 1\norder 2 paid 15"));
        assert_eq!(output.status.code(), Some(4));
        assert_eq!(output.stdout, b"appended 0..=0 (1 record) to a new log\n");
        for told in [
            stderr(&output),
            refused(&log, args, &lines("order 1\norder 2 paid 15")),
        ] {
            assert!(
                told.contains(last) && told.contains("--unfinished-line"),
                "{told}"
            );
        }
        let whole = lines("order 1\norder 2 paid 1500\norder 3\n");
        let (summary, _) = appended(&log, args, &whole);
        assert_eq!(summary, "appended 1..=2 (2 records)\n");
        assert_eq!(values(&log), ["order 1", "order 2 paid 1500", "order 3"]);
    }
}

fn the_last_line_is_taken_if_that_is_said(engine: &str) {
    let log = NewLog::new(engine);
    for _ in 0..2 {
        assert_eq!(
            appended(&log, &["--unfinished-line", "--acks"], b"a\nb").0,
            "1\n"
        );
    }
    // The log has the whole input, so the option is not needed again.
    assert_eq!(appended(&log, &[], b"a\nb").0, "appended nothing\n");
    assert_eq!(values(&log), ["a", "b"]);
    // Without a producer, the last line is appended even if it lacks a newline.
    assert_eq!(log.append(&[], b"c"), "appended 2..=2 (1 record)\n");
}

fn lines_of_another_file_are_refused(engine: &str) {
    let log = NewLog::new(engine);
    appended(&log, &[], b"time,what\nmonday 1\nmonday 2\n");
    log.append(&[], b"of no one\n");
    let tuesday = b"time,what\ntuesday 1\ntuesday 2\ntuesday 3\ntuesday 4\n";
    assert_eq!(
        refused(&log, &[], tuesday),
        "proglog: skipped 1 line that the log already has\n\
         proglog: line 2 of the input is \"tuesday 1\", but record 1 in its place is \"monday 1\"; nothing was \
         appended; if this is another file, use another --producer-id; to continue after the producer's last record, \
         use --producer-sequence 3\n"
    );
    for summary in ["appended 4..=8 (5 records)\n", "appended nothing\n"] {
        assert_eq!(
            appended(&log, &["--producer-sequence", "3"], tuesday).0,
            summary
        );
    }
}

fn a_forgotten_producer_is_found(engine: &str) {
    let log = NewLog::new(engine);
    let lines: Vec<String> = (0..40).map(|n| format!("line {n}")).collect();
    let input = |lines: &[String]| (lines.join("\n") + "\n").into_bytes();
    // Append the lines in several parts, over several segments, with other records in between.
    for end in [10, 15, 30] {
        appended(&log, &["--segment-bytes-max", "400"], &input(&lines[..end]));
        log.append(&[], b"of no one\n");
    }
    forget(&log);
    // The output acknowledges both the lines that the log already had and the new ones.
    for acks in ["31\n1142\n", "1142\n"] {
        assert_eq!(appended(&log, &["--acks"], &input(&lines)).0, acks);
        assert_eq!(values(&log), lines);
    }
    forget(&log);
    let mut other = lines.clone();
    other[20].push('!');
    let told = refused(&log, &[], &input(&other));
    assert!(
        told.contains("line 21 of the input is \"line 20!\""),
        "{told}"
    );
    // The input may start at a later line.
    appended(&log, &["--producer-sequence", "35"], &input(&lines[35..]));
    assert_eq!(values(&log), lines);
}

fn lines_whose_records_were_removed_are_known_by_later_ones(engine: &str) {
    let all = b"a\nb\nc\nd\ne\nf\n";
    let new_log = || {
        let log = NewLog::new(engine);
        for end in [4, 8, 12] {
            appended(
                &log,
                &["--key", "k", "--segment-bytes-max", "120"],
                &all[..end],
            );
            log.append(&[], b"of no one\n");
        }
        log
    };
    let compacted = new_log();
    let writer = Log::open(&compacted.dir, Options::new().segment_bytes_max(1)).unwrap();
    writer.append("the next").unwrap();
    assert!(writer.compact(&Compaction::new()).unwrap().records_removed > 2);
    writer.close().unwrap();
    let truncated = new_log();
    let writer = Log::open(&truncated.dir, Options::new()).unwrap();
    writer.truncate_before(Offset(3)).unwrap();
    writer.close().unwrap();
    for log in [compacted, truncated] {
        let left = values(&log);
        assert!(
            left.len() < 6 && !left.contains(&"a".to_owned()),
            "{left:?}"
        );
        for _ in 0..2 {
            assert_eq!(appended(&log, &[], all).0, "appended nothing\n");
            refused(&log, &[], b"a\nb\nc\nd\ne\nF\n");
            // The record of line 1 was removed, so the command cannot check that the line matches it.
            let told = refused(&log, &[], b"A\n");
            assert!(
                told.contains("line 1 of the input is not in the log"),
                "{told}"
            );
            forget(&log);
        }
        appended(&log, &[], b"a\nb\nc\nd\ne\nf\ng\n");
        assert_eq!(values(&log), [left, vec!["g".to_owned()]].concat());
    }
}

fn lines_that_the_log_never_had_are_refused(engine: &str) {
    let log = NewLog::new(engine);
    appended(&log, &[], b"a\nb\n");
    appended(&log, &["--producer-sequence", "50"], b"z\n");
    assert_eq!(
        refused(&log, &[], b"a\nb\nc\nd\n"),
        "proglog: skipped 2 lines that the log already has\n\
         proglog: line 3 of the input is not in the log, although the producer has got that far: it may have been \
         removed; nothing was \
         appended; if this is another file, use another --producer-id; to continue after the producer's last record, \
         use --producer-sequence 51\n"
    );
    refused(&log, &["--producer-sequence", "20"], b"x\n");
    // A later line is no proof either, because this log has never removed a record.
    let told = refused(&log, &["--producer-sequence", "49"], b"y\nz\nnew\n");
    assert!(
        told.contains("line 1 of the input is not in the log"),
        "{told}"
    );
    let log = NewLog::new(engine);
    appended(&log, &["--producer-sequence", "1"], b"b\n");
    refused(&log, &[], b"a\nb\nc\n");
}

fn damage_elsewhere_does_not_matter(engine: &str) {
    let log = NewLog::new(engine);
    appended(&log, &[], b"a\nb\n");
    log.append(&[], b"of no one\nof no one either\n");
    flip_a_bit(&log.dir.join("0.store"), b"no one either");
    appended(&log, &[], b"a\nb\nc\n");
    forget(&log);
    appended(&log, &[], b"a\nb\nc\nd\n");
    assert_eq!(values(&log), ["a", "b", "c", "d"]);
}
