//! What a stream remembers of its appends: its end, whether it is closed, and how far each producer got.
//!
//! All of it stands in reserved headers of the stream's own records, so it is as durable as they are and can always be
//! read again. A request's headers are on its last record. `state.json` holds what was remembered at some offset, so
//! that not all records have to be read, and some of them can be removed.

use std::collections::HashMap;

use proglog::{AppendOptions, Header, NewRecord, Offset, Record};
use serde::{Deserialize, Serialize};

use super::{Refusal, config::media_type};
use crate::{Engine, ErrorKind, Home, Result, access::sha256, posted::PostedRecord};

/// Begins the names of the reserved headers. Clients cannot send such names.
const RESERVED: char = ':';
const PRODUCER_ID: &str = ":producer";
const PRODUCER_EPOCH: &str = ":epoch";
const PRODUCER_SEQ: &str = ":seq";
const STREAM_SEQ: &str = ":stream-seq";
const STREAM_CLOSED: &str = ":closed";
pub(super) const HEADERS: [&str; 5] = [
    PRODUCER_ID,
    PRODUCER_EPOCH,
    PRODUCER_SEQ,
    STREAM_SEQ,
    STREAM_CLOSED,
];

const FILE: &str = "state.json";
/// Files of a stream beside its records and `stream.json`. Without them, a copy only knows less of the past.
pub(crate) const FILES: [&str; 2] = [FILE, super::readers::FILE];
const VERSION: u32 = 1;
/// How many producers a stream remembers at least. Those that appended longest ago are forgotten.
const PRODUCERS_MAX: usize = 100_000;

/// A producer's number for a request. Each epoch begins with sequence 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProducerSeq {
    pub(crate) id: String,
    pub(crate) epoch: u64,
    pub(crate) seq: u64,
}

/// A request to append messages, to close the stream, or both.
#[derive(Debug, Default)]
pub(crate) struct Append {
    /// Empty if the stream is only closed.
    pub(crate) messages: Vec<PostedRecord>,
    pub(crate) content_type: Option<String>,
    pub(crate) producer: Option<ProducerSeq>,
    /// Orders the requests of several writers: each must be higher than the last one, compared as text.
    pub(crate) stream_seq: Option<String>,
    pub(crate) closes: bool,
    pub(crate) options: AppendOptions,
}

#[derive(Clone, Debug)]
pub(crate) struct Appended {
    /// Whether the request was carried out now, not before.
    pub(crate) is_new: bool,
    /// The offset of the first message, if the request was carried out now.
    pub(crate) first: Offset,
    pub(crate) next: Offset,
    pub(crate) is_closed: bool,
    /// The producer's last sequence.
    pub(crate) seq: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct State {
    /// The offset after the last message.
    pub(crate) next: Offset,
    memory: Memory,
    /// The engine's generation when this was read.
    generation: u64,
}

/// What cannot be derived from the log's offsets.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Memory {
    closed: Option<Closed>,
    producers: HashMap<String, Progress>,
    stream_seq: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Closed {
    by: Option<ProducerSeq>,
    /// The offset after the last message. A record that only closes the stream is none.
    next: Offset,
}

/// How far a producer got.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Progress {
    epoch: u64,
    seq: u64,
    offset: Offset,
}

/// The content of `state.json`.
#[derive(Serialize, Deserialize)]
struct Checkpoint<M> {
    version: u32,
    /// The memory includes all records before this offset.
    end: Offset,
    /// The hash of the last of these records. It tells whether the log still has the same records.
    last: Option<String>,
    memory: M,
}

impl State {
    /// Reads the state from the records, beginning where `state.json` ends. A fork keeps nothing of what its source
    /// remembers, so it reads only its own records, which begin at `own`.
    pub(crate) fn read(engine: &dyn Engine, own: Offset, home: &Home) -> Result<Self> {
        if let Some(checked) = engine.check() {
            checked?;
        }
        let generation = engine.generation();
        let next = engine.next_offset()?;
        // Without the file, or with an invalid one, the records are enough.
        let checkpoint: Option<Checkpoint<Memory>> = match home.read_json(FILE) {
            Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
            read => read.ok().flatten(),
        };
        let checkpoint = checkpoint.filter(|it| it.version == VERSION && it.end <= next);
        let (memory, from) = match checkpoint {
            Some(it) if is_same(&it.last, &last_before(engine, it.end)?) => (it.memory, it.end),
            _ => (Memory::default(), own),
        };
        let mut state = Self {
            next,
            memory,
            generation,
        };
        state.read_from(engine, from)?;
        if let Some(closed) = &state.memory.closed {
            state.next = closed.next;
        }
        Ok(state)
    }

