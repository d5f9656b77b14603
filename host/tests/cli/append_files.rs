//! Tests `append` with multiple, compressed, growing and rotated input files.
//!
//! `PROGLOG_FOLLOW_KILLS` sets how often the follower is killed. `PROGLOG_SEED` sets the random seed.

use std::{
    fs,
    io::Write,
    path::Path,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use flate2::{Compression, write::GzEncoder};
use proglog_harness::{Running, Server};
use rustix::process::Signal;

use crate::program::{self, NewLog, failed, on_both_engines, printed, proglog, run, stderr};

on_both_engines!(
    files_are_appended_one_after_the_other,
    compressed_files_are_told_and_decompressed,
    each_line_is_appended_once_through_rotations,
    a_follower_waits_for_whole_lines_and_files,
    no_line_is_lost_or_doubled_by_kills,
    a_lost_part_is_reported,
    a_part_is_known_once_it_is_compressed,
    one_bad_file_stops_no_other,
    names_tell_the_order_of_parts,
);

pub(crate) fn gzip(text: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text).unwrap();
    encoder.finish().unwrap()
}

pub(crate) fn add(file: &Path, text: &str) {
    let mut file = fs::File::options().append(true).create(true).open(file);
    file.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
}

fn files_are_appended_one_after_the_other(engine: &str) {
    let log = NewLog::new(engine);
    let path = |name: &str| log.path().join(name);
    fs::write(path("a"), "1\n2").unwrap();
    fs::write(path("b"), "3\n").unwrap();
    let missing = log.verb("append", &[&path("a"), &path("c")]);
    let (exit, told) = failed(missing, b"");
    assert_eq!(exit, 4);
    assert!(told.contains("c: No such file"), "{told}");
    assert!(!log.dir.exists(), "nothing was appended");
    printed(log.verb("append", &[&path("a"), &"-", &path("b")]), b"in\n");
    assert_eq!(log.all(&[]), b"1\n2\nin\n3\n");
}

fn compressed_files_are_told_and_decompressed(engine: &str) {
    let log = NewLog::new(engine);
    let file = log.path().join("access.log.1.gz");
    let text = "GET /\n".repeat(100_000);
    fs::write(&file, gzip(text.as_bytes())).unwrap();
    let kept = run(log.verb("append", &[&file]), b"");
    let note = "access.log.1.gz is compressed with gzip, and its bytes are appended as they are; use --decompress to \
                decode it\n";
    assert!(stderr(&kept).ends_with(note), "{}", stderr(&kept));
    let bytes = log.all(&["--null"]);
    assert_eq!(bytes[..3], gzip(b"")[..3]);

    let log = NewLog::new(engine);
    printed(log.verb("append", &[&file, &"--decompress"]), b"");
    assert_eq!(log.all(&[]), text.as_bytes());
    let cut = &gzip(text.as_bytes())[..500];
    let (exit, told) = failed(log.verb("append", &[&"--decompress"]), cut);
    assert_eq!(exit, 4);
    assert!(told.contains("could not read standard input"), "{told}");
}

fn each_line_is_appended_once_through_rotations(engine: &str) {
    let log = NewLog::new(engine);
    let path = |name: &str| log.path().join(name);
    let file = path("access.log");
    let resume = || printed(log.verb("append", &[&file, &"--resume"]), b"");
    fs::write(&file, "1\n2\nthree").unwrap();
    let unfinished = || run(log.verb("append", &[&file, &"--resume"]), b"");
    assert!(unfinished().status.success());
    assert_eq!(unfinished().stdout, b"appended nothing\n");
    assert_eq!(log.all(&[]), b"1\n2\n");
    // Rotate by renaming, then write to both the old file and the new one.
    fs::rename(&file, path("access.log.1")).unwrap();
    add(&path("access.log.1"), " is whole\n4");
    fs::write(&file, "5\n").unwrap();
    resume();
    assert_eq!(log.all(&[]), b"1\n2\nthree is whole\n4\n5\n");
    // Rotate by copying and truncating.
    add(&file, "6\n");
    fs::rename(path("access.log.1"), path("access.log.2")).unwrap();
    fs::copy(&file, path("access.log.1")).unwrap();
    fs::write(&file, "7\n").unwrap();
    resume();
    assert_eq!(log.all(&[]), b"1\n2\nthree is whole\n4\n5\n6\n7\n");
    // Rotate twice, and compress both rotated files.
    add(&file, "8\n");
    for (part, text) in [
        ("access.log-20261230.gz", "7\n8\n"),
        ("access.log-20261231.gz", "9\n"),
    ] {
        fs::write(path(part), gzip(text.as_bytes())).unwrap();
        thread::sleep(Duration::from_millis(20));
    }
    fs::write(&file, "10\n").unwrap();
    resume();
    resume();
    assert_eq!(
        log.all(&[]),
        b"1\n2\nthree is whole\n4\n5\n6\n7\n8\n9\n10\n"
    );
}

