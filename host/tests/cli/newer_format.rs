//! The commands and the server refuse a log of a newer format. They change nothing in it, and report no damage.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    ops::ControlFlow,
    path::{Path, PathBuf},
    process::Command,
};

use proglog::{Options, format::FORMAT_FILE};
use proglog_harness::Server;
use proglog_server::{EngineKind, StreamLimits, Streams, metadata};
use rustix::process::Signal;

use crate::{
    journal::mirror,
    program::{on_both_engines, serve},
    served::Site,
};

on_both_engines!(
    every_verb_refuses_the_directory,
    a_server_leaves_such_a_stream_alone,
    a_restore_neither_reads_nor_replaces_it,
    a_stream_may_have_the_name,
);

/// Returns the contents of all files below a directory, and `None` for each directory.
pub(crate) fn tree(directory: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(directory).unwrap() {
        let path = path.unwrap().path();
        if path.is_dir() {
            found.extend(tree(&path));
        }
        found.insert(path.clone(), fs::read(path).ok());
    }
    found
}

/// Checks that a command asks for a newer proglog, and changes nothing in the directory `kept`.
#[track_caller]
pub(crate) fn assert_refused(site: &Site, kept: &Path, verb: &str, args: &[&dyn AsRef<OsStr>]) {
    let before = tree(kept);
    let (code, said) = site.run(verb, args);
    assert_eq!(code, 4, "{verb}: {said}");
    assert!(said.contains("upgrade proglog"), "{verb}: {said}");
    assert_no_damage(&said);
    assert!(tree(kept) == before, "{verb} has changed files: {said}");
}

#[track_caller]
fn assert_no_damage(said: &str) {
    let words = ["damaged", "missing", "lost", "stray", "no log", "no store"];
    let lower = said.to_lowercase().replace("no record is lost", "");
    assert!(!words.iter().any(|it| lower.contains(it)), "{said}");
}

/// Ways in which a newer format may differ. Without its mark, each but the first would be damage.
const CHANGES: [fn(&Path); 3] = [
    |log| fs::write(log.join("0.store.cut"), "a leftover").unwrap(),
    |log| fs::rename(log.join("0.store"), log.join("0.newer")).unwrap(),
    |log| {
        for name in ["0.store", "0.index", "stream.json"] {
            let _ = fs::rename(log.join(name), log.join(format!("newer-{name}")));
        }
    },
];

fn upgrade(log: &Path, change: fn(&Path)) {
    change(log);
    fs::write(log.join(FORMAT_FILE), "").unwrap();
}

/// Returns a stopped server with the streams `a` and `z`. It has the snapshots `backup` and `backup.tar` beside it.
fn stopped(engine: &str) -> Site {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "[1,2]");
    site.create("z", &[], "[3]");
    site.stop();
    let (code, said) = site.run("snapshot", &[&site.dir, &site.beside("backup")]);
    assert_eq!(code, 0, "{said}");
    archive(&site.beside("backup"));
    site
}

fn archive(directory: &Path) -> PathBuf {
    let (file, mut tar) = (directory.with_extension("tar"), Command::new("tar"));
    tar.arg("-cf").arg(&file).arg("-C").arg(directory).arg(".");
    assert!(tar.status().unwrap().success());
    file
}

fn assert_verbs_refuse(site: &Site, log: &Path, kept: &Path) {
    let copy = site.beside("copy");
    let lines = "append, info, tail, read 0, dump, verify, repair, repair --dry-run, compact, redact 0, \
                 truncate --before 1, export, snapshot -";
    for line in lines.split(", ") {
        let words = Vec::from_iter(line.split(' '));
        let mut args: Vec<&dyn AsRef<OsStr>> = vec![&log];
        args.extend(words[1..].iter().map(|it| it as &dyn AsRef<OsStr>));
        assert_refused(site, kept, words[0], &args);
    }
    for verb in ["snapshot", "upgrade"] {
        assert_refused(site, kept, verb, &[&log, &copy]);
    }
    assert_refused(site, kept, "repair", &[&log, &"--to", &copy]);
    assert!(!copy.exists());
    let export = site.beside("export");
    site.run("export", &[&site.beside("backup/streams/a"), &export]);
    assert_refused(site, kept, "import", &[&log, &export, &"--append"]);
}

