//! Injects node and server failures while clients append. `--nocapture` shows how long appends stall.
//!
//! First the nodes are killed in turn, PROGLOG_NATS_KILLS times in all. Then the leader gets each kind of fault once.
//! The clients continue until they have made PROGLOG_NATS_APPENDS appends.

use std::{
    fs,
    io::{Read, Write, read_to_string},
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use proglog::{Offset, Options};
use proglog_engine::Mode;
use proglog_harness::{Running, Server, wait_until};
use proglog_tests::seeds;
use rustix::process::Signal;

use crate::{
    nodes::{Nodes, SYNCED, signal},
    store::serve,
};

/// Where a node keeps its messages.
const STREAMS: &str = "jetstream/$G/streams";
const CLIENTS: usize = 32;
const APPENDS_MIN: u64 = 20_000;
/// How many appends to each log must succeed while a node is down, and again after it is back.
const APPENDS_BETWEEN: u64 = 1000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Killed,
    Stopped,
    Emptied,
    Damaged,
}

/// What the clients have done so far.
#[derive(Default)]
struct Load {
    /// The appends to `/`, and those to the stream.
    appends: [AtomicU64; 2],
    pause_ms_max: AtomicU64,
    is_over: AtomicBool,
}

impl Load {
    /// Appends until `is_over` is set, and returns the count. Odd-numbered clients append to a stream as producers.
    /// Even-numbered ones append to `/` without a producer or retries, so any duplicate is the engine's fault.
    fn run(&self, server: &Server, client: usize) -> u64 {
        let mut sequence = 0;
        while !self.is_over.load(SeqCst) {
            let (began, value) = (Instant::now(), format!("[{client},{sequence}]"));
            if client.is_multiple_of(2) {
                server.ok(
                    "POST /",
                    &format!("{{\"record\":\"{}\"}}", BASE64_STANDARD.encode(value)),
                );
            } else {
                assert_eq!(
                    server.produce("s", &client.to_string(), sequence, &format!("[{value}]")),
                    200
                );
            }
            self.pause_ms_max
                .fetch_max(began.elapsed().as_millis().try_into().unwrap(), SeqCst);
            self.appends[client % 2].fetch_add(1, SeqCst);
            sequence += 1;
        }
        sequence
    }

    fn wait_for_more(&self) {
        for appends in &self.appends {
            let enough = appends.load(SeqCst) + APPENDS_BETWEEN;
            wait_until("appends go on", || appends.load(SeqCst) >= enough);
        }
    }
}

fn cause_faults(nodes: &mut Nodes, load: &Load) {
    let kills = seeds::variable("NATS", "KILLS").unwrap_or(1);
    let in_turn = (0..kills).map(|kill: usize| (Fault::Killed, Some(kill % 3)));
    let of_leader = [
        Fault::Killed,
        Fault::Stopped,
        Fault::Emptied,
        Fault::Damaged,
    ]
    .map(|it| (it, None));
    load.wait_for_more();
    for (fault, number) in in_turn.chain(of_leader) {
        let leader = nodes.leader("load");
        let number = number.unwrap_or(leader);
        let node = &mut nodes.0[number];
        match fault {
            Fault::Stopped => node.signal(Signal::STOP),
            _ => node.kill(),
        }
        load.wait_for_more();
        match fault {
            Fault::Emptied => fs::remove_dir_all(node.store()).unwrap(),
            Fault::Damaged => assert!(damage(&node.store().join(STREAMS), &overwrite_middle) > 0),
            _ => {}
        }
        match fault {
            Fault::Stopped => node.signal(Signal::CONT),
            _ => node.start(),
        }
        nodes.wait_until_healthy();
        load.wait_for_more();
        let pause_ms = load.pause_ms_max.swap(0, SeqCst);
        println!("node {number} {fault:?}, leader {leader}: longest pause {pause_ms} ms");
    }
    let appends_min = seeds::variable("NATS", "APPENDS").unwrap_or(APPENDS_MIN);
    while load.appends.iter().map(|it| it.load(SeqCst)).sum::<u64>() < appends_min {
        load.wait_for_more();
    }
}

