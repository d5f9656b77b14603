//! The copy of a snapshot inside the server's directory, from which a restore renames the logs to their places.
//!
//! If the server's `streams` is another mount, the copy's `streams` is a symbolic link to a directory on that mount.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use proglog::embed::{
    CopyOwner,
    system::{MOVES_OPEN_FILES, current_path, entry_path, open_for_metadata, sync_data},
};
use proglog_engine::home::STREAMS;

use super::{DISK, lock_server, place};
use crate::{
    EngineKind, Error, ErrorKind, Home, Result,
    limits::reserve::Space,
    metadata::{
        lost,
        manifest::{self, Outdated, path_in},
    },
    storage::{
        directory::{PROBE, RESTORING, ServerDirectory},
        home::{
            SharedStores,
            disk::{Disk, Guard, failed},
        },
    },
    system,
    tools::{
        backup::snapshot::{DirectoryWriter, Source},
        shared_sync::{SYNCED_SINGLY_MAX, SharedSync},
    },
};

pub(crate) const DIRECTORY: &str = "streams.restoring";
/// The name of the copy of a single stream, in the copy's `streams`. No stream's directory begins with a dot.
pub(super) const SINGLE_STREAM: &str = ".restored";

/// Removes what an interrupted restore has unpacked. The caller must hold the lock of the server's directory.
pub fn remove_unpacked(server: &Path) -> Result<()> {
    for path in [server.join(DIRECTORY), server.join(STREAMS).join(RESTORING)] {
        if DISK.metadata(&path).is_some() {
            let name = path.display();
            tracing::warn!("removing {name}, which an interrupted restore has left");
            (DISK.remove(&path)).map_err(|it| failed("remove", &path, &it))?;
        }
    }
    Ok(())
}

