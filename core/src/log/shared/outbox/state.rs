//! The state of a shipped log, and its file: see `FORMAT.md`, "Shipping".

use std::{
    hash::{BuildHasher, RandomState},
    io,
    ops::Range,
};

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_64;

use super::{Receipt, SourceId};
use crate::{
    Clock, Error, Offset, ProducerLast, Result,
    error::BoxedError,
    segment::sync_directory,
    storage::{Access, Backend, BackendFile},
    sync::thread::ThreadId,
};

pub(crate) const OUTBOX_FILE: &str = "proglog.outbox";
/// The temporary copy that [`Backend::copy_for_cut`] makes of that file.
pub(crate) const OUTBOX_COPY: &str = "proglog.outbox.cut";
/// The file has two slots, which are written in turn. So a torn write leaves the earlier state.
const SLOT_BYTES: usize = 4096;
pub(crate) const OUTBOX_BYTES: u64 = 2 * SLOT_BYTES as u64;
const CHECKSUM_BYTES: usize = 8;
const HEAD_BYTES: usize = CHECKSUM_BYTES + 56;
const SOURCE_BYTES: usize = 24;
const SOURCES_MAX: usize = (SLOT_BYTES - HEAD_BYTES) / SOURCE_BYTES;
const NO_SOURCE: SourceId = SourceId([0; 16]);

/// Which records of a log were delivered, and under which sources they are shipped.
#[derive(Debug)]
pub(crate) struct OutboxState {
    /// The first offset and the id of each source, lowest first. There is at least one.
    sources: Vec<(Offset, SourceId)>,
    /// The records below this offset were delivered. It is never below the first source.
    cursor: Offset,
    receipt: Option<Receipt>,
    /// How many slots were written so far.
    writes: u64,
    /// The state in the newest slot, encoded.
    stored: Vec<u8>,
    /// The cursor of the last successful write.
    stored_cursor: Offset,
    /// Counts the cuts and rewrites since opening. Each outdates the records that were read before it.
    pub(super) removals: u64,
    /// The thread that is shipping the log.
    pub(super) shipper: Option<ThreadId>,
    /// Whether the file was created or replaced since the directory was last synced.
    is_name_unsynced: bool,
}

impl OutboxState {
    /// Returns the state for a log that is shipped for the first time.
    pub(crate) fn create<B: Backend>(
        backend: &B,
        lowest: Offset,
        clock: Clock,
    ) -> Result<Self, BoxedError> {
        check_unused(backend, &read(backend)?)?;
        Ok(Self {
            sources: vec![(lowest, new_source(clock))],
            cursor: lowest,
            receipt: None,
            writes: 0,
            stored_cursor: lowest,
            shipper: None,
            is_name_unsynced: true,
            removals: 0,
            stored: Vec::new(),
        })
    }

    /// Reads the newest valid state, if there is one.
    pub(crate) fn load<B: Backend>(backend: &B) -> Result<Option<Self>, BoxedError> {
        Ok(Self::newest(&read(backend)?))
    }

    /// Reads the stored cursor, or returns `None` if the log was never shipped.
    pub(crate) fn cursor_in<B: Backend>(backend: &B) -> Result<Option<Offset>, BoxedError> {
        let file = read(backend)?;
        match Self::newest(&file) {
            Some(outbox) => Ok(Some(outbox.cursor)),
            None => check_unused(backend, &file).map(|()| None),
        }
    }

