//! The file of a store, shared by its readers and its writer. Readers never wait for the writer.

use std::{io, ops::Range, sync::PoisonError};

use bytes::Bytes;

use crate::{
    Damaged, Error,
    error::BoxedError,
    format::{LENGTH_BYTES, frame_bytes},
    memory,
    storage::{
        BackendFile, PendingComparison, Tail, Views,
        compressed::Compressed,
        contents::Contents,
        unreadable::{BLOCK_BYTES, read_around},
        zeros,
    },
    sync::{
        Mutex, MutexGuard, OnceLock,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
        atomic_arc::ArcSwapOption,
    },
};

/// The size of each write of zeros during preallocation. An append waits for at most one such write. The size also
/// determines how large the kernel's cache pages are: larger pages slow down small writes, and smaller pages slow down
/// large writes.
const PREPARED_AT_A_TIME: usize = 64 << 10;
/// The most that a wrong index entry can make a read allocate in vain. For a larger frame, one more call hardly matters.
const GUESSED_BYTES_MAX: usize = 128 << 10;

/// The frames of a store. Flushed frames are in the file; the newest ones may exist only in the buffer `tail`.
#[derive(Debug)]
pub(crate) struct StoreFile<F> {
    /// `None` once the store is sealed and all of it is mapped.
    file: Option<Contents<F>>,
    name: String,
    /// Length of all frames in bytes.
    end: AtomicU64,
    /// Position up to which the frames were written to the file.
    written: AtomicU64,
    /// Position of the first byte of `tail`, or `u64::MAX` if there is no tail.
    tail_start: AtomicU64,
    tail: ArcSwapOption<TailView>,
    /// The mapped file, or `None` if it cannot be mapped. It is mapped at the first read.
    views: OnceLock<Option<Views>>,
    /// Position up to which the file's bytes are final, so that readers may hold them in mapped memory. Recovery may cut
    /// off later bytes in place, even in another process.
    final_to: AtomicU64,
    /// Whether the writer is recovering the store. Until the end is known, it reads all of the file through the map.
    is_recovering: AtomicBool,
    /// No byte from this position on becomes final.
    final_to_max: AtomicU64,
    /// Length that the file is expected to reach, in bytes. The file is mapped up to this length.
    bytes_max: AtomicU64,
    /// Mapping for writes must not extend the file beyond this position.
    pub(crate) mapped_to_max: u64,
    /// Position up to which the file was filled with zeros or is reserved for the writer's frames. `u64::MAX` means
    /// that no more zeros may be written.
    prepared: Mutex<u64>,
    /// The writer's next mapping, made in advance by the worker, and the file position of its first byte.
    next_tail: Mutex<Option<(u64, Tail)>>,
    /// Whether anything was written since the last sync.
    unsynced: AtomicBool,
    /// The value of `written` when the last sync began; 0 before the first sync.
    synced: AtomicU64,
    /// Positions of unreadable bytes. Each one means that all bytes from there to the end of its 4,096-byte block are
    /// unreadable.
    unreadable: OnceLock<Mutex<Vec<u64>>>,
    /// Whether a read replaces unreadable bytes, instead of failing.
    reads_around: bool,
}

/// Memory that holds the last frames.
#[derive(Debug)]
pub(super) struct TailView {
    /// Position in the store of the first byte of `views`.
    pub(super) start: u64,
    pub(super) views: Views,
    /// Whether the memory is a part of the file.
    pub(super) is_mapped: bool,
}

impl<F: BackendFile> StoreFile<F> {
    pub(crate) fn new(
        file: impl Into<Contents<F>>,
        name: impl Into<String>,
    ) -> Result<Self, BoxedError> {
        let (file, name): (Contents<F>, String) = (file.into(), name.into());
        let length = file.len().map_err(|e| Error::io("inspect", &name, e))?;
        Ok(Self {
            file: Some(file),
            name,
            end: length.into(),
            written: length.into(),
            tail_start: u64::MAX.into(),
            tail: ArcSwapOption::empty(),
            views: OnceLock::new(),
            final_to: 0.into(),
            is_recovering: false.into(),
            final_to_max: u64::MAX.into(),
            bytes_max: length.into(),
            mapped_to_max: u64::MAX,
            prepared: Mutex::new(length),
            next_tail: Mutex::default(),
            unsynced: false.into(),
            synced: 0.into(),
            unreadable: OnceLock::new(),
            reads_around: true,
        })
    }

