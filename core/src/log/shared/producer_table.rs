//! Remembers the last records of each producer, so that records that are sent again are not appended twice.

mod checkpoint;
mod sequencer;

use std::collections::{HashMap, VecDeque};

pub(crate) use self::checkpoint::Checkpoint;
use self::checkpoint::StoredBatch;
pub use self::sequencer::{LastBatches, Sequencer};
use crate::{
    Error, Offset, Producer, ProducerLast, Record, Result,
    error::BoxedError,
    memory::{self, OutOfMemory},
};

/// The maximum number of producers to remember. The least recently active one is evicted first.
const PRODUCERS_MAX: usize = 1024;
/// If [`ProducerTable::by_end`] has more entries than this, outdated ones are removed.
const ENDS_MAX: usize = 4 * PRODUCERS_MAX;
/// The number of batches that are remembered for each producer. A record that was appended alone counts as a batch.
pub(crate) const BATCHES_MAX: usize = 16;
/// The same for awaited appends, of which one producer can have many under way.
pub(crate) const AWAITED_BATCHES_MAX: usize = 1024;

/// A producer's id, padded with zeros, and its length in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Id([u8; Producer::ID_BYTES_MAX], u8);

impl Id {
    fn of(id: &[u8]) -> Option<Self> {
        let mut bytes = [0; Producer::ID_BYTES_MAX];
        bytes.get_mut(..id.len())?.copy_from_slice(id);
        Some(Self(bytes, u8::try_from(id.len()).ok()?))
    }

    fn bytes(&self) -> &[u8] {
        &self.0[..self.1.into()]
    }

    /// Converts an id that a caller passed. Fails if the id is empty or too long.
    pub(crate) fn checked(id: &[u8]) -> Result<Self, BoxedError> {
        Self::of(id).filter(|_| !id.is_empty()).ok_or_else(|| {
            let bytes = id.len();
            let bytes_max = Producer::ID_BYTES_MAX;
            Error::invalid(format!(
                "the producer id has {bytes} bytes; give 1 to {bytes_max}"
            ))
        })
    }
}

/// The producer of a batch, and the sequences of its records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerBatch {
    id: Id,
    sequences: Sequences,
}

/// The first and the last sequence in a batch, and the number of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Sequences {
    first: u64,
    last: u64,
    count: u64,
}

impl Sequences {
    fn one(sequence: u64) -> Self {
        Self {
            first: sequence,
            last: sequence,
            count: 1,
        }
    }

    fn and(self, later: Self) -> Self {
        Self {
            first: self.first,
            last: later.last,
            count: self.count + later.count,
        }
    }
}

impl ProducerBatch {
    /// Returns the producer and sequences of a batch, or `None` if its records have no producer. Fails if the records
    /// have different producers, or if the sequences do not increase.
    pub(crate) fn of<'a>(
        mut producers: impl Iterator<Item = Option<Producer<'a>>>,
    ) -> Result<Option<Self>, BoxedError> {
        let refuse = |what: &str| Err(Error::invalid(what.to_owned()));
        let mixed = "the records of the batch do not all have the same producer; \
                     append one batch for each producer";
        let Some(Some(first)) = producers.next() else {
            return if producers.all(|producer| producer.is_none()) {
                Ok(None)
            } else {
                refuse(mixed)
            };
        };
        let mut batch = Self {
            id: Id::checked(first.id)?,
            sequences: Sequences::one(first.sequence),
        };
        for producer in producers {
            let Some(Producer { sequence, .. }) =
                producer.filter(|producer| Id::of(producer.id) == Some(batch.id))
            else {
                return refuse(mixed);
            };
            if sequence <= batch.sequences.last {
                return refuse(
                    "the producer's sequences do not increase within the batch; \
                     give each record a higher one than the record before it",
                );
            }
            batch.sequences = batch.sequences.and(Sequences::one(sequence));
        }
        Ok(Some(batch))
    }

    pub(crate) fn records(&self) -> u64 {
        self.sequences.count
    }

    /// Returns the error for a batch that does not come after its producer's last record.
    pub(crate) fn conflict(&self, last: ProducerLast) -> Error {
        Error::SequenceConflict {
            sequence: self.sequences.first,
            last_sequence: last.sequence,
            last_offset: last.offset,
        }
    }
}

