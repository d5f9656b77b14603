//! Sharing a database with others: schemas, servers' names, idle connections, and letting it sleep.

use std::{thread, time::Duration};

use proglog_harness::{Server, wait_until};

use super::{Postgres, relay::Relay};
use crate::store::{Store, serve};

fn run(postgres: &Postgres, words: &str) -> (Option<i32>, String) {
    let output = postgres.on_engine(words).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code(), text.unwrap())
}

#[test]
fn a_second_role_is_told_to_use_its_own_schema() {
    let postgres = Postgres::start(&[]);
    let first = serve(&postgres, "--dir shop");
    first.ok("PUT /v1/stream/a", "1");
    postgres.sql_as_superuser(
        "CREATE ROLE blog LOGIN PASSWORD 'blog'; GRANT CREATE ON DATABASE app TO blog",
    );
    let url = format!(
        "--postgres-url postgres://blog:blog@127.0.0.1:{}/app",
        postgres.port()
    );
    let refusal = Server::try_start(postgres.on_engine(&format!("serve --dir shop {url}")));
    assert!(refusal.err().unwrap().contains("--postgres-schema"));
    // `user` is a reserved word in SQL.
    let [second, third] = [(); 2].map(|()| {
        serve(
            &postgres,
            &format!("--dir shop {url} --postgres-schema user"),
        )
    });
    second.ok("PUT /v1/stream/a", "2");
    let mut events = third.lines("/v1/stream/a?offset=-1&live=sse");
    second.ok("POST /v1/stream/a", "\"proglog.\"");
    assert!(events.any(|it| it.contains("proglog.")));
    second.ok("DELETE /v1/records/a?offset=0", "");
    assert_eq!(third.ok("GET /v1/stream/a", ""), r#"["proglog."]"#);
    second.ok("DELETE /v1/stream/a", "");
    assert_eq!(first.ok("GET /v1/stream/a", ""), "[1]");

    drop((second, third));
    postgres.sql_as_superuser("ALTER SCHEMA \"user\" RENAME TO renamed");
    serve(
        &postgres,
        &format!("--dir shop {url} --postgres-schema renamed"),
    )
    .ok("PUT /v1/stream/b", "");
    for (words, reason) in [
        ("list /", "has no logs"),
        ("list shop --urls", "PROGLOG_POSTGRES_SCHEMA"),
    ] {
        assert!(
            run(&postgres, &format!("{words} --postgres-schema typo"))
                .1
                .contains(reason),
            "{words}"
        );
    }
    assert_eq!(postgres.sql("SELECT to_regnamespace('typo')"), "");

    postgres.sql("CREATE TABLE public.orders ()");
    for (schema, reason) in [
        ("public", "other objects"),
        ("a\";--", "lowercase"),
        ("pg_x", "lowercase"),
    ] {
        let (code, text) = run(&postgres, &format!("append log --postgres-schema {schema}"));
        assert!(code != Some(0) && text.contains(reason), "{text}");
    }
}

#[test]
fn servers_are_listed_and_erased() {
    let postgres = Postgres::shared();
    for (name, streams) in [("shop", 50), ("shop/2", 1)] {
        let server = serve(&postgres, &format!("--dir {name}"));
        (0..streams).for_each(|it| drop(server.ok(&format!("PUT /v1/stream/s{it}"), "1")));
    }
    let options = proglog::Options::new().segment_bytes_max(1);
    let large = postgres
        .home("shop/streams/s0")
        .open(proglog_engine::Mode::Write, options);
    large
        .unwrap()
        .append_batch(&vec![proglog::NewRecord::new("1"); 5000])
        .unwrap();
    assert_eq!(
        run(&postgres, "list /").1,
        "       50  shop\n        1  shop/2\n"
    );
    for wrong in [
        "shop",
        "--server /",
        "--server shop/streams/s0",
        "--server sho",
    ] {
        assert_ne!(
            run(&postgres, &format!("delete {wrong}")).0,
            Some(0),
            "{wrong}"
        );
    }
    assert_eq!(
        run(&postgres, "delete --server shop"),
        (Some(0), "erased shop\n".into())
    );
    assert_eq!(
        run(&postgres, "list / --json").1,
        "{\"name\":\"shop/2\",\"streams\":1}\n"
    );
    assert_eq!(postgres.log_count(), 2);
    assert_eq!(
        serve(&postgres, "--dir shop").status("GET /v1/stream/s1"),
        404
    );
}

/// Waits until a server sends nothing for longer than any pause of its background work, although it is monitored.
fn wait_for_rest(relay: &Relay, server: &Server) {
    let monitor = || {
        for _ in 0..6 {
            server.ok("GET /readyz", "");
            server.ok("GET /metrics", "");
            thread::sleep(Duration::from_secs(1));
        }
    };
    wait_until("the server rests", || {
        !relay
            .record(monitor)
            .iter()
            .any(|it| it.contains("proglog."))
    });
}

#[test]
fn an_idle_server_lets_the_database_sleep_until_something_is_due() {
    let postgres = Postgres::shared();
    let (relay, relayed) = Relay::start(&postgres);
    let server = serve(&relayed, "--dir shop --retain-age 7d");
    thread::scope(|scope| {
        for number in 0..32 {
            let (server, line) = (&server, format!("PUT /v1/stream/s{number}"));
            scope.spawn(move || {
                assert_eq!(server.ask(&line, &[("stream-ttl", "86400")], "1").0, 201)
            });
        }
    });
    assert!(
        server
            .lines("/v1/stream/s0?offset=-1&live=sse")
            .any(|it| it.contains("upToDate"))
    );
    wait_for_rest(&relay, &server);
    // Other servers must not take the rest for an outage.
    let presence = "SELECT until_ms - seen_ms > 3600000 FROM proglog.presence";
    wait_until("the rest is noted", || postgres.sql(presence) == "t");
    postgres.forget_stalls();
    let connections = "SELECT count(*) <= 1 FROM pg_stat_activity WHERE application_name = 'proglog' AND datname = current_database()";
    wait_until("only one connection is left", || {
        postgres.sql(connections) == "t"
    });

    // This is due after the next rest has begun.
    assert_eq!(
        server
            .ask("PUT /v1/stream/brief", &[("stream-ttl", "25")], "1")
            .0,
        201
    );
    wait_until("the stream is erased", || postgres.log_count() == 33);
    assert_eq!(
        postgres.sql("SELECT outage_ends_ms FROM proglog.presence"),
        "{}"
    );

    // A stop ends the rest, so that the time after it is an outage.
    wait_until("the next rest is noted", || postgres.sql(presence) == "t");
    server.stop();
    assert_eq!(postgres.sql(presence), "f");
}

#[test]
fn a_database_that_wakes_again_and_again_postpones_expiry_only_once() {
    let postgres = Postgres::start(&[]);
    let server = serve(&postgres, "--dir shop");
    assert_eq!(
        server
            .ask("PUT /v1/stream/s", &[("stream-ttl", "3600")], "1")
            .0,
        201
    );
    wait_until("the epoch is stored", || {
        postgres.sql("SELECT count(epoch) FROM proglog.epoch") == "1"
    });
    drop(server);
    for status in [200, 404] {
        postgres.age();
        postgres.control("stop");
        postgres.control("start");
        // HEAD does not count as a use.
        assert_eq!(
            serve(&postgres, "--dir shop").status("HEAD /v1/stream/s"),
            status
        );
    }
}
