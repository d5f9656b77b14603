//! Assigns stored positions to files: by path, and by content if a file was moved.

use std::{
    collections::{HashMap, HashSet},
    path::{Path, PathBuf},
};

use proglog_server::positions::FilePosition;
use sha2::{Digest, Sha256};

use crate::{
    former::FormerTargets,
    mark::{Mark, WINDOW_BYTES},
    name::hash,
    part::Part,
    paths::{directory_of, in_real_directory, path_text, real_path, target_of},
    system::host_name,
};

/// The name in the producer ids of late lines. No file can have this name.
const PREVIOUS: &str = "/previous";

/// The stored positions that are not assigned to a followed file.
#[derive(Default)]
pub(crate) struct StoredPositions {
    /// The name under which this machine's positions are stored.
    pub(crate) origin: String,
    /// The default `origin` is the host name for a remote log, and empty for a local one. This is the unused default.
    other_origin: Option<String>,
    by_id: HashMap<String, (FilePosition, Option<Mark>)>,
    ids_by_path: HashMap<String, Vec<String>>,
    /// The positions of late lines, by [their ids](previous_id).
    previous: HashMap<String, FilePosition>,
    /// All known producer ids, including those of followed files.
    ids: HashSet<String>,
}

/// How a position was matched with a file at another path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Likeness {
    /// The file merely begins with the same few lines.
    Doubtful,
    Copy,
    Same,
}

impl StoredPositions {
    pub(crate) fn new(origin: Option<&str>, is_remote: bool) -> Self {
        let (origin, other_origin) = match (origin, is_remote) {
            (Some(origin), _) => (origin.to_owned(), None),
            (None, true) => (host_name(), Some(String::new())),
            (None, false) => (String::new(), Some(host_name())),
        };
        Self {
            origin,
            other_origin,
            ..Self::default()
        }
    }

    pub(crate) fn origins(&self) -> impl Iterator<Item = &String> {
        [&self.origin].into_iter().chain(&self.other_origin)
    }

    pub(crate) fn insert(&mut self, position: FilePosition) {
        if position.id.starts_with(PREVIOUS) {
            self.previous.insert(position.id.clone(), position);
            return;
        }
        for path in [&position.path, &position.target]
            .into_iter()
            .filter(|it| !it.is_empty())
        {
            let ids = self.ids_by_path.entry(path.clone()).or_default();
            if !ids.contains(&position.id) {
                ids.push(position.id.clone());
            }
        }
        let mark = Mark::of(&position);
        self.ids.insert(position.id.clone());
        self.by_id.insert(position.id.clone(), (position, mark));
    }

    pub(crate) fn remove(&mut self, id: &str) {
        self.by_id.remove(id);
    }

    /// Removes and returns the position of the late lines of the file with this id.
    pub(crate) fn take_previous(&mut self, id: &str) -> Option<FilePosition> {
        self.previous.remove(&previous_id(id))
    }

    /// Returns the path and the mark of each of this machine's positions.
    pub(crate) fn own_marks(&self) -> impl Iterator<Item = (&Path, Mark)> {
        let own = self
            .by_id
            .values()
            .filter(|it| it.0.origin.as_ref() == Some(&self.origin));
        own.filter_map(|(position, mark)| Some((Path::new(&position.path), (*mark)?)))
    }

    /// Returns the position at `path` whose mark identifies `part`.
    pub(crate) fn of_file(&self, path: &Path, part: &Part) -> Option<FilePosition> {
        let mut own = self
            .at_path(path)
            .into_iter()
            .filter(|it| it.1)
            .map(|it| it.0);
        own.find(|it| Mark::of(it).is_some_and(|it| it.is_of(part)))
    }

    pub(crate) fn knows(&self, path: &Path) -> bool {
        self.ids_by_path.contains_key(&path_text(path))
    }

    pub(crate) fn own(&self) -> impl Iterator<Item = &FilePosition> {
        let all = self.by_id.values().map(|it| &it.0);
        all.filter(|it| it.origin.as_ref() == Some(&self.origin))
    }

    /// Returns the positions for a path, newest first, each with a flag that is true if it certainly belongs to this
    /// machine.
    pub(crate) fn at_path(&self, path: &Path) -> Vec<(FilePosition, bool)> {
        let real = in_real_directory(path);
        let paths =
            [Some(path), Some(&real), target_of(path).as_deref()].map(|it| it.map(path_text));
        let paths: Vec<_> = paths.into_iter().flatten().collect();
        let ids = paths
            .iter()
            .filter_map(|it| self.ids_by_path.get(it))
            .flatten();
        let named = ids.filter_map(|id| self.by_id.get(id)).map(|it| &it.0);
        let named = named.filter(|it| paths.contains(&it.path) || paths.contains(&it.target));
        let mut found: Vec<_> = named
            .map(|it| (it.clone(), it.origin.as_ref() == Some(&self.origin)))
            .collect();
        // A position recovered from records has no path, so match it by producer id.
        for origin in self.origins() {
            let stored = self.by_id.get(&producer_id(origin, &real, 0));
            let position = stored.map(|it| &it.0).filter(|it| it.origin.is_none());
            found.extend(position.map(|it| (it.clone(), *origin == self.origin)));
        }
        found.sort_by_key(|it| std::cmp::Reverse(it.0.offset));
        found
    }

