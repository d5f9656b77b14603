//! A mirror leaves its destination usable, whatever the original has removed.

use std::{ops::ControlFlow, path::Path, process::Command};

use base64::{Engine, prelude::BASE64_STANDARD};
use proglog::{Log, NewRecord, Offset, Options, Record};
use proglog_engine::{ErrorKind, Mode};
use proglog_harness::Server;
use proglog_server::{EngineKind, Home, Mirror};
use serde_json::json;
use tempfile::tempdir;

use super::{mirror, succeeds};
use crate::{
    postgres::Postgres,
    store::{Store, on_each_store, serve, serve_directory},
};

on_each_store!(plain:
    an_unrelated_log_is_left_as_it_is,
    a_refused_copy_stays_usable,
    a_deletion_is_repeated_and_can_be_undone_until_the_erasure,
    a_stream_that_is_deleted_in_a_cluster_is_erased_in_the_copy,
    a_summary_that_a_removal_has_withdrawn_leaves_the_copy,
    removed_records_are_skipped_with_a_warning_if_they_may_have_deleted_a_key,
    a_key_whose_tombstone_was_compacted_is_removed_or_reported,
);

pub(super) const DROP_TOMBSTONES: &str = r#"{"tombstones_kept":{"secs":0,"nanos":0}}"#;

pub(super) fn local(path: &Path) -> Home {
    Home::directory(EngineKind::Native, path)
}

pub(super) fn catch_up(mirror: &mut Mirror) -> proglog_engine::Result<()> {
    mirror.catch_up(&mut |_| ControlFlow::Continue(()))
}

pub(super) fn keyed(key: &str, value: &str) -> String {
    json!({"key": BASE64_STANDARD.encode(key), "value": BASE64_STANDARD.encode(value)}).to_string()
}

pub(super) fn records(home: &Home) -> Vec<Record> {
    let log = home.open(Mode::Read, Options::new()).unwrap();
    log.scan(log.lowest_offset().unwrap())
        .map(Result::unwrap)
        .collect()
}

fn values(home: &Home) -> String {
    records(home)
        .iter()
        .map(|it| String::from_utf8_lossy(it.value()))
        .collect()
}

fn copy_once(from: Home, to: Home) -> Result<(), ErrorKind> {
    catch_up(&mut Mirror::new(from, to, Options::new())).map_err(|it| it.kind())
}

pub(super) fn warns_of_keys(mirror: &Mirror) -> bool {
    mirror
        .warnings()
        .iter()
        .any(|it| it.contains("may have keys"))
}

fn copy_warns_of_keys(from: Home, to: Home) -> bool {
    let mut mirror = Mirror::new(from, to, Options::new());
    catch_up(&mut mirror).unwrap();
    warns_of_keys(&mirror)
}

fn summarize(server: &Server, name: &str) {
    server.ok(&server.summary_request(name), "0");
}

fn an_unrelated_log_is_left_as_it_is(store: &dyn Store) {
    let server = serve(store, "--dir shop");
    // On NATS, a stream that is named without its server is a plain log, which has no id.
    let equal = (store.engine() != "nats").then_some(("equal", "[1,2]"));
    for (name, messages) in [("longer", "[1,2,3]")].into_iter().chain(equal) {
        server.ok(&format!("PUT /v1/stream/{name}"), messages);
        summarize(&server, name);
        let other = tempdir().unwrap();
        Log::open(&other, Options::new())
            .unwrap()
            .append_batch(["a", "b"])
            .unwrap();
        let copied = copy_once(
            store.home(&format!("shop/streams/{name}")),
            local(other.path()),
        );
        assert_eq!(copied, Err(ErrorKind::Conflict));
        assert_eq!(values(&local(other.path())), "ab");
    }
}

