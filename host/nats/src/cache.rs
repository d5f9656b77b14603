//! Caches recently published or downloaded blocks for all logs of a connection. Blocks are immutable.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Mutex,
};

use bytes::Bytes;
use proglog::{Offset, format::Frames};

use crate::{
    block::{Block, Head},
    copy::joined,
    lock,
};

/// The approximate memory that a block takes besides its frames.
const ENTRY_BYTES: u64 = 320;
/// A block is cached only if it takes at most 1/`BLOCKS_MIN` of the cache.
const BLOCKS_MIN: u64 = 16;

pub(super) struct BlockCache {
    bytes_max: u64,
    entries: Mutex<Entries>,
}

/// A cache key: the id of an open log, and the block's end offset (exclusive).
type Place = (u64, Offset);

#[derive(Default)]
struct Entries {
    blocks: BTreeMap<Place, (Head, Bytes)>,
    oldest_first: VecDeque<Place>,
    bytes: u64,
}

impl BlockCache {
    pub(super) fn new(bytes_max: u64) -> Self {
        let entries = Mutex::default();
        Self { bytes_max, entries }
    }

    pub(super) fn insert(&self, log: u64, blocks: &[Block]) {
        let fits = |it: &&Block| (1..self.bytes_max / BLOCKS_MIN).contains(&it.head.bytes);
        for Block { head, frames } in blocks.iter().filter(fits) {
            // Copy the frames, because they may be part of a much larger buffer.
            let (place, payload) = ((log, head.next), Box::<[u8]>::from(joined(frames)));
            let entries = &mut *lock(&self.entries);
            if entries
                .blocks
                .insert(place, (*head, payload.into()))
                .is_none()
            {
                entries.oldest_first.push_back(place);
                entries.bytes += head.bytes + ENTRY_BYTES;
            }
            while entries.bytes > self.bytes_max
                && let Some(oldest) = entries.oldest_first.pop_front()
                && let Some((head, _)) = entries.blocks.remove(&oldest)
            {
                entries.bytes -= head.bytes + ENTRY_BYTES;
            }
        }
    }

    /// Returns about `bytes_max` bytes of blocks, starting with the one that contains `offset`. Stops at a cache miss.
    pub(super) fn blocks(&self, log: u64, offset: Offset, bytes_max: usize) -> Vec<Block> {
        let (mut found, mut next, mut bytes) = (Vec::new(), offset, 0);
        let places = (log, offset.next())..=(log, Offset(u64::MAX));
        for (_, (head, payload)) in lock(&self.entries).blocks.range(places) {
            if head.first > next || bytes >= bytes_max.max(1) {
                break;
            }
            (next, bytes) = (head.next, bytes + payload.len());
            found.push((*head, payload.clone()));
        }
        let parse = |(head, payload): (Head, Bytes)| {
            let frames = Frames::new(payload).checked_from(head.first).ok()?;
            Some(Block { head, frames })
        };
        found.into_iter().map_while(parse).collect()
    }
}
