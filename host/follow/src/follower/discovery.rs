//! Decides which files are followed: adds those that the arguments name now, and drops those that are gone.

use std::{
    collections::{HashMap, HashSet},
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use proglog_engine::{Error, ErrorKind, Result};
use proglog_server::positions::FilePosition;

use super::{Follower, Turn};
use crate::{
    destination::Destination,
    family::Family,
    followed_file::{Extent, FollowedFile},
    listing::is_absent,
    mark::{Mark, WINDOW_BYTES},
    name::{Rotation, SEPARATORS, Style, is_readable, originals, without_compression},
    notes::{self, Note},
    part::{Part, identity},
    paths::{in_real_directory, is_of_log, path_text, real_path},
    pattern::Trail,
    stored::Likeness,
};

/// A path that is not followed yet, and whether it came only from a pattern.
pub(super) type Candidate = (PathBuf, bool);
/// The path of the file that a rotated part or a backup was made from, and the rotation (`None` for a backup).
pub(super) type Whole = (PathBuf, Option<Rotation>);

const BACKUP_ENDS: [&str; 3] = ["~", ".bak", ".orig"];

impl Follower<'_> {
    /// Fails if a file is listed twice or is named like a rotated part of another listed file, because its lines would
    /// be appended twice. A shell's pattern such as `access.log*` can cause this.
    pub(super) fn refuse_overlap(&self) -> Result<()> {
        let files = self.arguments.iter().filter(|it| !it.is_pattern());
        let files: Vec<_> = files.map(|it| in_real_directory(&it.path)).collect();
        let (all, mut seen): (HashSet<_>, _) = (files.iter().collect(), HashSet::new());
        for part in &files {
            let whole = originals_of(part).find(|it| it.1.is_likely() && all.contains(&it.0));
            let twice = (!seen.insert(part)).then_some(part.clone());
            if let Some(file) = twice.or(whole.map(|it| it.0)) {
                let (part, file) = (part.display(), file.display());
                return Err(Error::new(
                    ErrorKind::InvalidArgument,
                    format!(
                        "the lines of {part} would be appended twice; give only {file}: its rotated parts are found automatically"
                    ),
                ));
            }
        }
        Ok(())
    }

    /// Remembers the files as they are now, in case they are rotated before the log can be reached.
    pub(super) fn note_start(&mut self) {
        let paths = self.expand(&mut Trail::default()).into_iter();
        let parts = paths.filter_map(|(path, _)| Part::readable_at(&path));
        self.at_start = parts.map(|it| (it.path.clone(), it)).collect();
    }

    /// Returns all paths that the arguments name, in their order.
    pub(super) fn expand(&mut self, trail: &mut Trail) -> Vec<Candidate> {
        let files = self.arguments.iter().filter(|it| !it.is_pattern());
        let mut seen: HashSet<_> = files.map(|it| it.path.clone()).collect();
        let (mut paths, mut errors) = (Vec::new(), Vec::new());
        for argument in &self.arguments {
            if argument.is_pattern() {
                let mut matches = argument.expand(&mut self.context.listings, trail, &mut errors);
                matches.retain(|it| seen.insert(it.clone()));
                paths.extend(matches.into_iter().map(|it| (it, true)));
            } else {
                trail.add(&argument.path, 0);
                paths.push((argument.path.clone(), false));
            }
        }
        errors.into_iter().for_each(|it| self.report(it));
        paths
    }

    /// Updates the set of followed files, and schedules each for reading. Returns the directory entries to watch.
    pub(crate) fn discover(&mut self, to: &Destination, is_first: bool) -> Result<Trail> {
        // If a name such as `app[1].log` has a stored position, take it literally, even while the file is missing.
        for argument in &mut self.arguments {
            if is_first && argument.is_pattern() && !self.stored.at_path(&argument.path).is_empty()
            {
                argument.make_literal();
            }
        }
        if is_first {
            let times = self.stored.own_marks().map(|it| it.1.modified_ns);
            self.last_run_ns = times.max().unwrap_or(self.start_ns);
        }
        let mut trail = Trail::default();
        let mut paths = self.expand(&mut trail);
        let mut named: HashSet<_> = self.at_paths().map(|it| it.path.clone()).collect();
        paths.retain(|it| !named.contains(&it.0));
        paths.retain(|(path, is_matched)| {
            !is_matched || fs::metadata(path).map_or_else(|it| !is_absent(&it), |it| it.is_file())
        });
        named.extend(paths.iter().map(|it| it.0.clone()));
        put_links_first(&mut paths);
        let has_new = !paths.is_empty();
        let (mut unknown, mut left_out) = (Vec::new(), Vec::new());
        for (path, is_matched) in paths {
            let name = path.to_string_lossy();
            if self.refuse_output(&path, is_matched) {
                continue;
            }
            let whole = is_matched
                .then(|| self.whole_by_name(&path, &named))
                .flatten();
            if is_matched && whole.is_none() && without_compression(&name) != name {
                if !originals_near(&path)
                    .any(|it| named.contains(&it.0) || self.stored.knows(&it.0))
                {
                    let is_new = Part::readable_at(&path)
                        .is_some_and(|it| it.modified_ns > self.last_run_ns);
                    self.note_once(notes::compressed(&path).unless(!is_new));
                }
                continue;
            }
            let own = whole
                .as_ref()
                .and_then(|_| self.stored.of_file(&path, &Part::readable_at(&path)?));
            if let Some(position) = own.filter(|it| Path::new(&it.path) == path) {
                self.add(self.stored_file(&path, &position), true, position.is_open);
                self.confine_last();
                continue;
            }
            match whole {
                Some(whole)
                    if !self.stored.has_position_in(&path) && !self.is_rotated_itself(&path) =>
                {
                    left_out.push((path, whole))
                }
                _ if !self.continue_at_path(to, &path, is_matched)? => {
                    unknown.push((path, is_matched))
                }
                Some(_) => self.confine_last(),
                None => {}
            }
        }
        self.follow_renamed(&mut left_out, &named);
        self.add_unknown(unknown);
        self.recall_targets(to)?;
        if is_first {
            self.add_vanished(&named);
        }
        self.sort_left_out(left_out);
        self.adopt_held();
        // Include the files that are dropped now, because the next discovery may follow them under new names.
        let apart = self.at_paths().filter(|it| it.extent == Extent::File);
        self.context.apart = apart
            .map(|it| (it.mark.inode, (it.path.clone(), it.mark)))
            .collect();
        if self.retire() || has_new || is_first {
            let paths = self.at_paths().map(|it| in_real_directory(&it.path));
            self.context.followed = paths.collect();
            let marks = self.at_paths().map(|it| (&*it.path, it.mark));
            let marks = self
                .stored
                .own_marks()
                .chain(marks)
                .filter(|it| it.1.position > 0);
            self.context.marks = marks.map(|(path, mark)| (path.to_owned(), mark)).collect();
        }
        self.rewind_links();
        let now = Instant::now();
        for turn in &mut self.files {
            trail.add(&turn.file.path, 0);
            turn.wake(now);
        }
        Ok(trail)
    }

    /// Returns the followed files that have a path to themselves.
    fn at_paths(&self) -> impl Iterator<Item = &FollowedFile> {
        let files = self.files.iter().map(|it| &it.file);
        files.filter(|it| it.extent != Extent::OpenPart)
    }

    /// Limits the file that was added last to [`Extent::File`], unless its mark is of an earlier file. That would be
    /// drained, dropped and added again forever.
    fn confine_last(&mut self) {
        if let Some(Turn { file, .. }) = self.files.last_mut()
            && file.mark.is_of_file_at(&file.path)
        {
            file.extent = Extent::File;
        }
    }

    /// Returns whether the file that was last read at `path` now has a rotated name of that path.
    fn is_rotated_itself(&mut self, path: &Path) -> bool {
        let positions = self.stored.knows(path).then(|| self.stored.at_path(path));
        let mark = positions.and_then(|it| Mark::of(&it.first()?.0));
        let found = mark.and_then(|it| {
            Family::list(path, None, it, true, &mut self.context)
                .ok()?
                .find()
                .ok()?
        });
        found.is_some_and(|it| it.part.part.is_rotated_from(path))
    }

    /// Removes those files from `left_out` that were followed apart from their original until its rotation renamed them,
    /// and follows them under their new names.
    fn follow_renamed(&mut self, left_out: &mut Vec<(PathBuf, Whole)>, named: &HashSet<PathBuf>) {
        let marks = self.stored.own_marks().filter(|_| !left_out.is_empty());
        let paths: HashMap<_, _> = marks
            .map(|(path, mark)| (mark.inode, path.to_owned()))
            .collect();
        left_out.retain(|(path, (whole, _))| {
            let position = Part::readable_at(path).and_then(|part| {
                let old = paths.get(&part.identity.1)?;
                self.whole_by_name(old, named).filter(|it| it.0 == *whole)?;
                let is_in = |mark: Mark| mark.is_in(&part, self.context.format.delimiter);
                self.stored
                    .of_file(old, &part)
                    .filter(|it| Mark::of(it).is_some_and(is_in))
            });
            if let Some(position) = &position {
                self.add(self.stored_file(path, position), true, position.is_open);
                self.confine_last();
            }
            position.is_none()
        });
    }

    /// If a matched path is named like a rotated part or a backup, returns the original file.
    pub(super) fn whole_by_name(&self, path: &Path, named: &HashSet<PathBuf>) -> Option<Whole> {
        // Accept a stored path too, because the original may be missing during a rotation.
        let is_known =
            |path: &PathBuf| named.contains(path) || self.stored.knows(path) && !path.exists();
        let whole = originals_near(path).find(|it| it.1.is_likely() && is_known(&it.0));
        whole.map(|(path, it)| (path, Some(it))).or_else(|| {
            let name = BACKUP_ENDS
                .iter()
                .find_map(|it| path.to_str()?.strip_suffix(it))?;
            Some((PathBuf::from(name), None)).filter(|it| is_known(&it.0))
        })
    }

    /// Takes the matching files that are named like parts or backups. Follows those that are written apart from their
    /// original, and reports the others, unless they are certainly rotated parts.
    fn sort_left_out(&mut self, left_out: Vec<(PathBuf, Whole)>) {
        let files = self.at_paths().filter(|_| !left_out.is_empty());
        let marks: HashMap<_, _> = files.map(|it| (it.path.clone(), it.mark)).collect();
        let turns = self
            .files
            .iter()
            .enumerate()
            .filter(|_| !left_out.is_empty());
        let turns: HashMap<_, _> = turns.map(|(at, it)| (it.file.path.clone(), at)).collect();
        // For each original, the creation time of a file that is followed although it is named like its part.
        let mut apart_since = HashMap::new();
        for file in self.at_paths().filter(|it| it.extent == Extent::File) {
            let created_ns = Part::readable_at(&file.path).map_or(0, |it| it.created_ns);
            apart_since.extend(originals_of(&file.path).map(|it| (it.0, created_ns)));
        }
        let (delimiter, mut apart) = (self.context.format.delimiter, Vec::new());
        self.has_undecided = false;
        for (path, (whole, rotation)) in left_out {
            let Some(rotation) = rotation else {
                self.note_once(notes::skipped(&path, &whole).unless(true));
                continue;
            };
            let Some(part) = Part::readable_at(&path) else {
                continue;
            };
            let mark = marks.get(&whole);
            let kinship = match mark {
                Some(mark) => kinship(&part, &whole, mark, delimiter),
                // The logger has deleted the original, and continues in further files.
                None => {
                    let is_later = apart_since
                        .get(&whole)
                        .is_some_and(|&it| it > 0 && part.created_ns >= it);
                    let is_read = |it: &Mark| it.is_of(&part) || !it.precedes(&part);
                    let stored = self
                        .stored
                        .at_path(&whole)
                        .into_iter()
                        .filter_map(|it| Mark::of(&it.0));
                    (is_later && !Vec::from_iter(stored).iter().any(is_read))
                        .then_some(Kinship::Apart)
                }
            };
            let is_late = |&at: &usize| self.files[at].file.has_late_lines_in(&part);
            let is_marked = |it: &(_, Mark)| it.1.is_of(&part);
            if kinship.is_some()
                && (turns.get(&whole).is_some_and(is_late)
                    || self
                        .context
                        .apart
                        .get(&part.identity.1)
                        .is_some_and(is_marked))
            {
                continue;
            }
            let is_apart = kinship == Some(Kinship::Apart) && !self.is_unpacked(&part, &whole);
            if part.is_compressed() {
                // The time of compression does not tell a continuation from a part that was appended before.
                let is_dated = part.has_time_of_lines() || mark.is_none_or(Mark::is_in_first_part);
                if !is_apart
                    || !is_dated
                    || marks.contains_key(&part.plain_path())
                    || self.has_plain_form(&part)
                {
                    continue;
                }
                if !is_readable(&part.name()) {
                    self.note_once(
                        notes::skipped(&path, &whole).unless(part.modified_ns <= self.last_run_ns),
                    );
                    continue;
                }
            }
            let is_shown_by = |mark: &Mark| {
                rotation.is_typical() && mark.scheme == rotation.scheme() || mark.is_of(&part)
            };
            let is_part = rotation.style == Style::Suffix && path.parent() == whole.parent()
                || mark.is_some_and(is_shown_by);
            self.has_undecided |= kinship == Some(Kinship::Undecided);
            match kinship {
                _ if is_apart => apart.push((part, whole)),
                Some(Kinship::Unread) => self.note_once(notes::taken_for_part(&path, &whole)),
                _ if is_part => {}
                _ => self.note_once(notes::taken_for_part(&path, &whole).unless(true)),
            }
        }
        apart.sort_by_key(|(it, _)| (it.created_ns.min(it.modified_ns), it.modified_ns));
        for (part, whole) in apart {
            self.note_once(notes::apart(&part.path, &whole));
            self.at_start.insert(part.path.clone(), part.clone());
            self.add_by_content(&part, true);
            self.confine_last();
        }
    }

    /// Returns whether `part` has only the lines of an older compressed part of `whole`.
    fn is_unpacked(&mut self, part: &Part, whole: &Path) -> bool {
        let directory = part.path.parent().unwrap_or(whole);
        let listing = self.context.listings.of(directory).unwrap_or_default();
        let is_source = |it: &Part| {
            let is_alike = it.head(WINDOW_BYTES).ok()? == part.head(WINDOW_BYTES).ok()?;
            Some(is_alike && it.open().ok()?.begins_with(&part.open().ok()?).ok()?)
        };
        let mut files = listing
            .files(directory)
            .iter()
            .filter(|_| !part.is_compressed());
        files.any(|it| {
            it.is_compressed()
                && it.created_ns <= part.created_ns
                && originals_near(&it.path).any(|it| it.0 == whole)
                && is_source(it) == Some(true)
        })
    }

    /// Returns whether the file that `part` was compressed from still exists, or has a stored position.
    fn has_plain_form(&self, part: &Part) -> bool {
        let (plain, head) = (
            part.plain_path(),
            part.head(WINDOW_BYTES).unwrap_or_default(),
        );
        let mut marks = self
            .stored
            .at_path(&plain)
            .into_iter()
            .filter_map(|it| Mark::of(&it.0));
        plain.exists() || marks.any(|it| it.has_head(&head))
    }

    fn note_once(&mut self, note: Note) {
        if self.reported.insert(note.clone()) {
            self.notes.push(note);
        }
    }

    /// Reports `path` and returns `true` if it belongs to a log or is this process's output. Following such a file
    /// could cause a feedback loop.
    pub(super) fn refuse_output(&mut self, path: &Path, is_matched: bool) -> bool {
        let is_output = |it: fs::Metadata| self.settings.outputs.contains(&identity(&it));
        let note = match path.parent() {
            _ if fs::metadata(path).is_ok_and(is_output) => notes::own_output(path),
            Some(directory) if is_of_log(path) => notes::of_log(directory),
            _ => return false,
        };
        match is_matched {
            true => self.note_once(note),
            false => self.report(note.text),
        }
        true
    }

    /// For each switched link, looks up how far its new target was already read under another path.
    fn recall_targets(&mut self, to: &Destination) -> Result<()> {
        for at in 0..self.files.len() {
            let Some(target) = self.files[at].file.new_target() else {
                continue;
            };
            let Some((position, _)) = self.stored.at_path(&target).into_iter().next() else {
                continue;
            };
            let mut other = self.stored_file(&target, &position);
            let is_found = other.is_found(&*to.log, &mut self.context)? == Some(true);
            let file = &mut self.files[at].file;
            if is_found && file.former.mark_of(&target).map(|it| it.age()) < Some(other.mark.age())
            {
                file.is_changed |= file.former.insert(&target, other.mark);
            }
        }
        Ok(())
    }

    /// If a listed link's position went to its old target, starts the link at the next target that is not followed.
    fn rewind_links(&mut self) {
        let marks = std::mem::take(&mut self.handed_over);
        for Turn { file, .. } in self.files.iter_mut().filter(|it| !it.is_matched) {
            if let Some(&mark) = marks.get(&file.path)
                && file.sequence() == 0
                && let Ok(family) = Family::list(&file.path, None, mark, false, &mut self.context)
                && let Some(old) = family.parts.iter().find(|it| mark.is_of(it))
                && let Ok(Some(next)) = family.after(Some(old), &[], &mut Vec::new())
                && (next.rotation.as_ref()).is_some_and(|it| it.style == Style::Sibling)
                && !self.stored.knows(&next.plain_path())
            {
                (file.mark, file.is_changed) = (Mark::at_start(Some(next), mark.current_ns), true);
            }
        }
    }

    pub(super) fn new_file(&self, path: &Path, id: String) -> FollowedFile {
        let start = Mark::at_start(self.at_start.get(path), self.start_ns);
        FollowedFile::new(path.to_owned(), id, start)
    }

    fn stored_file(&self, path: &Path, position: &FilePosition) -> FollowedFile {
        self.new_file(path, position.id.clone()).at(position)
    }

    pub(super) fn add(&mut self, mut file: FollowedFile, is_matched: bool, is_open: bool) {
        self.stored.remove(&file.id);
        if let Some(previous) = self.stored.take_previous(&file.id) {
            file.restore_previous(&previous);
        }
        self.retired
            .retain(|it| file.producers().all(|file| it.id != file.id));
        file.seen_ns = self.last_run_ns;
        self.files.push(Turn {
            file,
            is_matched,
            is_open,
            ..Turn::default()
        });
    }

    /// Follows a path from its stored position. Returns `false` if it has none.
    fn continue_at_path(
        &mut self,
        to: &Destination,
        path: &Path,
        is_matched: bool,
    ) -> Result<bool> {
        for (position, is_own) in self.stored.at_path(path) {
            let mut file = self.stored_file(path, &position);
            // Check the content unless the position is this machine's: another machine may use the same path.
            let is_found = is_own || file.is_found(&*to.log, &mut self.context)? != Some(false);
            if is_found {
                file.is_changed |= position.origin.as_ref() != Some(&self.stored.origin);
                if Path::new(&position.path) != path {
                    self.handed_over.insert(position.path.into(), file.mark);
                }
                self.add(file, is_matched, position.is_open);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Starts following `paths`, which have no stored position. Skips aliases and rotated parts of followed files.
    fn add_unknown(&mut self, paths: Vec<Candidate>) {
        if paths.is_empty() {
            return;
        }
        let key = |it: &Part| (it.identity, it.created_ns);
        let (mut followed, mut by_inode, mut schemes) =
            (HashSet::new(), HashMap::new(), HashSet::new());
        for (at, Turn { file, .. }) in self.files.iter().enumerate() {
            followed.extend(Part::readable_at(&file.path).as_ref().map(key));
            by_inode.insert(file.mark.inode, at);
            schemes.insert((file.path.clone(), file.mark.scheme));
        }
        let mut parts = Vec::new();
        for (path, is_matched) in paths {
            match Part::at(&path) {
                Ok(Some(part)) => parts.push((part, is_matched)),
                Ok(None) if is_matched => {}
                Ok(None) => self.report_missing(&path),
                Err(_) if path.is_dir() => self.report(format!(
                    "{} is a directory; give files, or a quoted pattern such as '{}'",
                    path.display(),
                    path.join("*.log").display()
                )),
                Err(error) => self.report(format!("could not read {}: {error}", path.display())),
            }
        }
        // Learn the naming scheme from any followed file that has been renamed.
        for (part, _) in &parts {
            if let Some(file) = by_inode
                .get(&part.identity.1)
                .map(|&at| &self.files[at].file)
                && file.mark.is_of(part)
            {
                let original = originals_of(&part.path).find(|it| it.0 == file.path);
                schemes.extend(original.map(|(path, it)| (path, it.scheme())));
            }
        }
        // A copy of a file that was then truncated also reveals the naming scheme.
        let started = self.files.iter().filter(|it| it.file.mark.position > 0);
        let marks: HashMap<_, _> = started.map(|it| (&it.file.path, it.file.mark)).collect();
        let (delimiter, mut doubts) = (self.context.format.delimiter, HashMap::new());
        for (part, _) in parts.iter().filter(|it| it.1 && !marks.is_empty()) {
            if let Some(file) = stems_of(&part.path).find(|it| marks.contains_key(it)) {
                doubts.insert(part.path.clone(), notes::maybe_part(&part.path, &file));
            }
            for (path, rotation) in originals_of(&part.path) {
                let Some(mark) = marks.get(&path).filter(|it| !it.is_of(part)) else {
                    continue;
                };
                if mark.is_in(part, delimiter) {
                    let current = Part::readable_at(&path);
                    if mark.may_precede(part)
                        && !current.is_some_and(|it| mark.is_in(&it, delimiter))
                    {
                        schemes.insert((path.clone(), rotation.scheme()));
                    }
                    doubts.insert(part.path.clone(), notes::maybe_copy(&part.path, &path));
                }
            }
        }
        // A vanished directory may have moved. Put its files' positions into `stored`, where new paths can match them.
        let mut homeless = Vec::new();
        for turn in &self.files {
            if turn.is_matched && !turn.file.path.parent().is_some_and(Path::exists) {
                homeless.push(turn.file.id.clone());
                let positions = turn.file.positions(&self.stored.origin, turn.is_open);
                positions.into_iter().for_each(|it| self.stored.insert(it));
            }
        }
        let mut vacated = Vec::new();
        for (part, is_matched) in parts {
            let is_of_scheme = |(path, it): (_, Rotation)| {
                !it.is_too_high() && schemes.contains(&(path, it.scheme()))
            };
            let is_alias = !followed.insert(key(&part));
            if is_alias && !is_matched {
                self.note_once(notes::alias(&part.path));
            }
            if is_alias || is_matched && originals_of(&part.path).any(is_of_scheme) {
                continue;
            }
            let has_moved = |mark: &Mark| mark.is_of(&part) && mark.is_in(&part, delimiter);
            match by_inode.get(&part.identity.1) {
                Some(&at) if has_moved(&self.files[at].file.mark) => {
                    let turn = &mut self.files[at];
                    vacated.push((turn.file.path.clone(), turn.is_matched));
                    self.handed_over
                        .insert(turn.file.path.clone(), turn.file.mark);
                    self.at_start.remove(&turn.file.path);
                    self.stored.remove(&turn.file.id);
                    self.context.followed.insert(in_real_directory(&part.path));
                    turn.file.move_to(part.path);
                    (turn.is_matched, turn.missing) = (is_matched, None);
                }
                _ => {
                    self.add_by_content(&part, is_matched);
                    let is_at_start = self.files.last().is_some_and(|it| it.file.sequence() == 0);
                    self.notes
                        .extend(doubts.remove(&part.path).filter(|_| is_at_start));
                }
            }
        }
        if !homeless.is_empty() {
            homeless.iter().for_each(|id| self.stored.remove(id));
            // A moved file is now listed under both paths, with one id. Keep the later entry, which has the new path.
            let files = self
                .files
                .iter()
                .map(|it| (it.file.id.clone(), it.file.path.clone()));
            let paths: HashMap<_, _> = files.collect();
            let moved = self
                .files
                .extract_if(.., |it| paths[&it.file.id] != it.file.path);
            self.descriptors_left += moved.filter(|it| it.has_descriptor).count();
        }
        self.add_unknown(vacated);
    }

    /// Follows a file from the position that it had under another path, or from its start.
    fn add_by_content(&mut self, current: &Part, is_matched: bool) {
        let (path, context) = (&current.path, &mut self.context);
        let delimiter = context.format.delimiter;
        let mut family = || Family::list(path, None, Mark::default(), false, context);
        let parts = || family().map_or(Vec::new(), |it| it.parts);
        match self.stored.by_content(current, delimiter, parts) {
            Some((position, likeness)) if likeness > Likeness::Doubtful => {
                let mut file = self.stored_file(path, &position);
                if likeness == Likeness::Copy {
                    self.notes.push(notes::copied(path, &position.path));
                }
                file.is_changed = true;
                self.add(file, is_matched, position.is_open);
            }
            doubtful => {
                self.notes
                    .extend(doubtful.map(|it| notes::maybe_moved(path, &it.0.path)));
                let other = self.without_origin.get(&path_text(path)).and_then(Mark::of);
                if other.is_some_and(|it| it.position > 0 && it.is_in(current, delimiter)) {
                    self.notes.push(notes::of_other_origin(path));
                }
                let id = self.stored.new_id(path);
                let mut file = self.new_file(path, id);
                if let Some((target, mark)) = self.stored.former_mark(path) {
                    file.former.insert(&target, mark);
                }
                self.add(file, is_matched, false);
            }
        }
    }

    /// Follows the files that matched a pattern earlier and have vanished, because their parts may have more lines.
    fn add_vanished(&mut self, named: &HashSet<PathBuf>) {
        let mut positions: Vec<_> = self.stored.own().cloned().collect();
        positions.retain(|it| !it.is_gone && !named.contains(Path::new(&it.path)));
        positions.sort_by_key(|it| it.offset);
        let vanished = self.files.len();
        for position in positions {
            let path = Path::new(&position.path);
            if self.arguments.iter().any(|it| it.matches(path)) {
                self.add(self.stored_file(path, &position), true, position.is_open);
            }
        }
        // Put the vanished files first, because their lines are older.
        let vanished = self.files.len() - vanished;
        self.files.rotate_right(vanished);
        let patterns = self.arguments.iter().filter(|it| it.is_pattern());
        let unmatched = patterns.filter(|pattern| !named.iter().any(|it| pattern.matches(it)));
        for pattern in Vec::from_iter(unmatched.map(|it| it.path.clone())) {
            let pattern = pattern.display();
            self.report(match self.settings.is_following {
                false => format!("no file matches {pattern}; correct the pattern, or use --follow to wait for files"),
                true => format!("waiting for {pattern}, which matches no file yet"),
            });
        }
    }

    /// Stops following files that matched a pattern and no longer exist. Returns whether any was dropped.
    fn retire(&mut self) -> bool {
        self.has_missing = false;
        for at in 0..self.files.len() {
            let turn = &self.files[at];
            if !turn.is_matched && turn.missing == Some(false) && !turn.file.path.exists() {
                self.report_missing(&turn.file.path.clone());
            }
        }
        let is_gone = |it: &mut Turn| {
            it.is_matched
                && it.missing.is_some()
                && (it.file.extent != Extent::Path || !it.file.path.exists())
        };
        let gone: Vec<_> = self.files.extract_if(.., is_gone).collect();
        for turn in &gone {
            let is_lost =
                turn.missing == Some(false) && !turn.file.is_drained && turn.file.sequence() > 0;
            let lost = || notes::lost(&turn.file.path, None).unless(turn.file.was_idle());
            self.notes.extend(is_lost.then(lost));
            let mut positions = turn.file.positions(&self.stored.origin, false);
            // If the last part is still there, later ones may join it while the file itself is missing.
            positions[0].is_gone = turn.missing == Some(false);
            for position in positions {
                self.stored.insert(position.clone());
                self.retired.push(position);
            }
            // Search again if another file has the path now.
            self.has_missing |= turn.file.path.exists();
            self.at_start.remove(&turn.file.path);
            self.descriptors_left += usize::from(turn.has_descriptor);
        }
        !gone.is_empty()
    }

    fn report_missing(&mut self, path: &Path) {
        let path = path.display();
        self.report(match self.settings.is_following {
            false => format!("there is no file {path}; give an existing one"),
            true => format!("waiting for {path}, which does not exist yet"),
        });
    }

    /// Reports a problem with an argument, only once.
    fn report(&mut self, message: String) {
        let note = Note::warning(message);
        match self.reported.insert(note.clone()) {
            true if !self.settings.is_following => self.fail(Error::new(ErrorKind::Io, note.text)),
            true => self.notes.push(note),
            false => {}
        }
    }
}

/// What a file that is named like a rotated part is, if its original has not been rotated.
#[derive(Clone, Copy, PartialEq)]
enum Kinship {
    /// It was created after the original, and has lines that never were in it. Some loggers continue in such a file.
    Apart,
    /// It has new lines, but is older than the original. It may be a part, whose earlier lines must not be repeated.
    Unread,
    /// It has no lines of its own so far, like a copy that is being made.
    Undecided,
}

/// Compares `part` with `whole`, which has the mark `mark`. Returns `None` for an ordinary part or an old file.
fn kinship(part: &Part, whole: &Path, mark: &Mark, delimiter: u8) -> Option<Kinship> {
    let file = Part::readable_at(whole).filter(|it| mark.is_of(it) || mark.inode == 0)?;
    let is_younger = file.created_ns > 0 && part.created_ns >= file.created_ns;
    let is_newer = match mark.position {
        0 => is_younger && file.bytes > 0 && part.modified_ns > file.modified_ns,
        _ => mark.precedes(part) && !mark.is_in(part, delimiter),
    };
    if part.bytes == 0 {
        return is_younger.then_some(Kinship::Undecided);
    }
    if !is_newer || mark.has_previous_head(&part.head(WINDOW_BYTES).ok()?) {
        return None;
    }
    let is_copy = file.open().ok()?.begins_with(&part.open().ok()?).ok()?;
    // Check the original last, because it may be truncated at any moment after it was copied.
    mark.is_in(&file, delimiter)
        .then_some(match (is_copy, is_younger) {
            (true, _) => Kinship::Undecided,
            (false, true) => Kinship::Apart,
            (false, false) => Kinship::Unread,
        })
}

/// Swaps each listed link with its listed target, if that comes earlier. Only the first of the two is followed, and a
/// shell's pattern stops listing the target once it is compressed.
fn put_links_first(paths: &mut [Candidate]) {
    let mut first_names = HashMap::new();
    for at in 0..paths.len() {
        if let (path, false) = &paths[at] {
            let first = *first_names.entry(real_path(path)).or_insert(at);
            if first < at && path.is_symlink() {
                paths.swap(first, at);
            }
        }
    }
}

/// Like [`originals_of`], followed by the candidates in the parent directory, for logrotate's `olddir`.
fn originals_near(path: &Path) -> impl Iterator<Item = (PathBuf, Rotation)> {
    let above = path.parent().and_then(Path::parent).zip(path.file_name());
    let above = above.map(|(directory, name)| directory.join(name));
    let above = Vec::from_iter(above.iter().flat_map(|it| originals_of(it)));
    originals_of(path).chain(above)
}

/// Returns the paths of which `path` could be a rotated part.
fn originals_of(path: &Path) -> impl Iterator<Item = (PathBuf, Rotation)> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let originals = originals(&name).map(|(name, rotation)| (path.with_file_name(name), rotation));
    originals.collect::<Vec<_>>().into_iter()
}

/// Returns the paths that result from cutting the file's name at a separator before a digit.
fn stems_of(path: &Path) -> impl Iterator<Item = PathBuf> {
    let name = path
        .file_name()
        .and_then(|it| it.to_str())
        .unwrap_or_default();
    name.match_indices(SEPARATORS)
        .filter(|(at, _)| name.as_bytes().get(at + 1).is_some_and(u8::is_ascii_digit))
        .map(|(at, _)| path.with_file_name(&name[..at]))
}
