//! Batches of records, which are appended all or not at all.

use std::slice;

use super::examine::frame_before;
use crate::{
    Clock, Error, Index, NewRecord, Offset, Options, Record,
    error::BoxedError,
    format::{
        FrameRow, FrameToWrite, Framed, Frames, LENGTH_BYTES, RECORD_BYTES_LIMIT, Times,
        frame_bytes_max,
    },
    memory,
    storage::BackendFile,
    store::StoreFile,
};

#[inline]
pub(super) fn check_record_bytes(bytes: u64, options: &Options) -> Result<(), BoxedError> {
    if bytes <= options.record_bytes_max {
        return Ok(());
    }
    Err(Error::TooLarge {
        what: "a record",
        bytes,
        bytes_max: options.record_bytes_max,
        advice: "; raise record_bytes_max, or split it",
    }
    .into())
}

/// Refuses a batch that is larger than 1 GiB, the limit of every log.
#[inline]
pub(super) fn check_batch_bytes(bytes: u64) -> Result<(), BoxedError> {
    if bytes <= RECORD_BYTES_LIMIT {
        return Ok(());
    }
    Err(Error::TooLarge {
        what: "a batch",
        bytes,
        bytes_max: RECORD_BYTES_LIMIT,
        advice: "; split the batch",
    }
    .into())
}

#[cold]
fn used_up(records: usize, first: Offset) -> BoxedError {
    Error::invalid(format!(
        "not enough offsets are left for {records} records from offset {first} on"
    ))
}

/// Records that are appended as one batch. The first one gets the offset `first`.
#[derive(Debug)]
pub(crate) struct Batch<'a> {
    pub(super) records: &'a [NewRecord<'a>],
    pub(crate) first: Offset,
    /// Arrival time of the records, in milliseconds since 1970. 0 if there is no clock, or if no record needs the time.
    pub(crate) now_ms: u64,
    /// Latest timestamp of the log's records before this batch, in milliseconds since 1970.
    pub(super) timestamp_ms_min: u64,
    /// Upper limit for the size of all frames, in bytes.
    pub(crate) bytes_max: u64,
    /// Upper limit for the size of the largest frame, in bytes.
    pub(super) frame_bytes_max: u64,
}

impl<'a> Batch<'a> {
    /// Creates a batch. [Check](Self::check) it before appending it.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn new(
        records: &'a [NewRecord<'a>],
        first: Offset,
        timestamp_ms_min: u64,
        clock: Clock,
    ) -> Self {
        let (mut bytes_max, mut largest, mut asks_clock) = (0_u64, 0, false);
        for record in records {
            let frame_bytes = frame_bytes_max(record);
            bytes_max = bytes_max.saturating_add(frame_bytes);
            largest = frame_bytes.max(largest);
            // A record without a timestamp has no arrival time either, so it needs no clock.
            asks_clock |= record.timestamp_ms != Some(0)
                && (record.timestamp_ms.is_none() || record.appended_ms.is_none());
        }
        let now_ms = asks_clock.then(|| clock.now_ms()).flatten();
        Self {
            records,
            first,
            now_ms: now_ms.unwrap_or(0),
            timestamp_ms_min,
            bytes_max,
            frame_bytes_max: largest,
        }
    }

    /// Refuses a batch that is too large, that has a record that is too large, or for which no offsets are left.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn check(&self, options: &Options) -> Result<(), BoxedError> {
        let count = self.records.len();
        if self.first.0.checked_add(count as u64).is_none() || u32::try_from(count).is_err() {
            return Err(used_up(count, self.first));
        }
        if self.frame_bytes_max > options.record_bytes_max || self.bytes_max > RECORD_BYTES_LIMIT {
            return self.check_bytes(options);
        }
        Ok(())
    }

    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn check_bytes(&self, options: &Options) -> Result<(), BoxedError> {
        let mut bytes = 0;
        for frame in self.frames() {
            let record_bytes = frame.record_bytes();
            check_record_bytes(record_bytes, options)?;
            bytes += LENGTH_BYTES as u64 + record_bytes;
        }
        check_batch_bytes(bytes)
    }

    /// Returns the exact size of all frames in bytes.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn bytes(&self) -> u64 {
        self.frames()
            .map(|frame| LENGTH_BYTES as u64 + frame.record_bytes())
            .sum()
    }

    /// Returns all frames, one after the other.
    pub(crate) fn encode(&self) -> Result<Vec<u8>, BoxedError> {
        let bytes_max = usize::try_from(self.bytes_max).unwrap_or(usize::MAX);
        let mut frames = memory::zeroed(bytes_max)?;
        let filled = self.encode_into(&mut frames);
        frames.truncate(filled);
        Ok(frames)
    }

    /// Encodes all frames at the start of `out`, and returns their size.
    pub(super) fn encode_into(&self, out: &mut [u8]) -> usize {
        let mut row = FrameRow::new(out);
        self.frames().for_each(|frame| row.push(&frame));
        row.finish()
    }

    pub(crate) fn records(&self) -> u64 {
        self.records.len() as u64
    }

    pub(crate) fn next(&self) -> Offset {
        self.first.plus(self.records.len() as u64)
    }

    #[inline]
    pub(super) fn frames(&self) -> FramesToWrite<'a> {
        // `check` refuses a batch with more records than a `u32` can count.
        let count = u32::try_from(self.records.len()).unwrap_or(u32::MAX);
        FramesToWrite {
            records: self.records.iter(),
            next: self.first,
            remaining: count,
            closing: if count > 1 { count } else { 0 },
            now_ms: self.now_ms,
            timestamp_ms_max: self.timestamp_ms_min,
        }
    }
}

