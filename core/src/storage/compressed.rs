//! Reads a compressed segment as the plain store and index that it stands for, byte for byte.

mod cache;

use std::{
    io::{self, Write},
    ops::Range,
    rc::Rc,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use self::cache::Cache;
use super::{
    Access, Backend, BackendFile,
    replace::open_current,
    unreadable::{STAND_IN, read_around},
};
use crate::{
    Error, Offset, Result,
    file_names::{STORE_MAGIC, index_name, store_name},
    format::{
        ENTRY_BYTES, LENGTH_BYTES, block, encode_entry, frame_bytes, parse_gap,
        table::{Border, INDEX_MAGIC, TRAILER_BYTES, Table},
    },
    memory::{self, OutOfMemory},
    report::IndexState,
};

/// An open compressed segment. A damaged block reads as `0xff`, like a bad sector.
#[derive(Debug)]
pub struct Compressed<F> {
    file: F,
    base: Offset,
    table: Table,
    cache: Cache,
    /// For each block, whether it was damaged when it was last read.
    is_damaged: Vec<AtomicBool>,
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
}

/// Returns whether a store is plain for certain, because it begins with a frame's possible length.
fn begins_plain(store: &impl BackendFile) -> io::Result<bool> {
    let mut start = [0; LENGTH_BYTES];
    read_around(store, &mut start, 0, |_| ())?;
    Ok(frame_bytes(&start, u64::MAX).is_some_and(|it| it > LENGTH_BYTES))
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
    /// is compressed, and has its table, so one bad sector hides nothing.
    pub(crate) fn of<B: Backend<File = F>>(
        backend: &B,
        base: Offset,
        store: F,
    ) -> io::Result<Result<Self, F>> {
        if begins_plain(&store)? {
            return Ok(Err(store));
        }
        let index = match open_current(backend, &index_name(base), Access::Read) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        let copy = match &index {
            Some(index) if read(index, 0..INDEX_MAGIC.len() as u64)? == INDEX_MAGIC => {
                read_table(index)?
            }
            _ => None,
        };
        let has_magic = read(&store, 0..STORE_MAGIC.len() as u64)? == STORE_MAGIC;
        if !has_magic && copy.is_none() {
            return Ok(Err(store));
        }
        let own = read_table(&store)?;
        let index_state = match index {
            _ if !has_magic || own.is_none() => IndexState::Needed,
            None => IndexState::Missing,
            Some(_) if own == copy => IndexState::Sound,
            Some(_) => IndexState::Disagrees,
        };
        let Some(table) = own.or(copy) else {
            return Ok(Err(store));
        };
        memory::require_lasting(table.blocks())?;
        Ok(Ok(Self {
            is_damaged: Vec::from_iter((0..table.blocks()).map(|_| false.into())),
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

    /// Returns whether any of these bytes of the plain store is known to be in a damaged block.
    pub(crate) fn has_damage(&self, bytes: Range<u64>) -> bool {
        let (first, last) = (bytes.start, bytes.end.saturating_sub(1));
        let blocks = self.is_damaged.iter().take(self.table.block_at(last) + 1);
        first <= last && (blocks.skip(self.table.block_at(first))).any(|it| it.load(Relaxed))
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
        read(&self.file, from.stored..to.stored)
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
            let plain = block::decode(&self.stored([from, to])?, bytes);
            let is_damaged = plain.is_none();
            self.is_damaged[number].store(is_damaged, Relaxed);
            let bytes = plain.unwrap_or_else(|| vec![STAND_IN; bytes]);
            let ends = frame_ends(&bytes, self.base, from.entries..to.entries)?;
            Ok(Decoded {
                bytes,
                ends,
                is_damaged,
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

/// Reads the table at the end of a file.
fn read_table(file: &impl BackendFile) -> io::Result<Option<Table>> {
    let end = file.len()?;
    let trailer = read(file, end.saturating_sub(TRAILER_BYTES as u64)..end)?;
    match Table::bytes_of(&trailer).and_then(|bytes| end.checked_sub(bytes)) {
        Some(start) => Ok(Table::decode(&read(file, start..end)?)?),
        None => Ok(None),
    }
}

/// Returns fewer bytes at the end of the file.
fn read(file: &impl BackendFile, bytes: Range<u64>) -> io::Result<Vec<u8>> {
    let mut buffer = memory::zeroed(length(bytes.clone()))?;
    let read = read_around(file, &mut buffer, bytes.start, |_| ())?;
    buffer.truncate(read);
    Ok(buffer)
}

fn length(bytes: Range<u64>) -> usize {
    usize::try_from(bytes.end - bytes.start).unwrap_or(usize::MAX)
}
