//! A consumer's durable offset, and the files that hold such cursors: see `FORMAT.md`, "Consumers".
//!
//! A cursor has two slots, which are written in turn and in place. So a torn write leaves the earlier state, and only
//! the first two writes need disk space.

use std::io;

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    Error, Offset, Result,
    error::BoxedError,
    file_names::CUT_SUFFIX,
    log::files::read_whole,
    segment::sync_directory,
    storage::{Access, Backend, BackendFile, replace::write_cut_copy, zeros},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// The two slots of a cursor are this far apart, so that a bad sector takes only one.
pub(crate) const BLOCK_BYTES: usize = 4096;
const CHECKSUM_BYTES: usize = 8;
/// The checksum, the number of writes and the offset.
pub(crate) const HEAD_BYTES: usize = CHECKSUM_BYTES + 16;

/// The offset at which a consumer continues.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cursor {
    pub(crate) offset: Offset,
    /// The offset of the last successful write.
    stored: Offset,
    /// How many slots were written so far.
    writes: u64,
    /// Whether it was read from its file and not written since. The slot may then be only in the page cache.
    is_unconfirmed: bool,
}

impl Cursor {
    pub(crate) fn new(offset: Offset) -> Self {
        Self {
            offset,
            stored: offset,
            writes: 0,
            is_unconfirmed: false,
        }
    }

    /// Returns the offset in the file, or the present one if that is lower.
    pub(crate) fn stored(self) -> Offset {
        self.stored.min(self.offset)
    }

    /// Returns the offset below which records count as consumed even after a crash.
    pub(crate) fn durable(self) -> Offset {
        match self.is_unconfirmed {
            true => Offset(0),
            false => self.stored(),
        }
    }

    /// Returns whether no slot was written yet.
    pub(crate) fn is_new(self) -> bool {
        self.writes == 0
    }

    /// Returns whether both slots were written.
    pub(crate) fn is_allocated(self) -> bool {
        self.writes >= 2
    }

    /// Records that the slot of `written`, an earlier copy of this cursor, is durable.
    pub(crate) fn confirm(&mut self, written: Self) {
        (self.stored, self.writes) = (written.offset, written.writes + 1);
        self.is_unconfirmed = false;
    }

    /// Returns the cursor in a slot, and the bytes after it. Returns `None` if the slot is invalid.
    pub(crate) fn decode(slot: &[u8]) -> Option<(Self, &[u8])> {
        let (checksum, covered) = take_number(slot)?;
        let (writes, rest) = take_number(covered)?;
        let (offset, rest) = take_number(rest)?;
        let cursor = Self {
            writes,
            is_unconfirmed: true,
            ..Self::new(Offset(offset))
        };
        (checksum == xxh3_64(covered) && writes < u64::MAX / 2).then_some((cursor, rest))
    }

    /// Orders the two slots of a cursor: the one with the higher key counts.
    pub(crate) fn recency(self) -> u64 {
        self.writes
    }
}

/// Splits a big-endian number off the front of `bytes`.
pub(crate) fn take_number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u64::from_be_bytes(*number), rest))
}

/// The encoded state of a cursor, and where it belongs in its file.
pub(crate) struct Slot {
    pub(crate) position: usize,
    pub(crate) bytes: Vec<u8>,
}

impl Slot {
    /// Writes the slot into the `contents` of its file.
    pub(crate) fn put_into(&self, contents: &mut Vec<u8>) {
        let end = self.position + self.bytes.len();
        contents.resize(contents.len().max(end), 0);
        contents[self.position..end].copy_from_slice(&self.bytes);
    }
}

/// A file with numbered places, each for one cursor.
#[derive(Debug)]
pub(crate) struct CursorFile {
    name: &'static str,
    slot_bytes: usize,
    places_max: usize,
    /// Whether the file was created or replaced since the directory was last synced.
    is_name_unsynced: AtomicBool,
}

impl CursorFile {
    pub(crate) fn new(name: &'static str, slot_bytes: usize, places_max: usize) -> Self {
        Self {
            name,
            slot_bytes,
            places_max,
            is_name_unsynced: false.into(),
        }
    }

    /// Returns the position of a place's first slot.
    fn position(&self, place: usize) -> usize {
        let start = place * self.slot_bytes;
        start + start / BLOCK_BYTES * BLOCK_BYTES
    }

