//! Sequences that the random runs do not reach, or too rarely.

use std::sync::Arc;

use fastrand::Rng;
use proglog::{Fault, Options, Retention};

use super::{
    client::Call, damage::sync_indexes, journal::JOURNAL, plan::Plan, server::RECORD_BYTES_MAX,
    simulation::Simulation, volume::DiskFault, warnings::warnings,
};
use crate::{EngineKind, Mode, StreamLimits, Streams, home::disk::Disk, served::JournalLimits};

const STREAM: &str = "/server/streams/a";

impl Simulation {
    /// Starts a server that uses the journal for everything.
    fn journaling() -> Self {
        fastrand::seed(0);
        let mut plan = Plan::new(&mut Rng::with_seed(0));
        (plan.segment_bytes, plan.index_bytes) = (20_000, 100);
        plan.journal = Some(JournalLimits {
            few_logs: 0,
            synced_singly_max: 0,
            ..JournalLimits::default()
        });
        let mut simulation = Self::new(plan, false);
        simulation.start_journal();
        simulation
    }

    /// Starts the server, and creates unrelated streams to make it open its journal.
    fn start_journal(&mut self) {
        self.start().unwrap();
        for _ in 0..2 {
            let other = format!("/v1/stream/other-{}", self.next_number());
            assert_eq!(self.ask(&Call::new("PUT", other)).status, 201);
        }
        assert!(self.disk.identity(JOURNAL.as_ref()).is_some());
    }

    /// Sends a request to the stream `a`, and returns the status and the body of its answer.
    fn call(&self, method: &'static str, body: &str) -> (u16, String) {
        let call = Call::new(method, "/v1/stream/a".to_owned()).body(body.to_owned());
        let answer = self.ask(&call.header("content-type", Some("text/plain")));
        (answer.status, answer.body)
    }

    fn restart_after_power_cut(&mut self, seed: u64) {
        self.end_process();
        self.disk.volume().cut_power(seed);
        self.start().unwrap();
    }
}

#[test]
fn a_refused_creation_leaves_no_stream() {
    for checkpoints in [false, true] {
        let mut simulation = Simulation::journaling();
        let bytes = usize::try_from(RECORD_BYTES_MAX).unwrap();
        assert_eq!(simulation.call("PUT", &"x".repeat(bytes + 1)).0, 413);
        if checkpoints {
            simulation.empty_journal().unwrap();
        }
        simulation.restart_after_power_cut(0);
        assert_eq!(simulation.call("GET", "").0, 404);
    }
}

#[test]
fn a_failed_creation_is_not_denied_while_a_crash_could_bring_it_back() {
    for heals in [false, true] {
        let mut simulation = Simulation::journaling();
        // Fail the commit, and also the creation of the journal part whose void entry would cancel that commit.
        simulation.disk.volume().plan(1, DiskFault::FailedSync);
        simulation.disk.volume().broken = Some(JOURNAL.into());
        assert_eq!(simulation.call("PUT", "one").0, 500);
        assert_eq!(simulation.call("GET", "").0, 503);
        if heals {
            simulation.disk.volume().heal();
            simulation.server().tidy();
            assert_eq!(simulation.call("GET", "").0, 404);
        }
        simulation.restart_after_power_cut(0);
        assert_eq!(simulation.call("GET", "").0, if heals { 404 } else { 200 });
    }
}

#[test]
fn a_deletion_on_a_full_disk_leaves_the_whole_stream_or_none() {
    for (has_files, operations) in (0..60).flat_map(|it| [(false, it), (true, it)]) {
        let mut simulation = Simulation::journaling();
        assert_eq!(simulation.call("PUT", "one ").0, 201);
        if has_files {
            simulation.empty_journal().unwrap();
        }
        assert_eq!(simulation.call("POST", "two").0, 204);
        simulation.end_process();
        (simulation.disk.volume()).strike(DiskFault::Full { free_bytes: 0 });
        simulation.start().unwrap();
        assert!(simulation.empty_journal().is_err());
        simulation.disk.volume().plan(operations, DiskFault::Crash);
        let is_deleted = simulation.call("DELETE", "").0 == 204;
        assert!(is_deleted || simulation.disk.volume().is_crashed);
        simulation.restart_after_power_cut(operations);
        let (status, body) = simulation.call("GET", "");
        assert!(
            status == 404 || !is_deleted && body == "one two",
            "after {operations}: {body}"
        );
    }
}

#[test]
fn a_stream_in_a_renamed_directory_keeps_its_messages() {
    let mut simulation = Simulation::journaling();
    assert_eq!(simulation.call("PUT", "one ").0, 201);
    simulation.shut_down(None).unwrap();
    let renamed = "/server/streams/a-restored".as_ref();
    simulation.disk.rename(STREAM.as_ref(), renamed).unwrap();
    simulation.start().unwrap();
    assert_eq!(simulation.call("POST", "two").0, 204);
    simulation.restart_after_power_cut(0);
    assert_eq!(simulation.call("GET", ""), (200, "one two".to_owned()));
}

