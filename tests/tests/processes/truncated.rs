//! Readers follow a writer that appends, starts segments, syncs, truncates both ends, resets and reopens the log, and
//! gets killed. Every record that a reader gets must have been in the log at that time. A reader must never see wrong
//! bytes, false damage, a missing log or a mixture of two states.
//!
//! PROGLOG_TRUNCATED_SECONDS is the duration for each pair of engines. PROGLOG_SEED determines the writer's
//! operations, but not the timing of the reads.

mod journal;
mod reader;
mod record;
mod writer;

use std::{
    env,
    path::Path,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use fastrand::Rng;
use libtest_mimic::Trial;
use proglog::{
    Log, Options,
    storage::{FileAccess, FsBackend},
};
use proglog_engine::{Engine, Mode, Result};
use proglog_server::{EngineKind, open};
use proglog_tests::seeds;
use tempfile::TempDir;

const SECONDS: u64 = 2;
/// This variable is set when the test program is started again as the writer.
const WRITER: &str = "PROGLOG_TRUNCATED_WRITER";

/// The writer and the reader of each test. Writers and readers with mapped files behave differently from those without.
const PAIRS: [(Kind, Kind); 6] = [
    (Kind::Mapped, Kind::Mapped),
    (Kind::Mapped, Kind::Calls),
    (Kind::Mapped, Kind::Wasm),
    (Kind::Calls, Kind::Mapped),
    (Kind::Wasm, Kind::Mapped),
    (Kind::Wasm, Kind::Wasm),
];

/// An engine, and how it accesses its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The native engine with mapped files.
    Mapped,
    /// The native engine with system calls instead of mapped files.
    Calls,
    Wasm,
}

impl Kind {
    fn open_to_write(self, directory: &Path, options: Options) -> Result<Box<dyn Engine>> {
        Ok(match self {
            Self::Mapped => Box::new(Log::open(directory, options)?),
            Self::Calls => {
                let backend = FsBackend::open(directory)?.file_access(FileAccess::Calls);
                Box::new(Log::open_on(backend, options)?)
            }
            Self::Wasm => open(EngineKind::Wasm, directory, Mode::Write, options)?,
        })
    }
}

/// If this process was started as the writer, writes until it is killed. Otherwise does nothing.
pub(crate) fn run_child() {
    if let Ok(child) = env::var(WRITER) {
        writer::write_until_killed(&child);
    }
}

pub(crate) fn trials() -> Vec<Trial> {
    let trials = PAIRS.map(|(writer, reader)| {
        let name = format!("{reader:?}_readers_beside_a_{writer:?}_writer").to_lowercase();
        Trial::test(name, move || {
            run(writer, reader);
            Ok(())
        })
    });
    trials.into()
}

fn run(writer: Kind, reader: Kind) {
    let seconds = seeds::variable("TRUNCATED", "SECONDS").unwrap_or(SECONDS);
    let seed = seeds::first();
    println!("{writer:?} and {reader:?}: PROGLOG_SEED={seed}");
    let scratch = TempDir::new().unwrap();
    let (directory, journal) = (scratch.path().join("log"), scratch.path().join("journal"));
    let mut rng = Rng::with_seed(seed);
    let ended = AtomicBool::new(false);
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut child = Writer::start(writer, &directory, &journal, rng.u64(..));
    child.wait_until_it_writes(&journal);
    thread::scope(|scope| {
        let readers: Vec<_> = (0..2)
            .map(|_| {
                let (directory, journal, ended, rng) = (&directory, &journal, &ended, rng.fork());
                scope.spawn(move || {
                    let _ended = End(ended);
                    reader::read_until(ended, reader, directory, journal, rng);
                })
            })
            .collect();
        let _ended = End(&ended);
        while Instant::now() < end && !ended.load(SeqCst) {
            thread::sleep(Duration::from_millis(rng.u64(20..600)));
            if rng.bool() {
                child.kill();
                child = Writer::start(writer, &directory, &journal, rng.u64(..));
            }
            child.check_it_runs();
        }
        ended.store(true, SeqCst);
        for reader in readers {
            reader.join().unwrap();
        }
    });
    child.kill();
    let mut journal = journal::Journal::open(&journal);
    println!("{}", journal.read().summary());
}

/// Sets the stop flag on drop, so that all threads stop when one exits or panics.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// The process that writes. Dropping it kills the process.
struct Writer(Child);

impl Writer {
    fn start(kind: Kind, directory: &Path, journal: &Path, seed: u64) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        let (directory, journal) = (directory.to_str().unwrap(), journal.to_str().unwrap());
        command.env(WRITER, format!("{kind:?}\n{seed}\n{directory}\n{journal}"));
        command.stdin(Stdio::null()).stdout(Stdio::null());
        Self(command.spawn().unwrap())
    }

    fn wait_until_it_writes(&mut self, journal: &Path) {
        while !journal.exists() || !journal::Journal::open(journal).read().has_written() {
            self.check_it_runs();
            thread::sleep(Duration::from_millis(5));
        }
    }

    fn check_it_runs(&mut self) {
        let ended = self.0.try_wait().unwrap();
        assert!(ended.is_none(), "the writer ended by itself: {ended:?}");
    }

    fn kill(&mut self) {
        self.check_it_runs();
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
