//! A request's effect on its log's state, and how the request's records store it.
//!
//! The effect is in reserved headers of the last record, or in its `producer` field, so it is as durable as the messages.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use proglog::{Header, NewRecord, Offset, Producer, Record};
use proglog_engine::wire::CLOSED_HEADER;
use serde::{Deserialize, Serialize};

/// The prefix of reserved headers. Clients cannot send such names.
const RESERVED: char = ':';
const PRODUCER_ID: &str = ":producer";
const PRODUCER_EPOCH: &str = ":epoch";
const PRODUCER_SEQ: &str = ":seq";
/// Takes the place of [`PRODUCER_ID`] and [`PRODUCER_EPOCH`] in a record that was shipped from another log.
const SOURCE: &str = ":source";
const STREAM_SEQ: &str = ":stream-seq";
/// A header on a batch's first record, with a JSON copy of the effect in case the last record is lost. In this copy,
/// `offset` is relative to the first record.
pub(super) const ANNOUNCED: &str = ":effect";
pub(crate) const HEADERS: [&str; 7] = [
    PRODUCER_ID,
    PRODUCER_EPOCH,
    PRODUCER_SEQ,
    SOURCE,
    STREAM_SEQ,
    CLOSED_HEADER,
    ANNOUNCED,
];
/// The header with a follower's fingerprint of its file. Only the follower interprets its value.
pub const MARK_HEADER: &str = "file-mark";
const MARK_BYTES_MAX: usize = 128;
/// Prefixes of sender ids: for a source's name, and for a record producer's id in base64. A `Producer-Id` cannot
/// contain these characters.
const SOURCE_PREFIX: char = '\0';
const RECORD_PREFIX: char = '\x01';

/// The epoch and sequence number that a sender assigns to a request. Only a `Producer-Id` has epochs.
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
    /// For a producer of records: the first sequence of the batch, and its offset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) batch: Option<(u64, Offset)>,
    /// For a producer of records: the value of [`MARK_HEADER`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) mark: String,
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

/// Returns the sender id for records shipped from the source `name`.
pub(crate) fn source_sender(name: &str) -> String {
    format!("{SOURCE_PREFIX}{name}")
}

/// Returns the sender id for a record's `producer` id.
pub(crate) fn record_sender(producer: &[u8]) -> String {
    format!("{RECORD_PREFIX}{}", BASE64_STANDARD.encode(producer))
}

/// The inverse of [`record_sender`].
pub(super) fn record_producer(sender: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD
        .decode(sender.strip_prefix(RECORD_PREFIX)?)
        .ok()
}

/// Returns the headers for a record shipped from the source `name`. Every shipped record carries them, so that the
/// source's last sequence is still known after a cut at any offset.
pub(crate) fn source_headers(name: &str, sequence: u64) -> [Header; 2] {
    [
        Header::new(SOURCE, name),
        Header::new(PRODUCER_SEQ, sequence.to_string()),
    ]
}

/// Returns whether only the server itself may use a header of this name.
pub(crate) fn is_reserved(header: &str) -> bool {
    header.starts_with(RESERVED)
}

impl ProducerSeq {
    fn new(id: String, seq: u64) -> Self {
        Self { id, epoch: 0, seq }
    }

    /// Returns whether the sender numbers each record, possibly with gaps. A `Producer-Id` numbers requests instead.
    pub(super) fn numbers_records(&self) -> bool {
        self.id.starts_with([SOURCE_PREFIX, RECORD_PREFIX])
    }

    /// Returns advice on how to continue after a permanent refusal of this sequence. Empty for a source.
    pub(super) fn advice_after_refusal(&self) -> &'static str {
        match self.id.chars().next() {
            Some(SOURCE_PREFIX) => "",
            Some(RECORD_PREFIX) => {
                "; that is final for these sequences; use higher ones, or another producer"
            }
            _ => "; continue with the next Producer-Epoch, and Producer-Seq 0",
        }
    }
}

