//! Keeps the copy of a summary that has vanished from the original's directory.

use std::mem;

use serde_json::Value;

use super::{ChangedFiles, Pair};
use crate::{
    Result,
    metadata::{checkpoint, summary},
};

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
