//! A segment: one store and its index, named by the base offset.
//!
//! [`Segment`] is the writing side, and a log keeps one for its active segment. [`SegmentFiles`] holds the store's file
//! and the index. Readers share it with the writer, and need nothing else to read a sealed segment.
//!
//! * **Append.** [`Segment::batch`] assigns the offsets. [`Segment::append_frames`] encodes the records into the memory
//!   of the [`StoreWriter`], and adds their positions to the [`Index`]. [`SegmentFiles::publish`] makes them visible.
//! * **Sync.** [`Segment::flush_buffer`] writes the frames to the file. [`SegmentFiles::sync`] syncs the store, and only
//!   then writes the index entries.
//! * **Read.** [`SegmentFiles::read`] looks up the position in the index, gets the frame from the [`StoreFile`], and
//!   checks its checksum and offset.
//! * **Open.** [`Segment::recover`] opens the files. After a crash, [`recovery`] finds out which records they hold.
//!
//! A log calls these steps itself, so that threads can share a sync and read during an append. The public `open`,
//! `append`, `sync` and `read` combine the same steps for a [`standalone`] segment.

mod batch;
mod compare_ahead;
mod compress;
mod cut_copy;
mod drafts;
mod examine;
mod extend_index;
mod files;
mod kept;
mod log_end;
mod open;
mod output;
mod recovery;
mod rewrite;
mod segment_files;
mod standalone;

use std::{ops::Range, sync::Arc};

#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub(crate) use self::cut_copy::probe_space;
pub(crate) use self::{
    batch::Batch,
    compare_ahead::CompareAhead,
    compress::{Compression, decompress, mark_compressed},
    cut_copy::CutCopy,
    files::{
        is_own_index, remove_file, remove_files, remove_index, remove_store, require_unheld,
        settle_replacement, sync_directory,
    },
    kept::{keep_ranges, may_be_set_aside, remove_kept},
    open::{Opened, Place},
    recovery::GAP_ENTRIES_MAX,
    rewrite::{Extent, RecordFilter, Removed, Rewritten, create_gap_segment},
    segment_files::SegmentFiles,
};
pub(crate) use drafts::Draft;
pub use drafts::Drafts;
pub use log_end::{Extension, LogEnd};

use self::standalone::Standalone;
use crate::{
    Durability, Error, NewRecord, Offset, Options, Producer, Record, Result,
    error::BoxedError,
    file_names::index_name,
    format::{ENTRY_BYTES, FRAME_BYTES_MIN, FrameRow, frame_bytes_max},
    index::Index,
    memory,
    storage::{Backend, BackendFile, contents::Contents},
    store::{StoreFile, StoreWriter},
};

/// Records up to this size are written through mapped memory, unless they must be synced at once. For such small
/// records, a system call would cost more than the copy.
const MAPPED_RECORD_BYTES_MAX: u64 = 4 << 10;

/// A store file and its index file. A segment numbers the records that are appended to it, starting at its base offset.
///
/// A [`Log`](crate::Log) appends to its last segment through this type's private methods. Use the public ones if you
/// follow the book *Distributed Services with Go*. They write the same format, but always use system calls, and know
/// nothing of other segments or their timestamps.
///
/// After a failed sync, or an append that failed midway, reads still work. Appending, flushing, syncing and closing fail
/// with [`Error::Poisoned`], until the segment is opened again.
///
/// ```
/// use proglog::{NewRecord, Offset, Options, Segment, storage::MemoryBackend};
/// let files = MemoryBackend::new();
/// let mut segment = Segment::open(&files, Offset(16), &Options::new())?;
/// let offset = segment.append(&NewRecord::new("hello world"))?;
/// assert_eq!(offset, Offset(16));
/// assert_eq!(segment.read(offset)?.value(), b"hello world");
/// segment.close()?;
/// # Ok::<(), proglog::Error>(())
/// ```
pub struct Segment<B: Backend> {
    files: Arc<SegmentFiles<B::File>>,
    writer: StoreWriter,
    next: Offset,
    /// Latest timestamp of the log's records so far, in milliseconds since 1970. The next frame stores this time or a
    /// later one.
    timestamp_ms_min: u64,
    options: Options,
    standalone: Standalone<B::File>,
}