impl Effect {
    /// Returns the effect of a stored record. Ignores its reserved headers if its offset is below `own`.
    pub(crate) fn of(record: &Record, own: Offset) -> Self {
        let (offset, producer) = (record.offset(), record.producer());
        Self::parse(offset, own, record.value(), producer, record.headers())
    }

    /// Like [`Effect::of`], for a new record to be stored at `offset`.
    pub(crate) fn of_new(record: &NewRecord<'_>, offset: Offset, own: Offset) -> Self {
        let headers = record.headers.iter().map(|it| (&*it.name, &*it.value));
        Self::parse(offset, own, record.value, record.producer, headers)
    }

    fn parse<'a>(
        offset: Offset,
        own: Offset,
        value: &[u8],
        producer: Option<Producer<'_>>,
        headers: impl Iterator<Item = (&'a str, &'a [u8])>,
    ) -> Self {
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        let number = |value: &[u8]| text(value).parse().unwrap_or_default();
        let mut effect = Self {
            offset,
            producer: producer.map(|it| ProducerSeq::new(record_sender(it.id), it.sequence)),
            batch: producer.map(|it| (it.sequence, offset)),
            ..Self::default()
        };
        for (name, header) in headers {
            match (name, &mut effect.producer) {
                (MARK_HEADER, Some(_)) if header.len() <= MARK_BYTES_MAX => {
                    effect.mark = text(header);
                }
                _ if offset < own => {}
                (PRODUCER_ID, sender) => *sender = Some(ProducerSeq::new(text(header), 0)),
                (SOURCE, sender) => {
                    *sender = Some(ProducerSeq::new(source_sender(&text(header)), 0));
                }
                (PRODUCER_EPOCH, Some(sender)) => sender.epoch = number(header),
                (PRODUCER_SEQ, Some(sender)) => sender.seq = number(header),
                (STREAM_SEQ, _) => effect.stream_seq = Some(text(header)),
                (CLOSED_HEADER, _) => (effect.closes, effect.is_marker) = (true, value.is_empty()),
                _ => {}
            }
        }
        effect
    }

    /// Returns the headers for the first and for the last of a request's records.
    pub(crate) fn into_headers(mut self, records: usize) -> [Vec<Header>; 2] {
        let (mut first, mut last) = (Vec::new(), Vec::new());
        if records > 1 && !self.is_none() {
            self.offset = Offset(records as u64 - 1);
            first.extend(serde_json::to_vec(&self).map(|json| Header::new(ANNOUNCED, json)));
        }
        if let Some(ProducerSeq { id, epoch, seq }) = self.producer {
            last.push(Header::new(PRODUCER_ID, id));
            last.push(Header::new(PRODUCER_EPOCH, epoch.to_string()));
            last.push(Header::new(PRODUCER_SEQ, seq.to_string()));
        }
        last.extend(self.stream_seq.map(|seq| Header::new(STREAM_SEQ, seq)));
        last.extend(self.closes.then(|| Header::new(CLOSED_HEADER, "true")));
        [first, last]
    }

    /// Returns the approximate size of the effect in `state.json`.
    pub(crate) fn bytes(&self) -> u64 {
        let id = self.producer.iter().map(|it| &it.id);
        let texts = id.chain(&self.stream_seq).chain([&self.mark]);
        texts.map(|it| it.len() as u64).sum::<u64>() + 50
    }

    pub(crate) fn is_none(&self) -> bool {
        self.producer.is_none() && self.stream_seq.is_none() && !self.closes
    }

    /// Returns whether compaction may remove the record. Only records from sources and record producers can have both a
    /// key and an effect.
    pub(crate) fn may_be_compacted(&self) -> bool {
        (self.producer.as_ref()).is_some_and(ProducerSeq::numbers_records)
            && self.stream_seq.is_none()
            && !self.closes
    }

    pub(crate) fn is_of_record_producer(&self) -> bool {
        self.may_be_compacted() && self.batch.is_some()
    }

    /// Returns whether the effect has this `sender` and `sequence`.
    pub(crate) fn is_of(&self, sender: &str, sequence: u64) -> bool {
        (self.producer.as_ref()).is_some_and(|it| it.id == sender && it.seq == sequence)
    }
}
