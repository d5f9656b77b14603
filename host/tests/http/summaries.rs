//! Tests the stream features that replicas need: revisions, gaps, summaries, conditional pushes, automatic compaction.

use std::{collections::BTreeSet, fs, future::poll_fn, path::PathBuf, pin::Pin, time::Duration};

use axum::body::HttpBody;
use proglog::{
    AppendOptions, Clock, Log, NewRecord, Offset, Options, embed::Sequencer, format::Frames,
};
use proglog_engine::Mode;
use proglog_server::{
    EngineKind, StreamLimits,
    metadata::{self, Removal, remove_records},
    open,
};
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::{
    program::{files, on_both_engines},
    server::request,
    streams::Logs,
};

on_both_engines!(
    a_summary_replaces_the_records_below_it,
    a_summary_is_refused_unless_it_is_of_the_present_stream,
    the_revision_changes_with_removals_and_only_with_them,
    a_redaction_withdraws_the_summaries_that_may_have_the_record,
    redacted_offsets_outlast_their_gaps,
    frames_have_the_gaps_between_their_records,
    a_push_can_be_conditional,
    a_stream_compacts_itself_and_stays_small,
    a_summary_keeps_tombstones,
);

const JSON: (&str, &str) = ("content-type", "application/json");
const COMPACT: (&str, &str) = ("stream-compact", "key");

/// Returns a server whose stream `a` has this many messages.
fn with_stream(engine: &str, messages: u64) -> Logs {
    let logs = Logs::new(engine, StreamLimits::default());
    logs.ask("PUT", "/v1/stream/a", &[JSON], "");
    logs.append("a", messages);
    logs
}

/// Encodes each (key, value) pair as a batch of one record. The frames are numbered from `first`.
fn frames(first: u64, records: &[(&str, &str)]) -> Vec<u8> {
    let sequencer = Sequencer::new(Options::new().clock(Clock::NONE));
    let encode = |(&(key, value), sequence)| {
        let record = NewRecord::new(value).key(key).timestamp_ms(1000);
        let encoded = sequencer.encode(&[record], AppendOptions::new(), Offset(sequence), 0);
        encoded.unwrap().1.as_bytes().to_vec()
    };
    records.iter().zip(first..).flat_map(encode).collect()
}

impl Logs {
    fn append(&self, name: &str, messages: u64) {
        for _ in 0..messages {
            let path = format!("/v1/stream/{name}");
            assert_eq!(self.ask("POST", &path, &[JSON], "\"message\"").0, 204);
        }
    }

    fn removals(&self, name: &str) -> Value {
        self.json("GET", &format!("/v1/removals/{name}"), "")
    }

    fn revision(&self, name: &str) -> String {
        self.removals(name)["revision"].as_str().unwrap().to_owned()
    }

    fn end(&self, name: &str) -> String {
        let head = request("HEAD", &format!("/v1/stream/{name}"), &[], "");
        let next = &self.server.call(head).1["stream-next-offset"];
        next.to_str().unwrap().to_owned()
    }

    /// Stores a summary for the stream's current revision. `rest` is the query string after `offset=`.
    fn summarize(&self, name: &str, rest: &str, body: &str) -> (u16, Value) {
        let path = format!(
            "/v1/summary/{name}?revision={}&offset={rest}",
            self.revision(name)
        );
        let (status, answer) = self.ask("PUT", &path, &[], body);
        (status, serde_json::from_str(&answer).unwrap())
    }

    fn summary(&self, name: &str) -> Option<String> {
        let (status, body) = self.ask("GET", &format!("/v1/summary/{name}"), &[], "");
        assert!(status == 200 || body.contains("no_summary"), "{body}");
        (status == 200).then_some(body)
    }

    fn fork(&self, name: &str, offset: &str) -> u16 {
        let headers = [("stream-forked-from", "a"), ("stream-fork-offset", offset)];
        self.ask("PUT", &format!("/v1/stream/{name}"), &headers, "")
            .0
    }

    fn push(&self, headers: &[(&str, &str)], frames: Vec<u8>) -> (u16, Value) {
        let push = request("POST", "/v1/producers/ZA/a", headers, frames);
        let (status, answer) = self.server.call_json(push);
        (status.as_u16(), answer)
    }

    fn home(&self) -> PathBuf {
        self.directory.path().join("streams/a")
    }

