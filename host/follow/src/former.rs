//! Remembers how far the earlier targets of a link were read, because the link may be switched back.

use std::path::Path;

use proglog_server::positions::FormerTarget;

use crate::{mark::Mark, paths::path_text};

/// These limits keep a `FilePosition` small enough for the log to store.
const TARGETS_MAX: usize = 8;
const PATHS_BYTES_MAX: usize = 4096;

/// A symlink's former targets, oldest first.
#[derive(Clone, Default)]
pub(crate) struct FormerTargets(pub(crate) Vec<FormerTarget>);

impl FormerTargets {
    pub(crate) fn mark_of(&self, target: &Path) -> Option<Mark> {
        let target = path_text(target);
        let found = self.0.iter().find(|it| it.target == target)?;
        Mark::parse(&found.mark, found.position)
    }

    /// Returns whether anything has changed.
    pub(crate) fn insert(&mut self, target: &Path, mark: Mark) -> bool {
        if self.mark_of(target) == Some(mark) {
            return false;
        }
        self.remove(target);
        self.0.push(FormerTarget {
            target: path_text(target),
            position: mark.position,
            mark: mark.to_text(),
        });
        while self.0.len() > TARGETS_MAX || self.paths_bytes() > PATHS_BYTES_MAX {
            self.0.remove(0);
        }
        true
    }

    /// Moves a known target's position forward to `mark`, a mark of the same part. Returns whether it has moved.
    pub(crate) fn advance(&mut self, target: &Path, mark: Mark) -> bool {
        let is_behind = self.mark_of(target).is_some_and(|it| it.age() < mark.age());
        is_behind && self.insert(target, mark)
    }

    /// Returns whether the target was known.
    pub(crate) fn remove(&mut self, target: &Path) -> bool {
        let (target, before) = (path_text(target), self.0.len());
        self.0.retain(|it| it.target != target);
        self.0.len() < before
    }

    /// Returns whether the list is at or near its limits, so that a target may have been evicted.
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() == TARGETS_MAX || self.paths_bytes() > PATHS_BYTES_MAX / 2
    }

    fn paths_bytes(&self) -> usize {
        self.0.iter().map(|it| it.target.len()).sum()
    }
}
