//! Tests `/v1/changes` on two servers that share PostgreSQL.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    thread,
    time::{Duration, Instant},
};

use proglog::Options;
use proglog_harness::{Server, wait_until};
use proglog_server::Mirror;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{
    Postgres,
    rewrites::{fork, two_servers},
};
use crate::{
    nodes::{Nodes, signal},
    store::{Store, serve, serve_directory},
};

/// Uses up enough transaction ids that `proglog.changes` no longer covers earlier cursors.
const MANY_TRANSACTIONS: &str = "
    DO $$ BEGIN FOR i IN 1..70000 LOOP PERFORM pg_current_xact_id(); ROLLBACK; END LOOP; END $$";

/// Asks its servers in turn, as behind a balancer.
#[derive(Clone)]
struct Follower<'a> {
    servers: &'a [Server],
    query: &'a str,
    cursor: String,
    pages: usize,
}

impl<'a> Follower<'a> {
    fn new(servers: &'a [Server], query: &'a str) -> Self {
        let mut follower = Self {
            servers,
            query,
            cursor: "now".to_owned(),
            pages: 0,
        };
        assert_eq!(follower.names(), "");
        follower
    }

    fn page(&mut self) -> Value {
        let line = format!("GET /v1/changes?{}&since={}", self.query, self.cursor);
        let page = self.servers[self.pages % self.servers.len()].json(&line, "");
        self.cursor = page["cursor"].as_str().unwrap().to_owned();
        self.pages += 1;
        page
    }

    /// Reads pages until it is up to date. Returns the changes by name, and `RESET` if there was one.
    fn catch_up(&mut self) -> BTreeMap<String, Value> {
        let mut changes = BTreeMap::new();
        loop {
            let page = self.page();
            if page["reset"] == true {
                changes = [("RESET".to_owned(), Value::Null)].into();
            }
            for change in page["changes"].as_array().unwrap() {
                changes.insert(change["stream"].as_str().unwrap().into(), change.clone());
            }
            if page["upToDate"] == true {
                return changes;
            }
        }
    }

    fn names(&mut self) -> String {
        Vec::from_iter(self.catch_up().into_keys()).join(" ")
    }

    /// Checks that exactly this stream is named, with the end that the servers give.
    #[track_caller]
    fn expect(&mut self, name: &str) {
        let changes = Vec::from_iter(self.catch_up().into_values());
        let server = &self.servers[0];
        let head = server.exchange(&format!("HEAD /v1/stream/{name}"), &[], b"");
        let removals = server.json(&format!("GET /v1/removals/{name}"), "");
        let mut expected = json!({
            "stream": name,
            "streamNextOffset": server.end(name),
            "lowestOffset": server.json(&format!("GET /v1/info/{name}"), "")["lowest_offset"],
            "revision": removals["revision"],
        });
        if head.headers().contains_key("stream-closed") {
            expected["streamClosed"] = true.into();
        }
        assert_eq!(changes, [expected]);
        // The first read after a cut or a copy updates the stream's files.
        assert!(["", name].contains(&&*self.names()));
    }

    #[track_caller]
    fn expect_removal(&mut self, name: &str, removal: &str) {
        let changes = Vec::from_iter(self.catch_up().into_values());
        assert_eq!(changes, [json!({"stream": name, "removal": removal})]);
    }
}

