//! A store or an index as the rest of the log sees it: plain, whether or not its segment is compressed.

use std::{io, ops::Range, panic::UnwindSafe, sync::Arc};

use super::{BackendFile, PendingComparison, Tail, Views, compressed::Compressed};
use crate::format::ENTRY_BYTES;

/// The files of a compressed segment can only be read.
#[derive(Debug)]
pub(crate) enum Contents<F> {
    Plain(F),
    Store(Arc<Compressed<F>>),
    Index(Arc<Compressed<F>>),
    /// A file of this length that was removed, and then closed to free its space.
    Removed(u64),
}

// The public `Store` and `Index` ask no more of their file than these bounds. The `Arc` would ask for both at once.
// SAFETY: only a segment's own store and index share the `Arc`, and they go to another thread only together.
#[expect(unsafe_code, reason = "keeps the bounds of public types")]
unsafe impl<F: Send> Send for Contents<F> where Compressed<F>: Send {}
// SAFETY: a shared reference can neither clone nor drop the `Arc`.
#[expect(unsafe_code, reason = "keeps the bounds of public types")]
unsafe impl<F: Sync> Sync for Contents<F> where Compressed<F>: Sync {}
impl<F: UnwindSafe> UnwindSafe for Contents<F> {}

impl<F> From<F> for Contents<F> {
    fn from(file: F) -> Self {
        Self::Plain(file)
    }
}

impl<F: BackendFile> Contents<F> {
    pub(crate) fn compressed(&self) -> Option<&Compressed<F>> {
        match self {
            Self::Plain(_) | Self::Removed(_) => None,
            Self::Store(segment) | Self::Index(segment) => Some(segment),
        }
    }

    /// Returns the index of a compressed store. Keep both in one segment, and on one thread until then.
    pub(crate) fn index(&mut self) -> Option<Self> {
        match self {
            Self::Store(segment) => Some(Self::Index(Arc::clone(segment))),
            _ => None,
        }
    }

    fn plain(&self) -> io::Result<&F> {
        match self {
            Self::Plain(file) => Ok(file),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Returns the file that is read.
    fn file(&self) -> Option<&F> {
        match self {
            Self::Plain(file) => Some(file),
            _ => self.compressed().map(Compressed::file),
        }
    }
}

impl<F: BackendFile> BackendFile for Contents<F> {
    fn len(&self) -> io::Result<u64> {
        match self {
            Self::Plain(file) => file.len(),
            Self::Store(segment) => Ok(segment.plain_bytes()),
            Self::Index(segment) => Ok(segment.entries() * ENTRY_BYTES),
            Self::Removed(bytes) => Ok(*bytes),
        }
    }

    #[inline]
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        match self {
            Self::Plain(file) => file.read_at(buffer, position),
            Self::Store(segment) => segment.read_store(buffer, position),
            Self::Index(segment) => segment.read_index(buffer, position),
            Self::Removed(_) => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.plain()?.write_at(bytes, position)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.plain()?.set_len(bytes)
    }

    /// A compressed store was synced before it got its name.
    fn sync(&self) -> io::Result<()> {
        self.plain().map_or(Ok(()), F::sync)
    }

    fn sync_and_compare(&self, bytes: Range<u64>) -> io::Result<bool> {
        self.plain()?.sync_and_compare(bytes)
    }

    fn begin_sync_and_compare(&self, bytes: Range<u64>) -> Option<PendingComparison> {
        self.plain().ok()?.begin_sync_and_compare(bytes)
    }

    fn begin_sync(&self, bytes: Range<u64>) {
        self.file().inspect(|it| it.begin_sync(bytes));
    }

    fn reopen(&self) -> io::Result<Option<Self>> {
        Ok(self.plain()?.reopen()?.map(Self::Plain))
    }

    fn is_removed(&self) -> io::Result<bool> {
        self.file().map_or(Ok(true), F::is_removed)
    }

    fn is_shared(&self) -> io::Result<bool> {
        self.file().map_or(Ok(false), F::is_shared)
    }

    fn map(&self, bytes: u64) -> io::Result<Option<Views>> {
        self.plain().map_or(Ok(None), |it| it.map(bytes))
    }

    fn map_tail(&self, position: u64, bytes: usize) -> io::Result<Option<Tail>> {
        self.plain()?.map_tail(position, bytes)
    }
}
