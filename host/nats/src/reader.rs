//! Finds and reads the blocks of a log.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use proglog::Offset;

use super::{
    block::{Block, Head, SUBJECT},
    cluster::Fault,
    jet_stream::{JetStream, Message},
    lock,
};
use crate::{Error, ErrorKind, Result, scan::READ_BYTES};

/// How many block heads are cached as starting points for searches.
const LANDMARKS_MAX: usize = 256;

pub(super) struct Reader {
    pub(super) stream: JetStream,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    bounds: Bounds,
    landmarks: VecDeque<Head>,
    /// The blocks that were last read or published. Readers at the end of the log share them.
    recent: Arc<[Block]>,
}

/// The first and the last block of a log.
#[derive(Clone, Copy, Default)]
pub(super) struct Bounds {
    pub(super) first: Head,
    pub(super) last: Head,
    /// The stream's last sequence. Exceeds `last.sequence` if the stream ends with a torn tail or with another
    /// program's message.
    pub(super) sequence: u64,
}

impl Reader {
    pub(super) fn new(stream: JetStream) -> Self {
        let cache = Mutex::default();
        Self { stream, cache }
    }

    pub(super) fn bounds(&self) -> Bounds {
        lock(&self.cache).bounds
    }

    /// Returns the size of the cached blocks.
    pub(super) fn cached_bytes(&self) -> u64 {
        let cache = lock(&self.cache);
        cache.recent.iter().map(|it| it.head.bytes).sum()
    }

    /// Asks the leader where the log begins and ends. The bounds never move back.
    pub(super) fn refresh(&self) -> Result<Bounds, Fault> {
        let known = self.bounds();
        let (mut first, mut last, sequence) = (known.first, known.last, known.sequence);
        let status = self.stream.status()?;
        let state = &status.state;
        if state.last_seq < sequence {
            return Err(Fault::Transient(format!(
                "the log's stream ends at message {}, but previously reached message {sequence}",
                state.last_seq
            )));
        }
        if state.last_seq > 0 && state.first_seq > state.last_seq {
            return Err(self.emptied().into());
        }
        for sequence in (state.first_seq.max(sequence + 1)..=state.last_seq).rev() {
            let head = match self.stream.next(sequence, ">")? {
                Some(message) => Head::of(&message)?,
                // A writer has removed a torn tail.
                None if status.is_single() => None,
                // Try the replicas: the leader's copy of the message may be damaged.
                None => Some(self.head(sequence)?.ok_or_else(|| self.emptied())?),
            };
            if let Some(head) = head.filter(|head| head.following == 0) {
                last = head;
                break;
            }
        }
        if last.sequence > 0 && state.first_seq > first.sequence {
            first = self.head(state.first_seq)?.ok_or_else(|| self.emptied())?;
        }
        Ok(lock(&self.cache).advance(first, last, state.last_seq))
    }

    fn emptied(&self) -> Error {
        let message = format!(
            "the last message of the NATS stream {} is damaged or was removed, so the log's end is unknown; start the \
             nodes that are down, or restore a backup",
            self.stream.name
        );
        Error::new(ErrorKind::Corrupt, message)
    }

    /// Makes these blocks visible to readers. NATS must already have acknowledged them.
    pub(super) fn published(&self, blocks: Vec<Block>) {
        let mut cache = lock(&self.cache);
        if let Some(last) = blocks.last() {
            cache.advance(Head::default(), last.head, 0);
        }
        cache.insert(&blocks.into());
    }

