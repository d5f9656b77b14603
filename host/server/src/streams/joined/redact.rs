//! Redacts a record while other servers append, fork, store summaries and redact too.
//!
//! No lock excludes other servers. The intent stays in `stream.json` until the stream is redacted and a later search of
//! its fork family finds no further copy. Any server can finish an intent, and each step is idempotent.

use std::{collections::HashSet, sync::Arc};

use proglog::{Offset, Record};
use proglog_engine::joined::lost_race;

use super::finished_forks;
use crate::{
    Copies, Engine, ErrorKind, Outcome, Result,
    home::until_won,
    served::{Need, rewritable},
    sound::{is_damaged, read_sound},
    streams::{
        Stream, Streams,
        metadata::summary,
        redact::intent::{current_intent, of_another_stream, unless_unreadable},
    },
};

impl Streams {
    pub(in crate::streams) fn redact_joined(
        &self,
        stream: &Arc<Stream>,
        offset: Offset,
        visible: impl Fn(&str) -> bool,
    ) -> Outcome<Copies> {
        let (copies, done) = until_won(|| -> Outcome<_> {
            // Finish any other pending intent first, because a stream stores only one. A retry resumes its own intent.
            if let Some(pending) = stream.file.read()?.redacting
                && *pending != current_intent(stream, offset)?
            {
                self.finish_intent(stream, &pending, HashSet::new(), None)
                    .map_err(of_another_stream)?;
            }
            let family = self
                .load_family(stream, offset)
                .map_err(of_another_stream)?;
            let copies = self.redact_in_family(&family, offset, &visible)?;
            Ok((copies, family.iter().map(|it| it.config.id).collect()))
        })?;
        if let Some(own) = stream
            .file
            .read()?
            .redacting
            .filter(|it| it.offset == offset)
        {
            self.finish_intent(stream, &own, done, None)
                .map_err(of_another_stream)?;
        }
        Ok(copies)
    }

    /// Returns a stream, followed by all readable streams that share this offset with it through forks, each up to date.
    pub(in crate::streams) fn load_family(
        &self,
        stream: &Arc<Stream>,
        offset: Offset,
    ) -> Outcome<Vec<Arc<Stream>>> {
        refresh(stream)?;
        let (mut family, mut ids) = (vec![Arc::clone(stream)], HashSet::from([stream.config.id]));
        let inherits = |it: &Stream| offset < it.config.sub_offsets().end;
        let mut at = 0;
        while let Some(member) = family.get(at) {
            let mut links = finished_forks(self.home(), member.file.home())?;
            let source = member.config.fork.clone().filter(|_| inherits(member));
            links.extend(source.iter().map(|it| (it.from.clone(), it.id)));
            for (name, id) in links.into_iter().filter(|it| ids.insert(it.1)) {
                let _pin = self.pin(&name);
                let loaded = self.confirm(&name, Need::end()).and_then(|()| {
                    if let Some(found) = self.find(&name).filter(|it| it.config.id == id)
                        && (inherits(&found) || source.as_ref().is_some_and(|it| it.id == id))
                    {
                        refresh(&found)?;
                        family.push(found);
                    }
                    Ok(())
                });
                unless_unreadable(loaded, &name, offset)?;
            }
            at += 1;
        }
        Ok(family)
    }
}

/// Brings a stream and its summary up to date, even if it is kept only for its forks.
pub(in crate::streams) fn refresh(stream: &Stream) -> Outcome<()> {
    let log = stream.log();
    if !log.is_deleted() {
        match log.confirm_now(true) {
            Err(error) if !log.is_deleted() => return Err(error),
            _ => {}
        }
    }
    if log.is_deleted() {
        log.follow_deleted()
    } else {
        Ok(())
    }
}

/// Redacts `record` if the log still has it, or a damaged record in its place.
/// Fails as a lost race if another server has stored a summary of it.
pub(in crate::streams) fn redact_unless_summarized(
    stream: &Stream,
    engine: &dyn Engine,
    offset: Offset,
    record: Option<&Record>,
) -> Result<()> {
    let has_record = || match read_sound(engine, offset)? {
        Some(now) => Ok(record.is_some_and(|it| it.frame() == now.frame())),
        None => is_damaged(engine, offset),
    };
    let Some(log) = rewritable(engine) else {
        return Ok(());
    };
    let check = |had_record| {
        let (summary, lowest) = (
            summary::describe(stream.file.home())?,
            engine.lowest_offset()?,
        );
        let summary = summary.filter(|it| it.offset.is_none_or(|end| end >= lowest));
        match summary.is_some_and(|it| summary::may_contain(&it, engine, offset))
            || has_record()? != had_record
        {
            true => Err(lost_race()),
            false => Ok(()),
        }
    };
    match has_record()?.then(|| log.redact_if(offset, &|| check(true))) {
        // Another server has removed the record, and a summary may have replaced it.
        Some(Err(error))
            if matches!(error.kind(), ErrorKind::Gap | ErrorKind::OffsetOutOfRange) =>
        {
            Err(lost_race())
        }
        Some(redacted) => redacted.map(drop),
        None => record.map_or(Ok(()), |_| check(false)),
    }
}
