//! Tests that the engine handles JetStream's limits and quirks, and sends few requests.

use std::{
    collections::HashSet,
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    thread,
    time::{Duration, Instant},
};

use fastrand::Rng;
use proglog::{NewRecord, Offset, Options};
use proglog_engine::{Engine, ErrorKind, Mode};
use proglog_harness::wait_until;
use proglog_nats::NatsCluster;
use proglog_server::Home;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    nodes::{Nodes, SYNCED},
    observer::Observer,
    refusals::refused,
    store::serve,
};

#[test]
fn a_full_batch_of_the_protocols_producer_is_stored_once() {
    let nodes = Nodes::start(1, SYNCED);
    let first = serve(&nodes, "--dir shop");
    first.ok("PUT /v1/stream/s", "");
    let batches = [1_048_600, 5, 3_500_000].map(|bytes| format!("\"{}\"", "x".repeat(bytes)));
    for (batch, sequence) in batches.iter().zip(0..) {
        assert_eq!(first.produce("s", "p", sequence, batch), 200);
    }
    drop(first);
    let open = || nodes.home("shop").open(Mode::Write, Options::new());
    wait_until("the log is free", || open().is_ok());
    let second = serve(&nodes, "--dir shop");
    assert_eq!(second.produce("s", "p", 2, &batches[2]), 204);
    let log = nodes
        .home("shop/streams/s")
        .open(Mode::Read, Options::new())
        .unwrap();
    let values = log.scan(Offset(0)).map(|it| it.unwrap().value_bytes());
    assert!(values.eq(batches));
}

#[test]
fn a_record_in_several_messages_is_kept_whole_by_truncation_and_is_damaged_if_one_is_lost() {
    let nodes = Nodes::start(1, &format!("{SYNCED}\nmax_payload: 4KB"));
    let home = nodes.home("log");
    let log = home.open(Mode::Write, Options::new()).unwrap();
    let value = |offset: u64| offset.to_le_bytes().repeat(1000);
    for offset in 0..6 {
        log.append_batch(&[NewRecord::new(&value(offset))]).unwrap();
    }
    log.truncate_before(Offset(2)).unwrap();
    // These are NATS sequence numbers. The log starts with one empty message, then has three for each record.
    for lost in [11, 15] {
        let deleted = nodes.api("MSG.DELETE", "log", &json!({"seq": lost}));
        assert_eq!(deleted["success"], true);
    }
    let reader = home.open(Mode::Read, Options::new()).unwrap();
    let read = |offset| match reader.read(Offset(offset)) {
        Ok(record) => Ok(record.value() == value(offset)),
        Err(error) => Err(error.kind()),
    };
    let (removed, damaged) = (Err(ErrorKind::OffsetOutOfRange), Err(ErrorKind::Corrupt));
    assert_eq!(
        [1, 2, 3, 4, 5].map(read),
        [removed, Ok(true), damaged, damaged, Ok(true)]
    );
    log.close().unwrap();
    let mut append = nodes.proglog("append log --engine nats --producer-id p /dev/null");
    let said = String::from_utf8(append.output().unwrap().stderr).unwrap();
    assert!(said.contains("may be appended again"), "{said}");
    let log = home.open(Mode::Write, Options::new()).unwrap();
    log.truncate_before(Offset(6)).unwrap();
    assert_eq!(log.lowest_offset(), Ok(Offset(6)));
}

#[test]
fn a_record_that_a_full_node_stores_in_part_does_not_count() {
    let nodes = Nodes::start(1, &SYNCED.replace(" }", ", max_file_store: 5000000 }"));
    let home = nodes.home("log");
    let log = home.open(Mode::Write, Options::new()).unwrap();
    let append = |bytes| log.append_batch(&[NewRecord::new(&vec![7; bytes])]);
    append(2_000_000).unwrap();
    assert_eq!(append(6_000_000).unwrap_err().kind(), ErrorKind::Full);
    let lengths = || {
        let reader = home.open(Mode::Read, Options::new()).unwrap();
        Vec::from_iter(reader.scan(Offset(0)).map(|it| it.unwrap().value().len()))
    };
    assert_eq!(lengths(), [2_000_000]);
    append(1_500_000).unwrap();
    assert_eq!(lengths(), [2_000_000, 1_500_000]);
}

