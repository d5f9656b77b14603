//! Starts the servers that are measured, on 127.0.0.1.

use std::{
    env, fs,
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};

pub const PROGLOG: u16 = 18_400;
pub const REDIS: u16 = 18_401;
/// The first of three ports each: for clients, for monitoring, and between nodes.
pub const NATS: u16 = 18_410;
const MONITOR: u16 = 18_420;
const ROUTE: u16 = 18_430;

/// A server that runs until this is dropped.
pub struct Running(Child);

impl Running {
    fn start(command: &mut Command, port: u16) -> Result<Self> {
        let quiet = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let running = Self(quiet.spawn().with_context(|| format!("{quiet:?}"))?);
        wait_for(port, || TcpStream::connect(("127.0.0.1", port)).is_ok())?;
        Ok(running)
    }

    /// Returns the memory that the server has, in KiB.
    pub fn memory_kib(&self) -> Result<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.id()))?;
        let mut words = status.split_whitespace().skip_while(|it| *it != "VmRSS:");
        Ok(words.nth(1).context("no VmRSS")?.parse()?)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn proglog(program: &Path, directory: &Path, engine: &str) -> Result<Running> {
    let mut command = Command::new(program);
    command.args([
        "serve",
        "--listen",
        &format!("127.0.0.1:{PROGLOG}"),
        "--engine",
        engine,
    ]);
    command
        .args(["--nats-assume-synced", "--dir"])
        .arg(directory.join("log"));
    let running = Running::start(
        command.env("PROGLOG_NATS_URL", format!("127.0.0.1:{NATS}")),
        PROGLOG,
    )?;
    ask(PROGLOG, "GET /healthz")?;
    Ok(running)
}

pub fn redis(directory: &Path) -> Result<Running> {
    let mut command = Command::new("redis-server");
    command.args(["--bind", "127.0.0.1", "--port", &REDIS.to_string()]);
    command.args([
        "--appendonly",
        "yes",
        "--appendfsync",
        "always",
        "--save",
        "",
        "--dir",
    ]);
    Running::start(command.arg(directory), REDIS)
}

/// Starts this many nodes, which sync each write.
pub fn nats(directory: &Path, nodes: u16) -> Result<Vec<Running>> {
    let program = env::var_os("NATS_SERVER").unwrap_or("target/nats/bin/nats-server".into());
    let routes: Vec<_> = (0..nodes)
        .map(|it| format!("nats://127.0.0.1:{}", ROUTE + it))
        .collect();
    let mut running = Vec::new();
    for node in 0..nodes {
        let [port, monitor, route] = [NATS, MONITOR, ROUTE].map(|first| first + node);
        let store = directory.join(format!("n{node}"));
        let mut config = format!(
            "server_name: n{node}\nlisten: 127.0.0.1:{port}\nhttp: 127.0.0.1:{monitor}\n\
             jetstream {{ store_dir: {store:?}, sync_interval: always }}\n"
        );
        if nodes > 1 {
            config += &format!(
                "cluster {{ name: bench, listen: 127.0.0.1:{route}, routes: {routes:?} }}"
            );
        }
        let file = store.with_extension("conf");
        fs::write(&file, config)?;
        running.push(Running::start(
            Command::new(&program).arg("-c").arg(file),
            port,
        )?);
    }
    for port in MONITOR..MONITOR + nodes {
        wait_for(port, || ask(port, "GET /healthz").is_ok())?;
    }
    Ok(running)
}

/// Sends a request without a body, such as `GET /healthz`, which must succeed.
pub fn ask(port: u16, request: &str) -> Result<()> {
    let mut socket = TcpStream::connect(("127.0.0.1", port))?;
    socket.write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    socket.read_to_string(&mut answer)?;
    anyhow::ensure!(answer.starts_with("HTTP/1.0 2"), "{request}: {answer}");
    Ok(())
}

fn wait_for(port: u16, is_ready: impl Fn() -> bool) -> Result<()> {
    for _ in 0..600 {
        if is_ready() {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(50));
    }
    bail!("the server on port {port} is not ready")
}
