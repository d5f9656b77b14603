//! Clients send each record once, twice or three times, to a server that is killed again and again. The log then has
//! each record once, at the offset that every answer gave.
//!
//! PROGLOG_RETRIES_RECORDS is the number of records, PROGLOG_SEED the seed of the random moments.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Write},
    net::TcpStream,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use fastrand::Rng;
use proglog::{Offset, Options};
use proglog_engine::Mode;
use proglog_harness::Server;
use proglog_server::{EngineKind, open};
use proglog_tests::{
    program::{self, durability_beyond_a_kill},
    seeds,
};
use tempfile::TempDir;

const RECORDS: u64 = 1000;
/// The number of producers. Each has a thread that sends its records.
const PRODUCERS: usize = 4;
/// Segments are small, so that many kills happen while one is being created.
const LIMITS: [&str; 4] = ["--segment-bytes-max", "8K", "--index-bytes-max", "6K"];

#[test]
fn the_wasm_engine_is_sent_records_again() {
    storm("wasm");
}

#[test]
fn the_native_engine_is_sent_records_again() {
    storm("native");
}

fn storm(engine: &str) {
    let records = seeds::variable("RETRIES", "RECORDS").unwrap_or(RECORDS);
    let seed = seeds::first();
    println!("seed {seed}");
    let mut rng = Rng::with_seed(seed);
    let directory = TempDir::new().unwrap();
    let server = Mutex::new(start(engine, &directory, &mut rng));
    let counts = Counts::default();
    let each = records / PRODUCERS as u64;
    let acknowledged = thread::scope(|scope| {
        let clients: Vec<_> = (0..PRODUCERS as u64)
            .map(|producer| {
                let (server, counts, rng) = (&server, &counts, rng.fork());
                scope.spawn(move || Client::new(producer, server, counts, rng).send_all(each))
            })
            .collect();
        while clients.iter().any(|client| !client.is_finished()) {
            // Kill the server in the middle of a request, after a random number of other requests.
            let sent = counts.sent.load(Relaxed) + rng.u64(0..40);
            while counts.sent.load(Relaxed) < sent
                && clients.iter().any(|client| !client.is_finished())
            {
                thread::sleep(Duration::from_micros(100));
            }
            thread::sleep(Duration::from_micros(rng.u64(0..700)));
            let mut server = server.lock().unwrap_or_else(PoisonError::into_inner);
            server.process.kill();
            *server = start(engine, &directory, &mut rng);
            counts.kills.fetch_add(1, Relaxed);
        }
        let clients = clients.into_iter().map(|client| client.join().unwrap());
        clients.collect::<Vec<_>>()
    });
    println!("{counts:?}");
    drop(server);

    let log = open(
        EngineKind::Native,
        directory.path(),
        Mode::Read,
        Options::new(),
    )
    .unwrap();
    assert!(log.verify().unwrap().is_sound());
    let mut next = [0; PRODUCERS];
    for record in log.scan(Offset(0)) {
        let record = record.unwrap();
        let producer = record.producer().expect("every record has a producer");
        let number = u64::from(producer.id[0]);
        let next = &mut next[usize::try_from(number).unwrap()];
        assert_eq!(
            producer.sequence, *next,
            "the records of producer {number} must be there once and in order"
        );
        assert_eq!(record.value(), value(number, *next));
        let acknowledged = &acknowledged[usize::try_from(number).unwrap()];
        assert_eq!(acknowledged[next], record.offset());
        *next += 1;
    }
    assert_eq!(next, [each; PRODUCERS]);
    // Check that there were enough kills and retries.
    let [kills, again, unanswered] =
        [&counts.kills, &counts.again, &counts.unanswered].map(|count| count.load(Relaxed));
    assert!(kills >= records / 25, "only {kills} kills");
    assert!(again >= records / 2, "only {again} records were sent again");
    assert!(unanswered >= kills / 2, "only {unanswered} got no answer");
}

#[derive(Debug, Default)]
struct Counts {
    kills: AtomicU64,
    sent: AtomicU64,
    /// The acknowledged records that were sent again.
    again: AtomicU64,
    /// The requests that got no complete answer.
    unanswered: AtomicU64,
}

