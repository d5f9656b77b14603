//! Wraps a log with the state that a server needs: a queue of appends that share syncs, the end offset visible to
//! readers, and the readers waiting for records. The log at `/` and each stream are served through a [`ServedLog`].
//! This layer knows no protocol, and imports nothing from `streams`. It carries a stream's lives, closure and summary
//! in its [`Bounds`], and leaves every decision about them to its [`Policy`].
//!
//! Take locks in this order: `maintenance`, `writer`, the journal's `parts`, then the locks of `readers`, `audience` and `view`.

#[path = "served/commit/append.rs"]
mod append;
#[path = "served/commit/attempt.rs"]
mod attempt;
#[path = "served/queue/blocking_permit.rs"]
mod blocking_permit;
#[path = "served/reader/body.rs"]
mod body;
#[path = "served/reader/chunk.rs"]
mod chunk;
#[path = "served/locked/closing.rs"]
mod closing;
mod commit;
mod edition;
#[path = "served/clustered/group_commit.rs"]
mod group_commit;
#[path = "served/clustered.rs"]
mod joined;
mod journal;
#[path = "served/reader/last.rs"]
mod last;
#[path = "served/reader/live.rs"]
mod live;
mod open_logs;
mod policy;
mod queue;
#[path = "served/reader/read.rs"]
mod read;
#[path = "served/reader/positions.rs"]
mod readers;
mod reading;
mod redacted;
#[path = "served/commit/request.rs"]
mod request;
#[path = "served/activity.rs"]
mod resting;
#[path = "served/journal/staging.rs"]
mod staging;
mod tail;
#[path = "served/clustered/turn.rs"]
mod turn;
#[path = "served/commit/verdict.rs"]
mod verdict;
#[path = "served/locked.rs"]
mod writer;

use std::{
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, TryLockError, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use proglog::Offset;
use proglog_engine::{joined::Edition, numbers::Revision};
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};

pub use self::last::first_of_last;
pub(crate) use self::{
    append::{Append, Appended},
    chunk::{Chunk, Format, Stored},
    commit::{Commit, Request},
    edition::{check_edition, edition_of, rewritable},
    group_commit::CommitGroups,
    joined::{Need, Peers},
    journal::{
        Journal, JournalLimits, Membership, Observer, ReplayedLog, SIGN_FILE as JOURNAL_SIGN,
        Unreadable,
    },
    open_logs::{descriptor_for_connection, limit_senders},
    policy::{Change, NoPolicy, Policy, StreamFiles, Summary},
    queue::{Queue, Worker, submit},
    read::{Read, Scope, Start},
    readers::{FILE as READERS_FILE, Position, ReaderQuota, Readers},
    redacted::{OffsetRange, Redacted},
    request::{Judged, Messages, Posted},
    resting::Resting,
    tail::{TAIL_FILE, Tail},
    verdict::Verdict,
    writer::flush,
};
use self::{live::Audience, open_logs::OpenLog, writer::Writer};
pub(crate) use crate::lives::{Cursor, Lives};
use crate::{Engine, Error, ErrorKind, Home, Outcome, blocking, error::LeavingLog, lock, random};

/// How many calls may use a stream at the same time, so that a slow disk under one stream cannot take all threads.
const STREAM_CALLS_MAX: usize = 16;
/// How many calls may use the log at `/` at the same time. This exceeds the number of processors, because most calls
/// wait for the disk.
const SHARED_CALLS_MAX: usize = 64;