fn a_lost_part_is_reported(engine: &str) {
    let log = NewLog::new(engine);
    let file = log.path().join("access.log");
    let resume = || run(log.verb("append", &[&file, &"--resume"]), b"");
    let (exit, told) = failed(log.verb("append", &[&file, &"--resume"]), b"");
    assert_eq!(exit, 4);
    assert!(told.contains("there is no file"), "{told}");
    assert!(!log.dir.exists());
    fs::write(&file, "1\n2\n").unwrap();
    assert!(resume().status.success());
    fs::write(&file, "3\n").unwrap();
    let told = resume();
    assert_eq!(told.status.code(), Some(4));
    assert!(
        stderr(&told).contains("access.log that was read was not found"),
        "{told:?}"
    );
    assert_eq!(log.all(&[]), b"1\n2\n3\n");
}

fn a_part_is_known_once_it_is_compressed(engine: &str) {
    let log = NewLog::new(engine);
    let path = |name: &str| log.path().join(name);
    let file = path("f.log");
    fs::write(&file, "1\n").unwrap();
    let mut follower = Running::start(log.verb("append", &[&file, &"--follow", &"--acks"]));
    assert_eq!(follower.line(), "0\n");
    add(&file, "2\n");
    fs::rename(&file, path("f.log.1")).unwrap();
    fs::write(&file, "").unwrap();
    assert_eq!(follower.line(), "1\n");
    // A program may keep writing to the rotated file until its first write to the new file.
    thread::sleep(Duration::from_millis(1200));
    add(&path("f.log.1"), "3\n");
    assert_eq!(follower.line(), "2\n");
    fs::write(path("f.log.1.gz"), gzip(b"1\n2\n3\n")).unwrap();
    fs::remove_file(path("f.log.1")).unwrap();
    add(&file, "4\n");
    assert_eq!(follower.line(), "3\n");
    drop(follower);
    printed(log.verb("append", &[&file, &"--resume"]), b"");
    assert_eq!(log.all(&[]), b"1\n2\n3\n4\n");
}

fn one_bad_file_stops_no_other(engine: &str) {
    let log = NewLog::new(engine);
    let (bad, good) = (log.path().join("bad"), log.path().join("good"));
    let resume = || log.verb("append", &[&bad, &good, &"--resume"]);
    fs::write(&bad, &gzip(b"a\n")[..12]).unwrap();
    fs::write(&good, "b\n").unwrap();
    let (exit, told) = failed(resume(), b"");
    assert_eq!(exit, 4);
    assert!(
        told.contains("could not read") && told.contains("bad"),
        "{told}"
    );
    assert_eq!(log.all(&[]), b"b\n");
    fs::write(&bad, "a\n").unwrap();
    printed(resume(), b"");
    assert_eq!(log.all(&[]), b"b\na\n");
}

