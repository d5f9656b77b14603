//! Caches directory listings, so that all followed files in a directory share one.

use std::{
    cell::OnceCell,
    collections::HashMap,
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
    rc::Rc,
};

use crate::part::{Identity, Part, identity, nanoseconds, now_ns};

/// The listings that were read since the follower last slept.
#[derive(Default)]
pub(crate) struct Listings(HashMap<PathBuf, (Version, Rc<Listing>)>);

/// A directory's identity and modification time.
pub(crate) type Version = (Identity, u64);

/// The entries of a directory, sorted by name.
#[derive(Default)]
pub(crate) struct Listing(pub(crate) Vec<Entry>, OnceCell<Vec<Part>>);

pub(crate) struct Entry {
    pub(crate) name: OsString,
    /// 0 if the platform's directory listings have no inode numbers.
    pub(crate) inode: u64,
    /// `false` for a link.
    pub(crate) is_directory: bool,
}

impl Listings {
    /// Returns the present entries of a directory. A missing directory has none.
    pub(crate) fn of(&mut self, directory: &Path) -> io::Result<Rc<Listing>> {
        let version = version(directory);
        if let Some((_, listing)) = self.0.get(directory).filter(|it| Some(it.0) == version) {
            return Ok(Rc::clone(listing));
        }
        let listing = match read(directory) {
            Err(error) if is_absent(&error) => Rc::default(),
            listing => Rc::new(listing?),
        };
        if let Some(version) = version {
            self.0
                .insert(directory.to_owned(), (version, Rc::clone(&listing)));
        }
        Ok(listing)
    }
}

impl Listing {
    /// Returns the regular files, as they were at the first call.
    pub(crate) fn files(&self, directory: &Path) -> &[Part] {
        let file = |it: &Entry| Part::readable_at(&directory.join(&it.name));
        self.1
            .get_or_init(|| self.0.iter().filter_map(file).collect())
    }

    pub(crate) fn starting_with<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Entry> {
        let prefix = prefix.as_bytes();
        let first = self
            .0
            .partition_point(|it| it.name.as_encoded_bytes() < prefix);
        let rest = self.0[first..].iter();
        rest.take_while(move |it| it.name.as_encoded_bytes().starts_with(prefix))
    }
}

/// Returns `None` if the directory is missing, or changed so recently that another change could keep the same mtime.
pub(crate) fn version(directory: &Path) -> Option<Version> {
    const SECOND_NS: u64 = 1_000_000_000;
    let found = fs::metadata(directory).ok()?;
    let modified_ns = nanoseconds(found.modified().ok()?);
    let tick_ns = match modified_ns % SECOND_NS {
        0 => 2 * SECOND_NS,
        _ => SECOND_NS / 50,
    };
    (now_ns() > modified_ns.saturating_add(tick_ns)).then(|| (identity(&found), modified_ns))
}

pub(crate) fn is_absent(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}

fn read(directory: &Path) -> io::Result<Listing> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        entries.push(Entry {
            name: entry.file_name(),
            inode: crate::system::inode(&entry),
            is_directory: entry.file_type().is_ok_and(|it| it.is_dir()),
        });
    }
    entries.sort_by(|a, b| a.name.as_encoded_bytes().cmp(b.name.as_encoded_bytes()));
    Ok(Listing(entries, OnceCell::new()))
}
