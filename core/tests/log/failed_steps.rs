//! Tests that the log assumes nothing about a failed step: it may have taken effect, and it proves no absence.

use std::sync::{Arc, Mutex};

use proglog::{
    Durability, Error, Log, Offset, Options, Result,
    storage::{Backend, MemoryBackend},
    testing::{Fault, FaultBackend},
};

use super::{
    hooked::Hooked,
    small_logs::{fill, segments_of},
};

/// Opens a log. The returned function makes an operation on a file fail so many times, after it has taken effect.
fn open(
    files: &MemoryBackend,
    options: Options,
) -> Result<(Log<Hooked>, impl Fn(&str, usize) + use<>)> {
    let planned = Arc::<Mutex<Vec<String>>>::default();
    let due = Arc::clone(&planned);
    let backend = Hooked::new(files.clone(), |_, _, _| ()).failing(move |operation, name| {
        let call = format!("{operation} {name}");
        due.lock().unwrap().pop_if(|it| it == call.trim()).is_some()
    });
    let fail = move |call: &str, times| *planned.lock().unwrap() = vec![call.to_owned(); times];
    Ok((Log::open_on(backend, options)?, fail))
}

#[test]
fn a_file_that_a_failed_creation_left_hides_no_synced_record() -> Result<()> {
    for call in ["create 2.store", "create 2.index"] {
        let files = MemoryBackend::new();
        let (log, fail) = open(&files, segments_of(3))?;
        fill(&log, 2)?;
        fail(call, 1);
        log.append_batch(["needs", "a new segment"]).unwrap_err();
        let offset = log.append("fits")?;
        log.close()?;
        assert_eq!(
            Log::open_on(files, segments_of(3))?.read(offset)?.value(),
            b"fits"
        );
    }
    Ok(())
}

#[test]
fn a_failed_rename_that_took_effect_poisons_the_log() -> Result<()> {
    let files = MemoryBackend::new();
    let (log, fail) = open(&files, segments_of(2))?;
    fill(&log, 3)?;
    fail("rename 0.index.rewritten", 1);
    log.redact(Offset(0)).unwrap_err();
    assert!(matches!(log.close(), Err(Error::Poisoned { .. })));
    assert_eq!(
        Log::open_on(files, segments_of(2))?
            .scan(..)
            .flatten()
            .count(),
        3
    );
    Ok(())
}

#[test]
fn a_directory_sync_that_fails_in_a_read_is_not_retried() -> Result<()> {
    let files = MemoryBackend::new();
    let (log, fail) = open(&files, segments_of(2))?;
    fill(&log, 3)?;
    files.remove("0.index").unwrap();
    fail("sync directory", 1);
    log.read(Offset(0)).unwrap_err();
    assert!(matches!(log.sync(), Err(Error::Poisoned { .. })));
    log.read(Offset(0)).map(drop)
}

#[test]
fn a_failed_read_does_not_make_a_truncation_damage_a_gap() -> Result<()> {
    for (next, call) in [
        (6, "read 0.store"),
        (6, "read 0.index"),
        (100, "open to read 99.store"),
    ] {
        let (log, fail) = open(&MemoryBackend::new(), segments_of(8))?;
        fill(&log, 2)?;
        log.skip_to(Offset(next))?;
        fill(&log, 4)?;
        log.read(Offset(0))?;
        fail(call, 4);
        log.truncate_after(Offset(3)).unwrap_err();
        fail(call, 0);
        log.truncate_after(Offset(3))?;
        assert_eq!(log.verify()?.damage().next(), None, "{call}");
    }
    Ok(())
}

#[test]
fn a_failed_open_is_not_reported_as_damage() -> Result<()> {
    let (log, fail) = open(&MemoryBackend::new(), Options::new())?;
    fill(&log, 2)?;
    log.skip_to(Offset(10_000))?;
    fail("open to read 9999.store", 1);
    assert!(matches!(log.verify(), Err(Error::Io { .. })));
    Ok(())
}

#[test]
fn reads_still_work_after_a_failed_truncation() -> Result<()> {
    let (log, fail) = open(&MemoryBackend::new(), segments_of(2))?;
    fill(&log, 6)?;
    fail("remove 4.index", 1);
    log.truncate_after(Offset(2)).unwrap_err();
    assert_eq!(log.scan(..).collect::<Result<Vec<_>>>()?.len(), 3);
    assert!(matches!(
        log.read(Offset(3)),
        Err(Error::OffsetOutOfRange { .. })
    ));
    Ok(())
}

#[test]
fn verifying_on_a_full_disk_keeps_buffered_records() -> Result<()> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), Options::new())?;
    log.append_with("a", Durability::Buffered)?;
    disk.fail(disk.operations(), Fault::Full);
    log.verify().unwrap_err();
    disk.heal();
    log.sync()
}

#[test]
fn a_truncation_among_missing_records_is_durable() -> Result<()> {
    let disk = FaultBackend::new();
    fill(&Log::open_on(disk.clone(), segments_of(4))?, 12)?;
    disk.remove("4.store").unwrap();
    let log = Log::open_on(disk.clone(), segments_of(4))?;
    log.truncate_after(Offset(5))?;
    assert_eq!(
        Log::open_on(disk.power_cut(0), segments_of(4))?.next_offset(),
        Offset(6)
    );
    let offset = log.append_with("written", Durability::Written)?;
    assert_eq!(
        Log::open_on(disk.killed(), segments_of(4))?
            .read(offset)?
            .value(),
        b"written"
    );
    Ok(())
}

#[test]
fn a_listing_that_repeats_names_loses_no_segment() -> Result<()> {
    let files = MemoryBackend::new();
    fill(&Log::open_on(files.clone(), segments_of(2))?, 5)?;
    let mut backend = Hooked::new(files, |_, _, _| ());
    backend.lists_twice = true;
    let log = Log::open_on(backend, segments_of(2))?;
    log.truncate_before(Offset(3))?;
    assert_eq!(log.scan(..).flatten().count(), 3);
    Ok(())
}
