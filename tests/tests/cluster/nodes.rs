//! Starts NATS servers.

use std::{
    env, fs,
    io::{BufRead, BufReader, Write},
    mem,
    net::{TcpListener, TcpStream, UdpSocket},
    ops::Range,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::Mutex,
    thread,
    time::Duration,
};

use proglog_harness::wait_until;
use proglog_nats::{NatsCluster, NatsOptions};
use proglog_server::Home;
use proglog_tests::program::proglog;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::{TempDir, tempdir};

const INSTALLED: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../target/nats/bin/nats-server"
);
pub(crate) const SYNCED: &str = "jetstream { store_dir: store, sync_interval: always }";

/// One server, or a cluster. Dropping it kills the servers.
pub(crate) struct Nodes(pub(crate) Vec<Node>);

pub(crate) struct Node {
    directory: TempDir,
    pub(crate) port: u16,
    monitor: String,
    process: Option<Child>,
}

impl Nodes {
    pub(crate) fn start(count: usize, settings: &str) -> Self {
        Self::start_routed(count, settings, |_, ports| {
            let routes = ports.iter().map(|it| format!("nats://127.0.0.1:{it}"));
            format!("routes: {:?}", Vec::from_iter(routes))
        })
    }

    /// Starts `count` nodes. `routes` takes a node's index and all cluster ports, and returns its `cluster` settings.
    pub(crate) fn start_routed(
        count: usize,
        settings: &str,
        mut routes: impl FnMut(usize, &[u16]) -> String,
    ) -> Self {
        let ports: Vec<_> = (0..count).map(|_| free_port()).collect();
        let start = |(number, route)| {
            let (directory, port, monitor) = (tempdir().unwrap(), free_port(), free_port());
            let mut config = format!(
                "server_name: n{number}\nlisten: 127.0.0.1:{port}\nhttp: 127.0.0.1:{monitor}\n{settings}\n"
            );
            if count > 1 {
                let routes = routes(number, &ports);
                config += &format!("cluster {{ name: test, listen: 127.0.0.1:{route}, {routes} }}");
            }
            fs::write(directory.path().join("nats.conf"), config).unwrap();
            let monitor = format!("http://127.0.0.1:{monitor}");
            let mut node = Node {
                directory,
                port,
                monitor,
                process: None,
            };
            node.start();
            node
        };
        let nodes = Self(ports.iter().enumerate().map(start).collect());
        nodes.wait_until_healthy();
        nodes
    }

    pub(crate) fn wait_until_healthy(&self) {
        wait_until("all nodes are healthy", || {
            self.0
                .iter()
                .all(|node| node.ask("healthz")["status"] == "ok")
        });
    }

    pub(crate) fn url(&self) -> String {
        let urls = self
            .0
            .iter()
            .map(|it| format!("nats://127.0.0.1:{}", it.port));
        urls.collect::<Vec<_>>().join(",")
    }

    pub(crate) fn options(&self) -> NatsOptions {
        let mut options = NatsOptions::default();
        options.monitors = self.0.iter().map(|it| it.monitor.clone()).collect();
        options
    }

    /// Returns the `Home` of the log `name`, on a new connection.
    pub(crate) fn home(&self, name: &str) -> Home {
        Home::nats(
            &NatsCluster::connect(&self.url(), self.options()).unwrap(),
            name,
        )
        .unwrap()
    }

    /// Returns a `proglog` command with `words` as its arguments, and the nodes' URLs in its environment.
    pub(crate) fn proglog(&self, words: &str) -> Command {
        let mut command = proglog();
        command.args(words.split_whitespace());
        command.env("PROGLOG_NATS_URL", self.url());
        command.env("PROGLOG_NATS_MONITOR", self.options().monitors.join(","));
        command
    }

    /// Sends a request as another client of NATS would. Returns null if no answer comes.
    pub(crate) fn request(&self, subject: &str, headers: &str, body: &[u8]) -> Value {
        let mut socket = TcpStream::connect(("127.0.0.1", self.0[0].port)).unwrap();
        // A cluster drops requests during an election. A single node always responds, but only after its sync.
        let seconds = if self.0.len() == 1 { 60 } else { 5 };
        socket
            .set_read_timeout(Some(Duration::from_secs(seconds)))
            .unwrap();
        let headers = format!("NATS/1.0\r\n{headers}\r\n");
        let (head, all, inbox) = (headers.len(), headers.len() + body.len(), fastrand::u64(..));
        let start = format!(
            "CONNECT {{\"headers\":true}}\r\nSUB {inbox} 1\r\nHPUB {subject} {inbox} {head} {all}\r\n{headers}"
        );
        socket
            .write_all(&[start.as_bytes(), body, b"\r\n"].concat())
            .unwrap();
        let mut lines = BufReader::new(socket).lines().map_while(Result::ok);
        lines
            .find_map(|line| serde_json::from_str(&line).ok())
            .unwrap_or_default()
    }

