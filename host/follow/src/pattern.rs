//! Finds the files that match the arguments, and the directory entries to watch for changes to that set.

use std::{
    collections::HashSet,
    ffi::{OsStr, OsString},
    fs,
    path::{self, Component, Path, PathBuf},
};

use proglog_engine::{Result, failed};

use crate::listing::Listings;

/// The maximum length of a chain of symlinks to follow.
const LINKS_MAX: u32 = 8;
const OPTIONS: glob::MatchOptions = glob::MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: true,
};

/// A file or a pattern on the command line.
pub(crate) struct Argument {
    /// The argument as an absolute path.
    pub(crate) path: PathBuf,
    /// The directory before the first wildcard.
    base: PathBuf,
    /// The path components after `base`. Empty if the argument is not a pattern.
    rest: Vec<Wildcard>,
}

struct Wildcard {
    text: OsString,
    /// `None` for a plain name.
    pattern: Option<glob::Pattern>,
}

/// The directory entries along the paths of the followed files. The watcher watches them.
#[derive(Default)]
pub(crate) struct Trail {
    /// Each directory, with the entry name to watch. `None` means all entries, and an empty name the directory itself.
    pub(crate) entries: Vec<(PathBuf, Option<OsString>)>,
    seen: HashSet<PathBuf>,
}

impl Argument {
    pub(crate) fn new(given: &Path) -> Result<Self> {
        let path = path::absolute(given).map_err(|error| failed("open", given, &error))?;
        let (mut base, mut rest) = (PathBuf::new(), Vec::new());
        for component in path.components() {
            let text = component.as_os_str();
            let is_name = matches!(component, Component::Normal(_));
            // An existing name is taken literally, even if it contains wildcard characters.
            let wildcard = text
                .to_str()
                .filter(|it| is_name && it.contains(['*', '?', '[']));
            let wildcard = wildcard
                .filter(|_| !rest.is_empty() || base.join(text).symlink_metadata().is_err());
            match wildcard.and_then(|it| glob::Pattern::new(it).ok()) {
                None if rest.is_empty() => base.push(text),
                pattern => rest.push(Wildcard {
                    text: text.to_owned(),
                    pattern,
                }),
            }
        }
        Ok(Self { path, base, rest })
    }

    /// Takes the argument as the name of one file, whatever characters it has.
    pub(crate) fn make_literal(&mut self) {
        self.rest.clear();
    }

    pub(crate) fn is_pattern(&self) -> bool {
        !self.rest.is_empty()
    }

    pub(crate) fn matches(&self, path: &Path) -> bool {
        let names = path.strip_prefix(&self.base).map(Vec::from_iter);
        self.is_pattern() && names.is_ok_and(|it| matches(&it, &self.rest))
    }

    /// Returns the paths that match the pattern, sorted. Adds the reasons why directories could not be read to `errors`.
    pub(crate) fn expand(
        &self,
        listings: &mut Listings,
        trail: &mut Trail,
        errors: &mut Vec<String>,
    ) -> Vec<PathBuf> {
        let mut found = Vec::new();
        let mut open = vec![(self.base.clone(), &self.rest[..])];
        while let Some((path, rest)) = open.pop() {
            trail.add(&path, 0);
            let Some((wildcard, after)) = rest.split_first() else {
                found.push(path);
                continue;
            };
            if wildcard.pattern.is_none() {
                open.push((path.join(&wildcard.text), after));
                continue;
            }
            let listing = listings.of(&path).unwrap_or_else(|error| {
                errors.push(format!("could not read {}: {error}", path.display()));
                Default::default()
            });
            for entry in listing.0.iter().filter(|it| wildcard.matches(&it.name)) {
                match wildcard.is_recursive() {
                    true if entry.is_directory => open.push((path.join(&entry.name), rest)),
                    true if !after.is_empty() => {}
                    _ => open.push((path.join(&entry.name), after)),
                }
            }
            if wildcard.is_recursive() && !after.is_empty() {
                open.push((path.clone(), after));
            }
            trail.entries.push((path, None));
        }
        found.sort();
        found
    }
}

impl Wildcard {
    fn is_recursive(&self) -> bool {
        self.text == "**"
    }

    fn matches(&self, name: &OsStr) -> bool {
        let is_match = |it: &glob::Pattern| it.matches_with(&name.to_string_lossy(), OPTIONS);
        *name == self.text || self.pattern.as_ref().is_some_and(is_match)
    }
}

fn matches(names: &[&OsStr], wildcards: &[Wildcard]) -> bool {
    match (names, wildcards) {
        ([_, names @ ..], [first, ..])
            if first.is_recursive() && (matches(names, wildcards) || wildcards.len() == 1) =>
        {
            true
        }
        (_, [first, rest @ ..]) if first.is_recursive() => matches(names, rest),
        ([name, names @ ..], [first, rest @ ..]) => first.matches(name) && matches(names, rest),
        _ => names.is_empty() && wildcards.is_empty(),
    }
}

impl Trail {
    /// Adds the directory entries that lead to a path, following links. `links` counts the links followed so far.
    pub(crate) fn add(&mut self, path: &Path, links: u32) {
        for path in path.ancestors() {
            let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
                continue;
            };
            if !self.seen.insert(path.to_owned()) {
                return;
            }
            // Watch a directory itself rather than its parent, to avoid events about its siblings.
            let kind = path.symlink_metadata().map(|it| it.file_type()).ok();
            self.entries.push(match kind.is_some_and(|it| it.is_dir()) {
                true => (path.to_owned(), Some(OsString::new())),
                false => (directory.to_owned(), Some(name.to_owned())),
            });
            if kind.is_some_and(|it| it.is_symlink())
                && links < LINKS_MAX
                && let Ok(target) = fs::read_link(path)
            {
                self.add(&directory.join(target), links + 1);
            }
        }
    }
}
