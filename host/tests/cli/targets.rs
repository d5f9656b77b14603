//! A verb gives the same result by path and by URL.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
    time::SystemTime,
};

use proglog::{Log, Options};
use proglog_harness::piped;
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    program::{self, json_lines, stderr},
    served::Site,
};

/// The verbs that must write nothing. `@` stands for the stream.
const READING: [&str; 7] = [
    "read @ 0",
    "tail @",
    "info @",
    "export @",
    "truncate @ --after 0 --dry-run",
    "configure @",
    "configure @ --retain-bytes 1 --dry-run",
];
/// Each of these works on what the earlier ones have left.
const WRITING: [&str; 10] = [
    "redact @ 1",
    "compact @",
    "configure @ --retain-age 1d",
    "append @",
    "import @ --renumber",
    "truncate @ --after 3",
    "create @ --type application/json",
    "delete @",
    "undelete @",
    "delete @ --removed",
];
/// The intended differences: stream, verbs, result by URL, result by path. All of these failures have exit code 4.
const INTENDED: [(&str, &str, &str, &str); 4] = [
    // A log can be opened for as long as its directory is in place.
    (
        "expired",
        "read tail info export truncate compact",
        "not_found",
        "ok",
    ),
    (
        "deleted-source",
        "read tail info export truncate compact",
        "refused",
        "ok",
    ),
    // Scripts may rely on these kinds of error.
    ("deleted-source", "configure delete", "refused", "not_found"),
    ("closed", "append import", "closed", "refused"),
];
/// The keys with which `info` describes the argument and its files.
const LOCAL_KEYS: [&str; 6] = [
    "directory",
    "engine",
    "index_bytes",
    "records",
    "needs_recovery",
    "scanned",
];
/// The standard input of all commands: a JSON value, and also an export.
const INPUT: &str = "{\"offset\":0,\"value\":\"NQ==\"}\n";

fn run_in(root: &Path, line: &str) -> Output {
    let mut command = piped(env!("CARGO_BIN_EXE_proglog"));
    command.args(line.split(' ')).current_dir(root);
    if !line.starts_with("man ") {
        command.arg("--engine=native");
    }
    program::run(command, INPUT.as_bytes())
}

/// Runs a command beside the server's directory, `data`, and checks its exit code. Returns all that it prints.
#[track_caller]
fn run(site: &Site, line: &str, code: i32) -> String {
    let output = run_in(&site.beside(""), line);
    let printed = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        stderr(&output)
    );
    assert_eq!(output.status.code(), Some(code), "{line}: {printed}");
    printed
}

/// Returns `ok` and a command's output, or the kind of its error and its exit code.
fn outcome(root: &Path, verb: &str, stream: &str) -> (String, Value) {
    let output = run_in(root, &(verb.replace('@', stream) + " --json"));
    if !output.status.success() {
        let printed = stderr(&output);
        let error: Value = printed.parse().unwrap_or_default();
        let kind = error["kind"].as_str().unwrap_or(&printed);
        return (kind.to_owned(), output.status.code().into());
    }
    let mut lines = json_lines(&output.stdout);
    if verb.starts_with("info") {
        LOCAL_KEYS.iter().for_each(|it| lines[0][it] = Value::Null);
    }
    ("ok".to_owned(), lines.into())
}

/// Returns the modification time and size of everything in a directory.
fn stamps(path: &Path) -> BTreeMap<PathBuf, (SystemTime, u64)> {
    let found = fs::metadata(path).unwrap();
    let own = (path.to_owned(), (found.modified().unwrap(), found.len()));
    let entries = fs::read_dir(path).into_iter().flatten();
    entries
        .flat_map(|it| stamps(&it.unwrap().path()))
        .chain([own])
        .collect()
}

/// Starts a server whose streams each have three records.
fn site_with(names: &[&str]) -> Site {
    let site = Site::new("native", &[]);
    names.iter().for_each(|it| site.create(it, &[], "[1,2,3]"));
    site
}

