//! Starts the servers that are measured, on 127.0.0.1, and observes them.

use std::{
    env,
    fs::{self, File},
    net::{TcpListener, TcpStream},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};
use tokio::time::sleep;

use crate::{
    arguments::Arguments,
    backend::{self, Rule},
    jwt,
    postgres::Postgres,
    rows::Row,
    wire::Connection,
};

/// How many consecutive ports a subject may use.
pub const PORTS: usize = 10;
/// The time between two requests for a server's metrics.
pub const POLL: Duration = Duration::from_millis(50);
pub const CHECKPOINTS: &str = "proglog_checkpoints_total";
pub const JOURNAL_BYTES: &str = "proglog_journal_bytes";
/// The `--memory-max` of servers on PostgreSQL.
pub const MEMORY_MIB_MAX: f64 = 256.0;

/// A server configuration to measure.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Wasm,
    Native,
    /// The wasm engine of the program that `--against` names.
    Other,
    /// proglog on the nats engine, with this many replicas.
    OnNats(u16),
    /// This many servers with `--join`, sharing one NATS node.
    Joined(u16),
    /// This many servers on one PostgreSQL.
    OnPostgres(u16),
    /// The crate `durable-streams`.
    Peer,
    Redis,
    /// JetStream used directly, without proglog, with this many replicas.
    Nats(u16),
    /// PostgreSQL used directly, without proglog.
    Postgres,
}

impl Subject {
    pub fn name(self) -> &'static str {
        match self {
            Self::Wasm => "wasm",
            Self::Native => "native",
            Self::Other => "other",
            Self::OnNats(1) => "on-NATS",
            Self::OnNats(_) => "on-NATS-3",
            Self::Joined(1) => "join-1",
            Self::Joined(_) => "join-3",
            Self::OnPostgres(1) => "on-Postgres",
            Self::OnPostgres(_) => "on-Postgres-3",
            Self::Postgres => "Postgres",
            Self::Peer => "peer",
            Self::Redis => "Redis",
            Self::Nats(1) => "NATS",
            Self::Nats(_) => "NATS-3",
        }
    }

    pub fn is_proglog(self) -> bool {
        !matches!(
            self,
            Self::Peer | Self::Redis | Self::Nats(_) | Self::Postgres
        )
    }

    pub fn servers(self) -> usize {
        match self {
            Self::Joined(servers) | Self::OnPostgres(servers) => servers.into(),
            _ => 1,
        }
    }
}

/// A subject's processes and files. Dropping it kills the processes and removes the files.
pub struct Server {
    pub subject: Subject,
    pub port: u16,
    program: PathBuf,
    descriptors_max: Option<u32>,
    has_jwts: bool,
    rule: Rule,
    backend: Option<Process>,
    has_cache: bool,
    /// The running servers. Empty after a stop, and if the subject is NATS or PostgreSQL without proglog.
    processes: Vec<Process>,
    pub nodes: Vec<Process>,
    /// PostgreSQL's primary, and then its standby.
    pub databases: Vec<Postgres>,
    directory: Directory,
}

impl Server {
    /// Starts a subject in an empty directory.
    pub async fn start(
        arguments: &Arguments,
        subject: Subject,
        row: &Row,
        port: u16,
    ) -> Result<Self> {
        let mut server = Self {
            subject,
            port,
            program: match subject {
                Subject::Peer => arguments.peer.clone(),
                Subject::Redis => "redis-server".into(),
                Subject::Other => arguments.against.clone().context("--against is missing")?,
                _ => arguments.proglog.clone(),
            },
            descriptors_max: row.descriptors_max,
            has_jwts: row.has_jwts,
            rule: row.rule,
            backend: None,
            has_cache: row.has_cache,
            processes: Vec::new(),
            nodes: Vec::new(),
            databases: Vec::new(),
            directory: Directory::create(arguments.directory.join(format!("bench-server-{port}")))?,
        };
        match subject {
            Subject::OnNats(nodes) | Subject::Nats(nodes) => server.start_nats(nodes).await?,
            Subject::Joined(_) => server.start_nats(1).await?,
            Subject::OnPostgres(_) | Subject::Postgres => server.start_postgres()?,
            _ => {}
        }
        while !matches!(subject, Subject::Nats(_) | Subject::Postgres)
            && server.processes.len() < subject.servers()
        {
            server.start_process().await?;
        }
        Ok(server)
    }