fn names_tell_the_order_of_parts(engine: &str) {
    let log = NewLog::new(engine);
    let path = |name: &str| log.path().join(name);
    let file = path("f.log");
    let resume = || printed(log.verb("append", &[&file, &"--resume"]), b"");
    fs::write(&file, "1\n").unwrap();
    resume();
    fs::remove_file(&file).unwrap();
    fs::write(path("f.log.1"), "2\n").unwrap();
    fs::write(&file, "3\n").unwrap();
    thread::sleep(Duration::from_millis(20));
    // `f.log.2.gz` has the oldest lines, but the latest modification time.
    fs::write(path("f.log.2.gz"), gzip(b"1\n")).unwrap();
    resume();
    assert_eq!(log.all(&[]), b"1\n2\n3\n");
    // Follow a symbolic link that points to a different file each day.
    let log = NewLog::new(engine);
    let link = log.path().join("current");
    let day = |day: &str| log.path().join(format!("app-{day}.log"));
    for (today, text) in [("2026-12-30", "1\n"), ("2026-12-31", "3\n")] {
        add(
            &day("2026-12-30"),
            "2\n".repeat(usize::from(text == "3\n")).as_str(),
        );
        add(&day(today), text);
        let _ = fs::remove_file(&link);
        std::os::unix::fs::symlink(day(today), &link).unwrap();
        printed(log.verb("append", &[&link, &"--resume"]), b"");
    }
    assert_eq!(log.all(&[]), b"1\n2\n3\n");
}

fn a_follower_waits_for_whole_lines_and_files(engine: &str) {
    let log = NewLog::new(engine);
    let (a, b) = (log.path().join("a.log"), log.path().join("b.log"));
    fs::write(&a, "half").unwrap();
    let mut follower = Running::start(log.verb("append", &[&a, &b, &"--follow", &"--acks"]));
    assert!(follower.error_line().contains("is a new log"));
    assert!(follower.error_line().contains("waiting for"));
    add(&a, " a line\nhalf");
    assert_eq!(follower.line(), "0\n");
    fs::write(&b, "other\n").unwrap();
    assert_eq!(follower.line(), "1\n");
    follower.signal(Signal::INT);
    let (exit, _, told) = follower.end();
    assert_eq!(exit, Some(0), "{told}");
    assert_eq!(log.all(&[]), b"half a line\nother\n");
}

fn no_line_is_lost_or_doubled_by_kills(engine: &str) {
    let seed = proglog_seeds::first();
    let kills = proglog_seeds::variable("FOLLOW", "KILLS").unwrap_or(6);
    let mut random = fastrand::Rng::with_seed(seed);
    let log = NewLog::new(engine);
    let path = |name: &str| log.path().join(name);
    let file = path("access.log");
    fs::write(&file, "0 first\n").unwrap();
    // A file that is new to the log is appended from its beginning. Its earlier rotations are ignored.
    printed(log.verb("append", &[&file, &"--resume"]), b"");
    let is_over = AtomicBool::new(false);
    let lines = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut random = fastrand::Rng::with_seed(seed + 1);
            let mut lines = 1;
            let mut rotations = 0;
            while !is_over.load(Relaxed) || rotations < 3 {
                // Lines are written in pieces, and some have the same text.
                for _ in 0..random.u32(1..200) {
                    add(
                        &file,
                        &format!("{lines} GET /{}", "x".repeat(random.usize(..50))),
                    );
                    add(&file, "\n");
                    lines += 1;
                }
                thread::sleep(Duration::from_millis(random.u64(..20)));
                if random.u32(..100) > 3 && !is_over.load(Relaxed) {
                    continue;
                }
                rotations += 1;
                for n in (1..rotations).rev() {
                    fs::rename(
                        path(&format!("access.log.{n}")),
                        path(&format!("access.log.{}", n + 1)),
                    )
                    .unwrap();
                }
                let old = path("access.log.1");
                if random.bool() {
                    fs::rename(&file, &old).unwrap();
                    add(&old, &format!("{lines} written late\n"));
                    lines += 1;
                } else {
                    fs::copy(&file, &old).unwrap();
                    fs::write(&file, "").unwrap();
                }
            }
            lines
        });
        for _ in 0..kills {
            let follower = Running::start(log.verb("append", &[&file, &"--follow"]));
            thread::sleep(Duration::from_millis(random.u64(50..900)));
            drop(follower);
        }
        is_over.store(true, Relaxed);
        writer.join().unwrap()
    });
    let last = run(log.verb("append", &[&file, &"--resume"]), b"");
    assert!(last.status.success(), "{last:?}");
    let all = String::from_utf8(log.all(&[])).unwrap();
    let mut expected = 0;
    for line in all.lines() {
        let number = line.split_whitespace().next().unwrap();
        assert_eq!(
            number,
            expected.to_string(),
            "seed {seed}\n{}",
            parts(log.path())
        );
        expected += 1;
    }
    assert_eq!(expected, lines, "seed {seed}\n{}", parts(log.path()));
}

