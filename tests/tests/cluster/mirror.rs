//! Tests `proglog mirror` in both directions. PROGLOG_MIRROR_RECORDS is the number of records in the largest log.

mod random;
mod removals;

use std::{fs, io::Read, path::Path, process::Command, thread, time::Duration};

use fastrand::Rng;
use proglog::{
    Durability, Header, Log, NewRecord, Next, Offset, Options, embed::CopyOwner,
    maintain::Compaction, storage::MemoryBackend,
};
use proglog_engine::Mode;
use proglog_harness::{Running, wait_until};
use proglog_server::{EngineKind, Home};
use proglog_tests::{program::run, seeds};
use rustix::process::Signal;
use tempfile::tempdir;

use crate::{
    nodes::{Nodes, SYNCED, signal},
    observer::Observer,
    refusals::refused,
    store::{Store, on_each_store, serve, serve_directory},
};

on_each_store!(plain:
    many_records_come_back_the_same_though_the_mirror_is_killed,
    a_running_server_moves_with_its_streams_and_readers,
    a_log_that_differs_is_refused,
);

pub(crate) fn mirror(store: &dyn Store, directory: &Path, direction: &str, name: &str) -> Command {
    let mut command = store.proglog(&format!("mirror {direction} {}", store.url_of(name)));
    command.arg(directory);
    command
}