    fn has_in_files(&self, text: &str) -> bool {
        let has_it = |(_, bytes): &(_, Vec<u8>)| String::from_utf8_lossy(bytes).contains(text);
        files(&self.home()).iter().any(has_it)
    }
}

fn a_summary_replaces_the_records_below_it(engine: &str) {
    let mut logs = with_stream(engine, 3);
    assert_eq!(logs.summary("a"), None);
    let (third, before) = (logs.end("a"), logs.revision("a"));
    let (status, kept) = logs.summarize("a", &format!("{third}&history=keep"), "kept");
    assert_eq!(
        (status, &kept["offset"], &kept["bytes"]),
        (200, &json!(3), &json!(4))
    );
    let removals = logs.removals("a");
    assert_eq!(
        (&removals["summary"], &removals["lowestOffset"]),
        (&kept, &json!(0))
    );
    assert_ne!(removals["revision"], before);

    // If a summary ends inside a segment, that segment stays until the next summary.
    logs.append("a", 1);
    assert_eq!(logs.summarize("a", &third, "first").0, 200);
    logs.append("a", 2);
    let sixth = logs.end("a");
    logs.append("a", 1);
    let (_, second) = logs.summarize("a", &sixth, "second");
    assert_eq!(logs.removals("a")["lowestOffset"], 4);
    let removals = logs.removals("a");
    logs.restart();
    assert_eq!(logs.removals("a"), removals);
    let (_, headers, body) = logs.server.call(request("GET", "/v1/summary/a", &[], ""));
    assert_eq!(
        (&*body, headers["stream-next-offset"].to_str().unwrap()),
        (&b"second"[..], &*sixth)
    );
    let etag = second["id"].to_string();
    assert_eq!(headers["etag"], etag);
    assert_eq!(
        logs.ask("GET", "/v1/summary/a", &[("if-none-match", &etag)], "")
            .0,
        304
    );

    assert_eq!(logs.summarize("a", &logs.end("a"), "").0, 200);
    assert_eq!(
        (logs.summary("a").as_deref(), logs.has_in_files("message")),
        (Some(""), false)
    );
    assert_eq!(
        logs.ask("GET", &format!("/v1/stream/a?offset={third}"), &[], "")
            .0,
        410
    );
    assert_eq!(logs.ask("DELETE", "/v1/summary/a", &[], "").0, 204);
    assert_eq!(logs.summary("a"), None);
    assert_ne!(logs.revision("a"), before);
}

fn a_summary_is_refused_unless_it_is_of_the_present_stream(engine: &str) {
    let logs = with_stream(engine, 2);
    let second = logs.end("a");
    logs.append("a", 2);
    let (fourth, old) = (logs.end("a"), logs.revision("a"));
    logs.json("DELETE", "/v1/records/a?offset=0", "");
    let stale = format!("/v1/summary/a?offset={fourth}&revision={old}");
    assert_eq!(logs.ask("PUT", &stale, &[], "x").0, 412);
    for query in [
        "",
        "?offset=0_0",
        "?offset=-1&revision=0",
        "?offset=0_0&revision=0&history=drop",
    ] {
        assert_eq!(
            logs.ask("PUT", &format!("/v1/summary/a{query}"), &[], "x")
                .0,
            400
        );
    }
    assert_eq!(logs.summarize("a", "0_5", "x").0, 409);
    assert_eq!(
        logs.summarize("a", &format!("{fourth}&history=keep"), "x")
            .0,
        200
    );
    assert_eq!(logs.summarize("a", &second, "y").0, 412);

    logs.json("DELETE", "/v1/records/a?after=2", "");
    logs.append("a", 3);
    assert_eq!(logs.summary("a"), None);
    assert_eq!(logs.summarize("a", &fourth, "x").0, 409);

    // A summary is discarded once records after it are removed, because a reader could not continue from it.
    assert_eq!(
        logs.summarize("a", &format!("{second}&history=keep"), "x")
            .0,
        200
    );
    logs.json("DELETE", "/v1/records/a?before=6", "");
    assert_eq!(
        (logs.summary("a"), logs.home().join("summary").exists()),
        (None, false)
    );
    assert_eq!(logs.summarize("a", &second, "x").0, 412);
}

