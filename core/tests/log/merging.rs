//! A compaction merges the gaps of neighbouring segments. `tests/crash/merging.rs` interrupts that.

use std::time::Duration;

use proglog::{
    Clock, Durability, Error, GapCause, Log, NewRecord, Offset, Options, Result, Retention,
    maintain::Compaction,
    storage::{Backend, MemoryBackend},
    testing::{Fault, FaultBackend},
};
use tempfile::tempdir;

/// The offsets of a segment.
const OFFSETS: u64 = 400;

fn options() -> Options {
    let options = Options::new().index_bytes_max(OFFSETS * 12);
    options.durability(Durability::Written)
}

/// Fills a segment for each item, whose record at that place has no key. A later record replaces all others.
fn fill<B: Backend>(log: &Log<B>, kept: &[Option<u64>]) -> Result<()> {
    for &kept in kept {
        let key = |n| if kept == Some(n) { "" } else { "key" };
        log.append_batch((0..OFFSETS).map(|n| NewRecord::new("value").key(key(n))))?;
    }
    log.append(NewRecord::new("last").key("key")).map(drop)
}

fn merged(files: &MemoryBackend, kept: &[Option<u64>]) -> Result<Log<MemoryBackend>> {
    let log = Log::open_on(files.clone(), options())?;
    fill(&log, kept)?;
    log.compact(&Compaction::new())?;
    Ok(log)
}

fn bases<B: Backend>(log: &Log<B>) -> Vec<u64> {
    log.segments().iter().map(|it| it.base.0).collect()
}

fn offsets<B: Backend>(log: &Log<B>) -> Vec<u64> {
    log.scan(..).map(|it| it.unwrap().offset().0).collect()
}

#[test]
fn only_segments_with_records_keep_files_and_entries() -> Result<()> {
    let files = MemoryBackend::new();
    let log = merged(&files, &[None, None, Some(5), None, Some(390), None])?;
    assert_eq!(offsets(&log), [805, 1990, 2400]);
    assert_eq!(bases(&log), [0, 800, 1989, 2399, 2400]);
    let entries = |base| files.get(&format!("{base}.index")).unwrap().len() / 12;
    assert_eq!([0, 800, 1989, 2399].map(entries), [0, 6, 11, 1]);
    let gaps = log.verify()?.segments.into_iter().map(|it| it.gaps);
    assert_eq!(gaps.map(|it| it.compacted).sum::<u64>(), 2398);
    Ok(())
}

#[test]
fn a_size_limit_keeps_the_only_record_of_a_key_beside_compaction() -> Result<()> {
    for (compress, lasting_every) in [(false, 1000), (false, 3), (true, 3)] {
        let limited = Options::new().retention(Retention::new().bytes_max(1 << 20));
        let log = Log::open_on(MemoryBackend::new(), limited.compress(compress))?;
        let mut lasting = Vec::new();
        for round in 0..120 {
            if round % lasting_every == 0 {
                lasting.push(log.append(NewRecord::new("A-17").key(&format!("serial {round}")))?);
            }
            log.append_batch(vec![NewRecord::new("21.5").key("kitchen"); 1000])?;
            log.compact(&Compaction::new())?;
            log.enforce_retention()?;
        }
        for offset in lasting {
            assert_eq!(log.read(offset)?.value(), b"A-17");
        }
    }
    Ok(())
}

#[test]
fn a_merged_gap_can_be_truncated_at_both_ends() -> Result<()> {
    for at in [0, 1, 399, 400, 401, 1198, 1199, 1588, 1589, 1590] {
        let (files, kept) = (MemoryBackend::new(), [Some(0), None, None, Some(390)]);
        let log = merged(&files, &kept)?;
        log.truncate_after(Offset(at))?;
        assert_eq!(log.append("next")?, Offset(at + 1));
        log.close()?;
        let log = Log::open_on(files, options())?;
        let left = [0, 1590].into_iter().filter(|&it| it <= at);
        assert_eq!(offsets(&log), Vec::from_iter(left.chain([at + 1])));
        assert!(log.verify()?.is_sound());

        let log = merged(&MemoryBackend::new(), &kept)?;
        log.truncate_before(Offset(at))?;
        assert!(log.lowest_offset() <= Offset(at));
        let first = log.scan(Offset(at)..).next().unwrap()?.offset();
        assert_eq!(first.0, if at == 0 { 0 } else { 1590 });
    }
    Ok(())
}

