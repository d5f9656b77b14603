//! Appends that are checked first, because they may have a producer or an expected offset.

use std::{ops::Range, sync::Arc};

use super::Appender;
use crate::{
    AppendOptions, Durability, Error, NewRecord, Offset, ProducerLast, Result,
    error::BoxedError,
    log::shared::{
        producer_table::{BATCHES_MAX, Id, ProducerBatch, SequenceCheck},
        subscribers::Postponed,
        writer::WriterGuard,
    },
    segment::SegmentFiles,
    storage::Backend,
};

/// Appended records that may still need their sync: see [`Appender::finish_append`].
pub(crate) struct PendingAppend<B: Backend> {
    offsets: Range<Offset>,
    /// The segment of the records, or `None` if they are already as durable as requested.
    segment: Option<Arc<SegmentFiles<B::File>>>,
}

impl<B: Backend> PendingAppend<B> {
    pub(crate) fn offsets(&self) -> Range<Offset> {
        self.offsets.clone()
    }
}

/// The result of checking whether records may be appended.
enum Admitted<'a, B: Backend> {
    /// The records may be appended. Contains the locked writer.
    New(WriterGuard<'a, B>),
    /// The records were already appended, at these offsets.
    Duplicate(Range<Offset>),
}

impl<B: Backend> Appender<B> {
    /// Appends records that have a producer or an expected offset.
    #[cold]
    #[inline(never)]
    pub(super) fn append_conditional(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>, BoxedError> {
        self.finish_append(self.begin_append(records, options, BATCHES_MAX)?)
    }

    /// Checks whether records may be appended, and appends them. Leaves their sync to [`Appender::finish_append`], so
    /// that one thread can have several appends share a sync. Remembers up to `batches_max` batches of the producer.
    pub(crate) fn begin_append(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
        batches_max: usize,
    ) -> Result<PendingAppend<B>, BoxedError> {
        let batch = ProducerBatch::of(records.iter().map(|record| record.producer))?;
        let durability = self.durability(options);
        loop {
            let mut writer = match self.admit(batch.as_ref(), options, durability)? {
                Admitted::New(writer) => writer,
                Admitted::Duplicate(offsets) => {
                    let segment = None;
                    return Ok(PendingAppend { offsets, segment });
                }
            };
            if batch.is_some() && !writer.takes_producers {
                drop(writer);
                self.producers.prepare_append()?;
                continue;
            }
            if let (Some(_), Some(producers)) = (&batch, writer.producers()) {
                producers.reserve(1)?;
            }
            let appended = self.try_append(writer, records, durability)?;
            if let Some((mut writer, offsets, bytes)) = appended {
                match (&batch, writer.producers()) {
                    (Some(batch), Some(producers)) => {
                        producers.note_with_limit(batches_max, batch, offsets.start);
                    }
                    (Some(_), None) => writer.forget_producers(),
                    (None, _) => {}
                }
                return self.leave_pending(writer, offsets, bytes, durability);
            }
        }
    }

    /// Like [`Appender::wait_for_durability`], but leaves a sync to [`Appender::finish_append`].
    pub(super) fn leave_pending(
        &self,
        mut writer: WriterGuard<'_, B>,
        offsets: Range<Offset>,
        bytes: u64,
        durability: Durability,
    ) -> Result<PendingAppend<B>, BoxedError> {
        let segment = if durability == Durability::Synced {
            self.after_append(&mut writer, offsets.end, bytes);
            Some(Arc::clone(writer.active().files()))
        } else {
            self.wait_for_durability(writer, offsets.clone(), bytes, durability)?;
            None
        };
        Ok(PendingAppend { offsets, segment })
    }

    /// Waits until the records are as durable as requested, and publishes them to readers.
    pub(crate) fn finish_append(
        &self,
        PendingAppend { offsets, segment }: PendingAppend<B>,
    ) -> Result<Range<Offset>, BoxedError> {
        if let Some(segment) = segment {
            // Make no request for a sync that has happened, or the next leader would wait for as many requests.
            if self.commit.durable() < offsets.end {
                self.sync_to(offsets.end)?;
            }
            self.segments.publish(&segment, offsets.end);
        }
        Ok(offsets)
    }

    /// Checks the producer's sequences (unless `options.copied` is set) and the expected offset before an append.
    ///
    /// Before reporting a duplicate or a conflict, waits until the existing records that cause it are as durable as
    /// `durability` requires.
    fn admit(
        &self,
        batch: Option<&ProducerBatch>,
        options: AppendOptions,
        durability: Durability,
    ) -> Result<Admitted<'_, B>, BoxedError> {
        // Unchecked records need the table only because another thread's search could miss them. A browser has no threads.
        let skips_table =
            cfg!(all(target_arch = "wasm32", target_os = "unknown")) && options.copied;
        let mut writer = match batch {
            Some(_) if !skips_table => self.producers.lock_writer()?,
            _ => self.writer.lock()?,
        };
        // Check for a retry first, because a retry of a successful append would fail the expected-offset check.
        if let (Some(batch), Some(producers)) = (batch, writer.producers())
            && !options.copied
        {
            match producers.check(batch) {
                SequenceCheck::New => {}
                SequenceCheck::Retry(first) => {
                    let end = first.plus(batch.records());
                    self.wait_for_earlier_records(writer, end, durability)?;
                    return Ok(Admitted::Duplicate(first..end));
                }
                SequenceCheck::Conflict(last) => {
                    self.wait_for_earlier_records(writer, last.offset.next(), durability)?;
                    return Err(batch.conflict(last).into());
                }
            }
        }
        let next_offset = writer.active().next_offset();
        match options.expected_next_offset {
            Some(expected) if expected != next_offset => {
                self.wait_for_earlier_records(writer, next_offset, durability)?;
                Err(Error::Conflict {
                    expected,
                    next_offset,
                }
                .into())
            }
            _ => Ok(Admitted::New(writer)),
        }
    }

