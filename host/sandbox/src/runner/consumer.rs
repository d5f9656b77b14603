//! Opens, commits and removes consumers. The guest keeps their cursors, and a [`Follower`] reads their records.

use std::sync::Arc;

use proglog::{
    Result,
    embed::{Postponed, Progress},
};
use proglog_engine::lock;

use super::{Runner, subscription::Follower};
use crate::guest::Guest;

impl Runner {
    /// Returns a consumer's reader, and its claim of the name.
    pub(crate) fn open_consumer(self: &Arc<Self>, name: &str) -> Result<(Follower, Arc<str>)> {
        let name = self.claims.claim(name)?;
        // A removal in steps has chosen its segments without a new consumer. A truncation must find the reader.
        let _alone = lock(&self.turns.removing);
        let Progress { next, passed } = self.change(|guest| guest.open_consumer(&name))?;
        let follower = Follower::new(self, passed);
        if next < passed {
            follower.truncation().note(next);
        }
        Ok((follower, name))
    }

    pub(crate) fn remove_consumer(&self, name: &str) -> Result<bool> {
        let _claim = self.claims.claim(name)?;
        self.change(|guest| guest.remove_consumer(name))
    }
}

impl Follower {
    /// Durably stores the offset as that of the consumer `name`.
    pub(crate) fn commit(&self, name: &str) -> Result<()> {
        let (log, offset) = (&*self.log, self.offset());
        log.check_owner()?;
        let _wakes = Postponed::begin();
        // Sync here, because the guest would keep other calls waiting meanwhile.
        if offset > log.call(Guest::durable_offset)? {
            log.sync()?;
        }
        // A truncation holds the guest's lock. So it is either part of the progress, or will find the new cursor.
        let progress = || Progress::of(offset, self.truncation().peek());
        let ticket = log.change_quietly(None, |guest| guest.begin_commit(name, progress()))?;
        ticket.wait(|| {
            // The guest is locked during this sync, so a loop of commits would keep all other calls out.
            log.turns.give_way();
            log.change(Guest::sync_commits)
        })
    }
}
