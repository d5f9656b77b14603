//! The store and the index of a segment, shared by its readers and its writer. Readers never wait for the writer.

use std::io;

use bytes::Bytes;

use super::recovery::leading_gap;
use crate::{
    Error, Gap, Offset, Record, Result, Verify,
    error::{BoxedError, Damaged},
    format::{
        Check, ENTRY_BYTES, Frames, LENGTH_BYTES, Layout, frame_bytes, has_checksum, parse_frame,
        parse_framed, parse_gap,
    },
    index::Index,
    memory,
    storage::{BackendFile, compressed::Compressed, prefetch},
    store::StoreFile,
    sync::{
        OnceLock,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Relaxed, Release, SeqCst},
        },
    },
};

/// The store and the index of a segment.
#[derive(Debug)]
pub(crate) struct SegmentFiles<F> {
    base: Offset,
    /// The offset after the last record that was published. Readers see fewer records if some were truncated.
    next: AtomicU64,
    /// The first truncated offset, or `u64::MAX`. Separate from `next`, so that a late `publish` cannot make truncated
    /// records visible again. In a read-only log, the first offset that it does not show yet.
    truncated: AtomicU64,
    pub(super) store: StoreFile<F>,
    pub(super) index: Index<F>,
    /// Whether all index entries were verified. If not, an entry may be wrong: a failed read rebuilds the index before
    /// it reports damage.
    index_verified: AtomicBool,
    verify: Verify,
    /// One bit for each record, set once the record was verified after the file was mapped.
    verified: OnceLock<Box<[AtomicU64]>>,
}

impl<F: BackendFile> SegmentFiles<F> {
    pub(super) fn new(
        base: Offset,
        next: Offset,
        store: StoreFile<F>,
        index: Index<F>,
        index_verified: bool,
        verify: Verify,
    ) -> Self {
        Self {
            base,
            next: next.0.into(),
            truncated: u64::MAX.into(),
            store,
            index,
            index_verified: index_verified.into(),
            verify,
            verified: OnceLock::new(),
        }
    }

    pub(crate) fn base(&self) -> Offset {
        self.base
    }

    /// Returns the offset after the last record that readers see.
    #[inline]
    pub(crate) fn next_offset(&self) -> Offset {
        Offset(self.next.load(Acquire).min(self.truncated.load(Acquire)))
    }

    /// Makes all records before `next` visible to readers. Returns `true` if any were not visible yet: the caller must
    /// then wake subscriptions. The wake-up protocol in `subscribers.rs` requires `SeqCst` here.
    #[inline]
    pub(crate) fn publish(&self, next: Offset) -> bool {
        self.next.fetch_max(next.0, SeqCst) < next.0
    }

    /// Hides all records from `next` on, because they were truncated.
    pub(crate) fn hide_from(&self, next: Offset) {
        self.truncated.fetch_min(next.0.max(self.base.0), Release);
    }

    /// Hides the records from `next` on, and no others. Only for a read-only segment.
    pub(crate) fn show_to(&self, next: Offset) {
        self.truncated.store(next.0.max(self.base.0), Release);
    }

    /// Returns the offset after the last published record, even if it is hidden.
    pub(crate) fn published_to(&self) -> Offset {
        Offset(self.next.load(Acquire))
    }

    /// Like [`SegmentFiles::read`], but also reads a hidden record. Returns `None` unless the offset is published.
    pub(crate) fn read_hidden(&self, offset: Offset) -> Option<Result<Record, BoxedError>> {
        let is_published = (self.base..self.published_to()).contains(&offset);
        is_published.then(|| self.record_at(offset, self.position(offset)?, None))
    }

    /// Returns the length of all frames in the store, in bytes.
    pub(crate) fn store_bytes(&self) -> u64 {
        self.store.len()
    }

    /// Returns whether the store's file has prepared space after the last frame.
    pub(crate) fn has_prepared_space(&self) -> Result<bool, BoxedError> {
        Ok(self.store.file_bytes()? > self.store.len())
    }

    /// Returns whether the store and index files are closed, so that all reads use mapped memory.
    pub(crate) fn is_mapped(&self) -> bool {
        self.store.is_sealed() && !self.index.has_file()
    }

