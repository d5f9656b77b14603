//! Follows one path through its rotations. Only an acknowledged batch moves the position, so any step can be repeated.

use std::{
    collections::HashSet,
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use proglog::Offset;
use proglog_host::{Engine, ErrorKind, positions::FilePosition};

use super::{
    family::{Family, Found, Search, in_real_directory},
    former::FormerTargets,
    is_planted,
    last_lines::LastLines,
    lines::{Format, Lines, Start},
    listing::{self, Listings, Version},
    mark::{Mark, WINDOW_BYTES, Window, hash},
    name::Style,
    notes,
    part::{OpenPart, Part, nanoseconds, now_ns},
};
use crate::cli::open::{Identity, identity};

/// In a sequence, this many low bits hold the position in the part. The high bits count the parts.
const POSITION_BITS: u32 = 44;
/// How often a step begins again at once because files were renamed or truncated during it.
const ATTEMPTS: usize = 6;
/// For how many times [`Context::quiet`] a deleted part stays open, and a shortened one is expected to grow back.
const DELETED_QUIETS: u32 = 5;
const REWRITTEN_QUIETS: u32 = 30;

/// The state that all followed files share.
pub(super) struct Context {
    pub(super) format: Format,
    /// How long a rotated part must be unchanged to count as complete. A program writes to it until it reopens the file.
    pub(super) quiet: Duration,
    /// The paths of all followed files, in their real directories.
    pub(super) followed: HashSet<PathBuf>,
    pub(super) listings: Listings,
    /// The log may have had lines of files that were created before this time, and has no positions for them.
    pub(super) incomplete_ns: Option<u64>,
}

pub(super) struct FollowedFile {
    /// Absolute, but with its links.
    pub(super) path: PathBuf,
    pub(super) id: String,
    /// Where the path led when it was last read, if that differs.
    target: Option<PathBuf>,
    pub(super) former: FormerTargets,
    /// Whether the position must be stored before the next append, because no record will have `former`.
    pub(super) must_store: bool,
    /// The [identity](directory_of) of the directory then.
    directory: u64,
    part_number: u64,
    pub(super) mark: Mark,
    /// `false` if only the log's lines can identify the part.
    has_mark: bool,
    has_tried_lines: bool,
    /// The offset of the last record.
    pub(super) offset: Option<Offset>,
    /// Whether the log may have had lines beyond the position.
    pub(super) is_in_doubt: bool,
    /// Whether the stored position is outdated.
    pub(super) is_changed: bool,
    /// The part that the position belongs to, while it is open.
    pub(super) part: Option<OpenPart>,
    /// Whether that part was deleted, and read to its end.
    pub(super) is_drained: bool,
    /// The rotated parts that were read since the current file last was. Misleading times must not lead back to them.
    passed: Vec<Part>,
    /// Whether `target` and `directory` come from the log and may be outdated.
    is_restored: bool,
    /// Whether the file was not read since then, so that it may have been rotated in any way.
    is_unread: bool,
    /// The [undated copies](Family::undated_copies) that the next batch must name.
    undated: Vec<PathBuf>,
    lost_since: Option<Instant>,
    /// What the files looked like when everything was read.
    ended: Option<Stamp>,
    /// The files whose changes must wake the follower.
    pub(super) watched: Vec<Part>,
    /// Limits that the log's refusals have revealed.
    batch_bytes_max: usize,
    line_bytes_max: usize,
}

#[derive(PartialEq, Eq)]
struct Stamp {
    files: [Option<(Identity, u64, u64)>; 2],
    directory: Option<Version>,
}

/// The outcome of a step.
pub(super) enum Step {
    Batch(Box<Batch>),
    /// A later step may find lines even if no file changes.
    Waits,
    /// Everything was read. With `must_poll`, the file may change without an event.
    Ended {
        must_poll: bool,
    },
    /// Neither the file nor a part that could still grow exists.
    Missing {
        has_part: bool,
    },
}

/// Lines to append, and the state of their file afterwards.
pub(super) struct Batch {
    pub(super) lines: Lines,
    pub(super) mark: Mark,
    part_number: u64,
    /// The part with the lines, if it is a new one.
    pub(super) part: Option<OpenPart>,
    /// Its metadata, which stays if the part is closed.
    first_of: Option<Part>,
    is_of_current: bool,
    /// Whether the lines continue a former target.
    is_return: bool,
    pub(super) notes: Vec<String>,
}

/// The failure of a step: of the file, or of the log.
pub(super) enum Trouble {
    File(io::Error),
    Log(proglog_host::Error),
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Self {
        Self::File(error)
    }
}

enum Read {
    Batch(Box<Batch>),
    End(Lines),
    /// The part no longer has the marked content.
    Changed,
}

impl FollowedFile {
    /// Returns a file without a position. `start` is its [mark at the start](Mark::at_start).
    pub(super) fn new(path: PathBuf, id: String, start: Mark) -> Self {
        Self {
            target: target_of(&path),
            former: FormerTargets::default(),
            must_store: false,
            directory: directory_of(&path),
            path,
            id,
            part_number: 0,
            mark: start,
            has_mark: true,
            has_tried_lines: false,
            offset: None,
            is_in_doubt: false,
            is_changed: true,
            part: None,
            is_drained: false,
            passed: Vec::new(),
            is_restored: false,
            is_unread: false,
            undated: Vec::new(),
            lost_since: None,
            ended: None,
            watched: Vec::new(),
            batch_bytes_max: usize::MAX,
            line_bytes_max: usize::MAX,
        }
    }

    /// Continues at a stored position.
    pub(super) fn at(mut self, stored: &FilePosition) -> Self {
        self.restore(stored);
        if stored.path == path_text(&self.path) {
            self.directory = stored.directory;
            self.target = Some(PathBuf::from(&stored.target)).filter(|_| !stored.target.is_empty());
        }
        self.former = FormerTargets(stored.former.clone());
        self.is_in_doubt = stored.is_in_doubt;
        self.is_changed = *stored != self.position(stored.origin.clone(), stored.is_open);
        self
    }

    /// Takes over the position that the log has.
    pub(super) fn restore(&mut self, stored: &FilePosition) {
        let position;
        let was_started = self.sequence() > 0;
        (self.part_number, position) = split_sequence(stored.sequence);
        let mark = Mark::parse(&stored.mark, position);
        self.has_mark = mark.is_some() || position == 0;
        if mark.is_some() || was_started || position > 0 {
            let current = Part::at(&self.path)
                .ok()
                .flatten()
                .filter(|_| position == 0);
            self.mark = mark.unwrap_or_else(|| Mark::at_start(current.as_ref(), now_ns()));
            self.mark.position = position;
        }
        (self.offset, self.has_tried_lines, self.is_drained) = (stored.offset, false, false);
        self.part.take_if(|it| !self.mark.is_of(&it.part));
        (self.ended, self.is_restored, self.is_unread) = (None, true, true);
        self.passed.clear();
    }

    pub(super) fn position(&self, origin: Option<String>, is_open: bool) -> FilePosition {
        FilePosition {
            id: self.id.clone(),
            sequence: self.sequence(),
            offset: self.offset,
            mark: if self.has_mark {
                self.mark.to_text()
            } else {
                String::new()
            },
            origin,
            path: path_text(&self.path),
            target: self.target.as_deref().map(path_text).unwrap_or_default(),
            directory: self.directory,
            is_open,
            is_in_doubt: self.is_in_doubt,
            former: self.former.0.clone(),
            ..FilePosition::default()
        }
    }

    pub(super) fn sequence(&self) -> u64 {
        self.part_number << POSITION_BITS | self.mark.position
    }

    /// Continues under another path, to which the marked file was moved.
    pub(super) fn move_to(&mut self, path: PathBuf) {
        self.path = path;
        self.resolve();
        (self.ended, self.is_changed) = (None, true);
    }

    fn resolve(&mut self) {
        let (target, directory) = (target_of(&self.path), directory_of(&self.path));
        self.is_changed |= (&target, directory) != (&self.target, self.directory);
        (self.target, self.directory, self.is_restored) = (target, directory, false);
        if self.sequence() > 0 {
            self.is_changed |= self
                .former
                .remove(self.target.as_ref().unwrap_or(&self.path));
        }
    }

    /// Returns where the path leads now, if a link was switched since it was last read.
    pub(super) fn new_target(&self) -> Option<PathBuf> {
        let old = self.target.as_ref()?;
        Some(real_path(&self.path)).filter(|it| it != old)
    }

    /// Returns the mark of the file that the path leads to, if that was read as a former target.
    fn former_mark(&self) -> Option<Mark> {
        match self.sequence() {
            _ if self.former.0.is_empty() => None,
            0 => self.former.mark_of(&real_path(&self.path)),
            _ => self.former.mark_of(&self.new_target()?),
        }
    }

    /// Finds the part with the [former mark](Self::former_mark).
    fn find_former(&self, context: &mut Context) -> io::Result<Option<(Part, Mark)>> {
        let Some(mark) = self.former_mark() else {
            return Ok(None);
        };
        let search = Search {
            path: &self.path,
            former: None,
            mark,
            delimiter: context.format.delimiter,
            followed: &context.followed,
            is_deep: true,
        };
        let found = Family::list(&search, &mut context.listings)?.find()?;
        Ok(found.map(|it| (it.part.part, mark)))
    }

    fn is_beside_target(&self, part: &Part) -> bool {
        let directory = self.target.as_deref().and_then(Path::parent);
        directory.is_some_and(|it| part.path.starts_with(it))
    }

    /// Returns whether a copy of the file may have been made since the mark. Spares most batches a listing.
    fn may_have_copy(&self) -> bool {
        let has_changed = |path: &PathBuf| {
            let time = path
                .parent()
                .and_then(|it| fs::metadata(it).ok()?.modified().ok());
            time.is_none_or(|it| nanoseconds(it) >= self.mark.current_ns)
        };
        self.is_unread
            || self.mark.is_short()
            || has_changed(&self.path)
            || self.target.iter().any(has_changed)
    }

    /// Moves the position past a batch that was acknowledged.
    pub(super) fn commit(&mut self, batch: Batch, last: Offset) {
        let is_new_part = batch.part_number != self.part_number || self.mark.position == 0;
        match batch.is_of_current {
            true => self.passed.clear(),
            false => self.passed.extend(batch.first_of),
        }
        if is_new_part {
            self.part = batch
                .part
                .or(self.part.take().filter(|it| batch.mark.is_of(&it.part)));
        }
        (self.mark, self.part_number, self.offset) = (batch.mark, batch.part_number, Some(last));
        if is_new_part && batch.is_of_current || batch.is_return {
            self.resolve();
        }
        (self.has_mark, self.has_tried_lines, self.is_changed) = (true, false, true);
        (self.is_in_doubt, self.is_drained, self.lost_since) = (false, false, None);
        (self.is_unread, self.undated) = (false, Vec::new());
        self.batch_bytes_max = self
            .batch_bytes_max
            .saturating_add(self.batch_bytes_max / 8 + 1);
        if (batch.lines.records.last()).is_some_and(|it| matches!(it.piece, None | Some("last"))) {
            self.line_bytes_max = usize::MAX;
        }
    }

    /// Makes the next batch smaller than one that the log has refused. Returns `false` if that is impossible.
    pub(super) fn shrink(&mut self, refused: &Batch) -> bool {
        let half = refused.lines.bytes() / 2;
        match refused.lines.records.len() {
            1 if half < 2 => return false,
            1 => self.line_bytes_max = half.min(refused.lines.bytes() - 2),
            _ => self.batch_bytes_max = half.min(self.batch_bytes_max / 2),
        }
        true
    }

    /// Returns whether a file with the marked content exists.
    pub(super) fn is_found(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
    ) -> Result<bool, Trouble> {
        Ok(self.find(log, context)?.1.is_some())
    }

    /// Reads the next lines.
    pub(super) fn step(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
    ) -> Result<Step, Trouble> {
        for _ in 0..ATTEMPTS {
            match self.attempt(log, context) {
                Ok(Some(Step::Batch(mut batch))) => {
                    batch
                        .notes
                        .extend(self.is_in_doubt.then(|| notes::in_doubt(&self.path)));
                    let undated = self.undated.iter();
                    batch
                        .notes
                        .extend(undated.map(|it| notes::undated(it, &self.path)));
                    return Ok(Step::Batch(batch));
                }
                Ok(Some(step)) => return Ok(step),
                Ok(None) => {}
                Err(Trouble::File(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(trouble) => return Err(trouble),
            }
        }
        Ok(Step::Waits)
    }

    /// Returns `None` if the step must begin again.
    fn attempt(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
    ) -> Result<Option<Step>, Trouble> {
        let current = Part::at(&self.path)?;
        self.part.as_mut().map_or(Ok(()), OpenPart::refresh)?;
        let is_marked = current.as_ref().is_some_and(|it| self.mark.is_of(it));
        if is_marked && self.is_restored {
            self.resolve();
        }
        let stamp = self.stamp(current.as_ref(), is_marked);
        if stamp.is_some() && stamp == self.ended {
            return Ok(Some(Step::Ended { must_poll: false }));
        }
        self.ended = None;
        if let Some(current) = current
            .as_ref()
            .filter(|_| is_marked && self.part.is_none())
        {
            self.part = Some(current.open()?);
        }
        self.watched = current.iter().cloned().collect();
        let mut rest = None;
        // At position 0, the current file may have been copied and truncated unnoticed.
        if let Some(part) = self
            .part
            .as_ref()
            .filter(|_| !is_marked || self.mark.position > 0)
        {
            let mut read = self.read(part, self.mark, false, current.as_ref(), context)?;
            if is_marked && !matches!(read, Read::Changed) && self.may_have_copy() {
                let (family, mut doubtful) = (self.family(context, self.is_unread)?, None);
                self.undated = family.undated_copies()?;
                if let Some(copy) = family.find_copy_before_truncation(part, &mut doubtful)? {
                    self.switch_to(copy, false);
                    return Ok(None);
                }
                // The truncation may yet follow a fresh copy.
                let doubtful = doubtful.filter(|it| it.is_quiet_for(context.quiet));
                if let (Read::Batch(batch), Some(copy)) = (&mut read, doubtful) {
                    batch
                        .notes
                        .push(notes::not_truncated(&self.path, &copy.path));
                }
            }
            match read {
                Read::Batch(batch) => return Ok(Some(Step::Batch(batch))),
                Read::End(end) if is_marked => return Ok(Some(self.end(stamp, end.ends_in_hole))),
                Read::End(_) if !part.is_decompressed && !part.part.is_quiet_for(context.quiet) => {
                    return Ok(Some(Step::Waits));
                }
                Read::End(end) => rest = Some(end.has_rest),
                Read::Changed => self.part = None,
            }
        }
        self.move_on(log, context, rest, stamp)
    }

    /// Finds the marked part, and if that is read, the next one. `rest` is set if the open part is read, and says
    /// whether it ends with an unfinished line.
    fn move_on(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
        rest: Option<bool>,
        stamp: Option<Stamp>,
    ) -> Result<Option<Step>, Trouble> {
        let before = self.mark;
        let open = self.part.as_ref().map(|it| it.part.clone());
        let (mut family, mut last) = (self.family(context, false)?, None);
        // Do not decompress a part a second time.
        if let Some(open) = open.as_ref().filter(|it| it.is_compressed()) {
            last = family
                .parts
                .iter()
                .find(|it| it.is_same_file(open))
                .cloned();
        }
        if last.is_none() {
            let found;
            (family, found) = self.find(log, context)?;
            if let Some(Found { part, is_guess }) = found {
                let is_it = |other: &Part| other.is_same_file(&part.part);
                let is_current = family.current.as_ref().is_some_and(is_it);
                if is_current || self.mark != before || !open.as_ref().is_some_and(is_it) {
                    self.is_in_doubt |= is_guess;
                    self.switch_to(part, is_current);
                    return Ok(None);
                }
                last = Some(part.part);
            }
        }
        let current = family.current.as_ref();
        if last.is_none() && rest.is_none() && self.may_be_rewritten(current, context.quiet)? {
            return Ok(Some(Step::Waits));
        }
        let is_at_home = |it: &Part| it.path.parent() == in_real_directory(&self.path).parent();
        if self.is_restored && !self.path.is_symlink() && last.as_ref().is_some_and(is_at_home) {
            self.resolve();
        }
        let watched = last.clone().or(open).filter(|it| !it.is_compressed());
        self.watched.extend(watched);
        self.read_next(&family, last.as_ref(), rest, stamp, context)
    }

    /// Reads the first lines of the part after `last`, which is the marked part if that still exists.
    fn read_next(
        &mut self,
        family: &Family,
        last: Option<&Part>,
        rest: Option<bool>,
        stamp: Option<Stamp>,
        context: &mut Context,
    ) -> Result<Option<Step>, Trouble> {
        let (current, mut passed) = (family.current.as_ref(), self.passed.clone());
        let mut former = self.find_former(context)?;
        let is_known = former.is_some();
        former.take_if(|(part, _)| last.is_some_and(|it| it.is_same_file(part)));
        loop {
            let mut skipped = Vec::new();
            let next = family.after(last, &passed, &mut skipped)?;
            let is_current = |part: &Part| current.is_some_and(|it| it.is_same_file(part));
            // The parts of the old target come first.
            let is_left = next.is_none_or(|it| is_current(it) || !self.is_beside_target(it));
            let resumed = former.take_if(|_| is_left || self.sequence() == 0);
            let next = resumed.as_ref().map(|it| &it.0).or(next);
            // While the current file is empty, the writer may still use the old part.
            let Some(next) = next.filter(|it| it.bytes > 0) else {
                let stamp = stamp.filter(|_| passed.len() == self.passed.len());
                return self
                    .rest(family, last.is_some(), rest, stamp, context)
                    .map(Some);
            };
            let part = next.open()?;
            // The old part is complete, unless all that it has is the start of a line that its replacement continues.
            if let (Some(true), Some(old)) = (rest, &self.part)
                && (self.mark.position > 0 || !part.begins_with(old)?)
            {
                let mut read = self.read(old, self.mark, true, current, context)?;
                if let Read::Batch(batch) = &mut read
                    && current.is_some_and(|it| self.mark.was_current(it))
                {
                    batch.notes.push(notes::torn(&old.part.path, &self.path));
                }
                return Ok(read.into_step());
            }
            let is_current = is_current(next);
            let is_quiet = next.is_quiet_for(context.quiet);
            let is_final = !is_current && is_quiet && current.is_some_and(|it| it.bytes > 0);
            let start = resumed.as_ref().map_or(self.mark.in_next_part(), |it| it.1);
            let mut batch = match self.read(&part, start, is_final, current, context)? {
                Read::Batch(batch) => batch,
                Read::Changed => return Ok(None),
                Read::End(end) if is_current => return Ok(Some(self.end(stamp, end.ends_in_hole))),
                Read::End(end) if end.has_rest && is_quiet => {
                    return Ok(Some(self.end(None, true)));
                }
                Read::End(end) if end.has_rest => return Ok(Some(Step::Waits)),
                Read::End(_) => {
                    passed.push(next.clone());
                    continue;
                }
            };
            // Confirm the choice, now that the lines are read: a rotation may have been under way.
            let again = self.family(context, family.is_deep)?;
            let confirmed = again.after(last, &passed, &mut Vec::new())?;
            let is_confirmed =
                resumed.is_some() || confirmed.is_some_and(|it| it.is_same_file(next));
            if !again.has_files_of(family) || !is_confirmed {
                return Ok(None);
            }
            let skipped = skipped
                .iter()
                .map(|it| notes::skipped(&it.path, &self.path));
            let is_switched = self.new_target().is_some();
            let is_forgotten = self.former.is_full() && is_switched && !self.mark.may_precede(next);
            let explained = match resumed {
                Some(_) if last.is_some() || self.mark.position == 0 => None,
                _ => self.explain(family, last, next, rest.is_some(), context),
            };
            let is_unsure = is_left && !is_known && (is_forgotten || self.former_mark().is_some());
            let explained =
                explained.or(is_unsure.then(|| notes::replaced(&self.path, &next.path)));
            let is_leaving = is_switched && last.is_some_and(|it| self.is_beside_target(it));
            if let Some(old) = self
                .target
                .as_ref()
                .filter(|_| is_leaving && self.mark.position > 0)
            {
                self.must_store |= self.former.insert(old, self.mark);
                self.is_changed |= self.must_store;
            }
            batch.is_return = resumed.is_some();
            let notes = explained
                .into_iter()
                .chain(skipped)
                .chain(notes::encoding(&part)?);
            batch.notes.splice(..0, notes);
            if let Some(rotation) = last.and_then(|it| it.rotation.as_ref()) {
                batch.mark.scheme = hash(rotation.scheme().as_bytes());
            }
            batch.part_number += u64::from(self.mark.position > 0);
            (batch.first_of, batch.part) = (Some(next.clone()), Some(part));
            return Ok(Some(Step::Batch(batch)));
        }
    }

    /// Returns the step when no later part has content.
    fn rest(
        &mut self,
        family: &Family,
        is_found: bool,
        rest: Option<bool>,
        stamp: Option<Stamp>,
        context: &Context,
    ) -> Result<Step, Trouble> {
        let current = family.current.as_ref();
        if let Some(part) = self
            .part
            .as_ref()
            .filter(|it| it.is_deleted && rest.is_some())
        {
            if !part.part.is_quiet_for(context.quiet * DELETED_QUIETS) {
                return Ok(self.end(None, true));
            }
            if let Some(step) = self
                .read(part, self.mark, true, current, context)?
                .into_step()
            {
                return Ok(step);
            }
            // Let the file system free the space.
            (self.part, self.is_drained) = (None, true);
        }
        if let Some(current) =
            current.filter(|it| self.mark.position == 0 && !is_found && !self.mark.is_of(it))
        {
            (self.mark, self.part, self.is_changed) = (self.mark.moved_to(current), None, true);
        }
        self.part.take_if(|it| it.is_decompressed);
        Ok(match (current, &self.part) {
            (None, None) => Step::Missing { has_part: is_found },
            _ => self.end(stamp, false),
        })
    }

    fn end(&mut self, stamp: Option<Stamp>, must_poll: bool) -> Step {
        self.part.take_if(|it| it.is_decompressed);
        (self.ended, self.is_unread) = (stamp.filter(|_| !must_poll), false);
        self.is_changed |= std::mem::take(&mut self.is_in_doubt);
        Step::Ended { must_poll }
    }

    /// Returns `None` if a change could go unnoticed.
    fn stamp(&self, current: Option<&Part>, is_marked: bool) -> Option<Stamp> {
        let directory = match is_marked {
            true => None,
            false => Some(listing::version(self.path.parent()?)?),
        };
        let open = self.part.as_ref().map(|it| &it.part).filter(|_| !is_marked);
        if !is_marked && self.part.as_ref().is_none_or(|it| it.is_deleted) {
            return None;
        }
        let files = [current, open].map(|it| it.map(|it| (it.identity, it.bytes, it.modified_ns)));
        Some(Stamp { files, directory })
    }

    fn family(&self, context: &mut Context, is_deep: bool) -> io::Result<Family> {
        let search = Search {
            path: &self.path,
            former: self.target.as_deref(),
            mark: self.mark,
            delimiter: context.format.delimiter,
            followed: &context.followed,
            is_deep,
        };
        Family::list(&search, &mut context.listings)
    }

    /// Finds the part with the marked content: beside the file, in subdirectories, and finally by the log's lines.
    fn find(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
    ) -> Result<(Family, Option<Found>), Trouble> {
        let mut family = self.family(context, false)?;
        let mut found = family.find()?;
        // A replacement or an editor's backup may hide that the part was rotated into a subdirectory.
        let is_unsure = |Found {
                             part: OpenPart { part, .. },
                             ..
                         }: &Found| {
            let is_current = family
                .current
                .as_ref()
                .is_some_and(|it| it.is_same_file(part));
            part.rotation.is_none() && !(is_current && self.mark.is_of(part))
        };
        let is_unmoved = family
            .current
            .as_ref()
            .is_some_and(|it| self.mark.is_of(it));
        if found.as_ref().is_none_or(is_unsure) && (self.mark.position > 0 || !is_unmoved) {
            family = self.family(context, true)?;
            found = family.find()?;
        }
        let is_retried = self.has_tried_lines && (self.has_mark || family.current.is_none());
        if let Some(offset) = self.offset.filter(|_| found.is_none() && !is_retried) {
            if !self.has_mark
                || log
                    .read(offset)
                    .is_err_and(|it| it.kind() == ErrorKind::Gap)
            {
                let lines = LastLines::read(log, &self.id, self.part_number, offset);
                let lines = lines.map_err(Trouble::Log)?;
                if let Some(mark) = lines.find(&family, context.format.delimiter)? {
                    // Sequences must increase.
                    self.part_number += u64::from(mark.position != self.mark.position);
                    (self.mark, self.has_mark, self.is_changed) = (mark, true, true);
                } else if let Some(appended_ns) = lines.appended_ns.filter(|_| !self.has_mark) {
                    (self.mark.modified_ns, self.mark.current_ns) = (appended_ns, 0);
                }
                family = self.family(context, true)?;
                found = family.find()?;
            }
            self.has_tried_lines = true;
        }
        match self.family(context, family.is_deep)?.has_files_of(&family) {
            true => Ok((family, found)),
            false => Err(Trouble::File(io::ErrorKind::Interrupted.into())),
        }
    }

    /// Continues at the same position in another file with the marked content.
    fn switch_to(&mut self, part: OpenPart, is_current: bool) {
        if is_current {
            self.resolve();
        }
        self.is_changed |= !self.mark.is_of(&part.part);
        self.mark = self.mark.moved_to(&part.part);
        (self.part, self.is_drained, self.lost_since) = (Some(part), false, None);
    }

    /// Returns whether the marked content may be about to return, because a program writes the whole file again.
    fn may_be_rewritten(&mut self, current: Option<&Part>, quiet: Duration) -> io::Result<bool> {
        let is_short = |it: &&Part| it.bytes < self.mark.position && !it.is_quiet_for(quiet);
        let Some(current) = current.filter(is_short).filter(|it| it.bytes > 0) else {
            return Ok(false);
        };
        let waited = self.lost_since.get_or_insert_with(Instant::now).elapsed();
        Ok(waited < quiet
            || waited < quiet * REWRITTEN_QUIETS
                && self.mark.has_head(&current.head(WINDOW_BYTES)?))
    }

    /// Reads the lines after `mark`.
    fn read(
        &self,
        part: &OpenPart,
        mark: Mark,
        is_final: bool,
        current: Option<&Part>,
        context: &Context,
    ) -> io::Result<Read> {
        let mut format = context.format;
        format.batch_bytes_max = format.batch_bytes_max.min(self.batch_bytes_max);
        format.line_bytes_max = format.line_bytes_max.min(self.line_bytes_max);
        let Some(before) = mark.window_in(part, format.delimiter)? else {
            return Ok(Read::Changed);
        };
        let start = Start {
            position: mark.position,
            is_in_line: before.tail.last().is_some_and(|&it| it != format.delimiter),
            is_final,
        };
        let lines = Lines::read(part, start, format)?;
        if lines.records.is_empty() {
            return Ok(Read::End(lines));
        }
        // The file may have been truncated and written again since the first comparison.
        let window = Window::read(part, lines.end(), format.delimiter)?;
        if !lines.agree_with(&window.tail) || mark.window_in(part, format.delimiter)?.is_none() {
            return Ok(Read::Changed);
        }
        let name = current
            .filter(|it| it.is_same_file(&part.part))
            .unwrap_or(&part.part);
        Ok(Read::Batch(Box::new(Batch {
            mark: mark.advanced((&part.part, lines.end()), &window, current),
            part_number: self.part_number,
            part: None,
            first_of: None,
            is_return: false,
            is_of_current: current.is_some_and(|it| it.is_same_file(&part.part)),
            notes: lines
                .changes
                .iter()
                .map(|it| notes::change(&name.path, it))
                .collect(),
            lines,
        })))
    }

    /// Returns a note if lines may be missing or repeated between the marked part and `next`.
    fn explain(
        &self,
        family: &Family,
        last: Option<&Part>,
        next: &Part,
        is_read: bool,
        context: &Context,
    ) -> Option<String> {
        let style = last.map(|it| it.rotation.as_ref().map(|it| it.style));
        let is_alike = || {
            next.head(WINDOW_BYTES)
                .is_ok_and(|it| self.mark.has_head(&it))
        };
        match style {
            _ if self.mark.position == 0 => match context.incomplete_ns {
                Some(time) if next.created_ns < time => Some(notes::forgotten(&self.path)),
                _ => family
                    .before(next)
                    .map(|it| notes::left_out(&self.path, &it.path)),
            },
            None if is_planted("a lost part gets no note") => None,
            None if !is_read && !self.is_drained => Some(notes::lost(&self.path, Some(&next.path))),
            None | Some(None) => Some(notes::replaced(&self.path, &next.path)),
            Some(Some(Style::Former)) if is_alike() => {
                Some(notes::replaced(&self.path, &next.path))
            }
            Some(Some(_)) => last
                .filter(|it| family.lacks_part_between(it, next))
                .map(|it| notes::lost_between(&it.path, &next.path)),
        }
    }
}

impl Read {
    fn into_step(self) -> Option<Step> {
        match self {
            Self::Batch(batch) => Some(Step::Batch(batch)),
            _ => None,
        }
    }
}

impl Batch {
    /// Returns whether the file had no further line when the batch was read.
    pub(super) fn is_last(&self) -> bool {
        self.is_of_current && self.lines.are_last
    }

    /// Returns the sequence of the record that ends at a position.
    pub(super) fn sequence(&self, position: u64) -> u64 {
        self.part_number << POSITION_BITS | position
    }
}

/// Returns the number of the part, and the position in it.
pub(super) fn split_sequence(sequence: u64) -> (u64, u64) {
    (
        sequence >> POSITION_BITS,
        sequence & ((1 << POSITION_BITS) - 1),
    )
}

/// Identifies a file's directory under any name. Returns 0 without a creation time, because inodes are reused.
pub(super) fn directory_of(path: &Path) -> u64 {
    let found = path.parent().and_then(|it| fs::metadata(it).ok());
    let fields = found.and_then(|it| Some([identity(&it).1, nanoseconds(it.created().ok()?)]));
    fields.map_or(0, |it| hash(it.map(u64::to_be_bytes).as_flattened()))
}

/// Returns a path without links, as far as it exists.
pub(super) fn real_path(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| in_real_directory(path))
}

pub(super) fn target_of(path: &Path) -> Option<PathBuf> {
    fs::canonicalize(path).ok().filter(|it| it != path)
}

/// Returns a path as it is stored. Different paths stay different, even if they are not UTF-8.
pub(super) fn path_text(path: &Path) -> String {
    let escaped = || {
        path.as_os_str()
            .as_encoded_bytes()
            .escape_ascii()
            .to_string()
    };
    path.to_str().map_or_else(escaped, str::to_owned)
}
