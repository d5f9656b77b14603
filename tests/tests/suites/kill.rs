//! Kills `proglog append` with `kill -9` at random moments. The log then has all acknowledged records, byte for byte.
//! Any records after those are the next lines of the input.
//!
//! PROGLOG_KILL_ROUNDS is the number of kills, PROGLOG_SEED the seed of the random moments.

use std::{
    io::{self, BufRead, BufReader, Write},
    process::{ChildStdin, ChildStdout},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, channel},
    },
    thread,
    time::Duration,
};

use fastrand::Rng;
use proglog::{Clock, NewRecord, Offset, Options};
use proglog_engine::{Engine, Mode};
use proglog_harness::Running;
use proglog_server::{EngineKind, open};
use proglog_tests::{
    program::{self, durability_beyond_a_kill},
    seeds,
    subject::files_in,
};
use tempfile::TempDir;

const ROUNDS: u64 = 25;
/// Segments are small, so that many kills happen while one is being created.
const LIMITS: [&str; 4] = ["--segment-bytes-max", "100K", "--index-bytes-max", "6K"];

#[test]
fn appends_of_the_wasm_engine_are_killed() {
    kill_again_and_again("wasm");
}

#[test]
fn appends_of_the_native_engine_are_killed() {
    kill_again_and_again("native");
}

fn kill_again_and_again(engine: &str) {
    let rounds = seeds::variable("KILL", "ROUNDS").unwrap_or(ROUNDS);
    let first_seed = seeds::first();
    let directory = TempDir::new().unwrap();
    let mut held = 0;
    let mut killed_while_appending = 0;
    for round in 0..rounds {
        let seed = first_seed + round;
        println!("round {round}, seed {seed}: the log holds {held} records");
        let mut rng = Rng::with_seed(seed);
        let found = Killed::append_and_kill(engine, &directory, held, &mut rng);
        killed_while_appending += u64::from(found.acknowledged > held);
        held = check(&directory, held, &found, &mut rng);
    }
    check_all(&directory, held);
    let directory = directory.path().to_str().unwrap();
    let after = program::run(["tail", directory, "-n", "1", "--engine", engine]);
    assert_eq!(after.stdout, line(held - 1));
    assert!(
        killed_while_appending * 4 > rounds,
        "only {killed_while_appending} of {rounds} kills interrupted an append"
    );
}

/// The progress of `proglog append` when it was killed.
struct Killed {
    /// All records below this offset were acknowledged.
    acknowledged: u64,
    /// The number of the first line that was not sent to the program.
    fed: u64,
}

impl Killed {
    fn append_and_kill(engine: &str, directory: &TempDir, first: u64, rng: &mut Rng) -> Self {
        let mut append = program::proglog();
        append.args(["append", "--acks", "--timestamp-ms", "0"]);
        append.args(["--durability", durability_beyond_a_kill(rng)]);
        append.args(["--engine", engine]).args(LIMITS);
        let mut append = Running::start(append.arg(directory.path()));
        let (input, output, mut errors) = append.pipes();
        let fed = Arc::new(AtomicU64::new(first));
        let feeder = feed(input, Arc::clone(&fed), first, rng.fork());
        let (reader, acknowledged) = listen(output, first);
        let first_ack = wait(&acknowledged, rng);
        if let Some(status) = append.ended() {
            let told = io::read_to_string(&mut errors).unwrap();
            panic!("the program ended by itself: {status}, {told}");
        }
        append.kill();
        feeder.join().unwrap();
        reader.join().unwrap();
        let acknowledged = acknowledged.iter().last().or(first_ack).unwrap_or(first);
        Self {
            acknowledged,
            fed: fed.load(Ordering::SeqCst),
        }
    }
}

/// Waits for a random time after the start, or after the first acknowledgement. Returns that acknowledgement.
fn wait(acknowledged: &Receiver<u64>, rng: &mut Rng) -> Option<u64> {
    let moment = Duration::from_micros(rng.u64(0..60_000));
    let first_ack = match rng.u8(0..4) {
        0 => None,
        _ => acknowledged.recv().ok(),
    };
    thread::sleep(moment);
    first_ack
}

