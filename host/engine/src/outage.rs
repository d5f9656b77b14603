//! Reports that a log has failed, and decides when to open it again.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

use proglog::{Offset, Record};

use crate::{Error, ErrorKind, Result};

/// How long to wait before opening a log that was just opened, or that could not be opened.
pub const PAUSE: Duration = Duration::from_secs(1);
/// How long all files of a log must stay unchanged before it is opened again. Otherwise a backup might be opened while
/// it is still being restored.
const QUIET: Duration = Duration::from_millis(300);
/// Bytes written to check whether a disk accepts writes.
const PROBE_BYTES: usize = 64 << 10;

/// A function that reports failures to the operator.
pub type OutageReporter = Box<dyn Fn(&str) + Send + Sync>;

/// Reports when appends begin to fail and when they succeed again, once each.
pub struct Outage {
    directory: PathBuf,
    tell: OnceLock<OutageReporter>,
    /// Whether the phase is not [`Phase::Over`].
    is_on: AtomicBool,
    phase: Mutex<Phase>,
    reopened_at: Mutex<Option<Instant>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The last append succeeded.
    Over,
    /// An append failed, which was reported.
    Failing,
    /// The log was opened again, which was reported. Nothing was appended since.
    Reopened,
    /// The log was opened again, and then an append failed. Both were reported. Nothing more is reported until an
    /// append succeeds.
    FailingAgain,
}

impl Outage {
    pub fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            tell: OnceLock::new(),
            is_on: AtomicBool::default(),
            phase: Mutex::new(Phase::Over),
            reopened_at: Mutex::default(),
        }
    }

    /// Returns the state of a log that takes no more appends because of `error`.
    pub fn poison(&self, error: &Error) -> Poison {
        let (now, reopened_at) = (Instant::now(), *self.reopened_at());
        Poison {
            cause: cause_of(error),
            refusal: None,
            try_at: reopened_at.map_or(now, |at| at + PAUSE),
            promised: None,
            keeps_offsets: true,
        }
    }

    fn reopened_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.reopened_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub fn report_to(&self, tell: OutageReporter) {
        let _ = self.tell.set(tell);
    }

    /// Notes that an append, or another call that changes the log, failed.
    pub fn failed(&self, error: &Error) {
        self.advance(|phase| {
            let after = match phase {
                Phase::Over => Phase::Failing,
                Phase::Reopened => Phase::FailingAgain,
                Phase::Failing | Phase::FailingAgain => return (phase, None),
            };
            let (directory, cause) = (self.directory.display(), cause_of(error));
            let what = format!(
                "writing to {directory} failed: {cause}; records acknowledged as synced are safe, and the next append \
                 tries again"
            );
            (after, Some(what))
        });
    }

    /// Notes that the log was opened again.
    pub fn reopened(&self, poison: &Poison, found: Found) {
        *self.reopened_at() = Some(Instant::now());
        self.advance(|phase| match (phase, found) {
            (Phase::FailingAgain, Found::All) => (phase, None),
            (Phase::FailingAgain, _) => (phase, Some(poison.reopened(&self.directory, found))),
            _ => (
                Phase::Reopened,
                Some(poison.reopened(&self.directory, found)),
            ),
        });
    }

    /// Notes that an append succeeded.
    #[inline]
    pub fn appended(&self) {
        if self.is_on() {
            self.end();
        }
    }

    #[cold]
    fn end(&self) {
        self.advance(|phase| {
            let is_untold = matches!(phase, Phase::Failing | Phase::FailingAgain);
            let what = || format!("appends to {} succeed again", self.directory.display());
            (Phase::Over, is_untold.then(what))
        });
    }

    /// Returns whether no append has succeeded since the last failure.
    pub fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    fn advance(&self, next: impl FnOnce(Phase) -> (Phase, Option<String>)) {
        let mut phase = self.phase.lock().unwrap_or_else(PoisonError::into_inner);
        let (after, what) = next(*phase);
        *phase = after;
        self.is_on.store(after != Phase::Over, Relaxed);
        if let (Some(tell), Some(what)) = (self.tell.get(), what) {
            tell(&what);
        }
    }
}

/// Why a log takes no appends until it is opened again, and which records it had acknowledged.
#[derive(Clone, Debug)]
pub struct Poison {
    cause: String,
    /// Why the last attempt to open the log failed.
    refusal: Option<String>,
    try_at: Instant,
    pub promised: Option<Promised>,
    /// Whether the offsets of lost records stay unused, because others may have seen them. A command that ends reports
    /// which records the log has, and continues from there the next time.
    pub keeps_offsets: bool,
}

impl Poison {
    pub fn is_to_be_tried(&self) -> bool {
        Instant::now() >= self.try_at
    }

    /// Allows the next attempt to open the log at once, for a caller that closes it.
    pub fn close(&mut self, keeps_offsets: bool) {
        self.try_at = Instant::now();
        self.keeps_offsets = keeps_offsets;
    }

    pub fn not_reopened(&mut self, error: &Error) {
        self.refusal = Some(cause_of(error));
        self.try_at = Instant::now() + PAUSE;
    }

    /// Returns the error for appends until the log is opened again.
    pub fn error(&self) -> Error {
        let cause = &self.cause;
        let message = match &self.refusal {
            Some(refusal) => format!(
                "an earlier write or sync failed ({cause}), and the log could not be opened again: {refusal}; \
                 nothing was appended; try again in a second"
            ),
            None => format!(
                "an earlier write or sync failed ({cause}); nothing was appended; try again in a second"
            ),
        };
        Error::new(ErrorKind::Poisoned, message)
    }

