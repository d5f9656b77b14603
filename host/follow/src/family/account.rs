//! Detects that a part between two others was skipped, without relying on that part's name.

use std::path::PathBuf;

use super::Family;
use crate::{
    context::Context,
    name::{SEPARATORS, Style, originals},
    order,
    part::Part,
};

/// The longest expected delay between a rotation and the creation of the new file.
const RECREATED_NS: u64 = 1_000_000_000;

impl Family {
    /// Returns whether a part seems to be missing: a counter is skipped, or no dated part was rotated just before
    /// `next` was created.
    pub(crate) fn lacks_part_between(&self, last: &Part, next: &Part) -> bool {
        let is_current = next.rotation.is_none();
        let is_dated = |it: &Part| {
            it.rotation
                .as_ref()
                .is_some_and(|it| it.is_dated() && it.style != Style::Sibling)
        };
        // Use the creation time of `next` only if it is not a copy: a copy is created after its lines were written.
        let is_original =
            is_current || !next.is_compressed() && next.changed_ns > next.created_ns + RECREATED_NS;
        let makes_way = |it: &Part| {
            (is_current || order::follows(next, it, &self.parts))
                && it.changed_ns + RECREATED_NS >= next.created_ns
        };
        order::lacks_counter_between(last, next, &self.parts)
            || is_dated(last) && is_original && !self.parts.iter().any(makes_way)
    }

    /// Returns whether the marked file was replaced before any of it was read, and left no rotated part.
    pub(crate) fn lacks_empty_part(&self) -> bool {
        let mut parts = self.parts.iter();
        self.mark.inode != 0 && !self.is_unmoved() && !parts.any(|it| self.mark.may_precede(it))
    }

    /// Returns files that may be parts under an unknown naming scheme, except those in `read`. Such a file was written
    /// after the marked lines, and either its name begins like `name`, or its times suggest that it was the current
    /// file between `last` and `next`.
    pub(crate) fn strays(
        &self,
        name: &str,
        (last, next): (Option<&Part>, &Part),
        read: &[Part],
        context: &mut Context,
    ) -> Vec<PathBuf> {
        let stem = name.rsplit_once('.').map_or(name, |it| it.0);
        let may_lie_between = |file: &Part, last: &Part| {
            let is_named = file
                .name()
                .strip_prefix(stem)
                .is_some_and(|it| it.starts_with(SEPARATORS));
            let vacancy = last.changed_ns..=next.created_ns;
            let was_renamed = file.changed_ns > file.modified_ns
                || last.changed_ns + RECREATED_NS < next.created_ns;
            is_named && file.created_ns >= last.modified_ns
                || was_renamed && vacancy.contains(&file.created_ns)
        };
        let is_stray = |file: &&Part| {
            let mut known = read.iter().chain(last).chain([next]).chain(&self.current);
            let is_of_other =
                |(other, _): (String, _)| other != name && file.path.with_file_name(other).exists();
            (file.name().starts_with(name) || last.is_some_and(|it| may_lie_between(file, it)))
                && !known.any(|it| it.is_same_file(file))
                && !context.followed.contains(&file.path)
                && (self.is_hidden(file)
                    || !self.is_placed(file, next) && !originals(&file.name()).any(is_of_other))
        };
        let mut strays = Vec::new();
        let directories = self.directories.iter().map(|it| &**it);
        for directory in directories.chain(last.and_then(|it| it.path.parent())) {
            let listing = context.listings.of(directory).unwrap_or_default();
            let files = listing.files(directory).iter();
            let later = files
                .filter(|it| it.bytes > 0 && self.mark.may_precede(it) && self.mark.precedes(it));
            strays.extend(later.filter(is_stray).map(|it| it.path.clone()));
        }
        strays
    }

    /// Returns whether `file` was left out as the compressed form of a part, although that part was written after it.
    fn is_hidden(&self, file: &Part) -> bool {
        let hides = |it: &Part| it.path == file.plain_path() && it.modified_ns > file.changed_ns;
        file.is_compressed() && self.parts.iter().any(hides)
    }

    /// Returns whether [`Family::after`] has considered this file, or will consider it after `next`.
    fn is_placed(&self, file: &Part, next: &Part) -> bool {
        self.parts.iter().any(|part| match &part.rotation {
            Some(rotation) if part.plain_path() == file.plain_path() => {
                let is_later = next.rotation.is_some() && order::follows(part, next, &self.parts);
                file.is_compressed() || self.is_expected(rotation) || is_later
            }
            _ => false,
        })
    }
}