fn the_revision_changes_with_removals_and_only_with_them(engine: &str) {
    let mut logs = with_stream(engine, 100);
    let mut seen = vec![logs.revision("a")];
    let mut expect = |logs: &mut Logs, gaps: Value| {
        let revision = logs.revision("a");
        assert!(!seen.contains(&revision), "{gaps}");
        for _ in 0..2 {
            assert_eq!(
                (&logs.removals("a")["gaps"], &logs.revision("a")),
                (&gaps, &revision)
            );
            logs.append("a", 1);
            logs.restart();
        }
        seen.push(revision);
    };
    for offset in [3, 4, 99] {
        logs.json("DELETE", &format!("/v1/records/a?offset={offset}"), "");
    }
    expect(&mut logs, json!([[3, 4, 4], [99, 99, 4]]));
    assert_eq!(
        logs.json("GET", "/v1/removals/a?from=4", "")["gaps"][0],
        json!([4, 4, 4])
    );
    logs.json("DELETE", "/v1/records/a?after=89", "");
    expect(&mut logs, json!([[3, 4, 4]]));
    logs.json("POST", "/v1/records/a?skip_to=10000", "");
    expect(&mut logs, json!([[3, 4, 4], [92, 9999, 3]]));

    // Restore the same backup twice. Each time, redact a different record of the same size without the server.
    let backup = files(&logs.home());
    for offset in [50, 51] {
        logs.streams.close().unwrap();
        fs::remove_dir_all(logs.home()).unwrap();
        fs::create_dir(logs.home()).unwrap();
        for (name, bytes) in &backup {
            fs::write(logs.home().join(name), bytes).unwrap();
        }
        Log::open(logs.home(), Options::new())
            .unwrap()
            .redact(Offset(offset))
            .unwrap();
        logs.restart();
        expect(
            &mut logs,
            json!([[3, 4, 4], [offset, offset, 4], [92, 9999, 3]]),
        );
    }
}

fn a_redaction_withdraws_the_summaries_that_may_have_the_record(engine: &str) {
    let mut logs = with_stream(engine, 2);
    let second = logs.end("a");
    logs.append("a", 1);
    let third = logs.end("a");
    assert_eq!(logs.fork("whole", &third), 201);
    assert_eq!(logs.summarize("a", &third, "secret").0, 200);
    logs.append("a", 2);
    assert_eq!(
        (logs.fork("late", &third), logs.fork("early", &second)),
        (201, 410)
    );
    assert_eq!(logs.summary("late").as_deref(), Some("secret"));
    let redact = |name, offset| {
        logs.json(
            "DELETE",
            &format!("/v1/records/{name}?offset={offset}&keep_state=false"),
            "",
        )
    };
    assert_eq!(redact("a", 3).get("summary_withdrawn"), None);
    assert_eq!(logs.fork("other", &third), 201);
    assert_eq!(
        redact("other", 1)["copies_in"],
        json!(["a", "late", "whole"])
    );

    let answer = redact("a", 1);
    let expected = json!({"lowest_offset": 3, "next_offset": 5, "copies_left": false, "summary_withdrawn": true, "history_gone": true});
    assert_eq!(answer, expected);
    assert_eq!(
        (logs.summary("late"), logs.has_in_files("secret")),
        (None, false)
    );
    assert_eq!(logs.removals("whole")["gaps"], json!([[1, 1, 4]]));

    // Repeating a redaction keeps a summary that was made after the record was first redacted.
    assert_eq!(
        logs.summarize("a", &format!("{}&history=keep", logs.end("a")), "new")
            .0,
        200
    );
    assert_eq!(logs.ask("DELETE", "/v1/records/a?offset=3", &[], "").0, 410);
    assert_eq!(logs.summary("a").as_deref(), Some("new"));
    logs.streams.close().unwrap();
    let log = open(
        EngineKind::Native,
        &logs.home(),
        Mode::Write,
        Options::new(),
    )
    .unwrap();
    remove_records(&logs.home(), &*log, Removal::At(Offset(4)), || {
        log.redact(Offset(4))
    })
    .unwrap();
    log.close().unwrap();
    logs.restart();
    assert_eq!(logs.summary("a"), None);
}

