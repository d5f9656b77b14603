//! Sends requests to a server in this process, so that `.ci/instructions` can count their instructions.
//!
//! `requests SCENARIO DIRECTORY COUNT` prepares a stream, and then sends `COUNT` requests on one connection. `requests`
//! alone lists the scenarios with their counts. The server has the native engine and one thread for its connections, so
//! that a request takes the same code path however busy the machine is.

use std::{
    env,
    error::Error,
    future::pending,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::Arc,
    thread,
};

use proglog::Options;
use proglog_engine::Mode;
use proglog_server::{
    EngineKind, StreamLimits, Streams,
    http::{App, GRACE, Guards, HttpOptions},
};
use tokio::{net::TcpListener, runtime::Builder};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The number of messages in a batch, and in the stream that is read.
const MESSAGES: usize = 100;

fn main() -> Result<()> {
    let message = format!(r#"{{"text":"{}"}}"#, "x".repeat(245));
    let batch = format!("[{}]", [&*message; MESSAGES].join(","));
    let scenarios = [
        ("http_append", 1000, request("POST", &message)),
        ("http_batch", 200, request("POST", &batch)),
        ("http_read", 200, request("GET", "")),
    ];
    let [scenario, directory, count] = &Vec::from_iter(env::args().skip(1))[..] else {
        for (name, count, _) in scenarios {
            println!("{name} {count}");
        }
        return Ok(());
    };
    let found = scenarios.iter().find(|it| it.0 == scenario);
    let (.., counted) = found.ok_or("unknown scenario")?;
    let mut connection = BufReader::new(TcpStream::connect(serve(directory.as_ref())?)?);
    ask(&mut connection, &request("PUT", &batch))?;
    // Send one extra request as part of the preparation, because the first request opens the stream.
    (0..=count.parse::<u32>()?).try_for_each(|_| ask(&mut connection, counted))
}

/// Starts a server that runs until the process ends.
fn serve(directory: &Path) -> Result<SocketAddr> {
    let (kind, runtime) = (
        EngineKind::Native,
        Builder::new_current_thread().enable_all().build()?,
    );
    let root = proglog_server::open(kind, directory, Mode::Write, Options::new())?;
    let streams = Streams::open(directory, kind, Options::new(), StreamLimits::default());
    let options = HttpOptions::for_records(1 << 20);
    let app = App::with_streams(
        Arc::new(root),
        options,
        Arc::new(streams),
        Guards::default(),
    );
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
    let address = listener.local_addr()?;
    thread::spawn(move || runtime.block_on(app.serve(listener, pending(), GRACE)));
    Ok(address)
}

fn request(method: &str, body: &str) -> String {
    format!(
        "{method} /v1/stream/s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Sends a request, and reads its answer, which must be a success.
fn ask(connection: &mut BufReader<TcpStream>, request: &str) -> Result<()> {
    connection.get_mut().write_all(request.as_bytes())?;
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