pub(crate) struct ServedLog {
    this: Weak<Self>,
    /// The name of this log in diagnostic messages.
    label: String,
    home: Option<Home>,
    /// Whether the embedding program owns the engine, and may change the log without notifying the server.
    is_shared: bool,
    sharing: Sharing,
    queue: Queue<commit::Job>,
    /// Held during a commit, and while the log is opened, recovered or closed.
    writer: Mutex<Writer>,
    /// Held during a removal or a fork. Appends continue meanwhile.
    maintenance: Mutex<()>,
    view: watch::Sender<View>,
    /// The offset of the first record awaiting a shared sync, or `u64::MAX` if there is no such record. This record and
    /// all later ones are hidden from readers, because their offsets could be reused after a crash.
    hidden_from: AtomicU64,
    pub(crate) readers: Readers,
    /// The shared reads and waiting readers. Allocated on first use.
    audience: OnceLock<Box<Audience>>,
    calls: Arc<Semaphore>,
    /// Separate permits for calls that wait for `maintenance`, so that they cannot starve readers of threads.
    maintenance_calls: Arc<Semaphore>,
    /// Whether a task polls a shared engine for new records.
    is_polled: AtomicBool,
    /// The offset of the damaged record that was last reported.
    reported_damage: AtomicU64,
    /// The origin of `used_ms`: the log's last use before this `ServedLog` was constructed.
    created: Instant,
    /// The time of the last use, in milliseconds since `created`. 0 until the first.
    used_ms: AtomicU64,
    users: AtomicUsize,
    /// The memory that the policy's senders add to the total of all logs. Changed under `writer`.
    sender_bytes: AtomicU64,
}

/// A log's mode, with its share in the journal or in a commit group.
pub(crate) enum Sharing {
    /// No other server appends. A stream in a directory is a member of the journal.
    Sole(Option<Membership>),
    /// Other servers append too.
    Joined(Box<Peers>),
}

/// The state of the log that readers see. Each commit publishes a new view, so readers never wait for a sync.
#[derive(Default)]
struct View {
    bounds: Bounds,
    /// `false` until the log is first opened, and while its end is being truncated.
    is_current: bool,
    /// `None` while the log is closed, and while its end is being truncated.
    open: Option<Arc<OpenLog>>,
    /// The records that are not in the files yet. Frames from `bounds.next` on are not durable yet.
    tail: Tail,
    /// The value of `Journal::opening` when `bounds` were last checked against the closed log's files, or 0.
    opening: u64,
    /// The error of the last append, if the log itself failed.
    failure: Option<Error>,
}

/// The range of offsets that is visible to readers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bounds {
    pub(crate) lowest: Offset,
    /// The offset after the last visible record.
    pub(crate) next: Offset,
    /// The offset after the last message of a closed stream. This excludes a final record that only marks the closure.
    pub(crate) closed_at: Option<Offset>,
    /// The records below this offset came from the source of a fork.
    pub(crate) inherited_below: Offset,
    pub(crate) lives: Arc<Lives>,
    /// Changes when the summary changes or records are removed, but not when `lowest` merely rises. A stream's revision
    /// survives restarts.
    pub(crate) revision: Revision,
    pub(crate) summary: Option<Arc<Summary>>,
    pub(crate) may_have_gaps: bool,
    pub(crate) redacted: Redacted,
    /// The approximate size of a stream's records.
    pub(crate) bytes: u64,
    /// The edition of a joined server's log that these bounds describe.
    pub(crate) edition: Edition,
    /// Incremented before offsets are reused for new records.
    cuts: u64,
    is_deleted: bool,
}

impl Bounds {
    /// Returns the offset after the last message.
    pub(crate) fn end(&self) -> Offset {
        self.closed_at.unwrap_or(self.next)
    }

    /// Estimates the size of a chunk of up to `bytes_max` that begins at the lowest offset.
    fn chunk_bytes(&self, bytes_max: usize) -> usize {
        usize::try_from(self.bytes).map_or(bytes_max, |it| it.min(bytes_max))
    }
}

/// A guard that marks a log as in use by a request. The stream's time to live is suspended while the guard exists.
pub(crate) struct InUse(Arc<ServedLog>);

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.touch();
        self.0.users.fetch_sub(1, Relaxed);
    }
}

impl ServedLog {
    /// Serves the log at `/`, which stays open. `home` stores its metadata.
    pub(crate) fn shared(
        engine: Arc<Box<dyn Engine>>,
        policy: Box<dyn Policy>,
        home: Option<Home>,
    ) -> Arc<Self> {
        let (label, resting) = ("the log at /".to_owned(), Resting::new(false));
        let sharing = match home.as_ref().is_some_and(Home::is_joined) {
            true => Sharing::Joined(Peers::new(None, || None)),
            false => Sharing::Sole(None),
        };
        Self::new(label, policy, Some(engine), home, resting, sharing)
    }

