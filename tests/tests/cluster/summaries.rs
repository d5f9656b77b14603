//! Summaries of streams.

use std::{thread, time::Duration};

use proglog::Offset;
use proglog_harness::Server;
use proglog_server::metadata::{stream_home, summary_offset};
use serde_json::Value;

use crate::{
    mirror::succeeds,
    store::{Store, on_each_store, serve, serve_directory},
};

const RETENTION: &str = r#"{"retain_seconds":1}"#;
const PAST_RETENTION: Duration = Duration::from_millis(1500);

on_each_store!(plain:
    a_summary_replaces_history_and_survives_a_kill,
    a_closed_stream_keeps_its_summary,
    a_withdrawn_summary_leaves_the_storage,
    a_mirror_of_one_stream_has_its_summary,
);

fn a_summary_replaces_history_and_survives_a_kill(store: &dyn Store) {
    let mut server = serve(store, "--dir shop");
    let removals = |server: &Server| -> Value {
        serde_json::from_str(&server.ok("GET /v1/removals/a", "")).unwrap()
    };
    server.ok("PUT /v1/stream/a", "");
    assert_eq!(server.produce("a", "p", 0, "0"), 200);
    server.ok("POST /v1/stream/a", "1");
    // A summary of this size spans several NATS messages.
    let (state, revision) = ("s".repeat(3 << 20), removals(&server)["revision"].clone());
    let revision = revision.as_str().unwrap();
    server.ok(
        &format!("PUT /v1/summary/a?offset=0_1&revision={revision}"),
        &state,
    );
    let before = removals(&server);
    assert_eq!(before["lowestOffset"], 1);
    drop(server);
    server = serve(store, "--dir shop");
    assert_eq!(removals(&server), before);
    assert!(server.ok("GET /v1/summary/a", "") == state);
    assert_eq!(server.produce("a", "p", 0, "0"), 204);
    let export = store.on_engine("export shop/streams/a").output().unwrap();
    let first = export.stdout.split(|&it| it == b'\n').next().unwrap();
    let remnants = serde_json::from_slice::<Value>(first).unwrap()["removed_effects"].take();
    assert_eq!(remnants[0]["producer"]["id"], "p");
    assert!(remnants.as_array().unwrap().last().unwrap()["summary"].is_string());
    let rewrites = [
        server
            .ask("PUT /v1/stream/b", &[("stream-compact", "key")], "")
            .0,
        server
            .ask("DELETE /v1/records/a?offset=1&keep_state=false", &[], "")
            .0,
    ];
    assert_eq!(
        rewrites,
        if store.can_rewrite() {
            [201, 200]
        } else {
            [501; 2]
        }
    );
    assert!(
        server
            .ok("DELETE /v1/records/a?offset=0&keep_state=false", "")
            .contains("summary_withdrawn")
    );
    assert_eq!(server.ask("GET /v1/summary/a", &[], "").0, 404);
}

fn a_closed_stream_keeps_its_summary(store: &dyn Store) {
    check_final_summaries(&serve(store, "--dir shop --join"));
}

#[test]
fn a_closed_stream_in_a_directory_keeps_its_summary() {
    let directory = tempfile::tempdir().unwrap();
    check_final_summaries(&serve_directory(directory.path()));
}

/// Checks that a summary of all messages outlives their retention, whenever the stream was closed.
fn check_final_summaries(server: &Server) {
    let close = |name| {
        let request = format!("POST /v1/stream/{name}");
        assert_eq!(
            server.ask(&request, &[("stream-closed", "true")], "").0,
            204
        );
    };
    let streams = [
        ("first", true, ""),
        ("kept", false, "&history=keep"),
        ("last", false, ""),
    ];
    for (name, closes_first, history) in streams {
        server.ok(&format!("PUT /v1/stream/{name}"), "[1,2,3]");
        closes_first.then(|| close(name));
        server.ok(&(server.summary_request(name) + history), "6");
        close(name);
    }
    thread::sleep(PAST_RETENTION);
    for (name, ..) in streams {
        server.ok(&format!("PATCH /v1/settings/{name}"), RETENTION);
        let removals = server.json(&format!("GET /v1/removals/{name}"), "");
        assert!(removals["lowestOffset"].as_u64() >= Some(3), "{removals}");
        let fork = format!("{name}-fork");
        let created = server.ask(
            &format!("PUT /v1/stream/{fork}"),
            &[("stream-forked-from", name)],
            "",
        );
        assert_eq!(created.0, 201, "{created:?}");
        for name in [name, &fork] {
            let summary = server.exchange(&format!("GET /v1/summary/{name}"), &[], b"");
            assert_eq!(summary.body(), "6", "{name}");
            let next = summary.headers()["stream-next-offset"].to_str().unwrap();
            assert_eq!(
                server.ok(&format!("GET /v1/stream/{name}?offset={next}"), ""),
                "[]"
            );
        }
    }
}

fn a_withdrawn_summary_leaves_the_storage(store: &dyn Store) {
    let server = serve(store, "--dir shop --join");
    for (name, removal, body) in [
        ("truncated", "DELETE /v1/records/truncated?before=4", ""),
        ("aged", "PATCH /v1/settings/aged", RETENTION),
    ] {
        server.ok(&format!("PUT /v1/stream/{name}"), "[1,2,3]");
        server.ok(&server.summary_request(name), "private");
        server.ok(&format!("POST /v1/stream/{name}"), "4");
        let home = stream_home(&store.home("shop"), name);
        assert_eq!(summary_offset(&home), Ok(Some(Offset(3))));
        thread::sleep(PAST_RETENTION);
        server.ok(removal, body);
        assert_eq!(server.status(&format!("GET /v1/summary/{name}")), 404);
        assert_eq!(summary_offset(&home), Ok(None), "{name}");
    }
}

fn a_mirror_of_one_stream_has_its_summary(store: &dyn Store) {
    let (server, root) = (serve(store, "--dir shop"), tempfile::tempdir().unwrap());
    server.ok("PUT /v1/stream/docs/7", "[1,2,3]");
    server.ok(&server.summary_request("docs/7"), "the state");
    let (copy, original) = (
        root.path().join("copy"),
        store.url_of("shop/streams/docs/7"),
    );
    for message in ["4", "5"] {
        server.ok("POST /v1/stream/docs/7", message);
        succeeds(store.proglog(&format!("mirror {} --from {original}", copy.display())));
    }
    assert!(
        std::fs::read_to_string(copy.join("summary"))
            .unwrap()
            .ends_with("the state")
    );
    assert_eq!(
        succeeds(store.proglog(&format!("tail {}", copy.display()))),
        "4\n5\n"
    );
}
