//! The state machine of a stream, without I/O. It tracks each producer's last request, and whether the stream is
//! closed.
//!
//! A request's [`Effect`] on the state is stored in reserved headers of the request's last record, so the effect is as
//! durable as the messages. Appends, replays and imports all pass effects to [`State::apply`].

use std::collections::{HashMap, HashSet};

use proglog::{Header, Offset, ProducerLast, Record};
use serde::{Deserialize, Serialize};

use crate::{Outcome, ServerError, posted::PostedRecord};

/// The prefix of reserved headers. Clients cannot send such names.
const RESERVED: char = ':';
const PRODUCER_ID: &str = ":producer";
const PRODUCER_EPOCH: &str = ":epoch";
const PRODUCER_SEQ: &str = ":seq";
/// Takes the place of [`PRODUCER_ID`] and [`PRODUCER_EPOCH`] in a record that was shipped from another log.
const SOURCE: &str = ":source";
/// Precedes a source's name among the ids of producers. No header of a request can have this character.
const SOURCE_PREFIX: char = '\0';
const STREAM_SEQ: &str = ":stream-seq";
const STREAM_CLOSED: &str = ":closed";
pub(super) const HEADERS: [&str; 6] = [
    PRODUCER_ID,
    PRODUCER_EPOCH,
    PRODUCER_SEQ,
    SOURCE,
    STREAM_SEQ,
    STREAM_CLOSED,
];
/// A stream remembers at least this many producers. Beyond that, it forgets the least recently active producers.
const PRODUCERS_MAX: usize = 100_000;

/// The epoch and sequence number that a producer assigns to a request. Each epoch begins with sequence 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProducerSeq {
    pub(crate) id: String,
    pub(crate) epoch: u64,
    pub(crate) seq: u64,
}

/// How a request changes the state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Effect {
    /// The offset of the request's last record.
    #[serde(deserialize_with = "whole_offset")]
    pub(crate) offset: Offset,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) producer: Option<ProducerSeq>,
    /// The request's `Stream-Seq`, which orders the requests of several writers. Each value must be higher than the
    /// previous value, compared as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stream_seq: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) closes: bool,
    /// Whether the record only marks the closure, and carries no message.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_marker: bool,
}

