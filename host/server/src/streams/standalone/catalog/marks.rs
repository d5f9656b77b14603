//! Lets a command tell a running server that it has changed a closed stream's files, by an empty file in `streams.changed/`.
//!
//! If `streams/` is a symbolic link and a command appends through the link's target, the change feed misses that until the next start.

use std::path::Path;

use proglog::embed::system::entry_path;
use proglog_engine::home::STREAMS;

use super::{CatalogLoader, FILE, Inventory, Stage};
use crate::{
    EngineKind, Home, lock,
    metadata::config::Config,
    storage::home::disk::{Disk, FileSystem},
};

const DIRECTORY: &str = "streams.changed";

/// Marks the log in `directory` as changed, if it is a stream of a server with a catalog. Call this while holding the log's
/// lock, or afterwards.
pub fn mark_changed(directory: &Path) {
    let disk = FileSystem(EngineKind::Native);
    // The real path does not lead to the server if `streams` or the stream is a symbolic link.
    let paths = [directory.canonicalize(), std::path::absolute(directory)];
    let place = paths.iter().flatten().find_map(|path| {
        let server = path.parent().filter(|it| it.ends_with(STREAMS))?.parent();
        server
            .filter(|it| it.join(FILE).exists())
            .zip(path.file_name())
    });
    if let Some((server, name)) = place {
        let marks = server.join(DIRECTORY);
        // Ignore errors: the server's next start finds the change too.
        let _ = disk
            .create_directory(&marks)
            .and_then(|()| disk.write_unsynced(&entry_path(&marks, name), &[]));
    }
}

/// Returns whether a command has changed the stream in `directory`, or is doing so.
pub(super) fn is_marked(disk: &dyn Disk, directory: &Path) -> bool {
    let place = directory.ancestors().nth(2).zip(directory.file_name());
    place.is_some_and(|(server, name)| {
        disk.identity(&entry_path(&server.join(DIRECTORY), name))
            .is_some()
    })
}

impl CatalogLoader {
    /// Compares the marked streams with the catalog, unless their commands are still running.
    pub(in crate::streams) fn compare_marked(&self) -> Option<()> {
        if self.catalog.stage() < Stage::Compared {
            return None;
        }
        let (disk, marks) = (
            self.settings.home.disk.as_ref()?,
            self.settings.home.backend.path()?.join(DIRECTORY),
        );
        for mark in disk.names(&marks).ok()? {
            let home = Home::of(self.settings.home.backend.stream(&mark));
            let name = Config::read_if_whole(&home)
                .ok()
                .flatten()
                .map(|it| it.name);
            let log = name
                .as_ref()
                .and_then(|it| self.registry.cached(it)?.awake_log().cloned());
            name.iter()
                .for_each(|it| self.catalog.revise(it, Inventory::without_removable));
            // If this server has the log open, it has seen the change.
            let name = name.filter(|_| log.as_ref().is_none_or(|it| !it.view().is_open()));
            let probing = lock(&self.settings.probing);
            let guard = name.as_ref().map(|_| disk.lock_log(home.backend.path()?));
            if guard.as_ref().is_some_and(Option::is_none)
                || disk.remove_file(&entry_path(&marks, &mark)).is_err()
            {
                continue;
            }
            drop((guard, probing));
            if let Some(name) = name {
                log.inspect(|log| log.locked(|it| it.forget_if_closed()));
                let compared = self.compare(&name, &home);
                self.registry.note_damage(&home, compared).ok();
            }
        }
        Some(())
    }
}
