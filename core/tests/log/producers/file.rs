//! Tests the file that lets a producer outlive its records.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use proglog::{Next, Retention, storage::Access};

use super::*;
use crate::hooked::Hooked;
use crate::small_logs::{fill, segments_of};

const FILE: &str = "proglog.producers";

fn small() -> Options {
    options().segment_bytes_max(200)
}

fn copy_of(files: &MemoryBackend) -> MemoryBackend {
    let copy = MemoryBackend::new();
    for name in files.list().unwrap() {
        copy.insert(&name, files.get(&name).unwrap());
    }
    copy
}

/// A backend that lists its operations: their names, files and byte counts.
type Operations = Arc<Mutex<Vec<(&'static str, String, usize)>>>;

fn watched(files: &MemoryBackend) -> (Hooked, Operations) {
    let operations = Operations::default();
    let seen = Arc::clone(&operations);
    let note = move |operation, name: &str, bytes| {
        seen.lock().unwrap().push((operation, name.into(), bytes));
    };
    (Hooked::new(files.clone(), note), operations)
}

/// Returns how many bytes were read from stores, and how often the file was synced, since the last call.
fn costs(operations: &Operations) -> (usize, usize) {
    let all = std::mem::take(&mut *operations.lock().unwrap());
    let reads = all.iter().filter(|it| it.1.ends_with(".store"));
    let syncs = (all.iter()).filter(|it| it.0 == "sync" && it.1.starts_with(FILE));
    (reads.map(|it| it.2).sum(), syncs.count())
}

/// Runs `change` like a program that ignores the file.
fn unaware(
    files: &MemoryBackend,
    change: impl FnOnce(&Log<MemoryBackend>) -> Result<()>,
) -> Result<()> {
    let stored = files.get(FILE).unwrap();
    files.remove(FILE).unwrap();
    let log = Log::open_on(files.clone(), small())?;
    change(&log)?;
    log.close()?;
    files.insert(FILE, stored);
    Ok(())
}

#[test]
fn a_drained_queue_recognizes_a_retry_after_a_restart() -> Result<()> {
    let directory = tempfile::tempdir().unwrap();
    let mut payments = 0;
    for _ in 0..3 {
        let retention = Retention::new().remove_consumed(true);
        let log = Log::open(directory.path(), Options::new().retention(retention))?;
        let mut bank = log.consumer("bank")?;
        assert_eq!(log.append(record("till", 7))?, Offset(0));
        while let Next::Record(_) = bank.try_next()? {
            payments += 1;
            bank.commit()?;
        }
        log.enforce_retention()?;
        assert_eq!(log.lowest_offset(), Offset(1));
        log.close()?;
    }
    assert_eq!(payments, 1);
    let reader = Log::open_read_only(directory.path(), options())?;
    assert_eq!(last(reader.producer_last("till")?), Some((7, 0)));
    Log::open(directory.path(), options())?.remove()?;
    assert!(!directory.path().exists());
    Ok(())
}

type Removal = fn(&Log<FaultBackend>) -> Result<()>;

/// Each removes the record at offset 1.
const REMOVALS: [Removal; 5] = [
    |log| log.truncate_before(log.next_offset()),
    |log| log.enforce_retention_with(&Retention::new().bytes_max(1), None),
    |log| log.compact(&Compaction::new()).map(drop),
    |log| log.redact(Offset(1)).map(drop),
    |log| {
        let gap = proglog::Gap::of(Offset(0)..=Offset(1), proglog::GapCause::Redacted);
        log.apply_gaps(gap.as_slice()).map(drop)
    },
];

fn with_removable_batch(disk: &FaultBackend) -> Result<Log<FaultBackend>> {
    let log = Log::open_on(disk.clone(), small())?;
    log.append_batch(batch("a", &[1, 2]).map(|it| it.key("key")))?;
    for _ in 0..20 {
        log.append(NewRecord::new("later").key("key"))?;
    }
    Ok(log)
}

#[test]
fn a_run_that_uses_no_producer_removes_no_knowledge_of_them() -> Result<()> {
    for remove in REMOVALS {
        let disk = FaultBackend::new();
        let log = with_removable_batch(&disk)?;
        let (killed, older) = (disk.killed(), disk.killed());
        // Version 0.8.0 wrote no file.
        older.remove(FILE).unwrap();
        log.close()?;
        for disk in [disk, killed, older] {
            let log = Log::open_on(disk.clone(), small())?;
            remove(&log)?;
            assert!(log.read(Offset(1)).is_err());
            let log = Log::open_on(disk.power_cut(0), small())?;
            assert_eq!(log.append_batch(batch("a", &[1, 2]))?, offsets(0..2));
            assert_eq!(log.next_offset(), Offset(22));
        }
    }
    Ok(())
}

#[test]
fn a_log_of_0_8_0_remembers_a_producer_that_is_far_from_its_end() -> Result<()> {
    for (compress, remove) in [false, true]
        .into_iter()
        .flat_map(|it| REMOVALS.map(|remove| (it, remove)))
    {
        let (disk, options) = (FaultBackend::new(), small().compress(compress));
        let log = with_removable_batch(&disk)?;
        (0..200).try_for_each(|_| log.append(&[7; 1000]).map(drop))?;
        log.close()?;
        disk.remove(FILE).unwrap();
        let log = Log::open_on(disk.clone(), options.clone())?;
        remove(&log)?;
        assert!(log.read(Offset(1)).is_err());
        let log = Log::open_on(disk.power_cut(0), options)?;
        assert_eq!(log.append_batch(batch("a", &[1, 2]))?, offsets(0..2));
    }
    Ok(())
}

#[test]
fn gaps_in_a_log_of_0_8_0_keep_a_producer_behind_their_first_record() -> Result<()> {
    let disk = FaultBackend::new();
    let log = open(&disk)?;
    log.append("plain")?;
    log.append(record("a", 1))?;
    log.close()?;
    disk.remove(FILE).unwrap();
    let gap = proglog::Gap::of(Offset(0)..=Offset(1), proglog::GapCause::Redacted);
    assert_eq!(open(&disk)?.apply_gaps(gap.as_slice())?, 2);
    assert_eq!(open(&disk.killed())?.append(record("a", 1))?, Offset(1));
    Ok(())
}

#[test]
fn a_log_without_the_file_reads_only_the_older_records_that_it_removes() -> Result<()> {
    let (disk, operations) = watched(&MemoryBackend::new());
    let open = || Log::open_on(disk.clone(), options().segment_bytes_max(20_000));
    let append = |log: &Log<Hooked>| (0..100).try_for_each(|_| log.append(&[7; 1000]).map(drop));
    let log = open()?;
    append(&log)?;
    log.close()?;
    let log = open()?;
    append(&log)?;
    append(&log)?;
    costs(&operations);
    for offset in (0..300).step_by(10) {
        log.truncate_before(Offset(offset))?;
    }
    let (bytes, syncs) = costs(&operations);
    assert!(bytes < 150_000 && syncs == 0, "{bytes} {syncs}");
    Ok(())
}

#[test]
fn a_failed_read_hides_no_producer_of_a_log_of_0_8_0() -> Result<()> {
    // The producer is in 20.store.
    for bad in ["0.", "20.", "40.", ""] {
        for fails_to_open in [false, true] {
            let disk = FaultBackend::new();
            write_as_0_8_0(disk.clone())?;
            let log = Log::open_on(disk.clone(), segments_of(20))?;
            disk.fail_burst(0, u64::MAX, bad, fails_to_open);
            for _ in 0..5 {
                log.truncate_before(Offset(60)).unwrap_err();
                let limit = Retention::new().bytes_max(1);
                log.enforce_retention_with(&limit, None).unwrap_err();
            }
            assert_eq!(log.lowest_offset(), Offset(0), "{bad}");
            disk.heal();
            log.truncate_before(Offset(60))?;
            let log = Log::open_on(disk.killed(), segments_of(20))?;
            assert_eq!(log.append(record("a", 1))?, Offset(20), "{bad}");
        }
    }
    Ok(())
}

/// Segments of 20 records, of which a few fit.
fn limited() -> Options {
    segments_of(20).retention(Retention::new().bytes_max(64 << 10))
}

#[test]
#[cfg(target_os = "linux")]
fn no_removal_gives_up_a_producer_for_a_lack_of_file_descriptors() -> Result<()> {
    let (files, fails) = (MemoryBackend::new(), Arc::new(AtomicBool::new(false)));
    let failing = Arc::clone(&fails);
    let mut disk = Hooked::new(files, |_, _, _| ())
        .failing(move |_, file| file == "20.store" && failing.load(Relaxed));
    disk.error = || rustix::io::Errno::MFILE.into();
    write_as_0_8_0(disk.clone())?;
    let log = Log::open_on(disk, limited())?;
    fails.store(true, Relaxed);
    assert!((0..3).all(|_| log.truncate_before(Offset(60)).is_err()));
    (0..1000).for_each(|_| drop(log.append(&[7; 100])));
    fails.store(false, Relaxed);
    log.truncate_before(Offset(60))?;
    assert_eq!(log.append(record("a", 1))?, Offset(20));
    Ok(())
}

#[test]
fn a_size_limit_that_passes_unreadable_records_refuses_producers_until_a_repair() -> Result<()> {
    let disk = FaultBackend::new();
    write_as_0_8_0(disk.clone())?;
    let log = Log::open_on(disk.clone(), limited())?;
    disk.fail_burst(0, u64::MAX, "20.", false);
    // Without threads, appends report the failed removals until the limit has no room left.
    (0..1000).for_each(|_| drop(log.append(&[7; 100])));
    (0..100).try_for_each(|_| log.append(&[7; 100]).map(drop))?;
    disk.heal();
    let next = log.next_offset();
    assert!(log.lowest_offset() > Offset(500));
    let killed = open(&disk.killed())?;
    for log in [killed, log] {
        let refused = log.append(record("a", 1)).unwrap_err();
        assert!(refused.to_string().contains("repair the log"), "{refused}");
        assert!(!log.verify()?.is_sound());
        log.close()?;
    }
    assert_eq!(Log::repair_on(disk.clone(), limited())?.files, [FILE]);
    assert_eq!(open(&disk)?.append(record("a", 1))?, next);
    Ok(())
}

#[test]
fn a_kill_before_the_removal_of_unreadable_records_does_not_stop_it() -> Result<()> {
    let disk = FaultBackend::new();
    write_as_0_8_0(disk.clone())?;
    disk.open(FILE, Access::Create).unwrap();
    disk.fail_reads("20.store", 0..1);
    let log = Log::open_on(disk, limited())?;
    log.truncate_before(Offset(60))?;
    log.append(record("a", 1)).unwrap_err();
    Ok(())
}

#[test]
fn a_size_limit_waits_for_a_log_of_0_8_0_that_shows_a_producer() -> Result<()> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), segments_of(20))?;
    log.append(record("a", 1))?;
    (0..100).try_for_each(|_| log.append(&[7; 1000]).map(drop))?;
    log.close()?;
    disk.remove(FILE).unwrap();
    disk.fail_reads("0.store", 10_000..10_001);
    let log = Log::open_on(disk.clone(), limited())?;
    (0..1000).for_each(|_| drop(log.append(&[7; 100])));
    assert_eq!((log.lowest_offset(), disk.get(FILE)), (Offset(0), None));
    Ok(())
}