fn a_refused_copy_stays_usable(store: &dyn Store) {
    let (server, copy) = (serve(store, "--dir shop"), tempdir().unwrap());
    let run = || copy_once(store.home("shop"), local(copy.path()));
    server.ok("PUT /v1/stream/a", "[1,2]");
    server.ok("PUT /v1/stream/b", "");
    run().unwrap();
    server.ok("POST /v1/stream/a", "3");
    summarize(&server, "a");
    let diverged = Log::open(copy.path().join("streams/b"), Options::new()).unwrap();
    diverged.append("1").unwrap();
    diverged.close().unwrap();
    assert_eq!(run(), Err(ErrorKind::Conflict));
    local(copy.path()).check_finished().unwrap();
    assert_eq!(values(&local(&copy.path().join("streams/a"))), "12");
}

fn a_deletion_is_repeated_and_can_be_undone_until_the_erasure(store: &dyn Store) {
    let root = tempdir().unwrap();
    let server = serve_directory(root.path());
    let run = || succeeds(mirror(store, root.path(), "--to", "shop"));
    let copied = |name: &str| store.home(&format!("shop/streams/{name}"));
    let names = ["deleted", "erased", "reused", "undeleted"];
    for name in names {
        server.ok(&format!("PUT /v1/stream/{name}"), "1");
    }
    run();
    for name in names {
        server.ok(&format!("DELETE /v1/stream/{name}"), "");
    }
    server.ok("PUT /v1/stream/reused", "2");
    assert_eq!(run(), "mirrored 1 record of 2 logs; up to date\n");
    assert_eq!(names.map(|it| values(&copied(it))), ["1", "1", "2", "1"]);
    server.ok("DELETE /v1/removed/erased", "");
    server.ok("POST /v1/removed/undeleted", "");
    assert_eq!(run(), "mirrored 0 records of 3 logs; up to date\n");
    assert!(copied("erased").open(Mode::Read, Options::new()).is_err());
    let moved = serve(store, "--dir shop");
    let is_served = |name| moved.status(&format!("GET /v1/stream/{name}")) == 200;
    assert_eq!(names.map(is_served), [false, false, true, true]);
    assert_eq!(moved.ask("PUT /v1/stream/deleted", &[], "").0, 201);
}

fn a_stream_that_is_deleted_in_a_cluster_is_erased_in_the_copy(store: &dyn Store) {
    let (server, copy) = (serve(store, "--dir shop"), tempdir().unwrap());
    let run = || succeeds(mirror(store, copy.path(), "--from", "shop"));
    server.ok("PUT /v1/stream/deleted", "1");
    server.ask("PUT /v1/stream/expiring", &[("stream-ttl", "9000")], "1");
    server.ok("PUT /v1/stream/reused", "1");
    run();
    for name in ["deleted", "expiring", "reused"] {
        server.ok(&format!("DELETE /v1/stream/{name}"), "");
    }
    server.ok("PUT /v1/stream/reused", "3");
    // On NATS, a server stores its latest removals when it stops.
    server.stop();
    assert_eq!(run(), "mirrored 1 record of 2 logs; up to date\n");
    assert_eq!(values(&local(&copy.path().join("streams/reused"))), "3");
    assert_eq!(copy.path().join("streams").read_dir().unwrap().count(), 1);
}

fn a_summary_that_a_removal_has_withdrawn_leaves_the_copy(store: &dyn Store) {
    let (server, copy) = (serve(store, "--dir shop"), tempdir().unwrap());
    let open = || Mirror::new(store.home("shop"), local(copy.path()), Options::new());
    for name in ["a", "b"] {
        server.ok(&format!("PUT /v1/stream/{name}"), "1");
        server.ok(&(server.summary_request(name) + "&history=keep"), "0");
        for message in ["2", "3"] {
            server.ok(&format!("POST /v1/stream/{name}"), message);
        }
    }
    let is_copied = |name| copy.path().join(format!("streams/{name}/summary")).exists();
    let withdraw = |name| {
        server.ok(&format!("DELETE /v1/records/{name}?before=2"), "");
        assert_eq!(server.status(&format!("GET /v1/summary/{name}")), 404);
    };

    let mut mirror = open();
    catch_up(&mut mirror).unwrap();
    withdraw("a");
    catch_up(&mut mirror).unwrap();
    assert_eq!(["a", "b"].map(is_copied), [false, true]);

    drop(mirror);
    withdraw("b");
    catch_up(&mut open()).unwrap();
    assert_eq!(["a", "b"].map(is_copied), [false, false]);
}

