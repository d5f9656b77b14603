//! Reads the followed files in turn, appends their batches, and stores their positions.

mod discovery;
mod outage;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    ops::Range,
    path::PathBuf,
    time::{Duration, Instant},
};

use proglog::Offset;
use proglog_engine::{Error, ErrorKind, Result, failed};
use proglog_server::positions::{FilePosition, FollowerRequest};

use self::outage::HeldFile;
use crate::{
    context::Context,
    destination::{Destination, Outcome, is_of_file},
    followed_file::{Batch, Extent, FollowedFile, Step, Trouble},
    mark::Mark,
    notes::{self, Note},
    part::{Identity, Part, now_ns},
    pattern::Argument,
    settings::Settings,
    stored::StoredPositions,
    system::host_name,
    watcher::{Events, Watcher},
};

/// How long to collect lines after a wake-up, so that a busy writer does not cause one sync per line.
pub(crate) const GATHER: Duration = Duration::from_millis(20);
/// The minimum poll interval for files that cannot be watched. With many files, the interval grows with their number.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL_PER_FILE: Duration = Duration::from_micros(100);
const MISSING_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying a file that was unreadable.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The size limits of a round: a group of batches, one per file, that share a sync.
const ROUND_BYTES_MAX: usize = 8 << 20;
const ROUND_BATCHES_MAX: usize = 1024;
/// How many decompressed parts may be open beyond the limit on open files.
const DECOMPRESSED_MAX: usize = 2;
/// The maximum number of consecutive sequence conflicts for one file. They occur when another follower is ahead.
const CONFLICTS_MAX: u32 = 100;

pub(crate) struct Follower<'a> {
    pub(crate) settings: &'a Settings<'a>,
    arguments: Vec<Argument>,
    /// The time when the command started, and the files as they were then.
    start_ns: u64,
    at_start: HashMap<PathBuf, Part>,
    /// The time of the latest line that an earlier run has read, or `start_ns` if there was none.
    last_run_ns: u64,
    /// The files that were seen while the log could not be reached, by their creation times.
    held: BTreeMap<(u64, Identity), HeldFile>,
    pub(crate) context: Context,
    stored: StoredPositions,
    /// If `--origin` is given, the positions stored by runs without that option, keyed by path.
    without_origin: HashMap<String, FilePosition>,
    files: Vec<Turn>,
    /// The index of the file whose turn is next.
    next: usize,
    /// How many more files may stay open between their turns.
    descriptors_left: usize,
    /// The positions of files that are no longer followed, until they are stored.
    retired: Vec<FilePosition>,
    /// The paths whose positions went to other paths during this discovery, each with its mark.
    handed_over: HashMap<PathBuf, Mark>,
    /// Whether a file was found missing since the last discovery.
    pub(crate) has_missing: bool,
    /// Whether a matching file may yet turn out to have lines of its own. No event tells when it is written.
    pub(crate) has_undecided: bool,
    /// Whether every file in the last round had more lines to read.
    has_backlog: bool,
    /// The problems with arguments that have already been reported.
    reported: HashSet<Note>,
    /// Notes that the caller must print before the next append.
    pub(crate) notes: Vec<Note>,
    /// The first failure of a file. With `--follow`, only one that lasts until the end counts.
    pub(crate) failure: Option<Error>,
}

/// A file, and when its next turn is.
#[derive(Default)]
struct Turn {
    file: FollowedFile,
    /// Whether the file only matches a pattern, and is not listed explicitly.
    is_matched: bool,
    due: Option<Instant>,
    /// Why the file could not be appended in its last turn.
    suspended: Option<Error>,
    /// `Some(has_part)` if the file's last step returned [`Step::Missing`].
    missing: Option<bool>,
    has_descriptor: bool,
    /// Whether the stored position is marked as open, meaning that the log may have lines beyond it.
    is_open: bool,
    /// Whether an append failed in a way that leaves its outcome unknown.
    is_unanswered: bool,
    /// Whether the last acknowledged batch reached the end of its part.
    has_caught_up: bool,
    conflicts: u32,
    /// The notes of the last turn, which a retry must not repeat.
    noted: Vec<Note>,
}

/// The batches of one round, each with the index of its file.
pub(crate) type Round = Vec<(usize, Box<Batch>)>;

