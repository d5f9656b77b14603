//! An operator changes the retention and the expiry of streams, and sets defaults.

use proglog::{Clock, Log, NewRecord, Options};
use proglog_harness::{Server, wait_until};
use serde_json::{Value, json};

use crate::{
    program::{self, on_both_engines, printed},
    served::Site,
};

on_both_engines!(
    a_lower_storage_limit_does_not_empty_a_stream,
    a_new_retention_does_not_empty_a_stream_that_is_at_its_storage_limit,
    a_new_retention_removes_records_and_keeps_a_repeated_put_working,
    a_changed_expiry_counts_and_refuses_the_old_put,
    defaults_fill_in_what_a_client_leaves_out,
    an_oversized_segment_stays_until_later_ones_fill_the_limit,
    closing_a_stream_keeps_its_newest_message,
);

impl Site {
    fn put(&self, stream: &str, headers: &[(&str, &str)]) -> u16 {
        self.send(&format!("PUT /v1/stream/{stream}"), headers, "")
            .status()
    }

    fn retention(&self, stream: &str) -> [Value; 2] {
        let settings = self.ok(&format!("GET /v1/settings/{stream}"), "");
        ["retain_bytes", "retain_seconds"].map(|it| settings[it].clone())
    }
}

fn a_new_retention_removes_records_and_keeps_a_repeated_put_working(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let asked = [("stream-retain-seconds", "3600")];
    site.create("s", &asked, "");
    let message = format!("\"{}\"", "x".repeat(40_000));
    let fill = |site: &Site| (0..20).for_each(|_| assert_eq!(site.append("s", &message), 204));
    fill(&site);
    let said = site.run(
        "configure",
        &[
            &site.url("s"),
            &"--retain-bytes",
            &"128K",
            &"--retain-age",
            &"none",
        ],
    );
    assert_eq!(
        said,
        (
            0,
            "s: does not expire; keeps records up to 131072 bytes (128.00 KiB); removes 0 records now, and 20 when newer ones fill the limit\n".into()
        )
    );
    fill(&site);
    wait_until("old records are removed", || {
        site.ok("GET /v1/info/s", "")["lowest_offset"].as_u64() > Some(30)
    });
    site.kill_and_start();
    assert_eq!(site.retention("s"), [json!(131_072), Value::Null]);
    let other = [("stream-retain-seconds", "60")];
    assert_eq!([site.put("s", &asked), site.put("s", &other)], [200, 409]);
    let head = site.send("HEAD /v1/stream/s", &[], "");
    assert_eq!(head.header("stream-retain-bytes"), "131072");
}

fn an_oversized_segment_stays_until_later_ones_fill_the_limit(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("s", &[], "");
    let message = format!("\"{}\"", "x".repeat(40_000));
    let fill = |count| (0..count).for_each(|_| assert_eq!(site.append("s", &message), 204));
    // Each change enforces the retention before it is answered.
    let lowest_with = |bytes: u64| {
        site.ok(
            "PATCH /v1/settings/s",
            &json!({ "retain_bytes": bytes }).to_string(),
        );
        site.ok("GET /v1/info/s", "")["lowest_offset"].clone()
    };
    fill(12);
    assert_eq!(lowest_with(400_000), 0);
    fill(2);
    assert_eq!(lowest_with(400_001), 0);
    let (_, said) = site.run(
        "configure",
        &[&site.url("s"), &"--retain-bytes=1K", &"--dry-run"],
    );
    assert_eq!(site.retention("s")[0], 400_001);
    let lowest = lowest_with(1024);
    assert!(
        lowest.as_u64() >= Some(12) && said.contains(&format!("removes {lowest} records now")),
        "{said}"
    );
}

