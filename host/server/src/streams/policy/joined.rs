//! Keeps a stream's policy in step with the other servers that append to it.

use std::time::Duration;

use proglog::{Offset, Retention};
use proglog_engine::joined::{JoinedLog, lost_race};

use super::StreamPolicy;
use crate::{
    Engine, ErrorKind, Outcome, ServerError,
    metrics::METRICS,
    served::{Change, Policy, sound_records},
    streams::{
        checkpoint::{self, Checkpoint},
        state::{Effect, Undo},
        summary,
    },
};

#[derive(Default)]
pub(super) struct Following {
    /// Reverts the effects of this commit, oldest first.
    pub(super) undo: Vec<Undo>,
    /// The lowest offset when the metadata was last read.
    lowest: Offset,
    /// The versions of the summary and of the checkpoint that were last read.
    summary_version: u64,
    checkpoint_version: u64,
}

impl StreamPolicy {
    /// Loads the checkpoint, which another server may write at any time, and replays the records after it.
    pub(super) fn load_joined(&mut self, engine: &dyn Engine, log: &dyn JoinedLog) -> Outcome<()> {
        let (home, own) = (&self.file.home, self.config.own_start());
        loop {
            let (lowest, next) = (engine.lowest_offset()?, log.published());
            let loaded = Checkpoint::load(engine, home, own, Vec::new());
            if loaded.as_ref().is_ok_and(|it| it.missing.is_some()) {
                log.look()?;
                log.catch_up()?;
            }
            // The effects of records that were removed meanwhile are only in a later checkpoint.
            if (lowest, next) == (engine.lowest_offset()?, log.published()) {
                self.checkpoint = loaded?;
                self.following = Some(Box::new(Following {
                    lowest,
                    ..Following::default()
                }));
                return Ok(());
            }
        }
    }

    pub(super) fn follow_records(&mut self, engine: &dyn Engine) -> Outcome<bool> {
        let (from, next, mut bytes) = (self.next, engine.next_offset()?, 0);
        let read = sound_records(engine, from..next, |record| {
            self.checkpoint.state.apply(Effect::of(record));
            bytes += record.frame().len() as u64;
        });
        let lowest = engine.lowest_offset()?;
        if lowest > from {
            return Ok(false);
        }
        read?.inspect(|error| METRICS.report_damage(&self.file.home.to_string(), error));
        self.count(next, bytes);
        // A summary may have replaced the records.
        if self
            .following
            .as_ref()
            .is_some_and(|it| it.lowest != lowest)
        {
            self.follow_files(engine)?;
        }
        self.changed(engine).map(|()| true)
    }

    /// Reads the summary and the revision again, if their files have changed.
    pub(super) fn follow_files(&mut self, engine: &dyn Engine) -> Outcome<()> {
        let home = &self.file.home;
        let Some((following, joined)) = self.following.as_mut().zip(home.joined()) else {
            return Ok(());
        };
        let lowest = engine.lowest_offset()?;
        // Read the summary first: a withdrawal changes the revision before it.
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

    pub(super) fn undo_from(&mut self, offset: Offset) {
        let undo = self
            .following
            .iter_mut()
            .flat_map(|it| it.undo.drain(..).rev());
        for undo in undo.take_while(|it| it.offset >= offset) {
            self.checkpoint.state.undo(undo);
        }
        self.next = self.next.min(offset);
    }

    /// Enforces retention, but only on records whose effects this server knows.
    pub(super) fn retain_joined(
        &mut self,
        engine: &dyn Engine,
        log: &dyn JoinedLog,
        retention: &Retention,
    ) -> Outcome<()> {
        let (retention, now_ms) = self.settings.clock.guard(retention);
        let from = engine.retained_from(&retention, Some(now_ms));
        let from = from.map_err(|it| as_race(it.into()))?.min(log.published());
        self.prepare(engine, Change::RemoveBefore(from))?;
        Ok(engine.truncate_before(from)?)
    }

    /// Does the work of [`Policy::prepare`].
    pub(super) fn prepare_joined(&mut self, engine: &dyn Engine, change: Change) -> Outcome<bool> {
        match change {
            Change::CutAfter(offset) => return Ok(offset.next() < self.end().offset),
            Change::RemoveBefore(offset) if offset > self.next => {
                let (lowest, next) = (engine.lowest_offset()?, self.next);
                let error = proglog::Error::OffsetOutOfRange {
                    offset,
                    lowest,
                    next,
                };
                let (error, offsets) = (error.into(), lowest..next);
                return Err(ServerError::NoSuchRecord { error, offsets });
            }
            Change::RemoveBefore(_) => {
                let noted = (self.checkpoint).note_change(engine, self.config.own_start(), change);
                if noted.map_err(|it| as_race(it.into()))? {
                    self.store_checkpoint(engine)?;
                }
            }
            Change::Skip | Change::WithdrawSummary => {
                self.checkpoint.revise_stored(&self.file.home)?
            }
            Change::Redact(_) | Change::Compact | Change::ReplaceState | Change::StoreSummary => {}
        }
        Ok(true)
    }

    /// Does the work of [`Policy::finish`].
    pub(super) fn finish_joined(&mut self, engine: &dyn Engine, change: Change) -> Outcome<()> {
        if let Change::Skip = change {
            self.checkpoint.revise_stored(&self.file.home)?;
        }
        self.follow_files(engine)
    }
}

/// Returns how much older than its last use the shared last use of a stream may be, before a server shares it again.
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
