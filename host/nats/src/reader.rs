//! Finds and reads the blocks of a log.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use proglog::Offset;

use super::{
    block::{Block, Head},
    cluster::Fault,
    jet_stream::{JetStream, Status},
    lock,
    message::Message,
    random,
};
use crate::{Error, ErrorKind, HomeBackend, Result, scan::READ_BYTES};

/// How many block heads from recent reads are cached, so that a scan continues without a search.
const LANDMARKS_MAX: usize = 256;
/// How many block heads from searches are cached. They take at most 640 KiB.
const INDEX_MAX: usize = 8192;

pub(super) struct Reader {
    pub(super) stream: JetStream,
    pub(super) home: Arc<dyn HomeBackend>,
    /// Identifies the log in the connection's cache of blocks.
    id: u64,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    bounds: Bounds,
    landmarks: VecDeque<Head>,
    /// Block heads that earlier searches probed, sorted by sequence. A search whose first guess is right adds none.
    index: Vec<Head>,
    /// The blocks that were last read or published. Readers at the end of the log share them.
    recent: Arc<[Block]>,
}

/// A message, and the head of its block.
type Probed = (Message, Head);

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
    pub(super) fn new(stream: JetStream, home: Arc<dyn HomeBackend>) -> Self {
        let (id, seen) = (random(), Mutex::default());
        Self {
            stream,
            home,
            id,
            seen,
        }
    }

    pub(super) fn bounds(&self) -> Bounds {
        lock(&self.seen).bounds
    }

    /// Returns the size of the recent blocks and of the index.
    pub(super) fn memory_bytes(&self) -> u64 {
        let seen = lock(&self.seen);
        bytes_of(&seen.recent) + size_of_val(&*seen.index) as u64
    }

    /// Asks the leader where the log begins and ends. The bounds never move back.
    pub(super) fn refresh(&self) -> Result<Bounds, Fault> {
        Ok(self.look()?.0)
    }

    /// Like [`Reader::refresh`], but retries while the cluster is unavailable.
    pub(super) fn refreshed(&self) -> Result<Bounds> {
        self.stream.cluster.retry(|| self.refresh())
    }

    /// Like [`Reader::refresh`], but also returns the stream's status.
    pub(super) fn look(&self) -> Result<(Bounds, Status), Fault> {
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
            let found = match self.stream.next(sequence, ">")? {
                Some(message) => Head::of(&message)?.map(|head| (message, head)),
                // Skip a message of an incomplete batch that a writer has removed.
                None if status.is_single() && !self.stream.counts(sequence)? => None,
                None if status.is_single() => return Err(self.emptied().into()),
                // Try the replicas: the leader's copy of the message may be damaged.
                None => Some(self.probe(sequence)?.ok_or_else(|| self.emptied())?),
            };
            if let Some((message, head)) = found.filter(|(_, head)| head.following == 0) {
                // Cache the block, because subscribers will read it next.
                if last.sequence > 0
                    && head.splits == 0
                    && let Ok(block) = Block::of(&[message], head)
                {
                    self.keep(&[block].into());
                }
                last = head;
                break;
            }
        }
        if last.sequence > 0 && state.first_seq > first.sequence {
            (_, first) = self.probe(state.first_seq)?.ok_or_else(|| self.emptied())?;
        }
        let bounds = lock(&self.seen).advance(first, last, state.last_seq);
        Ok((bounds, status))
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
        let last = blocks.last().map(|it| it.head).unwrap_or_default();
        if bytes_of(&blocks) <= 2 * READ_BYTES as u64 {
            self.keep(&blocks.into());
        }
        lock(&self.seen).advance(Head::default(), last, 0);
    }

    fn keep(&self, blocks: &Arc<[Block]>) {
        self.stream.cluster.cache.insert(self.id, blocks);
        lock(&self.seen).insert(blocks);
    }

    /// Returns about `bytes_max` bytes of consecutive blocks, starting with the block that contains `offset`. Always
    /// returns at least one block.
    pub(super) fn blocks(&self, offset: Offset, bytes_max: usize) -> Result<Blocks> {
        self.bounds().check(offset)?;
        let recent = Arc::clone(&lock(&self.seen).recent);
        if let Some(blocks) = Blocks::with(recent, offset) {
            return Ok(blocks);
        }
        let bytes_max = bytes_max.min(READ_BYTES);
        let cached = self.stream.cluster.cache.blocks(self.id, offset, bytes_max);
        if let Some(blocks) = Blocks::with(cached.into(), offset) {
            lock(&self.seen).insert(&blocks.all);
            return Ok(blocks);
        }
        let (sequence, probed) = self.find(SearchKey::Offset, offset.0)?;
        let of_replica = |probed| {
            let blocks = self.blocks_of_replica(sequence, probed, bytes_max);
            Blocks::with(blocks.into(), offset)
        };
        let of_leader = || self.block_of_leader(sequence, offset);
        let blocks = match of_replica(probed).map_or_else(of_leader, Ok) {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                of_any_replica(|| of_replica(None)).ok_or(error)
            }
            read => read,
        }?;
        self.keep(&blocks.all);
        Ok(blocks)
    }

    /// Reads consecutive blocks from one replica, starting at `sequence`. Stops at the first invalid block. `probed` is
    /// a message of the first block that was downloaded already.
    fn blocks_of_replica(
        &self,
        sequence: u64,
        probed: Option<Probed>,
        bytes_max: usize,
    ) -> Vec<Block> {
        let end = self.bounds().last.sequence;
        let messages = match probed {
            Some((message, head)) if head.splits > 0 || head.bytes >= bytes_max as u64 => {
                vec![message]
            }
            _ => self.stream.next_of_replica(sequence, bytes_max),
        };
        let (mut read, mut rest): (Vec<Block>, _) = (Vec::new(), &messages[..]);
        while let Some(Ok(Some(head))) = rest.first().map(Head::of)
            && head.sequence <= end
            && read.last().is_none_or(|last| last.head.next == head.first)
        {
            let parts = rest.partition_point(|it| it.sequence <= head.sequence);
            let is_wanted = read.is_empty() || parts as u64 > head.splits;
            match is_wanted.then(|| self.block(head, &rest[..parts])) {
                Some(Ok(block)) => read.push(block),
                _ => break,
            }
            rest = &rest[parts..];
        }
        read
    }

    /// Assembles a block from `known`, which has at least one of its messages. Fetches the remaining messages.
    fn block(&self, head: Head, known: &[Message]) -> Result<Block> {
        if head.splits == 0 {
            return Block::of(known, head);
        }
        let mut parts = Vec::new();
        for sequence in head.start()..=head.sequence {
            let part = match known.iter().find(|it| it.sequence == sequence) {
                Some(part) => Some(part.clone()),
                None => self.probe(sequence)?.map(|(part, _)| part),
            };
            match part.filter(|it| it.sequence == sequence) {
                Some(part) => parts.push(part),
                None => return Err(self.missing(head.first)),
            }
        }
        Block::of(&parts, head)
    }

    /// Asks the leader for the block that contains `offset`, searching forward from `sequence`.
    fn block_of_leader(&self, mut sequence: u64, offset: Offset) -> Result<Blocks> {
        while let Some((message, head)) = self.of_leader(sequence)?
            && head.first <= offset
        {
            if let Some(blocks) = Blocks::with([self.block(head, &[message])?].into(), offset) {
                return Ok(blocks);
            }
            sequence = head.sequence + 1;
        }
        Err(self.missing(offset))
    }

    /// Returns the error for a record that NATS lacks: `OffsetOutOfRange` if it was truncated, otherwise `Corrupt`.
    fn missing(&self, offset: Offset) -> Error {
        if let Err(error) = self.refreshed().and_then(|it| it.check(offset)) {
            return error;
        }
        let name = &self.stream.name;
        let message = format!("record {offset} is missing from the NATS stream {name}");
        Error::new(ErrorKind::Corrupt, message)
    }

    /// Returns the first offset of the first block whose key is above `value`, or else the log's next offset.
    pub(super) fn first_above(&self, key: SearchKey, value: u64) -> Result<Offset> {
        let Bounds { first, last, .. } = self.bounds();
        if key.of(&first) > value {
            return Ok(first.first);
        }
        if key.of(&last) <= value {
            return Ok(last.next);
        }
        let probed = match self.find(key, value)? {
            (sequence, None) => self.probe(sequence)?,
            (_, probed) => probed,
        };
        Ok(probed.map_or(last.next, |(_, head)| head.first))
    }

    /// Returns the starting sequence of the first block whose key is above `value`. The last block's key must be above
    /// `value`.
    pub(super) fn search(&self, key: SearchKey, value: u64) -> Result<u64> {
        Ok(self.find(key, value)?.0)
    }

    /// Like [`Reader::search`], but also returns the block's message if the search has downloaded it. Uses
    /// interpolation search, and bisects after two poor guesses.
    fn find(&self, key: SearchKey, value: u64) -> Result<(u64, Option<Probed>)> {
        let (mut low, mut high) = lock(&self.seen).around(key, value);
        if key.of(&low) > value {
            return Ok((low.start(), None));
        }
        let (mut end, mut found) = (high.start(), None);
        let (mut met, mut poor_guesses) = (Vec::new(), 0);
        while let between @ 1.. = end.saturating_sub(low.sequence + 1) {
            let (above, messages) = match key {
                SearchKey::Offset if high.first.0 <= value => break,
                SearchKey::Offset if low.next.0 == value => {
                    (end, found) = (low.sequence + 1, None);
                    break;
                }
                SearchKey::Offset => (high.first.0, between),
                _ => (key.of(&high), between + 1),
            };
            let range = above.saturating_sub(key.of(&low)).max(1);
            let part = u128::from(value - key.of(&low)) * u128::from(messages) / u128::from(range);
            let step = match u64::try_from(part) {
                Ok(step) if poor_guesses < 2 => step.min(between - 1),
                _ => between / 2,
            };
            let guess = low.sequence + 1 + step;
            match self.probe(guess)?.filter(|(_, it)| it.sequence < end) {
                Some((message, head)) if key.of(&head) > value => {
                    met.push(head);
                    (high, end, found) = (head, head.start(), Some((message, head)));
                }
                Some((_, head)) => {
                    met.push(head);
                    low = head;
                }
                None => end = guess,
            }
            let is_poor = end.saturating_sub(low.sequence) > between / 2 + 1;
            poor_guesses = if is_poor { poor_guesses + 1 } else { 0 };
        }
        if met.len() > usize::from(found.is_some()) {
            lock(&self.seen).add_to_index(met);
        }
        Ok((end, found.filter(|(_, head)| head.start() == end)))
    }

    /// Returns the first proglog message at or after `sequence`, with the head of its block.
    fn probe(&self, sequence: u64) -> Result<Option<Probed>> {
        let of_replica = || {
            let message = self.stream.of_replica(sequence)?;
            Head::of(&message).ok()?.map(|head| (message, head))
        };
        if let Some(probed) = of_replica() {
            return Ok(Some(probed));
        }
        Ok(match self.of_leader(sequence)? {
            Some((message, head)) if message.sequence == sequence => Some((message, head)),
            later => of_any_replica(of_replica).or(later),
        })
    }

    /// Asks the leader for the first block at or after `sequence`. That may be the block that ends a deleted log, which
    /// has its own subject.
    fn of_leader(&self, mut sequence: u64) -> Result<Option<Probed>> {
        let stream = &self.stream;
        while let Some(message) = stream.cluster.retry(|| stream.next(sequence, ">"))? {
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

fn bytes_of(blocks: &[Block]) -> u64 {
    blocks.iter().map(|it| it.head.bytes).sum()
}

impl Seen {
    fn advance(&mut self, first: Head, last: Head, sequence: u64) -> Bounds {
        let later = |a: Head, b: Head| if a.sequence < b.sequence { b } else { a };
        let bounds = &mut self.bounds;
        bounds.first = later(bounds.first, first);
        bounds.last = later(later(bounds.last, last), bounds.first);
        bounds.sequence = sequence.max(bounds.sequence).max(bounds.last.sequence);
        *bounds
    }

    fn insert(&mut self, blocks: &Arc<[Block]>) {
        self.landmarks.extend(blocks.last().map(|it| it.head));
        if self.landmarks.len() > LANDMARKS_MAX {
            self.landmarks.pop_front();
        }
        self.recent = Arc::clone(blocks);
    }

    /// Returns the closest known heads with `low <= value < high` by key. Falls back to the log's bounds.
    fn around(&self, key: SearchKey, value: u64) -> (Head, Head) {
        let (mut low, mut high) = (self.bounds.first, self.bounds.last);
        let above = self.index.partition_point(|it| key.of(it) <= value);
        let neighbours = self.index.iter().skip(above.saturating_sub(1)).take(2);
        for head in neighbours.chain(&self.landmarks) {
            if (low.sequence..high.sequence).contains(&head.sequence) {
                match key.of(head) > value {
                    true => high = *head,
                    false => low = *head,
                }
            }
        }
        (low, high)
    }

    fn add_to_index(&mut self, heads: Vec<Head>) {
        let (index, first) = (&mut self.index, self.bounds.first.sequence);
        index.drain(..index.partition_point(|it| it.sequence < first));
        for head in heads {
            if index.len() == INDEX_MAX {
                // Halve the index by dropping every second head, so that it still spans the whole log.
                *index = index.iter().step_by(2).copied().collect();
            }
            if let Err(at) = index.binary_search_by_key(&head.sequence, |it| it.sequence) {
                index.insert(at, head);
            }
        }
    }
}

impl Bounds {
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
pub(super) enum SearchKey {
    Offset,
    Bytes,
    Frames,
    Timestamp,
    Arrival,
}

impl SearchKey {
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
