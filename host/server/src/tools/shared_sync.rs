//! Makes many new logs durable with one sync of their file system.

use std::path::{Path, PathBuf};

use crate::{
    Result,
    storage::home::disk::{Disk, SyncAll, failed},
};

/// Up to this many streams are synced one by one. A sync of the whole file system would wait for other programs too.
pub(crate) const SYNCED_SINGLY_MAX: usize = if cfg!(test) { 1 } else { 8 };

pub(crate) struct SharedSync(PathBuf, SyncAll);

impl SharedSync {
    /// Call this before the first write below `directory`, or the sync could miss write-back errors. Returns `None` if
    /// the caller must sync each of the `streams` itself.
    pub(crate) fn begin(disk: &dyn Disk, directory: &Path, streams: usize) -> Option<Self> {
        let sync = (streams > SYNCED_SINGLY_MAX).then(|| disk.file_system(directory))??;
        Some(Self(directory.to_owned(), sync))
    }

    pub(crate) fn finish(&self) -> Result<()> {
        self.1().map_err(|error| failed("sync", &self.0, &error))
    }
}
