//! Applies the original's redactions to records that were already copied.

use std::{collections::BTreeSet, time::Duration};

use proglog::{GapCause, Offset, report::SegmentSummary};
use serde::Deserialize;

use super::{ChangedFiles, LiveKeys, Pair, modified, warnings::UNREDACTED};
use crate::{
    Result,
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
    /// Brings the original up to date. Reopens it if its directory has changed, because an open log keeps reading a file
    /// that was replaced.
    pub(super) fn refresh_source(&mut self) -> Result<()> {
        let modified = modified(&self.from);
        if self.source.is_open() && (modified.is_none() || modified == self.modified) {
            return self.source.get()?.refresh();
        }
        self.source.close()?;
        self.modified = modified.filter(|it| !it.elapsed().is_ok_and(|age| age < TIMESTAMP_STEP));
        self.source.get().map(drop)
    }

    /// Returns whether the original has segments that were not searched for redactions yet.
    pub(super) fn may_have_redactions(&self) -> Result<bool> {
        Ok(self.sealed()?.iter().any(|it| !self.is_searched(it)))
    }

    fn is_searched(&self, segment: &SegmentSummary) -> bool {
        self.searched.contains(&(segment.base, segment.store_bytes))
    }

    /// Returns the original's sealed segments. In a directory, every redaction adds or resizes one.
    fn sealed(&self) -> Result<Vec<SegmentSummary>> {
        let (source, from) = (self.source.get()?, &self.from.backend);
        let mut sealed = source.segments()?;
        if self.id.is_none() && from.path().is_none() && from.can_rewrite() {
            // A remote top-level log has no redaction list or sealed segments. Rescan it when its generation changes.
            (sealed.iter_mut())
                .for_each(|it| (it.base, it.store_bytes) = (Offset(0), source.generation()));
        } else {
            sealed.pop();
        }
        Ok(sealed)
    }

    /// Applies new redactions to the copy, or warns if its engine cannot redact. Call this before copying new records.
    pub(super) fn repeat_redactions(&mut self, files: &ChangedFiles) -> Result<()> {
        let (lowest, end) = (self.copy()?.lowest_offset()?, self.next()?);
        let state = files.iter().find(|it| it.0 == checkpoint::FILE);
        let listed = state.and_then(|it| serde_json::from_slice::<StoredRedactions>(&it.1).ok());
        let mut ranges = listed.map(|it| Vec::from(it.redacted)).unwrap_or_default();
        let (source, sealed) = (self.source.get()?, self.sealed()?);
        // A segment may begin with a gap that begins before its base.
        let firsts = [lowest].into_iter().chain(sealed.iter().map(|it| it.next));
        for (segment, first) in (sealed.iter().zip(firsts)).filter(|it| !self.is_searched(it.0)) {
            let first = first
                .min(segment.base)
                .max(lowest)
                .max(source.lowest_offset()?);
            ranges.extend(find_redacted(source, first..segment.next.min(end))?);
        }
        let offsets = ranges
            .into_iter()
            .flat_map(|(first, last)| first.max(lowest.0)..last.saturating_add(1).min(end.0));
        let mut had_key = false;
        for offset in offsets.map(Offset) {
            if self.has_only_in_copy(offset)? {
                had_key |= self.copy()?.read(offset).is_ok_and(|it| it.key().is_some());
                self.redact_copy(offset)?;
            }
        }
        if had_key && self.to.backend.can_rewrite() {
            // An earlier value, which the original has compacted, may now be the key's last.
            self.remove_deleted_keys(GapCause::Redacted)?;
        }
        self.searched = BTreeSet::from_iter(sealed.iter().map(|it| (it.base, it.store_bytes)));
        Ok(())
    }

    fn has_only_in_copy(&self, offset: Offset) -> Result<bool> {
        let source = self.source.get()?;
        let is_gone = offset < source.lowest_offset()?
            || offset < source.next_offset()? && source.locate(offset)?.gap.is_some();
        Ok(is_gone && self.copy()?.locate(offset)?.gap.is_none())
    }

    pub(super) fn redact_copy(&mut self, offset: Offset) -> Result<()> {
        if !self.to.backend.can_rewrite() {
            self.to.backend.warn(&format!(
                "record {offset} was redacted, but {} cannot remove it; mirror to a new name, and delete this copy",
                self.to
            ));
            self.warnings.insert(UNREDACTED);
            return Ok(());
        }
        self.open_copy()?;
        self.keys = LiveKeys::default();
        self.copy()?.redact(offset).map(drop)
    }
}
