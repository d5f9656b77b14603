//! The state of a log: its senders, and whether it is closed.
//!
//! A *sender* gives its appends sequence numbers, so that retries do not duplicate. It is a `Producer-Id`, a source, or
//! a *record producer*, whose id is in each record, such as a followed file. Appends, replays and imports all pass a
//! request's [`Effect`] to [`State::apply`].
//!
//! * The state is derived from the records. A request stores its *effect* on the state in its last record, in reserved
//!   headers or the `producer` field. After any failure, the state is derived again.
//! * An effect is saved in `state.json` before its record is removed.
//! * An append that a check refuses has no record, so its commit writes `state.json`. A clustered server then appends a
//!   mark, which makes the other servers reload that file. A delayed attempt at the same append conflicts with the
//!   mark.
//! * A stream begins a new incarnation whenever offsets may be reused: at a truncation, and before the first append
//!   after a start or a loss. `LockedLog::settle` also moves named readers that are past the end back to it.
//! * One rename commits a summary, a creation or a deletion. A journal entry can also commit a creation. A truncation,
//!   a redaction across forks, and the deletion of a stream with forks are committed when `stream.json` records them.
//!   Recovery finishes them.
//! * A snapshot or restore is marked as unfinished until all its files are durable, and `FsBackend` refuses a marked
//!   directory.
//!
//! If an append's only record is damaged, a crash or a truncation can make the stream forget that append, even one that
//! closed it.

mod effect;
mod refusals;
mod replay;

use std::{
    collections::{HashMap, HashSet},
    ops::Range,
};

use proglog::{NewRecord, Offset, ProducerLast};
use serde::{Deserialize, Serialize};

pub use self::effect::MARK_HEADER;
pub(crate) use self::{
    effect::{
        Effect, HEADERS, ProducerSeq, is_reserved, record_sender, source_headers, source_sender,
    },
    refusals::{Refusal, Refusals},
    replay::{Replay, Replayed, replay},
};
use crate::{Error, Outcome, Result, ServerError, metadata::lives::Lives};

/// Pass this as `own` to [`Effect::of`] to ignore the reserved headers of all records. Used for the log at `/`.
pub(crate) const NO_HEADERS: Offset = Offset(u64::MAX);
/// A log remembers at least this many senders. Beyond that, it forgets the least recently active ones.
const SENDERS_MAX: usize = 100_000;
/// How many batches are remembered per producer. Retrying one returns its original offsets; older retries are refused.
const BATCHES_MAX: usize = 16;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    closed: Option<Closed>,
    #[serde(rename = "producers")]
    senders: HashMap<String, Sender>,
    stream_seq: Option<String>,
    /// The state may lack the producers of records below this offset. Earlier releases stored no record producers.
    #[serde(default = "State::all_unseen")]
    pub(crate) unseen_below: Offset,
    /// Whether the senders were left out. Such a state serves only reads.
    #[serde(skip)]
    pub(crate) is_partial: bool,
}

/// A stored [`State`], parsed without its senders.
#[derive(Deserialize)]
pub(crate) struct PartialState {
    closed: Option<Closed>,
    unseen_below: Offset,
}

impl From<PartialState> for State {
    fn from(partial: PartialState) -> Self {
        Self {
            closed: partial.closed,
            unseen_below: partial.unseen_below,
            is_partial: true,
            ..Self::default()
        }
    }
}

/// The part of the state that an effect replaces.
pub(crate) struct Undo {
    pub(crate) offset: Offset,
    closed: Option<Closed>,
    sender: Option<(String, Option<Sender>)>,
    stream_seq: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Closed {
    by: Option<ProducerSeq>,
    /// The offset after the last message.
    next: Offset,
}

/// A sender's last request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sender {
    epoch: u64,
    pub(crate) seq: u64,
    pub(crate) offset: Offset,
    /// A record producer's recent batches, oldest first: the `(sequence, offset)` of each one's first and last record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    batches: Vec<[(u64, Offset); 2]>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) mark: String,
}

impl Sender {
    /// Returns the offsets of the sequences `first..=last`, if they match one batch or several adjacent batches.
    fn find(&self, first: u64, last: u64) -> Option<Range<Offset>> {
        let at = self.batches.iter().position(|[it, _]| it.0 == first)?;
        let start = self.batches[at][0].1;
        let mut next = start;
        for [from, to] in &self.batches[at..] {
            if std::mem::replace(&mut next, to.1.next()) != from.1 {
                break;
            } else if to.0 == last {
                return Some(start..next);
            }
        }
        None
    }
}

