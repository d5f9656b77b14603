//! The position of one followed path. Only an acknowledged batch moves the position, so any step can be repeated.

mod previous;
mod rotation;
mod search;
mod step;

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    time::Instant,
};

use proglog::{Offset, ProducerLast};
use proglog_server::positions::FilePosition;

use self::{
    previous::{Departure, PreviousPart},
    step::Stamp,
};
use crate::{
    former::FormerTargets,
    lines::{Format, Lines},
    mark::{Mark, POSITION_BITS, WINDOW_BYTES, split_sequence},
    notes::{self, Note},
    part::{OpenPart, Part, now_ns},
    paths::{directory_of, path_text, real_path, target_of},
};

/// A file that was seen unchanged for this long is taken to be complete when it is deleted.
const IDLE_NS: u64 = 3600 * 1_000_000_000;

#[derive(Default)]
pub(crate) struct FollowedFile {
    /// An absolute path, with links unresolved.
    pub(crate) path: PathBuf,
    pub(crate) id: String,
    pub(crate) extent: Extent,
    /// The resolved path at the last read, if it differs from `path`.
    target: Option<PathBuf>,
    pub(crate) former: FormerTargets,
    /// Whether the position must be stored before the next append, because records do not carry `former`.
    pub(crate) must_store: bool,
    /// The [identity](directory_of) of the file's directory at the last read.
    directory: u64,
    part_number: u64,
    pub(crate) mark: Mark,
    /// `false` if no mark was stored. The part must then be found by searching for the log's last lines.
    has_mark: bool,
    has_tried_lines: bool,
    /// The offset of the last record appended from this file.
    pub(crate) offset: Option<Offset>,
    /// Whether lines after the position may have been appended already, so that they could be repeated.
    pub(crate) is_in_doubt: bool,
    /// Whether the stored position is outdated.
    pub(crate) is_changed: bool,
    /// The part that the position belongs to, while it is open.
    pub(crate) part: Option<OpenPart>,
    /// Whether the marked part was deleted and has been read to its end.
    pub(crate) is_drained: bool,
    /// The rotated parts read since the last read of the current file. They are never read again, whatever their times
    /// suggest.
    passed: Vec<Part>,
    previous: Option<Box<PreviousPart>>,
    /// The part before the previous one, with the size up to which it was read.
    abandoned: Option<Part>,
    /// A time until which the marked part is known to have had no further line.
    pub(crate) seen_ns: u64,
    /// Notes that must be printed even if no batch follows.
    pub(crate) notes: Vec<Note>,
    /// The last part that had left the followed path, and was found not to have been truncated before that.
    checked: Option<Part>,
    /// Whether `target` and `directory` come from the log and may be outdated.
    is_restored: bool,
    /// Whether the file has not been read since its position was restored. Any rotation may have happened meanwhile.
    is_unread: bool,
    /// The [undated copies](super::family::Family::undated_copies) that the next batch must report.
    undated: Vec<PathBuf>,
    /// Notes about a rotation to a file that is still empty. `--resume` prints them, since no batch will carry them.
    pub(crate) pending_notes: Vec<Note>,
    lost_since: Option<Instant>,
    /// A snapshot of the files' metadata, taken when all their lines had been read.
    ended: Option<Stamp>,
    /// The files whose changes must wake the follower.
    pub(crate) watched: Vec<Part>,
    /// Size limits, lowered when the log refuses a batch as too large.
    batch_bytes_max: usize,
    line_bytes_max: usize,
}

/// Which files a position covers.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Extent {
    /// Each file that has the path, one after the other.
    #[default]
    Path,
    /// Like `Path`, but the path is named like a part of another file, whose rotation may reuse it. So the position
    /// passes to the next file only if the marked one has a rotated name of this path.
    File,
    /// Only the open part, which lost its name during an outage. Another position covers the path.
    OpenPart,
}