    fn newest(file: &[u8]) -> Option<Self> {
        let (slots, _) = file.as_chunks::<SLOT_BYTES>();
        let states = slots.iter().filter_map(|it| Self::decode(it));
        states.max_by_key(|it| it.writes)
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

    pub(crate) fn cursor(&self) -> Offset {
        self.cursor
    }

    /// Returns the offset below which records count as delivered even after a crash.
    pub(crate) fn stored_cursor(&self) -> Offset {
        self.stored_cursor.min(self.cursor)
    }

    pub(crate) fn has(&self, source: SourceId) -> bool {
        self.sources.iter().any(|it| it.1 == source)
    }

    /// Returns the source at the cursor, and its offsets from there on.
    pub(crate) fn undelivered(&self) -> (SourceId, Range<Offset>) {
        let after = self.sources.partition_point(|it| it.0 <= self.cursor);
        let end = self.sources.get(after).map_or(Offset(u64::MAX), |it| it.0);
        (self.sources[after - 1].1, self.cursor..end)
    }

    /// Moves the cursor after a delivery. A cut may have shortened or removed the source meanwhile.
    pub(crate) fn advance(&mut self, source: SourceId, to: Offset) {
        let (current, offsets) = self.undelivered();
        if current == source {
            self.skip_to(to.min(offsets.end));
        }
    }

    pub(crate) fn skip_to(&mut self, to: Offset) {
        self.cursor = self.cursor.max(to);
    }

    /// Moves the cursor back to the first record that the log has and whose source is known. Returns the cursor.
    pub(crate) fn rewind(&mut self, lowest: Offset) -> Offset {
        self.receipt = None;
        // Keep the last place for a source that was never shipped, which `renew` may give another id.
        if self.sources.len() == SOURCES_MAX && self.sources[1].0 <= self.cursor {
            self.sources.remove(0);
        }
        self.cursor = lowest.max(self.sources[0].0).min(self.cursor);
        self.cursor
    }

    /// Begins a new source at the end of the log, which holds these offsets.
    pub(crate) fn renew(&mut self, held: Range<Offset>, clock: Clock) {
        self.removals += 1;
        let sources = &mut self.sources;
        self.cursor = self.cursor.min(held.end);
        sources.retain(|it| it.0 < held.end);
        sources.push((held.end, new_source(clock)));
        let removed_below = held.start.min(self.cursor);
        sources.drain(..sources[1..].partition_point(|it| it.0 <= removed_below));
        if sources.len() > SOURCES_MAX {
            // Forget the oldest source if it was delivered. Otherwise merge the newest two, which were never shipped.
            if sources[1].0 <= self.cursor {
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
        while self.writes < 2 || self.stored != self.encode() {
            self.write(backend)?;
        }
        Ok(())
    }

    fn write<B: Backend>(&mut self, backend: &B) -> Result<(), BoxedError> {
        let state = self.encode();
        let mut slot = vec![0; CHECKSUM_BYTES];
        slot.put_u64(self.writes + 1);
        slot.put_slice(&state);
        slot.resize(SLOT_BYTES, 0);
        let checksum = xxh3_64(&slot[CHECKSUM_BYTES..]);
        slot[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_be_bytes());
        // After a failure the slot may or may not have this state, so the next `store` must write it in any case.
        self.stored.clear();
        let file = self.open_unshared(backend);
        let file = file.map_err(|e| failed("open", backend, e))?;
        let written = file.write_at(&slot, self.writes % 2 * SLOT_BYTES as u64);
        written.map_err(|e| failed("write", backend, e))?;
        file.sync().map_err(|e| failed("sync", backend, e))?;
        if self.is_name_unsynced {
            sync_directory(backend)?;
            self.is_name_unsynced = false;
        }
        self.writes += 1;
        self.stored = state;
        self.stored_cursor = self.cursor;
        Ok(())
    }

    /// Opens the file for writing. If it has another hard link, as after `cp -al`, first replaces it by a copy.
    fn open_unshared<B: Backend>(&mut self, backend: &B) -> io::Result<B::File> {
        let file = backend.open(OUTBOX_FILE, Access::Create)?;
        if !(file.is_shared()? && backend.copy_for_cut(OUTBOX_FILE, file.len()?)?) {
            return Ok(file);
        }
        drop(file);
        self.is_name_unsynced = true;
        // Do not use `Backend::cut`. It may replace a file in several steps, which recovery completes only for segments.
        backend.rename(OUTBOX_COPY, OUTBOX_FILE)?;
        backend.open(OUTBOX_FILE, Access::Write)
    }

    fn encode(&self) -> Vec<u8> {
        let none = (NO_SOURCE, ProducerLast::new(0, Offset(0)));
        let (source, last) = self.receipt.map_or(none, |it| (it.source, it.last));
        let mut bytes = Vec::new();
        bytes.put_u64(self.cursor.0);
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

    fn decode(mut slot: &[u8]) -> Option<Self> {
        if slot.get_u64() != xxh3_64(slot) {
            return None;
        }
        let source_in = |bytes: &mut &[u8]| SourceId(bytes.get_u128().to_be_bytes());
        let (writes, cursor) = (slot.get_u64(), Offset(slot.get_u64()));
        let source = source_in(&mut slot);
        let last = ProducerLast::new(slot.get_u64(), Offset(slot.get_u64()));
        let count = usize::try_from(slot.get_u64()).ok()?;
        let (sources, _) = slot.as_chunks::<SOURCE_BYTES>();
        let sources = sources.iter().map(|it| it.as_slice()).take(count);
        let sources =
            Vec::from_iter(sources.map(|mut it| (Offset(it.get_u64()), source_in(&mut it))));
        let is_valid = sources.first()?.0 <= cursor
            && sources.is_sorted_by(|a, b| a.0 < b.0)
            && writes < u64::MAX / 2;
        is_valid.then_some(Self {
            sources,
            cursor,
            receipt: (source != NO_SOURCE).then_some(Receipt { source, last }),
            writes,
            stored_cursor: cursor,
            shipper: None,
            is_name_unsynced: false,
            removals: 0,
            stored: Vec::new(),
        })
    }
}

/// Fails if a file without a valid slot once had one.
fn check_unused<B: Backend>(backend: &B, file: &[u8]) -> Result<(), BoxedError> {
    // The second slot is written only after the first was synced, so no crash leaves both invalid.
    if file.len() > SLOT_BYTES {
        let advice = "it is damaged; remove it, and the records that the log still has are shipped again as new ones";
        let damaged = io::Error::new(io::ErrorKind::InvalidData, advice);
        return Err(failed("read", backend, damaged));
    }
    Ok(())
}

/// Returns the bytes of both slots, as far as the file has them.
fn read<B: Backend>(backend: &B) -> Result<Vec<u8>, BoxedError> {
    let file = match backend.open(OUTBOX_FILE, Access::Read) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened.map_err(|e| failed("open", backend, e))?,
    };
    let (mut bytes, mut filled) = (vec![0; 2 * SLOT_BYTES], 0);
    while filled < bytes.len() {
        let read = file.read_at(&mut bytes[filled..], filled as u64);
        match read.map_err(|e| failed("read", backend, e))? {
            0 => bytes.truncate(filled),
            more => filled += more,
        }
    }
    Ok(bytes)
}

/// Returns a random id. The time tells apart processes that were forked, or resumed from one image.
fn new_source(clock: Clock) -> SourceId {
    let random = || u128::from(RandomState::new().hash_one(clock.now_ms()));
    SourceId((random() << 64 | random()).to_be_bytes())
}

fn failed<B: Backend>(action: &'static str, backend: &B, e: io::Error) -> BoxedError {
    let e = match e.kind() {
        kind @ (io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            let advice = "no disk space for the outbox's cursor; free some, and ship again";
            io::Error::new(kind, advice)
        }
        _ => e,
    };
    // The other slot is intact, so the write can be repeated.
    Error::io(action, format!("{}/{OUTBOX_FILE}", backend.name()), e).unchanged()
}
