//! Finds the traces of a part that lies between two others and is not read. They do not depend on its name.

use std::{collections::HashSet, path::PathBuf};

use super::Family;
use crate::{
    listing::Listings,
    name::{self, Style},
    order,
    part::Part,
};

/// How soon after a rotation the new file is expected.
const RECREATED_NS: u64 = 1_000_000_000;

impl Family {
    /// Returns whether a counter between two parts is unused, or no dated part was set aside just before `next` was
    /// created.
    pub(crate) fn lacks_part_between(&self, last: &Part, next: &Part) -> bool {
        let is_current = next.rotation.is_none();
        let is_dated = |it: &Part| {
            it.rotation
                .as_ref()
                .is_some_and(|it| it.is_dated() && it.style != Style::Sibling)
        };
        // A copy was created when its lines ended, not when they began.
        let is_original =
            is_current || !next.is_compressed() && next.changed_ns > next.created_ns + RECREATED_NS;
        let makes_way = |it: &Part| {
            (is_current || order::follows(next, it, &self.parts))
                && it.changed_ns + RECREATED_NS >= next.created_ns
        };
        order::lacks_counter_between(last, next, &self.parts)
            || is_dated(last) && is_original && !self.parts.iter().any(makes_way)
    }

    /// Returns whether the marked file, of which nothing was read, has given way to another and left no part.
    pub(crate) fn lacks_empty_part(&self) -> bool {
        let mut parts = self.parts.iter();
        self.mark.inode() != 0
            && !self.current.iter().any(|it| self.mark.is_of(it))
            && !parts.any(|it| self.mark.may_precede(it))
    }

    /// Returns the files of no known naming scheme that were written after the marked lines, and either begin with the
    /// followed file's name or were created while its path was vacant. `read` are the parts that are accounted for.
    pub(crate) fn strays(
        &self,
        name: &str,
        (last, next): (Option<&Part>, &Part),
        read: &[Part],
        followed: &HashSet<PathBuf>,
        listings: &mut Listings,
    ) -> Vec<PathBuf> {
        let known: Vec<_> = read
            .iter()
            .chain(last)
            .chain([next])
            .chain(&self.current)
            .collect();
        let is_stray = |file: &Part| {
            let is_in_vacancy =
                last.is_some_and(|it| (it.changed_ns..=next.created_ns).contains(&file.created_ns));
            let is_of_other =
                |(other, _): (String, _)| other != name && file.path.with_file_name(other).exists();
            (is_in_vacancy || file.name().starts_with(name))
                && !known.iter().any(|it| it.is_same_file(file))
                && !followed.contains(&file.path)
                && !self.is_of_scheme(file, &known)
                && !name::originals(&file.name()).any(is_of_other)
        };
        let mut strays = Vec::new();
        let directories = self.directories.iter().map(|it| &**it);
        for directory in
            HashSet::<_>::from_iter(directories.chain(last.and_then(|it| it.path.parent())))
        {
            let listing = listings.of(directory).unwrap_or_default();
            let files = listing.files(directory).iter();
            let later = files
                .filter(|it| it.bytes > 0 && self.mark.may_precede(it) && self.mark.precedes(it));
            strays.extend(later.filter(|it| is_stray(it)).map(|it| it.path.clone()));
        }
        strays
    }

    /// Returns whether [`Family::after`] has put a file in its place.
    fn is_of_scheme(&self, file: &Part, known: &[&Part]) -> bool {
        let plain = |it: &Part| {
            it.path
                .with_file_name(name::without_compression(&it.name()))
        };
        let part = self.parts.iter().find(|it| plain(it) == plain(file));
        part.and_then(|it| it.rotation.as_ref())
            .is_some_and(|rotation| {
                let mut schemes = known.iter().filter_map(|it| it.rotation.as_ref());
                file.is_compressed()
                    || self.is_expected(rotation)
                    || schemes.any(|it| it.has_scheme_of(rotation))
            })
    }
}
