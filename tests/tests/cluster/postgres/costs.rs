//! Counts the round trips and pages of requests. These counts do not depend on the machine.

use proglog_harness::wait_until;

use super::{Postgres, relay::Relay};
use crate::store::{Store, serve};

/// Parts of the statements that a server sends without a request.
const BACKGROUND: [&str; 6] = [
    "take_due",
    "proglog.epoch",
    "proglog.totals",
    "note_presence",
    "forget_changes",
    "is_pending AND used_ms",
];

/// Returns the round trips of `work` that concern `stream`, or any stream by its id. A `COMMIT` on its own is not counted.
fn round_trips(relay: &Relay, stream: &str, work: impl FnOnce()) -> usize {
    let mut sent = relay.record(work);
    sent.retain(|it| it.contains("proglog.") && it.contains("$1"));
    sent.retain(|it| !BACKGROUND.iter().any(|part| it.contains(part)));
    sent.retain(|it| it.contains(stream) || !it.contains("shop"));
    sent.len()
}

#[test]
fn requests_take_few_round_trips() {
    let postgres = Postgres::shared();
    let (relay, relayed) = Relay::start(&postgres);
    let [creator, server] =
        [&postgres, &relayed].map(|it| serve(it, "--dir shop --postgres-timeout 1h"));
    creator.ok("PUT /v1/stream/plain", "");
    creator.ok("PUT /v1/stream/unread", "1");
    creator.ask("PUT /v1/stream/expiring", &[("stream-ttl", "86400")], "");
    let cost = |stream, line| round_trips(&relay, stream, || drop(server.ok(line, "")));
    for stream in ["plain", "expiring"] {
        (0..5).for_each(|it| assert_eq!(creator.produce(stream, "p", it, "0"), 200));
        let append = |it| {
            round_trips(&relay, stream, || {
                assert_eq!(server.produce(stream, "p", it, "0"), 200)
            })
        };
        assert_eq!([append(5), append(6)], [2, 1], "{stream}");
    }
    assert_eq!(
        [(); 2].map(|()| cost("unread", "GET /v1/stream/unread")),
        [1, 1]
    );
    assert_eq!(cost("expiring", "DELETE /v1/stream/expiring"), 5);
    let redaction = cost("plain", "DELETE /v1/records/plain?offset=1");
    assert!(redaction <= 56, "{redaction}");
}

#[test]
fn notices_are_sent_only_while_another_server_listens() {
    let postgres = Postgres::shared();
    let (relay, relayed) = Relay::start(&postgres);
    let [other, server] = [&postgres, &relayed].map(|it| serve(it, "--dir shop"));
    other.ok("PUT /v1/stream/a", "");
    let notices = |word: &str, mut events: &mut dyn Iterator<Item = String>| {
        let sent = relay.record(|| {
            server.ok("POST /v1/stream/a", &format!("{word:?}"));
            assert!(Iterator::any(&mut events, |it| it.contains(word)));
            // Any notice was queued before this request's statement.
            (0..20).for_each(|_| drop(server.ok("GET /v1/stream/a", "")));
        });
        sent.iter()
            .filter(|it| it.contains("pg_notify") && it.contains("\t0\tshop\ta"))
            .count()
    };
    let wait_for_listeners = |count: &str| {
        let listeners = "SELECT count(*) FROM pg_locks JOIN pg_database ON oid = database AND datname = current_database()
            WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' AND granted";
        wait_until("the listeners have their slots", || {
            postgres.sql(listeners) == count
        });
    };
    let mut own = server.lines("/v1/stream/a?offset=-1&live=sse");
    wait_for_listeners("1");
    // The server may not know its own slot yet.
    wait_until("no notice is sent", || {
        notices(&fastrand::u64(..).to_string(), &mut own) == 0
    });
    let mut foreign = other.lines("/v1/stream/a?offset=-1&live=sse");
    wait_for_listeners("2");
    wait_until("a notice is sent", || {
        notices(&fastrand::u64(..).to_string(), &mut foreign) == 1
    });
    drop((own, foreign));
    wait_for_listeners("0");
}

#[test]
fn an_old_snapshot_does_not_make_appends_or_reads_dearer() {
    let postgres = Postgres::start(&[
        "shared_preload_libraries=pg_stat_statements",
        "max_prepared_transactions=1",
        "autovacuum=off",
    ]);
    postgres.sql_as_superuser("CREATE EXTENSION pg_stat_statements");
    let directory = tempfile::tempdir().unwrap();
    let tokens = directory.path().join("tokens.json").display().to_string();
    let output = postgres
        .proglog(&format!("token {tokens} ops --admin *"))
        .output()
        .unwrap();
    let bearer = format!(
        "Bearer {}",
        String::from_utf8(output.stdout).unwrap().trim()
    );
    // With tokens, the stream has an owner, whose totals follow its size.
    let server = serve(
        &postgres,
        &format!("--dir shop --tokens {tokens} --postgres-timeout 1h --postgres-connections 1"),
    );
    let repeat = |count, line: &str, body| {
        (0..count)
            .for_each(|_| assert!(server.ask(line, &[("authorization", &bearer)], body).0 < 300));
    };
    let pages = || {
        [
            ("POST /v1/stream/chat", "\"word\""),
            ("GET /v1/stream/chat?offset=now", ""),
        ]
        .map(|(line, body)| {
            // Keep the planning of a session's first call out of the count.
            repeat(1, line, body);
            postgres.sql_as_superuser("SELECT FROM pg_stat_statements_reset()");
            repeat(200, line, body);
            let pages =
                "SELECT sum(shared_blks_hit + shared_blks_read) / 200.0 FROM pg_stat_statements
                WHERE query ~ 'proglog.(change|find)'";
            postgres.sql_as_superuser(pages).parse::<f64>().unwrap()
        })
    };
    repeat(1, "PUT /v1/stream/chat", "");
    repeat(400, "POST /v1/stream/chat", "\"word\"");
    let before = pages();
    // An open transaction holds back the removal of dead rows, as a snapshot does.
    postgres.sql("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'old'");
    repeat(10_000, "POST /v1/stream/chat", "\"word\"");
    let after = pages();
    println!("pages of an append and a read: {before:?}, then {after:?}");
    assert!((0..2).all(|it| after[it] <= 1.5 * before[it]));
}

#[test]
fn a_commit_reads_no_other_logs_and_updates_no_index() {
    let postgres = Postgres::shared();
    postgres
        .home("log")
        .open(proglog_host::Mode::Write, proglog::Options::new())
        .unwrap();
    let store = "SELECT outcome FROM proglog.check_epoch(NULL, true) epoch, proglog.logs, proglog.change(epoch, 0, ARRAY[epoch], \
        ARRAY[id], ARRAY[version], '{use}', '{1}', '{0}', '{1}', '{1}', '{1}', '{}', '{}', '{}', '{}', '{}', '{}') WHERE server = 'log'";
    // Make PostgreSQL plan the queries while the table has one row. The plans must stay cheap when it grows.
    let answer = postgres.sql(&format!(
        "ANALYZE proglog.logs; {store}; INSERT INTO proglog.logs (id, server) SELECT i, i FROM generate_series(1, 1000) i;
        SET enable_seqscan = off; {store};
        SELECT seq_tup_read + idx_tup_fetch < 100, n_tup_hot_upd FROM pg_stat_xact_user_tables WHERE relname = 'logs'"
    ));
    assert_eq!(answer, "stored\nstored\nt|2");
}
