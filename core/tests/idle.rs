//! What idle logs cost. The test counts the threads and descriptors of the whole process, so it has its own binary.
#![cfg(target_os = "linux")]

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use futures_lite::future::block_on;
use proglog::{Durability, Error, Log, Next, Offset, Options, Retention};

const OVERHEAD_BYTES_MAX: u64 = 128 << 10;

fn count(what: &str) -> usize {
    fs::read_dir(format!("/proc/self/{what}")).unwrap().count()
}

/// Returns the bytes of the log's files, without those of its frames.
fn overhead_bytes(log: &Log, directory: &Path) -> u64 {
    let files = fs::read_dir(directory).unwrap();
    let bytes: u64 = files.map(|it| it.unwrap().metadata().unwrap().len()).sum();
    bytes.saturating_sub(log.segments().iter().map(|it| it.store_bytes).sum())
}

#[track_caller]
fn wait_until(holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(180));
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn idle_logs_hold_little() {
    idle_logs_keep_no_thread_and_little_space_and_still_do_their_timed_tasks();
    an_idle_reader_holds_no_removed_file();
    an_idle_compressed_log_closes_its_sealed_segments();
}

fn idle_logs_keep_no_thread_and_little_space_and_still_do_their_timed_tasks() {
    let (root, threads, descriptors) = (tempfile::tempdir().unwrap(), count("task"), count("fd"));
    let open = |name: &str, options| {
        let directory = root.path().join(name);
        (Log::open(&directory, options).unwrap(), directory)
    };
    let durabilities = [
        Durability::Synced,
        Durability::Written,
        Durability::Buffered,
    ];
    let logs = durabilities.map(|it| open(&format!("{it:?}"), Options::new().durability(it)));
    for (log, directory) in &logs {
        log.append("first").unwrap();
        assert!(overhead_bytes(log, directory) < OVERHEAD_BYTES_MAX);
    }
    assert_eq!(
        (count("task"), count("fd")),
        (threads, descriptors + 4 * logs.len())
    );

    let burst = |log: &Log, byte: u8| {
        for _ in 0..30 {
            block_on(log.append_batch_async([&[byte; 1000]; 10], proglog::AppendOptions::new()))
                .unwrap();
        }
    };
    logs.iter().for_each(|(log, _)| burst(log, 1));
    let kept = logs[1].0.read(Offset(300)).unwrap();
    let (reserved, reserved_directory) =
        open("reserved", Options::new().durability(Durability::Written));
    reserved.reserve(2 << 20).unwrap();
    burst(&reserved, 1);

    // Both tasks are due after the threads have ended.
    let later = Duration::from_secs(8);
    let (expiring, _) = open(
        "expiring",
        Options::new().retention(Retention::new().age_max(later)),
    );
    let (syncing, _) = open(
        "syncing",
        Options::new()
            .durability(Durability::Buffered)
            .sync_interval(later),
    );
    expiring.append("old").unwrap();
    syncing.append("unsynced").unwrap();
    wait_until(|| count("task") == threads + 1);
    wait_until(|| expiring.lowest_offset() == Offset(1) && syncing.durable_offset() == Offset(1));
    drop(expiring);
    wait_until(|| count("task") == threads);

    assert!(overhead_bytes(&reserved, &reserved_directory) > 1 << 20);
    assert_eq!(kept.value(), [1; 1000]);
    for (log, directory) in logs {
        assert!(overhead_bytes(&log, &directory) < OVERHEAD_BYTES_MAX);
        burst(&log, 2);
        log.close().unwrap();
        let log = Log::open(directory, Options::new()).unwrap();
        let bytes = log.scan(Offset(1)..).map(|it| it.unwrap().value()[999]);
        assert_eq!(Vec::from_iter(bytes), [[1; 300], [2; 300]].concat());
    }
}

/// Counts the descriptors and the mappings of the files in `directory`. With `is_removed`, counts only removed files.
fn held(directory: &Path, is_removed: bool) -> usize {
    let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let paths = descriptors.filter_map(|it| fs::read_link(it.path()).ok());
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let names = paths
        .map(|it| it.display().to_string())
        .chain(maps.lines().map(String::from));
    let directory = format!("{}/", directory.display());
    names
        .filter(|it| it.contains(&directory) && (!is_removed || it.ends_with("(deleted)")))
        .count()
}

fn fill(log: &Log) {
    for _ in 0..50 {
        log.append_batch_with([&[b'x'; 100]; 300], Durability::Written)
            .unwrap();
    }
    log.sync().unwrap();
}

fn an_idle_reader_holds_no_removed_file() {
    for compress in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::new().segment_bytes_max(50_000).compress(compress);
        let log = Log::open(&directory, options).unwrap();
        fill(&log);
        let reader = Log::open_read_only(&directory, Options::new()).unwrap();
        let mut subscription = reader.subscribe(Offset(0));
        while let Next::Record(_) = subscription.try_next().unwrap() {}
        fill(&log);
        log.truncate_before(Offset(29_000)).unwrap();
        wait_until(|| held(directory.path(), true) == 0);

        // Only a read changes what the log shows.
        let offsets = || reader.lowest_offset().0..reader.next_offset().0;
        assert_eq!(offsets(), 0..15_000);
        let read = reader.read(Offset(14_999));
        assert!(
            matches!(read, Err(Error::OffsetOutOfRange { .. })),
            "{read:?}"
        );
        assert_eq!(offsets(), 28_800..30_000);
        assert_eq!(reader.scan(..).flatten().count(), 1200);
        log.remove().unwrap();
        wait_until(|| held(directory.path(), true) == 0);
    }
}

fn an_idle_compressed_log_closes_its_sealed_segments() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options::new().segment_bytes_max(50_000);
    let log = Log::open(&directory, options.clone().compress(true)).unwrap();
    fill(&log);
    log.close().unwrap();
    let log = Log::open(&directory, options).unwrap();
    log.read(Offset(14_999)).unwrap();
    let at_rest = held(directory.path(), false);
    for _ in 0..2 {
        assert_eq!(log.scan(..).flatten().count(), 15_000);
        wait_until(|| held(directory.path(), false) <= at_rest);
    }
}
