//! The log: a directory of segments, the last of which takes appends.

mod append;
#[cfg(not(target_family = "wasm"))]
mod awaited;
mod commit;
#[cfg_attr(
    target_family = "wasm",
    path = "log/commit_batching/single_threaded.rs"
)]
mod commit_batching;
mod follow;
#[cfg(all(test, shuttle))]
mod interleavings;
#[cfg_attr(
    all(test, shuttle),
    allow(
        unfulfilled_lint_expectations,
        reason = "Clippy does not recognise shuttle's locks"
    )
)]
mod maintain;
mod open;
mod producers;
mod read;
mod reserve;
mod scan;
mod segment_list;
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
mod ship;
mod subscribe;
mod subscribers;
mod timestamps;
mod worker;

#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
use std::path::Path;
use std::{ops::Range, sync::Arc};

#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub use self::ship::{Delivery, Destination, Receipt, Shipment, SourceId};
#[cfg(feature = "stream")]
pub use self::subscribe::SubscriptionStream;
use self::{
    append::Writer,
    commit::{Commit, Leading},
    follow::Patience,
    open::{Listed, open_beside_writer, open_to_write},
    segment_list::{OpenedSegments, SegmentList},
    subscribers::{Postponed, Subscribers},
    worker::Worker,
};
#[cfg(not(target_family = "wasm"))]
pub use self::{awaited::Appending, maintain::Unfinished};
pub use self::{
    maintain::{
        AgeClock, Compacted, CompactedSegment, Compaction, Kept, LeftAlone, LeftAloneReason, Lost,
        Repair, SetAside, SetAsideReason,
    },
    producers::{LastBatches, Sequencer},
    scan::Scan,
    subscribe::{Next, Subscription},
};
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
use crate::FsBackend;
use crate::{
    AppendOptions, Backend, DefaultBackend, Error, Limitation, NewRecord, Offset, Options,
    ProducerLast, Report, Result, SegmentSummary,
    error::BoxedError,
    segment::{Draft, Segment, SegmentFiles, remove_files},
    sync::{
        Mutex, OnceLock,
        atomic::{
            AtomicBool, AtomicU64, AtomicUsize,
            Ordering::{AcqRel, Acquire, Relaxed, Release},
        },
        atomic_arc::ArcSwap,
    },
};

/// An append-only, durable log of records. Offsets begin at 0, or at [`Options::initial_offset`], and increase by one
/// with each record. An offset is missing only if it was removed on purpose: see [`Gap`](crate::Gap).
///
/// A `Log` is a handle, and its clones share one open log. Give each thread or task a clone: no `Arc` is needed. Threads
/// that append at the same time share a sync, and reads do not wait for appends. [`Log::close`] closes the log for all
/// clones. So does dropping the last one, but that reports no errors.
///
/// ```
/// # let directory = tempfile::tempdir()?;
/// # let directory = directory.path().join("orders");
/// use proglog::{Log, Offset, Options};
///
/// let log = Log::open(&directory, Options::new())?;
/// let offset = log.append("hello")?; // on stable storage when this returns
/// assert_eq!(log.read(offset)?.value(), b"hello");
///
/// log.append_batch(["all", "or", "nothing"])?;
/// for record in log.scan(Offset(1)..) {
///     println!("{:?}", record?.value());
/// }
/// log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Log<B: Backend = DefaultBackend> {
    shared: Arc<Shared<B>>,
}

impl<B: Backend> std::fmt::Debug for Log<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log")
            .field("name", &self.shared.backend.name())
            .field("lowest_offset", &self.lowest_offset().0)
            .field("next_offset", &self.next_offset().0)
            .field("durable_offset", &self.durable_offset().0)
            .field("read_only", &self.shared.read_only)
            .field("poisoned", &self.shared.poison.get().is_some())
            .field("closed", &self.shared.closed)
            .finish_non_exhaustive()
    }
}

