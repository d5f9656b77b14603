//! The table of the files that proglog keeps beside a log's segments. Code that copies, checks, replaces or erases such
//! files selects them from here. The files of the log itself are in the core's table, [`FileKind`].
//!
//! It omits `forks.json` and `removed.json`, which only joined servers use. The first to start on a copy rebuilds them,
//! from the forks' configurations and the server's clock.

use std::{collections::BTreeMap, fs, path::Path};

use proglog::embed::{FileKind, STATE_FILES};
use proglog_engine::home::STREAMS;
use serde::de::DeserializeOwned;

use crate::{
    Home, Result,
    access::SIGNING_KEY_FILE,
    limits::reserve,
    log::{JOURNAL_SIGN, Position, READERS_FILE, TAIL_FILE},
    metadata::{
        checkpoint, config::Config, gaps, lost::is_of_segment, manifest, positions, seal, summary,
    },
    storage::home::{CONFIG_FILE, SPARE_DIRECTORY, SPARE_FILE, WITHDRAWN_CONFIG_FILE},
    streams::clock,
};

pub(crate) const CATALOG_FILE: &str = "streams.catalog";

/// Snapshots and mirrors have the file, and `verify` checks it.
pub(crate) const COPIED: u8 = 1;
/// The file exists only beside the log at `/`.
pub(crate) const OF_SERVER: u8 = 2;
/// A server of any release creates the file, so a directory that has it is no longer a snapshot.
pub(crate) const SHOWS_USE: u8 = 4;
/// A change to the file is a change to its stream. No read writes it.
pub(crate) const STAMPED: u8 = 8;
/// The file never exists in a cluster.
pub(crate) const LOCAL: u8 = 16;

pub(crate) struct KnownFile {
    pub(crate) name: &'static str,
    flags: u8,
    /// The file's bit in the catalog's stored inventories, if only a repair removes the file. Otherwise 0.
    pub(crate) inventory_bit: u16,
    /// Fails if the file with this name is damaged.
    pub(crate) check: fn(&Home, &str) -> Result<()>,
    /// Describes the data that a repair of the file loses.
    pub(crate) loses: &'static str,
}

/// All files, starting with `stream.json`.
pub(crate) static FILES: &[KnownFile] = &[
    file(CONFIG_FILE, STAMPED).copied(
        |home, _| Config::of_log(home).map(drop),
        "nothing if only one byte is wrong; otherwise the stream's expiry and retention, perhaps its content \
         type, and the offsets that clients hold",
    ),
    file(checkpoint::FILE, STAMPED).inventoried(16).copied(
        parses::<checkpoint::Checkpoint>,
        "the state of producers whose last records were removed; their retries will be appended as duplicates",
    ),
    file(summary::FILE, STAMPED).copied(
        |home, _| summary::read(home).map(drop),
        "the stream's summary, and with it the state of the records that it has replaced",
    ),
    file(READERS_FILE, 0).inventoried(32).copied(
        parses::<BTreeMap<String, Position>>,
        "the positions of named readers; they begin again at the lowest offset",
    ),
    file(positions::FILE, 0).inventoried(64).copied(
        parses::<positions::Positions>,
        "the positions of followed files whose records were removed; those files are appended again",
    ),
    file(clock::FILE, OF_SERVER).copied(
        parses::<clock::ClockFile>,
        "the names of the latest removed streams, and the last trusted time; at its next start, the server recovers it from the streams' last records",
    ),
    file(seal::FILE, OF_SERVER).copied(
        parses::<seal::Seal>,
        "when the streams were last used; every time to live begins again",
    ),
    file(gaps::FILE, 0),
    // Not copied, so that a backup cannot sign tokens.
    file(SIGNING_KEY_FILE, OF_SERVER),
    file(CATALOG_FILE, OF_SERVER | SHOWS_USE),
    file(SPARE_FILE, OF_SERVER | LOCAL | SHOWS_USE),
    file(SPARE_DIRECTORY, OF_SERVER | LOCAL),
    file(reserve::FILE, OF_SERVER | LOCAL),
    file(JOURNAL_SIGN, OF_SERVER | LOCAL),
    file(manifest::FILE, OF_SERVER | LOCAL),
    file(manifest::SIGN, LOCAL),
];

const fn file(name: &'static str, flags: u8) -> KnownFile {
    KnownFile {
        name,
        flags,
        inventory_bit: 0,
        check: |_, _| Ok(()),
        loses: "",
    }
}

impl KnownFile {
    const fn copied(mut self, check: fn(&Home, &str) -> Result<()>, loses: &'static str) -> Self {
        (self.flags, self.check, self.loses) = (self.flags | COPIED, check, loses);
        self
    }

    const fn inventoried(mut self, bit: u16) -> Self {
        self.inventory_bit = bit;
        self
    }

    /// Returns whether the file has any of these flags.
    pub(crate) fn is(&self, flags: u8) -> bool {
        self.flags & flags != 0
    }
}

