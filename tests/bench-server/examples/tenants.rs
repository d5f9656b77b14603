//! Measures one tenant's appends and reads: alone, and beside another tenant that uses up every limit. Linux only.
//!
//! Arguments: the program, `user` or `token` for the kind of both tenants, and any further options of `proglog serve`.
//! Fails if the greedy tenant more than triples a p99 latency, or if the server exceeds its memory budget.

use std::{
    env, fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpStream,
    path::PathBuf,
    process::{self, Child, Command, Stdio},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};

const SECRET: &str = "a secret for this measurement and nothing else";
/// The JWTs of the users `greedy` and `modest`, signed with [`SECRET`].
const JWTS: [&str; 2] = [
    "eyJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJpIiwiYXVkIjoiYSIsInN1YiI6ImdyZWVkeSIsImV4cCI6NDEwMjQ0NDgwMH0.AjgPpTS1kZ027qCopZShYfJ-aOg01UZUqU51LCv_vvQ",
    "eyJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJpIiwiYXVkIjoiYSIsInN1YiI6Im1vZGVzdCIsImV4cCI6NDEwMjQ0NDgwMH0.xCMGUz6vhdxWy7fmKaM6s-VFulgH8oRFInP5XoiMHIU",
];
/// Lower values for the limits whose defaults would take too long to reach.
const LIMITS: [(&str, &str); 3] = [("streams", "1000"), ("forks", "50"), ("bytes", "128M")];
const BUDGET_MIB: u64 = 1024;
const PHASE: Duration = Duration::from_secs(5);
/// The interval between the modest tenant's rounds of one append and one read. Every tenth round adds a large read.
const PACE: Duration = Duration::from_millis(4);
const LARGE_BYTES: usize = 1_000_000;
const KINDS: [&str; 3] = ["append of 256 bytes", "read of it", "read of 1 MB"];
const FLOODS: usize = 16;

/// The server and its directory. Dropping this stops the server and removes the directory.
struct Server(Child, PathBuf);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait(), fs::remove_dir_all(&self.1));
    }
}

struct Tenant {
    address: String,
    token: String,
}

/// A tenant, its socket, and whether the server has sent `Connection: close`.
struct Connection<'a>(&'a Tenant, BufReader<TcpStream>, bool);

impl Tenant {
    fn connect(&self) -> io::Result<Connection<'_>> {
        let socket = TcpStream::connect(&self.address)?;
        socket.set_nodelay(true)?;
        Ok(Connection(self, BufReader::new(socket), false))
    }
}

impl Connection<'_> {
    /// Sends a request whose body lacks its last `missing` bytes.
    fn send(
        &mut self,
        request: &str,
        headers: &str,
        body: &[u8],
        missing: usize,
    ) -> io::Result<()> {
        let (token, bytes) = (&self.0.token, body.len() + missing);
        let head = format!(
            "{request} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\nContent-Type: text/plain\r\n\
             Content-Length: {bytes}\r\n{headers}\r\n"
        );
        self.1
            .get_mut()
            .write_all(&[head.as_bytes(), body].concat())
    }

    /// Reads a response and returns its status. Leaves the body of an event stream unread.
    fn status(&mut self) -> Result<u16> {
        let mut lines = (&mut self.1).lines();
        let status = lines.next().context("no answer")??[9..12].parse()?;
        let mut bytes = 0;
        for line in lines.map_while(Result::ok).take_while(|it| !it.is_empty()) {
            self.2 |= line == "connection: close";
            bytes = line
                .strip_prefix("content-length: ")
                .map_or(Ok(bytes), str::parse)?;
        }
        io::copy(&mut (&mut self.1).take(bytes), &mut io::sink())?;
        Ok(status)
    }

    fn ask(&mut self, request: &str, headers: &str, body: &[u8]) -> Result<u16> {
        self.send(request, headers, body, 0)?;
        self.status()
    }

    /// Repeats a request until status 507, and returns how many succeeded.
    fn fill(
        &mut self,
        request: impl Fn(usize) -> String,
        headers: &str,
        body: &[u8],
    ) -> Result<usize> {
        let mut count = 0;
        loop {
            match self.ask(&request(count), headers, body)? {
                200..300 => count += 1,
                429 => thread::sleep(Duration::from_millis(20)),
                507 => return Ok(count),
                status => bail!("{}: {status}", request(count)),
            }
        }
    }
}

