//! The state of a directory in the browser: the manifest, and the use of the data file's blocks.

use std::{fmt, io, ops::Range, rc::Rc};

use xxhash_rust::xxh3::xxh3_64;

use super::{
    COPIES, Extent, Handle, Manifest,
    file::Stored,
    handle::{read, write_all, write_some},
    manifest::{BLOCK_BYTES, capacity, sorted},
};

/// Number of bytes copied or cleared at a time.
const CHUNK_BYTES: usize = 64 << 10;
/// A growing file doubles its capacity, with the increase clamped to this range. One large write may exceed the
/// maximum.
const GROWTH_BYTES_MIN: u64 = 64 << 10;
const GROWTH_BYTES_MAX: u64 = 1 << 20;
/// A growing file's capacity is a multiple of this size, which is divisible by the 12 bytes of an index entry. So a
/// killed process leaves no partial entry in an index, which would force a scan of the segment.
const GROWN_TO_BYTES: u64 = 3 * BLOCK_BYTES;
/// The data file is defragmented if its unused blocks exceed this part of the used ones. While the log is open, it may
/// have [`UNUSED_BYTES_MAX`] more, which its files soon use again.
const UNUSED_PART: u64 = 4;
const UNUSED_BYTES_MAX: u64 = 1 << 20;
/// Defragmentation stops after moving this many bytes, because it blocks the log. The rest is moved later.
const MOVED_BYTES_MAX: u64 = 256 << 20;
/// Unused space of more than this size is searched for old bytes only in [`SAMPLES`] places, a block in each.
const SEARCHED_BYTES_MAX: u64 = 1 << 20;
const SAMPLES: u64 = 64;

pub(super) type Named = (String, Rc<Stored>);

pub(super) struct State<H: Handle> {
    pub(super) copies: [H; COPIES],
    pub(super) data: H,
    pub(super) data_number: u32,
    pub(super) generation: u64,
    /// The index in `copies` of the last flushed manifest.
    pub(super) durable: usize,
    /// The index in `copies` of the last written manifest.
    pub(super) latest: usize,
    pub(super) unsynced: bool,
    /// Whether the stored manifest may differ from `files`, as after a failed write or flush. If so, it must be written
    /// again before a file is written or synced.
    pub(super) is_manifest_stale: bool,
    /// How many flushes of the data file have failed. Each may have dropped unsynced bytes of any file.
    pub(super) failed_flushes: u64,
    /// Whether a power cut could change what a file reads from the data file.
    pub(super) has_unflushed_bytes: bool,
    /// Whether a write has failed, and so may have left bytes after the end of its file.
    pub(super) has_failed_write: bool,
    /// Whether free blocks may read as zeros although the disk still has their old bytes.
    pub(super) has_unflushed_zeros: bool,
    pub(super) files: Vec<Named>,
    /// Files of version 1 that were not copied to the data file yet.
    pub(super) numbered: Vec<(String, u32)>,
    /// Imported files, which `finish_import` adds to the directory all at once.
    pub(super) importing: Vec<Named>,
    /// Files, or parts of files, that were removed since the manifest was last made durable. After a power cut, the
    /// manifest may still have them, so no other file may use their blocks.
    pub(super) left_unsynced: Vec<Rc<Stored>>,
    /// Files, or parts of files, whose removal is durable. Their blocks are free once no one reads them.
    pub(super) left: Vec<Rc<Stored>>,
    /// Whether the free blocks are known to have only zeros.
    pub(super) is_erased: bool,
    /// Numbers of the browser's files that can be deleted.
    pub(super) unneeded: Vec<u32>,
}

impl<H: Handle> fmt::Debug for State<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State")
            .field("generation", &self.generation)
            .finish_non_exhaustive()
    }
}

impl<H: Handle> State<H> {
    pub(super) fn file(&self, name: &str) -> io::Result<Rc<Stored>> {
        let named = self.files.iter().find(|(other, _)| other == name);
        let (_, file) = named.ok_or(io::ErrorKind::NotFound)?;
        Ok(Rc::clone(file))
    }

