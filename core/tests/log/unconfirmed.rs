//! Recovery costs what the index does not confirm, and trusts neither the page cache nor a wrong index.

use proglog::{
    Clock, Durability, Error, Log, Offset, Options, Result,
    storage::{Access, Backend, BackendFile, MemoryBackend},
    testing::{Fault, FaultBackend},
};

fn options() -> Options {
    Options::new().clock(Clock::NONE)
}

/// Returns a log with five synced records, and `last`, which is not synced.
fn with_unconfirmed(disk: &FaultBackend, last: &[u8]) -> Result<Log<FaultBackend>> {
    let log = Log::open_on(disk.clone(), options())?;
    for n in 1..=5 {
        log.append(&[n; 1000])?;
    }
    log.append_with(last, Durability::Written)?;
    Ok(log)
}

fn overwrite(disk: &FaultBackend, name: &str, bytes: &[u8], position: u64) {
    let file = disk.open(name, Access::Write).unwrap();
    file.write_at(bytes, position).unwrap();
}

#[test]
#[cfg(target_os = "linux")]
fn opening_after_a_kill_costs_the_unconfirmed_bytes_and_one_read_of_the_zeros() -> Result<()> {
    use proglog::storage::{FileAccess, FsBackend};
    use rustix::fs::{AtFlags, CWD, StatxFlags, statfs, statx};
    use std::fs;

    const ZEROS_BYTES: u64 = 1 << 20;
    let counts = || {
        let io = fs::read_to_string("/proc/thread-self/io").unwrap();
        let count = |name| io.lines().find_map(|it| it.strip_prefix(name)).unwrap();
        ["rchar: ", "wchar: "].map(|name| count(name).parse::<u64>().unwrap())
    };
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options())?;
    log.append_batch(vec![&[7; 50]; 60_000])?;
    let index = files.get("0.index").unwrap();
    log.append_batch([&[8; 1000]; 3])?;
    let store = files.get("0.store").unwrap();
    for parent in [env!("CARGO_TARGET_TMPDIR"), "/dev/shm"] {
        for (torn_bytes, next) in [(0, 60_003), (500, 60_000)] {
            let directory = tempfile::tempdir_in(parent).unwrap();
            let path = directory.path().join("0.store");
            let zeros = vec![0; ZEROS_BYTES.try_into().unwrap()];
            fs::write(&path, [&store[..store.len() - torn_bytes], &zeros].concat()).unwrap();
            fs::write(path.with_extension("index"), &index).unwrap();
            let direct = statx(CWD, &path, AtFlags::empty(), StatxFlags::DIOALIGN).unwrap();
            // The file systems are ext4, XFS and tmpfs.
            let can_compare = match statfs(&path).unwrap().f_type {
                0xef53 => direct.stx_dio_offset_align > 0,
                kind => matches!(kind, 0x5846_5342 | 0x0102_1994),
            };
            let files = FsBackend::open(directory.path())?.file_access(FileAccess::Calls);
            let before = counts();
            let log = Log::open_on(files, options())?;
            let [read, written] = [0, 1].map(|n| counts()[n] - before[n]);
            let is_cheap = read < ZEROS_BYTES + 400_000 && written < 1000;
            assert_eq!(
                is_cheap, can_compare,
                "{parent}, {torn_bytes}: read {read}, wrote {written}"
            );
            assert_eq!(log.next_offset(), Offset(next));
            assert_eq!(log.recovery_report().records(), next);
            assert_eq!(log.verify()?.records(), next);
        }
    }
    Ok(())
}

#[test]
fn a_failed_write_back_is_made_up_for_wherever_the_last_entry_leads() -> Result<()> {
    let disk = FaultBackend::new();
    let log = with_unconfirmed(&disk, &[6; 1000])?;
    disk.fail(disk.operations(), Fault::Error);
    assert!(log.sync().is_err());
    let mut position = 0_u64;
    for n in 0..6 {
        let disk = disk.killed();
        overwrite(&disk, "0.index", &position.to_be_bytes(), 4 * 12 + 4);
        let log = Log::open_on(disk.clone(), options())?;
        position += log.read(Offset(n))?.frame().len() as u64;
        let log = Log::open_on(disk.power_cut(n), options())?;
        assert_eq!(log.read(Offset(5))?.value(), [6; 1000], "{n}");
    }
    Ok(())
}

