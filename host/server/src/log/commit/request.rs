//! The requests that a commit carries out.

use std::{ops::Range, sync::Arc};

use proglog::{AppendOptions, Header, NewRecord};

use super::{Append, Appended, Commit, Request, Verdict, append::record_bytes};
use crate::{Outcome, ServerError, log::Cursor, metadata::state::Effect, posted::PostedRecord};

/// A request with the backend's verdict on it.
pub(crate) struct Judged(pub(crate) Arc<dyn Request>, pub(crate) Verdict);

impl Request for Judged {
    /// A refused request bypasses the journal, because storing the refusal needs the engine.
    fn journal_bytes(&self) -> Option<u64> {
        let is_refused = matches!(self.1.objection, Some(ServerError::Refused { .. }));
        self.0.journal_bytes().filter(|_| !is_refused)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Outcome<Appended> {
        commit.verdict = Some(Box::new(self.1.clone()));
        let answer = self.0.run(commit);
        commit.verdict = None;
        answer
    }
}

/// A request to append whole records. If `records` is empty, it only makes all earlier records durable.
#[derive(Default)]
pub(crate) struct Posted {
    pub(crate) records: Vec<PostedRecord>,
    pub(crate) expected_ends: Option<Vec<Cursor>>,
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
            if let Some(expected) = self.options.expected_next_offset.filter(|&it| it != next) {
                let conflict = proglog::Error::Conflict {
                    expected,
                    next_offset: next,
                };
                return Err(ServerError::Log(conflict.into()));
            }
            return Ok(Appended::at(next..next));
        }
        commit.append(&Append {
            records: &Vec::from_iter(self.records.iter().map(PostedRecord::as_new_record)),
            options: self.options,
            expected_ends: self.expected_ends.as_deref(),
        })
    }
}

/// The messages of a stream, stored as ranges of the request body.
#[derive(Clone, Default)]
pub(crate) struct Messages {
    body: Vec<u8>,
    parts: Vec<Range<usize>>,
    /// The headers that carry the request's effect, for the first and the last record. Either list may be empty.
    headers: [Vec<Header>; 2],
    /// The author header to add to each record. Set it before calling [`Messages::with_effect`].
    pub(crate) author: Option<Header>,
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

    /// Attaches an effect to the request. A close-only request gets an empty record to carry it.
    pub(crate) fn with_effect(mut self, effect: Effect) -> Self {
        if self.parts.is_empty() && effect.closes {
            self.push(&[]);
        }
        self.headers = effect.into_headers(self.parts.len());
        if let Some(author) = &self.author {
            let with_effect = self.headers.iter_mut().filter(|it| !it.is_empty());
            with_effect.for_each(|it| it.push(author.clone()));
        }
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
                _ if at + 1 == self.parts.len() && !self.headers[1].is_empty() => &self.headers[1],
                0 if !self.headers[0].is_empty() => &self.headers[0],
                _ => self.author.as_slice(),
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
