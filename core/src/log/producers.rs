//! Remembers the last records of each producer, so that records that are sent again are not appended twice.
//!
//! This state has no file of its own. On first use it is rebuilt from the producer ids and sequences of the records at
//! the end of the log. After that, appends keep it up to date in memory.

mod sequencer;
mod window;

use std::{
    collections::{HashMap, VecDeque},
    ops::Range,
    sync::{Arc, PoisonError},
};

pub use self::sequencer::{LastBatches, Sequencer};
use self::window::{WINDOW, first_in};
use super::{Log, Shared, append::Writer};
use crate::{
    AppendOptions, Backend, Durability, Error, Offset, Producer, ProducerLast, Record,
    error::BoxedError,
    steps::{finish, pause},
    sync::MutexGuard,
};

/// The maximum number of producers to remember. The least recently active one is evicted first.
const PRODUCERS_MAX: usize = 1024;
/// If [`Producers::by_end`] has more entries than this, outdated ones are removed.
const ENDS_MAX: usize = 4 * PRODUCERS_MAX;
/// The number of batches that are remembered for each producer. A record that was appended alone counts as a batch.
pub(super) const BATCHES_MAX: usize = 16;
/// The same for awaited appends, of which one producer can have many under way.
pub(super) const AWAITED_BATCHES_MAX: usize = 1024;
/// The number of bytes that are read at a time while searching the log for producers.
const READ_BYTES: usize = 256 << 10;

/// A producer's id, padded with zeros, and its length in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Id([u8; Producer::ID_BYTES_MAX], u8);

impl Id {
    fn of(id: &[u8]) -> Option<Self> {
        let mut bytes = [0; Producer::ID_BYTES_MAX];
        bytes.get_mut(..id.len())?.copy_from_slice(id);
        Some(Self(bytes, u8::try_from(id.len()).ok()?))
    }

    /// Converts an id that a caller passed. Fails if the id is empty or too long.
    pub(super) fn checked(id: &[u8]) -> Result<Self, BoxedError> {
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
pub(super) struct ProducerBatch {
    id: Id,
    sequences: Sequences,
}

/// The first and the last sequence in a batch, and the number of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    pub(super) fn of<'a>(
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
        let mut numbered = Self {
            id: Id::checked(first.id)?,
            sequences: Sequences::one(first.sequence),
        };
        for producer in producers {
            let Some(Producer { sequence, .. }) =
                producer.filter(|producer| Id::of(producer.id) == Some(numbered.id))
            else {
                return refuse(mixed);
            };
            if sequence <= numbered.sequences.last {
                return refuse(
                    "the producer's sequences do not increase within the batch; \
                     give each record a higher one than the record before it",
                );
            }
            numbered.sequences = numbered.sequences.and(Sequences::one(sequence));
        }
        Ok(Some(numbered))
    }

    /// Returns the error for a batch that does not come after its producer's last record.
    fn conflict(&self, last: ProducerLast) -> Error {
        Error::SequenceConflict {
            sequence: self.sequences.first,
            last_sequence: last.sequence,
            last_offset: last.offset,
        }
    }
}

/// A batch that a producer appended, and the offset of its first record.
#[derive(Clone, Copy, Debug)]
struct Appended {
    sequences: Sequences,
    first: Offset,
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
enum Known {
    /// The batch is new: its sequences are higher than those of all records that the producer appended.
    New,
    /// The batch is a retry. Contains the first offset of the original.
    Before(Offset),
    /// The batch's first sequence is too low, but it matches no remembered batch. Contains the producer's last record.
    Passed(ProducerLast),
}

/// The producers that appended last, with their last batches.
#[derive(Debug, Default)]
pub(super) struct Producers {
    /// The last batches of each producer, oldest first. Every producer has at least one.
    appended: HashMap<Id, VecDeque<Appended>>,
    /// The eviction queue: each batch's end offset and producer, oldest first. Only a producer's last entry counts; its
    /// earlier ones are removed lazily.
    by_end: VecDeque<(Offset, Id)>,
}

impl Producers {
    fn known(&self, numbered: &ProducerBatch) -> Known {
        let sequences = numbered.sequences;
        let Some(appended) = self.appended.get(&numbered.id) else {
            return Known::New;
        };
        let last = match appended.back().map(Appended::last) {
            Some(last) if sequences.first <= last.sequence => last,
            _ => return Known::New,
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
                return Known::Before(whole.first);
            }
        }
        Known::Passed(last)
    }

    /// Returns the last record of a producer.
    pub(super) fn last(&self, id: Id) -> Option<ProducerLast> {
        Some(self.appended.get(&id)?.back()?.last())
    }

    /// Returns the offsets of each producer's last batch, lowest first.
    fn last_batches(&self) -> Vec<Range<Offset>> {
        let ends = self.by_end.iter();
        let last = ends.filter_map(|&(end, id)| Some(last_to(&self.appended, id, end)?.first..end));
        last.collect()
    }

    /// Remembers the log's newest batch, which starts at offset `first`.
    fn note(&mut self, numbered: &ProducerBatch, first: Offset) {
        self.note_among(BATCHES_MAX, numbered, first);
    }