    pub(crate) fn compressed(&self) -> Option<&Compressed<F>> {
        self.file.as_ref()?.compressed()
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the length of all frames in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.end.load(Acquire)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Sets the length that the store is expected to reach, in bytes. This must happen before the first read.
    pub(crate) fn expect_bytes(&self, bytes: u64) {
        self.bytes_max.fetch_max(bytes, Relaxed);
    }

    /// Sets the position where the frames end. The bytes after it are not frames.
    pub(crate) fn end_at(&self, end: u64) {
        self.written.store(end, Release);
        self.end.store(end, Release);
    }

    /// Allows mapped reads of the whole file, until [`StoreFile::mark_all_final`]. Only the writer may call this,
    /// because only it can be sure that no other process truncates the file. It must drop what it has read before it changes
    /// the file.
    pub(crate) fn allow_mapping_whole_file(&self) {
        self.is_recovering.store(true, Relaxed);
    }

    /// Declares all frames final, which allows mapped reads of them.
    pub(crate) fn mark_all_final(&self) {
        self.is_recovering.store(false, Relaxed);
        self.mark_final_to(self.len().min(self.final_to_max.load(Relaxed)));
    }

    /// Makes reads from `position` on use system calls. For a store that takes no appends, before its end is known.
    pub(crate) fn map_only_to(&self, position: u64) {
        self.final_to_max.store(position, Relaxed);
    }

    /// Makes all reads of the file use system calls.
    pub(crate) fn unmap(&mut self) {
        self.views = None.into();
    }

    /// Makes a bad sector fail the read, for a caller that has no checksums.
    pub(super) fn fail_on_bad_sectors(&mut self) {
        self.reads_around = false;
    }

    /// Returns the length of the file in bytes. The file may be longer than its frames.
    pub(crate) fn file_bytes(&self) -> Result<u64, BoxedError> {
        match &self.file {
            Some(file) => file.len().map_err(|e| self.failed("inspect", e)),
            None => Ok(self.len()),
        }
    }

    /// Returns whether the file was removed or replaced since it was opened.
    pub(crate) fn is_removed(&self) -> Result<bool, BoxedError> {
        let removed = self.file.as_ref().map_or(Ok(false), Contents::is_removed);
        removed.map_err(|e| self.failed("inspect", e))
    }

    /// Fails if the file is no longer in the log's directory, for example because a backup was restored over it.
    pub(crate) fn check_in_place(&self) -> Result<(), BoxedError> {
        if self.is_removed()? {
            let what = "the file was removed or replaced while the log was open; records appended since then are not in \
                        the log";
            return Err(self.failed("sync", io::Error::other(what)));
        }
        Ok(())
    }

    /// Returns whether the file has a second name (a hard link).
    pub(crate) fn is_shared(&self) -> Result<bool, BoxedError> {
        let shared = self.file.as_ref().map_or(Ok(false), Contents::is_shared);
        shared.map_err(|e| self.failed("inspect", e))
    }

    /// Maps the file and closes it, because nothing more will be appended. The file stays open if not all of it can be
    /// mapped.
    pub(crate) fn seal(mut self) -> Self {
        let mapped = self.views().map_or(0, Views::len) as u64;
        if mapped.min(*self.final_to_max.get_mut()) >= self.len() && mapped > 0 {
            self.file = None;
        }
        self
    }

    /// Returns whether the file is closed, so that all reads use mapped memory.
    pub(crate) fn is_sealed(&self) -> bool {
        self.file.is_none()
    }

    /// See [`Store::read_at`](super::Store::read_at).
    pub(crate) fn read_at(&self, buffer: &mut [u8], position: u64) -> Result<usize, BoxedError> {
        let mut read = 0;
        while read < buffer.len() {
            let at = position.saturating_add(read as u64);
            let room = usize::try_from(self.len().saturating_sub(at)).unwrap_or(usize::MAX);
            let wanted = room.min(buffer.len() - read);
            if wanted == 0 {
                break;
            }
            let into = &mut buffer[read..read + wanted];
            read += match self.slice(at, wanted, 1) {
                Some(bytes) => {
                    into[..bytes.len()].copy_from_slice(&bytes);
                    bytes.len()
                }
                None => match self.read_file(into, at)? {
                    0 => break,
                    part => part,
                },
            };
        }
        Ok(read)
    }

    /// Reads bytes from the file. Replaces the bytes of unreadable blocks by `0xff` and remembers the positions of
    /// these blocks.
    fn read_file(&self, into: &mut [u8], position: u64) -> Result<usize, BoxedError> {
        let file = self.file().map_err(|e| self.failed("read", e))?;
        let bad = |at| {
            let known = self.unreadable.get_or_init(Mutex::default);
            let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
            if !known.contains(&at) {
                known.push(at);
            }
        };
        let read = match self.reads_around {
            true => read_around(file, into, position, bad),
            false => file.read_at(into, position),
        };
        read.map_err(|e| self.failed("read", e))
    }

    /// Returns whether any byte in this range is known to be unreadable. Ask this after reading a frame without a
    /// checksum, because nothing else shows that some of its bytes were replaced.
    pub(crate) fn has_unreadable(&self, bytes: Range<u64>) -> bool {
        if let Some(compressed) = self.compressed() {
            return compressed.damage_in(bytes).is_some();
        }
        self.unreadable.get().is_some_and(|known| {
            let known = known.lock().unwrap_or_else(PoisonError::into_inner);
            let mut blocks = known
                .iter()
                .map(|&at| at..at - at % BLOCK_BYTES + BLOCK_BYTES);
            blocks.any(|block| block.start < bytes.end && bytes.start < block.end)
        })
    }

    /// Returns whether the disk now delivers a block that it could not read earlier. Tries only one: the first from
    /// `position` on, or else the last.
    pub(crate) fn is_readable_again(&self, position: u64) -> bool {
        if let Some(compressed) = self.compressed() {
            return compressed.is_readable_again(position);
        }
        let Some((known, file)) = self.unreadable.get().zip(self.file.as_ref()) else {
            return false;
        };
        let known = known.lock().unwrap_or_else(PoisonError::into_inner);
        let is_later = |at: &&u64| **at / BLOCK_BYTES >= position / BLOCK_BYTES;
        let tried = known.iter().filter(is_later).min().or(known.last());
        tried.is_some_and(|&at| file.read_at(&mut [0], at).is_ok())
    }

    /// Returns why these bytes are damaged. `found` is what they seem to show, which is wrong if they were replaced.
    pub(crate) fn cause_of_damage(&self, bytes: Range<u64>, found: Damaged) -> Damaged {
        match self.compressed() {
            Some(compressed) => compressed.damage_in(bytes).unwrap_or(found),
            None if self.has_unreadable(bytes) => Damaged::Unreadable,
            None => found,
        }
    }

    /// Reads exactly `bytes` bytes from `position` on, without copying them if possible. The caller must first check
    /// that the store has that many bytes, because memory for all of them may be allocated.
    pub(crate) fn read_exact(&self, position: u64, bytes: usize) -> Result<Bytes, BoxedError> {
        match self.slice(position, bytes, bytes) {
            Some(found) if found.len() == bytes => return Ok(found),
            _ => {}
        }
        let mut buffer = memory::zeroed(bytes)?;
        if self.read_at(&mut buffer, position)? < bytes {
            return Err(self.failed("read", io::ErrorKind::UnexpectedEof.into()));
        }
        Ok(buffer.into())
    }

    /// Reads a frame that is not [in memory](Self::in_memory) with one call, if it has exactly `bytes` bytes. Returns
    /// `None` if that guess is wrong, or too large to try. The store must have that many bytes.
    #[inline]
    pub(crate) fn read_guessed_frame(
        &self,
        position: u64,
        bytes: u64,
    ) -> Result<Option<Bytes>, BoxedError> {
        let Ok(wanted @ LENGTH_BYTES..=GUESSED_BYTES_MAX) = usize::try_from(bytes) else {
            return Ok(None);
        };
        let Ok(mut frame) = memory::zeroed(wanted) else {
            return Ok(None);
        };
        let read = self.read_file(&mut frame, position)?;
        Ok((frame_bytes(&frame, read as u64) == Some(wanted)).then(|| frame.into()))
    }

    /// Reads up to `bytes_max` bytes from `position` on into `buffer`, which grows if necessary. Returns how many bytes
    /// it read.
    pub(crate) fn read_into(
        &self,
        position: u64,
        bytes_max: usize,
        buffer: &mut Vec<u8>,
    ) -> Result<usize, BoxedError> {
        let room = self.len().saturating_sub(position);
        let bytes = usize::try_from(room).unwrap_or(usize::MAX).min(bytes_max);
        memory::extend_to(buffer, bytes)?;
        self.read_at(&mut buffer[..bytes], position)
    }

    /// Reads up to `bytes` bytes from `position` on. Returns all bytes that are contiguous in memory. If none are in
    /// memory, reads at most `bytes_max` bytes from the file.
    pub(crate) fn read_some(
        &self,
        position: u64,
        bytes: usize,
        bytes_max: usize,
    ) -> Result<Bytes, BoxedError> {
        let wanted = bytes.min(bytes_max);
        match self.slice(position, bytes, bytes) {
            Some(found) if position + wanted as u64 <= self.final_to_max.load(Relaxed) => Ok(found),
            _ => self.read_exact(position, wanted),
        }
    }

    /// Returns some of the `bytes` bytes from `position` on, usually up to the end of a frame. Returns `None` if the
    /// first byte is not in memory. Uncached bytes may be fetched page by page, so use only a few.
    #[inline]
    pub(crate) fn in_memory(&self, position: u64, bytes: usize) -> Option<Bytes> {
        self.slice_of(position, bytes, 1, true)
    }

    /// Like [`StoreFile::in_memory`], but returns at least `bytes_min` bytes if that many are contiguous in memory.
    #[inline]
    fn slice(&self, position: u64, bytes: usize, bytes_min: usize) -> Option<Bytes> {
        self.slice_of(position, bytes, bytes_min, false)
    }

    #[inline]
    fn slice_of(
        &self,
        position: u64,
        bytes: usize,
        bytes_min: usize,
        is_single: bool,
    ) -> Option<Bytes> {
        let index = |position| usize::try_from(position).unwrap_or(usize::MAX);
        let slice = |views: &Views, at: usize, final_to: usize| {
            let room = final_to.checked_sub(at).filter(|&room| room > 0)?;
            views.slice(at..at + bytes.min(room), at + bytes_min.min(room), final_to)
        };
        let tail_start = self.tail_start.load(Acquire);
        if position >= tail_start
            && let Some(tail) = &*self.tail.load()
            // A newer tail may start after `position`. The file then has these bytes.
            && let Some(at) = position.checked_sub(tail.start)
        {
            let final_to = match tail.is_mapped {
                true => index(self.final_to.load(Acquire).saturating_sub(tail.start)),
                false => usize::MAX,
            };
            return slice(&tail.views, index(at), final_to);
        }
        let (views, at) = (self.views()?, index(position));
        if self.is_recovering.load(Relaxed) {
            return views.slice_uncached(at..at.saturating_add(bytes).min(index(self.len())));
        }
        let views = if is_single {
            views.for_record_at(at)
        } else {
            views
        };
        slice(views, at, index(self.final_to.load(Acquire)))
    }

    #[inline]
    fn views(&self) -> Option<&Views> {
        let made = || {
            let bytes = self.bytes_max.load(Relaxed).max(self.len());
            self.file.as_ref()?.map(bytes).ok().flatten()
        };
        self.views.get_or_init(made).as_ref()
    }

    /// Returns once all written bytes are on stable storage.
    pub(crate) fn sync(&self) -> Result<(), BoxedError> {
        self.synced.store(self.written.load(Relaxed), Relaxed);
        // Clear the flag before syncing, so that writes during the sync are caught by the next one.
        if self.unsynced.swap(false, Acquire)
            && let Err(e) = self.file().and_then(Contents::sync)
        {
            self.assume_unsynced();
            return Err(self.failed("sync", e));
        }
        Ok(())
    }

    /// Takes the outcome of a sync that someone else has made, when the file was written up to position `end`. Nothing
    /// may be written during this call.
    pub(crate) fn note_sync(&self, end: u64, outcome: io::Result<()>) -> Result<(), BoxedError> {
        outcome.map_err(|e| self.failed("sync", e))?;
        if self.written.load(Acquire) == end {
            self.unsynced.store(false, Release);
        }
        Ok(())
    }

    /// Makes the next sync write the file to the disk even if this process wrote nothing to it. Bytes that were in the
    /// file when it was opened may be only in the operating system's memory.
    pub(crate) fn assume_unsynced(&self) {
        self.unsynced.store(true, Release);
    }

    /// See [`BackendFile::sync_and_compare`].
    pub(crate) fn sync_and_compare(&self, bytes: Range<u64>) -> Result<bool, BoxedError> {
        let compared = self.file().and_then(|file| file.sync_and_compare(bytes));
        compared.map_err(|e| self.failed("sync", e))
    }

    /// See [`BackendFile::begin_sync_and_compare`].
    pub(crate) fn begin_sync_and_compare(&self, bytes: Range<u64>) -> Option<PendingComparison> {
        self.file.as_ref()?.begin_sync_and_compare(bytes)
    }

    /// Writes all bytes from `from` on again and syncs them. After a failed write-back the page cache holds bytes that
    /// the disk lacks, and later syncs succeed without writing them.
    pub(crate) fn write_again(&self, from: u64) -> Result<(), BoxedError> {
        let file = self.file().map_err(|e| self.failed("write", e))?;
        let mut chunk = memory::zeroed(PREPARED_AT_A_TIME)?;
        let mut position = from - from % BLOCK_BYTES;
        let mut after_zeros = false;
        loop {
            let mut bad = Vec::new();
            let read = read_around(file, &mut chunk, position, |at| bad.push(at));
            let chunk = &chunk[..read.map_err(|e| self.failed("read", e))?];
            if chunk.is_empty() {
                break;
            }
            // Skip prepared space. Still write the first chunk of zeros, because a record may end in zeros.
            let is_zero = zeros::all(chunk);
            if !(is_zero && after_zeros) {
                let block_bytes = if bad.is_empty() {
                    chunk.len()
                } else {
                    usize::try_from(BLOCK_BYTES).unwrap_or(usize::MAX)
                };
                for (block, at) in chunk
                    .chunks(block_bytes)
                    .zip((position..).step_by(block_bytes))
                {
                    if !bad.contains(&at) {
                        let written = file.write_at(block, at);
                        written.map_err(|e| Error::write(&self.name, e))?;
                    }
                }
            }
            after_zeros = is_zero;
            position += chunk.len() as u64;
        }
        self.assume_unsynced();
        self.sync()
    }

    /// Writes the buffered frames of a store that is being dropped.
    pub(crate) fn flush_on_drop(&self) -> Result<(), BoxedError> {
        let written = self.written.load(Acquire);
        let bytes = usize::try_from(self.len() - written).unwrap_or(usize::MAX);
        let Some(rest) = self.slice(written, bytes, bytes) else {
            return Ok(());
        };
        let wrote = self.file().and_then(|file| file.write_at(&rest, written));
        wrote.map_err(|e| self.failed("write", e))
    }

    /// Stops filling the file with zeros, because nothing more will be appended or other files need the space.
    pub(crate) fn stop_preallocation(&self) {
        *self.prepared() = u64::MAX;
        self.take_next_tail();
    }

    /// Resumes preallocation after `stop_preallocation`. `end` is the end of all frames, including unflushed ones.
    /// Returns `false` if preallocation was not stopped.
    pub(super) fn resume_preallocation(&self, end: u64) -> Result<bool, BoxedError> {
        let mut prepared = self.prepared();
        if *prepared != u64::MAX {
            return Ok(false);
        }
        *prepared = self.file_bytes()?.max(end);
        Ok(true)
    }

    /// Cuts off everything after the last frame (zeros or a torn tail) and syncs the file.
    pub(crate) fn trim(&self) -> Result<(), BoxedError> {
        let mut prepared = self.prepared();
        if self.file_bytes()? != self.len() {
            self.assume_unsynced();
            self.file()
                .and_then(|file| file.set_len(self.len()))
                .map_err(|e| self.failed("truncate", e))?;
        }
        if *prepared != u64::MAX {
            *prepared = self.len();
        }
        drop(prepared);
        self.sync()
    }

    /// Fills the file with zeros up to `end`, durably. A later sync of frames in this space is faster, because the
    /// file's length and block allocation do not change.
    ///
    /// The writer may append at the same time: its frames are never overwritten. Filling stops when `go_on` returns
    /// `false`. It also stops if there is no more space, for example on a full disk, and then returns
    /// `Ok(Some(error))`.
    pub(crate) fn prepare(
        &self,
        end: u64,
        mut go_on: impl FnMut() -> bool,
    ) -> Result<Option<io::Error>, BoxedError> {
        // Never leave exactly eight zeros in a store. They would be read as an empty record in the Go book's format.
        let end = if end == LENGTH_BYTES as u64 {
            end + 1
        } else {
            end
        };
        let shared = self.file().map_err(|e| self.failed("prepare", e))?;
        // Open the file a second time, because another thread may be syncing frames. The operating system reports a
        // failed write only once for each open file, and both threads must see the error.
        let own = match shared.reopen() {
            Ok(own) => own,
            // A truncation has removed or replaced the file in the meantime.
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Ok(Some(e)),
        };
        let file = own.as_ref().unwrap_or(shared);
        let zeros = match memory::zeroed(PREPARED_AT_A_TIME) {
            Ok(zeros) => zeros,
            Err(e) => return Ok(Some(e.into())),
        };
        let mut written = false;
        let mut short = None;
        while go_on() {
            let mut prepared = self.prepared();
            let bytes = usize::try_from(end.saturating_sub(*prepared)).unwrap_or(usize::MAX);
            let bytes = bytes.min(zeros.len());
            if bytes == 0 {
                break;
            }
            if let Err(e) = file.write_at(&zeros[..bytes], *prepared) {
                // Keep the zeros that were written. Frames can use their space.
                short = Some(e);
                break;
            }
            *prepared += bytes as u64;
            written = true;
        }
        if written {
            file.sync().map_err(|e| self.failed("sync", e))?;
        }
        Ok(short)
    }

    /// Maps the file from `start` on for the writer, which will need this memory soon.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn map_ahead(&self, start: u64, bytes: usize) {
        let mut prepared = self.prepared();
        if *prepared == u64::MAX {
            return;
        }
        // Do not map while the file is shorter than `prepared`. The writer may be writing a large frame there, and
        // mapping extends the file with zeros, which would overwrite that frame.
        if self.file_bytes().map_or(true, |length| length < *prepared) {
            return;
        }
        // Limit the mapping to about the segment's maximum size, because zeros beyond it would be wasted.
        let room = self.bytes_max.load(Relaxed).saturating_sub(start);
        let bytes = match (usize::try_from(room), self.mappable_bytes(start, bytes)) {
            (Ok(0), _) | (_, 0) => return,
            (Ok(room), bytes) => bytes.min(room.saturating_add(PREPARED_AT_A_TIME)),
            (Err(_), bytes) => bytes,
        };
        // Ignore errors. The writer will try to map the memory itself and will handle the error.
        let mapped = self.file().and_then(|file| file.map_tail(start, bytes));
        if let Ok(Some(tail)) = mapped
            && tail.is_at(start)
        {
            let (first, pages) = (start - tail.filled() as u64, tail.pages());
            let old_bytes = prepared.saturating_sub(first);
            *prepared = (start + bytes as u64).max(*prepared);
            *self.next_tail() = Some((first, tail));
            drop(prepared);
            // Prefault the pages, but stop once the writer takes the memory. A writer that is faster than this thread would
            // otherwise wait for the page faults, and lose a sixth of its speed.
            pages.populate_while(old_bytes, || self.next_tail().is_some());
        }
    }

