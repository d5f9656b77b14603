//! Lets the subjects of a row take turns, so that the machine's changing speed affects them all alike.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use tokio::time::{Instant, timeout};

use crate::{
    arguments::Arguments,
    loads::Load,
    report::{Measured, number},
    rows::Row,
    servers::{PORTS, Server, Subject},
    stats::shuffled,
    tally::{Figure, Figures},
};

/// The timeout for starting a server, and for one measurement.
const TIME_MAX: Duration = Duration::from_secs(600);
/// A server is replaced once it has served this long. That bounds its files, and averages out a process's luck.
const SERVED_MAX: Duration = Duration::from_secs(20);
const WARM_UP: Duration = Duration::from_secs(1);
/// The fewest rounds that give a useful interval.
const ROUNDS_MIN: usize = 3;

/// A subject with its workload: that of the row, or that of the row's baseline.
struct Contender<'a> {
    row: &'a Row,
    subject: Subject,
    port: u16,
    /// The suspended server, and how often it has run the workload.
    kept: Option<(Server, u32)>,
    rounds: Vec<Figures>,
}

/// Measures the subjects of `row`, and those among them that its baseline row has too.
pub async fn measure<'a>(arguments: &'a Arguments, row: &'a Row) -> Measured<'a> {
    let rows = [row].into_iter().chain(arguments.baseline_of(row));
    let entries = rows.flat_map(|of| {
        let shared = of.subjects.iter().filter(|it| row.subjects.contains(it));
        let is_needed = move |it: &&Subject| of.id == row.id || it.is_proglog();
        shared.filter(is_needed).map(move |&subject| (of, subject))
    });
    let ports = (arguments.port..).step_by(PORTS);
    let mut contenders = Vec::from_iter(entries.zip(ports).map(|((row, subject), port)| {
        let (kept, rounds) = (None, Vec::new());
        Contender {
            row,
            subject,
            port,
            kept,
            rounds,
        }
    }));
    let slice = arguments.paired.and(row.work.slice());
    let (began, mut rounds) = (Instant::now(), 0);
    while match arguments.paired.filter(|_| slice.is_some()) {
        Some(time) => began.elapsed() < time || rounds < ROUNDS_MIN,
        None => rounds < arguments.rounds,
    } {
        rounds += 1;
        let mut has_failed = false;
        for at in shuffled(contenders.len()) {
            let contender = &mut contenders[at];
            let figures = contender.take_turn(arguments, slice).await;
            let name = format!("{}, {}", contender.row.id, contender.subject.name());
            match &figures {
                Ok(_) if slice.is_some() => {}
                Ok(it) => eprintln!("{name}: {} a second", number(it[&Figure::Rate])),
                Err(error) => eprintln!("{name}: failed: {error:#}"),
            }
            has_failed |= figures.is_err();
            contender.rounds.push(figures.unwrap_or_default());
        }
        if has_failed {
            break;
        }
    }
    eprintln!(
        "{}: round {rounds} ended after {:.0?}",
        row.id,
        began.elapsed()
    );
    let results = contenders.into_iter();
    let rounds = results.map(|it| ((it.row.id, it.subject), it.rounds));
    Measured {
        row,
        rounds: rounds.collect(),
    }
}

impl Contender<'_> {
    /// Runs the workload for one `slice`, or else in full.
    async fn take_turn(
        &mut self,
        arguments: &Arguments,
        slice: Option<Duration>,
    ) -> Result<Figures> {
        let kept = self.kept.take().zip(slice);
        let (mut server, mut runs) =
            match kept.filter(|((_, runs), slice)| *slice * (runs - 1) < SERVED_MAX) {
                Some((kept, _)) => kept,
                None => {
                    let started = Server::start(arguments, self.subject, self.row, self.port);
                    let started = timeout(TIME_MAX, started).await;
                    (started.context("the server did not start")??, 0)
                }
            };
        if slice.is_none() {
            return self.run(&mut server, arguments.time, 0).await;
        }
        if runs == 0 {
            // The first run also prepares the streams.
            self.run(&mut server, Some(WARM_UP), 0).await?;
            server.empty_journal().await?;
            server.sync_disk()?;
            runs = 1;
        }
        server.resume()?;
        let figures = self.run(&mut server, slice, runs).await?;
        // Work that a server has put off must wait for its own next slice, and its unwritten pages must not slow another's.
        server.suspend()?;
        server.sync_disk()?;
        self.kept = Some((server, runs + 1));
        Ok(figures)
    }

    async fn run(
        &self,
        server: &mut Server,
        time: Option<Duration>,
        earlier_runs: u32,
    ) -> Result<Figures> {
        let mut load = Load {
            server,
            clients: self.row.clients,
            time,
            earlier_runs,
        };
        let figures = timeout(TIME_MAX, load.run(self.row.work)).await;
        let figures = figures.unwrap_or_else(|_| Err(anyhow!("no end after {TIME_MAX:?}")));
        figures.map_err(|error| anyhow!("{error:#}\n{}", server.last_output()))
    }
}
