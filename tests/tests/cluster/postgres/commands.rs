//! Commands that work on streams without asking a server.

use std::{fs, process::Command};

use proglog::{NewRecord, Options};
use proglog_host::{ErrorKind, Mode};

use super::{Postgres, rewrites::fork};
use crate::{
    nodes::wait_until,
    served::Served,
    store::{Store, on_each_store},
};

on_each_store!(plain: append_refuses_a_closed_stream_but_not_its_fork);

/// Checks a command's exit code, and returns all that it has printed.
#[track_caller]
fn printed(command: &mut Command, code: i32) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn append_refuses_a_closed_stream_but_not_its_fork(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("lines"), "2\n").unwrap();
    for (server, engine) in [
        (Served::start(store, "--dir shop"), store.engine()),
        (
            Served::in_directory(&directory.path().join("shop")),
            "native",
        ),
    ] {
        server.ask("PUT /v1/stream/s", &[("stream-closed", "true")], "1");
        assert_eq!(fork(&server, "s", "fork"), 201);
        drop(server);
        for (words, code, text) in [
            ("s", 4, "is closed"),
            ("s --resume", 4, "is closed"),
            ("fork", 0, "1 record"),
        ] {
            let mut append = store.proglog(&format!(
                "append shop/streams/{words} lines --engine {engine}"
            ));
            assert!(printed(append.current_dir(&directory), code).contains(text));
        }
    }
}

#[test]
fn a_writer_stops_when_a_server_closes_its_stream() {
    let postgres = Postgres::shared();
    let server = Served::start(&postgres, "--dir shop");
    server.ok("PUT /v1/stream/s", "");
    let log = postgres
        .home("shop/streams/s")
        .open(Mode::Write, Options::new())
        .unwrap();
    let append = || log.append_batch(&[NewRecord::new("1")]);
    append().unwrap();
    server.ask("POST /v1/stream/s", &[("stream-closed", "true")], "");
    assert_eq!(append().unwrap_err().kind(), ErrorKind::Refused);
    assert_eq!(server.ask("POST /v1/stream/s", &[], "2").0, 409);
}

#[test]
fn streams_are_listed_created_and_deleted_beside_a_server() {
    let postgres = Postgres::shared();
    let server = Served::start(&postgres, "--dir shop");
    let password = postgres.url.split([':', '@']).nth(2).unwrap();
    let shop = postgres.url_of("shop").replace(&format!(":{password}"), "");
    let run = |words: &str, code| {
        printed(
            postgres
                .proglog(&words.replace("SHOP", &shop))
                .env("PGPASSWORD", password),
            code,
        )
    };
    let create = "create SHOP/streams/A/b%20c --type application/json --ttl 1h";
    assert_eq!(run(create, 0), "created A/b c\n");
    server.ok("POST /v1/stream/A/b%20c", "[1,2]");
    for (words, code, text) in [
        (create, 0, "already exists"),
        ("create SHOP/streams/A/b%20c", 4, "different type"),
        ("create SHOP/streams/__ds/a", 2, "reserved"),
        ("create SHOP", 2, "names no stream"),
        ("delete SHOP/streams/caf%e8", 2, "names no stream"),
        (
            "create SHOP/streams/f --fork SHOP/streams/A/b%20c --before 1",
            0,
            "created f",
        ),
        ("list shop --engine postgres", 0, "A/b c\nf\n"),
        ("list SHOP --json -n 1", 0, r#""ttl_seconds":3600"#),
        ("list SHOPs", 4, "there is no log"),
        ("delete SHOP/streams/missing", 4, "does not exist"),
    ] {
        let said = run(words, code);
        assert!(said.contains(text), "{words}: {said}");
    }
    assert_eq!(server.ok("GET /v1/stream/f", ""), "[1]");
    run(
        &format!("delete {}", run("list SHOP?sslmode=disable --urls", 0)),
        0,
    );
    assert_eq!(
        (server.status("GET /v1/stream/f"), postgres.log_count()),
        (404, 1)
    );

    run("create SHOP/streams/bad", 0);
    postgres.sql("UPDATE proglog.files SET content = '{' WHERE name = 'stream.json'");
    assert!(
        server
            .ask("GET /v1/stream/bad", &[], "")
            .1
            .contains("or delete the stream")
    );
    assert!(run("list SHOP", 0).contains("1 damaged stream"));
    run("delete SHOP/streams/bad", 0);
    wait_until("the server has forgotten the stream", || {
        !server.ok("GET /v1/streams", "").contains("damaged")
    });
}