#[test]
fn a_consumer_inside_a_merged_gap_misses_nothing_when_older_records_expire() -> Result<()> {
    let log = Log::open_on(MemoryBackend::new(), options().clock(Clock::NONE))?;
    let at = |ms, key| {
        NewRecord::new("value")
            .key(key)
            .timestamp_ms(ms)
            .appended_ms(ms)
    };
    log.append_batch((0..OFFSETS).map(|_| at(1000, "")))?;
    let mut consumer = log.consumer("reader")?;
    consumer.seek(Offset(OFFSETS));
    for _ in 0..3 {
        log.append_batch((0..OFFSETS).map(|_| at(9000, "key")))?;
    }
    let last = log.append(at(9000, "key"))?;
    log.compact(&Compaction::new())?;
    let retention = Retention::new().age_max(Duration::from_secs(5));
    for _ in 0..2 {
        log.enforce_retention_with(&retention, Some(9000))?;
        assert_eq!(log.lowest_offset(), Offset(OFFSETS));
    }
    let found = consumer.try_next()?;
    assert!(matches!(found, proglog::Next::Record(it) if it.offset() == last));
    Ok(())
}

#[test]
fn a_reader_finds_a_gap_that_has_moved_to_a_segment_which_it_has_open() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options())?;
    fill(&log, &[Some(0), Some(1)])?;
    log.sync()?;
    let reader = Log::open_read_only_on(files, options())?;
    reader.read(Offset(401))?;
    log.compact(&Compaction::new())?;
    assert_eq!(bases(&log), bases(&reader));
    let found = reader.read(Offset(200));
    let is_compacted = |it| it == GapCause::Compacted;
    assert!(
        matches!(found, Err(Error::Gap { cause, .. }) if is_compacted(cause)),
        "{found:?}"
    );
    Ok(())
}

#[test]
fn snapshots_and_readers_beside_merges_have_every_lasting_record() -> Result<()> {
    let root = tempdir().unwrap();
    let directory = root.path().join("log");
    let log = Log::open(&directory, options())?;
    let check = |log: &Log| {
        assert_eq!(log.lowest_offset(), Offset(0));
        let lasting = log
            .scan(..)
            .map(Result::unwrap)
            .filter(|it| it.key().is_none());
        assert!(
            lasting
                .zip(0..)
                .all(|(it, n)| it.value() == format!("{n}").as_bytes())
        );
        assert!(log.verify().unwrap().is_sound());
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..12 {
                log.append(&format!("{round}"))?;
                fill(&log, &[None; 4])?;
                log.compact(&Compaction::new())?;
            }
            Ok(())
        });
        for copy in (0..).map(|n| root.path().join(n.to_string())) {
            let is_last = writer.is_finished();
            check(&Log::open_read_only(&directory, options())?);
            log.snapshot(&copy)?;
            check(&Log::open_read_only(&copy, options())?);
            // Segments that a snapshot shares are not merged.
            std::fs::remove_dir_all(&copy).unwrap();
            if is_last {
                break;
            }
        }
        writer.join().unwrap()
    })
}

#[test]
fn a_size_limit_ends_on_a_full_disk_if_the_log_begins_in_a_merged_gap() -> Result<()> {
    let (disk, options) = (FaultBackend::new(), Options::new().segment_bytes_max(2000));
    let log = Log::open_on(disk.clone(), options.clone())?;
    log.append(NewRecord::new("first").key("a"))?;
    (0..60).try_for_each(|_| log.append(NewRecord::new(&[7; 200]).key("k")).map(drop))?;
    (0..600).try_for_each(|_| log.append(&[7; 200]).map(drop))?;
    log.compact(&Compaction::new())?;
    log.truncate_before(Offset(9))?;
    log.close()?;
    let log = Log::open_on(disk.clone(), options.compress(true))?;
    disk.fail(disk.operations(), Fault::Full);
    log.enforce_retention_with(&Retention::new().bytes_max(30_000), None)?;
    assert!(log.lowest_offset() > Offset(61));
    Ok(())
}
