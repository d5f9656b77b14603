//! Compressed segments under damage and faults. `tests/tests/suites/compression.rs` compares them with plain ones.

use std::collections::BTreeMap;

use proglog::{
    Clock, Damaged, Error, GapCause, Log, NewRecord, Offset, Options, Result,
    embed::Compressed,
    format::FORMAT_FILE,
    maintain::Compaction,
    report::IndexState,
    storage::{Backend, MemoryBackend},
    testing::{Fault, FaultBackend},
};
use xxhash_rust::xxh3::xxh3_64;

type Files = BTreeMap<String, Vec<u8>>;

fn options() -> Options {
    Options::new().clock(Clock::NONE)
}

fn value(n: u64) -> String {
    format!("reading {n}: {}", "21.5 °C, ".repeat(100))
}

/// Fills the first segment with `records` records of about 1 KiB, and seals it.
fn fill<B: Backend>(files: B, records: u64) -> Result<Log<B>> {
    let log = Log::open_on(files, options())?;
    log.append_batch(&Vec::from_iter((0..records).map(value)))?;
    log.roll()?;
    Ok(log)
}

fn compressed(records: u64) -> Result<Files> {
    let files = MemoryBackend::new();
    assert!(fill(files.clone(), records)?.compress_segment(Offset(0))?);
    Ok(contents(&files))
}

fn contents(files: &MemoryBackend) -> Files {
    let content = |name: String| (name.clone(), files.get(&name).unwrap());
    files.list().unwrap().into_iter().map(content).collect()
}

fn changed(files: &Files, name: &str, change: impl FnOnce(&mut Vec<u8>)) -> MemoryBackend {
    let (mut files, backend) = (files.clone(), MemoryBackend::new());
    change(files.get_mut(name).unwrap());
    (files.into_iter()).for_each(|(name, bytes)| backend.insert(name, bytes));
    backend
}

fn is_compressed(files: &impl Backend, base: u64) -> bool {
    Compressed::open(files, Offset(base)).unwrap().is_some()
}

/// Returns the offsets that cannot be read. Checks that all others have their values, and that `verify` agrees.
fn lost<B: Backend>(log: &Log<B>) -> Result<Vec<u64>> {
    let mut lost = Vec::new();
    for (n, record) in (0..).zip(log.scan(..)) {
        match record {
            Ok(record) => assert_eq!(record.value(), value(n).as_bytes()),
            Err(Error::Corrupt { .. }) => lost.push(n),
            Err(e) => return Err(e),
        }
    }
    let report = log.verify()?;
    let reported = report.damage().flat_map(|it| it.first.0..=it.last.0);
    assert_eq!(lost, Vec::from_iter(reported));
    Ok(lost)
}

#[test]
fn any_damaged_byte_costs_at_most_one_block() -> Result<()> {
    let (files, mut losses) = (compressed(150)?, 0);
    for (name, bytes) in &files {
        for at in 0..bytes.len() {
            let flip = |it: &mut Vec<u8>| it[at] ^= [0xff, 1 << (at % 8)][at / 8 % 2];
            let log = Log::open_on(changed(&files, name, flip), options())?;
            let lost = lost(&log)?;
            assert!(lost.len() <= 64, "byte {at} of {name}: {lost:?}");
            assert!(lost.is_empty() || name == "0.store");
            assert_eq!(log.next_offset(), Offset(150));
            losses += usize::from(!lost.is_empty());
        }
    }
    assert!(losses > files["0.store"].len() / 2);
    Ok(())
}

#[test]
fn a_damaged_table_is_reported_and_mended() -> Result<()> {
    let files = compressed(150)?;
    type Damage = fn(&mut Vec<u8>);
    let damages: [(&str, Damage); 5] = [
        ("0.store", |it| it[..8].fill(0)),
        ("0.store", |it| it.truncate(it.len() - 20)),
        ("0.store", |it| it.extend([0; 100])),
        ("0.index", |it| it.fill(0)),
        ("0.index", Vec::clear),
    ];
    for (name, damage) in damages {
        for repairs in [true, false] {
            let damaged = changed(&files, name, damage);
            let log = Log::open_read_only_on(damaged.clone(), options())?;
            assert_eq!(lost(&log)?, []);
            let state = [IndexState::Disagrees, IndexState::Needed][usize::from(name == "0.store")];
            assert_eq!(log.verify()?.segments[0].index, state);
            match repairs {
                true => assert!(Log::repair_on(damaged.clone(), options())?.is_empty()),
                false => Log::open_on(damaged.clone(), options().compress(true))?.close()?,
            }
            let log = Log::open_read_only_on(damaged.clone(), options())?;
            assert_eq!(log.verify()?.segments[0].index, IndexState::Sound);
            assert!(lost(&log)?.is_empty() && is_compressed(&damaged, 0));
        }
    }
    Ok(())
}