#[test]
fn a_size_limit_waits_for_unreadable_records_of_a_log_with_producers() -> Result<()> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), segments_of(20).segment_bytes_max(20_000))?;
    log.append(record("a", 1))?;
    fill(&log, 100)?;
    let disk = disk.killed();
    let log = Log::open_on(disk.clone(), limited())?;
    disk.fail_burst(0, u64::MAX, "0.", false);
    (0..1000).for_each(|_| drop(log.append(&[7; 100])));
    assert_eq!(log.lowest_offset(), Offset(0));
    disk.heal();
    log.enforce_retention()?;
    assert!(log.lowest_offset() > Offset(0));
    assert_eq!(open(&disk.killed())?.append(record("a", 1))?, Offset(0));
    Ok(())
}

#[test]
fn no_removal_replaces_a_file_that_it_cannot_read() -> Result<()> {
    for remove in REMOVALS {
        let disk = FaultBackend::new();
        with_removable_batch(&disk)?.close()?;
        disk.fail_burst(0, u64::MAX, FILE, false);
        let log = Log::open_on(disk.clone(), small())?;
        // A compaction reports the failure in its result.
        (0..5).for_each(|_| drop(remove(&log)));
        log.read(Offset(1))?;
        disk.heal();
        remove(&log)?;
        assert_eq!(log.append_batch(batch("a", &[1, 2]))?, offsets(0..2));
    }
    Ok(())
}

