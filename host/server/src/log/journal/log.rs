//! A served log that is a member of the journal.
//!
//! `loading.rs` prepares the log for staging, and `storing.rs` writes the tail to the log's files. Both avoid opening the
//! log for writing. Code that needs the engine calls `LockedLog::ready`, which first stores the tail. If storing fails,
//! `overlay.rs` serves the reads.

mod loading;
mod overlay;
mod storing;

use std::{path::Path, sync::Arc};

use proglog::Offset;

use super::{
    Journal, Membership,
    staging::{Files, Staging},
};
use crate::{
    Home, Outcome, ServerError,
    log::{
        Appended, Request, ServedLog,
        commit::{Way, send},
    },
};

/// The operations that exist only for a member of the journal, from [`ServedLog::journaled`].
#[derive(Clone, Copy)]
pub(crate) struct JournaledLog<'a> {
    log: &'a ServedLog,
    pub(super) member: &'a Membership,
    journal: &'a Journal,
    home: &'a Home,
    /// The log's directory. It does not exist yet if the log is only in the journal.
    path: &'a Path,
}

impl<'a> JournaledLog<'a> {
    /// Returns `None` unless the log is stored in a directory.
    pub(in crate::log) fn new(log: &'a ServedLog, member: &'a Membership) -> Option<Self> {
        let home = log.home();
        Some(Self {
            log,
            member,
            journal: &member.journal,
            home,
            path: home.backend.path()?,
        })
    }

    /// Counts the log as busy, and returns whether this request should go to the journal.
    pub(crate) fn accepts(&self, request: &dyn Request) -> bool {
        self.member.accepts(request)
    }

    /// Creates the log in the journal, with its description and its first records. Fails with `Busy`, and writes
    /// nothing, if the journal has no room or the log's directory exists.
    pub(crate) async fn create(
        &self,
        description: Arc<[u8]>,
        messages: impl Request,
    ) -> Outcome<Appended> {
        let log = self.log.this.upgrade().ok_or(ServerError::Bug)?;
        self.describe_new(description);
        send(&log, Box::new(messages), None, Way::Creation, true).await
    }

    /// Prepares a log that has no files yet for [`JournaledLog::create`]. Touches no files.
    fn describe_new(&self, description: Arc<[u8]>) {
        self.log.locked(|locked| {
            let mut staging = Staging::new(Offset(0)..Offset(0), 0, Files::Missing, 0);
            staging.is_described = false;
            locked.writer.staging = Some(staging);
            (self.log.view()).change_tail(|tail| tail.description = Some(description));
        });
    }

    pub(super) fn may_have_directory(&self) -> bool {
        self.journal.disk.exists(self.path).unwrap_or(true)
    }

    /// Durably creates the directory of a log that may exist only in the journal.
    pub(in crate::log) fn make_directory(&self) -> Outcome<()> {
        let is_needed = self.log.view().borrow().tail.description.is_some();
        if is_needed {
            self.journal.make_directory(self.path)?;
        }
        Ok(())
    }
}