fn removed_records_are_skipped_with_a_warning_if_they_may_have_deleted_a_key(store: &dyn Store) {
    let root = tempdir().unwrap();
    let server = serve_directory(root.path());
    let run = || copy_warns_of_keys(local(root.path()), store.home("shop"));
    server.ok("PUT /v1/stream/s", "0");
    assert!(!run());
    server.ok("POST /v1/stream/s", "1");
    server.ok("DELETE /v1/records/s?before=2", "");
    server.ok("POST /v1/records/s", &keyed("ann", "2"));
    assert!(!run());
    server.ok("POST /v1/records/s", &keyed("ann", ""));
    server.ok("DELETE /v1/records/s?before=4", "");
    server.ok("POST /v1/stream/s", "4");
    assert!(run());
    assert_eq!(
        serve(store, "--dir shop").ok("GET /v1/stream/s", ""),
        "[0,2,4]"
    );
}

fn a_key_whose_tombstone_was_compacted_is_removed_or_reported(store: &dyn Store) {
    let root = tempdir().unwrap();
    let server = serve_directory(root.path());
    let run = || copy_warns_of_keys(local(root.path()), store.home("shop"));
    let put = |(key, value)| drop(server.ok("POST /v1/records/s", &keyed(key, value)));
    server.ask("PUT /v1/stream/s", &[("stream-compact", "key")], "");
    [("ann", "1"), ("ann", "2"), ("bob", "3")]
        .into_iter()
        .for_each(put);
    assert!(!run());
    [("ann", ""), ("bob", "4")].into_iter().for_each(put);
    server.ok("POST /v1/compact/s", DROP_TOMBSTONES);
    let expected = match store.can_rewrite() {
        true => (Ok(()), "34"),
        false => (Err(ErrorKind::Conflict), "123"),
    };
    for _ in 0..2 {
        let result = copy_once(local(root.path()), store.home("shop"));
        assert_eq!((result, &*values(&store.home("shop/streams/s"))), expected);
    }
}

#[test]
fn damage_to_a_copied_record_does_not_stop_the_search_for_deleted_keys() {
    let [from, to] = [(); 2].map(|()| tempdir().unwrap());
    let run = || copy_warns_of_keys(local(from.path()), local(to.path()));
    let log = Log::open(&from, Options::new().segment_bytes_max(40)).unwrap();
    for key in ["ann", "bob"] {
        log.append(NewRecord::new(key).key(key)).unwrap();
    }
    assert!(!run());
    log.append_batch(["secret", "!"]).unwrap();
    log.redact(Offset(2)).unwrap();
    log.close().unwrap();
    let store = from.path().join("0.store");
    let mut bytes = std::fs::read(&store).unwrap();
    let at = bytes.windows(3).position(|it| it == b"ann").unwrap();
    bytes[at] ^= 1;
    std::fs::write(store, bytes).unwrap();
    assert!(!run());
    assert_eq!(values(&local(to.path())), "annbob!");
}

#[test]
fn a_key_that_has_aged_out_stays_in_the_copy() {
    let [root, copy] = [(); 2].map(|()| tempdir().unwrap());
    let server = serve_directory(root.path());
    for (name, seconds, expected) in [
        ("young", "86400", (false, "13")),
        ("doubtful", "0", (true, "13")),
    ] {
        let run = || copy_warns_of_keys(local(root.path()), local(copy.path()));
        let put = |key, value| server.ok(&format!("POST /v1/records/{name}"), &keyed(key, value));
        let headers = [
            ("stream-compact", "key"),
            ("stream-tombstone-seconds", seconds),
        ];
        server.ask(&format!("PUT /v1/stream/{name}"), &headers, "");
        put("ann", "1");
        assert!(!run());
        server.ok(&format!("DELETE /v1/records/{name}?before=1"), "");
        put("bob", "2");
        put("bob", "3");
        server.ok(&format!("POST /v1/compact/{name}"), "");
        let copied = local(&copy.path().join("streams").join(name));
        assert_eq!((run(), &*values(&copied)), expected);
    }
}

