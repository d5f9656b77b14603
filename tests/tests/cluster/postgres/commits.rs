//! The statement that commits appends, and its outcome after a lost answer or a cancelled wait.

use std::{
    io::Write,
    net::{Shutdown, TcpStream},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use proglog::{NewRecord, Offset, Options};
use proglog_engine::{Engine, ErrorKind, Mode};
use proglog_harness::wait_until;
use proglog_postgres::{PostgresDatabase, PostgresOptions};
use proglog_server::Home;

use super::{
    Postgres,
    relay::{Relay, STORE},
};
use crate::store::{Store, serve, serve_directory};

fn open(postgres: &Postgres, name: &str) -> Box<dyn Engine> {
    postgres
        .home(name)
        .open(Mode::Write, Options::new())
        .unwrap()
}

fn append(log: &dyn Engine, value: &str) -> Result<u64, ErrorKind> {
    let appended = log.append_batch(&[NewRecord::new(value)]);
    appended.map(|it| it.start.0).map_err(|it| it.kind())
}

fn values(log: &dyn Engine) -> String {
    log.refresh().unwrap();
    let records = log.scan(log.lowest_offset().unwrap());
    String::from_utf8(
        records
            .flat_map(|it| it.unwrap().value().to_vec())
            .collect(),
    )
    .unwrap()
}

/// Sends a statement, and waits until the PostgreSQL process for that connection has exited.
fn deliver(postgres: &Postgres, statement: &[u8], mut server: TcpStream) {
    let port = server.local_addr().unwrap().port();
    server.write_all(statement).unwrap();
    server.shutdown(Shutdown::Write).unwrap();
    let backend = format!("SELECT pid FROM pg_stat_activity WHERE client_port = {port}");
    wait_until("the connection has ended", || {
        postgres.sql(&backend).is_empty()
    });
}

#[test]
fn an_append_whose_answer_is_lost_is_stored_once() {
    let postgres = Arc::new(Postgres::shared());
    let (relay, relayed) = Relay::start(&postgres);
    // With a long timeout, the engine waits for each trap, instead of giving up a silent connection.
    let mut options = PostgresOptions::default();
    options.timeout = Duration::from_secs(3600);
    let home = Home::postgres(
        &PostgresDatabase::connect(&relayed.url, options).unwrap(),
        "log",
    );
    let log = home.unwrap().open(Mode::Write, Options::new()).unwrap();
    let lose_answer = |meanwhile: fn(&dyn Engine)| {
        let postgres = postgres.clone();
        relay.set_trap(move |statement, server| {
            deliver(&postgres, &statement, server);
            meanwhile(&*open(&postgres, "log"));
        });
    };
    lose_answer(|_| ());
    assert_eq!(append(&*log, "a"), Ok(0));
    lose_answer(|other| assert_eq!(append(other, "c"), Ok(2)));
    assert_eq!(append(&*log, "b"), Ok(1));
    assert_eq!(values(&*log), "abc");

    // Deliver the statement late: after the engine has found it uncommitted, and just before the retry.
    let (again, direct) = (relay.clone(), postgres.clone());
    relay.set_trap(move |late, its_server| {
        again.set_trap(move |_, _| deliver(&direct, &late, its_server))
    });
    assert_eq!(append(&*log, "d"), Ok(3));
    assert_eq!(values(&*log), "abcd");

    lose_answer(|other| {
        append(other, "f").unwrap();
        other.truncate_before(Offset(5)).unwrap();
    });
    assert_eq!(append(&*log, "e"), Err(ErrorKind::Unavailable));
    assert_eq!(values(&*log), "f");
}

/// Drops the answer to the next statement with three or more messages, and gives some streams a version conflict.
fn lose_shared_answer(
    relay: &Relay,
    postgres: Arc<Postgres>,
    is_delivered: bool,
    done: mpsc::Sender<()>,
) {
    *relay.trapped_messages_min.lock().unwrap() = 3;
    relay.set_trap(move |statement, server| {
        postgres.sql(
            "SELECT FROM proglog.logs, proglog.lock(id) WHERE logs.name >= 's3';
            UPDATE proglog.logs SET version = version + 1 WHERE name >= 's3'",
        );
        if is_delivered {
            deliver(&postgres, &statement, server);
        }
        done.send(()).unwrap();
    });
}

#[test]
fn streams_that_share_a_statement_each_get_their_own_outcome() {
    let postgres = Arc::new(Postgres::shared());
    let (relay, relayed) = Relay::start(&postgres);
    let server = serve(&relayed, "--dir shop --postgres-timeout 1h");
    let paths = Vec::from_iter((0..48).map(|it| format!("/v1/stream/s{it}")));
    for path in &paths {
        server.ok(&format!("PUT {path}"), "");
    }
    let mut expected = Vec::new();
    for is_delivered in [true, false] {
        let (shared, was_shared) = mpsc::channel();
        // Retry, because timing decides which appends share a statement.
        wait_until("appends share a statement", || {
            lose_shared_answer(&relay, postgres.clone(), is_delivered, shared.clone());
            let message = format!("\"message {}\"", expected.len());
            thread::scope(|scope| {
                for request in paths.iter().map(|it| format!("POST {it}")) {
                    let (server, message) = (&server, &message);
                    scope.spawn(move || server.ok(&request, message));
                }
            });
            expected.push(message);
            was_shared.try_recv().is_ok()
        });
    }
    let expected = format!("[{}]", expected.join(","));
    for path in paths {
        assert_eq!(server.ok(&format!("GET {path}"), ""), expected);
    }
}

#[test]
fn nothing_is_acknowledged_that_the_standby_lacks() {
    // The engine must override both settings: one skips the wait, and the other hides that it was cancelled.
    let postgres = Postgres::start(&["synchronous_commit=local", "client_min_messages=error"]);
    let server = serve(&postgres, "--dir shop");
    server.ok("PUT /v1/stream/a", "");
    let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let cancel = || postgres.sql(&format!("SELECT pg_cancel_backend(pid) {waiting}"));
    let require_standby = |name: &str| {
        postgres.set("synchronous_standby_names", name);
        // Wait for the checkpointer to apply the setting. It does so before the second checkpoint at the latest.
        (0..2).for_each(|_| drop(postgres.sql_as_superuser("CHECKPOINT")));
    };
    let requests = || {
        [
            server.produce("a", "p", 0, "1"),
            server.produce("a", "p", 0, "1"),
            server.ask("PUT /v1/stream/a", &[], "").0,
        ]
    };
    require_standby("absent");
    thread::scope(|scope| {
        let statuses = scope.spawn(requests);
        wait_until("the requests are cancelled", || {
            cancel().is_empty() && statuses.is_finished()
        });
        assert_eq!(statuses.join().unwrap(), [503; 3]);
    });
    require_standby("");
    assert_eq!(requests(), [204, 204, 200]);
    assert_eq!(server.ok("GET /v1/stream/a", ""), "[1]");
}

#[test]
fn a_locked_stream_delays_no_other() {
    let postgres = Postgres::start(&["max_prepared_transactions=1"]);
    let (relay, relayed) = Relay::start(&postgres);
    let server = serve(
        &relayed,
        "--dir shop --postgres-connections 1 --postgres-timeout 1h",
    );
    server.ok("PUT /v1/stream/a", "");
    server.ok("PUT /v1/stream/b", "");
    postgres.sql(
        "BEGIN; SELECT FROM proglog.logs WHERE name = 'a' FOR UPDATE; PREPARE TRANSACTION 'held'",
    );
    thread::scope(|scope| {
        let held = scope.spawn(|| server.ok("POST /v1/stream/a", "1"));
        wait_until("the statement waits", || {
            relay
                .sent
                .lock()
                .unwrap()
                .iter()
                .any(|it| it.contains(STORE))
        });
        server.ok("POST /v1/stream/b", "2");
        assert!(!held.is_finished());
        postgres.sql("COMMIT PREPARED 'held'");
    });
    assert_eq!(server.ok("GET /v1/stream/a", ""), "[1]");
}

#[test]
fn writers_that_race_get_distinct_offsets() {
    let postgres = Postgres::shared();
    // Three writers share each `Home`, so one statement can contain several appends to the same log.
    let homes = [(); 2].map(|()| postgres.home("log"));
    thread::scope(|scope| {
        for (home, value) in homes.iter().cycle().zip(["a", "b", "c", "d", "e", "f"]) {
            scope.spawn(move || {
                let log = home.open(Mode::Write, Options::new()).unwrap();
                let offsets = [(); 25].map(|()| append(&*log, value).unwrap());
                let stored = values(&*log);
                assert!(
                    stored
                        .match_indices(value)
                        .map(|it| it.0 as u64)
                        .eq(offsets)
                );
            });
        }
    });
}

#[test]
fn a_damaged_or_missing_block_fails_only_its_own_reads_until_it_is_redacted() {
    let postgres = Postgres::shared();
    let log = open(&postgres, "log");
    (0..7).for_each(|it| assert_eq!(append(&*log, "value"), Ok(it)));
    let block = |offset| format!("WHERE first = {}", i64::MIN + offset);
    postgres.sql(&format!(
        "UPDATE proglog.blocks SET frames = set_bit(frames, 99, 1 - get_bit(frames, 99)) {}; DELETE FROM proglog.blocks {};
        UPDATE proglog.blocks SET frames = (SELECT frames FROM proglog.blocks {}) {}",
        block(1), block(3), block(0), block(5)
    ));
    let log = open(&postgres, "log");
    for offset in 0..7 {
        let expected = if offset % 2 == 0 {
            Ok(1)
        } else {
            Err(ErrorKind::Corrupt)
        };
        let batch = log.read_batch(Offset(offset), 1 << 20);
        assert_eq!(batch.map(Iterator::count).map_err(|it| it.kind()), expected);
        assert_eq!(
            log.read(Offset(offset)).map(|_| 1).map_err(|it| it.kind()),
            expected
        );
    }
    log.append_batch(&["one", "two", "three"].map(NewRecord::new))
        .unwrap();
    postgres.sql(&format!("UPDATE proglog.blocks SET frames = set_byte(frames, position('two'::bytea IN frames), 0) {}", block(7)));
    let log = open(&postgres, "log");
    assert_eq!(
        [7, 8, 9].map(|it| log.read_batch(Offset(it), 1000).map(Iterator::count).ok()),
        [Some(1), None, Some(1)]
    );

    for offset in [1, 3, 5, 7] {
        log.redact(Offset(offset)).unwrap();
    }
    let cause = |it| log.locate(Offset(it)).unwrap().gap.map(|it| it.cause);
    assert_eq!(
        [1, 3, 5, 7].map(cause),
        [Some(proglog::GapCause::Redacted); 4]
    );
    assert_eq!(cause(8), Some(proglog::GapCause::Lost));
    assert_eq!(log.read_batch(Offset(0), 1000).unwrap().count(), 5);
}

#[test]
fn a_command_appends_beside_a_server_and_keeps_its_stream_json() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    let (server, file) = (
        serve(&postgres, "--dir shop"),
        directory.path().join("lines"),
    );
    server.ok("PUT /v1/stream/a", "1");
    server.ok("PUT /v1/stream/B/c", "");
    for (stream, line, is_accepted) in [
        ("B/c", "1", true),
        ("%42%2fc", "2", true),
        ("a", "2", true),
        ("a", "no JSON", false),
        ("missing", "2", false),
    ] {
        std::fs::write(&file, line).unwrap();
        let output = postgres
            .on_engine(&format!("append shop/streams/{stream}"))
            .arg(&file)
            .output()
            .unwrap();
        assert_eq!(output.status.success(), is_accepted, "{output:?}");
    }
    server.ok("POST /v1/stream/a", "3");
    assert_eq!(server.ok("GET /v1/stream/a", ""), "[1,2,3]");
    assert_eq!(server.ok("GET /v1/stream/B/c", ""), "[1,2]");
}

