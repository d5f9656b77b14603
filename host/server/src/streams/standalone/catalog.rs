//! The catalog of a single server: an index of its streams in memory, which it stores late in one file.
//!
//! The streams' own files are the truth. A request finds its stream by name without the catalog, and each start compares
//! the two (`comparison.rs`). Only a stream's last use is nowhere else. If that may be outdated, it becomes the present.
//!
//! * An append only marks its stream as changed. The next reader of the catalog updates the rows of such streams, and
//!   gives each a new *position*.
//! * The catalog's file is written within a second. It is written at once for a fork, for a use that the expiry's grace
//!   period would not cover, and before a cursor names a new position.
//! * Each row has a *stamp*, a hash of its files' sizes and times. The stamp is 0 while the server is changing them, so
//!   a busy stream causes no further writes. At startup, a stamp that differs counts as a change and as a use.
//! * Maintenance loads a stream before it removes anything.
//! * Each row lists its stream's files. A file that disappears without a trace of its removal is reported as lost. An
//!   outdated catalog causes only a warning.
//! * Until the catalog knows all forks, a deleted stream stays in place, as if it had forks.

mod audit;
mod changes;
mod comparison;
mod file;
mod index;
mod inventory;
mod losses;
mod marks;
mod patrol;
mod presence;
mod restored;
mod row;
mod time;

use std::{
    collections::{HashMap, HashSet},
    mem,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, Weak, atomic::AtomicBool},
    time::Duration,
};

use proglog_engine::{
    catalog::{Catalog, Changes, Entry, LogState, RETAIN_EVERY, Recovery, Removal, Since, Totals},
    home::HomeBackend,
    numbers::{Life, LogId, LogVersion, StreamId},
};

pub use self::marks::mark_changed;
pub(crate) use self::{
    audit::{find_losses, find_vanished, lacks_of_served, listed_names},
    comparison::CatalogLoader,
    losses::LossDetector,
    restored::list_restored,
};
pub(in crate::streams) use self::{file::Occasion, row::Row};
use self::{file::Stored, index::Index, inventory::Inventory, row::Update, time::Time};
pub(crate) use crate::storage::files::CATALOG_FILE as FILE;
use crate::{
    Home, Result, lock,
    log::Resting,
    metadata::config::{Config, OwnerKey, home_of},
    storage::files,
    streams::{
        Stream,
        accounts::{Accounts, Usage},
        clock::ServerClock,
        followers::Followers,
    },
};

/// How many streams are checked per batch. Shutdown waits for the running batch.
const TAKEN_MAX: usize = 512;

pub(crate) struct OwnCatalog {
    server: Home,
    accounts: Arc<Accounts>,
    pub(in crate::streams) updates: Arc<Updates>,
    /// Take it after `Registry::named`.
    state: Mutex<CatalogState>,
    /// Held while the files are written. Take it before `state`.
    stored: Mutex<Stored>,
    /// Whether a command has the streams. Clients cannot reach them then, so its run does not end an outage.
    pub(crate) is_command: AtomicBool,
}

/// The streams in memory whose rows are outdated. An append only queues its stream, and does so once until the catalog is read.
pub(in crate::streams) struct Updates {
    streams: Mutex<Vec<Weak<Stream>>>,
    followers: Arc<Followers>,
}

struct CatalogState {
    stage: Stage,
    /// Whether the file had all forks, and no other program has served the streams since it was written.
    had_forks: bool,
    /// Whether each stream in the file must still exist, unless its removal has left a trace.
    had_streams: bool,
    /// Whether the last run stopped with the present beginning of every stream in its inventory.
    had_beginnings: bool,
    /// The name after which the next patrol begins.
    patrolled: String,
    /// The names of streams of unknown size, by their owners, as of the last search.
    unmeasured: HashMap<Arc<str>, Vec<String>>,
    index: Index,
    time: Time,
    /// The id and the last life of each stream that had expired at the last stop.
    expired: HashSet<(StreamId, Life)>,
    /// What has happened before the file was read.
    early: Vec<Event>,
}

