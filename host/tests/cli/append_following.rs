//! Tests edge cases of `append --follow` and `--resume`: retention, moved or replaced files, other programs' files,
//! oversized lines, and very many files. `host/follow/src/model.rs` combines these at random.

use std::{
    fs,
    io::Write,
    ops::ControlFlow,
    os::unix::fs::{FileExt, symlink},
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, UNIX_EPOCH},
};

use proglog::{Log, NewRecord, Options};
use proglog_harness::{Running, Server};
use proglog_server::{EngineKind, Home, Mirror};
use rustix::process::Signal;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{
    append_files::{add, gzip},
    program::{NewLog, base64, failed, json_lines, printed, proglog, run, serve, stderr},
    served::Site,
};

/// A log, and a directory for its input files.
struct Files {
    log: NewLog,
    file: PathBuf,
}

impl Files {
    fn new() -> Self {
        let log = NewLog::new("native");
        fs::create_dir(log.path().join("logs")).unwrap();
        let file = log.path().join("logs/app.log");
        Self { log, file }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.log.path().join("logs").join(name)
    }

    /// Appends the new lines of `app.log`, and returns the command's standard error.
    #[track_caller]
    fn resume(&self) -> String {
        self.resume_with(&self.file, &[])
    }

    #[track_caller]
    fn resume_with(&self, file: &Path, args: &[&str]) -> String {
        resume(&self.log.dir, file, args)
    }

    /// Like [`Files::resume`], for a run that must fail.
    #[track_caller]
    fn resume_with_loss(&self, file: &Path) -> String {
        let (code, told) = failed(self.log.verb("append", &[&file, &"--resume"]), b"");
        assert_eq!(code, 4, "{told}");
        told
    }