    pub(crate) fn compressed(&self) -> Option<&Compressed<F>> {
        self.store.compressed()
    }

    /// Returns whether the plain index leaves out the entries of long gaps.
    pub(super) fn has_holes(&self) -> Result<bool, BoxedError> {
        match self.compressed() {
            Some(compressed) => Ok(compressed.table().has_holes),
            None => Ok(self.index.bytes_in_holes()? > 0),
        }
    }

    pub(crate) fn is_index_verified(&self) -> bool {
        self.index_verified.load(Relaxed)
    }

    /// Lets the index count as verified while a bad sector explains the failed reads, so that they cause no more scans.
    pub(super) fn settle_for_bad_sector(&self) {
        if self.store.has_unreadable(0..u64::MAX) && !self.store.is_readable_again(0) {
            self.index_verified.store(true, Relaxed);
        }
    }

    #[inline]
    pub(crate) fn read(&self, offset: Offset) -> Result<Record, BoxedError> {
        let next = self.next_offset();
        if offset < self.base || offset >= next {
            let lowest = self.base;
            return Err(Error::OffsetOutOfRange {
                offset,
                lowest,
                next,
            }
            .into());
        }
        match self.index.position_in_memory(offset.since(self.base)) {
            Some(position) => self.record_at(offset, position, None),
            None => self.read_by_index_file(offset),
        }
    }

    /// Reads the frame of a published record into `buffer`, and returns its size. Returns `None` unless the record is
    /// intact and small, and the index says where it ends.
    #[cfg(feature = "internals")]
    #[inline]
    pub(crate) fn try_read_into(&self, offset: Offset, buffer: &mut Vec<u8>) -> Option<usize> {
        const BYTES_MAX: usize = 16 << 10;
        let (index, n) = (&self.index, offset.since(self.base));
        let (position, end) = match index.position_in_memory(n) {
            Some(position) => (position, index.position_in_memory(n + 1)),
            None => {
                (index.cached_positions(n).ok()?).or_else(|| index.stored_positions(n).ok()?)?
            }
        };
        let bytes = usize::try_from(end?.checked_sub(position)?).ok();
        let read = (self.store).read_into(position, bytes.filter(|&it| it <= BYTES_MAX)?, buffer);
        Some(self.layout_in(&buffer[..read.ok()?], offset)?.1)
    }

    /// Reads a record whose position is not in memory.
    #[inline(never)]
    fn read_by_index_file(&self, offset: Offset) -> Result<Record, BoxedError> {
        let n = offset.since(self.base);
        let mut cached = self.index.cached_positions(n)?;
        loop {
            let (position, end) = match cached {
                Some(positions) => positions,
                None => match self.index.stored_positions(n)? {
                    Some(positions) => positions,
                    None => (self.position(offset)?, None),
                },
            };
            match self.record_at(offset, position, end) {
                // Never report damage from a cached position: another process may have corrected the entry.
                Err(e) if e.is_corrupt() && cached.is_some() => cached = None,
                found => return found,
            }
        }
    }

    /// Reads whole, valid frames, starting at the record `from`. Returns at least one record. Further records are added
    /// as long as all frames fit into `bytes_max` bytes and are valid. Gap frames before a record are included.
    pub(crate) fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames, BoxedError> {
        let chunk = self.chunk(from, bytes_max)?;
        let whole = self.whole_frames(&chunk[..chunk.len().min(bytes_max)], from);
        if whole > 0 {
            return Ok(Frames::new(chunk.slice(..whole)));
        }
        // The first frame is larger than the bytes that were read, or it is invalid. Read this record alone.
        Ok(Frames::new(self.read(from)?.into_frame()))
    }

    /// Does the same as [`SegmentFiles::read_batch`], but reads into `buffer`. Returns the size of all frames in bytes.
    pub(crate) fn read_batch_into(
        &self,
        from: Offset,
        bytes_max: usize,
        buffer: &mut Vec<u8>,
    ) -> Result<usize, BoxedError> {
        let bytes = match self.chunk_into(from, bytes_max, buffer) {
            // There may still be memory for one record.
            Err(e) if e.is_out_of_memory() => 0,
            read => read?,
        };
        let whole = self.whole_frames(&buffer[..bytes], from);
        if whole > 0 {
            return Ok(whole);
        }
        let frame = self.read(from)?.into_frame();
        buffer.clear();
        memory::extend_to(buffer, frame.len())?;
        buffer.copy_from_slice(&frame);
        Ok(frame.len())
    }

