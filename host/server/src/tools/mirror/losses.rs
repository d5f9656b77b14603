//! Keeps the copy of a summary or a stream that has vanished from the original's directory.

use std::{collections::BTreeMap, mem};

use proglog_engine::numbers::StreamId;
use serde_json::Value;

use super::{ChangedFiles, Mirror, Pair};
use crate::{
    Result,
    metadata::{checkpoint, summary},
    streams::standalone::catalog::find_vanished,
};

impl Mirror {
    /// Notes each stream that is `gone` from the original as lost, if its catalog says so, or else as removed.
    pub(super) fn note_gone(&mut self, gone: &BTreeMap<String, StreamId>) -> Result<()> {
        if gone.is_empty() {
            return Ok(());
        }
        let vanished = find_vanished(&self.from, gone)?;
        let removed = gone.iter().filter(|it| !vanished.contains(it.0));
        self.removed
            .extend(removed.map(|(name, id)| (name.clone(), *id)));
        self.lost.extend(vanished);
        Ok(())
    }
}

impl Pair {
    /// Takes the summary's removal out of `files`, unless the original's bounds or a new revision explain it.
    pub(super) fn keep_lost_summary(&mut self, files: &mut ChangedFiles) -> Result<()> {
        let was_lost = mem::take(&mut self.is_summary_lost);
        let content = |file| files.iter().find(|it| it.0 == file).map(|it| &*it.1);
        if self.from.backend.path().is_none()
            || content(summary::FILE) != Some(&[])
            || self.summary.as_ref().and_then(|it| it.offset)
                < Some(self.source.get()?.lowest_offset()?)
        {
            return Ok(());
        }
        if let Some(state) = content(checkpoint::FILE) {
            let copied = self.to.backend.read(checkpoint::FILE)?.unwrap_or_default();
            if revision_in(state) != revision_in(&copied) {
                return Ok(());
            }
        }
        files.retain(|it| it.0 != summary::FILE);
        self.is_summary_lost = true;
        if !was_lost {
            tracing::warn!(
                "the summary of {} is gone without a sign of its deletion, so {} keeps it; put it back, or send `DELETE /v1/summary/NAME`",
                self.from,
                self.to
            );
        }
        Ok(())
    }
}

fn revision_in(state: &[u8]) -> u64 {
    let state: Value = serde_json::from_slice(state).unwrap_or_default();
    state["revision"]["number"].as_u64().unwrap_or(0)
}
