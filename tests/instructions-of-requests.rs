//! Counts the instructions and system calls that a server spends on a request, for `.ci/instructions`.
//!
//! `requests PROGRAM DIRECTORY [SCENARIO…]` runs `PROGRAM serve` under callgrind, and prints a line for each scenario:
//! its name, its instructions and its system calls. Under callgrind, reading the clock is a system call too.
//! The profiles stay in `DIRECTORY`, for `callgrind_annotate`.

use std::{
    env,
    error::Error,
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;
type Connection = BufReader<TcpStream>;

/// The number of messages in a batch, and in the stream that is read.
const MESSAGES: usize = 100;

/// Each of `clients` sends a request, and then each reads its answer. This is repeated `rounds` times.
struct Scenario<'a> {
    name: &'a str,
    clients: usize,
    rounds: usize,
    method: &'a str,
    body: &'a str,
}

fn main() -> Result<()> {
    let [program, directory, chosen @ ..] = &Vec::from_iter(env::args().skip(1))[..] else {
        return Err("usage: requests PROGRAM DIRECTORY [SCENARIO…]".into());
    };
    let message = format!(r#"{{"text":"{}"}}"#, "x".repeat(245));
    let batch = format!("[{}]", [&*message; MESSAGES].join(","));
    let scenarios = [
        ("http_append", 1, 500, "POST", &*message),
        ("http_append_64", 64, 50, "POST", &message),
        ("http_batch", 1, 100, "POST", &batch),
        ("http_read", 1, 100, "GET", ""),
    ];
    let server = Server::start(program, directory.as_ref())?;
    for (name, clients, rounds, method, body) in scenarios {
        if !chosen.is_empty() && !chosen.iter().any(|it| it == name) {
            continue;
        }
        let scenario = Scenario {
            name,
            clients,
            rounds,
            method,
            body,
        };
        ask(&mut [server.connect()?], &request("PUT", name, &batch), 1)?;
        let [instructions, calls] = server.count(&scenario)?;
        println!("{name} {instructions:.0} {calls:.1}");
    }
    Ok(())
}

/// A server under callgrind, killed on drop.
struct Server<'a> {
    process: Child,
    address: SocketAddr,
    directory: &'a Path,
}

impl<'a> Server<'a> {
    fn start(program: &str, directory: &'a Path) -> Result<Self> {
        let mut process = Command::new("valgrind")
            .args(["--tool=callgrind", "--fair-sched=yes"])
            .args(["--instr-atstart=no", "--collect-systime=yes"])
            .arg(format!("--log-file={}/valgrind", directory.display()))
            .arg(format!("--callgrind-out-file={}/dump", directory.display()))
            .arg(vgdb_prefix(directory))
            .args([program, "serve", "--listen=127.0.0.1:0", "--disk-reserve=0"])
            .arg("--dir")
            .arg(directory.join("data"))
            .stdout(Stdio::piped())
            .spawn()?;
        let mut line = String::new();
        BufReader::new(process.stdout.as_mut().ok_or("no output")?).read_line(&mut line)?;
        let address = line.split(' ').find_map(|it| it.strip_prefix("http://"));
        let server = Self {
            address: address.ok_or("the server did not start")?.parse()?,
            process,
            directory,
        };
        server.control("instrumentation on")?;
        Ok(server)
    }

    fn connect(&self) -> io::Result<Connection> {
        let stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(Duration::from_secs(300)))?;
        Ok(BufReader::new(stream))
    }

    /// Returns the instructions and the system calls of one request.
    fn count(&self, scenario: &Scenario<'_>) -> Result<[f64; 2]> {
        let connections = (0..scenario.clients).map(|_| self.connect());
        let mut connections = connections.collect::<io::Result<Vec<_>>>()?;
        let request = request(scenario.method, scenario.name, scenario.body);
        ask(&mut connections, &request, scenario.rounds / 5)?;
        // Take the least of several counts: on a busy machine, timers and switches between threads add to them.
        let mut least = [f64::MAX; 2];
        for _ in 0..3 {
            self.control("zero")?;
            ask(&mut connections, &request, scenario.rounds)?;
            self.control("dump")?;
            let [instructions, calls] = self.read_profile(scenario)?;
            least = [least[0].min(instructions), least[1].min(calls)];
        }
        Ok(least)
    }

    fn read_profile(&self, scenario: &Scenario<'_>) -> Result<[f64; 2]> {
        let is_dump = |it: &fs::DirEntry| it.file_name().to_string_lossy().starts_with("dump.");
        let dump = fs::read_dir(self.directory)?.flatten().find(is_dump);
        let profile = self.directory.join(scenario.name);
        fs::rename(dump.ok_or("callgrind wrote no profile")?.path(), &profile)?;
        let text = fs::read_to_string(profile)?;
        let totals = text.lines().find_map(|it| it.strip_prefix("totals: "));
        let mut totals = totals.ok_or("the profile has no totals")?.split(' ');
        let mut next = || -> Result<f64> {
            let total: f64 = totals.next().ok_or("a total is missing")?.parse()?;
            Ok(total / (scenario.rounds * scenario.clients) as f64)
        };
        Ok([next()?, next()?])
    }

    fn control(&self, command: &str) -> Result<()> {
        let output = Command::new("vgdb")
            .arg(vgdb_prefix(self.directory))
            .arg(format!("--pid={}", self.process.id()))
            .arg("--cmd-time-out=300")
            .args(command.split(' '))
            .output()?;
        match output.status.success() {
            true => Ok(()),
            false => Err(format!("vgdb {command}: {output:?}").into()),
        }
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn vgdb_prefix(directory: &Path) -> String {
    format!("--vgdb-prefix={}/vgdb", directory.display())
}

fn request(method: &str, stream: &str, body: &str) -> String {
    format!(
        "{method} /v1/stream/{stream} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn ask(connections: &mut [Connection], request: &str, rounds: usize) -> Result<()> {
    for _ in 0..rounds {
        for connection in &mut *connections {
            connection.get_mut().write_all(request.as_bytes())?;
        }
        connections.iter_mut().try_for_each(read_answer)?;
    }
    Ok(())
}

/// Reads an answer, which must be a success.
fn read_answer(connection: &mut Connection) -> Result<()> {
    let (mut line, mut body_bytes) = (String::new(), 0);
    connection.read_line(&mut line)?;
    if !line.starts_with("HTTP/1.1 20") {
        return Err(line.into());
    }
    while line.len() > "\r\n".len() {
        line.clear();
        connection.read_line(&mut line)?;
        if let Some(length) = line.strip_prefix("content-length: ") {
            body_bytes = length.trim_end().parse()?;
        }
    }
    io::copy(&mut connection.take(body_bytes), &mut io::sink())?;
    Ok(())
}
