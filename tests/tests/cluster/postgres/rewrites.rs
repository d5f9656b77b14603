//! Tests cuts, redactions and compactions while other servers run, and when a server dies partway through.

use std::{
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
};

use proglog::{Clock, NewRecord, Offset, Options, maintain::Compaction};
use proglog_engine::{Engine, Mode};
use proglog_harness::{Server, wait_until};
use proglog_server::{EngineKind, Home};
use serde_json::{Value, json};

use super::Postgres;
use crate::store::{Store, serve, serve_directory};

pub(super) fn two_servers(postgres: &Postgres) -> [Server; 2] {
    [(); 2].map(|()| serve(postgres, "--dir shop --postgres-timeout 150s"))
}

pub(super) fn fork(server: &Server, source: &str, name: &str) -> u16 {
    let source = format!("/v1/stream/{source}");
    server
        .ask(
            &format!("PUT /v1/stream/{name}"),
            &[("stream-forked-from", &source)],
            "",
        )
        .0
}

/// Counts the blocks and files that contain a text.
fn copies(postgres: &Postgres, text: &str) -> String {
    postgres.sql(&format!(
        "SELECT count(*) FROM (SELECT frames FROM proglog.blocks UNION ALL SELECT content FROM proglog.files) AS stored
         WHERE position('{text}' IN frames) > 0"
    ))
}

/// Runs `request` on a new server while writes to `table` that match `condition` fail. Then kills the server.
fn die_at(postgres: &Postgres, table: &str, condition: &str, request: impl Fn(&Server)) {
    postgres.sql(&format!(
        "CREATE FUNCTION stop() RETURNS trigger LANGUAGE plpgsql AS
         $$ BEGIN IF {condition} THEN RAISE 'stopped'; END IF; RETURN NEW; END $$;
         CREATE TRIGGER stop BEFORE INSERT OR UPDATE ON proglog.{table} FOR EACH ROW EXECUTE FUNCTION stop()"
    ));
    request(&serve(postgres, "--dir shop"));
    postgres.sql("DROP FUNCTION stop CASCADE");
}