fn whole_offset<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Offset, D::Error> {
    crate::posted::WholeNumber::deserialize(from).map(|it| Offset(it.0))
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct State {
    closed: Option<Closed>,
    producers: HashMap<String, Progress>,
    stream_seq: Option<String>,
}

/// The part of the state that an effect replaces.
pub(super) struct Undo {
    pub(super) offset: Offset,
    closed: Option<Closed>,
    producer: Option<(String, Option<Progress>)>,
    stream_seq: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Closed {
    by: Option<ProducerSeq>,
    /// The offset after the last message.
    next: Offset,
}

/// A producer's last request.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Progress {
    epoch: u64,
    seq: u64,
    offset: Offset,
}

impl ProducerSeq {
    fn of_source(name: &str, seq: u64) -> Self {
        let id = format!("{SOURCE_PREFIX}{name}");
        Self { id, epoch: 0, seq }
    }
}

/// Returns the headers of a record that was shipped from the source with this name. Each such record has them, so that
/// the state is exact after a cut anywhere.
pub(crate) fn source_headers(name: &str, sequence: u64) -> [Header; 2] {
    [
        Header::new(SOURCE, name),
        Header::new(PRODUCER_SEQ, sequence.to_string()),
    ]
}

/// Returns whether a record has these [`source_headers`].
pub(crate) fn is_of_source(record: &Record, name: &str, sequence: u64) -> bool {
    Effect::of(record).producer == Some(ProducerSeq::of_source(name, sequence))
}

impl Effect {
    /// Returns the approximate size of the effect in `state.json`.
    pub(super) fn bytes(&self) -> u64 {
        let texts = self
            .producer
            .iter()
            .map(|it| &it.id)
            .chain(&self.stream_seq);
        texts.map(|it| it.len() as u64).sum::<u64>() + 50
    }

    pub(super) fn of(record: &Record) -> Self {
        Self::parse(record.offset(), record.value(), record.headers())
    }

    pub(super) fn of_posted(offset: Offset, record: &PostedRecord) -> Self {
        let headers = record
            .headers
            .iter()
            .map(|it| (it.name.as_str(), &*it.value));
        Self::parse(offset, &record.value, headers)
    }

    fn parse<'a>(
        offset: Offset,
        value: &[u8],
        headers: impl Iterator<Item = (&'a str, &'a [u8])>,
    ) -> Self {
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        let number = |value: &[u8]| text(value).parse().unwrap_or_default();
        let mut effect = Self {
            offset,
            ..Self::default()
        };
        for (name, header) in headers {
            match (name, &mut effect.producer) {
                (PRODUCER_ID, producer) => {
                    *producer = Some(ProducerSeq {
                        id: text(header),
                        epoch: 0,
                        seq: 0,
                    })
                }
                (SOURCE, producer) => {
                    *producer = Some(ProducerSeq::of_source(&text(header), 0));
                }
                (PRODUCER_EPOCH, Some(producer)) => producer.epoch = number(header),
                (PRODUCER_SEQ, Some(producer)) => producer.seq = number(header),
                (STREAM_SEQ, _) => effect.stream_seq = Some(text(header)),
                (STREAM_CLOSED, _) => (effect.closes, effect.is_marker) = (true, value.is_empty()),
                _ => {}
            }
        }
        effect
    }

    /// Returns whether this is only the effect of a record that was shipped from another log.
    pub(super) fn is_shipped(&self) -> bool {
        (self.producer.as_ref()).is_some_and(|it| it.id.starts_with(SOURCE_PREFIX))
            && self.stream_seq.is_none()
            && !self.closes
    }

    /// Returns the records of a request with these messages and this effect.
    pub(crate) fn into_records(self, messages: Vec<Vec<u8>>) -> Vec<PostedRecord> {
        let mut records: Vec<_> = messages.into_iter().map(PostedRecord::from).collect();
        if records.is_empty() && self.closes {
            records.push(PostedRecord::default());
        }
        if let Some(PostedRecord { headers, .. }) = records.last_mut() {
            if let Some(ProducerSeq { id, epoch, seq }) = self.producer {
                headers.push(Header::new(PRODUCER_ID, id));
                headers.push(Header::new(PRODUCER_EPOCH, epoch.to_string()));
                headers.push(Header::new(PRODUCER_SEQ, seq.to_string()));
            }
            headers.extend(self.stream_seq.map(|seq| Header::new(STREAM_SEQ, seq)));
            headers.extend(self.closes.then(|| Header::new(STREAM_CLOSED, "true")));
        }
        records
    }

    pub(super) fn is_none(&self) -> bool {
        self.producer.is_none() && self.stream_seq.is_none() && !self.closes
    }
}

/// Drops each effect that later effects override completely. `effects` must be in offset order.
pub(super) fn drop_overridden(effects: &mut Vec<Effect>) {
    let (mut producers, mut has_stream_seq) = (HashSet::new(), false);
    effects.reverse();
    effects.retain(|effect| {
        let is_last_of_producer = effect
            .producer
            .as_ref()
            .is_some_and(|it| producers.insert(it.id.clone()));
        let is_last_seq =
            effect.stream_seq.is_some() && !std::mem::replace(&mut has_stream_seq, true);
        is_last_of_producer || is_last_seq || effect.closes
    });
    effects.reverse();
}

