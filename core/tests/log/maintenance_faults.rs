//! Checks that maintenance hides neither lost records nor a failed sync.

use proglog::{
    Durability, Error, Gap, GapCause, Log, Offset, Options, Result,
    storage::MemoryBackend,
    testing::{Fault, FaultBackend},
};

#[test]
fn a_rewrite_does_not_hide_that_records_are_missing() -> Result<()> {
    let files = MemoryBackend::new();
    let open = || Log::open_on(files.clone(), Options::new());
    for _ in 0..4 {
        open()?.append("synced")?;
    }
    let kept = usize::try_from(open()?.locate(Offset(2))?.position).unwrap();
    files.insert("0.store", &files.get("0.store").unwrap()[..kept]);
    assert!(matches!(
        open()?.redact(Offset(0)),
        Err(Error::Corrupt { .. })
    ));
    let gap = Gap::of(Offset(0)..=Offset(0), GapCause::Compacted).unwrap();
    assert!(matches!(
        open()?.apply_gaps(&[gap]),
        Err(Error::Corrupt { .. })
    ));
    assert_eq!(open()?.next_offset(), Offset(4));
    assert!(!open()?.verify()?.is_sound());

    Log::repair_on(files.clone(), Options::new())?;
    open()?.redact(Offset(0))?;
    assert_eq!(open()?.next_offset(), Offset(4));
    Ok(())
}

#[test]
fn a_repair_does_not_confirm_what_a_failed_sync_has_dropped() -> Result<()> {
    let options = || {
        Options::new()
            .index_bytes_max(2 * 12)
            .durability(Durability::Written)
    };
    for operation in 0..8 {
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), options())?;
        for _ in 0..3 {
            log.append("a")?;
        }
        disk.fail(disk.operations() + operation, Fault::Error);
        drop(log);
        disk.heal();
        Log::repair_on(disk.clone(), options())?;
        let log = Log::open_on(disk.clone(), options())?;
        log.sync()?;
        let survivors = Log::open_on(disk.power_cut(0), options())?
            .scan(..)
            .flatten()
            .count();
        assert_eq!(
            survivors as u64,
            log.durable_offset().0,
            "operation {operation}"
        );
    }
    Ok(())
}

#[test]
fn a_failed_directory_sync_in_a_redaction_or_a_shipment_poisons_the_log() -> Result<()> {
    for ships in [false, true] {
        let mut failed_syncs = 0;
        for operation in 0..40 {
            let disk = FaultBackend::new();
            let log = Log::open_on(disk.clone(), Options::new())?;
            log.append("a")?;
            disk.fail(disk.operations() + operation, Fault::Error);
            let outcome = match ships {
                true => log.ship_with(|_, _| Ok(())).map(drop),
                false => log.redact(Offset(0)).map(drop),
            };
            if let Err(Error::Io {
                action: "sync directory",
                ..
            }) = outcome
            {
                failed_syncs += 1;
                assert!(
                    log.check_poisoned().is_err(),
                    "{ships}, operation {operation}"
                );
            }
        }
        assert!(failed_syncs > 0);
    }
    Ok(())
}
