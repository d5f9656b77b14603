//! Deleted streams, their readers, and the streams that take their names.

use super::{A, B, ERROR, FULL, at_each_operation, text_call};
use crate::{
    simulator::{
        client::Call,
        clock::{DAY_MS, SECOND_MS},
        damage::directory,
        faults::Outage,
        model::NEXT,
        plan::Plan,
        removed::KEPT_MS,
        request::Change,
        server::DIRECTORY,
        simulation::Simulation,
        volume::DiskFault,
    },
    storage::home::{CONFIG_FILE, REMOVED, disk::Disk},
};

impl Simulation {
    /// Creates the stream `a` with a life that the clock decides, and returns its end.
    fn create_old(&mut self) -> String {
        self.advance(SECOND_MS);
        let created = self.ask(&text_call("PUT", A, "old"));
        created.header(NEXT).unwrap().to_owned()
    }

    /// Deletes `a` on a full disk, which keeps none of its files.
    fn delete_without_remains(&mut self) {
        self.disk.volume().strike(FULL);
        assert_eq!(self.call("DELETE", "").0, 204);
        let names = self.disk.names("/server/streams".as_ref()).unwrap();
        assert!(!names.iter().any(|it| it.starts_with(REMOVED)), "{names:?}");
    }

    /// Kills the server, and creates `a` again at an earlier time, so that the clock cannot raise its life.
    #[track_caller]
    fn assert_successor_refuses(&mut self, offset: &str) {
        self.end_process();
        self.time.jump(-500);
        self.start().unwrap();
        let created = self.ask(&text_call("PUT", A, "new"));
        assert!(created.header(NEXT) > Some(offset), "{created}");
        let read = self.ask(&Call::new("GET", format!("/v1/stream/a?offset={offset}")));
        assert_eq!(read.kind(), "offset_out_of_range", "{read}");
    }
}

#[test]
fn a_new_stream_does_not_get_the_life_of_a_deleted_one() {
    let mut simulation = Simulation::scripted(|_| ());
    let end = simulation.create_old();
    simulation.delete_without_remains();
    simulation.assert_successor_refuses(&end);
}

#[test]
fn a_new_stream_does_not_get_the_life_of_one_that_only_the_journal_had() {
    for checkpoints in [false, true] {
        let mut simulation = Simulation::journaling();
        let end = simulation.create_old();
        assert_eq!(simulation.disk.identity(&directory(A)), None);
        simulation.delete_without_remains();
        if checkpoints {
            simulation.disk.volume().heal();
            simulation.empty_journal().unwrap();
        }
        simulation.assert_successor_refuses(&end);
    }
}

#[test]
fn a_second_deletion_waits_until_the_catalog_knows_the_forks() {
    let mut simulation = Simulation::scripted(|plan| plan.seems_large = true);
    simulation.fill(A, 1);
    simulation.fork(A, B);
    simulation.perform(A, Change::Delete);
    simulation.crash(Outage::Kill, None).unwrap();
    assert!(!simulation.server().has_in_memory("b"));
    assert_eq!(simulation.attempt(A, Change::Delete).status, 410);
}

#[test]
fn a_deleted_fork_does_not_keep_its_sources_name_in_use_when_a_request_forks_it() {
    let mut simulation = Simulation::scripted(|plan| plan.seems_large = true);
    simulation.fill(A, 1);
    simulation.fork(A, B);
    simulation.restart_without_unsynced();
    simulation.perform(A, Change::Delete);
    simulation.perform(B, Change::Delete);
    assert!(simulation.server().has_in_memory("b"));
    let creation = simulation.creation(Some(B));
    assert_eq!(simulation.attempt(A, creation).status, 404);
}

#[test]
fn the_model_lets_a_reader_meet_a_removal_just_before_a_deletion() {
    let mut simulation = Simulation::scripted(Plan::use_tiny_segments);
    simulation.fill(A, 3);
    assert_eq!(simulation.attempt(A, Change::RemoveBefore(2)).status, 200);
    assert_eq!(simulation.read_from(A, 1).status, 410);
    simulation.perform(A, Change::Delete);
    simulation.serve_readers(true).unwrap();
}

