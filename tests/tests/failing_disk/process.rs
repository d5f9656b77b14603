//! The process that has the log open. It does one task after the other, and returns the result of each.
//!
//! It is a separate process so that the test can kill it, and can detect a fatal signal.

use std::{
    env, fmt,
    io::{BufRead, BufReader, Write, stdin, stdout},
    path::PathBuf,
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    thread,
    time::Duration,
};

use fastrand::Rng;
use proglog::{
    AppendOptions, Clock, Durability, Log, NewRecord, Offset, Options, maintain::Compaction,
    storage::FsBackend,
};
use proglog_engine::{Engine, ErrorKind, Mode};
use proglog_server::{EngineKind, open};
use proglog_tests::seeds;
use serde::{Deserialize, Serialize};

use crate::trusting::Trusting;

/// The environment variable that makes the test binary run as the log process.
const PROCESS: &str = "PROGLOG_FAILING_DISK_PROCESS";
/// The time limit for a task. No task should take nearly as long.
const TASK_MAX: Duration = Duration::from_secs(60);
/// So small that most steps with several records start a new segment.
pub(crate) const SMALL_SEGMENT_BYTES: u64 = 24_000;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Task {
    /// Opens the log, and reads every record.
    Open {
        directory: PathBuf,
        native: bool,
        to_write: bool,
        segment_bytes: u64,
    },
    /// Like `Open`, but on [`Trusting`] storage.
    OpenTrusting {
        directory: PathBuf,
        segment_bytes: u64,
    },
    /// Appends the records with these numbers as a batch.
    Append {
        numbers: Vec<u64>,
        synced: bool,
    },
    Sync,
    TruncateBefore(u64),
    TruncateAfter(u64),
    /// Compacts the log, and reads every record.
    Compact,
    Verify,
    Close,
    /// Repairs a log that is not open.
    Repair {
        directory: PathBuf,
    },
}

/// What the log reports after a task.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Seen {
    pub(crate) lowest: u64,
    pub(crate) next: u64,
    pub(crate) durable: u64,
    /// What was read at each offset, from the lowest offset on.
    pub(crate) records: Vec<Found>,
    /// The offsets of the records that a verification found damaged.
    pub(crate) damaged: Vec<u64>,
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            lowest,
            next,
            durable,
            ..
        } = self;
        write!(f, "{lowest}..{next}, {durable} durable")
    }
}

/// The result of reading an offset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Found {
    /// The record with this number.
    Record(u64),
    Gap,
    Error(String),
}

/// Returns the number of a record's key. A compaction keeps the last record of each key.
pub(crate) fn key_of(number: u64) -> u64 {
    number % 5
}

/// Returns the value of the record with this number. Some values fit in a page of a file, others need several.
pub(crate) fn value_of(number: u64) -> Vec<u8> {
    let mut rng = Rng::with_seed(number);
    let bytes = if rng.bool() {
        rng.usize(4_000..9_000)
    } else {
        rng.usize(10..900)
    };
    let mut value = format!("record {number} ").into_bytes();
    seeds::extend(&mut value, bytes, &mut rng);
    value
}

/// A handle to the log process. Dropping it kills the process.
pub(crate) struct LogProcess {
    child: Child,
    tasks: ChildStdin,
    answers: Receiver<String>,
}

impl LogProcess {
    pub(crate) fn start() -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .env(PROCESS, "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let (tasks, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let (answer, answers) = channel();
        thread::spawn(move || {
            let lines = BufReader::new(output).lines().map_while(Result::ok);
            lines
                .take_while(|line| answer.send(line.clone()).is_ok())
                .for_each(drop);
        });
        Self {
            child,
            tasks,
            answers,
        }
    }

    /// Runs a task in the process. On failure, returns the log's error or the process's exit status.
    ///
    /// # Panics
    ///
    /// Panics if the task takes too long.
    pub(crate) fn perform(&mut self, task: &Task) -> Result<Seen, String> {
        let told = serde_json::to_string(task).unwrap() + "\n";
        // Ignore a write error: it means that the process has exited, which the `Disconnected` arm reports.
        let _ = self.tasks.write_all(told.as_bytes());
        match self.answers.recv_timeout(TASK_MAX) {
            Ok(answer) => serde_json::from_str(&answer).unwrap(),
            Err(RecvTimeoutError::Timeout) => panic!("{task:?} takes more than {TASK_MAX:?}"),
            Err(RecvTimeoutError::Disconnected) => {
                let status = self.child.wait().unwrap();
                Err(format!("the process was ended: {status}"))
            }
        }
    }