impl State {
    /// Returns `true` if a request is a retry of an applied request, `false` if it is new, or an error to refuse it.
    pub(super) fn check(
        &self,
        effect: &Effect,
        closed: impl FnOnce() -> ServerError,
    ) -> Outcome<bool> {
        if let Some(Closed { by, .. }) = &self.closed {
            let is_retry = match &effect.producer {
                None => effect.is_marker,
                producer => producer == by,
            };
            return if is_retry { Ok(true) } else { Err(closed()) };
        }
        // The sequences of a source may skip. Its known records were left out before the append.
        if let Some(ProducerSeq { id, epoch, seq }) = &effect.producer
            && !id.starts_with(SOURCE_PREFIX)
        {
            let expected = match self.producers.get(id) {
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
    pub(super) fn apply(&mut self, effect: Effect) {
        let Effect {
            offset,
            producer,
            stream_seq,
            closes,
            is_marker,
        } = effect;
        let next = if is_marker { offset } else { offset.next() };
        self.closed = closes.then(|| Closed {
            by: producer.clone(),
            next,
        });
        self.stream_seq = stream_seq.or(self.stream_seq.take());
        if let Some(ProducerSeq { id, epoch, seq }) = producer {
            let progress = Progress { epoch, seq, offset };
            let last = self.producers.entry(id).or_insert(progress);
            // Never move a producer back: a replay after a cut also visits requests that were already applied.
            if last.offset <= offset {
                *last = progress;
            }
        }
    }

    /// Returns what reverts an effect that is applied next.
    pub(super) fn before(&self, effect: &Effect) -> Undo {
        let id = effect.producer.as_ref().map(|it| &it.id);
        Undo {
            offset: effect.offset,
            closed: self.closed.clone(),
            producer: id.map(|id| (id.clone(), self.producers.get(id).copied())),
            stream_seq: self.stream_seq.clone(),
        }
    }

    pub(super) fn undo(&mut self, undo: Undo) {
        (self.closed, self.stream_seq) = (undo.closed, undo.stream_seq);
        match undo.producer {
            Some((id, Some(last))) => self.producers.insert(id, last),
            Some((id, None)) => self.producers.remove(&id),
            None => None,
        };
    }

    /// Prepares for a replay from the beginning. Keeps a producer only if `stays` returns `true` for the offset of that
    /// producer's last request.
    pub(super) fn rewind(&mut self, mut stays: impl FnMut(Offset) -> bool) {
        self.producers.retain(|_, last| stays(last.offset));
        (self.closed, self.stream_seq) = (None, None);
    }

    /// Returns effects whose replay reproduces this state. `end` is the offset after the last record that was applied.
    pub(super) fn effects(&self, end: Offset) -> Vec<Effect> {
        let of_producer = |(id, &Progress { epoch, seq, offset }): (&String, _)| Effect {
            offset,
            producer: Some(ProducerSeq {
                id: id.clone(),
                epoch,
                seq,
            }),
            ..Effect::default()
        };
        let mut effects: Vec<_> = self.producers.iter().map(of_producer).collect();
        effects.sort_by_key(|it| it.offset);
        let offset = Offset(end.0.saturating_sub(1));
        effects.push(Effect {
            offset,
            producer: self.closed.as_ref().and_then(|it| it.by.clone()),
            stream_seq: self.stream_seq.clone(),
            closes: self.closed.is_some(),
            is_marker: self.closed_at() == Some(offset),
        });
        effects.retain(|it| !it.is_none());
        effects
    }

    /// Forgets the least recently active producers, if there are more than [`PRODUCERS_MAX`].
    pub(super) fn limit_producers(&mut self) {
        if let Some(excess @ 1..) = self.producers.len().checked_sub(PRODUCERS_MAX) {
            let mut offsets: Vec<_> = self.producers.values().map(|it| it.offset).collect();
            let (_, &mut oldest, _) = offsets.select_nth_unstable(excess);
            self.producers.retain(|_, it| it.offset >= oldest);
        }
    }

    pub(super) fn producers(&self) -> usize {
        self.producers.len()
    }

    pub(super) fn last_seq(&self, producer: &str) -> Option<u64> {
        self.producers.get(producer).map(|last| last.seq)
    }

    pub(super) fn source_last(&self, name: &str) -> Option<ProducerLast> {
        let last = self.producers.get(&ProducerSeq::of_source(name, 0).id)?;
        Some(ProducerLast::new(last.seq, last.offset))
    }

    /// Returns the offset after the last message, if the stream is closed.
    pub(super) fn closed_at(&self) -> Option<Offset> {
        self.closed.as_ref().map(|closed| closed.next)
    }

    /// Returns whether no record has had an effect.
    pub(super) fn is_empty(&self) -> bool {
        self.closed.is_none() && self.producers.is_empty() && self.stream_seq.is_none()
    }
}

/// Returns whether only the server itself may use a header of this name.
pub(crate) fn is_reserved(header: &str) -> bool {
    header.starts_with(RESERVED)
}