#[test]
fn each_verb_gives_the_same_result_by_path_and_by_url() {
    // A hash replaces the end of this name in its directory's name.
    let long = "X".repeat(100);
    let mut names = vec![
        "plain",
        "Shop/streams/50%25%20off",
        &long,
        "source",
        "deleted",
        "deleted-source",
    ];
    let mut site = site_with(&names);
    site.create("parent", &[], "[1,2,3]");
    site.create("closed", &[("stream-closed", "true")], "[1,2,3]");
    site.fork("fork", "parent");
    site.fork("child", "source");
    site.fork("heir", "deleted-source");
    site.ok("DELETE /v1/stream/deleted", "");
    site.ok("DELETE /v1/stream/deleted-source", "");
    site.create("expired", &[("stream-ttl", "0")], "[1,2,3]");
    names.extend(["closed", "fork", "expired", "missing/New"]);
    site.stop();
    let (root, copy) = (site.beside(""), site.beside("copy"));
    let copied = Command::new("cp")
        .arg("-a")
        .args([&site.dir, &copy])
        .status();
    assert!(copied.unwrap().success());
    site.start();

    let mut differences = Vec::new();
    for verb in READING.into_iter().chain(WRITING) {
        let before = stamps(&copy);
        for name in &names {
            let (by_url, by_path) = thread::scope(|scope| {
                let by_path = scope.spawn(|| outcome(&root, verb, &format!("copy/streams/{name}")));
                (
                    outcome(&root, verb, &site.url(name)),
                    by_path.join().unwrap(),
                )
            });
            let is =
                |found: &(String, Value), kind| found.0 == kind && (kind == "ok" || found.1 == 4);
            let is_intended = INTENDED.iter().any(|&(stream, verbs, url, path)| {
                let has_verb = verbs.split(' ').any(|it| verb.starts_with(it));
                stream == *name && has_verb && is(&by_url, url) && is(&by_path, path)
            });
            let must_work = *name == "plain" && !verb.ends_with("--removed");
            if by_url != by_path && !is_intended || must_work && by_url.0 != "ok" {
                differences.push(format!(
                    "{verb}, {name}: {by_url:?} by URL, {by_path:?} by path"
                ));
            }
        }
        if READING.contains(&verb) && stamps(&copy) != before {
            differences.push(format!("{verb} has changed files"));
        }
    }
    for list in ["list @", "list @ --prefix Shop/", "list @ --removed"] {
        let [by_url, by_path] =
            [&site.served().url, "copy"].map(|it| run(&site, &list.replace('@', it), 0));
        if by_url != by_path {
            differences.push(format!("{list}: {by_url:?} by URL, {by_path:?} by path"));
        }
    }

    // A server must find the same records in both directories, also in the streams' relatives.
    names.extend(["parent", "child", "heir"]);
    let expected = Vec::from_iter(names.iter().map(|it| site.read(it)));
    site.stop();
    site.dir = copy;
    site.start();
    for (name, by_url) in names.iter().zip(expected) {
        let by_path = site.read(name);
        if by_url != by_path {
            differences.push(format!("{name} has {by_url} by URL, {by_path} by path"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    run(&site, "verify copy", 0);
}

#[test]
fn appends_by_path_reach_the_stream_and_its_backup() {
    let mut site = site_with(&["Chat"]);
    assert!(run(&site, "append data/streams/new", 5).contains("URL"));
    assert!(!site.file("new", "").exists());
    site.stop();
    run(&site, "create data/streams/shop/orders", 0);
    for path in ["shop/orders", "Chat", "./new"] {
        run(&site, &format!("append data/streams/{path}"), 0);
    }
    assert!(
        run_in(&site.dir, "append streams/Relative")
            .status
            .success()
    );
    run(&site, "import data/streams/imported", 0);
    run(&site, "append data/streams/empty --expect-next 7", 6);
    assert!(run(&site, "append data/streams/late --initial-offset 7", 0).contains("7..=7"));
    assert!(!run(&site, "snapshot data backup", 0).contains("stray"));
    run(&site, "restore backup --dir restored", 0);
    site.dir = site.beside("restored");
    site.start();
    for name in ["shop/orders", "Chat", "new", "Relative"] {
        assert!(site.read(name).contains(INPUT.trim()), "{name}");
    }
    assert_eq!([site.read("imported"), site.read("empty")], ["5", ""]);
}

#[test]
fn an_append_by_path_warns_of_an_expired_stream() {
    let mut site = site_with(&[]);
    site.create("s", &[("stream-ttl", "0")], "1");
    site.stop();
    // The server may or may not have moved the directory yet.
    if site.file("s", "").exists() {
        assert!(run(&site, "append data/streams/s", 0).contains("expired"));
        run(&site, "create data/streams/s", 0);
    }
    run(&site, "append data/streams/s", 0);
    site.start();
    assert_eq!(site.read("s"), INPUT.trim());
}

#[test]
fn verbs_accept_the_paths_that_list_prints() {
    let long = "X".repeat(100);
    let names = ["shop/orders", "Chat", "app.log", "user:7", &long, "renamed"];
    let mut site = site_with(&names);
    site.stop();
    fs::rename(site.file("renamed", ""), site.file("elsewhere", "")).unwrap();
    let listed = run(&site, "list data --urls", 0);
    assert_eq!(listed.lines().count(), names.len(), "{listed}");
    for (number, path) in listed.lines().enumerate() {
        assert_eq!(run(&site, &format!("tail {path}"), 0), "1\n2\n3\n");
        run(
            &site,
            &format!("create data/streams/{number} --fork {path}"),
            0,
        );
    }
    for verb in [
        "dump @",
        "verify @",
        "repair @",
        "snapshot @ a",
        "upgrade @ b",
    ] {
        run(
            &site,
            &verb.replace('@', &format!("data/streams/{long}")),
            0,
        );
    }
    run(
        &site,
        &format!("delete {}", listed.trim().replace('\n', " ")),
        0,
    );
}

#[test]
fn a_stray_log_keeps_its_path_and_verify_warns_of_it() {
    let names = ["shop/orders", "Chat"];
    let mut site = site_with(&names);
    site.stop();
    for name in names {
        let log = Log::open(site.file(name, ""), Options::new()).unwrap();
        log.append("stray").unwrap();
        log.close().unwrap();
        let path = format!("data/streams/{name}");
        assert_eq!(run(&site, &format!("tail {path}"), 0), "stray\n");
        assert!(run(&site, &format!("append {path}"), 0).contains("does not serve"));
        assert!(run(&site, &format!("redact {path} 0"), 0).contains("does not serve"));
        assert!(run(&site, &format!("configure {path}"), 0).contains("not the stray log"));
        assert!(run(&site, "verify data", 0).contains(&format!("{path} is a stray log")));
    }
    for path in run(&site, "list data --urls", 0).lines().take(names.len()) {
        assert_eq!(run(&site, &format!("tail {path}"), 0), "1\n2\n3\n");
    }
}

#[test]
fn a_stray_log_outlasts_the_stream_around_it() {
    check_stray_outlasts("delete data/streams/shop --removed");
    check_stray_outlasts("restore backup --dir data");
}

fn check_stray_outlasts(erasure: &str) {
    let mut site = site_with(&["other"]);
    run(&site, "snapshot data backup", 0);
    site.create("shop", &[], "1");
    site.stop();
    let log = Log::open(site.file("shop/orders", ""), Options::new()).unwrap();
    log.append("stray").unwrap();
    log.close().unwrap();
    for line in ["delete data/streams/shop", erasure] {
        run(&site, line, 0);
        let warning = run(&site, "verify data", 0);
        let (before, _) = warning.split_once(" is a stray log").expect(&warning);
        let path = &before[before.rfind("data/streams/").unwrap()..];
        assert_eq!(run(&site, &format!("tail {path}"), 0), "stray\n");
    }
    site.start();
    site.create("shop", &[], "1");
    assert_eq!(site.send("GET /healthz", &[], "").status(), 200);
}

#[test]
fn a_restore_keeps_other_files_in_a_streams_directory() {
    let mut site = site_with(&["old"]);
    run(&site, "snapshot data backup", 0);
    site.create("new", &[], "1");
    site.stop();
    fs::write(site.file("old", "0.store.bak"), "mine").unwrap();
    fs::write(site.file("new", "0.store.bak"), "mine").unwrap();
    drop(Log::open(site.file("new", "summary"), Options::new()).unwrap());
    run(&site, "restore backup --dir data", 0);
    // Those of a stream that the snapshot lacks are kept with that stream, and outlast it.
    run(&site, "delete data/streams/new --removed", 0);
    let mut strays = fs::read_dir(site.beside("data/streams/Strays")).unwrap();
    let strays = strays.next().unwrap().unwrap().path();
    assert_eq!(fs::read(strays.join("0.store.bak")).unwrap(), b"mine");
    assert!(strays.join("summary/0.store").exists());
    run(&site, "create data/streams/new", 0);
    assert!(site.file("old", "0.store.bak").exists());
    assert_eq!(run(&site, "tail data/streams/old", 0), "1\n2\n3\n");
}

#[test]
fn redacting_a_missing_stream_beside_its_server_finds_none() {
    let site = site_with(&["other"]);
    run(&site, "redact data/streams/missing 0", 4);
}

#[test]
fn a_restore_warns_of_older_records_that_continue_a_snapshot() {
    let mut site = site_with(&[]);
    site.stop();
    let append = "append data/streams/a --segment-bytes-max 1";
    for line in [
        append,
        append,
        "snapshot data older",
        "delete data/streams/a",
        append,
        "snapshot data newer",
    ] {
        run(&site, line, 0);
    }
    for file in fs::read_dir(site.beside("older/streams/a"))
        .unwrap()
        .flatten()
    {
        let leftover = site.beside("newer/streams/a").join(file.file_name());
        if !leftover.exists() {
            fs::copy(file.path(), leftover).unwrap();
        }
    }
    assert!(run(&site, "restore newer --dir restored", 0).contains("an earlier stream"));
}

#[test]
fn a_log_below_a_plain_log_is_no_stream() {
    let root = tempfile::tempdir().unwrap();
    let _writer = Log::open(root.path().join("app"), Options::new()).unwrap();
    assert!(
        run_in(root.path(), "append app/streams/Events")
            .status
            .success()
    );
    assert!(root.path().join("app/streams/Events/0.store").exists());
}

#[test]
fn reading_verbs_change_neither_a_killed_server_nor_an_arriving_snapshot() {
    let mut site = site_with(&["early", "late"]);
    run(&site, "snapshot data backup", 0);
    site.end(Signal::KILL);
    let (late, aside) = (site.beside("backup/streams/late"), site.beside("aside"));
    fs::rename(&late, &aside).unwrap();
    let before = stamps(&site.beside(""));
    for (server, verified) in [("data", 0), ("backup", 1)] {
        for (verb, code) in [
            ("list @ --sort size", 0),
            ("list @ --removed", 0),
            ("configure @/streams/early --ttl 1h --dry-run", 0),
            ("verify @", verified),
            ("repair @ --dry-run", verified),
        ] {
            run(&site, &verb.replace('@', server), code);
            assert!(stamps(&site.beside("")) == before, "{verb}, {server}");
        }
    }
    fs::rename(aside, late).unwrap();
    run(&site, "restore backup --dir restored", 0);
}

#[test]
fn a_redaction_by_path_erases_or_reports_each_copy() {
    let mut site = site_with(&[]);
    for name in ["fork", "deleted", "source", "locked"] {
        site.create(name, &[], &format!("\"secret-{name}\""));
        site.fork(&format!("{name}-child"), name);
    }
    site.ok("DELETE /v1/stream/deleted-child", "");
    site.stop();
    // Without the server's lock, the command could change only the one log.
    let lock = Log::open(&site.dir, Options::new()).unwrap();
    assert!(run(&site, "redact data/streams/locked 0", 5).contains("/v1/stream/locked"));
    assert!(run(&site, "tail data/streams/locked", 0).contains("secret-locked"));
    lock.close().unwrap();
    for (name, stream, is_left) in [
        ("fork", "fork", false),
        ("deleted", "deleted", false),
        ("source", "source-child", true),
        ("locked", "locked", false),
    ] {
        let printed = run(&site, &format!("redact data/streams/{stream} 0 --json"), 0);
        assert!(
            printed.contains(&format!("\"copies_left\":{is_left}")),
            "{name}: {printed}"
        );
        let mut files = stamps(&site.dir).into_keys().flat_map(fs::read);
        let has_it =
            files.any(|it| String::from_utf8_lossy(&it).contains(&format!("secret-{name}")));
        assert_eq!(has_it, is_left, "{name}");
    }
}

#[test]
fn a_redaction_by_path_reaches_the_copy_that_a_restore_has_replaced() {
    let mut site = site_with(&[]);
    site.create("a", &[], "\"secret-a\"");
    site.stop();
    run(&site, "snapshot data backup", 0);
    run(&site, "restore backup --dir data --stream a", 0);
    run(&site, "redact data/streams/a 0", 0);
    let mut files = stamps(&site.dir).into_keys().flat_map(fs::read);
    assert!(!files.any(|it| String::from_utf8_lossy(&it).contains("secret-a")));
}

#[test]
fn removals_by_path_leave_the_other_streams_and_the_servers_files_alone() {
    let mut site = site_with(&["plain", "source"]);
    site.fork("fork", "source");
    site.stop();
    run(&site, "snapshot data backup", 0);
    for (server, name, has_forks) in [("data", "plain", false), ("backup", "source", true)] {
        let stream = format!("{server}/streams/{name}");
        let others = || {
            let mut all = stamps(&site.beside(server));
            // The stream's mark in `streams.changed/` has its name too.
            let is_own = |path: &Path| path.iter().any(|it| it == name || it == "streams.manifest");
            all.retain(|path, _| path.is_file() && !is_own(path));
            all
        };
        let before = others();
        let printed = run(&site, &format!("redact {stream} 0"), 0);
        assert_eq!(printed.contains("forks"), has_forks, "{printed}");
        run(&site, &format!("compact {stream}"), 0);
        run(&site, &format!("truncate {stream} --after 1"), 0);
        assert_eq!(run(&site, &format!("tail {stream}"), 0), "2\n");
        assert_eq!(others(), before, "{server}");
    }
    run(&site, "redact backup/streams/missing 0", 4);
    run(&site, "restore backup --dir restored", 0);
}

#[test]
fn erasing_a_name_leaves_and_names_the_nameless_removals() {
    let mut site = site_with(&["orders"]);
    site.ok("DELETE /v1/stream/orders", "");
    site.stop();
    let mut files = stamps(&site.dir).into_keys();
    let settings = files.find(|it| it.ends_with("stream.json")).unwrap();
    fs::write(&settings, "{").unwrap();
    let removed = settings.parent().unwrap();
    let by_path = run(&site, "delete data/streams/other --removed", 4);
    site.start();
    let by_url = run(&site, &format!("delete {} --removed", site.url("other")), 4);
    for printed in [by_path, by_url] {
        assert!(
            printed.contains(removed.file_name().unwrap().to_str().unwrap()),
            "{printed}"
        );
    }
    assert!(removed.join("0.store").exists());
}

#[test]
fn no_url_becomes_a_local_path() {
    let root = tempfile::tempdir().unwrap();
    assert!(run_in(root.path(), "append log").status.success());
    for line in [
        "append s3://bucket/a",
        "tail s3://bucket/a",
        "list s3://bucket",
        "create s3://bucket/streams/a",
        "export log s3://bucket/a",
        "snapshot log s3://bucket/a",
        "restore log --dir s3://bucket/a",
        "repair log --to s3://bucket/a",
        "repair log --to http://",
        "upgrade log s3://bucket/a",
        "man --dir s3://bucket/a",
    ] {
        assert_eq!(run_in(root.path(), line).status.code(), Some(2), "{line}");
        assert_eq!(fs::read_dir(&root).unwrap().count(), 1, "{line}");
    }
}

#[test]
fn a_path_that_is_not_served_is_refused_or_warned_of() {
    let mut site = site_with(&["a"]);
    site.stop();
    for verb in ["append", "import"] {
        assert!(run(&site, &format!("{verb} data/streams/"), 2).contains("names no stream"));
    }
    assert!(!site.beside("data/streams/0.store").exists());
    run(&site, "append data/streams/missing/../new", 0);
    let copy = site.beside("data/streams/copy");
    let copied = Command::new("cp")
        .arg("-a")
        .args([&site.beside("data/streams/a"), &copy])
        .status();
    assert!(copied.unwrap().success());
    assert!(run(&site, "append data/streams/copy", 0).contains("does not serve"));
    assert!(!run(&site, "append data/streams/a", 0).contains("does not serve"));
    fs::remove_file(copy.join("stream.json")).unwrap();
    for verb in ["verify", "repair"] {
        assert!(run(&site, &format!("{verb} data/streams/copy"), 0).contains("does not serve"));
    }
    fs::remove_dir_all(copy).unwrap();
    site.start();
    assert_eq!(site.read("new"), INPUT.trim());
}