    /// Returns whether a stored position refers to the very file that is now at `path`.
    pub(crate) fn has_position_in(&self, path: &Path) -> bool {
        let is_of_file = |(position, _): &(FilePosition, bool)| match &self.by_id[&position.id].1 {
            Some(mark) => mark.is_of_file_at(path),
            None => position.sequence > 0,
        };
        self.at_path(path).iter().any(is_of_file)
    }

    /// Returns how far a file was read as the former target of a link.
    pub(crate) fn former_mark(&self, path: &Path) -> Option<(PathBuf, Mark)> {
        let links = self.own().filter(|it| !it.former.is_empty());
        let mut links = links.peekable();
        let real = links.peek().map(|_| real_path(path))?;
        let marks = links.filter_map(|it| FormerTargets(it.former.clone()).mark_of(&real));
        let left = marks.max_by_key(Mark::age)?;
        // Late lines may have been appended since the link's position was stored.
        let late = self.previous.values().filter_map(Mark::of);
        let mark = late
            .filter(|it| it.inode == left.inode)
            .chain([left])
            .max_by_key(Mark::age)?;
        Some((real, mark))
    }

    /// Finds the position that `current` had under another path, before a move or copy. `parts` lists its rotated
    /// parts.
    pub(crate) fn by_content(
        &self,
        current: &Part,
        delimiter: u8,
        parts: impl FnOnce() -> Vec<Part>,
    ) -> Option<(FilePosition, Likeness)> {
        let name = current.path.file_name();
        let marked = self
            .by_id
            .values()
            .filter_map(|(position, mark)| Some((position, mark.as_ref()?)));
        let is_namesake = |it: &FilePosition| Path::new(&it.path).file_name() == name;
        // Require a creation time or a long mark, because the inode may have been reused.
        let is_same =
            |mark: &Mark, part: &Part| mark.is_of(part) && (!mark.is_undated() || !mark.is_short());
        let directory = Some(directory_of(&current.path)).filter(|&it| it != 0);
        let is_moved = |it: &&FilePosition| Some(it.directory) == directory && is_namesake(it);
        let positions = self.by_id.values().map(|it| &it.0);
        if let Some(position) = positions.filter(is_moved).max_by_key(|it| it.offset) {
            return Some((position.clone(), Likeness::Same));
        }
        let marked = marked.filter(|it| it.1.position > 0);
        if let Some((position, _)) = marked
            .clone()
            .find(|(_, it)| is_same(it, current) && it.is_in(current, delimiter))
        {
            return Some((position.clone(), Likeness::Same));
        }
        let namesakes = Vec::from_iter(marked.filter(|it| !it.0.is_gone && is_namesake(it.0)));
        if namesakes.is_empty() {
            return None;
        }
        let mut best = None;
        for part in [current].into_iter().chain(&parts()) {
            let head = part.head(WINDOW_BYTES).unwrap_or_default();
            for &(position, mark) in namesakes.iter().filter(|it| it.1.has_head(&head)) {
                let has_time = part.has_copied_time() && part.modified_ns == mark.modified_ns;
                let likeness = match is_same(mark, part) {
                    true => Likeness::Same,
                    // The original still exists, so this is a different file with the same beginning.
                    false if Path::new(&position.path).exists() => continue,
                    false if has_time || !mark.is_short() => Likeness::Copy,
                    false => Likeness::Doubtful,
                };
                let rank = (likeness, position.offset);
                if best.is_none_or(|(best, _)| rank > best) && mark.is_in(part, delimiter) {
                    best = Some((rank, position));
                }
            }
        }
        best.map(|((likeness, _), position)| (position.clone(), likeness))
    }

    /// Returns an unused producer id for `path`.
    pub(crate) fn new_id(&mut self, path: &Path) -> String {
        let real = in_real_directory(path);
        let mut ids = (0..).map(|attempt| producer_id(&self.origin, &real, attempt));
        let id = ids.find(|it| !self.ids.contains(it)).unwrap_or_default();
        self.ids.insert(id.clone());
        id
    }
}

/// Returns the producer id for the late lines of the file with this id.
pub(crate) fn previous_id(id: &str) -> String {
    format!("{PREVIOUS}#{:012x}", hash(id.as_bytes()) >> 16)
}

/// Builds a producer id from the end of the file name and a hash of the machine's name and the path. A file keeps its id
/// when it moves, so a later file at that path needs another `attempt`.
pub(crate) fn producer_id(origin: &str, path: &Path, attempt: usize) -> String {
    let hash = Sha256::new()
        .chain_update(origin)
        .chain_update([0])
        .chain_update(path.as_os_str().as_encoded_bytes())
        .chain_update(vec![0; attempt])
        .finalize();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let start = name.ceil_char_boundary(name.len().saturating_sub(19));
    let hash: String = hash[..6].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{}#{hash}", &name[start..])
}
