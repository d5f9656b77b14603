//! Joined servers recognize a producer's retry of removed records, even if they never saw those records.

use std::{fs, io::Write, process::Stdio};

use proglog_harness::{Running, Server, wait_until};
use serde_json::json;

use super::join;
use crate::{
    nodes::Nodes,
    store::{Store, on_each_store, serve},
};

on_each_store!(deaf:
    a_records_producer_outlasts_its_records_and_all_servers,
    a_server_that_has_seen_a_record_but_not_its_removal_knows_its_producer,
    the_command_line_repeats_no_line_that_a_summary_has_replaced,
    a_follower_that_was_killed_continues_after_lines_that_are_removed,
    an_import_gives_all_servers_the_state_of_the_removed_records,
    a_server_that_is_behind_a_removal_appends_all_the_same,
    the_command_line_keeps_the_senders_of_a_killed_server_when_it_truncates,
);

/// Runs the program with this input, expects this exit code, and returns what it has printed.
fn run(store: &dyn Store, words: &str, input: &str, code: i32) -> String {
    let mut command = store.proglog(words);
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = piped.stderr(Stdio::piped()).spawn().unwrap();
    (child.stdin.take().unwrap().write_all(input.as_bytes())).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{words}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn a_records_producer_outlasts_its_records_and_all_servers(store: &dyn Store) {
    let [a, b] = join(store, "");
    a.ok("PUT /v1/stream/s", "");
    // Each batch spans several blocks, so that it can be partly removed.
    let append = |server: &Server, log: &str, batch: u64| {
        let line = |sequence| json!({"value": "MTEx".repeat(15_000), "producer": {"id": "cA==", "sequence": sequence}});
        let lines = Vec::from_iter((3 * batch..3 * batch + 3).map(|it| line(it).to_string()));
        let answer = server.json(&format!("POST /v1/records{log}"), &lines.join("\n"));
        assert_eq!(
            answer,
            json!({"offset": 3 * batch, "next_offset": 3 * batch + 3}),
            "{log}"
        );
    };
    for log in ["", "/s"] {
        append(&b, log, 0);
        for (batch, before) in [(1, 6), (2, 7), (3, 8), (4, 15)] {
            append(&a, log, batch);
            a.ok(&format!("DELETE /v1/records{log}?before={before}"), "");
            (0..=batch).for_each(|it| append(&b, log, it));
        }
    }
    drop((a, b));
    for words in ["--join", ""] {
        let later = serve(store, &format!("--dir shop {words}"));
        for log in ["", "/s"] {
            (0..5).for_each(|it| append(&later, log, it));
        }
    }
    let [a, b] = join(store, "");
    a.ok("DELETE /v1/stream/s", "");
    b.ok("PUT /v1/stream/s", "[1,2]");
    b.ok("DELETE /v1/records/s?before=2", "");
    assert!(a.json("GET /v1/info/s?producer=cA", "")["producer"].is_null());
}

fn a_server_that_has_seen_a_record_but_not_its_removal_knows_its_producer(store: &dyn Store) {
    let [a, b] = &join(store, "");
    let append = |server: &Server, sequence: u64| {
        let record = json!({"value": "MQ==", "producer": {"id": "cA==", "sequence": sequence}});
        assert_eq!(
            server.json("POST /v1/records", &record.to_string())["offset"],
            sequence
        );
    };
    (0..3).for_each(|it| append(a, it));
    b.ok("GET /v1/info", "");
    a.ok("DELETE /v1/records?before=3", "");
    (0..3).for_each(|it| append(b, it));
}

fn the_command_line_repeats_no_line_that_a_summary_has_replaced(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    let (servers, file) = (join::<2>(store, ""), directory.path().join("access.log"));
    servers[0].ask("PUT /v1/stream/s", &[("content-type", "text/plain")], "");
    for (lines, server) in (1..=4).zip(servers.iter().cycle()) {
        let append = format!("append {}/v1/stream/s", server.url);
        fs::write(&file, "line\n".repeat(lines)).unwrap();
        run(
            store,
            &format!("{append} {} --resume", file.display()),
            "",
            0,
        );
        // Later rounds fail: the summary has replaced the record that the resent line would be compared with.
        run(
            store,
            &format!("{append} --producer-id p"),
            "once\n",
            if lines == 1 { 0 } else { 4 },
        );
        server.ok(&server.summary_request("s"), "sum");
        let info = server.json("GET /v1/info/s", "");
        assert_eq!(
            [&info["lowest_offset"], &info["next_offset"]],
            [lines + 1; 2]
        );
    }
}

fn a_follower_that_was_killed_continues_after_lines_that_are_removed(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    let ([a, b], file) = (&join(store, ""), directory.path().join("access.log"));
    a.ask("PUT /v1/stream/s", &[("content-type", "text/plain")], "");
    let append = |server: &Server, how| {
        format!("append {}/v1/stream/s {} {how}", server.url, file.display())
    };
    let (mut output, mut lines) = (fs::File::create(&file).unwrap(), 0);
    let mut write = || {
        lines += 1;
        writeln!(output, "{lines}").unwrap();
        lines
    };
    for has_new_line in [true, false] {
        let mut follower = Running::start(&mut store.proglog(&append(a, "--follow")));
        for _ in 0..3 {
            let lines = write();
            wait_until("the line arrives", || {
                a.json("GET /v1/info/s", "")["next_offset"] == lines
            });
        }
        follower.kill();
        a.ok(&a.summary_request("s"), "sum");
        let new = has_new_line.then(&mut write);
        run(store, &append(b, "--resume"), "", 0);
        let last = write();
        run(store, &append(a, "--resume"), "", 0);
        let expected = String::from_iter(new.into_iter().chain([last]).map(|it| it.to_string()));
        assert_eq!(b.ok("GET /v1/stream/s", ""), expected);
    }
}

fn an_import_gives_all_servers_the_state_of_the_removed_records(store: &dyn Store) {
    let [a, b] = &join(store, "");
    a.ok("PUT /v1/stream/s", "");
    assert_eq!(
        [
            a.produce("s", "gone", 0, "1"),
            a.produce("s", "gone", 1, "2")
        ],
        [200; 2]
    );
    a.ok(&a.summary_request("s"), "sum");
    assert_eq!(a.produce("s", "kept", 0, "3"), 200);
    let export = run(store, &format!("export {}/v1/stream/s", b.url), "", 0);
    a.ok("PUT /v1/stream/copy", "");
    assert_eq!(b.ok("GET /v1/stream/copy", ""), "[]");
    run(
        store,
        &format!("import {}/v1/stream/copy --append --keep-gaps", a.url),
        &export,
        0,
    );
    a.ok("POST /v1/stream/copy", "4");
    for server in [b, a] {
        let retries =
            [("gone", 1), ("kept", 0)].map(|(id, it)| server.produce("copy", id, it, "0"));
        assert_eq!(retries, [204; 2]);
        assert_eq!(server.ok("GET /v1/stream/copy", ""), "[3,4]");
        assert_eq!(server.ok("GET /v1/summary/copy", ""), "sum");
    }
}

fn a_server_that_is_behind_a_removal_appends_all_the_same(store: &dyn Store) {
    let [a, b] = &join(store, "");
    for next in [2, 5, 8] {
        let record = r#"{"value":"MQ=="}"#;
        (0..2).for_each(|_| drop(a.ok("POST /v1/records", record)));
        a.ok(&format!("DELETE /v1/records?before={next}"), "");
        assert_eq!(b.json("POST /v1/records", record)["offset"], next);
    }
}

fn the_command_line_keeps_the_senders_of_a_killed_server_when_it_truncates(store: &dyn Store) {
    let send = |server: &Server| {
        for sequence in 0..5 {
            let record = json!({"value": "MQ==", "producer": {"id": "cA==", "sequence": sequence}});
            for log in ["", "/records"] {
                let answer = server.json(&format!("POST /v1/records{log}"), &record.to_string());
                assert_eq!(answer["offset"], sequence, "{log}");
            }
        }
        Vec::from_iter((0..5).map(|sequence| server.produce("messages", "p", sequence, "1")))
    };
    let first = serve(store, "--dir shop");
    first.ok("PUT /v1/stream/records", "");
    first.ok("PUT /v1/stream/messages", "");
    assert_eq!(send(&first), [200; 5]);
    drop(first);
    for log in ["shop", "shop/streams/records", "shop/streams/messages"] {
        wait_until("the claim is gone", || {
            let truncated = store
                .on_engine(&format!("truncate {log} --before 5"))
                .output();
            truncated.unwrap().status.success()
        });
    }
    assert_eq!(send(&serve(store, "--dir shop")), [204; 5]);
}

#[test]
fn a_checkpoint_of_an_earlier_version_gets_the_producers_of_removed_records() {
    let nodes = Nodes::deaf();
    let send = |server: &Server| {
        let record = r#"{"value": "MQ==", "producer": {"id": "cA==", "sequence": 0}}"#;
        assert_eq!(server.json("POST /v1/records/s", record)["offset"], 0);
    };
    let [first] = join(&nodes, "");
    first.ok("PUT /v1/stream/s", "");
    send(&first);
    drop(first);
    let file = "proglog.files.shop.shop/streams/s.state%2Ejson.0";
    let old = br#"{"version":1,"end":1,"last":null,"removed":[],"memory":{"closed":null,"producers":{},"stream_seq":null}}"#;
    assert!(nodes.request(file, "Proglog: 1\r\n", old)["seq"].is_u64());
    let [a, b] = join(&nodes, "");
    a.ok("DELETE /v1/records/s?before=1", "");
    send(&b);
}

#[test]
fn the_first_redaction_or_compaction_of_the_root_is_refused_as_unsupported() {
    let nodes = Nodes::deaf();
    let [a, b] = join(&nodes, "");
    a.ok("POST /v1/records", r#"{"value":"MQ=="}"#);
    assert_eq!(a.ask("DELETE /v1/records?offset=0", &[], "").0, 501);
    assert_eq!(b.ask("POST /v1/compact", &[], "").0, 501);
}
