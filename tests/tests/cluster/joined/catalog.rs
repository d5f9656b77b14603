//! Lists, limits and expiry, for streams that a server has never seen or has evicted.

use std::{ops::ControlFlow, thread};

use proglog::Options;
use proglog_harness::{Server, wait_until};
use proglog_server::Mirror;
use serde_json::{Value, json};

use super::{admin_token, bearer, join};
use crate::{
    nodes::Nodes,
    observer::Observer,
    postgres::Postgres,
    store::{Store, on_each_store},
};

on_each_store!(plain:
    pages_have_only_the_selected_names_in_the_order_of_their_bytes,
    concurrent_creations_reach_a_limit_exactly,
    a_deleted_source_counts_only_while_its_owner_has_a_fork,
    mirrored_streams_are_listed_counted_and_expire,
);

/// Returns the groups and streams of all pages, with `|` between the pages.
fn pages(server: &Server, token: &str, query: &str) -> String {
    let (mut pages, mut after) = (Vec::new(), Some(String::new()));
    while let Some(name) = after {
        let encoded = String::from_iter(name.bytes().map(|it| format!("%{it:02x}")));
        let line = format!("GET /v1/streams?{query}&after={encoded}");
        let page: Value = server
            .ask(&line, &[("authorization", token)], "")
            .1
            .parse()
            .unwrap();
        let streams = page["streams"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| &it["name"]);
        let names = page["groups"]
            .as_array()
            .into_iter()
            .flatten()
            .chain(streams);
        pages.push(Vec::from_iter(names.map(|it| it.as_str().unwrap())).join(" "));
        after = page["next"].as_str().map(str::to_owned);
    }
    pages.join("|")
}

fn pages_have_only_the_selected_names_in_the_order_of_their_bytes(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    let (file, ops) = admin_token(store, &directory);
    let [a, b] = &join(store, &format!("--tokens {file}"));
    let ask = |line: &str, body| a.ask(line, &[("authorization", &ops)], body);
    let names = ["%C3%A9", "Z", "a", "a%25", "b/1", "b/2/x", "b0", "gone/1"].map(str::to_owned);
    for name in names
        .into_iter()
        .chain((10..50).map(|it| format!("c/{it}")))
    {
        assert_eq!(ask(&format!("PUT /v1/stream/{name}"), "[1,2]").0, 201);
    }
    assert_eq!(pages(b, &ops, "prefix=g"), "gone/1");
    assert_eq!(ask("DELETE /v1/stream/gone/1", "").0, 204);
    let rights = r#"{"read":["c/49","b/2/*","a","b/*","none*"],"admin":["Z"],"append":["*"]}"#;
    let issued: Value = ask("POST /v1/tokens", rights).1.parse().unwrap();
    let user = bearer(issued["token"].as_str().unwrap());
    for (token, query, expected) in [
        (&ops, "delimiter=/&limit=2", "Z a|b/ a%|c/ b0|\u{e9}"),
        (&ops, "delimiter=/&prefix=b/", "b/2/ b/1"),
        (&ops, "prefix=a%25", "a%"),
        (&ops, "prefix=%00", ""),
        (&user, "limit=2", "Z a|b/1 b/2/x|c/49"),
        (&user, "prefix=b&limit=2", "b/1 b/2/x"),
        (&user, "delimiter=/", "b/ c/ Z a"),
    ] {
        assert_eq!(pages(b, token, query), expected, "{query}");
    }
    let (_, page) = b.ask(
        "GET /v1/streams?details=true&limit=1",
        &[("authorization", &ops)],
        "",
    );
    let first = &page.parse::<Value>().unwrap()["streams"][0];
    assert_eq!(first["next_offset"], json!(2));
    assert!(first["appended_ms"].is_u64());
    let info: Value = ask("GET /v1/info/Z", "").1.parse().unwrap();
    assert_eq!(
        first["bytes"].as_u64().unwrap(),
        info["segments"][0]["store_bytes"]
    );
}

fn concurrent_creations_reach_a_limit_exactly(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    let (file, ops) = admin_token(store, &directory);
    let [server] = join(store, &format!("--tokens {file} --token-streams-max 5"));
    let create = &|name| {
        server
            .ask(
                &format!("PUT /v1/stream/{name}"),
                &[("authorization", &ops)],
                "",
            )
            .0
    };
    let mut statuses = thread::scope(|scope| {
        let creating = [0, 1, 2, 3, 4, 5, 6, 7].map(|it| scope.spawn(move || create(it)));
        creating.map(|it| it.join().unwrap())
    });
    statuses.sort_unstable();
    assert_eq!(statuses, [201, 201, 201, 201, 201, 507, 507, 507]);
}