    /// Describes to the operator what was found when the log was opened again.
    fn reopened(&self, directory: &Path, found: Found) -> String {
        let (directory, cause) = (directory.display(), &self.cause);
        match found {
            Found::All => format!(
                "{directory} was opened again after a failure ({cause}): no acknowledged record is lost"
            ),
            Found::Lost { first, last } => format!(
                "{directory} was opened again after a failure ({cause}): records acknowledged as buffered or written, \
                 but not yet synced, are lost ({})",
                offsets(first, last)
            ),
            Found::Another { next, promised } => format!(
                "{directory} holds another log than before ({cause}): its next offset is {next}, and was {promised}. \
                 Appends continue in this log"
            ),
        }
    }
}

/// The records that a log had acknowledged before it failed.
#[derive(Clone, Debug)]
pub struct Promised {
    /// All records below this offset were on stable storage.
    pub durable: Offset,
    /// The offset after the last record that could be read.
    pub next: Offset,
    /// The last record that was on stable storage, if it could be read. It tells this log from another one.
    pub last: Option<Record>,
}

/// Which of the acknowledged records are left in the log that was opened again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    All,
    /// Records that were not synced are lost.
    Lost {
        first: Offset,
        last: Offset,
    },
    /// Records that were on stable storage are missing, or differ: someone replaced the log's files.
    Another {
        next: Offset,
        promised: Offset,
    },
}

impl Promised {
    /// Returns the offset of [`Promised::last`].
    pub fn last_offset(durable: Offset) -> Option<Offset> {
        durable.0.checked_sub(1).map(Offset)
    }

    /// Compares the acknowledged records with a log whose next offset is `next`. `read` reads a record of that log.
    pub fn found(&self, next: Offset, read: impl FnOnce(Offset) -> Option<Record>) -> Found {
        let promised = self.next;
        let is_another = || {
            let last = self.last.as_ref()?;
            Some(read(last.offset())?.frame() != last.frame())
        };
        if next < self.durable || is_another() == Some(true) {
            Found::Another { next, promised }
        } else if next >= self.next {
            Found::All
        } else {
            let last = Offset(self.next.0 - 1);
            Found::Lost { first: next, last }
        }
    }
}

/// Returns offsets in the form that messages use.
pub fn offsets(first: Offset, last: Offset) -> String {
    if first == last {
        return format!("offset {first}");
    }
    format!("offsets {first} to {last}")
}

/// Rewords the error of the first call that found the log poisoned. The failed write may have been part of this very
/// call, so it is unknown whether the call was carried out.
pub fn as_unknown(error: Error) -> Error {
    if error.kind() != ErrorKind::Poisoned {
        return error;
    }
    let message = format!(
        "a write or sync failed ({}); this call may or may not have been carried out, and the next append opens the \
         log again",
        cause_of(&error)
    );
    Error::new(ErrorKind::Poisoned, message)
}

/// Returns the cause of an error, without the advice to open the log again. That advice is for callers who have to do
/// so themselves.
pub fn cause_of(error: &Error) -> String {
    let cause = "\n".to_owned();
    let around = proglog::Error::Poisoned { cause }.to_string();
    let message = error.to_string();
    around
        .split_once('\n')
        .and_then(|(before, after)| message.strip_prefix(before)?.strip_suffix(after))
        .map_or(message.clone(), ToOwned::to_owned)
}

/// Fails if the directory contains no log any more. Opening it would create an empty one.
pub fn require_log(directory: &Path) -> Result<()> {
    let files = files_of_log(directory).map_err(|e| could_not("list", directory, &e))?;
    if files.keys().any(|name| is_of_segment(name)) {
        return Ok(());
    }
    let directory = directory.display();
    Err(Error::new(
        ErrorKind::Io,
        format!(
            "there is no log in {directory} any more; restore its files, or restart proglog to create a new log"
        ),
    ))
}

/// Fails while another program changes the log's files.
pub fn require_quiet(directory: &Path) -> Result<()> {
    let files = || files_of_log(directory).map_err(|e| could_not("list", directory, &e));
    let before = files()?;
    thread::sleep(QUIET);
    if files()? == before {
        return Ok(());
    }
    let directory = directory.display();
    Err(Error::new(
        ErrorKind::Io,
        format!("another program is changing the files in {directory}"),
    ))
}

/// Checks whether the disk accepts writes: writes to a file that was already removed, and syncs it.
pub fn probe(directory: &Path) -> Result<()> {
    let path = directory.join("probe.tmp");
    let written = || -> io::Result<()> {
        let mut file = File::create(&path)?;
        fs::remove_file(&path)?;
        file.write_all(&[0; PROBE_BYTES])?;
        file.sync_data()
    };
    written().map_err(|e| could_not("write to", directory, &e))
}

type Files = BTreeMap<String, (u64, Option<SystemTime>)>;

/// Returns the names of the store and index files, including unfinished ones, with their sizes and modification times.
fn files_of_log(directory: &Path) -> io::Result<Files> {
    let mut files = Files::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };
        if name.contains(".store") || name.contains(".index") {
            let found = entry.metadata()?;
            files.insert(name, (found.len(), found.modified().ok()));
        }
    }
    Ok(files)
}

fn is_of_segment(name: &str) -> bool {
    let base = name
        .strip_suffix(".store")
        .or_else(|| name.strip_suffix(".index"));
    base.is_some_and(|base| base.parse::<u64>().is_ok())
}

fn could_not(act: &str, directory: &Path, error: &io::Error) -> Error {
    let directory = directory.display();
    Error::new(
        ErrorKind::Io,
        format!("could not {act} {directory}: {error}"),
    )
}