    /// Returns a producer's last record, once that record is as durable as `Options::durability` requires.
    pub(crate) fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>, BoxedError> {
        let id = Id::checked(id)?;
        if self.status.is_read_only() {
            return self.producers.last_in_files(id);
        }
        let mut writer = self.producers.lock_writer()?;
        let last = writer.producers().and_then(|producers| producers.last(id));
        if let Some(last) = last {
            self.wait_for_earlier_records(
                writer,
                last.offset.next(),
                self.directory.options().durability,
            )?;
        }
        Ok(last)
    }

    /// Waits until the records below `end`, which were appended earlier, are as durable as requested. Then publishes
    /// them to readers. Fails if the log's files were replaced: the new files may not have these records.
    fn wait_for_earlier_records(
        &self,
        writer: WriterGuard<'_, B>,
        end: Offset,
        durability: Durability,
    ) -> Result<(), BoxedError> {
        let (_wakes, mut writer) = (Postponed::begin(), writer);
        let segment = Arc::clone(writer.active().files());
        // Check under the lock. Afterwards the log itself may replace or remove the segment.
        self.directory.write(|_| segment.check_in_place())?;
        if durability == Durability::Written {
            (self.directory).write_retryable(|_| writer.active().flush_buffer())?;
        }
        drop(writer);
        // Unpublished records are waiting for their sync, and readers must not see them before it.
        if durability == Durability::Synced || segment.next_offset() < end {
            self.sync_to(end)?;
        }
        self.segments.publish(&segment, end);
        Ok(())
    }
}

#[cfg(not(target_family = "wasm"))]
impl<B: Backend> crate::log::shared::awaited::queue::AppendTarget for Appender<B> {
    type Pending = PendingAppend<B>;

    fn begin(&self, records: &[NewRecord<'_>], options: AppendOptions) -> Result<Self::Pending> {
        use crate::log::shared::producer_table::AWAITED_BATCHES_MAX;
        Ok(self.begin_append(records, options, AWAITED_BATCHES_MAX)?)
    }

    fn finish(&self, pending: Self::Pending) -> Result<Range<Offset>> {
        Ok(self.finish_append(pending)?)
    }

    fn refusal(&self, source: std::io::Error) -> Error {
        let refused = || Error::io("append to", self.directory.backend().name(), source);
        let poisoned = self.status.check_poisoned().err();
        poisoned.unwrap_or_else(refused).into()
    }
}

#[cfg(test)]
mod tests {
    use crate::{Durability, Error, Log, Options, storage::MemoryBackend};

    #[test]
    fn an_append_that_a_cut_and_a_close_overtake_does_not_poison_the_log() {
        let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
        let unsynced = log.shared.appender.begin_append(
            &["cut".into()],
            Durability::Synced.into(),
            super::BATCHES_MAX,
        );
        log.reset().unwrap();
        log.clone().close().unwrap();
        log.shared
            .appender
            .finish_append(unsynced.unwrap())
            .unwrap_err();
        assert!(matches!(log.append("late"), Err(Error::Closed)));
    }
}
