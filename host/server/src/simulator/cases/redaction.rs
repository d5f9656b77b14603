//! Redactions that meet forks, damage and faults.

use proglog::{
    Durability,
    storage::{Access, Backend, BackendFile},
};

use super::{A, B, ERROR, at_each_operation, text_call};
use crate::{
    simulator::{
        client::Call,
        damage::directory,
        log::Condition,
        plan::Plan,
        request::{Change, Name, path},
        simulation::Simulation,
        volume::DiskFault,
    },
    storage::home::{CONFIG_FILE, disk::Disk},
};

const C: Name = 3;

/// Starts a server with three messages in `a`, and in its fork `b`.
fn with_fork() -> Simulation {
    let mut simulation = Simulation::scripted(|_| ());
    simulation.fill(A, 3);
    simulation.fork(A, B);
    simulation
}

#[test]
fn a_redaction_spares_a_forks_own_record_at_the_sub_offset_of_its_source() {
    let simulation = Simulation::scripted(|_| ());
    let fork = |source, name, offset, body| {
        text_call("PUT", name, body)
            .header("stream-forked-from", Some(path("stream", source)))
            .header("stream-fork-offset", Some(offset))
    };
    for call in [
        text_call("PUT", A, "one "),
        text_call("POST", A, "secret"),
        fork(A, B, "0_1", "").header("stream-fork-sub-offset", Some(4)),
        fork(B, C, "0_0", "own "),
        text_call("POST", C, "sec"),
        Call::new("DELETE", path("records", A) + "?offset=1"),
    ] {
        assert!(simulation.ask(&call).is_success(), "{call}");
    }
    let bodies = [A, B, C].map(|name| simulation.ask(&text_call("GET", name, "")).body);
    assert_eq!(bodies, ["one ", "one ", "own sec"]);
}

#[test]
fn no_redaction_is_acknowledged_for_a_buffered_record_that_is_then_lost() {
    let prepare = || {
        let mut simulation = Simulation::scripted(|_| ());
        simulation.fill(A, 1);
        (0..2).for_each(|_| simulation.post(A, |it| it.durability = Durability::Buffered));
        simulation
    };
    let append = |simulation: &mut Simulation| simulation.append_synced(A).unwrap();
    at_each_operation(ERROR, prepare, append, |simulation, ()| {
        simulation.disk.volume().heal();
        let is_redacted = simulation.attempt(A, Change::Redact(2)).is_success();
        simulation.append_synced(A).unwrap();
        let is_lost = !simulation.audit(A).slots[1].is_sound();
        assert!(!(is_redacted && is_lost), "the buffered records are lost");
        is_lost
    });
}

#[test]
fn a_resumed_redaction_stays_pending_while_a_fork_cannot_be_opened() {
    let is_pending = |simulation: &Simulation| {
        let config = simulation.disk.read(&directory(A).join(CONFIG_FILE));
        String::from_utf8(config.unwrap())
            .unwrap()
            .contains("redacting")
    };
    let redact = |simulation: &mut Simulation| simulation.attempt(A, Change::Redact(1));
    at_each_operation(DiskFault::Crash, with_fork, redact, |simulation, _| {
        simulation.end_process();
        simulation.disk.volume().broken = Some(directory(B));
        simulation.start().unwrap();
        simulation.tidy_server();
        let has_waited = simulation.is_failing() && is_pending(simulation);
        simulation.disk.volume().heal();
        simulation.tidy_server();
        simulation.audit(B);
        assert!(!is_pending(simulation));
        has_waited
    });
}

