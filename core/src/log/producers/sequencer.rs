//! The rules of an append, for a log that keeps its frames elsewhere than in segments.

use std::ops::Range;

use super::{Finding, Id, Known, ProducerBatch};
use crate::{
    AppendOptions, Error, Frames, NewRecord, Offset, Options, ProducerLast, Record, Result,
    segment::Batch,
};

/// Encodes records and recognizes retries exactly as a [`Log`](crate::Log) does, but stores nothing. Use it to keep a
/// log's frames in another system, such as a replicated one.
///
/// ```
/// use proglog::{AppendOptions, NewRecord, Offset, Options, Sequencer};
///
/// let mut sequencer = Sequencer::new(Options::new());
/// let records = [NewRecord::new("paid").producer("outbox", 1)];
/// let (offsets, frames) = sequencer.encode(&records, AppendOptions::new(), Offset(7), 0)?;
/// sequencer.remember(frames.flatten()); // once they are stored
///
/// let (again, frames) = sequencer.encode(&records, AppendOptions::new(), Offset(8), 0)?;
/// assert_eq!(again, offsets);
/// assert!(frames.is_empty());
/// # Ok::<(), proglog::Error>(())
/// ```
#[derive(Debug)]
pub struct Sequencer {
    options: Options,
    found: Finding,
}

impl Sequencer {
    /// Creates a sequencer that knows no producers. It uses the clock and the record size of `options`.
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self {
            options,
            found: Finding::default(),
        }
    }

    /// Returns the offsets and the frames of a batch for a log that ends at `next` and whose latest timestamp is
    /// `latest_ms`. For a retry, returns the offsets of the first attempt and no frames.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`], [`Error::SequenceConflict`], [`Error::TooLarge`] and [`Error::InvalidArgument`], as for
    /// [`Log::append_batch_with`](crate::Log::append_batch_with).
    pub fn encode(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
        next: Offset,
        latest_ms: u64,
    ) -> Result<(Range<Offset>, Frames)> {
        let numbered = ProducerBatch::of(records.iter().map(|record| record.producer))?;
        if let Some(numbered) = numbered.filter(|_| !options.copied) {
            match self.found.producers.known(&numbered) {
                Known::New => {}
                Known::Before(first) => {
                    let end = first.plus(numbered.sequences.count);
                    return Ok((first..end, Frames::default()));
                }
                Known::Passed(last) => return Err(numbered.conflict(last)),
            }
        }
        if let Some(expected) = options.expected_next_offset.filter(|&it| it != next) {
            return Err(Error::Conflict {
                expected,
                next_offset: next,
            });
        }
        let batch = Batch::new(records, next, latest_ms, self.options.clock);
        batch.check(&self.options)?;
        Ok((next..batch.next(), Frames::new(batch.encode()?)))
    }

    /// Remembers the producers of stored records. Pass them in the log's order, and each batch in one call.
    pub fn remember(&mut self, records: impl IntoIterator<Item = Record>) {
        for record in records {
            self.found.note(&record);
        }
        self.found.end_batch();
    }

    /// Returns the last remembered record of a producer.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the id is empty or too long.
    pub fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>> {
        Ok(self.found.producers.last(Id::checked(id)?))
    }
}