impl<'a> Follower<'a> {
    pub(crate) fn new(settings: &'a Settings<'a>) -> Result<Self> {
        let arguments = settings.files.iter().map(|it| Argument::new(it));
        let mut this = Self {
            settings,
            arguments: arguments.collect::<Result<_>>()?,
            start_ns: now_ns(),
            at_start: HashMap::new(),
            last_run_ns: 0,
            held: BTreeMap::new(),
            context: Context {
                format: settings.format()?,
                quiet: Duration::from_secs(1),
                followed: HashSet::new(),
                marks: HashMap::new(),
                apart: HashMap::new(),
                takes_unfinished_line: settings.takes_unfinished_line && !settings.is_following,
                listings: Default::default(),
                incomplete_ns: None,
            },
            stored: StoredPositions::new(settings.origin, settings.is_remote),
            without_origin: HashMap::new(),
            files: Vec::new(),
            next: 0,
            descriptors_left: settings.descriptors,
            retired: Vec::new(),
            handed_over: HashMap::new(),
            has_missing: false,
            has_undecided: false,
            has_backlog: false,
            reported: HashSet::new(),
            notes: Vec::new(),
            failure: None,
        };
        this.refuse_overlap()?;
        this.note_start();
        Ok(this)
    }

    /// Gets the positions from the log: at the start, and after a failure.
    pub(crate) fn load(&mut self, to: &Destination) -> Result<()> {
        let mut files = self.retired.clone();
        for turn in &self.files {
            files.extend(turn.file.positions(&self.stored.origin, turn.is_open));
        }
        let mut origins: Vec<_> = self.stored.origins().cloned().collect();
        // Also load the default origins, because a run without `--origin` may have appended the same files.
        let defaults = [host_name(), String::new()].into_iter();
        let defaults: Vec<_> = defaults.filter(|it| !origins.contains(it)).collect();
        origins.extend(defaults.clone());
        let response = to.exchange(FollowerRequest {
            files,
            origins,
            is_loading: true,
        })?;
        self.context.format.is_json = response.is_json || self.settings.is_json;
        let has_removals = to.log.lowest_offset()? > self.settings.initial_offset;
        let incomplete_ms = response.incomplete_ms.filter(|_| has_removals);
        self.context.incomplete_ns = incomplete_ms.map(|ms| ms.saturating_mul(1_000_000));
        let is_default =
            |it: &FilePosition| it.origin.as_ref().is_some_and(|it| defaults.contains(it));
        let (others, files): (Vec<_>, _) = response.files.into_iter().partition(is_default);
        self.without_origin = others.into_iter().map(|it| (it.path.clone(), it)).collect();
        let mut by_id: HashMap<_, _> = files.into_iter().map(|it| (it.id.clone(), it)).collect();
        for turn in &mut self.files {
            let main = by_id
                .get(&turn.file.id)
                .map_or((0, false), |it| (it.sequence, it.is_open));
            if main.0 != turn.file.sequence() && !turn.is_unanswered {
                turn.file.cancel_departure();
            }
            turn.file.for_each_producer(|file| {
                let stored = by_id.remove(&file.id).unwrap_or_default();
                // A running follower knows its exact position, so ignore `is_in_doubt` unless an append went unanswered.
                file.is_in_doubt |= stored.is_in_doubt && turn.is_unanswered;
                if stored.sequence != file.sequence() {
                    file.restore(&stored);
                }
                file.is_changed |= stored.is_in_doubt != file.is_in_doubt;
            });
            (turn.is_open, turn.is_unanswered) = (main.1, false);
            turn.wake(Instant::now());
        }
        by_id.into_values().for_each(|it| self.stored.insert(it));
        self.retired.clear();
        Ok(())
    }

    pub(crate) fn has_unstored_positions(&self) -> bool {
        !self.retired.is_empty() || self.files.iter().any(Turn::is_changed)
    }

