//! A copy of a server's or a stream's directory is either ready to restore, or refused by every command.

use std::{
    ffi::OsStr,
    fs::{self, File},
    ops::ControlFlow,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
};

use proglog::Options;
use proglog_harness::Running;
use proglog_server::{EngineKind, Home, Mirror, Mirrored};
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    program::{failed, json_lines, on_both_engines, proglog},
    served::{Site, at},
};

on_both_engines!(
    an_interrupted_copy_is_refused_until_it_is_made_again,
    a_copy_that_lacks_a_stream_is_refused,
    a_damaged_stream_is_copied_as_it_is,
    the_copy_of_one_stream_can_be_restored,
    no_reader_is_beyond_the_copied_end,
    a_snapshot_is_taken_while_streams_come_and_go,
    a_mirror_is_refused_until_it_has_caught_up_once,
    many_small_streams_are_copied_together,
);

/// The verbs that write a copy, each with the argument before the destination.
const VERBS: [(&str, &str); 3] = [("snapshot", "--"), ("repair", "--to"), ("upgrade", "--")];

/// Returns a stopped server with the streams `a` and `b`.
fn stopped(engine: &str) -> Site {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "[1,2]");
    site.create("b", &[], "[3,4]");
    site.end(Signal::TERM);
    site
}

#[track_caller]
fn assert_refused(site: &Site, copy: &Path) {
    let (stream, other) = (copy.join("streams/a"), site.beside("other"));
    let commands: [(&str, &[&dyn AsRef<OsStr>]); 10] = [
        ("serve", &[&"--dir", &copy, &"--listen", &"127.0.0.1:0"]),
        ("verify", &[&copy]),
        ("repair", &[&copy]),
        ("checkpoint", &[&copy]),
        ("snapshot", &[&copy, &other]),
        ("upgrade", &[&copy, &other]),
        ("append", &[&copy]),
        ("dump", &[&copy]),
        ("export", &[&copy]),
        ("tail", &[&stream]),
    ];
    for (verb, args) in commands
        .iter()
        .filter(|it| it.0 != "tail" || stream.exists())
    {
        let (code, error) = failed(proglog(site.engine(), verb, args), b"");
        assert!(
            code == 4 && error.contains("is an unfinished copy; "),
            "{verb}: {code} {error}"
        );
    }
}

/// Starts the stopped server on a copy, and returns the contents of these streams.
fn served_from<const N: usize>(site: &mut Site, copy: &Path, streams: [&str; N]) -> [String; N] {
    let original = std::mem::replace(&mut site.dir, copy.to_owned());
    site.start();
    let read = streams.map(|it| site.read(it));
    site.end(Signal::TERM);
    site.dir = original;
    read
}

fn an_interrupted_copy_is_refused_until_it_is_made_again(engine: &str) {
    let mut site = stopped(engine);
    let pipe = site.file("b", "readers.json");
    let interruptions = [
        (Signal::TERM, false),
        (Signal::KILL, true),
        (Signal::KILL, false),
    ];
    for ((verb, flag), (signal, exists)) in VERBS.into_iter().zip(interruptions) {
        let copy = site.beside(verb);
        let mut left = copy.with_extension("unfinished");
        if exists {
            // Make the destination look like the root of a new file system.
            fs::create_dir_all(copy.join("lost+found")).unwrap();
            left.clone_from(&copy);
        }
        // A named pipe blocks the command midway.
        assert!(
            Command::new("mkfifo")
                .arg(&pipe)
                .status()
                .unwrap()
                .success()
        );
        let running = Running::start(proglog(engine, verb, &[&site.dir, &flag, &copy]));
        let writer = File::options().write(true).open(&pipe).unwrap();
        let (code, said) = site.run(verb, &[&site.dir, &flag, &copy]);
        assert!(code == 4 && said.contains("in progress"), "{said}");
        running.signal(signal);
        assert_eq!(running.end().0, None);
        drop(writer);
        fs::remove_file(&pipe).unwrap();
        assert_eq!(copy.exists(), exists);
        assert_refused(&site, &left);

        let (code, said) = site.run(verb, &[&site.dir, &flag, &copy]);
        assert_eq!(code, 0, "{said}");
        assert_eq!(
            [left.exists(), copy.join("lost+found").exists()],
            [exists; 2]
        );
        assert_eq!(
            served_from(&mut site, &copy, ["a", "b"]),
            ["[1,2]", "[3,4]"]
        );
    }
}

