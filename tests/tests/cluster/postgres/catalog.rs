//! Tests the catalog in PostgreSQL: how much a server reads with many streams, and background work on idle streams.

use std::{ops::ControlFlow, thread};

use proglog::Options;
use proglog_harness::{Server, wait_until};
use proglog_server::Mirror;

use super::Postgres;
use crate::store::{Store, serve};

impl Postgres {
    /// Adds `count` empty streams named `{prefix}1` and so on. `members` is extra JSON for each `stream.json`.
    fn add_streams(&self, prefix: &str, count: u64, members: &str) {
        self.sql(&format!(
            r#"CREATE TEMP TABLE new AS SELECT abs(hashtextextended('{prefix}', n)) AS id, '{prefix}' || n AS name
                FROM generate_series(1, {count}) n;
            INSERT INTO proglog.logs (id, stream_id, version, server, name, owner) SELECT id, id, 1, 'shop', name, 'token:ops' FROM new;
            INSERT INTO proglog.files (log, version, name, content) SELECT id, 1, 'stream.json',
                format('{{"version":1,"name":"%s","id":%s,"content_type":"application/json"{members}}}', name, id)::bytea FROM new;
            INSERT INTO proglog.streams (log, check_ms, server, name)
                SELECT id, proglog.now_ms() + 3600000, 'shop', name::bytea FROM new;
            SELECT proglog.add_totals('shop', 'token:ops', {count}, 0, 0)"#
        ));
    }

    /// Moves all stored times two hours into the past.
    pub(super) fn age(&self) {
        self.sql(
            "UPDATE proglog.logs SET used_ms = used_ms - 7200000;
            UPDATE proglog.blocks SET appended_ms = appended_ms - 7200000, stored_ms = stored_ms - 7200000;
            UPDATE proglog.streams SET check_ms = check_ms - 7200000;
            UPDATE proglog.epoch SET began_ms = began_ms - 7200000, earlier_ms = ARRAY(SELECT unnest(earlier_ms) - 7200000)",
        );
    }

    /// Forgets the outages if all are short. A server that stalls for some seconds notes one.
    pub(super) fn forget_stalls(&self) {
        self.sql(
            "UPDATE proglog.presence SET outage_ends_ms = '{}', outage_lengths_ms = '{}'
            WHERE 3600000 > ALL (outage_lengths_ms)",
        );
    }

    /// Waits until all clients have disconnected, then returns the numbers of rows read and transactions committed.
    fn work_done(&self) -> [u64; 2] {
        let clients = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND usename = 'app'";
        wait_until("the statistics are complete", || self.sql(clients) == "1");
        [
            "SELECT sum(pg_stat_get_tuples_returned(oid)) FROM pg_class WHERE relnamespace = 'proglog'::regnamespace",
            "SELECT xact_commit FROM pg_stat_database WHERE datname = current_database()",
        ]
        .map(|it| self.sql(it).parse().unwrap())
    }

    pub(super) fn check_totals(&self) {
        let kept = "SELECT sum(streams), sum(forks), sum(kib) FROM proglog.totals WHERE owner <> ''
            HAVING (sum(streams), sum(forks), sum(kib)) <> (0, 0, 0)";
        let summed = "SELECT sum(1), sum(is_fork::int), sum(files_kib + (
            SELECT coalesce(sum(length(frames)), 0) >> 10 FROM proglog.blocks WHERE log = id
        )) FROM proglog.logs WHERE owner <> '' HAVING count(*) > 0";
        assert_eq!(self.sql(kept), self.sql(summed));
    }
}

fn with_schema() -> Postgres {
    let postgres = Postgres::shared();
    postgres.home("shop");
    postgres
}