    /// Returns how many of `bytes` bytes from `start` on may be mapped for writing.
    pub(super) fn mappable_bytes(&self, start: u64, bytes: usize) -> usize {
        let room = self.mapped_to_max.saturating_sub(start);
        usize::try_from(room).map_or(bytes, |room| room.min(bytes))
    }

    /// Returns the position up to which the file is filled with zeros or reserved for frames, or `u64::MAX` if no more
    /// zeros may be written.
    pub(crate) fn prepared_to(&self) -> u64 {
        *self.prepared()
    }

    fn next_tail(&self) -> MutexGuard<'_, Option<(u64, Tail)>> {
        self.next_tail
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn prepared(&self) -> MutexGuard<'_, u64> {
        self.prepared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn failed(&self, action: &'static str, e: io::Error) -> BoxedError {
        Error::io(action, &self.name, e)
    }
}

/// Access to the file, and the changes that `StoreWriter` makes.
impl<F: BackendFile> StoreFile<F> {
    pub(super) fn file(&self) -> io::Result<&Contents<F>> {
        // Only a sealed store has no open file, and it is never written.
        self.file
            .as_ref()
            .ok_or_else(|| io::ErrorKind::Unsupported.into())
    }

    /// Reserves the file up to `end` for frames: no zeros will be written before `end`. Returns the position up to
    /// which the file is filled with zeros or reserved.
    pub(super) fn claim(&self, end: u64) -> u64 {
        let mut prepared = self.prepared();
        *prepared = end.max(*prepared);
        *prepared
    }