impl<B: Backend> std::fmt::Debug for Segment<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Segment")
            .field("base", &self.base().0)
            .field("next_offset", &self.next.0)
            .finish_non_exhaustive()
    }
}

impl<B: Backend> Segment<B> {
    /// Opens a log's last segment for appends. Creates it if it is missing, and recovers it after an unclean stop.
    ///
    /// On a [read-only](Backend::is_read_only) backend nothing is changed, and appends fail with [`Error::ReadOnly`].
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if a file cannot be opened, read or written. [`Error::Corrupt`] if the segment takes no more
    /// appends, so that they must go to the next segment. This happens if it ends in damage or in an incomplete batch,
    /// if it has only a [gap](crate::Gap) that begins before its base, or if its store has a second name (a hard link).
    pub fn open(backend: &B, base: Offset, options: &Options) -> Result<Self> {
        options.check()?;
        Self::open_standalone(backend, base, options)
    }

    fn of(
        base: Offset,
        next: Offset,
        mut store: StoreFile<B::File>,
        mut index: Index<B::File>,
        options: &Options,
        index_verified: bool,
    ) -> Self {
        store.mapped_to_max = options.prepared_store_bytes_max();
        if let Some(size) = options.chosen_segment_size {
            index.limit_to(size.index_bytes);
        }
        // An estimate: the number of entries if all frames have the smallest size. Gaps, and batches that are larger
        // than a segment, can need more.
        let entries = options.segment_bytes_max / FRAME_BYTES_MIN + 1;
        index.expect_bytes(entries.saturating_mul(ENTRY_BYTES));
        store.mark_all_final();
        let writer = StoreWriter::after(&store);
        Self {
            files: Arc::new(SegmentFiles::new(
                base,
                next,
                store,
                index,
                index_verified,
                options.verify,
            )),
            writer,
            next,
            timestamp_ms_min: 0,
            options: options.clone(),
            standalone: Standalone::default(),
        }
    }

    /// Returns a stand-in for a read-only segment whose store was removed. It has the same offsets, holds no file, and
    /// fails every read.
    pub(crate) fn without_files(&self) -> Result<Self, BoxedError> {
        let (base, next) = (self.base(), self.files.published_to());
        let contents = Contents::Removed(self.files.store_bytes());
        let store = StoreFile::new(contents, self.files.store_file())?;
        let index = Index::in_memory(index_name(base), self.options.index_bytes_max);
        Ok(Self::of(base, next, store, index, &self.options, true))
    }

    /// Returns the store and the index, which readers share with the writer.
    pub(crate) fn files(&self) -> &Arc<SegmentFiles<B::File>> {
        &self.files
    }

    /// Appends a record and returns its offset. The record waits in the buffer until [`Segment::flush`].
    ///
    /// # Errors
    ///
    /// The same errors as [`Segment::append_batch`].
    pub fn append(&mut self, record: &NewRecord<'_>) -> Result<Offset> {
        Ok(self.append_batch(std::slice::from_ref(record))?.start)
    }

