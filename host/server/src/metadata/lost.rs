//! Finds the files of a stream that are missing or unreadable, and the records that its log has lost from its end.
//!
//! The server, `verify`, `repair` and `snapshot` share these checks, so that they agree on what is damage. A log of a
//! newer format may have other files, so nothing counts as missing from it.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
};

use proglog::{
    Offset, Options,
    format::{ENTRY_BYTES, INDEX_SUFFIX, STORE_SUFFIX, base_in_name},
    storage::FsBackend,
};
use proglog_engine::numbers::StreamId;
use serde::{Deserialize, Serialize};

use super::{
    checkpoint::{self, Checkpoint},
    summary,
};
use crate::{
    Error, ErrorKind, Home, Mode, Result,
    log::intact::is_damaged,
    metadata::config::Config,
    storage::{
        directory::Entry,
        foreign,
        home::{
            RemovedName,
            disk::{Disk, failed},
        },
    },
};

pub(crate) use crate::storage::files::is_copied;

const ADVICE: &str = "run `proglog restore --stream` with a backup, or `proglog repair`";
pub(crate) const STORE: &str = STORE_SUFFIX;
const INDEX: &str = INDEX_SUFFIX;

pub(crate) fn last_base(names: &[String], suffix: &str) -> Option<Offset> {
    names.iter().filter_map(|it| base_in_name(it, suffix)).max()
}

pub(crate) fn first_base(names: &[String]) -> Option<Offset> {
    names.iter().filter_map(|it| base_in_name(it, STORE)).min()
}

/// Returns the bases of the indexes without a store, among the `names` in a directory.
pub(crate) fn lone_indexes(
    disk: &dyn Disk,
    path: &Path,
    names: &[String],
) -> impl Iterator<Item = Offset> {
    let stores = HashSet::<_>::from_iter(names.iter().filter_map(|it| base_in_name(it, STORE)));
    names.iter().filter_map(move |name| {
        base_in_name(name, INDEX)
            .filter(|it| !stores.contains(it) && !foreign::is_index(disk, path, name))
    })
}

/// Returns whether a segment's index has bytes. It has before any of the segment's records is promised, and a power cut
/// can leave an empty one without its store.
pub(crate) fn has_entries(disk: &dyn Disk, path: &Path, base: Offset) -> bool {
    let index = path.join(format!("{base}{INDEX}"));
    disk.read_start(&index, 1).is_ok_and(|it| !it.is_empty())
}

/// The removed directories of each stream that was removed or replaced on purpose.
pub(crate) type Removals = HashMap<StreamId, RemovedDirectories>;

/// The number of a stream's removed directories in the low byte, and a hash of the newest one's name in the others.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovedDirectories(u32);

impl RemovedDirectories {
    /// Returns whether one was added since `before`. Older ones may have been erased.
    pub(crate) fn exceed(self, before: Self) -> bool {
        self.0 >> 8 != before.0 >> 8 || self.0 > before.0
    }
}

pub(crate) fn removals(entries: &[Entry]) -> Removals {
    let parse = |entry: &Entry| {
        let name = entry.path()?.file_name()?.to_str()?;
        let RemovedName { removed_ms, id, .. } = RemovedName::parse(name)?;
        let hash = u32::try_from(crate::hash(name.as_bytes()) >> 40).ok()?;
        Some((removed_ms, id, hash))
    };
    let mut removals = Removals::new();
    for (_, id, hash) in BTreeSet::from_iter(entries.iter().filter_map(parse)) {
        let found = removals.entry(id).or_default();
        found.0 = (hash << 8) | ((found.0 & 0xff) + 1).min(0xff);
    }
    removals
}

/// Returns the error for a loss that only the catalog shows.
pub(crate) fn vanished(loss: &str) -> Error {
    let message = format!(
        "{loss}; put the files back, restore a backup, or stop the server and accept the loss with `proglog repair`"
    );
    Error::new(ErrorKind::Corrupt, message)
}

/// Returns whether a file is the store of a sealed segment. `names` are those in its directory.
pub(crate) fn is_sealed_store(names: &[String]) -> impl Fn(&str) -> bool + use<> {
    let last = last_base(names, STORE);
    move |name| base_in_name(name, STORE).is_some_and(|it| Some(it) != last)
}

pub(crate) fn is_of_segment(name: &str) -> bool {
    base_in_name(name, STORE)
        .or(base_in_name(name, INDEX))
        .is_some()
}

