//! The table of producers as its file holds it: see `FORMAT.md`, "Producers".

use std::collections::BinaryHeap;

use prost::encoding::{decode_varint, encode_varint};
use xxhash_rust::xxh3::xxh3_64;

use super::{Appended, BATCHES_MAX, Id, PRODUCERS_MAX, ProducerTable, Sequences, last_to};
use crate::{
    Offset, Producer, Record,
    memory::{self, OutOfMemory},
};

const CHECKSUM_BYTES: usize = 8;
/// The checksum, the end, the last record's checksum and the flags.
const HEAD_BYTES: usize = CHECKSUM_BYTES + 17;
/// A batch is four varints.
const BATCH_BYTES_MAX: usize = 40;
/// A producer's id, its length, and the number of its batches.
const PRODUCER_BYTES_MAX: usize = Producer::ID_BYTES_MAX + 2;

/// The remembered batches of the records below an offset.
#[derive(Debug)]
pub(crate) struct Checkpoint {
    /// No batch has this offset or a higher one.
    pub(crate) end: Offset,
    /// Whether the records below `end` may have batches that belong in the table, and are not in `batches`.
    pub(crate) is_partial: bool,
    /// In the order of their offsets.
    pub(crate) batches: Vec<StoredBatch>,
    /// The last bytes of the frame before `end`, as the file has them.
    last_checksum: [u8; CHECKSUM_BYTES],
}

/// A batch in a [`Checkpoint`]. Batches are ordered by their offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StoredBatch {
    pub(super) appended: Appended,
    pub(super) id: Id,
}

impl StoredBatch {
    pub(crate) fn end(&self) -> Offset {
        self.appended.end()
    }

    /// Returns whether `record` has the producer and the sequence of the batch's last record.
    pub(crate) fn ends_with(&self, record: &Record) -> bool {
        let last = self.appended.sequences.last;
        (record.producer()).is_some_and(|it| it.id == self.id.bytes() && it.sequence == last)
    }
}

impl Checkpoint {
    /// No valid file is longer.
    pub(crate) const BYTES_MAX: usize =
        HEAD_BYTES + PRODUCERS_MAX * (PRODUCER_BYTES_MAX + BATCHES_MAX * BATCH_BYTES_MAX);

    /// Returns a checkpoint that knows nothing about the records below `end`.
    pub(crate) fn empty(end: Offset) -> Self {
        Self {
            end,
            is_partial: true,
            batches: Vec::new(),
            last_checksum: [0; _],
        }
    }

    /// Returns the checkpoint of a table that has noted all records below `end`, and perhaps later ones.
    pub(crate) fn of(table: &ProducerTable, end: Offset) -> Result<Self, OutOfMemory> {
        let mut batches = Vec::new();
        for (&id, appended) in &table.appended {
            memory::reserve(&mut batches, BATCHES_MAX)?;
            let newest = appended.iter().rev().take(BATCHES_MAX);
            batches.extend(newest.map(|&appended| StoredBatch { appended, id }));
        }
        Ok(Self {
            is_partial: false,
            batches: sorted(batches),
            ..Self::empty(end.max(table.end()))
        })
    }

    /// Returns the offset below which the table needs no records.
    pub(crate) fn covers(&self) -> Offset {
        if self.is_partial { Offset(0) } else { self.end }
    }

    /// Returns whether `record` is the one that was before `end` when the file was written.
    pub(crate) fn ends_with(&self, record: &Record) -> bool {
        record.frame().ends_with(&self.last_checksum)
    }

    pub(crate) fn has_last_checksum(&self) -> bool {
        self.last_checksum != [0; CHECKSUM_BYTES]
    }

    /// Forgets the records from `next` on. Returns whether that is a change.
    pub(crate) fn truncate(&mut self, next: Offset) -> bool {
        while self.batches.pop_if(|it| it.end() > next).is_some() {
            // The batch may have displaced an older one, or its first records may stay.
            self.is_partial = true;
        }
        let is_changed = next < self.end;
        self.end = self.end.min(next);
        is_changed
    }

