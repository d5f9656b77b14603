//! Removes one record from a stream, and from the streams that share it through a fork.

use std::sync::Arc;

use proglog::Offset;

use super::{Config, Refusal, Stream, Streams};
use crate::{Copies, Error, ErrorKind, lock};

impl Streams {
    /// Removes one record for good, also from the forks that have it and from deleted streams. The stream that this one
    /// was forked from, and its other forks, keep their copies.
    pub(crate) fn redact(&self, stream: &Arc<Stream>, offset: Offset) -> Result<Copies, Refusal> {
        // No fork may begin meanwhile.
        let _changing = self.changing();
        let family = self.family(stream);
        let record = match stream.with(|log| log.read(offset)) {
            Err(Refusal::Log(error)) => return Err(self.name_forks(error, &family, offset).into()),
            read => read?,
        };
        // A fork that begins within a request has appended the first part of it as records of its own.
        let has_part = |member: &Arc<Stream>| {
            let mut line = std::iter::successors(Some(Arc::clone(member)), |it| self.source_of(it));
            line.any(|it| it.config.sub_offsets().contains(&offset))
        };
        let mut streams = Vec::new();
        // Files that others share are counted as copies, so this stream comes last.
        for member in &family[1..] {
            // Another record may have this offset since one of them was truncated.
            let same = member.with(|log| log.read(offset));
            if !same.is_ok_and(|same| {
                same.frame() == record.frame()
                    || has_part(member) && record.value().starts_with(same.value())
                    || has_part(stream) && same.value().starts_with(record.value())
            }) {
                continue;
            }
            if member.is_deleted() || self.is_fork_of(member, stream) {
                member.remove_records(|log| log.redact(offset))?;
            } else {
                streams.push(member.config.name.clone());
            }
        }
        self.forget_removed(&family);
        let is_shared = stream.remove_records(|log| log.redact(offset))?;
        // A stream that cannot be read may be a fork.
        let are_left = is_shared || !streams.is_empty() || !self.unreadable.is_empty();
        streams.sort();
        Ok(Copies::new(are_left, streams))
    }

    /// Returns a stream, followed by its sources, and by all forks of these.
    fn family(&self, stream: &Arc<Stream>) -> Vec<Arc<Stream>> {
        let mut family = vec![Arc::clone(stream)];
        while let Some(source) = family.last().and_then(|it| self.source_of(it)) {
            family.push(source);
        }
        let mut at = 0;
        while let Some(member) = family.get(at) {
            let forks = self.forks_of(member);
            let is_new = |fork: &Arc<Stream>| !family.iter().any(|it| Arc::ptr_eq(it, fork));
            let new: Vec<_> = forks.into_iter().filter(is_new).collect();
            family.extend(new);
            at += 1;
        }
        family
    }

    /// Adds to the error of a stream that lacks a record which of its forks have a record there. It may be another one.
    fn name_forks(&self, error: Error, family: &[Arc<Stream>], offset: Offset) -> Error {
        let has_it = |fork: &&Arc<Stream>| {
            let is_inherited = fork
                .config
                .fork
                .as_ref()
                .is_some_and(|it| offset < it.offset);
            is_inherited
                && !fork.is_deleted()
                && self.is_fork_of(fork, &family[0])
                && fork.with(|log| log.read(offset)).is_ok()
        };
        let forks: Vec<_> = family
            .iter()
            .filter(has_it)
            .map(|it| &*it.config.name)
            .collect();
        if forks.is_empty() || !matches!(error.kind(), ErrorKind::OffsetOutOfRange | ErrorKind::Gap)
        {
            return error;
        }
        let forks = forks.join(", ");
        let message = format!(
            "the stream no longer has record {offset}, but forks of it do; redact it in {forks}"
        );
        Error::new(error.kind(), message)
    }

    fn source_of(&self, stream: &Stream) -> Option<Arc<Stream>> {
        let fork = stream.config.fork.as_ref()?;
        let source = self.named().get(&fork.from).cloned();
        source.filter(|source| source.config.id == fork.id)
    }

    /// Returns whether `stream` was forked from `source`, directly or through others.
    fn is_fork_of(&self, stream: &Arc<Stream>, source: &Arc<Stream>) -> bool {
        let mut above = self.source_of(stream);
        while let Some(stream) = above {
            if Arc::ptr_eq(&stream, source) {
                return true;
            }
            above = self.source_of(&stream);
        }
        false
    }

    /// Deletes the files of removed streams that belonged to this family: forks of its members, and their forks.
    fn forget_removed(&self, family: &[Arc<Stream>]) {
        let mut ids: Vec<u64> = family.iter().map(|it| it.config.id).collect();
        let mut removed = lock(&self.removed);
        let configs: Vec<_> = removed
            .iter()
            .filter_map(|(_, home)| Config::read(home).ok().flatten())
            .collect();
        let mut at = 0;
        while let Some(&source) = ids.get(at) {
            let is_fork = |it: &&Config| it.fork.as_ref().is_some_and(|fork| fork.id == source);
            ids.extend(configs.iter().filter(is_fork).map(|it| it.id));
            at += 1;
        }
        removed.retain(|(_, home)| {
            let belongs = matches!(Config::read(home), Ok(Some(it)) if ids.contains(&it.id));
            !belongs || home.backend.delete().is_err()
        });
    }
}