#[test]
fn a_small_size_limit_keeps_most_of_what_fits() {
    for (of_server, of_stream) in [("60K", "1000000"), ("1G", "61440")] {
        let site = Site::new("native", &["--stream-bytes-max", of_server]);
        site.create("s", &[("stream-retain-bytes", of_stream)], "");
        let message = format!("\"{}\"", "x".repeat(5000));
        for appended in 1..=16 {
            assert_eq!(site.append("s", &message), 204);
            let kept = site.read("s").matches(&message).count();
            assert!(kept >= appended.min(8), "{kept} of {appended}");
        }
        site.ok("PATCH /v1/settings/s", r#"{"retain_bytes":61441}"#);
        // Twelve messages fit, and they go three at a time.
        assert_eq!(site.read("s").matches(&message).count(), 10);
    }
}

fn closing_a_stream_keeps_its_newest_message(engine: &str) {
    let site = Site::new(engine, &["--segment-bytes-max", "1K"]);
    let message = format!("[\"{}\"]", "x".repeat(2000));
    site.create("s", &[], &message);
    site.close("s", "");
    site.ok("PATCH /v1/settings/s", r#"{"retain_bytes":100}"#);
    assert_eq!(site.read("s"), message);
}

fn a_changed_expiry_counts_and_refuses_the_old_put(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let (asked, changed) = ([("stream-ttl", "3600")], [("stream-ttl", "7200")]);
    site.create("s", &asked, "1");
    site.ok("PATCH /v1/settings/s", r#"{"ttl_seconds":7200}"#);
    site.kill_and_start();
    assert_eq!([site.put("s", &asked), site.put("s", &changed)], [409, 200]);
    let settings = site.ok(
        "PATCH /v1/settings/s",
        r#"{"expires_at":"2999-01-01T00:00:00Z"}"#,
    );
    assert_eq!(settings["ttl_seconds"], Value::Null);
    assert_eq!(
        site.run("configure", &[&site.url("s"), &"--ttl", &"1s"]).0,
        0
    );
    wait_until("the stream expires", || site.kept() == ["s"]);
}

fn defaults_fill_in_what_a_client_leaves_out(engine: &str) {
    let flags = [
        "--stream-retain-age=*=30d",
        "--stream-retain-age=chat/*=1h",
        "--stream-retain-bytes=chat/*=1M",
    ];
    let site = Site::new(engine, &flags);
    let asked = [("stream-retain-seconds", "60")];
    for expected in [201, 200] {
        let statuses = [
            site.put("chat/a", &[]),
            site.put("chat/b", &asked),
            site.put("other", &[]),
        ];
        assert_eq!(statuses, [expected; 3]);
    }
    assert_eq!(site.retention("chat/a"), [1 << 20, 3600]);
    assert_eq!(site.retention("chat/b"), [1 << 20, 60]);
    assert_eq!(site.retention("other"), [Value::Null, json!(30 * 86_400)]);
}

#[test]
fn an_invalid_change_changes_nothing() {
    let site = Site::new("native", &[]);
    site.create("s", &[], "1");
    let before = site.ok("GET /v1/settings/s", "");
    for (body, advice) in [
        ("[]", "send JSON such as"),
        (
            r#"{"retain_seconds":5,"retain_bytes":0}"#,
            "a whole number above 0",
        ),
        (r#"{"ttl_seconds":"60"}"#, "a whole number above 0"),
        (
            r#"{"ttl_seconds":5,"expires_at":"2999-01-01T00:00:00Z"}"#,
            "not both",
        ),
        (r#"{"expires_at":"tomorrow"}"#, "a time such as"),
        (r#"{"expires_at":"2001-01-01T00:00:00Z"}"#, "has passed"),
        (r#"{"content_type":"text/plain"}"#, "cannot be changed"),
    ] {
        let answer = site.send("PATCH /v1/settings/s", &[], body);
        assert!(
            answer.status() == 400 && answer.0.body().contains(advice),
            "{body}: {:?}",
            answer.0
        );
    }
    assert_eq!(site.ok("GET /v1/settings/s", ""), before);
    assert_eq!(
        site.send("PATCH /v1/settings/none", &[], "{}").status(),
        404
    );
}

#[test]
fn only_an_administrator_changes_settings_or_sees_removed_streams() {
    let root = tempfile::tempdir().unwrap();
    let tokens = root.path().join("tokens").display().to_string();
    let token = |words: &str| {
        let mut command = proglog_harness::piped(env!("CARGO_BIN_EXE_proglog"));
        command.args(["token", &tokens]).args(words.split(' '));
        format!(
            "Bearer {}",
            String::from_utf8(printed(command, b"")).unwrap().trim()
        )
    };
    let (ops, ada) = (
        token("ops --admin *"),
        token("ada --admin ada/* --create * --append * --read *"),
    );
    let served = Server::start(program::serve(
        "native",
        &root.path().join("log"),
        &["--tokens", &tokens],
    ));
    let ask =
        |token: &str, request: &str, body| served.ask(request, &[("authorization", token)], body);
    for name in ["ada/gone", "bob/gone", "bob/here"] {
        assert_eq!(ask(&ada, &format!("PUT /v1/stream/{name}"), "1").0, 201);
    }
    for name in ["ada/gone", "bob/gone"] {
        assert_eq!(ask(&ops, &format!("DELETE /v1/stream/{name}"), "").0, 204);
    }
    for request in [
        "PATCH /v1/settings/bob/here",
        "POST /v1/removed/bob/gone",
        "DELETE /v1/removed/bob/gone",
        "DELETE /v1/records/bob/gone?offset=0",
    ] {
        assert_eq!(ask(&ada, request, "{}").0, 403, "{request}");
    }
    let (_, listed) = ask(&ada, "GET /v1/removed", "");
    assert!(
        listed.contains("ada/gone") && !listed.contains("bob"),
        "{listed}"
    );
    assert_eq!(ask(&ada, "GET /v1/settings/bob/here", "").0, 200);
    assert_eq!(served.status("GET /v1/removed"), 401);
}

fn a_new_retention_does_not_empty_a_stream_that_is_at_its_storage_limit(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("s", &[], "");
    let message = format!("\"{}\"", "x".repeat(40_000));
    (0..12).for_each(|_| assert_eq!(site.append("s", &message), 204));
    site.stop();
    site.start_with(&[("PROGLOG_STREAM_BYTES_MAX", "500000")]);
    assert_ne!(site.append("s", &message), 204);
    site.ok("PATCH /v1/settings/s", r#"{"retain_bytes":400000}"#);
    let kept = Vec::from_iter((13..30).map(|next| {
        assert_eq!(site.append("s", &message), 204);
        next - site.ok("GET /v1/info/s", "")["lowest_offset"]
            .as_u64()
            .unwrap()
    }));
    assert!(
        kept.iter().min() >= Some(&8) && kept.last() <= Some(&12),
        "{kept:?}"
    );
}

fn a_lower_storage_limit_does_not_empty_a_stream(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let messages = |count| json!(vec!["x".repeat(40_000); count]).to_string();
    let retention = [("stream-retain-bytes", "1000000000")];
    site.create("unlimited", &[], &messages(13));
    site.create("above", &retention, &messages(13));
    site.create("below", &retention, &messages(6));
    assert_eq!(site.append("below", &messages(6)), 204);
    site.stop();
    site.start_with(&[("PROGLOG_STREAM_BYTES_MAX", "500000")]);
    for (name, old) in [("above", 13), ("below", 12)] {
        let lowest_after = |count| {
            assert_eq!(site.append(name, &messages(count)), 204);
            site.ok(&format!("GET /v1/info/{name}"), "")["lowest_offset"].clone()
        };
        assert_eq!([1, 5, 5].map(lowest_after), [0; 3], "{name}");
        assert_eq!(lowest_after(2), old + 1, "{name}");
    }
    let forecast = site.ok(
        "PATCH /v1/settings/unlimited",
        r#"{"retain_bytes":1000000000,"dry_run":true}"#,
    );
    assert_eq!(
        forecast["removes"],
        json!({"now": 0, "later": 13, "summary": false})
    );
}

#[test]
fn a_dry_run_names_a_summary_that_goes_later() {
    let site = Site::new("native", &[]);
    site.create("s", &[], "1");
    site.ok(&(site.served().summary_request("s") + "&history=keep"), "1");
    assert_eq!(
        site.append("s", &json!(vec!["x".repeat(40_000); 4]).to_string()),
        204
    );
    let forecast = site.ok(
        "PATCH /v1/settings/s",
        r#"{"retain_bytes":100000,"dry_run":true}"#,
    );
    assert_eq!(
        forecast["removes"],
        json!({"now": 0, "later": 5, "summary": true})
    );
}

#[test]
fn a_compaction_keeps_tombstones_for_a_day_or_the_streams_longer_setting() {
    let mut site = Site::new("native", &[]);
    let streams = [("long", "2592000", 72), ("short", "60", 2)];
    for (name, seconds, _) in streams {
        site.create(
            name,
            &[
                ("stream-compact", "key"),
                ("stream-tombstone-seconds", seconds),
            ],
            "",
        );
    }
    site.stop();
    let now_ms = Clock::default().now_ms().unwrap();
    for (name, _, age_hours) in streams {
        let directory = site.file(name, "");
        let log = Log::open(&directory, Options::new().segment_bytes_max(1)).unwrap();
        let mut tombstone = NewRecord::new("").key("key");
        tombstone.appended_ms = Some(now_ms - age_hours * 3_600_000);
        log.append(tombstone).unwrap();
        log.append("1").unwrap();
        log.close().unwrap();
        assert_eq!(site.run("compact", &[&directory]).0, 0);
    }
    site.start();
    for (name, ..) in streams {
        let url = site.url(name);
        site.ok(&format!("POST /v1/compact/{name}"), "");
        assert_eq!(site.run("compact", &[&url]).0, 0);
        assert_eq!(site.run("read", &[&url, &"0"]).0, 0, "{name}");
        let (_, said) = site.run("compact", &[&url, &"--tombstones-kept=1h"]);
        assert!(said.starts_with("removed 1 record"), "{said}");
    }
}
