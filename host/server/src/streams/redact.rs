//! Removes one record from a stream, and from the streams that share it through a fork.

pub(super) mod family;
pub(super) mod intent;

use std::sync::{Arc, MutexGuard};

use proglog::{Offset, Record};

use self::{
    family::Family,
    intent::{is_storage_failure, is_unreadable, of_fork, warn_of_copy},
};
use super::{Stream, summarize::SummaryKeeper};
use crate::{
    Copies, Engine, ErrorKind, Outcome, Result, ServerError,
    log::{Change, Cursor, intact::is_damaged},
    metadata::summary,
};

/// What a client demands of its redaction.
#[derive(Clone)]
pub(crate) struct RedactionTerms {
    /// Whether to fail rather than withdraw a summary whose records are gone.
    pub(crate) keeps_state: bool,
    /// If given, the stream must end at one of these cursors.
    pub(crate) ends: Option<Vec<Cursor>>,
}

/// How a server reads and redacts a record in one stream.
pub(super) trait Redactor {
    /// Returns a stream of the family by its name.
    fn relative(&self, name: &str) -> Option<Arc<Stream>>;
    fn read(&self, engine: &dyn Engine, offset: Offset) -> Result<Option<Record>>;
    /// Redacts a record, or only the summary if the record is gone. Pauses maintenance meanwhile. A withdrawn summary is
    /// noted in `copies`. Always begins a new revision, so that a replica that still has the record cannot store it in a
    /// summary. Returns whether the storage may have another copy.
    fn redact_in(
        &self,
        stream: &Stream,
        offset: Offset,
        record: Option<&Record>,
        copies: &mut Copies,
    ) -> Outcome<bool>;

    /// Returns `None` if the stream has no record at this offset.
    fn record_at(&self, stream: &Stream, offset: Offset) -> Outcome<Option<Record>> {
        match stream.is_erased() {
            true => Ok(None),
            false => (stream.log()).inspect(|engine, _| Ok(self.read(engine, offset)?)),
        }
    }
}

/// A client's redaction. Its methods are the steps that both modes take, in their order.
pub(super) struct Redaction<'a> {
    family: Family<'a>,
    offset: Offset,
    /// Accepts the names that the client may learn.
    visible: &'a dyn Fn(&str) -> bool,
    /// `None` if the record is damaged, or survives only in the summary.
    pub(super) record: Option<Record>,
    /// Whether an earlier attempt has stored its intent. No client may be left to hear of a skipped fork then.
    pub(super) is_resumed: bool,
    /// The members to which the redaction extends, each with its copy.
    dependents: Vec<(&'a Arc<Stream>, Option<Record>)>,
    /// The members that keep a copy, or may do so.
    holders: Vec<&'a Arc<Stream>>,
    keepers: Vec<SummaryKeeper<'a>>,
    copies: Copies,
}

impl<'a> Redaction<'a> {
    /// Fails if nothing is left of the record.
    pub(super) fn begin(
        family: Family<'a>,
        offset: Offset,
        visible: &'a dyn Fn(&str) -> bool,
    ) -> Outcome<Self> {
        let stream = &family.members[0];
        // Sync first: a failed log may still show a buffered record that it will lose when it is reopened.
        if !stream.is_erased() {
            stream.log().flush()?;
        }
        let record = family.server.record_at(stream, offset)?;
        if record.is_none() && !may_have_value(stream, offset)? {
            return Err(family.missing(offset, visible));
        }
        Ok(Self {
            family,
            offset,
            visible,
            record,
            is_resumed: stream.file.get().redacting.is_some(),
            dependents: Vec::new(),
            holders: Vec::new(),
            keepers: Vec::new(),
            copies: Copies::default(),
        })
    }

    /// Returns whether the redaction extends to other streams. Fails if the storage does not deliver one of them, or if a
    /// member that it `must_reach` is unavailable. `includes_deleted` selects among the deleted relatives that are not
    /// descendants.
    pub(super) fn find_copies(
        &mut self,
        must_reach: impl Fn(&Arc<Stream>) -> bool,
        includes_deleted: impl Fn(&Stream) -> bool,
    ) -> Outcome<bool> {
        let (family, offset) = (self.family, self.offset);
        for member in &family.members[1..] {
            let is_reached =
                || family.is_dependent(member) || member.is_deleted() && includes_deleted(member);
            match family.copy_in(member, offset, self.record.as_ref()) {
                Ok(None) => {}
                Ok(Some(copy)) if is_reached() => self.dependents.push((member, copy)),
                Err(error) if is_storage_failure(&error) && is_reached() => {
                    return Err(of_fork(member, error));
                }
                Ok(Some(None)) if matches!(may_have_value(member, offset), Ok(false)) => {}
                Err(error) if must_reach(member) && !is_unreadable(&error) => {
                    return Err(of_fork(member, error));
                }
                Ok(Some(_)) | Err(_) => self.holders.push(member),
            }
        }
        Ok(!self.dependents.is_empty())
    }