    /// Like [`Producers::note`]. Keeps `batches_max` batches, unless awaited appends have left more already.
    pub(super) fn note_among(
        &mut self,
        batches_max: usize,
        numbered: &ProducerBatch,
        first: Offset,
    ) {
        let ProducerBatch { id, sequences } = *numbered;
        let new = Appended { sequences, first };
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

/// The result of checking whether records may be appended.
pub(super) enum Admitted<'a, B: Backend> {
    /// The records may be appended. Contains the locked writer.
    Now(MutexGuard<'a, Writer<B>>),
    /// The records were already appended, at these offsets.
    Before(Range<Offset>),
}

impl<B: Backend> Log<B> {
    /// Loads the producers from the log, so that the first append with a producer does not have to. Incremental, for
    /// wasm: each poll runs one step.
    #[doc(hidden)]
    pub async fn find_producers_in_steps(&self) -> Result<(), Error> {
        let shared = &self.shared;
        shared.check_writable()?;
        let removals_if_unknown = || {
            let mut writer = shared.writer()?;
            Ok::<_, BoxedError>(writer.producers().is_none().then(|| writer.removals()))
        };
        if let Some(removals) = removals_if_unknown()? {
            let found = shared.find_producers().await?;
            let mut writer = shared.writer()?;
            // An append between two steps may have loaded the producers. Do not overwrite that newer state.
            if writer.producers().is_none() {
                writer.producers_are(found, removals);
            }
        }
        Ok(())
    }
}

impl<B: Backend> Shared<B> {
    /// Checks the producer's sequences (unless `options.copied` is set) and the expected offset before an append.
    ///
    /// Before reporting a duplicate or a conflict, waits until the existing records that cause it are as durable as
    /// `durability` requires.
    pub(super) fn admit(
        self: &Arc<Self>,
        numbered: Option<&ProducerBatch>,
        options: AppendOptions,
        durability: Durability,
    ) -> Result<Admitted<'_, B>, BoxedError> {
        let mut writer = match numbered {
            Some(_) => self.writer_with_producers()?,
            None => self.writer()?,
        };
        // Check for a retry first, because a retry of a successful append would fail the expected-offset check.
        if let (Some(numbered), Some(producers)) = (numbered, writer.producers())
            && !options.copied
        {
            match producers.known(numbered) {
                Known::New => {}
                Known::Before(first) => {
                    let end = first.plus(numbered.sequences.count);
                    self.keep_promise_of_before(writer, end, durability)?;
                    return Ok(Admitted::Before(first..end));
                }
                Known::Passed(last) => {
                    self.keep_promise_of_before(writer, last.offset.next(), durability)?;
                    return Err(numbered.conflict(last).into());
                }
            }
        }
        let next_offset = writer.active().next_offset();
        match options.expected_next_offset {
            Some(expected) if expected != next_offset => {
                self.keep_promise_of_before(writer, next_offset, durability)?;
                Err(Error::Conflict {
                    expected,
                    next_offset,
                }
                .into())
            }
            _ => Ok(Admitted::Now(writer)),
        }
    }

    /// Returns a producer's last record, once that record is as durable as `Options::durability` requires.
    pub(super) fn producer_last(
        self: &Arc<Self>,
        id: &[u8],
    ) -> Result<Option<ProducerLast>, BoxedError> {
        let id = Id::checked(id)?;
        if self.read_only {
            return Ok(finish(self.find_producers())?.last(id));
        }
        let mut writer = self.writer_with_producers()?;
        let last = writer.producers().and_then(|producers| producers.last(id));
        if let Some(last) = last {
            self.keep_promise_of_before(writer, last.offset.next(), self.options.durability)?;
        }
        Ok(last)
    }

    /// Returns the offsets of each producer's last batch, lowest first. Searches the log if the producers are not known
    /// yet.
    pub(super) async fn last_batches(&self) -> Result<Vec<Range<Offset>>, BoxedError> {
        let known = self.writer()?.producers().map(|found| found.last_batches());
        match known {
            Some(last) => Ok(last),
            None => Ok(self.find_producers().await?.last_batches()),
        }
    }

    /// Locks the writer. If the last producers are not known yet, finds them in the log first.
    fn writer_with_producers(&self) -> Result<MutexGuard<'_, Writer<B>>, BoxedError> {
        loop {
            let mut writer = self.writer()?;
            if writer.producers().is_some() {
                return Ok(writer);
            }
            drop(writer);
            // Do not hold the writer's lock while reading the log. Reading may need that lock to rebuild an index, and
            // other threads can append in the meantime. Threads that append records of a producer wait here instead.
            let _finding = self
                .finding_producers
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            let mut writer = self.writer()?;
            if writer.producers().is_some() {
                return Ok(writer);
            }
            let removals = writer.removals();
            drop(writer);
            let found = finish(self.find_producers())?;
            self.writer()?.producers_are(found, removals);
        }
    }

