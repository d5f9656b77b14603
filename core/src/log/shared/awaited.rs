//! Appends that async code can await. They wait in a queue for the sealer thread, which appends them in order and then
//! syncs once for all. Any other call that changes the log first does that work itself, so it overtakes none of them.

pub(crate) mod queue;

use std::sync::Arc;

use self::queue::{AppendQueue, AppendTarget, Outcome, Queued};
use super::{
    appender::{Appender, PendingAppend},
    directory::Directory,
    scheduler::Scheduler,
};
use crate::{AppendOptions, Error, NewRecord, storage::Backend};

/// Hands awaited appends to the sealer thread.
pub(crate) struct AwaitedAppends<B: Backend> {
    pub(crate) queue: AppendQueue<PendingAppend<B>>,
    scheduler: Arc<Scheduler<B>>,
    directory: Arc<Directory<B>>,
}

impl<B: Backend> AwaitedAppends<B> {
    pub(crate) fn new(scheduler: &Arc<Scheduler<B>>, directory: &Arc<Directory<B>>) -> Self {
        Self {
            queue: AppendQueue::default(),
            scheduler: Arc::clone(scheduler),
            directory: Arc::clone(directory),
        }
    }

    /// Gives an append to the sealer thread. Appends at once if no such thread can be started.
    pub(crate) fn submit(
        &self,
        appender: &Appender<B>,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Arc<Outcome> {
        let outcome = Arc::<Outcome>::default();
        if self.directory.status().is_inherited() {
            // The future fails by itself.
            return outcome;
        }
        let mut append = Some(Queued::new(records, options, &outcome));
        self.scheduler.sealer().submit(|has_appends| {
            *has_appends = true;
            if let Some(append) = append.take() {
                self.queue.push(append);
            }
        });
        if let Some(mut append) = append {
            let appended = if self.scheduler.sealer().lock().is_stopped {
                let poisoned = self.directory.status().check_poisoned().err();
                Err(poisoned.map_or(Error::Closed, Error::from))
            } else {
                if self.queue.bytes() != 0 {
                    self.queue.append_queued(appender);
                }
                append.begin(appender).and_then(|it| appender.finish(it))
            };
            append.complete(appended);
        }
        outcome
    }
}

#[cfg(test)]
mod tests;