/// Writes segments of 20 records without the file. Only the record 20 has a producer.
fn write_as_0_8_0(disk: impl Backend + Clone) -> Result<()> {
    let log = Log::open_on(disk.clone(), segments_of(20))?;
    fill(&log, 20)?;
    log.append(record("a", 1))?;
    fill(&log, 100)?;
    log.close()?;
    disk.remove(FILE).unwrap();
    Ok(())
}

#[test]
fn copied_frames_bring_their_producers() -> Result<()> {
    let (original, disk) = (
        with_removable_batch(&FaultBackend::new())?,
        FaultBackend::new(),
    );
    open(&disk)?.append_frames(original.read_batch(Offset(0), 1 << 20)?)?;
    let log = open(&disk)?;
    log.append_batch(vec![""; 100])?;
    log.close()?;
    let log = open(&disk)?;
    log.truncate_before(log.next_offset())?;
    assert_eq!(
        last(open(&disk.killed())?.producer_last("a")?),
        Some((2, 1))
    );
    Ok(())
}

#[test]
fn a_repair_forgets_no_producer() -> Result<()> {
    let disk = FaultBackend::new();
    with_removable_batch(&disk)?.close()?;
    let store = disk.open("0.store", Access::Write).unwrap();
    store.write_at(&[0xff], 12).unwrap();
    assert_eq!(Log::repair_on(disk.clone(), small())?.offsets_lost(), 1);
    assert_eq!(
        open(&disk)?.append_batch(batch("a", &[1, 2]))?,
        offsets(0..2)
    );
    Ok(())
}

