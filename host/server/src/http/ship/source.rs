//! Identifies the records of a source in the log that receives them.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use proglog::{GapCause, Offset, Producer, ProducerLast};

use super::fields;
use crate::{
    Engine, ErrorKind, Outcome, ServerError,
    access::LogName,
    http::{book::parse_producer_id, call::Call},
    log::Commit,
    metadata::state::{Effect, record_sender, source_sender},
};

/// A log that ships its records.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Source {
    /// In the log at `/`, a source is the producer with this id.
    Producer(Vec<u8>),
    /// In a stream, a source is identified by this value of the header `:source`.
    Named(String),
}

/// The last record that a sender saw acknowledged. Its `source` may be one of the sender's earlier ids.
pub(super) struct Receipt {
    source: Source,
    last: ProducerLast,
}

impl Source {
    /// Parses the base64 `id`, and puts it into the caller's namespace.
    pub(super) fn new(call: &Call, id: &str) -> Outcome<Self> {
        let id = parse_producer_id(id)?;
        if !(1..=Producer::ID_BYTES_MAX).contains(&id.len()) {
            return Err(ServerError::invalid(format!(
                "the producer id has {} bytes; give 1 to {}",
                id.len(),
                Producer::ID_BYTES_MAX
            )));
        }
        // Scope the id to its owner. Readers can see ids, and could otherwise advance another user's sequence.
        let owner = call.owner();
        Ok(match call.log_name() {
            LogName::Root => Self::Producer(owner.producer_id(id)?),
            LogName::Stream(_) => {
                Self::Named(owner.producer_name(&BASE64_URL_SAFE_NO_PAD.encode(id))?)
            }
        })
    }

    /// Returns the value of the header `:source` in a stream.
    pub(super) fn name(&self) -> Option<&str> {
        match self {
            Self::Producer(_) => None,
            Self::Named(name) => Some(name),
        }
    }

    /// Returns the source's id in the log's state.
    fn sender(&self) -> String {
        match self {
            Self::Producer(id) => record_sender(id),
            Self::Named(name) => source_sender(name),
        }
    }

    /// Returns the source's last record. Fails if the log has lost the record that `after` names.
    pub(super) fn last_after(
        &self,
        after: Option<&Receipt>,
        commit: &mut Commit<'_>,
    ) -> Outcome<Option<ProducerLast>> {
        let last = self.last(commit)?;
        let Some(after) = after.filter(|it| it.source != *self || !it.is_within(last)) else {
            return Ok(last);
        };
        if !after.is_within(after.source.last(commit)?) && !after.is_in(commit.engine()?)? {
            let message = format!(
                "the log no longer has the record with the sequence {}: it was cut, restored from a backup or created \
                 again; ask for the last sequence, and send the later records again",
                after.last.sequence
            );
            return Err(ServerError::protocol(409, "producer_gap", message));
        }
        Ok(match after.source == *self {
            true => Some(after.last),
            false => last,
        })
    }

    fn last(&self, commit: &mut Commit<'_>) -> Outcome<Option<ProducerLast>> {
        match (commit.last_of(&self.sender())?, self) {
            // NATS may remember a producer that the log's state has forgotten.
            (None, Self::Producer(id)) => Ok(commit.engine()?.producer_last(id)?),
            (last, _) => Ok(last),
        }
    }
}

impl Receipt {
    pub(super) fn parse(call: &Call, text: &str) -> Outcome<Self> {
        let (id, sequence, offset): (String, _, _) = fields(text, "after=ID.SEQUENCE.OFFSET")?;
        Ok(Self {
            source: Source::new(call, &id)?,
            last: ProducerLast::new(sequence, Offset(offset)),
        })
    }

    fn is_within(&self, last: Option<ProducerLast>) -> bool {
        last.is_some_and(|it| it.sequence >= self.last.sequence)
    }

    /// Returns whether the log has the acknowledged record. Reads the record itself, because the log's state may have
    /// forgotten the source. For the log at `/`, also returns `true` if the record was removed on purpose.
    fn is_in(&self, engine: &dyn Engine) -> Outcome<bool> {
        let (sequence, offset) = (self.last.sequence, self.last.offset);
        let read = engine.read(offset);
        let is_deliberate = |cause| matches!(cause, GapCause::Redacted | GapCause::Compacted);
        Ok(match (&self.source, read) {
            (source, Ok(record)) => {
                Effect::of(&record, Offset(0)).is_of(&source.sender(), sequence)
            }
            (source, Err(error)) => match (source, error.kind()) {
                (Source::Producer(_), ErrorKind::OffsetOutOfRange) => {
                    offset < engine.lowest_offset()?
                }
                (Source::Producer(_), ErrorKind::Gap) => {
                    (engine.locate(offset)?.gap).is_some_and(|it| is_deliberate(it.cause))
                }
                (_, ErrorKind::OffsetOutOfRange | ErrorKind::Gap | ErrorKind::Corrupt) => false,
                _ => return Err(error.into()),
            },
        })
    }
}