fn main() -> Result<()> {
    let arguments = Vec::from_iter(env::args().skip(1));
    let [program, kind, options @ ..] = &*arguments else {
        bail!("give the program, and `user` or `token`");
    };
    let (server, [greedy, modest]) = start(program, kind, options)?;
    let mut own = modest.connect()?;
    ensure!(own.ask("PUT /v1/stream/small", "", b"")? == 201);
    ensure!(own.ask("PUT /v1/stream/large", "", &[b'x'; LARGE_BYTES])? == 201);
    ensure!(own.ask("POST /v1/records", "", &b"\"eA==\"\n".repeat(100_000))? == 200);
    store(&greedy)?;
    // Let the journal write the new streams to their files.
    thread::sleep(PHASE);
    let alone = measure(&mut own)?;
    let (is_over, answers) = (&AtomicBool::new(false), &[0; 2].map(AtomicUsize::new));
    let (holding, flooding) = thread::scope(|scope| {
        let measured = (|| {
            let mut floods = Vec::new();
            // Half of the flooders claim a connection while the tenant has quota left. The others keep reconnecting.
            for at in 0..FLOODS {
                floods.push(greedy.connect()?);
                if at % 2 == 0 {
                    floods[at].ask("HEAD /v1/stream/s0", "", b"")?;
                }
            }
            let held = hold(&greedy)?;
            let holding = measure(&mut own)?;
            for connection in floods {
                scope.spawn(move || flood(connection, is_over, answers));
            }
            let flooding = measure(&mut own)?;
            anyhow::Ok((holding, flooding, held))
        })();
        is_over.store(true, Relaxed);
        measured.map(|it| (it.0, it.1))
    })?;
    let [served, refused] = answers.each_ref().map(|it| it.load(Relaxed));
    println!("flood: {served} requests served, {refused} refused\n");
    println!("| p99 in ms | alone | beside the held limits | and the flood |\n|---|---|---|---|");
    let mut is_met = true;
    for (at, kind) in KINDS.iter().enumerate() {
        let [alone, holding, flooding] = [alone[at], holding[at], flooding[at]];
        println!("| {kind} | {alone:.2} | {holding:.2} | {flooding:.2} |");
        is_met &= holding.max(flooding) <= 3.0 * alone;
    }
    let status = fs::read_to_string(format!("/proc/{}/status", server.0.id()))?;
    let peak = status
        .lines()
        .find_map(|it| it.strip_prefix("VmHWM:")?.split_whitespace().next());
    let peak_mib = peak.context("no VmHWM")?.parse::<u64>()? >> 10;
    println!("\nthe server's memory: at most {peak_mib} MiB of {BUDGET_MIB}");
    ensure!(is_met && peak_mib <= BUDGET_MIB, "the goal was missed");
    Ok(())
}

fn start(program: &str, kind: &str, options: &[String]) -> Result<(Server, [Tenant; 2])> {
    let directory = env::temp_dir().join(format!("proglog-tenants-{}", process::id()));
    fs::create_dir(&directory)?;
    let (mut serve, file) = (Command::new(program), directory.join("tokens"));
    serve.args(["serve", "--listen", "127.0.0.1:0", "--dir"]);
    serve.arg(directory.join("data")).args(options);
    for (limit, value) in LIMITS {
        serve.arg(format!("--{kind}-{limit}-max={value}"));
    }
    let mut tokens = JWTS.map(str::to_owned);
    if kind == "user" {
        fs::write(&file, SECRET)?;
        serve.args([
            "--jwt-issuer=i",
            "--jwt-audience=a",
            "--jwt-admin=*",
            "--jwt-secret-file",
        ]);
    } else {
        for (token, name) in tokens.iter_mut().zip(["greedy", "modest"]) {
            let made = Command::new(program)
                .arg("token")
                .arg(&file)
                .args([name, "--admin=*"])
                .output()?;
            *token = String::from_utf8(made.stdout)?.trim().to_owned();
        }
        serve.arg("--tokens");
    }
    let mut server = Server(serve.arg(file).stdout(Stdio::piped()).spawn()?, directory);
    let mut line = String::new();
    BufReader::new(server.0.stdout.take().context("no output")?).read_line(&mut line)?;
    let address = line.split(' ').find_map(|it| it.strip_prefix("http://"));
    let address = address.context("the server did not start")?;
    let tenant = |token| Tenant {
        address: address.to_owned(),
        token,
    };
    Ok((server, tokens.map(tenant)))
}