#[test]
fn each_kind_of_change_is_named_with_its_end() {
    let postgres = Postgres::shared().pooled();
    let servers = two_servers(&postgres);
    let ([a, b], follower) = (&servers, &mut Follower::new(&servers, "prefix=s"));
    let keyed = r#"{"key":"aw==","value":"MQ=="}"#;
    for (line, body) in [
        ("PUT /v1/stream/s", ""),
        ("POST /v1/stream/s", "[0,1]"),
        ("POST /v1/stream/s", "[2,3,4]"),
        ("DELETE /v1/records/s?after=3", ""),
        ("DELETE /v1/records/s?offset=3", ""),
        ("POST /v1/records/s", keyed),
        ("POST /v1/records/s", keyed),
        ("POST /v1/compact/s", ""),
        ("SUMMARY", "0"),
        ("DELETE /v1/records/s?offset=2", ""),
        ("POST /v1/stream/s", "6"),
        ("DELETE /v1/records/s?before=6", ""),
        ("POST /v1/stream/s", &format!("{:?}", "x".repeat(300_000))),
    ] {
        let summary = (line == "SUMMARY").then(|| a.summary_request("s") + "&history=keep");
        b.ok(summary.as_deref().unwrap_or(line), body);
        println!("{line}");
        follower.expect("s");
    }
    assert_eq!(fork(b, "s", "s/fork"), 201);
    follower.expect("s/fork");
    for (name, body) in [("s", ""), ("s/fork", "7")] {
        let line = format!("POST /v1/stream/{name}");
        assert_eq!(b.ask(&line, &[("stream-closed", "true")], body).0, 204);
        follower.expect(name);
    }
    b.ok("DELETE /v1/stream/s", "");
    follower.expect_removal("s", "deleted");

    b.ok("PUT /v1/stream/other", "");
    b.ask("PUT /v1/stream/s/used", &[("stream-ttl", "3600")], "1");
    follower.expect("s/used");
    postgres.sql("UPDATE proglog.logs SET used_ms = used_ms - 600000");
    let used = "SELECT used_ms FROM proglog.heads WHERE name LIKE 's%used'";
    let (before, fresh) = (postgres.sql(used), [serve(&postgres, "--dir shop")]);
    let mut newcomer = Follower::new(&fresh, "limit=2");
    newcomer.cursor.clear();
    assert_eq!(newcomer.names(), "RESET other s s/fork s/used");
    assert_eq!(postgres.sql(used), before);
    let metrics = fresh[0].ok("GET /metrics", "");
    assert!(metrics.contains("proglog_open_streams 0\n"), "{metrics}");
    fresh[0].ok("GET /v1/stream/s/used", "");
    assert_ne!(postgres.sql(used), before);
    assert_eq!(follower.names(), "");
    b.ok("DELETE /v1/stream/s/used", "");
    follower.expect_removal("s/used", "deleted");
}

#[test]
fn commands_mirrors_and_expiry_are_changes() {
    let postgres = Postgres::shared();
    let source = serve(&postgres, "--dir source");
    source.ok("PUT /v1/stream/copied", "1");
    let mut mirror = Mirror::new(
        postgres.home("source"),
        postgres.home("shop"),
        Options::new(),
    );
    mirror.catch_up(&mut |_| ControlFlow::Continue(())).unwrap();
    let servers = [serve(&postgres, "--dir shop")];
    let (server, follower) = (&servers[0], &mut Follower::new(&servers, ""));
    let lines = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&lines, "2\n").unwrap();
    for words in [
        "create shop/streams/s".to_owned(),
        format!("append shop/streams/s {}", lines.path().display()),
    ] {
        let output = postgres.on_engine(&words).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(follower.names(), "s");
    }
    // Let the mirror write again, although a server has started.
    postgres.sql("DELETE FROM proglog.files WHERE name = 'served'");
    source.ok("POST /v1/stream/copied", "2");
    mirror.catch_up(&mut |_| ControlFlow::Continue(())).unwrap();
    follower.expect("copied");

    // The first expires in bulk. A fork is removed on its own.
    server.ask("PUT /v1/stream/bulk", &[("stream-ttl", "3600")], "1");
    assert_eq!(fork(server, "copied", "fork"), 201);
    server.ok("PATCH /v1/settings/fork", r#"{"ttl_seconds":3600}"#);
    assert_eq!(follower.names(), "bulk fork");
    postgres.age();
    let left = "SELECT count(*) FROM proglog.logs WHERE name IN ('bulk', 'fork')";
    wait_until("they have expired", || postgres.sql(left) == "0");
    let changes = Vec::from_iter(follower.catch_up().into_values());
    let expired = ["bulk", "fork"].map(|it| json!({"stream": it, "removal": "expired"}));
    assert_eq!(changes, expired);
}