#[test]
fn a_full_disk_does_not_make_recovery_confirm_what_a_sync_has_lost() -> Result<()> {
    let disk = FaultBackend::new();
    let log = with_unconfirmed(&disk, &[6; 1000])?;
    disk.fail(disk.operations(), Fault::Full);
    assert!(log.sync().is_err());
    drop(log);
    let refusal = Log::open_on(disk.clone(), options()).unwrap_err();
    assert!(refusal.to_string().contains("free space"), "{refusal}");
    let reader = Log::open_read_only_on(disk.clone(), options())?;
    assert_eq!(reader.scan(..).count(), 6);
    disk.heal();
    let log = Log::open_on(disk.clone(), options())?;
    assert_eq!(log.durable_offset(), Offset(6));
    let log = Log::open_on(disk.power_cut(0), options())?;
    assert_eq!(log.read(Offset(5))?.value(), [6; 1000]);
    Ok(())
}

#[test]
fn an_entry_that_leads_into_a_value_cuts_nothing() -> Result<()> {
    let other = with_unconfirmed(&FaultBackend::new(), b"")?.read(Offset(4))?;
    let (disk, frame) = (FaultBackend::new(), other.frame());
    let _log = with_unconfirmed(&disk, frame)?;
    let disk = disk.killed();
    let store = disk.get("0.store").unwrap();
    let inside = store
        .windows(frame.len())
        .rposition(|it| it == frame)
        .unwrap() as u64;
    overwrite(&disk, "0.index", &inside.to_be_bytes(), 4 * 12 + 4);
    let log = Log::open_on(disk, options())?;
    assert_eq!(log.read(Offset(5))?.value(), frame);
    Ok(())
}

#[test]
fn faults_before_the_confirmed_end_are_found_by_reads() -> Result<()> {
    let disk = FaultBackend::new();
    let _log = with_unconfirmed(&disk, b"last")?;
    let disk = disk.killed();
    overwrite(&disk, "0.store", b"damage", 100);
    overwrite(&disk, "0.index", &[0; 8], 2 * 12 + 4);
    let log = Log::open_on(disk, options())?;
    assert!(log.recovery_report().is_sound());
    assert_eq!(log.read(Offset(2))?.value(), [3; 1000]);
    assert!(matches!(log.read(Offset(0)), Err(Error::Corrupt { .. })));
    assert_eq!(log.append("next")?, Offset(6));
    Ok(())
}

/// Zeros read the same from a block that was never written.
#[test]
fn a_store_is_copied_if_its_last_sector_has_only_zeros() -> Result<()> {
    for n in 0_u32.. {
        let files = MemoryBackend::new();
        let log = Log::open_on(files.clone(), options())?;
        log.append(&[&n.to_be_bytes()[..], &[1; 489]].concat())?;
        log.close()?;
        files.insert("0.index", []);
        let store = files.get("0.store").unwrap();
        let ends_in_zero = store[512..] == [0];
        assert_eq!(store.len(), 513);
        let old = files.open("0.store", Access::Read).unwrap();
        Log::open_on(files, options())?;
        assert_eq!(old.is_removed().unwrap(), ends_in_zero);
        if ends_in_zero {
            break;
        }
    }
    Ok(())
}

#[test]
fn a_reader_sees_a_whole_batch_while_an_earlier_segments_index_is_written() -> Result<()> {
    for entries in [1, 2, 4] {
        let (disk, options) = (MemoryBackend::new(), options().segment_bytes_max(100));
        let log = Log::open_on(disk.clone(), options.clone())?;
        log.append_batch([&[1; 50]; 5])?;
        log.append_with(&[2; 50], Durability::Written)?;
        let index = disk.open("0.index", Access::Write).unwrap();
        index.set_len(entries * 12).unwrap();
        let reader = Log::open_read_only_on(disk.clone(), options)?;
        assert_eq!(
            (log.segments().len(), reader.next_offset()),
            (2, Offset(5)),
            "{entries}"
        );
    }
    Ok(())
}

#[test]
fn a_reader_sees_no_unsynced_record_while_a_segment_lacks_its_new_index() -> Result<()> {
    let disk = MemoryBackend::new();
    let log = Log::open_on(disk.clone(), options())?;
    log.append_batch(["a", "b"])?;
    log.append_with("c", Durability::Written)?;
    disk.open("3.store", Access::Create).unwrap();
    let end = || Log::open_read_only_on(disk.clone(), options()).map(|it| it.next_offset());
    assert_eq!(end()?, Offset(2));
    // Stores that were copied without their indexes have no writer.
    disk.remove("0.index").unwrap();
    assert_eq!(end()?, Offset(3));
    Ok(())
}