fn redacted_offsets_outlast_their_gaps(engine: &str) {
    let mut logs = with_stream(engine, 10);
    let redacted = |logs: &Logs, name| logs.removals(name)["redacted"].clone();
    for offset in [1, 2, 9] {
        logs.json("DELETE", &format!("/v1/records/a?offset={offset}"), "");
    }
    assert_eq!(redacted(&logs, "a"), json!([]));
    // Truncate and append, so that the redacted offset 9 is reused. Then redact offset 4 without the server.
    logs.json("DELETE", "/v1/records/a?after=7", "");
    logs.append("a", 2);
    logs.streams.close().unwrap();
    let log = Log::open(logs.home(), Options::new()).unwrap();
    log.redact(Offset(4)).unwrap();
    drop(log);
    logs.restart();
    assert_eq!(logs.fork("before", &logs.end("a")), 201);
    logs.json("DELETE", "/v1/records/before?before=10", "");
    assert_eq!(logs.summarize("a", &logs.end("a"), "x").0, 200);
    assert_eq!(logs.fork("after", &logs.end("a")), 201);
    for name in ["a", "before", "after"] {
        assert_eq!(redacted(&logs, name), json!([[1, 2], [4, 4]]), "{name}");
    }

    // Redact a record that a summary has already replaced.
    logs.json("DELETE", "/v1/records/a?offset=6&keep_state=false", "");
    logs.ask("PUT", "/v1/stream/copy", &[JSON], "");
    logs.json("POST", "/v1/records/copy?skip_to=10", "");
    let effects = logs.json("GET", "/v1/effects/a", "").to_string();
    logs.json("POST", "/v1/effects/copy", &effects);
    logs.json("DELETE", "/v1/records/copy?before=10", "");
    logs.restart();
    for name in ["a", "before", "after", "copy"] {
        assert_eq!(
            redacted(&logs, name),
            json!([[1, 2], [4, 4], [6, 6]]),
            "{name}"
        );
    }
    assert_eq!(
        logs.json("GET", "/v1/removals/a?from=11", "")
            .get("redacted"),
        None
    );
}

#[test]
fn a_stream_keeps_its_highest_redacted_ranges_and_adopts_none_with_a_record() {
    let logs = with_stream("native", 0);
    logs.json("POST", "/v1/records/a?skip_to=30000", "");
    logs.append("a", 1);
    let adopt = |ranges: Vec<(u64, u64)>| {
        let remnant = |(first, last)| json!({"redacted_from": first, "offset": last});
        let remnants = Value::from_iter(ranges.into_iter().map(remnant));
        logs.json("POST", "/v1/effects/a", &remnants.to_string());
    };
    for start in (0..10_000).step_by(2500) {
        adopt((start..start + 2500).map(|it| (2 * it, 2 * it)).collect());
    }
    adopt(vec![
        (25_000, 25_001),
        (27_000, 26_000),
        (29_999, 30_000),
        (40_000, u64::MAX),
    ]);
    logs.json("DELETE", "/v1/records/a?before=30001", "");
    let redacted = &logs.removals("a")["redacted"];
    assert_eq!(
        [&redacted[0], &redacted[9999], &redacted[10_000]],
        [&json!([2, 2]), &json!([25_000, 25_001]), &Value::Null]
    );
}

fn frames_have_the_gaps_between_their_records(engine: &str) {
    let logs = with_stream(engine, 100);
    for offset in (2..90).step_by(7).chain(40..43).collect::<BTreeSet<_>>() {
        logs.json("DELETE", &format!("/v1/records/a?offset={offset}"), "");
    }
    let (_, _, body) = logs
        .server
        .call(request("GET", "/v1/records/a?from=0", &[], ""));
    let (mut frames, mut next) = (Frames::new(body), Offset(0));
    while let Some(frame) = frames.next_frame() {
        let offsets = frame.unwrap().offsets();
        assert_eq!(std::mem::replace(&mut next, offsets.end), offsets.start);
    }
    assert_eq!(next, Offset(100));
}