/// Checks that the server's directory is refused as a mirror's source, and as its destination.
fn assert_not_mirrored(site: &Site, kept: &Path) {
    let (before, [backup, copy]) = (tree(kept), ["backup", "mirror"].map(|it| site.beside(it)));
    for (from, to) in [(&site.dir, &copy), (&backup, &site.dir)] {
        let mirrored = mirror(from, to).catch_up(&mut |_| ControlFlow::Continue(()));
        let said = mirrored.unwrap_err().to_string();
        assert!(said.contains("upgrade proglog"), "{said}");
    }
    assert!(tree(kept) == before);
}

fn every_verb_refuses_the_directory(engine: &str) {
    for change in CHANGES {
        let site = stopped(engine);
        let (dir, backup) = (&site.dir, site.beside("backup"));
        upgrade(dir, change);
        assert_verbs_refuse(&site, dir, dir);
        for verb in ["list", "checkpoint"] {
            assert_refused(&site, dir, verb, &[dir]);
        }
        for (verb, stream) in [("delete", "a"), ("create", "b"), ("append", "b")] {
            assert_refused(&site, dir, verb, &[&site.file(stream, "")]);
        }
        assert_refused(&site, dir, "snapshot", &[&backup, dir]);
        for from in [&backup, &site.beside("backup.tar")] {
            assert_refused(&site, dir, "restore", &[from, &"--dir", dir]);
        }
        assert_not_mirrored(&site, dir);

        let before = tree(dir);
        let said = Server::try_start(serve(engine, dir, &[])).err().unwrap();
        assert!(said.contains("upgrade proglog"), "{said}");
        let limits = StreamLimits::default();
        drop(Streams::open(
            dir,
            EngineKind::Native,
            Options::new(),
            limits,
        ));
        assert!(tree(dir) == before);
    }
}

fn a_server_leaves_such_a_stream_alone(engine: &str) {
    for change in CHANGES {
        let mut site = stopped(engine);
        let stream = site.file("a", "");
        upgrade(&stream, change);
        let before = tree(&stream);
        assert_verbs_refuse(&site, &stream, &stream);
        assert_refused(&site, &stream, "delete", &[&stream]);
        for verb in ["verify", "repair"] {
            assert_refused(&site, &stream, verb, &[&site.dir]);
        }
        assert_not_mirrored(&site, &stream);
        assert_refused(
            &site,
            &stream,
            "snapshot",
            &[&site.dir, &site.beside("snapshot")],
        );
        assert!(!site.beside("snapshot/streams/a").exists());
        assert_eq!(metadata::lost_files(&stream), None);
        metadata::repair_files(&stream).unwrap_err();

        site.start();
        for method in ["GET", "POST", "PUT", "DELETE"] {
            let response = site.send(&format!("{method} /v1/stream/a"), &[], "4");
            assert_eq!(response.status(), 500, "{method}");
            assert!(response.0.body().contains("upgrade proglog"), "{method}");
        }
        assert_eq!(site.read("z"), "[3]");
        assert_no_damage(&site.end(Signal::TERM));
        assert!(tree(&stream) == before);
    }
}

fn a_restore_neither_reads_nor_replaces_it(engine: &str) {
    for change in CHANGES {
        let site = stopped(engine);
        let (dir, backup, other) = (&site.dir, site.beside("backup"), site.beside("other"));
        assert_eq!(site.run("restore", &[&backup, &"--dir", &other]).0, 0);
        let assert_not_restored = |from: &Path, to: &Path| {
            for from in [from, &archive(from)] {
                assert_refused(&site, to, "restore", &[&from, &"--dir", &to]);
                assert_refused(
                    &site,
                    to,
                    "restore",
                    &[&from, &"--dir", &to, &"--stream", &"a"],
                );
            }
            assert_refused(
                &site,
                to,
                "restore",
                &[&from.join("streams/a"), &"--dir", &to],
            );
            let (code, said) = site.run("restore", &[&from, &"--dir", &to, &"--stream", &"z"]);
            assert_eq!(code, 0, "{said}");
        };
        upgrade(&site.file("a", ""), change);
        assert_not_restored(&backup, dir);
        upgrade(&backup.join("streams/a"), change);
        assert_not_restored(&backup, &other);
    }
}

fn a_stream_may_have_the_name(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create(FORMAT_FILE, &[], "[1]");
    site.stop();
    let (dir, backup) = (&site.dir, site.beside("backup"));
    for (code, said) in [
        site.run("verify", &[dir]),
        site.run("snapshot", &[dir, &backup]),
        site.run("restore", &[&backup, &"--dir", dir]),
    ] {
        assert_eq!(code, 0, "{said}");
    }
    site.start();
    assert_eq!(site.read(FORMAT_FILE), "[1]");
}
