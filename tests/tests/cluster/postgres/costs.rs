//! Counts the round trips and pages of requests. These counts do not depend on the machine.

use proglog_harness::wait_until;

use super::{Postgres, relay::Relay};
use crate::store::{Store, serve};

/// Parts of the statements that a server sends without a request.
const BACKGROUND: [&str; 6] = [
    "take_due",
    "proglog.epoch",
    "proglog.shares",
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