fn start(engine: &str, directory: &TempDir, rng: &mut Rng) -> Server {
    let mut serve = program::proglog();
    serve.args(["serve", "--engine", engine]);
    serve.args(["--durability", durability_beyond_a_kill(rng)]);
    Server::start(serve.args(LIMITS).arg("--dir").arg(directory.path()))
}

/// A producer that sends each record until it is acknowledged, and some of them again.
struct Client<'a> {
    producer: u64,
    server: &'a Mutex<Server>,
    counts: &'a Counts,
    rng: Rng,
    connection: Option<BufReader<TcpStream>>,
    acknowledged: BTreeMap<u64, Offset>,
}

impl<'a> Client<'a> {
    fn new(producer: u64, server: &'a Mutex<Server>, counts: &'a Counts, rng: Rng) -> Self {
        Self {
            producer,
            server,
            counts,
            rng,
            connection: None,
            acknowledged: BTreeMap::new(),
        }
    }

    fn send_all(mut self, records: u64) -> BTreeMap<u64, Offset> {
        for sequence in 0..records {
            self.send(sequence);
            // Send some records once or twice more, now or later.
            for _ in 0..self.rng.u8(0..3) {
                let again = sequence.saturating_sub(self.rng.u64(0..16));
                self.send(again);
                self.counts.again.fetch_add(1, Relaxed);
            }
        }
        self.acknowledged
    }

    fn send(&mut self, sequence: u64) {
        let offset = loop {
            match self.try_to_send(sequence) {
                Ok(offset) => break offset,
                Err(_) => {
                    self.connection = None;
                    self.counts.unanswered.fetch_add(1, Relaxed);
                }
            }
        };
        let first = *self.acknowledged.entry(sequence).or_insert(offset);
        assert_eq!(
            offset, first,
            "record {sequence} of producer {}",
            self.producer
        );
    }

    fn try_to_send(&mut self, sequence: u64) -> io::Result<Offset> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => {
                // The lock is held while a server is starting, so this waits for the server.
                let address = self
                    .server
                    .lock()
                    .map_err(|_| io::Error::other("no server"))?
                    .address()
                    .to_owned();
                let stream = TcpStream::connect(address)?;
                stream.set_nodelay(true)?;
                self.connection.insert(BufReader::new(stream))
            }
        };
        let value = serde_json::to_string(&STANDARD.encode(value(self.producer, sequence)))?;
        let id = STANDARD.encode([u8::try_from(self.producer).unwrap()]);
        let body = format!(
            r#"{{"record":{{"value":{value},"producer":{{"id":"{id}","sequence":{sequence}}}}}}}"#
        );
        let request = format!(
            "POST / HTTP/1.1\r\nHost: log\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        self.counts.sent.fetch_add(1, Relaxed);
        connection.get_mut().write_all(request.as_bytes())?;
        let (status, answer) = read_answer(connection)?;
        assert_eq!(status, "HTTP/1.1 200 OK", "record {sequence}: {answer}");
        let answer: serde_json::Value = serde_json::from_str(&answer)?;
        Ok(Offset(answer["offset"].as_u64().expect("an offset")))
    }
}

/// Returns the first line of an answer, and its body.
fn read_answer(connection: &mut impl BufRead) -> io::Result<(String, String)> {
    let mut line = || {
        let mut line = String::new();
        match connection.read_line(&mut line)? {
            0 => Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
            _ => Ok(line.trim_end().to_owned()),
        }
    };
    let status = line()?;
    let mut bytes = 0;
    loop {
        let header = line()?.to_ascii_lowercase();
        if header.is_empty() {
            break;
        }
        if let Some(length) = header.strip_prefix("content-length:") {
            bytes = length.trim().parse().expect("a length");
        }
    }
    let mut body = vec![0; bytes];
    connection.read_exact(&mut body)?;
    Ok((status, String::from_utf8(body).expect("text")))
}

fn value(producer: u64, sequence: u64) -> Vec<u8> {
    let mut rng = Rng::with_seed(producer << 32 | sequence);
    let bytes = rng.usize(0..300);
    (0..bytes).map(|_| rng.u8(..)).collect()
}
