//! Kills the manual's consumer with `kill -9`, while another thread appends. The consumer must skip no record, and
//! repeat only one whose commit had not returned. Every other log is a queue.
//!
//! PROGLOG_KILL_CONSUMER_ROUNDS is the number of kills for each engine, PROGLOG_SEED the first seed.

use std::{
    env,
    io::{self, BufRead, BufReader, Read, Write},
    panic,
    path::Path,
    process::{self, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use fastrand::Rng;
use libtest_mimic::Trial;
use proglog::{Durability, Next, Options, Retention};
use proglog_tests::seeds;
use tempfile::TempDir;

const ROUNDS: u64 = 200;
/// The number of rounds before the test starts a new log.
const ROUNDS_A_LOG: u64 = 20;
/// The exit code of a child that has found an error.
const FAILED: i32 = 3;
/// The environment variable that makes the test binary run as the child. Its value is `ENGINE ROUND DIRECTORY`.
const CHILD: &str = "PROGLOG_KILL_CONSUMER_CHILD";

/// Runs the child with a type of log. It prints `OFFSET VALUE` for each upload, and an empty line for each commit.
macro_rules! consume_for_ever {
    ($log:ty, $directory:expr, $round:expr) => {{
        let log = <$log>::open($directory, options_of($round)).unwrap();
        let mut uploader = log.consumer("uploader").unwrap();
        thread::spawn(move || {
            for n in 0_u64.. {
                log.append(&format!("{}.{n}", $round)).unwrap();
                // Keep the consumer near the end, where records are not durable yet.
                while log.consumers().unwrap()[0].lag > 8 {
                    thread::yield_now();
                }
            }
        });
        loop {
            while let Next::Record(record) = uploader.try_next().unwrap() {
                let value = str::from_utf8(record.value()).unwrap();
                say(&format!("{} {value}\n", record.offset()));
                uploader.commit().unwrap();
                say("\n");
            }
            thread::yield_now();
        }
    }};
}

/// If this process was started as the child, consumes until it is killed. Otherwise does nothing.
pub(crate) fn run_child() {
    let Ok(child) = env::var(CHILD) else {
        return;
    };
    // If a thread panics, end the whole process. Otherwise the test would not notice the panic.
    panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        process::exit(FAILED);
    }));
    let mut words = child.splitn(3, ' ');
    let [engine, round, directory] = [(); 3].map(|()| words.next().unwrap());
    let round: u64 = round.parse().unwrap();
    match engine {
        "native" => consume_for_ever!(proglog::Log, directory, round),
        _ => consume_for_ever!(proglog_sandbox::sandboxed::Log, directory, round),
    }
}

/// Writes a line with a single call, so that a kill cannot tear it.
fn say(line: &str) {
    io::stdout().write_all(line.as_bytes()).unwrap();
}

fn options_of(round: u64) -> Options {
    let durabilities = [
        Durability::Synced,
        Durability::Written,
        Durability::Buffered,
    ];
    Options::new()
        .segment_bytes_max(400)
        .durability(durabilities[usize::try_from(round % 3).unwrap()])
        .retention(Retention::new().remove_consumed(round / ROUNDS_A_LOG % 2 == 1))
}

pub(crate) fn trials() -> [Trial; 2] {
    ["native", "wasm"].map(|engine| {
        Trial::test(format!("a_consumer_is_killed::{engine}"), move || {
            kill_again_and_again(engine);
            Ok(())
        })
    })
}

fn kill_again_and_again(engine: &str) {
    let rounds = seeds::variable("KILL_CONSUMER", "ROUNDS").unwrap_or(ROUNDS);
    let (mut rng, mut directory) = (seeds::rng(), TempDir::new().unwrap());
    let (mut uploads, mut commits, mut repeats) = (0, 0, 0);
    // The offset after the last upload, and that upload's line until its commit has returned.
    let (mut next, mut uncommitted) = (0, None);
    for round in 0..rounds {
        if round % ROUNDS_A_LOG == 0 {
            (directory, next, uncommitted) = (TempDir::new().unwrap(), 0, None);
        }
        let output = consume_and_kill(engine, round, directory.path(), &mut rng);
        for (n, line) in output.lines().enumerate() {
            let Some((offset, _)) = line.split_once(' ') else {
                (commits, uncommitted) = (commits + 1, None);
                continue;
            };
            let offset: u64 = offset.parse().unwrap();
            let is_repeat = n == 0 && uncommitted.is_some() && offset + 1 == next;
            assert!(
                is_repeat || offset == next,
                "round {round}: {line:?} instead of offset {next}, uncommitted: {uncommitted:?}"
            );
            // A kill can lose a buffered record before its commit. Another one then takes its offset.
            if let Some((earlier, Durability::Synced | Durability::Written)) = &uncommitted
                && is_repeat
            {
                assert_eq!(line, earlier, "round {round}");
            }
            (uploads, repeats) = (uploads + 1, repeats + u64::from(is_repeat));
            (next, uncommitted) = (
                offset + 1,
                Some((line.to_owned(), options_of(round).durability)),
            );
        }
    }
    println!(
        "{engine}: {rounds} kills, {uploads} uploads, {commits} commits returned, {repeats} uncommitted records repeated, none skipped"
    );
    assert!(commits > 0, "no commit returned before a kill");
}

/// Runs the child until a random moment, and returns what it printed.
fn consume_and_kill(engine: &str, round: u64, directory: &Path, rng: &mut Rng) -> String {
    let mut child = Command::new(env::current_exe().unwrap());
    child.env(CHILD, format!("{engine} {round} {}", directory.display()));
    let mut child = child.stdout(Stdio::piped()).spawn().unwrap();
    let (mut pipe, mut output) = (BufReader::new(child.stdout.take().unwrap()), String::new());
    // Some kills come while the log is being opened.
    let lines = if rng.u8(..8) == 0 { 0 } else { rng.u8(1..40) };
    for _ in 0..lines {
        pipe.read_line(&mut output).unwrap();
    }
    let micros_max = if lines == 0 { 20_000 } else { 2000 };
    let moment = Instant::now() + Duration::from_micros(rng.u64(..micros_max));
    while Instant::now() < moment {
        thread::yield_now();
    }
    let ended = child.try_wait().unwrap();
    child.kill().unwrap();
    let code = child.wait().unwrap().code();
    assert!(
        ended.is_none() && code != Some(FAILED),
        "round {round}: the child ended by itself"
    );
    pipe.read_to_string(&mut output).unwrap();
    output
}