/// Durably copies the log at `/` and these `streams` of a snapshot to `staging`.
pub(crate) fn copy_all(
    from: &Home,
    streams: &[PathBuf],
    staging: &Home,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<()> {
    let ((disk, path), _admission) = (place(staging)?, begin_copy(staging)?);
    // This writer may use the disk's reserve: a restore must work on a disk that is nearly full.
    let (from, mut writer) = (Source::on(disk, place(from)?.1), DirectoryWriter::default());
    writer.copy_log(&from, path)?;
    let outcomes = writer.copy_streams(&from, streams, path, progress)?;
    outcomes.into_iter().try_for_each(|it| it.map(drop))
}

/// Durably copies a stream to `staging`, as its [`SINGLE_STREAM`].
pub(crate) fn copy_stream(from: &Home, staging: &Home) -> Result<()> {
    let ((disk, path), _admission) = (place(staging)?, begin_copy(staging)?);
    let (source, streams) = (Source::on(disk, place(from)?.1), path.join(STREAMS));
    (disk.create_directory(&streams)).map_err(|it| failed("create", &streams, &it))?;
    let copy = streams.join(SINGLE_STREAM);
    let copied = DirectoryWriter::default().copy_stream(&source, &copy, true)?;
    (copied.map(drop)).ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{from} was removed")))
}

/// Logs can only be copied into a directory that is marked as unfinished.
fn begin_copy(staging: &Home) -> Result<Option<CopyOwner>> {
    staging.set_mark(DIRECTORY).map(|()| staging.admit())
}

/// Returns the error for a snapshot whose copy does not fit.
pub(super) fn no_room(needed: Space, free: Space, is_one_stream: bool) -> Error {
    let advice = match is_one_stream {
        true => "make room on the disk",
        false => {
            "make room, restore to another disk, or first give up the present data by deleting the destination's .store \
             and .index files and everything in its streams directory"
        }
    };
    let message = format!(
        "the snapshot does not fit beside the present data: it needs {} bytes and {} inodes, and there is room for {} \
         and {}; nothing was restored; {advice}",
        needed.bytes, needed.inodes, free.bytes, free.inodes
    );
    Error::new(ErrorKind::Io, message)
}

/// The staging directory, which is removed when this value is dropped.
pub(super) struct Staging {
    pub(super) path: PathBuf,
    /// The target of its `streams`, if that is a symbolic link.
    elsewhere: Option<PathBuf>,
    /// Syncs the file system of its streams.
    sync: Option<SharedSync>,
    /// The server's directory, if this restore has marked it as unfinished.
    marked: Option<Home>,
    _admission: Option<CopyOwner>,
    _server_lock: Guard,
}

impl Staging {
    /// Creates the server's directory too if it is missing, and locks it unless the caller has its `lock`. Marks a
    /// directory without a log as unfinished, because a writer would begin an empty log there after an interruption.
    pub(super) fn create(server: &Path, lock: Option<Guard>) -> Result<Self> {
        DISK.create_root(server)?;
        let lock = lock.map_or_else(|| lock_server(server), Ok)?;
        let anchored = proglog::storage::FsBackend::anchored(server);
        let home = Home::directory(EngineKind::Native, &anchored);
        let needs_mark = lost::has_no_store(&DISK, server) && home.mark()?.is_none();
        let mut staging = Self {
            path: anchored.join(DIRECTORY),
            elsewhere: None,
            sync: None,
            _admission: home.admit(),
            marked: needs_mark.then_some(home),
            _server_lock: lock,
        };
        if needs_mark {
            let mark = server.join(CopyOwner::MARK);
            (DISK
                .write(&mark, b"")
                .and_then(|()| DISK.sync_directory(server)))
            .map_err(|it| failed("write", &mark, &it))?;
        }
        remove_unpacked(server)?;
        let (path, streams) = (staging.path.clone(), server.join(STREAMS));
        (DISK.create_directory(&path)).map_err(|it| failed("create", &path, &it))?;
        if streams.exists() && !can_move(&path, &streams) {
            let link = |target: &Path| {
                DISK.create_directory(target)?;
                system::link_to_directory(&target.canonicalize()?, &path.join(STREAMS))
            };
            let target = staging.elsewhere.insert(streams.join(RESTORING));
            link(target).map_err(|it| failed("create", target, &it))?;
        }
        // The number of streams is not known yet.
        let streams = staging.streams_elsewhere().unwrap_or(&path);
        staging.sync = SharedSync::begin(&DISK, streams, usize::MAX);
        Ok(staging)
    }

    pub(super) fn home(&self) -> Home {
        Home::directory(EngineKind::Native, &self.path)
    }

    /// Returns the directory of its streams, if they are on another mount.
    pub(super) fn streams_elsewhere(&self) -> Option<&Path> {
        self.elsewhere.as_deref()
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
            proglog::storage::FsBackend::create_directories(to)?;
            let mut names = DISK.names(from)?;
            names.retain(|it| lost::is_copied(it) || it == manifest::FILE);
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
                Error::new(error.kind(), format!("{error}; nothing was restored"))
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

    /// Removes the files that a restored server does not have, such as the manifest, and makes the others durable.
    pub(super) fn prepare(&self, streams: &[PathBuf]) -> Result<()> {
        let shared = (self.sync.as_ref()).filter(|_| streams.len() > SYNCED_SINGLY_MAX);
        let streams = streams.iter().map(|it| (it, shared));
        for (log, sync) in streams.chain([(&self.path, None)]) {
            let prepare = || {
                for name in DISK.names(log)?.iter().filter(|it| *it != STREAMS) {
                    if !lost::is_copied(name) {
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
        shared.map_or(Ok(()), SharedSync::finish)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        for path in self.elsewhere.iter().chain([&self.path]) {
            // Ignore errors: the next restore or server removes it.
            let _ = DISK.remove(path);
        }
        // The swap has not begun if the marker is still empty. Ignore errors: the next restore removes it.
        if let Some(server) = &self.marked
            && server.mark().is_ok_and(|it| it == Some(Vec::new()))
        {
            let _ = server.remove_mark();
        }
    }
}

/// Returns `false` if the directories are on different mounts.
fn can_move(from: &Path, to: &Path) -> bool {
    let [from, to] = [from, to].map(|it| it.join(PROBE));
    fs::write(&from, "")
        .and_then(|()| fs::rename(&from, &to))
        .and_then(|()| fs::remove_file(&to))
        .is_ok()
}
