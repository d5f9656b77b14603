//! Tests the requests that work on any log of a server: whole records, named readers, retention and removal.

use std::{
    path::Path,
    sync::{Arc, Barrier},
    thread,
};

use axum::http::StatusCode;
use proglog::Options;
use proglog_server::{
    EngineKind, StreamLimits, Streams,
    http::{Guards, HttpOptions},
};
use serde_json::{Value, json};

use crate::program::{files, on_both_engines};
use crate::server::{Server, base64, request};

on_both_engines!(
    records_are_appended_together_and_read_from_where_one_wants,
    a_reader_goes_on_where_it_was,
    redacted_records_are_gone_from_forks_too,
    what_retention_removes_is_still_known_of_producers,
    retention_counts_what_was_appended_before_a_restart,
    a_stream_opens_from_what_it_remembers,
    a_cut_stream_knows_its_producers_and_stays_closed,
    only_copies_of_the_same_record_are_redacted,
    a_full_stream_refuses_appends_and_a_full_disk_all,
    a_gap_at_the_end_moves_the_end_of_a_stream,
    the_last_message_of_a_closed_stream_is_found_after_a_restart,
    reading_goes_on_after_a_segment,
    a_conditional_deletion_removes_no_append_that_came_first,
    metrics_count_and_time_the_appends_of_all_logs,
);

/// A server with streams, which can be started again.
pub(crate) struct Logs {
    kind: EngineKind,
    pub(crate) server: Server,
    pub(crate) streams: Arc<Streams>,
    pub(crate) directory: tempfile::TempDir,
    limits: StreamLimits,
}

impl Logs {
    pub(crate) fn new(engine: &str, limits: StreamLimits) -> Self {
        let kind = match engine {
            "wasm" => EngineKind::Wasm,
            _ => EngineKind::Native,
        };
        let directory = tempfile::tempdir().unwrap();
        let mut server = Server::new(engine);
        let streams = streams(directory.path(), kind, limits);
        server.app = app(&server, &streams);
        Self {
            kind,
            server,
            streams,
            directory,
            limits,
        }
    }

    pub(crate) fn restart(&mut self) {
        self.streams.close().unwrap();
        self.streams = streams(self.directory.path(), self.kind, self.limits);
        self.server.app = app(&self.server, &self.streams);
    }

