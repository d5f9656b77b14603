//! Acknowledged operations are durable, and all operations are atomic.

use std::{fs, thread, time::Duration};

use proglog_harness::Running;
use rustix::process::Signal;

use crate::{
    program::{on_both_engines, proglog},
    served::Site,
};

on_both_engines!(
    a_copy_beside_a_stream_does_not_replace_it,
    a_redaction_succeeds_while_its_forks_are_cut,
    a_busy_stream_with_retention_can_be_forked,
    a_synced_retry_makes_a_buffered_append_durable,
    a_fork_has_the_buffered_messages_of_its_source,
    a_moved_server_directory_acknowledges_nothing,
    an_append_fails_if_its_directory_was_replaced,
    a_name_is_free_after_a_kill_during_the_deletion_of_the_last_fork,
    a_redaction_that_cannot_read_a_fork_reports_a_copy,
    a_redaction_reports_the_files_that_were_set_aside_with_its_record,
    messages_can_be_removed_on_a_full_disk,
    a_stream_does_not_expire_under_its_live_readers,
);

fn a_synced_retry_makes_a_buffered_append_durable(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "");
    assert_eq!(site.produce("a?durability=buffered", "p", 0, "7"), 200);
    assert_eq!(site.produce("a?durability=synced", "p", 0, "7"), 204);
    site.kill_and_start();
    assert_eq!(site.read("a"), "[7]");
}

fn a_fork_has_the_buffered_messages_of_its_source(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "0");
    site.append("a?durability=buffered", "[1,2]");
    site.fork("f", "a");
    assert_eq!(site.produce("f", "p", 0, "9"), 200);
    site.kill_and_start();
    assert_eq!(site.produce("f", "p", 0, "9"), 204);
    assert_eq!(site.read("f"), "[0,1,2,9]");
}

