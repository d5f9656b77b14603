//! Validates, deduplicates and encodes appends for a log that does not store its frames in segments.

use std::ops::Range;

use serde::Deserialize;

use super::{Id, ProducerBatch, SequenceCheck, Sequences, TableBuilder};
use crate::{
    AppendOptions, Error, NewRecord, Offset, Options, ProducerLast, Record, Result, format::Frames,
    segment::Batch,
};

/// Encodes records and recognizes retries exactly as a [`Log`](crate::Log) does, but stores nothing. Use it to keep a
/// log's frames in another system, such as a replicated one.
///
/// ```
/// use proglog::{AppendOptions, NewRecord, Offset, Options, embed::Sequencer};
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
pub struct Sequencer {
    options: Options,
    found: TableBuilder,
}

impl std::fmt::Debug for Sequencer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sequencer").finish_non_exhaustive()
    }
}

/// The last batches of each producer, which older versions of the NATS engine stored before they removed records.
///
/// They are stored as a list of producers, the least recently active first. Each is a pair of its id and its batches, and
/// each batch is four numbers: its first and its last sequence, its first offset, and its number of records.
#[derive(Default, Deserialize)]
pub struct LastBatches(Vec<(Vec<u8>, Vec<[u64; 4]>)>);

impl Sequencer {
    /// Creates a sequencer that knows no producers. It uses `options.clock` and `options.record_bytes_max`.
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self {
            options,
            found: TableBuilder::default(),
        }
    }

    /// Creates a sequencer that knows these batches.
    #[must_use]
    pub fn with_last_batches(options: Options, last: &LastBatches) -> Self {
        let mut sequencer = Self::new(options);
        for (id, batches) in &last.0 {
            for &[first, last, offset, count] in batches {
                let is_valid = first <= last && (1..=u32::MAX.into()).contains(&count);
                if let Some(id) = Id::of(id).filter(|_| is_valid) {
                    let sequences = Sequences { first, last, count };
                    (sequencer.found.producers)
                        .note(&ProducerBatch { id, sequences }, Offset(offset));
                }
            }
        }
        sequencer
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
        let batch = ProducerBatch::of(records.iter().map(|record| record.producer))?;
        if let Some(batch) = batch.filter(|_| !options.copied) {
            match self.found.producers.check(&batch) {
                SequenceCheck::New => {}
                SequenceCheck::Retry(first) => {
                    let end = first.plus(batch.sequences.count);
                    return Ok((first..end, Frames::default()));
                }
                SequenceCheck::Conflict(last) => return Err(batch.conflict(last)),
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

#[cfg(test)]
mod tests {
    use super::{
        super::{Appended, last_to},
        *,
    };
    use crate::Clock;

    fn last_batches(sequencer: &Sequencer) -> LastBatches {
        let numbers = |&Appended { sequences, first }: &_| {
            [sequences.first, sequences.last, first.0, sequences.count]
        };
        let table = &sequencer.found.producers;
        let (appended, ends) = (&table.appended, &table.by_end);
        let producers = ends.iter().filter_map(|&(end, id)| {
            last_to(appended, id, end)?;
            let batches = appended[&id].iter().map(numbers).collect();
            Some((id.bytes().to_vec(), batches))
        });
        LastBatches(producers.collect())
    }

    #[test]
    fn a_sequencer_that_is_restored_from_its_last_batches_answers_and_forgets_alike() {
        let (options, mut rng) = (Options::new().clock(Clock::NONE), proglog_seeds::rng());
        let mut both = [(); 2].map(|()| Sequencer::new(options.clone()));
        let (mut next, mut sequences) = (Offset(0), [0_u64; 1500]);
        for step in 0..10_000 {
            // Alternate between a few producers, which reach `BATCHES_MAX`, and many, which evict each other.
            let producers = [4, sequences.len()][step % 2];
            let producer = rng.usize(..producers);
            let (id, unused) = (producer.to_string(), &mut sequences[producer]);
            let first = unused.saturating_sub(if rng.bool() { 0 } else { rng.u64(..40) });
            let batch = first..first + rng.u64(1..4);
            *unused = batch.end.max(*unused);
            let records = Vec::from_iter(batch.map(|it| NewRecord::new("").producer(&id, it)));
            let [kept, restored] = both.each_mut().map(|sequencer| {
                let encoded = sequencer.encode(&records, AppendOptions::new(), next, 0);
                let (offsets, frames) = encoded.map_err(|it| it.to_string())?;
                sequencer.remember(frames.flatten());
                Ok::<_, String>(offsets)
            });
            assert_eq!(kept, restored, "step {step}");
            next = kept.map_or(next, |it| it.end.max(next));
            if step % 500 == 0 {
                both[1] = Sequencer::with_last_batches(options.clone(), &last_batches(&both[1]));
            }
        }
        assert_eq!(last_batches(&both[0]).0.len(), 1024);
        assert_eq!(last_batches(&both[0]).0, last_batches(&both[1]).0);
    }
}
