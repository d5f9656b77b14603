//! The journal: one log in which the appends of all streams share a sync.
//!
//! While many streams are busy, an append is checked and encoded in memory, added to its log's [`Tail`], and made
//! durable in the journal (`commit.rs`). A checkpoint later writes the tails to the logs' own files (`checkpoint.rs`).
//!
//! The journal is a directory of *parts*, each a log, numbered in the order of their creation. Appends go to the last
//! part. A checkpoint ends that part, and removes it when its entries are stored elsewhere. A part that has failed is
//! never written again. The directory exists only while it is needed, and keeps other writers out of all streams.
//!
//! An entry whose loss would cost more than one append is also written to the part's *twin*: the part with the next
//! number, which has only such copies. `replay.rs` reads both.
//!
//! Without the journal, the wasm engine has 0.18 of its rate in the `1k-streams` benchmark of `make bench-server`.

mod checkpoint;
mod commit;
mod crowd;
mod entry;
mod log;
mod observer;
mod part;
mod replay;
mod schedule;
mod staging;
mod workers;

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog::{
    Clock, Durability, Offset, Options,
    embed::{JournalOwner, Sequencer},
};
use proglog_engine::{home::STREAMS, numbers::StreamId};
use tokio::time::Instant;

use self::{checkpoint::Steps, crowd::Crowd, entry::Entries};
pub(crate) use self::{entry::ReplayedLog, observer::Observer, replay::Unreadable};
pub(super) use self::{log::JournaledLog, staging::Staging};
use super::{ServedLog, Tail, commit::Job, queue::Queue};
use crate::{
    Engine, Error, ErrorKind, Home, Mode, Result,
    limits::{
        blocking::{self, SecondThread},
        budget::BUDGET,
        reserve::{LITTLE_SPACE, Reserve},
    },
    lock,
    metrics::METRICS,
    storage::home::disk::{Disk, Guard, failed},
};

/// How many bytes a part preallocates with zeros at a time. Larger steps delay more than 1 % of commits.
const PREPARE_BYTES: u64 = 256 << 10;
/// The suffix of a part whose files are being removed.
const REMOVED: &str = ".removed";
/// Lists the logs whose tails the last checkpoint could not store, for programs outside the server. The file is absent
/// if the list is empty.
const CARRIED_FILE: &str = "carried.json";
/// An empty file in the server's directory while it has a journal, so that a start notices the journal's loss.
pub(crate) const SIGN_FILE: &str = "streams.journaled";
/// An empty file in a part, by which a program outside the server asks for that part's checkpoint. In the journal's own
/// directory, it asks for the journal's removal, so that the program can write to a stream.
const WANTED_FILE: &str = "wanted";

/// When the journal is used, and how large it may become.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalLimits {
    /// The journal is used while more than this many logs are busy.
    pub(crate) few_logs: u32,
    /// It is also used, with rarer checkpoints, while more than this many were written within 600 windows.
    pub(crate) many_logs: u32,
    /// Logs count as busy together if they get appends within the same window of this length.
    pub(crate) window_ms: u32,
    /// A larger append goes to its own log, because writing it twice would cost more than a sync.
    pub(crate) append_bytes_max: u64,
    /// The maximum total size of all parts. Also bounds the memory used by tails, and the replay time at a restart.
    pub(crate) bytes_max: u64,
    /// The size of a part's segments. Recovery copies the last one.
    pub(crate) segment_bytes: u64,
    /// How many logs share one sync in a checkpoint.
    pub(crate) logs_per_sync: usize,
    /// A checkpoint of up to this many logs syncs each file. A larger one syncs the whole file system, which also waits
    /// for other programs' data.
    pub(crate) synced_singly_max: usize,
    /// How long the empty directory, and the cached state of closed logs, are kept after the last use.
    pub(crate) linger: Duration,
}

impl Default for JournalLimits {
    fn default() -> Self {
        Self {
            few_logs: 4,
            many_logs: 16,
            window_ms: 100,
            append_bytes_max: 64 << 10,
            bytes_max: BUDGET.journal_bytes_max,
            segment_bytes: 16 << 20,
            logs_per_sync: 4096,
            synced_singly_max: 16,
            linger: Duration::from_secs(30),
        }
    }
}

impl JournalLimits {
    /// Returns the defaults, with a smaller journal on a small disk: it is used only while twice its size is free.
    pub(crate) fn for_disk_of(server: &Home) -> Self {
        let share = (server.backend.space().total.bytes / 32).max(8 << 20);
        Self {
            bytes_max: share.min(BUDGET.journal_bytes_max),
            ..Self::default()
        }
    }
}