/// The state of a log, shared by its callers and its background threads.
#[derive(Debug)]
struct Shared<B: Backend> {
    options: Options,
    read_only: bool,
    report: Report,
    /// The current list of segments. Readers use it without a lock.
    segments: ArcSwap<SegmentList<B>>,
    opened: OpenedSegments<B>,
    /// All records below this offset are on stable storage.
    durable: AtomicU64,
    writer: Mutex<Writer<B>>,
    /// Held by the thread that searches the log for each producer's last records.
    finding_producers: Mutex<()>,
    commit: Commit<B>,
    worker: Worker<B>,
    remover: Worker<B>,
    sealer: Worker<B>,
    #[cfg(not(target_family = "wasm"))]
    awaited: awaited::Awaited<B>,
    subscribers: Subscribers,
    /// Held while a thread rewrites segments, for example to compact them.
    compacting: Mutex<()>,
    /// Held while a thread removes, replaces or verifies the files of segments. Locked after `compacting`, and before
    /// the lead and `writer`, so that waiting for it stops no append. `docs/architecture.md` has the order of all locks.
    removing: Mutex<()>,
    /// The clock that retention uses to compute the age of records.
    age_clock: Mutex<AgeClock>,
    /// The error that poisoned the log, if any. After it, the contents of the files are unknown.
    poison: OnceLock<String>,
    closed: AtomicBool,
    /// Whether closing the log has published its last records.
    has_ended: AtomicBool,
    /// The number of clones of the [`Log`].
    handles: AtomicUsize,
    /// `None` until the log is first shipped. If the writer is locked too, it is locked first.
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    outbox: Mutex<Option<ship::Outbox>>,
    /// Held by the thread that ships the log.
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    shipping: Mutex<()>,
    /// Dropped after all files, because Windows can remove the directory only then.
    backend: B,
}

#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
impl Log<FsBackend> {
    /// Opens the log in a directory for reading and appending. Creates the directory if it is missing. After an unclean
    /// stop, recovers the log: see [`Log::recovery_report`].
    ///
    /// Files are mapped into memory; [`Log::open_files`] can open the log without mapping. Background threads named
    /// `proglog` start as soon as there is work for them: [awaited appends](Log::append_async), sealing full segments,
    /// preparing space (see [`FsBackend::prepare`]), syncing within [`Options::sync_interval`], and removing records
    /// that are older than [`Options::retention`] allows. If a write or sync fails in one of them, the log is poisoned,
    /// as after a failed append. After five seconds without an append, the threads end, and the log frees its buffers and
    /// most of the space that it has prepared by itself. An open log needs four file descriptors.
    ///
    /// A relative path is resolved once, so the process may change its working directory afterwards.
    ///
    /// A log that was closed opens without a scan. After an unclean stop, opening may have to scan the last segment,
    /// and the segments before it that were not sealed yet.
    ///
    /// # Errors
    ///
    /// [`Error::Locked`] if another writer has the directory open, [`Error::InvalidArgument`] for invalid options,
    /// [`Error::Io`]. A damaged record does not keep the log from opening: only reading that record returns an error.
    pub fn open(directory: impl AsRef<Path>, options: Options) -> Result<Self> {
        options.check()?;
        Self::open_files(FsBackend::open(directory)?, options)
    }

