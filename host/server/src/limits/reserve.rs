//! Checks the disk's free bytes and inodes against the reserve that streams may not use.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

pub(crate) use proglog_engine::home::{DiskSpace, Space};

use crate::{Home, Result, storage::home::SPARE_INODES};

/// One inode each for a stream's directory, `stream.json`, store and index.
pub(crate) const INODES_PER_STREAM: u64 = 4;
/// The file in a server's directory that has the reserve in bytes, so that a snapshot can leave it free.
pub(crate) const FILE: &str = "streams.reserve";
/// With less free than this, the disk has little more than the spare space that is kept for removals.
pub(crate) const LITTLE_SPACE: Space = Space {
    bytes: 2 << 20,
    inodes: 2 * SPARE_INODES,
};
/// Caps the inode reserve, which is otherwise 2 % of the disk's inodes.
const INODES_MAX: u64 = 10_000;

/// Returns the default of `--disk-reserve`: 5 % of the disk, which is half of what `alerts.yml` calls low, up to 1 GiB.
pub fn default_reserve_bytes(server: &Home) -> u64 {
    (server.backend.space().total.bytes / 20).min(1 << 30)
}

/// The space that streams leave free on the server's disk.
pub(crate) struct Reserve {
    server: Home,
    /// The reserve in bytes. 0 also disables the inode reserve.
    bytes: u64,
    /// The number of streams that were created in the journal and may not have files yet.
    unwritten_streams: AtomicU64,
}

/// The disk's space at one moment.
#[derive(Clone, Copy)]
pub(crate) struct Headroom {
    /// Excludes the inodes that the new streams in the journal will take.
    pub(crate) free: Space,
    pub(crate) total: Space,
    pub(crate) reserve: Space,
}

impl Reserve {
    pub(crate) fn new(server: Home, bytes: u64) -> Self {
        Self {
            server,
            bytes,
            unwritten_streams: AtomicU64::new(0),
        }
    }

    /// Returns the reserve in bytes that the last server in this directory had.
    pub(crate) fn stored_bytes(server: &Home) -> u64 {
        let content = server.backend.read(FILE).ok().flatten().unwrap_or_default();
        String::from_utf8_lossy(&content)
            .trim()
            .parse()
            .unwrap_or(0)
    }

    /// Writes [`FILE`], unless it is current.
    pub(crate) fn store(&self) -> Result<()> {
        match self.server.disk.is_some() && Self::stored_bytes(&self.server) != self.bytes {
            true => (self.server.backend).write(FILE, format!("{}\n", self.bytes).as_bytes()),
            false => Ok(()),
        }
    }

    pub(crate) fn headroom(&self) -> Headroom {
        let DiskSpace { mut free, total } = self.server.backend.space();
        let promised = INODES_PER_STREAM * self.unwritten_streams.load(SeqCst);
        free.inodes = free.inodes.saturating_sub(promised);
        let reserve = Space {
            bytes: self.bytes,
            inodes: match self.bytes {
                0 => 0,
                _ => (total.inodes / 50).min(INODES_MAX),
            },
        };
        Headroom {
            free,
            total,
            reserve,
        }
    }

    /// Returns whether the disk is too full for appends. They seldom need inodes, so may use half of the inode reserve.
    pub(crate) fn refuses_appends(&self) -> bool {
        self.bytes > 0 && {
            let Headroom { free, reserve, .. } = self.headroom();
            free.bytes < reserve.bytes || free.inodes < reserve.inodes / 2
        }
    }

    /// Counts streams that were created in the journal.
    pub(crate) fn add_unwritten(&self, streams: usize) {
        self.unwritten_streams.fetch_add(streams as u64, SeqCst);
    }

    pub(crate) fn remove_unwritten(&self, streams: usize) {
        self.unwritten_streams.fetch_sub(streams as u64, SeqCst);
    }
}

impl Headroom {
    /// Returns whether this much is free beyond the reserve.
    pub(crate) fn has(&self, wanted: Space) -> bool {
        self.free.covers(Space {
            bytes: self.reserve.bytes.saturating_add(wanted.bytes),
            inodes: self.reserve.inodes.saturating_add(wanted.inodes),
        })
    }
}
