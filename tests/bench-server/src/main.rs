//! Compares the server with its peers on Linux. Each message is durable when it is acknowledged.
//!
//! `docs/performance.md` describes the method, and `--help` the arguments.

mod arguments;
mod backend;
mod chat;
mod client;
mod jwt;
mod loads;
mod postgres;
mod report;
mod rows;
mod servers;
#[path = "../../bench/src/stats.rs"]
mod stats;
#[path = "../../bench/src/svg.rs"]
mod svg;
mod tally;
mod turns;
mod wire;

use std::process::ExitCode;

use anyhow::{Result, ensure};

use crate::{
    arguments::{Arguments, USAGE},
    report::Report,
};

// One thread leaves the other cores to the server.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let outcome = run().await.inspect_err(|error| eprintln!("{error:#}"));
    outcome.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn run() -> Result<()> {
    let Some(arguments) = Arguments::parse()? else {
        println!("{USAGE}");
        return Ok(());
    };
    let mut report = Report {
        rows: Vec::new(),
        base: arguments.base,
    };
    for row in &arguments.rows {
        report.rows.push(turns::measure(&arguments, row).await);
    }
    print!("{}", report.tables());
    let rounds = report.rows.iter().flat_map(|it| it.rounds.values());
    let failed = rounds.flatten().filter(|it| it.is_empty()).count();
    ensure!(failed == 0, "failed measurements: {failed}");
    arguments
        .output
        .as_ref()
        .map_or(Ok(()), |directory| report.write(directory))
}
