//! The cases that run on every implementation of the log.

mod book_bugs;
mod conformance;
mod copying;
mod failed_reset;
mod garbage;
mod golden;
mod large_batches;
mod opening;
mod random_scripts;
mod torn_tails;

use std::process::ExitCode;

fn main() -> ExitCode {
    proglog_tests::trials::main([
        ("book_bugs", book_bugs::cases()),
        ("conformance", conformance::cases()),
        ("copying", copying::cases()),
        ("failed_reset", failed_reset::cases()),
        ("garbage", garbage::cases()),
        ("golden", golden::cases()),
        ("large_batches", large_batches::cases()),
        ("opening", opening::cases()),
        ("random_scripts", random_scripts::cases()),
        ("torn_tails", torn_tails::cases()),
    ])
}
