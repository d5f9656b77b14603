//! The methods that read records by offset. `shared/reader.rs` does the work.

#[cfg(doc)]
use crate::{Error, Gap, Options};
use crate::{Log, Offset, Record, Result, format::Frames, storage::Backend};

/// # Reading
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
    /// # use proglog::{Error, Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append("first")?;
    /// assert_eq!(log.read(Offset(0))?.value(), b"first");
    /// assert!(matches!(log.read(Offset(1)), Err(Error::OffsetOutOfRange { .. })));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[inline]
    pub fn read(&self, offset: Offset) -> Result<Record> {
        Ok(self.shared.reader.read(offset)?)
    }

    /// Reads a record's frame into `buffer`, which saves an allocation, and returns its size. `None` leaves the record to
    /// [`Log::read`], which also reports errors. Only the wasm module uses this.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[inline]
    pub fn try_read_into(&self, offset: Offset, buffer: &mut Vec<u8>) -> Option<usize> {
        self.shared.status.check_owner().ok()?;
        let list = self.shared.segments.list();
        let files = list.entry_of(offset)?.files();
        let segment = files.as_ref().filter(|it| offset < it.next_offset())?;
        segment.try_read_into(offset, buffer)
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
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b", "c"])?;
    /// let records: Vec<_> = log.read_batch(Offset(1), 1 << 20)?.collect::<Result<_, _>>().unwrap();
    /// assert_eq!(records.len(), 2);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames> {
        let read = self
            .shared
            .reader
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
    /// # use proglog::{Log, Offset, Options, format::Frames, storage::MemoryBackend};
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
        let read = self.shared.reader.batch_from(from, |segment, from| {
            segment.read_batch_into(from, bytes_max, buffer)
        });
        Ok(read?.unwrap_or_default())
    }

    /// Returns the first offset in the log, or the next offset if the log is empty.
    #[must_use]
    pub fn lowest_offset(&self) -> Offset {
        self.shared.segments.list().lowest()
    }

    /// Returns the offset after the last record that can be read. The next append gets this offset, unless another
    /// thread appends first. If the log is empty, this is also its lowest offset.
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// assert_eq!(log.next_offset(), Offset(2));
    /// let last = log.scan(..).rev().next();
    /// assert_eq!(last.transpose()?.map(|record| record.offset()), Some(Offset(1)));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.shared.segments.list().next_offset()
    }

    /// Returns the offset below which every record is on stable storage. It is never higher than [`Log::next_offset`].
    ///
    /// A log opened read-only learns this offset from the index files when it is opened or refreshed, because the
    /// writer adds an index entry only after syncing the record. The offset is never higher than what the writer has
    /// synced. It may be one too low if the last segment has exactly one synced record.
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// use proglog::Durability;
    /// log.append_with("kept", Durability::Synced)?;
    /// log.append_with("not yet", Durability::Buffered)?;
    /// assert_eq!(log.durable_offset(), Offset(1));
    /// log.sync()?;
    /// assert_eq!(log.durable_offset(), Offset(2));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn durable_offset(&self) -> Offset {
        // Records become visible only after they are durable, and a truncation hides them before it removes them.
        self.shared.commit.durable().min(self.next_offset())
    }

    /// Returns how often a read-only log has found its last store replaced, as every truncation, reset and restore does.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[must_use]
    pub fn replacements(&self) -> u64 {
        self.shared.reader.replacements()
    }

    /// Updates a log that was opened read-only: picks up everything that a writer synced or removed before this
    /// call, and with a weaker [`Options::durability`](Options::durability()) also what it only wrote. After the call, records that were removed before it can no longer be read. (Until then some of them
    /// can: see `Log::open_read_only`.) If the log has no segments, because a reset is in progress or was interrupted,
    /// it is empty. On a log opened for writing the call does nothing.
    ///
    /// The next read of each sealed segment takes a few system calls, to notice a redaction or compaction.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the directory is missing or cannot be read, or if the writer kept changing the files for about
    /// a quarter of a second. The log then stays as it was.
    pub fn refresh(&self) -> Result<()> {
        self.shared.status.check_owner()?;
        if !self.shared.status.is_read_only() {
            return Ok(());
        }
        Ok(self.shared.reader.refresh()?)
    }
}
