//! Commands in a pipeline deliver each record promptly and once, or fail. They end when their reader does.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use proglog::Options;
use proglog_engine::{Engine, Mode, RemoteLog};
use proglog_harness::{Running, Server, wait_until};
use rustix::process::Signal;
use tempfile::tempdir;

use crate::program::{failed, flip_a_bit, printed, proglog, run, serve};

/// Builds a command from `line`, with the log inserted after the verb.
fn command(line: &str, log: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = proglog("native", words.next().unwrap(), &[&log]);
    command.args(words);
    command
}

fn values(log: &str) -> String {
    String::from_utf8(run(command("tail", log), b"").stdout).unwrap()
}

/// Returns an exported record with the value `a`.
fn record(offset: u64) -> String {
    format!("{{\"offset\":{offset},\"value\":\"YQ==\"}}\n")
}

#[test]
fn an_input_that_never_pauses_reaches_the_log() {
    let root = tempdir().unwrap();
    for verb in ["append", "import"] {
        let log = format!("{}/{verb}", root.path().display());
        let mut writer = Running::start(command(verb, &log));
        thread::scope(|scope| {
            let seen = scope.spawn(|| wait_until("a line arrives", || !values(&log).is_empty()));
            writer.write(record(0).as_bytes());
            // The second line never ends, so no batch or buffer fills up.
            while !seen.is_finished() {
                writer.write(b" ");
                thread::sleep(Duration::from_millis(2));
            }
        });
    }
}

#[test]
fn a_buffered_append_loses_nothing_when_its_server_is_killed() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    let log = format!("{}/v1/stream/s", served.url);
    let mut append = Running::start(command("append --acks --durability buffered", &log));
    append.write(b"a\n");
    assert_eq!(append.line(), "0\n");
    drop(served);
    let served = Server::start(serve("native", root.path(), &[]));
    assert_eq!(values(&format!("{}/v1/stream/s", served.url)), "a\n");
}

#[test]
fn a_command_fails_if_the_log_loses_its_records() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    let cases = [
        ("append --durability buffered", "", 4),
        ("append --durability buffered", "b\nc\n", 4),
        ("import", "", 4),
        ("import", &record(2), 6),
        ("import --renumber", &record(2), 4),
    ];
    for (number, (line, rest, expected)) in cases.into_iter().enumerate() {
        let log = format!("{}/v1/stream/s{number}", served.url);
        let mut writer = Running::start(command(line, &log));
        for (offset, lines) in [(0, 1), (1, 2)] {
            writer.write(record(offset).as_bytes());
            wait_until("the record arrives", || {
                values(&log).lines().count() == lines
            });
        }
        assert_eq!(failed(command("truncate --after 0", &log), b"").0, 0);
        writer.write(rest.as_bytes());
        writer.stdin = None;
        let (code, summary, told) = writer.end();
        if line.starts_with("append") {
            let left = values(&log).lines().count();
            assert!(summary.contains(&format!("({left} record")), "{summary}");
        }
        assert_eq!(code, Some(expected), "{line} {rest}: {told}");
    }
}

#[test]
fn an_import_that_was_resumed_elsewhere_doubles_nothing() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    let log = format!("{}/v1/stream/s", served.url);
    let mut first = Running::start(command("import", &log));
    first.write(record(0).as_bytes());
    wait_until("the record arrives", || values(&log) == "a\n");
    printed(
        command("import --resume", &log),
        (record(0) + &record(1)).as_bytes(),
    );
    first.write(record(1).as_bytes());
    first.stdin = None;
    assert_eq!(first.end().0, Some(6));
    assert_eq!(values(&log), "a\na\n");
}

#[test]
fn each_renumbered_export_must_be_whole() {
    let root = tempdir().unwrap();
    let begin = |offset, end: u64| record(offset).replace('}', &format!(",\"export_end\":{end}}}"));
    let (short, cut, rest) = (&*begin(0, 1), &*begin(0, 2), &*begin(1, 2));
    let (long, broken) = (&*(begin(0, 2) + &record(1)), "{\"export_end\":1}\n");
    let interleaved = long.to_owned() + &record(1);
    let cases = [
        ([long, short], 0, 3),
        ([short, long], 0, 3),
        ([cut, rest], 0, 2),
        ([cut, long], 4, 3),
        ([cut, &interleaved], 0, 4),
        ([long, cut], 4, 3),
        ([broken, long], 4, 0),
        ([long, broken], 4, 2),
    ];
    for (number, (exports, expected, records)) in cases.into_iter().enumerate() {
        let log = format!("{}/{number}", root.path().display());
        let (code, told) = failed(
            command("import --renumber", &log),
            exports.concat().as_bytes(),
        );
        assert_eq!(
            (code, values(&log)),
            (expected, "a\n".repeat(records)),
            "{number}: {told}"
        );
    }
}

#[test]
fn a_follower_of_a_quiet_server_ends_with_its_reader() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    let log = format!("{}/v1/stream/s", served.url);
    printed(command("append", &log), b"a\n");
    for (line, url) in [("list --follow", &served.url), ("tail --follow", &log)] {
        let mut follower = Running::start(command(line, url));
        assert_ne!(follower.line(), "");
        follower.close_stdout();
        wait_until("the command ends", || follower.ended().is_some());
        assert_eq!(follower.end(), (Some(0), String::new(), String::new()));
    }
}