/// How far the catalog is loaded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Unread,
    /// It has the rows from its file.
    Read,
    /// It has a row for each stream, and no others. The files of removed streams are known.
    Listed,
    /// Each row has been compared with its stream's files.
    Compared,
}

enum Event {
    Loaded(Weak<Stream>, bool),
    Removed(String, Option<Removal>),
    Damaged(String),
    LostEnd(String, StreamId),
}

impl CatalogState {
    fn stage_of_forks(&self) -> Stage {
        match self.had_forks {
            true => Stage::Listed,
            false => Stage::Compared,
        }
    }
}

impl Updates {
    pub(in crate::streams) fn push(&self, stream: &Weak<Stream>, name: &str) {
        lock(&self.streams).push(stream.clone());
        self.followers.wake(name);
    }
}

impl OwnCatalog {
    /// Touches no files.
    pub(in crate::streams) fn new(
        server: Home,
        clock: Arc<ServerClock>,
        accounts: Arc<Accounts>,
        followers: Arc<Followers>,
    ) -> Self {
        Self {
            state: Mutex::new(CatalogState {
                stage: Stage::Unread,
                had_forks: false,
                had_streams: false,
                had_beginnings: false,
                patrolled: String::new(),
                unmeasured: HashMap::new(),
                index: Index::default(),
                time: Time::new(clock),
                expired: HashSet::new(),
                early: Vec::new(),
            }),
            updates: Arc::new(Updates {
                streams: Mutex::default(),
                followers,
            }),
            stored: Mutex::default(),
            is_command: AtomicBool::new(false),
            server,
            accounts,
        }
    }

    /// Returns an unread catalog for a program that serves no streams.
    fn detached(server: &Home) -> Self {
        let clock = Arc::new(ServerClock::load(server, proglog::Clock::default()));
        Self::new(server.clone(), clock, Arc::default(), Arc::default())
    }

