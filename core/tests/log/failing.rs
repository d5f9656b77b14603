//! Tests a log when its disk fails: some sectors cannot be read, the disk is full for a while, or files are replaced
//! while the log is open.

#[cfg(unix)]
use std::{fs, path::Path};

use proglog::{
    Backend, Damaged, Durability, Error, Fault, FaultBackend, Log, Offset, Options, Record, Result,
};

fn options() -> Options {
    Options::new().segment_bytes_max(30_500)
}

/// Returns a log with 30 records of 5,000 bytes, six in each segment.
fn filled(disk: &FaultBackend) -> Result<Log<FaultBackend>> {
    let log = Log::open_on(disk.clone(), options())?;
    for n in 0..30 {
        log.append(&[n; 5000])?;
    }
    Ok(log)
}

fn is_unreadable(read: &Result<Record>) -> bool {
    matches!(
        read,
        Err(Error::Corrupt {
            reason: Damaged::Unreadable,
            ..
        })
    )
}

#[test]
fn a_bad_sector_costs_the_records_in_it_and_no_others() -> Result<()> {
    // Put the bad sector in a sealed segment or in the last one, after either a clean close or a kill.
    for name in ["0.store", "24.store"] {
        for is_closed in [true, false] {
            let disk = FaultBackend::new();
            let log = filled(&disk)?;
            if is_closed {
                log.close()?;
            } else {
                std::mem::forget(log);
            }
            let disk = disk.killed();
            disk.fail_reads(name, 12_000..12_001);
            let what = format!("{name}, closed: {is_closed}");

            let reader = Log::open_read_only_on(disk.clone(), options())?;
            let log = Log::open_on(disk.clone(), options())?;
            for log in [&reader, &log] {
                let lost: Vec<_> = (0..30).filter(|&n| log.read(Offset(n)).is_err()).collect();
                let base = if name == "0.store" { 0 } else { 24 };
                // Bytes 8,192 to 12,287 cannot be read. They belong to these two records.
                assert_eq!(lost, [base + 1, base + 2], "{what}");
                for offset in lost {
                    let read = log.read(Offset(offset));
                    assert!(is_unreadable(&read), "{what}: {read:?}");
                }
                assert_eq!(log.scan(..).filter(Result::is_ok).count(), 28, "{what}");
                assert!(!log.verify()?.is_sound(), "{what}");
            }
            drop(reader);
            assert_eq!(log.append("goes on")?, Offset(30), "{what}");
            log.close()?;

            let repair = Log::repair_on(disk.clone(), options())?;
            assert_eq!(repair.offsets_lost(), 2, "{what}");
            let log = Log::open_on(disk, options())?;
            assert!(log.verify()?.is_sound(), "{what}");
            assert_eq!(log.scan(..).filter(Result::is_ok).count(), 29, "{what}");
        }
    }
    Ok(())
}

#[test]
fn an_unreadable_index_is_made_again_from_the_store() -> Result<()> {
    let disk = FaultBackend::new();
    filled(&disk)?.close()?;
    disk.fail_reads("0.index", 0..1);
    disk.fail_reads("24.index", 0..1);
    let log = Log::open_on(disk, options())?;
    for n in 0..30 {
        assert_eq!(log.read(Offset(n.into()))?.value(), [n; 5000]);
    }
    Ok(())
}

/// If the files of the next segment cannot be created, nothing was written. So the log is not poisoned, and the next
/// append tries again.
#[test]
fn a_segment_that_cannot_be_begun_now_is_begun_later() -> Result<()> {
    let mut failures = 0;
    for fault in [Fault::Error, Fault::Full] {
        for stop in 0.. {
            let disk = FaultBackend::new();
            let log = filled(&disk)?;
            let files = disk.list().unwrap().len();
            disk.fail(disk.operations() + stop, fault);
            let appended = log.append(&[2; 5000]);
            disk.heal();
            match appended {
                Err(Error::Io { action: "open", .. }) => failures += 1,
                // All other failures poison the log.
                Err(_) => continue,
                Ok(_) => {
                    assert!(
                        disk.list().unwrap().len() > files,
                        "the append must begin a segment"
                    );
                    break;
                }
            }
            assert_eq!(log.append(&[3; 5000])?, Offset(30), "{fault:?} {stop}");
            std::mem::forget(log);
            let log = Log::open_on(disk.power_cut(stop), options())?;
            assert!(log.verify()?.is_sound());
            assert_eq!(log.read(Offset(30))?.value(), [3; 5000]);
        }
    }
    assert!(failures >= 4, "{failures}");
    Ok(())
}