    /// Returns the contents of the file. `last` is the record before `end`, if the log has it.
    pub(crate) fn encode(&self, last: Option<&Record>) -> Result<Vec<u8>, OutOfMemory> {
        let mut table = ProducerTable::default();
        for batch in &self.batches {
            table.reserve(1)?;
            table.note_stored(batch);
        }
        let mut bytes = memory::zeroed(CHECKSUM_BYTES)?;
        let last_checksum = last.and_then(|it| it.frame().last_chunk());
        bytes.extend_from_slice(&self.end.0.to_be_bytes());
        bytes.extend_from_slice(last_checksum.unwrap_or(&[0; CHECKSUM_BYTES]));
        bytes.push(self.is_partial.into());
        for &(end, id) in &table.by_end {
            if last_to(&table.appended, id, end).is_none() {
                continue;
            }
            memory::reserve(
                &mut bytes,
                PRODUCER_BYTES_MAX + BATCHES_MAX * BATCH_BYTES_MAX,
            )?;
            let batches = &table.appended[&id];
            bytes.push(id.1);
            bytes.extend_from_slice(id.bytes());
            encode_varint(batches.len() as u64, &mut bytes);
            let (mut offset, mut sequence) = (0, 0);
            for &Appended { first, sequences } in batches {
                for number in [
                    first.0.wrapping_sub(offset),
                    sequences.count,
                    sequences.first - sequence,
                    sequences.last - sequences.first,
                ] {
                    encode_varint(number, &mut bytes);
                }
                (offset, sequence) = (first.0, sequences.last);
            }
        }
        let checksum = xxh3_64(&bytes[CHECKSUM_BYTES..]);
        bytes[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_be_bytes());
        Ok(bytes)
    }

    /// Returns `None` if the contents are damaged.
    pub(crate) fn decode(contents: &[u8]) -> Result<Option<Self>, OutOfMemory> {
        let Some((mut checkpoint, mut rest)) = Self::decode_head(contents) else {
            return Ok(None);
        };
        while !rest.is_empty() {
            memory::reserve(&mut checkpoint.batches, BATCHES_MAX)?;
            if checkpoint.decode_producer(&mut rest).is_none() {
                return Ok(None);
            }
        }
        checkpoint.batches = sorted(checkpoint.batches);
        Ok(Some(checkpoint))
    }

    fn decode_head(contents: &[u8]) -> Option<(Self, &[u8])> {
        let (checksum, covered) = contents.split_first_chunk()?;
        let (end, rest) = covered.split_first_chunk()?;
        let (&last_checksum, rest) = rest.split_first_chunk()?;
        let (flags, rest) = rest.split_first()?;
        let checkpoint = Self {
            is_partial: flags & 1 != 0,
            last_checksum,
            ..Self::empty(Offset(u64::from_be_bytes(*end)))
        };
        (*checksum == xxh3_64(covered).to_be_bytes()).then_some((checkpoint, rest))
    }

    fn decode_producer(&mut self, rest: &mut &[u8]) -> Option<()> {
        let id_bytes = usize::from(*rest.split_off_first()?);
        let id = Id::of(rest.split_off(..id_bytes)?)?;
        let (mut offset, mut last) = (0_u64, 0_u64);
        for _ in 0..varint(rest).filter(|&it| it <= BATCHES_MAX as u64)? {
            offset = offset.checked_add(varint(rest)?)?;
            let room = self.end.0.checked_sub(offset)?.min(u32::MAX.into());
            let count = varint(rest).filter(|it| (1..=room).contains(it))?;
            let first = last.checked_add(varint(rest)?)?;
            last = first.checked_add(varint(rest)?)?;
            let appended = Appended {
                first: Offset(offset),
                sequences: Sequences { first, last, count },
            };
            self.batches.push(StoredBatch { appended, id });
        }
        Some(())
    }
}

/// Uses heapsort, which keeps the browser's download small.
fn sorted(batches: Vec<StoredBatch>) -> Vec<StoredBatch> {
    BinaryHeap::from(batches).into_sorted_vec()
}

fn varint(rest: &mut &[u8]) -> Option<u64> {
    decode_varint(rest).ok()
}