pub(crate) fn succeeds(mut command: Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns a log's next offset, even if the log is an unfinished copy.
fn next_offset(home: &Home) -> Offset {
    let _admitted = CopyOwner::new(home.to_string());
    let log = home.open(Mode::Read, Options::new());
    log.and_then(|log| log.next_offset()).unwrap_or(Offset(0))
}

/// Writes many records in batches, then compacts, redacts and truncates some of them.
fn write_varied(directory: &Path) {
    let options = Options::new()
        .durability(Durability::Buffered)
        .segment_bytes_max(8 << 20);
    let log = Log::open(directory, options.initial_offset(7)).unwrap();
    let (mut rng, headers) = (Rng::with_seed(19), [Header::new("trace", "4bf9")]);
    let records = seeds::variable("MIRROR", "RECORDS").unwrap_or(250_000);
    let mut written = 0;
    // Write extra records, because the compaction removes some.
    while written < records + records / 100 * 3 {
        let count = [1, 1, 2, 30, 8192][rng.usize(..5)];
        let key = |n: u64| {
            if n.is_multiple_of(50) {
                "again".to_owned()
            } else {
                n.to_string()
            }
        };
        let keys: Vec<_> = (written..written + count).map(key).collect();
        let batch = keys
            .iter()
            .map(|key| NewRecord::new("a value").key(key).headers(&headers));
        let offsets = log.append_batch(batch).unwrap();
        match rng.u8(..40) {
            0 => log.skip_to(offsets.end.plus(1 << rng.u8(..30))).unwrap(),
            1 => drop(log.redact(offsets.start).unwrap()),
            2 if count > 1 => log.truncate_after(Offset(offsets.end.0 - 2)).unwrap(),
            _ => {}
        }
        written += count;
    }
    log.compact(&Compaction::new()).unwrap();
    assert!(log.scan(..).count() as u64 >= records);
    log.close().unwrap();
}

fn many_records_come_back_the_same_though_the_mirror_is_killed(store: &dyn Store) {
    let root = tempdir().unwrap();
    let [original, copy] = ["original", "copy"].map(|name| root.path().join(name));
    write_varied(&original);
    let end = next_offset(&Home::directory(EngineKind::Native, &original));
    let back = Home::directory(EngineKind::Native, &copy);
    for (directory, direction, target) in [
        (&original, "--to", store.home("big")),
        (&copy, "--from", back),
    ] {
        for kill in 0..4 {
            let before = next_offset(&target).max(Offset(7));
            let mut running = Running::start(&mut mirror(store, directory, direction, "big"));
            wait_until("more is copied", || {
                next_offset(&target) > before || running.ended().is_some()
            });
            drop(running);
            if kill == 0 && next_offset(&target) < end {
                let copy = match direction {
                    "--to" => format!("big --engine {}", store.engine()),
                    _ => format!("{} --engine native", copy.display()),
                };
                for verb in ["info", "serve --listen 127.0.0.1:0 --dir"] {
                    let mut command = store.proglog(&format!("{verb} {copy}"));
                    if direction != "--to" {
                        command
                            .env_remove(format!("PROGLOG_{}_URL", store.engine().to_uppercase()));
                    }
                    let output = command.output().unwrap();
                    let error = String::from_utf8_lossy(&output.stderr);
                    assert!(error.contains("is an unfinished copy"), "{output:?}");
                }
            }
        }
        print!(
            "{direction}, after four kills: {}",
            succeeds(mirror(store, directory, direction, "big"))
        );
    }
    let export =
        |log: &str| run(["export", log, "--format", "binary", "--engine", "native"]).stdout;
    let expected = export(original.to_str().unwrap());
    let remote = store.on_engine("export big --format binary").output();
    assert!(remote.unwrap().stdout == expected);
    assert!(export(copy.to_str().unwrap()) == expected);
    assert!(
        Log::open(&copy, Options::new())
            .unwrap()
            .verify()
            .unwrap()
            .is_sound()
    );
    println!("three equal exports of {} bytes", expected.len());
}

fn a_running_server_moves_with_its_streams_and_readers(store: &dyn Store) {
    let root = tempdir().unwrap();
    let old = serve(store, "--dir old");
    let mut following = Running::start(mirror(store, root.path(), "--from", "old").arg("--follow"));
    old.ok("PUT /v1/stream/s", "[8,9]");
    let copy = Home::directory(EngineKind::Native, root.path().join("streams/s"));
    wait_until("the new stream is copied", || {
        next_offset(&copy) == Offset(2)
    });
    // The mirror must survive streams that are deleted and recreated while it copies them.
    for _ in 0..50 {
        old.ok("DELETE /v1/stream/s", "");
        old.ok("PUT /v1/stream/s", "[7]");
    }
    old.ok("DELETE /v1/stream/s", "");
    old.ok("PUT /v1/stream/s", "[1,2]");
    assert_eq!(old.produce("s", "a", 0, "3"), 200);
    old.ok("PUT /v1/readers/billing/s", r#"{"offset":1}"#);
    signal(following.id(), Signal::TERM);
    wait_until("the mirror ends", || following.ended().is_some());
    assert!(following.ended().unwrap().success());
    let summary = succeeds(mirror(store, root.path(), "--to", "new"));
    assert_eq!(summary, "mirrored 3 records of 2 logs; up to date\n");
    let new = serve(store, "--dir new");
    assert_eq!(new.produce("s", "a", 0, "3"), 204);
    assert_eq!(new.ok("GET /v1/stream/s?reader=billing", ""), "[2,3]");
}

#[test]
fn a_log_that_does_not_fit_is_refused_before_anything_is_copied() {
    let (nodes, root) = (Nodes::start(1, SYNCED), tempdir().unwrap());
    let log = Log::open(root.path(), Options::new()).unwrap();
    let there = || mirror(&nodes, root.path(), "--to", "log");
    for bytes in [900_000, 2_000_000] {
        log.append(&vec![0; bytes]).unwrap();
    }
    log.append_batch([&vec![0; 16_000_000]; 2]).unwrap();
    refused(&mut there(), "too_large", "record 3 ");
    refused(
        &mut nodes.proglog("info log --engine nats"),
        "not_found",
        "no log",
    );
    log.truncate_after(Offset(1)).unwrap();
    succeeds(there());
}

fn a_log_that_differs_is_refused(store: &dyn Store) {
    let root = tempdir().unwrap();
    let log = Log::open(root.path(), Options::new()).unwrap();
    let there = || mirror(store, root.path(), "--to", "log");
    log.append_batch(["zero", "one"]).unwrap();
    succeeds(there());
    log.truncate_after(Offset(0)).unwrap();
    refused(&mut there(), "conflict", "its next offset is 2");
    log.append_batch(["other", "more"]).unwrap();
    refused(&mut there(), "conflict", "record 1 differs");
    assert_eq!(next_offset(&store.home("log")), Offset(2));
}

#[test]
fn idle_followers_are_quiet_and_miss_no_change() {
    let (nodes, root) = (Nodes::start(1, SYNCED), tempdir().unwrap());
    let server = serve(&nodes, "--dir shop");
    for stream in 0..30 {
        server.ok(&format!("PUT /v1/stream/s{stream}"), "0");
    }
    let _mirror = Running::start(mirror(&nodes, root.path(), "--from", "shop").arg("--follow"));
    let mut tail =
        Running::start(&mut nodes.proglog("tail shop/streams/s9 --engine nats --follow"));
    let (_input, mut printed, _errors) = tail.pipes();
    let mut arrives = |value: u8, offset| {
        let copy = Home::directory(EngineKind::Native, root.path().join("streams/s9"));
        wait_until("the record is copied", || {
            next_offset(&copy) > Offset(offset)
        });
        let mut line = [0; 2];
        printed.read_exact(&mut line).unwrap();
        assert_eq!(line, [value, b'\n']);
    };
    arrives(b'0', 0);
    server.ok("POST /v1/stream/s9", "1");
    arrives(b'1', 1);
    server.ok("PUT /v1/readers/billing/s9", r#"{"offset":1}"#);
    wait_until("the reader is copied", || {
        fs::exists(root.path().join("streams/s9/readers.json")).unwrap()
    });
    drop(server);
    // Polling would take 20 requests a second for the tail, and 300 for one round of the mirror.
    let mut observer = Observer::of(&nodes, "$JS.API.>");
    wait_until("a second passes with few requests", || {
        thread::sleep(Duration::from_secs(1));
        let requests = observer.subjects().len();
        println!("{requests} requests in a second");
        requests < 10
    });
}

#[test]
fn followers_get_the_records_of_a_writer_that_announces_none() {
    let (nodes, root) = (Nodes::start(1, SYNCED), tempdir().unwrap());
    let open = |name, mode| nodes.home(name).open(mode, Options::new()).unwrap();
    open("log", Mode::Write)
        .append_batch(&["zero".into()])
        .unwrap();
    let _mirror = Running::start(mirror(&nodes, root.path(), "--from", "log").arg("--follow"));
    let copy = Home::directory(EngineKind::Native, root.path());
    wait_until("the log is copied", || next_offset(&copy) == Offset(1));
    let reader = open("log", Mode::Read);
    let mut subscription = reader.subscribe(Offset(1));
    assert!(matches!(
        subscription.next_timeout(Duration::ZERO),
        Ok(Next::NotYet)
    ));
    // Publish a block the way version 0.1.0 did.
    let other = Log::open_on(MemoryBackend::new(), Options::new().initial_offset(1)).unwrap();
    let record = other.read(other.append("one").unwrap()).unwrap();
    let header = "Proglog: 1 1 2 200 2 0 0 0 0\r\n";
    let stored = nodes.request("proglog.log.log.frames", header, record.frame());
    assert_eq!(stored["seq"], 3);
    wait_until("the record is copied", || next_offset(&copy) == Offset(2));
    let next = subscription.next_timeout(Duration::from_secs(120));
    assert!(matches!(next, Ok(Next::Record(record)) if record.value() == b"one"));
}

#[test]
fn a_copy_that_keeps_a_redacted_record_gets_a_warning() {
    let (nodes, directory) = (Nodes::plain(), tempdir().unwrap());
    let original = serve_directory(directory.path());
    original.ok("PUT /v1/stream/a", "[1,2,3]");
    let warns = || {
        let mut mirror = nodes.proglog("mirror --to shop");
        let output = mirror.arg(directory.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("record 1 was redacted")
    };
    assert!(!warns());
    original.ok("DELETE /v1/records/a?offset=1", "");
    assert!(warns());
}