    /// Sends a request, and returns the response's status and body.
    pub(crate) fn ask(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> (u16, String) {
        let (status, _, body) = self.server.call(request(method, path, headers, body));
        (status.as_u16(), String::from_utf8_lossy(&body).into_owned())
    }

    pub(crate) fn json(&self, method: &str, path: &str, body: &str) -> Value {
        let (status, answer) = self.ask(method, path, &[], body);
        assert!((200..300).contains(&status), "{method} {path}: {answer}");
        serde_json::from_str(&answer).unwrap_or(Value::Null)
    }

    /// Returns the values of the records, as `/v1/records` reports them.
    fn values(&self, path: &str) -> Vec<Value> {
        let (status, lines) = self.ask("GET", path, &[("accept", "application/x-ndjson")], "");
        assert_eq!(status, 200, "{lines}");
        let lines = lines
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines.map(|line| line["value"].clone()).collect()
    }
}

fn streams(directory: &Path, kind: EngineKind, limits: StreamLimits) -> Arc<Streams> {
    let options = Options::new().segment_bytes_max(2000);
    Arc::new(Streams::open(directory, kind, options, limits))
}

fn app(server: &Server, streams: &Arc<Streams>) -> axum::Router {
    let options = HttpOptions::for_records(100_000);
    let engine = Arc::clone(&server.engine);
    crate::server::router(engine, options, Arc::clone(streams), Guards::default())
}

const TEXT: (&str, &str) = ("content-type", "text/plain");

#[test]
fn a_dry_run_or_a_failed_condition_changes_nothing() {
    let logs = Logs::new("native", StreamLimits::default());
    let (record, at_start) = (r#"{"value":"MQ=="}"#, [("if-match", "0_0")]);
    logs.ask("PUT", "/v1/stream/a", &[TEXT], "");
    for status in [200, 412] {
        assert_eq!(
            logs.ask("POST", "/v1/records/a", &at_start, record).0,
            status
        );
    }
    let state = || {
        [
            "/v1/streams",
            "/v1/removals/a",
            "/v1/settings/a",
            "/v1/info",
        ]
        .map(|it| logs.json("GET", it, ""))
    };
    let before = state();
    let refuses = |method: &str, path: &str, headers: &[(&str, &str)], body: &str, word: &str| {
        let (status, answer) = logs.ask(method, path, headers, body);
        assert!(
            status == 400 && answer.contains(word),
            "{method} {path}: {answer}"
        );
    };
    for (method, path, body) in [
        ("PATCH", "/v1/settings/a?", r#"{"retain_seconds":1}"#),
        ("PUT", "/v1/stream/b?", ""),
        ("PUT", "/v1/readers/r?", r#"{"offset":0}"#),
        ("POST", "/v1/compact/a?", ""),
        ("POST", "/v1/records?", record),
        ("POST", "/v1/records/a?skip_to=9&", record),
        ("DELETE", "/v1/records/a?offset=0&", ""),
        ("DELETE", "/v1/summary/a?", ""),
    ] {
        refuses(method, &format!("{path}dry_run=true"), &[], body, "dry_run");
    }
    refuses("POST", "/v1/stream/a?dry_run", &[TEXT], "x", "dry_run");
    refuses("DELETE", "/v1/stream/a?dry-run=1", &[], "", "dry_run");
    refuses(
        "POST",
        "/v1/records/a?skip_to=9&expected_next_offset=1",
        &[],
        record,
        "skip_to",
    );
    assert_eq!(state(), before);
    logs.json("DELETE", "/v1/stream/a?dry_run=false", "{}");
}

fn a_conditional_deletion_removes_no_append_that_came_first(engine: &str) {
    let (logs, start) = (Logs::new(engine, StreamLimits::default()), Barrier::new(2));
    let ask = |method| {
        start.wait();
        logs.ask(method, "/v1/stream/a", &[TEXT, ("if-match", "0_1")], "x")
            .0
    };
    for _ in 0..50 {
        logs.ask("DELETE", "/v1/stream/a", &[], "");
        logs.ask("PUT", "/v1/stream/a", &[TEXT], "first");
        let statuses = thread::scope(|scope| {
            let racing = ["POST", "DELETE"].map(|method| scope.spawn(move || ask(method)));
            racing.map(|it| it.join().unwrap())
        });
        assert!(
            matches!(statuses, [204, 412] | [404 | 503, 204]),
            "{statuses:?}"
        );
    }
}

fn records_are_appended_together_and_read_from_where_one_wants(engine: &str) {
    let logs = Logs::new(engine, StreamLimits::default());
    logs.ask("PUT", "/v1/stream/a/b", &[TEXT], "");
    for log in ["/v1/records", "/v1/records/a/b"] {
        let lines = format!(
            "{{\"value\":\"{}\",\"key\":\"{}\",\"timestamp_ms\":1000}}\n\n\"{}\"\n",
            base64(b"one"),
            base64(b"k"),
            base64(b"two"),
        );
        let appended = logs.json("POST", log, &lines);
        assert_eq!(appended, json!({"offset": 0, "next_offset": 2}));
        let again = logs.ask(
            "POST",
            &format!("{log}?expected_next_offset=1"),
            &[],
            &lines,
        );
        assert_eq!(again.0, 409, "{}", again.1);
        assert!(again.1.contains("\"next_offset\":2"), "{}", again.1);
        let (one, two) = (json!(base64(b"one")), json!(base64(b"two")));
        for (from, expected) in [
            ("from=0", vec![one.clone(), two.clone()]),
            ("from=2", vec![]),
            ("last=1", vec![two.clone()]),
            ("last=9", vec![one.clone(), two.clone()]),
            ("since=1001", vec![two.clone()]),
            ("since=1h", vec![two.clone()]),
            ("since=1970-01-01T00:00:01Z", vec![one, two]),
        ] {
            assert_eq!(
                logs.values(&format!("{log}?{from}")),
                expected,
                "{log} {from}"
            );
        }
        for (method, query, body, expected) in [
            ("GET", "", "", 400),
            ("GET", "?from=0&last=1", "", 400),
            ("GET", "?from=0&from=1", "", 400),
            ("GET", "?since=soon", "", 400),
            ("GET", "?from=3", "", 404),
            ("POST", "?durability=none", "", 400),
            ("POST", "", "value", 400),
            ("DELETE", "", "", 400),
            ("DELETE", "?offset=7", "", 404),
        ] {
            let (status, told) = logs.ask(method, &format!("{log}{query}"), &[], body);
            assert_eq!(status, expected, "{method} {log}{query}: {told}");
        }
        // A client cannot close a stream by forging the reserved header.
        let reserved = "{\"value\":\"\",\"headers\":[{\"name\":\":closed\"}]}";
        let (status, told) = logs.ask("POST", log, &[], reserved);
        assert!(status == 400 && told.contains("reserved"), "{told}");
    }
    assert_eq!(logs.ask("GET", "/v1/stream/a/b", &[], "").1, "onetwo");
    assert_eq!(logs.ask("GET", "/v1/records/none?from=0", &[], "").0, 404);
}

fn a_reader_goes_on_where_it_was(engine: &str) {
    let mut logs = Logs::new(engine, StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "");
    for message in ["a", "b", "c"] {
        logs.ask("POST", "/v1/stream/s", &[TEXT], message);
    }
    assert_eq!(
        logs.ask("GET", "/v1/stream/s?reader=bill", &[], "").1,
        "abc"
    );
    assert_eq!(logs.ask("GET", "/v1/readers/bill/s", &[], "").0, 404);
    logs.json(
        "PUT",
        "/v1/readers/bill/s",
        "{\"offset\": \"0000000000000000_0000000000000002\"}",
    );
    logs.restart();
    assert_eq!(logs.ask("GET", "/v1/stream/s?reader=bill", &[], "").1, "c");
    let position = logs.json("GET", "/v1/readers/bill/s", "");
    assert_eq!(
        (&position["offset"], &position["lag"]),
        (&json!(2), &json!(1))
    );
    assert_eq!(logs.json("GET", "/v1/info/s", "")["readers"][0], position);
    assert_eq!(
        logs.ask("PUT", "/v1/readers/bill/s", &[], "{\"offset\": 4}")
            .0,
        409
    );
    logs.json("DELETE", "/v1/readers/bill/s", "");
    assert_eq!(logs.ask("GET", "/v1/readers/bill/s", &[], "").0, 404);
}

fn redacted_records_are_gone_from_forks_too(engine: &str) {
    let logs = Logs::new(engine, StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "");
    for n in 0..60 {
        logs.ask(
            "POST",
            "/v1/stream/s",
            &[TEXT],
            &format!("secret number {n:02} "),
        );
    }
    let fork = |name: &str, of: &str| {
        let from = [("stream-forked-from", of)];
        assert_eq!(
            logs.ask("PUT", &format!("/v1/stream/{name}"), &from, "").0,
            201
        );
    };
    fork("f", "s");
    fork("g", "/v1/stream/%66");
    let within = [
        ("stream-forked-from", "s"),
        ("stream-fork-offset", "0000000000000000_0000000000000007"),
        ("stream-fork-sub-offset", "16"),
    ];
    assert_eq!(logs.ask("PUT", "/v1/stream/part", &within, "").0, 201);
    fork("part/fork", "part");
    // Include deleted forks: their files are kept for a day, so the redaction must reach them too.
    fork("removed", "f");
    fork("removed/fork", "removed");
    for name in ["removed/fork", "removed"] {
        assert_eq!(
            logs.ask("DELETE", &format!("/v1/stream/{name}"), &[], "").0,
            204
        );
    }
    let left = logs.json("DELETE", "/v1/records/s?offset=7", "");
    assert_eq!(left["copies_left"], json!(false));
    for name in ["s", "f", "g"] {
        let (_, all) = logs.ask("GET", &format!("/v1/stream/{name}"), &[], "");
        assert!(
            !all.contains("number 07") && all.contains("number 08"),
            "{name}: {all}"
        );
    }
    let directories = std::fs::read_dir(logs.directory.path().join("streams")).unwrap();
    for (name, bytes) in directories.flat_map(|it| files(&it.unwrap().path())) {
        let found = bytes.windows(9).any(|window| window == b"number 07");
        assert!(!found, "{name}");
    }
    // A read must reach the end of the stream even if the last message is redacted.
    logs.json("DELETE", "/v1/records/s?offset=59", "");
    let path = "/v1/stream/s?offset=0000000000000000_0000000000000059";
    let (_, headers, _) = logs.server.call(request("GET", path, &[], ""));
    assert_eq!(headers["stream-up-to-date"], "true");
    let next = headers["stream-next-offset"].to_str().unwrap();
    assert!(next.ends_with("_0000000000000060"), "{next}");
}

/// Appends as a producer, and returns the status of the answer.
fn produce(logs: &Logs, producer: &str, seq: u64, message: &str) -> u16 {
    let seq = seq.to_string();
    let headers = [
        TEXT,
        ("producer-id", producer),
        ("producer-epoch", "1"),
        ("producer-seq", &seq),
    ];
    logs.ask("POST", "/v1/stream/s", &headers, message).0
}

fn what_retention_removes_is_still_known_of_producers(engine: &str) {
    let mut logs = Logs::new(engine, StreamLimits::default());
    let kept = [TEXT, ("stream-retain-bytes", "70000")];
    assert_eq!(logs.ask("PUT", "/v1/stream/s", &kept, "").0, 201);
    assert_eq!(produce(&logs, "early", 0, "first"), 200);
    let message = "x".repeat(1000);
    for seq in 0..250 {
        assert_eq!(produce(&logs, "late", seq, &message), 200);
    }
    for _ in 0..2 {
        let info = logs.json("GET", "/v1/info/s", "");
        assert!(info["lowest_offset"].as_u64().unwrap() > 50, "{info}");
        assert_eq!(
            produce(&logs, "early", 0, "first"),
            204,
            "it was appended before"
        );
        assert_eq!(produce(&logs, "early", 2, "third"), 409);
        assert_eq!(
            logs.ask(
                "GET",
                "/v1/stream/s?offset=0000000000000000_0000000000000000",
                &[],
                ""
            )
            .0,
            410
        );
        assert_eq!(logs.ask("GET", "/v1/stream/s?offset=-1", &[], "").0, 200);
        logs.restart();
    }
    assert_eq!(produce(&logs, "early", 1, "second"), 200);
}

fn retention_counts_what_was_appended_before_a_restart(engine: &str) {
    let mut logs = Logs::new(engine, StreamLimits::default());
    let kept = [TEXT, ("stream-retain-bytes", "70000")];
    logs.ask("PUT", "/v1/stream/s", &kept, "");
    let message = "x".repeat(10_000);
    for _ in 0..10 {
        for _ in 0..3 {
            assert_eq!(logs.ask("POST", "/v1/stream/s", &[TEXT], &message).0, 204);
        }
        logs.restart();
    }
    let info = logs.json("GET", "/v1/info/s", "");
    assert!(info["lowest_offset"].as_u64().unwrap() > 10, "{info}");
}

fn a_cut_stream_knows_its_producers_and_stays_closed(engine: &str) {
    let mut logs = Logs::new(engine, StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "");
    assert_eq!(produce(&logs, "p", 0, "zero"), 200);
    // The record is removed, but its effect on the stream's state is kept.
    logs.json("DELETE", "/v1/records/s?before=1", "");
    for message in ["one", "two", "three"] {
        logs.ask("POST", "/v1/stream/s", &[TEXT], message);
    }
    assert_eq!(logs.ask("PUT", "/v1/readers/r/s", &[], "[4]").0, 400);
    logs.json("PUT", "/v1/readers/r/s", "{\"offset\": 4.0}");
    let tag = |logs: &Logs| {
        let path = "/v1/stream/s?offset=0000000000000000_0000000000000001";
        let (_, headers, _) = logs.server.call(request("GET", path, &[], ""));
        headers["etag"].clone()
    };
    let before = tag(&logs);
    logs.json("DELETE", "/v1/records/s?after=1", "");
    assert_eq!(logs.json("GET", "/v1/readers/r/s", "")["offset"], json!(2));
    for message in ["two", "three"] {
        logs.ask("POST", "/v1/stream/s", &[TEXT], message);
    }
    assert_ne!(before, tag(&logs), "the messages are other ones");
    for _ in 0..2 {
        assert_eq!(
            produce(&logs, "p", 0, "zero"),
            204,
            "it was appended before"
        );
        logs.restart();
    }
    let elsewhere = [("stream-closed", "true"), ("if-match", "0_1")];
    assert_eq!(logs.ask("POST", "/v1/stream/s", &elsewhere, "").0, 412);
    assert_eq!(logs.ask("POST", "/v1/stream/s", &elsewhere[..1], "").0, 204);
    logs.json("DELETE", "/v1/records/s?after=3", "");
    assert_eq!(
        logs.ask("POST", "/v1/stream/s", &[TEXT], "x").0,
        409,
        "it is still closed"
    );
    assert_eq!(logs.ask("GET", "/v1/stream/s?last=1", &[], "").1, "three");
    logs.json("DELETE", "/v1/records/s?after=2", "");
    assert_eq!(logs.ask("POST", "/v1/stream/s", &[TEXT], "x").0, 204);
}

fn only_copies_of_the_same_record_are_redacted(engine: &str) {
    let mut logs = Logs::new(engine, StreamLimits::default());
    let fork = |logs: &Logs, name: &str, of: &str| {
        let from = [("stream-forked-from", of)];
        assert_eq!(
            logs.ask("PUT", &format!("/v1/stream/{name}"), &from, "").0,
            201
        );
    };
    let get = |logs: &Logs, name: &str| logs.ask("GET", &format!("/v1/stream/{name}"), &[], "").1;
    logs.ask("PUT", "/v1/stream/a", &[TEXT], "");
    for message in ["a0;", "a1;", "a2;", "a3;"] {
        logs.ask("POST", "/v1/stream/a", &[TEXT], message);
    }
    fork(&logs, "f", "a");
    fork(&logs, "g", "a");
    // Reuse offset 2 in the source for a record that the forks do not share.
    logs.json("DELETE", "/v1/records/a?after=1", "");
    logs.ask("POST", "/v1/stream/a", &[TEXT], "secret;");
    let left = logs.json("DELETE", "/v1/records/a?offset=2", "");
    assert_eq!(left["copies_left"], json!(false));
    assert_eq!(
        (get(&logs, "a"), get(&logs, "f")),
        ("a0;a1;".into(), "a0;a1;a2;a3;".into())
    );

    // A redaction in a fork erases the source's copy only if the source was deleted. `copies_left` reports the rest.
    assert_eq!(
        logs.json("DELETE", "/v1/records/f?offset=0", "")["copies_left"],
        json!(true)
    );
    assert_eq!(get(&logs, "a"), "a0;a1;");
    logs.json("DELETE", "/v1/stream/a", "");
    let left = logs.json("DELETE", "/v1/records/f?offset=1", "");
    assert_eq!(
        (&left["copies_left"], &left["copies_in"]),
        (&json!(true), &json!(["g"]))
    );
    let store = logs.directory.path().join("streams/a");
    let stores = files(&store).into_iter();
    let mut stores = stores.filter(|(name, _)| name.ends_with(".store"));
    assert!(stores.all(|(_, bytes)| !bytes.windows(3).any(|it| it == b"a1;")));

    // A fork can be truncated into the records that it inherited.
    logs.json("DELETE", "/v1/records/g?after=0", "");
    for _ in 0..2 {
        assert_eq!(logs.ask("POST", "/v1/stream/g", &[TEXT], "g;").0, 204);
        logs.restart();
    }
    assert_eq!(get(&logs, "g"), "a0;g;g;");
}

fn a_stream_opens_from_what_it_remembers(engine: &str) {
    let mut logs = Logs::new(engine, StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "");
    assert_eq!(produce(&logs, "p", 0, "zero"), 200);
    // This request removes nothing, but makes the server write `state.json`.
    logs.json("DELETE", "/v1/records/s?before=0", "");
    assert_eq!(produce(&logs, "p", 1, "one"), 200);
    logs.restart();
    assert_eq!(produce(&logs, "p", 1, "one"), 204);
    assert_eq!(produce(&logs, "p", 2, "two"), 200);
    let state = logs.directory.path().join("streams/s/state.json");
    assert!(state.exists());
    // A truncation also rewinds the producer's stored sequence.
    logs.json("DELETE", "/v1/records/s?after=0", "");
    assert_eq!(produce(&logs, "p", 2, "two"), 409);
    assert_eq!(produce(&logs, "p", 1, "another one"), 200);
    std::fs::write(&state, "{").unwrap();
    logs.restart();
    assert_eq!(produce(&logs, "p", 1, "another one"), 204);
    assert_eq!(
        logs.ask("GET", "/v1/stream/s", &[], "").1,
        "zeroanother one"
    );
}

fn a_gap_at_the_end_moves_the_end_of_a_stream(engine: &str) {
    let logs = Logs::new(engine, StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "");
    logs.ask("POST", "/v1/stream/s", &[TEXT], "one");
    let (status, answer) = logs.ask("POST", "/v1/records/s?copied=true&skip_to=9", &[], "");
    assert!((200..300).contains(&status), "{answer}");
    let (_, headers, _) = logs.server.call(request("HEAD", "/v1/stream/s", &[], ""));
    let next = headers["stream-next-offset"].to_str().unwrap();
    assert!(next.ends_with("_0000000000000009"), "{next}");
}

fn the_last_message_of_a_closed_stream_is_found_after_a_restart(engine: &str) {
    let mut logs = Logs::new(engine, StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "");
    logs.ask("POST", "/v1/stream/s", &[TEXT], "one");
    logs.ask("POST", "/v1/stream/s", &[("stream-closed", "true")], "");
    // `last=1` returns two records: the last message, and the close marker after it.
    let last = logs.values("/v1/records/s?last=1");
    assert_eq!(last.len(), 2);
    logs.json("PUT", "/v1/readers/r/s", "{\"offset\": 1}");
    logs.restart();
    assert_eq!(logs.json("GET", "/v1/readers/r/s", "")["lag"], json!(0));
    assert_eq!(logs.values("/v1/records/s?last=1"), last);
}

fn a_full_stream_refuses_appends_and_a_full_disk_all(engine: &str) {
    let limits = StreamLimits {
        bytes_max: Some(3000),
        disk_reserve_bytes: 0,
    };
    let mut logs = Logs::new(engine, limits);
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "");
    let message = "x".repeat(1000);
    let statuses = (0..4).map(|_| logs.ask("POST", "/v1/stream/s", &[TEXT], &message).0);
    assert_eq!(statuses.collect::<Vec<_>>(), [204, 204, 507, 507]);
    logs.json("DELETE", "/v1/records/s?before=2", "");
    assert_eq!(logs.ask("POST", "/v1/stream/s", &[TEXT], &message).0, 204);
    logs.limits.disk_reserve_bytes = u64::MAX;
    logs.restart();
    let (status, told) = logs.ask("POST", "/v1/stream/s", &[TEXT], "x");
    assert!(status == 507 && told.contains("disk_full"), "{told}");
    assert_eq!(logs.ask("PUT", "/v1/stream/t", &[TEXT], "").0, 507);
    let closed = [("stream-closed", "true")];
    assert_eq!(logs.ask("POST", "/v1/stream/s", &closed, "").0, 204);
    assert_eq!(logs.server.post("{\"record\":\"\"}").0, StatusCode::OK);
}

#[test]
fn empty_headers_count_toward_the_size_limit() {
    let limits = StreamLimits {
        bytes_max: Some(3000),
        disk_reserve_bytes: 0,
    };
    let logs = Logs::new("native", limits);
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "");
    for (count, status) in [(2000, 507), (100, 200)] {
        let headers = vec![json!({ "name": "", "value": "" }); count];
        let record = json!({ "value": "MQ==", "headers": headers }).to_string();
        assert_eq!(logs.ask("POST", "/v1/records/s", &[], &record).0, status);
    }
}

#[test]
fn an_empty_batch_checks_its_expected_offset() {
    let logs = Logs::new("native", StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "x");
    for (expected, status) in [(0, 409), (1, 200), (2, 409)] {
        let path = format!("/v1/records/s?expected_next_offset={expected}");
        assert_eq!(logs.ask("POST", &path, &[], "").0, status);
    }
}

#[test]
fn json_streams_take_and_give_lines() {
    let logs = Logs::new("native", StreamLimits::default());
    let json = [("content-type", "application/json")];
    let lines = [("content-type", "application/x-ndjson")];
    logs.ask("PUT", "/v1/stream/s", &json, "");
    assert_eq!(
        logs.ask("POST", "/v1/stream/s", &lines, "{\"a\":1}\n[2]\n")
            .0,
        204
    );
    assert_eq!(
        logs.ask("POST", "/v1/stream/s", &lines, "{\"a\":1}\n[2").0,
        400
    );
    // An empty value deletes its key, and does not count as a message.
    logs.json("POST", "/v1/records/s", "{\"value\":\"\",\"key\":\"aw==\"}");
    // The second value decodes to a JSON string that is not valid UTF-8.
    for value in ["aGk=", "Iv8i"] {
        let posted = format!("\"{value}\"");
        assert_eq!(logs.ask("POST", "/v1/records/s", &[], &posted).0, 409);
    }
    assert_eq!(
        logs.ask("GET", "/v1/stream/s", &[], "").1,
        "[{\"a\":1},[2]]"
    );
    let accept = [("accept", "application/x-ndjson")];
    assert_eq!(
        logs.ask("GET", "/v1/stream/s", &accept, "").1,
        "{\"a\":1}\n[2]\n"
    );
}

#[test]
fn answers_say_how_to_go_on() {
    let logs = Logs::new("native", StreamLimits::default());
    let (status, headers, body) = logs.server.call(request("GET", "/?offset=3", &[], ""));
    assert_eq!(
        (status.as_u16(), &headers["cache-control"]),
        (404, &"no-store".parse().unwrap())
    );
    let told: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(
        (&told["lowest_offset"], &told["next_offset"]),
        (&json!(0), &json!(0))
    );
    let encoded = [("content-encoding", "br")];
    assert_eq!(logs.ask("POST", "/", &encoded, "{}").0, 415);
    let (failing, broken) = Server::scripted();
    *failing.lock().unwrap() = Some(|| proglog::Error::Poisoned {
        cause: String::new(),
    });
    let (status, headers, _) = broken.call(request("POST", "/", &[], "{\"record\":\"\"}"));
    assert_eq!(
        (status.as_u16(), &headers["retry-after"]),
        (503, &"1".parse().unwrap())
    );
}

fn reading_goes_on_after_a_segment(engine: &str) {
    let logs = Logs::new(engine, StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "");
    for message in ["a ", "b ", "c "] {
        logs.ask("POST", "/v1/stream/s", &[TEXT], message);
    }
    // The redaction starts a new segment.
    logs.json("DELETE", "/v1/records/s?offset=0", "");
    for message in ["d ", "e "] {
        logs.ask("POST", "/v1/stream/s", &[TEXT], message);
    }
    for (query, left) in [("offset=-1", "b c d e "), ("last=3", "c d e ")] {
        let path = format!("/v1/stream/s?{query}");
        assert_eq!(logs.ask("GET", &path, &[], "").1, left, "{query}");
    }
}

#[test]
fn a_snapshot_takes_long_names_and_reports_a_stream_that_it_cannot_read() {
    let logs = Logs::new("native", StreamLimits::default());
    let long = format!("/v1/stream/{}", "X".repeat(200));
    for path in [&long, "/v1/stream/bad"] {
        logs.ask("PUT", path, &[TEXT], "kept");
    }
    std::fs::write(logs.directory.path().join("streams/bad/stream.json"), "{").unwrap();
    drop(proglog::Log::open(logs.directory.path(), Options::new()).unwrap());
    let mut copy = Logs::new("native", StreamLimits::default());
    let _replaced = std::mem::replace(&mut copy.directory, tempfile::tempdir().unwrap());
    let mut snapshot =
        proglog_server::DirectoryCopy::begin(logs.directory.path(), copy.directory.path()).unwrap();
    snapshot.copy_log().unwrap();
    let copied = snapshot.copy_streams(&|_, _| ()).unwrap();
    snapshot.finish().unwrap();
    assert!(copied.damaged[0].to_string().contains("bad is invalid"));
    copy.restart();
    assert_eq!(copy.ask("GET", &long, &[], "").1, "kept");
}

fn metrics_count_and_time_the_appends_of_all_logs(engine: &str) {
    let logs = Logs::new(engine, StreamLimits::default());
    let text = [TEXT];
    assert_eq!(logs.ask("PUT", "/v1/stream/a", &text, "").0, 201);
    let value = |name: &str| -> u64 {
        let (_, metrics) = logs.ask("GET", "/metrics", &[], "");
        let prefix = format!("proglog_{name} ");
        let found = metrics.lines().find_map(|it| it.strip_prefix(&prefix));
        found.expect(name).parse().unwrap()
    };
    let counts = [
        "appended_records_total",
        "appended_bytes_total",
        "append_seconds_count",
        "commit_seconds_count",
    ];
    let before = counts.map(value);
    // An append's duration is recorded just after its response, so the metrics may lack each log's last append.
    for _ in 0..3 {
        assert_eq!(logs.ask("POST", "/v1/stream/a", &text, "x").0, 204);
        let written = logs.ask("POST", "/v1/records?durability=written", &[], "\"eA==\"");
        assert_eq!(written.0, 200);
    }
    // Check only a lower bound, because other tests in this process add to the same metrics.
    for (name, before) in counts.into_iter().zip(before) {
        assert!(value(name) >= before + 4, "{name}");
    }
    assert!(value("open_streams") >= 1);
}

#[test]
fn offsets_outside_of_a_stream_are_told_apart_however_it_is_read() {
    let logs = Logs::new("native", StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "zero");
    logs.json("DELETE", "/v1/records/s?before=1", "");
    logs.ask("POST", "/v1/stream/s", &[TEXT], "one");
    for live in ["", "&live=long-poll", "&live=sse"] {
        for (offset, status, kind) in [("0_0", 410, "removed"), ("0_3", 409, "offset_out_of_range")]
        {
            let told = logs
                .server
                .get(&format!("/v1/stream/s?offset={offset}{live}"), "");
            assert_eq!(
                (told.0.as_u16(), &told.1["kind"]),
                (status, &json!(kind)),
                "{live}"
            );
            assert_eq!([&told.1["lowest_offset"], &told.1["next_offset"]], [1, 2]);
        }
    }
    assert_eq!(
        logs.ask("GET", "/v1/stream/s?offset=0_2&live=longpoll", &[], "")
            .0,
        400
    );
}

#[test]
fn a_fork_of_json_begins_with_json() {
    let logs = Logs::new("native", StreamLimits::default());
    logs.ask(
        "PUT",
        "/v1/stream/s",
        &[("content-type", "application/json")],
        "[1]",
    );
    let from = [("stream-forked-from", "s")];
    assert_eq!(logs.ask("PUT", "/v1/stream/f", &from, "not json").0, 400);
    assert_eq!(logs.ask("PUT", "/v1/stream/f", &from, "[2,3]").0, 201);
    assert_eq!(logs.ask("GET", "/v1/stream/f", &[], "").1, "[1,2,3]");
}

#[test]
fn redaction_names_the_forks_that_have_a_removed_record() {
    let logs = Logs::new("native", StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "secret");
    logs.ask("PUT", "/v1/stream/f", &[("stream-forked-from", "s")], "");
    logs.json("DELETE", "/v1/records/s?before=1", "");
    let (status, told) = logs.ask("DELETE", "/v1/records/s?offset=0", &[], "");
    assert!(status == 404 && told.contains("redact it in f"), "{told}");
}

#[test]
fn a_stream_that_drops_old_messages_is_never_full() {
    let limits = StreamLimits {
        bytes_max: Some(200_000),
        disk_reserve_bytes: 0,
    };
    let logs = Logs::new("native", limits);
    logs.ask(
        "PUT",
        "/v1/stream/s",
        &[TEXT, ("stream-retain-bytes", "190000")],
        "",
    );
    for _ in 0..6 {
        assert_eq!(
            logs.ask("POST", "/v1/stream/s", &[TEXT], &"x".repeat(60_000))
                .0,
            204
        );
    }
    let large = "1".repeat(90_000);
    for (headers, status) in [
        ([("content-type", "application/json"); 2], 409),
        ([TEXT, ("if-match", "0_1")], 412),
    ] {
        assert_eq!(logs.ask("POST", "/v1/stream/s", &headers, &large).0, status);
    }
    assert_eq!(
        logs.json("GET", "/v1/info/s", "")["lowest_offset"],
        json!(3)
    );
}

#[test]
fn one_large_append_does_not_fill_a_stream_that_drops_old_messages() {
    let limits = StreamLimits {
        bytes_max: Some(80_000),
        disk_reserve_bytes: 0,
    };
    let logs = Logs::new("native", limits);
    logs.ask(
        "PUT",
        "/v1/stream/s",
        &[TEXT, ("stream-retain-bytes", "40000")],
        "",
    );
    let append = |seq: &str, bytes| {
        let headers = [
            TEXT,
            ("producer-id", "p"),
            ("producer-epoch", "0"),
            ("producer-seq", seq),
        ];
        let status = logs
            .ask("POST", "/v1/stream/s", &headers, &"x".repeat(bytes))
            .0;
        (
            status,
            logs.json("GET", "/v1/info/s", "")["lowest_offset"].clone(),
        )
    };
    assert_eq!(append("0", 79_000), (200, json!(0)));
    // An append that can never fit is refused without evicting older records.
    assert_eq!(append("1", 81_000), (507, json!(0)));
    assert_eq!(append("1", 76_000), (200, json!(1)));
    assert_eq!(append("2", 8_000), (200, json!(2)));
    assert_eq!(append("2", 8_000), (204, json!(2)));
}

#[test]
fn the_files_of_deleted_streams_are_kept_until_the_disk_is_full() {
    let mut logs = Logs::new("native", StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[TEXT], "kept");
    logs.json("DELETE", "/v1/stream/s", "");
    for (disk_reserve_bytes, left) in [(0, 1), (u64::MAX, 0)] {
        logs.limits.disk_reserve_bytes = disk_reserve_bytes;
        logs.restart();
        logs.streams.tidy();
        let directories = std::fs::read_dir(logs.directory.path().join("streams"));
        assert_eq!(directories.unwrap().count(), left);
    }
}
