//! *Staging* appends records to a served log's in-memory tail and to the journal, instead of to the log's files.

use std::{ops::Range, sync::Arc};

use proglog::{
    Offset, Record,
    embed::{Extension, LogEnd},
};

use super::{Entries, Membership};
use crate::{
    Error, Outcome, Result, ServerError,
    limits::blocking,
    log::{
        Append,
        locked::{LockedLog, Writer},
        open_logs,
        tail::Piece,
        view::Published,
    },
};

/// The state of a log that is appending to its tail. The policy's state includes the tail, and all earlier records are
/// durable.
pub(in crate::log) struct Staging {
    pub(in crate::log) lowest: Offset,
    pub(in crate::log) next: Offset,
    latest_ms: u64,
    pub(super) files: Files,
    /// The value of `Journal::opening` when `files` was determined.
    pub(in crate::log) opening: u64,
    /// Whether the journal has the tail's description.
    pub(super) is_described: bool,
    /// Set between the two steps of a checkpoint: the store is written, and the index is not.
    pub(super) written: Option<Box<Written>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Files {
    /// The engine has the files open.
    Open,
    Closed(LogEnd),
    /// The log exists only in the journal.
    Missing,
}

pub(super) struct Written {
    pub(super) extension: Extension,
    pub(super) description: Option<Arc<[u8]>>,
}

impl Staging {
    pub(super) fn new(offsets: Range<Offset>, latest_ms: u64, files: Files, opening: u64) -> Self {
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

    /// Returns whether a checkpoint has written the tail, but not yet indexed it.
    pub(in crate::log) fn is_in_checkpoint(&self) -> bool {
        self.written.is_some()
    }
}

impl Membership {
    /// Stores an append in the journal: adds its frames to the tail and to `entries`. Readers do not see them yet.
    pub(super) fn stage(
        &self,
        writer: &mut Writer,
        view: &Published,
        append: &Append<'_>,
        entries: &mut Entries,
    ) -> Outcome<Range<Offset>> {
        let staging = writer.staging.as_mut().ok_or(ServerError::Busy)?;
        let (sequencer, next) = (&self.journal.sequencer, staging.next);
        let encoded = sequencer.encode(append.records, append.options, next, staging.latest_ms);
        let (offsets, frames) = encoded.map_err(Error::from)?;
        let is_creation = !staging.is_described && staging.files == Files::Missing;
        if !std::mem::replace(&mut staging.is_described, true) {
            (view.borrow().tail.description.iter()).for_each(|it| entries.description(self, it));
        }
        if !frames.is_empty() {
            entries.frames(self, frames.as_bytes(), is_creation && next == Offset(0));
            let piece = Piece {
                offsets: offsets.clone(),
                frames: frames.as_bytes().into(),
            };
            view.change_tail(|tail| tail.insert(piece));
            staging.next = offsets.end;
            staging.latest_ms = latest_ms_of(frames.flatten()).unwrap_or(staging.latest_ms);
        }
        Ok(offsets)
    }
}

/// Returns whether appends can go to the tail without any preparation. A read may have left the senders unloaded.
pub(super) fn can_stage(writer: &mut Writer, opening: u64) -> bool {
    writer.require_senders();
    let is_current = |it: &Staging| !matches!(it.files, Files::Closed(_)) || it.opening == opening;
    writer.is_settled && !writer.is_deleted && writer.staging.as_ref().is_some_and(is_current)
}

/// Publishes the staged records if the journal append succeeded. After a failure they may still be in the journal,
/// so their offsets must not be reused: they stay hidden until the next request stores them in the log's own files.
/// Returns whether the log has a tail.
pub(super) fn finish_staging(locked: &mut LockedLog<'_>, appended: &Result<()>) -> bool {
    if let Err(error) = appended.clone().and_then(|()| locked.publish()) {
        locked.writer.fail(&error);
    } else if locked.writer.policy.needs_maintenance()
        && let Some(log) = locked.log.this.upgrade()
    {
        blocking::spawn(move || log.maintain(false));
    }
    if open_logs::are_senders_over_budget() {
        blocking::spawn(open_logs::limit_senders);
    }
    locked.log.view().has_tail()
}

pub(super) fn latest_ms_of(records: impl Iterator<Item = Record>) -> Option<u64> {
    records.filter_map(|it| it.latest_ms()).last()
}