fn a_push_can_be_conditional(engine: &str) {
    let logs = with_stream(engine, 1);
    assert_eq!(
        logs.push(&[], Vec::new()).1,
        json!({"appended": 0, "known": 0, "source": "ZA"})
    );
    // Small and large requests take different code paths.
    for (first, count) in [(0, 2), (10, 4500)] {
        let (old, sent) = (logs.end("a"), vec![("k", "1"); count]);
        logs.append("a", 1);
        let end = logs.end("a");
        let (status, answer) = logs.push(&[("if-match", &old)], frames(first, &sent));
        assert_eq!(
            (status, &answer["kind"], &logs.end("a")),
            (412, &json!("conflict"), &end)
        );
        for (appended, known) in [(count, 0), (0, count)] {
            let (_, answer) = logs.push(&[("if-match", &end)], frames(first, &sent));
            let told = ["appended", "known", "source"].map(|it| answer[it].clone());
            assert_eq!(told, [json!(appended), json!(known), json!("ZA")]);
        }
        let overlapping = frames(first + 1, &sent);
        assert_eq!(logs.push(&[("if-match", &end)], overlapping.clone()).0, 412);
        assert_eq!(
            logs.push(&[("if-match", &logs.end("a"))], overlapping).1["appended"],
            1
        );
    }
    assert_eq!(logs.removals("a")["nextOffset"], 4507);
    assert!(!logs.has_in_files("source-timestamp-ms"));
}

fn a_stream_compacts_itself_and_stays_small(engine: &str) {
    let mut logs = Logs::new(engine, StreamLimits::default());
    let seconds = ("stream-tombstone-seconds", "0");
    for headers in [[JSON, seconds], [JSON, ("stream-compact", "true")]] {
        assert_eq!(logs.ask("PUT", "/v1/stream/a", &headers, "").0, 400);
    }
    assert_eq!(
        logs.ask("PUT", "/v1/stream/a", &[JSON, COMPACT, seconds], "")
            .0,
        201
    );
    assert_eq!(logs.ask("PUT", "/v1/stream/a", &[JSON], "").0, 409);
    let (_, headers, _) = logs.server.call(request("HEAD", "/v1/stream/a", &[], ""));
    assert_eq!([&headers[COMPACT.0], &headers[seconds.0]], ["key", "0"]);
    let large = format!("\"{}\"", "x".repeat(90_000));
    for round in 0..60 {
        let mut records = vec![("gone", &*large); 2];
        records.extend([("kept", "1"), ("gone", "")]);
        assert_eq!(logs.push(&[], frames(round * 4, &records)).0, 200);
        logs.streams.tidy();
        assert_eq!(logs.ask("GET", "/v1/stream/a", &[], "").1, "[1]", "{round}");
    }
    let all = files(&logs.home());
    assert!(all.len() < 80, "{}", all.len());
    assert!(fs::metadata(logs.home().join("state.json")).unwrap().len() < 2000);
    let removals = logs.removals("a");
    assert_eq!(
        removals["gaps"],
        json!([[removals["lowestOffset"], 237, 1], [239, 239, 1]])
    );
    logs.restart();
    assert_eq!(logs.push(&[], Vec::new()).1["sequence"], 239);
    logs.streams.tidy();
    assert_eq!(logs.removals("a"), removals);
}

fn a_summary_keeps_tombstones(engine: &str) {
    let logs = Logs::new(engine, StreamLimits::default());
    logs.ask("PUT", "/v1/stream/a", &[JSON, COMPACT], "");
    logs.push(&[], frames(0, &[("k", "1")]));
    logs.summarize("a", &logs.end("a"), "k is 1");
    logs.push(&[], frames(1, &[("k", "2"), ("k", "")]));
    logs.json(
        "POST",
        "/v1/compact/a",
        r#"{"tombstones_kept": {"secs": 0, "nanos": 0}}"#,
    );
    assert_eq!(logs.removals("a")["gaps"], json!([[1, 1, 1]]));
}

#[test]
fn followers_are_woken_by_summaries_and_by_the_lowest_offset() {
    let logs = with_stream("native", 100);
    let follow = r#"{"streams": {"a": "now"}, "format": "frames"}"#;
    let follow = logs
        .server
        .app
        .clone()
        .oneshot(request("POST", "/v1/follow", &[], follow));
    let mut body = logs.server.runtime.block_on(follow).unwrap().into_body();
    let mut expect_event = || {
        let now = logs.removals("a");
        let wanted = format!(
            r#""lowestOffset":{},"revision":{}"#,
            now["lowestOffset"], now["revision"]
        );
        let found = async {
            loop {
                let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
                if String::from_utf8_lossy(frame.unwrap().unwrap().data_ref().unwrap())
                    .contains(&wanted)
                {
                    break;
                }
            }
        };
        let found = async { tokio::time::timeout(Duration::from_secs(60), found).await };
        logs.server.runtime.block_on(found).unwrap();
    };
    expect_event();
    assert_ne!(
        logs.json("DELETE", "/v1/records/a?before=90", "")["lowest_offset"],
        0
    );
    expect_event();
    logs.summarize("a", &format!("{}&history=keep", logs.end("a")), "x");
    expect_event();
    logs.ask("DELETE", "/v1/summary/a", &[], "");
    expect_event();
}

