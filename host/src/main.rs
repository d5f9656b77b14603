//! The program `proglog`: a commit log on the command line and over REST.

mod cli;

use std::process::ExitCode;

/// A request allocates on one thread and frees on another, which costs the system's allocator a tenth of the server's
/// time.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    cli::run()
}
