//! No command reads, replaces or deletes another program's file because it is named like one of proglog's.

use std::{fs, path::Path};

use proglog_harness::Server;

use crate::{
    program::{NewLog, failed, files, on_both_engines, printed, proglog, serve},
    served::Site,
};

on_both_engines!(
    commands_leave_the_files_beside_a_plain_log_alone,
    a_server_refuses_a_directory_whose_files_it_would_replace,
    a_file_named_like_an_index_outlasts_a_server_and_its_streams,
);

const METADATA: [&str; 9] = [
    "state.json",
    "stream.json",
    "readers.json",
    "positions.json",
    "clock.json",
    "expired.json",
    "gaps.json",
    "signing-key.json",
    "summary",
];
const CONTENT: &str = "{\"cursor\":1}\n";

#[track_caller]
fn assert_kept(file: &Path) {
    assert_eq!(
        fs::read_to_string(file).ok().as_deref(),
        Some(CONTENT),
        "{file:?}"
    );
}

fn commands_leave_the_files_beside_a_plain_log_alone(engine: &str) {
    let log = NewLog::new(engine);
    let [before, copy] = ["before", "copy"].map(|it| log.path().join(it));
    log.append(&[], b"a\nb\nc\n");
    printed(log.verb("snapshot", &[&before]), b"");
    let names = Vec::from_iter(METADATA.into_iter().chain(["2026.index", "state.json.new"]));
    for name in &names {
        fs::write(log.dir.join(name), CONTENT).unwrap();
    }
    for command in [
        log.verb("verify", &[]),
        log.verb("info", &[]),
        log.verb("export", &[&log.path().join("export")]),
        log.verb("repair", &[]),
        log.verb("append", &[]),
        log.verb("redact", &[&"0"]),
        log.verb("compact", &[]),
        log.verb("truncate", &[&"--after", &"1"]),
        log.verb("truncate", &[&"--before", &"2"]),
        log.verb("snapshot", &[&copy]),
        proglog(
            engine,
            "restore",
            &[&copy, &"--dir", &log.path().join("trial")],
        ),
        proglog(engine, "restore", &[&before, &"--dir", &log.dir]),
    ] {
        let what = format!("{command:?}");
        let (code, said) = failed(command, b"d\n");
        assert!(
            code == 0 && !names.iter().any(|it| said.contains(it)),
            "{what}: {said}"
        );
        names.iter().for_each(|it| assert_kept(&log.dir.join(it)));
    }
    assert_eq!(log.all(&[]), b"a\nb\nc\n");
    assert!(!names.iter().any(|it| copy.join(it).exists()));
}

#[test]
fn a_file_with_the_name_of_a_new_index_is_renamed() {
    let directory = tempfile::tempdir().unwrap();
    let names = ["1.index", "999999999.index"].map(|it| directory.path().join(it));
    names.iter().for_each(|it| fs::write(it, CONTENT).unwrap());
    let log = proglog::Log::open(&directory, proglog::Options::new()).unwrap();
    log.redact(log.append("a").unwrap()).unwrap();
    log.skip_to(proglog::Offset(1_000_000_000)).unwrap();
    assert!(log.verify().unwrap().is_sound());
    for name in names {
        assert_kept(&name.with_extension("index.other-1"));
    }
}

#[test]
fn an_append_refuses_a_file_that_is_only_named_like_a_store() {
    let log = NewLog::new("native");
    fs::create_dir(&log.dir).unwrap();
    fs::write(log.dir.join("1.store"), CONTENT).unwrap();
    let (code, said) = failed(log.verb("append", &[]), b"a\n");
    assert!(code == 2 && said.contains("1.store"), "{said}");
    assert_kept(&log.dir.join("1.store"));
}

#[test]
fn a_plain_logs_positions_that_were_cut_are_damage() {
    let log = NewLog::new("native");
    let (file, snapshot) = (log.path().join("lines"), log.path().join("snapshot"));
    fs::write(&file, "a\n").unwrap();
    printed(log.verb("append", &[&file, &"--resume"]), b"");
    printed(log.verb("snapshot", &[&snapshot]), b"");
    for bytes in [20, 3, 0] {
        for directory in [&log.dir, &snapshot] {
            let positions = fs::File::options()
                .write(true)
                .open(directory.join("positions.json"));
            positions.unwrap().set_len(bytes).unwrap();
        }
        let restore = proglog("native", "restore", &[&snapshot, &"--dir", &log.dir]);
        assert_eq!(failed(restore, b"").0, 1, "{bytes}");
        assert_eq!(
            failed(log.verb("verify", &[]), b"").0,
            i32::from(bytes != 3),
            "{bytes}"
        );
    }
}

fn a_server_refuses_a_directory_whose_files_it_would_replace(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "1");
    site.stop();
    let snapshot = site.beside("snapshot");
    assert_eq!(site.run("snapshot", &[&site.dir, &snapshot]).0, 0);
    for (number, name) in METADATA
        .into_iter()
        .chain(["0.index", "7.store", "0.store"])
        .enumerate()
    {
        let log = NewLog::new(engine);
        match number % 2 == 0 {
            true => drop(log.append(&[], b"a\n")),
            false => fs::create_dir(&log.dir).unwrap(),
        }
        fs::write(log.dir.join(name), CONTENT).unwrap();
        let before = files(&log.dir);
        let started = Server::try_start(serve(engine, &log.dir, &[]));
        assert!(started.is_err_and(|it| it.contains(name) && it.contains("move it away")));
        let (code, said) = site.run("restore", &[&snapshot, &"--dir", &log.dir]);
        assert!(code == 2 && said.contains(name), "{said}");
        assert_ne!(site.run("create", &[&log.dir.join("streams/a")]).0, 0);
        assert_eq!(files(&log.dir), before, "{name}");
    }
}

fn a_file_named_like_an_index_outlasts_a_server_and_its_streams(engine: &str) {
    let mut site = Site::new(engine, &["--keep-removed", "0s"]);
    site.create("a", &[], "1");
    site.stop();
    let [beside_root, in_stream] = [site.dir.join("2026.index"), site.file("a", "2026.index")];
    for file in [&beside_root, &in_stream] {
        fs::write(file, CONTENT).unwrap();
    }
    let (code, said) = site.run("verify", &[&site.dir]);
    assert!(code == 0 && !said.contains("2026"), "{said}");
    site.start();
    assert_eq!(site.append("a", "2"), 204);
    site.ok("DELETE /v1/stream/a", "");
    let moved = proglog_harness::eventually("the stream is erased", || {
        let origin = fs::read_dir(site.dir.join("streams/Strays")).ok()?.next()?;
        Some(origin.ok()?.path().join("2026.index")).filter(|it| it.exists())
    });
    [beside_root, moved].iter().for_each(|it| assert_kept(it));
}