#[test]
fn a_redaction_reaches_forks_summaries_and_the_caches_of_other_servers() {
    let postgres = Postgres::shared();
    let [a, b] = &two_servers(&postgres);
    a.ok("PUT /v1/stream/source", r#"[0,"secret",2]"#);
    for (source, name) in [
        ("source", "s"),
        ("s", "deleted"),
        ("deleted", "leaf"),
        ("s", "short"),
    ] {
        assert_eq!(fork(b, source, name), 201);
    }
    b.ok(&b.summary_request("short"), r#""secret""#);
    b.ok("DELETE /v1/stream/deleted", "");
    assert!(b.ok("GET /v1/stream/leaf", "").contains("secret"));
    let late_summary = b.summary_request("leaf");

    let expected = json!({
        "lowest_offset": 0, "next_offset": 3, "copies_left": true, "copies_in": ["source"],
        "summary_withdrawn": true, "history_gone": true,
    });
    assert_eq!(
        a.json("DELETE /v1/records/s?offset=1&keep_state=false", ""),
        expected
    );
    assert_eq!(b.json("GET /v1/stream/leaf", ""), json!([0, 2]));
    assert_eq!(b.ask(&late_summary, &[], r#""secret""#).0, 412);
    assert_eq!(copies(&postgres, "secret"), "1");
    let removals = b.json("GET /v1/removals/leaf", "");
    assert_eq!(removals, a.json("GET /v1/removals/leaf", ""));
    assert_eq!(removals["gaps"].as_array().unwrap().len(), 1);
}

#[test]
fn a_redaction_erases_summaries_that_a_removal_has_withdrawn() {
    let postgres = Postgres::shared();
    let [a, b] = &two_servers(&postgres);
    let withdraw_summary = |name: &str| {
        b.ok(&(b.summary_request(name) + "&history=keep"), r#""secret""#);
        for message in ["1", "2"] {
            b.ok(&format!("POST /v1/stream/{name}"), message);
        }
        b.ok(&format!("DELETE /v1/records/{name}?before=2"), "");
        assert_eq!(b.status(&format!("GET /v1/summary/{name}")), 404);
    };

    // Only the source still has the record.
    a.ok("PUT /v1/stream/s", r#""secret""#);
    assert_eq!(fork(b, "s", "f"), 201);
    withdraw_summary("f");
    a.ok("DELETE /v1/records/s?offset=0", "");
    assert_eq!(copies(&postgres, "secret"), "0");

    // No stream has the record, so the answer is the same as from a directory.
    a.ok("PUT /v1/stream/alone", r#""secret""#);
    withdraw_summary("alone");
    assert_eq!(a.status("DELETE /v1/records/alone?offset=0"), 404);
    assert_eq!(copies(&postgres, "secret"), "0");
}

#[test]
fn a_redaction_reaches_a_fork_and_a_summary_that_come_just_before_its_commit() {
    let postgres = Postgres::shared();
    let [a, b] = &two_servers(&postgres);
    a.ok("PUT /v1/stream/s", r#""secret""#);
    // Stall the server with serialization failures: it keeps retrying, and holds no lock between attempts.
    // Spare other logs: a fork that loses its race with the summary's withdrawal deletes its own blocks.
    let log = postgres.sql("SELECT id FROM proglog.logs WHERE name = 's'");
    postgres.sql(&format!(
        "CREATE SEQUENCE attempts;
         CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql AS
         $$ BEGIN PERFORM nextval('attempts'); RAISE serialization_failure; END $$;
         CREATE TRIGGER delay BEFORE DELETE ON proglog.blocks FOR EACH ROW WHEN (OLD.log = {log})
         EXECUTE FUNCTION delay()",
    ));
    thread::scope(|scope| {
        scope.spawn(|| a.ok("DELETE /v1/records/s?offset=0", ""));
        wait_until("the redaction is delayed", || {
            postgres.sql("SELECT is_called FROM attempts") == "t"
        });
        b.ok(&(b.summary_request("s") + "&history=keep"), r#""secret""#);
        assert_eq!(fork(b, "s", "late"), 201);
        postgres.sql("DROP FUNCTION delay CASCADE");
    });
    assert_eq!(copies(&postgres, "secret"), "0");
}

#[test]
fn redactions_win_against_appends_forks_summaries_and_each_other() {
    let postgres = Postgres::shared();
    let [a, b] = &two_servers(&postgres);
    for round in 0..2 {
        let (name, is_done) = (&format!("s{round}"), AtomicBool::new(false));
        let steps = |count: u64| (0..count).take_while(|_| !is_done.load(SeqCst));
        a.ok(&format!("PUT /v1/stream/{name}"), r#"["secret","secret"]"#);
        let appended = thread::scope(|scope| {
            scope.spawn(|| {
                for step in steps(12) {
                    let source = if step % 2 == 0 {
                        name
                    } else {
                        &format!("{name}-{}", step - 1)
                    };
                    assert_eq!(fork(b, source, &format!("{name}-{step}")), 201);
                }
            });
            scope.spawn(|| {
                for _ in steps(20) {
                    let request = b.summary_request(name) + "&history=keep";
                    let state = b.ok(&format!("GET /v1/stream/{name}"), "");
                    let answer = b.ask(&request, &[], &state);
                    assert!(matches!(answer.0, 200..300 | 412), "{answer:?}");
                }
            });
            let appender = scope.spawn(|| {
                let append = |it: &u64| assert_eq!(a.produce(name, "p", *it, &it.to_string()), 200);
                Value::from_iter(steps(100).inspect(append))
            });
            // By default, `b` would refuse summaries until its redaction is done.
            let redact = format!("DELETE /v1/records/{name}?offset=0&keep_state=false");
            let other = scope.spawn(move || b.ok(&redact, ""));
            a.ok(&format!("DELETE /v1/records/{name}?offset=1"), "");
            other.join().unwrap();
            is_done.store(true, SeqCst);
            appender.join().unwrap()
        });
        assert_eq!(copies(&postgres, "secret"), "0");
        assert_eq!(b.json(&format!("GET /v1/stream/{name}"), ""), appended);
    }
}

#[test]
fn another_server_finishes_the_redaction_of_one_that_has_died() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    server.ok("PUT /v1/stream/s", "");
    server.produce("s", "p", 0, r#""secret""#);
    assert_eq!([fork(&server, "s", "f"), fork(&server, "f", "g")], [201; 2]);
    let is_last_fork = "NEW.log = (SELECT id FROM proglog.logs WHERE name = 'g')";
    die_at(&postgres, "blocks", is_last_fork, |dying| {
        assert!(dying.status("DELETE /v1/records/s?offset=0") >= 500);
    });
    assert_eq!(copies(&postgres, "secret"), "2");
    postgres.sql("UPDATE proglog.streams SET check_ms = 0 WHERE check_ms IS NOT NULL");
    wait_until("the intent is gone", || {
        copies(&postgres, "redacting") == "0"
    });
    assert_eq!(copies(&postgres, "secret"), "0");
    assert_eq!(server.produce("s", "p", 0, r#""secret""#), 204);
}

#[test]
fn another_server_finishes_the_cut_of_one_that_has_died() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    for file in ["summary", "readers.json", "state.json", "stream.json"] {
        server.ok("PUT /v1/stream/s", "");
        let [kept, cut] = [0, 1].map(|sequence| {
            server.produce("s", "p", sequence, "0");
            format!("GET /v1/stream/s?offset={}", server.end("s").unwrap())
        });
        server.ok("PUT /v1/readers/r/s", r#"{"offset":2}"#);
        server.ok(&(server.summary_request("s") + "&history=keep"), "0");
        let is_cut = "(SELECT cuts <> 0 FROM proglog.logs WHERE id = NEW.log)";
        let (table, condition) = match file {
            "readers.json" => ("readers", is_cut.to_owned()),
            _ => ("files", format!("NEW.name = '{file}' AND {is_cut}")),
        };
        die_at(&postgres, table, &condition, |dying| {
            assert!(dying.status("DELETE /v1/records/s?after=0") >= 500);
        });
        assert_eq!(server.produce("s", "p", 1, "[1,2]"), 200, "{file}");
        assert_eq!(server.json(&kept, ""), json!([1, 2]));
        assert_eq!(server.status(&cut), 409);
        assert_eq!(server.json("GET /v1/readers/r/s", "")["offset"], 1);
        assert_eq!(server.status("GET /v1/summary/s"), 404);
        server.ok("DELETE /v1/stream/s", "");
    }
}

#[test]
fn a_cursor_has_one_history_while_servers_cut_and_append() {
    let postgres = Postgres::shared();
    let servers = &two_servers(&postgres);
    servers[0].ok("PUT /v1/stream/s", "0");
    let client = |id: usize| {
        Vec::from_iter((0..40).map(|step| {
            let server = &servers[id % 2];
            match step % 8 == id {
                true => server.ok("DELETE /v1/records/s?after=0", ""),
                false => server.ok("POST /v1/stream/s", &(100 * id + step).to_string()),
            };
            let read = server.exchange("GET /v1/stream/s", &[], b"");
            assert_eq!(read.status(), 200, "{read:?}");
            (
                read.headers()["stream-next-offset"].clone(),
                read.into_body(),
            )
        }))
    };
    let clients = thread::scope(|scope| {
        [0, 1, 2, 3]
            .map(|id| scope.spawn(move || client(id)))
            .map(|it| it.join().unwrap())
    });
    let mut reads = clients.concat();
    reads.sort();
    reads.dedup();
    assert_eq!(reads.windows(2).find(|it| it[0].0 == it[1].0), None);
}

#[test]
fn a_stream_compacts_itself_into_few_rows() {
    let postgres = Postgres::shared();
    let servers = &two_servers(&postgres);
    assert_eq!(
        servers[0]
            .ask("PUT /v1/stream/s", &[("stream-compact", "key")], "")
            .0,
        201
    );
    let record =
        json!({"key": "aw==", "value": format!("IjEx{}MTEi", "MTEx".repeat(1000))}).to_string();
    (0..40).for_each(|step| drop(servers[step % 2].ok("POST /v1/records/s", &record)));
    wait_until("the stream is compacted", || {
        postgres.sql("SELECT count(*) < 40 FROM proglog.blocks") == "t"
    });
    servers[0].ok("POST /v1/compact/s", "");
    assert_eq!(postgres.sql("SELECT count(*) FROM proglog.blocks"), "2");
    assert_eq!(
        servers[1]
            .json("GET /v1/stream/s", "")
            .as_array()
            .unwrap()
            .len(),
        1
    );
}

#[test]
fn rewrites_in_many_steps_leave_the_same_frames_as_on_a_disk() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    let homes = [
        postgres.home("log"),
        Home::directory(EngineKind::Native, directory.path()),
    ];
    let [stored, expected] = homes.map(|home| {
        let log: Box<dyn Engine> = home
            .open(Mode::Write, Options::new().clock(Clock::NONE))
            .unwrap();
        let (mut rng, value) = (fastrand::Rng::with_seed(1), [7; 4000]);
        for batch in 0..60 {
            let keys = Vec::from_iter((0..100).map(|_| rng.u16(..600).to_string()));
            let records = keys.iter().zip(100 * batch..).map(|(key, sequence)| {
                let record = NewRecord::new(&value[..1000 * rng.usize(..5)]).key(key);
                if batch % 25 == 0 {
                    record.producer("p", sequence)
                } else {
                    record
                }
            });
            log.append_batch(&Vec::from_iter(records)).unwrap();
        }
        // On local files, the first redaction also seals the segment, which makes it eligible for compaction.
        for offset in 10..12 {
            log.redact(Offset(offset)).unwrap();
        }
        let compaction = Compaction::new()
            .memory_bytes_max(40_000)
            .tombstones_kept(Default::default());
        let compacted = log.compact(&compaction).unwrap();
        log.truncate_after(Offset(5500)).unwrap();
        let frames = (0..=5500).map(Offset).map(|it| {
            (
                log.locate(it).unwrap().gap,
                log.read(it).ok().map(|it| it.frame().to_vec()),
            )
        });
        let bytes: u64 = log
            .segments()
            .unwrap()
            .iter()
            .map(|it| it.store_bytes)
            .sum();
        (Vec::from_iter(frames), compacted.bytes_removed, bytes)
    });
    assert_eq!(
        stored.0.iter().zip(&expected.0).position(|it| it.0 != it.1),
        None
    );
    assert_eq!((stored.1, stored.2), (expected.1, expected.2));
}

#[test]
fn the_command_line_removes_records_beside_a_server() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    let run = |words: &str| {
        let output = postgres
            .proglog(&format!("{words} --engine postgres --json"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{words}: {output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    server.ok("PUT /v1/stream/s", "");
    for (log, path) in [("shop", ""), ("shop/streams/s", "/s")] {
        let append =
            |record| server.json(&format!("POST /v1/records{path}"), record)["offset"].take();
        let secret = r#"{"value":"InNlY3JldCI=","producer":{"id":"cA==","sequence":1}}"#;
        let keyed = r#"{"value":"MQ==","key":"aw=="}"#;
        assert_eq!([secret, keyed, keyed, keyed].map(append), [0, 1, 2, 3]);
        assert_eq!(fork(&server, "s", &format!("fork{path}")), 201);
        assert_eq!(run(&format!("redact {log} 0"))["copies_left"], true);
        assert_eq!(
            run(&format!("truncate {log} --after 1 --dry-run"))["next_offset"],
            2
        );
        assert_eq!(run(&format!("truncate {log} --after 2"))["next_offset"], 3);
        assert_eq!(run(&format!("compact {log}"))["records_removed"], 1);
        assert_eq!(
            run(&format!("truncate {log} --before 3"))["lowest_offset"],
            3
        );
        assert_eq!([secret, keyed].map(append), [0, 3]);
        assert_eq!(copies(&postgres, "secret"), "0");
    }
}

#[test]
fn a_subscription_ends_if_its_last_record_is_replaced() {
    let postgres = Postgres::shared();
    let log = postgres
        .home("log")
        .open(Mode::Write, Options::new())
        .unwrap();
    log.append_batch(&["a", "b", "c"].map(NewRecord::new))
        .unwrap();
    let mut subscription = log.subscribe(Offset(1));
    subscription.next_timeout(Default::default()).unwrap();
    log.truncate_after(Offset(0)).unwrap();
    log.append_batch(&["x", "y"].map(NewRecord::new)).unwrap();
    assert!(subscription.next_timeout(Default::default()).is_err());
}

#[test]
fn a_damaged_record_is_redacted_in_all_forks_and_then_a_mirror_continues() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    let [a, b] = &two_servers(&postgres);
    a.ok("PUT /v1/stream/s", r#"[0,"secret!?!?",2]"#);
    assert_eq!([fork(a, "s", "sound"), fork(a, "s", "damaged")], [201; 2]);
    a.ok(&(a.summary_request("s") + "&history=keep"), r#""secret""#);
    postgres.sql(
        "UPDATE proglog.blocks SET frames = set_byte(frames, position('!?!?' IN frames), 0)
         WHERE log IN (SELECT id FROM proglog.logs WHERE name <> 'sound')",
    );
    let mirror = || {
        postgres
            .proglog("mirror --from shop")
            .arg(directory.path())
            .output()
            .unwrap()
    };
    let stopped = mirror();
    assert_eq!(stopped.status.code(), Some(1));
    assert!(
        format!("{stopped:?}").contains("give up record 1 with `proglog redact`"),
        "{stopped:?}"
    );

    b.ok("DELETE /v1/records/s?offset=1", "");
    assert_eq!(copies(&postgres, "secret"), "0");
    assert!(mirror().status.success());
    for server in [a, b, &serve_directory(directory.path())] {
        for name in ["s", "sound", "damaged"] {
            assert_eq!(server.ok(&format!("GET /v1/stream/{name}"), ""), "[0,2]");
        }
    }
}
