//! One silent connection, or one vanished server, must hold up no other stream, and its own only briefly.

use std::{
    io::Write,
    net::TcpStream,
    process::{Command, Stdio},
    thread,
};

use proglog_harness::wait_until;

use super::{Postgres, relay::Relay};
use crate::store::serve;

#[test]
fn a_silent_connection_is_given_up_long_before_its_timeout() {
    let postgres = Postgres::shared();
    let (relay, relayed) = Relay::start(&postgres);
    // A statement times out after 200 s, which is longer than a test waits. Its patience is 10 s.
    let server = serve(&relayed, "--dir shop --postgres-timeout 400s");
    server.ok("PUT /v1/stream/unlucky", "1");
    server.ok("PUT /v1/stream/other", "1");
    for (word, line, body) in [
        ("unlucky", "GET /v1/stream/unlucky", ""),
        ("once", "POST /v1/stream/unlucky", "\"once\""),
    ] {
        relay.silence(word);
        thread::scope(|scope| {
            let unlucky = scope.spawn(|| server.ok(line, body));
            wait_until("a connection is silent", || relay.has_silenced());
            server.ok("GET /readyz", "");
            server.ok("POST /v1/stream/other", "2");
            wait_until("the request is answered", || unlucky.is_finished());
        });
    }
    assert_eq!(server.ok("GET /v1/stream/unlucky", ""), r#"[1,"once"]"#);
    assert_eq!(server.ok("GET /v1/stream/other", ""), "[1,2,2]");
}

#[test]
fn a_server_that_vanishes_within_a_message_does_not_keep_its_lock() {
    let postgres = Postgres::shared();
    let (relay, relayed) = Relay::start(&postgres);
    let [server, lost] =
        [&postgres, &relayed].map(|it| serve(it, "--dir shop --postgres-timeout 1h"));
    let impatient = serve(&postgres, "--dir shop");
    server.ok(
        "PUT /v1/stream/a",
        &format!(r#"["secret","neighbour{}"]"#, "x".repeat(20_000)),
    );
    relay.silence("neighbour");
    let request = "DELETE /v1/records/a?offset=0 HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n";
    let mut client = TcpStream::connect(lost.address()).unwrap();
    client.write_all(request.as_bytes()).unwrap();
    wait_until("a connection is silent", || relay.has_silenced());
    drop(lost);
    wait_until("the stream takes appends", || {
        impatient.produce("a", "p", 0, "1") < 300
    });
    server.ok("DELETE /v1/records/a?offset=1", "");
    // That redaction has finished the first one too.
    assert_eq!(server.ok("GET /v1/stream/a", ""), "[1]");
}

#[test]
fn a_vanished_server_does_not_keep_the_name_of_a_stream_that_it_was_creating() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    let mut psql = Command::new(postgres.instance.directory.join("bin/psql"));
    let mut vanished = psql
        .args(["-Xq", &postgres.url])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let begun = "BEGIN; SELECT proglog.check_epoch(NULL, true); INSERT INTO proglog.logs (id, server, name) VALUES (1, 'shop', 'a');";
    writeln!(vanished.stdin.as_ref().unwrap(), "{begun}").unwrap();
    let inserted = "SELECT count(*) FROM pg_stat_activity
        WHERE datname = current_database() AND state = 'idle in transaction' AND query ^@ 'INSERT'";
    wait_until("the name is taken", || postgres.sql(inserted) == "1");
    wait_until("the name is free", || {
        server.status("PUT /v1/stream/a") < 300
    });
    vanished.wait().unwrap();
}

#[test]
fn a_statement_that_is_only_slow_finishes() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    server.ok("PUT /v1/stream/a", "");
    for function in ["find", "change"] {
        let definition = postgres.sql(&format!(
            "SELECT pg_get_functiondef('proglog.{function}'::regproc)"
        ));
        postgres.sql(&definition.replacen("BEGIN", "BEGIN PERFORM pg_sleep(1.2);", 1));
    }
    server.ok("POST /v1/stream/a", "1");
    assert_eq!(server.ok("GET /v1/stream/a", ""), "[1]");
}

#[test]
fn commits_that_wait_for_a_standby_leave_connections_for_reads_and_health() {
    let postgres = Postgres::start(&[]);
    let server = &serve(
        &postgres,
        "--dir shop --postgres-timeout 1h --postgres-connections 4",
    );
    server.ask("PUT /v1/stream/a", &[("stream-ttl", "86400")], "1");
    server.ok("GET /v1/stream/a", "");
    wait_until("the server has noted the epoch", || {
        postgres.sql("SELECT count(*) FROM proglog.presence") == "1"
    });
    postgres.set("synchronous_standby_names", "absent");
    // The setting takes effect a little later. The server's note of its presence shows when.
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' OR wait_event_type = 'Lock'";
    let count = || postgres.sql(waiting).parse::<u32>().unwrap();
    wait_until("a commit waits", || {
        server.status("GET /v1/stream/a") == 200 && count() > 0
    });
    thread::scope(|scope| {
        for n in 0..6 {
            scope.spawn(move || server.ok(&format!("PUT /v1/stream/{n}"), ""));
            scope.spawn(|| server.ok("GET /v1/changes", ""));
        }
        wait_until("the commits wait", || count() >= 3);
        for path in ["readyz", "healthz", "v1/stream/a", "v1/streams"] {
            server.ok(&format!("GET /{path}"), "");
        }
        assert_eq!(server.status("GET /v1/stream/missing"), 404);
        postgres.set("synchronous_standby_names", "");
    });
}
