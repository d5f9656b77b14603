//! A stream's producer state and closed state survive whatever happens to the records that set them.

use std::time::Duration;

use proglog::{Clock, Next, Offset, Options};
use proglog_engine::{Engine, ErrorKind, Mode, RemoteAccess, RemoteLog};
use proglog_harness::{Running, wait_until};
use rustix::process::Signal;

use crate::{
    program::{on_both_engines, proglog},
    served::Site,
};

on_both_engines!(
    removals_in_a_streams_directory_keep_its_state_and_its_readers_true,
    a_stream_that_begins_above_zero_is_imported_with_its_type,
    a_cut_rewinds_a_producer_only_by_the_requests_that_it_removes,
    the_copy_of_a_fork_has_none_of_its_sources_state,
    a_copy_knows_the_requests_whose_records_were_removed,
    an_imported_old_record_does_not_age_the_fresh_ones_before_it,
    regular_truncations_by_age_remove_the_records_of_a_log_in_use,
);

fn a_cut_rewinds_a_producer_only_by_the_requests_that_it_removes(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "");
    for (producer, seq, message) in [
        ("p", 0, "0"),
        ("p", 1, "1"),
        ("q", 0, "2"),
        ("q", 1, "3"),
        ("q", 2, "4"),
    ] {
        assert_eq!(site.produce("a", producer, seq, message), 200);
    }
    site.ok("DELETE /v1/records/a?offset=1", "");
    site.ok("DELETE /v1/records/a?offset=3", "");
    site.ok("DELETE /v1/records/a?after=3", "");
    for _ in 0..2 {
        assert_eq!(
            [
                site.produce("a", "p", 1, "1"),
                site.produce("a", "q", 1, "3")
            ],
            [204, 204]
        );
        site.kill_and_start();
    }
    assert_eq!(
        [
            site.produce("a", "p", 2, "5"),
            site.produce("a", "q", 2, "6")
        ],
        [200, 200]
    );
    assert_eq!(site.read("a"), "[0,2,5,6]");
}

/// Exports a stream and imports it as a new one.
fn copy(site: &Site, from: &str, to: &str, format: &str) {
    site.create(to, &[], "");
    let file = site.beside(to);
    let exported = site.run("export", &[&site.url(from), &file, &"--format", &format]);
    assert_eq!(exported.0, 0, "{}", exported.1);
    let imported = site.run(
        "import",
        &[&site.url(to), &file, &"--append", &"--format", &format],
    );
    assert_eq!(imported.0, 0, "{}", imported.1);
}

fn the_copy_of_a_fork_has_none_of_its_sources_state(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("a", &[], "");
    site.produce("a", "p", 0, "[0,1]");
    site.close("a", "[2,3]");
    site.fork("f", "a");
    copy(&site, "f", "bare", "ndjson");
    assert_eq!(site.produce("bare", "p", 0, "4"), 200);
    site.produce("f", "q", 0, "4");
    for format in ["ndjson", "binary"] {
        copy(&site, "f", format, format);
        assert_eq!(
            [
                site.produce(format, "q", 0, "4"),
                site.produce(format, "p", 0, "5")
            ],
            [204, 200]
        );
        assert_eq!(site.read(format), "[0,1,2,3,4,5]");
    }
}

