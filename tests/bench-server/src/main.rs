//! Measures the server beside its peers, with records that are durable at their answer.
//!
//! `proglog-bench-server bench-server|bench-nats PROGRAM DIRECTORY [ROUNDS]` runs `PROGRAM serve` and its peers on
//! 127.0.0.1, each on a disk of this directory. It needs wrk, nats-server, and for `bench-server` Redis.

mod loads;
mod servers;

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context, Result};

use crate::loads::{Measured, Work};

const ONE: Work = Work::Append(1);
const REDIS: &str = "Redis streams, appendfsync always";
const NATIVE: &str = "proglog, native";
/// How many logs are created to measure what one costs.
const LOGS: u32 = 1000;

struct Bench {
    program: PathBuf,
    directory: PathBuf,
    /// The results of each round, by work, clients and subject.
    rows: BTreeMap<(&'static str, usize, String), Vec<Measured>>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut args = env::args_os().skip(1);
    let is_of_nats = args.next().is_some_and(|it| it == "bench-nats");
    let program = args.next().context("give the program proglog")?.into();
    let directory =
        PathBuf::from(args.next().context("give a directory on a disk")?).join("bench-server");
    let rounds = args.next().and_then(|it| it.to_str()?.parse().ok());
    let mut bench = Bench {
        program,
        directory,
        rows: BTreeMap::new(),
    };
    for _ in 0..rounds.unwrap_or(3) {
        for clients in [1, 64] {
            match is_of_nats {
                true => bench.round_of_nats(clients).await?,
                false => bench.round_of_server(clients).await?,
            }
        }
    }
    bench.print(if is_of_nats { NATIVE } else { REDIS });
    if is_of_nats {
        bench.print_costs(1)?;
        bench.print_costs(3)?;
    }
    Ok(fs::remove_dir_all(&bench.directory)?)
}

impl Bench {
    async fn round_of_server(&mut self, clients: usize) -> Result<()> {
        for (name, engine, work) in [
            (
                "proglog, native, batches of 100",
                "native",
                Work::Append(100),
            ),
            ("proglog, wasm", "wasm", ONE),
            (NATIVE, "native", ONE),
        ] {
            let _server = servers::proglog(&self.program, self.emptied()?, engine)?;
            self.note(
                "append",
                clients,
                name,
                loads::http(&self.directory, clients, work)?,
            );
        }
        let redis = servers::redis(self.emptied()?)?;
        self.note("append", clients, REDIS, loads::redis(clients)?);
        drop(redis);
        let _nats = servers::nats(self.emptied()?, 1)?;
        let name = "NATS JetStream, sync_interval always";
        self.note("append", clients, name, loads::nats(1, clients, ONE).await?);
        Ok(())
    }

    async fn round_of_nats(&mut self, clients: usize) -> Result<()> {
        for (nodes, engine, copies) in [
            (0, "native", ""),
            (1, "nats", ", 1 replica"),
            (3, "nats", ", 3 replicas"),
        ] {
            let _nodes = servers::nats(self.emptied()?, nodes)?;
            let _server = servers::proglog(&self.program, &self.directory, engine)?;
            let appended = loads::http(&self.directory, clients, ONE)?;
            let read = loads::http(&self.directory, clients, appended.to_read())?;
            let mut results = vec![(format!("proglog, {engine}{copies}"), appended, read)];
            if nodes > 0 {
                let appended = loads::nats(nodes, clients, ONE).await?;
                let read = loads::nats(nodes, clients, appended.to_read()).await?;
                results.push((format!("bare NATS client{copies}"), appended, read));
            }
            for (name, appended, read) in results {
                self.note("append", clients, &name, appended);
                self.note("random read", clients, &name, read);
            }
        }
        Ok(())
    }

    /// Prints what logs cost a node of NATS.
    fn print_costs(&self, count: u16) -> Result<()> {
        let nodes = servers::nats(self.emptied()?, count)?;
        let _server = servers::proglog(&self.program, &self.directory, "nats")?;
        let (began, before_kib) = (Instant::now(), nodes[0].memory_kib()?);
        for log in 0..LOGS {
            servers::ask(servers::PROGLOG, &format!("PUT /v1/stream/{log}"))?;
        }
        let each = began.elapsed() / LOGS;
        let each_kib = (nodes[0].memory_kib()? - before_kib) / f64::from(LOGS);
        let rate = loads::http(&self.directory, 64, ONE)?.rate;
        println!(
            "{LOGS} logs, replicas: {count}: {each:.0?} to create each, {each_kib:.0} KiB each on a node; 64 clients \
             append {rate:.0} a second beside them"
        );
        Ok(())
    }

    fn note(&mut self, work: &'static str, clients: usize, name: &str, measured: Measured) {
        self.rows
            .entry((work, clients, name.to_owned()))
            .or_default()
            .push(measured);
    }

    fn emptied(&self) -> Result<&Path> {
        let _ = fs::remove_dir_all(&self.directory);
        fs::create_dir_all(&self.directory)?;
        Ok(&self.directory)
    }

    /// Prints the medians of each row, and of its ratios to the subject `base` in the same rounds.
    fn print(&self, base: &str) {
        println!(
            "| | clients | | records a second | ratio | p50, ms | p99, ms |\n|---|---:|---|---:|---:|---:|---:|"
        );
        for ((work, clients, name), rounds) in &self.rows {
            let of_base = &self.rows[&(*work, *clients, base.to_owned())];
            let ratio = median(
                rounds
                    .iter()
                    .zip(of_base)
                    .map(|(own, base)| own.rate / base.rate),
            );
            let of = |number: fn(&Measured) -> f64| median(rounds.iter().map(number));
            let (rate, p50, p99) = (of(|it| it.rate), of(|it| it.p50_ms), of(|it| it.p99_ms));
            println!(
                "| {work} | {clients} | {name} | {rate:.0} | {ratio:.2} | {p50:.2} | {p99:.2} |"
            );
        }
    }
}

fn median(numbers: impl Iterator<Item = f64>) -> f64 {
    let mut numbers: Vec<f64> = numbers.collect();
    numbers.sort_by(f64::total_cmp);
    numbers[numbers.len() / 2]
}