#[test]
fn a_redaction_reaches_the_copy_of_a_deleted_fork() {
    let (postgres, root) = (Postgres::shared(), tempdir().unwrap());
    let server = serve_directory(root.path());
    server.ok("PUT /v1/stream/s", "[1,2]");
    server.ask("PUT /v1/stream/f", &[("stream-forked-from", "s")], "");
    let mut running = Mirror::new(local(root.path()), postgres.home("shop"), Options::new());
    catch_up(&mut running).unwrap();
    assert!(running.warnings().is_empty());
    server.ok("DELETE /v1/stream/f", "");
    server.ok("DELETE /v1/records/s?offset=0", "");
    catch_up(&mut running).unwrap();
    assert!(running.warnings().is_empty());
    assert_eq!(values(&postgres.home("shop/streams/f")), "2");
}

#[test]
fn a_destination_with_nothing_in_common_gets_a_warning() {
    for has_streams in [false, true] {
        let [from, to] = [(); 2].map(|()| tempdir().unwrap());
        for (directory, name, first) in [(&to, "a", 0), (&from, "b", 1)] {
            if has_streams {
                let server = serve_directory(directory.path());
                server.ok(&format!("PUT /v1/stream/{name}"), "1");
                server.stop();
            } else {
                let log = Log::open(directory, Options::new().initial_offset(first)).unwrap();
                log.append(name).unwrap();
            }
        }
        let mut mirror = Mirror::new(local(from.path()), local(to.path()), Options::new());
        catch_up(&mut mirror).unwrap();
        assert!(mirror.warnings()[0].contains("no record or stream in common"));
    }
}

#[test]
fn a_copy_whose_owner_has_removed_records_is_continued_with_a_warning() {
    for is_redacted in [false, true] {
        let [from, to] = [(); 2].map(|()| tempdir().unwrap());
        let run = || copy_once(local(from.path()), local(to.path()));
        Log::open(&from, Options::new())
            .unwrap()
            .append_batch(["a", "b"])
            .unwrap();
        run().unwrap();
        let copy = Log::open(&to, Options::new()).unwrap();
        match is_redacted {
            true => copy.redact(Offset(1)).map(drop).unwrap(),
            false => copy.truncate_before(Offset(2)).unwrap(),
        }
        copy.close().unwrap();
        Log::open(&from, Options::new())
            .unwrap()
            .append("c")
            .unwrap();
        let mut mirror = Mirror::new(local(from.path()), local(to.path()), Options::new());
        catch_up(&mut mirror).unwrap();
        assert!(mirror.warnings().concat().contains("lacks records"));
        assert_eq!(
            values(&local(to.path())),
            if is_redacted { "ac" } else { "c" }
        );
    }
}

#[test]
fn a_log_that_has_only_gaps_in_common_with_the_original_is_refused() {
    let [from, to] = [(); 2].map(|()| tempdir().unwrap());
    Log::open(&from, Options::new())
        .unwrap()
        .append_batch(["a", "b"])
        .unwrap();
    let other = Log::open(&to, Options::new()).unwrap();
    other.redact(other.append("x").unwrap()).unwrap();
    other.close().unwrap();
    assert_eq!(
        copy_once(local(from.path()), local(to.path())),
        Err(ErrorKind::Conflict)
    );
}

#[test]
fn a_stream_that_a_restore_has_lost_stays_in_the_copy_and_stops_no_other() {
    let (postgres, root) = (Postgres::shared(), tempdir().unwrap());
    let [data, backup] = ["data", "backup"].map(|it| root.path().join(it));
    let run = || mirror(&postgres, &data, "--to", "shop");
    let server = serve_directory(&data);
    server.ok("PUT /v1/stream/old", "1");
    let [from, to] = [data.display(), backup.display()];
    succeeds(postgres.proglog(&format!("snapshot {from} {to}")));
    server.ok("PUT /v1/stream/lost", "2");
    server.stop();
    succeeds(run());
    succeeds(postgres.proglog(&format!("restore {to} --dir {from}")));
    assert!(succeeds(run()).ends_with("logs; caught up, with 1 warning\n"));
    let server = serve_directory(&data);
    server.ok("PUT /v1/stream/lost", "3");
    server.ok("DELETE /v1/stream/lost", "");
    server.ok("DELETE /v1/removed/lost", "");
    server.ok("PUT /v1/stream/lost", "4");
    server.ok("POST /v1/stream/old", "5");
    assert_eq!(run().output().unwrap().status.code(), Some(6));
    let copied = ["old", "lost"].map(|it| values(&postgres.home(&format!("shop/streams/{it}"))));
    assert_eq!(copied, ["15", "2"]);
}