    /// Opens the log in a directory that is already open as an [`FsBackend`]. The backend determines how files are
    /// accessed and how much space is prepared. Otherwise this works like [`Log::open`]. A backend from
    /// [`FsBackend::open_read_only`] gives a read-only log.
    ///
    /// With [`FileAccess::Calls`](crate::FileAccess::Calls) no file is mapped into memory, so each read costs a system
    /// call and a copy. In return, it avoids [the risk of mapped files](crate::FileAccess::Mapped).
    ///
    /// # Errors
    ///
    /// Those of [`Log::open`], except [`Error::Locked`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{FileAccess, FsBackend, Log, Options};
    /// let files = FsBackend::open(directory)?.file_access(FileAccess::Calls);
    /// let log = Log::open_files(files, Options::new())?;
    /// log.append("hello")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_files(files: FsBackend, options: Options) -> Result<Self> {
        let log = Self::open_on(files, options)?;
        if !log.shared.read_only {
            log.employ_worker();
        }
        Ok(log)
    }

    /// Opens the log in a directory for reading only. Never writes to the directory and takes no lock, so a writer in
    /// this or another process can use the log at the same time.
    ///
    /// The log shows its records as they were at one moment during this call. Call [`Log::refresh`] to see what the
    /// writer has appended or removed since. Until then, a removed record can still be read if its segment is already
    /// open. If the segment is not open, the read finds its file missing or replaced. It then refreshes the log by
    /// itself and answers from the new state: with [`Error::OffsetOutOfRange`], or with the record that has this offset
    /// now.
    ///
    /// If the log is a server's stream, its newest records may still be in the server's journal and not visible here.
    /// On Unix, [`Log::limitations`] then includes [`Limitation::Journal`].
    ///
    /// Every record that is returned was in the log at some time, exactly as it was appended. The records of one
    /// [`Log::read_batch`] were in the log at the same time. A [`Log::scan`] may continue in a later state of the log
    /// than it began in, but never in an earlier one.
    ///
    /// If the writer is truncating or resetting the log during the call, the opened log may still have a prefix of the
    /// records that are being removed. It may also be empty, with a next offset that is not the final one yet. If a
    /// reset has removed all segments, the call waits up to about five seconds for the first new one.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Error, Log, Offset, Options};
    ///
    /// let writer = Log::open(directory, Options::new())?;
    /// writer.append_batch(["a", "b", "c"])?;
    /// let reader = Log::open_read_only(directory, Options::new())?;
    /// writer.truncate_after(Offset(0))?;
    /// writer.append("d")?;
    /// reader.refresh()?;
    /// assert_eq!(reader.read(Offset(1))?.value(), b"d");
    /// assert!(matches!(reader.read(Offset(2)), Err(Error::OffsetOutOfRange { .. })));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the directory is missing or cannot be read, or if the writer changed the files during every
    /// attempt to open them; [`Error::InvalidArgument`] if the directory holds no log.
    pub fn open_read_only(directory: impl AsRef<Path>, options: Options) -> Result<Self> {
        Self::open_read_only_on(FsBackend::open_read_only(directory)?, options)
    }
}

