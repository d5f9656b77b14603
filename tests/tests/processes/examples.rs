//! Runs the core's examples with `proglog::Log`, and in the sandbox after one changed `use` line. `build.rs` changes it.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{self, Command, ExitCode, Stdio, Termination},
};

use libtest_mimic::Trial;
use proglog::{Log, Offset, Options};
use tempfile::tempdir;

/// The environment variable that makes the test binary run an example. Its value is `IMPORT/EXAMPLE`.
const CHILD: &str = "PROGLOG_EXAMPLES_CHILD";
/// The sandbox cannot ship records, and takes no storage backend.
const ONLY_NATIVE: [&str; 2] = ["outbox", "power_cut"];

macro_rules! examples {
    ($($name:ident),*) => {
        const NAMES: &[&str] = &[$(stringify!($name)),*];
        examples!(@ native: $($name),*);
        examples!(@ sandboxed: $($name),*);
    };
    (@ $import:ident: $($name:ident),*) => {
        mod $import {
            $(mod $name {
                include!(concat!(env!("OUT_DIR"), "/", stringify!($import), "/", stringify!($name), ".rs"));

                pub(super) fn run() -> super::super::ExitCode {
                    super::super::Termination::report(main())
                }
            })*

            pub(super) fn run(name: &str) -> super::ExitCode {
                match name {
                    $(stringify!($name) => $name::run(),)*
                    _ => unreachable!("there is no example {name}"),
                }
            }
        }
    };
}

examples!(
    audit,
    bounded,
    consumer,
    errors,
    follow,
    key_value,
    newest,
    orders,
    subscribe,
    write_ahead
);

/// Commands that run one after the other in one directory, each with a part of its output.
const COMMANDS: [(&str, &str); 21] = [
    ("orders", "b\"sent\""),
    ("subscribe", "offset: 4, value: b\"paid\""),
    ("consumer", "offset: 0, value"),
    ("consumer", "offset: 6, value"),
    ("errors", "stored at 0"),
    ("errors", "stored at 1"),
    ("bounded", "..Offset(100000)"),
    ("newest", "since 2026 began"),
    ("write_ahead sky=grey checkpoint sea=green crash", "failed"),
    ("write_ahead sky=blue", r#"{"sea": "green", "sky": "blue"}"#),
    (
        "write_ahead checkpoint",
        r#"{"sea": "green", "sky": "blue"}"#,
    ),
    ("key_value map set sky grey sea green", ""),
    ("key_value map set sky blue", ""),
    ("key_value map remove sea", ""),
    ("key_value map compact", "removed 0"),
    ("key_value map get sky", "blue"),
    ("key_value map get sea", "failed"),
    ("audit missing check", "NotFound"),
    ("audit audit add first", ""),
    ("audit audit add second", ""),
    ("audit audit check", ""),
];

/// If this process was started as the child, runs its example and exits. Otherwise does nothing.
pub(crate) fn run_child() {
    let Ok(child) = env::var(CHILD) else { return };
    let code = match child.split_once('/').unwrap() {
        ("native", name) => native::run(name),
        (_, name) => sandboxed::run(name),
    };
    process::exit((code != ExitCode::SUCCESS).into());
}

fn example(import: &str, command: &str, directory: &Path) -> Command {
    let mut words = command.split(' ');
    let mut child = Command::new(env::current_exe().unwrap());
    child.env(CHILD, format!("{import}/{}", words.next().unwrap()));
    child.args(words).current_dir(directory);
    child
}

fn print_what_they_should(import: &str) {
    let directory = tempdir().unwrap();
    let printed = COMMANDS.map(|(command, expected)| {
        let output = example(import, command, directory.path()).output().unwrap();
        let mut printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let should_fail = matches!(expected, "failed" | "NotFound");
        assert_eq!(
            output.status.success(),
            !should_fail,
            "{command}: {printed}"
        );
        printed.extend(should_fail.then_some("failed"));
        assert!(printed.contains(expected), "{command}: {printed}");
        printed
    });
    let [.., last_hash, checked_hash] = printed;
    assert_eq!((last_hash.trim().len(), &last_hash), (64, &checked_hash));
}

fn follows_appends_and_a_truncation(import: &str) {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, Options::new()).unwrap();
    log.append_batch(["a", "b"]).unwrap();
    let mut follow = example(import, "follow .", directory.path());
    let mut follow = follow
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut printed = BufReader::new(follow.stdout.take().unwrap()).lines();
    let mut warned = BufReader::new(follow.stderr.take().unwrap()).lines();
    let mut next = || printed.next().unwrap().unwrap();
    assert_eq!([next(), next()], ["0 a", "1 b"]);
    log.append("c").unwrap();
    assert_eq!(next(), "2 c");
    log.truncate_after(Offset(0)).unwrap();
    assert_eq!(warned.next().unwrap().unwrap(), "truncated to 1");
    log.append("d").unwrap();
    assert_eq!(next(), "1 d");
    follow.kill().unwrap();
    follow.wait().unwrap();
}

fn none_is_left_out() {
    for entry in fs::read_dir(concat!(env!("OUT_DIR"), "/native")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        assert!(
            NAMES.contains(&name) || ONLY_NATIVE.contains(&name),
            "add the example {name}"
        );
    }
}

pub(crate) fn trials() -> Vec<Trial> {
    fn trial(name: &str, test: impl FnOnce() + Send + 'static) -> Trial {
        Trial::test(format!("examples::{name}"), || {
            test();
            Ok(())
        })
    }
    let mut trials = vec![trial("none_is_left_out", none_is_left_out)];
    for import in ["native", "sandboxed"] {
        trials.extend([
            trial(&format!("print_what_they_should::{import}"), || {
                print_what_they_should(import)
            }),
            trial(
                &format!("follows_appends_and_a_truncation::{import}"),
                || follows_appends_and_a_truncation(import),
            ),
        ]);
    }
    trials
}