    /// Returns whether all that has happened here is the creation of an empty log at offset 0.
    pub(super) fn is_new_log(&self) -> bool {
        let is_empty = |name| self.file(name).is_ok_and(|file| file.bytes.get() == 0);
        self.generation == 2 && is_empty("0.store") && is_empty("0.index")
    }

    /// Returns whether `file` is listed in `files`.
    fn has(&self, file: &Rc<Stored>) -> bool {
        self.files.iter().any(|(_, named)| Rc::ptr_eq(named, file))
    }

    /// Applies `change` to `files`, and writes the manifest. `change` returns the file that it removed or replaced, if
    /// any. Restores `files` if the write fails.
    pub(super) fn change_names(
        &mut self,
        change: impl FnOnce(&mut Vec<Named>) -> io::Result<Option<Rc<Stored>>>,
    ) -> io::Result<()> {
        let before = self.files.clone();
        let left = change(&mut self.files)?;
        self.save_lengths();
        if let Err(e) = self.write_manifest() {
            // The failed manifest write may have reached the disk, so keep the blocks of its new files reserved.
            for (_, file) in std::mem::replace(&mut self.files, before) {
                if !self.has(&file) {
                    self.left_unsynced.push(file);
                }
            }
            return Err(e);
        }
        if let Some(left) = left {
            left.is_removed.set(true);
            self.left_unsynced.push(left);
        }
        Ok(())
    }

    /// Sets each file's `saved_bytes` to its exact length, and releases its spare blocks. Does not write the manifest.
    pub(super) fn save_lengths(&mut self) {
        for (_, file) in &self.files {
            if file.saved_bytes.replace(file.bytes.get()) != file.bytes.get() {
                let unused = Stored::default();
                unused.add(file.take_unused());
                self.left_unsynced.push(unused.into());
            }
        }
    }

    pub(super) fn set_len(&mut self, file: &Rc<Stored>, bytes: u64) -> io::Result<()> {
        if bytes > file.bytes.get() {
            self.grow(file, bytes)?;
            file.bytes.set(bytes);
            return Ok(());
        }
        file.bytes.set(bytes);
        self.save_lengths();
        self.write_manifest()
    }

    pub(super) fn write(
        &mut self,
        file: &Rc<Stored>,
        mut bytes: &[u8],
        mut position: u64,
    ) -> io::Result<()> {
        self.grow(file, position + bytes.len() as u64)?;
        // The space after a file's end is durably zero already, so zeros that are written there need no flush.
        let is_in_zeros = position >= file.bytes.get() && !self.has_failed_write;
        self.has_unflushed_bytes |= !is_in_zeros || bytes.iter().any(|&byte| byte != 0);
        while !bytes.is_empty() {
            let (at, room) = file.find(position);
            let part = usize::try_from(room).map_or(bytes.len(), |room| room.min(bytes.len()));
            let written = write_some(&self.data, &bytes[..part], at)
                .inspect_err(|_| self.has_failed_write = true)?;
            bytes = &bytes[written..];
            position += written as u64;
            file.bytes.set(file.bytes.get().max(position));
        }
        Ok(())
    }

    /// Ensures that `file` has capacity for `end` bytes, and raises its length in the manifest if necessary.
    fn grow(&mut self, file: &Rc<Stored>, end: u64) -> io::Result<()> {
        let saved = file.saved_bytes.get();
        if end <= saved {
            return Ok(());
        }
        self.clear_last_block(file)?;
        let capacity = file.capacity();
        if end > capacity || !capacity.is_multiple_of(GROWN_TO_BYTES) {
            let grown = capacity + capacity.clamp(GROWTH_BYTES_MIN, GROWTH_BYTES_MAX);
            let grown = grown.max(end).next_multiple_of(GROWN_TO_BYTES);
            file.add(self.allocate(grown - capacity)?);
        }
        file.saved_bytes.set(file.capacity());
        if self.has(file) {
            self.write_manifest()
                .inspect_err(|_| file.saved_bytes.set(saved))?;
        }
        Ok(())
    }