fn a_copy_knows_the_requests_whose_records_were_removed(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "0");
    site.produce("a", "p", 0, r#""private""#);
    site.ok("DELETE /v1/records/a?offset=1", "");
    copy(&site, "a", "open", "ndjson");
    site.close("a", "2");
    site.ok("DELETE /v1/records/a?offset=2", "");
    copy(&site, "a", "closed", "ndjson");
    for _ in 0..2 {
        assert_eq!(site.produce("open", "p", 0, r#""private""#), 204);
        assert_eq!(site.append("closed", "3"), 409);
        site.kill_and_start();
    }
    assert_eq!(site.read("open"), "[0]");
}

fn an_imported_old_record_does_not_age_the_fresh_ones_before_it(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("a", &[], "[0,1]");
    site.ok(
        "POST /v1/records/a?copied=true",
        r#"{"value":"Mg==","timestamp_ms":1700000000000,"appended_ms":1700000000000}"#,
    );
    assert_eq!(
        site.run("truncate", &[&site.url("a"), &"--older-than", &"1h"])
            .0,
        0
    );
    assert_eq!(site.read("a"), "[0,1,2]");
}

fn regular_truncations_by_age_remove_the_records_of_a_log_in_use(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let now_ms = Clock::SYSTEM.now_ms().unwrap();
    for name in ["served", "stopped"] {
        site.create(name, &[], "");
        for hours_ago in [10, 2] {
            let ms = now_ms - hours_ago * 3_600_000;
            let record = format!(r#"{{"value":"MA==","timestamp_ms":{ms},"appended_ms":{ms}}}"#);
            site.ok(&format!("POST /v1/records/{name}?copied=true"), &record);
        }
    }
    let truncate = |site: &Site, log: &dyn AsRef<std::ffi::OsStr>, age: &str| {
        assert_eq!(site.run("truncate", &[log, &"--older-than", &age]).0, 0);
    };
    truncate(&site, &site.url("served"), "5h");
    site.stop();
    truncate(&site, &site.file("stopped", ""), "5h");
    site.start();
    for name in ["served", "stopped"] {
        assert_eq!(site.read(name), "[0,0]");
        site.produce(name, "p", 0, "1");
        truncate(&site, &site.url(name), "1h");
        assert_eq!(site.read(name), "[1]");
    }
    site.kill_and_start();
    assert_eq!(site.read("served"), "[1]");
    // A stream keeps its producers when all their records are gone.
    wait_until("the record has expired", || {
        let left = site.ok("DELETE /v1/records/served?retain_seconds=0", "");
        left["lowest_offset"] == 3
    });
    site.kill_and_start();
    assert_eq!(site.produce("served", "p", 0, "1"), 204);
    let both = "DELETE /v1/records/served?retain_seconds=0&before=0";
    assert_eq!(site.send(both, &[], "").status(), 400);
}

fn removals_in_a_streams_directory_keep_its_state_and_its_readers_true(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("cut", &[], "[0,1,2]");
    site.ok("PUT /v1/readers/r/cut", r#"{"offset":3}"#);
    let end = site.get("cut").header("stream-next-offset").to_owned();
    site.create("redacted", &[], "");
    site.produce("redacted", "p", 0, r#""private""#);
    site.end(Signal::KILL);
    let (cut, more) = (site.file("cut", ""), site.beside("more"));
    std::fs::write(&more, "7\n8\n9\n").unwrap();
    assert_eq!(site.run("truncate", &[&cut, &"--after", &"0"]).0, 0);
    assert_eq!(site.run("append", &[&cut, &more]).0, 0);
    assert_eq!(site.run("redact", &[&site.file("redacted", ""), &"0"]).0, 0);
    site.start();
    assert_eq!(site.get(&format!("cut?offset={end}")).status(), 409);
    assert_eq!(site.read("cut?reader=r"), "[7,8,9]");
    assert_eq!(site.produce("redacted", "p", 0, r#""private""#), 204);
}

fn a_stream_that_begins_above_zero_is_imported_with_its_type(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("a", &[], "");
    site.produce("a", "p", 0, "[0,1]");
    site.ok("DELETE /v1/records/a?before=2", "");
    site.append("a", "[2,3]");
    site.create("copy", &[], "");
    let file = site.beside("export");
    assert_eq!(site.run("export", &[&site.url("a"), &file]).0, 0);
    assert_eq!(
        site.run(
            "import",
            &[&site.url("copy"), &file, &"--append", &"--keep-gaps"]
        )
        .0,
        0
    );
    assert_eq!(
        (site.read("copy"), site.produce("copy", "p", 0, "[0,1]")),
        ("[2,3]".to_owned(), 204)
    );
}

#[test]
fn a_reader_of_whole_records_learns_of_a_cut() {
    let site = Site::new("native", &[]);
    let read = |rest: &str| {
        let lines = [("accept", "application/x-ndjson")];
        site.send(&format!("GET /v1/records{rest}"), &lines, "")
    };
    let after = |rest: &str| format!("/s?offset={}", read(rest).header("stream-next-offset"));
    site.create("s", &[], "0");
    let below = after("/s?from=0");
    site.append("s", "1");
    let above = after(&below);
    assert_eq!(read(&above).status(), 200);
    site.ok("DELETE /v1/records/s?after=0", "");
    site.append("s", "[2,3]");
    assert_eq!(read(&below).0.body().lines().count(), 2);
    assert_eq!(read(&above).status(), 409);
    for invalid in ["/s?offset=1", &format!("{below}&from=1")] {
        assert_eq!(read(invalid).status(), 400);
    }
    assert!(
        !read("?from=0")
            .0
            .headers()
            .contains_key("stream-next-offset")
    );
}

#[test]
fn a_remote_scan_and_subscription_learn_of_a_cut_after_the_stream_has_grown_again() {
    let site = Site::new("native", &[]);
    site.create("s", &[], "[0,1]");
    let access = RemoteAccess::default();
    let log = RemoteLog::open(&site.url("s"), Mode::Write, Options::new(), &access).unwrap();
    let (mut scan, mut subscription) = (log.scan(Offset(1)), log.subscribe(Offset(1)));
    let wait = Duration::from_secs(120);
    assert_eq!(scan.next().unwrap().unwrap().value(), b"1");
    assert!(matches!(
        subscription.next_timeout(wait),
        Ok(Next::Record(_))
    ));
    site.ok("DELETE /v1/records/s?after=0", "");
    site.append("s", "[2,3]");
    for error in [
        scan.next().unwrap().unwrap_err(),
        subscription.next_timeout(wait).unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::OffsetOutOfRange);
    }
    subscription.seek(Offset(2));
    let next = subscription.next_timeout(wait);
    assert!(matches!(next, Ok(Next::Record(it)) if it.value() == b"3"));
}

#[test]
fn tail_follows_through_a_cut_while_it_catches_up() {
    let site = Site::new("native", &[]);
    // This record is larger than a pipe, so the command waits until the test reads it.
    let large = format!("\"{}\"", "x".repeat(512 << 10));
    site.create("s", &[], &format!("[0,{large},2]"));
    let url = site.url("s");
    let mut tail = Running::start(proglog("native", "tail", &[&url, &"--follow"]));
    assert_eq!(tail.line(), "0\n");
    site.ok("DELETE /v1/records/s?after=1", "");
    site.append("s", "[3,4]");
    assert!(tail.line().trim_end() == large);
    assert_eq!([tail.line(), tail.line()], ["2\n", "4\n"]);
    tail.signal(Signal::TERM);
    let (code, _, told) = tail.end();
    assert!(code == Some(0) && told.contains("grown again"), "{told}");

    let (code, told) = site.run("tail", &[&url, &"--follow", &"--from=5"]);
    assert_eq!(code, 3, "{told}");
}

#[test]
fn an_import_says_that_it_continues_after_a_closure() {
    let mut site = Site::new("native", &[]);
    site.create("closed", &[("stream-closed", "true")], "1");
    site.fork("fork", "closed");
    assert_eq!(site.append("fork", "2"), 204);
    site.create("copy", &[], "");
    site.stop();
    let file = site.beside("export");
    assert_eq!(site.run("export", &[&site.file("fork", ""), &file]).0, 0);
    let (code, said) = site.run("import", &[&site.file("copy", ""), &file, &"--append"]);
    assert!(code == 0 && said.contains("open again"), "{said}");
}
