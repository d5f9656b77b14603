//! Tests the space that a log reserves for later records, in real files.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use proglog::{Clock, Durability, Error, Log, NewRecord, Offset, Options, storage::FsBackend};
use proglog_engine::{Engine, Mode};
use proglog_sandbox::WasmLog;
use tempfile::TempDir;

const SEGMENT_BYTES: u64 = 100_000;

fn options() -> Options {
    Options::new()
        .clock(Clock::NONE)
        .segment_bytes_max(SEGMENT_BYTES)
}

/// Returns the names and sizes of the files with this extension, sorted by name.
fn files(directory: &Path, kind: &str) -> Vec<(String, u64)> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let mut files: Vec<_> = entries
        .filter(|entry| entry.path().extension().is_some_and(|found| found == kind))
        .map(|entry| {
            let name = entry.file_name().into_string().unwrap();
            (name, entry.metadata().unwrap().len())
        })
        .collect();
    files.sort();
    files
}

fn value(n: u64) -> Vec<u8> {
    let first = u8::try_from(n % 251).unwrap();
    (0..1000)
        .map(|i: u64| first ^ u8::try_from(i % 256).unwrap())
        .collect()
}

fn check_all(log: &Log, records: u64) {
    assert_eq!(log.next_offset(), Offset(records));
    let mut scan = log.scan(..);
    for n in 0..records {
        assert_eq!(scan.next().unwrap().unwrap().value(), value(n));
    }
}

fn store_bytes(directory: &Path) -> u64 {
    fs::metadata(directory.join("0.store")).unwrap().len()
}

#[test]
fn the_active_store_has_the_space_and_closing_gives_back_the_rest() {
    for durability in [
        Durability::Synced,
        Durability::Written,
        Durability::Buffered,
    ] {
        let directory = TempDir::new().unwrap();
        let directory = directory.path();
        let log = Log::open(directory, options().durability(durability)).unwrap();
        log.append(&value(0)).unwrap();
        log.reserve(50_000).unwrap();
        assert!(store_bytes(directory) >= 51_000);
        // A reservation is capped at the segment size, although a mapped store's file can be longer.
        log.reserve(u64::MAX).unwrap();
        assert!(store_bytes(directory) >= SEGMENT_BYTES);
        assert_eq!(files(directory, "store").len(), 1);
        let written = || options().durability(Durability::Written);
        let reader = Log::open_read_only(directory, written()).unwrap();
        check_all(&reader, 1);
        for n in 1..350 {
            log.append(&value(n)).unwrap();
            if n % 50 == 0 {
                check_all(&log, n + 1);
                reader.refresh().unwrap();
                let fresh = Log::open_read_only(directory, written()).unwrap();
                assert!(fresh.recovery_report().is_sound());
                assert!(fresh.verify().unwrap().is_sound());
                if durability != Durability::Buffered {
                    check_all(&reader, n + 1);
                    check_all(&fresh, n + 1);
                }
            }
        }
        assert!(log.verify().unwrap().is_sound());
        log.close().unwrap();
        let stores: u64 = files(directory, "store")
            .iter()
            .map(|(_, bytes)| bytes)
            .sum();
        assert!(stores < 350 * 1040, "{stores} bytes");
        reader.refresh().unwrap();
        check_all(&reader, 350);
        let log = Log::open(directory, options()).unwrap();
        assert!(log.recovery_report().segments.is_empty());
        check_all(&log, 350);
    }
}

#[test]
fn space_that_is_reserved_is_not_reserved_again() {
    let directory = TempDir::new().unwrap();
    // Use `open_on`, which starts no background thread that could extend the store during the test.
    let backend = FsBackend::open(directory.path()).unwrap();
    let log = Log::open_on(backend, options()).unwrap();
    log.append(&value(0)).unwrap();
    log.reserve(50_000).unwrap();
    let reserved = store_bytes(directory.path());
    assert!(reserved >= 51_000, "{reserved}");
    log.reserve(40_000).unwrap();
    assert_eq!(store_bytes(directory.path()), reserved);
}

fn copy_of(directory: &Path) -> TempDir {
    let copy = TempDir::new().unwrap();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
    }
    copy
}