    /// Starts the server on its existing data, and waits until it listens.
    pub async fn start_process(&mut self) -> Result<()> {
        let port = self.port_of(self.processes.len());
        let mut command = Command::new(&self.program);
        if let Some(limit) = self.descriptors_max {
            command = Command::new("sh");
            let script = format!("ulimit -n {limit} && exec \"$0\" \"$@\"");
            command.args(["-c", &script]).arg(&self.program);
        }
        let serve = format!("serve --listen 127.0.0.1:{port} --engine");
        let words = match self.subject {
            Subject::Peer => {
                format!("--host 127.0.0.1 --port {port} --durability wal --wal-shards 1 --data-dir")
            }
            Subject::Redis => format!(
                "--bind 127.0.0.1 --port {port} --appendonly yes --appendfsync always --dir"
            ),
            Subject::Wasm | Subject::Other => format!("{serve} wasm --dir"),
            Subject::Native => format!("{serve} native --dir"),
            Subject::OnNats(_) | Subject::Nats(_) => {
                format!("{serve} nats --nats-assume-synced --dir")
            }
            Subject::Joined(_) => format!("{serve} nats --join --nats-assume-synced --dir"),
            Subject::OnPostgres(_) | Subject::Postgres => {
                format!("{serve} postgres --memory-max {MEMORY_MIB_MAX}M --dir")
            }
        };
        fs::create_dir_all(self.data())?;
        command.args(words.split(' ')).arg(self.data());
        match (self.subject, self.descriptors_max) {
            (Subject::Redis, _) => command.args(["--save", ""]),
            (Subject::OnNats(_) | Subject::Joined(_), _) => command.env(
                "PROGLOG_NATS_URL",
                format!("127.0.0.1:{}", self.nats_port()),
            ),
            (Subject::OnPostgres(_), _) => {
                command.env("PROGLOG_POSTGRES_URL", self.postgres_url()?)
            }
            (Subject::Wasm | Subject::Native | Subject::Other, Some(limit)) => {
                command.args(["--descriptors-max", &limit.to_string()])
            }
            _ => &mut command,
        };
        if !self.has_cache {
            command.env("PROGLOG_NATS_CACHE_BYTES", "0");
        }
        if self.has_jwts {
            let file = self.directory.0.join("secret");
            fs::write(&file, jwt::SECRET)?;
            command.args(jwt::OPTIONS.split(' '));
            command.arg("--jwt-secret-file").arg(file);
        }
        match self.rule {
            Rule::None => {}
            Rule::Authors => drop(command.args(["--authors", "*"])),
            Rule::Checks => self.start_backend("*", "check", &mut command).await?,
            Rule::Hanging => self.start_backend("hanging", "hang", &mut command).await?,
        }
        let process = Process::start(&mut command, port, &self.directory.0);
        self.processes.push(process.await?);
        Ok(())
    }

    /// Starts the backend, and adds options to `server` that make the backend check streams matching `pattern`.
    async fn start_backend(
        &mut self,
        pattern: &str,
        path: &str,
        server: &mut Command,
    ) -> Result<()> {
        let (port, file) = (self.backend_port(), self.directory.0.join("check.secret"));
        self.backend =
            Some(Process::start(&mut backend::command(port), port, &self.directory.0).await?);
        fs::write(&file, backend::secret())?;
        server.arg(format!("--check={pattern}=http://127.0.0.1:{port}/{path}"));
        server.arg("--check-secret-file").arg(file);
        Ok(())
    }

    /// Reuses the NATS port, because no row has both a backend and NATS.
    pub fn backend_port(&self) -> u16 {
        self.nats_port()
    }

    /// Returns a server's port; `server` wraps around. Extra joined servers borrow the ports of unused NATS nodes.
    pub fn port_of(&self, server: usize) -> u16 {
        self.port + [0, 8, 9][server % self.subject.servers()]
    }

