//! Tests each feature across several servers with `--join`, and the races between those servers.

mod catalog;
mod compared;
mod races;
mod removed;
mod settings;

use std::{
    collections::BTreeSet,
    fs,
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use proglog::{AppendOptions, Clock, NewRecord, Offset, Options, embed::Sequencer};
use proglog_harness::{Server, wait_until};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    mirror::{mirror, succeeds},
    nodes::{Nodes, SYNCED},
    observer::Observer,
    postgres::losses::is_lost,
    store::{Store, on_each_store, serve, serve_directory},
};

on_each_store!(plain:
    readers_are_woken_by_another_servers_appends_summaries_and_deletions,
    a_use_on_any_server_extends_the_time_to_live,
    a_token_of_one_server_is_valid_on_the_others_and_limits_count_all_streams,
    bytes_that_retention_or_another_server_frees_count_no_longer,
    all_servers_know_the_redacted_offsets_of_a_mirrored_stream,
    a_server_without_the_earlier_parts_of_a_batch_says_that_another_may_have_them,
    a_restored_stream_refuses_the_cursors_that_it_has_lost,
    a_successor_has_a_higher_life_although_its_server_never_saw_the_stream,
    no_two_servers_issue_the_same_life,
    a_stream_whose_life_was_ahead_stays_deleted_after_a_move,
);
on_each_store!(deaf:
    a_reader_that_hears_nothing_still_gets_the_append,
);

fn join<const N: usize>(store: &dyn Store, words: &str) -> [Server; N] {
    let words = format!(
        "--dir shop --join --{}-timeout 150s {words}",
        store.engine()
    );
    let start = || serve(store, &words);
    thread::scope(|scope| {
        [(); N]
            .map(|()| scope.spawn(start))
            .map(|it| it.join().unwrap())
    })
}

/// Returns a frame for each sequence number. The record's value is that number as text.
fn frames(sequences: Range<u64>) -> Vec<u8> {
    frames_of(sequences, |it| it.to_string())
}

fn frames_of(sequences: Range<u64>, value: impl Fn(u64) -> String) -> Vec<u8> {
    let sequencer = Sequencer::new(Options::new().clock(Clock::NONE));
    let encode = |sequence: u64| {
        let value = value(sequence);
        let records = [NewRecord::new(&value).timestamp_ms(1000)];
        let encoded = sequencer.encode(&records, AppendOptions::new(), Offset(sequence), 0);
        encoded.unwrap().1.as_bytes().to_vec()
    };
    sequences.flat_map(encode).collect()
}

fn bearer(token: &str) -> String {
    format!("Bearer {}", token.trim())
}

/// Returns the path of a new tokens file, and the `Authorization` of its administrator.
fn admin_token(store: &dyn Store, directory: &TempDir) -> (String, String) {
    let file = directory.path().join("tokens").display().to_string();
    let output = store
        .proglog(&format!("token {file} ops --admin *"))
        .output();
    (
        file,
        bearer(str::from_utf8(&output.unwrap().stdout).unwrap()),
    )
}