fn a_copy_that_lacks_a_stream_is_refused(engine: &str) {
    let mut site = stopped(engine);
    // A loop of links is no known kind of damage, so the stream is not copied at all.
    std::os::unix::fs::symlink("readers.json", site.file("b", "readers.json")).unwrap();
    for (verb, flag) in VERBS {
        let (code, said) = site.run(verb, &[&site.dir, &flag, &site.beside(verb)]);
        assert!(
            code == 4 && said.contains("lacks 1 of the streams"),
            "{said}"
        );
        assert_eq!(site.run("verify", &[&site.beside(verb)]).0, 4);
    }
    let whole = site.beside("snapshot");
    assert_refused(&site, &whole);
    fs::remove_file(whole.join("proglog.unfinished")).unwrap();
    assert_eq!(served_from(&mut site, &whole, ["a"]), ["[1,2]"]);
}

fn a_damaged_stream_is_copied_as_it_is(engine: &str) {
    let mut site = stopped(engine);
    site.cut_short("b", "stream.json");
    let copy = site.beside("copy");
    let (code, said) = site.run("snapshot", &[&site.dir, &copy]);
    assert!(code == 1 && said.contains("has everything else"), "{said}");
    assert_eq!(site.run("repair", &[&copy]).0, 1);
    assert_eq!(
        served_from(&mut site, &copy, ["a", "b"]),
        ["[1,2]", "[3,4]"]
    );
}

