//! The program `proglog`: a commit log on the command line and over REST.

mod cli;

use std::process::ExitCode;

/// Replaces the system allocator, with which the server spends 10% of its time on cross-thread allocations and frees.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    cli::system::keep_to_one_c_heap();
    proglog::storage::FsBackend::keep_working_directory();
    cli::system::with_large_stack(cli::run)
}