/// Applies `change` to each NATS `.blk` file under `path`. Saves and counts the files for which it returns true.
fn damage(path: &Path, change: &dyn Fn(&mut [u8]) -> bool) -> usize {
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .map(|entry| damage(&entry.unwrap().path(), change))
            .sum();
    }
    let mut bytes = fs::read(path).unwrap();
    if path.extension().is_none_or(|it| it != "blk") || !change(&mut bytes) {
        return 0;
    }
    fs::write(path, bytes).unwrap();
    1
}

fn overwrite_middle(bytes: &mut [u8]) -> bool {
    let middle = bytes.len() / 2;
    (middle >= 1000)
        .then(|| bytes[middle..middle + 100].fill(0x55))
        .is_some()
}

#[test]
fn a_leader_with_damaged_messages_hides_no_stream_and_no_record() {
    let (mut nodes, copy) = (Nodes::start(3, SYNCED), tempfile::tempdir().unwrap());
    let server = serve(&nodes, "--dir shop --nats-timeout 150s");
    server.ok("PUT /v1/stream/s", "[1]");
    server.ok("POST /v1/stream/s", r#""the last one""#);
    drop(server);
    for log in ["files.shop", "shop/streams/s"] {
        // Make node 2 the leader, to be sure that it has all messages.
        nodes.make_leader(log, 2);
    }
    nodes.0[2].stop();
    for text in [r#""name":"s""#, "the last one"] {
        let flip = |bytes: &mut [u8]| {
            let found = bytes
                .windows(text.len())
                .rposition(|it| it == text.as_bytes());
            found.map(|at| bytes[at] ^= 1).is_some()
        };
        assert_eq!(
            damage(&nodes.0[2].store().join(STREAMS), &flip),
            1,
            "{text}"
        );
    }
    nodes.0[2].start();
    nodes.wait_until_healthy();
    for log in ["files.shop", "shop/streams/s"] {
        nodes.make_leader(log, 2);
    }
    let mut mirror = nodes.proglog("mirror --from shop --nats-timeout 150s");
    let output = mirror.arg(copy.path()).output().unwrap();
    let summary = b"mirrored 2 records of 2 logs; up to date\n";
    assert_eq!(output.stdout, summary, "{output:?}");
}

#[test]
fn every_acknowledged_append_is_there_once_whatever_one_node_does() {
    let mut nodes = Nodes::start(3, SYNCED);
    let server = &serve(&nodes, "--dir load --nats-timeout 150s");
    server.ok("PUT /v1/stream/s", "");
    let load = &Load::default();
    let acknowledged: Vec<u64> = thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|it| scope.spawn(move || load.run(server, it)))
            .collect();
        let caused = scope.spawn(|| cause_faults(&mut nodes, load)).join();
        load.is_over.store(true, SeqCst);
        caused.unwrap();
        clients.into_iter().map(|it| it.join().unwrap()).collect()
    });
    // Check every node's copy, including the damaged node's, by making each the leader in turn.
    for leader in 0..3 {
        let mut found = vec![0; CLIENTS];
        for name in ["load", "load/streams/s"] {
            nodes.make_leader(name, leader);
            let log = nodes.home(name).open(Mode::Read, Options::new()).unwrap();
            for record in log.scan(Offset(0)) {
                let (client, sequence): (usize, u64) =
                    serde_json::from_slice(record.unwrap().value()).unwrap();
                assert_eq!(sequence, found[client], "client {client}");
                found[client] += 1;
            }
        }
        assert_eq!(found, acknowledged);
    }
    println!(
        "{} appends, each once and in order",
        acknowledged.iter().sum::<u64>()
    );
}

#[test]
fn without_a_majority_appends_fail_and_then_go_on_by_themselves() {
    let mut nodes = Nodes::start(3, SYNCED);
    // Create the log now: a new cluster's first stream can take longer than the timeout of the server below.
    nodes.home("log").open(Mode::Write, Options::new()).unwrap();
    let server = serve(&nodes, "--dir log --nats-timeout 3s");
    wait_until("the stream exists", || {
        server.ask("PUT /v1/stream/s", &[], "[0]").0 < 300
    });
    nodes.0[1..].iter_mut().for_each(|node| node.kill());
    let record = r#"{"record":{"value":"YQ==","producer":{"id":"YQ==","sequence":1}}}"#;
    let began = Instant::now();
    let (status, error) = server.ask("POST /", &[], record);
    println!("after {:?}: {status} {error}", began.elapsed());
    assert!(status == 503 && error.contains("\"unavailable\"") && error.contains("majority"));
    assert_eq!(server.produce("s", "a", 0, "1"), 503);
    assert_eq!(server.ask("GET /healthz", &[], "").0, 503);
    nodes.0[1].start();
    wait_until("the server is healthy", || {
        server.ask("GET /healthz", &[], "").0 == 200
    });
    wait_until("/ takes the record", || {
        server.ask("POST /", &[], record).1 == "{\"offset\":0}\n"
    });
    wait_until("the stream takes it", || {
        server.produce("s", "a", 0, "1") < 300
    });
    assert_eq!(server.ok("GET /v1/stream/s", ""), "[0,1]");
    assert_eq!(server.ask("GET /?offset=1", &[], "").0, 404);
}

