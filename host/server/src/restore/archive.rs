//! Restores from a tar archive. It is unpacked inside the server's directory, and checked like any snapshot. Its files
//! are then moved to their places, so that they need room only once.

use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
};

use proglog_engine::home::STREAMS;

use super::{MARK, Restored, check_places, lock_server, remove_logs, restore_from, unpack::unpack};
use crate::{
    EngineKind, Error, Home, Result,
    home::{
        directory_name,
        disk::{Disk, FileSystem, SyncAll, failed},
    },
    streams::{
        copies::snapshot::{OUTBOX_FILE, SYNCED_SINGLY_MAX},
        metadata::lost,
    },
};

pub(super) const DIRECTORY: &str = "streams.restoring";
const DISK: FileSystem = FileSystem(EngineKind::Native);

/// Like [`restore_with`](super::restore_with), for an archive. That must fit beside the server's present data.
pub fn restore_archive(
    input: &mut dyn Read,
    server: &Path,
    stream: Option<&str>,
    may_be_incomplete: bool,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<Restored> {
    DISK.create_root(server)?;
    let _lock = lock_server(&DISK, server)?;
    remove_unpacked(server)?;
    let path = server.join(DIRECTORY);
    DISK.create_directory(&path)
        .map_err(|it| failed("create", &path, &it))?;
    let unpacked = Unpacked {
        sync_all: DISK.file_system(&path),
        path,
    };
    check_places(&DISK, &unpacked.path, server)?;
    // An interrupted restore has given up the old logs, and its own may take the room for this one.
    let mark = Home::directory(EngineKind::Native, server).mark()?;
    let make_room = || match stream.is_none() && mark.as_deref() == Some(MARK.as_bytes()) {
        true => remove_logs(&DISK, server),
        false => Ok(()),
    };
    unpack(
        &DISK,
        input,
        &unpacked.path,
        stream.and_then(directory_name).as_deref(),
        &make_room,
    )?;
    restore_from(
        &unpacked.path,
        Some(&unpacked),
        server,
        stream,
        may_be_incomplete,
        progress,
    )
    .map_err(|error| {
        let (message, path) = (error.to_string(), unpacked.path.display().to_string());
        match message.contains(&path) {
            true => Error::new(
                error.kind(),
                message.replace(&path, "ARCHIVE")
                    + "; ARCHIVE is what `tar -x` unpacks from the archive",
            ),
            false => error,
        }
    })
}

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

/// An unpacked archive, which is removed when this value is dropped.
pub(super) struct Unpacked {
    path: PathBuf,
    sync_all: Option<SyncAll>,
}

impl Unpacked {
    /// Returns `false` if the server's `streams` is another mount.
    pub(super) fn can_move_to(&self, server: &Path) -> bool {
        let streams = server.join(STREAMS);
        let [from, to] = [&self.path, &streams].map(|it| it.join(".probe"));
        let probe = || {
            fs::write(&from, "")
                .and_then(|()| fs::rename(&from, &to))
                .and_then(|()| fs::remove_file(&to))
        };
        !streams.exists() || probe().is_ok()
    }

    /// Removes the files that a restored server does not have, such as the manifest, and makes the others durable.
    pub(super) fn prepare(&self) -> Result<()> {
        let mut logs = self.streams()?;
        let sync_all = self
            .sync_all
            .as_ref()
            .filter(|_| logs.len() > SYNCED_SINGLY_MAX);
        logs.push(self.path.clone());
        for log in &logs {
            let prepare = || {
                for name in DISK.names(log)?.iter().filter(|it| *it != STREAMS) {
                    if !lost::is_copied(name) && name != OUTBOX_FILE {
                        DISK.remove(&log.join(name))?;
                    } else if sync_all.is_none() {
                        DISK.sync(&log.join(name))?;
                    }
                }
                sync_all.map_or_else(|| DISK.sync_directory(log), |_| Ok(()))
            };
            prepare().map_err(|it| failed("write", log, &it))?;
        }
        sync_all
            .map_or(Ok(()), |sync| sync())
            .map_err(|it| failed("sync", &self.path, &it))
    }

    /// Durably moves the logs into a server's directory that has none.
    pub(super) fn move_to(&self, server: &Path) -> Result<()> {
        let (streams, to) = (self.streams()?, server.join(STREAMS));
        let move_all = || {
            if !streams.is_empty() {
                DISK.create_directory(&to)?;
                for stream in &streams {
                    DISK.rename(
                        stream,
                        &proglog::system::entry_path(&to, stream.file_name().unwrap_or_default()),
                    )?;
                }
                DISK.sync_directory(&to)?;
                DISK.sync_directory(&self.path.join(STREAMS))?;
            }
            for name in DISK.names(&self.path)?.iter().filter(|it| *it != STREAMS) {
                DISK.rename(&self.path.join(name), &server.join(name))?;
            }
            DISK.sync_directory(server)
                .and_then(|()| DISK.sync_directory(&self.path))
        };
        move_all().map_err(|it| failed("write to", server, &it))
    }

    fn streams(&self) -> Result<Vec<PathBuf>> {
        let mut homes = Home::directory(EngineKind::Native, &self.path).streams()?;
        homes.retain(|it| !matches!(it.backend.is_discarded(), Ok(true)));
        Ok(homes
            .iter()
            .filter_map(|it| Some(it.backend.path()?.to_owned()))
            .collect())
    }
}

impl Drop for Unpacked {
    fn drop(&mut self) {
        // Ignore errors: the next restore or server removes it.
        let _ = DISK.remove(&self.path);
    }
}