#[test]
fn following_once_gives_each_stream_whole_and_ends() {
    let logs = with_stream("native", 2);
    logs.summarize("a", &format!("{}&history=keep", logs.end("a")), "state");
    logs.append("a", 1);
    for name in ["gap", "large", "known"] {
        logs.ask("PUT", &format!("/v1/stream/{name}"), &[JSON], "[1,2]");
    }
    logs.json("DELETE", "/v1/records/gap?offset=0", "");
    logs.summarize("large", &logs.end("large"), &"x".repeat(2000));
    let item = |name: &str, offset: &str| json!({ "stream": name, "offset": offset });
    let mut list = Vec::from(["a", "gap", "large", "none"].map(|it| item(it, "-1")));
    list.push(item("known", &logs.end("known")));
    let body = json!({ "list": list, "once": true, "bytesMax": 1000 }).to_string();
    let (_, answer) = logs.ask("POST", "/v1/follow", &[], &body);
    let events = answer.lines().filter_map(|it| it.strip_prefix("data:"));
    let events = Vec::from_iter(events.map(|it| serde_json::from_str::<Value>(it).unwrap()));
    assert_eq!(events.len(), 5, "{answer}");
    for (name, key, wanted) in [
        ("a", "type", json!("application/json")),
        ("a", "removals", logs.removals("a")),
        ("a", "summary", json!("c3RhdGU=")),
        ("a", "messages", json!(["message"])),
        ("gap", "removals", logs.removals("gap")),
        ("gap", "messages", json!([2])),
        ("large", "isLarge", json!(true)),
        ("none", "status", json!(404)),
        ("known", "upToDate", json!(true)),
        ("known", "removals", Value::Null),
    ] {
        let event = events.iter().find(|it| it["stream"] == name).unwrap();
        assert_eq!(event[key], wanted, "{event}");
    }
}

#[test]
fn a_damaged_summary_is_never_served_or_taken_for_none() {
    for (damaged, status_of_removals) in [("state", 200), ("offset", 500)] {
        let mut logs = with_stream("native", 1);
        logs.summarize("a", &logs.end("a"), "state");
        logs.streams.close().unwrap();
        crate::program::flip_a_bit(&logs.home().join("summary"), damaged.as_bytes());
        logs.restart();
        assert_eq!(logs.ask("GET", "/v1/summary/a", &[], "").0, 500);
        assert_eq!(
            logs.ask("GET", "/v1/removals/a", &[], "").0,
            status_of_removals
        );
        logs.append("a", 1);
        logs.streams.close().unwrap();
        let found = metadata::verify(&logs.home(), true).unwrap();
        assert_eq!(Vec::from_iter(found.iter().map(|it| it.file)), ["summary"]);
        metadata::repair(&logs.home(), &found[0]).unwrap();
        logs.restart();
        assert_eq!(logs.summary("a"), None);
    }
}

#[test]
fn a_summary_counts_as_bytes_of_its_stream() {
    let limits = StreamLimits {
        bytes_max: Some(1000),
        disk_reserve_bytes: 0,
    };
    let logs = Logs::new("native", limits);
    logs.ask(
        "PUT",
        "/v1/stream/a",
        &[JSON],
        &format!("\"{}\"", "x".repeat(800)),
    );
    let (end, state) = (logs.end("a"), "s".repeat(700));
    assert_eq!(
        logs.summarize("a", &format!("{end}&history=keep"), &state)
            .0,
        507
    );
    assert_eq!(logs.summarize("a", &end, &state).0, 200);
    let append = || {
        logs.ask("POST", "/v1/stream/a", &[JSON], &"1".repeat(400))
            .0
    };
    assert_eq!(append(), 507);
    logs.ask("DELETE", "/v1/summary/a", &[], "");
    assert_eq!(append(), 204);
}