/// A batch that a producer appended, and the offset of its first record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Appended {
    first: Offset,
    sequences: Sequences,
}

impl Appended {
    fn end(&self) -> Offset {
        self.first.plus(self.sequences.count)
    }

    fn last(&self) -> ProducerLast {
        let offset = Offset(self.end().0.saturating_sub(1));
        ProducerLast::new(self.sequences.last, offset)
    }
}

/// Whether a producer's batch is new, a retry, or a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SequenceCheck {
    /// The batch is new: its sequences are higher than those of all records that the producer appended.
    New,
    /// The batch is a retry. Contains the first offset of the original.
    Retry(Offset),
    /// The batch's first sequence is too low, but it matches no remembered batch. Contains the producer's last record.
    Conflict(ProducerLast),
}

/// The producers that appended last, with their last batches.
#[derive(Debug, Default)]
pub(crate) struct ProducerTable {
    /// The last batches of each producer, oldest first. Every producer has at least one.
    appended: HashMap<Id, VecDeque<Appended>>,
    /// The eviction queue: each batch's end offset and producer, oldest first. Only a producer's last entry counts; its
    /// earlier ones are removed lazily.
    by_end: VecDeque<(Offset, Id)>,
}

impl ProducerTable {
    pub(crate) fn check(&self, batch: &ProducerBatch) -> SequenceCheck {
        let sequences = batch.sequences;
        let Some(appended) = self.appended.get(&batch.id) else {
            return SequenceCheck::New;
        };
        let last = match appended.back().map(Appended::last) {
            Some(last) if sequences.first <= last.sequence => last,
            _ => return SequenceCheck::New,
        };
        // The records may have been appended as one batch, or as several batches directly after each other.
        let mut later = appended
            .iter()
            .skip_while(|it| it.sequences.first < sequences.first);
        if let Some(mut whole) = later.next().copied() {
            while whole.sequences.last < sequences.last
                && let Some(next) = later.next()
                && next.first == whole.end()
            {
                whole.sequences = whole.sequences.and(next.sequences);
            }
            if whole.sequences == sequences {
                return SequenceCheck::Retry(whole.first);
            }
        }
        SequenceCheck::Conflict(last)
    }

    /// Returns the last record of a producer.
    pub(crate) fn last(&self, id: Id) -> Option<ProducerLast> {
        Some(self.appended.get(&id)?.back()?.last())
    }

    /// Allocates the memory for noting `batches` more batches.
    pub(crate) fn reserve(&mut self, batches: usize) -> Result<(), OutOfMemory> {
        let Self { appended, by_end } = self;
        if (appended.capacity() - appended.len()).min(by_end.capacity() - by_end.len()) < batches {
            let mut reserve = || {
                appended
                    .try_reserve(batches)
                    .and(by_end.try_reserve(batches))
            };
            memory::reserve_lasting(usize::MAX, &mut reserve)?;
        }
        // A producer's own list of batches may grow too.
        memory::require_lasting(BATCHES_MAX * size_of::<Appended>())
    }

    /// Returns the offset after the newest batch, or 0.
    pub(crate) fn end(&self) -> Offset {
        self.by_end.back().map_or(Offset(0), |&(end, _)| end)
    }

    fn note_stored(&mut self, &StoredBatch { appended, id }: &StoredBatch) {
        let sequences = appended.sequences;
        self.note(&ProducerBatch { id, sequences }, appended.first);
    }

    /// Remembers the log's newest batch, which starts at offset `first`.
    fn note(&mut self, batch: &ProducerBatch, first: Offset) {
        self.note_with_limit(BATCHES_MAX, batch, first);
    }

