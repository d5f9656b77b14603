//! A redaction's *intent*: a note in `stream.json` by which any server finishes the redaction after a failure or a crash.

use std::{
    collections::HashSet,
    sync::{Arc, PoisonError},
};

use proglog::{Offset, Record};
use proglog_engine::joined::lost_race;

use super::{may_have_value, record_at, redact_in};
use crate::{
    Copies, Engine, Error, ErrorKind, Outcome, ServerError,
    home::{Racing, until_won},
    served::Bounds,
    sha256,
    sound::fingerprint,
    streams::{
        Config, Stream, Streams,
        metadata::{config::Intent, summary},
        sole::catalog::Stage,
    },
};

/// Begins [`Intent::record`] if only the summary had the record.
const SUMMARY: &str = "summary";

impl Streams {
    /// Finishes a redaction that has reached only some of the streams. Does nothing while a request has claimed one of them.
    pub(in crate::streams) fn try_to_finish_redaction(&self, stream: &Arc<Stream>) -> Outcome<()> {
        if self.is_joined() {
            let stored = (self.home().backend.can_rewrite()).then(|| stream.file.read());
            let intent = stored.transpose()?.and_then(|it| it.redacting);
            return intent.map_or(Ok(()), |it| {
                self.finish_intent(stream, &it, HashSet::new(), None)
            });
        } else if stream.file.get().redacting.is_none()
            || self
                .own_catalog()
                .is_some_and(|it| it.stage() < Stage::Compared)
        {
            return Ok(());
        }
        let _none_returns = (self.redacting.read()).unwrap_or_else(PoisonError::into_inner);
        let mut claim = self.claims.try_claim(&[&stream.config.name]);
        let claimed = claim.as_mut().filter(|_| self.is_named(stream));
        match claimed
            .map(|it| self.claim_family(stream, it))
            .transpose()?
        {
            Some(Ok(family)) => self.finish_in_family(&family),
            _ => Ok(()),
        }
    }

    /// Finishes the redaction that `family[0]` has pending on a single server.
    pub(super) fn finish_in_family(&self, family: &[Arc<Stream>]) -> Outcome<()> {
        let stream = &family[0];
        let Some(intent) = stream.file.get().redacting.clone() else {
            return Ok(());
        };
        let offset = intent.offset;
        if self.damaged_count() > 0 {
            tracing::warn!(
                "stream {:?}: the resumed redaction of record {offset} cannot reach unreadable streams; if one is a \
                 fork, repair it and redact the record there",
                stream.config.name
            );
        }
        let record = record_at(stream, offset).ok().flatten();
        let record = record.filter(|it| Some(sha256(it.frame())) == intent.record);
        self.delete_removed_relatives(family, offset, record.as_ref());
        self.finish_intent(stream, &intent, HashSet::new(), Some(family))
    }

    /// Redacts the record in all members of the family whose ids are not in `done`, and then removes the intent. A single
    /// server passes the family that it has `claimed`.
    pub(in crate::streams) fn finish_intent(
        &self,
        stream: &Arc<Stream>,
        intent: &Intent,
        mut done: HashSet<u64>,
        claimed: Option<&[Arc<Stream>]>,
    ) -> Outcome<()> {
        let family = || {
            claimed.map_or_else(
                || self.load_family(stream, intent.offset),
                |it| Ok(it.to_vec()),
            )
        };
        // Repeat until no copy is found: a member may have been forked just before its copy was redacted.
        while until_won(|| self.redact_copies(&family()?, intent, &mut done))? {}
        replace_intent(stream, Some(intent), None).map(drop)
    }

    /// Searches the family of `family[0]` once. Returns whether any member still had the record.
    fn redact_copies(
        &self,
        family: &[Arc<Stream>],
        intent: &Intent,
        done: &mut HashSet<u64>,
    ) -> Outcome<bool> {
        let (stream, offset, mut has_found) = (&family[0], intent.offset, false);
        // Match copies by life number only if no cut removed the record: a cut gives its offset a new life.
        let has_life = stream.is_erased()
            || current_intent(stream, offset)? == *intent
            || (stream.log()).inspect(|engine, it| {
                Ok(offset < it.lowest || summary::is_redacted(engine, offset))
            })?;
        // Without a sub-offset, a readable copy has the intent's hash. Its life could be that of a later record.
        let is_whole = intent
            .record
            .as_ref()
            .is_some_and(|it| !it.starts_with(SUMMARY))
            && !(family.iter()).any(|it| it.config.sub_offsets().contains(&offset));
        for member in family.iter().rev() {
            if done.contains(&member.config.id) || !self.is_dependent(member, stream) {
                continue;
            }
            let redacted = record_at(member, offset).and_then(|copy| {
                let origin = (has_life && !(is_whole && copy.is_some())).then_some(stream);
                let is_copy = self.is_intended(intent, origin, member, copy.as_ref());
                if is_copy && (copy.is_some() || may_have_value(member, offset)?) {
                    has_found = true;
                    redact_in(member, offset, copy.as_ref(), &mut Copies::default())?;
                }
                Ok(())
            });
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

pub(in crate::streams) fn current_intent(stream: &Stream, offset: Offset) -> Outcome<Intent> {
    let log = stream.log();
    log.until_current(|| log.inspect(|engine, bounds| intent_at(engine, &bounds, offset)))
}

/// Stores the intent to redact a record. Fails as a lost race if a different redaction is pending.
pub(super) fn store_intent(stream: &Stream, offset: Offset) -> Outcome<()> {
    match replace_intent(stream, None, Some(&current_intent(stream, offset)?))? {
        true => Ok(()),
        false => Err(lost_race().into()),
    }
}

/// Compares and swaps the stream's intent from `old` to `new`. Returns whether the intent now equals `new`.
pub(super) fn replace_intent(
    stream: &Stream,
    old: Option<&Intent>,
    new: Option<&Intent>,
) -> Outcome<bool> {
    let (home, new_intent) = (stream.file.home(), || new.cloned().map(Box::new));
    if !home.is_joined() {
        // The caller's claim keeps other redactions out.
        stream.file.update(|it| it.redacting = new_intent())?;
        return Ok(true);
    }
    let mut is_new = false;
    let is_old = |config: &Config| {
        let stored = config.redacting.as_deref();
        is_new = stored == old || stored == new;
        stored == old
    };
    stream
        .file
        .update_if(is_old, |it| it.redacting = new_intent())?;
    Ok(is_new)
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
    let Some(kind) = error.log_kind().filter(|_| !error.is_lost_race()) else {
        return error;
    };
    tracing::warn!("a redaction is unfinished: {error}");
    let message = "a redaction has failed in this stream or a fork of it; see the server's standard error, and try again";
    Error::new(kind, message).into()
}

/// Logs that a redaction skipped a stream. A resumed redaction has no client to tell.
pub(super) fn warn_of_copy(name: &str, offset: Offset) {
    tracing::warn!(
        "stream {name:?} may still have the redacted record {offset}; repair any damage, and redact the record there"
    );
}

/// Returns whether `error` means that a related stream is damaged or was erased meanwhile.
pub(super) fn is_unreadable(error: &ServerError) -> bool {
    error.log_kind() == Some(ErrorKind::Corrupt) || is_erased(error)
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

pub(super) fn is_erased(error: &ServerError) -> bool {
    matches!(error, ServerError::NoSuchStream) || error.log_kind() == Some(ErrorKind::NotFound)
}
