//! Reads *late lines*: those that a writer adds to the previous part after the file's position has left it.
//!
//! Sequences only increase, so these lines have a producer of their own. Where they start is stored with that
//! producer's position, before the next part's first lines are appended. It applies only once they are.

use std::{io, path::PathBuf};

use proglog_server::positions::{FilePosition, FormerTarget};

use super::{Batch, FollowedFile, rotation::DELETED_QUIETS, step::Read};
use crate::{
    context::Context,
    family::Family,
    mark::{Mark, POSITION_BITS, WINDOW_BYTES, split_sequence},
    notes::{self, Note},
    part::{OpenPart, Part},
    paths::{path_text, real_path},
    stored::previous_id,
};

#[derive(Default)]
pub(crate) struct PreviousPart {
    /// The producer of the late lines, and its position in the log.
    file: FollowedFile,
    /// `None` if there is no previous part that could grow.
    start: Option<Departure>,
    pub(super) open: Option<OpenPart>,
    /// The part under its latest known name.
    seen: Option<Part>,
    /// Whether the last batch reached the end of the part.
    has_caught_up: bool,
}

/// The position at which a followed file left a part.
#[derive(Clone, PartialEq)]
pub(super) struct Departure {
    pub(super) part_number: u64,
    pub(super) mark: Mark,
    /// The resolved path of the followed file at that time.
    pub(super) target: Option<PathBuf>,
}

impl Departure {
    fn sequence(&self) -> u64 {
        self.part_number << POSITION_BITS | self.mark.position
    }

    fn parse(stored: &FormerTarget) -> Option<Self> {
        let (part_number, position) = split_sequence(stored.position);
        Some(Self {
            part_number,
            mark: Mark::parse(&stored.mark, position)?,
            target: (!stored.target.is_empty()).then_some(PathBuf::from(&stored.target)),
        })
    }

    fn to_stored(&self) -> FormerTarget {
        FormerTarget {
            target: self.target.as_deref().map(path_text).unwrap_or_default(),
            position: self.sequence(),
            mark: self.mark.to_text(),
        }
    }
}

impl PreviousPart {
    /// Returns a position without a path, so that no file is ever continued from it.
    pub(super) fn position(&self, origin: Option<String>, is_open: bool) -> FilePosition {
        FilePosition {
            path: String::new(),
            target: String::new(),
            directory: 0,
            is_gone: self.start.is_none(),
            former: Vec::from_iter(self.start.as_ref().map(Departure::to_stored)),
            ..self.file.position(origin, is_open)
        }
    }

    fn set_start(&mut self, start: Option<Departure>) {
        self.file.is_changed |= start != self.start;
        (self.start, self.open, self.seen, self.has_caught_up) = (start, None, None, false);
    }

    /// Returns how far the part was read, if the followed file has left it for the part `later`.
    fn read_to(&self, later: u64) -> Option<Departure> {
        let mut start = self.start.clone().filter(|it| it.part_number < later)?;
        if self.file.sequence() > start.sequence() {
            (start.part_number, start.mark) = (self.file.part_number, self.file.mark);
        }
        Some(start)
    }

    /// Finds the part by its inode, or a copy that has grown since `from`. `later` is the followed file's mark.
    fn find(
        &self,
        from: &Departure,
        later: Mark,
        context: &mut Context,
    ) -> io::Result<Option<Part>> {
        let (mark, delimiter) = (from.mark, context.format.delimiter);
        let seen = self
            .seen
            .as_ref()
            .and_then(|it| Part::readable_at(&it.path));
        if let Some(part) = seen.filter(|it| mark.is_of(it)) {
            return Ok(Some(part));
        }
        let mut list = |is_deep| {
            Family::list(
                &self.file.path,
                from.target.as_deref(),
                mark,
                is_deep,
                context,
            )
        };
        if let Some(part) = list(false)?.parts.into_iter().find(|it| mark.is_of(it)) {
            return Ok(Some(part));
        }
        let (family, mut copies) = (list(true)?, Vec::new());
        for part in &family.parts {
            if mark.is_of(part) {
                return Ok(Some(part.clone()));
            }
            if mark.position > 0 && mark.has_head(&part.head(WINDOW_BYTES)?) {
                copies.push(part);
            }
        }
        if !list(true)?.has_files_of(&family) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        // Accept only a copy that cannot be another part with the same beginning.
        let may_be_later = |copy: &Part| {
            let current = family.current.iter().filter(|it| later.is_of(it));
            let mut others = current
                .chain(&family.parts)
                .filter(|it| !it.is_same_file(copy));
            later.is_of(copy)
                || later.is_in(copy, delimiter) && !others.any(|it| later.is_in(it, delimiter))
        };
        let is_grown = |it: &Part| {
            it.is_created_since(mark.current_ns)
                && it.modified_ns > mark.modified_ns
                && !may_be_later(it)
        };
        Ok(match copies[..] {
            [copy] if is_grown(copy) => Some(copy.clone()),
            _ => None,
        })
    }

