//! A server's *turn* to change a log: one round of catching up, appending and confirming.

use std::sync::Arc;

use super::ClusteredLog;
use crate::{
    Outcome,
    log::{
        locked::{LockedLog, reopened},
        open_logs::OpenLog,
    },
    storage::home::Racing,
};

pub(in crate::log) struct Turn {
    open: Arc<OpenLog>,
    /// The engine's generation when the turn began.
    generation: u64,
}

impl Turn {
    pub(in crate::log) fn begin(
        clustered: ClusteredLog<'_>,
        locked: &mut LockedLog<'_>,
        open: Arc<OpenLog>,
    ) -> Outcome<Self> {
        let log = open.joined()?;
        log.begin_turn();
        if let Err(error) = clustered.follow(locked) {
            locked.writer.policy.forget_from(log.published());
            log.end_turn();
            return Err(locked.log.unless_erased(error));
        }
        let generation = open.engine().generation();
        Ok(Self { open, generation })
    }

    /// Ends a turn whose outcome is `done`. Fails as a lost race if its requests may have been checked against a stale
    /// end of the log. Even then, the appends below the log's published offset are stored.
    pub(in crate::log) fn end(self, locked: &mut LockedLog<'_>, done: Outcome<()>) -> Outcome<()> {
        let Self { open, generation } = self;
        let log = open.joined()?;
        let done = match done.and_then(|()| Ok(log.confirm()?)) {
            Err(error) if error.is_lost_race() && open.engine().generation() != generation => {
                Err(reopened().into())
            }
            done => done,
        };
        locked.writer.policy.forget_from(log.published());
        log.end_turn();
        done.map_err(|error| locked.log.unless_erased(error))
    }
}