impl<B: Backend> Log<B> {
    /// Opens the log on a backend for reading and appending. Unlike `Log::open`, starts no background threads. Instead,
    /// appends seal full segments, preallocate space, and sync within [`Options::sync_interval`].
    ///
    /// # Errors
    ///
    /// Those of `Log::open`, except [`Error::Locked`]: the caller must make sure that there is no other writer.
    ///
    /// # Example
    ///
    /// ```
    /// use proglog::{Log, MemoryBackend, Offset, Options};
    /// let files = MemoryBackend::new();
    /// let log = Log::open_on(files.clone(), Options::new())?;
    /// log.append("hello")?;
    /// log.close()?;
    /// assert_eq!(Log::open_on(files, Options::new())?.next_offset(), Offset(1));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn open_on(backend: B, options: Options) -> Result<Self> {
        Ok(Self::open_as(backend, options, false)?)
    }

    /// Opens the log on a backend for reading only. Never writes to the backend. Another writer may append at the same
    /// time. It may also truncate or reset the log if [`BackendFile::is_removed`](crate::BackendFile::is_removed)
    /// detects removed files, which it does not on Windows.
    ///
    /// # Errors
    ///
    /// Those of `Log::open_read_only`.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, Log, MemoryBackend, Offset, Options};
    /// let files = MemoryBackend::new();
    /// Log::open_on(files.clone(), Options::new())?.append("hello")?;
    /// let log = Log::open_read_only_on(files, Options::new())?;
    /// assert_eq!(log.read(Offset(0))?.value(), b"hello");
    /// assert!(matches!(log.append("no"), Err(Error::ReadOnly)));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn open_read_only_on(backend: B, options: Options) -> Result<Self> {
        Ok(Self::open_as(backend, options, true)?)
    }

    fn open_as(backend: B, options: Options, read_only: bool) -> Result<Self, BoxedError> {
        options.check()?;
        let read_only = read_only || backend.is_read_only();
        let opened = if read_only {
            open_existing(&backend, &options)?
        } else {
            open_to_write(&backend, &options)?
        };
        let list = SegmentList::new(&opened.sealed, opened.active.files())?;
        let shared = Arc::new(Shared {
            backend,
            options,
            read_only,
            report: opened.report,
            segments: ArcSwap::from_pointee(list),
            opened: OpenedSegments::default(),
            durable: opened.durable.0.into(),
            writer: Mutex::new(Writer::new(opened.active)),
            finding_producers: Mutex::default(),
            commit: Commit::default(),
            worker: Worker::default(),
            remover: Worker::default(),
            sealer: Worker::default(),
            #[cfg(not(target_family = "wasm"))]
            awaited: awaited::Awaited::default(),
            subscribers: Subscribers::default(),
            compacting: Mutex::default(),
            removing: Mutex::default(),
            age_clock: Mutex::default(),
            poison: OnceLock::new(),
            closed: false.into(),
            has_ended: false.into(),
            handles: 1.into(),
            #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
            outbox: Mutex::default(),
            #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
            shipping: Mutex::default(),
        });
        if read_only {
            let mut writer = shared.writer_anyway();
            let learned = shared.learn_durable(&shared.segments.load(), writer.active().files());
            drop(writer);
            if !learned {
                shared.refresh()?;
            }
        } else {
            shared.continue_timestamps(&mut shared.writer_anyway())?;
            shared.begin_age_clock();
            #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
            if opened.is_shipped {
                shared.open_outbox()?;
            }
        }
        Ok(Self { shared })
    }

    /// Appends a record. Returns its offset once the record is as durable as [`Options::durability`] requires.
    ///
    /// To make retries safe, give the record a producer id and a sequence number ([`NewRecord::producer`]). The log
    /// then appends it only once, however often it is sent. A producer's sequence numbers must increase from record to
    /// record, but may skip numbers. The log compares the record's number with the producer's last one:
    ///
    /// * If the number is higher, the record is appended.
    /// * If the log remembers the record with this number, nothing is appended. The call returns the offset of that
    ///   record, once it is as durable as this call requires. The log remembers the 1,024 producers that appended last,
    ///   and the last 16 appends of each, whether batches or single records. After opening, it knows only those within
    ///   the last 256 MiB of frames and the last 1,000,000 records, where a gap counts as one record.
    /// * Otherwise the call returns [`Error::SequenceConflict`], which contains the last sequence number.
    ///
    /// So a record can be appended twice only if the log has forgotten its producer. That happens after 1,024 other
    /// producers have appended. It also happens when the log is opened again and the producer's last record is not
    /// within the limits above. The log has no separate file for producers: it reads the end of the log when a producer
    /// first appends. If records are truncated, the log forgets that they were appended.
    ///
    /// # Errors
    ///
    /// [`Error::TooLarge`] if the record is larger than [`Options::record_bytes_max`]; nothing is appended then.
    /// [`Error::Io`] if the files cannot be written or synced. Further appends then return [`Error::Poisoned`]; reopen
    /// the log to find out whether the record was stored. [`Error::SequenceConflict`], [`Error::ReadOnly`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, NewRecord, Offset, Options};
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
    /// # use proglog::{Durability, Log, MemoryBackend, Options};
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
        // Do this first, or the compiler forgets which fields of the record are empty.
        self.shared.append_awaited();
        let record = record.into();
        Ok(self.shared.append(&record, options.into())?)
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
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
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
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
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
        Ok(self.shared.append_batch(&records, options.into())?)
    }

    /// Appends the records that [`Drafts`](crate::Drafts) wrote into `drafts`, like [`Log::append_batch_with`].
    ///
    /// # Errors
    ///
    /// Those of [`Log::append_batch_with`], and [`Error::InvalidArgument`] if `drafts` holds anything but valid drafts.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// use proglog::{AppendOptions, Drafts, NewRecord};
    /// let records = [NewRecord::new("a"), NewRecord::new("b").key("k")];
    /// let drafts = Drafts::new(&records, log.next_offset(), &Options::new())?;
    /// let mut bytes = vec![0; drafts.bytes() as usize];
    /// drafts.write(&mut bytes);
    /// log.append_drafts(&mut bytes, AppendOptions::new())?;
    /// assert_eq!(log.read(Offset(1))?.key(), Some(&b"k"[..]));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn append_drafts(
        &self,
        drafts: &mut [u8],
        options: impl Into<AppendOptions>,
    ) -> Result<Range<Offset>> {
        let drafts = Draft::read_all(drafts)?;
        self.append_batch_with(drafts.iter().map(Draft::record), options)
    }

    /// Appends [`Drafts`](crate::Drafts) unchanged, provided that the log would encode their records
    /// identically. For a large batch this is faster than [`Log::append_drafts`], which copies and re-encodes them.
    ///
    /// Appends nothing and returns `None` if the drafts are empty, were encoded for another offset, do not match the
    /// expected offset, have a producer, are too large, or would lower the log's latest timestamp.
    ///
    /// The checksums are stored without a check. A draft whose bytes were changed becomes a damaged record.
    ///
    /// # Errors
    ///
    /// Those of [`Log::append_batch_with`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// use proglog::{Drafts, Durability, NewRecord};
    /// let records = [NewRecord::new("a"), NewRecord::new("b")];
    /// let drafts = Drafts::new(&records, Offset(0), &Options::new())?;
    /// let mut bytes = vec![0; drafts.bytes() as usize];
    /// drafts.write(&mut bytes);
    /// assert_eq!(log.append_verbatim(&bytes, Durability::Synced)?, Some(Offset(0)..Offset(2)));
    /// assert_eq!(log.append_verbatim(&bytes, Durability::Synced)?, None);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn append_verbatim(
        &self,
        drafts: &[u8],
        options: impl Into<AppendOptions>,
    ) -> Result<Option<Range<Offset>>> {
        Ok(self.shared.append_verbatim(drafts, options.into())?)
    }

    /// Returns the sequence number and the offset of the last record of a [producer](NewRecord::producer). Waits until
    /// that record is as durable as [`Options::durability`] requires. The producer's next record needs a higher
    /// sequence number. Returns `None` if the log does not remember the producer: see [`Log::append`].
    ///
    /// On a log opened read-only, every call reads the end of the log.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the id is empty or longer than
    /// [`Producer::ID_BYTES_MAX`](crate::Producer::ID_BYTES_MAX); [`Error::Io`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, NewRecord, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append(NewRecord::new("sent").producer("outbox", 4711))?;
    /// let last = log.producer_last("outbox")?.expect("it has appended");
    /// assert_eq!((last.sequence, last.offset), (4711, Offset(0)));
    /// assert_eq!(log.producer_last("inbox")?, None);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn producer_last(&self, id: impl AsRef<[u8]>) -> Result<Option<ProducerLast>> {
        self.shared.finish_awaited();
        Ok(self.shared.producer_last(id.as_ref())?)
    }

    /// Returns the first offset in the log, or the next offset if the log is empty.
    #[must_use]
    pub fn lowest_offset(&self) -> Offset {
        self.shared.segments.load().lowest()
    }

    /// Returns the offset after the last record that can be read. The next append gets this offset, unless another
    /// thread appends first. If the log is empty, this is also its lowest offset.
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// assert_eq!(log.next_offset(), Offset(2));
    /// let last = log.scan(..).rev().next();
    /// assert_eq!(last.transpose()?.map(|record| record.offset()), Some(Offset(1)));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.shared.segments.load().next_offset()
    }

    /// Returns the offset below which every record is on stable storage.
    ///
    /// A log opened read-only learns this offset from the index files when it is opened or refreshed, because the
    /// writer adds an index entry only after syncing the record. The offset is never higher than what the writer has
    /// synced. It may be one too low if the last segment has exactly one synced record. It is never higher than
    /// [`Log::next_offset`].
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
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
        self.shared.durable()
    }

    /// Returns a summary of each segment, lowest offset first. Opens the segments that are not open yet. If the files
    /// of a segment cannot be opened, its `store_bytes` is 0.
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new().segment_bytes_max(100))?;
    /// log.append(&[b'x'; 80])?;
    /// log.append(&[b'y'; 80])?;
    /// let bases: Vec<Offset> = log.segments().iter().map(|segment| segment.base).collect();
    /// assert_eq!(bases, [Offset(0), Offset(1)]); // 0.store, 1.store
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn segments(&self) -> Vec<SegmentSummary> {
        self.shared.segments()
    }

    /// Returns the results of the recovery scan that ran when the log was opened. The report is empty after a clean
    /// close. A writer usually scans only the records that were not known to be synced. Damage in other records is found
    /// when they are read, or by [`Log::verify`].
    ///
    /// ```
    /// use proglog::{Log, MemoryBackend, Offset, Options};
    /// let files = MemoryBackend::new();
    /// let log = Log::open_on(files.clone(), Options::new())?;
    /// log.append("whole")?;
    /// log.close()?;
    /// let mut store = files.get("0.store").unwrap_or_default();
    /// let whole = store.len() as u64;
    /// store.extend(b"half a record"); // as left by a process that was killed while writing
    /// files.insert("0.store", store);
    ///
    /// let log = Log::open_on(files, Options::new())?;
    /// let report = log.recovery_report();
    /// let tail = report.torn_tails().next().expect("it was cut off");
    /// assert_eq!((tail.position, tail.bytes), (whole, 13));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn recovery_report(&self) -> Report {
        self.shared.report.clone()
    }

    /// Returns which guarantees the log's storage cannot give: see [`Limitation`].
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Log, Options};
    /// let log = Log::open(directory, Options::new())?;
    /// for limitation in log.limitations() {
    ///     eprintln!("note: {limitation}");
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn limitations(&self) -> Vec<Limitation> {
        self.shared.backend.limitations()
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
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// use proglog::Durability;
    /// for line in ["a", "b", "c"] {
    ///     log.append_with(line, Durability::Buffered)?;
    /// }
    /// log.sync()?; // one sync for all three
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn sync(&self) -> Result<()> {
        self.shared.finish_awaited();
        Ok(self.shared.sync()?)
    }

    /// Updates a log that was opened read-only: picks up everything that a writer appended, synced or removed before
    /// this call. After the call, records that were removed before it can no longer be read. (Until then some of them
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
        if !self.shared.read_only {
            return Ok(());
        }
        Ok(self.shared.refresh()?)
    }

    /// Returns whether the log was opened for reading only.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.shared.read_only
    }

    /// Checks whether a write or sync has failed, including one in the background. Takes no lock.
    ///
    /// # Errors
    ///
    /// [`Error::Poisoned`]: the log takes no appends until it is opened again.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Options};
    /// let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.check_poisoned()?;
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn check_poisoned(&self) -> Result<()> {
        // Notice an append that has panicked. Shuttle's mutex cannot be asked.
        #[cfg(not(all(test, shuttle)))]
        if self.shared.writer.is_poisoned() {
            self.shared.appender_panicked();
        }
        Ok(self.shared.check_poisoned()?)
    }

    /// Closes the log, for all its clones. When this returns, every record is on stable storage, and the next open needs
    /// no scan. [Subscriptions](Subscription) end after they have returned the remaining records.
    ///
    /// Shipping ends after the delivery under way, for which the call does not wait.
    ///
    /// The call waits for a running removal, compaction or redaction. Other clones can still read, but their changes fail with
    /// [`Error::Closed`]. To close a log that you have only a reference or an `Arc` to, call `Log::clone(&log).close()`.
    ///
    /// # Errors
    ///
    /// [`Error::Io`]; [`Error::Poisoned`] if an earlier write or sync failed, so that the contents of the files are
    /// unknown.
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Log, Options};
    /// let log = Log::open(directory, Options::new())?;
    /// log.append("a")?;
    /// log.close()?;
    /// assert!(Log::open(directory, Options::new())?.recovery_report().segments.is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn close(self) -> Result<()> {
        Ok(self.shared.close()?)
    }

    /// Closes the log, for all its clones, and removes its files. Removes the directory too if nothing else is in it.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], [`Error::ReadOnly`], [`Error::Closed`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// let directory = directory.path().join("scratch");
    /// use proglog::{Log, Options};
    /// let log = Log::open(&directory, Options::new())?;
    /// log.append("a")?;
    /// log.remove()?;
    /// assert!(!directory.exists());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn remove(self) -> Result<()> {
        self.shared.check_writable()?;
        let removed = (self.shared).close_with(|_, _| self.shared.remove_all());
        Ok(removed.ok_or(Error::Closed)??)
    }
}