#[test]
fn only_the_records_after_the_last_store_are_searched() -> Result<()> {
    let (files, value) = (MemoryBackend::new(), [7; 1000]);
    let options = options().segment_bytes_max(20_000);
    let append = |log: &Log<Hooked>| (0..100).try_for_each(|_| log.append(&value).map(drop));
    let (disk, operations) = watched(&files);
    let log = Log::open_on(disk.clone(), options.clone())?;
    log.append(record("a", 1))?;
    append(&log)?;
    log.close()?;
    assert_eq!(costs(&operations).1, 2);

    // A run without producers reads nothing, and stores once for all its removals, and once at its close.
    let log = Log::open_on(disk.clone(), options.clone())?;
    costs(&operations);
    append(&log)?;
    for offset in (0..190).step_by(10) {
        log.truncate_before(Offset(offset))?;
    }
    append(&log)?;
    log.close()?;
    let (bytes, syncs) = costs(&operations);
    assert!(bytes < 10_000 && syncs == 2, "{bytes} {syncs}");

    let log = Log::open_on(disk, options)?;
    costs(&operations);
    assert_eq!(log.append(record("a", 1))?, Offset(0));
    log.close()?;
    let (bytes, syncs) = costs(&operations);
    assert!(bytes < 3000 && syncs == 0, "{bytes} {syncs}");
    Ok(())
}

#[test]
fn a_long_run_stores_the_table_so_that_a_kill_costs_no_long_search() -> Result<()> {
    let files = MemoryBackend::new();
    let options = options().index_bytes_max(12 * 120_000);
    let log = Log::open_on(files.clone(), options.clone())?;
    log.append(record("a", 1))?;
    for _ in 0..11 {
        log.append_batch(vec![""; 111_111])?;
    }
    let (killed, operations) = watched(&copy_of(&files));
    let log = Log::open_on(killed, options)?;
    costs(&operations);
    assert_eq!(log.append(record("a", 1))?, Offset(0));
    let all: u64 = log.segments().iter().map(|it| it.store_bytes).sum();
    assert!((costs(&operations).0 as u64) < all / 2);
    Ok(())
}