#[test]
fn failed_reads_leave_no_copy_in_a_fork_and_erase_no_deleted_one() {
    let redact = Call::new("DELETE", path("records", A) + "?offset=1");
    // The bad page is the record's own, or is shared with the fork's last record.
    let layouts: [(fn(&mut Plan), _); 2] =
        [(Plan::use_tiny_segments, "1.store"), (|_| (), "0.store")];
    for ((layout, store), is_deleted) in
        layouts.into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        let mut simulation = Simulation::scripted(layout);
        let succeeds = |simulation: &Simulation, call: Call| {
            let answer = simulation.ask(&call);
            assert!(answer.is_success(), "{store}, {call}: {answer}");
            answer.body
        };
        let fork = text_call("PUT", B, "").header("stream-forked-from", Some(path("stream", A)));
        let [one, secret] =
            [("PUT", "one "), ("POST", "secret ")].map(|it| text_call(it.0, A, it.1));
        for call in [one, secret, fork, text_call("POST", B, "own")] {
            succeeds(&simulation, call);
        }
        let files = simulation.disk.volume().files(&directory(B)).unwrap();
        if is_deleted {
            succeeds(&simulation, text_call("DELETE", B, ""));
        }
        simulation.shut_down(None).unwrap();
        let contents = [store, "0.index"].map(|name| (name, files.get(name).unwrap()));
        simulation.start().unwrap();
        files.fail_reads(store, 0..1);
        // Without its index, a log's end is unknown.
        files.fail_reads("0.index", 0..usize::from(store == "0.store"));
        let answer = simulation.ask(&redact);
        assert!(
            answer.body.contains("try again"),
            "{store}, {is_deleted}: {answer}"
        );

        // The disk delivers the files again.
        simulation.end_process();
        for (name, content) in contents {
            files.remove(name).unwrap();
            let file = files.open(name, Access::Create).unwrap();
            file.write_at(&content, 0).unwrap();
        }
        simulation.start().unwrap();
        succeeds(&simulation, redact.clone());
        if is_deleted {
            succeeds(&simulation, Call::new("POST", path("removed", B)));
        }
        assert_eq!(succeeds(&simulation, text_call("GET", B, "")), "one own");
    }
}

#[test]
fn a_resumed_redaction_spares_a_deleted_forks_own_record() {
    let fork = |name, body| {
        text_call("PUT", name, body).header("stream-forked-from", Some(path("stream", A)))
    };
    let prepare = || {
        let simulation = Simulation::scripted(|_| ());
        for call in [
            text_call("PUT", A, "one "),
            fork(B, "own"),
            text_call("DELETE", B, ""),
            text_call("POST", A, "secret"),
            fork(C, ""),
        ] {
            assert!(simulation.ask(&call).is_success(), "{call}");
        }
        simulation
    };
    let redact = |simulation: &mut Simulation| {
        simulation.ask(&Call::new("DELETE", path("records", A) + "?offset=1"))
    };
    at_each_operation(ERROR, prepare, redact, |simulation, _| {
        simulation.disk.volume().heal();
        let config = simulation.disk.read(&directory(A).join(CONFIG_FILE));
        let is_pending = String::from_utf8(config.unwrap())
            .unwrap()
            .contains("redacting");
        let is_redacted = simulation.call("GET", "").1 == "one ";
        simulation.end_process();
        simulation.start().unwrap();
        simulation.tidy_server();
        let undeleted = simulation.ask(&Call::new("POST", path("removed", B)));
        assert!(undeleted.is_success(), "{undeleted}");
        assert_eq!(simulation.ask(&text_call("GET", B, "")).body, "one own");
        is_pending && is_redacted
    });
}

#[test]
fn a_redaction_in_a_summary_tells_a_deleted_forks_copy_from_its_own_record() {
    let simulation = Simulation::scripted(Plan::use_tiny_segments);
    let succeeds = |call: Call| {
        let answer = simulation.ask(&call);
        assert!(answer.is_success(), "{call}: {answer}");
        answer
    };
    let fork = |name, body| {
        text_call("PUT", name, body).header("stream-forked-from", Some(path("stream", A)))
    };
    succeeds(text_call("PUT", A, "one "));
    succeeds(fork(B, "own"));
    succeeds(text_call("POST", A, "secret "));
    succeeds(fork(C, "last"));
    succeeds(text_call("POST", A, "three"));
    let removals = succeeds(Call::new("GET", path("removals", A))).json();
    let query = format!(
        "?offset=0_2&revision={}",
        removals["revision"].as_str().unwrap()
    );
    succeeds(Call::new("PUT", path("summary", A) + &query).body("state".to_owned()));
    for name in [B, C] {
        succeeds(text_call("DELETE", name, ""));
    }
    let redact = |query| Call::new("DELETE", path("records", A) + "?offset=1" + query);
    // Only the summary still has the record.
    assert_eq!(simulation.ask(&redact("")).status, 409);
    succeeds(redact("&keep_state=false"));
    for (name, kept) in [(B, "one own"), (C, "one last")] {
        succeeds(Call::new("POST", path("removed", name)));
        assert_eq!(succeeds(text_call("GET", name, "")).body, kept);
    }
}

