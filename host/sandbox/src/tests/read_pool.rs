//! Tests the read-only instances that let threads read in parallel.

use super::{
    threads::{join, spawn},
    *,
};

const LARGE_BYTES: usize = 4 << 20;

fn segments_of_two() -> Options {
    Options::new().index_bytes_max(24)
}

/// Starts the first reader, or refreshes it.
fn start_reader(log: &WasmLog) -> Option<()> {
    runner(log).start_reader(Offset(u64::MAX))
}

fn readers(log: &WasmLog) -> usize {
    runner(log).read_pool.len()
}

/// Reads a value without the main guest. This thread's next `read` then tries the same reader first.
fn pooled(log: &WasmLog, offset: u64) -> Option<String> {
    let record = runner(log).read_pooled(0, Offset(offset))?;
    Some(String::from_utf8(record.value().to_vec()).unwrap())
}

fn total_memory_bytes(log: &WasmLog) -> u64 {
    runner(log).total_memory_bytes.load(Relaxed)
}

/// Returns an empty log whose memory limit is just enough for `work`.
fn with_memory_for(path: &Path, work: impl Fn(&WasmLog)) -> (WasmLog, u64) {
    let trial_directory = directory();
    let trial = writer(&trial_directory, segments_of_two());
    work(&trial);
    let limits = Limits {
        memory_bytes_max: total_memory_bytes(&trial),
        ..Limits::of(&segments_of_two())
    };
    let log = WasmLog::open_with_limits(path, Mode::Write, segments_of_two(), limits);
    (log.unwrap(), limits.memory_bytes_max)
}

#[test]
fn one_thread_starts_no_reader() {
    let directory = directory();
    let log = writer(&directory, Options::new());
    for _ in 0..5 {
        log.append("a").unwrap();
        for _ in 0..1000 {
            log.read(Offset(0)).unwrap();
        }
    }
    assert_eq!(readers(&log), 0);
}

#[test]
fn a_reader_works_while_the_main_guest_is_busy() {
    let directory = directory();
    let log = Arc::new(writer(&directory, segments_of_two()));
    put(&*log, &["a", "b", "c"]);
    start_reader(&log).unwrap();
    let runner = runner(&log);
    let _busy = lock(&runner.guest);
    let read = |log: &WasmLog| [0, 1, 2].map(|it| log.read(Offset(it)).unwrap().value()[0]);
    assert_eq!(&join(spawn(&log, read)), b"abc");
}

#[test]
fn records_that_a_reader_lacks_come_from_the_main_guest() {
    let directory = directory();
    let log = writer(&directory, Options::new());
    log.append("a").unwrap();
    log.append_batch_with(&["buffered".into()], Durability::Buffered.into())
        .unwrap();
    start_reader(&log).unwrap();
    log.append("later").unwrap();
    for (offset, value) in [(1, "buffered"), (2, "later")] {
        assert_eq!(pooled(&log, 0).unwrap(), "a");
        assert_eq!(log.read(Offset(offset)).unwrap().value(), value.as_bytes());
    }
    start_reader(&log).unwrap();
    assert_eq!(pooled(&log, 2).unwrap(), "later");
    assert_eq!(readers(&log), 1);
}

#[test]
fn a_reader_shows_no_unpublished_record() {
    let directory = directory();
    let log = writer(&directory, Options::new());
    log.append("a").unwrap();
    let hidden = write_unpublished(&log, "hidden");
    // The second round refreshes the reader.
    for _ in 0..2 {
        start_reader(&log).unwrap();
        assert_eq!(pooled(&log, 0).unwrap(), "a");
        assert_eq!(
            log.read(hidden).unwrap_err().kind(),
            ErrorKind::OffsetOutOfRange
        );
    }
}

