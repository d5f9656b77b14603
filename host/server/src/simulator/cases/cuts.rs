//! The senders and positions that a log has after a cut.

use super::{A, produced};
use crate::simulator::{
    client::Call,
    request::{Change, ROOT, path},
    simulation::Simulation,
};

#[test]
fn a_redaction_does_not_hide_the_cut_of_a_followed_files_record() {
    for name in [A, ROOT] {
        let sequence = |simulation: &Simulation| {
            let call = Call::new("POST", path("positions", name));
            let answer = simulation.ask(&call.body(r#"{"origins":[""]}"#.to_owned()));
            answer.json()["files"][0]["sequence"].as_u64().unwrap_or(0)
        };
        let mut simulation = Simulation::scripted(|plan| plan.numbers_records = true);
        simulation.fill(name, 1);
        simulation.post(name, |it| it.marks.numbered = Some((0, 1)));
        simulation.perform(name, Change::Follow(1));
        assert_eq!(sequence(&simulation), 1);
        simulation.perform(name, Change::Cut { end: 1 });
        simulation.fill(name, 2);
        simulation.perform(name, Change::Redact(1));
        // The replay after this cut meets the gap, and cannot tell whose record was there.
        simulation.perform(name, Change::Cut { end: 2 });
        assert_eq!(sequence(&simulation), 0);
        simulation.audit(name);
    }
}

#[test]
fn a_cut_of_the_root_log_keeps_the_producer_of_a_damaged_record() {
    let mut simulation = Simulation::scripted(|plan| {
        plan.use_tiny_segments();
        plan.numbers_records = true;
    });
    // Only the first of these appends writes `state.json`.
    simulation.post(ROOT, |it| it.marks.numbered = Some((1, 1)));
    simulation.post(ROOT, |it| it.marks.numbered = Some((1, 2)));
    simulation.fill(ROOT, 2);
    simulation.damage_at(ROOT, 1);
    simulation.perform(ROOT, Change::Cut { end: 3 });
    assert_eq!(simulation.audit(ROOT).numbered(1), Some((2, 1)));
}

#[test]
fn the_model_lets_a_cut_forget_the_producer_of_a_damaged_record_at_once() {
    let mut simulation = Simulation::scripted(|plan| plan.use_tiny_segments());
    simulation.fill(A, 0);
    simulation.post(A, produced(0));
    simulation.fill(A, 1);
    simulation.post(A, produced(1));
    simulation.damage_at(A, 0);
    assert_eq!(simulation.attempt(A, Change::Cut { end: 2 }).status, 200);
    let next = simulation.message(A, produced(1));
    assert_eq!(simulation.attempt(A, next).kind(), "producer_gap");
    simulation.audit(A);
}