    /// Frees the zeros from `end` on, and the memory that was mapped ahead. This needs no sync: after a crash, the file
    /// may end in any number of zeros.
    #[cfg(not(target_family = "wasm"))]
    pub(super) fn cut_prepared(&self, end: u64) -> Result<(), BoxedError> {
        let mut prepared = self.prepared();
        self.take_next_tail();
        if *prepared != u64::MAX && *prepared > end && self.file_bytes()? > end {
            let cut = self.file().and_then(|file| file.set_len(end));
            cut.map_err(|e| self.failed("truncate", e))?;
            *prepared = end;
        }
        Ok(())
    }

    /// Takes the memory that was mapped ahead, if any, and the position of its first byte.
    pub(super) fn take_next_tail(&self) -> Option<(u64, Tail)> {
        self.next_tail().take()
    }

    pub(super) fn synced(&self) -> u64 {
        self.synced.load(Relaxed)
    }

    pub(super) fn appended(&self, end: u64) {
        self.end.store(end, Release);
    }

    pub(super) fn mark_final_to(&self, end: u64) {
        self.final_to.store(end, Release);
    }

    pub(super) fn wrote(&self, written: u64) {
        self.unsynced.store(true, Release);
        self.written.store(written, Release);
    }

    /// Replaces the memory from which readers get the newest frames.
    pub(super) fn publish_tail(&self, tail: Option<TailView>) {
        // Store `tail` before `tail_start`. A reader that still sees the old start may then get a tail that begins
        // after its position, and falls back to the file.
        let start = tail.as_ref().map_or(u64::MAX, |tail| tail.start);
        self.tail.store(tail.map(Into::into));
        self.tail_start.store(start, Release);
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, rc::Rc};