/// [Adopts](Journal::adopt) some of the replayed tails. Returns `false` if none was left.
type LoadReplayed = Box<dyn Fn() -> Result<bool> + Send + Sync>;

pub(crate) struct Journal {
    this: Weak<Self>,
    disk: Arc<dyn Disk>,
    server: Home,
    /// The directory of the streams.
    streams: PathBuf,
    /// The journal's directory.
    path: PathBuf,
    /// Encodes records with the options of the streams.
    pub(crate) sequencer: Sequencer,
    limits: JournalLimits,
    reserve: Arc<Reserve>,
    /// Why the last checkpoint has left entries in the journal.
    failure: Mutex<Option<String>>,
    /// Whether checkpoints run on the caller's thread, and only when they are asked for.
    is_simulated: bool,
    queue: Queue<(Arc<ServedLog>, Job)>,
    crowd: Crowd,
    /// The number of memberships created so far.
    members: AtomicU64,
    /// A checkpoint first calls this, or it would remove entries that no log has.
    load_replayed: OnceLock<LoadReplayed>,
    /// Held during a checkpoint. Take it before any log's `writer`.
    checkpointing: Mutex<()>,
    progress: Steps,
    /// Held during a commit. Its holder never waits for a log's `writer`.
    parts: Mutex<Parts>,
    /// Gets a new value each time the journal's directory is created, and is 0 while it does not exist. Other programs
    /// may write to a closed log then, so a new value invalidates the log's cached state. Set under `parts`.
    opening: AtomicU64,
    is_closed: AtomicBool,
    /// Whether a thread runs the checkpoints. Changed under `parts`.
    has_thread: AtomicBool,
}

#[derive(Default)]
struct Parts {
    /// The directory's lock, and the right to write to the streams.
    claim: Option<(Option<Guard>, Guard)>,
    /// The part that takes appends.
    active: Option<Active>,
    /// The numbers and sizes of the other parts, oldest first.
    ended: Vec<(u64, u64)>,
    /// The last number assigned. Part numbers and the values of `Journal::opening` share this counter.
    last_number: u64,
    /// The logs that got entries since the last checkpoint began.
    dirty: Vec<Arc<ServedLog>>,
    /// How many checkpoints have begun.
    round: u64,
    /// How many of the `dirty` logs are new.
    created: usize,
    /// The time of the first append since the last checkpoint began.
    appended: Option<Instant>,
    /// When the journal was last opened or appended to.
    used: Option<Instant>,
    /// The size of the parts that an earlier server has left, until they are removed.
    replayed_bytes: u64,
    /// Whether the last replayed entries may not be durable. If so, the journal must take no new appends.
    is_in_doubt: bool,
    /// Whether the last checkpoint has kept the old parts, because the disk is full.
    lacks_space: bool,
    /// The logs whose deletion is so far recorded only in the journal.
    deleting: Vec<Arc<ServedLog>>,
    /// Whether a part that cannot be removed is moved out of the journal.
    moves_remains: bool,
    /// Whether the journal is being removed for another writer.
    gives_way: bool,
}

struct Active {
    number: u64,
    engine: Box<dyn Engine>,
    /// The part that holds backup copies of entries. Created when the first copy is written.
    twin: Option<Box<dyn Engine>>,
    twin_thread: SecondThread,
    /// Whether the twin may have files, even if its creation has failed.
    has_twin: bool,
    /// The offset of the next entry.
    next: Offset,
    bytes: u64,
}

/// A log's membership in the journal.
pub(crate) struct Membership {
    journal: Arc<Journal>,
    /// The sort key that groups a commit's jobs by log.
    number: u64,
    /// Names the log in its entries.
    key: Box<str>,
    /// One more than the last [`Parts::round`] in which the log was added to [`Parts::dirty`].
    listed_in: AtomicU64,
    /// The last window in which [`Crowd`] has counted the log.
    counted_in: AtomicU64,
    /// The same for a write.
    written_in: AtomicU64,
    /// Whether a thread of a checkpoint is working on the log.
    is_in_step: AtomicBool,
    /// Whether the log is on another file system, and so never uses the journal.
    is_apart: AtomicBool,
}

