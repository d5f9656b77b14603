//! Creating and deleting streams does not leak disk space, and the server reports why a creation or deletion fails.

use std::{
    fs,
    ops::ControlFlow,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, SystemTime},
};

use proglog::{Log, Offset, Options};
use proglog_harness::{skip, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{journal::mirror, program::on_both_engines, served::Site};

on_both_engines!(
    expired_streams_do_not_use_up_the_inodes,
    a_stream_can_be_deleted_when_no_inode_is_free,
    the_time_of_removed_files_survives_a_restart,
    expired_streams_stay_expired_after_a_stop,
    a_removed_stream_can_be_put_back,
    a_full_disk_is_reported_when_it_begins_and_ends,
    an_unfinished_cut_stops_no_read_on_a_full_disk,
    an_unfinished_redaction_reaches_the_forks_after_a_truncation,
    a_replaced_directory_stops_reads,
    a_stream_that_waits_for_the_disk_delays_no_creation_or_deletion,
);

/// Unmounts a directory when it is dropped.
pub(crate) struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

impl Mounted {
    /// Mounts a tmpfs with these options. Returns `None` without the right to do so.
    pub(crate) fn tmpfs(directory: &Path, options: &str) -> Option<Self> {
        fs::create_dir_all(directory).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", options, "tmpfs"]);
        if !(mount.arg(directory).output()).is_ok_and(|it| it.status.success()) {
            skip("the right to mount");
            return None;
        }
        Some(Self(directory.to_owned()))
    }
}

impl Site {
    /// Starts a server on a tmpfs with these options. Returns `None` without the right to mount one.
    pub(crate) fn on_tmpfs(engine: &str, options: &str, flags: &[&str]) -> Option<(Mounted, Self)> {
        let root = tempfile::tempdir().unwrap();
        let mounted = Mounted::tmpfs(root.path(), options)?;
        Some((mounted, Self::of(engine, flags, root)))
    }

    fn removed(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.dir.join("streams")).unwrap().flatten();
        let removed =
            entries.filter(|it| it.file_name().to_string_lossy().starts_with(".removed-"));
        removed.map(|it| it.path()).collect()
    }

    /// Returns the status of a health route, and the conditions that it shows.
    fn health(&self, route: &str) -> (u16, Value) {
        let answer = self.send(&format!("GET /{route}"), &[], "");
        let body: Value = serde_json::from_str(answer.0.body()).unwrap();
        (answer.status(), body["conditions"].clone())
    }
}

fn expired_streams_do_not_use_up_the_inodes(engine: &str) {
    let Some((_mounted, site)) = Site::on_tmpfs(engine, "size=512m,nr_inodes=400", &[]) else {
        return;
    };
    site.create("oldest", &[], "1");
    site.ok("DELETE /v1/stream/oldest", "");
    let oldest = site.removed().remove(0);
    for round in 0..3 {
        for chat in 0..50 {
            site.create(&format!("{round}-{chat}"), &[("stream-ttl", "1")], "1");
        }
        wait_until("all streams have expired", || site.metric("streams") == 0);
    }
    assert!(!oldest.exists());
    wait_until("the inodes are free", || {
        site.metric("disk_free_inodes") >= 100
    });
    assert!(site.metric("removed_streams") > 10, "too many were deleted");

    // Once only the reserved inodes are left, creating streams fails, but appends to existing streams succeed.
    let mut names = (0..).map(|it| format!("PUT /v1/stream/live{it}"));
    wait_until("the inodes stay short", || {
        let mut statuses = names.by_ref().map(|it| site.send(&it, &[], "1").status());
        assert_eq!(statuses.find(|&it| it != 201), Some(507));
        // Emptying the journal frees inodes, so repeat until the journal is empty and inodes are still short.
        site.metric("journal_bytes") == 0 && site.health("readyz") == (200, json!(["inodes_full"]))
    });
    assert_eq!(site.metric("removed_streams"), 0);
    assert_eq!(site.append("live0", "2"), 204);
}

