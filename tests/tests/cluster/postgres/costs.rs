//! Counts the round trips and pages of requests. These counts do not depend on the machine.

use std::{
    io::{Read, Write},
    net::TcpStream,
    ops::RangeInclusive,
    sync::Arc,
};

use proglog_harness::{Server, wait_until};

use super::{Postgres, relay::Relay};
use crate::store::{Store, serve};

/// Parts of the statements that a server sends every second or so, without a request.
const BACKGROUND: [&str; 3] = ["take_due", "proglog.epoch", "note_presence"];

/// Starts one server that prepares streams, and one behind the relay, whose maintenance is blocked.
///
/// Maintenance cannot be filtered out. If it sees a running deletion, it sends the same statements as the request.
fn start_servers(postgres: &Postgres) -> (Arc<Relay>, [Server; 2]) {
    let (relay, relayed) = Relay::start(postgres);
    // Only maintenance sends this. Its first round begins at once, and then waits half an hour for the response.
    relay.silence("proglog.forget_changes($1)");
    let servers = [postgres, &relayed].map(|it| serve(it, "--dir shop --postgres-timeout 1h"));
    wait_until("maintenance is blocked", || relay.has_silenced());
    (relay, servers)
}

/// Checks the number of round trips of `work`. A `COMMIT` on its own is not counted.
#[track_caller]
fn assert_round_trips(relay: &Relay, expected: RangeInclusive<usize>, work: impl FnOnce()) {
    let mut sent = relay.record(work);
    sent.retain(|it| it.contains("proglog.") && it.contains("$1"));
    sent.retain(|it| !BACKGROUND.iter().any(|part| it.contains(part)));
    assert!(
        expected.contains(&sent.len()),
        "{} round trips instead of {expected:?}:\n{}",
        sent.len(),
        readable(&sent)
    );
}

/// Returns a line for each round trip, without the protocol's unprintable bytes.
fn readable(sent: &[String]) -> String {
    let lines = sent.iter().map(|text| {
        let words = text.split(|it: char| !it.is_ascii_graphic());
        Vec::from_iter(words.filter(|it| !it.is_empty())).join(" ")
    });
    Vec::from_iter(lines).join("\n")
}

#[test]
fn requests_take_few_round_trips() {
    let postgres = Postgres::shared();
    let (relay, [creator, server]) = start_servers(&postgres);
    creator.ok("PUT /v1/stream/plain", "");
    creator.ok("PUT /v1/stream/unread", "1");
    creator.ask("PUT /v1/stream/expiring", &[("stream-ttl", "86400")], "");
    for stream in ["plain", "expiring"] {
        (0..5).for_each(|it| assert_eq!(creator.produce(stream, "p", it, "0"), 200));
        for (sequence, expected) in [(5, 2..=2), (6, 1..=1)] {
            println!("append {sequence} to {stream}");
            assert_round_trips(&relay, expected, || {
                assert_eq!(server.produce(stream, "p", sequence, "0"), 200)
            });
        }
    }
    for (line, expected) in [
        ("GET /v1/stream/unread", 1..=1),
        ("GET /v1/stream/unread", 1..=1),
        ("DELETE /v1/stream/expiring", 5..=5),
        ("DELETE /v1/records/plain?offset=1", 1..=56),
    ] {
        println!("{line}");
        assert_round_trips(&relay, expected, || drop(server.ok(line, "")));
    }
}

#[test]
fn appends_to_unloaded_streams_share_their_lookup_and_recognize_retries() {
    let postgres = Postgres::shared();
    let (relay, [creator, server]) = start_servers(&postgres);
    let names = Vec::from_iter((0..48).map(|it| format!("sparse{it}")));
    for name in &names {
        creator.ok(&format!("PUT /v1/stream/{name}"), "");
        assert_eq!(creator.produce(name, "p", 0, "0"), 200);
    }
    let sent = relay.record(|| {
        // Hold all statements back until the requests have arrived. Every other request is a retry.
        let held = relay.sent.lock().unwrap();
        let sockets = Vec::from_iter(names.iter().zip([0, 1].repeat(24)).map(|(name, sequence)| {
            let mut socket = TcpStream::connect(server.address()).unwrap();
            let request = format!(
                "POST /v1/stream/{name} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\ncontent-length: 1\r\n\
                producer-id: p\r\nproducer-epoch: 0\r\nproducer-seq: {sequence}\r\n\r\n1"
            );
            socket.write_all(request.as_bytes()).unwrap();
            assert_eq!(server.status("GET /v1/no-such-route"), 404);
            (socket, [b"HTTP/1.1 204", b"HTTP/1.1 200"][sequence])
        }));
        drop(held);
        for (mut socket, expected) in sockets {
            let mut status = [0; 12];
            socket.read_exact(&mut status).unwrap();
            assert_eq!(&status, expected);
        }
    });
    let lookups = sent.iter().map(|it| it.matches("sparse").count());
    let lookups = Vec::from_iter(lookups.filter(|&it| it > 0));
    // Each stream is read once. A server has up to four loaders, whose first statements were held.
    assert!(
        lookups.iter().sum::<usize>() == 48 && lookups.len() <= 16,
        "{lookups:?}:\n{}",
        readable(&sent)
    );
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
        .open(proglog_engine::Mode::Write, proglog::Options::new())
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
