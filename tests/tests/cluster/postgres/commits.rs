//! The statement that commits appends: its cost, and its outcome after a lost answer or a cancelled wait.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, Mutex, mpsc},
    thread,
    time::Duration,
};

use proglog::{NewRecord, Offset, Options};
use proglog_harness::wait_until;
use proglog_host::{Engine, ErrorKind, Mode};

use super::Postgres;
use crate::store::{Store, serve, serve_directory};

const STORE: &str = "proglog.store($1";
const LOOK_UP: &str = "proglog.look_up($1";

/// Receives an intercepted commit statement and the socket to PostgreSQL. Afterwards the relay disconnects the client.
type Trap = Box<dyn FnOnce(Vec<u8>, TcpStream) + Send>;

/// A TCP proxy between the engine and PostgreSQL.
#[derive(Default)]
struct Relay {
    sent: Mutex<Vec<String>>,
    trap: Mutex<Option<Trap>>,
    /// A statement with fewer messages is delayed instead of trapped, so that more appends queue up for the next one.
    trapped_messages_min: Mutex<usize>,
}

impl Relay {
    fn start(postgres: &Postgres) -> (Arc<Self>, Postgres) {
        let (listener, port) = (TcpListener::bind("127.0.0.1:0").unwrap(), postgres.port());
        let own = listener.local_addr().unwrap().port();
        let relay = Arc::<Self>::default();
        let shared = relay.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let relay = shared.clone();
                thread::spawn(move || relay.pass(client, TcpStream::connect(("127.0.0.1", port))?));
            }
        });
        let url = postgres
            .url
            .replace(&format!(":{port}/"), &format!(":{own}/"));
        let instance = postgres.instance.clone();
        (relay, Postgres { instance, url })
    }

    fn pass(&self, mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        let receiver = Arc::new(Mutex::new(Some(client.try_clone()?)));
        let (mut answers, to) = (server.try_clone()?, receiver.clone());
        thread::spawn(move || {
            let mut bytes = [0; 8192];
            while let Ok(count @ 1..) = answers.read(&mut bytes) {
                to.lock()
                    .unwrap()
                    .as_mut()
                    .map(|it| it.write_all(&bytes[..count]));
            }
        });
        let mut bytes = [0; 65536];
        while let Ok(count @ 1..) = client.read(&mut bytes) {
            let text = String::from_utf8_lossy(&bytes[..count]).into_owned();
            let are_few =
                text.matches("message").count() < *self.trapped_messages_min.lock().unwrap();
            if are_few && text.contains(STORE) {
                thread::sleep(Duration::from_millis(50));
            }
            let trap = self
                .trap
                .lock()
                .unwrap()
                .take_if(|_| text.contains(STORE) && !are_few);
            if let Some(trap) = trap {
                receiver.lock().unwrap().take();
                trap(bytes[..count].to_vec(), server);
                return client.shutdown(Shutdown::Both);
            }
            self.sent.lock().unwrap().push(text);
            server.write_all(&bytes[..count])?;
        }
        server.shutdown(Shutdown::Both)
    }

    fn set_trap(&self, trap: impl FnOnce(Vec<u8>, TcpStream) + Send + 'static) {
        *self.trap.lock().unwrap() = Some(Box::new(trap));
    }

    /// Returns how many lookups of a stream and how many commits `work` causes.
    fn count(&self, stream: &str, work: impl FnOnce()) -> [usize; 2] {
        self.sent.lock().unwrap().clear();
        work();
        let sent = self.sent.lock().unwrap();
        [[LOOK_UP, stream], [STORE, ""]].map(|parts| {
            sent.iter()
                .filter(|it| parts.iter().all(|part| it.contains(part)))
                .count()
        })
    }
}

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
    let log = open(&relayed, "log");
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
        postgres.sql("UPDATE proglog.logs SET version = version + 1 WHERE name >= 's3'");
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
    let postgres = Postgres::start(&[]);
    let server = serve(&postgres, "--dir shop");
    server.ok("PUT /v1/stream/a", "");
    let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let cancel = || postgres.sql(&format!("SELECT pg_cancel_backend(pid) {waiting}"));
    let require_standby = |name: &str| {
        postgres.sql_as_superuser(&format!(
            "ALTER SYSTEM SET synchronous_standby_names = '{name}'"
        ));
        postgres.sql_as_superuser("SELECT pg_reload_conf()");
        // Wait for the checkpointer to apply the setting. It does so before the second checkpoint at the latest.
        wait_until("the setting is in effect", || {
            postgres.sql("SHOW synchronous_standby_names") == name
        });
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
fn an_append_takes_one_statement_and_a_cold_stream_one_more() {
    let postgres = Postgres::shared();
    let (relay, relayed) = Relay::start(&postgres);
    let [creator, server] = [&postgres, &relayed].map(|it| serve(it, "--dir shop"));
    creator.ok("PUT /v1/stream/plain", "");
    creator.ask("PUT /v1/stream/expiring", &[("stream-ttl", "86400")], "");
    // A stream with a TTL needs one more lookup, to check its expiry.
    for (stream, lookups) in [("plain", 1), ("expiring", 2)] {
        (0..5).for_each(|it| assert_eq!(creator.produce(stream, "p", it, "0"), 200));
        let cost = |it| {
            relay.count(stream, || {
                assert_eq!(server.produce(stream, "p", it, "0"), 200)
            })
        };
        assert_eq!([cost(5), cost(6)], [[lookups, 1], [0, 1]], "{stream}");
    }
}

#[test]
fn a_commit_reads_no_other_logs_and_updates_no_index() {
    let postgres = Postgres::shared();
    open(&postgres, "log");
    let store = "SELECT outcome FROM proglog.check_epoch(NULL) epoch, proglog.logs, proglog.store(epoch, ARRAY[epoch], ARRAY[id], \
        ARRAY[version], '{use}', '{1}', '{1}', '{1}', '{1}', '{1}', '{}', '{}', '{}', '{}', '{}', '{}') WHERE server = 'log'";
    // Make PostgreSQL plan the queries while the table has one row. The plans must stay cheap when it grows.
    let answer = postgres.sql(&format!(
        "ANALYZE proglog.logs; {store}; INSERT INTO proglog.logs (id, server) SELECT i, i FROM generate_series(1, 1000) i;
        SET enable_seqscan = off; {store};
        SELECT seq_tup_read + idx_tup_fetch < 100, n_tup_hot_upd FROM pg_stat_xact_user_tables WHERE relname = 'logs'"
    ));
    assert_eq!(answer, "stored\nstored\nt|2");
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
    let from = proglog_host::Home::directory(proglog_host::EngineKind::Native, directory.path());
    let mut mirror = proglog_host::Mirror::new(from, postgres.home("shop"), Options::new());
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
    let to = proglog_host::Home::directory(proglog_host::EngineKind::Native, directory.path());
    let mut mirror = proglog_host::Mirror::new(postgres.home("shop"), to.clone(), Options::new());
    let mut copy = || {
        let go_on = &mut |_| std::ops::ControlFlow::Continue(());
        mirror.catch_up(go_on).unwrap();
        values(&*to.open(proglog_host::Mode::Read, Options::new()).unwrap())
    };
    assert_eq!(copy(), "xy");
    original.ok("DELETE /v1/records?offset=0", "");
    assert_eq!(copy(), "y");
}