#[test]
fn a_renumbering_import_names_the_lines_that_an_export_lacks() {
    let root = tempdir().unwrap();
    let log = format!("{}/log", root.path().display());
    let input = record(5).replace('}', ",\"export_end\":9}") + &record(8);
    let warning = "proglog: records 6..=7: missing from the export, and not imported\n";
    assert_eq!(
        failed(command("import --renumber", &log), input.as_bytes()),
        (0, warning.to_owned())
    );
}

#[test]
fn a_reader_warns_if_all_its_remaining_records_are_removed() {
    check_removal_is_noted("tail --from 0");
    check_removal_is_noted("tail --from 0 --skip-damaged");
}

fn check_removal_is_noted(line: &str) {
    let root = tempdir().unwrap();
    let log = format!("{}/log", root.path().display());
    // The first record fills the pipe, so the reader waits before it has read all segments.
    let lines = "a".repeat(2 << 20) + "\nb\nc\nd\n";
    printed(
        command("append --index-bytes-max 12", &log),
        lines.as_bytes(),
    );
    let mut tail = command(line, &log);
    let mut tail = tail
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    tail.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    printed(command("truncate --before 4", &log), b"");
    let output = tail.wait_with_output().unwrap();
    let next = String::from_utf8(output.stdout).unwrap().lines().count();
    assert_eq!(
        String::from_utf8(output.stderr).unwrap(),
        format!(
            "proglog: records {next}..=3 were removed before they were read; continuing at 4\n"
        )
    );
}

#[test]
fn an_import_fails_if_another_writer_takes_an_offset_of_a_gap() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    let log = format!("{}/v1/stream/s", served.url);
    let mut import = Running::start(command("import", &log));
    import.write(b"{\"export_begin\":1,\"export_end\":1}\n");
    assert!(import.error_line().contains("the next record will be 1"));
    printed(command("append", &log), b"other\n");
    import.write(b"{\"gap\":{\"first\":1,\"last\":3,\"cause\":\"compacted\"}}\n");
    import.stdin = None;
    assert_eq!(import.end().0, Some(6));
}

#[test]
fn a_renumbering_import_works_beside_another_writer() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    let log = format!("{}/v1/stream/s", served.url);
    let other = RemoteLog::open(&log, Mode::Write, Options::new(), &Default::default()).unwrap();
    thread::scope(|scope| {
        let import =
            scope.spawn(|| printed(command("import --renumber", &log), record(0).as_bytes()));
        while !import.is_finished() {
            other.append_batch(&["b".into()]).unwrap();
        }
    });
    let all = run(command("tail --from 0", &log), b"").stdout;
    assert_eq!(String::from_utf8(all).unwrap().replace("b\n", ""), "a\n");
}

#[test]
fn a_follower_names_the_damage_that_it_skips() {
    let root = tempdir().unwrap();
    for engine in ["native", "wasm"] {
        let log = format!("{}/{engine}", root.path().display());
        printed(command("append", &log), b"a\n");
        let mut tail = Running::start(proglog(engine, "tail", &[&log, &"-f", &"--skip-damaged"]));
        assert_eq!(tail.line(), "a\n");
        tail.signal(Signal::STOP);
        for line in ["broken", "c"] {
            printed(command("append", &log), line.as_bytes());
        }
        flip_a_bit(&Path::new(&log).join("0.store"), b"broken");
        tail.signal(Signal::CONT);
        assert_eq!(tail.line(), "c\n");
        tail.close_stdout();
        assert_eq!(tail.end().2, "proglog: left out record 1, damaged\n");
    }
}

/// Starts a reader of five segments, and truncates the log to one record while the second fills the reader's pipe.
fn truncate_under_reader(line: &str, log: &str, stderr: Stdio) -> Child {
    let lines = format!("a\n{}\nc\nd\ne\n", "b".repeat(2 << 20));
    printed(
        command("append --index-bytes-max 12", log),
        lines.as_bytes(),
    );
    let mut reader = command(line, log);
    let mut reader = reader
        .stdout(Stdio::piped())
        .stderr(stderr)
        .spawn()
        .unwrap();
    reader
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0; 1000])
        .unwrap();
    printed(command("truncate --after 0", log), b"");
    reader
}

#[test]
fn tail_follows_a_truncation_that_happens_while_it_catches_up() {
    let root = tempdir().unwrap();
    let log = format!("{}/log", root.path().display());
    let [out, errors] = ["out", "errors"].map(|name| root.path().join(name));
    let stderr = File::create(&errors).unwrap().into();
    let mut tail = truncate_under_reader("tail --from 0 --follow", &log, stderr);
    let (mut pipe, mut file) = (tail.stdout.take().unwrap(), File::create(&out).unwrap());
    thread::spawn(move || io::copy(&mut pipe, &mut file));
    let ends_with = |path: &Path, end: &str| fs::read_to_string(path).unwrap().ends_with(end);
    wait_until("tail warns", || ends_with(&errors, "continuing at 1\n"));
    printed(command("append", &log), b"new\n");
    wait_until("tail prints the new record", || ends_with(&out, "\nnew\n"));
    tail.kill().unwrap();
    tail.wait().unwrap();
}

#[test]
fn an_export_fails_if_its_log_is_truncated_and_grows_again() {
    let root = tempdir().unwrap();
    let log = format!("{}/log", root.path().display());
    let export = truncate_under_reader("export", &log, Stdio::piped());
    printed(
        command("append --index-bytes-max 12", &log),
        b"1\n2\n3\n4\n",
    );
    let output = export.wait_with_output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(3), "{error}");
    assert!(error.contains("has grown again"), "{error}");
}
