//! An outbox in Rust ships to a server.

use proglog::{
    Log, Offset, Options,
    storage::MemoryBackend,
    testing::{Fault, FaultBackend},
};
use proglog_engine::{Engine, ErrorKind, Mode, RemoteAccess, RemoteLog};
use proglog_harness::Server;
use tempfile::{TempDir, tempdir};

use crate::program::serve;

fn start(flags: &[&str]) -> (Server, TempDir) {
    let directory = tempdir().unwrap();
    (
        Server::start(serve("wasm", directory.path(), flags)),
        directory,
    )
}

fn remote(server: &Server, path: &str) -> RemoteLog {
    let (url, access) = (format!("{}{path}", server.url), RemoteAccess::default());
    RemoteLog::open(&url, Mode::Write, Options::new(), &access).unwrap()
}

fn outbox(events: &[&str]) -> Log<MemoryBackend> {
    let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    for event in events {
        log.append(event).unwrap();
    }
    log
}

fn values(log: &RemoteLog) -> Vec<u8> {
    let values = log.scan(Offset(0)).map(|it| it.unwrap().value().to_vec());
    values.flatten().collect()
}

#[test]
fn each_event_arrives_once_after_a_cut_a_new_outbox_and_a_loss_of_the_server() {
    let (server, _directory) = start(&[]);
    for path in ["", "/v1/stream/shop/orders"] {
        let (orders, first) = (remote(&server, path), outbox(&["a"]));
        // The first batch is cut short, and the second loses its last record.
        first.append_batch(["b", "cut", "cut"]).unwrap();
        first.truncate_after(Offset(1)).unwrap();
        first.append_batch(["c", "redacted"]).unwrap();
        first.redact(Offset(3)).unwrap();
        assert_eq!(first.ship_to(&orders).unwrap(), 3);
        first.append("d").unwrap();
        assert_eq!([(); 2].map(|()| first.ship_to(&orders).unwrap()), [1, 0]);

        let second = outbox(&["e", "f", "g"]);
        assert_eq!(second.ship_to(&orders).unwrap(), 3);
        assert_eq!(values(&orders), b"abcdefg");
        orders.truncate_after(Offset(4)).unwrap();
        assert_eq!(second.ship_to(&orders).unwrap_err().kind(), ErrorKind::Gap);
        second.ship_to(&orders).unwrap();
        assert_eq!(values(&orders), b"abcdefg");
    }
}

#[test]
fn a_refused_event_is_named_and_stays_while_those_before_it_arrive() {
    let (server, _directory) = start(&[]);
    server.ok("PUT /v1/stream/json", "");
    let (orders, outbox) = (
        remote(&server, "/v1/stream/json"),
        outbox(&["1", "2", "3", "{", "5"]),
    );
    for _ in 0..2 {
        let refusal = outbox.ship_to(&orders).unwrap_err().to_string();
        assert!(refusal.contains("refuses offset 3 "), "{refusal}");
        assert_eq!(values(&orders), b"123");
    }
    outbox.redact(Offset(3)).unwrap();
    outbox.ship_to(&orders).unwrap();
    assert_eq!(values(&orders), b"1235");
}

#[test]
fn events_stay_while_the_server_is_down() {
    let (server, directory) = start(&[]);
    let (down, outbox) = (remote(&server, "/v1/stream/orders"), outbox(&["a"]));
    outbox.ship_to(&down).unwrap();
    drop(server);
    let large = "b".repeat(2 << 20);
    outbox.append(&large).unwrap();
    outbox.append_batch(["c"; 5000]).unwrap();
    assert!(
        outbox
            .ship_to(&down)
            .unwrap_err()
            .kind()
            .leaves_outcome_unknown()
    );
    let server = Server::start(serve("wasm", directory.path(), &[]));
    let orders = remote(&server, "/v1/stream/orders");
    assert_eq!(outbox.ship_to(&orders).unwrap(), 5001);
    assert!(values(&orders) == ["a", &large, &"c".repeat(5000)].concat().as_bytes());
}

#[test]
fn a_restored_outbox_that_is_opened_on_a_full_disk_skips_no_event() -> proglog::Result<()> {
    let open = |disk: &FaultBackend| Log::open_on(disk.clone(), Options::new());
    let mut is_reached = false;
    for step in 0.. {
        let (disk, destination) = (FaultBackend::new(), FaultBackend::new());
        let (original, orders) = (open(&disk)?, open(&destination)?);
        original.append("a")?;
        original.ship_to(&orders)?;
        let restored = disk.power_cut(0);
        original.append("b")?;
        original.ship_to(&orders)?;
        let (cursor, at) = (restored.get("proglog.outbox"), restored.operations() + step);
        restored.fail(at, Fault::Full);
        let Ok(log) = open(&restored) else { continue };
        if restored.operations() <= at {
            break;
        }
        is_reached |= (0..8).any(|seed| restored.power_cut(seed).get("proglog.outbox") == cursor);
        restored.heal();
        log.append("c")?;
        for seed in 0..8 {
            let orders = open(&destination.killed())?;
            open(&restored.power_cut(seed))?.ship_to(&orders)?;
            assert_eq!(orders.read(Offset(2))?.value(), b"c", "step {step}");
        }
    }
    assert!(is_reached, "no opening has failed to store its new source");
    Ok(())
}

#[test]
fn a_large_shipped_batch_is_taken_with_little_memory_and_read_from_a_fork() {
    const RECORDS: usize = 100_000;
    let site = crate::served::Site::new("native", &["--memory-max", "64M"]);
    let local = proglog::Log::open_on(
        proglog::storage::MemoryBackend::new(),
        proglog::Options::new(),
    )
    .unwrap();
    local.append_batch(vec!["1"; RECORDS]).unwrap();
    let frames = Vec::from_iter(local.scan(..).flat_map(|it| it.unwrap().frame().to_vec()));
    site.create("source", &[], "");
    let headers = [("content-type", "application/octet-stream")];
    let shipped = (site.served()).exchange("POST /v1/producers/ZGV2aWNl/source", &headers, &frames);
    assert_eq!(shipped.status(), 200, "{}", shipped.body());
    site.fork("fork", "source");
    // If each inherited record cost as much as its whole batch, this read would take hours.
    let fork = crate::program::proglog("native", "tail", &[&site.url("fork"), &"--from", &"0"]);
    assert_eq!(crate::program::printed(fork, b"").len(), 2 * RECORDS);
}
