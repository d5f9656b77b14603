//! A temporary snapshot inside the server's directory: an unpacked archive, or a snapshot's copy without its outdated files.
//!
//! It is checked like any snapshot. Its files are then moved to their places, so that they need room only once.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use proglog::system::{MOVES_OPEN_FILES, current_path, entry_path, open_for_metadata, sync_data};
use proglog_engine::home::STREAMS;

use super::{DISK, check_places, lock_server};
use crate::{
    EngineKind, Error, Home, Result,
    metadata::{
        lost,
        manifest::{self, Outdated, path_in},
    },
    storage::{
        directory::{PROBE, ServerDirectory},
        files::OUTBOX_FILE,
        home::{
            SharedStores,
            disk::{Disk, Guard, failed},
        },
    },
    tools::shared_sync::{SYNCED_SINGLY_MAX, SharedSync},
};

const DIRECTORY: &str = "streams.restoring";

/// Fails if a restore into a directory without logs has not ended, because a server would then start empty.
pub fn check_not_unpacking(server: &Path) -> Result<()> {
    let path = server.join(DIRECTORY);
    match path.exists() && lost::has_no_store(&DISK, server) {
        true => Err(super::refuse(format!(
            "a restore into {} has not ended; wait for it or repeat it, or remove {} to start without records",
            server.display(),
            path.display()
        ))),
        false => Ok(()),
    }
}

/// Removes what an interrupted restore has unpacked. The caller must hold the lock of the server's directory.
pub fn remove_unpacked(server: &Path) -> Result<()> {
    let path = server.join(DIRECTORY);
    DISK.metadata(&path)
        .inspect(|_| {
            tracing::warn!(
                "removing {}, which an interrupted restore has left",
                path.display()
            )
        })
        .map_or(Ok(()), |_| DISK.remove(&path))
        .map_err(|it| failed("remove", &path, &it))
}

/// Returns whether a snapshot is in the server's staging directory.
pub(super) fn contains(server: &Path, snapshot: &Path) -> bool {
    let staging = server.canonicalize().map(|it| it.join(DIRECTORY));
    staging.is_ok_and(|staging| {
        snapshot
            .canonicalize()
            .is_ok_and(|it| it.starts_with(staging))
    })
}

fn is_restored(name: &str) -> bool {
    lost::is_copied(name) || name == OUTBOX_FILE
}

fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    for name in DISK.names(from)?.iter().filter(|it| *it != STREAMS) {
        DISK.rename(&from.join(name), &to.join(name))?;
    }
    DISK.sync_directory(to)?;
    DISK.sync_directory(from)
}

/// The staging directory, which is removed when this value is dropped.
pub(super) struct Staging {
    pub(super) path: PathBuf,
    sync: Option<SharedSync>,
    _server_lock: Guard,
}

impl Staging {
    pub(super) fn create(server: &Path) -> Result<Self> {
        DISK.create_root(server)?;
        let (lock, path) = (
            lock_server(server)?,
            proglog::FsBackend::anchored(server).join(DIRECTORY),
        );
        remove_unpacked(server)?;
        (DISK.create_directory(&path)).map_err(|it| failed("create", &path, &it))?;
        let staging = Self {
            // The number of streams is not known yet.
            sync: SharedSync::begin(&DISK, &path, usize::MAX),
            path,
            _server_lock: lock,
        };
        check_places(&staging.path, server).map(|()| staging)
    }