    /// Reads the lines after `from`. Forgets the part once it cannot grow any more.
    fn read(
        &mut self,
        from: &Departure,
        later: Mark,
        is_final: bool,
        context: &mut Context,
    ) -> io::Result<Option<Box<Batch>>> {
        self.open.as_mut().map_or(Ok(()), OpenPart::refresh)?;
        if self.open.is_none() || is_final {
            self.seen = self.find(from, later, context)?;
        }
        if let (None, Some(part)) = (&self.open, &self.seen) {
            self.open = match part.open() {
                Err(_) if !part.is_compressed() && part.bytes <= from.mark.position => {
                    return Ok(None);
                }
                open => Some(open?),
            };
        }
        let Some(open) = &self.open else {
            self.set_start(None);
            return Ok(None);
        };
        let is_complete = open.is_decompressed
            || open.is_deleted && open.part.is_quiet_for(context.quiet * DELETED_QUIETS);
        let is_grown = open.part.bytes > from.mark.position;
        if !is_grown && !is_complete {
            return Ok(None);
        }
        if !self.is_followed(&open.part, from, later, context) {
            match self
                .file
                .read(open, from.mark, is_final || is_complete, None, context)?
            {
                Read::Batch(mut batch) => {
                    (batch.part_number, batch.is_late) = (from.part_number, true);
                    let doubt = self
                        .file
                        .is_in_doubt
                        .then(|| notes::in_doubt(&self.file.path));
                    batch.notes.extend(doubt);
                    self.has_caught_up = batch.lines.are_last;
                    return Ok(Some(batch));
                }
                Read::End(_) if !is_complete => return Ok(None),
                Read::End(_) | Read::Changed => {}
            }
        }
        self.set_start(None);
        Ok(None)
    }

    /// Returns whether another position covers the part: a link leads to it again, or it is followed under its own name.
    fn is_followed(&self, part: &Part, from: &Departure, later: Mark, context: &Context) -> bool {
        let mut others = context.marks.iter().filter(|it| *it.0 != self.file.path);
        let name = &self.seen.as_ref().unwrap_or(part).path;
        later.is_of(part)
            || Part::readable_at(&self.file.path).is_some_and(|it| it.is_same_file(part))
            || *name != self.file.path
                && context.followed.contains(name)
                && from.mark.is_of_file_at(name)
            || others.any(|(path, mark)| mark.is_of(part) || from.target.as_ref() == Some(path))
    }
}

impl FollowedFile {
    /// Continues the previous part from its stored position.
    pub(crate) fn restore_previous(&mut self, stored: &FilePosition) {
        let mut file = Self::new(self.path.clone(), previous_id(&self.id), Mark::default());
        file.restore(stored);
        (file.is_in_doubt, file.is_changed) = (stored.is_in_doubt, false);
        self.previous = Some(Box::new(PreviousPart {
            file,
            start: stored.former.first().and_then(Departure::parse),
            ..PreviousPart::default()
        }));
    }

    /// Returns the producers of this file's records: the file itself, and then that of its late lines.
    pub(crate) fn producers(&self) -> impl Iterator<Item = &Self> {
        [self]
            .into_iter()
            .chain(self.previous.as_ref().map(|it| &it.file))
    }

    pub(crate) fn for_each_producer(&mut self, mut visit: impl FnMut(&mut Self)) {
        visit(self);
        self.previous.iter_mut().for_each(|it| visit(&mut it.file));
    }

    pub(crate) fn producer_of(&self, batch: &Batch) -> &Self {
        let previous = self.previous.as_ref().filter(|_| batch.is_late);
        previous.map_or(self, |it| &it.file)
    }

    pub(crate) fn producer_of_mut(&mut self, batch: &Batch) -> &mut Self {
        match batch.is_late {
            true => &mut self.previous.get_or_insert_default().file,
            false => self,
        }
    }