    /// Whether the process has ended. It should not end by itself.
    pub(crate) fn was_ended(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }
}

impl Drop for LogProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Whether this process was started to do tasks.
pub(crate) fn is_log_process() -> bool {
    env::var_os(PROCESS).is_some()
}

/// Does the tasks from standard input, until the test has ended.
pub(crate) fn perform_tasks() {
    let mut log = None;
    for line in stdin().lines().map_while(Result::ok) {
        let done = perform(&mut log, &serde_json::from_str(&line).unwrap());
        let done = done.map_err(|e| format!("{:?}: {e}", e.kind()));
        let answer = serde_json::to_string(&done).unwrap() + "\n";
        if stdout().write_all(answer.as_bytes()).is_err() {
            return;
        }
    }
}

type Opened = Option<Box<dyn Engine>>;

fn perform(log: &mut Opened, task: &Task) -> proglog_engine::Result<Seen> {
    match task {
        Task::Open {
            directory,
            native,
            to_write,
            segment_bytes,
        } => {
            *log = None;
            let engine = match native {
                true => EngineKind::Native,
                false => EngineKind::Wasm,
            };
            let mode = match to_write {
                true => Mode::Write,
                false => Mode::Read,
            };
            *log = Some(open(engine, directory, mode, options(*segment_bytes))?);
        }
        Task::OpenTrusting {
            directory,
            segment_bytes,
        } => {
            *log = None;
            let files = Trusting(FsBackend::open(directory)?);
            *log = Some(Box::new(Log::open_on(files, options(*segment_bytes))?));
        }
        Task::Close => {
            log.take().expect("the log is open").close()?;
            return Ok(Seen::default());
        }
        Task::Repair { directory } => {
            Log::repair(directory, options(SMALL_SEGMENT_BYTES))?;
            return Ok(Seen::default());
        }
        _ => {}
    }
    let log = log.as_deref().expect("the log is open");
    let mut seen = Seen::default();
    match task {
        Task::Append { numbers, synced } => append(log, numbers, *synced)?,
        Task::Sync => log.sync()?,
        Task::TruncateBefore(offset) => log.truncate_before(Offset(*offset))?,
        Task::TruncateAfter(offset) => log.truncate_after(Offset(*offset))?,
        Task::Compact => drop(log.compact(&Compaction::new())?),
        Task::Verify => {
            let report = log.verify()?;
            let lost = report.damage().filter(|damage| !damage.bytes_only);
            let lost = lost.flat_map(|damage| damage.first.0..=damage.last.0);
            seen.damaged = lost.collect();
        }
        _ => {}
    }
    seen.lowest = log.lowest_offset()?.0;
    seen.next = log.next_offset()?.0;
    seen.durable = log.durable_offset()?.0;
    if matches!(
        task,
        Task::Open { .. } | Task::OpenTrusting { .. } | Task::Compact
    ) {
        let offsets = seen.lowest..seen.next;
        seen.records = offsets.map(|offset| read(log, Offset(offset))).collect();
    }
    Ok(seen)
}

pub(crate) fn options(segment_bytes: u64) -> Options {
    Options::new()
        .clock(Clock::NONE)
        .segment_bytes_max(segment_bytes)
        .index_bytes_max(segment_bytes / 400 * 12)
}

fn append(log: &dyn Engine, numbers: &[u64], synced: bool) -> proglog_engine::Result<()> {
    let records: Vec<_> = numbers
        .iter()
        .map(|&number| (key_of(number).to_string(), value_of(number)))
        .collect();
    let records: Vec<_> = records
        .iter()
        .map(|(key, value)| NewRecord::new(value).key(key))
        .collect();
    let durability = if synced {
        Durability::Synced
    } else {
        Durability::Written
    };
    let next = log.next_offset()?;
    let offsets = log.append_batch_with(&records, AppendOptions::new().durability(durability))?;
    assert_eq!(offsets, next..Offset(next.0 + numbers.len() as u64));
    Ok(())
}

/// Reads an offset.
///
/// # Panics
///
/// Panics if the log returns a record that was never appended.
fn read(log: &dyn Engine, offset: Offset) -> Found {
    match log.read(offset) {
        Ok(record) => {
            let text = String::from_utf8_lossy(record.value());
            let number = text.split(' ').nth(1).and_then(|word| word.parse().ok());
            let number = number.expect("the record has its number");
            assert!(record.value() == value_of(number), "record {number}");
            Found::Record(number)
        }
        Err(e) if e.kind() == ErrorKind::Gap => Found::Gap,
        Err(e) => Found::Error(e.to_string()),
    }
}