    /// Locks the state, and first brings the queued streams' rows up to date.
    fn current(&self) -> MutexGuard<'_, CatalogState> {
        let mut state = lock(&self.state);
        if state.stage > Stage::Unread {
            let queued = mem::take(&mut *lock(&self.updates.streams));
            for stream in queued.iter().filter_map(Weak::upgrade) {
                state.update(&stream);
            }
        }
        state
    }

    pub(in crate::streams) fn stage(&self) -> Stage {
        lock(&self.state).stage
    }

    /// Returns the stage from which the catalog has all forks. Another program may have replaced a stream by a fork.
    pub(in crate::streams) fn stage_of_forks(&self) -> Stage {
        lock(&self.state).stage_of_forks()
    }

    /// Returns whether a stream may exist, as far as the catalog knows.
    pub(in crate::streams) fn may_have(&self, name: &str) -> bool {
        let state = lock(&self.state);
        state.stage < Stage::Listed || state.index.get(name).is_some_and(|it| !it.is_damaged)
    }

    pub(in crate::streams) fn may_have_any(&self) -> bool {
        let state = lock(&self.state);
        state.stage < Stage::Listed || !state.index.rows().is_empty()
    }

    /// Calls `look` on a stream's row.
    pub(in crate::streams) fn with_row<T>(
        &self,
        name: &str,
        look: impl FnOnce(&Row) -> T,
    ) -> Option<T> {
        self.current().index.get(name).map(look)
    }

    /// Returns the names of the streams that `is_wanted` accepts. Visits all rows.
    pub(in crate::streams) fn select(
        &self,
        is_wanted: impl Fn(&Row, &Index) -> bool,
    ) -> Vec<String> {
        let index = &self.current().index;
        let rows = index.rows().iter().filter(|it| is_wanted(it.1, index));
        rows.map(|it| index::text(it.0)).collect()
    }

    pub(in crate::streams) fn forks_of(&self, source: StreamId) -> Vec<String> {
        let index = &self.current().index;
        index.forks_of(source).map(|it| index::text(it.0)).collect()
    }

    pub(in crate::streams) fn has_fork(
        &self,
        source: StreamId,
        counts: impl Fn(&Row) -> bool,
    ) -> bool {
        self.current().index.forks_of(source).any(|it| counts(it.1))
    }

    /// Returns what this run remembers of a stream that is being loaded, and its place in its owner's account.
    pub(in crate::streams) fn recall(
        &self,
        config: &Config,
    ) -> Option<(Resting, Option<Arc<Usage>>)> {
        let (template, state) = (config.template(), lock(&self.state));
        let row = state
            .index
            .get(&config.name)
            .filter(|it| it.is_of(config, &template))?;
        let end = row.end.filter(|_| row.is_settled).map(|it| it.next);
        Some((Resting::after(state.idle(row), end), row.usage.clone()))
    }

    /// Returns whether a stream's time to live is over, unless it has grace.
    pub(in crate::streams) fn is_overdue(&self, name: &str) -> bool {
        let state = lock(&self.state);
        let row = state.index.get(name);
        row.is_some_and(|row| row.facts.ttl.is_some_and(|it| state.idle(row) >= it))
    }

    /// Connects a stream in memory with its row, and adds the row if it is missing. Set `is_changed` unless the stream
    /// was only read from its files.
    pub(in crate::streams) fn add(&self, stream: &Arc<Stream>, is_changed: bool) {
        let (updates, config) = (Arc::clone(&self.updates), Arc::clone(&stream.config));
        let queued = Arc::downgrade(stream);
        stream
            .file
            .report_to(move || updates.push(&queued, &config.name));
        if lock(&self.state).expired.contains(&stream.id_and_life()) {
            stream.expire();
        }
        self.apply(
            &stream.config.name,
            Event::Loaded(Arc::downgrade(stream), is_changed),
        );
    }

    pub(in crate::streams) fn remove(&self, name: &str, cause: Option<Removal>) {
        self.apply(name, Event::Removed(name.to_owned(), cause));
    }

    fn apply(&self, name: &str, event: Event) {
        self.change(name, |state| match state.stage {
            Stage::Unread => state.early.push(event),
            _ => state.apply(event),
        });
    }

    /// Runs `change`, and wakes the stream's followers if it is to be named.
    fn change(&self, name: &str, change: impl FnOnce(&mut CatalogState)) {
        let mut state = lock(&self.state);
        let before = state.index.position;
        change(&mut state);
        if state.index.position != before {
            self.updates.followers.wake(name);
        }
    }

    /// Takes a stream's last state before it leaves memory. `stamp` describes its files, if this server has changed them.
    pub(in crate::streams) fn release(
        &self,
        stream: &Arc<Stream>,
        is_settled: bool,
        (stamp, inventory): (Option<u64>, Option<Inventory>),
    ) {
        inventory.inspect(|&it| self.revise(&stream.config.name, |_| it));
        let state = &mut *lock(&self.state);
        state.update(stream);
        // Leave an old stamp to the comparison, which must see whether another program has used the stream.
        let stamp = stamp.filter(|_| state.stage == Stage::Compared || stream.is_new);
        state.index.edit(&stream.config.name, |row| {
            (row.stream, row.is_settled) = (Weak::new(), is_settled);
            stamp.map_or(Update::None, |it| row.set_stamp(it))
        });
    }

    /// Notes the last use of a stream in memory.
    pub(in crate::streams) fn note_use(&self, stream: &Arc<Stream>) {
        lock(&self.state).update(stream);
    }

    /// Returns whether the stored last use of a stream is earlier than the present.
    pub(in crate::streams) fn lacks_use(&self, name: &str) -> bool {
        let state = lock(&self.state);
        (state.index.get(name)).is_some_and(|it| it.stored_use_ms < state.time.now_ms())
    }

    /// Treats a stream as changed and used, unless its files have the stamp in its row. Returns whether they differ.
    pub(in crate::streams) fn compare(&self, name: &str, stamp: u64) -> bool {
        let mut differs = true;
        self.change(name, |state| {
            differs = stamp == 0 || state.index.get(name).is_none_or(|it| it.stamp != stamp);
            match state.index.get(name) {
                // The stream may have been loaded before its row.
                Some(row) if !differs => {
                    _ = row
                        .stream
                        .upgrade()
                        .inspect(|it| it.set_idle(state.idle(row)))
                }
                _ => state.outdate(name),
            }
        });
        differs
    }

    /// Hides a stream from lists until it can be loaded.
    pub(in crate::streams) fn note_damage(&self, name: &str) {
        self.revise(name, Inventory::without_beginning);
        self.apply(name, Event::Damaged(name.to_owned()));
    }

    /// Raises the alarm for a stream's last records, also before the file is read.
    pub(in crate::streams) fn note_lost_end(&self, name: &str, id: StreamId) {
        self.apply(name, Event::LostEnd(name.to_owned(), id));
    }

    /// Has a stream read by its next check, which comes soon, and named once that works, or at the next start.
    pub(in crate::streams) fn read_again(&self, name: &str) {
        let state = &mut *lock(&self.state);
        let check_ms = state.time.check_ms_after(RETAIN_EVERY);
        state.index.edit(name, |row| {
            (row.must_be_read, row.check_ms) = (true, row.check_ms.min(check_ms));
            row.set_stamp(0)
        });
    }

    /// Keeps a stream expired after the next start, which may otherwise give it grace.
    pub(in crate::streams) fn expire(&self, name: &str) {
        let state = &mut *self.current();
        let row = state.index.get(name).filter(|it| !it.facts.is_deleted);
        state.expired.extend(row.map(|it| (it.id, it.life)));
    }

    /// Returns whether the catalog is sure that a fork of `source` is not deleted.
    pub(in crate::streams) fn has_known_fork(&self, source: &Stream) -> bool {
        self.stage() == Stage::Compared
            && self.has_fork(source.config.id, |it| !it.facts.is_deleted)
    }

    pub(in crate::streams) fn knows_forks(&self) -> bool {
        self.stage() >= self.stage_of_forks()
    }

    /// Returns a hash of the sizes and times of a stream's files, or 0 if they cannot be listed. `None` on NATS.
    pub(in crate::streams) fn stamp_of(&self, home: &Home) -> Option<u64> {
        let (disk, path) = self.server.locate(home)?;
        let counts = |name: &str| files::is_segment_or(files::STAMPED, name);
        Some(disk.stamp(path, counts).map_or(0, |it| it.max(1)))
    }

    pub(super) fn store_changes(&self) {
        // Ignore errors: the streams work without it, and their own writes report a failing disk.
        let _ = self.store(Occasion::Routine);
    }

    /// Returns an owner's streams of unknown size. One search serves all owners, since it visits every row.
    fn unmeasured(&self, owner: &str) -> Vec<String> {
        let state = &mut *self.current();
        if !state.unmeasured.contains_key(owner) {
            state.unmeasured.clear();
            for (name, row) in state.index.rows() {
                if let Some(usage) = row.usage.as_ref().filter(|it| it.is_unmeasured()) {
                    let names = state.unmeasured.entry(Arc::clone(&usage.account.owner));
                    names.or_default().push(index::text(name));
                }
            }
        }
        state.unmeasured.remove(owner).unwrap_or_default()
    }

    fn entry(&self, state: &CatalogState, name: &[u8], row: &Row) -> Option<Entry> {
        let (name, stream) = (index::text(name), row.stream.upgrade());
        let idle = stream
            .as_ref()
            .map(|it| it.unused_for().unwrap_or_default());
        Some(Entry {
            home: home_of(&self.server, &name).ok()?.backend,
            config: match row.is_damaged {
                true => Vec::new(),
                false => Config::from_template(&row.facts.template, &name, row.id),
            },
            ticket: 0,
            is_due: false,
            log: (!row.must_be_read).then(|| LogState {
                identity: LogId(row.id.0),
                version: LogVersion(row.position),
                idle: idle.unwrap_or_else(|| state.idle(row)),
                now_ms: u64::MAX,
                is_empty: row
                    .end
                    .is_some_and(|it| it.lowest >= it.next && !it.is_closed),
                has_ended: state.expired.contains(&(row.id, row.life))
                    || stream.is_some_and(|it| it.is_leaving() || it.is_marked_expired()),
            }),
            end: row.end,
            name,
        })
    }
}

