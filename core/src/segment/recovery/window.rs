//! Reads a store with a limited amount of memory.

use std::io;

use bytes::Bytes;

use crate::{
    Error,
    error::BoxedError,
    format::LENGTH_BYTES,
    memory,
    storage::{BackendFile, unreadable::BLOCK_BYTES, zeros},
    store::StoreFile,
};

/// The part of the store that is in memory. It moves forward with the scan. If the store is mapped, it goes up to the
/// end of the store.
pub(super) struct Window<'a, F> {
    store: &'a StoreFile<F>,
    start: u64,
    bytes: Bytes,
}

/// How many bytes are read at a time: few enough to stay in the processor's cache until they are hashed.
pub(super) const WINDOW_BYTES: usize = 64 << 10;

impl<'a, F: BackendFile> Window<'a, F> {
    pub(super) fn new(store: &'a StoreFile<F>) -> Self {
        Self {
            store,
            start: 0,
            bytes: Bytes::new(),
        }
    }

    pub(super) fn store(&self) -> &'a StoreFile<F> {
        self.store
    }

    pub(super) fn length(&self) -> u64 {
        self.store.len()
    }

    /// Returns `length` bytes from `position` on, or fewer at the end of the store. Never allocates more memory than
    /// the store has bytes.
    pub(super) fn get(&mut self, position: u64, length: usize) -> Result<&[u8], BoxedError> {
        let room = usize::try_from(self.length().saturating_sub(position)).unwrap_or(usize::MAX);
        let length = length.min(room);
        let held = position
            .checked_sub(self.start)
            .and_then(|at| usize::try_from(at).ok())
            .filter(|at| at.saturating_add(length) <= self.bytes.len());
        let at = match held {
            Some(at) => at,
            None => {
                let read = length.max(WINDOW_BYTES).min(room);
                // Free the old bytes before reading new ones.
                self.bytes = Bytes::new();
                self.bytes = self.store.read_some(position, room, read)?;
                if self.bytes.len() < length {
                    // Only the beginning is in memory.
                    self.bytes = self.store.read_exact(position, read)?;
                }
                self.start = position;
                0
            }
        };
        self.bytes.get(at..at + length).ok_or_else(|| {
            Error::io(
                "read",
                self.store.name(),
                io::ErrorKind::UnexpectedEof.into(),
            )
        })
    }

    /// Returns the byte at `position` without moving the window.
    pub(super) fn peek(&self, position: u64) -> Result<Option<u8>, BoxedError> {
        let held = position
            .checked_sub(self.start)
            .and_then(|at| usize::try_from(at).ok());
        if let Some(&byte) = held.and_then(|at| self.bytes.get(at)) {
            return Ok(Some(byte));
        }
        let mut byte = [0];
        Ok((self.store.read_at(&mut byte, position)? == 1).then_some(byte[0]))
    }

    /// Returns the bytes of the window from `position` on. If the window has too few of them, it is moved first. The
    /// result has more than eight bytes, unless the store has fewer left.
    pub(super) fn get_some(&mut self, position: u64) -> Result<&[u8], BoxedError> {
        let end = self.start + self.bytes.len() as u64;
        let held = end.saturating_sub(position.max(self.start));
        let enough = position >= self.start && held > LENGTH_BYTES as u64;
        let length = if enough {
            usize::try_from(held).unwrap_or(WINDOW_BYTES)
        } else {
            WINDOW_BYTES
        };
        self.get(position, length)
    }
}

/// Returns the position where the store's trailing zeros begin.
pub(crate) fn zeros_from<F: BackendFile>(store: &StoreFile<F>) -> Result<u64, BoxedError> {
    let mut end = store.len();
    let mut chunk = memory::zeroed(WINDOW_BYTES.min(usize::try_from(end).unwrap_or(WINDOW_BYTES)))?;
    while end > 0 {
        let start = end.saturating_sub(chunk.len() as u64);
        let part = &mut chunk[..usize::try_from(end - start).unwrap_or(WINDOW_BYTES)];
        let read = store.read_at(part, start)?;
        let tail = zeros::tail(&part[..read]);
        if tail < read {
            end = start + (read - tail) as u64;
            break;
        }
        end = start;
    }
    Ok(end)
}

/// Returns whether there are only zeros from `position` on, where a frame would begin. Bad sectors after that frame's
/// length do not count: no frame was completed there, so no later one was synced.
pub(crate) fn is_prepared_from<F: BackendFile>(
    store: &StoreFile<F>,
    mut position: u64,
) -> Result<bool, BoxedError> {
    let after_length = position.saturating_add(LENGTH_BYTES as u64);
    let room = usize::try_from(store.len().saturating_sub(position)).unwrap_or(usize::MAX);
    let mut chunk = memory::zeroed(room.min(WINDOW_BYTES))?;
    loop {
        let read = store.read_at(&mut chunk, position)?;
        if read == 0 {
            return Ok(true);
        }
        let zero_bytes = zeros::head(&chunk[..read]);
        position += zero_bytes as u64;
        if zero_bytes < read {
            if position < after_length || !store.has_unreadable(position..position + 1) {
                return Ok(false);
            }
            position = (position + 1).next_multiple_of(BLOCK_BYTES);
        }
    }
}