/// The outcome of a step.
pub(crate) enum Step {
    Batch(Box<Batch>),
    /// No lines are ready. Retry soon, even if no file changes.
    Waits,
    /// All lines were read. `must_poll` is set if the watcher could miss the next change.
    Ended {
        must_poll: bool,
    },
    /// The file does not exist, and no part is open. `has_part` is set if the marked part was found.
    Missing {
        has_part: bool,
    },
}

/// Lines to append, and the state of their file afterwards.
pub(crate) struct Batch {
    pub(crate) lines: Lines,
    pub(crate) mark: Mark,
    part_number: u64,
    /// The part that the lines come from, if this is its first batch.
    pub(crate) part: Option<OpenPart>,
    /// The new part's metadata, which is kept even if `part` is closed.
    first_of: Option<Part>,
    /// Where the part before the new part was left, if it could still grow.
    departure: Option<Departure>,
    /// The marked part, if an empty part lies between it and the new part.
    abandoned: Option<Part>,
    /// Whether the lines come from the [previous part](PreviousPart).
    pub(crate) is_late: bool,
    is_of_current: bool,
    /// Whether a link was switched, and the lines come from a part of its new target.
    is_of_new_target: bool,
    pub(crate) notes: Vec<Note>,
}

/// An error in a step, either from reading the file or from accessing the log.
pub(crate) enum Trouble {
    File(io::Error),
    Log(proglog_engine::Error),
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Self {
        Self::File(error)
    }
}

impl FollowedFile {
    /// Returns a file without a position. `start` is its [mark at the start](Mark::at_start).
    pub(crate) fn new(path: PathBuf, id: String, start: Mark) -> Self {
        Self {
            target: target_of(&path),
            directory: directory_of(&path),
            path,
            id,
            mark: start,
            has_mark: true,
            is_changed: true,
            batch_bytes_max: usize::MAX,
            line_bytes_max: usize::MAX,
            ..Self::default()
        }
    }

    /// Continues at a stored position.
    pub(crate) fn at(mut self, stored: &FilePosition) -> Self {
        self.restore(stored);
        if stored.path == path_text(&self.path) {
            self.directory = stored.directory;
            self.target = (!stored.target.is_empty()).then_some(PathBuf::from(&stored.target));
        }
        self.former = FormerTargets(stored.former.clone());
        (self.is_in_doubt, self.is_drained) = (stored.is_in_doubt, stored.is_gone);
        self.is_changed = *stored != self.position(stored.origin.clone(), stored.is_open);
        self
    }

    /// Adopts the position that is stored in the log.
    pub(crate) fn restore(&mut self, stored: &FilePosition) {
        let position;
        let was_started = self.sequence() > 0;
        (self.part_number, position) = split_sequence(stored.sequence);
        let mark = Mark::parse(&stored.mark, position);
        self.has_mark = mark.is_some() || position == 0;
        if mark.is_some() || was_started || position > 0 {
            let current = Part::readable_at(&self.path).filter(|_| position == 0);
            self.mark = mark.unwrap_or_else(|| Mark::at_start(current.as_ref(), now_ns()));
            self.mark.position = position;
        }
        (self.offset, self.has_tried_lines, self.is_drained) = (stored.offset, false, false);
        self.part.take_if(|it| !self.mark.is_of(&it.part));
        (self.ended, self.is_restored, self.is_unread) = (None, true, true);
        self.passed.clear();
    }

