//! The size limit beside compression, and the schedule of compression. The logs have no threads, so every result is
//! exact. `tests/tests/suites/size_limit.rs` tests directories in both engines.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Waker},
};

use proglog::{
    Durability, Log, NewRecord, Offset, Options, Result, Retention,
    embed::Compressed,
    maintain::Compaction,
    storage::{Backend, MemoryBackend},
};

use crate::hooked::Hooked;

const LIMIT: u64 = 1 << 20;

/// As in the wasm module, nothing is compressed unless that is needed or requested.
fn compressing() -> Options {
    let options = Options::new().durability(Durability::Written);
    options.compress_on_request(true)
}

fn limited() -> Options {
    compressing().retention(Retention::new().bytes_max(LIMIT))
}

/// Appends records of 1 KB, of which about a twelfth remains when they are compressed.
fn append(log: &Log<impl Backend>, records: u64) -> Result<()> {
    for _ in 0..records {
        let mut random = fastrand::Rng::with_seed(log.next_offset().0);
        let mut value = [7; 1000];
        random.fill(&mut value[..60]);
        log.append(&value)?;
    }
    Ok(())
}

fn plain_segments(log: &Log<impl Backend>, files: &impl Backend) -> usize {
    let sealed = log.segments().into_iter().rev().skip(1);
    let is_plain = |base| Compressed::open(files, base).unwrap().is_none();
    sealed.filter(|it| is_plain(it.base)).count()
}

fn stored_bytes(files: &MemoryBackend) -> u64 {
    let names = files.list().unwrap().into_iter();
    let of_segments = names.filter(|it| it.ends_with(".store") || it.ends_with(".index"));
    let lengths = of_segments.map(|it| files.get(&it).unwrap().len() as u64);
    lengths.map(|it| it.next_multiple_of(4096)).sum()
}

#[test]
fn records_go_only_when_all_sealed_segments_are_compressed() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), limited())?;
    let mut removals = 0;
    while removals < 5 {
        let lowest = log.lowest_offset();
        append(&log, 1)?;
        assert!(stored_bytes(&files) <= LIMIT);
        if log.lowest_offset() > lowest {
            // The append may have ended its segment only after the removal.
            assert!(plain_segments(&log, &files) <= 1);
            assert!(stored_bytes(&files) >= LIMIT / 4 * 3);
            removals += 1;
        }
    }
    assert!(log.next_offset().since(log.lowest_offset()) > 3000);
    Ok(())
}

#[test]
fn a_limit_compresses_no_segment_that_must_go_anyway() -> Result<()> {
    let (files, copies) = (MemoryBackend::new(), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&copies);
    let backend = Hooked::new(files, move |operation, file, _| {
        if operation == "rename" && file.ends_with(".store.rewritten") {
            counted.fetch_add(1, SeqCst);
        }
    });
    let log = Log::open_on(backend, compressing().segment_bytes_max(20_000))?;
    append(&log, 2000)?;
    log.enforce_retention_with(&Retention::new().bytes_max(100_000), None)?;
    assert!(log.segments().len() > 20 && log.lowest_offset() > Offset(0));
    // These are the sealed segments that stay, and the newest one that does not.
    assert_eq!(copies.load(SeqCst), log.segments().len());
    Ok(())
}

#[test]
fn a_limit_compresses_an_oversized_segment_that_it_may_not_remove() -> Result<()> {
    let log = Log::open_on(MemoryBackend::new(), compressing())?;
    append(&log, 2000)?;
    log.enforce_retention_with(&Retention::new().bytes_max(LIMIT), None)?;
    assert!(log.disk_bytes()? <= LIMIT && log.lowest_offset() == Offset(0));
    Ok(())
}

#[test]
fn an_unfinished_compaction_does_not_keep_a_burst_from_being_compressed() -> Result<()> {
    // Let the compaction stop at each of its steps in turn.
    for steps in 1.. {
        let log = Log::open_on(MemoryBackend::new(), limited())?;
        log.append_batch([NewRecord::new("21.5").key("kitchen"); 2])?;
        append(&log, 600)?;
        let compaction = Compaction::new();
        let mut compacting = pin!(log.compact_in_steps(&compaction));
        let mut step = || (compacting.as_mut()).poll(&mut Context::from_waker(Waker::noop()));
        if (0..steps).any(|_| step().is_ready()) {
            assert!(steps > 2);
            break;
        }
        append(&log, 1000)?;
        while step().is_pending() {}
        assert!(log.disk_bytes()? <= LIMIT && log.verify()?.is_sound());
        assert_eq!(log.scan(..).flatten().count(), 1601);
    }
    Ok(())
}