    /// Stores the positions that have changed. If `is_open` is `Some`, also sets that flag on all positions.
    pub(crate) fn store(&mut self, to: &Destination, is_open: Option<bool>) -> Result<()> {
        let wanted = |it: &Turn| is_open.unwrap_or(it.is_open) || it.is_unanswered;
        let mut files = self.retired.clone();
        for turn in &self.files {
            if turn.is_changed() || turn.is_open != wanted(turn) {
                files.extend(turn.file.positions(&self.stored.origin, wanted(turn)));
            }
        }
        if files.is_empty() {
            return Ok(());
        }
        let ahead = to
            .exchange(FollowerRequest {
                files,
                ..FollowerRequest::default()
            })?
            .files;
        let ahead: HashMap<_, _> = ahead.iter().map(|it| (&it.id, it)).collect();
        self.retired.clear();
        for turn in &mut self.files {
            (turn.is_open, turn.file.must_store) = (wanted(turn), false);
            turn.file.for_each_producer(|file| file.is_changed = false);
            if ahead.contains_key(&turn.file.id) {
                turn.file.cancel_departure();
            }
            turn.file.for_each_producer(|file| {
                if let Some(stored) = ahead.get(&file.id) {
                    file.restore(stored);
                }
            });
        }
        Ok(())
    }