    /// Like [`ProducerTable::note`]. Keeps `batches_max` batches, unless awaited appends have left more already.
    pub(crate) fn note_with_limit(
        &mut self,
        batches_max: usize,
        batch: &ProducerBatch,
        first: Offset,
    ) {
        let ProducerBatch { id, sequences } = *batch;
        let new = Appended { first, sequences };
        let appended = self.appended.entry(id).or_default();
        if let Some(last) = appended.back()
            && last.sequences.last >= sequences.first
        {
            // The sequence did not increase, so the batch was copied or the log had forgotten this producer. Restart
            // the producer's history.
            appended.clear();
        }
        if appended.len() == batches_max || appended.len() == AWAITED_BATCHES_MAX {
            appended.pop_front();
        }
        appended.push_back(new);
        self.by_end.push_back((new.end(), id));
        if self.by_end.len() > ENDS_MAX {
            let appended = &self.appended;
            self.by_end
                .retain(|&(end, id)| last_to(appended, id, end).is_some());
        }
        while self.appended.len() > PRODUCERS_MAX
            && let Some((end, id)) = self.by_end.pop_front()
        {
            if last_to(&self.appended, id, end).is_some() {
                self.appended.remove(&id);
            }
        }
    }
}

/// Returns a producer's last batch, if that batch ends at `end`.
fn last_to(appended: &HashMap<Id, VecDeque<Appended>>, id: Id, end: Offset) -> Option<&Appended> {
    let last = appended.get(&id)?.back()?;
    (last.end() == end).then_some(last)
}

/// Rebuilds the producers' state from records that are passed to it in order.
#[derive(Debug, Default)]
pub(crate) struct TableBuilder {
    producers: ProducerTable,
    /// A batch that is not complete yet: its producer and sequences so far, and its first and last offset.
    begun: Option<(ProducerBatch, Offset, Offset)>,
    /// The batches of a checkpoint that are not noted yet, oldest first.
    stored: VecDeque<StoredBatch>,
}

impl TableBuilder {
    /// Creates a builder that merges these batches, which are in order, with those of the records.
    pub(crate) fn with_stored(batches: Vec<StoredBatch>) -> Self {
        Self {
            stored: batches.into(),
            ..Self::default()
        }
    }

    pub(crate) fn finish(mut self) -> Result<ProducerTable, OutOfMemory> {
        self.note_stored_to(Offset(u64::MAX))?;
        self.end_batch();
        Ok(self.producers)
    }

    /// Notes a record, unless it is in a stored batch. That batch also knows its records that were removed.
    pub(crate) fn note_unless_stored(&mut self, record: &Record) -> Result<(), OutOfMemory> {
        if record.producer().is_some() {
            self.note_stored_to(record.offset())?;
            if record.offset() >= self.producers.end() {
                // One record can end two batches.
                self.producers.reserve(2)?;
                self.note(record);
            }
        }
        Ok(())
    }

    /// Notes the stored batches that begin at `last` or before.
    fn note_stored_to(&mut self, last: Offset) -> Result<(), OutOfMemory> {
        while let Some(batch) = self.stored.pop_front_if(|it| it.appended.first <= last) {
            self.producers.reserve(2)?;
            self.end_batch();
            self.producers.note_stored(&batch);
        }
        Ok(())
    }

    fn note(&mut self, record: &Record) {
        let Some(Producer { id, sequence }) = record.producer() else {
            return;
        };
        // Ignore an id that is too long. Appends reject such ids, so only another program can have written it.
        let Some(id) = Id::of(id) else { return };
        let (offset, last) = (record.offset(), record.batch_last());
        let one = Sequences::one(sequence);
        let (mut batch, mut first) = (ProducerBatch { id, sequences: one }, offset);
        if let Some((begun, begun_at, begun_last)) = self.begun.take() {
            let goes_on = begun.id == id
                && begun.sequences.last < sequence
                && begun_at.plus(begun.sequences.count) == offset
                && begun_last == last;
            if goes_on {
                batch.sequences = begun.sequences.and(one);
                first = begun_at;
            } else {
                // This record does not continue `begun`, whose remaining records must be damaged. End that batch.
                self.producers.note(&begun, begun_at);
            }
        }
        if offset == last {
            self.producers.note(&batch, first);
        } else {
            self.begun = Some((batch, first, last));
        }
    }