/// Lists each file in `folder` with its modification time and its first and last line.
fn parts(folder: &Path) -> String {
    let files = fs::read_dir(folder).unwrap().map(|it| it.unwrap().path());
    let files = files.filter(|path| path.is_file()).map(|path| {
        let text = fs::read_to_string(&path).unwrap();
        let modified = fs::metadata(&path).unwrap().modified().unwrap();
        let (first, last) = (text.lines().next(), text.lines().last());
        format!("{modified:?} {} {first:?} to {last:?}\n", path.display())
    });
    let mut files: Vec<String> = files.collect();
    files.sort();
    files.concat()
}

/// Serves a log, and returns the server and its URL.
fn serve(log: &NewLog, address: &str) -> (Running, String) {
    let server = Server::start(program::serve("native", &log.dir, &["--listen", address]));
    (server.process, server.url)
}

#[test]
fn a_follower_outlives_its_server() {
    let log = NewLog::new("native");
    let file = log.path().join("a.log");
    let (server, url) = serve(&log, "127.0.0.1:0");
    fs::write(&file, "1\n").unwrap();
    let stream = format!("{url}/v1/stream/s");
    let mut follower = Running::start(proglog(
        "native",
        "append",
        &[&stream, &file, &"--follow", &"--acks"],
    ));
    assert!(follower.error_line().contains("is a new log"));
    assert_eq!(follower.line(), "0\n");
    drop(server);
    add(&file, "2\n");
    let told = follower.error_line();
    assert!(told.contains("trying again until it works"), "{told}");
    let (_server, _) = serve(&log, url.trim_start_matches("http://"));
    assert_eq!(follower.line(), "1\n");
    follower.signal(Signal::TERM);
    assert_eq!(follower.end().0, Some(0));
    let tail = proglog("native", "tail", &[&stream]);
    assert_eq!(printed(tail, b""), b"1\n2\n");
}

#[test]
fn misleading_names_and_copies_double_no_line() {
    for parts in [
        ["f.log.1", "f.log.2", "f.log.3"],
        ["f.log.1", "f.log-20261130", "f.log-20261201"],
        [
            "f.log.2026-11-29.1",
            "f.log.2026-11-30.1",
            "f.log.2026-12-01",
        ],
        ["f-26-11-29.log", "f-26-11-30.log", "f-26-12-01.log"],
        ["f.log-202610", "f.log-202611", "f.log-202612"],
        ["f.log-29-11-2026", "f.log-30-11-2026", "f.log-01-12-2026"],
    ] {
        let log = NewLog::new("native");
        let (file, path) = (log.path().join("f.log"), |name: &str| log.path().join(name));
        let resume = || printed(log.verb("append", &[&file, &"--resume"]), b"");
        // File timestamps are coarse, so sleep to make them differ.
        let tick = || thread::sleep(Duration::from_millis(30));
        add(&path("f.log.old"), "old\n");
        tick();
        add(&file, "1\n");
        let first = run(log.verb("append", &[&file, &"--resume"]), b"");
        assert!(stderr(&first).contains("f.log.old are left out"));
        tick();
        fs::copy(&file, path("f.log.0")).unwrap();
        add(&file, "2\n");
        resume();
        fs::remove_file(path("f.log.0")).unwrap();
        for (part, line) in parts.into_iter().zip(3..) {
            tick();
            fs::rename(&file, path(part)).unwrap();
            add(&path("f0.log"), "of another program\n");
            add(&file, &format!("{line}\n"));
            if line != 4 {
                resume();
            }
        }
        let (exit, told) = failed(
            log.verb("append", &[&file, &path(parts[0]), &"--resume"]),
            b"",
        );
        assert!(exit == 2 && told.contains("twice"), "{told}");
        assert_eq!(log.all(&[]), b"1\n2\n3\n4\n5\n", "{parts:?}");
        run(log.verb("redact", &[&"4"]), b"");
        resume();
        assert_eq!(log.all(&[]), b"1\n2\n3\n4\n", "{parts:?}");
    }
}