pub(crate) fn has_no_store(disk: &dyn Disk, path: &Path) -> bool {
    // Nearly all streams still have their first segment, which saves a listing.
    disk.identity(&path.join("0.store")).is_none()
        && (disk.names(path)).is_ok_and(|it| last_base(&it, STORE).is_none())
        && FsBackend::check_format(path).is_ok()
}

pub(crate) fn no_store(home: &Home) -> Error {
    let message = format!("{home} has no store, so its records are missing; {ADVICE}");
    Error::new(ErrorKind::Corrupt, message)
}

/// Returns a store that is empty or missing beside an index with entries. A running server leaves such files too, so
/// only the log can tell whether records are lost.
pub(crate) fn doubtful_store(disk: &dyn Disk, path: &Path) -> Option<PathBuf> {
    let mut names = disk.names(path).ok()?;
    names.retain(|it| !foreign::is_index(disk, path, it));
    let size =
        |file: &Path| (disk.metadata(file).filter(|it| it.is_file())).map_or(0, |it| it.len());
    let indexes = names
        .iter()
        .filter_map(|it| Some((it, base_in_name(it, INDEX)?)));
    let mut stores = indexes.map(|(index, base)| (index, path.join(format!("{base}{STORE}"))));
    (stores.find(|(index, store)| size(store) == 0 && size(&path.join(index)) > 0)).map(|it| it.1)
}

pub(crate) fn hollow_store(store: &Path) -> Error {
    let message = format!("{} is missing or empty; {ADVICE}", store.display());
    Error::new(ErrorKind::Corrupt, message)
}

pub(crate) fn short_log(Range { start, end }: &Range<Offset>) -> Error {
    let message = format!(
        "the log ends before offset {start}, but had durable records up to {end}; {ADVICE}"
    );
    Error::new(ErrorKind::Corrupt, message)
}

/// Returns the damage if a stream, whose directory has these files, lacks its last store.
pub(crate) fn lost_store(disk: &dyn Disk, home: &Home, names: &[String]) -> Option<Error> {
    home.check_format().ok()?;
    let Some(store) = last_base(names, STORE) else {
        return Some(no_store(home));
    };
    let path = home.backend.path()?;
    let base = lone_indexes(disk, path, names)
        .max()
        .filter(|&it| it > store)?;
    let message = format!(
        "{home} has {base}{INDEX} but no {base}{STORE}, so its last records are missing; {ADVICE}"
    );
    has_entries(disk, path, base).then(|| Error::new(ErrorKind::Corrupt, message))
}

/// Returns the damage if a stream's directory cannot be listed, or lacks its last store.
pub(crate) fn missing_store(disk: &dyn Disk, home: &Home) -> Option<Error> {
    let path = home.backend.path()?;
    let names = match disk.names(path) {
        Ok(names) => names,
        Err(error) => return unreadable(path, &error),
    };
    // An interrupted cut can leave an index behind. The server finishes the cut.
    let is_cut = || matches!(Config::read_if_whole(home), Ok(Some(it)) if it.cutting.is_some());
    lost_store(disk, home, &names).filter(|_| last_base(&names, STORE).is_none() || !is_cut())
}

/// Returns the damage if one of a stream's files cannot be read. Reads the first `bytes` bytes of each.
pub(crate) fn unreadable_file(disk: &dyn Disk, path: &Path, bytes: usize) -> Option<Error> {
    FsBackend::check_format(path).ok()?;
    let mut names = disk.names(path).ok()?;
    names.retain(|it| is_copied(it));
    names.sort();
    let mut files = names.into_iter().map(|it| path.join(it));
    files.find_map(|file| unreadable(&file, &disk.read_start(&file, bytes).err()?))
}

/// Returns `None` for an error that says nothing about the file, such as a lack of memory or descriptors.
fn unreadable(path: &Path, error: &io::Error) -> Option<Error> {
    use io::ErrorKind::{IsADirectory, PermissionDenied};
    // EIO; and EBADMSG and EUCLEAN, with which Linux reports a damaged file system.
    let is_lasting = matches!(error.kind(), IsADirectory | PermissionDenied)
        || matches!(error.raw_os_error(), Some(5 | 74 | 117));
    let message = format!("{}; {ADVICE}", failed("read", path, error));
    is_lasting.then(|| Error::new(ErrorKind::Corrupt, message))
}