impl Journal {
    /// Returns the journal of a server, or `None` unless the server is in a directory. Touches no files.
    pub(crate) fn new(
        server: &Home,
        options: Options,
        limits: JournalLimits,
        reserve: Arc<Reserve>,
    ) -> Option<Arc<Self>> {
        let (disk, streams) = (server.disk.clone()?, server.backend.path()?.join(STREAMS));
        Some(Arc::new_cyclic(|this| Self {
            this: this.clone(),
            disk,
            server: server.clone(),
            path: streams.join(JournalOwner::DIRECTORY),
            streams,
            sequencer: Sequencer::new(options),
            limits,
            reserve,
            failure: Mutex::default(),
            is_simulated: blocking::is_simulated(),
            queue: Queue::default(),
            crowd: Crowd::new(&limits),
            members: AtomicU64::new(0),
            load_replayed: OnceLock::new(),
            checkpointing: Mutex::default(),
            progress: Steps::default(),
            parts: Mutex::default(),
            opening: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            has_thread: AtomicBool::new(false),
        }))
    }

    pub(crate) fn member(self: &Arc<Self>, id: StreamId, name: &str) -> Membership {
        Membership {
            journal: Arc::clone(self),
            number: self.members.fetch_add(1, SeqCst),
            key: entry::key(id, name),
            listed_in: AtomicU64::new(0),
            counted_in: AtomicU64::new(0),
            written_in: AtomicU64::new(0),
            is_in_step: AtomicBool::new(false),
            is_apart: AtomicBool::new(false),
        }
    }

    /// Gives a log the tail that [`Journal::replay`] has returned.
    pub(crate) fn adopt(&self, log: &Arc<ServedLog>, tail: Tail) {
        log.view().change_tail(|it| *it = tail);
        lock(&self.parts).list(log);
    }

    /// Lets checkpoints begin.
    pub(crate) fn resume(&self, load_replayed: LoadReplayed) -> Result<()> {
        self.load_replayed.get_or_init(|| load_replayed);
        let _parts = lock(&self.parts);
        match self.opening() {
            0 => Ok(()),
            _ => self.start_checkpoints(),
        }
    }

    /// Keeps a deletion in the journal until the next start, because the replay could not remove the log's directory.
    pub(crate) fn keep_deletion(&self, log: Arc<ServedLog>) {
        lock(&self.parts).deleting.push(log);
    }

    /// Returns whether many logs were written lately, and the journal keeps other programs from changing any.
    pub(crate) fn is_usual(&self) -> bool {
        self.opening() != 0 && self.crowd.pace().is_some() && !self.crowd.has_given_way()
    }

    fn opening(&self) -> u64 {
        self.opening.load(SeqCst)
    }

    /// Creates the journal's directory unless it exists, and returns the value of `opening`.
    fn open(&self) -> Result<u64> {
        match self.opening() {
            0 => self.open_with(&mut lock(&self.parts)),
            opening => Ok(opening),
        }
    }

    fn open_with(&self, parts: &mut Parts) -> Result<u64> {
        if self.is_closed.load(SeqCst) || self.opening() == 0 && self.crowd.is_dispersed() {
            return Err(proglog::Error::Closed.into());
        }
        if self.opening() == 0 {
            // Start the checkpoint thread first: it also cleans up if `claim` fails.
            self.start_checkpoints()?;
            parts.used = Some(Instant::now());
            self.claim(parts).inspect_err(|_| self.crowd.pause())?;
            parts.last_number += 1;
            self.opening.store(parts.last_number, SeqCst);
        }
        Ok(self.opening())
    }

    /// Creates the directory durably, and locks it.
    fn claim(&self, parts: &mut Parts) -> Result<()> {
        let (disk, create) = (&*self.disk, |error| failed("create", &self.path, &error));
        self.make_directory(&self.streams)?;
        let claim = match &mut parts.claim {
            Some(claim) => claim,
            none => none.insert((None, disk.own_journal(&self.streams).map_err(create)?)),
        };
        self.make_directory(&self.path)?;
        // Sync the directory: a killed server may have left entries that are not durable yet.
        disk.sync_directory(&self.path).map_err(create)?;
        if claim.0.is_none() {
            claim.0 = Some(disk.lock_directory(&self.path)?);
        }
        // Ignore errors: the journal must work on a full disk.
        let _ = disk.write_unsynced(&self.streams.with_file_name(SIGN_FILE), &[]);
        Ok(())
    }

    /// Call this before the journal is removed, or the next start takes it for lost.
    fn remove_sign(&self) -> Result<()> {
        self.server.backend.remove(SIGN_FILE)
    }

    /// Creates a directory below the server's, durably, unless it exists.
    fn make_directory(&self, path: &Path) -> Result<()> {
        self.server.backend.create_directory(path)
    }