    /// Opens an HTTP connection, with the JWT of `user` if one is needed. `user` also selects the server.
    pub async fn connect(&self, user: usize) -> Result<Connection> {
        let mut connection = Connection::open(self.port_of(user)).await?;
        if self.has_jwts {
            connection.send_token(&jwt::of_user(user));
        }
        Ok(connection)
    }

    /// Starts nodes that sync each write. Each has three ports: for clients, for monitoring, and between nodes.
    async fn start_nats(&mut self, nodes: u16) -> Result<()> {
        let program = env::var_os("NATS_SERVER").unwrap_or("target/nats/bin/nats-server".into());
        let ports: Vec<_> = (0..nodes)
            .map(|node| [0, 1, 2].map(|it| self.nats_port() + 3 * node + it))
            .collect();
        let routes: Vec<_> = ports
            .iter()
            .map(|[.., route]| format!("nats://127.0.0.1:{route}"))
            .collect();
        for &[port, monitor, route] in &ports {
            let store = self.directory.0.join(format!("n{port}"));
            let mut config = format!(
                "server_name: n{port}\nlisten: 127.0.0.1:{port}\nhttp: 127.0.0.1:{monitor}\n\
                 jetstream {{ store_dir: {store:?}, sync_interval: always }}\n"
            );
            if nodes > 1 {
                config += &format!(
                    "cluster {{ name: bench, listen: 127.0.0.1:{route}, routes: {routes:?} }}"
                );
            }
            let file = store.with_extension("conf");
            fs::write(&file, config)?;
            let mut command = Command::new(&program);
            let node = Process::start(command.arg("-c").arg(file), port, &self.directory.0);
            self.nodes.push(node.await?);
        }
        for [_, monitor, _] in ports {
            let ask = async || {
                Connection::open(monitor)
                    .await?
                    .ask("GET /healthz", None)
                    .await
            };
            while ask().await.is_err() {
                sleep(POLL).await;
            }
        }
        Ok(())
    }

    pub fn nats_port(&self) -> u16 {
        self.port + 1
    }

    /// Starts the primary, or a standby if the primary runs.
    fn start_postgres(&mut self) -> Result<()> {
        let database = Postgres::start(&self.directory.0, self.databases.first())?;
        self.databases.push(database);
        Ok(())
    }

    /// Starts a standby, and restarts the server with both hosts in its URL.
    pub async fn add_standby(&mut self) -> Result<()> {
        self.kill();
        self.start_postgres()?;
        self.start_process().await
    }

    pub fn primary(&self) -> Result<&Postgres> {
        self.databases
            .first()
            .context("the subject has no PostgreSQL")
    }

    fn postgres_url(&self) -> Result<String> {
        let url = &self.primary()?.url;
        let (Some(standby), Some((primary, database))) =
            (self.databases.get(1), url.rsplit_once('/'))
        else {
            return Ok(url.clone());
        };
        Ok(format!(
            "{primary},127.0.0.1:{}/{database}",
            standby.port()?
        ))
    }

    pub fn data(&self) -> PathBuf {
        self.directory.0.join("data")
    }

    pub fn process(&self) -> Result<&Process> {
        self.processes.first().context("the server is not running")
    }

    /// Returns the processor time that all of the subject's processes have used.
    pub fn processor_seconds(&self) -> Result<f64> {
        let servers = self.processes.iter().map(|it| processor_seconds(it.0.id()));
        servers.chain([self.node_seconds()]).sum()
    }

    /// Returns the processor time used by NATS or PostgreSQL, excluding proglog.
    pub fn node_seconds(&self) -> Result<f64> {
        let nodes = self.nodes.iter().map(|it| Ok(it.0.id()));
        let ids = nodes.chain(self.databases.iter().map(Postgres::postmaster));
        ids.map(|id| processor_seconds(id?)).sum()
    }

