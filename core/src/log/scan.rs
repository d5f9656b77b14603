//! Iterates over the records of a log.

use std::{
    ops::{Bound, Range, RangeBounds},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    history::{ReadHistory, ScanTruncation},
    shared::{chunk::Chunk, subscribers::Truncation},
    subscribe::{Source, history_of},
};
#[cfg(doc)]
use crate::Gap;
use crate::{
    Damaged, Error, Log, Offset, Record, Result,
    error::BoxedError,
    format::Layout,
    storage::{Backend, DefaultBackend},
};

/// How many bytes a scan reads at a time if the file is not mapped.
const SCAN_BYTES: usize = 256 << 10;

/// # Scanning
impl<B: Backend> Log<B> {
    /// Iterates over the records in a range of offsets. Offsets in a [gap](Gap) are skipped. If the range goes beyond the
    /// log, the scan runs until it catches up with the end of the log. So it includes records that are appended in the
    /// meantime, and ends earlier if records are truncated.
    ///
    /// A range without a start, such as `..`, covers whichever records the log still has. With a start, the scan returns
    /// [`Error::OffsetOutOfRange`] when it reaches a record that was removed from the beginning of the log, before or
    /// during the scan. A scan returns [`Error::Truncated`] rather than mix records that were truncated with new ones.
    /// On a read-only log, the offset in that error can be too low.
    ///
    /// For a damaged record the iterator returns an `Err`, and then continues after it. Any other error ends the scan.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b", "c"])?;
    /// let mut values = Vec::new();
    /// for record in log.scan(Offset(1)..) {
    ///     values.extend_from_slice(record?.value());
    /// }
    /// assert_eq!(values, b"bc");
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn scan(&self, range: impl RangeBounds<Offset>) -> Scan<'_, B> {
        let from = match range.start_bound() {
            Bound::Included(&from) => Some(from),
            Bound::Excluded(&before) => Some(before.next()),
            Bound::Unbounded => None,
        };
        let end = match range.end_bound() {
            Bound::Included(&last) => Some(last.next()),
            Bound::Excluded(&end) => Some(end),
            Bound::Unbounded => None,
        };
        Scan {
            log: self,
            next: from.unwrap_or_else(|| self.lowest_offset()),
            end,
            has_start: from.is_some(),
            returned: None,
            chunk: None,
            alone: None,
            ended: false,
        }
    }

    /// Iterates over the records, starting with the first one whose timestamp is `timestamp_ms` or later, in
    /// milliseconds since 1970-01-01 UTC. Later records can have earlier timestamps. A record without a timestamp
    /// counts as having the timestamp of the next record that has one. Removed records do not count, so
    /// [redacting](Log::redact) a record with a wrong time corrects the search. A later removal that overtakes the scan
    /// is an error, as in [`Log::scan`].
    ///
    /// The starting record is found by binary search, which works because each frame stores the maximum timestamp so
    /// far. If the record with that maximum was removed, the search reads on from there, and remembers which segments
    /// it can skip next time. A log forgets the maximum if, when it is opened or truncated, its last 10,000 records or
    /// 64 MiB have no timestamp. If earlier timestamps are then appended, the scan may start too late.
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, NewRecord, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// for hour in 0..24 {
    ///     log.append(NewRecord::new("tick").timestamp_ms(1_700_000_000_000 + hour * 3_600_000))?;
    /// }
    /// let afternoon = log.scan_from_time(1_700_000_000_000 + 12 * 3_600_000)?;
    /// assert_eq!(afternoon.count(), 12);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn scan_from_time(&self, timestamp_ms: u64) -> Result<Scan<'_, B>> {
        Ok(self.scan(self.shared.reader.first_since(timestamp_ms)?..))
    }

    /// Returns the offset of the first record of [`Log::scan_from_time`], or the next offset if there is no such record.
    /// The record may be damaged, because the time of a damaged record is unknown.
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    pub fn first_since(&self, timestamp_ms: u64) -> Result<Offset> {
        // Read the next offset first, so that a record that is appended during the search is not skipped.
        let next = self.next_offset();
        let mut scan = self.scan_from_time(timestamp_ms)?;
        scan.has_start = false;
        let from = scan.next;
        // The scan would read far ahead.
        if self.read(from).is_ok() {
            return Ok(from);
        }
        match scan.next() {
            Some(Ok(record)) => Ok(record.offset()),
            Some(Err(Error::Corrupt { offset, .. })) => Ok(offset),
            Some(Err(error)) => Err(error),
            // The search may have refreshed a read-only log.
            None => Ok(next.max(from).min(self.next_offset())),
        }
    }

    /// Returns the offset after the last record of the segment with this base offset.
    fn end_of_segment(&self, base: Offset) -> Option<Offset> {
        let list = self.shared.segments.list();
        let entry = list.entry_of(base).filter(|entry| entry.base == base)?;
        let segment = self.shared.segments.open(entry).ok()?;
        Some(segment.next_offset())
    }
}

