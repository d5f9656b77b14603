//! Merges checkpoints into the `state.json` that joined servers share. Only a cut lowers its `end`, and a merge keeps
//! all servers' removed effects, so the file covers every record that any server has removed.

use std::num::NonZero;

use proglog::{Offset, format::Frame};
use proglog_engine::{catalog::EndParts, numbers::FilesVersion};

use super::{Checkpoint, FILE, VERSION, fingerprint_before};
use crate::{
    Engine, Home, Result,
    log::{check_edition, edition_of, flush},
    metadata::state::{Effect, State},
    storage::home::until_won,
};

impl Checkpoint {
    /// Ends a commit. Reverts its appends from this offset on, which were not stored.
    pub(crate) fn forget_from(&mut self, offset: Offset) {
        let undo = self.undo.iter_mut().flat_map(|it| it.drain(..).rev());
        undo.take_while(|it| it.offset >= offset)
            .for_each(|it| self.state.undo(it));
        self.next = self.next.min(offset);
    }

    pub(super) fn store_joined(&mut self, engine: &dyn Engine, home: &Home) -> Result<()> {
        // The flush fails if the state includes effects of appends that lost a race.
        flush(engine)?;
        let (lowest, end) = (engine.lowest_offset()?, self.next);
        (self.version, self.end, self.last) = (VERSION, end, fingerprint_before(engine, end)?);
        until_won(|| {
            let version = home.version()?;
            // Return a stale edition's error without retrying: only the caller can catch up.
            if let Err(error) = check_edition(engine, edition_of(engine)) {
                return Ok(Err(error));
            }
            self.merge(home, lowest, version).map(Ok)
        })??;
        (self.is_stale, self.unstored_bytes) = (false, 0);
        Ok(())
    }

    /// Merges this checkpoint into the file, conditional on the metadata `version`.
    fn merge(&mut self, home: &Home, lowest: Offset, version: FilesVersion) -> Result<()> {
        let (mut stored, end) = (Self::read(home)?, self.end);
        self.revision.number = stored.revision.number;
        self.compacted_bytes = stored.compacted_bytes;
        self.refusals.clone_from(&stored.refusals);
        self.redacted.add(stored.redacted.ranges());
        let before = stored.removed.take().unwrap_or_default();
        let removed = self.removed.get_or_insert_default();
        removed.splice(..0, before.iter().cloned());
        // A file written by an earlier release lacks the record producers.
        let is_old = stored.state.unseen_below == State::all_unseen();
        let knows_more = (self.is_stale || is_old) && stored.end == end;
        if stored.end < end || stored.is_stale || knows_more {
            self.tidy(lowest);
            self.file_bytes = home.write_json_if(FILE, self, version)?;
            return Ok(());
        }
        if is_old {
            for effect in removed.iter() {
                stored.state.remember(effect.clone());
            }
        }
        stored.removed = self.removed.clone();
        stored.tidy(lowest);
        if stored.removed != Some(before) || stored.redacted != self.redacted {
            (stored.version, stored.redacted) = (VERSION, self.redacted.clone());
            home.write_json_if(FILE, &stored, version)?;
        }
        self.removed = stored.removed;
        Ok(())
    }

    /// Reloads `revision`, `redacted` and `compacted_bytes` from the file.
    pub(crate) fn read_removals(&mut self, home: &Home) -> Result<()> {
        let stored = Self::read_partly(home)?;
        (self.revision.number, self.redacted) = (stored.revision.number, stored.redacted);
        self.compacted_bytes = stored.compacted_bytes;
        Ok(())
    }

    /// Returns the revision's number and [`State::closed_at`], as a load would find them. Returns `None` if that needs more
    /// than the last frame, or must first finish a cut.
    pub(crate) fn revision_and_closure(
        home: &Home,
        parts: &EndParts,
        own: Offset,
    ) -> Option<(u64, Option<Offset>)> {
        let mut stored = Self::parse(home, parts.checkpoint.clone());
        if stored.cut != NonZero::new(parts.edition.cut.0) || stored.end > parts.next {
            return None;
        }
        if stored.end.max(own).max(parts.lowest) < parts.next {
            let Some(Frame::Record(last)) = &parts.last else {
                return None;
            };
            stored.state.apply(Effect::of(last, own));
        }
        Some((stored.revision.number, stored.state.closed_at()))
    }

    /// Begins a new revision directly in the file, so that all servers see the same one.
    pub(crate) fn revise_stored(&mut self, home: &Home) -> Result<()> {
        let stored = Self::change_stored(home, |it| it.revision.renew())?;
        self.revision.number = stored.revision.number;
        Ok(())
    }

    /// Changes the file, and returns its new content.
    pub(super) fn change_stored(home: &Home, change: impl Fn(&mut Self)) -> Result<Self> {
        until_won(|| {
            let version = home.version()?;
            let mut stored = Self::read(home)?;
            stored.version = VERSION;
            change(&mut stored);
            home.write_json_if(FILE, &stored, version)?;
            Ok(stored)
        })
    }
}