fn a_stream_can_be_deleted_when_no_inode_is_free(engine: &str) {
    let Some((_mounted, site)) = Site::on_tmpfs(engine, "size=512m,nr_inodes=400", &[]) else {
        return;
    };
    site.create("a", &[], "1");
    site.fork("f", "a");
    let _ = (0..).try_for_each(|it| fs::write(site.beside(&format!("filler{it}")), ""));
    assert_eq!(site.append("a", "2"), 507);
    assert_eq!(site.read("a"), "[1]");
    // Deleting `a` has to write a new `stream.json`, because `a` has a fork.
    site.ok("DELETE /v1/stream/a", "");
    site.ok("DELETE /v1/stream/f", "");
    wait_until("the files are deleted", || site.removed().is_empty());
}

fn the_time_of_removed_files_survives_a_restart(engine: &str) {
    let mut site = Site::new(engine, &["--keep-removed", "1h"]);
    for name in ["old", "young", "unnamed"] {
        site.create(name, &[], "1");
    }
    site.ok("DELETE /v1/stream/old", "");
    let old = site.removed().remove(0);
    site.ok("DELETE /v1/stream/young", "");
    site.end(Signal::KILL);
    let mut parts: Vec<_> = old
        .file_name()
        .unwrap()
        .to_str()
        .unwrap()
        .split('-')
        .collect();
    let two_hours_ago = SystemTime::UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(7200);
    let removed_ms = two_hours_ago.as_millis().to_string();
    parts[2] = &removed_ms;
    let aged = old.with_file_name(parts.join("-"));
    fs::rename(&old, &aged).unwrap();
    // Simulate a stream removed by an earlier release, whose directory name has no removal time.
    let unnamed = site.file(".removed-0000000000000001", "");
    fs::rename(site.file("unnamed", ""), &unnamed).unwrap();
    site.start();
    wait_until("the old files are deleted", || {
        !aged.exists() && !unnamed.exists()
    });
    assert_eq!(site.removed().len(), 2);

    let site = Site::new(engine, &["--keep-removed", "0s"]);
    site.create("a", &[], "1");
    site.ok("DELETE /v1/stream/a", "");
    wait_until("the files are deleted", || site.removed().is_empty());
}