/// Opens an existing log for reading. If a writer is resetting the log, waits until the log has a segment again.
fn open_existing<B: Backend>(
    backend: &B,
    options: &Options,
) -> Result<open::OpenedLog<B>, BoxedError> {
    let mut patience = Patience::for_reset();
    loop {
        if let Some(opened) = open_beside_writer(backend, options)? {
            return Ok(opened);
        }
        if !Listed::now(backend)?.is_log(backend) || !patience.wait() {
            return Err(Error::invalid(format!(
                "there is no log in {}; open it for writing to create one",
                backend.name()
            )));
        }
    }
}

impl<B: Backend> Clone for Log<B> {
    fn clone(&self) -> Self {
        self.shared.handles.fetch_add(1, Relaxed);
        let shared = Arc::clone(&self.shared);
        Self { shared }
    }
}

impl<B: Backend> Drop for Log<B> {
    fn drop(&mut self) {
        if self.shared.handles.fetch_sub(1, AcqRel) == 1 {
            // Ignore errors: the next open recovers the log.
            let _ = self.shared.close();
        }
    }
}

impl<B: Backend> Shared<B> {
    fn durable(&self) -> Offset {
        Offset(self.durable.load(Acquire))
    }

    fn check_poisoned(&self) -> Result<(), BoxedError> {
        match self.poison.get() {
            Some(cause) => Err(Error::Poisoned {
                cause: cause.clone(),
            }
            .into()),
            None => Ok(()),
        }
    }

