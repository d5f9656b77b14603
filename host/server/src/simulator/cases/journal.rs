//! Creations, deletions and checkpoints of streams that are in the journal.

use proglog::testing::Fault;

use super::{A, B, ERROR, at_each_operation, text_call};
use crate::{
    simulator::{
        client::Call,
        clock::SECOND_MS,
        journal::JOURNAL,
        request::Change,
        server::{DIRECTORY, RECORD_BYTES_MAX},
        simulation::Simulation,
        volume::DiskFault,
    },
    storage::home::disk::Disk,
};

const STREAM: &str = "/server/streams/a";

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
    let prepare = || {
        let mut simulation = Simulation::journaling();
        assert_eq!(simulation.call("PUT", "old").0, 201);
        simulation.shut_down(None).unwrap();
        let config = format!("{STREAM}/stream.json");
        simulation.disk.write(config.as_ref(), b"damaged").unwrap();
        simulation.start().unwrap();
        simulation.open_journal();
        simulation
    };
    // Returns the server if the fault has struck the sync after DELETE's rename.
    let delete = |operations| {
        let simulation = prepare();
        simulation
            .disk
            .volume()
            .plan(operations, DiskFault::Once(Fault::Error));
        (simulation.call("DELETE", "").0 == 500
            && simulation.disk.identity(STREAM.as_ref()).is_none())
        .then_some(simulation)
    };
    let operations = (0..100).find(|&it| delete(it).is_some()).unwrap();
    for seed in 0..8 {
        let mut simulation = delete(operations).unwrap();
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
    for has_shared_sync in [false, true] {
        let prepare = || {
            let mut simulation = Simulation::journaling();
            simulation.empty_journal().unwrap();
            simulation.disk.volume().unsynced = has_shared_sync.then(Vec::new);
            assert_eq!(simulation.call("PUT", "one").0, 201);
            assert_eq!(simulation.call("POST", "two").0, 204);
            simulation
        };
        let checkpoint = Simulation::empty_journal;
        at_each_operation(ERROR, prepare, checkpoint, |simulation, outcome| {
            simulation.disk.volume().heal();
            simulation.shut_down(None).unwrap();
            simulation.damage_at(A, 1);
            simulation.restart_without_unsynced();
            let info = simulation.ask(&Call::new("GET", "/v1/info/a".to_owned()));
            assert_eq!(info.json()["next_offset"], 2);
            outcome.is_err()
        });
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
fn the_journals_twin_is_not_created_where_a_moved_directory_was() {
    let mut simulation = Simulation::journaling();
    simulation.fill(A, 1);
    simulation.empty_journal().unwrap();
    simulation.fill(A, 1);
    assert_eq!(simulation.parts().len(), 1, "the part must lack its twin");
    (simulation
        .disk
        .rename(DIRECTORY.as_ref(), "/moved".as_ref()))
    .unwrap();
    simulation.is_moved = true;
    // A deletion's entry needs a copy in the twin.
    let answer = simulation.attempt(A, Change::Delete);
    assert_eq!(simulation.disk.identity(DIRECTORY.as_ref()), None);
    assert!(!answer.is_success());
}

/// Kills a server of many streams while its journal has the end of `a` and all of `b`, and starts it again.
fn with_unloaded_streams() -> Simulation {
    let mut simulation = Simulation::scripted(|plan| {
        plan.use_journal();
        plan.seems_large = true;
    });
    assert_eq!(simulation.call("PUT", "one ").0, 201);
    simulation.server().tidy();
    assert_eq!(simulation.call("POST", "two").0, 204);
    assert_eq!(simulation.ask(&text_call("PUT", B, "new")).status, 201);
    simulation.end_process();
    simulation.start().unwrap();
    assert!(!simulation.parts().is_empty());
    assert!(
        !["a", "b"]
            .iter()
            .any(|it| simulation.server().has_in_memory(it))
    );
    simulation
}

#[test]
fn a_request_loads_only_its_own_stream_from_the_journal() {
    let simulation = with_unloaded_streams();
    assert_eq!(simulation.call("GET", "").1, "one two");
    assert!(!simulation.server().has_in_memory("b"));
}

#[test]
fn lists_and_changes_have_the_streams_that_are_not_loaded_yet() {
    for route in ["/v1/streams", "/v1/changes"] {
        let page = with_unloaded_streams().ask(&Call::new("GET", route.to_owned()));
        assert!(
            page.body.contains(r#""a""#) && page.body.contains(r#""b""#),
            "{page}"
        );
    }
}

#[test]
fn a_power_cut_in_the_first_checkpoint_spares_the_streams_that_were_not_loaded() {
    let work = |it: &mut Simulation| (it.call("POST", "!").0, it.empty_journal().is_ok());
    at_each_operation(
        DiskFault::Crash,
        with_unloaded_streams,
        work,
        |simulation, (status, _)| {
            simulation.restart_without_unsynced();
            let found = simulation.call("GET", "").1;
            assert!(
                found == "one two!" || status != 204 && found == "one two",
                "{found}"
            );
            assert_eq!(simulation.ask(&text_call("GET", B, "")).body, "new");
            status == 204
        },
    );
}

fn write_to(simulation: &mut Simulation, method: &'static str, number: u32) {
    let call = Call::new(method, format!("/v1/stream/s{number}"))
        .body("x".to_owned())
        .header("content-type", Some("text/plain"));
    assert!(simulation.ask(&call).is_success());
}

#[test]
fn quiet_appends_use_the_journal_only_while_many_streams_were_written_lately() {
    let mut simulation = Simulation::scripted(|plan| plan.journal = Some(Default::default()));
    let is_journaled = |simulation: &mut Simulation, method, number| {
        simulation.empty_journal().unwrap();
        simulation.advance(SECOND_MS);
        write_to(simulation, method, number);
        !simulation.parts().is_empty()
    };
    for method in ["PUT", "POST"] {
        assert!((0..16).all(|it| !is_journaled(&mut simulation, method, it)));
    }
    assert!(is_journaled(&mut simulation, "PUT", 16));
    assert!((0..17).all(|it| is_journaled(&mut simulation, "POST", it)));
    simulation.advance(60 * SECOND_MS);
    assert!(!is_journaled(&mut simulation, "POST", 0));
}

/// Returns a server that has created a stream each second, from `s0` to `s59`. Only the last three are in its journal.
fn quiet_server() -> Simulation {
    let mut simulation = Simulation::scripted(|plan| plan.journal = Some(Default::default()));
    for number in 0..60 {
        if number == 57 {
            simulation.empty_journal().unwrap();
        }
        for method in ["PUT", "POST"] {
            write_to(&mut simulation, method, number);
        }
        simulation.advance(SECOND_MS);
    }
    simulation
}

#[test]
fn a_quiet_server_puts_its_checkpoint_off_until_a_reader_asks() {
    let simulation = quiet_server();
    let (journal, runtime) = (simulation.server().journal(), simulation.server().runtime());
    let _entered = runtime.enter();
    assert!(!journal.time_to_wait().unwrap().is_zero());
    let wanted = simulation.parts()[0].join("wanted");
    simulation.disk.write_unsynced(&wanted, &[]).unwrap();
    assert!(journal.time_to_wait().unwrap().is_zero());
}

#[test]
fn idle_streams_stay_in_memory_only_while_many_are_written() {
    let mut simulation = quiet_server();
    simulation.server().tidy();
    assert!(simulation.server().has_in_memory("s0"));
    simulation.advance(120 * SECOND_MS);
    simulation.server().tidy();
    assert!(!simulation.server().has_in_memory("s0"));
}

#[test]
fn a_directory_that_is_renamed_after_a_crash_gets_its_records_from_the_journal() {
    for (stored, begins_life) in [("", false), ("one ", false), ("one ", true)] {
        let mut simulation = Simulation::journaling();
        assert_eq!(simulation.call("PUT", stored).0, 201);
        simulation.empty_journal().unwrap();
        if begins_life {
            simulation.restart_without_unsynced();
        }
        assert_eq!(simulation.call("POST", "two").0, 204);
        assert_eq!(simulation.call("POST", "cut").0, 204);
        simulation.end_process();
        let renamed = "/server/streams/a-restored".as_ref();
        simulation.disk.rename(STREAM.as_ref(), renamed).unwrap();
        simulation
            .disk
            .sync_directory("/server/streams".as_ref())
            .unwrap();
        simulation.start().unwrap();
        assert_eq!(simulation.call("GET", "").1, format!("{stored}twocut"));
        let cut = format!("/v1/records/a?after={}", u8::from(!stored.is_empty()));
        assert!(simulation.ask(&Call::new("DELETE", cut)).is_success());
        simulation.restart_without_unsynced();
        assert_eq!(simulation.call("GET", "").1, format!("{stored}two"));
    }
}

#[test]
fn only_a_quiet_server_removes_its_journal_for_a_writer() {
    for is_busy in [false, true] {
        let mut simulation = quiet_server();
        if is_busy {
            (0..10).for_each(|it| write_to(&mut simulation, "POST", it));
        }
        let wanted = simulation.parts()[0].with_file_name("wanted");
        simulation.disk.write_unsynced(&wanted, &[]).unwrap();
        let (journal, runtime) = (simulation.server().journal(), simulation.server().runtime());
        let _entered = runtime.enter();
        assert_eq!(journal.time_to_wait().unwrap().is_zero(), !is_busy);
        journal.checkpoint().unwrap();
        assert_eq!(
            simulation.disk.exists(wanted.parent().unwrap()).unwrap(),
            is_busy
        );
    }
}