impl Catalog for OwnCatalog {
    fn list(&self, names: Range<&[u8]>, count: usize) -> Result<Vec<Entry>> {
        let state = self.current();
        let rows = index::within(state.index.rows(), names);
        let entries = rows.filter_map(|(name, row)| self.entry(&state, name, row));
        Ok(entries.take(count).collect())
    }

    fn changes(&self, names: &[Range<Vec<u8>>], since: Since<'_>, count: usize) -> Result<Changes> {
        self.find_changes(names, since, count)
    }

    fn forks(&self) -> Result<Vec<Arc<dyn HomeBackend>>> {
        let names = self.select(|row, _| row.facts.source.is_some());
        let home = |name: &String| Ok(home_of(&self.server, name)?.backend);
        names.iter().map(home).collect()
    }

    fn take_due(&self) -> Result<Vec<Entry>> {
        let state = &mut *self.current();
        let now_ms = state.time.check_ms_after(Duration::ZERO);
        // Wait for the comparison: it may find a later use, or a fork.
        let count = TAKEN_MAX * usize::from(state.stage == Stage::Compared);
        let names = state.index.take_due(now_ms, count);
        let entry = |name: &Arc<[u8]>| self.entry(state, name, state.index.rows().get(name)?);
        Ok(names.iter().filter_map(entry).collect())
    }