/// Returns the damage if a stream's log ends before records that its metadata covers. Its server may be running.
pub(crate) fn lost_end(disk: &dyn Disk, home: &Home) -> Option<Error> {
    let covered = || {
        let state = home.backend.read(checkpoint::FILE).ok()?;
        let end = state.and_then(|it| Checkpoint::durable_end(home, &it));
        end.max(summary::describe(home).ok()?.and_then(|it| it.offset))
    };
    let config = || Config::read_if_whole(home).ok()?;
    let (before, end) = (config().filter(|it| it.cutting.is_none())?, covered()?);
    let next = disk
        .inspect_log(home.backend.path()?)
        .ok()?
        .next_offset()
        .ok()?;
    // A cut changes the configuration before it begins, and when it ends.
    (next < end && config() == Some(before)).then(|| short_log(&(next..end)))
}

/// Returns whether a segment of the log has neither index entries nor records up to the next segment.
pub(crate) fn has_hole(disk: &dyn Disk, path: &Path) -> Option<bool> {
    let log = disk.inspect_log(path).ok()?;
    Some(log.segments().ok()?.windows(2).any(|pair| {
        let (base, next) = (pair[0].base, pair[1].base);
        let index = disk.metadata(&path.join(format!("{base}{INDEX}")));
        index.is_some_and(|it| it.len() / ENTRY_BYTES < next.since(base))
            && is_damaged(&*log, Offset(next.0 - 1)) == Ok(true)
    }))
}

/// Makes a stream's files usable, as far as a repair of its log cannot. Restores their owner's access, sets aside
/// those that stay unreadable, and gives the log empty stores in place of the lost last ones. Returns
/// whether all that it has changed is the access.
pub(crate) fn mend_files(disk: &dyn Disk, home: &Home, path: &Path) -> Result<bool> {
    home.check_format()?;
    let list = || disk.names(path).map_err(|it| failed("read", path, &it));
    if list().is_err() {
        allow_owner(path, 0o700)?;
    }
    let mut is_whole = true;
    for name in list()?.iter().filter(|it| is_copied(it)) {
        let file = path.join(name);
        match disk.read_start(&file, 1) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                allow_owner(&file, 0o600)?
            }
            // The repair of the log keeps the readable parts of a store.
            Err(_)
                if base_in_name(name, STORE).is_some()
                    && file.is_file()
                    && fs::File::open(&file).is_ok() => {}
            Err(error) if unreadable(&file, &error).is_some() => {
                set_aside(&file)?;
                is_whole &= base_in_name(name, INDEX).is_some();
            }
            _ => {}
        }
    }
    let names = list()?;
    if lost_store(disk, home, &names).is_some() {
        let last = last_base(&names, STORE);
        let lone = Vec::from_iter(lone_indexes(disk, path, &names).filter(|&it| Some(it) > last));
        // Beside an empty store, the repair of the log counts the index's records as lost, and keeps their offsets.
        (lone.iter()).try_for_each(|base| home.backend.write(&format!("{base}{STORE}"), b""))?;
        if last.is_none() && lone.is_empty() {
            // Begin no lower than the summary, which so stays valid.
            let first = summary::describe(home)?.and_then(|it| it.offset);
            let options = Options::new().initial_offset(first.unwrap_or_default());
            home.open(Mode::Write, options)?.close()?;
        }
        is_whole = false;
    }
    (disk.sync_directory(path)).map_err(|it| failed("sync", path, &it))?;
    Ok(is_whole)
}

/// Joins the first hundred findings for a message, and counts the others.
pub(crate) fn enumerate(mut findings: impl ExactSizeIterator<Item = impl ToString>) -> String {
    let named = Vec::from_iter(findings.by_ref().take(100).map(|it| it.to_string())).join(", ");
    match findings.len() {
        0 => named,
        others => format!("{named}, and {others} more"),
    }
}

/// Renames a file to `FILE.damaged-N`.
pub(crate) fn set_aside(file: &Path) -> Result<()> {
    let mut names = (1..).map(|n| format!("{}.damaged-{n}", file.display()));
    let aside = names.find(|it| !Path::new(it).exists()).unwrap_or_default();
    fs::rename(file, aside).map_err(|it| failed("rename", file, &it))
}

/// Adds permissions for a file's owner. Fails if the file belongs to another user.
fn allow_owner(path: &Path, mode: u32) -> Result<()> {
    crate::system::add_mode(path, mode).map_err(|error| {
        let message = format!(
            "could not read {}: Permission denied, and its mode cannot be changed ({error}); give it to the server's \
             user with `chown`",
            path.display()
        );
        Error::new(ErrorKind::Io, message)
    })
}