#[test]
fn late_commits_and_long_transactions_hide_and_repeat_nothing() {
    let postgres = Postgres::start(&["max_prepared_transactions=2"]);
    let servers = two_servers(&postgres);
    let [a, b] = &servers;
    for name in ["late", "early", "idle", "removed"] {
        a.ok(&format!("PUT /v1/stream/{name}"), "0");
    }
    a.ok("POST /v1/stream/late", "1");
    postgres.sql("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'long'");
    // Hold the next append before its commit, until the prepared transaction frees the lock.
    postgres.sql(
        "CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS
        $$ BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END $$;
        CREATE TRIGGER hold AFTER INSERT ON proglog.blocks FOR EACH ROW WHEN (position('held' IN NEW.frames) > 0)
        EXECUTE FUNCTION hold()",
    );
    postgres.sql("BEGIN; SELECT pg_advisory_xact_lock(7); PREPARE TRANSACTION 'hold'");
    let follower = &mut Follower::new(&servers, "limit=1");
    thread::scope(|scope| {
        scope.spawn(|| a.ok("POST /v1/stream/late", r#""held""#));
        let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
        wait_until("the append waits", || postgres.sql(waiting) == "1");
        // Make the append old enough to be mistaken for another program's transaction.
        postgres.sql(&MANY_TRANSACTIONS.replace("70000", "3000"));
        b.ok("POST /v1/stream/early", "1");
        assert_eq!(follower.names(), "early");
        postgres.sql("COMMIT PREPARED 'hold'");
    });
    follower.expect("late");
    assert_eq!(follower.names(), "");

    let mut slow = follower.clone();
    b.ok("POST /v1/stream/early", "2");
    b.ok("PUT /v1/stream/new", "");
    b.ok("DELETE /v1/stream/removed", "");
    assert_eq!(follower.names(), "early new removed");
    postgres.sql(MANY_TRANSACTIONS);
    wait_until("the old changes are deleted", || {
        // Keep a server from resting, because it would then delete nothing.
        b.ok("GET /v1/changes?since=now", "");
        postgres.sql("SELECT count(*) FROM proglog.changes") == "0"
    });
    assert_eq!(slow.names(), "early new removed");
    assert_eq!(follower.names(), "");
    assert!(follower.cursor.len() < 80, "{}", follower.cursor);
    // A removal that was forgotten while the transaction ran must not cause a reset.
    postgres.sql("UPDATE proglog.removed_names SET removed_ms = 0");
    wait_until("the name is forgotten", || {
        postgres.sql("SELECT count(*) FROM proglog.forgotten") == "1"
    });
    postgres.sql("COMMIT PREPARED 'long'");
    assert_eq!(follower.names(), "");
}

#[test]
fn a_restart_keeps_cursors_and_lost_commits_reset_them() {
    let (postgres, dump) = (
        Postgres::start(&[]),
        tempfile::NamedTempFile::new().unwrap(),
    );
    let (servers, dump) = (two_servers(&postgres), dump.path().to_str().unwrap());
    let (a, follower) = (&servers[0], &mut Follower::new(&servers, "limit=1"));
    let append = |name: &str| {
        a.ok(&format!("PUT /v1/stream/{name}"), "");
        a.ok(&format!("POST /v1/stream/{name}"), "0");
    };
    append("idle");
    follower.expect("idle");
    for stop in ["stop", "crash"] {
        append("s");
        postgres.control(stop);
        postgres.control("start");
        follower.expect("s");
    }

    let mut earlier = follower.clone();
    postgres.control("save");
    append("lost");
    follower.expect("lost");
    postgres.control("restore");
    // Reuse the lost transactions' ids.
    (0..20).for_each(|_| append("s"));
    assert_eq!(earlier.names(), "s");
    assert_eq!(follower.names(), "RESET idle s");

    // Restore a dump in a cluster whose ids are lower than those in the dump.
    postgres.control("save");
    postgres.sql(MANY_TRANSACTIONS);
    append("s");
    follower.expect("s");
    postgres.run("pg_dump", &["-Fc", "-f", dump]);
    postgres.control("restore");
    postgres.run("pg_restore", &["--clean", "--single-transaction", dump]);
    assert_eq!(follower.names(), "RESET idle s");
    assert_eq!(follower.names(), "");
    append("s");
    follower.expect("s");
}

#[test]
fn a_removal_that_is_forgotten_or_cannot_be_recorded_resets_older_cursors() {
    // An open transaction of another test would hold the cursors back, and so reset `quiet` too.
    let postgres = Postgres::start(&[]);
    let servers = [serve(&postgres, "--dir shop")];
    let server = &servers[0];
    for name in ["a", "b", "c", "full", "old"] {
        server.ok(&format!("PUT /v1/stream/{name}"), "0");
    }
    let [mut absent, mut quiet] = ["limit=1", "prefix=a"].map(|it| Follower::new(&servers, it));
    server.ok("DELETE /v1/stream/old", "");
    assert_eq!(quiet.names(), "");
    let mut resetting = absent.clone();
    resetting.cursor.clear();
    assert_eq!(resetting.page()["changes"][0]["stream"], "a");
    postgres.sql("UPDATE proglog.removed_names SET removed_ms = removed_ms - 7 * 86400000");
    let copies = "SELECT count(*) FROM (SELECT name FROM proglog.removed_names UNION ALL SELECT name FROM proglog.changes) kept
        WHERE name = 'old'";
    wait_until("the name is forgotten", || postgres.sql(copies) == "0");
    assert_eq!(absent.names(), "RESET a b c full");
    assert_eq!(resetting.names(), "b c full");
    assert_eq!(quiet.names(), "");

    let mut later = absent.clone();
    postgres.refuse_writes(&["changes", "removed_names"]);
    server.ok("DELETE /v1/stream/full", "");
    assert_eq!(absent.names(), "RESET a b c");
    assert_eq!(later.names(), "RESET a b c");

    let scope = absent.cursor.split('.').next().unwrap().to_owned();
    for text in ["", "%00'", "0.0.0.0", "ffffffffffffffff.1.1.1.1.00ff"] {
        absent.cursor = format!("{scope}.{text}");
        assert_eq!(absent.names(), "RESET a b c");
    }
}

#[test]
fn a_stream_with_a_lasting_error_holds_up_no_other_and_is_named_again() {
    name_again_after_error(false);
}

#[test]
fn an_unreadable_stream_is_named_again_although_its_server_has_stopped() {
    name_again_after_error(true);
}

fn name_again_after_error(stops: bool) {
    let postgres = Postgres::shared();
    let servers = two_servers(&postgres);
    let follower = &mut Follower::new(&servers[..1], "");
    for name in ["bad", "good"] {
        servers[1].ok(&format!("PUT /v1/stream/{name}"), "0");
    }
    let bad = postgres.sql("SELECT id FROM proglog.logs WHERE name = 'bad'");
    postgres.sql(&format!(
        "CREATE FUNCTION fail() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RAISE data_corrupted; END $$;
        CREATE POLICY damage ON proglog.blocks USING (log <> {bad} OR fail());
        ALTER TABLE proglog.blocks ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    ));
    let changes = follower.catch_up();
    assert_eq!(changes["bad"], json!({"stream": "bad", "unreadable": true}));
    assert_eq!(
        changes["good"]["streamNextOffset"],
        json!(servers[1].end("good"))
    );
    follower.servers = &servers[1..];
    if stops {
        servers[0].process.signal(rustix::process::Signal::TERM);
        wait_until("it is handed over", || {
            follower.catch_up().contains_key("bad")
        });
    }
    postgres.sql("ALTER TABLE proglog.blocks DISABLE ROW LEVEL SECURITY");
    wait_until("it is named again", || follower.clone().names() == "bad");
    follower.expect("bad");
}

#[test]
fn a_token_hears_only_of_its_streams() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    let file = directory.path().join("tokens").display().to_string();
    let [ops, ann] = ["ops --admin *", "ann --read ann/* --read news"].map(|words| {
        let output = postgres.proglog(&format!("token {file} {words}")).output();
        let token = String::from_utf8(output.unwrap().stdout).unwrap();
        format!("Bearer {}", token.trim())
    });
    let server = serve(&postgres, &format!("--dir shop --tokens {file}"));
    let ask = |token: &str, line: &str| server.ask(line, &[("authorization", token)], "").1;
    let page = |since: &str| -> Value {
        serde_json::from_str(&ask(&ann, &format!("GET /v1/changes?since={since}"))).unwrap()
    };
    let before = page("now");
    for name in ["ann/1", "bob/1", "bob/2", "news", "newsletter"] {
        ask(&ops, &format!("PUT /v1/stream/{name}"));
    }
    ask(&ops, "DELETE /v1/stream/bob/2");
    for since in [before["cursor"].as_str().unwrap(), ""] {
        let page = page(since);
        let names = page["changes"].as_array().unwrap().iter();
        assert_eq!(
            Vec::from_iter(names.map(|it| &it["stream"])),
            ["ann/1", "news"]
        );
    }
}

#[test]
fn live_followers_hear_of_their_changes() {
    let postgres = Postgres::shared().pooled();
    let [a, b] = &two_servers(&postgres);
    let follow = |prefix| b.lines(&format!("/v1/changes?prefix={prefix}&since=now&live=sse"));
    let mut events = follow("s".to_owned());
    let cursor = b.json("GET /v1/changes?prefix=s&since=now", "")["cursor"].clone();
    let cursor = cursor.as_str().unwrap();
    let began = Instant::now();
    thread::scope(|scope| {
        let line = format!("GET /v1/changes?prefix=s&since={cursor}&live=long-poll");
        let polled = scope.spawn(move || b.json(&line, ""));
        for (server, name) in [(a, "s1"), (b, "s2"), (a, "s3")] {
            server.ok(&format!("PUT /v1/stream/{name}"), "");
            assert!(events.any(|it| it.contains(&format!("{name:?}"))));
        }
        assert_eq!(polled.join().unwrap()["changes"][0]["stream"], "s1");
    });
    // Without being woken, the long poll would take 20 seconds, and the second event 30.
    assert!(began.elapsed() < Duration::from_secs(20));
}

#[test]
fn a_live_follower_gets_a_reset_after_a_removal_that_cannot_be_recorded() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    let mut events = server.lines("/v1/changes?since=now&live=sse");
    server.ok("PUT /v1/stream/full", "");
    assert!(events.any(|it| it.contains("full")));
    postgres.refuse_writes(&["changes", "removed_names"]);
    server.ok("DELETE /v1/stream/full", "");
    assert!(events.take(20).any(|it| it.contains(r#""reset":true"#)));
}

#[test]
fn a_live_follower_hears_of_a_change_whose_id_is_reused_after_a_crash_of_one_process() {
    let postgres = Postgres::start(&[]);
    let [a, b] = &two_servers(&postgres);
    let mut events = b.lines("/v1/changes?since=now&live=sse");
    a.ok("PUT /v1/stream/before", "");
    assert!(events.any(|it| it.contains("before")));
    let writer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'";
    let writer = postgres.sql_as_superuser(writer).parse().unwrap();
    // Let a poll see ids that are not flushed.
    signal(writer, Signal::STOP);
    postgres.sql(&MANY_TRANSACTIONS.replace("70000", "100"));
    thread::sleep(Duration::from_millis(300));
    b.process.signal(Signal::STOP);
    signal(writer, Signal::KILL);
    let log = postgres.instance.directory.join("log");
    wait_until("it has recovered", || {
        let log = std::fs::read_to_string(&log).unwrap();
        log.matches("ready to accept connections").count() > 1
    });
    wait_until("it is created", || a.status("PUT /v1/stream/reused") < 300);
    b.process.signal(Signal::CONT);
    assert!(events.take(12).any(|it| it.contains("reused")));
}

#[test]
fn a_reset_of_a_busy_prefix_ends_and_misses_nothing() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    for server in [
        serve(&postgres, "--dir shop"),
        serve_directory(directory.path()),
    ] {
        let (servers, names) = ([server], ["a", "b", "c", "d", "e"]);
        let send =
            |method| names.map(|it| servers[0].ok(&format!("{method} /v1/stream/{it}"), "0"));
        send("PUT");
        let (mut follower, mut named) = (Follower::new(&servers, "limit=2"), String::new());
        follower.cursor.clear();
        let has_ended = (0..6).any(|_| {
            send("POST");
            let page = follower.page();
            named.extend(
                page["changes"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .filter_map(|it| it["stream"].as_str()),
            );
            page["upToDate"] == true
        });
        assert_eq!((has_ended, &*named), (true, "abcdeabcde"));
        assert_eq!(follower.names(), "a b c d e");
    }
}

#[test]
fn nats_has_no_changes() {
    let nodes = Nodes::plain();
    let server = serve(&nodes, "--dir shop");
    for line in ["GET /v1/changes", "GET /v1/changes?live=sse"] {
        assert_eq!(server.status(line), 501);
    }
}
