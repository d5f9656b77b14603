//! Keeps a stream's policy in step with the other servers that append to it.

use std::time::Duration;

use proglog::Offset;
use proglog_engine::{joined::lost_race, numbers::FilesVersion};

use super::StreamPolicy;
use crate::{
    Engine, ErrorKind, Outcome, ServerError,
    log::{Change, rewritable},
    metadata::{
        checkpoint::{self, Checkpoint},
        summary,
    },
};

#[derive(Default)]
pub(super) struct Following {
    /// The lowest offset when the metadata was last read.
    pub(super) lowest: Offset,
    /// The versions of the summary and of the checkpoint that were last read.
    pub(super) summary_version: FilesVersion,
    pub(super) checkpoint_version: FilesVersion,
}

impl StreamPolicy {
    /// Reads the summary and the revision again, if their files have changed.
    pub(super) fn follow_files(&mut self, engine: &dyn Engine) -> Outcome<()> {
        let home = self.file.home();
        let Some((following, joined)) = self.following.as_mut().zip(home.joined()) else {
            return Ok(());
        };
        let lowest = engine.lowest_offset()?;
        // Read the summary before the revision, because a withdrawal changes them in the opposite order.
        if let Some(version) = joined.changed_after(summary::FILE, following.summary_version)? {
            self.summary = summary::describe(home)?.map(Into::into);
            following.summary_version = version;
        }
        if let Some(version) =
            joined.changed_after(checkpoint::FILE, following.checkpoint_version)?
        {
            self.checkpoint.read_removals(home)?;
            following.checkpoint_version = version;
        }
        following.lowest = lowest;
        self.changed(engine)
    }

    /// Does the work of [`Policy::prepare`](crate::log::Policy::prepare).
    pub(super) fn prepare_joined(&mut self, engine: &dyn Engine, change: Change) -> Outcome<bool> {
        match change {
            Change::CutAfter(offset) if offset.next() >= self.end().offset => return Ok(false),
            Change::CutAfter(_) | Change::Redact(_) | Change::Compact => {
                if rewritable(engine).is_some() {
                    let prepared =
                        self.checkpoint
                            .prepare_rewrite(engine, self.file.home(), change);
                    prepared.map_err(|it| as_race(it.into()))?;
                }
            }
            Change::RemoveBefore(_) => {
                let noted = self.checkpoint.note_change(engine, change);
                if noted.map_err(|it| as_race(it.into()))? {
                    self.store_checkpoint(engine)?;
                }
            }
            Change::Skip | Change::WithdrawSummary => {
                self.checkpoint.revise_stored(self.file.home())?
            }
            Change::ReplaceState | Change::StoreSummary | Change::Configure => {}
        }
        Ok(true)
    }

    /// Does the work of [`Policy::finish`](crate::log::Policy::finish).
    pub(super) fn finish_joined(&mut self, engine: &dyn Engine, change: Change) -> Outcome<()> {
        match change {
            Change::Skip => self.checkpoint.revise_stored(self.file.home())?,
            Change::Redact(offset) => {
                self.checkpoint.note_redaction(engine, offset)?;
                self.store_checkpoint(engine)?;
            }
            Change::Compact if rewritable(engine).is_some() => {
                let summary_bytes = self.summary.as_ref().map_or(0, |it| it.bytes);
                Checkpoint::note_compacted(engine, self.file.home(), summary_bytes)?;
            }
            _ => {}
        }
        self.follow_files(engine)
    }
}

/// Returns how stale a stream's shared last-use time may become before a server updates it.
pub(in crate::streams) fn use_step(ttl_seconds: u64) -> Duration {
    (Duration::from_secs(ttl_seconds) / 16).max(Duration::from_millis(100))
}

/// Treats records that vanish during a call as a lost race against another server's retention.
pub(in crate::streams) fn as_race(error: ServerError) -> ServerError {
    match error.log_kind() {
        Some(ErrorKind::OffsetOutOfRange) => lost_race().into(),
        _ => error,
    }
}