    use super::*;
    use crate::storage::{Access, Backend, MemoryBackend, MemoryFile};

    /// A file that records which of its handles was used for each sync.
    #[derive(Debug)]
    struct Opened {
        file: MemoryFile,
        number: u32,
        synced_by: Rc<RefCell<Vec<u32>>>,
    }

    impl BackendFile for Opened {
        fn len(&self) -> io::Result<u64> {
            self.file.len()
        }

        fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
            self.file.read_at(buffer, position)
        }

        fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
            self.file.write_at(bytes, position)
        }

        fn set_len(&self, bytes: u64) -> io::Result<()> {
            self.file.set_len(bytes)
        }

        fn sync(&self) -> io::Result<()> {
            self.synced_by.borrow_mut().push(self.number);
            Ok(())
        }

        fn reopen(&self) -> io::Result<Option<Self>> {
            Ok(Some(Self {
                file: self.file.clone(),
                number: self.number + 1,
                synced_by: Rc::clone(&self.synced_by),
            }))
        }
    }

    #[test]
    fn space_is_prepared_by_another_opening_than_frames_are_synced_by() {
        let file = MemoryBackend::new()
            .open("0.store", Access::Create)
            .unwrap();
        let synced_by = Rc::default();
        let opened = Opened {
            file,
            number: 1,
            synced_by: Rc::clone(&synced_by),
        };
        let store = StoreFile::new(opened, "0.store").unwrap();
        assert!(store.prepare(1 << 20, || true).unwrap().is_none());
        store.assume_unsynced();
        store.sync().unwrap();
        assert_eq!(*synced_by.borrow(), [2, 1]);
    }
}
