//! Asks the application's backend to check a user's request, after parsing and before queueing it.

mod question;

use std::sync::Arc;

use serde_json::{Value, json};

pub(super) use self::question::{Batch, Checkable, batch_of};
use self::question::{Question, parse_verdict};
use super::call::{Call, RECORD_OVERHEAD_BYTES, append_memory};
use crate::{
    Outcome, ServerError,
    limits::budget::{BUDGET, Share},
    log::{Appended, Judged, Messages, ServedLog, Verdict},
};

/// The maximum number of checks for one request, when concurrent appends keep invalidating the verdict.
const ROUNDS_MAX: usize = 8;
/// The fixed memory overhead of a check.
const CHECK_BYTES: usize = 16 << 10;
/// The bytes per batch by which the backend's answer may exceed the memory reserved for the check.
const VERDICT_BYTES_MAX: usize = 1 << 10;
const CROWDED: &str = "too many requests wait for the application's backend; try again in a second";

impl Call {
    /// Returns whether the backend must check this request: the caller is a user, and the stream has a webhook.
    pub(super) fn is_checked(&self) -> bool {
        (self.write_rules()).is_some_and(|it| it.0.webhook(self.name()).is_some())
    }

    /// Asks the backend to check `request`, then appends the batches before the first rejected one.
    pub(super) async fn append_checked(
        &mut self,
        log: &Arc<ServedLog>,
        action: &str,
        request: impl Checkable,
        mut memory: Share,
    ) -> Outcome<Appended> {
        let (_in_use, request) = (log.in_use(), Arc::new(request));
        let (bytes, mut known) = (memory.num_permits(), 0);
        for _ in 0..ROUNDS_MAX {
            let about = json!({ "action": action });
            let asked = self.ask(about, request.clone(), known, &mut memory).await;
            // Queue the request even if the check failed: it may be a retry of a stored append.
            let verdict = asked.clone().unwrap_or_else(|error| Verdict {
                objection: Some(error),
                ..Verdict::default()
            });
            match log.append(Judged(request.clone(), verdict), memory).await {
                Err(ServerError::Outdated(stored)) => known = asked.and(Ok(stored))?,
                answer => return answer,
            }
            memory = BUDGET.appends(bytes).take(bytes).await?;
        }
        Err(ServerError::Outdated(known))
    }

    /// Fails unless the backend accepts the request. For requests that bypass the append queue. `about` contains the
    /// `action`.
    pub(super) async fn approve(
        &mut self,
        about: Value,
        messages: Messages,
        memory: &mut Share,
    ) -> Outcome<()> {
        let verdict = Box::pin(self.ask(about, Arc::new(messages), 0, memory)).await?;
        verdict.objection.map_or(Ok(()), Err)
    }

    /// Like [`Call::approve`], for a request without records. Does nothing if the request needs no check.
    pub(super) async fn approve_action(&mut self, action: &str) -> Outcome<()> {
        if !self.is_checked() {
            return Ok(());
        }
        let (about, memory) = (json!({ "action": action }), &mut append_memory(0, 0).await?);
        self.approve(about, Messages::default(), memory).await
    }

    /// Sends `request` to the backend, without its first `known` records. Meanwhile `memory` is in the webhook's pool.
    async fn ask(
        &mut self,
        mut about: Value,
        request: Arc<dyn Checkable>,
        known: usize,
        memory: &mut Share,
    ) -> Outcome<Verdict> {
        let (rules, caller) = self.write_rules().ok_or(ServerError::Bug)?;
        let webhook = Arc::clone(rules.webhook(self.name()).ok_or(ServerError::Bug)?);
        (about["stream"], about["user"]) = (self.name().into(), caller.name.as_str().into());
        let (user, signer) = (caller.user.clone().unwrap_or_default(), webhook.clone());
        let prepare = move || {
            let (sizes, batches): (Vec<_>, _) = request.batches(known)?.into_iter().unzip();
            let body =
                serde_json::to_vec(&Question { about, batches }).or(Err(ServerError::Bug))?;
            let overhead = CHECK_BYTES + sizes.iter().sum::<usize>() * RECORD_OVERHEAD_BYTES;
            Ok((2 * body.len() + overhead, signer.request(body)?, sizes))
        };
        let append_bytes = memory.num_permits();
        let (bytes, question, sizes) = self.compute(append_bytes, prepare).await?;
        let crowded = || ServerError::protocol(503, "busy", CROWDED);
        *memory = webhook.memory.try_take(bytes).ok_or_else(crowded)?;
        let bytes_max = bytes + sizes.len() * VERDICT_BYTES_MAX;
        let parse = |answer: &[u8]| parse_verdict(answer, &sizes);
        let mut verdict = webhook.send(question, bytes_max, parse).await?;
        *memory = BUDGET.appends(append_bytes).take(append_bytes).await?;
        (verdict.known, verdict.user) = (known, user);
        Ok(verdict)
    }
}