/// Uses up the limits on what a tenant stores.
fn store(tenant: &Tenant) -> Result<()> {
    let mut own = tenant.connect()?;
    ensure!(own.ask("PUT /v1/stream/full", "", b"")? == 201);
    let forks = own.fill(
        |it| format!("PUT /v1/stream/f{it}"),
        "Stream-Forked-From: full\r\n",
        b"",
    )?;
    let streams = own.fill(|it| format!("PUT /v1/stream/s{it}"), "", b"")?;
    let readers = own.fill(
        |it| format!("PUT /v1/readers/r{it}/full"),
        "",
        b"{\"offset\":0}",
    )?;
    let megabytes = own.fill(
        |_| "POST /v1/stream/full".to_owned(),
        "",
        &[b'x'; LARGE_BYTES],
    )?;
    println!(
        "stored: {forks} forks, {streams} other streams, {readers} named readers, {megabytes} MB"
    );
    Ok(())
}

/// Exhausts a tenant's quotas of memory, live readers and connections. They stay exhausted while the returned
/// connections are open.
fn hold(tenant: &Tenant) -> Result<Vec<Connection<'_>>> {
    let mut held = Vec::new();
    // Without per-tenant limits, these requests would exhaust the memory for large responses and for request bodies.
    for last in (0..200).map(|it| 30 + it % 100) {
        held.push(tenant.connect()?);
        let request = format!("GET /v1/stream/full?live=sse&last={last}");
        held.last_mut()
            .context("none")?
            .send(&request, "", b"", 0)?;
    }
    for _ in 0..270 {
        let mut upload = tenant.connect()?;
        // Ignore errors: the server may close the connection when it refuses an upload.
        let sent = upload.send("POST /v1/stream/full", "", &[b'x'; LARGE_BYTES], 1);
        held.extend(sent.ok().map(|()| upload));
    }
    for request in ["GET /v1/stream/s0?live=sse&offset=now", "GET /v1/stream/s0"] {
        let before = held.len();
        loop {
            let mut connection = tenant.connect()?;
            match connection.ask(request, "", b"")? {
                200 => held.push(connection),
                // A 429 for the connection limit closes the connection. A 429 for the rate limit is temporary.
                429 if connection.2 => break,
                429 => thread::sleep(Duration::from_millis(20)),
                status => bail!("{request}: {status}"),
            }
        }
        println!("held: {} connections after {request}", held.len() - before);
    }
    Ok(held)
}

/// Sends costly requests nonstop, ignoring `Retry-After`. Counts them in `answers` as `[served, refused]`.
fn flood(mut connection: Connection<'_>, is_over: &AtomicBool, answers: &[AtomicUsize; 2]) {
    let requests: [(&str, &[u8]); 6] = [
        ("POST /v1/stream/full", &[b'x'; 100_000]),
        ("POST /v1/records", b"\"eA==\""),
        ("PUT /v1/stream/more", b""),
        ("GET /v1/stream/s0", b""),
        ("GET /producers/eA?search=log", b""),
        ("GET /v1/streams", b""),
    ];
    for (request, body) in requests
        .iter()
        .cycle()
        .take_while(|_| !is_over.load(Relaxed))
    {
        match connection.ask(request, "", body) {
            Ok(status) => drop(answers[usize::from(status > 404)].fetch_add(1, Relaxed)),
            Err(_) => connection = connection.0.connect().unwrap_or(connection),
        }
    }
}

/// Returns the p99 of each of [`KINDS`] in milliseconds. Each request must succeed.
fn measure(connection: &mut Connection<'_>) -> Result<[f64; 3]> {
    let requests: [(&str, &[u8]); 3] = [
        ("POST /v1/stream/small", &[b'x'; 256]),
        ("GET /v1/stream/small?last=1", b""),
        ("GET /v1/stream/large", b""),
    ];
    let (began, mut times) = (Instant::now(), [const { Vec::new() }; 3]);
    for round in (0..).take_while(|_| began.elapsed() < PHASE) {
        let kinds = if round % 10 == 0 { 3 } else { 2 };
        for ((request, body), times) in requests.iter().zip(&mut times).take(kinds) {
            let sent = Instant::now();
            let status = connection.ask(request, "", body)?;
            ensure!(status < 300, "{request}: {status}");
            times.push(sent.elapsed());
        }
        thread::sleep(PACE);
    }
    Ok(times.map(|mut times| {
        times.sort_unstable();
        times[times.len() * 99 / 100].as_secs_f64() * 1e3
    }))
}
