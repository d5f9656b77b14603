//! Joined servers erase a removed stream that has forks, and agree on a stream's changed settings.

use proglog::Options;
use proglog_engine::Mode;
use proglog_harness::{Server, wait_until};
use serde_json::json;

use super::join;
use crate::{
    mirror::succeeds,
    nodes::Nodes,
    postgres::Postgres,
    store::{Store, on_each_store, serve},
};

on_each_store!(plain:
    a_removed_stream_with_forks_is_erased,
    a_single_server_erases_a_removed_stream_with_forks,
    all_servers_follow_changed_settings,
    a_new_size_limit_keeps_its_bytes_and_the_newest_message,
);

fn is_empty(store: &dyn Store, stream: &str) -> bool {
    let home = store.home(&format!("shop/streams/{stream}"));
    let log = home.open(Mode::Read, Options::new()).unwrap();
    log.lowest_offset().unwrap() == log.next_offset().unwrap()
}

fn fork(server: &Server, source: &str, name: &str) {
    let line = format!("PUT /v1/stream/{name}");
    let (status, body) = server.ask(&line, &[("stream-forked-from", source)], "");
    assert_eq!(status, 201, "{body}");
}

/// Gives a stream one second to live. On a slow machine, it may expire before the request has finished.
fn expire_soon(server: &Server, name: &str) {
    let line = format!("PATCH /v1/settings/{name}");
    let (status, body) = server.ask(&line, &[], r#"{"ttl_seconds":1}"#);
    assert!(matches!(status, 200 | 404 | 410), "{status} {body}");
}

/// A reader asks the leader if the log's first message is erased while it opens the log, or if no replica responds.
#[test]
fn the_leader_finds_the_only_block_of_an_erased_stream() {
    let nodes = Nodes::plain();
    let [server] = &join(&nodes, "");
    server.ok("PUT /v1/stream/chat", "1");
    fork(server, "chat", "branch");
    server.ok("DELETE /v1/stream/chat", "");
    wait_until("direct reads are disabled", || {
        let log = "shop/streams/chat";
        let mut config = nodes.api("INFO", log, &json!({}))["config"].take();
        config["allow_direct"] = false.into();
        nodes.api("UPDATE", log, &config)["config"]["allow_direct"] == false
    });
    assert!(is_empty(&nodes, "chat"));
}

fn a_removed_stream_with_forks_is_erased(store: &dyn Store) {
    let [a, b] = &join(store, "");
    a.ok("PUT /v1/stream/chat", r#""shared""#);
    fork(a, "chat", "branch");
    fork(b, "branch", "twig");
    for name in ["chat", "branch"] {
        a.ok(&format!("POST /v1/stream/{name}"), r#""private""#);
    }
    b.ok("DELETE /v1/stream/chat", "");
    assert!(is_empty(store, "chat"));
    expire_soon(b, "branch");
    wait_until("the expired stream is erased", || is_empty(store, "branch"));
    for server in [a, b] {
        assert_eq!(server.ok("GET /v1/stream/twig", ""), r#"["shared"]"#);
        let statuses = [
            "GET /v1/stream/chat",
            "PUT /v1/stream/branch",
            "POST /v1/removed/chat",
        ];
        assert_eq!(statuses.map(|it| server.status(it)), [410, 409, 501]);
    }
    a.ok("DELETE /v1/stream/twig", "");
    wait_until("only the log at / is left", || store.log_count() == 1);
}

fn a_single_server_erases_a_removed_stream_with_forks(store: &dyn Store) {
    let server = serve(store, "--dir shop");
    server.ok("PUT /v1/stream/chat", "1");
    fork(&server, "chat", "branch");
    server.ok("DELETE /v1/stream/chat", "");
    wait_until("the stream is erased", || is_empty(store, "chat"));
    assert_eq!(server.ok("GET /v1/stream/branch", ""), "[1]");
}

#[test]
fn no_row_has_a_removed_streams_records_or_summary() {
    let postgres = Postgres::plain();
    let [server] = &join(&postgres, "");
    server.ok("PUT /v1/stream/chat", r#""shared""#);
    fork(server, "chat", "branch");
    server.ok("POST /v1/stream/chat", r#""private""#);
    server.ok(
        &format!("{}&history=keep", server.summary_request("chat")),
        "private",
    );
    // A dump has each value in hexadecimal.
    let count = |text: &str| {
        let hex = String::from_iter(text.bytes().map(|it| format!("{it:02x}")));
        postgres
            .run("pg_dump", &["--data-only"])
            .matches(&hex)
            .count()
    };
    assert_eq!([count("shared"), count("private")], [2, 2]);
    server.ok("DELETE /v1/stream/chat", "");
    assert_eq!([count("shared"), count("private")], [1, 0]);
}

fn a_new_size_limit_keeps_its_bytes_and_the_newest_message(store: &dyn Store) {
    let [first] = join(store, "");
    let message = format!("{:?}", "x".repeat(40_000));
    first.ok("PUT /v1/stream/s", "");
    (0..12).for_each(|_| drop(first.ok("POST /v1/stream/s", &message)));
    let lowest = |server: &Server| {
        server.json("GET /v1/info/s", "")["lowest_offset"]
            .as_u64()
            .unwrap()
    };
    for (bytes, expected) in [(410_000, 2), (100, 11)] {
        first.ok(
            "PATCH /v1/settings/s",
            &format!(r#"{{"retain_bytes":{bytes}}}"#),
        );
        wait_until("old records are removed", || lowest(&first) >= expected);
        assert_eq!(lowest(&first), expected);
    }
    assert_eq!(
        first.json("GET /v1/info/s?retain_bytes=100", "")["retained_from"],
        11
    );
    drop(first);
    let [later] = join(store, "");
    let closed = [("stream-closed", "true")];
    assert_eq!(later.ask("POST /v1/stream/s", &closed, "").0, 204);
    later.ok("PATCH /v1/settings/s", r#"{"retain_bytes":99}"#);
    assert_eq!(later.ok("GET /v1/stream/s", ""), format!("[{message}]"));
    let truncate = "truncate --bytes-max 99 --dry-run";
    for command in [
        store.on_engine(&format!("{truncate} shop/streams/s")),
        store.proglog(&format!("{truncate} {}/v1/stream/s", later.url)),
    ] {
        let said = succeeds(command);
        assert!(said.starts_with("would remove nothing"), "{said}");
    }
}

fn all_servers_follow_changed_settings(store: &dyn Store) {
    let [a, b] = &join(store, "");
    let ttl = [("stream-ttl", "3600")];
    assert_eq!(a.ask("PUT /v1/stream/s", &ttl, "").0, 201);
    let message = format!("\"{}\"", "x".repeat(40_000));
    let fill = || (0..10).for_each(|_| drop(b.ok("POST /v1/stream/s", &message)));
    fill();
    a.ok("PATCH /v1/settings/s", r#"{"retain_bytes":100000}"#);
    assert_eq!(b.json("GET /v1/settings/s", "")["retain_bytes"], 100_000);
    assert_eq!(b.ask("PUT /v1/stream/s", &ttl, "").0, 200);
    fill();
    wait_until("old records are removed", || {
        a.json("GET /v1/info/s", "")["lowest_offset"].as_u64() > Some(10)
    });
    assert_eq!(
        a.ask("POST /v1/stream/s", &[("stream-closed", "true")], "")
            .0,
        204
    );
    a.ok("PATCH /v1/settings/s", r#"{"retain_bytes":100}"#);
    assert!(a.json("GET /v1/info/s", "")["lowest_offset"].as_u64() < Some(20));
    a.ok("PATCH /v1/settings/s", r#"{"ttl_seconds":null}"#);
    assert_eq!(b.ask("PUT /v1/stream/s", &ttl, "").0, 409);
    expire_soon(b, "s");
    wait_until("only the log at / is left", || store.log_count() == 1);
    assert_eq!(a.status("GET /v1/stream/s"), 404);
}
