//! Retries appends from a pipe across server restarts. A pipe cannot be read again, so exiting would lose lines.

use std::{
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use proglog::Offset;
use proglog_engine::{Error, Result};

use crate::cli::{failure::Failure, output::progress::Progress, signals::Stopped};

const RETRY_AFTER: Duration = Duration::from_millis(250);
/// An input that ends within this time, and within its first batch, is appended without retries.
const BRIEF: Duration = Duration::from_secs(1);

pub(super) struct Pipe {
    /// Lets the server deduplicate a batch that is retried after a lost answer.
    pub(super) producer_id: String,
    opened: Instant,
}

impl Pipe {
    pub(super) fn new() -> Self {
        Self {
            producer_id: format!("pipe-{:016x}", proglog_engine::random()),
            opened: Instant::now(),
        }
    }

    pub(super) fn is_brief(&self) -> bool {
        self.opened.elapsed() < BRIEF
    }
}

/// Repeats an append until the server answers it, or a signal arrives.
pub(super) fn until_answered(
    append: impl Fn() -> Result<Range<Offset>>,
    stopped: &Stopped,
    progress: &Progress,
) -> Result<Range<Offset>> {
    let is_outage = |it: &Error| match it.status() {
        None => it.may_pass(),
        // A proxy may answer with these statuses while its server is down.
        Some(404 | 500) => it.server_kind().is_none(),
        Some(status) => matches!(status, 408 | 429 | 502..=504),
    };
    // `None` until an attempt fails. Then `Some(true)` if no attempt so far can have stored the batch.
    let mut is_unsent = None;
    loop {
        match (append(), is_unsent) {
            (Err(error), _) if is_outage(&error) && stopped.exit().is_none() => {
                if is_unsent.is_none() {
                    let failure = Failure::from(error.clone());
                    progress.note(&failure.context("trying again until it works").message);
                }
                is_unsent = Some(is_unsent != Some(false) && error.is_refusal());
                let wait = error.retry_after().unwrap_or_default();
                thread::sleep(wait.clamp(RETRY_AFTER, 20 * RETRY_AFTER));
            }
            (Err(error), Some(false)) => return Err(error.with_refusal(false)),
            (Ok(offsets), Some(_)) => {
                progress.note("appending again");
                return Ok(offsets);
            }
            (done, _) => return done,
        }
    }
}