#[test]
fn a_page_of_changes_outlasts_the_deletion_of_a_stream_whose_end_is_unknown() {
    for lead in 0..6 {
        let mut simulation = Simulation::scripted(|_| ());
        simulation.fill(A, 1);
        let server = simulation.server();
        server.load_catalog();
        assert_eq!(simulation.call("DELETE", "").0, 204);
        assert!(
            simulation
                .ask(&Call::new("POST", "/v1/removed/a".to_owned()))
                .is_success()
        );
        let changes = Call::new("GET", "/v1/changes".to_owned());
        let [deletion, page] = server.begin_both([&text_call("DELETE", A, ""), &changes], lead);
        let page = server.finish(page);
        assert!(
            page.status == 200 && !page.body.contains("unreadable"),
            "{page}"
        );
        assert_eq!(server.finish(deletion).status, 204);
    }
}

/// Starts a server whose journal has the last message of `a`.
fn with_tail() -> Simulation {
    let mut simulation = Simulation::journaling();
    assert_eq!(simulation.call("PUT", "one ").0, 201);
    simulation.empty_journal().unwrap();
    assert_eq!(simulation.call("POST", "two").0, 204);
    simulation
}

fn undelete_after_restart(simulation: &mut Simulation) -> (u16, String) {
    simulation.restart_without_unsynced();
    simulation.ask(&Call::new("POST", "/v1/removed/a".to_owned()));
    simulation.call("GET", "")
}

#[test]
fn a_stream_that_is_deleted_while_its_files_fail_comes_back_whole() {
    let delete = |simulation: &mut Simulation| simulation.call("DELETE", "").0;
    at_each_operation(ERROR, with_tail, delete, |simulation, status| {
        assert_eq!(undelete_after_restart(simulation).1, "one two");
        status == 204
    });
}

#[test]
fn a_stream_whose_directory_cannot_be_written_comes_back_whole_or_is_erased_whole() {
    for (method, status) in [("POST", 200), ("DELETE", 404)] {
        let mut simulation = with_tail();
        simulation.disk.volume().broken = Some(directory(A));
        assert_eq!(simulation.call("DELETE", "").0, 204);
        simulation.restart_without_unsynced();
        assert_eq!(simulation.call("GET", "").0, 404);
        let has_tail = |it: &Simulation| {
            let names = it.disk.names(directory(A).parent().unwrap()).unwrap();
            names.iter().any(|it| it.starts_with(".tail"))
        };
        let streams = simulation
            .disk
            .subdirectories(directory(A).parent().unwrap())
            .unwrap();
        simulation.disk.volume().broken = streams
            .into_iter()
            .find(|it| it.to_string_lossy().contains(REMOVED));
        assert_eq!(
            simulation
                .ask(&Call::new("DELETE", "/v1/removed/a".to_owned()))
                .status,
            500
        );
        simulation.disk.volume().heal();
        assert!(has_tail(&simulation));
        simulation.ask(&Call::new(method, "/v1/removed/a".to_owned()));
        let found = simulation.call("GET", "");
        assert!(
            found.0 == status && (status == 404 || found.1 == "one two"),
            "{found:?}"
        );
        assert!(!has_tail(&simulation));
    }
}

#[test]
fn a_stream_that_is_deleted_on_a_full_disk_does_not_come_back_in_part() {
    let prepare = || {
        let simulation = with_tail();
        simulation.disk.volume().strike(FULL);
        simulation
    };
    let delete = |simulation: &mut Simulation| drop(simulation.call("DELETE", ""));
    at_each_operation(DiskFault::Crash, prepare, delete, |simulation, ()| {
        let (status, body) = undelete_after_restart(simulation);
        assert!(status == 404 || body == "one two", "{body}");
        status == 404
    });
}

#[test]
fn a_stream_that_a_client_has_found_expired_stays_so_after_a_kill() {
    for method in ["GET", "HEAD", "POST", "DELETE"] {
        for mut simulation in [Simulation::scripted(|_| ()), Simulation::journaling()] {
            let create = text_call("PUT", A, "old").header("stream-ttl", Some(2));
            assert_eq!(simulation.ask(&create).status, 201);
            simulation.advance(3 * SECOND_MS);
            assert_eq!(simulation.call(method, "new").0, 404);
            simulation.restart_without_unsynced();
            assert_eq!(simulation.call("GET", "").0, 404, "{method}");
        }
    }
}