    /// Returns a placeholder log that cannot be opened, so that checkpoints keep its records in the journal.
    pub(crate) fn held_back(home: Home, member: Membership) -> Arc<Self> {
        let (label, policy) = (home.to_string(), Box::new(NoPolicy));
        let (resting, sharing) = (Resting::new(false), Sharing::Sole(Some(member)));
        let log = Self::new(label, policy, None, Some(home), resting, sharing);
        lock(&log.writer).fail(&Error::new(
            ErrorKind::Io,
            "it could not be read at the start",
        ));
        log
    }

    /// Serves a log that `policy` opens on demand, unless it has a `shared` engine.
    pub(crate) fn new(
        label: String,
        policy: Box<dyn Policy>,
        shared: Option<Arc<Box<dyn Engine>>>,
        home: Option<Home>,
        resting: Resting,
        sharing: Sharing,
    ) -> Arc<Self> {
        let open = shared.map(|engine| OpenLog::new(engine, None));
        let writer = Writer {
            policy,
            open,
            generation: None,
            is_settled: resting.is_settled(),
            is_deleted: false,
            failure: None,
            staging: None,
            reading: None,
        };
        let (mut view, is_shared) = (View::default(), writer.open.is_some());
        view.bounds.revision = Revision(random());
        view.bounds.next = resting.settled_end.unwrap_or_default();
        view.open.clone_from(&writer.open);
        let calls_max = if is_shared {
            SHARED_CALLS_MAX
        } else {
            STREAM_CALLS_MAX
        };
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            label,
            is_shared,
            sharing,
            queue: Queue::default(),
            writer: Mutex::new(writer),
            maintenance: Mutex::default(),
            view: watch::Sender::new(view),
            hidden_from: AtomicU64::new(u64::MAX),
            readers: Readers::new(home.clone()),
            home,
            audience: OnceLock::new(),
            calls: Arc::new(Semaphore::new(calls_max)),
            maintenance_calls: Arc::new(Semaphore::new(STREAM_CALLS_MAX)),
            is_polled: AtomicBool::new(false),
            reported_damage: AtomicU64::new(u64::MAX),
            created: resting.used,
            used_ms: AtomicU64::new(0),
            users: AtomicUsize::new(0),
            sender_bytes: AtomicU64::new(0),
        })
    }

    fn member(&self) -> Option<&Membership> {
        match &self.sharing {
            Sharing::Sole(member) => member.as_ref(),
            Sharing::Joined(_) => None,
        }
    }

    fn peers(&self) -> Option<&Peers> {
        match &self.sharing {
            Sharing::Sole(_) => None,
            Sharing::Joined(peers) => Some(peers),
        }
    }

    /// Returns where the log's metadata is kept. `None` on a server without streams.
    pub(crate) fn home(&self) -> Option<&Home> {
        self.home.as_ref()
    }

    /// Runs `work`, which may block, on another thread. Use this to call the methods that are not `async`.
    pub(crate) async fn call<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let log = Arc::clone(self);
        blocking::run(&self.calls, move || log.finish_call(work(&log))).await
    }

    /// Like [`ServedLog::call`], for work that [pauses maintenance](ServedLog::pause_maintenance), and so may have to wait
    /// for a whole compaction.
    pub(crate) async fn call_alone<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let log = Arc::clone(self);
        blocking::run(&self.maintenance_calls, move || log.finish_call(work(&log))).await
    }

    fn finish_call<T>(&self, done: Outcome<T>) -> Outcome<T> {
        self.limit_engine_memory();
        done.map_err(|error| match error.log_kind() {
            // The stream was deleted while this request was in progress.
            Some(ErrorKind::Closed) if !self.is_shared => self.gone(),
            _ => self.unless_erased(error),
        })
    }

    /// Returns the bounds if they are known without asking the engine.
    pub(crate) fn known_bounds(&self) -> Option<Bounds> {
        let view = self.view.borrow();
        (view.is_current && !self.is_shared).then(|| view.bounds.clone())
    }

    pub(crate) async fn bounds(self: &Arc<Self>) -> Outcome<Bounds> {
        match self.known_bounds() {
            Some(bounds) => Ok(bounds),
            None => self.call(Self::current_bounds).await,
        }
    }

    /// Returns the bounds. Opens the log for writing only if they cannot be determined read-only.
    pub(crate) fn current_bounds(&self) -> Outcome<Bounds> {
        match self.load_to_read().then(|| self.known_bounds()).flatten() {
            Some(bounds) => Ok(bounds),
            None => self.inspect_anyway(|_, bounds| Ok(bounds)),
        }
    }

    /// Runs a read-only `call` on the engine. Waits for a running commit only if the log must first be opened or its
    /// tail stored.
    pub(crate) fn inspect<T>(
        &self,
        call: impl FnOnce(&dyn Engine, Bounds) -> Outcome<T>,
    ) -> Outcome<T> {
        let (open, bounds) = self.opened()?;
        call(open.engine(), bounds)
    }

    fn opened(&self) -> Outcome<(Arc<OpenLog>, Bounds)> {
        let view = self.view.borrow();
        let open = view.open.clone().filter(|_| view.tail.is_empty());
        let found = open.map(|open| (open, view.bounds.clone()));
        drop(view);
        let (open, mut bounds) = match found {
            Some(found) => found,
            None => {
                let mut writer = lock(&self.writer);
                (self.ready(&mut writer)?, self.view.borrow().bounds.clone())
            }
        };
        if self.is_shared {
            (bounds.lowest, bounds.next) = self.visible(open.engine())?;
        }
        Ok((open, bounds))
    }

    /// Changes the view without waking readers.
    fn change_view<T: Default>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        let mut result = T::default();
        self.view.send_if_modified(|view| {
            result = change(view);
            false
        });
        result
    }

    fn has_tail(&self) -> bool {
        !self.view.borrow().tail.is_empty()
    }

    /// Blocks truncations, redactions and compactions until the returned guard is dropped.
    pub(crate) fn pause_maintenance(&self) -> MutexGuard<'_, ()> {
        lock(&self.maintenance)
    }

    pub(crate) fn in_use(self: &Arc<Self>) -> InUse {
        self.users.fetch_add(1, Relaxed);
        self.touch();
        InUse(Arc::clone(self))
    }

    pub(crate) fn touch(&self) {
        let now_ms = u64::try_from(self.created.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.used_ms.store(now_ms.max(1), Relaxed);
    }

    /// Returns whether a request has used this `ServedLog`, or is using it.
    pub(crate) fn was_used(&self) -> bool {
        self.users.load(Relaxed) > 0 || self.used_ms.load(Relaxed) > 0
    }

    /// Returns the time since a request last began or ended.
    pub(crate) fn idle(&self) -> Duration {
        let used = Duration::from_millis(self.used_ms.load(Relaxed));
        self.created.elapsed().saturating_sub(used)
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.view.borrow().bounds.is_deleted
    }

    /// Returns whether the log can be closed without waiting for other work or storing its tail.
    pub(crate) fn is_at_rest(&self) -> bool {
        let is_failing = || {
            self.member()
                .is_some_and(|it| it.journal.failure().is_some())
        };
        let is_free = !matches!(self.maintenance.try_lock(), Err(TryLockError::WouldBlock));
        is_free && (!self.has_tail() || is_failing())
    }

    /// Returns the time since the last request, or `None` while a request is using the log.
    pub(crate) fn unused_for(&self) -> Option<Duration> {
        (self.users.load(Relaxed) == 0).then(|| self.idle())
    }
}

impl LeavingLog for ServedLog {
    fn home(&self) -> Option<&Home> {
        Self::home(self)
    }

    fn is_deleted(&self) -> bool {
        Self::is_deleted(self)
    }
}
