//! Reads a compressed segment as the plain store and index that it stands for, byte for byte.

mod cache;

use std::{
    io::{self, Write},
    ops::Range,
    rc::Rc,
    sync::atomic::{AtomicU8, Ordering::Relaxed},
};

use self::cache::Cache;
use super::{
    Access, Backend, BackendFile, if_exists,
    replace::open_current,
    unreadable::{STAND_IN, is_bad_sector, read_around, unreadable},
};
use crate::{
    Damaged, Error, Offset, Result,
    file_names::{FORMAT_FILE, STORE_MAGIC, index_name, store_name},
    format::{
        ENTRY_BYTES, LENGTH_BYTES, block, encode_entry, frame_bytes, parse_gap,
        table::{Border, INDEX_MAGIC, TRAILER_BYTES, Table},
    },
    memory::{self, OutOfMemory},
    report::IndexState,
};

/// The block was read, and does not give its checksum.
const DAMAGED: u8 = 1;
/// A read of the block has failed.
const WAS_UNREADABLE: u8 = 2;

/// An open compressed segment. A damaged block reads as `0xff`, like a bad sector.
#[derive(Debug)]
pub struct Compressed<F> {
    file: F,
    base: Offset,
    table: Table,
    cache: Cache,
    /// For each block, the flags [`DAMAGED`] and [`WAS_UNREADABLE`].
    states: Vec<AtomicU8>,
    /// The lengths of the store's file and the index's.
    file_bytes: (u64, u64),
    index_state: IndexState,
}

/// The plain form of a block.
#[derive(Debug)]
pub(crate) struct Decoded {
    pub(crate) bytes: Vec<u8>,
    /// Where each frame ends, in `bytes` and in the index. A damaged block, or a part of a large frame, is one item.
    pub(crate) ends: Vec<(usize, u64)>,
    pub(crate) is_damaged: bool,
    /// Whether it counts as damaged only because the disk has not delivered it.
    pub(crate) is_unreadable: bool,
}

impl<F: BackendFile> Compressed<F> {
    /// Opens the segment at `base` if it is compressed.
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    pub fn open<B: Backend<File = F>>(backend: &B, base: Offset) -> Result<Option<Self>> {
        let name = store_name(base);
        let opened = open_current(backend, &name, Access::Read)
            .and_then(|store| Ok(Self::of(backend, base, store)?.ok()));
        Ok(opened.map_err(|e| Error::io("read", name, e))?)
    }

    /// Takes the open store of the segment at `base`, or gives it back if it is plain. Either file shows that a segment
    /// is compressed, and has its table, so one bad sector hides nothing. Fails if unreadable bytes leave the form or
    /// the table unknown.
    pub(crate) fn of<B: Backend<File = F>>(
        backend: &B,
        base: Offset,
        store: F,
    ) -> io::Result<Result<Self, F>> {
        let start = read_start(&store)?;
        if start.is_some_and(|it| frame_bytes(&it, u64::MAX) > Some(LENGTH_BYTES)) {
            return Ok(Err(store));
        }
        let index = if_exists(open_current(backend, &index_name(base), Access::Read))?;
        let index_start = index.as_ref().map(read_start).transpose()?.flatten();
        let (has_magic, index_has_magic) =
            (start == Some(STORE_MAGIC), index_start == Some(INDEX_MAGIC));
        let is_compressed = has_magic || index_has_magic;
        // A store of zeros is plain unless its index is seen to say otherwise, or might.
        let is_hidden = start.is_none() || index.is_some() && index_start.is_none();
        if !is_compressed && !(is_hidden && may_be_compressed(backend)?) {
            return Ok(Err(store));
        }
        let mut is_readable = true;
        let copy = match &index {
            Some(index) if index_has_magic => read_table(index, &mut is_readable)?,
            _ => None,
        };
        let own = read_table(&store, &mut is_readable)?;
        let index_state = match index {
            _ if !has_magic || own.is_none() => IndexState::Needed,
            None => IndexState::Missing,
            Some(_) if own == copy => IndexState::Sound,
            Some(_) => IndexState::Disagrees,
        };
        let table = match own.or(copy) {
            Some(table) => table,
            None if !is_compressed && (is_readable || index_start.is_some()) => {
                return Ok(Err(store));
            }
            None if is_readable && !is_hidden => Table::of_damaged(store.len()?)?,
            None => return Err(unreadable()),
        };
        memory::require_lasting(table.blocks())?;
        Ok(Ok(Self {
            states: Vec::from_iter((0..table.blocks()).map(|_| AtomicU8::new(0))),
            file_bytes: (store.len()?, index.map_or(Ok(0), |it| it.len())?),
            cache: Cache::new(),
            file: store,
            base,
            table,
            index_state,
        }))
    }

