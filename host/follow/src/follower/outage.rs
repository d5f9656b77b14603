//! Keeps new files open while the log cannot be reached, because they may be deleted before it can.

use std::{collections::HashSet, mem};

use super::Follower;
use crate::{
    family::Family,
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

    /// Releases the held files, and returns those with lines that a search by name would not find.
    fn take_vanished(&mut self) -> Vec<HeldFile> {
        if !self.held.is_empty() {
            // Find the files that were renamed since the last attempt.
            self.hold_new_files();
        }
        let mut vanished = Vec::new();
        for mut held in mem::take(&mut self.held).into_values() {
            held.open = held.open.and_then(|it| it.refreshed().ok());
            let is_empty =
                held.head.is_empty() && (held.open.as_ref()).is_some_and(|it| it.part.bytes == 0);
            if !is_empty && !self.can_find(&held) {
                vanished.push(held);
            }
        }
        vanished
    }

    /// Returns whether the earliest content of a held file is still at its path, or in a rotated part of the file there.
    fn can_find(&mut self, held: &HeldFile) -> bool {
        let Some(now) = Part::readable_at(&held.part.path) else {
            return false;
        };
        let is_truncated = held.is_truncated();
        let has_content = |part: &Part| match is_truncated {
            true => (part.head(HEAD_BYTES)).is_ok_and(|it| it.starts_with(&held.head)),
            false => part.is_same_file(&held.part),
        };
        has_content(&now)
            || Family::list(&now.path, None, Mark::default(), false, &mut self.context)
                .is_ok_and(|family| family.parts.iter().any(has_content))
    }

    /// Reports the held files that have vanished. Call this if the log will not be opened again.
    pub(crate) fn abandon_held(&mut self) {
        for held in self.take_vanished() {
            self.notes.push(notes::gone_in_outage(&held.part.path));
        }
    }

    /// Follows the held files that have vanished, or reports them. Call this once all other files are followed.
    pub(super) fn adopt_held(&mut self) {
        // A path has one read position, so only its earliest file can be followed.
        let mut adopted = HashSet::new();
        for held in self.take_vanished() {
            let (part, path) = (&held.part, &held.part.path);
            let can_adopt = !held.is_truncated() && adopted.insert(path.clone());
            let is_missing = Part::readable_at(path).is_none();
            let turn = self.files.iter_mut().find(|it| it.file.path == *path);
            match (held.open.filter(|_| can_adopt), turn) {
                (Some(open), Some(turn))
                    if turn.file.mark.is_of(part) || turn.file.sequence() == 0 && is_missing =>
                {
                    turn.file.switch_to(open, false);
                    turn.missing = None;
                }
                (Some(open), None) if is_missing && !self.stored.knows(path) => {
                    let id = self.stored.new_id(path);
                    let mut file = self.new_file(path, id);
                    file.switch_to(open, false);
                    self.add(file, held.is_matched, false);
                }
                _ => self.notes.push(notes::gone_in_outage(path)),
            }
        }
    }
}
