//! Tests recovery when the cache has bytes that the disk lacks, and there is no space for a copy of the store.

use std::fs;

use proglog_tests::seeds;

use crate::{
    disk::{Failure, Fault, Operation},
    machine::{FileSystem, Machine},
    process::{Found, LogProcess, Task},
};

const RECORDS: u64 = 40;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Store {
    Plain,
    Linked,
    InOverlay,
}

/// Checks that the log opens for writing only once there is space, and that its records then survive a power cut.
pub(crate) fn wait_for_space(kind: FileSystem, native: bool) -> Result<(), String> {
    let mut machine = Machine::new(kind)?;
    for store in [Store::Plain, Store::Linked, Store::InOverlay] {
        with_store(&mut machine, native, store).map_err(|e| format!("{store:?}: {e}"))?;
    }
    Ok(())
}

fn with_store(machine: &mut Machine, native: bool, store: Store) -> Result<(), String> {
    machine.begin();
    let overlay = (store == Store::InOverlay).then(|| machine.overlay());
    let overlay = overlay.transpose()?;
    let directory = (overlay.as_ref()).map_or(machine.directory(), |it| it.0.clone());
    let open = |directory| Task::Open {
        directory,
        native,
        to_write: true,
        segment_bytes: 1 << 20,
    };
    let append = |numbers, synced| Task::Append { numbers, synced };
    let mut writer = LogProcess::start();
    writer.perform(&open(directory.clone()))?;
    writer.perform(&append(vec![0], true))?;
    writer.perform(&append((1..RECORDS).collect(), false))?;
    machine.fail(Fault {
        operation: Operation::WriteFiles,
        after: 0,
        failure: Failure::UntilHealed,
    });
    assert!(writer.perform(&Task::Sync).is_err());
    drop(writer);
    machine.heal();
    if store == Store::Linked {
        fs::hard_link(directory.join("0.store"), directory.with_file_name("link")).unwrap();
    }

    machine.fill(0);
    match LogProcess::start().perform(&open(directory.clone())) {
        Err(refusal) if refusal.contains("free space for a copy") => {}
        other => return Err(format!("on the full disk: {other:?}")),
    }
    machine.heal();
    let recovered = LogProcess::start().perform(&open(directory))?;
    assert_eq!(recovered.durable, RECORDS);
    drop(overlay);
    machine.cut_power(&mut seeds::rng());
    let kept = LogProcess::start().perform(&open(machine.directory()))?;
    assert_eq!(
        kept.records,
        Vec::from_iter((0..RECORDS).map(Found::Record))
    );
    Ok(())
}
