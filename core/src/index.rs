//! The index: the file of 12-byte entries that map offsets to positions.
//!
//! Every segment has an [`Index`], also in a log. An append adds a position in memory with [`Index::push`]. Once the
//! store is synced, [`Index::flush_to`] writes the entries, so an entry in the file proves that its record is durable.
//! A read calls [`Index::entry`], which finds new entries in memory and older ones in the file. If the file is not
//! mapped, a read of a single record tries [`Index::cached_positions`] first. Nothing else uses that cache.

mod cache;
mod holes;
mod positions;

use std::sync::PoisonError;

pub(crate) use self::holes::hole_in;
use self::{cache::PositionCache, holes::Holes, positions::Positions};
use crate::{
    Error, Result,
    error::BoxedError,
    format::{ENTRY, ENTRY_BYTES, decode_entry, encode_entry},
    memory,
    storage::{
        BackendFile, Tail, Views,
        contents::Contents,
        unreadable::{read_around, unreadable},
        zeros,
    },
    sync::{
        Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// The maximum length of an index file with exactly one entry. The first entry (offset 0, position 0) is all zeros, so
/// only the file's length distinguishes it from preallocated space.
pub(crate) const LONE_ENTRY_BYTES_MAX: u64 = 2 * ENTRY_BYTES;

/// The file is extended by at least this many bytes at a time, unless it is expected to stay smaller.
pub(crate) const PREPARED_BYTES_MIN: u64 = 16 << 10;
/// Maximum number of entries per write. Entries are written in bulk because the overhead of a call exceeds the cost of
/// copying them.
const ENTRIES_AT_A_TIME: usize = (64 << 10) / ENTRY;
/// Chunk size for bulk reads, in bytes.
const CHUNK: usize = 1024 * ENTRY;
const CHUNK_ENTRIES: u64 = CHUNK as u64 / ENTRY_BYTES;
/// Largest number of entries: an entry's offset is a `u32`.
const ENTRIES_LIMIT: u64 = 1 << 32;

/// The index of one segment. Entry *n* belongs to offset base + *n*, and no entry is left out.
///
/// An index is derived from the store and can be rebuilt from it. New entries wait in memory until [`Index::flush`]. A
/// log flushes them only after their records are on stable storage. So the file may have fewer entries than the store
/// has records, but never more.
///
/// ```
/// use proglog::{Index, storage::{Access, Backend, MemoryBackend}};
/// let file = MemoryBackend::new().open("0.index", Access::Create)?;
/// let mut index = Index::new(file, "0.index", 1024)?;
/// index.write(0, 0)?;
/// index.write(1, 21)?;
/// assert_eq!(index.read(0)?, Some((0, 0)));
/// assert_eq!(index.read(-1)?, Some((1, 21)));
/// assert_eq!(index.read(2)?, None);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Index<F> {
    /// `None` if the index has no file. All entries are then in memory.
    file: Option<Contents<F>>,
    name: String,
    entries_max: u64,
    /// Number of valid entries in the file when it was opened.
    opened: u64,
    /// Mapped memory of the entries that the file had when it was opened. The file is mapped when one of them is first
    /// read.
    views: OnceLock<Option<Views>>,
    /// Positions of some of the same entries, if the file is not mapped.
    cache: PositionCache,
    /// Whether the file may be mapped or cached. Only a log knows that no one else truncates it.
    maps: bool,
    /// Whether unreadable entries count as wrong ones, which a segment rebuilds, instead of failing the read.
    reads_around: bool,
    /// Whether a read has failed since the entries were last replaced. They may then look wrong, or too few.
    was_unreadable: AtomicBool,
    /// The holes that the file had when it was opened. Found when an entry of zeros is first read.
    holes: OnceLock<Holes>,
    /// Positions of the entries that were added after the file was opened.
    recent: Positions,
    writing: Mutex<Writing>,
}

impl<F> std::fmt::Debug for Index<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Index")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// State that is needed only for writing the file.
#[derive(Debug)]
struct Writing {
    /// Number of valid entries in the file.
    written: u64,
    /// Preallocated length of the file in bytes, or 0 if nothing was preallocated.
    prepared_bytes: u64,
    /// Largest length that the file is expected to reach, in bytes.
    expected_bytes: u64,
    /// Whether the file is known to have entries on stable storage.
    has_durable_entries: bool,
    /// The file's mapped memory from the next entry on.
    tail: Option<Tail>,
}

impl<F: BackendFile> Index<F> {
    /// Creates an index on an open file. It has room for `bytes_max` bytes, rounded down to whole entries. Entries in
    /// the file are valid as long as their offsets count up from 0. Zeros after them are ignored.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the file cannot be read.
    pub fn new(file: F, name: impl Into<String>, bytes_max: u64) -> Result<Self> {
        let mut index = Self::in_memory(name, bytes_max);
        (index.maps, index.reads_around) = (false, false);
        if index.open(file.into())? % ENTRY_BYTES != 0 {
            // A sync has failed, so the next flush must write all entries again.
            let mut entries = Vec::new();
            index.read_entries_while(&mut entries, |_| true)?;
            index.replace(0, &entries)?;
        }
        Ok(index)
    }

    pub(crate) fn of(
        file: impl Into<Contents<F>>,
        name: String,
        bytes_max: u64,
    ) -> Result<Self, BoxedError> {
        let (file, mut index): (Contents<F>, _) = (file.into(), Self::in_memory(name, bytes_max));
        if let Some(entries) = file.compressed().map(|it| it.entries()) {
            // Checking the last entry, or caching a page of them, would decode blocks that no one reads.
            (index.file, index.opened, index.maps) = (Some(file), entries, false);
            index.writing().written = entries;
            return Ok(index);
        }
        index.open(file)?;
        Ok(index)
    }

    /// Gives an empty index its file, and counts the valid entries. Returns the length of the file in bytes.
    fn open(&mut self, file: Contents<F>) -> Result<u64, BoxedError> {
        let length = file
            .len()
            .map_err(|e| Error::io("inspect", &self.name, e))?;
        self.file = Some(file);
        let whole = length / ENTRY_BYTES;
        let mut opened = self.leading_entries(whole)?;
        if opened < whole && self.may_have_hole_at(opened)? {
            // The search may have stopped at a hole. Reads fill in holes only below `self.opened`, so raise that limit
            // and search again.
            self.opened = whole;
            opened = self.leading_entries(whole)?;
        }
        self.opened = opened;
        self.writing().written = opened;
        Ok(length)
    }

    /// Creates an index without a file.
    pub(crate) fn in_memory(name: impl Into<String>, bytes_max: u64) -> Self {
        Self {
            file: None,
            name: name.into(),
            entries_max: (bytes_max / ENTRY_BYTES).min(ENTRIES_LIMIT),
            opened: 0,
            views: OnceLock::new(),
            cache: PositionCache::default(),
            maps: true,
            reads_around: true,
            was_unreadable: false.into(),
            holes: OnceLock::new(),
            recent: Positions::default(),
            writing: Mutex::new(Writing {
                written: 0,
                prepared_bytes: 0,
                expected_bytes: bytes_max,
                has_durable_entries: false,
                tail: None,
            }),
        }
    }

    /// Reads entry `n`. Returns the offset minus the segment's base, and the position. A negative `n` counts from the
    /// end: -1 is the last entry. Returns `None` if there is no such entry.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the file cannot be read.
    pub fn read(&self, n: i64) -> Result<Option<(u32, u64)>> {
        let from_end = || self.entries().checked_sub(n.unsigned_abs());
        match u64::try_from(n).ok().or_else(from_end) {
            Some(n) => Ok(self.entry(n)?),
            None => Ok(None),
        }
    }

    /// Returns entry `n`. If the file is mapped, this takes no lock and makes no system call.
    #[inline]
    pub(crate) fn entry(&self, n: u64) -> Result<Option<(u32, u64)>, BoxedError> {
        let Some(recent) = n.checked_sub(self.opened) else {
            return self.opened_entry(n).map(Some);
        };
        Ok(self
            .recent
            .get(recent)
            .and_then(|position| Some((u32::try_from(n).ok()?, position))))
    }

    #[inline]
    fn opened_entry(&self, n: u64) -> Result<(u32, u64), BoxedError> {
        let mapped = self.views().and_then(|views| {
            let mut entry = [0; ENTRY];
            views.copy_to(&mut entry, bytes_in_memory(n))?;
            Some(entry)
        });
        match mapped {
            Some(entry) if entry != [0; ENTRY] => Ok(decode_entry(entry)),
            Some(_) => self.entry_of_zeros(n).map(decode_entry),
            None => {
                self.cache.note_bypass();
                let mut entry = [0; ENTRY];
                self.read_file(&mut entry, n)?;
                Ok(decode_entry(entry))
            }
        }
    }

    /// Returns the position of entry `n`, if it is in memory or mapped, and has the right offset.
    #[inline]
    pub(crate) fn position_in_memory(&self, n: u64) -> Option<u64> {
        if let Some(recent) = n.checked_sub(self.opened) {
            return self.recent.get(recent);
        }
        let mut entry = [0; ENTRY];
        (self.views()?.random()).copy_to(&mut entry, bytes_in_memory(n))?;
        let (relative, position) = decode_entry(entry);
        (u64::from(relative) == n).then_some(position)
    }

    /// Returns the positions of entry `n` and, if known, of the next one from the cache, which this fills. A wrong
    /// position may have been corrected in the file since it was cached.
    #[inline]
    pub(crate) fn cached_positions(
        &self,
        n: u64,
    ) -> Result<Option<(u64, Option<u64>)>, BoxedError> {
        if !self.maps || !self.is_only_in_file(n) {
            return Ok(None);
        }
        let read = |buffer: &mut [u8], position| self.read_stored(buffer, position);
        self.cache.get(n, self.opened, read)
    }

    /// Like [`Index::cached_positions`], but makes one read of the file. Returns `None` if entry `n` needs no read, or
    /// is not stored with the right offset.
    pub(crate) fn stored_positions(
        &self,
        n: u64,
    ) -> Result<Option<(u64, Option<u64>)>, BoxedError> {
        if !self.is_only_in_file(n) {
            return Ok(None);
        }
        let mut two = [[0; ENTRY]; 2];
        let count = if n + 1 < self.opened { 2 } else { 1 };
        self.read_stored(two[..count].as_flattened_mut(), n * ENTRY_BYTES)?;
        let [(relative, position), (_, next)] = two.map(decode_entry);
        Ok((u64::from(relative) == n).then_some((position, (count == 2).then_some(next))))
    }

    fn is_only_in_file(&self, n: u64) -> bool {
        n < self.opened && self.views().is_none()
    }

    /// Resolves entry `n`, which is all zeros in the file. If it lies in a hole, returns the entry that was left out.
    #[cold]
    fn entry_of_zeros(&self, n: u64) -> Result<[u8; ENTRY], BoxedError> {
        let entry = if n > 0 { self.holes()?.entry(n) } else { None };
        Ok(entry.unwrap_or_default())
    }

    fn holes(&self) -> Result<&Holes, BoxedError> {
        if let Some(holes) = self.holes.get() {
            return Ok(holes);
        }
        let found = Holes::find(|buffer, position| self.read_stored(buffer, position))?;
        Ok(self.holes.get_or_init(|| found))
    }

    /// Returns how many bytes of the file take no disk space.
    pub(crate) fn bytes_in_holes(&self) -> Result<u64, BoxedError> {
        match self.opened {
            0 => Ok(0),
            _ => Ok(self.holes()?.bytes()),
        }
    }

    /// Returns whether a hole may start at entry `n`: true if the two preceding entries have the same position.
    fn may_have_hole_at(&self, n: u64) -> Result<bool, BoxedError> {
        let Some(first) = n.checked_sub(2) else {
            return Ok(false);
        };
        let mut two = [[0; ENTRY]; 2];
        self.read_stored(two.as_flattened_mut(), first * ENTRY_BYTES)?;
        Ok(decode_entry(two[0]).1 == decode_entry(two[1]).1)
    }

    #[inline]
    fn views(&self) -> Option<&Views> {
        let made = || {
            let file = self.file.as_ref()?;
            file.map(self.opened * ENTRY_BYTES).ok().flatten()
        };
        match self.views.get() {
            Some(views) => views.as_ref(),
            None if self.maps => self.views.get_or_init(made).as_ref(),
            None => None,
        }
    }

    /// Makes all further reads and writes use system calls.
    pub(crate) fn unmap(&mut self) {
        self.maps = false;
        self.views = OnceLock::new();
        self.writing().tail = None;
    }

    /// Makes an [unmapped](Self::unmap) index read from the entries that `rebuild` returns, unless it does so already.
    /// The file stays as it is.
    pub(crate) fn correct(
        &self,
        rebuild: impl FnOnce() -> Result<Vec<u8>, BoxedError>,
    ) -> Result<(), BoxedError> {
        if self.views.get().is_none() {
            let _ = self.views.set(Some(Views::new(rebuild()?)));
        }
        Ok(())
    }

    /// Returns the positions of the last 1,024 entries in `lowest..end` (or all, if there are fewer), in order. Missing
    /// entries have position 0. If the file is not mapped, they are fetched in a single read.
    pub(crate) fn positions_before(&self, end: u64, lowest: u64) -> Result<Vec<u64>, BoxedError> {
        let start = end.saturating_sub(CHUNK_ENTRIES).max(lowest);
        let is_mapped = |n| n >= self.opened || self.views().is_some();
        if is_mapped(start) {
            let positions = (start..end).map(|n| Ok(self.entry(n)?.unwrap_or_default().1));
            return positions.collect();
        }
        let mut bytes = [0; CHUNK];
        let in_file = bytes_in_memory(self.opened.min(end) - start);
        self.read_bytes(&mut bytes[..in_file], start * ENTRY_BYTES)?;
        let entries = bytes[..in_file].as_chunks().0.iter();
        let recent = self.opened.max(start)..end;
        let recent = recent.map(|n| self.recent.get(n - self.opened).unwrap_or_default());
        Ok(entries
            .map(|&entry| decode_entry(entry).1)
            .chain(recent)
            .collect())
    }

    /// Adds the entry of the next record. `offset` is the record's offset minus the segment's base.
    ///
    /// # Errors
    ///
    /// [`Error::IndexFull`] if there is no room. [`Error::InvalidArgument`] if `offset` is not the current number of
    /// entries, because an index leaves no offset out. [`Error::Io`] if memory runs out.
    pub fn write(&mut self, offset: u32, position: u64) -> Result<()> {
        if self.is_full() {
            return Err(self.full().into());
        }
        if u64::from(offset) != self.entries() {
            return Err(Error::InvalidArgument(format!(
                "{} expects entry {} next, not {offset}",
                self.name,
                self.entries()
            )));
        }
        Ok(self.push(position)?)
    }

    /// Adds an entry, even if the index is full. Only one thread may do this at a time.
    #[inline]
    pub(crate) fn push(&self, position: u64) -> Result<(), BoxedError> {
        if self.recent.push(position) {
            Ok(())
        } else {
            self.grow_and_push(position)
        }
    }

    #[cold]
    fn grow_and_push(&self, position: u64) -> Result<(), BoxedError> {
        self.reserve(1)?;
        let is_added = self.recent.push(position);
        is_added.then_some(()).ok_or_else(|| self.full())
    }

    /// Allocates the memory for `entries` more entries, so that adding them cannot fail halfway.
    pub(crate) fn reserve(&self, entries: u64) -> Result<(), BoxedError> {
        Ok(self.recent.reserve(entries)?)
    }

    pub(crate) fn full(&self) -> BoxedError {
        BoxedError::from(Error::IndexFull {
            entries: self.entries(),
        })
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn entries(&self) -> u64 {
        self.opened + self.recent.len()
    }

    /// Returns whether there is no room for another entry.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.room() == 0
    }

    /// Returns how many more entries fit. An index never has more than 2^32 entries, because an entry's offset is a
    /// `u32`.
    pub(crate) fn room(&self) -> u64 {
        self.entries_max.saturating_sub(self.entries())
    }

    /// Writes the entries that wait in memory to the file.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if writing fails.
    pub fn flush(&mut self) -> Result<()> {
        Ok(self.flush_to(self.entries())?)
    }

    /// Writes the entries before entry `end` to the file.
    pub(crate) fn flush_to(&self, end: u64) -> Result<(), BoxedError> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        let mut writing = self.writing();
        let end = end.min(self.entries());
        let count = end.saturating_sub(writing.written);
        if count == 0 {
            return Ok(());
        }
        let count = usize::try_from(count).map_or(ENTRIES_AT_A_TIME, |n| n.min(ENTRIES_AT_A_TIME));
        // A lack of memory must not fail the flush, because the records are already synced.
        let (mut small, mut large) = ([[0; ENTRY]; 16], Vec::new());
        let entries = if count > small.len() && memory::reserve(&mut large, count).is_ok() {
            large.resize(count, [0; ENTRY]);
            &mut large[..]
        } else {
            &mut small[..]
        };
        while writing.written < end {
            let (mut next, mut filled) = (writing.written, 0);
            // `recent` stores positions in several chunks, so copy one chunk at a time.
            while next < end && filled < entries.len() {
                // The conversions never fail, because an index has at most 2^32 entries.
                let mut relative = u32::try_from(next).unwrap_or(u32::MAX);
                let left = usize::try_from(end - next).unwrap_or(usize::MAX);
                let room = left.min(entries.len() - filled);
                let positions = self.recent.some_from(next - self.opened);
                for (entry, position) in entries[filled..][..room].iter_mut().zip(positions) {
                    *entry = encode_entry(relative, position);
                    relative = relative.wrapping_add(1);
                    filled += 1;
                }
                next = writing.written + filled as u64;
            }
            self.write_file(file, &mut writing, entries[..filled].as_flattened())?;
        }
        Ok(())
    }

    /// Does the same as [`Index::flush_to`], but ignores a full disk if the file already has entries. Missing entries
    /// can be rebuilt from the store. Only the first one must be in the file: see [`Index::sync_first_entries`].
    pub(crate) fn flush_best_effort(&self, end: u64) -> Result<(), BoxedError> {
        match self.flush_to(end) {
            Err(e) if e.is_disk_full() && self.writing().written > 0 => Ok(()),
            flushed => flushed,
        }
    }

    /// Syncs the file once, after its first entries were written. Recovery takes a non-empty index as proof that all
    /// earlier segments were sealed.
    pub(crate) fn sync_first_entries(&self) -> Result<(), BoxedError> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        let mut writing = self.writing();
        if !writing.has_durable_entries && writing.written > 0 {
            self.sync_file(file, &mut writing)?;
        }
        Ok(())
    }

    /// Syncs the file as it is, even if another process wrote it.
    pub(crate) fn sync(&self) -> Result<(), BoxedError> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        self.sync_file(file, &mut self.writing())
    }

    fn sync_file(&self, file: &Contents<F>, writing: &mut Writing) -> Result<(), BoxedError> {
        if let Err(e) = file.sync() {
            // After a failed sync the page cache may hold entries that the disk lacks. Mark the file by giving it a
            // length that is not a multiple of 12, so that the next open rewrites all entries.
            // If a full disk refuses another byte, cut one off.
            let _ = file.len().and_then(|bytes| match bytes % ENTRY_BYTES {
                0 => (file.set_len(bytes + 1)).or_else(|_| file.set_len(bytes.saturating_sub(1))),
                _ => Ok(()),
            });
            return Err(Error::io("sync", &self.name, e));
        }
        writing.has_durable_entries = writing.written > 0;
        Ok(())
    }

    fn write_file(
        &self,
        file: &Contents<F>,
        writing: &mut Writing,
        entries: &[u8],
    ) -> Result<(), BoxedError> {
        let start = writing.written * ENTRY_BYTES;
        let end = start + entries.len() as u64;
        if end > writing.prepared_bytes {
            // Start with a small preallocation and double it each time, because an index is much smaller than its
            // store.
            let more = writing
                .prepared_bytes
                .saturating_mul(2)
                .max(start + PREPARED_BYTES_MIN);
            let least = end.max(LONE_ENTRY_BYTES_MAX + ENTRY_BYTES);
            let whole = more.min(writing.expected_bytes) / ENTRY_BYTES * ENTRY_BYTES;
            let bytes = whole.max(least);
            writing.prepared_bytes = bytes;
            // Unmap the old part before mapping the next one.
            writing.tail = None;
            let length = usize::try_from(bytes - start).unwrap_or(usize::MAX);
            // Ignore a failure to map the file: the code below falls back to `write_at`, which reports a full disk.
            if self.maps
                && let Ok(tail) = file.map_tail(start, length)
            {
                writing.tail = tail.filter(|tail| tail.is_at(start));
            }
        }
        match &mut writing.tail {
            Some(tail) if tail.capacity() - tail.filled() >= entries.len() => {
                tail.spare()[..entries.len()].copy_from_slice(entries);
                tail.fill(entries.len());
            }
            tail => {
                *tail = None;
                let written = file.write_at(entries, start);
                written.map_err(|e| Error::write(&self.name, e))?;
            }
        }
        writing.written = end / ENTRY_BYTES;
        Ok(())
    }

    /// Writes all entries to the file, cuts off everything after them and returns once they are on stable storage.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if writing or syncing fails.
    pub fn close(self) -> Result<()> {
        self.trim(false)?;
        // Even if nothing has changed, the entries that the file had may never have been synced.
        Ok(self.sync_first_entries()?)
    }

    /// Flushes, truncates and syncs the file like [`Index::close`], but keeps the index usable.
    ///
    /// With `entries_may_wait`, a full disk is no error. Entries that do not fit stay in memory for a later flush.
    pub(crate) fn trim(&self, entries_may_wait: bool) -> Result<(), BoxedError> {
        match self.flush_to(self.entries()) {
            Err(e) if entries_may_wait && e.is_disk_full() => {}
            flushed => flushed?,
        }
        self.cut_to_written()
    }

    fn cut_to_written(&self) -> Result<(), BoxedError> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        let mut writing = self.writing();
        writing.tail = None;
        let bytes = writing.written * ENTRY_BYTES;
        let length = self.file_bytes()?.unwrap_or_default();
        if length != bytes || writing.prepared_bytes != 0 {
            writing.prepared_bytes = 0;
            file.set_len(bytes)
                .map_err(|e| Error::io("truncate", &self.name, e))?;
            self.sync_file(file, &mut writing)?;
        }
        Ok(())
    }

    /// Maps the file and closes it, because nothing more will be written. The file stays open if it cannot be mapped or
    /// if some entries are only in memory.
    pub(crate) fn seal(mut self) -> Self {
        let bytes = bytes_in_memory(self.opened);
        let mapped = self.views().is_some_and(|views| views.len() >= bytes);
        if mapped && self.recent.len() == 0 {
            self.file = None;
        }
        self
    }

    /// Replaces the entries from entry `n` on. This must happen before any entry is read. The next flush writes the
    /// entries that the file lacks. If the file's length is not a multiple of 12, as after a failed sync, the flush
    /// rewrites all of `entries`, because some may be only in the page cache.
    pub(crate) fn replace(&mut self, n: u64, entries: &[u8]) -> Result<(), BoxedError> {
        let bytes = self.file_bytes()?.unwrap_or_default();
        let kept = match bytes % ENTRY_BYTES {
            0 => self.agreeing(n, entries)?,
            _ => 0,
        };
        self.opened = n + kept;
        self.was_unreadable = false.into();
        self.recent = Positions::default();
        self.cache = PositionCache::default();
        self.views = OnceLock::new();
        self.writing().written = n + kept;
        self.extend(&entries[bytes_in_memory(kept)..])
    }

    /// Adds encoded entries, even if the index is full.
    pub(crate) fn extend(&self, entries: &[u8]) -> Result<(), BoxedError> {
        self.reserve(entries.len() as u64 / ENTRY_BYTES)?;
        for entry in entries.as_chunks::<ENTRY>().0 {
            self.push(decode_entry(*entry).1)?;
        }
        Ok(())
    }

    /// Compares `entries` with the file from entry `n` on, and returns how many entries are equal before the first
    /// difference.
    pub(crate) fn agreeing(&self, n: u64, entries: &[u8]) -> Result<u64, BoxedError> {
        let mut chunk = [0; CHUNK];
        let mut at = 0;
        while at < entries.len() {
            let part = CHUNK.min(entries.len() - at);
            let read = self.read_bytes(&mut chunk[..part], n * ENTRY_BYTES + at as u64)?;
            let same = chunk[..read]
                .iter()
                .zip(&entries[at..])
                .take_while(|(a, b)| a == b)
                .count();
            at += same;
            if same < part {
                break;
            }
        }
        Ok(at as u64 / ENTRY_BYTES)
    }

    /// Adds more entries from the file to `entries`, which must begin with the entry of the segment's base. Only
    /// entries that the file had when it was opened are added. Stops at the first entry that has a wrong offset or
    /// whose position `goes_on` rejects.
    pub(crate) fn read_entries_while(
        &self,
        entries: &mut Vec<u8>,
        mut goes_on: impl FnMut(u64) -> bool,
    ) -> Result<(), BoxedError> {
        let opened = bytes_in_memory(self.opened);
        let mut chunk = [0; CHUNK];
        while entries.len() < opened {
            let part = CHUNK.min(opened - entries.len());
            let read = self.read_bytes(&mut chunk[..part], entries.len() as u64)?;
            let n = entries.len() as u64 / ENTRY_BYTES;
            let found = chunk[..read].as_chunks().0.iter().zip(n..);
            let following = found
                .take_while(|&(&entry, n)| {
                    let (relative, position) = decode_entry(entry);
                    u64::from(relative) == n && goes_on(position)
                })
                .count()
                * ENTRY;
            memory::reserve(entries, following)?;
            entries.extend_from_slice(&chunk[..following]);
            if following < part {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether `entries` is 1 and that entry may really be preallocated space: it is all zeros, and the file is
    /// longer than [`LONE_ENTRY_BYTES_MAX`].
    pub(crate) fn is_lone(&self, entries: u64) -> Result<bool, BoxedError> {
        Ok(entries == 1
            && self.file_bytes()? > Some(LONE_ENTRY_BYTES_MAX)
            && self.read(0)? == Some((0, 0)))
    }

    /// Returns whether the file holds only whole entries, optionally followed by preallocated zeros, as when the
    /// process is killed between two appends. Returns `false` after a failed sync, which leaves a partial entry.
    pub(crate) fn is_at_rest(&self) -> Result<bool, BoxedError> {
        let entries = self.entries();
        let mut position = entries * ENTRY_BYTES;
        let length = self.file_bytes()?.unwrap_or_default();
        if length == position {
            return Ok(true);
        }
        // The first entry is all zeros, so without a second one it cannot be distinguished from preallocated space.
        if length % ENTRY_BYTES != 0 || entries < 2 {
            return Ok(false);
        }
        let mut chunk = [0; CHUNK];
        loop {
            match self.read_stored(&mut chunk, position)? {
                0 => return Ok(true),
                read if zeros::all(&chunk[..read]) => position += read as u64,
                _ => return Ok(false),
            }
        }
    }

    /// Returns the length of the file in bytes, or `None` if the index has no open file.
    pub(crate) fn file_bytes(&self) -> Result<Option<u64>, BoxedError> {
        let length = self.file.as_ref().map(BackendFile::len).transpose();
        length.map_err(|e| Error::io("inspect", &self.name, e))
    }

    /// Returns whether the file is non-empty, which implies that a record of its segment has been synced.
    pub(crate) fn has_index_bytes(&self) -> Result<bool, BoxedError> {
        Ok(self.file_bytes()?.is_some_and(|bytes| bytes > 0))
    }

    /// Returns whether the file has only zeros from byte `position` on.
    pub(crate) fn is_zero_from(&self, mut position: u64) -> Result<bool, BoxedError> {
        let mut chunk = [0; 4096];
        loop {
            let read = self.read_stored(&mut chunk, position)?;
            if read == 0 {
                return Ok(true);
            }
            if !zeros::all(&chunk[..read]) {
                return Ok(false);
            }
            position += read as u64;
        }
    }

    /// Returns whether a read of the file has failed since the entries were last replaced.
    pub(crate) fn was_unreadable(&self) -> bool {
        self.was_unreadable.load(Relaxed)
    }

    /// Reads the whole file, and returns whether it has a bad sector.
    pub(crate) fn has_bad_sector(&self) -> Result<bool, BoxedError> {
        let (mut chunk, mut position, mut is_bad) = ([0; CHUNK], 0, false);
        while let Some(file) = self.file.as_ref().filter(|_| !is_bad) {
            let read = read_around(file, &mut chunk, position, |_| is_bad = true);
            match read.map_err(|e| Error::io("read", &self.name, e))? {
                0 => break,
                read => position += read as u64,
            }
        }
        Ok(is_bad)
    }

    /// Returns the number of valid entries in the file.
    pub(crate) fn written_entries(&self) -> u64 {
        self.writing().written
    }

    /// Sets the largest length that the file is expected to reach, in bytes.
    pub(crate) fn expect_bytes(&self, bytes: u64) {
        self.writing().expected_bytes = bytes.min(self.entries_max * ENTRY_BYTES);
    }

    /// Makes the index full at `bytes` bytes, if that is less than its limit.
    pub(crate) fn limit_to(&mut self, bytes: u64) {
        self.entries_max = self.entries_max.min(bytes / ENTRY_BYTES);
    }

    /// Returns whether the file was removed or replaced since it was opened.
    pub(crate) fn is_removed(&self) -> Result<bool, BoxedError> {
        let removed = self.file.as_ref().map_or(Ok(false), Contents::is_removed);
        removed.map_err(|e| Error::io("inspect", &self.name, e))
    }

    /// Returns whether the file has a second name (a hard link).
    pub(crate) fn is_shared(&self) -> Result<bool, BoxedError> {
        let shared = self.file.as_ref().map_or(Ok(false), Contents::is_shared);
        shared.map_err(|e| Error::io("inspect", &self.name, e))
    }

    pub(crate) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Returns how many of the first `end` entries the writing process has stored in the file so far. Assumes that the
    /// first `known` entries are there.
    pub(crate) fn entries_in_file(&self, known: u64, end: u64) -> Result<u64, BoxedError> {
        let Some(bytes) = self.file_bytes()? else {
            return Ok(0);
        };
        let is_there = |n: u64| -> Result<bool, BoxedError> {
            let mut entry = [0; ENTRY];
            self.read_file(&mut entry, n)?;
            Ok(self.entry(n)? == Some(decode_entry(entry)))
        };
        let (mut there, mut end) = (known, end.min(bytes / ENTRY_BYTES));
        // Before the binary search, try the common cases: the file has all `end` entries, or still only `known`.
        if there < end && is_there(end - 1)? {
            there = end;
        } else if there < end && !is_there(there)? {
            end = there;
        }
        while there < end {
            let middle = there + (end - there) / 2;
            if is_there(middle)? {
                there = middle + 1;
            } else {
                end = middle;
            }
        }
        Ok(if self.is_lone(there)? { 0 } else { there })
    }

    fn writing(&self) -> MutexGuard<'_, Writing> {
        self.writing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how many entries at the start of the file are valid. Zeros or other bytes may follow them. Uses a binary
    /// search for the first entry with a wrong offset.
    fn leading_entries(&self, whole: u64) -> Result<u64, BoxedError> {
        let in_place = |n: u64| -> Result<bool, BoxedError> {
            let mut entry = [0; ENTRY];
            self.read_file(&mut entry, n)?;
            Ok(u64::from(decode_entry(entry).0) == n)
        };
        let all = whole.min(ENTRIES_LIMIT);
        if all == 0 || in_place(all - 1)? {
            return Ok(all);
        }
        let (mut good, mut bad) = (0, all - 1);
        while good < bad {
            let middle = good + (bad - good) / 2;
            if in_place(middle)? {
                good = middle + 1
            } else {
                bad = middle
            }
        }
        Ok(good)
    }

    fn read_file(&self, entry: &mut [u8; ENTRY], n: u64) -> Result<(), BoxedError> {
        // If the file became shorter, the entry is read as zeros. This does no harm, because an entry is trusted only
        // if its record is found.
        self.read_bytes(entry, n * ENTRY_BYTES).map(drop)
    }

    /// Reads like [`Index::read_stored`], and fills in the entries of holes. An entry must begin at `position`.
    fn read_bytes(&self, buffer: &mut [u8], position: u64) -> Result<usize, BoxedError> {
        let read = self.read_stored(buffer, position)?;
        let entries = buffer[..read].as_chunks_mut().0.iter_mut();
        for (entry, n) in entries.zip(position / ENTRY_BYTES..self.opened) {
            if *entry == [0; ENTRY] {
                *entry = self.entry_of_zeros(n)?;
            }
        }
        Ok(read)
    }

    /// Reads from `position` into `buffer` and returns the byte count. Uses mapped memory if the file is closed.
    fn read_stored(&self, buffer: &mut [u8], position: u64) -> Result<usize, BoxedError> {
        let Some(file) = &self.file else {
            let start = usize::try_from(position).unwrap_or(usize::MAX);
            let copied = self.views().and_then(|views| {
                let bytes = views.len().saturating_sub(start).min(buffer.len());
                views.copy_to(&mut buffer[..bytes], start).map(|()| bytes)
            });
            return Ok(copied.unwrap_or(0));
        };
        let mut is_readable = true;
        let read = read_around(file, buffer, position, |_| is_readable = false);
        if !is_readable {
            self.was_unreadable.store(true, Relaxed);
        }
        let read = if is_readable || self.reads_around {
            read
        } else {
            Err(unreadable())
        };
        read.map_err(|e| Error::io("read", &self.name, e))
    }
}

/// Converts a number of entries to bytes.
pub(crate) fn bytes_in_memory(entries: u64) -> usize {
    usize::try_from(entries)
        .unwrap_or(usize::MAX)
        .saturating_mul(ENTRY)
}

#[inline]
pub(crate) fn push_entry(
    entries: &mut Vec<u8>,
    offset: u32,
    position: u64,
) -> Result<(), BoxedError> {
    memory::reserve(entries, ENTRY)?;
    entries.extend_from_slice(&encode_entry(offset, position));
    Ok(())
}
