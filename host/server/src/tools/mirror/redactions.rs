//! Applies the original's redactions to records that were already copied.

use std::{collections::BTreeSet, time::Duration};

use proglog::{Offset, Options};
use serde::Deserialize;

use super::{ChangedFiles, Pair, modified};
use crate::{
    Mode, Result,
    log::Redacted,
    metadata::{checkpoint, gaps::find_redacted},
};

/// Within this time, two changes of a directory may get the same timestamp.
const TIMESTAMP_STEP: Duration = Duration::from_millis(50);

/// The part of `state.json` that lists a server's redactions.
#[derive(Deserialize)]
struct StoredRedactions {
    redacted: Redacted,
}

impl Pair {
    /// Opens the original again if its directory has changed, because an open log keeps reading a file that was replaced.
    pub(super) fn reopen_if_changed(&mut self) -> Result<()> {
        let modified = self.target.as_ref().and_then(|_| modified(&self.from));
        if modified.is_some() && modified != self.modified {
            let settled = modified.filter(|it| !it.elapsed().is_ok_and(|age| age < TIMESTAMP_STEP));
            self.source = self.from.open(Mode::Read, Options::new())?;
            self.modified = settled;
        }
        Ok(())
    }

    /// Applies new redactions to the copy, or warns if its engine cannot redact. Call this before copying new records.
    pub(super) fn repeat_redactions(&mut self, files: &ChangedFiles) -> Result<()> {
        let Some(target) = &self.target else {
            return Ok(());
        };
        let (lowest, end) = (target.lowest_offset()?, target.next_offset()?);
        let state = files.iter().find(|it| it.0 == checkpoint::FILE);
        let listed = state.and_then(|it| serde_json::from_slice::<StoredRedactions>(&it.1).ok());
        let mut ranges = listed.map(|it| Vec::from(it.redacted)).unwrap_or_default();
        // Also search new or resized sealed segments: in a directory, every redaction produces one.
        let mut sealed = self.source.segments()?;
        let from = &self.from.backend;
        if self.id.is_none() && from.path().is_none() && from.can_rewrite() {
            // A remote top-level log has no redaction list or sealed segments. Rescan it when its generation changes.
            (sealed.iter_mut())
                .for_each(|it| (it.base, it.store_bytes) = (Offset(0), self.source.generation()));
        } else {
            sealed.pop();
        }
        for segment in sealed
            .iter()
            .filter(|it| !self.searched.contains(&(it.base, it.store_bytes)))
        {
            ranges.extend(find_redacted(
                &*self.source,
                segment.base.max(lowest).max(self.source.lowest_offset()?)..segment.next.min(end),
            )?);
        }
        let offsets = ranges
            .into_iter()
            .flat_map(|(first, last)| first.max(lowest.0)..last.saturating_add(1).min(end.0));
        for offset in offsets.map(Offset) {
            if self.has_only_in_copy(offset)? {
                self.redact_copy(offset)?;
            }
        }
        self.searched = BTreeSet::from_iter(sealed.iter().map(|it| (it.base, it.store_bytes)));
        Ok(())
    }

    fn has_only_in_copy(&self, offset: Offset) -> Result<bool> {
        let is_gone = offset < self.source.lowest_offset()?
            || offset < self.source.next_offset()? && self.source.locate(offset)?.gap.is_some();
        match &self.target {
            Some(target) if is_gone => Ok(target.locate(offset)?.gap.is_none()),
            _ => Ok(false),
        }
    }

    fn redact_copy(&mut self, offset: Offset) -> Result<()> {
        if !self.to.backend.can_rewrite() {
            self.to.backend.warn(&format!(
                "record {offset} was redacted, but {} cannot remove it; mirror to a new name, and delete this copy",
                self.to
            ));
            return Ok(());
        }
        if self.is_read_only {
            self.open_copy()?;
        }
        self.target
            .iter()
            .try_for_each(|it| it.redact(offset).map(drop))
    }
}
