//! The files that may be parts of a followed file. Finds the part that a mark belongs to, and the part after it.
//!
//! The marked part is found by its content. Its current name reveals the naming scheme, which identifies the later
//! parts. A file named by another scheme counts as a part only if its name is typical of rotation and it was created
//! after `Mark::current_ns`.

mod account;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::{
    context::Context,
    mark::{Mark, WINDOW_BYTES},
    name::{self, Rotation, Style},
    order::{self, is_in_series},
    part::{OpenPart, Part},
    paths::in_real_directory,
};

/// The candidates for the parts of one file, at one moment.
pub(crate) struct Family {
    pub(crate) current: Option<Part>,
    /// All candidates except `current`, sorted by path. All have a `rotation`, except possibly the marked file.
    pub(crate) parts: Vec<Part>,
    /// The directories of the file, of its link's target, and of its former target.
    directories: Vec<PathBuf>,
    /// Subdirectories that contain a file with the followed file's name, and so probably belong to other programs.
    directories_of_others: Vec<PathBuf>,
    pub(crate) is_deep: bool,
    mark: Mark,
    delimiter: u8,
}

/// The part that has the marked content.
pub(crate) struct Found {
    pub(crate) part: OpenPart,
    /// Whether another part may match the mark equally well.
    pub(crate) is_guess: bool,
}

impl Family {
    /// Lists the files that may be parts of `path`. `former` is the path's link target at the last read. With
    /// `is_deep`, also searches subdirectories, for logrotate's `olddir`.
    pub(crate) fn list(
        path: &Path,
        former: Option<&Path>,
        mark: Mark,
        is_deep: bool,
        context: &mut Context,
    ) -> io::Result<Self> {
        let current = Part::at(path)?;
        let own = in_real_directory(path);
        let target = fs::read_link(&own)
            .and_then(|_| fs::canonicalize(&own))
            .ok();
        let mut homes = vec![&*own];
        for other in target.as_deref().into_iter().chain(former) {
            if !homes.contains(&other) {
                homes.push(other);
            }
        }
        let (mut parts, mut directories_of_others) = (Vec::new(), Vec::new());
        // Skip entries that are directories, or that were renamed or removed since the listing.
        let mut add = |path: PathBuf, rotation| {
            let found = Part::readable_at(&path);
            let is_other = context.followed.contains(&path) && former != Some(&path);
            let found = found.filter(|it| mark.is_of(it) || !is_other);
            parts.extend(found.map(|part| Part { rotation, ..part }));
        };
        let is_current_marked = current.as_ref().is_some_and(|it| mark.is_of(it));
        for &home in &homes {
            let (Some(directory), Some(name)) = (home.parent(), home.file_name()) else {
                continue;
            };
            let (name, has_siblings) = (name.to_string_lossy(), Some(home) == target.as_deref());
            let stem = name.rsplit_once('.').map_or(&*name, |it| it.0);
            let mut ends =
                stem.split(|c: char| c == '\u{fffd}' || has_siblings && c.is_ascii_digit());
            let prefix = ends.next().unwrap_or_default();
            let mut directories = vec![directory.to_owned()];
            if is_deep {
                let listing = context.listings.of(directory).unwrap_or_default();
                let below = listing.0.iter().filter(|it| it.is_directory);
                directories.extend(below.map(|it| directory.join(&it.name)));
            }
            for (at, directory) in directories.iter().enumerate() {
                let listing = match context.listings.of(directory) {
                    Err(_) if at > 0 => continue,
                    listing => listing?,
                };
                for entry in listing.starting_with(prefix) {
                    let other = entry.name.to_string_lossy();
                    directories_of_others
                        .extend((at > 0 && other == name).then(|| directory.clone()));
                    let sibling = || Rotation::beside(&other, &name).filter(|_| has_siblings);
                    if let Some(rotation) = Rotation::of(&other, &name).or_else(sibling) {
                        add(directory.join(&entry.name), Some(rotation));
                    }
                }
                if Some(home) == former && at == 0 {
                    add(home.to_owned(), Some(Rotation::FORMER));
                }
                let entries = listing.0.iter().filter(|_| !is_current_marked);
                for entry in entries.filter(|it| it.inode == mark.inode && it.inode != 0) {
                    add(directory.join(&entry.name), None);
                }
            }
        }
        parts.retain(|part| !current.iter().any(|it| it.is_same_file(part)));
        let names = [&homes[..], &[path]].concat();
        parts.retain(|it| mark.is_of(it) || !context.is_of_other(it, &names));
        // A part exists twice while it is being compressed. Keep the uncompressed one.
        parts.sort_by_cached_key(|it| (it.plain_path(), it.is_compressed(), it.rotation.is_none()));
        parts.dedup_by(|next, part| next.plain_path() == part.plain_path());
        Ok(Self {
            current,
            parts,
            directories: homes
                .iter()
                .filter_map(|it| Some(it.parent()?.to_owned()))
                .collect(),
            directories_of_others,
            is_deep,
            mark,
            delimiter: context.format.delimiter,
        })
    }