    /// Returns how many bytes at the beginning of `bytes` are whole, valid frames of consecutive records, starting at
    /// offset `from`. Gap frames may come between the records.
    fn whole_frames(&self, bytes: &[u8], from: Offset) -> usize {
        let next = self.next_offset();
        let (mut whole, mut at, mut expected) = (0, 0, from);
        while expected < next {
            if let Some((_, frame_bytes)) = self.layout_in(&bytes[at..], expected) {
                at += frame_bytes;
                expected = expected.next();
                whole = at;
            } else if let Some((gap, frame_bytes)) = self.gap_in(&bytes[at..], expected) {
                at += frame_bytes;
                expected = gap.next();
            } else {
                break;
            }
        }
        whole
    }

    /// Returns the gap and the frame's size in bytes, if `bytes` begins with a valid gap frame that contains the offset
    /// `expected`.
    #[cold]
    pub(crate) fn gap_in(&self, bytes: &[u8], expected: Offset) -> Option<(Gap, usize)> {
        let whole = frame_bytes(bytes, bytes.len() as u64)?;
        let gap = self.gap_of(&bytes[..whole], expected).ok()??;
        Some((gap, whole))
    }

    fn gap_of(&self, frame: &[u8], offset: Offset) -> Result<Option<Gap>, BoxedError> {
        let Some(gap) = parse_gap(frame).filter(|gap| gap.contains(offset)) else {
            return Ok(None);
        };
        // Load the store's length before looking up the next entry. In the other order, an append in between would make
        // the last frame seem to end too early.
        let end = self.store.len();
        // All offsets of a gap have the same position in the index, and the next offset has another one.
        let position = self.position(offset)?;
        let begins = if gap.first < self.base {
            position == 0
        } else {
            self.position(gap.first)? == position
        };
        // Use `self.next` and not `next_offset()`, because a truncation may already hide a part of the gap.
        let is_appended = gap.next().0 <= self.next.load(Acquire);
        let is_so = begins
            && is_appended
            && self.position(gap.last)? == position
            && self.ends_at(gap.last, position + frame.len() as u64, end)?;
        Ok(is_so.then_some(gap))
    }

    /// Returns the gap that the segment begins with, if this gap begins before the segment's base.
    pub(crate) fn leading_gap(&self) -> Result<Option<Gap>, BoxedError> {
        let gap = leading_gap(&self.store, self.base)?;
        if gap.is_none() && self.store.has_unreadable(0..1) {
            return Err(self.corrupt(self.base, 0, Damaged::Unreadable));
        }
        Ok(gap.map(|(gap, _)| gap))
    }

    /// Returns bytes of the store, starting at the record `from`: all that are in memory, or about `bytes_max` bytes
    /// from the file. They may end in the middle of a frame.
    pub(crate) fn chunk(&self, from: Offset, bytes_max: usize) -> Result<Bytes, BoxedError> {
        self.bytes_from(self.position(from)?, bytes_max)
    }

    /// Copies up to `bytes_max` bytes of the store into `buffer`, starting at the record `from`. Returns the byte
    /// count.
    pub(crate) fn chunk_into(
        &self,
        from: Offset,
        bytes_max: usize,
        buffer: &mut Vec<u8>,
    ) -> Result<usize, BoxedError> {
        self.store
            .read_into(self.position(from)?, bytes_max, buffer)
    }

    /// Returns bytes of the store from `position` on: all that are in memory, or up to `bytes_max` bytes from the file.
    pub(super) fn bytes_from(&self, position: u64, bytes_max: usize) -> Result<Bytes, BoxedError> {
        let room = self.store.len().saturating_sub(position);
        let room = usize::try_from(room).unwrap_or(usize::MAX);
        self.store.read_some(position, room, bytes_max)
    }

    pub(super) fn store_file(&self) -> &str {
        self.store.name()
    }