    /// Appends records as one batch and returns their offsets. Either all of them are appended or none.
    ///
    /// # Errors
    ///
    /// [`Error::IndexFull`] if the index has no room. [`Error::TooLarge`] if a record is larger than the log accepts,
    /// or if the batch is larger than 1 GiB. [`Error::InvalidArgument`] if no offsets are left, or a producer's id has
    /// more than 32 bytes. In these cases nothing was appended.
    ///
    /// [`Error::Io`] if memory or disk space runs out, or if writing fails. Then append nothing more until the segment
    /// is opened again.
    pub fn append_batch(&mut self, records: &[NewRecord<'_>]) -> Result<Range<Offset>> {
        self.standalone.check_writable()?;
        let ids = records.iter().filter_map(|it| Some(it.producer?.id.len()));
        if let Some(bytes) = ids.max().filter(|&bytes| bytes > Producer::ID_BYTES_MAX) {
            let bytes_max = Producer::ID_BYTES_MAX;
            let message = format!("the producer id has {bytes} bytes; give 1 to {bytes_max}");
            return Err(Error::InvalidArgument(message));
        }
        let mut batch = self.batch(records)?;
        if self.room() < batch.records.len() as u64 {
            return Err(self.files.index.full().into());
        }
        self.continue_timestamps(&mut batch)?;
        let store_bytes = self.store_bytes();
        let offsets = match self.append_frames(&batch, Durability::Buffered, false) {
            Err(e) if self.is_unchanged_since(store_bytes) => return Err(e.into()),
            appended => self.standalone.poison.if_failed(appended)?,
        };
        self.files.publish(offsets.end);
        Ok(offsets)
    }

    /// Makes a batch of these records, with the next offsets, and checks that the log accepts it.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn batch<'a>(&self, records: &'a [NewRecord<'a>]) -> Result<Batch<'a>, BoxedError> {
        let clock = self.options.clock;
        let batch = Batch::new(records, self.next, self.timestamp_ms_min, clock);
        batch.check(&self.options)?;
        Ok(batch)
    }

    /// Appends a batch that was made for this segment. The caller must first check that there is
    /// [room](Self::has_room_for) for it. With [`Durability::Written`], the operating system has the records when this
    /// returns. With `mapped`, the records may be written through the file's mapped memory.
    ///
    /// Readers do not see the records until they are published. After an error, append again only if the segment
    /// [is unchanged](Self::is_unchanged_since).
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn append_frames(
        &mut self,
        batch: &Batch<'_>,
        durability: Durability,
        mapped: bool,
    ) -> Result<Range<Offset>, BoxedError> {
        debug_assert_eq!(batch.first, self.next);
        let Self { files, writer, .. } = self;
        let (store, index) = (&files.store, &files.index);
        let records = batch.records.len() as u64;
        let mapped = mapped
            && durability != Durability::Synced
            && batch.bytes_max <= MAPPED_RECORD_BYTES_MAX.saturating_mul(records);
        let bytes_max = |record| usize::try_from(frame_bytes_max(record)).unwrap_or(usize::MAX);
        // A batch gets its memory before the first frame is added, so that it is never refused halfway.
        let mut whole = Vec::new();
        if records > 1 {
            whole = reserve_for(batch, index)?;
        }
        let mut frames = batch.frames();
        let mut next = frames.next();
        while let Some(mut frame) = next {
            let start = writer.end();
            let Some(spare) = writer.spare(store, bytes_max(frame.record), mapped)? else {
                // Flush before adding the index entry, so that a full disk leaves the segment unchanged.
                writer.flush(store)?;
                memory::extend_to(&mut whole, bytes_max(frame.record))?;
                index.push(start)?;
                let bytes = frame.encode(&mut whole);
                writer.write(store, &whole[..bytes])?;
                next = frames.next();
                continue;
            };
            // Encode as many frames as fit into the memory, then add all of them to the store at once.
            let mut row = FrameRow::new(spare);
            loop {
                index.push(start + row.filled() as u64)?;
                row.push(&frame);
                next = frames.next();
                let Some(following) = next else { break };
                let bytes = bytes_max(following.record);
                if bytes > row.room() || StoreWriter::is_large(bytes) {
                    break;
                }
                frame = following;
            }
            let filled = row.finish();
            writer.fill(store, filled);
            if next.is_some() && cfg!(not(target_os = "unknown")) {
                writer.switch_buffer_aligned(store)?;
            }
        }
        writer.end_append(store);
        let timestamp_ms_max = frames.timestamp_ms_max;
        // With `Durability::Synced`, the thread that syncs also flushes, in one write for all waiting threads.
        if durability == Durability::Written {
            writer.flush(store)?;
        }
        self.timestamp_ms_min = timestamp_ms_max;
        self.next = batch.next();
        Ok(batch.first..self.next)
    }

