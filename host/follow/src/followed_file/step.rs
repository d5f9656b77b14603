//! Reads the next lines of the marked part.

use std::{fs, io, path::PathBuf};

use proglog_engine::Engine;

use super::{Batch, Extent, FollowedFile, IDLE_NS, Step, Trouble, rotation::DELETED_QUIETS};
use crate::{
    context::Context,
    lines::{Change, Lines, Start},
    listing::{self, Version},
    mark::{Mark, Window},
    notes,
    part::{Identity, OpenPart, Part, nanoseconds, now_ns},
};

/// The maximum number of immediate attempts at a step, if files are renamed or truncated while it runs.
const ATTEMPTS: usize = 6;

#[derive(PartialEq, Eq)]
pub(super) struct Stamp {
    files: [Option<(Identity, u64, u64)>; 2],
    directory: Option<Version>,
}

pub(super) enum Read {
    Batch(Box<Batch>),
    End(Lines),
    /// The part no longer has the marked content.
    Changed,
}

impl FollowedFile {
    pub(crate) fn step(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
    ) -> Result<Step, Trouble> {
        let abandoned = self.abandoned_lines_note();
        self.notes.extend(abandoned);
        for _ in 0..ATTEMPTS {
            match self.attempt_both(log, context) {
                Ok(Some(Step::Batch(batch))) if batch.is_late => return Ok(Step::Batch(batch)),
                Ok(Some(Step::Batch(mut batch))) => {
                    let doubt = self.is_in_doubt.then(|| notes::in_doubt(&self.path));
                    let undated = self.undated.iter().map(|it| notes::undated(it, &self.path));
                    batch.notes.extend(doubt.into_iter().chain(undated));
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

    /// Reads the previous part, and the file itself if that has no lines. Returns `None` if the step must begin again.
    fn attempt_both(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
    ) -> Result<Option<Step>, Trouble> {
        if let Some(late) = self.read_late(false, context)? {
            return Ok(Some(Step::Batch(late)));
        }
        let step = self.attempt(log, context);
        let must_poll_previous = self.watch_previous();
        Ok(match step? {
            // Finish the previous part before another takes its place.
            Some(Step::Batch(batch)) if batch.first_of.is_some() => {
                Some(Step::Batch(self.read_late(true, context)?.unwrap_or(batch)))
            }
            Some(Step::Ended { must_poll }) => {
                self.see_end();
                Some(Step::Ended {
                    must_poll: must_poll || must_poll_previous,
                })
            }
            step @ Some(Step::Missing { has_part: true }) => {
                self.see_end();
                step
            }
            step => step,
        })
    }

    /// Returns `None` if the step must begin again.
    fn attempt(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
    ) -> Result<Option<Step>, Trouble> {
        self.part.as_mut().map_or(Ok(()), OpenPart::refresh)?;
        if self.extent == Extent::OpenPart {
            return Ok(Some(self.drain(context)?));
        }
        let current = Part::at(&self.path)?;
        // The file or its directory may have moved since it was opened.
        if let Some((open, current)) = self.part.as_mut().zip(current.as_ref())
            && open.part.is_same_file(current)
        {
            open.part.path.clone_from(&current.path);
        }
        let is_marked = current.as_ref().is_some_and(|it| self.mark.is_of(it));
        if is_marked && self.is_restored {
            self.resolve();
        }
        let stamp = self.stamp(current.as_ref(), is_marked);
        if stamp.is_some() && stamp == self.ended {
            return Ok(Some(Step::Ended { must_poll: false }));
        }
        self.ended = None;
        if is_marked && self.part.is_none() {
            self.part = current.as_ref().map(Part::open).transpose()?;
        }
        self.watched = current.iter().cloned().collect();
        let mut rest = None;
        // Read on in the open part. Skip this for the current file at position 0: a mark at 0 matches any content, so a
        // rotation by copy and truncation would go unnoticed.
        if let Some(part) = &self.part
            && (!is_marked || self.mark.position > 0)
        {
            let mut read = self.read(part, self.mark, false, current.as_ref(), context)?;
            if is_marked && !matches!(read, Read::Changed) && self.may_have_copy() {
                let (family, mut doubtful) = (self.family(context, self.is_unread)?, None);
                self.undated = family.undated_copies()?;
                if let Some(copy) = family.find_copy_before_truncation(part, &mut doubtful)? {
                    self.switch_to(copy, false);
                    return Ok(None);
                }
                // Ignore a recent copy: the original may be about to be truncated.
                let doubtful = doubtful.filter(|it| it.is_quiet_for(context.quiet));
                if let (Read::Batch(batch), Some(copy)) = (&mut read, doubtful) {
                    batch
                        .notes
                        .push(notes::not_truncated(&self.path, &copy.path));
                }
            }
            let is_checked = (self.checked.as_ref()).is_some_and(|it| it.is_same_file(&part.part));
            if !(is_marked || is_checked || part.is_decompressed || matches!(read, Read::Changed)) {
                let family = self.family(context, true)?;
                if let Some(copy) = family.find_copy_before_replacement(part)? {
                    self.switch_to(copy, false);
                    return Ok(None);
                }
                self.checked = Some(part.part.clone());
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

    /// Reads the open part of a file that has no next part, and closes it once it is quiet.
    pub(super) fn drain(&mut self, context: &Context) -> io::Result<Step> {
        let has_part = self.part.as_ref().is_some_and(|it| !it.is_deleted);
        if let Some(part) = &self.part {
            let is_quiet =
                part.is_decompressed || part.part.is_quiet_for(context.quiet * DELETED_QUIETS);
            match self.read(part, self.mark, is_quiet, None, context)? {
                Read::Batch(batch) => return Ok(Step::Batch(batch)),
                Read::End(_) if !is_quiet => return Ok(Step::Waits),
                read => (self.is_drained, self.part) = (matches!(read, Read::End(_)), None),
            }
        }
        Ok(Step::Missing {
            has_part: has_part && self.is_drained,
        })
    }

    /// Returns whether the file may have been copied since the mark. Lets most batches skip listing the directory.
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

    pub(super) fn end(&mut self, stamp: Option<Stamp>, must_poll: bool) -> Step {
        self.part.take_if(|it| it.is_decompressed);
        (self.ended, self.is_unread) = (stamp.filter(|_| !must_poll), false);
        self.is_changed |= std::mem::take(&mut self.is_in_doubt);
        Step::Ended { must_poll }
    }

    /// Returns a stamp for detecting changes to the files, or `None` if a stamp could miss a change.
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

    /// Reads the lines after `mark`.
    pub(super) fn read(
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
        let same = current.filter(|it| it.is_same_file(&part.part));
        let start = Start {
            position: mark.position,
            is_in_line: before.tail.last().is_some_and(|&it| it != format.delimiter),
            is_final: is_final
                || context.takes_unfinished_line
                || part.is_decompressed && same.is_some(),
        };
        let lines = Lines::read(part, start, format)?;
        // A rotated part cannot be refused: that would hold up all later parts.
        // Wait for the end of what may be a progress display.
        if same.is_some()
            && lines.changes.contains(&Change::Joined)
            && (!lines.has_rest
                || part.read(part.part.bytes - 1, 1)? == b"\r"
                || now_ns().saturating_sub(part.part.modified_ns) >= IDLE_NS)
        {
            return Err(io::Error::other(
                "its lines end with CR alone; `tr '\\r' '\\n'` converts them",
            ));
        }
        if lines.records.is_empty() {
            return Ok(Read::End(lines));
        }
        // Check the content again: the file may have been truncated and rewritten during the read.
        let window = Window::read(part, lines.end(), format.delimiter)?;
        if !lines.agree_with(&window.tail) || mark.window_in(part, format.delimiter)?.is_none() {
            return Ok(Read::Changed);
        }
        let path = &same.unwrap_or(&part.part).path;
        let notes = Vec::from_iter(lines.changes.iter().map(|it| notes::change(path, it)));
        Ok(Read::Batch(Box::new(Batch {
            mark: mark.advanced((&part.part, lines.end()), &window, current),
            part_number: self.part_number,
            part: None,
            first_of: None,
            departure: None,
            abandoned: None,
            is_late: false,
            is_of_new_target: false,
            is_of_current: same.is_some(),
            notes,
            lines,
        })))
    }
}
