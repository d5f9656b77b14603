//! Reads records: without a lock, and without a system call if the files are mapped.

use std::{
    io,
    sync::{Arc, atomic::Ordering::Acquire},
};

use super::{
    Log, Segment, SegmentFiles, Shared,
    append::Writer,
    follow::Patience,
    segment_list::{Role, SegmentEntry, SegmentList, summary},
    subscribers::Postponed,
};
use crate::{
    Backend, Damaged, Error, Frames, Location, Offset, Record, Result, SegmentSummary,
    error::BoxedError, segment::Place,
};
#[cfg(doc)]
use crate::{Gap, Options};

impl<B: Backend> Log<B> {
    /// Reads a record. Every read verifies the record's checksum, unless [`Options::verify`] asks for only one check
    /// per record.
    ///
    /// # Errors
    ///
    /// [`Error::OffsetOutOfRange`] if the offset is not in the log, [`Error::Gap`] if it was removed on purpose,
    /// [`Error::Corrupt`] if the record is damaged (other records can still be read), [`Error::Io`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append("first")?;
    /// assert_eq!(log.read(Offset(0))?.value(), b"first");
    /// assert!(matches!(log.read(Offset(1)), Err(Error::OffsetOutOfRange { .. })));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[inline]
    pub fn read(&self, offset: Offset) -> Result<Record> {
        Ok(self.shared.read(offset)?)
    }

    /// Reads several consecutive records at once, starting at `from`. Returns as many records as fit into `bytes_max`
    /// bytes, counting their whole frames, but at least one. The batch ends early before a damaged record and at the
    /// end of a segment. It is empty only if there are no records at `from` or after it. Offsets in a [gap](Gap) are
    /// skipped.
    ///
    /// # Errors
    ///
    /// Those of [`Log::read`], for the first record: the one at `from`, or the next one if `from` is in a gap.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b", "c"])?;
    /// let records: Vec<_> = log.read_batch(Offset(1), 1 << 20)?.collect::<Result<_, _>>().unwrap();
    /// assert_eq!(records.len(), 2);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames> {
        let read = self
            .shared
            .batch_from(from, |segment, from| segment.read_batch(from, bytes_max));
        Ok(read?.unwrap_or_default())
    }

    /// Reads records like [`Log::read_batch`], but into `buffer`, so that repeated reads can use the same memory.
    /// Returns how many bytes at the start of `buffer` are frames; 0 means that there are no more records. The buffer
    /// grows if necessary. Ignore its bytes after the frames.
    ///
    /// # Errors
    ///
    /// Those of [`Log::read_batch`]. The contents of the buffer are then undefined.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Frames, Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b", "c"])?;
    /// let mut buffer = Vec::new();
    /// let bytes = log.read_batch_into(Offset(1), 1 << 20, &mut buffer)?;
    /// assert_eq!(&buffer[..bytes], log.read_batch(Offset(1), 1 << 20)?.as_bytes());
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn read_batch_into(
        &self,
        from: Offset,
        bytes_max: usize,
        buffer: &mut Vec<u8>,
    ) -> Result<usize> {
        let read = self.shared.batch_from(from, |segment, from| {
            segment.read_batch_into(from, bytes_max, buffer)
        });
        Ok(read?.unwrap_or_default())
    }

    /// Copies up to `bytes_max` bytes of a store into `buffer`, starting at the indexed position of record `from`, and
    /// returns the number of bytes. The buffer grows if necessary.
    ///
    /// This checks nothing, so that a caller that parses each record anyway needs only one pass. The bytes may be
    /// damaged, end within a frame, or go beyond the log's end. Use only records that pass [`Record::first_in`], have a
    /// checksum and the expected offset, and lie below [`Log::next_offset`].
    ///
    /// # Errors
    ///
    /// Those of [`Log::read`], except that damage and gaps may go unnoticed.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options, Record};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// let mut buffer = Vec::new();
    /// let bytes = log.read_unchecked_into(Offset(1), 4096, &mut buffer)?;
    /// let record = Record::first_in(&buffer[..bytes]).expect("it is not damaged");
    /// assert_eq!((record.offset(), record.value()), (Offset(1), &b"b"[..]));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn read_unchecked_into(
        &self,
        from: Offset,
        bytes_max: usize,
        buffer: &mut Vec<u8>,
    ) -> Result<usize> {
        let read = |segment: &SegmentFiles<B::File>| segment.chunk_into(from, bytes_max, buffer);
        Ok(self.shared.in_segment(from, read)?)
    }

    /// Returns where a record is stored: its segment, and its position in that segment's store.
    ///
    /// # Errors
    ///
    /// [`Error::OffsetOutOfRange`], [`Error::Io`]; [`Error::Corrupt`] if the record is missing from all segments. The
    /// call succeeds for other damaged records and for offsets in a [gap](Gap).
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// let (first, second) = (log.locate(Offset(0))?, log.locate(Offset(1))?);
    /// assert_eq!((first.segment, first.position), (Offset(0), 0));
    /// assert_eq!(second.position, log.read(Offset(0))?.frame().len() as u64);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn locate(&self, offset: Offset) -> Result<Location> {
        let found = self.shared.in_segment(offset, |segment| {
            // Read the record first. If the index is not verified, only a successful read shows that its entry is
            // right.
            let gap = match segment.read(offset) {
                Err(e) if e.is_corrupt() && !segment.is_index_verified() => return Err(e),
                Err(e) => e.gap(),
                Ok(_) => None,
            };
            Ok(Location {
                segment: segment.base(),
                position: segment.position(offset)?,
                gap,
            })
        });
        match found {
            // The frame of this gap is at the start of the next segment.
            Err(e) if let Some(gap) = e.gap() => {
                let list = self.shared.segments.load();
                let after = list.entry_after(offset);
                Ok(Location {
                    segment: after.map_or(gap.next(), |entry| entry.base),
                    position: 0,
                    gap: Some(gap),
                })
            }
            found => Ok(found?),
        }
    }
}