    /// Returns the two slots of each place in the file's `contents`. A slot past the end is short or empty.
    pub(crate) fn places<'a>(&self, contents: &'a [u8]) -> impl Iterator<Item = [&'a [u8]; 2]> {
        let within = |at: usize| at.min(contents.len());
        let slot = move |at| &contents[within(at)..within(at + self.slot_bytes)];
        let positions = (0..self.places_max).map(|place| self.position(place));
        (positions.take_while(|&at| at < contents.len()))
            .map(move |at| [slot(at), slot(at + BLOCK_BYTES)])
    }

    /// Returns whether each place in the file's `contents` has two valid slots, or was never written.
    pub(crate) fn has_spares(&self, contents: &[u8]) -> bool {
        self.places(contents).all(|slots| {
            slots.into_iter().all(zeros::all) || slots.iter().all(|it| Cursor::decode(it).is_some())
        })
    }

    /// Encodes the next write of the cursor at `place`. `rest` follows the offset.
    pub(crate) fn slot(&self, place: usize, cursor: Cursor, rest: &[u8]) -> Slot {
        let mut bytes = [0, cursor.writes + 1, cursor.offset.0]
            .map(u64::to_be_bytes)
            .as_flattened()
            .to_vec();
        bytes.extend_from_slice(rest);
        bytes.resize(self.slot_bytes, 0);
        let checksum = xxh3_64(&bytes[CHECKSUM_BYTES..]);
        bytes[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_be_bytes());
        let position = self.position(place) + usize::from(cursor.writes % 2 == 1) * BLOCK_BYTES;
        Slot { position, bytes }
    }

    /// Returns the file's contents, or `None` if it is missing.
    pub(crate) fn read(&self, backend: &impl Backend) -> Result<Option<Vec<u8>>, BoxedError> {
        read_whole(backend, self.name, self.position(self.places_max))
    }

    /// Makes the slots durable, with one sync. Only one thread at a time may call this.
    ///
    /// If the file `is_new`, because none of its cursors was written yet, it gets its name only afterwards. So no crash
    /// leaves a file without a valid slot, and such a file is damaged.
    pub(crate) fn write<B: Backend>(
        &self,
        backend: &B,
        slots: &[Slot],
        is_new: bool,
    ) -> Result<(), BoxedError> {
        let fill = |file: B::File| {
            (slots.iter()).try_for_each(|it| file.write_at(&it.bytes, it.position as u64))?;
            file.sync()
        };
        let written = match is_new {
            true => write_cut_copy(backend, self.name, fill).and_then(|_| self.take_copy(backend)),
            false => self.open_unshared(backend).and_then(fill),
        };
        let written = match written {
            // A backend need not be able to rename.
            Err(e) if is_new && e.kind() == io::ErrorKind::Unsupported => {
                backend.open(self.name, Access::Create).and_then(fill)
            }
            written => written,
        };
        written.map_err(|e| self.failed("write", backend, e))?;
        if self.is_name_unsynced.load(Relaxed) {
            sync_directory(backend)?;
            self.is_name_unsynced.store(false, Relaxed);
        }
        Ok(())
    }

    /// Opens the file for writing. If it has another hard link, as after `cp -al`, first replaces it by a copy.
    fn open_unshared<B: Backend>(&self, backend: &B) -> io::Result<B::File> {
        let file = backend.open(self.name, Access::Write)?;
        if !(file.is_shared()? && backend.copy_for_cut(self.name, file.len()?)?) {
            return Ok(file);
        }
        drop(file);
        self.take_copy(backend)?;
        backend.open(self.name, Access::Write)
    }

    /// Replaces the file by its synced copy.
    fn take_copy(&self, backend: &impl Backend) -> io::Result<()> {
        self.is_name_unsynced.store(true, Relaxed);
        // Do not use `replace`. It may take several steps, which recovery completes only for segments.
        backend.rename(&format!("{}{CUT_SUFFIX}", self.name), self.name)
    }

    /// Returns the error of a failed step. The other slots are intact, so the step can be repeated.
    pub(crate) fn failed(
        &self,
        action: &'static str,
        backend: &impl Backend,
        e: io::Error,
    ) -> BoxedError {
        let e = match e.kind() {
            kind @ (io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => io::Error::new(
                kind,
                "no disk space for the cursor; free some, and try again",
            ),
            _ => e,
        };
        Error::io(action, format!("{}/{}", backend.name(), self.name), e).unchanged()
    }
}
