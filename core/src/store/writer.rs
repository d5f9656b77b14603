//! Writes frames to a store: small frames through a buffer, large frames directly.

use std::ops::RangeInclusive;

use super::{StoreFile, file::TailView};
use crate::{
    Error,
    error::BoxedError,
    format::frame_bytes,
    storage::{BackendFile, Tail, prefetch},
};

/// Size of the frame buffer when writing into preallocated space. Equals `PREPARED_AT_A_TIME`, so that writes match the
/// size of the cache pages that preallocation created.
const BUFFER_BYTES: usize = 64 << 10;
/// Size of the frame buffer if the file has to grow. The kernel finds space for one large write with less work than for
/// several small ones.
const BUFFER_BYTES_MAX: usize = 256 << 10;
/// Extra capacity in a batch's buffer, for the frames that straddle the start and the end of an aligned write.
const OVERLAP_BYTES: usize = 4 << 10;
/// Frames of at least this size are written directly, without the buffer.
const LARGE_BYTES: usize = BUFFER_BYTES / 2;
/// Smallest and largest part of the file that is mapped for writing, in bytes. The first part has only `LARGE_BYTES`,
/// because many logs never fill it.
const MAPPED_BYTES: RangeInclusive<usize> = 256 << 10..=4 << 20;

/// If a sync is expected, write-back is started in chunks of this size, so that it overlaps with the encoding.
const BEGUN_BYTES: u64 = 256 << 10;
/// After this many bytes without a sync, the writer no longer expects one, and stops starting write-back early.
const UNSYNCED_BYTES_MAX: u64 = 16 << 20;

/// The writer of a store. A store has only one.
#[derive(Debug)]
pub(crate) struct StoreWriter {
    tail: Option<Tail>,
    /// Position in the store of the first byte of `tail`.
    tail_start: u64,
    /// Whether `tail` is a mapping of the file and not a heap buffer.
    mapped: bool,
    /// Whether mapping the file failed. Mapping is then not tried again.
    refused: bool,
    /// How many bytes to map next.
    mapped_bytes: usize,
    /// The next result of `take_map_request`.
    map_request: Option<(u64, usize)>,
    /// An emptied buffer, kept for reuse.
    spare: Option<Tail>,
    end: u64,
    written: u64,
    /// Position where the last complete append ends.
    appended: u64,
    /// Position up to which the file is filled with zeros or reserved for this writer.
    claimed: u64,
    /// Position up to which write-back was started ahead of a sync.
    begun: u64,
    /// Position up to which the user has reserved space.
    pub(crate) reserved: u64,
}

impl StoreWriter {
    /// Creates a writer that appends at the end of the store.
    pub(crate) fn after<F: BackendFile>(store: &StoreFile<F>) -> Self {
        let end = store.len();
        Self {
            tail: None,
            tail_start: end,
            mapped: false,
            refused: false,
            mapped_bytes: LARGE_BYTES,
            map_request: None,
            spare: None,
            end,
            written: end,
            appended: end,
            claimed: 0,
            begun: 0,
            reserved: 0,
        }
    }