#[test]
fn a_writer_that_wakes_up_after_it_was_replaced_appends_nothing() {
    let nodes = Nodes::start(1, SYNCED);
    let mut old = Running::start(&mut nodes.proglog("append log --engine nats --acks"));
    let (mut input, mut acks, errors) = old.pipes();
    input.write_all(b"first\n").unwrap();
    acks.read_exact(&mut [0; 2]).unwrap();
    signal(old.id(), Signal::STOP);
    let open = || nodes.home("log").open(Mode::Write, Options::new());
    wait_until("the log is free", || open().is_ok());
    signal(old.id(), Signal::CONT);
    input.write_all(b"late\n").unwrap();
    drop(input);
    assert!(read_to_string(errors).unwrap().contains("another writer"));
    assert_eq!(open().unwrap().next_offset(), Ok(Offset(1)));
}

#[test]
fn a_server_that_wakes_up_after_it_was_replaced_removes_nothing_and_ends() {
    let nodes = Nodes::start(1, SYNCED);
    let mut old = serve(&nodes, "--dir log");
    assert_eq!(
        old.ask("PUT /v1/stream/s", &[("stream-ttl", "2")], "").0,
        201
    );
    signal(old.process.id(), Signal::STOP);
    thread::sleep(Duration::from_secs(1));
    let new = serve(&nodes, "--dir log");
    new.ask("DELETE /v1/stream/s", &[], "");
    new.ok("PUT /v1/stream/s", "1");
    signal(old.process.id(), Signal::CONT);
    wait_until("the old server ends", || old.process.ended().is_some());
    assert_eq!(old.process.ended().unwrap().code(), Some(5));
    new.ok("POST /v1/stream/s", "2");
    assert_eq!(new.ok("GET /v1/stream/s", ""), "[1,2]");
}

#[test]
fn a_batch_that_a_full_node_stores_in_part_does_not_count() {
    let nodes = Nodes::start(1, &SYNCED.replace(" }", ", max_file_store: 5000000 }"));
    let server = serve(&nodes, "--dir log");
    let batch = serde_json::json!(vec!["x".repeat(1000); 2000]).to_string();
    server.ok("PUT /v1/stream/s", "0");
    server.ok("PUT /v1/stream/fill", &batch);
    server.ok("POST /v1/stream/fill", &batch);
    let records = || {
        let log = nodes
            .home("log/streams/s")
            .open(Mode::Read, Options::new())
            .unwrap();
        log.scan(Offset(0)).map(Result::unwrap).count()
    };
    for _ in 0..2 {
        assert_eq!((server.produce("s", "a", 0, &batch), records()), (507, 1));
    }
    server.ok("DELETE /v1/stream/fill", "");
    assert_eq!(
        (server.produce("s", "a", 0, &batch), records()),
        (200, 2001)
    );
}

/// A failed append also discards the other appends that wait for the same sync.
#[test]
fn a_full_stream_acknowledges_only_the_appends_that_it_has() {
    let nodes = Nodes::start(1, SYNCED);
    let server = &serve(&nodes, "--dir log --nats-bytes-max 100K");
    server.ok("PUT /v1/stream/s", "");
    let too_much = &format!("\"{}\"", "x".repeat(600_000));
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..10 {
                    let (status, _) = server.ask("POST /v1/stream/s", &[], too_much);
                    assert!(matches!(status, 503 | 507), "{status}");
                }
            });
        }
    });
    server.ok("POST /v1/stream/s", "1");
    assert_eq!(server.ok("GET /v1/stream/s", ""), "[1]");
}