    /// Durably marks all entries of the logs in `names` as obsolete. Call this after the records are stored in the
    /// logs' own files, and before any offset or name is reused.
    pub(crate) fn void(&self, names: &[&str]) -> Result<()> {
        if self.opening() == 0 {
            return Ok(());
        }
        let (parts, mut entries) = (&mut *lock(&self.parts), Entries::default());
        // Skip logs that are being deleted: a void entry would tell a replay that their deletion is finished.
        let deleting = BTreeSet::from_iter(parts.deleting().iter().map(|it| it.name().to_owned()));
        (names.iter().filter(|it| !deleting.contains(**it))).for_each(|name| entries.void(name));
        // On a full disk, skip unneeded void entries: a removal must work without space for a new part.
        match self.opening() == 0
            || entries.is_empty()
            || self.is_out_of_space() && self.has_nothing_of(names)
        {
            true => Ok(()),
            false => self.append(parts, &entries),
        }
    }

    /// Journals the deletion of a log whose tail cannot be stored, and drops the tail. A replay then removes the log's
    /// directory. Checkpoints keep the entry until the log is [marked as deleted](ServedLog::mark_deleted).
    fn delete(&self, log: &Arc<ServedLog>, member: &Membership) -> Result<()> {
        let (parts, mut entries) = (&mut *lock(&self.parts), Entries::default());
        entries.deletion(member);
        self.append(parts, &entries)?;
        parts.deleting.push(Arc::clone(log));
        log.view().change_tail(std::mem::take);
        Ok(())
    }

    /// Returns whether the disk is nearly full: little more is free than the spare space kept for removals.
    pub(crate) fn is_out_of_space(&self) -> bool {
        !self.server.backend.space().free.covers(LITTLE_SPACE)
    }

