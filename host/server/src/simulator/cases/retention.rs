//! The removal of a log's oldest records.

use std::sync::Arc;

use proglog::{Options, Retention};

use super::{A, produced, text_call};
use crate::{
    EngineKind, Mode, StreamLimits, Streams,
    log::JournalLimits,
    simulator::{
        client::Call,
        damage::directory,
        plan::Plan,
        request::{Change, ROOT},
        simulation::Simulation,
        warnings::warnings,
    },
    storage::home::disk::Disk,
};

#[test]
fn an_owner_is_not_charged_for_effects_that_a_checkpoint_has_dropped() {
    let mut simulation = Simulation::scripted(|plan| {
        // Streams have owners only in plans with a journal.
        plan.journal = Some(JournalLimits::default());
        plan.use_tiny_segments();
    });
    let state = directory(A).join("state.json");
    simulation.fill(A, 0);
    (0..100).for_each(|seq| simulation.post(A, produced(seq)));
    // The removal saves one effect for each segment. The next checkpoint keeps only the last.
    simulation.perform(A, Change::RemoveBefore(99));
    let bytes = simulation.disk.read(&state).unwrap().len();
    // After a replay that meets a gap, the first append stores a checkpoint.
    let skip = Call::new("POST", "/v1/records/a?copied=true&skip_to=101".to_owned());
    assert!(simulation.ask(&skip).is_success());
    assert_eq!(simulation.call("POST", "one").0, 204);
    simulation.restart_without_unsynced();
    assert_eq!(simulation.call("POST", "two").0, 204);
    assert!(simulation.disk.read(&state).unwrap().len() < bytes / 2);
    simulation.server().check_accounts(true).unwrap();
}

#[test]
fn failed_reads_after_a_kill_hide_no_producer_of_a_stream() {
    let mut simulation = Simulation::scripted(Plan::use_tiny_segments);
    let pay = |simulation: &Simulation| {
        let call = text_call("POST", A, "pay").header("producer-id", Some("till"));
        let call = (call.header("producer-epoch", Some(0))).header("producer-seq", Some(0));
        simulation.ask(&call)
    };
    assert_eq!(simulation.call("PUT", "one").0, 201);
    assert_eq!(pay(&simulation).status, 200);
    for _ in 0..3 {
        assert_eq!(simulation.call("POST", "-").0, 204);
    }
    simulation.end_process();
    let store = directory(A).join("1.store");
    let files = simulation.disk.volume().files(&directory(A)).unwrap();
    let content = simulation.disk.read(&store).unwrap();
    files.fail_reads("1.store", 0..1);
    simulation.start().unwrap();
    let refused = pay(&simulation);
    assert!(refused.body.contains("repair the log"), "{refused}");
    simulation.end_process();
    // The disk delivers the file again.
    simulation.disk.remove_file(&store).unwrap();
    simulation.disk.write(&store, &content).unwrap();
    simulation.start().unwrap();
    assert_eq!(pay(&simulation).status, 204);
    assert_eq!(simulation.call("GET", ""), (200, "onepay---".to_owned()));
}

#[test]
fn an_unreadable_record_stops_only_the_producers_of_the_root_log() {
    let mut simulation = Simulation::scripted(Plan::use_tiny_segments);
    let append = |simulation: &Simulation, producer: &str| {
        let body = format!(r#"{{"record":{{"value":"eA=="{producer}}}}}"#);
        let call = Call::new("POST", "/".to_owned()).body(body);
        simulation.ask(&call.header("content-type", Some("application/json")))
    };
    let sent = |sequence| format!(r#","producer":{{"id":"YQ==","sequence":{sequence}}}"#);
    for sequence in 0..6 {
        let answer = append(&simulation, &sent(sequence));
        assert!(answer.is_success(), "{answer}");
    }
    simulation.end_process();
    let files = simulation.disk.volume().files(&directory(ROOT)).unwrap();
    files.fail_reads("2.store", 0..1);
    simulation.start().unwrap();
    let (plain, retry) = (append(&simulation, ""), append(&simulation, &sent(2)));
    assert!(plain.is_success(), "{plain}");
    assert!(retry.body.contains("repair the log"), "{retry}");
}

#[test]
fn retention_does_not_warn_of_a_log_that_a_stop_has_closed() {
    let (directory, kind) = (tempfile::tempdir().unwrap(), EngineKind::Native);
    let root = Arc::new(crate::open(kind, directory.path(), Mode::Write, Options::new()).unwrap());
    let streams = Streams::open(
        directory.path(),
        kind,
        Options::new(),
        StreamLimits::default(),
    );
    let streams = streams.with_root_retention(Retention::new().bytes_max(1));
    let _served = streams.serve_root(Arc::clone(&root));
    root.close_anyway().unwrap();
    let before = warnings();
    streams.tidy();
    assert_eq!(warnings(), before);
}