    /// Returns at least `bytes` bytes of memory for a frame. The caller puts the frame there and then calls
    /// [`fill`](Self::fill). Returns `None` if the frame is [large](Self::is_large), or if there is no memory for a
    /// buffer. The frame should then be passed to [`write`](Self::write) instead.
    ///
    /// With `mapped`, the memory is a mapping of the file if possible. The frame then needs no flush.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn spare<F: BackendFile>(
        &mut self,
        store: &StoreFile<F>,
        bytes: usize,
        mapped: bool,
    ) -> Result<Option<&mut [u8]>, BoxedError> {
        if Self::is_large(bytes) {
            return Ok(None);
        }
        if self.room() < bytes || (mapped && !self.mapped && !self.refused) {
            self.switch_buffer(store, mapped)?;
            if self.room() < bytes {
                self.switch_buffer(store, false)?;
            }
            if self.room() < bytes {
                return Ok(None);
            }
        }
        Ok(self.tail.as_mut().map(Tail::spare))
    }

    /// Returns whether a frame of this size should be written directly, without the buffer.
    #[inline]
    pub(crate) fn is_large(bytes: usize) -> bool {
        bytes >= LARGE_BYTES
    }

    #[inline]
    fn room(&self) -> usize {
        let room = |tail: &Tail| tail.capacity() - tail.filled();
        self.tail.as_ref().map_or(0, room)
    }

    /// Flushes the frames and switches to a new buffer or mapping, if there is memory for one.
    #[cold]
    fn switch_buffer<F: BackendFile>(
        &mut self,
        store: &StoreFile<F>,
        mapped: bool,
    ) -> Result<(), BoxedError> {
        self.flush(store)?;
        self.start_write_back(store);
        if mapped && !self.refused {
            let is_first = self.mapped_bytes == LARGE_BYTES;
            match self.map(store) {
                Ok(Some(tail)) => {
                    // Make the next mapping overlap this one, because the writer may switch to it up to `BUFFER_BYTES`
                    // before the end.
                    let end = self.end - tail.filled() as u64 + tail.capacity() as u64;
                    let start = end.saturating_sub(BUFFER_BYTES as u64);
                    self.map_request = (!is_first).then_some((start, self.mapped_bytes));
                    self.use_tail(store, tail, true);
                    return Ok(());
                }
                // Fall back to ordinary writes for good. On a nearly full disk, they can still use the remaining space.
                Ok(None) | Err(_) => self.refused = true,
            }
        }
        // The first buffer is small, because a server has thousands of logs that never fill it.
        let is_small_enough = self.tail.is_none() || self.has_space();
        // Always use the large buffer in a browser, where each write call has a high fixed cost.
        let capacity = if is_small_enough && cfg!(not(target_os = "unknown")) {
            BUFFER_BYTES
        } else {
            BUFFER_BYTES_MAX
        };
        if let Some(tail) = self.buffer(capacity) {
            self.use_tail(store, tail, false);
        }
        Ok(())
    }

    /// Switches to another buffer in the middle of a batch, if the file has to grow. Writes only up to a multiple of
    /// the buffer's size, and moves the rest to the new buffer, because the kernel caches an aligned write in one large
    /// page.
    ///
    /// The file may then end in a partial frame. That is harmless, because it ends in a partial batch anyway.
    #[cold]
    pub(crate) fn switch_buffer_aligned<F: BackendFile>(
        &mut self,
        store: &StoreFile<F>,
    ) -> Result<(), BoxedError> {
        let boundary = self.end - self.end % BUFFER_BYTES_MAX as u64;
        if self.mapped || self.has_space() || boundary <= self.written {
            return Ok(());
        }
        let Some(mut next) = self.buffer(BUFFER_BYTES_MAX + OVERLAP_BYTES) else {
            return Ok(());
        };
        // Move whole frames, because readers need each frame entirely in the file or entirely in the buffer.
        let mut rest = self.buffered_from(self.tail_start);
        while let Some(bytes) = frame_bytes(rest, rest.len() as u64)
            && (rest.len() - bytes) as u64 >= self.end - boundary
        {
            rest = &rest[bytes..];
        }
        next.spare()[..rest.len()].copy_from_slice(rest);
        next.fill(rest.len());
        self.flush_to(store, boundary)?;
        self.start_write_back(store);
        self.use_tail(store, next, false);
        Ok(())
    }

    /// Returns whether at least `BUFFER_BYTES` are preallocated after the last frame.
    fn has_space(&self) -> bool {
        self.claimed >= self.end + BUFFER_BYTES as u64
    }

    /// Returns an empty buffer, or `None` if there is no memory for it.
    fn buffer(&mut self, capacity: usize) -> Option<Tail> {
        match self.spare.take() {
            Some(spare) if spare.capacity() == capacity => Some(spare),
            _ => {
                if self.tail.is_some() {
                    self.map_request = Some((0, 0));
                }
                Tail::heap(capacity).ok()
            }
        }
    }

    /// Starts write-back of the flushed frames, if the last sync was so recent that another one is expected.
    fn start_write_back<F: BackendFile>(&mut self, store: &StoreFile<F>) {
        let synced = store.synced();
        let bytes = self.begun.max(synced)..self.written / BEGUN_BYTES * BEGUN_BYTES;
        let is_expected = synced > 0 && bytes.end <= synced + UNSYNCED_BYTES_MAX;
        if is_expected
            && bytes.end >= bytes.start + BEGUN_BYTES / 2
            && let Ok(file) = store.file()
        {
            self.begun = bytes.end;
            file.begin_sync(bytes);
        }
    }

    /// Returns a mapping for writing at `self.end`: the one that the worker made in advance, or else a new one.
    fn map<F: BackendFile>(&mut self, store: &StoreFile<F>) -> std::io::Result<Option<Tail>> {
        if let Some(tail) = self.mapped_ahead(store) {
            return Ok(Some(tail));
        }
        let bytes = store.mappable_bytes(self.end, self.mapped_bytes);
        if bytes < LARGE_BYTES {
            return Ok(None);
        }
        self.mapped_bytes = (bytes * 2).clamp(*MAPPED_BYTES.start(), *MAPPED_BYTES.end());
        // Hold the lock while mapping. Otherwise another thread could write zeros further on and leave a hole in the
        // file before them, which mapping would not fill.
        let mut prepared = store.prepared();
        // Another thread may have mapped the memory just before the lock was taken.
        if let Some(tail) = self.mapped_ahead(store) {
            return Ok(Some(tail));
        }
        let tail = store.file()?.map_tail(self.end, bytes)?;
        let tail = tail.filter(|tail| tail.is_at(self.end));
        if let Some(tail) = &tail {
            let old_bytes = prepared.saturating_sub(self.end - tail.filled() as u64);
            tail.pages().populate_while(old_bytes, || true);
            *prepared = (self.end + bytes as u64).max(*prepared);
        }
        Ok(tail)
    }

    /// Takes the mapping that the worker made in advance, if it covers `LARGE_BYTES` from `self.end` on.
    fn mapped_ahead<F: BackendFile>(&self, store: &StoreFile<F>) -> Option<Tail> {
        let (start, mut tail) = store.take_next_tail()?;
        let before = usize::try_from(self.end.checked_sub(start)?).ok()?;
        (before >= tail.filled() && before + LARGE_BYTES <= tail.capacity()).then(|| {
            tail.begin_at(before);
            tail
        })
    }

    /// Returns the position and the number of bytes that should be mapped ahead, if any. Each request is returned once.
    /// A request for no bytes only starts the worker, which frees large buffers once the log is idle.
    #[inline]
    pub(crate) fn take_map_request(&mut self) -> Option<(u64, usize)> {
        self.map_request.take()
    }

    /// Switches to a new buffer or mapping. All frames in the old one must already be in the file.
    fn use_tail<F: BackendFile>(&mut self, store: &StoreFile<F>, tail: Tail, mapped: bool) {
        self.tail_start = self.end - tail.filled() as u64;
        self.mapped = mapped;
        store.publish_tail(Some(TailView {
            start: self.tail_start,
            views: tail.views(),
            is_mapped: mapped,
        }));
        let old = self.tail.replace(tail);
        self.spare = old.and_then(Tail::reuse).or(self.spare.take());
    }

    /// Adds the frames that the caller put at the start of the [spare](Self::spare) memory. `bytes` is their total
    /// size.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn fill<F: BackendFile>(&mut self, store: &StoreFile<F>, bytes: usize) {
        if let Some(tail) = &mut self.tail {
            tail.fill(bytes);
            self.end += bytes as u64;
            store.appended(self.end);
            if self.mapped {
                prefetch::for_writing(tail.spare(), bytes);
                self.written = self.end;
                store.wrote(self.written);
            }
        }
    }

    /// Notes that an append has added all of its frames.
    #[inline]
    pub(crate) fn end_append<F: BackendFile>(&mut self, store: &StoreFile<F>) {
        self.appended = self.end;
        self.finalize(store);
    }

    /// Allows mapped reads of the complete appends, once all their bytes are in the file. Until then a write may fail,
    /// and recovery would cut off the beginning of the batch while readers hold it.
    #[inline]
    fn finalize<F: BackendFile>(&self, store: &StoreFile<F>) {
        if self.appended <= self.written {
            store.mark_final_to(self.appended);
        }
    }

    /// Writes whole frames to the file after all earlier frames.
    pub(crate) fn write<F: BackendFile>(
        &mut self,
        store: &StoreFile<F>,
        frames: &[u8],
    ) -> Result<(), BoxedError> {
        self.flush(store)?;
        // Unpublish the tail: all its frames are in the file, and later frames go into a new tail.
        store.publish_tail(None);
        if let Some(tail) = self.tail.take().filter(|_| !self.mapped) {
            self.spare = tail.reuse();
        }
        let end = self.end + frames.len() as u64;
        self.claim(store, end);
        let written = store
            .file()
            .and_then(|file| file.write_at(frames, self.end));
        written.map_err(|e| Error::write(store.name(), e))?;
        (self.end, self.written) = (end, end);
        store.wrote(end);
        store.appended(end);
        Ok(())
    }

    pub(crate) fn buffered_bytes(&self) -> u64 {
        self.end - self.written
    }

    /// Writes the buffered frames to the file.
    #[inline]
    pub(crate) fn flush<F: BackendFile>(&mut self, store: &StoreFile<F>) -> Result<(), BoxedError> {
        if self.written == self.end {
            return Ok(());
        }
        self.flush_to(store, self.end)
    }

    #[inline]
    fn flush_to<F: BackendFile>(
        &mut self,
        store: &StoreFile<F>,
        end: u64,
    ) -> Result<(), BoxedError> {
        self.claim(store, end);
        let bytes = usize::try_from(end - self.written).unwrap_or(usize::MAX);
        let bytes = &self.buffered_from(self.written)[..bytes];
        let written = store
            .file()
            .and_then(|file| file.write_at(bytes, self.written));
        written.map_err(|e| Error::write(store.name(), e))?;
        self.written = end;
        store.wrote(end);
        self.finalize(store);
        Ok(())
    }

    /// Returns the bytes in the buffer from this position of the store on.
    #[inline]
    fn buffered_from(&self, position: u64) -> &[u8] {
        let from = usize::try_from(position - self.tail_start).unwrap_or(usize::MAX);
        self.tail
            .as_ref()
            .map_or(&[], |tail| tail.filled_from(from))
    }

    pub(crate) fn is_mapped(&self) -> bool {
        self.mapped
    }

    /// Flushes the frames, and frees the buffers, the mappings, and the zeros beyond the next `BUFFER_BYTES`, unless
    /// those are reserved.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn shrink<F: BackendFile>(
        &mut self,
        store: &StoreFile<F>,
    ) -> Result<(), BoxedError> {
        self.flush(store)?;
        store.publish_tail(None);
        *self = Self {
            refused: self.refused,
            appended: self.appended,
            reserved: self.reserved,
            ..Self::after(store)
        };
        store.cut_prepared(self.reserved.max(self.end + BUFFER_BYTES as u64))
    }

    /// Resumes preallocation after the last frame, if it was stopped. The next `bytes` bytes stay when the log is idle.
    pub(crate) fn resume_preallocation<F: BackendFile>(
        &mut self,
        store: &StoreFile<F>,
        bytes: u64,
    ) -> Result<(), BoxedError> {
        self.reserved = self.reserved.max(self.end.saturating_add(bytes));
        if store.resume_preallocation(self.end)? {
            // While preallocation was stopped, the writer's claim covered the whole file. Reset the claim.
            self.claimed = self.end;
        }
        Ok(())
    }

    /// Returns the position where the store ends.
    #[inline]
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// Reserves the file up to `end`, so that no other thread writes zeros there.
    #[inline]
    fn claim<F: BackendFile>(&mut self, store: &StoreFile<F>, end: u64) {
        if end > self.claimed {
            self.claimed = store.claim(end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{BUFFER_BYTES, BUFFER_BYTES_MAX};
    use crate::{
        Store,
        storage::{Access, Backend, MemoryBackend, Tail},
    };

    #[test]
    fn a_store_takes_a_large_buffer_only_once_it_has_filled_a_small_one() {
        let file = MemoryBackend::new()
            .open("0.store", Access::Create)
            .unwrap();
        let mut store = Store::new(file, "0.store").unwrap();
        let mut capacities = Vec::new();
        for _ in 0..100 {
            store.append(&[1; 1000]).unwrap();
            capacities.extend(store.writer.tail.as_ref().map(Tail::capacity));
        }
        capacities.dedup();
        assert_eq!(capacities, [BUFFER_BYTES, BUFFER_BYTES_MAX]);
    }
}
