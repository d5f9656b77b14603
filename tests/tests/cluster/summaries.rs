//! Summaries of streams.

use proglog_harness::Server;
use serde_json::Value;

use crate::store::{Store, on_each_store, serve};

on_each_store!(plain:
    a_summary_replaces_history_and_survives_a_kill,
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
        server.ask("DELETE /v1/records/a?offset=1", &[], "").0,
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
            .ok("DELETE /v1/records/a?offset=0", "")
            .contains("summary_withdrawn")
    );
    assert_eq!(server.ask("GET /v1/summary/a", &[], "").0, 404);
}