#[test]
fn a_fork_that_is_found_damaged_before_the_catalog_is_read_frees_its_sources_name() {
    let mut simulation = Simulation::scripted(|plan| plan.seems_large = true);
    simulation.fill(A, 1);
    simulation.fork(A, B);
    simulation.shut_down(None).unwrap();
    simulation.flip_bit(&directory(B), CONFIG_FILE, 10, 1);
    simulation.start().unwrap();
    assert_eq!(simulation.ask(&text_call("GET", B, "")).status, 500);
    assert_eq!(simulation.call("DELETE", "").0, 204);
    assert_eq!(simulation.call("PUT", "").0, 201);
}

#[test]
fn the_last_removal_is_undone_although_the_clock_was_set_back() {
    for restarts in [false, true] {
        let mut simulation = Simulation::scripted(|_| ());
        for message in ["first", "second", "third"] {
            assert_eq!(simulation.call("PUT", message).0, 201);
            assert_eq!(simulation.call("DELETE", "").0, 204);
            simulation.time.jump(-60_000);
            if restarts {
                simulation.restart_without_unsynced();
            }
        }
        simulation.time.correct();
        let undelete = Call::new("POST", "/v1/removed/a".to_owned());
        assert!(simulation.ask(&undelete).is_success());
        assert_eq!(simulation.call("GET", "").1, "third");
    }
}

#[test]
fn a_removal_after_one_that_is_dated_next_year_is_the_last_and_is_kept_as_usual() {
    for (quarters, is_kept) in [(0, true), (3, true), (5, false)] {
        let mut simulation = Simulation::scripted(|_| ());
        simulation.time.jump((365 * DAY_MS).cast_signed());
        assert_eq!(simulation.call("PUT", "older").0, 201);
        assert_eq!(simulation.call("DELETE", "").0, 204);
        simulation.advance(SECOND_MS);
        for method in ["PUT", "DELETE"] {
            assert!(simulation.ask(&text_call(method, B, "")).is_success());
        }
        simulation.time.correct();
        simulation.advance(KEPT_MS / 2);
        assert_eq!(simulation.call("PUT", "newer").0, 201);
        assert_eq!(simulation.call("DELETE", "").0, 204);
        simulation.advance(quarters * KEPT_MS / 4);
        simulation.server().tidy();
        let undelete = Call::new("POST", "/v1/removed/a".to_owned());
        assert_eq!(simulation.ask(&undelete).is_success(), is_kept);
        assert_eq!(simulation.call("GET", "").1 == "newer", is_kept);
        let other = Call::new("POST", "/v1/removed/b".to_owned());
        assert_eq!(simulation.ask(&other).is_success(), quarters == 0);
    }
}

#[test]
fn a_removal_that_waits_for_a_fork_is_the_last_although_the_clock_was_set_back() {
    let mut simulation = Simulation::scripted(|_| ());
    assert_eq!(simulation.call("PUT", "older").0, 201);
    assert_eq!(simulation.call("DELETE", "").0, 204);
    simulation.time.jump(-60_000);
    assert_eq!(simulation.call("PUT", "newer").0, 201);
    let fork = text_call("PUT", B, "").header("stream-forked-from", Some("/v1/stream/a"));
    assert_eq!(simulation.ask(&fork).status, 201);
    assert_eq!(simulation.call("DELETE", "").0, 204);
    let listed = simulation
        .ask(&Call::new("GET", "/v1/removed".to_owned()))
        .json();
    let [older_ms, newer_ms] =
        [0, 1].map(|it| listed["streams"][it]["removed_ms"].as_u64().unwrap());
    assert_eq!(newer_ms, older_ms + 1);
    simulation.advance(120 * SECOND_MS);
    assert_eq!(simulation.ask(&text_call("DELETE", B, "")).status, 204);
    simulation.server().tidy();
    let undelete = Call::new("POST", "/v1/removed/a".to_owned());
    assert!(simulation.ask(&undelete).is_success());
    assert_eq!(simulation.call("GET", "").1, "newer");
}