    fn read_from(&mut self, engine: &dyn Engine, from: Offset) -> Result<()> {
        // A fork may have been cut below the offset at which its own records begin.
        let from = from.max(engine.lowest_offset()?).min(engine.next_offset()?);
        for record in engine.scan(from) {
            let record = record?;
            let has_value = !record.value().is_empty();
            self.note(record.headers(), has_value, record.offset());
        }
        Ok(())
    }

    /// Forgets what stood in records that were removed from the end of the log. What is left of them is read again, but
    /// producers whose last record was removed from its beginning are still known.
    pub(crate) fn cut(&mut self, engine: &dyn Engine, own: Offset) -> Result<()> {
        self.next = engine.next_offset()?;
        let producers = &mut self.memory.producers;
        producers.retain(|_, it| it.offset < self.next);
        self.memory.closed = None;
        self.memory.stream_seq = None;
        self.read_from(engine, own)
    }

    /// Writes `state.json` durably. Call this before records are removed.
    pub(crate) fn keep(&mut self, engine: &dyn Engine, home: &Home) -> Result<()> {
        let producers = &mut self.memory.producers;
        if producers.len() > PRODUCERS_MAX {
            let mut offsets: Vec<_> = producers.values().map(|it| it.offset).collect();
            let (_, &mut oldest, _) = offsets.select_nth_unstable(producers.len() - PRODUCERS_MAX);
            producers.retain(|_, it| it.offset >= oldest);
        }
        let end = engine.next_offset()?;
        let checkpoint = Checkpoint {
            version: VERSION,
            end,
            last: last_before(engine, end)?,
            memory: &self.memory,
        };
        home.write_json(FILE, &checkpoint)
    }

    /// Returns whether the log was opened again since, so that some records may be missing.
    pub(crate) fn is_outdated(&self, engine: &dyn Engine) -> bool {
        self.generation != engine.generation()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.memory.closed.is_some()
    }

