//! Reads and removals on a disk without free bytes or inodes.

use super::{A, FULL, at_each_operation, produced};
use crate::simulator::{
    client::Call,
    log::Condition,
    plan::Plan,
    request::{Change, Request},
    simulation::Simulation,
    volume::DiskFault,
};

#[test]
fn the_journal_does_not_bring_compacted_records_back_on_a_full_disk() {
    let mut simulation = Simulation::scripted(|plan| {
        plan.use_journal();
        plan.use_tiny_segments();
    });
    simulation.open_journal();
    simulation.fill(A, 1);
    (0..4).for_each(|_| simulation.post(A, |it| it.key = Some(0)));
    simulation.perform(A, Change::Compact);
    assert_eq!(simulation.audit(A).slots[1].condition, Condition::Removed);
    // Only the journal has this message, so the stream cannot be opened without space.
    simulation.fill(A, 1);
    simulation.end_process();
    simulation.disk.volume().strike(FULL);
    simulation.start().unwrap();
    // A search by time needs an engine, and gets the files with the journal's records laid over them.
    let search = Call::new("GET", "/v1/records/a?since=0".to_owned());
    assert_eq!(simulation.ask(&search).status, 200);
    for offset in [0, 1] {
        assert_eq!(simulation.read_from(A, offset).status, 200);
    }
    simulation.serve_readers(true).unwrap();
    assert!(simulation.empty_journal().is_err());
}

#[test]
fn the_spare_inodes_survive_a_power_cut() {
    let mut simulation = Simulation::scripted(|plan| {
        plan.use_journal();
        plan.has_inodes = true;
    });
    simulation.open_journal();
    simulation.fill(A, 1);
    simulation.restart_without_unsynced();
    (simulation.disk.volume()).strike(DiskFault::NoInodes { free_inodes: 0 });
    // The deletion needs inodes for a new part of the journal.
    assert_eq!(simulation.call("DELETE", "").0, 204);
}

#[test]
fn the_model_expects_no_spare_space_on_a_disk_that_was_too_full_to_reserve_it() {
    let prepare = || Simulation::scripted(Plan::use_tiny_segments);
    let create = |simulation: &mut Simulation| {
        let creation = simulation.creation(None);
        simulation.attempt(A, creation).is_success() && !simulation.is_failing()
    };
    let nearly_full = DiskFault::Full { free_bytes: 10_000 };
    at_each_operation(nearly_full, prepare, create, |simulation, is_created| {
        if !is_created {
            return false;
        }
        simulation.clear_harmless_fault();
        // With a producer, the removal must write `state.json` first.
        (0..3).for_each(|seq| simulation.post(A, produced(seq)));
        simulation.disk.volume().strike(FULL);
        let (name, change) = (A, Change::RemoveBefore(2));
        let answer = simulation.remove_on_full_disk(Request { name, change });
        !answer.unwrap().is_success()
    });
}