    /// Appends entries durably, if there are any. After an error they may or may not be replayed.
    fn append(&self, parts: &mut Parts, entries: &Entries) -> Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        parts.appended.get_or_insert_with(Instant::now);
        let appended = (self.activate(parts)).and_then(|active| self.append_to(active, entries));
        // Read the clock after the append, so that a slow sync does not count as idle time.
        parts.used = Some(Instant::now());
        if appended.is_err() {
            // Stop using the part: another sync could succeed without writing the data that the failed one lost.
            parts.end_active();
            self.crowd.pause();
        }
        METRICS.journal_bytes.set(parts.bytes());
        appended
    }

    /// Appends entries to a part, and at the same time their copies to its twin.
    fn append_to(&self, active: &mut Active, entries: &Entries) -> Result<()> {
        let append = |engine: &dyn Engine, entries: &Entries| {
            engine.append_batch_with(&entries.records(), Durability::Synced.into())
        };
        let copies = entries.copies(active.next);
        active.bytes += entries.bytes();
        if copies.is_empty() {
            active.next = append(&*active.engine, entries)?.end;
            return Ok(());
        }
        active.has_twin = true;
        let twin_path = self.part_path(active.number + 1);
        let (this, twin) = (self.this.upgrade(), active.twin.take());
        let this = this.ok_or(proglog::Error::Closed)?;
        let (original, twin) = active.twin_thread.join(
            || append(&*active.engine, entries),
            move || {
                let twin = twin.map_or_else(|| this.open_part(&twin_path), Ok)?;
                append(&*twin, &copies).map(|_| twin)
            },
        );
        active.next = original?.end;
        active.twin = Some(twin?);
        Ok(())
    }

    fn activate<'a>(&self, parts: &'a mut Parts) -> Result<&'a mut Active> {
        let active = match parts.active.take() {
            Some(active) => active,
            None => {
                self.open_with(parts)?;
                let number = parts.last_number + 1;
                parts.last_number = number + 1;
                let engine = self.open_part(&self.part_path(number));
                Active {
                    number,
                    engine: engine.inspect_err(|_| parts.ended.push((number, 0)))?,
                    twin: None,
                    twin_thread: SecondThread::default(),
                    has_twin: false,
                    next: Offset(0),
                    bytes: 0,
                }
            }
        };
        Ok(parts.active.insert(active))
    }

    fn open_part(&self, path: &Path) -> Result<Box<dyn Engine>> {
        self.make_directory(path)?;
        let options = Options::new()
            .segment_bytes_max(self.limits.segment_bytes)
            .prepare_bytes_max(PREPARE_BYTES)
            .clock(Clock::NONE);
        let report = |what: &str| tracing::warn!("the journal: {what}");
        self.disk
            .open_log(path, Mode::Write, options, Box::new(report))
    }

    fn part_path(&self, number: u64) -> PathBuf {
        self.path.join(number.to_string())
    }

    fn removed_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("{number}{REMOVED}"))
    }

    /// Durably removes a part from the journal with a single rename. Safe to retry.
    fn retire_part(&self, number: u64) -> io::Result<()> {
        let (disk, path) = (&*self.disk, self.part_path(number));
        if disk.exists(&path)? {
            disk.rename(&path, &self.removed_path(number))?;
        }
        disk.sync_directory(&self.path)
    }

    /// Deletes the files of a retired part. Safe to retry.
    fn delete_part(&self, number: u64) -> io::Result<()> {
        let (disk, path) = (&*self.disk, self.removed_path(number));
        if !disk.exists(&path)? {
            return Ok(());
        }
        let deleted = disk.remove_directory(&path);
        if deleted.is_err() && lock(&self.parts).moves_remains {
            let name = format!("journal-{:016x}.damaged", crate::random());
            let aside = self.streams.with_file_name(name);
            disk.rename(&path, &aside)?;
            tracing::warn!(
                "{} cannot be deleted, and is no longer needed",
                aside.display()
            );
            return Ok(());
        }
        deleted
    }

    /// Removes the journal's directory if it has no parts, and was not used lately.
    fn remove_if_empty(&self) -> Result<()> {
        let parts = &mut *lock(&self.parts);
        let is_empty = parts.active.is_none() && parts.ended.is_empty() && parts.dirty.is_empty();
        let is_needed = !is_empty || self.lingers(parts);
        let Some((held, _)) = parts.claim.as_mut().filter(|_| !is_needed) else {
            return Ok(());
        };
        self.opening.store(0, SeqCst);
        // Windows cannot remove a directory that is locked.
        *held = None;
        self.remove_sign()?;
        if self.disk.identity(&self.path).is_some() {
            let removed = self.disk.remove_directory(&self.path);
            removed.map_err(|error| failed("remove", &self.path, &error))?;
        }
        parts.claim = None;
        if std::mem::take(&mut parts.gives_way) {
            // Leave the writer time to lock its stream, however long the checkpoint took.
            self.crowd.give_way();
        }
        // Ignore errors: an empty journal that reappears is removed at the next start.
        let _ = self.disk.sync_directory(&self.streams);
        Ok(())
    }

    /// Takes no more appends, writes all tails to their logs, and removes the journal.
    pub(crate) fn close(&self) -> Result<()> {
        self.crowd.disperse();
        let mut stored = self.checkpoint();
        // Checkpoint again, for a commit that was in progress during the first checkpoint.
        if stored.is_ok() && self.opening() != 0 {
            stored = self.checkpoint();
        }
        let remains = self.opening() != 0;
        self.abandon();
        let cause = match stored {
            Ok(()) if !remains => return Ok(()),
            Ok(()) => self.failure().unwrap_or("it is still in use".to_owned()),
            Err(error) => error.to_string(),
        };
        let message = format!(
            "the journal could not be emptied ({cause}); no record is lost; remove the cause, then start the \
             server or run `proglog checkpoint {}`",
            self.server
        );
        Err(Error::new(ErrorKind::Io, message))
    }

    /// Closes the journal without a checkpoint. The next server replays it.
    pub(crate) fn abandon(&self) {
        self.crowd.disperse();
        self.is_closed.store(true, SeqCst);
        let _no_checkpoint = lock(&self.checkpointing);
        let parts = std::mem::take(&mut *lock(&self.parts));
        // The logs refer to the journal, so they must be dropped outside its lock.
        drop(parts);
    }
}

impl Parts {
    /// Returns the logs that were deleted in the journal, and may still have their directories.
    fn deleting(&mut self) -> Vec<&Membership> {
        self.deleting.retain(|log| !log.is_deleted());
        (self.deleting.iter().filter_map(|it| it.member())).collect()
    }

    /// Adds a log to the next checkpoint.
    fn list(&mut self, log: &Arc<ServedLog>) {
        let is_new = |it: &Membership| it.listed_in.swap(self.round + 1, SeqCst) != self.round + 1;
        if log.member().is_some_and(is_new) {
            self.dirty.push(Arc::clone(log));
        }
    }

    /// Ends the active part and its twin, and returns them. They are closed when they are dropped.
    fn end_active(&mut self) -> Option<Active> {
        let active = self.active.take()?;
        self.ended.push((active.number, active.bytes));
        self.ended
            .extend(active.has_twin.then_some((active.number + 1, 0)));
        Some(active)
    }

    fn active_bytes(&self) -> u64 {
        self.active.as_ref().map_or(0, |it| it.bytes)
    }

    fn ended_bytes(&self) -> u64 {
        self.ended.iter().map(|(_, bytes)| bytes).sum()
    }

    fn bytes(&self) -> u64 {
        self.active_bytes() + self.ended_bytes()
    }
}
