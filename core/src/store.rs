//! The store: the file that holds a segment's frames.
//!
//! A store has two halves, so that reads do not wait for appends:
//!
//! * [`StoreWriter`] appends. The caller asks for [memory](StoreWriter::spare), encodes frames into it, and
//!   [adds](StoreWriter::fill) them. That memory is a mapped part of the file, or a buffer that [`StoreWriter::flush`]
//!   writes. Large frames are [written directly](StoreWriter::write).
//! * [`StoreFile`] is shared between threads. It syncs the file, and reads from the writer's memory, from a mapping, or
//!   with system calls.
//!
//! A segment holds the two halves separately. The public [`Store`] joins them for use without a segment.

mod file;
mod poison;
mod writer;

use std::io::ErrorKind;

use bytes::Bytes;

pub(crate) use self::{file::StoreFile, poison::Poison, writer::StoreWriter};
use crate::{
    Error, Result,
    error::{BoxedError, Damaged},
    format::{LENGTH_BYTES, RECORD_BYTES_LIMIT, frame_bytes},
    memory,
    storage::BackendFile,
};

/// The frames of one segment, one after the other. A frame is the length of the record in bytes (u64, big-endian),
/// followed by the record. The store does not interpret the records.
///
/// This is the store of the book *Distributed Services with Go*, for use on its own. [`Log`](crate::Log) and
/// [`Segment`](crate::Segment) do not call it, but share its code for buffering, writing and reading.
///
/// Appended frames wait in a buffer. [`Store::flush`] writes them to the file, and [`Store::sync`] puts them on stable
/// storage. Reads see appended frames at once. The file is never mapped into memory.
///
/// After a failed sync, reads still work, and every other call fails with [`Error::Poisoned`].
///
/// ```
/// use proglog::{Store, storage::{Access, Backend, MemoryBackend}};
/// let file = MemoryBackend::new().open("0.store", Access::Create)?;
/// let mut store = Store::new(file, "0.store")?;
/// let (bytes, position) = store.append(b"hello world")?;
/// assert_eq!((bytes, position), (19, 0));
/// assert_eq!(store.read(position)?, b"hello world".as_slice());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Store<F> {
    file: StoreFile<F>,
    writer: StoreWriter,
    /// The length of the file when it was opened, or 0 once those bytes are known to be on stable storage.
    inherited_bytes: u64,
    poison: Poison,
}

impl<F> std::fmt::Debug for Store<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}

impl<F: BackendFile> Store<F> {
    /// Creates a store on an open file. The bytes in the file are its first frames. `name` appears in error messages.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the file's length cannot be read.
    pub fn new(file: F, name: impl Into<String>) -> Result<Self> {
        let mut file = StoreFile::new(file, name)?;
        file.unmap();
        file.fail_on_bad_sectors();
        let writer = StoreWriter::after(&file);
        Ok(Self {
            inherited_bytes: file.len(),
            file,
            writer,
            poison: Poison::default(),
        })
    }

    /// Appends one frame. Returns the frame's length in bytes, including the eight bytes of the length field, and its
    /// position.
    ///
    /// # Errors
    ///
    /// [`Error::TooLarge`] if the record is larger than 1 GiB. [`Error::Io`] if memory or disk space runs out, or if
    /// writing fails. The frame is then not appended.
    pub fn append(&mut self, record: &[u8]) -> Result<(u64, u64)> {
        self.poison.check()?;
        if record.len() as u64 > RECORD_BYTES_LIMIT {
            return Err(Error::TooLarge {
                what: "a record",
                bytes: record.len() as u64,
                bytes_max: RECORD_BYTES_LIMIT,
                advice: "; split it",
            });
        }
        let position = self.len();
        let bytes = LENGTH_BYTES + record.len();
        let length = (record.len() as u64).to_be_bytes();
        if let Some(spare) = self.writer.spare(&self.file, bytes, false)? {
            let (head, rest) = spare.split_at_mut(LENGTH_BYTES);
            head.copy_from_slice(&length);
            rest[..record.len()].copy_from_slice(record);
            self.writer.fill(&self.file, bytes);
        } else {
            let mut frame = Vec::new();
            memory::reserve(&mut frame, bytes)?;
            frame.extend_from_slice(&length);
            frame.extend_from_slice(record);
            self.flush()?;
            if let Err(e) = self.writer.write(&self.file, &frame) {
                // Remove the part that was written, or the next opening would take it for a frame.
                let _ = self.poison.if_failed(self.file.trim());
                return Err(e.into());
            }
        }
        Ok((bytes as u64, position))
    }

    /// Reads the record whose frame starts at `position`. The length field is not part of the result.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if no frame that fits into the store starts at `position`. [`Error::Io`] if reading
    /// fails.
    pub fn read(&self, position: u64) -> Result<Bytes> {
        let mut length = [0; LENGTH_BYTES];
        let room = self.len().saturating_sub(position);
        let read = self.read_at(&mut length, position)?;
        let bytes = frame_bytes(&length[..read], room).ok_or_else(|| {
            Error::InvalidArgument(format!(
                "{} has no frame at position {position}: {}",
                self.file.name(),
                Damaged::Length
            ))
        })?;
        let frame = self.file.read_exact(position, bytes)?;
        Ok(frame.slice(LENGTH_BYTES..))
    }

    /// Reads bytes from `position` on into `buffer` and returns how many bytes it read. It reads fewer bytes than
    /// `buffer` can hold only at the end of the store.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if reading fails.
    pub fn read_at(&self, buffer: &mut [u8], position: u64) -> Result<usize> {
        Ok(self.file.read_at(buffer, position)?)
    }

    /// Returns the length of all frames in bytes, including the frames in the buffer.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.file.len()
    }

    /// Returns whether the store has no frames.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Writes the buffered frames to the file. They then survive if the process is killed.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if writing fails.
    pub fn flush(&mut self) -> Result<()> {
        self.poison.check()?;
        Ok(self.writer.flush(&self.file)?)
    }

    /// Flushes the buffer and returns once all frames are on stable storage.
    ///
    /// This includes the frames that the file had when it was opened. An earlier failed sync may have left them only in
    /// the cache, so the first call compares them with the disk, or writes them again if the backend cannot compare.
    /// If they differ, the call fails each time the file is opened, because some file systems lose even bytes that are
    /// written again in place. A store cannot replace its file: copy the file yourself, and open the copy.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if writing or syncing fails. It is then unknown which frames are on stable storage.
    pub fn sync(&mut self) -> Result<()> {
        self.flush()?;
        let synced = self.file.sync().and_then(|()| self.sync_inherited());
        self.poison.if_failed(synced)
    }

    fn sync_inherited(&mut self) -> Result<(), BoxedError> {
        let bytes = std::mem::take(&mut self.inherited_bytes);
        if bytes == 0 || self.file.sync_and_compare(0..bytes)? {
            return Ok(());
        }
        match self.file.write_again(0) {
            // The file is open only for reading, so its durability is up to its writer.
            Err(e)
                if let Error::Io { source, .. } = &*e
                    && source.kind() == ErrorKind::PermissionDenied
                    && self.len() == bytes =>
            {
                Ok(())
            }
            written => written,
        }
    }

    /// Syncs and closes the store.
    ///
    /// # Errors
    ///
    /// The same errors as [`Store::sync`].
    pub fn close(mut self) -> Result<()> {
        self.sync()
    }
}
