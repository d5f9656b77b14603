//! Moves on from the marked part to the next one, and explains where lines may be missing.

use std::{collections::BTreeSet, io, path::Path};

use proglog_engine::Engine;

use super::{
    Extent, FollowedFile, Step, Trouble,
    previous::Departure,
    step::{Read, Stamp},
};
use crate::{
    context::Context,
    family::{Family, Found},
    mark::WINDOW_BYTES,
    name::{Rotation, Style},
    notes::{self, Note},
    order,
    part::Part,
    paths::in_real_directory,
};

/// A deleted part is closed once it is unchanged for this many times [`Context::quiet`].
pub(super) const DELETED_QUIETS: u32 = 5;
/// The ends of the names of files that editors, loggers and other collectors keep beside a log file.
const SIDECAR_ENDS: [&str; 9] = [
    "~", ".swp", ".swo", ".lck", ".lock", ".pid", ".pos", ".offset", ".idx",
];

impl FollowedFile {
    /// Finds the marked part, or the next part if the marked one is fully read. `rest` is `Some` if the open part is
    /// fully read, and `Some(true)` if it ends with an unfinished line.
    pub(super) fn move_on(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
        rest: Option<bool>,
        stamp: Option<Stamp>,
    ) -> Result<Option<Step>, Trouble> {
        let before = self.mark;
        let open = self.part.as_ref().map(|it| it.part.clone());
        let (mut family, mut last) = (self.family(context, false)?, None);
        // If the open part is compressed, look it up by identity: `find` would decompress it again.
        if let Some(open) = open.as_ref().filter(|it| it.is_compressed()) {
            last = family.listed(open).cloned();
        }
        if last.is_none() {
            let found;
            (family, found) = self.find(log, context)?;
            if let Some(Found { part, is_guess }) = found {
                let is_it = |other: &Part| other.is_same_file(&part.part);
                let is_current = family.is_current(&part.part);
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
        // Go on to the path's new content only if the file itself was truncated or rotated.
        let is_rotated = last
            .as_ref()
            .is_some_and(|it| it.is_rotated_from(&self.path));
        if self.extent == Extent::File && !family.is_unmoved() && !is_rotated {
            return Ok(Some(self.drain(context)?));
        }
        let is_at_home = |it: &Part| it.path.parent() == in_real_directory(&self.path).parent();
        let is_settled = |it: &Part| {
            is_at_home(it) && (self.new_target().is_none() || self.is_past_target(&family, it))
        };
        if self.is_restored && !self.path.is_symlink() && last.as_ref().is_some_and(is_settled) {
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
            // Finish the parts of the link's old target before resuming the target that it was switched back to.
            // The times of the two targets' parts can alternate, so look past those of the other.
            if former.is_some()
                && last.is_some_and(|it| self.is_beside_target(it))
                && let Some(other) =
                    next.filter(|it| !family.is_current(it) && !self.is_beside_target(it))
            {
                passed.push(other.clone());
                continue;
            }
            let is_left = next.is_none_or(|it| family.is_current(it) || !self.is_beside_target(it));
            let resumed = former.take_if(|_| is_left || self.sequence() == 0);
            let next = resumed.as_ref().map(|it| &it.0).or(next);
            // While the current file is empty, the writer may still use the old part.
            let Some(next) = next.filter(|it| it.bytes > 0) else {
                if let Some(empty) = next.filter(|_| self.mark.position > 0) {
                    let explained = self.explain(family, last, empty, rest.is_some(), context);
                    let unread =
                        self.name_unread(family, (last, empty), &passed, &skipped, context);
                    self.pending_notes = explained.into_iter().chain(unread).collect();
                }
                let stamp = stamp.filter(|_| passed.len() == self.passed.len());
                return self
                    .rest(family, last.is_some(), rest, stamp, context)
                    .map(Some);
            };
            let part = next.open()?;
            // Append the old part's unfinished last line, unless it is the only line and the new part begins with it.
            if let (Some(true), Some(old)) = (rest, &self.part)
                && (self.mark.position > 0 || !part.begins_with(old)?)
            {
                match self.read(old, self.mark, true, current, context)? {
                    Read::Batch(mut batch) => {
                        if current.is_some_and(|it| self.mark.was_current(it)) {
                            batch.notes.push(notes::torn(&old.part.path, &self.path));
                        }
                        return Ok(Some(Step::Batch(batch)));
                    }
                    Read::Changed => return Ok(None),
                    // In a JSON stream, trailing whitespace does not become a record.
                    Read::End(_) => {}
                }
            }
            let is_current = family.is_current(next);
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
            // List the files again and check that `next` is still next: a rotation may have run during the read.
            let again = self.family(context, family.is_deep)?;
            let confirmed = again.after(last, &passed, &mut Vec::new())?;
            let is_confirmed =
                resumed.is_some() || confirmed.is_some_and(|it| it.is_same_file(next));
            if !again.has_files_of(family) || !is_confirmed {
                return Ok(None);
            }
            let skipped = self.name_unread(family, (last, next), &passed, &skipped, context);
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
            batch.is_of_new_target =
                resumed.is_some() || is_switched && self.is_past_target(family, next);
            // The link may have pointed to this target before, too briefly for a read.
            let is_first_visit = batch.is_of_new_target && !is_known;
            let home = in_real_directory(&next.path);
            let is_beside = |it: &&Part| is_first_visit && it.path.parent() == home.parent();
            let older = family.before(next).find(is_beside);
            let explained = explained.or(older.map(|it| notes::left_out(&next.path, &it.path)));
            batch.departure = self.departure(current.filter(|_| !is_switched));
            if is_current
                && !is_switched
                && let Some(empty) = self.empty_before(family, last, next)
            {
                batch.abandoned = last.cloned();
                batch.departure = Some(Departure {
                    part_number: self.part_number,
                    mark: self.mark.in_next_part().moved_to(empty),
                    target: self.target.clone(),
                });
            }
            let notes = explained
                .into_iter()
                .chain(skipped)
                .chain(notes::encoding(&part)?);
            batch.notes.splice(..0, notes);
            if let Some(rotation) = last.and_then(|it| it.rotation.as_ref()) {
                batch.mark.scheme = rotation.scheme();
            }
            batch.part_number += u64::from(self.mark.position > 0 || batch.departure.is_some());
            (batch.first_of, batch.part) = (Some(next.clone()), Some(part));
            return Ok(Some(Step::Batch(batch)));
        }
    }

    /// Returns where the open part is left, if a writer could still have it open.
    fn departure(&self, current: Option<&Part>) -> Option<Departure> {
        let open = &self.part.as_ref().filter(|it| !it.is_decompressed)?.part;
        let is_copy =
            current.is_some_and(|it| it.created_ns < open.created_ns && self.mark.was_current(it));
        // A mark at position 0 matches any content, so only the creation time can tell a reused inode.
        let is_known = self.mark.position > 0 || open.bytes == 0 && open.created_ns > 0;
        (is_known && !is_copy && self.mark.is_of(open)).then(|| Departure {
            part_number: self.part_number,
            mark: self.mark,
            target: self.target.clone(),
        })
    }

    /// Returns the part that `current` has replaced, if that is an empty one after `last`, the marked part.
    fn empty_before<'a>(
        &self,
        family: &'a Family,
        last: Option<&Part>,
        current: &Part,
    ) -> Option<&'a Part> {
        let home = in_real_directory(&self.path);
        // A file that is younger than `current` may be a copy that is being made.
        let is_between = |it: &&Part| {
            (1..=current.created_ns).contains(&it.created_ns)
                && self.mark.may_precede(it)
                && it.rotation.as_ref().is_some_and(Rotation::is_typical)
                && it.path.parent() == last.map_or(&home, |it| &it.path).parent()
                && last.is_none_or(|last| order::follows(it, last, &family.parts))
        };
        let empty = family
            .parts
            .iter()
            .filter(|it| it.bytes == 0 && !it.is_compressed());
        empty.filter(is_between).max_by_key(|it| it.created_ns)
    }

