//! Runs many chats at full speed through a kill and two restarts. Prints the server's resource use for each tenth of
//! the run. Linux only.
//!
//! Arguments: the program, a new directory on a file system of its own, the number of chats, and any further options of
//! `proglog serve`. Fails if a request fails while the server is up, or if a shutdown fails.
//!
//! Give `6000/600` as the number to spread 6,000 chats over 600 seconds. With `--engine postgres --postgres-url URL`,
//! the report shows the size of each table with its indexes instead of the disk usage.

#[path = "../src/chat.rs"]
mod chat;
#[path = "../src/postgres.rs"]
#[expect(dead_code)]
mod postgres;
#[path = "../src/wire.rs"]
#[expect(dead_code)]
mod wire;

use std::{
    cell::Cell,
    collections::HashMap,
    env, fs,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use tokio::{task::unconstrained, time::sleep, try_join};
use tokio_postgres::Client;

use crate::{chat::chat, wire::Connection};

const CLIENTS: usize = 64;
const TTL_SECONDS: u64 = 5;
const POLL: Duration = Duration::from_millis(100);
/// Each entry names a tenth of the run, and the signal that stops the server halfway through that tenth.
const SIGNALS: [(usize, &str); 3] = [(4, "KILL"), (6, "TERM"), (8, "TERM")];
const TABLES: &str = "
    SELECT relname || ', KiB', pg_total_relation_size(relid)::float8 / 1024
    FROM pg_stat_user_tables WHERE schemaname = 'proglog' ORDER BY relname";

/// The titles and values of the report's columns.
type Needs = Vec<(String, f64)>;

/// The server's process, killed on drop.
struct Server {
    process: Child,
    port: u16,
}

impl Server {
    fn start(program: &str, directory: &str, options: &[String]) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(["serve", "--listen", "127.0.0.1:0", "--dir", directory]);
        let mut process = command.args(options).stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        BufReader::new(process.stdout.take().context("no output")?).read_line(&mut line)?;
        let port = line
            .split("127.0.0.1:")
            .nth(1)
            .and_then(|it| it.split(' ').next());
        let port = port.context("the server did not start")?.parse()?;
        Ok(Self { process, port })
    }

    async fn end(&mut self, signal: &str) -> Result<()> {
        let kill = format!("kill -{signal} {}", self.process.id());
        Command::new("sh").args(["-c", &kill]).status()?;
        while self.process.try_wait()?.is_none() {
            sleep(Duration::from_millis(5)).await;
        }
        let status = self.process.wait()?;
        ensure!(signal == "KILL" || status.success(), "the stop: {status}");
        Ok(())
    }

    async fn needs(&self, database: Option<&Client>) -> Result<Needs> {
        let mut http = Connection::open(self.port).await?;
        http.begin("GET /metrics", None).await?;
        let text = http.text().await?;
        let pairs = text
            .lines()
            .filter_map(|it| it.strip_prefix("proglog_")?.split_once(' '));
        let all: HashMap<_, f64> = pairs
            .map(|(name, it)| (name, it.parse().unwrap_or(0.0)))
            .collect();
        let mib = |bytes: f64| bytes / f64::from(1 << 20);
        let mut needs = vec![
            ("streams".to_owned(), all["streams"]),
            ("memory, MiB".to_owned(), mib(all["resident_bytes"])),
        ];
        if let Some(database) = database {
            let tables = database.query(TABLES, &[]).await?;
            needs.extend(tables.iter().map(|it| (it.get(0), it.get(1))));
        } else {
            needs.extend([
                ("removed".to_owned(), all["removed_streams"]),
                (
                    "inodes".to_owned(),
                    all["disk_inodes"] - all["disk_free_inodes"],
                ),
                (
                    "disk, MiB".to_owned(),
                    mib(all["disk_bytes"] - all["disk_free_bytes"]),
                ),
            ]);
        }
        Ok(needs)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments = Vec::from_iter(env::args().skip(1));
    let [program, directory, count, options @ ..] = &arguments[..] else {
        bail!("usage: chats PROGRAM DIR CHATS[/SECONDS] [OPTION]...");
    };
    let (count, seconds) = count.split_once('/').unwrap_or((count, "0"));
    let count: usize = count.parse()?;
    let pause = Duration::try_from_secs_f64(seconds.parse::<f64>()? / count as f64)?;
    let database = match options
        .iter()
        .skip_while(|it| *it != "--postgres-url")
        .nth(1)
    {
        Some(url) => Some(postgres::connect(&url.parse()?).await?),
        None => None,
    };
    let database = database.as_ref();
    let mut server = Server::start(program, directory, options)?;
    // The port is 0 while the server is down.
    let (port, begun, done) = (Cell::new(server.port), Cell::new(0), Cell::new(0));
    let started = Instant::now();
    let is_due = || started.elapsed() >= pause * begun.get() as u32;
    let client = async || {
        while done.get() < count {
            let own = port.get();
            let chats = async {
                let mut http = Connection::open(own).await?;
                while done.get() < count && is_due() {
                    chat(&mut http, begun.replace(begun.get() + 1), TTL_SECONDS).await?;
                    done.set(done.get() + 1);
                }
                anyhow::Ok(())
            };
            match own != 0 && is_due() {
                false => sleep(POLL).await,
                true => chats
                    .await
                    .or_else(|it| if port.get() == own { Err(it) } else { Ok(()) })?,
            }
        }
        anyhow::Ok(())
    };
    let operator = async {
        let titles = server
            .needs(database)
            .await?
            .into_iter()
            .map(|(title, _)| format!("{title:>14}"));
        println!(
            "The most in each tenth:\ntenth  chats/s{}",
            String::from_iter(titles)
        );
        for tenth in 1..=10 {
            let (began, before, mut most) =
                (Instant::now(), done.get(), server.needs(database).await?);
            let (mut signal, mut note) = (SIGNALS.iter().find(|it| it.0 == tenth), String::new());
            while done.get() < count * tenth / 10 {
                sleep(POLL).await;
                for ((_, most), (_, now)) in most.iter_mut().zip(server.needs(database).await?) {
                    *most = most.max(now);
                }
                if let Some((_, signal)) = signal.take_if(|_| done.get() > before + count / 20) {
                    let (signalled, _) = (Instant::now(), port.replace(0));
                    server.end(signal).await?;
                    let ended = signalled.elapsed();
                    server = Server::start(program, directory, options)?;
                    port.set(server.port);
                    note = format!(
                        "  SIG{signal}: ends in {ended:.1?}, back after {:.1?}",
                        signalled.elapsed()
                    );
                }
            }
            let rate = (done.get() - before) as f64 / began.elapsed().as_secs_f64();
            println!("{tenth:5} {rate:8.0}{}{note}", columns(&most));
        }
        anyhow::Ok(())
    };
    try_join!(
        unconstrained(try_join_all((0..CLIENTS).map(|_| client()))),
        operator
    )?;
    println!(
        "{} chats, and {} that a restart cut off; no other request failed",
        done.get(),
        begun.get() - done.get()
    );
    sleep(Duration::from_secs(TTL_SECONDS + 60)).await;
    let needs = columns(&server.needs(database).await?);
    println!("{:14}{needs}  a minute after the last expiry", "");
    if database.is_none() {
        let entries = fs::read_dir(format!("{directory}/streams"))?.count();
        println!("{entries} entries in streams/");
    }
    server.end("TERM").await
}

fn columns(needs: &Needs) -> String {
    needs.iter().map(|(_, it)| format!("{it:14.0}")).collect()
}
