//! The methods that work with encoded frames and exact offsets, for programs that copy or embed a log.

use std::ops::Range;

use super::shared::truncator::is_wide;
use crate::{
    AppendOptions, Error, GapCause, Log, NewRecord, Offset, Result,
    format::{Frame, Frames},
    memory,
    segment::{Draft, SegmentFiles},
    storage::Backend,
};
#[cfg(doc)]
use crate::{Gap, Options, Record};

/// # Copying and embedding
impl<B: Backend> Log<B> {
    /// Appends frames of another log as they are, so that this log becomes an exact copy. Unlike a normal append, this
    /// preserves batches that contain gaps. The first frame must have this log's next offset. Pass each batch in one
    /// call, and append nothing else meanwhile.
    ///
    /// The frames are on stable storage when this returns. After a crash or an I/O error the log may have only a prefix
    /// of them: continue at its next offset.
    ///
    /// # Errors
    ///
    /// Those of [`Frames::checked_from`], and nothing is appended then. Otherwise those of [`Log::append_batch`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// # let copy = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b", "c"])?;
    /// log.redact(Offset(1))?;
    /// copy.append_frames(log.read_batch(Offset(0), 1 << 20)?)?;
    /// assert_eq!(copy.read(Offset(2))?.frame(), log.read(Offset(2))?.frame());
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn append_frames(&self, frames: Frames) -> Result<()> {
        self.shared.finish_queued_async()?;
        self.shared.status.check_writable()?;
        let frames = frames.checked_from(self.next_offset())?;
        let mut rest = frames.as_slice();
        while let [first, later @ ..] = rest {
            let last = match first {
                Frame::Gap(gap) if is_wide(*gap, self.shared.directory.options()) => {
                    self.skip_to_because(gap.next(), gap.cause)?;
                    rest = later;
                    continue;
                }
                Frame::Gap(gap) => gap.last,
                Frame::Record(record) => record.batch_last(),
            };
            let continues = |frame: &&Frame| match frame {
                Frame::Gap(gap) => {
                    gap.first <= last && !is_wide(*gap, self.shared.directory.options())
                }
                Frame::Record(record) => record.is_in_batch_to(last),
            };
            let batch;
            (batch, rest) = rest.split_at(1 + later.iter().take_while(continues).count());
            let (start, end) = (first.offsets().start, batch[batch.len() - 1].offsets().end);
            let later = if cfg!(target_family = "wasm") {
                rest.len() as u64
            } else {
                0
            };
            self.shared
                .appender
                .append_frames(batch, start..end, later)?;
            if end <= last {
                // Seal the segment, because recovery would drop an incomplete batch at the end of the active one.
                let sealed = self.shared.commit.seal_segment_of(start);
                sealed.map_err(|e| self.shared.status.poison_with_error(e))?;
                self.shared.scheduler.catch_up()?;
            }
        }
        self.sync()
    }

    /// Skips offsets, so that the next append gets `next`. The skipped offsets are a [gap](Gap), which is not damage:
    /// reading one returns [`Error::Gap`], and iterating steps over them. Use this to copy a log whose records must
    /// keep their offsets.
    ///
    /// Up to 4,096 offsets are skipped in the same way as a record is appended: when this returns, they are as durable
    /// as [`Options::durability`] promises. Each of them takes an index entry. A larger gap, or one that an index has
    /// no room for, gets a segment of its own. This takes several syncs, and is durable when it returns. After a crash,
    /// either all these offsets are skipped or none.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] when `next` is below the next offset; [`Error::Io`], which poisons the log;
    /// [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append("zero")?;
    /// log.skip_to(Offset(3))?;
    /// assert_eq!(log.append("three")?, Offset(3));
    /// assert!(matches!(log.read(Offset(2)), Err(Error::Gap { next: Offset(3), .. })));
    /// assert_eq!(log.scan(..).count(), 2);
    /// assert!(log.verify()?.is_sound());
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn skip_to(&self, next: Offset) -> Result<()> {
        self.skip_to_because(next, GapCause::Skipped)
    }

    /// Skips offsets like [`Log::skip_to`], and stores the cause of the gap. Use this to give a copy of a log the same
    /// gaps.
    ///
    /// # Errors
    ///
    /// Those of [`Log::skip_to`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// use proglog::{Error, GapCause};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.skip_to_because(Offset(3), GapCause::Compacted)?;
    /// assert!(matches!(log.read(Offset(2)), Err(Error::Gap { cause: GapCause::Compacted, .. })));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.shared.finish_queued_async()?;
        Ok(self.shared.appender.skip_to(next, cause)?)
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
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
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
        memory::require(drafts.len() * size_of::<NewRecord<'_>>())?;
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
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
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
        self.shared.append_queued_async()?;
        let appender = &self.shared.appender;
        let pending = appender.begin_verbatim(drafts, options.into())?;
        Ok(pending.map(|it| appender.finish_append(it)).transpose()?)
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
    /// # use proglog::{Log, Offset, Options, Record, storage::MemoryBackend};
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
        Ok(self.shared.reader.in_segment(from, read)?)
    }

    /// Loads the producers from the log, so that the first append with a producer does not have to. Incremental, for
    /// wasm: each poll runs one step.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub async fn find_producers_in_steps(&self) -> Result<(), Error> {
        self.shared.status.check_owner()?;
        Ok(self.shared.producers.load().await?)
    }
}
