//! Redacts a record while other servers append, fork, store summaries and redact too.
//!
//! No lock excludes other servers. The intent stays in `stream.json` until the stream is redacted and a later search of
//! its fork family finds no further copy. Any server can finish an intent, and each step is idempotent.

use std::{collections::HashSet, sync::Arc};

use proglog::{Offset, Record};
use proglog_engine::{joined::lost_race, numbers::StreamId};

use super::{Clustered, forks::finished_forks};
use crate::{
    Copies, Engine, Error, ErrorKind, Outcome, Result, ServerError,
    log::{
        Change, Need,
        intact::{is_damaged, read_sound},
        rewritable,
    },
    metadata::{
        config::{Config, Intent},
        summary,
    },
    storage::home::until_won,
    streams::{
        Stream,
        redact::{
            Redaction, RedactionTerms, Redactor,
            family::Family,
            intent::{current_intent, is_erased, of_another_stream, unless_unreadable},
            is_summarized, withdraw_summary,
        },
    },
};

impl Clustered {
    pub(in crate::streams) async fn redact(
        self: Arc<Self>,
        stream: Arc<Stream>,
        offset: Offset,
        terms: RedactionTerms,
        visible: impl Fn(&str) -> bool + Send + 'static,
    ) -> Outcome<Copies> {
        if !self.home().backend.can_rewrite() {
            let message = "NATS cannot remove a single record; to withdraw a summary, send DELETE /v1/summary/NAME";
            return Err(Error::new(ErrorKind::Unsupported, message).into());
        }
        let (claim, log) = (
            self.registry.claims.claim(&[&stream.config.name]).await?,
            stream.log(),
        );
        log.call(move |_| {
            let _claim = claim;
            self.redact_alone(&stream, offset, &terms, visible)
        })
        .await
    }

    /// Like [`Clustered::redact`], on this thread.
    pub(in crate::streams) fn redact_alone(
        &self,
        stream: &Arc<Stream>,
        offset: Offset,
        terms: &RedactionTerms,
        visible: impl Fn(&str) -> bool,
    ) -> Outcome<Copies> {
        let (copies, done) = until_won(|| -> Outcome<_> {
            // Finish any other pending intent first, because a stream stores only one. A retry resumes its own intent.
            if let Some(pending) = stream.file.read()?.redacting
                && *pending != current_intent(stream, offset)?
            {
                self.finish_intent(stream, &pending, HashSet::new())
                    .map_err(of_another_stream)?;
            }
            let family = self
                .load_family(stream, offset)
                .map_err(of_another_stream)?;
            let mut redaction = Redaction::begin(Family::new(self, &family), offset, &visible)?;
            redaction.find_copies(|_| true, |_| false)?;
            redaction.check(terms)?;
            // Always store the intent, because another server may create a fork at any time.
            if !replace_intent(stream, None, Some(&current_intent(stream, offset)?))? {
                return Err(lost_race().into());
            }
            redaction.redact_dependents(|_| true)?;
            // Copies may always remain, because the storage keeps old values for a while.
            let copies = redaction.finish(true)?;
            Ok((copies, family.iter().map(|it| it.config.id).collect()))
        })?;
        if let Some(own) = stream
            .file
            .read()?
            .redacting
            .filter(|it| it.offset == offset)
        {
            self.finish_intent(stream, &own, done)
                .map_err(of_another_stream)?;
        }
        Ok(copies)
    }

    /// Finishes a redaction that has reached only some of the streams.
    pub(super) fn finish_redaction(&self, stream: &Arc<Stream>) -> Outcome<()> {
        let stored = (self.home().backend.can_rewrite()).then(|| stream.file.read());
        let intent = stored.transpose()?.and_then(|it| it.redacting);
        intent.map_or(Ok(()), |it| self.finish_intent(stream, &it, HashSet::new()))
    }

    /// Redacts the record in all members of the family whose ids are not in `done`, and then removes the intent.
    fn finish_intent(
        &self,
        stream: &Arc<Stream>,
        intent: &Intent,
        mut done: HashSet<StreamId>,
    ) -> Outcome<()> {
        let mut search = || {
            let members = self.load_family(stream, intent.offset)?;
            Family::new(self, &members).redact_copies(intent, &mut done, &mut Default::default())
        };
        // Repeat until no copy is found: a member may have been forked just before its copy was redacted.
        while until_won(&mut search)? {}
        replace_intent(stream, Some(intent), None).map(drop)
    }

