//! The table of a compressed segment's blocks, with which both of its files end.

use xxhash_rust::xxh3::xxh3_64;

use super::block::{PLAIN_BYTES_MAX, STORED_BYTES_MAX};
use crate::{
    file_names::STORE_MAGIC,
    memory::{self, OutOfMemory},
};

/// The first bytes of a compressed segment's index. Like every index, it begins with four zeros.
pub(crate) const INDEX_MAGIC: [u8; 8] = *b"\0\0\0\0log\x03";
/// The most offsets that a compressed segment has, so that a crafted table cannot ask for endless index entries.
pub(crate) const ENTRIES_MAX: u64 = 1 << 24;
/// The size of the number of rows, the flags and the checksum.
pub(crate) const TRAILER_BYTES: usize = 16;
const ROW_BYTES: usize = 12;

/// The place where a block begins or ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Border {
    /// The position in the compressed store.
    pub(crate) stored: u64,
    /// The position in the plain store.
    pub(crate) plain: u64,
    /// The number of entries in the plain index.
    pub(crate) entries: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Table {
    /// The start of each block, and the end of the last.
    borders: Vec<Border>,
    /// Whether the plain index has [holes](crate::index::hole_in).
    pub(crate) has_holes: bool,
}

impl Table {
    pub(crate) fn new(has_holes: bool) -> Self {
        let start = Border {
            stored: STORE_MAGIC.len() as u64,
            plain: 0,
            entries: 0,
        };
        let borders = vec![start];
        Self { borders, has_holes }
    }

    /// Returns a stand-in for the table of a store of `file_bytes` bytes that has lost both copies: one damaged block.
    pub(crate) fn of_damaged(file_bytes: u64) -> Result<Self, OutOfMemory> {
        let (mut table, magic_bytes) = (Self::new(false), STORE_MAGIC.len() as u64);
        table.push([file_bytes.saturating_sub(magic_bytes), magic_bytes, 1])?;
        Ok(table)
    }

    /// Adds a block with these sizes, and this many index entries.
    pub(crate) fn push(&mut self, [stored, plain, entries]: [u64; 3]) -> Result<(), OutOfMemory> {
        let start = self.end();
        memory::reserve(&mut self.borders, 1)?;
        self.borders.push(Border {
            stored: start.stored + stored,
            plain: start.plain + plain,
            entries: start.entries + entries,
        });
        Ok(())
    }

    pub(crate) fn end(&self) -> Border {
        self.borders[self.blocks()]
    }

    pub(crate) fn blocks(&self) -> usize {
        self.borders.len() - 1
    }

    /// Returns the start and the end of a block, or `None` after the last.
    pub(crate) fn block(&self, number: usize) -> Option<[Border; 2]> {
        self.borders.get(number..)?.first_chunk().copied()
    }

    /// Returns the number of the block that holds a position of the plain store.
    pub(crate) fn block_at(&self, position: u64) -> usize {
        self.borders.partition_point(|it| it.plain <= position) - 1
    }

    /// Returns the number of the block in which the frame of an index entry begins.
    pub(crate) fn block_of_entry(&self, entry: u64) -> usize {
        self.borders.partition_point(|it| it.entries <= entry) - 1
    }

    /// Returns `None` if the segment has too many offsets.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let mut table = Vec::with_capacity(self.blocks() * ROW_BYTES + TRAILER_BYTES);
        let rows = self.borders.windows(2).flat_map(|pair| {
            let (from, to) = (pair[0], pair[1]);
            let (stored, plain) = (to.stored - from.stored, to.plain - from.plain);
            [stored, plain, to.entries - from.entries]
        });
        for number in rows.chain([self.blocks() as u64, self.has_holes.into()]) {
            table.extend(u32::try_from(number).ok()?.to_be_bytes());
        }
        table.extend(xxh3_64(&table).to_be_bytes());
        (self.end().entries <= ENTRIES_MAX).then_some(table)
    }

    /// Returns the size of the table that ends with `trailer`.
    pub(crate) fn bytes_of(trailer: &[u8]) -> Option<u64> {
        let rows = u32::from_be_bytes(*trailer.first_chunk()?);
        Some(u64::from(rows) * ROW_BYTES as u64 + TRAILER_BYTES as u64)
    }

    /// Returns `None` if the table is damaged.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Option<Self>, OutOfMemory> {
        let checked = (bytes.split_last_chunk())
            .filter(|(rest, checksum)| xxh3_64(rest).to_be_bytes() == **checksum);
        let Some((rows, &[.., flags])) = checked.and_then(|it| it.0.split_last_chunk::<8>()) else {
            return Ok(None);
        };
        let mut table = Self::new(flags & 1 == 1);
        memory::reserve(&mut table.borders, rows.len() / ROW_BYTES)?;
        for row in rows.as_chunks::<4>().0.as_chunks::<3>().0 {
            let [stored, plain, entries] = row.map(|it| u64::from(u32::from_be_bytes(it)));
            let fits = stored <= STORED_BYTES_MAX as u64
                && (1..=PLAIN_BYTES_MAX as u64).contains(&plain)
                && table.end().entries + entries <= ENTRIES_MAX;
            if !fits {
                return Ok(None);
            }
            table.push([stored, plain, entries])?;
        }
        Ok((table.end().entries > 0).then_some(table))
    }
}
