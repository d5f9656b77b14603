//! Lists what a server has in `streams/`. All listings go through [`ServerDirectory`], so that the server and the
//! commands agree on what is a stream.

use std::{collections::BTreeSet, io, path::Path};

use percent_encoding::percent_decode_str;
use proglog::embed::{
    JournalOwner,
    system::{current_path, entry_path},
};
use proglog_engine::home::STREAMS;

use super::{files::is_of_log, foreign};
use crate::{
    Error, ErrorKind, Home, Result,
    metadata::{config::Config, lost::is_of_segment},
    storage::home::{
        RemovedName, UNFINISHED, directory_name,
        disk::{Disk, failed},
    },
};

/// The file with which a restore tests whether it can move files into `streams/`.
pub(crate) const PROBE: &str = ".probe";
/// Where a restore copies the streams to, if `streams/` is a mount of its own. Not an entry.
pub(crate) const RESTORING: &str = ".restoring";
/// Keeps what [`move_out`] has moved. No stream's directory has a capital letter.
const STRAYS: &str = "Strays";

/// The storage of a server or of its snapshot. In a cluster, the entries are names instead of directories.
#[derive(Clone, Copy)]
pub(crate) struct ServerDirectory<'a>(pub(crate) &'a Home);

/// A subdirectory of `streams/`. Its files are read only on demand, because a server may have millions.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) home: Home,
}

/// What an [`Entry`] holds.
pub(crate) enum Kind {
    /// A stream at the place that its name leads to. It may be deleted, and kept for its forks.
    Live(Config),
    /// A stream whose directory was renamed or copied by hand.
    Misplaced(Config),
    /// A deleted or expired stream. In a cluster, also an interrupted creation.
    Removed,
    /// A creation that is running or was interrupted.
    Unfinished,
    /// A log whose `stream.json` is invalid or missing. It may be a [stray](crate::tools::strays).
    Damaged(Error),
    /// Neither settings nor records.
    Empty,
}

impl ServerDirectory<'_> {
    /// Returns all entries, in any order. The journal and `lost+found` are not entries.
    pub(crate) fn scan(self) -> Result<Vec<Entry>> {
        let homes = self.0.backend.streams()?.into_iter().map(Home::of);
        Ok(homes.map(|home| Entry { home }).collect())
    }

    /// Returns the entries that are neither removed nor unfinished, sorted by their directories' names.
    pub(crate) fn streams(self) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for entry in self.scan()? {
            entries.extend((!entry.is_discarded()?).then_some(entry));
        }
        // A listing may have a name twice if its stream is created again meanwhile.
        entries.sort_by_cached_key(Entry::directory_name);
        entries.dedup_by(|a, b| a.path().is_some() && a.path() == b.path());
        Ok(entries)
    }

    /// Fails if the log at `/` or an entry has a newer format. With `only`, checks no entry but that stream's.
    pub(crate) fn check_formats(self, only: Option<&str>) -> Result<()> {
        self.0.check_format()?;
        let homes = match only {
            Some(name) => Vec::from_iter(directory_name(name).map(|it| self.0.backend.stream(&it))),
            // Ignore errors: the caller's own listing reports them.
            None => self.0.backend.streams().unwrap_or_default(),
        };
        (homes.into_iter()).try_for_each(|it| Home::of(it).check_format())
    }

    /// Durably removes the logs with these names, and the journal. Keeps
    /// `streams/` itself, which may be a mount point. Does nothing in a cluster.
    pub(crate) fn clear(self, logs: &BTreeSet<String>) -> Result<()> {
        let Some((disk, server)) = self.0.disk.as_deref().zip(self.0.backend.path()) else {
            return Ok(());
        };
        let all = server.join(STREAMS);
        if !disk.exists(&all).map_err(|it| failed("read", &all, &it))? {
            return Ok(());
        }
        for name in disk.names(&all).map_err(|it| failed("read", &all, &it))? {
            // The listing shows a stream called `1.store.next` as `1.store`, and the simulator adds a slash.
            let path = current_path(&entry_path(&all, name.trim_end_matches('/')));
            let name = &*path.file_name().unwrap_or_default().to_string_lossy();
            if logs.contains(name) || name == PROBE || name.starts_with(JournalOwner::DIRECTORY) {
                if RemovedName::parse(name).is_some() && !disk.is_mounted_apart(&path) {
                    // Ignore errors: the removal reports them.
                    let inside = disk.names(&path).unwrap_or_default();
                    for other in inside.iter().filter(|it| !is_own(disk, &path, it)) {
                        move_out(disk, &path, other)?;
                    }
                }
                // No stream's directory begins with a dot.
                let removed = match name.starts_with('.') {
                    true => disk.remove(&path),
                    false => remove_log(disk, &path),
                };
                removed.map_err(|it| failed("remove", &path, &it))?;
            }
        }
        (disk.sync_directory(&all)).map_err(|it| failed("sync", &all, &it))
    }
}