    pub(crate) fn file(&self) -> &F {
        &self.file
    }

    pub(crate) fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the lengths of the store's file and the index's.
    pub fn file_bytes(&self) -> (u64, u64) {
        self.file_bytes
    }

    /// Returns the length of the plain store.
    pub fn plain_bytes(&self) -> u64 {
        self.table.end().plain
    }

    /// Returns the number of entries in the plain index.
    pub fn entries(&self) -> u64 {
        self.table.end().entries
    }

    /// Returns [`IndexState::Sound`] if both files have an intact table.
    pub(crate) fn index_state(&self) -> IndexState {
        self.index_state
    }

    /// Returns why some of these bytes of the plain store were replaced in a read, if they were.
    pub(crate) fn damage_in(&self, bytes: Range<u64>) -> Option<Damaged> {
        let (first, last) = (bytes.start, bytes.end.checked_sub(1)?);
        let blocks = self.states.iter().take(self.table.block_at(last) + 1);
        let blocks = blocks.skip(self.table.block_at(first));
        match blocks.fold(0, |all, it| all | it.load(Relaxed)) {
            _ if bytes.is_empty() => None,
            0 => None,
            DAMAGED => Some(Damaged::Checksum),
            _ => Some(Damaged::Unreadable),
        }
    }

    /// Returns whether the disk now delivers the block at this position of the plain store, after it failed to.
    pub(crate) fn is_readable_again(&self, position: u64) -> bool {
        let number = self.table.block_at(position);
        self.damage_in(position..position.saturating_add(1)) == Some(Damaged::Unreadable)
            && (self.table.block(number))
                .is_some_and(|it| self.decoded(number, it).is_ok_and(|it| !it.is_unreadable))
    }

    /// Like [`BackendFile::read_at`] of the plain store.
    pub(super) fn read_store(&self, mut buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let number = self.table.block_at(position);
        let Some(borders) = self.table.block(number) else {
            return Ok(0);
        };
        let decoded = self.decoded(number, borders)?;
        buffer.write(&decoded.bytes[length(borders[0].plain..position)..])
    }

    /// Like [`BackendFile::read_at`] of the plain index, which has no holes.
    ///
    /// # Errors
    ///
    /// The store cannot be read, or memory is short.
    pub fn read_index(&self, mut buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let number = self.table.block_of_entry(position / ENTRY_BYTES);
        let Some([from, to]) = self.table.block(number) else {
            return Ok(0);
        };
        let (mut at, room) = (position, buffer.len());
        // The table has the first entry of each block.
        let last = (position.saturating_add(room as u64).saturating_sub(1) / ENTRY_BYTES)
            .min(to.entries - 1);
        let decoded = (last > from.entries).then(|| self.decoded(number, [from, to]));
        let decoded = decoded.transpose()?;
        let ends = decoded.as_ref().map_or(&[][..], |it| &it.ends);
        while !buffer.is_empty() && at / ENTRY_BYTES <= last {
            let n = at / ENTRY_BYTES;
            let before = ends[..ends.partition_point(|it| it.1 <= n)].last();
            let start = from.plain + before.map_or(0, |it| it.0 as u64);
            let entry = encode_entry(u32::try_from(n).unwrap_or(u32::MAX), start);
            at += buffer.write(&entry[length(n * ENTRY_BYTES..at)..])? as u64;
        }
        Ok(room - buffer.len())
    }

    /// Returns a block as it is in the file.
    pub(crate) fn stored(&self, [from, to]: [Border; 2]) -> io::Result<Vec<u8>> {
        read(&self.file, from.stored..to.stored, &mut true)
    }