#[test]
fn a_log_without_producers_has_no_file() -> Result<()> {
    let files = MemoryBackend::new();
    let (disk, operations) = watched(&files);
    for _ in 0..2 {
        let log = Log::open_on(disk.clone(), small())?;
        assert_eq!(log.producer_last("a")?, None);
        for _ in 0..30 {
            log.append(NewRecord::new("value").key("key"))?;
        }
        log.compact(&Compaction::new())?;
        log.redact(log.append("secret")?)?;
        log.truncate_after(Offset(log.next_offset().0 - 3))?;
        log.truncate_before(log.next_offset())?;
        log.close()?;
    }
    let operations = operations.lock().unwrap();
    assert!(!(operations.iter()).any(|it| it.1.starts_with(FILE) && it.0 != "open to read"));
    assert_eq!(files.get(FILE), None);
    Ok(())
}

#[test]
fn a_stream_leaves_its_producers_to_the_server() -> Result<()> {
    let disk = FaultBackend::new();
    disk.open("stream.json", Access::Create).unwrap();
    let log = with_removable_batch(&disk)?;
    log.truncate_before(log.next_offset())?;
    log.close()?;
    assert_eq!(disk.get(FILE), None);
    Ok(())
}

#[test]
fn a_truncation_brings_back_the_batches_that_were_displaced() -> Result<()> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), small())?;
    log.append(record("gone", 1))?;
    log.truncate_before(Offset(1))?;
    for sequence in 1..=40 {
        log.append(record("a", sequence))?;
    }
    log.close()?;
    let log = Log::open_on(disk.clone(), small())?;
    log.truncate_after(Offset(5))?;
    // Nothing but the file can tell that these offsets are no longer the producer's.
    log.skip_to_because(Offset(50), proglog::GapCause::Compacted)?;
    for log in [open(&disk.power_cut(0))?, log] {
        assert_eq!(last(log.producer_last("gone")?), Some((1, 0)));
        assert_eq!(log.append(record("a", 2))?, Offset(2));
        assert_eq!(log.append(record("a", 6))?, Offset(50));
    }
    Ok(())
}

#[test]
fn changes_by_a_program_that_ignores_the_file_give_no_wrong_answer() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), small())?;
    log.append(record("gone", 1))?;
    log.truncate_before(Offset(1))?;
    for sequence in 1..=5 {
        log.append(record("a", sequence))?;
    }
    log.append_batch(["x"; 3])?;
    log.close()?;
    // The last offset that stays, and how many records follow the one of `b`.
    for (kept, more) in (0..=8).flat_map(|kept| (0..9).map(move |more| (kept, more))) {
        let files = copy_of(&files);
        unaware(&files, |log| {
            log.truncate_after(Offset(kept))?;
            log.append(record("b", 1))?;
            (0..more).try_for_each(|_| log.append("y").map(drop))
        })?;
        let reader = Log::open_read_only_on(files.clone(), small())?;
        for log in [reader, Log::open_on(copy_of(&files), small())?] {
            let of_a = (kept > 0).then_some((kept.min(5), kept.min(5)));
            assert_eq!(last(log.producer_last("a")?), of_a, "{kept} {more}");
            assert_eq!(last(log.producer_last("b")?), Some((1, kept + 1)));
            assert_eq!(last(log.producer_last("gone")?), Some((1, 0)));
        }
    }
    for records in [0, 20] {
        let files = copy_of(&files);
        unaware(&files, |log| {
            log.reset()?;
            (0..records).try_for_each(|_| log.append("y").map(drop))
        })?;
        let log = Log::open_on(files, small())?;
        assert_eq!(log.append(record("gone", 1))?, Offset(records));
        assert_eq!(log.producer_last("a")?, None);
    }
    Ok(())
}

#[test]
fn the_batches_of_a_lost_end_are_forgotten_before_their_offsets_are_used_again() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), small())?;
    log.append(record("a", 1))?;
    let shorter = copy_of(&files);
    log.append(record("a", 2))?;
    log.close()?;
    shorter.insert(FILE, files.get(FILE).unwrap());
    let log = Log::open_on(shorter.clone(), small())?;
    log.skip_to_because(Offset(2), proglog::GapCause::Compacted)?;
    let log = Log::open_on(copy_of(&shorter), small())?;
    assert_eq!(log.append(record("a", 1))?, Offset(0));
    assert_eq!(log.append(record("a", 2))?, Offset(2));
    Ok(())
}

