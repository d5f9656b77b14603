//! Batches that are encoded before they are passed to the log.

use std::{iter, ops::Range};

use bytes::Bytes;

use super::{Batch, Segment};
use crate::{
    Durability, Error, Header, NewRecord, Offset, Options, Record, Result,
    error::BoxedError,
    format::{Check, Frames, LENGTH_BYTES, RECORD_BYTES_LIMIT, frame_bytes, parse_frame},
    memory,
    storage::Backend,
};

/// Buffered drafts up to this size share large, aligned writes, which save the kernel more than the copy costs.
const BUFFERED_BYTES_MAX: usize = 128 << 10;

/// Records that are encoded into one buffer for [`Log::append_drafts`](crate::Log::append_drafts). The buffer can be
/// sent elsewhere first, for example to another process.
///
/// ```
/// use proglog::{Drafts, Durability, Log, NewRecord, Offset, Options, storage::MemoryBackend};
/// let options = Options::new();
/// let log = Log::open_on(MemoryBackend::new(), options.clone())?;
/// let records = [NewRecord::new("debit"), NewRecord::new("credit")];
/// let drafts = Drafts::new(&records, log.next_offset(), &options)?;
/// let mut memory = vec![0; usize::try_from(drafts.bytes()).unwrap()];
/// drafts.write(&mut memory);
/// let offsets = log.append_drafts(&mut memory, Durability::Synced)?;
/// assert_eq!(offsets, Offset(0)..Offset(2));
/// assert_eq!(log.read(Offset(1))?.value(), b"credit");
/// # Ok::<(), proglog::Error>(())
/// ```
pub struct Drafts<'a> {
    batch: Batch<'a>,
    bytes: u64,
}

impl std::fmt::Debug for Drafts<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Drafts")
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

impl<'a> Drafts<'a> {
    /// Creates drafts of these records, as if `first` were the next offset of the log. Of the options, only
    /// [`Options::clock`] and [`Options::record_bytes_max`] are used.
    ///
    /// # Errors
    ///
    /// [`Error::TooLarge`] and [`Error::InvalidArgument`], in the same cases as
    /// [`Log::append_batch`](crate::Log::append_batch).
    pub fn new(records: &'a [NewRecord<'a>], first: Offset, options: &Options) -> Result<Self> {
        let batch = Batch::new(records, first, 0, options.clock);
        batch.check(options)?;
        let bytes = batch.bytes();
        Ok(Self { batch, bytes })
    }

    /// Returns the size of all drafts in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns how many drafts `drafts` contains. Reads only their lengths.
    #[must_use]
    pub fn count(drafts: &[u8]) -> u64 {
        split(drafts).count() as u64
    }

    /// Writes the drafts to the beginning of `out`.
    ///
    /// # Panics
    ///
    /// Panics if `out` is shorter than [`Drafts::bytes`].
    pub fn write(&self, out: &mut [u8]) {
        self.batch.encode_into(out);
    }
}

/// Splits bytes into frames by their length prefixes. Stops at the first incomplete frame.
fn split(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || bytes.split_off(..frame_bytes(bytes, bytes.len() as u64)?))
}

/// Drafts that are byte for byte the frames that a segment would write for their records.
pub(crate) struct Verbatim<'a> {
    frames: &'a [u8],
    pub(crate) records: u64,
    /// The latest timestamp of the log once it has these records, in milliseconds since 1970.
    pub(crate) latest_ms: u64,
}

