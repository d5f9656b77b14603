//! Maintains an exact copy of a log, including a server's streams and readers, in another home (storage location).

mod batch;
mod changes;
mod checks;
mod keys;
mod lazy_log;
mod losses;
mod mark;
mod redactions;
mod removals;
mod warnings;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::ControlFlow,
    time::{Duration, Instant, SystemTime},
};

use proglog::{
    GapCause, Offset, Options,
    format::{Frame, Frames},
};
use proglog_engine::numbers::StreamId;
use serde::Serialize;

use self::{
    changes::{Changes, Due},
    keys::LiveKeys,
    lazy_log::LazyLog,
    mark::UnfinishedMark,
    removals::LeftOver,
};
use crate::{
    Engine, Error, ErrorKind, Home, Mode, Result,
    copy::{joined, read_portion},
    log::{Observer, READERS_FILE, Summary},
    metadata::{
        config::{Config, home_of},
        manifest, summary,
    },
    storage::{directory::Entry, files, home::CONFIG_FILE},
    streams::{
        clock::{self, ClockFile},
        erase_copy, for_full_batches,
    },
    tools::{
        backlog::{Backlog, created_streams},
        backup::snapshot::readers_moved_back,
        verify,
    },
};

/// The pause between two rounds of copying, while a mirror waits for a server's checkpoint.
const PAUSE: Duration = Duration::from_millis(200);
/// How often a step is repeated if retention removes the records that it is reading.
const RETRIES_MAX: usize = 10;
const OTHER_STREAM: &str = "it holds a different stream";

/// Copies a log to another home, byte for byte, with the streams and readers that a server keeps beside it. A mirror
/// resumes from the end of the copy and stores no other progress, so it can be stopped or killed at any time.
///
/// A new copy is marked as unfinished, so servers and commands refuse it, until the mirror has caught up once. It then
/// stays usable, because each log only grows, and a new stream appears with all its records. It is marked again only
/// while the mirror skips uncopied records that a summary has replaced.
///
/// If the original has recorded the deletion of a stream, the copy of that stream is deleted too. Its records are erased
/// once the original has erased its own. The copy of a stream that the original has lost stays.
pub struct Mirror {
    from: Home,
    to: Home,
    options: Options,
    /// The logs, keyed by stream name and id. The key `None` is the top-level log, which is not a stream.
    pairs: BTreeMap<Option<(String, StreamId)>, Pair>,
    /// The streams that only the copy has, keyed by the display names of their homes.
    only_in_copy: BTreeMap<String, LeftOver>,
    /// Whether the copy's streams were listed for `only_in_copy`.
    is_surveyed: bool,
    /// Whether the destination is known to be a copy of the original, by a common log or a recorded removal.
    is_related: bool,
    progress: Mirrored,
    /// Set while [`Mirror::follow`] is subscribed to the original's change notifications.
    changes: Option<Changes>,
    /// Whether the copy is marked as unfinished. `None` before the first call, and after an error.
    is_marked: Option<bool>,
    /// Whether the mirror has caught up at least once.
    has_caught_up: bool,
    /// The erased streams by their ids, each with its configuration until its copy is erased too.
    erased: BTreeMap<StreamId, Option<Config>>,
    /// The error of each stream that is left out, keyed by the display name of its home.
    skipped: BTreeMap<String, Error>,
    /// For the skipped streams with damaged records: when their directory was last modified, as by a repair.
    damaged_since: BTreeMap<String, Option<SystemTime>>,
}

/// The progress of a [`Mirror`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Mirrored {
    /// The number of logs, including streams.
    pub logs: u64,
    /// The number of records that this mirror has copied.
    pub records: u64,
    /// The total number of offsets by which the copies trail the originals, as of the last poll.
    pub lag: u64,
}

/// A callback that receives the progress, and decides whether copying continues.
type GoOn<'a> = dyn FnMut(Mirrored) -> ControlFlow<()> + 'a;