    /// Copies what is not outdated in a snapshot, and syncs nothing. With `only`, skips the streams in other directories.
    pub(super) fn copy(
        &self,
        snapshot: &Path,
        only: Option<String>,
        outdated: &Outdated,
    ) -> Result<()> {
        let shared = SharedStores::default();
        let copy_files = |log: &str, from: &Path, to: &Path| {
            proglog::FsBackend::create_directories(to)?;
            let mut names = DISK.names(from)?;
            names.retain(|it| is_restored(it) || it == manifest::FILE);
            names.retain(|it| !outdated.contains(&path_in(log, it)));
            let is_sealed = lost::is_sealed_store(&names);
            for name in names {
                let (from, to) = (current_path(&from.join(&name)), to.join(&name));
                if !is_sealed(&name) {
                    io::copy(&mut fs::File::open(from)?, &mut fs::File::create(to)?)?;
                } else if !MOVES_OPEN_FILES || fs::hard_link(&from, &to).is_err() {
                    shared.copy(&from, &to)?;
                }
            }
            Ok(())
        };
        let copy_log = |log: &str, from: &Path, to: &Path| {
            copy_files(log, from, to).map_err(|error: io::Error| {
                let error = failed("copy", from, &error);
                let advice = "nothing was restored; delete the skipped files to restore without a temporary copy";
                Error::new(error.kind(), format!("{error}; {advice}"))
            })?;
            Ok::<_, Error>(DISK.complete_copy(from, to, false)?)
        };
        copy_log("", snapshot, &self.path)?;
        for entry in ServerDirectory(&Home::directory(EngineKind::Native, snapshot)).streams()? {
            let name = entry.directory_name();
            let [from, to] = [snapshot, &self.path].map(|it| entry_path(&it.join(STREAMS), &name));
            if only.as_ref().is_none_or(|it| *it == name) && !outdated.contains(&path_in(&name, ""))
            {
                copy_log(&name, &from, &to)?;
            }
        }
        Ok(())
    }

    /// Replaces this directory's path in an error with `name`, and then adds `hint`.
    pub(super) fn rename_in(&self, error: Error, name: &str, hint: &str) -> Error {
        let (message, path) = (error.to_string(), self.path.display().to_string());
        match message.contains(&path) {
            true => Error::new(error.kind(), message.replace(&path, name) + hint),
            false => error,
        }
    }

    /// Returns `false` if the server's `streams` is another mount.
    pub(super) fn can_move_to(&self, server: &Path) -> bool {
        let streams = server.join(STREAMS);
        let [from, to] = [&self.path, &streams].map(|it| it.join(PROBE));
        let probe = || {
            fs::write(&from, "")
                .and_then(|()| fs::rename(&from, &to))
                .and_then(|()| fs::remove_file(&to))
        };
        !streams.exists() || probe().is_ok()
    }

    /// Removes the files that a restored server does not have, such as the manifest, and makes the others durable.
    pub(super) fn prepare(&self, streams: &[PathBuf]) -> Result<()> {
        let sync = (self.sync.as_ref()).filter(|_| streams.len() > SYNCED_SINGLY_MAX);
        for log in streams.iter().chain([&self.path]) {
            let prepare = || {
                for name in DISK.names(log)?.iter().filter(|it| *it != STREAMS) {
                    if !is_restored(name) {
                        DISK.remove(&log.join(name))?;
                    } else if sync.is_none() {
                        // A store that is linked from a snapshot may be read-only.
                        let file = log.join(name);
                        sync_data(&open_for_metadata(&file)?, &file)?;
                    }
                }
                sync.map_or_else(|| DISK.sync_directory(log), |_| Ok(()))
            };
            prepare().map_err(|it| failed("write", log, &it))?;
        }
        sync.map_or(Ok(()), SharedSync::finish)
    }

    /// Durably moves the logs into a server's directory that has none.
    pub(super) fn move_to(&self, server: &Path, streams: &[PathBuf]) -> Result<()> {
        let to = server.join(STREAMS);
        let move_all = || {
            if !streams.is_empty() {
                DISK.create_directory(&to)?;
                for stream in streams {
                    let place = entry_path(&to, stream.file_name().unwrap_or_default());
                    // A directory stays if it has stray logs in it.
                    match place.exists() {
                        true => move_files(stream, &place)?,
                        false => DISK.rename(stream, &place)?,
                    }
                }
                DISK.sync_directory(&to)?;
                DISK.sync_directory(&self.path.join(STREAMS))?;
            }
            move_files(&self.path, server)
        };
        move_all().map_err(|it| failed("write to", server, &it))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // Ignore errors: the next restore or server removes it.
        let _ = DISK.remove(&self.path);
    }
}