    /// Calls the JetStream API on the stream that stores `log`. Pass `files.NAME` for a server's metadata files.
    pub(crate) fn api(&self, call: &str, log: &str, body: &Value) -> Value {
        let kind = if log.starts_with("files.") {
            ""
        } else {
            "log."
        };
        let subject = json!({"subject": format!("proglog.{kind}{log}.>")}).to_string();
        let names = self.request("$JS.API.STREAM.NAMES", "", subject.as_bytes());
        let name = names["streams"][0].as_str().unwrap_or("unknown");
        self.request(
            &format!("$JS.API.STREAM.{call}.{name}"),
            "",
            body.to_string().as_bytes(),
        )
    }

    /// Returns the number of the node that leads a log.
    pub(crate) fn leader(&self, log: &str) -> usize {
        let mut leader = None;
        wait_until("the log has a leader", || {
            let status = self.api("INFO", log, &json!({}));
            leader = status["cluster"]["leader"]
                .as_str()
                .map(|it| it[1..].parse().unwrap());
            leader.is_some()
        });
        leader.unwrap()
    }

    pub(crate) fn make_leader(&self, log: &str, node: usize) {
        wait_until("the node leads", || {
            if self.leader(log) != node {
                let wanted = json!({"placement": {"preferred": format!("n{node}")}});
                self.api("LEADER.STEPDOWN", log, &wanted);
            }
            self.leader(log) == node
        });
    }
}

impl Node {
    pub(crate) fn start(&mut self) {
        let mut command = Command::new(env::var_os("NATS_SERVER").unwrap_or(INSTALLED.into()));
        command
            .args(["-c", "nats.conf", "-l", "nats.log"])
            .current_dir(&self.directory);
        let started = command.stdin(Stdio::null()).spawn();
        self.process = Some(started.expect("nats-server is missing: run `.ci/setup nats`"));
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Shuts the node down gracefully.
    pub(crate) fn stop(&mut self) {
        self.signal(Signal::TERM);
        self.process.take().unwrap().wait().unwrap();
    }

    pub(crate) fn signal(&self, number: Signal) {
        signal(self.process.as_ref().unwrap().id(), number);
    }

    pub(crate) fn store(&self) -> PathBuf {
        self.directory.path().join("store")
    }

    /// Returns whether the node serves direct reads of any stream. Followers start serving later than the leader.
    pub(crate) fn answers_reads(&self) -> bool {
        let subscriptions = self.ask("subsz?subs=1&limit=100000").to_string();
        subscriptions.contains("$JS.API.DIRECT.GET.proglog")
    }

    fn ask(&self, path: &str) -> Value {
        let answer = ureq::get(format!("{}/{path}", self.monitor)).call();
        let body = answer.and_then(|it| it.into_body().read_to_vec());
        serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            let log =
                fs::read_to_string(self.directory.path().join("nats.log")).unwrap_or_default();
            let last = log.lines().skip(log.lines().count().saturating_sub(15));
            last.for_each(|line| println!("{line}"));
        }
    }
}

pub(crate) fn signal(process: u32, number: Signal) {
    kill_process(Pid::from_raw(process.try_into().unwrap()).unwrap(), number).unwrap();
}

/// Returns a port that nobody takes while its server is down. It lies below Linux's ephemeral range, which clients use,
/// and in a block that this process has reserved by binding the block's first port for UDP.
pub(crate) fn free_port() -> u16 {
    const BLOCK: u16 = 100;
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().unwrap();
    loop {
        if let Some(port) = unused.find(|&port| TcpListener::bind(("127.0.0.1", port)).is_ok()) {
            return port;
        }
        let mut blocks = (20_000..32_000).step_by(BLOCK.into());
        let reserve = |first| Some((first, UdpSocket::bind(("127.0.0.1", first)).ok()?));
        let (first, reservation) = blocks.find_map(reserve).expect("no free block of ports");
        mem::forget(reservation);
        *unused = first..first + BLOCK;
    }
}