/// The names and contents of metadata files. A withdrawn summary has no content.
type ChangedFiles = Vec<(&'static str, Vec<u8>)>;

/// The logs that have no [`Pair`] yet, each with its home and that of its copy.
type Unpaired = BTreeMap<Option<(String, StreamId)>, (Home, Home)>;

/// A log and its copy.
struct Pair {
    /// The display name of `from`, which identifies it in change notifications.
    name: String,
    /// The id of the stream, or `None` for the top-level log.
    id: Option<StreamId>,
    from: Home,
    to: Home,
    source: LazyLog,
    /// `None` until the copy exists.
    target: Option<LazyLog>,
    /// The options of the copy.
    options: Options,
    /// Whether the destination is known to be a copy: it has the stream's id or one of its records, or it was empty.
    is_related: bool,
    /// Whether this mirror has seen a live stream that descends from the original.
    has_forks: bool,
    /// This log's share of [`Mirrored::lag`].
    lag: u64,
    keys: LiveKeys,
    /// This log's share of [`Mirror::warnings`], without the copy's name.
    warnings: BTreeSet<&'static str>,
    /// The metadata files as they were last copied.
    files: BTreeMap<&'static str, Vec<u8>>,
    /// The original's lowest offset at the last poll.
    lowest: Offset,
    /// The copy's summary.
    summary: Option<Summary>,
    /// Whether the original was reported to have lost that summary.
    is_summary_lost: bool,
    /// The base and size of each sealed segment whose redactions have been applied to the copy.
    searched: BTreeSet<(Offset, u64)>,
    /// The modification time of the original's directory when `source` was opened.
    modified: Option<SystemTime>,
}

impl Mirror {
    /// Creates a mirror that opens the copies with these options.
    #[must_use]
    pub fn new(from: Home, to: Home, options: Options) -> Self {
        Self {
            from,
            to,
            options,
            pairs: BTreeMap::new(),
            only_in_copy: BTreeMap::new(),
            is_surveyed: false,
            is_related: false,
            progress: Mirrored::default(),
            changes: None,
            is_marked: None,
            has_caught_up: false,
            erased: BTreeMap::new(),
            skipped: BTreeMap::new(),
            damaged_since: BTreeMap::new(),
        }
    }

    /// Returns the progress so far.
    #[must_use]
    pub fn progress(&self) -> Mirrored {
        self.progress
    }

    /// Returns an error for each stream that the last call has left out, because one of its files is missing, damaged or
    /// unreadable, or because the copy has another stream of its name, whose deletion the original has not recorded.
    pub fn skipped(&self) -> impl Iterator<Item = &Error> {
        self.skipped.values()
    }

    /// Copies the originals' new records. Calls `go_on` after each megabyte, and stops if it returns `Break`. On
    /// return, the copied records are on stable storage. The copy stays locked for the next call.
    ///
    /// The copies get all records that were acknowledged before this call. If some are in a server's
    /// [journal](crate::journal), the call waits for the server's next checkpoint, and copies the others meanwhile.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Conflict`] if a copy is not a prefix of its original, and any error from reading or
    /// appending. An original in a directory is checked first, so an oversized record, or a damaged one outside a
    /// stream, fails the call before anything is copied. Returns [`ErrorKind::Unavailable`] if records stay in a server's journal. Returns the first
    /// error of [`Mirror::skipped`] after copying all other streams.
    pub fn catch_up(&mut self, go_on: &mut dyn FnMut(Mirrored) -> ControlFlow<()>) -> Result<()> {
        // Another program may have changed the copy, so compare its metadata again.
        self.is_surveyed &= self.only_in_copy.is_empty();
        let mut replaced = Vec::new();
        for (stream, pair) in &mut self.pairs {
            pair.files.clear();
            if pair.id.is_some() && pair.target.is_some() && stored_id(&pair.to)? != pair.id {
                replaced.push(stream.clone());
            }
        }
        self.pairs
            .retain(|it, _| replaced.binary_search(it).is_err());
        self.poll_all(go_on)
    }

    fn poll_all(&mut self, go_on: &mut GoOn<'_>) -> Result<()> {
        let _ = self.with_mark(|this, mark| this.copy_acknowledged(mark, go_on))?;
        self.skipped().next().cloned().map_or(Ok(()), Err)
    }

    /// Runs one round of copying. If the round completes, removes the copy's "unfinished" marker.
    fn with_mark(
        &mut self,
        round: impl FnOnce(&mut Self, &mut UnfinishedMark) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        self.to.backend.check_may_mirror()?;
        let mut mark = match self.is_marked.take() {
            Some(is_set) => UnfinishedMark::known(&self.to, is_set),
            None => (self.from.check_finished()).and_then(|()| UnfinishedMark::read(&self.to))?,
        };
        let flow = round(self, &mut mark)?;
        if !self.has_caught_up {
            // The copy may have begun as a snapshot.
            manifest::retire(&self.to)?;
        }
        if flow.is_continue() {
            mark.remove()?;
            self.has_caught_up = true;
        }
        self.is_marked = Some(mark.is_set());
        Ok(flow)
    }

    fn copy_acknowledged(
        &mut self,
        mark: &mut UnfinishedMark,
        go_on: &mut GoOn<'_>,
    ) -> Result<ControlFlow<()>> {
        let Some(backlog) = self.backlog()? else {
            return self.copy_all(mark, go_on);
        };
        let (mut copied, mut due) = (Ok(ControlFlow::Continue(())), Instant::now());
        let mut is_stopped = false;
        let waited = backlog.wait_for_checkpoint(|| {
            // After an error, pause until the checkpoint ends: it may be the cause. The final `copy_all` tries again.
            if copied.is_ok() && Instant::now() >= due {
                copied = self.copy_all(mark, go_on);
                due = Instant::now() + PAUSE;
            }
            is_stopped = copied == Ok(ControlFlow::Break(())) || go_on(self.progress).is_break();
            !is_stopped
        });
        let unavailable = |error: Error| Error::new(ErrorKind::Unavailable, error.to_string());
        waited.map_err(unavailable)?;
        if is_stopped {
            return Ok(ControlFlow::Break(()));
        }
        let written = backlog.check_none_carried().map_err(unavailable);
        written.and(self.copy_all(mark, go_on))
    }

    /// Like [`Mirror::catch_up`], for calls in a loop. On NATS, examines only the logs that have announced a change,
    /// plus one other log per second. So it may return before the copies have all acknowledged records.
    ///
    /// # Errors
    ///
    /// Those of [`Mirror::catch_up`].
    pub fn follow(&mut self, go_on: &mut dyn FnMut(Mirrored) -> ControlFlow<()>) -> Result<()> {
        let Some(mut changes) = self.changes.take().or_else(|| Changes::watch(&self.from)) else {
            return self.poll_all(go_on);
        };
        let (records, due) = (
            self.progress.records,
            changes.begin(self.pairs.values().map(|it| &it.from)),
        );
        let copied = self.with_mark(|this, mark| match due {
            Some(due) => {
                let blocked = this.find_logs(Some(&due))?;
                if due.values().any(|has_files| *has_files) {
                    let fates = this.find_fates(&blocked)?;
                    this.repeat_removals(fates, blocked)?;
                }
                this.copy(Some(&due), mark, go_on)
            }
            None => this.copy_all(mark, go_on),
        });
        if copied == Ok(ControlFlow::Continue(())) {
            changes.end(self.progress.records > records);
        }
        self.changes = Some(changes);
        copied.map(drop)
    }

    /// Returns the originals' current backlog in a server's journal, if any.
    fn backlog(&self) -> Result<Option<Backlog>> {
        let Some(path) = self.from.backend.path() else {
            return Ok(None);
        };
        Observer::check_present(path)?;
        Backlog::of_server(path)?.map_or_else(|| Backlog::of_stream(path), |it| Ok(Some(it)))
    }

    /// Copies all logs, except for records that are still only in a server's journal.
    fn copy_all(
        &mut self,
        mark: &mut UnfinishedMark,
        go_on: &mut GoOn<'_>,
    ) -> Result<ControlFlow<()>> {
        let blocked = self.find_logs(None)?;
        let is_first = !mem::replace(&mut self.is_surveyed, true);
        if is_first {
            self.survey_destination();
        }
        let fates = self.find_fates(&blocked)?;
        if let Some((from, to)) = blocked.values().next().filter(|_| !self.is_related) {
            return Err(checks::differs(from, to, OTHER_STREAM));
        } else if is_first {
            self.warn_if_unrelated();
        }
        if let Some(own) = self.pairs.get_mut(&None).filter(|it| it.target.is_some()) {
            // Lock the copy, now that all its logs have passed their checks.
            own.open_copy()?;
        }
        if !self.has_caught_up && !mark.is_set() && self.pairs.values().all(Pair::is_new) {
            mark.set()?;
            if let Some(own) = self.pairs.get_mut(&None).filter(|it| it.target.is_none()) {
                // Remove the mark if the cluster has definitely refused to create the log.
                own.open_copy().inspect_err(|error| {
                    let _ = (!error.kind().leaves_outcome_unknown()).then(|| mark.remove());
                })?;
            }
        }
        self.repeat_removals(fates, blocked)?;
        if self.update_kept(mark, go_on)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        self.copy(None, mark, go_on)
    }

    /// Copies the logs in `due`, or all logs if that is `None`.
    fn copy(
        &mut self,
        due: Option<&Due>,
        mark: &mut UnfinishedMark,
        go_on: &mut GoOn<'_>,
    ) -> Result<ControlFlow<()>> {
        for due in self.erased.values_mut() {
            due.iter()
                .try_for_each(|it| erase_copy(&self.to, &home_of(&self.to, &it.name)?, it))?;
            *due = None;
        }
        let (mut polled, mut lag) = (Vec::new(), 0_u64);
        for pair in self.pairs.values_mut() {
            if let Some(&with_files) = due.map_or(Some(&true), |due| due.get(&pair.name)) {
                let found = pair.visit(|it| it.retry(|it, _| it.find_work(with_files)));
                if let Some(files) = unless_removed(found, &pair.from, pair.id)?.flatten() {
                    lag = lag.saturating_add(pair.lag);
                    polled.push((pair.target.is_none(), pair, files));
                }
            }
        }
        self.progress.lag = lag;
        let new = polled.iter_mut().filter(|it| it.0);
        let new = new.filter_map(|(_, pair, files)| Some((pair.id?, &mut **pair, files)));
        let mut new: Vec<_> = new.collect();
        if batch::create_small(&self.to, &mut new, &mut self.progress, go_on)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        polled.retain(|(was_new, pair, _)| !was_new || pair.target.is_none());
        for (_, pair, mut files) in polled {
            let (progress, was_marked) = (&mut self.progress, mark.is_set());
            let copied = pair.visit(|pair| {
                pair.poll_if_closed(&mut files)?;
                let fill = |pair: &mut Pair, mark: Option<&mut UnfinishedMark>| {
                    pair.catch_up(files, mark, progress, go_on)
                };
                match (pair.id, &pair.target) {
                    (_, Some(_)) => fill(pair, Some(mark)),
                    (Some(id), None) if !was_marked => pair.create_whole(id, |it| fill(it, None)),
                    (_, None) => pair.create().and_then(|()| fill(pair, Some(mark))),
                }
            });
            if unless_removed(copied, &pair.from, pair.id)? == Some(ControlFlow::Break(())) {
                return Ok(ControlFlow::Break(()));
            }
            self.progress.lag = self.progress.lag.saturating_sub(pair.lag);
            if !was_marked {
                // A failure of the next stream must leave the copy usable.
                mark.remove()?;
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Checks new logs and forgets removed ones. Considers the logs in `due`, or all logs if that is `None`. Returns the new
    /// streams whose names belong to other streams in the copy.
    fn find_logs(&mut self, due: Option<&Due>) -> Result<Unpaired> {
        let mut found = BTreeMap::from([(None, (self.from.clone(), self.to.clone()))]);
        let mut homes = match due {
            Some(due) => changes::reconfigured_streams(due, &self.from),
            None => created_streams(&self.from)?,
        };
        self.skip_damaged(&mut homes);
        let streams = self.without_second_copies(Config::all(homes)?);
        let sources = removals::sources_in_use(&streams);
        for (config, from) in streams {
            let to = home_of(&self.to, &config.name)?;
            if !config.is_erased {
                found.insert(Some((config.name, config.id)), (from, to));
            } else {
                self.pairs.remove(&Some((config.name.clone(), config.id)));
                self.erased.entry(config.id).or_insert(Some(config));
            }
        }
        let gone = self.pairs.iter().filter(|(stream, pair)| {
            found.remove(*stream).is_none()
                && due.is_none_or(|it| it.get(&pair.name) == Some(&true))
        });
        for stream in Vec::from_iter(gone.filter_map(|it| it.0.clone())) {
            if let Some(pair) = self.pairs.remove(&Some(stream))
                && let Ok(Some(config)) = Config::read(&pair.to)
            {
                self.note_left_over(config, pair.to).was_mirrored = true;
            }
        }
        let blocked = self.open_pairs(found)?;
        for pair in self.pairs.values_mut() {
            pair.has_forks |= pair.id.is_some_and(|it| sources.contains(&it));
        }
        Ok(blocked)
    }

    /// Checks these logs and begins to mirror them. Returns those whose names belong to other streams in the copy.
    fn open_pairs(&mut self, logs: Unpaired) -> Result<Unpaired> {
        let mut blocked = Unpaired::new();
        for (stream, (from, to)) in logs {
            let (id, modified) = (stream.as_ref().map(|(_, id)| *id), modified(&from));
            let opened = Pair::open(from.clone(), to.clone(), id, &self.options);
            match unless_removed(opened, &from, id) {
                Err(error) if error.kind() == ErrorKind::Conflict && id.is_some() => {
                    let other = Config::read(&to)?.filter(|it| Some(it.id) != id);
                    self.note_left_over(other.ok_or(error)?, to.clone());
                    blocked.insert(stream, (from, to));
                }
                Err(error) if error.kind() == ErrorKind::Corrupt && id.and(modified).is_some() => {
                    self.damaged_since.insert(from.to_string(), modified);
                    self.skipped.insert(from.to_string(), error);
                }
                opened => {
                    if let Some(pair) = opened? {
                        self.only_in_copy.remove(&to.to_string());
                        self.pairs.insert(stream, pair);
                    }
                }
            }
        }
        self.progress.logs = self.pairs.len() as u64;
        Ok(blocked)
    }

    /// Leaves out the directories that were copied by hand, because the server does not serve them.
    fn without_second_copies(&self, streams: Vec<(Config, Home)>) -> Vec<(Config, Home)> {
        let (mut served, mut misplaced): (Vec<_>, Vec<_>) =
            streams.into_iter().partition(|(config, home)| {
                home_of(&self.from, &config.name)
                    .is_ok_and(|it| it.backend.path() == home.backend.path())
            });
        misplaced.retain(|(config, _)| served.iter().all(|it| it.0.name != config.name));
        served.append(&mut misplaced);
        served
    }

    /// Moves the streams in a directory whose files cannot be used from `homes` to `skipped`. Checks only those that are
    /// not being copied yet.
    fn skip_damaged(&mut self, homes: &mut Vec<Home>) {
        let open = BTreeSet::from_iter(self.pairs.values().map(|it| &it.name));
        let mut before = std::mem::take(&mut self.skipped);
        homes.retain(|home| {
            let (name, path) = (home.to_string(), home.backend.path());
            // Finding a damaged record again would read the whole stream.
            if let Some(error) = before.remove(&name)
                && self.damaged_since.get(&name) == Some(&modified(home))
            {
                return self.skipped.insert(name, error).is_some();
            }
            let Some(path) = path.filter(|_| !open.contains(&name)) else {
                return true;
            };
            let damage = match Config::of_log(home) {
                Ok(config) if config.as_ref().is_none_or(|it| it.is_erased) => None,
                read => (verify::lost_files(path)
                    .map(|it| Error::new(ErrorKind::Corrupt, it.reason)))
                .or(read.err().filter(|it| it.kind() == ErrorKind::Corrupt)),
            };
            damage.map(|it| self.skipped.insert(name, it)).is_none()
        });
    }
}

fn is_empty(log: &dyn Engine) -> bool {
    log.next_offset() == log.lowest_offset()
}

/// Returns when a log's directory was last modified.
fn modified(home: &Home) -> Option<SystemTime> {
    home.backend.path()?.metadata().ok()?.modified().ok()
}

/// Returns the id of the stream that is in a home now.
fn stored_id(home: &Home) -> Result<Option<StreamId>> {
    Ok(Config::read(home)?.map(|it| it.id))
}

/// Turns an error into `None` if the stream with this id was removed meanwhile.
fn unless_removed<T>(result: Result<T>, home: &Home, id: Option<StreamId>) -> Result<Option<T>> {
    let is_removed =
        || Config::read(home).is_ok_and(|it| it.is_none_or(|it| Some(it.id) != id || it.is_erased));
    match result {
        Err(error) if id.is_some() && error.kind() != ErrorKind::Unavailable && is_removed() => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

impl Pair {
    fn open(from: Home, to: Home, id: Option<StreamId>, options: &Options) -> Result<Self> {
        let source = LazyLog::new(&from);
        source.get()?;
        let mut pair = Self {
            name: from.to_string(),
            id,
            from,
            to,
            source,
            target: None,
            options: for_full_batches(options),
            is_related: id.is_some(),
            has_forks: false,
            lag: 0,
            keys: LiveKeys::default(),
            warnings: BTreeSet::new(),
            files: BTreeMap::new(),
            lowest: Offset(0),
            summary: None,
            is_summary_lost: false,
            searched: BTreeSet::new(),
            modified: None,
        };
        let exists = match (id, pair.to.backend.path()) {
            (Some(id), _) => match stored_id(&pair.to)? {
                Some(copy) if copy != id => return Err(pair.differs(OTHER_STREAM)),
                copy => copy.is_some(),
            },
            (None, Some(directory)) if !directory.exists() => false,
            (None, directory) => match pair.to.open(Mode::Read, Options::new().as_stored()) {
                Err(error) if error.kind() == ErrorKind::NotFound => false,
                Err(error) if error.kind() == ErrorKind::InvalidArgument && directory.is_some() => {
                    false
                }
                opened => opened.map(|_| true)?,
            },
        };
        if exists {
            pair.target = Some(LazyLog::new(&pair.to));
            pair.summary = summary::describe(&pair.to)?;
        }
        pair.visit(|it| it.retry(Self::check_first))?;
        Ok(pair)
    }

    fn check_first(&mut self, is_retry: bool) -> Result<()> {
        if is_retry {
            self.refresh_source()?;
        }
        match self.id {
            None if self.target.is_some() => self.check_top_level()?,
            _ => self.check_is_copy()?,
        }
        // Validate a local original up front, because reading local records twice is cheap.
        if self.from.backend.path().is_some()
            && let Err(error) = self.check_fits()
        {
            let message = format!("{} cannot be copied: {error}", self.from);
            return Err(Error::new(error.kind(), message));
        }
        Ok(())
    }

    /// Runs `work`, and then closes a stream's files. The top-level log stays open, because it holds the copy's lock.
    fn visit<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let done = work(self);
        if self.id.is_none() {
            return done;
        }
        let closed = self.target.as_mut().map_or(Ok(()), LazyLog::close_files);
        let closed = closed.and(self.source.close_files());
        done.and_then(|done| closed.map(|()| done))
    }

    /// Runs `step`, and repeats it with `true` if records were removed while it read them.
    fn retry<T>(&mut self, mut step: impl FnMut(&mut Self, bool) -> Result<T>) -> Result<T> {
        for attempt in 0..RETRIES_MAX {
            match step(self, attempt > 0) {
                Err(error) if error.kind() == ErrorKind::OffsetOutOfRange => {}
                done => return done,
            }
        }
        step(self, true)
    }

    /// Returns whether the copy of this log is missing. An empty top-level log counts as missing.
    fn is_new(&self) -> bool {
        (self.target.as_ref()).is_none_or(|it| self.id.is_none() && it.get().is_ok_and(is_empty))
    }

    /// Polls the original, and measures the lag. Returns `None` if the copy is up to date.
    fn find_work(&mut self, with_files: bool) -> Result<Option<ChangedFiles>> {
        let files = self.poll(with_files)?;
        self.lag = self.source.get()?.next_offset()?.since(self.next()?);
        let is_idle = self.target.is_some()
            && self.lag == 0
            && files.is_empty()
            && !self.may_have_redactions()?;
        Ok((!is_idle).then_some(files))
    }

    /// Refreshes the original, checks the copy against it, and returns the metadata files that have changed.
    fn poll(&mut self, with_files: bool) -> Result<ChangedFiles> {
        // Read the metadata files before refreshing the log, so that they are never newer than the copied records.
        let mut files = match with_files {
            true => self.changed_files()?,
            false => Vec::new(),
        };
        self.refresh_source()?;
        let lowest = self.source.get()?.lowest_offset()?;
        let has_removal = mem::replace(&mut self.lowest, lowest) < lowest;
        if has_removal || self.next()? < lowest {
            // Only files from after a removal have the summary and the producers of the removed records. The removal
            // may also have withdrawn the summary.
            files = self.changed_files()?;
            self.refresh_source()?;
        }
        // Check the id: the files just read may belong to a newer stream of the same name.
        let has_config = files.iter().any(|it| it.0 == CONFIG_FILE);
        match self.id {
            Some(id) if has_config || self.from.backend.path().is_some() => {
                drop(self.config_of(id)?)
            }
            None if has_config => self.check_top_level()?,
            _ => {}
        }
        self.check_is_copy()?;
        self.keep_lost_summary(&mut files)?;
        Ok(files)
    }

    /// Polls again if the original was closed since `files` were read, because it may have changed in any way.
    fn poll_if_closed(&mut self, files: &mut ChangedFiles) -> Result<()> {
        if !self.source.is_open() {
            *files = self.retry(|it, _| it.poll(true))?;
        }
        Ok(())
    }

    /// Copies the records that existed at the last [`Pair::poll`], and then writes the metadata `files`. `mark` is
    /// `None` while this log's copy is still hidden.
    fn catch_up(
        &mut self,
        mut files: ChangedFiles,
        mut mark: Option<&mut UnfinishedMark>,
        progress: &mut Mirrored,
        go_on: &mut GoOn<'_>,
    ) -> Result<ControlFlow<()>> {
        let is_new = is_empty(self.copy()?);
        let flow = self.retry(|this, is_retry| {
            if is_retry {
                files = this.poll(true)?;
            }
            let end = this.source.get()?.next_offset()?;
            if this.copy()?.durable_offset()? < end {
                this.open_copy()?;
            }
            this.repeat_redactions(&files)?;
            this.pass_removed(mark.as_deref_mut(), is_new)?;
            this.copy_records(end, progress, go_on)
        })?;
        if flow.is_continue() {
            self.write_files(files)?;
        }
        Ok(flow)
    }

    fn copy_records(
        &mut self,
        end: Offset,
        progress: &mut Mirrored,
        go_on: &mut GoOn<'_>,
    ) -> Result<ControlFlow<()>> {
        // The kinds of gaps that can hide the deletion of a copied key. One search covers all gaps of a kind.
        let mut causes = match is_empty(self.copy()?) {
            true => Vec::new(),
            false => vec![GapCause::Compacted, GapCause::Redacted],
        };
        while let before = self.next()?
            && before < end
        {
            if go_on(*progress).is_break() {
                return Ok(ControlFlow::Break(()));
            }
            let portion = read_portion(self.source.get()?, before..end)?;
            let occurs = |cause: &mut GapCause| {
                portion
                    .iter()
                    .any(|it| matches!(it, Frame::Gap(gap) if gap.cause == *cause))
            };
            for cause in causes.extract_if(.., occurs) {
                self.remove_deleted_keys(cause)?;
            }
            self.copy()?.append_frames(Frames::new(joined(&portion)))?;
            let records = portion.iter().filter(|it| matches!(it, Frame::Record(_)));
            progress.records += records.count() as u64;
            let copied = self.next()?.since(before).min(self.lag);
            self.lag -= copied;
            progress.lag = progress.lag.saturating_sub(copied);
        }
        Ok(ControlFlow::Continue(()))
    }

    fn write_files(&mut self, files: ChangedFiles) -> Result<()> {
        let end = self.next()?;
        for (file, content) in files {
            if file == summary::FILE {
                self.open_copy()?;
                match content.is_empty() {
                    true => self.to.backend.remove(file)?,
                    false => self.to.backend.write(file, &content)?,
                }
                self.summary = summary::describe(&self.to)?;
                continue;
            } else if file == CONFIG_FILE {
                self.warnings.remove(warnings::UNDELETED);
                if self.is_doubtful_deletion(&content)? {
                    self.warnings.insert(warnings::UNDELETED);
                    self.files.remove(file);
                    continue;
                }
            }
            let wanted = self.for_copy(file, &content, end);
            if self.files.contains_key(file) {
                self.to.backend.write(file, &wanted)?;
            } else if self.to.backend.read(file).ok().flatten().as_deref() != Some(&*wanted) {
                // This fails if the file belongs to another writer, or to a crashed server.
                self.open_copy()?;
                self.to.backend.write(file, &wanted)?;
            }
            self.files.insert(file, content);
        }
        Ok(())
    }

    /// Returns what a metadata file must contain in a copy whose next offset is `end`.
    fn for_copy<'a>(&self, file: &str, content: &'a [u8], end: Offset) -> Cow<'a, [u8]> {
        let changed = match file {
            READERS_FILE => readers_moved_back(&self.from, content, end),
            CONFIG_FILE => Config::content_for_copy(content, &self.from),
            _ => None,
        };
        changed.map_or(Cow::Borrowed(content), Cow::Owned)
    }

    /// Skips the records that the original has removed from its start before they were copied. The copy keeps its earlier
    /// records, unless a summary replaces them or the copy is only being created.
    fn pass_removed(&mut self, mark: Option<&mut UnfinishedMark>, is_new: bool) -> Result<()> {
        let lowest = self.source.get()?.lowest_offset()?;
        if self.next()? >= lowest {
            return Ok(());
        }
        self.check_is_copy()?;
        self.open_copy()?;
        if self.is_summarized()? {
            mark.map_or(Ok(()), UnfinishedMark::set)?;
            self.to.backend.remove(summary::FILE)?;
            self.summary = None;
        } else if mark.is_some() && !is_new {
            self.remove_deleted_keys(GapCause::Skipped)?;
            return self.copy()?.skip_to_because(lowest, GapCause::Skipped);
        }
        self.keys = LiveKeys::default();
        self.copy()?.skip_to_because(lowest, GapCause::Skipped)?;
        self.copy()?.truncate_before(lowest)
    }

    /// Returns the copy's log, which must exist.
    fn copy(&self) -> Result<&dyn Engine> {
        let missing = || Error::new(ErrorKind::NotFound, format!("{} has no log", self.to));
        self.target.as_ref().ok_or_else(missing)?.get()
    }

    /// Makes sure that the copy is open for writing.
    fn open_copy(&mut self) -> Result<()> {
        if !self.target.as_ref().is_some_and(LazyLog::is_writable) {
            self.target = Some(LazyLog::open_to_write(&self.to, self.copy_options()?)?);
        }
        Ok(())
    }

    fn copy_options(&self) -> Result<Options> {
        let lowest = self.source.get()?.lowest_offset()?;
        Ok(self.options.clone().initial_offset(lowest))
    }

    /// Creates an empty copy.
    fn create(&mut self) -> Result<()> {
        if let Some(id) = self.id {
            let config = self.config_of(id)?;
            let unfinished = Home::of(self.to.backend.begin(id)?);
            unfinished
                .open(Mode::Write, self.copy_options()?)?
                .close()?;
            let content = config.content(&unfinished)?;
            let content = self.for_copy(CONFIG_FILE, &content, Offset(0));
            unfinished.backend.write(CONFIG_FILE, &content)?;
            self.to.backend.finish(id)?;
        }
        self.open_copy()
    }

    /// Creates a stream's copy atomically: `fill` writes to a hidden home, which becomes visible when complete.
    fn create_whole(
        &mut self,
        id: StreamId,
        fill: impl FnOnce(&mut Self) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        self.config_of(id)?;
        let unfinished = Home::of(self.to.backend.begin(id)?);
        let place = mem::replace(&mut self.to, unfinished);
        let filled = self.resume().and_then(|()| fill(self));
        let closed = self.target.take().map_or(Ok(()), |mut it| it.close());
        (self.to, self.keys) = (place, LiveKeys::default());
        let (files, summary) = (mem::take(&mut self.files), self.summary.take());
        let flow = filled.and_then(|flow| closed.map(|()| flow))?;
        if flow.is_continue() {
            self.to.backend.finish(id)?;
            self.target = Some(LazyLog::new(&self.to));
            (self.files, self.summary) = (files, summary);
        }
        Ok(flow)
    }

    /// Reopens a stream's hidden, partial copy. Starts over if it has a summary or no longer matches the original.
    fn resume(&mut self) -> Result<()> {
        self.open_copy()?;
        let has_summary = summary::describe(&self.to)?.is_some();
        if has_summary
            || self
                .check_is_copy()
                .is_err_and(|it| it.kind() == ErrorKind::Conflict)
            || self.warnings.remove(warnings::INCOMPLETE)
        {
            self.target = None;
            self.to.backend.delete()?;
            self.open_copy()?;
        }
        Ok(())
    }

    /// Returns the original's configuration. Fails unless it is still the stream with this id.
    fn config_of(&self, id: StreamId) -> Result<Config> {
        Config::read(&self.from)?
            .filter(|it| it.id == id)
            .ok_or_else(|| {
                let message = format!(
                    "{} was removed while it was being copied; try again",
                    self.from
                );
                Error::new(ErrorKind::NotFound, message)
            })
    }

    fn next(&self) -> Result<Offset> {
        match &self.target {
            Some(target) => target.get()?.next_offset(),
            None => self.source.get()?.lowest_offset(),
        }
    }

    fn changed_files(&self) -> Result<ChangedFiles> {
        let mut changed = Vec::new();
        // Put `stream.json` last: on NATS, writing it makes the stream visible.
        let files = files::with(files::COPIED).rev();
        // A removed stream's configuration does not say that it is deleted, but its copy's must.
        let home = self.from.clone();
        let is_removed = Entry { home }.removed().is_some();
        let files = files.filter(|it| {
            it.name != summary::FILE
                && !(it.is(files::OF_SERVER) && self.id.is_some())
                && !(it.name == CONFIG_FILE && is_removed)
        });
        for file in files.map(|it| it.name) {
            let content = match self.from.backend.read(file)? {
                Some(it) if file == clock::FILE => {
                    Some(ClockFile::content_for_copy(&self.from, it)?)
                }
                content => content,
            };
            let content = content.filter(|it| self.files.get(file) != Some(it));
            changed.extend(content.map(|content| (file, content)));
        }
        // Read the summary last and write it first, so that the copy never has the revision that followed its withdrawal.
        // A removal can leave the file of a withdrawn summary. The copy keeps the removed records, and would serve it again.
        let is_current = |it: &Summary| it.offset.is_none_or(|offset| offset >= self.lowest);
        let current = summary::describe(&self.from)?.filter(is_current);
        if current != self.summary {
            let content = match current {
                Some(_) => self.from.backend.read(summary::FILE)?,
                None => None,
            };
            changed.insert(0, (summary::FILE, content.unwrap_or_default()));
        }
        Ok(changed)
    }
}
