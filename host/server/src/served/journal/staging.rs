//! *Staging* appends records to a served log's in-memory tail and to the journal, instead of to the log's files.
//!
//! `loading.rs` prepares a log for staging, and `storing.rs` writes the tail to the log's files. Both avoid opening the
//! log for writing. Code that needs the engine calls [`ServedLog::ready`], which first stores the tail. If storing
//! fails, `overlay.rs` serves the reads.

#[path = "log/loading.rs"]
mod loading;
#[path = "log/overlay.rs"]
mod overlay;
#[path = "log/storing.rs"]
mod storing;

use std::{ops::Range, path::Path, sync::Arc};

use proglog::{Offset, Record};

use super::{
    Append, Membership, ServedLog, Tail,
    journal::Entries,
    open_logs,
    tail::Piece,
    writer::{Files, Staging, Writer},
};
use crate::{Error, Home, Outcome, Result, ServerError, blocking, lock};

impl Writer {
    /// Returns whether appends can go to the tail without any preparation. A read may have left the senders unloaded.
    pub(super) fn can_stage(&mut self, opening: u64) -> bool {
        self.require_senders();
        let is_current =
            |it: &Staging| !matches!(it.files, Files::Closed(_)) || it.opening == opening;
        self.is_settled && !self.is_deleted && self.staging.as_ref().is_some_and(is_current)
    }
}

impl ServedLog {
    /// Returns the log's membership, home and directory, if it can use the journal.
    pub(super) fn journaled(&self) -> Option<(&Membership, &Home, &Path)> {
        let home = self.home()?;
        Some((self.member()?, home, home.backend.path()?))
    }

    /// Changes the tail without waking readers.
    pub(super) fn change_tail<T: Default>(&self, change: impl FnOnce(&mut Tail) -> T) -> T {
        self.change_view(|view| change(&mut view.tail))
    }

    /// Prepares a log that has no files yet for [`ServedLog::create`]. Touches no files.
    pub(super) fn describe_new(&self, description: Arc<[u8]>) {
        let writer = &mut *lock(&self.writer);
        let mut staging = Staging::new(Offset(0)..Offset(0), 0, Files::Missing, 0);
        staging.is_described = false;
        writer.staging = Some(staging);
        self.change_tail(|tail| tail.description = Some(description));
    }

    /// Stores an append in the journal: adds its frames to the tail and to `entries`. Readers do not see them yet.
    pub(super) fn stage(
        &self,
        writer: &mut Writer,
        append: &Append<'_>,
        entries: &mut Entries,
    ) -> Outcome<Range<Offset>> {
        let both = self.member().zip(writer.staging.as_mut());
        let (member, staging) = both.ok_or(ServerError::Busy)?;
        let (sequencer, next) = (&member.journal.sequencer, staging.next);
        let encoded = sequencer.encode(append.records, append.options, next, staging.latest_ms);
        let (offsets, frames) = encoded.map_err(Error::from)?;
        let is_creation = !staging.is_described && staging.files == Files::Missing;
        if !std::mem::replace(&mut staging.is_described, true) {
            (self.view.borrow().tail.description.iter())
                .for_each(|it| entries.description(member, it));
        }
        if !frames.is_empty() {
            entries.frames(member, frames.as_bytes(), is_creation && next == Offset(0));
            let piece = Piece {
                offsets: offsets.clone(),
                frames: frames.as_bytes().into(),
            };
            self.change_tail(|tail| tail.insert(piece));
            staging.next = offsets.end;
            staging.latest_ms = latest_ms_of(frames.flatten()).unwrap_or(staging.latest_ms);
        }
        Ok(offsets)
    }

    /// Publishes the staged records if the journal append succeeded. After a failure they may still be in the journal,
    /// so their offsets must not be reused: they stay hidden until the next request stores them in the log's own files.
    /// Returns whether the log has a tail.
    pub(super) fn finish_staging(&self, writer: &mut Writer, appended: &Result<()>) -> bool {
        if let Err(error) = appended.clone().and_then(|()| self.publish(writer)) {
            writer.fail(&error);
        } else if writer.policy.needs_maintenance()
            && let Some(log) = self.this.upgrade()
        {
            blocking::spawn(move || log.maintain(false));
        }
        if open_logs::are_senders_over_budget() {
            blocking::spawn(open_logs::limit_senders);
        }
        self.has_tail()
    }
}

fn latest_ms_of(records: impl Iterator<Item = Record>) -> Option<u64> {
    records.filter_map(|it| it.latest_ms()).last()
}

impl Staging {
    fn new(offsets: Range<Offset>, latest_ms: u64, files: Files, opening: u64) -> Self {
        Self {
            lowest: offsets.start,
            next: offsets.end,
            latest_ms,
            files,
            opening,
            is_described: true,
            written: None,
        }
    }
}