    /// Returns about `bytes_max` bytes of consecutive blocks, starting with the block that contains `offset`. Always
    /// returns at least one block.
    pub(super) fn blocks(&self, offset: Offset, bytes_max: usize) -> Result<Blocks> {
        self.bounds().check(offset)?;
        let recent = Arc::clone(&lock(&self.cache).recent);
        if let Some(blocks) = Blocks::with(recent, offset) {
            return Ok(blocks);
        }
        let sequence = self.search(Key::Offset, offset.0)?;
        let of_replica =
            || Blocks::with(self.blocks_of_replica(sequence, bytes_max).into(), offset);
        let blocks = match of_replica().map_or_else(|| self.block_of_leader(sequence, offset), Ok) {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                of_any_replica(of_replica).ok_or(error)
            }
            read => read,
        }?;
        lock(&self.cache).insert(&blocks.all);
        Ok(blocks)
    }

    /// Reads consecutive blocks from one replica, starting at `sequence`. Stops at the first invalid block.
    fn blocks_of_replica(&self, sequence: u64, bytes_max: usize) -> Vec<Block> {
        let mut read: Vec<Block> = Vec::new();
        let end = self.bounds().last.sequence;
        let bytes_max = bytes_max.min(READ_BYTES);
        for message in self.stream.next_of_replica(sequence, bytes_max) {
            let follows = |it: &Head| read.last().is_none_or(|last| last.head.next == it.first);
            let head = Head::of(&message).ok().flatten();
            let head = head.filter(|it| it.sequence <= end && follows(it));
            match head.and_then(|head| Block::of(&message, head).ok()) {
                Some(block) => read.push(block),
                None => break,
            }
        }
        read
    }

    /// Asks the leader for the block that contains `offset`, searching forward from `sequence`.
    fn block_of_leader(&self, mut sequence: u64, offset: Offset) -> Result<Blocks> {
        while let Some((message, head)) = self.of_leader(sequence)?
            && head.first <= offset
        {
            if let Some(blocks) = Blocks::with([Block::of(&message, head)?].into(), offset) {
                return Ok(blocks);
            }
            sequence = head.sequence + 1;
        }
        self.stream
            .cluster
            .retry(|| self.refresh())?
            .check(offset)?;
        let name = &self.stream.name;
        let message = format!("record {offset} is missing from the NATS stream {name}");
        Err(Error::new(ErrorKind::Corrupt, message))
    }

    /// Returns the first offset of the first block whose key is above `value`, or else the log's next offset.
    pub(super) fn first_above(&self, key: Key, value: u64) -> Result<Offset> {
        let Bounds { first, last, .. } = self.bounds();
        if key.of(&first) > value {
            return Ok(first.first);
        }
        if key.of(&last) <= value {
            return Ok(last.next);
        }
        let head = self.head(self.search(key, value)?)?;
        Ok(head.map_or(last.next, |head| head.first))
    }

    /// Returns the sequence of the first block whose key is above `value`. The last block's key must be above `value`.
    /// Uses interpolation search, and bisects after two poor guesses.
    pub(super) fn search(&self, key: Key, value: u64) -> Result<u64> {
        let cache = lock(&self.cache);
        let (mut low, mut high) = (cache.bounds.first, cache.bounds.last);
        if key.of(&low) > value {
            return Ok(low.sequence);
        }
        for &head in &cache.landmarks {
            if (low.sequence..high.sequence).contains(&head.sequence) {
                match key.of(&head) > value {
                    true => high = head,
                    false => low = head,
                }
            }
        }
        drop(cache);
        let mut poor_guesses = 0;
        while let between @ 1.. = high.sequence.saturating_sub(low.sequence + 1) {
            match key {
                Key::Offset if high.first.0 <= value => break,
                Key::Offset if low.next.0 == value => return Ok(low.sequence + 1),
                _ => {}
            }
            let range = key.of(&high).saturating_sub(key.of(&low)).max(1);
            let part =
                u128::from(value - key.of(&low)) * u128::from(between + 1) / u128::from(range);
            let step = match u64::try_from(part) {
                Ok(step) if poor_guesses < 2 => step.min(between - 1),
                _ => between / 2,
            };
            let guess = low.sequence + 1 + step;
            match self.head(guess)?.filter(|it| it.sequence < high.sequence) {
                Some(head) if key.of(&head) > value => high = head,
                Some(head) => low = head,
                None => high.sequence = guess,
            }
            let is_poor = high.sequence - low.sequence > between / 2 + 1;
            poor_guesses = if is_poor { poor_guesses + 1 } else { 0 };
        }
        Ok(high.sequence)
    }

    /// Returns the head of the first block at or after `sequence`.
    fn head(&self, sequence: u64) -> Result<Option<Head>> {
        let of_replica = || {
            let head = Head::of(self.stream.next_of_replica(sequence, 1).first()?).ok()?;
            head.filter(|it| it.sequence == sequence)
        };
        let mut head = of_replica();
        if head.is_none() {
            head = self.of_leader(sequence)?.map(|it| it.1);
        }
        if head.is_none_or(|it| it.sequence != sequence) {
            head = of_any_replica(of_replica).or(head);
        }
        lock(&self.cache).mark(head);
        Ok(head)
    }

    /// Asks the leader for the first block at or after `sequence`.
    fn of_leader(&self, mut sequence: u64) -> Result<Option<(Message, Head)>> {
        let stream = &self.stream;
        while let Some(message) = stream.cluster.retry(|| stream.next(sequence, SUBJECT))? {
            if let Some(head) = Head::of(&message)? {
                return Ok(Some((message, head)));
            }
            sequence = message.sequence + 1;
        }
        Ok(None)
    }
}

