//! Records: [`NewRecord`] is what a user appends, and [`Record`] is what a read returns.

use std::{borrow::Cow, fmt, ops::Range};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Error, Gap, Offset,
    error::Damaged,
    format::{
        Check, Framed, Layout, Times, checksum_matches, frame_bytes, parse_frame, parse_framed,
        parse_gap, parse_in_order,
    },
    memory,
};

/// A record to append: a value and, optionally, a key, headers, a timestamp and a producer. It borrows all of them.
///
/// References to bytes and strings convert into it: `log.append("hello")`, `log.append(&bytes)`.
///
/// ```
/// use proglog::{Header, NewRecord};
/// let headers = [Header::new("trace", "4bf9")];
/// let record = NewRecord::new(b"paid").key(b"order-7").headers(&headers).timestamp_ms(1_700_000_000_000);
/// ```
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct NewRecord<'a> {
    /// The value.
    pub value: &'a [u8],
    /// The key. If it is empty, the record has no key.
    pub key: &'a [u8],
    /// The headers.
    pub headers: &'a [Header],
    /// The record's own time, in milliseconds since 1970-01-01 UTC. 0 means no timestamp; `None` means the time of the
    /// log's clock.
    pub timestamp_ms: Option<u64>,
    /// In a copy from another log, the time when that log received the record: see
    /// [`NewRecord::appended_ms`](Self::appended_ms()).
    pub appended_ms: Option<u64>,
    /// The producer of the record, and its sequence number.
    pub producer: Option<Producer<'a>>,
}

impl<'a> NewRecord<'a> {
    /// Creates a record that has only a value. Its timestamp will be the time of the log's clock.
    #[must_use]
    pub fn new(value: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self {
            value: value.as_ref(),
            ..Self::default()
        }
    }

    /// Sets the key. An empty key means no key.
    #[must_use]
    pub fn key(mut self, key: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        self.key = key.as_ref();
        self
    }

    /// Sets the headers.
    #[must_use]
    pub fn headers(mut self, headers: &'a [Header]) -> Self {
        self.headers = headers;
        self
    }

    /// Sets the timestamp, in milliseconds since 1970-01-01 UTC. The log stores it unchanged, even if it is earlier
    /// than the previous record's or in the future. 0 means no timestamp; the log's clock is not used then either.
    #[must_use]
    pub fn timestamp_ms(mut self, timestamp_ms: u64) -> Self {
        self.timestamp_ms = Some(timestamp_ms);
        self
    }

    /// Sets the [time when another log received the record](Record::appended_ms), in milliseconds since 1970-01-01 UTC.
    /// Use it to copy a log, so that retention removes a record from the copy at the same time as from the original.
    /// Without it, the log takes the time from its own clock. 0 means that the time is unknown; the log then uses the
    /// timestamp. A record without a timestamp has no time of arrival either.
    ///
    /// ```
    /// # use proglog::{Log, NewRecord, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// # let copy = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append(NewRecord::new("paid").timestamp_ms(1_700_000_000_000))?;
    /// let record = log.read(Offset(0))?;
    /// let copied = NewRecord::new(record.value())
    ///     .timestamp_ms(record.timestamp_ms().unwrap_or(0))
    ///     .appended_ms(record.appended_ms().unwrap_or(0));
    /// copy.append(copied)?;
    /// assert_eq!(copy.read(Offset(0))?.appended_ms(), record.appended_ms());
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn appended_ms(mut self, appended_ms: u64) -> Self {
        self.appended_ms = Some(appended_ms);
        self
    }

    /// Sets the producer and the record's sequence number. If a record is sent again because the first answer was lost,
    /// the log then recognizes it and does not append it twice: see [`Log::append`](crate::Log::append). An id has at
    /// most [`Producer::ID_BYTES_MAX`] bytes; an empty id means no producer.
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// use proglog::NewRecord;
    /// let record = NewRecord::new("paid").producer("outbox", 4711);
    /// assert_eq!(log.append(record)?, Offset(0));
    /// assert_eq!(log.append(record)?, Offset(0)); // sent again, because the answer was lost
    /// assert_eq!(log.next_offset(), Offset(1));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn producer(mut self, id: &'a (impl AsRef<[u8]> + ?Sized), sequence: u64) -> Self {
        let id = id.as_ref();
        self.producer = (!id.is_empty()).then_some(Producer { id, sequence });
        self
    }
}

