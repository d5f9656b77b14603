//! Every operation that NATS or its settings do not support gives a clear error.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    net::TcpListener,
    process::Command,
    thread,
};

use proglog::{Durability, NewRecord, Offset, Options};
use proglog_engine::{ErrorKind, Mode};
use proglog_harness::{Server, wait_until};
use proglog_nats::{NatsCluster, NatsOptions};
use proglog_server::Home;
use serde_json::{Value, json};

use crate::{
    mirror::mirror,
    nodes::{Nodes, SYNCED},
    store::{Store, serve},
};

/// Runs a command that must fail with this kind of error, and with these words in its message.
pub(crate) fn refused(command: &mut Command, kind: &str, words: &str) {
    let output = command.arg("--json").output().unwrap();
    let error: Value =
        serde_json::from_slice(&output.stderr).unwrap_or_else(|_| panic!("{output:?}"));
    println!("{error}");
    let message = error["error"].as_str().unwrap();
    assert!(!output.status.success() && error["kind"] == kind && message.contains(words));
    assert!(!message.contains("secret"));
}

fn append(nodes: &Nodes, words: &str) -> Command {
    nodes.proglog(&format!("append log --engine nats {words}"))
}

#[test]
fn settings_that_would_break_a_promise_are_named() {
    let mut nodes = Nodes::start(1, SYNCED);
    refused(
        &mut append(&nodes, "--nats-replicas 3"),
        "unsupported",
        "--nats-replicas 1",
    );
    refused(
        &mut append(&nodes, "--nats-storage memory"),
        "unsupported",
        "in memory",
    );
    refused(
        append(&nodes, "").env_remove("PROGLOG_NATS_MONITOR"),
        "unsupported",
        "--nats-monitor",
    );
    refused(
        &mut nodes.proglog("info log --engine nats"),
        "not_found",
        "no log",
    );
    refused(
        &mut nodes.proglog("mirror log nats://ops:secret@127.0.0.1/log"),
        "invalid_argument",
        "nats://127.0.0.1/log",
    );
    let without_engine = format!("info log --nats-url {}", nodes.url());
    refused(
        &mut nodes.proglog(&without_engine),
        "invalid_argument",
        "--engine nats",
    );
    assert!(append(&nodes, "").output().unwrap().status.success());
    refused(
        &mut nodes.proglog("compact log --engine nats"),
        "unsupported",
        "mirror",
    );
    let mut config = nodes.api("INFO", "log", &json!({}))["config"].take();
    config["discard"] = json!("old");
    nodes.api("UPDATE", "log", &config);
    refused(&mut append(&nodes, ""), "unsupported", "discard \"old\"");
    nodes.0[0].kill();
    refused(&mut append(&nodes, ""), "unavailable", "could not connect");
    refused(
        &mut append(&Nodes::start(1, ""), ""),
        "unsupported",
        "without JetStream",
    );
}

#[test]
fn a_cluster_is_refused_if_a_node_is_unchecked_or_the_files_have_too_few_replicas() {
    let nodes = Nodes::start(3, SYNCED);
    drop(serve(
        &nodes,
        "--dir log --nats-replicas 1 --nats-timeout 150s",
    ));
    let mut config = nodes.api("INFO", "log", &json!({}))["config"].take();
    config["num_replicas"] = json!(3);
    nodes.api("UPDATE", "log", &config);
    wait_until("the log has three replicas", || {
        let replicas = nodes.api("INFO", "log", &json!({}))["cluster"]["replicas"].take();
        replicas[0]["current"] == true && replicas[1]["current"] == true
    });
    let serve = nodes
        .proglog("serve --dir log --engine nats --listen 127.0.0.1:0")
        .output();
    let told = String::from_utf8(serve.unwrap().stderr).unwrap();
    assert!(
        told.contains("num_replicas 1") && told.contains("proglog-files-log"),
        "{told}"
    );
    // Give the leader's client port in place of its monitoring port.
    let (mut monitors, leader) = (nodes.options().monitors, nodes.leader("log"));
    monitors[leader] = nodes
        .url()
        .split(',')
        .nth(leader)
        .unwrap()
        .replace("nats:", "http:");
    let monitors = format!("--nats-monitor {}", monitors.join(","));
    refused(
        &mut append(&nodes, &monitors),
        "unavailable",
        "monitoring URL",
    );
}