#[test]
fn a_failed_read_of_the_file_changes_nothing() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), small())?;
    log.append(record("a", 1))?;
    log.truncate_before(Offset(1))?;
    log.append_batch(["x"; 2])?;
    log.close()?;
    let (stored, is_failing) = (files.get(FILE), Arc::new(AtomicBool::new(true)));
    let fails = Arc::clone(&is_failing);
    let disk = Hooked::new(files.clone(), |_, _, _| ())
        .failing(move |operation, name| operation == "read" && name == FILE && fails.load(Relaxed));
    let log = Log::open_on(disk, small())?;
    log.append("without a producer")?;
    for refused in [
        log.append(record("a", 1)).map(drop),
        log.truncate_before(log.next_offset()),
        log.truncate_after(Offset(1)),
    ] {
        assert!(matches!(refused, Err(Error::Io { .. })), "{refused:?}");
    }
    assert_eq!(files.get(FILE), stored);
    is_failing.store(false, Relaxed);
    assert_eq!(log.append(record("a", 1))?, Offset(0));
    Ok(())
}

#[test]
fn an_unreadable_record_is_not_taken_for_one_without_a_producer() -> Result<()> {
    for compress in [false, true] {
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), small().compress(compress))?;
        log.append(record("a", 1))?;
        for _ in 0..20 {
            log.append("later")?;
        }
        let (disk, healthy) = (disk.killed(), disk.killed());
        disk.fail_reads("0.store", 0..1);
        let log = Log::open_on(disk.clone(), small())?;
        log.append(record("a", 1)).unwrap_err();
        log.truncate_before(log.next_offset()).unwrap_err();
        log.close()?;
        assert_eq!(disk.get(FILE), healthy.get(FILE), "{compress}");
    }
    Ok(())
}

#[test]
fn a_damaged_file_is_rebuilt_if_the_log_has_all_records_and_otherwise_reported() -> Result<()> {
    for remove in [None, Some(REMOVALS[0]), Some(REMOVALS[2])] {
        let disk = FaultBackend::new();
        let log = with_removable_batch(&disk)?;
        remove.map_or(Ok(()), |remove| remove(&log))?;
        log.close()?;
        let stored = disk.get(FILE).unwrap();
        let flipped = (0..stored.len()).map(|at| {
            let mut flipped = stored.clone();
            flipped[at] ^= 1;
            flipped
        });
        let cut = (0..stored.len()).map(|bytes| stored[..bytes].to_vec());
        for damaged in flipped.chain(cut).chain([vec![0; stored.len()]]) {
            let disk = disk.killed();
            let file = disk.open(FILE, Access::Write).unwrap();
            file.set_len(0).unwrap();
            file.write_at(&damaged, 0).unwrap();
            let log = open(&disk)?;
            let retried = log.append_batch(batch("a", &[1, 2]));
            if remove.is_none() {
                assert_eq!(retried?, offsets(0..2));
                log.close()?;
                assert_eq!(disk.get(FILE).as_ref(), Some(&stored));
                continue;
            }
            assert!(retried.unwrap_err().to_string().contains("repair"));
            log.truncate_before(log.append("without a producer")?.next())?;
            log.close()?;
            assert_eq!(disk.get(FILE), Some(damaged));
            assert!(!open(&disk)?.verify()?.is_sound());
            Log::repair_on(disk.clone(), small())?;
            let log = open(&disk)?;
            assert!(log.verify()?.is_sound());
            assert_eq!(log.append(record("a", 3))?, Offset(23));
        }
    }
    Ok(())
}

#[test]
fn a_full_disk_refuses_neither_a_removal_nor_a_close() -> Result<()> {
    let disk = FaultBackend::new();
    let log = with_removable_batch(&disk)?;
    disk.fail(disk.operations(), Fault::Full);
    log.truncate_before(Offset(10))?;
    assert!(log.lowest_offset() > Offset(1));
    assert_eq!(log.append_batch(batch("a", &[1, 2]))?, offsets(0..2));
    disk.heal();
    log.close()?;
    let log = Log::open_on(disk.clone(), small())?;
    log.append(record("b", 1))?;
    disk.fail(disk.operations(), Fault::Full);
    log.close()?;
    let log = open(&disk.killed())?;
    assert_eq!(last(log.producer_last("a")?), Some((2, 1)));
    assert_eq!(last(log.producer_last("b")?), Some((1, 22)));
    Ok(())
}