/// Drops each effect that later effects override completely. `effects` must be in offset order.
pub(crate) fn drop_overridden(effects: &mut Vec<Effect>) {
    let (mut senders, mut has_stream_seq) = (HashSet::new(), false);
    effects.reverse();
    effects.retain(|effect| {
        let is_last_of_sender =
            (effect.producer.as_ref()).is_some_and(|it| senders.insert(it.id.clone()));
        let is_last_seq =
            effect.stream_seq.is_some() && !std::mem::replace(&mut has_stream_seq, true);
        is_last_of_sender || is_last_seq || effect.closes
    });
    effects.reverse();
}

impl State {
    pub(crate) fn all_unseen() -> Offset {
        Offset(u64::MAX)
    }

    /// Notes that the state may lack producers of the records below this offset.
    pub(crate) fn note_unseen(&mut self, below: Option<Offset>) {
        self.unseen_below = self.unseen_below.max(below.unwrap_or_default());
    }

    /// Returns the original offsets if `records` are a producer's retry, or `None` if they are new. Also returns `None`
    /// for an invalid batch, which the log then refuses.
    pub(crate) fn check_records(&self, records: &[NewRecord<'_>]) -> Result<Option<Range<Offset>>> {
        let [first, last] = [records.first(), records.last()].map(|it| it?.producer);
        let Some((first, last)) = first.zip(last) else {
            return Ok(None);
        };
        let is_valid = records.is_sorted_by(|a, b| {
            (a.producer.zip(b.producer))
                .is_some_and(|(a, b)| a.id == b.id && a.sequence < b.sequence)
        });
        let sender = self.senders.get(&record_sender(first.id));
        let Some(sender) = sender.filter(|it| is_valid && first.sequence <= it.seq) else {
            return Ok(None);
        };
        match sender.find(first.sequence, last.sequence) {
            Some(offsets) if offsets.start.plus(records.len() as u64) == offsets.end => {
                Ok(Some(offsets))
            }
            _ => Err(Error::from(proglog::Error::SequenceConflict {
                sequence: first.sequence,
                last_sequence: sender.seq,
                last_offset: sender.offset,
            })),
        }
    }

    /// Returns `true` if a request is a retry of an applied request, `false` if it is new, or an error to refuse it.
    pub(crate) fn check(&self, effect: &Effect, lives: &Lives) -> Outcome<bool> {
        if let Some(Closed { by, next }) = &self.closed {
            let is_retry = match &effect.producer {
                None => effect.is_marker,
                producer => producer == by,
            };
            let next = lives.cursor(*next);
            let closed = ServerError::Closed { next };
            return if is_retry { Ok(true) } else { Err(closed) };
        }
        if let Some(sender @ ProducerSeq { id, epoch, seq }) = &effect.producer
            && !sender.numbers_records()
        {
            let expected = match self.senders.get(id) {
                None => 0,
                Some(last) if *epoch < last.epoch => {
                    return Err(ServerError::OldEpoch { epoch: last.epoch });
                }
                Some(last) if *epoch > last.epoch && *seq != 0 => {
                    return Err(ServerError::invalid(
                        "a new Producer-Epoch must begin with Producer-Seq 0",
                    ));
                }
                Some(last) if *epoch > last.epoch => 0,
                Some(last) if *seq <= last.seq => return Ok(true),
                Some(last) => last.seq.saturating_add(1),
            };
            if *seq != expected {
                return Err(ServerError::ProducerGap {
                    expected,
                    received: *seq,
                });
            }
        }
        match (&effect.stream_seq, &self.stream_seq) {
            (Some(seq), Some(last)) if seq <= last => Err(ServerError::StreamSeq),
            _ => Ok(false),
        }
    }

    /// Applies the effect of the next record. The stream counts as closed only if its last record closes it.
    pub(crate) fn apply(&mut self, mut effect: Effect) {
        self.closed = effect.closes.then(|| Closed {
            by: effect.producer.clone(),
            next: effect.offset.plus((!effect.is_marker).into()),
        });
        self.stream_seq = effect.stream_seq.take().or(self.stream_seq.take());
        self.remember(effect);
    }

    /// Updates only the effect's sender. Never rewinds a sender, because a replay also visits applied requests.
    pub(crate) fn remember(&mut self, effect: Effect) {
        let Some(ProducerSeq { id, epoch, seq }) = effect.producer.filter(|_| !self.is_partial)
        else {
            return;
        };
        let (sender, offset) = (self.senders.entry(id).or_default(), effect.offset);
        if sender.offset > offset || sender.offset == offset && !sender.batches.is_empty() {
            return;
        }
        (sender.epoch, sender.seq, sender.offset, sender.mark) = (epoch, seq, offset, effect.mark);
        if let Some(first) = effect.batch {
            // Drop batches whose sequences reach into the new one: copied records may restart at a lower sequence.
            sender.batches.retain(|[_, last]| last.0 < first.0);
            sender
                .batches
                .drain(..sender.batches.len().saturating_sub(BATCHES_MAX - 1));
            sender.batches.push([first, (seq, offset)]);
        }
    }

    /// Returns the data needed to undo `effect`. Call this before applying it.
    pub(crate) fn before(&self, effect: &Effect) -> Undo {
        let id = effect.producer.as_ref().map(|it| &it.id);
        Undo {
            offset: effect.offset,
            closed: self.closed.clone(),
            sender: id.map(|id| (id.clone(), self.senders.get(id).cloned())),
            stream_seq: self.stream_seq.clone(),
        }
    }

    pub(crate) fn undo(&mut self, undo: Undo) {
        (self.closed, self.stream_seq) = (undo.closed, undo.stream_seq);
        match undo.sender {
            Some((id, Some(last))) => self.senders.insert(id, last),
            Some((id, None)) => self.senders.remove(&id),
            None => None,
        };
    }

    /// Prepares for a replay from the beginning. Keeps a sender only if `stays` returns `true` for the offset of its last
    /// request.
    pub(crate) fn rewind(&mut self, mut stays: impl FnMut(Offset) -> bool) {
        self.senders.retain(|_, last| stays(last.offset));
        (self.closed, self.stream_seq) = (None, None);
    }

    /// Returns effects whose replay reproduces this state. `end` is the offset after the last record that was applied.
    pub(crate) fn effects(&self, end: Offset) -> Vec<Effect> {
        let of_sender = |(id, last): (&String, &Sender)| Effect {
            offset: last.offset,
            producer: Some(ProducerSeq {
                id: id.clone(),
                epoch: last.epoch,
                seq: last.seq,
            }),
            batch: last.batches.last().map(|it| it[0]),
            mark: last.mark.clone(),
            ..Effect::default()
        };
        let mut effects: Vec<_> = self.senders.iter().map(of_sender).collect();
        effects.sort_by_key(|it| it.offset);
        let offset = Offset(end.0.saturating_sub(1));
        effects.push(Effect {
            offset,
            producer: self.closed.as_ref().and_then(|it| it.by.clone()),
            stream_seq: self.stream_seq.clone(),
            closes: self.closed.is_some(),
            is_marker: self.closed_at() == Some(offset),
            ..Effect::default()
        });
        effects.retain(|it| !it.is_none());
        effects
    }

    /// Forgets the least recently active senders, if there are more than [`SENDERS_MAX`].
    pub(crate) fn limit_senders(&mut self) {
        if let Some(excess @ 1..) = self.senders.len().checked_sub(SENDERS_MAX) {
            let mut offsets: Vec<_> = self.senders.values().map(|it| it.offset).collect();
            let (_, &mut oldest, _) = offsets.select_nth_unstable(excess);
            self.senders.retain(|_, it| it.offset >= oldest);
        }
    }

    /// Returns whether the state may have forgotten senders.
    pub(crate) fn is_full(&self) -> bool {
        self.senders.len() >= SENDERS_MAX
    }

    pub(crate) fn senders(&self) -> usize {
        self.senders.len()
    }

    pub(crate) fn last(&self, sender: &str) -> Option<ProducerLast> {
        (self.senders.get(sender)).map(|it| ProducerLast::new(it.seq, it.offset))
    }

    /// Like [`State::last`], for the sender of an effect.
    pub(crate) fn last_of(&self, effect: &Effect) -> Option<ProducerLast> {
        self.last(&effect.producer.as_ref()?.id)
    }

    /// Returns the record producers, each with the raw id that its records carry.
    pub(crate) fn record_producers(&self) -> impl Iterator<Item = (Vec<u8>, &Sender)> {
        (self.senders.iter()).filter_map(|(id, last)| Some((effect::record_producer(id)?, last)))
    }

    /// Returns the offset after the last message, if the stream is closed.
    pub(crate) fn closed_at(&self) -> Option<Offset> {
        self.closed.as_ref().map(|closed| closed.next)
    }

    /// Returns whether no record has had an effect.
    pub(crate) fn is_empty(&self) -> bool {
        self.closed.is_none() && self.senders.is_empty() && self.stream_seq.is_none()
    }
}