fn a_deleted_source_counts_only_while_its_owner_has_a_fork(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    let (file, ann) = admin_token(store, &directory);
    let bob = store
        .proglog(&format!("token {file} bob --admin *"))
        .output();
    let bob = bearer(str::from_utf8(&bob.unwrap().stdout).unwrap());
    let [a, b] = &join(
        store,
        &format!("--tokens {file} --token-streams-max 2 --token-forks-max 1"),
    );
    let ask = |line: &str| a.ask(line, &[("authorization", &ann)], "").0;
    let fork = |name: &str, token: &str| {
        let headers = [
            ("authorization", token),
            ("stream-forked-from", "/v1/stream/source"),
        ];
        b.ask(&format!("PUT /v1/stream/{name}"), &headers, "").0
    };
    assert_eq!(ask("PUT /v1/stream/source"), 201);
    assert_eq!(
        [fork("bob", &bob), fork("more", &bob), fork("ann", &ann)],
        [201, 507, 201]
    );
    assert_eq!(
        ["DELETE /v1/stream/source", "PUT /v1/stream/1"].map(ask),
        [204, 507]
    );
    assert_eq!(ask("DELETE /v1/stream/ann"), 204);
    assert_eq!(
        [1, 2, 3].map(|it| ask(&format!("PUT /v1/stream/{it}"))),
        [201, 201, 507]
    );
    assert_eq!(pages(b, &bob, "limit=9"), "1 2 bob");
}

fn mirrored_streams_are_listed_counted_and_expire(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    let (file, token) = admin_token(store, &directory);
    let ops = ("authorization", &*token);
    let original = Postgres::shared();
    let [server] = join(&original, &format!("--tokens {file}"));
    let large = format!("\"{}\"", "x".repeat(150_000));
    server.ask("PUT /v1/stream/large", &[ops], &large);
    server.ask("PUT /v1/stream/small", &[ops], "");
    server.ask(
        "PUT /v1/stream/fork",
        &[ops, ("stream-forked-from", "/v1/stream/small")],
        "",
    );
    server.ask("PUT /v1/stream/read", &[ops, ("stream-ttl", "3600")], "");
    server.ask("PUT /v1/stream/brief", &[ops, ("stream-ttl", "1")], "");
    drop(server);
    let mut mirror = Mirror::new(original.home("shop"), store.home("shop"), Options::new());
    mirror.catch_up(&mut |_| ControlFlow::Continue(())).unwrap();
    drop(mirror);
    let [server] = &join(
        store,
        &format!("--tokens {file} --token-streams-max 4 --token-bytes-max 100K"),
    );
    wait_until("one stream has expired", || store.log_count() == 5);
    assert_eq!(pages(server, &token, "limit=9"), "fork large read small");
    let ask = |line: &str, body| server.ask(line, &[ops], body).0;
    assert_eq!(ask("PUT /v1/stream/more", ""), 507);
    wait_until("the bytes count", || {
        ask("POST /v1/stream/fork", "1") == 507
    });
    assert_eq!(
        [
            ask("DELETE /v1/stream/small", ""),
            ask("GET /v1/stream/small", "")
        ],
        [204, 410]
    );
}

#[test]
fn nats_is_asked_for_all_configurations_at_once_and_keeps_no_withdrawn_summary() {
    let nodes = Nodes::plain();
    let [first] = join(&nodes, "");
    (0..100).for_each(|it| drop(first.ok(&format!("PUT /v1/stream/{it}"), "1")));
    first.ok(
        &format!("{}&history=keep", first.summary_request("0")),
        &"x".repeat(3 << 20),
    );
    first.ok("DELETE /v1/summary/0", "");
    assert!(
        nodes.request("$JS.API.INFO", "", b"")["storage"]
            .as_u64()
            .unwrap()
            < 1 << 20
    );
    drop(first);
    // Retry, because on a stalled machine a NATS consumer timeout and background work add requests.
    wait_until("a new server lists with few requests", || {
        let mut observer = Observer::of(&nodes, "$JS.API.>");
        let [second] = join(&nodes, "");
        assert_eq!(
            second.json("GET /v1/streams?prefix=99", "")["streams"][0]["name"],
            "99"
        );
        observer.subjects().len() < 80
    });
}