impl<'a, T: AsRef<[u8]> + ?Sized> From<&'a T> for NewRecord<'a> {
    fn from(value: &'a T) -> Self {
        Self::new(value)
    }
}

/// The producer of a record, and the record's sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Producer<'a> {
    /// The producer's id: any bytes, but at least one.
    pub id: &'a [u8],
    /// A number that increases with each record of the producer, such as a row number in an outbox or an offset in
    /// another log.
    pub sequence: u64,
}

impl Producer<'_> {
    /// The maximum length of an id, in bytes.
    pub const ID_BYTES_MAX: usize = 32;
}

/// The last record of a producer: see [`Log::producer_last`](crate::Log::producer_last).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProducerLast {
    /// The record's sequence number.
    pub sequence: u64,
    /// The record's offset in the log.
    pub offset: Offset,
}

impl ProducerLast {
    /// Creates a value from a record's sequence number and offset.
    #[must_use]
    pub fn new(sequence: u64, offset: Offset) -> Self {
        Self { sequence, offset }
    }
}

/// A name and a value that are stored with a record.
///
/// ```
/// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
/// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
/// use proglog::{Header, NewRecord};
/// let headers = [Header::new("trace", "4bf9")];
/// log.append(NewRecord::new("paid").headers(&headers))?;
/// let record = log.read(Offset(0))?;
/// assert_eq!(record.headers().next(), Some(("trace", &b"4bf9"[..])));
/// # Ok::<(), proglog::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The name.
    pub name: String,
    /// The value.
    pub value: Vec<u8>,
}

impl Header {
    /// Creates a header.
    #[must_use]
    pub fn new(name: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        Self {
            name: name.into(),
            value: value.into(),
        }
    }
}

impl From<(&str, &[u8])> for Header {
    fn from((name, value): (&str, &[u8])) -> Self {
        Self::new(name, value)
    }
}

/// A record of a log. It shares the memory that holds its bytes, which may be a mapped file, so that a read copies
/// nothing. It stays readable even if the log removes the record in the meantime. Cloning it is cheap.
///
/// **A kept record pins its segment.** If the log deletes or rewrites the segment, the old file keeps its disk space
/// until its last record is dropped. [`Record::value_bytes`] and [`Frames`] pin it too. To keep a record for long,
/// copy it with `record.as_borrowed().to_record()`, or its value with `record.value().to_vec()`.
///
/// A `Record<&[u8]>` borrows the bytes instead: see [`Scan::next_borrowed`](crate::Scan::next_borrowed).
///
/// ```
/// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
/// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
/// use proglog::NewRecord;
/// log.append(NewRecord::new("paid").key("order-7").timestamp_ms(1_700_000_000_000))?;
/// let record = log.read(Offset(0))?;
/// assert_eq!((record.value(), record.key()), (&b"paid"[..], Some(&b"order-7"[..])));
/// assert_eq!(record.timestamp_ms(), Some(1_700_000_000_000));
/// assert!(record.is_checked());
/// # Ok::<(), proglog::Error>(())
/// ```
#[derive(Clone, Copy)]
pub struct Record<F = Bytes> {
    frame: F,
    layout: Layout,
}

impl<F: AsRef<[u8]>> Record<F> {
    /// Returns the record's offset.
    #[must_use]
    #[inline]
    pub fn offset(&self) -> Offset {
        self.layout.offset
    }

    /// Returns the value.
    #[must_use]
    #[inline]
    pub fn value(&self) -> &[u8] {
        self.layout.value.of(self.frame())
    }