/// Writes lines to the program's input, in chunks of random size, until the program exits.
fn feed(
    mut input: ChildStdin,
    fed: Arc<AtomicU64>,
    first: u64,
    mut rng: Rng,
) -> thread::JoinHandle<()> {
    thread::spawn(move || {
        let mut next = first;
        loop {
            let many = rng.u8(0..8) == 0;
            let lines = rng.u64(1..if many { 3000 } else { 20 });
            let piece: Vec<u8> = (next..next + lines).flat_map(line).collect();
            next += lines;
            // Count the lines before writing them, because the program may get only a part of the piece.
            fed.store(next, Ordering::SeqCst);
            if input.write_all(&piece).is_err() {
                return;
            }
            if rng.u8(0..8) == 0 {
                thread::sleep(Duration::from_millis(rng.u64(0..30)));
            }
        }
    })
}

/// Reads the acknowledgements on a thread. For each, sends the offset after the acknowledged record to the channel.
fn listen(
    mut output: BufReader<ChildStdout>,
    first: u64,
) -> (thread::JoinHandle<()>, Receiver<u64>) {
    let (acknowledge, acknowledged) = channel();
    let listener = thread::spawn(move || {
        let mut ack = String::new();
        let mut before = first;
        while output.read_line(&mut ack).unwrap() > 0 {
            // Ignore a last line that the kill left incomplete.
            if let Some(last) = ack.strip_suffix('\n') {
                let next = last.parse::<u64>().unwrap() + 1;
                assert!(
                    next > before,
                    "acknowledgements must increase: {before}, then {next}"
                );
                before = next;
                acknowledge.send(next).unwrap();
            }
            ack.clear();
        }
    });
    (listener, acknowledged)
}

/// Opens the log that the killed program left, and returns the number of its records.
fn check(directory: &TempDir, held: u64, killed: &Killed, rng: &mut Rng) -> u64 {
    // Verify the files before anything changes them. If the program was killed very early, there is no log yet.
    let verify = if rng.bool() { "wasm" } else { "native" };
    if held > 0
        || files_in(directory.path())
            .keys()
            .any(|name| name.ends_with(".store"))
    {
        program::run([
            "verify",
            directory.path().to_str().unwrap(),
            "--engine",
            verify,
        ]);
    }

    let engine = if rng.bool() {
        EngineKind::Wasm
    } else {
        EngineKind::Native
    };
    let log = open(engine, directory.path(), Mode::Write, options()).unwrap();
    let report = log.recovery_report().unwrap();
    assert!(report.is_sound(), "{report:?}");
    let next = log.next_offset().unwrap().0;
    let Killed { acknowledged, fed } = killed;
    assert!(
        next >= *acknowledged,
        "records below {acknowledged} were acknowledged, but the next offset is {next}"
    );
    assert!(
        next <= *fed,
        "the next offset is {next}, but the program got only the lines below {fed}"
    );
    check_lines(&*log, held..next);
    // The recovered log must accept appends.
    let offsets = log
        .append_batch(&[NewRecord::new(value(&line(next)))])
        .unwrap();
    assert_eq!(offsets.start, Offset(next));
    log.close().unwrap();
    next + 1
}

fn check_all(directory: &TempDir, held: u64) {
    let log = open(EngineKind::Native, directory.path(), Mode::Read, options()).unwrap();
    assert_eq!(log.next_offset().unwrap(), Offset(held));
    check_lines(&*log, 0..held);
    assert!(log.verify().unwrap().is_sound());
}

fn check_lines(log: &dyn Engine, offsets: std::ops::Range<u64>) {
    let mut at = offsets.start;
    while at < offsets.end {
        for record in log.read_batch(Offset(at), 1 << 20).unwrap() {
            let record = record.unwrap();
            assert_eq!(record.offset(), Offset(at));
            assert_eq!(record.value(), value(&line(at)), "record {at}");
            at += 1;
        }
    }
    assert_eq!(at, offsets.end);
}

/// Returns line `n` of the input, which becomes record `n`.
fn line(n: u64) -> Vec<u8> {
    let mut rng = Rng::with_seed(n);
    let mut line = n.to_string().into_bytes();
    line.resize(line.len() + rng.usize(0..120), rng.alphanumeric() as u8);
    line.push(b'\n');
    line
}

fn value(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\n").unwrap()
}

fn options() -> Options {
    Options::new().clock(Clock::NONE)
}
