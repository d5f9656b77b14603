//! Changes to a log other than appends: truncations, redactions, compactions and retention.

use std::sync::Arc;

use proglog_engine::numbers::Revision;

use super::{LockedLog, out_of_range};
use crate::{
    Engine, Outcome,
    log::{Change, Cursor, open_logs::OpenLog},
};

impl LockedLog<'_> {
    /// Prepares for `change`, and returns the open log to apply it to. Returns `None` if the policy skips the change.
    pub(in crate::log) fn begin_change(
        &mut self,
        change: Change,
        ends: Option<&[Cursor]>,
    ) -> Outcome<Option<Arc<OpenLog>>> {
        self.writer.require_senders();
        self.follow()?;
        let open = self.ready()?;
        self.check_end(ends)?;
        let engine = open.engine();
        let is_truncation = matches!(change, Change::CutAfter(_));
        // Reject an offset beyond the end here: a joined engine would remove records that this server has not seen.
        if let Change::RemoveBefore(offset) = change
            && let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?)
            && offset > next
        {
            let error = out_of_range(offset, lowest, next);
            return Err(self.log.view().with_bounds(error, engine));
        }
        if let Change::Skip = change {
            self.settle(engine)?;
        }
        // Void the journal's entries, so that no replay restores the cut records. `ready` has stored the tail.
        if is_truncation && let Some(member) = self.log.member() {
            member.void_entries()?;
        }
        let prepared = self.writer.policy.prepare(engine, change);
        self.writer.note(&prepared);
        // Force a new life even if the truncation fails: that clears the pending truncation from `stream.json`.
        self.writer.is_settled &= !is_truncation || matches!(prepared, Ok(false));
        if is_truncation && prepared.is_err() {
            // The pending truncation may have been stored despite the error, so clear it now. If clearing fails, the
            // next append tries again.
            let settled = self.ready().and_then(|_| self.settle(engine));
            self.report(&settled);
        }
        if !prepared? {
            return Ok(None);
        }
        if let Change::CutAfter(_) | Change::ReplaceState = change {
            self.unpublish();
        }
        Ok(Some(open))
    }

    /// Updates the policy and the view after `change`, whether or not it succeeded. If a step fails, the next request
    /// repeats it.
    pub(in crate::log) fn finish_change(&mut self, engine: &dyn Engine, change: Change) {
        let followed = self.ready().and_then(|_| {
            if let Some(log) = engine.joined().filter(|_| change.is_rewrite()) {
                log.look()?;
                self.follow()?;
            }
            let finished = self.writer.policy.finish(engine, change);
            self.publish()?;
            finished?;
            if let Change::CutAfter(_) = change {
                self.settle(engine)
            } else {
                Ok(())
            }
        });
        // The log at `/` stores no revision, so pick one. On failure, invalidate a stream's possibly stale view.
        let view = self.log.view();
        if view.is_shared {
            view.change_and_wake(|view| view.bounds.revision = Revision(crate::random()));
        } else if followed.is_err() {
            self.unpublish();
        }
        self.report(&followed);
    }

    /// Lets the policy enforce retention and write checkpoints, if `is_due` is set or the policy needs maintenance.
    pub(in crate::log) fn maintain(&mut self, is_due: bool) {
        if is_due || self.writer.policy.needs_maintenance() {
            self.writer.require_senders();
            let open = self.follow().and_then(|()| self.ready());
            let done = open.and_then(|open| {
                let done = self.writer.policy.maintain(open.engine());
                self.publish()?;
                done
            });
            self.report(&done);
        }
    }
}
