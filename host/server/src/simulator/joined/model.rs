//! The requests of a run, and the outcome of each if nothing else happens meanwhile.

use std::{collections::BTreeMap, fmt};

use serde_json::json;

use crate::simulator::client::{Answer, Call};

pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];
pub(super) const TTL_SECONDS: u64 = 3600;
pub(super) const NEXT_OFFSET: &str = "stream-next-offset";
/// The value of the record that closes a stream.
pub(super) const CLOSING: u32 = 0;
/// The answers for a stream that does not exist. A deleted stream gets 410 while it has forks.
const MISSING: &[u16] = &[404, 410];

/// Identifies a change. Unlike a request's number, it differs if the change is lost and made again.
pub(super) type Stamp = usize;
/// The streams that exist, by name.
pub(super) type Streams = BTreeMap<&'static str, Stream>;

#[derive(Clone, Default)]
pub(super) struct Stream {
    /// The creations of the stream's ancestors, followed by its own.
    pub(super) lineage: Vec<Stamp>,
    pub(super) slots: Vec<Slot>,
    pub(super) expires: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Slot {
    pub(super) stamp: Stamp,
    /// The number of the request that appended the record, or [`CLOSING`]. `None` once it is redacted.
    pub(super) value: Option<u32>,
    closes: bool,
    has_producer: bool,
}

/// A cursor from an earlier answer.
#[derive(Clone)]
pub(super) struct Bookmark {
    pub(super) text: String,
    pub(super) offset: usize,
    /// The record before the cursor.
    pub(super) last: Option<Stamp>,
}

impl Stream {
    pub(super) fn id(&self) -> Stamp {
        *self.lineage.last().unwrap()
    }

    pub(super) fn values(&self) -> Vec<Option<u32>> {
        self.slots.iter().map(|it| it.value).collect()
    }

    /// Returns the offset after the last message.
    pub(super) fn end(&self) -> usize {
        self.slots.len() - usize::from(self.is_closed())
    }

    pub(super) fn stamp_before(&self, offset: usize) -> Option<Stamp> {
        Some(self.slots.get(offset.checked_sub(1)?)?.stamp)
    }

    /// Returns the next sequence number of the stream's only producer.
    pub(super) fn next_seq(&self) -> usize {
        self.slots.iter().filter(|it| it.has_producer).count()
    }

    fn is_closed(&self) -> bool {
        self.slots.last().is_some_and(|it| it.closes)
    }

    /// Returns whether the stream still has the records that a cursor's reader has seen.
    fn has(&self, cursor: &Bookmark) -> bool {
        self.stamp_before(cursor.offset) == cursor.last
    }

    fn with(mut self, stamp: Stamp, value: u32, has_producer: bool) -> Self {
        self.slots.push(Slot {
            stamp,
            value: Some(value),
            closes: value == CLOSING,
            has_producer,
        });
        self
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", json!(self.values()))
    }
}

#[derive(Clone)]
pub(super) struct Request {
    /// Also the value of the request's message, even in a producer's retry.
    pub(super) number: u32,
    pub(super) name: &'static str,
    pub(super) action: Action,
}

#[derive(Clone)]
pub(super) enum Action {
    Create {
        expires: bool,
    },
    Fork {
        source: &'static str,
        at: Option<Bookmark>,
    },
    Append {
        seq: Option<usize>,
        if_match: Option<Bookmark>,
    },
    Close,
    Read(Option<Bookmark>),
    Delete,
    /// Keeps this many records.
    Cut(usize),
    Redact(usize),
}

#[derive(Clone)]
pub(super) struct Outcome {
    statuses: &'static [u16],
    /// The stream afterwards.
    pub(super) stream: Option<Stream>,
    pub(super) is_change: bool,
}

impl Request {
    pub(super) fn call(&self) -> Call {
        let to = |method, route, query: String| {
            Call::new(method, format!("/v1/{route}/{}{query}", self.name))
        };
        let send = |method| {
            to(method, "stream", String::new()).header("content-type", Some("application/json"))
        };
        let text = |cursor: &Option<Bookmark>| cursor.as_ref().map(|it| it.text.clone());
        match &self.action {
            Action::Create { expires } => (send("PUT").body(self.number.to_string()))
                .header("stream-ttl", expires.then_some(TTL_SECONDS)),
            Action::Fork { source, at } => send("PUT")
                .header("stream-forked-from", Some(format!("/v1/stream/{source}")))
                .header("stream-fork-offset", text(at)),
            Action::Append { seq, if_match } => (send("POST").body(self.number.to_string()))
                .header("producer-id", seq.map(|_| "p"))
                .header("producer-epoch", seq.map(|_| 0))
                .header("producer-seq", *seq)
                .header("if-match", text(if_match)),
            Action::Close => send("POST").header("stream-closed", Some(true)),
            Action::Read(from) => {
                let offset = text(from).unwrap_or("-1".to_owned());
                to("GET", "stream", format!("?offset={offset}"))
            }
            Action::Delete => to("DELETE", "stream", String::new()),
            Action::Cut(end) => to(
                "DELETE",
                "records",
                format!("?after={}&keep_state=false", end - 1),
            ),
            Action::Redact(offset) => to(
                "DELETE",
                "records",
                format!("?offset={offset}&keep_state=false"),
            ),
        }
    }