fn the_copy_of_one_stream_can_be_restored(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("source", &[], "[0]");
    site.fork("s", "source");
    site.ok("DELETE /v1/stream/source", "");
    assert_eq!(site.produce("s", "p", 0, "1"), 200);
    assert_eq!(site.append("s", "[2,3]"), 204);
    site.ok("PUT /v1/readers/r/s", r#"{"offset":3}"#);
    let removals = site.ok("GET /v1/removals/s", "");
    let (offset, revision) = (at(2), removals["revision"].as_str().unwrap());
    site.ok(
        &format!("PUT /v1/summary/s?offset={offset}&revision={revision}"),
        "sum",
    );
    let stream = site.file("s", "");
    for (verb, flag) in VERBS {
        let (code, said) = site.run(verb, &[&stream, &flag, &site.beside(verb)]);
        assert_eq!(code, 0, "{said}");
    }
    mirror(&stream, &site.beside("mirror"))
        .catch_up(&mut go_on)
        .unwrap();
    site.end(Signal::TERM);
    for copy in ["snapshot", "repair", "upgrade", "mirror"] {
        // Switch to a new server, which has never had the fork's source.
        site.dir = site.beside(&format!("server-of-{copy}"));
        fs::create_dir_all(site.dir.join("streams")).unwrap();
        fs::rename(site.beside(copy), site.dir.join("streams/s")).unwrap();
        site.start();
        assert_eq!(site.read("s?reader=r"), "[3]", "{copy}");
        assert_eq!(site.send("GET /v1/summary/s", &[], "").0.body(), "sum");
        assert_eq!(site.produce("s", "p", 0, "1"), 204, "{copy}");
        assert_eq!(site.produce("s", "p", 1, "4"), 200, "{copy}");
        site.end(Signal::TERM);
    }
}

fn no_reader_is_beyond_the_copied_end(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("s", &[], "[0,1,2]");
    for _ in 0..3 {
        site.ok("POST /", r#"{"record":"eA=="}"#);
    }
    for reader in ["r", "r/s"] {
        site.ok(&format!("PUT /v1/readers/{reader}"), r#"{"offset":3}"#);
    }
    site.end(Signal::TERM);
    // Truncate the logs below their readers' offsets, as if the readers had advanced after the records were copied.
    for log in [site.dir.clone(), site.file("s", "")] {
        let log = proglog::Log::open(log, Options::new()).unwrap();
        log.truncate_after(proglog::Offset(0)).unwrap();
    }
    // These files would reveal the truncation as damage.
    fs::remove_file(site.file("s", "state.json")).unwrap();
    fs::remove_file(site.dir.join("streams.catalog")).unwrap();
    for (verb, flag) in VERBS {
        assert_eq!(site.run(verb, &[&site.dir, &flag, &site.beside(verb)]).0, 0);
    }
    mirror(&site.dir, &site.beside("mirror"))
        .catch_up(&mut go_on)
        .unwrap();
    for copy in ["snapshot", "repair", "upgrade", "mirror"].map(|it| site.beside(it)) {
        for file in ["readers.json", "streams/s/readers.json"].map(|it| copy.join(it)) {
            let readers: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
            assert_eq!(readers["r"]["offset"], 1, "{}", file.display());
        }
        assert_eq!(site.run("verify", &[&copy]).0, 0);
    }
}

fn a_snapshot_is_taken_while_streams_come_and_go(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("stays", &[], "[1]");
    let is_done = AtomicBool::new(false);
    let runs = thread::scope(|scope| {
        for client in 0..4 {
            let (site, is_done) = (&site, &is_done);
            scope.spawn(move || {
                let names = [0, 1, 2].map(|it| format!("chat{client}-{it}"));
                while !is_done.load(SeqCst) {
                    names.iter().for_each(|it| site.create(it, &[], "[1,2]"));
                    (names.iter())
                        .for_each(|it| drop(site.ok(&format!("DELETE /v1/stream/{it}"), "")));
                }
            });
        }
        let runs = ["0", "1", "2"].map(|it| {
            let copy = site.beside(it);
            (site.run("snapshot", &[&site.dir, &copy, &"--json"]), copy)
        });
        is_done.store(true, SeqCst);
        runs
    });
    for ((code, said), copy) in runs {
        assert_eq!(code, 0, "{said}");
        let streams = fs::read_dir(copy.join("streams")).unwrap().flatten();
        let names: Vec<_> = streams
            .map(|it| it.file_name().into_string().unwrap())
            .collect();
        assert!(names.iter().all(|it| !it.starts_with('.')), "{names:?}");
        assert!(names.iter().any(|it| it == "stays"));
        assert_eq!(json_lines(said.as_bytes())[0]["streams"], names.len());
        assert_eq!(site.run("verify", &[&copy]).0, 0);
    }
}

fn mirror(from: &Path, to: &Path) -> Mirror {
    let [from, to] = [from, to].map(|it| Home::directory(EngineKind::Native, it));
    Mirror::new(from, to, Options::new())
}

fn go_on(_: Mirrored) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

fn a_mirror_is_refused_until_it_has_caught_up_once(engine: &str) {
    let mut site = stopped(engine);
    let (original, copy) = (site.dir.clone(), site.beside("copy"));
    let stop_after = |records| {
        let mut stop = |it: Mirrored| match it.records < records {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        };
        mirror(&original, &copy).catch_up(&mut stop).unwrap();
    };
    stop_after(2);
    assert_refused(&site, &copy);
    let (code, said) = site.run("snapshot", &[&original, &copy]);
    assert!(code == 4 && said.contains("is not empty"), "{said}");
    let mut resumed = mirror(&original, &copy);
    resumed.catch_up(&mut go_on).unwrap();
    assert_eq!(resumed.progress().records, 2);
    assert_eq!(site.run("verify", &[&copy]).0, 0);
    drop(resumed);

    // Interrupting a later run must leave the copy usable, with no partly copied stream visible.
    site.start();
    site.create("c", &[], "[5,6]");
    site.end(Signal::TERM);
    stop_after(0);
    assert_eq!(site.run("verify", &[&copy]).0, 0);
    assert!(!copy.join("streams/c").exists());
    stop_after(u64::MAX);
    assert_eq!(
        served_from(&mut site, &copy, ["b", "c"]),
        ["[3,4]", "[5,6]"]
    );
}

fn many_small_streams_are_copied_together(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let names: [String; 12] = std::array::from_fn(|it| format!("s{it}"));
    for name in &names {
        site.create(name, &[], "[1,2]");
        site.ok(&format!("PUT /v1/readers/r/{name}"), r#"{"offset":1}"#);
    }
    site.create("empty", &[], "");
    let [mirrored, snapshot] = ["mirrored", "snapshot"].map(|it| site.beside(it));
    let mut mirror = mirror(&site.dir, &mirrored);
    mirror.catch_up(&mut go_on).unwrap();
    assert_eq!((mirror.progress().records, mirror.progress().lag), (24, 0));
    assert_eq!(site.append("s0", "3"), 204);
    mirror.catch_up(&mut go_on).unwrap();
    drop(mirror);
    assert_eq!(site.run("snapshot", &[&site.dir, &snapshot]).0, 0);
    site.end(Signal::TERM);
    for copy in [mirrored, snapshot] {
        assert_eq!(fs::read_dir(copy.join("streams")).unwrap().count(), 13);
        assert_eq!(site.run("verify", &[&copy]).0, 0);
        let read = served_from(&mut site, &copy, ["s0", "s11?reader=r", "empty"]);
        assert_eq!(read, ["[1,2,3]", "[2]", "[]"]);
    }
}