#[test]
fn a_start_and_requests_read_few_rows_beside_many_streams() {
    let (postgres, directory) = (with_schema(), tempfile::tempdir().unwrap());
    postgres.add_streams("other-", 20_000, r#","ttl_seconds":3600"#);
    let file = directory.path().join("tokens").display().to_string();
    let [ops, ann] = ["ops --admin *", "ann --read z*"].map(|words| {
        let output = postgres.proglog(&format!("token {file} {words}")).output();
        format!(
            "Bearer {}",
            str::from_utf8(&output.unwrap().stdout).unwrap().trim()
        )
    });
    let [rows_before, _] = postgres.work_done();
    let words =
        format!("--dir shop --tokens {file} --token-streams-max 20001 --token-bytes-max 1M");
    let server = serve(&postgres, &words);
    let ask = |token: &str, line: &str, body| server.ask(line, &[("authorization", token)], body);
    for (token, line, body, status, text) in [
        (&ops, "PUT /v1/stream/z", "", 201, ""),
        (&ops, "PUT /v1/stream/more", "", 507, "20001 streams"),
        (&ops, "POST /v1/stream/z", "1", 204, ""),
        (
            &ops,
            "GET /v1/streams?limit=2",
            "",
            200,
            r#""next":"other-10""#,
        ),
        (
            &ops,
            "GET /v1/streams?delimiter=-",
            "",
            200,
            r#"["other-"]"#,
        ),
        (&ann, "GET /v1/streams", "", 200, r#"[{"name":"z""#),
        (&ops, "GET /healthz", "", 200, ""),
        (&ops, "DELETE /v1/stream/z", "", 204, ""),
    ] {
        let answer = ask(token, line, body);
        assert!(
            answer.0 == status && answer.1.contains(text),
            "{line}: {answer:?}"
        );
    }
    wait_until("the streams are counted", || {
        ask(&ops, "GET /metrics", "").1.contains("_streams 20000\n")
    });
    drop(server);
    let rows = postgres.work_done()[0] - rows_before;
    assert!((1..5000).contains(&rows), "{rows}");
}

#[test]
fn servers_erase_expired_streams_in_batches() {
    let postgres = with_schema();
    postgres.add_streams("old-", 5000, r#","ttl_seconds":3600,"binding":1"#);
    postgres.add_streams("lasting-", 1000, r#","ttl_seconds":86400,"binding":1"#);
    postgres.age();
    let [_, before] = postgres.work_done();
    let servers = [(); 2].map(|()| serve(&postgres, "--dir shop"));
    assert_eq!(
        servers[0].json("GET /v1/streams?prefix=old", "")["streams"],
        serde_json::json!([])
    );
    let unchecked =
        "SELECT count(*) FROM proglog.streams WHERE check_ms < proglog.now_ms() + 3600000";
    wait_until("all are checked", || postgres.sql(unchecked) == "0");
    drop(servers);
    let transactions = postgres.work_done()[1] - before;
    assert!(transactions < 5000, "{transactions}");
    assert_eq!(postgres.log_count(), 1001);
    postgres.check_totals();
}

#[test]
fn another_server_enforces_retention_and_finishes_what_was_abandoned() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    let fork = ("stream-forked-from", "/v1/stream/source");
    for (name, headers) in [
        ("retained", &[("stream-retain-seconds", "3600")][..]),
        ("source", &[("stream-ttl", "3600")]),
        ("brief", &[fork]),
        ("lasting", &[fork, ("stream-ttl", "86400")]),
        ("ended", &[]),
    ] {
        assert_eq!(
            server
                .ask(&format!("PUT /v1/stream/{name}"), headers, "1")
                .0,
            201
        );
    }
    drop(server);
    let mut mirror = Mirror::new(postgres.home("shop"), postgres.home("copy"), Options::new());
    mirror.catch_up(&mut |_| ControlFlow::Continue(())).unwrap();
    postgres.sql(
        "UPDATE proglog.logs SET has_ended = true, bytes = bytes WHERE name = 'ended';
        INSERT INTO proglog.logs (id, server, name, is_pending) VALUES (1, 'shop', 'unfinished', true)",
    );
    postgres.age();
    let [server, copy] = ["--dir shop", "--dir copy"].map(|it| serve(&postgres, it));
    let logs = "SELECT name, next - lowest FROM proglog.heads WHERE server = 'shop' AND name <> '' ORDER BY name";
    wait_until("the work is done", || {
        postgres.sql(logs) == "lasting|2\nretained|0\nsource|0"
    });
    assert_eq!(server.ask("GET /v1/stream/source", &[], "").0, 410);
    // The copied stream must not expire, because the copy cannot know when the original was last read.
    assert_eq!(copy.ok("GET /v1/stream/brief", ""), "[1,1]");
}

#[test]
fn evicted_streams_lose_nothing_and_a_waiting_reader_keeps_its_stream() {
    let postgres = with_schema();
    postgres.add_streams("s", 400, r#","owner":"token:ops""#);
    // With this memory limit, the server keeps at most 128 streams in memory.
    let server = &serve(&postgres, "--dir shop --memory-max 16M");
    server.ok("PUT /v1/stream/followed", "");
    let mut events = server.lines("/v1/follow?stream=followed&offset=-1");
    let body = &format!("\"{}\"", "x".repeat(1500));
    for status in [200, 204] {
        thread::scope(|scope| {
            for first in 1..=8 {
                let names = (first..=400).step_by(8).map(|it| format!("s{it}"));
                scope.spawn(move || {
                    names.for_each(|it| assert_eq!(server.produce(&it, "p", 0, body), status))
                });
            }
        });
    }
    let metrics = server.ok("GET /metrics", "");
    let open = metrics
        .lines()
        .find_map(|it| it.strip_prefix("proglog_open_streams "));
    assert!(open.unwrap().parse::<u64>().unwrap() < 300, "{open:?}");
    server.ok("POST /v1/stream/followed", r#""late""#);
    assert!(events.any(|it| it.contains("late")));
    server.ok(&server.summary_request("s1"), &"x".repeat(9000));
    server.ok(&server.summary_request("s1"), &"x".repeat(4100));
    assert_eq!(postgres.sql("SELECT sum(files_kib) FROM proglog.logs"), "4");
    server.ok("DELETE /v1/stream/s2", "");
    postgres.check_totals();
}

#[test]
fn a_restore_of_an_old_dump_expires_no_stream() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    let server = serve(&postgres, "--dir shop");
    server.ask("PUT /v1/stream/s", &[("stream-ttl", "3600")], "1");
    wait_until("the epoch is stored", || {
        postgres.sql("SELECT count(epoch) FROM proglog.epoch") == "1"
    });
    drop(server);
    postgres.age();
    let dump = directory.path().join("dump").display().to_string();
    postgres.run("pg_dump", &["-Fc", "-f", &dump]);
    postgres.run("pg_restore", &["--clean", &dump]);
    let server = serve(&postgres, "--dir shop");
    assert_eq!(
        server.json("GET /v1/streams", "")["streams"][0]["name"],
        "s"
    );
    assert_eq!(server.ok("GET /v1/stream/s", ""), "[1]");
}

#[test]
fn a_stop_of_all_servers_postpones_expiry_but_a_restart_or_a_command_does_not() {
    let postgres = Postgres::shared();
    let start = || {
        let (server, now_ms) = (
            serve(&postgres, "--dir shop"),
            postgres.sql("SELECT proglog.now_ms()"),
        );
        let noted = format!("SELECT count(*) FROM proglog.presence WHERE seen_ms > {now_ms}");
        wait_until("the server has noted its presence", || {
            postgres.sql(&noted) == "1"
        });
        server
    };
    let create = |server: Server| {
        assert_eq!(
            server
                .ask("PUT /v1/stream/s", &[("stream-ttl", "3600")], "1")
                .0,
            201
        );
        drop(server);
        postgres.forget_stalls();
        postgres.age();
    };
    let outages = "SELECT length_ms / 3600000 FROM proglog.presence, unnest(outage_lengths_ms) length_ms WHERE length_ms >= 3600000";
    create(start());
    let server = start();
    assert_eq!(server.status("HEAD /v1/stream/s"), 404);
    create(server);

    // Stand in for a server that announced a rest two hours ago, and was killed.
    postgres.sql(
        "UPDATE proglog.presence SET seen_ms = seen_ms - 7200000, until_ms = until_ms + 600000",
    );
    let server = start();
    assert_eq!(postgres.sql(outages), "2");
    assert_eq!(server.status("HEAD /v1/stream/s"), 200);
    server.ok("DELETE /v1/stream/s", "");
    postgres.sql("UPDATE proglog.presence SET outage_ends_ms = '{}', outage_lengths_ms = '{}'");
    create(server);

    postgres.sql(
        "UPDATE proglog.presence SET seen_ms = seen_ms - 7200000, until_ms = until_ms - 7200000",
    );
    let output = postgres.on_engine("list shop").output().unwrap();
    assert_eq!(output.stdout.trim_ascii(), b"s", "{output:?}");
    assert_eq!(postgres.sql(outages), "");
    let servers = [start(), serve(&postgres, "--dir shop")];
    assert_eq!(postgres.sql(outages), "2");
    for server in &servers {
        assert_eq!(server.status("HEAD /v1/stream/s"), 200);
    }
    postgres.age();
    postgres.sql("UPDATE proglog.presence SET outage_ends_ms[1] = outage_ends_ms[1] - 7200000");
    wait_until("the grace is over", || {
        servers[1].status("HEAD /v1/stream/s") == 404
    });
}

#[test]
fn a_list_without_a_limit_has_all_names() {
    let postgres = with_schema();
    postgres.add_streams("s", 10_001, "");
    let list = serve(&postgres, "--dir shop").json("GET /v1/streams", "");
    assert_eq!(list["streams"].as_array().unwrap().len(), 10_001);
    assert_eq!(list.get("next"), None);
}
