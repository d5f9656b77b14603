//! Checks that an outbox's cursor stays right after a copy, a reset and a nested call.

use std::fs;

use proglog::{
    Error, Log, Offset, Options, Result,
    embed::Unfinished,
    storage::MemoryBackend,
    testing::{Fault, FaultBackend},
};
use tempfile::tempdir;

fn new_log() -> Result<Log<MemoryBackend>> {
    Log::open_on(MemoryBackend::new(), Options::new())
}

#[test]
fn opening_a_hard_linked_copy_does_not_make_an_outbox_deliver_twice() -> Result<()> {
    let (original, copy, orders) = (tempdir().unwrap(), tempdir().unwrap(), new_log()?);
    let append_and_ship = || {
        let outbox = Log::open(&original, Options::new())?;
        outbox.append("order")?;
        outbox.ship_to(&orders)
    };
    append_and_ship()?;
    for file in fs::read_dir(&original).unwrap().map(Result::unwrap) {
        fs::hard_link(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    append_and_ship()?;
    Log::open(&copy, Options::new())?.close()?;
    append_and_ship()?;
    assert_eq!(orders.next_offset(), Offset(3));
    Ok(())
}

#[test]
fn a_reset_to_a_higher_offset_is_no_loss_of_undelivered_records() -> Result<()> {
    let (files, orders) = (MemoryBackend::new(), new_log()?);
    Log::open_on(files.clone(), Options::new())?.append("before")?;
    let outbox = Log::open_on(files, Options::new().initial_offset(100))?;
    outbox.ship_to(&orders)?;
    outbox.reset()?;
    outbox.append("after")?;
    assert_eq!(outbox.ship_to(&orders)?, 1);
    Ok(())
}

#[test]
fn a_delivery_that_ships_its_own_log_gets_an_error() -> Result<()> {
    let (outbox, orders) = (new_log()?, new_log()?);
    outbox.append("order")?;
    let nested = outbox.ship_with(|_, _| outbox.ship_to(&orders).map(drop));
    assert!(matches!(nested, Err(Error::InvalidArgument(_))));
    assert_eq!(outbox.ship_to(&orders)?, 1);
    Ok(())
}

#[test]
fn a_snapshot_during_a_shipment_reports_no_delivered_record_as_removed() -> Result<()> {
    let (original, copy, orders) = (tempdir().unwrap(), tempdir().unwrap(), new_log()?);
    let outbox = Log::open(&original, Options::new().segment_bytes_max(1))?;
    outbox.ship_to(&orders)?;
    for _ in 0..3 {
        outbox.append("order")?;
    }
    let unfinished = Unfinished::begin(&original, &copy)?;
    // A directory in its place keeps the first store from being linked, so that the closure is called.
    fs::create_dir(copy.path().join("0.store")).unwrap();
    Unfinished::copy_log_with(original.path(), unfinished.path(), &|from, to| {
        if fs::remove_dir(to).is_ok() {
            outbox.ship_to(&orders)?;
        }
        fs::copy(from, to).map(drop)
    })?;
    unfinished.finish()?;
    assert_eq!(Log::open(&copy, Options::new())?.ship_to(&orders)?, 0);
    assert_eq!(orders.next_offset(), Offset(3));
    Ok(())
}

/// Ships three times, with a fault at each operation in turn. Exactly one call must report the loss.
fn assert_reported_despite_faults(
    lose: fn(&Log<FaultBackend>, &Log<MemoryBackend>) -> Result<()>,
    is_report: fn(&Error) -> bool,
) -> Result<()> {
    for operation in 0..10 {
        let (disk, orders) = (FaultBackend::new(), new_log()?);
        let outbox = Log::open_on(disk.clone(), Options::new())?;
        outbox.append("delivered")?;
        outbox.ship_to(&orders)?;
        lose(&outbox, &orders)?;
        disk.fail(disk.operations() + operation, Fault::Error);
        let calls = [(); 3].map(|()| outbox.ship_to(&orders));
        let reports = calls.iter().filter(|it| it.as_ref().is_err_and(is_report));
        assert_eq!(reports.count(), 1, "operation {operation}: {calls:?}");
    }
    Ok(())
}

#[test]
fn a_failed_write_of_the_cursor_does_not_hide_the_loss_of_undelivered_records() -> Result<()> {
    assert_reported_despite_faults(
        |outbox, _| outbox.truncate_before(outbox.append("never delivered")?.next()),
        |e| matches!(e, Error::OffsetOutOfRange { .. }),
    )
}

#[test]
fn a_failed_write_of_the_cursor_does_not_hide_that_the_destination_lost_records() -> Result<()> {
    assert_reported_despite_faults(
        |_, orders| orders.reset(),
        |e| matches!(e, Error::DestinationLost { .. }),
    )
}