    /// Does the same as [`Segment::append_frames`] for one encoded frame, which covers the offsets `self.next..end`.
    /// The caller must first check that there is [room](Self::has_room_for) for it.
    pub(crate) fn append_encoded(
        &mut self,
        frame: &[u8],
        end: Offset,
        durability: Durability,
        mapped: bool,
    ) -> Result<Range<Offset>, BoxedError> {
        let first = self.next;
        let Self { files, writer, .. } = self;
        let (store, index) = (&files.store, &files.index);
        let position = writer.end();
        for _ in 0..end.since(first) {
            index.push(position)?;
        }
        let mapped = mapped && durability != Durability::Synced;
        match writer.spare(store, frame.len(), mapped)? {
            Some(spare) => {
                spare[..frame.len()].copy_from_slice(frame);
                writer.fill(store, frame.len());
            }
            None => writer.write(store, frame)?,
        }
        writer.end_append(store);
        if durability == Durability::Written {
            writer.flush(store)?;
        }
        self.next = end;
        Ok(first..end)
    }

    /// Allocates the index's memory for `offsets` more offsets, so that a lack of it can refuse an append unchanged.
    pub(crate) fn reserve_entries(&self, offsets: u64) -> Result<(), BoxedError> {
        self.files.index.reserve(offsets)
    }

    /// Takes the writer's pending request to map part of the file in advance, as `(position, length in bytes)`.
    #[inline]
    pub(crate) fn take_map_request(&mut self) -> Option<(u64, usize)> {
        self.writer.take_map_request()
    }

    /// Reads the record at `offset`.
    ///
    /// # Errors
    ///
    /// [`Error::OffsetOutOfRange`] if the segment does not have this offset. [`Error::Gap`] if the offset was removed
    /// on purpose. [`Error::Corrupt`] if the record is damaged. [`Error::Io`] if the files cannot be read.
    pub fn read(&self, offset: Offset) -> Result<Record> {
        match self.files.read(offset) {
            Err(e) if e.is_corrupt() && !self.files.is_index_verified() => {
                self.correct_index()?;
                Ok(self.files.read(offset)?)
            }
            read => Ok(read?),
        }
    }

    /// Returns whether the segment has reached its limit of bytes or entries, so that the next record belongs in a new
    /// segment.
    #[must_use]
    pub fn is_maxed(&self) -> bool {
        self.writer.end() >= self.options.segment_bytes_max || self.files.index.is_full()
    }

    /// Returns whether a batch of this many records and bytes fits into the segment.
    #[inline]
    pub(crate) fn has_room_for(&self, records: u64, bytes: u64) -> bool {
        let bytes = self.writer.end().saturating_add(bytes);
        bytes <= self.options.segment_bytes_max && records <= self.room()
    }

    /// Marks the segment as full, so that it has no [room](Self::has_room_for) for any record.
    pub(crate) fn mark_full(&mut self) {
        self.options.segment_bytes_max = 0;
    }

    /// Returns how many more records fit into the segment. Each one needs an index entry.
    #[inline]
    fn room(&self) -> u64 {
        debug_assert_eq!(
            self.files.index.entries(),
            self.next.since(self.files.base())
        );
        self.files.index.room()
    }

    /// Hands all appended records to the operating system. They then survive if the process is killed.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if writing fails.
    pub fn flush(&mut self) -> Result<()> {
        self.standalone.poison.check()?;
        Ok(self.flush_buffer()?)
    }

    pub(crate) fn flush_buffer(&mut self) -> Result<(), BoxedError> {
        self.writer.flush(&self.files.store)
    }

    /// Returns once all appended records are on stable storage.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if writing or syncing fails.
    pub fn sync(&mut self) -> Result<()> {
        if self.standalone.is_read_only {
            return Ok(());
        }
        self.flush()?;
        match self.files.sync(self.next, false) {
            Err(e) if e.is_unchanged() => Err(e.into()),
            synced => self.standalone.poison.if_failed(synced),
        }
    }

