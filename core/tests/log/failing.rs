//! Tests a log when its disk fails: some sectors cannot be read, the disk is full for a while, or files are replaced
//! while the log is open.

#[cfg(unix)]
mod bursts;

#[cfg(unix)]
use std::{fs, path::Path};

use proglog::{
    Clock, Damaged, Durability, Error, Log, Offset, Options, Record, Result,
    storage::{Access, Backend, BackendFile},
    testing::{Fault, FaultBackend},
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

/// Returns a killed log with three records, preallocated space and a bad sector. `after` follows the records. The index
/// confirms `confirmed` of them.
fn killed_with_bad_sector(
    value_bytes: usize,
    confirmed: usize,
    after: &[u8],
    bad: usize,
) -> Result<FaultBackend> {
    let written = FaultBackend::new();
    let log = Log::open_on(written.clone(), Options::new().clock(Clock::NONE))?;
    log.append("a")?;
    log.append("b")?;
    log.append(&vec![7; value_bytes])?;
    log.close()?;
    let mut store = [&written.get("0.store").unwrap(), after].concat();
    store.resize(200_000, 0);
    let mut index = written.get("0.index").unwrap()[..12 * confirmed].to_vec();
    index.resize(1200, 0);
    let disk = FaultBackend::new();
    for (name, bytes) in [("0.store", store), ("0.index", index)] {
        let file = disk.open(name, Access::Create).unwrap();
        file.write_at(&bytes, 0).and_then(|()| file.sync()).unwrap();
    }
    disk.sync_directory().unwrap();
    disk.fail_reads("0.store", bad..bad + 1);
    Ok(disk)
}

#[test]
fn a_bad_sector_in_preallocated_space_costs_no_record() -> Result<()> {
    // A killed append leaves a frame without its length, or without its checksum.
    let unfinished = [
        &b""[..],
        b"\0\0\0\0\0\0\0\0\x0a\x01c",
        b"\0\0\0\0\0\0\0\x0e\x0a\x01c\x10\x03",
    ];
    for after in unfinished {
        for (confirmed, bad) in [(3, 4096), (3, 65_536), (3, 199_999), (2, 4096), (0, 70_000)] {
            let what = format!("{after:?}, {confirmed} confirmed, bad at {bad}");
            let killed = || killed_with_bad_sector(1, confirmed, after, bad);
            let reader = Log::open_read_only_on(killed()?, options())?;
            assert_eq!(reader.next_offset(), Offset(3), "{what}");
            assert!(reader.verify()?.is_sound(), "{what}");
            assert_eq!(
                Log::plan_repair_on(killed()?, options())?.offsets_lost(),
                0,
                "{what}"
            );
            let repaired = killed()?;
            let repair = Log::repair_on(repaired.clone(), options())?;
            assert_eq!(repair.offsets_lost(), 0, "{what}");
            assert_eq!(repair.is_empty(), after.is_empty(), "{what}");
            for disk in [repaired, killed()?] {
                let log = Log::open_on(disk, options())?;
                assert_eq!(log.append("next")?, Offset(3), "{what}");
            }
        }
    }
    Ok(())
}

/// A power cut can take the index entries of synced records, so a sector right after the records may hold more of them.
#[test]
fn a_bad_sector_that_may_hide_an_unconfirmed_record_is_damage() -> Result<()> {
    let store = killed_with_bad_sector(4000, 3, b"", 0)?
        .get("0.store")
        .unwrap();
    let end = store.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    // The sector begins within the last record, or within the length of the next one.
    for records_end in 4089..4100 {
        let disk = killed_with_bad_sector(4000 + records_end - end, 2, b"", 4096)?;
        assert_eq!(
            Log::repair_on(disk, options())?.offsets_lost(),
            1,
            "{records_end}"
        );
    }
    Ok(())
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

/// The index proves nothing: it may be on another part of the disk, or in the page cache.
#[test]
fn a_repair_keeps_a_store_of_which_the_disk_delivers_nothing() -> Result<()> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), Options::new())?;
    log.append_batch([&[7_u8; 5000]; 3])?;
    log.close()?;
    let before = disk.get("0.store");
    disk.fail_burst(0, u64::MAX, "0.store", false);
    let refusal = Log::repair_on(disk.clone(), Options::new()).unwrap_err();
    assert!(refusal.to_string().contains("empty this file"), "{refusal}");
    disk.heal();
    assert_eq!(disk.get("0.store"), before);

    disk.open("0.store", Access::Write)
        .unwrap()
        .set_len(0)
        .unwrap();
    assert_eq!(
        Log::repair_on(disk.clone(), Options::new())?.offsets_lost(),
        3
    );
    assert_eq!(
        Log::open_on(disk, Options::new())?.append("new")?,
        Offset(3)
    );
    Ok(())
}