/// Fetches a message that the leader has lost. NATS picks the replica at random, so this asks several times.
fn of_any_replica<T>(ask: impl Fn() -> Option<T>) -> Option<T> {
    (0..16).find_map(|_| ask())
}

impl Cache {
    fn advance(&mut self, first: Head, last: Head, sequence: u64) -> Bounds {
        let later = |a: Head, b: Head| if a.sequence < b.sequence { b } else { a };
        let bounds = &mut self.bounds;
        bounds.first = later(bounds.first, first);
        bounds.last = later(later(bounds.last, last), bounds.first);
        bounds.sequence = sequence.max(bounds.sequence).max(bounds.last.sequence);
        *bounds
    }

    fn insert(&mut self, blocks: &Arc<[Block]>) {
        self.mark(blocks.last().map(|it| it.head));
        if blocks.iter().map(|it| it.head.bytes).sum::<u64>() <= 2 * READ_BYTES as u64 {
            self.recent = Arc::clone(blocks);
        }
    }

    fn mark(&mut self, head: Option<Head>) {
        self.landmarks.extend(head);
        if self.landmarks.len() > LANDMARKS_MAX {
            self.landmarks.pop_front();
        }
    }
}

impl Bounds {
    /// Fails if the log does not have this offset.
    pub(super) fn check(&self, offset: Offset) -> Result<()> {
        let (lowest, next) = (self.first.first, self.last.next);
        if (lowest..next).contains(&offset) {
            return Ok(());
        }
        Err(proglog::Error::OffsetOutOfRange {
            offset,
            lowest,
            next,
        }
        .into())
    }
}

/// The field of a block's [`Head`] that a search compares.
#[derive(Clone, Copy)]
pub(super) enum Key {
    Offset,
    Bytes,
    Frames,
    Timestamp,
    Arrival,
}

impl Key {
    fn of(self, head: &Head) -> u64 {
        match self {
            Self::Offset => head.next.0,
            Self::Bytes => head.total_bytes,
            Self::Frames => head.total_frames,
            Self::Timestamp => head.latest_ms,
            Self::Arrival => head.appended_ms,
        }
    }
}

/// One or more consecutive blocks. Their memory is shared between readers.
pub(super) struct Blocks {
    all: Arc<[Block]>,
    skipped: usize,
}

impl Blocks {
    fn with(all: Arc<[Block]>, offset: Offset) -> Option<Self> {
        let skipped = all.partition_point(|it| it.head.next <= offset);
        (all.get(skipped)?.head.first <= offset).then_some(Self { all, skipped })
    }
}

impl std::ops::Deref for Blocks {
    type Target = [Block];

    fn deref(&self) -> &[Block] {
        &self.all[self.skipped..]
    }
}
