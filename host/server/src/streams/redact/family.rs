//! Finds the copies of a record in a *family*: a stream, and its relatives through forks.

use std::sync::Arc;

use proglog::{Offset, Record};
use proglog_engine::numbers::Life;

use super::{Redactor, may_have_value};
use crate::{Error, ErrorKind, Outcome, ServerError, streams::Stream};

#[derive(Clone, Copy)]
pub(in crate::streams) struct Family<'a> {
    pub(super) server: &'a dyn Redactor,
    /// The first is the stream in which the record is redacted.
    pub(super) members: &'a [Arc<Stream>],
}

impl<'a> Family<'a> {
    pub(in crate::streams) fn new(server: &'a dyn Redactor, members: &'a [Arc<Stream>]) -> Self {
        Self { server, members }
    }

    /// Returns whether the redaction extends to `member`, whoever has asked for it. It does for descendants. On joined
    /// servers it also does for deleted relatives, because nobody can bring them back.
    pub(in crate::streams) fn is_dependent(&self, member: &Arc<Stream>) -> bool {
        member.is_deleted() && member.file.home().is_joined()
            || self
                .lineage(member)
                .any(|it| Arc::ptr_eq(&it, &self.members[0]))
    }

    /// Returns `member`'s copy of the record: `None` if they do not share it, `Some(None)` if the copy is gone.
    /// `record` is `None` if the original is damaged, or survives only in the summary.
    pub(super) fn copy_in(
        &self,
        member: &Arc<Stream>,

        offset: Offset,
        record: Option<&Record>,
    ) -> Outcome<Option<Option<Record>>> {
        let (stream, other) = (&self.members[0], self.server.record_at(member, offset)?);
        let is_copy = match record.zip(other.as_ref()) {
            Some((record, other)) => self.is_copy((stream, record), (member, other)),
            None => self.life_of(stream, offset) == self.life_of(member, offset),
        };
        Ok(is_copy.then_some(other))
    }

    /// Returns the life in which a message was first appended. It is the same for all copies of the message.
    pub(super) fn life_of(&self, stream: &Arc<Stream>, offset: Offset) -> Life {
        let line = self.lineage(stream);
        let parts = line.filter(|it| it.config.sub_offsets().contains(&offset));
        let lives = parts.filter_map(|it| it.config.fork.as_ref()?.sub_offset_lives);
        let life = stream.file.get().lives.cursor(offset.next()).life;
        lives.fold(
            life,
            |life, (own, source)| if life == own { source } else { life },
        )
    }

    /// Returns whether two streams have the same message at an offset. The messages may differ after a truncation.
    fn is_copy(&self, a: (&Arc<Stream>, &Record), b: (&Arc<Stream>, &Record)) -> bool {
        // A fork with a sub-offset has appended the inherited part as new records, so compare values, not frames.
        let is_part_of = |(stream, part): (&Arc<Stream>, &Record), whole: &Record| {
            let offset = part.offset();
            // Find the stream that appended the record: the first one that did not inherit this offset.
            let mut line = self.lineage(stream);
            let origin = line.find(|it| it.config.sub_offsets().start <= offset);
            origin.is_some_and(|it| it.config.sub_offsets().contains(&offset))
                && stream.file.get().own_start.is_none_or(|cut| offset < cut)
                && !part.value().is_empty()
                && whole.value().starts_with(part.value())
        };
        a.1.frame() == b.1.frame() || is_part_of(a, b.1) || is_part_of(b, a.1)
    }

    fn lineage(&self, stream: &Arc<Stream>) -> impl Iterator<Item = Arc<Stream>> {
        stream.lineage(|name| self.server.relative(name))
    }

    /// Returns the error for a record that is missing in the stream. The error names the forks that still have a
    /// record at that offset.
    pub(super) fn missing(&self, offset: Offset, visible: impl Fn(&str) -> bool) -> ServerError {
        let stream = &self.members[0];
        let has_it = |fork: &&Arc<Stream>| {
            offset < fork.config.own_start()
                && !fork.is_leaving()
                && visible(&fork.config.name)
                && self.lineage(fork).any(|it| Arc::ptr_eq(&it, stream))
                && (matches!(self.server.record_at(fork, offset), Ok(Some(_)))
                    || matches!(may_have_value(fork, offset), Ok(true)))
        };
        let forks: Vec<_> = self.members[1..]
            .iter()
            .filter(has_it)
            .map(|it| &*it.config.name)
            .collect();
        let message = format!(
            "the stream no longer has record {offset}, but forks of it do; redact it in {}",
            forks.join(", ")
        );
        let read = match stream.is_erased() {
            true => Err(Error::new(
                ErrorKind::Gap,
                "the stream was deleted, and its records are erased",
            )
            .into()),
            false => stream.log().inspect(|engine, _| Ok(engine.read(offset)?)),
        };
        match read {
            Err(ServerError::Log(error)) if !forks.is_empty() => {
                Error::new(error.kind(), message).into()
            }
            Err(error) => error,
            // The record was appended just now.
            Ok(_) => ServerError::Busy,
        }
    }
}