#[test]
fn what_is_buffered_waits_for_space() -> Result<()> {
    let disk = FaultBackend::new();
    let log = Log::open_on(
        disk.clone(),
        Options::new().durability(Durability::Buffered),
    )?;
    disk.fail(disk.operations(), Fault::Full);
    let mut appended = 0;
    let full = loop {
        match log.append(&[appended; 10_000]) {
            Ok(offset) => {
                assert_eq!(offset, Offset(appended.into()));
                appended += 1;
            }
            Err(e) => break e,
        }
    };
    assert!(
        matches!(
            full,
            Error::Io {
                action: "write",
                ..
            }
        ),
        "{full}"
    );
    assert!(appended > 2);
    assert!(log.append("still full").is_err());

    disk.heal();
    assert_eq!(log.append("room again")?, Offset(appended.into()));
    log.close()?;
    let log = Log::open_on(disk, Options::new())?;
    assert!(log.recovery_report().is_sound());
    for n in 0..appended {
        assert_eq!(log.read(Offset(n.into()))?.value(), [n; 10_000]);
    }
    assert_eq!(log.next_offset(), Offset(u64::from(appended) + 1));
    Ok(())
}

#[cfg(unix)]
fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
    }
}

#[test]
#[cfg(unix)]
fn a_backup_that_is_put_back_under_an_open_log_is_noticed_before_an_append_returns() -> Result<()> {
    let temporary = tempfile::tempdir().unwrap();
    let [directory, backup] = ["log", "backup"].map(|name| temporary.path().join(name));
    let log = Log::open(&directory, options())?;
    log.append("in the backup")?;
    copy(&directory, &backup);
    log.append("after it")?;

    fs::remove_dir_all(&directory).unwrap();
    copy(&backup, &directory);
    let appended = log.append("to a file without a name");
    let Err(e) = appended else {
        panic!("{appended:?}");
    };
    assert!(e.to_string().contains("removed or replaced"), "{e}");
    assert!(matches!(log.append("no more"), Err(Error::Poisoned { .. })));
    drop(log);
    let log = Log::open(&directory, options())?;
    assert_eq!(log.append("goes on after the backup")?, Offset(1));
    Ok(())
}

#[test]
fn a_segment_that_could_not_be_begun_hides_no_later_record() -> Result<()> {
    let mut acknowledged = 0;
    for operation in 0..4 {
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), options())?;
        log.append(&[1; 20_000])?;
        disk.fail(disk.operations() + operation, Fault::Error);
        assert!(log.append(&[2; 20_000]).is_err());
        if let Ok(offset) = log.append("fits into the old segment") {
            let log = Log::open_on(disk.killed(), options())?;
            assert_eq!(log.read(offset)?.value(), b"fits into the old segment");
            acknowledged += 1;
        }
    }
    assert_eq!(acknowledged, 2, "the store and the index each fail once");
    Ok(())
}

#[test]
fn a_recovery_that_meets_a_fault_appends_to_no_replaced_store() -> Result<()> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), options().durability(Durability::Written))?;
    log.append("written again by the recovery")?;
    disk.fail(disk.operations(), Fault::Error);
    assert!(log.sync().is_err());
    for operation in 0..20 {
        let disk = disk.killed();
        disk.fail(disk.operations() + operation, Fault::Error);
        let Ok(log) = Log::open_on(disk.clone(), options()) else {
            continue;
        };
        disk.heal();
        let offset = log.append("synced")?;
        let log = Log::open_on(disk.killed(), options())?;
        assert_eq!(log.read(offset)?.value(), b"synced", "{operation}");
    }
    Ok(())
}

#[test]
fn a_read_after_a_failed_truncation_makes_no_damage() -> Result<()> {
    for operation in 0..40 {
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), options())?;
        log.append_batch(["a", "b"])?;
        log.redact(Offset(1))?;
        log.redact(Offset(0))?;
        disk.fail(disk.operations() + operation, Fault::Half);
        let _ = log.truncate_after(Offset(0));
        let _ = log.read(Offset(0));
        let read = Log::open_on(disk.killed(), options())?.read(Offset(0));
        assert!(!matches!(read, Err(Error::Corrupt { .. })), "{operation}");
    }
    Ok(())
}