/// Fills a log with blocks of uneven sizes.
fn fill(home: &Home, blocks: usize) {
    let (log, mut rng) = (
        home.open(Mode::Write, Options::new()).unwrap(),
        Rng::with_seed(1),
    );
    for _ in 0..blocks {
        let batch = vec![NewRecord::new("a value"); rng.usize(1..60)];
        log.append_batch(&batch).unwrap();
    }
}

fn read_at_random(log: &dyn Engine, reads: usize, rng: &mut Rng) {
    for _ in 0..reads {
        let offset = Offset(rng.u64(..log.next_offset().unwrap().0));
        assert_eq!(log.read(offset).unwrap().offset(), offset);
    }
}

#[test]
fn a_random_read_takes_one_request_unless_its_block_is_cached() {
    let nodes = Nodes::start(1, SYNCED);
    fill(&nodes.home("log"), 600);
    let mut rng = proglog_seeds::rng();
    // The log has about 800 kB. The ranges are wide because slow requests are retried on a busy machine.
    for (cache_bytes, expected) in [(0, 900..1700), (200_000, 600..1700), (2_000_000, 0..1)] {
        let mut options = nodes.options();
        options.cache_bytes = cache_bytes;
        let home = Home::nats(&NatsCluster::connect(&nodes.url(), options).unwrap(), "log");
        let log = home.unwrap().open(Mode::Read, Options::new()).unwrap();
        read_at_random(&*log, 1000, &mut rng);
        for offset in (0..log.next_offset().unwrap().0).map(Offset) {
            assert_eq!(log.read(offset).unwrap().offset(), offset);
        }
        let mut observer = Observer::of(&nodes, "$JS.API.>");
        read_at_random(&*log, 1000, &mut rng);
        let requests = observer.subjects().len();
        assert!(expected.contains(&requests), "{cache_bytes}: {requests}");
    }
}

#[test]
fn the_cache_has_appended_records_but_no_removed_ones_and_none_of_another_log() {
    let nodes = Nodes::start(1, SYNCED);
    let server = serve(&nodes, "--dir shop");
    let mut observer = Observer::of(&nodes, "$JS.API.DIRECT.>");
    for (name, first) in [("s", 0), ("t", 10), ("s", 20)] {
        let (stream, values) = (
            format!("/v1/stream/{name}"),
            Vec::from_iter(first..first + 5),
        );
        server.ask(&format!("DELETE {stream}"), &[], "");
        server.ok(&format!("PUT {stream}"), "");
        (values.iter()).for_each(|it| drop(server.ok(&format!("POST {stream}"), &it.to_string())));
        observer.subjects();
        assert_eq!(
            server.ok(&format!("GET {stream}"), ""),
            json!(values).to_string()
        );
        assert_eq!(observer.subjects(), [""; 0]);
        server.ok(&format!("DELETE /v1/records/{name}?before=3"), "");
        assert_eq!(
            server.ask(&format!("GET {stream}?offset=0_2"), &[], "").0,
            410
        );
    }
}

#[test]
fn replicas_answer_while_a_node_hangs_and_creation_names_a_node_that_is_away() {
    let mut nodes = Nodes::start(3, SYNCED);
    let mut options = nodes.options();
    options.timeout = Duration::from_secs(150);
    let first = nodes.url().split(',').next().unwrap().to_owned();
    options.cache_bytes = 0;
    let home = Home::nats(&NatsCluster::connect(&first, options).unwrap(), "log").unwrap();
    fill(&home, 50);
    nodes.make_leader("log", 0);
    let log = home.open(Mode::Read, Options::new()).unwrap();
    wait_until("all replicas answer reads", || {
        nodes.0.iter().all(|node| node.answers_reads())
    });
    nodes.0[2].signal(Signal::STOP);
    let mut of_leader = Observer::of(&nodes, "$JS.API.STREAM.MSG.GET.>");
    let mut rng = proglog_seeds::rng();
    // Count reads, not requests: while the cluster elects a leader, one read repeats its request every 50 ms.
    let reads = (0..300).map(|_| {
        read_at_random(&*log, 1, &mut rng);
        usize::from(!of_leader.subjects().is_empty())
    });
    let given_up: usize = reads.sum();
    assert_eq!(
        log.scan(Offset(0)).count() as u64,
        log.next_offset().unwrap().0
    );
    // A third of the requests go to the hung node, but only a few may fall back to the leader.
    assert!(given_up < 50, "{given_up}");

    nodes.0.iter_mut().for_each(|node| node.kill());
    nodes.0[..2].iter_mut().for_each(|node| node.start());
    let create = |nodes: &Nodes| {
        let mut append = nodes.proglog("append new --engine nats --nats-timeout 1s");
        String::from_utf8(append.output().unwrap().stderr).unwrap()
    };
    wait_until("the error names the reason", || {
        let error = create(&nodes);
        error.contains("start the nodes that are down") && !error.contains("majority")
    });
    nodes.0[2].start();
    wait_until("the log is created", || {
        let opened = nodes.home("new").open(Mode::Write, Options::new());
        opened.inspect_err(|error| println!("{error}")).is_ok()
    });
}