#[test]
fn streams_are_listed_by_prefix_and_in_pages() {
    let logs = with_stream("native", 0);
    for name in ["b/3", "b/1", "c", "b/2"] {
        logs.ask("PUT", &format!("/v1/stream/{name}"), &[], "");
    }
    for (query, names, next) in [
        ("", "a b/1 b/2 b/3 c", None),
        ("prefix=b/&limit=2", "b/1 b/2", Some("b/2")),
        ("prefix=b/&limit=2&after=b/2", "b/3", None),
        ("after=b/2&limit=2", "b/3 c", None),
        ("delimiter=/&limit=2", "a", Some("b/")),
        ("delimiter=/&limit=1&after=b/", "c", None),
    ] {
        let list = logs.json("GET", &format!("/v1/streams?{query}"), "");
        let found = list["streams"].as_array().unwrap().iter();
        let found: Vec<_> = found.map(|it| it["name"].as_str().unwrap()).collect();
        assert_eq!((&*found.join(" "), list["next"].as_str()), (names, next));
    }
    assert_eq!(logs.ask("GET", "/v1/streams?limit=0", &[], "").0, 400);
}

#[test]
fn a_gap_is_listed_even_if_it_has_the_size_of_its_record() {
    let logs = Logs::new("native", StreamLimits::default());
    logs.json("PUT", "/v1/stream/a", "");
    for value in ["eA==", "eHg=", "eHh4", "eHh4eA=="] {
        let record = json!({ "value": value, "timestamp_ms": 0 }).to_string();
        logs.json("POST", "/v1/records/a", &record);
        logs.json("POST", "/v1/records/a", &record);
    }
    for offset in [6, 4, 2, 0] {
        logs.json("DELETE", &format!("/v1/records/a?offset={offset}"), "");
        assert_eq!(logs.removals("a")["gaps"][0], json!([offset, offset, 4]));
    }
}

#[test]
fn a_redaction_reaches_removed_forks_after_an_undeletion_without_the_source() {
    for (redacted, deleted, reached) in [("a", "c", "c"), ("c", "a", "d")] {
        let logs = with_stream("native", 1);
        for (fork, source) in [("b", "a"), ("c", "b"), ("d", "c")] {
            let headers = [("stream-forked-from", source)];
            assert_eq!(
                logs.ask("PUT", &format!("/v1/stream/{fork}"), &headers, "")
                    .0,
                201
            );
        }
        for name in ["d", "c", "b"] {
            logs.json("DELETE", &format!("/v1/stream/{name}"), "");
        }
        logs.json("POST", "/v1/removed/c", "");
        logs.json("DELETE", "/v1/removed/b", "");
        logs.json("DELETE", &format!("/v1/stream/{deleted}"), "");
        logs.json("DELETE", &format!("/v1/records/{redacted}?offset=0"), "");
        logs.json("POST", &format!("/v1/removed/{reached}"), "");
        assert_eq!(
            logs.json("GET", &format!("/v1/stream/{reached}"), ""),
            json!([])
        );
    }
}

#[test]
fn retention_keeps_the_summary_of_a_stream_that_was_closed_after_it() {
    let logs = with_stream("native", 2);
    assert_eq!(logs.summarize("a", &logs.end("a"), "all").0, 200);
    let closed = logs.ask("POST", "/v1/stream/a", &[("stream-closed", "true")], "");
    assert_eq!(closed.0, 204);
    // The closing record must be older than the shortest retention.
    std::thread::sleep(Duration::from_millis(1100));
    let settings = logs.json("PATCH", "/v1/settings/a", r#"{"retain_seconds":1}"#);
    assert_eq!(settings["removes"]["summary"], false);
    assert_eq!(logs.summary("a").as_deref(), Some("all"));
}

#[test]
fn erasing_a_stream_with_forks_keeps_a_stray_log_inside_it() {
    let logs = with_stream("native", 1);
    assert_eq!(logs.fork("b", &logs.end("a")), 201);
    let stray = logs.home().join("orders");
    drop(Log::open(&stray, Options::new()).unwrap());
    logs.json("DELETE", "/v1/stream/a", "");
    logs.json("DELETE", "/v1/removed/a", "");
    assert!(stray.join("0.store").exists() && !logs.home().join("0.store").exists());
}
