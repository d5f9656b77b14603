//! Tests streams over sockets: acknowledged messages survive a server kill, without duplicates. The protocol's
//! conformance suite runs in `www/test/streams.test.js`.

use std::{fs, thread};

use proglog_harness::{Server, piped};
use tempfile::tempdir;

use crate::{
    program::{on_both_engines, serve},
    served::{Answer, JSON, Site},
};

on_both_engines!(
    what_was_acknowledged_survives_a_killed_server,
    directories_of_others_are_left_alone,
    a_file_in_the_place_of_the_streams_keeps_no_server_from_starting,
    a_page_that_a_user_appended_runs_no_script,
    requests_are_answered_during_a_compaction,
);

/// Sends a request to a stream, with exactly these headers.
fn ask(server: &Server, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Answer {
    let line = format!("{method} /v1/stream/{path}");
    Answer(server.try_send(&line, headers, body.as_bytes()).unwrap())
}

fn kill(mut server: Server) {
    assert_eq!(server.process.ended(), None);
    server.process.kill();
}

fn what_was_acknowledged_survives_a_killed_server(engine: &str) {
    let directory = tempdir().unwrap();
    let mut served = Server::start(serve(engine, directory.path(), &[]));
    assert_eq!(
        ask(&served, "PUT", "Shop/orders", &[JSON], "").status(),
        201
    );
    for seq in 0..40_u64 {
        let text = seq.to_string();
        let producer = [
            JSON,
            ("producer-id", "till"),
            ("producer-epoch", "3"),
            ("producer-seq", &text),
        ];
        let body = format!("[{{\"order\":{seq}}},{{\"paid\":{seq}}}]");
        let append = |served: &Server| ask(served, "POST", "Shop/orders", &producer, &body);
        assert_eq!(append(&served).status(), 200);
        if seq % 10 == 9 {
            kill(served);
            served = Server::start(serve(engine, directory.path(), &[]));
            // The client does not know whether its last append has arrived, and sends it again.
            let again = append(&served);
            assert_eq!(again.status(), 204);
            assert_eq!(again.header("producer-seq"), text);
        }
    }
    let closed = ask(
        &served,
        "POST",
        "Shop/orders",
        &[("stream-closed", "true")],
        "",
    );
    assert_eq!(closed.status(), 204);
    kill(served);
    let served = Server::start(serve(engine, directory.path(), &[]));
    let read = ask(&served, "GET", "Shop/orders?offset=-1", &[], "");
    let expected: Vec<_> = (0..40)
        .map(|seq| format!("{{\"order\":{seq}}},{{\"paid\":{seq}}}"))
        .collect();
    assert_eq!(read.0.body(), &format!("[{}]", expected.join(",")));
    assert_eq!(read.header("stream-closed"), "true");
    assert!(
        read.header("stream-next-offset")
            .ends_with("_0000000000000080")
    );
    assert_eq!(
        ask(&served, "POST", "Shop/orders", &[JSON], "1").status(),
        409
    );
    served.stop();
}

fn directories_of_others_are_left_alone(engine: &str) {
    let directory = tempdir().unwrap();
    let streams = directory.path().join("streams");
    for name in ["mine", "damaged"] {
        fs::create_dir_all(streams.join(name)).unwrap();
    }
    fs::write(streams.join("mine/notes"), "kept").unwrap();
    fs::write(streams.join("damaged/stream.json"), "{").unwrap();
    let mut served = Server::start(serve(engine, directory.path(), &[]));
    let told = served.process.error_line();
    assert!(
        told.contains("stream.json in") && told.contains("damaged is invalid"),
        "{told}"
    );
    assert_eq!(ask(&served, "GET", "mine", &[], "").status(), 404);
    assert_eq!(ask(&served, "PUT", "mine", &[JSON], "").status(), 500);
    assert_eq!(ask(&served, "PUT", "another", &[JSON], "").status(), 201);
    assert_eq!(fs::read(streams.join("mine/notes")).unwrap(), b"kept");
    assert_eq!(fs::read(streams.join("damaged/stream.json")).unwrap(), b"{");
}

fn a_file_in_the_place_of_the_streams_keeps_no_server_from_starting(engine: &str) {
    let directory = tempdir().unwrap();
    fs::write(directory.path().join("streams"), "kept").unwrap();
    let mut served = Server::start(serve(engine, directory.path(), &[]));
    assert!(served.process.error_line().contains("could not read"));
    assert_eq!(ask(&served, "PUT", "a", &[JSON], "").status(), 500);
    assert_eq!(fs::read(directory.path().join("streams")).unwrap(), b"kept");
}

fn a_page_that_a_user_appended_runs_no_script(engine: &str) {
    let directory = tempdir().unwrap();
    let served = Server::start(serve(engine, directory.path(), &[]));
    let page = "<script>fetch('/')</script>";
    let html = [("content-type", "text/html")];
    assert_eq!(ask(&served, "PUT", "page", &html, page).status(), 201);
    let read = ask(&served, "GET", "page", &[], "");
    assert_eq!(read.0.body(), page);
    assert_eq!(read.header("content-type"), "text/html");
    assert!(
        read.header("content-security-policy")
            .starts_with("sandbox;")
    );
    assert_eq!(read.header("x-content-type-options"), "nosniff");
}

#[test]
fn more_streams_are_used_than_the_process_can_have_open() {
    let directory = tempdir().unwrap();
    let mut command = piped("sh");
    command.args([
        "-c",
        r#"ulimit -n 200 && exec "$0" serve --listen 127.0.0.1:0 --dir "$1""#,
    ]);
    command
        .arg(env!("CARGO_BIN_EXE_proglog"))
        .arg(directory.path());
    let served = Server::start(command);
    for name in 0..60 {
        assert_eq!(
            ask(&served, "PUT", &name.to_string(), &[JSON], "1").status(),
            201
        );
    }
    for name in 0..60 {
        assert_eq!(
            ask(&served, "GET", &name.to_string(), &[], "").0.body(),
            "[1]"
        );
    }
}

fn requests_are_answered_during_a_compaction(engine: &str) {
    let site = Site::new(engine, &["--segment-bytes-max", "8K"]);
    site.create("a", &[], "");
    let record = r#"{"key":"aw==","value":"MQ=="}"#;
    for (name, directory) in [("/a", site.file("a", "")), ("", site.dir.clone())] {
        let append = |count| {
            let path = format!("POST /v1/records{name}?durability=written");
            site.ok(&path, &vec![record; count].join("\n"))
        };
        let (first, last) = (directory.join("0.store"), directory.join("24500.store"));
        (0..51).for_each(|_| drop(append(500)));
        // An emptied segment is removed, unless it is the first.
        let is_compacted = |store| !fs::metadata(store).is_ok_and(|it| it.len() >= 1000);
        let is_answered = thread::scope(|scope| {
            let compaction = scope.spawn(|| site.ok(&format!("POST /v1/compact{name}"), ""));
            while !is_compacted(&first) && !compaction.is_finished() {
                thread::yield_now();
            }
            append(1);
            let read = format!("GET /v1/records{name}?from=25500");
            let lines = [("accept", "application/x-ndjson")];
            assert_eq!(site.send(&read, &lines, "").status(), 200);
            site.ok("GET /healthz", "");
            site.ok("GET /metrics", "");
            !is_compacted(&last)
        });
        assert!(is_answered && is_compacted(&last), "{name}");
    }
}
