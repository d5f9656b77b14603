//! Commands that read a server's directory while streams are created and deleted.

use std::{ffi::OsStr, fs::File, io::Write, process::Command};

use proglog_harness::Running;

use crate::{
    program::{json_lines, on_both_engines, proglog},
    served::Site,
};

on_both_engines!(
    verify_leaves_out_streams_that_go_meanwhile,
    a_reader_says_that_its_stream_was_replaced,
);

fn delete(site: &Site, stream: &str) {
    site.ok(&format!("DELETE /v1/stream/{stream}"), "");
}

/// Makes the stream's `positions.json` a named pipe, starts `verify`, and returns once `verify` blocks on that pipe.
fn paused_verify(site: &Site, directory: &dyn AsRef<OsStr>, stream: &str) -> (Running, File) {
    let pipe = site.file(stream, "positions.json");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let verify = Running::start(proglog(site.engine(), "verify", &[directory, &"--json"]));
    (verify, File::options().write(true).open(pipe).unwrap())
}

fn verify_leaves_out_streams_that_go_meanwhile(engine: &str) {
    let site = Site::new(engine, &[]);
    for stream in ["being-read", "deleted", "kept", "replaced"] {
        site.create(stream, &[], "1");
    }
    assert_eq!(site.run("checkpoint", &[&site.dir]).0, 0);
    let (verify, mut pipe) = paused_verify(&site, &site.dir, "being-read");
    for stream in ["being-read", "deleted", "replaced"] {
        delete(&site, stream);
    }
    for stream in ["being-read", "replaced"] {
        site.create(stream, &[], "[1,2]");
    }
    assert_eq!(site.run("checkpoint", &[&site.dir]).0, 0);
    pipe.write_all(b"looks damaged").unwrap();
    drop(pipe);
    let (code, report, errors) = verify.end();
    assert_eq!((code, &*errors), (Some(0), ""), "{report}");
    let report = json_lines(report.as_bytes()).remove(0);
    let records = report["streams"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| &it["records"]);
    assert_eq!(Vec::from_iter(records), [1, 2]);

    let (verify, pipe) = paused_verify(&site, &site.file("kept", ""), "kept");
    delete(&site, "kept");
    drop(pipe);
    let (code, _, error) = verify.end();
    assert!(
        code == Some(4) && error.contains("was removed"),
        "{code:?} {error}"
    );
}

fn a_reader_says_that_its_stream_was_replaced(engine: &str) {
    let site = Site::new(engine, &[]);
    let fill = |letter: &str| {
        site.create("s", &[], "");
        let messages = serde_json::json!(vec![letter.repeat(100); 8000]).to_string();
        for _ in 0..2 {
            assert_eq!(site.append("s", &messages), 204);
        }
    };
    fill("x");
    let (directory, url) = (site.file("s", ""), site.url("s"));
    let commands: [(_, &[&dyn AsRef<OsStr>]); 6] = [
        ("tail", &[&directory, &"--from=0"]),
        ("read", &[&directory, &"0", &"-n99999"]),
        ("dump", &[&directory]),
        ("export", &[&directory]),
        ("tail", &[&url, &"--from=0"]),
        ("export", &[&url]),
    ];
    // Each command blocks midway, when its output pipe is full.
    let readers = commands.map(|(verb, args)| {
        let mut reader = Running::start(proglog(engine, verb, args));
        reader.line();
        reader
    });
    delete(&site, "s");
    fill("y");
    assert_eq!(site.run("checkpoint", &[&site.dir]).0, 0);
    for (code, _, error) in readers.map(Running::end) {
        assert!(
            code == Some(4) && error.contains("removed or replaced"),
            "{code:?} {error}"
        );
    }
}