    /// Allocates free blocks for `bytes` bytes, and zeroes them.
    fn allocate(&mut self, bytes: u64) -> io::Result<Vec<Extent>> {
        self.free_left();
        let blocks = u32::try_from(bytes.div_ceil(BLOCK_BYTES));
        let mut blocks = blocks.map_err(|_| io::ErrorKind::FileTooLarge)?;
        let mut taken = Vec::new();
        let mut start = 0;
        // A sentinel, so that the loop also allocates the free blocks after the last used extent.
        let last = Extent {
            start: u32::MAX,
            blocks: 0,
        };
        for used in self.used().into_iter().chain([last]) {
            let free = used.start.saturating_sub(start).min(blocks);
            if free > 0 {
                self.clear(
                    u64::from(start) * BLOCK_BYTES,
                    u64::from(free) * BLOCK_BYTES,
                )?;
                taken.push(Extent {
                    start,
                    blocks: free,
                });
                blocks -= free;
            }
            start = start.max(used.end());
        }
        if blocks > 0 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(taken)
    }

    /// Returns the blocks of all files, sorted, and each once.
    fn used(&self) -> Vec<Extent> {
        let named = self
            .files
            .iter()
            .chain(&self.importing)
            .map(|(_, file)| file);
        let all = named.chain(&self.left).chain(&self.left_unsynced);
        let mut used = sorted(all.flat_map(|file| file.extents.borrow().clone()));
        // A file that was cut shares its first blocks with the shorter one.
        used.dedup_by(|later, earlier| {
            let overlaps = later.start < earlier.end();
            if overlaps {
                earlier.blocks = later.end().max(earlier.end()) - earlier.start;
            }
            overlaps
        });
        used
    }

    /// Frees the blocks of the files in `left` that are no longer open.
    fn free_left(&mut self) {
        let files = self.left.len();
        self.left.retain(|file| Rc::strong_count(file) > 1);
        self.is_erased &= self.left.len() == files;
    }

    /// Durably overwrites all bytes that belong to no file with zeros.
    pub(super) fn erase(&mut self) -> io::Result<()> {
        // Sync the manifest first. Until it is durable, a power cut can bring removed files back.
        self.sync()?;
        self.free_left();
        if self.is_erased {
            return Ok(());
        }
        for range in self.unused()? {
            self.clear(range.start, range.end - range.start)?;
        }
        self.is_erased = true;
        Ok(())
    }

    /// Returns the parts of the data file that belong to no file: free blocks, and the rest of each file's last block.
    fn unused(&self) -> io::Result<Vec<Range<u64>>> {
        let mut ranges = Vec::new();
        let mut start = 0;
        for used in self.used() {
            ranges.push(start..start.max(u64::from(used.start) * BLOCK_BYTES));
            start = u64::from(used.end()) * BLOCK_BYTES;
        }
        ranges.push(start..start.max(self.data.len()?));
        for (_, file) in &self.files {
            let (end, _) = file.find(file.saved_bytes.get());
            ranges.push(end..end.next_multiple_of(BLOCK_BYTES));
        }
        Ok(ranges)
    }

    /// Returns whether the unused space is worth erasing: it is small, or a sample of it has old bytes.
    pub(super) fn may_have_leftovers(&self) -> io::Result<bool> {
        let unused = self.unused()?;
        let bytes: u64 = unused.iter().map(|range| range.end - range.start).sum();
        if bytes <= SEARCHED_BYTES_MAX {
            return Ok(!self.is_new_log() || bytes > 0);
        }
        let step = bytes / SAMPLES;
        // Look in other places after each change of the manifest.
        let mut skipped = xxh3_64(&self.generation.to_be_bytes()) % step;
        let mut buffer = vec![0; CHUNK_BYTES];
        for range in unused {
            let mut at = range.start + skipped;
            while at < range.end {
                let part = usize::try_from(BLOCK_BYTES.min(range.end - at)).unwrap_or_default();
                let part = read(&self.data, &mut buffer[..part], at)?;
                if buffer[..part].iter().any(|&byte| byte != 0) {
                    return Ok(true);
                }
                at += step;
            }
            skipped = at - range.end;
        }
        Ok(false)
    }

    /// Clears the rest of a file's last block, which has old bytes if the file was shortened.
    fn clear_last_block(&mut self, file: &Stored) -> io::Result<()> {
        let saved = file.saved_bytes.get();
        match saved % BLOCK_BYTES {
            0 => Ok(()),
            in_block => self.clear(file.find(saved).0, BLOCK_BYTES - in_block),
        }
    }

