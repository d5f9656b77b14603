//! Finds stray logs: logs below `streams/` that no server has created, and that it therefore does not serve.
//!
//! Version 0.5.0 made one when a command appended to a path such as `streams/shop/orders` or `streams/Chat`.
//!
//! One that has a stream's name may also be a stream that has lost both its `stream.json` and its row in the catalog. So
//! snapshots and restores copy it as it is.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use proglog::Offset;
use proglog_engine::home::STREAMS;

use super::backlog::has_index;
use crate::{
    Home, Result,
    metadata::{checkpoint, lost, manifest, summary},
    storage::{
        directory::{Entry, ServerDirectory},
        files::CATALOG_FILE,
        home::{CONFIG_FILE, WITHDRAWN_CONFIG_FILE, disk::Disk, is_hashed},
    },
    streams::standalone::catalog::listed_names,
};

/// Tells a server's stray logs from streams that have lost their `stream.json`. In doubt, a log counts as a stream.
pub(crate) struct Strays<'a> {
    server: &'a Home,
    /// The streams in the catalog or the manifest, if either is reliable. Read on first use.
    listed: OnceLock<Option<HashSet<String>>>,
}

impl<'a> Strays<'a> {
    pub(crate) fn of(server: &'a Home) -> Self {
        let listed = OnceLock::new();
        Self { server, listed }
    }

    /// Returns whether one of the [streams](ServerDirectory::streams) is really a stray log.
    pub(crate) fn contains(&self, entry: &Entry) -> bool {
        let Some((disk, path)) = self.server.disk.as_deref().zip(entry.path()) else {
            return false;
        };
        let lacks = |file| matches!(disk.exists(&path.join(file)), Ok(false));
        [CONFIG_FILE, WITHDRAWN_CONFIG_FILE, checkpoint::FILE, summary::FILE]
            .into_iter()
            .all(lacks)
            // A checkpoint may be creating the stream: it writes `stream.json` first, and the index last.
            && has_index(path)
            && lacks(CONFIG_FILE)
            && has_records(disk, path)
            && match entry.name() {
                // A server that began with a snapshot has never listed that snapshot's damaged streams.
                Some(_)
                    if !lacks(manifest::SIGN)
                        && matches!(
                            self.server.backend.read_start(CATALOG_FILE, 0),
                            Ok(Some(_))
                        ) =>
                {
                    false
                }
                Some(name) => self.is_listed(&name) == Some(false),
                None => !is_hashed(&entry.directory_name()),
            }
    }

    /// Returns whether the catalog or the manifest has this stream, or `None` if neither is reliable.
    pub(crate) fn is_listed(&self, name: &str) -> Option<bool> {
        let read = || listed_names(self.server).or_else(|| manifest::stream_names(self.server));
        Some(self.listed.get_or_init(read).as_ref()?.contains(name))
    }

    /// Returns a warning for each stray log, which says how to recover its records.
    pub(crate) fn warnings(&self) -> Result<Vec<String>> {
        Ok(self.paths()?.iter().map(|it| warning(it)).collect())
    }

    /// Returns the directories of all stray logs, sorted, including those inside other directories.
    fn paths(&self) -> Result<Vec<PathBuf>> {
        let Some(disk) = self.server.disk.as_deref() else {
            return Ok(Vec::new());
        };
        let all = self.server.backend.path().map(|it| it.join(STREAMS));
        let mut strays = Vec::from_iter(all.filter(|it| has_records(disk, it)));
        for entry in ServerDirectory(self.server).scan()? {
            if let Some(path) = entry.path() {
                let is_stray = !entry.is_discarded()? && self.contains(&entry);
                strays.extend(is_stray.then(|| path.to_owned()));
                find_nested(disk, path, &mut strays);
            }
        }
        strays.sort();
        Ok(strays)
    }
}

fn find_nested(disk: &dyn Disk, parent: &Path, strays: &mut Vec<PathBuf>) {
    // Ignore errors: a running server may have removed the directory, and an unreadable stream is reported as damage.
    for path in disk.subdirectories(parent).unwrap_or_default() {
        if !disk.is_mounted_apart(&path) {
            strays.extend(has_records(disk, &path).then(|| path.clone()));
            find_nested(disk, &path, strays);
        }
    }
}

fn has_records(disk: &dyn Disk, path: &Path) -> bool {
    let next = || disk.inspect_log(path)?.next_offset();
    !lost::has_no_store(disk, path) && next().is_ok_and(|it| it > Offset(0))
}

fn warning(log: &Path) -> String {
    format!(
        "{} is a stray log: it has no {CONFIG_FILE}, so it is not served, and copies may omit it; if a server once served it, run \
         `proglog repair`; otherwise move it out of the server's directory, and copy its records to a stream with \
         `proglog export LOG | proglog import STREAM --renumber`",
        log.display()
    )
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proglog::{Log, Options};

    use super::*;
    use crate::{
        EngineKind, metadata::config::Config, storage::directory::Kind,
        streams::standalone::catalog::list_restored,
    };

    #[test]
    fn entries_are_classified_and_strays_differ_from_damaged_streams() {
        let root = tempfile::tempdir().unwrap();
        let server = Home::directory(EngineKind::Native, root.path());
        let path = |directory: &str| root.path().join("streams").join(directory);
        let add = |directory: &str, name: Option<&str>| {
            let log = Log::open(path(directory), Options::new()).unwrap();
            log.append("paid").unwrap();
            log.close().unwrap();
            if let Some(name) = name {
                let home = Home::of(server.backend.stream(directory));
                Config::new(name, "text/plain").write(&home).unwrap();
            }
        };
        for name in ["live", "lost"] {
            add(name, Some(name));
        }
        list_restored(&server).unwrap();
        fs::remove_file(path("lost").join(CONFIG_FILE)).unwrap();
        for directory in [".removed-1", ".unfinished-1", "lost+found", "moved"] {
            add(directory, Some("other"));
        }
        let strays = ["Chat", "live/inner", "new", "shop/eu/orders"];
        strays.iter().for_each(|it| add(it, None));

        let entries = ServerDirectory(&server).scan().unwrap();
        assert_eq!(entries.len(), 8);
        for entry in entries {
            let expected: &[_] = match entry.kind().unwrap() {
                Kind::Live(_) => &["live"],
                Kind::Misplaced(_) => &["moved"],
                Kind::Removed => &[".removed-1"],
                Kind::Unfinished => &[".unfinished-1"],
                Kind::Damaged(_) => &["Chat", "lost", "new"],
                Kind::Empty => &["shop"],
            };
            let name = entry.directory_name();
            assert!(expected.contains(&&*name), "{name}: {expected:?}");
        }
        assert_eq!(Strays::of(&server).paths().unwrap(), strays.map(path));
    }
}
