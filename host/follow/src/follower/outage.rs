//! Keeps new files open while the log cannot be reached, because they may be deleted before it can.

use std::{collections::HashSet, mem};

use super::Follower;
use crate::{
    notes,
    part::{OpenPart, Part},
    pattern::Trail,
};

/// A file that was seen during an outage, and has no lines in the log as far as is known.
pub(super) struct HeldFile {
    /// The file under its latest matching name.
    part: Part,
    /// `None` if it could not be opened, or no file descriptor was left.
    open: Option<OpenPart>,
    is_matched: bool,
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
            let open = self.held.remove(&key).and_then(|it| it.open);
            if part.is_compressed()
                || inodes.contains(&part.identity.1)
                || is_matched && self.whole_by_name(&path, &named).is_some()
                || self.refuse_output(&path, is_matched)
            {
                continue;
            }
            let has_room = self.held.len() < self.descriptors_left;
            let open = open.or_else(|| has_room.then(|| part.open().ok())?);
            self.held.insert(
                key,
                HeldFile {
                    part,
                    open,
                    is_matched,
                },
            );
        }
    }

    /// Follows the held files that have vanished, or reports them. Call this once all other files are followed.
    pub(super) fn adopt_held(&mut self) {
        if !self.held.is_empty() {
            // Find the files that were renamed since the last attempt.
            self.hold_new_files();
        }
        for HeldFile {
            part,
            open,
            is_matched,
        } in mem::take(&mut self.held).into_values()
        {
            let (path, now) = (&part.path, Part::readable_at(&part.path));
            let open = open.and_then(|it| it.refreshed().ok());
            let is_rotated = now.is_some() && open.as_ref().is_some_and(|it| !it.is_deleted);
            let is_empty = open.as_ref().is_some_and(|it| it.part.bytes == 0);
            if is_rotated || is_empty || now.as_ref().is_some_and(|it| it.is_same_file(&part)) {
                continue;
            }
            let turn = self.files.iter_mut().find(|it| it.file.path == *path);
            match (open, turn) {
                (Some(open), Some(turn))
                    if turn.file.mark.is_of(&part)
                        || turn.file.sequence() == 0 && now.is_none() =>
                {
                    turn.file.switch_to(open, false);
                    turn.missing = None;
                }
                (Some(open), None) if now.is_none() && !self.stored.knows(path) => {
                    let id = self.stored.new_id(path);
                    let mut file = self.new_file(path, id);
                    file.switch_to(open, false);
                    self.add(file, is_matched, false);
                }
                _ => self.notes.push(notes::gone_in_outage(path)),
            }
        }
    }
}