    /// Durably zeroes a range of the data file, so that old data cannot reappear in another file.
    fn clear(&mut self, start: u64, bytes: u64) -> io::Result<()> {
        let mut cleared = self.fill(start, bytes, 0);
        if cleared.is_ok() && self.has_unflushed_zeros {
            cleared = self.flush_data();
        }
        if cleared.is_err() {
            // The zeros may never reach the disk. Take them out of the page cache, or the next attempt would see them
            // there and write nothing, even in another worker.
            let _ = self.fill(start, bytes, 0xff);
        }
        cleared
    }

    /// Sets a range of the data file to `value`, without extending the file. Writes only chunks that differ.
    fn fill(&mut self, start: u64, bytes: u64, value: u8) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK_BYTES];
        let (mut at, end) = (start, start + bytes);
        while at < end {
            let part = usize::try_from(end - at).map_or(CHUNK_BYTES, |rest| rest.min(CHUNK_BYTES));
            let part = match read(&self.data, &mut buffer[..part], at)? {
                0 => break,
                part => &mut buffer[..part],
            };
            if part.iter().any(|&byte| byte != value) {
                part.fill(value);
                self.has_unflushed_zeros = true;
                write_all(&self.data, part, at)?;
            }
            at += part.len() as u64;
        }
        Ok(())
    }

    fn flush_data(&mut self) -> io::Result<()> {
        self.data
            .flush()
            .inspect_err(|_| self.failed_flushes += 1)?;
        self.has_unflushed_zeros = false;
        self.has_unflushed_bytes = false;
        Ok(())
    }

    /// Makes all bytes durable that were written since `failed_flushes` had the given value. Fails if any flush has
    /// failed since, because another flush would succeed without the bytes that were dropped.
    pub(super) fn flush_data_since(&mut self, failed_flushes: u64) -> io::Result<()> {
        if self.failed_flushes != failed_flushes {
            return Err(io::Error::other("an earlier flush has failed"));
        }
        if self.has_unflushed_bytes || self.has_unflushed_zeros {
            self.flush_data()?;
        }
        Ok(())
    }

    /// Writes the manifest to a copy that is neither the durable nor the latest one. Those two stay whole if a kill or
    /// a power cut interrupts the write.
    pub(super) fn write_manifest(&mut self) -> io::Result<()> {
        // Even a write that fails may leave a whole copy, which the next opening would use.
        self.is_manifest_stale = true;
        // Fail on overflow, because a copy whose generation had wrapped around would count as the oldest.
        let generation = self.generation.checked_add(1);
        self.generation = generation.ok_or(io::ErrorKind::InvalidData)?;
        let copy = self.copy_to_write();
        write_all(&self.copies[copy], &self.manifest().encode(), 0)?;
        self.latest = copy;
        self.unsynced = true;
        self.is_manifest_stale = false;
        Ok(())
    }

    pub(super) fn write_manifest_if_stale(&mut self) -> io::Result<()> {
        if self.is_manifest_stale {
            self.write_manifest()?;
        }
        Ok(())
    }

    fn manifest(&self) -> Manifest {
        let files = self.files.iter();
        Manifest {
            generation: self.generation,
            data: Some(self.data_number),
            numbered: self.numbered.clone(),
            files: files
                .map(|(name, file)| (name.clone(), file.place()))
                .collect(),
        }
    }

    fn copy_to_write(&self) -> usize {
        let after = (1..COPIES).map(|n| (self.latest + n) % COPIES);
        after
            .filter(|&copy| copy != self.durable)
            .last()
            .unwrap_or((self.durable + 1) % COPIES)
    }

    /// Makes the manifest durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.write_manifest_if_stale()?;
        if !self.unsynced {
            return Ok(());
        }
        self.is_manifest_stale = true;
        self.copies[self.latest].flush()?;
        self.is_manifest_stale = false;
        self.durable = self.latest;
        self.unsynced = false;
        self.left.append(&mut self.left_unsynced);
        self.copy_manifest_to(1);
        Ok(())
    }

    /// Writes the manifest to copy `(durable + after) % COPIES` too, so that the log survives damage to one copy. The
    /// write need not be durable.
    pub(super) fn copy_manifest_to(&mut self, after: usize) {
        let copy = (self.durable + after) % COPIES;
        let _ = write_all(&self.copies[copy], &self.manifest().encode(), 0);
    }

    /// Copies the first `bytes` bytes of a file, durably. `read` reads the file like [`Handle::read`]. If the file
    /// has fewer bytes, the copy ends in zeros.
    pub(super) fn copy(
        &mut self,
        bytes: u64,
        read: impl Fn(&H, &mut [u8], u64) -> io::Result<usize>,
    ) -> io::Result<Rc<Stored>> {
        let copy = Rc::new(Stored::default());
        if bytes > 0 {
            copy.add(self.allocate(bytes)?);
        }
        copy.saved_bytes.set(copy.capacity());
        let mut buffer = vec![0; CHUNK_BYTES];
        while copy.bytes.get() < bytes {
            let at = copy.bytes.get();
            let part =
                usize::try_from(bytes - at).map_or(CHUNK_BYTES, |rest| rest.min(CHUNK_BYTES));
            match read(&self.data, &mut buffer[..part], at)? {
                0 => break,
                read => self.write(&copy, &buffer[..read], at)?,
            }
        }
        copy.bytes.set(bytes);
        copy.saved_bytes.set(bytes);
        self.flush_data()?;
        Ok(copy)
    }

    /// Returns a durable file with the first `bytes` bytes of `file`. It shares their whole blocks, and copies the rest.
    pub(super) fn shortened(&mut self, file: &Stored, bytes: u64) -> io::Result<Rc<Stored>> {
        let shared = bytes.min(file.bytes.get()) / BLOCK_BYTES * BLOCK_BYTES;
        let read = |data: &H, buffer: &mut [u8], at| file.read(data, buffer, shared + at);
        let rest = self.copy(bytes - shared, read)?;
        let short = Stored::at(file.place());
        short.bytes.set(shared);
        short.take_unused();
        short.add(rest.extents.take());
        short.bytes.set(bytes);
        short.saved_bytes.set(bytes);
        Ok(short)
    }

    /// Truncates the unused end of the data file. If much of the data file is unused, first moves blocks from its end to
    /// free ones before them, which needs no further space.
    pub(super) fn give_back(&mut self, is_closing: bool) -> io::Result<()> {
        self.free_left();
        let used = self.used();
        let bytes = capacity(&used);
        let end = |used: &[Extent]| {
            used.last()
                .map_or(0, |last| u64::from(last.end()) * BLOCK_BYTES)
        };
        let allowance = if is_closing { 0 } else { UNUSED_BYTES_MAX };
        if end(&used) > bytes + bytes / UNUSED_PART + allowance {
            self.move_below(used.iter().map(|it| it.blocks).sum())?;
            self.sync()?;
            self.free_left();
        }
        let end = end(&self.used());
        if self.data.len()? > end {
            self.has_unflushed_zeros = true;
            self.data.truncate(end)?;
        }
        Ok(())
    }

    /// Moves the files' blocks from the number `boundary` on to free blocks. Does not write the manifest.
    fn move_below(&mut self, boundary: u32) -> io::Result<()> {
        let mut moved_bytes = 0;
        for (_, file) in self.files.clone() {
            // Go backwards, because an extent may be replaced by several.
            for (n, extent) in file.place().extents.into_iter().enumerate().rev() {
                if extent.end() <= boundary || moved_bytes > MOVED_BYTES_MAX {
                    continue;
                }
                let (staying, moving) = extent.split_at(boundary);
                let start = u64::from(moving.start) * BLOCK_BYTES;
                let read = |data: &H, buffer: &mut [u8], at| read(data, buffer, start + at);
                let copy = self.copy(moving.bytes(), read)?;
                let replacement = staying
                    .into_iter()
                    .chain(copy.extents.replace(vec![moving]));
                drop(file.extents.borrow_mut().splice(n..=n, replacement));
                self.is_manifest_stale = true;
                self.left_unsynced.push(copy);
                moved_bytes += moving.bytes();
            }
        }
        Ok(())
    }
}
