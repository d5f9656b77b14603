//! Runs tests that mount file systems.

use std::{
    env,
    os::unix::process::ExitStatusExt,
    process::{Command, ExitCode},
};

/// This variable is set when the program runs in a mount namespace of its own.
const MAY_MOUNT: &str = "PROGLOG_MAY_MOUNT";

/// Runs `main` in a private mount namespace, whose mounts disappear when the program ends. Tries each of `flags` as the
/// option for `unshare`. If none works, skips the test and prints `needed` as the missing requirement.
///
/// # Panics
///
/// Panics if the program cannot be started again.
pub fn run_where_they_may_be(flags: &[&str], needed: &str, main: fn() -> ExitCode) -> ExitCode {
    if env::var_os(MAY_MOUNT).is_some() {
        return main();
    }
    let works = |flags: &&&str| {
        let tried = Command::new("unshare").args([**flags, "true"]).output();
        tried.is_ok_and(|tried| tried.status.success())
    };
    let Some(flags) = flags.iter().find(works) else {
        eprintln!("not run: this test mounts file systems, for which it needs {needed}");
        return ExitCode::SUCCESS;
    };
    let mut again = Command::new("unshare");
    again.arg(flags).arg(env::current_exe().unwrap());
    let again = again.args(env::args_os().skip(1)).env(MAY_MOUNT, "1");
    let status = again.status().unwrap();
    if let Some(signal) = status.signal() {
        eprintln!("the test was ended by signal {signal} (7 is SIGBUS)");
    }
    if status.success() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