    /// Ends a batch that is not complete, because no more of its records follow.
    pub(crate) fn end_batch(&mut self) {
        if let Some((begun, at, _)) = self.begun.take() {
            self.producers.note(&begun, at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        AppendOptions, Log, NewRecord, Options,
        storage::{Backend, MemoryBackend},
    };

    #[test]
    fn who_has_not_appended_for_longest_is_forgotten() {
        let mut producers = ProducerTable::default();
        // The producers that should be remembered and their last sequences, oldest first.
        let mut appended: VecDeque<(Id, u64)> = VecDeque::new();
        let mut random = proglog_seeds::first() + 1;
        for n in 0..30_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005) | 1;
            // Some producers append often, and others only once.
            let name = if n % 3 == 0 { n } else { (random >> 33) % 900 };
            let id = Id::checked(&name.to_le_bytes()).unwrap();
            let sequences = Sequences::one(n);
            producers.note(&ProducerBatch { id, sequences }, Offset(n));
            appended.retain(|(other, _)| *other != id);
            appended.push_back((id, n));
            let forgotten = (appended.len() > PRODUCERS_MAX).then(|| appended.pop_front());
            if let Some(Some((forgotten, _))) = forgotten {
                assert!(producers.last(forgotten).is_none(), "{n}");
            }
            assert_eq!(producers.appended.len(), appended.len());
            assert!(producers.by_end.len() <= ENDS_MAX);
        }
        for (id, n) in appended {
            assert_eq!(producers.last(id), Some(ProducerLast::new(n, Offset(n))));
        }
    }

    /// A checkpoint with batches that overlap could not be merged with the records.
    #[test]
    fn what_is_found_of_a_damaged_log_is_in_order() {
        let mut random = proglog_seeds::first() + 1;
        let mut next = move |below: usize| {
            random = random.wrapping_mul(6_364_136_223_846_793_005) | 1;
            usize::try_from(random >> 33).unwrap() % below
        };
        let mut found = 0;
        for _ in 0..300 {
            let files = MemoryBackend::new();
            let options = Options::new().segment_bytes_max(2000);
            let log = Log::open_on(files.clone(), options.clone()).unwrap();
            let mut sequence = 0;
            for _ in 0..40 {
                let id = [b"a", b"b", b"c", b"d"][next(4)];
                let copied = AppendOptions::new().copied();
                let batch: Vec<_> = (0..=next(5))
                    .map(|n| NewRecord::from("a record").producer(id, sequence + n as u64))
                    .collect();
                // Some producers begin again at sequence 0, and some records have no producer.
                sequence = if next(9) == 0 { 0 } else { sequence + 9 };
                log.append_batch_with(batch, copied).unwrap();
                if next(4) == 0 {
                    log.append("of no one").unwrap();
                }
            }
            log.close().unwrap();
            for name in files.list().unwrap() {
                if name == crate::log::shared::producers::FILE.name {
                    files.remove(&name).unwrap();
                    continue;
                }
                let mut bytes = files.get(&name).unwrap();
                for _ in 0..next(4) {
                    let at = next(bytes.len());
                    let end = bytes.len().min(at + next(150));
                    bytes[at..end].fill(0);
                }
                files.insert(name, bytes);
            }
            let log = Log::open_on(files, options).unwrap();
            let mut writer = log.shared.producers.lock_writer().unwrap();
            let checkpoint = Checkpoint::of(writer.producers().unwrap(), Offset(0)).unwrap();
            let batches = checkpoint.batches;
            let is_in_order = batches.is_sorted_by(|a, b| a.end() <= b.appended.first);
            assert!(is_in_order, "{batches:?}");
            found += batches.len();
        }
        assert!(found > 600, "{found}");
    }
}