    /// Returns the layout and the size in bytes of the frame that `bytes` begins with. Returns `None` unless the frame
    /// is whole, valid and has the offset `expected`. Call [`SegmentFiles::read`] to learn the reason.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn layout_in(&self, bytes: &[u8], expected: Offset) -> Option<(Layout, usize)> {
        let whole = frame_bytes(bytes, bytes.len() as u64)?;
        let layout = self.checked(expected, &bytes[..whole]).ok()?;
        if layout.offset != expected {
            return None;
        }
        if !layout.checked {
            let position = self.position(expected).ok()?;
            if !self.is_believed(expected, position, whole as u64).ok()? {
                return None;
            }
        }
        Some((layout, whole))
    }

    /// Returns the size of the frames and the index entries, or that of their compressed form.
    pub(crate) fn file_bytes(&self) -> u64 {
        match self.compressed().map(Compressed::file_bytes) {
            Some((store, index)) => store + index,
            None => self.store_bytes() + self.index.entries() * ENTRY_BYTES,
        }
    }

    /// Returns the disk space that the frames take, and the index entries.
    pub(crate) fn disk_bytes(&self) -> Result<(u64, u64), BoxedError> {
        if let Some(compressed) = self.compressed() {
            return Ok(compressed.file_bytes());
        }
        let (store, index) = (self.store_bytes(), self.index.entries() * ENTRY_BYTES);
        // Windows and a browser's quota charge for holes. Finding them reads the index, so do that only if it is mostly gaps.
        if cfg!(any(windows, target_os = "unknown")) || index <= store {
            return Ok((store, index));
        }
        Ok((store, index.saturating_sub(self.index.bytes_in_holes()?)))
    }

    /// Returns how many bytes the store's file and the index's file have after their contents.
    pub(crate) fn unused_bytes(&self) -> Result<(u64, u64), BoxedError> {
        let index_bytes = self.index.file_bytes()?.unwrap_or(0);
        Ok((
            self.store.file_bytes()?.saturating_sub(self.store_bytes()),
            index_bytes.saturating_sub(self.index.entries() * ENTRY_BYTES),
        ))
    }

    /// Returns the position of a record according to the index.
    #[inline]
    pub(crate) fn position(&self, offset: Offset) -> Result<u64, BoxedError> {
        // Without an entry, the record is either lost or not appended yet, so use the end of the store.
        self.entry(offset)?.map_or_else(|| Ok(self.store.len()), Ok)
    }

    /// Like [`Index::positions_before`], but takes offsets instead of entry numbers.
    pub(crate) fn positions_before(
        &self,
        offset: Offset,
        lowest: Offset,
    ) -> Result<Vec<u64>, BoxedError> {
        let (end, lowest) = (offset.since(self.base), lowest.since(self.base));
        self.index.positions_before(end, lowest)
    }

    #[inline]
    fn entry(&self, offset: Offset) -> Result<Option<u64>, BoxedError> {
        let n = offset.since(self.base);
        let entry = self.index.entry(n)?;
        #[cfg(test)]
        tests::was_looked_up(offset);
        match entry {
            Some((relative, position)) if u64::from(relative) == n => Ok(Some(position)),
            Some((_, position)) => Err(self.corrupt(offset, position, Damaged::Misplaced)),
            None => Ok(None),
        }
    }

    /// Returns whether the index agrees that the frame of `offset` ends at `position`: the next record starts there or,
    /// for the last record, `position` equals the store's length `end`. With a verified index, stray bytes may follow
    /// the frame.
    fn ends_at(&self, offset: Offset, position: u64, end: u64) -> Result<bool, BoxedError> {
        let next = self.entry(offset.next())?.unwrap_or(end);
        Ok(next == position || (next > position && self.is_index_verified()))
    }

    /// Returns whether a frame without a checksum counts as a record. The next record must follow it, and it must not
    /// be the prefix of a checksummed frame whose length was shortened by a flipped bit.
    fn is_believed(&self, offset: Offset, position: u64, bytes: u64) -> Result<bool, BoxedError> {
        let (length, end) = (self.store.len(), position + bytes);
        if self.store.has_unreadable(position..end) || !self.ends_at(offset, end, length)? {
            return Ok(false);
        }
        if bytes == LENGTH_BYTES as u64 {
            // Eight zeros are an empty record only at the end of the store or before another record. Otherwise a scan
            // takes them for space that was never written.
            return Ok(end == length || self.begins_with(offset.next(), end)?);
        }
        if self.entry(offset.next())?.unwrap_or(length) == end {
            return Ok(true);
        }
        for bit in 0..30 {
            let record_bytes = (bytes - LENGTH_BYTES as u64) ^ (1 << bit);
            let whole = record_bytes + LENGTH_BYTES as u64;
            if whole <= bytes || whole > length - position {
                continue;
            }
            let Ok(whole) = usize::try_from(whole) else {
                continue;
            };
            let mut frame = Vec::from(self.store.read_exact(position, whole)?);
            frame[..LENGTH_BYTES].copy_from_slice(&record_bytes.to_be_bytes());
            if has_checksum(&frame) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether there is a valid frame at `position` whose first offset is `offset`.
    fn begins_with(&self, offset: Offset, position: u64) -> Result<bool, BoxedError> {
        let room = self.store.len().saturating_sub(position);
        let mut length = [0; LENGTH_BYTES];
        let read = self.store.read_at(&mut length, position)?;
        let Some(bytes) = frame_bytes(&length[..read], room) else {
            return Ok(false);
        };
        let frame = self.store.read_exact(position, bytes)?;
        Ok(parse_framed(&frame).is_ok_and(|framed| framed.first() == offset))
    }

    /// Returns the record at `position`. `end` is the position of the next entry, if the caller has it at hand.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn record_at(
        &self,
        offset: Offset,
        position: u64,
        end: Option<u64>,
    ) -> Result<Record, BoxedError> {
        let room = self.store.len().saturating_sub(position);
        if room == 0 {
            return Err(self.corrupt(offset, position, Damaged::Missing));
        }
        let frame = self.frame_at(offset, position, end, room)?;
        let bytes = frame.len() as u64;
        match self.checked(offset, &frame) {
            Ok(layout) if layout.offset == offset => {
                if layout.checked || self.is_believed(offset, position, bytes)? {
                    Ok(Record::of(frame, layout))
                } else {
                    Err(self.corrupt(offset, position, Damaged::Length))
                }
            }
            Ok(_) => Err(self.corrupt(offset, position, Damaged::Misplaced)),
            Err(reason) => Err(match self.gap_of(&frame, offset) {
                Ok(Some(gap)) => gap.error(offset),
                Err(e) if !e.is_corrupt() => e,
                _ => self.corrupt(offset, position, reason),
            }),
        }
    }

    /// Returns the frame at `position`. The store has `room` bytes from there on.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn frame_at(
        &self,
        offset: Offset,
        position: u64,
        end: Option<u64>,
        room: u64,
    ) -> Result<Bytes, BoxedError> {
        const PAGED_BYTES_MAX: usize = 16 << 10;
        let all = usize::try_from(room).unwrap_or(usize::MAX);
        if let Some(mut found) = self.store.in_memory(position, all) {
            match frame_bytes(&found, room) {
                // The disk reads a large frame faster if the kernel reads ahead.
                Some(bytes) if cfg!(unix) && bytes > PAGED_BYTES_MAX => {
                    return self.store.read_exact(position, bytes);
                }
                Some(bytes) if bytes <= found.len() => {
                    found.truncate(bytes);
                    prefetch::start_of(&found);
                    return Ok(found);
                }
                None if found.len() >= LENGTH_BYTES.min(all) => {
                    return Err(self.corrupt(offset, position, Damaged::Length));
                }
                _ => {}
            }
        } else if let Some(frame) = self.frame_to_next_entry(offset, position, end, room)? {
            return Ok(frame);
        }
        let mut length = [0; LENGTH_BYTES];
        let read = self.store.read_at(&mut length, position)?;
        match frame_bytes(&length[..read], room) {
            Some(bytes) => self.store.read_exact(position, bytes),
            None => Err(self.corrupt(offset, position, Damaged::Length)),
        }
    }

    /// Reads a frame from the file with one call, if it ends at the next entry's position or, failing that entry, with
    /// the store. The index gives only a hint: the frame's own length must agree.
    #[cfg_attr(not(target_family = "wasm"), inline(never))]
    fn frame_to_next_entry(
        &self,
        offset: Offset,
        position: u64,
        end: Option<u64>,
        room: u64,
    ) -> Result<Option<Bytes>, BoxedError> {
        let end = end.or_else(|| self.index.position_in_memory(offset.since(self.base) + 1));
        let bytes = end.map_or(room, |end| end.saturating_sub(position).min(room));
        self.store.read_guessed_frame(position, bytes)
    }

    /// Parses a frame. Verifies its checksum as often as the options require.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn checked(&self, offset: Offset, frame: &[u8]) -> Result<Layout, Damaged> {
        if self.verify == Verify::EveryRead {
            parse_frame(frame, Check::Checksum)
        } else {
            self.checked_once(offset, frame)
        }
    }

    fn checked_once(&self, offset: Offset, frame: &[u8]) -> Result<Layout, Damaged> {
        let n = offset.since(self.base);
        let (word, bit) = (usize::try_from(n / 64).unwrap_or(usize::MAX), 1 << (n % 64));
        let verified = self.verified.get_or_init(|| {
            let words = if self.store.is_sealed() {
                self.index.entries().div_ceil(64)
            } else {
                0
            };
            (0..words).map(|_| AtomicU64::new(0)).collect()
        });
        let Some(word) = verified.get(word) else {
            return parse_frame(frame, Check::Checksum);
        };
        if word.load(Relaxed) & bit != 0 {
            return parse_frame(frame, Check::Structure);
        }
        let layout = parse_frame(frame, Check::Checksum)?;
        if layout.checked {
            word.fetch_or(bit, Relaxed);
        }
        Ok(layout)
    }

    /// Returns the error for a record that was not found intact. If a failed read may be the cause, and the disk may
    /// do better now, the index no longer counts as verified. So the caller opens the files again.
    #[cold]
    pub(crate) fn corrupt(&self, offset: Offset, position: u64, reason: Damaged) -> BoxedError {
        let mut length = [0; LENGTH_BYTES];
        let read = self.store.read_at(&mut length, position).unwrap_or(0);
        let room = self.store.len().saturating_sub(position);
        let bytes = frame_bytes(&length[..read], room).unwrap_or(LENGTH_BYTES);
        // Saturate, because a damaged index can hold any position.
        let end = position.saturating_add(bytes as u64);
        let reason = match self.index.was_unreadable() {
            true => Damaged::Unreadable,
            false => self.store.cause_of_damage(position..end, reason),
        };
        if self.index.was_unreadable() || self.store.is_readable_again(position) {
            self.index_verified.store(false, Relaxed);
        }
        BoxedError::from(Error::Corrupt {
            segment: self.base,
            offset,
            position,
            reason,
        })
    }

    /// Fails if the store is no longer in the log's directory.
    pub(crate) fn check_in_place(&self) -> Result<(), BoxedError> {
        self.store.check_in_place()
    }

    /// Returns once all flushed records are on stable storage, and the entries of all records before `next` are in the
    /// index file. The index itself is synced only the first time, because it can be rebuilt. With `entries_may_wait`, a
    /// full disk leaves entries in memory. Fails if the store was removed or replaced.
    pub(crate) fn sync(&self, next: Offset, entries_may_wait: bool) -> Result<(), BoxedError> {
        // Sync the store before writing the index: the index may only have entries of records that are on stable
        // storage.
        self.sync_store()?;
        self.index_synced(next, entries_may_wait)
    }

    /// The first half of [`SegmentFiles::sync`].
    pub(crate) fn sync_store(&self) -> Result<(), BoxedError> {
        self.store.sync()
    }

    /// See [`StoreFile::note_sync`].
    pub(crate) fn note_store_sync(
        &self,
        end: u64,
        outcome: io::Result<()>,
    ) -> Result<(), BoxedError> {
        self.store.note_sync(end, outcome)
    }

    /// The second half of [`SegmentFiles::sync`].
    pub(crate) fn index_synced(
        &self,
        next: Offset,
        entries_may_wait: bool,
    ) -> Result<(), BoxedError> {
        self.store.check_in_place()?;
        let end = next.since(self.base);
        if entries_may_wait {
            self.index.flush_best_effort(end)?;
        } else {
            self.index.flush_to(end)?;
        }
        self.index.sync_first_entries()
    }

    /// Syncs the segment and cuts off everything after its last frame and its last entry. The segment then opens
    /// without a scan. With `entries_may_wait`, a full disk leaves entries in memory, and the next open has to scan.
    /// Fails if the store was removed or replaced.
    pub(crate) fn seal(&self, entries_may_wait: bool) -> Result<(), BoxedError> {
        self.release_preallocated()?;
        self.store.check_in_place()?;
        self.index.trim(entries_may_wait)
    }

    /// Adds and publishes the records that a refresh found. They end at offset `next` and position `end`.
    pub(super) fn extend(&self, entries: &[u8], next: Offset, end: u64) -> Result<(), BoxedError> {
        // Mark the index as unverified, so that a failed read rebuilds it: the writer may have replaced these records
        // since the scan.
        self.index_verified.fetch_and(entries.is_empty(), Relaxed);
        self.index.extend(entries)?;
        self.store.end_at(end);
        self.store.mark_all_final();
        self.publish(next);
        Ok(())
    }

    /// See [`StoreFile::stop_preallocation`].
    pub(crate) fn stop_preallocation(&self) {
        self.store.stop_preallocation();
    }

    /// Cuts off prepared space and stops preparing more.
    pub(super) fn release_preallocated(&self) -> Result<(), BoxedError> {
        self.store.stop_preallocation();
        self.store.trim()
    }

    /// See [`StoreFile::prepare`].
    pub(crate) fn prepare(
        &self,
        end: u64,
        go_on: impl FnMut() -> bool,
    ) -> Result<Option<io::Error>, BoxedError> {
        self.store.prepare(end, go_on)
    }

    /// See [`StoreFile::prepared_to`].
    pub(crate) fn prepared_to(&self) -> u64 {
        self.store.prepared_to()
    }

    /// See [`StoreFile::map_ahead`].
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn map_ahead(&self, start: u64, bytes: usize) {
        self.store.map_ahead(start, bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, rc::Rc, sync::Arc};

    use crate::{
        Durability, Gap, GapCause, NewRecord, Offset, Options, Segment, storage::MemoryBackend,
    };

    type Meanwhile = (Offset, Box<dyn FnOnce()>);

    thread_local! {
        /// A hook that runs right after an offset's index entry is looked up, to simulate a concurrent thread.
        static MEANWHILE: RefCell<Option<Meanwhile>> = const { RefCell::new(None) };
    }

    pub(super) fn was_looked_up(offset: Offset) {
        let meanwhile = MEANWHILE.take();
        match meanwhile {
            Some((of, append)) if of == offset => append(),
            other => MEANWHILE.set(other),
        }
    }

    /// The end of the store must be read before the next entry is looked up, because an append may come in between.
    #[test]
    fn what_is_appended_meanwhile_does_not_make_the_last_frame_another() {
        // The record `a` has no checksum, so it counts only if it ends where the store ends. The same is true of the
        // gap that is appended below. The index is not verified, because the segment was closed cleanly.
        let files = MemoryBackend::new();
        files.insert("0.store", b"\0\0\0\0\0\0\0\x03\x0a\x01a");
        files.insert("0.index", [0; 12]);
        let segment = Segment::open(&files, Offset(0), &Options::new()).unwrap();
        let segment = Rc::new(RefCell::new(segment));
        let files = Arc::clone(segment.borrow().files());
        for last in [Offset(0), Offset(3)] {
            assert_eq!(files.next_offset(), last.next());
            let appending = Rc::clone(&segment);
            let append = move || {
                let record = NewRecord::new("meanwhile");
                appending.borrow_mut().append(&record).unwrap();
            };
            MEANWHILE.set(Some((last.next(), Box::new(append))));
            let found = files.read(last);
            assert!(MEANWHILE.take().is_none(), "nothing was appended");
            match last {
                Offset(0) => assert_eq!(found.unwrap().value(), b"a"),
                _ => {
                    let is_gap = found.as_ref().is_err_and(|e| e.gap().is_some());
                    assert!(is_gap, "{found:?}");
                }
            }
            let gap = Gap::new(files.next_offset(), last.plus(4), GapCause::Skipped);
            let appended = segment.borrow_mut().append_encoded(
                &gap.to_frame(),
                gap.next(),
                Durability::Buffered,
                true,
            );
            files.publish(appended.unwrap().end);
        }
    }
}