    /// Returns the plain form of the block that has this number and these borders.
    pub(crate) fn decoded(
        &self,
        number: usize,
        [from, to]: [Border; 2],
    ) -> io::Result<Rc<Decoded>> {
        /// More than the memory that decoding takes for each plain byte.
        const MEMORY_PER_BYTE: usize = 5;
        let bytes = length(from.plain..to.plain);
        let memory_bytes = MEMORY_PER_BYTE * bytes + length(from.stored..to.stored);
        self.cache.get(number, memory_bytes, &|| {
            let mut is_readable = true;
            let stored = match read(&self.file, from.stored..to.stored, &mut is_readable) {
                // Even the file's length is unreadable.
                Err(e) if is_bad_sector(&e) => {
                    is_readable = false;
                    Vec::new()
                }
                stored => stored?,
            };
            let plain = block::decode(&stored, bytes);
            let is_damaged = plain.is_none();
            if is_damaged {
                let state = if is_readable { DAMAGED } else { WAS_UNREADABLE };
                self.states[number].fetch_or(state, Relaxed);
            }
            let bytes = plain.unwrap_or_else(|| vec![STAND_IN; bytes]);
            let ends = frame_ends(&bytes, self.base, from.entries..to.entries)?;
            Ok(Decoded {
                bytes,
                ends,
                is_damaged,
                is_unreadable: is_damaged && !is_readable,
            })
        })
    }
}

/// Returns [`Decoded::ends`] for a block with these index `entries`. The last item ends with both.
fn frame_ends(
    plain: &[u8],
    base: Offset,
    entries: Range<u64>,
) -> Result<Vec<(usize, u64)>, OutOfMemory> {
    let (mut ends, mut at, mut next) = (Vec::new(), 0, entries.start);
    while let Some(bytes) = frame_bytes(&plain[at..], (plain.len() - at) as u64) {
        let gap = parse_gap(&plain[at..at + bytes]);
        next = gap.map_or(0, |it| it.next().since(base)).max(next + 1);
        at += bytes;
        if next >= entries.end || at == plain.len() {
            break;
        }
        memory::reserve(&mut ends, 2)?;
        ends.push((at, next));
    }
    ends.push((plain.len(), entries.end));
    Ok(ends)
}

/// Returns whether the log has the file that announces compressed segments.
fn may_be_compressed(backend: &impl Backend) -> io::Result<bool> {
    Ok(if_exists(backend.open(FORMAT_FILE, Access::Read))?.is_some())
}

/// Returns the first bytes of a file, or `None` if they cannot be read. A short file is padded with zeros.
fn read_start(file: &impl BackendFile) -> io::Result<Option<[u8; LENGTH_BYTES]>> {
    let (mut start, mut is_readable) = ([0; LENGTH_BYTES], true);
    read_around(file, &mut start, 0, |_| is_readable = false)?;
    Ok(is_readable.then_some(start))
}

/// Reads the table at the end of a file.
fn read_table(file: &impl BackendFile, is_readable: &mut bool) -> io::Result<Option<Table>> {
    let end = file.len()?;
    let trailer = end.saturating_sub(TRAILER_BYTES as u64)..end;
    let trailer = read(file, trailer, is_readable)?;
    match Table::bytes_of(&trailer).and_then(|bytes| end.checked_sub(bytes)) {
        Some(start) => Ok(Table::decode(&read(file, start..end, is_readable)?)?),
        None => Ok(None),
    }
}

/// Returns fewer bytes at the end of the file. Clears `is_readable` at a bad sector.
fn read(file: &impl BackendFile, bytes: Range<u64>, is_readable: &mut bool) -> io::Result<Vec<u8>> {
    let mut buffer = memory::zeroed(length(bytes.clone()))?;
    let read = read_around(file, &mut buffer, bytes.start, |_| *is_readable = false)?;
    buffer.truncate(read);
    Ok(buffer)
}

fn length(bytes: Range<u64>) -> usize {
    usize::try_from(bytes.end - bytes.start).unwrap_or(usize::MAX)
}