impl<B: Backend> Shared<B> {
    #[inline]
    pub(super) fn read(&self, offset: Offset) -> Result<Record, BoxedError> {
        let list = self.segments.load();
        if let Some(entry) = list.entry_of(offset)
            && let Some(segment) = &*entry.reading()
            // Check the bounds first, so that a poll past the end does not build an error both here and below.
            && offset < segment.next_offset()
            && let Ok(record) = segment.read(offset)
        {
            return Ok(record);
        }
        drop(list);
        self.in_segment(offset, |segment| segment.read(offset))
    }

    /// Runs `read` on the segment that holds `offset`. If `read` finds damage and the index is not verified, the index
    /// may be wrong: it is rebuilt, and `read` runs once more. If a writer in another process has replaced files of a
    /// read-only log, lists the segments again and repeats the read.
    #[cold]
    pub(super) fn in_segment<T>(
        &self,
        offset: Offset,
        mut read: impl FnMut(&SegmentFiles<B::File>) -> Result<T, BoxedError>,
    ) -> Result<T, BoxedError> {
        let mut patience = Patience::default();
        loop {
            let list = self.segments.load_full();
            if offset < list.lowest() || offset >= list.next_offset() {
                if Arc::ptr_eq(&list, &self.segments.load()) {
                    // Do not wait here: callers may poll for new records.
                    return Err(list.out_of_range(offset));
                }
                continue;
            }
            let found = self.in_view(&list, offset, &mut read);
            // A read can fail because files are being removed or truncated. Then repeat it with the new list of
            // segments.
            match &found {
                Err(e) if e.gap().is_some() => return found,
                Err(e) if self.is_to_try_again(&list, Some(e), &mut patience)? => {}
                _ => return found,
            }
        }
    }

    /// Runs `read` on the segment that holds `from`. If `from` is in a gap, continues after the gap. Returns `None` if
    /// there are no more records.
    pub(super) fn batch_from<T>(
        &self,
        mut from: Offset,
        mut read: impl FnMut(&SegmentFiles<B::File>, Offset) -> Result<T, BoxedError>,
    ) -> Result<Option<T>, BoxedError> {
        if from == self.segments.load().next_offset() {
            return Ok(None);
        }
        loop {
            match self.in_segment(from, |segment| read(segment, from)) {
                Err(e) if let Error::Gap { next, .. } = *e => from = next,
                read => return read.map(Some),
            }
            if from >= self.segments.load().next_offset() {
                return Ok(None);
            }
        }
    }

    /// Returns a summary of each segment. A segment that cannot be opened has `store_bytes` 0.
    pub(super) fn segments(&self) -> Vec<SegmentSummary> {
        let mut patience = Patience::default();
        loop {
            let list = self.segments.load_full();
            let mut failure = None;
            let summarize = |entry: &Arc<SegmentEntry<B>>| match self.open_segment(entry, false) {
                Ok(reader) => summary::<B>(&reader),
                Err(e) => {
                    failure.get_or_insert(e);
                    SegmentSummary {
                        base: entry.base,
                        next: entry.next.unwrap_or(entry.base),
                        store_bytes: 0,
                    }
                }
            };
            let summaries = list.entries().iter().map(summarize).collect();
            let Some(e) = &failure else { return summaries };
            if !matches!(
                self.is_to_try_again(&list, Some(e), &mut patience),
                Ok(true)
            ) {
                return summaries;
            }
        }
    }