    /// Remembers what the reserved headers of a record say.
    fn note<'a>(
        &mut self,
        headers: impl Iterator<Item = (&'a str, &'a [u8])>,
        has_value: bool,
        offset: Offset,
    ) {
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        let number = |value: &[u8]| text(value).parse().unwrap_or_default();
        let mut producer: Option<ProducerSeq> = None;
        let mut is_closed = false;
        for (name, value) in headers {
            match (name, &mut producer) {
                (PRODUCER_ID, _) => {
                    producer = Some(ProducerSeq {
                        id: text(value),
                        epoch: 0,
                        seq: 0,
                    });
                }
                (PRODUCER_EPOCH, Some(producer)) => producer.epoch = number(value),
                (PRODUCER_SEQ, Some(producer)) => producer.seq = number(value),
                (STREAM_SEQ, _) => self.memory.stream_seq = Some(text(value)),
                (STREAM_CLOSED, _) => is_closed = true,
                _ => {}
            }
        }
        self.remember(producer.as_ref(), offset);
        if is_closed {
            let next = if has_value { offset.next() } else { offset };
            let by = producer;
            self.memory.closed = Some(Closed { by, next });
        }
    }

    fn remember(&mut self, producer: Option<&ProducerSeq>, offset: Offset) {
        if let Some(ProducerSeq { id, epoch, seq }) = producer {
            let (epoch, seq) = (*epoch, *seq);
            let progress = Progress { epoch, seq, offset };
            self.memory.producers.insert(id.clone(), progress);
        }
    }

    /// Appends the messages of a request that has passed [`State::check`].
    pub(crate) fn append(
        &mut self,
        engine: &dyn Engine,
        request: &Append,
        options: AppendOptions,
    ) -> Result<Appended, Refusal> {
        let mut headers = headers(request);
        let mut records: Vec<_> = request
            .messages
            .iter()
            .map(PostedRecord::as_new_record)
            .collect();
        let is_marker = records.is_empty();
        if is_marker {
            records.push(NewRecord::new(""));
        }
        if !headers.is_empty()
            && let Some(last) = records.pop()
        {
            let own = request.messages.last().map(|last| last.headers.clone());
            headers.extend(own.unwrap_or_default());
            records.push(last.headers(&headers));
        }
        let offsets = engine.append_batch_with(&records, options)?;
        let next = if is_marker {
            offsets.start
        } else {
            offsets.end
        };
        // The log has records of its own producers once, so these may be older ones.
        self.next = self.next.max(next);
        self.remember(request.producer.as_ref(), offsets.start);
        if options.copied {
            // A copy remembers what its source did.
            for (message, offset) in request.messages.iter().zip(offsets.start.0..) {
                let headers = message.headers.iter();
                let headers = headers.map(|it| (it.name.as_str(), &*it.value));
                self.note(headers, !message.value.is_empty(), Offset(offset));
            }
            if let Some(closed) = &self.memory.closed {
                self.next = closed.next;
            }
        }
        if request.stream_seq.is_some() {
            self.memory.stream_seq.clone_from(&request.stream_seq);
        }
        if request.closes {
            let (by, next) = (request.producer.clone(), self.next);
            self.memory.closed = Some(Closed { by, next });
        }
        let seq = request.producer.as_ref().map(|producer| producer.seq);
        Ok(Appended {
            first: offsets.start,
            next,
            ..self.answer(true, seq)
        })
    }

    fn answer(&self, is_new: bool, seq: Option<u64>) -> Appended {
        Appended {
            is_new,
            first: self.next,
            next: self.next,
            is_closed: self.is_closed(),
            seq,
        }
    }

    /// Returns the answer if the request was carried out before, and `None` if it has to be carried out now.
    pub(crate) fn check(
        &self,
        request: &Append,
        content_type: &str,
    ) -> Result<Option<Appended>, Refusal> {
        let producer = request.producer.as_ref();
        if let Some(closed) = &self.memory.closed {
            let is_only_close = request.messages.is_empty() && producer.is_none();
            let is_the_same = producer.is_some() && closed.by.as_ref() == producer;
            return if is_only_close || is_the_same {
                Ok(Some(
                    self.answer(false, producer.map(|producer| producer.seq)),
                ))
            } else {
                Err(Refusal::Closed { next: self.next })
            };
        }
        if let Some(given) = &request.content_type
            && media_type(given) != media_type(content_type)
        {
            return Err(Refusal::ContentType(content_type.to_owned()));
        }
        if let Some(ProducerSeq { id, epoch, seq }) = producer {
            let expected = match self.memory.producers.get(id) {
                None => 0,
                Some(last) if *epoch < last.epoch => {
                    return Err(Refusal::OldEpoch { epoch: last.epoch });
                }
                Some(last) if *epoch > last.epoch && *seq != 0 => {
                    return Err(Refusal::Invalid(
                        "a new Producer-Epoch begins with Producer-Seq 0".to_owned(),
                    ));
                }
                Some(last) if *epoch > last.epoch => 0,
                Some(last) if *seq <= last.seq => {
                    return Ok(Some(self.answer(false, Some(last.seq))));
                }
                Some(last) => last.seq + 1,
            };
            if *seq != expected {
                let received = *seq;
                return Err(Refusal::ProducerGap { expected, received });
            }
        }
        match (&request.stream_seq, &self.memory.stream_seq) {
            (Some(seq), Some(last)) if seq <= last => Err(Refusal::StreamSeq),
            _ => Ok(None),
        }
    }
}

/// Returns the hash of the record before an offset, or `None` if it was removed.
fn last_before(engine: &dyn Engine, end: Offset) -> Result<Option<String>> {
    let Some(last) = end.0.checked_sub(1) else {
        return Ok(None);
    };
    match engine.read(Offset(last)) {
        Ok(record) => Ok(Some(sha256(record.frame()))),
        Err(error) if matches!(error.kind(), ErrorKind::Gap | ErrorKind::OffsetOutOfRange) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns whether the log still has the record that it had. A removed one counts as the same.
fn is_same(then: &Option<String>, now: &Option<String>) -> bool {
    now.is_none() || then == now
}

/// Returns the reserved headers of a request's last record.
fn headers(request: &Append) -> Vec<Header> {
    let mut headers = Vec::new();
    if let Some(ProducerSeq { id, epoch, seq }) = &request.producer {
        headers.push(Header::new(PRODUCER_ID, id.as_str()));
        headers.push(Header::new(PRODUCER_EPOCH, epoch.to_string()));
        headers.push(Header::new(PRODUCER_SEQ, seq.to_string()));
    }
    if let Some(seq) = &request.stream_seq {
        headers.push(Header::new(STREAM_SEQ, seq.as_str()));
    }
    if request.closes {
        headers.push(Header::new(STREAM_CLOSED, "true"));
    }
    headers
}

/// Returns whether only the server itself may use a header of this name.
pub(crate) fn is_reserved(header: &str) -> bool {
    header.starts_with(RESERVED)
}

/// Returns whether a record only closes the stream, and is no message.
pub(crate) fn is_marker(record: &Record) -> bool {
    record.value().is_empty() && record.headers().any(|(name, _)| name == STREAM_CLOSED)
}
