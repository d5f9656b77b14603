//! Runs a test in a process of its own, for tests that count threads, handle signals or are killed.

use std::{
    env,
    process::{Command, Stdio},
    thread,
};

const ARGUMENT: &str = "PROGLOG_TEST_ALONE";

/// Returns the argument of [`command`], if this process was started by it.
pub(super) fn argument() -> Option<String> {
    env::var(ARGUMENT).ok()
}

/// Returns the command that runs only the current test.
pub(super) fn command(argument: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args([thread::current().name().unwrap(), "--exact", "--nocapture"]);
    command.env(ARGUMENT, argument).stdout(Stdio::piped());
    command
}

/// Runs `test` once for each argument, each time in a new process.
pub(super) fn run(arguments: &[&str], test: impl FnOnce(&str)) {
    if let Some(argument) = argument() {
        return test(&argument);
    }
    for argument in arguments {
        let output = command(argument).output().unwrap();
        let has_run = String::from_utf8_lossy(&output.stdout).contains("1 passed");
        assert!(output.status.success() && has_run, "{argument}: {output:?}");
    }
}