#[test]
fn shipping_replaces_the_last_records_of_a_destination_if_damage_takes_them() -> Result<()> {
    for is_repaired in [false, true] {
        let (outbox, disk) = (open(&FaultBackend::new())?, FaultBackend::new());
        let destination = open(&disk)?;
        outbox.append("first")?;
        outbox.append("second")?;
        outbox.ship_to(&destination)?;
        let place = destination.locate(Offset(1))?;
        destination.append("of no one")?;
        destination.close()?;
        let store = disk.open("0.store", Access::Write).unwrap();
        store.write_at(&[0xff], place.position + 12).unwrap();
        if is_repaired {
            Log::repair_on(disk.clone(), options())?;
        }
        let destination = open(&disk)?;
        outbox.append("third")?;
        let lost = outbox.ship_to(&destination);
        assert!(matches!(lost, Err(Error::DestinationLost { .. })));
        outbox.ship_to(&destination)?;
        let values = destination.scan(..).flatten().map(|it| it.value().to_vec());
        let expected = ["first", "of no one", "second", "third"];
        assert_eq!(Vec::from_iter(values), expected.map(Vec::from));
    }
    Ok(())
}

#[test]
fn a_removal_gets_past_a_bad_sector_after_a_repair() -> Result<()> {
    for bad in ["20.store", "60.store", "proglog.producers"] {
        let options = segments_of(20).segment_bytes_max(20_000);
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), options.clone())?;
        log.append(NewRecord::new("pay").producer("till", 1))?;
        (1..100).try_for_each(|_| log.append(&[7; 500]).map(drop))?;
        let disk = disk.killed();
        disk.fail_reads(bad, 0..1);
        let log = Log::open_on(disk.clone(), options.clone())?;
        assert!(!log.verify()?.is_sound(), "{bad}");
        for _ in 0..5 {
            let refused = log.truncate_before(Offset(40)).unwrap_err();
            assert!(refused.to_string().contains("repair the log"), "{refused}");
        }
        log.close()?;
        if bad == FILE {
            // As the error advises.
            Log::repair_on(disk.clone(), options.clone()).unwrap_err();
            disk.remove(FILE).unwrap();
        }
        Log::repair_on(disk.clone(), options.clone())?;
        let log = Log::open_on(disk, options)?;
        log.truncate_before(Offset(40))?;
        assert_eq!(log.lowest_offset(), Offset(40), "{bad}");
        let retry = NewRecord::new("pay").producer("till", 1);
        assert_eq!(log.append(retry)?, Offset(0), "{bad}");
    }
    Ok(())
}

#[test]
fn a_removal_on_a_full_disk_keeps_the_producers_of_the_file() -> Result<()> {
    let (disk, options) = (FaultBackend::new(), segments_of(20));
    let pay = || NewRecord::new("pay").producer("till", 1);
    let log = Log::open_on(disk.clone(), options.clone())?;
    log.truncate_before(log.append(pay())?.next())?;
    fill(&log, 60)?;
    disk.fail(disk.operations(), Fault::Full);
    log.truncate_before(Offset(30))?;
    log.close()?;
    disk.heal();
    assert_eq!(Log::open_on(disk, options)?.append(pay())?, Offset(0));
    Ok(())
}

#[test]
fn the_file_keeps_no_checksum_of_a_redacted_record() -> Result<()> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), Options::new())?;
    log.append(NewRecord::new("pay").producer("till", 1))?;
    let secret = log.read(log.append("pin 1234")?)?;
    assert!(!log.redact(secret.offset())?);
    let checksum = secret.frame().last_chunk::<8>().unwrap();
    for name in disk.list().unwrap() {
        let contents = disk.get(&name).unwrap();
        assert!(!contents.array_windows().any(|it| it == checksum), "{name}");
    }
    Ok(())
}