    /// If `batch` begins a part, makes the marked part the previous one. Store the positions before appending it.
    pub(crate) fn prepare_departure(&mut self, batch: &Batch) {
        if batch.first_of.is_none() {
            return;
        }
        if self.previous.is_none() && batch.departure.is_some() {
            self.restore_previous(&FilePosition::default());
        }
        if let Some(previous) = &mut self.previous {
            // A link's former target is read on if the link is switched back.
            let abandoned = batch.abandoned.clone().or(previous.seen.take());
            self.abandoned = abandoned.filter(|_| self.former.0.is_empty());
            previous.set_start(batch.departure.clone());
            self.must_store |= previous.file.is_changed;
        }
    }

    /// Forgets a departure that has not happened. Call this if another follower is ahead, which may have left the part
    /// at another position.
    pub(crate) fn cancel_departure(&mut self) {
        if let Some(previous) = &mut self.previous
            && previous.read_to(self.part_number).is_none()
        {
            previous.set_start(None);
        }
    }

    /// Reads the next late lines, with an unfinished one if `is_final`. An unreadable part is reported and given up, so
    /// that the file's new lines still arrive.
    pub(super) fn read_late(
        &mut self,
        is_final: bool,
        context: &mut Context,
    ) -> io::Result<Option<Box<Batch>>> {
        let Some(previous) = &mut self.previous else {
            return Ok(None);
        };
        let Some(from) = previous.read_to(self.part_number) else {
            return Ok(None);
        };
        if let Some(target) = &from.target {
            self.is_changed |= self.former.advance(target, from.mark);
            // If the link was switched back, the file itself continues there.
            if self.former.mark_of(target).is_some()
                && real_path(&self.path) == *target
                && self.target.as_ref() != Some(target)
            {
                previous.set_start(None);
                return Ok(None);
            }
        }
        // Alternate with the followed file, so that a busy writer of the previous part does not hold it up.
        if !is_final && previous.has_caught_up {
            return Ok(None);
        }
        previous.file.path.clone_from(&self.path);
        match previous.read(&from, self.mark, is_final, context) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                previous.set_start(None);
                self.notes
                    .push(notes::unreadable_previous(&self.path, &error));
                Ok(None)
            }
            read => read,
        }
    }

    /// Ends a step in which no late lines were read. Returns whether the watcher could miss the next ones.
    pub(super) fn watch_previous(&mut self) -> bool {
        let Some(previous) = &mut self.previous else {
            return false;
        };
        let open = previous.open.as_ref();
        let must_poll = open.is_some_and(|it| it.is_deleted);
        if let Some(part) = previous.seen.as_ref().or(open.map(|it| &it.part))
            && !self.watched.iter().any(|it| it.is_same_file(part))
        {
            self.watched.push(part.clone());
        }
        std::mem::take(&mut previous.has_caught_up) || must_poll
    }

    /// Returns the previous part, and how far it was read.
    pub(super) fn late_part(&self) -> Option<(&Part, Mark)> {
        let previous = self.previous.as_ref()?;
        Some((
            previous.seen.as_ref()?,
            previous.read_to(self.part_number)?.mark,
        ))
    }

    /// Returns whether the late lines are read from `part`, or from the file that it was compressed from.
    pub(crate) fn has_late_lines_in(&self, part: &Part) -> bool {
        self.previous.as_ref().is_some_and(|previous| {
            let has_head = |it: Vec<u8>| previous.file.mark.has_head(&it);
            previous
                .start
                .as_ref()
                .is_some_and(|it| it.mark.is_of(part))
                || part.is_compressed() && part.head(WINDOW_BYTES).is_ok_and(has_head)
        })
    }

    pub(crate) fn close_previous(&mut self) {
        if let Some(previous) = &mut self.previous {
            previous.open.take_if(|it| !it.is_decompressed);
        }
    }

    /// Returns a one-time note if the part before the previous one has grown.
    pub(super) fn abandoned_lines_note(&mut self) -> Option<Note> {
        let read = self.abandoned.take()?;
        let now = Part::readable_at(&read.path).filter(|it| it.is_same_file(&read))?;
        if now.bytes > read.bytes {
            return Some(notes::late(&read.path, read.bytes));
        }
        self.abandoned = Some(read);
        None
    }
}
