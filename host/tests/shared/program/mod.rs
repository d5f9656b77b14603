//! Runs the program, for the tests of the command line and the server.
#![allow(
    dead_code,
    unused_macros,
    unused_imports,
    reason = "each test crate uses a part of it"
)]

use std::{
    ffi::OsStr,
    fs,
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
};

use proglog_harness::piped;
use serde_json::Value;
use tempfile::{TempDir, tempdir};

/// Creates two tests of each function, one for each engine. The function gets the name of the engine.
macro_rules! on_both_engines {
    ($($test:ident),* $(,)?) => {
        mod wasm { $(#[test] fn $test() { super::$test("wasm"); })* }
        mod native { $(#[test] fn $test() { super::$test("native"); })* }
    };
}
pub(crate) use on_both_engines;

/// Returns a command that runs the program with a verb, an engine and more arguments.
pub(crate) fn proglog(engine: &str, verb: &str, args: &[&dyn AsRef<OsStr>]) -> Command {
    let mut command = piped(env!("CARGO_BIN_EXE_proglog"));
    command
        .arg(verb)
        .args(["--engine", engine])
        .args(args.iter().map(|arg| arg.as_ref()));
    command
}

/// Returns a command that serves a directory.
pub(crate) fn serve(engine: &str, directory: &Path, flags: &[&str]) -> Command {
    let mut command = proglog(engine, "serve", &[&"--dir", &directory]);
    command.args(flags);
    command
}

/// Runs a command with this input until it ends.
pub(crate) fn run(mut command: Command, input: &[u8]) -> Output {
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    thread::scope(|scope| {
        // The program may end without reading all of its input.
        scope.spawn(move || stdin.write_all(input));
        child.wait_with_output().unwrap()
    })
}

/// Runs a command that has to succeed without a message on standard error. Returns its standard output.
pub(crate) fn printed(command: Command, input: &[u8]) -> Vec<u8> {
    let output = run(command, input);
    assert_eq!(stderr(&output), "");
    assert_eq!(output.status.code(), Some(0));
    output.stdout
}

/// Runs a command, and returns its exit code and its standard error.
pub(crate) fn failed(command: Command, input: &[u8]) -> (i32, String) {
    let output = run(command, input);
    (output.status.code().unwrap(), stderr(&output))
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// Returns the names and the contents of the files in a directory.
pub(crate) fn files(directory: &Path) -> Vec<(String, Vec<u8>)> {
    let mut files: Vec<_> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| {
            let entry = entry.unwrap();
            (
                entry.file_name().into_string().unwrap(),
                fs::read(entry.path()).unwrap(),
            )
        })
        .collect();
    files.sort();
    files
}

/// A temporary directory with a path for a log. The first append creates the log.
pub(crate) struct NewLog {
    engine: String,
    root: TempDir,
    pub(crate) dir: PathBuf,
}

impl NewLog {
    pub(crate) fn new(engine: &str) -> Self {
        let root = tempdir().unwrap();
        let dir = root.path().join("log");
        Self {
            engine: engine.to_owned(),
            root,
            dir,
        }
    }

    pub(crate) fn path(&self) -> &Path {
        self.root.path()
    }

    pub(crate) fn engine(&self) -> &str {
        &self.engine
    }

    pub(crate) fn verb(&self, verb: &str, args: &[&dyn AsRef<OsStr>]) -> Command {
        let mut all: Vec<&dyn AsRef<OsStr>> = vec![&self.dir];
        all.extend(args);
        proglog(&self.engine, verb, &all)
    }

    pub(crate) fn append(&self, args: &[&str], input: &[u8]) -> String {
        let mut append = self.verb("append", &[]);
        append.args(args);
        String::from_utf8(printed(append, input)).unwrap()
    }

    pub(crate) fn append_json(&self, args: &[&str], input: &[u8]) -> Value {
        let appended = self.append(&[args, &["--json"]].concat(), input);
        json_lines(appended.as_bytes()).remove(0)
    }

    /// Returns all records, as `tail` prints them.
    pub(crate) fn all(&self, args: &[&str]) -> Vec<u8> {
        let mut tail = self.verb("tail", &[&"--from", &"0"]);
        tail.args(args);
        printed(tail, b"")
    }

    pub(crate) fn info(&self) -> Value {
        json_lines(&printed(self.verb("info", &[&"--json"]), b"")).remove(0)
    }
}

pub(crate) fn base64(text: &str) -> String {
    use base64::{Engine, engine::general_purpose::STANDARD};
    STANDARD.encode(text)
}

/// Parses lines of JSON. Removes the key `export_end`, which only `cli/exchange_ends.rs` checks.
pub(crate) fn json_lines(text: &[u8]) -> Vec<Value> {
    let lines = text.split_inclusive(|&byte| byte == b'\n');
    lines
        .map(|line| {
            let mut line: Value = serde_json::from_slice(line).unwrap();
            if let Some(line) = line.as_object_mut() {
                line.remove("export_end");
            }
            line
        })
        .collect()
}

/// Flips a bit where `bytes` first occur in a file, and returns the position.
pub(crate) fn flip_a_bit(file: &Path, bytes: &[u8]) -> u64 {
    let mut contents = fs::read(file).unwrap();
    let at = contents
        .windows(bytes.len())
        .position(|window| window == bytes)
        .unwrap();
    contents[at] ^= 1;
    fs::write(file, contents).unwrap();
    at as u64
}