#[test]
fn the_model_tells_a_damaged_copy_that_a_redaction_leaves_from_the_damage_after_it() {
    let mut simulation = with_fork();
    simulation.fill(B, 1);
    simulation.stop(None).unwrap();
    simulation.damage_at(B, 2);
    simulation.damage_at(B, 1);
    let answer = simulation.perform(A, Change::Redact(1));
    assert_eq!(answer.json()["copies_left"], true);
    assert_eq!(simulation.audit(B).slots[1].condition, Condition::Damaged);
}

#[test]
fn a_redaction_in_a_fork_without_its_source_opens_only_relatives() {
    let mut simulation = with_fork();
    simulation.fork(B, C);
    for (method, path) in [
        ("PUT", "/v1/stream/other".to_owned()),
        ("DELETE", path("stream", C)),
        ("DELETE", path("stream", B)),
        ("POST", path("removed", C)),
    ] {
        assert!(simulation.ask(&Call::new(method, path)).is_success());
    }
    simulation.restart_without_unsynced();
    let answer = simulation.ask(&Call::new("DELETE", path("records", C) + "?offset=1"));
    assert_eq!(answer.json()["copies_in"][0], "a");
    assert!(!simulation.server().has_in_memory("other"));
}

#[test]
fn a_resumed_redaction_reaches_a_repaired_fork_and_spares_later_summaries() {
    let prepare = || {
        let mut simulation = with_fork();
        simulation.tidy_server();
        simulation
    };
    let redact = |simulation: &mut Simulation| drop(simulation.attempt(A, Change::Redact(1)));
    at_each_operation(DiskFault::Crash, prepare, redact, |simulation, ()| {
        simulation.end_process();
        let file = directory(B).join(CONFIG_FILE);
        let sound = simulation.disk.read(&file).unwrap();
        simulation.disk.write(&file, b"damaged").unwrap();
        simulation.start().unwrap();
        let source = simulation.call("GET", "").1;
        let removals = simulation
            .ask(&Call::new("GET", path("removals", A)))
            .json();
        let query = format!(
            "?offset=0_3&revision={}",
            removals["revision"].as_str().unwrap()
        );
        let summary = Call::new("PUT", path("summary", A) + &query).body("state".to_owned());
        assert!(simulation.ask(&summary).is_success());
        simulation.restart_without_unsynced();
        simulation.end_process();
        simulation.disk.write(&file, &sound).unwrap();
        simulation.start().unwrap();
        assert_eq!(simulation.ask(&text_call("GET", B, "")).body, source);
        assert_eq!(
            simulation.ask(&Call::new("GET", path("summary", A))).body,
            "state"
        );
        source.len() < 3 * crate::simulator::log::VALUE_BYTES
    });
}

#[test]
fn a_waiting_redaction_outlasts_the_deletion_of_its_stream() {
    let redact = |simulation: &mut Simulation| drop(simulation.attempt(A, Change::Redact(1)));
    at_each_operation(DiskFault::Crash, with_fork, redact, |simulation, ()| {
        simulation.end_process();
        let file = directory(B).join(CONFIG_FILE);
        let sound = simulation.disk.read(&file).unwrap();
        simulation.disk.write(&file, b"damaged").unwrap();
        simulation.start().unwrap();
        let source = simulation.call("GET", "").1;
        assert_eq!(simulation.call("DELETE", "").0, 204);
        assert!(
            simulation
                .ask(&Call::new("DELETE", path("removed", A)))
                .is_success()
        );
        simulation.restart_without_unsynced();
        simulation.server().tidy();
        let is_waiting = simulation.call("GET", "").0 == 410;
        simulation.end_process();
        simulation.disk.write(&file, &sound).unwrap();
        simulation.start().unwrap();
        assert_eq!(simulation.ask(&text_call("GET", B, "")).body, source);
        is_waiting
    });
}
