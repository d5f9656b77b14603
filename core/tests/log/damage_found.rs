//! If a read finds a damaged record in the active segment, the log rebuilds the segment's index. This must work while
//! other records are appended and a worker thread prepares space in the store.
#![cfg(not(target_family = "wasm"))]

use std::{
    fs::File,
    io::{Seek, SeekFrom, Write},
    thread,
    time::Duration,
};

use proglog::{
    Clock, Durability, Error, Log, Offset, Options,
    storage::{Access, Backend, BackendFile},
    testing::{Fault, FaultBackend},
};

fn options() -> Options {
    Options::new().clock(Clock::NONE)
}

/// Overwrites one byte of record 0, at position 25 of the store.
fn damage(files: &impl Backend) {
    let store = files.open("0.store", Access::Write).expect("a store");
    store.write_at(b"X", 25).expect("written");
}

/// Returns an open log that has not yet noticed that record 0 is damaged. Record 1 is still in the write buffer.
fn damaged(disk: &FaultBackend) -> Log<FaultBackend> {
    let log = Log::open_on(disk.clone(), options()).expect("opened");
    log.append("to be damaged").expect("appended");
    log.close().expect("closed");
    let log = Log::open_on(disk.clone(), options()).expect("opened");
    let appended = log.append_with("good", Durability::Buffered);
    appended.expect("appended");
    damage(disk);
    log
}

/// The worker may still have a queued request to zero-fill part of the store. That request must not overwrite records
/// appended since it was queued.
#[test]
fn later_appends_stay() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("log");
    let log = Log::open(&path, options()).expect("opened");
    log.append("to be damaged").expect("appended");
    log.close().expect("closed");
    let log = Log::open(&path, options()).expect("opened");
    let value = vec![1; 60_000];
    for _ in 0..120 {
        log.append(&value).expect("appended");
    }
    // After this many syncs, the worker will soon prepare more space.
    let store = File::options().write(true).open(path.join("0.store"));
    let mut store = store.expect("a store");
    store.seek(SeekFrom::Start(25)).expect("a position");
    store.write_all(b"X").expect("written");
    assert!(matches!(log.read(Offset(0)), Err(Error::Corrupt { .. })));
    for _ in 0..300 {
        let appended = log.append_with(&value, Durability::Written);
        appended.expect("appended");
    }
    thread::sleep(Duration::from_millis(300));
    for record in log.scan(Offset(1)..) {
        assert_eq!(
            record.expect("an appended record can be read").value(),
            value
        );
    }
}

#[test]
fn a_failed_write_poisons() {
    for operation in 0.. {
        let disk = FaultBackend::new();
        let log = damaged(&disk);
        disk.fail(disk.operations() + operation, Fault::Error);
        match log.read(Offset(0)) {
            Err(Error::Io { .. }) => {
                let appended = log.append("after that");
                assert!(
                    matches!(appended, Err(Error::Poisoned { .. })),
                    "{operation}: {appended:?}"
                );
            }
            // The read ended before the injected fault, so every one of its operations has now been tested.
            found => {
                assert!(matches!(found, Err(Error::Corrupt { .. })), "{found:?}");
                assert!(operation > 0);
                return;
            }
        }
    }
}

#[test]
fn a_record_whose_sync_failed_is_not_shown() {
    let disk = FaultBackend::new();
    let log = damaged(&disk);
    assert_eq!(log.next_offset(), Offset(2));
    // The first operation is the write of the record. Let the second one fail, which is the sync.
    disk.fail(disk.operations() + 1, Fault::Error);
    assert!(matches!(log.append("unsynced"), Err(Error::Io { .. })));
    assert_eq!(log.next_offset(), Offset(2));
    assert!(matches!(log.read(Offset(0)), Err(Error::Corrupt { .. })));
    assert_eq!(log.next_offset(), Offset(2));
}