impl<B: Backend> Segment<B> {
    /// Returns `Some` if `frames` can be appended unchanged: one complete batch, without a producer, that starts at the
    /// segment's next offset and does not lower its latest timestamp. Does not verify checksums.
    pub(crate) fn verbatim<'a>(&self, frames: &'a [u8]) -> Option<Verbatim<'a>> {
        let (mut next, mut latest_ms, mut bytes) = (self.next, self.timestamp_ms_min, 0);
        let mut last = None;
        for frame in split(frames) {
            let layout = parse_frame(frame, Check::Structure).ok()?;
            let last = *last.get_or_insert(layout.batch_last());
            let batch_first = if next == last { self.next } else { next };
            let fits = layout.checked
                && !layout.has_producer
                && (layout.offset, layout.batch_first(), layout.batch_last())
                    == (next, batch_first, last)
                && (layout.latest_ms == 0 || layout.latest_ms >= latest_ms)
                && (frame.len() - LENGTH_BYTES) as u64 <= self.options.record_bytes_max;
            next = Offset(next.0.checked_add(1).filter(|_| fits)?);
            latest_ms = latest_ms.max(layout.latest_ms);
            bytes += frame.len();
        }
        let is_whole = last? < next && bytes == frames.len();
        (is_whole && bytes as u64 <= RECORD_BYTES_LIMIT).then(|| Verbatim {
            frames,
            records: next.since(self.next),
            latest_ms,
        })
    }

    /// Appends the result of [`Segment::verbatim`]. The caller must first check that there is [room](Self::has_room_for)
    /// for them. After an error nothing more may be appended.
    pub(crate) fn append_verbatim(
        &mut self,
        drafts: &Verbatim<'_>,
        durability: Durability,
    ) -> Result<Range<Offset>, BoxedError> {
        let Self { files, writer, .. } = self;
        let (store, mut rest) = (&files.store, drafts.frames);
        files.index.reserve(drafts.records)?;
        // Adds the index entries of the frames that fit into `room`, and returns the size of those frames.
        let index = |frames: &[u8], start: u64, room: usize| {
            let mut bytes = 0;
            for frame in split(frames) {
                if frame.len() > room - bytes {
                    break;
                }
                files.index.push(start + bytes as u64)?;
                bytes += frame.len();
            }
            Ok::<_, BoxedError>(bytes)
        };
        let is_buffered = durability == Durability::Buffered && rest.len() <= BUFFERED_BYTES_MAX;
        while let Some(first) = split(rest).next().filter(|_| is_buffered)
            && let start = writer.end()
            && let Some(spare) = writer.spare(store, first.len(), false)?
        {
            let row;
            (row, rest) = rest.split_at(index(rest, start, spare.len())?);
            spare[..row.len()].copy_from_slice(row);
            writer.fill(store, row.len());
            if !rest.is_empty() {
                writer.switch_buffer_aligned(store)?;
            }
        }
        if !rest.is_empty() {
            // Flush before adding index entries, so that a full disk leaves the segment unchanged.
            writer.flush(store)?;
            index(rest, writer.end(), rest.len())?;
            writer.write(store, rest)?;
        }
        writer.end_append(store);
        let first = self.next;
        (self.next, self.timestamp_ms_min) = (first.plus(drafts.records), drafts.latest_ms);
        Ok(first..self.next)
    }
}

/// A record that was read from drafts, and its headers.
pub(crate) struct Draft(Record, Vec<Header>);

impl Draft {
    /// Reads all drafts in `bytes`. Ignores their checksums, because drafts of earlier versions have none.
    pub(crate) fn read_all(bytes: &[u8]) -> Result<Vec<Self>, BoxedError> {
        memory::require(bytes.len())?;
        let mut drafts = Vec::new();
        for (n, record) in Frames::new(Bytes::copy_from_slice(bytes)).enumerate() {
            let record = record.map_err(|reason| {
                Error::invalid(format!("record {n} of the batch is invalid: {reason}"))
            })?;
            // Eight zeros are a valid frame in the book's format, but every draft has at least a checksum field.
            if record.frame().len() == LENGTH_BYTES {
                return Err(Error::invalid(format!(
                    "record {n} of the batch is invalid: it has only zeros; pass just the drafts' bytes"
                )));
            }
            let mut headers = Vec::new();
            for (name, value) in record.headers() {
                memory::reserve(&mut headers, 1)?;
                memory::require(name.len() + value.len())?;
                headers.push(Header::new(name, value));
            }
            memory::reserve(&mut drafts, 1)?;
            drafts.push(Self(record, headers));
        }
        // `Frames` skips gaps, so detect them by comparing the number of records with the number of frames.
        if drafts.len() as u64 != Drafts::count(bytes) {
            let gap = "the batch contains a gap; remove it: only records can be appended";
            return Err(Error::invalid(gap.to_owned()));
        }
        Ok(drafts)
    }

    pub(crate) fn record(&self) -> NewRecord<'_> {
        let Self(record, headers) = self;
        NewRecord {
            producer: record.producer(),
            ..NewRecord::new(record.value())
                .key(record.key().unwrap_or_default())
                .headers(headers)
                .timestamp_ms(record.timestamp_ms().unwrap_or(0))
                .appended_ms(record.appended_ms().unwrap_or(0))
        }
    }
}