#[test]
fn compressed_utf_16_is_converted_and_utf_32_is_refused() {
    let log = NewLog::new("native");
    log.append(&["--decompress"], &gzip(b"\xff\xfea\0\n\0"));
    let (_, told) = failed(
        log.verb("append", &[&"--decompress"]),
        b"\xff\xfe\0\0a\0\0\0",
    );
    assert!(told.contains("iconv"), "{told}");
    let (_, told) = failed(
        log.verb("append", &[&"--decompress"]),
        b"\xff\xfeb\0\0\xdc\n\0",
    );
    assert!(told.contains("UTF-16"), "{told}");
    assert_eq!(log.all(&[]), b"a\n");
}

#[test]
fn other_forms_of_zstd_and_bzip2_are_recognized() {
    let log = NewLog::new("native");
    // A skippable frame, as pzstd writes it, then a frame with the text "a\n" in a raw block.
    let zstd = b"\x50\x2a\x4d\x18\x01\0\0\0x\x28\xb5\x2f\xfd\x20\x02\x11\0\0a\n";
    log.append(&["--decompress"], zstd);
    let (_, told) = failed(log.verb("append", &[&"--decompress"]), b"BZh11AY&SY");
    assert!(told.contains("bunzip2"), "{told}");
    assert_eq!(log.all(&[]), b"a\n");
}

#[test]
fn a_file_goes_on_when_its_log_is_served_and_when_that_ends() {
    let log = NewLog::new("native");
    let file = log.path().join("a.log");
    for lines in [["1\n", "2\n"], ["3\n", "4\n"]] {
        add(&file, lines[0]);
        printed(log.verb("append", &[&file, &"--resume"]), b"");
        let (server, url) = serve(&log, "127.0.0.1:0");
        add(&file, lines[1]);
        printed(
            proglog("native", "append", &[&url, &file, &"--resume"]),
            b"",
        );
        server.signal(Signal::TERM);
        server.end();
    }
    assert_eq!(log.all(&[]), b"1\n2\n3\n4\n");
}

#[test]
fn a_file_that_is_rotated_before_its_server_starts_loses_no_line() {
    let log = NewLog::new("native");
    let (file, path) = (log.path().join("a.log"), |name: &str| log.path().join(name));
    add(&path("a.log.3"), "before the follower\n");
    add(&file, "0\n");
    let (server, url) = serve(&log, "127.0.0.1:0");
    drop(server);
    let mut follower = Running::start(proglog(
        "native",
        "append",
        &[&url, &file, &"--follow", &"--acks"],
    ));
    assert!(follower.error_line().contains("trying again"));
    // File timestamps are coarse, so sleep to make them differ.
    thread::sleep(Duration::from_millis(30));
    fs::rename(&file, path("a.log.2")).unwrap();
    add(&path("a.log.1"), "1\n");
    add(&file, "2\n");
    let _server = serve(&log, url.trim_start_matches("http://"));
    assert_eq!([(); 3].map(|()| follower.line()), ["0\n", "1\n", "2\n"]);
    assert_eq!(log.all(&[]), b"0\n1\n2\n");
}

#[test]
fn lines_that_are_left_out_are_reported() {
    let log = NewLog::new("native");
    let (file, path) = (log.path().join("a.log"), |name: &str| log.path().join(name));
    let resume = || stderr(&run(log.verb("append", &[&file, &"--resume"]), b"")).to_owned();
    let tick = || thread::sleep(Duration::from_millis(30));
    add(&path("a.log.3"), "old\n");
    tick();
    add(&file, "1\n");
    assert!(resume().contains("a.log.3 are left out"));
    tick();
    fs::rename(&file, path("a.log.2")).unwrap();
    add(&path("a.log.1.bz2"), "BZh91AY&SY");
    tick();
    add(&file, "2\n");
    fs::copy(&file, path("a.log.20261225")).unwrap();
    add(&path("a.7.log"), "of another program\n");
    let told = resume();
    for name in ["a.log.1.bz2", "a.log.20261225", "a.7.log"] {
        assert!(told.contains(&format!("{name} was not appended")), "{told}");
    }
    assert_eq!(log.all(&[]), b"1\n2\n");
    assert_eq!(resume(), "");
    printed(log.verb("truncate", &[&"--before", &"2"]), b"");
    assert_eq!(resume(), "");
    assert_eq!(log.info()["next_offset"], 2);
}