    /// Frees the preallocated zeros after the last frame, so that other files can use their space. No more zeros are
    /// written until [`Segment::resume_preallocation`]. Returns `false` and changes nothing if there are no such zeros,
    /// or if frames are written through the file's mapped memory.
    pub(crate) fn release_preallocated(&mut self) -> Result<bool, BoxedError> {
        if self.is_mapped() || !self.files.has_prepared_space()? {
            return Ok(false);
        }
        self.flush_buffer()?;
        self.files.release_preallocated()?;
        Ok(true)
    }

    /// Returns whether frames are written through the file's mapped memory.
    pub(crate) fn is_mapped(&self) -> bool {
        self.writer.is_mapped()
    }

    /// Returns the position up to which the user has reserved space.
    #[cfg(not(target_os = "unknown"))]
    pub(crate) fn reserved_to(&self) -> u64 {
        self.writer.reserved
    }

    /// See [`StoreWriter::resume_preallocation`].
    pub(crate) fn resume_preallocation(&mut self, bytes: u64) -> Result<(), BoxedError> {
        self.writer.resume_preallocation(&self.files.store, bytes)
    }

    /// See [`StoreWriter::shrink`].
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn shrink(&mut self) -> Result<(), BoxedError> {
        self.writer.shrink(&self.files.store)
    }

    /// Writes the buffered records, and calls [`SegmentFiles::seal`].
    pub(crate) fn seal(&mut self, entries_may_wait: bool) -> Result<(), BoxedError> {
        self.flush_buffer()?;
        self.files.seal(entries_may_wait)
    }

    /// Syncs and closes the segment. It then opens without a scan.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if writing or syncing fails.
    pub fn close(mut self) -> Result<()> {
        if self.standalone.is_read_only {
            return Ok(());
        }
        self.standalone.poison.check()?;
        let sealed = self.seal(false);
        self.standalone.poison.if_failed(sealed)
    }

    /// Closes the segment and removes its files.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if a file cannot be removed.
    pub fn remove(self, backend: &B) -> Result<()> {
        let base = self.base();
        drop(self);
        Ok(remove_files(backend, [base])?)
    }

    /// Returns the segment's base offset.
    #[must_use]
    pub fn base(&self) -> Offset {
        self.files.base()
    }

    /// Returns the offset that the next record will get.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.next
    }

    /// Returns the length of all frames in the store, in bytes.
    #[must_use]
    pub fn store_bytes(&self) -> u64 {
        self.writer.end()
    }

    /// Returns the size of the frames that are not written to the file yet.
    pub(crate) fn buffered_bytes(&self) -> u64 {
        self.writer.buffered_bytes()
    }

    /// Returns whether a failed append left the store and index unchanged. `store_bytes` is the store's earlier size.
    pub(crate) fn is_unchanged_since(&self, store_bytes: u64) -> bool {
        let entries = self.files.index.entries();
        self.store_bytes() == store_bytes && entries == self.next.since(self.base())
    }

    /// Returns the latest timestamp of the log's records so far, in milliseconds since 1970.
    pub(crate) fn timestamp_ms_min(&self) -> u64 {
        self.timestamp_ms_min
    }

    /// Raises `timestamp_ms_min` to at least `timestamp_ms`.
    pub(crate) fn advance_timestamp(&mut self, timestamp_ms: u64) {
        self.timestamp_ms_min = self.timestamp_ms_min.max(timestamp_ms);
    }
}

/// Reserves the index entries of a batch. Returns the memory for encoding those of its frames that get no buffer.
fn reserve_for<F: BackendFile>(batch: &Batch<'_>, index: &Index<F>) -> Result<Vec<u8>, BoxedError> {
    index.reserve(batch.records())?;
    let mut whole = Vec::new();
    let bytes = usize::try_from(batch.frame_bytes_max).unwrap_or(usize::MAX);
    // A small frame needs it only if there is no memory for a buffer, and natively that is not worth an allocation.
    if cfg!(target_family = "wasm") || StoreWriter::is_large(bytes) {
        memory::reserve(&mut whole, bytes)?;
    }
    Ok(whole)
}