#[test]
fn a_node_that_was_monitored_while_it_started_is_still_checked() {
    let nodes = Nodes::start(1, SYNCED);
    for (jsz, expected) in [
        (json!({"config": {"sync_always": true}}), Ok(())),
        (json!({"config": {}}), Err(ErrorKind::Unsupported)),
        (
            json!({"config": {}, "disabled": true}),
            Err(ErrorKind::Unavailable),
        ),
    ] {
        // The moment is too short to hit, so this port answers as such a node does.
        let monitor = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut options = nodes.options();
        options.monitors = vec![format!("http://{}", monitor.local_addr().unwrap())];
        thread::spawn(move || {
            let varz = json!({"server_name": "n0", "jetstream": {}});
            for mut socket in monitor.incoming().flatten() {
                let lines = BufReader::new(&socket).lines().map_while(Result::ok);
                let head: String = lines.take_while(|it| !it.is_empty()).collect();
                let body = if head.contains("/jsz") { &jsz } else { &varz };
                let _ = write!(socket, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}");
            }
        });
        let home =
            Home::nats(&NatsCluster::connect(&nodes.url(), options).unwrap(), "log").unwrap();
        wait_until(&format!("opening gives {expected:?}"), || {
            let opened = home.open(Mode::Write, Options::new());
            opened.map(drop).map_err(|error| error.kind()) == expected
        });
    }
}

