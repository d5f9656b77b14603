//! Keeps new files open while the log cannot be reached, because they may be deleted before it can.

use std::{
    collections::{HashMap, HashSet},
    mem,
};

use super::Follower;
use crate::{
    family::Family,
    followed_file::{Extent, FollowedFile},
    mark::Mark,
    notes,
    part::{OpenPart, Part},
    pattern::Trail,
};

/// How many bytes at the start of a held file are kept, to notice a truncation.
const HEAD_BYTES: u64 = 256;

/// A file that was seen during an outage, and has no lines in the log as far as is known.
pub(super) struct HeldFile {
    /// The file under its latest matching name.
    part: Part,
    /// `None` if it could not be opened, or no file descriptor was left.
    open: Option<OpenPart>,
    /// The first bytes of the earliest content that was seen.
    head: Vec<u8>,
    is_matched: bool,
}

impl HeldFile {
    fn is_truncated(&self) -> bool {
        let head = self.open.as_ref().map(|it| it.read(0, HEAD_BYTES));
        head.is_some_and(|it| it.is_ok_and(|it| !it.starts_with(&self.head)))
    }

    /// Returns whether `other` is a copy of the file, or has replaced it and continues it. A file with the same lines
    /// that was created only after this one's deletion has lines of its own, such as the output of the next job.
    fn is_continued_by(&self, other: &OpenPart) -> bool {
        self.open.as_ref().is_some_and(|open| {
            let is_repetition =
                other.part.bytes == open.part.bytes && other.part.created_ns > open.part.changed_ns;
            !is_repetition && other.begins_with(open).unwrap_or(false)
        })
    }
}

impl Follower<'_> {
    /// Opens the files that the arguments name now, unless they are being read or are rotated parts.
    pub(crate) fn hold_new_files(&mut self) {
        self.context.listings = Default::default();
        let paths = self.expand(&mut Trail::default());
        let followed = self.files.iter().map(|it| &it.file);
        let started = followed.clone().filter(|it| it.sequence() > 0);
        let inodes: HashSet<_> = started.map(|it| it.mark.inode).collect();
        let named = followed
            .map(|it| &it.path)
            .chain(paths.iter().map(|it| &it.0));
        let named: HashSet<_> = named.cloned().collect();
        for (path, is_matched) in paths {
            let Some(part) = Part::readable_at(&path) else {
                continue;
            };
            let key = (part.created_ns, part.identity);
            let (open, head) = (self.held.remove(&key))
                .map(|it| (it.open, it.head))
                .unwrap_or_default();
            if part.is_compressed()
                || inodes.contains(&part.identity.1)
                || is_matched && self.whole_by_name(&path, &named).is_some()
                || self.refuse_output(&path, is_matched)
            {
                continue;
            }
            let has_room = self.held.len() < self.descriptors_left;
            let open = open.or_else(|| has_room.then(|| part.open().ok())?);
            let longer = part.head(HEAD_BYTES).ok();
            self.held.insert(
                key,
                HeldFile {
                    head: longer.filter(|it| it.starts_with(&head)).unwrap_or(head),
                    part,
                    open,
                    is_matched,
                },
            );
        }
    }

    /// Releases the held files, and returns those with lines that no later held file has.
    fn take_held(&mut self) -> Vec<HeldFile> {
        if !self.held.is_empty() {
            // Find the files that were renamed since the last attempt.
            self.hold_new_files();
        }
        let (mut all, mut latest) = (Vec::<HeldFile>::new(), HashMap::new());
        for mut held in mem::take(&mut self.held).into_values() {
            held.open = held.open.and_then(|it| it.refreshed().ok());
            if held.head.is_empty() && (held.open.as_ref()).is_some_and(|it| it.part.bytes == 0) {
                continue;
            }
            let is_replaced = |it: &HeldFile| {
                it.open.as_ref().is_some_and(|it| it.is_deleted)
                    && held
                        .open
                        .as_ref()
                        .is_some_and(|open| it.is_continued_by(open))
            };
            match latest.get(&held.part.path) {
                Some(&at) if is_replaced(&all[at]) => all[at] = held,
                _ => {
                    latest.insert(held.part.path.clone(), all.len());
                    all.push(held);
                }
            }
        }
        all
    }

    /// Returns whether the earliest content of a held file is still at its path, or in a rotated part that will be read.
    fn can_find(&mut self, held: &HeldFile) -> bool {
        let path = &held.part.path;
        let now = Part::readable_at(path);
        if now.is_none() && !self.files.iter().any(|it| it.file.has_path(path)) {
            return false;
        }
        let is_truncated = held.is_truncated();
        let has_head =
            |part: &Part| (part.head(HEAD_BYTES)).is_ok_and(|it| it.starts_with(&held.head));
        let has_content = |part: &Part| match is_truncated {
            true => has_head(part),
            false => {
                part.is_same_file(&held.part)
                    || part.is_created_since(held.part.created_ns)
                        && has_head(part)
                        && part.open().is_ok_and(|it| held.is_continued_by(&it))
            }
        };
        now.as_ref().is_some_and(has_content)
            || Family::list(path, None, Mark::default(), true, &mut self.context)
                .is_ok_and(|family| family.parts.iter().any(has_content))
    }

    /// Reports the vanished files whose lines only this process can still read. Call this if the log will not be opened
    /// again.
    pub(crate) fn abandon_held(&mut self) {
        for held in self.take_held() {
            if !self.can_find(&held) {
                self.notes.push(notes::gone_in_outage(&held.part.path));
            }
        }
        for file in self.files.iter().map(|it| &it.file) {
            let has_rest = |it: &OpenPart| it.part.bytes > file.mark.position;
            if file.extent == Extent::OpenPart && file.part.as_ref().is_some_and(has_rest) {
                self.notes.push(notes::gone_in_outage(&file.path));
            }
        }
    }

    /// Follows the held files that have vanished, or reports them. Call this once all other files are followed.
    pub(super) fn adopt_held(&mut self) {
        let (mut adopted, delimiter) = (HashSet::new(), self.context.format.delimiter);
        for held in self.take_held() {
            if self.can_find(&held) {
                continue;
            }
            let (path, is_truncated) = (&held.part.path, held.is_truncated());
            let Some(open) = held.open.filter(|_| !is_truncated) else {
                self.notes.push(notes::gone_in_outage(path));
                continue;
            };
            // The path's position can only take its earliest file. Each later one gets an id of its own.
            let is_first = adopted.insert(path.clone());
            let is_missing = Part::readable_at(path).is_none();
            let continues = |file: &FollowedFile| match &file.part {
                _ if file.mark.is_of(&open.part) => true,
                _ if file.sequence() == 0 => is_missing,
                Some(part) => open.begins_with(part).unwrap_or(false),
                None => {
                    !file.is_drained && matches!(file.mark.window_in(&open, delimiter), Ok(Some(_)))
                }
            };
            match self.files.iter_mut().find(|it| it.file.has_path(path)) {
                Some(turn) if is_first && continues(&turn.file) => {
                    turn.file.switch_to(open, false);
                    turn.missing = None;
                }
                None if is_missing && !self.stored.knows(path) => {
                    let id = self.stored.new_id(path);
                    let mut file = self.new_file(path, id);
                    file.switch_to(open, false);
                    self.add(file, held.is_matched, false);
                }
                _ => {
                    let id = self.stored.new_id(path);
                    self.add(
                        FollowedFile::of_open_part(path.clone(), id, open),
                        true,
                        false,
                    );
                }
            }
        }
    }
}
