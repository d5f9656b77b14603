//! The methods that append records and make them durable. `shared/appender.rs` does the work.

use std::ops::Range;

use crate::{AppendOptions, Log, NewRecord, Offset, ProducerLast, Result, storage::Backend};
#[cfg(doc)]
use crate::{Error, Options};

/// # Appending
impl<B: Backend> Log<B> {
    /// Appends a record. Returns its offset once the record is as durable as [`Options::durability`] requires.
    ///
    /// To make retries safe, give the record a producer id and a sequence number ([`NewRecord::producer`]). The log
    /// then appends it only once, however often it is sent. A producer's sequence numbers must increase from record to
    /// record, but may skip numbers. The log compares the record's number with the producer's last one:
    ///
    /// * If the number is higher, the record is appended.
    /// * If the log remembers the record with this number, nothing is appended. The call returns the offset of that
    ///   record, once it is as durable as this call requires. The log remembers the 1,024 producers that appended last,
    ///   and the last 16 appends of each, whether batches or single records. It still does after a restart, and
    ///   after retention, compaction or redaction has removed the records.
    /// * Otherwise the call returns [`Error::SequenceConflict`], which contains the last sequence number.
    ///
    /// So a record can be appended twice only if the log has forgotten its producer. That happens after 1,024 other
    /// producers have appended. If records are truncated from the end, the log forgets that they were appended.
    ///
    /// # Errors
    ///
    /// [`Error::TooLarge`] if the record is larger than [`Options::record_bytes_max`]; nothing is appended then.
    /// [`Error::Io`] if the files cannot be written or synced. That poisons the log, unless the append was refused before
    /// it changed anything. [`Error::Poisoned`] after an earlier failure, or if another thread's sync of this record
    /// failed. After either error the record may be stored: reopen the log to find out.
    /// [`Error::SequenceConflict`], [`Error::ReadOnly`], [`Error::Closed`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, NewRecord, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// assert_eq!(log.append("a value alone")?, Offset(0));
    /// assert_eq!(log.append(NewRecord::new("paid").key("order-7"))?, Offset(1));
    ///
    /// let from_outbox = NewRecord::new("sent").producer("outbox", 4711);
    /// assert_eq!(log.append(from_outbox)?, Offset(2));
    /// assert_eq!(log.append(from_outbox)?, Offset(2)); // already in the log
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn append<'a>(&self, record: impl Into<NewRecord<'a>>) -> Result<Offset> {
        self.append_with(record, AppendOptions::new())
    }

    /// Appends a record like [`Log::append`], with options for this append alone: its durability, and the offset that
    /// the record must get. See [`AppendOptions`].
    ///
    /// If the record is synced, so are all records before it, even those that were only buffered. A record is never on
    /// stable storage without the records before it.
    ///
    /// # Errors
    ///
    /// Those of [`Log::append`], and [`Error::Conflict`] if the record would get another offset than the required one.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Durability, Log, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_with("page viewed", Durability::Buffered)?;
    /// log.append_with("order paid", Durability::Synced)?; // both are durable now
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn append_with<'a>(
        &self,
        record: impl Into<NewRecord<'a>>,
        options: impl Into<AppendOptions>,
    ) -> Result<Offset> {
        // Earlier async appends go first. Do this before `into`, or the compiler forgets which fields are empty.
        self.shared.append_queued_async()?;
        let record = record.into();
        Ok(self.shared.appender.append(&record, options.into())?)
    }

    /// Appends records as one batch and returns their offsets. The log gets all of them or none, even in a crash. They
    /// share one write and one sync. An empty batch appends nothing.
    ///
    /// If the records carry a [producer](NewRecord::producer), all must have the same producer id, and their sequence
    /// numbers must increase. The batch can then be sent again safely, as [`Log::append`] describes. The log recognises
    /// a repeated batch by its first and last sequence number and its number of records. It does so even if the records
    /// were first appended in several parts, as long as no other records are between them.
    ///
    /// # Errors
    ///
    /// Those of [`Log::append`]; [`Error::TooLarge`] if the whole batch is larger than 1 GiB;
    /// [`Error::InvalidArgument`] if the batch has more records than an index can hold, if the records have different
    /// producers, or if their sequence numbers do not increase.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// assert_eq!(log.append_batch(["debit", "credit"])?, Offset(0)..Offset(2));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn append_batch<'a, R: Into<NewRecord<'a>>>(
        &self,
        records: impl IntoIterator<Item = R>,
    ) -> Result<Range<Offset>> {
        self.append_batch_with(records, AppendOptions::new())
    }

    /// Appends records like [`Log::append_batch`], with options for this append alone: their durability, and the offset
    /// that the first record must get. See [`AppendOptions`].
    ///
    /// # Errors
    ///
    /// Those of [`Log::append_batch`], and [`Error::Conflict`] if the first record would get another offset than the
    /// required one.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// use proglog::Durability;
    /// let offsets = log.append_batch_with(["a", "b"], Durability::Buffered)?;
    /// assert_eq!(offsets, Offset(0)..Offset(2));
    /// log.sync()?; // now they survive a power cut
    /// assert_eq!(log.durable_offset(), Offset(2));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn append_batch_with<'a, R: Into<NewRecord<'a>>>(
        &self,
        records: impl IntoIterator<Item = R>,
        options: impl Into<AppendOptions>,
    ) -> Result<Range<Offset>> {
        let records: Vec<NewRecord<'a>> = records.into_iter().map(Into::into).collect();
        self.shared.append_queued_async()?;
        Ok(self
            .shared
            .appender
            .append_batch(&records, options.into())?)
    }

    /// Syncs the log. Returns once every record is on stable storage, also those of earlier awaited appends. If one
    /// of these was refused, only its future reports that.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], which poisons the log, because it is then unknown which records are on stable storage.
    /// [`Error::Poisoned`], [`Error::ReadOnly`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// use proglog::Durability;
    /// for line in ["a", "b", "c"] {
    ///     log.append_with(line, Durability::Buffered)?;
    /// }
    /// log.sync()?; // one sync for all three
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn sync(&self) -> Result<()> {
        self.shared.finish_queued_async()?;
        Ok(self.shared.appender.sync()?)
    }

    /// Returns the sequence number and the offset of the last record of a [producer](NewRecord::producer). Waits until
    /// that record is as durable as [`Options::durability`] requires. The producer's next record needs a higher
    /// sequence number. Returns `None` if the log does not remember the producer: see [`Log::append`].
    ///
    /// On a log opened read-only, every call reads the file of producers, and the records that it does not cover.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the id is empty or longer than
    /// [`Producer::ID_BYTES_MAX`](crate::Producer::ID_BYTES_MAX); [`Error::Io`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, NewRecord, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append(NewRecord::new("sent").producer("outbox", 4711))?;
    /// let last = log.producer_last("outbox")?.expect("it has appended");
    /// assert_eq!((last.sequence, last.offset), (4711, Offset(0)));
    /// assert_eq!(log.producer_last("inbox")?, None);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn producer_last(&self, id: impl AsRef<[u8]>) -> Result<Option<ProducerLast>> {
        self.shared.finish_queued_async()?;
        Ok(self.shared.appender.producer_last(id.as_ref())?)
    }

    /// Prepares disk space for about `bytes` more bytes of frames in the active segment. Fills the space with zeros, and
    /// returns once it is on stable storage. This takes as long as writing `bytes` bytes.
    ///
    /// Syncing records in prepared space is up to twice as fast, because the file system does not have to store new
    /// block locations. Appends also cannot run out of disk space there, except for the index, which takes 12 bytes per
    /// record.
    ///
    /// Appends use up the space, and closing the log frees what is left. A log in a directory also prepares some space
    /// by itself; [`FsBackend::prepare`](crate::storage::FsBackend::prepare) changes how much, or turns all preparing off.
    /// `reserve` does nothing if preparing is turned off, or if the log is in memory. `bytes` is
    /// silently capped at the active segment's remaining capacity. To reserve more, raise
    /// [`Options::segment_bytes_max`](crate::Options::segment_bytes_max).
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the disk does not have enough space. The log is then unchanged and keeps the space that could
    /// be prepared. If syncing the active segment fails, the log is poisoned.
    /// [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Log, Options};
    ///
    /// let log = Log::open(directory, Options::new())?;
    /// log.reserve(8 << 20)?;
    /// for order in 0..1000 {
    ///     log.append(&format!("order {order}"))?;
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn reserve(&self, bytes: u64) -> Result<()> {
        self.shared.finish_queued_async()?;
        Ok(self.shared.appender.reserve(bytes)?)
    }
}
