//! The shared rows, and a server's connection to them. Each statement is atomic.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog::{Offset, format::Frame};
use proglog_engine::{
    catalog::Keys,
    joined::Edition,
    numbers::{Era, Life},
};

use crate::{Error, ErrorKind, Result, lock};

/// A bug that is planted in the storage, to show that the search finds it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Bug {
    /// An append succeeds although another server has changed the log.
    AcceptsStaleVersion,
    /// After a lost answer, a change that was stored is reported as a lost race.
    DeniesStoredChange,
    /// The era stays the same after lost commits.
    KeepsEra,
    /// A creation can finish after lost commits, although they may have held its records.
    KeepsLease,
    /// Appends are not recorded as changes.
    HidesAppends,
    /// A cursor of changes stays usable after lost commits.
    KeepsCursor,
    /// Each server takes lives from its own clock.
    IssuesNoLives,
}

/// A log with its files. See `proglog.logs` in host/postgres.
#[derive(Clone, Default)]
pub(super) struct Row {
    /// Also the id of the stream.
    pub(super) id: u64,
    pub(super) version: u64,
    pub(super) lowest: Offset,
    /// One frame for each offset, with the nonce of the change that appended it.
    pub(super) frames: Arc<Vec<(Frame, u64)>>,
    pub(super) used_ms: u64,
    pub(super) reloads: u16,
    pub(super) edition: Edition,
    /// The nonce of the last change.
    pub(super) nonce: u64,
    pub(super) has_ended: bool,
    pub(super) is_pending: bool,
    pub(super) files: BTreeMap<String, File>,
    pub(super) files_version: u64,
    /// Set once a stream has its configuration.
    pub(super) keys: Option<Arc<Keys>>,
    /// The time of the stream's next check.
    pub(super) check_ms: Option<u64>,
    /// In the row of the log at `/`: the name and the era of each change of a stream.
    pub(super) changes: Arc<Vec<(String, u64)>>,
    /// In the row of the log at `/`: the last life that was issued, and its era.
    pub(super) last_life: (u64, u64),
}

#[derive(Clone)]
pub(super) struct File {
    pub(super) version: u64,
    /// `None` once the file is removed.
    pub(super) content: Option<Arc<[u8]>>,
}

impl Row {
    pub(super) fn next(&self) -> Offset {
        self.lowest.plus(self.frames.len() as u64)
    }

    /// Returns the index in `frames` of an offset.
    pub(super) fn index(&self, offset: Offset) -> usize {
        offset.0.saturating_sub(self.lowest.0).try_into().unwrap()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.frames.iter().map(|it| it.0.bytes().len() as u64).sum()
    }

    pub(super) fn file(&self, name: &str) -> Option<&[u8]> {
        self.files.get(name)?.content.as_deref()
    }

    /// Returns the condition for writing a file. It matches no other log and no other era.
    pub(super) fn files_condition(&self) -> u64 {
        self.files_version ^ self.edition.era.0 ^ self.id
    }
}

/// The rows by their stream's name. The log at `/` has the empty name.
pub(super) type Rows = BTreeMap<String, Row>;

#[derive(Default)]
pub(super) struct Database {
    pub(super) rows: Rows,
    pub(super) era: u64,
    pub(super) recovered_ms: u64,
    pub(super) now_ms: u64,
    pub(super) bug: Option<Bug>,
}

impl Database {
    /// Goes back to earlier rows, as a failover or a restore does.
    pub(super) fn restore(&mut self, rows: Rows) {
        if self.bug != Some(Bug::KeepsEra) {
            self.era = fastrand::u64(1..);
        }
        (self.rows, self.recovered_ms) = (rows, self.now_ms);
        (self.rows.values_mut()).for_each(|it| it.edition.era = Era(self.era));
    }

    /// Inserts an empty log, unless the name is taken. Returns whether it was inserted.
    pub(super) fn insert(&mut self, name: &str, id: u64) -> bool {
        let mut row = Row {
            id,
            used_ms: self.now_ms,
            is_pending: !name.is_empty(),
            ..Row::default()
        };
        row.edition.era = Era(self.era);
        self.rows.entry(name.to_owned()).or_insert(row).id == id
    }

    pub(super) fn erase(&mut self, name: &str) {
        self.rows.remove(name);
    }

    /// See `proglog.issue_life` in host/postgres.
    pub(super) fn issue_life(&mut self, after: Life) -> Option<Life> {
        let (life, era) = &mut self.rows.get_mut("").unwrap().last_life;
        let by_clock = self.now_ms / 10;
        let leaps = std::mem::replace(era, self.era) != self.era && *life >= by_clock;
        *life = by_clock.max(after.0.max(*life) + 1);
        if leaps {
            *life += fastrand::u64(..1_000_000);
        }
        (self.bug != Some(Bug::IssuesNoLives)).then_some(Life(*life))
    }

    pub(super) fn log(&mut self, id: u64) -> Result<&mut Row> {
        (self.rows.values_mut().find(|it| it.id == id)).ok_or_else(missing)
    }

    pub(super) fn since(&self, time_ms: u64) -> Duration {
        Duration::from_millis(self.now_ms - time_ms)
    }
}

/// The outcome of a statement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fate {
    Answered,
    StatementLost,
    AnswerLost,
}

pub(super) trait Observer: Send + Sync {
    /// Called before each statement, while the database is unlocked.
    fn before(&self, server: usize, statement: &'static str, is_commit: bool) -> Fate;
    fn after_commit(&self, server: usize);
}

pub(super) struct Connection {
    pub(super) database: Arc<Mutex<Database>>,
    pub(super) observer: Weak<dyn Observer>,
    pub(super) server: usize,
    /// Whether logs answer reads from the frames of their last statement.
    pub(super) caches_frames: bool,
    /// The era as of the last statement.
    pub(super) era: AtomicU64,
    /// Set when the server is killed. Nothing that it does afterwards reaches the database.
    pub(super) is_cut: AtomicBool,
}

impl Connection {
    pub(super) fn query<T>(
        &self,
        statement: &'static str,
        read: impl FnOnce(&Database) -> Result<T>,
    ) -> Result<T> {
        self.run(statement, false, |it| read(it))
    }

    /// Runs a statement that may change rows. After [`ErrorKind::Unavailable`], its outcome is unknown.
    pub(super) fn commit<T>(
        &self,
        statement: &'static str,
        change: impl FnOnce(&mut Database) -> Result<T>,
    ) -> Result<T> {
        self.run(statement, true, change)
    }

    fn run<T>(
        &self,
        statement: &'static str,
        is_commit: bool,
        work: impl FnOnce(&mut Database) -> Result<T>,
    ) -> Result<T> {
        let observer = self.observer.upgrade();
        let observer = (observer.filter(|_| !self.is_cut.load(SeqCst))).ok_or_else(unavailable)?;
        let fate = observer.before(self.server, statement, is_commit);
        if fate == Fate::StatementLost {
            return Err(unavailable());
        }
        let mut database = lock(&self.database);
        self.era.store(database.era, SeqCst);
        let before = is_commit.then(|| database.fingerprints());
        let answer = work(&mut database);
        before.inspect(|it| database.note_changes(it));
        drop(database);
        if is_commit && answer.is_ok() {
            observer.after_commit(self.server);
        }
        match fate {
            Fate::Answered => answer,
            _ => Err(unavailable()),
        }
    }
}

pub(super) fn missing() -> Error {
    Error::new(ErrorKind::NotFound, "the log was deleted")
}

pub(super) fn unavailable() -> Error {
    Error::new(ErrorKind::Unavailable, "the storage did not answer")
}