#[test]
fn a_log_of_many_blocks_is_trimmed_and_erased_in_steps() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    server.ok("PUT /v1/stream/a", "");
    let options = Options::new().segment_bytes_max(1);
    let log = postgres
        .home("shop/streams/a")
        .open(Mode::Write, options)
        .unwrap();
    log.append_batch(&vec![NewRecord::new("1"); 25_000])
        .unwrap();
    append(&*log, "2").unwrap();
    let newest = "SELECT sum(length(frames)) FROM (SELECT frames FROM proglog.blocks ORDER BY next DESC LIMIT 4501) kept";
    let retention = proglog::Retention::new().bytes_max(postgres.sql(newest).parse().unwrap());
    log.enforce_retention_with(&retention, None).unwrap();
    assert_eq!(log.lowest_offset(), Ok(Offset(20_500)));
    // Retention never removes any part of the newest batch.
    let batch = log
        .append_batch(&[NewRecord::new("3"), NewRecord::new("4")])
        .unwrap();
    assert_eq!(
        log.retained_from(&retention.bytes_max(1), None),
        Ok(batch.start)
    );
    server.ok("DELETE /v1/stream/a", "");
    assert_eq!(postgres.log_count(), 1);
}

#[test]
fn a_mirror_does_not_undo_the_changes_of_servers() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    serve_directory(directory.path()).ok("PUT /v1/stream/a", "1");
    let copy = || {
        crate::mirror::mirror(&postgres, directory.path(), "--to", "shop")
            .output()
            .unwrap()
            .status
            .code()
    };
    assert_eq!(copy(), Some(0));
    let server = serve(&postgres, "--dir shop");
    server.ok("DELETE /v1/stream/a", "");
    assert_eq!(copy(), Some(5));
    assert_eq!(server.ask("GET /v1/stream/a", &[], "").0, 404);
}