    /// Finishes a step in which all later parts are empty. Drains and closes a deleted part once it is quiet.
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
            if let Read::Batch(batch) = self.read(part, self.mark, true, current, context)? {
                return Ok(Step::Batch(batch));
            }
            // Close the deleted part, so that the file system can free its space.
            (self.part, self.is_drained, self.is_changed) = (None, true, true);
        }
        // A compressed part cannot grow, and there may never be a next file, so append its unfinished last line now.
        if let (None, Some(true), Some(part)) = (current, rest, &self.part)
            && part.is_decompressed
            && let Read::Batch(batch) = self.read(part, self.mark, true, current, context)?
        {
            return Ok(Step::Batch(batch));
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

    /// Returns whether `next` and all later parts are away from the link's old target.
    fn is_past_target(&self, family: &Family, next: &Part) -> bool {
        let is_part = |it: &Rotation| it.style == Style::Former || it.is_typical();
        let left_at = (self.target.as_ref()).and_then(|it| self.former.mark_of(it));
        let is_unread = |it: &Part| {
            self.is_beside_target(it)
                && it.rotation.as_ref().is_some_and(is_part)
                && left_at.is_none_or(|mark| !mark.is_of(it) && mark.precedes(it))
                && order::follows(it, next, &family.parts)
        };
        !self.is_beside_target(next)
            && (family.is_current(next) || !family.parts.iter().any(is_unread))
    }

    fn is_beside_target(&self, part: &Part) -> bool {
        let directory = self.target.as_deref().and_then(Path::parent);
        directory.is_some_and(|it| part.path.starts_with(it))
    }

    /// Returns a note for each unread file that may be a part between the two parts in `between`.
    fn name_unread(
        &self,
        family: &Family,
        between: (Option<&Part>, &Part),
        passed: &[Part],
        skipped: &[&Part],
        context: &mut Context,
    ) -> BTreeSet<Note> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let strays = family.strays(&name, between, passed, context);
        let unread = skipped.iter().map(|it| &it.path).chain(&strays);
        let read = || {
            between
                .0
                .into_iter()
                .chain([between.1])
                .chain(&family.current)
        };
        let is_harmless =
            |path: &Path| Part::readable_at(path).is_some_and(|it| self.is_no_part(&it, read()));
        let is_of_other = |path: &Path| {
            Part::readable_at(path).is_some_and(|it| context.is_of_other(&it, &[&self.path]))
        };
        unread
            .filter(|it| !is_of_other(it))
            .map(|it| notes::skipped(it, &self.path).unless(is_harmless(it)))
            .collect()
    }

    /// Returns whether `file` is a backup or a sidecar by its name, was written alongside the marked part, or is a copy of a part in
    /// `read`.
    fn is_no_part<'a>(&self, file: &Part, mut read: impl Iterator<Item = &'a Part>) -> bool {
        let is_copy_of = |part: &Part| {
            let is_alike = part
                .head(WINDOW_BYTES)?
                .starts_with(&file.head(WINDOW_BYTES)?);
            io::Result::Ok(is_alike && part.open()?.begins_with(&file.open()?)?)
        };
        SIDECAR_ENDS.iter().any(|it| file.name().ends_with(it))
            || self.mark.position > 0 && !file.is_created_since(self.mark.modified_ns)
            || read.any(|it| is_copy_of(it).unwrap_or(false))
    }

    /// Returns a note if lines may be missing or repeated between the marked part and `next`.
    fn explain(
        &self,
        family: &Family,
        last: Option<&Part>,
        next: &Part,
        is_read: bool,
        context: &Context,
    ) -> Option<Note> {
        let style = last.map(|it| it.rotation.as_ref().map(|it| it.style));
        let is_alike = || {
            next.head(WINDOW_BYTES)
                .is_ok_and(|it| self.mark.has_head(&it))
        };
        match style {
            _ if self.mark.position == 0 => match context.incomplete_ns {
                Some(time) if next.created_ns < time => Some(notes::forgotten(&self.path)),
                _ if last.is_none() && family.lacks_empty_part() => {
                    Some(notes::lost(&self.path, None))
                }
                _ => family
                    .before(next)
                    .next()
                    .map(|it| notes::left_out(&self.path, &it.path)),
            },
            None if !is_read && !self.is_drained => {
                let is_cleaned_up = family.current.is_none() && self.was_idle();
                Some(notes::lost(&self.path, Some(&next.path)).unless(is_cleaned_up))
            }
            None | Some(None) => Some(notes::replaced(&self.path, &next.path)),
            Some(Some(Style::Former)) if is_alike() => {
                Some(notes::replaced(&self.path, &next.path))
            }
            Some(Some(_)) => last
                .filter(|it| family.lacks_part_between(it, next))
                .map(|it| {
                    // Without a gap in the counters, the writer may merely have created the next file late.
                    let has_gap = order::lacks_counter_between(it, next, &family.parts);
                    // If all of the lowest counters are unused, logrotate's `start` is the likely cause.
                    let counter = it.rotation.as_ref().and_then(Rotation::counter);
                    let starts_high = family.is_current(next) && counter > Some(2);
                    notes::lost_between(&it.path, &next.path).unless(!has_gap || starts_high)
                }),
        }
    }
}