fn a_moved_server_directory_acknowledges_nothing(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("closed", &[], "1");
    site.create("open", &[], "1");
    site.kill_and_start();
    site.append("open", "2");
    let (old, moved) = (site.dir.clone(), site.beside("moved"));
    fs::rename(&old, &moved).unwrap();
    for (request, body) in [
        ("GET /v1/stream/closed", ""),
        ("POST /v1/stream/closed", "3"),
        ("POST /v1/stream/open", "3"),
        ("PUT /v1/stream/new", "3"),
        ("PUT /v1/readers/r/open", r#"{"offset":1}"#),
    ] {
        assert!(site.send(request, &[], body).status() >= 500, "{request}");
    }
    site.end(Signal::TERM);
    assert!(!old.exists());
    site.dir = moved;
    site.start();
    assert_eq!(site.read("closed"), "[1]");
}

fn an_append_fails_if_its_directory_was_replaced(engine: &str) {
    let site = Site::new(engine, &[]);
    let (log, backup) = (site.beside("log"), site.beside("backup"));
    let mut append = Running::start(proglog(
        engine,
        "append",
        &[&log, &"--durability", &"written", &"--acks"],
    ));
    append.write(b"one\n");
    append.line();
    assert_eq!(site.run("snapshot", &[&log, &backup]).0, 0);
    fs::rename(&log, site.beside("old")).unwrap();
    fs::rename(&backup, &log).unwrap();
    append.write(b"two\n");
    append.stdin = None;
    assert_eq!(append.end().0, Some(4));
}

#[test]
fn readers_learn_the_end_of_a_log_that_a_health_check_has_reopened() {
    let site = Site::new(
        "native",
        &["--durability", "written", "--sync-interval-ms", "10"],
    );
    let (append, backup) = (
        || site.send("POST /", &[], r#"{"record":"MQ=="}"#),
        site.beside("backup"),
    );
    assert_eq!(site.run("append", &[&backup]).0, 0);
    let is_reported = |text| site.send("GET /readyz", &[], "").0.body().contains(text);
    append();
    proglog_harness::wait_until("the record is synced", || {
        is_reported(r#""durable_offset":1"#)
    });
    fs::rename(&site.dir, site.beside("old")).unwrap();
    fs::rename(&backup, &site.dir).unwrap();
    append();
    proglog_harness::wait_until("the log is reopened", || is_reported(r#""next_offset":0"#));
    // With the old end, this read would not wait, and a follower would spin.
    let began = std::time::Instant::now();
    site.ok("GET /records?from=0&wait_ms=100", "");
    assert!(began.elapsed().as_millis() >= 100);
}

fn a_name_is_free_after_a_kill_during_the_deletion_of_the_last_fork(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "1");
    site.fork("f", "a");
    site.ok("DELETE /v1/stream/a", "");
    site.end(Signal::KILL);
    fs::rename(
        site.file("f", ""),
        site.file(".removed-0000000000000001", ""),
    )
    .unwrap();
    site.start();
    site.create("a", &[], "2");
}

fn a_redaction_that_cannot_read_a_fork_reports_a_copy(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], r#"["private",1]"#);
    for fork in ["beside", "itself", "sound"] {
        site.fork(fork, "a");
        site.append(fork, r#""latest""#);
    }
    site.end(Signal::TERM);
    site.damage("beside", "latest");
    site.damage("itself", "private");
    site.start();
    let answer = site.ok("DELETE /v1/records/a?offset=0", "");
    assert_eq!(answer["copies_left"], true);
    assert_eq!(answer["copies_in"], serde_json::json!(["beside", "itself"]));
    assert_eq!(site.read("sound"), r#"[1,"latest"]"#);
}

fn a_redaction_reports_the_files_that_were_set_aside_with_its_record(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], r#"["r0","r1","r2","r3","r4","r5","broken"]"#);
    site.ok("POST /v1/records", r#""cm9vdA==""#);
    site.end(Signal::TERM);
    site.damage("a", "broken");
    assert_eq!(site.run("repair", &[&site.dir]).0, 1);
    let journal = site
        .dir
        .join("stream-0000000000000001-0.store.damaged-journal");
    std::fs::write(site.file("a", "0.store.damaged-2"), r#""r1""#).unwrap();
    std::fs::write(journal, r#""r2" "r3""#).unwrap();
    std::fs::write(site.dir.join("0.store.damaged-1"), "root").unwrap();
    let (_, said) = site.run("redact", &[&site.file("a", ""), &"3", &"--json"]);
    assert!(said.contains(r#""copies_left":true"#), "{said}");
    site.start();
    let is_left =
        |path: &str| site.ok(&format!("DELETE /v1/records{path}"), "")["copies_left"].take();
    for (offset, expected) in [(0, false), (1, true), (2, true), (4, false)] {
        assert_eq!(
            is_left(&format!("/a?offset={offset}")),
            expected,
            "{offset}"
        );
    }
    assert_eq!(is_left("?offset=0"), true);
    std::fs::create_dir(site.dir.join("journal-0000000000000001.damaged")).unwrap();
    assert_eq!(is_left("/a?offset=5"), true);
}

fn messages_can_be_removed_on_a_full_disk(engine: &str) {
    let flags = ["--segment-bytes-max", "1M"];
    let Some((_mounted, mut site)) = Site::on_tmpfs(engine, "size=16m", &flags) else {
        return;
    };
    site.create("a", &[], "");
    let message = format!("\"{}\"", "x".repeat(30_000));
    for producer in 0..100 {
        assert_eq!(site.produce("a", &producer.to_string(), 0, &message), 200);
    }
    fs::write(site.beside("filler"), vec![0; 16 << 20]).unwrap_err();
    // A removal that frees nothing must leave the server's spare disk space allocated.
    site.ok("DELETE /v1/records/a?before=0", "");
    fs::write(site.beside("more"), vec![0; 16 << 20]).unwrap_err();
    assert_eq!(site.append("a", "1"), 507);
    assert_eq!(
        site.send("DELETE /v1/records/a?after=90", &[], "").status(),
        507
    );
    assert!(site.ok("DELETE /v1/records/a?before=80", "")["lowest_offset"].as_u64() > Some(50));
    site.kill_and_start();
    assert_eq!(site.produce("a", "0", 0, &message), 204);
    assert_eq!(site.ok("GET /v1/info/a", "")["next_offset"], 100);
}

fn a_stream_does_not_expire_under_its_live_readers(engine: &str) {
    let site = Site::new(engine, &[]);
    thread::scope(|scope| {
        for live in ["long-poll", "sse"] {
            let site = &site;
            scope.spawn(move || {
                site.create(live, &[("stream-ttl", "3")], "");
                let reader =
                    scope.spawn(move || site.get(&format!("{live}?offset=now&live={live}")));
                thread::sleep(Duration::from_secs(4));
                site.close(live, "1");
                assert!(reader.join().unwrap().0.body().contains("[1]"));
            });
        }
    });
}

fn a_copy_beside_a_stream_does_not_replace_it(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("m", &[], "1");
    for copy in ["a", "backup", "old", "z"] {
        assert_eq!(
            site.run("snapshot", &[&site.file("m", ""), &site.file(copy, "")])
                .0,
            0
        );
        fs::copy(
            site.file("m", "stream.json"),
            site.file(copy, "stream.json"),
        )
        .unwrap();
    }
    site.append("m", "2");
    site.kill_and_start();
    assert_eq!(site.read("m"), "[1,2]");
    assert_eq!(
        site.ok("DELETE /v1/records/m?offset=0", "")["copies_left"],
        true
    );
}

fn a_redaction_succeeds_while_its_forks_are_cut(engine: &str) {
    let site = Site::new(engine, &[]);
    for round in 0..8 {
        let [source, first, second] = ["a", "f", "g"].map(|name| format!("{name}{round}"));
        site.create(&source, &[], r#"[0,1,"private"]"#);
        site.fork(&first, &source);
        site.fork(&second, &source);
        thread::scope(|scope| {
            scope.spawn(|| site.ok(&format!("DELETE /v1/records/{source}?offset=2"), ""));
            site.ok(&format!("DELETE /v1/records/{second}?after=0"), "");
            site.append(&second, "[8,9]");
        });
        assert_eq!(
            [source, first, second].map(|it| site.read(&it)),
            ["[0,1]", "[0,1]", "[0,8,9]"]
        );
    }
}

fn a_busy_stream_with_retention_can_be_forked(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("a", &[("stream-retain-bytes", "65536")], "");
    let message = format!("\"{}\"", "x".repeat(30_000));
    thread::scope(|scope| {
        let forks = scope.spawn(|| (0..20).for_each(|n| site.fork(&format!("f{n}"), "a")));
        while !forks.is_finished() {
            assert_eq!(site.append("a?durability=written", &message), 204);
        }
    });
}