#[test]
fn a_mirror_repeats_redactions() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    let original = serve_directory(directory.path());
    original.ok("PUT /v1/stream/a", "[1,2,3]");
    original.ok("POST /", r#"{"record":{"value":"eA=="}}"#);
    let from =
        proglog_server::Home::directory(proglog_server::EngineKind::Native, directory.path());
    let mut mirror = proglog_server::Mirror::new(from, postgres.home("shop"), Options::new());
    let mut copy = || {
        mirror
            .catch_up(&mut |_| std::ops::ControlFlow::Continue(()))
            .unwrap();
        ["shop", "shop/streams/a"].map(|it| values(&*open(&postgres, it)))
    };
    assert_eq!(copy(), ["x", "123"]);
    original.ok("DELETE /v1/records?offset=0", "");
    original.ok("DELETE /v1/records/a?offset=1", "");
    assert_eq!(copy(), ["", "13"]);
    original.ok("DELETE /v1/records/a?offset=0", "");
    assert_eq!(copy(), ["", "3"]);
}

#[test]
fn a_mirror_back_repeats_the_redactions_of_the_top_log() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    let original = serve(&postgres, "--dir shop");
    original.ok("POST /", r#"{"record":{"value":"eA=="}}"#);
    original.ok("POST /", r#"{"record":{"value":"eQ=="}}"#);
    let to = proglog_server::Home::directory(proglog_server::EngineKind::Native, directory.path());
    let mut mirror = proglog_server::Mirror::new(postgres.home("shop"), to.clone(), Options::new());
    let mut copy = || {
        let go_on = &mut |_| std::ops::ControlFlow::Continue(());
        mirror.catch_up(go_on).unwrap();
        values(&*to.open(proglog_engine::Mode::Read, Options::new()).unwrap())
    };
    assert_eq!(copy(), "xy");
    original.ok("DELETE /v1/records?offset=0", "");
    assert_eq!(copy(), "y");
}
