//! The program `proglog`: a commit log on the command line and over REST.

mod cli;

use std::process::ExitCode;

/// Requests allocate on one thread and free on another, which takes 10% of the server's time with the system allocator.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    cli::run()
}