#[test]
fn a_store_needs_no_index_and_its_lost_end_keeps_its_offsets() -> Result<()> {
    let files = compressed(150)?;
    let alone = changed(&files, "0.index", |_| ());
    alone.remove("0.index").unwrap();
    assert_eq!(lost(&Log::open_on(alone.clone(), options())?)?, []);
    assert!(contents(&alone) == files, "a writer restores the index");
    for kept in [0, 4, files["0.store"].len() / 2] {
        let cut = changed(&files, "0.store", |it| it.truncate(kept));
        let log = Log::open_on(cut, options())?;
        assert_eq!(lost(&log)?.last(), Some(&149));
        assert_eq!(log.append("next")?, Offset(150));
    }
    Ok(())
}

#[test]
fn a_plain_store_from_a_backup_replaces_a_compressed_one() -> Result<()> {
    let plain = MemoryBackend::new();
    fill(plain.clone(), 150)?.close()?;
    let restore = |it: &mut Vec<u8>| *it = plain.get("0.store").unwrap();
    let log = Log::open_on(changed(&compressed(150)?, "0.store", restore), options())?;
    assert_eq!((lost(&log)?, log.next_offset()), (vec![], Offset(150)));
    Ok(())
}

#[test]
fn a_repair_keeps_the_damaged_block_and_the_segment_stays_compressed() -> Result<()> {
    let files = changed(&compressed(150)?, "0.store", |it| it[60] ^= 1);
    let block = files.get("0.store").unwrap()[8..100].to_vec();
    let log = Log::open_on(files.clone(), options())?;
    let lost = lost(&log)?;
    assert!(matches!(
        log.read(Offset(5)),
        Err(Error::Corrupt {
            reason: Damaged::Checksum,
            ..
        })
    ));
    assert!(matches!(
        log.decompress(&|_, _| ()),
        Err(Error::Corrupt { .. })
    ));
    assert!(matches!(
        log.truncate_after(Offset(100)),
        Err(Error::Corrupt { .. })
    ));
    log.close()?;

    let repair = Log::repair_on(files.clone(), options())?;
    assert_eq!(repair.offsets_lost(), lost.len() as u64);
    assert!(files.get("0.store.damaged-1").unwrap()[8..].starts_with(&block));
    let log = Log::open_on(files.clone(), options())?;
    assert!(log.verify()?.is_sound() && is_compressed(&files, 0));
    assert_eq!(log.scan(..).flatten().count() + lost.len(), 150);
    assert!(log.redact(Offset(149))?, "no one can search the kept block");
    Ok(())
}

#[test]
fn a_truncation_removes_a_damaged_block() -> Result<()> {
    let files = changed(&compressed(150)?, "0.store", |it| {
        *it.iter_mut().nth_back(120).unwrap() ^= 1
    });
    let log = Log::open_on(files, options())?;
    let first = lost(&log)?[0];
    log.truncate_after(Offset(first - 1))?;
    assert_eq!(log.append(&value(first))?, Offset(first));
    assert_eq!(lost(&log)?, []);
    Ok(())
}

#[test]
fn a_truncation_at_the_end_of_a_damaged_segment_leaves_it_compressed() -> Result<()> {
    let files = changed(&compressed(150)?, "0.store", |it| it[60] ^= 1);
    let log = Log::open_on(files.clone(), options())?;
    log.append("removed")?;
    log.truncate_after(Offset(149))?;
    assert_eq!(log.append(&value(150))?, Offset(150));
    assert!(lost(&log)?.len() <= 64 && is_compressed(&files, 0));
    Ok(())
}

#[test]
fn a_bad_sector_costs_its_blocks() -> Result<()> {
    let disk = FaultBackend::new();
    fill(disk.clone(), 3000)?.compress_segment(Offset(0))?;
    disk.fail_reads("0.store", 0..1);
    let lost = lost(&Log::open_on(disk, options())?)?;
    assert!(lost.first() == Some(&0) && lost.len() < 1000, "{lost:?}");
    Ok(())
}