    /// Returns when the next turn is due.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.files.iter().filter_map(|it| it.due).min()
    }

    pub(crate) fn wake(&mut self, events: &Events) {
        let now = Instant::now();
        for turn in &mut self.files {
            let mut watched = turn.file.watched.iter();
            if watched.any(|it| events.files.contains(&it.identity)) {
                turn.wake(now);
            }
        }
    }

    pub(crate) fn watched(&self) -> HashSet<Identity> {
        let parts = self.files.iter().flat_map(|it| &it.file.watched);
        parts.map(|it| it.identity).collect()
    }

    /// Reads one batch from each file that is due, until the round is full. `watcher` is `None` for `--resume`.
    pub(crate) fn read(
        &mut self,
        to: &Destination,
        mut watcher: Option<&mut Watcher>,
    ) -> Result<Round> {
        let (mut round, mut bytes, now) = (Round::new(), 0, Instant::now());
        let files = self.files.len();
        let poll = now
            + POLL_INTERVAL.max(POLL_INTERVAL_PER_FILE * u32::try_from(files).unwrap_or(u32::MAX));
        let mut extra = self
            .files
            .iter()
            .filter(|it| it.has_extra_descriptor())
            .count();
        for at in (self.next.min(files)..files).chain(0..self.next.min(files)) {
            let turn = &mut self.files[at];
            let had_extra = turn.has_extra_descriptor();
            if turn.due.is_none_or(|due| due > now)
                || extra >= DECOMPRESSED_MAX && !had_extra && !turn.has_descriptor
            {
                continue;
            }
            if !turn.has_descriptor && self.descriptors_left > 0 {
                (turn.has_descriptor, self.descriptors_left) = (true, self.descriptors_left - 1);
            }
            let was_missing = turn.missing.take().is_some();
            turn.suspended = None;
            let mut batch = None;
            let step = turn.file.step(&*to.log, &mut self.context);
            self.notes.append(&mut turn.file.notes);
            // A rotated part may never become quiet, so `--resume` leaves the rest to its next run.
            let leaves_rest = !self.settings.is_following
                && turn.file.is_only_rotated_part_written(self.start_ns);
            let due = match step {
                Ok(Step::Batch(read))
                    if leaves_rest
                        && turn.has_caught_up
                        && read.part.is_none()
                        && !read.is_late =>
                {
                    None
                }
                Ok(Step::Batch(read)) => {
                    batch = Some(read);
                    Some(now)
                }
                Ok(Step::Waits) if leaves_rest => None,
                Ok(Step::Waits) => Some(now + POLL_INTERVAL),
                Ok(Step::Ended { must_poll }) => watcher.as_deref_mut().and_then(|watcher| {
                    let parts = turn.file.watched.iter();
                    let is_watched =
                        parts.fold(!must_poll, |all, it| watcher.watch_file(it) && all);
                    (!is_watched || turn.file.watched.is_empty()).then_some(poll)
                }),
                Ok(Step::Missing { has_part }) => {
                    self.has_missing |= !was_missing;
                    turn.missing = Some(has_part);
                    // Keep polling: deleting a directory causes no event while a file in it is open.
                    watcher.is_some().then(|| poll + MISSING_INTERVAL)
                }
                Err(Trouble::File(error)) => {
                    let error = failed("read", &turn.file.path, &error);
                    self.suspend(at, error)
                }
                Err(Trouble::Log(error)) => return Err(error),
            };
            let turn = &mut self.files[at];
            turn.due = due;
            // `--resume` does not wait for another batch, so report the pending notes now.
            let pending = std::mem::take(&mut turn.file.pending_notes);
            if due.is_none() && !self.settings.is_following {
                // Give up a lost part, so that only one run fails because of it.
                if turn.file.part.is_none() && pending.iter().any(|it| it.is_loss) {
                    (turn.file.is_drained, turn.file.is_changed) = (true, true);
                }
                self.notes.extend(pending);
            }
            if !turn.has_descriptor && turn.file.extent != Extent::OpenPart {
                turn.file.close_previous();
                // Keep a decompressed part open, because decompressing it for each batch would be too slow.
                let is_kept = batch.as_ref().is_some_and(|it| !it.is_last());
                turn.file.part.take_if(|it| !is_kept || !it.is_decompressed);
                let next = batch.as_mut().and_then(|it| {
                    it.part.take_if(|it| !is_kept || !it.is_decompressed);
                    it.part.as_ref()
                });
                extra = extra + usize::from(turn.has_extra_descriptor() || next.is_some())
                    - usize::from(had_extra);
            }
            if let Some(mut batch) = batch {
                let notes = std::mem::take(&mut batch.notes);
                self.notes
                    .extend(notes.iter().filter(|it| !turn.noted.contains(it)).cloned());
                turn.noted = notes;
                bytes += batch.lines.bytes();
                round.push((at, batch));
            }
            if bytes >= ROUND_BYTES_MAX || round.len() >= ROUND_BATCHES_MAX {
                self.next = at + 1;
                break;
            }
        }
        Ok(round)
    }

    /// Prepares to append `round`. Marks the stored positions as open, so that a later run knows they may be outdated.
    /// If the log was cut, reloads the positions so that the lost lines are appended first.
    pub(crate) fn open(&mut self, to: &Destination, round: &mut Round) -> Result<()> {
        if round.is_empty() {
            return Ok(());
        }
        let before: Vec<_> = self.files.iter().map(Turn::sequences).collect();
        // Check only a remote log for a cut: no other program can change a local log while it is locked.
        if self.settings.is_remote && !self.has_backlog && self.is_cut(to)? {
            self.load(to)?;
        }
        round.retain(|it| self.files[it.0].sequences() == before[it.0]);
        for (at, batch) in &*round {
            self.files[*at].file.prepare_departure(batch);
        }
        let must_store = |turn: &Turn| !turn.is_open || turn.file.must_store;
        if round.iter().any(|it| must_store(&self.files[it.0])) {
            self.store(to, Some(true))?;
        }
        round.retain(|it| self.files[it.0].sequences() == before[it.0]);
        for (at, batch) in std::mem::take(round) {
            let Turn {
                file, conflicts, ..
            } = &mut self.files[at];
            let file = file.producer_of_mut(&batch);
            // After a conflict, ask the log for the producer's last sequence: `load` misses it if its record was
            // removed or lost.
            let is_gone = |offset| {
                let read = to.log.read(offset);
                read.is_err_and(|it| matches!(it.kind(), ErrorKind::Gap | ErrorKind::Corrupt))
            };
            let last = (*conflicts > 0).then(|| to.log.producer_last(file.id.as_bytes()));
            let batch = match last.transpose()?.flatten() {
                Some(last) if last.offset < to.log.lowest_offset()? || is_gone(last.offset) => {
                    file.continue_after(last, batch, self.settings.is_remote)
                }
                _ => Some(batch),
            };
            round.extend(batch.map(|it| (at, it)));
        }
        self.has_backlog = round.iter().all(|it| !it.1.is_last() && !it.1.is_late);
        Ok(())
    }

    /// Returns whether the last record of the followed files may have been cut from the log.
    fn is_cut(&self, to: &Destination) -> Result<bool> {
        let files = self.files.iter().flat_map(|it| it.file.producers());
        let Some((last, sequence)) = files
            .filter_map(|it| Some((it.offset?, it.sequence())))
            .max()
        else {
            return Ok(false);
        };
        if to.log.next_offset()? <= last {
            return Ok(true);
        }
        // Check the record's sequence, because other writers may have reused the offset after a cut. Ignore read
        // errors: the record may be removed, or the token may lack read access.
        let record = to.log.read(last);
        Ok(record.is_ok_and(|it| it.producer().is_none_or(|it| it.sequence != sequence)))
    }

    pub(crate) fn send(&self, to: &Destination, round: &Round) -> Vec<Outcome> {
        let batches = round
            .iter()
            .map(|(at, batch)| (self.files[*at].file.producer_of(batch), &**batch));
        to.append_all(self.settings, batches.collect())
    }

    /// Moves the positions past the batches that were acknowledged. Adds their offsets to `acknowledged`.
    pub(crate) fn commit(
        &mut self,
        to: &Destination,
        round: Round,
        outcomes: Vec<Outcome>,
        acknowledged: &mut Vec<Range<Offset>>,
    ) -> Result<()> {
        let (mut failure, mut is_behind) = (None, false);
        for ((at, batch), outcome) in round.into_iter().zip(outcomes) {
            let turn = &mut self.files[at];
            match outcome {
                None => {}
                Some(Ok(offsets)) => {
                    let last = Offset(offsets.end.0.saturating_sub(1));
                    if turn
                        .file
                        .producers()
                        .any(|it| it.offset >= Some(offsets.start))
                    {
                        self.notes.push(notes::cut(&turn.file.path));
                        is_behind = true;
                    }
                    acknowledged.push(offsets);
                    if batch.is_last() {
                        turn.due = self.settings.is_following.then(|| Instant::now() + GATHER);
                    }
                    if !batch.is_late {
                        turn.has_caught_up = batch.lines.are_last;
                    }
                    turn.file.producer_of_mut(&batch).commit(*batch, last);
                    (turn.conflicts, turn.noted) = (0, Vec::new());
                }
                Some(Err(error)) if error.kind() == ErrorKind::TooLarge => {
                    let is_smaller = turn.file.producer_of_mut(&batch).shrink(&batch);
                    if !is_smaller {
                        let file = turn.file.path.display();
                        let message = format!("the log takes no record of {file}: {error}");
                        self.files[at].due =
                            self.suspend(at, Error::new(ErrorKind::TooLarge, message));
                    }
                }
                // A sequence conflict: another follower, or a killed one's delayed request, has appended these lines.
                Some(Err(error)) if is_of_file(&error) && turn.conflicts < CONFLICTS_MAX => {
                    (turn.conflicts, is_behind) = (turn.conflicts + 1, true);
                }
                Some(Err(error)) => {
                    turn.is_unanswered |= !error.is_refusal();
                    failure.get_or_insert(error);
                }
            }
        }
        acknowledged.sort_unstable_by_key(|it| it.end);
        match failure {
            Some(error) => Err(error),
            None if is_behind => self.load(to),
            None => Ok(()),
        }
    }

    /// Reports the lines that a run leaves behind when it ends normally.
    pub(crate) fn finish(&mut self, to: &Destination, is_stopped: bool) -> Result<()> {
        for turn in &mut self.files {
            turn.file.close_if_drained(&*to.log, &mut self.context)?;
            if let Some(failure) = &turn.suspended {
                self.failure.get_or_insert_with(|| failure.clone());
            } else if !is_stopped {
                self.notes.extend(
                    turn.file
                        .unfinished_notes(self.context.format, self.start_ns),
                );
            }
        }
        Ok(())
    }

    /// Suspends a file after a failure. Returns when to retry it.
    fn suspend(&mut self, at: usize, failure: Error) -> Option<Instant> {
        let turn = &mut self.files[at];
        turn.suspended = Some(failure.clone());
        if !self.settings.is_following {
            self.fail(failure);
            return None;
        }
        let note = Note::warning(failure.to_string());
        if !turn.noted.contains(&note) {
            turn.noted = vec![note.clone()];
            self.notes.push(note);
        }
        Some(Instant::now() + RETRY_AFTER)
    }

    /// Saves the first failure as the result of `--resume`. Reports later failures as notes.
    fn fail(&mut self, failure: Error) {
        match self.failure {
            Some(_) => self.notes.push(Note::warning(failure.to_string())),
            None => self.failure = Some(failure),
        }
    }
}

impl Turn {
    fn is_changed(&self) -> bool {
        self.file.producers().any(|it| it.is_changed)
    }

    /// Returns the sequences of the file and of its late lines.
    fn sequences(&self) -> [u64; 2] {
        let mut sequences = self.file.producers().map(FollowedFile::sequence);
        [(); 2].map(|()| sequences.next().unwrap_or(0))
    }

    fn wake(&mut self, now: Instant) {
        if self.suspended.is_none() {
            self.due = Some(now);
        }
    }

    fn has_extra_descriptor(&self) -> bool {
        !self.has_descriptor && self.file.part.is_some() && self.file.extent != Extent::OpenPart
    }
}
