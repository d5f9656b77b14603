//! The files of a log, which are parts of the data file.

use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
};

use proglog::storage::BackendFile;

use super::{
    Extent, Handle,
    handle::read,
    manifest::{BLOCK_BYTES, Place, capacity},
    state::State,
};

/// An open file of an [`Opfs`](super::Opfs). Can be read until it is dropped, even if the file was removed or replaced.
///
/// All files share the data file. So once a flush has failed, no file that was open at that time can be synced.
pub struct OpfsFile<H: Handle> {
    state: Rc<RefCell<State<H>>>,
    file: Rc<Stored>,
    /// The directory's count when this file was opened.
    failed_flushes: u64,
}

impl<H: Handle> std::fmt::Debug for OpfsFile<H> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpfsFile")
            .field("bytes", &self.file.bytes.get())
            .finish_non_exhaustive()
    }
}

impl<H: Handle> OpfsFile<H> {
    pub(super) fn new(
        state: &Rc<RefCell<State<H>>>,
        file: Rc<Stored>,
        failed_flushes: u64,
    ) -> Self {
        let state = Rc::clone(state);
        Self {
            state,
            file,
            failed_flushes,
        }
    }
}

impl<H: Handle> BackendFile for OpfsFile<H> {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.bytes.get())
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.file.read(&self.state.borrow().data, buffer, position)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let mut state = self.state.borrow_mut();
        state.write_manifest_if_stale()?;
        state.write(&self.file, bytes, position)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.state.borrow_mut().set_len(&self.file, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.state.borrow_mut();
        // Sync the manifest too, or a power cut could lose track of the file's newest blocks.
        state.sync()?;
        state.flush_data_since(self.failed_flushes)
    }

    fn is_removed(&self) -> io::Result<bool> {
        Ok(self.file.is_removed.get())
    }
}

/// A file of a log: its length, and its place in the data file.
#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) extents: RefCell<Vec<Extent>>,
    pub(super) bytes: Cell<u64>,
    /// The length recorded in the manifest. For a growing file it is ahead of `bytes`, so that most writes need no
    /// manifest update. The file has zeros from `bytes` up to this length.
    pub(super) saved_bytes: Cell<u64>,
    /// Whether the file was removed or replaced, and so has no name any more.
    pub(super) is_removed: Cell<bool>,
}

impl Stored {
    pub(super) fn at(place: Place) -> Rc<Self> {
        Rc::new(Self {
            extents: place.extents.into(),
            bytes: place.bytes.into(),
            saved_bytes: place.bytes.into(),
            is_removed: false.into(),
        })
    }

    /// Returns the length and extents to record in the manifest.
    pub(super) fn place(&self) -> Place {
        Place {
            bytes: self.saved_bytes.get(),
            extents: self.extents.borrow().clone(),
        }
    }

    /// Returns how many bytes fit into the file's blocks.
    pub(super) fn capacity(&self) -> u64 {
        capacity(&self.extents.borrow())
    }

    /// Translates `position` to a position in the data file. Also returns how many contiguous bytes of this file start
    /// there. Both are 0 past the capacity.
    pub(super) fn find(&self, mut position: u64) -> (u64, u64) {
        for extent in &*self.extents.borrow() {
            if position < extent.bytes() {
                let start = u64::from(extent.start) * BLOCK_BYTES;
                return (start + position, extent.bytes() - position);
            }
            position -= extent.bytes();
        }
        (0, 0)
    }

    /// Adds blocks to the end of the file.
    pub(super) fn add(&self, more: Vec<Extent>) {
        let mut extents = self.extents.borrow_mut();
        for extent in more {
            match extents.last_mut() {
                Some(last) if last.end() == extent.start => last.blocks += extent.blocks,
                _ => extents.push(extent),
            }
        }
    }

    /// Removes the blocks after the end of the file, and returns them.
    pub(super) fn take_unused(&self) -> Vec<Extent> {
        let mut extents = self.extents.borrow_mut();
        let mut unused = Vec::new();
        let mut blocks = u32::try_from(self.bytes.get().div_ceil(BLOCK_BYTES)).unwrap_or(u32::MAX);
        extents.retain_mut(|extent| {
            let used = extent.blocks.min(blocks);
            blocks -= used;
            if used < extent.blocks {
                unused.push(Extent {
                    start: extent.start + used,
                    blocks: extent.blocks - used,
                });
                extent.blocks = used;
            }
            used > 0
        });
        unused
    }

    /// Reads like [`Handle::read`].
    pub(super) fn read<H: Handle>(
        &self,
        data: &H,
        buffer: &mut [u8],
        position: u64,
    ) -> io::Result<usize> {
        let left = self.bytes.get().saturating_sub(position);
        let (at, room) = self.find(position);
        let bytes = usize::try_from(left.min(room)).unwrap_or(usize::MAX);
        let bytes = bytes.min(buffer.len());
        let buffer = &mut buffer[..bytes];
        let read = read(data, buffer, at)?;
        if read == 0 {
            // The position is past the end of the data file. Blocks that were never written read as zeros.
            buffer.fill(0);
            return Ok(bytes);
        }
        Ok(read)
    }
}