    /// Poisons the log if `done` is an error. After a failed write or sync the contents of the files are unknown, so
    /// nothing more may be appended.
    #[inline]
    fn poison_if_failed<T>(&self, done: Result<T, BoxedError>) -> Result<T, BoxedError> {
        done.map_err(|e| self.poisoned_by(e))
    }

    /// Poisons the log if `done` is an error, unless the failed step is known to have changed nothing.
    fn poison_unless_unchanged<T>(&self, done: Result<T, BoxedError>) -> Result<T, BoxedError> {
        done.map_err(|e| match e.is_unchanged() {
            true => e,
            false => self.poisoned_by(e),
        })
    }

    #[cold]
    fn poisoned_by(&self, e: BoxedError) -> BoxedError {
        self.poison_with(e.to_string());
        e
    }

    fn poison_with(&self, cause: String) {
        let _ = self.poison.set(cause);
        self.subscribers.wake_anyway();
    }

    /// Poisons the log if the current thread is panicking. `what` says what the thread was doing.
    fn poison_if_panicking(&self, what: &str) {
        #[cfg(not(target_family = "wasm"))]
        if std::thread::panicking() {
            self.poison_with(format!("a thread panicked while {what}"));
        }
        #[cfg(target_family = "wasm")]
        let _ = what;
    }