/// Removes a log's directory. If that also has a stray log or another program's file, durably removes only the log's files.
pub(crate) fn remove_log(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    let names = match disk.metadata(path) {
        // Ignore errors: the removal reports them.
        Some(found) if found.is_dir() => disk.names(path).unwrap_or_default(),
        _ => Vec::new(),
    };
    if names.iter().all(|it| is_own(disk, path, it)) {
        return disk.remove(path);
    }
    for name in names.iter().filter(|it| is_own(disk, path, it)) {
        disk.remove(&entry_path(path, name))?;
    }
    disk.sync_directory(path)
}

/// Returns whether proglog has put `name` into a stream's `directory`. Nothing else there may be deleted.
pub(crate) fn is_own(disk: &dyn Disk, directory: &Path, name: &str) -> bool {
    let path = directory.join(name);
    // A stray log may be named like one of proglog's files, such as `summary`.
    let is_stray_log = || {
        disk.metadata(&path).is_some_and(|it| it.is_dir())
            && (disk.names(&path)).is_ok_and(|names| names.iter().any(|it| is_of_segment(it)))
    };
    is_of_log(name) && !is_stray_log() && !foreign::is_index(disk, directory, name)
}

/// Moves away what [`remove_log`] has left of a stream's directory, so that the stream can be created again.
pub(crate) fn vacate(disk: &dyn Disk, path: &Path) -> Result<()> {
    for name in disk.names(path).map_err(|it| failed("read", path, &it))? {
        move_out(disk, path, &name)?;
    }
    disk.remove(path).map_err(|it| failed("remove", path, &it))
}

/// Durably moves a stray log or another program's file out of a `removed` stream's directory.
pub(crate) fn move_out(disk: &dyn Disk, removed: &Path, name: &str) -> Result<()> {
    let all = removed.with_file_name(STRAYS);
    let origin = removed.file_name().unwrap_or_default().display();
    let (mut own, mut number) = (all.join(format!("from-{origin}")), 1);
    while disk.metadata(&own.join(name)).is_some() {
        number += 1;
        own = all.join(format!("from-{origin}-{number}"));
    }
    let (from, to) = (removed.join(name), own.join(name));
    let moved = (disk.create_directory(&all))
        .and_then(|()| disk.create_directory(&own))
        .and_then(|()| disk.rename(&from, &to))
        .and_then(|()| {
            own.ancestors()
                .take(3)
                .try_for_each(|it| disk.sync_directory(it))
        });
    moved.map_err(|it| failed("move", &from, &it))?;
    tracing::warn!(
        "a removed stream contained other files, which are now at {}",
        to.display()
    );
    Ok(())
}

impl Entry {
    /// Returns `None` in a cluster.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.home.backend.path()
    }

    pub(crate) fn directory_name(&self) -> String {
        match self.path().and_then(Path::file_name) {
            Some(name) => name.to_string_lossy().into_owned(),
            None => self.home.to_string().rsplit('/').take(1).collect(),
        }
    }

    /// Returns the stream name that leads here. `None` if there is none, or if a hash has replaced its end.
    pub(crate) fn name(&self) -> Option<String> {
        let encoded = self.directory_name();
        let name = percent_decode_str(&encoded).decode_utf8().ok()?;
        (directory_name(&name)? == encoded).then(|| name.into_owned())
    }

    /// Returns whether the entry is removed or unfinished. Only a cluster needs a request for that.
    pub(crate) fn is_discarded(&self) -> Result<bool> {
        self.home.backend.is_discarded()
    }

    pub(crate) fn is_unfinished(&self) -> bool {
        self.directory_name().starts_with(UNFINISHED)
    }

    /// Returns `None` unless this is a removed stream whose directory has a complete [`RemovedName`].
    pub(crate) fn removed(&self) -> Option<RemovedName> {
        let name = self.path()?.file_name()?.to_str()?;
        RemovedName::parse(name).filter(|it| it.to_string() == name)
    }

    /// Reads the entry's settings, unless it is discarded. Damage is also logged.
    pub(crate) fn kind(&self) -> Result<Kind> {
        if self.is_unfinished() {
            return Ok(Kind::Unfinished);
        } else if self.is_discarded()? {
            return Ok(Kind::Removed);
        }
        match Config::of_log(&self.home) {
            Ok(Some(config)) if self.is_place_of(&config) => Ok(Kind::Live(config)),
            Ok(Some(config)) => Ok(Kind::Misplaced(config)),
            Ok(None) => Ok(Kind::Empty),
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(Kind::Damaged(error)),
            Err(error) => Err(error),
        }
    }

    /// Returns the settings of a [misplaced](Kind::Misplaced) stream. Logs no damage, and opens no log.
    pub(crate) fn misplaced(&self) -> Option<Config> {
        let read = (!self.is_discarded().ok()?).then(|| Config::read_if_whole(&self.home))?;
        read.ok()?.filter(|it| !self.is_place_of(it))
    }

    fn is_place_of(&self, config: &Config) -> bool {
        directory_name(&config.name) == Some(self.directory_name())
    }
}