    /// Returns a stream, followed by all readable streams that share this offset with it through forks, each up to date.
    /// Erases their withdrawn summaries, which the later steps do not see.
    fn load_family(&self, stream: &Arc<Stream>, offset: Offset) -> Outcome<Vec<Arc<Stream>>> {
        refresh(stream)?;
        erase_withdrawn_summary(stream)?;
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
                    if let Some(found) = self.registry.cached(&name).filter(|it| it.config.id == id)
                        && (inherits(&found) || source.as_ref().is_some_and(|it| it.id == id))
                    {
                        refresh(&found)?;
                        erase_withdrawn_summary(&found)?;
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

impl Redactor for Clustered {
    fn relative(&self, name: &str) -> Option<Arc<Stream>> {
        self.registry.cached(name)
    }

    /// A damaged record counts as missing, and the storage can still redact it.
    fn read(&self, engine: &dyn Engine, offset: Offset) -> Result<Option<Record>> {
        read_sound(engine, offset)
    }

    fn redact_in(
        &self,
        stream: &Stream,
        offset: Offset,
        record: Option<&Record>,
        copies: &mut Copies,
    ) -> Outcome<bool> {
        if stream.is_erased() {
            return Ok(false);
        }
        let (log, home) = (stream.log(), stream.file.home());
        let alone = log.pause_maintenance();
        let redact = |engine: &dyn Engine| redact_unless_summarized(stream, engine, offset, record);
        let mut change = || {
            // Keep the summary on NATS, where the record cannot be redacted.
            if is_summarized(stream, offset)? && (record.is_none() || home.backend.can_rewrite()) {
                withdraw_summary(stream, &alone, offset, record, copies)?;
            }
            summary::remove_leftover(home)?;
            log.mutate_alone(&alone, Change::Redact(offset), redact)
        };
        let redacted = until_won(|| {
            refresh(stream)?;
            if log.is_deleted() {
                // No request needs the state or the summary of a deleted stream.
                home.backend.remove(summary::FILE)?;
                return log.inspect(|engine, _| Ok(redact(engine)?));
            }
            match change() {
                // Retry: the stream was just deleted, but its records may be kept for its forks.
                Err(ServerError::NoSuchStream) => Err(lost_race().into()),
                changed => changed.map(drop),
            }
        });
        match redacted {
            Err(error) if !is_erased(&error) => Err(error),
            _ => Ok(true),
        }
    }
}

/// Compares and swaps the stream's intent from `old` to `new`. Returns whether the intent now equals `new`.
fn replace_intent(stream: &Stream, old: Option<&Intent>, new: Option<&Intent>) -> Outcome<bool> {
    let mut is_new = false;
    let is_old = |config: &Config| {
        let stored = config.redacting.as_deref();
        is_new = stored == old || stored == new;
        stored == old
    };
    (stream.file).update_if(is_old, |it| it.redacting = new.cloned().map(Box::new))?;
    Ok(is_new)
}

/// Brings a stream and its summary up to date, even if it is kept only for its forks.
fn refresh(stream: &Stream) -> Outcome<()> {
    let log = stream.log();
    if !log.is_deleted() {
        match log.confirm_now(true) {
            Err(error) if !log.is_deleted() => return Err(error),
            _ => {}
        }
    }
    if log.is_deleted() {
        log.clustered()?.follow_deleted()
    } else {
        Ok(())
    }
}

/// Removes the file of a withdrawn summary, in case that failed when its records were removed.
fn erase_withdrawn_summary(stream: &Stream) -> Outcome<()> {
    if stream.is_erased() {
        return Ok(());
    }
    match (stream.log()).inspect(|engine, _| Ok(engine.lowest_offset()?))? {
        Offset(0) => Ok(()),
        lowest => Ok(summary::erase_below(stream.file.home(), lowest)?),
    }
}

/// Redacts `record` if the log still has it, or a damaged record in its place.
/// Fails as a lost race if another server has stored a summary of it.
fn redact_unless_summarized(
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