/// Returns the files that have this flag, in the table's order.
pub(crate) fn with(flag: u8) -> impl DoubleEndedIterator<Item = &'static KnownFile> + Clone {
    FILES.iter().filter(move |it| it.is(flag))
}

/// Returns whether `name` is that of a store, an index, or a file with this flag.
pub(crate) fn is_segment_or(flag: u8, name: &str) -> bool {
    is_of_segment(name) || with(flag).any(|it| it.name == name)
}

/// Returns whether a copy of a log has the file with this name.
pub(crate) fn is_copied(name: &str) -> bool {
    FileKind::of(name).is_some_and(FileKind::is_copied) || with(COPIED).any(|it| it.name == name)
}

/// Returns whether `name` is that of a server's metadata file or a log's state file, possibly with the suffix of a
/// temporary or damaged copy.
pub fn is_metadata_name(name: &str) -> bool {
    let is_end = |it: &str| matches!(it, "" | ".new") || it.starts_with(".damaged-");
    let state_ends = || {
        STATE_FILES
            .iter()
            .filter_map(|it| name.strip_prefix(it.name))
    };
    let ends = FILES.iter().filter_map(|it| name.strip_prefix(it.name));
    ends.chain(state_ends()).any(is_end) || state_ends().any(|_| FileKind::of(name).is_some())
}

/// Returns whether a restore removes this file from a server's directory. Other programs' files and the copies that a
/// repair has kept stay.
pub(crate) fn is_replaced(name: &str) -> bool {
    matches!(FileKind::of(name), Some(FileKind::Temporary))
        || is_of_segment(name.strip_suffix(".new").unwrap_or(name))
        || is_metadata_name(name) && !name.contains(".damaged-")
}

/// Returns whether proglog may have written a file with this name to a stream's directory.
pub(crate) fn is_of_log(name: &str) -> bool {
    let kept_copy = name.trim_end_matches(".new").rsplit_once(".damaged-");
    let kept_copy = kept_copy.filter(|(_, end)| *end == "journal" || end.parse::<u64>().is_ok());
    let original = kept_copy.map_or(name, |it| it.0);
    let lasting = original.strip_suffix(".new").unwrap_or(original);
    is_replaced(original)
        || FileKind::of(lasting).is_some()
        || [original, lasting]
            .iter()
            .any(|it| [TAIL_FILE, WITHDRAWN_CONFIG_FILE].contains(it))
}

/// Removes the hidden [`manifest::SIGN`] if it is all that is left of a snapshot, as after `rm -rf DIR/*`. Call this before writing to
/// the directory, or its new files would look like a part of that snapshot.
pub(crate) fn remove_lone_marker(directory: &Path) {
    let is_of_snapshot = |entry: fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        is_copied(&name) || [STREAMS, manifest::FILE].contains(&&*name)
    };
    let is_emptied = || fs::read_dir(directory).is_ok_and(|it| !it.flatten().any(is_of_snapshot));
    if directory.join(manifest::SIGN).exists() && is_emptied() {
        // Ignore errors: the caller's first write reports them.
        let _ = fs::remove_file(directory.join(manifest::SIGN));
    }
}

fn parses<T: DeserializeOwned>(home: &Home, file: &str) -> Result<()> {
    home.read_json::<T>(file).map(drop)
}

#[cfg(test)]
mod tests {
    use proglog::embed::{CopyOwner, Unfinished};

    use super::*;

    #[test]
    fn a_restore_replaces_only_the_files_of_proglog() {
        let own = "0.store 7.index.cut 7.store.rewritten state.json.new streams.spare-inodes proglog.outbox.cut";
        let other = "0.store.bak 007.store 0.store.damaged-1 summary.damaged-1 summary.txt streams.spare.old proglog.outbox~";
        for (names, expected) in [(own, true), (other, false)] {
            for name in names.split(' ') {
                assert_eq!(is_replaced(name), expected, "{name}");
            }
        }
    }

    #[test]
    fn an_erasure_deletes_only_the_files_of_proglog() {
        let own = "0.store 0.store.damaged-1 summary.damaged-12 proglog.outbox.damaged-1 tail.new tail.new.new proglog.lock \
                   1.store.damaged-journal 1.store.damaged-journal.new stream.json.removed 7.prepared 18446744073709551615.proglog.deleted";
        let other = "notes.damaged-disk.txt notes.damaged-1 proglog.format-notes.md proglog.locks.txt tail.newsletter \
                     report.prepared stream.json.removed.bak";
        for (names, expected) in [(own, true), (other, false)] {
            for name in names.split(' ') {
                assert_eq!(is_of_log(name), expected, "{name}");
            }
        }
    }

    /// The core has its own list of a server's files in a copy. Checks that this list includes every metadata file.
    #[test]
    fn an_interrupted_copy_with_every_file_is_replaced() {
        let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for name in with(COPIED).map(|it| it.name).chain([CopyOwner::MARK]) {
            fs::write(to.path().join(name), "").unwrap();
        }
        Unfinished::begin(&from, &to).unwrap().finish().unwrap();
        assert_eq!(fs::read_dir(&to).unwrap().count(), 0);
    }
}