#[test]
fn a_removal_ends_the_readers_and_frees_their_files_and_memory() {
    let removals: [fn(&WasmLog) -> Result<()>; 6] = [
        |log| log.redact(Offset(1)).map(drop),
        |log| log.truncate_before(Offset(2)),
        |log| log.truncate_after(Offset(0)),
        |log| log.compact(&Compaction::new()).map(drop),
        |log| log.enforce_retention_with(&Retention::new().bytes_max(1), None),
        WasmLog::reset,
    ];
    for (number, remove) in removals.into_iter().enumerate() {
        println!("removal {number}");
        let directory = directory();
        let log = writer(&directory, segments_of_two());
        for _ in 0..5 {
            log.append(NewRecord::new("old").key("key")).unwrap();
        }
        start_reader(&log).unwrap();
        assert_eq!(pooled(&log, 1).unwrap(), "old");
        remove(&log).unwrap();
        assert_eq!(readers(&log), 0);
        #[cfg(target_os = "linux")]
        assert_no_removed_file_is_open(directory.path());
        let reported_bytes = log.memory_bytes();
        log.next_offset().unwrap();
        assert_eq!(reported_bytes, log.memory_bytes());
        log.read(Offset(1)).unwrap_err();
        put(&log, &["new", "new"]);
        start_reader(&log).unwrap();
        assert_ne!(pooled(&log, 1).as_deref(), Some("old"));
    }
}

#[cfg(target_os = "linux")]
fn assert_no_removed_file_is_open(directory: &Path) {
    let directory = directory.canonicalize().unwrap();
    let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    for path in descriptors.flat_map(|it| fs::read_link(it.path())) {
        assert!(!path.starts_with(&directory) || path.exists(), "{path:?}");
    }
}

#[test]
fn an_outdated_reader_returns_nothing_even_before_it_is_discarded() {
    let directory = directory();
    let log = writer(&directory, Options::new());
    log.append("a").unwrap();
    start_reader(&log).unwrap();
    runner(&log).note_removal();
    assert_eq!(pooled(&log, 0), None);
}

#[test]
fn a_trap_ends_the_readers() {
    let directory = directory();
    let log = writer(&directory, Options::new());
    log.append("a").unwrap();
    start_reader(&log).unwrap();
    // The interrupted call, or the recovery, may have removed files.
    trap(&log);
    assert_eq!(readers(&log), 0);
}

#[test]
fn readers_do_not_keep_a_closed_log_locked() {
    let directory = directory();
    let log = writer(&directory, Options::new());
    log.append("a").unwrap();
    start_reader(&log).unwrap();
    assert_eq!(pooled(&log, 0).unwrap(), "a");
    log.close_anyway().unwrap();
    assert_eq!(log.read(Offset(0)).unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(
        writer(&directory, Options::new()).append("b"),
        Ok(Offset(1))
    );
}

#[test]
fn the_main_guest_reclaims_the_memory_of_readers() {
    let (directory, large) = (directory(), "x".repeat(LARGE_BYTES));
    let (log, bytes_max) = with_memory_for(directory.path(), |log| _ = put(log, &["a", &large]));
    put(&log, &["a"]);
    start_reader(&log).unwrap();
    put(&log, &[&large]);
    assert_eq!((readers(&log), log.generation()), (0, 0));
    assert_eq!(start_reader(&log), None);
    assert!(total_memory_bytes(&log) <= bytes_max);
}

#[test]
fn a_reader_cannot_grow_beyond_the_limit_of_its_log() {
    let (directory, large) = (directory(), "x".repeat(LARGE_BYTES));
    let work = |log: &WasmLog| {
        put(log, &[&large, "b", "c", "d", "e"]);
        // A guest holds its last result during the next read, so the second read needs the most memory.
        for _ in 0..2 {
            log.read(Offset(0)).unwrap();
        }
        start_reader(log).unwrap();
        assert_eq!(pooled(log, 4).unwrap(), "e");
    };
    let (log, bytes_max) = with_memory_for(directory.path(), work);
    work(&log);
    assert_eq!(log.read(Offset(0)).unwrap().value().len(), LARGE_BYTES);
    assert_eq!((readers(&log), log.generation()), (0, 0));
    assert!(total_memory_bytes(&log) <= bytes_max);
}

#[test]
fn a_read_only_log_starts_no_reader_that_could_show_a_later_state() {
    let directory = directory();
    let source = writer(&directory, Options::new());
    put(&source, &["a", "old"]);
    let log = WasmLog::open(&directory, Mode::Read, Options::new()).unwrap();
    source.truncate_after(Offset(0)).unwrap();
    source.append("new").unwrap();
    assert_eq!(start_reader(&log), None);
    assert_eq!(log.read(Offset(1)).unwrap().value(), b"old");
    log.refresh().unwrap();
    assert_eq!(log.read(Offset(1)).unwrap().value(), b"new");
}