    /// Returns the key, if the record has one.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        let key = self.layout.key.of(self.frame());
        (!key.is_empty()).then_some(key)
    }

    /// Returns the name and the value of each header, in the order in which they were appended.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.layout.headers(self.frame())
    }

    /// Returns the record's own time, in milliseconds since 1970-01-01 UTC: the timestamp that was given when it was
    /// appended, or else the time of the log's clock at that moment.
    #[must_use]
    pub fn timestamp_ms(&self) -> Option<u64> {
        some_time(self.times().own_ms)
    }

    /// Returns the time when the log received the record, in milliseconds since 1970-01-01 UTC, by the log's clock.
    /// Equals the timestamp if the log had no clock, or if an old version of this crate wrote the record. Returns
    /// `None` for a record without a timestamp.
    ///
    /// ```
    /// # use proglog::{Clock, Log, Offset, Options, storage::MemoryBackend};
    /// use proglog::NewRecord;
    /// let options = Options::new().clock(Clock::custom(|| 1_800_000_000_000));
    /// let log = Log::open_on(MemoryBackend::new(), options)?;
    /// log.append(NewRecord::new("from a device that was offline").timestamp_ms(1_700_000_000_000))?;
    /// let record = log.read(Offset(0))?;
    /// assert_eq!(record.timestamp_ms(), Some(1_700_000_000_000));
    /// assert_eq!(record.appended_ms(), Some(1_800_000_000_000));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn appended_ms(&self) -> Option<u64> {
        some_time(self.times().appended_ms)
    }

    /// Returns the latest timestamp in the log up to this record, or `None` if this record has no timestamp. This time
    /// never decreases from one record to the next, so it may be that of a removed record.
    #[must_use]
    pub fn latest_ms(&self) -> Option<u64> {
        some_time(self.layout.latest_ms)
    }

    fn times(&self) -> Times {
        self.layout.times(self.frame())
    }

    /// Returns the producer and the record's sequence number, if the record has them.
    #[must_use]
    pub fn producer(&self) -> Option<Producer<'_>> {
        self.layout.producer(self.frame())
    }

    /// Returns the number of records that follow this one in its batch.
    #[must_use]
    pub fn batch_remaining(&self) -> u32 {
        self.layout.batch_remaining
    }

    /// Returns the last offset of this record's batch. Consecutive records with the same result belong to one batch.
    #[must_use]
    pub fn batch_last(&self) -> Offset {
        self.layout.batch_last()
    }

    /// Returns the batch's record count if this record ends a batch of two or more, otherwise 0. The count
    /// distinguishes a batch's real last record from a standalone record that reused its offset after a truncation.
    #[must_use]
    pub fn batch_records(&self) -> u32 {
        self.layout.batch_records
    }

    /// Returns whether the record belongs to a batch of two or more that ends at `last`. After a truncation, a
    /// standalone record may have reused that offset.
    pub(crate) fn is_in_batch_to(&self, last: Offset) -> bool {
        (self.batch_remaining() > 0 || self.batch_records() > 0) && self.batch_last() == last
    }

    /// Returns whether the record has a checksum. Records written by the code of *Distributed Services with Go* do not.
    #[must_use]
    #[inline]
    pub fn is_checked(&self) -> bool {
        self.layout.checked
    }

    /// Returns the record's frame as it is in the store: eight bytes of length, then the encoded record.
    #[must_use]
    #[inline]
    pub fn frame(&self) -> &[u8] {
        self.frame.as_ref()
    }

    /// Creates a record from its frame and the layout that was parsed from it.
    #[inline]
    pub(crate) fn of(frame: F, layout: Layout) -> Self {
        Self { frame, layout }
    }
}

impl Record {
    /// Returns the value. It shares the record's memory.
    #[must_use]
    pub fn value_bytes(&self) -> Bytes {
        self.frame.slice(self.layout.value.range())
    }

    /// Reads a record from a whole frame, and checks the frame completely, including its checksum.
    ///
    /// # Errors
    ///
    /// A [`Damaged`] that says why the frame is invalid.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// use proglog::Record;
    /// log.append("paid")?;
    /// let frame = log.read(Offset(0))?.frame().to_vec(); // the same bytes as on disk; they can be sent elsewhere
    /// let record = Record::from_frame(frame.into()).expect("its checksum is right");
    /// assert_eq!(record.value(), b"paid");
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[inline]
    pub fn from_frame(frame: Bytes) -> Result<Self, Damaged> {
        let layout = parse_frame(&frame, Check::Checksum)?;
        Ok(Self { frame, layout })
    }

    /// Returns the same record, with borrowed bytes.
    #[must_use]
    pub fn as_borrowed(&self) -> Record<&[u8]> {
        Record::of(&self.frame, self.layout)
    }

    pub(crate) fn into_frame(self) -> Bytes {
        self.frame
    }
}