#[test]
fn a_server_that_does_not_sync_takes_only_written_records() {
    let nodes = Nodes::start(1, "jetstream { store_dir: store }");
    refused(
        &mut append(&nodes, ""),
        "unsupported",
        "sync_interval: always",
    );
    let log = nodes
        .home("log")
        .open(Mode::Write, Options::new().durability(Durability::Written))
        .unwrap();
    log.append_batch(&["written".into()]).unwrap();
    let synced = log.append_batch_with(&["synced".into()], Durability::Synced.into());
    assert_eq!(synced.unwrap_err().kind(), ErrorKind::Unsupported);
    assert_eq!(
        (log.durable_offset(), log.next_offset()),
        (Ok(Offset(0)), Ok(Offset(1)))
    );
}

#[test]
fn a_refused_cut_leaves_the_stream_usable() {
    let nodes = Nodes::plain();
    let server = serve(&nodes, "--dir shop");
    server.ok("PUT /v1/stream/s", "[1,2]");
    assert_eq!(server.status("DELETE /v1/records/s?after=0"), 501);
    server.ok("POST /v1/stream/s", "3");
    assert_eq!(server.ok("GET /v1/stream/s", ""), "[1,2,3]");
}

#[test]
fn a_refused_redaction_does_not_stay_pending() {
    let nodes = Nodes::plain();
    let server = serve(&nodes, "--dir shop");
    server.ok("PUT /v1/stream/s", "1");
    assert_eq!(
        server
            .ask("PUT /v1/stream/fork", &[("stream-forked-from", "s")], "")
            .0,
        201
    );
    assert_eq!(server.status("DELETE /v1/records/s?offset=0"), 501);
    // A stopping server would retry it, and log the failure.
    let logged = server.stop();
    assert!(!logged.contains(r#"stream "s": NATS cannot"#), "{logged}");
}

#[test]
fn a_refused_sync_fails_no_written_append_of_its_commit() {
    let nodes = Nodes::start(1, "jetstream { store_dir: store }");
    let server = &serve(&nodes, "--dir shop --durability written");
    let requests = [
        ("POST /", r#"{"record":{"value":"MQ=="}}"#, 200),
        ("POST /v1/records", "", 501),
    ];
    thread::scope(|scope| {
        for (line, body, status) in requests.repeat(4) {
            scope.spawn(move || {
                (0..50).for_each(|_| assert_eq!(server.ask(line, &[], body).0, status, "{line}"))
            });
        }
    });
    assert_eq!(server.json("GET /v1/info", "")["next_offset"], 200);
}

#[test]
fn a_server_warns_of_streams_on_disk_whose_list_is_in_memory() {
    let nodes = Nodes::start(1, SYNCED);
    drop(serve(
        &nodes,
        "--dir shop --durability written --nats-storage memory",
    ));
    let words = "serve --dir shop --durability written --engine nats --listen 127.0.0.1:0";
    // The first server's claim may outlast it for a moment.
    wait_until("the server warns", || {
        let (output, writer) = io::pipe().unwrap();
        let mut server = nodes
            .proglog(words)
            .stdout(writer.try_clone().unwrap())
            .stderr(writer)
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(output).lines().map(Result::unwrap);
        let is_warning = |line: &str| line.contains("list of streams in memory");
        let line = lines.find(|it| is_warning(it) || it.contains("http://127.0.0.1"));
        server.kill().unwrap();
        server.wait().unwrap();
        line.is_some_and(|it| is_warning(&it))
    });
}

#[test]
fn an_old_server_is_refused() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        let socket = listener.accept()?.0;
        (&socket).write_all(b"INFO {\"version\":\"2.11.9\",\"jetstream\":true}\r\n")?;
        let lines = BufReader::new(&socket).lines().map_while(Result::ok);
        lines
            .filter(|line| line == "PING")
            .try_for_each(|_| (&socket).write_all(b"PONG\r\n"))
    });
    let error = NatsCluster::connect(&address, NatsOptions::default()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert!(error.to_string().contains("2.12 or later"), "{error}");
}

#[test]
fn only_the_right_password_and_authority_connect() {
    let directory = tempfile::tempdir().unwrap();
    let [certificate, key] = ["certificate", "key"].map(|name| directory.path().join(name));
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(&certificate, made.cert.pem()).unwrap();
    fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    let nodes = Nodes::start(
        1,
        &format!(
            "{SYNCED}\nauthorization {{ user: ops, password: \"secret/1\" }}\n\
         tls {{ cert_file: {certificate:?}, key_file: {key:?}, timeout: 20 }}"
        ),
    );
    let with = |password: &str| {
        let url = nodes.url().replace("//", &format!("//ops:{password}@"));
        append(&nodes, &format!("--nats-url {url}"))
    };
    refused(
        with("secret2").arg("--nats-ca").arg(&certificate),
        "refused",
        "password",
    );
    refused(&mut with("secret%2F1"), "refused", "--nats-ca");
    let right = with("secret%2F1")
        .arg("--nats-ca")
        .arg(&certificate)
        .output()
        .unwrap();
    assert!(right.status.success(), "{right:?}");
    let mut of_variables = with("secret%2F1");
    of_variables.envs([
        ("PROGLOG_NATS_CA", made.cert.pem()),
        ("PROGLOG_NATS_CERT", made.cert.pem()),
        ("PROGLOG_NATS_KEY", made.signing_key.serialize_pem()),
    ]);
    let right = of_variables.output().unwrap();
    assert!(right.status.success(), "{right:?}");
}

#[test]
fn appends_go_on_after_a_record_that_is_too_large_and_a_full_stream() {
    for count in [1, 3] {
        let nodes = Nodes::start(count, SYNCED);
        let mut options = nodes.options();
        options.bytes_max = Some(1 << 20);
        let cluster = NatsCluster::connect(&nodes.url(), options).unwrap();
        let log = Home::nats(&cluster, "log")
            .unwrap()
            .open(Mode::Write, Options::new())
            .unwrap();
        let append = |bytes, sequences: std::ops::Range<u64>| {
            let value = vec![0; bytes];
            let batch: Vec<_> = sequences
                .map(|n| NewRecord::new(&value).producer("a", n))
                .collect();
            let appended = log
                .append_batch(&batch)
                .inspect_err(|error| println!("{error}"));
            appended.map(|it| it.start.0).map_err(|error| error.kind())
        };
        assert_eq!(append(1 << 20, 0..1), Err(ErrorKind::Full));
        assert_eq!(append(1_000_000, 0..32), Err(ErrorKind::TooLarge));
        assert_eq!(append(200_000, 0..3), Ok(0));
        assert_eq!(append(200_000, 3..6), Err(ErrorKind::Full));
        assert_eq!(append(600_000, 3..4), Err(ErrorKind::Full));
        log.truncate_before(Offset(3)).unwrap();
        assert_eq!(append(200_000, 3..6), Ok(3));
        assert_eq!(log.scan(Offset(3)).map(Result::unwrap).count(), 3);
    }
}

#[test]
fn a_server_whose_log_or_metadata_is_lost_does_not_start_empty() {
    let (nodes, copy) = (Nodes::start(1, SYNCED), tempfile::tempdir().unwrap());
    for (name, lost, words) in [
        ("shop", "shop", "lost the server's log"),
        ("blog", "files.blog", "lost the settings"),
    ] {
        let server = serve(&nodes, &format!("--dir {name}"));
        server.ok("PUT /v1/stream/s", "1");
        server.stop();
        nodes.api("DELETE", lost, &json!({}));
        for flag in ["", "--join"] {
            let serve = nodes.on_engine(&format!("serve --dir {name} {flag}"));
            let said = Server::try_start(serve).map(drop).unwrap_err();
            assert!(said.contains(words), "{said}");
        }
        let mut mirror = mirror(&nodes, &copy.path().join(name), "--from", name);
        refused(&mut mirror, "corrupt", words);
    }
    // The NATS stream of the first log is named as if it were a stream of the second.
    for name in ["new-streams-s", "new"] {
        serve(&nodes, &format!("--dir {name}"));
    }
    let owner = json!({"filter": "proglog.files.shop./.server.0"});
    nodes.api("PURGE", "files.shop", &owner);
    let server = serve(&nodes, "--dir shop");
    assert_eq!(server.ok("GET /v1/stream/s", ""), "[1]");
}