#[test]
fn an_account_that_requires_sizes_works_with_one() {
    let account = "accounts { A { jetstream { max_bytes_required: true, disk_max_stream_bytes: 20MB, max_file: 35MB }, \
                   users: [{ user: a, password: a }] } }\nno_auth_user: a";
    let nodes = Nodes::start(1, &format!("{SYNCED}\n{account}"));
    let append = |words: &str| nodes.proglog(&format!("append log --engine nats {words}"));
    refused(&mut append(""), "unsupported", "give --nats-bytes-max");
    refused(&mut append("--nats-bytes-max 30M"), "unsupported", "lower");
    let server = serve(&nodes, "--dir shop --nats-bytes-max 10M");
    server.ok("PUT /v1/stream/s", "[1,2]");
    server.ok("PUT /v1/readers/billing/s", r#"{"offset":1}"#);
    assert_eq!(server.ok("GET /v1/stream/s?reader=billing", ""), "[2]");
    refused(&mut append("--nats-bytes-max 10M"), "full", "reserves");
    // A full stream must refuse new files, not drop old ones.
    let files = nodes.api("INFO", "files.shop", &json!({}));
    assert_eq!(files["config"]["discard"], "new");
}

#[test]
fn an_observer_of_the_subjects_is_not_waited_for_and_hides_no_writer() {
    let nodes = Nodes::start(1, SYNCED);
    let server = serve(&nodes, "--dir shop");
    let _observer = Observer::of(&nodes, ">");
    let open = || nodes.home("log").open(Mode::Write, Options::new());
    // The engine waits a second for a possible writer to reply. A faster attempt did not wait for the observer.
    let is_fast = |work: &dyn Fn()| {
        let began = Instant::now();
        work();
        began.elapsed() < Duration::from_secs(1)
    };
    let create = || drop(server.ok(&format!("PUT /v1/stream/{}", fastrand::u64(..)), ""));
    wait_until("a stream is created at once", || is_fast(&create));
    wait_until("a log is opened at once", || is_fast(&|| drop(open())));
    wait_until("a second writer is refused", || {
        open().is_ok_and(|_first| open().is_err_and(|it| it.kind() == ErrorKind::Locked))
    });
}

/// A paused or partitioned leader still receives publishes, and may refuse them, until it learns of its successor.
#[test]
fn a_refusal_by_an_outdated_leader_doubles_no_append_and_loses_no_stream() {
    let nodes = Nodes::start(1, SYNCED);
    let server = serve(&nodes, "--dir shop --join");
    server.ok("PUT /v1/stream/old", "");
    let refusal =
        r#"{"error":{"code":400,"err_code":10071,"description":"wrong last sequence: 1"}}"#;
    let _of_log = Observer::answering(&nodes, "proglog.log.>", move |_, _| Some(refusal.into()));
    // Creating a stream writes its file twice: a placeholder, then the configuration. Let the first write pass.
    let mut seen = HashSet::new();
    let _of_files = Observer::answering(&nodes, "proglog.files.>", move |subject, _| {
        (!seen.insert(subject.to_owned())).then_some(refusal.into())
    });
    let values = Vec::from_iter(0..30);
    for value in &values {
        server.ok("POST /v1/stream/old", &value.to_string());
        let line = format!("PUT /v1/stream/new{value}");
        assert_eq!(server.ask(&line, &[], "7").0, 201);
        assert_eq!(server.ok(&line.replace("PUT", "GET"), ""), "[7]");
    }
    let read = server.ok("GET /v1/stream/old", "");
    assert_eq!(read, json!(values).to_string());
}

#[test]
fn a_damaged_file_of_producers_is_reported_and_the_records_replace_it() {
    let nodes = Nodes::start(1, SYNCED);
    // Run a server once, to create the JetStream stream that holds metadata files.
    serve(&nodes, "--dir shop").process.kill();
    let open = || {
        let mut log = None;
        wait_until("the log is free", || {
            log = nodes.home("shop").open(Mode::Write, Options::new()).ok();
            log.is_some()
        });
        log.unwrap()
    };
    let (log, batch) = (open(), [NewRecord::new("kept").producer("p", 0)]);
    log.append_batch(&[NewRecord::new("removed")]).unwrap();
    let offsets = log.append_batch(&batch).unwrap();
    log.truncate_before(offsets.start).unwrap();
    log.close().unwrap();

    let notes = || {
        let mut append = nodes.proglog("append shop --engine nats --producer-id p /dev/null");
        let output = append.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(!notes().contains("producers.json"));
    let file = "proglog.files.shop.shop.producers%2Ejson.0";
    for (content, is_damaged) in [(r#"{"end":1,"producers":[]}"#, false), ("{\"end", true)] {
        assert!(nodes.request(file, "Proglog: 1\r\n", content.as_bytes())["seq"].is_u64());
        assert_eq!(
            notes().contains("shop/producers.json is damaged"),
            is_damaged
        );
    }
    assert_eq!(open().append_batch(&batch).unwrap(), offsets);
}

#[test]
fn a_joined_server_does_not_take_a_damaged_description_for_a_deletion() {
    let nodes = Nodes::start(1, SYNCED);
    let server = serve(&nodes, "--dir shop --join");
    server.ok("PUT /v1/stream/s", "1");
    let file = "proglog.files.shop.shop/streams/s.stream%2Ejson.0";
    assert!(nodes.request(file, "Proglog: 1\r\n", b"{\"id")["seq"].is_u64());
    let (status, said) = server.ask("PUT /v1/readers/r/s", &[], r#"{"offset":0}"#);
    assert!(status == 500 && said.contains("is damaged"), "{said}");
    server.ok("DELETE /v1/stream/s", "");
    assert_eq!(server.ask("PUT /v1/stream/s", &[], "2").0, 201);
    assert_eq!(server.ok("GET /v1/stream/s", ""), "[2]");
}

/// An unreachable node may be a former leader that still answers reads with stale data.
#[test]
fn an_outdated_leaders_copy_of_a_file_is_neither_served_nor_written_back() {
    let mut nodes = Nodes::start(3, SYNCED);
    let words = format!(
        "--dir shop --join --nats-timeout 150s --nats-url nats://127.0.0.1:{}",
        nodes.0[0].port
    );
    let server = serve(&nodes, &words);
    let store = |reader| server.ok(&format!("PUT /v1/readers/{reader}"), r#"{"offset":0}"#);
    store(0);
    let file = "proglog.files.shop.shop.readers%2Ejson.0";
    let mut old = json!(null);
    wait_until("the file is read", || {
        old = nodes.api("MSG.GET", "files.shop", &json!({"last_by_subj": file}));
        old["message"].is_object()
    });
    // Stop node 2 and elect node 1. The `Observer` below shares node 0 with the server, so it can reply first.
    nodes.make_leader("shop", 0);
    nodes.make_leader("files.shop", 0);
    nodes.0[2].stop();
    nodes.make_leader("files.shop", 1);
    let mut rng = Rng::with_seed(1);
    let _outdated = Observer::answering(&nodes, "$JS.API.STREAM.MSG.GET.>", move |_, request| {
        let is_of_file = String::from_utf8_lossy(request).contains(file);
        (is_of_file && rng.bool()).then(|| old.to_string())
    });
    for reader in 1..30 {
        store(reader);
        let info: Value = serde_json::from_str(&server.ok("GET /v1/info", "")).unwrap();
        assert_eq!(info["readers"].as_array().unwrap().len(), reader + 1);
    }
}

/// The NATS client trusts only the system's CA certificates, and Debian's slim image has none.
#[test]
fn the_image_has_certificate_authorities() {
    let file = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../Dockerfile")).unwrap();
    let (_, last_stage) = file.rsplit_once("\nFROM ").unwrap();
    assert!(last_stage.contains(" ca-certificates"));
}

#[test]
fn a_summary_that_does_not_fit_leaves_the_old_one() {
    for (words, old_bytes) in [("--dir shop", 1_200_000), ("--dir shop --join", 10)] {
        let nodes = Nodes::start(1, &SYNCED.replace(" }", ", max_file_store: 5000000 }"));
        let server = serve(&nodes, words);
        server.ok("PUT /v1/stream/s", "1");
        let store = |content: &str| server.ask(&server.summary_request("s"), &[], content).0;
        let [old, large, small] = [old_bytes, 8_000_000, 1_500_000].map(|it| "x".repeat(it));
        assert_eq!([store(&old), store(&large)], [200, 507]);
        assert!(server.ok("GET /v1/summary/s", "") == old);
        assert_eq!(store(&small), 200);
    }
}

/// Changes the first byte of `text` in the node's file that has it and whose name ends with `suffix`.
fn damage(path: &std::path::Path, suffix: &str, text: &str) -> usize {
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .map(|it| damage(&it.unwrap().path(), suffix, text))
            .sum();
    }
    let mut bytes = fs::read(path).unwrap();
    let found = bytes
        .windows(text.len())
        .position(|it| it == text.as_bytes());
    let Some(at) = found.filter(|_| path.to_str().unwrap().ends_with(suffix)) else {
        return 0;
    };
    bytes[at] = b'X';
    fs::write(path, bytes).unwrap();
    1
}

#[test]
fn a_stream_that_a_single_node_has_damaged_or_not_loaded_reuses_no_offset() {
    for (suffix, text) in [
        (".blk", "the last"),
        ("meta.inf", "proglog.log.shop/streams/s."),
    ] {
        let mut nodes = Nodes::start(1, SYNCED);
        let server = serve(&nodes, "--dir shop");
        server.ok("PUT /v1/stream/s", "1");
        server.ok("POST /v1/stream/s", r#""the last""#);
        server.process.signal(Signal::TERM);
        server.process.end();
        nodes.0[0].stop();
        assert_eq!(damage(&nodes.0[0].store(), suffix, text), 1);
        nodes.0[0].start();
        // The node's health check fails while it has not loaded a stream.
        wait_until("the node answers", || {
            NatsCluster::connect(&nodes.url(), nodes.options()).is_ok()
        });
        let server = serve(&nodes, "--dir shop");
        for request in ["GET /v1/stream/s", "POST /v1/stream/s"] {
            let (status, error) = server.ask(
                request,
                &[],
                if request.starts_with("GET") { "" } else { "2" },
            );
            assert!(
                status == 500 && error.contains("corrupt"),
                "{suffix}: {request}: {error}"
            );
        }
        server.ok("DELETE /v1/stream/s", "");
        server.ok("PUT /v1/stream/s", "3");
    }
}

#[test]
fn a_summary_can_be_replaced_without_room_for_two() {
    let nodes = Nodes::start(1, &SYNCED.replace(" }", ", max_file_store: 10000000 }"));
    let server = serve(&nodes, "--dir shop");
    server.ok("PUT /v1/stream/s", "1");
    for (letter, bytes) in [("a", 6_000_000), ("b", 6_000_000), ("c", 4_500_000)] {
        let summary = letter.repeat(bytes);
        server.ok(&server.summary_request("s"), &summary);
        assert!(server.ok("GET /v1/summary/s", "") == summary);
    }
}