/// An iterator over the records of a [`Log`], forwards and backwards: see [`Log::scan`].
///
/// ```
/// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
/// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
/// log.append_batch(["a", "b", "c"])?;
/// let values = |scan: proglog::Scan<'_, _>| -> proglog::Result<Vec<Vec<u8>>> {
///     scan.map(|record| Ok(record?.value().to_vec())).collect()
/// };
/// assert_eq!(values(log.scan(Offset(1)..))?, [b"b", b"c"]);
/// let newest = log.scan(..).rev().next().transpose()?;
/// assert_eq!(newest.map(|record| record.offset()), Some(Offset(2)));
/// # Ok::<(), proglog::Error>(())
/// ```
pub struct Scan<'a, B: Backend = DefaultBackend> {
    log: &'a Log<B>,
    next: Offset,
    /// The exclusive end of the scan. With `None`, the scan runs until it catches up with the end of the log.
    end: Option<Offset>,
    /// Whether the caller has chosen the first offset, and so must learn of records that were removed after it.
    has_start: bool,
    /// Set at the first read.
    returned: Option<Returned>,
    chunk: Option<Chunk<B>>,
    /// Owns the record that [`Scan::next_borrowed`] last lent out, if that record did not come from `chunk`.
    alone: Option<Record>,
    ended: bool,
}

/// What a scan needs to notice that records which it has returned were replaced.
struct Returned {
    /// The offset after the highest one, or 0.
    to: Offset,
    notices: Arc<Truncation>,
    history: Option<ReadHistory>,
    truncation: ScanTruncation,
}

impl<B: Backend> std::fmt::Debug for Scan<'_, B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scan")
            .field("next", &self.next)
            .field("end", &self.end)
            .finish_non_exhaustive()
    }
}

impl<B: Backend> Iterator for Scan<'_, B> {
    type Item = Result<Record>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if let Some((chunk, frame, layout)) = self.next_in_chunk() {
            return Some(Ok(Record::of(chunk.slice(frame), layout)));
        }
        self.next_from_log()
    }
}

