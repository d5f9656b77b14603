//! `proglog restore`, and the commands of the guide to backups.

use std::{fs, path::Path, process::Command};

use proglog_server::{EngineKind, Home, Streams};
use rustix::process::Signal;

use crate::{
    crowd::{Crowd, stored},
    program::{NewLog, files, flip_a_bit, on_both_engines, printed, proglog},
    serve_removal::Mounted,
    served::Site,
};

on_both_engines!(
    everything_is_put_back_after_a_crash,
    the_streams_that_a_restore_replaces_are_kept,
    one_stream_is_put_back_and_the_replaced_one_is_kept,
    a_replaced_stream_is_the_last_removed_although_the_clock_was_set_back,
    the_guides_restore_works_on_a_mount_point,
    a_snapshot_leaves_the_reserve_alone,
    an_incomplete_snapshot_is_refused_even_after_a_repair,
    a_snapshot_can_be_redacted_repaired_and_served,
    a_snapshot_on_another_disk_shares_what_forks_share,
    a_second_snapshot_has_the_sizes_and_times_of_the_first,
);

const GUIDE: &str = include_str!("../../../docs/operate/backup.md");

/// Returns a running server with the streams `a` and `shop/b`, and a snapshot that lacks their last message.
fn with_snapshot(engine: &str) -> (Site, std::path::PathBuf) {
    let site = Site::new(engine, &[]);
    let snapshot = site.beside("snapshot");
    for name in ["a", "shop/b"] {
        site.create(name, &[], "");
        assert_eq!(site.produce(name, "p", 0, r#""saved""#), 200);
    }
    assert_eq!(site.run("snapshot", &[&site.dir, &snapshot]).0, 0);
    for name in ["a", "shop/b"] {
        assert_eq!(site.produce(name, "p", 1, r#""later""#), 200);
    }
    (site, snapshot)
}

fn everything_is_put_back_after_a_crash(engine: &str) {
    let (mut site, snapshot) = with_snapshot(engine);
    let cursor = site.get("a").header("stream-next-offset").to_owned();
    let (key, notes) = (
        site.dir.join("signing-key.json"),
        site.dir.join("notes.txt"),
    );
    Crowd::during(&mut site, 8, 32, |site, crowd| {
        proglog_harness::wait_until("the journal is in use", || {
            fs::read_dir(site.dir.join("streams/.journal")).is_ok_and(|mut it| it.next().is_some())
        });
        crowd.move_on(site, |site| {
            site.end(Signal::KILL);
            // Keep the crashed directory, and let the clients finish on a copy.
            let crashed = site.beside("crashed");
            assert!(
                Command::new("cp")
                    .arg("-a")
                    .arg(&site.dir)
                    .arg(crashed)
                    .status()
                    .unwrap()
                    .success()
            );
            site.start();
        });
    });
    site.end(Signal::KILL);
    fs::remove_dir_all(&site.dir).unwrap();
    fs::rename(site.beside("crashed"), &site.dir).unwrap();
    [&key, &notes]
        .iter()
        .for_each(|it| fs::write(it, "{}").unwrap());
    let (code, said) = site.run("restore", &[&snapshot, &"--dir", &site.dir]);
    // The crowd's streams are named if a checkpoint has given them directories.
    let is_warning = |it: &&str| it.contains("removed the streams") && !it.contains("incomplete");
    let lines = Vec::from_iter(said.lines().filter(|it| !is_warning(it)));
    assert_eq!(
        (code, lines),
        (0, vec!["restored the log at / and 2 streams"])
    );
    assert_eq!([key.exists(), notes.exists()], [false, true]);
    site.start();
    assert_eq!(
        site.ok("GET /v1/streams", "")["streams"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    assert_eq!(site.produce("a", "p", 0, r#""saved""#), 204);
    assert_eq!(site.produce("a", "p", 1, r#""again""#), 200);
    assert_eq!(site.read("a"), r#"["saved","again"]"#);
    assert_eq!(site.get(&format!("a?offset={cursor}")).status(), 409);
    // The restored server shares no file with the snapshot that it could change.
    assert_eq!(
        site.run("tail", &[&snapshot.join("streams/a")]).1,
        "\"saved\"\n"
    );
}

fn the_streams_that_a_restore_replaces_are_kept(engine: &str) {
    let (mut site, snapshot) = with_snapshot(engine);
    for name in ["newer", "deleted"] {
        site.create(name, &[], &format!("{name:?}"));
    }
    site.ok("DELETE /v1/stream/deleted", "");
    site.end(Signal::KILL);
    let said = succeed(&site, "restore", &[&snapshot, &"--dir", &site.dir]);
    assert!(
        said.contains(r#"snapshot: "newer"; `proglog undelete`"#),
        "{said}"
    );
    site.start();
    assert_eq!(site.get("newer").status(), 404);
    let removed_ms = site.ok("GET /v1/removed?prefix=a", "")["streams"][0]["removed_ms"].clone();
    site.ok("DELETE /v1/stream/a", "");
    for request in ["newer", "deleted", &format!("a?removed_ms={removed_ms}")] {
        site.ok(&format!("POST /v1/removed/{request}"), "");
    }
    assert_eq!(
        ["newer", "deleted", "a"].map(|it| site.read(it)),
        [r#"["newer"]"#, r#"["deleted"]"#, r#"["saved","later"]"#]
    );
    // A redaction also reaches the replaced stream.
    succeed(&site, "redact", &[&site.url("shop/b"), &"0"]);
    let removed_ms = &site.ok("GET /v1/removed?prefix=shop", "")["streams"][0]["removed_ms"];
    site.ok("DELETE /v1/stream/shop/b", "");
    site.ok(
        &format!("POST /v1/removed/shop/b?removed_ms={removed_ms}"),
        "",
    );
    assert_eq!(site.read("shop/b"), r#"["later"]"#);
    site.stop();
    succeed(&site, "verify", &[&site.dir]);
}

#[test]
fn a_stream_that_vanishes_after_a_restore_is_a_loss() {
    let (mut site, snapshot) = with_snapshot("native");
    site.stop();
    succeed(&site, "restore", &[&snapshot, &"--dir", &site.dir]);
    fs::remove_dir_all(site.file("a", "")).unwrap();
    let (code, said) = site.run("verify", &[&site.dir]);
    assert!(code == 1 && said.contains("MISSING"), "{said}");
}

#[test]
fn a_log_that_ends_in_an_empty_segment_is_restored() {
    let log = NewLog::new("native");
    let snapshot = log.path().join("snapshot");
    log.append(&[], b"a\nb\n");
    printed(log.verb("redact", &[&"0"]), b"");
    printed(log.verb("snapshot", &[&snapshot]), b"");
    log.append(&[], b"c\n");
    printed(
        proglog("native", "restore", &[&snapshot, &"--dir", &log.dir]),
        b"",
    );
    assert_eq!(log.all(&[]), b"b\n");
}

fn one_stream_is_put_back_and_the_replaced_one_is_kept(engine: &str) {
    let (mut site, snapshot) = with_snapshot(engine);
    site.fork("fork", "shop/b");
    site.end(Signal::KILL);
    let said = site.run(
        "restore",
        &[&snapshot, &"--dir", &site.dir, &"--stream", &"shop/b"],
    );
    assert_eq!(said, (0, "restored shop/b\n".into()));
    site.start();
    assert_eq!(
        [site.read("a"), site.read("shop/b")],
        [r#"["saved","later"]"#, r#"["saved"]"#]
    );
    let removed_ms = site.ok("GET /v1/removed", "")["streams"][0]["removed_ms"].clone();
    site.ok("DELETE /v1/stream/shop/b", "");
    site.ok(
        &format!("POST /v1/removed/shop/b?removed_ms={removed_ms}"),
        "",
    );
    assert_eq!(site.read("shop/b"), r#"["saved","later"]"#);
}

fn a_replaced_stream_is_the_last_removed_although_the_clock_was_set_back(engine: &str) {
    const FUTURE_MS: u64 = 9_000_000_000_000;
    let (mut site, snapshot) = with_snapshot(engine);
    site.end(Signal::TERM);
    let restore = || {
        site.run(
            "restore",
            &[&snapshot, &"--dir", &site.dir, &"--stream", &"a"],
        )
        .0
    };
    assert_eq!(restore(), 0);
    let streams = site.dir.join("streams");
    let names = fs::read_dir(&streams).unwrap();
    let mut names = names.map(|it| it.unwrap().file_name().into_string().unwrap());
    let name = names.find(|it| it.starts_with(".removed-")).unwrap();
    let ahead = name.replace(name.split('-').nth(2).unwrap(), &FUTURE_MS.to_string());
    fs::rename(streams.join(name), streams.join(ahead)).unwrap();
    assert_eq!(restore(), 0);
    site.start();
    let removed = site.ok("GET /v1/removed", "");
    assert_eq!(removed["streams"][1]["removed_ms"], FUTURE_MS + 1);
}

fn an_incomplete_snapshot_is_refused_even_after_a_repair(engine: &str) {
    for (lost, named) in [
        ("streams/shop%2fb", "\"shop/b\" is missing"),
        ("streams/a/stream.json", "lacks stream.json"),
        ("streams/a/0.store", "lacks the end of 0.store"),
        ("streams.manifest", "streams.manifest is missing"),
    ] {
        let (mut site, snapshot) = with_snapshot(engine);
        site.stop();
        let path = snapshot.join(lost);
        match lost.ends_with("store") {
            true => fs::write(path, "").unwrap(),
            false => fs::remove_file(&path)
                .or_else(|_| fs::remove_dir_all(path))
                .unwrap(),
        }
        for verb in ["verify", "repair"] {
            assert_eq!(site.run(verb, &[&snapshot]).0, 1, "{verb} {lost}");
            let (code, said) = site.run("restore", &[&snapshot, &"--dir", &site.dir]);
            assert!(code == 1 && said.contains(named), "{said}");
        }
        let (code, said) = site.run(
            "restore",
            &[&snapshot, &"--dir", &site.dir, &"--incomplete"],
        );
        assert_eq!(
            (code, said.contains("shop/b")),
            (0, named.contains("shop/b")),
            "{said}"
        );
    }
}

fn a_snapshot_can_be_redacted_repaired_and_served(engine: &str) {
    let (mut site, snapshot) = with_snapshot(engine);
    site.stop();
    assert_eq!(
        site.run("redact", &[&snapshot.join("streams/a"), &"0"]).0,
        0
    );
    flip_a_bit(&snapshot.join("streams/shop%2fb/0.store"), b"saved");
    assert_eq!(site.run("repair", &[&snapshot]).0, 1);
    assert_eq!(site.run("restore", &[&snapshot, &"--dir", &site.dir]).0, 0);
    site.dir = snapshot;
    site.start();
    site.ok("DELETE /v1/stream/a", "");
    site.stop();
    assert_eq!(site.run("verify", &[&site.dir]).0, 0);
}

#[test]
fn the_guides_hourly_script_names_a_damaged_stream() {
    let (site, _) = with_snapshot("native");
    site.damage("a", "saved");
    let script = GUIDE
        .split("```")
        .find(|it| it.contains("restic backup"))
        .unwrap();
    let script = (script.trim_start_matches("text"))
        .replace("/var/lib/proglog", site.dir.to_str().unwrap())
        .replace("/var/backups/", site.beside("").to_str().unwrap());
    let stand_ins = r#"proglog() { "$0" "$@" --engine native; }; restic() { :; }; flock() { :; }"#;
    let words = [
        "-ec",
        &format!("{stand_ins}{script}"),
        env!("CARGO_BIN_EXE_proglog"),
    ];
    let output = Command::new("sh").args(words).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && said.contains("streams/a"),
        "{output:?}"
    );
}

#[test]
fn a_refused_restore_changes_nothing() {
    let (mut site, snapshot) = with_snapshot("native");
    let (code, said) = site.run("restore", &[&snapshot, &"--dir", &site.dir]);
    assert!(
        code == 5 && said.contains("stop its server first"),
        "{said}"
    );
    site.end(Signal::TERM);
    let (empty, stream) = (site.beside("empty"), site.file("a", ""));
    fs::create_dir(&empty).unwrap();
    let before = files(&stream);
    let refused = |from: &Path, to: &Path, name: Option<&str>, expected: i32, advice: &str| {
        let (code, said) = match name {
            Some(name) => site.run("restore", &[&from, &"--dir", &to, &"--stream", &name]),
            None => site.run("restore", &[&from, &"--dir", &to]),
        };
        assert!(code == expected && said.contains(advice), "{code}: {said}");
        assert_eq!(files(&stream), before);
    };
    refused(
        &snapshot,
        &site.dir,
        Some("none"),
        4,
        "use an older snapshot",
    );
    refused(&empty, &site.beside("new"), None, 2, "has no log");
    let plain = site.beside("plain");
    proglog::Log::open(&plain, proglog::Options::new())
        .unwrap()
        .close()
        .unwrap();
    refused(&plain, &site.dir, None, 2, "would replace all streams");
    refused(&site.dir, &site.dir, None, 2, "overlaps");
    refused(&snapshot, &stream, None, 2, "is a stream");
    flip_a_bit(&snapshot.join("streams/shop%2fb/0.store"), b"saved");
    refused(&snapshot, &site.dir, None, 1, "nothing was restored");
    refused(
        &snapshot,
        &site.dir,
        Some("shop/b"),
        1,
        "nothing was restored",
    );
    assert_eq!(
        site.run(
            "restore",
            &[&snapshot, &"--dir", &site.dir, &"--stream", &"a"]
        )
        .0,
        0
    );
}

#[test]
fn the_directory_may_be_new_or_link_to_its_streams() {
    let (mut site, snapshot) = with_snapshot("native");
    site.end(Signal::TERM);
    let new = site.beside("new");
    for name in ["a", "shop/b"] {
        assert_eq!(
            site.run("restore", &[&snapshot, &"--dir", &new, &"--stream", &name])
                .0,
            0
        );
    }
    assert_eq!(site.run("verify", &[&new]).0, 0);
    let (streams, elsewhere) = (site.dir.join("streams"), site.beside("elsewhere"));
    fs::rename(&streams, &elsewhere).unwrap();
    std::os::unix::fs::symlink(&elsewhere, streams).unwrap();
    let (code, said) = site.run("restore", &[&snapshot, &"--dir", &site.dir]);
    assert!(code == 0 && elsewhere.join("a").exists(), "{said}");
    site.start();
    assert_eq!(site.read("a"), r#"["saved"]"#);
}

#[test]
fn the_streams_may_be_on_a_disk_of_their_own() {
    let (mut site, snapshot) = with_snapshot("native");
    site.stop();
    let Some(_mounted) = Mounted::tmpfs(&site.dir.join("streams"), "size=4m") else {
        return;
    };
    shell(&site, "tar -cf all.tar -C snapshot .");
    for from in [snapshot, site.beside("all.tar")] {
        succeed(&site, "restore", &[&from, &"--dir", &site.dir]);
        succeed(
            &site,
            "restore",
            &[&from, &"--dir", &site.dir, &"--stream", &"a"],
        );
        assert!(!site.dir.join("streams/.restoring").exists());
        site.start();
        assert_eq!([site.read("a"), site.read("shop/b")], [r#"["saved"]"#; 2]);
        site.stop();
    }
}

#[test]
fn a_snapshot_that_does_not_fit_beside_the_data_changes_nothing() {
    let Some((_mounted, mut site)) =
        Site::on_tmpfs("native", "size=12m", &["--segment-bytes-max", "256K"])
    else {
        return;
    };
    site.create("a", &[], "");
    let message = format!("\"{}\"", "x".repeat(250_000));
    (0..28).for_each(|_| assert_eq!(site.append("a", &message), 204));
    site.end(Signal::TERM);
    let other_disk = tempfile::tempdir().unwrap();
    let snapshot = other_disk.path().join("snapshot");
    succeed(&site, "snapshot", &[&site.dir, &snapshot]);
    let (code, said) = site.run("restore", &[&snapshot, &"--dir", &site.dir]);
    assert!(code == 4 && said.contains("it needs 7"), "{said}");
    assert_eq!(stored(&site.dir, "a").len(), 28);
    let (code, said) = site.run(
        "restore",
        &[&snapshot, &"--dir", &site.dir, &"--stream", &"a"],
    );
    assert!(code == 4 && !said.contains("deleting"), "{said}");
    // This is what the first error advises.
    shell(&site, "rm -r data/*.store data/*.index data/streams");
    succeed(&site, "restore", &[&snapshot, &"--dir", &site.dir]);
    assert_eq!(stored(&site.dir, "a").len(), 28);
}

fn the_guides_restore_works_on_a_mount_point(engine: &str) {
    let (mut site, snapshot) = with_snapshot(engine);
    site.end(Signal::TERM);
    site.dir = site.beside("disk");
    let Some(_mounted) = Mounted::tmpfs(&site.dir, "size=32m") else {
        return;
    };
    site.start();
    site.create("a", &[], r#""other""#);
    site.end(Signal::TERM);
    let recipe = GUIDE
        .split("```")
        .find(|it| it.contains("restic restore"))
        .unwrap();
    let recipe = (recipe.trim_start_matches("text"))
        .replace("/var/lib/proglog", site.dir.to_str().unwrap())
        .replace("/var/tmp/", site.beside("").to_str().unwrap());
    let stand_ins = r#"proglog() { "$PROGRAM" "$@"; }
        systemctl() { echo "$1"; }
        restic() { cp -a "$SNAPSHOT" "$4/proglog"; }"#;
    let mut shell = Command::new("sh");
    shell
        .env("PROGRAM", env!("CARGO_BIN_EXE_proglog"))
        .env("SNAPSHOT", snapshot);
    let output = shell
        .args(["-c", &format!("{stand_ins}{recipe}")])
        .output()
        .unwrap();
    assert_eq!(
        output.stdout, b"stop\nrestored the log at / and 2 streams\nstart\n",
        "{output:?}"
    );
    site.start();
    assert_eq!(site.read("a"), r#"["saved"]"#);
    site.end(Signal::TERM);
}

#[test]
fn no_guide_passes_a_glob_of_streams_or_edits_their_files() {
    for page in [GUIDE, include_str!("../../../docs/operate/full-disk.md")] {
        assert!(!page.contains("streams/") && !page.contains(".json"));
    }
}

#[test]
fn the_largest_streams_are_listed_first() {
    let mut site = Site::new("native", &[]);
    for (name, bytes) in [("a", 10), ("b", 30_000), ("c", 2000)] {
        site.create(name, &[], &format!("\"{}\"", "x".repeat(bytes)));
    }
    let largest = |site: &Site, server: &str| {
        let (_, listed) = site.run("list", &[&server, &"--sort", &"size", &"--limit", &"2"]);
        Vec::from_iter(
            listed
                .lines()
                .map(|it| it.rsplit_once("KiB  ").unwrap().1.to_owned()),
        )
    };
    assert_eq!(largest(&site, &site.served().url), ["b", "c"]);
    site.end(Signal::TERM);
    assert_eq!(largest(&site, site.dir.to_str().unwrap()), ["b", "c"]);
}

fn a_snapshot_leaves_the_reserve_alone(engine: &str) {
    let Some((_mounted, site)) = Site::on_tmpfs(engine, "size=16m", &[]) else {
        return;
    };
    // Two copies of this fit on the disk, but not beside the reserve of 1 MiB.
    for stream in 0..7 {
        site.create(
            &format!("s{stream}"),
            &[],
            &format!("\"{}\"", "x".repeat(1_090_000)),
        );
    }
    let copy = site.beside("copy");
    let (code, said) = site.run("snapshot", &[&site.dir, &copy]);
    assert!(code == 4 && said.contains("--disk-reserve"), "{said}");
    assert!(!copy.exists());
    assert_eq!(site.append("s0", "1"), 204);
    assert_eq!(site.run("snapshot", &[&site.file("s1", ""), &copy]).0, 0);
}

fn a_snapshot_on_another_disk_shares_what_forks_share(engine: &str) {
    let site = Site::new(engine, &["--segment-bytes-max", "256K"]);
    // This disk has room for only two copies of the stream.
    let Some(_mounted) = Mounted::tmpfs(&site.beside("disk"), "size=5m") else {
        return;
    };
    site.create("source", &[], "");
    let message = format!("\"{}\"", "x".repeat(250_000));
    (0..8).for_each(|_| assert_eq!(site.append("source", &message), 204));
    site.append("source", &format!("\"{}\"", "x".repeat(20_000)));
    (0..20).for_each(|it| site.fork(&format!("fork{it}"), "source"));
    let (copy, restored) = (site.beside("disk/copy"), site.beside("restored"));
    let (code, said) = site.run("snapshot", &[&site.dir, &copy]);
    assert_eq!(code, 0, "{said}");
    assert_eq!(site.run("restore", &[&copy, &"--dir", &restored]).0, 0);
    let store = fs::metadata(restored.join("streams/fork7/0.store")).unwrap();
    assert_eq!(std::os::unix::fs::MetadataExt::nlink(&store), 21);
}

fn a_second_snapshot_has_the_sizes_and_times_of_the_first(engine: &str) {
    let (site, _) = with_snapshot(engine);
    let describe = |copy: &str| {
        let copy = site.beside(copy);
        let _ = fs::remove_dir_all(&copy);
        assert_eq!(site.run("snapshot", &[&site.dir, &copy]).0, 0);
        let describe = |(name, bytes): (String, Vec<u8>)| {
            let time = fs::metadata(copy.join("streams/a").join(&name))
                .unwrap()
                .modified();
            (name, bytes.len(), time.unwrap())
        };
        Vec::from_iter(files(&copy.join("streams/a")).into_iter().map(describe))
    };
    // A file that has only just changed gets a new time.
    let first = proglog_harness::eventually("two copies are alike", || {
        Some(describe("first")).filter(|it| *it == describe("second"))
    });
    // Another record of the same size must not pass for the old one.
    site.ok("DELETE /v1/records/a?after=0", "");
    site.append("a", r#""other""#);
    let store = |files: &[(String, usize, _)]| files.iter().find(|it| it.0 == "0.store").unwrap().2;
    assert!(store(&describe("third")) > store(&first));
}

#[test]
fn no_command_takes_a_part_of_a_snapshot_for_the_whole() {
    let (mut site, snapshot) = with_snapshot("native");
    site.stop();
    let assert_refused = |from: &std::path::Path, named: &str| {
        let (code, said) = site.run("restore", &[&from, &"--dir", &site.dir]);
        assert!(code == 1 && said.contains(named), "{said}");
    };
    let (code, said) = site.run("delete", &[&snapshot.join("streams/shop%2fb")]);
    assert_eq!((code, site.run("verify", &[&snapshot]).0), (0, 0), "{said}");
    for file in ["0.store", "0.index"] {
        fs::write(snapshot.join("streams/a").join(file), "").unwrap();
    }
    assert_refused(&snapshot, "the end of 0.store");
    assert_refused(&snapshot.join("streams/a"), "the end of 0.store");
    fs::remove_dir_all(snapshot.join("streams")).unwrap();
    fs::remove_file(snapshot.join("streams.manifest")).unwrap();
    assert_refused(&snapshot, "streams.manifest is missing");
}

#[test]
fn an_incomplete_snapshot_is_refused_after_it_was_used() {
    for (is_cut_first, is_served) in [(true, true), (false, true), (true, false), (false, false)] {
        let (mut site, snapshot) = with_snapshot("native");
        site.stop();
        let server = std::mem::replace(&mut site.dir, snapshot.clone());
        let cut = || fs::remove_dir_all(snapshot.join("streams/a")).unwrap();
        is_cut_first.then(cut);
        if is_served {
            site.start();
            site.ok("DELETE /v1/stream/shop/b", "");
            site.stop();
        } else {
            // Like a command that is killed before it has renewed the manifest.
            let home = Home::directory(EngineKind::Native, &snapshot);
            let streams = Streams::open_in(home, Default::default(), Default::default());
            streams.unwrap().close().unwrap();
        }
        (!is_cut_first).then(cut);
        fs::remove_file(snapshot.join("expired.json")).unwrap();
        let (code, said) = site.run("restore", &[&snapshot, &"--dir", &server]);
        assert!(
            code == 1 && said.contains("\"a\"") && !said.contains("shop"),
            "{said}"
        );
        assert_eq!(
            site.run("restore", &[&snapshot, &"--dir", &server, &"--incomplete"])
                .0,
            0
        );
    }
}

/// Runs a script in the directory around the server's.
#[track_caller]
fn shell(site: &Site, script: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(site.beside(""));
    // Otherwise macOS adds files for extended attributes to an archive.
    assert!(
        shell
            .env("COPYFILE_DISABLE", "1")
            .status()
            .unwrap()
            .success()
    );
}

#[track_caller]
fn succeed(site: &Site, verb: &str, args: &[&dyn AsRef<std::ffi::OsStr>]) -> String {
    let (code, said) = site.run(verb, args);
    assert_eq!(code, 0, "{said}");
    said
}

/// Appends with the library, which knows neither streams nor manifests. Each record gets a segment of its own.
fn append_directly(log: &Path, values: &[&str]) {
    let options = proglog::Options::new().index_bytes_max(proglog::format::ENTRY_BYTES);
    let log = proglog::Log::open(log, options).unwrap();
    for value in values {
        log.append(*value).unwrap();
    }
    log.close().unwrap();
}

#[test]
fn an_emptied_snapshot_is_an_empty_directory() {
    let (mut site, snapshot) = with_snapshot("native");
    site.stop();
    shell(
        &site,
        "for it in again target served; do cp -R snapshot $it; rm -rf $it/*; test -e $it/.in-snapshot; done",
    );
    succeed(&site, "snapshot", &[&site.dir, &site.beside("again")]);
    succeed(
        &site,
        "restore",
        &[&snapshot, &"--dir", &site.beside("target")],
    );
    site.dir = site.beside("served");
    site.start();
    assert!(site.ok("GET /healthz", "")["conditions"].is_null());
}

#[test]
fn a_restore_leaves_other_files_alone() {
    let (mut site, snapshot) = with_snapshot("native");
    site.stop();
    fs::create_dir(site.dir.join("streams/notes")).unwrap();
    let kept = [
        "0.store.bak",
        "00.store",
        "streams.spare.txt",
        "streams/README",
        "streams/.gitkeep",
        "streams/notes/todo",
    ]
    .map(|it| site.dir.join(it));
    kept.iter().for_each(|it| fs::write(it, "kept").unwrap());
    succeed(&site, "restore", &[&snapshot, &"--dir", &site.dir]);
    kept.iter().for_each(|it| assert!(it.exists(), "{it:?}"));
}

#[test]
fn a_restore_skips_what_an_older_snapshot_has_left() {
    let mut site = Site::new("native", &["--segment-bytes-max", "1K"]);
    let [far, newer, restored] = ["far", "newer", "restored"].map(|it| site.beside(it));
    let message = format!("\"{}\"", "x".repeat(900));
    ["deleted", "events"]
        .iter()
        .for_each(|it| site.create(it, &[], &message));
    succeed(&site, "snapshot", &[&site.dir, &far]);
    site.ok("DELETE /v1/stream/deleted", "");
    (0..3).for_each(|_| assert_eq!(site.append("events", &message), 204));
    site.ok("DELETE /v1/records/events?before=2", "");
    site.stop();
    succeed(&site, "snapshot", &[&site.dir, &newer]);
    shell(&site, "cp -R newer/. far; tar -cf far.tar -C far .");
    let assert_restores = |from: &Path, records: usize| {
        let said = succeed(&site, "restore", &[&from, &"--dir", &restored]);
        for skipped in ["streams/deleted", "streams/events/0.store"] {
            assert!(said.contains(skipped), "{said}");
            assert!(far.join(skipped).exists() && !restored.join(skipped).exists());
        }
        assert_eq!(stored(&restored, "events").len(), records);
        succeed(&site, "verify", &[&restored]);
    };
    let (code, said) = site.run("verify", &[&far]);
    for unlisted in ["streams/deleted/", "streams/events/0.store"] {
        assert!(
            code == 1 && said.contains(&format!("UNLISTED   {unlisted} ")),
            "{said}"
        );
    }
    assert_restores(&far, 2);
    assert_restores(&site.beside("far.tar"), 2);
    for (stream, expected) in [("events", 0), ("deleted", 4)] {
        let (code, said) = site.run(
            "restore",
            &[&far, &"--dir", &restored, &"--stream", &stream],
        );
        assert_eq!(code, expected, "{said}");
    }
    // A renewed manifest does not adopt the outdated files, and segments that continue a log are kept.
    succeed(&site, "create", &[&far.join("streams/created")]);
    append_directly(&far.join("streams/events"), &["\"a\"", "\"b\""]);
    assert_restores(&far, 4);
    assert!(restored.join("streams/created").exists());
}

#[test]
fn a_snapshot_that_was_used_while_it_arrived_is_restored_once_it_is_whole() {
    let (mut site, snapshot) = with_snapshot("native");
    site.stop();
    shell(&site, "mv snapshot/streams/a late");
    site.run("list", &[&snapshot]);
    succeed(&site, "redact", &[&snapshot.join("streams/shop%2fb"), &"0"]);
    assert_eq!(site.run("restore", &[&snapshot, &"--dir", &site.dir]).0, 1);
    shell(&site, "mv late snapshot/streams/a");
    succeed(&site, "restore", &[&snapshot, &"--dir", &site.dir]);
}

#[test]
fn stray_logs_are_named_and_spoil_no_backup() {
    let (mut site, _) = with_snapshot("native");
    site.stop();
    let strays = [
        "streams/new",
        "streams/Chat",
        "streams/shop/orders",
        "streams/a/inner",
    ];
    for stray in strays {
        append_directly(&site.dir.join(stray), &["1"]);
    }
    let [copy, archive] = ["copy", "copy.tar"].map(|it| site.beside(it));
    let mut command = proglog("native", "snapshot", &[&site.dir, &"-"]);
    let output = command.output().unwrap();
    assert!(output.status.success());
    fs::write(&archive, &output.stdout).unwrap();
    let said = succeed(&site, "snapshot", &[&site.dir, &copy]);
    // This one may be a stream that has lost its settings.
    assert!(copy.join("streams/new/0.store").exists());
    for (backup, said) in [(copy, said), (archive, crate::program::stderr(&output))] {
        succeed(&site, "restore", &[&backup, &"--dir", &site.dir]);
        for stray in strays {
            assert!(said.contains(&format!("{stray} is a stray log")), "{said}");
            assert!(site.dir.join(stray).join("0.store").exists(), "{stray}");
        }
    }
}

#[test]
fn stray_logs_that_a_manifest_lists_are_named() {
    let (mut site, _) = with_snapshot("native");
    site.stop();
    // Version 0.5.0 copied them like damaged streams.
    let (old, strays) = (site.beside("old"), ["streams/new", "streams/Chat"]);
    let mut copy = proglog_server::DirectoryCopy::begin(&site.dir, &old).unwrap();
    copy.add_manifest();
    copy.copy_log().unwrap();
    copy.copy_streams(&|_, _| ()).unwrap();
    for stray in strays {
        append_directly(&copy.path().join(stray), &["1"]);
    }
    copy.finish().unwrap();
    let said = succeed(&site, "restore", &[&old, &"--dir", &site.dir]);
    assert!(strays.iter().all(|it| said.contains(it)), "{said}");
    assert_eq!(strays.map(|it| site.dir.join(it).exists()), [true, false]);
    succeed(&site, "verify", &[&site.dir]);
}

#[test]
fn a_repeated_restore_keeps_stray_logs_but_no_partial_streams() {
    let (mut site, snapshot) = with_snapshot("native");
    site.stop();
    let logs = ["stray", "partial", "partial/inner"].map(|it| site.dir.join("streams").join(it));
    logs.iter().for_each(|it| append_directly(it, &["1"]));
    fs::write(
        site.dir.join(proglog::embed::CopyOwner::MARK),
        "restore\nstray",
    )
    .unwrap();
    succeed(&site, "restore", &[&snapshot, &"--dir", &site.dir]);
    assert_eq!(
        logs.map(|it| it.join("0.store").exists()),
        [true, false, false]
    );
    let moved = site.dir.join("streams/Strays/from-partial/inner");
    assert!(moved.join("0.store").exists());
}

#[test]
fn a_stream_that_has_lost_its_settings_is_no_stray_in_a_backup() {
    let mut site = Site::new("native", &[]);
    site.create("a", &[], "1");
    site.stop();
    shell(&site, "rm data/streams/a/*.json");
    let copy = site.beside("copy");
    assert_eq!(site.run("snapshot", &[&site.dir, &copy]).0, 1);
    let (code, said) = site.run("restore", &[&copy, &"--dir", &site.dir, &"--incomplete"]);
    assert!(code == 1 && said.contains("is damaged"), "{said}");
}

#[test]
fn a_stream_that_was_restored_into_a_snapshot_is_not_outdated() {
    let (mut site, snapshot) = with_snapshot("native");
    site.create("added", &[], r#""one""#);
    site.stop();
    let copy = site.beside("copy");
    succeed(&site, "snapshot", &[&site.file("added", ""), &copy]);
    succeed(&site, "restore", &[&copy, &"--dir", &snapshot]);
    succeed(&site, "restore", &[&snapshot, &"--dir", &site.dir]);
    assert_eq!(stored(&site.dir, "added").len(), 1);
}

#[test]
fn a_restore_discards_a_stream_that_is_named_like_a_temporary_store() {
    let mut site = Site::new("native", &[]);
    site.create("old", &[], "1");
    let snapshot = site.beside("snapshot");
    assert_eq!(site.run("snapshot", &[&site.dir, &snapshot]).0, 0);
    site.create("1.store.next", &[], "2");
    site.stop();
    assert_eq!(site.run("restore", &[&snapshot, &"--dir", &site.dir]).0, 0);
    assert!(!site.dir.join("streams/1.store.next").exists());
}

#[test]
fn a_stream_that_was_copied_into_a_snapshot_is_restored_if_the_server_has_it_or_on_request() {
    let (mut site, snapshot) = with_snapshot("native");
    site.create("added", &[], r#""one""#);
    site.stop();
    succeed(&site, "snapshot", &[&site.dir, &site.beside("later")]);
    shell(
        &site,
        "cp -R later/streams/added snapshot/streams/; tar -cf all.tar -C snapshot .",
    );
    for (from, empty) in [(snapshot, "first"), (site.beside("all.tar"), "second")] {
        succeed(&site, "restore", &[&from, &"--dir", &site.dir]);
        assert_eq!(stored(&site.dir, "added").len(), 1);
        let empty = site.beside(empty);
        let said = succeed(&site, "restore", &[&from, &"--dir", &empty]);
        assert!(
            said.contains("--unlisted") && !empty.join("streams/added").exists(),
            "{said}"
        );
        succeed(&site, "restore", &[&from, &"--dir", &empty, &"--unlisted"]);
        assert_eq!(stored(&empty, "added").len(), 1);
    }
}

#[test]
fn a_restore_among_a_servers_streams_names_the_right_directory() {
    let (mut site, snapshot) = with_snapshot("native");
    site.ok("DELETE /v1/stream/a", "");
    site.stop();
    shell(&site, "tar -cf all.tar -C snapshot .");
    for from in [snapshot.join("streams/a"), site.beside("all.tar")] {
        for place in ["streams", "streams/a", "streams/a/b"] {
            let (code, said) = site.run("restore", &[&from, &"--dir", &site.dir.join(place)]);
            let advice = format!("give --dir {},", site.dir.display());
            assert!(code == 2 && said.contains(&advice), "{place}: {said}");
        }
    }
    assert!(!site.file("a", "").exists());
}

#[test]
fn a_link_whose_target_is_missing_is_named() {
    let (site, snapshot) = with_snapshot("native");
    shell(&site, "ln -s private/gone link");
    let link = site.beside("link");
    for (code, said) in [
        site.run("restore", &[&snapshot, &"--dir", &link]),
        site.run("snapshot", &[&snapshot, &link.join("below")]),
        site.run("append", &[&link, &"/dev/null"]),
    ] {
        assert!(
            code == 4 && said.contains("a link to private/gone"),
            "{said}"
        );
    }
    assert!(!site.beside("private").exists());
}