    /// Returns the outcome for the request's `own` stream. A fork finds its source in `streams`. A redaction counts as
    /// no change here, because it takes several commits, and any server may finish it.
    pub(super) fn outcome(&self, own: Option<&Stream>, streams: &Streams, stamp: Stamp) -> Outcome {
        let answer = |statuses| Outcome {
            statuses,
            stream: own.cloned(),
            is_change: false,
        };
        let change = |statuses, stream| Outcome {
            statuses,
            stream,
            is_change: true,
        };
        let create = |mut stream: Stream| {
            stream.lineage.push(stamp);
            change(&[201], Some(stream))
        };
        match (&self.action, own) {
            (Action::Create { .. } | Action::Fork { .. }, Some(_)) => answer(&[200, 409]),
            (&Action::Create { expires }, None) => {
                let stream = Stream {
                    expires,
                    ..Stream::default()
                };
                create(stream.with(stamp, self.number, false))
            }
            (Action::Fork { source, at }, None) => match streams.get(source).cloned() {
                None => answer(&[404, 409]),
                Some(source) if at.as_ref().is_some_and(|it| !source.has(it)) => answer(&[400]),
                Some(mut fork) => {
                    (fork.slots).truncate(at.as_ref().map_or(fork.end(), |it| it.offset));
                    fork.slots.iter_mut().for_each(|it| it.has_producer = false);
                    create(fork)
                }
            },
            (_, None) => answer(MISSING),
            (Action::Append { seq, if_match }, Some(own)) => {
                let is_end = |it: &Bookmark| own.has(it) && it.offset == own.end();
                let appended = || Some(own.clone().with(stamp, self.number, seq.is_some()));
                match *seq {
                    Some(seq) if seq < own.next_seq() && own.is_closed() => answer(&[204, 409]),
                    _ if own.is_closed() => answer(&[409]),
                    Some(seq) if seq < own.next_seq() => answer(&[204]),
                    Some(seq) if seq > own.next_seq() => answer(&[409]),
                    _ if !if_match.as_ref().is_none_or(is_end) => answer(&[412]),
                    Some(_) => change(&[200], appended()),
                    None => change(&[204], appended()),
                }
            }
            (Action::Close, Some(own)) if own.is_closed() => answer(&[204]),
            (Action::Close, Some(own)) => {
                change(&[204], Some(own.clone().with(stamp, CLOSING, false)))
            }
            (Action::Read(Some(from)), Some(own)) if !own.has(from) => answer(&[409]),
            (Action::Read(_), _) => answer(&[200]),
            (Action::Delete, _) => change(&[204], None),
            (&Action::Cut(end), Some(own)) if end >= own.end() => answer(&[200]),
            (&Action::Cut(end), Some(own)) => {
                let mut cut = own.clone();
                cut.slots.truncate(end);
                change(&[200], Some(cut))
            }
            (&Action::Redact(offset), Some(own)) => match own.slots.get(offset) {
                None => answer(&[404]),
                Some(Slot { value: None, .. }) => answer(&[200, 410]),
                Some(_) => answer(&[200]),
            },
        }
    }

    pub(super) fn is_answered_by(&self, answer: &Answer, outcome: &Outcome) -> bool {
        let describes = |stream: &Stream| {
            let has_messages = |from: usize| {
                let messages = stream.slots[from..stream.end()].iter();
                answer.json() == json!(Vec::from_iter(messages.filter_map(|it| it.value)))
            };
            answer.number(NEXT_OFFSET) == Some(stream.end())
                && answer.header("stream-closed").is_some() == stream.is_closed()
                && match &self.action {
                    Action::Read(from) => has_messages(from.as_ref().map_or(0, |it| it.offset)),
                    _ => true,
                }
        };
        let is_removal = matches!(
            self.action,
            Action::Delete | Action::Cut(_) | Action::Redact(_)
        );
        outcome.statuses.contains(&answer.status)
            && (is_removal
                || !answer.is_success()
                || outcome.stream.as_ref().is_some_and(describes))
    }
}
