//! A stream's missing, empty or unreadable file costs only that stream.

use std::{fs, ops::ControlFlow, path::Path, process::Command};

use rustix::process::Signal;
use serde_json::json;

use crate::{
    program::on_both_engines,
    served::{Site, at},
};

on_both_engines!(
    a_segment_that_vanishes_with_its_index_shows_after_a_kill,
    an_empty_index_after_the_last_store_is_no_loss,
    a_missing_file_costs_one_stream,
    an_empty_file_costs_one_stream,
    an_unreadable_file_costs_one_stream,
    a_stream_without_a_store_shows_in_the_health_routes,
    vanished_streams_show_until_they_are_back_or_given_up,
    a_vanished_file_shows_until_a_repair,
    a_stream_in_use_shows_its_vanished_file,
    a_stream_that_was_brought_back_does_not_vanish_unseen,
);

/// The files of the stream that `stopped` creates.
const FILES: [&str; 10] = [
    "0.store",
    "1.store",
    "2.store",
    "1.index",
    "2.index",
    "stream.json",
    "state.json",
    "summary",
    "readers.json",
    "0.index",
];

/// Returns a stopped server with the stream `z`, and a stream that is named after each of `FILES`.
fn stopped(engine: &str) -> Site {
    let mut site = Site::new(engine, &["--segment-bytes-max", "1K"]);
    for name in FILES {
        site.create(name, &[], "");
        let message = format!("\"{}\"", "x".repeat(900));
        (0..3).for_each(|it| assert_eq!(site.produce(name, "p", it, &message), 200));
        site.ok(&format!("PUT /v1/readers/r/{name}"), r#"{"offset":1}"#);
        let removals = site.ok(&format!("GET /v1/removals/{name}"), "");
        let (offset, revision) = (at(1), removals["revision"].as_str().unwrap());
        let query = format!("offset={offset}&revision={revision}&history=keep");
        site.ok(&format!("PUT /v1/summary/{name}?{query}"), "sum");
    }
    site.create("z", &[], "[1,2]");
    site.end(Signal::TERM);
    site
}

/// Damages each stream's own file. `harmless` are those whose damage no verb needs to report.
fn each_costs_one_stream(engine: &str, damage: fn(&Path), harmless: &[&str]) {
    let mut site = stopped(engine);
    FILES.iter().for_each(|it| damage(&site.file(it, it)));
    let (code, verified) = site.run("verify", &[&site.dir]);
    assert_eq!(code, 1, "{verified}");
    for name in FILES {
        let is_named = verified.contains(&format!("streams/{name}\n"));
        assert!(is_named || harmless.contains(&name), "{name}: {verified}");
    }
    let [snapshot, mirror] = ["snapshot", "mirror"].map(|it| site.beside(it));
    let (code, said) = site.run("snapshot", &[&site.dir, &snapshot]);
    assert!(
        code == 1 && said.contains("streams/stream.json"),
        "{code}: {said}"
    );
    for name in FILES
        .iter()
        .filter(|it| verified.contains(&format!("streams/{it}\n")))
    {
        // The copy has indexes that are built from the stores.
        let is_named = said.contains(&format!("streams/{name}")) || name.ends_with(".index");
        assert!(is_named || harmless.contains(name), "{name}: {said}");
    }
    let mut mirroring = crate::journal::mirror(&site.dir, &mirror);
    mirroring
        .catch_up(&mut |_| ControlFlow::Continue(()))
        .unwrap_err();
    assert!(
        mirroring
            .skipped()
            .any(|it| it.to_string().contains("streams/stream.json"))
    );
    drop(mirroring);
    for copy in [&snapshot, &mirror] {
        assert_eq!(
            site.run("tail", &[&copy.join("streams/z")]),
            (0, "1\n2\n".into())
        );
    }

    // The server must not call anything damaged that `verify` has passed.
    let served = site.beside("served");
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(&site.dir)
            .arg(&served)
            .status()
            .unwrap()
            .success()
    );
    let original = std::mem::replace(&mut site.dir, served);
    site.start();
    for name in FILES
        .iter()
        .filter(|it| !verified.contains(&format!("streams/{it}\n")))
    {
        assert_sound(&site, name);
    }
    assert_eq!(site.read("z"), "[1,2]");
    site.end(Signal::TERM);

    for directory in [original, snapshot] {
        site.dir = directory;
        let (code, said) = site.run("repair", &[&site.dir]);
        assert_eq!(code, 1, "{said}");
        let (code, said) = site.run("verify", &[&site.dir]);
        // A snapshot goes on saying that its server had lost a summary.
        let is_incomplete = said.contains(r#""summary" could not be copied"#);
        assert_eq!(
            is_incomplete,
            site.dir.ends_with("snapshot") && harmless.contains(&"summary"),
            "{said}"
        );
        assert!(
            code == i32::from(is_incomplete) && !said.contains("DAMAGED"),
            "{said}"
        );
        site.start();
        FILES.iter().for_each(|it| assert_sound(&site, it));
        assert_eq!(
            site.ok("GET /healthz", "")["conditions"],
            json!(is_incomplete.then_some(["streams_lost"]))
        );
        let logged = site.end(Signal::TERM);
        let mut alarms = logged.lines().filter(|it| it.contains("proglog repair"));
        assert!(
            alarms.all(|it| is_incomplete && it.contains("could not be copied")),
            "{logged}"
        );
    }
}

#[track_caller]
fn assert_sound(site: &Site, name: &str) {
    assert_eq!(site.append(name, "7"), 204, "{name}");
    for route in [
        "stream/{}?offset=-1",
        "summary/{}",
        "readers/r/{}",
        "removals/{}",
    ] {
        let answer = site.send(&format!("GET /v1/{}", route.replace("{}", name)), &[], "");
        assert!(answer.status() < 500, "{name}: {:?}", answer.0);
    }
}

fn a_missing_file_costs_one_stream(engine: &str) {
    // An index is rebuilt. A stream can lack the others, so only the catalog shows their loss.
    let harmless = [
        "0.index",
        "1.index",
        "2.index",
        "0.store",
        "state.json",
        "summary",
        "readers.json",
    ];
    each_costs_one_stream(engine, |it| fs::remove_file(it).unwrap(), &harmless);
}

fn an_empty_file_costs_one_stream(engine: &str) {
    each_costs_one_stream(
        engine,
        |it| fs::write(it, "").unwrap(),
        &["0.index", "1.index", "2.index"],
    );
}

fn an_unreadable_file_costs_one_stream(engine: &str) {
    // Permissions do not stop root, but nobody can read a directory as a file.
    let damage = |it: &Path| {
        fs::remove_file(it)
            .and_then(|()| fs::create_dir(it))
            .unwrap()
    };
    each_costs_one_stream(engine, damage, &[]);
}

fn a_stream_without_a_store_shows_in_the_health_routes(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "[1,2]");
    site.end(Signal::TERM);
    fs::remove_file(site.file("a", "0.store")).unwrap();
    site.start();
    assert_eq!(
        site.ok("GET /healthz", "")["conditions"],
        json!(["streams_unreadable"])
    );
    assert_eq!([site.get("a").status(), site.append("a", "3")], [500, 500]);
    assert_eq!(
        site.run("snapshot", &[&site.dir, &site.beside("copy")]).0,
        1
    );
    site.end(Signal::TERM);
    let (code, said) = site.run("repair", &[&site.dir]);
    assert!(code == 1 && said.contains("2 records lost"), "{said}");
    site.start();
    assert_eq!((site.append("a", "3"), site.read("a")), (204, "[3]".into()));
    assert!(site.ok("GET /healthz", "")["conditions"].is_null());
}