impl NewRecord<'_> {
    /// Encodes this record as one frame, with the offset of `other` and the same number of later records in its batch.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn encode_in_place_of(&self, other: &Record) -> Result<Frames, Error> {
        let batch = Batch::new(slice::from_ref(self), other.offset(), 0, Clock::NONE);
        let mut bytes = memory::zeroed(usize::try_from(batch.bytes_max).unwrap_or(usize::MAX))?;
        let mut row = FrameRow::new(&mut bytes);
        for mut frame in batch.frames() {
            frame.batch_remaining = other.batch_remaining();
            row.push(&frame);
        }
        let filled = row.finish();
        bytes.truncate(filled);
        Ok(Frames::new(bytes))
    }
}

/// Iterates over the frames of a batch, which are encoded one after the other.
#[derive(Debug)]
pub(super) struct FramesToWrite<'a> {
    records: slice::Iter<'a, NewRecord<'a>>,
    next: Offset,
    remaining: u32,
    /// The `batch_records` field of the last frame: the batch's record count, or 0 for a single record.
    closing: u32,
    now_ms: u64,
    /// Latest timestamp so far, in milliseconds since 1970.
    pub(super) timestamp_ms_max: u64,
}

impl<'a> Iterator for FramesToWrite<'a> {
    type Item = FrameToWrite<'a>;

    #[inline]
    fn next(&mut self) -> Option<FrameToWrite<'a>> {
        let record = self.records.next()?;
        let offset = self.next;
        self.next = offset.next();
        self.remaining -= 1;
        let own_ms = record.timestamp_ms.unwrap_or(self.now_ms);
        let appended_ms = match record.appended_ms.unwrap_or(self.now_ms) {
            0 => own_ms,
            appended_ms => appended_ms,
        };
        Some(FrameToWrite {
            record,
            offset,
            times: match latest(&mut self.timestamp_ms_max, own_ms) {
                0 => Times::default(),
                latest_ms => Times {
                    own_ms,
                    appended_ms,
                    latest_ms,
                },
            },
            batch_remaining: self.remaining,
            batch_records: if self.remaining == 0 { self.closing } else { 0 },
        })
    }
}

/// Raises the running maximum `latest_ms` to at least `own_ms` and returns it, or returns 0 if `own_ms` is 0 (no
/// timestamp). Frames store this maximum so that a time can be found by binary search.
#[inline]
pub(super) fn latest(latest_ms: &mut u64, own_ms: u64) -> u64 {
    if own_ms == 0 {
        return 0;
    }
    *latest_ms = own_ms.max(*latest_ms);
    *latest_ms
}

/// Makes readers copy the records of an incomplete last batch, which a truncation has left. If another truncation is
/// interrupted, recovery drops that batch, and on a full disk it must do so in place.
#[cold]
pub(super) fn map_only_whole_batches<F: BackendFile>(
    store: &StoreFile<F>,
    index: &Index<F>,
    base: Offset,
) -> Result<(), BoxedError> {
    let next = base.plus(index.entries());
    // Damage, or a gap inside the segment, may belong to the batch. At worst, the search then ends too early.
    let is_before = |framed: &Framed| match framed {
        Framed::Record(record) => record.batch_last() < next,
        Framed::Gap(gap) => gap.first <= base,
    };
    let (mut unsearched, mut whole_to) = (0..index.entries(), 0);
    while !unsearched.is_empty() {
        let middle = unsearched.start.midpoint(unsearched.end);
        let (_, position) = index.entry(middle)?.unwrap_or_default();
        match frame_before(store, position, store.len())? {
            Some((framed, end)) if is_before(&framed) => {
                (unsearched.start, whole_to) = (middle + 1, end)
            }
            _ => unsearched.end = middle,
        }
    }
    store.map_only_to(whole_to);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::{Log, NewRecord, Offset, Options, storage::MemoryBackend};

    /// Mixes small records, which share a buffer, with records that nearly fill the buffer and records that are written
    /// without it.
    #[test]
    fn records_of_all_sizes_in_one_batch_are_read_again() {
        let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
        let sizes = [0, 1, 100, 20_000, 32_600, 32_700, 32_800, 70_000, 127, 128];
        let values: Vec<Vec<u8>> = (0..200)
            .map(|n: u8| vec![n; sizes[usize::from(n) * 7 % 10] + usize::from(n % 3)])
            .collect();
        let records = values.iter().map(NewRecord::new);
        assert_eq!(log.append_batch(records).unwrap(), Offset(0)..Offset(200));
        for (n, value) in values.iter().enumerate() {
            let record = log.read(Offset(n as u64)).unwrap();
            assert_eq!(record.value(), value);
            assert_eq!(u64::from(record.batch_remaining()), 199 - n as u64);
        }
        assert!(log.verify().unwrap().is_sound());
    }
}
