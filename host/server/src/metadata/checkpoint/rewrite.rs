//! Keeps the metadata of joined servers in step with cuts, redactions and compactions.
//!
//! The state is saved before any record is removed. A cut itself changes only the log. The next server to load the log
//! adjusts the metadata before it serves requests, so the server that made the cut may safely crash at any time.

use std::num::NonZero;

use proglog::Offset;
use proglog_engine::joined::{Rewritable, lost_race};

use super::{Checkpoint, FILE, VERSION};
use crate::{
    Engine, Home, Result,
    log::{
        Change, Readers,
        intact::{fingerprint_before, store_bytes},
    },
    metadata::{positions, summary},
};

impl Checkpoint {
    /// Stores all that must survive a [rewrite](Change::is_rewrite).
    pub(crate) fn prepare_rewrite(
        &mut self,
        engine: &dyn Engine,
        home: &Home,
        change: Change,
    ) -> Result<()> {
        if let Change::Redact(offset) = change {
            self.note_change(engine, change)?;
            self.note_redaction(engine, offset)?;
        }
        self.store(engine, home)?;
        let lowest = engine.lowest_offset()?;
        let stored = Self::change_stored(home, |stored| {
            // Drop the effects from the stored checkpoint. If dropped only in memory, a merge would restore them.
            if let Change::Compact = change {
                stored.note_compaction(engine, lowest);
                stored.tidy(lowest);
            }
            stored.revision.renew();
        })?;
        (self.revision.number, self.removed) = (stored.revision.number, stored.removed);
        Ok(())
    }

    /// Stores the size that a compaction has left, from which all servers measure the log's growth.
    pub(crate) fn note_compacted(
        engine: &dyn Engine,
        home: &Home,
        summary_bytes: u64,
    ) -> Result<()> {
        let bytes = store_bytes(engine)? + summary_bytes;
        Self::change_stored(home, |it| it.compacted_bytes = bytes).map(drop)
    }

    /// Adjusts the metadata files to the log's end after a cut, writing `state.json` last. Each write is conditional on
    /// a version read before the end was checked, so a slow server cannot overwrite newer data.
    pub(super) fn finish_cut(
        engine: &dyn Engine,
        log: &dyn Rewritable,
        home: &Home,
        own: Offset,
    ) -> Result<()> {
        let (edition, end) = (log.edition(), engine.next_offset()?);
        loop {
            let version = home.version()?;
            let tip = engine.joined().map(|it| it.look()).transpose()?;
            if tip.is_none_or(|it| (it.edition, it.next) != (edition, end)) {
                return Err(lost_race());
            }
            if summary::describe(home)?.is_some_and(|it| it.offset > Some(end)) {
                log.remove_file_if(summary::FILE, version)?;
            } else if !Readers::move_back_if(home, end, version)?
                && !positions::note_cut_if(home, end, version)?
            {
                let mut this = Self::read(home)?.replay_once(engine, home, own, &[])?;
                (this.version, this.cut) = (VERSION, NonZero::new(edition.cut.0));
                (this.end, this.last) = (end, fingerprint_before(engine, end)?);
                this.tidy(engine.lowest_offset()?);
                return home.write_json_if(FILE, &this, version).map(drop);
            }
        }
    }
}