#[test]
fn a_damaged_part_of_a_large_record_without_a_checksum_is_noticed() -> Result<()> {
    // A record of the Go book's program, with a value of 2^18 bytes.
    let record = [&[0x0a, 0x80, 0x80, 0x10][..], &vec![0xff; 1 << 18]].concat();
    let files = MemoryBackend::new();
    files.insert(
        "0.store",
        [&(record.len() as u64).to_be_bytes()[..], &record].concat(),
    );
    let log = Log::open_on(files.clone(), options())?;
    log.roll()?;
    assert!(log.compress_segment(Offset(0))?);
    assert_eq!(log.read(Offset(0))?.value().len(), 1 << 18);
    let damage = |it: &mut Vec<u8>| it[200..260].fill(3);
    let log = Log::open_on(changed(&contents(&files), "0.store", damage), options())?;
    assert_eq!(lost(&log)?, [0]);
    Ok(())
}

#[test]
fn a_crafted_table_is_refused_or_costs_little() -> Result<()> {
    let files = compressed(3)?;
    for row in [
        [u32::MAX, 100, 1],
        [40, u32::MAX, 1],
        [40, 100, u32::MAX],
        [0, 65_536, 3],
        [40, 0, 0],
    ] {
        let mut table = [row[0], row[1], row[2], 1, 0]
            .map(u32::to_be_bytes)
            .concat();
        table.extend(xxh3_64(&table).to_be_bytes());
        let crafted = changed(&files, "0.store", |it| it.extend(&table));
        crafted.remove("0.index").unwrap();
        let log = Log::open_read_only_on(crafted, options())?;
        assert!(log.segments()[0].store_bytes <= 65_536);
        assert!(log.scan(..).all(|it| it.is_err()));
    }
    Ok(())
}

#[test]
fn undoing_restores_the_same_files() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options())?;
    // A compaction leaves a hole in the index, and a skip does not. Neighbouring gaps stay apart.
    log.append_batch(vec![NewRecord::new("1").key("kitchen"); 3000])?;
    log.roll()?;
    log.compact(&Compaction::new())?;
    for next in [5000, 5010, 100_000] {
        log.skip_to_because(Offset(next), GapCause::Skipped)?;
    }
    for bytes in [0, 65_000, 65_536, 200_000, 7] {
        log.append(&vec![7; bytes])?;
    }
    log.roll()?;
    let (before, segments) = (contents(&files), log.segments());
    while log.compress_briefly()? {}
    let sealed = &segments[..segments.len() - 1];
    assert!(sealed.iter().all(|it| is_compressed(&files, it.base.0)));
    assert!(log.verify()?.is_sound() && log.segments() == segments);
    assert_eq!(log.decompress(&|_, _| ())?, sealed.len() as u64);
    assert!(contents(&files) == before);
    Ok(())
}

#[test]
fn a_fault_at_any_step_loses_nothing() -> Result<()> {
    for undoes in [false, true] {
        for fault in [Fault::Error, Fault::Half, Fault::Full, Fault::After] {
            for stop in 0.. {
                let disk = FaultBackend::new();
                let log = fill(disk.clone(), 70)?;
                if undoes {
                    log.compress_segment(Offset(0))?;
                }
                let failing = disk.operations() + stop;
                disk.fail(failing, fault);
                let _ = match undoes {
                    true => log.decompress(&|_, _| ()).map(drop),
                    false => log.compress_segment(Offset(0)).map(drop),
                };
                let is_over = disk.operations() <= failing;
                assert_eq!(log.scan(..).flatten().count(), 70);
                for state in disk.power_cuts(16, stop).chain([disk.killed()]) {
                    assert!(!is_compressed(&state, 0) || state.get(FORMAT_FILE).is_some());
                    let log = Log::open_on(state.clone(), options().compress(true))?;
                    assert_eq!((lost(&log)?, log.next_offset()), (vec![], Offset(70)));
                    log.close()?;
                    assert!(is_compressed(&state, 0) && state.list().unwrap().len() == 5);
                }
                if is_over {
                    break;
                }
            }
        }
    }
    Ok(())
}

#[test]
fn a_compressed_last_segment_takes_no_appends() -> Result<()> {
    let files = changed(&compressed(150)?, "150.store", |_| ());
    files
        .remove("150.store")
        .and(files.remove("150.index"))
        .unwrap();
    let reader = Log::open_read_only_on(files.clone(), options())?;
    assert_eq!(
        (lost(&reader)?, reader.next_offset()),
        (vec![], Offset(150))
    );
    let log = Log::open_on(files.clone(), options())?;
    assert_eq!(log.append(&value(150))?, Offset(150));
    reader.refresh()?;
    assert_eq!(
        (lost(&reader)?, reader.next_offset()),
        (vec![], Offset(151))
    );
    assert!(is_compressed(&files, 0));
    Ok(())
}