impl<'a> Record<&'a [u8]> {
    /// Reads the record whose frame is at the start of `bytes`, without copying it. Checks the frame completely, like
    /// [`Record::from_frame`].
    ///
    /// # Errors
    ///
    /// [`Damaged::Length`] if the bytes end within the frame. Any other [`Damaged`] if the frame is damaged, or a gap.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// use proglog::Record;
    /// log.append_batch(["a", "b"])?;
    /// let frames = log.read_batch(Offset(0), 1 << 20)?;
    /// let first = Record::first_in(frames.as_bytes()).unwrap();
    /// let rest = &frames.as_bytes()[first.frame().len()..];
    /// assert_eq!(Record::first_in(rest).unwrap().value(), b"b");
    /// assert!(Record::first_in(&rest[..rest.len() - 1]).is_err());
    /// # Ok::<(), proglog::Error>(())
    /// ```
    // Inlined for speed: see `parse_frame`.
    #[inline(always)]
    pub fn first_in(bytes: &'a [u8]) -> Result<Self, Damaged> {
        let frame = &bytes[..frame_bytes(bytes, bytes.len() as u64).ok_or(Damaged::Length)?];
        // Build the record directly on the fast path. Merging the layouts of both paths first would cost a copy.
        match parse_in_order(frame) {
            Some(layout) if checksum_matches(frame) => Ok(Self::of(frame, layout)),
            _ => Self::from_any_frame(frame),
        }
    }

    /// Takes the next record from frames whose checksums were verified, like the iterator of [`Frames`]. `at` is the
    /// position in `bytes`, which this advances. Only the sandbox uses this.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[inline(always)]
    pub fn next_in(bytes: &'a [u8], at: &mut usize) -> Option<Result<Self, Damaged>> {
        loop {
            let rest = bytes.get(*at..).filter(|rest| !rest.is_empty())?;
            let Some(frame_bytes) = frame_bytes(rest, rest.len() as u64) else {
                *at = bytes.len();
                return Some(Err(Damaged::Length));
            };
            let frame = &rest[..frame_bytes];
            *at += frame_bytes;
            if let Some(layout) = parse_in_order(frame) {
                return Some(Ok(Self::of(frame, layout)));
            }
            match parse_frame(frame, Check::Structure) {
                Err(_) if parse_gap(frame).is_some() => {}
                parsed => return Some(parsed.map(|layout| Self::of(frame, layout))),
            }
        }
    }

    /// Returns the record as a slice of `bytes`, from which it must have been read. Only the sandbox uses this.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn within(self, bytes: &Bytes) -> Record {
        Record::of(bytes.slice_ref(self.frame), self.layout)
    }

    #[inline(never)]
    fn from_any_frame(frame: &'a [u8]) -> Result<Self, Damaged> {
        Ok(Self::of(frame, parse_frame(frame, Check::Checksum)?))
    }
}

impl Record<&[u8]> {
    /// Copies the borrowed bytes into an owned record.
    #[must_use]
    #[inline]
    pub fn to_record(self) -> Record {
        Record::of(Bytes::copy_from_slice(self.frame), self.layout)
    }
}

impl<F: AsRef<[u8]>> fmt::Debug for Record<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Record");
        debug
            .field("offset", &self.offset().0)
            .field("value", &Bytes::copy_from_slice(self.value()));
        if let Some(key) = self.key() {
            debug.field("key", &Bytes::copy_from_slice(key));
        }
        if self.headers().next().is_some() {
            debug.field("headers", &self.headers().collect::<Vec<_>>());
        }
        if let Some(Producer { id, sequence }) = self.producer() {
            debug.field("producer", &(Bytes::copy_from_slice(id), sequence));
        }
        debug
            .field("timestamp_ms", &self.timestamp_ms())
            .field("appended_ms", &self.appended_ms())
            .finish_non_exhaustive()
    }
}

/// Converts a stored time, in which 0 means none.
fn some_time(ms: u64) -> Option<u64> {
    (ms != 0).then_some(ms)
}

/// The content of a frame: a record or a gap.
#[derive(Clone, Debug)]
pub enum Frame {
    /// A record.
    Record(Record),
    /// Offsets that were removed on purpose.
    Gap(Gap),
}

impl Frame {
    /// Returns the offset of the record, or those of the gap.
    #[must_use]
    pub fn offsets(&self) -> Range<Offset> {
        match self {
            Self::Record(record) => record.offset()..record.offset().next(),
            Self::Gap(gap) => gap.first..gap.next(),
        }
    }