#[test]
fn a_deletion_that_is_not_durable_does_not_undo_the_next_creation() {
    for seed in 0..8 {
        let mut simulation = Simulation::journaling();
        assert_eq!(simulation.call("PUT", "old").0, 201);
        simulation.shut_down(None).unwrap();
        let config = format!("{STREAM}/stream.json");
        simulation.disk.write(config.as_ref(), b"damaged").unwrap();
        simulation.start_journal();
        // Measure a void entry's disk operations, to aim the fault at the sync after DELETE's lookup and rename.
        let before = simulation.disk.volume().operations;
        simulation.server().runtime().block_on(async {
            simulation.server().journal().void(&["c"]).unwrap();
        });
        let operations = simulation.disk.volume().operations - before;
        let fault = DiskFault::Once(Fault::Error);
        simulation.disk.volume().plan(operations + 2, fault);
        assert_eq!(simulation.call("DELETE", "").0, 500);
        assert_eq!(simulation.disk.identity(STREAM.as_ref()), None);
        assert_eq!(simulation.call("PUT", "new").0, 201);
        simulation.restart_after_power_cut(seed);
        assert_eq!(simulation.call("GET", ""), (200, "new".to_owned()));
    }
}

#[test]
fn a_deleted_stream_stays_deleted_wherever_a_checkpoint_ends() {
    for operations in 0.. {
        let mut simulation = Simulation::journaling();
        assert_eq!(simulation.call("PUT", "one").0, 201);
        // Restart, so that the void entry goes to a later journal part than the entries that it cancels.
        simulation.restart_after_power_cut(0);
        assert_eq!(simulation.call("DELETE", "").0, 204);
        simulation.disk.volume().plan(operations, DiskFault::Crash);
        let is_done = simulation.empty_journal().is_ok();
        simulation.restart_after_power_cut(operations);
        assert_eq!(simulation.call("GET", "").0, 404, "after {operations}");
        if is_done {
            break;
        }
    }
}

#[test]
fn nothing_is_lost_wherever_a_replay_a_commit_or_a_checkpoint_fails() {
    let faults = [Fault::Error, Fault::Half].map(DiskFault::Once);
    let faults = [
        DiskFault::Crash,
        DiskFault::Full { free_bytes: 0 },
        faults[0],
        faults[1],
    ];
    for (fault, has_shared_sync) in faults.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        for operations in 0.. {
            let mut simulation = Simulation::journaling();
            simulation.disk.volume().unsynced = has_shared_sync.then(Vec::new);
            assert_eq!(simulation.call("PUT", "one ").0, 201);
            simulation.empty_journal().unwrap();
            // Make the message span whole sectors, so that no later write rewrites them and hides their loss.
            let two = "two ".repeat(300);
            assert_eq!(simulation.call("POST", &two).0, 204);
            simulation.end_process();

            let last = simulation.disk.volume().operations + operations;
            simulation.disk.volume().plan(operations, fault);
            let mut is_acknowledged = false;
            if simulation.start().is_ok() {
                is_acknowledged = simulation.call("POST", "three").0 == 204;
                let _ = simulation.empty_journal();
            }
            let has_struck = simulation.disk.volume().operations > last;
            simulation.restart_after_power_cut(operations);
            let (status, body) = simulation.call("GET", "");
            let rest = body.strip_prefix(&format!("one {two}"));
            let is_whole = rest == Some("three") || rest == Some("") && !is_acknowledged;
            assert!(is_whole, "{fault:?} after {operations}: {status} {body}");
            if !has_struck {
                break;
            }
        }
    }
}

#[test]
fn damage_after_a_failed_checkpoint_is_not_taken_for_a_torn_write() {
    let runs = (0..40).flat_map(|operations| (0..8).map(move |seed| (operations, seed)));
    for (operations, seed) in runs {
        let mut simulation = Simulation::journaling();
        simulation.empty_journal().unwrap();
        simulation.disk.volume().unsynced = (seed % 2 == 0).then(Vec::new);
        assert_eq!(simulation.call("PUT", "one").0, 201);
        assert_eq!(simulation.call("POST", "two").0, 204);
        (simulation.disk.volume()).plan(operations, DiskFault::Once(Fault::Error));
        let _ = simulation.empty_journal();
        simulation.disk.volume().heal();
        simulation.shut_down(None).unwrap();
        let files = simulation.disk.volume().files(STREAM.as_ref()).unwrap();
        sync_indexes(&files);
        let end = files.get("0.store").unwrap().len();
        simulation.flip(
            &mut Rng::with_seed(seed),
            STREAM.as_ref(),
            "0.store",
            end - 1..end,
        );
        simulation.disk.volume().cut_power(seed);
        simulation.start().unwrap();
        let info = simulation.ask(&Call::new("GET", "/v1/info/a".to_owned()));
        assert_eq!(
            info.json()["next_offset"],
            2,
            "after {operations}, seed {seed}"
        );
    }
}

#[test]
fn a_stream_that_a_checkpoint_cannot_open_refuses_appends() {
    let mut simulation = Simulation::journaling();
    assert_eq!(simulation.call("PUT", "").0, 201);
    simulation.empty_journal().unwrap();
    // Append more records than one index holds, so that the checkpoint must open the stream with the engine.
    for _ in 0..10 {
        assert_eq!(simulation.call("POST", "x").0, 204);
    }
    simulation.disk.volume().broken = Some(STREAM.into());
    assert!(simulation.empty_journal().is_err());
    assert_eq!(simulation.call("POST", "more").0, 500);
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