fn readers_are_woken_by_another_servers_appends_summaries_and_deletions(store: &dyn Store) {
    let [a, b] = &join(store, "");
    a.ok("PUT /v1/stream/s", "");
    // Only a change notice can wake these readers in time: they time out before the fallback poll after ten seconds.
    let is_woken = |offset: &u64| {
        let read = format!("GET /v1/records?from={offset}&wait_ms=5000");
        thread::scope(|scope| {
            let reader = scope.spawn(|| b.ask(&read, &[("accept", "application/x-ndjson")], "").1);
            wait_until("the reader waits", || {
                reader.is_finished() || b.ok("GET /metrics", "").contains("waiting_readers 1\n")
            });
            a.ok("POST /v1/records", r#"{"value":"MQ=="}"#);
            reader.join().unwrap().contains("MQ==")
        })
    };
    assert!((0..20).filter(is_woken).count() > 15);
    let mut events = b.lines("/v1/follow?stream=s&offset=now&format=frames");
    let mut expect = |text: &str| assert!(events.any(|it| it.contains(text)), "{text}");
    expect("upToDate");
    for count in 1..=20 {
        a.ok("POST /v1/stream/s", "1");
        expect(&format!("_{count:016}"));
    }
    a.ok(&format!("{}&history=keep", a.summary_request("s")), "sum");
    expect(
        a.json("GET /v1/removals/s", "")["revision"]
            .as_str()
            .unwrap(),
    );
    a.ok("DELETE /v1/records/s?before=20", "");
    expect(r#""lowestOffset":20"#);
    a.ok("DELETE /v1/stream/s", "");
    expect(r#""status":404"#);
    a.ok("DELETE /v1/records?before=20", "");
    assert_eq!(b.status("GET /?offset=19"), 404);
}

#[test]
fn a_waiting_reader_does_not_poll_nats() {
    let nodes = Nodes::plain();
    let [server] = join(&nodes, "");
    server.ok("PUT /v1/stream/s", "");
    let mut events = server.lines("/v1/follow?stream=s&offset=now&format=frames");
    assert!(events.any(|it| it.contains("upToDate")));
    let (mut observer, began) = (
        Observer::of(&nodes, "$JS.API.STREAM.INFO.>"),
        Instant::now(),
    );
    thread::sleep(Duration::from_secs(1));
    assert!(observer.subjects().len() as u64 <= 8 + 2 * began.elapsed().as_secs());
}

fn a_reader_that_hears_nothing_still_gets_the_append(store: &dyn Store) {
    let [a, b] = &join(store, "");
    a.ok("PUT /v1/stream/s", "");
    thread::scope(|scope| {
        let reader = scope.spawn(|| b.ok("GET /v1/stream/s?offset=-1&live=sse", ""));
        b.wait_for_readers(1);
        a.ask(
            "POST /v1/stream/s",
            &[("stream-closed", "true")],
            r#""late""#,
        );
        assert!(reader.join().unwrap().contains("late"));
    });
}

fn a_use_on_any_server_extends_the_time_to_live(store: &dyn Store) {
    let [a, b] = &join(store, "");
    let ttl = Duration::from_secs(2);
    let create = |name| {
        a.ask(
            &format!("PUT /v1/stream/{name}"),
            &[("stream-ttl", "2")],
            "",
        )
    };
    assert_eq!(create("forgotten").0, 201);
    let use_for_a_while = || {
        let (mut used, until) = (Instant::now(), Instant::now() + 2 * ttl);
        for name in ["read", "followed"] {
            a.status(&format!("DELETE /v1/stream/{name}"));
            create(name);
        }
        let _follower = b.lines("/v1/stream/followed?offset=-1&live=sse");
        while Instant::now() < until {
            // HEAD does not count as a use, so it does not extend the stream's life.
            let (head, before) = (a.status("HEAD /v1/stream/read"), Instant::now());
            if (head, b.status("GET /v1/stream/read")) != (200, 200) {
                assert!(used.elapsed() >= ttl);
                return None;
            }
            used = before;
            thread::sleep(Duration::from_millis(50));
        }
        (a.status("HEAD /v1/stream/followed") == 200).then_some(used)
    };
    // Retry, because the streams may expire early if the machine stalls.
    let used = (0..10).find_map(|_| use_for_a_while()).unwrap();
    wait_until("the stream expires", || {
        a.status("HEAD /v1/stream/read") == 404
    });
    assert!(used.elapsed() >= ttl);
    assert_eq!(b.ask("POST /v1/stream/read", &[], "1").0, 404);
    wait_until("only the log at / is left", || store.log_count() == 1);
}

fn a_token_of_one_server_is_valid_on_the_others_and_limits_count_all_streams(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    let (file, ops) = admin_token(store, &directory);
    let servers = join::<3>(store, &format!("--tokens {file} --token-streams-max 3"));
    let issue = |server: &Server| {
        let (_, answer) = server.ask(
            "POST /v1/tokens",
            &[("authorization", &ops)],
            r#"{"read":["*"]}"#,
        );
        bearer(
            serde_json::from_str::<Value>(&answer).unwrap()["token"]
                .as_str()
                .unwrap(),
        )
    };
    let tokens = thread::scope(|scope| {
        let issuing = servers.each_ref().map(|it| scope.spawn(|| issue(it)));
        issuing.map(|it| it.join().unwrap())
    });
    let ask = |at: usize, line: &str, token: &str| {
        servers[at].ask(line, &[("authorization", token)], "").0
    };
    for at in 0..3 {
        assert_eq!(ask(at, &format!("PUT /v1/stream/{at}"), &ops), 201);
        assert_eq!(
            tokens.each_ref().map(|it| ask(at, "GET /v1/stream/0", it)),
            [200; 3]
        );
    }
    assert_eq!(ask(0, "PUT /v1/stream/more", &ops), 507);
    assert_eq!(ask(1, "DELETE /v1/stream/2", &ops), 204);
    wait_until("there is room", || {
        ask(0, "PUT /v1/stream/more", &ops) == 201
    });
}

fn bytes_that_retention_or_another_server_frees_count_no_longer(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    let (file, bearer) = admin_token(store, &directory);
    let ops = ("authorization", &*bearer);
    let [a, b] = &join(store, &format!("--tokens {file} --token-bytes-max 200K"));
    let append = |name: &str, bytes| {
        let body = format!("\"{}\"", "x".repeat(bytes));
        a.ask(&format!("POST /v1/stream/{name}"), &[ops], &body).0
    };
    a.ask("PUT /v1/stream/large", &[ops], "");
    a.ask(
        "PUT /v1/stream/ring",
        &[ops, ("stream-retain-bytes", "100000")],
        "",
    );
    assert_eq!(
        [append("large", 150_000), append("ring", 150_000)],
        [204, 507]
    );
    assert_eq!(
        b.ask("DELETE /v1/records/large?before=1", &[ops], "").0,
        200
    );
    wait_until("there is room", || append("ring", 150_000) == 204);
    assert_eq!(
        [append("ring", 150_000), append("ring", 90_000)],
        [204, 204]
    );
}

#[test]
fn a_command_cannot_write_to_a_stream_behind_the_servers() {
    let nodes = Nodes::start(1, SYNCED);
    let [server] = join(&nodes, "");
    server.ok("PUT /v1/stream/s", "1");
    let run = |words: &str| {
        let output = nodes.proglog(&format!("{words} --engine nats")).output();
        output.unwrap().status.code()
    };
    let truncate = "truncate shop/streams/s --before 1";
    assert_eq!([run("append shop/streams/s"), run(truncate)], [Some(5); 2]);
    assert_eq!(run("read shop/streams/s 0"), Some(0));
    server.ok("PUT /v1/stream/A/b", "1");
    assert_eq!(run("read shop/streams/A/b 0"), Some(0));
    assert_eq!(run("append shop/streams/A/b"), Some(5));
    assert_eq!(run("append shop/streams/"), Some(2));
    drop(server);
    wait_until("the claim is gone", || run(truncate) == Some(0));
    assert_eq!(run("append shop/streams/missing"), Some(4));
    for plain in ["unserved/streams/plain", "a", "a/streams/b", "a/streams/"] {
        assert_eq!(run(&format!("append {plain}")), Some(0), "{plain}");
    }
}

fn all_servers_know_the_redacted_offsets_of_a_mirrored_stream(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    let single = serve(store, "--dir old");
    single.ok("PUT /v1/stream/s", "[0,1,2]");
    drop(single);
    let path = directory.path().display();
    for words in [
        format!("mirror {path} --from {}", store.url_of("old")),
        format!("redact {path}/streams/s 1 --engine native"),
        format!("mirror {path} --to {}", store.url_of("shop")),
    ] {
        let output = store.proglog(&words).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let [a, b] = &join(store, "");
    let redacted = |server: &Server, name: &str| {
        server.json(&format!("GET /v1/removals/{name}"), "")["redacted"].clone()
    };
    assert_eq!(redacted(b, "s"), json!([]));
    a.ok(&a.summary_request("s"), "sum");
    b.ask(
        "PUT /v1/stream/fork",
        &[("stream-forked-from", "/v1/stream/s")],
        "",
    );
    for (server, name) in [(a, "s"), (b, "s"), (a, "fork")] {
        assert_eq!(redacted(server, name), json!([[1, 1]]), "{name}");
    }
}

fn a_server_without_the_earlier_parts_of_a_batch_says_that_another_may_have_them(
    store: &dyn Store,
) {
    let [a, b] = &join(store, "");
    let all = frames_of(0..1, |_| "x".repeat(3000));
    let send = |server: &Server, part: Range<usize>| {
        let content_type = format!(
            "application/octet-stream;part=0.{}.{}",
            part.start,
            all.len()
        );
        let headers = [("content-type", &*content_type)];
        let answer = server.exchange("POST /producers/YQ/records", &headers, &all[part]);
        serde_json::from_str::<Value>(answer.body()).unwrap()
    };
    assert_eq!(send(a, 0..2000)["received"], 2000);
    assert_eq!(
        send(b, 2000..all.len()),
        json!({"received": 0, "joined": true})
    );
    assert_eq!(send(a, 2000..all.len())["appended"], 1);
}

#[test]
fn the_two_kinds_of_server_take_turns_but_do_not_mix() {
    let nodes = Nodes::start(1, SYNCED);
    let refusal = |words: &str| {
        let words = format!("serve --listen 127.0.0.1:0 --engine nats --dir shop {words}");
        let output = nodes.proglog(&words).output().unwrap();
        assert_eq!(output.status.code(), Some(5));
        String::from_utf8(output.stderr).unwrap()
    };
    let single = serve(&nodes, "--dir shop");
    single.ok("PUT /v1/stream/s", "");
    assert_eq!(single.produce("s", "p", 0, "1"), 200);
    single.ask(
        "PUT /v1/stream/fork",
        &[("stream-forked-from", "/v1/stream/s")],
        "2",
    );
    let cursor = single.end("s").unwrap();
    assert!(refusal("--join").contains("without --join"));
    drop(single);

    let [a, b] = join(&nodes, "");
    assert!(refusal("").contains("give --join too"));
    assert_eq!(
        (a.produce("s", "p", 0, "1"), b.produce("s", "p", 1, "3")),
        (204, 200)
    );
    assert_eq!(
        a.ok(&format!("GET /v1/stream/s?offset={cursor}"), ""),
        "[3]"
    );
    assert_eq!(a.end("s"), b.end("s"));
    a.ok("DELETE /v1/stream/s", "");
    assert_eq!(b.status("GET /v1/stream/s"), 410);
    b.ok("PUT /v1/stream/new", "4");
    drop((a, b));

    let single = serve(&nodes, "--dir shop");
    assert_eq!(single.status("GET /v1/stream/s"), 410);
    assert_eq!(single.ok("GET /v1/stream/fork", ""), "[1,2]");
    single.ok("POST /v1/stream/new", "5");
    assert_eq!(single.ok("GET /v1/stream/new", ""), "[4,5]");

    let directory = tempfile::tempdir().unwrap();
    let output = nodes
        .proglog("serve --listen 127.0.0.1:0 --join --dir")
        .arg(directory.path())
        .env_remove("PROGLOG_NATS_URL")
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("--engine nats"));
    assert_eq!(fs::read_dir(directory).unwrap().count(), 0);
}

fn a_restored_stream_refuses_the_cursors_that_it_has_lost(store: &dyn Store) {
    let [old] = join(store, "");
    old.ok("PUT /v1/stream/s", "1");
    let kept = old.end("s").unwrap();
    let directory = tempfile::tempdir().unwrap();
    succeeds(mirror(store, directory.path(), "--from", "shop"));
    old.ok("POST /v1/stream/s", "2");
    let lost = old.end("s").unwrap();
    succeeds(mirror(store, directory.path(), "--to", "copy"));
    let [a, b] = [(); 2].map(|()| serve(store, "--dir copy --join"));
    a.ok("POST /v1/stream/s", "3");
    assert_eq!(b.ok(&format!("GET /v1/stream/s?offset={kept}"), ""), "[3]");
    assert_eq!(b.status(&format!("GET /v1/stream/s?offset={lost}")), 409);
}

/// Starts a server named `copy`, whose stream `s` has a life far ahead of the clock.
fn serve_ahead(store: &dyn Store) -> Server {
    let [old] = join(store, "");
    old.ok("PUT /v1/stream/s", "1");
    let directory = tempfile::tempdir().unwrap();
    succeeds(mirror(store, directory.path(), "--from", "shop"));
    // Lives run ahead of the clock after a burst of creations, or if another server's clock is ahead.
    let file = directory.path().join("streams/s/stream.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    config["lives"]["begun"][0]["number"] = json!(500_000_000_000_u64);
    fs::write(&file, config.to_string()).unwrap();
    succeeds(mirror(store, directory.path(), "--to", "copy"));
    let a = serve(store, "--dir copy --join");
    a.ok("POST /v1/stream/s", "2");
    a
}

fn no_two_servers_issue_the_same_life(store: &dyn Store) {
    let servers = [serve_ahead(store), serve(store, "--dir copy --join")];
    let create = |n: usize| {
        servers[n % 2].ok(&format!("PUT /v1/stream/{n}"), "1");
        servers[n % 2].end(&n.to_string()).unwrap()
    };
    let mut ends = Vec::from_iter((0..4).map(create));
    assert!(ends.is_sorted(), "{ends:?}");
    thread::scope(|scope| {
        let creators = Vec::from_iter((4..24).map(|n| scope.spawn(move || create(n))));
        ends.extend(creators.into_iter().map(|it| it.join().unwrap()));
    });
    assert_eq!(BTreeSet::from_iter(ends).len(), 24);
}

fn a_stream_whose_life_was_ahead_stays_deleted_after_a_move(store: &dyn Store) {
    let (joined, directory) = (serve_ahead(store), tempfile::tempdir().unwrap());
    let cursor = joined.end("s").unwrap();
    joined.ok("DELETE /v1/stream/s", "");
    drop(joined);
    succeeds(mirror(store, directory.path(), "--from", "copy"));
    assert!(!is_lost(&serve_directory(directory.path()), "s", &cursor));
    assert!(!is_lost(&serve(store, "--dir copy"), "s", &cursor));
}

fn a_successor_has_a_higher_life_although_its_server_never_saw_the_stream(store: &dyn Store) {
    let a = serve_ahead(store);
    let removed = a.end("s").unwrap();
    a.ok("DELETE /v1/stream/s", "");
    let b = serve(store, "--dir copy --join");
    b.ok("PUT /v1/stream/s", "[3,4]");
    let successor = b.end("s").unwrap();
    assert!(successor > removed, "{successor} after {removed}");
}

#[test]
fn a_creation_takes_a_few_requests() {
    let nodes = Nodes::start(1, SYNCED);
    let [first] = join(&nodes, "");
    first.ok("PUT /v1/stream/first", "");
    let mut observer = Observer::of(&nodes, "$JS.API.>");
    let began = Instant::now();
    (0..100).for_each(|it| drop(first.ok(&format!("PUT /v1/stream/{it}"), "")));
    // Allow for background requests: the server polls for new stream configurations, and may read all 100.
    let background = 100 + 8 * (2 + began.elapsed().as_secs());
    // Each creation also makes four publishes, which are not counted here.
    let calls = observer.subjects().len() as u64;
    assert!(calls <= 4 * 100 + background, "{calls}");
}

#[test]
fn an_abandoned_creation_is_taken_over_and_a_foreign_log_is_not() {
    let nodes = Nodes::start(1, SYNCED);
    // Without a server's metadata, these logs would count as lost streams.
    crate::store::serve(&nodes, "--dir shop").stop();
    for (name, records) in [("abandoned", 1), ("foreign", 1), ("empty", 0)] {
        let log = nodes.home(&format!("shop/streams/{name}"));
        let log = log
            .open(proglog_engine::Mode::Write, Options::new())
            .unwrap();
        log.append_batch(&[NewRecord::new("0")][..records]).unwrap();
    }
    let [server] = join(&nodes, "");
    let placeholder = "proglog.files.shop.shop/streams/abandoned.stream%2Ejson.0";
    assert!(nodes.request(placeholder, "Proglog: 1\r\n", b"null")["seq"].is_u64());
    assert_eq!(server.status("GET /v1/stream/abandoned"), 404);
    assert_eq!(server.json("GET /v1/streams", ""), json!({"streams": []}));
    for name in ["abandoned", "empty"] {
        assert_eq!(
            server.ask(&format!("PUT /v1/stream/{name}"), &[], "1").0,
            201
        );
        assert_eq!(server.ok(&format!("GET /v1/stream/{name}"), ""), "[1]");
    }
    for _ in 0..2 {
        assert!(
            server
                .ask("PUT /v1/stream/foreign", &[], "1")
                .1
                .contains("a log already exists")
        );
    }
}

#[test]
fn small_streams_can_be_deleted_on_a_full_node() {
    let nodes = Nodes::start(1, &SYNCED.replace(" }", ", max_file_store: 3000000 }"));
    let [a, b] = &join(&nodes, "");
    for name in ["large", "small"] {
        a.ok(&format!("PUT /v1/stream/{name}"), "0");
        b.ok(&format!("POST /v1/stream/{name}"), "1");
    }
    let life: u64 = a.end("small").unwrap()[..12].parse().unwrap();
    for bytes in [400_000, 20_000, 1000, 1] {
        let body = format!("\"{}\"", "x".repeat(bytes));
        wait_until("the node is full", || {
            a.ask("POST /v1/stream/large", &[], &body).0 == 507
        });
    }
    for name in ["small", "large"] {
        a.ok(&format!("DELETE /v1/stream/{name}"), "");
        assert_eq!(b.status(&format!("GET /v1/stream/{name}")), 404);
    }
    let file = json!({"last_by_subj": "proglog.files.shop.///.life.0"});
    let stored = nodes.api("MSG.GET", "files.shop", &file);
    assert_eq!(
        stored["message"]["data"],
        BASE64_STANDARD.encode(life.to_string())
    );
    wait_until("there is room", || {
        b.ask("PUT /v1/stream/small", &[], "2").0 == 201
    });
    assert_eq!(a.ok("GET /v1/stream/small", ""), "[2]");
}

#[test]
fn a_stream_that_is_full_or_has_lost_its_log_can_be_deleted() {
    let nodes = Nodes::start(1, SYNCED);
    let [a, b] = &join(&nodes, "--nats-bytes-max 20K");
    a.ok("PUT /v1/stream/full", "");
    for bytes in [1000, 1] {
        let body = format!("\"{}\"", "x".repeat(bytes));
        wait_until("the stream is full", || {
            b.ask("POST /v1/stream/full", &[], &body).0 == 507
        });
    }
    let end = a.end("full").unwrap();
    assert_eq!(
        a.ask("DELETE /v1/stream/full", &[("if-match", &end)], "").0,
        507
    );
    assert_eq!(b.json("GET /v1/info/full", "")["lowest_offset"], 0);
    a.ok("PUT /v1/stream/lost", "1");
    nodes.api("DELETE", "shop/streams/lost", &json!({}));
    assert!(
        b.ask("GET /v1/stream/lost", &[], "")
            .1
            .contains("is missing")
    );
    for name in ["full", "lost"] {
        a.ok(&format!("DELETE /v1/stream/{name}"), "");
        assert_eq!(b.ask(&format!("PUT /v1/stream/{name}"), &[], "2").0, 201);
        assert_eq!(a.ok(&format!("GET /v1/stream/{name}"), ""), "[2]");
    }
}
