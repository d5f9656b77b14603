//! Tests searches by time in logs with removed, damaged or untimed records.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use proglog::{
    Drafts, Durability, Log, NewRecord, Offset, Options, Result, maintain::Compaction,
    storage::MemoryBackend, testing::FaultBackend,
};

use super::{hooked::Hooked, small_logs::segments_of};

fn at(timestamp_ms: u64) -> NewRecord<'static> {
    NewRecord::new("record").timestamp_ms(timestamp_ms)
}

#[test]
fn a_reader_finds_a_time_after_the_writer_has_removed_old_segments() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), segments_of(2))?;
    for n in 0..20 {
        log.append(at(1000 + n))?;
    }
    let reader = Log::open_read_only_on(files, Options::new())?;
    log.truncate_before(Offset(12))?;
    assert_eq!(reader.first_since(1017)?, Offset(17));
    Ok(())
}

#[test]
fn a_time_is_found_before_many_records_without_one() -> Result<()> {
    let files = MemoryBackend::new();
    let open = || Log::open_on(files.clone(), segments_of(100));
    open()?.append(at(900))?;
    open()?.append_batch([at(0); 100])?;
    let earlier = [at(100)];
    let drafts = Drafts::new(&earlier, Offset(101), &Options::new())?;
    let mut bytes = vec![0; usize::try_from(drafts.bytes()).unwrap()];
    drafts.write(&mut bytes);
    assert_eq!(open()?.append_verbatim(&bytes, Durability::Synced)?, None);
    open()?.append_batch(earlier)?;
    assert_eq!(open()?.first_since(500)?, Offset(0));
    Ok(())
}

#[test]
fn a_search_ends_although_a_wide_gap_is_damaged() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), Options::new())?;
    log.append(at(10))?;
    log.skip_to(Offset(1 << 40))?;
    log.append(at(30))?;
    log.close()?;
    let name = format!("{}.store", (1_u64 << 40) - 1);
    let mut store = files.get(&name).unwrap();
    *store.last_mut().unwrap() ^= 1;
    files.insert(name, store);
    assert_eq!(
        Log::open_on(files, Options::new())?.first_since(20)?,
        Offset(1)
    );
    Ok(())
}

#[test]
fn the_first_timed_append_does_not_read_the_whole_log() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), segments_of(10_000))?;
    log.append(at(0))?;
    log.append_batch(vec![at(0); 10_000])?;
    log.close()?;
    let hooked = Hooked::new(files, |_, name, _| assert_ne!(name, "0.store"));
    assert_eq!(
        Log::open_on(hooked, Options::new())?.append(at(1))?,
        Offset(10_001)
    );
    Ok(())
}

#[test]
fn untimed_appends_after_opening_do_not_hide_the_latest_timestamp() -> Result<()> {
    let files = MemoryBackend::new();
    let at = |ms| NewRecord::new("x").timestamp_ms(ms);
    let log = Log::open_on(files.clone(), Options::new())?;
    log.append(at(900))?;
    log.append_batch(vec![at(0); 64])?;
    log.close()?;
    let log = Log::open_on(files, Options::new())?;
    log.append_batch(vec![at(0); 10_000])?;
    log.append(at(100))?;
    assert_eq!(log.first_since(500)?, Offset(0));
    Ok(())
}

#[test]
fn a_search_finds_the_first_of_the_records_that_are_left() -> Result<()> {
    let mut rng = fastrand::Rng::with_seed(proglog_seeds::first());
    for _ in 0..20 {
        let files = MemoryBackend::new();
        let open = || Log::open_on(files.clone(), segments_of(4));
        let mut log = open()?;
        for step in 1..150 {
            let (lowest, next) = (log.lowest_offset().0, log.next_offset().0);
            let any = (lowest < next).then(|| Offset(rng.u64(lowest..next)));
            let key = [rng.u8(..20)];
            match (rng.u8(..30), any) {
                (0, Some(offset)) => log.truncate_before(offset)?,
                (1, Some(offset)) => log.truncate_after(offset)?,
                (2..6, Some(offset)) if log.read(offset).is_ok() => _ = log.redact(offset)?,
                (6, _) => _ = log.compact(&Compaction::new())?,
                (7, _) => {
                    log.close()?;
                    log = open()?;
                }
                (8, _) => _ = log.append(at(u64::MAX - rng.u64(..3)).key(&key))?,
                (9..12, _) => _ = log.append(at(0))?,
                (12..16, _) => _ = log.append(at(rng.u64(1..200)).key(&key))?,
                _ => _ = log.append(at(step).key(&key))?,
            }
            let records: Vec<_> = log.scan(..).collect::<Result<_>>()?;
            for wanted_ms in [rng.u64(1..200), step, u64::MAX] {
                let (mut untimed, mut expected) = (None, None);
                for record in &records {
                    let first = *untimed.get_or_insert(record.offset());
                    match record.timestamp_ms() {
                        Some(ms) if ms >= wanted_ms => {
                            expected = Some(first);
                            break;
                        }
                        Some(_) => untimed = None,
                        None => {}
                    }
                }
                let expected = expected.or(untimed).unwrap_or(log.next_offset());
                assert_eq!(log.first_since(wanted_ms)?, expected, "{wanted_ms}");
            }
        }
    }
    Ok(())
}

#[test]
fn only_the_first_search_after_a_wrong_time_reads_the_segments_that_it_skips() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), segments_of(10))?;
    log.append(at(u64::MAX))?;
    for n in 1..200 {
        log.append(at(n))?;
    }
    log.redact(Offset(0))?;
    log.close()?;
    let was_read = Arc::new(AtomicBool::new(false));
    let note = Arc::clone(&was_read);
    // The binary search does not visit this segment.
    let hooked = Hooked::new(files, move |_, name, _| {
        note.fetch_or(name == "150.store", Relaxed);
    });
    let log = Log::open_on(hooked, Options::new())?;
    for is_first in [true, false] {
        was_read.store(false, Relaxed);
        assert_eq!(log.first_since(185)?, Offset(185));
        assert_eq!(was_read.load(Relaxed), is_first);
    }
    Ok(())
}

#[test]
fn a_search_reads_the_segments_that_a_compaction_has_emptied_only_once() -> Result<()> {
    let files = FaultBackend::new();
    let options = segments_of(1).open_segments_max(std::num::NonZero::<u8>::MIN);
    let log = Log::open_on(files.clone(), options)?;
    for n in 0..50 {
        log.append(at(1000 + n).key("kitchen"))?;
    }
    log.compact(&Compaction::new())?;
    let first = log.first_since(1025)?;
    (0..49).for_each(|base| files.fail_reads(&format!("{base}.store"), 0..1));
    for timestamp_ms in [1005, 1025, 1045] {
        assert_eq!(log.first_since(timestamp_ms)?, first);
    }
    Ok(())
}
