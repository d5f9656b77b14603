//! Tests how `append` handles lines for JSON and text streams, and input that is the command's own output.

use std::{
    fs::{self, File},
    io::{Read, Write},
    path::Path,
    process::Stdio,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::{
    append_files::add,
    program::{NewLog, failed, json_lines, printed, proglog, run, stderr},
    served::Site,
};

/// Returns the values of all records, each followed by `|`.
fn values(log: &dyn AsRef<std::ffi::OsStr>) -> String {
    let all = printed(
        proglog("native", "tail", &[log, &"--from", &"0", &"--null"]),
        b"",
    );
    String::from_utf8(all).unwrap().replace('\0', "|")
}

#[test]
fn a_json_stream_gets_the_same_records_by_every_way() {
    let mut site = Site::new("native", &[]);
    let (file, blanks) = (site.beside("input"), "\r\n".repeat(9000));
    let inputs = [
        "\u{feff}{\"n\":1}\n[2, 3]\n".to_owned(),
        "{\"n\":1}\r\n[2, 3]\r\n\r\n".to_owned(),
        format!("\u{feff}\r\n  {{\"n\":1}}\t\n \n{blanks}[2, 3] \n\n"),
    ];
    let (ways, expected) = (
        ["--json", "--resume", "--producer-id=p", "--expect-next=0"],
        "{\"n\":1}|[2, 3]|",
    );
    for (number, input) in inputs.iter().enumerate() {
        fs::write(&file, input).unwrap();
        let posted = format!("posted{number}");
        site.create(&posted, &[], "");
        site.send(
            &format!("POST /v1/stream/{posted}"),
            &[("content-type", "application/x-ndjson")],
            input,
        );
        assert_eq!(values(&site.url(&posted)), expected);
        for (at, way) in ways.into_iter().enumerate() {
            for name in ["served", "stored"] {
                site.create(&format!("{name}{number}{at}"), &[], "");
            }
            let url = site.url(&format!("served{number}{at}"));
            printed(proglog("native", "append", &[&url, &file, &way]), b"");
            if matches!(way, "--resume" | "--producer-id=p") {
                assert_eq!(site.run("append", &[&url, &file, &way]).0, 0);
            }
            assert_eq!(values(&url), expected, "{number} {way}");
        }
    }
    site.end(Signal::TERM);
    for (number, input) in inputs.iter().enumerate() {
        fs::write(&file, input).unwrap();
        for (at, way) in ways.into_iter().enumerate() {
            let directory = site.file(&format!("stored{number}{at}"), "");
            printed(proglog("native", "append", &[&directory, &file, &way]), b"");
            assert_eq!(values(&directory), expected, "{number} {way}");
        }
    }
}

#[test]
fn a_signal_that_also_ends_the_input_leaves_no_half_line() {
    for _ in 0..20 {
        let log = NewLog::new("native");
        let mut append = log.verb("append", &[&"--acks"]);
        let mut child = (append.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()).unwrap();
        let mut input = child.stdin.take().unwrap();
        input.write_all(b"paid 100\npaid 2").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        drop(input);
        assert_eq!(child.wait().unwrap().code(), Some(143));
        assert_eq!(values(&log.dir), "paid 100|");
    }
}

#[test]
fn a_blank_line_with_a_key_stays_a_tombstone() {
    let site = Site::new("native", &[]);
    site.create("s", &[], "");
    printed(
        proglog("native", "append", &[&site.url("s"), &"--key", &"k"]),
        b"1\r\n\r\n",
    );
    assert_eq!(values(&site.url("s")), "1||");
}

#[test]
fn an_error_names_the_file_and_its_line() {
    let mut site = Site::new("native", &[]);
    site.create("s", &[], "");
    let [one, two] = ["one", "two"].map(|it| site.beside(it));
    add(&one, "\u{feff}1\n2");
    add(&two, &format!("\u{feff}3\n\n{}\n", "x".repeat(200)));
    let place = format!("line 3 of {} is ", two.display());
    let (code, told) = failed(
        proglog("native", "append", &[&site.url("s"), &one, &two, &"--json"]),
        b"",
    );
    assert!(
        code == 4 && told.contains(&format!("{place}not JSON")),
        "{told}"
    );
    assert_eq!(json_lines(told.as_bytes())[0]["status"], json!(409));
    site.end(Signal::TERM);
    let (code, told) = site.run("append", &[&site.file("s", ""), &one, &two]);
    assert!(
        code == 4 && told.contains(&format!("{place}not JSON")),
        "{told}"
    );
    assert_eq!(values(&site.file("s", "")), "");
    let (_, told) = site.run(
        "append",
        &[&site.beside("log"), &one, &two, &"--record-bytes-max=100"],
    );
    assert!(told.contains(&format!("{place}too large")), "{told}");
    let (_, told) = site.run("import", &[&site.beside("copy"), &two]);
    assert!(
        told.contains(&format!("line 1 of {} is invalid", two.display())),
        "{told}"
    );
}

#[test]
fn lines_can_keep_their_newline() {
    let site = Site::new("native", &[]);
    let (url, file) = (site.url("s"), site.beside("app.log"));
    site.create("s", &[("content-type", "text/plain")], "");
    printed(
        proglog("native", "append", &[&url, &"--keep-newline"]),
        b"one\n\ntwo\r\n",
    );
    for text in ["three\nfo", "ur\n"] {
        add(&file, text);
        let (code, said) = site.run("append", &[&url, &file, &"--keep-newline", &"--resume"]);
        assert_eq!(code, 0, "{said}");
    }
    assert_eq!(site.read("s"), "one\n\ntwo\r\nthree\nfour\n");
}

#[test]
fn a_pattern_leaves_out_what_the_command_or_its_server_writes() {
    let site = Site::new("native", &[]);
    let root = site.beside("");
    add(&site.beside("app.log"), "a\n");
    // The third destination, `root`, is the directory that contains the input file.
    for log in [site.url("s").into(), site.beside("store"), root.clone()] {
        for _ in 0..2 {
            let mut append = proglog(
                "native",
                "append",
                &[&log, &root.join("**"), &"--resume", &"--acks"],
            );
            let output = File::options()
                .append(true)
                .create(true)
                .open(site.beside("acks"))
                .unwrap();
            append.stdout(output);
            let output = run(append, b"");
            assert!(
                output.status.success() && stderr(&output).contains("are not followed"),
                "{output:?}"
            );
        }
        assert_eq!(values(&log), "a|");
    }
}

#[test]
fn no_verb_reads_the_files_that_it_writes() {
    let log = NewLog::new("native");
    log.append(&[], b"a\n");
    let (store, file) = (log.dir.join("0.store"), log.path().join("file"));
    add(&file, "b\n");
    let refuses = |mut command: std::process::Command, input: &Path| {
        let output = command.stdin(File::open(input).unwrap()).output().unwrap();
        assert!(
            matches!(output.status.code(), Some(2 | 4)),
            "{command:?}: {output:?}"
        );
        assert_eq!(values(&log.dir), "a|");
    };
    refuses(log.verb("append", &[&store]), &file);
    refuses(log.verb("append", &[]), &store);
    refuses(log.verb("append", &[&store, &"--resume"]), &file);
    refuses(
        log.verb("import", &[&store, &"--format=binary", &"--renumber"]),
        &file,
    );
    refuses(log.verb("export", &[&log.dir.join("1.store")]), &file);
    let mut append = log.verb("append", &[&file, &"--acks"]);
    append.stdout(File::options().append(true).open(&file).unwrap());
    refuses(append, &file);
}

#[test]
fn a_file_whose_lines_end_with_cr_alone_is_refused() {
    let log = NewLog::new("native");
    let (clean, mac) = (log.path().join("clean"), log.path().join("mac"));
    fs::write(&clean, "first").unwrap();
    for (text, limit) in [
        (&b"name,city\rAnn,Oslo\r"[..], "1K"),
        (b"name,city\rZo\x91,Oslo", "1K"),
        (&b"name,city\r".repeat(100), "100"),
    ] {
        fs::write(&mac, text).unwrap();
        let append = log.verb("append", &[&clean, &mac, &"--record-bytes-max", &limit]);
        let (exit, told) = failed(append, b"");
        assert!(
            exit == 4 && told.contains("mac end with CR alone"),
            "{told}"
        );
    }
    assert_eq!(values(&log.dir), "first|first|first|");

    let site = Site::new("native", &[]);
    site.create("s", &[], "");
    let append = || proglog("native", "append", &[&site.url("s")]);
    let (exit, told) = failed(append(), b"1\r2\r");
    assert!(exit == 4 && told.contains("CR alone"), "{told}");
    printed(append(), b"[1,\r2]");
    assert_eq!(values(&site.url("s")), "[1,\r2]|");
}

#[test]
fn a_cr_within_a_line_is_kept() {
    for (args, input, stored) in [
        (&[][..], "10%\r100%\n", "10%\r100%|"),
        (&[], "copying\n10%\r20%\r", "copying|10%\r20%\r|"),
        (&[], "one line\r", "one line\r|"),
        (&[], "\u{1}binary\rvalue", "\u{1}binary\rvalue|"),
        (&["--null"], "a\rb", "a\rb|"),
    ] {
        let log = NewLog::new("native");
        log.append(args, input.as_bytes());
        assert_eq!(values(&log.dir), stored);
    }
}
