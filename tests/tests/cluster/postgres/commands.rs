//! Tests commands that access streams directly, without going through a server.

use std::{
    fs,
    io::{Write, read_to_string},
    process::Command,
};

use proglog::{NewRecord, Options};
use proglog_engine::{ErrorKind, Mode};
use proglog_harness::{Running, wait_until};
use proglog_tests::program::proglog;
use serde_json::json;

use super::{Postgres, rewrites::fork};
use crate::store::{Store, on_each_store, serve, serve_directory};

on_each_store!(plain:
    append_refuses_a_closed_stream_but_not_its_fork,
    import_refuses_invalid_json_for_a_json_stream,
    import_carries_senders_summary_and_refusals,
    a_closed_stream_and_its_copy_refuse_new_records,
);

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
    let record = r#"{"offset":1,"value":"Mg=="}"#;
    fs::write(directory.path().join("new"), record).unwrap();
    for (server, engine) in [
        (serve(store, "--dir shop"), store.engine()),
        (serve_directory(&directory.path().join("shop")), "native"),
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
        for flag in ["--append", "--resume", "--renumber"] {
            let words = format!("import shop/streams/s new {flag} --engine {engine}");
            let said = printed(store.proglog(&words).current_dir(&directory), 4);
            assert!(said.contains("is closed"), "{words}: {said}");
        }
    }
}

fn import_refuses_invalid_json_for_a_json_stream(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    for (server, engine) in [
        (serve(store, "--dir shop"), store.engine()),
        (serve_directory(&directory.path().join("shop")), "native"),
    ] {
        server.ask(
            "PUT /v1/stream/s",
            &[("content-type", "application/json")],
            "1",
        );
        drop(server);
        // The values are `{{{` and `2`.
        for (value, code, text) in [("e3t7", 4, "only JSON"), ("Mg==", 0, "1 record")] {
            let record = json!({"offset": 1, "value": value});
            fs::write(directory.path().join("new"), record.to_string()).unwrap();
            let words = format!("import shop/streams/s new --append --engine {engine}");
            let said = printed(store.proglog(&words).current_dir(&directory), code);
            assert!(said.contains(text), "{words}: {said}");
        }
    }
}