impl<B: Backend> DoubleEndedIterator for Scan<'_, B> {
    /// Returns the next record from the back. The first call freezes the end of the scan, so records appended later are
    /// excluded.
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.returned.is_none() || self.chunk.is_some() {
            self.prepare_read();
        }
        let (last, record) = loop {
            let log_end = self.log.next_offset();
            let end = self.end.map_or(log_end, |end| end.min(log_end));
            self.end = Some(end);
            if self.ended || self.next >= end {
                return None;
            }
            let last = Offset(end.0 - 1);
            let read = self.log.read(last);
            match self.is_read_current(last) {
                Ok(true) => {}
                Ok(false) => continue,
                Err(e) => break (last, Err(e)),
            }
            self.end = Some(match read {
                Err(Error::Gap { first, .. }) => first,
                // The log was truncated in the meantime, at either end.
                Err(Error::OffsetOutOfRange { lowest, .. }) if last < lowest && !self.has_start => {
                    self.next
                }
                Err(Error::OffsetOutOfRange { next, .. }) if last >= next => next,
                record => break (last, record),
            });
        };
        if let Ok(record) = &record {
            self.note_returned(record);
        }
        self.end = Some(last);
        Some(record.inspect_err(|e| match e {
            Error::Corrupt {
                reason: Damaged::Missing,
                segment,
                ..
            } => {
                // Skip back over the whole run of missing records, so that it yields only one error.
                let held = self.log.end_of_segment(*segment);
                self.end = Some(held.map_or(last, |held| held.max(self.next).min(last)));
            }
            Error::Corrupt { .. } => {}
            _ => self.ended = true,
        }))
    }
}