fn expired_streams_stay_expired_after_a_stop(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("lasting", &[("stream-ttl", "1000")], "1");
    let names = Vec::from_iter((0..20).map(|it| format!("chat{it}")));
    for name in &names {
        site.create(name, &[("stream-ttl", "2")], "1");
    }
    // Suspend the server, so that time passes without its background work running.
    site.served().process.signal(Signal::STOP);
    thread::sleep(Duration::from_millis(2100));
    site.served().process.signal(Signal::TERM);
    assert_eq!(site.end(Signal::CONT), "");
    let [mirrored, copied] = ["mirrored", "copied"].map(|it| site.beside(it));
    (mirror(&site.dir, &mirrored).catch_up(&mut |_| ControlFlow::Continue(()))).unwrap();
    assert_eq!(site.run("snapshot", &[&site.dir, &copied]).0, 0);
    let assert_expired = |site: &mut Site| {
        site.start();
        assert!(names.iter().all(|it| site.get(it).status() == 404));
        assert_eq!(site.read("lasting"), "[1]");
    };
    assert_expired(&mut site);
    wait_until("the streams are removed", || {
        let listed = fs::read_to_string(site.dir.join("expired.json")).unwrap_or_default();
        site.removed().len() == names.len() && listed.starts_with(r#"{"streams":[],"#)
    });
    for copy in [mirrored, copied] {
        site.end(Signal::TERM);
        fs::remove_dir_all(&site.dir).unwrap();
        fs::rename(copy, &site.dir).unwrap();
        assert_expired(&mut site);
    }
}

fn a_removed_stream_can_be_put_back(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let names = Vec::from_iter((0..16).map(|it| format!("s{it}")));
    thread::scope(|scope| {
        for name in &names {
            let site = &site;
            scope.spawn(move || {
                site.create(name, &[], "1");
                assert_eq!(site.append(name, "2"), 204);
                site.ok(&format!("DELETE /v1/stream/{name}"), "");
            });
        }
    });
    site.kill_and_start();
    assert_eq!(site.ok("GET /v1/streams", "")["streams"], json!([]));
    site.end(Signal::TERM);
    for removed in site.removed() {
        let config: Value =
            serde_json::from_slice(&fs::read(removed.join("stream.json")).unwrap()).unwrap();
        fs::rename(removed, site.file(config["name"].as_str().unwrap(), "")).unwrap();
    }
    site.start();
    assert!(names.iter().all(|it| site.read(it) == "[1,2]"));
}

fn a_full_disk_is_reported_when_it_begins_and_ends(engine: &str) {
    let Some((_mounted, mut site)) = Site::on_tmpfs(engine, "size=16m", &[]) else {
        return;
    };
    let metric = r#"condition{name="disk_full"}"#;
    site.create("s", &[], "1");
    assert_eq!(
        (site.health("healthz"), site.metric(metric)),
        ((200, Value::Null), 0)
    );
    fs::write(site.beside("filler"), vec![0; 16 << 20]).unwrap_err();
    assert_eq!(site.append("s", "2"), 507);
    assert_eq!(site.health("healthz"), (200, json!(["disk_full"])));
    assert_eq!(site.metric(metric), 1);
    // `readyz` still succeeds after the log at `/` has failed, so a load balancer keeps using the server.
    let record = format!(r#"{{"record":"{}"}}"#, "eHh4".repeat(1 << 20));
    assert!(site.send("POST /", &[], &record).status() >= 500);
    assert_eq!(
        [site.health("healthz").0, site.health("readyz").0],
        [503, 200]
    );
    assert_eq!(site.read("s"), "[1]");
    fs::remove_file(site.beside("filler")).unwrap();
    wait_until("the report ends", || site.metric(metric) == 0);
    let logged = site.end(Signal::TERM);
    for line in [
        "disk_full begins: streams refuse appends",
        "disk_full has ended",
    ] {
        assert_eq!(logged.matches(line).count(), 1, "{logged}");
    }
}

/// Stops the server, and simulates a kill after it recorded, but before it ran, the operation `kind` at `offset`.
fn stop_with_intent(site: &mut Site, stream: &str, kind: &str, offset: u64) {
    site.end(Signal::TERM);
    let log = Log::open_read_only(site.file(stream, ""), Options::new().as_stored()).unwrap();
    let hash = Sha256::digest(log.read(Offset(offset)).unwrap().frame());
    let hash = String::from_iter(hash.iter().map(|it| format!("{it:02x}")));
    let file = site.file(stream, "stream.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    config.as_object_mut().unwrap().remove("checksum");
    config[kind] = json!({"offset": offset, "record": hash});
    fs::write(file, config.to_string()).unwrap();
}

fn an_unfinished_cut_stops_no_read_on_a_full_disk(engine: &str) {
    let Some((_mounted, mut site)) = Site::on_tmpfs(engine, "size=16m", &[]) else {
        return;
    };
    site.create("s", &[], "[0,1]");
    site.append("s", "[2,3]");
    stop_with_intent(&mut site, "s", "cutting", 3);
    let filler = site.beside("filler");
    fs::write(&filler, vec![0; 16 << 20]).unwrap_err();
    site.start();
    for _ in 0..2 {
        assert_eq!(site.read("s"), "[0,1,2]");
        assert_eq!(site.ok("GET /v1/stream/s?last=1", ""), json!([2]));
        assert_eq!(site.ok("GET /v1/info/s", "")["next_offset"], 3);
        assert_eq!(site.send("HEAD /v1/stream/s", &[], "").status(), 200);
    }
    fs::remove_file(filler).unwrap();
    wait_until("an append succeeds", || site.append("s", "4") == 204);
    assert_eq!(site.read("s"), "[0,1,2,4]");
}

fn an_unfinished_redaction_reaches_the_forks_after_a_truncation(engine: &str) {
    for is_cut in [false, true] {
        let mut site = Site::new(engine, &[]);
        site.create("s", &[], r#"[0,"secret",2]"#);
        site.fork("f", "s");
        stop_with_intent(&mut site, "s", "redacting", 1);
        let log = Log::open(site.file("s", ""), Options::new()).unwrap();
        match is_cut {
            true => log.truncate_after(Offset(0)).unwrap(),
            false => log.truncate_before(Offset(3)).unwrap(),
        }
        log.close().unwrap();
        site.start();
        assert_eq!(site.read("f"), "[0,2]");
    }
}

#[test]
fn a_resumed_redaction_warns_of_a_damaged_fork() {
    let mut site = Site::new("native", &[]);
    site.create("s", &[], r#"[0,"secret",2]"#);
    site.fork("f", "s");
    site.append("f", r#""latest""#);
    stop_with_intent(&mut site, "s", "redacting", 1);
    site.damage("f", "latest");
    site.start();
    assert_eq!(site.read("s"), "[0,2]");
    let told = site.end(Signal::TERM);
    assert!(
        told.contains("may still have the redacted record 1"),
        "{told}"
    );
}

fn a_replaced_directory_stops_reads(engine: &str) {
    replace_and_read(engine, Path::to_owned);
    replace_and_read(engine, |server| server.join("streams"));
}

/// Replaces a part of a running server's directory with the same part of a backup.
fn replace_and_read(engine: &str, part_of: fn(&Path) -> PathBuf) {
    let mut site = Site::new(engine, &[]);
    site.create("s", &[], "1");
    let backup = site.beside("backup");
    assert_eq!(site.run("snapshot", &[&site.dir, &backup]).0, 0);
    site.append("s", "2");
    fs::rename(part_of(&site.dir), site.beside("old")).unwrap();
    fs::rename(part_of(&backup), part_of(&site.dir)).unwrap();
    wait_until("reads fail", || site.get("s?offset=now").status() == 500);
    for path in [
        "stream/s",
        "stream/other",
        "streams",
        "records/s?from=0",
        "info/s",
    ] {
        let answer = site.send(&format!("GET /v1/{path}"), &[], "");
        assert!(answer.0.body().contains("restart the server"), "{path}");
    }
    for route in ["healthz", "readyz"] {
        let (status, conditions) = site.health(route);
        assert_eq!(
            (status, &conditions[0]),
            (503, &json!("directory_replaced"))
        );
    }
    assert!(site.end(Signal::TERM).contains("directory_replaced begins"));
    site.start();
    assert_eq!(site.read("s"), "[1]");
}

fn a_stream_that_waits_for_the_disk_delays_no_creation_or_deletion(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("slow", &[], "[1,2]");
    // The loop replaces `stream.json` with a named pipe, so that opening the stream blocks until the test writes to it.
    let config = site.file("slow", "stream.json");
    let content = fs::read(&config).unwrap();
    for request in ["PUT /v1/stream/fork", "DELETE /v1/records/slow?offset=0"] {
        site.kill_and_start();
        fs::remove_file(&config).unwrap();
        assert!(
            Command::new("mkfifo")
                .arg(&config)
                .status()
                .unwrap()
                .success()
        );
        thread::scope(|scope| {
            let waiting = scope.spawn(|| site.send(request, &[("stream-forked-from", "slow")], ""));
            // Opening the pipe for writing blocks until the server has opened it for reading.
            let mut pipe = fs::File::options().write(true).open(&config).unwrap();
            site.create("other", &[], "[1,2]");
            site.fork("other-fork", "other");
            site.ok("DELETE /v1/records/other?offset=0", "");
            site.ok("DELETE /v1/stream/other-fork", "");
            site.ok("DELETE /v1/stream/other", "");
            assert!(!waiting.is_finished());
            fs::write(site.beside("config"), &content).unwrap();
            fs::rename(site.beside("config"), &config).unwrap();
            std::io::Write::write_all(&mut pipe, &content).unwrap();
            drop(pipe);
            assert!(waiting.join().unwrap().0.status().is_success(), "{request}");
        });
    }
}

#[test]
fn the_alerts_use_only_metrics_that_exist() {
    let site = Site::new("native", &[]);
    let metrics = site.send("GET /metrics", &[], "").0.into_body();
    let alerts = include_str!("../../../packaging/alerts.yml");
    let words = alerts.split(|it: char| !it.is_alphanumeric() && it != '_');
    let names = Vec::from_iter(words.filter(|it| it.starts_with("proglog_")));
    assert!(names.len() > 10);
    for name in names {
        let is_it = |line: &str| line.split([' ', '{']).next() == Some(name);
        assert!(metrics.lines().any(is_it), "{name}");
    }
    for condition in metrics
        .lines()
        .filter_map(|it| it.strip_prefix("proglog_condition"))
    {
        assert!(
            alerts.contains(condition.split(' ').next().unwrap()),
            "{condition}"
        );
    }
}

#[test]
fn a_stream_stops_when_its_directory_is_replaced_by_a_copy() {
    let mut site = Site::new("native", &[]);
    site.create("s", &[], "1");
    site.create("other", &[], "1");
    let backup = site.beside("backup");
    assert_eq!(site.run("snapshot", &[&site.dir, &backup]).0, 0);
    site.append("s", "2");
    fs::rename(site.file("s", ""), site.beside("old")).unwrap();
    fs::rename(backup.join("streams/s"), site.file("s", "")).unwrap();
    wait_until("the move is noticed", || {
        site.get("s").0.body().contains("restart the server")
    });
    assert_eq!(["s", "other"].map(|it| site.append(it, "3")), [500, 204]);
    let logged = site.end(Signal::TERM);
    assert!(logged.contains("replaced while the server ran"), "{logged}");
    site.start();
    assert_eq!((site.append("s", "4"), &*site.read("s")), (204, "[1,4]"));
}

#[test]
fn a_damaged_stream_is_deleted_only_without_a_condition() {
    let mut site = Site::new("native", &[]);
    site.create("s", &[], "[0,1]");
    site.stop();
    site.cut_short("s", "stream.json");
    site.start();
    let refused = site.send("DELETE /v1/stream/s", &[("if-match", "0_1")], "");
    assert_eq!(refused.status(), 500);
    assert!(site.file("s", "0.store").exists());
    site.ok("DELETE /v1/stream/s", "");
}

#[test]
fn a_resumed_redaction_reaches_only_descendants() {
    let mut site = Site::new("native", &[]);
    site.create("source", &[], "[0,1,2]");
    for (fork, source) in [("sibling", "source"), ("s", "source"), ("child", "s")] {
        site.fork(fork, source);
    }
    for name in ["child", "sibling", "source"] {
        site.ok(&format!("DELETE /v1/stream/{name}"), "");
    }
    stop_with_intent(&mut site, "s", "redacting", 1);
    site.start();
    assert_eq!(site.read("s"), "[0,2]");
    for (name, expected) in [
        ("source", "[0,1,2]"),
        ("sibling", "[0,1,2]"),
        ("child", "[0,2]"),
    ] {
        site.ok(&format!("POST /v1/removed/{name}"), "");
        assert_eq!(site.read(name), expected, "{name}");
    }
}

#[test]
fn a_dry_run_within_a_gap_between_segments_agrees_with_the_truncation() {
    let site = Site::new("native", &[]);
    let (url, input) = (site.url("s"), site.beside("input"));
    let lines = [0, 1_u64 << 33].map(|it| format!(r#"{{"offset":{it},"value":"MQ=="}}"#));
    fs::write(&input, lines.join("\n")).unwrap();
    let directory = site.beside("log");
    for log in [&url as &dyn AsRef<std::ffi::OsStr>, &directory] {
        assert_eq!(site.run("import", &[log, &input, &"--keep-gaps"]).0, 0);
        let (_, predicted) = site.run("truncate", &[log, &"--before=100", &"--dry-run"]);
        assert!(predicted.starts_with("would remove 0..=0"), "{predicted}");
        assert_eq!(
            site.run("truncate", &[log, &"--before=100"]),
            (0, predicted.replace("would remove", "removed"))
        );
    }
}