#[test]
fn a_deletion_that_a_start_finishes_is_the_last_although_the_clock_was_set_back() {
    let prepare = || {
        let mut simulation = with_tail();
        assert_eq!(simulation.call("DELETE", "").0, 204);
        simulation.time.jump(-60_000);
        assert_eq!(simulation.call("PUT", "three ").0, 201);
        simulation.empty_journal().unwrap();
        assert_eq!(simulation.call("POST", "four").0, 204);
        simulation.disk.volume().broken = Some(directory(A));
        simulation
    };
    let delete = |simulation: &mut Simulation| simulation.call("DELETE", "").0;
    at_each_operation(DiskFault::Crash, prepare, delete, |simulation, _| {
        simulation.end_process();
        simulation.disk.volume().heal();
        let was_in_place = simulation.disk.exists(&directory(A)).unwrap();
        simulation.start().unwrap();
        simulation.restart_without_unsynced();
        // The newer stream is not kept if the crash came before its tail was saved.
        let removed = simulation.ask(&Call::new("GET", "/v1/removed".to_owned()));
        let keeps_both = removed.json()["streams"][1].is_object();
        if keeps_both {
            assert_eq!(undelete_after_restart(simulation).1, "three four");
        }
        was_in_place && keeps_both
    });
}

#[test]
fn erasing_a_name_spares_the_unreadable_streams_of_other_names() {
    // Each case has the new content of `stream.json`, and whether that appears before the deletion.
    for (content, is_before, status) in [
        ("{", true, 204),
        (r#"{"name":"a","#, false, 204),
        ("{", false, 404),
    ] {
        let mut simulation = Simulation::scripted(|_| ());
        let damage = |it: &mut Simulation| {
            it.shut_down(None).unwrap();
            let mut all = it.disk.subdirectories("/server/streams".as_ref()).unwrap();
            all.retain(|it| !it.ends_with(".journal"));
            it.disk
                .write(&all[0].join(CONFIG_FILE), content.as_bytes())
                .unwrap();
            it.start().unwrap();
        };
        assert_eq!(simulation.call("PUT", "paid").0, 201);
        if is_before {
            damage(&mut simulation);
        }
        assert_eq!(simulation.call("DELETE", "").0, 204);
        damage(&mut simulation);

        let ask = |method, name| simulation.ask(&Call::new(method, format!("/v1/removed{name}")));
        let is_left = || ask("GET", "").body.contains(REMOVED);
        assert_eq!((ask("DELETE", "/b").status, is_left()), (404, true));
        assert_eq!(
            (ask("DELETE", "/a").status, is_left()),
            (status, status == 404)
        );
    }
}

#[test]
fn a_retry_finishes_an_erasure_that_was_killed() {
    let prepare = || {
        let simulation = Simulation::scripted(|_| ());
        assert_eq!(simulation.call("PUT", "private").0, 201);
        assert_eq!(simulation.call("DELETE", "").0, 204);
        simulation
    };
    let erase = |simulation: &mut Simulation| {
        let call = Call::new("DELETE", "/v1/removed/a".to_owned());
        simulation.ask(&call).status
    };
    at_each_operation(DiskFault::Crash, prepare, erase, |simulation, _| {
        simulation.end_process();
        simulation.disk.volume().heal();
        simulation.start().unwrap();
        let list = Call::new("GET", "/v1/removed".to_owned());
        let page = simulation.ask(&list).json();
        assert!(page["nameless"].is_null(), "{page}");
        let status = erase(simulation);
        let all = simulation.disk.subdirectories("/server/streams".as_ref());
        for path in all.unwrap().iter().filter(|it| !it.ends_with(".journal")) {
            let names = simulation.disk.names(path).unwrap();
            assert!(names.is_empty(), "{names:?}");
        }
        page["streams"][0].is_null() && status == 204
    });
}

#[test]
fn a_damaged_stream_is_not_reported_as_deleted_after_the_directory_has_moved() {
    let mut simulation = Simulation::scripted(|_| ());
    simulation.create_old();
    simulation.end_process();
    let config = directory(A).join(CONFIG_FILE);
    simulation.disk.write(&config, b"damaged").unwrap();
    simulation.start().unwrap();
    assert_eq!(simulation.call("GET", "").0, 500);

    let disk = &simulation.disk;
    disk.rename(DIRECTORY.as_ref(), "/moved".as_ref()).unwrap();
    let (status, body) = simulation.call("DELETE", "");
    assert_eq!(status, 500, "{body}");
    assert!(body.contains("was moved"), "{body}");
}
