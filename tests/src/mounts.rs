//! Runs tests that mount file systems.

use std::{
    env,
    os::unix::process::ExitStatusExt,
    process::{Command, ExitCode},
};

use libtest_mimic::{Arguments, Trial};

/// This variable is set when the program runs in a mount namespace of its own.
const MAY_MOUNT: &str = "PROGLOG_MAY_MOUNT";

/// Runs `trials` in a private mount namespace, whose mounts disappear when the program ends. Tries each of `flags` as
/// the option for `unshare`. If none works, all trials are ignored, and `needed` is printed as the reason.
///
/// `trials` is told whether mounting is allowed.
///
/// # Panics
///
/// Panics if the program cannot be started again.
pub fn run(flags: &[&str], needed: &str, trials: fn(bool) -> Vec<Trial>) -> ExitCode {
    let arguments = Arguments::from_args();
    if env::var_os(MAY_MOUNT).is_some() {
        return libtest_mimic::run(&arguments, trials(true)).exit_code();
    }
    let works = |flags: &&&str| {
        let tried = Command::new("unshare").args([**flags, "true"]).output();
        tried.is_ok_and(|tried| tried.status.success())
    };
    let Some(flags) = flags.iter().find(works) else {
        eprintln!("these tests mount file systems, for which they need {needed}");
        let ignored = trials(false)
            .into_iter()
            .map(|it| it.with_ignored_flag(true));
        return libtest_mimic::run(&arguments, ignored.collect()).exit_code();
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
