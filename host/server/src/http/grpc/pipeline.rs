//! Stops the appends of a streaming call at the first one that fails.
//!
//! A call queues its appends without waiting for earlier ones, so that they share commits. It ends with its first error,
//! so the client would never learn of a record that was stored after that.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};

use proglog_engine::joined::lost_race;

use crate::{
    Outcome, ServerError,
    log::{Appended, Commit, Posted, Request},
};

/// The progress of one call's appends, which are numbered from 0.
#[derive(Default)]
pub(super) struct Pipeline {
    queued: AtomicU64,
    /// How many appends have run without an error. It decreases if a commit is retried.
    succeeded: AtomicU64,
    has_failed: AtomicBool,
}

struct PipelinedAppend {
    pipeline: Arc<Pipeline>,
    number: u64,
    append: Posted,
}

impl Pipeline {
    /// Returns a request that appends only if all earlier ones have succeeded. Queue the requests in this order.
    pub(super) fn add(self: &Arc<Self>, append: Posted) -> Box<dyn Request> {
        Box::new(PipelinedAppend {
            pipeline: Arc::clone(self),
            number: self.queued.fetch_add(1, SeqCst),
            append,
        })
    }
}

impl Request for PipelinedAppend {
    fn journal_bytes(&self) -> Option<u64> {
        None
    }

    fn run(&self, commit: &mut Commit<'_>) -> Outcome<Appended> {
        let pipeline = &self.pipeline;
        if pipeline.has_failed.load(SeqCst) {
            return Err(ServerError::Busy);
        }
        // An earlier append has failed in this commit, but may yet be retried. Run again once that is decided.
        if pipeline.succeeded.load(SeqCst) < self.number {
            return Err(lost_race().into());
        }
        let appended = self.append.run(commit);
        let succeeded = self.number + u64::from(appended.is_ok());
        pipeline.succeeded.store(succeeded, SeqCst);
        appended
    }

    fn note_failure(&self) {
        self.pipeline.has_failed.store(true, SeqCst);
    }
}
