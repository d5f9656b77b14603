//! The clients that put load on the servers.

use std::{
    fs,
    hash::{BuildHasher, RandomState},
    path::Path,
    process::Command,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream;

use crate::servers::{NATS, PROGLOG, REDIS};

const SECONDS: u64 = 3;
const VALUE_BYTES: usize = 100;

/// What clients do, each waiting for its answer.
#[derive(Clone, Copy)]
pub enum Work {
    /// Appends this many records with each request.
    Append(usize),
    /// Reads random records among this many.
    Read(u64),
}

#[derive(Clone, Copy)]
pub struct Measured {
    /// Records a second.
    pub rate: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
}

impl Measured {
    /// Returns the work of reading the records that these appends have left, with a margin for rounding.
    pub fn to_read(self) -> Work {
        Work::Read((self.rate * SECONDS as f64 * 0.9) as u64)
    }
}

pub fn http(directory: &Path, clients: usize, work: Work) -> Result<Measured> {
    const REPORT: &str = "done = function(all, latency) print(all.requests / all.duration * 1e6, \
                          latency:percentile(50) / 1e3, latency:percentile(99) / 1e3) end";
    // 100 bytes are 136 characters of base64.
    let value = format!("{}eA==", "eHh4".repeat(VALUE_BYTES / 3));
    let post = |body: String| format!("wrk.method='POST'\nwrk.body='{body}'");
    let (path, records, request) = match work {
        Work::Append(1) => ("/", 1, post(format!("{{\"record\":\"{value}\"}}"))),
        Work::Append(batch) => (
            "/v1/records",
            batch,
            post(format!("\"{value}\"\\n").repeat(batch)),
        ),
        Work::Read(records) => (
            "/",
            1,
            format!(
                "request = function() return wrk.format('GET', '/?offset=' .. math.random({records})) end"
            ),
        ),
    };
    let script = directory.join("load.lua");
    fs::write(&script, format!("{request}\n{REPORT}\n"))?;
    let mut wrk = Command::new("wrk");
    wrk.args([
        "-t1",
        &format!("-c{clients}"),
        &format!("-d{SECONDS}s"),
        "-s",
    ]);
    let [rate, p50_ms, p99_ms] = last_line(
        wrk.arg(script)
            .arg(format!("http://127.0.0.1:{PROGLOG}{path}")),
    )?;
    Ok(Measured {
        rate: rate * records as f64,
        p50_ms,
        p99_ms,
    })
}

pub fn redis(clients: usize) -> Result<Measured> {
    let run = |requests: usize| {
        let mut load = Command::new("redis-benchmark");
        load.args([
            "-p",
            &REDIS.to_string(),
            "-c",
            &clients.to_string(),
            "-n",
            &requests.to_string(),
        ]);
        load.args(["--csv", "XADD", "log", "*", "v", &"x".repeat(VALUE_BYTES)]);
        let [rate, _, _, p50_ms, _, p99_ms, _] = last_line(&mut load)?;
        anyhow::Ok(Measured {
            rate,
            p50_ms,
            p99_ms,
        })
    };
    // It takes a number of requests, not a time.
    run((run(1000 * clients)?.rate * SECONDS as f64) as usize)
}

/// Runs a program, and returns the numbers in the last line that it prints.
fn last_line<const N: usize>(command: &mut Command) -> Result<[f64; N]> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let told = String::from_utf8(output.stdout)?;
    ensure!(!told.contains("Non-2xx"), "{told}");
    let words = told.lines().last().unwrap_or_default().split(['\t', '"']);
    let numbers: Vec<f64> = words.filter_map(|it| it.parse().ok()).collect();
    numbers.try_into().ok().context(told)
}

/// Publishes or gets one message at a time.
pub async fn nats(replicas: u16, clients: usize, work: Work) -> Result<Measured> {
    let config = jetstream::stream::Config {
        name: "log".to_owned(),
        subjects: vec!["log".to_owned()],
        num_replicas: replicas.into(),
        allow_direct: true,
        ..Default::default()
    };
    let mut connections = Vec::new();
    for _ in 0..clients {
        let context = jetstream::new(async_nats::connect(format!("127.0.0.1:{NATS}")).await?);
        connections.push((context.get_or_create_stream(config.clone()).await?, context));
    }
    let began = Instant::now();
    let mut tasks = Vec::new();
    for (stream, context) in connections {
        tasks.push(tokio::spawn(async move {
            let mut times_ms = Vec::new();
            while began.elapsed().as_secs() < SECONDS {
                let sent = Instant::now();
                if let Work::Read(records) = work {
                    stream
                        .direct_get(1 + RandomState::new().hash_one(sent) % records)
                        .await?;
                } else {
                    context
                        .publish("log", "x".repeat(VALUE_BYTES).into())
                        .await?
                        .await?;
                }
                times_ms.push(sent.elapsed().as_secs_f64() * 1e3);
            }
            anyhow::Ok(times_ms)
        }));
    }
    let mut times_ms = Vec::new();
    for task in tasks {
        times_ms.extend(task.await??);
    }
    let rate = times_ms.len() as f64 / began.elapsed().as_secs_f64();
    times_ms.sort_by(f64::total_cmp);
    let [p50_ms, p99_ms] = [50, 99].map(|percent| times_ms[times_ms.len() * percent / 100]);
    Ok(Measured {
        rate,
        p50_ms,
        p99_ms,
    })
}