#[test]
fn the_deletion_of_a_later_stream_of_its_name_erases_no_copy() {
    let (postgres, copy) = (Postgres::shared(), tempdir().unwrap());
    let run = |name| succeeds(mirror(&postgres, copy.path(), "--from", name));
    let server = serve(&postgres, "--dir shop");
    server.ok("PUT /v1/stream/old", "1");
    run("shop");
    succeeds(mirror(&postgres, copy.path(), "--to", "restored"));
    server.ok("PUT /v1/stream/lost", "2");
    run("shop");
    let server = serve(&postgres, "--dir restored");
    server.ok("PUT /v1/stream/lost", "3");
    server.ok("DELETE /v1/stream/lost", "");
    assert!(run("restored").ends_with("caught up, with 1 warning\n"));
    assert_eq!(values(&local(&copy.path().join("streams/lost"))), "2");
}

#[test]
fn the_restore_of_one_stream_is_no_deletion() {
    let (postgres, root) = (Postgres::shared(), tempdir().unwrap());
    let [data, backup] = ["data", "backup"].map(|it| root.path().join(it));
    let [from, to] = [data.display(), backup.display()];
    let run = || mirror(&postgres, &data, "--to", "shop");
    let server = serve_directory(&data);
    server.ok("PUT /v1/stream/s", "1");
    succeeds(postgres.proglog(&format!("snapshot {from} {to}")));
    server.ok("DELETE /v1/stream/s", "");
    server.ok("PUT /v1/stream/s", "2");
    server.stop();
    succeeds(run());
    succeeds(postgres.proglog(&format!("restore {to} --dir {from} --stream s")));
    assert_eq!(run().output().unwrap().status.code(), Some(6));
    assert_eq!(values(&postgres.home("shop/streams/s")), "2");
}

#[test]
fn a_deletion_that_was_undone_costs_no_stream() {
    let (postgres, root) = (Postgres::shared(), tempdir().unwrap());
    let [data, backup] = ["data", "backup"].map(|it| root.path().join(it));
    let run = |path, direction| succeeds(mirror(&postgres, path, direction, "shop"));
    let server = serve_directory(&data);
    server.ok("PUT /v1/stream/old", "1");
    let [from, to] = [data.display(), backup.display()];
    succeeds(postgres.proglog(&format!("snapshot {from} {to}")));
    server.ok("PUT /v1/stream/s", "2");
    run(&data, "--to");
    server.ok("DELETE /v1/stream/s", "");
    run(&data, "--to");
    server.ok("POST /v1/removed/s", "");
    server.stop();
    // The wrong direction.
    assert!(run(&data, "--from").ends_with("caught up, with 1 warning\n"));
    assert_eq!(serve_directory(&data).ok("GET /v1/stream/s", ""), "[2]");
    // An original that has lost the stream.
    assert!(run(&backup, "--to").ends_with("caught up, with 1 warning\n"));
    assert_eq!(values(&postgres.home("shop/streams/s")), "2");
}

#[test]
fn a_deletion_erases_no_stream_of_another_server() {
    let (postgres, other) = (Postgres::shared(), tempdir().unwrap());
    let server = serve_directory(other.path());
    server.ok("PUT /v1/stream/s", "1");
    server.stop();
    let server = serve(&postgres, "--dir shop");
    server.ok("PUT /v1/stream/s", "2");
    server.ok("DELETE /v1/stream/s", "");
    server.ok("PUT /v1/stream/own", "3");
    let mut mirror = Mirror::new(postgres.home("shop"), local(other.path()), Options::new());
    (0..2).for_each(|_| catch_up(&mut mirror).unwrap());
    assert_eq!(values(&local(&other.path().join("streams/s"))), "1");
}

