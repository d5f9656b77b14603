//! Tests the output of `read` and `tail`, and which damage they can skip.

use crate::program::{NewLog, flip_a_bit, on_both_engines, printed, run, stderr};

on_both_engines!(
    times_and_keys_come_before_values,
    reading_goes_on_after_damage,
    reading_begins_at_a_time,
);

fn times_and_keys_come_before_values(engine: &str) {
    let log = NewLog::new(engine);
    let at = ["--timestamp-ms", "1700000000123"];
    log.append(&[&at[..], &["--key", "a\tb"]].concat(), b"one\n");
    log.append(&["--timestamp-ms", "0"], b"two\n");
    assert_eq!(
        log.all(&["--times", "--keys"]),
        b"2023-11-14T22:13:20.123Z  \"a\\tb\"  one\n-  -  two\n"
    );
    assert_eq!(log.all(&["--offsets"]), b"0  one\n1  two\n");
    let read = log.verb("read", &[&"0", &"--keys"]);
    assert_eq!(printed(read, b""), b"\"a\\tb\"  one\n");
}

fn reading_goes_on_after_damage(engine: &str) {
    let log = NewLog::new(engine);
    for line in ["zero", "once", "twos", "tres", "four"] {
        log.append(&[], line.as_bytes());
    }
    let store = log.dir.join("0.store");
    flip_a_bit(&store, b"once");
    flip_a_bit(&store, b"twos");
    for (verb, args, left) in [
        ("tail", &["--from", "0"][..], "zero\ntres\nfour\n"),
        ("tail", &["-n", "3"], "zero\ntres\nfour\n"),
        ("tail", &["-n", "2"], "tres\nfour\n"),
        ("read", &["0", "-n", "2"], "zero\ntres\n"),
        ("tail", &["--since", "1h"], "zero\ntres\nfour\n"),
    ] {
        let mut command = log.verb(verb, &[&"--skip-damaged"]);
        command.args(args);
        let output = run(command, b"");
        assert!(output.status.success(), "{output:?}");
        assert_eq!(String::from_utf8(output.stdout.clone()).unwrap(), left);
        if left.starts_with("zero") {
            assert_eq!(
                stderr(&output),
                "proglog: left out records 1..=2, damaged\n"
            );
        }
    }
    assert_eq!(run(log.verb("tail", &[]), b"").status.code(), Some(1));
    flip_a_bit(&store, b"zero");
    let since = log.verb("tail", &[&"--since", &"1h", &"--skip-damaged"]);
    assert_eq!(run(since, b"").stdout, b"tres\nfour\n");
}

fn reading_begins_at_a_time(engine: &str) {
    let log = NewLog::new(engine);
    log.append(&["--timestamp-ms", "1700000000000"], b"old\n");
    log.append(&[], b"new\nnewer\n");
    let since = |time: &str, count: &str| {
        printed(log.verb("read", &[&"--since", &time, &"-n", &count]), b"")
    };
    assert_eq!(since("1h", "1"), b"new\n");
    assert_eq!(since("2023-01-01", "9"), b"old\nnew\nnewer\n");
    assert_eq!(since("1700000000001", "1"), b"new\n");
    assert_eq!(since("20231120", "1"), b"new\n");
    for number in ["1700000001", "60"] {
        let refused = run(log.verb("tail", &[&"--since", &number]), b"");
        assert_eq!(refused.status.code(), Some(2), "{number}");
    }
    // A time in 2100 does not mislead the search once its record is gone.
    let log = NewLog::new(engine);
    log.append(&["--timestamp-ms", "4102444800000"], b"wrong\n");
    log.append(&["--timestamp-ms", "1700000000000"], b"old\n");
    log.append(&[], b"new\n");
    printed(log.verb("redact", &[&"0"]), b"");
    let tail = log.verb("tail", &[&"--since", &"1h"]);
    assert_eq!(printed(tail, b""), b"new\n");
}

#[test]
fn skipping_damage_does_not_hide_a_start_beyond_the_end() {
    let log = NewLog::new("native");
    log.append(&[], b"a\n");
    for (from, code) in [("1", 0), ("2", 3)] {
        let tail = log.verb("tail", &[&"--from", &from, &"--skip-damaged"]);
        assert_eq!(run(tail, b"").status.code(), Some(code));
    }
}

#[test]
fn a_count_with_a_plus_is_refused() {
    let tail = crate::program::proglog("native", "tail", &[&"log", &"-n", &"+1"]);
    let (code, said) = crate::program::failed(tail, b"");
    assert!(code == 2 && said.contains("--from"), "{said}");
}