impl<'a, B: Backend> Scan<'a, B> {
    /// Returns the next record like [`Iterator::next`], but borrows it: the record can be used only until the next
    /// call. This is the fastest way to read a log, because it does not update a reference count for each record.
    ///
    /// # Errors
    ///
    /// Those of [`Log::scan`]. After a damaged record the scan continues.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b", "c"])?;
    /// let mut bytes = 0;
    /// let mut scan = log.scan(..);
    /// while let Some(record) = scan.next_borrowed() {
    ///     bytes += record?.value().len();
    /// }
    /// assert_eq!(bytes, 3);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    // Inlined for speed, except in a browser: see `parse_frame`.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub fn next_borrowed(&mut self) -> Option<Result<Record<&[u8]>>> {
        // Borrow the bytes from `self.chunk` again. Returning the borrow from `next_in_chunk` would keep `self` mutably
        // borrowed in the code below.
        if let Some((_, frame, layout)) = self.next_in_chunk() {
            let bytes = self.chunk.as_ref()?.bytes();
            return Some(Ok(Record::of(&bytes[frame], layout)));
        }
        match self.next_from_log()? {
            Ok(record) => Some(Ok(self.alone.insert(record).as_borrowed())),
            Err(e) => Some(Err(e)),
        }
    }

    /// The fast path: takes the next record from the chunk. See [`Chunk::next`] for the result.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    fn next_in_chunk(&mut self) -> Option<(&Bytes, Range<usize>, Layout)> {
        if self.ended || self.end.is_some_and(|end| self.next >= end) {
            return None;
        }
        let found = self.chunk.as_mut()?.next(self.next)?;
        self.next = self.next.next();
        Some(found)
    }

    /// Returns the next record when the chunk does not have it, because the chunk has ended, a gap follows, or the next
    /// frame is not valid.
    #[cold]
    fn next_from_log(&mut self) -> Option<Result<Record>> {
        self.prepare_read();
        if self.steps_over_gap()
            && let Some((chunk, frame, layout)) = self.next_in_chunk()
        {
            return Some(Ok(Record::of(chunk.slice(frame), layout)));
        }
        loop {
            self.chunk = None;
            if self.ended || self.end.is_some_and(|end| self.next >= end) {
                return None;
            }
            let (shared, offset) = (&self.log.shared, self.next);
            // Read through the log, which handles wrong indexes and replaced files.
            let read = || (shared.reader).in_segment(offset, |segment| segment.read(offset));
            let found = (offset < self.log.next_offset()).then(read);
            if matches!(found, Some(Ok(_))) {
                // Ignore an error: the next call then reads the record through the log.
                self.chunk = Chunk::read(&shared.segments, offset.next(), SCAN_BYTES).ok();
            }
            match self.is_read_current(offset) {
                Ok(true) => {}
                Ok(false) => continue,
                Err(e) => {
                    (self.chunk, self.ended) = (None, true);
                    return Some(Err(e));
                }
            }
            return match found? {
                Ok(record) => {
                    self.next = offset.next();
                    self.note_returned(&record);
                    Some(Ok(record))
                }
                Err(e) if let Error::Gap { next, .. } = *e => {
                    self.next = next;
                    continue;
                }
                Err(e)
                    if e.is_out_of_range()
                        && !self.has_start
                        && offset < self.log.lowest_offset() =>
                {
                    self.next = self.log.lowest_offset();
                    continue;
                }
                // The next record was truncated in the meantime.
                Err(e) if e.is_out_of_range() && offset >= self.log.next_offset() => None,
                Err(e) => Some(Err(self.pass_over(e).into())),
            };
        }
    }

    /// Begins to watch for truncations, or notes the last record that the fast path has returned.
    fn prepare_read(&mut self) {
        let shared = &self.log.shared;
        let returned = self.returned.get_or_insert_with(|| {
            let mut history = history_of(shared);
            // A log's version and offsets are in memory, so this cannot fail.
            let _ = history.as_mut().map(|it| it.begin(&mut Source(shared)));
            Returned {
                to: Offset(0),
                notices: shared.status.watch_truncations(),
                history,
                truncation: ScanTruncation::default(),
            }
        });
        if let Some(chunk) = self.chunk.as_ref().filter(|it| !it.consumed().is_empty()) {
            returned.note(Offset(self.next.0 - 1), chunk.consumed());
        }
    }

    #[inline]
    fn note_returned(&mut self, record: &Record) {
        if let Some(returned) = &mut self.returned {
            returned.note(record.offset(), record.frame());
        }
    }

    /// Call this after a read of `offset`. Returns `false` if it must be repeated, because the log was truncated.
    #[inline]
    fn is_read_current(&mut self, offset: Offset) -> Result<bool> {
        let is_undisturbed = |it: &Returned| {
            let is_current =
                |it: &ReadHistory| it.has_checked(self.log.shared.reader.replacements());
            !it.notices.is_pending()
                && it.truncation.is_none()
                && it.history.as_ref().is_none_or(is_current)
        };
        match self.returned.as_ref().is_none_or(is_undisturbed) {
            true => Ok(true),
            false => self.is_read_current_after_truncation(offset),
        }
    }

    #[cold]
    fn is_read_current_after_truncation(&mut self, offset: Offset) -> Result<bool> {
        let (log, Some(returned)) = (self.log, &mut self.returned) else {
            return Ok(true);
        };
        let mut next = returned.notices.take();
        // If the log is shorter, the notice has its end. A scan knows too few checksums to confirm that.
        if let Some(history) = &mut returned.history
            && cfg!(not(target_os = "unknown"))
            && log.next_offset() >= returned.to
        {
            let replaced = history.check(&mut Source(&log.shared), returned.to)?;
            next = next.into_iter().chain(replaced).min();
        }
        next.inspect(|&next| returned.truncation.note(next, returned.to));
        let end = || log.next_offset().min(self.end.unwrap_or(Offset(u64::MAX)));
        match returned.truncation.reused_below(end) {
            Some(next) => Err(Error::Truncated { offset, next }),
            None => Ok(next.is_none()),
        }
    }

    /// Skips gap frames in the chunk. Returns whether there were any.
    fn steps_over_gap(&mut self) -> bool {
        let before = self.next;
        if let Some(chunk) = &mut self.chunk {
            self.next = chunk.after_gaps(before);
        }
        self.next > before
    }

    /// Continues after a damaged record, and ends the scan after any other error. Returns the error.
    fn pass_over(&mut self, e: BoxedError) -> BoxedError {
        match self.log.shared.segments.after_damage(&e) {
            Some(after) => self.next = after,
            None => self.ended = true,
        }
        e
    }
}

impl Returned {
    /// Notes a record. `bytes` end with its frame.
    #[inline]
    fn note(&mut self, offset: Offset, bytes: &[u8]) {
        self.to = self.to.max(offset.next());
        if let Some(history) = &mut self.history {
            history.note(offset, bytes);
        }
    }
}