impl Site {
    /// Checks that `verify` finds this many losses, and that health agrees.
    #[track_caller]
    fn assert_losses(&self, count: usize) {
        let (code, said) = self.run("verify", &[&self.dir]);
        assert_eq!(
            (code, said.matches("MISSING").count()),
            ((count > 0).into(), count),
            "{said}"
        );
        assert_eq!(
            self.ok("GET /healthz", "")["conditions"],
            json!((count > 0).then_some(["streams_lost"]))
        );
    }
}

/// A power cut can keep the index of a new segment, and take its store.
fn an_empty_index_after_the_last_store_is_no_loss(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "[1,2]");
    site.end(Signal::TERM);
    fs::write(site.file("a", "2.index"), b"").unwrap();
    let (code, said) = site.run("verify", &[&site.dir]);
    assert_eq!(code, 0, "{said}");
    site.start();
    site.assert_losses(0);
    assert_eq!(
        (site.append("a", "3"), site.read("a")),
        (204, "[1,2,3]".into())
    );
}

fn vanished_streams_show_until_they_are_back_or_given_up(engine: &str) {
    let mut site = Site::new(engine, &[]);
    for name in ["back", "deleted", "created", "repaired"] {
        site.create(name, &[], "1");
    }
    site.stop();
    let unmounted = site.beside("unmounted");
    fs::rename(site.dir.join("streams"), &unmounted).unwrap();
    site.start();
    let changes = site.ok("GET /v1/changes", "").to_string();
    assert_eq!(changes.matches("unreadable").count(), 4, "{changes}");
    site.kill_and_start();
    site.assert_losses(4);
    assert_eq!(
        site.run("snapshot", &[&site.dir, &site.beside("copy")]).0,
        1
    );
    let (code, said) = site.run(
        "restore",
        &[&site.beside("copy"), &"--dir", &site.beside("new")],
    );
    assert!(
        code == 1 && said.contains(r#""back" could not be copied"#),
        "{said}"
    );
    site.ok("DELETE /v1/stream/deleted", "");
    site.create("created", &[], "2");
    fs::rename(unmounted.join("back"), site.file("back", "")).unwrap();
    assert_eq!(site.read("back"), "[1]");
    site.stop();
    site.start();
    site.assert_losses(2);
    site.stop();
    assert_eq!(site.run("repair", &[&site.dir]).0, 1);
    site.start();
    site.assert_losses(0);
}

fn a_vanished_file_shows_until_a_repair(engine: &str) {
    let mut site = stopped(engine);
    for name in ["0.store", "state.json", "summary"] {
        fs::remove_file(site.file(name, name)).unwrap();
    }
    // Removals on purpose, by a command and by the library.
    assert_eq!(site.run("redact", &[&site.file("1.store", ""), &"0"]).0, 0);
    let log = proglog::Log::open(site.file("2.store", ""), proglog::Options::new()).unwrap();
    log.truncate_before(proglog::Offset(1)).unwrap();
    log.close().unwrap();
    for warnings in [1, 0] {
        site.start();
        site.assert_losses(3);
        assert_eq!(
            site.end(Signal::TERM).matches("begins at offset").count(),
            warnings
        );
    }
    let copy = site.beside("copy");
    assert_eq!(site.run("snapshot", &[&site.dir, &copy]).0, 1);
    let (code, said) = site.run("restore", &[&copy, &"--dir", &site.dir]);
    assert_eq!(
        (code, said.matches("not be copied").count()),
        (1, 3),
        "{said}"
    );
    assert_eq!(site.run("repair", &[&site.dir]).0, 1);
    site.start();
    site.assert_losses(0);
}

fn a_stream_in_use_shows_its_vanished_file(engine: &str) {
    let mut site = stopped(engine);
    for (name, file) in [
        ("2.store", "2.store"),
        ("2.index", "2.store"),
        ("2.index", "2.index"),
        ("state.json", "state.json"),
    ] {
        fs::remove_file(site.file(name, file)).unwrap();
    }
    site.start();
    // Each log goes on, and writes a new file in place of the lost one.
    for name in ["2.store", "2.index", "state.json"] {
        site.ok(&format!("GET /v1/info/{name}"), "");
        assert_eq!(site.append(name, &format!("{:?}", "x".repeat(900))), 204);
    }
    for name in ["0.store", "1.store", "summary", "readers.json"] {
        site.ok(&format!("GET /v1/info/{name}"), "");
        fs::remove_file(site.file(name, name)).unwrap();
    }
    fs::remove_file(site.file("0.store", "0.index")).unwrap();
    site.stop();
    site.start();
    site.assert_losses(7);
}

fn a_stream_that_was_brought_back_does_not_vanish_unseen(engine: &str) {
    let (mut site, names) = (
        Site::new(engine, &[]),
        ["undeleted", "restored", "replaced", "found"],
    );
    names.iter().for_each(|it| site.create(it, &[], "1"));
    let copy = site.beside("copy");
    assert_eq!(site.run("snapshot", &[&site.dir, &copy]).0, 0);
    site.ok("DELETE /v1/stream/undeleted", "");
    site.ok("POST /v1/removed/undeleted", "");
    site.ok("DELETE /v1/stream/restored", "");
    site.ok("PUT /v1/readers/r/found", r#"{"offset":1}"#);
    site.stop();
    fs::remove_dir_all(site.file("found", "")).unwrap();
    for name in &names[1..] {
        assert_eq!(
            site.run("restore", &[&copy, &"--dir", &site.dir, &"--stream", name])
                .0,
            0
        );
    }
    site.start();
    site.assert_losses(0);
    site.stop();
    names
        .iter()
        .for_each(|it| fs::remove_dir_all(site.file(it, "")).unwrap());
    site.start();
    site.assert_losses(4);
}

fn a_segment_that_vanishes_with_its_index_shows_after_a_kill(engine: &str) {
    let mut site = stopped(engine);
    site.start();
    // A cursor makes the server store its catalog.
    site.ok("GET /v1/changes", "");
    site.end(Signal::KILL);
    for name in ["1.store", "2.store"] {
        fs::remove_file(site.file(name, name)).unwrap();
        fs::remove_file(site.file(name, name).with_extension("index")).unwrap();
    }
    site.start();
    site.assert_losses(2);
}

#[test]
fn a_mirror_keeps_its_copy_of_what_has_vanished() {
    let mut site = stopped("native");
    let copy = site.beside("mirror");
    let mut mirror = crate::journal::mirror(&site.dir, &copy);
    let mut catch_up = || mirror.catch_up(&mut |_| ControlFlow::Continue(()));
    let have_summaries = || {
        ["summary", "0.store", "1.store"]
            .map(|it| copy.join(format!("streams/{it}/summary")).exists())
    };
    catch_up().unwrap();
    fs::remove_file(site.file("summary", "summary")).unwrap();
    fs::remove_dir_all(site.file("z", "")).unwrap();
    assert_eq!(site.run("redact", &[&site.file("0.store", ""), &"0"]).0, 0);
    site.start();
    site.ok("DELETE /v1/records/1.store?before=2", "");
    assert_eq!(site.produce("summary", "p", 3, "1"), 200);
    site.stop();
    catch_up().unwrap();
    assert_eq!(have_summaries(), [true, false, false]);
    site.start();
    site.ok("DELETE /v1/summary/summary", "");
    catch_up().unwrap();
    assert_eq!(have_summaries(), [false; 3]);
    site.create("z", &[], "3");
    site.create("other", &[], "4");
    assert_eq!(
        catch_up().unwrap_err().kind(),
        proglog_engine::ErrorKind::Conflict
    );
    assert_eq!(site.run("tail", &[&copy.join("streams/z")]).1, "1\n2\n");
    assert_eq!(site.run("tail", &[&copy.join("streams/other")]).1, "4\n");
}

#[test]
fn a_restored_or_copied_directory_shows_what_vanishes_before_its_first_start() {
    let mut site = stopped("native");
    let [snapshot, restored, copied] = ["snapshot", "restored", "copied"].map(|it| site.beside(it));
    assert_eq!(site.run("snapshot", &[&site.dir, &snapshot]).0, 0);
    assert_eq!(site.run("restore", &[&snapshot, &"--dir", &restored]).0, 0);
    let copy = Command::new("cp")
        .arg("-a")
        .args([&site.dir, &copied])
        .status();
    assert!(copy.unwrap().success());
    for directory in [restored, copied] {
        site.dir = directory;
        fs::remove_dir_all(site.file("z", "")).unwrap();
        for name in ["0.store", "state.json", "summary"] {
            fs::remove_file(site.file(name, name)).unwrap();
        }
        site.start();
        site.assert_losses(4);
        let changes = site.ok("GET /v1/changes?prefix=z", "").to_string();
        assert!(changes.contains("unreadable"), "{changes}");
        site.stop();
    }
}

#[test]
fn an_earlier_repair_or_restore_explains_no_loss() {
    let mut site = stopped("native");
    let (copy, files) = (site.beside("copy"), ["summary", "readers.json"]);
    assert_eq!(site.run("snapshot", &[&site.dir, &copy]).0, 0);
    for file in files {
        assert_eq!(
            site.run("restore", &[&copy, &"--dir", &site.dir, &"--stream", &"z"])
                .0,
            0
        );
        fs::write(site.file(file, &format!("{file}.damaged-1")), "old").unwrap();
    }
    site.start();
    site.stop();
    let streams = fs::read_dir(site.dir.join("streams"))
        .unwrap()
        .map(|it| it.unwrap().path());
    let replaced = streams.filter(|it| it.to_string_lossy().contains(".removed-"));
    fs::remove_dir_all(replaced.min().unwrap()).unwrap();
    fs::remove_dir_all(site.file("z", "")).unwrap();
    files
        .iter()
        .for_each(|it| fs::remove_file(site.file(it, it)).unwrap());
    site.start();
    site.assert_losses(3);
}

#[test]
fn a_mirror_tells_a_vanished_stream_from_a_deleted_one_when_both_are_created_again() {
    for is_catalog_late in [false, true] {
        let (mut site, names) = (Site::new("native", &[]), ["vanished", "deleted"]);
        names.iter().for_each(|it| site.create(it, &[], "1"));
        site.stop();
        let (copy, catalog) = (site.beside("mirror"), site.dir.join("streams.catalog"));
        let mut mirror = crate::journal::mirror(&site.dir, &copy);
        let mut catch_up = || mirror.catch_up(&mut |_| ControlFlow::Continue(()));
        catch_up().unwrap();
        fs::remove_dir_all(site.file("vanished", "")).unwrap();
        site.start();
        let earlier = fs::read(&catalog).unwrap();
        site.ok("DELETE /v1/stream/deleted", "");
        names.iter().for_each(|it| site.create(it, &[], "2"));
        site.stop();
        if is_catalog_late {
            fs::write(&catalog, earlier).unwrap();
        }
        catch_up().unwrap_err();
        let copied = names.map(|it| site.run("tail", &[&copy.join("streams").join(it)]).1);
        assert_eq!(copied, ["1\n", "2\n"], "{is_catalog_late}");
    }
}

#[test]
fn an_incomplete_snapshot_that_is_served_shows_its_loss_until_a_repair() {
    for lost in ["streams/a", "streams.manifest"] {
        let mut site = Site::new("native", &[]);
        ["a", "b"].iter().for_each(|it| site.create(it, &[], "1"));
        site.stop();
        let [snapshot, second] = ["snapshot", "second"].map(|it| site.beside(it));
        assert_eq!(site.run("snapshot", &[&site.dir, &snapshot]).0, 0);
        fs::rename(snapshot.join(lost), site.beside("lost")).unwrap();
        site.dir = snapshot;
        site.start();
        site.stop();
        site.start();
        site.assert_losses(1);
        assert_eq!(site.run("snapshot", &[&site.dir, &second]).0, 1);
        assert_eq!(
            site.run("restore", &[&second, &"--dir", &site.beside("new")])
                .0,
            1,
            "{lost}"
        );
        site.stop();
        assert_eq!(
            site.run("repair", &[&site.dir, &"--to", &site.beside("repaired")])
                .0,
            1
        );
        assert_eq!(site.run("repair", &[&site.dir]).0, 1);
        site.start();
        site.assert_losses(0);
    }
}
