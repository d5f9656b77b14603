//! Keeps a copy on a server's own disk from using the space that the server needs to take appends.

use std::{collections::HashSet, fs, path::Path};

use proglog::format::{STORE_SUFFIX, base_in_name};
use proglog_engine::home::STREAMS;

use crate::{
    Error, ErrorKind, Home, Result,
    limits::reserve::{Reserve, Space},
    metadata::lost,
    storage::home::disk::Disk,
    system::{inode_of, used_bytes},
};

const BLOCK_BYTES: u64 = 4096;
/// A copy also leaves this fraction of the reserve free, for the appends that arrive while it exists.
const SLACK_DIVISOR: u64 = 8;

/// The space that a copy must leave on its disk.
pub(super) struct Room {
    reserve: Reserve,
    reserve_bytes: u64,
}

impl Room {
    /// Returns `None` unless `from` is a server's directory or a stream in one, and `to` is on that server's disk.
    pub(super) fn beside(from: &Home, to: &Home) -> Option<Self> {
        let (disk, path) = (from.disk.clone()?, from.backend.path()?);
        let path = &*proglog::storage::FsBackend::anchored(path);
        // A path such as `.` does not show that it is a stream's.
        let real = path.canonicalize().unwrap_or_default();
        let mut parents = [path, &real].into_iter().filter_map(Path::parent);
        let streams = parents.find(|it| it.ends_with(STREAMS) && !path.join(STREAMS).is_dir());
        let server = streams.and_then(Path::parent).unwrap_or(path);
        let device = |path| disk.identity(path).map(|it| it.0);
        let is_beside = device(server) == device(to.backend.path()?);
        let reserve_bytes = Reserve::stored_bytes(&Home::on_disk(disk, server.to_owned()));
        (is_beside && reserve_bytes > 0).then(|| Self {
            reserve: Reserve::new(to.clone(), reserve_bytes),
            reserve_bytes,
        })
    }

    /// Fails unless the copy can take this much more.
    pub(super) fn check(&self, wanted: Space) -> Result<()> {
        let (disk, slack) = (self.reserve.headroom(), self.reserve_bytes / SLACK_DIVISOR);
        if disk.has(Space {
            bytes: wanted.bytes + slack,
            ..wanted
        }) {
            return Ok(());
        }
        let message = format!(
            "the copy would use the server's --disk-reserve, and so stop its appends: it needs {} bytes and {} inodes, \
             and the disk has {} and {} to spare; copy to another disk, or make room",
            wanted.bytes,
            wanted.inodes,
            disk.free.bytes.saturating_sub(disk.reserve.bytes + slack),
            disk.free.inodes.saturating_sub(disk.reserve.inodes),
        );
        Err(Error::new(ErrorKind::Io, message))
    }
}

/// Returns whether files of `log` can be hard-linked into `directory`. Two mounts of one disk cannot.
pub(crate) fn can_link(disk: &dyn Disk, log: &Path, directory: &Path) -> bool {
    if !proglog::embed::system::MOVES_OPEN_FILES {
        return false;
    }
    // Leave the stores alone: a writer stops appending to one that has a second name.
    let names = disk.names(log).unwrap_or_default();
    let mut files = names.iter().filter(|it| lost::is_copied(it));
    let (file, probe) = (
        files.find(|it| base_in_name(it, STORE_SUFFIX).is_none()),
        directory.join("proglog.probe"),
    );
    let is_linked = file.is_some_and(|it| fs::hard_link(log.join(it), &probe).is_ok());
    fs::remove_file(probe).is_ok() && is_linked
}

/// Estimates the space that copies of these logs take. Leaves out their sealed stores if those `are_linked`.
pub(crate) fn space_of<'a>(
    disk: &dyn Disk,
    logs: impl IntoIterator<Item = &'a Path>,
    are_linked: bool,
) -> Space {
    let (mut bytes, mut inodes, mut seen) = (0, 0, HashSet::new());
    for log in logs {
        let names = disk.names(log).unwrap_or_default();
        let is_sealed = lost::is_sealed_store(&names);
        let files = names.iter().filter(|it| lost::is_copied(it));
        let files = files.map(|it| (log.join(it), is_sealed(it)));
        for (path, is_sealed) in files.chain([(log.to_owned(), false)]) {
            let Some(file) = disk.metadata(&path) else {
                continue;
            };
            let shared = inode_of(&file).filter(|it| it.1 > 1 && file.is_file());
            let is_first_name = shared.is_none_or(|(inode, _)| seen.insert(inode));
            if is_first_name && !(are_linked && is_sealed) {
                // An open log's index has a hole at its end.
                bytes += used_bytes(&file).next_multiple_of(BLOCK_BYTES);
                inodes += 1;
            }
        }
    }
    Space { bytes, inodes }
}