fn import_carries_senders_summary_and_refusals(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    let run = |words: &str| printed(store.on_engine(words).current_dir(&directory), 0);
    let source = serve_directory(&directory.path().join("source"));
    let record = r#"{"value":"MQ==","producer":{"id":"cA==","sequence":0}}"#;
    source.ok("POST /v1/records", record);
    source.ok("DELETE /v1/records?before=1", "");
    source.ok("PUT /v1/stream/s", "");
    source.produce("s", "gone", 0, "1");
    source.ok(&source.summary_request("s"), "sum");
    source.produce("s", "kept", 0, "2");
    run(&format!("export {} root", source.url));
    run(&format!("export {}/v1/stream/s stream", source.url));
    let (file, list) = (directory.path().join("stream"), r#""removed_effects":["#);
    let last = json!({"id": "refused", "epoch": 0, "seq": 0});
    let refusal = json!({"offset": 0, "refusal": {"user": "u", "last": last, "reason": "no"}});
    let export = fs::read_to_string(&file).unwrap();
    fs::write(file, export.replace(list, &format!("{list}{refusal},"))).unwrap();

    let server = serve(store, "--dir shop");
    server.ok("PUT /v1/stream/s", "");
    // On NATS, stop the server first. Only on PostgreSQL can a command write while a server runs.
    let server = (store.engine() == "postgres").then_some(server);
    for words in ["shop root", "shop/streams/s stream"] {
        let said = run(&format!("import {words} --append --keep-gaps"));
        assert!(!said.contains("left out"), "{words}: {said}");
    }
    let server = server.unwrap_or_else(|| serve(store, "--dir shop --join"));
    let retries = ["gone", "kept", "refused"].map(|id| server.produce("s", id, 0, "0"));
    assert_eq!(retries, [204, 204, 400]);
    assert_eq!(server.ok("GET /v1/summary/s", ""), "sum");
    assert_eq!(server.json("POST /v1/records", record)["offset"], 0);
}

fn a_closed_stream_and_its_copy_refuse_new_records(store: &dyn Store) {
    let directory = tempfile::tempdir().unwrap();
    fs::write(
        directory.path().join("new"),
        r#"{"offset":1,"value":"Mg=="}"#,
    )
    .unwrap();
    let server = serve(store, "--dir shop");
    for name in ["kept", "gone"] {
        server.ask(
            &format!("PUT /v1/stream/{name}"),
            &[("stream-closed", "true")],
            "1",
        );
        server.ok(&format!("PUT /v1/stream/{name}-copy"), "");
    }
    server.ok("DELETE /v1/records/gone?before=1", "");
    drop(server);
    for name in ["kept", "gone"] {
        for (words, code) in [
            ("export shop/streams/NAME NAME", 0),
            ("import shop/streams/NAME-copy NAME --append --keep-gaps", 0),
            ("import shop/streams/NAME-copy NAME --resume", 0),
            ("import shop/streams/NAME new --append", 4),
            ("import shop/streams/NAME-copy new --renumber", 4),
            ("append shop/streams/NAME new", 4),
            ("append shop/streams/NAME-copy new", 4),
        ] {
            let mut command = store.on_engine(&words.replace("NAME", name));
            let said = printed(command.current_dir(&directory), code);
            assert_eq!(said.contains("is closed"), code == 4, "{words}: {said}");
        }
    }
}

#[test]
fn a_running_command_stops_at_a_closure_whose_record_is_removed() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    for (verb, flag) in [("append", ""), ("import", "--renumber")] {
        server.ok(&format!("PUT /v1/stream/{verb}"), "");
        let words = format!("{verb} shop/streams/{verb} {flag}");
        let mut command = Running::start(&mut postgres.on_engine(&words));
        let (mut input, _output, errors) = command.pipes();
        let next = || server.json(&format!("GET /v1/info/{verb}"), "")["next_offset"].take();
        writeln!(input, r#"{{"offset":0,"value":"MQ=="}}"#).unwrap();
        wait_until("the record arrives", || next() == 1);
        server.ask(
            &format!("POST /v1/stream/{verb}"),
            &[("stream-closed", "true")],
            "2",
        );
        server.ok(&format!("DELETE /v1/records/{verb}?before=2"), "");
        writeln!(input, r#"{{"offset":1,"value":"MQ=="}}"#).unwrap();
        drop(input);
        let said = read_to_string(errors).unwrap();
        assert!(said.contains("is closed"), "{verb}: {said}");
        assert_eq!(next(), 2);
    }
}

#[test]
fn verify_asks_for_a_missing_backup() {
    let directory = tempfile::tempdir().unwrap();
    let said = printed(
        proglog().arg("verify").arg(directory.path().join("backup")),
        4,
    );
    assert!(said.contains("give the directory of a log"), "{said}");
}

#[test]
fn a_writer_stops_when_a_server_closes_its_stream() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    server.ok("PUT /v1/stream/s", "");
    let log = postgres
        .home("shop/streams/s")
        .open(Mode::Write, Options::new())
        .unwrap();
    let append = || log.append_batch(&[NewRecord::new("1")]);
    append().unwrap();
    server.ask("POST /v1/stream/s", &[("stream-closed", "true")], "");
    let imported = log.append_batch_with(
        &[NewRecord::new("1")],
        proglog::AppendOptions::new().copied(),
    );
    assert_eq!(imported.unwrap_err().kind(), ErrorKind::Refused);
    assert_eq!(append().unwrap_err().kind(), ErrorKind::Refused);
    assert_eq!(server.ask("POST /v1/stream/s", &[], "2").0, 409);
}

#[test]
fn streams_are_listed_created_and_deleted_beside_a_server() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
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