/// Returns a directory as `kill -9` leaves it, with the files of zeros that version 0.1.0 prepared.
fn killed_with_space_reserved() -> TempDir {
    let directory = TempDir::new().unwrap();
    let log = Log::open(directory.path(), options()).unwrap();
    for n in 0..150 {
        log.append(&value(n)).unwrap();
    }
    log.reserve(SEGMENT_BYTES).unwrap();
    let copy = copy_of(directory.path());
    for name in ["0.prepared", "17.prepared"] {
        fs::write(copy.path().join(name), vec![0; 100_000]).unwrap();
    }
    // Add files whose names only look like those of prepared files.
    for name in ["01.prepared", "x.prepared", ".prepared", "1.prepared.txt"] {
        fs::write(copy.path().join(name), "kept").unwrap();
    }
    copy
}

fn only_others_files_stay(directory: &Path) {
    let left = files(directory, "prepared");
    let names: Vec<_> = left.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(
        names,
        [".prepared", "01.prepared", "x.prepared"].map(str::to_owned)[1..]
    );
    assert_eq!(fs::read(directory.join(".prepared")).unwrap(), b"kept");
    assert_eq!(fs::read(directory.join("1.prepared.txt")).unwrap(), b"kept");
}

#[test]
fn what_a_killed_process_had_reserved_is_given_back() {
    let directory = killed_with_space_reserved();
    let reader = Log::open_read_only(directory.path(), options()).unwrap();
    check_all(&reader, 150);
    let log = Log::open(directory.path(), options()).unwrap();
    only_others_files_stay(directory.path());
    check_all(&log, 150);
    assert!(log.verify().unwrap().is_sound());
}

#[test]
fn the_wasm_engine_gives_it_back_too() {
    let directory = killed_with_space_reserved();
    let log = WasmLog::open(directory.path(), Mode::Write, options()).unwrap();
    only_others_files_stay(directory.path());
    assert_eq!(log.read(Offset(149)).unwrap().value(), value(149));
    log.append_batch(&[NewRecord::new(&value(150))]).unwrap();
    drop(log);
    check_all(&Log::open(directory.path(), options()).unwrap(), 151);
}

#[test]
fn where_it_cannot_be_it_is_refused_or_does_nothing() {
    let directory = TempDir::new().unwrap();
    let backend = FsBackend::open(directory.path()).unwrap().prepare(0);
    let log = Log::open_on(backend, options()).unwrap();
    log.reserve(SEGMENT_BYTES).unwrap();
    assert_eq!(
        files(directory.path(), "store"),
        [("0.store".to_owned(), 0)]
    );
    let reader = Log::open_read_only(directory.path(), options()).unwrap();
    assert!(matches!(reader.reserve(1), Err(Error::ReadOnly)));
}

#[test]
fn a_log_that_was_synced_much_makes_space_ready_when_it_rests() {
    let directory = TempDir::new().unwrap();
    let directory = directory.path();
    let log = Log::open(directory, options().segment_bytes_max(2 << 20)).unwrap();
    // Each batch is larger than the space that the log prepares between appends.
    let values: Vec<_> = (0..300).map(value).collect();
    for _ in 0..10 {
        log.append_batch(&values).unwrap();
    }
    let since = Instant::now();
    // The tenth batch is in the second segment.
    let second = directory.join(format!("{}.store", log.segments()[1].base));
    while fs::metadata(&second).unwrap().len() < 2 << 20 {
        assert!(
            since.elapsed() < Duration::from_secs(20),
            "the log must prepare space when it rests"
        );
        thread::sleep(Duration::from_millis(5));
    }
    let reader = Log::open_read_only(directory, options()).unwrap();
    assert_eq!(reader.next_offset(), Offset(3000));
    for _ in 0..10 {
        log.append_batch(&values).unwrap();
    }
    assert!(log.verify().unwrap().is_sound());
    log.close().unwrap();
    assert_eq!(
        Log::open(directory, options()).unwrap().scan(..).count(),
        6000
    );
}

#[test]
fn eight_reserved_bytes_are_no_record() {
    let directory = TempDir::new().unwrap();
    let log = Log::open(directory.path(), options()).unwrap();
    // Reserve exactly eight zero bytes, which look like an empty record at offset 0 in the book's format.
    log.reserve(8).unwrap();
    let reader = Log::open_read_only(directory.path(), options()).unwrap();
    check_all(&reader, 0);
    assert!(log.verify().unwrap().segments[0].records == 0);
    let killed = copy_of(directory.path());
    check_all(&Log::open(killed.path(), options()).unwrap(), 0);
    log.append(&value(0)).unwrap();
    reader.refresh().unwrap();
    check_all(&reader, 1);
}
