//! A server's *turn* to change a log: one round of catching up, appending and confirming.

use std::sync::Arc;

use super::{
    ServedLog,
    open_logs::OpenLog,
    writer::{Writer, reopened},
};
use crate::{Outcome, home::Racing};

/// A server's turn to change a log. Holds the engine and its generation when the turn began; `None` on a single server.
pub(super) struct Turn(Option<(Arc<OpenLog>, u64)>);

impl ServedLog {
    /// Opens the log, and begins this server's turn to change it.
    pub(super) fn begin_turn(&self, writer: &mut Writer) -> Outcome<Turn> {
        if writer.is_deleted {
            return Err(self.gone());
        }
        let open = self.ready(writer).map_err(|it| self.unless_erased(it))?;
        if !self.is_joined() {
            return Ok(Turn(None));
        }
        let log = open.joined()?;
        log.begin_turn();
        if let Err(error) = self.follow(writer) {
            writer.policy.forget_from(log.published());
            log.end_turn();
            return Err(self.unless_erased(error));
        }
        let generation = open.engine().generation();
        Ok(Turn(Some((open, generation))))
    }

    /// Ends a turn whose outcome is `done`. Fails as a lost race if its requests may have been checked against a stale
    /// end of the log. Even then, the appends below the log's published offset are stored.
    pub(super) fn end_turn(
        &self,
        writer: &mut Writer,
        turn: Turn,
        done: Outcome<()>,
    ) -> Outcome<()> {
        let Some((open, generation)) = turn.0 else {
            return done;
        };
        let log = open.joined()?;
        let done = match done.and_then(|()| Ok(log.confirm()?)) {
            Err(error) if error.is_lost_race() && open.engine().generation() != generation => {
                Err(reopened().into())
            }
            done => done,
        };
        writer.policy.forget_from(log.published());
        log.end_turn();
        done.map_err(|error| self.unless_erased(error))
    }
}
