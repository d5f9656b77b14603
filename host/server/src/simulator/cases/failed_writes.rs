//! Requests that fail on the disk, and may take effect all the same.

use super::{A, ERROR, at_each_operation};
use crate::simulator::{
    log::Bookmark,
    model::NEXT,
    plan::Plan,
    removals::removals,
    request::{Change, Summarize},
    simulation::Simulation,
};

fn with_one_message(adjust: fn(&mut Plan)) -> Simulation {
    let mut simulation = Simulation::scripted(adjust);
    simulation.fill(A, 1);
    simulation
}

#[test]
fn a_summary_is_durable_before_it_is_served() {
    let summarize = |simulation: &mut Simulation| {
        let removals = simulation.ask(&removals(A)).json();
        let summary = Summarize {
            at: Bookmark::plain(1),
            revision: removals["revision"].as_str().unwrap().to_owned(),
            keeps_history: true,
            content: "summary".to_owned(),
            made_of: Vec::new(),
        };
        simulation.attempt(A, Change::Summarize(summary))
    };
    let prepare = || with_one_message(|plan| plan.has_replicas = true);
    at_each_operation(ERROR, prepare, summarize, |simulation, answer| {
        simulation.disk.volume().heal();
        let is_served = simulation.audit(A).summary.is_some();
        simulation.restart_without_unsynced();
        simulation.audit(A);
        is_served && !answer.is_success()
    });
}

/// Lets a reader get a failed append, just before a change after which no audit can see that state.
fn read_failed_append_before(change: fn(&mut Simulation) -> Change) {
    let prepare = || with_one_message(|_| ());
    let append = |simulation: &mut Simulation| {
        let message = simulation.message(A, |_| ());
        simulation.attempt(A, message)
    };
    at_each_operation(ERROR, prepare, append, |simulation, answer| {
        simulation.disk.volume().heal();
        simulation.close_logs();
        let end = simulation.read_from(A, 0).number(NEXT);
        let change = change(simulation);
        simulation.perform(A, change);
        simulation.serve_readers(true).unwrap();
        !answer.is_success() && end == Some(2)
    });
}

#[test]
fn the_model_lets_a_reader_get_a_failed_append_before_a_closure() {
    read_failed_append_before(|simulation| simulation.message(A, |it| it.marks.closes = true));
}

#[test]
fn the_model_lets_a_reader_get_a_failed_append_before_a_redaction() {
    read_failed_append_before(|_| Change::Redact(0));
}

#[test]
fn the_model_lets_a_reader_get_a_failed_append_before_a_deletion() {
    read_failed_append_before(|_| Change::Delete);
}

#[test]
fn the_model_doubts_a_failed_append_that_is_removed_unread() {
    let prepare = || with_one_message(|plan| plan.ships = true);
    let ship = |simulation: &mut Simulation| {
        let record = simulation.message(A, |it| it.marks.shipped = Some(0));
        simulation.attempt(A, record)
    };
    at_each_operation(ERROR, prepare, ship, |simulation, answer| {
        simulation.disk.volume().heal();
        simulation.append_synced(A).unwrap();
        if !simulation.attempt(A, Change::RemoveBefore(3)).is_success() {
            // The append has left neither a record nor a gap.
            return false;
        }
        // Until it is cut, this record hides which of the two it was.
        simulation.post(A, |it| it.marks.shipped = Some(1));
        simulation.perform(A, Change::Cut { end: 3 });
        let is_gap = simulation.audit(A).shipped().is_none();
        is_gap && !answer.is_success()
    });
}