    /// Looks up `file` in `parts` by identity, so it is found even after a rename.
    pub(crate) fn listed(&self, file: &Part) -> Option<&Part> {
        self.parts.iter().find(|it| it.is_same_file(file))
    }

    pub(crate) fn is_current(&self, part: &Part) -> bool {
        (self.current.as_ref()).is_some_and(|it| it.is_same_file(part))
    }

    /// Returns whether the marked file is still at the followed path.
    pub(crate) fn is_unmoved(&self) -> bool {
        self.current.as_ref().is_some_and(|it| self.mark.is_of(it))
    }

    /// Returns whether no file was added, removed or renamed between two listings.
    pub(crate) fn has_files_of(&self, other: &Self) -> bool {
        let [one, two] = [self, other].map(|it| {
            let parts = it.current.iter().chain(&it.parts);
            parts.map(|part| (&part.path, part.identity, part.created_ns))
        });
        one.eq(two)
    }

    fn open_if_marked(&self, part: &Part) -> io::Result<Option<OpenPart>> {
        // Compare the start first, which needs little decompression.
        if part.is_compressed() && !self.mark.has_head(&part.head(WINDOW_BYTES)?) {
            return Ok(None);
        }
        let is_stranger =
            part.rotation.is_some() && !part.is_compressed() && !self.mark.is_of(part);
        let part = match part.open() {
            // Ignore an unreadable file, unless it is current, compressed, or has the marked inode.
            Err(error) if error.kind() != io::ErrorKind::Interrupted && is_stranger => {
                return Ok(None);
            }
            opened => opened?,
        };
        Ok(self.mark.window_in(&part, self.delimiter)?.map(|_| part))
    }

    /// Finds the part with the marked content.
    pub(crate) fn find(&self) -> io::Result<Option<Found>> {
        let sure = |part| Found {
            part,
            is_guess: false,
        };
        let renamed = self.parts.iter().find(|it| self.mark.is_of(it));
        let renamed = renamed.map_or(Ok(None), |it| self.open_if_marked(it))?;
        if self.mark.position == 0 {
            return Ok(renamed.map(sure));
        }
        let current = self.current.as_ref();
        let current = current.map_or(Ok(None), |it| self.open_if_marked(it))?;
        if let Some(current) = current.as_ref().filter(|it| self.mark.is_of(&it.part))
            && let Some(copy) = self.find_copy_before_truncation(current, &mut None)?
        {
            return Ok(Some(sure(copy)));
        }
        if current.as_ref().is_some_and(|it| self.mark.is_of(&it.part)) {
            return Ok(current.map(sure));
        }
        if let Some(renamed) = &renamed
            && let Some(copy) = self.find_copy_before_replacement(renamed)?
        {
            return Ok(Some(sure(copy)));
        }
        let found = match renamed {
            Some(renamed) if renamed.part.rotation.is_some() => Some(sure(renamed)),
            // The marked inode has an unrelated name, so it may be an editor's backup. Prefer a rotated part that
            // begins with the same content: that part is the edited file.
            Some(renamed) => match self.find_copy(current.is_some())? {
                Some(copy) if copy.part.begins_with(&renamed)? => Some(copy),
                _ => Some(sure(renamed)),
            },
            None => self.find_copy(current.is_some())?,
        };
        Ok(match (found, current) {
            (Some(found), Some(current)) if self.is_backup(&found.part, &current)? => {
                Some(sure(current))
            }
            (found, current) => found.or(current.map(sure)),
        })
    }

    /// Returns the files that may have been copied from the current one since the mark.
    fn later_copies(&self) -> impl Iterator<Item = &Part> {
        self.parts.iter().filter(|it| {
            it.rotation.as_ref().is_some_and(Rotation::is_likely)
                && self.is_near(it, None)
                && it.is_created_since(self.mark.current_ns + 1)
                && it.modified_ns > self.mark.modified_ns
        })
    }