    /// Finds the last producers by reading the end of the log. Damaged records are skipped.
    async fn find_producers(&self) -> Result<Producers, BoxedError> {
        let next = self.segments.load().next_offset();
        let mut found = Finding::default();
        let mut at = self.window_start(next, WINDOW)?;
        let mut read_bytes = READ_BYTES;
        while at < next {
            pause().await;
            if self.segments.load().bases().binary_search(&at).is_ok() {
                // End the batch at a segment boundary. It can be incomplete here if its last records were truncated.
                found.end_batch();
            }
            match self.in_segment(at, |segment| segment.read_batch(at, read_bytes)) {
                Ok(frames) => {
                    read_bytes = READ_BYTES;
                    for record in frames {
                        if let Ok(record) = &record {
                            if record.offset() != at {
                                // A batch does not continue after a gap either.
                                found.end_batch();
                                at = record.offset();
                            }
                            found.note(record);
                        }
                        at = at.next();
                    }
                }
                Err(e) if e.is_missing() => {
                    let after = self.after_damage(&e).unwrap_or(next);
                    at = after.max(at.next());
                }
                Err(e) if let Error::Corrupt { position, .. } = *e => {
                    // Many records in a row may be damaged, so read one at a time until a sound one is found.
                    read_bytes = 0;
                    at = self.after_bad_bytes(at, position)?;
                }
                Err(e) if let Error::Gap { next, .. } = *e => {
                    found.end_batch();
                    at = next;
                }
                // The records were truncated in the meantime.
                Err(e)
                    if let Error::OffsetOutOfRange { lowest, .. } = *e
                        && at < lowest =>
                {
                    at = lowest
                }
                Err(e) if e.is_out_of_range() => break,
                Err(e) => return Err(e),
            }
        }
        found.end_batch();
        Ok(found.producers)
    }

    /// Returns the first offset after `damaged` that lies outside the damaged region at `bad_position`.
    fn after_bad_bytes(&self, damaged: Offset, bad_position: u64) -> Result<Offset, BoxedError> {
        let after = self.in_segment(damaged, |segment| {
            let is_in_it = |offset| segment.position(offset).is_ok_and(|it| it <= bad_position);
            let end = segment.next_offset().max(damaged.next());
            Ok(first_in(damaged.next()..end, |offset| !is_in_it(offset)))
        });
        match after {
            // The record is gone by now. The caller's next read finds out where to continue.
            Err(e) if !matches!(*e, Error::Io { .. }) => Ok(damaged.next()),
            after => after,
        }
    }
}

/// Rebuilds the producers' state from records that are passed to it in order.
#[derive(Debug, Default)]
struct Finding {
    producers: Producers,
    /// A batch that is not complete yet: its producer and sequences so far, and its first and last offset.
    begun: Option<(ProducerBatch, Offset, Offset)>,
}

impl Finding {
    fn note(&mut self, record: &Record) {
        let Some(Producer { id, sequence }) = record.producer() else {
            return;
        };
        // Ignore an id that is too long. Appends reject such ids, so only another program can have written it.
        let Some(id) = Id::of(id) else { return };
        let (offset, last) = (record.offset(), record.batch_last());
        let one = Sequences::one(sequence);
        let (mut numbered, mut first) = (ProducerBatch { id, sequences: one }, offset);
        if let Some((begun, begun_at, begun_last)) = self.begun.take() {
            let goes_on = begun.id == id
                && begun.sequences.last < sequence
                && begun_at.plus(begun.sequences.count) == offset
                && begun_last == last;
            if goes_on {
                numbered.sequences = begun.sequences.and(one);
                first = begun_at;
            } else {
                // This record does not continue `begun`, whose remaining records must be damaged. End that batch.
                self.producers.note(&begun, begun_at);
            }
        }
        if offset == last {
            self.producers.note(&numbered, first);
        } else {
            self.begun = Some((numbered, first, last));
        }
    }

    /// Ends a batch that is not complete, because no more of its records follow.
    fn end_batch(&mut self) {
        if let Some((begun, at, _)) = self.begun.take() {
            self.producers.note(&begun, at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Log, MemoryBackend, NewRecord, Options};

    #[test]
    fn who_has_not_appended_for_longest_is_forgotten() {
        let mut producers = Producers::default();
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
        let batches: Vec<_> = appended
            .iter()
            .map(|&(_, n)| Offset(n)..Offset(n + 1))
            .collect();
        assert_eq!(producers.last_batches(), batches);
        for (id, n) in appended {
            assert_eq!(producers.last(id), Some(ProducerLast::new(n, Offset(n))));
        }
    }

    /// The ranges from `last_batches` must be sorted, because compaction runs a binary search on them.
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
                let mut bytes = files.get(&name).unwrap();
                for _ in 0..next(4) {
                    let at = next(bytes.len());
                    let end = bytes.len().min(at + next(150));
                    bytes[at..end].fill(0);
                }
                files.insert(name, bytes);
            }
            let log = Log::open_on(files, options).unwrap();
            let batches = finish(log.shared.last_batches()).unwrap();
            let is_in_order = batches.is_sorted_by(|a, b| a.start < a.end && a.end <= b.start);
            assert!(is_in_order, "{batches:?}");
            found += batches.len();
        }
        assert!(found > 600, "{found}");
    }
}