    fn in_view<T>(
        &self,
        list: &SegmentList<B>,
        offset: Offset,
        read: &mut impl FnMut(&SegmentFiles<B::File>) -> Result<T, BoxedError>,
    ) -> Result<T, BoxedError> {
        let Some(entry) = list
            .entry_of(offset)
            .filter(|_| offset < list.next_offset())
        else {
            return Err(list.out_of_range(offset));
        };
        let segment = self.open_segment(entry, false)?;
        if entry.next.is_some() && offset >= segment.next_offset() {
            return Err(self.between(list, &segment, offset)?);
        }
        match read(&segment) {
            Err(e) if e.is_corrupt() && !segment.is_index_verified() => {
                read(&*self.open_segment(entry, true)?)
            }
            found => found,
        }
    }

    /// Returns the error for reading an offset that is after the end of `segment` but before the next segment:
    /// [`Error::Gap`] if the next segment begins with a gap frame for this offset, otherwise [`Error::Corrupt`].
    fn between(
        &self,
        list: &SegmentList<B>,
        segment: &SegmentFiles<B::File>,
        offset: Offset,
    ) -> Result<BoxedError, BoxedError> {
        if let Some(after) = list.entry_after(offset) {
            let after = self.open_segment(after, false)?;
            if let Some(gap) = after.leading_gap()?.filter(|gap| gap.contains(offset)) {
                return Ok(gap.error(offset));
            }
        }
        Ok(segment.corrupt(offset, segment.store_bytes(), Damaged::Missing))
    }

    /// Reads a record without ever rebuilding the index. For callers that hold locks on which a rebuild would deadlock.
    pub(super) fn read_as_it_is(
        &self,
        list: &SegmentList<B>,
        offset: Offset,
    ) -> Result<Record, BoxedError> {
        let entry = list.entry_of(offset);
        let entry = entry.ok_or_else(|| list.out_of_range(offset))?;
        let segment = self.open_segment(entry, false)?;
        if entry.next.is_some() && offset >= segment.next_offset() {
            return Err(self.between(list, &segment, offset)?);
        }
        segment.read(offset)
    }

    /// Returns the open files of a segment, and opens them if necessary. If `index_verified` is set, also rebuilds the
    /// segment's index, unless it is already verified.
    pub(super) fn open_segment(
        &self,
        entry: &Arc<SegmentEntry<B>>,
        index_verified: bool,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        if let Some(segment) = &*entry.reading()
            && (segment.is_index_verified() || !index_verified)
        {
            return Ok(Arc::clone(segment));
        }
        if entry.next.is_some() {
            if index_verified && !self.read_only && self.commit.is_unsealed(entry.base) {
                // Seal the segment first, which syncs it: an index must not have entries for records that are not on
                // stable storage.
                let leading = self.lead();
                if !self.closed.load(Acquire) {
                    leading.seal_all()?;
                }
            }
            let (backend, options) = (&self.backend, &self.options);
            let role = || match self.poison.get() {
                _ if self.read_only || self.closed.load(Acquire) => Role::Reader,
                Some(_) => Role::Poisoned,
                None => Role::Writer,
            };
            let opened = self.opened.open(
                backend,
                &self.segments,
                entry,
                index_verified,
                role,
                options,
            );
            // Opening a sealed segment changes at most its index, which can be rebuilt.
            return self.poison_unless_unchanged(opened.map_err(BoxedError::unchanged));
        }
        self.prove_active(entry)
    }

    /// Rebuilds the index of the active segment, after waiting for running syncs and appends.
    fn prove_active(
        &self,
        entry: &Arc<SegmentEntry<B>>,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        let _wakes = Postponed::begin();
        let _leading = (!self.read_only).then(|| self.lead());
        let mut writer = self.writer_anyway();
        if writer.active().base() != entry.base {
            return Ok(Arc::clone(writer.active().files()));
        }
        self.prove_writer(&mut writer)
    }

