//! Applies a backend's verdict, and its earlier refusals, to an append that is not a retry.

use super::{StreamPolicy, last_effect};
use crate::{
    Engine, Error, Outcome, ServerError,
    log::{Append, Verdict},
    metadata::state::{ProducerSeq, Refusal},
};

impl StreamPolicy {
    /// Fails unless the append is allowed. A sender's refusal is stored durably, and applies on all servers.
    pub(super) fn enforce(
        &mut self,
        engine: Option<&dyn Engine>,
        append: &Append<'_>,
        sender: Option<&ProducerSeq>,
        verdict: &Verdict,
    ) -> Outcome<()> {
        let (checkpoint, next_offset) = (&self.checkpoint, self.checkpoint.next);
        // Check the expected offset first: a client without a producer relies on this conflict to detect its retry.
        if let Some(expected) =
            (append.options.expected_next_offset).filter(|&it| it != next_offset)
        {
            return Err(Error::from(proglog::Error::Conflict {
                expected,
                next_offset,
            })
            .into());
        }
        let earlier = sender.and_then(|last| {
            let first = last_effect(&append.records[..1], next_offset).producer;
            (checkpoint.refusals).find(first.as_ref().unwrap_or(last), last)
        });
        let refusal = match (earlier, verdict.objection_to(append.records.len()), sender) {
            // Store the refusal again: the first attempt may have failed, or lost its race.
            (Some(earlier), ..) => earlier.clone(),
            _ if verdict.end.is_some_and(|it| !self.is_end(it)) => {
                return Err(ServerError::Outdated(verdict.known));
            }
            (_, Some(ServerError::Refused { reason, .. }), Some(last)) => {
                Refusal::new(last, &verdict.user, reason, &checkpoint.state)
            }
            (_, objection, _) => return objection.cloned().map_or(Ok(()), Err),
        };
        let engine = engine.ok_or(ServerError::Busy)?;
        self.checkpoint.refuse(&refusal, engine, self.file.home())?;
        self.refund_dropped_effects();
        Err(refusal.into_error())
    }
}
