//! The state of a shipped log, and its file: see `FORMAT.md`, "Shipping".

use std::{
    hash::{BuildHasher, RandomState},
    io,
    ops::Range,
};

use bytes::{Buf, BufMut};

use super::{Receipt, SourceId};
use crate::{
    Clock, Offset, ProducerLast, Result,
    error::BoxedError,
    file_names::OUTBOX_FILE,
    log::shared::cursor::{BLOCK_BYTES, Cursor, CursorFile, HEAD_BYTES},
    storage::Backend,
    sync::thread::ThreadId,
};

/// The file has one cursor, whose slots take a block each.
pub(crate) const FILE_BYTES: usize = 2 * BLOCK_BYTES;
pub(crate) const OUTBOX_BYTES: u64 = FILE_BYTES as u64;
/// The receipt, and the number of sources.
const RECEIPT_BYTES: usize = 40;
const SOURCE_BYTES: usize = 24;
const SOURCES_MAX: usize = (BLOCK_BYTES - HEAD_BYTES - RECEIPT_BYTES) / SOURCE_BYTES;
const NO_SOURCE: SourceId = SourceId([0; 16]);

/// Which records of a log were delivered, and under which sources they are shipped.
#[derive(Debug)]
pub(crate) struct OutboxState {
    /// The first offset and the id of each source, lowest first. There is at least one.
    sources: Vec<(Offset, SourceId)>,
    /// The records below it were delivered. It is never below the first source.
    cursor: Cursor,
    receipt: Option<Receipt>,
    /// The state in the newest slot, if that is known.
    stored: Option<(Offset, Vec<u8>)>,
    /// Counts the cuts and rewrites since opening. Each outdates the records that were read before it.
    pub(super) removals: u64,
    /// The thread that is shipping the log.
    pub(super) shipper: Option<ThreadId>,
    file: CursorFile,
}

impl OutboxState {
    /// Returns the state for a log that is shipped for the first time.
    pub(crate) fn create(lowest: Offset, clock: Clock) -> Self {
        Self::new(vec![(lowest, new_source(clock))], Cursor::new(lowest), None)
    }

    fn new(sources: Vec<(Offset, SourceId)>, cursor: Cursor, receipt: Option<Receipt>) -> Self {
        Self {
            sources,
            cursor,
            receipt,
            stored: None,
            removals: 0,
            shipper: None,
            file: Self::file(),
        }
    }

    fn file() -> CursorFile {
        CursorFile::new(OUTBOX_FILE, BLOCK_BYTES, 1)
    }

    /// Reads the newest valid state. Returns `None` if the log was never shipped, and an inner error for damage.
    pub(crate) fn load<B: Backend>(
        backend: &B,
    ) -> Result<Result<Option<Self>, BoxedError>, BoxedError> {
        let file = Self::file();
        let Some(contents) = file.read(backend)? else {
            return Ok(Ok(None));
        };
        let Some(mut state) = Self::newest_in(&contents) else {
            let advice = "it is damaged; repair the log, and the records that it still has are shipped again as new ones";
            let damaged = io::Error::new(io::ErrorKind::InvalidData, advice);
            return Ok(Err(file.failed("read", backend, damaged)));
        };
        // The first slot may not be durable yet, so write it again before the second.
        if contents.len() <= BLOCK_BYTES {
            state.cursor = Cursor::new(state.cursor.offset);
        }
        Ok(Ok(Some(state)))
    }

    fn newest_in(contents: &[u8]) -> Option<Self> {
        let file = Self::file();
        let states = file.places(contents).flatten().filter_map(Self::decode);
        states.max_by_key(|it| it.cursor.recency())
    }

    pub(crate) fn receipt(&self) -> Option<Receipt> {
        self.receipt
    }

    pub(crate) fn set_receipt(&mut self, receipt: Option<Receipt>) {
        self.receipt = receipt;
    }

    pub(crate) fn removals(&self) -> u64 {
        self.removals
    }

    pub(crate) fn cursor(&self) -> Cursor {
        self.cursor
    }

    pub(crate) fn has(&self, source: SourceId) -> bool {
        self.sources.iter().any(|it| it.1 == source)
    }

    /// Returns the source at the cursor, and its offsets from there on.
    pub(crate) fn undelivered(&self) -> (SourceId, Range<Offset>) {
        let after = self
            .sources
            .partition_point(|it| it.0 <= self.cursor.offset);
        let end = self.sources.get(after).map_or(Offset(u64::MAX), |it| it.0);
        (self.sources[after - 1].1, self.cursor.offset..end)
    }

    /// Moves the cursor after a delivery. A cut may have shortened or removed the source meanwhile.
    pub(crate) fn advance(&mut self, source: SourceId, to: Offset) {
        let (current, offsets) = self.undelivered();
        if current == source {
            self.skip_to(to.min(offsets.end));
        }
    }

    pub(crate) fn skip_to(&mut self, to: Offset) {
        self.cursor.offset = self.cursor.offset.max(to);
    }