#[test]
fn a_redaction_discards_an_unfinished_compression() -> Result<()> {
    let files = MemoryBackend::new();
    let log = fill(files.clone(), 300)?;
    assert!(log.compress_briefly()? && log.compress_briefly()?);
    assert!(files.get("0.store.rewritten").is_some());
    log.redact(Offset(1))?;
    assert!(files.get("0.store.rewritten").is_none());
    while log.compress_briefly()? {}
    assert!(is_compressed(&files, 0));
    assert!(matches!(log.read(Offset(1)), Err(Error::Gap { .. })));
    Ok(())
}

#[test]
fn damaged_segments_and_streams_stay_plain() -> Result<()> {
    let plain = MemoryBackend::new();
    fill(plain.clone(), 3)?.close()?;
    let plain = contents(&plain);
    let stream = changed(&plain, "0.store", |_| ());
    stream.insert("stream.json", "{}");
    let flipped = changed(&plain, "0.store", |it| it[1500] ^= 1);
    for files in [stream, flipped, changed(&plain, "0.store", |it| it.push(1))] {
        let store = files.get("0.store");
        let log = Log::open_on(files.clone(), options().compress(true))?;
        assert!(log.compress_segment(Offset(0)).is_err());
        log.append("goes on")?;
        log.close()?;
        assert!(files.get("0.store") == store && files.get("0.store.rewritten").is_none());
    }
    Ok(())
}

#[test]
#[cfg(unix)]
fn a_snapshot_keeps_its_links_and_gets_the_marker() -> Result<()> {
    let root = tempfile::tempdir().unwrap();
    let [directory, first, second] = ["log", "first", "second"].map(|it| root.path().join(it));
    let log = Log::open(&directory, options())?;
    log.append_batch(&Vec::from_iter((0..100).map(value)))?;
    log.roll()?;
    log.snapshot(&first)?;
    assert!(log.compress_segment(Offset(0)).is_err());
    std::fs::remove_dir_all(first).unwrap();
    assert!(log.compress_segment(Offset(0))?);
    log.snapshot(&second)?;
    assert!(second.join(FORMAT_FILE).exists());
    assert!(log.redact(Offset(0))?, "the snapshot has the record");
    let copy = Log::open(&second, options())?;
    assert_eq!((lost(&copy)?, copy.next_offset()), (vec![], Offset(100)));
    copy.remove()?;
    assert!(!second.exists());
    Ok(())
}

#[test]
fn a_segment_that_has_lost_both_tables_keeps_its_bytes_and_its_offsets() -> Result<()> {
    let flip = |it: &mut Vec<u8>| *it.last_mut().unwrap() ^= 1;
    let files = contents(&changed(&compressed(150)?, "0.store", flip));
    let files = changed(&files, "0.index", flip);
    let store = files.get("0.store").unwrap();
    let log = Log::open_on(files.clone(), options())?;
    assert_eq!(
        log.verify()?.damage().map(|it| it.offsets()).sum::<u64>(),
        150
    );
    assert!(log.scan(..).all(|it| it.is_err()));
    assert!(log.decompress(&|_, _| ()).is_err());
    assert_eq!(log.append("next")?, Offset(150));
    log.close()?;
    assert_eq!(files.get("0.store").unwrap(), store);

    assert_eq!(
        Log::repair_on(files.clone(), options())?.offsets_lost(),
        150
    );
    assert_eq!(files.get("0.store.damaged-1").unwrap(), store);
    assert!(Log::open_on(files, options())?.verify()?.is_sound());
    Ok(())
}

#[test]
fn a_segment_whose_tables_cannot_be_read_is_left_as_it_is() -> Result<()> {
    let disk = FaultBackend::new();
    let log = fill(disk.clone(), 150)?;
    log.compress_segment(Offset(0))?;
    log.close()?;
    let store = disk.get("0.store");
    disk.fail_reads("0.store", 0..usize::MAX);
    disk.fail_reads("0.index", 0..usize::MAX);
    let opened = Log::open_on(disk.clone(), options());
    assert!(matches!(opened, Err(Error::Io { .. })), "{opened:?}");
    assert!(disk.get("0.store") == store && disk.get("150.store").is_some());
    Ok(())
}
