//! Tells proglog's files from other programs' files with the same names, such as `state.json` or `2026.index`.
//!
//! In the directory of a server or a stream, all metadata names are proglog's, so a wrong content is damage. Beside a plain
//! log, or in a directory without a log, the content decides. No command may read, replace or delete a foreign file.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
};

use proglog::{
    embed::{may_be_index, may_be_store},
    format::{INDEX_SUFFIX, STORE_SUFFIX, base_in_name},
};
use proglog_engine::home::STREAMS;
use serde::de::DeserializeOwned;

use super::{
    files::{CATALOG_FILE, FILES},
    home::{CONFIG_FILE, SPARE_FILE, disk::Disk, has_checksum},
};
use crate::{
    Error, ErrorKind, Result,
    limits::reserve,
    log::{JOURNAL_SIGN, Position, READERS_FILE},
    metadata::{checkpoint, config::Config, manifest, positions, seal, summary},
    streams::clock,
};

/// Returns the names of the foreign files in a directory that are named like metadata files.
pub(crate) fn metadata_files(directory: &Path) -> Vec<&'static str> {
    let is_ordinary = |name: &&str| name.ends_with(".json") || *name == summary::FILE;
    let exists = |name: &&str| fs::symlink_metadata(directory.join(name)).is_ok();
    match is_of_server(directory) {
        true => Vec::new(),
        false => (FILES
            .iter()
            .map(|it| it.name)
            .filter(is_ordinary)
            .filter(exists))
        .filter(|it| !has_own_content(directory, it))
        .collect(),
    }
}

/// Fails if there are any foreign `files`, because the caller needs their names.
pub(crate) fn require_none(directory: &Path, files: &[&str]) -> Result<()> {
    files.is_empty().then_some(()).ok_or_else(|| {
        let message = format!(
            "{} has another program's {}, and proglog needs that name for a file of its own; move it away, or give another directory",
            directory.display(),
            files.join(" and ")
        );
        Error::new(ErrorKind::InvalidArgument, message)
    })
}

/// Returns whether a file is named like an index, but has no store and does not begin like an index.
pub(crate) fn is_index(disk: &dyn Disk, directory: &Path, name: &str) -> bool {
    base_in_name(name, INDEX_SUFFIX).is_some_and(|base| {
        let store = directory.join(format!("{base}{STORE_SUFFIX}"));
        disk.identity(&store).is_none()
            && (disk.read_start(&directory.join(name), size_of::<u32>()))
                .is_ok_and(|it| !may_be_index(&it))
    })
}

/// Fails if a file is named like a store, but has no index and does not begin like a store. A writer would take it for a
/// damaged segment, and cut it off. Also fails if a new log would have to rename a file `0.index`.
pub(crate) fn require_no_store(disk: &dyn Disk, directory: &Path) -> Result<()> {
    // Ignore errors: opening the log reports them.
    let names = BTreeSet::from_iter(disk.names(directory).unwrap_or_default());
    let is_foreign = |name: &&String| {
        let is_in_the_way = || {
            !names.iter().any(|it| it.ends_with(STORE_SUFFIX)) && is_index(disk, directory, name)
        };
        *name == "0.index" && is_in_the_way()
            || base_in_name(name, STORE_SUFFIX).is_some_and(|base| {
                let start = || disk.read_start(&directory.join(name), size_of::<u32>());
                !names.contains(&format!("{base}{INDEX_SUFFIX}"))
                    && start().is_ok_and(|it| !may_be_store(&it))
            })
    };
    match Vec::from_iter(names.iter().filter(is_foreign).map(String::as_str)) {
        stores if stores.is_empty() || is_of_server(directory) => Ok(()),
        stores => require_none(directory, &stores).map_err(|error| {
            let message =
                format!("{error}; if it is a damaged file of the log, run `proglog repair`");
            Error::new(error.kind(), message)
        }),
    }
}

/// Returns whether a directory is a server's or a stream's, or a copy of one.
pub(crate) fn is_of_server(directory: &Path) -> bool {
    let has = |name: &str| directory.join(name).exists();
    let is_in_streams = || {
        let parent = directory.canonicalize();
        parent.is_ok_and(|it| it.parent().is_some_and(|it| it.ends_with(STREAMS)))
    };
    [CATALOG_FILE, SPARE_FILE, reserve::FILE, JOURNAL_SIGN]
        .into_iter()
        .any(has)
        || has(STREAMS) && has(manifest::FILE)
        || is_in_streams() && (has(CONFIG_FILE) || has(&format!("../../{}", clock::FILE)))
        || [CONFIG_FILE, clock::FILE, checkpoint::FILE, seal::FILE]
            .into_iter()
            .any(|it| has_own_content(directory, it))
}

fn has_own_content(directory: &Path, name: &str) -> bool {
    fn parses<T: DeserializeOwned>(content: &[u8]) -> bool {
        serde_json::from_slice::<T>(content).is_ok()
    }
    let file = directory.join(name);
    // Only a stream has a summary.
    if name == summary::FILE || !file.is_file() {
        return false;
    }
    match fs::read(file) {
        Ok(content) if has_checksum(&content) => true,
        // The first release wrote these files without a checksum.
        Ok(content) => match name {
            CONFIG_FILE => parses::<Config>(&content),
            checkpoint::FILE => parses::<checkpoint::Checkpoint>(&content),
            READERS_FILE => parses::<BTreeMap<String, Position>>(&content),
            // A plain log has this file too, and must be able to replace one that was cut or zeroed.
            positions::FILE => {
                content.starts_with(br#"{"files":["#) || content.iter().all(|&it| it == 0)
            }
            _ => false,
        },
        // The caller meets the error too, and reports it.
        Err(error) => !matches!(
            error.kind(),
            io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
        ),
    }
}