    /// Returns compressed files that have the marked content but not their original modification time. Their lines are
    /// not appended, because each could be either the marked part or an earlier part that was compressed late.
    pub(crate) fn undated_copies(&self) -> io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        let is_open = !self.mark.is_short() && !self.mark.is_in_first_part();
        let is_undated = |it: &&Part| is_open && !it.has_time_of_lines();
        for copy in self.later_copies().filter(is_undated) {
            found.extend(self.open_if_marked(copy)?.map(|it| it.part.path));
        }
        Ok(found)
    }

    /// Detects that the current file was copied, truncated, and refilled with the same first lines, and returns the
    /// copy. If the current file contains the whole copy, truncation is uncertain, and the copy goes into `doubtful`
    /// instead.
    pub(crate) fn find_copy_before_truncation(
        &self,
        current: &OpenPart,
        doubtful: &mut Option<Part>,
    ) -> io::Result<Option<OpenPart>> {
        let mut copies = self.copies_since_mark()?;
        while let Some(copy) = order::take_earliest(&mut copies, &self.parts) {
            if let Some(copy) = self.open_if_marked(copy)? {
                // Refresh the current file's size, because the copy may be newer than the cached metadata.
                let current = current.part.open().and_then(OpenPart::refreshed)?;
                if !current.begins_with(&copy)? {
                    return Ok(Some(copy));
                }
                *doubtful = Some(copy.part);
            }
        }
        Ok(None)
    }

    /// Like [`Family::find_copy_before_truncation`], for a marked file that rsync or an editor has replaced since. The
    /// evidence is a later file that continues `old`, while an earlier copy with the marked content does not.
    pub(crate) fn find_copy_before_replacement(
        &self,
        old: &OpenPart,
    ) -> io::Result<Option<OpenPart>> {
        if (self.listed(&old.part)).is_some_and(|it| it.rotation.is_some()) {
            return Ok(None);
        }
        let (mut copies, mut found) = (self.copies_since_mark()?, None);
        while let Some(copy) = order::take_earliest(&mut copies, &self.parts) {
            // A copy from before the last write to `old` does not continue it, even if it begins with the same lines.
            // Compressing can round a time down, so a copy that follows the one found needs no later time.
            let is_later = found.is_some() || copy.modified_ns >= old.part.modified_ns;
            match self.open_if_marked(copy)? {
                Some(copy) if is_later && copy.begins_with(old)? => return Ok(found),
                Some(copy) if found.is_none() && !old.begins_with(&copy)? => found = Some(copy),
                _ => {}
            }
        }
        match &self.current {
            Some(current) if found.is_some() && current.open()?.begins_with(old)? => Ok(found),
            _ => Ok(None),
        }
    }

    /// Returns those [later copies](Family::later_copies) that cannot be earlier parts.
    fn copies_since_mark(&self) -> io::Result<Vec<&Part>> {
        let mut copies: Vec<_> = self.later_copies().collect();
        if !self.drop_earlier(&mut copies)? {
            copies.retain(|it| it.has_time_of_lines() || self.mark.is_in_first_part());
        }
        Ok(copies)
    }

    /// Finds a copy of the marked part, compressed or not. `is_in_current` says whether the current file has the marked
    /// content too.
    fn find_copy(&self, is_in_current: bool) -> io::Result<Option<Found>> {
        let mark = &self.mark;
        let may_be_copy = |part: &&Part| {
            let Some(rotation) = part.rotation.as_ref().filter(|it| !it.is_too_high()) else {
                return false;
            };
            // A short mark can match another program's file by chance, so also require a plausible name.
            let is_named = !is_in_current
                || self.is_expected(rotation) && !self.is_outside_series(part, rotation)
                || part.is_compressed()
                || rotation.style == Style::Sibling;
            // Exclude an earlier part that merely shares a long prefix with the current file.
            let is_earlier =
                is_in_current && !mark.is_short() && part.modified_ns < mark.modified_ns;
            name::is_readable(&part.name())
                && !is_earlier
                && (!mark.is_short() || is_named && part.is_created_since(mark.current_ns))
        };
        let mut copies = Vec::new();
        for part in self.parts.iter().filter(may_be_copy) {
            if mark.has_head(&part.head(WINDOW_BYTES)?) {
                copies.push(part);
            }
        }
        self.drop_earlier(&mut copies)?;
        // Prefer files modified late enough to contain the marked lines, and then files with a likely name.
        let rank = |it: &Part| {
            let is_likely = it.rotation.as_ref().is_some_and(|it| self.is_expected(it));
            (it.modified_ns < mark.modified_ns, !is_likely)
        };
        while let Some(best) = copies.iter().map(|it| rank(it)).min() {
            let mut equals: Vec<_> = copies.extract_if(.., |it| rank(it) == best).collect();
            while let Some(copy) = order::take_earliest(&mut equals, &self.parts) {
                if let Some(part) = self.open_if_marked(copy)? {
                    let is_proven = !best.0 && copy.has_time_of_lines();
                    let is_guess = mark.is_short() && !equals.is_empty() && !is_proven;
                    return Ok(Some(Found { part, is_guess }));
                }
            }
        }
        Ok(None)
    }

    /// Removes the parts before the marked one from `copies`, because a short mark may match them too. Returns `false`,
    /// and removes nothing, if the mark is not short or the previous part cannot be identified uniquely.
    fn drop_earlier(&self, copies: &mut Vec<&Part>) -> io::Result<bool> {
        if !self.mark.is_short() || copies.is_empty() {
            return Ok(false);
        }
        let mut found = Vec::new();
        for part in self.parts.iter().filter(|it| it.rotation.is_some()) {
            if self.mark.has_previous_head(&part.head(WINDOW_BYTES)?) {
                found.push(part);
            }
        }
        let [previous] = found[..] else {
            return Ok(false);
        };
        if !self.mark.has_distinct_previous() {
            return Ok(false);
        }
        copies.retain(|it| !it.is_same_file(previous) && order::follows(it, previous, &self.parts));
        Ok(true)
    }

    /// Returns whether compressed parts are named like `part`, but with counters far from its own.
    fn is_outside_series(&self, part: &Part, rotation: &Rotation) -> bool {
        let is_alike = |it: &&Part| {
            (it.rotation.as_ref()).is_some_and(|it| it.is_in_series_with(rotation))
                && it.is_compressed()
                && it.is_beside(part)
        };
        let mut archives = self.parts.iter().filter(is_alike).peekable();
        !rotation.is_likely()
            && archives.peek().is_some()
            && !archives.any(|it| is_in_series(part, it, &self.parts))
    }

    fn is_expected(&self, rotation: &Rotation) -> bool {
        rotation.is_likely() || self.is_of_known_scheme(rotation)
    }

    fn is_of_known_scheme(&self, rotation: &Rotation) -> bool {
        rotation.scheme() == self.mark.scheme && !rotation.is_too_high()
    }

    /// Returns whether `current` continues `other`, as after rsync or an editor has replaced the file. Both have the
    /// marked content, so `false` means that they merely begin with the same lines.
    fn is_backup(&self, other: &OpenPart, current: &OpenPart) -> io::Result<bool> {
        let is_backup = match &other.part.rotation {
            None => true,
            Some(rotation) if rotation.style == Style::Former => !self.mark.is_short(),
            Some(_) if self.mark.is_of(&other.part) || other.is_decompressed => false,
            Some(rotation) => !self.mark.is_short() || !self.is_expected(rotation),
        };
        Ok(is_backup && current.begins_with(other)?)
    }

    /// Returns the first non-empty part after `last`, ignoring those in `passed`. `last` is the marked part, if it
    /// still exists. Files that look like later parts but are rejected go into `skipped`.
    pub(crate) fn after<'a>(
        &'a self,
        last: Option<&Part>,
        passed: &[Part],
        skipped: &mut Vec<&'a Part>,
    ) -> io::Result<Option<&'a Part>> {
        let last = last.and_then(|last| self.listed(last));
        let named = last.filter(|it| it.rotation.is_some());
        let mut later = Vec::new();
        for part in &self.parts {
            // Inodes are reused, so also compare modification times if the creation time is unknown.
            let is_it = |it: &Part| {
                it.is_same_file(part) && (it.created_ns > 0 || it.modified_ns == part.modified_ns)
            };
            let is_passed = last.into_iter().chain(passed).any(is_it);
            let Some(rotation) = part.rotation.as_ref() else {
                continue;
            };
            if part.bytes == 0 || is_passed || !self.is_near(part, named) {
                continue;
            }
            let is_later = match named {
                Some(last) => order::follows(part, last, &self.parts),
                None => self.mark.precedes(part),
            };
            let is_new = self.mark.may_precede(part)
                && named.is_none_or(|it| part.modified_ns > it.modified_ns);
            // Report a file whose name and times disagree about its order.
            let is_misplaced = is_new
                && named.is_some_and(|it| {
                    it.is_compressed() == part.is_compressed()
                        && is_in_series(part, it, &self.parts)
                });
            let is_suspect =
                is_later && is_new && (self.is_expected(rotation) || part.is_compressed());
            if is_later && self.belongs(part, rotation, named) && name::is_readable(&part.name()) {
                later.push(part);
            } else if is_suspect || is_misplaced {
                skipped.push(part);
            }
        }
        while let Some(next) = order::take_earliest(&mut later, &self.parts) {
            if self.is_start_of_lost_part(next, last)? {
                continue;
            }
            if !self.is_copy(next, named)? {
                skipped.retain(|it| order::follows(next, it, &self.parts));
                return Ok(Some(next));
            }
            // Report the skipped copy, unless logrotate has a `.tmp` part, in which case a copy is expected.
            skipped.extend((!self.parts.iter().any(Part::is_temporary)).then_some(next));
        }
        Ok(self.current.as_ref())
    }

    /// Returns whether `part` is in a plausible directory: one of `directories`, or one named like the directory of
    /// `last`. If `last` is `None`, any directory outside `directories_of_others` is plausible.
    fn is_near(&self, part: &Part, last: Option<&Part>) -> bool {
        let shape = |it: &Part| Some(name::shape(&it.path.parent()?.to_string_lossy()));
        let is_in = |all: &[PathBuf]| all.iter().any(|it| part.path.parent() == Some(it));
        is_in(&self.directories)
            || match last {
                Some(last) => shape(last) == shape(part),
                None => !is_in(&self.directories_of_others),
            }
    }

    /// Returns whether `part`, a file newer than the marked part, is a rotated part rather than another program's file.
    fn belongs(&self, part: &Part, rotation: &Rotation, last: Option<&Part>) -> bool {
        let is_new = self.mark.may_precede(part);
        let Some((last, known)) = last.and_then(|it| Some((it, it.rotation.as_ref()?))) else {
            // If the marked file is still at its path, accept a name like `app.1.log` only for a compressed file.
            let is_unmoved = self.is_unmoved();
            let is_archive = part.is_compressed()
                && !rotation.is_too_high()
                && (!is_unmoved || self.mark.position > 0);
            let is_typical = is_archive
                || rotation.is_typical() && !(is_unmoved && rotation.style == Style::Infix);
            return is_new && (is_typical || self.is_of_known_scheme(rotation));
        };
        if rotation.has_scheme_of(known) {
            if rotation.is_sortable() || rotation.style == Style::Sibling {
                return true;
            }
            if is_in_series(part, last, &self.parts) {
                return is_new;
            }
        }
        let styles = [rotation.style, known.style];
        let is_alike =
            styles[0] == styles[1] || styles.contains(&Style::Former) || part.is_temporary();
        is_new && is_alike && rotation.is_typical()
    }

    /// Returns whether `part` is a copy of the marked part that was made before the marked line was written.
    fn is_start_of_lost_part(&self, part: &Part, last: Option<&Part>) -> io::Result<bool> {
        if last.is_some() || self.mark.is_short() {
            return Ok(false);
        }
        let head = part.head(WINDOW_BYTES)?;
        Ok(self.mark.has_head(&head)
            && head.first() != Some(&0)
            && part.open()?.part.bytes < self.mark.position)
    }

    /// Returns whether another file begins with all the content of `part`. Then `part` is a backup, or the copy of a
    /// file that is about to be truncated.
    fn is_copy(&self, part: &Part, last: Option<&Part>) -> io::Result<bool> {
        let is_named_like = |other: &Part| {
            let both = part.rotation.as_ref().zip(other.rotation.as_ref());
            both.is_some_and(|(one, two)| one.has_scheme_of(two))
        };
        let is_of_scheme = last.is_some_and(is_named_like);
        let others = self
            .parts
            .iter()
            .filter(|it| (!is_of_scheme || it.is_temporary()) && !is_named_like(it));
        // The original is at least as old as `part`, and strictly older if `part` and `last` share a naming scheme.
        let is_older = |it: &&Part| {
            part.is_created_since(it.created_ns + u64::from(is_of_scheme))
                && (part.modified_ns >= it.created_ns || it.has_copied_time())
        };
        let head = part.head(WINDOW_BYTES)?;
        for other in self.current.iter().chain(others).filter(is_older) {
            if !head.is_empty()
                && other.head(WINDOW_BYTES)?.starts_with(&head)
                && other.open()?.refreshed()?.begins_with(&part.open()?)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the non-empty rotated parts, other than `first`, that are older than the mark.
    pub(crate) fn before(&self, first: &Part) -> impl Iterator<Item = &Part> {
        let is_typical = |it: &&Part| it.rotation.as_ref().is_some_and(Rotation::is_typical);
        let is_older = |it: &&Part| !self.mark.may_precede(it) || !self.mark.precedes(it);
        let older = self.parts.iter().filter(is_typical).filter(is_older);
        older.filter(move |it| it.bytes > 0 && !it.is_same_file(first))
    }
}