#[test]
fn a_segment_that_cannot_be_compressed_or_read_does_not_stop_the_limit() -> Result<()> {
    for is_unreadable in [false, true] {
        let files = MemoryBackend::new();
        let plain = Options::new().segment_bytes_max(40_000);
        append(&Log::open_on(files.clone(), plain)?, 200)?;
        let mut store = files.get("0.store").unwrap();
        store[20_000] ^= 1;
        files.insert("0.store", store);
        let backend = Hooked::new(files.clone(), |_, _, _| ()).failing(move |operation, file| {
            is_unreadable && operation == "read" && file.starts_with("0.")
        });
        let log = Log::open_on(backend, limited())?;
        while log.lowest_offset() == Offset(0) {
            append(&log, 1)?;
            assert!(stored_bytes(&files) <= LIMIT);
        }
        assert!(log.next_offset() > Offset(3000));
    }
    Ok(())
}

#[test]
fn a_failed_compression_is_repeated_after_the_next_segment() -> Result<()> {
    let (files, fails) = (MemoryBackend::new(), Arc::new(AtomicBool::new(false)));
    let failing = Arc::clone(&fails);
    let backend = Hooked::new(files.clone(), |_, _, _| ()).failing(move |operation, file| {
        operation == "read" && file.ends_with(".store") && failing.load(SeqCst)
    });
    let log = Log::open_on(backend, compressing().segment_bytes_max(2000))?;
    append(&log, 100)?;
    log.sync()?;
    fails.store(true, SeqCst);
    while log.compress_briefly()? {}
    fails.store(false, SeqCst);
    assert!(!log.compress_briefly()? && plain_segments(&log, &files) == 99);
    append(&log, 1)?;
    while log.compress_briefly()? {}
    assert_eq!(plain_segments(&log, &files), 0);
    Ok(())
}

#[test]
#[cfg(unix)]
fn segments_are_compressed_once_their_snapshot_is_deleted() -> Result<()> {
    let root = tempfile::tempdir().unwrap();
    let [directory, snapshot] = ["log", "snapshot"].map(|it| root.path().join(it));
    let options = compressing().segment_bytes_max(2000);
    let log = Log::open(&directory, options.clone().compress(false))?;
    append(&log, 51)?;
    log.snapshot(&snapshot)?;
    log.close()?;
    let files = proglog::storage::FsBackend::open_read_only(&directory)?;
    let log = Log::open(&directory, options)?;
    while log.compress_briefly()? {}
    assert_eq!(plain_segments(&log, &files), 50);
    std::fs::remove_dir_all(snapshot).unwrap();
    append(&log, 1)?;
    while log.compress_briefly()? {}
    assert_eq!(plain_segments(&log, &files), 0);
    Ok(())
}

#[test]
fn a_step_and_a_close_compress_a_bounded_number_of_bytes() -> Result<()> {
    let files = MemoryBackend::new();
    let options = compressing().segment_bytes_max(8 << 20);
    let log = Log::open_on(files.clone(), options)?;
    for _ in 0..13 {
        log.append(&vec![7; 8_000_000])?;
    }
    for _ in 0..8_000_000 / (64 << 10) {
        assert!(log.compress_briefly()?);
    }
    assert_eq!(plain_segments(&log, &files), 12);
    log.close()?;
    // The close has finished that segment, and nine more, which are the first to exceed 64 MiB.
    let log = Log::open_read_only_on(files.clone(), Options::new())?;
    assert_eq!(plain_segments(&log, &files), 2);
    assert!(log.read(Offset(11))?.value() == vec![7; 8_000_000]);
    Ok(())
}

#[test]
fn the_running_total_follows_every_change() -> Result<()> {
    for seed in proglog_seeds::take(4) {
        let (files, mut random) = (MemoryBackend::new(), fastrand::Rng::with_seed(seed));
        let log = Log::open_on(files.clone(), compressing().segment_bytes_max(20_000))?;
        for step in 0..200 {
            let (lowest, next) = (log.lowest_offset(), log.next_offset());
            let offset = Offset(random.u64(lowest.0..=next.0));
            match random.u8(..20) {
                0 => log.truncate_before(offset)?,
                1 => log.truncate_after(offset)?,
                2 => log.skip_to(next.plus(5000))?,
                3 => drop(log.compact(&Compaction::new())?),
                4 => drop(log.redact(offset)),
                5 if step % 5 == 0 => log.reset()?,
                5..10 => drop(log.compress_briefly()?),
                10..14 => drop(log.append(NewRecord::new(&[7; 9000]).key("kitchen"))?),
                _ => append(&log, random.u64(..30))?,
            }
            if random.bool() {
                log.close_idle_files()?;
                log.sync()?;
                let anew = Log::open_read_only_on(files.clone(), Options::new())?;
                let bytes = anew.disk_bytes()?;
                assert_eq!(log.disk_bytes()?, bytes, "seed {seed}, step {step}");
            }
        }
    }
    Ok(())
}