    fn postpone(&self, checked: &[(Entry, Option<Duration>)]) -> Result<()> {
        let state = &mut *self.current();
        for (entry, delay) in checked {
            let check_ms = delay.map_or(u64::MAX, |it| state.time.check_ms_after(it));
            state.index.edit(&entry.name, |row| {
                // Keep an earlier time that a change has set since the stream was taken.
                (row.check_ms, row.is_taken) = (row.check_ms.min(check_ms), false);
                // An outdated time makes a check early. That is cheap, unless the check has to open the log.
                row.facts.age.map_or(Update::None, |_| Update::Store)
            });
        }
        Ok(())
    }

    fn erase_abandoned(&self) -> Result<()> {
        let state = &mut *lock(&self.state);
        state.index.forget_removals(state.time.now_ms());
        Ok(())
    }

    fn recoveries(&self) -> Result<Vec<Recovery>> {
        Ok(lock(&self.state).time.recoveries())
    }

    fn count(&self) -> Result<u64> {
        Ok(lock(&self.state).index.rows().len() as u64)
    }

    fn totals(&self, owner: &str) -> Result<Totals> {
        Ok(self.accounts.of(&mut OwnerKey(owner.into())).totals())
    }

    fn measure(&self, owner: &str, _is_at_limit: bool) -> Result<bool> {
        if !self
            .accounts
            .of(&mut OwnerKey(owner.into()))
            .has_unmeasured()
        {
            return Ok(false);
        }
        for name in self.unmeasured(owner) {
            let found = self.with_row(&name, |it| (it.usage.clone(), it.stream.upgrade()));
            if let Some((Some(usage), stream)) = found {
                usage.measure(&self.server, &name, stream.as_deref());
            }
        }
        Ok(true)
    }
}
