//! Checks that unfinished work never exits with 0. Interrupts every command, and makes its inputs unreadable.
#![cfg(target_os = "linux")]

use std::{
    collections::BTreeSet,
    fs::{self, File, Permissions},
    io::{self, Read},
    net::TcpListener,
    os::unix::{
        fs::PermissionsExt,
        process::{CommandExt, ExitStatusExt},
    },
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    thread,
};

use proglog::{Clock, Durability, Log, Options};
use proglog_harness::eventually;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::tempdir;

use crate::{
    pages::verbs,
    program::{NewLog, failed, flip_a_bit, stderr},
    serve_logging::full_pipe,
    served::Site,
};

const PROGRAM: &str = env!("CARGO_BIN_EXE_proglog");
const RECORDS: usize = 200_000;

/// A command's reaction to Ctrl-C and SIGTERM.
#[derive(Clone, Copy, PartialEq)]
enum Stop {
    Dies,
    /// The command exits with 130 or 143, and leaves no output named `new`.
    Fails,
    /// A signal is the normal way to stop the command, so it exits with 0.
    Ends,
}

/// Commands to interrupt. Each blocks: its input stays open, its output pipe is full, and HOST never answers.
const COMMANDS: [(&str, Stop); 44] = [
    ("append small", Stop::Fails),
    ("append small lines --resume --acks", Stop::Fails),
    ("append small lines --follow", Stop::Ends),
    ("import new", Stop::Fails),
    ("export large new", Stop::Fails),
    ("export large new --format binary", Stop::Fails),
    ("upgrade large new", Stop::Fails),
    ("serve --dir small --listen 127.0.0.1:0", Stop::Ends),
    ("tail small --follow", Stop::Ends),
    ("export large", Stop::Dies),
    ("read large 0", Stop::Dies),
    ("tail large", Stop::Dies),
    ("info large", Stop::Dies),
    ("dump large", Stop::Dies),
    ("verify large", Stop::Dies),
    ("repair small", Stop::Dies),
    ("truncate small --after 0", Stop::Dies),
    ("compact small", Stop::Dies),
    ("compress small", Stop::Dies),
    ("redact small 0", Stop::Dies),
    ("snapshot small copy", Stop::Dies),
    ("restore small --dir restored", Stop::Dies),
    ("checkpoint small", Stop::Dies),
    ("token tokens ada --read *", Stop::Dies),
    ("completions bash", Stop::Dies),
    ("man", Stop::Dies),
    ("man --dir pages", Stop::Dies),
    ("mirror small --to nats://HOST/copy", Stop::Dies),
    ("append http://HOST", Stop::Dies),
    ("append http://HOST lines", Stop::Dies),
    ("import http://HOST", Stop::Fails),
    ("export http://HOST new", Stop::Dies),
    ("read http://HOST 0", Stop::Dies),
    ("tail http://HOST", Stop::Dies),
    ("info http://HOST", Stop::Dies),
    ("truncate http://HOST --after 0", Stop::Dies),
    ("compact http://HOST", Stop::Dies),
    ("redact http://HOST 0", Stop::Dies),
    ("list http://HOST", Stop::Dies),
    ("create http://HOST/v1/stream/s", Stop::Dies),
    ("delete http://HOST/v1/stream/s", Stop::Dies),
    ("configure http://HOST/v1/stream/s", Stop::Dies),
    ("undelete http://HOST/v1/stream/s", Stop::Dies),
    ("token http://HOST --expires 1m --read *", Stop::Dies),
];

