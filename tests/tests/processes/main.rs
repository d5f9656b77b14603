//! Tests that run this binary as a child process, to run an example, to kill the child, to let it fork, or to limit or interrupt its
//! system calls.

mod examples;
#[cfg(target_os = "linux")]
mod forks;
mod kill_consumer;
mod kill_threads;
mod reads_wait_for_no_one;
#[cfg(target_os = "linux")]
mod settings;
mod truncated;

use std::process::ExitCode;

use libtest_mimic::Arguments;

fn main() -> ExitCode {
    examples::run_child();
    #[cfg(target_os = "linux")]
    forks::run_child();
    kill_consumer::run_child();
    kill_threads::run_child();
    reads_wait_for_no_one::run_child();
    #[cfg(target_os = "linux")]
    settings::run_child();
    truncated::run_child();
    let mut trials = kill_threads::trials();
    trials.extend(kill_consumer::trials());
    trials.extend(reads_wait_for_no_one::trials());
    #[cfg(target_os = "linux")]
    trials.extend(forks::trials().chain(settings::trials()));
    trials.extend(examples::trials());
    trials.extend(truncated::trials());
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}
