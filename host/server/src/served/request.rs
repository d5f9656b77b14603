//! The requests that a commit carries out, and their answer.

use std::ops::Range;

use proglog::{AppendOptions, Header, NewRecord, Offset};

use super::{Commit, Cursor};
use crate::{Outcome, posted::PostedRecord, state::Effect};

/// The approximate size of a record without its value, key and headers.
const RECORD_BYTES: u64 = 40;

/// A request that waits in a queue for its commit.
pub(crate) trait Request: Send + Sync + 'static {
    /// Returns the approximate size of the records, or `None` if they cannot go through the journal.
    fn journal_bytes(&self) -> Option<u64>;
    /// Makes the request's appends. Runs again if it is passed on by the journal, or loses a race.
    fn run(&self, commit: &mut Commit<'_>) -> Outcome<Appended>;
}

/// Records to append, all or none.
pub(crate) struct Append<'a> {
    pub(crate) records: &'a [NewRecord<'a>],
    pub(crate) options: AppendOptions,
    /// If set, the append fails unless the stream currently ends at one of these cursors.
    pub(crate) expected_ends: Option<&'a [Cursor]>,
}

impl Append<'_> {
    /// Returns the approximate size of the records in the log.
    pub(crate) fn bytes(&self) -> u64 {
        self.records.iter().map(record_bytes).sum()
    }
}

fn record_bytes(record: &NewRecord<'_>) -> u64 {
    let headers = record
        .headers
        .iter()
        .map(|it| it.name.len() + it.value.len());
    (record.value.len() + record.key.len() + headers.sum::<usize>()) as u64 + RECORD_BYTES
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Appended {
    pub(crate) first: Offset,
    /// The cursor after the request's last message. For a retry of a `Producer-Id`, the end of the stream.
    pub(crate) next: Cursor,
    /// How many records were appended. 0 for a retry.
    pub(crate) records: u64,
    pub(crate) is_closed: bool,
    /// The last sequence of the request's sender.
    pub(crate) producer_seq: Option<u64>,
}

impl Appended {
    pub(crate) fn at(offsets: Range<Offset>) -> Self {
        Self {
            first: offsets.start,
            next: offsets.end.into(),
            ..Self::default()
        }
    }
}

/// Whole records. Without any, the request makes all earlier records durable.
#[derive(Default)]
pub(crate) struct Posted {
    pub(crate) records: Vec<PostedRecord>,
    pub(crate) options: AppendOptions,
}

impl Request for Posted {
    fn journal_bytes(&self) -> Option<u64> {
        let bytes = self
            .records
            .iter()
            .map(|it| record_bytes(&it.as_new_record()));
        (!self.options.copied && !self.records.is_empty()).then(|| bytes.sum())
    }

    fn run(&self, commit: &mut Commit<'_>) -> Outcome<Appended> {
        if self.records.is_empty() {
            commit.confirm()?;
            let next = commit.engine()?.next_offset()?;
            return Ok(Appended::at(next..next));
        }
        commit.append(&Append {
            records: &Vec::from_iter(self.records.iter().map(PostedRecord::as_new_record)),
            options: self.options,
            expected_ends: None,
        })
    }
}

/// The messages of a stream, as parts of the body that has brought them.
#[derive(Clone, Default)]
pub(crate) struct Messages {
    body: Vec<u8>,
    parts: Vec<Range<usize>>,
    /// The headers of the first and of the last record.
    headers: [Vec<Header>; 2],
    pub(crate) options: AppendOptions,
    pub(crate) expected_ends: Option<Vec<Cursor>>,
}

impl Messages {
    pub(crate) fn new(body: Vec<u8>, parts: Vec<Range<usize>>) -> Self {
        Self {
            body,
            parts,
            ..Self::default()
        }
    }

    pub(crate) fn push(&mut self, message: &[u8]) {
        self.parts
            .push(self.body.len()..self.body.len() + message.len());
        self.body.extend_from_slice(message);
    }

    /// Gives the request an effect. One that only closes the stream gets an empty record for that.
    pub(crate) fn with_effect(mut self, effect: Effect) -> Self {
        if self.parts.is_empty() && effect.closes {
            self.push(&[]);
        }
        self.headers = effect.into_headers(self.parts.len());
        self
    }

    pub(crate) fn count(&self) -> usize {
        self.parts.len()
    }

    /// Returns the approximate size of the records in the log.
    pub(crate) fn bytes(&self) -> u64 {
        self.records().map(|it| record_bytes(&it)).sum()
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = NewRecord<'_>> {
        self.parts.iter().enumerate().map(|(at, part)| {
            NewRecord::new(&self.body[part.clone()]).headers(match at {
                _ if at + 1 == self.parts.len() => &self.headers[1],
                0 => &self.headers[0],
                _ => &[],
            })
        })
    }
}

impl Request for Messages {
    fn journal_bytes(&self) -> Option<u64> {
        Some(self.bytes())
    }

    fn run(&self, commit: &mut Commit<'_>) -> Outcome<Appended> {
        commit.append(&Append {
            records: &Vec::from_iter(self.records()),
            options: self.options,
            expected_ends: self.expected_ends.as_deref(),
        })
    }
}