    /// Returns whether the redaction must change a log, and not only summaries.
    pub(super) fn removes_records(&self) -> bool {
        self.record.is_some() || self.dependents.iter().any(|it| it.1.is_some())
    }

    /// Fails unless the client's terms are met. Only the record that was read before this check is redacted, so a later
    /// truncation cannot put another in its place.
    pub(super) fn check(&mut self, terms: &RedactionTerms) -> Outcome<()> {
        (self.family.members[0].log()).check_end(terms.ends.as_deref())?;
        match terms.keeps_state {
            true => self.check_state_stays(),
            false => Ok(()),
        }
    }

    /// Fails if the redaction would withdraw a summary whose records are gone.
    fn check_state_stays(&mut self) -> Outcome<()> {
        let (offset, mut names) = (self.offset, Vec::new());
        let reached = self.family.members[..1]
            .iter()
            .chain(self.dependents.iter().map(|it| it.0));
        for stream in reached.filter(|it| !it.is_deleted()) {
            self.keepers.push(SummaryKeeper::new(stream));
            if is_summarized(stream, offset)? && stream.log().current_bounds()?.lowest > Offset(0) {
                let name = &stream.config.name;
                names.push(if (self.visible)(name) {
                    format!("{name:?}")
                } else {
                    "a fork".to_owned()
                });
            }
        }
        names.is_empty().then_some(()).ok_or_else(|| {
            let message = format!(
                "this would delete the summary of {}, the only copy of the removed records' state; first store a corrected one with PUT /v1/summary/NAME?…&without={offset}, or accept the loss with keep_state=false",
                names.join(" and of ")
            );
            ServerError::protocol(409, "conflict", message)
        })
    }

    /// Redacts the remaining copies in the streams that `selects` accepts.
    pub(super) fn redact_dependents(
        &mut self,
        selects: impl Fn(&Arc<Stream>) -> bool,
    ) -> Outcome<()> {
        for (member, copy) in self.dependents.extract_if(.., |it| selects(it.0)) {
            match (self.family.server).redact_in(
                member,
                self.offset,
                copy.as_ref(),
                &mut self.copies,
            ) {
                Err(error)
                    if error.log_kind() == Some(ErrorKind::Corrupt)
                        && !is_storage_failure(&error) =>
                {
                    self.holders.push(member)
                }
                Err(error) if !(self.visible)(&member.config.name) => {
                    return Err(of_fork(member, error));
                }
                redacted => drop(redacted?),
            }
        }
        Ok(())
    }

    /// Redacts the stream itself. This comes last, or a store file that a fork still shares would be reported as a copy.
    /// `are_left` says whether copies may remain outside the family.
    pub(super) fn finish(self, are_left: bool) -> Outcome<Copies> {
        let (family, record, mut copies) = (self.family, self.record.as_ref(), self.copies);
        let is_shared =
            (family.server).redact_in(&family.members[0], self.offset, record, &mut copies)?;
        copies.are_left = are_left || is_shared || !self.holders.is_empty();
        for holder in self.holders {
            let name = &holder.config.name;
            if self.is_resumed && family.is_dependent(holder) {
                warn_of_copy(name, self.offset);
            }
            if (self.visible)(name) {
                copies.streams.push(name.clone());
            }
        }
        copies.streams.sort();
        Ok(copies)
    }
}

/// Returns whether an unreadable record's value may still be stored: in a summary, or in a damaged record.
fn may_have_value(stream: &Stream, offset: Offset) -> Outcome<bool> {
    if stream.is_erased() {
        return Ok(false);
    }
    stream.log().inspect(|engine, bounds| {
        // A corrected summary counts too: forks and replicas may still have the record.
        let is_covered = offset < bounds.next && bounds.summary.is_some_and(|it| it.covers(offset));
        Ok(is_covered && !summary::is_redacted(engine, offset) || is_damaged(engine, offset)?)
    })
}

/// Returns whether a stream's summary may contain its record at this offset.
pub(super) fn is_summarized(stream: &Stream, offset: Offset) -> Outcome<bool> {
    stream.log().inspect(|engine, bounds| {
        let summary = bounds.summary.filter(|_| offset < bounds.next);
        Ok(summary.is_some_and(|it| summary::may_contain(&it, engine, offset)))
    })
}

/// Withdraws a summary that may contain a record, and notes that in `copies`.
pub(super) fn withdraw_summary(
    stream: &Stream,
    alone: &MutexGuard<'_, ()>,
    offset: Offset,
    record: Option<&Record>,
    copies: &mut Copies,
) -> Outcome<()> {
    let log = stream.log();
    let is_history_gone = log.inspect(|_, bounds| Ok(bounds.lowest > Offset(0)))?;
    if record.is_none() {
        // Note the offset first: after the withdrawal, a repeated request would find nothing to redact.
        log.mutate_alone(alone, Change::Redact(offset), |_| Ok(()))?;
    }
    stream.withdraw_summary(&log, alone)?;
    // Do not report this for a deleted stream: no client can read or replace its summary.
    if !stream.is_deleted() {
        copies.is_summary_withdrawn = true;
        copies.is_history_gone |= is_history_gone;
    }
    Ok(())
}
