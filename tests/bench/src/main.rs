//! Compares proglog with other logs and databases, here called *peers*, and with *floors*: programs of a few lines that
//! do only what any log has to do.

#![cfg_attr(
    not(all(feature = "peers", feature = "wasm")),
    allow(dead_code, reason = "only the peers or the engines' rows use it")
)]

mod floors;
mod frame;
mod judge;
#[cfg_attr(not(feature = "peers"), path = "peers/none.rs")]
mod peers;
mod plot;
mod proglog;
mod report;
mod rows;
mod runner;
mod stats;
mod subject;
mod svg;
mod values;
mod workload;

#[cfg(feature = "wasm")]
mod engines;

use std::{
    collections::BTreeSet,
    fs,
    num::NonZero,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail};

use crate::{
    rows::{Only, Row},
    runner::{Length, NUMBER, Outcome, Runner},
    workload::Given,
};

const USAGE: &str = "\
bench [OPTION…]

  --only       only these rows, separated by commas; see --list
  --subjects   only the subjects with these names, separated by semicolons
  --rounds     how often each subject is run (3; with --quick once)
  --paired     instead, for how many seconds the subjects of each row take turns, for three rounds or more
  --quick      a short form: smaller logs, shorter parts; its numbers say little
  --long       the rows that need a log of 5 to 10 GiB, too
  --against    compare only with this program, as built with the library of another commit
  --directory  where the logs are made: on the disk that is to be measured
  --output     a directory for the report and its plots
  --list       the rows";

#[derive(Default)]
struct Arguments {
    only: Vec<String>,
    subjects: Vec<String>,
    length: Option<Length>,
    quick: bool,
    long: bool,
    list: bool,
    against: Option<PathBuf>,
    directory: Option<PathBuf>,
    output: Option<PathBuf>,
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.first().map(String::as_str) {
        Some(what @ ("fill" | "measure")) => measurement(what, &arguments[1..]),
        Some("-h" | "--help") => {
            println!("{USAGE}");
            Ok(())
        }
        _ => all(parse(arguments.into_iter())?),
    }
}

fn parse(mut given: impl Iterator<Item = String>) -> Result<Arguments> {
    let mut arguments = Arguments::default();
    while let Some(argument) = given.next() {
        let mut value = || {
            given
                .next()
                .with_context(|| format!("{argument} what?\n\n{USAGE}"))
        };
        match argument.as_str() {
            "--only" => {
                let rows = value()?;
                let rows = rows.split([',', ' ']).filter(|id| !id.is_empty());
                arguments.only.extend(rows.map(str::to_owned));
            }
            "--subjects" => arguments.subjects = value()?.split(';').map(str::to_owned).collect(),
            "--rounds" => {
                let rounds: NonZero<usize> = value()?
                    .parse()
                    .context("--rounds needs a number above 0")?;
                arguments.length = Some(Length::Rounds(rounds.get()));
            }
            "--paired" => {
                let seconds: NonZero<u64> =
                    value()?.parse().context("--paired needs seconds above 0")?;
                arguments.length = Some(Length::Paired(Duration::from_secs(seconds.get())));
            }
            "--against" => arguments.against = Some(value()?.into()),
            "--directory" => arguments.directory = Some(value()?.into()),
            "--output" => arguments.output = Some(value()?.into()),
            "--quick" => arguments.quick = true,
            "--long" => arguments.long = true,
            "--list" => arguments.list = true,
            _ => bail!("{USAGE}"),
        }
    }
    Ok(arguments)
}

fn all(arguments: Arguments) -> Result<()> {
    let mut rows = rows::all();
    if arguments.list {
        for row in rows {
            println!("{:<22} {}", row.id, row.title);
        }
        return Ok(());
    }
    if let Some(unknown) = arguments
        .only
        .iter()
        .find(|id| !rows.iter().any(|row| row.id == **id))
    {
        bail!("there is no row {unknown}; --list tells which there are");
    }
    let named = |row: &Row| arguments.only.iter().any(|id| id == row.id);
    rows.retain(|row| {
        if arguments.only.is_empty() {
            row.only != Only::Long || arguments.long
        } else {
            named(row)
        }
    });
    if let Some(other) = &arguments.against {
        fs::metadata(other).with_context(|| format!("--against {}", other.display()))?;
        rows.iter_mut().for_each(Row::compare_with_other_commit);
    }
    if !arguments.subjects.is_empty() {
        choose_subjects(&mut rows, &arguments.subjects)?;
    }

    let rounds = if arguments.quick { 1 } else { 3 };
    let length = arguments.length.unwrap_or(Length::Rounds(rounds));
    let directory = match arguments.directory {
        Some(directory) => directory.join("proglog-bench-data"),
        // Use the target directory, because /tmp may be in memory instead of on a disk.
        None => std::env::current_exe()?
            .parent()
            .context("no directory")?
            .join("bench-data"),
    };
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split(' ').next().unwrap_or("?").to_owned();
    let start = Instant::now();
    let mut runner = Runner::new(
        directory.clone(),
        arguments.quick,
        length,
        arguments.against,
    )?;
    let mut outcomes: Vec<Outcome> = Vec::new();
    while !rows.is_empty() {
        let row = rows.remove(0);
        eprintln!("{:>5.0} s  {}", start.elapsed().as_secs_f64(), row.title);
        let outcome = runner.run(row);
        println!("{}", report::table(&outcome));
        outcomes.push(outcome);
        runner.forget_all_but(&rows)?;
    }
    runner.finish()?;
    let seconds = start.elapsed().as_secs();
    println!("{}", report::goals(&outcomes));
    if let Some(output) = arguments.output {
        let run = report::Run {
            length,
            seconds,
            quick: arguments.quick,
            long: arguments.long,
            directory,
            load,
        };
        report::write(&output, &run, &outcomes)?;
        eprintln!("{seconds:>5} s  wrote to {}", output.display());
    }
    Ok(())
}

fn choose_subjects(rows: &mut Vec<Row>, names: &[String]) -> Result<()> {
    let known = BTreeSet::from_iter(rows.iter().flat_map(|it| &it.contenders).map(|it| it.name));
    if let Some(unknown) = names.iter().find(|it| !known.contains(it.as_str())) {
        bail!("the rows have no subject {unknown:?}, only {known:?}");
    }
    for row in &mut *rows {
        (row.contenders).retain(|it| names.iter().any(|name| name == it.name));
    }
    rows.retain(|row| !row.contenders.is_empty());
    Ok(())
}

/// Runs one job in this process. `what` is `measure` to take a measurement, or `fill` to create the log for one.
/// `arguments` are `ROW CONTENDER DIRECTORY [--quick]`.
fn measurement(what: &str, arguments: &[String]) -> Result<()> {
    let [id, name, directory, rest @ ..] = arguments else {
        bail!("{USAGE}");
    };
    let rows = rows::all();
    let row = rows
        .iter()
        .find(|row| row.id == *id)
        .context("no such row")?;
    let contender = row.contenders.iter().find(|c| c.name == *name);
    let contender = contender.context("no such contender")?;
    let given = Given {
        directory: directory.as_ref(),
        data: contender.workload.data(),
        quick: rest.iter().any(|flag| flag == "--quick"),
    };
    if what == "fill" {
        return workload::fill(&contender.kind, &given);
    }
    let number = workload::measure(contender.workload, &contender.kind, &given)?;
    println!("{NUMBER}{number}");
    Ok(())
}