    /// Moves the cursor back to the first record that the log has and whose source is known. Returns the cursor.
    pub(crate) fn rewind(&mut self, lowest: Offset) -> Offset {
        self.receipt = None;
        // Keep the last place for a source that was never shipped, which `renew` may give another id.
        if self.sources.len() == SOURCES_MAX && self.sources[1].0 <= self.cursor.offset {
            self.sources.remove(0);
        }
        self.cursor.offset = lowest.max(self.sources[0].0).min(self.cursor.offset);
        self.cursor.offset
    }

    /// Begins a new source at the end of the log, which holds these offsets.
    pub(crate) fn renew(&mut self, held: Range<Offset>, clock: Clock) {
        self.removals += 1;
        let sources = &mut self.sources;
        self.cursor.offset = self.cursor.offset.min(held.end);
        sources.retain(|it| it.0 < held.end);
        sources.push((held.end, new_source(clock)));
        let removed_below = held.start.min(self.cursor.offset);
        sources.drain(..sources[1..].partition_point(|it| it.0 <= removed_below));
        if sources.len() > SOURCES_MAX {
            // Forget the oldest source if it was delivered. Otherwise merge the newest two, which were never shipped.
            if sources[1].0 <= self.cursor.offset {
                sources.remove(0);
            } else {
                sources.pop();
                sources[SOURCES_MAX - 1].1 = new_source(clock);
            }
        }
    }

    /// Writes both slots, so that damage to one cannot bring back a source that has ended.
    pub(crate) fn store_twice<B: Backend>(&mut self, backend: &B) -> Result<(), BoxedError> {
        self.write(backend)?;
        self.write(backend)
    }

    /// Makes the state durable, unless it is unchanged.
    pub(crate) fn store<B: Backend>(&mut self, backend: &B) -> Result<(), BoxedError> {
        while !self.cursor.is_allocated()
            || self.stored != Some((self.cursor.offset, self.encode()))
        {
            self.write(backend)?;
        }
        Ok(())
    }

    fn write<B: Backend>(&mut self, backend: &B) -> Result<(), BoxedError> {
        let rest = self.encode();
        // After a failure the slot may or may not have this state, so the next `store` must write it in any case.
        self.stored = None;
        let slot = self.file.slot(0, self.cursor, &rest);
        (self.file).write(backend, &[slot], self.cursor.is_new())?;
        self.cursor.confirm(self.cursor);
        self.stored = Some((self.cursor.offset, rest));
        Ok(())
    }

    /// Encodes what follows the cursor in a slot.
    fn encode(&self) -> Vec<u8> {
        let none = (NO_SOURCE, ProducerLast::new(0, Offset(0)));
        let (source, last) = self.receipt.map_or(none, |it| (it.source, it.last));
        let mut bytes = Vec::new();
        bytes.put_slice(&source.0);
        bytes.put_u64(last.sequence);
        bytes.put_u64(last.offset.0);
        bytes.put_u64(self.sources.len() as u64);
        for (from, source) in &self.sources {
            bytes.put_u64(from.0);
            bytes.put_slice(&source.0);
        }
        bytes
    }

    fn decode(slot: &[u8]) -> Option<Self> {
        let (cursor, mut slot) = Cursor::decode(slot).filter(|_| slot.len() == BLOCK_BYTES)?;
        let source_in = |bytes: &mut &[u8]| SourceId(bytes.get_u128().to_be_bytes());
        let source = source_in(&mut slot);
        let last = ProducerLast::new(slot.get_u64(), Offset(slot.get_u64()));
        let count = usize::try_from(slot.get_u64()).ok()?;
        let (sources, _) = slot.as_chunks::<SOURCE_BYTES>();
        let sources = sources.iter().map(|it| it.as_slice()).take(count);
        let sources =
            Vec::from_iter(sources.map(|mut it| (Offset(it.get_u64()), source_in(&mut it))));
        let is_valid =
            sources.first()?.0 <= cursor.offset && sources.is_sorted_by(|a, b| a.0 < b.0);
        let receipt = (source != NO_SOURCE).then_some(Receipt { source, last });
        is_valid.then(|| Self::new(sources, cursor, receipt))
    }
}

/// Returns whether the contents of an outbox's file have a valid state.
pub(crate) fn is_intact(contents: &[u8]) -> bool {
    OutboxState::newest_in(contents).is_some()
}

pub(crate) fn has_spares(contents: &[u8]) -> bool {
    OutboxState::file().has_spares(contents)
}

/// Returns the contents of the file of an outbox that has shipped none of the records from `lowest` on.
pub(crate) fn unshipped_from(lowest: Offset) -> Vec<u8> {
    // The module traps if it asks for the time.
    let state = OutboxState::create(lowest, Clock::NONE);
    state.file.slot(0, state.cursor, &state.encode()).bytes
}

/// Returns a random id. The time tells apart processes that were forked, or resumed from one image.
fn new_source(clock: Clock) -> SourceId {
    let random = || u128::from(RandomState::new().hash_one(clock.now_ms()));
    SourceId((random() << 64 | random()).to_be_bytes())
}
