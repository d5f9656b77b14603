//! Compares the server with its peers on Linux. Each message is durable when it is acknowledged.
//!
//! `docs/benchmarks.md` describes the method, and `--help` the arguments.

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
mod wire;

use std::{collections::BTreeMap, process::ExitCode, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use tokio::time::{Instant, timeout_at};

use crate::{
    arguments::{Arguments, USAGE},
    loads::Load,
    report::{Report, number},
    rows::Row,
    servers::{Server, Subject},
    tally::{Figure, Figures},
};

/// The timeout for one measurement.
const TIME_MAX: Duration = Duration::from_secs(600);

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
        rows: &arguments.rows,
        base: arguments.base,
        rounds: BTreeMap::new(),
    };
    for round in 0..arguments.rounds {
        for row in &arguments.rows {
            // Rotate the subject that goes first in each round.
            let subjects = row.subjects.iter().cycle().skip(round);
            for &subject in subjects.take(row.subjects.len()) {
                let began = Instant::now();
                let figures = measure(&arguments, row, subject).await;
                let outcome = match &figures {
                    Ok(figures) => format!("{} a second", number(figures[&Figure::Rate])),
                    Err(error) => format!("failed: {error:#}"),
                };
                let (id, name, time) = (row.id, subject.name(), began.elapsed());
                eprintln!("round {}, {id}, {name} ({time:.1?}): {outcome}", round + 1);
                let rounds = report.rounds.entry((id, subject)).or_default();
                rounds.push(figures.unwrap_or_default());
            }
        }
    }
    print!("{}", report.tables());
    let failed = report
        .rounds
        .values()
        .flatten()
        .filter(|it| it.is_empty())
        .count();
    ensure!(failed == 0, "failed measurements: {failed}");
    arguments
        .output
        .as_ref()
        .map_or(Ok(()), |root| report.write(root))
}

/// Starts a new server and runs the row's workload against it.
async fn measure(arguments: &Arguments, row: &Row, subject: Subject) -> Result<Figures> {
    let deadline = Instant::now() + TIME_MAX;
    let started = timeout_at(deadline, Server::start(arguments, subject, row));
    let mut server = started.await.context("the server did not start")??;
    let mut load = Load {
        server: &mut server,
        clients: row.clients,
        time: arguments.time,
    };
    let figures = timeout_at(deadline, load.run(row.work)).await;
    let figures = figures.unwrap_or_else(|_| Err(anyhow!("no end after {TIME_MAX:?}")));
    figures.map_err(|error| anyhow!("{error:#}\n{}", server.last_output()))
}