    /// Returns the frame as it is in a store.
    #[must_use]
    pub fn bytes(&self) -> Cow<'_, [u8]> {
        match self {
            Self::Record(record) => record.frame().into(),
            Self::Gap(gap) => gap.to_frame().into(),
        }
    }
}

/// Frames of consecutive records in one buffer, as they are in the store. There may be gap frames ([`Gap`]) between
/// them, which the iterator skips.
///
/// [`Log::read_batch`](crate::Log::read_batch) returns this type. Records also pass into and out of a wasm module in
/// this form.
///
/// ```
/// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
/// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
/// use proglog::format::Frames;
/// log.append_batch(["a", "b"])?;
/// let sent = log.read_batch(Offset(0), 1 << 20)?.as_bytes().to_vec();
/// let values: Vec<_> = Frames::new(sent).map(|record| record.unwrap().value_bytes()).collect();
/// assert_eq!(values, ["a", "b"]);
/// # Ok::<(), proglog::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct Frames {
    bytes: Bytes,
}

impl fmt::Debug for Frames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Frames")
            .field("bytes", &self.bytes.len())
            .finish_non_exhaustive()
    }
}

impl Frames {
    /// Creates an iterator over `bytes`, which must hold frames one directly after the other. Nothing is checked until
    /// a frame is read.
    #[must_use]
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self {
            bytes: bytes.into(),
        }
    }

    /// Returns the bytes of the frames that were not read yet.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns whether no frames are left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the next frame, or `None` if none are left. Unlike the iterator, this returns gaps too, and it checks the
    /// checksum. So it is the right choice for frames from an unknown source.
    ///
    /// # Errors
    ///
    /// [`Damaged::Length`] if the bytes end within the frame; no frames are left then. Any other [`Damaged`] if the
    /// frame is damaged.
    pub fn next_frame(&mut self) -> Option<Result<Frame, Damaged>> {
        let frame = match self.split()? {
            Ok(frame) => frame,
            Err(reason) => return Some(Err(reason)),
        };
        Some(parse_framed(&frame).map(|framed| match framed {
            Framed::Record(layout) => Frame::Record(Record { frame, layout }),
            Framed::Gap(gap) => Frame::Gap(gap),
        }))
    }

    /// Returns all frames, after checking that they can continue a log that ends at `next`.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] if a frame does not begin where the one before it ends. [`Error::InvalidArgument`] if one is
    /// damaged or has no checksum. [`Error::Io`] if memory runs out.
    pub fn checked_from(mut self, mut next: Offset) -> Result<Vec<Frame>, Error> {
        let mut frames = Vec::new();
        while let Some(frame) = self.next_frame() {
            let invalid = |what: &str| Error::InvalidArgument(format!("record {next} {what}"));
            let frame = frame.map_err(|reason| invalid(&format!("is damaged: {reason}")))?;
            if matches!(&frame, Frame::Record(record) if !record.is_checked()) {
                return Err(invalid("has no checksum; `proglog upgrade` adds them"));
            }
            let offsets = frame.offsets();
            if offsets.start != next || offsets.is_empty() {
                return Err(Error::Conflict {
                    expected: offsets.start,
                    next_offset: next,
                });
            }
            next = offsets.end;
            memory::reserve(&mut frames, 1)?;
            frames.push(frame);
        }
        Ok(frames)
    }

    /// Takes the bytes of the next frame.
    #[inline]
    fn split(&mut self) -> Option<Result<Bytes, Damaged>> {
        if self.bytes.is_empty() {
            return None;
        }
        let Some(frame_bytes) = frame_bytes(&self.bytes, self.bytes.len() as u64) else {
            self.bytes.clear();
            return Some(Err(Damaged::Length));
        };
        Some(Ok(self.bytes.split_to(frame_bytes)))
    }
}

impl Iterator for Frames {
    type Item = Result<Record, Damaged>;

    /// Returns the next record. Validates its structure, so malformed bytes cannot cause a panic. Skips the checksum,
    /// which was verified when the frames were read from the store.
    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let frame = match self.split()? {
                Ok(frame) => frame,
                Err(reason) => return Some(Err(reason)),
            };
            match parse_frame(&frame, Check::Structure) {
                Ok(layout) => return Some(Ok(Record { frame, layout })),
                Err(_) if parse_gap(&frame).is_some() => {}
                Err(reason) => return Some(Err(reason)),
            }
        }
    }
}