    /// Returns a metric of proglog, or `None` if the subject lacks it.
    pub async fn metric(&self, name: &str) -> Result<Option<f64>> {
        if !self.subject.is_proglog() {
            return Ok(None);
        }
        let mut http = self.connect(0).await?;
        http.begin("GET /metrics", None).await?;
        let text = http.text().await?;
        let mut lines = text.lines();
        Ok(lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()))
    }

    /// Waits until the server has moved all records from the journal to the streams' segments.
    pub async fn empty_journal(&self) -> Result<()> {
        while self.metric(JOURNAL_BYTES).await?.is_some_and(|it| it > 0.0) {
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Syncs the whole file system that the server's directory is on.
    pub fn sync_disk(&self) -> Result<()> {
        run(Command::new("sync").arg("-f").arg(&self.directory.0))
    }

    pub fn suspend(&self) -> Result<()> {
        (self.processes.iter().chain(&self.nodes)).try_for_each(|it| it.signal(Signal::STOP))
    }

    pub fn resume(&self) -> Result<()> {
        (self.processes.iter().chain(&self.nodes)).try_for_each(|it| it.signal(Signal::CONT))
    }

    /// Sends `SIGKILL`, and waits for the servers to exit.
    pub fn kill(&mut self) {
        self.processes.clear();
    }

    /// Sends `SIGTERM`, and waits for the server to exit.
    pub async fn stop(&mut self) -> Result<()> {
        let mut process = self.processes.pop().context("the server is not running")?;
        process.signal(Signal::TERM)?;
        while process.0.try_wait()?.is_none() {
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Returns the last lines that the subject's processes have printed.
    pub fn last_output(&self) -> String {
        last_output(&self.directory.0)
    }
}

/// A child process, killed on drop.
pub struct Process(Child);

impl Process {
    async fn start(command: &mut Command, port: u16, directory: &Path) -> Result<Self> {
        // Check that the port is free, so that the load cannot reach another program.
        TcpListener::bind(("127.0.0.1", port))
            .with_context(|| format!("port {port} is in use: choose another with --port"))?;
        let output = File::options()
            .create(true)
            .append(true)
            .open(directory.join("output"))?;
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);
        // A suspended server would otherwise outlive an interrupted benchmark, and keep its port.
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
        let mut process = Self(command.spawn().with_context(|| format!("{command:?}"))?);
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            if let Some(status) = process.0.try_wait()? {
                bail!("{command:?}: {status}\n{}", last_output(directory));
            }
            sleep(Duration::from_millis(2)).await;
        }
        Ok(process)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.0), signal)?)
    }

    /// Returns the resident memory.
    pub fn memory_kib(&self) -> Result<f64> {
        self.status("VmRSS:")
    }

    /// Returns the peak resident memory.
    pub fn memory_kib_max(&self) -> Result<f64> {
        self.status("VmHWM:")
    }

    fn status(&self, key: &str) -> Result<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.id()))?;
        let mut words = status.split_whitespace().skip_while(|it| *it != key);
        Ok(words.nth(1).context("the process has ended")?.parse()?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A directory, removed on drop.
struct Directory(PathBuf);

impl Directory {
    fn create(path: PathBuf) -> Result<Self> {
        // Remove any directory left by an interrupted run.
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path)?;
        Ok(Self(path))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Returns the processor time that a process and its children have used.
fn processor_seconds(id: u32) -> Result<f64> {
    let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children"))?;
    // Add up the running children. Those that have exited are included in `cutime` and `cstime` below.
    let running = children
        .split(' ')
        .filter_map(|it| processor_seconds(it.parse().ok()?).ok());
    let running_seconds: f64 = running.sum();
    let stat = fs::read_to_string(format!("/proc/{id}/stat"))?;
    let (_, fields) = stat.rsplit_once(") ").context("no name in stat")?;
    // The fields `utime`, `stime`, `cutime` and `cstime` of proc_pid_stat(5), in hundredths of a second.
    let ticks = fields.split(' ').skip(11).take(4).map(str::parse::<f64>);
    Ok(running_seconds + ticks.sum::<Result<f64, _>>()? / 100.0)
}

fn last_output(directory: &Path) -> String {
    let text = fs::read_to_string(directory.join("output")).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(5)..].join("\n")
}

fn run(command: &mut Command) -> Result<()> {
    ensure!(command.status()?.success(), "{command:?} failed");
    Ok(())
}