    pub(crate) fn position(&self, origin: Option<String>, is_open: bool) -> FilePosition {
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
            path: match self.extent {
                Extent::OpenPart => String::new(),
                _ => path_text(&self.path),
            },
            target: self.target.as_deref().map(path_text).unwrap_or_default(),
            directory: self.directory,
            is_open,
            is_gone: self.is_drained,
            is_in_doubt: self.is_in_doubt,
            former: self.former.0.clone(),
            ..FilePosition::default()
        }
    }

    /// Returns the positions of all [producers](Self::producers).
    pub(crate) fn positions(&self, origin: &str, is_open: bool) -> Vec<FilePosition> {
        let origin = || Some(origin.to_owned());
        let previous = self
            .previous
            .as_ref()
            .map(|it| it.position(origin(), is_open));
        Vec::from_iter(
            [self.position(origin(), is_open)]
                .into_iter()
                .chain(previous),
        )
    }

    pub(crate) fn sequence(&self) -> u64 {
        self.part_number << POSITION_BITS | self.mark.position
    }

    /// Returns a file that consists of `open`, and leaves its path to other files.
    pub(crate) fn of_open_part(path: PathBuf, id: String, open: OpenPart) -> Self {
        let start = Mark::at_start(Some(&open.part), now_ns());
        Self {
            extent: Extent::OpenPart,
            part: Some(open),
            target: None,
            directory: 0,
            ..Self::new(path, id, start)
        }
    }

    /// Returns whether this is the position of `path`.
    pub(crate) fn has_path(&self, path: &Path) -> bool {
        self.path == path && self.extent != Extent::OpenPart
    }

    /// Follows the marked file at `path` after it was moved there.
    pub(crate) fn move_to(&mut self, path: PathBuf) {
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
    pub(crate) fn new_target(&self) -> Option<PathBuf> {
        let old = self.target.as_ref()?;
        Some(real_path(&self.path)).filter(|it| it != old)
    }

    /// Returns whether the open part was written after `since_ns`, while the file at the path is empty or missing.
    pub(crate) fn is_only_rotated_part_written(&self, since_ns: u64) -> bool {
        let is_written = |it: &OpenPart| it.part.bytes > 0 && it.part.modified_ns > since_ns;
        self.part.as_ref().is_some_and(is_written)
            && Part::readable_at(&self.path).is_none_or(|it| it.bytes == 0)
    }

    /// Returns whether the marked part had long been unchanged when it was last seen.
    pub(crate) fn was_idle(&self) -> bool {
        let seen_ns = self.seen_ns.max(self.mark.current_ns);
        seen_ns.saturating_sub(self.mark.modified_ns) >= IDLE_NS
    }

    /// Notes that the marked part has no further line. If it is idle and has no successor, the mark tells later runs.
    fn see_end(&mut self) {
        self.seen_ns = now_ns();
        let idle_ns = self.mark.modified_ns.saturating_add(IDLE_NS);
        if self.mark.position > 0
            && self.mark.current_ns < idle_ns
            && idle_ns <= self.seen_ns
            && Part::readable_at(&self.path).is_none_or(|it| self.mark.is_of(&it))
        {
            (self.mark.current_ns, self.is_changed) = (idle_ns, true);
        }
    }

    /// Returns a note for each part that ends with an unfinished line, and has not been written since `since_ns`.
    pub(crate) fn unfinished_notes(&self, format: Format, since_ns: u64) -> BTreeSet<Note> {
        let is_unfinished = |(part, mark): (&Part, Mark)| {
            let read = if mark.is_of(part) { mark.position } else { 0 };
            if part.is_compressed() || part.bytes <= read || part.modified_ns > since_ns {
                return None;
            }
            let from = read.max(part.bytes.saturating_sub(WINDOW_BYTES));
            let tail = part.open().ok()?.read(from, WINDOW_BYTES).ok()?;
            let line = tail.rsplit(|&it| it == format.delimiter).next()?;
            let is_text = |it: &u8| *it != 0 && !(format.is_json && it.is_ascii_whitespace());
            line.iter()
                .any(is_text)
                .then(|| notes::unfinished(&part.path))
        };
        let watched = self
            .watched
            .iter()
            .filter(|it| it.path == self.path || self.mark.is_of(it));
        let parts = watched.map(|it| (it, self.mark)).chain(self.late_part());
        parts.filter_map(is_unfinished).collect()
    }

    /// Moves the position past a batch that was acknowledged.
    pub(crate) fn commit(&mut self, batch: Batch, last: Offset) {
        let is_last = batch.is_last();
        let is_new_part = batch.part_number != self.part_number || self.mark.position == 0;
        match batch.is_of_current {
            true => self.passed.clear(),
            false => self.passed.extend(batch.first_of),
        }
        if is_new_part {
            let is_left = batch
                .departure
                .as_ref()
                .is_some_and(|it| it.mark.inode == self.mark.inode);
            if let Some(previous) = self.previous.as_mut().filter(|_| is_left) {
                previous.open = self.part.take();
            }
            self.part = batch
                .part
                .or(self.part.take().filter(|it| batch.mark.is_of(&it.part)));
        }
        (self.mark, self.part_number, self.offset) = (batch.mark, batch.part_number, Some(last));
        if is_new_part && batch.is_of_current || batch.is_of_new_target {
            self.resolve();
        }
        (self.has_mark, self.has_tried_lines, self.is_changed) = (true, false, true);
        (self.is_in_doubt, self.is_drained, self.lost_since) = (false, false, None);
        (self.is_unread, self.undated) = (false, Vec::new());
        if is_last {
            self.see_end();
        }
        self.batch_bytes_max = self
            .batch_bytes_max
            .saturating_add(self.batch_bytes_max / 8 + 1);
        if (batch.lines.records.last()).is_some_and(|it| matches!(it.piece, None | Some("last"))) {
            self.line_bytes_max = usize::MAX;
        }
    }

    /// Adjusts `batch` so that its sequences are above `last`, whose record the log has removed. Returns `None` if all
    /// lines of `batch` were already appended. Only a server keeps positions in step with its producers, so elsewhere
    /// `may_skip` is false, and lines are repeated rather than lost.
    pub(crate) fn continue_after(
        &mut self,
        last: ProducerLast,
        mut batch: Box<Batch>,
        may_skip: bool,
    ) -> Option<Box<Batch>> {
        let (part_number, position) = split_sequence(last.sequence);
        if self.sequence() >= last.sequence {
            return Some(batch);
        }
        if batch.part_number != self.part_number || !self.is_in_doubt || !may_skip {
            // `last` has no mark, so it may refer to another part. Append all lines, under a higher part number.
            batch.part_number = batch.part_number.max(part_number + 1);
            return Some(batch);
        }
        let is_new = |end| (self.part_number, end) > (part_number, position);
        batch.lines.records.retain(|it| is_new(it.end));
        if !batch.lines.records.is_empty() {
            return Some(batch);
        }
        self.commit(*batch, last.offset);
        self.is_in_doubt = true;
        None
    }

    /// Makes the next batch smaller than one that the log has refused. Returns `false` if that is impossible.
    pub(crate) fn shrink(&mut self, refused: &Batch) -> bool {
        let half = refused.lines.bytes() / 2;
        match refused.lines.records.len() {
            1 if half < 2 => return false,
            1 => self.line_bytes_max = half.min(refused.lines.bytes() - 2),
            _ => self.batch_bytes_max = half.min(self.batch_bytes_max / 2),
        }
        true
    }

    /// Continues at the same position in another file with the marked content.
    pub(crate) fn switch_to(&mut self, part: OpenPart, is_current: bool) {
        if is_current {
            self.resolve();
        }
        self.is_changed |= !self.mark.is_of(&part.part);
        self.mark = self.mark.moved_to(&part.part);
        (self.part, self.is_drained, self.lost_since) = (Some(part), false, None);
    }
}

impl Batch {
    /// Returns whether the file had no further line when the batch was read.
    pub(crate) fn is_last(&self) -> bool {
        self.is_of_current && self.lines.are_last
    }

    /// Returns the sequence of the record that ends at a position.
    pub(crate) fn sequence(&self, position: u64) -> u64 {
        self.part_number << POSITION_BITS | position
    }
}