    /// Adds text to a file, later than all earlier changes.
    fn write(&self, name: &str, text: &str) {
        tick();
        add(&self.path(name), text);
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    /// Compresses a file as gzip does, which keeps the modification time.
    fn compress(&self, name: &str) {
        let (plain, packed) = (self.path(name), self.path(&format!("{name}.gz")));
        tick();
        fs::write(&packed, gzip(&fs::read(&plain).unwrap())).unwrap();
        let time = fs::metadata(&plain).unwrap().modified().unwrap();
        fs::File::open(packed).unwrap().set_modified(time).unwrap();
        fs::remove_file(plain).unwrap();
    }

    #[track_caller]
    fn resume_all(&self) -> String {
        self.resume_with(&self.path("*"), &[])
    }

    fn follow(&self, files: &[&Path]) -> Running {
        let mut follow = self.log.verb("append", &[&"--follow", &"--acks"]);
        follow.args(files);
        Running::start(follow)
    }

    fn lines(&self) -> String {
        lines(&self.log.dir)
    }

    /// Removes all records, as retention does.
    fn remove_records(&self) {
        let next = self.log.info()["next_offset"].to_string();
        printed(self.log.verb("truncate", &[&"--before", &next]), b"");
        assert_eq!(self.lines(), "");
    }
}

#[track_caller]
fn resume(log: &Path, file: &Path, args: &[&str]) -> String {
    let mut command = proglog("native", "append", &[&log, &file, &"--resume"]);
    command.args(args);
    let output = run(command, b"");
    assert!(output.status.success(), "{output:?}");
    stderr(&output)
}

/// Returns the last records of a log, with spaces between them.
fn lines(log: &Path) -> String {
    let all = printed(proglog("native", "tail", &[&log, &"-n", &"100000"]), b"");
    String::from_utf8(all)
        .unwrap()
        .trim_end()
        .replace('\n', " ")
}

/// Waits until the follower has acknowledged an offset.
#[track_caller]
fn wait_for(follower: &mut Running, offset: u64) {
    while follower.line().trim_end().parse::<u64>().unwrap() < offset {}
}

/// Sleeps long enough for the next file to get a later timestamp.
fn tick() {
    thread::sleep(Duration::from_millis(30));
}

#[test]
fn a_position_outlives_retention_and_goes_with_copies_of_the_log() {
    let files = Files::new();
    add(&files.file, "monday-1\nmonday-2\n");
    files.resume();
    files.remove_records();
    let [snapshot, mirror] = ["snapshot", "mirror"].map(|name| files.log.path().join(name));
    printed(files.log.verb("snapshot", &[&snapshot]), b"");
    let [from, to] = [&files.log.dir, &mirror].map(|it| Home::directory(EngineKind::Native, it));
    Mirror::new(from, to, Options::new())
        .catch_up(&mut |_| ControlFlow::Continue(()))
        .unwrap();
    add(&files.file, "monday-3\n");
    fs::rename(&files.file, files.path("app.log.1")).unwrap();
    add(&files.file, "tuesday-1\n");
    for log in [files.log.dir.clone(), snapshot, mirror] {
        assert_eq!(resume(&log, &files.file, &[]), "");
        assert_eq!(lines(&log), "monday-3 tuesday-1");
    }
}

#[test]
fn a_stream_keeps_positions_through_retention_kills_and_snapshots() {
    let mut site = Site::new("native", &["--segment-bytes-max", "1000"]);
    let file = site.beside("app.log");
    site.create("s", &[], "");
    add(&file, "1\n2\n");
    resume(site.url("s").as_ref(), &file, &[]);
    site.ok("DELETE /v1/records/s?before=2", "");
    site.kill_and_start();
    let copy = site.beside("copy");
    assert_eq!(site.run("snapshot", &[&site.dir, &copy]).0, 0);
    add(&file, "3\n");
    for log in [site.url("s").into(), copy.join("streams/s")] {
        assert_eq!(resume(&log, &file, &[]), "");
        assert_eq!(lines(&log), "3");
    }
    // Truncating the stream also rewinds the stored read position in the input file.
    add(&file, "4\n");
    resume(site.url("s").as_ref(), &file, &[]);
    site.ok("DELETE /v1/records/s?after=2", "");
    site.append("s", "0");
    resume(site.url("s").as_ref(), &file, &[]);
    assert_eq!(lines(site.url("s").as_ref()), "3 0 4");
    site.cut_short("s", "positions.json");
    add(&file, "5\n");
    resume(site.url("s").as_ref(), &file, &[]);
    assert_eq!(lines(site.url("s").as_ref()), "3 0 4 5");
    let invalid = json!({"files": [{"id": "no file's"}]}).to_string();
    assert_eq!(
        site.send("POST /v1/positions/s", &[], &invalid).status(),
        400
    );
}

#[test]
fn without_a_position_lines_are_sent_again_with_a_note_and_count_as_a_retry() {
    let files = Files::new();
    add(&files.file, "1\n2\n");
    files.resume();
    files.remove_records();
    fs::remove_file(files.log.dir.join("positions.json")).unwrap();
    assert!(files.resume().contains("are appended again"));
    // The stored position must not be applied to a different file with the same name.
    fs::write(&files.file, "fresh-1\nfresh-2\n").unwrap();
    assert!(
        files
            .resume_with_loss(&files.file)
            .contains("was not found beside")
    );
    assert_eq!(files.lines(), "fresh-1 fresh-2");
}

#[test]
fn a_log_of_the_first_release_continues() {
    for (last, rest) in [("3\n", "4\n"), ("3", "")] {
        let files = Files::new();
        let path = fs::canonicalize(files.path("")).unwrap().join("app.log");
        let hash = Sha256::digest([b"\0", path.as_os_str().as_encoded_bytes()].concat());
        let hash: String = hash[..6].iter().map(|it| format!("{it:02x}")).collect();
        let id = format!("app.log#{hash}");
        add(&files.path("app.log.1"), "1\n");
        tick();
        add(&files.file, &format!("2\n{last}"));
        let log = Log::open(&files.log.dir, Options::new()).unwrap();
        for (line, sequence) in [("1", 2), ("2", (1 << 44) + 2), ("3", (1 << 44) + 4)] {
            log.append(NewRecord::new(line).producer(&id, sequence))
                .unwrap();
        }
        log.close().unwrap();
        tick();
        add(&files.file, rest);
        fs::rename(files.path("app.log.1"), files.path("app.log.2")).unwrap();
        fs::write(
            files.path("app.log.1.gz"),
            gzip(&fs::read(&files.file).unwrap()),
        )
        .unwrap();
        fs::write(&files.file, "5\n").unwrap();
        assert_eq!(files.resume() + &files.resume(), "");
        assert_eq!(files.lines(), format!("1 2 3 {}5", rest.replace('\n', " ")));
    }
}

#[test]
fn a_redacted_last_line_stays_out_whether_or_not_the_file_keeps_it() {
    for text in ["1\nsecret\n2\n", "1\n2\n"] {
        let files = Files::new();
        add(&files.file, "1\nsecret\n");
        files.resume();
        run(files.log.verb("redact", &[&"1"]), b"");
        fs::write(&files.file, text).unwrap();
        files.resume();
        assert_eq!(files.log.all(&[]), b"1\n2\n");
    }
}

#[test]
fn a_moved_or_linked_file_continues_and_equal_files_stay_two() {
    let files = Files::new();
    let path = |name: &str| files.log.path().join(name);
    add(&files.file, "1\n");
    files.resume();
    fs::rename(path("logs"), path("moved")).unwrap();
    symlink("moved", path("link")).unwrap();
    for (directory, line) in [("moved", "2\n"), ("link", "3\n"), ("moved", "4\n")] {
        let file = path(directory).join("app.log");
        add(&file, line);
        assert_eq!(files.resume_with(&file, &[]), "");
    }
    fs::create_dir(path("logs")).unwrap();
    fs::copy(path("moved/app.log"), &files.file).unwrap();
    assert_eq!(files.resume(), "");
    assert_eq!(files.lines(), "1 2 3 4 1 2 3 4");
}

#[test]
fn a_follower_continues_in_a_longer_copy_and_behind_a_switched_link() {
    let files = Files::new();
    let path = |name: &str| files.log.path().join(name);
    symlink("logs", path("current")).unwrap();
    add(&files.file, "a\nb\n");
    let mut follower = files.follow(&[&path("current/app.log")]);
    wait_for(&mut follower, 1);
    add(&files.path("new"), "a\nb\nc\n");
    fs::rename(files.path("new"), &files.file).unwrap();
    wait_for(&mut follower, 2);
    fs::write(&files.file, "a\nb\nc\nd\n").unwrap();
    wait_for(&mut follower, 3);
    fs::create_dir(path("next")).unwrap();
    fs::remove_file(path("current")).unwrap();
    symlink("next", path("current")).unwrap();
    add(&files.file, "e\n");
    add(&path("next/app.log"), "f\n");
    wait_for(&mut follower, 5);
    assert_eq!(files.lines(), "a b c d e f");
}

#[test]
fn the_names_of_other_loggers_lose_no_part() {
    for names in [
        ["app-2026-03-01-10.log.gz", "app-2026-03-02-1.log.gz"],
        ["app.2026-12-25.9.log.gz", "app.2026-12-25.10.log.gz"],
        ["app-1.log.gz", "app-2.log.gz"],
        ["app.log.1.gz", "app.log.gz"],
    ] {
        let files = Files::new();
        add(&files.path("app.8080.log"), "of another program\n");
        add(&files.file, "a\n");
        files.resume();
        for (name, line) in names.into_iter().zip(["b\n", "c\n"]) {
            tick();
            fs::write(files.path(name), gzip(&fs::read(&files.file).unwrap())).unwrap();
            fs::remove_file(&files.file).unwrap();
            add(&files.file, line);
            add(&files.path("app.8080.log"), "of another program\n");
        }
        assert_eq!(files.resume(), "", "{names:?}");
        assert_eq!(files.lines(), "a b c", "{names:?}");
    }
}

#[test]
fn a_long_line_becomes_marked_records_also_if_only_the_server_has_the_limit() {
    let files = Files::new();
    let limit = ["--record-bytes-max", "1000"];
    let site = Site::new("native", &limit);
    let long = "é".repeat(1500);
    add(&files.file, &format!("a\n{long}\nb\n"));
    for (log, args) in [
        (files.log.dir.clone(), &limit[..]),
        (site.url("s").into(), &[]),
    ] {
        let notes = resume(&log, &files.file, args);
        assert!(notes.contains("the line at byte 2 of "), "{notes}");
        assert_eq!(lines(&log).replace(' ', ""), format!("a{long}b"));
        let records = printed(
            proglog("native", "tail", &[&log, &"-n", &"99", &"--json"]),
            b"",
        );
        let records = json_lines(&records);
        let piece = |at: usize| records[at]["headers"][0].clone();
        for (at, name) in [(1, "first"), (2, "middle"), (records.len() - 2, "last")] {
            assert_eq!(
                piece(at),
                json!({"name": "line-piece", "value": base64(name)})
            );
        }
    }
    let mut plain = files.log.verb("append", &[&files.file]);
    plain.args(limit);
    assert_eq!(failed(plain, b"").0, 4);
}

#[test]
fn holes_are_skipped() {
    let files = Files::new();
    let file = fs::File::create(&files.file).unwrap();
    file.write_all_at(b"a\n", 0).unwrap();
    files.resume();
    fs::copy(&files.file, files.path("app.log.1")).unwrap();
    file.set_len(0).unwrap();
    file.write_all_at(b"b\n", 20_000_000).unwrap();
    file.write_all_at(b"c\nd", 21_000_000).unwrap();
    file.set_len(60_000_000).unwrap();
    let notes = files.resume();
    assert!(
        notes.contains("zeros at byte 0 of") && notes.contains("at byte 20000002 of"),
        "{notes}"
    );
    // Overwrite the trailing zeros, as a program does that writes through a memory map.
    file.write_all_at(b"e\n", 21_000_003).unwrap();
    assert_eq!(files.resume(), "");
    assert_eq!(files.lines(), "a b c de");
}

#[test]
fn a_json_stream_gets_text_as_strings_and_json_without_its_mark() {
    let site = Site::new("native", &[]);
    let file = site.beside("app.log");
    site.create("s", &[], "\u{feff}0");
    let text = b"\xef\xbb\xbf{\"n\":1}\nstarting \"up\"\ncaf\xe9\n{\"n\":2}\n";
    fs::File::create(&file).unwrap().write_all(text).unwrap();
    let notes = resume(site.url("s").as_ref(), &file, &[]);
    assert!(
        notes.contains("the line at byte 11 of ") && notes.contains("app.log"),
        "{notes}"
    );
    site.ok("POST /v1/positions/s", "\u{feff}{}");
    site.ok("POST /v1/stream/s", "\u{feff}[3]");
    site.ok("POST /v1/records/s", "\u{feff}\"NA==\"");
    let expected = json!([0, {"n": 1}, "starting \"up\"", "café", {"n": 2}, 3, 4]);
    assert_eq!(site.ok("GET /v1/stream/s", ""), expected);
}

#[test]
fn a_missing_directory_stops_no_other_file() {
    let files = Files::new();
    let missing = files.path("later/app.log");
    add(&files.file, "a\n");
    let (exit, told) = failed(
        files
            .log
            .verb("append", &[&missing, &files.file, &"--resume"]),
        b"",
    );
    assert!(exit == 4 && told.contains("later/app.log"), "{told}");
    let mut follower = files.follow(&[&missing, &files.file]);
    add(&files.file, "b\n");
    wait_for(&mut follower, 1);
    fs::create_dir(files.path("later")).unwrap();
    add(&missing, "c\n");
    wait_for(&mut follower, 2);
    assert_eq!(files.lines(), "a b c");
}

#[test]
fn a_pattern_finds_later_files_and_records_name_them() {
    let files = Files::new();
    let pod = |name: &str, text: &str| {
        fs::create_dir_all(files.path(name)).unwrap();
        add(&files.path(name).join("0.log"), text);
    };
    pod("a/web", "up\n");
    let pattern = files.path("*/*/*.log*");
    let mut follower = files.follow(&[&pattern, "--path-header".as_ref(), "file".as_ref()]);
    wait_for(&mut follower, 0);
    fs::rename(
        files.path("a/web/0.log"),
        files.path("a/web/0.log.20261225-120000"),
    )
    .unwrap();
    pod("a/web", "rotated\n");
    wait_for(&mut follower, 1);
    fs::remove_dir_all(files.path("a")).unwrap();
    pod("b/web", "up\n");
    wait_for(&mut follower, 2);
    follower.signal(Signal::TERM);
    assert_eq!(follower.end().0, Some(0));
    files.resume_with(&files.path("**/0.log"), &[]);
    assert_eq!(files.lines(), "up rotated up");
    let last = json_lines(&files.log.all(&["--json"])).remove(2);
    let path = base64(files.path("b/web/0.log").to_str().unwrap());
    assert_eq!(last["headers"][0], json!({"name": "file", "value": path}));
}

#[test]
fn more_files_are_followed_than_descriptors_and_remembered_producers() {
    const FILES: usize = 1500;
    let files = Files::new();
    // Limit the body size so that the files' read positions do not fit into one request.
    let site = Site::new("native", &["--body-bytes-max", "200K"]);
    for (round, log) in [files.log.dir.clone(), site.url("s").into()]
        .iter()
        .enumerate()
    {
        for line in ["first", "second"] {
            for file in 0..FILES {
                add(
                    &files.path(&format!("{round}x{file}.log")),
                    &format!("{line}\n"),
                );
            }
            let mut command = Command::new("sh");
            command.args([
                "-c",
                r#"ulimit -n 80 && exec "$0" append "$1" "$2" --resume"#,
            ]);
            command.arg(env!("CARGO_BIN_EXE_proglog")).arg(log);
            let output = command
                .arg(files.path(&format!("{round}x*.log")))
                .output()
                .unwrap();
            assert!(
                output.status.success() && output.stderr.is_empty(),
                "{output:?}"
            );
        }
        assert_eq!(
            lines(log),
            ("first ".repeat(FILES) + &"second ".repeat(FILES)).trim_end()
        );
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_deleted_file_is_read_to_its_end_and_closed() {
    let files = Files::new();
    add(&files.file, "a\n");
    let mut follower = files.follow(&[&files.file]);
    wait_for(&mut follower, 0);
    let mut file = fs::File::options().append(true).open(&files.file).unwrap();
    file.write_all(b"b\nc").unwrap();
    fs::remove_file(&files.file).unwrap();
    while !follower.error_line().contains("waiting for") {}
    let open = fs::read_dir(format!("/proc/{}/fd", follower.id())).unwrap();
    let mut targets = open.filter_map(|it| fs::read_link(it.ok()?.path()).ok());
    assert!(!targets.any(|it| it.to_string_lossy().contains("app.log")));
    assert_eq!(files.lines(), "a b c");
}

#[test]
fn two_followers_and_kills_of_their_server_double_no_line() {
    let files = Files::new();
    let mut server = Server::start(serve("native", &files.log.dir, &[]));
    let (url, mut written) = (server.url.clone(), Vec::new());
    add(&files.file, "");
    resume(url.as_ref(), &files.file, &[]);
    let follow = || {
        Running::start(proglog(
            "native",
            "append",
            &[&url, &files.file, &"--follow"],
        ))
    };
    let mut followers = [follow(), follow()];
    for line in 0..400 {
        written.push(line.to_string());
        add(&files.file, &format!("{line}\n"));
        thread::sleep(Duration::from_millis(5));
        match line % 150 {
            40 | 90 => followers[line / 50 % 2] = follow(),
            100 => {
                drop(server);
                let listen = ["--listen", url.trim_start_matches("http://")];
                server = Server::start(serve("native", &files.log.dir, &listen));
            }
            _ => {}
        }
    }
    drop(followers);
    resume(url.as_ref(), &files.file, &[]);
    assert_eq!(lines(url.as_ref()), written.join(" "));
}

#[test]
fn typed_times_are_understood_and_months_get_a_note() {
    let log = NewLog::new("native");
    log.append(&[], b"a\n");
    let since = |time: &str| run(log.verb("tail", &[&"--since", &time]), b"");
    for time in [
        "20200101",
        "1577880000000",
        "7D",
        "yesterday",
        "2020-01-01T13:00:00+0100",
    ] {
        let output = since(time);
        assert_eq!(
            (&*output.stdout, &*stderr(&output)),
            (&b"a\n"[..], ""),
            "{time}"
        );
    }
    assert_eq!(
        stderr(&since("30M")),
        "proglog: the M in 30M means months; for minutes, write m\n"
    );
    assert_eq!(since("157788000000000").status.code(), Some(2));
}

#[test]
fn copytruncate_is_noticed_although_a_long_beginning_repeats() {
    for copy in ["app.log.1", "old/app.log.1"] {
        let (files, same) = (Files::new(), "ok\n".repeat(1000));
        fs::create_dir(files.path("old")).unwrap();
        tick();
        add(&files.file, &same);
        files.resume();
        tick();
        add(&files.file, "error\n");
        fs::copy(&files.file, files.path(copy)).unwrap();
        fs::write(&files.file, format!("{same}later\n")).unwrap();
        assert_eq!(files.resume(), "");
        let expected = format!("{same}error\n{same}later");
        assert_eq!(files.lines(), expected.replace('\n', " "), "{copy}");
    }
}

#[test]
fn a_compressed_copy_that_may_not_have_been_read_is_named() {
    let (files, same) = (Files::new(), "ok\n".repeat(1000));
    add(&files.file, "first part\n");
    files.resume();
    fs::rename(&files.file, files.path("app.log.1")).unwrap();
    tick();
    add(&files.file, &same);
    files.resume();
    fs::rename(files.path("app.log.1"), files.path("app.log.2")).unwrap();
    tick();
    let file = fs::File::create(files.path("app.log.1.gz")).unwrap();
    let mut copy = flate2::write::GzEncoder::new(file, flate2::Compression::fast());
    writeln!(copy, "{same}error").unwrap();
    copy.finish().unwrap();
    fs::write(&files.file, format!("{same}later\n")).unwrap();
    assert!(
        files
            .resume_with_loss(&files.file)
            .contains("app.log.1.gz begins like")
    );
}

#[test]
fn a_copy_that_the_file_begins_with_gets_a_note() {
    let files = Files::new();
    add(&files.file, "ok\n");
    files.resume();
    tick();
    fs::copy(&files.file, files.path("app.log.1")).unwrap();
    fs::write(&files.file, "ok\nok\n").unwrap();
    thread::sleep(Duration::from_millis(1100));
    assert!(files.resume().contains("all the lines of its copy"));
}

#[test]
fn a_link_that_is_switched_back_repeats_no_line() {
    let files = Files::new();
    let write = |release: &str, line: &str| {
        tick();
        fs::create_dir_all(files.path(release)).unwrap();
        add(&files.path(release).join("app.log"), line);
    };
    let switch = |release: &str| {
        let _ = fs::remove_file(files.path("current"));
        symlink(release, files.path("current")).unwrap();
        assert_eq!(files.resume_with(&files.path("current/app.log"), &[]), "");
    };
    for (release, line) in [
        ("blue", "b1\n"),
        ("green", "g1\n"),
        ("blue", "b2\n"),
        ("green", "g2\n"),
    ] {
        write(release, line);
        switch(release);
    }
    write("blue", "b3\n");
    fs::rename(files.path("blue/app.log"), files.path("blue/app.log.1")).unwrap();
    write("blue", "b4\n");
    switch("blue");
    write("green", "g3\n");
    assert_eq!(files.resume_with(&files.path("green/app.log"), &[]), "");
    write("green", "g4\n");
    switch("green");
    assert_eq!(files.lines(), "b1 g1 b2 g2 b3 b4 g3 g4");
}

#[test]
fn the_earlier_parts_of_a_links_new_target_are_named() {
    let files = Files::new();
    let (link, file) = (files.path("current"), files.path("current/app.log"));
    for (release, line) in [("green", "g1\n"), ("blue", "b1\n")] {
        fs::create_dir(files.path(release)).unwrap();
        add(&files.path(release).join("app.log"), line);
        tick();
    }
    symlink("blue", &link).unwrap();
    assert_eq!(files.resume_with(&file, &[]), "");
    fs::remove_file(&link).unwrap();
    symlink("green", &link).unwrap();
    fs::rename(&file, files.path("green/app.log.1")).unwrap();
    add(&file, "g2\n");
    let note = files.resume_with(&file, &[]);
    assert!(note.contains("green/app.log.1 are left out"), "{note}");
    assert_eq!(files.lines(), "b1 g2");
}

#[test]
fn a_links_old_target_is_finished_although_the_new_one_has_an_older_part() {
    let files = Files::new();
    let (link, file) = (files.path("current"), files.path("current/app.log"));
    let write = |release: &str, line: &str| {
        let file = files.path(release).join("app.log");
        tick();
        fs::create_dir_all(files.path(release)).unwrap();
        let _ = fs::rename(&file, file.with_added_extension("1"));
        add(&file, line);
    };
    write("blue", "b1\n");
    symlink("blue", &link).unwrap();
    files.resume_with(&file, &[]);
    write("green", "g1\n");
    write("blue", "b2\n");
    fs::remove_file(&link).unwrap();
    symlink("green", &link).unwrap();
    write("green", "g2\n");
    files.resume_with(&file, &[]);
    assert_eq!(files.lines(), "b1 g1 b2 g2");
}

#[test]
fn a_match_with_a_position_goes_on_and_others_that_are_left_out_are_named() {
    let files = Files::new();
    let (pattern, dated) = (files.path("*"), files.path("app-20261226.log"));
    add(&dated, "d1\n");
    files.resume_with(&pattern, &[]);
    add(&files.file, "a1\n");
    files.resume_with(&pattern, &[]);
    add(&dated, "d2\n");
    let others = ["app.2.log", "app.3.log", "app-20261227.log", "app.log~"];
    for name in others {
        add(&files.path(name), "other\n");
        let file = fs::File::open(files.path(name)).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
    }
    let notes = files.resume_with(&pattern, &[]);
    assert!(others.iter().all(|it| notes.contains(it)), "{notes}");
    assert_eq!(files.lines(), "d1 a1 d2");
}

#[test]
fn a_pattern_takes_the_copy_of_a_truncated_file_for_its_part() {
    let files = Files::new();
    add(&files.file, "a1\n");
    files.resume_with(&files.path("*.log"), &[]);
    tick();
    add(&files.file, "a2\n");
    fs::copy(&files.file, files.path("app-1.log")).unwrap();
    fs::write(&files.file, "b1\n").unwrap();
    for _ in 0..2 {
        files.resume_with(&files.path("*.log"), &[]);
        assert_eq!(files.lines(), "a1 a2 b1");
    }
}

#[test]
fn lines_that_are_cut_under_a_running_follower_come_again() {
    for refill in ["", "x\ny\nz\n"] {
        let files = Files::new();
        let server = Server::start(serve("native", &files.log.dir, &[]));
        let url = &server.url;
        add(&files.file, "a1\n");
        let mut follower = Running::start(proglog(
            "native",
            "append",
            &[url, &files.file, &"--follow", &"--acks"],
        ));
        wait_for(&mut follower, 0);
        add(&files.file, "a2\n");
        wait_for(&mut follower, 1);
        printed(proglog("native", "truncate", &[url, &"--after", &"0"]), b"");
        printed(proglog("native", "append", &[url]), refill.as_bytes());
        add(&files.file, "a3\n");
        follower.line();
        let expected = format!("a1\n{refill}a2\na3").replace('\n', " ");
        assert_eq!(lines(url.as_ref()), expected);
    }
}

#[test]
fn a_name_with_brackets_stays_a_name_while_its_file_is_rotated_away() {
    let files = Files::new();
    let file = files.path("app[1].log");
    add(&file, "a1\n");
    add(&files.path("app1.log"), "other\n");
    files.resume_with(&file, &[]);
    add(&file, "a2\n");
    fs::rename(&file, files.path("app[1].log.1")).unwrap();
    files.resume_with(&file, &[]);
    assert_eq!(files.lines(), "a1 a2");
}

#[test]
fn a_redacted_line_comes_again_only_with_a_note() {
    for is_cut in [false, true] {
        let files = Files::new();
        for line in ["a1\n", "secret\n"] {
            add(&files.file, line);
            files.resume();
        }
        add(&files.file, "a3\n");
        if is_cut {
            files.resume();
        }
        assert!(run(files.log.verb("redact", &[&"1"]), b"").status.success());
        match is_cut {
            true => drop(printed(
                files.log.verb("truncate", &[&"--after", &"1"]),
                b"",
            )),
            // Simulate an imported log, which has no `positions.json`.
            false => fs::remove_file(files.log.dir.join("positions.json")).unwrap(),
        }
        assert!(files.resume().contains("even redacted ones"), "{is_cut}");
    }
}

#[test]
fn a_missing_part_a_torn_line_and_a_new_origin_get_notes() {
    let files = Files::new();
    add(&files.file, "a1\nhal");
    files.resume();
    tick();
    fs::copy(&files.file, files.path("app.log.1")).unwrap();
    fs::write(&files.file, "f\n").unwrap();
    assert!(files.resume().contains("app.log.1 ends within a line"));
    fs::remove_file(files.path("app.log.1")).unwrap();
    fs::rename(&files.file, files.path("app.log.3")).unwrap();
    for name in ["app.log.1", "app.log"] {
        tick();
        add(&files.path(name), &format!("{name}\n"));
    }
    assert!(
        files
            .resume_with_loss(&files.file)
            .contains("no part was found between")
    );
    let notes = files.resume_with(&files.file, &["--origin", "web"]);
    assert!(notes.contains("without --origin"), "{notes}");
}

#[test]
fn a_batch_that_a_full_stream_refuses_stops_no_smaller_one() {
    let files = Files::new();
    let limits = ["--stream-bytes-max", "20K", "--segment-bytes-max", "4K"];
    let server = Server::start(serve("native", &files.log.dir, &limits));
    let (url, large) = (
        format!("{}/v1/stream/s", server.url),
        files.path("large.log"),
    );
    add(&large, &"line\n".repeat(30_000));
    add(&files.file, "small\n");
    let append = proglog(
        "native",
        "append",
        &[&url, &large, &files.file, &"--resume"],
    );
    assert_eq!(failed(append, b"").0, 4);
    assert_eq!(lines(url.as_ref()), "small");
}

#[test]
fn patterns_directories_and_future_times_get_advice() {
    let files = Files::new();
    let pattern = files.path("*.log");
    for (file, option, advice) in [
        (&pattern, "--acks", "a quoted pattern needs"),
        (&pattern, "--resume", "correct the pattern"),
        (&files.path(""), "--resume", "is a directory; give files"),
    ] {
        let (code, told) = failed(files.log.verb("append", &[file, &option]), b"");
        assert!(code == 4 && told.contains(advice), "{told}");
    }
    files.log.append(&[], b"a\n");
    let output = run(files.log.verb("tail", &[&"--since", &"2200-01-01"]), b"");
    assert!(stderr(&output).contains("is in the future"));
}

#[test]
fn renamecopy_loses_and_repeats_no_part() {
    // Run the follower before, during and after the second rotated file is copied.
    for copied in [None, Some(""), Some("c\n"), Some("c\nd\n")] {
        let files = Files::new();
        let (temporary, first) = (files.path("app.log.tmp"), files.path("app.log.1"));
        add(&files.file, "a\n");
        files.resume();
        add(&files.file, "b\n");
        fs::rename(&files.file, &temporary).unwrap();
        add(&files.file, "");
        tick();
        fs::copy(&temporary, files.path("app.log.2")).unwrap();
        tick();
        add(&files.file, "c\nd\n");
        fs::rename(&files.file, &temporary).unwrap();
        tick();
        add(&files.file, "e\n");
        copied.inspect(|it| add(&first, it));
        files.resume();
        fs::copy(&temporary, &first).unwrap();
        fs::remove_file(&temporary).unwrap();
        files.resume();
        assert_eq!(files.lines(), "a b c d e", "{copied:?}");
    }
}

#[test]
fn a_part_of_any_name_comes_or_gets_a_note() {
    // Each pair names two rotated files: the one last read, and the next. The follower cannot see files in `../`.
    let names = [
        ["app.log.1", "app.log.saved"],
        ["app.log.1", "yesterday"],
        ["app.log-20261230", "app-old.log"],
        ["app.log-0108", "app.log-0115"],
        ["app-0108.log", "app-0115.log"],
        ["app.log.2", "../app.log.1"],
        ["app.log-20261230", "../app.log-20261231"],
        ["saved", "../saved"],
        ["../first", "../second"],
    ];
    thread::scope(|scope| {
        for (names, last) in names.into_iter().flat_map(|it| [(it, "c\n"), (it, "")]) {
            scope.spawn(move || {
                let files = Files::new();
                add(&files.file, "a\n");
                files.resume();
                tick();
                fs::rename(&files.file, files.path(names[0])).unwrap();
                add(&files.file, "b\n");
                thread::sleep(Duration::from_millis(1100));
                fs::rename(&files.file, files.path(names[1])).unwrap();
                add(&files.file, last);
                let output = run(files.log.verb("append", &[&files.file, &"--resume"]), b"");
                let notes = stderr(&output);
                // Nothing is left of these parts but a pause between two files.
                let is_traceless = matches!(names[1], "../app.log-20261231" | "../saved");
                assert!(
                    files.lines().starts_with("a b")
                        || notes.contains("missing") && (is_traceless || !output.status.success()),
                    "{names:?} {last:?}: {notes}"
                );
            });
        }
    });
}

#[test]
fn a_pattern_leaves_out_the_parts_in_a_subdirectory() {
    let files = Files::new();
    fs::create_dir(files.path("old")).unwrap();
    for day in 1..=3 {
        add(&files.file, &format!("{day}\n"));
        files.resume_with(&files.path("**"), &[]);
        tick();
        fs::copy(
            &files.file,
            files.path(&format!("old/app.log-2026120{day}")),
        )
        .unwrap();
        fs::write(&files.file, "").unwrap();
        files.resume_with(&files.path("**"), &[]);
    }
    assert_eq!(files.lines(), "1 2 3");
}

#[test]
fn trimmed_json_neither_stalls_nor_repeats_a_file() {
    let site = Site::new("native", &[]);
    site.create("s", &[], "");
    let (url, file) = (PathBuf::from(site.url("s")), site.beside("app.log"));
    add(&file, "1\r\n2 \r\n3\r\n");
    resume(&url, &file, &[]);
    site.ok("DELETE /v1/records/s?offset=2", "");
    fs::write(&file, "1\r\n2 \r\n4\r\n ").unwrap();
    resume(&url, &file, &[]);
    tick();
    fs::rename(&file, site.beside("app.log.1")).unwrap();
    add(&file, "5\n");
    resume(&url, &file, &[]);
    assert_eq!(site.read("s"), "[1,2,4,5]");
}

#[test]
fn an_empty_file_that_vanishes_and_a_compressed_match_get_notes() {
    let files = Files::new();
    add(&files.file, "");
    files.resume();
    tick();
    add(&files.file, "a\n");
    fs::rename(&files.file, files.path("../far")).unwrap();
    add(&files.file, "b\n");
    assert!(files.resume_with_loss(&files.file).contains("missing"));
    tick();
    fs::write(files.path("other.log.gz"), gzip(b"c\n")).unwrap();
    assert!(
        files
            .resume_with_loss(&files.path("*"))
            .contains("other.log.gz was not appended")
    );
}

#[test]
fn a_follower_appends_late_lines_until_the_next_rotation_and_then_fails() {
    let files = Files::new();
    let [first, second] = ["app.log.1", "app.log.2"].map(|it| files.path(it));
    add(&files.file, "a\n");
    let mut follower = files.follow(&[&files.file]);
    wait_for(&mut follower, 0);
    fs::rename(&files.file, &first).unwrap();
    for (offset, file, text) in [
        (1, &files.file, "b\n"),
        (2, &first, "late\n"),
        (3, &first, "later\nhalf"),
    ] {
        add(file, text);
        wait_for(&mut follower, offset);
    }
    fs::rename(&first, &second).unwrap();
    fs::rename(&files.file, &first).unwrap();
    add(&files.file, "c\n");
    wait_for(&mut follower, 5);
    add(&second, "too late\n");
    add(&files.file, "d\n");
    wait_for(&mut follower, 6);
    follower.signal(Signal::TERM);
    let (code, _, notes) = follower.end();
    assert!(
        code == Some(4) && notes.contains("after byte 17 are missing"),
        "{notes}"
    );
    assert_eq!(files.lines(), "a b late later half c d");
}

#[test]
fn late_lines_are_resumed_once_also_from_a_compressed_part() {
    let site = Site::new("native", &[]);
    for (pattern, is_served) in [("app.log", false), ("*", true)] {
        let files = Files::new();
        let log = if is_served {
            site.url("s").into()
        } else {
            files.log.dir.clone()
        };
        let resume = || assert_eq!(resume(&log, &files.path(pattern), &[]), "");
        let part = files.path("app.log.1");
        add(&files.file, "a\n");
        fs::File::open(&files.file)
            .unwrap()
            .set_modified(UNIX_EPOCH)
            .unwrap();
        resume();
        fs::rename(&files.file, &part).unwrap();
        for (file, text) in [(&files.file, "b\n"), (&part, "late\n"), (&part, "")] {
            tick();
            add(file, text);
            resume();
        }
        add(&part, "later\n");
        fs::write(files.path("app.log.1.gz"), gzip(&fs::read(&part).unwrap())).unwrap();
        fs::remove_file(&part).unwrap();
        resume();
        resume();
        assert_eq!(lines(&log), "a b late later");
    }
}

#[test]
fn late_lines_of_a_links_old_target_are_not_repeated_after_a_rollback() {
    let files = Files::new();
    for (target, written, line) in [
        ("blue", "blue", 1),
        ("green", "green", 2),
        ("green", "blue", 3),
        ("blue", "blue", 4),
    ] {
        tick();
        add(&files.path(written), &format!("{line}\n"));
        fs::File::open(files.path(written))
            .unwrap()
            .set_modified(UNIX_EPOCH + Duration::from_secs(line))
            .unwrap();
        let _ = fs::remove_file(&files.file);
        symlink(target, &files.file).unwrap();
        assert_eq!(files.resume(), "");
        assert!(files.lines().ends_with(&line.to_string()));
    }
    assert_eq!(files.lines(), "1 2 3 4");
}

#[test]
fn a_deleted_match_is_a_failure_unless_it_was_idle() {
    let files = Files::new();
    let [pattern, old, new] = ["*.log", "old.log", "new.log"].map(|it| files.path(it));
    [&old, &new, &files.file]
        .into_iter()
        .for_each(|it| add(it, "a\n"));
    fs::File::open(&old)
        .unwrap()
        .set_modified(UNIX_EPOCH)
        .unwrap();
    files.resume_with(&pattern, &[]);
    fs::remove_file(&old).unwrap();
    assert!(files.resume_with(&pattern, &[]).contains("old.log"));
    fs::remove_file(&new).unwrap();
    assert!(files.resume_with_loss(&pattern).contains("new.log"));
    assert_eq!(files.resume_with(&pattern, &[]), "");
}

#[test]
fn an_unfinished_line_is_reported_or_appended_once() {
    let files = Files::new();
    for text in ["1", "\n2\n3", ""] {
        add(&files.file, text);
        assert!(files.resume().contains("app.log is unfinished"));
    }
    assert_eq!(files.lines(), "1 2");
    add(&files.file, "\n4");
    assert_eq!(files.resume_with(&files.file, &["--unfinished-line"]), "");
    assert_eq!(files.lines(), "1 2 3 4");
    for text in ["", "\n", "5\n"] {
        add(&files.file, text);
        assert_eq!(files.resume(), "");
    }
    assert_eq!(files.lines(), "1 2 3 4 5");
}

#[test]
fn lines_that_end_with_cr_alone_are_refused() {
    let files = Files::new();
    add(&files.file, "10%\r20%\r");
    assert!(files.resume_with_loss(&files.file).contains("CR alone"));
    let mut follower = files.follow(&[&files.file]);
    while !follower.error_line().contains("CR alone") {}
    follower.signal(Signal::TERM);
    assert_eq!(follower.end().0, Some(4));
    add(&files.file, "done\n");
    assert_eq!(files.resume(), "");
    assert_eq!(files.lines(), "10%\r20%\rdone");
}

#[test]
fn a_match_that_may_be_a_renamed_part_gets_a_note() {
    let files = Files::new();
    let resume = || files.resume_with(&files.path("*"), &[]);
    add(&files.file, "a\n");
    resume();
    fs::rename(&files.file, files.path("app.log.1")).unwrap();
    add(&files.file, "b\n");
    resume();
    fs::rename(files.path("app.log.1"), files.path("app.log.1.old")).unwrap();
    assert!(resume().contains("app.log.1.old is appended as a file of its own"));
    assert_eq!(resume(), "");
}

#[test]
fn a_file_that_is_listed_with_its_link_is_appended_once() {
    let files = Files::new();
    let link = files.path("current.log");
    symlink("app.log", &link).unwrap();
    for line in ["1\n", "2\n"] {
        add(&files.file, line);
        let notes = files.resume_with(&files.file, &[link.to_str().unwrap()]);
        assert!(notes.contains("app.log is another name"), "{notes}");
    }
    assert_eq!(files.lines(), "1 2");
}

#[test]
fn a_link_that_is_listed_after_its_target_finds_the_rest_of_the_previous_target() {
    let files = Files::new();
    let [old, new, link] =
        ["app-2026-01-01.log", "app-2026-01-02.log", "current.log"].map(|it| files.path(it));
    let resume = |target: &Path| {
        symlink(target, &link).unwrap();
        files.resume_with(target, &[link.to_str().unwrap()]);
        fs::remove_file(&link).unwrap();
    };
    add(&old, "1\n");
    resume(&old);
    tick();
    fs::write(old.with_added_extension("gz"), gzip(b"1\n2\n")).unwrap();
    add(&new, "3\n");
    fs::remove_file(&old).unwrap();
    resume(&new);
    assert_eq!(files.lines(), "1 2 3");
}

#[test]
fn a_link_that_is_listed_with_an_old_target_finds_the_later_targets() {
    for names in [["web-1.log", "current.log"], ["current.log", "web-1.log"]] {
        let files = Files::new();
        let ([first, second], link) = (names.map(|it| files.path(it)), files.path("current.log"));
        for days in [1..=1, 2..=4, 5..=6] {
            symlink(format!("web-{}.log", days.end()), &link).unwrap();
            for day in days {
                let path = files.path(&format!("web-{day}.log"));
                add(&path, &format!("{day}\n"));
                // The command would wait for a part that was written just now.
                let time = UNIX_EPOCH + Duration::from_secs(day * 86_400);
                fs::File::open(path).unwrap().set_modified(time).unwrap();
            }
            files.resume_with(&first, &[second.to_str().unwrap()]);
            fs::remove_file(&link).unwrap();
        }
        assert_eq!(files.lines(), "1 2 3 4 5 6", "{names:?}");
    }
}

#[test]
fn the_unfinished_line_of_a_listed_compressed_file_is_appended_once() {
    let files = Files::new();
    for (name, text) in [("a.gz", "1\n"), ("b.gz", "2\n3"), ("c.gz", "4")] {
        fs::write(files.path(name), gzip(text.as_bytes())).unwrap();
        for _ in 0..2 {
            assert_eq!(files.resume_with(&files.path(name), &[]), "");
        }
    }
    assert_eq!(files.lines(), "1 2 3 4");
}

#[test]
fn a_compressed_part_whose_name_was_used_again_gets_a_note() {
    let files = Files::new();
    add(&files.file, "1\n");
    files.resume();
    fs::rename(&files.file, files.path("app.log-20260101")).unwrap();
    for (name, content) in [
        ("app.log-20260102.gz", gzip(b"2\n")),
        ("app.log-20260102", b"3\n".to_vec()),
        ("app.log", b"4\n".to_vec()),
    ] {
        tick();
        fs::write(files.path(name), content).unwrap();
    }
    let notes = files.resume_with_loss(&files.file);
    assert!(notes.contains("20260102.gz was not appended"), "{notes}");
}

#[test]
fn resuming_ends_although_the_rotated_file_keeps_growing() {
    let files = Files::new();
    let (part, mut expected) = (files.path("app.log.1"), "x".to_owned());
    add(&files.file, "x\n");
    files.resume();
    fs::rename(&files.file, &part).unwrap();
    add(&files.file, "");
    thread::scope(|scope| {
        let resuming = scope.spawn(|| files.resume());
        while !resuming.is_finished() {
            add(&part, "x\n");
            expected += " x";
            tick();
        }
    });
    files.resume();
    assert_eq!(files.lines(), expected);
}

#[test]
fn more_compressed_files_are_resumed_than_may_stay_open() {
    let files = Files::new();
    let mut command = Command::new("sh");
    command.args([
        "-c",
        r#"ulimit -n 64 && exec "$0" append --engine native --resume "$@""#,
    ]);
    command
        .arg(env!("CARGO_BIN_EXE_proglog"))
        .arg(&files.log.dir);
    for name in ["a", "b", "c"] {
        let file = files.path(&format!("{name}.gz"));
        fs::write(&file, gzip(format!("{name}\n").as_bytes())).unwrap();
        command.arg(file);
    }
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(files.lines(), "a b c");
}

#[test]
fn the_unfinished_line_of_a_compressed_file_without_a_successor_is_appended_once() {
    let files = Files::new();
    let resume = || files.resume_with(&files.path("*.log"), &[]);
    add(&files.path("other.log"), "");
    add(&files.file, "1\n2");
    resume();
    tick();
    fs::write(files.path("app.log.gz"), gzip(b"1\n2")).unwrap();
    fs::remove_file(&files.file).unwrap();
    resume();
    assert_eq!(files.lines(), "1 2");
    add(&files.file, "3\n");
    resume();
    assert_eq!(files.lines(), "1 2 3");
}

#[test]
fn a_continuation_that_is_named_like_a_rotated_part_is_appended_once() {
    for (names, is_known) in [
        (["app.log.1", "app.log.2", "app.log.3"], true),
        (
            [
                "app.log.2027-01-04",
                "app.log.2027-01-05",
                "app.log.2027-01-06",
            ],
            true,
        ),
        (["app.1.log", "app.2.log", "app.3.log"], false),
    ] {
        let files = Files::new();
        let resume = || {
            run(
                files.log.verb("append", &[&files.path("*"), &"--resume"]),
                b"",
            )
        };
        let write = |name: &str, line: &str| {
            tick();
            add(&files.path(name), line);
        };
        write("app.log", "0\n");
        if is_known {
            resume();
        }
        write(names[0], "1\n");
        write(names[1], "2\n");
        let output = resume();
        assert!(output.status.success(), "{output:?}");
        // The logger compresses its older files, and then deletes the oldest.
        for file in [files.file.clone(), files.path(names[0])] {
            fs::write(
                file.with_added_extension("gz"),
                gzip(&fs::read(&file).unwrap()),
            )
            .unwrap();
            fs::remove_file(file).unwrap();
        }
        write(names[1], "3\n");
        let output = resume();
        assert!(output.status.success(), "{output:?}");
        fs::remove_file(files.path("app.log.gz")).unwrap();
        resume();
        write(names[2], "4\n");
        resume();
        assert_eq!(files.lines(), "0 1 2 3 4", "{names:?}");
    }
}

#[test]
fn a_file_that_is_named_like_a_part_may_be_rotated_itself() {
    for (is_copied, is_following) in [(true, false), (false, false), (true, true)] {
        let files = Files::new();
        files.write("app.log", "a\n");
        files.write("app.2.log", "x1\n");
        assert!(files.resume_all().contains("as a continuation"));
        let mut follower = is_following.then(|| files.follow(&[&files.path("*")]));
        files.write("app.2.log", "x2\n");
        follower.iter_mut().for_each(|it| wait_for(it, 2));
        if is_copied {
            fs::copy(files.path("app.2.log"), files.path("app.2.log.1")).unwrap();
            fs::write(files.path("app.2.log"), "").unwrap();
        } else {
            files.rename("app.2.log", "app.2.log.1");
        }
        files.write("app.2.log", "x3\n");
        match &mut follower {
            Some(follower) => wait_for(follower, 3),
            None => assert_eq!(files.resume_all() + &files.resume_all(), ""),
        }
        assert_eq!(files.lines(), "a x1 x2 x3");
    }
}

#[test]
fn a_decompressed_copy_of_a_part_is_not_appended() {
    let files = Files::new();
    files.write("app.log", "o\n");
    files.resume();
    files.rename("app.log", "app.log.1");
    files.write("app.log", "p\n");
    files.resume();
    files.rename("app.log.1", "app.log.2");
    files.rename("app.log", "app.log.1");
    files.write("app.log", "q\n");
    files.resume();
    files.compress("app.log.2");
    files.write("app.log.2", "o\n");
    assert_eq!(files.resume_all(), "");
    assert_eq!(files.lines(), "o p q");
}

#[test]
fn a_continuation_is_appended_once_whenever_it_is_compressed() {
    let files = Files::new();
    files.write("app.log", "a\n");
    files.resume_all();
    files.write("app.log.1", "b\n");
    files.compress("app.log.1");
    files.write("app.log.2", "c\n");
    files.resume_all();
    files.compress("app.log.2");
    files.resume_all();
    files.rename("app.log", "app.log.old");
    files.write("app.log", "d\n");
    files.resume_all();
    assert_eq!(files.lines(), "a b c d");
}

#[test]
fn late_lines_of_a_part_that_was_empty_are_appended() {
    let files = Files::new();
    files.write("app.log", "a\n");
    files.resume_all();
    files.rename("app.log", "app.log.2");
    files.write("app.log.1", "");
    files.write("app.log", "c\n");
    files.resume_all();
    files.write("app.log.1", "late\nha");
    assert!(files.resume_all().contains("app.log.1 is unfinished"));
    files.write("app.log.1", "lf\n");
    files.compress("app.log.1");
    assert_eq!(files.resume_all() + &files.resume_all(), "");
    assert_eq!(files.lines(), "a c late half");
}

#[test]
fn a_continuation_is_not_repeated_when_its_original_is_rotated() {
    let files = Files::new();
    files.write("app.log", "a\n");
    files.write("app.log.1", "b1\n");
    files.resume_all();
    files.write("app.log.1", "b2\n");
    files.rename("app.log.1", "app.log.2");
    files.rename("app.log", "app.log.1");
    files.write("app.log", "c\n");
    assert_eq!(files.resume_all() + &files.resume_all(), "");
    assert_eq!(files.lines(), "a b1 b2 c");
}

#[test]
fn sidecars_are_no_loss_and_an_emptied_file_fails_one_run() {
    let files = Files::new();
    files.write("app.log", "a\n");
    files.resume();
    files.write("app.log.lck", "7\n");
    files.rename("app.log", "app.log.1");
    files.write("app.log", "b\n");
    files.resume();
    fs::write(&files.file, "").unwrap();
    files.resume_with_loss(&files.file);
    files.resume();
    files.write("app.log", "c\n");
    files.resume();
    assert_eq!(files.lines(), "a b c");
}

#[test]
fn the_only_match_may_be_deleted_once_it_is_old() {
    let files = Files::new();
    add(&files.file, "a\n");
    fs::File::open(&files.file)
        .unwrap()
        .set_modified(UNIX_EPOCH)
        .unwrap();
    files.resume_all();
    fs::remove_file(&files.file).unwrap();
    files.write("new.log", "b\n");
    files.resume_all();
    assert_eq!(files.lines(), "a b");
}

#[test]
fn an_unfinished_line_may_contain_cr_and_end_with_crlf() {
    let files = Files::new();
    files.write("app.log", "10%\r20%");
    assert!(files.resume().contains("is unfinished"));
    for text in ["\r\nb", "\r", "\nc\r\n"] {
        files.write("app.log", text);
        files.resume_with(&files.file, &["--unfinished-line"]);
    }
    assert_eq!(files.lines(), "10%\r20%\r b c");
}

#[test]
fn a_follower_notices_the_first_line_of_an_empty_continuation() {
    let files = Files::new();
    add(&files.file, "a\n");
    add(&files.path("app.log.1"), "");
    let mut follower = files.follow(&[&files.path("*")]);
    wait_for(&mut follower, 0);
    tick();
    add(&files.path("app.log.1"), "b\n");
    wait_for(&mut follower, 1);
    assert_eq!(files.lines(), "a b");
}

#[test]
fn a_copy_in_a_subdirectory_is_appended_although_its_file_was_empty_before() {
    let files = Files::new();
    fs::create_dir(files.path("old")).unwrap();
    add(&files.file, "");
    files.resume();
    tick();
    add(&files.file, "copied\n");
    fs::copy(&files.file, files.path("old/app.log.1")).unwrap();
    tick();
    fs::write(&files.file, "later\n").unwrap();
    assert_eq!(files.resume(), "");
    assert_eq!(files.lines(), "copied later");
}

#[test]
fn a_file_that_exists_only_between_runs_is_found_in_its_compressed_parts() {
    let files = Files::new();
    let resume = || assert_eq!(files.resume_with(&files.path("*.log"), &[]), "");
    add(&files.path("other.log"), "");
    add(&files.file, "day-1\n");
    resume();
    fs::remove_file(&files.file).unwrap();
    for day in 1..=3 {
        tick();
        let part = files.path(&format!("app.log-2027010{day}.gz"));
        fs::write(part, gzip(format!("day-{day}\n").as_bytes())).unwrap();
        resume();
    }
    assert_eq!(files.lines(), "day-1 day-2 day-3");
}

fn wait_until_open(follower: &Running, files: &[&str]) {
    let is_open = |file: &&str| {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", follower.id()));
        // Without `/proc`, wait for several retries instead.
        let Ok(descriptors) = descriptors.inspect_err(|_| thread::sleep(Duration::from_secs(4)))
        else {
            return true;
        };
        (descriptors.flatten())
            .any(|it| fs::read_link(it.path()).is_ok_and(|it| it.ends_with(file)))
    };
    proglog_harness::wait_until("the files are open", || files.iter().all(is_open));
}

#[test]
fn files_that_come_and_go_during_an_outage_are_appended_once() {
    let files = Files::new();
    let mut site = Site::new("native", &[]);
    let (url, address) = (site.url("pods"), site.served().address().to_owned());
    let write = |pod: &str| {
        fs::create_dir(files.path(pod)).unwrap();
        add(&files.path(&format!("{pod}/0.log")), &format!("{pod}\n"));
    };
    write("old");
    let pattern = files.path("*/*.log");
    let mut follower = Running::start(proglog(
        "native",
        "append",
        &[&url, &pattern, &"--follow", &"--acks"],
    ));
    wait_for(&mut follower, 0);
    site.end(Signal::KILL);
    write("first");
    while !follower.error_line().contains("trying again") {}
    write("second");
    write("third");
    wait_until_open(&follower, &["first/0.log", "second/0.log", "third/0.log"]);
    for pod in ["first", "second"] {
        fs::remove_dir_all(files.path(pod)).unwrap();
    }
    fs::rename(files.path("third/0.log"), files.path("third/done.log")).unwrap();
    site.start_with(&[("PROGLOG_LISTEN", &address)]);
    wait_for(&mut follower, 3);
    add(&files.path("old/0.log"), "zero\n");
    wait_for(&mut follower, 4);
    let all = lines(url.as_ref());
    let mut all = Vec::from_iter(all.split(' '));
    all.sort_unstable();
    assert_eq!(all, ["first", "old", "second", "third", "zero"]);
}

#[test]
fn lines_that_vanish_during_an_outage_are_appended_or_reported() {
    for is_restarted in [true, false] {
        let files = Files::new();
        let mut site = Site::new("native", &[]);
        let (url, address) = (site.url("pods"), site.served().address().to_owned());
        let path = |name: &str| files.path(&format!("{name}.log"));
        add(&files.file, "old\n");
        let pattern = files.path("*.log");
        let mut follower = Running::start(proglog(
            "native",
            "append",
            &[&url, &pattern, &"--follow", &"--acks"],
        ));
        wait_for(&mut follower, 0);
        site.end(Signal::KILL);
        add(&files.file, "older\n");
        while !follower.error_line().contains("trying again") {}
        // The follower opens files in the order of their names, so wait for a last one.
        let write_all = |names: [&str; 4], round: u8| {
            for name in names {
                let temporary = files.path("temporary");
                fs::write(&temporary, format!("{name}-{round}\n")).unwrap();
                fs::rename(temporary, path(name)).unwrap();
            }
            let last = format!("z{round}");
            add(&path(&last), "");
            wait_until_open(&follower, &[&format!("{last}.log")]);
        };
        write_all(["cut", "moved", "rotated", "twice"], 1);
        fs::write(path("cut"), "cut-2\n").unwrap();
        fs::rename(path("moved"), files.path("done")).unwrap();
        fs::rename(path("rotated"), files.path("rotated.log.1")).unwrap();
        write_all(["kept", "moved", "rotated", "twice"], 2);
        fs::remove_file(path("twice")).unwrap();
        if is_restarted {
            site.start_with(&[("PROGLOG_LISTEN", &address)]);
            wait_for(&mut follower, 9);
            let all = lines(url.as_ref());
            let mut all = Vec::from_iter(all.split(' '));
            all.sort_unstable();
            let expected =
                "cut-2 kept-2 moved-1 moved-2 old older rotated-1 rotated-2 twice-1 twice-2";
            assert_eq!(all.join(" "), expected);
        }
        follower.signal(Signal::TERM);
        let (code, _, said) = follower.end();
        assert_eq!(code, Some(4), "{said}");
        let is_reported = |name: &str| said.contains(&format!("{name}.log was removed"));
        let reported = ["cut", "moved", "twice", "rotated", "kept"].map(is_reported);
        assert_eq!(
            reported,
            [true, !is_restarted, !is_restarted, false, false],
            "{said}"
        );
    }
}