    /// Rebuilds the index of the active segment, unless it is already verified. The caller has locked the writer.
    pub(super) fn prove_writer(
        &self,
        writer: &mut Writer<B>,
    ) -> Result<Arc<SegmentFiles<B::File>>, BoxedError> {
        let active = writer.active();
        if active.files().is_index_verified() {
            return Ok(Arc::clone(active.files()));
        }
        let can_write = !self.read_only && !self.closed.load(Acquire);
        if can_write && self.poison.get().is_some() {
            // Do not scan a poisoned log. The scan would find records whose sync failed, which readers must not see.
            return Ok(Arc::clone(active.files()));
        }
        let verified = if can_write {
            let verified = active.verify_index(&self.backend);
            self.poison_unless_unchanged(verified)?
        } else {
            let next = active.files().next_offset();
            let (backend, options) = (&self.backend, &self.options);
            let base = active.base();
            let opened = Segment::scan_files(backend, base, Place::Last, false, options)?;
            if active.files().is_removed()? {
                // The store was replaced, so the scan may have read a different file of the same name.
                let replaced = io::ErrorKind::NotFound.into();
                return Err(Error::io("open", backend.name(), replaced));
            }
            let mut verified = opened.segment;
            verified.pad_index_to(next)?;
            verified
        };
        let reader = Arc::clone(verified.files());
        // Use the current list. The caller's entry may be out of date after a truncation.
        self.segments.load().active().replace_files(&reader);
        // The scan may have found records that readers have not seen before.
        self.subscribers.wake_anyway();
        writer.replace(verified);
        Ok(reader)
    }

    /// Finds the first record with a timestamp of at least `timestamp_ms`, by binary search. Records without a
    /// timestamp count as having the timestamp of the next record that has one. Returns the next offset if there is no
    /// such record.
    pub(super) fn first_since(&self, timestamp_ms: u64) -> Result<Offset, BoxedError> {
        let mut patience = Patience::default();
        loop {
            let list = self.segments.load_full();
            let found = self.first_since_in(&list, timestamp_ms)?;
            // A truncation at either end replaces or drops the first entry.
            if self.segments.load().has(&list.entries()[0]) || !patience.wait() {
                return Ok(found);
            }
        }
    }

    fn first_since_in(
        &self,
        list: &SegmentList<B>,
        timestamp_ms: u64,
    ) -> Result<Offset, BoxedError> {
        let (lowest, next) = (list.lowest(), list.next_offset());
        // Find the segment to search. It is the last one whose first timestamp is below `timestamp_ms`.
        let entries = list.entries();
        let (mut low, mut high) = (0, entries.len());
        while low < high {
            let middle = low + (high - low) / 2;
            let end = entries[middle].next.unwrap_or(next);
            match self.timestamp_from(entries[middle].base, end)? {
                Some((_, found_ms)) if found_ms < timestamp_ms => low = middle + 1,
                // For a segment without timestamps, use the first timestamp after it.
                None if middle + 1 < entries.len() => {
                    let after = self.timestamp_from(entries[middle].base, next)?;
                    match after {
                        Some((_, found_ms)) if found_ms < timestamp_ms => low = middle + 1,
                        _ => high = middle,
                    }
                }
                _ => high = middle,
            }
        }
        let segment = &entries[low.saturating_sub(1)];
        let (mut low, mut high) = (segment.base, segment.next.unwrap_or(next).min(next));
        while low < high {
            let middle = Offset(low.0 + (high.0 - low.0) / 2);
            match self.timestamp_from(middle, high)? {
                Some((at, found_ms)) if found_ms < timestamp_ms => low = at.next(),
                _ => high = middle,
            }
        }
        Ok(low.max(lowest))
    }

    /// Finds the first record in `from..end` that has a timestamp. Returns its offset, and the latest timestamp of all
    /// records up to it. Skips damaged records.
    fn timestamp_from(
        &self,
        from: Offset,
        end: Offset,
    ) -> Result<Option<(Offset, u64)>, BoxedError> {
        let mut offset = from;
        while offset < end {
            match self.read(offset) {
                Ok(record) => {
                    if let Some(latest_ms) = record.latest_ms() {
                        return Ok(Some((offset, latest_ms)));
                    }
                }
                Err(e) if let Some(after) = self.after_damage(&e) => {
                    offset = after.max(offset.next());
                    continue;
                }
                Err(e) if let Error::Gap { next, .. } = *e => {
                    offset = next;
                    continue;
                }
                // The record was truncated in the meantime.
                Err(e) if e.is_out_of_range() => return Ok(None),
                Err(e) => return Err(e),
            }
            offset = offset.next();
        }
        Ok(None)
    }
}
