//! Tests that run this binary as a child process, to kill the child or to forbid its system calls.

mod kill_threads;
mod reads_wait_for_no_one;
mod truncated;

use std::process::ExitCode;

use libtest_mimic::Arguments;

fn main() -> ExitCode {
    kill_threads::run_child();
    reads_wait_for_no_one::run_child();
    truncated::run_child();
    let mut trials = kill_threads::trials();
    trials.extend(reads_wait_for_no_one::trials());
    trials.extend(truncated::trials());
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}
