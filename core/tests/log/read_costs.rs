//! Tests of how often a read calls a backend that maps no files, and of the cache of positions.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
};

use proglog::{
    Durability, Log, Offset, Options,
    format::{ENTRY_BYTES, decode_entry},
    report::IndexState,
    storage::{Access, Backend, BackendFile, MemoryBackend},
};

use crate::hooked::Hooked;

/// A log, and the size of each read of its files.
struct Counted {
    log: Log<Hooked>,
    reads: Arc<Mutex<Vec<usize>>>,
}

impl Counted {
    fn open(files: &MemoryBackend, writable: bool) -> Self {
        let reads = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&reads);
        let files = Hooked::new(files.clone(), move |operation, _, bytes| {
            if operation == "read" {
                noted.lock().unwrap().push(bytes);
            }
        });
        let log = match writable {
            true => Log::open_on(files, Options::new()),
            false => Log::open_read_only_on(files, Options::new()),
        };
        let log = log.unwrap();
        Self { log, reads }
    }

    /// Checks a record, and returns the sizes of the reads that it took.
    fn read(&self, n: u64) -> Vec<usize> {
        self.reads.lock().unwrap().clear();
        assert_eq!(self.log.read(Offset(n)).unwrap().value(), value(n));
        self.reads.lock().unwrap().clone()
    }

    fn calls_max(&self, offsets: Range<u64>) -> usize {
        offsets.map(|n| self.read(n).len()).max().unwrap()
    }
}

fn value(n: u64) -> Vec<u8> {
    n.to_be_bytes().repeat(1 + usize::try_from(n % 7).unwrap())
}

fn closed_log(records: u64, options: Options) -> MemoryBackend {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options.durability(Durability::Buffered)).unwrap();
    for n in 0..records {
        log.append(&value(n)[..]).unwrap();
    }
    log.close().unwrap();
    files
}

/// Changes the position of entry `n`, and returns the old one.
fn move_entry(files: &MemoryBackend, n: u64, to: impl FnOnce(u64) -> u64) -> u64 {
    let index = files.open("0.index", Access::Write).unwrap();
    let (mut entry, at) = ([0; 12], n * ENTRY_BYTES);
    index.read_at(&mut entry, at).unwrap();
    let (_, old) = decode_entry(entry);
    index.write_at(&to(old).to_be_bytes(), at + 4).unwrap();
    old
}

#[test]
fn a_read_takes_two_calls_when_cold_and_one_when_warm() {
    let files = closed_log(1100, Options::new().index_bytes_max(600 * ENTRY_BYTES));
    for writable in [false, true] {
        let counted = Counted::open(&files, writable);
        // This opens the sealed segment.
        counted.read(0);
        assert_eq!(counted.calls_max(0..1100), 2);
        assert_eq!(counted.calls_max(0..1100), 1);
    }
}

#[test]
fn records_appended_after_the_cache_was_filled_take_one_call() {
    let files = closed_log(100, Options::new());
    let (writer, reader) = (Counted::open(&files, true), Counted::open(&files, false));
    assert_eq!((writer.calls_max(0..100), reader.calls_max(0..100)), (2, 2));
    for n in 100..300 {
        writer.log.append(&value(n)[..]).unwrap();
    }
    reader.log.refresh().unwrap();
    assert_eq!((writer.calls_max(0..300), reader.calls_max(0..300)), (1, 1));
}

#[test]
fn scans_and_a_few_reads_cache_nothing() {
    let counted = Counted::open(&closed_log(1000, Options::new()), true);
    for _ in 0..40 {
        assert_eq!(counted.log.scan(..).count(), 1000);
    }
    for _ in 0..20 {
        assert!(matches!(counted.read(7)[..], [24, _]));
    }
}

#[test]
fn the_cache_of_a_segment_is_bounded() {
    let counted = Counted::open(&closed_log(124_000, Options::new()), false);
    assert_eq!(counted.calls_max(0..124_000), 2);
    assert_eq!(counted.calls_max(0..122_880), 1);
    assert!((122_880..124_000).all(|n| matches!(counted.read(n)[..], [12 | 24, _])));
}

#[test]
fn a_wrong_next_entry_changes_no_result_and_causes_no_large_read() {
    let files = closed_log(5000, Options::new());
    let right = move_entry(&files, 101, |it| it);
    for wrong in [0, right - 1, right + 1, 250_000, 1 << 31, u64::MAX] {
        move_entry(&files, 101, |_| wrong);
        let counted = Counted::open(&files, false);
        // The later reads use the cache.
        for _ in 0..40 {
            assert!(counted.read(100).iter().sum::<usize>() < 4096, "{wrong}");
        }
        counted.read(101);
    }
}

#[test]
fn a_corrected_entry_overrides_the_cache() {
    let files = closed_log(200, Options::new());
    let right = move_entry(&files, 101, |it| it + 1);
    let counted = Counted::open(&files, false);
    counted.calls_max(0..100);
    move_entry(&files, 101, |_| right);
    // Rebuilding the index would read the whole store.
    assert!(counted.read(101).iter().sum::<usize>() < 1000);
}

#[test]
fn the_cache_hides_no_damage() {
    for writable in [false, true] {
        let files = closed_log(200, Options::new());
        let counted = Counted::open(&files, writable);
        counted.calls_max(0..200);
        let position = move_entry(&files, 101, |it| it + 1);
        let report = counted.log.verify().unwrap();
        assert_eq!(report.segments[0].index, IndexState::Disagrees);
        let store = files.open("0.store", Access::Write).unwrap();
        store.write_at(b"damage", position + 12).unwrap();
        let found = counted.log.read(Offset(101));
        assert!(matches!(found, Err(proglog::Error::Corrupt { .. })));
    }
}
