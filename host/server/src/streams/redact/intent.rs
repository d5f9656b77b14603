//! A redaction's *intent*: a note in `stream.json` by which any server finishes the redaction after a failure or a crash.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use proglog::{GapCause, Offset, Record};
use proglog_engine::numbers::StreamId;

use super::{family::Family, may_have_value};
use crate::{
    Copies, Engine, Error, ErrorKind, Outcome, ServerError,
    log::{Bounds, intact::fingerprint},
    metadata::config::Intent,
    sha256,
    storage::home::Racing,
    streams::Stream,
};

/// Begins [`Intent::record`] if only the summary had the record.
const SUMMARY: &str = "summary";

impl Family<'_> {
    /// Searches the family once. Returns whether any member still had the record. Adds those that are `damaged`.
    pub(in crate::streams) fn redact_copies(
        &self,
        intent: &Intent,
        done: &mut HashSet<StreamId>,
        damaged: &mut BTreeSet<StreamId>,
    ) -> Outcome<bool> {
        let (stream, offset, mut has_found) = (&self.members[0], intent.offset, false);
        let has_life = knows_life(stream, intent)?;
        // Without a sub-offset, a readable copy has the intent's hash. Its life could be that of a later record.
        let is_whole = intent
            .record
            .as_ref()
            .is_some_and(|it| !it.starts_with(SUMMARY))
            && !(self.members.iter()).any(|it| it.config.sub_offsets().contains(&offset));
        for member in self.members.iter().rev() {
            if done.contains(&member.config.id) || !self.is_dependent(member) {
                continue;
            }
            let redacted = self.server.record_at(member, offset).and_then(|copy| {
                let origin = (has_life && !(is_whole && copy.is_some())).then_some(stream);
                let is_copy = self.is_intended(intent, origin, member, copy.as_ref());
                if is_copy && (copy.is_some() || may_have_value(member, offset)?) {
                    has_found = true;
                    self.server
                        .redact_in(member, offset, copy.as_ref(), &mut Copies::default())?;
                }
                Ok(())
            });
            if redacted.as_ref().is_err_and(needs_repair) {
                damaged.insert(member.config.id);
            }
            unless_unreadable(redacted, &member.config.name, offset)?;
            done.insert(member.config.id);
        }
        Ok(has_found)
    }

    /// Returns whether `intent` targets the record that `member` has, or had, at the intent's offset. `origin` is the
    /// stream that stores the intent, or `None` if that stream no longer knows the record's life.
    fn is_intended(
        &self,
        intent: &Intent,
        origin: Option<&Arc<Stream>>,
        member: &Arc<Stream>,
        copy: Option<&Record>,
    ) -> bool {
        let life = |stream| self.life_of(stream, intent.offset);
        copy.is_some_and(|it| Some(sha256(it.frame())) == intent.record)
            || origin.is_some_and(|it| life(it) == life(member))
    }
}

/// Returns whether a stream still has the life number of the intent's record. A cut gives the offset a new life.
fn knows_life(stream: &Stream, intent: &Intent) -> Outcome<bool> {
    let offset = intent.offset;
    Ok(stream.is_erased()
        || current_intent(stream, offset)? == *intent
        || (stream.log()).inspect(|_, it| Ok(offset < it.lowest))?
        || has_redacted(stream, offset)?)
}

/// Returns whether a stream's log has a redaction's gap at `offset`. Fails if the storage does not tell.
pub(in crate::streams) fn has_redacted(stream: &Stream, offset: Offset) -> Outcome<bool> {
    stream
        .log()
        .inspect(|engine, _| match engine.locate(offset) {
            Err(error) if error.is_storage_failure() => Err(error.into()),
            located => {
                let gap = located.ok().and_then(|it| it.gap);
                Ok(gap.is_some_and(|it| it.cause == GapCause::Redacted))
            }
        })
}

pub(in crate::streams) fn current_intent(stream: &Stream, offset: Offset) -> Outcome<Intent> {
    let log = stream.log();
    log.until_current(|| log.inspect(|engine, bounds| intent_at(engine, &bounds, offset)))
}

/// Builds the intent to redact the record at an offset or, if the record is gone, the summary.
fn intent_at(engine: &dyn Engine, bounds: &Bounds, offset: Offset) -> Outcome<Intent> {
    let summary = bounds
        .summary
        .as_ref()
        .map(|it| format!("{SUMMARY} {:x}", it.id));
    let record = fingerprint(engine, offset)?.or(summary);
    Ok(Intent { offset, record })
}

/// Logs the error and returns a generic one, because the message may name a stream that the client must not see.
pub(in crate::streams) fn of_another_stream(error: ServerError) -> ServerError {
    hide(error, "")
}

/// Like [`of_another_stream`], for a known stream.
pub(super) fn of_fork(fork: &Stream, error: ServerError) -> ServerError {
    hide(error, &format!(" in stream {:?}", fork.config.name))
}

fn hide(error: ServerError, place: &str) -> ServerError {
    let Some(kind) = error.log_kind().filter(|_| !error.is_lost_race()) else {
        return error;
    };
    tracing::warn!("a redaction is unfinished{place}: {error}");
    let is_failed_read = kind == ErrorKind::Corrupt && is_storage_failure(&error);
    let kind = if is_failed_read { ErrorKind::Io } else { kind };
    let message = "a redaction has failed in this stream or a fork of it; see the server's standard error, and try again";
    Error::new(kind, message).into()
}

/// Logs that a redaction skipped a stream. A resumed redaction has no client to tell.
pub(super) fn warn_of_copy(name: &str, offset: Offset) {
    tracing::warn!(
        "stream {name:?} may still have the redacted record {offset}; repair any damage, and redact the record there"
    );
}

/// Returns whether the storage has failed, so that the stream may be intact, and another attempt may succeed.
pub(in crate::streams) fn is_storage_failure(error: &ServerError) -> bool {
    matches!(error, ServerError::Log(it) if it.is_storage_failure())
}

/// Returns whether `error` means that a related stream is damaged or was erased meanwhile.
pub(super) fn is_unreadable(error: &ServerError) -> bool {
    needs_repair(error) || is_erased(error)
}

fn needs_repair(error: &ServerError) -> bool {
    matches!(error, ServerError::Log(it) if it.kind() == ErrorKind::Corrupt || it.as_failed_read().is_some())
}

pub(in crate::streams) fn unless_unreadable(
    outcome: Outcome<()>,
    name: &str,
    offset: Offset,
) -> Outcome<()> {
    match outcome {
        Err(error) if is_erased(&error) => {}
        Err(error) if is_unreadable(&error) => warn_of_copy(name, offset),
        outcome => outcome?,
    }
    Ok(())
}

pub(in crate::streams) fn is_erased(error: &ServerError) -> bool {
    matches!(error, ServerError::NoSuchStream) || error.log_kind() == Some(ErrorKind::NotFound)
}