    /// Seals the last segment and releases the directory for another writer. Reads may continue.
    fn close(self: &Arc<Self>) -> Result<(), BoxedError> {
        if self.read_only {
            self.closed.store(true, Release);
            self.has_ended.store(true, Release);
            self.subscribers.wake_anyway();
            return Ok(());
        }
        // Keep a failure as poison, so that closing another clone reports it too.
        let seal = |leading: &Leading<'_, B>, writer: &mut Writer<B>| {
            self.poison_if_failed(self.seal_last(leading, writer))
        };
        (self.close_with(seal)).unwrap_or_else(|| self.check_poisoned())
    }

    /// Ends all changes of a writable log, makes the `last` one, and releases the directory. Returns `None` if the log
    /// was closed already.
    fn close_with(
        self: &Arc<Self>,
        last: impl FnOnce(&Leading<'_, B>, &mut Writer<B>) -> Result<(), BoxedError>,
    ) -> Option<Result<(), BoxedError>> {
        // Let the threads work until a running rewrite ends. Stop them without a lock, because they may need any.
        drop(self.compacting());
        self.stop_workers();
        let _wakes = Postponed::begin();
        // A rewrite creates files without any other lock, and must not go on beside the directory's next writer.
        let _compacting = self.compacting();
        let _removing = self.removing();
        let leading = self.lead();
        let mut writer = self.writer_anyway();
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        let mut outbox = self.outbox();
        // Set `closed` while holding `leading`, `writer` and `opened`. A read that rebuilds an index file holds one of
        // these locks and checks `closed` first, so no read changes a file after the log is closed.
        let opened = self.opened.hold();
        let was_closed = self.closed.swap(true, Release);
        drop(opened);
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        let stored =
            (outbox.as_mut().filter(|_| !was_closed)).map_or(Ok(()), |it| self.store_cursor(it));
        let done = (!was_closed).then(|| last(&leading, &mut writer));
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        let done = done.map(|done| done.and(stored));
        self.backend.release();
        self.has_ended.store(true, Release);
        self.subscribers.wake_anyway();
        done
    }

    fn seal_last(
        &self,
        leading: &Leading<'_, B>,
        writer: &mut Writer<B>,
    ) -> Result<(), BoxedError> {
        self.check_poisoned()?;
        writer.active().flush_buffer()?;
        leading.seal_all()?;
        writer.active().seal()?;
        // Appends through other clones may be waiting for this sync.
        let next = writer.active().next_offset();
        self.durable_is(next);
        self.publish(writer.active().files(), next);
        Ok(())
    }

    fn remove_all(&self) -> Result<(), BoxedError> {
        let _closed = self.opened.close();
        let list = self.segments.load_full();
        crate::segment::require_unheld(&self.backend, list.bases())?;
        remove_files(
            &self.backend,
            list.entries().iter().rev().map(|entry| entry.base),
        )?;
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        for name in [ship::OUTBOX_COPY, ship::OUTBOX_FILE] {
            crate::segment::remove_file(&self.backend, name)?;
        }
        let directory = self.backend.remove_directory();
        directory.map_err(|e| Error::io("remove directory", self.backend.name(), e))
    }
}

/// Without threads, there are no awaited appends.
#[cfg(target_family = "wasm")]
impl<B: Backend> Shared<B> {
    fn append_awaited(&self) {}

    fn finish_awaited(&self) {}
}

/// A browser's log is shipped by the npm package, which keeps its own sources.
#[cfg(all(target_arch = "wasm32", target_os = "unknown"))]
impl<B: Backend> Shared<B> {
    fn renew_source(&self, _next: Offset) -> Result<(), BoxedError> {
        Ok(())
    }
}