#[test]
fn readers_keep_their_offsets_although_commands_have_used_the_copy() {
    let (postgres, root) = (Postgres::shared(), tempdir().unwrap());
    let server = serve_directory(root.path());
    server.ok("PUT /v1/stream/s", "1");
    let mut mirror = Mirror::new(local(root.path()), postgres.home("shop"), Options::new());
    catch_up(&mut mirror).unwrap();
    for words in ["list shop --sort size", "configure shop/streams/s"] {
        succeeds(postgres.on_engine(words));
    }
    server.ok("POST /v1/stream/s", "2");
    catch_up(&mut mirror).unwrap();
    assert_eq!(serve(&postgres, "--dir shop").end("s"), server.end("s"));
}

#[test]
fn a_mirror_needs_fewer_descriptors_than_it_has_streams() {
    let (postgres, root) = (Postgres::shared(), tempdir().unwrap());
    let server = serve(&postgres, "--dir old");
    for stream in 0..100 {
        server.ok(&format!("PUT /v1/stream/{stream}"), "1");
    }
    for (direction, name, records) in [
        ("--from", "old", 100),
        ("--from", "old", 0),
        ("--to", "new", 100),
    ] {
        let (mirror, mut limited) = (
            mirror(&postgres, root.path(), direction, name),
            Command::new("sh"),
        );
        limited.args(["-c", r#"ulimit -n 96 && exec "$0" "$@""#]);
        limited.arg(mirror.get_program()).args(mirror.get_args());
        assert_eq!(
            succeeds(limited),
            format!("mirrored {records} records of 101 logs; up to date\n")
        );
    }
}

#[test]
fn a_second_copy_of_a_stream_is_not_mirrored() {
    let [from, to] = [(); 2].map(|()| tempdir().unwrap());
    let (server, stream) = (serve_directory(from.path()), from.path().join("streams/s"));
    server.ok("PUT /v1/stream/s", "1");
    server.stop();
    let copied = Command::new("cp")
        .arg("-a")
        .args([&stream, &stream.with_extension("bak")])
        .status();
    assert!(copied.unwrap().success());
    Log::open(&stream, Options::new())
        .unwrap()
        .append("2")
        .unwrap();
    copy_once(local(from.path()), local(to.path())).unwrap();
    assert_eq!(values(&local(&to.path().join("streams/s"))), "12");
}

#[test]
fn the_keys_of_a_lost_segment_stay_in_the_copy() {
    let [from, to] = [(); 2].map(|()| tempdir().unwrap());
    let server = serve_directory(from.path());
    let run = || copy_once(local(from.path()), local(to.path()));
    server.ask("PUT /v1/stream/s", &[("stream-compact", "key")], "");
    server.ok("POST /v1/records/s", &keyed("ann", "1"));
    server.ok("POST /v1/compact/s", DROP_TOMBSTONES);
    run().unwrap();
    server.ok("POST /v1/records/s", &keyed("bob", "2"));
    server.ok("POST /v1/records/s", &keyed("bob", "3"));
    server.ok("POST /v1/compact/s", DROP_TOMBSTONES);
    server.stop();
    std::fs::remove_file(from.path().join("streams/s/0.store")).unwrap();
    let outcome = (run(), &*values(&local(&to.path().join("streams/s"))));
    assert_eq!(outcome, (Ok(()), "13"));
}

#[test]
fn an_emptied_log_is_continued_with_a_warning_that_it_may_be_unrelated() {
    let [from, to] = [(); 2].map(|()| tempdir().unwrap());
    let original = Log::open(&from, Options::new()).unwrap();
    original.append_batch(["a", "b"]).unwrap();
    original.close().unwrap();
    let other = Log::open(&to, Options::new()).unwrap();
    other.append("x").unwrap();
    other.truncate_before(Offset(1)).unwrap();
    other.close().unwrap();
    let mut mirror = Mirror::new(local(from.path()), local(to.path()), Options::new());
    catch_up(&mut mirror).unwrap();
    assert!(mirror.warnings().concat().contains("the right destination"));
}