fn command(program: &str, line: &str, directory: &Path) -> Command {
    const WITHOUT_ENGINE: &str =
        "mirror list create configure delete undelete token completions man";
    let (mut command, words) = (Command::new(program), Vec::from_iter(line.split(' ')));
    command.args(&words).current_dir(directory);
    if !WITHOUT_ENGINE.split(' ').any(|it| it == words[0]) {
        command.args(["--engine", "native"]);
    }
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn write_log(directory: &Path, records: usize) {
    let log = Log::open(directory, Options::new().durability(Durability::Buffered)).unwrap();
    for _ in 0..records {
        log.append("hello").unwrap();
    }
    log.close().unwrap();
}

/// Waits until `child` has installed a handler for `signal`.
fn wait_for_handler(child: &Child, signal: Signal) {
    eventually("the handler of a signal", || {
        let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
        let caught = status.lines().find_map(|it| it.strip_prefix("SigCgt:\t"))?;
        (u64::from_str_radix(caught, 16).unwrap() >> (signal.as_raw() - 1) & 1 == 1).then_some(())
    });
}

fn send(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

fn interrupt(line: &str, stop: Stop, signal: Signal, directory: &Path) -> ExitStatus {
    let (mut output, full) = full_pipe();
    let mut child = {
        // Reset the signal dispositions: if the tests run as a background job, the child would ignore SIGINT.
        let mut env = Command::new("env");
        env.args(["--default-signal", PROGRAM])
            .args(command(PROGRAM, line, directory).get_args());
        env.current_dir(directory)
            .stdin(Stdio::piped())
            .stderr(Stdio::null());
        env.stdout(full).spawn().unwrap()
    };
    let _input = child.stdin.take();
    let mut drain = || io::copy(&mut output, &mut io::sink()).unwrap();
    thread::scope(|scope| {
        if stop == Stop::Ends {
            scope.spawn(&mut drain);
        }
        // Every command installs a SIGXFSZ handler at startup, so wait for that one if it does not handle `signal`.
        wait_for_handler(
            &child,
            if stop == Stop::Dies {
                Signal::XFSZ
            } else {
                Signal::TERM
            },
        );
        send(&child, signal);
    });
    drain();
    child.wait().unwrap()
}

#[test]
fn no_verb_succeeds_when_it_is_interrupted() {
    let root = tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let host = silent.local_addr().unwrap().to_string();
    write_log(&path("large"), RECORDS);
    fs::write(path("lines"), "line\n".repeat(RECORDS)).unwrap();
    let named: BTreeSet<_> = COMMANDS
        .iter()
        .filter_map(|it| it.0.split(' ').next())
        .collect();
    assert_eq!(named, verbs().iter().map(|it| &**it).collect());
    for (line, stop) in COMMANDS
        .into_iter()
        .filter(|it| cfg!(feature = "nats") || !it.0.contains("nats:"))
    {
        for signal in [Signal::INT, Signal::TERM, Signal::HUP, Signal::KILL] {
            // A server reloads at SIGHUP.
            if line.starts_with("serve") && signal == Signal::HUP {
                continue;
            }
            for made in [
                "small",
                "restored",
                "copy",
                "copy.unfinished",
                "new.unfinished",
            ] {
                let _ = fs::remove_dir_all(path(made));
            }
            let _ = fs::remove_file(path("tokens"));
            write_log(&path("small"), 2);
            let status = interrupt(&line.replace("HOST", &host), stop, signal, root.path());
            let expected = match stop {
                Stop::Fails if matches!(signal, Signal::INT | Signal::TERM) => {
                    (Some(128 + signal.as_raw()), None)
                }
                Stop::Ends if matches!(signal, Signal::INT | Signal::TERM) => (Some(0), None),
                _ => (None, Some(signal.as_raw())),
            };
            assert_eq!(
                (status.code(), status.signal()),
                expected,
                "{line}, {signal:?}"
            );
            assert!(!path("new").exists(), "{line}, {signal:?}");
        }
    }
}

#[test]
fn a_binary_export_that_is_killed_in_a_pipe_fails_the_import() {
    // Try several sizes: with 32-byte frames, the pipe fills up exactly at a frame boundary.
    for value_bytes in 1..=16 {
        let log = NewLog::new("native");
        let options = Options::new().clock(Clock::NONE).initial_offset(1 << 16);
        let writer = Log::open(&log.dir, options.durability(Durability::Buffered)).unwrap();
        for _ in 0..8000 {
            writer.append(&vec![b'x'; value_bytes]).unwrap();
        }
        writer.close().unwrap();
        let mut export = log
            .verb("export", &[&"--format", &"binary"])
            .spawn()
            .unwrap();
        let (mut pipe, mut exported) = (export.stdout.take().unwrap(), vec![0]);
        pipe.read_exact(&mut exported).unwrap();
        send(&export, Signal::KILL);
        assert_eq!(export.wait().unwrap().code(), None);
        pipe.read_to_end(&mut exported).unwrap();
        let (code, told) = failed(
            command(PROGRAM, "import copy --format binary", log.path()),
            &exported,
        );
        assert!(
            code == 4 && told.contains("cut short"),
            "{value_bytes}: {told}"
        );
    }
}

#[test]
fn a_failed_export_leaves_no_file_and_a_closed_output_hides_no_damage() {
    let log = NewLog::new("native");
    log.append(&[], b"zero\none\n");
    flip_a_bit(&log.dir.join("0.store"), b"one");
    let (code, told) = failed(log.verb("export", &[&log.path().join("file")]), b"");
    assert!(code == 1 && told.contains("nothing was exported"), "{told}");
    assert_eq!(fs::read_dir(log.path()).unwrap().count(), 1);
    let closed = io::pipe().unwrap().1;
    assert_eq!(
        log.verb("verify", &[])
            .stdout(closed)
            .status()
            .unwrap()
            .code(),
        Some(1)
    );
}

fn open_to_all(path: &Path) {
    fs::set_permissions(path, Permissions::from_mode(0o777)).unwrap();
    fs::read_dir(path)
        .into_iter()
        .flatten()
        .for_each(|it| open_to_all(&it.unwrap().path()));
}

#[test]
fn no_verb_succeeds_when_it_is_denied_an_input() {
    const LOG: &str = "data data/0.store";
    const SERVER: &str = "data data/0.store data/streams data/streams/s data/streams/s/0.store data/streams/s/stream.json";
    let mut site = Site::new("native", &[]);
    site.create("s", &[], "1");
    site.end(Signal::TERM);
    let root = site.beside("");
    write_log(&site.dir, 2);
    for name in ["one", "two"] {
        fs::create_dir_all(root.join("logs").join(name)).unwrap();
        fs::write(
            root.join("logs").join(name).join("a.log"),
            "{\"offset\":0,\"value\":\"\"}\n",
        )
        .unwrap();
    }
    fs::write(root.join("tokens"), "").unwrap();
    let files = "logs logs/one logs/one/a.log";
    for (line, inputs) in [
        ("append new logs/two/a.log logs/one/a.log", files),
        ("append new logs/two/a.log logs/one/a.log --resume", files),
        ("append new logs/*/a.log --resume", files),
        ("append new logs/*/*.log --resume", files),
        ("append new logs/** --resume", files),
        ("append new logs/**/a.log --resume", files),
        ("import new logs/one/a.log", files),
        ("append data logs/one/a.log", LOG),
        ("import data logs/one/a.log --renumber", LOG),
        ("read data 0", LOG),
        ("tail data", LOG),
        ("info data", LOG),
        ("dump data", LOG),
        ("export data new", LOG),
        ("truncate data --after 1", LOG),
        ("compact data", LOG),
        ("redact data 0", LOG),
        ("verify data", SERVER),
        ("repair data", SERVER),
        ("repair data --to new", SERVER),
        ("snapshot data new", SERVER),
        ("upgrade data new", SERVER),
        ("checkpoint data", "data data/streams"),
        ("token tokens ada --read *", "tokens"),
        ("man --dir logs", "logs"),
    ] {
        let run = |denied: Option<&str>| {
            let _ =
                fs::remove_dir_all(root.join("new")).or_else(|_| fs::remove_file(root.join("new")));
            open_to_all(&root);
            let denied = denied.map(|it| root.join(it));
            denied
                .iter()
                .for_each(|it| fs::set_permissions(it, Permissions::from_mode(0o0)).unwrap());
            // Root bypasses permissions, so run as another user. That user may lack access to the program's path, so
            // pass the program as standard input and execute that descriptor.
            let mut command = command("/proc/self/fd/0", line, &root);
            if geteuid().is_root() {
                command.uid(65534).gid(65534);
            }
            command
                .stdin(File::open(PROGRAM).unwrap())
                .output()
                .unwrap()
        };
        for denied in inputs.split(' ') {
            let output = run(Some(denied));
            let told = stderr(&output) + &String::from_utf8_lossy(&output.stdout);
            // If the files' owner repairs a stream, the repair restores their permissions.
            let is_restored = !geteuid().is_root()
                && line == "repair data"
                && denied.starts_with("data/streams/s");
            let expected = match is_restored {
                true => "can be read again",
                false => "Permission denied",
            };
            assert!(
                output.status.success() == is_restored && told.contains(expected),
                "{line} without {denied}: {output:?}"
            );
        }
        let output = run(None);
        assert!(output.status.success(), "{line}: {output:?}");
    }
}

#[test]
fn no_verb_succeeds_when_the_server_denies_it() {
    let tokens = tempfile::NamedTempFile::new().unwrap();
    let mut add = command(PROGRAM, "token", Path::new("."));
    assert!(
        add.arg(tokens.path())
            .args(["ada", "--admin", "*"])
            .output()
            .unwrap()
            .status
            .success()
    );
    let site = Site::new("native", &["--tokens", tokens.path().to_str().unwrap()]);
    fs::write(site.beside("lines"), "{\"offset\":0,\"value\":\"\"}\n").unwrap();
    let remote = COMMANDS
        .iter()
        .map(|it| it.0)
        .filter(|it| it.contains("http:"));
    for line in remote.chain(["append http://HOST lines --resume"]) {
        let mut command = command(
            PROGRAM,
            &line.replace("http://HOST", &site.served().url),
            &site.beside(""),
        );
        let output = command
            .stdin(File::open(site.beside("lines")).unwrap())
            .output()
            .unwrap();
        assert!(
            output.status.code() == Some(4) && stderr(&output).contains("token"),
            "{line}: {output:?}"
        );
    }
}
